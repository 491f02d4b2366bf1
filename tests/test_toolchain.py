"""Tests of finding the programs that build the native executor."""

import sys
from pathlib import Path

import pytest

from chandlery import native
from chandlery.toolchain import (
    ToolchainUnavailable,
    meets_minimum_rust_version,
    require_toolchain,
)
from tests.common.wording import mentions

RECENT = "1.100.1 (20ddd0171 2026-11-25)"
RUST = {name: f"echo '{name} {RECENT}'" for name in ("cargo", "rustc")}


def put(folder, scripts):
    folder.mkdir(parents=True, exist_ok=True)
    for name, script in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)


@pytest.fixture
def tools(tmp_path, monkeypatch):
    """Provide the only folder of PATH, with a complete toolchain of fake programs."""
    folder = tmp_path / "tools of this machine"
    put(folder, RUST | {"cc": "exit 0", "perl": "exit 0"})
    monkeypatch.setenv("PATH", str(folder))
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    for name in ("CC", "CARGO_HOME"):
        monkeypatch.delenv(name, raising=False)
    return folder


def test_cargo_is_found_where_rustup_puts_it(tools):
    put(tools, {"cargo": "echo 'cargo 1.63.0'", "rustc": "echo 'rustc 1.63.0'"})
    put(Path.home() / ".cargo/bin", RUST)
    assert require_toolchain().description == f"rustc {RECENT}, cc"


@pytest.mark.parametrize(
    ("program", "script", "message"),
    [
        ("cargo", None, "no cargo; install Rust"),
        ("rustc", "echo 'rustc 1.99.0'", "rustc 1.99.0; install Rust"),
        ("cargo", "echo 'no toolchain' >&2; exit 1", "no toolchain.; install Rust"),
        ("cc", None, "no cc; install a C compiler"),
        ("cc", "echo 'error: stdlib.h' >&2; exit 1", "stdlib.h.; install a C compiler"),
        ("perl", None, "no perl; install perl"),
    ],
)
def test_unusable_program_is_named_with_its_remedy(tools, program, script, message):
    (tools / program).unlink()
    if script:
        put(tools, {program: script})
    with pytest.raises(ToolchainUnavailable, match=message):
        require_toolchain()


def test_search_for_rust_does_not_make_rustup_install_a_toolchain(tools, tmp_path):
    proxy = f'echo "$RUSTUP_AUTO_INSTALL" > "{tmp_path}/seen"; exit 1'
    put(tools, {"cargo": proxy})
    with pytest.raises(ToolchainUnavailable):
        require_toolchain()
    assert (tmp_path / "seen").read_text() == "0\n"


@pytest.mark.parametrize(
    ("version", "is_enough"),
    [
        ("cargo 1.91.0 (ea2d97820 2025-10-10)", True),
        ("rustc 1.91.1", True),
        ("rustc 2.0.0", True),
        ("rustc 1.100.0-nightly (0 2026-01-01)", True),
        ("rustc 1.90.9", False),
        ("error: no default toolchain", False),
    ],
)
def test_rust_version_is_compared_numerically(version, is_enough):
    assert meets_minimum_rust_version(version, "1.91") == is_enough


def test_native_command_gives_pip_the_rust_that_it_found(tools, monkeypatch, capfd):
    (tools / "cargo").unlink()
    put(Path.home() / ".cargo/bin", RUST)
    put(tools, {"pip": 'echo "installing $1 with $(cargo)"'})
    monkeypatch.setattr(native, "install_command", lambda: ["pip"])
    native.install_native_executor("./source")
    assert f"installing ./source with cargo {RECENT}" in capfd.readouterr().out


def test_native_command_names_an_installer_that_is_missing(tools, monkeypatch, capsys):
    """An environment that uv created has no pip, and uv may not be on PATH."""
    monkeypatch.setattr(native, "install_command", lambda: ["uv", "pip", "install"])
    monkeypatch.setattr(sys, "argv", ["native"])
    assert native.main() == 1
    assert mentions(capsys.readouterr().err, "uv pip install", "did not run")
