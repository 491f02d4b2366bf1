"""Lets a process run the compiled modules that `chandlery compile` made.

They are found by a digest of all of the node's sources and of the interpreter. After
any change there are none, and Python runs the sources: never code that is not there to
be read.

Compiled classes cannot be subclassed or patched, and compiled functions refuse what
their annotations do not allow. So only processes that run nobody else's code ask for
them; whoever imports `chandlery` gets the sources.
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

PACKAGE = Path(chandlery.__file__).parent
FOLDER = Path(sys.prefix) / "compiled"
SWITCH = "CHANDLERY_INTERPRETED"
"""If it is set and not empty, Python runs the sources."""
GROUP = "chandlery_node"
LIBRARY = f"{GROUP}__mypyc"
"""Has all the code; the files of the modules only lead there."""
CHECKSUM = "crc32"
ROOMS = {
    "common": "timing",
    "common.ethereum": "rlp",
    "node.chain": "block validators",
    "node.consensus": "codec effects engine events height messages round_state safety "
    "timers",
    "node.driver": "commits context driver heads loop measures pacing participation "
    "peers ports proposals signatures transactions",
    "node.gossip": "catch_up gossip messages",
    "node.primitives": "secp256k1",
    "node.storage": "system",
    "node.transport": "frames mesh peer",
    "node.txpool": "pool queues",
}
"""What every block or transaction goes through. The stores and logs on disk are
interpreted, and so is what answers clients, here as on the centralized ladder."""
MODULES = tuple(
    f"chandlery.{room}.{name}" for room in ROOMS for name in ROOMS[room].split()
)


def sources(package: Path = PACKAGE) -> dict[str, bytes]:
    """The files that may decide what is compiled, by their paths in the package."""
    found = {}
    for room in ("common", "node"):
        for folder, below, names in os.walk(package / room):
            below[:] = [b for b in below if Path(folder, b, "__init__.py").exists()]
            for name in names:
                if name.endswith(".py") and name[:-3].isidentifier():
                    file = Path(folder, name)
                    found[file.relative_to(package).as_posix()] = file.read_bytes()
    return found


def place_of(files: dict[str, bytes]) -> Path:
    """The folder of what these sources become for this interpreter."""
    digest = hashlib.sha256(sys.version.encode())
    for name, content in sorted(files.items()):
        digest.update(f"\0{name}\0".encode() + content)
    return FOLDER / digest.hexdigest()[:32]


def file_of(module: str, place: Path) -> Path:
    """Where a module is, or LIBRARY."""
    return place / f"{module}{EXTENSION_SUFFIXES[0]}"


def checksum_of(place: Path) -> bytes:
    """Of all that was compiled. Raises OSError."""
    crc = 0
    for name in (LIBRARY, *MODULES):
        crc = zlib.crc32(file_of(name, place).read_bytes(), crc)
    return b"%08x\n" % crc


def is_whole(place: Path) -> bool:
    """Whether its files are as they were made: one that was cut kills who loads it."""
    try:
        return (place / CHECKSUM).read_bytes() == checksum_of(place)
    except OSError:
        return False


class CompiledModules:
    """Finds them for the import system."""

    def __init__(self, place: Path) -> None:
        self.files = {name: file_of(name, place) for name in (LIBRARY, *MODULES)}

    def find_spec(
        self,
        fullname: str,
        path: Sequence[str] | None = None,
        target: ModuleType | None = None,
    ) -> ModuleSpec | None:
        """As the import system asks."""
        file = self.files.get(fullname)
        return spec_from_file_location(fullname, file) if file else None


def use_compiled() -> bool:
    """Import the compiled modules from now on, if there are any; whether there are.

    All or none: once one of them was imported from its source, the others are too.
    """
    if os.environ.get(SWITCH) or any(name in sys.modules for name in MODULES):
        return is_compiled()
    try:
        if FOLDER.is_dir():
            load(place_of(sources()))
    except (OSError, ImportError):  # none, another user's, or another machine's
        return False
    return is_compiled()


def load(place: Path) -> None:
    """Use those of a folder. Raises ImportError, and changes nothing."""
    finder = CompiledModules(place)
    if not is_whole(place):
        raise ImportError(f"{place} is missing or damaged")
    import_module("mypy_extensions")  # as they do; it may have left with the compiler
    sys.meta_path.insert(0, finder)
    try:
        import_module(LIBRARY)
    except ImportError:
        sys.meta_path.remove(finder)
        raise


def is_compiled() -> bool:
    """Whether this process runs them."""
    return LIBRARY in sys.modules
