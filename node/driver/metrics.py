"""The counters and histograms that the node's main loop reports as metrics, and the
format of the event log that `chandlery replay` reads.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from dataclasses import fields, is_dataclass
from enum import Enum
from typing import Any

from chandlery.node.chain.block import Header
from chandlery.node.chain.validators import (
    ValidatorSet,
)
from chandlery.node.consensus import codec
from chandlery.node.consensus.messages import (
    CommitMessage,
    PrepareMessage,
    ProposalMessage,
    RoundChangeMessage,
)
from chandlery.node.primitives.types import Address

BUCKET_BOUNDS_S = (
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1,
    2.5,
    5,
    10,
    30,
)
"""Upper bounds, in seconds, of the histogram buckets. Every histogram has one more
bucket for larger values.
"""
SEPARATELY_LABELLED_ROUND_COUNT = 4
"""Number of rounds that have their own metric label; all later rounds share one."""


class Histogram:
    """A histogram of durations, with their sum."""

    __slots__ = ("buckets", "sum_s")

    def __init__(self) -> None:
        self.buckets = [0] * (len(BUCKET_BOUNDS_S) + 1)
        self.sum_s = 0.0

    @property
    def bounds_s(self) -> tuple[float, ...]:
        """Return the upper bounds of all buckets except the last."""
        return BUCKET_BOUNDS_S

    def observe(self, seconds: float) -> None:
        """Add a duration."""
        # Most durations fall into the first bucket.
        is_first_bucket = seconds <= BUCKET_BOUNDS_S[0]
        self.buckets[
            0 if is_first_bucket else bisect_left(BUCKET_BOUNDS_S, seconds)
        ] += 1
        self.sum_s += seconds

    @property
    def count(self) -> int:
        """Return the number of recorded durations."""
        return sum(self.buckets)


class DriverMetrics:
    """The counters and histograms of the node's main loop, since the node started."""

    def __init__(self) -> None:
        self.commit_counts_by_round: Counter[str] = Counter()
        """The number of blocks, by the round in which they were committed."""
        self.late_message_counts: Counter[str] = Counter()
        """The number of consensus messages that arrived after their height was already
        final, by message type.
        """
        self.refused_transaction_counts: Counter[str] = Counter()
        """The number of transactions that were not admitted, by reason."""
        self.equivocation_counts: Counter[str] = Counter()
        """The number of times that a validator was caught signing two conflicting
        messages since this node started, by message type.
        """
        self.block_counts_by_proposer: Counter[Address] = Counter()
        """The number of final blocks, by proposer."""
        self.missed_proposal_counts: Counter[Address] = Counter()
        """For each validator, how many times it missed its turn to propose a block."""
        self.round_duration_s = Histogram()
        self.disk_write_duration_s = Histogram()
        """The durations of durable writes, including queueing and fsync."""
        self.event_loop_lag_s = Histogram()
        """The durations of event loop iterations, measured while JSON-RPC is being
        served.
        """
        self.engine_step_duration_s: defaultdict[str, Histogram] = defaultdict(
            Histogram
        )
        """The time that the consensus engine takes to process an event, by event type.
        """
        self._height_and_round = (0, 0)
        self._round_started_at_ms: int | None = None

    def record_commit(self, round_: int) -> None:
        """Count a block that was committed in this round."""
        label = (
            str(round_)
            if round_ < SEPARATELY_LABELLED_ROUND_COUNT
            else f"{SEPARATELY_LABELLED_ROUND_COUNT}+"
        )
        self.commit_counts_by_round[label] += 1

    def record_proposer(
        self, validators: ValidatorSet, parent_coinbase: Address, coinbase: Address
    ) -> None:
        """Count a final block for its proposer. Also count a missed turn for each
        validator that was ahead of that proposer in the rotation.
        """
        self.block_counts_by_proposer[coinbase] += 1
        for validator in validators.validators_that_missed_turn(
            parent_coinbase, coinbase
        ):
            self.missed_proposal_counts[validator] += 1

    def validator_counters(self, validators: ValidatorSet) -> dict[str, dict[str, int]]:
        """Return the numbers of proposed and missed blocks per validator. Every current
        validator is listed, even if its count is zero.
        """
        return {
            family: {
                f"0x{address.hex()}": counts[address]
                for address in (*validators.addresses, *counts)
            }
            for family, counts in (
                ("proposed_blocks", self.block_counts_by_proposer),
                ("missed_blocks", self.missed_proposal_counts),
            )
        }

    def record_round_start(self, height: int, round_: int, now_ms: int) -> None:
        """Record that consensus is now at this height and round. If that is a change,
        record the duration of the previous round.
        """
        if (height, round_) == self._height_and_round:
            return
        self.record_round_end(now_ms)
        self._height_and_round = (height, round_)
        self._round_started_at_ms = now_ms

    def record_round_end(self, now_ms: int) -> None:
        """Record the duration of a round that has ended with a commit or a round
        change.
        """
        if self._round_started_at_ms is not None:
            self.round_duration_s.observe((now_ms - self._round_started_at_ms) / 1000)
            self._round_started_at_ms = None

    def counters(self) -> dict[str, dict[str, int]]:
        """Return the counts by metric family and label, named as in `node.metrics`."""
        return {
            "commit_rounds": dict(self.commit_counts_by_round),
            "late_messages": dict(self.late_message_counts),
            "pool_refused": dict(self.refused_transaction_counts),
            "evidence": dict(self.equivocation_counts),
        }

    def histograms(self) -> dict[str, dict[str, Histogram]]:
        """Return the histograms, keyed by metric name and then by label. A metric
        without labels uses the empty string as its label.
        """
        return {
            "round_seconds": {"": self.round_duration_s},
            "durable_write_seconds": {"": self.disk_write_duration_s},
            "loop_lag_seconds": {"": self.event_loop_lag_s},
            "step_seconds": dict(self.engine_step_duration_s),
        }


MESSAGE_TYPES = (ProposalMessage, PrepareMessage, CommitMessage, RoundChangeMessage)


def to_event_log_entry(item: object) -> dict[str, object]:
    """Convert an input (event) or output (effect) of the consensus engine to JSON, for
    `chandlery replay`.

    Every entry includes the name of its type. Bytes become hex, consensus messages are
    in wire format (see `node.consensus.codec.decode_message`), and headers are RLP. The
    output is deterministic: fields keep their order, and nothing depends on hashing.
    """
    jsonable = _jsonable(item)
    assert isinstance(jsonable, dict)
    return jsonable


def _jsonable(value: Any) -> object:
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, tuple | list):
        return [_jsonable(item) for item in value]
    if isinstance(value, MESSAGE_TYPES):
        wire = codec.encode_message(value).hex()
        return {"type": type(value).__name__, "wire": wire}
    if isinstance(value, Header):
        return {"type": "Header", "rlp": value.encoded.hex()}
    if isinstance(value, ValidatorSet):
        return [address.hex() for address in value.addresses]
    if is_dataclass(value):
        field_values = {
            f.name: _jsonable(getattr(value, f.name)) for f in fields(value)
        }
        return {"type": type(value).__name__, **field_values}
    return value
