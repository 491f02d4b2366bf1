"""Remembers why recent transactions were dropped from the pool, so that clients can
query the reason.
"""

from collections.abc import Iterable

from cachetools import FIFOCache

from chandlery.node.primitives.types import Hash32
from chandlery.node.txpool.queues import DroppedTransaction

MAX_RECENT_DROPS = 32_768
"""Maximum number of dropped transactions whose reasons are remembered. It exceeds the
default size of the pool, so that all reasons are kept even if every pending transaction
expires at once.
"""


class RecentDrops:
    """The reasons why transactions were recently dropped from the pool, by transaction
    hash. They are kept in memory only.
    """

    def __init__(self) -> None:
        self._drops = FIFOCache[Hash32, DroppedTransaction](MAX_RECENT_DROPS)

    def __len__(self) -> int:
        return len(self._drops)

    def get(self, tx_hash: Hash32) -> DroppedTransaction | None:
        """Return why the transaction was last dropped from the pool, or None.

        The transaction may since have been submitted again, or included in a block.
        """
        return self._drops.get(tx_hash)

    def record(self, drops: Iterable[DroppedTransaction]) -> None:
        """Remember why these transactions were dropped, without keeping their raw
        bytes. Beyond MAX_RECENT_DROPS entries, forget the oldest.
        """
        for drop in drops:
            self._drops[drop.hash] = DroppedTransaction(
                drop.hash, drop.reason, drop.detail
            )
