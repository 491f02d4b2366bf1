"""Does what the manuals tell an operator to do after a server has lost data.

The procedures are those of docs/operating.md for nodes, and of
central_baseline/README.md for databases. Even without a backup, the operator has kept
each node's key and settings, and the topology's own files. Each function records its
steps in the fault's report, and raises BenchError if a step fails.
"""

import asyncio
import json
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from statistics import mode
from typing import Any

from chandlery.bench.clients.control import SupervisorClient
from chandlery.bench.errors import BenchError, file_errors_as_bench_errors
from chandlery.bench.faults.corruption import DatabaseCopy, StoredCopy
from chandlery.bench.faults.equipment import FaultReport
from chandlery.bench.faults.processes import (
    ProcessFaultKind,
    ProcessFaultTracker,
    RestartFailed,
)
from chandlery.bench.faults.storage import DATABASE_ROLES, NODE_ROLES, ServerStorage
from chandlery.bench.results.descriptor import PRIMARY
from chandlery.common.documents import read_json
from chandlery.common.durable_files import PRIVATE_MODE, make_folder, write_durably

START_EMPTY_FILE = "start-empty"
MAY_LEAD_FILE = "may-lead"
LEASE_STORE_FOLDER = "lease-store"
REPLACED_BY_RESTORE = ("data", LEASE_STORE_FOLDER, "damaged", MAY_LEAD_FILE)
KEPT_NODE_FILES = ("key.json", "password", "node.toml", "genesis.json")
FORK_FILE = "fork.json"
DISCARD_OPTIONS = ("--discard", "--i-understand")
SELF_REPAIR_TIMEOUT_S = 20.0
SELF_REPAIR_POLL_INTERVAL_S = 0.5


@dataclass(slots=True)
class Operator:
    """The operator of one target, for the end of one fault."""

    storage: ServerStorage
    control: SupervisorClient
    processes: ProcessFaultTracker
    report: FaultReport
    lost_folders: dict[str, Path] = field(default_factory=dict)
    """The former content of each lost disk, from which the kept files are taken."""
    _has_started_anew: bool = False

    @property
    def has_backup(self) -> bool:
        """Whether there is a backup to restore."""
        folder = self.storage.backup_folder
        return folder is not None and any(folder.glob("*"))

    @property
    def _backup(self) -> Path:
        if self.storage.backup_folder is None or not self.has_backup:
            raise BenchError("the target has no backup")
        return self.storage.backup_folder

    async def undelete(self, before: datetime, transaction: int | None) -> None:
        """Bring back the rows that a running shop has deleted since a moment. For a
        user's service, the operator must name the mistaken transaction.
        """
        options = ["--dir", self.storage.root, "--time", before.isoformat()]
        if transaction is not None:
            options += ["--transaction", transaction]
        await self._run("central", "undelete", *options)
        self.report.record_step(
            "restored the deleted rows with `central undelete`", restored_data=True
        )

    async def _restore_backup(self) -> None:
        """Restore a running target from its backup, and start it again."""
        backup = self._backup
        servers = [name for name in self.storage.role_by_component if name != PRIMARY]
        await self._kill(servers)
        try:
            with file_errors_as_bench_errors():
                if self.storage.with_role(NODE_ROLES):
                    await self._roll_chain_back(backup)
                else:
                    await self._restore_database(backup)
        finally:
            with suppress(RestartFailed):  # The caller sees which servers run.
                await self.processes.restart_dead_components(self.control, servers)

    async def _kill(self, names: Sequence[str]) -> None:
        for name in names:
            await self.processes.begin_fault(self.control, name, ProcessFaultKind.KILL)
            await self.processes.end_fault(self.control, name, ProcessFaultKind.KILL)

    async def _restore_database(self, backup: Path) -> None:
        """Restore into another directory, and move the result into the stopped servers.
        The manual's `down` and `up` would change the ports that the load uses.
        """
        storage = self.storage
        restored = Path(tempfile.mkdtemp(dir=backup.parent))
        restored.chmod(0o711)  # PostgreSQL may run as another user.
        await self._run("central", "restore", backup, "--dir", restored)
        databases = storage.with_role(DATABASE_ROLES)
        for name in databases:
            replaced = (storage.folder_of(name) / part for part in REPLACED_BY_RESTORE)
            await asyncio.to_thread(storage.remove, name, filter(Path.exists, replaced))
        first = storage.folder_of(databases[0])
        for path in (restored / first.name).iterdir():
            await asyncio.to_thread(shutil.move, path, first / path.name)
        self.report.record_step(
            "restored the backup with `central restore`",
            restored_data=True,
        )

    async def _roll_chain_back(self, backup: Path) -> None:
        """Give up everything after the first node's snapshot, on all stopped nodes."""
        names = self.storage.with_role(NODE_ROLES)
        for name in names:
            node = self.storage.folder_of(name)
            height = await self._height("restore", node, backup / names[0], "--discard")
        for name in self.storage.with_role(("validator",)):
            node = self.storage.folder_of(name)
            await self._run("recover", node, "--above", height, *DISCARD_OPTIONS)
        self.report.record_step(
            f"restored the snapshot of block {height} on every node", restored_data=True
        )

    async def replace_disks(self) -> list[str]:
        """Prepare the stopped servers that have lost their disks for their start.
        Return the other servers that must start together with them.
        """
        databases = self.storage.with_role(DATABASE_ROLES)
        survivors = [name for name in databases if not self._is_empty(name)]
        if any(map(self.storage.is_node, self.lost_folders)):
            await self._replace_nodes()
        elif not survivors and self.has_backup:
            await self._restore_database(self._backup)
        elif not survivors:
            await self._allow_empty_database(next(iter(self.lost_folders)))
        elif 2 * len(survivors) <= len(databases):
            await self._give_up_lease_store(survivors)
            return survivors
        # Otherwise Patroni clones the primary by itself.
        return []

    async def _give_up_lease_store(self, survivors: list[str]) -> None:
        await self._kill(survivors)
        for name in survivors:
            folder = self.storage.folder_of(name)
            self.storage.remove(name, folder.glob(LEASE_STORE_FOLDER))
            write_durably(folder / MAY_LEAD_FILE, "")
        self.report.record_step(
            f"began a new lease store, and created `{MAY_LEAD_FILE}` for "
            f"{', '.join(survivors)}, because no majority of the disks was left"
        )

    def _is_empty(self, name: str) -> bool:
        return not any(self.storage.folder_of(name).iterdir())

    async def _allow_empty_database(self, name: str) -> None:
        write_durably(self.storage.folder_of(name) / START_EMPTY_FILE, "")
        await self.control.request("prepare_again")
        self._has_started_anew = True
        self.report.record_step(
            "started with an empty database, because no copy was left"
        )

    async def restart_app_servers_if_needed(self) -> None:
        """If the database is new, restart the web servers that have outlived the old
        one. A user's service creates its tables when it starts.
        """
        if self._has_started_anew:
            for name in self.storage.with_role(("web",)):
                async with self.processes.stopped(self.control, [name]):
                    self.report.record_step(f"restarted {name}")

    async def _replace_nodes(self) -> None:
        storage, lost_folders = self.storage, self.lost_folders
        survivors = [
            name for name in storage.with_role(NODE_ROLES) if not self._is_empty(name)
        ]
        if self.has_backup:
            for name in lost_folders:
                await self._run("restore", storage.folder_of(name), self._backup / name)
            self.report.record_step(
                f"restored the snapshot of {', '.join(lost_folders)}"
            )
            if not survivors:
                await self._roll_chain_back(self._backup)
        else:
            await (self._join_again() if survivors else self._start_chain_anew())
        validators = storage.with_role(("validator",))
        affected = [name for name in lost_folders if name in validators]
        if survivors and 3 * len(affected) >= len(validators):
            async with self.processes.stopped(self.control, survivors):
                await self._restore_from_newest_node(affected, survivors)

    async def _join_again(self) -> None:
        storage, lost_folders = self.storage, self.lost_folders
        for name, lost_folder in lost_folders.items():
            folder = storage.folder_of(name)
            options = ["--dir", folder, "--key", lost_folder / "key.json", "--no-start"]
            await self._run("join", storage.root, *options)
            write_durably(
                folder / "node.toml", (lost_folder / "node.toml").read_bytes()
            )
        self.report.record_step(
            f"ran `chandlery join --key` for {', '.join(lost_folders)}, with the kept "
            "key and settings"
        )

    async def _start_chain_anew(self) -> None:
        for name, lost_folder in self.lost_folders.items():
            folder = self.storage.folder_of(name)
            for file in KEPT_NODE_FILES:
                content = (lost_folder / file).read_bytes()
                write_durably(folder / file, content, PRIVATE_MODE)
            make_folder(folder / "logs")
            await self._run("recover", folder, "--above", 0, *DISCARD_OPTIONS)
        self.report.record_step(
            "started from the genesis block, because no copy was left"
        )

    async def _restore_from_newest_node(
        self, validators: list[str], survivors: list[str]
    ) -> None:
        """Too few validators are left to make the lost votes obsolete."""
        folder = self.storage.new_removed_folder("snapshots")
        heights = {}
        for name in survivors:
            node = self.storage.folder_of(name)
            heights[name] = await self._height("snapshot", node, folder / name)
        newest = max(heights, key=heights.__getitem__)
        nodes = [self.storage.folder_of(name) for name in validators]
        for node in nodes:
            await self._run("restore", node, folder / newest)
        for node in nodes:
            await self._run(
                "recover", node, "--above", heights[newest], "--i-understand"
            )
        self.report.record_step(
            f"stopped all nodes, restored a snapshot of {newest}, and ran `chandlery "
            f"recover --above {heights[newest]}`"
        )

    async def repair(self, copies: Sequence[StoredCopy]) -> None:
        """Repair the damaged copies whose servers still report errors."""
        servers = self.storage.with_role((*NODE_ROLES, *DATABASE_ROLES))
        broken = [copy for copy in copies if await _stays_broken(copy, len(servers))]
        if not broken:
            return
        if len(broken) < len(servers):
            with file_errors_as_bench_errors():
                await self._refill_from_peers([copy.name for copy in broken])
        elif self.has_backup:
            await self._restore_backup()
        elif isinstance(broken[0], DatabaseCopy):
            await broken[0].salvage()
            self.report.record_step(
                "rewrote the orders from their damaged pages, ignoring the checksums",
                restored_data=True,
            )
        else:
            raise BenchError("no node has an intact copy of the damaged blocks")

    async def _refill_from_peers(self, names: list[str]) -> None:
        """Discard the damaged data of running servers, which then copy a peer's."""
        async with self.processes.stopped(self.control, names):
            for name in names:
                folder = self.storage.folder_of(name)
                if self.storage.is_node(name):
                    self.storage.remove(name, folder.glob("HALTED"))
                    await self._run("recover", folder, "--blocks")
                    self.report.record_step(
                        f"ran `chandlery recover --blocks` for {name}"
                    )
                else:
                    await asyncio.to_thread(
                        self.storage.remove, name, [folder / "data"]
                    )
                    self.report.record_step(
                        f"deleted {name}'s data, to clone the primary",
                        restored_data=True,
                    )

    async def finds_fork(self) -> bool:
        """Return whether a node reports a fork. Evidence may still be on its way."""
        with suppress(TimeoutError):
            async with asyncio.timeout(SELF_REPAIR_TIMEOUT_S):
                while not self._forks():  # noqa: ASYNC110
                    await asyncio.sleep(SELF_REPAIR_POLL_INTERVAL_S)
        return bool(self._forks())

    def _forks(self) -> list[dict[str, Any]]:
        """Return the evidence of a fork that each node has stored, if it has any."""
        folders = map(self.storage.folder_of, self.storage.with_role(NODE_ROLES))
        return [read_json(path) for one in folders for path in one.glob(FORK_FILE)]

    async def choose_branch(self) -> None:
        """Keep the branch that most nodes are on, and repair all other nodes."""
        nodes = self.storage.with_role(NODE_ROLES)
        async with self.processes.stopped(self.control, nodes):
            kept = mode(fork["own"] for fork in self._forks())
            for name in nodes:
                folder, option = self.storage.folder_of(name), "--branch"
                try:
                    await self._run("recover", folder, option, kept)
                except BenchError:  # This node knows no branch with that block.
                    await self._run("recover", folder, option := "--blocks")
                # The signers are honest again, so the evidence has been dealt with.
                self.storage.remove(name, folder.glob(FORK_FILE))
                self.report.record_step(f"ran `chandlery recover {option}` for {name}")
        if self.storage.restart_gateway is not None:
            await self.storage.restart_gateway()
            self.report.record_step("restarted the gateway on the chosen branch")

    async def _height(self, *arguments: object) -> int:
        """Run `snapshot` or `restore`, and return the height that it reports."""
        output = await self._run(*arguments, "--json")
        return int(json.loads(output[output.index("{") :])["height"])

    async def _run(self, *arguments: object) -> str:
        assert self.storage.run_command is not None, "only the launcher's faults end"
        return await self.storage.run_command([str(word) for word in arguments])


async def _stays_broken(copy: StoredCopy, server_count: int) -> bool:
    """Return whether reads fail. One of several servers may first repair itself."""
    clock = asyncio.get_running_loop().time
    deadline_s = clock() + (SELF_REPAIR_TIMEOUT_S if server_count > 1 else 0)
    while (await copy.read_orders()).alerts_operator:
        if clock() >= deadline_s:
            return True
        await asyncio.sleep(SELF_REPAIR_POLL_INTERVAL_S)
    return False
