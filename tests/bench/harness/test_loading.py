"""Tests of reading a workload's file, and of the scenario that a run stores with it."""

import hashlib
import shutil
from dataclasses import astuple, replace
from pathlib import Path

import pytest

from chandlery.bench.commands.workload_options import (
    NO_WORKLOAD_OPTIONS,
    WorkloadOptions,
    load_stored_workload,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.harness.loading import (
    load_workload,
    load_workload_from_source,
    workload_files_changed_since_run,
)
from chandlery.bench.running.planning import plan_fault_trials
from chandlery.bench.targets.spec import parse_target
from chandlery.bench.workload.profile import UserApplication
from chandlery.bench.workload.reading import (
    find_scenario,
    load_scenario,
    parse_scenario,
)
from chandlery.bench.workload.schedule import generate_session_list
from chandlery.bench.workload.settings import SHIPPED_SCENARIOS_DIR
from chandlery.bench.workload.shop import SHOP_WORKLOAD
from tests.bench.harness.files import NOTES, line_of, saved

CHAIN_HALF = """
from chandlery.workload import ChainWorkload

class OnChain(ChainWorkload):
    @write(weight=2)
    async def add_note(self, user): ...

    @read
    async def count_notes(self, user): ...

    async def read_back(self, chain): ...
"""


def test_loaded_workload_lists_the_name_kind_and_weight_of_each_operation(
    tmp_path: Path,
) -> None:
    profile = load_workload(saved(tmp_path, NOTES + CHAIN_HALF)).workload_profile
    assert [(one.name, one.kind, one.weight) for one in profile.operations] == [
        ("add_note", "write", 2),
        ("count_notes", "read", 1),
    ]
    assert profile.counted == profile.audited == ("add_note",)
    assert profile.main_read == "count_notes"


def test_operation_may_name_a_type_that_only_a_type_checker_imports(
    tmp_path: Path,
) -> None:
    text = NOTES.replace("count_notes(self, user)", "count_notes(self, user: Absent)")
    assert "Absent" in text
    profile = load_workload(saved(tmp_path, text)).workload_profile
    assert profile.main_read == "count_notes"


def test_workload_without_a_read_back_method_has_no_audited_operations(
    tmp_path: Path,
) -> None:
    text = NOTES.replace("read_back", "unused")
    assert load_workload(saved(tmp_path, text)).workload_profile.audited == ()


def test_workload_file_with_bom_and_crlf_loads_the_same_operations(
    tmp_path: Path,
) -> None:
    plain = load_workload(saved(tmp_path)).workload_profile
    path = saved(tmp_path / "my files")
    path.write_bytes(NOTES.replace("\n", "\r\n").encode("utf-8-sig"))
    assert load_workload(path).workload_profile.operations == plain.operations


@pytest.mark.parametrize(
    ("old", "new", "at", "cause"),
    [
        ("def count_notes(self, user):", "def count_notes(self, user)", "", "Syntax"),
        ("from chandlery.workload", "from chandlery.wrkload", "", "wrkload"),
        ("class Notes", "raise SystemExit(3)\nclass Notes", "", "SystemExit"),
        ("async def count_notes", "def count_notes", "@read", "async def"),
        ("async def read_back(self, service):\n", "def read_back(self, service):\n"
         "        return []\n    async def other(self, service):\n", "", "async def"),
        ("weight=2", "weight=-1", "", "positive"),
        ("count_notes(self, user)", "count_notes(self)", "@read", "two arguments"),
        ("    @write", "    headers = 3\n    @write", "class", "headers"),
        ("def count_notes", "def setup_user", "@read", "cannot be named"),
    ],
)  # fmt: skip
def test_error_in_a_workload_file_is_reported_with_its_line_number(
    tmp_path: Path, old: str, new: str, at: str, cause: str
) -> None:
    text = NOTES.replace(old, new)
    if old == "async def count_notes":
        text = text.replace('await user.get("/count")', "pass")
    with pytest.raises(BenchError, match=cause) as caught:
        load_workload(saved(tmp_path, text))
    assert f"workload.py:{line_of(text, at or new)}:" in str(caught.value)


@pytest.mark.parametrize(
    ("old", "new"),
    [("weight=2", "weight=3"), ("count_notes", "other")],
)
def test_workload_whose_backends_define_different_operations_is_rejected(
    tmp_path: Path, old: str, new: str
) -> None:
    with pytest.raises(BenchError, match=r"workload.py:\d+: \w+ needs"):
        load_workload(saved(tmp_path, NOTES + CHAIN_HALF.replace(old, new)))


def test_only_a_service_needs_a_read_back_to_be_audited(tmp_path: Path) -> None:
    text = (NOTES + CHAIN_HALF).replace("read_back", "unused")
    workload = load_workload(saved(tmp_path, text))
    assert workload.workload_profile.audited == ("add_note",)
    assert workload.is_audited_on("chain")
    assert not workload.is_audited_on("central")


def test_non_python_workload_file_is_rejected_without_showing_its_content(
    tmp_path: Path,
) -> None:
    with pytest.raises(BenchError, match="Python file") as caught:
        load_workload(saved(tmp_path, "PASSWORD=hunter2\n", ".env"))
    assert "hunter2" not in str(caught.value)


def test_error_in_a_sibling_module_names_that_module(tmp_path: Path) -> None:
    saved(tmp_path, "\nSIZE = 1 / 0\n", "sizes.py")
    with pytest.raises(BenchError, match=r"sizes.py:2: ZeroDivisionError"):
        load_workload(saved(tmp_path, "import sizes\n" + NOTES))


def test_copied_workload_can_still_import_its_sibling_modules(tmp_path: Path) -> None:
    saved(tmp_path / "here", "WEIGHT = 7\n", "sizes.py")
    text = "from sizes import WEIGHT\n" + NOTES.replace("weight=2", "weight=WEIGHT")
    source = load_workload(saved(tmp_path / "here", text)).source
    shutil.rmtree(tmp_path / "here")
    assert (
        load_workload_from_source(source, tmp_path / "there")
        .workload_profile.operations[0]
        .weight
        == 7
    )


# Scenarios


@pytest.mark.parametrize(
    "name", sorted(path.stem for path in SHIPPED_SCENARIOS_DIR.glob("*.toml"))
)
def test_built_in_scenario_with_a_custom_workload_uses_only_custom_operations(
    tmp_path: Path, name: str
) -> None:
    profile = load_workload(saved(tmp_path)).workload_profile
    scenario = load_scenario(find_scenario(name), workload=profile)
    steps = {s for one in (*scenario.sessions, *scenario.loads) for s in one.steps}
    assert {"add_note"} <= steps <= {"add_note", "count_notes"}
    assert scenario.past_orders == 0
    assert parse_scenario(scenario.source, "stored").workload == profile


@pytest.mark.parametrize("left_out", ["read_back", "@read\n", "@write(weight=2)\n"])
def test_workload_without_optional_methods_is_restored_from_a_saved_scenario(
    tmp_path: Path, left_out: str
) -> None:
    text = NOTES.replace(left_out, "\n" if "@" in left_out else "unused")
    profile = load_workload(saved(tmp_path, text)).workload_profile
    for path in SHIPPED_SCENARIOS_DIR.glob("*.toml"):
        scenario = load_scenario(path, workload=profile)
        assert parse_scenario(scenario.source, "stored").workload == profile


def test_workload_gets_only_the_disasters_that_it_can_measure(tmp_path: Path) -> None:
    profile = load_workload(saved(tmp_path)).workload_profile
    mistake = '[[fault]]\ntrial = "a"\nkind = "mistaken-write"\nduration_s = 5'
    specs = [
        replace(parse_target(name), application=UserApplication(tmp_path))
        for name in ("single", "validators-4")
    ]

    def planned(path: Path) -> set[tuple[str, str]]:
        scenario = load_scenario(path, workload=profile)
        return {
            (trial.target, fault.kind)
            for trial in plan_fault_trials(scenario, specs, seed=1)
            for fault in trial.scenario(scenario).faults
        }

    kinds = {kind for _, kind in planned(find_scenario("disasters"))}
    assert {"disk-loss", "power-loss"} <= kinds
    assert kinds.isdisjoint({"corruption", "compromise", "stolen-credentials"})
    assert planned(saved(tmp_path, mistake, "s.toml")) == {("single", "mistaken-write")}
    with pytest.raises(BenchError, match="corruption needs the built-in shop"):
        planned(
            saved(tmp_path, mistake.replace("mistaken-write", "corruption"), "s.toml")
        )


def test_custom_scenario_can_combine_workload_operations_in_one_session(
    tmp_path: Path,
) -> None:
    profile = load_workload(saved(tmp_path)).workload_profile
    text = '[[session]]\nname = "a"\nweight = 1\nsteps = ["count_notes", "add_note"]'
    scenario = load_scenario(saved(tmp_path, text, "s.toml"), workload=profile)
    assert [kind.steps for kind in scenario.sessions] == [("count_notes", "add_note")]
    misspelt = text.replace("add_note", "add")
    with pytest.raises(BenchError, match="none of add_note, count_notes"):
        load_scenario(saved(tmp_path, misspelt, "s.toml"), workload=profile)


def test_shop_request_schedule_is_unchanged_from_earlier_releases() -> None:
    quick = load_scenario(find_scenario("quick"))
    as_released = replace(quick, phases=replace(quick.phases, after_fault_s=32))
    plan = generate_session_list(as_released, 20260, 90)
    # Only values are hashed, so that renaming a class or a field keeps the digest.
    values = [astuple(session) for session in plan]
    assert hashlib.sha256(repr(values).encode()).hexdigest()[:16] == "e4a5b3f6a89b8fa8"


# Stored runs


@pytest.mark.parametrize("changed", ["workload.py", "sizes.py"])
def test_stored_run_refuses_to_execute_a_workload_file_that_has_changed(
    tmp_path: Path, changed: str
) -> None:
    saved(tmp_path, "", "sizes.py")
    profile = load_workload(saved(tmp_path, "import sizes\n" + NOTES)).workload_profile
    said: list[str] = []
    assert load_stored_workload(
        profile, {}, tmp_path / "run", NO_WORKLOAD_OPTIONS, said.append
    )
    assert profile.file in said[0]
    marker = tmp_path / "executed"
    with (tmp_path / changed).open("a") as file:
        file.write(f"open({str(marker)!r}, 'w').close()\n")
    with pytest.raises(BenchError, match=f"{changed} changed"):
        load_stored_workload(
            profile, {}, tmp_path / "run", NO_WORKLOAD_OPTIONS, said.append
        )
    assert not marker.exists()


def test_workload_file_in_a_run_folder_is_loaded_only_if_explicitly_requested(
    tmp_path: Path,
) -> None:
    path = saved(tmp_path)
    profile = load_workload(path).workload_profile
    with pytest.raises(BenchError, match="--workload"):
        load_stored_workload(profile, {}, tmp_path, NO_WORKLOAD_OPTIONS, print)
    moved = replace(profile, file="/nowhere/workload.py")
    assert load_stored_workload(moved, {}, tmp_path, WorkloadOptions(path), print)


def test_rerun_requires_the_command_that_started_the_service_under_test(
    tmp_path: Path,
) -> None:
    profile = load_workload(saved(tmp_path)).workload_profile
    options = WorkloadOptions(service_command="python other.py")
    manifest = {"service_sha256": options.service_digest}
    with pytest.raises(BenchError, match="--service"):
        load_stored_workload(
            profile, manifest, tmp_path / "run", NO_WORKLOAD_OPTIONS, print
        )
    chosen = load_stored_workload(profile, manifest, tmp_path / "run", options, print)
    assert chosen is not None
    assert chosen.application.command == ("python", "other.py")


def test_workload_option_is_rejected_for_a_stored_run_of_the_built_in_shop(
    tmp_path: Path,
) -> None:
    with pytest.raises(BenchError, match="leave out --workload"):
        load_stored_workload(
            SHOP_WORKLOAD, {}, tmp_path, WorkloadOptions(saved(tmp_path)), print
        )


@pytest.mark.parametrize(
    ("name", "file"), [("Token.json", "Token.json"), ("Token", "contracts/Token.vy")]
)
def test_edited_contract_file_is_detected_as_a_workload_change(
    tmp_path: Path, name: str, file: str
) -> None:
    contract = saved((tmp_path / file).parent, "", Path(file).name)
    path = saved(tmp_path, NOTES + f"def unused(chain): chain.deploy({name!r})\n")
    profile = load_workload(path).workload_profile
    assert workload_files_changed_since_run(profile, path) == []
    contract.write_text("changed")
    assert workload_files_changed_since_run(profile, path) == [contract]
