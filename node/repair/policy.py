"""Decides how a node repairs its stored data.

    action = choose_action(damage, evidence)

The function is pure. `node.repair.repairer` performs its actions on a real node, and
the simulator on a simulated one. Data is discarded only after it has failed a check,
and counts as repaired only when the evidence proves that it is whole.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto

from chandlery.node.chain.validators import quorum
from chandlery.node.consensus.safety import SafetyLogContents
from chandlery.node.driver.driver import DriverStatus
from chandlery.node.primitives.types import Address
from chandlery.node.storage.checked_store import (
    DATABASE,
    PRUNED_HISTORY,
    TRANSACTION_INDEX,
)

# With those of `node.storage.checked_store`, these are the parts that can be damaged.
STATE = "state"
STATE_OF_PRUNED_BLOCKS = "state of pruned blocks"
"""A lost state that cannot be computed again, because the node has pruned blocks."""
BLOCK_STORE = "block store"
"""The newest blocks, or all of them. The node cannot know how many it has lost."""

MAX_REBUILDS = 3
"""A process exits rather than rebuild a part more often, which could fill the disk."""


class Action(Enum):
    """The steps of a repair."""

    WAIT = auto()
    FETCH_BLOCKS = auto()
    ASK_FOR_SNAPSHOT = auto()
    # The node must stop for the following ones.
    RESTORE_SNAPSHOT = auto()
    REBUILD_DATABASE = auto()
    REBUILD_STATE = auto()
    REBUILD_INDEX = auto()
    END_REFILL = auto()
    GIVE_UP = auto()


REBUILD_BY_PART = {
    DATABASE: Action.REBUILD_DATABASE,
    STATE: Action.REBUILD_STATE,
    TRANSACTION_INDEX: Action.REBUILD_INDEX,
}
"""The database comes first, because the other parts are computed from it."""


@dataclass(frozen=True, slots=True)
class Damage:
    """What has failed its check and awaits repair."""

    parts: frozenset[str] = frozenset()
    has_damaged_blocks: bool = False
    unavailable_heights: frozenset[int] = frozenset()
    """The damaged blocks of which no connected peer had a copy."""
    past_actions: Mapping[Action, int] = field(default_factory=dict)
    """How often this process has stopped the node for each action."""


@dataclass(frozen=True, slots=True)
class ChainEvidence:
    """What a running node knows about its chain."""

    own_address: Address
    status: DriverStatus
    safety_log: SafetyLogContents
    """The node's last votes. `can_sign` is False if later ones may be lost."""
    started_at_s: float
    """The Unix time at which the node started."""
    keep_blocks: int = 0
    """The number of blocks that pruning keeps, or 0 if the node does not prune."""


@dataclass(frozen=True, slots=True)
class Evidence:
    """What is known besides the damage. A stopped node has the defaults."""

    chain: ChainEvidence | None = None
    may_fetch_blocks: bool = True
    """False while peers are being asked for blocks, and in the pause after that."""
    may_fetch_snapshot: bool = True
    """False in the pause after the node has stopped for a snapshot."""
    is_snapshot_offered: bool = False


def choose_action(damage: Damage, evidence: Evidence) -> Action:
    """Return the next step of the repair."""
    for part, action in REBUILD_BY_PART.items():
        if part in damage.parts:
            is_hopeless = damage.past_actions.get(action, 0) >= MAX_REBUILDS
            return Action.GIVE_UP if is_hopeless else action
    if STATE_OF_PRUNED_BLOCKS in damage.parts:
        return Action.RESTORE_SNAPSHOT
    chain = evidence.chain
    if chain and BLOCK_STORE in damage.parts and _has_every_lost_block(chain):
        return Action.END_REFILL
    if damage.has_damaged_blocks and evidence.may_fetch_blocks:
        return Action.FETCH_BLOCKS
    if chain and evidence.may_fetch_snapshot and _needs_snapshot(damage, chain):
        # The node can run without the snapshot, so it stops only if a peer has one.
        is_offered = evidence.is_snapshot_offered
        return Action.RESTORE_SNAPSHOT if is_offered else Action.ASK_FOR_SNAPSHOT
    return Action.WAIT


def has_lost_blocks(height: int, safety_log: SafetyLogContents) -> bool:
    """Return whether a node's votes prove that it once had blocks above `height`. A
    validator votes only on the block after its newest one.
    """
    return safety_log.height > height + 1


def _has_every_lost_block(chain: ChainEvidence) -> bool:
    """Return whether the node has every block that it may have had before.

    It needs every block on which it has voted, whatever its peers say, because they may
    have lost blocks too. Beyond that, a block from after the node's start is proof. On
    a quiet or halted chain, a quorum of validators must have nothing newer. The node
    counts itself only if its safety log rules out later votes.
    """
    status, votes = chain.status, chain.safety_log
    if status.height < max(1, votes.height) or status.is_syncing:
        return False
    if status.head_timestamp > chain.started_at_s:
        return True
    witnesses = {p.address for p in status.peers if 0 < p.height <= status.height}
    if votes.can_sign and votes.signs_only_above_height <= status.height:
        witnesses.add(chain.own_address)
    return len(witnesses & set(status.validators)) >= quorum(len(status.validators))


def _needs_snapshot(damage: Damage, chain: ChainEvidence) -> bool:
    """Return whether the node lacks data that its peers have pruned."""
    status = chain.status
    if PRUNED_HISTORY in damage.parts:
        return True
    newest_pruned = status.height - chain.keep_blocks if chain.keep_blocks else 0
    if any(height <= newest_pruned for height in damage.unavailable_heights):
        return True
    ahead = [peer for peer in status.peers if peer.height > status.height]
    return (
        BLOCK_STORE in damage.parts
        and bool(ahead)
        and all(peer.oldest_block_height > status.height + 1 for peer in ahead)
    )
