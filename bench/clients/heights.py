"""Tracks the height of each node of a chain, to find nodes that have fallen behind.

A node whose disk has stalled keeps answering, but from an ever older state.
"""

import time
from collections import deque
from collections.abc import Callable

MAX_NODE_LAG_S = 3.0
"""A node is behind if it lacks a block that another node had this many seconds ago. The
centralized shop avoids a standby after the same lag.
"""


class NodeHeights:
    """The highest block number that each node is known to have, or -1."""

    def __init__(self, count: int, clock: Callable[[], float] = time.monotonic) -> None:
        self.by_node = [-1] * count
        self._clock = clock
        self._recent_blocks: deque[tuple[float, int]] = deque()
        """When each block of the last MAX_NODE_LAG_S was first seen, and its number."""
        self._required_height = -1

    def record(self, node: int, height: int) -> None:
        """Note that a node has a block."""
        if height > max(self.by_node):
            self._expire_recent_blocks()
            self._recent_blocks.append((self._clock(), height))
        self.by_node[node] = max(self.by_node[node], height)

    def is_behind(self, node: int) -> bool:
        """Return whether a node lags by more than MAX_NODE_LAG_S."""
        self._expire_recent_blocks()
        return self.by_node[node] < self._required_height

    def _expire_recent_blocks(self) -> None:
        oldest_s = self._clock() - MAX_NODE_LAG_S
        while self._recent_blocks and self._recent_blocks[0][0] < oldest_s:
            _, self._required_height = self._recent_blocks.popleft()
