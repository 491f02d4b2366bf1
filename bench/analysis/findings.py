"""Collects everything that a report says about a run, in one frozen value.

    findings = findings_of(analyse_run(folder))
    findings.faults[0].worst("single")

Each part covers one topic. It is computed once, and is all that the topic's module in
`bench.report` gets to see.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from chandlery.bench.analysis.audit.findings import AuditFindings, analyse_audit
from chandlery.bench.analysis.costs.findings import CostFindings, analyse_cost
from chandlery.bench.analysis.failures.findings import (
    FailureFindings,
    FaultTrial,
    analyse_failures,
)
from chandlery.bench.analysis.judging.choice import ChoiceFindings, analyse_choice
from chandlery.bench.analysis.judging.conditions import (
    RunConditions,
    analyse_conditions,
)
from chandlery.bench.analysis.judging.findings import VerdictFindings, analyse_verdict
from chandlery.bench.analysis.latency.findings import Latency, analyse_latency
from chandlery.bench.analysis.latency.region_latency import Regions, analyse_regions
from chandlery.bench.analysis.measurements import Measurements, list_measurements
from chandlery.bench.analysis.method import Method, analyse_method
from chandlery.bench.analysis.run import RunResult
from chandlery.bench.analysis.setups import RunSetup, run_setup
from chandlery.bench.analysis.throughput.findings import Throughput, analyse_throughput


@dataclass(frozen=True, slots=True)
class RunFindings:
    """A run's findings, by topic."""

    run: RunSetup
    failures: FailureFindings
    throughput: Throughput
    cost: CostFindings
    audit: AuditFindings
    verdict: VerdictFindings
    latency: Latency
    regions: Regions
    choice: ChoiceFindings
    method: Method
    conditions: RunConditions
    measurements: Measurements

    @property
    def faults(self) -> Sequence[FaultTrial]:
        """The run's faults, in the order of its scenario."""
        return self.failures.faults


def findings_of(result: RunResult) -> RunFindings:
    """Compute a run's findings."""
    run = run_setup(result)
    failures = analyse_failures(result, run)
    throughput = analyse_throughput(result, run)
    return RunFindings(
        run=run,
        failures=failures,
        throughput=throughput,
        cost=analyse_cost(result, run),
        audit=analyse_audit(result, run),
        verdict=analyse_verdict(result),
        latency=analyse_latency(result, run),
        regions=analyse_regions(result, run),
        choice=analyse_choice(result, throughput, failures.faults),
        method=analyse_method(result, run),
        conditions=analyse_conditions(result, run),
        measurements=list_measurements(result),
    )
