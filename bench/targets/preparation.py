"""Runs the `prepare` command of a user's application, once for all targets of a run.

The command gets a temporary PostgreSQL server and a copy of the application's folder.
Every target then starts from a dump of that database and from those files. The dump may
contain secrets, so it is not stored with the run, and a resumed run prepares again.

A variant with its own folder is prepared separately. One with its own command keeps
the workload's `prepare` and `worker`.
"""

import atexit
import shlex
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from chandlery.bench.harness.mistakes import WorkloadError
from chandlery.bench.machine.cleanup import remove_folder_if_killed
from chandlery.bench.targets.application import (
    PREPARED_SQL_FILE,
    inherited_variables,
    parse_service_start_error,
    python_hint,
    read_log_end,
    topology_secrets,
)
from chandlery.bench.targets.processes import ChildProcess, TargetError
from chandlery.bench.targets.programs import provide_programs
from chandlery.bench.targets.working_copy import standing_in
from chandlery.bench.workload.profile import PreparedApplication, UserApplication
from chandlery.common.disks import find_data_root
from chandlery.common.documents import write_json
from chandlery.common.install_info import PYTHON_MODULE_COMMAND
from chandlery.common.service_variables import secret_values

DUMP_MODULE = "chandlery.central_baseline.composition.prepared_dump"
RESET_MODULE = "chandlery.central_baseline.composition.database_reset"
PREPARING_MESSAGE = "preparing the database, once for all targets"
DATABASE_START_TIMEOUT_S = 300.0
DUMP_MB_MAX = 1000
"""The dump is kept in memory, and is sent to a cluster's hosts in one message."""


@dataclass(frozen=True, slots=True, repr=False)
class PreparationOutcome:
    """The command's output, and either why it failed or what it produced."""

    log: str
    error: str = ""
    sql: bytes = b""
    archive: bytes | None = None

    def keep(self, application: UserApplication, log_folder: Path) -> None:
        """Save the log, and keep the result for later targets. Raises WorkloadError
        after a failure, which every other target would repeat.
        """
        with (log_folder / "prepare.log").open("a", encoding="utf-8") as log:
            log.write(self.log)
        if self.error:
            raise WorkloadError(self.error + python_hint(application, "prepare"))
        prepared = PreparedApplication(self.sql, self.archive, application.stand_in)
        application.prepared_by_folder[application.folder] = prepared


def preparation_timeout_s(application: UserApplication) -> float:
    """Return the seconds allowed for the database's start, the command and the dump."""
    return DATABASE_START_TIMEOUT_S + 2 * application.prepare_timeout_s


async def prepare_in_copy(application: UserApplication, log_folder: Path) -> None:
    """Run the `prepare` command in a copy of the application's folder, which later
    targets use until this process exits. Raises WorkloadError.
    """
    if application.stand_in is None:
        stack = ExitStack()
        application = stack.enter_context(standing_in(application, log_folder))
        # Handlers run in reverse, so this one precedes that of the temporary folder.
        atexit.register(stack.close)
    outcome = await run_preparation(application)
    outcome.keep(application, log_folder)


async def run_preparation(application: UserApplication) -> PreparationOutcome:
    """Run the application's `prepare` command on this machine, in its source folder."""
    if problem := (await provide_programs(["postgres"]))["postgres"].get("problem"):
        raise TargetError(problem)
    with (
        tempfile.TemporaryDirectory(prefix="chandlery-", dir=find_data_root()) as name,
        remove_folder_if_killed(Path(name)) as watcher,
    ):
        child = _dump_process(application, Path(name))
        await child.start(pass_fds=[watcher.pipe_fd])
        try:
            code = await child.wait(preparation_timeout_s(application))
        finally:
            await child.stop()
        return _read_outcome(application, Path(name), code)


async def reset_database(
    application: UserApplication, target_dir: Path, log_folder: Path
) -> None:
    """Make a running target's database as `prepare` left it. Raises TargetError."""
    argv = [*PYTHON_MODULE_COMMAND, RESET_MODULE, str(target_dir)]
    if application.prepared is not None:
        argv.append(str(target_dir.parent / PREPARED_SQL_FILE))
    child = ChildProcess(argv, log_folder / "reset.log")
    await child.start()
    try:
        if await child.wait(preparation_timeout_s(application)):
            raise TargetError(f"the database could not be reset: {child.log_tail()}")
    finally:
        await child.stop()


def _dump_process(application: UserApplication, folder: Path) -> ChildProcess:
    folder.chmod(0o711)  # PostgreSQL may run as another user.
    settings = {
        "rung": "single",
        "folder": str(folder / "t"),
        "service": shlex.join(application.command),
        "service_dir": str(application.source_folder.absolute()),
        "service_env": dict(application.env),
        "service_prepare": shlex.join(application.prepare),
        "service_prepare_timeout_s": application.prepare_timeout_s,
    }
    settings_file = folder / "settings.json"
    write_json(settings_file, settings)
    dump = folder / PREPARED_SQL_FILE
    output = folder / "output.log"
    for path in (dump, output):
        path.touch(0o600)
    argv = [*PYTHON_MODULE_COMMAND, DUMP_MODULE, str(settings_file), str(dump)]
    inherited = inherited_variables([*application.prepare, *application.env.values()])
    return ChildProcess(argv, output, inherited=inherited)


def _read_outcome(
    application: UserApplication, folder: Path, exit_code: int
) -> PreparationOutcome:
    secrets = [*topology_secrets(folder / "t"), *secret_values(application.env)]
    log_file = folder / "t/logs/prepare.log"
    log = read_log_end(log_file, secrets) if log_file.exists() else ""
    if exit_code:
        output = read_log_end(folder / "output.log", secrets)
        error = parse_service_start_error(output)
        return PreparationOutcome(
            log, error or f"the database could not be prepared: {output.strip()}"
        )
    dump = folder / PREPARED_SQL_FILE
    if dump.stat().st_size > DUMP_MB_MAX * 10**6:
        error = f"the prepared database has over {DUMP_MB_MAX:,} MB; prepare less data"
        return PreparationOutcome(log, error)
    return PreparationOutcome(log, sql=dump.read_bytes())
