"""The blocks that a search over a range of heights has to read."""

from collections.abc import Sequence
from typing import Protocol, runtime_checkable


@runtime_checkable
class KnowsEmptyBlocks(Protocol):
    """A chain that can pass over its empty blocks, of which it may have millions."""

    def heights_with_transactions(self, heights: range) -> Sequence[int]: ...


def heights_to_search(chain: object, first: int, last: int) -> Sequence[int]:
    """The heights from `first` to `last`, without those known to be empty."""
    heights = range(first, last + 1)
    if isinstance(chain, KnowsEmptyBlocks):
        return chain.heights_with_transactions(heights)
    return heights
