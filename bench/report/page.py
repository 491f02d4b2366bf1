"""Writes a run's report for a browser, as a Markdown page, and for a terminal.

    write_html_report(result, run.path / "report.html")
    publish_report(result, Path("results"))
    print("\\n".join(summary_lines(result)))

All three formats open with the same sentence, table and caveats. The HTML page loads
no external resources. The Markdown page is generated only from the results, scenario
and manifest files published with it. Raw samples are not published, because they are
too large for a repository.
"""

import json
import shutil
import time
from collections.abc import Collection, Mapping
from html import escape
from importlib.resources import files
from pathlib import Path
from textwrap import wrap
from typing import Any

from chandlery.bench.analysis.cost import COST_FILE
from chandlery.bench.analysis.published import (
    FIGURES_FILE,
    RESULTS_FILE,
    is_published,
    read_run,
    save_results,
)
from chandlery.bench.analysis.run import RunResult
from chandlery.bench.report.caveats import main_caveats
from chandlery.bench.report.charts import (
    PUBLISHED_SVGS,
    daily_load_chart,
    fault_chart,
    latency_chart,
    load_sweep_chart,
)
from chandlery.bench.report.figures import medians_as_json
from chandlery.bench.report.headline import headline_table
from chandlery.bench.report.hosts import cluster_manifest_entry, hardware_summary
from chandlery.bench.report.machine import describe_cores, memory_filesystems
from chandlery.bench.report.markdown import escape_markdown, transform_report_text
from chandlery.bench.report.regions import region_lines
from chandlery.bench.report.scaling import is_scaling_run, scaling_chart, scaling_table
from chandlery.bench.report.sections import detail_sections
from chandlery.bench.report.summary import (
    describe_run_problems,
    is_smoke_run,
    opening_summary,
    recommend_targets,
)
from chandlery.bench.results.descriptor import topology_diagram
from chandlery.bench.results.document import (
    BulletList,
    Chart,
    Heading,
    Paragraph,
    ReportBlock,
    ReportTable,
    Section,
    as_html,
    as_markdown,
    as_terminal_lines,
    join_with_and,
)
from chandlery.bench.results.folder import (
    MANIFEST_FILE,
    RunFolder,
    from_json_data,
    write_json,
)
from chandlery.bench.results.records import MachineInfo

SMOKE_RUN_LABEL = "Smoke run: one trial per target"
TOPOLOGIES_TITLE = "Topologies"
DRAW_TOPOLOGIES_SCRIPT = """
for (const place of document.querySelectorAll("[data-picture]"))
  drawPicture(place, { isStill: true }).show(JSON.parse(place.dataset.picture));
"""
CONFIDENCE_INTERVAL_NOTE = (
    "Brackets are confidence intervals: at least 95 % for medians, 90 % for ratios."
)
REPRODUCE_COMMAND = f"chandlery bench reproduce {MANIFEST_FILE}"
SHARED_CAVEATS_NOTE = (
    "The [shared limits](../README.md#shared-limits) and "
    "[trust assumptions](../README.md#trust) also apply."
)
TERMINAL_CAVEATS_MAX = 3
TERMINAL_WIDTH = 88


def report_title(result: RunResult) -> str:
    """Return the report's title."""
    if is_scaling_run(result):
        return f"Scaling: {len(result.targets)} setups on equal servers"
    if result.measured_targets and is_smoke_run(result):
        return SMOKE_RUN_LABEL
    names = [target.name for target in result.targets]
    return (
        "Benchmark: "
        f"{join_with_and(names) if len(names) < 5 else f'{len(names)} targets'}"
    )


def headline_charts(result: RunResult) -> list[Chart]:
    """Return the charts at the top of the report. Each is also available as a
    standalone image, through its `svg` and `svg_file_name` attributes.
    """
    first = scaling_chart(result) if is_scaling_run(result) else None
    first = first or load_sweep_chart(result) or latency_chart(result)
    return [c for c in (first, daily_load_chart(result), fault_chart(result)) if c]


def summary_table(result: RunResult) -> ReportTable:
    """Return the table at the top of the report."""
    return scaling_table(result) if is_scaling_run(result) else headline_table(result)


def release_label(manifest: Mapping[str, Any]) -> str:
    """Name the measured release, and its commit if the run's manifest records one."""
    release = f"chandlery {manifest['packages'].get('chandlery', '(unknown release)')}"
    commit = manifest.get("commit")
    return f"{release} (commit {commit[:8]})" if commit else release


def machine_label(manifest: Mapping[str, Any]) -> str:
    """Name the processor of a run's machine and its number of cores."""
    machine = from_json_data(MachineInfo, manifest["machine"])
    return f"{describe_cores(machine)} of {machine.cpu_model}"


def _run_conditions_text(result: RunResult) -> str:
    manifest = result.manifest
    cluster = cluster_manifest_entry(result)
    workload = result.workload
    name = workload.digests[0].path if workload.digests else workload.name
    local = machine_label(manifest), result.typed_manifest.machine.kernel
    return " · ".join(
        [
            *([f"Workload {name}"] if not workload.is_builtin else []),
            f"Scenario {result.scenario.name}",
            release_label(manifest),
            *([hardware_summary(cluster)] if cluster else local),
            time.strftime("%Y-%m-%d", time.gmtime(result.typed_manifest.started_at)),
            f"seed {result.typed_manifest.seed}",
        ]
    )


def _table_with_confidence_note(table: ReportTable) -> list[ReportBlock]:
    has_intervals = any("[" in str(cell) for row in table.rows for cell in row[1:])
    return [table, Paragraph(CONFIDENCE_INTERVAL_NOTE if has_intervals else "", "soft")]


def _caveat_blocks(
    result: RunResult, shared: Collection[str] = ()
) -> list[ReportBlock]:
    lines = [line for line in main_caveats(result) if line not in shared]
    lines += [SHARED_CAVEATS_NOTE] if shared else []
    return [Heading("Limits"), BulletList(lines)] if lines else []


def write_html_report(result: RunResult, path: Path) -> Path:
    """Write the report for a browser and return its path."""
    title = escape(report_title(result))
    (headline, reason) = opening_summary(result)
    problems = as_html([BulletList(describe_run_problems(result))])
    sections = "\n".join(
        f"<section><h2>{escape(section.title)}</h2>{content}</section>"
        for section in detail_sections(result)
        if (content := as_html(section.blocks))
    )
    package_files = files("chandlery.bench.report")
    style, script = (
        (package_files / name).read_text(encoding="utf-8")
        for name in ("page.css", "page.js")
    )
    page = (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{title}</title><style>{style}</style></head><body><main>\n"
        f"<h1{_recommendation_html_attributes(result)}>{title}</h1>"
        f'<p class="soft">{escape(_run_conditions_text(result))} '
        f"{_status_badges(result)}</p>"
        f'<p class="lead"><b>{escape(headline)}</b> {escape(reason)}</p>'
        + (problems and f'<div class="box bad">{problems}</div>')
        + '<div class="first"><div>'
        + f"{as_html(_table_with_confidence_note(summary_table(result)))}</div>"
        f"<div>{as_html(headline_charts(result))}</div></div>{as_html(_caveat_blocks(result))}"
        f'<p class="soft">Reproduce: <code>{REPRODUCE_COMMAND}</code></p>\n'
        f"{sections}{_topology_section(result)}</main><script>{script}</script></body></html>\n"
    )
    path.write_text(page, encoding="utf-8")
    return path


def _recommendation_html_attributes(result: RunResult) -> str:
    """Return the recommendation as HTML `data-` attributes, so that programs can read
    it without parsing the report's text.
    """
    if result.has_only_medians or is_smoke_run(result):
        return ""
    advice = recommend_targets(result)
    fields = {
        "case": advice.kind.name.lower(),
        "trusting": " ".join(advice.best_if_operator_trusted.winner_names),
        "shared": " ".join(advice.best_if_operator_untrusted.winner_names),
    }
    return "".join(f' data-{name}="{escape(value)}"' for name, value in fields.items())


def _topology_section(result: RunResult) -> str:
    """Return a section with each target's topology, drawn as on the live page."""
    descriptors = [
        target.descriptor for target in result.measured_targets if target.descriptor
    ]
    diagrams = [topology_diagram(d.as_json()) for d in descriptors if d.components]
    for diagram in () if result.workload.is_builtin else diagrams:
        diagram["parts"][0]["label"] = "Clients"
    if not diagrams:
        return ""
    script = files("chandlery.bench.live") / "static" / "picture.js"
    boxes = [
        f'<div data-picture="{escape(json.dumps(diagram))}"></div>'
        for diagram in diagrams
    ]
    return (
        f"<section><h2>{TOPOLOGIES_TITLE}</h2>"
        f'<div class="pictures">{"".join(boxes)}</div></section>\n'
        f'<script type="module">{script.read_text(encoding="utf-8")}'
        f"{DRAW_TOPOLOGIES_SCRIPT}</script>\n"
    )


def _status_badges(result: RunResult) -> str:
    """Return the badges that show the run's validity and the result of its checks."""
    badges = {}
    if not result.is_valid:
        badges["invalid"] = ("measurement INVALID or incomplete", "bad")
    elif not result.is_complete:
        badges["incomplete"] = ("fewer valid trials than planned", "note")
    else:
        badges["valid"] = ("measurement valid", "good")
    if not result.passes_all_checks:
        badges["failed"] = ("a check FAILED", "bad")
    elif result.workload.is_builtin or result.is_audited:
        badges["passed"] = ("all checks pass", "good")
    else:
        is_partly = any(
            t.order_verdict for target in result.measured_targets for t in target.trials
        )
        badges["unaudited"] = (f"{'in part ' if is_partly else ''}not audited", "note")
    if memory_filesystems(result):
        badges["memory"] = ("data in memory, not on a disk", "bad")
    spans = (
        f'<span class="badge {tone}" data-badge="{name}">{escape(text)}</span>'
        for name, (text, tone) in badges.items()
    )
    return " ".join(spans)


def publish_report(result: RunResult, folder: Path) -> Path:
    """Publish a benchmark run in `folder`, and return the path of its Markdown page.

    The data files are written first. The page and its charts are then generated from
    those files. If the run was already published elsewhere, its results are copied
    instead of recomputed.
    """
    folder.mkdir(parents=True, exist_ok=True)
    had_page = is_published(folder)
    if folder.resolve() != result.folder.resolve():
        for name in (
            MANIFEST_FILE,
            "scenario.toml",
            FIGURES_FILE,
            RESULTS_FILE,
            COST_FILE,
        ):
            # Delete the file that an earlier publication left here. The new run may not
            # overwrite it, and the old file would then look like part of the new run.
            if had_page:
                (folder / name).unlink(missing_ok=True)
            if (result.folder / name).is_file():
                shutil.copyfile(result.folder / name, folder / name)
    if not is_published(result.folder):
        save_results(result, folder)
    if not result.has_only_medians:
        write_json(folder / FIGURES_FILE, medians_as_json(result))
    if folder.resolve() != result.folder.resolve():
        _hide_workload_directory(folder, result.workload.file)
    published = read_run(RunFolder.open(folder))
    for name in PUBLISHED_SVGS if had_page else ():
        (folder / name).unlink(missing_ok=True)
    for chart in headline_charts(published):
        (folder / chart.svg_file_name).write_text(chart.svg, encoding="utf-8")
    page = folder / "README.md"
    page.write_text(markdown_report(published), encoding="utf-8")
    return page


def _hide_workload_directory(folder: Path, file: str) -> None:
    """Shorten the workload's path in the published data files to the file's name."""
    if not file:
        return
    for name in (MANIFEST_FILE, "scenario.toml", FIGURES_FILE, RESULTS_FILE):
        if not (folder / name).is_file():
            continue
        text = (folder / name).read_text(encoding="utf-8")
        for is_ascii in (True, False):
            old, new = (
                json.dumps(path, ensure_ascii=is_ascii)[1:-1]
                for path in (file, Path(file).name)
            )
            text = text.replace(old, new)
        (folder / name).write_text(text, encoding="utf-8")


def markdown_report(result: RunResult, shared: Collection[str] = ()) -> str:
    """Return the report as Markdown.

    If several runs are published together, `shared` holds the caveats that their index
    page lists. The report then links to that page for these caveats and for the trust
    assumptions.
    """
    headline, reason = opening_summary(result)
    names = [MANIFEST_FILE, "scenario.toml", FIGURES_FILE] + (
        [RESULTS_FILE] if not result.has_only_medians else []
    )
    names += [COST_FILE] if (result.folder / COST_FILE).is_file() else []
    # The shop's text holds no names that a user chose, and may contain Markdown.
    escape_text = str if result.workload.is_builtin else escape_markdown
    intro: list[ReportBlock] = [
        BulletList(describe_run_problems(result)),
        *_table_with_confidence_note(summary_table(result)),
        *headline_charts(result),
        *_caveat_blocks(result, shared),
    ]
    intro = [
        Paragraph(escape_text(_run_conditions_text(result))),
        Paragraph(f"**{escape_text(headline)}** {escape_text(reason)}".strip()),
        *transform_report_text(intro, escape_text),
        Paragraph(
            f"Reproduce: `{REPRODUCE_COMMAND}`. "
            f"Data: {', '.join(f'[{name}]({name})' for name in names)}."
        ),
    ]
    published = [
        Section(section.title, transform_report_text(section.blocks, escape_text))
        for section in detail_sections(result, shared)
        if section.appears_in_markdown
    ]
    return (
        f"# {report_title(result)}\n\n{as_markdown([Section('', intro), *published])}"
    )


def summary_lines(result: RunResult) -> list[str]:
    """Return the lines that a terminal shows at the end of a run."""
    sentence = wrap(
        " ".join(opening_summary(result)), TERMINAL_WIDTH, break_on_hyphens=False
    )
    paragraphs = [
        [report_title(result), *sentence],
        describe_run_problems(result),
        region_lines(result),
        as_terminal_lines([summary_table(result)]),
        [f"- {line}" for line in main_caveats(result)[:TERMINAL_CAVEATS_MAX]],
    ]
    return [line for lines in paragraphs if lines for line in ("", *lines)][1:]
