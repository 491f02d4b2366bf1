"""Shortcuts from a run's results to the parts of its report."""

from collections.abc import Iterable
from dataclasses import replace

from chandlery.bench.analysis.comparing.baseline import compare_runs
from chandlery.bench.analysis.comparing.changes import FigureChange
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.findings import analyse_verdict
from chandlery.bench.analysis.run import RunResult
from chandlery.bench.analysis.throughput.peak import PeakRound
from chandlery.bench.analysis.throughput.sweep import ServerLoad
from chandlery.bench.report.condition import PassFailCondition
from chandlery.bench.report.failures.outcomes import outcome_text
from chandlery.bench.report.gate import gate_conditions
from chandlery.bench.results.allowance import CPU_ALLOWANCE_KEY, CPU_LIMITED_BY_QUOTA
from chandlery.bench.results.document import ReportBlock, _template_environment


def fault_text(result: RunResult, target: str = "single") -> str:
    """Return the first table's cell for the run's first fault."""
    findings = findings_of(result)
    return outcome_text(findings.faults[0].worst(target), findings.run.wording)


def repeated(result: RunResult) -> RunResult:
    """Return a run in which each trial was measured twice, so that it can be ranked."""
    targets = []
    for target in result.targets:
        offset = len(target.trials)
        again = [
            replace(t, number=t.number + offset, repetition=t.repetition + offset)
            for t in target.trials
        ]
        targets.append(replace(target, trials=[*target.trials, *again]))
    return replace(result, targets=targets)


def as_html(blocks: Iterable[ReportBlock]) -> str:
    template = _template_environment().get_template("results/templates/blocks.html")
    return str(template.module.render_blocks(blocks)).strip()


def evaluate_gate_conditions(
    result: RunResult,
    earlier: RunResult | None,
    allow_unaudited: bool = False,
    max_downtime_s: float | None = None,
) -> list[PassFailCondition]:
    judged = analyse_verdict(result, allow_unaudited, max_downtime_s)
    return gate_conditions(judged, earlier and compare_runs(earlier, result))


def metric_changes(before: RunResult, after: RunResult) -> list[FigureChange]:
    """Return the metrics that both runs measured under the same conditions."""
    return [c for c in compare_runs(before, after).changes if c.metric and c.ratio]


def with_peaks(result, *rates, method=CPU_LIMITED_BY_QUOTA):
    """Keep one target per rate, and give it two rounds around that rate."""
    targets = []
    servers = [ServerLoad(name, "server", 0.1, 0.2) for name in "ab"]
    for target, rate in zip(result.targets, rates, strict=False):
        rounds = [
            PeakRound(number, "default", number, 8, rate + offset, rate, rate, servers)
            for number, offset in enumerate((-2, 2), 1)
        ]
        targets.append(replace(target, peak_rounds=rounds))
    manifest = result.manifest | {CPU_ALLOWANCE_KEY: {"method": method, "cores": 0.2}}
    return replace(result, targets=targets, manifest=manifest)
