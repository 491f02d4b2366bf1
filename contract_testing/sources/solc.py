"""Compiles a Solidity file with an installed solc, and caches the output by content.

Source: "Compiler Input and Output JSON Description" in the Solidity documentation.
"""

import hashlib
import json
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, NamedTuple

from chandlery.common.documents import UnreadableInputError
from chandlery.contract_testing.sources.build_tools import (
    find_program,
    foundry_settings,
    run_compiler,
)
from chandlery.contract_testing.sources.compilers import (
    INSTALL_COMPILER_HINT,
    install_solc,
)
from chandlery.contract_testing.sources.files import (
    parse_compiler_output,
    read_cache_entry,
    write_cache_entry,
)
from chandlery.contract_testing.sources.imports import ImportResolver, SolidityFile
from chandlery.contract_testing.sources.solidity import (
    contracts_from_solc_output,
)
from chandlery.contract_testing.sources.source_map import CompiledContract, SourcesError

SOLC_INSTALL_GLOBS = (
    ".svm/*/solc-*",
    ".local/share/svm/*/solc-*",
    ".solcx/solc-v*",
    ".solc-select/artifacts/*/solc-*",
)
"""Where forge, py-solc-x and solc-select install compilers in the home folder."""
OUTPUT_SELECTION = [
    f"evm.{code}.{part}"
    for code in ("bytecode", "deployedBytecode")
    for part in ("object", "sourceMap", "linkReferences")
]
OPTIMIZER_SETTINGS: dict[str, Any] = {"optimizer": {"enabled": True, "runs": 200}}
SOLC_VERSION_MISMATCH_MESSAGE = "requires different compiler version"
OPTIMIZER_NEEDED_ERROR_PATTERN = re.compile("Stack too deep|Contract code size")
MAX_LOADED_BUILDS = 200


class _SolcBuildResult(NamedTuple):
    contracts: list[CompiledContract]
    errors: str
    needs_optimizer: bool


def installed_compilers(root: Path) -> Iterator[str]:
    """Yield the installed compilers: the project's, PATH's, and then the newest.

    Each place is searched only if the compilers before it did not suffice.
    """
    seen = set()
    for path in _compiler_candidates(root):
        if path and str(path) not in seen and os.path.isfile(path):
            seen.add(str(path))
            yield str(path)


def _compiler_candidates(root: Path) -> Iterator[Path | str | None]:
    settings = foundry_settings(root)
    pinned = os.environ.get("FOUNDRY_SOLC") or str(
        settings.get("solc") or settings.get("solc_version") or ""
    )
    if pinned:
        yield root.absolute() / pinned
        yield from (path for path in _managed_compilers() if path.name.endswith(pinned))
    yield from (find_program(root, name) for name in ("solc", "solcjs"))
    yield from _managed_compilers()


def _managed_compilers() -> list[Path]:
    """Return the compilers that version managers have installed, the newest first."""
    managed = [
        path for pattern in SOLC_INSTALL_GLOBS for path in Path.home().glob(pattern)
    ]
    if solcx_folder := os.environ.get("SOLCX_BINARY_PATH"):
        managed += Path(solcx_folder).glob("solc-v*")
    return sorted(
        managed,
        key=lambda file: [*map(int, re.findall(r"\d+", file.name))],
        reverse=True,
    )


def compile_solidity(
    name: str, root: Path, may_install: bool = False, source: SolidityFile | None = None
) -> list[CompiledContract]:
    """Return the contracts of the source file `name` and of the files that it imports.

    The first compiler that the version pragmas allow is used. If there is none,
    `may_install` allows a download. Raises SourcesError with the compiler's messages.
    `source` is the content of a file that is not on disk.
    """
    imports = ImportResolver(root)
    if source is None:
        files = imports.transitive_imports([name])
    else:
        paths = (
            imports.resolve_import_path(path, name) for path in source.import_paths
        )
        files = imports.transitive_imports(paths) | {name: source}
    requests = _compiler_inputs(files, imports.remappings, root)
    errors = []
    for program in installed_compilers(root):
        for request in requests:
            build = _run_solc_build(
                name, root.absolute(), program, _compiler_fingerprint(program), request
            )
            if not build.needs_optimizer:
                break
        if not build.errors:
            return build.contracts
        if SOLC_VERSION_MISMATCH_MESSAGE not in build.errors:
            raise SourcesError(f"{name} cannot be compiled:\n{build.errors}")
        errors.append(build.errors)
    if may_install:
        install_solc(file.text for file in files.values())
        return compile_solidity(name, root, source=source)
    raise SourcesError(
        "\n".join((f"{name} cannot be compiled:", *errors, INSTALL_COMPILER_HINT))
    )


def analyze_solidity(compiler_input: Mapping[str, Any], root: Path) -> Any:
    """Return solc's syntax trees and storage layouts, without generating any code.

    The first compiler that accepts the sources is used, because a layout does not
    depend on the compiler's version. Raises SourcesError.
    """
    settings = {
        key: value
        for key, value in compiler_input.get("settings", {}).items()
        if key in ("remappings", "evmVersion")
    }
    settings["outputSelection"] = {"*": {"": ["ast"], "*": ["storageLayout"]}}
    sources = compiler_input["sources"]
    request = json.dumps(
        {"language": "Solidity", "sources": sources, "settings": settings}
    )
    problems = []
    for program in installed_compilers(root):
        output, errors = _run_solc(
            "a storage layout",
            root,
            program,
            request,
            lambda output: (output, _error_messages(output)),
        )
        if not errors:
            return output
        problems.append(errors)
    raise SourcesError("\n".join(["no installed solc accepts its sources", *problems]))


def _compiler_inputs(
    files: Mapping[str, SolidityFile], remappings: Sequence[str], root: Path
) -> list[str]:
    """Return the compiler's input for each optimizer setting that is worth trying."""
    profile = foundry_settings(root)
    sources = {}
    for path, file in files.items():
        if re.search("[\udc80-\udcff]", file.text):
            raise SourcesError(f"{path} is not UTF-8 text: save it as UTF-8")
        sources[path] = {"content": file.text}
    settings: dict[str, Any] = {
        "remappings": remappings,
        "outputSelection": {"*": {"*": ["abi", *OUTPUT_SELECTION]}},
    }
    if "evm_version" in profile:
        settings["evmVersion"] = profile["evm_version"]
    return [
        json.dumps(
            {
                "language": "Solidity",
                "sources": sources,
                "settings": settings | optimizer,
            }
        )
        for optimizer in _optimizer_settings(profile)
    ]


def _optimizer_settings(profile: Mapping[str, Any]) -> Sequence[dict[str, Any]]:
    """Return the settings of foundry.toml, or else rising levels of optimization.

    Unoptimized code comes first, because its source lines are exact.
    """
    if profile.keys().isdisjoint({"optimizer", "optimizer_runs", "via_ir"}):
        return {}, OPTIMIZER_SETTINGS, OPTIMIZER_SETTINGS | {"viaIR": True}
    is_enabled = profile.get("optimizer", bool(profile.get("optimizer_runs")))
    optimizer = {"enabled": is_enabled, "runs": profile.get("optimizer_runs", 200)}
    via_ir = {"viaIR": True} if profile.get("via_ir") else {}
    return [{"optimizer": optimizer, **via_ir}]


def _compiler_fingerprint(program: str) -> str:
    """Identify a compiler without starting it, which takes solcjs about a second."""
    # solc-select installs one program that runs the selected version.
    home_dirs = Path.home(), Path(os.environ.get("VIRTUAL_ENV", sys.prefix))
    files = (
        Path(program).resolve(),
        *(home / ".solc-select/global-version" for home in home_dirs),
    )
    times = [(str(file), file.stat().st_ctime_ns) for file in files if file.exists()]
    return f"{times} {os.environ.get('SOLC_VERSION')}"


@lru_cache(MAX_LOADED_BUILDS)
def _run_solc_build(
    name: str, root: Path, program: str, _identity: str, request: str
) -> _SolcBuildResult:
    return _run_solc(
        name, root, program, request, partial(_parse_solc_output, request, root=root)
    )


def _run_solc[ResultT](
    name: str, root: Path, program: str, request: str, parse: Callable[[Any], ResultT]
) -> ResultT:
    """Parse the output for a request, which is cached on disk."""
    identity = _compiler_fingerprint(program)
    key = hashlib.sha256(f"{identity}\0{request}".encode()).hexdigest()
    if (cached := read_cache_entry("solc", key, parse)) is not None:
        return cached
    sys.stderr.write(f"compiling {name} with {program}\n")
    stdout, _ = run_compiler([program, "--standard-json"], root, request)
    try:
        # solcjs prints a notice before the JSON.
        output = parse_compiler_output(stdout[stdout.index("{") :], "the output")
        build = parse(output)
    except (UnreadableInputError, ValueError, LookupError) as error:
        raise SourcesError(f"{program} did not print solc's JSON: {error}") from None
    write_cache_entry("solc", key, output)
    return build


def _error_messages(output: Any) -> str:
    return "\n".join(
        entry.get("formattedMessage", entry["message"])
        for entry in output.get("errors", ())
        if entry["severity"] == "error"
    ).strip()


def _parse_solc_output(request: str, output: Any, root: Path) -> _SolcBuildResult:
    messages = output.get("errors", ())
    needs_optimizer = any(
        OPTIMIZER_NEEDED_ERROR_PATTERN.search(entry["message"]) for entry in messages
    )
    if errors := _error_messages(output):
        return _SolcBuildResult([], errors, needs_optimizer)
    document = {"input": json.loads(request), "output": output}
    contracts: list[CompiledContract] = []
    contracts += (
        replace(contract, find_changed_sources=list, contracts_in_same_build=contracts)
        for contract in contracts_from_solc_output(document, root / "compiled.json")
    )
    return _SolcBuildResult(contracts, "", needs_optimizer)
