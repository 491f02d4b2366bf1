"""Prepares a user's service for a topology, and collects what it leaves behind.

The service runs in the workload's folder. For a cluster, `pack_service` archives that
folder, and `unpack_service` restores it on each host that runs an app server.
"""

import io
import os
import re
import shlex
import tarfile
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

from chandlery.bench.errors import BenchError
from chandlery.bench.workload.profile import UserApplication
from chandlery.common.documents import UnreadableInputError, read_json
from chandlery.common.redaction import REDACTED

SERVICE_COMMAND_OPTION_PREFIX = "--service="
SERVICE_START_TIMEOUT_S = 60.0
"""Seconds that a topology allows each copy of a service for its start."""
WEB_ROLES = ("web", "server")
BYTES_SAVED_PER_LOG_MAX = 4 << 20  # Only this much of the end of each log is kept.
SERVICE_FOLDER_MB_MAX = 200
SERVICE_FOLDER_FILES_MAX = 100_000
SKIPPED_PATH_NAMES = (
    ".git",
    "__pycache__",
    ".mypy_cache",
    ".ruff_cache",
    ".ssh",
    ".gnupg",
    ".aws",
    ".kube",
)
MARKERS_OF_FOLDERS_TO_SKIP = (
    ("pyvenv.cfg",),  # a virtual environment
    ("rung.json",),  # a topology, with its passwords
    ("descriptor.json", "genesis.json"),  # a network, with its keys
    ("manifest.json", "scenario.toml"),  # a run, with its targets' credentials
)
"""A folder that contains all files of one group is not copied to a cluster."""
SERVICE_START_ERROR_PATTERN = re.compile(
    r"(\w+: the service at [^\n;]*); log [^\n]*:\n(.*)", re.DOTALL
)


def service_options(application: UserApplication, folder: str = "") -> list[str]:
    """Return the options of `central up` that run the service, by default in the
    application's own folder.
    """
    return [
        SERVICE_COMMAND_OPTION_PREFIX + shlex.join(application.command),
        f"--service-dir={folder or application.folder.absolute()}",
        f"--service-health={application.health_path}",
    ]


def parse_service_start_error(output: str) -> str | None:
    """Return why the service did not start, given the output of `central up`. Return
    None if the service is not the cause.
    """
    match = SERVICE_START_ERROR_PATTERN.search(output)
    return match and f"{match[1]}. Its last output:\n{match[2].strip()}"


def save_service_logs(target_dir: Path, names: list[str], log_folder: Path) -> None:
    """Append the logs of these app servers to files in `log_folder`, without the
    topology's passwords. `target_dir` is the topology's directory.
    """
    try:
        secrets = read_json(target_dir / "secrets.json").values()
    except UnreadableInputError:
        return  # The topology failed before it started anything.
    for name in names:
        with suppress(FileNotFoundError):
            content = (target_dir / "logs" / f"{name}.log").read_bytes()
            for secret in secrets:
                content = content.replace(secret.encode(), REDACTED.encode())
            with (log_folder / f"service-{name}.log").open("ab") as log:
                log.write(content[-BYTES_SAVED_PER_LOG_MAX:])


def service_files(folder: Path, private_files: Collection[Path] = ()) -> list[Path]:
    """List the files that a cluster's hosts receive. Raises BenchError if they exceed
    a limit, or if a link leaves the folder.
    """
    private_paths = {os.path.realpath(path) for path in private_files}
    paths: list[Path] = []
    size = 0
    for path in _walk_service_folder(folder):
        if private_paths and os.path.realpath(path) in private_paths:
            continue
        paths.append(path)
        size += path.lstat().st_size
        if (
            size > SERVICE_FOLDER_MB_MAX * 10**6
            or len(paths) > SERVICE_FOLDER_FILES_MAX
        ):
            raise BenchError(
                f"{folder} is copied to the cluster's hosts, but has more than "
                f"{SERVICE_FOLDER_MB_MAX} MB or {SERVICE_FOLDER_FILES_MAX:,} files; "
                "move the workload and the service to a folder of their own"
            )
        if path.is_symlink() and (
            path.readlink().is_absolute()
            or not path.resolve().is_relative_to(folder.resolve())
        ):
            raise BenchError(
                f"the link {path} would not work on the cluster's hosts; replace it "
                "with a copy"
            )
    return paths


def _walk_service_folder(folder: Path) -> Iterator[Path]:
    for path in sorted(folder.iterdir()):
        if _is_path_skipped(path):
            continue
        if path.is_symlink() or path.is_file():
            yield path
        elif path.is_dir():
            yield path
            yield from _walk_service_folder(path)


def _is_path_skipped(path: Path) -> bool:
    if path.name == "runs" and (path / "latest").is_symlink():
        return True  # Any other folder of that name may be part of the service.
    return path.name in SKIPPED_PATH_NAMES or (
        path.is_dir()
        and any(
            all((path / n).exists() for n in names)
            for names in MARKERS_OF_FOLDERS_TO_SKIP
        )
    )


def pack_service(folder: Path, private_files: Collection[Path] = ()) -> bytes:
    """Return a tar archive of a service's folder. Raises BenchError."""
    content = io.BytesIO()
    try:
        with tarfile.open(fileobj=content, mode="w") as archive:
            for path in service_files(folder, private_files):
                archive.add(path, path.relative_to(folder), recursive=False)
    except OSError as error:
        raise BenchError(f"{error.filename} cannot be read: {error.strerror}") from None
    return content.getvalue()


def unpack_service(content: bytes, folder: Path) -> None:
    """Extract an archive from `pack_service` into a new private folder."""
    folder.mkdir(mode=0o700)
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        # Python has had extraction filters since 3.11.4.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)


def executable_required_by_service(application: UserApplication) -> str | None:
    """Return the program that a host must have in order to run the service. Return None
    if the program is Python, or comes with the service's folder.
    """
    arguments = (arg for arg in application.command if not re.match(r"\w+=", arg))
    program = next(arguments, "python")
    if program in ("python", "python3"):
        return None
    if os.sep in program and not os.path.isabs(program):
        path = Path(os.path.normpath(application.folder / program))
        if path in service_files(application.folder, application.private_files):
            return None
        raise BenchError(
            f"the service's program {program} is not among the files that are copied "
            "to the cluster's hosts; name a program that is installed there"
        )
    return program
