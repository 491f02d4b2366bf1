"""The directory that holds a shop's backups. Only its owner may enter it.

    backup.json        the index, which says what the directory must contain
    backup-copy.json   the same, in case that file is damaged
    keys/              every version of the shop's passwords, keys and record
    1/base             a base backup
    1/wal              the WAL from then on, through all failovers

A numbered directory is a generation. One that the index does not list is unfinished.
Nothing is deleted but those and the generations that have expired.
"""

import hashlib
import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field, fields, is_dataclass
from datetime import UTC, datetime
from itertools import groupby
from pathlib import Path
from typing import Any, get_args, get_origin

from chandlery.central_baseline.config import read_json_object
from chandlery.central_baseline.delivery_keys import key_files
from chandlery.central_baseline.errors import StorageError, UnsafeOperationError
from chandlery.central_baseline.record import (
    RECORD_FILE,
    SECRETS_FILE,
    identity_from_secrets,
)
from chandlery.common.documents import write_json
from chandlery.common.durable_files import PRIVATE_MODE, make_folder, write_durably

FORMAT_VERSION = 2
INDEX_FILES = ("backup.json", "backup-copy.json")
MOVED_FILE = "moved.json"
DAY_S = 86_400
SEGMENT_BYTES = 16 * 2**20
TIMELINE_DIGITS = 8
COMMIT_PATTERN = re.compile(r"lsn: (\S+), .* desc: COMMIT (\S+ \S+) UTC")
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
    # Whether the WAL of the previous generation leads into this one's.
    continues: bool = False
    from_s: float = 0.0
    until_s: float = 0.0
    # The WAL is on disk at least up to this position, which was written at `until_s`.
    timeline: int = 0
    lsn: int = 0
    # If the database has stopped since, this is the position of its last commit.
    stopped_lsn: int = 0
    # A restore has found that the shop committed nothing from then until this time.
    idle_until_s: float = 0.0

    @property
    def segment(self) -> str:
        """The name of the WAL file in which `lsn` ends."""
        high, low = divmod((self.lsn - 1) // SEGMENT_BYTES, 2**32 // SEGMENT_BYTES)
        return f"{self.timeline:08X}{high:08X}{low:08X}"


@dataclass
class KeySet:
    """The SHA-256 of each of the shop's key files, by name, from a Unix time on."""

    from_s: float
    digests: dict[str, str]


@dataclass
class Archive:
    """A backup directory and its index."""

    folder: Path
    topology: str
    # The only writer is the shop in this directory, which is "" for containers. A copy
    # that has missed one of its starts has a lower `start_count`.
    shop: str
    start_count: int = 0
    identity: str = ""
    system_id: str = ""
    keep_days: float = 0.0
    keys: list[KeySet] = field(default_factory=list)
    generations: list[Generation] = field(default_factory=list)

    @classmethod
    def load(cls, folder: Path) -> Archive:
        """Read the copy of the index that fits the files best. Raises StorageError."""
        copies: list[Archive] = []
        errors = []
        for path in filter(Path.exists, (folder / name for name in INDEX_FILES)):
            try:
                index = _upgrade(read_json_object(path), folder)
                copies.append(_parse(cls, index | {"folder": folder}))
            except (StorageError, OSError, LookupError, TypeError, ValueError) as error:
                errors.append(f"{path} cannot be used: {error}")
        if not copies:
            raise StorageError(
                "; ".join(errors) or f"{folder} holds no backup: it has no backup.json"
            )
        return min(copies, key=cls._count_missing)

    @classmethod
    def claim(cls, folder: Path, topology: str, shop: str) -> Archive:
        """Open a backup directory, or begin one in an empty or missing directory."""
        make_folder(folder, 0o700)
        names = set(os.listdir(folder)) - {"lost+found", f".{INDEX_FILES[0]}.new"}
        if names and names.isdisjoint(INDEX_FILES):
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
        for name in INDEX_FILES:
            write_json(self.folder / name, index)

    def folder_of(self, generation: Generation) -> Path:
        return self.folder / str(generation.number)

    def base_of(self, generation: Generation) -> Path:
        return self.folder_of(generation) / "base"

    def wal_of(self, generation: Generation) -> Path:
        return self.folder_of(generation) / "wal"

    def is_present(self, generation: Generation) -> bool:
        """Return False if a listed generation has been deleted or unmounted."""
        manifest = self.base_of(generation) / "backup_manifest"
        return manifest.exists() and self.wal_of(generation).exists()

    def _count_missing(self) -> int:
        keys = (item for key_set in self.keys for item in key_set.digests.items())
        paths = [*map(self.folder_of, self.generations)]
        paths += (_key_path(self.folder, name, digest) for name, digest in keys)
        return sum(not path.exists() for path in paths)

    def history_of(self, time_s: float | None) -> list[Generation]:
        """Return the generations whose unbroken WAL has a time, or the latest moment.
        Raises StorageError if there are none.
        """
        history: list[Generation] = []
        for generation in self.generations:
            if history and generation.continues:
                history.append(generation)
            elif time_s is None or generation.from_s <= time_s:
                history = [generation]
            elif history:
                break
            else:
                earliest = format_time(generation.from_s)
                raise StorageError(f"the backup's earliest moment is {earliest}")
        if not history:
            raise StorageError("the backup has no base backup yet")
        return history

    def wal_files(self, generations: Sequence[Generation]) -> dict[str, Path]:
        """Return the segments and timeline histories by PostgreSQL's names for them. Of
        two copies, this takes the earlier complete one, or else the later partial one.
        """
        paths = [
            path
            for generation in generations
            for path in self.wal_of(generation).glob("[0-9A-F]*")
        ]
        partial = {path.stem: path for path in paths if path.suffix == ".partial"}
        complete = (one for one in reversed(paths) if one.suffix in ("", ".history"))
        return partial | {path.name: path for path in complete}

    def store_keys(self, source: Path) -> None:
        """Add the key files of a shop's directory. A key that has disappeared there is
        kept, and none is overwritten, so the saved index stays valid.
        """
        earlier = self.keys[-1].digests if self.keys else {}
        digests = dict(earlier)
        if (source / SECRETS_FILE).exists():
            digests.pop(MOVED_FILE, None)  # The shop sells again if this file is gone.
        others = (source / name for name in (SECRETS_FILE, RECORD_FILE, MOVED_FILE))
        for path in filter(Path.exists, sorted({*key_files(source), *others})):
            content = path.read_bytes()
            digests[path.name] = hashlib.sha256(content).hexdigest()
            copy = _key_path(self.folder, path.name, digests[path.name])
            if not copy.exists() or copy.read_bytes() != content:
                copy.parent.mkdir(0o700, exist_ok=True)  # A lost parent is an error.
                write_durably(copy, content, PRIVATE_MODE)
        if digests != earlier:
            self.keys.append(KeySet(time.time(), digests))

    def read_keys(self, time_s: float | None = None) -> dict[str, bytes]:
        """Return the key files of a time by name, with the latest record. Every other
        delivery key is added as an earlier key, because a change is noticed only after
        it has happened. Raises StorageError and OSError.
        """
        sets = [one for one in self.keys if time_s is None or one.from_s <= time_s]
        files = {}
        for key_set in (sets or self.keys[:1])[-1:]:
            files = {name: (name, digest) for name, digest in key_set.digests.items()}
        for name, digest in (item for one in self.keys for item in one.digests.items()):
            if name == RECORD_FILE:
                files[name] = name, digest
            elif name.endswith(".pem") and all(digest != d for _, d in files.values()):
                files[f"delivery-{digest[:12]}.pem"] = name, digest
        return {name: _read_key(self.folder, *key) for name, key in files.items()}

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


def _key_path(folder: Path, name: str, digest: str) -> Path:
    return folder / "keys" / f"{digest[:16]}-{name}"


def _read_key(folder: Path, name: str, digest: str) -> bytes:
    content = _key_path(folder, name, digest).read_bytes()
    if hashlib.sha256(content).hexdigest() != digest:
        raise StorageError(f"{_key_path(folder, name, digest)} is damaged")
    return content


def _upgrade(index: dict[str, Any], folder: Path) -> dict[str, Any]:
    """Return the fields of an index in today's format."""
    version = index.pop("format")
    if version == 1:
        keys = dict(index["keys"])
        index |= {"start_count": 0, "identity": "", "keys": []}
        if SECRETS_FILE in keys:
            secrets = json.loads(_read_key(folder, SECRETS_FILE, keys[SECRETS_FILE]))
            index["identity"] = identity_from_secrets(secrets)
            index["keys"] = [{"from_s": 0.0, "digests": keys}]
        lineage = None
        for entry in index["generations"]:
            entry |= {"stopped_lsn": 0, "idle_until_s": 0.0}
            entry["continues"], lineage = entry["lineage"] == lineage, entry["lineage"]
    elif version != FORMAT_VERSION:
        raise ValueError("it is damaged, or needs a newer chandlery")
    return index


def _parse(kind: Any, value: Any) -> Any:
    """Return a JSON value as the annotated type. Raises TypeError and KeyError."""
    expected = dict if is_dataclass(kind) else get_origin(kind) or kind
    accepted: Any = (int, float) if kind is float else expected
    if not isinstance(value, accepted):
        raise TypeError(f"it has a {type(value).__name__} for a {expected.__name__}")
    if isinstance(kind, type) and is_dataclass(kind):
        return kind(*(_parse(one.type, value[one.name]) for one in fields(kind)))
    if expected is list:
        return [_parse(get_args(kind)[0], item) for item in value]
    if expected is dict:
        return {name: _parse(get_args(kind)[1], item) for name, item in value.items()}
    return value


def copy_wal_file(source: Path, target: Path) -> None:
    """Copy one of `wal_files`. A running archiver may have completed it meanwhile."""
    try:
        shutil.copyfile(source, target)
    except FileNotFoundError:
        shutil.copyfile(source.with_suffix(""), target)


def read_wal(bin_dir: Path, files: dict[str, Path], *options: str) -> Iterator[str]:
    """Yield pg_waldump's lines for `wal_files`, with times in UTC. Each timeline is
    read up to its first invalid record, which is how every WAL ends.
    """
    segments = sorted(name for name in files if "." not in name)
    with tempfile.TemporaryDirectory() as links:
        for name in segments:
            if files[name].suffix:
                copy_wal_file(files[name], Path(links, name))
            else:
                Path(links, name).symlink_to(files[name])
        for _, group in groupby(segments, lambda name: name[:TIMELINE_DIGITS]):
            names = list(group)
            with subprocess.Popen(
                [bin_dir / "pg_waldump", f"-p{links}", *options, names[0], names[-1]],
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                env={"TZ": "UTC"},
                text=True,
                errors="replace",
            ) as process:
                yield from process.stdout or ()


def find_last_commit(
    bin_dir: Path, files: dict[str, Path], generation: Generation
) -> tuple[int, float]:
    """Return a position in the last commit of some WAL files, and its Unix time. The
    search begins near the end of a generation, and gives zeros if it finds none.
    """
    later = {name: path for name, path in files.items() if name >= generation.segment}
    lines = read_wal(bin_dir, later, "--rmgr=Transaction")
    for commit in deque(filter(None, map(COMMIT_PATTERN.search, lines)), maxlen=1):
        time_s = datetime.fromisoformat(f"{commit[2]}Z").timestamp()
        return parse_lsn(commit[1]) + 1, time_s
    return 0, 0.0


def parse_lsn(text: str) -> int:
    """Return the number of a WAL position such as 0/3000148."""
    high, low = text.split("/")
    return int(high, 16) << 32 | int(low, 16)


def format_time(unix_s: float) -> str:
    """Return a local time with its offset, as --time and PostgreSQL accept it."""
    moment = datetime.fromtimestamp(unix_s, UTC).astimezone()
    return moment.isoformat(timespec="microseconds")
