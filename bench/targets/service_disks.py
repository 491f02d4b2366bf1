"""Gives the web servers of a user's service their files for one start of a target.

Either all servers run in one copy of the workload's folder, or each has its own disk:
a copy of that folder, a temporary directory, and a mount namespace in which the home
and /tmp are copy-on-write. Where the machine allows no such namespace, `$HOME` names a
folder of links to the home's entries, so that only new entries are the server's own.
"""

import os
import re
import shutil
import tempfile
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from itertools import cycle, filterfalse
from pathlib import Path

import psutil

from chandlery.bench.harness.mistakes import WorkloadError
from chandlery.bench.harness.service_files import ServiceFiles
from chandlery.bench.machine.cleanup import OWNER_LOCK_FILE
from chandlery.bench.targets.mount_namespace import UPPER_FOLDER, MountNamespace
from chandlery.bench.targets.service_warnings import FolderWatch, list_names
from chandlery.bench.targets.working_copy import (
    keep_new_logs,
    make_working_copy,
)
from chandlery.bench.workload.profile import UserApplication
from chandlery.common.server_disk import ServerDisk

TEMP_DIRECTORIES = (Path("/tmp"), Path("/var/tmp"))
XDG_FOLDERS = (".cache", ".config", ".local", ".local/share", ".local/state")
"""The folders of a home in which programs create their own folders."""
SOCKET_PATH_PATTERN = re.compile(rb" (/.*)")


class ServiceDisks:
    """The files of the web servers `servers`. They are stored in the new folder
    `root`, and `own_folders` belong to the benchmark. All methods block.
    """

    def __init__(
        self,
        application: UserApplication,
        servers: Sequence[str],
        root: Path,
        own_folders: Collection[Path],
        are_separate: bool,
    ) -> None:
        self._application = application
        self._folder = application.folder.resolve()
        self._servers = servers
        self._root = root.resolve()
        self._own_folders = [path.resolve() for path in own_folders]
        self._are_separate = are_separate
        self._shared: list[Path] = []
        self._copies: list[Path] = []
        self._namespaces: list[MountNamespace] = []
        self._directories: list[tuple[Path, Path]] = []
        """Directories of the machine, each with where a server's changes to it go."""
        self._original_watch: FolderWatch | None = None
        self._folder_watches: list[FolderWatch] = []
        self._directory_watches: list[tuple[Path, FolderWatch]] = []
        self._inseparable: dict[Path, str] = {}
        self.disk_by_server: dict[str, ServerDisk] = {}
        """Empty unless each server has its own disk."""

    @property
    def first_folder(self) -> Path:
        """The working directory of the first web server."""
        return self._copies[0]

    @property
    def limitation(self) -> str:
        """A sentence on what the servers share although they should not, or ""."""
        if not self._inseparable:
            return ""
        paths = ", ".join(map(_abbreviate_home, self._inseparable))
        reasons = "; ".join(dict.fromkeys(self._inseparable.values()))
        return (
            f"the web servers shared {paths} ({reasons}), so local files there were "
            "found only if they were new in $HOME or $TMPDIR"
        )

    def create(self) -> None:
        """Create the disks. Raises WorkloadError if a folder cannot be shared."""
        names = self._application.shared_folders or ()
        self._shared = sorted({self._find_shared_folder(name) for name in names})
        self._root.mkdir()
        self._root.chmod(
            0o711
        )  # A service that root starts may change to another user.
        self._copy_folder()
        if self._are_separate:
            folders = cycle(self._copies)
            for server in self._servers:
                self.disk_by_server[server] = self._create_disk(server, next(folders))

    def _find_shared_folder(self, name: str) -> Path:
        path = (self._folder / os.path.expanduser(name)).resolve()
        try:
            # A folder of the workload is created in the copy.
            if path.exists() or not path.is_relative_to(self._folder):
                path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise WorkloadError(
                f"shared_folders: {name} cannot be used as a folder: {error.strerror}"
            ) from None
        return path

    def _copy_folder(self) -> None:
        is_copied_for_each = self._are_separate and self._folder not in self._shared
        for number in range(len(self._servers) if is_copied_for_each else 1):
            root = self._root / str(number + 1)
            source = self._application.source_folder
            copy = make_working_copy(source, root, self._own_folders)
            self._copies.append(copy)
            for name in _relative_names(self._shared, self._folder):
                self._share_with_first_copy(copy, name)
        unwatched = [*self._own_folders, *self._shared]
        if self._folder not in self._shared:
            self._original_watch = FolderWatch(self._folder, unwatched)

    def copy_version(self, version: UserApplication) -> dict[str, ServerDisk]:
        """Return each server's disk with a copy of another version's folder."""
        disks = {}
        for server, namespace in zip(self._servers, self._namespaces, strict=True):
            root = self._root / f"{server}-next"
            copy = make_working_copy(version.source_folder, root, self._own_folders)
            for name in _relative_names(self._shared, self._folder):
                self._share_with_first_copy(copy, name)
            variables = self.disk_by_server[server].variables
            prefix = namespace.command_prefix(copy)
            disks[server] = ServerDisk(str(copy), variables, prefix)
        return disks

    def _share_with_first_copy(self, copy: Path, name: Path) -> None:
        path = copy / name
        if path.resolve() != path:
            return  # The copies have a link on this path, so they share it already.
        path.mkdir(parents=True, exist_ok=True)
        if copy != self.first_folder:
            shutil.rmtree(path)
            path.symlink_to(self.first_folder / name)

    def _create_disk(self, server: str, folder: Path) -> ServerDisk:
        disk = self._root / server
        temp, layers = disk / "tmp", disk / "layers"
        for path, mode in ((disk, 0o711), (temp, 0o1777), (layers, 0o700)):
            path.mkdir()
            path.chmod(mode)
        machine_temp = Path(tempfile.gettempdir()).resolve()
        for name in _relative_names(self._shared, machine_temp):
            if not (temp / name).exists():
                (temp / name).parent.mkdir(parents=True, exist_ok=True)
                (temp / name).symlink_to(machine_temp / name)
        variables = {}
        if not self._is_shared(machine_temp):
            variables["TMPDIR"] = str(temp)
            self._directories.append((machine_temp, temp))
        home = Path.home().resolve()
        directories = [*TEMP_DIRECTORIES, machine_temp, home]
        namespace = self._overlay(directories, layers)
        if home in self._inseparable:
            _link_entries(home, disk / "home", home)
            variables["HOME"] = str(disk / "home")
            self._directories.append((home, disk / "home"))
        return ServerDisk(str(folder), variables, namespace.command_prefix(folder))

    def _is_shared(self, path: Path) -> bool:
        return any(path.is_relative_to(shared) for shared in self._shared)

    def _overlay(self, directories: Iterable[Path], layers: Path) -> MountNamespace:
        paths = {
            path.resolve()
            for path in directories
            if os.access(path, os.R_OK | os.W_OK)
            and not self._is_shared(path.resolve())
        } - {Path("/")}
        if self._folder in paths:
            paths.remove(self._folder)
            self._inseparable[self._folder] = "it is the workload's folder"
        layer_by_path = {p: layers / str(n) for n, p in enumerate(sorted(paths))}
        # An overlay would hide the mounts below it, and disconnect the sockets.
        mounts = [Path(mount.mountpoint) for mount in psutil.disk_partitions(all=True)]
        own = [self._root, self._folder, self._application.source_folder.resolve()]
        others = filterfalse(_is_in_target_folder, [*mounts, *_socket_paths()])
        kept = [*own, *self._shared, *others]
        namespace = MountNamespace(layer_by_path, kept, layers / "namespace")
        self._namespaces.append(namespace)
        self._inseparable |= namespace.errors
        self._directories += [
            (path, layer / UPPER_FOLDER)
            for path, layer in layer_by_path.items()
            if path not in namespace.errors
        ]
        return namespace

    def service_files(self) -> ServiceFiles:
        """Return where the service's files are."""
        others, directories = tuple(self._copies[1:]), tuple(self._directories)
        prefixes = [
            prefix
            for namespace in self._namespaces
            if not namespace.errors and (prefix := namespace.command_prefix(Path("/")))
        ]
        return ServiceFiles(
            self._folder, self.first_folder, others, directories, prefixes
        )

    def watch(self) -> None:
        """Notice the files that several web servers write from now on."""
        if len(self._servers) < 2:
            return
        shared_names = _relative_names(self._shared, self._folder)
        if self._folder not in self._shared:
            self._folder_watches = [
                FolderWatch(
                    copy, [*self._own_folders, *(copy / n for n in shared_names)]
                )
                for copy in self._copies
            ]
        self._directory_watches = [
            (path, FolderWatch(changes)) for path, changes in self._directories
        ]

    def written_names(self) -> str:
        """Return the first few places on the servers' disks where files were written
        since `watch`, or "".
        """
        names = self._names_written_in_folders()
        for path, watch in self._directory_watches:
            names |= {f"{_abbreviate_home(path)}/{n}" for n in watch.written_places()}
        return list_names(names)

    def _names_written_in_folders(self) -> set[str]:
        return {name for w in self._folder_watches for name in w.written_places()}

    def warnings(self) -> list[str]:
        """Return what the service did with files that its figures do not show."""
        warnings: list[str] = []
        if len(self._copies) < 2:
            warnings += [text for w in self._folder_watches for text in w.warnings()]
        elif names := list_names(self._names_written_in_folders()):
            warnings.append(
                f"files were written in a web server's own folder ({names}). The other "
                "servers do not see them, and they would be lost with it. If they "
                "belong on a network file system, declare `shared_folders`"
            )
        if self._original_watch is not None:
            warnings += self._original_watch.warnings_for_original()
        return list(dict.fromkeys(warnings))

    def close(self) -> None:
        """Release the mount namespaces."""
        while self._namespaces:
            self._namespaces.pop().close()

    def reset(self) -> None:
        """Replace the disks of stopped web servers by new ones, at the same paths."""
        self.close()
        self.keep_logs()
        shutil.rmtree(self._root)
        self._copies, self._directories = [], []
        self._folder_watches, self._directory_watches = [], []
        self.create()

    def keep_logs(self) -> None:
        """Move the logs that the service began to the workload's folder."""
        for copy in self._copies:
            if copy.is_dir():
                keep_new_logs(copy, self._application.source_folder)


def _relative_names(paths: Iterable[Path], parent: Path) -> list[Path]:
    return [path.relative_to(parent) for path in paths if parent in path.parents]


def _abbreviate_home(path: Path) -> str:
    return "~" if path == Path.home().resolve() else str(path)


def _link_entries(original: Path, mirror: Path, home: Path) -> None:
    """Create `mirror` with a link to each entry of a folder in the home."""
    mirror.mkdir(mode=0o700)
    for path in original.iterdir():
        if path.relative_to(home).as_posix() in XDG_FOLDERS and os.access(
            path, os.R_OK
        ):
            _link_entries(path, mirror / path.name, home)
        else:
            (mirror / path.name).symlink_to(path)


def _is_in_target_folder(path: Path) -> bool:
    """A target could not remove its disk while a namespace keeps a part of it."""
    return any(os.path.exists(folder / OWNER_LOCK_FILE) for folder in path.parents)


def _socket_paths() -> list[Path]:
    """Return the Unix sockets to which a service may connect, such as a cache's."""
    with suppress(FileNotFoundError):
        names = SOCKET_PATH_PATTERN.findall(Path("/proc/net/unix").read_bytes())
        return [Path(os.path.realpath(os.fsdecode(name))) for name in set(names)]
    return []
