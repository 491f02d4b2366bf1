"""Chooses compilers by the sources' version pragmas, and installs them on request.

py-solc-x installs solc into ~/.solcx, and uv installs Vyper from the Python package
index into chandlery's cache directory. Vyper reports source lines in constructors only
from 0.4.0, and names its built-in checks only from 0.3.4.

Sources: "Version Pragma" in the documentation of Solidity and of Vyper.
"""

import contextlib
import importlib
import importlib.metadata
import importlib.util
import operator
import re
import shutil
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from packaging.specifiers import InvalidSpecifier, SpecifierSet
from packaging.version import InvalidVersion, Version

from chandlery.common.documents import user_cache_subfolder
from chandlery.common.durable_files import flush_tree, rename_durably
from chandlery.common.install_info import pip_install_hint
from chandlery.common.redaction import format_redacted_error
from chandlery.contract_testing.sources.build_tools import find_program, run_compiler
from chandlery.contract_testing.sources.files import FileRevision, file_revision
from chandlery.contract_testing.sources.imports import COMMENT_PATTERN
from chandlery.contract_testing.sources.source_map import SourcesError

INSTALL_COMPILER_HINT = (
    "run `pytest --chandlery-install-compilers` to download a matching compiler (in a "
    "script, pass install_compilers=True to DevChain)"
)
SOLIDITY_PRAGMA_PATTERN = re.compile(r"\bpragma\s+solidity\b([^;]*);")
VYPER_PRAGMA_PATTERN = re.compile(
    r"^[ \t]*#[ \t]*(?:@version|pragma[ \t]+version)[ \t]+(.*\S)", re.MULTILINE
)
INSTALLABLE_VYPER_RELEASES = (
    *(Version(f"0.3.{patch}") for patch in range(1, 11)),
    *(Version(f"0.4.{patch}") for patch in range(4)),
)
"""The releases whose source maps are tested, the oldest first. A user's own compiler
may be newer, but not older.
"""
VYPER_PYTHON = "3.11"
"""Each downloaded Vyper gets an environment with this Python, which uv finds or
downloads. Older releases use parts of the module `ast` that Python has since removed.
"""
VERSION_CONDITION_PATTERN = re.compile(r"([<>]=?|[=^~]?)\s*v?(\d+(?:\.\d+){0,2})")
VERSION_COMPARISONS = {
    "": operator.eq,
    "=": operator.eq,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}


def is_in_version_range(version: tuple[int, ...], npm_range: str) -> bool:
    """Return whether a version satisfies a Solidity pragma, such as "^0.8.20"."""
    npm_range = re.sub(r"(\S+)\s+-\s+(\S+)", r">=\1 <=\2", npm_range)
    return any(
        all(
            _meets_condition(version, sign, tuple(map(int, bound.split("."))))
            for sign, bound in VERSION_CONDITION_PATTERN.findall(alternative)
        )
        for alternative in npm_range.split("||")
    )


def _meets_condition(
    version: tuple[int, ...], sign: str, bound: tuple[int, ...]
) -> bool:
    if sign in VERSION_COMPARISONS:
        return bool(VERSION_COMPARISONS[sign](version[: len(bound)], bound))
    series = bound[:1] if sign == "^" and bound[0] else bound[:2]
    return version >= bound and version[: len(series)] == series


def install_solc(source_texts: Iterable[str]) -> None:
    """Download the newest solc that all the sources allow. Raises SourcesError."""
    ranges = {
        npm_range.strip()
        for text in source_texts
        for npm_range in SOLIDITY_PRAGMA_PATTERN.findall(COMMENT_PATTERN.sub(" ", text))
    }
    try:
        solcx = importlib.import_module("solcx")
    except ImportError:
        raise SourcesError(
            f"installing solc needs py-solc-x: {pip_install_hint('py-solc-x')}"
        ) from None
    try:
        versions = [
            version
            for version in solcx.get_installable_solc_versions()
            if all(is_in_version_range(version.release, each) for each in ranges)
        ]
        if versions:
            sys.stderr.write(f"installing solc {max(versions)} with py-solc-x\n")
            solcx.install_solc(max(versions))
    except Exception as error:  # The errors of py-solc-x have no common base class.
        raise SourcesError(
            f"py-solc-x could not install solc ({format_redacted_error(error)}); "
            "`npm install solc` provides a compiler too"
        ) from None
    if not versions:
        raise SourcesError(f"no solc release satisfies {' and '.join(sorted(ranges))}")


class VyperCompiler(NamedTuple):
    """An installed Vyper compiler."""

    version: Version
    command: Sequence[str]


def select_vyper(
    name: str, text: str, root: Path, may_install: bool, preferred: Path | None = None
) -> VyperCompiler:
    """Return a compiler that the pragma in the source `text` allows.

    `name` is the source's path for messages. The program `preferred` is tried first.
    Raises SourcesError.
    """
    allowed = _allowed_vyper_versions(name, text)
    oldest, *_, newest = INSTALLABLE_VYPER_RELEASES
    for compiler in _installed_vyper_compilers(preferred):
        if compiler.version >= oldest and allowed.contains(
            compiler.version, prereleases=True
        ):
            return compiler
    releases = list(allowed.filter(INSTALLABLE_VYPER_RELEASES))
    if not releases:
        raise SourcesError(
            f"{name} needs Vyper {allowed}, but chandlery supports Vyper {oldest} to "
            f"{newest}: compile it yourself, and deploy the path of a JSON file with "
            "its `abi` and `bytecode`"
        )
    requirement = f"vyper=={releases[-1]}"
    if may_install:
        return _install_vyper(requirement, root)
    raise SourcesError(
        f"{name} has to be compiled, and there is no Vyper compiler for it: "
        f"{pip_install_hint(requirement)}, or {INSTALL_COMPILER_HINT}"
    )


def _allowed_vyper_versions(name: str, text: str) -> SpecifierSet:
    pragma = VYPER_PRAGMA_PATTERN.search(text)
    if pragma is None:
        return SpecifierSet()
    # Vyper also accepts npm's notation for one version, a series and a range.
    specifier = re.sub(r"^=?(?=[v\d])", "==", pragma[1]).replace("^", "~=")
    specifier = re.sub(r"(?<=\d)\s+(?=[<>])", ",", specifier)
    try:
        return SpecifierSet(specifier)
    except InvalidSpecifier:
        raise SourcesError(
            f"{name} has an invalid version pragma: {pragma[1]}"
        ) from None


def _installed_vyper_compilers(preferred: Path | None) -> Iterator[VyperCompiler]:
    """Yield the project's compiler, this environment's, PATH's, and then others, the
    newest first.
    """
    if preferred and preferred.is_file():
        yield _vyper_program(str(preferred), file_revision(preferred))
    package = importlib.util.find_spec("vyper")
    # A project's folder called vyper is found too, but has no origin.
    if package and package.origin:
        yield _vyper_package(file_revision(package.origin))
    if program := shutil.which("vyper"):
        # A version manager's wrapper is on PATH even where it has no compiler.
        with contextlib.suppress(SourcesError, InvalidVersion):
            yield _vyper_program(program, file_revision(program))
    compilers = []
    for path in [*_vyper_folder().glob("vyper-*"), *Path.home().glob(".vvm/vyper-*")]:
        with contextlib.suppress(InvalidVersion):
            compilers.append(_downloaded_vyper(path))
    yield from sorted(compilers, key=lambda compiler: compiler.version, reverse=True)


@lru_cache(1)
def _vyper_package(_revision: FileRevision) -> VyperCompiler:
    version = Version(importlib.metadata.version("vyper"))
    return VyperCompiler(version, [sys.executable, "-m", "vyper"])


@lru_cache
def _vyper_program(program: str, _revision: FileRevision) -> VyperCompiler:
    output, _ = run_compiler([program, "--version"], Path())
    return VyperCompiler(Version(output), [program])


def _downloaded_vyper(path: Path) -> VyperCompiler:
    version = Version(path.name.removeprefix("vyper-"))
    if path.is_dir():
        return VyperCompiler(version, [str(path / "bin/python"), "-E", "-m", "vyper"])
    return VyperCompiler(version, [str(path)])


def _vyper_folder() -> Path:
    """Return the folder of the compilers that chandlery has installed."""
    return user_cache_subfolder("compilers") / f"python{VYPER_PYTHON}"


def _install_vyper(requirement: str, root: Path) -> VyperCompiler:
    uv = find_program(root, "uv")
    if uv is None:
        raise SourcesError(
            f"installing {requirement} needs uv: {pip_install_hint('uv')}"
        )
    sys.stderr.write(f"installing {requirement} with uv\n")
    folder = _vyper_folder()
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder) as temporary:
            venv = Path(temporary, "venv")
            options = ["--no-project", "--python", VYPER_PYTHON]
            run_compiler([uv, "venv", *options, str(venv)], root)
            options = ["--python", str(venv)]
            run_compiler([uv, "pip", "install", *options, requirement], root)
            target = folder / requirement.replace("==", "-")
            flush_tree(venv)
            try:
                rename_durably(venv, target)
            except OSError:
                # Another pytest-xdist worker may have installed it meanwhile.
                if not target.is_dir():
                    raise
    except OSError as error:
        raise SourcesError(f"{requirement} cannot be installed: {error}") from None
    return _downloaded_vyper(target)
