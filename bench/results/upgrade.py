"""Reads the files of a run, and upgrades those that earlier releases stored.

    manifest = MANIFEST.read(run / MANIFEST_FILE)
    write_json(path, {**COSTS.header, "targets": targets})

No other module knows an earlier format. An upgrade happens in memory, and what a
release did not measure stays unknown. To change a format, add a step under the next
version number. A run's scenario.toml, target.json, trial.json and events have no
number, because a resumed run mixes releases. They are recognized by what they lack.
"""

import json
import re
import tomllib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from hashlib import shake_128
from pathlib import Path
from typing import Any

from chandlery.bench.errors import BenchError, read_errors_as_bench_errors
from chandlery.bench.results.folder import (
    FIGURES_FILE,
    HISTORY_FILE,
    RESULTS_FILE,
    SCENARIO_FILE,
    SWEEP_PROBE_FOLDER_PREFIX,
    TRIAL_FILE,
    TRIAL_FOLDER_PREFIX,
    RunFolder,
    iterate_complete_lines,
    read_json,
    to_json_data,
)
from chandlery.bench.results.records import parse_detection_timeouts
from chandlery.bench.workload.reading import parse_scenario
from chandlery.bench.workload.scenario import (
    Fault,
    ServiceLevelObjective,
    faults_for_target,
)
from chandlery.bench.workload.shop import (
    ADDRESS_CHANGE_OPERATION,
    SHOP_WORKLOAD,
    address_written_by_step,
)
from chandlery.common.commands import ExitCode
from chandlery.common.documents import parse_toml, read_text
from chandlery.common.durable_files import write_durably
from chandlery.common.ethereum.keccak import keccak256
from chandlery.common.redaction import format_redacted_error

type Document = dict[str, Any]
RENAMED_KEYS_PATH = Path(__file__).with_name("renamed_keys.toml")
ORIGINAL_FIGURES_FILE = "original-figures.json"
MEDIANS_ONLY_REASON = "only medians were kept"
DATA_RESTORING_STEP_PATTERN = re.compile("restored the backup|rewrote|took the shop")
"""Finds the steps that were stored without the flag `restored_data`."""
REPLICA_BLOCK_PATTERN = re.compile(r"at block (\d+) (0x\w+)")


@dataclass(frozen=True, slots=True)
class StoredFormat:
    """A kind of JSON file. A file without a version number has version 1."""

    description: str
    version_key: str
    steps: Mapping[int, Callable[[Document, Path], None]]
    """The step that brings a document, read from a path, to each version."""

    @property
    def version(self) -> int:
        """Today's version."""
        return max(self.steps)

    @property
    def header(self) -> Document:
        """The entry with which a new file states its version."""
        return {self.version_key: self.version}

    def read(self, path: Path) -> Document:
        """Return a file's content in today's format. Raises BenchError."""
        document = read_json(path)
        try:
            return self.upgrade(document, path)
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            raise BenchError(
                f"{path} is not {self.description}: {format_redacted_error(error)}",
                ExitCode.STORAGE_ERROR,
            ) from None

    def upgrade(self, document: Document, path: Path) -> Document:
        """Bring a document to today's version, or raise BenchError if it is newer."""
        stored_version = document.get(self.version_key, 1)
        if stored_version > self.version:
            raise BenchError(
                f"{path} has format {stored_version}, but this chandlery reads only up "
                f"to {self.version}; a newer chandlery wrote it, so use that version",
                ExitCode.STORAGE_ERROR,
            )
        for version, step in self.steps.items():
            if stored_version < version:
                step(document, path)
        return document | self.header


@cache
def _renamed_keys() -> Document:
    return tomllib.loads(RENAMED_KEYS_PATH.read_text(encoding="utf-8"))


def _rename_keys(record: Any, kind: str) -> None:
    """Rename the keys of a record, or of a list of records, and of those within it."""
    if isinstance(record, list):
        for item in record:
            _rename_keys(item, kind)
        return
    for key, change in _renamed_keys()[kind].items():
        if record is None or key not in record:
            continue
        value = record[change.get("name", key)] = record.pop(key)
        if "kind" in change:
            _rename_keys(value, change["kind"])
        if "kind_of_values" in change:
            _rename_keys([*value.values()], change["kind_of_values"])


# The manifest and the scenario


def _record_whether_run_finished(manifest: Document, path: Path) -> None:
    """An interruption left no sign but a target's unfinished last trial."""
    run = RunFolder(path.parent)
    if (run.path / RESULTS_FILE).is_file():
        trials = _trials(RESULTS.read(run.path / RESULTS_FILE))
        is_interrupted = any("interrupted_s" in t["raw_metadata"] for t in trials)
    else:
        is_interrupted = any(
            (number, folder) == run.numbered_folders(target, TRIAL_FOLDER_PREFIX)[-1]
            for target in manifest.get("targets", ())
            for number, folder in run.interrupted_trials(target)
        )
    manifest.setdefault("is_finished", not is_interrupted)


def _complete_manifest_scenario(manifest: Document, path: Path) -> None:
    if "scenario_source" in manifest:
        source = manifest["scenario_source"]
        manifest["scenario_source"] = _complete_scenario(source, str(path))


def _complete_scenario(text: str, where: str) -> str:
    """A scenario that does not state them ran with aiohttp and without retry jitter."""
    with read_errors_as_bench_errors(ExitCode.STORAGE_ERROR):
        tables = parse_toml(text, where)
    retry = tables.get("retry")
    lacks_jitter = isinstance(retry, dict) and "jitter" not in retry
    if "client" in tables and not lacks_jitter:
        return text
    import tomlkit

    document: Any = tomlkit.parse(text)  # It keeps the comments.
    document.setdefault("client", "aiohttp")
    if lacks_jitter:
        document["retry"]["jitter"] = 0.0
    return tomlkit.dumps(document)


def read_scenario_text(run: Path) -> str:
    """Return the text of a run's scenario. Raises BenchError."""
    with read_errors_as_bench_errors(ExitCode.STORAGE_ERROR):
        text = read_text(run / SCENARIO_FILE)
    return _complete_scenario(text, SCENARIO_FILE)


MANIFEST = StoredFormat(
    "a run's manifest",
    "schema",
    {
        2: _record_whether_run_finished,
        4: _complete_manifest_scenario,
        5: lambda *_: None,
    },
)
"""Version 5 adds `not_run`, roles, and trials with a phase for the repair."""


# Targets and trials


def _read_object(path: Path) -> Document:
    document = read_json(path)
    if not isinstance(document, dict):
        raise BenchError(f"{path} is not a JSON object", ExitCode.STORAGE_ERROR)
    return document


def read_target_record(run: RunFolder, name: str) -> Document:
    """Return a target's target.json. Raises BenchError."""
    record = _read_object(run.path / "targets" / name / "target.json")
    loads = run.numbered_folders(name, SWEEP_PROBE_FOLDER_PREFIX)
    if loads and "is_sweep_finished" not in record:
        _, last_load = loads[-1]  # An error or an interruption left it unfinished.
        record["is_sweep_finished"] = (last_load / TRIAL_FILE).is_file()
    return record


def read_trial_record(path: Path) -> Document:
    """Return the trial.json or started.json of a trial or sweep. Raises BenchError."""
    record = _read_object(path)
    _parse_timeouts(record)
    if path.parent.name.startswith(SWEEP_PROBE_FOLDER_PREFIX):
        record.setdefault("has_audit", not _is_search_probe(record))
    return record


def _parse_timeouts(record: Document) -> None:
    if record.get("detection") and not record.get("timeouts"):
        record["timeouts"] = to_json_data(parse_detection_timeouts(record["detection"]))


def complete_events(events: list[Document], faults: Sequence[Fault]) -> list[Document]:
    """Return a trial's events with the beginning of each repair. `faults` are those of
    the trial's scenario.
    """
    if any(event["event"] == "observed" for event in events):
        return events
    completed = []
    asked_ns = {}
    for event in events:
        fault = event["component"], event["fault"]
        if event["event"] == "asked":
            asked_ns[fault] = event["at_ns"]
        elif event["event"] == "running" and fault in asked_ns:
            running_s = (event["at_ns"] - asked_ns[fault]) / 1e9
            delay_s = _repair_delay_s(faults, event["fault"], running_s)
            at_ns = asked_ns[fault] + int(delay_s * 1e9)
            completed.append(event | {"event": "observed", "at_ns": at_ns})
        restores = DATA_RESTORING_STEP_PATTERN.search(event.get("steps", ""))
        completed.append(event | {"restored_data": True} if restores else event)
    return completed


def _repair_delay_s(faults: Sequence[Fault], kind: str, running_s: float) -> float:
    """A repair began after the fault's `duration_s`. Among several, the shortest one
    credits the target with the least.
    """
    durations_s = (fault.duration_s for fault in faults if fault.kind == kind)
    return min([*filter(None, durations_s), running_s])


def _is_search_probe(record: Document) -> bool:
    """Before sweeps counted a peak, they searched for the knee at fixed rates."""
    return record.get("closed_loop") is None and record.get("peak_fraction") is None


def sweep_load_folders(run: RunFolder, name: str) -> list[tuple[int, Path]]:
    """Return the numbers and folders of the completed loads of a target's sweep. A
    resumed run starts over if its sweep was a search, whose probes are then left out.
    """
    loads = run.finished_measurement_folders(name, SWEEP_PROBE_FOLDER_PREFIX)
    records = {path: _read_object(path / TRIAL_FILE) for _, path in loads}
    if not any(record.get("closed_loop") for record in records.values()):
        return loads
    return [(n, path) for n, path in loads if not _is_search_probe(records[path])]


def _complete_audit(audit: Document, path: Path) -> None:
    """The digests are of addresses that lacked an envelope's first two bytes."""
    _rename_keys(audit, "audit_snapshot")
    if not audit.get("addresses"):
        return
    new_digests = {}
    for line in iterate_complete_lines(path.with_name(HISTORY_FILE)):
        if ADDRESS_CHANGE_OPERATION.encode() in line:
            change = json.loads(line)
            session, step = change["session"], change["step"]
            new = address_written_by_step(session, step)
            old = shake_128(f"address/{session}/{step + 1}".encode()).digest(len(new))
            new_digests[keccak256(old).hex()] = keccak256(new).hex()
    for address in audit["addresses"]:
        address["digest"] = new_digests.get(address["digest"], address["digest"])


AUDIT = StoredFormat("an audit", "format", {5: _complete_audit})


# Published results


def _trials(results: Document) -> Iterator[Document]:
    return (trial for target in results["targets"] for trial in target["trials"])


def _complete_results(results: Document, _: Path) -> None:
    _rename_keys(results, "results_file")
    for trial in _trials(results):
        _parse_timeouts(trial["raw_metadata"])
        summaries = (
            trial["buyer_session_result"],
            trial.get("combined_operations_result"),
        )
        for operation in filter(None, (*trial["operations"].values(), *summaries)):
            if operation.get("error_count") is None:  # Take the lowest possible count.
                unsuccessful = operation["count"] - operation["success_count"]
                operation["error_count"] = max(operation["retried_count"], unsuccessful)
        for impact in filter(None, (fault.get("impact") for fault in trial["faults"])):
            if impact.get("periods_outside_slo_s") is None:  # Only one was kept.
                start_s = impact["fault_injected_at_s"]
                whole = [start_s, impact["last_affected_at_s"] or start_s]
                longest = impact.get("longest_disruption_period_s")
                impact["periods_outside_slo_s"] = [longest or whole]


def _add_repairs_to_results(results: Document, path: Path) -> None:
    """The benchmark repaired while it observed, and only the scenario says when."""
    scenario = parse_scenario(read_scenario_text(path.parent), SCENARIO_FILE)
    for target in results["targets"]:
        for trial in target["trials"]:
            name = trial["load_name"]
            own_name = name if name in scenario.fault_trial_names else ""
            planned = faults_for_target(scenario, target["name"], own_name)
            for fault in trial["faults"]:
                _complete_fault(fault, trial, planned)
            if verdict := trial["order_verdict"]:
                details = " ".join(c["detail"] for c in trial["correctness_checks"])
                blocks = {*REPLICA_BLOCK_PATTERN.findall(details)}
                verdict["has_forked"] = len(blocks) > len(dict(blocks)) or bool(
                    verdict.get("conflicting_block_count")
                )


def _complete_fault(fault: Document, trial: Document, planned: Sequence[Fault]) -> None:
    fault |= fault.pop("disaster", None) or {}
    steps = fault.get("operator_steps", "")
    fault["has_restored_data"] = bool(DATA_RESTORING_STEP_PATTERN.search(steps))
    if not (impact := fault.get("impact")):
        return
    at_s = impact["fault_injected_at_s"]
    impacts = filter(None, (other.get("impact") for other in trial["faults"]))
    faults_s = (other["fault_injected_at_s"] for other in impacts)
    later_s = (other_s for other_s in faults_s if other_s > at_s)
    impact["observed_until_s"] = min(later_s, default=trial["load_duration_s"])
    if (running_s := fault["running_again_at_s"]) is not None:
        asked_s = fault["injected_at_s"]
        delay_s = _repair_delay_s(planned, fault["kind"], running_s - asked_s)
        fault["repair_began_at_s"] = asked_s + delay_s


RESULTS = StoredFormat(
    "a run's results", "schema", {7: _complete_results, 8: _add_repairs_to_results}
)


def read_published_results(folder: Path, slo: ServiceLevelObjective) -> Document:
    """Return the results.json of a published run. Raises BenchError.

    The first releases published only figures.json, with the medians of each valid trial
    and the load sweep. Everything else about such a run is unknown.
    """
    if (folder / RESULTS_FILE).is_file():
        return RESULTS.read(folder / RESULTS_FILE)

    def convert(figures: Document, _: Path) -> None:
        figures["targets"] = [_target_of_medians(t, slo) for t in figures["targets"]]

    medians = StoredFormat(RESULTS.description, "schema", {RESULTS.version: convert})
    return medians.read(folder / FIGURES_FILE)


def keep_original_figures(folder: Path) -> None:
    """Copy the figures.json of a page without results.json, before it is replaced."""
    write_durably(folder / ORIGINAL_FIGURES_FILE, (folder / FIGURES_FILE).read_bytes())


def _target_of_medians(figures: Document, slo: ServiceLevelObjective) -> Document:
    trials = []
    earlier_trials = Counter[str]()
    for trial in filter(lambda trial: trial["valid"], figures["trials"]):
        index = earlier_trials[trial["load"]]
        earlier_trials[trial["load"]] += 1
        values = {
            name: metric["values"][index]
            for name, metric in figures["medians"][trial["load"]].items()
            if index < len(metric["values"])
        }
        trials.append(_trial_of_medians(trial, values, slo))
    return {
        "name": figures["name"],
        "descriptor": None,
        "failure_reason": figures["missing"],
        "startup_duration_s": figures["start_s"],
        "trials": trials,
        "probes": [_probe_of_medians(*p) for p in enumerate(figures["probes"], 1)],
    }


def _trial_of_medians(
    trial: Document, values: Mapping[str, float], slo: ServiceLevelObjective
) -> Document:
    """Without a success rate, the SLO is either missed by its latency, or undecided."""
    latency_ms = values.get(f"order_latency_ms_p{slo.order_quantile * 100:g}")
    is_late = latency_ms is not None and latency_ms > slo.order_latency_ms
    no_stats = {"count": 0, "success_count": 0, "latency_at_slo_quantile_ms": None}
    (order,), read = SHOP_WORKLOAD.counted, SHOP_WORKLOAD.main_read
    not_audited = f"not audited: {MEDIANS_ONLY_REASON}"
    return {
        "number": trial["trial"],
        "seed": trial["seed"],
        "load_name": trial["load"],
        "repetition": trial["repetition"],
        "goodput_orders_per_s": values["goodput_orders_per_s"],
        "operations": {
            order: _operation_of_medians(order, values, "order"),
            read: _operation_of_medians(read, values, read),
        },
        "buyer_session_result": _operation_of_medians("journey", {}, ""),
        "resource_usage": _usage_of_medians(values.get("cpu_ms_per_order")),
        "slo_verdict": {
            "is_met": False if is_late else None,
            "order_stats": no_stats,
            "session_stats": no_stats,
            "reasons_not_met": [
                "too many orders waited too long" if is_late else MEDIANS_ONLY_REASON
            ],
        },
        "correctness_checks": [
            {"name": "audit", "passed": None, "detail": not_audited}
        ],
        "machine_load": {
            "total_cores": None,
            "cores_used_by_target": None,
            "cores_used_by_other_programs": None,
            "failed_load_generator_checks": [],
        },
        "raw_metadata": {},
        **dict.fromkeys(("order_verdict", "block_statistics")),
        **dict.fromkeys(("offered_orders_per_s", "load_duration_s"), 0),
        **dict.fromkeys(("operation_success_rate", "peak_requests_per_s"), 0),
        **dict.fromkeys(("validity_checks", "faults", "failure_counts"), ()),
        **dict.fromkeys(("completed_orders_by_second", "order_latency_samples"), ()),
    }


def _operation_of_medians(
    name: str, values: Mapping[str, float], prefix: str
) -> Document:
    def summary(values: Mapping[str, float]) -> Document:
        quantiles_ms = {
            quantile: values.get(f"{prefix}_latency_ms_p{quantile * 100:g}")
            for quantile in (0.5, 0.9, 0.95, 0.99, 0.999)
        }
        unmeasured = dict.fromkeys(("mean_ms", "max_ms"), 0)
        return {
            "count": 0,
            "quantiles_ms": quantiles_ms,
            "percentile_curve": [],
            **unmeasured,
        }

    counts = ("success", "failure", "unknown_outcome", "retried", "error")
    return {
        "operation": name,
        "count": 0,
        **{f"{outcome}_count": 0 for outcome in counts},
        "latency": summary(values),
        "service_time": summary({}),
        "latency_until_accepted": None,
        "latency_histogram": None,
    }


def _usage_of_medians(cpu_ms_per_order: float | None) -> Document | None:
    if cpu_ms_per_order is None:
        return None
    component = {
        "name": "all",
        "role": "",
        "cpu_s": cpu_ms_per_order / 1000,
        "cpu_ms_per_order": cpu_ms_per_order,
        "rss_bytes": 0,
        **dict.fromkeys(("written_bytes", "written_bytes_per_order")),
    }
    return {"duration_s": 0.0, "order_count": 1, "components": [component]}


def _probe_of_medians(number: int, probe: Document) -> Document:
    """The figures do not say which validity check an invalid probe failed."""
    failed = {
        "name": "generator",
        "measured_value": 1,
        "max_allowed_value": 0,
        "unit": "",
    }
    rates = ("sessions_per_s", "offered_orders_per_s", "goodput_orders_per_s")
    return {
        "number": number,
        **{name: probe[name] for name in rates},
        "latency_at_slo_quantile_ms": probe["order_quantile_ms"],
        "validity_checks": [] if probe["valid"] else [failed],
        "reasons_not_sustained": probe["reasons"],
        **dict.fromkeys(("order_p50_ms", "aborted_at_s")),
        **dict.fromkeys(("backlog_in_first_third", "min_backlog_in_last_third"), 0),
    }


# The results of `bench spof`, `bench cost` and the check


def _complete_matrices(document: Document, _: Path) -> None:
    """Where the longest stall is missing, `outage_s` was defined as that stall."""
    _rename_keys(document, "spof_file")
    for matrix in document["targets"]:
        for fault in matrix["fault_results"]:
            for verdict in fault.get("verdicts_by_operation", {}).values():
                if verdict.get("longest_stall_s") is None:
                    verdict["longest_stall_s"] = verdict["outage_s"]


def _drop_machine_from_prices(document: Document, _: Path) -> None:
    import tomlkit

    _rename_keys(document, "cost_file")
    prices = tomlkit.parse(document["price_list_toml"])
    prices.pop("machine", None)
    document["price_list_toml"] = tomlkit.dumps(prices)


def _add_answer(checklist: Document, _: Path) -> None:
    """That check lacked lines, and passed some without evidence, so it is no "yes"."""
    has_failed = checklist["exit_code"] == ExitCode.CHECK_FAILED
    checklist.setdefault("answer", "no" if has_failed else "not fully tested")
    checklist.setdefault("name", "the application")


SPOF = StoredFormat("a matrix", "schema", {4: _complete_matrices, 5: lambda *_: None})
"""Format 5 only adds the number of each verdict's operations."""
COSTS = StoredFormat("a list of costs", "schema", {3: _drop_machine_from_prices})
CHECKLIST = StoredFormat("a checklist", "format", {2: _add_answer, 3: lambda *_: None})
"""Format 3 only adds steps, kinds of problem and the status `not applicable`."""
