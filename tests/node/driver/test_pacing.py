"""Tests, in virtual time, of when the engine is notified of pending transactions."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Protocol

import pytest

from chandlery.node.chain.block import Block
from chandlery.node.chain.genesis import NEW_NETWORK_CONSENSUS_CONFIG, ConsensusConfig
from chandlery.node.chain.validators import (
    Secp256k1Verifier,
    SigningDomain,
    ValidatorSet,
)
from chandlery.node.consensus.events import Event, TransactionsPending
from chandlery.node.driver.context import (
    DriverContext,
    DriverPorts,
    DriverSettings,
    DriverTasks,
)
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.pacing import (
    BATCHING_DELAY_MS,
    TRANSACTION_RATE_WINDOW_MS,
    BlockPacer,
)
from chandlery.node.driver.ports import WorkerThreads
from chandlery.node.execution.pyevm import PyEvmExecutor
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
)
from tests.node.driver.test_virtual_time import LoopClock, VirtualLoop
from tests.node.txpool.factory import RICH, tx

STORED_DEFAULT = ConsensusConfig()
BASE_FEE = 10**12
LATE, PROMPT = (Address(bytes(19) + bytes([n])) for n in (1, 2))


class Ground:
    """A minimal driver context for pacing, which records when the engine
    is notified.
    """

    def __init__(
        self, path: Path, loop: VirtualLoop, consensus: ConsensusConfig
    ) -> None:
        genesis, key = genesis_of(1, consensus), key_of(0)
        self.told_ms: list[int] = []
        self.told = asyncio.Event()
        self.executor = PyEvmExecutor(path, genesis)
        ports = DriverPorts(
            LoopClock(loop),
            WorkerThreads(inline, inline, inline, inline),  # type: ignore[arg-type]
            MemoryBlockStore(),
            MemorySafetyLog(SafetyLogOwner(bytes(16), key.address, genesis.digest)),
            self.executor,
            Mesh(key.address, Hub(SigningDomain(CHAIN_ID, genesis.digest))),
            key,
            Secp256k1Verifier(),
        )
        self.context = DriverContext(
            genesis=genesis,
            ports=ports,
            settings=DriverSettings(),
            pool=TxPool(),
            tasks=DriverTasks(_fail),
            post_event=self._post,
            head=FinalBlock.from_genesis(genesis),
        )
        self.pacing = BlockPacer(self.context)

    def _post(self, event: Event) -> None:
        assert isinstance(event, TransactionsPending)
        self.told_ms.append(event.at_ms)
        self.told.set()

    async def commit(self, included: int, takes_ms: int = 5) -> bool:
        """Propose and commit a block, and return whether the next one starts now."""
        self.pacing.on_block_proposed(1)
        await asyncio.sleep(takes_ms / 1000)
        self.context.head_updated_at_ms = self.context.now_ms
        return self.pacing.on_head(included)

    def admit(self, sender: int, count: int) -> None:
        """Add `count` transactions from a new sender to the pool."""
        who = Address(sender.to_bytes(20, "big"))
        batch = [tx(who, nonce, fee=BASE_FEE) for nonce in range(count)]
        result = self.context.pool.add_transactions(
            batch, {who: (0, RICH)}, 0, self.context.now_ms
        )
        assert all(answer.is_admitted for answer in result.admission_results)
        self.pacing.on_transactions_admitted()


def _fail(error: BaseException) -> None:
    raise error


Scenario = Callable[[Ground], Awaitable[None]]


@pytest.fixture
def play(tmp_path: Path) -> Play:
    """Return a function that runs a scenario and returns the notification times
    in ms.
    """

    def run(
        scenario: Scenario, consensus: ConsensusConfig = NEW_NETWORK_CONSENSUS_CONFIG
    ) -> list[int]:
        loop = VirtualLoop()

        async def main() -> list[int]:
            ground = Ground(tmp_path, loop, consensus)
            await scenario(ground)
            await ground.context.tasks.close()
            ground.executor.close()
            return ground.told_ms

        try:
            return loop.run_until_complete(main())
        finally:
            loop.close()

    return run


class Play(Protocol):
    """A function that runs a scenario on a chain with the given settings."""

    def __call__(
        self, scenario: Scenario, consensus: ConsensusConfig = ...
    ) -> list[int]: ...


def test_consensus_is_notified_immediately_of_only_the_first_new_transaction(
    play: Play,
) -> None:
    async def scenario(ground: Ground) -> None:
        assert not ground.pacing.on_head(50)
        await asyncio.sleep(0.007)
        ground.admit(1, 1)
        ground.admit(2, 1)
        await asyncio.sleep(1)

    assert play(scenario) == [7]


@pytest.mark.parametrize(
    ("included", "takes_ms"), [(0, 5), (10, 5), (500, BATCHING_DELAY_MS)]
)
def test_next_block_is_not_delayed_under_low_load_or_after_a_slow_block(
    play: Play, included: int, takes_ms: int
) -> None:
    async def scenario(ground: Ground) -> None:
        ground.admit(1, 400)
        assert await ground.commit(included, takes_ms)
        await asyncio.sleep(1)

    assert play(scenario) == [0]


@pytest.mark.parametrize(("base_fee", "begins_ms"), [(7, 25), (0, BATCHING_DELAY_MS)])
def test_batching_delay_ends_before_the_block_grows_enough_to_raise_base_fee(
    play: Play, base_fee: int, begins_ms: int
) -> None:
    """The last block was full with 1,000 transactions, so the target is 500."""

    async def scenario(ground: Ground) -> None:
        context, head = ground.context, ground.context.head
        full = replace(
            head.header, gas_used=head.header.gas_limit, base_fee_per_gas=base_fee
        )
        context.head = replace(head, block=Block(full, ()))
        ground.admit(1, 300)
        assert not await ground.commit(1_000)
        for sender, count in ((2, 74), (3, 1)):
            await asyncio.sleep(0.01)
            ground.admit(sender, count)
        await asyncio.sleep(1)

    assert play(scenario) == [0, begins_ms]


def test_batching_delay_is_skipped_if_the_proposer_missed_its_last_turn(
    play: Play,
) -> None:
    async def scenario(ground: Ground) -> None:
        ground.admit(1, 400)
        context, others = ground.context, ValidatorSet.from_addresses([LATE, PROMPT])
        context.head = FinalBlock(
            Block(replace(context.head.header, coinbase=PROMPT), ()), (), others
        )
        context.recent_coinbases.extend([PROMPT, LATE, PROMPT])
        assert not await ground.commit(1_000)
        context.recent_coinbases.extend([PROMPT])
        assert await ground.commit(1_000)
        await asyncio.sleep(1)

    assert play(scenario) == [0]


async def one_by_one(ground: Ground, included: int = 1) -> None:
    """Starting at 10 s, send one transaction after each block. A block takes 5 ms."""
    await asyncio.sleep(10)
    for sender in range(1, 7):
        assert not await ground.commit(included)
        ground.admit(sender, 1)
        await ground.told.wait()
        ground.told.clear()
        who = Address(sender.to_bytes(20, "big"))
        ground.context.pool.on_block_finalized([], [(who, 1, RICH)], 0)


def test_sequential_single_transactions_are_not_delayed(play: Play) -> None:
    times = play(one_by_one)
    assert times == [10_005 + 5 * n for n in range(6)]


@pytest.mark.parametrize("consensus", [NEW_NETWORK_CONSENSUS_CONFIG, STORED_DEFAULT])
@pytest.mark.parametrize("included", [11, 50])
def test_busy_chain_starts_a_new_block_after_each_batching_delay(
    play: Play, included: int, consensus: ConsensusConfig
) -> None:
    times = play(partial(one_by_one, included=included), consensus)
    assert times == [10_000 + BATCHING_DELAY_MS * n for n in range(1, 7)]


def test_old_burst_of_transactions_does_not_delay_the_next_block(play: Play) -> None:
    async def scenario(ground: Ground) -> None:
        ground.admit(1, 1)
        assert not await ground.commit(50)
        await asyncio.sleep(TRANSACTION_RATE_WINDOW_MS / 1000)
        assert await ground.commit(1)

    assert play(scenario) == [0, BATCHING_DELAY_MS]


def test_configured_block_interval_replaces_the_adaptive_batching_delay(
    play: Play,
) -> None:
    chosen = ConsensusConfig(min_block_interval_ms=99)
    assert play(partial(one_by_one, included=50), chosen)[-1] == 10_030


def test_no_block_is_started_if_the_pool_empties_during_the_batching_delay(
    play: Play,
) -> None:
    async def scenario(ground: Ground) -> None:
        ground.admit(1, 400)
        assert not await ground.commit(1_000)
        sender = Address((1).to_bytes(20, "big"))
        ground.context.pool.on_block_finalized([], [(sender, 400, RICH)], 0)
        await asyncio.sleep(0.5)
        ground.admit(2, 1)
        await asyncio.sleep(1)

    assert play(scenario) == [0, 505]


def test_shutdown_cancels_the_delayed_start_of_the_next_block(play: Play) -> None:
    async def scenario(ground: Ground) -> None:
        ground.admit(1, 400)
        assert not await ground.commit(1_000)
        await ground.context.tasks.close()
        await asyncio.sleep(1)

    assert play(scenario) == [0]
