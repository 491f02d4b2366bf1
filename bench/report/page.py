"""Writes a run's report for a browser, as a Markdown page, and for a terminal.

    write_html_report(findings, run.path / "report.html")
    write_published_page(findings, Path("results"))
    print("\\n".join(summary_lines(findings)))

All three formats open with the same first screen. The HTML page loads
no external resources. The Markdown page is generated only from the results, scenario
and manifest files published with it. Raw samples are not published, because they are
too large for a repository.
"""

import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from chandlery.bench.analysis.costs.demand import COST_FILE
from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.analysis.setups import Deployment, RunSetup
from chandlery.bench.report.answer import answer_text
from chandlery.bench.report.audit import audit_summary
from chandlery.bench.report.caveats import run_warnings
from chandlery.bench.report.failures.outcomes import rounded_outage_s
from chandlery.bench.report.first_screen import (
    FAULTS_HEADING,
    choice_columns,
    first_screen,
    first_table,
    table_notes,
)
from chandlery.bench.report.hosts import hardware_summary
from chandlery.bench.report.logs import log_lines
from chandlery.bench.report.machine import describe_cores
from chandlery.bench.report.markdown import escape_markdown, transform_report_text
from chandlery.bench.report.regions import regions_table
from chandlery.bench.report.sections import (
    evidence_chapters,
)
from chandlery.bench.report.verdict import describe_run_problems, status_badges
from chandlery.bench.results.document import (
    BulletList,
    Chart,
    CollapsedDetails,
    Paragraph,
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
from chandlery.bench.workload.wording import capitalized
from chandlery.common.durable_files import write_durably

REPRODUCE_COMMAND = f"chandlery bench reproduce {MANIFEST_FILE}"
UNFOLDED_PROBLEMS_MAX = 3


def report_title(run: RunSetup) -> str:
    """Return a title that names the workload, and the backends that were compared."""
    if len(run.deployments) == 1:
        subject = run.deployments[0].title
    else:
        subject = " vs. ".join(dict.fromkeys(map(_backend_name, run.deployments)))
    return f"{subject}: {run.wording.title}"


def _backend_name(target: Deployment) -> str:
    if target.is_external or target.title == target.name:
        return target.name
    return "blockchain" if target.is_chain else "PostgreSQL"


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
    date = time.strftime("%Y-%m-%d", time.gmtime(manifest.started_at))
    return f"{machine} · {date}"


def _provenance_text(findings: RunFindings) -> str:
    manifest = findings.run.manifest
    kernel = "" if manifest.cluster else f" on {manifest.machine.kernel}"
    return (
        f"Scenario {findings.run.scenario.name}, measured by "
        f"{release_label(findings.measurements.manifest)}{kernel}, seed {manifest.seed}"
    )


def _status_text(findings: RunFindings) -> str:
    badges = (badge.text for badge in status_badges(findings.verdict))
    return " · ".join([*badges, _run_conditions_text(findings)])


def html_report(findings: RunFindings, progress_notice: str = "") -> str:
    """Return the report as one HTML page that works offline. A `progress_notice` marks
    it as the report of a run that is still going on, which has no answer yet.
    """
    problems = describe_run_problems(findings.verdict)
    more = problems[UNFOLDED_PROBLEMS_MAX:]
    return render_template(
        "report/templates/page.html",
        run=findings.run,
        title=report_title(findings.run),
        badges=status_badges(findings.verdict, is_running=bool(progress_notice)),
        conditions=_run_conditions_text(findings),
        progress_notice=progress_notice,
        problems=problems
        and [
            BulletList(problems[:UNFOLDED_PROBLEMS_MAX]),
            CollapsedDetails(f"{len(more)} more", [BulletList(more)]),
        ],
        answer="" if progress_notice else answer_text(findings),
        table=first_table(findings),
        faults_heading=FAULTS_HEADING,
        notes=BulletList(table_notes(findings)),
        columns=[] if progress_notice else choice_columns(findings),
        fault_by_label={capitalized(name): name for name in findings.choice.faults},
        rounded_outage_s=rounded_outage_s,
        has_peaks=findings.throughput.has_sweep,
        audit=_audit_text(findings),
        warnings=BulletList(run_warnings(findings)),
        chapters=evidence_chapters(findings),
        provenance=_provenance_text(findings),
        reproduce_command=REPRODUCE_COMMAND,
    )


def write_html_report(findings: RunFindings, path: Path) -> Path:
    """Write the report for a browser and return its path."""
    write_durably(path, html_report(findings))
    return path


def published_charts(findings: RunFindings) -> list[Chart]:
    """Return the charts that the Markdown page shows as image files."""
    charts = (chart for one in evidence_chapters(findings) for chart in one.charts)
    return [chart for chart in charts if chart and chart.svg_file_name]


def write_published_page(findings: RunFindings, folder: Path) -> Path:
    """Write the Markdown page and its charts, and return the page's path."""
    for chart in published_charts(findings):
        write_durably(folder / chart.svg_file_name, chart.svg)
    page = folder / "README.md"
    write_durably(page, markdown_report(findings))
    return page


def markdown_report(findings: RunFindings) -> str:
    """Return the first screen and the main evidence as Markdown."""
    problems = BulletList(describe_run_problems(findings.verdict))
    status = Paragraph(_status_text(findings))
    sections = [
        Section("", [status, problems, *first_screen(findings)]),
        Section("Warnings", [BulletList(run_warnings(findings))]),
        Section("Charts", published_charts(findings)),
        *(
            section
            for chapter in evidence_chapters(findings)
            for section in (chapter.lead, *chapter.sections)
            if section and section.appears_in_markdown
        ),
        Section("Audit", [Paragraph(_audit_text(findings))]),
    ]
    names = [MANIFEST_FILE, SCENARIO_FILE, FIGURES_FILE, RESULTS_FILE]
    if findings.cost.prices is not None:
        names.append(COST_FILE)
    data = Paragraph(
        f"{escape_markdown(_provenance_text(findings))}. "
        f"Reproduce: `{REPRODUCE_COMMAND}`. "
        f"Data: {', '.join(f'[{name}]({name})' for name in names)}."
    )
    body = as_markdown([*map(_escaped, sections), Section("Data", [data])])
    return f"# {escape_markdown(report_title(findings.run))}\n\n{body}"


def _audit_text(findings: RunFindings) -> str:
    return audit_summary(findings.audit) if findings.run.measured else ""


def _escaped(section: Section) -> Section:
    blocks = transform_report_text(section.blocks, escape_markdown)
    return Section(escape_markdown(section.title), blocks)


def summary_lines(findings: RunFindings) -> list[str]:
    """Return the lines that a terminal shows at the end of a run."""
    regions = [regions_table(findings.regions)] if findings.run.scenario.sites else []
    warnings = (f"Warning: {warning}" for warning in run_warnings(findings))
    paragraphs = [
        _wrapped([report_title(findings.run), _status_text(findings)]),
        _wrapped(describe_run_problems(findings.verdict)),
        wrap_line(answer_text(findings)),
        as_terminal_lines([first_table(findings)]),
        _wrapped(f"- {note}" for note in table_notes(findings)),
        as_terminal_lines(regions),
        _wrapped([_audit_text(findings), *warnings, *log_lines(findings.conditions)]),
    ]
    return [line for lines in paragraphs if lines for line in ("", *lines)][1:]


def _wrapped(texts: Iterable[str]) -> list[str]:
    return [line for text in texts for line in wrap_line(text, indent="  ")]
