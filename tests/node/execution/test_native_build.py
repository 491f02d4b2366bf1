"""Tests of how `make` obtains the native executor, and continues if it cannot."""

import argparse
import importlib.util
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from chandlery.toolchain import MINIMUM_RUST_VERSION
from tests.common.wording import figures_in, mentions

RUST = Path(__file__).resolve().parents[3] / "node/execution/rust"


def load(name):
    """Import a script that is not part of a package."""
    spec = importlib.util.spec_from_file_location(name, RUST / f"{name}.py")
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module  # dataclasses needs this entry.
    spec.loader.exec_module(module)
    return module


provide = load("provide")


@pytest.fixture
def no_toolchain(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("CARGO_HOME", str(tmp_path))


def test_toolchain_asks_for_the_rust_version_of_the_crate():
    package = tomllib.loads((RUST / "Cargo.toml").read_text())["package"]
    assert package["rust-version"] == MINIMUM_RUST_VERSION


@pytest.fixture
def provider(tmp_path, monkeypatch):
    """Provide an installer whose fake builds are counted and end with `outcome`."""
    made = provide.NativeExecutorInstaller(tmp_path / "native", "")
    made.builds, made.outcome = 0, "broken"
    clock = iter(range(0, 10_000, 100))  # Each clock reading adds 100 s.

    def run(command, log, environment):
        made.builds += 1
        log.write_text("Compiling this\nerror: could not compile that\n")
        if made.outcome == "stopped":
            raise KeyboardInterrupt
        if made.outcome == "whole":
            Path(command[-1], "chandlery_native-1-any.whl").touch()
        return made.outcome == "whole"

    monkeypatch.setattr(provide, "run_command_with_log_file", run)
    monkeypatch.setattr(
        provide,
        "require_toolchain",
        lambda: SimpleNamespace(description=made.toolchain, environment={}),
    )
    monkeypatch.setattr(provide.time, "monotonic", lambda: next(clock))
    made.toolchain = "rustc 1"
    return made


def test_failed_build_is_retried_only_after_toolchain_changes(provider):
    for _ in range(3):
        with pytest.raises(provide.NativeExecutorUnavailable, match="did not build"):
            provider.prepare_wheel()
    assert provider.builds == 1
    provider.toolchain, provider.outcome = "rustc 2", "whole"
    provider.prepare_wheel()
    provider.prepare_wheel()
    assert provider.builds == 2


def test_installed_wheel_is_kept_when_no_wheel_directory_is_given(
    provider, tmp_path, monkeypatch
):
    provider.outcome = "whole"
    provider.prepare_wheel()
    monkeypatch.setattr(provide, "can_import_native_executor", lambda: True)
    monkeypatch.setattr(provide.subprocess, "run", lambda *_, **__: None)
    provider.install()
    folder = tmp_path / "native"
    assert provide.NativeExecutorInstaller(folder, "").is_up_to_date()
    elsewhere = provide.NativeExecutorInstaller(folder, "wheels")
    assert not elsewhere.is_up_to_date()
    monkeypatch.setattr(
        elsewhere, "_download_wheel", lambda: "chandlery_native-2-any.whl"
    )
    elsewhere.prepare_wheel()
    elsewhere.install()
    assert elsewhere.is_up_to_date()
    assert provide.NativeExecutorInstaller(folder, "").is_up_to_date()


def test_build_progress_shows_percentage_and_minutes():
    said = provide.format_build_progress(75, 130.0)
    assert figures_in(said) == [50, 2]
    assert mentions(provide.format_build_progress(900, 60.0), "95 %", "1 minute")


def test_failed_build_reports_compiler_error_and_can_be_retried(provider):
    with pytest.raises(
        provide.NativeExecutorUnavailable, match="error: could not compile that"
    ):
        provider.prepare_wheel()
    with pytest.raises(provide.NativeExecutorUnavailable, match="make native"):
        provider.prepare_wheel(again=True)
    assert provider.builds == 2


def test_interrupted_build_is_retried_next_time(provider, tmp_path):
    provider.outcome = "stopped"
    with pytest.raises(KeyboardInterrupt):
        provider.prepare_wheel()
    assert [file.name for file in (tmp_path / "native").iterdir()] == ["build.log"]
    provider.outcome = "whole"
    provider.prepare_wheel()
    assert provider.builds == 2


@pytest.mark.slow
def test_matching_prebuilt_wheel_is_used_without_a_toolchain(tmp_path, no_toolchain):
    """The wheel is installed from a directory, without a toolchain."""
    folder = tmp_path / "wheels here"
    folder.mkdir()
    wheel = folder / "chandlery_native-0.1.0-py3-none-any.whl"
    info = "chandlery_native-0.1.0.dist-info"
    with zipfile.ZipFile(wheel, "w") as archive:
        head = "Metadata-Version: 2.1\nName: chandlery-native\nVersion: 0.1.0\n"
        archive.writestr(f"{info}/METADATA", head)
        archive.writestr(
            f"{info}/WHEEL",
            "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        )
        archive.writestr(f"{info}/RECORD", "")
    made = provide.NativeExecutorInstaller(tmp_path / "native", str(folder))
    made.prepare_wheel()
    assert (tmp_path / "native" / wheel.name).exists()
    wheel.unlink()
    empty = provide.NativeExecutorInstaller(tmp_path / "none", str(folder))
    with pytest.raises(provide.NativeExecutorUnavailable, match="no cargo"):
        empty.prepare_wheel()


def test_bundled_licences_match_cargo_lock():
    """If this fails, run `python node/execution/rust/licenses.py`."""
    licenses = load("licenses")
    assert (
        licenses.cargo_lock_digest() in licenses.THIRD_PARTY_LICENSES_PATH.read_text()
    )


SOURCES_BY_VERSION = {
    "0.2.0": "6c80731ace83ce69",
    "0.3.0": "5d88e92d7b585fb3",
    "0.4.0": "26d0e8b9843226ce",
    "0.5.0": "58a8d900aac4d661",
    "0.6.0": "8dd3309c4fb7ce7f",
    "0.7.0": "b3a0ef5365e22f06",
    "0.8.0": "a04dcdff44edcc7d",
    "0.9.0": "875bfdc087c5bba5",
    "0.9.1": "7a0a8dd9657ea61e",
}


@pytest.mark.lint
def test_crate_version_is_bumped_when_rust_sources_change():
    """pip keeps an installed executor unless the new one has a higher version.

    If this fails, raise the version in Cargo.toml and Cargo.lock, and add it above.
    """
    workspace = tomllib.loads((RUST / "Cargo.toml").read_text())["workspace"]
    version = workspace["package"]["version"]
    assert (version, provide.hash_source_files(RUST)[:16]) == max(
        SOURCES_BY_VERSION.items(), key=lambda row: [*map(int, row[0].split("."))]
    )


def test_build_script_lists_every_crate_in_the_cargo_workspace():
    members = tomllib.loads((RUST / "Cargo.toml").read_text())["workspace"]["members"]
    assert {*provide.CRATE_FOLDERS} == {".", *members}


def test_precompile_crates_are_built_with_optimization():
    """Gas prices assume optimized code. A slow precompile would delay blocks."""
    profile = tomllib.loads((RUST / "Cargo.toml").read_text())["profile"]["release"]
    levels = {name: own["opt-level"] for name, own in profile["package"].items()}
    computing = {"crypto-bigint", "p256", "ark-bn254", "aurora-engine-modexp"}
    computing |= {"revm-precompile", "ripemd", "secp256k1-sys", "sha2", "sha2@0.11"}
    usual = profile.get("opt-level", 3)
    assert {n for n in computing if levels.get(n, usual) not in (2, 3)} == set()


def test_command_is_told_of_no_build_if_there_is_no_toolchain(tmp_path, no_toolchain):
    """The benchmark then knows from its start that it must fit its load to py-evm."""
    told = 'echo "it runs with $# arguments"; exit 5'
    command = ["--folder", str(tmp_path / "native"), "--beside", "/bin/sh", "-c", told]
    ran = subprocess.run(
        [sys.executable, str(RUST / "provide.py"), *command, "sh"],
        capture_output=True,
        text=True,
    )
    assert ran.returncode == 5, ran.stderr
    assert mentions(ran.stdout, "no cargo", "py-evm", "it runs with 0 arguments")


def test_command_beside_the_build_gets_its_process_group(tmp_path, monkeypatch, capfd):
    (tmp_path / "build.py").touch()
    monkeypatch.setattr(provide, "__file__", str(tmp_path / "build.py"))
    told = 'echo "it runs $0 $(($1 > 1))"; exit 5'
    options = argparse.Namespace(folder=tmp_path, wheels="", beside=["sh", "-c", told])
    assert provide.run_command_during_build(options) == 5
    assert "it runs --beside 1" in capfd.readouterr().out


def test_failed_installation_does_not_wait_for_the_build(tmp_path, monkeypatch, capsys):
    slow_build = tmp_path / "build.py"
    slow_build.write_text("import time; time.sleep(10)")
    monkeypatch.setattr(provide, "__file__", str(slow_build))
    options = argparse.Namespace(
        folder=tmp_path, wheels="", beside=["sh", "-c", "exit 2"]
    )
    assert provide.run_command_during_build(options) == 2
    assert "still builds" not in capsys.readouterr().out


def test_command_waits_for_a_build_that_has_failed_before(
    provider, tmp_path, monkeypatch, capsys
):
    """A build without a network fails at once, so it is repeated by every `make`."""
    monkeypatch.setattr(provide.time, "monotonic", lambda: 0.0)
    monkeypatch.setattr(provide, "can_import_native_executor", lambda: False)
    starts = []

    def run_during_build(options):
        starts.append("during the build")
        with pytest.raises(provide.NativeExecutorUnavailable):
            provider.prepare_wheel()
        return 1

    monkeypatch.setattr(provide, "run_command_during_build", run_during_build)
    monkeypatch.setattr(provide.os, "execvp", lambda *_: starts.append("afterwards"))
    arguments = ["--folder", str(tmp_path / "native"), "--beside", "compare"]
    assert provide.main(arguments) == 1
    assert mentions(capsys.readouterr().out, "py-evm", "next run")
    provide.main(arguments)
    assert (starts, provider.builds) == (["during the build", "afterwards"], 2)
