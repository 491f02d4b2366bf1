"""Encodes peer messages as msgpack frames, and decodes them by schema. No I/O.

A frame is a msgpack array [kind, field, ...]; a WebSocket message contains one or more
frames. Decoding checks the type and size limit of every field. Consensus messages are
decoded by `node.consensus.codec`. Frames need not be canonical, because everything that
is signed or hashed is canonical RLP inside a field.

The decoder reads exactly the next expected field and accepts no array, map, string or
extension inside one. So a megabyte of nested arrays, which a generic decoder would turn
into 65 megabytes of objects, is rejected at its second byte.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import IntEnum
from io import BytesIO
from itertools import islice
from typing import Any, TypeAlias

import msgpack

from chandlery.node.chain.contracts import MAX_VALIDATORS
from chandlery.node.chain.validators import (
    MAX_CERTIFICATE_BYTES,
    Secp256k1Verifier,
    SigningDomain,
    Verifier,
)
from chandlery.node.consensus.codec import (
    MAX_MESSAGE_BYTES,
    MessageInvalid,
    VoteDecoder,
    encode_message,
)
from chandlery.node.consensus.messages import (
    Message,
    PrepareMessage,
    ProposalMessage,
    RoundChangeMessage,
)
from chandlery.node.driver.ports import WireMessage
from chandlery.node.gossip.gossip import MAX_REQUEST_HASHES
from chandlery.node.gossip.messages import (
    MAX_BARE_BYTES,
    MAX_BATCH_TRANSACTIONS,
    MAX_BLOCKS_PER_ANSWER,
    MAX_OBSERVED_SIGNATURES,
    MAX_RECORDS,
    MAX_WAIT_MS,
    OLDEST_BLOCK_SINCE,
    RECORDS_SINCE,
    BlockByDigest,
    Blocks,
    CollectedSignatures,
    CollectSignatures,
    GetBlockByDigest,
    GetBlocks,
    GetSignatures,
    GetTransactions,
    NodeRecords,
    OldestBlock,
    Signatures,
    Status,
    TransactionBatch,
    Transactions,
    Unlinked,
)
from chandlery.node.gossip.records import (
    MAX_IP_BYTES,
    MAX_RECORD_BYTES,
    decode_record,
    read_ip,
)
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.transport import limits, rate_limits
from chandlery.node.transport.limits import (
    MAX_FRAME_BYTES,
    MAX_FRAMES_PER_MESSAGE,
    MAX_ITEM_BYTES,
)
from chandlery.node.transport.rate_limits import (
    COLLECTION_COST,
    ITEMS_PER_COST,
    REQUEST_COST,
)

MAX_NUMBER = 2**63 - 1
READ_BYTES = 65_536
"""Chunk size in which the decoder copies a long message, so that a malformed one is
rejected without being copied in full.
"""


class FrameError(ValueError):
    """The bytes are not valid frames. The message gives the reason."""


class Reader:
    """A strict msgpack reader. Each method reads one field of an expected type, and
    raises FrameError if the input holds anything else.
    """

    def __init__(self, data: bytes, max_bytes: int = MAX_FRAME_BYTES) -> None:
        if len(data) > max_bytes:
            raise FrameError(f"longer than {max_bytes} bytes")
        self._size = len(data)
        is_long = len(data) > READ_BYTES
        self._unpacker = msgpack.Unpacker(
            BytesIO(data) if is_long else None,
            read_size=min(READ_BYTES, max_bytes),
            max_buffer_size=max_bytes,
            max_bin_len=max_bytes,
            max_str_len=0,
            max_array_len=0,
            max_map_len=0,
            max_ext_len=0,
        )
        if not is_long:
            self._unpacker.feed(data)

    @property
    def at(self) -> int:
        """The number of bytes read so far."""
        return int(self._unpacker.tell())

    @property
    def is_done(self) -> bool:
        """Whether all input has been read."""
        return self.at == self._size

    def count(self, most: int) -> int:
        """Read the header of an array of at most `most` items and return its length."""
        try:
            found = self._unpacker.read_array_header()
        except (ValueError, msgpack.UnpackException) as error:
            raise FrameError("expected an array") from error
        if found > most:
            raise FrameError(f"an array of {found}, at most {most} are allowed")
        return int(found)

    def exactly(self, count: int) -> None:
        """Read the header of an array of exactly `count` items."""
        if self.count(count) != count:
            raise FrameError(f"expected an array of {count}")

    def number(self, most: int = MAX_NUMBER) -> int:
        """Read an integer between 0 and `most`."""
        value = self._next()
        if type(value) is not int or not 0 <= value <= most:
            raise FrameError(f"expected a number from 0 to {most}")
        return value

    def binary(self, most: int) -> bytes:
        """Read a byte string of at most `most` bytes."""
        value = self._next()
        if type(value) is not bytes or len(value) > most:
            raise FrameError(f"expected at most {most} bytes")
        return value

    def fixed(self, length: int) -> bytes:
        """Read a byte string of exactly `length` bytes."""
        value = self.binary(length)
        if len(value) != length:
            raise FrameError(f"expected {length} bytes, got {len(value)}")
        return value

    def binaries(self, count: int, most: int) -> tuple[bytes, ...]:
        """Read an array of at most `count` byte strings of up to `most` bytes."""
        count = self.count(count)
        try:
            values = tuple(islice(self._unpacker, count))
        except (ValueError, msgpack.UnpackException) as error:
            raise FrameError(f"malformed msgpack: {error}") from error
        if len(values) < count:
            raise FrameError("malformed msgpack: an array ends too early")
        if set(map(type, values)) - {bytes} or max(map(len, values), default=0) > most:
            raise FrameError(f"expected at most {most} bytes")
        return values

    def _next(self) -> Any:
        try:
            return self._unpacker.unpack()
        except (ValueError, msgpack.UnpackException) as error:
            raise FrameError(f"malformed msgpack: {error}") from error


class FrameKind(IntEnum):
    """Message kinds; the numbers are part of the protocol and never change."""

    CONSENSUS = 0
    TRANSACTION_BATCH = 1
    GET_TRANSACTIONS = 2
    TRANSACTIONS = 3
    STATUS = 4
    GET_BLOCKS = 5
    BLOCKS = 6
    GET_BLOCK_BY_DIGEST = 7
    BLOCK_BY_DIGEST = 8
    GET_SIGNATURES = 9
    SIGNATURES = 10
    UNLINKED = 11
    COLLECT_SIGNATURES = 12
    COLLECTED_SIGNATURES = 13
    NODE_RECORDS = 14
    OLDEST_BLOCK = 15


SINCE: dict[type, int] = {
    Unlinked: 3,
    CollectSignatures: 3,
    CollectedSignatures: 3,
    NodeRecords: RECORDS_SINCE,
    OldestBlock: OLDEST_BLOCK_SINCE,
}
"""For each message type that older releases lack, the peer protocol version that
introduced it.
"""


class FramePriority(IntEnum):
    """The send priority of a frame, which matters when a peer's queue backs up."""

    NORMAL = 0
    DROPPABLE = 1
    """The priority of transaction batches. They are delayed when the peer's send queue
    grows, and dropped when it exceeds DROP_BYTES.
    """
    BULK = 2
    """The priority of responses that contain whole blocks. They are sent after frames
    of normal priority.
    """


LANES: dict[type, FramePriority] = {
    TransactionBatch: FramePriority.DROPPABLE,
    Blocks: FramePriority.BULK,
    BlockByDigest: FramePriority.BULK,
}


@dataclass(frozen=True, slots=True)
class Received:
    """A decoded message and the size of its frame in bytes."""

    message: WireMessage | None
    """The message, or None if it was skipped without being decoded."""
    size: int
    cost: int
    """The number of tokens that this frame takes from the sending peer's rate limit
    bucket.
    """


def encode(message: WireMessage) -> bytes:
    """Encode a message as one frame. Raises FrameError if the frame is too large."""
    frame: bytes = msgpack.packb(_fields(message))
    if len(frame) > MAX_FRAME_BYTES:
        raise FrameError(f"a frame of {len(frame)} bytes: at most {MAX_FRAME_BYTES}")
    return frame


ConsensusDecoder: TypeAlias = Callable[[bytes], tuple[Message | None, int]]
"""A function that decodes a consensus message. It returns the message and its cost in
rate limit tokens, or raises MessageInvalid.
"""


def pass_over(raw: bytes) -> tuple[None, int]:
    """Skip a consensus message without decoding it, because the sending peer is not a
    validator.

    Return None in place of the message, together with the message's estimated cost in
    rate limit tokens.
    """
    return None, rate_limits.VOTE_COST + len(raw) // (32 * ITEMS_PER_COST)


VOTE = b"\x92\x00\xc4"
"""The first bytes of a frame that holds a consensus message of under 256 bytes, such as
a vote. The next byte is the message's length.
"""
STATUS = b"\x95\x04"
"""The first bytes of a frame that holds a Status message."""
MAX_STATUS_BYTES = 55
"""Maximum size of a status frame, which holds two integers of up to 9 bytes and a
length-prefixed 32-byte hash.
"""


def decode(data: bytes, consensus: ConsensusDecoder) -> Iterator[Received]:
    """Yield the frames of one WebSocket message lazily, so that the caller can pause
    for rate limiting. Raises FrameError at the first invalid frame.
    """
    count = end = 0
    if data[:2] == STATUS and (told := _first_status(data)):
        yield told
        data, count = data[told.size :], 1
    # Fast path: most WebSocket messages hold a single vote.
    if data[:3] == VOTE and len(data) == 4 + sum(data[3:4]):
        vote, cost = _consensus(data[4:], consensus)
        yield Received(vote, len(data), cost)
        return
    if count and not data:
        return
    reader = Reader(data)
    while end < len(data):
        count += 1
        if count > MAX_FRAMES_PER_MESSAGE:
            raise FrameError(f"more than {MAX_FRAMES_PER_MESSAGE} frames at once")
        length = reader.count(MAX_FIELDS)
        kind = reader.number(MAX_KIND)
        if length != 1 + FIELDS[kind]:
            raise FrameError(f"a {FrameKind(kind).name} frame of {length} fields")
        message: WireMessage | None
        if kind == FrameKind.CONSENSUS:
            raw = reader.binary(MAX_MESSAGE_BYTES)
            message, cost = _consensus(raw, consensus)
        else:
            message = DECODERS[kind](reader)
            cost = cost_of(message)
        start, end = end, reader.at
        yield Received(message, end - start, cost)
    if not count:
        raise FrameError("empty")


def _first_status(data: bytes) -> Received | None:
    """Fast path: decode the Status frame at the start of `data`.

    Return None if the frame is malformed. The general decoder then runs and reports the
    error.
    """
    unpacker = msgpack.Unpacker(max_array_len=5, max_map_len=0, max_ext_len=0)
    unpacker.feed(data[:MAX_STATUS_BYTES])
    try:
        fields = unpacker.unpack()
    except (ValueError, msgpack.UnpackException):
        return None
    if [type(field) for field in fields] != [int, int, bytes, int, int]:
        return None
    _, height, digest, pool_size, has_log = fields
    numbers = height, pool_size
    if min(numbers) < 0 or max(numbers) > MAX_NUMBER:
        return None
    if has_log not in (0, 1) or len(digest) != 32:
        return None
    status = Status(height, Hash32(digest), pool_size, bool(has_log))
    return Received(status, unpacker.tell(), 1)


def claimed_height(known: int, peer: Address, message: WireMessage) -> int:
    """Return the height that `peer` claims after sending `message`, given its previous
    claim. Its PREPAREs count too, because they arrive more often than its status.
    """
    if isinstance(message, Status):
        return message.height
    if isinstance(message, PrepareMessage) and message.signed.author == peer:
        return max(known, message.signed.payload.height - 1)
    return known


def cost_of(message: WireMessage) -> int:
    """Return a message's rate-limit cost, which is 1 for most types."""
    match message:
        case TransactionBatch(transactions) | Transactions(_, transactions):
            return 1 + len(transactions) // ITEMS_PER_COST
        case GetTransactions(hashes=hashes):
            return REQUEST_COST + len(hashes) // ITEMS_PER_COST
        case CollectSignatures():
            return COLLECTION_COST
        case NodeRecords(_, records):
            return 1 + len(records)
        case GetBlocks() | GetBlockByDigest() | GetSignatures():
            return REQUEST_COST
        case _:
            return 1


def _consensus(raw: bytes, consensus: ConsensusDecoder) -> tuple[Message | None, int]:
    try:
        return consensus(raw)
    except MessageInvalid as error:
        raise FrameError(f"consensus message: {error}") from error


def _fields(message: WireMessage) -> tuple[Any, ...]:
    match message:
        case TransactionBatch(transactions):
            return (FrameKind.TRANSACTION_BATCH, transactions)
        case GetTransactions(request_id, hashes):
            return (FrameKind.GET_TRANSACTIONS, request_id, b"".join(hashes))
        case Transactions(request_id, transactions):
            return (FrameKind.TRANSACTIONS, request_id, transactions)
        case Status(height, digest, pool_size, has_log):
            return (FrameKind.STATUS, height, digest, pool_size, int(has_log))
        case GetBlocks(request_id, first, count):
            return (FrameKind.GET_BLOCKS, request_id, first, count)
        case Blocks(request_id, blocks):
            return (FrameKind.BLOCKS, request_id, blocks)
        case GetBlockByDigest(request_id, height, digest):
            return (FrameKind.GET_BLOCK_BY_DIGEST, request_id, height, digest)
        case BlockByDigest(request_id, block):
            return (FrameKind.BLOCK_BY_DIGEST, request_id, block)
        case GetSignatures(request_id, validator):
            return (FrameKind.GET_SIGNATURES, request_id, validator)
        case Signatures(request_id, messages):
            return (FrameKind.SIGNATURES, request_id, messages)
        case OldestBlock(height):
            return (FrameKind.OLDEST_BLOCK, height)
        case Unlinked(validators):
            return (FrameKind.UNLINKED, b"".join(validators))
        case CollectSignatures(request_id, validator, asked, wait_ms):
            joined = b"".join(asked)
            return (
                FrameKind.COLLECT_SIGNATURES,
                request_id,
                validator,
                joined,
                wait_ms,
            )
        case CollectedSignatures(request_id, witnesses, messages):
            joined = b"".join(witnesses)
            return (FrameKind.COLLECTED_SIGNATURES, request_id, joined, messages)
        case NodeRecords(seen_as, records):
            encoded = [record.encode() for record in records]
            return (FrameKind.NODE_RECORDS, seen_as.encode(), encoded)
        case _:
            return (FrameKind.CONSENSUS, encode_message(message))


def _hashes(joined: bytes) -> Iterable[Hash32]:
    if len(joined) % 32:
        raise FrameError("hashes have 32 bytes each")
    return (Hash32(joined[at : at + 32]) for at in range(0, len(joined), 32))


def _transaction_batch(reader: Reader) -> TransactionBatch:
    return TransactionBatch(reader.binaries(MAX_BATCH_TRANSACTIONS, MAX_ITEM_BYTES))


def _get_transactions(reader: Reader) -> GetTransactions:
    request_id = reader.number()
    joined = reader.binary(32 * MAX_REQUEST_HASHES)
    return GetTransactions(request_id, tuple(_hashes(joined)))


def _transactions(reader: Reader) -> Transactions:
    request_id = reader.number()
    raws = reader.binaries(MAX_BATCH_TRANSACTIONS, MAX_ITEM_BYTES)
    return Transactions(request_id, raws)


def _status(reader: Reader) -> Status:
    height, digest = reader.number(), Hash32(reader.fixed(32))
    return Status(height, digest, reader.number(), bool(reader.number(1)))


def _get_blocks(reader: Reader) -> GetBlocks:
    return GetBlocks(
        reader.number(), reader.number(), reader.number(MAX_BLOCKS_PER_ANSWER)
    )


def _blocks(reader: Reader) -> Blocks:
    request_id = reader.number()
    blocks = []
    for _ in range(reader.count(MAX_BLOCKS_PER_ANSWER)):
        reader.exactly(2)
        block = reader.binary(MAX_FRAME_BYTES)
        blocks.append((block, reader.binary(MAX_CERTIFICATE_BYTES)))
    return Blocks(request_id, tuple(blocks))


def _get_block_by_digest(reader: Reader) -> GetBlockByDigest:
    return GetBlockByDigest(reader.number(), reader.number(), Hash32(reader.fixed(32)))


def _block_by_digest(reader: Reader) -> BlockByDigest:
    return BlockByDigest(reader.number(), reader.binary(MAX_FRAME_BYTES))


def _get_signatures(reader: Reader) -> GetSignatures:
    return GetSignatures(reader.number(), Address(reader.fixed(20)))


def _signatures(reader: Reader) -> Signatures:
    request_id = reader.number()
    return Signatures(
        request_id, reader.binaries(MAX_OBSERVED_SIGNATURES, MAX_BARE_BYTES)
    )


def _oldest_block(reader: Reader) -> OldestBlock:
    return OldestBlock(reader.number())


def _unlinked(reader: Reader) -> Unlinked:
    return Unlinked(_addresses(reader))


def _collect_signatures(reader: Reader) -> CollectSignatures:
    request_id, validator = reader.number(), Address(reader.fixed(20))
    asked = _addresses(reader)
    return CollectSignatures(request_id, validator, asked, reader.number(MAX_WAIT_MS))


def _collected_signatures(reader: Reader) -> CollectedSignatures:
    request_id, witnesses = reader.number(), _addresses(reader)
    messages = reader.binaries(MAX_OBSERVED_SIGNATURES, MAX_BARE_BYTES)
    return CollectedSignatures(request_id, witnesses, messages)


def _addresses(reader: Reader) -> tuple[Address, ...]:
    joined = reader.binary(20 * MAX_VALIDATORS)
    if len(joined) % 20:
        raise FrameError("addresses have 20 bytes each")
    return tuple(Address(joined[at : at + 20]) for at in range(0, len(joined), 20))


def _node_records(reader: Reader) -> NodeRecords:
    seen_as = reader.binary(MAX_IP_BYTES)
    raws = reader.binaries(MAX_RECORDS, MAX_RECORD_BYTES)
    try:
        return NodeRecords(read_ip(seen_as), tuple(map(decode_record, raws)))
    except ValueError as error:
        raise FrameError(f"a node's record: {error}") from error


FIELDS: dict[int, int] = {
    FrameKind.CONSENSUS: 1,
    FrameKind.TRANSACTION_BATCH: 1,
    FrameKind.GET_TRANSACTIONS: 2,
    FrameKind.TRANSACTIONS: 2,
    FrameKind.STATUS: 4,
    FrameKind.GET_BLOCKS: 3,
    FrameKind.BLOCKS: 2,
    FrameKind.GET_BLOCK_BY_DIGEST: 3,
    FrameKind.BLOCK_BY_DIGEST: 2,
    FrameKind.GET_SIGNATURES: 2,
    FrameKind.SIGNATURES: 2,
    FrameKind.UNLINKED: 1,
    FrameKind.COLLECT_SIGNATURES: 4,
    FrameKind.COLLECTED_SIGNATURES: 3,
    FrameKind.NODE_RECORDS: 2,
    FrameKind.OLDEST_BLOCK: 1,
}
MAX_FIELDS = 1 + max(FIELDS.values())
MAX_KIND = int(max(FIELDS))
DECODERS: dict[int, Callable[[Reader], WireMessage]] = {
    FrameKind.TRANSACTION_BATCH: _transaction_batch,
    FrameKind.GET_TRANSACTIONS: _get_transactions,
    FrameKind.TRANSACTIONS: _transactions,
    FrameKind.STATUS: _status,
    FrameKind.GET_BLOCKS: _get_blocks,
    FrameKind.BLOCKS: _blocks,
    FrameKind.GET_BLOCK_BY_DIGEST: _get_block_by_digest,
    FrameKind.BLOCK_BY_DIGEST: _block_by_digest,
    FrameKind.GET_SIGNATURES: _get_signatures,
    FrameKind.SIGNATURES: _signatures,
    FrameKind.UNLINKED: _unlinked,
    FrameKind.COLLECT_SIGNATURES: _collect_signatures,
    FrameKind.COLLECTED_SIGNATURES: _collected_signatures,
    FrameKind.NODE_RECORDS: _node_records,
    FrameKind.OLDEST_BLOCK: _oldest_block,
}


class ConsensusIntake:
    """Decodes the consensus messages from one peer, and computes their cost in rate
    limit tokens. No I/O.

    Recovering the signer is the most expensive part of receiving a message. Validators
    resend messages while a round is stalled and when a peer connects. The peer's newest
    messages are therefore cached by their bytes. A repeated message is not decoded
    again and costs REPEAT_COST. It is still delivered, because it shows that its author
    is alive. A message that the peer relays for another validator costs FOREIGN_COST.

    Each connection has its own cache, so that peers cannot evict each other's messages.
    """

    def __init__(
        self,
        sender: Address,
        domain: SigningDomain,
        verifier: Verifier,
        votes: VoteDecoder | None = None,
    ) -> None:
        """`votes` is a decoder that caches vote payloads. One instance can be shared by
        all peer connections, because all validators vote for the same block.
        """
        self._sender = sender
        self._votes = votes or VoteDecoder(domain, verifier)
        if type(verifier) is Secp256k1Verifier:
            verifier = Secp256k1Verifier(likely=sender)
        self._verifier = verifier
        self._kept: dict[bytes, Message] = {}
        self._kept_bytes = 0

    def decode(self, data: bytes) -> tuple[Message, int]:
        """Return the decoded message and its rate-limit cost. Raises MessageInvalid."""
        known = self._kept.get(data)
        if known is not None:
            return known, rate_limits.REPEAT_COST
        message = self._votes.decode(data, self._verifier)
        self._keep(data, message)
        return message, self._cost_of(message)

    def _keep(self, data: bytes, message: Message) -> None:
        """Cache a message and evict the oldest ones. Oversized messages are skipped."""
        if len(data) > limits.MAX_KEPT_BYTES:
            return
        self._kept[data] = message
        self._kept_bytes += len(data)
        while (
            len(self._kept) > limits.MAX_KEPT_MESSAGES
            or self._kept_bytes > limits.MAX_KEPT_BYTES
        ):
            oldest = next(iter(self._kept))
            del self._kept[oldest]
            self._kept_bytes -= len(oldest)

    def _cost_of(self, message: Message) -> int:
        """Return a consensus message's cost in rate limit tokens, based on how many
        signatures and transaction hashes it contains.
        """
        is_own = message.signed.author == self._sender
        cost = rate_limits.VOTE_COST if is_own else rate_limits.FOREIGN_COST
        match message:
            case ProposalMessage(round_changes=changes, prepares=prepares):
                signatures = len(changes) + len(prepares)
                cost += (
                    len(message.block.transaction_hashes) // rate_limits.ITEMS_PER_COST
                )
            case RoundChangeMessage(prepares=prepares):
                signatures = len(prepares)
            case _:
                signatures = 0
        return cost + signatures * rate_limits.JUSTIFICATION_COST
