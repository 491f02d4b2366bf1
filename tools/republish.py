"""Regenerates the pages under docs/results, and the README's results, from their data.

    python -m tools.republish

Run it after publishing a run or changing the text of reports, and review the diff: the
published pages are the golden test of the reports' wording. The measured data is never
changed.
"""

import re
from dataclasses import replace
from pathlib import Path

from chandlery.bench.analysis.failover import experiments_of
from chandlery.bench.analysis.run import RunResult, TargetResult, read_run
from chandlery.bench.document import (
    NOT_AVAILABLE,
    Block,
    Row,
    Section,
    Table,
    Text,
    as_markdown,
    milliseconds,
    number,
    plural,
    quantile_name,
)
from chandlery.bench.report.answer import plain_name
from chandlery.bench.report.headline import (
    FAULT_NAMES,
    lost_cell,
    median_cell,
    offered_per_s,
    outage_cell,
    throughput_cell,
)
from chandlery.bench.report.page import headline_charts, publish
from chandlery.bench.results.folder import MANIFEST, RunFolder

ROOT = Path(__file__).parents[1]
README = ROOT / "README.md"
RESULTS = ROOT / "docs" / "results"
GENERATED = re.compile(r"(<!-- results:[^\n]*\n).*(<!-- end of results -->)", re.DOTALL)
"""The part of the README that is generated, with its two marker lines."""


def published_folders() -> list[Path]:
    """Return the folder of each published run."""
    return sorted(manifest.parent for manifest in RESULTS.rglob(MANIFEST))


def headline_run() -> RunResult:
    """Return the benchmark run that the README summarizes: the first published run that
    has both a throughput sweep and a fault experiment.
    """
    runs = (read_run(RunFolder.open(folder)) for folder in published_folders())
    return next(run for run in runs if run.scenario.knee and experiments_of(run))


def readme_text() -> str:
    """Return the README with its table and chart computed from the published run."""
    run = headline_run()
    folder = run.folder.resolve().relative_to(ROOT.resolve()).as_posix()
    chart = headline_charts(run)[-1]
    header = [
        "Setup",
        "Maximum throughput, orders/s",
        "Order latency p50, ms",
        "CPU per order, ms",
        f"Outage after a {FAULT_NAMES[experiments_of(run)[0].kind]}",
        "Orders lost",
    ]
    blocks: list[Block] = [
        Table(header, [_row(run, target) for target in run.measured], is_numeric=True),
        Text(_conditions(run, folder)),
        replace(chart, file=f"{folder}/{chart.file}"),
    ]
    block = as_markdown([Section("", blocks)])
    text = README.read_text(encoding="utf-8")
    return GENERATED.sub(lambda found: f"{found[1]}\n{block}\n{found[2]}", text)


def _row(run: RunResult, target: TargetResult) -> Row:
    trials = target.at(run.shared_loads[0])
    outage = experiments_of(run)[0].worst(target.name)
    cells = [
        f"{plain_name(target)} (`{target.name}`)",
        throughput_cell(run, target),
        median_cell(trials, "order_latency_ms_p50"),
        median_cell(trials, "cpu_ms_per_order"),
        outage and outage_cell(outage),
        outage and lost_cell(outage),
    ]
    return [cell or NOT_AVAILABLE for cell in cells]


def _conditions(run: RunResult, folder: str) -> str:
    trials = [t for target in run.measured for t in target.at(run.shared_loads[0])]
    slo, machine = run.scenario.sweep_objective, run.manifest["machine"]
    return (
        "Maximum throughput is the highest rate with a "
        f"{quantile_name(slo.order_quantile)} order latency within "
        f'{milliseconds(slo.order_latency_ms)}; it reads "at least" if the run did '
        "not reach a setup's limit. Latency and CPU time are medians at "
        f"{number(offered_per_s(trials))} orders/s, with confidence intervals in "
        f"brackets. The run used chandlery {run.manifest['packages']['chandlery']} on "
        f"{plural(machine['cores'], 'core')} of {machine['cpu']}. The "
        f"[full report]({folder}/README.md) gives the load and number of trials for "
        "each figure."
    )


def main() -> None:
    """Regenerate the pages and print their paths."""
    for folder in published_folders():
        print(publish(read_run(RunFolder.open(folder)), folder))
    README.write_text(readme_text(), encoding="utf-8")
    print(README)


if __name__ == "__main__":
    main()
