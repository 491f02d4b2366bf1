"""Reads and writes private keys: v3 keystores, hex keys, account lists, and the PEM key
that decrypts delivery addresses.

    secret = read_private_key(path, lambda: candidate_password_encodings(password))
    secrets = parse_private_keys(read_json(path), str(path))

Keystores from any tool can be read (scrypt or PBKDF2), and new ones use scrypt. The
code uses `cryptography` and pycryptodome directly, because importing eth-keyfile loads
pairing curves and costs 0.4 s of CPU time at every start. Key derivation parameters are
checked first, so that a file cannot exhaust memory or take hours of CPU time. Error
messages never contain a key or a file's content.

Source: the Web3 Secret Storage definition of ethereum.org.
"""

import hmac
import re
import secrets
import uuid
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from Crypto.Hash import keccak
from Crypto.Protocol.KDF import scrypt
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.pbkdf2 import PBKDF2HMAC
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)

from chandlery.common.documents import (
    UnreadableInputError,
    decode_text,
    parse_json,
    read_bytes,
)
from chandlery.common.passwords import candidate_password_encodings
from chandlery.common.user_files import write_private_file

_HEX_KEY_PATTERN = re.compile(r"(?:0[xX])?([0-9a-fA-F]{64})")
_PRIVATE_KEY_FIELDS = ("private_key", "privateKey", "secretKey", "key")
_PRIVATE_KEY_LIST_FIELDS = ("private_keys", "accounts")
_CURVE_ORDER = 0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFEBAAEDCE6AF48A03BBFD25E8CD0364141
_KEY_LIST_FORMAT_HINT = (
    'a list of {"private_key": "0x…"}, a list of keys, or what anvil writes'
)


def parse_private_key(text: object, name: str) -> bytes:
    """Parse a hex private key. `name` identifies it in errors.

    Raises UnreadableInputError.
    """
    match = _HEX_KEY_PATTERN.fullmatch(text.strip()) if isinstance(text, str) else None
    if match is None:
        raise UnreadableInputError(
            f"{name} is not a private key: 64 hexadecimal digits are needed"
        )
    return validate_private_key(bytes.fromhex(match[1]), name)


def validate_private_key(secret: bytes, name: str) -> bytes:
    """Return `secret` if it is a valid secp256k1 private key, or raise
    UnreadableInputError.
    """
    if len(secret) != 32 or not 0 < int.from_bytes(secret, "big") < _CURVE_ORDER:
        raise UnreadableInputError(
            f"{name} is not a private key: the value is outside the valid range"
        )
    return secret


def parse_private_keys(document: Any, name: str) -> list[bytes]:
    """Return the private keys in a JSON document, in order.

    The document is chandlery's accounts.json, a plain list of keys, or a file written
    by anvil (`--config-out`) or ganache (`--account_keys_path`). Raises
    UnreadableInputError if the document contains no keys or an invalid key.
    """
    rows = document
    if isinstance(document, dict):
        rows = next(
            (
                document[field]
                for field in _PRIVATE_KEY_LIST_FIELDS
                if document.get(field)
            ),
            None,
        )
        if isinstance(rows, dict):  # Ganache maps addresses to keys.
            rows = list(rows.values())
    if not isinstance(rows, list) or not rows:
        raise UnreadableInputError(
            f"{name} lists no accounts with private keys: give {_KEY_LIST_FORMAT_HINT}"
        )
    return [
        parse_private_key(_find_key_field(row), f"{name}: account {number}")
        for number, row in enumerate(rows, 1)
    ]


def _find_key_field(row: object) -> object:
    if not isinstance(row, dict):
        return row
    return next((row[field] for field in _PRIVATE_KEY_FIELDS if field in row), None)


MAX_SCRYPT_MEMORY_BYTES = 1 << 30
# Upper limit on the product of the scrypt parameters n, r and p. The limit corresponds
# to about ten seconds of CPU time, which is eight times what a strong keystore needs.
MAX_SCRYPT_WORK = 1 << 24
# The cost estimate for scrypt uses at least this value for the parameter n. Without
# this minimum, a tiny n would hide the cost of large parameters r and p.
MIN_SCRYPT_N = 1 << 12
MAX_PBKDF2_ROUNDS = 10_000_000
MAX_KEY_FILE_BYTES = 64 * 1024
DERIVED_KEY_BYTES = 32
MAX_DERIVED_KEY_BYTES = 128
SCRYPT_R = 8
SCRYPT_P = 1

KeyDerivationFunction = Callable[[bytes], bytes]


class KeystoreError(UnreadableInputError):
    """The file is not a v3 keystore, or the password is wrong."""


def read_private_key(
    path: Path, password: Callable[[], Iterable[bytes]], private: bool = True
) -> bytes:
    """Read a 32-byte private key from a v3 keystore or a file of hex digits.

    `password` is a callback that returns the password in each byte encoding to try. The
    callback is called only if the file is a keystore.

    Raises UnreadableInputError if the file is invalid. Raises ExposedSecretError if
    `private` is true and other users can access the file.
    """
    text = decode_text(read_bytes(path, MAX_KEY_FILE_BYTES, private), str(path))
    if not text.lstrip().startswith(("{", "[")):
        return parse_private_key(text, str(path))
    keystore = parse_json(text, str(path))
    try:
        secret = decrypt(keystore, password())
    except KeystoreError as error:
        raise KeystoreError(f"{path} cannot be opened: {error}") from None
    # Pad the private key to 32 bytes, because old versions of geth omitted its leading
    # zeros.
    return validate_private_key(secret.rjust(32, b"\0"), str(path))


def encrypt(secret: bytes, address: bytes, password: str, n: int) -> dict[str, Any]:
    """Encrypt a 32-byte secret as a v3 keystore. `n` is the scrypt cost, a power of
    two.
    """
    salt = secrets.token_bytes(32)
    nonce = secrets.token_bytes(16)
    parameters = {
        "dklen": DERIVED_KEY_BYTES,
        "n": n,
        "r": SCRYPT_R,
        "p": SCRYPT_P,
        "salt": salt.hex(),
    }
    derived_key = _build_kdf("scrypt", parameters)(
        candidate_password_encodings(password)[0]
    )
    ciphertext = _apply_aes_ctr(derived_key, nonce, secret)
    return {
        "version": 3,
        "id": str(uuid.uuid4()),
        "address": address.hex(),
        "crypto": {
            "cipher": "aes-128-ctr",
            "cipherparams": {"iv": nonce.hex()},
            "ciphertext": ciphertext.hex(),
            "kdf": "scrypt",
            "kdfparams": parameters,
            "mac": _compute_mac(derived_key, ciphertext).hex(),
        },
    }


def decrypt(keystore: object, password: str | Iterable[bytes]) -> bytes:
    """Decrypt a v3 keystore and return its secret. Raises KeystoreError.

    `password` is either a string or a sequence of byte strings to try in order.
    """
    fields = _convert_field_names_to_lowercase(keystore)
    version = fields.get("version")
    if version not in (3, "3"):
        version_label = (
            f"version {version}" if isinstance(version, int) else "its version"
        )
        raise KeystoreError(f"{version_label} is not 3")
    crypto = _read_object_field(fields, "crypto")
    if crypto.get("cipher") != "aes-128-ctr":
        raise KeystoreError("unknown cipher: v3 keystores have aes-128-ctr")
    derive = _build_kdf(crypto.get("kdf"), _read_object_field(crypto, "kdfparams"))
    ciphertext = _read_hex_field(crypto, "ciphertext")
    mac = _read_hex_field(crypto, "mac")
    nonce = _read_hex_field(_read_object_field(crypto, "cipherparams"), "iv")
    if len(nonce) > 16:
        raise KeystoreError("'iv' is longer than 16 bytes")
    candidates = (
        candidate_password_encodings(password)
        if isinstance(password, str)
        else password
    )
    for candidate in candidates:
        derived_key = derive(candidate)
        if hmac.compare_digest(_compute_mac(derived_key, ciphertext), mac):
            return _apply_aes_ctr(derived_key, nonce, ciphertext)
    raise KeystoreError("the password is wrong")


def _build_kdf(kdf: object, parameters: dict[str, Any]) -> KeyDerivationFunction:
    """Return the key derivation function, or raise KeystoreError if its parameters are
    invalid or too expensive.
    """
    salt = _read_hex_field(parameters, "salt")
    length = _read_integer_field(parameters, "dklen")
    if length < DERIVED_KEY_BYTES:
        raise KeystoreError(f"dklen {length} is too short")
    if length > MAX_DERIVED_KEY_BYTES:
        raise KeystoreError(f"dklen {length} is too long")
    if kdf == "scrypt":
        n, r, p = (_read_integer_field(parameters, name) for name in ("n", "r", "p"))
        if n < 2 or n & (n - 1):
            raise KeystoreError(f"scrypt n={n} is not a power of two")
        if 128 * n * r > MAX_SCRYPT_MEMORY_BYTES:
            raise KeystoreError(f"scrypt n={n}, r={r} takes more than 1 GiB")
        if max(n, MIN_SCRYPT_N) * r * p > MAX_SCRYPT_WORK:
            raise KeystoreError(f"scrypt n={n}, r={r}, p={p} takes minutes to hours")
        # Use pycryptodome's scrypt rather than OpenSSL's. Old wallets wrote keystores
        # with n >= 2^16 and r = 1, and OpenSSL rejects these parameters.
        return lambda password: bytes(
            scrypt(password, salt, length, n, r, p)  # type: ignore[arg-type]
        )
    if kdf == "pbkdf2" and parameters.get("prf") == "hmac-sha256":
        rounds = _read_integer_field(parameters, "c")
        if rounds > MAX_PBKDF2_ROUNDS:
            raise KeystoreError(f"{rounds} rounds of PBKDF2 are too many")
        return lambda password: PBKDF2HMAC(SHA256(), length, salt, rounds).derive(
            password
        )
    raise KeystoreError(
        "unknown key derivation: v3 keystores have scrypt, or pbkdf2 with hmac-sha256"
    )


def _convert_field_names_to_lowercase(table: object) -> dict[str, Any]:
    """Return a keystore's JSON object with all field names in lower case.

    This is needed because old wallets wrote "Crypto" instead of "crypto".
    """
    if not isinstance(table, dict):
        raise KeystoreError("it is not a v3 keystore, which is one JSON object")
    return {
        str(name).lower(): _convert_field_names_to_lowercase(value)
        if isinstance(value, dict)
        else value
        for name, value in table.items()
    }


def _read_object_field(fields: dict[str, Any], name: str) -> dict[str, Any]:
    table = fields.get(name)
    if not isinstance(table, dict) or not table:
        raise KeystoreError(f"a v3 keystore needs '{name}', an object")
    return table


def _read_hex_field(fields: dict[str, Any], name: str) -> bytes:
    try:
        return bytes.fromhex(fields[name].removeprefix("0x").removeprefix("0X"))
    except KeyError, AttributeError, ValueError:
        raise KeystoreError(
            f"a v3 keystore needs '{name}', hexadecimal digits"
        ) from None


def _read_integer_field(fields: dict[str, Any], name: str) -> int:
    """Read a positive integer, which some tools write as a float or a string."""
    try:
        number = int(fields[name])
    except KeyError, TypeError, ValueError, OverflowError:
        number = 0
    if number < 1:
        raise KeystoreError(f"a v3 keystore needs '{name}', a whole number above 0")
    return number


def _compute_mac(derived_key: bytes, ciphertext: bytes) -> bytes:
    data = derived_key[16:32] + ciphertext
    return bytes(keccak.new(digest_bits=256, data=data).digest())


def _apply_aes_ctr(derived_key: bytes, nonce: bytes, data: bytes) -> bytes:
    return (
        Cipher(AES(derived_key[:16]), CTR(nonce.rjust(16, b"\0")))
        .encryptor()
        .update(data)
    )


def load_delivery_key(path: Path, private: bool = True) -> ec.EllipticCurvePrivateKey:
    """Load the shop's P-256 private key, which decrypts customers' delivery addresses.

    If the file is missing, a new key is saved there, readable only by its owner. The
    addresses cannot be recovered without this key.

    Raises UnreadableInputError if the file is invalid, and OSError if it cannot be
    written. Raises ExposedSecretError if `private` is true and other users can access
    the file.
    """
    if not path.exists():
        new_key = ec.generate_private_key(ec.SECP256R1())
        pem = new_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        write_private_file(path, pem)
        return new_key
    pem = decode_text(read_bytes(path, private=private), str(path)).strip().encode()
    try:
        key = load_pem_private_key(pem, password=None)
    except ValueError, TypeError:
        key = None
    if not isinstance(key, ec.EllipticCurvePrivateKey) or key.curve.name != "secp256r1":
        raise UnreadableInputError(f"{path} holds no P-256 private key in PEM")
    return key


def uncompressed_public_key(key: ec.EllipticCurvePublicKey) -> bytes:
    """Serialize a shop's public key as an uncompressed point of 65 bytes."""
    return key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
