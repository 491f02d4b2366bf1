"""Tests of consensus message encoding: vectors, round trips and invalid input."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chandlery.common.ethereum import rlp
from chandlery.node.chain.validators import (
    MessageCode,
    Secp256k1Verifier,
    SigningDomain,
)
from chandlery.node.consensus import codec
from chandlery.node.consensus.codec import (
    MAX_JUSTIFICATION_MESSAGES,
    MAX_MESSAGE_BYTES,
    MAX_PROPOSAL_TRANSACTIONS,
    WIRE_VERSION,
    EvidenceInvalid,
    MessageInvalid,
    VoteDecoder,
    decode_message,
    encode_message,
    encode_payload,
    sign_draft_message,
    verify_evidence,
)
from chandlery.node.consensus.messages import (
    BlockReference,
    Commit,
    CommitDraft,
    Evidence,
    Message,
    MessageDraft,
    Prepare,
    PreparedCertificate,
    PrepareDraft,
    Proposal,
    ProposalDraft,
    RoundChange,
    RoundChangeDraft,
    Signed,
)
from chandlery.node.consensus.safety import SafetyRecord
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import CURVE_ORDER, PrivateKey
from chandlery.node.primitives.types import Hash32, Signature
from tests.common.wording import mentions
from tests.node.consensus.one_engine import (
    DOMAIN,
    HashSigner,
    HashVerifier,
    block,
    certificate,
    peers,
    round_changes,
    who,
)
from tests.vectors import PUBLIC_VECTORS

SHARED = PUBLIC_VECTORS / "qbft"
REAL = Secp256k1Verifier()
KEYS = [PrivateKey(bytes([n]) * 32) for n in (1, 2, 3)]

A, B, C = peers("ABC")
X, Y = block("A", "x"), block("A", "y")
HELD = certificate("ABC", 0, X.digest)


def really(draft: MessageDraft, key: PrivateKey = KEYS[0]) -> Message:
    return sign_draft_message(draft, DOMAIN, key)


def samples() -> Iterator[tuple[str, Message]]:
    """Yield one message of each form, with real signatures."""
    digest = Hash32(b"\x11" * 32)
    prepares = tuple(
        really(PrepareDraft(Prepare(1, 0, X.digest)), key).signed for key in KEYS
    )
    changes = tuple(
        really(RoundChangeDraft(RoundChange(1, 1, 0, X.digest)), key).signed
        for key in KEYS
    )
    reference = BlockReference(X.header, (digest, keccak256(b"")))
    prepared = RoundChange(1, 1, 0, X.digest)
    yield (
        "proposal of round 0",
        really(ProposalDraft(Proposal(1, 0, X.digest), reference)),
    )
    yield (
        "proposal of round 1",
        really(ProposalDraft(Proposal(1, 1, X.digest), reference, changes, prepares)),
    )
    yield "prepare", really(PrepareDraft(Prepare(1, 0, digest)))
    yield "commit", really(CommitDraft(Commit(2**40, 300, digest)))
    yield "round change, unprepared", really(RoundChangeDraft(RoundChange(1, 1)))
    yield "round change, prepared", really(RoundChangeDraft(prepared, prepares))


SAMPLES = dict(samples())


def test_message_encoding_matches_golden_vectors(
    golden: Callable[[str, str], None],
) -> None:
    """Changing a vector means changing WIRE_VERSION."""
    messages = {
        name: {
            "author": "0x" + message.signed.author.hex(),
            "signed_digest": "0x"
            + DOMAIN.hash_to_sign(
                message.signed.payload.code, encode_payload(message.signed.payload)
            ).hex(),
            "message": "0x" + encode_message(message).hex(),
        }
        for name, message in SAMPLES.items()
    }
    vectors = {
        "wire_version": WIRE_VERSION,
        "codes": {code.name: int(code) for code in MessageCode},
        "chain_id": DOMAIN.chain_id,
        "genesis_hash": "0x" + DOMAIN.genesis_hash.hex(),
        "messages": messages,
    }
    golden("vectors/messages.json", json.dumps(vectors, indent=1) + "\n")


@pytest.mark.parametrize("name", SAMPLES)
def test_golden_vector_decodes_to_the_original_message(name: str) -> None:
    vectors = json.loads((Path(__file__).parent / "vectors/messages.json").read_text())
    data = bytes.fromhex(vectors["messages"][name]["message"][2:])
    assert decode_message(data, DOMAIN, REAL) == SAMPLES[name]


@pytest.mark.parametrize("name", SAMPLES)
def test_truncated_or_extended_message_is_rejected(name: str) -> None:
    data = encode_message(SAMPLES[name])
    for cut in (*range(0, len(data) - 1, 7), len(data) - 1):
        with pytest.raises(MessageInvalid):
            decode_message(data[:cut], DOMAIN, REAL)
    with pytest.raises(MessageInvalid):
        decode_message(data + b"\0", DOMAIN, REAL)


@pytest.mark.parametrize("name", SAMPLES)
@given(at=st.integers(0), flip=st.integers(1, 255))
def test_message_with_flipped_byte_never_decodes_to_the_original(
    name: str, at: int, flip: int
) -> None:
    data = bytearray(encode_message(SAMPLES[name]))
    data[at % len(data)] ^= flip
    try:
        message = decode_message(bytes(data), DOMAIN, REAL)
    except MessageInvalid:
        return
    assert encode_message(message) == bytes(data)
    assert message != SAMPLES[name]


@given(st.binary(max_size=200))
def test_decoding_arbitrary_bytes_raises_an_invalid_message_error(data: bytes) -> None:
    with pytest.raises(MessageInvalid):
        decode_message(data, DOMAIN, REAL)


def test_signature_is_invalid_for_another_chain_id_or_genesis() -> None:
    data = encode_message(SAMPLES["prepare"])
    for domain in (
        SigningDomain(DOMAIN.chain_id + 1, DOMAIN.genesis_hash),
        SigningDomain(DOMAIN.chain_id, X.digest),
    ):
        try:
            author = decode_message(data, domain, REAL).signed.author
        except MessageInvalid:
            continue
        assert author != KEYS[0].address


def test_prepare_signature_cannot_be_reused_as_commit() -> None:
    prepare = SAMPLES["prepare"]
    data = bytearray(encode_message(prepare))
    position = data.index(MessageCode.PREPARE, 0, 4)
    data[position] = MessageCode.COMMIT
    try:
        author = decode_message(bytes(data), DOMAIN, REAL).signed.author
    except MessageInvalid:
        return
    assert author != prepare.signed.author


def test_signature_with_high_s_value_is_rejected() -> None:
    signed = SAMPLES["prepare"].signed
    s = CURVE_ORDER - int.from_bytes(signed.signature[32:64], "big")
    upper = (
        signed.signature[:32]
        + s.to_bytes(32, "big")
        + bytes([signed.signature[64] ^ 1])
    )
    parts = [
        rlp.encode(rlp.from_int(1)),
        encode_payload(signed.payload),
        rlp.encode(upper),
    ]
    with pytest.raises(MessageInvalid, match="upper half"):
        decode_message(rlp.encode_list(parts), DOMAIN, REAL)


def refused(parts: list[rlp.RlpItem]) -> str:
    """Return the error from decoding a message with these parts."""
    with pytest.raises(MessageInvalid) as caught:
        decode_message(rlp.encode(parts), DOMAIN, HashVerifier())
    return str(caught.value)


def seal(code: int, payload: rlp.RlpItem) -> Signature:
    digest = DOMAIN.hash_to_sign(MessageCode(code), rlp.encode(payload))
    return HashSigner(who("A")).sign(digest)


def test_malformed_message_error_names_the_cause() -> None:
    good: list[rlp.RlpItem] = [b"\1", b"", X.digest]
    sealed = seal(1, good)
    assert mentions(refused([]), "code", "payload", "signature")
    assert refused([b"\4", good, sealed]) == "unknown message code 4"
    assert refused([b"\1", good, sealed, []]) == "PREPARE has 0 attachments"
    assert refused([b"\3", good, sealed]) == "ROUND_CHANGE has 1 attachments"
    assert refused([b"\1", good, b"short"]) == "expected 65 bytes, got 5"
    assert refused([b"\1", [b"\1", b"", b"\1"], sealed]) == "expected 32 bytes, got 1"
    assert refused([b"\1", good[:2], sealed]) == "expected 3 items, got 2"
    large: list[rlp.RlpItem] = [b"\1" * 9, b"", X.digest]
    assert "minimal integer" in refused([b"\1", large, seal(1, large)])
    half: list[rlp.RlpItem] = [b"\1", b"\1", [b""]]
    assert refused([b"\3", half, seal(3, half), []]) == "expected 2 items, got 1"


def test_message_exceeding_size_or_count_limits_is_rejected() -> None:
    with pytest.raises(MessageInvalid, match=f"than {MAX_MESSAGE_BYTES} bytes"):
        decode_message(bytes(MAX_MESSAGE_BYTES + 1), DOMAIN, REAL)
    prepare = A.prepare(0, X.digest)
    pair = [[b"\1", b"", X.digest], prepare.signed.signature]
    change: list[rlp.RlpItem] = [b"\1", b"\1", [b"", X.digest]]
    many: list[rlp.RlpItem] = [pair] * (MAX_JUSTIFICATION_MESSAGES + 1)
    text = refused([b"\3", change, seal(3, change), many])
    assert mentions(text, "justification", str(MAX_JUSTIFICATION_MESSAGES))
    hashes = (X.digest,) * (MAX_PROPOSAL_TRANSACTIONS + 1)
    proposal = A.proposal(0, BlockReference(X.header, hashes))
    with pytest.raises(MessageInvalid, match=f"{MAX_PROPOSAL_TRANSACTIONS} trans"):
        decode_message(encode_message(proposal), DOMAIN, HashVerifier())


@pytest.mark.parametrize(
    "named",
    [
        [bytes(31)],
        [bytes(31), bytes(33)],
        [X.digest, b"\1"],
        [[bytes(31)]],
        [b"\1"] * 33,
        X.digest,
    ],
)
def test_proposal_with_malformed_transaction_hashes_is_rejected(
    named: rlp.RlpItem,
) -> None:
    parts = rlp.split_list(encode_message(A.proposal(0, X)))
    parts[4] = rlp.encode(named)
    with pytest.raises(MessageInvalid, match=r"expected (32 bytes for each|one list)"):
        decode_message(rlp.encode_list(parts), DOMAIN, HashVerifier())


@pytest.mark.parametrize("count", [0, 1, 2, 8, 1_985, 1_986])
def test_proposal_transaction_hashes_encode_as_plain_rlp_list(count: int) -> None:
    hashes = tuple(keccak256(b"%d" % n) for n in range(count))
    proposal = A.proposal(0, BlockReference(X.header, hashes))
    data = encode_message(proposal)
    assert rlp.require_list(rlp.decode(data))[4] == list(hashes)
    assert decode_message(data, DOMAIN, HashVerifier()) == proposal


def test_oversized_message_field_is_rejected_before_decoding() -> None:
    """Decoding a megabyte of tiny items would take a third of a second."""
    many = rlp.encode_list([b"\x01"] * 1_000_000)
    seal_item, prepare = rlp.encode(bytes(65)), rlp.encode([b"\1", b"", X.digest])
    for parts, reason in (
        ([b"\x01"] * 100, "more than 7 items"),
        ([b"\x01", many, seal_item], "too long"),
        ([b"\x01", prepare, many], "too long"),
        ([b"\x80", prepare, seal_item, many, *[b"\xc0"] * 3], "a header of more"),
    ):
        with pytest.raises(MessageInvalid, match=reason):
            decode_message(rlp.encode_list(parts), DOMAIN, REAL)


def test_largest_justified_proposal_fits_message_size_limit() -> None:
    """A proposal with 64 validators and the most transactions fits the size limit."""
    pairs = round_changes("A", 1, HELD) * MAX_JUSTIFICATION_MESSAGES
    prepares = HELD.prepares[:1] * MAX_JUSTIFICATION_MESSAGES
    hashes = (X.digest,) * MAX_PROPOSAL_TRANSACTIONS
    message = A.proposal(1, BlockReference(X.header, hashes), pairs, prepares)
    data = encode_message(message)
    assert len(data) <= MAX_MESSAGE_BYTES
    assert decode_message(data, DOMAIN, HashVerifier()) == message


def test_proposal_whose_digest_does_not_match_its_block_is_rejected() -> None:
    draft = ProposalDraft(Proposal(1, 0, Y.digest), X)
    with pytest.raises(MessageInvalid, match=r"the proposed digest"):
        decode_message(encode_message(really(draft)), DOMAIN, REAL)


# --- what a node writes to its own disk ---


@pytest.mark.parametrize(
    "record",
    [
        SafetyRecord(1, 0, MessageCode.PREPARE, X.digest, None),
        SafetyRecord(2**63, 2**63, MessageCode.COMMIT, X.digest, HELD),
        SafetyRecord(1, 1, MessageCode.ROUND_CHANGE, None, None),
        SafetyRecord(1, 1, MessageCode.ROUND_CHANGE, X.digest, HELD),
        SafetyRecord(1, 0, MessageCode.PROPOSAL, X.digest, None),
    ],
)
def test_safety_record_encoding_round_trips(record: SafetyRecord) -> None:
    data = codec.encode_safety_record(record)
    assert codec.decode_safety_record(data) == record
    with pytest.raises(rlp.RlpError):
        codec.decode_safety_record(data[:-1])


def test_prepared_certificate_encoding_round_trips() -> None:
    data = codec.encode_prepared_certificate(HELD)
    assert codec.decode_prepared_certificate(data) == HELD
    empty = PreparedCertificate(1, 0, X.digest, ())
    assert (
        codec.decode_prepared_certificate(codec.encode_prepared_certificate(empty))
        == empty
    )


# --- evidence ---

DOUBLES = {
    "proposal": (A.proposal(0, X).signed, A.proposal(0, Y).signed),
    "prepare": (A.prepare(0, X.digest).signed, A.prepare(0, Y.digest).signed),
    "commit": (A.commit(0, X.digest).signed, A.commit(0, Y.digest).signed),
    "round change": (A.round_change(1).signed, A.round_change(1, HELD).signed),
}


@pytest.mark.parametrize("kind", DOUBLES)
def test_equivocation_evidence_round_trips_and_verifies(kind: str) -> None:
    evidence = Evidence(*DOUBLES[kind])
    data = codec.encode_evidence(evidence)
    assert codec.decode_evidence(data) == evidence
    verify_evidence(codec.decode_evidence(data), DOMAIN, HashVerifier())


def test_invalid_equivocation_evidence_is_rejected() -> None:
    first, second = DOUBLES["prepare"]
    commit = A.commit(0, X.digest).signed
    cases: list[tuple[Evidence, str]] = [
        (Evidence(first, first), "are equal"),
        (Evidence(first, commit), "different kinds"),
        (Evidence(first, A.prepare(1, Y.digest).signed), "or rounds"),
        (Evidence(first, A.prepare(0, Y.digest, 2).signed), "or rounds"),
        (
            Evidence(first, B.prepare(0, Y.digest).signed),
            "not by the accused",
        ),
        (
            Evidence(first, Signed(second.payload, first.author, first.signature)),
            "not a signature",
        ),
        (
            Evidence(
                Signed(first.payload, who("B"), first.signature),
                Signed(second.payload, who("B"), second.signature),
            ),
            "not by the accused",
        ),
    ]
    for evidence, expected in cases:
        with pytest.raises(EvidenceInvalid, match=expected):
            verify_evidence(evidence, DOMAIN, HashVerifier())


# --- vectors of another implementation ---

needs_vectors = pytest.mark.skipif(
    not SHARED.is_dir(), reason=f"needs the public vectors in {SHARED.name}/"
)


def load(name: str) -> dict[str, dict[str, object]]:
    found = json.loads((SHARED / name).read_text())
    assert isinstance(found, dict)
    return found


@needs_vectors
@pytest.mark.parametrize("name", ["messages.json", "bft_extra_data.json"])
def test_besu_message_vectors_round_trip_as_canonical_rlp(name: str) -> None:
    for case in load(name).values():
        data = bytes.fromhex(str(case["rlp"])[2:])
        assert rlp.encode(rlp.decode(data)) == data


@needs_vectors
def test_signed_prepare_encoding_matches_besu() -> None:
    """PREPARE matches Besu entirely, and ROUND_CHANGE in its payload. The rest differs:
    Besu puts the block in PROPOSAL, a separate seal in COMMIT and the validators in
    extraData.
    """
    case = load("messages.json")["prepare"]
    assert isinstance(case["message"], dict)
    unsigned = case["message"]["unsignedPrepare"]
    digest = Hash32(bytes.fromhex(unsigned["digest"][2:]))
    payload = Prepare(unsigned["sequence"], unsigned["round"], digest)
    signature = Signature(bytes.fromhex(case["message"]["signature"][2:]))
    pair = rlp.encode_list([encode_payload(payload), rlp.encode(signature)])
    assert pair == bytes.fromhex(str(case["rlp"])[2:])


@needs_vectors
@pytest.mark.parametrize(
    "name", ["roundChange_empty_prepares", "roundChange_with_prepares"]
)
def test_round_change_payload_encoding_matches_besu(name: str) -> None:
    case = load("messages.json")[name]
    assert isinstance(case["message"], dict)
    unsigned = case["message"]["signedRoundChange"]["unsignedRoundChange"]
    value = unsigned["preparedValue"]
    payload = RoundChange(
        unsigned["sequence"],
        unsigned["round"],
        unsigned["preparedRound"],
        Hash32(bytes.fromhex(value[2:])) if value else None,
    )
    signed_pair = rlp.split_list(bytes.fromhex(str(case["rlp"])[2:]))[0]
    assert rlp.split_list(signed_pair)[0] == encode_payload(payload)


@pytest.mark.parametrize("kind", [PrepareDraft, CommitDraft])
def test_caching_vote_decoder_matches_plain_decoder(kind: type) -> None:
    payload = {PrepareDraft: Prepare, CommitDraft: Commit}[kind](5, 1, keccak256(b"b"))
    decoder = VoteDecoder(DOMAIN, REAL)
    for key in KEYS:
        message = sign_draft_message(kind(payload), DOMAIN, key)
        wire = encode_message(message)
        assert decoder.decode(wire) == message == decode_message(wire, DOMAIN, REAL)


def test_vote_decoder_rejects_bad_signature_on_cached_payload() -> None:
    decoder = VoteDecoder(DOMAIN, REAL)
    draft = PrepareDraft(Prepare(5, 1, keccak256(b"b")))
    wire = encode_message(sign_draft_message(draft, DOMAIN, KEYS[0]))
    decoder.decode(wire)
    for broken in (wire[:-65] + bytes(65), wire[:-1] + b"\x02", wire[:-1], wire + b"0"):
        with pytest.raises(MessageInvalid):
            decoder.decode(broken)


def test_vote_decoder_cache_is_bounded() -> None:
    decoder = VoteDecoder(DOMAIN, REAL)
    for height in range(1, 3 * codec.MAX_CACHED_VOTES):
        draft = PrepareDraft(Prepare(height, 0, keccak256(b"b")))
        decoder.decode(encode_message(sign_draft_message(draft, DOMAIN, KEYS[0])))
    assert len(decoder._vote_cache) == codec.MAX_CACHED_VOTES


def test_decoding_a_proposal_caches_the_votes_expected_for_that_block() -> None:
    decoder = VoteDecoder(DOMAIN, REAL)
    proposed = Proposal(1, 2, X.digest)
    decoder.decode(encode_message(really(ProposalDraft(proposed, X))))
    known = dict(decoder._vote_cache)
    place = 1, 2, X.digest
    for draft in (PrepareDraft(Prepare(*place)), CommitDraft(Commit(*place))):
        message = sign_draft_message(draft, DOMAIN, KEYS[1])
        wire = encode_message(message)
        assert known.pop(wire[:-65])[0] == message.signed.payload
        assert decoder.decode(wire) == message == decode_message(wire, DOMAIN, REAL)
    assert not known
