"""Builds a Solidity project with its own tool, forge or Hardhat.

Both tools cache by content, so a build compiles only what has changed.
"""

import contextlib
import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from chandlery.common.documents import (
    UnreadableInputError,
    read_json,
    read_toml,
    user_cache_subfolder,
)
from chandlery.node.devchain.sources.files import (
    is_source_newer_than_output,
    npm_package_paths,
    write_cache_entry,
)
from chandlery.node.devchain.sources.source_map import SourcesError

FOUNDRY_CONFIG_FILE_NAME = "foundry.toml"
REMAPPINGS_FILE = "remappings.txt"
HARDHAT_CONFIG_FILE_NAMES = tuple(
    f"hardhat.config.{suffix}" for suffix in ("ts", "js", "cjs", "mjs", "cts", "mts")
)
BUILD_TIMEOUT_S = 1_800
"""A large project can take many minutes to compile with `via_ir`."""


@dataclass(frozen=True)
class BuildTool:
    """A build tool that a project is configured for."""

    root: Path
    command_for_display: str
    """The command as a user would type it."""
    executable_path: str | None
    """The path of the program, or None if it is not installed."""
    config_files: Sequence[Path]
    output_dir: Path

    def build(self) -> None:
        """Compile the project. Raises SourcesError with the tool's output."""
        sys.stderr.write(f"running `{self.command_for_display}` in {self.root}\n")
        _, errors = run_compiler(
            [str(self.executable_path), self.command_for_display.split()[-1]], self.root
        )
        # forge's npm wrapper exits with 0 even if the build has failed.
        if any(line.startswith("Error:") for line in errors.splitlines()):
            raise SourcesError(
                f"`{self.command_for_display}` failed:\n{errors.strip()}"
            )
        write_cache_entry(self._settings_fingerprint_path, self._settings_fingerprint())

    def settings_may_have_changed(self, artifact: Path) -> bool:
        """Return whether the settings may have changed since `artifact` was built."""
        try:
            return bool(
                read_json(self._settings_fingerprint_path)
                != self._settings_fingerprint()
            )
        except UnreadableInputError:  # Only the user has built this project so far.
            return any(
                is_source_newer_than_output(file, artifact)
                for file in self.config_files
            )

    @contextlib.contextmanager
    def hold_build_lock(self) -> Iterator[None]:
        """Keep other processes, such as pytest-xdist workers, from building."""
        with self.config_files[0].open("rb") as file:
            # NFS cannot lock a file that is open only for reading.
            with contextlib.suppress(OSError):
                fcntl.flock(file, fcntl.LOCK_EX)
            yield

    @property
    def _settings_fingerprint_path(self) -> Path:
        name = hashlib.sha256(bytes(self.output_dir.absolute())).hexdigest()[:32]
        return user_cache_subfolder("builds") / f"{name}.json"

    def _settings_fingerprint(self) -> dict[str, str]:
        content = b"\0".join(file.read_bytes() for file in self.config_files)
        return {
            "files": hashlib.sha256(content).hexdigest(),
            "profile": _foundry_profile(),
        }


def detect_build_tools(root: Path) -> list[BuildTool]:
    """Return the project's installed build tool, or else all that it is set up for."""
    tools = []
    if (root / FOUNDRY_CONFIG_FILE_NAME).is_file():
        files = _existing_files(root, (FOUNDRY_CONFIG_FILE_NAME, REMAPPINGS_FILE))
        forge = find_program(root, "forge") or shutil.which(
            Path.home() / ".foundry/bin/forge"
        )
        output = root / str(foundry_settings(root).get("out", "out"))
        tools.append(BuildTool(root, "forge build", forge, files, output))
    if files := _existing_files(root, HARDHAT_CONFIG_FILE_NAMES):
        hardhat, output = find_program(root, "hardhat"), root / "artifacts"
        tools.append(BuildTool(root, "npx hardhat compile", hardhat, files, output))
    return [tool for tool in tools if tool.executable_path][:1] or tools


def _existing_files(root: Path, names: Sequence[str]) -> list[Path]:
    return [root / name for name in names if (root / name).is_file()]


def find_program(root: Path, name: str) -> str | None:
    """Find a program in the project's npm packages, on PATH or beside Python."""
    folders = [
        *npm_package_paths(root, ".bin"),
        *os.get_exec_path(),
        Path(sys.executable).parent,
    ]
    program_path = shutil.which(name, path=os.pathsep.join(map(str, folders)))
    return program_path and os.path.abspath(program_path)


def _foundry_profile() -> str:
    return os.environ.get("FOUNDRY_PROFILE", "default")


def foundry_settings(root: Path) -> dict[str, Any]:
    """Return the active profile in foundry.toml, if any. Raises SourcesError."""
    file = root / FOUNDRY_CONFIG_FILE_NAME
    if not file.is_file():
        return {}
    try:
        profiles = read_toml(file).get("profile", {})
        settings = {
            **profiles.get("default", {}),
            **profiles.get(_foundry_profile(), {}),
        }
    except (UnreadableInputError, ValueError, TypeError, AttributeError) as error:
        raise SourcesError(f"{file} cannot be read: {error}") from None
    return {name.replace("-", "_"): value for name, value in settings.items()}


def run_compiler(
    command: Sequence[str], root: Path, stdin_text: str = ""
) -> tuple[str, str]:
    """Run a program with the input `stdin_text`, and return its stdout and stderr.

    Raises SourcesError, with both outputs, if the program fails.
    """
    title = f"`{' '.join(command)}`"
    # Use files, because Node.js programs can exit before they have flushed a pipe.
    with tempfile.TemporaryFile() as stdin, tempfile.TemporaryFile() as stdout:
        stdin.write(stdin_text.encode())
        stdin.seek(0)
        try:
            completed = subprocess.run(
                command,
                cwd=root,
                stdin=stdin,
                stdout=stdout,
                stderr=subprocess.PIPE,
                timeout=BUILD_TIMEOUT_S,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise SourcesError(f"{title} failed: {error}") from None
        stdout.seek(0)
        output = stdout.read().decode(errors="replace")
    errors = completed.stderr.decode(errors="replace")
    if completed.returncode:
        raise SourcesError(f"{title} failed:\n{output}{errors}".strip())
    return output, errors
