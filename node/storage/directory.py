"""The directory of one node: its files, its lock, and its format version.

    nodeN/{node.toml, key.json, tls/, safety.log, blocks/, state/, logs/, VERSION, LOCK}

The safety log records what the validator has signed, so that it never signs conflicting
messages. `create` and `reset_for_genesis` write an empty one; `recover_safety_log` and
`replace_safety_log` write a replacement. `open` locks the directory for the lifetime of
the process. It refuses a directory format that is newer than this program, and migrates
older formats one version at a time.

If a validator's safety log was lost, a marker file named `returning` replaces it. The
node then follows the chain without signing. It signs again once the chain has passed
every height at which it may have signed before (`node.app.restarts`).

A restore from a snapshot builds its files inside `blocks` and `state`, which may be on
other disks. The folder `blocks.restoring` links to those files, and renaming it to
`blocks.restored` commits the restore. If the process stops before the files are moved
into place, the next `open` finishes the move.
"""

import fcntl
import os
import pwd
import re
import secrets
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from shlex import quote

from chandlery.common.durable_files import (
    PRIVATE_MODE,
    flush_folder,
    flush_tree,
    make_folder,
    remove_durably,
    rename_durably,
    write_durably,
)
from chandlery.node.chain.genesis import Genesis
from chandlery.node.consensus.safety import SafetyLogContents
from chandlery.node.damage import DamageLog
from chandlery.node.driver.ports import StorageFailed
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.storage.block_store import (
    BLOCKS_FILE,
    STORE_ID_BYTES,
    SqliteBlockStore,
    newest_stored_height,
)
from chandlery.node.storage.checked_store import CheckedBlockStore
from chandlery.node.storage.data_folders import (
    delete_blocks_and_state,
    move_data_aside,
    move_folder_contents,
    validate_folder_replaceable,
)
from chandlery.node.storage.keystore import UNUSED_KEY_MARKER_FILE, is_key_unused
from chandlery.node.storage.log_recovery import (
    SAFETY_LOG_FILE,
    build_contents_of_new_safety_log,
    install_safety_log,
    read_merged_safety_state,
    set_aside_pre_restore_log,
)
from chandlery.node.storage.safety_log import (
    FileSafetyLog,
    SafetyLogCorrupt,
    SafetyLogOwner,
    encode_header,
    scan_safety_log,
)


def _noop_migration(_: Path) -> None:
    """Do nothing. This migration is used when a new directory format needs no change to
    the existing files.
    """


DIRECTORY_FORMAT_VERSION = 2
# The migration under key n upgrades directory format n to n + 1. It must be safe to
# repeat after a crash. Format 2 adds compressed block rows, which older releases cannot
# read (see `block_store.compress_block`).
MIGRATIONS: Mapping[int, Callable[[Path], None]] = {1: _noop_migration}


LOST_SAFETY_LOG_MARKER = "returning"
LOST_SAFETY_LOG_MARKER_TEXT = (
    "The safety log of this validator was lost. The node follows the chain, and signs\n"
    "again by itself once the others have made blocks without it. Leave this file.\n"
)
IDENTITY_FILE = "identity"
"""A file that holds its own inode number and change time, which no copy preserves."""
MAX_IDENTITY_WRITE_NS = 2 * 10**9
"""Writing the change time into the file advances that time by at most this much."""
CREATING_STORES_MARKER = ".creating-stores"
"""A file that exists while `create` runs. No node starts on the unfinished stores."""
RESTORE_STAGING_FOLDER = "blocks.restoring"
COMMITTED_RESTORE_FOLDER = "blocks.restored"
RESTORED_FOLDERS = ("blocks", "state")


class DirectoryInUse(Exception):
    """Another process holds the lock on the node's directory."""

    exit_code = 3


class StateDirectory:
    """A node directory that this process has locked. Close it after all files in it,
    because closing releases the lock.
    """

    def __init__(self, path: Path, lock: int) -> None:
        self.path = path
        self._lock_fd = lock

    @classmethod
    def create(
        cls,
        path: Path,
        genesis_hash: Hash32,
        validator: Address,
        is_returning: bool = False,
    ) -> None:
        """Initialise a node directory with a VERSION file, an empty block store and an
        empty safety log. The safety log records the messages that the validator signs.

        Set `is_returning` if the validator has signed before and has lost its
        safety log. The marker file `returning` is then written instead of a new log.
        Raises StorageFailed if the directory is already initialised.
        """
        store_id = secrets.token_bytes(STORE_ID_BYTES)
        owner = SafetyLogOwner(store_id, validator, genesis_hash)
        if _is_creation_unfinished(path):
            _delete_unfinished_stores(path, owner)
        if (path / "blocks" / BLOCKS_FILE).exists():
            raise StorageFailed(f"{path} is a node's directory already")
        make_folder(path)
        write_durably(path / CREATING_STORES_MARKER, "")
        SqliteBlockStore.create(path / "blocks", genesis_hash, store_id)
        if is_returning:
            write_durably(path / LOST_SAFETY_LOG_MARKER, LOST_SAFETY_LOG_MARKER_TEXT)
        else:
            FileSafetyLog.create(path / SAFETY_LOG_FILE, owner)
        for folder in ("state", "logs"):
            (path / folder).mkdir(exist_ok=True)
        _write_format_version(path, DIRECTORY_FORMAT_VERSION)
        _complete_creation(path)

    @classmethod
    def open(
        cls,
        path: Path,
        version: int = DIRECTORY_FORMAT_VERSION,
        migrations: Mapping[int, Callable[[Path], None]] = MIGRATIONS,
    ) -> StateDirectory:
        """Lock the directory and migrate it to the current format. Raises StorageFailed
        or DirectoryInUse.
        """
        if _is_creation_unfinished(path):
            raise StorageFailed(
                f"{path} is unfinished; repeat the command that created it"
            )
        stored_version = read_supported_format_version(path, version)
        lock = _acquire_directory_lock(path / "LOCK")
        try:
            for step in range(stored_version, version):
                if step not in migrations:
                    raise StorageFailed(f"{path} has layout {step}, too old to migrate")
                migrations[step](path)
                _write_format_version(path, step + 1)
            _complete_creation(path)
            _complete_restore(path)
        except BaseException:
            os.close(lock)
            raise
        return cls(path, lock)

    @property
    def account_state_path(self) -> Path:
        """The subdirectory in which the EVM executor stores the account state."""
        return self.path / "state"

    @property
    def log_files_path(self) -> Path:
        """The directory for log files."""
        return self.path / "logs"

    def install_restored_data(self, staged: Path, distrust_log: bool) -> list[Path]:
        """Atomically replace the node's blocks and state with those in `staged`. If
        `staged` has no state, the node keeps its own. Return the folders to which the
        previous data was moved.
        """
        if distrust_log:
            (staged / LOST_SAFETY_LOG_MARKER).touch()
        for name in RESTORED_FOLDERS:
            if (staged / name).exists():
                flush_tree((staged / name).resolve())
        flush_folder(staged)
        rename_durably(staged, self.path / COMMITTED_RESTORE_FOLDER)
        return _complete_restore(self.path)

    def set_aside_safety_log(self) -> None:
        """Rename the safety log (the validator's record of signed messages), so that
        the node stops relying on it.

        After the next start, the validator waits before it signs again. It waits until
        the chain has passed every height at which it may already have signed.
        """
        _set_aside_safety_log(self.path)

    def reset_for_genesis(self, genesis_hash: Hash32, validator: Address) -> None:
        """Reinitialise the directory for a different genesis block. Do nothing if the
        node has already stored a block or signed a message. Raises StorageFailed.
        """
        if newest_stored_height(self.path / "blocks"):
            return
        with closing(SqliteBlockStore(self.path / "blocks")) as store:
            old_genesis = store.genesis_hash
            store_id = store.identity
            if old_genesis == genesis_hash:
                return
        log_path = self.path / SAFETY_LOG_FILE
        with closing(
            FileSafetyLog(log_path, SafetyLogOwner(store_id, validator, old_genesis))
        ) as safety_log:
            if safety_log.load() != SafetyLogContents():
                return
        log_path.unlink()
        delete_blocks_and_state(self.path)
        self.create(self.path, genesis_hash, validator)

    def open_stores(
        self, genesis_hash: Hash32, validator: Address
    ) -> tuple[SqliteBlockStore, FileSafetyLog]:
        """Open this node's block store and its record of signed messages (the safety
        log). The caller must close both.

        Raises StorageFailed or SafetyLogCorrupt. It is not an error if the safety log
        is missing or belongs to another node. The node then follows the chain without
        signing, and the log's `signing_refusal_reason` attribute says why.
        """
        store = SqliteBlockStore.open(self.path / "blocks", genesis_hash)
        return store, self._open_safety_log_or_close(store, validator)

    def open_checked_stores(
        self, genesis: Genesis, validator: Address, damage: DamageLog
    ) -> tuple[CheckedBlockStore, FileSafetyLog]:
        """Like `open_stores`, but with a block store that verifies what it reads."""
        logged_id = self.logged_store_id(genesis.digest, validator)
        store = CheckedBlockStore(self.path / "blocks", genesis, damage, logged_id)
        return store, self._open_safety_log_or_close(store, validator)

    def _open_safety_log_or_close(
        self, store: SqliteBlockStore, validator: Address
    ) -> FileSafetyLog:
        owner = SafetyLogOwner(store.identity, validator, store.genesis_hash)
        try:
            return FileSafetyLog(self.path / SAFETY_LOG_FILE, owner)
        except BaseException:
            store.close()
            raise

    def recover_safety_log(
        self, genesis_hash: Hash32, validator: Address, above: int | None, stamp: str
    ) -> tuple[int, Path | None]:
        """Create a new safety log, the validator's record of signed messages. The new
        log forbids signing up to a limit height.

        `above` is the requested limit. By default the limit is the height after the
        newest stored block, because the validator may already have signed at that
        height. The limit is never below the newest stored block.

        The old logs are renamed with the suffix `stamp`. Their latest votes and their
        signing ban are copied into the new log.

        Return the limit that was applied and the old log's new path. Raises
        StorageFailed.
        """
        with closing(
            SqliteBlockStore.open(self.path / "blocks", genesis_hash)
        ) as store:
            head = store.head()
            owner = SafetyLogOwner(store.identity, validator, genesis_hash)
        known_votes = read_merged_safety_state(self.path, owner)
        state = build_contents_of_new_safety_log(
            known_votes, head.height if head else 0, above
        )
        return state.signs_only_above_height, self.replace_safety_log(
            owner, state, stamp
        )

    def replace_safety_log(
        self, owner: SafetyLogOwner, state: SafetyLogContents, suffix: str
    ) -> Path | None:
        """Let the validator sign again, with a new safety log that contains `state`.
        Return the old log's new path, which ends in `suffix`.
        """
        backup_path = install_safety_log(self.path, owner, state, suffix)
        remove_durably(self.path / IDENTITY_FILE)
        remove_durably(self.path / LOST_SAFETY_LOG_MARKER)
        return backup_path

    def reset_block_store(
        self, genesis_hash: Hash32, validator: Address
    ) -> Path | None:
        """Replace a damaged block store with an empty one. Return the new path of the
        old store, or None if there was no store.

        The safety log, which records the messages that the validator has signed, is
        kept. The new store takes its id from that log. If the log is also lost or
        damaged, the marker file `returning` is written. The marker makes the validator
        wait before it signs again.
        """
        for name in RESTORED_FOLDERS:
            validate_folder_replaceable(self.path / name)
        backup_path = move_data_aside(self.path / "blocks", "damaged")
        # The state does not match an empty block store. It is not deleted, because it
        # cannot be rebuilt if all peers have pruned their old blocks.
        move_data_aside(self.account_state_path, "damaged")
        self.account_state_path.mkdir(exist_ok=True)
        store_id = self._store_id_from_safety_log(genesis_hash, validator)
        if store_id is None:
            write_durably(
                self.path / LOST_SAFETY_LOG_MARKER, LOST_SAFETY_LOG_MARKER_TEXT
            )
            store_id = secrets.token_bytes(STORE_ID_BYTES)
        SqliteBlockStore.create(self.path / "blocks", genesis_hash, store_id)
        return backup_path

    def _store_id_from_safety_log(
        self, genesis_hash: Hash32, validator: Address
    ) -> bytes | None:
        """Return the block store's id as recorded in the safety log (the validator's
        record of signed messages).

        Return None if the log is missing, is corrupt, or belongs to another validator
        or chain. An unusable log is renamed to `safety.log.damaged`.
        """
        log_path = self.path / SAFETY_LOG_FILE
        store_id = self.logged_store_id(genesis_hash, validator)
        if store_id is None and log_path.exists():
            rename_durably(log_path, log_path.with_name(f"{SAFETY_LOG_FILE}.damaged"))
        return store_id

    def logged_store_id(self, genesis_hash: Hash32, validator: Address) -> bytes | None:
        """Return the block store's id from the safety log, if that is intact and
        belongs to this validator and chain. Raises StorageFailed if it is unreadable.
        """
        log_path = self.path / SAFETY_LOG_FILE
        try:
            owner = scan_safety_log(log_path.read_bytes(), str(log_path)).owner
        except FileNotFoundError, SafetyLogCorrupt:
            return None
        # The error may be transient, so only an operator may give up the log's votes.
        except OSError as error:
            raise StorageFailed(
                f"{log_path} cannot be read: {error.strerror}. If the error persists, "
                "move the file away and see `chandlery recover`"
            ) from error
        is_own = (owner.validator_address, owner.genesis_hash) == (
            validator,
            genesis_hash,
        )
        return owner.store_id if is_own else None

    def close(self) -> None:
        """Release the directory's lock. If running as root, first change the owner of
        root-owned files to the directory's owner.
        """
        chown_to_directory_owner(self.path)
        os.close(self._lock_fd)


def _is_creation_unfinished(path: Path) -> bool:
    was_usable = (path / "VERSION").exists() or (path / "LOCK").exists()
    return (path / CREATING_STORES_MARKER).exists() and not was_usable


def _complete_creation(path: Path) -> None:
    """Remove the markers of a new directory, which must happen before its node signs.

    The key counts as unused until VERSION exists. Otherwise, a repeated creation would
    assume a lost safety log, and the founder would wait for blocks that need its vote.
    """
    if (path / CREATING_STORES_MARKER).exists():
        remove_durably(path / UNUSED_KEY_MARKER_FILE)
        remove_durably(path / CREATING_STORES_MARKER)


def _delete_unfinished_stores(path: Path, owner: SafetyLogOwner) -> None:
    """Delete what an interrupted `create` wrote. A safety log with any record is older
    than that attempt, and stays.
    """
    for suffix in ("-journal", "-wal", "-shm", ""):
        (path / "blocks" / f"{BLOCKS_FILE}{suffix}").unlink(missing_ok=True)
    log_path = path / SAFETY_LOG_FILE
    header, _ = encode_header(owner)
    if log_path.exists() and log_path.stat().st_size <= len(header):
        log_path.unlink()


def record_identity(directory: Path) -> None:
    """Record that this directory, and no copy of it, has the validator's last votes."""
    # The file is written in place, because a rename would change its time too.
    with (directory / IDENTITY_FILE).open("w") as file:
        os.fchmod(file.fileno(), PRIVATE_MODE)
        stat = os.fstat(file.fileno())
        file.write(f"{stat.st_ino} {stat.st_ctime_ns}\n")
        file.flush()
        chown_to_directory_owner(directory)  # Later, this would change the time.
        os.fsync(file.fileno())


def is_copied_directory(directory: Path) -> bool:
    """Return whether a directory was copied after its node had run. Its safety log may
    then lack the latest votes.
    """
    path = directory / IDENTITY_FILE
    if not path.exists():
        return False
    stat = path.stat()
    recorded = re.fullmatch(rb"(\d+) (\d+)\n", path.read_bytes())
    return (
        recorded is None
        or int(recorded[1]) != stat.st_ino
        or abs(stat.st_ctime_ns - int(recorded[2])) > MAX_IDENTITY_WRITE_NS
    )


def has_lost_safety_log_marker(path: Path) -> bool:
    """Return whether the validator has lost its record of signed messages and is
    waiting until it can safely sign again.
    """
    return (path / LOST_SAFETY_LOG_MARKER).exists()


def may_have_unlogged_signatures(path: Path) -> bool:
    """Return whether the directory's key may have signed messages that the directory
    has no record of. That holds for every key that was not generated for this node.
    """
    return has_lost_safety_log_marker(path) or not (
        (path / "VERSION").exists() or is_key_unused(path)
    )


def has_lost_block_store(path: Path) -> bool:
    """Return whether a node's block store is missing or empty, although the node may
    have run, and no restore is about to supply one.
    """
    store = path / "blocks" / BLOCKS_FILE
    if store.exists() and store.stat().st_size:
        return False
    if _is_creation_unfinished(path) or (path / COMMITTED_RESTORE_FOLDER).exists():
        return False
    return (path / "VERSION").exists() or not is_key_unused(path)


def restore_lost_format_version(path: Path) -> None:
    """Let a node's directory open again if it has lost VERSION with its stores. The
    oldest format is assumed, because repeating a migration is harmless.
    """
    version = path / "VERSION"
    if not (version.exists() and version.stat().st_size):
        _write_format_version(path, 1)


@contextmanager
def restore_staging_folder(directory: Path) -> Iterator[Path]:
    """Yield a temporary folder into which a snapshot can be restored. Its empty
    subfolders `blocks` and `state` are on the same disks as the node's.

    Unless the restore is committed, all folders that were created for it are removed
    afterwards. Raises DirectoryInUse and StorageFailed.
    """
    if (directory / COMMITTED_RESTORE_FOLDER).exists():
        StateDirectory.open(directory).close()
    folder = directory / RESTORE_STAGING_FOLDER
    targets = [directory / name for name in RESTORED_FOLDERS]
    for target in targets:
        validate_folder_replaceable(target)
    new_folders = [path for path in (*targets, *folder.parents) if not path.exists()]
    make_folder(folder)
    lock = _acquire_directory_lock(folder / "LOCK")
    try:
        (folder / LOST_SAFETY_LOG_MARKER).unlink(missing_ok=True)
        for name in RESTORED_FOLDERS:
            # Remove leftovers of an interrupted restore.
            delete_staged_restore_data(folder, name)
            _staged_data_path(directory, name).mkdir(parents=True)
            (folder / name).symlink_to(_staged_data_path(Path(".."), name))
        yield folder
    finally:
        if folder.exists():
            for name in RESTORED_FOLDERS:
                delete_staged_restore_data(folder, name)
            shutil.rmtree(folder)
            for path in new_folders:
                with suppress(OSError):  # The folder is in use by now.
                    path.rmdir()
        os.close(lock)


def delete_staged_restore_data(folder: Path, name: str) -> None:
    """Delete the `blocks` or `state` of a staging folder."""
    for path in (folder / name, _staged_data_path(folder.parent, name)):
        if path.is_symlink():
            path.unlink()
        elif path.exists():
            shutil.rmtree(path)


def _staged_data_path(directory: Path, name: str) -> Path:
    return directory / name / f"{name}.incoming"


def _complete_restore(path: Path) -> list[Path]:
    """Move the data of a committed restore into place, if there is one, and return the
    folders that hold the previous data. This is safe to repeat after a crash.
    """
    committed = path / COMMITTED_RESTORE_FOLDER
    if not committed.exists():
        return []
    if (committed / LOST_SAFETY_LOG_MARKER).exists():
        _set_aside_safety_log(path)
    backup_paths = []
    for name in RESTORED_FOLDERS:
        validate_folder_replaceable(path / name)
        if (committed / name).exists():
            marker = committed / f"{name}.emptied"
            if not marker.exists():
                backup_paths.append(move_data_aside(path / name, "replaced"))
                marker.touch()
                flush_folder(committed)
            move_folder_contents(committed / name, path / name)
    shutil.rmtree(committed)
    flush_folder(path)
    return [folder for folder in backup_paths if folder]


def _set_aside_safety_log(path: Path) -> None:
    (path / UNUSED_KEY_MARKER_FILE).unlink(missing_ok=True)
    set_aside_pre_restore_log(path)
    write_durably(path / LOST_SAFETY_LOG_MARKER, LOST_SAFETY_LOG_MARKER_TEXT)


def check_directory_not_in_use(directory: Path) -> None:
    """Raise DirectoryInUse if a node is running in the directory."""
    with suppress(FileNotFoundError):
        os.close(_open_and_lock_file(directory / "LOCK", os.O_RDONLY))


@contextmanager
def directory_lock(directory: Path) -> Iterator[None]:
    """Hold a node's lock without migrating its files. Raises StorageFailed or
    DirectoryInUse.
    """
    version = min(_read_format_version(directory), DIRECTORY_FORMAT_VERSION)
    with closing(StateDirectory.open(directory, version)):
        yield


def _acquire_directory_lock(path: Path) -> int:
    lock = _open_and_lock_file(path, os.O_RDWR | os.O_CREAT)
    os.ftruncate(lock, 0)
    os.pwrite(lock, f"{os.getpid()}\n".encode(), 0)
    return lock


def _open_and_lock_file(path: Path, flags: int) -> int:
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


def read_supported_format_version(
    path: Path, newest: int = DIRECTORY_FORMAT_VERSION
) -> int:
    """Return a directory's format. Raises StorageFailed if it is after `newest`."""
    version = _read_format_version(path)
    if version > newest:
        raise StorageFailed(
            f"{path} was written by a newer version (layout {version}, this program "
            f"reads up to {newest}); upgrade chandlery, or delete the file VERSION if "
            "no newer version has run there"
        )
    return version


def _read_format_version(path: Path) -> int:
    try:
        text = (path / "VERSION").read_text(errors="replace")
    except FileNotFoundError:
        text = ""
    # No release writes anything but a number from 1 on, so other text is damage.
    if not re.fullmatch(r"[1-9][0-9]*", text.strip()):
        if (path / "blocks" / BLOCKS_FILE).exists() or (
            path / RESTORE_STAGING_FOLDER
        ).exists():
            # The directory has node data, but its VERSION file is missing or damaged.
            # Assume the oldest format, because repeating a migration is harmless.
            return 1
        raise StorageFailed(
            f"{path} is not a node's directory (no VERSION); make one with "
            "`chandlery init`"
        )
    return int(text)


def _write_format_version(path: Path, version: int) -> None:
    write_durably(path / "VERSION", f"{version}\n")


HALT_MARKER_FILE = "HALTED"
MAX_HALT_REASON_BYTES = 4_096


class NodeHalted(Exception):
    """The node stopped earlier because continuing was unsafe, and the operator has not
    yet removed the HALTED file.
    """

    exit_code = 3


def write_halt_marker(directory: Path, reason: str) -> None:
    """Write the HALTED file, which stops the node from starting. Ignore I/O
    errors.

        write_halt_marker(directory, reason)     # on exit
        check_no_halt_marker(directory) # on start: raises NodeHalted

    Use this when it is unsafe for the node to continue. An exit code alone is not
    enough, because Docker and Kubernetes would restart the node, and it would rejoin
    consensus immediately. The operator removes the file after investigating the cause.
    """
    timestamp = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
    with suppress(OSError):
        write_durably(directory / HALT_MARKER_FILE, f"{timestamp}: {reason}\n")


def check_no_halt_marker(directory: Path) -> None:
    """Raise NodeHalted with the recorded reason if the HALTED marker exists."""
    path = directory / HALT_MARKER_FILE
    try:
        reason = (
            path.read_bytes()[:MAX_HALT_REASON_BYTES].decode(errors="replace").strip()
        )
    except FileNotFoundError:
        return
    raise NodeHalted(
        f"this node stopped because continuing would be unsafe ({reason}). Once you "
        f"have found and fixed the cause, remove {path} and start again"
    )


REQUIRED_READABLE_PATHS = (
    "node.toml",
    "genesis.json",
    "key.json",
    "password",
    "shop.json",
    "tls",
)
"""Files that a node only reads, so another user may own them."""
REQUIRED_WRITABLE_PATHS = (
    "LOCK",
    "VERSION",
    SAFETY_LOG_FILE,
    IDENTITY_FILE,
    LOST_SAFETY_LOG_MARKER,
    "blocks",
    "state",
    "pool.journal",
    "known_nodes",
)
"""The files and folders that a node must be able to write. The node must also be able
to write their temporary copies, named NAME.new.

`check_file_access` checks only the paths in this list and in REQUIRED_READABLE_PATHS.
It ignores other paths, such as `lost+found` or editor backups.
"""


class WrongFileOwner(Exception):
    """A file in the node's directory belongs to another user, and the node cannot
    access it.

    The message gives the `chown` command that fixes the problem. Service managers keep
    restarting the node after this error, so the node starts as soon as the ownership is
    fixed.
    """

    exit_code = 4


def chown_to_directory_owner(directory: Path) -> None:
    """If running as root, transfer the root-owned files in the node's directory to the
    directory's owner.

    Root-owned files appear when a command is run with `sudo` or a folder is copied out
    of a container. The node's own user could not write those files, and
    `check_file_access` would raise WrongFileOwner.
    """
    if os.geteuid() != 0:
        return
    with suppress(OSError):
        owner = directory.stat()
        for path in _walk_node_directory(directory) if owner.st_uid else ():
            with suppress(OSError):  # The file may have been deleted meanwhile.
                stat_result = path.lstat()
                is_linked = stat_result.st_nlink > 1 and not path.is_dir()
                if stat_result.st_uid == 0 and not is_linked:
                    os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def check_file_access(directory: Path) -> None:
    """Raise WrongFileOwner if a file that the node needs belongs to another user and
    the node cannot access it.
    """
    own_uid = os.geteuid()
    for path in _walk_node_directory(directory) if own_uid else ():
        try:
            owner = path.stat().st_uid
        except OSError:
            continue  # The file was deleted meanwhile, or is a dangling symlink.
        if owner != own_uid and not os.access(
            path, _required_permissions_for_path(path, directory)
        ):
            raise WrongFileOwner(
                f"{path} belongs to {_user_name(owner)}, and {_user_name(own_uid)}, "
                "who runs this "
                f"node, may not use it: sudo chown -R {own_uid}:{os.getegid()} "
                f"{quote(str(directory.absolute()))}"
            )


def _walk_node_directory(directory: Path) -> Iterator[Path]:
    """Yield a node's files, including those in linked `blocks` and `state` folders.

    A link is followed only to a folder that the node's owner owns. Otherwise a link
    could make root give away any files.
    """
    yield from _walk_files(directory)
    for link in (directory / name for name in RESTORED_FOLDERS):
        is_linked = os.path.islink(link) and os.path.isdir(link)
        if is_linked and link.stat().st_uid == directory.stat().st_uid:
            yield from _walk_files(link)


def _walk_files(directory: Path) -> Iterator[Path]:
    """Yield the directory and everything in it, recursively."""
    yield directory
    for folder, names, files in os.walk(directory):
        yield from (Path(folder, name) for name in (*names, *files))


def _required_permissions_for_path(path: Path, directory: Path) -> int:
    """Return the `os.access` permissions that a node needs for a path."""
    relative_parts = path.relative_to(directory).parts
    if (
        not relative_parts
        or relative_parts[0].removesuffix(".new") in REQUIRED_WRITABLE_PATHS
    ):
        return os.R_OK | os.W_OK
    return os.R_OK if relative_parts[0] in REQUIRED_READABLE_PATHS else os.F_OK


def _user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"user {uid}"
