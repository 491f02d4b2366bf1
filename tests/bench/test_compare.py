"""Tests that a run can resume with secrets in target URLs without writing them to its
results.
"""

import dataclasses
import json
from pathlib import Path

import pytest

from chandlery.bench.commands.compare import (
    SCENARIO,
    check_faults,
    keep_targets,
    new_manifest,
    open_again,
    specs_of,
    target_errors,
    targets_of,
    without_secrets,
)
from chandlery.bench.errors import BenchError, Fields
from chandlery.bench.results.folder import MANIFEST, RunFolder, write_json
from chandlery.bench.targets.spec import parse_targets
from chandlery.bench.workload.reading import (
    find_scenario,
    load_scenario,
    parse_scenario,
)
from chandlery.bench.workload.scenario import SHIPPED
from tests.bench.made_run import QUICK

TEXTS = ("chain=https://me:hunter2@node.example/v3/hunter2", "single")


def test_a_run_that_goes_on_knows_what_its_manifest_hides(tmp_path: Path) -> None:
    run, specs = RunFolder.create(tmp_path, "secret"), parse_targets(TEXTS)
    quick = load_scenario(find_scenario("quick"))
    source = quick.source + f"# targets = {json.dumps(TEXTS)}\n"
    scenario = dataclasses.replace(quick, source=source, targets=TEXTS)
    keep_targets(run, specs)
    manifest = new_manifest(scenario, specs, 1, run)
    assert "hunter2" not in json.dumps(manifest)
    assert "hunter2" not in without_secrets(scenario, specs).source
    assert manifest["targets"] == ["chain-node.example", "single"]
    fields = Fields(manifest, "manifest")
    assert targets_of(run.path, fields) == TEXTS
    kept = run.path / "secrets.json"
    assert kept.stat().st_mode & 0o777 == 0o600
    kept.unlink()
    with pytest.raises(BenchError, match=r"secrets\.json.*bring"):
        targets_of(run.path, fields)


def test_a_run_without_secrets_keeps_no_file_for_them(tmp_path: Path) -> None:
    run = RunFolder.create(tmp_path, "open")
    keep_targets(run, parse_targets(("chain=http://127.0.0.1:8545", "single")))
    assert not (run.path / "secrets.json").exists()


@pytest.mark.parametrize(
    ("left_out", "spent_s"), [([{"target": "single"}], 0), ([], 9)]
)
def test_a_run_whose_time_was_over_has_it_again_when_it_goes_on(
    tmp_path: Path, left_out: list[dict[str, str]], spent_s: float
) -> None:
    run, specs = RunFolder.create(tmp_path, "short"), parse_targets(("single",))
    scenario = load_scenario(find_scenario("quick"))
    manifest = new_manifest(scenario, specs, 1, run)
    write_json(run.path / MANIFEST, manifest | {"spent_s": 9, "left_out": left_out})
    (run.path / SCENARIO).write_text(scenario.source)
    *_, found = open_again(run.path)
    assert (found["spent_s"], found["left_out"]) == (spent_s, [])


def test_a_run_goes_on_in_the_folders_that_it_has(tmp_path: Path) -> None:
    manifest = {
        "target_texts": ["chain=http://127.0.0.1:8545/rpc"],
        "targets": ["chain-127.0.0.1-8545-rpc"],  # as the first release named it
    }
    (spec,) = specs_of(tmp_path, Fields(manifest, "manifest"))
    assert (spec.name, spec.where) == (
        "chain-127.0.0.1-8545-rpc",
        "http://127.0.0.1:8545/rpc",
    )


# Faults that would have no effect are rejected before the run.

FIRST = QUICK[QUICK.index("[[fault]]") : QUICK.index("[objective]")]
FAULT = "[[fault]]\nkind = 'kill'\nduration_s = 3\n"


def check(faults: str, targets: str) -> None:
    scenario = parse_scenario(QUICK.replace(FIRST, faults), "mine.toml")
    check_faults(scenario, parse_targets(tuple(targets.split())), "mine.toml")


@pytest.mark.parametrize("path", sorted(SHIPPED.glob("*.toml")), ids=lambda p: p.stem)
def test_every_shipped_scenario_breaks_something_in_its_targets(path) -> None:  # type: ignore[no-untyped-def]
    scenario = load_scenario(path)
    check_faults(scenario, parse_targets(scenario.targets), path.name)


@pytest.mark.parametrize(
    ("fault", "targets", "told"),
    [
        ("roles=['server']\ntargets=['synthetik']", "synthetic", "mean 'synthetic'"),
        ("roles=['server']\ntargets=['Single']", "single", "mean 'single'"),
        ("roles=['server']\ntargets=['single','x']", "single", "no target 'x'"),
        ("roles=['validater','server']", "single", "did you mean 'validator'"),
        ("roles=['edge']", "single database", "no edge, only database, server, web"),
        ("roles=['primary']\ntargets=['single']", "single", "has no primary"),
        ("roles=['server']\ntargets=['cdn']", "single", "are for cdn, and this run"),
        ("roles=['validator']\ntargets=['a']", "a:chain=http://a:1", "its URL alone"),
    ],
)
def test_a_fault_that_breaks_nothing_is_refused(
    fault: str, targets: str, told: str
) -> None:
    with pytest.raises(BenchError, match=told):
        check(f"{FAULT}{fault}\n", targets)


@pytest.mark.parametrize(
    ("fault", "targets"),
    [
        ("roles=['edge']", "single cdn"),
        ("roles=['primary']", "replicated"),
        ("roles=['server']", "single chain=http://a:1"),
        ("roles=['server']", "chain=http://a:1"),
    ],
)
def test_one_target_that_it_can_hit_is_enough(fault: str, targets: str) -> None:
    check(f"{FAULT}{fault}\n", targets)


def test_errors_in_targets_faults_and_fields_are_reported_together(tmp_path) -> None:
    path = tmp_path / "mine.toml"
    path.write_text(
        'customers = 0\ntargets = ["singel", "validator-4"]\n'
        '[[fault]]\nkind = "kill"\nroles = ["sever"]\n'
    )
    with pytest.raises(BenchError, match="4 errors") as raised:
        load_scenario(path, check=lambda s: target_errors(s, s.targets, path.name))
    for word in ("customers", "singel", "validator-4", "sever"):
        assert word in str(raised.value)


def test_a_detection_timeout_that_a_target_rejects_is_refused() -> None:
    fault = "[[fault]]\nkind = 'kill'\ntrial = 'fast'\ndetection_s = 5\n"
    check(fault, "validators-4")
    check(f"{fault}roles = ['validator']\n", "validators-4 redundant")
    with pytest.raises(BenchError, match="20 to 600"):
        check(fault, "validators-4 redundant")
    with pytest.raises(BenchError, match="nothing would be broken"):
        check(fault, "single")
