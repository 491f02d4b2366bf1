"""Regenerates every published figure from the data that is stored in docs/results.

    make republish

This writes the pages and charts in docs/results, and the generated blocks of README.md
and the manual. Run it after changing the text of reports, and review the diff: the
published pages are the golden test of the reports' wording. The measured data is never
changed; `make results` replaces it.
"""

import html
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.method import find_rerun_of_trial
from chandlery.bench.analysis.published import read_run
from chandlery.bench.analysis.run import RunResult
from chandlery.bench.cli import DEFAULT_SCENARIO
from chandlery.bench.commands.runs import publish_report
from chandlery.bench.errors import BenchError
from chandlery.bench.report.caveats import run_warnings
from chandlery.bench.report.charts import trade_off_chart
from chandlery.bench.report.first_screen import first_screen
from chandlery.bench.report.markdown import escape_markdown, transform_report_text
from chandlery.bench.report.page import (
    machine_label,
    markdown_report,
    release_label,
)
from chandlery.bench.results.document import (
    BulletList,
    Paragraph,
    ReportBlock,
    ReportRow,
    ReportTable,
    Section,
    as_markdown,
    format_number,
    join_with_and,
)
from chandlery.bench.results.folder import RunFolder, read_json
from tools.contract_figures import comparison_blocks
from tools.story_ending import story_ending

REPOSITORY_ROOT = Path(__file__).parents[1]
RESULTS_DIR = REPOSITORY_ROOT / "docs" / "results"
COMPONENT_FIGURES_PATH = RESULTS_DIR / "components.json"
CONTRACT_FIGURES_PATH = RESULTS_DIR / "contracts.json"
SITES_RUN = "sites"
PUBLISHED_RUN_NAMES = ("choose", "disasters", "overload", SITES_RUN)
"""The folders of docs/results. All but `SITES_RUN` are named after their scenarios."""
GENERATED_BLOCK_PATTERN = re.compile(
    r"(<!-- results:[^\n]*\n).*(<!-- end of results -->)", re.DOTALL
)
"""The generated block of a hand-written page, with its two marker lines."""
FINDINGS_BLOCK_PATTERN = re.compile(
    r"(<!-- findings:[^\n]*\n).*(<!-- end of findings -->)", re.DOTALL
)
"""The generated block of the README."""
STORY_CHOICE_PATTERN = re.compile(
    r"(<!-- choice:[^\n]*\n).*?( *<!-- end of choice -->)", re.DOTALL
)
"""The generated block with which the story and its recording end."""
STORY_PAGES = ("bench/teaching/story/page/index.html", "docs/story.html")
RunsByScenario = Mapping[str, RunResult]


def store_run(name: str, source: Path) -> None:
    """Publish the benchmark run in `source` as the run `name`."""
    publish_report(read_run(RunFolder.open(source)), RESULTS_DIR / name)


def published_runs() -> RunsByScenario:
    """Return the runs that have been published, by name."""
    names = (name for name in PUBLISHED_RUN_NAMES if (RESULTS_DIR / name).is_dir())
    return {name: read_run(RunFolder.open(RESULTS_DIR / name)) for name in names}


def render_pages(runs: RunsByScenario) -> dict[Path, str]:
    """Return the text that each wholly or partly generated file should have. Raises
    BenchError if the run that the README shows is missing.
    """
    if DEFAULT_SCENARIO not in runs:
        raise BenchError(f"first run `make results PARTS={DEFAULT_SCENARIO}`")
    readme = REPOSITORY_ROOT / "README.md"
    performance = REPOSITORY_ROOT / "docs" / "performance.md"
    return {
        **{
            run.folder / "README.md": markdown_report(findings_of(run))
            for run in runs.values()
        },
        **_story_pages(runs[DEFAULT_SCENARIO]),
        RESULTS_DIR / "README.md": render_index_page(runs),
        readme: _replace_block(
            readme.read_text(encoding="utf-8"),
            findings_blocks(runs[DEFAULT_SCENARIO]),
            FINDINGS_BLOCK_PATTERN,
        ),
        performance: _replace_block(
            performance.read_text(encoding="utf-8"),
            component_table_blocks(COMPONENT_FIGURES_PATH)
            + contract_table_blocks(CONTRACT_FIGURES_PATH),
        ),
    }


def _story_pages(run: RunResult) -> dict[Path, str]:
    """Return the story's pages, which end with the run's answer."""
    block = "".join(
        f"      <dt>{html.escape(need)}</dt><dd>{html.escape(text)}</dd>\n"
        for need, text in story_ending(findings_of(run))
    )
    return {
        path: STORY_CHOICE_PATTERN.sub(
            lambda match: match[1] + block + match[2], path.read_text(encoding="utf-8")
        )
        for path in (REPOSITORY_ROOT / name for name in STORY_PAGES)
    }


def findings_blocks(run: RunResult) -> list[ReportBlock]:
    """Return the README's findings: the first screen of the default run's report."""
    findings = findings_of(run)
    folder = f"docs/results/{run.scenario.name}"
    blocks = transform_report_text(first_screen(findings), escape_markdown)
    if chart := trade_off_chart(findings):
        picture = f"![{chart.title}]({folder}/{chart.svg_file_name})"
        blocks.append(Paragraph(picture))
    source = (
        f"The [report]({folder}/README.md) has the evidence, from "
        f"{machine_label(run.manifest)}."
    )
    warnings = BulletList([*map(escape_markdown, run_warnings(findings))])
    return [*blocks, Paragraph(source), warnings]


def _replace_block(
    text: str,
    blocks: Sequence[ReportBlock],
    pattern: re.Pattern[str] = GENERATED_BLOCK_PATTERN,
) -> str:
    block = as_markdown([Section("", blocks)])
    return pattern.sub(lambda match: f"{match[1]}\n{block}\n{match[2]}", text)


# The index of docs/results


def render_index_page(runs: RunsByScenario) -> str:
    """Return the page that lists the runs."""
    rows: list[ReportRow] = [
        [
            f"[{name}]({name}/README.md)",
            _scenario_text(run),
            release_label(run.manifest),
            machine_label(run.manifest),
            _invalid_trial_count_text(run),
        ]
        for name, run in runs.items()
    ]
    intro: list[ReportBlock] = [
        ReportTable(("run", "scenario", "release", "machine", "invalid trials"), rows),
        Paragraph(
            "`make results` measures and publishes these runs. A trial is repeated "
            "only if it was interrupted or [invalid](../methodology.md#valid-trials). "
            "The [limits of the method](../methodology.md#limits-of-the-method) apply "
            "to all of them. [Component performance](../performance.md) has the other "
            "figures."
        ),
    ]
    return "# Results\n\n" + as_markdown([Section("", intro)])


def _scenario_text(run: RunResult) -> str:
    cities = [site.name.title() for site in run.scenario.sites]
    places = f" Clients and servers are in {join_with_and(cities)}." if cities else ""
    return run.scenario.summary + places


def _invalid_trial_count_text(run: RunResult) -> str:
    trials = [
        (target, trial) for target in run.measured_targets for trial in target.trials
    ]
    reruns = [find_rerun_of_trial(*pair) for pair in trials if not pair[1].is_valid]
    count = sum(trial is not None for trial in reruns)
    return f"{len(reruns)} of {len(trials)}" + (f"; {count} repeated" if reruns else "")


# The figures of docs/performance.md


def component_table_blocks(path: Path) -> list[ReportBlock]:
    """Return the table of the component figures that are stored in `path`."""
    if not path.exists():
        return [Paragraph("There is no measurement yet. `make results` makes one.")]
    data = read_json(path)
    rows: list[ReportRow] = [
        [
            figure["metric"],
            f"{format_number(figure['value'])} {figure['unit']}",
            f"`tools/{figure['tool']}.py`",
        ]
        for figure in data["figures"]
    ]
    machine = data["machine"]
    return [
        Paragraph(
            f"`make results` measured {release_label(data)} on "
            f"{machine_label(data)}, with Python {machine['python']}."
        ),
        ReportTable(("Metric", "Value", "Method"), rows),
    ]


def contract_table_blocks(path: Path) -> list[ReportBlock]:
    """Return the comparison of contract tests that is stored in `path`, if any."""
    return comparison_blocks(read_json(path)) if path.exists() else []


def main() -> None:
    """Regenerate the pages and their charts, and print the pages' paths."""
    runs = published_runs()
    pages = render_pages(runs)  # A refusal then leaves all files as they were.
    for run in runs.values():
        publish_report(run, run.folder)
    for path, text in pages.items():
        path.write_text(text, encoding="utf-8")
        print(path.relative_to(REPOSITORY_ROOT))


if __name__ == "__main__":
    try:
        main()
    except BenchError as error:
        sys.exit(f"republish: {error}")
