"""Tests of what a node reports to senders and operators over JSON-RPC."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest

from chandlery.node.app import gas_cap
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

ENDLESS = bytes.fromhex("5b5f56")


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


async def test_node_rejects_a_transaction_for_high_gas_use_but_not_a_high_gas_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gas_cap, "per_transaction_gas_cap", lambda *_: 100_000)
    async with first_node(tmp_path, 1) as node:
        heavy = signed(CUSTOMERS[0], 0, to=b"", data=ENDLESS, gas=FAST.gas_limit)
        with pytest.raises(RpcError, match="more than 100000 gas"):
            await ask(node, "eth_sendRawTransaction", heavy)
        light = signed(CUSTOMERS[0], 0, gas=FAST.gas_limit)
        receipt = await ask(node, "eth_sendRawTransactionSync", light)
        assert int(receipt["gasUsed"], 16) == 21_000


async def test_follower_refuses_a_transaction_that_exceeds_the_time_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("chandlery.node.driver.driver.Driver.is_validator", False)
    monkeypatch.setattr(gas_cap, "MIN_GAS_CAP", 100_000)
    monkeypatch.setattr(gas_cap, "time", SimpleNamespace(thread_time=count().__next__))
    async with first_node(tmp_path, 1) as node:
        slow = signed(CUSTOMERS[0], 0, to=b"", data=ENDLESS, gas=200_000)
        with pytest.raises(RpcError, match="time budget"):
            await ask(node, "eth_sendRawTransaction", slow)
        [listed] = node.consensus_driver.status().slow_transactions
        assert listed.hash == keccak256(slow)
        light = signed(CUSTOMERS[0], 0, gas=200_000)
        receipt = await ask(node, "eth_sendRawTransactionSync", light)
        assert int(receipt["gasUsed"], 16) == 21_000


def test_gas_cap_grows_with_the_round_timeout_and_is_lower_with_py_evm() -> None:
    assert gas_cap.per_transaction_gas_cap("native", 500) == 60_000_000
    assert gas_cap.per_transaction_gas_cap("native", 2_000) == 240_000_000
    assert (
        gas_cap.per_transaction_gas_cap("native, verified with pyevm", 500) == 8_000_000
    )


async def test_transaction_status_shows_whether_it_was_dropped_or_included(
    tmp_path: Path,
) -> None:
    async with first_node(tmp_path, 1) as node:

        async def status(raw: bytes) -> Any:
            return await ask(node, "chandlery_getTransactionStatus", keccak256(raw))

        old, first = signed(CUSTOMERS[0], 1), signed(CUSTOMERS[0], 0)
        assert (await status(old))["status"] == "unknown"
        with pytest.raises(RpcError, match="nonce 0 is missing"):
            await ask(node, "eth_sendRawTransactionSync", old, 1)
        assert (await status(old))["status"] == "queued"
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
