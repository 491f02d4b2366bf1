"""Tests of finding and downloading the programs that build the native executor."""

import shutil
import sys
from pathlib import Path

import pytest

from chandlery import native, toolchain
from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.servers import builds
from chandlery.toolchain import (
    C_COMPILER_SPEC,
    NO_DOWNLOAD_ENV_VAR,
    PERL_SPEC,
    RUST_SPEC,
    ToolchainUnavailable,
    meets_minimum_rust_version,
    provide_toolchain,
)
from tests.common.wording import mentions

RECENT = "1.99.0 (f2d3ce0bd 2026-03-21)"
WORKING = {
    RUST_SPEC: {name: f"echo '{name} {RECENT}'" for name in ("cargo", "rustc")},
    C_COMPILER_SPEC: {"cc": "exit 0"},
    PERL_SPEC: {"perl": "exit 0"},
}


def put(folder, scripts):
    folder.mkdir(parents=True, exist_ok=True)
    for name, script in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)


@pytest.fixture
def tools(tmp_path, monkeypatch):
    """Provide the only folder of PATH, with a complete toolchain of fake programs."""
    folder = tmp_path / "tools of this machine"
    for scripts in WORKING.values():
        put(folder, scripts)
    monkeypatch.setenv("PATH", str(folder))
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "Ann's cache"))
    for name in ("CC", "CARGO_HOME", NO_DOWNLOAD_ENV_VAR):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(sys, "platform", "linux")
    return folder


@pytest.fixture(autouse=True)
def downloads(monkeypatch):
    """Record the downloads, which install fake programs."""
    specs = []

    def install_build(build, cache):
        specs.append(build.spec)
        put(build.prefix(cache) / "bin", WORKING[build.spec])
        (build.prefix(cache) / builds.COMPLETE_MARKER).touch()

    monkeypatch.setattr(toolchain, "install_build", install_build)
    return specs


def test_complete_toolchain_is_used_as_it_is(tools, downloads):
    assert provide_toolchain().description == f"rustc {RECENT}, cc"
    assert downloads == []


def test_cargo_is_found_where_rustup_puts_it(tools, downloads):
    put(tools, {"cargo": "echo 'cargo 1.63.0'", "rustc": "echo 'rustc 1.63.0'"})
    put(Path.home() / ".cargo/bin", WORKING[RUST_SPEC])
    assert RECENT in provide_toolchain().description
    assert downloads == []


DEFECTS = pytest.mark.parametrize(
    ("program", "script", "spec", "named"),
    [
        ("cargo", None, RUST_SPEC, "no cargo"),
        ("rustc", "echo 'rustc 1.63.0'", RUST_SPEC, "rustc 1.63.0"),
        ("cargo", "echo 'error: no toolchain' >&2; exit 1", RUST_SPEC, "no toolchain"),
        ("cc", None, C_COMPILER_SPEC, "no cc"),
        ("cc", "echo 'error: stdlib.h' >&2; exit 1", C_COMPILER_SPEC, "stdlib.h"),
        ("perl", None, PERL_SPEC, "no perl"),
    ],
)


def spoil(tools, program, script):
    (tools / program).unlink()
    if script:
        put(tools, {program: script})


@DEFECTS
def test_only_the_unusable_program_is_downloaded_and_only_once(
    tools, downloads, capsys, program, script, spec, named
):
    spoil(tools, program, script)
    path = provide_toolchain().environment["PATH"]
    assert "Ann's cache" in shutil.which(program, path=path)
    assert mentions(capsys.readouterr().out, named, NO_DOWNLOAD_ENV_VAR)
    assert provide_toolchain().environment["PATH"] == path
    assert (downloads, capsys.readouterr().out) == ([spec], "")


@DEFECTS
def test_variable_turns_the_download_off(
    tools, downloads, monkeypatch, program, script, spec, named
):
    spoil(tools, program, script)
    monkeypatch.setenv(NO_DOWNLOAD_ENV_VAR, "1")
    with pytest.raises(ToolchainUnavailable, match=f"{named}.*; install "):
        provide_toolchain()
    assert downloads == []


def test_downloaded_cargo_writes_to_the_cache_but_keeps_the_users_settings(tools):
    spoil(tools, "cargo", None)
    put(Path.home() / ".cargo", {"config.toml": "# a mirror"})
    home = Path(provide_toolchain().environment["CARGO_HOME"])
    assert home.is_relative_to(toolchain.toolchain_cache())
    assert "a mirror" in (home / "config.toml").read_text()


def test_cache_in_which_cargo_has_no_folder_is_reported(tools):
    spoil(tools, "cargo", None)
    put(toolchain.toolchain_cache(), {"cargo": "a file in the folder's place"})
    with pytest.raises(ToolchainUnavailable, match="XDG_CACHE_HOME"):
        provide_toolchain()


def test_downloaded_compiler_is_used_without_its_unquoted_search_paths(tools):
    """conda-forge's `specs` file breaks gcc in a cache whose path has a space."""
    spoil(tools, "cc", None)
    prefix = builds.locked_build(C_COMPILER_SPEC).prefix(toolchain.toolchain_cache())
    folder = prefix / "lib/gcc/x86_64-conda-linux-gnu/14.4.0"
    put(folder, {"specs": f"-rpath {prefix}/lib", "libgcc.a": ""})
    provide_toolchain()
    assert [path.name for path in folder.iterdir()] == ["libgcc.a"]


def test_search_for_rust_does_not_make_rustup_install_a_toolchain(tools, downloads):
    proxy = 'test "$RUSTUP_AUTO_INSTALL" = 0 || : > "$HOME/rustup download"; exit 1'
    put(Path.home() / ".cargo/bin", {"cargo": proxy})
    spoil(tools, "cargo", proxy)
    provide_toolchain()
    assert downloads == [RUST_SPEC]
    assert [path.name for path in Path.home().iterdir()] == [".cargo"]


def test_failed_download_names_its_cause_and_the_remedies(tools, monkeypatch):
    def fail(build, cache):
        raise UsageError("nothing arrived")

    spoil(tools, "cargo", None)
    monkeypatch.setattr(toolchain, "install_build", fail)
    with pytest.raises(ToolchainUnavailable, match=r"nothing arrived.*MIRROR.*rustup"):
        provide_toolchain()


def test_lock_file_has_every_build_tool(monkeypatch):
    monkeypatch.setattr(builds, "conda_platform", lambda: "linux-64")
    for spec in toolchain.TOOLCHAIN_SPECS:
        name, version = spec.removesuffix("*").split()
        packages = builds.locked_build(spec).packages
        assert any(p.name == name and p.version.startswith(version) for p in packages)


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


def test_native_command_gives_pip_the_downloaded_rust(tools, monkeypatch, capfd):
    spoil(tools, "cargo", None)
    put(tools, {"pip": 'echo "installing $1 with $(cargo)"'})
    monkeypatch.setattr(native, "install_command", lambda: ["pip"])
    native.install_native_executor("./source")
    assert f"installing ./source with cargo {RECENT}" in capfd.readouterr().out


def test_native_command_installs_the_package_that_a_download_needs(
    tools, monkeypatch, capfd
):
    """A plain installation lacks it."""
    put(tools, {"pip": 'echo "pip $*"'})
    monkeypatch.setattr(native, "install_command", lambda: ["pip"])
    monkeypatch.setattr(native, "find_spec", lambda module: None)
    native.install_downloader()
    assert mentions(capfd.readouterr().out.splitlines()[-1], "py-rattler")


def test_native_command_names_an_installer_that_is_missing(tools, monkeypatch, capsys):
    """An environment that uv created has no pip, and uv may not be on PATH."""
    monkeypatch.setattr(native, "install_command", lambda: ["uv", "pip", "install"])
    monkeypatch.setattr(sys, "argv", ["native"])
    assert native.main() == 1
    assert mentions(capsys.readouterr().err, "uv pip install", "did not run")
