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
    SignatureVerifier,
    SigningDomain,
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
from chandlery.node.gossip.drop_notices import DropCause, DropNotice
from chandlery.node.gossip.gossip import MAX_REQUEST_HASHES
from chandlery.node.gossip.messages import (
    FIRST_VERSION_WITH_REPAIR,
    MAX_BATCH_TRANSACTIONS,
    MAX_BLOCKS_PER_RESPONSE,
    MAX_DROP_NOTICES_PER_MESSAGE,
    MAX_NODE_RECORDS_PER_MESSAGE,
    MAX_SIGNATURES_PER_RESPONSE,
    MAX_STRIPPED_QBFT_MESSAGE_BYTES,
    MAX_WAIT_FOR_SIGNATURES_MS,
    SNAPSHOT_PART_BYTES,
    BlockByDigest,
    BlockCopy,
    Blocks,
    CollectedSignatures,
    CollectSignatures,
    DropNotices,
    GetBlockByDigest,
    GetBlockCopy,
    GetBlocks,
    GetDropNotices,
    GetSignatures,
    GetSnapshotPart,
    GetTransactions,
    NodeRecords,
    OldestBlock,
    Signatures,
    SnapshotPart,
    Status,
    TransactionBatch,
    Transactions,
    Unlinked,
)
from chandlery.node.gossip.records import (
    MAX_IP_BYTES,
    MAX_RECORD_BYTES,
    decode_ip,
    decode_record,
)
from chandlery.node.primitives.types import Address, Hash32, Signature
from chandlery.node.transport import limits, rate_limits
from chandlery.node.transport.limits import (
    MAX_BATCHED_TRANSACTION_BYTES,
    MAX_FRAME_BYTES,
    MAX_FRAMES_PER_MESSAGE,
)
from chandlery.node.transport.rate_limits import (
    COLLECT_SIGNATURES_TOKEN_COST,
    DATA_REQUEST_TOKEN_COST,
    TXS_OR_HASHES_PER_RATE_LIMIT_TOKEN,
)

MAX_FRAME_INTEGER = 2**63 - 1
READ_CHUNK_BYTES = 65_536
"""Chunk size in which the decoder copies a long message, so that a malformed one is
rejected without being copied in full.
"""


class FrameError(ValueError):
    """The bytes are not valid frames. The message gives the reason."""


class MsgpackReader:
    """A strict msgpack reader. Each method reads one field of an expected type, and
    raises FrameError if the input holds anything else.
    """

    def __init__(self, data: bytes, max_bytes: int = MAX_FRAME_BYTES) -> None:
        if len(data) > max_bytes:
            raise FrameError(f"longer than {max_bytes} bytes")
        self._input_size_bytes = len(data)
        is_long = len(data) > READ_CHUNK_BYTES
        self._unpacker = msgpack.Unpacker(
            BytesIO(data) if is_long else None,
            read_size=min(READ_CHUNK_BYTES, max_bytes),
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
    def offset(self) -> int:
        """The number of bytes read so far."""
        return int(self._unpacker.tell())

    @property
    def is_at_end(self) -> bool:
        """Whether all input has been read."""
        return self.offset == self._input_size_bytes

    def read_array_length(self, max_items: int) -> int:
        """Read the header of an array of at most `max_items` items and return its
        length.
        """
        try:
            length = self._unpacker.read_array_header()
        except (ValueError, msgpack.UnpackException) as error:
            raise FrameError("expected an array") from error
        if length > max_items:
            raise FrameError(f"an array of {length}, at most {max_items} are allowed")
        return int(length)

    def expect_array(self, count: int) -> None:
        """Read the header of an array of exactly `count` items."""
        if self.read_array_length(count) != count:
            raise FrameError(f"expected an array of {count}")

    def read_int(self, maximum: int = MAX_FRAME_INTEGER) -> int:
        """Read an integer between 0 and `maximum`."""
        value = self._read_next_value()
        if type(value) is not int or not 0 <= value <= maximum:
            raise FrameError(f"expected a number from 0 to {maximum}")
        return value

    def read_bytes(self, max_bytes: int) -> bytes:
        """Read a byte string of at most `max_bytes` bytes."""
        value = self._read_next_value()
        if type(value) is not bytes or len(value) > max_bytes:
            raise FrameError(f"expected at most {max_bytes} bytes")
        return value

    def read_fixed_bytes(self, length: int) -> bytes:
        """Read a byte string of exactly `length` bytes."""
        value = self.read_bytes(length)
        if len(value) != length:
            raise FrameError(f"expected {length} bytes, got {len(value)}")
        return value

    def read_bytes_array(self, count: int, max_bytes: int) -> tuple[bytes, ...]:
        """Read an array of at most `count` byte strings of up to `max_bytes` bytes."""
        count = self.read_array_length(count)
        try:
            values = tuple(islice(self._unpacker, count))
        except (ValueError, msgpack.UnpackException) as error:
            raise FrameError(f"malformed msgpack: {error}") from error
        if len(values) < count:
            raise FrameError("malformed msgpack: an array ends too early")
        if (
            set(map(type, values)) - {bytes}
            or max(map(len, values), default=0) > max_bytes
        ):
            raise FrameError(f"expected at most {max_bytes} bytes")
        return values

    def _read_next_value(self) -> Any:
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
    GET_DROP_NOTICES = 16
    DROP_NOTICES = 17
    GET_BLOCK_COPY = 18
    BLOCK_COPY = 19
    GET_SNAPSHOT_PART = 20
    SNAPSHOT_PART = 21


MIN_WIRE_VERSION_BY_MESSAGE_TYPE: dict[type, int] = {
    GetBlockCopy: FIRST_VERSION_WITH_REPAIR,
    BlockCopy: FIRST_VERSION_WITH_REPAIR,
    GetSnapshotPart: FIRST_VERSION_WITH_REPAIR,
    SnapshotPart: FIRST_VERSION_WITH_REPAIR,
}
"""The protocol version that introduced each message type that a peer may lack."""


class FramePriority(IntEnum):
    """The send priority of a frame, which matters when a peer's queue backs up."""

    NORMAL = 0
    DROPPABLE = 1
    """The priority of transaction batches. They are delayed when the peer's send queue
    grows, and dropped when it exceeds GOSSIP_DROP_THRESHOLD_BYTES.
    """
    BULK = 2
    """The priority of responses that contain whole blocks. They are sent after frames
    of normal priority.
    """


FRAME_PRIORITIES: dict[type, FramePriority] = {
    TransactionBatch: FramePriority.DROPPABLE,
    Blocks: FramePriority.BULK,
    BlockByDigest: FramePriority.BULK,
    BlockCopy: FramePriority.BULK,
    SnapshotPart: FramePriority.BULK,
}


@dataclass(frozen=True, slots=True)
class ReceivedFrame:
    """A decoded message and the size of its frame in bytes."""

    message: WireMessage | None
    """The message, or None if it was skipped without being decoded."""
    size_bytes: int
    rate_limit_cost: int
    """The number of tokens that this frame takes from the sending peer's rate limit
    bucket.
    """


def encode_frame(message: WireMessage) -> bytes:
    """Encode a message as one frame. Raises FrameError if the frame is too large."""
    frame: bytes = msgpack.packb(_message_to_frame_fields(message))
    if len(frame) > MAX_FRAME_BYTES:
        raise FrameError(f"a frame of {len(frame)} bytes: at most {MAX_FRAME_BYTES}")
    return frame


ConsensusDecoder: TypeAlias = Callable[[bytes], tuple[Message | None, int]]
"""A function that decodes a consensus message. It returns the message and its cost in
rate limit tokens, or raises MessageInvalid.
"""


def skip_consensus_message(raw: bytes) -> tuple[None, int]:
    """Skip a consensus message without decoding it, because the sending peer is not a
    validator.

    Return None in place of the message, together with the message's estimated cost in
    rate limit tokens.
    """
    return None, rate_limits.VOTE_TOKEN_COST + len(raw) // (
        32 * TXS_OR_HASHES_PER_RATE_LIMIT_TOKEN
    )


VOTE_FRAME_PREFIX = b"\x92\x00\xc4"
"""The first bytes of a frame that holds a consensus message of under 256 bytes, such as
a vote. The next byte is the message's length.
"""
STATUS_FRAME_PREFIX = b"\x95\x04"
"""The first bytes of a frame that holds a Status message."""
MAX_STATUS_BYTES = 55
"""Maximum size of a status frame, which holds two integers of up to 9 bytes and a
length-prefixed 32-byte hash.
"""


def decode_frames(data: bytes, consensus: ConsensusDecoder) -> Iterator[ReceivedFrame]:
    """Yield the frames of one WebSocket message lazily, so that the caller can pause
    for rate limiting. Raises FrameError at the first invalid frame.
    """
    count = end = 0
    if data[:2] == STATUS_FRAME_PREFIX and (status := _decode_leading_status(data)):
        yield status
        data = data[status.size_bytes :]
        count = 1
    # Fast path: most WebSocket messages hold a single vote.
    if data[:3] == VOTE_FRAME_PREFIX and len(data) == 4 + sum(data[3:4]):
        vote, cost = _decode_consensus_message(data[4:], consensus)
        yield ReceivedFrame(vote, len(data), cost)
        return
    if count and not data:
        return
    reader = MsgpackReader(data)
    while end < len(data):
        count += 1
        if count > MAX_FRAMES_PER_MESSAGE:
            raise FrameError(f"more than {MAX_FRAMES_PER_MESSAGE} frames at once")
        length = reader.read_array_length(MAX_FIELDS_PER_FRAME)
        kind = reader.read_int(MAX_FRAME_KIND)
        if length != 1 + FIELD_COUNTS_BY_FRAME_KIND[kind]:
            raise FrameError(f"a {FrameKind(kind).name} frame of {length} fields")
        message: WireMessage | None
        if kind == FrameKind.CONSENSUS:
            raw = reader.read_bytes(MAX_MESSAGE_BYTES)
            message, cost = _decode_consensus_message(raw, consensus)
        else:
            message = DECODERS_BY_FRAME_KIND[kind](reader)
            cost = message_rate_limit_cost(message)
        start = end
        end = reader.offset
        yield ReceivedFrame(message, end - start, cost)
    if not count:
        raise FrameError("empty")


def _decode_leading_status(data: bytes) -> ReceivedFrame | None:
    """Fast path: decode the Status frame at the start of `data`.

    Return None if the frame is malformed. The general decoder then runs and reports the
    error.
    """
    unpacker = msgpack.Unpacker(max_array_len=5, max_map_len=0, max_ext_len=0)
    unpacker.feed(data[:MAX_STATUS_BYTES])
    try:
        fields = unpacker.unpack()
    except ValueError, msgpack.UnpackException:
        return None
    if [type(field) for field in fields] != [int, int, bytes, int, int]:
        return None
    _, height, digest, pool_size, has_log = fields
    numbers = height, pool_size
    if min(numbers) < 0 or max(numbers) > MAX_FRAME_INTEGER:
        return None
    if has_log not in (0, 1) or len(digest) != 32:
        return None
    status = Status(height, Hash32(digest), pool_size, bool(has_log))
    return ReceivedFrame(status, unpacker.tell(), 1)


def height_claimed_by_peer(
    last_height: int, peer: Address, message: WireMessage
) -> int:
    """Return the height that `peer` claims after sending `message`, given its previous
    claim. Its PREPAREs count too, because they arrive more often than its status.
    """
    if isinstance(message, Status):
        return message.height
    if isinstance(message, PrepareMessage) and message.signed.author == peer:
        return max(last_height, message.signed.payload.height - 1)
    return last_height


def message_rate_limit_cost(message: WireMessage) -> int:
    """Return a message's rate-limit cost, which is 1 for most types."""
    match message:
        case TransactionBatch(transactions) | Transactions(_, transactions):
            return 1 + len(transactions) // TXS_OR_HASHES_PER_RATE_LIMIT_TOKEN
        case GetTransactions(hashes=hashes) | GetDropNotices(hashes=hashes):
            return (
                DATA_REQUEST_TOKEN_COST
                + len(hashes) // TXS_OR_HASHES_PER_RATE_LIMIT_TOKEN
            )
        case CollectSignatures():
            return COLLECT_SIGNATURES_TOKEN_COST
        case NodeRecords(_, records):
            return 1 + len(records)
        case DropNotices(notices):
            return 1 + len(notices)
        case (
            GetBlocks()
            | GetBlockByDigest()
            | GetBlockCopy()
            | GetSignatures()
            | GetSnapshotPart()
        ):
            return DATA_REQUEST_TOKEN_COST
        case _:
            return 1


def _decode_consensus_message(
    raw: bytes, decoder: ConsensusDecoder
) -> tuple[Message | None, int]:
    try:
        return decoder(raw)
    except MessageInvalid as error:
        raise FrameError(f"consensus message: {error}") from error


def _message_to_frame_fields(message: WireMessage) -> tuple[Any, ...]:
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
        case GetBlockCopy(request_id, height):
            return (FrameKind.GET_BLOCK_COPY, request_id, height)
        case BlockCopy(request_id, block, certificate, receipts, addresses):
            return (
                FrameKind.BLOCK_COPY,
                request_id,
                block,
                certificate,
                receipts,
                addresses,
            )
        case GetSignatures(request_id, validator):
            return (FrameKind.GET_SIGNATURES, request_id, validator)
        case Signatures(request_id, messages):
            return (FrameKind.SIGNATURES, request_id, messages)
        case OldestBlock(height):
            return (FrameKind.OLDEST_BLOCK, height)
        case GetDropNotices(hashes):
            return (FrameKind.GET_DROP_NOTICES, b"".join(hashes))
        case DropNotices(notices):
            return (FrameKind.DROP_NOTICES, list(map(_drop_notice_fields, notices)))
        case GetSnapshotPart(request_id, first_block, index):
            return (FrameKind.GET_SNAPSHOT_PART, request_id, first_block, index)
        case SnapshotPart(request_id, data):
            return (FrameKind.SNAPSHOT_PART, request_id, data)
        case Unlinked(validators):
            return (FrameKind.UNLINKED, b"".join(validators))
        case CollectSignatures(request_id, validator, already_asked, wait_ms):
            joined = b"".join(already_asked)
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
        case NodeRecords(observed_ip, records):
            encoded = [record.encode() for record in records]
            return (FrameKind.NODE_RECORDS, observed_ip.encode(), encoded)
        case _:
            return (FrameKind.CONSENSUS, encode_message(message))


def _split_concatenated_hashes(joined: bytes) -> Iterable[Hash32]:
    if len(joined) % 32:
        raise FrameError("hashes have 32 bytes each")
    return (Hash32(joined[i : i + 32]) for i in range(0, len(joined), 32))


def _read_transaction_batch(reader: MsgpackReader) -> TransactionBatch:
    return TransactionBatch(
        reader.read_bytes_array(MAX_BATCH_TRANSACTIONS, MAX_BATCHED_TRANSACTION_BYTES)
    )


def _read_transactions_request(reader: MsgpackReader) -> GetTransactions:
    request_id = reader.read_int()
    joined = reader.read_bytes(32 * MAX_REQUEST_HASHES)
    return GetTransactions(request_id, tuple(_split_concatenated_hashes(joined)))


def _read_transactions_response(reader: MsgpackReader) -> Transactions:
    request_id = reader.read_int()
    raw_txs = reader.read_bytes_array(
        MAX_BATCH_TRANSACTIONS, MAX_BATCHED_TRANSACTION_BYTES
    )
    return Transactions(request_id, raw_txs)


def _read_status(reader: MsgpackReader) -> Status:
    height = reader.read_int()
    digest = Hash32(reader.read_fixed_bytes(32))
    return Status(height, digest, reader.read_int(), bool(reader.read_int(1)))


def _read_blocks_request(reader: MsgpackReader) -> GetBlocks:
    return GetBlocks(
        reader.read_int(), reader.read_int(), reader.read_int(MAX_BLOCKS_PER_RESPONSE)
    )


def _read_blocks_response(reader: MsgpackReader) -> Blocks:
    request_id = reader.read_int()
    blocks = []
    for _ in range(reader.read_array_length(MAX_BLOCKS_PER_RESPONSE)):
        reader.expect_array(2)
        block = reader.read_bytes(MAX_FRAME_BYTES)
        blocks.append((block, reader.read_bytes(MAX_CERTIFICATE_BYTES)))
    return Blocks(request_id, tuple(blocks))


def _read_block_by_digest_request(reader: MsgpackReader) -> GetBlockByDigest:
    return GetBlockByDigest(
        reader.read_int(), reader.read_int(), Hash32(reader.read_fixed_bytes(32))
    )


def _read_block_by_digest_response(reader: MsgpackReader) -> BlockByDigest:
    return BlockByDigest(reader.read_int(), reader.read_bytes(MAX_FRAME_BYTES))


def _read_block_copy_request(reader: MsgpackReader) -> GetBlockCopy:
    return GetBlockCopy(reader.read_int(), reader.read_int())


def _read_block_copy(reader: MsgpackReader) -> BlockCopy:
    return BlockCopy(
        reader.read_int(),
        reader.read_bytes(MAX_FRAME_BYTES),
        reader.read_bytes(MAX_CERTIFICATE_BYTES),
        reader.read_bytes(MAX_FRAME_BYTES),
        reader.read_bytes(20 * MAX_VALIDATORS),
    )


def _read_signatures_request(reader: MsgpackReader) -> GetSignatures:
    return GetSignatures(reader.read_int(), Address(reader.read_fixed_bytes(20)))


def _read_signatures_response(reader: MsgpackReader) -> Signatures:
    request_id = reader.read_int()
    return Signatures(
        request_id,
        reader.read_bytes_array(
            MAX_SIGNATURES_PER_RESPONSE, MAX_STRIPPED_QBFT_MESSAGE_BYTES
        ),
    )


def _read_oldest_block_message(reader: MsgpackReader) -> OldestBlock:
    return OldestBlock(reader.read_int())


def _drop_notice_fields(notice: DropNotice) -> tuple[Any, ...]:
    return (
        notice.validator,
        notice.tx_hash,
        int(notice.cause),
        notice.budget_ms,
        notice.timestamp,
        notice.signature,
    )


def _read_drop_notices(reader: MsgpackReader) -> DropNotices:
    notices = []
    for _ in range(reader.read_array_length(MAX_DROP_NOTICES_PER_MESSAGE)):
        reader.expect_array(6)
        notice = DropNotice(
            validator=Address(reader.read_fixed_bytes(20)),
            tx_hash=Hash32(reader.read_fixed_bytes(32)),
            cause=DropCause(reader.read_int(len(DropCause) - 1)),
            budget_ms=reader.read_int(),
            timestamp=reader.read_int(),
            signature=Signature(reader.read_fixed_bytes(65)),
        )
        notices.append(notice)
    return DropNotices(tuple(notices))


def _read_drop_notices_request(reader: MsgpackReader) -> GetDropNotices:
    joined = reader.read_bytes(32 * MAX_DROP_NOTICES_PER_MESSAGE)
    return GetDropNotices(tuple(_split_concatenated_hashes(joined)))


def _read_snapshot_part_request(reader: MsgpackReader) -> GetSnapshotPart:
    return GetSnapshotPart(reader.read_int(), reader.read_int(), reader.read_int())


def _read_snapshot_part(reader: MsgpackReader) -> SnapshotPart:
    return SnapshotPart(reader.read_int(), reader.read_bytes(SNAPSHOT_PART_BYTES))


def _read_unlinked_validators(reader: MsgpackReader) -> Unlinked:
    return Unlinked(_read_validator_addresses(reader))


def _read_collect_signatures_request(reader: MsgpackReader) -> CollectSignatures:
    request_id = reader.read_int()
    validator = Address(reader.read_fixed_bytes(20))
    already_asked = _read_validator_addresses(reader)
    return CollectSignatures(
        request_id,
        validator,
        already_asked,
        reader.read_int(MAX_WAIT_FOR_SIGNATURES_MS),
    )


def _read_collected_signatures(reader: MsgpackReader) -> CollectedSignatures:
    request_id = reader.read_int()
    witnesses = _read_validator_addresses(reader)
    messages = reader.read_bytes_array(
        MAX_SIGNATURES_PER_RESPONSE, MAX_STRIPPED_QBFT_MESSAGE_BYTES
    )
    return CollectedSignatures(request_id, witnesses, messages)


def _read_validator_addresses(reader: MsgpackReader) -> tuple[Address, ...]:
    joined = reader.read_bytes(20 * MAX_VALIDATORS)
    if len(joined) % 20:
        raise FrameError("addresses have 20 bytes each")
    return tuple(Address(joined[i : i + 20]) for i in range(0, len(joined), 20))


def _read_node_records(reader: MsgpackReader) -> NodeRecords:
    raw_ip = reader.read_bytes(MAX_IP_BYTES)
    raw_records = reader.read_bytes_array(
        MAX_NODE_RECORDS_PER_MESSAGE, MAX_RECORD_BYTES
    )
    try:
        return NodeRecords(decode_ip(raw_ip), tuple(map(decode_record, raw_records)))
    except ValueError as error:
        raise FrameError(f"a node's record: {error}") from error


FIELD_COUNTS_BY_FRAME_KIND: dict[int, int] = {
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
    FrameKind.GET_DROP_NOTICES: 1,
    FrameKind.DROP_NOTICES: 1,
    FrameKind.GET_BLOCK_COPY: 2,
    FrameKind.BLOCK_COPY: 5,
    FrameKind.GET_SNAPSHOT_PART: 3,
    FrameKind.SNAPSHOT_PART: 2,
}
MAX_FIELDS_PER_FRAME = 1 + max(FIELD_COUNTS_BY_FRAME_KIND.values())
MAX_FRAME_KIND = int(max(FIELD_COUNTS_BY_FRAME_KIND))
DECODERS_BY_FRAME_KIND: dict[int, Callable[[MsgpackReader], WireMessage]] = {
    FrameKind.TRANSACTION_BATCH: _read_transaction_batch,
    FrameKind.GET_TRANSACTIONS: _read_transactions_request,
    FrameKind.TRANSACTIONS: _read_transactions_response,
    FrameKind.STATUS: _read_status,
    FrameKind.GET_BLOCKS: _read_blocks_request,
    FrameKind.BLOCKS: _read_blocks_response,
    FrameKind.GET_BLOCK_BY_DIGEST: _read_block_by_digest_request,
    FrameKind.BLOCK_BY_DIGEST: _read_block_by_digest_response,
    FrameKind.GET_SIGNATURES: _read_signatures_request,
    FrameKind.SIGNATURES: _read_signatures_response,
    FrameKind.UNLINKED: _read_unlinked_validators,
    FrameKind.COLLECT_SIGNATURES: _read_collect_signatures_request,
    FrameKind.COLLECTED_SIGNATURES: _read_collected_signatures,
    FrameKind.NODE_RECORDS: _read_node_records,
    FrameKind.OLDEST_BLOCK: _read_oldest_block_message,
    FrameKind.GET_DROP_NOTICES: _read_drop_notices_request,
    FrameKind.DROP_NOTICES: _read_drop_notices,
    FrameKind.GET_BLOCK_COPY: _read_block_copy_request,
    FrameKind.BLOCK_COPY: _read_block_copy,
    FrameKind.GET_SNAPSHOT_PART: _read_snapshot_part_request,
    FrameKind.SNAPSHOT_PART: _read_snapshot_part,
}


class CachingConsensusDecoder:
    """Decodes the consensus messages from one peer, and computes their cost in rate
    limit tokens. No I/O.

    Recovering the signer is the most expensive part of receiving a message. Validators
    resend messages while a round is stalled and when a peer connects. The peer's newest
    messages are therefore cached by their bytes. A repeated message is not decoded
    again and costs DUPLICATE_MESSAGE_TOKEN_COST. It is still delivered, because it
    shows that its author is alive. A message that the peer relays for another validator
    costs RELAYED_MESSAGE_TOKEN_COST.

    Each connection has its own cache, so that peers cannot evict each other's messages.
    """

    def __init__(
        self,
        sender: Address,
        domain: SigningDomain,
        verifier: SignatureVerifier,
        votes: VoteDecoder | None = None,
    ) -> None:
        """`votes` is a decoder that caches vote payloads. One instance can be shared by
        all peer connections, because all validators vote for the same block.
        """
        self._sender = sender
        self._vote_decoder = votes or VoteDecoder(domain, verifier)
        if type(verifier) is Secp256k1Verifier:
            verifier = Secp256k1Verifier(expected_signer=sender)
        self._verifier = verifier
        self._message_cache: dict[bytes, Message] = {}
        self._cache_size_bytes = 0

    def decode(self, data: bytes) -> tuple[Message, int]:
        """Return the decoded message and its rate-limit cost. Raises MessageInvalid."""
        cached = self._message_cache.get(data)
        if cached is not None:
            return cached, rate_limits.DUPLICATE_MESSAGE_TOKEN_COST
        message = self._vote_decoder.decode(data, self._verifier)
        self._cache_message(data, message)
        return message, self._rate_limit_cost(message)

    def _cache_message(self, data: bytes, message: Message) -> None:
        """Cache a message and evict the oldest ones. Oversized messages are skipped."""
        if len(data) > limits.MAX_CONSENSUS_CACHE_BYTES:
            return
        self._message_cache[data] = message
        self._cache_size_bytes += len(data)
        while (
            len(self._message_cache) > limits.MAX_CONSENSUS_CACHE_MESSAGES
            or self._cache_size_bytes > limits.MAX_CONSENSUS_CACHE_BYTES
        ):
            oldest = next(iter(self._message_cache))
            del self._message_cache[oldest]
            self._cache_size_bytes -= len(oldest)

    def _rate_limit_cost(self, message: Message) -> int:
        """Return a consensus message's cost in rate limit tokens, based on how many
        signatures and transaction hashes it contains.
        """
        is_direct = message.signed.author == self._sender
        cost = (
            rate_limits.VOTE_TOKEN_COST
            if is_direct
            else rate_limits.RELAYED_MESSAGE_TOKEN_COST
        )
        match message:
            case ProposalMessage(round_changes=changes, prepares=prepares):
                signatures = len(changes) + len(prepares)
                cost += (
                    len(message.block.transaction_hashes)
                    // rate_limits.TXS_OR_HASHES_PER_RATE_LIMIT_TOKEN
                )
            case RoundChangeMessage(prepares=prepares):
                signatures = len(prepares)
            case _:
                signatures = 0
        return cost + signatures * rate_limits.EMBEDDED_SIGNATURE_TOKEN_COST
