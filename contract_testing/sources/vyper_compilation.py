"""Describes the compilation of a Vyper source, and runs it unless its output is cached.

    contract = compile_vyper(describe_compilation("src/Pool.vy", root, False, {}))

A file, source text and the wrappers of internal functions are all compiled this way.
The hash of the description is the only cache key, in memory and on disk.
"""

import hashlib
import os
import re
import sys
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from packaging.version import Version

from chandlery.common.documents import did_you_mean_hint
from chandlery.contract_testing.sources.build_tools import (
    FOUNDRY_CONFIG_FILE_NAME,
    foundry_settings,
    run_compiler,
)
from chandlery.contract_testing.sources.compilers import VyperCompiler, select_vyper
from chandlery.contract_testing.sources.files import (
    parse_compiler_output,
    read_cache_entry,
    write_cache_entry,
)
from chandlery.contract_testing.sources.folders import enclosing_project_roots
from chandlery.contract_testing.sources.source_map import CompiledContract, SourcesError
from chandlery.contract_testing.sources.vyper import (
    contracts_from_vyper_output,
    make_abi_only_contract,
)
from chandlery.contract_testing.sources.vyper_imports import (
    find_inputs,
    vyper_import_path,
)
from chandlery.node.chain.hardforks import HARDFORKS

type VyperSettings = Mapping[str, str | bool]

FIRST_RELEASE_BY_SETTING = {
    "evm_version": Version("0.3.1"),
    "optimize": Version("0.3.10"),
    "debug": Version("0.3.10"),
    "enable_decimals": Version("0.4.0"),
    "experimental_codegen": Version("0.4.0"),
}
"""The settings that Vyper takes as options, each with the first release that has it."""
VALUES_BY_TEXT_SETTING = {
    "evm_version": 'the name of a hard fork, such as "cancun"',
    "optimize": '"gas", "codesize" or "none"',
}
FIRST_RELEASE_BY_EVM_VERSION = {
    "prague": Version("0.4.3"),
    "cancun": Version("0.3.8"),
    "shanghai": Version("0.3.8"),
    "paris": Version("0.3.7"),
    "london": Version("0.3.10"),
}
OPTIMIZER_VARIABLE = "VENOM_ENABLE_LEGACY_OPTIMIZER"
"""The only environment variable that changes Vyper's code (compiler/settings.py)."""
PRAGMA_PATTERN = re.compile(r"^[ \t]*#[ \t]*pragma[ \t]+([\w-]+)", re.MULTILINE)
GENERATED_CODE_MARK = "\n# chandlery has generated the following functions.\n"
"""The lines after this mark appear neither in errors nor in coverage."""

_contracts_by_digest: dict[str, CompiledContract] = {}


class Compilation(NamedTuple):
    """Everything on which the compiler's output depends."""

    root: Path
    name: str
    """The path of the main source, relative to `root`."""
    text: str | None
    """The text that is compiled in place of that file, if any."""
    source_hashes: tuple[tuple[str, str], ...]
    """The path and the hash of the main source, and of each file that it may import."""
    import_path: tuple[str, ...]
    """The folders in which imports are looked up, in order."""
    compiler: VyperCompiler
    settings: VyperSettings

    @property
    def digest(self) -> str:
        """The cache key."""
        inputs = self, os.environ.get(OPTIMIZER_VARIABLE)
        return hashlib.sha256(repr(inputs).encode()).hexdigest()


def describe_compilation(
    name: str,
    root: Path,
    may_install: bool,
    settings: VyperSettings,
    text: str | None = None,
) -> Compilation:
    """Describe how the file `name` below `root` compiles now. Raises SourcesError.

    `may_install` allows a download of the compiler that the pragma asks for. `settings`
    take precedence over those of foundry.toml, and a pragma over both.
    """
    source = root / name
    foundry_root, configured = _foundry_vyper_table(source.parent, root)
    program = configured.pop("path", None)
    folders = [foundry_root / folder for folder in configured.pop("search_paths", ())]
    import_path = vyper_import_path(source.parent, root, folders)
    inputs = find_inputs(source, import_path, text)
    compiler = select_vyper(
        name, inputs.text, root, may_install, program and foundry_root / program
    )
    pragmas = {word.replace("-", "_") for word in PRAGMA_PATTERN.findall(inputs.text)}
    applied = {
        setting: value
        for setting, value in sorted(
            validate_settings({**configured, **settings}).items()
        )
        if setting not in pragmas
    }
    return Compilation(root, name, text, inputs.hashes, import_path, compiler, applied)


def validate_settings(settings: VyperSettings) -> VyperSettings:
    """Return the settings if their names and types are right. Raises SourcesError."""
    for name, value in settings.items():
        if name not in FIRST_RELEASE_BY_SETTING:
            hint = did_you_mean_hint(name, FIRST_RELEASE_BY_SETTING)
            raise SourcesError(f"the Vyper setting {name} is not supported; {hint}")
        if isinstance(value, bool) == (name in VALUES_BY_TEXT_SETTING):
            expected = VALUES_BY_TEXT_SETTING.get(name, "true or false")
            raise SourcesError(f"the Vyper setting {name} must be {expected}")
    return settings


def _foundry_vyper_table(folder: Path, root: Path) -> tuple[Path, dict[str, Any]]:
    """Return the nearest Foundry project of a source, and its settings for Vyper."""
    for project in (*enclosing_project_roots(folder), root):
        if (project / FOUNDRY_CONFIG_FILE_NAME).is_file():
            profile = foundry_settings(project)
            shared = {key: profile[key] for key in profile.keys() & {"evm_version"}}
            return project, shared | profile["vyper"]
    return root, {}


def compile_vyper(compilation: Compilation) -> CompiledContract:
    """Return the compiled contract. Raises SourcesError with the compiler's message."""
    digest = compilation.digest
    if digest not in _contracts_by_digest:
        parse = partial(_contract_from_output, compilation)
        contract = read_cache_entry("vyper", digest, parse)
        if contract is None:
            output = _run_vyper(compilation)
            contract = parse(output)
            root, name, text, hashes, import_path, *_ = compilation
            # If a source was edited meanwhile, the output may be that of either text.
            if find_inputs(root / name, import_path, text).hashes != hashes:
                return contract
            write_cache_entry("vyper", digest, output)
        _contracts_by_digest[digest] = contract
    return _contracts_by_digest[digest]


def _contract_from_output(compilation: Compilation, output: Any) -> CompiledContract:
    root, name, text, _, import_path, _, settings = compilation
    if name.endswith(".vyi"):
        return make_abi_only_contract(name, tuple(output))
    texts = {} if text is None else {name: text.partition(GENERATED_CODE_MARK)[0]}
    [contract] = contracts_from_vyper_output(
        output, root / "compiled.json", texts, import_path, settings
    )
    return replace(contract, find_changed_sources=list)


def _run_vyper(compilation: Compilation) -> Any:
    root, name, text, _, import_path, compiler, settings = compilation
    output_format = "abi" if name.endswith(".vyi") else "combined_json"
    options = ["-f", output_format, *_setting_options(settings, compiler.version)]
    if compiler.version.release >= (0, 4):  # Vyper 0.3 has no import path.
        options.append("--disable-sys-path")
        for folder in reversed(import_path):  # The last one takes precedence.
            # The root is the working directory, which may be a mirror of it.
            options += ["-p", "." if folder == os.path.abspath(root) else folder]
    with tempfile.TemporaryDirectory() as temporary:
        if text is not None:
            sys.stderr.write(f"compiling {name} with Vyper {compiler.version}\n")
            root = _mirror_with_file(root, Path(temporary), Path(name), text)
        failure = f"{name} cannot be compiled"
        output, _ = run_compiler([*compiler.command, *options, name], root, "", failure)
    return parse_compiler_output(output, f"Vyper's output for {name}")


def _setting_options(settings: VyperSettings, release: Version) -> Iterator[str]:
    """Yield the options for those settings that a release has."""
    for name, value in settings.items():
        if release < FIRST_RELEASE_BY_SETTING[name]:
            if (name, value) == ("optimize", "none"):
                yield "--no-optimize"
        elif value is not False:
            yield f"--{name.replace('_', '-')}"
            if name == "evm_version":
                yield _supported_evm_version(str(value).lower(), release)
            elif value is not True:
                yield str(value)


def _supported_evm_version(wanted: str, release: Version) -> str:
    """Return a release's newest EVM version up to `wanted`, as forge does."""
    if wanted not in HARDFORKS:
        return wanted
    for name, first_release in FIRST_RELEASE_BY_EVM_VERSION.items():
        if (
            name in HARDFORKS[: HARDFORKS.index(wanted) + 1]
            and release >= first_release
        ):
            return name
    return "berlin"


def _mirror_with_file(root: Path, mirror: Path, name: Path, text: str) -> Path:
    """Fill `mirror` with links to the files of `root`, but with `text` as one file."""
    if name.is_absolute() or ".." in name.parts:
        raise SourcesError(f"{name} is not a relative path within the project {root}")
    folder, copy = root, mirror
    for part in name.parts:
        copy.mkdir(exist_ok=True)
        for entry in folder.glob("*"):
            if entry.name != part:
                (copy / entry.name).symlink_to(entry)
        folder, copy = folder / part, copy / part
    copy.write_text(text, encoding="utf-8")
    return mirror
