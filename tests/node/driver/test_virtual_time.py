"""Tests of drivers on an event loop whose clock advances only when it is idle.

Simulation requires the driver to get time and threads only from its ports and the loop.
Runs are then reproducible, and hours pass in seconds.
"""

import asyncio
import json
import random
import selectors
from collections.abc import Callable, Mapping
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

import pytest

from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.chain.validators import Secp256k1Verifier, SigningDomain
from chandlery.node.driver.body_fetcher import TX_QUEUE_POLL_INTERVAL_S
from chandlery.node.driver.commits import (
    BLOCKS_PER_TX_INDEX_FLUSH,
    TX_INDEX_FLUSH_DELAY_S,
)
from chandlery.node.driver.context import DriverPorts, DriverSettings, Timer
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.driver.ports import WireMessage, WorkerThreads
from chandlery.node.driver.transactions import (
    MAX_BLOCK_ANNOUNCE_DELAY_MS,
    MIN_STATUS_MESSAGE_INTERVAL_MS,
)
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.gossip.gossip import TransactionGossip
from chandlery.node.gossip.messages import GetTransactions, Status, TransactionBatch
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address
from chandlery.node.storage.memory import MemoryBlockStore, MemorySafetyLog
from chandlery.node.storage.safety_log import SafetyLogOwner
from chandlery.node.txpool.pool import TxPool
from tests.node.driver.cluster import (
    CHAIN_ID,
    Hub,
    Mesh,
    genesis_of,
    inline,
    key_of,
    news_of,
    transfer,
)

START_S = 1_800_000_000


class VirtualSelector(selectors.SelectSelector):
    """A selector that advances the clock to the next timer instead of blocking."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0

    def select(
        self, timeout: float | None = None
    ) -> list[tuple[selectors.SelectorKey, int]]:
        assert timeout is not None, "everything waits for something that never comes"
        self.now_s += max(0.0, timeout)
        return super().select(0)


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop that takes its time from a VirtualSelector."""

    def __init__(self) -> None:
        self.selector = VirtualSelector()
        super().__init__(self.selector)

    def time(self) -> float:
        return self.selector.now_s


class LoopClock:
    """A driver clock that reads the virtual loop's time."""

    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop

    def monotonic_ms(self) -> int:
        return int(self._loop.time() * 1000)

    def wall_s(self) -> int:
        return START_S + int(self._loop.time())


def runs(
    path: Path,
    scenario: Callable[[list[Driver]], Any],
    prepare: Callable[[Hub], None] = lambda _: None,
    size: int = 4,
    settings: DriverSettings | None = None,
    consensus: ConsensusConfig | None = None,
) -> tuple[Mapping[int, list[str]], float]:
    """Run the scenario. Return each driver's event log and the virtual
    seconds elapsed.
    """
    loop = VirtualLoop()
    logs: dict[int, list[str]] = {n: [] for n in range(size)}
    # The executor measures its build time limit on the real clock.
    consensus = replace(consensus or ConsensusConfig(), build_time_ms=60_000)
    genesis = genesis_of(size, consensus)
    hub = Hub(SigningDomain(CHAIN_ID, genesis.digest))
    prepare(hub)
    lanes = WorkerThreads(inline, inline, inline, inline)  # type: ignore[arg-type]

    def driver_of(number: int) -> tuple[Driver, Mesh]:
        key, pool = key_of(number), TxPool()
        mesh = Mesh(key.address, hub)
        ports = DriverPorts(
            LoopClock(loop),
            lanes,
            MemoryBlockStore(),
            MemorySafetyLog(SafetyLogOwner(bytes(16), key.address, genesis.digest)),
            PyEvmExecutor(path / f"state{number}", genesis),
            mesh,
            key,
            Secp256k1Verifier(),
            lambda entry: logs[number].append(json.dumps(entry)),
        )
        return Driver(genesis, ports, pool, TransactionGossip(pool), settings), mesh

    async def main() -> None:
        pairs = [driver_of(number) for number in range(size)]
        tasks = []
        for driver, mesh in pairs:
            await driver.start()
            tasks.append(loop.create_task(driver.run()))
            mesh.inbox = driver.peer_dispatcher
            hub.attach_host(mesh)
        drivers = [driver for driver, _ in pairs]
        await scenario(drivers)
        for driver in drivers:
            driver.stop()
        await asyncio.gather(*tasks)
        for driver in drivers:
            driver.executor.close()

    try:
        loop.run_until_complete(main())
        return logs, loop.time()
    finally:
        loop.close()


async def orders(drivers: list[Driver]) -> None:
    for nonce in range(6):
        heads = news_of(drivers[nonce % 4].new_head_topic)
        await drivers[nonce % 4].submit_transactions([transfer(0, nonce)])
        while not (await heads.get()).block.transactions:
            pass


def waits_at(rate: float, count: int, path: Path) -> tuple[list[float], float]:
    """Return the latencies in ms of randomly arriving orders, and the blocks per
    second, when links, disks and CPUs take no time.
    """
    waits: list[float] = []
    speeds: list[float] = []

    async def scenario(drivers: list[Driver]) -> None:
        loop, chance, sent = asyncio.get_running_loop(), random.Random(7), {}
        began_s = loop.time()

        def watch(head: BlockAndReceipts) -> None:
            found = head.block.transaction_hashes()
            waits.extend(1000 * (loop.time() - sent[digest]) for digest in found)

        drivers[0].new_head_topic.subscribe(watch)
        for number in range(count):
            await asyncio.sleep(chance.expovariate(rate))
            raw = transfer(number % 4, number // 4)
            sent[keccak256(raw)] = loop.time()
            await drivers[number % 4].submit_transactions([raw])
        speeds.append(drivers[0].head.header.number / (loop.time() - began_s))
        await asyncio.sleep(1)

    runs(path, scenario)
    assert len(waits) == count
    return waits, speeds[0]


async def ten_idle_minutes(drivers: list[Driver]) -> None:
    await asyncio.sleep(600)
    heights = {driver.head.header.number for driver in drivers}
    # An empty block is produced every five seconds plus the time that it takes.
    assert 100 < min(heights) <= max(heights) <= 120


def test_identical_runs_produce_identical_event_logs(tmp_path: Path) -> None:
    first, _ = runs(tmp_path / "first", orders)
    second, _ = runs(tmp_path / "second", orders)
    assert all(len(log) > 50 for log in first.values())
    assert first == second


@pytest.mark.slow
def test_an_idle_network_makes_an_empty_block_every_period(tmp_path: Path) -> None:
    _, seconds = runs(tmp_path, ten_idle_minutes)
    assert seconds >= 600


@pytest.mark.slow
def test_transactions_are_batched_only_under_high_load(tmp_path: Path) -> None:
    waits, _ = waits_at(12, 24, tmp_path / "few")
    assert median(waits) <= 5
    waits, speed = waits_at(100, 400, tmp_path / "many")
    assert median(waits) <= 40
    assert speed <= 30


def test_block_index_is_flushed_when_its_batch_is_full_or_after_a_delay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    written: list[tuple[float, int]] = []
    staged: list[object] = []

    def flush() -> None:
        written.append((asyncio.get_running_loop().time(), len(staged)))
        staged.clear()

    async def scenario(drivers: list[Driver]) -> None:
        monkeypatch.setattr(drivers[0].store, "stage", staged.append)
        monkeypatch.setattr(drivers[0].store, "staged_block_count", staged.__len__)
        monkeypatch.setattr(drivers[0].store, "flush", flush)
        for nonce in range(BLOCKS_PER_TX_INDEX_FLUSH + 1):
            await drivers[0].submit_transactions([transfer(0, nonce)])
            await asyncio.sleep(0.1)
        await asyncio.sleep(TX_INDEX_FLUSH_DELAY_S + 1)

    runs(tmp_path, scenario, size=1)
    (first_s, first), (second_s, second) = written
    assert first == BLOCKS_PER_TX_INDEX_FLUSH > second
    assert second_s - first_s == pytest.approx(0.1 + TX_INDEX_FLUSH_DELAY_S, abs=0.01)


def test_validator_does_not_fetch_proposed_transactions_it_is_still_checking(
    tmp_path: Path,
) -> None:
    """Admission takes longer than one of the proposal's wait intervals."""
    sent: list[type] = []
    count = 39

    def note(_: Address, __: Address, message: WireMessage) -> bool:
        sent.append(type(message))
        return False

    async def slowly(work: Callable[[], object]) -> object:
        await asyncio.sleep(2.5 * TX_QUEUE_POLL_INTERVAL_S)
        return work()

    async def scenario(drivers: list[Driver]) -> None:
        await asyncio.sleep(0.5)
        head = drivers[3].head
        address = head.validators.proposer(head.header.coinbase, 0)
        [proposer] = [d for d in drivers if d._context.ports.signer.address == address]
        object.__setattr__(
            proposer._context.ports.workers, "run_on_tx_admission_thread", slowly
        )
        sent.clear()
        await proposer.submit_transactions(
            [transfer(1, nonce) for nonce in range(count)]
        )
        await asyncio.sleep(0.3)
        assert {len(driver.head.transaction_hashes) for driver in drivers} == {count}

    runs(tmp_path, scenario, lambda hub: setattr(hub, "drop", note))
    assert TransactionBatch in sent
    assert GetTransactions not in sent


def test_status_broadcast_always_shares_a_network_write_with_other_messages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The transport writes the frames of one iteration with one system call."""
    queued: dict[bytes, list[type]] = {}
    writes: list[list[type]] = []
    broadcast = Mesh.broadcast

    def noted(mesh: Mesh, message: Any) -> None:
        if mesh.own not in queued:
            loop = asyncio.get_running_loop()
            loop.call_soon(lambda: writes.append(queued.pop(mesh.own)))
        queued.setdefault(mesh.own, []).append(type(message))
        broadcast(mesh, message)

    async def slow_disk(work: Callable[[], object]) -> object:
        await asyncio.sleep(0.002)
        return work()

    async def scenario(drivers: list[Driver]) -> None:
        for driver in drivers:
            object.__setattr__(
                driver._context.ports.workers, "run_on_disk_thread", slow_disk
            )
        for nonce in range(20):
            await asyncio.sleep(0.06)
            await drivers[0].submit_transactions([transfer(0, nonce)])
            if nonce == 5:
                writes.clear()
        assert any(Status in frames for frames in writes)
        assert [Status] not in writes

    monkeypatch.setattr(Mesh, "broadcast", noted)
    runs(tmp_path, scenario)


def test_status_broadcasts_keep_a_minimum_interval_between_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: dict[bytes, list[tuple[float, int]]] = {}
    broadcast = Mesh.broadcast

    def noted(mesh: Mesh, message: Any) -> None:
        if isinstance(message, Status) and message.height:
            at_ms = 1000 * asyncio.get_running_loop().time()
            told.setdefault(mesh.own, []).append((at_ms, message.height))
        broadcast(mesh, message)

    async def scenario(drivers: list[Driver]) -> None:
        for nonce in range(20):
            await asyncio.sleep(0.06)
            await drivers[0].submit_transactions([transfer(0, nonce)])
        await asyncio.sleep(MAX_BLOCK_ANNOUNCE_DELAY_MS / 1000 + 0.01)

    monkeypatch.setattr(Mesh, "broadcast", noted)
    runs(tmp_path, scenario)
    assert len(told) == 4
    for news in told.values():
        gaps_ms = [round(b[0] - a[0]) for a, b in pairwise(news[:-1])]
        assert (
            MIN_STATUS_MESSAGE_INTERVAL_MS
            <= min(gaps_ms)
            <= max(gaps_ms)
            <= MIN_STATUS_MESSAGE_INTERVAL_MS + 60
        )
        assert news[-1][1] == 20


@pytest.mark.parametrize(
    ("deadlines_ms", "rung_ms"),
    [
        ([100], [100]),
        ([100, 300], [300]),
        ([300, 100], [100]),
        ([100, None], []),
        ([100, None, 300], [300]),
        ([300, None, 100], [100]),
        ([100, 300, 200], [200]),
    ],
)
def test_timer_fires_once_at_most_recently_set_deadline(
    deadlines_ms: list[int | None], rung_ms: list[int]
) -> None:
    loop, rung = VirtualLoop(), []
    clock = LoopClock(loop)

    async def main() -> None:
        alarm = Timer(clock, lambda: rung.append(clock.monotonic_ms()))
        for deadline_ms in deadlines_ms:
            alarm.set(deadline_ms)
        await asyncio.sleep(1)
        alarm.set(1_500)
        alarm.close()
        alarm.set(1_200)
        await asyncio.sleep(1)

    loop.run_until_complete(main())
    loop.close()
    assert rung == rung_ms
