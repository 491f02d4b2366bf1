"""Tests that the published pages match the data stored with them."""

import json
import re
import shutil
from pathlib import Path
from statistics import mean

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.published import read_run
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.commands.runs import publish_report
from chandlery.bench.report.charts import daily_load_chart
from chandlery.bench.report.figures import medians_as_json
from chandlery.bench.report.page import html_report, markdown_report, published_charts
from chandlery.bench.results.folder import (
    FIGURES_FILE,
    RESULTS_FILE,
    RunFolder,
    read_json,
)
from tests.bench.made_run import ORDERS_PER_S, make_run, make_series
from tests.bench.released_runs import released_run
from tests.bench.report.test_workloads import main
from tests.bench.test_cli import bench
from tools import republish

ROOT = Path(__file__).parents[3]
CHOOSE = republish.RESULTS_DIR / "choose"


@pytest.fixture(scope="module")
def runs():
    return republish.published_runs()


@pytest.mark.lint
def test_published_reports_match_those_regenerated_from_stored_results(runs) -> None:
    """The golden test of the reports' wording. After a change to what reports say,
    regenerate the pages with `make republish` and review the diff."""
    for path, text in republish.render_pages(runs).items():
        assert path.read_text() == text, "run `make republish`"
    for run in runs.values():
        medians = json.loads(json.dumps(medians_as_json(findings_of(run))))
        assert read_json(run.folder / FIGURES_FILE) == medians
        charts = {
            chart.svg_file_name: chart.svg
            for chart in published_charts(findings_of(run))
        }
        assert charts
        assert {svg.name: svg.read_text() for svg in run.folder.glob("*.svg")} == charts


@pytest.mark.lint
def test_html_reports_show_no_raw_markup_and_no_absurd_figure(runs) -> None:
    for run in runs.values():
        page = html_report(findings_of(run))
        text = re.sub(r"(?s)<(script|style)\b.*?</\1>|<[^>]*>", " ", page)
        assert not re.findall(r"`|\s(?:-\d{4,}|nan|inf)\b", text)
        # A chain always makes blocks, but a dishonest validator may propose none.
        assert not re.findall(r"(?<!proposed)\s0 blocks\b", text)


@pytest.mark.lint
def test_results_directory_contains_exactly_the_published_runs(runs) -> None:
    found = {path.parent.name for path in republish.RESULTS_DIR.rglob("manifest.json")}
    assert found == set(runs)


@pytest.mark.lint
def test_each_published_page_names_the_one_commit_that_it_measured(runs) -> None:
    pages = [run.folder / "README.md" for run in runs.values()]
    for page in (*pages, ROOT / "docs/performance.md"):
        commits = set(re.findall(r"\(commit ([0-9a-f]{8})\)", page.read_text()))
        assert len(commits) == 1, page


@pytest.mark.lint
@pytest.mark.parametrize(
    ("page", "generated"),
    [
        ("README.md", republish.FINDINGS_BLOCK_PATTERN),
        ("docs/performance.md", republish.GENERATED_BLOCK_PATTERN),
    ],
    ids=["readme", "performance"],
)
def test_docs_contain_no_measured_figures_outside_their_generated_section(
    page: str, generated: re.Pattern[str]
) -> None:
    typed, blocks = generated.subn("", (ROOT / page).read_text())
    assert blocks == 1
    assert re.findall(r"\d (?:[µm]?s|orders/s|Mi?B|%|times)(?!\w)", typed) == []


def test_published_component_benchmarks_state_the_commit_they_measured(
    tmp_path: Path,
) -> None:
    path = tmp_path / "components.json"
    [absent] = republish.component_table_blocks(path)
    assert "no measurement" in absent.text
    figure = {"tool": "soak", "metric": "Growth", "value": 12.345, "unit": "ms"}
    data = {
        "commit": "0123456789abcdef",
        "machine": {"cpu": "Z80", "cores": 2, "python": "3.11.7"},
        "packages": {"chandlery": "0.2.1"},
        "figures": [figure],
    }
    path.write_text(json.dumps(data))
    origin, table = republish.component_table_blocks(path)
    assert "0.2.1 (commit 01234567) on 2 cores of Z80" in origin.text
    assert table.rows[0][:2] == ["Growth", "12.3 ms"]


def test_run_with_a_daily_load_curve_is_published_with_a_time_series_chart(
    tmp_path: Path,
) -> None:
    run = make_run(tmp_path / "runs")
    assert daily_load_chart(findings_of(analyse_run(run)).latency) is None
    path = run.path / "scenario.toml"
    day = 'curve = "day"\nrequests_per_day = 1000\nday_s = 24'
    path.write_text(path.read_text().replace("sessions_per_s = 32", day))
    folder = publish_report(analyse_run(run), tmp_path / "page").parent
    published = read_run(RunFolder.open(folder))
    periods = published.targets[0].trials[0].order_statistics_by_period
    assert len(periods) == 24
    assert mean(p.orders_per_s for p in periods) == pytest.approx(ORDERS_PER_S)
    assert (folder / "day.svg").read_text() == daily_load_chart(
        findings_of(published).latency
    ).svg


def test_report_lists_each_invalid_trial_with_the_trial_that_replaced_it(
    tmp_path: Path,
) -> None:
    run = make_series(tmp_path, {"single": [10.0] * 3})
    for number, repetition, dropped in ((1, 1, 100), (2, 1, 0), (3, 2, 100)):
        path = run.trial_folder("single", number) / "trial.json"
        facts = read_json(path)
        facts["repetition"], facts["load"]["dropped"] = repetition, dropped
        path.write_text(json.dumps(facts))
    result = analyse_run(run)
    rows = re.findall(
        r"server \| (\d) \| low \|.*\| (.*) \|", markdown_report(findings_of(result))
    )
    assert rows == [("1", "as trial 2"), ("3", "no")]
    assert "| 2 of 3; 1 repeated |" in republish.render_index_page({"series": result})


def test_republishing_a_run_does_not_modify_its_results_file(tmp_path: Path) -> None:
    folder = shutil.copytree(CHOOSE, tmp_path / "standard")
    before = (folder / RESULTS_FILE).read_bytes()
    result = read_run(RunFolder.open(folder))
    page = publish_report(result, folder).read_text()
    assert (folder / RESULTS_FILE).read_bytes() == before
    assert f"chandlery {result.manifest['packages']['chandlery']}" in page
    assert "](failure.svg)" in page


@pytest.mark.parametrize("kind", ["one trial", "several"])
def test_published_report_is_regenerated_identically_without_the_raw_samples(
    kind: str, tmp_path: Path
) -> None:
    run = make_run(tmp_path / "runs")
    if kind == "several":
        waits = {"single": [10.0, 11.0], "validators-4": [80.0, 81.0]}
        run = make_series(tmp_path / "runs", waits)
    result = analyse_run(run)
    page = publish_report(result, tmp_path / "page")
    assert page.read_text() == markdown_report(findings_of(result))
    assert (tmp_path / "page" / RESULTS_FILE).stat().st_size < 100_000
    again = publish_report(read_run(RunFolder.open(page.parent)), page.parent)
    assert again.read_text() == markdown_report(findings_of(result))


@pytest.mark.slow
def test_run_published_by_an_older_release_is_republished_with_its_medians(
    tmp_path: Path,
) -> None:
    waits = {"single": [10.0] * 6, "validators-4": [80.0] * 6}
    run = make_series(tmp_path / "runs", waits)
    folder = publish_report(analyse_run(run), tmp_path / "page").parent
    (folder / RESULTS_FILE).unlink()
    original = (folder / FIGURES_FILE).read_bytes()
    for _ in range(2):
        page = publish_report(read_run(RunFolder.open(folder)), folder).read_text()
    assert (folder / "original-figures.json").read_bytes() == original
    assert "only medians were kept" in page
    assert "| Disk writes per order, kB | not measured |" in page
    assert re.search(r"p50, ms \| 10 \[10, 10\] \| 80(\.1)? \[", page)


@pytest.mark.slow
def test_released_results_keep_their_sustained_rates_and_longest_stalls(tmp_path):
    """The archive holds the data of docs/results/standard at the release b02a520."""
    shutil.unpack_archive(Path(__file__).with_name("released_results.zip"), tmp_path)
    result = read_run(RunFolder.open(tmp_path))
    for page in (
        markdown_report(findings_of(result)),
        html_report(findings_of(result)),
    ):
        for text in ("Sustained", "90.1 to 100", "longest stall 22.5 s"):
            assert text in page
    assert bench("gate", str(tmp_path)).returncode == 0


@pytest.mark.parametrize(
    ("name", "figures"),
    [
        ("scaling", "| 6 | 133 (94 to 160) | 13 million | database |"),
        ("world", "| down until repaired | outage 1.3 s |"),
    ],
)
def test_results_of_format_3_keep_their_peaks_and_downtimes(tmp_path, name, figures):
    """The archive holds the data of these runs at the release f9683ab."""
    shutil.unpack_archive(Path(__file__).with_name("released_results_v3.zip"), tmp_path)
    assert read_json(tmp_path / name / RESULTS_FILE)["schema"] == 3
    assert figures in markdown_report(
        findings_of(read_run(RunFolder.open(tmp_path / name)))
    )


def test_results_of_format_5_keep_their_peaks_and_downtimes():
    result = released_run("standard")
    assert read_json(result.folder / RESULTS_FILE)["schema"] == 5
    page = markdown_report(findings_of(result))
    assert "| 71.3 (63 to 83) | 148 (120 to 170) | 66.4 (57 to 75) |" in page
    assert "| outage 22 s | n/a |" in page


@pytest.mark.lint
def test_brief_trials_of_a_scaling_run_report_no_disk_writes(runs):
    """One state checkpoint in a trial of three seconds doubles a chain's figure."""
    assert "Disk writes" not in markdown_report(findings_of(released_run("scaling")))
    assert "Disk writes" in markdown_report(findings_of(runs["choose"]))


@pytest.mark.slow
def test_report_command_opens_published_results_without_changing_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = make_series(tmp_path / "runs", {"single": [10.0] * 6})
    page = publish_report(analyse_run(run), tmp_path / "page").parent
    before = (page / FIGURES_FILE).read_text()
    opened: list[str] = []
    monkeypatch.setattr("webbrowser.open", opened.append)
    assert main(["report", str(page), "--open"]) == 0
    assert opened == [(page / "report.html").as_uri()]
    assert "Single PostgreSQL server" in (page / "report.html").read_text()
    assert (page / FIGURES_FILE).read_text() == before
    assert bench("gate", str(run.path), "--against", str(page)).returncode == 0


def test_publishing_removes_stale_files_of_another_run(
    tmp_path: Path,
) -> None:
    page = publish_report(
        analyse_run(make_run(tmp_path / "runs")), tmp_path / "page"
    ).parent
    (page / "cost.json").write_text("{}")
    published = read_run(RunFolder.open(CHOOSE))
    publish_report(published, page)
    names = {path.name for path in CHOOSE.iterdir() if path.is_file()}
    assert {path.name for path in page.iterdir()} == names - {"report.html"}
    assert (page / "README.md").read_text() == markdown_report(findings_of(published))
