"""The peer-to-peer messages other than those of consensus."""

from dataclasses import dataclass

from chandlery.node.gossip.records import NodeRecord
from chandlery.node.primitives.types import Address, Hash32

MAX_BATCH_TRANSACTIONS = 4_096
MAX_BATCH_BYTES = 1_000_000
MAX_RECORDS = 1_024
RECORDS_SINCE = 4
"""The first wire version that supports NodeRecords."""


@dataclass(frozen=True, slots=True)
class TransactionBatch:
    """Raw transactions that the sender has admitted and assumes to be new to the
    peer."""

    transactions: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class GetTransactions:
    """A request for transactions by hash, which the sender needs for a proposal."""

    request_id: int
    hashes: tuple[Hash32, ...]


@dataclass(frozen=True, slots=True)
class Transactions:
    """The response to GetTransactions, with the available transactions in any order."""

    request_id: int
    transactions: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Status:
    """The sender's head and pool size. It is sent on connecting, after commits and
    periodically.
    """

    height: int
    digest: Hash32
    pool_size: int
    has_log: bool = True
    """False if the sender's safety log is missing or belongs to another node, so that
    it cannot sign.
    """


@dataclass(frozen=True, slots=True)
class Unlinked:
    """A validator's list of the other validators that it has no connection to."""

    validators: tuple[Address, ...]


@dataclass(frozen=True, slots=True)
class NodeRecords:
    """Records in which nodes announce their own addresses."""

    seen_as: str
    """The receiver's IP address as the sender sees it; empty if the sender dialled."""
    records: tuple[NodeRecord, ...]


MAX_BLOCKS_PER_ANSWER = 128
MAX_ANSWER_BYTES = 4_000_000
MAX_OBSERVED_SIGNATURES = 16
MAX_BARE_BYTES = 2_000
"""Maximum size of a signed message without its transaction list and justification."""
MAX_WAIT_MS = 10_000
"""Maximum value of `CollectSignatures.wait_ms`."""


@dataclass(frozen=True, slots=True)
class GetBlocks:
    """A request for up to `count` certified blocks, starting at height `first`."""

    request_id: int
    first: int
    count: int


@dataclass(frozen=True, slots=True)
class Blocks:
    """The response to GetBlocks: (encoded block, encoded certificate) by ascending
    height.

    It holds fewer blocks than requested if it would be too large or the sender has no
    more.
    """

    request_id: int
    blocks: tuple[tuple[bytes, bytes], ...]


@dataclass(frozen=True, slots=True)
class GetBlockByDigest:
    """A request for one block of a height, which may be proposed, prepared or final."""

    request_id: int
    height: int
    digest: Hash32


@dataclass(frozen=True, slots=True)
class BlockByDigest:
    """The response to GetBlockByDigest. `block` is empty if the sender does not have
    it.
    """

    request_id: int
    block: bytes


@dataclass(frozen=True, slots=True)
class GetSignatures:
    """A validator's request for the newest messages that the peer has seen it sign."""

    request_id: int
    validator: Address


@dataclass(frozen=True, slots=True)
class Signatures:
    """The response to GetSignatures: the validator's encoded consensus messages of the
    newest height.
    """

    request_id: int
    messages: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class CollectSignatures:
    """A variant of GetSignatures for a validator with too few connections. The receiver
    also asks its own peers, except those in `asked`.
    """

    request_id: int
    validator: Address
    asked: tuple[Address, ...]
    wait_ms: int
    """Time for which the sender waits for the response."""


@dataclass(frozen=True, slots=True)
class CollectedSignatures:
    """The response to CollectSignatures: the validators that answered, and the newest
    messages that any of them has seen.
    """

    request_id: int
    witnesses: tuple[Address, ...]
    messages: tuple[bytes, ...]
