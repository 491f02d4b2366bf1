"""Writes and reads the results of a published run, which has no samples.

    result = read_run(RunFolder.open(path))  # from the samples, if the folder has them

A published page is computed from the manifest.json, scenario.toml and results.json in
its folder.
"""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import orjson

from chandlery.bench.analysis.costs.demand import COST_FILE
from chandlery.bench.analysis.run import (
    RunResult,
    TargetResult,
    analyse_run,
    read_manifest_and_scenario,
)
from chandlery.bench.results.folder import (
    FIGURES_FILE,
    MANIFEST_FILE,
    RESULTS_FILE,
    SCENARIO_FILE,
    RunFolder,
    convert_json_or_raise,
    to_json_data,
    write_json,
)
from chandlery.bench.results.upgrade import (
    RESULTS,
    keep_original_figures,
    read_published_results,
)
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.common.durable_files import make_folder, write_durably

PUBLISHED_METADATA_KEYS = (
    "reads",
    "links",
    "provisioning",
    "generator_scheduling",
    "generators",
    "interrupted_s",
    "sessions_per_s",
    "timeouts",
    "notices",
    "server_cores",
    "of_peak",
)
"""The keys of a trial's `raw_metadata` that are kept when a run is published."""
TIME_SERIES_KEYS = ("percentile_curve", "block_arrival_times_s")
TRIAL_KEYS_WITHOUT_TIME_SERIES = ("workload", "operations", "raw_metadata")
"""The keys of a trial whose values are not searched for time series."""


def save_results(result: RunResult, folder: Path) -> None:
    """Write results.json. To keep it small, time series are left out, except for the
    throughput in trials with faults.
    """
    targets = [
        replace(
            target,
            trials=[
                replace(
                    trial,
                    order_latency_samples=[],
                    completed_orders_by_second=trial.completed_orders_by_second
                    if trial.faults
                    else [],
                )
                for trial in target.trials
            ],
        )
        for target in result.targets
    ]
    data = {**RESULTS.header, "targets": _strip_time_series(to_json_data(targets))}
    write_durably(folder / RESULTS_FILE, orjson.dumps(data) + b"\n")


def _strip_time_series(data: Any) -> Any:
    """Remove the time series, and the workload, which the manifest describes."""
    if isinstance(data, list):
        return [_strip_time_series(item) for item in data]
    if not isinstance(data, dict):
        return data
    slim = {
        name: _strip_time_series(v)
        for name, v in data.items()
        if name not in TRIAL_KEYS_WITHOUT_TIME_SERIES
    }
    slim.update((name, []) for name in TIME_SERIES_KEYS if name in slim)
    if "windows" in slim:
        slim["windows"] = slim["windows"][-1:]
    if "operations" in data:  # Its keys are the user's names, and may be any of these.
        operations = data["operations"].items()
        slim["operations"] = {
            name: _strip_time_series(result) for name, result in operations
        }
    if "raw_metadata" in data:
        slim["raw_metadata"] = {
            n: data["raw_metadata"][n]
            for n in PUBLISHED_METADATA_KEYS
            if n in data["raw_metadata"]
        }
    return slim


def is_published(path: Path) -> bool:
    """Return whether a folder holds a run's results without its samples."""
    return (path / FIGURES_FILE).is_file() and not (path / "targets").is_dir()


def read_run(folder: RunFolder) -> RunResult:
    """Return the results of a run, from its samples or its published files."""
    path = folder.path
    if not is_published(path):
        return analyse_run(folder)
    manifest, scenario = read_manifest_and_scenario(path)
    stored = read_published_results(path, scenario.objective).get("targets")
    problem = f"{path} does not hold {RESULTS.description}"
    targets = convert_json_or_raise(stored, list[TargetResult], problem)
    targets = [_attach_workload_to_trials(one, scenario.workload) for one in targets]
    return RunResult(path, manifest, scenario, targets)


def _attach_workload_to_trials(
    target: TargetResult, workload: WorkloadProfile
) -> TargetResult:
    trials = [replace(trial, workload=workload) for trial in target.trials]
    return replace(target, trials=trials)


def publish_data(result: RunResult, figures: dict[str, Any], folder: Path) -> None:
    """Write the data files from which a published page is computed. If the run was
    already published elsewhere, its results are copied instead of recomputed.
    """
    make_folder(folder)
    had_page = is_published(folder)
    if folder.resolve() != result.folder.resolve():
        for name in (
            MANIFEST_FILE,
            SCENARIO_FILE,
            FIGURES_FILE,
            RESULTS_FILE,
            COST_FILE,
        ):
            # Delete the file that an earlier publication left here. The new run may not
            # overwrite it, and the old file would then look like part of the new run.
            if had_page:
                (folder / name).unlink(missing_ok=True)
            if (result.folder / name).is_file():
                write_durably(folder / name, (result.folder / name).read_bytes())
    if not is_published(result.folder):
        save_results(result, folder)
    elif not (folder / RESULTS_FILE).is_file():
        keep_original_figures(folder)
        save_results(result, folder)
    write_json(folder / FIGURES_FILE, figures)
    if folder.resolve() != result.folder.resolve():
        _hide_workload_directory(folder, result.workload.file)


def _hide_workload_directory(folder: Path, file: str) -> None:
    """Shorten the workload's path in the published data files to the file's name."""
    if not file:
        return
    for name in (MANIFEST_FILE, SCENARIO_FILE, FIGURES_FILE, RESULTS_FILE):
        if not (folder / name).is_file():
            continue
        text = (folder / name).read_text(encoding="utf-8")
        for is_ascii in (True, False):
            old, new = (
                json.dumps(path, ensure_ascii=is_ascii)[1:-1]
                for path in (file, Path(file).name)
            )
            text = text.replace(old, new)
        write_durably(folder / name, text)
