"""Builds a Solidity project with its own tool, forge or Hardhat.

Both tools cache by content, so a build compiles only what has changed.
"""

import contextlib
import fcntl
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from chandlery.common.documents import (
    UnreadableInputError,
    parse_json,
    read_toml,
)
from chandlery.contract_testing.sources.files import (
    MTIME_RESOLUTION_NS,
    FileRevision,
    file_revision,
    npm_package_paths,
    read_compiler_output,
)
from chandlery.contract_testing.sources.source_map import SourcesError

FOUNDRY_CONFIG_FILE_NAME = "foundry.toml"
REMAPPINGS_FILE = "remappings.txt"
HARDHAT_CONFIG_FILE_NAMES = tuple(
    f"hardhat.config.{suffix}" for suffix in ("ts", "js", "cjs", "mjs", "cts", "mts")
)
BUILD_TIMEOUT_S = 1_800
"""A large project can take many minutes to compile with `via_ir`."""
FORGE_BUILD_ARGUMENTS = ("build", "--skip", "*.vy", "--skip", "*.vyi")
"""Vyper is compiled separately, by the release that each pragma asks for. forge knows
only one Vyper, and builds nothing if that is missing or does not fit.
"""
EVM_VERSIONS_BEFORE_OSAKA = frozenset(
    {"homestead", "tangerinewhistle", "spuriousdragon", "byzantium", "constantinople"}
    | {"petersburg", "istanbul", "berlin", "london", "paris", "shanghai", "cancun"}
    | {"prague"}
)
FORGE_CACHE_FILE_NAME = "solidity-files-cache.json"
HARDHAT_OUTPUT_QUERY = 'console.log("\\nartifacts=" + config.paths.artifacts)\n'


class BuildOutput(NamedTuple):
    """A build's output folder, and the paths of the artifacts that belong to it."""

    folder: Path
    artifacts: list[str]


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
    """The usual output folder. A build reports the actual one."""

    def build(self) -> BuildOutput:
        """Compile the project. Raises SourcesError with the tool's output."""
        sys.stderr.write(f"running `{self.command_for_display}` in {self.root}\n")
        if self.config_files[0].name != FOUNDRY_CONFIG_FILE_NAME:
            return self._build_with_hardhat()
        try:
            return self._build_with_forge()
        except (UnreadableInputError, ValueError, LookupError, TypeError) as error:
            raise SourcesError(
                f"forge's report of its build cannot be read: {error}"
            ) from None

    def _run(self, *arguments: str, stdin_text: str = "") -> str:
        command = [str(self.executable_path), *arguments]
        output, errors = run_compiler(command, self.root, stdin_text)
        # forge's npm wrapper exits with 0 even if the build has failed.
        if any(line.startswith("Error:") for line in errors.splitlines()):
            raise SourcesError(
                f"`{self.command_for_display}` failed:\n{errors.strip()}"
            )
        return output

    def _build_with_forge(self) -> BuildOutput:
        started_ns = time.time_ns() - MTIME_RESOLUTION_NS
        self._run(*FORGE_BUILD_ARGUMENTS)
        config = parse_json(self._run("config", "--json"), "forge's configuration")
        folder = self.root / config["out"]
        if not config["cache"]:  # The build has then written every artifact anew.
            files = folder.rglob("*.sol/*.json")
            written = [file for file in files if file.stat().st_mtime_ns >= started_ns]
            return BuildOutput(folder, sorted(map(str, written)))
        # forge leaves old artifacts behind, but its cache lists the current ones.
        cache = self.root / config["cache_path"] / FORGE_CACHE_FILE_NAME
        entries = self._read_forge_cache(cache)
        # That cache ignores remappings, although they affect the code.
        samples = {entry.get("build_id"): folder / entry["path"] for entry in entries}
        if any(
            self._has_other_remappings(file, config["remappings"])
            for file in samples.values()
        ):
            cache.unlink()
            self._run(*FORGE_BUILD_ARGUMENTS)
            entries = self._read_forge_cache(cache)
        return BuildOutput(folder, [str(folder / entry["path"]) for entry in entries])

    def _read_forge_cache(self, cache: Path) -> list[dict[str, str]]:
        """Return the path and the build id of each Solidity artifact."""
        if not cache.exists():  # There was nothing to compile.
            return []
        sources = read_compiler_output(cache)["files"]
        return [
            artifact
            for source, entry in sources.items()
            if source.endswith(".sol") and (self.root / source).exists()
            for artifact in _forge_artifact_entries(entry["artifacts"])
        ]

    def _has_other_remappings(self, artifact: Path, remappings: Sequence[str]) -> bool:
        def normalize(remapping: str) -> tuple[str, Path]:
            prefix, _, target = remapping.partition("=")
            return prefix.rpartition(":")[2].rstrip("/"), (self.root / target).resolve()

        document = read_compiler_output(artifact)
        if not (metadata := document.get("metadata")):
            return False
        recorded = metadata["settings"].get("remappings", ())
        return set(map(normalize, recorded)) != set(map(normalize, remappings))

    def _build_with_hardhat(self) -> BuildOutput:
        self._run("compile")
        # The configuration is a program, so only Hardhat can evaluate it.
        output = self._run("console", "--no-compile", stdin_text=HARDHAT_OUTPUT_QUERY)
        if (match := re.search(r"^artifacts=(.+)$", output, re.MULTILINE)) is None:
            raise SourcesError(f"Hardhat did not name its output folder:\n{output}")
        folder = Path(match[1])
        # Hardhat removes obsolete artifacts itself.
        return BuildOutput(folder, sorted(map(str, folder.rglob("*.sol/*.json"))))

    @contextlib.contextmanager
    def hold_build_lock(self) -> Iterator[None]:
        """Keep other processes, such as pytest-xdist workers, from building."""
        with self.config_files[0].open("rb") as file:
            # NFS cannot lock a file that is open only for reading.
            with contextlib.suppress(OSError):
                fcntl.flock(file, fcntl.LOCK_EX)
            yield


def _forge_artifact_entries(entry: Any) -> Iterator[dict[str, str]]:
    """Yield a source's artifacts, whose nesting depends on forge's version."""
    if isinstance(entry, str):
        yield {"path": entry}
    elif isinstance(entry.get("path"), str):
        yield entry
    else:
        for value in entry.values():
            yield from _forge_artifact_entries(value)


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
        hardhat = find_program(root, "hardhat")
        output = root / "artifacts"
        tools.append(BuildTool(root, "npx hardhat compile", hardhat, files, output))
    return [tool for tool in tools if tool.executable_path][:1] or tools


def _existing_files(root: Path, names: Sequence[str]) -> list[Path]:
    return [root / name for name in names if (root / name).is_file()]


def find_program(root: Path, name: str) -> str | None:
    """Find a program in the project's npm packages, beside Python or on PATH."""
    folders = [
        *npm_package_paths(root, ".bin"),
        Path(sys.executable).parent,
        *os.get_exec_path(),
    ]
    program_path = shutil.which(name, path=os.pathsep.join(map(str, folders)))
    return program_path and os.path.abspath(program_path)


def foundry_settings(root: Path) -> dict[str, Any]:
    """Return the active profile in foundry.toml, if any. Raises SourcesError."""
    file = root / FOUNDRY_CONFIG_FILE_NAME
    if not file.is_file():
        return {}
    settings: dict[str, Any] = {}
    try:
        document = read_toml_at_revision(file, file_revision(file))
        vyper = dict(document.get("vyper", {}))
        for name in ("default", os.environ.get("FOUNDRY_PROFILE", "default")):
            settings |= document.get("profile", {}).get(name, {})
            vyper |= settings.get("vyper", {})
    except (UnreadableInputError, ValueError, TypeError, AttributeError) as error:
        raise SourcesError(f"{file} cannot be read: {error}") from None
    return _with_snake_case_keys(settings) | {"vyper": _with_snake_case_keys(vyper)}


def default_gas_cap_setting(root: Path, hardfork: object) -> dict[str, bool]:
    """Return the setting that lifts Osaka's gas cap, if a project's foundry.toml names
    an older EVM version and the user has named no hard fork. Raises SourcesError.
    """
    version = str(foundry_settings(root).get("evm_version", "osaka")).lower()
    is_older = version in EVM_VERSIONS_BEFORE_OSAKA
    return {"enable_tx_gas_limit": False} if is_older and hardfork is None else {}


def _with_snake_case_keys(table: dict[str, Any]) -> dict[str, Any]:
    return {name.replace("-", "_"): value for name, value in table.items()}


@lru_cache(100)
def read_toml_at_revision(file: Path, _revision: FileRevision) -> dict[str, Any]:
    """Read a TOML file, unless this revision of it has been read before."""
    return read_toml(file)


def run_compiler(
    command: Sequence[str], root: Path, stdin_text: str = "", failure: str = ""
) -> tuple[str, str]:
    """Run a program with the input `stdin_text`, and return its stdout and stderr.

    Raises SourcesError, with the text `failure` and both outputs, if the program fails.
    """
    failure = failure or f"`{' '.join(command)}` failed"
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
            raise SourcesError(f"{failure}: {error}") from None
        stdout.seek(0)
        output = stdout.read().decode(errors="replace")
    errors = completed.stderr.decode(errors="replace")
    if completed.returncode:
        raise SourcesError(f"{failure}:\n{output}{errors}".strip())
    return output, errors
