"""A node's key on disk: Web3 Secret Storage v3 (scrypt), readable only by its owner.

The node refuses to start if other users can read its key file or password file. The
password comes from the environment variable CHANDLERY_PASSWORD or from the file
`password` next to the key.
"""

import json
import secrets
from collections.abc import Iterator
from pathlib import Path

from chandlery.common.documents import UnreadableInputError, parse_json, read_bytes
from chandlery.common.durable_files import write_durably
from chandlery.common.keystore import encrypt, read_private_key
from chandlery.common.passwords import PASSWORD_ENV_VAR as PASSWORD_VARIABLE
from chandlery.common.passwords import password_from_environment, password_from_file
from chandlery.common.user_files import back_up_file, write_private_file
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address, address_from_bytes

# The two scrypt cost parameters for encrypting keys. The light one (8 MiB) lets the
# nodes of a local network start within a second. `chandlery keys new` uses the strong
# one, for keys that control funds.
LIGHT_SCRYPT_N = 8_192
STRONG_SCRYPT_N = 262_144
KEY_FILE = "key.json"
PASSWORD_FILE = "password"
UNUSED_KEY_MARKER_FILE = ".unused-key"
"""A marker with the address of a newly generated key. It exists until the node gets its
first safety log.
"""


class KeyFileError(Exception):
    """The key cannot be used; the message gives the cause and the remedy."""

    exit_code = 3


def save_key(path: Path, key: PrivateKey, password: str, n: int) -> None:
    """Write the key as a v3 keystore. Raises FileExistsError."""
    keystore = encrypt(key.secret, key.address, password, n)
    write_private_file(path, json.dumps(keystore, indent=1).encode() + b"\n")


def create_node_key(
    directory: Path, n: int = LIGHT_SCRYPT_N, key: PrivateKey | None = None
) -> PrivateKey:
    """Write an encrypted key and its random password file to a node directory. A new
    key is generated unless `key` is given.
    """
    if key is None:
        key = PrivateKey.generate()
        write_durably(directory / UNUSED_KEY_MARKER_FILE, key.address.hex())
    if (directory / PASSWORD_FILE).exists() and not (directory / KEY_FILE).exists():
        # The password is from an interrupted attempt, or opens a key that was moved.
        back_up_file(directory / PASSWORD_FILE)
        (directory / PASSWORD_FILE).unlink()
    password = secrets.token_urlsafe(24)
    write_private_file(directory / PASSWORD_FILE, password.encode() + b"\n")
    save_key(directory / KEY_FILE, key, password, n)
    return key


def is_key_unused(directory: Path) -> bool:
    """Return whether the node's key was generated here and was never able to sign."""
    marker = directory / UNUSED_KEY_MARKER_FILE
    return (
        marker.exists() and marker.read_text() == read_node_key_address(directory).hex()
    )


def load_node_key(directory: Path) -> PrivateKey:
    """Load the key of a node directory. Raises KeyFileError."""
    path = directory / KEY_FILE
    _require_file(path)
    try:
        return load_key(path, directory / PASSWORD_FILE)
    except KeyFileError as error:
        raise KeyFileError(
            f"{error}; where {KEY_FILE} or {PASSWORD_FILE} is damaged, restore both "
            "from your copy"
        ) from None


def read_node_key_address(directory: Path) -> Address:
    """Return the node's address from its key file, normally without decrypting the key.
    The key is decrypted only if the file has no `address` field, which some other tools
    omit. Raises KeyFileError.
    """
    path = directory / KEY_FILE
    _require_file(path)
    try:
        stored_address = parse_json(read_bytes(path, private=True), str(path))[
            "address"
        ]
        return address_from_bytes(bytes.fromhex(stored_address.removeprefix("0x")))
    except ValueError, KeyError, TypeError, AttributeError:
        return load_node_key(directory).address


def load_key(path: Path, password_path: Path | None = None) -> PrivateKey:
    """Load and decrypt a key file. Raises KeyFileError."""

    def passwords() -> Iterator[bytes]:
        env_password = password_from_environment()
        yield from env_password or ()
        # Try the password file even if the environment variable is set. The variable
        # may hold the password of another node's key.
        if password_path is not None and password_path.exists():
            yield from password_from_file(password_path)
        elif env_password is None:
            raise KeyFileError(f"no password for {path}: set {PASSWORD_VARIABLE}")

    _require_file(path)
    try:
        return PrivateKey(read_private_key(path, passwords))
    except UnreadableInputError as error:
        raise KeyFileError(str(error)) from None


def _require_file(path: Path) -> None:
    if not path.exists():
        raise KeyFileError(
            f"{path} is missing: restore it from your copy, or make a new node with "
            "`chandlery init`"
        )
