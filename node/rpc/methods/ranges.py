"""Selects the blocks that a search over a range of heights has to read."""

from collections.abc import Iterator, Sequence
from typing import Any, Protocol, runtime_checkable

from chandlery.node.rpc.criteria import LogCriteria


@runtime_checkable
class ChainWithNonEmptyBlockIndex(Protocol):
    """A chain that can list which blocks have transactions, so that a search can skip
    millions of empty blocks.
    """

    def heights_with_transactions(self, heights: range) -> Sequence[int]: ...


@runtime_checkable
class ChainWithLogIndex(Protocol):
    """A chain with a log index."""

    def heights_with_logs(
        self, criteria: LogCriteria, first: int, last: int
    ) -> Iterator[int]:
        """Yield the heights that may have a matching log, in ascending order."""
        ...


@runtime_checkable
class ChainWithLogsInMemory(Protocol):
    """A chain that keeps its formatted logs, so that a search reads no blocks."""

    def matching_logs_at(
        self, height: int, criteria: LogCriteria
    ) -> list[dict[str, Any]]: ...


def heights_to_search(chain: object, first: int, last: int) -> Sequence[int]:
    """Return the heights from `first` to `last`, skipping blocks known to be empty."""
    heights = range(first, last + 1)
    if isinstance(chain, ChainWithNonEmptyBlockIndex):
        return chain.heights_with_transactions(heights)
    return heights
