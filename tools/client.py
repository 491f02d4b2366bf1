"""Calls nodes that may be down or overloaded, through the benchmark's client."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.clients.nodes import NodeClient, RpcRefusal


@asynccontextmanager
async def open_node_client(urls: Sequence[str]) -> AsyncIterator[NodeClient]:
    """Open a client for the nodes at `urls`, which does not wait out a full pool."""
    client = NodeClient(urls)
    await client.open()
    try:
        yield client
    finally:
        await client.close()


async def rpc_result_or_none(
    client: NodeClient, node: int, method: str, *params: object, timeout_s: float
) -> Any:
    """Call a method on one node, and return None if the node responds with an error.
    Raises OSError, which includes TimeoutError, if it does not respond.
    """
    try:
        async with asyncio.timeout(timeout_s):
            return await client.call(node, method, *params)
    except RpcRefusal:
        return None
    except RequestFailed as error:
        raise ConnectionError(str(error)) from error
