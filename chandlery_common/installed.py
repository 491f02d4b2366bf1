"""Describes this installation: how to run its modules, how to install packages into it,
and where its documentation is.

A wheel is installed without a checkout, so messages cannot refer to repository files.
Instead, this module uses the source URL that the installer recorded (direct_url.json,
PEP 610). The documentation is installed to `share/doc/chandlery`, with the same layout
as in a checkout.

Install hints never fetch `chandlery` or `chandlery-native` from a package index. The
project is not published there, so a package of that name would belong to someone else.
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
GUIDE = "ARCHITECTURE.md"  # This file marks the root of the documentation.
ROOT = Path(__file__).resolve().parent.parent
"""The root of the checkout. In an installed wheel, it contains only the package."""
PYTHON_MODULE = (sys.executable, "-P", "-m")
"""Command prefix that runs a module without putting the working directory on
`sys.path`.
"""


_OF_AN_EXTRA = re.compile(r"""(.+?)(?:\s*;| and) extra == ['"]([\w-]+)['"]""")
"""Splits a Requires-Dist line into the requirement and the extra that it belongs to."""


def how_to_get(*arguments: str) -> str:
    """Return "run `...`" with the command that installs into this environment.

    The arguments are requirements and options that both pip and uv accept.
    """
    return f"run `{shlex.join([*_install_command(), *arguments])}`"


def how_to_get_extras(*extras: str) -> str:
    """Return a hint that installs the packages of these extras, such as "central"."""
    found = _distribution()
    lines = map(_OF_AN_EXTRA.fullmatch, (found and found.requires) or ())
    wanted = [line[1].replace("'", '"') for line in lines if line and line[2] in extras]
    return how_to_get(*dict.fromkeys(wanted))


def how_to_get_native() -> str:
    """Return a hint that installs the native executor or replaces an older build."""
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
    place = "a folder or page with its wheel"
    return f"{hint}, where PLACE is {place} (docs/installing.md)"


def documents() -> Path:
    """Return the directory that documentation paths in messages are relative to."""
    if (ROOT / GUIDE).exists():
        return ROOT
    found = _distribution()
    for path in (found and found.files) or ():
        if path.name == GUIDE:
            return Path(str(path.locate())).resolve().parent
    return ROOT


def _install_command() -> list[str]:
    if not _has_pip():  # Environments created by uv have no pip.
        return ["uv", "pip", "install", "--python", sys.executable]
    found = shutil.which("pip")
    is_ours = found is not None and Path(found).parent == Path(sys.executable).parent
    return ["pip", "install"] if is_ours else [sys.executable, "-m", "pip", "install"]


def _has_pip() -> bool:
    return find_spec("pip") is not None


def _folder_of_wheels() -> str:
    """Return the directory of the installed wheel if it also holds a wheel of the
    native executor, and "" otherwise.
    """
    url = str(_origin().get("url", ""))
    folder = Path(unquote(urlsplit(url).path)).parent
    is_here = url.startswith("file:") and any(folder.glob("chandlery_native-*.whl"))
    return str(folder) if is_here else ""


def _origin() -> dict[str, Any]:
    """Return the install source that pip recorded (PEP 610), or {} if there is none."""
    found = _distribution()
    recorded = (found and found.read_text("direct_url.json")) or "{}"
    origin: dict[str, Any] = json.loads(recorded)
    return origin


def _native_source() -> str:
    """Return the pip argument for the native executor's source, or "" if unknown."""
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
    """Remove credentials from a URL.

    Some installers record passwords, and all of them record tokens used as user names.
    """
    scheme, _, rest = url.partition("://")
    host, slash, path = rest.partition("/")
    user, _, host = host.rpartition("@")
    return f"{scheme}://{'git@' if user == 'git' else ''}{host}{slash}{path}"


def _distribution() -> Distribution | None:
    try:
        return distribution(NAME)
    except PackageNotFoundError:
        return None
