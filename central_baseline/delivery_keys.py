"""The keys that decrypt delivery addresses: the only shop data outside the database.

`delivery.pem` in a shop's directory is the key for new addresses. Files named
`delivery-*.pem` beside it are earlier keys, which open the addresses of their time. No
key is ever overwritten unless such a file holds it.
"""

import hashlib
from pathlib import Path
from shlex import quote

from chandlery.central_baseline.errors import StorageError, UnsafeOperationError
from chandlery.common.documents import UnreadableInputError, read_json
from chandlery.common.durable_files import PRIVATE_MODE, write_durably
from chandlery.common.keystore import load_delivery_key, uncompressed_public_key
from chandlery.common.user_files import write_private_file

KEY_FILE = "delivery.pem"
KEY_FILE_PATTERN = "delivery*.pem"


def public_key_for_delivery_addresses(folder: Path) -> str:
    """Return the public key with which the storefront encrypts delivery addresses.

    A new shop gets a new key. Raises StorageError if a shop has lost its key.
    """
    path = folder / KEY_FILE
    if not path.exists() and _has_had_shop(folder):
        raise StorageError(
            f"{path} is missing, and only it opens the customers' saved addresses. "
            "Restore it from your backup. To give up those addresses, create a new key "
            "with `openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 "
            f"-out {quote(str(path))}`, and ask the customers to enter them again"
        )
    try:
        key = load_delivery_key(path, private=False)
    except UnreadableInputError as error:
        raise StorageError(
            f"{error}: restore the shop's delivery key to this path"
        ) from None
    except OSError as error:
        raise StorageError(f"{path} cannot be written: {error.strerror}") from error
    return "0x" + uncompressed_public_key(key.public_key()).hex()


def _has_had_shop(folder: Path) -> bool:
    """A user's service has a descriptor too, but no key."""
    admin = folder / "admin.json"
    is_service = admin.exists() and "service" in read_json(admin)
    return (folder / "descriptor.json").exists() and not is_service


def key_files(folder: Path) -> set[Path]:
    """Return the paths of the current key and of all earlier keys in a directory."""
    return set(folder.glob(KEY_FILE_PATTERN))


class KeyTransfer:
    """Gives one shop's keys to another shop, which keeps its own as earlier keys."""

    def __init__(self, source: Path, target: Path) -> None:
        """Read the keys. Raises UnsafeOperationError if the source has none, and
        StorageError if one is unreadable.
        """
        if not (source / KEY_FILE).exists():
            raise UnsafeOperationError(
                f"{source / KEY_FILE} is missing, and the copied addresses would be "
                "unreadable without it: put the shop's delivery key back"
            )
        public_key_for_delivery_addresses(source)
        self._path = target / KEY_FILE
        self._added_files: list[Path] = []
        try:
            self._new_key = (source / KEY_FILE).read_bytes()
            self._old_key = self._path.read_bytes() if self._path.exists() else None
            keys = {path.read_bytes() for path in key_files(source)}
        except OSError as error:
            raise StorageError(f"{error.filename}: {error.strerror}") from None
        self._earlier_keys = {key for key in (*keys, self._old_key) if key}
        self._earlier_keys.discard(self._new_key)

    def apply(self) -> None:
        """Store the keys durably in the target's directory. Raises OSError."""
        present = {
            path.read_bytes() for path in key_files(self._path.parent) - {self._path}
        }
        for key in self._earlier_keys - present:
            digest = hashlib.sha256(key).hexdigest()[:12]
            path = self._path.with_name(f"delivery-{digest}.pem")
            write_private_file(path, key)
            self._added_files.append(path)
        self._set_current_key(self._new_key)

    def undo(self) -> None:
        """Restore the target's own key, and remove the added ones. Raises OSError."""
        if self._old_key is None:
            self._path.unlink(missing_ok=True)
        else:
            self._set_current_key(self._old_key)
        for path in self._added_files:
            path.unlink()

    def _set_current_key(self, key: bytes) -> None:
        write_durably(self._path, key, PRIVATE_MODE)
