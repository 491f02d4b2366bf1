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
"""A validator is reported as silent after both SILENT_BLOCKS and SILENT_MS, because a
busy machine may skip a few blocks.
"""
SEALS_AT_START = 8
"""Number of recent certificates whose signers are recovered at startup."""


@dataclass(frozen=True, slots=True)
class LastSigned:
    """The newest height at which a validator is known to have signed, and when this
    node learned it.
    """

    height: int
    at_ms: int


@dataclass(frozen=True, slots=True)
class SigningReport:
    """The signing activity of the other validators."""

    last_signed: dict[Address, tuple[int, int]]
    """For each validator, its newest signed height and the milliseconds since this node
    saw that signature.
    """
    silent: tuple[Address, ...]
    """The validators that have stopped signing (see `Participation.signs`)."""


class Participation:
    """A tracker of which validators sign, based on their messages and on blocks.

    A connected validator counts as silent after SILENT_BLOCKS without a message. A
    validator that is not connected is judged by the blocks that it proposes and by its
    seals in certificates, which followers can see too.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._last: dict[Address, LastSigned] = {}
        self._disconnected_at: dict[Address, int] = {}
        """For each disconnected validator, the height that was in progress at the time.
        """

    def note_seals(
        self, store: BlockStore, domain: SigningDomain, verifier: Verifier
    ) -> None:
        """Record the signers of the newest stored certificates."""
        head = store.head()
        height = head.height if head else 0
        newest = range(max(1, height - SEALS_AT_START + 1), height + 1)
        for stored in filter(None, map(store.at, newest)):
            certificate = CommitCertificate.decode(stored.certificate)
            # A damaged certificate is reported by the code that depends on it.
            with suppress(CertificateError):
                self.note(signers_of(certificate, domain, verifier), certificate.height)

    def resume(
        self, head: FinalBlock, coinbases: Sequence[Address], is_validator: bool
    ) -> None:
        """Initialize from the proposers of the newest blocks, with no peer connected
        yet.
        """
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
        """Return the signing activity for the status."""
        connected = {peer.address for peer in peers}
        others = [a for a in head.validators.addresses if a != own]
        now_ms, last = self._now_ms(), self._last
        return SigningReport(
            {a: (last[a].height, now_ms - last[a].at_ms) for a in others if a in last},
            tuple(a for a in others if not self.signs(a, head, a in connected)),
        )

    def note(self, validators: Iterable[Address], height: int) -> None:
        """Record that these validators signed a message or block of this height."""
        now_ms = self._now_ms()
        for validator in validators:
            last = self._last.get(validator)
            if last is None or height >= last.height:
                self._last[validator] = LastSigned(height, now_ms)

    def on_head(self, head: FinalBlock) -> None:
        """Adopt the head's validator set. New validators count as just seen."""
        members, height = head.validators.addresses, head.header.number
        for address in [a for a in self._last if a not in head.validators]:
            del self._last[address]
        self.note([a for a in members if a not in self._last], height)

    def on_connected(self, peer: Address) -> None:
        """Record that a peer is connected, so that its messages are expected."""
        self._disconnected_at.pop(peer, None)

    def on_disconnected(self, peer: Address, head: FinalBlock) -> None:
        """Record a disconnection. The peer counts as absent until it signs a later
        height.
        """
        if peer in self._last:
            self._disconnected_at[peer] = head.header.number + 1

    def signs(self, validator: Address, head: FinalBlock, is_connected: bool) -> bool:
        """Return False if a validator is silent, or has not signed since it
        disconnected.
        """
        last = self._last.get(validator)
        if last is None:
            return is_connected
        left_at = None if is_connected else self._disconnected_at.get(validator)
        if left_at is not None and last.height <= left_at:
            return False
        patience = SILENT_BLOCKS if is_connected else 2 * len(head.validators) + 1
        is_late = self._now_ms() - last.at_ms >= SILENT_MS
        return not (is_late and head.header.number - last.height >= patience)
