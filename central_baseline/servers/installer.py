"""Downloads and unpacks one conda-forge build with py-rattler.

`builds.install_build` runs this module as a process. It prints progress to stdout, and
the cause of a failure to stderr.

Installations into one cache take turns through a file lock. A build counts as installed
only after its files are on disk, so an interrupted installation is simply repeated,
with the packages that were already downloaded. No script of a package is run.
"""

import asyncio
import ctypes
import fcntl
import os
import shutil
import sys
import time
from pathlib import Path

import rattler
from rattler.exceptions import GatewayError, InstallerError, SolverError
from rattler.install import InstallerReporter
from rattler.networking import RetryMiddleware

from chandlery.central_baseline.servers.builds import (
    COMPLETE_MARKER,
    MIRROR_ENV_VAR,
    Build,
    Package,
    conda_platform,
)
from chandlery.common.documents import parse_json
from chandlery.common.durable_files import write_durably
from chandlery.common.redaction import redact_urls_in_text

PROGRESS_INTERVAL_S = 2.0
STALL_TIMEOUT_S = 60.0
"""Seconds without any progress before an installation is given up."""
RESOLVE_TIMEOUT_S = 600.0
OLDEST_SYSTEM = {"__unix": "0", "__linux": "4.18", "__glibc": "2.28"}
"""Builds must run on these versions, which are those of RHEL 8."""
CERTIFICATE_REMEDY = (
    "set SSL_CERT_FILE to a PEM file with the CA certificate of your company or proxy"
)


def channel_url() -> str:
    """Return the URL of conda-forge, or of the user's mirror of it."""
    mirror = os.environ.get(MIRROR_ENV_VAR, "").strip()
    if mirror and not mirror.startswith(("https://", "http://", "file://")):
        raise ValueError(f"{MIRROR_ENV_VAR} must be an https, http or file URL")
    return (mirror or rattler.Channel("conda-forge").base_url).rstrip("/")


async def resolve(spec: str, platform: str, index_cache: Path) -> tuple[Package, ...]:
    """Return the newest packages that satisfy `spec`, from the channel's index."""
    system = [
        rattler.GenericVirtualPackage(
            rattler.PackageName(name), rattler.Version(oldest), rattler.BuildString("0")
        )
        for name, oldest in OLDEST_SYSTEM.items()
    ]
    async with asyncio.timeout(RESOLVE_TIMEOUT_S):
        records = await rattler.solve(
            [channel_url()],
            [spec],
            gateway=rattler.Gateway(cache_dir=index_cache),
            platforms=[rattler.Subdir(platform), rattler.Subdir("noarch")],
            virtual_packages=system,
        )
    return tuple(sorted(map(_package_of, records), key=lambda package: package.name))


def _package_of(record: rattler.RepoDataRecord) -> Package:
    if record.sha256 is None or record.size is None:
        raise ValueError(f"the index has no SHA-256 or size for {record.file_name}")
    return Package(
        name=record.name.normalized,
        version=str(record.version),
        build=str(record.build),
        subdir=record.subdir,
        extension="conda" if record.file_name.endswith(".conda") else "tar.bz2",
        size=record.size,
        sha256=record.sha256.hex(),
    )


def _record_of(package: Package) -> rattler.RepoDataRecord:
    record = rattler.PackageRecord(
        name=package.name,
        version=package.version,
        build=rattler.BuildString(package.build),
        build_number=0,  # Only the solver reads it.
        subdir=package.subdir,
        sha256=bytes.fromhex(package.sha256),
        size=package.size,
    )
    channel = channel_url()
    url = f"{channel}/{package.subdir}/{package.file_name}"
    return rattler.RepoDataRecord(record, package.file_name, url, channel)


class _Progress(InstallerReporter):
    """Counts the bytes of each package that are in the cache. The token that rattler
    passes from one callback to the next is the package's index.
    """

    def __init__(self, packages: tuple[Package, ...]) -> None:
        self._packages = packages
        self._fetched = [0] * len(packages)
        self.advanced_at_s = time.monotonic()

    def on_populate_cache_start(self, operation: int, package_name: str) -> int:
        return [package.name for package in self._packages].index(package_name)

    def on_download_start(self, cache_entry: int) -> int:
        return cache_entry

    def on_download_progress(
        self, download_idx: int, progress: int, total: int | None
    ) -> None:
        self._fetched[download_idx] = progress
        self.advanced_at_s = time.monotonic()

    def on_populate_cache_complete(self, cache_entry: int) -> None:
        self.on_download_progress(cache_entry, self._packages[cache_entry].size, None)

    def on_link_complete(self, index: int) -> None:
        self.advanced_at_s = time.monotonic()

    def __str__(self) -> str:
        total = sum(package.size for package in self._packages)
        return f"{sum(self._fetched) / 1e6:.0f} of {total / 1e6:.0f} MB"


async def _download_and_link(build: Build, cache: Path) -> None:
    try:
        client = rattler.Client([RetryMiddleware()])
    except (OSError, ValueError) as error:
        raise OSError(
            f"HTTPS is not available ({error}); install the system's CA certificates, "
            f"or {CERTIFICATE_REMEDY}"
        ) from None
    packages = build.packages
    if not packages:
        platform = conda_platform()
        _report(f"no build is locked for {platform}; looking up {build.title}")
        packages = await resolve(build.spec, platform, cache / "index")
    # mypy takes the protocol's empty default methods for abstract ones.
    progress = _Progress(packages)  # type: ignore[abstract]
    installation = asyncio.create_task(
        rattler.install(
            [_record_of(package) for package in packages],
            build.prefix(cache),
            cache_dir=cache / "packages",
            execute_link_scripts=False,
            client=client,
            reporter=progress,
        )
    )
    while not installation.done():
        _report(f"installing {build.title} from conda-forge: {progress}")
        if time.monotonic() - progress.advanced_at_s > STALL_TIMEOUT_S:
            raise TimeoutError(f"nothing arrived for {STALL_TIMEOUT_S:.0f} s")
        await asyncio.wait([installation], timeout=PROGRESS_INTERVAL_S)
    installation.result()


def install(build: Build, cache: Path) -> None:
    """Install a build into the cache, unless another process does so first."""
    cache.mkdir(parents=True, exist_ok=True)
    prefix = build.prefix(cache)
    # The lock is held until this process exits, because rattler's threads may still be
    # writing after a failure.
    lock = os.open(cache / "lock", os.O_WRONLY | os.O_CREAT, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        _report(f"waiting for another installation into {cache}")
        fcntl.flock(lock, fcntl.LOCK_EX)
    if not build.is_installed_in(cache):
        if prefix.exists():
            shutil.rmtree(prefix)
        asyncio.run(_download_and_link(build, cache))
        # rattler's records have the mirror's URL, which may contain a password.
        shutil.rmtree(prefix / "conda-meta")
        if ctypes.CDLL(None, use_errno=True).syncfs(lock) != 0:
            raise OSError(f"{cache}: {os.strerror(ctypes.get_errno())}")
        write_durably(prefix / COMPLETE_MARKER, "")
    _report(f"installed {build.title} in {prefix}")


def _report(line: str) -> None:
    # If the parent has died, this raises BrokenPipeError and ends the installation.
    print(line, flush=True)


def main(description: str, cache: str) -> int:
    """Install the build that a JSON text describes, and return the exit code."""
    fields = parse_json(description, "the build")
    build = Build(fields["spec"], tuple(Package(**row) for row in fields["packages"]))
    try:
        install(build, Path(cache))
    except (GatewayError, InstallerError, SolverError, OSError, ValueError) as error:
        # Of rattler's long chain of causes, the first and the last are informative.
        first, *causes = " ".join(str(error).split()).split(" Caused by: ")
        reason = ": ".join([first, *causes[-1:]]) or type(error).__name__
        if "invalid peer certificate" in str(error):
            reason += f"; {CERTIFICATE_REMEDY}"
        print(redact_urls_in_text(reason), file=sys.stderr, flush=True)
        return 1
    return 0


if __name__ == "__main__":
    # Skip the interpreter's shutdown, during which rattler's threads may call back.
    os._exit(main(*sys.argv[1:]))
