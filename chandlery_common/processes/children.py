"""Starts a supervisor's child processes, and reaps them and their descendants.

    with Processes(on_death) as processes:
        child = processes.start(Command((program, argument), log=path))
        code = await child.exited

A killed server leaves children behind (PostgreSQL's backends start their own sessions),
and an unreaped process keeps its pid, which blocks restarts by lock files. So the
supervisor is a child subreaper, reaps all descendants, and gets their CPU time from
wait4. If it is killed itself, the kernel ends its children. It waits for any child, so
no other code in the process may do so. On other systems than Linux, orphans belong to
init, and children outlive a killed supervisor.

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
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

IS_LINUX = sys.platform == "linux"
PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
OUTPUT_LIMIT = 4000  # characters of a failed command that are shown
JOB_TIMEOUT_S = 60.0
CGROUP_SETTING = "CHANDLERY_CGROUP"

_LIBC = ctypes.CDLL(None, use_errno=True)


class SupervisionError(Exception):
    """One line that says what is wrong and what to do next."""

    exit_code = 1


class ControlError(SupervisionError):
    """A supervisor refused, or does not answer."""


class StartError(SupervisionError):
    """A process did not start; the message includes the end of its log."""


@dataclass(frozen=True)
class SystemAccount:
    """How to run as another user: a command prefix, or user and group ids."""

    prefix: tuple[str, ...] = ()
    user: int | None = None
    group: int | None = None

    def own(self, path: Path) -> None:
        """Change the owner of a folder or file, so that the server can write it."""
        if self.user is not None and self.group is not None:
            os.chown(path, self.user, self.group)


@dataclass(frozen=True)
class Command:
    """What to execute: arguments, environment, user, CPU cores."""

    argv: tuple[str, ...]
    env: Mapping[str, str] = field(default_factory=dict)  # added to ours
    cwd: Path | None = None
    account: SystemAccount = field(default_factory=SystemAccount)
    cores: frozenset[int] | None = None  # None: all
    log: Path | None = None  # stdout and stderr are appended there
    cgroup: Path | None = None  # cgroup2 folder, entered before anything else
    orphan_signal: signal.Signals = signal.SIGKILL  # when its supervisor was killed


@dataclass
class Child:
    """One direct child; `exited` resolves to its wait status code as in subprocess."""

    pid: int
    exited: asyncio.Future[int]
    log: Path | None = None


OnDeath = Callable[[int, resource.struct_rusage], None]


class Processes:
    """All children of this process. Only one per process; needs the main thread."""

    def __init__(self, on_death: OnDeath | None = None) -> None:
        """`on_death(pid, usage)` is called for every reaped process, adopted ones
        too."""
        self._children: dict[int, Child] = {}
        self._on_death = on_death

    def __enter__(self) -> "Processes":
        if IS_LINUX:
            _LIBC.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        asyncio.get_running_loop().add_signal_handler(signal.SIGCHLD, self.reap)
        return self

    def __exit__(self, *_: object) -> None:
        asyncio.get_running_loop().remove_signal_handler(signal.SIGCHLD)

    def logs(self) -> set[Path]:
        """Where the output of those goes that run now."""
        return {child.log for child in self._children.values() if child.log}

    def start(self, command: Command) -> Child:
        """Start and return at once; OSError if the program cannot be executed."""
        with open(command.log or os.devnull, "ab") as log:
            popen = subprocess.Popen(
                [*command.account.prefix, *command.argv],
                env={**os.environ, **command.env},
                cwd=command.cwd,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                user=command.account.user,
                group=command.account.group,
                extra_groups=None if command.account.user is None else [],
                start_new_session=True,
                preexec_fn=_before_exec(command),
            )
        exited = asyncio.get_running_loop().create_future()
        child = Child(popen.pid, exited, command.log)
        self._children[popen.pid] = child
        # We reap it ourselves, so Popen must not wait for it again.
        popen.returncode = 0
        return child

    async def run(self, command: Command, timeout_s: float = JOB_TIMEOUT_S) -> str:
        """Run to the end and return the output; StartError on failure."""
        with tempfile.TemporaryDirectory(prefix="chandlery-job-") as folder:
            log = Path(folder) / "output"
            child = self.start(
                Command(
                    command.argv, command.env, command.cwd, command.account, log=log
                )
            )
            try:
                async with asyncio.timeout(timeout_s):
                    code = await asyncio.shield(child.exited)
            except TimeoutError:
                os.kill(child.pid, signal.SIGKILL)
                code = await child.exited
            except asyncio.CancelledError:
                os.kill(child.pid, signal.SIGKILL)
                raise
            output = log.read_text(errors="replace")
        if code != 0:
            name = Path(command.argv[0]).name
            tail = output[-OUTPUT_LIMIT:].strip()
            raise StartError(f"{name} failed ({describe_exit(code)}): {tail}")
        return output

    def reap(self) -> None:
        """Collect all dead children, including adopted ones."""
        while True:
            try:
                pid, status, usage = os.wait4(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            if self._on_death is not None:
                self._on_death(pid, usage)
            child = self._children.pop(pid, None)
            if child is not None and not child.exited.done():
                child.exited.set_result(os.waitstatus_to_exitcode(status))


def describe_exit(code: int) -> str:
    """'signal 9' or 'code 3', as in the control socket's answers."""
    return f"signal {-code}" if code < 0 else f"code {code}"


def component_cgroup(name: str) -> Path | None:
    """The cgroup of a component's processes, CHANDLERY_CGROUP/NAME, for kernel-based
    counters and filters; None if not requested."""
    folder = os.environ.get(CGROUP_SETTING)
    if not folder:
        return None
    cgroup = Path(folder, name)
    cgroup.mkdir(exist_ok=True)
    return cgroup


def _before_exec(command: Command) -> Callable[[], None]:
    parent = os.getpid()

    def prepare() -> None:
        if IS_LINUX:
            _LIBC.prctl(PR_SET_PDEATHSIG, command.orphan_signal, 0, 0, 0)
        if os.getppid() != parent:  # the parent died before the death signal was set
            os._exit(1)
        if command.cgroup is not None:
            (command.cgroup / "cgroup.procs").write_text("0")
        if command.cores is not None:
            os.sched_setaffinity(0, command.cores)

    return prepare
