"""Regenerates every published figure from the data that is stored in docs/results.

    make republish

This writes the pages and charts in docs/results, a sample HTML report, and the
generated blocks of README.md and the manual. Run it after changing the text of reports,
and review the diff: the published pages are the golden test of the reports' wording.
The measured data is never changed; `make results` replaces it.
"""

import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from chandlery.bench.analysis.failover import Outage, group_fault_experiments
from chandlery.bench.analysis.metrics import METRICS_BY_NAME, metric_values
from chandlery.bench.analysis.published import read_run
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.errors import BenchError
from chandlery.bench.report.audit import anomaly_count_cell
from chandlery.bench.report.bars import bar_canvas
from chandlery.bench.report.caveats import all_caveats
from chandlery.bench.report.drawing import Drawing
from chandlery.bench.report.fault_cells import (
    FAULT_LABEL_BY_KIND,
    count_with_share,
    describe_fault_conditions,
    downtime_cell,
    downtime_note,
)
from chandlery.bench.report.findings import findings
from chandlery.bench.report.headline import median_cell, median_offered_orders_per_s
from chandlery.bench.report.markdown import escape_markdown
from chandlery.bench.report.method import find_rerun_of_trial
from chandlery.bench.report.page import (
    html_report,
    machine_label,
    markdown_report,
    publish_report,
    release_label,
)
from chandlery.bench.report.plot import SOFT_TEXT_OPACITY, SVG_WIDTH_PX
from chandlery.bench.report.scaling import scaling_chart
from chandlery.bench.report.setups import setup_names
from chandlery.bench.report.throughput import (
    describe_cpu_allowance,
    format_core_count,
    peak_cell,
    throughput_cell,
)
from chandlery.bench.report.trust import trust_note, trust_table
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    BulletList,
    Heading,
    Paragraph,
    ReportBlock,
    ReportCell,
    ReportRow,
    ReportTable,
    Section,
    as_markdown,
    format_milliseconds,
    format_number,
    join_with_and,
)
from chandlery.bench.results.folder import RunFolder, read_json
from tools.contract_figures import comparison_blocks
from tools.manual_examples import pages_with_output
from tools.readme_findings import findings_blocks

REPOSITORY_ROOT = Path(__file__).parents[1]
RESULTS_DIR = REPOSITORY_ROOT / "docs" / "results"
COMPONENT_FIGURES_PATH = RESULTS_DIR / "components.json"
CONTRACT_FIGURES_PATH = RESULTS_DIR / "contracts.json"
PUBLISHED_SCENARIO_NAMES = ("standard", "recovery", "scaling", "world")
GENERATED_BLOCK_PATTERN = re.compile(
    r"(<!-- results:[^\n]*\n).*(<!-- end of results -->)", re.DOTALL
)
"""The generated block of a hand-written page, with its two marker lines."""
FINDINGS_BLOCK_PATTERN = re.compile(
    r"(<!-- findings:[^\n]*\n).*(<!-- end of findings -->)", re.DOTALL
)
"""The generated block with which the README opens."""
FINDINGS_SVG = "findings.svg"
FINDINGS_TITLE = "The same shop on PostgreSQL and on a blockchain"
SAMPLE_REPORT_FILE = "report.html"
NOT_MEASURED_TEXT = "not measured"
RunsByScenario = Mapping[str, RunResult]


def store_run(name: str, source: Path) -> None:
    """Publish the benchmark run in `source` as the run of the scenario `name`."""
    publish_report(read_run(RunFolder.open(source)), RESULTS_DIR / name)


def published_runs() -> RunsByScenario:
    """Return the published run of each scenario that has one."""
    names = (name for name in PUBLISHED_SCENARIO_NAMES if (RESULTS_DIR / name).is_dir())
    return {name: read_run(RunFolder.open(RESULTS_DIR / name)) for name in names}


def render_pages(runs: RunsByScenario) -> dict[Path, str]:
    """Return the text that each wholly or partly generated file should have. Raises
    BenchError if the README's table and chart would not be comparable.
    """
    standard = runs["standard"]
    results = readme_result_blocks(standard)
    if "scaling" in runs:
        validate_comparable_throughput(standard, runs["scaling"])
        results += readme_scaling_blocks(runs["scaling"])
    readme = REPOSITORY_ROOT / "README.md"
    readme_text = _replace_block(
        readme.read_text(encoding="utf-8"),
        readme_findings_blocks(standard),
        FINDINGS_BLOCK_PATTERN,
    )
    performance = REPOSITORY_ROOT / "docs" / "performance.md"
    caveats = caveats_shared_by_runs(runs)
    return {
        **{
            run.folder / "README.md": markdown_report(run, caveats)
            for run in runs.values()
        },
        **pages_with_output(standard),
        standard.folder / SAMPLE_REPORT_FILE: html_report(standard),
        RESULTS_DIR / FINDINGS_SVG: findings_picture(standard),
        RESULTS_DIR / "README.md": render_index_page(runs),
        readme: _replace_block(readme_text, results),
        performance: _replace_block(
            performance.read_text(encoding="utf-8"),
            component_table_blocks(COMPONENT_FIGURES_PATH)
            + contract_table_blocks(CONTRACT_FIGURES_PATH),
        ),
    }


def _replace_block(
    text: str,
    blocks: Sequence[ReportBlock],
    pattern: re.Pattern[str] = GENERATED_BLOCK_PATTERN,
) -> str:
    block = as_markdown([Section("", blocks)])
    return pattern.sub(lambda match: f"{match[1]}\n{block}\n{match[2]}", text)


# The index of docs/results


def caveats_shared_by_runs(runs: RunsByScenario) -> dict[str, list[str]]:
    """Return each caveat that applies to several runs, with the names of those runs."""
    names: dict[str, list[str]] = {}
    for name, run in runs.items():
        for line in all_caveats(run):
            names.setdefault(line, []).append(name)
    return {line: run_names for line, run_names in names.items() if len(run_names) > 1}


def render_index_page(runs: RunsByScenario) -> str:
    """Return the page that lists the runs, and holds what their pages would repeat."""
    rows: list[ReportRow] = [
        [
            f"[{name}]({name}/README.md)",
            run.scenario.summary,
            release_label(run.manifest),
            machine_label(run.manifest),
            _invalid_trial_count_text(run),
        ]
        for name, run in runs.items()
    ]
    caveats = [
        line if len(names) == len(runs) else f"{line} (In {join_with_and(names)}.)"
        for line, names in caveats_shared_by_runs(runs).items()
    ]
    intro: list[ReportBlock] = [
        ReportTable(("run", "scenario", "release", "machine", "invalid trials"), rows),
        Paragraph(
            "`make results` measures and publishes these runs. A trial is repeated "
            "only if it was interrupted or [invalid](../methodology.md#valid-trials). "
            "[Component performance](../performance.md) has the other figures."
        ),
    ]
    return "# Results\n\n" + as_markdown(
        [
            Section("", intro),
            Section("Shared limits", [BulletList([*map(escape_markdown, caveats)])]),
            Section(
                "Trust",
                [
                    Paragraph(trust_note(next(iter(runs.values())))),
                    _merged_trust_table(runs, slice(1, -1)),
                    _merged_trust_table(runs, slice(-1, None)),
                ],
            ),
        ]
    )


def _merged_trust_table(runs: RunsByScenario, columns: slice) -> ReportTable:
    """Return some columns of the trust tables. Targets that agree share a row."""
    tables = [trust_table(run) for run in runs.values()]
    by_target = {str(row[0]): row for table in tables for row in table.rows}
    names_by_cells: dict[tuple[ReportCell | str, ...], list[str]] = {}
    for name, row in by_target.items():
        names_by_cells.setdefault(tuple(row[columns]), []).append(name)
    header = tables[0].header
    return ReportTable(
        (header[0], *header[columns]),
        [[", ".join(names), *cells] for cells, names in names_by_cells.items()],
    )


def _invalid_trial_count_text(run: RunResult) -> str:
    trials = [
        (target, trial) for target in run.measured_targets for trial in target.trials
    ]
    reruns = [find_rerun_of_trial(*pair) for pair in trials if not pair[1].is_valid]
    count = sum(trial is not None for trial in reruns)
    return f"{len(reruns)} of {len(trials)}" + (f"; {count} repeated" if reruns else "")


# The README's findings, table and charts


def readme_findings_blocks(run: RunResult) -> list[ReportBlock]:
    """Return the sentences and the picture with which the README opens."""
    picture = f"![{FINDINGS_TITLE}](docs/results/{FINDINGS_SVG})"
    return [*findings_blocks(run), Paragraph(picture)]


def findings_picture(run: RunResult) -> str:
    """Return an SVG file with the bars of each finding."""
    canvases = []
    for finding in findings(run):
        canvas = bar_canvas(finding.bars, finding.measure, SVG_WIDTH_PX)
        note = f"{finding.spread_note} {finding.note}"
        canvas.append_text(note, opacity=SOFT_TEXT_OPACITY)
        canvases.append(canvas)
    return Drawing(FINDINGS_TITLE, [canvases]).standalone_svg()


def readme_result_blocks(run: RunResult) -> list[ReportBlock]:
    """Return the README's table, which adds to the findings, and their conditions."""
    folder = "docs/results/standard"
    slo = format_milliseconds(run.scenario.objective.order_latency_ms)
    header = (
        "Setup",
        "Peak throughput, orders/s",
        f"Order latency {_tail_latency_percentile_label(run)}, ms",
        "Downtime after the failure",
        "Buyers not served",
        f"Buyers delayed over {slo}",
        "Observed for",
        "Detection timeout",
        "Orders lost",
    )
    rows = [_readme_results_row(run, target) for target in run.targets]
    return [
        ReportTable(header, rows, has_numeric_columns=True),
        BulletList(_run_condition_lines(run)),
        Paragraph(
            f"The run used {release_label(run.manifest)} on "
            f"{machine_label(run.manifest)}. See the "
            f"[full report]({folder}/README.md), or download it "
            f"[as HTML]({folder}/{SAMPLE_REPORT_FILE})."
        ),
        Paragraph(
            "`make compare` chooses the CPU allowance to fit your machine, so its "
            "peaks differ from these. For the same allowance, run `chandlery compare "
            f"--server-cores {run.cpu_allowance.cores_per_server:g}`. Add `--scenario "
            "standard` to repeat the whole run."
        ),
    ]


def readme_scaling_blocks(run: RunResult) -> list[ReportBlock]:
    """Return the README's scaling chart, with a link to its report."""
    folder = "docs/results/scaling"
    blocks: list[ReportBlock] = [Heading("Scaling")]
    if chart := scaling_chart(run):
        blocks.append(replace(chart, svg_file_name=f"{folder}/{chart.svg_file_name}"))
    origin = (
        f"The chart comes from a [separate run]({folder}/README.md) with the table's "
        "method and CPU allowance."
    )
    return [*blocks, Paragraph(origin)]


def validate_comparable_throughput(standard: RunResult, scaling: RunResult) -> None:
    """Raise BenchError unless both runs measured throughput in the same way."""
    table = _throughput_method_text(standard)
    chart = _throughput_method_text(scaling)
    if table != chart:
        raise BenchError(
            f"the README's table and chart are not comparable: `standard` has {table}, "
            f"but `scaling` has {chart}. Give both scenarios the same "
            "`knee.server_cores`, and measure them again with `make results`"
        )


def _throughput_method_text(run: RunResult) -> str:
    method = "peak" if _has_peaks(run) else "maximum sustained"
    allowance = run.cpu_allowance
    if not allowance.limit_method:
        return f"the {method} throughput without a CPU allowance"
    size = format_core_count(allowance.cores_per_server)
    return f"the {method} throughput at {size} per server, by {allowance.limit_method}"


def _has_peaks(run: RunResult) -> bool:
    return any(target.peak_rounds for target in run.targets)


def _tail_latency_percentile_label(run: RunResult) -> str:
    """Return "p99", or "p95" if the trials had too few orders for a p99."""
    trials = [
        t
        for target in run.measured_targets
        for t in target.valid_trials_at(run.equal_rate_load_names[0])
    ]
    return (
        "p99"
        if metric_values(trials, METRICS_BY_NAME["order_latency_ms_p99"])
        else "p95"
    )


def _readme_results_row(run: RunResult, target: TargetResult) -> ReportRow:
    trials = target.valid_trials_at(run.equal_rate_load_names[0])
    audits = [load.order_verdict for load in target.audited_loads]
    experiment = next(iter(group_fault_experiments(run)), None)
    outage = experiment.worst_outage(target.name) if experiment else None

    def worst_count(count: Callable[[Outage], int]) -> str | None:
        worst = experiment.worst_outage(target.name, count) if experiment else None
        return (
            count_with_share(count(worst), worst.impact.buyer_count) if worst else None
        )

    cells = [
        f"{setup_names(run)[target.name]} (`{target.name}`)",
        peak_cell(run, target) or throughput_cell(run, target),
        median_cell(trials, f"order_latency_ms_{_tail_latency_percentile_label(run)}"),
        outage and downtime_cell(outage).text,
        worst_count(lambda outage: outage.failed_buyer_count),
        worst_count(lambda outage: outage.slow_buyer_count),
        outage and f"{outage.observation_duration_s:.0f} s",
        outage and (outage.detection or NOT_AVAILABLE),
        anomaly_count_cell(audits, "lost") if audits else None,
    ]
    return [cell or NOT_MEASURED_TEXT for cell in cells]


def _run_condition_lines(run: RunResult) -> list[str]:
    allowance = describe_cpu_allowance(run.cpu_allowance)
    lines = [
        "Peak throughput is the median of several rounds at saturation, followed by "
        f"a range that covers its uncertainty and all rounds. {allowance}"
    ]
    trials = [
        t
        for target in run.measured_targets
        for t in target.valid_trials_at(run.equal_rate_load_names[0])
    ]
    if trials:
        lines.append(
            "Latencies are medians over trials at "
            f"{format_number(median_offered_orders_per_s(trials))} orders/s without a "
            "CPU limit, with confidence intervals in brackets."
        )
    if experiments := group_fault_experiments(run)[:1]:
        lines.append(
            f"The failure is a {FAULT_LABEL_BY_KIND[experiments[0].kind]} "
            f"({describe_fault_conditions(experiments)}). {downtime_note(run)} Lost "
            "orders are counted over all trials, after the machine has returned with "
            "its disk."
        )
    return lines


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
