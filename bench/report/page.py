"""Writes a run's report for a browser, as a Markdown page, and for a terminal.

    write_page(result, run.path / "report.html")
    publish(result, Path("results"))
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
    FIGURES,
    RESULTS,
    is_published,
    read_run,
    save_results,
)
from chandlery.bench.analysis.run import RunResult
from chandlery.bench.report.answer import advice_of, answer, is_smoke_run, problems_of
from chandlery.bench.report.charts import (
    PUBLISHED_SVGS,
    day_chart,
    fault_chart,
    knee_chart,
    latency_chart,
)
from chandlery.bench.report.figures import medians_of
from chandlery.bench.report.headline import headline_table
from chandlery.bench.report.hosts import cluster_of, hardware
from chandlery.bench.report.limits import main_limits
from chandlery.bench.report.markdown import escape_markdown, map_text
from chandlery.bench.report.regions import place_lines
from chandlery.bench.report.scaling import is_scaling_run, scaling_chart, scaling_table
from chandlery.bench.report.sections import sections_of
from chandlery.bench.results.descriptor import drawing_of
from chandlery.bench.results.document import (
    Block,
    Bullets,
    Chart,
    Heading,
    Section,
    Table,
    Text,
    as_html,
    as_lines,
    as_markdown,
    listed,
    plural,
)
from chandlery.bench.results.folder import MANIFEST, RunFolder, write_json

SMOKE_RUN = "Smoke run: one trial per target"
PICTURES = "Topologies"
DRAW = """
for (const place of document.querySelectorAll("[data-picture]"))
  drawPicture(place, { isStill: true }).show(JSON.parse(place.dataset.picture));
"""
BRACKETS = (
    "Brackets are confidence intervals: at least 95 % for medians, 90 % for ratios."
)
REPRODUCE = f"chandlery bench reproduce {MANIFEST}"
SEE_INDEX = (
    "The [shared limits](../README.md#shared-limits) and "
    "[trust assumptions](../README.md#trust) also apply."
)
TERMINAL_LIMITS = 3
TERMINAL_WIDTH = 88


def title_of(result: RunResult) -> str:
    """Return the report's title."""
    if is_scaling_run(result):
        return f"Scaling: {len(result.targets)} setups on equal servers"
    if result.measured and is_smoke_run(result):
        return SMOKE_RUN
    names = [target.name for target in result.targets]
    return f"Benchmark: {listed(names) if len(names) < 5 else f'{len(names)} targets'}"


def headline_charts(result: RunResult) -> list[Chart]:
    """Return the charts at the top of the report. Each is also available as a
    standalone image, through its `svg` and `file` attributes.
    """
    first = scaling_chart(result) if is_scaling_run(result) else None
    first = first or knee_chart(result) or latency_chart(result)
    return [c for c in (first, day_chart(result), fault_chart(result)) if c]


def first_table(result: RunResult) -> Table:
    """Return the table at the top of the report."""
    return scaling_table(result) if is_scaling_run(result) else headline_table(result)


def release_of(manifest: Mapping[str, Any]) -> str:
    """Name the measured release, and its commit if the run's manifest records one."""
    release = f"chandlery {manifest['packages'].get('chandlery', '(unknown release)')}"
    commit = manifest.get("commit")
    return f"{release} (commit {commit[:8]})" if commit else release


def machine_of(manifest: Mapping[str, Any]) -> str:
    """Name the processor of a run's machine and its number of cores."""
    machine = manifest["machine"]
    return f"{plural(machine['cores'], 'core')} of {machine['cpu']}"


def _conditions(result: RunResult) -> str:
    manifest, cluster = result.manifest, cluster_of(result)
    workload = result.workload
    name = workload.digests[0].path if workload.digests else workload.name
    local = machine_of(manifest), result.record.machine.kernel
    return " · ".join(
        [
            *[f"Workload {name}"] * (not workload.is_builtin),
            f"Scenario {result.scenario.name}",
            release_of(manifest),
            *([hardware(cluster)] if cluster else local),
            time.strftime("%Y-%m-%d", time.gmtime(result.record.started_at)),
            f"seed {result.record.seed}",
        ]
    )


def _with_note(table: Table) -> list[Block]:
    has_intervals = any("[" in str(cell) for row in table.rows for cell in row[1:])
    return [table, Text(BRACKETS if has_intervals else "", "soft")]


def _limits(result: RunResult, shared: Collection[str] = ()) -> list[Block]:
    lines = [line for line in main_limits(result) if line not in shared]
    lines += [SEE_INDEX] * bool(shared)
    return [Heading("Limits"), Bullets(lines)] if lines else []


def write_page(result: RunResult, path: Path) -> Path:
    """Write the report for a browser and return its path."""
    title, (headline, reason) = escape(title_of(result)), answer(result)
    problems = as_html([Bullets(problems_of(result))])
    sections = "\n".join(
        f"<section><h2>{escape(section.title)}</h2>{content}</section>"
        for section in sections_of(result)
        if (content := as_html(section.blocks))
    )
    here = files("chandlery.bench.report")
    style, script = (
        (here / name).read_text(encoding="utf-8") for name in ("page.css", "page.js")
    )
    page = (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{title}</title><style>{style}</style></head><body><main>\n"
        f"<h1{_advice_attributes(result)}>{title}</h1>"
        f'<p class="soft">{escape(_conditions(result))} {_badges(result)}</p>'
        f'<p class="lead"><b>{escape(headline)}</b> {escape(reason)}</p>'
        + (problems and f'<div class="box bad">{problems}</div>')
        + f'<div class="first"><div>{as_html(_with_note(first_table(result)))}</div>'
        f"<div>{as_html(headline_charts(result))}</div></div>{as_html(_limits(result))}"
        f'<p class="soft">Reproduce: <code>{REPRODUCE}</code></p>\n'
        f"{sections}{_pictures(result)}</main><script>{script}</script></body></html>\n"
    )
    path.write_text(page, encoding="utf-8")
    return path


def _advice_attributes(result: RunResult) -> str:
    """Return the recommendation as HTML `data-` attributes, so that programs can read
    it without parsing the report's text.
    """
    if result.is_abridged or is_smoke_run(result):
        return ""
    advice = advice_of(result)
    fields = {
        "case": advice.case.name.lower(),
        "trusting": " ".join(advice.trusting.names),
        "shared": " ".join(advice.shared.names),
    }
    return "".join(f' data-{name}="{escape(value)}"' for name, value in fields.items())


def _pictures(result: RunResult) -> str:
    """Return a section with each target's topology, drawn as on the live page."""
    known = [target.descriptor for target in result.measured if target.descriptor]
    drawings = [drawing_of(one.as_json()) for one in known if one.components]
    for each in () if result.workload.is_builtin else drawings:
        each["parts"][0]["label"] = "Clients"
    if not drawings:
        return ""
    drawing = files("chandlery.bench.live") / "static" / "picture.js"
    boxes = [
        f'<div data-picture="{escape(json.dumps(each))}"></div>' for each in drawings
    ]
    return (
        f"<section><h2>{PICTURES}</h2>"
        f'<div class="pictures">{"".join(boxes)}</div></section>\n'
        f'<script type="module">{drawing.read_text(encoding="utf-8")}{DRAW}</script>\n'
    )


def _badges(result: RunResult) -> str:
    """Return the badges that show the run's validity and the result of its checks."""
    badges = {}
    if not result.is_valid:
        badges["invalid"] = ("measurement INVALID or incomplete", "bad")
    elif not result.is_complete:
        badges["incomplete"] = ("fewer valid trials than planned", "note")
    else:
        badges["valid"] = ("measurement valid", "good")
    if not result.passes:
        badges["failed"] = ("a check FAILED", "bad")
    elif result.workload.is_builtin or result.is_audited:
        badges["passed"] = ("all checks pass", "good")
    else:
        is_partly = any(t.orders for one in result.measured for t in one.trials)
        badges["unaudited"] = (f"{'in part ' * is_partly}not audited", "note")
    spans = (
        f'<span class="badge {tone}" data-badge="{name}">{escape(text)}</span>'
        for name, (text, tone) in badges.items()
    )
    return " ".join(spans)


def publish(result: RunResult, folder: Path) -> Path:
    """Publish a benchmark run in `folder`, and return the path of its Markdown page.

    The data files are written first. The page and its charts are then generated from
    those files. If the run was already published elsewhere, its results are copied
    instead of recomputed.
    """
    folder.mkdir(parents=True, exist_ok=True)
    had_page = is_published(folder)
    if folder.resolve() != result.folder.resolve():
        for name in (MANIFEST, "scenario.toml", FIGURES, RESULTS, COST_FILE):
            # Delete the file that an earlier publication left here. The new run may not
            # overwrite it, and the old file would then look like part of the new run.
            if had_page:
                (folder / name).unlink(missing_ok=True)
            if (result.folder / name).is_file():
                shutil.copyfile(result.folder / name, folder / name)
    if not is_published(result.folder):
        save_results(result, folder)
    if not result.is_abridged:
        write_json(folder / FIGURES, medians_of(result))
    published = read_run(RunFolder.open(folder))
    for name in PUBLISHED_SVGS if had_page else ():
        (folder / name).unlink(missing_ok=True)
    for chart in headline_charts(published):
        (folder / chart.file).write_text(chart.svg, encoding="utf-8")
    page = folder / "README.md"
    page.write_text(page_of(published), encoding="utf-8")
    return page


def page_of(result: RunResult, shared: Collection[str] = ()) -> str:
    """Return the report as Markdown.

    If several runs are published together, `shared` holds the caveats that their index
    page lists. The report then links to that page for these caveats and for the trust
    assumptions.
    """
    headline, reason = answer(result)
    names = [MANIFEST, "scenario.toml", FIGURES] + [RESULTS] * (not result.is_abridged)
    names += [COST_FILE] * (result.folder / COST_FILE).is_file()
    # The shop's text holds no names that a user chose, and may contain Markdown.
    safe = str if result.workload.is_builtin else escape_markdown
    first: list[Block] = [
        Bullets(problems_of(result)),
        *_with_note(first_table(result)),
        *headline_charts(result),
        *_limits(result, shared),
    ]
    first = [
        Text(safe(_conditions(result))),
        Text(f"**{safe(headline)}** {safe(reason)}".strip()),
        *map_text(first, safe),
        Text(
            f"Reproduce: `{REPRODUCE}`. "
            f"Data: {', '.join(f'[{name}]({name})' for name in names)}."
        ),
    ]
    published = [
        Section(one.title, map_text(one.blocks, safe))
        for one in sections_of(result, shared)
        if one.published
    ]
    return f"# {title_of(result)}\n\n{as_markdown([Section('', first), *published])}"


def summary_lines(result: RunResult) -> list[str]:
    """Return the lines that a terminal shows at the end of a run."""
    sentence = wrap(" ".join(answer(result)), TERMINAL_WIDTH, break_on_hyphens=False)
    paragraphs = [
        [title_of(result), *sentence],
        problems_of(result),
        place_lines(result),
        as_lines([first_table(result)]),
        [f"- {line}" for line in main_limits(result)[:TERMINAL_LIMITS]],
    ]
    return [line for lines in paragraphs if lines for line in ("", *lines)][1:]
