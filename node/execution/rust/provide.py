"""Installs the native executor for `make`, from a wheel or by building it.

    python provide.py [--wheels WHERE] [--again] [--beside COMMAND ...]

Run this with the Python of the target virtual environment. A failure does not stop the
installation: nodes then run on py-evm, and one line explains the cause and the remedy.
A failed build is not retried until the sources or the toolchain change, or `--again` is
given. An interrupted build resumes.

WHERE is a folder, a page with links to wheels (a release), or a package index whose URL
ends in /simple. With `--beside`, the executor is built and installed at the lowest
priority while the command runs. The command receives the build's process group as
`--beside PROCESS-GROUP`.
"""

import argparse
import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

SOURCES = Path(__file__).resolve().parent
PARTS = (".", "border", "python", "tables")
"""The folders of the executor's crates."""
DISTRIBUTION = "chandlery-native"
MODULE = "chandlery_native"
WITHOUT = "The nodes run on py-evm: slower, same results."
PROGRESS_S = 60.0
LIBRARIES = 150
"""Approximate number of crates that a build compiles, used to report progress."""
SHORT_S = 30.0
"""A build that fails within this many seconds is retried, as it may be a network error.
"""
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")


class Unavailable(Exception):
    """The executor cannot be installed; the message gives the cause and the remedy."""


@dataclass(slots=True)
class Record:
    """The result of the last attempt, which is saved in the virtual environment."""

    sources: str = ""
    """The digest of the sources at the time of the attempt."""
    wheels: str = ""
    """The wheel location that the user specified."""
    toolchain: str = ""
    """The toolchain with which a build failed."""
    wheel: str = ""
    """The file name of the wheel that is installed or ready to be installed."""
    is_installed: bool = False


class Provider:
    """Obtains and installs the native executor for one virtual environment."""

    def __init__(self, folder: Path, wheels: str) -> None:
        self._folder = folder
        self._wheels = wheels
        self._file = folder / "record.json"
        self.log = folder / "build.log"
        self._sources = digest_of(SOURCES)

    def is_current(self) -> bool:
        """Return whether the installed executor matches the current sources."""
        record = self._record()
        return record.is_installed and self._matches(record) and works()

    def _matches(self, record: Record) -> bool:
        """Return whether a record matches the current sources and wheel location. If no
        location is given now, a wheel from an earlier location still matches.
        """
        is_same_place = self._wheels in ("", record.wheels)
        return record.sources == self._sources and is_same_place

    def prepare(self, again: bool = False) -> None:
        """Download or build a wheel for `install`. Raises Unavailable."""
        record = self._record()
        is_same = self._matches(record)
        if is_same and record.wheel and (self._folder / record.wheel).exists():
            return
        self._folder.mkdir(exist_ok=True)
        wheel = self._found() if self._wheels else None
        if wheel is None:
            toolchain = find_toolchain()
            if is_same and record.toolchain == toolchain and not again:
                raise Unavailable(
                    f"the native executor did not build with {toolchain} ({self.log} "
                    f"says why). {WITHOUT} `make native` tries again."
                )
            wheel = self._built(toolchain)
        self._save(Record(self._sources, self._wheels, wheel=wheel))

    def install(self) -> None:
        """Install the wheel that was prepared. Raises Unavailable."""
        record = self._record()
        wheel = self._folder / record.wheel
        options = ("--quiet", "--no-deps", "--force-reinstall", "--no-index")
        subprocess.run([*PIP, "install", *options, str(wheel)], check=True)
        if not works():
            subprocess.run([*PIP, "uninstall", "--quiet", "--yes", DISTRIBUTION])
            raise Unavailable(f"{wheel.name} does not load on this machine. {WITHOUT}")
        record.is_installed = True
        self._save(record)
        print(f"the native executor is installed ({wheel.name})", flush=True)

    def _found(self) -> str | None:
        """Download a compatible wheel from the user's location and return its name."""
        is_index = self._wheels.rstrip("/").endswith("/simple")
        source = (
            ("--index-url", self._wheels)
            if is_index
            else ("--no-index", "--find-links", self._wheels)
        )
        options = ("--quiet", "--no-deps", "--only-binary", ":all:", *source)
        wheel = self._make("download", *options, DISTRIBUTION)
        if wheel is None:
            print(f"no wheel of {DISTRIBUTION} for this machine in {self._wheels}")
        return wheel

    def _built(self, toolchain: str) -> str:
        print(
            "building the native executor, with which the chain is several times "
            "faster: a few minutes, once",
            flush=True,
        )
        begun_s = time.monotonic()
        wheel = self._make("wheel", "--verbose", "--no-deps", str(SOURCES))
        if wheel is not None:
            return wheel
        if time.monotonic() - begun_s > SHORT_S:
            self._save(Record(self._sources, self._wheels, toolchain))
        raise Unavailable(
            f"the native executor did not build: {reason_in(self.log)} (all of it: "
            f"{self.log}). {WITHOUT} `make native` tries again."
        )

    def _make(self, verb: str, *arguments: str) -> str | None:
        """Run pip to produce a wheel, move it into place atomically and return its
        name.
        """
        target = "--wheel-dir" if verb == "wheel" else "--dest"
        with tempfile.TemporaryDirectory(dir=self._folder) as folder:
            command = [*PIP, verb, *arguments, target, folder]
            if not run_logged(command, self.log):
                return None
            for made in Path(folder).glob("*.whl"):
                made.replace(self._folder / made.name)
                return made.name
        return None

    def _record(self) -> Record:
        try:
            return Record(**json.loads(self._file.read_text()))
        # The record is missing, or was written by another version.
        except (OSError, ValueError, TypeError):
            return Record()

    def _save(self, record: Record) -> None:
        self._file.write_text(json.dumps(asdict(record)))


def digest_of(folder: Path) -> str:
    """Return a hash of all the executor's source files."""
    names = ("Cargo.toml", "src/**/*.rs")
    patterns = ["Cargo.lock", "pyproject.toml"]
    patterns += [f"{part}/{name}" for part in PARTS for name in names]
    digest = hashlib.sha256()
    for file in sorted({file for pattern in patterns for file in folder.glob(pattern)}):
        digest.update(f"{file.relative_to(folder)}\0".encode() + file.read_bytes())
    return digest.hexdigest()


def works() -> bool:
    """Return whether the executor imports in a new process, which sees new installs."""
    command = [sys.executable, "-c", f"import {MODULE}"]
    return subprocess.run(command, capture_output=True).returncode == 0


def find_toolchain() -> str:
    """Find the Rust and C compilers and return their description. Raises Unavailable.
    """
    package = tomllib.loads((SOURCES / "Cargo.toml").read_text())["package"]
    needed = str(package["rust-version"])
    # Also try rustup's folder, because a shell opened before rustup was installed lacks
    # it in PATH or finds the distribution's Rust first.
    home = str(Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo")) / "bin")
    path = os.environ.get("PATH", os.defpath)
    faults = []
    for folders in ((path, home), (home, path)):
        os.environ["PATH"] = os.pathsep.join(folders)
        found = [version_of("cargo"), version_of("rustc")]
        unfit = [version for version in found if not is_enough(version, needed)]
        if not unfit:
            break
        faults += unfit
    else:
        raise Unavailable(
            f"no native executor: it needs Rust {needed} or newer (https://rustup.rs), "
            f"here is {faults[0]}. {WITHOUT} With such a Rust, the next make builds it."
        )
    compiler = os.environ.get("CC", "cc")
    fault = fault_of_compiler(compiler)
    if not fault and shutil.which("perl") is None:
        fault = "is no perl"
    if fault:
        raise Unavailable(
            f"no native executor: it needs a C compiler and perl, here {fault}. "
            f"{WITHOUT} With them (apt install build-essential; xcode-select "
            "--install), the next make builds it."
        )
    return f"{found[1]}, {compiler}"


def version_of(tool: str) -> str:
    """Return a tool's version line, or a description of why it does not run."""
    if shutil.which(tool) is None:
        return f"no {tool}"
    asked = subprocess.run([tool, "--version"], capture_output=True, text=True)
    lines = (asked.stdout if asked.returncode == 0 else asked.stderr).splitlines()
    return lines[0] if lines else f"a {tool} that does not run"


def is_enough(version: str, needed: str) -> bool:
    """Return whether "cargo 1.95.0 (...)", for example, is at least version "1.91"."""
    numbers = re.fullmatch(r"(?:cargo|rustc) (\d+)\.(\d+)\b.*", version)
    wanted = tuple(int(number) for number in needed.split(".")[:2])
    return numbers is not None and tuple(map(int, numbers.groups())) >= wanted


def fault_of_compiler(compiler: str) -> str:
    """Return why a small C program fails to compile and link, or "" if it works."""
    program = "#include <stdlib.h>\nint main(void) { return EXIT_SUCCESS; }\n"
    with tempfile.TemporaryDirectory() as folder:
        command = [*compiler.split(), "-x", "c", "-", "-o", str(Path(folder) / "a")]
        try:
            asked = subprocess.run(
                command, input=program, capture_output=True, text=True
            )
        except OSError:
            return f"is no {compiler}"
    lines = [line for line in asked.stderr.splitlines() if "error" in line]
    said = lines[0] if lines else "it fails"
    return "" if asked.returncode == 0 else f"{compiler} builds no program ({said})"


def run_logged(command: Sequence[str], log: Path) -> bool:
    """Run a command with its output in a log file, and print progress periodically."""
    environment = {**os.environ, "MATURIN_NO_INSTALL_RUST": "1"}
    compiled, begun_s = 0, time.monotonic()
    said_s = begun_s
    with (
        log.open("w") as file,
        subprocess.Popen(
            command,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        ) as process,
    ):
        for line in process.stdout or ():
            file.write(line)
            compiled += line.lstrip().startswith("Compiling ")
            now_s = time.monotonic()
            if compiled and now_s - said_s > PROGRESS_S:
                said_s = now_s
                print(progress(compiled, now_s - begun_s), flush=True)
    return process.returncode == 0


def progress(compiled: int, took_s: float) -> str:
    """Return a message that reports a build's progress."""
    percent = min(95, 100 * compiled // LIBRARIES)
    minutes = f"{took_s / 60:.0f} minute{'s' * (took_s >= 90)}"
    return f"the native executor is about {percent} % built after {minutes}"


def reason_in(log: Path) -> str:
    """Return the first error line of a build log, or else its last line."""
    lines = [line.strip() for line in log.read_text(errors="replace").splitlines()]
    errors = [line for line in lines if line.lower().startswith("error")]
    return errors[0] if errors else next(reversed(lines), "no output")


def run_beside(chosen: argparse.Namespace) -> int:
    """Run a command while the executor is built and installed. The command receives the
    build's process group as `--beside PID`, so it can pause the build to measure.
    """
    where = ("--folder", str(chosen.folder), "--wheels", chosen.wheels)
    builder = subprocess.Popen(
        ["nice", "-n", "19", sys.executable, __file__, *where],
        stdin=subprocess.DEVNULL,
        start_new_session=True,  # so that the whole build can be paused or killed
    )
    interrupts: list[int] = []
    running = subprocess.Popen([*chosen.beside, "--beside", str(builder.pid)])
    # Leave Ctrl-C to the command, which must stop the processes that it started.
    signal.signal(signal.SIGINT, lambda number, _: interrupts.append(number))
    code = running.wait()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        if builder.poll() is None:
            # The command may have been killed while the build was paused.
            os.killpg(builder.pid, signal.SIGCONT)
            if not interrupts:
                print("the native executor still builds, for the next run", flush=True)
                builder.wait()
    finally:
        if builder.poll() is None:
            os.killpg(builder.pid, signal.SIGTERM)
            builder.wait()
    return code


def main(arguments: Sequence[str]) -> int:
    """Install the executor. Failing to get one is only an error with `--again`."""
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("--wheels", default="", metavar="WHERE", help="folder, page or index with wheels")
    parser.add_argument("--again", action="store_true", help="retry a failed build")
    folder = Path(sys.prefix) / "native"
    parser.add_argument("--folder", type=Path, default=folder, help="folder for logs and wheels")
    parser.add_argument("--beside", nargs=argparse.REMAINDER, metavar="COMMAND", help="run this command during the build")
    chosen = parser.parse_args(arguments)
    provider = Provider(chosen.folder, chosen.wheels)
    try:
        if chosen.beside and not provider.is_current():
            return run_beside(chosen)
        if chosen.beside:
            os.execvp(chosen.beside[0], chosen.beside)
        if not provider.is_current():
            provider.prepare(chosen.again)
            provider.install()
    except Unavailable as reason:
        print(reason, flush=True)
        return int(chosen.again)
    except KeyboardInterrupt:
        print("\nstopped; what is built is kept, the next make goes on", flush=True)
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
