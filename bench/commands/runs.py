"""Commands for existing runs: `chandlery bench report|diff|gate|publish`.

Two runs are compared by the ratio of their medians. A difference is significant only if
the ratio's confidence interval excludes 1. Differences in scenario, seed, versions or
machine are listed too, because they may explain a different result.

`chandlery bench gate` is a pass/fail check for CI. It prints these conditions and
returns one exit code:

- Every target has a valid trial at every load, and every check passed.
- The workload's writes were audited, unless `--allow-unaudited` is given.
- The SLO was met before any fault. Loads defined as a fraction of the maximum
  throughput are exempt, because they saturate the target on purpose.
- Compared with an earlier run, no metric is significantly worse, and the scenario's
  primary metrics are shown to be no worse.

If the data cannot decide a condition, the exit code is 5, and the output states how
many trials are needed.
"""

import argparse
import dataclasses
import json
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from chandlery.bench.analysis.advice import Unfit, at_fixed_loads, unfit_of
from chandlery.bench.analysis.metrics import Metric, values_of
from chandlery.bench.analysis.objective import Served
from chandlery.bench.analysis.run import (
    RunResult,
    TargetResult,
    analyse_run,
    is_published,
    read_run,
)
from chandlery.bench.analysis.statistics import (
    Finding,
    Verdict,
    compare,
    trials_to_tell,
)
from chandlery.bench.analysis.terms import (
    unaudited_writes,
    why_not_audited,
)
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.errors import BenchError, Exit, StorageError
from chandlery.bench.report.figures import figures_of
from chandlery.bench.report.page import publish as publish_page
from chandlery.bench.report.page import summary_lines, write_page
from chandlery.bench.report.ratios import FINDINGS
from chandlery.bench.results.allowance import ALLOWANCE
from chandlery.bench.results.document import (
    listed,
    milliseconds,
    number,
    percent,
    plural,
)
from chandlery.bench.results.folder import RunFolder, restored, write_json
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.shop import SHOP


def report(arguments: argparse.Namespace) -> int:
    """Regenerate a run's report."""
    path = Path(arguments.folder)
    if is_published(path):
        raise BenchError(
            f"{path} is a published page without the run's samples; this makes the "
            f"page again: chandlery bench publish {path} --to {path}"
        )
    return write_report(path, arguments.json)


def write_report(path: Path, as_json: bool) -> int:
    """Write a run's report, print its summary, and return the exit code."""
    result = analyse_run(RunFolder.open(path))
    figures = figures_of(result)
    page, code = path / "report.html", _exit_code(result)
    where = f"report: {page.resolve()}"
    try:
        write_json(path / "figures.json", figures)
        write_page(result, page)
    except OSError as error:
        where, code = f"no report.html: {StorageError(page, error)}", Exit.STORAGE
    except StorageError as error:
        where, code = f"no report.html: {error}", Exit.STORAGE
    if as_json:
        report = None if code is Exit.STORAGE else str(page.resolve())
        json.dump({"report": report, **figures}, sys.stdout, indent=2)
        print()
    else:
        print("\n".join(["", *summary_lines(result), "", where]))
    return int(code)


def _exit_code(result: RunResult) -> Exit:
    unfit = {unfit_of(result, target) for target in result.targets}
    if not result.passes or Unfit.MISSED in unfit:
        return Exit.CHECK_FAILED
    return Exit.OK if result.is_valid else Exit.INVALID_MEASUREMENT


def diff(arguments: argparse.Namespace) -> int:
    """Print the differences between two runs; the exit code is always 0."""
    a, b = read_result(arguments.a), read_result(arguments.b)
    about = conditions(a.manifest, b.manifest)
    found = differences(a, b)
    only = sorted({t.name for t in a.targets} ^ {t.name for t in b.targets})
    if arguments.json:
        lines: list[dict[str, Any]] = [
            {
                "target": d.target,
                "load": d.load,
                "metric": d.metric.name,
                "finding": d.verdict.finding.value,
                "ratio": d.verdict.point,
                "interval": None
                if d.verdict.interval is None
                else [d.verdict.interval.low, d.verdict.interval.high],
            }
            for d in found
        ]
        document = {"conditions": about, "only_in_one": only, "figures": lines}
        print(json.dumps(document, indent=2))
        return Exit.OK
    print(headed("The runs differ in", about, "nothing that is recorded"))
    if only:
        print(f"Only one of them has: {', '.join(only)}\n")
    print(headed("Second over first", [d.sentence for d in found], "nothing in both"))
    return Exit.OK


def gate(arguments: argparse.Namespace) -> int:
    """Run `chandlery bench gate`: print each pass/fail condition of a run, and return
    exit code 0 only if all conditions hold.
    """
    result = read_result(arguments.folder)
    earlier = None if arguments.against is None else read_result(arguments.against)
    found = conditions_of(result, earlier, getattr(arguments, "allow_unaudited", False))
    code = exit_code_of(found)
    if arguments.json:
        rows = [{**dataclasses.asdict(c), "failure": int(c.failure)} for c in found]
        print(json.dumps({"passes": code is Exit.OK, "conditions": rows}, indent=2))
        return int(code)
    for condition in found:
        word = {True: "holds ", False: "FAILS ", None: "UNDECIDED"}[condition.holds]
        print(f"{word} {condition.name}: {condition.detail}")
    is_open = code is Exit.OK
    print("the gate is open" if is_open else f"the gate is shut ({int(code)})")
    if any(condition.takes_trials for condition in found):
        print("more trials: 'count' below [trials] in the scenario, in both runs")
    return int(code)


def publish(arguments: argparse.Namespace) -> int:
    """Write a run as a page of documentation."""
    print(publish_page(read_result(arguments.folder), arguments.to))
    return Exit.OK


def read_result(path: Path) -> RunResult:
    """Return a run's results, from its samples or its published files."""
    return read_run(RunFolder.open(path))


def headed(head: str, lines: list[str], none: str) -> str:
    """Format a heading and a bulleted list. If `lines` is empty, the text in `none` is
    the only bullet.
    """
    return f"{head}:\n" + "".join(f"- {line}\n" for line in lines or [none])


TOO_FEW = "cannot be decided with"
# Machine facts that change from minute to minute; not reported as differences.
VOLATILE_FACTS = ("disk_free_bytes", "load_average_1min", "fsync_ms")


@dataclass(frozen=True, slots=True)
class Difference:
    """The comparison of two runs, a and b, for one metric, target and load. The ratio
    in `verdict` is b divided by a.
    """

    target: str
    load: str
    metric: Metric
    verdict: Verdict
    trials: int = 0  # the smaller of the two runs' trial counts
    label: str = ""
    """The metric's label in a user's workload. The shop's metrics go by their names."""

    @property
    def is_worse(self) -> bool:
        """Whether the second run (b) is significantly worse than the first (a)."""
        worse = Finding.LOWER if self.metric.more_is_better else Finding.HIGHER
        return self.verdict.finding is worse

    @property
    def sentence(self) -> str:
        """A one-line description of the comparison."""
        label = self.label or self.metric.name.replace("_", " ")
        what = f"{self.target}, {self.load} load, {label}"
        ratio, inside = number(self.verdict.point), self.verdict.interval
        if inside is None:
            return f"{what}: {ratio} times; too few trials for a confidence interval"
        where = f"[{number(inside.low)}, {number(inside.high)}]"
        if not self.verdict.is_claim:
            return f"{what}: {FINDINGS[self.verdict.finding]}; ratio in {where}"
        good = "worse" if self.is_worse else "better"
        return f"{what}: {ratio} times, {good}; ratio in {where}"


def differences(a: RunResult, b: RunResult) -> list[Difference]:
    """Compute the ratio b/a of each metric that both runs have at the same load. Runs
    that measured different operations have no metric in common.
    """
    if _operations(a.workload) != _operations(b.workload):
        return []
    found = []
    margin = a.scenario.trials.equivalence_ratio
    ours = {target.name: target for target in b.targets}
    for target in a.targets:
        other = ours.get(target.name)
        if other is None:
            continue
        for load in a.load_names:
            # A load defined as a fraction of the maximum throughput is comparable only
            # if both runs found the same maximum.
            knees = target.knee_sessions_per_s, other.knee_sessions_per_s
            if load not in a.shared_loads and knees[0] != knees[1]:
                continue
            for metric in a.compared_metrics:
                before = values_of(target.at(load), metric)
                after = values_of(other.at(load), metric)
                if before and after:
                    verdict = compare(after, before, margin)
                    fewer = min(len(before), len(after))
                    label = "" if a.workload.is_builtin else metric.words
                    found.append(
                        Difference(target.name, load, metric, verdict, fewer, label)
                    )
    return found


def _operations(workload: WorkloadProfile) -> tuple[bool, set[str]]:
    return workload.is_builtin, {*workload.counted}


def conditions(a: Mapping[str, Any], b: Mapping[str, Any]) -> list[str]:
    """Describe each difference between two manifests in one line."""
    lines = []
    if a.get("scenario_source") != b.get("scenario_source"):
        settings = [dict(manifest.get("scenario", {})) for manifest in (a, b)]
        workloads = [_workload_facts(one.pop("workload", None)) for one in settings]
        lines += _fields("workload", *workloads) + _fields("scenario", *settings)
        lines = lines or ["scenario: the same settings in another text"]
    for name in ("seed", "targets", ALLOWANCE):
        if a.get(name) != b.get(name):
            lines.append(f"{name}: {a.get(name)} and {b.get(name)}")
    lines += _fields("package", a.get("packages", {}), b.get("packages", {}))
    lines += _fields("machine", a.get("machine", {}), b.get("machine", {}))
    return lines


def _workload_facts(stored: Mapping[str, Any] | None) -> dict[str, str]:
    """Return what identifies the workload of a manifest's scenario, as text."""
    workload: WorkloadProfile = restored(WorkloadProfile, stored) if stored else SHOP
    if workload.is_builtin:
        return {"name": workload.name}
    return {
        "name": workload.name,
        "audited writes": ", ".join(workload.audited) or "none",
        **{
            f"{one.kind} {one.name}, weight": f"{one.weight:g}"
            for one in workload.operations
        },
        **{f"file {one.path}, SHA-256": one.sha256[:12] for one in workload.digests},
    }


def _fields(kind: str, a: Mapping[str, Any], b: Mapping[str, Any]) -> list[str]:
    names = sorted({*a, *b} - set(VOLATILE_FACTS))
    return [
        f"{kind} {name}: {a.get(name, 'none')} and {b.get(name, 'none')}"
        for name in names
        if a.get(name) != b.get(name)
    ]


PRIMARY = {
    "place_order_latency_ms": "order_latency_ms_p50",
    "browse_latency_ms": "browse_latency_ms_p50",
    "goodput_orders_per_s": "goodput_orders_per_s",
    "cpu_ms_per_order": "cpu_ms_per_order",
}
"""The metric that corresponds to each name in a scenario's `primary` list."""


@dataclass(frozen=True, slots=True)
class Condition:
    """One pass/fail condition of `chandlery bench gate`. `holds` is None if the data
    cannot decide the condition. `failure` is the exit code to use if the condition
    fails.
    """

    name: str
    holds: bool | None
    detail: str
    failure: Exit

    @property
    def takes_trials(self) -> bool:
        """Whether more trials would decide the condition."""
        return self.holds is None and TOO_FEW in self.detail


def conditions_of(
    result: RunResult, earlier: RunResult | None, allow_unaudited: bool = False
) -> list[Condition]:
    """Evaluate the pass/fail conditions of `chandlery bench gate` for a run."""
    found = []
    for target in result.targets:
        found.append(_measured(result, target))
        unaudited = _unaudited(result, target, allow_unaudited)
        if result.workload.audited:
            found.append(_checked(target))
        found += filter(None, [unaudited])
        found += [
            _objective(result, target.name, trial)
            for trial in at_fixed_loads(result, target)
        ]
    if earlier is not None:
        found += _no_worse(result, earlier)
    return found


def exit_code_of(conditions: list[Condition]) -> Exit:
    """Return the exit code of `chandlery bench gate`. A failed check takes precedence
    over invalid measurements and undecided conditions.
    """
    failures = {c.failure for c in conditions if c.holds is False}
    if Exit.CHECK_FAILED in failures:
        return Exit.CHECK_FAILED
    if all(condition.holds for condition in conditions):
        return Exit.OK
    return Exit.INVALID_MEASUREMENT


def _measured(result: RunResult, target: TargetResult) -> Condition:
    names = dict.fromkeys([*result.load_names, *(t.load_name for t in target.trials)])
    lacking = [name for name in names if not target.at(name)]
    detail = "a valid trial at every load"
    if target.missing is not None:
        detail = target.missing
    elif lacking:
        detail = f"no valid trial at: {', '.join(lacking)}"
    elif target.is_sweep_aborted:
        detail = "the load sweep was aborted"
    name, holds = f"{target.name} measured", not (lacking or target.is_sweep_aborted)
    return Condition(name, holds, detail, Exit.INVALID_MEASUREMENT)


def _checked(target: TargetResult) -> Condition:
    failed = [
        f"{check.name} ({check.detail})"
        for trial in target.trials
        for check in trial.checks
        if check.passed is False
    ]
    detail = "; ".join(failed) or f"every check of {len(target.trials)} trial(s) passed"
    return Condition(f"{target.name} checks", not failed, detail, Exit.CHECK_FAILED)


def _unaudited(
    result: RunResult, target: TargetResult, is_allowed: bool
) -> Condition | None:
    """Return the condition for a target that was not audited, or None if it was. It is
    undecided, unless that is allowed or there are no writes to lose.
    """
    reason = why_not_audited(result.workload)
    if names := not reason and unaudited_writes(result.workload):
        # The workload excludes these writes from its audit on purpose.
        reason, is_allowed = listed(names), True
    if not reason:
        return None
    holds = is_allowed or not result.workload.writes or None
    detail = f"not audited: {reason}"
    if holds is None:
        detail += "; add a read-back, or pass --allow-unaudited"
    return Condition(f"{target.name} audit", holds, detail, Exit.INVALID_MEASUREMENT)


def _objective(result: RunResult, name: str, trial: TrialResult) -> Condition:
    asked, found = result.scenario.objective, trial.objective
    quantile = f"p{asked.order_quantile * 100:g}"
    orders = result.terms.count(found.orders.count)
    sessions = plural(found.visits.count, "session")
    detail = (
        f"{_served(found.orders, orders, quantile)}; "
        f"{_served(found.visits, sessions, quantile)}; SLO: "
        f"{percent(asked.success_share)}, {quantile} within "
        f"{milliseconds(asked.order_latency_ms)}"
    )
    if found.held is None:
        detail = "; ".join(found.misses)
    name = f"{name} objective, trial {trial.number}"
    return Condition(name, found.held, detail, Exit.CHECK_FAILED)


def _served(served: Served, total: str, quantile: str) -> str:
    text = f"{percent(served.share)} of {total} served"
    waited = served.quantile_ms
    return text if waited is None else f"{text}, {quantile} {milliseconds(waited)}"


def _settings(result: RunResult) -> object:
    """Return what must be equal in two runs for `gate` to compare them. The code of a
    user's workload may differ, because its changes are what the gate tests.
    """
    if result.workload.is_builtin:
        return result.scenario.source
    return dataclasses.replace(result.scenario, source="", workload=SHOP)


def _no_worse(result: RunResult, earlier: RunResult) -> list[Condition]:
    if _mix(result.workload) != _mix(earlier.workload):
        raise BenchError(
            "the two runs are of different workloads: their operations or weights "
            "differ; compare them with: chandlery bench diff"
        )
    if _settings(result) != _settings(earlier):
        raise BenchError(
            "the two runs are of different scenarios: their figures answer different "
            "questions; compare them with: chandlery bench diff"
        )
    found = differences(earlier, result)
    declared = {PRIMARY.get(name) for name in result.scenario.primary}
    if PRIMARY["browse_latency_ms"] in declared:
        reads = {*result.workload.names} - {*result.workload.writes}
        declared |= {m.name for m in result.compared_metrics if m.operation in reads}
    primary = declared & {d.metric.name for d in found} or {
        d.metric.name for d in found
    }
    conditions = [
        condition
        for difference in found
        for condition in [_compared(result, difference)]
        if condition.holds is not None or difference.metric.name in primary
    ]
    for target in result.targets:
        if target.unmetered and "cpu_ms_per_order" in declared:
            cpu = result.metrics["cpu_ms_per_order"]
            label = cpu.name if result.workload.is_builtin else cpu.words
            name, detail = f"{target.name} no worse: {label}", "not measured"
            conditions.append(Condition(name, None, detail, Exit.INVALID_MEASUREMENT))
        if not any(difference.target == target.name for difference in found):
            conditions.append(
                Condition(
                    f"{target.name} no worse",
                    None,
                    "one of the two runs has no valid trial of it to compare",
                    Exit.INVALID_MEASUREMENT,
                )
            )
    return conditions


def _mix(workload: WorkloadProfile) -> tuple[object, ...]:
    if workload.is_builtin:
        return ()
    return tuple(sorted(workload.operations, key=lambda one: one.name))


def _compared(result: RunResult, difference: Difference) -> Condition:
    """Return the condition that one metric did not get worse between two runs.

    The condition fails if the metric is significantly worse. It holds if the metric is
    shown to be better or within the scenario's equivalence margin. Otherwise it is
    undecided.
    """
    verdict, margin = difference.verdict, result.scenario.trials.equivalence_ratio
    name = (
        f"{difference.target} no worse: {difference.label or difference.metric.name}, "
        f"{difference.load} load"
    )
    detail, holds = difference.sentence, None
    if difference.is_worse:
        holds = False
    elif verdict.interval is not None:
        worst = verdict.interval.high
        if difference.metric.more_is_better:
            worst = 1 / verdict.interval.low if verdict.interval.low else margin + 1
        if worst <= margin or verdict.finding is not Finding.UNDISTINGUISHED:
            holds = True
    if holds is None:
        needed = trials_to_tell(verdict, difference.trials, margin)
        detail += (
            f"; {TOO_FEW} {plural(difference.trials, 'trial')}, it takes "
            f"{'about ' * (verdict.interval is not None)}{needed} in both runs"
        )
    return Condition(name, holds, detail, Exit.CHECK_FAILED)
