"""The conda-forge builds of the server programs, and their place in the user's cache.

    build = locked_build("postgresql 18.*")
    if not build.is_installed_in(cache):
        install_build(build, cache)

`builds.lock` lists the packages of each build with their SHA-256, and
`python -m tools.lock_servers` regenerates it. Each build has its own directory, whose
name depends on its packages. An upgrade therefore never changes the files of a running
server.
"""

import hashlib
import json
import platform
import subprocess
import sys
import tempfile
from dataclasses import asdict, dataclass
from importlib.util import find_spec
from pathlib import Path

from chandlery.central_baseline.errors import UsageError
from chandlery.common.documents import read_toml
from chandlery.common.install_info import PYTHON_MODULE_COMMAND, extras_install_hint
from chandlery.common.processes.children import describe_exit

LOCK_FILE = Path(__file__).with_name("builds.lock")
MIRROR_ENV_VAR = "CHANDLERY_CONDA_MIRROR"
COMPLETE_MARKER = ".complete"
"""The file that an installation creates last. Without it, a directory is not used."""
CLEAR_LINE = "\r\x1b[K"


@dataclass(frozen=True)
class Package:
    """One conda package. `size` is the size of its archive in bytes."""

    name: str
    version: str
    build: str
    subdir: str
    extension: str
    size: int
    sha256: str

    @property
    def file_name(self) -> str:
        return f"{self.name}-{self.version}-{self.build}.{self.extension}"


@dataclass(frozen=True)
class Build:
    """A program with its libraries. `spec` is a conda match specification, such as
    "postgresql 18.*". `packages` is empty if nothing is locked for this platform.
    """

    spec: str
    packages: tuple[Package, ...]

    @property
    def title(self) -> str:
        return self.spec.removesuffix(".*")

    def prefix(self, cache: Path) -> Path:
        """Return the directory of this build in a cache.

        Installed programs contain their own path. The name therefore depends on the
        cache's path, so that a moved cache is installed again from its packages.
        """
        checksums = [package.sha256 for package in self.packages]
        content = json.dumps([str(cache), conda_platform(), checksums])
        digest = hashlib.sha256(content.encode()).hexdigest()
        return cache / f"{self.title.replace(' ', '-')}-{digest[:8]}"

    def is_installed_in(self, cache: Path) -> bool:
        try:
            return (self.prefix(cache) / COMPLETE_MARKER).exists()
        except PermissionError:
            return False  # An attempt to install reports the unusable cache.


def conda_platform() -> str:
    """Return conda's name for this machine's platform, such as linux-64."""
    return f"{sys.platform}-{platform.machine().removeprefix('x86_')}"


def locked_build(spec: str) -> Build:
    """Return the build that the lock file has for `spec` on this platform."""
    rows = read_toml(LOCK_FILE).get(conda_platform(), {}).get(spec, ())
    return Build(spec, tuple(Package(**row) for row in rows))


def install_build(build: Build, cache: Path) -> None:
    """Install a build, with progress on stderr. Raises UsageError with the cause.

    The installer is a separate process, because py-rattler needs its own event loop and
    starts threads, which a supervisor that forks must not have.
    """
    if find_spec("rattler") is None:
        raise UsageError(f"py-rattler is missing; {extras_install_hint('central')}")
    module = "chandlery.central_baseline.servers.installer"
    argv = [*PYTHON_MODULE_COMMAND, module, json.dumps(asdict(build)), str(cache)]
    is_terminal = sys.stderr.isatty()
    with (
        tempfile.TemporaryFile("w+") as errors,
        subprocess.Popen(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
            umask=0o022,  # Root's servers run as another user.
        ) as installer,
    ):
        assert installer.stdout is not None
        try:
            for line in installer.stdout:
                sys.stderr.write(CLEAR_LINE + line.rstrip() if is_terminal else line)
                sys.stderr.flush()
            code = installer.wait()
        finally:
            installer.kill()
            if is_terminal:
                print(file=sys.stderr)
        if not build.is_installed_in(cache):
            errors.seek(0)
            reason = errors.read().strip()
            raise UsageError(
                reason or f"the installer ended with {describe_exit(code)}"
            )
