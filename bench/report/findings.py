"""States how a run's setups compare on throughput, latency and failure tolerance.

    for finding in finding_statements(findings):
        print(finding.sentence)

Throughput is ranked only if the servers had equal CPU allowances, and latency only at
an equal load on a machine that was at most half busy. A setup that failed the audit
gets no credit for its figures.
"""

from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.report.failures.finding import failure_finding
from chandlery.bench.report.latency import latency_finding
from chandlery.bench.report.scaling import scaling_finding
from chandlery.bench.report.standings import Finding
from chandlery.bench.report.throughput import (
    throughput_finding,
)


def finding_statements(findings: RunFindings) -> list[Finding]:
    """Return the findings on throughput, latency and failure, as far as measured."""
    throughput = findings.throughput
    found = [scaling_finding(throughput) or throughput_finding(throughput)]
    # The short trials of a scaling run only check that a setup works.
    if not findings.run.is_scaling_run:
        found += [latency_finding(findings.latency), failure_finding(findings.failures)]
    return [finding for finding in found if finding is not None]
