"""Loads the compiled modules that `chandlery compile` built.

A build is looked up by a hash of the node's sources and the interpreter version. After
any change no build matches and Python runs the sources, so stale code never runs.

Compiled classes cannot be subclassed or patched, and compiled functions reject
arguments that violate their annotations. Therefore only processes that run no user code
load the build; a program that imports `chandlery` gets the sources.
"""

import hashlib
import os
import sys
import zlib
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from types import ModuleType

import chandlery

PACKAGE_DIRECTORY = Path(chandlery.__file__).parent
COMPILED_BUILDS_DIRECTORY = Path(sys.prefix) / "compiled"
FORCE_INTERPRETED_ENV_VAR = "CHANDLERY_INTERPRETED"
"""The environment variable that, if set and not empty, disables compiled modules."""
MYPYC_GROUP_NAME = "chandlery_node"
SHARED_LIBRARY_MODULE = f"{MYPYC_GROUP_NAME}__mypyc"
"""The shared library with all compiled code. The per-module files are only shims."""
CHECKSUM_FILE = "crc32"
COMPILED_MODULES_BY_PACKAGE = {
    "common": "timing",
    "common.ethereum": "rlp",
    "node.chain": "block validators",
    "node.consensus": "codec effects engine events height messages round_state safety "
    "timers",
    "node.driver": "body_fetcher commits context disputes driver heads loop metrics "
    "pacing participation peers ports proposals signatures sync transactions",
    "node.gossip": "block_sync gossip messages",
    "node.primitives": "secp256k1",
    "node.transport": "frames mesh peer",
    "node.txpool": "pool queues",
}
"""The modules that mypyc compiles, by package. Every block or transaction passes
through these modules.

On-disk storage is not compiled. Request handling is not compiled either. Benchmarks
compare the node with a centralized shop, whose request handling is interpreted too.
"""
MODULES = tuple(
    f"chandlery.{package}.{name}"
    for package in COMPILED_MODULES_BY_PACKAGE
    for name in COMPILED_MODULES_BY_PACKAGE[package].split()
)


def read_build_sources(package: Path = PACKAGE_DIRECTORY) -> dict[str, bytes]:
    """Return the sources that can affect the build, keyed by their relative path."""
    source_files = {}
    for subpackage in ("common", "node"):
        for folder, subfolders, names in os.walk(package / subpackage):
            subfolders[:] = [
                b for b in subfolders if Path(folder, b, "__init__.py").exists()
            ]
            for name in names:
                if name.endswith(".py") and name[:-3].isidentifier():
                    file = Path(folder, name)
                    source_files[file.relative_to(package).as_posix()] = (
                        file.read_bytes()
                    )
    return source_files


def get_build_directory(files: dict[str, bytes]) -> Path:
    """Return the build directory for these sources and this interpreter."""
    digest = hashlib.sha256(sys.version.encode())
    for name, content in sorted(files.items()):
        digest.update(f"\0{name}\0".encode() + content)
    return COMPILED_BUILDS_DIRECTORY / digest.hexdigest()[:32]


def extension_path(module: str, place: Path) -> Path:
    """Return the path of the extension file for `module`, which may be
    SHARED_LIBRARY_MODULE.
    """
    return place / f"{module}{EXTENSION_SUFFIXES[0]}"


def compute_build_checksum(place: Path) -> bytes:
    """Return the CRC-32 of all extension files in a build. Raises OSError."""
    crc = 0
    for name in (SHARED_LIBRARY_MODULE, *MODULES):
        crc = zlib.crc32(extension_path(name, place).read_bytes(), crc)
    return b"%08x\n" % crc


def is_build_intact(place: Path) -> bool:
    """Return whether a build matches its checksum.

    Loading a truncated extension file would crash the process.
    """
    try:
        return (place / CHECKSUM_FILE).read_bytes() == compute_build_checksum(place)
    except OSError:
        return False


class CompiledModuleFinder:
    """An import finder for the compiled modules of one build."""

    def __init__(self, place: Path) -> None:
        self.extension_path_by_module = {
            name: extension_path(name, place)
            for name in (SHARED_LIBRARY_MODULE, *MODULES)
        }

    def find_spec(
        self,
        fullname: str,
        path: Sequence[str] | None = None,
        target: ModuleType | None = None,
    ) -> ModuleSpec | None:
        """Return the spec of a compiled module, or None for any other module."""
        file = self.extension_path_by_module.get(fullname)
        return spec_from_file_location(fullname, file) if file else None


def enable_compiled_modules() -> bool:
    """Enable the compiled modules if a build exists, and return whether they are used.

    If any module in MODULES has already been imported from source, the build is not
    loaded. That avoids mixing compiled and interpreted versions of these modules.
    """
    if os.environ.get(FORCE_INTERPRETED_ENV_VAR) or any(
        name in sys.modules for name in MODULES
    ):
        return is_running_compiled_modules()
    try:
        if COMPILED_BUILDS_DIRECTORY.is_dir():
            load(get_build_directory(read_build_sources()))
    # The build is missing, unreadable or for another machine.
    except OSError, ImportError:
        return False
    return is_running_compiled_modules()


def load(place: Path) -> None:
    """Make imports use the compiled modules in the directory `place`.

    If the build is unusable, raise ImportError and leave the import system unchanged.
    """
    finder = CompiledModuleFinder(place)
    if not is_build_intact(place):
        raise ImportError(f"{place} is missing or damaged")
    # Fail early if mypy_extensions, which the compiled modules import, is not
    # installed.
    import_module("mypy_extensions")
    sys.meta_path.insert(0, finder)
    try:
        import_module(SHARED_LIBRARY_MODULE)
    except ImportError:
        sys.meta_path.remove(finder)
        raise


def is_running_compiled_modules() -> bool:
    """Return whether this process runs the compiled modules."""
    return SHARED_LIBRARY_MODULE in sys.modules
