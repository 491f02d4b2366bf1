"""Reads and verifies all of a node's stored data, to find damage before it is needed.

`check_stored_data` is the one check. A running node repeats it in the background, at a
small share of a core (`Scrub`). `chandlery doctor --full` runs it at full speed, in the
running node or on a stopped node's files. Whatever it finds goes to the `DamageLog`.
"""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

from chandlery.node.chain.genesis import Genesis, GenesisError, load_genesis
from chandlery.node.config import ConfigError, check_config_is_complete, load_config
from chandlery.node.damage import DamageLog, DataDamaged
from chandlery.node.driver.ports import BlockingWorkRunner, StorageFailed
from chandlery.node.execution.executor import CheckedExecutor, StateDamaged
from chandlery.node.execution.select import verify_stored_state
from chandlery.node.repair.state import executor_settings
from chandlery.node.storage.block_store import StorageFileCorrupt
from chandlery.node.storage.checked_store import DATABASE, CheckedBlockStore
from chandlery.node.storage.directory import (
    StateDirectory,
    has_lost_safety_log_marker,
    read_supported_format_version,
)
from chandlery.node.storage.journals import POOL_JOURNAL_FILE, check_journal
from chandlery.node.storage.keystore import (
    KEY_FILE,
    PASSWORD_FILE,
    KeyFileError,
    load_node_key,
)
from chandlery.node.storage.log_index import LogIndex
from chandlery.node.storage.log_recovery import SAFETY_LOG_FILE
from chandlery.node.storage.safety_log import SafetyLogCorrupt, scan_safety_log
from chandlery.node.storage.spare_files import (
    CONFIG_FILE,
    DAMAGE_KIND_BY_FILE,
    GENESIS_FILE,
    VERSION_FILE,
    FileState,
    SpareFile,
)

SLICE_CPU_S = 0.01
CPU_SHARE = 0.01
"""The share of a core that the background scrub uses while it runs."""
FAST_CPU_SHARE = 0.5
FAST_CPU_S = 0.8
"""CPU time for which the scrub runs at FAST_CPU_SHARE after a start or a finding.
That covers a few hundred busy blocks. Damage is likeliest after a crash, and clusters.
"""
PAUSE_BETWEEN_SCRUBS_S = 30.0
OVERLOAD_POLL_INTERVAL_S = 1.0


class NodeFiles:
    """Checks that a node could start again with its small files. With `may_write`, it
    also keeps their spare copies up to date, and restores damaged files from them.
    """

    def __init__(
        self,
        directory: Path,
        genesis: Genesis,
        damage: DamageLog,
        may_write: bool = False,
    ) -> None:
        self._directory = directory
        self._genesis = genesis
        self._damage = damage
        self._may_write = may_write
        self._intact_contents: dict[str, list[bytes | None]] = {}
        """The last contents that passed, because loading a key or a genesis is slow."""
        self._previous_states: dict[str, FileState | None] = {}

    def trust_current_contents(self) -> None:
        """Skip the files that the node has just loaded, until they change."""
        for kind, (names, _) in self._checks().items():
            if kind != "safety log" and not self._damage.is_damaged(kind):
                self._intact_contents[kind] = self._read(names)

    def check(self) -> Iterator[str]:
        """Check one file after the other, and yield its name."""
        for kind, (names, _) in self._checks().items():
            if names[0] in DAMAGE_KIND_BY_FILE:
                self._check_against_copy(SpareFile(self._directory, names[0]))
            else:
                self._is_loadable(kind)
            yield names[0]

    def _check_against_copy(self, spare: SpareFile) -> None:
        state, previous = spare.read(), self._previous_states.get(spare.kind)
        self._previous_states[spare.kind] = state
        if not spare.is_damaged(state):
            is_accepted = self._is_loadable(spare.kind, spare.mention_copy())
            if is_accepted and state and self._may_write:
                spare.keep(state)
        # While an editor saves a file, the file is missing or empty for a moment.
        elif self._may_write and state == previous:
            spare.restore_if_damaged(self._damage)
        else:
            self._damage.found(
                spare.kind,
                f"{spare.path} is damaged; the node restores it from {spare.copy_path}",
            )

    def _is_loadable(self, kind: str, hint: str = "") -> bool:
        names, load = self._checks()[kind]
        contents = self._read(names)
        try:
            if contents != self._intact_contents.get(kind):
                load()
        except (
            OSError,
            ConfigError,
            GenesisError,
            KeyFileError,
            SafetyLogCorrupt,
            StorageFailed,
            DataDamaged,
        ) as error:
            self._damage.found(kind, f"the node cannot start again: {error}{hint}")
            return False
        self._intact_contents[kind] = contents
        self._damage.repaired(kind, "it is intact again")
        return True

    def _checks(self) -> dict[str, tuple[tuple[str, ...], Callable[[], object]]]:
        directory = self._directory
        loaders: dict[str, Callable[[], object]] = {
            GENESIS_FILE: self._check_genesis,
            CONFIG_FILE: lambda: check_config_is_complete(load_config(directory)),
            VERSION_FILE: partial(read_supported_format_version, directory),
        }
        return {
            "key": ((KEY_FILE, PASSWORD_FILE), partial(load_node_key, directory)),
            **{DAMAGE_KIND_BY_FILE[name]: ((name,), f) for name, f in loaders.items()},
            "safety log": ((SAFETY_LOG_FILE,), self._check_safety_log),
        }

    def _read(self, names: tuple[str, ...]) -> list[bytes | None]:
        contents: list[bytes | None] = []
        for name in names:
            try:
                contents.append((self._directory / name).read_bytes())
            except OSError:
                contents.append(None)
        return contents

    def _check_genesis(self) -> None:
        if load_genesis(self._directory).digest != self._genesis.digest:
            raise DataDamaged(
                f"{self._directory / 'genesis.json'} no longer describes this chain: "
                "copy it from another node"
            )

    def _check_safety_log(self) -> None:
        path = self._directory / SAFETY_LOG_FILE
        # The node's status reports a log that is missing.
        with suppress(FileNotFoundError):
            try:
                scan_safety_log(path.read_bytes(), str(path))
            except SafetyLogCorrupt:
                # A read that overlaps a write can see only a part of a record.
                scan_safety_log(path.read_bytes(), str(path))


def check_blocks(store: CheckedBlockStore, log_index: LogIndex) -> Iterator[str]:
    """Check the block store and both indexes, and yield after each bounded step. The
    newest block comes first, because clients are most likely to ask for it.
    """
    # The store has recorded each error that is suppressed here.
    with suppress(StorageFileCorrupt):
        for _ in store.check_other_tables():
            yield "the block database"
    height = store.newest_height
    with suppress(StorageFileCorrupt):
        while height:
            with suppress(StorageFileCorrupt):
                if final := store.check_block(height):
                    log_index.check_block(height, final.receipts)
                    store.check_transactions_indexed(final.block)
            yield f"block {height:,}"
            height = store.stored_height_below(height)


def check_stored_data(
    files: NodeFiles,
    store: CheckedBlockStore,
    log_index: LogIndex,
    executor: CheckedExecutor,
) -> Iterator[str]:
    """Check all data of a running node. Yield what is being checked after each step."""
    yield from files.check()
    yield from check_blocks(store, log_index)
    cursor: bytes | None = b""
    try:
        while cursor is not None:
            cursor = executor.verify_slice(cursor)
            yield "the state"
    except StateDamaged as error:
        store.damage.found("state", str(error))


class Scrub:
    """Repeats a check in slices, and rests between them."""

    def __init__(self, check: Callable[[], Iterator[str]], damage: DamageLog) -> None:
        self._check = check
        self._damage = damage
        self._full_speed_requested = asyncio.Event()
        self.must_wait: Callable[[], bool] = lambda: False
        """Whether the node is overloaded. Only a requested scrub runs then."""

    def request_full_speed(self) -> int:
        """Start over at full speed. Return what the count of completed scrubs will be
        when that scrub has ended.
        """
        self._full_speed_requested.set()
        return self._damage.completed_scrub_count + 1

    async def run(self, thread: BlockingWorkRunner) -> None:
        """Scrub on `thread` until cancelled."""
        damage = self._damage
        fast_cpu_s = FAST_CPU_S
        while True:
            is_full_speed = self._full_speed_requested.is_set()
            self._full_speed_requested.clear()
            steps = self._check()
            while not self._full_speed_requested.is_set():
                if not is_full_speed and self.must_wait():
                    await self._rest(OVERLOAD_POLL_INTERVAL_S)
                    continue
                found_count = damage.status()["found"]
                cpu_s, is_done = await thread(partial(_run_slice, steps))
                if damage.status()["found"] > found_count:
                    fast_cpu_s = FAST_CPU_S
                if is_done and not self._full_speed_requested.is_set():
                    damage.completed_scrub_count += 1
                    fast_cpu_s = 0.0
                    await self._rest(PAUSE_BETWEEN_SCRUBS_S)
                    break
                fast_cpu_s -= cpu_s
                share = FAST_CPU_SHARE if fast_cpu_s > 0 else CPU_SHARE
                await self._rest(0.0 if is_full_speed else cpu_s / share - cpu_s)

    async def _rest(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._full_speed_requested.wait()


def _run_slice(steps: Iterator[str]) -> tuple[float, bool]:
    """Run steps for about SLICE_CPU_S. Return the CPU time and whether they ended."""
    started_s = time.thread_time()
    for _ in steps:
        if time.thread_time() - started_s >= SLICE_CPU_S:
            return time.thread_time() - started_s, False
    return time.thread_time() - started_s, True


def check_stopped_node(directory: Path, progress: Callable[[str], None]) -> DamageLog:
    """Check all files of a stopped node. Nothing is changed, except that a damaged
    index is discarded. Raises DirectoryInUse, ConfigError and GenesisError.
    """
    config, genesis = load_config(directory), load_genesis(directory)
    damage = DamageLog()
    with ExitStack() as stack:
        state_dir = stack.enter_context(closing(StateDirectory.open(directory)))
        for name in NodeFiles(directory, genesis, damage).check():
            progress(name)
        if not (
            directory / SAFETY_LOG_FILE
        ).exists() and not has_lost_safety_log_marker(directory):
            damage.found(
                "safety log",
                f"{directory / SAFETY_LOG_FILE} is missing; see `chandlery recover`",
            )
        check_journal(directory / POOL_JOURNAL_FILE, damage)
        has_blocks = True
        try:
            store = stack.enter_context(
                closing(CheckedBlockStore(directory / "blocks", genesis, damage))
            )
            has_blocks = store.newest_height > 0
            index = stack.enter_context(
                closing(LogIndex(directory / "blocks", store, damage))
            )
            for step in check_blocks(store, index):
                progress(step)
            store.check_structure()
        except StorageFailed as error:
            damage.found(DATABASE, str(error))
        try:
            if has_blocks:
                verify_stored_state(
                    config.executor.kind,
                    state_dir.account_state_path,
                    genesis,
                    executor_settings(config),
                    partial(progress, "the state"),
                )
        except StateDamaged as error:
            damage.found("state", str(error))
    return damage
