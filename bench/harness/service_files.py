"""Shows a workload the files that its service has created.

The service runs in a temporary copy of the workload's folder, but `setup` and
`read_back` look in the folder itself, for example for a token that the service writes
when it starts. While they run, the folder therefore has a symbolic link to each new
file of the copy. A user's file is never replaced, even if the service has changed it.

If the web servers have their own disks, `setup` sees the first server's version of a
path, also in the home and the temporary directories. `read_back` sees the files of all
servers in the workload's folder. It gets no links elsewhere.
"""

import asyncio
import os
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    ExitStack,
    asynccontextmanager,
    suppress,
)
from dataclasses import dataclass
from pathlib import Path

from chandlery.bench.errors import BenchError
from chandlery.common.documents import read_json, write_json

PATHS_FILE = "service-files.json"
"""The file through which a target's folder tells its clients the paths."""
CHANGED_FILES_NAMED_MAX = 3
REMOVE_LINKS_SCRIPT = 'for path; do [ ! -L "$path" ] || rm "$path" || exit; done'


@dataclass(frozen=True, slots=True)
class ServiceFiles:
    """A workload's folder, and the copies of it in which the web servers run.
    `directories` pairs other directories with where a server's changes to them go.
    `command_prefixes` run a command where those directories are copy-on-write.
    """

    folder: Path
    copy: Path
    other_copies: tuple[Path, ...] = ()
    directories: tuple[tuple[Path, Path], ...] = ()
    command_prefixes: Sequence[Sequence[str]] = ()

    def record_in(self, target_folder: Path) -> None:
        """Record the paths in a target's folder."""
        folders = self.folder, self.copy, *self.other_copies
        document = {
            "folders": [str(path.absolute()) for path in folders],
            "directories": [list(map(str, pair)) for pair in self.directories],
            "command_prefixes": self.command_prefixes,
        }
        write_json(target_folder / PATHS_FILE, document)

    @classmethod
    def recorded_in(cls, target_folder: Path) -> ServiceFiles | None:
        """Return the recorded paths, or None if the service runs in no copy here."""
        if not (target_folder / PATHS_FILE).exists():
            return None
        document = read_json(target_folder / PATHS_FILE)
        folder, copy, *others = map(Path, document["folders"])
        directories = tuple((Path(a), Path(b)) for a, b in document["directories"])
        files = cls(
            folder, copy, tuple(others), directories, document["command_prefixes"]
        )
        return files if copy.is_dir() else None

    def shown_in_folder(self) -> AbstractAsyncContextManager[None]:
        """Link the service's new files into their places during the block. An error in
        the block also names the files of which the workload saw an outdated version.
        """
        return self._shown(self.directories, merges_folders=False)

    def shown_to_audit(self) -> AbstractAsyncContextManager[None]:
        """Like `shown_in_folder`, but a new folder has the files of all web servers."""
        return self._shown((), merges_folders=True)

    @asynccontextmanager
    async def _shown(
        self, directories: Iterable[tuple[Path, Path]], merges_folders: bool
    ) -> AsyncIterator[None]:
        copies = [(self.folder, copy) for copy in (self.copy, *self.other_copies)]
        written = await asyncio.to_thread(_find_versions, [*copies, *directories])
        changed = [path for path in written if os.path.lexists(path)]
        with ExitStack() as links:
            new = written.keys() - changed
            for path in new:
                target = written[path][0]
                if merges_folders and len(written[path]) > 1:
                    scratch = links.enter_context(tempfile.TemporaryDirectory())
                    target = Path(scratch, "merged")
                    await asyncio.to_thread(_merge, written[path], target)
                # If the folder is read-only, the service could not have written there.
                with suppress(OSError):
                    path.symlink_to(target)
                    links.callback(_remove_link, path, target)
            await asyncio.to_thread(self._hide_from_servers, new)
            try:
                yield
            except BenchError as error:
                names = [
                    path.relative_to(self.folder)
                    for path in changed
                    if path.is_relative_to(self.folder)
                ]
                if names:
                    error.args = (f"{error}\n{_describe_changed_files(names)}",)
                raise

    def _hide_from_servers(self, links: Iterable[Path]) -> None:
        """Delete links from each server's view. Otherwise a server would write into the
        folder of another, and the kernel would let it even after the link is gone.
        """
        paths = [str(path) for path in links if not path.is_relative_to(self.folder)]
        for prefix in self.command_prefixes if paths else ():
            argv = [*prefix, "sh", "-c", REMOVE_LINKS_SCRIPT, "sh", *paths]
            result = subprocess.run(argv, capture_output=True, text=True, check=False)
            if result.returncode:
                raise BenchError(
                    f"the web servers' disks could not be kept apart: {result.stderr}"
                )


def _find_versions(copies: Iterable[tuple[Path, Path]]) -> dict[Path, list[Path]]:
    """Return the servers' versions of each path that is new or changed in a copy."""
    versions: dict[Path, list[Path]] = {}
    for folder, copy in copies:
        for original, version in _written_paths(folder, copy):
            versions.setdefault(original, []).append(version)
    return versions


def _written_paths(folder: Path, copy: Path) -> Iterator[tuple[Path, Path]]:
    for path in sorted(copy.iterdir()):
        original = folder / path.name
        # An overlay marks a deleted file with a character device.
        if path.is_symlink() or path.is_char_device() or path.name == "__pycache__":
            continue
        with suppress(FileNotFoundError):  # It was a temporary file.
            if not os.path.lexists(original):
                yield original, path
            elif path.is_dir():
                yield from _written_paths(original, path)
            elif path.stat().st_mtime_ns > original.stat().st_mtime_ns:
                yield original, path


def _merge(versions: Sequence[Path], merged: Path) -> None:
    """Create `merged` from links. Of a file, it shows the first server's version."""
    if len(versions) == 1 or not all(path.is_dir() for path in versions):
        merged.symlink_to(versions[0])
        return
    merged.mkdir()
    for name in {entry.name for folder in versions for entry in folder.iterdir()}:
        if entries := [f / name for f in versions if os.path.lexists(f / name)]:
            _merge(entries, merged / name)


def _remove_link(link: Path, target: Path) -> None:
    if link.is_symlink() and link.readlink() == target:
        link.unlink()


def _describe_changed_files(names: list[Path]) -> str:
    listed = ", ".join(map(str, names[:CHANGED_FILES_NAMED_MAX]))
    return (
        f"The service has changed {listed} in its copy of the workload's folder, but "
        "the workload sees your version. To read what the service writes, delete your "
        "file, or give the service an absolute path"
    )
