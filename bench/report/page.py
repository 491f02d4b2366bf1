"""Writes a run's report for a browser, as a Markdown page, and for a terminal.

    write_html_report(findings, run.path / "report.html")
    write_published_page(findings, Path("results"))
    print("\\n".join(summary_lines(findings)))

All three formats open with the same table and choice. The HTML page loads
no external resources. The Markdown page is generated only from the results, scenario
and manifest files published with it. Raw samples are not published, because they are
too large for a repository.
"""

import time
from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from chandlery.bench.analysis.costs.demand import COST_FILE
from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.analysis.throughput.findings import Throughput
from chandlery.bench.report.bars import bar_drawing
from chandlery.bench.report.caveats import main_caveats
from chandlery.bench.report.chapters import Chapter
from chandlery.bench.report.charts import (
    daily_load_chart,
    latency_chart,
    load_sweep_chart,
)
from chandlery.bench.report.failures.charts import main_fault_chart
from chandlery.bench.report.first_screen import (
    choice_blocks,
    choice_columns,
    comparison_table,
    first_screen,
)
from chandlery.bench.report.headline import headline_table
from chandlery.bench.report.hosts import hardware_summary
from chandlery.bench.report.logs import log_lines
from chandlery.bench.report.machine import describe_cores
from chandlery.bench.report.markdown import escape_markdown, transform_report_text
from chandlery.bench.report.overview import (
    Overview,
    build_overview,
)
from chandlery.bench.report.regions import region_lines
from chandlery.bench.report.scaling import (
    scaling_chart,
    scaling_table,
    scaling_table_note,
)
from chandlery.bench.report.sections import detail_chapters, detail_sections
from chandlery.bench.report.step_costs import step_costs_lines
from chandlery.bench.results.document import (
    BulletList,
    Chart,
    CollapsedDetails,
    Paragraph,
    ReportBlock,
    ReportTable,
    Section,
    as_markdown,
    as_terminal_lines,
    render_template,
)
from chandlery.bench.results.folder import (
    FIGURES_FILE,
    MANIFEST_FILE,
    RESULTS_FILE,
    SCENARIO_FILE,
    from_json_data,
)
from chandlery.bench.results.records import MachineInfo
from chandlery.bench.results.terminal_text import wrap_line
from chandlery.common.durable_files import write_durably

CONFIDENCE_INTERVAL_NOTE = "Brackets are confidence intervals of at least 95 %."
REPRODUCE_COMMAND = f"chandlery bench reproduce {MANIFEST_FILE}"
SHARED_CAVEATS_NOTE = (
    "The [shared limits](../README.md#shared-limits) and "
    "[trust assumptions](../README.md#trust) also apply."
)
TERMINAL_CAVEATS_MAX = 3
UNFOLDED_PROBLEMS_MAX = 3


def headline_charts(findings: RunFindings) -> list[Chart]:
    """Return the charts of the published page. Each is also available as a
    standalone image, through its `svg` and `svg_file_name` attributes.
    """
    first = _leading_scaling_chart(findings.throughput)
    first = (
        first
        or load_sweep_chart(findings.throughput)
        or latency_chart(findings.latency)
    )
    charts = (
        first,
        daily_load_chart(findings.latency),
        main_fault_chart(findings.failures),
    )
    return [chart for chart in charts if chart]


def _leading_scaling_chart(throughput: Throughput) -> Chart | None:
    return scaling_chart(throughput) if throughput.run.is_scaling_run else None


def summary_table(findings: RunFindings) -> ReportTable:
    """Return the table of key figures."""
    if findings.run.is_scaling_run:
        return scaling_table(findings.throughput)
    return headline_table(findings)


def release_label(manifest: Mapping[str, Any]) -> str:
    """Name the measured release, and its commit if the run's manifest records one."""
    release = f"chandlery {manifest['packages'].get('chandlery', '(unknown release)')}"
    commit = manifest.get("commit")
    return f"{release} (commit {commit[:8]})" if commit else release


def machine_label(manifest: Mapping[str, Any]) -> str:
    """Name the processor of a run's machine and its number of cores."""
    machine = from_json_data(MachineInfo, manifest["machine"])
    return f"{describe_cores(machine)} of {machine.cpu}"


def _run_conditions_text(findings: RunFindings) -> str:
    manifest = findings.run.manifest
    if manifest.cluster:
        machine = hardware_summary(manifest.cluster)
    else:
        machine = machine_label(findings.measurements.manifest)
        if not manifest.external_targets:
            machine = f"All servers shared {machine}"
    date = time.strftime("%Y-%m-%d", time.gmtime(manifest.started_at))
    return f"Scenario {findings.run.scenario.name} · {machine} · {date}"


def _provenance_text(findings: RunFindings) -> str:
    manifest = findings.run.manifest
    kernel = "" if manifest.cluster else f" on {manifest.machine.kernel}"
    return (
        f"Workload {findings.run.wording.title}, measured by "
        f"{release_label(findings.measurements.manifest)}{kernel}, seed {manifest.seed}"
    )


def _status_text(overview: Overview) -> str:
    return " · ".join([overview.size, *(badge.text for badge in overview.badges)])


def _key_figures_section(findings: RunFindings) -> Section:
    table = summary_table(findings)
    has_intervals = any("[" in str(cell) for row in table.rows for cell in row[1:])
    blocks: list[ReportBlock] = [
        table,
        Paragraph(_key_figures_note(findings.throughput), "soft"),
        Paragraph(CONFIDENCE_INTERVAL_NOTE if has_intervals else "", "soft"),
    ]
    return Section("Key figures", blocks)


def _key_figures_note(throughput: Throughput) -> str:
    if throughput.run.is_scaling_run:
        return scaling_table_note(throughput.run)
    if not any(target.peak_cpu_ms_per_order for target in throughput.targets.values()):
        return ""
    wording = throughput.run.wording
    return (
        f"CPU per {wording.singular_noun} is usually lower at the peak, where more "
        f"{wording.plural_noun} share the idle CPU and the cost of a commit or block."
    )


def html_report(findings: RunFindings, progress_notice: str = "") -> str:
    """Return the report as one HTML page that works offline. A `progress_notice` marks
    it as the report of a run that is still going on.
    """
    overview = build_overview(findings, is_running=bool(progress_notice))
    key_figures = _key_figures_section(findings)
    chapters = [Chapter(key_figures.title, key_figures), *detail_chapters(findings)]
    has_choice = not (progress_notice or findings.run.is_scaling_run)
    more_problems = overview.problems[UNFOLDED_PROBLEMS_MAX:]
    return render_template(
        "report/templates/page.html",
        overview=overview,
        progress_notice=progress_notice,
        conditions=_run_conditions_text(findings),
        problem_blocks=[
            BulletList(overview.problems[:UNFOLDED_PROBLEMS_MAX]),
            CollapsedDetails(f"{len(more_problems)} more", [BulletList(more_problems)]),
        ],
        table=None if findings.run.is_scaling_run else comparison_table(findings),
        columns=choice_columns(findings) if has_choice else [],
        choice=choice_blocks(findings) if has_choice else [],
        rate_unit=findings.run.wording.rate_unit,
        scaling_chart=_leading_scaling_chart(findings.throughput),
        bar_drawing=bar_drawing,
        chapters=[chapter for chapter in chapters if chapter.blocks],
        provenance=_provenance_text(findings),
        reproduce_command=REPRODUCE_COMMAND,
    )


def write_html_report(findings: RunFindings, path: Path) -> Path:
    """Write the report for a browser and return its path."""
    write_durably(path, html_report(findings))
    return path


def write_published_page(findings: RunFindings, folder: Path) -> Path:
    """Write the Markdown page and its charts, and return the page's path."""
    for chart in headline_charts(findings):
        write_durably(folder / chart.svg_file_name, chart.svg)
    page = folder / "README.md"
    write_durably(page, markdown_report(findings))
    return page


def markdown_report(findings: RunFindings, shared: Collection[str] = ()) -> str:
    """Return the report as Markdown.

    If several runs are published together, `shared` holds the caveats that their index
    page lists. The report then links to that page for these caveats and for the trust
    assumptions.
    """
    overview = build_overview(findings)
    names = [MANIFEST_FILE, SCENARIO_FILE, FIGURES_FILE, RESULTS_FILE]
    if findings.cost.prices is not None:
        names.append(COST_FILE)
    status = Paragraph(f"{_status_text(overview)} · {_run_conditions_text(findings)}")
    setups = [f"{one.full_title}. {one.description}".strip() for one in overview.setups]
    opening = [] if findings.run.is_scaling_run else first_screen(findings)
    limits = [escape_markdown(x) for x in main_caveats(findings) if x not in shared]
    if shared:
        limits.append(SHARED_CAVEATS_NOTE)
    data = Paragraph(
        f"{escape_markdown(_provenance_text(findings))}. "
        f"Reproduce: `{REPRODUCE_COMMAND}`. "
        f"Data: {', '.join(f'[{name}]({name})' for name in names)}."
    )
    details = detail_sections(findings, shared)
    sections = [
        _escaped(Section("", [status, BulletList(overview.problems), *opening])),
        _markdown_findings(findings, overview),
        _escaped(Section("Targets", [BulletList(setups)])),
        _escaped(_key_figures_section(findings)),
        Section("Limits", [BulletList(limits)]),
        *(_escaped(section) for section in details if section.appears_in_markdown),
        Section("", [data]),
    ]
    return f"# {escape_markdown(overview.title)}\n\n{as_markdown(sections)}"


def _escaped(section: Section) -> Section:
    blocks = transform_report_text(section.blocks, escape_markdown)
    return Section(escape_markdown(section.title), blocks)


def _markdown_findings(findings: RunFindings, overview: Overview) -> Section:
    lines = [
        f"**{one.title}.** "
        + escape_markdown(" ".join(filter(None, [one.sentence, one.caveat, one.note])))
        for one in overview.findings
    ]
    conclusion = Paragraph(f"{overview.conclusion} {overview.audit}".strip())
    rest = transform_report_text(
        [conclusion, *map(Paragraph, overview.warnings), *headline_charts(findings)],
        escape_markdown,
    )
    return Section("Findings", [BulletList(lines), *rest])


def summary_lines(findings: RunFindings) -> list[str]:
    """Return the lines that a terminal shows at the end of a run."""
    overview = build_overview(findings)
    lines = [f"{one.title}: {one.sentence} {one.caveat}" for one in overview.findings]
    table, choice = summary_table(findings), []
    if not findings.run.is_scaling_run:
        # Problems and commands call the targets by their names.
        header = ["", *(setup.full_title for setup in overview.setups)]
        table = replace(comparison_table(findings), header=header)
        choice = choice_blocks(findings)
    paragraphs = [
        _wrapped([overview.title, _status_text(overview)]),
        _wrapped(overview.problems),
        as_terminal_lines([table]),
        _wrapped([scaling_table_note(findings.run)]),
        _wrapped(as_markdown([Section("", choice)]).splitlines()),
        _wrapped([*lines, overview.conclusion, overview.audit, *overview.warnings]),
        step_costs_lines(findings.throughput),
        _wrapped(region_lines(findings.regions)),
        _wrapped(log_lines(findings.conditions)),
        _wrapped([f"- {x}" for x in main_caveats(findings)[:TERMINAL_CAVEATS_MAX]]),
    ]
    return [line for lines in paragraphs if lines for line in ("", *lines)][1:]


def _wrapped(texts: list[str]) -> list[str]:
    return [line for text in texts for line in wrap_line(text, indent="  ")]
