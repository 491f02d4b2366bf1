"""What a driver records about itself and the others: counters and histograms for the
metrics, which validators sign, and events for `chandlery replay`."""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, fields, is_dataclass
from enum import Enum
from typing import TYPE_CHECKING, Any

from chandlery.node.chain.block import Header
from chandlery.node.chain.validators import (
    CertificateError,
    CommitCertificate,
    ValidatorSet,
    signers_of,
)
from chandlery.node.consensus import codec
from chandlery.node.consensus.messages import (
    CommitMessage,
    PrepareMessage,
    ProposalMessage,
    RoundChangeMessage,
)
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.primitives.types import Address

if TYPE_CHECKING:
    from chandlery.node.driver.context import Context


BOUNDS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30)
"""Upper bounds of the buckets of every histogram; above the last comes infinity."""
FIRST_ROUNDS = 4
"""Rounds counted by themselves; all later ones are counted together."""


class Histogram:
    """Durations by bucket, and their sum."""

    __slots__ = ("buckets", "sum_s")

    def __init__(self) -> None:
        self.buckets = [0] * (len(BOUNDS_S) + 1)
        self.sum_s = 0.0

    @property
    def bounds_s(self) -> tuple[float, ...]:
        """Upper bounds of the buckets but the last."""
        return BOUNDS_S

    def observe(self, seconds: float) -> None:
        """Add a duration."""
        is_least = seconds <= BOUNDS_S[0]  # as most are
        self.buckets[0 if is_least else bisect_left(BOUNDS_S, seconds)] += 1
        self.sum_s += seconds

    @property
    def count(self) -> int:
        """The number of durations."""
        return sum(self.buckets)


class Measures:
    """The measurements of one driver since its creation."""

    def __init__(self) -> None:
        self.commit_rounds: Counter[str] = Counter()
        """Blocks by the round that committed them."""
        self.late_messages: Counter[str] = Counter()
        """Consensus messages of heights that were final already, by kind."""
        self.pool_refused: Counter[str] = Counter()
        """Transactions that were not admitted, by reason."""
        self.evidence: Counter[str] = Counter()
        """Double signatures noticed since the start, by kind of message."""
        self.standby: Counter[str] = Counter()
        """Blocks for which this validator stood by, by whether it stepped in."""
        self.round_s = Histogram()
        self.write_s = Histogram()
        """Durable writes: waiting for the disk's turn, writing, fsync."""
        self.step_s: defaultdict[str, Histogram] = defaultdict(Histogram)
        """Steps of the engine, by the event that was taken in."""
        self._place = (0, 0)
        self._since_ms: int | None = None

    def committed(self, round_: int) -> None:
        """A block became final by COMMITs of this round."""
        label = str(round_) if round_ < FIRST_ROUNDS else f"{FIRST_ROUNDS}+"
        self.commit_rounds[label] += 1

    def entered(self, height: int, round_: int, now_ms: int) -> None:
        """The engine is in this round; if it is new, the previous one has ended."""
        if (height, round_) == self._place:
            return
        self.left(now_ms)
        self._place, self._since_ms = (height, round_), now_ms

    def left(self, now_ms: int) -> None:
        """The round ended, by a commit or a round change."""
        if self._since_ms is not None:
            self.round_s.observe((now_ms - self._since_ms) / 1000)
            self._since_ms = None

    def counters(self) -> dict[str, dict[str, int]]:
        """Family -> label -> count, under the names of `node.metrics`."""
        return {
            "commit_rounds": dict(self.commit_rounds),
            "late_messages": dict(self.late_messages),
            "pool_refused": dict(self.pool_refused),
            "evidence": dict(self.evidence),
            "standby": dict(self.standby),
        }

    def histograms(self) -> dict[str, dict[str, Histogram]]:
        """Family -> label -> durations; "" where a family has no label."""
        return {
            "round_seconds": {"": self.round_s},
            "durable_write_seconds": {"": self.write_s},
            "step_seconds": dict(self.step_s),
        }


SILENT_BLOCKS = 3
SILENT_MS = 10_000
"""Silence is told after so many blocks and so long: a busy machine skips a few."""
SEALS_AT_START = 8
"""Certificates whose signers are looked up when a node starts."""


@dataclass(frozen=True, slots=True)
class LastSigned:
    """The newest height for which a validator is known to have signed, and since when
    this is known."""

    height: int
    at_ms: int


@dataclass(frozen=True, slots=True)
class SigningReport:
    """Which validators sign, this node left out."""

    last_signed: dict[Address, tuple[int, int]]
    """The newest height that each signed something for, and how many milliseconds ago
    this was noticed."""
    silent: tuple[Address, ...]
    """Those that sign nothing (`Participation.signs`)."""


class Participation:
    """Tells which validators sign: from their messages, and from the blocks.

        participation.signs(validator, head, is_connected)

    A validator that sends its messages to this node is silent after SILENT_BLOCKS
    without any. Of one that is not connected, only blocks tell: it proposes one in
    its turn, and a quorum's seals are in each certificate. So every node knows it,
    also a follower.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._last: dict[Address, LastSigned] = {}
        self._disconnected_at: dict[Address, int] = {}
        """The height in work when the connection ended."""

    def resume(self, context: "Context") -> None:
        """Learn it from the newest blocks of the log; nobody is connected yet."""
        ports, height = context.ports, context.height
        newest = range(max(1, height - SEALS_AT_START + 1), height + 1)
        for stored in filter(None, map(ports.store.at, newest)):
            certificate = CommitCertificate.decode(stored.certificate)
            # A damaged block log is told by whoever reads it for more than this.
            with suppress(CertificateError):
                signers = signers_of(certificate, context.domain, ports.verifier)
                self.note(signers, certificate.height)
        coinbases = context.recent_coinbases
        for number, coinbase in enumerate(coinbases, height - len(coinbases) + 1):
            self.note((coinbase,), number)
        self.on_head(context.head)
        if context.is_validator:
            for validator in context.head.validators.addresses:
                self.on_disconnected(validator, context.head)

    def report(self, context: "Context") -> SigningReport:
        """For the status."""
        own, head = context.ports.signer.address, context.head
        connected = {peer.address for peer in context.ports.network.peers()}
        others = [a for a in head.validators.addresses if a != own]
        now_ms, last = self._now_ms(), self._last
        return SigningReport(
            {a: (last[a].height, now_ms - last[a].at_ms) for a in others if a in last},
            tuple(a for a in others if not self.signs(a, head, a in connected)),
        )

    def note(self, validators: Iterable[Address], height: int) -> None:
        """They signed something for this height."""
        now_ms = self._now_ms()
        for validator in validators:
            last = self._last.get(validator)
            if last is None or height >= last.height:
                self._last[validator] = LastSigned(height, now_ms)

    def on_head(self, head: FinalBlock) -> None:
        """Follow the set of validators; a new one has time to begin."""
        members, height = head.validators.addresses, head.header.number
        for address in [a for a in self._last if a not in head.validators]:
            del self._last[address]
        self.note([a for a in members if a not in self._last], height)

    def on_connected(self, peer: Address) -> None:
        """Its messages arrive from now on."""
        self._disconnected_at.pop(peer, None)

    def on_disconnected(self, peer: Address, head: FinalBlock) -> None:
        """Only what it signs from here on shows that it is there."""
        if peer in self._last:
            self._disconnected_at[peer] = head.header.number + 1

    def signs(self, validator: Address, head: FinalBlock, is_connected: bool) -> bool:
        """False if it is silent, or left and was not seen to sign since."""
        last = self._last.get(validator)
        if last is None:
            return is_connected
        left_at = None if is_connected else self._disconnected_at.get(validator)
        if left_at is not None and last.height <= left_at:
            return False
        patience = SILENT_BLOCKS if is_connected else 2 * len(head.validators) + 1
        is_late = self._now_ms() - last.at_ms >= SILENT_MS
        return not (is_late and head.header.number - last.height >= patience)


MESSAGES = (ProposalMessage, PrepareMessage, CommitMessage, RoundChangeMessage)


def entry_of(item: object) -> dict[str, object]:
    """One event or effect as JSON, for `chandlery replay`.

    Every entry has its type's name; bytes are hex, consensus messages are in wire
    format (decoded by `node.consensus.codec.decode_message`), headers and blocks
    are encoded. The output is deterministic: fields keep their order, and nothing
    depends on hashing.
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
    if isinstance(value, MESSAGES):
        wire = codec.encode_message(value).hex()
        return {"type": type(value).__name__, "wire": wire}
    if isinstance(value, Header):
        return {"type": "Header", "rlp": value.encoded.hex()}
    if isinstance(value, ValidatorSet):
        return [address.hex() for address in value.addresses]
    if is_dataclass(value):
        named = {f.name: _jsonable(getattr(value, f.name)) for f in fields(value)}
        return {"type": type(value).__name__, **named}
    return value
