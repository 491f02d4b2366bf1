"""Tests of the gateway with a chain that lost its quorum, and with
unresponsive nodes.
"""

import asyncio
import math
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import pytest
from aiohttp import ClientSession, web

from chandlery.common.timing import wait_until
from chandlery.node.config import RpcConfig
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.gateway.gateway import Gateway
from chandlery.node.gateway.nodes import UpstreamNodes
from chandlery.node.primitives.types import Hash32, hex_data
from chandlery.node.rpc.formats import header_json
from tests.node.chain.made_chain import BUYER, RECORD, MadeChain, continued_chain
from tests.node.execution.signing import Draft

NODES = "chandlery.node.gateway.nodes"
PATIENCE_S = 60


class MadeNode:
    """A fake node that serves a MadeChain up to `height`."""

    def __init__(self, chain: MadeChain) -> None:
        self.chain = chain
        self.height = 5
        self.url = ""
        self.asked: set[str] = set()
        self.withheld: set[str] = set()
        self.outages = 0
        """The number of requests for a certificate that will fail with HTTP 502."""

    async def answer(self, request: web.Request) -> web.Response:
        asked = await request.json()
        if self.outages and "Certificate" in str(asked):
            self.outages -= 1
            return web.Response(status=502)
        if isinstance(asked, list):
            return web.json_response([self._one(each) for each in asked])
        return web.json_response(self._one(asked))

    def _one(self, asked: dict[str, Any]) -> dict[str, Any]:
        return {"jsonrpc": "2.0", "id": asked["id"], "result": self._found(asked)}

    def _found(self, asked: dict[str, Any]) -> Any:
        self.asked.add(asked["method"])
        if asked["method"] == "eth_blockNumber":
            return hex(self.height)
        if asked["method"] in self.withheld:
            return None
        number = int(asked["params"][0], 16)
        if asked["method"] == "eth_getBlockByNumber":
            return header_json(self.chain.header(number))
        if asked["method"] == "qbft_getCommitCertificate":
            return {"raw": hex_data(self.chain.commit_certificate_at(number) or b"")}
        return [hex_data(member) for member in self.chain.validators(number)]


@pytest.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[MadeNode]:
    """Yield a node whose chain was continued without a quorum after block 2."""
    monkeypatch.setattr(f"{NODES}.REQUEST_TIMEOUT_MS", PATIENCE_S * 1_000)
    monkeypatch.setattr("chandlery.node.gateway.follower.MAX_BLOCK_DELAY_S", math.inf)
    made = MadeNode(continued_chain())
    app = web.Application()
    app.router.add_post("/", made.answer)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    made.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
    yield made
    await runner.cleanup()


async def test_gateway_syncs_past_an_emergency_validator_change_only_if_user_accepts(
    node: MadeNode,
) -> None:
    genesis = node.chain.genesis
    with pytest.raises(RemoteChainError, match=f"after block 2 .*--continued {RECORD}"):
        await Gateway.open(genesis, [node.url], RpcConfig(port=0))
    accepted = frozenset([Hash32(bytes.fromhex(RECORD[2:]))])
    told = replace(genesis, trusted_chain_restart_hashes=accepted)
    for node.height in (3, 5):
        gateway = await Gateway.open(told, [node.url], RpcConfig(port=0))
        await gateway.close()
        assert gateway.chain.head_header.number == node.height
        assert len(gateway.chain.validator_set_for_block(3)) == 2


async def test_gateway_refuses_requests_after_unaccepted_emergency_validator_change(
    node: MadeNode,
) -> None:
    node.height = 2
    gateway = await Gateway.open(node.chain.genesis, [node.url], RpcConfig(port=0))
    url = f"http://127.0.0.1:{gateway.rpc_service.port}"
    raw = Draft(to=BUYER, value=1).sign("alice")
    async with ClientSession() as session:

        async def ask(method: str, *params: str) -> Any:
            asked = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
            async with session.post(url, json=asked) as answer:
                return await answer.json()

        try:
            assert (await ask("eth_blockNumber"))["result"] == "0x2"
            node.height = 5
            await asyncio.to_thread(
                wait_until,
                lambda: gateway.follower.restart_error,
                "it notices",
                PATIENCE_S,
            )
            sending = ("eth_sendRawTransaction", hex_data(raw))
            for question in (("eth_blockNumber",), sending):
                assert RECORD in (await ask(*question))["error"]["message"]
            assert "eth_sendRawTransaction" not in node.asked
        finally:
            await gateway.close()


async def test_running_gateway_reports_syncing_when_it_cannot_verify_the_newest_block(
    node: MadeNode,
) -> None:
    node.height = 1
    gateway = await Gateway.open(node.chain.genesis, [node.url], RpcConfig(port=0))
    try:
        node.height, node.withheld = 2, {"qbft_getCommitCertificate"}
        await asyncio.to_thread(
            wait_until,
            lambda: gateway.follower.median_height == 2,
            "it notices",
            PATIENCE_S,
        )
        handlers = gateway.rpc_service.dispatcher.handlers(["eth_syncing"])
        syncing = await handlers["eth_syncing"]([])
        assert (syncing["currentBlock"], syncing["highestBlock"]) == ("0x1", "0x2")
    finally:
        await gateway.close()
    with pytest.raises(RemoteChainError, match="no block after 0 can be verified"):
        await Gateway.open(node.chain.genesis, [node.url], RpcConfig(port=0))


async def test_gateway_startup_retries_and_then_reports_upstream_error(
    node: MadeNode,
) -> None:
    node.height, node.outages = 2, 1
    gateway = await Gateway.open(node.chain.genesis, [node.url], RpcConfig(port=0))
    await gateway.close()
    assert gateway.chain.head_header.number == 2
    node.outages = 100
    with pytest.raises(RemoteChainError, match="502"):
        await Gateway.open(node.chain.genesis, [node.url], RpcConfig(port=0))


# In these tests, one node accepts requests but does not respond.


class Server:
    """A server that answers each request with its name, once `speaks` is set."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.speaks = asyncio.Event()
        self.waiting = 0
        self.url = ""
        self._runner: web.AppRunner | None = None

    async def __aenter__(self) -> Server:
        app = web.Application()
        app.router.add_post("/", self._answer)
        self._runner = web.AppRunner(app, shutdown_timeout=0.1)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0).start()
        self.url = f"http://127.0.0.1:{self._runner.addresses[0][1]}"
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._runner is not None
        self.speaks.set()
        await self._runner.cleanup()

    async def _answer(self, request: web.Request) -> web.Response:
        asked = await request.json()
        self.waiting += 1
        try:
            await self.speaks.wait()
        finally:
            self.waiting -= 1
        return web.json_response({"id": asked["id"], "result": self._name})


async def test_gateway_skips_an_unresponsive_upstream_node_until_it_recovers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(f"{NODES}.REQUEST_TIMEOUT_MS", 1_000)
    async with Server("well") as well, Server("silent") as silent:
        well.speaks.set()
        nodes = UpstreamNodes([silent.url, well.url])
        nodes.all[1].client.timeout_s = PATIENCE_S

        async def told() -> list[list[str]]:
            return await nodes.ask_all(lambda node: node.request([("eth_any", [])]))

        try:
            assert await told() == [["well"]]
            assert await told() == [["well"]]
            assert silent.waiting, "it was asked again, and nobody waited for it"
            silent.speaks.set()
            in_a_row = 0  # A single response might only mean that it was faster.
            async with asyncio.timeout(PATIENCE_S):
                while in_a_row < 20:
                    are_both = sorted(await told()) == [["silent"], ["well"]]
                    in_a_row = in_a_row + 1 if are_both else 0
        finally:
            await nodes.close()
