"""The directory of one node: its files, its lock, and its format version.

    nodeN/{node.toml, key.json, tls/, safety.log, blocks/, state/, logs/, VERSION, LOCK}

`create` sets the directory up once, and `recover` is the only other way to create a
safety log. `open` locks the directory for the lifetime of the process, refuses formats
newer than this program, and migrates older ones, one version at a time.

If a validator's safety log was lost, a marker file named `returning` replaces it. The
node then follows the chain without signing until its peers show that it has passed
every height at which it may have signed (`node.app.restarts`).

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
    """Migrate nothing, because the new layout can read the old data as it is."""


VERSION = 2
# Each migration upgrades layout n to n + 1 and must be repeatable after a crash. Layout
# 2 has compressed rows that older programs cannot read (`block_store.pack`).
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
"""The safety log set aside by a restore. It may lack the most recent signatures."""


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
        """Durably create VERSION, an empty block store and its safety log.

        Set `is_returning` if the key has signed before and its log is lost. Raises
        StorageFailed if any of the files already exists.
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
        """Lock and migrate the directory. Raises StorageFailed, DirectoryInUse."""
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
        """Set the safety log aside, so that the validator starts as if it were lost."""
        _distrust_safety_log(self.path)

    def signed_before_restore(
        self, genesis_hash: Hash32, validator: Address
    ) -> SafetyState:
        """Return the state of the safety log that a restore set aside, if readable."""
        path = self.path / DISTRUSTED_LOG
        with suppress(FileNotFoundError, SafetyLogCorrupt):
            found = scan(path.read_bytes(), str(path))
            owner = found.binding.validator, found.binding.genesis_hash
            if owner == (validator, genesis_hash):
                return state_of(found.payloads)
        return SafetyState()

    def follow_genesis(self, genesis_hash: Hash32, validator: Address) -> None:
        """Switch to another genesis, unless the node has stored a block or signed a
        message. Raises StorageFailed.
        """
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
        """Open this node's block store and safety log; the caller closes both.

        Raises StorageFailed (exit code 4) or SafetyLogCorrupt (3). A missing or foreign
        safety log is not an error: its `refusal` gives the reason, and the node follows
        the chain without signing.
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
        """Create a new safety log that forbids signing up to height `above`.

        The default is the height after the newest stored block, at which the validator
        may have signed. The limit is never below the newest block. The old log is
        renamed with the suffix `stamp`, and signatures known from before a restore are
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
            # An empty log forbids nothing, so the log is renamed only when complete.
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
        """Move the blocks aside, create an empty store, and return the old blocks'
        path.

        The safety log is kept, and the new store adopts its identity. If the log is
        also lost or damaged, the validator is marked as `returning`.
        """
        kept = self.path / "blocks.damaged"
        if (self.path / "blocks").exists():
            shutil.rmtree(kept, ignore_errors=True)
            (self.path / "blocks").rename(kept)
        # The state is ahead of the empty store, so it must be rebuilt as well.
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
        """Return the identity in this validator's safety log, or None if there is no
        such log. A foreign or corrupt log is renamed.
        """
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
        """Release the lock, and give files created by root to the folder's owner."""
        give_to_owner(self.path)
        os.close(self._lock)


def is_returning(path: Path) -> bool:
    """Return whether a node has lost its safety log and is waiting to recreate it."""
    return (path / RETURNING).exists()


@contextmanager
def staging_folder(directory: Path) -> Iterator[Path]:
    """Yield an empty folder in which to build a restore. It is removed afterwards,
    along with any empty parents that were created for it. Raises DirectoryInUse.
    """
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
    """Raise DirectoryInUse if a node is running in the directory."""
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
            # VERSION was lost. Migrations are repeatable, so start from layout 1.
            return 1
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
    """The node halted for safety, and its operator has not cleared the halt yet."""

    exit_code = 3


def halt(directory: Path, reason: str) -> None:
    """Write the HALTED marker for a node that stopped for safety, ignoring I/O errors.

        halt(directory, reason)     # on exit
        check_not_halted(directory) # on start: raises Halted

    systemd can be configured not to restart after certain exit codes, but Docker and
    Kubernetes would restart the node, and it would rejoin consensus immediately. The
    operator removes the file after investigating the cause.
    """
    at = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
    with suppress(OSError):
        (directory / HALTED).write_text(f"{at}: {reason}\n", encoding="utf-8")


def check_not_halted(directory: Path) -> None:
    """Raise Halted with the recorded reason if the HALTED marker exists."""
    path = directory / HALTED
    try:
        said = path.read_bytes()[:MAX_REASON_BYTES].decode(errors="replace").strip()
    except FileNotFoundError:
        return
    raise Halted(
        f"this node stopped because continuing would be unsafe ({said}). Once you "
        f"have found and fixed the cause, remove {path} and start again"
    )


READ_ONLY = ("node.toml", "genesis.json", "key.json", "password", "shop.json", "tls")
"""Files that a node only reads, so another user may own them."""
WRITTEN = (
    *("LOCK", "VERSION", SAFETY_LOG, RETURNING, "blocks", "state"),
    *("pool.journal", "known_nodes"),
)
"""Files that a node writes, also as NAME.new. Access to files in neither list is not
checked, such as the public port's certificate, `lost+found` or editor backups.
"""


class FilesOfAnother(Exception):
    """The node's user cannot access one of its files; the message gives the fix.

    Services restart after this exit code, so the node starts once the file is fixed.
    """

    exit_code = 4


def give_to_owner(directory: Path) -> None:
    """If running as root, give root-owned files to the owner of the directory.

        give_to_owner(directory)      # as root: changes the owner of new files
        check_access(directory)       # as another user: raises FilesOfAnother

    A single command run with `sudo`, or a folder copied out of a container, would
    otherwise leave files that the node's own user cannot write.
    """
    if os.geteuid() != 0:
        return
    with suppress(OSError):
        owner = directory.stat()
        for path in _files(directory) if owner.st_uid else ():
            with suppress(OSError):  # the file may have been deleted
                found = path.lstat()
                is_linked = found.st_nlink > 1 and not path.is_dir()
                if found.st_uid == 0 and not is_linked:
                    os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def check_access(directory: Path) -> None:
    """Raise FilesOfAnother if another user's file is not accessible to the node."""
    own = os.geteuid()
    for path in _files(directory) if own else ():
        try:
            owner = path.stat().st_uid
        except OSError:
            continue  # deleted meanwhile, or a dangling symlink
        if owner != own and not os.access(path, _needed(path, directory)):
            raise FilesOfAnother(
                f"{path} belongs to {_name(owner)}, and {_name(own)}, who runs this "
                f"node, may not use it: sudo chown -R {own}:{os.getegid()} "
                f"{quote(str(directory.absolute()))}"
            )


def _files(directory: Path) -> Iterator[Path]:
    """Yield the directory and everything in it, recursively."""
    yield directory
    for folder, names, files in os.walk(directory):
        yield from (Path(folder, name) for name in (*names, *files))


def _needed(path: Path, directory: Path) -> int:
    """Return the `os.access` permissions that a node needs for a path."""
    inside = path.relative_to(directory).parts
    if not inside or inside[0].removesuffix(".new") in WRITTEN:
        return os.R_OK | os.W_OK
    return os.R_OK if inside[0] in READ_ONLY else os.F_OK


def _name(user: int) -> str:
    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return f"user {user}"
