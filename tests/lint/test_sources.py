"""Tests which Rust and JavaScript files the linters check."""

from pathlib import Path

import pytest

from tests.lint.sources import ROOT, exempt_files, linted_files

pytestmark = pytest.mark.lint


def test_every_file_on_the_lint_exemption_list_exists() -> None:
    missing = sorted(path for path in exempt_files() if not (ROOT / path).is_file())
    assert missing == [], "correct or remove these lines of tests/lint/exempt.txt"


def test_new_files_are_linted_but_exempt_files_and_dependencies_are_not(
    tmp_path: Path,
) -> None:
    new = [Path("bench/report/new.js"), Path("node/execution/rust/src/new.rs")]
    foreign = ["tests/kit/node_modules/a.js", "node/execution/rust/target/a.rs"]
    for path in (*new, *foreign, *exempt_files()):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).touch()
    assert linted_files(".js", ".rs", root=tmp_path) == new
