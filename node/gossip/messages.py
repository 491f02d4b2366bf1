"""The peer-to-peer messages other than those of consensus."""

from dataclasses import dataclass

from chandlery.node.gossip.drop_notices import DropNotice
from chandlery.node.gossip.records import NodeRecord
from chandlery.node.primitives.types import Address, Hash32

MAX_BATCH_TRANSACTIONS = 4_096
MAX_BATCH_BYTES = 1_000_000
MAX_NODE_RECORDS_PER_MESSAGE = 1_024
FIRST_VERSION_WITH_REPAIR = 8
"""The first version of the peer protocol that has messages to repair stored data."""
SNAPSHOT_PART_BYTES = 1_000_000
MAX_DROP_NOTICES_PER_MESSAGE = 256
MAX_TRANSACTION_BYTES = 131_072
"""Maximum size of a transaction that is sent outside a block."""


@dataclass(frozen=True, slots=True)
class TransactionBatch:
    """A gossip message with raw transactions from the sender's pool that the receiver
    probably does not have yet.
    """

    transactions: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class GetTransactions:
    """A request for transactions by hash. It is sent when a proposed block lists
    transactions that the sender does not have.
    """

    request_id: int
    hashes: tuple[Hash32, ...]


@dataclass(frozen=True, slots=True)
class Transactions:
    """The response to GetTransactions, with the available transactions in any order."""

    request_id: int
    transactions: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class GetDropNotices:
    """A request for notices about these transactions. A peer with none stays silent."""

    hashes: tuple[Hash32, ...]


@dataclass(frozen=True, slots=True)
class DropNotices:
    """Notices of validators that have given up on transactions."""

    notices: tuple[DropNotice, ...]


@dataclass(frozen=True, slots=True)
class Status:
    """The sender's newest block and the size of its transaction pool. This message is
    sent on connecting, after each commit and periodically.
    """

    height: int
    digest: Hash32
    pool_size: int
    has_log: bool = True
    """False if the sender cannot sign, because its safety log (its on-disk list of
    signed messages) is missing or belongs to another node.
    """


@dataclass(frozen=True, slots=True)
class OldestBlock:
    """The lowest height from which the sender has all blocks. A node that lacks early
    blocks sends it on connecting, and whenever a peer requests one of them.
    """

    height: int


@dataclass(frozen=True, slots=True)
class Unlinked:
    """A validator's list of the other validators that it has no connection to."""

    validators: tuple[Address, ...]


@dataclass(frozen=True, slots=True)
class NodeRecords:
    """A message that carries signed records of nodes' network addresses."""

    seen_as: str
    """The receiver's IP address as the sender sees it. It is empty if the sender opened
    the connection, and in messages that only forward new records.
    """
    records: tuple[NodeRecord, ...]


MAX_BLOCKS_PER_RESPONSE = 128
MAX_BLOCKS_RESPONSE_BYTES = 4_000_000
MAX_SIGNATURES_PER_RESPONSE = 16
MAX_STRIPPED_QBFT_MESSAGE_BYTES = 2_000
"""Maximum size of a stripped consensus message. A stripped message keeps its signature,
but has no transaction hashes and no embedded ROUND_CHANGEs or PREPAREs.
"""
MAX_WAIT_FOR_SIGNATURES_MS = 10_000
"""Maximum value of `CollectSignatures.wait_ms`."""


@dataclass(frozen=True, slots=True)
class GetBlocks:
    """A request for up to `count` final blocks with their commit certificates, starting
    at height `first`.
    """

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
    """A request for the block with hash `digest` at the given height. The block need
    not be final yet.
    """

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
class GetBlockCopy:
    """A request for all that is stored about a final block, to repair a damaged one."""

    request_id: int
    height: int


@dataclass(frozen=True, slots=True)
class BlockCopy:
    """The response to GetBlockCopy. It is empty if the sender has no intact copy."""

    request_id: int
    block: bytes = b""
    certificate: bytes = b""
    receipts: bytes = b""
    """The RLP list of the receipts, compressed with zlib. It is empty if the block has
    no transactions, or if the response would be too large.
    """
    validators: bytes = b""
    """The concatenated addresses of the validators that sign the next block."""


@dataclass(frozen=True, slots=True)
class GetSnapshotPart:
    """A request for part `index` of a snapshot of the receiver's newest state.

    Part 0 starts a new snapshot, whose other parts must be requested in order. It has
    the blocks from `first_block` on, as far as the receiver has them.
    """

    request_id: int
    first_block: int
    index: int


@dataclass(frozen=True, slots=True)
class SnapshotPart:
    """The response to GetSnapshotPart, with the next bytes of the snapshot's frames.

    A part of fewer than SNAPSHOT_PART_BYTES is the last one. A sender that declines or
    fails also ends with an empty part.
    """

    request_id: int
    data: bytes


@dataclass(frozen=True, slots=True)
class GetSignatures:
    """A request for the newest consensus messages signed by `validator`.

    A validator sends this request with its own address, to learn what has been signed
    with its key.
    """

    request_id: int
    validator: Address


@dataclass(frozen=True, slots=True)
class Signatures:
    """The response to GetSignatures. It holds the requested validator's newest known
    consensus messages, encoded. All of them have the same height.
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
    """The response to CollectSignatures.

    `witnesses` lists the validators that answered. `messages` combines their answers,
    and holds the newest messages signed by the requested validator.
    """

    request_id: int
    witnesses: tuple[Address, ...]
    messages: tuple[bytes, ...]
