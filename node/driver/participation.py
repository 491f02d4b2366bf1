"""Tracks which validators sign, for the status and the metrics."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from chandlery.node.chain.validators import (
    CertificateError,
    CommitCertificate,
    SigningDomain,
    Verifier,
    signers_of,
)
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.ports import BlockStore, PeerInfo
from chandlery.node.primitives.types import Address

SILENT_BLOCKS = 3
SILENT_MS = 10_000
"""A validator is reported as silent after both; a busy machine skips a few blocks."""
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

    def note_seals(
        self, store: BlockStore, domain: SigningDomain, verifier: Verifier
    ) -> None:
        """Learn who signed from the certificates of the newest stored blocks."""
        head = store.head()
        height = head.height if head else 0
        newest = range(max(1, height - SEALS_AT_START + 1), height + 1)
        for stored in filter(None, map(store.at, newest)):
            certificate = CommitCertificate.decode(stored.certificate)
            # Damage to the block log is reported by whoever needs it for more.
            with suppress(CertificateError):
                self.note(signers_of(certificate, domain, verifier), certificate.height)

    def resume(
        self, head: FinalBlock, coinbases: Sequence[Address], is_validator: bool
    ) -> None:
        """Start from the newest blocks' proposers; nobody is connected yet."""
        first = head.header.number - len(coinbases) + 1
        for number, coinbase in enumerate(coinbases, first):
            self.note((coinbase,), number)
        self.on_head(head)
        if is_validator:
            for validator in head.validators.addresses:
                self.on_disconnected(validator, head)

    def report(
        self, own: Address, head: FinalBlock, peers: Iterable[PeerInfo]
    ) -> SigningReport:
        """Return what the status shows."""
        connected = {peer.address for peer in peers}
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
