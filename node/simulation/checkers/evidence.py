"""Checks that hosts store valid evidence of every equivocation that they observe.

A validator equivocates if it signs two different messages of the same type, height and
round. `EquivocationRecorder` independently records each equivocation that a host's
consensus engine receives for its current height. The evidence must end up on the host's
disk, unless the host crashes first. ROUND_CHANGE messages are excluded, because the
engine keeps only each validator's latest one.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from chandlery.node.chain.validators import SigningDomain
from chandlery.node.consensus.codec import EvidenceInvalid, verify_evidence
from chandlery.node.consensus.effects import Effect
from chandlery.node.consensus.engine import QbftEngine
from chandlery.node.consensus.events import Event, MessageReceived
from chandlery.node.consensus.messages import Evidence, Message, RoundChange
from chandlery.node.consensus.round_state import (
    MAX_RETAINED_ROUNDS,
    HeightState,
    RoundPhase,
)
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.simulation.history import Equivocation, SimulationHistory
from chandlery.node.simulation.machine.keys import SimulatedVerifier, host_name


class EquivocationRecorder:
    """Wraps a host's consensus engine and records the conflicting messages that the
    engine receives. It implements `node.driver.loop.ConsensusEngineInterface`.
    """

    def __init__(
        self,
        engine: QbftEngine,
        host: str,
        suspects: Sequence[Address],
        history: SimulationHistory,
    ) -> None:
        """Watch for equivocation by `suspects`, the validators that may be faulty."""
        self._engine = engine
        self._host = host
        self._possible_equivocators = dict.fromkeys(suspects)
        self._history = history
        self._tracked_height_state: HeightState | None = None
        self._first_seen_block_digests: dict[tuple[Address, int, int], Hash32] = {}
        self._senders_over_round_limit: dict[tuple[Address, int], None] = {}

    def step(self, event: Event) -> list[Effect]:
        """Record any equivocation in `event`, then pass the event to the engine."""
        if isinstance(event, MessageReceived):
            message = event.message
            if message.signed.author in self._possible_equivocators:
                self._record_if_equivocation(message)
        return self._engine.step(event)

    def _record_if_equivocation(self, message: Message) -> None:
        consensus = self._engine._height_consensus
        payload = message.signed.payload
        if consensus is None or isinstance(payload, RoundChange):
            return
        state = consensus.state
        author = message.signed.author
        if payload.height != state.height or state.phase is RoundPhase.FINAL:
            return
        if author not in state.validators:
            return
        if state is not self._tracked_height_state:
            self._tracked_height_state = state
            self._first_seen_block_digests = {}
            self._senders_over_round_limit = {}
        kind = int(payload.code)
        # The consensus engine keeps each validator's messages for at most
        # MAX_RETAINED_ROUNDS rounds. Beyond that limit the engine may miss conflicting
        # messages, so this checker does not require evidence of them.
        if (
            len(_logged_messages_by_validator(state, kind).get(author, {}))
            >= MAX_RETAINED_ROUNDS
        ):
            self._senders_over_round_limit[author, kind] = None
        first_digest = self._first_seen_block_digests.setdefault(
            (author, kind, payload.round), payload.digest
        )
        if (
            first_digest != payload.digest
            and (author, kind) not in self._senders_over_round_limit
        ):
            equivocation = Equivocation(self._host, author, kind, payload.height)
            self._history.equivocations.setdefault(equivocation, self._history.now_ms())


def _logged_messages_by_validator(
    state: HeightState, kind: int
) -> Mapping[Address, Mapping[int, Any]]:
    log = state.message_log
    return (log._proposals, log._prepares, log._commits)[kind]


def excuse_evidence_lost_in_crash(
    history: SimulationHistory, host: str, kept: Iterable[Evidence]
) -> None:
    """Excuse a crashed host for the equivocation evidence that it lost in the crash.

    `kept` is the evidence that reached the host's disk. All other equivocations that
    the host observed are removed from `history`.
    """
    equivocations = dict.fromkeys(_to_equivocation(host, evidence) for evidence in kept)
    for equivocation in [
        s
        for s in history.equivocations
        if s.observing_host == host and s not in equivocations
    ]:
        del history.equivocations[equivocation]


def check_evidence_valid(
    host: str,
    kept: Iterable[Evidence],
    domain: SigningDomain,
    guilty: Iterable[str],
) -> Iterator[str]:
    """Check that a host's stored evidence of equivocation is valid, and that it accuses
    no honest validator.
    """
    names = tuple(guilty)
    for evidence in kept:
        accused = host_name(evidence.first.author)
        try:
            verify_evidence(evidence, domain, SimulatedVerifier())
        except EvidenceInvalid as error:
            yield (f"evidence: {host} stores invalid evidence: {error}")
        if accused not in names:
            yield f"evidence: {host} accuses {accused}, who is honest"


def check_all_equivocations_stored(
    history: SimulationHistory, host: str, kept: Iterable[Evidence]
) -> Iterator[str]:
    """Check that `host` stored every equivocation it saw before the faults ended."""
    equivocations = dict.fromkeys(_to_equivocation(host, evidence) for evidence in kept)
    for equivocation, at_ms in history.equivocations.items():
        if (
            equivocation.observing_host == host
            and at_ms <= history.faults_healed_at_ms
            and equivocation not in equivocations
        ):
            label = (
                f"two payloads of kind {equivocation.message_code} "
                f"at height {equivocation.height}"
            )
            yield (
                f"evidence: {host} saw {label} by {host_name(equivocation.author)} "
                "but stored no evidence"
            )


def _to_equivocation(host: str, evidence: Evidence) -> Equivocation:
    payload = evidence.first.payload
    return Equivocation(host, evidence.first.author, int(payload.code), payload.height)
