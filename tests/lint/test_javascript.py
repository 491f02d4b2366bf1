"""The project's JavaScript passes `tsc --checkJs`, whose types are in JSDoc comments.
The files that are not exempt also pass Biome's recommended lint rules.
"""

import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.lint.sources import ROOT, linted_files
from tests.programs import javascript

pytestmark = pytest.mark.lint


def biome(root: Path, files: Sequence[Path]) -> subprocess.CompletedProcess[str]:
    """Lint the files, whose paths are relative to `root`. Warnings count as errors."""
    node, packages = javascript("biome")
    command = [node, packages / "@biomejs/biome/bin/biome", "lint", "--colors=off"]
    command += ["--error-on-warnings", *files]
    return subprocess.run(command, cwd=root, capture_output=True, text=True)


def test_the_javascript_passes_the_type_check() -> None:
    node, packages = javascript("typescript")
    command = [node, packages / "typescript/bin/tsc", "--project", ROOT]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr


def test_all_non_exempt_javascript_files_pass_the_linter() -> None:
    result = biome(ROOT, linted_files(".js", ".mjs", ".cjs"))
    assert result.returncode == 0, result.stdout + result.stderr


def test_unused_variable_in_a_non_exempt_javascript_file_fails_the_linter(
    tmp_path: Path,
) -> None:
    (tmp_path / "new.js").write_text("export function f() {\n  const unused = 1;\n}\n")
    result = biome(tmp_path, linted_files(".js", root=tmp_path))
    assert result.returncode == 1
    assert "noUnusedVariables" in result.stdout + result.stderr
