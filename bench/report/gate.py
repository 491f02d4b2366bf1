"""Evaluates the conditions of a run for CI.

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

import dataclasses
from dataclasses import dataclass

from chandlery.bench.analysis.advice import at_fixed_loads
from chandlery.bench.analysis.objective import Served
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.statistics import (
    Finding,
    trials_to_tell,
)
from chandlery.bench.analysis.terms import (
    unaudited_writes,
    why_not_audited,
)
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.errors import BenchError, Exit
from chandlery.bench.report.difference import Difference, differences
from chandlery.bench.results.document import (
    listed,
    milliseconds,
    percent,
    plural,
)
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.shop import SHOP

TOO_FEW = "cannot be decided with"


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
