"""What a user can declare about a chain, in a scenario or in the chain's descriptor."""

from dataclasses import dataclass
from typing import Annotated

from chandlery.common.settings import NumberRange, OneOf

BFT_PROTOCOL = "bft"


@dataclass(frozen=True, slots=True)
class ConsensusSettings:
    """A chain's validator set, from which reports derive whom its users must trust."""

    validators: Annotated[int, NumberRange(1, 10**7)]
    """Number of validators. Required."""
    protocol: Annotated[str, OneOf(BFT_PROTOCOL, "clique", "raft")] = BFT_PROTOCOL
    """The consensus protocol. `bft` covers QBFT, IBFT and Tendermint, which tolerate
    fewer than a third of Byzantine validators. `clique` and `raft` tolerate only
    crashes, of fewer than half.
    """
    source: str = "declared by the user"
    """The origin of these values, which reports show."""


@dataclass(frozen=True, slots=True)
class DeclaredNodeLimits:
    """The limits of a chain's nodes. The benchmark detects the limits that a node
    reports in its errors, so declare only those that it enforces in another way.
    """

    batch_calls: Annotated[int, NumberRange(1, 100_000)] | None = None
    """Maximum number of calls in a JSON-RPC batch. 1 turns batches off."""
    calls_per_s: Annotated[int, NumberRange(1, 1_000_000)] | None = None
    """Maximum number of calls per second from one load generator process to one node.
    Each call in a batch counts. Waiting for this limit counts as latency.
    """
    log_blocks: Annotated[int, NumberRange(1, 10**7)] | None = None
    """Maximum number of blocks in one `eth_getLogs` query."""
    pending_per_account: Annotated[int, NumberRange(1, 100_000)] | None = None
    """Maximum number of pending transactions per account during the setup."""


NO_NODE_LIMITS = DeclaredNodeLimits()
