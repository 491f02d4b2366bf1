"""Tests of what a node reports to senders and operators over JSON-RPC."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from chandlery.node.app.main import Node, open_node
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.config import load_config
from chandlery.node.networks.layout import NetworkPlan, create_network
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.rpc.access import select_public_rpc_methods
from chandlery.node.rpc.errors import RpcError
from chandlery.node.storage.keystore import load_node_key
from tests.node.driver.cluster import CHAIN_ID, CUSTOMERS, DEADLINE_S, FAST
from tests.node.driver.test_outcomes import signed

pytestmark = pytest.mark.slow


@asynccontextmanager
async def first_node(path: Path, validators: int) -> AsyncIterator[Node]:
    """Run only the first validator of a new network."""
    plan = NetworkPlan(validators, CHAIN_ID, rpc_port=0, p2p_port=0, consensus=FAST)
    plan = replace(plan, account_keys=tuple(CUSTOMERS), accounts=len(CUSTOMERS))
    folder = create_network(path / "net", plan)[0].directory
    parts = load_config(folder), load_genesis(folder), load_node_key(folder)
    async with open_node(*parts) as node:
        task = asyncio.create_task(node.consensus_driver.run())
        try:
            yield node
        finally:
            node.consensus_driver.stop()
            await asyncio.wait_for(task, DEADLINE_S)


async def ask(node: Node, method: str, *params: Any) -> Any:
    given = [f"0x{p.hex()}" if isinstance(p, bytes) else p for p in params]
    return await node.rpc_service.dispatcher.handlers([method])[method](given)


async def get(node: Node, path: str) -> tuple[int, str]:
    url = f"http://127.0.0.1:{node.admin_server.port}{path}"
    async with aiohttp.ClientSession() as session, session.get(url) as answer:
        return answer.status, await answer.text()


async def test_configured_time_budget_does_not_change_the_round_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CHANDLERY_TXPOOL_TIME_BUDGET_MS", str(10**9))
    async with first_node(tmp_path, 1) as node:
        driver = node.consensus_driver
        assert driver._context.time_budget_ms == 10**9
        assert driver.consensus_config.round_timeout_ms == FAST.round_timeout_ms


async def test_transaction_status_shows_whether_it_was_dropped_or_included(
    tmp_path: Path,
) -> None:
    async with first_node(tmp_path, 1) as node:

        async def status(raw: bytes) -> Any:
            return await ask(node, "chandlery_getTransactionStatus", keccak256(raw))

        old, first = signed(CUSTOMERS[0], 1), signed(CUSTOMERS[0], 0)
        with pytest.raises(RpcError) as gap:
            await ask(node, "eth_sendRawTransactionSync", old)
        assert (gap.value.code, gap.value.data) == (6, "0x0")
        assert (await status(old))["status"] == "unknown"
        await ask(node, "eth_sendRawTransaction", old)
        with pytest.raises(RpcError, match="already known"):
            await ask(node, "eth_sendRawTransactionSync", old, 1)
        assert (await status(old))["status"] == "queued"
        assert "nonce 0 is missing" in (await status(old))["message"]
        new = signed(CUSTOMERS[0], 1, maxFeePerGas=10**12, maxPriorityFeePerGas=9)
        await ask(node, "eth_sendRawTransaction", new)
        found = await status(old)
        assert (found["status"], found["reason"]) == ("dropped", "replaced")
        receipt = await ask(node, "eth_sendRawTransactionSync", first)
        found = await status(first)
        assert found["status"] == "included"
        assert found["blockNumber"] == receipt["blockNumber"]


async def test_a_validator_without_peers_is_not_ready(tmp_path: Path) -> None:
    async with first_node(tmp_path, 4) as node:
        assert (await get(node, "/ready"))[0] == 503


async def test_public_port_offers_transaction_status_but_no_admin_methods(
    tmp_path: Path,
) -> None:
    async with first_node(tmp_path, 1) as node:
        private = {"admin_peers", "admin_nodeInfo", "qbft_getSignerMetrics"}
        assert private <= node.rpc_service.dispatcher.method_names
        public = set(
            select_public_rpc_methods(node.rpc_service.dispatcher.method_names)
        )
        assert "chandlery_getTransactionStatus" in public
        assert not private & public
