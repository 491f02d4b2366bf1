"""The Rust files that are not exempt have no clippy warnings.

Clippy checks whole crates, so its warnings are filtered by file. It uses the release
profile, which shares the compiled C libraries and macros with `make test-rust`.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.lint.sources import ROOT, linted_files
from tests.programs import cargo_with_clippy

pytestmark = pytest.mark.lint

WORKSPACE = Path("node/execution/rust")


def clippy_warnings(root: Path) -> list[str]:
    """Return clippy's warnings about the linted Rust files of the project in `root`."""
    files = {root / path for path in linted_files(".rs", root=root)}
    return sorted(
        {
            message["rendered"]
            for manifest in {_manifest_of(file) for file in files}
            for message in _clippy_messages(manifest)
            if files & {root / WORKSPACE / name for name in _files_of(message["spans"])}
        }
    )


def _manifest_of(file: Path) -> Path:
    manifests = (folder / "Cargo.toml" for folder in file.parents)
    manifest = next(filter(Path.is_file, manifests), None)
    assert manifest, f"{file} belongs to no crate, so clippy cannot check it"
    return manifest


def _clippy_messages(manifest: Path) -> list[dict[str, Any]]:
    command = [*cargo_with_clippy(), "clippy", "--release", "--locked", "--all-targets"]
    # Without the cap, a lint that is an error by default would fail an exempt file.
    command += ["--message-format=json", "--", "--cap-lints=warn"]
    environment = os.environ | {"PYO3_PYTHON": sys.executable}
    result = subprocess.run(
        command, cwd=manifest.parent, env=environment, capture_output=True, text=True
    )
    records = [json.loads(line) for line in result.stdout.splitlines()]
    messages = [r["message"] for r in records if r["reason"] == "compiler-message"]
    errors = [m["rendered"] for m in messages if m["level"] == "error"]
    assert result.returncode == 0, "".join(errors) + result.stderr
    return messages


def _files_of(spans: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield the files that a message is about, including the callers of a macro."""
    for span in (span for span in spans if span["is_primary"]):
        yield span["file_name"]
        while span["expansion"]:
            span = span["expansion"]["span"]
            yield span["file_name"]


@pytest.mark.timeout(1_200)  # The first run checks all dependencies.
def test_non_exempt_rust_files_have_no_clippy_warnings() -> None:
    warnings = clippy_warnings(ROOT)
    assert not warnings, "".join(warnings)


def test_clippy_reports_a_warning_in_a_new_file_but_not_in_an_exempt_one(
    tmp_path: Path,
) -> None:
    function = "pub fn one() -> u8 {\n    return 1;\n}\n"
    files = {
        "Cargo.toml": '[package]\nname = "a"\nversion = "1.0.0"\nedition = "2024"\n',
        "Cargo.lock": 'version = 4\n\n[[package]]\nname = "a"\nversion = "1.0.0"\n',
        "src/lib.rs": f"pub mod new;\n{function}",
        "src/new.rs": function,
    }
    (tmp_path / WORKSPACE / "src").mkdir(parents=True)
    for name, text in files.items():
        (tmp_path / WORKSPACE / name).write_text(text)
    [warning] = clippy_warnings(tmp_path)
    assert "src/new.rs" in warning
    assert "needless_return" in warning
