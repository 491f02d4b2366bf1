"""Starts a supervisor's child processes, and reaps them and their descendants.

    with ProcessManager(on_death) as processes:
        child = processes.start_child(Command((program, argument), log_path=path))
        code = await child.exit_code_future

A killed server can leave orphans behind, such as PostgreSQL's backend processes. An
orphan that is never reaped keeps its pid, and a lock file that names this pid would
block the server's restart. The supervisor therefore makes itself a child subreaper, so
that it adopts and reaps all orphans. It also gets their CPU time from wait4. Because
the supervisor waits for any child, no other code in its process may wait for a child.

On Linux, the kernel terminates the children if the supervisor is killed. On other
systems the children survive, and init adopts any orphans.

Source: prctl(2) PR_SET_CHILD_SUBREAPER and PR_SET_PDEATHSIG, wait4(2).
"""

import asyncio
import ctypes
import os
import resource
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

IS_LINUX = sys.platform == "linux"
PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
# Errors show at most this many characters of a failed command's output.
MAX_ERROR_OUTPUT_CHARS = 4000
COMMAND_TIMEOUT_S = 60.0
CGROUP_ENV_VAR = "CHANDLERY_CGROUP"
SHELL_OPERATORS = ("&&", "||", "|", ";", "&", ">", ">>", "<", "2>&1")

_LIBC = ctypes.CDLL(None, use_errno=True)


class SupervisionError(Exception):
    """A supervision error whose message says what is wrong and what to do next."""

    exit_code = 1


class ControlRequestError(SupervisionError):
    """A supervisor rejected a request or did not respond."""


class ProcessStartError(SupervisionError):
    """A process did not start; the message includes the end of its log."""


@dataclass(frozen=True)
class SystemAccount:
    """The OS user that a child process runs as.

    There are two ways to select the user. `switch_user_argv` holds a wrapper command
    such as `unshare`. Alternatively, `uid` and `gid` hold numeric ids.
    """

    switch_user_argv: tuple[str, ...] = ()
    uid: int | None = None
    gid: int | None = None

    def make_owner_of_path(self, path: Path) -> None:
        """Make this OS user the owner of `path`, so that a server that runs as this
        user can write there.
        """
        if self.uid is not None and self.gid is not None:
            os.chown(path, self.uid, self.gid)


@dataclass(frozen=True)
class CpuLimit:
    """A cgroup with a CPU quota, and the CPU cores to run on. None means no limit."""

    cgroup: Path | None = None
    cpus: frozenset[int] | None = None


@dataclass(frozen=True)
class Command:
    """A program to run, with its arguments, environment, user and CPU affinity."""

    argv: tuple[str, ...]
    # Extra environment variables for the process, in addition to those that it
    # inherits.
    env: Mapping[str, str] = field(default_factory=dict)
    cwd: Path | None = None
    os_account: SystemAccount = field(default_factory=SystemAccount)
    # CPU cores on which the process may run. None means all cores.
    cpu_affinity: frozenset[int] | None = None
    log_path: Path | None = None  # stdout and stderr are appended to this file.
    # The process joins this cgroup v2 directory before it executes the program.
    cgroup: Path | None = None
    # The process receives this signal if its supervisor dies.
    parent_death_signal: signal.Signals = signal.SIGKILL
    # The process does not inherit these environment variables.
    hidden_env: frozenset[str] = frozenset()
    # The process is subject to this limit before it executes the program. The limit's
    # cores replace `cpu_affinity`.
    cpu_limit: CpuLimit = CpuLimit()


@dataclass
class ChildProcess:
    """A direct child process. `exit_code_future` resolves to its return code, which is
    negative for a signal, as in `subprocess`.
    """

    pid: int
    exit_code_future: asyncio.Future[int]
    log_path: Path | None = None


ExitCallback = Callable[[int, resource.struct_rusage], None]


class ProcessManager:
    """Starts and reaps all children of this process.

    Create only one instance per process, and use it on the main thread.
    """

    def __init__(self, on_death: ExitCallback | None = None) -> None:
        """Create the process manager.

        The optional callback `on_death(pid, usage)` is called for each reaped
        process, including adopted orphans.
        """
        self._children: dict[int, ChildProcess] = {}
        self._on_child_exit = on_death

    def __enter__(self) -> ProcessManager:
        if IS_LINUX:
            _LIBC.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        asyncio.get_running_loop().add_signal_handler(
            signal.SIGCHLD, self.reap_exited_children
        )
        return self

    def __exit__(self, *_: object) -> None:
        asyncio.get_running_loop().remove_signal_handler(signal.SIGCHLD)

    def child_log_paths(self) -> set[Path]:
        """Return the log files of the running children."""
        return {child.log_path for child in self._children.values() if child.log_path}

    def start_child(self, command: Command) -> ChildProcess:
        """Start a command without waiting. Raises OSError if it cannot be run."""
        inherited = {
            name: value
            for name, value in os.environ.items()
            if name not in command.hidden_env
        }
        with open(command.log_path or os.devnull, "ab") as log:
            popen = subprocess.Popen(
                [*command.os_account.switch_user_argv, *command.argv],
                env={**inherited, **command.env},
                cwd=command.cwd,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                user=command.os_account.uid,
                group=command.os_account.gid,
                extra_groups=None if command.os_account.uid is None else [],
                start_new_session=True,
                preexec_fn=make_preexec_hook(command),
            )
        exit_future = asyncio.get_running_loop().create_future()
        child = ChildProcess(popen.pid, exit_future, command.log_path)
        self._children[popen.pid] = child
        # This class reaps the child itself, with wait4. Setting a return code stops
        # Popen from also trying to wait for it.
        popen.returncode = 0
        return child

    async def run_to_completion(
        self, command: Command, timeout_s: float = COMMAND_TIMEOUT_S
    ) -> str:
        """Run a command to completion and return its output. Raises ProcessStartError
        if it fails or times out.
        """
        with tempfile.TemporaryDirectory(prefix="chandlery-job-") as folder:
            log = Path(folder) / "output"
            child = self.start_child(
                Command(
                    command.argv,
                    command.env,
                    command.cwd,
                    command.os_account,
                    log_path=log,
                    hidden_env=command.hidden_env,
                )
            )
            try:
                async with asyncio.timeout(timeout_s):
                    code = await asyncio.shield(child.exit_code_future)
            except TimeoutError:
                os.kill(child.pid, signal.SIGKILL)
                code = await child.exit_code_future
            except asyncio.CancelledError:
                os.kill(child.pid, signal.SIGKILL)
                raise
            output = log.read_text(errors="replace")
        if code != 0:
            name = Path(command.argv[0]).name
            tail = output[-MAX_ERROR_OUTPUT_CHARS:].strip()
            raise ProcessStartError(f"{name} failed ({describe_exit(code)}): {tail}")
        return output

    def reap_exited_children(self) -> None:
        """Reap all children that have exited, including adopted orphans."""
        while True:
            try:
                pid, status, usage = os.wait4(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            if self._on_child_exit is not None:
                self._on_child_exit(pid, usage)
            child = self._children.pop(pid, None)
            if child is not None and not child.exit_code_future.done():
                child.exit_code_future.set_result(os.waitstatus_to_exitcode(status))


def explain_why_shell_is_needed(args: Iterable[str]) -> str:
    """Return why a user's command cannot run without a shell, or "" if it can."""
    for arg in args:
        if arg in SHELL_OPERATORS:
            return f"has '{arg}', but runs without a shell; write it as sh -c '...'"
    return ""


def describe_exit(code: int) -> str:
    """Format a return code as 'signal 9' or 'code 3', as the control socket does."""
    return f"signal {-code}" if code < 0 else f"code {code}"


def component_cgroup(name: str) -> Path | None:
    """Create the cgroup directory $CHANDLERY_CGROUP/NAME for a group of server
    processes, and return its path.

    Return None if the environment variable is unset. The cgroup lets the kernel measure
    and filter the activity of these processes together.
    """
    folder = os.environ.get(CGROUP_ENV_VAR)
    if not folder:
        return None
    cgroup = Path(folder, name)
    cgroup.mkdir(exist_ok=True)
    return cgroup


def make_preexec_hook(command: Command) -> Callable[[], None]:
    """Return the `preexec_fn` that sets a command's parent death signal, cgroup and CPU
    affinity.
    """
    parent_pid = os.getpid()

    def prepare() -> None:
        if IS_LINUX:
            _LIBC.prctl(PR_SET_PDEATHSIG, command.parent_death_signal, 0, 0, 0)
        # If the parent died before PR_SET_PDEATHSIG took effect, no signal will arrive,
        # so exit now.
        if os.getppid() != parent_pid:
            os._exit(1)
        for cgroup in (command.cgroup, command.cpu_limit.cgroup):
            if cgroup is not None:
                (cgroup / "cgroup.procs").write_text("0")
        if (cpus := command.cpu_limit.cpus or command.cpu_affinity) is not None:
            os.sched_setaffinity(0, cpus)

    return prepare
