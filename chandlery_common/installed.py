"""Describes how chandlery is installed: how to run its modules, how to add optional
packages, and where its documentation is.

Error messages use this module to suggest install commands. When chandlery is installed
from a wheel, those commands cannot refer to files in the repository. They use the
source URL that the installer recorded (direct_url.json, PEP 610). The documentation is
installed to `share/doc/chandlery`, with the same layout as in the repository.

The suggested commands never fetch `chandlery` or `chandlery-native` from a package
index. The project is not published there, so a package of that name would belong to
someone else.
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
# The documentation's root directory is found by searching for this file.
GUIDE = "ARCHITECTURE.md"
ROOT = Path(__file__).resolve().parent.parent
"""The root directory of the source checkout. If chandlery was installed from a wheel,
this is the installed package's directory instead.
"""
PYTHON_MODULE = (sys.executable, "-P", "-m")
"""Command prefix that runs a module without putting the working directory on
`sys.path`.
"""


_OF_AN_EXTRA = re.compile(r"""(.+?)(?:\s*;| and) extra == ['"]([\w-]+)['"]""")
"""Splits a Requires-Dist line into the requirement and the extra that it belongs to."""


def how_to_get(*arguments: str) -> str:
    """Return advice for an error message, such as "run `pip install X`".

    The suggested command installs into the current Python environment. `arguments` are
    the requirements and options for the command, and must be valid for both pip and uv.
    """
    return f"run `{shlex.join([*_install_command(), *arguments])}`"


def how_to_get_extras(*extras: str) -> str:
    """Return advice for an error message: the command that installs the given optional
    dependency groups, such as "central".
    """
    found = _distribution()
    lines = map(_OF_AN_EXTRA.fullmatch, (found and found.requires) or ())
    wanted = [line[1].replace("'", '"') for line in lines if line and line[2] in extras]
    return how_to_get(*dict.fromkeys(wanted))


def how_to_get_native() -> str:
    """Return advice for an error message: the command that installs or upgrades
    `chandlery-native`, the optional Rust extension that executes transactions.
    """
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
    """Return the root directory of chandlery's documentation.

    Error messages cite documentation files by their path relative to this directory.
    """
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
    """Return the local directory that contains a `chandlery-native` wheel, or "".

    Only one directory is searched: the one from which chandlery's own wheel was
    installed.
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
    """Return the `pip install` argument that builds the Rust extension
    `chandlery-native` from source, or "" if the source's location is unknown.
    """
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
    # chandlery was installed from an sdist or zip archive, which includes the Rust
    # extension's source.
    if path.is_file():
        return f"{NATIVE} @ {path.as_uri()}#subdirectory={NATIVE_SOURCE}"
    return str(path / NATIVE_SOURCE) if (path / NATIVE_SOURCE).is_dir() else ""


def _without_password(url: str) -> str:
    """Remove the user name and password from the URL that chandlery was installed from.

    Some package installers record this URL with its password. All installers record the
    user name, which may be an access token.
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
