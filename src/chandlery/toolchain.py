"""Finds the programs that build the native executor.

    toolchain = require_toolchain()
    subprocess.run(build_command, env=toolchain.environment)

The build needs Rust, a C compiler and perl, which the user installs.
"""

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

MINIMUM_RUST_VERSION = "1.100"
"""The `rust-version` of the executor's Cargo.toml, which no wheel contains."""
RUST_REMEDY = f"Rust {MINIMUM_RUST_VERSION} or newer (https://rustup.rs)"
C_COMPILER_REMEDY = "a C compiler (apt install gcc; xcode-select --install)"

type Environment = Mapping[str, str]


class ToolchainUnavailable(Exception):
    """The executor cannot be built. The message gives the cause and the remedy."""


@dataclass(frozen=True)
class Toolchain:
    """The environment variables of a build, and its compilers."""

    environment: Environment
    description: str
    """The compilers, such as "rustc 1.100.1 (20ddd0171 2026-11-25), cc"."""


def require_toolchain() -> Toolchain:
    """Return the machine's toolchain. Raises ToolchainUnavailable."""
    # rustup and maturin would otherwise download a missing Rust by themselves.
    environment = {
        **os.environ,
        "RUSTUP_AUTO_INSTALL": "0",
        "MATURIN_NO_INSTALL_RUST": "1",
    }
    if diagnose_rust(environment):
        # A shell that was opened before rustup ran lacks its folder, or finds the
        # distribution's Rust first.
        cargo_home = Path(os.environ.get("CARGO_HOME") or Path.home() / ".cargo")
        path = os.environ.get("PATH", os.defpath)
        environment["PATH"] = f"{cargo_home / 'bin'}{os.pathsep}{path}"
    compiler = environment.get("CC") or "cc"
    problem_by_remedy = {
        RUST_REMEDY: diagnose_rust(environment),
        C_COMPILER_REMEDY: diagnose_c_compiler(compiler),
        "perl": "" if shutil.which("perl") else "no perl",
    }
    if remedies := [remedy for remedy, found in problem_by_remedy.items() if found]:
        problems = ", ".join(filter(None, problem_by_remedy.values()))
        raise ToolchainUnavailable(
            f"this machine has {problems}; install {' and '.join(remedies)}"
        )
    return Toolchain(environment, f"{tool_version('rustc', environment)}, {compiler}")


def diagnose_rust(environment: Environment) -> str:
    """Describe a cargo or rustc that is missing or too old, or return ""."""
    for tool in ("cargo", "rustc"):
        version = tool_version(tool, environment)
        if not meets_minimum_rust_version(version, MINIMUM_RUST_VERSION):
            return version
    return ""


def tool_version(tool: str, environment: Environment) -> str:
    """Return a tool's version line, or a description of why it does not run."""
    try:
        result = subprocess.run(
            [tool, "--version"], env=environment, capture_output=True, text=True
        )
    except OSError:
        return f"no {tool}"
    if result.returncode == 0 and result.stdout:
        return result.stdout.splitlines()[0]
    reason = "".join(f" ({line})" for line in result.stderr.splitlines()[:1])
    return f"a {tool} that does not run{reason}"


def meets_minimum_rust_version(version: str, needed: str) -> bool:
    """Return whether "cargo 1.95.0 (...)", for example, is at least version "1.91"."""
    match = re.fullmatch(r"(?:cargo|rustc) (\d+)\.(\d+)\b.*", version)
    required = tuple(int(number) for number in needed.split(".")[:2])
    return match is not None and tuple(map(int, match.groups())) >= required


def diagnose_c_compiler(compiler: str) -> str:
    """Describe a compiler that cannot build a small C program, or return ""."""
    program = "#include <stdlib.h>\nint main(void) { return EXIT_SUCCESS; }\n"
    with tempfile.TemporaryDirectory() as folder:
        command = [*compiler.split(), "-x", "c", "-", "-o", str(Path(folder) / "a")]
        try:
            result = subprocess.run(
                command, input=program, capture_output=True, text=True
            )
        except OSError:
            return f"no {compiler}"
    lines = [line for line in result.stderr.splitlines() if "error" in line]
    reason = lines[0] if lines else "it fails"
    return (
        ""
        if result.returncode == 0
        else f"a {compiler} that builds no program ({reason})"
    )
