"""Runs a project's build tool once per test run, and shares the result.

The tool alone decides what must be compiled. It runs before the first lookup of every
run, and again if a source, a setting or an artifact changes during the run. The workers
of pytest-xdist share one build through a record in the user's cache folder.
"""

import hashlib
import os
import time
import uuid
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from chandlery.contract_testing.sources.build_tools import BuildOutput, BuildTool
from chandlery.contract_testing.sources.files import (
    MTIME_RESOLUTION_NS,
    file_revision,
    read_cache_entry,
    write_cache_entry,
)
from chandlery.contract_testing.sources.imports import ImportResolver
from chandlery.contract_testing.sources.source_map import SourcesError
from chandlery.contract_testing.sources.vyper_imports import (
    find_inputs,
    vyper_import_path,
)

SETTING_VARIABLE_PREFIXES = ("FOUNDRY_", "DAPP_", "HARDHAT_")
OTHER_SETTING_FILES = (".env", "package.json", "remappings.txt")
_PROCESS_RUN_ID = uuid.uuid4().hex


class _BuildRecord(NamedTuple):
    """The result of one build, with fingerprints of what it read and wrote."""

    imported_files: list[str]
    input_fingerprint: str
    output_folder: str
    artifacts: list[str]
    output_fingerprint: str
    error: str


_records_by_root: dict[Path, _BuildRecord] = {}


def build_once(tool: BuildTool, sources: Sequence[Path]) -> BuildOutput:
    """Return the output of this run's build. Raises SourcesError if it failed.

    `sources` are the project's source files. The caller must hold the build lock.
    """
    record = _records_by_root.get(tool.root)
    if record is None or not _is_current(record, tool, sources):
        key = hashlib.sha256(bytes(tool.root)).hexdigest()
        record = read_cache_entry("builds", key, lambda entry: _BuildRecord(**entry))
        if record is None or not _is_current(record, tool, sources):
            record = _build(tool, sources)
            write_cache_entry("builds", key, record._asdict())
        _records_by_root[tool.root] = record
    if record.error:
        raise SourcesError(record.error)
    return BuildOutput(Path(record.output_folder), record.artifacts)


def _is_current(record: _BuildRecord, tool: BuildTool, sources: Sequence[Path]) -> bool:
    imported_files = record.imported_files
    if record.error:
        # In a notebook, the user may have fixed a cause that no file shows.
        if "PYTEST_CURRENT_TEST" not in os.environ:
            return False
        # A missing import may have been installed since.
        imported_files = _imported_files(tool.root, sources)
    if record.input_fingerprint != _input_fingerprint(tool, sources, imported_files):
        return False
    return record.output_fingerprint == _fingerprint(record.artifacts)


def _build(tool: BuildTool, sources: Sequence[Path]) -> _BuildRecord:
    _wait_for_stable_file_revisions()
    imported_files = _imported_files(tool.root, sources)
    inputs = _input_fingerprint(tool, sources, imported_files)
    try:
        folder, artifacts = tool.build()
    except SourcesError as error:
        return _BuildRecord(
            imported_files, inputs, "", [], _fingerprint([]), str(error)
        )
    _wait_for_stable_file_revisions()
    return _BuildRecord(
        imported_files, inputs, str(folder), artifacts, _fingerprint(artifacts), ""
    )


def _wait_for_stable_file_revisions() -> None:
    """Wait, because a file that was just written counts as still changing."""
    time.sleep(MTIME_RESOLUTION_NS / 1e9)


def _imported_files(root: Path, sources: Sequence[Path]) -> list[str]:
    """Return the files that `sources` import from elsewhere, such as npm packages."""
    imports = ImportResolver(root)
    names = {os.path.relpath(source, root) for source in sources}
    solidity = {name for name in names if name.endswith(".sol")}
    files = {
        imports.find_source_file(name)
        for name in imports.transitive_imports(solidity).keys() - solidity
    }
    for name in names - solidity:
        import_path = vyper_import_path((root / name).parent, root)
        files.update(
            Path(path) for path, _ in find_inputs(root / name, import_path).hashes
        )
    return sorted(map(str, files.difference(sources)))


def _input_fingerprint(
    tool: BuildTool, sources: Sequence[Path], imported_files: Sequence[str]
) -> str:
    variables = {
        name: os.environ[name]
        for name in sorted(os.environ)
        if name.startswith(SETTING_VARIABLE_PREFIXES)
    }
    settings = [tool.root / name for name in OTHER_SETTING_FILES]
    files: list[Path | str] = [*tool.config_files, *settings, *sources, *imported_files]
    return _fingerprint(files, _run_id(), tool.executable_path, variables)


def _run_id() -> str:
    """Return an id that only the workers of one pytest-xdist run share."""
    if xdist_run := os.environ.get("PYTEST_XDIST_TESTRUNUID"):
        # A program that a test starts inherits the variable, but is another run.
        return f"{xdist_run} {os.getppid()}"
    return _PROCESS_RUN_ID


def _fingerprint(files: Iterable[Path | str], *values: object) -> str:
    revisions = [(str(file), file_revision(file)) for file in files]
    return hashlib.sha256(repr((revisions, values)).encode()).hexdigest()
