"""The directory that holds a shop's backups. Only its owner may enter it.

    backup.json   the index, which says what the directory must contain
    keys/         the shop's passwords and delivery keys
    1/base        a base backup
    1/wal         the WAL from then on, through all failovers

A numbered directory is a generation. Each can be restored without the others, to any
moment of its span. One that the index does not list is unfinished or has expired.
"""

import hashlib
import json
import os
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from chandlery.central_baseline.config import read_json_object
from chandlery.central_baseline.delivery_keys import key_files
from chandlery.central_baseline.errors import StorageError, UnsafeOperationError
from chandlery.common.documents import write_json
from chandlery.common.durable_files import PRIVATE_MODE, make_folder, write_durably

FORMAT_VERSION = 1
INDEX_FILE = "backup.json"
SECRETS_FILE = "secrets.json"
DAY_S = 86_400
ANOTHER_SHOP = (
    "{} holds the backup of another shop or database. Bring that one back with "
    "`chandlery central restore`, or choose another directory with --backup"
)


@dataclass
class Generation:
    """A base backup and its WAL, which cover the Unix times `from_s` to `until_s`."""

    number: int
    # Every restore begins a new lineage, which must not extend an earlier one's WAL.
    lineage: str
    from_s: float = 0.0
    until_s: float = 0.0
    # The WAL is on disk at least up to this position, which was written at `until_s`.
    timeline: int = 0
    lsn: int = 0


@dataclass
class Archive:
    """A backup directory and its index."""

    folder: Path
    topology: str
    # The directory of the shop, or "" if it runs in containers.
    shop: str
    system_id: str = ""
    keep_days: float = 0.0
    # The SHA-256 of each of the shop's key files, by its name.
    keys: dict[str, str] = field(default_factory=dict)
    generations: list[Generation] = field(default_factory=list)

    @classmethod
    def load(cls, folder: Path) -> Archive:
        """Read the index. Raises StorageError."""
        path = folder / INDEX_FILE
        if not path.exists():
            raise StorageError(f"{folder} holds no backup: it has no {INDEX_FILE}")
        index = read_json_object(path)
        if index.pop("format", None) != FORMAT_VERSION:
            raise StorageError(f"{path} is damaged, or needs a newer chandlery")
        try:
            generations = [Generation(**entry) for entry in index.pop("generations")]
            return cls(folder, generations=generations, **index)
        except (KeyError, TypeError) as error:
            raise StorageError(f"{path} is damaged: {error}") from None

    @classmethod
    def claim(cls, folder: Path, topology: str, shop: str) -> Archive:
        """Open a backup directory, or begin one in an empty or missing directory."""
        make_folder(folder, 0o700)
        names = set(os.listdir(folder)) - {"lost+found", f".{INDEX_FILE}.new"}
        if names and INDEX_FILE not in names:
            raise UnsafeOperationError(
                f"{folder} is not empty and holds no backup; choose another directory "
                "with --backup"
            )
        folder.chmod(0o700)
        if not names:
            cls(folder, topology, shop).save()
        return cls.load(folder)

    def save(self) -> None:
        index = {"format": FORMAT_VERSION, **asdict(self)}
        del index["folder"]
        write_json(self.folder / INDEX_FILE, index)

    def base_of(self, generation: Generation) -> Path:
        return self.folder / str(generation.number) / "base"

    def wal_of(self, generation: Generation) -> Path:
        return self.folder / str(generation.number) / "wal"

    def is_present(self, generation: Generation) -> bool:
        """Return False if a listed generation has been deleted or unmounted."""
        manifest = self.base_of(generation) / "backup_manifest"
        return manifest.exists() and self.wal_of(generation).exists()

    def store_keys(self, source: Path) -> None:
        """Copy the key files of a shop's directory. None is ever overwritten, so the
        saved index stays valid until the next `save`.
        """
        others = (source / SECRETS_FILE, source / "moved.json")
        self.keys = {}
        for path in filter(Path.exists, sorted({*key_files(source), *others})):
            content = path.read_bytes()
            self.keys[path.name] = hashlib.sha256(content).hexdigest()
            copy = self._key_path(path.name)
            if not copy.exists() or copy.read_bytes() != content:
                copy.parent.mkdir(0o700, exist_ok=True)  # A lost parent is an error.
                write_durably(copy, content, PRIVATE_MODE)

    def read_keys(self) -> dict[str, bytes]:
        """Return the key files by name. Raises StorageError and OSError."""
        contents = {name: self._key_path(name).read_bytes() for name in self.keys}
        for name, content in contents.items():
            if hashlib.sha256(content).hexdigest() != self.keys[name]:
                raise StorageError(f"{self._key_path(name)} is damaged")
        return contents

    def superuser_password(self) -> str:
        """Return the secret by which a shop is recognized. Raises like `read_keys`."""
        secrets = json.loads(self.read_keys().get(SECRETS_FILE, "{}"))
        return str(secrets.get("rung", secrets).get("superuser"))  # Manifests nest it.

    def _key_path(self, name: str) -> Path:
        return self.folder / "keys" / f"{self.keys[name][:16]}-{name}"

    def expire(self, oldest_needed_s: float) -> None:
        """Forget the generations that no restore to this time or later needs."""
        while self.generations[1:] and self.generations[1].from_s <= oldest_needed_s:
            del self.generations[0]

    def unlisted_folders(self) -> list[Path]:
        listed = {str(generation.number) for generation in self.generations}
        paths = self.folder.iterdir()
        return [one for one in paths if one.name.isdecimal() and one.name not in listed]

    def describe_spans(self) -> str:
        return ", ".join(
            f"{format_time(generation.from_s)} to {format_time(generation.until_s)}"
            for generation in self.generations
        )


def format_time(unix_s: float) -> str:
    """Return a time as `restore --time` and PostgreSQL accept it."""
    return datetime.fromtimestamp(unix_s, UTC).isoformat(timespec="microseconds")
