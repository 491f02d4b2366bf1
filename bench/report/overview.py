"""Collects what accompanies a report's first screen in every format: the title, the
verdict, the setups and the findings.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.analysis.latency.objective import judged_load_names
from chandlery.bench.report.audit import audit_summary
from chandlery.bench.report.caveats import (
    warnings_on_setups,
)
from chandlery.bench.report.findings import finding_statements
from chandlery.bench.report.setups import Setup, describe_setups
from chandlery.bench.report.standings import Finding
from chandlery.bench.report.verdict import Badge, describe_run_problems, status_badges
from chandlery.bench.results.document import (
    format_count,
    format_milliseconds,
    format_percent,
    join_with_and,
)
from chandlery.bench.workload.wording import capitalized

SMOKE_RUN_LABEL = "Smoke run: one trial per target"


@dataclass(frozen=True, slots=True)
class Overview:
    """The opening of a report, in reading order."""

    title: str
    size: str
    badges: list[Badge]
    problems: list[str]
    setups: list[Setup]
    findings: list[Finding]
    conclusion: str
    audit: str
    warnings: list[str]
    """Why a setup or its load may not be what the reader expects."""


def build_overview(findings: RunFindings, is_running: bool = False) -> Overview:
    """Return the opening of a run's report."""
    return Overview(
        title=report_title(findings),
        size=_size_label(findings),
        badges=status_badges(findings.verdict, is_running),
        problems=describe_run_problems(findings.verdict),
        setups=describe_setups(findings.run),
        findings=_without_repeated_notes(finding_statements(findings)),
        conclusion=_slo_sentence(findings),
        audit=audit_summary(findings.audit) if findings.run.measured else "",
        warnings=warnings_on_setups(findings),
    )


def _without_repeated_notes(findings: Sequence[Finding]) -> list[Finding]:
    """Explain the lines and ties of the bars only where they first appear."""
    said: set[str] = set()
    shortened = []
    for finding in findings:
        sentences = re.split(r"(?<=\.) ", finding.spread_note)
        note = " ".join(text for text in sentences if text not in said)
        shortened.append(replace(finding, spread_note=note))
        said.update(sentences if finding.has_comparison else ())
    return shortened


def report_title(findings: RunFindings) -> str:
    """Return a title that names the backends that were compared, and the workload."""
    run = findings.run
    setups = describe_setups(run)
    described = [setup for setup in setups if setup.description]
    external = run.manifest.external_targets
    names = [
        s.name if s.name in external else _backend_name(s) for s in described or setups
    ]
    subject = " vs. ".join(dict.fromkeys(names))
    if names[:1] == ["blockchain"]:
        subject = capitalized(subject)
    workload = f"{run.wording.title} {run.wording.plural_noun}"
    if len(setups) == 1:
        return f"{setups[0].title}: {workload}"
    if run.is_scaling_run:
        return f"{subject}: scaling {workload} across {len(setups)} targets"
    title = f"{subject}: {workload} on {len(setups)} targets"
    if sites := run.scenario.sites:
        title += f" in {format_count(len(sites), 'region')}"
    return title


def _backend_name(setup: Setup) -> str:
    for name in ("PostgreSQL", "blockchain", "HTTP service"):
        if name.lower() in setup.title.lower():
            return name
    return setup.title


def _size_label(findings: RunFindings) -> str:
    run = findings.run
    if run.is_scaling_run:
        peaks = filter(None, (t.peak for t in findings.throughput.targets.values()))
        if rounds := max((len(peak.rounds) for peak in peaks), default=0):
            return f"{format_count(rounds, 'round')} per target"
    if not run.measured:
        return "No trials"
    loads = findings.latency.loads.values()
    counts = {
        max(load.targets[target.name].trial_count for load in loads)
        for target in run.measured
    }
    if max(counts) < 2:
        is_smoke = run.scenario.name == "smoke"
        return SMOKE_RUN_LABEL if is_smoke else "One trial per target"
    fewest = f"{min(counts)} to " if len(counts) > 1 else ""
    return f"{fewest}{max(counts)} trials per target"


def _slo_sentence(findings: RunFindings) -> str:
    """Say which targets met the SLO and passed every check."""
    run = findings.run
    if not run.measured:
        return "Nothing was measured: no trial was completed."
    if not judged_load_names(run.scenario):
        return "No load stayed below the peak, so the SLO was not judged."
    objective = run.scenario.objective
    slo = (
        f"the SLO ({format_percent(objective.success_share)} of "
        f"{run.wording.plural_noun} must succeed, "
        f"{format_percent(objective.order_quantile)} within "
        f"{format_milliseconds(objective.order_latency_ms)})"
    )
    names = sorted(o.name for o in findings.choice.options if not o.disqualification)
    if names:
        is_all = len(names) == len(run.deployments) > 1
        subject = "every target" if is_all else join_with_and(names)
        return f"{_slo_scope(findings)}, {subject} met {slo}."
    if findings.verdict.passes_all_checks:
        return f"{_slo_scope(findings)}, no target met {slo} in a valid trial."
    checks = "every check" if findings.verdict.has_wrong_answers else "the audit"
    return f"In this run, no target both met the SLO and passed {checks}."


def _slo_scope(findings: RunFindings) -> str:
    """Name the part of the run in which the SLO was judged."""
    scenario = findings.run.scenario
    judged = (findings.latency.loads[name] for name in judged_load_names(scenario))
    if scenario.has_relative_load and not any(one.level.is_relative for one in judged):
        return "Without faults or CPU limits"
    if findings.disasters.faults:
        return "Before any fault"
    if findings.throughput.has_sweep:
        return "Outside the throughput measurement"
    return "In this run"
