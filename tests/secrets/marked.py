"""Recognizable secrets, and valid and corrupted files and strings that contain them."""

import base64
import gzip
import json
import lzma
import zipfile
from collections.abc import Iterable, Iterator
from fnmatch import fnmatch
from io import BytesIO
from pathlib import Path
from urllib.parse import quote

from chandlery.common.keystore import encrypt
from tests.closed_port import CLOSED_PORT

KEY = "9d2f61c07be84a35f8e1b6d4072c95aa3e7f10d68b2c4e5f91a7d3086c5b4e2f"
PASSWORD = "Zq7vKw2mXt9ä€pLr4"
TOKEN = "Tk8Rw3ZyB6Nd5Hc1Qj7Uf2Xe9"
PEM_LINE = "MHcCAQEEIK5vTz8RqWm3YpJ1sXdLhG7uNb2CkVf9EoAi4Pt6Zy0QoAoGCCqGSM49"
MNEMONIC = "legal winner thank year wave sausage worth useful legal winner thank yellow"
SECRETS = (KEY, PASSWORD, TOKEN, PEM_LINE, MNEMONIC)

PEM = f"-----BEGIN EC PRIVATE KEY-----\n{PEM_LINE}\n-----END EC PRIVATE KEY-----\n"
ROWS = [
    {"name": "André", "private_key": f"0x{KEY}", "password": PASSWORD},
    {"name": "Bea", "private_key": KEY, "token": TOKEN},
]
MISPLACED = {
    "version": 3,
    "schema": 1,
    "format": TOKEN,
    "config": {"qbft": TOKEN, "chainId": TOKEN},
    "crypto": {"cipher": KEY, "kdf": PASSWORD, "kdfparams": {"n": TOKEN}},
    "private_keys": [[KEY]],
    "accounts": {KEY: {PASSWORD: TOKEN}},
    "endpoints": [{"url": f"https://me:{TOKEN}@[node.example/{KEY}"}],
    "token": {TOKEN: KEY},
    "urls": TOKEN,
    "rung": [TOKEN],
    "address": KEY,
    "skus": TOKEN,
    KEY: PASSWORD,
}
FILES: dict[str, bytes] = {
    "right": json.dumps(ROWS).encode(),
    "old code page": json.dumps(ROWS, ensure_ascii=False, indent=1)
    .replace("€", "")
    .encode("cp1252"),
    "cut off": json.dumps(ROWS).encode()[:-20],
    "misplaced": json.dumps(MISPLACED).encode(),
    "a secret as a name": json.dumps({KEY: 1, TOKEN: {PASSWORD: 2}}).encode(),
    "a bare secret": f'"{KEY}zz {TOKEN}"'.encode(),
    "digits with a slip": f"0x{KEY}0\n".encode(),
    "settings": f'[rpc]\ntoken = ["{TOKEN}"]\n[p2p]\nhost = "{PASSWORD}'.encode(),
    "wrong settings": f'name = "{TOKEN}"\n[rpc]\ntoken = ["{KEY}"]'.encode(),
    "a key in PEM": PEM.encode(),
}
TEXTS = {
    "a password": PASSWORD,
    "a key": f"0x{KEY}",
    "a URL": f"http://me:{TOKEN}@{CLOSED_PORT}/v3/{KEY}?key={TOKEN}",
    "a URL with a slip": f"http://me:{TOKEN}/{KEY}@{CLOSED_PORT}",
    "a URL without a port": f"http://me:{TOKEN}@127.0.0.1:{KEY}",
    "a URL without a scheme": f"me:{TOKEN}@{CLOSED_PORT}/{KEY}",
    "a connection string": f"postgresql://me:{TOKEN}@{CLOSED_PORT}/shop?password={KEY}",
    "words": MNEMONIC,
}
# These are all the files that a chandlery directory may contain, at any depth.
NAMES = (
    *("accounts.json", "admin.json", "delivery.pem", "descriptor.json", "genesis.json"),
    *("key.json", "manifest.json", "node.toml", "password", "ports.json", "rung.json"),
    *("scenario.toml", "secrets.json", "shop.json", "run/settings.json", "VERSION"),
    *("tls/key.pem", "tls/cert.pem", "targets/single/target.json", "cost.json"),
    "record.json",
)


def private(path: Path, data: bytes) -> Path:
    """Write a file that only its owner can read."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch(mode=0o600)
    path.write_bytes(data)
    return path


def folder(path: Path, data: bytes) -> Path:
    """Create a directory, with a node subdirectory, in which every known file holds
    `data`.
    """
    for name in NAMES:
        private(path / name, data)
        private(path / "node1" / name, data)
    return path


def keystore(password: str = PASSWORD) -> bytes:
    """Return a valid key file."""
    return json.dumps(encrypt(bytes.fromhex(KEY), bytes(20), password, 2)).encode()


# The functions below find a secret, or a part of one, in any encoding.

PART = 12  # characters; shorter matches could be chance


def forms(secret: str) -> Iterator[bytes]:
    """Yield the secret's encodings: plain, escaped, hex, and base64 at any offset."""
    raw = secret.encode()
    yield raw
    yield secret.encode("cp1252", "ignore")
    yield secret.encode("ascii", "backslashreplace")
    yield repr(raw).encode()
    yield quote(secret).encode()
    for data in (raw, _bytes_of(secret)):
        yield data.hex().encode()
        yield data
        for offset in range(3):
            for encode in (base64.b64encode, base64.urlsafe_b64encode):
                # The first and last characters depend on the surrounding bytes.
                yield encode(bytes(offset) + data)[4:-4]


def _bytes_of(secret: str) -> bytes:
    try:
        return bytes.fromhex(secret)
    except ValueError:
        return secret.encode()


def parts_of(secrets: Iterable[str], step: int = 4) -> dict[bytes, str]:
    """Return the fragments to search for, each mapped to its secret."""
    return {
        form[at : at + PART].lower(): secret
        for secret in secrets
        for form in forms(secret)
        for at in range(0, len(form) - PART + 1, step)
    }


PARTS = parts_of(SECRETS)
# Large files are searched for one fragment per encoding, as they hold secrets whole.
FEW_PARTS = parts_of(SECRETS, step=1_000)
LARGE = 200_000


def found_in(data: bytes, parts: dict[bytes, str] | None = None) -> set[str]:
    """Return the secrets that occur in the data, which may be compressed."""
    known = parts or (PARTS if len(data) < LARGE else FEW_PARTS)
    text = data.lower()
    found = {secret for part, secret in known.items() if part in text}
    for inner in _unpacked(data):
        found |= found_in(inner, parts)
    return found


def _unpacked(data: bytes) -> Iterator[bytes]:
    if data.startswith(b"\x1f\x8b"):
        yield gzip.decompress(data)
    elif data.startswith(b"\xfd7zXZ\0"):
        yield lzma.decompress(data)
    elif data.startswith(b"PK\x03\x04"):
        with zipfile.ZipFile(BytesIO(data)) as packed:
            yield from (packed.read(name) for name in packed.namelist())


def files_below(root: Path) -> Iterator[Path]:
    """Yield all regular files at or below `root`, skipping symlinks."""
    for path in (root, *sorted(root.rglob("*"))):
        if path.is_file() and not path.is_symlink():
            yield path


# These files are meant to hold a secret, each for the reason given.

MEANT = {
    "settings.json": "the daemon of a rung is told the database's address by it",
    "secrets.json": "a rung's passwords",
    "record.json": "a shop remembers its --database-dsn, in a private file",
    "admin.json": "for those who provision and audit a rung",
    "secrets.yaml": "a rung's passwords for Kubernetes",
    "delivery*.pem": "opens the delivery addresses of customers",
    "key.json": "a key file: the key is encrypted",
    "password": "opens the key file beside it",
    "key.pem": "of a node's TLS certificate",
    "patroni.json": "what a database node logs in with at the others",
    "pgpass": "the same for PostgreSQL",
    "*-web?.json": "what an app server logs in with",
    "accounts.json": "keys of a local network's accounts for demonstration",
}
FOLDERS = {"secrets": "a rung's passwords for containers, which are other users"}


def is_meant(path: Path) -> bool:
    """Return whether the file may hold secrets, asserting that it is then private."""
    for folder in path.parents:
        if folder.name in FOLDERS:
            assert folder.stat().st_mode & 0o077 == 0, folder
            return True
    if any(fnmatch(path.name, name) for name in MEANT):
        assert path.stat().st_mode & 0o077 == 0, path
        return True
    return False


def told_by(folder: Path, parts: dict[bytes, str] | None = None) -> list[Path]:
    """Return the files that contain a secret but should not."""
    return [
        path
        for path in files_below(folder)
        if found_in(path.read_bytes(), parts) and not is_meant(path)
    ]
