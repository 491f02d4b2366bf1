"""Tests of held polls and of refusals for overload, on real drivers."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from chandlery.node.app.chain import NodeChain
from chandlery.node.config import RpcConfig
from chandlery.node.damage import DamageLog
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import hex_data
from chandlery.node.repair.scrub import Scrub
from chandlery.node.rpc import gate, overload
from chandlery.node.rpc.methods import transactions
from chandlery.node.rpc.overload import OverloadBackoff, OverloadRule
from chandlery.node.rpc.service import RpcService
from chandlery.node.txpool import backlog
from tests.node.driver.cluster import DEADLINE_S, FAST, Cluster, news_of, transfer

SEND, POLL = "eth_sendRawTransaction", "eth_getTransactionReceipt"


def call(method: str, *params: bytes) -> dict[str, Any]:
    encoded = list(map(hex_data, params))
    return {"jsonrpc": "2.0", "id": 1, "method": method, "params": encoded}


def poll(raw: bytes) -> dict[str, Any]:
    return call(POLL, keccak256(raw))


READ = call("eth_getBalance", bytes(20))
REFUSED = -32005


def outcomes(responses: list[Any]) -> list[int]:
    """Return the error code of each response, or 0 for a result."""
    return [each.get("error", {}).get("code", 0) for each in responses]


class Clock:
    """The overload rule's clock, which advances only when a test says so."""

    now_s = 1_000.0

    def monotonic(self) -> float:
        return self.now_s


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(overload, "time", clock)
    monkeypatch.setattr("chandlery.common.timing.time", clock)
    return clock


class Port:
    """The JSON-RPC service of a cluster's first node, without a socket."""

    def __init__(self, cluster: Cluster) -> None:
        self.node = node = cluster.nodes[0]
        self.chain = NodeChain(cluster.genesis, node.driver, node.address, node.clock)
        self.rule = OverloadRule(self.chain, lambda _: None)
        self.service = RpcService(
            self.chain, RpcConfig(), new_overload_rule=lambda: self.rule
        )
        self.gate = self.service._new_admission_controller(
            self.service.dispatcher, RpcConfig()
        )
        self.retry_after_s = 0
        self.flooders = [""]

    async def ask(self, message: Any, client: str = "") -> Any:
        reply = await self.gate.handle_message(json.dumps(message).encode(), client)
        self.retry_after_s = reply.retry_after_s
        return json.loads(reply.body or b"")

    def flood(self, *clients: str) -> None:
        """Let these clients use far more of the event loop than their allowance."""
        for client in clients * 100:
            self.rule.charge(client, 1.0)

    async def ask_in_iteration_of(
        self, seconds: float, clock: Clock, message: Any, client: str = ""
    ) -> Any:
        """Ask in an iteration of the event loop that has already taken `seconds`."""
        await asyncio.sleep(0)
        clock.now_s += 0.6  # Earlier iterations are forgotten.
        await self.ask(call("eth_chainId"), client)
        clock.now_s += seconds
        self.flood(*self.flooders)
        return await self.ask(message, client)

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
    monkeypatch.setattr(transactions, "MAX_POLL_HOLD_S", 2 * DEADLINE_S)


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
    monkeypatch.setattr(transactions, "MAX_POLL_HOLD_S", 0.02)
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


@pytest.mark.usefixtures("endless_hold")
@pytest.mark.parametrize("nonces", [(0, 1, 2, 3), (3, 1, 2, 0)])
async def test_concurrent_synchronous_sends_of_one_sender_are_no_nonce_gap(
    tmp_path: Path, nonces: tuple[int, ...]
) -> None:
    async with serving(Cluster(tmp_path, 1)) as port:
        sends = [call("eth_sendRawTransactionSync", transfer(0, n)) for n in nonces]
        assert outcomes(await asyncio.gather(*map(port.ask, sends))) == [0] * 4


async def test_waiting_request_counts_with_the_memory_of_its_parsed_json(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gate, "MAX_IN_FLIGHT_REQUEST_BYTES", 100_000)
    monkeypatch.setattr(transactions, "MAX_POLL_HOLD_S", 2 * DEADLINE_S)
    cluster = Cluster(tmp_path, 2)
    async with serving(cluster) as port:
        await cluster.nodes[1].kill()
        await port.ask(call(SEND, raw := transfer(0, 0)))
        padding = {"padding": [[]] * 3_000}  # 12 kB as text, and 200 kB once parsed
        polling = await port.start_held_poll(poll(raw) | padding)
        assert outcomes([await port.ask(READ | padding)]) == [REFUSED]
        assert "result" in await port.ask(READ)
        polling.cancel()
        await asyncio.wait([polling])
        assert port.gate.request_memory_budget.held_bytes == 0


async def test_backlog_refuses_on_arrival_only_what_is_new_and_offers_no_higher_tip(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(Cluster(tmp_path, 1)) as port:
        await port.node.include([transfer(0, 0), transfer(1, 0)])
        monkeypatch.setattr(port.chain, "is_backlogged", lambda: True)
        raws = transfer(2, 0), transfer(0, 0), transfer(2, 0, tip=2), b"\xc1\x80"
        message = port.service.dispatcher.parse_message(
            json.dumps([call(SEND, raw) for raw in raws]).encode()
        )
        assert port.rule.refused_calls(message, "", is_overloaded=False) == [0]


async def test_late_node_refuses_first_reads_and_then_new_transactions(
    tmp_path: Path, clock: Clock
) -> None:
    async with serving(Cluster(tmp_path, 1)) as port:
        final, queued = transfer(0, 0), transfer(0, 5)
        await port.node.include([final])
        await port.ask(call(SEND, queued))
        ask = partial(port.ask_in_iteration_of, clock=clock)
        assert "result" in await ask(0.1, message=READ)  # A burst is not refused.
        assert outcomes([await ask(0.55, message=READ)]) == [REFUSED]
        assert port.retry_after_s == 1
        # The ethers library sends the first three calls together.
        of_ethers = call("eth_blockNumber"), call(SEND, transfer(1, 0))
        batch = [*of_ethers, call("eth_chainId"), READ]
        assert outcomes(await ask(0.1, message=batch)) == [0, 0, 0, REFUSED]
        assert not port.retry_after_s  # The transaction must not be sent again.
        for raw, message, is_refused in (
            (final, "nonce too low", False),
            (queued, "already known", False),
            (transfer(2, 0), "the node is overloaded", True),
        ):
            response = await ask(0.55, message=call(SEND, raw))
            assert response["error"]["message"].startswith(message)
            assert bool(port.retry_after_s) == is_refused
        finishing = [poll(final), call("qbft_status")]
        assert outcomes(await ask(0.55, message=finishing)) == [0, 0]
        assert "result" in await ask(0.0, message=READ)


@pytest.mark.parametrize(
    ("flooders", "is_refused"),
    [([], False), (["other"], False), (["other", "third", "fourth"], True)],
)
async def test_light_client_is_refused_only_if_several_others_overload_the_node(
    tmp_path: Path, clock: Clock, flooders: list[str], is_refused: bool
) -> None:
    async with serving(Cluster(tmp_path, 1)) as port:
        port.flooders = flooders
        for message in (READ, call(SEND, transfer(0, 0))):
            response = await port.ask_in_iteration_of(0.55, clock, message, "light")
            assert ("error" in response) == is_refused


@pytest.mark.parametrize(("senders", "is_refused"), [(1, False), (3, True)])
async def test_event_loop_that_one_sender_delays_refuses_no_transaction(
    tmp_path: Path, clock: Clock, senders: int, is_refused: bool
) -> None:
    flood = [call(SEND, transfer(n % senders, n // senders)) for n in range(60)]
    async with serving(Cluster(tmp_path, 1)) as port:
        await port.ask(flood)
        other = call(SEND, transfer(3, 0))
        response = await port.ask_in_iteration_of(0.55, clock, other)
        assert ("error" in response) == is_refused


@pytest.mark.usefixtures("tiny_backlog")
async def test_reads_are_refused_after_a_late_block_but_not_while_the_chain_has_halted(
    tmp_path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backlog, "MAX_WAIT_MS", 1_000)
    cluster = Cluster(tmp_path, 2)
    async with serving(cluster) as port:
        await cluster.nodes[1].kill()
        sent = [transfer(sender, 0) for sender in range(4)]
        await port.ask([call(SEND, raw) for raw in sent])
        pool, at_ms = port.node.pool, port.node.clock.monotonic_ms() + 60_000
        port.flood("")
        assert not pool.are_blocks_late(at_ms)
        assert "result" in await port.ask(READ)
        entries = [pool.get_entry(keccak256(raw)) for raw in sent]
        pool.measure_backlog(entries, [21_000] * 4, 0, 0, at_ms)
        assert port.service.is_overloaded()
        assert outcomes([await port.ask(READ)]) == [REFUSED]
        assert "result" in await port.ask(READ, "light")
        assert not pool.are_blocks_late(at_ms + backlog.MAX_WAIT_MS)


@pytest.mark.parametrize(("block_time_ms", "is_late"), [(0, True), (15_000, False)])
def test_block_is_not_late_if_its_transactions_waited_only_for_the_block_time(
    block_time_ms: int, is_late: bool
) -> None:
    infos = [SimpleNamespace(sender=n, priority_fee=1) for n in range(4)]
    entries: Any = [SimpleNamespace(info=info, at_ms=0) for info in infos]
    limit = backlog.BacklogLimit()
    limit.on_block(entries, [21_000] * 4, block_time_ms, 15_000)
    assert limit.is_half_used(backlog.MIN_LIMIT, 15_000) == is_late


async def test_only_a_requested_scrub_runs_while_the_node_is_overloaded() -> None:
    damage, slices = DamageLog(), asyncio.Queue[bool]()
    scrub = Scrub(lambda: iter(()), damage)
    scrub.must_wait = lambda: True

    async def thread(work: Any) -> Any:
        slices.put_nowait(True)
        return work()

    running = asyncio.create_task(scrub.run(thread))
    await asyncio.sleep(0)
    assert slices.empty()
    wanted = scrub.request_full_speed()
    await asyncio.wait_for(slices.get(), DEADLINE_S)
    assert damage.completed_scrub_count == wanted
    running.cancel()


def test_retry_after_grows_while_an_overload_lasts_and_starts_anew_after_it(
    clock: Clock,
) -> None:
    backoff, waits_s = OverloadBackoff(), []
    for clock.now_s in (0, 0.5, 1.2, 3, 6, 12, 21, 30, 41):
        waits_s.append(backoff.next_retry_after_s())
    assert waits_s == [1, 1, 2, 4, 7, *[overload.MAX_RETRY_AFTER_S] * 3, 1]
