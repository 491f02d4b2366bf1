"""Describes this installation: how to run one of its modules, how to add packages to
it, and where its documents are.

A wheel has no checkout beside it, so messages cannot refer to a checkout's files. The
installer records a package's source (direct_url.json, PEP 610), and documents are
installed to `share/doc/chandlery`, in the same folders as in a checkout.

Install hints never ask an index for `chandlery` or `chandlery-native`: the project is
not published there, so a package of that name would be somebody else's.
"""

import json
import re
import shlex
import shutil
import sys
from importlib.metadata import Distribution, PackageNotFoundError, distribution
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from chandlery.common.showing import NATIVE_SOURCE

NAME = "chandlery"
NATIVE = "chandlery-native"
GUIDE = "ARCHITECTURE.md"  # the top-level document
ROOT = Path(__file__).resolve().parent.parent
"""The top of a checkout; an installed package has only itself there."""
PYTHON_MODULE = (sys.executable, "-P", "-m")
"""Runs a module in a process that imports no file of the folder it starts in."""


_OF_AN_EXTRA = re.compile(r"""(.+?)(?:\s*;| and) extra == ['"]([\w-]+)['"]""")
"""Splits a Requires-Dist line into the requirement and the extra that it belongs to."""


def how_to_get(*arguments: str) -> str:
    """Return "run `...`" with the command that installs into this environment.

    The arguments are requirements and options that both pip and uv accept.
    """
    return f"run `{shlex.join([*_install_command(), *arguments])}`"


def how_to_get_extras(*extras: str) -> str:
    """Return the same for the packages of these extras, such as "central"."""
    found = _distribution()
    lines = map(_OF_AN_EXTRA.fullmatch, (found and found.requires) or ())
    wanted = [line[1].replace("'", '"') for line in lines if line and line[2] in extras]
    return how_to_get(*dict.fromkeys(wanted))


def how_to_get_native() -> str:
    """Return the same for the native executor; an older build is replaced."""
    if (ROOT / "Makefile").exists() and Path(sys.prefix).parent == ROOT and _has_pip():
        where = "" if Path.cwd() == ROOT else f"-C {shlex.quote(str(ROOT))} "
        return f"run `make {where}native`"
    if source := _native_source():
        rust = "" if shutil.which("cargo") else "install Rust (https://rustup.rs) and "
        return f"{rust}{how_to_get(source)}"
    where = _folder_of_wheels()
    hint = how_to_get(
        "--upgrade", "--no-index", "--find-links", where or "PLACE", NATIVE
    )
    if where:
        return hint
    return f"{hint}, where PLACE is a folder or page with its wheel (docs/native.md)"


def documents() -> Path:
    """The folder that paths of documents in messages are relative to."""
    if (ROOT / GUIDE).exists():
        return ROOT
    found = _distribution()
    for path in (found and found.files) or ():
        if path.name == GUIDE:
            return Path(str(path.locate())).resolve().parent
    return ROOT


def _install_command() -> list[str]:
    if not _has_pip():  # Environments that uv creates have none.
        return ["uv", "pip", "install", "--python", sys.executable]
    found = shutil.which("pip")
    is_ours = found is not None and Path(found).parent == Path(sys.executable).parent
    return ["pip", "install"] if is_ours else [sys.executable, "-m", "pip", "install"]


def _has_pip() -> bool:
    return find_spec("pip") is not None


def _folder_of_wheels() -> str:
    """The folder of the wheel that was installed, if the executor's lies there, too."""
    url = str(_origin().get("url", ""))
    folder = Path(unquote(urlsplit(url).path)).parent
    is_here = url.startswith("file:") and any(folder.glob("chandlery_native-*.whl"))
    return str(folder) if is_here else ""


def _origin() -> dict[str, Any]:
    """What pip recorded of the source (PEP 610); empty for an index."""
    found = _distribution()
    recorded = (found and found.read_text("direct_url.json")) or "{}"
    origin: dict[str, Any] = json.loads(recorded)
    return origin


def _native_source() -> str:
    """The argument for pip; empty if unknown."""
    if (ROOT / NATIVE_SOURCE).is_dir():
        is_here = Path.cwd() == ROOT
        return f"./{NATIVE_SOURCE}" if is_here else str(ROOT / NATIVE_SOURCE)
    origin = _origin()
    if vcs := origin.get("vcs_info"):
        address = f"{vcs['vcs']}+{_without_password(origin['url'])}@{vcs['commit_id']}"
        return f"{address}#subdirectory={NATIVE_SOURCE}"
    url = urlsplit(origin.get("url", ""))
    path = Path(unquote(url.path))
    if url.scheme != "file" or path.suffix == ".whl":
        return ""
    if path.is_file():  # An sdist or a zip archive has the executor's sources.
        return f"{NATIVE} @ {path.as_uri()}#subdirectory={NATIVE_SOURCE}"
    return str(path / NATIVE_SOURCE) if (path / NATIVE_SOURCE).is_dir() else ""


def _without_password(url: str) -> str:
    """Not every installer removes passwords, and none removes tokens used as user
    names."""
    scheme, _, rest = url.partition("://")
    host, slash, path = rest.partition("/")
    user, _, host = host.rpartition("@")
    return f"{scheme}://{'git@' if user == 'git' else ''}{host}{slash}{path}"


def _distribution() -> Distribution | None:
    try:
        return distribution(NAME)
    except PackageNotFoundError:
        return None
