"""Five machines, made of network and mount namespaces, set up as docs/cluster.md says.

The machines are joined by a bridge and have no route to anywhere else. Each one sees a
different directory at the path `home`, so they share no files except the installation.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from chandlery.central_baseline.servers.binaries import build_cache
from chandlery.common.timing import wait_until

GUIDE = (Path(__file__).parents[3] / "docs/cluster.md").read_text()
NUMBERS = range(1, 6)
DEADLINE_S = 240
COUNT_WORKERS = (
    "import distributed;"
    "distributed.Client('tls://10.0.0.1:8786', timeout=240).wait_for_workers(5, 240)"
)


def command_of_guide(start: str) -> str:
    """Return the first command in the guide that begins with these words."""
    return re.search(rf"^    ({start} .*)$", GUIDE, re.MULTILINE)[1]


def no_namespaces() -> str | None:
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "nsenter", "setpriv"))):
        return "network namespaces need root, iproute2 and util-linux"
    made = subprocess.run(["unshare", "--net", "--mount", "true"], check=False)
    return "this machine allows no namespaces" if made.returncode else None


class Machines:
    def __init__(self, home: Path) -> None:
        self.home = home
        self.workers: dict[int, subprocess.Popen] = {}
        self._holders: dict[int, subprocess.Popen] = {}
        self._started: list[subprocess.Popen] = []

    def folder(self, number: int) -> Path:
        """Return the directory that a machine sees as its home."""
        return self.home / f"machine{number}"

    def start(self, number: int, script: str, **options) -> subprocess.Popen:
        """Start a shell script in a machine's home directory."""
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        own = {"HOME": str(self.home), "TMPDIR": str(self.home), "PATH": path}
        # The machines cannot reach conda-forge, so they share this machine's builds.
        own["XDG_CACHE_HOME"] = str(build_cache().parents[1])
        enter = ["nsenter", "--net", "--mount", f"--target={self._holders[number].pid}"]
        process = subprocess.Popen(
            # The process ends with the tests, even if they are killed.
            ["setpriv", "--pdeathsig=TERM", *enter, "sh", "-ec", f"cd; {script}"],
            env=os.environ | own,
            stdin=subprocess.DEVNULL,
            text=True,
            **options,
        )
        self._started.append(process)
        return process

    def run(
        self, number: int, script: str, code: int | None = 0, timeout_s: float = 900
    ) -> subprocess.CompletedProcess:
        """Run a shell script on a machine, and check its exit code."""
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        process = self.start(number, script, **pipes)
        out, errors = process.communicate(timeout=timeout_s)
        assert code in (None, process.returncode), out + errors
        return subprocess.CompletedProcess(script, process.returncode, out, errors)

    def create(self) -> None:
        for number in NUMBERS:
            folder = self.folder(number)
            folder.mkdir()
            script = f"mount --bind {folder} {self.home}; echo; exec cat"
            # The namespaces last until `cat` exits, at the latest with this process.
            holder = self._holders[number] = subprocess.Popen(
                ["unshare", "--net", "--mount", "sh", "-ec", script],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
            assert holder.stdout.readline() == b"\n"
        self.run(1, "ip link add switch up type bridge")
        for number, holder in self._holders.items():
            link = f"port{number}"
            self.run(
                1,
                f"ip link add {link} type veth peer name eth0 netns {holder.pid};"
                f"ip link set {link} master switch up",
            )
            self.run(
                number,
                f"ip address add 10.0.0.{number}/24 dev eth0;"
                "ip link set eth0 up; ip link set lo up",
            )

    def set_up_tls(self) -> None:
        self.run(1, re.search(r"```sh\n(.*?)```", GUIDE, re.DOTALL)[1])
        for number in NUMBERS[1:]:
            shutil.copytree(self.folder(1) / ".config", self.folder(number) / ".config")

    def start_dask(self) -> None:
        self.start(1, f"exec {command_of_guide('dask scheduler')} 2> scheduler.log")
        for number in NUMBERS:
            self.start_worker(number)
        self.wait_for_workers()

    def start_worker(self, number: int, variables: str = "") -> None:
        """Start a machine's worker, replacing any that is running."""
        if (running := self.workers.get(number)) is not None:
            running.terminate()
            running.wait(DEADLINE_S)
        command = command_of_guide("dask worker").replace("host2", f"host{number}")
        command = command.replace("--host 10.0.0.2", f"--host 10.0.0.{number}")
        self.workers[number] = self.start(
            number, f"exec env {variables} {command} 2>> worker.log"
        )

    def wait_for_workers(self) -> None:
        self.run(1, f'python -c "{COUNT_WORKERS}"')

    def processes(self) -> dict[psutil.Process, str]:
        """Return the command line of every live process on the machines."""
        ours = {os.readlink(f"/proc/{h.pid}/ns/net") for h in self._holders.values()}
        found = {}
        for process in psutil.process_iter():
            with suppress(OSError, psutil.Error):
                if os.readlink(f"/proc/{process.pid}/ns/net") in ours:
                    found[process] = " ".join(process.cmdline())
        return found

    def leftovers(self) -> list[str]:
        """Return the processes that belong neither to Dask nor to a machine itself."""
        own = re.compile(r"cat$|.*(/dask (worker|scheduler) |from multiprocessing\.)")
        return [line for line in self.processes().values() if not own.match(line)]

    def wait_until_clean(self) -> None:
        with suppress(TimeoutError):
            wait_until(lambda: not self.leftovers(), "no leftovers", DEADLINE_S, 0.5)
        assert self.leftovers() == []

    def destroy(self) -> None:
        for process in self.processes():
            with suppress(psutil.Error):
                process.kill()
        for process in (*self._started, *self._holders.values()):
            with process:
                process.kill()


@contextmanager
def five_machines() -> Iterator[Machines]:
    """Yield five connected machines that have the guide's TLS configuration."""
    # The path must be short, because the targets put Unix sockets below it.
    with tempfile.TemporaryDirectory(prefix="home-", dir="/tmp") as home:
        machines = Machines(Path(home))
        try:
            machines.create()
            machines.set_up_tls()
            yield machines
        finally:
            machines.destroy()
