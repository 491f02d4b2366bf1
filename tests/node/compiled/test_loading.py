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
said = loading.use_compiled()
from chandlery.node.consensus import engine
assert said == loading.is_compiled() != engine.__file__.endswith(".py")
print(said)
"""


def is_compiled_after(statement: str = "") -> bool:
    told = subprocess.check_output([sys.executable, "-P", "-c", ASK.format(statement)])
    return told == b"True\n"


def test_a_process_that_asks_gets_it_unless_the_switch_is_set(place, monkeypatch):
    assert is_compiled_after()
    monkeypatch.setenv(loading.SWITCH, "1")
    assert not is_compiled_after()


@pytest.mark.parametrize("switch", ["", "1"])
def test_a_node_tells_how_it_runs(place, tmp_path, monkeypatch, switch):
    monkeypatch.setenv(loading.SWITCH, switch)

    async def software() -> str:
        launcher = Launcher("validators-1", tmp_path)
        try:
            return (await launcher.start()).descriptor.software["node"]
        finally:
            await launcher.stop()

    assert asyncio.run(software()) == ("interpreted" if switch else "compiled")


def test_compiled_modules_never_join_interpreted_ones(place):
    assert not is_compiled_after("import chandlery.common.timing")


def test_the_sources_run_where_the_compiler_was_removed(place):
    assert not is_compiled_after("import sys; sys.modules['mypy_extensions'] = None")


def test_a_program_that_calls_a_command_keeps_the_sources(place):
    call = 'from chandlery.node.cli.main import main; main(["simulate", "--seed", "7"])'
    told = subprocess.check_output([sys.executable, "-P", "-c", ASK.format(call)])
    assert told.endswith(b"\nFalse\n")


@pytest.mark.parametrize("name", [loading.LIBRARY, loading.MODULES[-1]])
@pytest.mark.parametrize("harm", ["missing", "cut", "changed"])
def test_the_sources_run_in_place_of_damaged_files(place, tmp_path, name, harm):
    file = loading.file_of(name, shutil.copytree(place, tmp_path / place.name))
    whole = file.read_bytes()
    file.unlink()
    if harm != "missing":
        file.write_bytes(whole[:5_000] if harm == "cut" else whole[:-1] + b"?")
    assert not is_compiled_after(f"loading.FOLDER = Path({str(tmp_path)!r})")


def test_any_change_of_a_source_or_of_python_leads_elsewhere(monkeypatch):
    files = loading.sources()
    names = [module.partition(".")[2].replace(".", "/") for module in loading.MODULES]
    names += ["node/transport/limits", "node/compiled/preparing"]
    changed = [files | {f"{name}.py": files[f"{name}.py"] + b"#"} for name in names]
    places = {loading.place_of(each) for each in (files, *changed)}
    monkeypatch.setattr(sys, "version", "3.99.0")
    assert len({*places, loading.place_of(files)}) == len(names) + 2


def test_what_is_compiled_is_not_compiled_again(place, monkeypatch, capsys):
    monkeypatch.setenv("CC", "no-compiler")
    assert (main(["compile", "--quiet"]), main(["compile"])) == (0, 0)
    assert capsys.readouterr().out == f"the node is compiled, in {place}\n"


@pytest.mark.parametrize(
    ("lack", "why"),
    [
        (lambda m: m.setenv("CC", "no-compiler"), "no-compiler was not found"),
        (lambda m: m.setattr(sysconfig, "get_path", str), "python3-dev"),
        (lambda m: m.setattr(building, "find_spec", {}.get), "install mypy=="),
        (lambda m: m.setattr(building, "version", lambda _: "1.18"), "not tested"),
    ],
)
def test_what_is_missing_is_named(tmp_path: Path, monkeypatch, capsys, lack, why):
    monkeypatch.setattr(loading, "FOLDER", tmp_path)
    monkeypatch.setenv("CC", "true")
    lack(monkeypatch)
    assert main(["compile"]) == 2
    assert why in capsys.readouterr().err


def test_a_build_that_fails_says_why_and_leaves_nothing(place, tmp_path):
    files = loading.sources()
    files["common/timing.py"] += b"WRONG: int = ''\n"
    with pytest.raises(building.NotCompiled, match=r"timing\.py:\d+: error: Incompat"):
        building.build(files, tmp_path / place.name, print)
    assert list(tmp_path.iterdir()) == []
