"""Keeps the progress of a run in its folder, so that the run can be resumed.

An interrupted run (Ctrl-C, a reboot, a full disk) may leave one partial trial. When the
run is resumed, the partial samples are kept and the trial is repeated under the next
trial number.
"""

import shutil
import time
from collections.abc import Sequence
from contextlib import (
    suppress,
)
from dataclasses import dataclass, field
from pathlib import Path
from shlex import quote
from typing import Any

from chandlery.bench.analysis.run import (
    analyse_target,
)
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.errors import BenchError
from chandlery.bench.results.folder import (
    CLUSTER_WORKERS_LABEL,
    MANIFEST_FILE,
    REMOTE_WORKERS_LABEL,
    SWEEP_PROBE_FOLDER_PREFIX,
    TRIAL_FOLDER_PREFIX,
    RunFolder,
    from_json_data,
    read_json,
    to_json_data,
    write_json,
)
from chandlery.bench.results.upgrade import read_target_record
from chandlery.bench.running.planning import TrialKey
from chandlery.bench.targets.spec import (
    TargetSpec,
)
from chandlery.bench.workload.fitting import (
    LOAD_FIT_KEY,
    LoadFit,
    apply_load_fit,
)
from chandlery.bench.workload.scenario import (
    Scenario,
)
from chandlery.common.durable_files import rename_durably

PEAKS_KEY = "peak_sessions_per_s_by_mix"
"""The key in target.json under which a finished load sweep leaves its peaks."""


@dataclass
class TargetProgress:
    """The progress of the run on one target.

    `attempt_count_by_trial` counts the completed attempts at each trial, valid or not.
    `valid_trial_keys` holds the trials that have a valid result.
    """

    spec: TargetSpec
    metadata: dict[str, Any]
    has_sweep_results: bool = False
    attempt_count_by_trial: dict[TrialKey, int] = field(default_factory=dict)
    valid_trial_keys: set[TrialKey] = field(default_factory=set)
    last_trial_number: int = 0
    trials: list[TrialResult] = field(default_factory=list)

    def record_attempt(self, trial: TrialResult) -> None:
        """Count a completed attempt at a trial, and mark the trial done if valid."""
        self.trials.append(trial)
        key = (trial.load_name, trial.repetition)
        self.attempt_count_by_trial[key] = self.attempt_count_by_trial.get(key, 0) + 1
        if trial.is_valid:
            self.valid_trial_keys.add(key)

    @property
    def has_worked(self) -> bool:
        """True if the target has completed a trial or a load of its sweep."""
        return bool(self.attempt_count_by_trial or self.has_sweep_results)

    @property
    def is_abandoned(self) -> bool:
        """True if no more trials of this target are attempted in this run."""
        return self.metadata.get("missing") is not None


def read_target_progress(
    folder: RunFolder, spec: TargetSpec, scenario: Scenario
) -> TargetProgress:
    """Read a target's state from the run's folder. Partial trials do not count."""
    path = folder.target_folder(spec.name) / "target.json"
    metadata = read_target_record(folder, spec.name) if path.exists() else {}
    metadata = {
        "name": spec.name,
        "text": spec.redacted_text,
        "descriptor": None,
        **metadata,
    }
    # Clear earlier failures, so that a resumed run retries a target that did not start.
    state = TargetProgress(spec, {**metadata, "missing": None, "failures": []})
    _rename_interrupted_folders(folder, spec.name)
    result = analyse_target(folder, spec.name, scenario)
    state.has_sweep_results = result.has_sweep
    for trial in result.trials:
        if trial.interrupted_at_s is None:
            state.record_attempt(trial)
    folders = folder.numbered_folders(spec.name, TRIAL_FOLDER_PREFIX)
    state.last_trial_number = max((number for number, _ in folders), default=0)
    return state


def _rename_interrupted_folders(folder: RunFolder, target: str) -> None:
    """Add the prefix "interrupted-" to the folders of measurements that were
    interrupted before they produced usable data.
    """
    usable_folders = {path for _, path in folder.interrupted_trials(target)}
    for prefix in (TRIAL_FOLDER_PREFIX, SWEEP_PROBE_FOLDER_PREFIX):
        usable_folders.update(
            path for _, path in folder.finished_measurement_folders(target, prefix)
        )
        for _, path in folder.numbered_folders(target, prefix):
            if path not in usable_folders:
                rename_folder_as_interrupted(path)


def rename_folder_as_interrupted(path: Path) -> None:
    """Set a measurement's folder aside, so that the analysis ignores it."""
    new_path = path.with_name(f"interrupted-{path.name}")
    shutil.rmtree(new_path, ignore_errors=True)
    rename_durably(path, new_path)


def save_target_progress(folder: RunFolder, state: TargetProgress) -> None:
    """Write the target's state to its target.json file."""
    write_json(folder.target_folder(state.spec.name) / "target.json", state.metadata)


def resume_hint(run: Path) -> str:
    """Return a hint with the command that resumes a run."""
    manifest = {}
    with suppress(BenchError):  # The hint is still useful without the manifest.
        manifest = read_json(run / MANIFEST_FILE)
    generators = manifest.get("generators")
    flags = {
        REMOTE_WORKERS_LABEL: " --workers ADDRESS",
        CLUSTER_WORKERS_LABEL: " --cluster ADDRESS",
    }
    flag = flags.get(generators["where"], "") if generators else ""
    if any(f.get("inject") for f in manifest.get("scenario", {}).get("faults", ())):
        flag += " --scenario FILE"
    if manifest.get("service_sha256"):
        flag += " --service COMMAND"
    if manifest.get("variants_sha256"):
        flag += " --variant NAME=VALUE ..."
    return f"Resume with: chandlery compare --resume {quote(str(run))}{flag}"


class RunProgress:
    """The state of a run that outlasts an interruption: its manifest, its load, and the
    progress of each target. `scenario` is the one that is run, after any load fit.
    """

    def __init__(
        self,
        scenario: Scenario,
        specs: Sequence[TargetSpec],
        folder: RunFolder,
        manifest: dict[str, Any],
    ) -> None:
        self.folder = folder
        self.manifest = manifest
        self.seed = int(manifest["seed"])
        self.load_fit: LoadFit | None = from_json_data(
            LoadFit | None, manifest.get(LOAD_FIT_KEY)
        )
        self.scenario = apply_load_fit(scenario, self.load_fit)
        self._began_at_s = time.monotonic() - float(manifest["spent_s"])
        self.targets = {
            spec.name: read_target_progress(folder, spec, self.scenario)
            for spec in specs
        }

    @property
    def elapsed_s(self) -> float:
        """The seconds of the time budget that are used, also before a resume."""
        return time.monotonic() - self._began_at_s

    def exclude_from_budget(self, seconds: float) -> None:
        """Stop counting some of the elapsed time."""
        self._began_at_s += seconds

    def save_manifest(self) -> None:
        """Update the elapsed time in the run's manifest, and write the manifest."""
        self.manifest["ended_at"] = time.time()
        self.manifest["spent_s"] = self.elapsed_s
        write_json(self.folder.path / MANIFEST_FILE, self.manifest)

    def save_load_fit(self, fit: LoadFit) -> None:
        """Store the load that has been chosen, and apply it to `scenario`."""
        self.load_fit = fit
        self.manifest[LOAD_FIT_KEY] = to_json_data(fit)
        self.save_manifest()
        self.scenario = apply_load_fit(self.scenario, fit)
