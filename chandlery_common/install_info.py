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
import sysconfig
from importlib.metadata import Distribution, PackageNotFoundError, distribution
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from chandlery.common.redaction import RUST_EXTENSION_SOURCE_PATH

PACKAGE_NAME = "chandlery"
RUST_EXTENSION_PACKAGE_NAME = "chandlery-native"
# The documentation's root directory is found by searching for this file.
DOCS_ROOT_MARKER_FILE = "ARCHITECTURE.md"
SOURCE_ROOT = Path(__file__).resolve().parent.parent
"""The root directory of the source checkout. If chandlery was installed from a wheel,
this is the installed package's directory instead.
"""
PGO_FLAGS = ("--enable-optimizations", "-fprofile-use", "-fprofile-instr-use")
PYTHON_MODULE_COMMAND = (sys.executable, "-P", "-m")
"""Command prefix that runs a module without putting the working directory on
`sys.path`.
"""


_OPTIONAL_DEPENDENCY_PATTERN = re.compile(
    r"""(.+?)(?:\s*;| and) extra == ['"]([\w-]+)['"]"""
)
"""Splits a Requires-Dist line into the requirement and the extra that it belongs to."""


def pip_install_hint(*arguments: str) -> str:
    """Return advice for an error message, such as "run `pip install X`".

    The suggested command installs into the current Python environment. `arguments` are
    the requirements and options for the command, and must be valid for both pip and uv.
    """
    return f"run `{shlex.join([*install_command(), *arguments])}`"


def extras_install_hint(*extras: str) -> str:
    """Return advice for an error message: the command that installs the given optional
    dependency groups, such as "central".
    """
    dist = _installed_distribution()
    matches = map(
        _OPTIONAL_DEPENDENCY_PATTERN.fullmatch, (dist and dist.requires) or ()
    )
    requirements = [
        match[1].replace("'", '"') for match in matches if match and match[2] in extras
    ]
    return pip_install_hint(*dict.fromkeys(requirements))


def rust_extension_install_hint() -> str:
    """Return advice for an error message: the command that installs or upgrades
    `chandlery-native`, the optional Rust extension that executes transactions.
    """
    if (
        (SOURCE_ROOT / "Makefile").exists()
        and Path(sys.prefix).parent == SOURCE_ROOT
        and _has_pip()
    ):
        make_option = (
            "" if Path.cwd() == SOURCE_ROOT else f"-C {shlex.quote(str(SOURCE_ROOT))} "
        )
        return f"run `make {make_option}native`"
    if rust_extension_requirement():
        return f"run `{shlex.quote(sys.executable)} -m chandlery.native`"
    make_option = _local_wheel_directory()
    hint = pip_install_hint(
        "--upgrade",
        "--no-index",
        "--find-links",
        make_option or "PLACE",
        RUST_EXTENSION_PACKAGE_NAME,
    )
    if make_option:
        return hint
    wheel_source = "a folder or page with its wheel"
    return f"{hint}, where PLACE is {wheel_source} (docs/installing.md)"


def docs_root() -> Path:
    """Return the root directory of chandlery's documentation.

    Error messages cite documentation files by their path relative to this directory.
    """
    if (SOURCE_ROOT / DOCS_ROOT_MARKER_FILE).exists():
        return SOURCE_ROOT
    dist = _installed_distribution()
    for path in (dist and dist.files) or ():
        if path.name == DOCS_ROOT_MARKER_FILE:
            return Path(str(path.locate())).resolve().parent
    return SOURCE_ROOT


def install_command() -> list[str]:
    """Return the command that installs packages into the current environment."""
    if not _has_pip():  # Environments created by uv have no pip.
        return ["uv", "pip", "install", "--python", sys.executable]
    pip_path = shutil.which("pip")
    is_same_env = (
        pip_path is not None and Path(pip_path).parent == Path(sys.executable).parent
    )
    return (
        ["pip", "install"] if is_same_env else [sys.executable, "-m", "pip", "install"]
    )


def _has_pip() -> bool:
    return find_spec("pip") is not None


def _local_wheel_directory() -> str:
    """Return the local directory that contains a `chandlery-native` wheel, or "".

    Only one directory is searched: the one from which chandlery's own wheel was
    installed.
    """
    url = str(_read_install_source().get("url", ""))
    folder = Path(unquote(urlsplit(url).path)).parent
    has_local_wheel = url.startswith("file:") and any(
        folder.glob("chandlery_native-*.whl")
    )
    return str(folder) if has_local_wheel else ""


def _read_install_source() -> dict[str, Any]:
    """Return the install source that pip recorded (PEP 610), or {} if there is none."""
    dist = _installed_distribution()
    json_text = (dist and dist.read_text("direct_url.json")) or "{}"
    origin: dict[str, Any] = json.loads(json_text)
    return origin


def rust_extension_requirement() -> str:
    """Return the `pip install` argument that builds the Rust extension
    `chandlery-native` from source, or "" if the source's location is unknown.
    """
    if (SOURCE_ROOT / RUST_EXTENSION_SOURCE_PATH).is_dir():
        is_in_checkout = Path.cwd() == SOURCE_ROOT
        return (
            f"./{RUST_EXTENSION_SOURCE_PATH}"
            if is_in_checkout
            else str(SOURCE_ROOT / RUST_EXTENSION_SOURCE_PATH)
        )
    origin = _read_install_source()
    if vcs := origin.get("vcs_info"):
        address = f"{vcs['vcs']}+{_strip_credentials(origin['url'])}@{vcs['commit_id']}"
        return f"{address}#subdirectory={RUST_EXTENSION_SOURCE_PATH}"
    url = urlsplit(origin.get("url", ""))
    path = Path(unquote(url.path))
    if url.scheme != "file" or path.suffix == ".whl":
        return ""
    # chandlery was installed from an sdist or zip archive, which includes the Rust
    # extension's source.
    if path.is_file():
        return (
            f"{RUST_EXTENSION_PACKAGE_NAME} @ {path.as_uri()}"
            f"#subdirectory={RUST_EXTENSION_SOURCE_PATH}"
        )
    return (
        str(path / RUST_EXTENSION_SOURCE_PATH)
        if (path / RUST_EXTENSION_SOURCE_PATH).is_dir()
        else ""
    )


def _strip_credentials(url: str) -> str:
    """Remove the user name and password from the URL that chandlery was installed from.

    Some package installers record this URL with its password. All installers record the
    user name, which may be an access token.
    """
    scheme, _, rest = url.partition("://")
    host, slash, path = rest.partition("/")
    user, _, host = host.rpartition("@")
    return f"{scheme}://{'git@' if user == 'git' else ''}{host}{slash}{path}"


def _installed_distribution() -> Distribution | None:
    try:
        return distribution(PACKAGE_NAME)
    except PackageNotFoundError:
        return None


def is_python_optimized() -> bool:
    """Return whether this Python was built with profile-guided optimization (PGO)."""
    config_var = sysconfig.get_config_var
    if config_var("Py_DEBUG"):
        return False
    # Debian and Ubuntu build their `python3` with PGO, but ship the settings of their
    # shared library, which is built without it. Only they add this install scheme.
    if "deb_system" in sysconfig.get_scheme_names():
        return True
    flags = f"{config_var('CONFIG_ARGS')} {config_var('PY_CORE_CFLAGS')}"
    return any(flag in flags for flag in PGO_FLAGS)
