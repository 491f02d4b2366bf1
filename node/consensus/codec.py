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
from chandlery.node.chain.validators import MessageCode, Signer, SigningDomain, Verifier
from chandlery.node.consensus.messages import (
    AnySigned,
    BlockReference,
    Commit,
    CommitDraft,
    CommitMessage,
    Draft,
    Evidence,
    Message,
    P,
    Payload,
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
MAX_NUMBER_BYTES = 8
"""Maximum size of an encoded height or round number."""
MAX_PROPOSAL_TRANSACTIONS = 32_768
"""Maximum number of transaction hashes in a PROPOSAL, and so in a proposed block."""
MAX_JUSTIFICATION = MAX_VALIDATORS
"""Maximum number of signed ROUND_CHANGEs in one message; also the limit on PREPAREs."""
MAX_MESSAGE_BYTES = 1_250_000
MAX_CACHED_VOTES = 16
"""Maximum number of PREPARE and COMMIT payloads that `VoteDecoder` caches."""
MAX_PARTS = 7
MAX_PAYLOAD_BYTES = 128
SIGNATURE_BYTES = 67
"""Length of a 65-byte signature after RLP encoding."""
NO_SIGNATURE = rlp.encode(bytes(65))
HASH_PREFIX, HASH_BYTES = b"\xa0", 33
"""The RLP prefix of a 32-byte hash, and the length of the hash with that prefix."""


class MessageInvalid(ValueError):
    """The bytes are not a valid consensus message."""


class EvidenceInvalid(ValueError):
    """The evidence does not prove that a validator signed conflicting messages."""


def encode_payload(payload: Payload) -> bytes:
    """Return the RLP encoding of `payload`, which its signature covers."""
    height, round_ = rlp.encode_int(payload.height), rlp.encode_int(payload.round)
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
        parts.append(_encode_pairs(message.round_changes))
        parts.append(_encode_pairs(message.prepares))
    elif isinstance(message, RoundChangeMessage):
        parts.append(_encode_pairs(message.prepares))
    return rlp.encode_list(parts)


def decode_message(data: bytes, domain: SigningDomain, verifier: Verifier) -> Message:
    """Decode a message, check its size limits and recover its signers.

    Raises MessageInvalid.
    """
    if len(data) > MAX_MESSAGE_BYTES:
        raise MessageInvalid(f"longer than {MAX_MESSAGE_BYTES} bytes")
    try:
        parts = rlp.split_list(data, MAX_PARTS)
        message = _Decoder(domain, verifier).message(parts)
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

    def __init__(self, domain: SigningDomain, verifier: Verifier) -> None:
        self._domain = domain
        self._verifier = verifier
        self._known: dict[bytes, tuple[Prepare | Commit, Hash32]] = {}
        """A cache of decoded votes. The key is an encoded vote without its signature.
        The value is the vote's payload and the hash that validators sign.
        """

    def decode(self, data: bytes, verifier: Verifier | None = None) -> Message:
        """Decode a message and recover its signers, with `verifier` if one is given.

        Raises MessageInvalid.
        """
        verifier = verifier or self._verifier
        known = self._known.get(data[:-65])
        if known is None:
            message = decode_message(data, self._domain, verifier)
            payload = message.signed.payload
            if isinstance(payload, Proposal):
                self.expect(payload)
            elif isinstance(payload, Prepare | Commit):
                self._keep(payload)
            return message
        payload, signed_digest = known
        seal = Signature(data[-65:])
        try:
            author = verifier.recover(signed_digest, seal)
        except SignatureError as error:
            raise MessageInvalid(str(error)) from error
        if isinstance(payload, Prepare):
            return PrepareMessage(Signed(payload, author, seal))
        return CommitMessage(Signed(payload, author, seal))

    def expect(self, proposal: Proposal) -> None:
        """Cache the PREPARE and COMMIT payloads that will follow `proposal`."""
        place = proposal.height, proposal.round, proposal.digest
        self._keep(Prepare(*place))
        self._keep(Commit(*place))

    def _keep(self, payload: Prepare | Commit) -> None:
        encoded = encode_payload(payload)
        vote = rlp.encode_list((rlp.encode_int(payload.code), encoded, NO_SIGNATURE))
        signed_digest = self._domain.digest(payload.code, encoded)
        self._known[vote[:-65]] = payload, signed_digest
        if len(self._known) > MAX_CACHED_VOTES:
            del self._known[next(iter(self._known))]


def sign_draft(draft: Draft, domain: SigningDomain, signer: Signer) -> Message:
    """Sign `draft` and return the resulting message."""
    match draft:
        case ProposalDraft(payload, block, round_changes, prepares):
            signed = _sign(payload, domain, signer)
            return ProposalMessage(signed, block, round_changes, prepares)
        case PrepareDraft(payload):
            return PrepareMessage(_sign(payload, domain, signer))
        case CommitDraft(payload):
            return CommitMessage(_sign(payload, domain, signer))
        case RoundChangeDraft(payload, prepares):
            return RoundChangeMessage(_sign(payload, domain, signer), prepares)


def encode_certificate(certificate: PreparedCertificate) -> bytes:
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


def decode_certificate(data: bytes) -> PreparedCertificate:
    """Decode a stored prepared certificate without checking it. Raises RlpError."""
    return _certificate(rlp.decode(data))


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
            rlp.encode(b"") if prepared is None else encode_certificate(prepared),
        ]
    )


def decode_safety_record(data: bytes) -> SafetyRecord:
    """Decode a record from this node's safety log. Raises RlpError."""
    height, round_, code, digest, prepared = rlp.to_list(rlp.decode(data), 5)
    return SafetyRecord(
        height=_number(height),
        round=_number(round_),
        code=_code(code),
        digest=None if digest == b"" else _hash(digest),
        prepared=None if prepared == b"" else _certificate(prepared),
    )


def encode_evidence(evidence: Evidence) -> bytes:
    """Return the RLP of [code, author, payload, signature, payload, signature]."""
    first, second = evidence.first, evidence.second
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
    code, author, *pairs = rlp.to_list(rlp.decode(data), 6)
    who = Address(rlp.to_bytes(author, 20))
    payload_of = PAYLOADS[_code(code)]
    first, second = (
        _attributed(payload_of(payload), who, Signature(rlp.to_bytes(signature, 65)))
        for payload, signature in (pairs[:2], pairs[2:])
    )
    return Evidence(first, second)


def verify_evidence(
    evidence: Evidence, domain: SigningDomain, verifier: Verifier
) -> None:
    """Check a proof of double signing, and raise EvidenceInvalid if the proof is wrong.

    A valid proof holds two different messages signed by the same key. Both must have
    the same type, height and round.
    """
    first, second = evidence.first.payload, evidence.second.payload
    if first.code != second.code:
        raise EvidenceInvalid("the payloads are of different kinds")
    if (first.height, first.round) != (second.height, second.round):
        raise EvidenceInvalid("the payloads are for different heights or rounds")
    if first == second:
        raise EvidenceInvalid("the payloads are equal")
    for signed in (evidence.first, evidence.second):
        signed_digest = domain.digest(first.code, encode_payload(signed.payload))
        try:
            author = verifier.recover(signed_digest, signed.signature)
        except SignatureError as error:
            raise EvidenceInvalid(str(error)) from error
        if author != evidence.first.author or signed.author != author:
            raise EvidenceInvalid(f"signed by 0x{author.hex()}, not by the accused")


def _sign(payload: P, domain: SigningDomain, signer: Signer) -> Signed[P]:
    digest = domain.digest(payload.code, encode_payload(payload))
    return Signed(payload, signer.address, signer.sign(digest))


def _attributed(payload: Payload, author: Address, signature: Signature) -> AnySigned:
    match payload:
        case Proposal():
            return Signed(payload, author, signature)
        case Prepare():
            return Signed(payload, author, signature)
        case Commit():
            return Signed(payload, author, signature)
        case RoundChange():
            return Signed(payload, author, signature)


def _encode_pairs(pairs: Iterable[Signed[P]]) -> bytes:
    return rlp.encode_list(
        rlp.encode_list((encode_payload(s.payload), rlp.encode(s.signature)))
        for s in pairs
    )


def _encode_hashes(hashes: Sequence[Hash32]) -> bytes:
    return rlp.encode_list((HASH_PREFIX.join((b"", *hashes)),))


def _decode_hashes(data: bytes) -> tuple[Hash32, ...]:
    """Decode an RLP list of hashes by slicing it, since all items have one length."""
    items = rlp.payload_of_list(data)
    count, rest = divmod(len(items), HASH_BYTES)
    if count > MAX_PROPOSAL_TRANSACTIONS:
        raise MessageInvalid(f"more than {MAX_PROPOSAL_TRANSACTIONS} transactions")
    if rest or items[::HASH_BYTES] != HASH_PREFIX * count:
        raise MessageInvalid("expected 32 bytes for each transaction")
    return tuple([digest for (digest,) in struct.iter_unpack("x32s", items)])


class _Decoder:
    """A message decoder for one chain that recovers the author of every signature."""

    def __init__(self, domain: SigningDomain, verifier: Verifier) -> None:
        self._domain = domain
        self._verifier = verifier

    def message(self, parts: Sequence[bytes]) -> Message:
        if len(parts) < 3:
            raise MessageInvalid("a message needs a code, a payload and a signature")
        code = _code(rlp.decode(parts[0]))
        rest = parts[3:]
        if len(rest) != ATTACHMENTS[code]:
            raise MessageInvalid(f"{code.name} has {ATTACHMENTS[code]} attachments")
        if code is MessageCode.PROPOSAL:
            return self._proposal(parts)
        if code is MessageCode.PREPARE:
            return PrepareMessage(self._signed(_prepare, parts[1], parts[2]))
        if code is MessageCode.COMMIT:
            return CommitMessage(self._signed(_commit, parts[1], parts[2]))
        signed = self._signed(_round_change, parts[1], parts[2])
        return RoundChangeMessage(signed, self._pairs(_prepare, rest[0]))

    def _proposal(self, parts: Sequence[bytes]) -> ProposalMessage:
        hashes = _decode_hashes(parts[4])
        block = BlockReference(Header.decode(parts[3]), hashes)
        signed = self._signed(_proposal, parts[1], parts[2])
        if block.digest != signed.payload.digest:
            raise MessageInvalid("the block does not match the proposed digest")
        round_changes = self._pairs(_round_change, parts[5])
        prepares = self._pairs(_prepare, parts[6])
        return ProposalMessage(signed, block, round_changes, prepares)

    def _signed(
        self, payload_of: Callable[[rlp.Decoded], P], payload: bytes, signature: bytes
    ) -> Signed[P]:
        # Check the lengths first, because decoding takes time for every RLP item.
        if len(payload) > MAX_PAYLOAD_BYTES or len(signature) > SIGNATURE_BYTES:
            raise MessageInvalid("a payload or signature is too long")
        parsed = payload_of(rlp.decode(payload))
        seal = Signature(rlp.to_bytes(rlp.decode(signature), 65))
        signed_digest = self._domain.digest(parsed.code, payload)
        return Signed(parsed, self._verifier.recover(signed_digest, seal), seal)

    def _pairs(
        self, payload_of: Callable[[rlp.Decoded], P], data: bytes
    ) -> tuple[Signed[P], ...]:
        encoded = rlp.split_list(data, MAX_JUSTIFICATION + 1)
        if len(encoded) > MAX_JUSTIFICATION:
            raise MessageInvalid(
                f"a justification of more than {MAX_JUSTIFICATION} messages"
            )
        pairs = [rlp.split_list(pair, 3) for pair in encoded]
        if any(len(pair) != 2 for pair in pairs):
            raise MessageInvalid(
                "a justification must consist of (payload, signature) pairs"
            )
        return tuple(self._signed(payload_of, *pair) for pair in pairs)


def _number(raw: rlp.Decoded) -> int:
    return rlp.to_int(raw, MAX_NUMBER_BYTES)


def _hash(raw: rlp.Decoded) -> Hash32:
    return Hash32(rlp.to_bytes(raw, 32))


def _code(raw: rlp.Decoded) -> MessageCode:
    number = rlp.to_int(raw, 1)
    if number not in ATTACHMENTS:
        raise rlp.RlpError(f"unknown message code {number}")
    return MessageCode(number)


def _three(raw: rlp.Decoded) -> tuple[int, int, Hash32]:
    height, round_, digest = rlp.to_list(raw, 3)
    return _number(height), _number(round_), _hash(digest)


def _proposal(raw: rlp.Decoded) -> Proposal:
    return Proposal(*_three(raw))


def _prepare(raw: rlp.Decoded) -> Prepare:
    return Prepare(*_three(raw))


def _commit(raw: rlp.Decoded) -> Commit:
    return Commit(*_three(raw))


def _round_change(raw: rlp.Decoded) -> RoundChange:
    height, round_, prepared = rlp.to_list(raw, 3)
    if prepared == []:
        return RoundChange(_number(height), _number(round_))
    prepared_round, digest = rlp.to_list(prepared, 2)
    return RoundChange(
        _number(height), _number(round_), _number(prepared_round), _hash(digest)
    )


def _certificate(raw: rlp.Decoded) -> PreparedCertificate:
    height, round_, digest, prepares = rlp.to_list(raw, 4)
    payload = Prepare(_number(height), _number(round_), _hash(digest))
    signed = []
    for pair in rlp.to_list(prepares):
        author, signature = rlp.to_list(pair, 2)
        who = Address(rlp.to_bytes(author, 20))
        signed.append(Signed(payload, who, Signature(rlp.to_bytes(signature, 65))))
    return PreparedCertificate(
        payload.height, payload.round, payload.digest, tuple(signed)
    )


PAYLOADS: dict[MessageCode, Callable[[rlp.Decoded], Payload]] = {
    MessageCode.PROPOSAL: _proposal,
    MessageCode.PREPARE: _prepare,
    MessageCode.COMMIT: _commit,
    MessageCode.ROUND_CHANGE: _round_change,
}
ATTACHMENTS = {
    MessageCode.PROPOSAL: 4,
    MessageCode.PREPARE: 0,
    MessageCode.COMMIT: 0,
    MessageCode.ROUND_CHANGE: 1,
}
