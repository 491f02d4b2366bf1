"""Writes and reads the results of a published run, which has no samples.

    result = read_run(RunFolder.open(path))  # from the samples, if the folder has them

A published page is computed from the manifest.json, scenario.toml and results.json in
its folder. Older published runs have only figures.json, with each trial's medians and
the load sweep. Their results have `has_only_medians` set.
"""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import orjson

from chandlery.bench.analysis.comparing.statistics import (
    QUANTILES,
    LatencyHistogram,
    summarize_latency,
)
from chandlery.bench.analysis.costs.demand import COST_FILE
from chandlery.bench.analysis.costs.resources import (
    BaselineResourceUsage,
    ComponentResourceUsage,
)
from chandlery.bench.analysis.judging.validity import MachineLoad, ValidityCheck
from chandlery.bench.analysis.latency.objective import (
    SloVerdict,
    SuccessAndLatencyStats,
)
from chandlery.bench.analysis.run import (
    RunResult,
    TargetResult,
    analyse_run,
    read_manifest_and_scenario,
)
from chandlery.bench.analysis.throughput.sweep import (
    ProbeResult,
    knee_sessions_per_s,
)
from chandlery.bench.analysis.trial import OperationResult, TrialResult
from chandlery.bench.results.folder import (
    MANIFEST_FILE,
    RunFolder,
    from_json_data,
    read_json,
    to_json_data,
    write_json,
)
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.scenario import (
    ServiceLevelObjective,
)
from chandlery.bench.workload.shop import SHOP_WORKLOAD
from chandlery.common.durable_files import make_folder, write_durably

RESULTS_FILE = "results.json"
FIGURES_FILE = "figures.json"
PUBLISHED_METADATA_KEYS = (
    "reads",
    "links",
    "provisioning",
    "generator_scheduling",
    "generators",
    "interrupted_s",
    "sessions_per_s",
    "detection",
    "timeouts",
    "notices",
    "server_cores",
    "of_peak",
)
"""The keys of a trial's `raw_metadata` that are kept when a run is published."""
TRIAL_KEYS_WITHOUT_TIME_SERIES = ("workload", "operations", "facts")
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
    data = {"schema": 6, "targets": _strip_time_series(to_json_data(targets))}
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
    slim.update((name, []) for name in ("curve", "final_s") if name in slim)
    if "windows" in slim:
        slim["windows"] = slim["windows"][-1:]
    if "operations" in data:  # Its keys are the user's names, and may be any of these.
        operations = data["operations"].items()
        slim["operations"] = {
            name: _strip_time_series(result) for name, result in operations
        }
    if "facts" in data:
        slim["facts"] = {
            n: data["facts"][n] for n in PUBLISHED_METADATA_KEYS if n in data["facts"]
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
    if (path / RESULTS_FILE).is_file():
        targets = from_json_data(
            list[TargetResult], read_json(path / RESULTS_FILE)["targets"]
        )
        targets = [
            _attach_workload_to_trials(target, scenario.workload) for target in targets
        ]
        return RunResult(
            path, manifest, scenario, [*map(_recompute_max_sustained_rate, targets)]
        )
    targets = [
        _recompute_max_sustained_rate(
            _target_from_figures_json(target, scenario.objective)
        )
        for target in read_json(path / FIGURES_FILE)["targets"]
    ]
    return RunResult(path, manifest, scenario, targets, has_only_medians=True)


def _attach_workload_to_trials(
    target: TargetResult, workload: WorkloadProfile
) -> TargetResult:
    trials = [replace(trial, workload=workload) for trial in target.trials]
    return replace(target, trials=trials)


def _recompute_max_sustained_rate(target: TargetResult) -> TargetResult:
    """Recompute the maximum sustained rate in a target's published results.

    A rate counts as sustained only if most of its measurements passed. Results
    published by earlier releases accepted a rate after a single pass.
    """
    if target.sweep_audits:
        return target
    knee = knee_sessions_per_s(target.probes)
    return replace(target, max_sustained_sessions_per_s=knee)


def _target_from_figures_json(
    figures: dict[str, Any], objective: ServiceLevelObjective
) -> TargetResult:
    """Rebuild a target's results from figures.json. In that file, each metric has a
    list with one value per valid trial, in trial order.
    """
    last_index: dict[str, int] = {}
    trials = []
    for trial in figures["trials"]:
        if trial["valid"]:
            index = last_index[trial["load"]] = last_index.get(trial["load"], -1) + 1
            values = {
                name: metric["values"][index]
                for name, metric in figures["medians"][trial["load"]].items()
                if index < len(metric["values"])
            }
            trials.append(_trial_from_figures_json(trial, values, objective))
    return TargetResult(
        figures["name"],
        None,
        figures["missing"],
        figures["start_s"],
        trials,
        [
            _probe_from_figures_json(number, probe)
            for number, probe in enumerate(figures["probes"], 1)
        ],
        figures["knee_sessions_per_s"],
    )


def _trial_from_figures_json(
    trial: dict[str, Any], values: dict[str, float], objective: ServiceLevelObjective
) -> TrialResult:
    """Rebuild a trial from its published values, leaving the other fields empty.

    The SLO counts as missed if the published latency is too high. Otherwise the SLO
    verdict is unknown, because the success rate was not published.
    """
    order_latencies = {
        q: values.get(f"order_latency_ms_p{q * 100:g}") for q in QUANTILES
    }
    read_latencies = {
        q: values.get(f"browse_latency_ms_p{q * 100:g}") for q in QUANTILES
    }
    latency_ms = order_latencies.get(objective.order_quantile)
    is_late = latency_ms is not None and latency_ms > objective.order_latency_ms
    empty = SuccessAndLatencyStats(0, 0, None)
    reason = "too many orders waited too long" if is_late else "only medians were kept"
    cpu_ms = values.get("cpu_ms_per_order")
    component = ComponentResourceUsage(
        "all", "", (cpu_ms or 0.0) / 1000, 0, 0, cpu_ms, None
    )
    return TrialResult(
        number=trial["trial"],
        seed=trial["seed"],
        load_name=trial["load"],
        repetition=trial["repetition"],
        validity_checks=[],
        session_count=0,
        offered_orders_per_s=0.0,
        goodput_orders_per_s=values["goodput_orders_per_s"],
        operations={
            name: _operation_from_figures_json(name, latencies)
            for names, latencies in (
                (SHOP_WORKLOAD.counted, order_latencies),
                ([SHOP_WORKLOAD.main_read], read_latencies),
            )
            for name in names
        },
        buyer_session_result=_operation_from_figures_json("journey", {}),
        operation_success_rate=0.0,
        resource_usage=None
        if cpu_ms is None
        else BaselineResourceUsage(0.0, 1, (component,)),
        faults=[],
        order_verdict=None,
        correctness_checks=[],
        completed_orders_by_second=[],
        order_latency_samples=[],
        load_duration_s=0.0,
        peak_requests_per_s=0.0,
        block_statistics=None,
        machine_load=MachineLoad(None, None, None, ()),
        raw_metadata={},
        slo_verdict=SloVerdict(False if is_late else None, empty, empty, (reason,)),
        failure_counts=[],
    )


def _operation_from_figures_json(
    name: str, latencies_ms: dict[float, float | None]
) -> OperationResult:
    empty = summarize_latency(LatencyHistogram())
    latency = replace(empty, quantiles_ms={**empty.quantiles_ms, **latencies_ms})
    return OperationResult(
        name, 0, 0, 0, 0, 0, latency, empty, None, LatencyHistogram()
    )


def _probe_from_figures_json(number: int, probe: dict[str, Any]) -> ProbeResult:
    """Rebuild one fixed-rate measurement from figures.json.

    That file does not say which validity check an invalid measurement failed. Such a
    measurement therefore gets a placeholder for the failed check.
    """
    failed = [] if probe["valid"] else [ValidityCheck("generator", 1.0, 0.0, "")]
    return ProbeResult(
        number=number,
        sessions_per_s=probe["sessions_per_s"],
        offered_orders_per_s=probe["offered_orders_per_s"],
        goodput_orders_per_s=probe["goodput_orders_per_s"],
        order_p50_ms=None,
        latency_at_slo_quantile_ms=probe["order_quantile_ms"],
        backlog_in_first_third=0.0,
        min_backlog_in_last_third=0.0,
        aborted_at_s=None,
        validity_checks=failed,
        reasons_not_sustained=probe["reasons"],
    )


def publish_data(
    result: RunResult, figures: dict[str, Any] | None, folder: Path
) -> None:
    """Write the data files from which a published page is computed. If the run was
    already published elsewhere, its results are copied instead of recomputed.
    """
    make_folder(folder)
    had_page = is_published(folder)
    if folder.resolve() != result.folder.resolve():
        for name in (
            MANIFEST_FILE,
            "scenario.toml",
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
    if figures is not None:
        write_json(folder / FIGURES_FILE, figures)
    if folder.resolve() != result.folder.resolve():
        _hide_workload_directory(folder, result.workload.file)


def _hide_workload_directory(folder: Path, file: str) -> None:
    """Shorten the workload's path in the published data files to the file's name."""
    if not file:
        return
    for name in (MANIFEST_FILE, "scenario.toml", FIGURES_FILE, RESULTS_FILE):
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
