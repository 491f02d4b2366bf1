"""Prepares a user's service for a topology, and collects what it leaves behind.

The service runs in a copy of the workload's folder. For a cluster, `pack_service`
archives that folder, and `unpack_service` restores it on each host of a web server.
"""

import io
import json
import os
import re
import shlex
import tarfile
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from chandlery.bench.errors import BenchError
from chandlery.bench.workload.profile import UserApplication
from chandlery.common.documents import read_json
from chandlery.common.service_variables import (
    DECLARATIONS_ENV_VAR,
    expand_variables,
    remove_secrets,
)

SERVICE_COMMAND_OPTION_PREFIX = "--service="
WORKER_OPTION_PREFIX = "--service-worker="
PREPARED_SQL_FILE = "prepared.sql"
SERVICE_START_TIMEOUT_S = 60.0
"""Seconds that a topology allows each copy of a service for its start."""
OWN_PYTHON_NAMES = ("python", "python3")
WEB_ROLES = ("web", "server")
WEB_SERVER_PATTERN = re.compile(r"server|app\d+")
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
INHERITED_NAME_PATTERN = re.compile(
    r"PATH|HOME|USER|LOGNAME|SHELL|TERM|TMPDIR|TZ|LANG(UAGE)?|LC_\w+|XDG_\w+_HOME"
    r"|LD_LIBRARY_PATH|SSL_CERT_(FILE|DIR)|VIRTUAL_ENV|CONDA_PREFIX|PYTHON\w+|NODE_PATH"
    r"|GEM_(HOME|PATH)|GO(PATH|ROOT)|CLASSPATH|(JAVA|CARGO|RUSTUP)_HOME|DOTNET_ROOT"
    r"|CHANDLERY_(\w+_BIN|CGROUP|CONDA_MIRROR|SERVICE_ENV_.+)"
)
"""The variables that locate programs or set the locale. Any other may hold the address
or the password of a real server.
"""
SERVICE_START_ERROR_PATTERN = re.compile(
    r"((?:\w+: the service at|\w+: the worker|preparing the database) [^\n;]*); "
    r"log [^\n]*:\n(.*)",
    re.DOTALL,
)


def service_options(application: UserApplication, folder: str = "") -> list[str]:
    """Return the options of `central up` that run the service, by default in the
    application's own folder.
    """
    options = [
        SERVICE_COMMAND_OPTION_PREFIX + shlex.join(application.command),
        f"--service-dir={folder or application.folder.absolute()}",
        f"--service-health={application.health_path}",
    ]
    if application.worker:
        options.append(WORKER_OPTION_PREFIX + shlex.join(application.worker))
    return options


def service_environment(env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that give `central up` the application's `env`."""
    return {DECLARATIONS_ENV_VAR: json.dumps(dict(env))}


def inherited_variables(declarations: Iterable[str]) -> dict[str, str]:
    """Return the part of this process's environment that a service gets, given its
    command lines and the values of its `env`.
    """
    named = {name for text in declarations for name in re.findall(r"\$\{?(\w+)", text)}
    return {
        name: value
        for name, value in os.environ.items()
        if name in named or INHERITED_NAME_PATTERN.fullmatch(name)
    }


def write_prepared_sql(sql: bytes, folder: Path, timeout_s: float) -> list[str]:
    """Save a prepared database, and return the options of `central up` that load it."""
    path = folder / PREPARED_SQL_FILE
    path.touch(0o600)
    path.write_bytes(sql)
    return [f"--service-sql={path}", f"--service-prepare-timeout-s={timeout_s}"]


def parse_service_start_error(output: str) -> str | None:
    """Return why the service did not start, given the output of `central up`. Return
    None if the service is not the cause.
    """
    match = SERVICE_START_ERROR_PATTERN.search(output)
    return match and f"{match[1]}. Its last output:\n{match[2].strip()}"


def python_hint(application: UserApplication, *commands: str) -> str:
    """Return a line for an error of the named commands, if one of them runs
    chandlery's interpreter, which may lack the application's packages.
    """
    names = [
        name
        for name, words in application.commands.items()
        if name in commands and _program_of(words) in OWN_PYTHON_NAMES
    ]
    if not names:
        return ""
    return (
        f"\nIn {' and '.join(names)}, `python` means chandlery's own interpreter. To "
        "use yours, write `env python` or its path, such as `.venv/bin/python`."
    )


def _program_of(command: Sequence[str]) -> str:
    return next((word for word in command if not re.match(r"\w+=", word)), "python")


def topology_secrets(target_dir: Path) -> list[str]:
    """Return the passwords and tokens of the topology in a directory."""
    path = target_dir / "secrets.json"
    # The file is missing if the topology failed before it started anything.
    return list(read_json(path).values()) if path.exists() else []


def read_log_end(path: Path, secrets: Collection[str]) -> str:
    """Return the end of a log, without these secrets."""
    with path.open("rb") as log:
        if (excess := path.stat().st_size - BYTES_SAVED_PER_LOG_MAX) > 0:
            log.seek(excess)
            log.readline()  # The cut may have gone through a secret.
        return remove_secrets(log.read().decode(errors="replace"), secrets)


def save_service_logs(
    target_dir: Path, log_folder: Path, runs_service: bool, secrets: Collection[str]
) -> None:
    """Append the logs of the topology in `target_dir` to files in `log_folder`, without
    its passwords and `secrets`. The logs of a user's service get a prefix.
    """
    secrets = [*secrets, *topology_secrets(target_dir)]
    for path in target_dir.glob("logs/*.log"):
        is_service = runs_service and WEB_SERVER_PATTERN.fullmatch(path.stem)
        if (text := read_log_end(path, secrets)) or is_service:
            name = f"service-{path.name}" if is_service else path.name
            with (log_folder / name).open("a", encoding="utf-8") as log:
                log.write(text)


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
        if is_path_skipped(path):
            continue
        if path.is_symlink() or path.is_file():
            yield path
        elif path.is_dir():
            yield path
            yield from _walk_service_folder(path)


def is_path_skipped(path: Path) -> bool:
    """Return whether a path in the service's folder is not part of the service."""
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
        archive.extractall(folder, filter="data")


def executables_required_by_service(application: UserApplication) -> set[str]:
    """Return the programs that a host must have for all of the service's commands."""
    programs = (
        executable_required_by_service(replace(application, command=command))
        for command in application.commands.values()
    )
    return set(filter(None, programs))


def executable_required_by_service(application: UserApplication) -> str | None:
    """Return the program that a host must have in order to run the service. Return None
    if the program is Python, comes with the service's folder, or cannot be checked yet:
    `prepare` may build it, and its path may depend on the host's environment.
    """
    program = expand_variables(_program_of(application.command), application.env)
    if program in OWN_PYTHON_NAMES or "$" in program:
        return None
    if os.sep in program and not os.path.isabs(program):
        path = Path(os.path.normpath(application.folder / program))
        is_after_prepare = application.prepare not in ((), application.command)
        if is_after_prepare and not path.exists():
            return None
        if path in service_files(application.folder, application.private_files):
            return None
        raise BenchError(
            f"the service's program {program} is not among the files that are copied "
            "to the cluster's hosts; name a program that is installed there"
        )
    return program
