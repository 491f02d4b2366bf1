"""Tests that the files of earlier releases are read in today's format."""

import json
import shutil
from pathlib import Path

import pytest

from chandlery.bench.analysis.costs.demand import DEFAULT_PRICES_PATH, load_run_costs
from chandlery.bench.analysis.failures.figures import fault_trials_as_json
from chandlery.bench.analysis.failures.spof import OperationImpact, load_spof_matrices
from chandlery.bench.analysis.published import publish_data, read_run
from chandlery.bench.errors import BenchError
from chandlery.bench.results import upgrade
from chandlery.bench.results.folder import RunFolder, read_json, write_json
from chandlery.bench.results.history import read_audit
from chandlery.bench.results.samples import AuditSnapshot, ReplicaState, StoredOrder
from tests.bench.made_run import make_run

RESULTS = Path(__file__).parents[3] / "docs" / "results"
FORMATS = [v for v in vars(upgrade).values() if isinstance(v, upgrade.StoredFormat)]


def stored(path: Path, document: object) -> Path:
    write_json(path, document)
    return path


@pytest.mark.parametrize("kind", FORMATS, ids=lambda kind: kind.description)
def test_file_of_a_newer_release_is_refused(tmp_path, kind):
    path = stored(tmp_path / "file.json", {kind.version_key: kind.version + 1})
    with pytest.raises(BenchError, match=r"file\.json.*newer chandlery"):
        kind.read(path)
    assert kind.read(stored(path, kind.header)) == kind.header


@pytest.mark.parametrize("document", [[], {"schema": "2"}, {"targets": [1]}])
def test_malformed_file_is_refused_by_name(tmp_path, document):
    with pytest.raises(BenchError, match=r"file\.json is not a run's results"):
        upgrade.RESULTS.read(stored(tmp_path / "file.json", document))


@pytest.mark.parametrize("name", ["manifest.json", "results.json"])
def test_published_run_with_a_newer_file_is_refused(tmp_path, name):
    path = shutil.copytree(RESULTS / "choose", tmp_path / "choose") / name
    stored(path, read_json(path) | {"schema": 99})
    with pytest.raises(BenchError, match=rf"{name} has format 99"):
        read_run(RunFolder.open(path.parent))


def test_audit_without_a_version_keeps_every_figure(tmp_path):
    order = {"order": "7", "reference": "r", "customer": 1, "status": "placed"}
    audit = {
        "orders": [order | {"amount": "30", "quantity": 2}],
        "held": "30",
        "stock_taken": 2,
        "stock_lowest": 5,
        "witnesses": [{"component": "db", "orders": 1, "position": "9", "digest": "d"}],
    }
    assert read_audit(stored(tmp_path / "audit.json", audit)) == AuditSnapshot(
        (StoredOrder("7", "r", 1, "placed", 30, 2),),
        30,
        2,
        5,
        (ReplicaState("db", 1, "9", "d"),),
    )


def test_outage_of_the_first_spof_format_is_the_longest_stall(tmp_path):
    verdict = {"word": "degraded", "asked": 9, "ok": 8, "p99_ms": 1, "outage_s": 11}
    cell = {"component": "db", "role": "database", "office": "", "fault": "kill"}
    cell |= {"lost": ["r"], "operations": {"word": verdict}}
    matrix = {"target": "t", "durability": "", "operations": ["word"], "cells": [cell]}
    path = stored(tmp_path / "spof.json", {"schema": 1, "targets": [matrix]})
    [fault] = load_spof_matrices(path)[0].fault_results
    found = fault.verdicts_by_operation["word"]  # The user's names are not renamed.
    assert (found.impact, fault.lost_orders) == (OperationImpact.DEGRADED, ("r",))
    assert (found.longest_stall_s, found.downtime_s) == (11, None)


def test_stored_price_list_may_describe_a_machine(tmp_path):
    prices = f"{DEFAULT_PRICES_PATH.read_text()}[machine]\ncores = 8\n"
    targets = [{"target": "single", "missing": "no start"}]
    stored(tmp_path / "cost.json", {"schema": 2, "prices": prices, "targets": targets})
    [result], loaded = load_run_costs(tmp_path)
    assert result.failure_reason == "no start"
    assert loaded.toml_text.strip() == DEFAULT_PRICES_PATH.read_text().strip()


def test_stored_scenario_without_client_and_jitter_keeps_its_meaning(tmp_path):
    run = make_run(tmp_path)
    path = run.path / "scenario.toml"
    lines = path.read_text().splitlines(keepends=True)
    path.write_text("".join(x for x in lines if not x.startswith(("client", "jitter"))))
    scenario = read_run(run).scenario
    assert (scenario.client, scenario.retry.jitter) == ("aiohttp", 0)


def test_first_manifest_format_is_unfinished_only_if_its_last_trial_is(tmp_path):
    run = make_run(tmp_path)
    assert read_run(run).typed_manifest.is_finished
    stored(run.trial_folder("single", 2) / "started.json", {})
    assert not upgrade.MANIFEST.read(run.path / "manifest.json")["is_finished"]
    stored(run.trial_folder("single", 3) / "trial.json", {})
    assert upgrade.MANIFEST.read(run.path / "manifest.json")["is_finished"]


def test_search_is_unaudited_and_ends_with_its_last_probe(tmp_path):
    run = make_run(tmp_path)
    probe = stored(run.sweep_probe_folder("single", 1) / "trial.json", {})
    assert not upgrade.read_trial_record(probe)["has_audit"]
    assert upgrade.read_target_record(run, "single")["is_sweep_finished"]
    second = run.sweep_probe_folder("single", 2)
    assert not upgrade.read_target_record(run, "single")["is_sweep_finished"]
    assert upgrade.sweep_load_folders(run, "single") == [(1, probe.parent)]
    counted = stored(second / "trial.json", {"closed_loop": {"mix": "default"}})
    assert upgrade.read_trial_record(counted)["has_audit"]
    assert upgrade.sweep_load_folders(run, "single") == [(2, second)]


def test_detection_timeouts_are_parsed_from_their_text(tmp_path):
    path = stored(tmp_path / "trial.json", {"detection": "balancer 2 x 3 s"})
    assert upgrade.read_trial_record(path)["timeouts"][0]["seconds"] == 6


@pytest.mark.parametrize(
    ("duration_s", "steps", "grade"),
    [
        (6.5, "restored the snapshot of node1", "recovered"),
        (5, "restored the snapshot of node1", "needed_operator"),
        (6.5, "restored the backup to its latest moment", "needed_operator"),
    ],
)
def test_run_without_a_record_of_its_repairs_claims_no_recovery_that_followed_one(
    tmp_path, duration_s, steps, grade
):
    """Orders fail for 6 s, and the repair ends after 12 s."""
    run = make_run(tmp_path)
    path = run.path / "scenario.toml"
    kill = 'kind = "kill"'
    path.write_text(
        path.read_text().replace(kill, f"{kill}\nduration_s = {duration_s}")
    )
    path = run.trial_folder("single", 1) / "events.jsonl"
    asked = json.loads(path.read_text().splitlines()[0])
    end = asked | {"at_ns": asked["at_ns"] + 12 * 10**9}
    events = [
        asked,
        end | {"event": "operator", "steps": steps},
        end | {"event": "running"},
    ]
    path.write_text("".join(json.dumps(event) + "\n" for event in events))
    result = read_run(run)
    assert fault_trials_as_json(result)["other_faults"][0]["grade"] == grade

    publish_data(result, {}, page := tmp_path / "page")
    results = read_json(page / "results.json") | {"schema": 7}
    fault = results["targets"][0]["trials"][0]["faults"][0]
    fault["disaster"] = {"operator_steps": fault.pop("operator_steps")}
    del fault["repair_began_at_s"], fault["has_restored_data"]
    del fault["impact"]["observed_until_s"]
    stored(page / "results.json", results)
    published = read_run(RunFolder.open(page))
    assert fault_trials_as_json(published) == fault_trials_as_json(result)
