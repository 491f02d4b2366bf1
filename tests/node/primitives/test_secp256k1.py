"""Tests of secp256k1 keys and signatures, including rejection of invalid ones."""

import pytest
from eth_account import Account
from hypothesis import given
from hypothesis import strategies as st

from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import (
    CURVE_ORDER,
    HALF_CURVE_ORDER,
    PrivateKey,
    SignatureError,
    recover_signer_address,
)

KEY = PrivateKey(bytes.fromhex("45" * 32))
OTHER = PrivateKey(bytes.fromhex("46" * 32))
DIGEST = keccak256(b"a message")


def test_keccak256_of_empty_input_matches_ethereum() -> None:
    assert keccak256(b"").hex() == (
        "c5d2460186f7233c927e7db2dcc703c0e500b653ca82273b7bfad8045d85a470"
    )


@given(st.integers(1, CURVE_ORDER - 1))
def test_derived_addresses_match_eth_account(secret: int) -> None:
    raw = secret.to_bytes(32, "big")
    expected = Account.from_key(raw).address
    assert "0x" + PrivateKey(raw).address.hex() == expected.lower()


@given(st.binary(max_size=50))
def test_signature_recovers_the_signer_address(message: bytes) -> None:
    digest = keccak256(message)
    signature = KEY.sign(digest)
    assert len(signature) == 65
    assert int.from_bytes(signature[32:64], "big") <= HALF_CURVE_ORDER
    assert recover_signer_address(digest, signature) == KEY.address
    assert recover_signer_address(digest, signature, KEY.address) == KEY.address
    assert recover_signer_address(digest, signature, OTHER.address) == KEY.address


def test_signing_is_deterministic_and_matches_eth_account() -> None:
    signature = KEY.sign(DIGEST)
    assert signature == KEY.sign(DIGEST)
    other = Account.unsafe_sign_hash(DIGEST, KEY.secret)
    assert int.from_bytes(signature[:32], "big") == other.r
    assert int.from_bytes(signature[32:64], "big") == other.s
    assert signature[64] == other.v - 27


def test_recovery_with_another_digest_gives_another_address() -> None:
    assert (
        recover_signer_address(keccak256(b"another"), KEY.sign(DIGEST)) != KEY.address
    )


def test_signature_with_high_s_value_is_rejected() -> None:
    signature = KEY.sign(DIGEST)
    s = CURVE_ORDER - int.from_bytes(signature[32:64], "big")
    upper = signature[:32] + s.to_bytes(32, "big") + bytes([1 - signature[64]])
    for likely in (None, KEY.address):
        with pytest.raises(SignatureError, match="upper half"):
            recover_signer_address(DIGEST, upper, likely)


@pytest.mark.parametrize(
    "signature",
    [
        b"",
        KEY.sign(DIGEST)[:64],
        KEY.sign(DIGEST) + b"\0",
        KEY.sign(DIGEST)[:64] + b"\2",
        KEY.sign(DIGEST)[:64] + b"\x1b",
        bytes(65),
        b"\xff" * 32 + bytes(31) + b"\1\0",
    ],
    ids=["empty", "no recovery id", "too long", "id 2", "id 27", "zeros", "r too big"],
)
def test_malformed_signature_is_rejected(signature: bytes) -> None:
    for likely in (None, KEY.address):
        with pytest.raises(SignatureError):
            recover_signer_address(DIGEST, signature, likely)


@pytest.mark.parametrize(
    "secret",
    [b"", bytes(31), bytes(33), bytes(32), CURVE_ORDER.to_bytes(32, "big")],
    ids=["empty", "short", "long", "zero", "the order"],
)
def test_invalid_private_key_is_rejected(secret: bytes) -> None:
    with pytest.raises(ValueError, match=r"32 bytes|greater than 0 and less than"):
        PrivateKey(secret)


def test_private_key_repr_hides_the_secret() -> None:
    assert KEY.secret.hex() not in repr(KEY)
    assert KEY.address.hex() in repr(KEY)


def test_two_generated_private_keys_have_different_addresses() -> None:
    assert PrivateKey.generate().address != PrivateKey.generate().address
