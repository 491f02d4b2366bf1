"""A node's key on disk: Web3 Secret Storage v3 (scrypt), readable only by its owner.

A key or password file that others can read is refused, and the node does not start. The
password comes from CHANDLERY_PASSWORD or from the file `password` next to the key.
"""

import json
import os
import secrets
from collections.abc import Iterator
from pathlib import Path

from chandlery.common.documents import Unreadable, parse_json, read_bytes
from chandlery.common.keystore import encrypt, read_key
from chandlery.common.passwords import VARIABLE as PASSWORD_VARIABLE
from chandlery.common.passwords import from_environment, from_file
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address, address

# The light scrypt cost (8 MiB) lets the nodes of a local network start in a second.
# `chandlery keys new` uses the standard cost, for keys that protect value.
LIGHT_SCRYPT_N = 8_192
STRONG_SCRYPT_N = 262_144
KEY_FILE = "key.json"
PASSWORD_FILE = "password"


class KeyFileError(Exception):
    """The key cannot be used; the message gives the cause and the remedy."""

    exit_code = 3


def write_private(path: Path, content: bytes) -> None:
    """Create a file that only its owner can read; an existing one is not replaced."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
    with os.fdopen(os.open(path, flags, 0o600), "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def save_key(path: Path, key: PrivateKey, password: str, n: int) -> None:
    """Write the key as a v3 keystore. Raises FileExistsError."""
    keystore = encrypt(key.secret, key.address, password, n)
    write_private(path, json.dumps(keystore, indent=1).encode() + b"\n")


def create_node_key(
    directory: Path, n: int = LIGHT_SCRYPT_N, key: PrivateKey | None = None
) -> PrivateKey:
    """Write a new key, or a given one, and its password file to a node directory."""
    key = key or PrivateKey.generate()
    password = secrets.token_urlsafe(24)
    write_private(directory / PASSWORD_FILE, password.encode() + b"\n")
    save_key(directory / KEY_FILE, key, password, n)
    return key


def load_node_key(directory: Path) -> PrivateKey:
    """Load the key of a node directory. Raises KeyFileError."""
    path = directory / KEY_FILE
    _must_exist(path)
    try:
        return load_key(path, directory / PASSWORD_FILE)
    except KeyFileError as error:
        raise KeyFileError(
            f"{error}; where {KEY_FILE} or {PASSWORD_FILE} is damaged, restore both "
            "from your copy"
        ) from None


def node_address(directory: Path) -> Address:
    """Return the address in the key file. The key is only decrypted if the file states
    no address, as in the files of some other tools. Raises KeyFileError.
    """
    path = directory / KEY_FILE
    _must_exist(path)
    try:
        stated = parse_json(read_bytes(path, private=True), str(path))["address"]
        return address(bytes.fromhex(stated.removeprefix("0x")))
    except (ValueError, KeyError, TypeError, AttributeError):
        return load_node_key(directory).address


def load_key(path: Path, password_path: Path | None = None) -> PrivateKey:
    """Load and decrypt a key file. Raises KeyFileError."""

    def passwords() -> Iterator[bytes]:
        given = from_environment()
        yield from given or ()
        # The variable may be for another key, since each node of a network has its own.
        if password_path is not None and password_path.exists():
            yield from from_file(password_path)
        elif given is None:
            raise KeyFileError(f"no password for {path}: set {PASSWORD_VARIABLE}")

    _must_exist(path)
    try:
        return PrivateKey(read_key(path, passwords))
    except Unreadable as error:
        raise KeyFileError(str(error)) from None


def _must_exist(path: Path) -> None:
    if not path.exists():
        raise KeyFileError(
            f"{path} is missing: restore it from your copy, or make a new node with "
            "`chandlery init`"
        )
