"""Tests that signatures and keys stay byte-compatible with existing chains and key
files.
"""

import pytest

from chandlery.common.ethereum.keccak import keccak256
from chandlery.common.ethereum.secp256k1 import (
    CURVE_ORDER,
    public_key,
    recover_public_key,
    sign,
)

SECRET = (7).to_bytes(32, "big")
DIGEST = keccak256(b"a candle")


def test_signature_matches_the_recorded_test_vector() -> None:
    assert sign(DIGEST, SECRET).hex() == (
        "599dbebf9c8fa852e47038cb4ed511d6464cc7125de37bdf32cc71c2ebeafcbd"
        "67097719e3e667c06ea127a6aaccce1b3923aedae89c8a502739d1819e3eb54901"
    )


def test_public_key_has_compressed_and_uncompressed_forms() -> None:
    short, long = public_key(SECRET, compressed=True), public_key(SECRET)
    assert short.hex() == (
        "025cbdf0646e5db4eaa398f365f2ea7a0e3d419b7e0330e39ce92bddedcac4f9bc"
    )
    assert long[:1] + short[1:] == long[:33]
    assert len(long) == 65


def test_recover_accepts_both_low_and_high_s_values() -> None:
    signature = sign(DIGEST, SECRET)
    s = CURVE_ORDER - int.from_bytes(signature[32:64], "big")
    upper = signature[:32] + s.to_bytes(32, "big") + bytes((1 - signature[64],))
    assert (
        recover_public_key(DIGEST, signature)
        == recover_public_key(DIGEST, upper)
        == public_key(SECRET)
    )


@pytest.mark.parametrize("length", [0, 31, 33])
def test_wrong_length_key_digest_or_signature_is_rejected(
    length: int,
) -> None:
    signature = sign(DIGEST, SECRET)
    with pytest.raises(ValueError, match="a private key must be 32 bytes"):
        public_key(bytes(length))
    with pytest.raises(ValueError, match="a private key must be 32 bytes"):
        sign(DIGEST, bytes(length))
    with pytest.raises(ValueError, match="a digest must be 32 bytes"):
        sign(bytes(length), SECRET)
    with pytest.raises(ValueError, match="a digest must be 32 bytes"):
        recover_public_key(bytes(length), signature)
    with pytest.raises(ValueError, match="a signature must be 65 bytes"):
        recover_public_key(DIGEST, signature[:length])


@pytest.mark.parametrize("number", [0, CURVE_ORDER, 2**256 - 1])
def test_out_of_range_private_key_is_rejected(number: int) -> None:
    secret = number.to_bytes(32, "big")
    for use in (public_key, lambda secret: sign(DIGEST, secret)):
        with pytest.raises(ValueError, match="greater than 0 and less than"):
            use(secret)


@pytest.mark.parametrize("recovery_id", [4, 27, 255])
def test_a_recovery_id_above_three_is_refused(recovery_id: int) -> None:
    signature = sign(DIGEST, SECRET)[:64] + bytes((recovery_id,))
    with pytest.raises(ValueError, match="no public key"):
        recover_public_key(DIGEST, signature)
