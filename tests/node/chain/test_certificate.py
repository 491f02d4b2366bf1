"""Tests of which commit certificates prove finality."""

import pytest

from chandlery.common.ethereum.rlp import RlpError
from chandlery.node.chain.validators import (
    MAX_COMMIT_SEALS,
    CertificateError,
    CommitCertificate,
    MessageCode,
    Secp256k1Verifier,
    SigningDomain,
    ValidatorSet,
    commit_payload,
    recover_signers,
    signer_from_private_key,
    validate_certificate,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Signature
from tests.common.wording import mentions

DOMAIN = SigningDomain(7_001, keccak256(b"genesis"))
VERIFIER = Secp256k1Verifier()
KEYS = [PrivateKey(bytes([n]) * 32) for n in range(1, 5)]
SET = ValidatorSet.from_addresses([key.address for key in KEYS])
DIGEST = keccak256(b"block")


def certificate(
    keys: list[PrivateKey],
    code: MessageCode = MessageCode.COMMIT,
    domain: SigningDomain = DOMAIN,
    round_: int = 1,
) -> CommitCertificate:
    signed = domain.hash_to_sign(code, commit_payload(9, 1, DIGEST))
    seals = tuple(key.sign(signed) for key in keys)
    return CommitCertificate(9, round_, DIGEST, seals)


def refusal(found: CommitCertificate) -> str:
    with pytest.raises(CertificateError) as caught:
        validate_certificate(found, SET, DOMAIN, VERIFIER)
    return str(caught.value)


def test_certificate_with_quorum_of_seals_is_valid() -> None:
    for count in (3, 4):
        validate_certificate(certificate(KEYS[:count]), SET, DOMAIN, VERIFIER)


def test_signers_are_returned_in_seal_order() -> None:
    signers = recover_signers(certificate(KEYS[::-1]), DOMAIN, VERIFIER)
    assert signers == [key.address for key in KEYS[::-1]]


def test_invalid_certificate_is_rejected_with_a_reason() -> None:
    stranger = PrivateKey(b"\x09" * 32)
    assert mentions(refusal(certificate(KEYS[:2])), "2 seals", "quorum", "4 validators")
    assert mentions(refusal(certificate([])), "0 seals", "quorum", "4 validators")
    assert "sealed twice" in refusal(certificate([*KEYS[:2], KEYS[0]]))
    assert "not a validator" in refusal(certificate([*KEYS[:2], stranger]))
    assert "more seals" in refusal(certificate([*KEYS, stranger]))
    no_seal = CommitCertificate(9, 1, DIGEST, (Signature(bytes(65)),))
    assert "not a valid signature" in refusal(no_seal)


def test_seal_for_another_message_type_chain_or_round_is_rejected() -> None:
    """A PREPARE, or a COMMIT from another chain or round, is not a valid seal."""
    for wrong in (
        certificate(KEYS[:3], code=MessageCode.PREPARE),
        certificate(KEYS[:3], domain=SigningDomain(1, DOMAIN.genesis_hash)),
        certificate(KEYS[:3], domain=SigningDomain(7_001, keccak256(b"other"))),
        certificate(KEYS[:3], round_=2),
    ):
        assert "not a validator" in refusal(wrong)


def test_commit_certificate_encoding_round_trips() -> None:
    found = certificate(KEYS)
    assert CommitCertificate.decode(found.encode()) == found
    for broken in (found.encode()[:-1], b"\xc0", found.encode() + b"\0"):
        with pytest.raises(RlpError):
            CommitCertificate.decode(broken)


def test_commit_certificate_with_too_many_seals_fails_to_decode() -> None:
    seals = certificate(KEYS[:1]).seals * (MAX_COMMIT_SEALS + 1)
    with pytest.raises(RlpError, match=f"more than {MAX_COMMIT_SEALS}"):
        CommitCertificate.decode(CommitCertificate(9, 1, DIGEST, seals).encode())


def test_signer_is_derived_from_a_32_byte_secret() -> None:
    signer = signer_from_private_key(b"\x01" * 32)
    assert signer.address == KEYS[0].address
    with pytest.raises(ValueError, match="32 bytes"):
        signer_from_private_key(b"short")
