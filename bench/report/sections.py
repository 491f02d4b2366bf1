"""Arranges the evidence that follows a report's first screen."""

from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.report import charts
from chandlery.bench.report.audit import audit_section
from chandlery.bench.report.chapters import Chapter
from chandlery.bench.report.costs import cost_section
from chandlery.bench.report.failures.charts import main_fault_chart
from chandlery.bench.report.failures.tables import fault_sections
from chandlery.bench.report.hosts import hosts_section
from chandlery.bench.report.latency import (
    medians_section,
    operations_section,
    ratios_section,
)
from chandlery.bench.report.logs import log_section
from chandlery.bench.report.method import method_section
from chandlery.bench.report.peak import peak_section, rounds_section, sweep_section
from chandlery.bench.report.projection import capacity_projection_section
from chandlery.bench.report.regions import regions_section
from chandlery.bench.report.scaling import (
    scaling_chart,
    step_costs_section,
    utilization_section,
)
from chandlery.bench.report.targets import targets_section


def evidence_chapters(findings: RunFindings) -> list[Chapter]:
    """Return the topics that the run has evidence on, in reading order."""
    throughput, latency = findings.throughput, findings.latency
    failures = findings.failures
    mixes = findings.run.scenario.mix_names
    chapters = [
        Chapter(
            "Targets",
            targets_section(findings.run),
            charts=[charts.trade_off_chart(findings)],
        ),
        Chapter(
            "Faults",
            sections=fault_sections(failures),
            charts=[main_fault_chart(failures)],
        ),
        Chapter(
            "Latency",
            medians_section(latency),
            [operations_section(latency), ratios_section(latency)],
            [charts.latency_chart(latency), charts.daily_load_chart(latency)],
        ),
        Chapter(
            "Throughput",
            peak_section(throughput),
            [
                step_costs_section(throughput),
                rounds_section(throughput),
                sweep_section(throughput),
                utilization_section(throughput),
                capacity_projection_section(throughput),
            ],
            [
                scaling_chart(throughput),
                charts.goodput_chart(latency),
                *(charts.client_ladder_chart(throughput, mix) for mix in mixes),
                charts.load_sweep_chart(throughput),
            ],
        ),
        Chapter("Regions", regions_section(findings.regions)),
        Chapter("Resources", sections=[cost_section(findings.cost)]),
        Chapter("Audit", audit_section(findings.audit)),
        Chapter("Logs", log_section(findings.conditions)),
        Chapter(
            "Method", method_section(findings.method), [hosts_section(findings.method)]
        ),
    ]
    return [chapter for chapter in chapters if chapter.blocks]
