"""Tests that a Vyper contract is compiled again just when its description changes."""

import random
import sys
import time

import pytest
from packaging.version import Version

from chandlery.contract_testing.sources import vyper_compilation
from chandlery.contract_testing.sources.files import (
    MTIME_RESOLUTION_NS,
    read_cache_entry,
    write_cache_entry,
)
from chandlery.contract_testing.sources.project import SmartContractProject
from chandlery.contract_testing.sources.source_map import SourcesError
from chandlery.contract_testing.sources.vyper_imports import find_inputs
from chandlery.testing import DevChain, DevChainError

POOL = """import rates as plain
@internal
@view
def _number() -> uint256:
    return plain.NUMBER
@external
@view
def number() -> uint256:
    return self._number()
"""
GETTERS = "".join(f"slot{n}: public(uint256)\n" for n in range(9))


@pytest.fixture
def compiler(tmp_path, monkeypatch):
    pytest.importorskip("vyper", reason="the compiler is not installed")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))


def write(folder, name, text=""):
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(text)


@pytest.mark.parametrize(
    ("statement", "files"),
    [
        ("import one", ["src/one.vy", "one.vyi", "one.json"]),
        ("import lib.one as uno  # import two", ["lib/one.vy"]),
        ("from lib import one, two as dos", ["lib/one.vy", "lib/two.vy"]),
        ("from lib import (  # (both)\n one,\n two,\n)", ["lib/one.vy", "lib/two.vy"]),
        ("from lib \\\n import one; import two", ["lib/one.vy", "two.vy"]),
        ("from . import one\r\nfrom ..lib import two", ["src/one.vy", "lib/two.vy"]),
        ("from .import one", ["src/one.vy"]),
        ("important: uint256", []),
    ],
)
def test_inputs_are_the_files_that_an_import_could_mean(tmp_path, statement, files):
    for name in {*files, "two.vy", "ant.vy", "lib/other.vy"}:
        write(tmp_path, name)
    write(tmp_path, "src/Main.vy", statement)
    found = dict(find_inputs(tmp_path / "src/Main.vy", (str(tmp_path),)).hashes)
    assert found.keys() == {str(tmp_path / name) for name in ("src/Main.vy", *files)}


def test_edit_beside_the_target_of_a_link_reaches_the_contract(tmp_path, compiler):
    getter = "@external\ndef fee() -> uint256:\n    return rates.FEE\n"
    write(tmp_path, "shared/Pool.vy", f"from . import rates\n{getter}")
    (root := tmp_path / "project").mkdir()
    (root / "Pool.vy").symlink_to(tmp_path / "shared/Pool.vy")
    codes = set()
    for fee in (1, 2):
        write(tmp_path, "shared/rates.vy", f"FEE: constant(uint256) = {fee}\n")
        contract = SmartContractProject(root).find_contract("Pool")
        codes.add(contract.creation_code_hex)
    assert len(codes) == 2


@pytest.mark.parametrize("is_new_process", [False, True])
def test_only_a_change_of_its_inputs_recompiles_a_contract(
    tmp_path, monkeypatch, compiler, is_new_process
):
    compiled = []

    def run_vyper(compilation):
        compiled.append(name := compilation.name)
        lines = {"pc_pos_map": {}}
        return {name: {"bytecode": "00", "bytecode_runtime": "00", "source_map": lines}}

    monkeypatch.setattr(vyper_compilation, "_run_vyper", run_vyper)
    # Files count as old at once, so that their revisions are relied on.
    monkeypatch.setattr(
        "chandlery.contract_testing.sources.files.MTIME_RESOLUTION_NS", 0
    )
    project = SmartContractProject(tmp_path)

    def compiled_after(name, text):
        time.sleep(MTIME_RESOLUTION_NS / 1e9)
        write(tmp_path, name, text)
        compiled.clear()
        if is_new_process:
            vyper_compilation._contracts_by_digest.clear()
        project.find_contract("Pool"), project.find_contract("Mock")
        return compiled.copy()

    write(tmp_path, "src/Pool.vy", "import fees")
    write(tmp_path, "fees.vy", "import rates")
    write(tmp_path, "rates.vy", "import fees")
    assert compiled_after("Mock.vy", "") == ["src/Pool.vy", "Mock.vy"]
    assert compiled_after("Mock.vy", "") == compiled_after("Other.vy", "") == []
    assert compiled_after("Mock.vy", "# edited") == ["Mock.vy"]
    assert compiled_after("rates.vy", "# edited") == ["src/Pool.vy"]
    assert compiled_after("src/fees.vy", "# hides the other") == ["src/Pool.vy"]


@pytest.mark.long
@pytest.mark.parametrize(("seed", "edits"), [(1, 12), (2, 12), (3, 12)])
def test_every_way_to_compile_gives_the_same_code_with_a_warm_and_an_empty_cache(
    tmp_path, monkeypatch, compiler, seed, edits
):
    chance = random.Random(seed)
    root = tmp_path / "project"
    folders = [root, tmp_path / "one", tmp_path / "two"]
    write(root, "Pool.vy", POOL + GETTERS)
    write(folders[1], "rates.vy", "NUMBER: constant(uint256) = 1")
    write(folders[2], "rates.vy", "NUMBER: constant(uint256) = 2")
    path = list(map(str, folders[1:]))

    def edit_source():
        number = chance.randrange(10**9)
        write(
            chance.choice(folders), "rates.vy", f"NUMBER: constant(uint256) = {number}"
        )

    def edit_settings():
        mode = chance.choice(["codesize", "none"])
        write(root, "foundry.toml", f'[profile.default.vyper]\noptimize = "{mode}"')

    def builds():
        monkeypatch.setenv("PYTHONPATH", ":".join(path))
        with DevChain(root) as chain:
            pool, mock = chain.deploy("Pool"), chain.deploy_source(POOL)
            assert pool.internal._number() == pool.number() == mock.number()
            return chain.code_at(pool), chain.code_at(mock)

    seen = {builds()}
    kinds = [path.reverse, edit_settings, edit_source]
    for step, edit in enumerate(kinds + chance.choices(kinds, k=edits - len(kinds))):
        edit()
        seen.add(warm := builds())
        with monkeypatch.context() as cold:
            cold.setenv("XDG_CACHE_HOME", str(tmp_path / f"empty{step}"))
            cold.setattr(vyper_compilation, "_contracts_by_digest", {})
            assert builds() == warm
    assert len(seen) >= 3


@pytest.mark.slow
def test_pragma_beats_given_settings_which_beat_foundry_toml(tmp_path, compiler):
    write(tmp_path, "foundry.toml", '[vyper]\noptimize = "codesize"')
    write(tmp_path, "Plain.vy", GETTERS)
    write(tmp_path, "Marked.vy", f"# pragma optimize codesize\n{GETTERS}")
    with DevChain(tmp_path) as chain:

        def size(name):
            return len(chain.code_at(chain.deploy(name)))

        small = size("Plain")
        with chain.vyper_settings(optimize="none"):
            assert size("Marked") == small < size("Plain")
        assert size("Plain") == small
        for wrong in ({"optimise": "gas"}, {"optimize": False}):
            with (
                pytest.raises(SourcesError, match="optimize"),
                chain.vyper_settings(**wrong),
            ):
                pass


def test_cache_keeps_large_storage_slots_exact(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    write_cache_entry("vyper", "layout", {"slot": 2**64 + 9})
    assert read_cache_entry("vyper", "layout", dict) == {"slot": 2**64 + 9}


@pytest.mark.parametrize(
    ("release", "settings", "options"),
    [
        (
            "0.3.7",
            {"optimize": "codesize", "evm_version": "cancun"},
            "--evm-version paris",
        ),
        ("0.3.7", {"optimize": "none", "enable_decimals": True}, "--no-optimize"),
        ("0.4.3", {"evm_version": "osaka", "debug": False}, "--evm-version prague"),
        ("0.4.0", {"optimize": "gas", "debug": True}, "--optimize gas --debug"),
    ],
)
def test_release_gets_only_the_settings_that_it_has(release, settings, options):
    found = vyper_compilation._setting_options(settings, Version(release))
    assert " ".join(found) == options


@pytest.mark.slow
def test_installed_library_constants_blueprints_and_deployment_errors(
    tmp_path, monkeypatch, compiler
):
    write(tmp_path, "packages/ropes/knots.vy", "SIZES: constant(int8[2]) = [-1, 2**3]")
    monkeypatch.setattr(sys, "path", [*sys.path, str(tmp_path / "packages")])
    text = 'from ropes import knots\nNAME: public(constant(String[4])) = "rope"\n'
    write(tmp_path, "project/Boat.vy", text)
    with DevChain(tmp_path / "project") as chain:
        constants = chain.deploy("Boat").constants
        assert (constants.NAME, constants.knots.SIZES) == ("rope", [-1, 8])
        assert chain.code_at(chain.deploy_blueprint(text)).startswith(b"\xfe\x71")
    with DevChain(tmp_path / "project", code_size_limit=99) as chain:
        for deploy in (chain.deploy, chain.deploy_blueprint):
            with pytest.raises(DevChainError, match=r"(?s)Boat.*optimize=codesize"):
                deploy("Boat")


def test_import_in_a_docstring_is_no_import(tmp_path, compiler):
    """snekmate's modules show their own import as an example."""
    module = '"""\n@dev Use it with:\n    import lib\n"""\nFEE: constant(uint256) = 3\n'
    (tmp_path / "lib.vy").write_text(module)
    (tmp_path / "Main.vy").write_text("import lib  # It's the fee.\n")
    with DevChain(tmp_path) as chain:
        assert chain.deploy("Main").constants.lib.FEE == 3
