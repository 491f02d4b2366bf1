"""Tests that a run can resume with secrets in target URLs without writing them to its
results.
"""

import dataclasses
import json
from pathlib import Path

import pytest

from chandlery.bench.commands.compare import (
    SCENARIO_FILE,
    _scenario_fault_errors,
    new_manifest,
    reopen_run,
    scenario_without_secrets,
    stored_target_arguments,
    stored_target_specs,
    target_and_fault_errors,
)
from chandlery.bench.errors import BenchError, BenchFieldReader
from chandlery.bench.results.folder import MANIFEST_FILE, RunFolder, write_json
from chandlery.bench.targets.spec import parse_targets
from chandlery.bench.workload.reading import (
    find_scenario,
    load_scenario,
    parse_scenario,
)
from chandlery.bench.workload.settings import SHIPPED_SCENARIOS_DIR
from chandlery.node.cli.main import main
from tests.bench.made_run import QUICK

TEXTS = ("chain=https://me:hunter2@node.example/v3/hunter2", "single")


def test_resumed_run_needs_the_url_secrets_that_its_manifest_omits(
    tmp_path: Path,
) -> None:
    run, specs = RunFolder.create(tmp_path, "secret"), parse_targets(TEXTS)
    quick = load_scenario(find_scenario("quick"))
    source = quick.source + f"# targets = {json.dumps(TEXTS)}\n"
    scenario = dataclasses.replace(quick, source=source, targets=TEXTS)
    manifest = new_manifest(scenario, specs, 1, run)
    assert "hunter2" not in json.dumps(manifest)
    assert "hunter2" not in repr(scenario_without_secrets(scenario, specs[1:]))
    assert manifest["targets"] == ["chain-node.example", "single"]
    fields = BenchFieldReader(manifest, "manifest")
    assert stored_target_arguments(fields, TEXTS[:1]) == TEXTS
    for given in ([], ["chain=https://me:hunter2@other.example/v3/hunter2"]):
        with pytest.raises(BenchError, match="--target"):
            stored_target_arguments(fields, given)


def test_target_option_of_a_stored_run_can_only_repeat_its_targets(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    texts = "chain=http://me:hunter2@127.0.0.1:1", "single"
    run, quick = (
        RunFolder.create(tmp_path, "own"),
        load_scenario(find_scenario("quick")),
    )
    manifest = new_manifest(quick, parse_targets(texts), 1, run)
    write_json(run.path / MANIFEST_FILE, manifest)
    (run.path / SCENARIO_FILE).write_text(quick.source)
    secret = f"--target={texts[0]}"
    resume = ["compare", f"--resume={run.path}", "--seed=2", secret]
    for words, refusal in (
        (resume, "another seed"),
        ([*resume, "--target=redundant"], "another target"),
        (["bench", "reproduce", str(run.path), secret, "--target=cdn"], "only repeat"),
    ):
        assert main(words) == 2
        assert refusal in capsys.readouterr().err


@pytest.mark.parametrize(
    ("left_out", "spent_s"), [([{"target": "single"}], 0), ([], 9)]
)
def test_resuming_resets_an_exhausted_time_budget(
    tmp_path: Path, left_out: list[dict[str, str]], spent_s: float
) -> None:
    run, specs = RunFolder.create(tmp_path, "short"), parse_targets(("single",))
    scenario = load_scenario(find_scenario("quick"))
    manifest = new_manifest(scenario, specs, 1, run)
    write_json(
        run.path / MANIFEST_FILE, manifest | {"spent_s": 9, "left_out": left_out}
    )
    (run.path / SCENARIO_FILE).write_text(scenario.source)
    *_, found = reopen_run(run.path)
    assert (found["spent_s"], found["left_out"]) == (spent_s, [])


def test_resumed_run_keeps_its_stored_target_names() -> None:
    manifest = {
        "target_texts": ["chain=http://127.0.0.1:8545/rpc"],
        "targets": ["chain-127.0.0.1-8545-rpc"],  # as the first release named it
    }
    (spec,) = stored_target_specs(BenchFieldReader(manifest, "manifest"))
    assert (spec.name, spec.remote_location) == (
        "chain-127.0.0.1-8545-rpc",
        "http://127.0.0.1:8545/rpc",
    )


# Faults that would have no effect are rejected before the run.

FIRST = QUICK[QUICK.index("[[fault]]") : QUICK.index("[objective]")]
FAULT = "[[fault]]\nkind = 'kill'\nduration_s = 3\n"


def check(faults: str, targets: str) -> None:
    scenario = parse_scenario(QUICK.replace(FIRST, faults), "mine.toml")
    _scenario_fault_errors(
        scenario, parse_targets(tuple(targets.split())), "mine.toml", True
    ).raise_all()


@pytest.mark.parametrize(
    "path", sorted(SHIPPED_SCENARIOS_DIR.glob("*.toml")), ids=lambda p: p.stem
)
def test_faults_of_every_shipped_scenario_match_its_targets(path) -> None:  # type: ignore[no-untyped-def]
    scenario = load_scenario(path)
    _scenario_fault_errors(
        scenario, parse_targets(scenario.targets), path.name, True
    ).raise_all()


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
def test_fault_that_matches_no_component_is_rejected(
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
def test_scenario_fault_is_valid_if_it_applies_to_at_least_one_target(
    fault: str, targets: str
) -> None:
    check(f"{FAULT}{fault}\n", targets)


def test_errors_in_targets_faults_and_fields_are_reported_together(tmp_path) -> None:
    path = tmp_path / "mine.toml"
    path.write_text(
        'customers = 0\ntargets = ["singel", "validator-4"]\n'
        '[[fault]]\nkind = "kill"\nroles = ["sever"]\n'
    )
    with pytest.raises(BenchError, match="4 errors") as raised:
        load_scenario(
            path, check=lambda s: target_and_fault_errors(s, s.targets, path.name)
        )
    for word in ("customers", "singel", "validator-4", "sever"):
        assert word in str(raised.value)


def test_detection_timeout_outside_the_range_a_target_supports_is_rejected() -> None:
    fault = "[[fault]]\nkind = 'kill'\ntrial = 'fast'\ndetection_s = 2\n"
    check(fault, "validators-4")
    check(f"{fault}roles = ['validator']\n", "validators-4 redundant")
    with pytest.raises(BenchError, match="3 to 600"):
        check(fault, "validators-4 redundant")
    with pytest.raises(BenchError, match="nothing would be broken"):
        check(fault, "single")
