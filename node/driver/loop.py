"""The consensus loop: feeds events to the consensus engine and performs the actions
(effects) that the engine returns.

For each batch of events, all disk writes come first: the bodies of prepared blocks, and
then the log of signed messages, with one fsync. Only then is anything signed or sent.
The node's own messages are processed before other events.

While the disk is full, the loop waits and signs nothing, but the node still serves
reads. Peers' messages beyond MAX_QUEUED_EVENTS are dropped, and the peers resend them
later.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Protocol

from chandlery.node.chain.block import Block
from chandlery.node.consensus import codec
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
)
from chandlery.node.consensus.events import (
    Event,
    MessageReceived,
    TimerFired,
    TimerKind,
)
from chandlery.node.consensus.messages import (
    Message,
    MessageDraft,
    ProposalDraft,
    ProposalMessage,
)
from chandlery.node.consensus.safety import SafetyRecord
from chandlery.node.driver.context import DriverContext, Timer, block_reference
from chandlery.node.driver.metrics import to_event_log_entry
from chandlery.node.primitives.types import Address, Hash32

MAX_QUEUED_EVENTS = 10_000
MAX_TX_HASHES_IN_QUEUED_PROPOSALS = 250_000
"""Maximum number of transaction hashes in all queued PROPOSALs, which take most of the
queue's memory.
"""
RESERVED_QUEUE_SLOTS_PER_VALIDATOR = 8
"""Number of messages, including one PROPOSAL, that each validator may queue beyond
these limits. A peer that fills the queue therefore cannot silence the others.
"""
DISK_WRITE_EFFECT_TYPES = (PersistSafetyRecord, PersistBody, ForbidSigning)


class ConsensusEngineInterface(Protocol):
    """The part of the engine that the loop uses."""

    def step(self, event: Event) -> list[Effect]: ...


class ConsensusSafetyHalt(Exception):
    """The node must stop, because consensus is no longer safe. Either this node is
    faulty, or more validators violated the protocol than QBFT tolerates.

    Up to f validators and any followers cannot cause this on an honest node:

    - A committed block is invalid here. Every quorum includes an honest validator that
      executed the same body (`node.chain.binding`).
    - The body is missing when a COMMIT is due. Blocks of past rounds are not executed,
      so they cannot evict it from the cache.
    """

    exit_code = 3


class EngineLoop:
    """The loop that feeds events to the consensus engine and performs the actions that
    the engine returns. Slow actions, such as building a block, are delegated to
    `handlers`.
    """

    def __init__(
        self,
        engine: ConsensusEngineInterface,
        context: DriverContext,
        handlers: Mapping[type[Effect], Callable[[Any], None]],
        before_safety_log_write: Callable[[Sequence[SafetyRecord]], None],
        before_send: Callable[[], None] = lambda: None,
    ) -> None:
        """`before_safety_log_write` is called before records are written to the safety
        log. `before_send` is called just before a newly signed message is broadcast.
        """
        self.engine = engine
        self._context = context
        self._handlers_by_effect_type: dict[type[Effect], Callable[[Any], None]] = {
            Broadcast: self._broadcast_message,
            SendTo: self._send_message_to_peer,
            SetTimer: self._set_timer,
            CancelTimer: self._cancel_timer,
            ReportPeer: self._report_misbehaving_peer,
            Halt: self._halt,
            **handlers,
        }
        self._before_safety_log_write = before_safety_log_write
        self._before_broadcast_callback = before_send
        self._queued_events: list[Event] = []
        self._queued_transaction_hash_count = 0
        self._used_queue_reserve_by_validator: dict[Address, list[type[Message]]] = {}
        self._wakeup_future: asyncio.Future[list[Effect]] | None = None
        self._now_s: Callable[[], float]
        self._timers: dict[TimerKind, Timer] = {}
        self._timer_requests_by_kind: dict[TimerKind, SetTimer] = {}
        self._round_timer_set_at_ms = 0
        self.dropped_event_count = 0

    def post_event(self, event: Event) -> None:
        """Pass an event to the consensus engine immediately, or queue it if the loop is
        still handling earlier events.

        Messages from peers are dropped if too many are queued.
        """
        if self._wakeup_future is not None and not self._wakeup_future.done():
            self._feed_event_to_engine_directly(event, self._wakeup_future)
        elif (
            not isinstance(event, MessageReceived)
            or self._reserve_queue_space(event.message)
            or self._claim_reserved_queue_slot(event)
        ):
            self._queued_events.append(event)
        else:
            self.dropped_event_count += 1

    def _reserve_queue_space(self, message: Message) -> bool:
        """Reserve queue space for a peer's message, and return whether it fits."""
        hash_count = 0
        if isinstance(message, ProposalMessage):
            hash_count = len(message.block.transaction_hashes)
        total_hashes = self._queued_transaction_hash_count + hash_count
        if (
            len(self._queued_events) >= MAX_QUEUED_EVENTS
            or total_hashes > MAX_TX_HASHES_IN_QUEUED_PROPOSALS
        ):
            return False
        self._queued_transaction_hash_count = total_hashes
        return True

    def _claim_reserved_queue_slot(self, event: MessageReceived) -> bool:
        """Take one of the sender's reserved places, and return whether it had one."""
        if event.peer is None or event.peer not in self._context.head.validators:
            return False
        used_slots = self._used_queue_reserve_by_validator.setdefault(event.peer, [])
        kind = type(event.message)
        is_second_proposal = kind is ProposalMessage and kind in used_slots
        if is_second_proposal or len(used_slots) >= RESERVED_QUEUE_SLOTS_PER_VALIDATOR:
            return False
        used_slots.append(kind)
        return True

    async def run(self) -> None:
        """Run forever. Raises StorageFailed, ConsensusSafetyHalt."""
        loop = asyncio.get_running_loop()
        self._now_s = loop.time
        while True:
            effects: list[Effect] = []
            if not self._queued_events:
                self._wakeup_future = loop.create_future()
                effects = await self._wakeup_future
            batch = self._queued_events
            self._queued_events = []
            self._queued_transaction_hash_count = 0
            self._used_queue_reserve_by_validator.clear()
            effects += self._feed_events_to_engine(batch)
            while effects:
                effects = self._drop_superseded_votes(effects)
                await self._persist_effects(effects)
                batch = self._perform_effects(effects)
                effects = self._feed_events_to_engine(batch)

    def _feed_event_to_engine_directly(
        self, event: Event, waiter: asyncio.Future[list[Effect]]
    ) -> None:
        """Pass an event to the consensus engine directly in the caller's task. Most
        events require no action, so this usually avoids waking the `run` task.
        """
        try:
            effects = self._feed_event_to_engine(event)
        # Hand the error to the `run` task, so that it stops the node instead of
        # reaching the code that posted the event.
        except Exception as error:
            waiter.set_exception(error)
            return
        if effects:
            waiter.set_result(effects)

    def _feed_events_to_engine(self, events: Sequence[Event]) -> list[Effect]:
        return [
            effect for event in events for effect in self._feed_event_to_engine(event)
        ]

    def _feed_event_to_engine(self, event: Event) -> list[Effect]:
        start_s = self._now_s()
        effects = self.engine.step(event)
        histogram = self._context.metrics.engine_step_duration_s[type(event).__name__]
        histogram.observe(self._now_s() - start_s)
        on_event = self._context.ports.on_event_log_entry
        if on_event is not None:
            for item in (event, *effects):
                on_event(to_event_log_entry(item))
        return effects

    def _drop_superseded_votes(self, effects: list[Effect]) -> list[Effect]:
        """Remove this node's unsent votes for blocks that can no longer become final.

        Block sync may commit a different block at the same height while the votes wait
        for a disk write. The votes are then useless, and the body of the losing block
        may already have been deleted.
        """
        superseded = [
            effect.height
            for effect in effects
            if isinstance(effect, PersistBody) and self._is_vote_superseded(effect)
        ]
        if not superseded:
            return effects
        return [e for e in effects if _vote_height(e) not in superseded]

    def _is_vote_superseded(self, effect: PersistBody) -> bool:
        header = self._context.ports.store.header_at(effect.height)
        return header is not None and header.digest != effect.digest

    async def _persist_effects(self, effects: Sequence[Effect]) -> None:
        """Write to disk the block bodies and log records that must be durable before
        this batch of messages is signed. Raises StorageFailed.
        """
        effects = [e for e in effects if isinstance(e, DISK_WRITE_EFFECT_TYPES)]
        if not effects:
            return
        ports = self._context.ports
        records = [e.record for e in effects if isinstance(e, PersistSafetyRecord)]
        to_persist = [
            self._body_to_persist(e) for e in effects if isinstance(e, PersistBody)
        ]
        bodies = [body for body in to_persist if body is not None]
        bans = [e.height for e in effects if isinstance(e, ForbidSigning)]
        if bans:
            self._context.unlogged_signature_seen_at_ms = self._context.now_ms
        if not ports.safety_log.load().can_sign:
            # Skip recording the signing bans. They belong in the log of signed
            # messages, and this node has no usable log. Without a log, the node signs
            # nothing anyway.
            bans = []
        if not (records or bodies or bans):
            return
        # Update the in-memory list of signed messages before writing to the log on
        # disk. A write can reach the disk even if it reports an error.
        self._before_safety_log_write(records)

        def write_to_disk() -> None:
            for height, digest, block in bodies:
                ports.store.put_body(height, digest, block)
            if bans:
                ports.safety_log.forbid_signing(max(bans))
            if records:
                ports.safety_log.append(records)

        await self._context.write_durably(write_to_disk)

    def _body_to_persist(self, effect: PersistBody) -> tuple[int, Hash32, bytes] | None:
        """Return (height, hash, encoded block) for a prepared block that must be
        stored, or None if block sync has meanwhile committed that block.
        """
        bodies = self._context.body_cache
        store = self._context.ports.store
        body = bodies.get(effect.digest)
        block = body.encoded_block if body else store.body(effect.digest)
        if block is None and store.height_of(effect.digest) == effect.height:
            return None
        if block is None:
            raise ConsensusSafetyHalt(
                f"the body of block {effect.height} 0x{effect.digest.hex()} is "
                "missing, so this node cannot commit to it"
            )
        return effect.height, effect.digest, block

    def _perform_effects(self, effects: Sequence[Effect]) -> list[Event]:
        """Perform the actions that the consensus engine requested, in order. Return the
        messages that this node signed, as events to feed back to the engine.
        """
        own_events: list[Event] = []
        for effect in effects:
            if isinstance(effect, SignAndBroadcast):
                own_events.append(self._sign_and_broadcast_message(effect.draft))
            elif not isinstance(effect, DISK_WRITE_EFFECT_TYPES):
                self._handlers_by_effect_type[type(effect)](effect)
        return own_events

    def _sign_and_broadcast_message(self, draft: MessageDraft) -> MessageReceived:
        context = self._context
        if isinstance(draft, ProposalDraft):
            draft = self._correct_tx_hashes_in_proposal(draft)
        message = codec.sign_draft_message(
            draft, context.signing_domain, context.ports.signer
        )
        self._before_broadcast_callback()
        context.ports.network.broadcast(message)
        return MessageReceived(context.now_ms, None, message)

    def _correct_tx_hashes_in_proposal(self, draft: ProposalDraft) -> ProposalDraft:
        """Return the PROPOSAL with its transaction hashes taken from the locally
        executed block.

        When a block is proposed again, its hash list comes from a peer's earlier
        PROPOSAL. No signature covers that list, so it may be wrong.
        """
        digest = draft.payload.digest
        if body := self._context.body_cache.get(digest):
            return replace(draft, block=body.reference)
        if raw_block := self._context.ports.store.body(digest):
            return replace(draft, block=block_reference(Block.decode(raw_block)))
        return draft

    def _broadcast_message(self, effect: Broadcast) -> None:
        self._context.ports.network.broadcast(effect.message)

    def _send_message_to_peer(self, effect: SendTo) -> None:
        self._context.ports.network.send(effect.peer, effect.message)

    def _report_misbehaving_peer(self, effect: ReportPeer) -> None:
        self._context.ports.network.report(effect.peer, effect.reason)

    def _halt(self, effect: Halt) -> None:
        raise ConsensusSafetyHalt(effect.reason)

    def _set_timer(self, effect: SetTimer) -> None:
        kind = effect.kind
        if kind is TimerKind.ROUND:
            metrics = self._context.metrics
            now_ms = self._round_timer_set_at_ms = self._context.now_ms
            metrics.record_round_start(effect.height, effect.round, now_ms)
        if kind not in self._timers:
            clock = self._context.ports.clock
            self._timers[kind] = Timer(clock, lambda: self._on_timer(kind))
        self._timer_requests_by_kind[kind] = effect
        self._timers[kind].set(effect.deadline_ms)

    def _cancel_timer(self, effect: CancelTimer) -> None:
        if effect.kind in self._timers:
            self._timers[effect.kind].set(None)

    def _on_timer(self, kind: TimerKind) -> None:
        context = self._context
        effect = self._timer_requests_by_kind[kind]
        if effect.is_extendable:
            min_round_ms = context.heavy_transactions.min_round_ms()
            end_ms = self._round_timer_set_at_ms + min_round_ms
            if context.now_ms < end_ms:
                # The minimum shrinks when an execution ends, so check it again soon.
                check_ms = context.now_ms + context.consensus_config.round_timeout_ms
                self._timers[kind].set(min(end_ms, check_ms))
                return
        self.post_event(
            TimerFired(self._context.now_ms, kind, effect.height, effect.round)
        )

    def close(self) -> None:
        """Disable all timers."""
        for timer in self._timers.values():
            timer.close()


def _vote_height(effect: Effect) -> int | None:
    """Return the block height of an action that stores, logs or signs this node's vote
    or proposal. Return None for any other action.
    """
    match effect:
        case PersistBody(height=height):
            return height
        case PersistSafetyRecord(record=record):
            return record.height
        case SignAndBroadcast(draft=draft):
            return draft.payload.height
        case _:
            return None
