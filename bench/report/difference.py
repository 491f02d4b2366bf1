"""Compares two runs, for `chandlery bench diff` and `reproduce`.

Two runs are compared by the ratio of their medians. A difference is significant only if
the ratio's confidence interval excludes 1. Differences in workload, scenario, seed,
versions or machine are listed too, because they may explain a different result.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from chandlery.bench.analysis.metrics import Metric, values_of
from chandlery.bench.analysis.run import RunResult
from chandlery.bench.analysis.statistics import (
    Finding,
    Verdict,
    compare,
)
from chandlery.bench.report.ratios import FINDINGS
from chandlery.bench.results.allowance import ALLOWANCE
from chandlery.bench.results.document import (
    number,
)
from chandlery.bench.results.folder import restored
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.shop import SHOP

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
