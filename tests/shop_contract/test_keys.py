"""Tests of who can decrypt sealed delivery addresses, and of what the ciphertext
reveals.
"""

import hashlib

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from chandlery.common.keystore import uncompressed_public_key
from chandlery.shop_contract.keys import (
    MAX_ADDRESS_TEXT_BYTES,
    DeliveryAddressEncryptionError,
    decrypt_delivery_address,
    encode_delivery_pointer,
    encrypt_delivery_address,
    parse_delivery_pointer,
)
from chandlery.shop_contract.rules.reasons import MAX_ENCRYPTED_ADDRESS_BYTES

KEY = ec.derive_private_key(0x5EA1, ec.SECP256R1())
SHOP_KEY = uncompressed_public_key(KEY.public_key())
CONTEXT = b"shop" * 5 + b"alice" * 4
ADDRESS = "Zoë Wickham, 12 Tallow Lane, Beeswax-on-Sea"

# This envelope uses version 1 of the format and must always remain readable.
GOLDEN = bytes.fromhex(
    "01042f05d123ef93a99c2fdbac7a2f93db6f83fd10977b88eb4535cf39548cc221e67180"
    "a2134bc9c399a60a0e5fc41289c3edbc8daa36d23788bb196d802d088c2d2e3db83a5ffa"
    "210853d855310826f9ce58d097f548b9f0db5f31aae38db1f847000a943cae3e9d3b1d8b"
    "5dd2968c19bfa684213352d966ccf88dadac39c56f4483b0e4acd9a2f0d39b90104c3c36"
    "43cb"
)


def test_encrypted_delivery_address_decrypts_with_the_shops_private_key() -> None:
    assert (
        decrypt_delivery_address(
            encrypt_delivery_address(ADDRESS, SHOP_KEY, CONTEXT), KEY, CONTEXT
        )
        == ADDRESS
    )


def test_ciphertext_is_randomized_and_contains_no_plaintext() -> None:
    envelope = encrypt_delivery_address(ADDRESS, SHOP_KEY, CONTEXT)
    for word in ADDRESS.split():
        assert word.encode() not in envelope
    assert encrypt_delivery_address(ADDRESS, SHOP_KEY, CONTEXT) != envelope


def test_short_addresses_are_padded_to_the_same_ciphertext_length() -> None:
    lengths = {
        len(encrypt_delivery_address("x" * n, SHOP_KEY, CONTEXT)) for n in range(1, 63)
    }
    assert lengths == {1 + 65 + 64 + 16}


def test_longest_allowed_address_fits_the_delivery_size_limit() -> None:
    envelope = encrypt_delivery_address("x" * MAX_ADDRESS_TEXT_BYTES, SHOP_KEY, CONTEXT)
    assert len(envelope) <= MAX_ENCRYPTED_ADDRESS_BYTES
    assert (
        decrypt_delivery_address(envelope, KEY, CONTEXT) == "x" * MAX_ADDRESS_TEXT_BYTES
    )
    for text in ("", "x" * (MAX_ADDRESS_TEXT_BYTES + 1)):
        with pytest.raises(DeliveryAddressEncryptionError, match="1 to"):
            encrypt_delivery_address(text, SHOP_KEY, CONTEXT)


def test_decryption_fails_with_another_key_or_buyer() -> None:
    envelope = encrypt_delivery_address(ADDRESS, SHOP_KEY, CONTEXT)
    other = ec.derive_private_key(0x07E4, ec.SECP256R1())
    with pytest.raises(DeliveryAddressEncryptionError, match="not sealed for"):
        decrypt_delivery_address(envelope, other, CONTEXT)
    with pytest.raises(DeliveryAddressEncryptionError, match="not sealed for"):
        decrypt_delivery_address(envelope, KEY, b"shop" * 5 + b"mallory")


def test_tampered_ciphertext_fails_to_decrypt() -> None:
    envelope = bytearray(encrypt_delivery_address(ADDRESS, SHOP_KEY, CONTEXT))
    envelope[-1] ^= 1
    with pytest.raises(DeliveryAddressEncryptionError, match="not sealed for"):
        decrypt_delivery_address(bytes(envelope), KEY, CONTEXT)


@pytest.mark.parametrize("envelope", [b"", b"\x01", b"\x02" * 200, b"\x01" * 200])
def test_malformed_ciphertext_raises_a_delivery_error(envelope: bytes) -> None:
    with pytest.raises(DeliveryAddressEncryptionError):
        decrypt_delivery_address(envelope, KEY, CONTEXT)


def test_encryption_rejects_an_invalid_public_key() -> None:
    with pytest.raises(DeliveryAddressEncryptionError, match="65 bytes"):
        encrypt_delivery_address(ADDRESS, b"\x04" + bytes(64), CONTEXT)


def test_recorded_ciphertext_from_an_earlier_release_still_decrypts() -> None:
    assert decrypt_delivery_address(GOLDEN, KEY, CONTEXT) == ADDRESS


def test_link_to_off_chain_delivery_address_encodes_url_and_ciphertext_hash() -> None:
    envelope = encrypt_delivery_address(ADDRESS, SHOP_KEY, CONTEXT)
    url = "https://candles.example/e/17"
    pointer = encode_delivery_pointer(url, envelope)
    assert parse_delivery_pointer(pointer) == (url, hashlib.sha256(envelope).digest())
    with pytest.raises(DeliveryAddressEncryptionError, match="too long"):
        encode_delivery_pointer("https://" + "x" * 500, envelope)
    with pytest.raises(DeliveryAddressEncryptionError, match="not a pointer"):
        parse_delivery_pointer(envelope)
