"""Tests of the typed records of a run."""

from pathlib import Path

import pytest

from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.errors import BenchError
from chandlery.bench.results.folder import (
    MANIFEST_FILE,
    TRIAL_START_FILE,
    read_json,
    write_json,
)
from chandlery.bench.results.history import read_trial
from chandlery.bench.results.records import (
    Manifest,
    TrialMetadata,
    parse_detection_timeouts,
)
from chandlery.bench.workload.scenario import DEFAULT_LOAD_LEVEL
from chandlery.common.commands import ExitCode
from tests.bench.made_run import make_run

EARLIEST = {
    "run": "a",
    "started_at": 1.0,
    "seed": 1,
    "targets": ["single"],
    "machine": {"cpu": "abacus", "cores": 2},
}


def test_fields_missing_from_old_manifests_and_trial_records_get_defaults() -> None:
    manifest = Manifest.from_json(EARLIEST)
    assert manifest.target_as_requested("single") == "single"
    assert manifest.external_targets == []
    assert not manifest.allowance.method
    assert manifest.remote_generator_pool is None
    trial = TrialMetadata.from_json({"seed": 1, "load": {"sessions": 3, "dropped": 1}})
    assert (trial.load_name, trial.repetition) == (DEFAULT_LOAD_LEVEL.name, 1)
    assert [load.dropped_session_fraction for load in trial.totals_per_generator] == [
        0.25
    ]


def test_detection_timeouts_are_parsed_into_seconds() -> None:
    timeouts = parse_detection_timeouts(
        "lease 20 s, name servers 2 x 0.75 s, a watchdog"
    )
    assert [(one.name, one.seconds) for one in timeouts] == [
        ("lease", 20),
        ("name servers", 1.5),
        ("a watchdog", None),
    ]


def test_a_damaged_manifest_is_refused_with_its_path(tmp_path: Path) -> None:
    run = make_run(tmp_path)
    path = run.path / MANIFEST_FILE
    write_json(path, read_json(path) | {"seed": "many"})
    with pytest.raises(BenchError, match="is not a run's manifest") as raised:
        analyse_run(run)
    assert str(path) in str(raised.value)
    assert raised.value.exit_code is ExitCode.STORAGE_ERROR


def test_interrupted_trial_explains_its_missing_audit(tmp_path: Path) -> None:
    (tmp_path / TRIAL_START_FILE).write_text("{}")
    assert "before the audit" in read_trial(tmp_path).metadata["audit_error"]
