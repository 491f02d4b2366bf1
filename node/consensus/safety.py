"""Ensures that a validator never signs conflicting messages, even after a crash.

Before each signature, a `SafetyRecord` is made durable in an append-only file, the
safety log (`node.storage`). Reading the log yields a `SafetyLogContents`. Only the
latest height matters, because a validator never signs for an earlier height again.

`SigningGuard` decides what may be signed. Within a height, rounds only increase. Within
a round, messages are signed in the order ROUND_CHANGE, PROPOSAL, PREPARE, COMMIT, each
at most once and all for the same block. An identical payload may be signed again, since
deterministic signing yields the same signature. The rule needs only the latest round,
so memory does not grow with the number of rounds.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum

from chandlery.node.chain.validators import MessageCode
from chandlery.node.consensus.messages import (
    Commit,
    CommitDraft,
    ConsensusPayload,
    MessageDraft,
    Prepare,
    PreparedCertificate,
    PrepareDraft,
    Proposal,
    RoundChange,
    RoundChangeDraft,
)
from chandlery.node.primitives.types import Hash32

MESSAGE_SIGNING_ORDER = (
    MessageCode.ROUND_CHANGE,
    MessageCode.PROPOSAL,
    MessageCode.PREPARE,
    MessageCode.COMMIT,
)


@dataclass(frozen=True, slots=True)
class SafetyRecord:
    """A log entry that is written to disk before a consensus message is signed.

    `digest` is the block hash; for a ROUND_CHANGE it is the hash of the prepared block,
    or None. `prepared` is the quorum of PREPAREs that the validator held at the time.
    It is stored because later ROUND_CHANGEs must include it, even after a crash.
    """

    height: int
    round: int
    code: MessageCode
    digest: Hash32 | None
    prepared: PreparedCertificate | None


@dataclass(frozen=True, slots=True)
class SafetyLogContents:
    """The content of the safety log, the file that lists what this validator has
    signed.

    `records` holds the entries of the latest height, oldest first.

    The validator may sign only at heights above `signs_only_above_height`. That height
    is raised when the log turns out to be an old or duplicated copy.

    `can_sign` is False if the log is missing or belongs to another validator or chain.
    The node then does not vote.
    """

    records: tuple[SafetyRecord, ...] = ()
    signs_only_above_height: int = 0
    can_sign: bool = True

    @property
    def height(self) -> int:
        """The latest height at which this validator signed a message, or 0 if it has
        signed none.
        """
        return self.records[-1].height if self.records else 0

    @property
    def prepared_certificate(self) -> PreparedCertificate | None:
        """The prepared certificate with the highest round at the latest height.

        That certificate is not always the last one in the log, because logs written by
        earlier releases may list certificates out of round order.
        """
        certificates = [
            r.prepared for r in reversed(self.records) if r.height == self.height
        ]
        return max(
            filter(None, certificates), key=lambda cert: cert.round, default=None
        )


class SigningDecision(Enum):
    """The decision whether a payload may be signed."""

    LOG_THEN_SIGN = "new"  # The message may be signed once it has been logged to disk.
    # The identical message is already logged, so it may be signed again.
    SIGN_WITHOUT_LOGGING_AGAIN = "again"
    REFUSE = "never"


class SigningGuard:
    """Decides whether a consensus message may be signed, by comparing it with what this
    validator signed in its latest round.
    """

    def __init__(self, safety: SafetyLogContents) -> None:
        self._can_sign = safety.can_sign
        self._signing_banned_through_height = safety.signs_only_above_height
        self.height = safety.height
        self.prepared_certificate = safety.prepared_certificate
        records = [r for r in safety.records if r.height == self.height]
        self.round = max((record.round for record in records), default=0)
        self._signed_payloads_in_round = {
            record.code: _payload_from_record(record)
            for record in records
            if record.round == self.round
        }

    def signing_refusal_reason(self, height: int) -> str:
        """Return why signing is forbidden at `height`, or "" if it is allowed."""
        if not self._can_sign:
            return "the safety log is missing or foreign: run `chandlery recover`"
        if height <= self._signing_banned_through_height:
            return (
                "peers hold signatures of this validator that its safety log lacks: "
                f"it signs again above height {self._signing_banned_through_height}"
            )
        if height < self.height:
            return f"the safety log is at height {self.height} already"
        return ""

    def forbid_signing(self, height: int) -> bool:
        """Forbid signing up to and including `height`. Return False if an existing ban
        already covers that height.
        """
        is_higher = height > self._signing_banned_through_height
        self._signing_banned_through_height = max(
            self._signing_banned_through_height, height
        )
        return is_higher

    def decide_whether_to_sign(self, payload: ConsensusPayload) -> SigningDecision:
        """Decide whether `payload` may be signed, given the earlier signatures."""
        if self.signing_refusal_reason(payload.height):
            return SigningDecision.REFUSE
        if payload.height > self.height or payload.round > self.round:
            return SigningDecision.LOG_THEN_SIGN
        if payload.round < self.round:
            return SigningDecision.REFUSE
        if payload.code in self._signed_payloads_in_round:
            is_same_payload = self._signed_payloads_in_round[payload.code] == payload
            return (
                SigningDecision.SIGN_WITHOUT_LOGGING_AGAIN
                if is_same_payload
                else SigningDecision.REFUSE
            )
        last_index = max(
            (
                MESSAGE_SIGNING_ORDER.index(code)
                for code in self._signed_payloads_in_round
            ),
            default=-1,
        )
        is_later = MESSAGE_SIGNING_ORDER.index(payload.code) > last_index
        return (
            SigningDecision.LOG_THEN_SIGN
            if is_later and self._agrees_with_own_votes_in_round(payload)
            else SigningDecision.REFUSE
        )

    def record_payload_to_sign(
        self, payload: ConsensusPayload, prepared: PreparedCertificate | None
    ) -> SafetyRecord:
        """Register a new payload, and return the record to persist before signing."""
        if payload.height > self.height:
            self.prepared_certificate = None
        if (payload.height, payload.round) > (self.height, self.round):
            self._signed_payloads_in_round = {}
        self.height, self.round = payload.height, payload.round
        self._signed_payloads_in_round[payload.code] = payload
        if prepared and (
            not self.prepared_certificate
            or prepared.round >= self.prepared_certificate.round
        ):
            self.prepared_certificate = prepared
        digest = (
            payload.prepared_digest
            if isinstance(payload, RoundChange)
            else payload.digest
        )
        return SafetyRecord(
            payload.height, payload.round, payload.code, digest, prepared
        )

    def is_latest_signed_height(self, height: int) -> bool:
        """Return whether `height` is the latest height at which this validator signed a
        message.
        """
        return self.height == height and bool(self._signed_payloads_in_round)

    def may_propose(self, height: int, round_: int) -> bool:
        """Return whether a PROPOSAL for a new block may be signed in this round."""
        if self.signing_refusal_reason(height) or height < self.height:
            return False
        if height > self.height or round_ > self.round:
            return True
        blocking_codes = [
            c
            for c in self._signed_payloads_in_round
            if c is not MessageCode.ROUND_CHANGE
        ]
        return round_ == self.round and not blocking_codes

    def is_missing_from_safety_log(self, payload: ConsensusPayload) -> bool:
        """Return whether the local log of signed messages is missing `payload`.

        `payload` must come from a message with this node's signature. Only the latest
        logged round is kept in memory, so the result is False for any earlier round.
        """
        if not self._can_sign:
            return False
        own_position = (self.height, self.round)
        other_position = (payload.height, payload.round)
        if own_position != other_position:
            return other_position > own_position
        return self._signed_payloads_in_round.get(payload.code) != payload

    def messages_to_resend_after_restart(self) -> Iterator[MessageDraft]:
        """Yield the messages that this validator signed in its latest round, so that
        they can be sent again after a restart.

        A PROPOSAL is omitted, because its block was not stored on disk. A ROUND_CHANGE
        is omitted if the PREPAREs that belong in it are no longer stored.
        """
        for code in MESSAGE_SIGNING_ORDER:
            payload = self._signed_payloads_in_round.get(code)
            if isinstance(payload, RoundChange):
                if payload.prepared_round is None:
                    yield RoundChangeDraft(payload)
                elif (
                    self.prepared_certificate
                    and self.prepared_certificate.round == payload.prepared_round
                ):
                    yield RoundChangeDraft(payload, self.prepared_certificate.prepares)
            elif isinstance(payload, Prepare):
                yield PrepareDraft(payload)
            elif isinstance(payload, Commit):
                yield CommitDraft(payload)

    def _agrees_with_own_votes_in_round(self, payload: ConsensusPayload) -> bool:
        """Return whether `payload` names the same block as this round's other votes."""
        if isinstance(payload, RoundChange):
            return True
        others = [
            p
            for p in self._signed_payloads_in_round.values()
            if not isinstance(p, RoundChange)
        ]
        return all(other.digest == payload.digest for other in others)


def _payload_from_record(record: SafetyRecord) -> ConsensusPayload:
    """Rebuild the payload that a safety record describes."""
    height_round = (record.height, record.round)
    if record.code is MessageCode.ROUND_CHANGE:
        prepared = record.prepared
        if prepared is None:
            return RoundChange(*height_round)
        return RoundChange(*height_round, prepared.round, prepared.digest)
    if record.digest is None:
        raise ValueError(f"a safety record of {record.code.name} without a digest")
    if record.code is MessageCode.PROPOSAL:
        return Proposal(*height_round, record.digest)
    if record.code is MessageCode.PREPARE:
        return Prepare(*height_round, record.digest)
    return Commit(*height_round, record.digest)
