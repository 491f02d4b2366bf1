"""Builds the detail sections of a benchmark report, which follow its summary."""

from collections.abc import Collection

from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.report import charts
from chandlery.bench.report.audit import audit_section
from chandlery.bench.report.caveats import (
    all_caveats,
    main_caveats,
)
from chandlery.bench.report.chapters import Chapter
from chandlery.bench.report.costs import (
    cost_section,
)
from chandlery.bench.report.disasters import disaster_section
from chandlery.bench.report.failures import failed_operations_section, failures_section
from chandlery.bench.report.failures.charts import main_fault_chart
from chandlery.bench.report.hosts import hosts_section
from chandlery.bench.report.latency import medians_section, operations_section
from chandlery.bench.report.logs import log_section
from chandlery.bench.report.method import method_section, rejected_trials_table
from chandlery.bench.report.peak import peak_section, sweep_section
from chandlery.bench.report.projection import capacity_projection_section
from chandlery.bench.report.regions import regions_section
from chandlery.bench.report.scaling import (
    cpu_versus_load_chart,
    utilization_section,
)
from chandlery.bench.report.spof_matrix import spof_blocks
from chandlery.bench.report.step_costs import step_costs_section
from chandlery.bench.report.trust import trust_note, trust_table
from chandlery.bench.results.document import (
    BulletList,
    Paragraph,
    Section,
)


def detail_sections(
    findings: RunFindings, shared: Collection[str] = ()
) -> list[Section]:
    """Return the report's detail sections, in reading order. `page.markdown_report`
    explains `shared`.
    """
    return [
        section
        for chapter in detail_chapters(findings, shared)
        for section in (chapter.lead, *chapter.sections)
        if section is not None
    ]


def detail_chapters(
    findings: RunFindings, shared: Collection[str] = ()
) -> list[Chapter]:
    """Return the detail sections, grouped by topic."""
    resources = cost_section(findings.cost, cpu_versus_load_chart(findings.throughput))
    method = Chapter(
        "Method",
        method_section(findings.method),
        [
            hosts_section(findings.method),
            Section(
                "Rejected trials",
                [rejected_trials_table(findings.method)],
                appears_in_markdown=True,
            ),
        ],
    )
    limits = _limits_chapter(findings, shared)
    logs = Chapter("Logs", log_section(findings.conditions))
    if not (findings.run.measured or findings.throughput.has_sweep):
        return [limits, logs, method]
    trust = Section(
        "Trust",
        [
            Paragraph(trust_note(findings.run)),
            trust_table(findings.run, findings.latency),
        ],
        appears_in_markdown=not shared,
    )
    return [
        limits,
        Chapter("Disasters", disaster_section(findings.run, findings.disasters)),
        _throughput_chapter(findings),
        *_latency_and_failure_chapters(findings),
        Chapter("Resources", sections=[resources]),
        Chapter("Audit", audit_section(findings.audit)),
        logs,
        Chapter("Trust", trust),
        method,
    ]


def _limits_chapter(findings: RunFindings, shared: Collection[str]) -> Chapter:
    main = main_caveats(findings)
    further = [
        line for line in all_caveats(findings)[len(main) :] if line not in shared
    ]
    return Chapter(
        "Limits",
        Section("Limits", [BulletList(main)]),
        [Section("Further limits", [BulletList(further)], appears_in_markdown=True)],
    )


def _throughput_chapter(findings: RunFindings) -> Chapter:
    throughput = findings.throughput
    mixes = throughput.run.scenario.mix_names
    return Chapter(
        "Throughput",
        sections=[
            step_costs_section(throughput),
            peak_section(throughput),
            sweep_section(throughput),
            utilization_section(throughput),
            capacity_projection_section(throughput),
        ],
        charts=[
            charts.daily_load_chart(findings.latency),
            *(charts.client_ladder_chart(throughput, mix) for mix in mixes),
            charts.load_sweep_chart(throughput),
        ],
    )


def _latency_and_failure_chapters(findings: RunFindings) -> list[Chapter]:
    latency = [operations_section(findings.latency), medians_section(findings.latency)]
    part = findings.failures
    spof = spof_blocks(part.spof_matrices, part.run.workload)
    failures = [
        Section("Single points of failure", spof),
        failed_operations_section(part),
    ]
    if any(timeline.faults for timeline in part.timelines):
        failures.insert(0, failures_section(part))
    else:
        latency.append(failures_section(part))  # It then holds only the timelines.
    return [
        Chapter("Latency", sections=latency),
        Chapter("Regions", regions_section(findings.regions)),
        Chapter("Failures", sections=failures, charts=[main_fault_chart(part)]),
    ]
