"""Remembers why recent transactions left the pool, so that their senders can ask."""

from collections import OrderedDict
from collections.abc import Iterable

from chandlery.node.primitives.types import Hash32
from chandlery.node.txpool.queues import Dropped

MAX_REMEMBERED = 32_768
"""Maximum number of remembered drops. It exceeds the default size of the pool, so the
reasons survive even if the whole pool expires."""


class RecentDrops:
    """The newest drops by transaction hash. They are kept in memory only."""

    def __init__(self) -> None:
        self._drops: OrderedDict[Hash32, Dropped] = OrderedDict()

    def __len__(self) -> int:
        return len(self._drops)

    def get(self, tx_hash: Hash32) -> Dropped | None:
        """Return the last drop of a transaction, which may have been admitted again or
        included since."""
        return self._drops.get(tx_hash)

    def record(self, drops: Iterable[Dropped]) -> None:
        """Remember drops without their raw bytes, evicting the oldest at the limit."""
        for drop in drops:
            self._drops[drop.hash] = Dropped(drop.hash, drop.reason, drop.detail)
            self._drops.move_to_end(drop.hash)
            if len(self._drops) > MAX_REMEMBERED:
                self._drops.popitem(last=False)
