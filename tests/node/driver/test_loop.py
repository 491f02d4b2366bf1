"""Tests that the consensus loop persists before signing, batches fsyncs and processes
its own messages first.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.validators import MessageCode, Secp256k1Verifier, ValidatorSet
from chandlery.node.consensus.effects import (
    Broadcast,
    CancelTimer,
    Effect,
    ForbidSigning,
    Halt,
    PersistBody,
    PersistSafetyRecord,
    ReportPeer,
    SendTo,
    SetTimer,
    SignAndBroadcast,
    ValidateBlock,
)
from chandlery.node.consensus.events import (
    Event,
    MessageReceived,
    PeerConnected,
    TimerFired,
    TimerKind,
    TransactionsPending,
)
from chandlery.node.consensus.messages import (
    BlockReference,
    Message,
    Prepare,
    PrepareDraft,
    PrepareMessage,
    Proposal,
    ProposalMessage,
    Signed,
)
from chandlery.node.consensus.safety import SafetyLogContents, SafetyRecord
from chandlery.node.driver import loop as loop_module
from chandlery.node.driver.context import (
    DriverContext,
    DriverPorts,
    DriverSettings,
    DriverTasks,
    ExecutedBlock,
)
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.loop import ConsensusSafetyHalt, EngineLoop
from chandlery.node.driver.metrics import to_event_log_entry
from chandlery.node.driver.ports import DiskFull, WorkerThreads
from chandlery.node.execution.executor import ExecutionResult
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Signature
from chandlery.node.storage.memory import MemoryBlockStore, MemorySafetyLog
from chandlery.node.storage.safety_log import SafetyLogOwner
from chandlery.node.storage.system import SystemClock
from chandlery.node.txpool.pool import TxPool
from tests.node.driver.cluster import DEADLINE_S, genesis_of, inline, key_of
from tests.node.storage.samples import finals

GENESIS = genesis_of(1)
KEY = key_of(0)
DIGEST = keccak256(b"block")
PEER = Address(bytes(19) + b"\x01")


def record(round_: int) -> SafetyRecord:
    return SafetyRecord(1, round_, MessageCode.PREPARE, DIGEST, None)


def prepare(round_: int) -> SignAndBroadcast:
    return SignAndBroadcast(PrepareDraft(Prepare(1, round_, DIGEST)))


class ScriptedEngine:
    """A fake engine that returns scripted effects for each event type."""

    def __init__(self, script: dict[type, list[list[Effect]]]) -> None:
        self.script = script
        self.seen: list[Event] = []
        self.changed = asyncio.Event()

    def step(self, event: Event) -> list[Effect]:
        self.seen.append(event)
        self.changed.set()
        answers = self.script.get(type(event), [])
        return answers.pop(0) if answers else []


class World:
    """A fake for all of the loop's ports, which records the order of calls."""

    def __init__(self, script: dict[type, list[list[Effect]]]) -> None:
        self.done: list[Any] = []
        self.failures: list[BaseException] = []
        binding = SafetyLogOwner(bytes(16), KEY.address, GENESIS.digest)
        self.store = MemoryBlockStore()
        self.safety = MemorySafetyLog(binding)
        self.engine = ScriptedEngine(script)
        lanes = WorkerThreads(inline, inline, inline, inline)  # type: ignore[arg-type]
        ports = DriverPorts(
            SystemClock(),
            lanes,
            self,  # type: ignore[arg-type]
            self,  # type: ignore[arg-type]
            self,  # type: ignore[arg-type]
            self,  # type: ignore[arg-type]
            KEY,
            Secp256k1Verifier(),
        )
        settings = DriverSettings(disk_full_retry_interval_ms=1)
        self.context = DriverContext(
            genesis=GENESIS,
            ports=ports,
            settings=settings,
            pool=TxPool(),
            tasks=DriverTasks(self.fail),
            post_event=self.post,
            head=FinalBlock(
                Block(GENESIS.header, ()), (), ValidatorSet((KEY.address,))
            ),
        )
        handlers = {ValidateBlock: self.done.append}
        self.loop = EngineLoop(self.engine, self.context, handlers, self.on_records)

    def on_records(self, records: Sequence[SafetyRecord]) -> None:
        self.noted = list(records)

    def fail(self, error: BaseException) -> None:
        self.failures.append(error)
        self.engine.changed.set()

    def post(self, event: Event) -> None:
        self.loop.post_event(event)

    # The SafetyLog and BlockStore interfaces
    def append(self, records: Sequence[SafetyRecord]) -> None:
        self.safety.append(records)
        self.done.append([record.round for record in records])

    def load(self) -> SafetyLogContents:
        return self.safety.load()

    def forbid_signing(self, height: int) -> None:
        self.done.append(("forbid", height))

    def put_body(self, height: int, digest: bytes, block: bytes) -> None:
        self.done.append(("body", block))

    def body(self, _: bytes) -> bytes | None:
        return None

    def height_of(self, digest: bytes) -> int | None:
        return self.store.height_of(digest)  # type: ignore[arg-type]

    def header_at(self, height: int) -> Header | None:
        return self.store.header_at(height)

    # The Network interface
    def broadcast(self, message: Message) -> None:
        self.done.append(("broadcast", message.signed.payload.round))

    def send(self, peer: Address, message: Message) -> None:
        self.done.append(("send", peer, message.signed.payload.round))

    def report(self, peer: Address, reason: str) -> None:
        self.done.append(("report", peer, reason))

    async def run(self, *events: Event, until: int) -> None:
        """Post the events and run until the engine has seen `until` events."""
        for event in events:
            self.loop.post_event(event)
        self.context.tasks.spawn(self.loop.run())
        async with asyncio.timeout(DEADLINE_S):
            while len(self.engine.seen) < until and not self.failures:
                self.engine.changed.clear()
                await self.engine.changed.wait()
        for _ in range(3):
            await asyncio.sleep(0)
        await self.context.tasks.close()
        self.loop.close()


def pending(at_ms: int = 0) -> TransactionsPending:
    return TransactionsPending(at_ms)


async def test_queued_votes_are_persisted_in_one_batch_before_they_are_broadcast() -> (
    None
):
    steps = [[PersistSafetyRecord(record(n)), prepare(n)] for n in (0, 1, 2)]
    world = World({TransactionsPending: steps})  # type: ignore[dict-item]
    await world.run(pending(), pending(), pending(), until=6)
    signed = [("broadcast", n) for n in (0, 1, 2)]
    assert world.done == [[0, 1, 2], *signed]
    assert [r.round for r in world.noted] == [0, 1, 2]


async def test_node_processes_its_own_vote_before_other_queued_events() -> None:
    script: dict[type, list[list[Effect]]] = {TransactionsPending: [[prepare(0)]]}
    world = World(script)
    world.loop.post_event(pending())

    def broadcast(_: Any) -> None:
        world.loop.post_event(PeerConnected(0, PEER))  # This arrives during signing.

    world.broadcast = broadcast  # type: ignore[method-assign]
    await world.run(until=3)
    kinds = [type(event) for event in world.engine.seen]
    assert kinds == [TransactionsPending, MessageReceived, PeerConnected]
    own = world.engine.seen[1]
    assert isinstance(own, MessageReceived)
    assert own.peer is None
    assert own.message.signed.author == KEY.address


async def test_block_body_is_persisted_before_safety_record_and_signature() -> None:
    final = finals(1)[0]
    digest = final.header.digest
    effects: list[Effect] = [
        PersistBody(1, digest),
        PersistSafetyRecord(record(0)),
        prepare(0),
    ]
    world = World({TransactionsPending: [effects]})
    executed = ExecutionResult(digest, digest, (), (), (), None)
    reference = BlockReference(final.header, final.transaction_hashes)
    world.context.body_cache.add(
        ExecutedBlock(reference, final.encoded_block, (), executed)
    )
    await world.run(pending(), until=2)
    assert world.done == [("body", final.encoded_block), [0], ("broadcast", 0)]


async def test_missing_block_body_stops_node_before_signing() -> None:
    effects: list[Effect] = [PersistBody(1, DIGEST), prepare(0)]
    world = World({TransactionsPending: [effects]})
    await world.run(pending(), until=2)
    assert isinstance(world.failures[0], ConsensusSafetyHalt)
    assert world.done == []


async def test_block_body_already_stored_by_sync_is_not_persisted_again() -> None:
    final = finals(1)[0]
    effects: list[Effect] = [PersistBody(1, final.header.digest), prepare(0)]
    world = World({TransactionsPending: [effects]})
    world.store.append(final)
    await world.run(pending(), until=2)
    assert world.failures == []
    assert world.done == [("broadcast", 0)]


async def test_node_skips_signing_for_height_already_finalized_by_sync() -> None:
    draft = SignAndBroadcast(PrepareDraft(Prepare(2, 0, DIGEST)))
    later = PersistSafetyRecord(replace(record(0), height=2))
    effects: list[Effect] = [
        PersistBody(1, DIGEST),
        PersistSafetyRecord(record(0)),
        prepare(0),
        later,
        draft,
    ]
    world = World({TransactionsPending: [effects]})
    world.store.append(finals(1)[0])
    await world.run(pending(), until=2)
    assert world.failures == []
    assert world.done == [[0], ("broadcast", 0)]
    own = world.engine.seen[1]
    assert isinstance(own, MessageReceived)
    assert own.message.signed.payload.height == 2


async def test_signing_is_disabled_before_other_effects_of_the_same_batch() -> None:
    message = PrepareMessage(
        Signed(Prepare(1, 7, DIGEST), KEY.address, Signature(bytes(65)))
    )
    reference = BlockReference(finals(1)[0].header, ())
    validate = ValidateBlock(1, 0, reference, KEY.address)
    effects: list[Effect] = [
        Broadcast(message),
        validate,
        SendTo(PEER, message),
        ReportPeer(PEER, "why"),
        ForbidSigning(9, "a twin"),
    ]
    world = World({TransactionsPending: [effects]})
    await world.run(pending(), until=1)
    assert world.done == [
        ("forbid", 9),
        ("broadcast", 7),
        validate,
        ("send", PEER, 7),
        ("report", PEER, "why"),
    ]


async def test_signing_waits_for_safety_record_write_on_full_disk() -> None:
    effects: list[Effect] = [PersistSafetyRecord(record(0)), prepare(0)]
    world = World({TransactionsPending: [effects]})
    attempts = []
    real = world.safety.append

    def full_twice(records: Sequence[SafetyRecord]) -> None:
        attempts.append(list(world.done))
        if len(attempts) < 3:
            raise DiskFull("no room")
        real(records)

    world.safety.append = full_twice  # type: ignore[method-assign]
    await world.run(pending(), until=2)
    assert attempts == [[], [], []]
    assert world.done == [[0], ("broadcast", 0)]
    assert not world.context.is_disk_full


async def test_consensus_safety_violation_stops_the_node_with_exit_code_3() -> None:
    world = World({TransactionsPending: [[Halt("more than f lie")]]})
    await world.run(pending(), until=2)
    assert isinstance(world.failures[0], ConsensusSafetyHalt)
    assert world.failures[0].exit_code == 3
    assert "more than f lie" in str(world.failures[0])


async def test_engine_exception_stops_node_without_raising_in_caller() -> None:
    world = World({})

    def fail(_: Event) -> list[Effect]:
        raise RuntimeError("a broken engine")

    world.context.tasks.spawn(world.loop.run())
    await asyncio.sleep(0)  # Let the loop start waiting for events.
    world.engine.step = fail  # type: ignore[method-assign]
    world.loop.post_event(pending())
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert str(world.failures[0]) == "a broken engine"


async def test_consensus_state_is_persisted_once_for_events_queued_together() -> None:
    steps = [[], [PersistSafetyRecord(record(0))], [PersistSafetyRecord(record(1))]]
    world = World({TransactionsPending: steps})  # type: ignore[dict-item]
    world.context.tasks.spawn(world.loop.run())
    await asyncio.sleep(0)
    for _ in range(3):
        world.loop.post_event(pending())
    await asyncio.sleep(0)
    await world.context.tasks.close()
    assert world.done == [[0, 1]]


async def test_rescheduled_timer_fires_once_with_its_height_and_round() -> None:
    now_ms = SystemClock().monotonic_ms()
    late = now_ms + 3_600_000
    first: list[Effect] = [
        SetTimer(TimerKind.ROUND, late, 1, 0),
        SetTimer(TimerKind.ROUND, now_ms + 5, 1, 4),
        SetTimer(TimerKind.FIRST_ROUND_START, now_ms, 1, 0),
        CancelTimer(TimerKind.FIRST_ROUND_START),
        CancelTimer(TimerKind.RESEND),
    ]
    world = World({TransactionsPending: [first]})
    await world.run(pending(), until=2)
    fired = world.engine.seen[1]
    assert isinstance(fired, TimerFired)
    assert (fired.kind, fired.height, fired.round) == (TimerKind.ROUND, 1, 4)
    assert fired.at_ms >= now_ms + 5


async def test_peer_messages_over_queue_limit_are_dropped_and_counted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(loop_module, "MAX_QUEUED_EVENTS", 2)
    world = World({})
    message = PrepareMessage(
        Signed(Prepare(1, 0, DIGEST), KEY.address, Signature(bytes(65)))
    )
    flood = [MessageReceived(0, PEER, message) for _ in range(5)]
    await world.run(*flood, pending(), until=3)
    assert len(world.engine.seen) == 3
    assert isinstance(world.engine.seen[-1], TransactionsPending)
    assert world.loop.dropped_event_count == 3


async def test_validator_has_reserved_queue_slots_when_another_peer_floods(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(loop_module, "MAX_QUEUED_EVENTS", 2)
    world, reserve = World({}), loop_module.RESERVED_QUEUE_SLOTS_PER_VALIDATOR
    message = PrepareMessage(
        Signed(Prepare(1, 0, DIGEST), KEY.address, Signature(bytes(65)))
    )
    flood, vote = (MessageReceived(0, peer, message) for peer in (PEER, KEY.address))
    await world.run(*[flood] * 5, *[vote] * (reserve + 1), until=2 + reserve)
    assert world.engine.seen == [flood] * 2 + [vote] * reserve


async def test_proposals_are_dropped_if_the_queue_holds_too_many_transaction_hashes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(loop_module, "MAX_TX_HASHES_IN_QUEUED_PROPOSALS", 5)
    world = World({})
    header = finals(1)[0].header
    payload = Proposal(1, 0, header.digest)
    signed = Signed(payload, KEY.address, Signature(bytes(65)))
    message = ProposalMessage(signed, BlockReference(header, (DIGEST,) * 2))
    flood = [MessageReceived(0, PEER, message) for _ in range(4)]
    await world.run(*flood, pending(), until=3)
    assert world.loop.dropped_event_count == 2
    await world.run(MessageReceived(0, PEER, message), until=4)
    assert world.loop.dropped_event_count == 2


def test_event_log_entries_are_json_with_a_type_field() -> None:
    message = PrepareMessage(
        Signed(Prepare(1, 0, DIGEST), KEY.address, Signature(bytes(65)))
    )
    entry = to_event_log_entry(MessageReceived(5, None, message))
    assert entry["type"] == "MessageReceived"
    assert entry["at_ms"] == 5
    assert entry["peer"] is None
    reference = BlockReference(finals(1)[0].header, (DIGEST,))
    block = to_event_log_entry(ValidateBlock(1, 0, reference, PEER))
    assert block["proposer"] == PEER.hex()
    assert block["block"] == {
        "type": "BlockReference",
        "header": {"type": "Header", "rlp": finals(1)[0].header.encoded.hex()},
        "transaction_hashes": [DIGEST.hex()],
    }
