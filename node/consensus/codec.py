"""Encodes and decodes consensus messages, safety records and evidence.

A message is the canonical RLP of

    [code, payload, signature]                                  PREPARE, COMMIT
    [0, payload, signature, header, [transaction hash, ...],
     [[payload, signature], ...], [[payload, signature], ...]]   PROPOSAL
    [3, payload, signature, [[payload, signature], ...]]        ROUND_CHANGE

The pairs are the signed ROUND_CHANGEs and PREPAREs of a justification. The payloads are
defined in `node.consensus.messages`. `decode_message` recovers the author of every
signature and rejects non-canonical encodings.

Records that a node writes to its own disk (`*_safety_record`, `*_certificate`,
`*_evidence`) store the author with each signature, so reading them needs no signature
recovery. A third party checks evidence with `verify_evidence`.
"""

import struct
from collections.abc import Callable, Iterable, Sequence

from chandlery.common.ethereum import rlp
from chandlery.node.chain.block import Header
from chandlery.node.chain.contracts import MAX_VALIDATORS
from chandlery.node.chain.validators import (
    MessageCode,
    SignatureVerifier,
    Signer,
    SigningDomain,
)
from chandlery.node.consensus.messages import (
    AnySigned,
    BlockReference,
    Commit,
    CommitDraft,
    CommitMessage,
    ConsensusPayload,
    Evidence,
    Message,
    MessageDraft,
    Prepare,
    PreparedCertificate,
    PrepareDraft,
    PrepareMessage,
    Proposal,
    ProposalDraft,
    ProposalMessage,
    RoundChange,
    RoundChangeDraft,
    RoundChangeMessage,
    Signed,
)
from chandlery.node.consensus.safety import SafetyRecord
from chandlery.node.primitives.secp256k1 import SignatureError
from chandlery.node.primitives.types import Address, Hash32, Signature

WIRE_VERSION = 2
"""Version of the consensus message encodings. Increase it whenever an encoding changes.
Peers with a different version are rejected.
"""
MAX_HEIGHT_OR_ROUND_BYTES = 8
"""Maximum size of an encoded height or round number."""
MAX_PROPOSAL_TRANSACTIONS = 32_768
"""Maximum number of transaction hashes in a PROPOSAL, and so in a proposed block."""
MAX_JUSTIFICATION_MESSAGES = MAX_VALIDATORS
"""Maximum number of signed ROUND_CHANGEs in one message; also the limit on PREPAREs."""
MAX_MESSAGE_BYTES = 1_250_000
MAX_CACHED_VOTES = 16
"""Maximum number of PREPARE and COMMIT payloads that `VoteDecoder` caches."""
MAX_MESSAGE_FIELDS = 7
MAX_PAYLOAD_BYTES = 128
ENCODED_SIGNATURE_BYTES = 67
"""Length of a 65-byte signature after RLP encoding."""
ENCODED_EMPTY_SIGNATURE = rlp.encode(bytes(65))
ENCODED_HASH_PREFIX, ENCODED_HASH_BYTES = b"\xa0", 33
"""The RLP prefix of a 32-byte hash, and the length of the hash with that prefix."""


class MessageInvalid(ValueError):
    """The bytes are not a valid consensus message."""


class EvidenceInvalid(ValueError):
    """The evidence does not prove that a validator signed conflicting messages."""


def encode_payload(payload: ConsensusPayload) -> bytes:
    """Return the RLP encoding of `payload`, which its signature covers."""
    height = rlp.encode_int(payload.height)
    round_ = rlp.encode_int(payload.round)
    if not isinstance(payload, RoundChange):
        return rlp.encode_list((height, round_, rlp.encode(payload.digest)))
    if payload.prepared_round is None or payload.prepared_digest is None:
        return rlp.encode_list((height, round_, rlp.encode_list(())))
    prepared = (
        rlp.encode_int(payload.prepared_round),
        rlp.encode(payload.prepared_digest),
    )
    return rlp.encode_list((height, round_, rlp.encode_list(prepared)))


def encode_message(message: Message) -> bytes:
    """Return the wire encoding of `message`."""
    signed = message.signed
    parts = [
        rlp.encode_int(signed.payload.code),
        encode_payload(signed.payload),
        rlp.encode(signed.signature),
    ]
    if isinstance(message, ProposalMessage):
        parts.append(message.block.header.encoded)
        parts.append(_encode_hashes(message.block.transaction_hashes))
        parts.append(_encode_signed_payloads(message.round_changes))
        parts.append(_encode_signed_payloads(message.prepares))
    elif isinstance(message, RoundChangeMessage):
        parts.append(_encode_signed_payloads(message.prepares))
    return rlp.encode_list(parts)


def decode_message(
    data: bytes, domain: SigningDomain, verifier: SignatureVerifier
) -> Message:
    """Decode a message, check its size limits and recover its signers.

    Raises MessageInvalid.
    """
    if len(data) > MAX_MESSAGE_BYTES:
        raise MessageInvalid(f"longer than {MAX_MESSAGE_BYTES} bytes")
    try:
        parts = rlp.split_list(data, MAX_MESSAGE_FIELDS)
        message = _MessageDecoder(domain, verifier).decode_message(parts)
    except (rlp.RlpError, SignatureError) as error:
        raise MessageInvalid(str(error)) from error
    if encode_message(message) != data:
        raise MessageInvalid("not the canonical encoding")
    return message


class VoteDecoder:
    """A message decoder for one chain, with a fast path for votes.

    The PREPAREs (or COMMITs) of different validators for one block differ only in the
    trailing signature. After the block's PROPOSAL or first vote has been decoded, later
    votes are looked up by the bytes before the signature instead of being parsed.
    """

    def __init__(self, domain: SigningDomain, verifier: SignatureVerifier) -> None:
        self._signing_domain = domain
        self._signature_verifier = verifier
        self._vote_cache: dict[bytes, tuple[Prepare | Commit, Hash32]] = {}
        """A cache of decoded votes. The key is an encoded vote without its signature.
        The value is the vote's payload and the hash that validators sign.
        """

    def decode(self, data: bytes, verifier: SignatureVerifier | None = None) -> Message:
        """Decode a message and recover its signers, with `verifier` if one is given.

        Raises MessageInvalid.
        """
        verifier = verifier or self._signature_verifier
        cached = self._vote_cache.get(data[:-65])
        if cached is None:
            message = decode_message(data, self._signing_domain, verifier)
            payload = message.signed.payload
            if isinstance(payload, Proposal):
                self.cache_expected_votes(payload)
            elif isinstance(payload, Prepare | Commit):
                self._cache_vote(payload)
            return message
        payload, signed_digest = cached
        seal = Signature(data[-65:])
        try:
            author = verifier.recover_signer(signed_digest, seal)
        except SignatureError as error:
            raise MessageInvalid(str(error)) from error
        if isinstance(payload, Prepare):
            return PrepareMessage(Signed(payload, author, seal))
        return CommitMessage(Signed(payload, author, seal))

    def cache_expected_votes(self, proposal: Proposal) -> None:
        """Cache the PREPARE and COMMIT payloads that will follow `proposal`."""
        vote_key = proposal.height, proposal.round, proposal.digest
        self._cache_vote(Prepare(*vote_key))
        self._cache_vote(Commit(*vote_key))

    def _cache_vote(self, payload: Prepare | Commit) -> None:
        encoded = encode_payload(payload)
        vote = rlp.encode_list(
            (rlp.encode_int(payload.code), encoded, ENCODED_EMPTY_SIGNATURE)
        )
        signed_digest = self._signing_domain.hash_to_sign(payload.code, encoded)
        self._vote_cache[vote[:-65]] = payload, signed_digest
        if len(self._vote_cache) > MAX_CACHED_VOTES:
            del self._vote_cache[next(iter(self._vote_cache))]


def sign_draft_message(
    draft: MessageDraft, domain: SigningDomain, signer: Signer
) -> Message:
    """Sign `draft` and return the resulting message."""
    match draft:
        case ProposalDraft(payload, block, round_changes, prepares):
            signed = _sign_payload(payload, domain, signer)
            return ProposalMessage(signed, block, round_changes, prepares)
        case PrepareDraft(payload):
            return PrepareMessage(_sign_payload(payload, domain, signer))
        case CommitDraft(payload):
            return CommitMessage(_sign_payload(payload, domain, signer))
        case RoundChangeDraft(payload, prepares):
            return RoundChangeMessage(_sign_payload(payload, domain, signer), prepares)


def encode_prepared_certificate(certificate: PreparedCertificate) -> bytes:
    """Return the RLP of [height, round, digest, [[author, signature], ...]]."""
    prepares = [[signed.author, signed.signature] for signed in certificate.prepares]
    return rlp.encode(
        [
            rlp.from_int(certificate.height),
            rlp.from_int(certificate.round),
            certificate.digest,
            prepares,
        ]
    )


def decode_prepared_certificate(data: bytes) -> PreparedCertificate:
    """Decode a stored prepared certificate without checking it. Raises RlpError."""
    return _prepared_certificate_from_item(rlp.decode(data))


def encode_safety_record(record: SafetyRecord) -> bytes:
    """Return the RLP of [height, round, code, digest, prepared certificate].

    A missing digest or certificate is encoded as the empty string.
    """
    prepared = record.prepared
    return rlp.encode_list(
        [
            rlp.encode_int(record.height),
            rlp.encode_int(record.round),
            rlp.encode_int(record.code),
            rlp.encode(b"" if record.digest is None else record.digest),
            rlp.encode(b"")
            if prepared is None
            else encode_prepared_certificate(prepared),
        ]
    )


def decode_safety_record(data: bytes) -> SafetyRecord:
    """Decode a record from this node's safety log. Raises RlpError."""
    height, round_, code, digest, prepared = rlp.require_list(rlp.decode(data), 5)
    return SafetyRecord(
        height=_decode_height_or_round(height),
        round=_decode_height_or_round(round_),
        code=_decode_message_code(code),
        digest=None if digest == b"" else _decode_hash(digest),
        prepared=None if prepared == b"" else _prepared_certificate_from_item(prepared),
    )


def encode_evidence(evidence: Evidence) -> bytes:
    """Return the RLP of [code, author, payload, signature, payload, signature]."""
    first = evidence.first
    second = evidence.second
    return rlp.encode_list(
        [
            rlp.encode_int(first.payload.code),
            rlp.encode(first.author),
            encode_payload(first.payload),
            rlp.encode(first.signature),
            encode_payload(second.payload),
            rlp.encode(second.signature),
        ]
    )


def decode_evidence(data: bytes) -> Evidence:
    """Decode evidence without checking its signatures (see `verify_evidence`).

    Raises RlpError.
    """
    code, author, *pairs = rlp.require_list(rlp.decode(data), 6)
    author_address = Address(rlp.require_bytes(author, 20))
    decode_payload = PAYLOAD_DECODERS[_decode_message_code(code)]
    first, second = (
        _wrap_signed_payload(
            decode_payload(payload),
            author_address,
            Signature(rlp.require_bytes(signature, 65)),
        )
        for payload, signature in (pairs[:2], pairs[2:])
    )
    return Evidence(first, second)


def verify_evidence(
    evidence: Evidence, domain: SigningDomain, verifier: SignatureVerifier
) -> None:
    """Check a proof of double signing, and raise EvidenceInvalid if the proof is wrong.

    A valid proof holds two different messages signed by the same key. Both must have
    the same type, height and round.
    """
    first = evidence.first.payload
    second = evidence.second.payload
    if first.code != second.code:
        raise EvidenceInvalid("the payloads are of different kinds")
    if (first.height, first.round) != (second.height, second.round):
        raise EvidenceInvalid("the payloads are for different heights or rounds")
    if first == second:
        raise EvidenceInvalid("the payloads are equal")
    for signed in (evidence.first, evidence.second):
        signed_digest = domain.hash_to_sign(first.code, encode_payload(signed.payload))
        try:
            author = verifier.recover_signer(signed_digest, signed.signature)
        except SignatureError as error:
            raise EvidenceInvalid(str(error)) from error
        if author != evidence.first.author or signed.author != author:
            raise EvidenceInvalid(f"signed by 0x{author.hex()}, not by the accused")


def _sign_payload[PayloadT: (Proposal, Prepare, Commit, RoundChange)](
    payload: PayloadT, domain: SigningDomain, signer: Signer
) -> Signed[PayloadT]:
    digest = domain.hash_to_sign(payload.code, encode_payload(payload))
    return Signed(payload, signer.address, signer.sign(digest))


def _wrap_signed_payload(
    payload: ConsensusPayload, author: Address, signature: Signature
) -> AnySigned:
    match payload:
        case Proposal():
            return Signed(payload, author, signature)
        case Prepare():
            return Signed(payload, author, signature)
        case Commit():
            return Signed(payload, author, signature)
        case RoundChange():
            return Signed(payload, author, signature)


def _encode_signed_payloads[PayloadT: (Proposal, Prepare, Commit, RoundChange)](
    pairs: Iterable[Signed[PayloadT]],
) -> bytes:
    return rlp.encode_list(
        rlp.encode_list((encode_payload(s.payload), rlp.encode(s.signature)))
        for s in pairs
    )


def _encode_hashes(hashes: Sequence[Hash32]) -> bytes:
    return rlp.encode_list((ENCODED_HASH_PREFIX.join((b"", *hashes)),))


def _decode_hashes(data: bytes) -> tuple[Hash32, ...]:
    """Decode an RLP list of hashes by slicing it, since all items have one length."""
    items = rlp.payload_of_list(data)
    count, remainder = divmod(len(items), ENCODED_HASH_BYTES)
    if count > MAX_PROPOSAL_TRANSACTIONS:
        raise MessageInvalid(f"more than {MAX_PROPOSAL_TRANSACTIONS} transactions")
    if remainder or items[::ENCODED_HASH_BYTES] != ENCODED_HASH_PREFIX * count:
        raise MessageInvalid("expected 32 bytes for each transaction")
    return tuple([digest for (digest,) in struct.iter_unpack("x32s", items)])


class _MessageDecoder:
    """A message decoder for one chain that recovers the author of every signature."""

    def __init__(self, domain: SigningDomain, verifier: SignatureVerifier) -> None:
        self._signing_domain = domain
        self._signature_verifier = verifier

    def decode_message(self, parts: Sequence[bytes]) -> Message:
        if len(parts) < 3:
            raise MessageInvalid("a message needs a code, a payload and a signature")
        code = _decode_message_code(rlp.decode(parts[0]))
        extra_fields = parts[3:]
        if len(extra_fields) != EXTRA_FIELD_COUNT_BY_MESSAGE_CODE[code]:
            raise MessageInvalid(
                f"{code.name} has {EXTRA_FIELD_COUNT_BY_MESSAGE_CODE[code]} attachments"
            )
        if code is MessageCode.PROPOSAL:
            return self._decode_proposal_message(parts)
        if code is MessageCode.PREPARE:
            return PrepareMessage(
                self._decode_signed_payload(_decode_prepare_payload, parts[1], parts[2])
            )
        if code is MessageCode.COMMIT:
            return CommitMessage(
                self._decode_signed_payload(_decode_commit_payload, parts[1], parts[2])
            )
        signed = self._decode_signed_payload(
            _decode_round_change_payload, parts[1], parts[2]
        )
        return RoundChangeMessage(
            signed,
            self._decode_signed_payloads(_decode_prepare_payload, extra_fields[0]),
        )

    def _decode_proposal_message(self, parts: Sequence[bytes]) -> ProposalMessage:
        hashes = _decode_hashes(parts[4])
        block = BlockReference(Header.decode(parts[3]), hashes)
        signed = self._decode_signed_payload(
            _decode_proposal_payload, parts[1], parts[2]
        )
        if block.digest != signed.payload.digest:
            raise MessageInvalid("the block does not match the proposed digest")
        round_changes = self._decode_signed_payloads(
            _decode_round_change_payload, parts[5]
        )
        prepares = self._decode_signed_payloads(_decode_prepare_payload, parts[6])
        return ProposalMessage(signed, block, round_changes, prepares)

    def _decode_signed_payload[PayloadT: (Proposal, Prepare, Commit, RoundChange)](
        self,
        decode_payload: Callable[[rlp.DecodedItem], PayloadT],
        payload: bytes,
        signature: bytes,
    ) -> Signed[PayloadT]:
        # Check the lengths first, because decoding takes time for every RLP item.
        if len(payload) > MAX_PAYLOAD_BYTES or len(signature) > ENCODED_SIGNATURE_BYTES:
            raise MessageInvalid("a payload or signature is too long")
        parsed = decode_payload(rlp.decode(payload))
        seal = Signature(rlp.require_bytes(rlp.decode(signature), 65))
        signed_digest = self._signing_domain.hash_to_sign(parsed.code, payload)
        return Signed(
            parsed, self._signature_verifier.recover_signer(signed_digest, seal), seal
        )

    def _decode_signed_payloads[PayloadT: (Proposal, Prepare, Commit, RoundChange)](
        self, decode_payload: Callable[[rlp.DecodedItem], PayloadT], data: bytes
    ) -> tuple[Signed[PayloadT], ...]:
        encoded = rlp.split_list(data, MAX_JUSTIFICATION_MESSAGES + 1)
        if len(encoded) > MAX_JUSTIFICATION_MESSAGES:
            raise MessageInvalid(
                f"a justification of more than {MAX_JUSTIFICATION_MESSAGES} messages"
            )
        pairs = [rlp.split_list(pair, 3) for pair in encoded]
        if any(len(pair) != 2 for pair in pairs):
            raise MessageInvalid(
                "a justification must consist of (payload, signature) pairs"
            )
        return tuple(
            self._decode_signed_payload(decode_payload, *pair) for pair in pairs
        )


def _decode_height_or_round(raw: rlp.DecodedItem) -> int:
    return rlp.to_int(raw, MAX_HEIGHT_OR_ROUND_BYTES)


def _decode_hash(raw: rlp.DecodedItem) -> Hash32:
    return Hash32(rlp.require_bytes(raw, 32))


def _decode_message_code(raw: rlp.DecodedItem) -> MessageCode:
    number = rlp.to_int(raw, 1)
    if number not in EXTRA_FIELD_COUNT_BY_MESSAGE_CODE:
        raise rlp.RlpError(f"unknown message code {number}")
    return MessageCode(number)


def _decode_vote_fields(raw: rlp.DecodedItem) -> tuple[int, int, Hash32]:
    height, round_, digest = rlp.require_list(raw, 3)
    return (
        _decode_height_or_round(height),
        _decode_height_or_round(round_),
        _decode_hash(digest),
    )


def _decode_proposal_payload(raw: rlp.DecodedItem) -> Proposal:
    return Proposal(*_decode_vote_fields(raw))


def _decode_prepare_payload(raw: rlp.DecodedItem) -> Prepare:
    return Prepare(*_decode_vote_fields(raw))


def _decode_commit_payload(raw: rlp.DecodedItem) -> Commit:
    return Commit(*_decode_vote_fields(raw))


def _decode_round_change_payload(raw: rlp.DecodedItem) -> RoundChange:
    height, round_, prepared = rlp.require_list(raw, 3)
    if prepared == []:
        return RoundChange(
            _decode_height_or_round(height), _decode_height_or_round(round_)
        )
    prepared_round, digest = rlp.require_list(prepared, 2)
    return RoundChange(
        _decode_height_or_round(height),
        _decode_height_or_round(round_),
        _decode_height_or_round(prepared_round),
        _decode_hash(digest),
    )


def _prepared_certificate_from_item(raw: rlp.DecodedItem) -> PreparedCertificate:
    height, round_, digest, prepares = rlp.require_list(raw, 4)
    payload = Prepare(
        _decode_height_or_round(height),
        _decode_height_or_round(round_),
        _decode_hash(digest),
    )
    votes = []
    for pair in rlp.require_list(prepares):
        author, signature = rlp.require_list(pair, 2)
        author_address = Address(rlp.require_bytes(author, 20))
        votes.append(
            Signed(payload, author_address, Signature(rlp.require_bytes(signature, 65)))
        )
    return PreparedCertificate(
        payload.height, payload.round, payload.digest, tuple(votes)
    )


PAYLOAD_DECODERS: dict[MessageCode, Callable[[rlp.DecodedItem], ConsensusPayload]] = {
    MessageCode.PROPOSAL: _decode_proposal_payload,
    MessageCode.PREPARE: _decode_prepare_payload,
    MessageCode.COMMIT: _decode_commit_payload,
    MessageCode.ROUND_CHANGE: _decode_round_change_payload,
}
EXTRA_FIELD_COUNT_BY_MESSAGE_CODE = {
    MessageCode.PROPOSAL: 4,
    MessageCode.PREPARE: 0,
    MessageCode.COMMIT: 0,
    MessageCode.ROUND_CHANGE: 1,
}
