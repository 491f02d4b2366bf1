"""Tests of when compiled code is loaded, and of the fallback when it is unavailable."""

import asyncio
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from chandlery.bench.targets.launch import Launcher
from chandlery.node.cli.main import main
from chandlery.node.compiled import building, loading

ASK = """
from pathlib import Path
from chandlery.node.compiled import loading
{}
said = loading.enable_compiled_modules()
from chandlery.node.consensus import engine
assert said == loading.is_running_compiled_modules() != engine.__file__.endswith(".py")
print(said)
"""


def is_compiled_after(statement: str = "") -> bool:
    told = subprocess.check_output([sys.executable, "-P", "-c", ASK.format(statement)])
    return told == b"True\n"


def test_compiled_modules_load_unless_disabled_by_environment(place, monkeypatch):
    assert is_compiled_after()
    monkeypatch.setenv(loading.FORCE_INTERPRETED_ENV_VAR, "1")
    assert not is_compiled_after()


@pytest.mark.parametrize("switch", ["", pytest.param("1", marks=pytest.mark.long)])
def test_node_reports_whether_it_is_compiled_or_interpreted(
    place, tmp_path, monkeypatch, switch
):
    monkeypatch.setenv(loading.FORCE_INTERPRETED_ENV_VAR, switch)

    async def software() -> str:
        launcher = Launcher("validators-1", tmp_path)
        try:
            return (await launcher.start()).descriptor.software["node"]
        finally:
            await launcher.stop()

    assert asyncio.run(software()) == ("interpreted" if switch else "compiled")


def test_compiled_modules_are_not_loaded_if_one_was_imported_from_source(place):
    assert not is_compiled_after("import chandlery.common.timing")


def test_compiled_modules_are_not_loaded_if_mypy_extensions_is_missing(place):
    assert not is_compiled_after("import sys; sys.modules['mypy_extensions'] = None")


def test_calling_cli_main_from_python_does_not_load_compiled_modules(place):
    call = 'from chandlery.node.cli.main import main; main(["simulate", "--seed", "7"])'
    told = subprocess.check_output([sys.executable, "-P", "-c", ASK.format(call)])
    assert told.endswith(b"\nFalse\n")


@pytest.mark.parametrize("name", [loading.SHARED_LIBRARY_MODULE, loading.MODULES[-1]])
@pytest.mark.parametrize("harm", ["missing", "cut", "changed"])
def test_compiled_modules_are_not_loaded_if_one_is_missing_or_corrupt(
    place, tmp_path, name, harm
):
    file = loading.extension_path(name, shutil.copytree(place, tmp_path / place.name))
    whole = file.read_bytes()
    file.unlink()
    if harm != "missing":
        file.write_bytes(whole[:5_000] if harm == "cut" else whole[:-1] + b"?")
    assert not is_compiled_after(
        f"loading.COMPILED_BUILDS_DIRECTORY = Path({str(tmp_path)!r})"
    )


def test_build_directory_changes_with_any_source_or_python_version(monkeypatch):
    files = loading.read_build_sources()
    names = [module.partition(".")[2].replace(".", "/") for module in loading.MODULES]
    names += ["node/transport/limits", "node/compiled/preparing"]
    changed = [files | {f"{name}.py": files[f"{name}.py"] + b"#"} for name in names]
    places = {loading.get_build_directory(each) for each in (files, *changed)}
    monkeypatch.setattr(sys, "version", "3.99.0")
    assert len({*places, loading.get_build_directory(files)}) == len(names) + 2


def test_up_to_date_build_is_not_recompiled(place, monkeypatch, capsys):
    monkeypatch.setenv("CC", "no-compiler")
    assert (main(["compile", "--quiet"]), main(["compile"])) == (0, 0)
    assert capsys.readouterr().out == f"the node is compiled, in {place}\n"


@pytest.mark.parametrize(
    ("lack", "why"),
    [
        (lambda m: m.setenv("CC", "no-compiler"), "no-compiler was not found"),
        (lambda m: m.setattr(sysconfig, "get_path", str), "apt install python3."),
        (lambda m: m.setattr(building, "find_spec", {}.get), "install mypy=="),
        (lambda m: m.setattr(building, "version", lambda _: "1.18"), "not tested"),
    ],
)
def test_compile_reports_the_missing_build_requirement(
    tmp_path: Path, monkeypatch, capsys, lack, why
):
    monkeypatch.setattr(loading, "COMPILED_BUILDS_DIRECTORY", tmp_path)
    monkeypatch.setenv("CC", "true")
    lack(monkeypatch)
    assert main(["compile"]) == 2
    assert why in capsys.readouterr().err


@pytest.mark.long
def test_failed_build_reports_the_error_and_leaves_no_files(place, tmp_path):
    files = loading.read_build_sources()
    files["common/timing.py"] += b"WRONG: int = ''\n"
    with pytest.raises(
        building.CompilationFailed, match=r"timing\.py:\d+: error: Incompat"
    ):
        building.build_compiled_modules(files, tmp_path / place.name, print)
    assert list(tmp_path.iterdir()) == []
