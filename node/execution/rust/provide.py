"""Installs the native executor for `make`, from a wheel or by building it.

    python provide.py [--wheels WHERE] [--again] [--beside COMMAND ...]

Run this with the Python of a virtual environment in which chandlery is installed.
`chandlery.toolchain` finds the programs that a build needs. A failure does not stop the
installation: nodes then run on py-evm, and one line explains the cause and the remedy.
A failed build is not retried until the sources or the toolchain change, or `--again` is
given. An interrupted build resumes.

WHERE is a folder, a page with links to wheels (a release), or a package index whose URL
ends in /simple. With `--beside`, the executor is built and installed at the lowest
priority while the command runs. The command receives the build's process group as
`--beside PROCESS-GROUP`. After a failed build, the command waits for the next one.
"""

import argparse
import hashlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from chandlery.toolchain import Toolchain, ToolchainUnavailable, require_toolchain

SOURCE_DIRECTORY = Path(__file__).resolve().parent
CRATE_FOLDERS = (".", "border", "python", "tables")
"""The folders of the executor's crates."""
NATIVE_DISTRIBUTION_NAME = "chandlery-native"
NATIVE_MODULE_NAME = "chandlery_native"
PYEVM_FALLBACK_NOTE = "The nodes run on py-evm, which is much slower."
UNFITTED_LOAD_NOTE = (
    "the native executor did not build, and this run's load was not chosen for py-evm; "
    "the next run fits its load"
)
PROGRESS_REPORT_INTERVAL_S = 60.0
ESTIMATED_CRATE_COUNT = 150
"""Approximate number of crates that a build compiles, used to report progress."""
RETRY_IF_BUILD_FAILS_WITHIN_S = 30.0
"""A build that fails within this many seconds is retried, as it may be a network error.
"""
NOT_STARTED_EXIT_CODE = 2
"""The exit code of `make` after a failed installation, and of a usage error."""
PIP_COMMAND = (sys.executable, "-m", "pip", "--disable-pip-version-check")


class NativeExecutorUnavailable(Exception):
    """The executor cannot be installed; the message gives the cause and the remedy."""


@dataclass(slots=True)
class LastInstallAttempt:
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
    has_failed: bool = False
    """Whether a build failed, even one that the next attempt will repeat."""


class NativeExecutorInstaller:
    """Obtains and installs the native executor for one virtual environment."""

    def __init__(self, folder: Path, wheels: str) -> None:
        self._build_folder = folder
        self._wheel_location = wheels
        self._install_record_path = folder / "record.json"
        self.build_log_path = folder / "build.log"
        self._source_digest = hash_source_files(SOURCE_DIRECTORY)

    def is_up_to_date(self) -> bool:
        """Return whether the installed executor matches the current sources."""
        record = self._load_install_record()
        return (
            record.is_installed
            and self._is_install_record_current(record)
            and can_import_native_executor()
        )

    def has_failed_before(self) -> bool:
        """Return whether the last build failed."""
        return self._load_install_record().has_failed

    def _is_install_record_current(self, record: LastInstallAttempt) -> bool:
        """Return whether a record matches the current sources and wheel location. If no
        location is given now, a wheel from an earlier location still matches.
        """
        is_same_location = self._wheel_location in ("", record.wheels)
        return record.sources == self._source_digest and is_same_location

    def prepare_wheel(self, again: bool = False) -> None:
        """Download or build a wheel for `install`. Raises NativeExecutorUnavailable."""
        if toolchain := self.prepare_build(again):
            self._record_wheel(self._build_wheel(toolchain))

    def prepare_build(self, again: bool = False) -> Toolchain | None:
        """Return the toolchain for a build, or None if a wheel is ready or could be
        downloaded. Raises NativeExecutorUnavailable.
        """
        record = self._load_install_record()
        is_record_current = self._is_install_record_current(record)
        if (
            is_record_current
            and record.wheel
            and (self._build_folder / record.wheel).exists()
        ):
            return None
        self._build_folder.mkdir(exist_ok=True)
        if self._wheel_location and (wheel := self._download_wheel()):
            self._record_wheel(wheel)
            return None
        try:
            toolchain = require_toolchain()
        except ToolchainUnavailable as reason:
            raise NativeExecutorUnavailable(
                f"the native executor cannot be built: {reason}, and the next make "
                f"builds it. {PYEVM_FALLBACK_NOTE}"
            ) from None
        has_failed = is_record_current and record.toolchain == toolchain.description
        if has_failed and not again:
            raise NativeExecutorUnavailable(
                f"the native executor did not build with {record.toolchain} "
                f"({self.build_log_path} says why). {PYEVM_FALLBACK_NOTE} "
                "`make native` tries again."
            )
        return toolchain

    def _record_wheel(self, wheel: str) -> None:
        self._save_install_record(
            LastInstallAttempt(self._source_digest, self._wheel_location, wheel=wheel)
        )

    def install(self) -> None:
        """Install the wheel that was prepared. Raises NativeExecutorUnavailable."""
        record = self._load_install_record()
        wheel = self._build_folder / record.wheel
        options = ("--quiet", "--no-deps", "--force-reinstall", "--no-index")
        subprocess.run([*PIP_COMMAND, "install", *options, str(wheel)], check=True)
        if not can_import_native_executor():
            subprocess.run(
                [
                    *PIP_COMMAND,
                    "uninstall",
                    "--quiet",
                    "--yes",
                    NATIVE_DISTRIBUTION_NAME,
                ]
            )
            raise NativeExecutorUnavailable(
                f"{wheel.name} does not load on this machine. {PYEVM_FALLBACK_NOTE}"
            )
        record.is_installed = True
        self._save_install_record(record)
        print(f"the native executor is installed ({wheel.name})", flush=True)

    def _download_wheel(self) -> str | None:
        """Download a compatible wheel from the user's location and return its name."""
        is_index = self._wheel_location.rstrip("/").endswith("/simple")
        source = (
            ("--index-url", self._wheel_location)
            if is_index
            else ("--no-index", "--find-links", self._wheel_location)
        )
        options = ("--quiet", "--no-deps", "--only-binary", ":all:", *source)
        wheel = self._run_pip_for_wheel(
            os.environ, "download", *options, NATIVE_DISTRIBUTION_NAME
        )
        if wheel is None:
            print(
                f"no wheel of {NATIVE_DISTRIBUTION_NAME} for this machine in "
                f"{self._wheel_location}"
            )
        return wheel

    def _build_wheel(self, toolchain: Toolchain) -> str:
        print("building the native executor (a few minutes, once)", flush=True)
        started_s = time.monotonic()
        options = ("--verbose", "--no-deps", str(SOURCE_DIRECTORY))
        wheel = self._run_pip_for_wheel(toolchain.environment, "wheel", *options)
        if wheel is not None:
            return wheel
        record = LastInstallAttempt(
            self._source_digest, self._wheel_location, has_failed=True
        )
        if time.monotonic() - started_s > RETRY_IF_BUILD_FAILS_WITHIN_S:
            record.toolchain = toolchain.description
        self._save_install_record(record)
        raise NativeExecutorUnavailable(
            "the native executor did not build: "
            f"{build_failure_reason(self.build_log_path)} (all of it: "
            f"{self.build_log_path}). {PYEVM_FALLBACK_NOTE} `make native` tries again."
        )

    def _run_pip_for_wheel(
        self, environment: Mapping[str, str], subcommand: str, *arguments: str
    ) -> str | None:
        """Run pip to produce a wheel, move it into place atomically and return its
        name.
        """
        output_flag = "--wheel-dir" if subcommand == "wheel" else "--dest"
        with tempfile.TemporaryDirectory(dir=self._build_folder) as folder:
            command = [*PIP_COMMAND, subcommand, *arguments, output_flag, folder]
            if not run_command_with_log_file(command, self.build_log_path, environment):
                return None
            for wheel in Path(folder).glob("*.whl"):
                wheel.replace(self._build_folder / wheel.name)
                return wheel.name
        return None

    def _load_install_record(self) -> LastInstallAttempt:
        try:
            return LastInstallAttempt(
                **json.loads(self._install_record_path.read_text())
            )
        # The record is missing, or was written by another version.
        except (OSError, ValueError, TypeError):
            return LastInstallAttempt()

    def _save_install_record(self, record: LastInstallAttempt) -> None:
        self._install_record_path.write_text(json.dumps(asdict(record)))


def hash_source_files(folder: Path) -> str:
    """Return a hash of all the executor's source files."""
    names = ("Cargo.toml", "src/**/*.rs")
    patterns = ["Cargo.lock", "pyproject.toml"]
    patterns += [f"{crate}/{name}" for crate in CRATE_FOLDERS for name in names]
    digest = hashlib.sha256()
    for file in sorted({file for pattern in patterns for file in folder.glob(pattern)}):
        digest.update(f"{file.relative_to(folder)}\0".encode() + file.read_bytes())
    return digest.hexdigest()


def can_import_native_executor() -> bool:
    """Return whether the executor imports in a new process, which sees new installs."""
    command = [sys.executable, "-c", f"import {NATIVE_MODULE_NAME}"]
    return subprocess.run(command, capture_output=True).returncode == 0


def run_command_with_log_file(
    command: Sequence[str], log: Path, environment: Mapping[str, str]
) -> bool:
    """Run a command with its output in a log file, and print progress periodically."""
    crate_count = 0
    started_s = time.monotonic()
    reported_s = started_s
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
            crate_count += line.lstrip().startswith("Compiling ")
            now_s = time.monotonic()
            if crate_count and now_s - reported_s > PROGRESS_REPORT_INTERVAL_S:
                reported_s = now_s
                print(format_build_progress(crate_count, now_s - started_s), flush=True)
    return process.returncode == 0


def format_build_progress(compiled: int, took_s: float) -> str:
    """Return a message that reports a build's progress."""
    percent = min(95, 100 * compiled // ESTIMATED_CRATE_COUNT)
    minutes = f"{took_s / 60:.0f} minute{'s' if took_s >= 90 else ''}"
    return f"the native executor is about {percent} % built after {minutes}"


def build_failure_reason(log: Path) -> str:
    """Return the first error line of a build log, or else its last line."""
    lines = [line.strip() for line in log.read_text(errors="replace").splitlines()]
    errors = [line for line in lines if line.lower().startswith("error")]
    return errors[0] if errors else next(reversed(lines), "no output")


def run_command_during_build(chosen: argparse.Namespace) -> int:
    """Run a command while the executor is built and installed. The command receives the
    build's process group as `--beside PID`, so it can pause the build to measure.
    """
    build_args = ("--folder", str(chosen.folder), "--wheels", chosen.wheels)
    builder = subprocess.Popen(
        ["nice", "-n", "19", sys.executable, __file__, *build_args],
        stdin=subprocess.DEVNULL,
        start_new_session=True,  # so that the whole build can be paused or killed
    )
    interrupts: list[int] = []
    process = subprocess.Popen([*chosen.beside, "--beside", str(builder.pid)])
    # Leave Ctrl-C to the command, which must stop the processes that it started.
    signal.signal(signal.SIGINT, lambda number, _: interrupts.append(number))
    code = process.wait()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        if builder.poll() is None:
            # The command may have been killed while the build was paused.
            os.killpg(builder.pid, signal.SIGCONT)
            if not interrupts and code != NOT_STARTED_EXIT_CODE:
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
    parser.add_argument(
        "--wheels",
        default="",
        metavar="WHERE",
        help="folder, page or index with wheels",
    )
    parser.add_argument("--again", action="store_true", help="retry a failed build")
    folder = Path(sys.prefix) / "native"
    parser.add_argument(
        "--folder", type=Path, default=folder, help="folder for logs and wheels"
    )
    parser.add_argument(
        "--beside",
        nargs=argparse.REMAINDER,
        metavar="COMMAND",
        help="run this command during the build",
    )
    args = parser.parse_args(arguments)
    provider = NativeExecutorInstaller(args.folder, args.wheels)
    try:
        if not provider.is_up_to_date():
            # The command must know if py-evm will serve, to fit its load. Downloads
            # therefore come first, and so does a build that has failed before.
            may_overlap = args.beside and not provider.has_failed_before()
            if may_overlap and provider.prepare_build(args.again):
                code = run_command_during_build(args)
                if code and provider.has_failed_before():
                    print(UNFITTED_LOAD_NOTE, flush=True)
                return code
            provider.prepare_wheel(args.again)
            provider.install()
    except NativeExecutorUnavailable as reason:
        print(reason, flush=True)
        if args.again:
            return 1
    except KeyboardInterrupt:
        print("\nstopped; what is built is kept, the next make goes on", flush=True)
        return 130
    if args.beside:
        os.execvp(args.beside[0], args.beside)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
