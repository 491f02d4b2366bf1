"""Regenerates every published figure from the data that is stored in docs/results.

    make republish

This writes the pages in docs/results, and the generated blocks of README.md and
docs/performance.md. Run it after changing the text of reports, and review the diff: the
published pages are the golden test of the reports' wording. The measured data is never
changed; `make results` replaces it.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from chandlery.bench.analysis.failover import group_fault_experiments
from chandlery.bench.analysis.metrics import METRICS_BY_NAME, metric_values
from chandlery.bench.analysis.published import read_run
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.report.audit import anomaly_count_cell
from chandlery.bench.report.caveats import all_caveats
from chandlery.bench.report.charts import SCALING_SVG
from chandlery.bench.report.headline import (
    FAULT_LABEL_BY_KIND,
    describe_fault_conditions,
    median_cell,
    median_offered_orders_per_s,
    outage_cell,
)
from chandlery.bench.report.method import find_rerun_of_trial
from chandlery.bench.report.page import (
    headline_charts,
    machine_label,
    markdown_report,
    publish_report,
    release_label,
)
from chandlery.bench.report.sections import TRUST_NOTE_FOR_SHOP
from chandlery.bench.report.summary import plain_target_description
from chandlery.bench.report.throughput import (
    describe_cpu_allowance,
    peak_cell,
    throughput_cell,
)
from chandlery.bench.report.trust import trust_table
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    BulletList,
    Paragraph,
    ReportBlock,
    ReportRow,
    ReportTable,
    Section,
    as_markdown,
    format_milliseconds,
    format_number,
    join_with_and,
    quantile_name,
)
from chandlery.bench.results.folder import RunFolder, read_json
from tools.contract_figures import comparison_blocks

REPOSITORY_ROOT = Path(__file__).parents[1]
RESULTS_DIR = REPOSITORY_ROOT / "docs" / "results"
COMPONENT_FIGURES_PATH = RESULTS_DIR / "components.json"
CONTRACT_FIGURES_PATH = RESULTS_DIR / "contracts.json"
PUBLISHED_SCENARIO_NAMES = ("standard", "scaling", "world")
"""The published scenarios. The README has a table of `standard` and a chart of
`scaling`.
"""
GENERATED_BLOCK_PATTERN = re.compile(
    r"(<!-- results:[^\n]*\n).*(<!-- end of results -->)", re.DOTALL
)
"""The generated block of a hand-written page, with its two marker lines."""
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
    """Return the text that each wholly or partly generated page should have."""
    caveats = caveats_shared_by_runs(runs)
    readme = REPOSITORY_ROOT / "README.md"
    performance = REPOSITORY_ROOT / "docs" / "performance.md"
    summary = readme_result_blocks(runs["standard"])
    if "scaling" in runs:
        summary += readme_scaling_blocks(runs["scaling"])
    return {
        **{
            run.folder / "README.md": markdown_report(run, caveats)
            for run in runs.values()
        },
        RESULTS_DIR / "README.md": render_index_page(runs),
        readme: _replace_generated_block(readme, summary),
        performance: _replace_generated_block(
            performance,
            component_table_blocks(COMPONENT_FIGURES_PATH)
            + contract_table_blocks(CONTRACT_FIGURES_PATH),
        ),
    }


def _replace_generated_block(page: Path, blocks: Sequence[ReportBlock]) -> str:
    block = as_markdown([Section("", blocks)])
    text = page.read_text(encoding="utf-8")
    return GENERATED_BLOCK_PATTERN.sub(
        lambda match: f"{match[1]}\n{block}\n{match[2]}", text
    )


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
        line if len(names) == len(runs) else f"{line} (Only {join_with_and(names)}.)"
        for line, names in caveats_shared_by_runs(runs).items()
    ]
    trust = [trust_table(run) for run in runs.values()]
    by_target = {row[0]: row for table in trust for row in table.rows}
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
            Section("Shared limits", [BulletList(caveats)]),
            Section(
                "Trust",
                [
                    Paragraph(TRUST_NOTE_FOR_SHOP),
                    replace(trust[0], rows=[*by_target.values()]),
                ],
            ),
        ]
    )


def _invalid_trial_count_text(run: RunResult) -> str:
    trials = [
        (target, trial) for target in run.measured_targets for trial in target.trials
    ]
    reruns = [find_rerun_of_trial(*pair) for pair in trials if not pair[1].is_valid]
    count = sum(trial is not None for trial in reruns)
    return f"{len(reruns)} of {len(trials)}" + (f"; {count} repeated" if reruns else "")


# The README's table and charts


def readme_result_blocks(run: RunResult) -> list[ReportBlock]:
    """Return the README's table, the conditions of its figures, and its chart."""
    folder = "docs/results/standard"
    experiments = group_fault_experiments(run)
    fault = FAULT_LABEL_BY_KIND[experiments[0].kind] if experiments else "failure"
    tail = _tail_latency_percentile_label(run)
    throughput_kind = "Peak" if _has_peaks(run) else "Maximum sustained"
    header = (
        "Setup",
        f"{throughput_kind} throughput, orders/s",
        "Order latency p50, ms",
        f"{tail}, ms",
        f"Outage after a {fault}",
        "Detection timeout",
        "Orders lost",
    )
    charts = headline_charts(run)[-1:]
    return [
        ReportTable(
            header,
            [_readme_results_row(run, target) for target in run.targets],
            has_numeric_columns=True,
        ),
        Paragraph(
            f"{_run_conditions_text(run)} See the [full report]({folder}/README.md)."
        ),
        *(
            replace(chart, svg_file_name=f"{folder}/{chart.svg_file_name}")
            for chart in charts
        ),
    ]


def readme_scaling_blocks(run: RunResult) -> list[ReportBlock]:
    """Return the README's scaling chart, with a link to its report."""
    folder = "docs/results/scaling"
    charts = [
        chart for chart in headline_charts(run) if chart.svg_file_name == SCALING_SVG
    ]
    link = f"See the [scaling report]({folder}/README.md)."
    return [
        *(
            replace(chart, svg_file_name=f"{folder}/{chart.svg_file_name}")
            for chart in charts
        ),
        Paragraph(link),
    ]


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
    outage = next(
        (e.worst_outage(target.name) for e in group_fault_experiments(run)), None
    )
    cells = [
        f"{plain_target_description(target)} (`{target.name}`)",
        peak_cell(run, target) or throughput_cell(run, target),
        median_cell(trials, "order_latency_ms_p50"),
        median_cell(trials, f"order_latency_ms_{_tail_latency_percentile_label(run)}"),
        outage and outage_cell(outage),
        outage and (outage.detection or NOT_AVAILABLE),
        anomaly_count_cell(audits, "lost") if audits else None,
    ]
    return [cell or NOT_MEASURED_TEXT for cell in cells]


def _run_conditions_text(run: RunResult) -> str:
    trials = [
        t
        for target in run.measured_targets
        for t in target.valid_trials_at(run.equal_rate_load_names[0])
    ]
    slo = run.scenario.slo_for_load_sweep
    release = release_label(run.manifest)
    sentences = (
        "Peak throughput is the median of several rounds at saturation, followed by "
        "the lowest and the highest round."
        if _has_peaks(run)
        else "Throughput ranges from the highest tested rate at which orders and "
        f"reads had a {quantile_name(slo.order_quantile)} latency within "
        f"{format_milliseconds(slo.order_latency_ms)} to the first rate that missed "
        "it.",
        describe_cpu_allowance(run.cpu_allowance),
        "Latencies are medians over trials at "
        f"{format_number(median_offered_orders_per_s(trials))} orders/s, with "
        "confidence intervals in brackets."
        if trials
        else "",
        "Outages are the total time outside the SLO "
        f"({describe_fault_conditions(experiments)})."
        if (experiments := group_fault_experiments(run)[:1])
        else "",
        "Lost orders are counted over all trials.",
        f"The run used {release} on {machine_label(run.manifest)}.",
    )
    return " ".join(filter(None, sentences))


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
    for run in runs.values():
        publish_report(run, run.folder)
    for path, text in render_pages(runs).items():
        path.write_text(text, encoding="utf-8")
        print(path.relative_to(REPOSITORY_ROOT))


if __name__ == "__main__":
    main()
