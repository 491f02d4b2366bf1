"""Connects to one node or one database server of a local target, by its name."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.clients.nodes import NodeClient
from chandlery.bench.clients.superuser import (
    DATABASE_NAME,
    DatabaseFailed,
    database_addresses,
    superuser_session,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.storage import DATABASE_ROLES, ServerStorage
from chandlery.bench.results.descriptor import load_descriptor
from chandlery.common.documents import read_json

RESPONSE_TIMEOUT_S = 60.0
"""Seconds for a server to respond, including the time that it needs to start."""
MAINTENANCE_DATABASE = "postgres"


class ServerUnavailable(BenchError):
    """A server gives no answer, or none that concerns its data."""


@asynccontextmanager
async def node_client(storage: ServerStorage, name: str) -> AsyncIterator[NodeClient]:
    """Connect to a node. Raises ServerUnavailable, also for requests in the block."""
    endpoints = load_descriptor(storage.root / "descriptor.json").endpoints
    node = NodeClient([e.url for e in endpoints if e.component == name])
    node = node.with_retry_on_limits()
    await node.open()
    try:
        yield node
    except RequestFailed as error:
        raise ServerUnavailable(f"{name} does not answer: {error}") from None
    finally:
        await node.close()


@asynccontextmanager
async def database_session(
    storage: ServerStorage, name: str | None, database: str = DATABASE_NAME
) -> AsyncIterator[Any]:
    """Connect as the superuser to a server, or with None to the primary. Raises
    ServerUnavailable, also for statements in the block.
    """
    addresses = database_addresses(storage.root)
    if name is not None:  # The servers are listed in the order of their agents.
        agents = read_json(storage.root / "admin.json").get("agents")
        names = agents or storage.with_role(DATABASE_ROLES)
        addresses = [dict(zip(names, addresses, strict=True))[name]]
    try:
        async with superuser_session(
            storage.root,
            addresses,
            to_primary=name is None,
            statement_timeout_s=RESPONSE_TIMEOUT_S,
            database=database,
        ) as connection:
            yield connection
    except DatabaseFailed as error:
        raise ServerUnavailable(str(error)) from None
