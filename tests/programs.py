"""Installs and locates the third-party programs that some tests run.

    make programs

installs what is missing: a browser and Debian tools with apt-get where permitted,
Ethereum clients from npm and PyPI, and manifest validators from conda-forge. They go
into `programs/` in the virtual environment, and Vyper into the environment itself.
Versions are pinned, so that a new failure comes from a change to this project.
"""

import json
import os
import shutil
import subprocess
import sys
import threading
import venv
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NoReturn

import pytest

from chandlery.bench.errors import BenchError
from tests.installers import run_installer, run_steps

FOLDER = Path(sys.prefix) / "programs"
DEBIAN = {
    "chromium": "chromium",
    "chromedriver": "chromium-driver",
    "strace": "strace",
    "envsubst": "gettext-base",
    "ip": "iproute2",
    "logrotate": "logrotate",
    "nft": "nftables",
    "openssl": "openssl",
    "systemd-analyze": "systemd",
}
NPM = {
    "typescript": ("typescript@7.1.2",),
    "biome": ("@biomejs/biome@2.6.13",),
    "foundry": (
        *("@foundry-rs/anvil@1.7.1", "@foundry-rs/cast@1.7.1"),
        *("@foundry-rs/forge@1.7.1", "solc@0.8.39"),
    ),
    "javascript": (
        *("ethers@6.18.0", "viem@2.58.24", "hardhat@2.29.1"),
        "@nomicfoundation/hardhat-ethers@3.1.3",
        "@nomicfoundation/hardhat-network-helpers@1.1.2",
        "@nomicfoundation/hardhat-ignition@0.15.16",
        "@nomicfoundation/hardhat-ignition-ethers@0.15.17",
        "@nomicfoundation/ignition-core@0.15.15",
    ),
    "contracts": (
        *("@uniswap/v2-core@1.0.1", "@uniswap/v2-periphery@1.1.0-beta.0"),
        *("@uniswap/v3-periphery@1.4.4", "@safe-global/safe-contracts@1.4.1"),
        *("@openzeppelin/contracts@5.7.0", "solc@0.8.39"),
    ),
    "hardhat3": (
        *("ethers@6.18.0", "hardhat@3.18.0"),
        "@nomicfoundation/hardhat-ethers@4.2.0",
        "@nomicfoundation/hardhat-network-helpers@3.0.11",
        "@nomicfoundation/hardhat-ignition@3.1.10",
        "@nomicfoundation/hardhat-ignition-ethers@3.1.6",
    ),
}
"""npm packages that can be installed together, by folder. `javascript` stays on Hardhat
2 and its plugins, because many projects still use them.
"""
PYPI = {
    "titanoboa": ("titanoboa==0.2.8",),
    # ape-foundry cannot be installed beside a newer Ape.
    "ape": ("eth-ape==0.8.51", "ape-foundry==0.8.12"),
}
"""PyPI clients. Each gets its own environment, because their dependencies conflict."""
VYPER = "vyper==0.4.3"
"""The compiler is in no lock file, because one of its dependencies has no wheels, and
`make test` needs no C compiler.
"""
CONDA = {
    "judges": ("kubernetes-server=1.34.3", "etcd=3.4.16", "docker-compose=5.5.1"),
    "firefox": ("firefox=157.0", "geckodriver=0.37.1"),
    "postgres14": ("postgresql=14.23",),
    "sqlite": ("sqlite=3.32",),
}
"""Packages from conda-forge."""
MICROMAMBA_LOCK = threading.RLock()
"""Only one micromamba runs at a time. Concurrent ones share a package cache, and wait
for each other's file locks without a timeout.
"""
GO = {
    "geth": ("github.com/ethereum/go-ethereum/cmd/geth@v1.17.10",),
    # This version lacks eth_getBlockReceipts, and uses internals of Go's runtime.
    "geth-1.12": (
        "-ldflags=-checklinkname=0",
        "github.com/ethereum/go-ethereum/cmd/geth@v1.12.2",
    ),
}
"""Go programs for long tests. They take minutes to build, so they are installed only by
name: `python -m tests.programs geth`. For `geth`, a copy on PATH also works.
"""
RUST_VERSION = "1.100.1"
"""The Rust release whose clippy is used, because each release adds lints. If the
default toolchain is another one, rustup installs this release next to it.
"""
UNPACKED = {
    "prometheus": ("prometheus",),
    "nginx": ("nginx",),
    "pgbouncer": ("pgbouncer", "libc-ares2", "libevent-2.1-7"),
}
"""Debian packages that are only unpacked, because installing would start a service."""
SYSTEM_PATH = os.pathsep.join((os.environ["PATH"], "/usr/sbin"))
NODE_VERSION = 26
"""The oldest version of Node.js that the checks and tests use."""


def lacking(what: str) -> NoReturn:
    """Skip the test, saying how to get what it needs."""
    pytest.skip(f"{what} is not here: `make programs` brings it")


def require(*names: str) -> None:
    """Skip the test unless these programs are installed. The `needs` marker
    calls this.
    """
    for name in names:
        if name == "chromium":
            _require_chromium()
        elif name == "firefox":
            firefox()
        elif name in ("anvil", "cast", "forge"):
            foundry(name)
        elif name == "pgbouncer":
            pgbouncer()
        elif name == "postgres14":
            postgres14()
        elif name in GO:
            geth(name)
        elif name in NPM:
            javascript(name)
        elif name in PYPI:
            python(name)
        else:
            judge(name)


def _require_chromium() -> None:
    from chandlery.bench.running.browser import browser_paths

    try:
        browser_paths()
    except BenchError:
        lacking("Chromium")


def foundry(name: str) -> Path:
    """Return the path of a Foundry program, or skip the test. npm's wrappers in `.bin`
    are avoided because they drop exit codes.
    """
    packages = FOLDER / "foundry/node_modules/@foundry-rs"
    found = next(packages.glob(f"{name}-*/bin/{name}"), None) or shutil.which(name)
    return Path(found) if found else lacking(name)


def geth(name: str = "geth") -> Path:
    """Return the path of the geth version that GO lists as `name`, or skip the test."""
    places = [str(FOLDER / name / "bin"), *[SYSTEM_PATH] * (name == "geth")]
    found = shutil.which("geth", path=os.pathsep.join(places))
    if found is None:
        pytest.skip(f"{name} is not here: `python -m tests.programs {name}` builds it")
    return Path(found)


def javascript(folder: str) -> tuple[str, Path]:
    """Return Node.js and the packages of an NPM entry, or skip the test."""
    packages = FOLDER / folder / "node_modules"
    node = find_node()
    if node is None or not packages.is_dir():
        lacking(f"Node.js with {NPM[folder][0]}")
    return node, packages


def cargo_with_clippy() -> tuple[str, ...]:
    """Return the command of the cargo that has the pinned clippy, or skip the test."""
    return _find_clippy() or lacking(f"clippy of Rust {RUST_VERSION}")


def _find_clippy() -> tuple[str, ...] | None:
    # The clippy of Rust 1.100.1 calls itself 0.1.100.
    expected = f"clippy 0.{RUST_VERSION.rpartition('.')[0]} "
    for cargo in (("cargo",), ("rustup", "run", RUST_VERSION, "cargo")):
        if shutil.which(cargo[0]):
            command = [*cargo, "clippy", "--version"]
            result = subprocess.run(command, capture_output=True, text=True)
            if result.stdout.startswith(expected):
                return cargo
    return None


def python(name: str) -> Path:
    """Return the interpreter of a PYPI entry, or skip the test."""
    found = FOLDER / name / "bin/python"
    if not found.exists():
        lacking(name)
    return found


def judge(name: str) -> Path:
    """Return the path of a program that validates or uses deployment files, or skip
    the test.
    """
    folders = ("judges/bin", "prometheus/usr/bin", "nginx/usr/sbin")
    places = (*(FOLDER / folder for folder in folders), SYSTEM_PATH)
    found = shutil.which(name, path=os.pathsep.join(map(str, places)))
    return Path(found) if found else lacking(name)


def pgbouncer() -> tuple[Path, dict[str, str]]:
    """Return PgBouncer and the environment that it needs, or skip the test."""
    folder = FOLDER / "pgbouncer/usr"
    if not (folder / "sbin/pgbouncer").exists():
        lacking("PgBouncer")
    libraries = os.pathsep.join(map(str, folder.glob("lib/*-linux-gnu")))
    return folder / "sbin/pgbouncer", {"LD_LIBRARY_PATH": libraries}


def postgres14() -> Path:
    """Return the folder of the oldest supported PostgreSQL, or skip the test."""
    folder = FOLDER / "postgres14/bin"
    return folder if (folder / "postgres").exists() else lacking("PostgreSQL 14")


def oldest_sqlite() -> Path:
    """Return the library of the oldest supported SQLite, or skip the test."""
    library = FOLDER / "sqlite/lib/libsqlite3.so.0"
    return library if library.exists() else lacking("SQLite 3.32")


def firefox() -> tuple[str, str]:
    """Return the paths of Firefox and its driver, or skip the test."""
    folder = FOLDER / "firefox/bin"
    if not (folder / "geckodriver").exists():
        lacking("Firefox")
    return str(folder / "firefox"), str(folder / "geckodriver")


def judged(name: str, *words: str | Path, folder: Path | None = None) -> str:
    """Run a validator, assert that it accepts its input, and return its output."""
    ended = subprocess.run(
        [judge(name), *words], capture_output=True, text=True, check=False, cwd=folder
    )
    said = ended.stdout + ended.stderr
    assert ended.returncode == 0, said
    return said


def find_node() -> str | None:
    """Return a Node.js that is recent enough, preferring the system's."""
    for name in ("node", str(FOLDER / "node/bin/node")):
        if found := shutil.which(name):
            said = subprocess.run([found, "--version"], capture_output=True, text=True)
            if int(said.stdout.strip("v\n").partition(".")[0] or 0) >= NODE_VERSION:
                return found
    return None


def main(names: Sequence[str] = ()) -> int:
    """Install everything, or only the named programs: "clippy", or entries of NPM and
    GO. Return 1 on failure.
    """
    FOLDER.mkdir(exist_ok=True)
    if names:
        faults = run_steps([partial(_install, name) for name in names], workers=1)
        sys.stderr.writelines(f"{fault}\n" for fault in faults)
        return int(any(faults))
    steps: list[Callable[[], None]] = [_all_of_debian, _install_clippy, _install_vyper]
    steps += [lambda name=name: _from_npm(name) for name in NPM]
    steps += [lambda name=name: _from_pypi(name) for name in PYPI]
    steps += [lambda name=name: _from_conda(name) for name in CONDA]
    faults = run_steps(steps, workers=3)
    print("\n".join(faults) or "all programs that tests run are here")
    return int(bool(faults))


def _install(name: str) -> None:
    if name == "clippy":
        _install_clippy()
    elif name in GO:
        _from_go(name)
    else:
        _from_npm(name)


def _install_vyper() -> None:
    pip = (sys.executable, "-m", "pip", "install", "--disable-pip-version-check")
    run_installer(*pip, VYPER)


def _install_clippy() -> None:
    if _find_clippy():
        return
    if not shutil.which("rustup"):
        raise OSError(f"installing the clippy of Rust {RUST_VERSION} needs rustup")
    print(f"getting the clippy of Rust {RUST_VERSION}", flush=True)
    options = ("--profile", "minimal", "--component", "clippy", "--no-self-update")
    run_installer("rustup", "toolchain", "install", RUST_VERSION, *options)


def _all_of_debian() -> None:
    """Install the Debian packages sequentially, because apt-get takes a lock."""
    _debian()
    for name in UNPACKED:
        _unpack(name)
    print("the Debian packages are here", flush=True)


def _debian() -> None:
    from chandlery.bench.running.browser import browser_paths

    try:
        browser_paths()
        missing = []
    except BenchError:
        missing = ["chromium", "chromium-driver"]
    tools = [name for name in DEBIAN if not name.startswith("chrom")]
    missing += [DEBIAN[t] for t in tools if not shutil.which(t, path=SYSTEM_PATH)]
    if not missing:
        return
    install = ("apt-get", "install", "--yes", "--no-install-recommends", *missing)
    if os.geteuid() or not shutil.which("apt-get"):
        raise OSError(f"this takes root: {' '.join(install)}")
    run_installer("apt-get", "update")
    # A slow download must not use up the timeout while dpkg is changing the system.
    run_installer(*install, "--download-only")
    try:
        run_installer(*install, timeout_factor=3)
    except subprocess.TimeoutExpired as error:
        # A retry would find the programs, although their packages are not configured.
        advice = "run `dpkg --configure -a`"
        raise OSError(f"{error}; {advice}:\n{error.output}") from error


def _unpack(name: str) -> None:
    def install() -> None:
        script = (
            'cd "$0" && { apt-get download "$@" || '
            '{ apt-get update && apt-get download "$@"; }; } && '
            'for package; do dpkg -x "$package"_*.deb "$1" && rm "$package"_*.deb; done'
        )
        run_installer("sh", "-c", script, str(FOLDER), *UNPACKED[name])

    _once(name, UNPACKED[name], install)


def _from_npm(name: str) -> None:
    def install() -> None:
        with MICROMAMBA_LOCK:  # Another thread may be installing Node.js.
            if (node := find_node()) is None:
                _create_conda_environment("node", [f"nodejs>={NODE_VERSION}"])
                node = str(FOLDER / "node/bin/node")
        npm = ("npm", "install", "--no-audit", "--no-fund", "--prefix")
        # npm omits packages that the Node.js running it does not support.
        run_installer(
            *npm, str(FOLDER / name), *NPM[name], first=str(Path(node).parent)
        )

    _once(name, NPM[name], install)


def _from_pypi(name: str) -> None:
    def install() -> None:
        venv.create(FOLDER / name, clear=True, with_pip=True)
        interpreter = str(FOLDER / name / "bin/python")
        pip = (interpreter, "-m", "pip", "install", "--disable-pip-version-check")
        run_installer(*pip, "uv")  # pip takes half an hour to resolve ape.
        # ape asks for numpy 1, which has no wheels for this Python.
        overrides = FOLDER / name / "overrides.txt"
        overrides.write_text("numpy>=2\n")
        uv = (interpreter, "-m", "uv", "pip", "install", "--override", str(overrides))
        run_installer(*uv, *PYPI[name])

    _once(name, PYPI[name], install)


def _from_conda(name: str) -> None:
    _once(name, CONDA[name], partial(_create_conda_environment, name, CONDA[name]))


def _create_conda_environment(name: str, packages: Sequence[str]) -> None:
    where = ("--prefix", str(FOLDER / name), "--channel", "conda-forge")
    with MICROMAMBA_LOCK:
        try:
            run_installer("micromamba", "create", "--yes", *where, *packages)
        except subprocess.SubprocessError:
            _remove(name)
            raise


def _from_go(name: str) -> None:
    where = ("env", f"GOBIN={FOLDER / name / 'bin'}", "CGO_ENABLED=0")
    command = (*where, "go", "install", *GO[name])
    # Compiling takes much longer than downloading.
    _once(name, GO[name], lambda: run_installer(*command, timeout_factor=10))


def _once(name: str, packages: Sequence[str], install: Callable[[], None]) -> None:
    """Run `install` unless the folder has these packages, and record
    them afterwards.
    """
    record = FOLDER / f"{name}.json"
    if record.exists() and json.loads(record.read_text()) == list(packages):
        return
    print(f"getting {', '.join(packages)}", flush=True)
    record.unlink(missing_ok=True)
    _remove(name)
    install()
    record.write_text(json.dumps(packages))
    print(f"installed {name}", flush=True)


def _remove(name: str) -> None:
    """Remove a program's folder, which an interrupted installer leaves incomplete."""
    if (FOLDER / name).exists():
        shutil.rmtree(FOLDER / name)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
