"""The directory of one node: its files, its lock, and its format version.

    nodeN/{node.toml, key.json, tls/, safety.log, blocks/, state/, logs/, VERSION, LOCK}

`create` creates it once; nothing else creates a safety log but `recover`. `open` locks
it for the lifetime of the process, refuses formats newer than this program, and
migrates older ones, one version at a time.

Where a validator's log was lost with its disk, a file `returning` lies in its place:
the node follows until it knows from the others what the log cannot have held
(`node.app.restarts`).

A restore builds its files in `blocks.restoring` and commits by renaming that folder to
`blocks.restored`. `open` completes a committed restore that was interrupted.
"""

import fcntl
import os
import pwd
import secrets
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from shlex import quote

from chandlery.node.consensus.safety import SafetyState
from chandlery.node.driver.ports import StorageFailed
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.storage.block_store import (
    BLOCKS_FILE,
    IDENTITY_BYTES,
    SqliteBlockStore,
)
from chandlery.node.storage.safety_log import (
    Binding,
    FileSafetyLog,
    SafetyLogCorrupt,
    scan,
    state_of,
)
from chandlery.node.storage.system import SYSTEM_FILES


def _keep(_: Path) -> None:
    """What is there stays readable beside what is new."""


VERSION = 2
# From version n to n + 1. A migration must be repeatable after a crash. Layout 2 has
# rows of blocks that programs of layout 1 cannot read (`block_encoding`).
MIGRATIONS: Mapping[int, Callable[[Path], None]] = {1: _keep}


SAFETY_LOG = "safety.log"
RETURNING = "returning"
RETURNING_TEXT = (
    "The safety log of this validator was lost. The node follows the chain, and signs\n"
    "again by itself once the others have made blocks without it. Leave this file.\n"
)
STAGING = "blocks.restoring"
COMMITTED = "blocks.restored"
REPLACED = ("blocks", "state")
DISTRUSTED_LOG = f"{SAFETY_LOG}.before-restore"
"""What it lists was signed, but it may lack later signatures."""


class DirectoryInUse(Exception):
    """Another process uses this directory."""

    exit_code = 3


class StateDirectory:
    """An open (locked) node directory; close it last."""

    def __init__(self, path: Path, lock: int) -> None:
        self.path = path
        self._lock = lock

    @classmethod
    def create(
        cls,
        path: Path,
        genesis_hash: Hash32,
        validator: Address,
        is_returning: bool = False,
    ) -> None:
        """Create VERSION, an empty block store and its safety log, durably.

        `is_returning`: the key signed before, and its log is lost. Raises StorageFailed
        if any of the files exists already.
        """
        if (path / "blocks").exists():
            raise StorageFailed(f"{path} is a node's directory already")
        identity = secrets.token_bytes(IDENTITY_BYTES)
        SqliteBlockStore.create(path / "blocks", genesis_hash, identity)
        if is_returning:
            (path / RETURNING).write_text(RETURNING_TEXT)
        else:
            binding = Binding(identity, validator, genesis_hash)
            FileSafetyLog.create(path / SAFETY_LOG, binding)
        for folder in ("state", "logs"):
            (path / folder).mkdir(exist_ok=True)
        _write_version(path, VERSION)

    @classmethod
    def open(
        cls,
        path: Path,
        version: int = VERSION,
        migrations: Mapping[int, Callable[[Path], None]] = MIGRATIONS,
    ) -> "StateDirectory":
        """Lock and migrate. Raises StorageFailed, DirectoryInUse."""
        found = _read_version(path)
        if found > version:
            raise StorageFailed(
                f"{path} was written by a newer version (layout {found}, this program "
                f"reads up to {version}); upgrade chandlery"
            )
        lock = _acquire(path / "LOCK")
        try:
            for step in range(found, version):
                if step not in migrations:
                    raise StorageFailed(f"{path} has layout {step}, too old to migrate")
                migrations[step](path)
                _write_version(path, step + 1)
            _complete_restore(path)
        except BaseException:
            os.close(lock)
            raise
        return cls(path, lock)

    @property
    def state(self) -> Path:
        """The executor's state directory."""
        return self.path / "state"

    @property
    def logs(self) -> Path:
        """The directory for log files."""
        return self.path / "logs"

    def adopt(self, staged: Path, distrust_log: bool) -> None:
        """Replace `blocks` and `state` with those in a `staging_folder`, atomically.
        The former ones are kept as `blocks.replaced` and `state.replaced`."""
        if distrust_log:
            (staged / RETURNING).touch()
        for path in _files(staged):
            _sync(path)
        staged.rename(self.path / COMMITTED)
        SYSTEM_FILES.sync_folder(self.path)
        _complete_restore(self.path)

    def distrust_safety_log(self) -> None:
        """Put the safety log aside; the validator then starts as after losing it."""
        _distrust_safety_log(self.path)

    def signed_before_restore(
        self, genesis_hash: Hash32, validator: Address
    ) -> SafetyState:
        """What the safety log held that a restore put aside, if it is readable."""
        path = self.path / DISTRUSTED_LOG
        with suppress(FileNotFoundError, SafetyLogCorrupt):
            found = scan(path.read_bytes(), str(path))
            owner = found.binding.validator, found.binding.genesis_hash
            if owner == (validator, genesis_hash):
                return state_of(found.payloads)
        return SafetyState()

    def follow_genesis(self, genesis_hash: Hash32, validator: Address) -> None:
        """Take on another genesis file, as long as there is neither a block nor a
        signature. Raises StorageFailed."""
        with closing(SqliteBlockStore(self.path / "blocks")) as store:
            former, identity = store.genesis_hash, store.identity
            if former == genesis_hash or store.head() is not None:
                return
        log = self.path / SAFETY_LOG
        with closing(
            FileSafetyLog(log, Binding(identity, validator, former))
        ) as safety:
            if safety.load() != SafetyState():
                return
        log.unlink()
        shutil.rmtree(self.path / "blocks")
        shutil.rmtree(self.path / "state", ignore_errors=True)
        self.create(self.path, genesis_hash, validator)

    def open_stores(
        self, genesis_hash: Hash32, validator: Address
    ) -> tuple[SqliteBlockStore, FileSafetyLog]:
        """The block store and the safety log of this node; close both.

        Raises StorageFailed (4), SafetyLogCorrupt (3). A missing or foreign safety log
        is not an error: its `refusal` says so, and the node follows without signing.
        """
        store = SqliteBlockStore.open(self.path / "blocks", genesis_hash)
        binding = Binding(store.identity, validator, genesis_hash)
        try:
            return store, FileSafetyLog(self.path / SAFETY_LOG, binding)
        except BaseException:
            store.close()
            raise

    def recover(
        self, genesis_hash: Hash32, validator: Address, above: int | None, stamp: str
    ) -> tuple[int, Path | None]:
        """Create a new safety log that forbids signing up to `above`.

        By default up to the height after the newest stored block, for which the
        validator may have signed. Never below the newest block. The old log is renamed
        with the suffix `stamp`. Signatures that are known from before a restore are
        carried over. Returns the height and the old log's path. Raises StorageFailed.
        """
        path = self.path / SAFETY_LOG
        store = SqliteBlockStore.open(self.path / "blocks", genesis_hash)
        try:
            head = store.head()
            stored = head.height if head else 0
            height = stored + 1 if above is None else max(above, stored)
            kept = path.with_name(f"{path.name}.{stamp}") if path.exists() else None
            if kept is not None:
                path.rename(kept)
            binding = Binding(store.identity, validator, genesis_hash)
            known = self.signed_before_restore(genesis_hash, validator)
            height = max(height, known.sign_above)
            # An empty log forbids nothing, so it gets its name only when complete.
            fresh = path.with_name(f"{path.name}.new")
            fresh.unlink(missing_ok=True)
            FileSafetyLog.create(fresh, binding)
            with closing(FileSafetyLog(fresh, binding)) as log:
                log.forbid(height)
                log.append(known.records if known.height > height else ())
            fresh.replace(path)
            SYSTEM_FILES.sync_folder(self.path)
            (self.path / RETURNING).unlink(missing_ok=True)
        finally:
            store.close()
        return height, kept

    def begin_again(self, genesis_hash: Hash32, validator: Address) -> Path | None:
        """Put the blocks aside and begin with none; returns where they are now.

        The safety log stays, and the store takes on its identity. Where it is lost or
        damaged too, the validator is returning.
        """
        kept = self.path / "blocks.damaged"
        if (self.path / "blocks").exists():
            shutil.rmtree(kept, ignore_errors=True)
            (self.path / "blocks").rename(kept)
        # Ahead of the new blocks; it is computed again with them.
        shutil.rmtree(self.path / "state", ignore_errors=True)
        (self.path / "state").mkdir()
        identity = self._identity_of_log(genesis_hash, validator)
        if identity is None:
            (self.path / RETURNING).write_text(RETURNING_TEXT)
            identity = secrets.token_bytes(IDENTITY_BYTES)
        SqliteBlockStore.create(self.path / "blocks", genesis_hash, identity)
        return kept if kept.exists() else None

    def _identity_of_log(
        self, genesis_hash: Hash32, validator: Address
    ) -> bytes | None:
        """None without a safety log of this validator; another one is put aside."""
        log = self.path / SAFETY_LOG
        try:
            found = scan(log.read_bytes(), str(log)).binding
        except FileNotFoundError:
            return None
        except SafetyLogCorrupt:
            found = None
        if found and (found.validator, found.genesis_hash) == (validator, genesis_hash):
            return found.identity
        log.replace(log.with_name(f"{SAFETY_LOG}.damaged"))
        return None

    def close(self) -> None:
        """Release the lock. What root made meanwhile goes to the folder's owner."""
        give_to_owner(self.path)
        os.close(self._lock)


def is_returning(path: Path) -> bool:
    """Whether a node's safety log is lost, and made anew once that is safe."""
    return (path / RETURNING).exists()


@contextmanager
def staging_folder(directory: Path) -> Iterator[Path]:
    """An empty folder in which to build a restore. It is removed afterwards, along with
    any parents that were created for it and are empty. Raises DirectoryInUse."""
    folder = directory / STAGING
    created = [path for path in folder.parents if not path.exists()]
    folder.mkdir(parents=True, exist_ok=True)
    lock = _acquire(folder / "LOCK")
    try:
        for name in REPLACED:  # left by an interrupted restore
            shutil.rmtree(folder / name, ignore_errors=True)
        (folder / RETURNING).unlink(missing_ok=True)
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)
        os.close(lock)
        with suppress(OSError):
            for path in created:
                path.rmdir()


def _complete_restore(path: Path) -> None:
    """Move a committed restore into place. Every step can be repeated after a crash."""
    committed = path / COMMITTED
    if not committed.exists():
        return
    if (committed / RETURNING).exists():
        _distrust_safety_log(path)
    for name in REPLACED:
        if (committed / name).exists():
            if (path / name).exists():
                aside = path / f"{name}.replaced"
                shutil.rmtree(aside, ignore_errors=True)
                (path / name).rename(aside)
            (committed / name).rename(path / name)
    SYSTEM_FILES.sync_folder(path)
    shutil.rmtree(committed)
    SYSTEM_FILES.sync_folder(path)


def _distrust_safety_log(path: Path) -> None:
    with suppress(FileNotFoundError):
        (path / SAFETY_LOG).replace(path / DISTRUSTED_LOG)
    (path / RETURNING).write_text(RETURNING_TEXT)
    SYSTEM_FILES.sync_folder(path)


def _sync(path: Path) -> None:
    file = os.open(path, os.O_RDONLY)
    try:
        os.fsync(file)
    finally:
        os.close(file)


def check_not_in_use(directory: Path) -> None:
    """Raise DirectoryInUse if a node runs there; changes no file."""
    with suppress(FileNotFoundError):
        os.close(_lock(directory / "LOCK", os.O_RDONLY))


def _acquire(path: Path) -> int:
    lock = _lock(path, os.O_RDWR | os.O_CREAT)
    os.ftruncate(lock, 0)
    os.pwrite(lock, f"{os.getpid()}\n".encode(), 0)
    return lock


def _lock(path: Path, flags: int) -> int:
    lock = os.open(path, flags, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        holder = os.pread(lock, 32, 0).decode(errors="replace").strip()
        os.close(lock)
        raise DirectoryInUse(
            f"{path.parent} is used by process {holder or '?'}; two processes with one "
            "key would contradict each other: stop that one first"
        ) from None
    return lock


def _read_version(path: Path) -> int:
    try:
        text = (path / "VERSION").read_text()
    except FileNotFoundError:
        text = ""
    if not text.strip():
        if (path / "blocks" / BLOCKS_FILE).exists() or (path / STAGING).exists():
            return 1  # the number is lost: every migration may be repeated
        raise StorageFailed(
            f"{path} is not a node's directory (no VERSION); make one with "
            "`chandlery init`"
        )
    try:
        return int(text)
    except ValueError:
        raise StorageFailed(f"{path / 'VERSION'} is not a number") from None


def _write_version(path: Path, version: int) -> None:
    fresh = path / "VERSION.new"
    with fresh.open("w") as file:
        file.write(f"{version}\n")
        file.flush()
        os.fsync(file.fileno())
    os.replace(fresh, path / "VERSION")
    SYSTEM_FILES.sync_folder(path)


HALTED = "HALTED"
MAX_REASON_BYTES = 4_096


class Halted(Exception):
    """The node stopped for safety, and nobody has looked at it yet."""

    exit_code = 3


def halt(directory: Path, reason: str) -> None:
    """Leave a mark in the folder of a node that stopped because going on would be
    unsafe; a full disk keeps nobody from ending.

        halt(directory, reason)     # when it ends
        check_not_halted(directory) # when it starts: raises Halted

    systemd can be told which exit codes not to restart; Docker and Kubernetes start
    every container again, and the node would take part again at once. Who has
    understood why it stopped removes the file.
    """
    at = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
    with suppress(OSError):
        (directory / HALTED).write_text(f"{at}: {reason}\n", encoding="utf-8")


def check_not_halted(directory: Path) -> None:
    """Raises Halted with the reason."""
    path = directory / HALTED
    try:
        said = path.read_bytes()[:MAX_REASON_BYTES].decode(errors="replace").strip()
    except FileNotFoundError:
        return
    raise Halted(
        f"this node stopped because going on would be unsafe ({said}). When you know "
        f"why, and it is mended, remove {path} and start again"
    )


READ_ONLY = ("node.toml", "genesis.json", "key.json", "password", "shop.json", "tls")
"""What a node reads; its operator may keep these for somebody else."""
WRITTEN = (
    *("LOCK", "VERSION", SAFETY_LOG, RETURNING, "blocks", "state"),
    *("pool.journal", "known_nodes"),
)
"""What it writes, also as NAME.new. It runs without all else in its folder: the public
port's certificate, `lost+found`, what an editor or a service left."""


class FilesOfAnother(Exception):
    """The user who runs the node may not use a file of it; says how to mend that.

    The exit code is one after which services start again: it runs once that is done.
    """

    exit_code = 4


def give_to_owner(directory: Path) -> None:
    """Root gives the files that it made to the owner of the folder; nobody else can.

        give_to_owner(directory)      # root: what it made goes to the folder's owner
        check_access(directory)       # others: raises FilesOfAnother at once

    One command with `sudo`, or a folder copied out of a container, leaves files that
    the node's own user cannot write.
    """
    if os.geteuid() != 0:
        return
    with suppress(OSError):
        owner = directory.stat()
        for path in _files(directory) if owner.st_uid else ():
            with suppress(OSError):  # gone meanwhile
                found = path.lstat()
                is_linked = found.st_nlink > 1 and not path.is_dir()
                if found.st_uid == 0 and not is_linked:
                    os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def check_access(directory: Path) -> None:
    """Raises FilesOfAnother, naming a file and the command."""
    own = os.geteuid()
    for path in _files(directory) if own else ():
        try:
            owner = path.stat().st_uid
        except OSError:
            continue  # gone meanwhile, or a link that leads nowhere
        if owner != own and not os.access(path, _needed(path, directory)):
            raise FilesOfAnother(
                f"{path} belongs to {_name(owner)}, and {_name(own)}, who runs this "
                f"node, may not use it: sudo chown -R {own}:{os.getegid()} "
                f"{quote(str(directory.absolute()))}"
            )


def _files(directory: Path) -> Iterator[Path]:
    """The folder and all below it."""
    yield directory
    for folder, names, files in os.walk(directory):
        yield from (Path(folder, name) for name in (*names, *files))


def _needed(path: Path, directory: Path) -> int:
    """The rights that a node needs, as `os.access` names them."""
    inside = path.relative_to(directory).parts
    if not inside or inside[0].removesuffix(".new") in WRITTEN:
        return os.R_OK | os.W_OK
    return os.R_OK if inside[0] in READ_ONLY else os.F_OK


def _name(user: int) -> str:
    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return f"user {user}"
