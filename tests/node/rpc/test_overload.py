"""Tests of held polls and of refusals for overload, on real drivers."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from chandlery.node.app.chain import NodeChain
from chandlery.node.config import RpcConfig
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import hex_data
from chandlery.node.rpc import pending, scheduler
from chandlery.node.rpc.service import RpcService
from chandlery.node.txpool import backlog
from tests.node.driver.cluster import DEADLINE_S, FAST, Cluster, news_of, transfer

SEND, POLL = "eth_sendRawTransaction", "eth_getTransactionReceipt"


def call(method: str, *params: bytes) -> dict[str, Any]:
    encoded = list(map(hex_data, params))
    return {"jsonrpc": "2.0", "id": 1, "method": method, "params": encoded}


def poll(raw: bytes) -> dict[str, Any]:
    return call(POLL, keccak256(raw))


async def refuse(*_: object) -> bool:
    return False


class Port:
    """The JSON-RPC service of a cluster's first node, without a socket."""

    def __init__(self, cluster: Cluster) -> None:
        self.node = node = cluster.nodes[0]
        self.chain = NodeChain(cluster.genesis, node.driver, node.address, node.clock)
        new_scheduler = partial(scheduler.RequestScheduler, sheds_load=True)
        self.service = RpcService(self.chain, RpcConfig(), new_scheduler=new_scheduler)
        self.gate = self.service._new_admission_controller(
            self.service.dispatcher, RpcConfig()
        )
        self.retry_after_s = 0

    async def ask(self, message: Any) -> Any:
        reply = await self.gate.handle_message(json.dumps(message).encode(), "")
        self.retry_after_s = reply.retry_after_s
        return json.loads(reply.body or b"")

    async def start_held_poll(self, message: Any) -> asyncio.Task[Any]:
        polling = asyncio.create_task(self.ask(message))
        while not self.service.has_block_listeners:
            assert not polling.done()
            await asyncio.sleep(0)
        return polling


@asynccontextmanager
async def serving(cluster: Cluster) -> AsyncIterator[Port]:
    async with cluster, asyncio.timeout(DEADLINE_S):
        port = Port(cluster)
        try:
            yield port
        finally:
            port.chain.stop()


@pytest.fixture
def endless_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending, "MAX_POLL_HOLD_S", 2 * DEADLINE_S)


@pytest.fixture
def tiny_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("LATE_AFTER_MS", "MAX_WAIT_MS", "MIN_LIMIT"):
        monkeypatch.setattr(backlog, name, 0)


@pytest.mark.usefixtures("endless_hold")
async def test_polls_in_a_batch_are_held_until_their_block(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 2)
    async with serving(cluster) as port:
        await cluster.nodes[1].kill()
        sent = [transfer(0, nonce) for nonce in range(40)]
        await port.ask([call(SEND, raw) for raw in sent])
        polling = await port.start_held_poll([*map(poll, sent), call("eth_chainId")])
        await cluster.nodes[1].start()
        *receipts, chain_id = (response["result"] for response in await polling)
        hashes = [hex_data(keccak256(raw)) for raw in sent]
        assert [receipt["transactionHash"] for receipt in receipts] == hashes
        assert int(chain_id, 16) == cluster.genesis.chain_id
        assert not port.service.has_block_listeners


@pytest.mark.usefixtures("endless_hold")
async def test_poll_is_not_held_for_a_transaction_that_no_block_can_include(
    tmp_path: Path,
) -> None:
    cluster = Cluster(tmp_path, 2)
    async with serving(cluster) as port:
        await cluster.nodes[1].kill()
        unknown, gapped, replaced = transfer(0, 0), transfer(1, 1), transfer(2, 0)
        await port.ask([call(SEND, gapped), call(SEND, replaced)])
        polling = await port.start_held_poll(poll(replaced))
        await port.ask(call(SEND, transfer(2, 0, tip=2, max_fee=2 * 10**12)))
        responses = [await polling, *await port.ask([poll(unknown), poll(gapped)])]
        assert [response["result"] for response in responses] == [None] * 3


@pytest.mark.usefixtures("tiny_backlog")
async def test_node_without_a_quorum_accepts_transactions_and_ends_each_hold(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pending, "MAX_POLL_HOLD_S", 0.02)
    cluster = Cluster(tmp_path, 2)
    async with serving(cluster) as port:
        await port.node.reach(4)
        await cluster.nodes[1].kill()
        for raw in (transfer(n % 4, n // 4) for n in range(20)):
            assert "result" in await port.ask(call(SEND, raw))
            assert (await port.ask(poll(raw)))["result"] is None


@pytest.mark.usefixtures("tiny_backlog")
async def test_saturated_chain_refuses_new_transactions_and_finishes_the_accepted(
    tmp_path: Path,
) -> None:
    small_blocks = replace(FAST, gas_limit=4 * 21_000)
    unsent = [transfer(n % 4, n // 4, max_fee=10**15) for n in range(100)]
    async with serving(Cluster(tmp_path, 1, small_blocks)) as port:
        accepted, unsent = unsent[:64], unsent[64:]
        await port.ask([call(SEND, raw) for raw in accepted])
        heads = news_of(port.chain.new_heads_topic)
        while "result" in (response := await port.ask(call(SEND, unsent[0]))):
            accepted.append(unsent.pop(0))
            await heads.get()
        assert (response["error"]["code"], port.retry_after_s) == (-32005, 1)
        resent = await port.ask(call(SEND, accepted[-1]))
        assert (resent["error"]["message"], port.retry_after_s) == ("already known", 0)
        while len(port.node.pool):
            await heads.get()
        assert all(each["result"] for each in await port.ask([*map(poll, accepted)]))
        assert "result" in await port.ask(call(SEND, unsent[0]))


async def test_backlog_refuses_on_arrival_only_what_is_new_and_offers_no_higher_tip(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(Cluster(tmp_path, 1)) as port:
        await port.node.include([transfer(0, 0), transfer(1, 0)])
        monkeypatch.setattr(port.chain, "is_backlogged", lambda: True)
        raws = transfer(2, 0), transfer(0, 0), transfer(2, 0, tip=2), b"\xc1\x80"
        bodies = [json.dumps(call(SEND, raw)).encode() for raw in raws]
        refusals = [port.gate.refuse_on_arrival(body) for body in bodies]
        assert [reply is not None for reply in refusals] == [True, False, False, False]


async def test_resent_transactions_are_answered_when_the_request_queue_overflows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(Cluster(tmp_path, 1)) as port:
        final, queued, new = transfer(0, 0), transfer(0, 5), transfer(1, 0)
        await port.node.include([final])
        await port.ask(call(SEND, queued))
        monkeypatch.setattr(scheduler.RequestScheduler, "admit", refuse)
        for raw, message, is_refused in (
            (final, "nonce too low", False),
            (queued, "already known", False),
            (new, "the node is overloaded", True),
        ):
            response = await port.ask(call(SEND, raw))
            assert response["error"]["message"].startswith(message)
            assert bool(port.retry_after_s) == is_refused
        assert (await port.ask(call(SEND)))["error"]["code"] == -32005


@pytest.mark.parametrize(("flooders", "is_refused"), [(1, False), (3, True)])
async def test_request_queue_that_one_sender_fills_refuses_nobody(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flooders: int, is_refused: bool
) -> None:
    flood = [call(SEND, transfer(n % flooders, n // flooders)) for n in range(60)]
    async with serving(Cluster(tmp_path, 1)) as port:
        await port.ask(flood)
        monkeypatch.setattr(scheduler.RequestScheduler, "admit", refuse)
        other = call(SEND, transfer(3, 0))
        assert ("error" in await port.ask(other)) == is_refused
