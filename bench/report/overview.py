"""Collects what opens a report in every format: what was compared, at what price, and
with which findings.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from chandlery.bench.analysis.audit.promises import (
    byzantine_faults_tolerated,
    has_unknown_validators,
    validator_count,
)
from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.analysis.latency.findings import Latency
from chandlery.bench.analysis.setups import Deployment
from chandlery.bench.report.audit import audit_summary
from chandlery.bench.report.caveats import (
    warnings_on_setups,
)
from chandlery.bench.report.findings import finding_statements
from chandlery.bench.report.setups import Setup, describe_setups
from chandlery.bench.report.standings import Finding
from chandlery.bench.report.summary import (
    conclusion_sentence,
    with_target_name,
)
from chandlery.bench.report.trust import ASKED_NODE_TEXT, price_of_verifying
from chandlery.bench.report.verdict import Badge, describe_run_problems, status_badges
from chandlery.bench.results.document import (
    format_count,
    format_milliseconds,
    format_number,
)
from chandlery.bench.workload.wording import capitalized

SMOKE_RUN_LABEL = "Smoke run: one trial per target"
TRUST_LABEL = "You must trust"


@dataclass(frozen=True, slots=True)
class PricedSetup:
    """A setup, with the resources and the trust that it needs, as far as known."""

    setup: Setup
    prices: dict[str, str]

    @property
    def text(self) -> str:
        """The setup in words, for the formats that have no diagram."""
        parts = [
            f"{with_target_name(self.setup.title, self.setup)}.",
            self.setup.description,
        ]
        parts += [f"{label}: {value}." for label, value in self.prices.items()]
        return " ".join(filter(None, parts))

    @property
    def brief_text(self) -> str:
        """The setup's name and whom its users must trust, for a terminal."""
        name = with_target_name(self.setup.title, self.setup)
        trusted = self.prices.get(TRUST_LABEL)
        return f"{name}: you must trust {trusted}." if trusted else f"{name}."


@dataclass(frozen=True, slots=True)
class Overview:
    """The opening of a report, in reading order."""

    title: str
    size: str
    badges: list[Badge]
    problems: list[str]
    setups: list[PricedSetup]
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
        setups=[
            PricedSetup(setup, _prices(findings, findings.run.deployment(setup.name)))
            for setup in describe_setups(findings.run)
        ],
        findings=_without_repeated_notes(finding_statements(findings)),
        conclusion=conclusion_sentence(findings),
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
        return f"{subject}: scaling {workload} across {len(setups)} setups"
    title = f"{subject}: {workload} on {len(setups)} setups"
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


def _prices(findings: RunFindings, target: Deployment) -> dict[str, str]:
    prices = {}
    descriptor = target.descriptor
    if descriptor is not None and descriptor.components:
        prices["Servers"] = str(len(descriptor.components))
        if descriptor.has_external_database:
            prices["Servers"] += " and an external database"
    cpu_ms, orders_per_s = findings.cost.cpu_ms_per_order.get(target.name, (None, None))
    if cpu_ms is not None and not findings.run.is_scaling_run:
        noun = findings.run.wording.singular_noun
        cpu = format_milliseconds(cpu_ms)
        rate = format_number(orders_per_s, 2)
        prices[f"CPU per {noun}"] = f"{cpu} at {rate}/s"
        peak_ms = findings.throughput.targets[target.name].peak_cpu_ms_per_order
        if peak_ms is not None:
            prices[f"CPU per {noun}"] += f", {format_milliseconds(peak_ms)} at peak"
    if descriptor is not None:
        prices[TRUST_LABEL] = _trust_text(findings.latency, target)
    return prices


def _trust_text(latency: Latency, target: Deployment) -> str:
    descriptor = target.descriptor
    assert descriptor is not None, "checked by the caller"
    if has_unknown_validators(descriptor):
        return "unknown operators"
    count = validator_count(descriptor)
    if tolerated := byzantine_faults_tolerated(descriptor):
        if not target.has_verifying_clients:
            return ASKED_NODE_TEXT
        price = price_of_verifying(latency, target.name)
        return f"any {count - tolerated} of {count} operators, {price}"
    return f"all {count} operators" if count > 1 else "the operator"
