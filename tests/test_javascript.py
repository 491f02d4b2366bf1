"""The project's JavaScript passes `tsc --checkJs`. Its types are in JSDoc comments."""

import subprocess
from pathlib import Path

import pytest

from tests.programs import javascript

ROOT = Path(__file__).resolve().parent.parent

pytestmark = pytest.mark.lint


def test_the_javascript_passes_the_type_check() -> None:
    node, packages = javascript("typescript")
    command = [node, packages / "typescript/bin/tsc", "--project", ROOT]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
