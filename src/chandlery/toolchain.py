"""Finds the programs that build the native executor, and downloads the missing ones.

    toolchain = provide_toolchain()
    subprocess.run(build_command, env=toolchain.environment)

The build needs Rust, a C compiler and perl. Those that the machine lacks come from
conda-forge, as the server programs do, and are locked in the same file. They stay in
chandlery's cache, and only the build's own environment refers to them.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.servers.builds import (
    MIRROR_ENV_VAR,
    install_build,
    locked_build,
)
from chandlery.common.documents import user_cache_subfolder

MINIMUM_RUST_VERSION = "1.96"
"""The `rust-version` of the executor's Cargo.toml, which no wheel contains. Machines
without Rust download this version, so conda-forge must have it.
"""
RUST_SPEC = f"rust {MINIMUM_RUST_VERSION}.*"
C_COMPILER_SPEC = "c-compiler 1.*"
PERL_SPEC = "perl 5.*"
TOOLCHAIN_SPECS = (RUST_SPEC, C_COMPILER_SPEC, PERL_SPEC)
NO_DOWNLOAD_ENV_VAR = "CHANDLERY_NO_TOOLCHAIN_DOWNLOAD"
CACHE_SIZE_GB = 3
"""The disk space of all three tools and the crates, rounded up."""
MANUAL_REMEDY_BY_SPEC = {
    RUST_SPEC: f"Rust {MINIMUM_RUST_VERSION} or newer (https://rustup.rs)",
    C_COMPILER_SPEC: "a C compiler (apt install gcc; xcode-select --install)",
    PERL_SPEC: "perl",
}

Environment = Mapping[str, str]


class ToolchainUnavailable(Exception):
    """The executor cannot be built. The message gives the cause and the remedy."""


@dataclass(frozen=True)
class Toolchain:
    """The environment variables of a build, and what its programs lack."""

    environment: Environment
    problem_by_spec: Mapping[str, str]
    """What the machine has instead of each missing program, such as "no perl", by the
    conda-forge build that provides the program.
    """

    @property
    def problems(self) -> str:
        return f"this machine has {', '.join(self.problem_by_spec.values())}"

    @property
    def description(self) -> str:
        """The compilers, such as "rustc 1.91.1 (ed61e7d7e 2025-11-07), cc"."""
        rustc = tool_version("rustc", self.environment)
        return f"{rustc}, {self.environment.get('CC', 'cc')}"


def provide_toolchain() -> Toolchain:
    """Return a complete toolchain. Raises ToolchainUnavailable."""
    toolchain = find_toolchain()
    if not toolchain.problem_by_spec:
        return toolchain
    problems = toolchain.problems
    needs = " and ".join(MANUAL_REMEDY_BY_SPEC[s] for s in toolchain.problem_by_spec)
    if reason := why_download_is_off():
        raise ToolchainUnavailable(f"{problems}, and {reason}; install {needs}")
    cache = toolchain_cache()
    builds = [locked_build(spec) for spec in toolchain.problem_by_spec]
    builds = [build for build in builds if not build.is_installed_in(cache)]
    if builds:
        print(
            f"the native executor needs build tools, but {problems}\ndownloading "
            f"{', '.join(build.title for build in builds)} from conda-forge into "
            f"{cache} ({NO_DOWNLOAD_ENV_VAR}=1 turns this off)",
            flush=True,
        )
    try:
        for build in builds:
            install_build(build, cache)
    except UsageError as error:
        raise ToolchainUnavailable(
            f"{problems}, and the download failed: {error}; set {MIRROR_ENV_VAR} to a "
            "mirror of conda-forge or XDG_CACHE_HOME to a writable directory with "
            f"{CACHE_SIZE_GB} GB free, or install {needs}"
        ) from None
    toolchain = find_toolchain()
    if toolchain.problem_by_spec:
        raise ToolchainUnavailable(
            f"the tools in {cache} do not work ({toolchain.problems}); install {needs}"
        )
    return toolchain


def why_download_is_off() -> str:
    """Return why no build tools are downloaded, or "" if they are."""
    if os.environ.get(NO_DOWNLOAD_ENV_VAR, "") not in ("", "0"):
        return f"{NO_DOWNLOAD_ENV_VAR} turns the download off"
    return "" if sys.platform == "linux" else "build tools are downloaded only on Linux"


def toolchain_cache() -> Path:
    return user_cache_subfolder("toolchain").absolute()


def find_toolchain() -> Toolchain:
    """Look for each program on the machine, and then in the cache. Raises
    ToolchainUnavailable if the cache has a program that cannot be prepared for use.
    """
    environment: Environment = os.environ
    problem_by_spec = {}
    for spec in TOOLCHAIN_SPECS:
        problem = diagnose(spec, environment)
        if not problem:
            continue
        for other in _other_environments(spec, environment):
            if not diagnose(spec, other):
                environment = other
                break
        else:
            problem_by_spec[spec] = problem
    # maturin would otherwise install its own Rust, which is not locked.
    return Toolchain({**environment, "MATURIN_NO_INSTALL_RUST": "1"}, problem_by_spec)


def _other_environments(spec: str, environment: Environment) -> Iterator[Environment]:
    """Yield the environments in which to look for a program that PATH lacks."""
    cargo_home = Path(environment.get("CARGO_HOME") or Path.home() / ".cargo")
    if spec == RUST_SPEC:
        # A shell that was opened before rustup ran lacks its folder, or finds the
        # distribution's Rust first.
        yield _with_folder_first(cargo_home / "bin", environment)
    build, cache = locked_build(spec), toolchain_cache()
    if not build.is_installed_in(cache):
        return
    cached = _with_folder_first(build.prefix(cache) / "bin", environment)
    try:
        if spec == RUST_SPEC:
            cached["CARGO_HOME"] = str(_private_cargo_home(cache, cargo_home))
        if spec == C_COMPILER_SPEC:
            cached["CC"] = "cc"
            _remove_gcc_specs(build.prefix(cache))
    except OSError as error:
        raise ToolchainUnavailable(
            f"the tools in {cache} cannot be used ({error.strerror}); set "
            "XDG_CACHE_HOME to a writable directory"
        ) from None
    yield cached


def _remove_gcc_specs(prefix: Path) -> None:
    """Make conda-forge's gcc use its built-in settings. Its file of settings only adds
    the cache to the search paths, also to those of the executor, and does so without
    quotes, which fails if the path has a space.
    """
    for specs in prefix.glob("lib/gcc/*/*/specs"):
        specs.unlink(missing_ok=True)


def _with_folder_first(folder: Path, environment: Environment) -> dict[str, str]:
    path = environment.get("PATH", os.defpath)
    return {**environment, "PATH": f"{folder}{os.pathsep}{path}"}


def _private_cargo_home(cache: Path, own_home: Path) -> Path:
    """Return a folder in the cache for the crates that cargo downloads. The user's
    settings still apply, because they may name a mirror or a proxy.
    """
    home = cache / "cargo"
    home.mkdir(exist_ok=True)
    link, settings = home / "config.toml", own_home.absolute() / "config.toml"
    if settings.exists():
        with suppress(FileExistsError):  # An earlier or a concurrent build made it.
            link.symlink_to(settings)
    return home


def diagnose(spec: str, environment: Environment) -> str:
    """Describe the missing or unusable program of a build, or return "" if it works."""
    if spec == C_COMPILER_SPEC:
        return diagnose_c_compiler(environment)
    if spec == PERL_SPEC:
        has_perl = shutil.which("perl", path=environment.get("PATH"))
        return "" if has_perl else "no perl"
    for tool in ("cargo", "rustc"):
        version = tool_version(tool, environment)
        if not meets_minimum_rust_version(version, MINIMUM_RUST_VERSION):
            return version
    return ""


def tool_version(tool: str, environment: Environment) -> str:
    """Return a tool's version line, or a description of why it does not run."""
    # rustup would otherwise download a missing toolchain into the user's home.
    environment = {**environment, "RUSTUP_AUTO_INSTALL": "0"}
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


def diagnose_c_compiler(environment: Environment) -> str:
    """Describe a compiler that cannot build a small C program, or return ""."""
    compiler = environment.get("CC") or "cc"
    program = "#include <stdlib.h>\nint main(void) { return EXIT_SUCCESS; }\n"
    with tempfile.TemporaryDirectory() as folder:
        command = [*compiler.split(), "-x", "c", "-", "-o", str(Path(folder) / "a")]
        try:
            result = subprocess.run(
                command, env=environment, input=program, capture_output=True, text=True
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
