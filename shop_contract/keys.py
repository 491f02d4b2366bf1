"""Loads keys for the shop's commands, and encrypts delivery addresses for the shop.

Keys are read from files, never from arguments, and files that other users can read are
rejected. A key file is a Web3 Secret Storage file (with the password from
CHANDLERY_PASSWORD or a prompt) or 32 bytes in hex. A local network's `accounts.json`
contains the unencrypted keys of demo accounts, and other tools' account lists are
supported too. The delivery key is a P-256 key in a PEM file.

An envelope is an encrypted delivery address, passed to `place`, `redirect` and
`set_profile`. It is public, but only the holder of the shop's delivery key can decrypt
it. There are two kinds, with field sizes in bytes:

    01 | ephemeral P-256 public key, 65 | AES-256-GCM ciphertext and tag
    02 | SHA-256 of a sealed envelope, 32 | URL at which that envelope is stored

The AES key is HKDF-SHA256 of the ECDH secret, with both public keys as the salt and
`_KDF_LABEL` as the info. Each key is used once, so the nonce is all zeros. The text is
padded to a multiple of 64 bytes to hide its exact length. The shop and the buyer are
authenticated as associated data, so an envelope copied into another buyer's order fails
to decrypt. A browser can do all of this with WebCrypto.

Data on a chain cannot be deleted, so there are two ways to erase addresses. Destroying
a delivery key makes every envelope encrypted for it unreadable. To erase one customer's
address, use a pointer (kind 02) and delete the envelope that it points to.
"""

import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from eth_account import Account
from eth_account.signers.local import LocalAccount

from chandlery.common.documents import (
    UnreadableInputError,
    decode_text,
    parse_json,
    read_bytes,
)
from chandlery.common.keystore import (
    load_delivery_key,
    parse_private_keys,
    read_private_key,
    uncompressed_public_key,
)
from chandlery.common.passwords import (
    candidate_password_encodings,
    password_from_environment,
    prompt_password,
)
from chandlery.shop_contract.jsonrpc import EXIT_USAGE, ShopError
from chandlery.shop_contract.rules.reasons import MAX_ENCRYPTED_ADDRESS_BYTES


def load_account(path: Path) -> LocalAccount:
    """Load the account in a key file. Raises ShopError."""

    def get_passwords() -> Sequence[bytes]:
        env_password = password_from_environment()
        return (
            candidate_password_encodings(prompt_password(f"password of {path}: "))
            if env_password is None
            else env_password
        )

    _require_key_file(path)
    try:
        account: LocalAccount = Account.from_key(read_private_key(path, get_passwords))
    except UnreadableInputError as error:
        raise _input_error_to_shop_error("no usable key", error) from None
    return account


def load_demo_accounts(path: Path) -> list[LocalAccount]:
    """Load the accounts in a local network's accounts.json. Raises ShopError."""
    try:
        keys = parse_private_keys(
            parse_json(_read_private_file(path), str(path)), str(path)
        )
    except UnreadableInputError as error:
        raise _input_error_to_shop_error("invalid accounts file", error) from None
    return [Account.from_key(key) for key in keys]


def load_or_make_delivery_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Load the key that decrypts delivery addresses. Raises ShopError.

    If the file is missing, a new key is saved there, readable only by the file's owner.
    If this key is lost, the delivery addresses cannot be decrypted.
    """
    try:
        return load_delivery_key(path)
    except OSError as error:
        raise ShopError(f"cannot write the key file {path}: {error}") from None
    except UnreadableInputError as error:
        if "P-256" in str(error):
            raise ShopError(str(error), EXIT_USAGE) from None
        raise _input_error_to_shop_error("no delivery key", error) from None


def _read_private_file(path: Path) -> str:
    """Read a file that only its owner may access.

    Raises UnreadableInputError or ShopError.
    """
    _require_key_file(path)
    return decode_text(read_bytes(path, private=True), str(path))


def _require_key_file(path: Path) -> None:
    if not path.exists():
        raise ShopError(
            f"cannot read the key file {path}: it does not exist", EXIT_USAGE
        )


def _input_error_to_shop_error(label: str, error: UnreadableInputError) -> ShopError:
    return ShopError(f"{label}: {error}", error.exit_code)


_ENCRYPTED_ADDRESS_TYPE_BYTE = b"\x01"
_OFF_CHAIN_ADDRESS_TYPE_BYTE = b"\x02"
_PUBLIC_KEY_BYTES = 65
_AUTH_TAG_BYTES = 16
_PADDING_BLOCK_BYTES = 64
_KDF_LABEL = b"chandlery delivery 1"
_MAX_PADDED_PLAINTEXT_BYTES = (
    MAX_ENCRYPTED_ADDRESS_BYTES - 1 - _PUBLIC_KEY_BYTES - _AUTH_TAG_BYTES
)
MAX_ADDRESS_TEXT_BYTES = (
    _MAX_PADDED_PLAINTEXT_BYTES // _PADDING_BLOCK_BYTES * _PADDING_BLOCK_BYTES - 2
)


class DeliveryAddressEncryptionError(ValueError):
    """A delivery address cannot be encrypted or decrypted."""


class DeliveryPointer(NamedTuple):
    """The URL at which an encrypted delivery address is stored, and the SHA-256 of the
    encrypted data.
    """

    url: str
    digest: bytes


def encrypt_delivery_address(text: str, shop_key: bytes, context: bytes) -> bytes:
    """Encrypt a delivery address for the shop whose 65-byte public key is `shop_key`.

    `context` is authenticated as associated data, so that the result is valid for only
    one shop and buyer. On the chain, `context` is the shop's and the buyer's account
    addresses (40 bytes).
    """
    data = text.encode()
    if not 1 <= len(data) <= MAX_ADDRESS_TEXT_BYTES:
        raise DeliveryAddressEncryptionError(
            f"an address must be 1 to {MAX_ADDRESS_TEXT_BYTES} bytes of UTF-8"
        )
    padded = len(data).to_bytes(2, "big") + data
    padded += bytes(-len(padded) % _PADDING_BLOCK_BYTES)
    ephemeral = ec.generate_private_key(ec.SECP256R1())
    point = uncompressed_public_key(ephemeral.public_key())
    cipher = _derive_cipher(ephemeral, shop_key, point + shop_key)
    return (
        _ENCRYPTED_ADDRESS_TYPE_BYTE
        + point
        + cipher.encrypt(bytes(12), padded, context)
    )


def decrypt_delivery_address(
    envelope: bytes, key: ec.EllipticCurvePrivateKey, context: bytes
) -> str:
    """Decrypt a delivery address that `encrypt_delivery_address` encrypted.

    Raises DeliveryAddressEncryptionError if the data is invalid, or if the key or
    context is wrong.
    """
    point = envelope[1 : 1 + _PUBLIC_KEY_BYTES]
    if envelope[:1] != _ENCRYPTED_ADDRESS_TYPE_BYTE or len(point) != _PUBLIC_KEY_BYTES:
        raise DeliveryAddressEncryptionError("this is not a sealed envelope")
    cipher = _derive_cipher(
        key, point, point + uncompressed_public_key(key.public_key())
    )
    try:
        padded = cipher.decrypt(bytes(12), envelope[1 + _PUBLIC_KEY_BYTES :], context)
    except InvalidTag:
        raise DeliveryAddressEncryptionError(
            "not sealed for this key, this shop and buyer"
        ) from None
    length = int.from_bytes(padded[:2], "big")
    return padded[2 : 2 + length].decode()


def encode_delivery_pointer(url: str, envelope: bytes) -> bytes:
    """Return a pointer to an encrypted delivery address that is stored off-chain.

    The pointer consists of `url` and the hash of the encrypted address (`envelope`). An
    order can carry the pointer instead of the encrypted address.
    """
    pointer = (
        _OFF_CHAIN_ADDRESS_TYPE_BYTE + hashlib.sha256(envelope).digest() + url.encode()
    )
    if len(pointer) > MAX_ENCRYPTED_ADDRESS_BYTES:
        raise DeliveryAddressEncryptionError(
            f"the URL is too long by {len(pointer) - MAX_ENCRYPTED_ADDRESS_BYTES} bytes"
        )
    return pointer


def parse_delivery_pointer(envelope: bytes) -> DeliveryPointer:
    """Parse a pointer to an encrypted delivery address that is stored off-chain.

    After downloading the encrypted address, the caller must check it against the
    pointer's hash before decrypting it.
    """
    if envelope[:1] != _OFF_CHAIN_ADDRESS_TYPE_BYTE or len(envelope) < 34:
        raise DeliveryAddressEncryptionError("this is not a pointer envelope")
    return DeliveryPointer(envelope[33:].decode(), envelope[1:33])


def _derive_cipher(
    key: ec.EllipticCurvePrivateKey, point: bytes, salt: bytes
) -> AESGCM:
    try:
        peer_key = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), point)
    except ValueError:
        raise DeliveryAddressEncryptionError(
            "not a public key: 65 bytes of a P-256 point"
        ) from None
    secret = key.exchange(ec.ECDH(), peer_key)
    aes_key = HKDF(SHA256(), length=32, salt=salt, info=_KDF_LABEL).derive(secret)
    return AESGCM(aes_key)
