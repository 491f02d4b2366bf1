"""The data folders of the servers that chandlery has started in one directory.

Faults reach stored data only through `ServerStorage`. A target that the user names by
URL or by descriptor has none, so its data is never touched. Neither is a database
outside the directory, or a folder that a link or a mount puts on another disk.

Nothing is deleted. What a fault takes away is moved to a numbered folder below
`REMOVED_FOLDER`, which no recovery reads except for the files that an operator keeps.
"""

import shutil
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from chandlery.bench.errors import BenchError
from chandlery.bench.faults.loop_disk import LoopDisk
from chandlery.bench.results.descriptor import FOLLOWER, RoleByComponent
from chandlery.common.durable_files import make_folder, write_transient

REMOVED_FOLDER = "before-faults"
NODE_LOG_FILE = "logs/node.log"
NODE_ROLES = ("validator", FOLLOWER)
DATABASE_ROLES = ("database", "server")

CommandRunner = Callable[[Sequence[str]], Awaitable[str]]
"""Runs a `chandlery` subcommand and returns its output, or raises BenchError."""


@dataclass(slots=True)
class ServerStorage:
    """Where the components of the network or topology in `root` keep their data."""

    root: Path
    role_by_component: RoleByComponent
    run_command: CommandRunner | None = None
    """Runs the operator's commands. Without it, recovery is left to the user."""
    backup_folder: Path | None = None
    """The centralized shop's backup directory, or a snapshot per node, by its name."""
    loop_disks: dict[str, LoopDisk] = field(default_factory=dict)
    restart_gateway: Callable[[], Awaitable[object]] | None = None
    """Makes the clients' gateway, if any, accept the nodes' present history."""
    no_loop_disk_reason: str = "its data was not put on a disk whose power can be cut"
    _logs_before_cut: dict[str, bytes] = field(default_factory=dict)

    def with_role(self, roles: Sequence[str]) -> list[str]:
        """Return the components that have one of the roles."""
        return [name for name, role in self.role_by_component.items() if role in roles]

    def is_node(self, name: str) -> bool:
        """Return whether a component is a node of a chain."""
        return self.role_by_component[name] in NODE_ROLES

    def folder_of(self, name: str) -> Path:
        """Return the data folder of a node or a database server."""
        is_all_in_one = self.role_by_component[name] == "server"
        return self.root / ("database" if is_all_in_one else name)

    def servers_with_data(self, names: Sequence[str]) -> list[str]:
        """Return those of the components that store data. Raises BenchError if there
        are none, or if some of that data is not in the directory.
        """
        stateful = self.with_role((*NODE_ROLES, *DATABASE_ROLES))
        servers = [name for name in names if name in stateful]
        if not servers:
            raise BenchError(f"there is no stored data on {', '.join(names)}")
        for name in servers:
            self._require_own_folder(name)
        return servers

    def _require_own_folder(self, name: str) -> None:
        folder = self.folder_of(name)
        if not folder.is_dir() or folder.resolve().parent != self.root.resolve():
            raise BenchError(f"{name} has no data folder in {self.root}")
        # The second level has PostgreSQL's pg_wal and the executor's state.
        paths = [*folder.glob("*"), *folder.glob("*/*")]
        for path in paths if name in self.loop_disks else [folder, *paths]:
            if path.is_symlink() or path.is_mount():
                raise BenchError(
                    f"{path} is a link or a mount point, and faults leave the data on "
                    "other disks alone"
                )

    def new_removed_folder(self, name: str) -> Path:
        """Create a folder for what one fault takes away from a component."""
        parent = self.root / REMOVED_FOLDER
        make_folder(parent, 0o700)  # It will hold keys.
        folders = (parent / f"{name}.{number}" for number in count(1))
        folder = next(folder for folder in folders if not folder.exists())
        make_folder(folder)
        return folder

    def remove(self, name: str, paths: Iterable[Path]) -> Path:
        """Take entries out of a stopped component's folder, and return their new
        folder. Raises OSError.
        """
        removed = self.new_removed_folder(name)
        for path in list(paths):
            shutil.move(path, removed)
        return removed

    def erase(self, name: str) -> tuple[Path, str]:
        """Leave a stopped component with an empty folder. Return the folder that has
        its former content, and the evidence. Raises BenchError and OSError.
        """
        folder = self.folder_of(name)
        sizes = [path.stat().st_size for path in folder.rglob("*") if path.is_file()]
        if not sizes:
            raise BenchError(f"{folder} is empty already")
        removed = self.remove(name, folder.iterdir())
        if any(folder.iterdir()):
            raise BenchError(f"another program still writes to {folder}")
        return removed, f"{name} lost all {len(sizes):,} files ({sum(sizes):,} bytes)"

    def cut_power(self, name: str) -> None:
        """Cut the power of a frozen component's loop disk. A node's log is rescued, as
        if it had been sent to another machine. Raises BenchError and OSError.
        """
        if (log := self.folder_of(name) / NODE_LOG_FILE).exists():
            self._logs_before_cut[name] = log.read_bytes()
        self.loop_disks[name].cut_power()

    def restore_power(self, name: str) -> str:
        """Bring a dead component's disk back, and return the evidence of the cut.
        Raises BenchError and OSError.
        """
        is_marker_lost = self.loop_disks[name].restore_power()
        if name in self._logs_before_cut:
            log = self.folder_of(name) / NODE_LOG_FILE
            make_folder(log.parent)
            write_transient(log, self._logs_before_cut.pop(name))
        if not is_marker_lost:
            raise BenchError(f"an unflushed write on {name}'s disk survived the cut")
        return f"an unflushed marker on {name}'s disk was gone after the cut"

    def node_logs(self, name: str) -> list[Path]:
        """Return the logs of a node, oldest first, including those of lost disks."""
        removed = self.root.glob(f"{REMOVED_FOLDER}/{name}.*/{NODE_LOG_FILE}")
        current = self.folder_of(name).glob(NODE_LOG_FILE)
        return [*sorted(removed, key=lambda log: log.stat().st_mtime), *current]
