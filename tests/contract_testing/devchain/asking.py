"""Helpers that run a dev chain on the test's event loop and call its dispatcher."""

import contextlib
from collections.abc import AsyncIterator
from typing import Any

import orjson

from chandlery.contract_testing.devchain.node import DevNode, DevSettings

ETHER = 10**18
GWEI = 10**9
EXECUTOR = ["pyevm"]
"""The executor that `dev_chain` uses. Tests in this directory run once per executor."""


class Asked(Exception):
    """A JSON-RPC error response, with its code, message and data."""

    def __init__(self, error: dict[str, Any]) -> None:
        super().__init__(error["message"])
        self.code = error["code"]
        self.data = error.get("data")


class Asker:
    """A JSON-RPC client for an in-process node."""

    def __init__(self, node: DevNode) -> None:
        self.node = node
        self.accounts = ["0x" + key.address.hex() for key in node.account_private_keys]

    async def __call__(self, method: str, *params: Any) -> Any:
        """Return the call's result, or raise Asked on an error response."""
        request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": list(params)}
        raw = await self.node.dispatcher.handle_message(orjson.dumps(request))
        assert raw is not None
        answer = orjson.loads(raw)
        if "error" in answer:
            raise Asked(answer["error"])
        return answer["result"]

    async def number(self, method: str, *params: Any) -> int:
        """Return the call's result as an integer."""
        return int(await self(method, *params), 16)

    async def balance(self, at: str) -> int:
        """Return the account's latest balance in wei."""
        return await self.number("eth_getBalance", at, "latest")

    async def height(self) -> int:
        """Return the latest block number."""
        return await self.number("eth_blockNumber")

    async def block(self, at: str = "latest") -> dict[str, Any]:
        """Return a block with its transaction hashes."""
        found: dict[str, Any] = await self("eth_getBlockByNumber", at, False)
        return found

    async def send(self, **fields: Any) -> dict[str, Any]:
        """Send a transaction from the first account and return its receipt."""
        request = {"from": self.accounts[0], **fields}
        sent = await self("eth_sendTransaction", request)
        receipt: dict[str, Any] = await self("eth_getTransactionReceipt", sent)
        return receipt


@contextlib.asynccontextmanager
async def dev_chain(**settings: Any) -> AsyncIterator[Asker]:
    """Open a dev chain and yield a client for it."""
    node = await DevNode.open(DevSettings(**{"executor": EXECUTOR[0], **settings}))
    try:
        yield Asker(node)
    finally:
        await node.close()
