"""Tests that the published pages match the data stored with them."""

import json
import re
import shutil
from pathlib import Path

import pytest

from chandlery.bench.analysis.run import FIGURES, RESULTS, analyse_run, read_run
from chandlery.bench.report.answer import ABRIDGED
from chandlery.bench.report.figures import medians_of
from chandlery.bench.report.page import headline_charts, page_of, publish
from chandlery.bench.results.folder import RunFolder, read_json
from tests.bench.made_run import make_run, make_series
from tests.bench.test_cli import bench
from tests.common.wording import figures_in
from tools.republish import headline_run, published_folders, readme_text

ROOT = Path(__file__).parents[3]
PUBLISHED = published_folders()


@pytest.mark.parametrize("folder", PUBLISHED, ids=lambda folder: folder.name)
@pytest.mark.lint
def test_every_page_of_results_is_what_its_data_say(folder: Path) -> None:
    """The golden test of the reports' wording. After a change to what reports say,
    regenerate the pages with `python -m tools.republish` and review the diff."""
    result = read_run(RunFolder.open(folder))
    assert not result.is_abridged
    assert (folder / "README.md").read_text() == page_of(result)
    assert read_json(folder / FIGURES) == json.loads(json.dumps(medians_of(result)))
    charts = {chart.file: chart.svg for chart in headline_charts(result)}
    assert {path.name: path.read_text() for path in folder.glob("*.svg")} == charts


def test_publishing_in_place_leaves_the_measured_data_alone(tmp_path: Path) -> None:
    folder = shutil.copytree(ROOT / "docs/results/matched", tmp_path / "matched")
    before = (folder / RESULTS).read_bytes()
    result = read_run(RunFolder.open(folder))
    page = publish(result, folder).read_text()
    assert (folder / RESULTS).read_bytes() == before
    assert f"chandlery {result.manifest['packages']['chandlery']}" in page
    assert "](failure.svg)" in page


@pytest.mark.lint
def test_the_readme_shows_the_figures_of_a_published_run() -> None:
    readme = (ROOT / "README.md").read_text()
    assert readme == readme_text(), "run `make republish`"
    run = headline_run()
    rows = re.findall(r"(?m)^\|[^|]*\(`(.+)`\) \|(.*)", readme)
    assert [name for name, _ in rows] == [target.name for target in run.measured]
    quoted = figures_in(" ".join(cells for _, cells in rows))
    assert set(quoted) <= set(figures_in(page_of(run)))


def test_there_are_pages_of_results() -> None:
    assert len(PUBLISHED) >= 6


@pytest.mark.parametrize("kind", ["one trial", "several"])
def test_a_page_is_the_same_with_the_samples_and_without(
    kind: str, tmp_path: Path
) -> None:
    run = make_run(tmp_path / "runs")
    if kind == "several":
        waits = {"single": [10.0, 11.0], "validators-4": [80.0, 81.0]}
        run = make_series(tmp_path / "runs", waits)
    result = analyse_run(run)
    page = publish(result, tmp_path / "page")
    assert page.read_text() == page_of(result)
    assert (tmp_path / "page" / RESULTS).stat().st_size < 100_000
    again = publish(read_run(RunFolder.open(page.parent)), page.parent)
    assert again.read_text() == page_of(result)


@pytest.mark.slow
def test_a_page_of_an_earlier_release_has_medians_and_advises_nothing(
    tmp_path: Path,
) -> None:
    waits = {"single": [10.0] * 6, "validators-4": [80.0] * 6}
    run = make_series(tmp_path / "runs", waits)
    folder = publish(analyse_run(run), tmp_path / "page").parent
    (folder / RESULTS).unlink()
    page = publish(read_run(RunFolder.open(folder)), folder).read_text()
    assert ABRIDGED in page
    assert re.search(r"p50, ms \| 10 \[10, 10\] \| 80(\.1)? \[", page)


@pytest.mark.slow
def test_a_published_page_is_no_run_to_report_but_one_to_compare(
    tmp_path: Path,
) -> None:
    run = make_series(tmp_path / "runs", {"single": [10.0] * 6})
    page = publish(analyse_run(run), tmp_path / "page").parent
    before = (page / FIGURES).read_text()
    ran = bench("report", str(page))
    assert ran.returncode == 2
    assert f"bench publish {page} --to {page}" in ran.stderr
    assert (page / FIGURES).read_text() == before
    assert bench("gate", str(run.path), "--against", str(page)).returncode == 0


def test_what_another_run_left_in_the_folder_is_not_told_as_this_ones(
    tmp_path: Path,
) -> None:
    page = publish(analyse_run(make_run(tmp_path / "runs")), tmp_path / "page").parent
    (page / "cost.json").write_text("{}")
    published = read_run(RunFolder.open(PUBLISHED[0]))
    publish(published, page)
    names = {path.name for path in PUBLISHED[0].iterdir() if path.is_file()}
    assert {path.name for path in page.iterdir()} == names
    assert (page / "README.md").read_text() == page_of(published)


def test_changed_results_change_the_page(tmp_path: Path) -> None:
    page = publish(analyse_run(make_run(tmp_path / "runs")), tmp_path / "page")
    before = page.read_text()
    path = page.parent / RESULTS
    data = json.loads(path.read_text())
    data["targets"][0]["trials"][0]["operations"]["place_order"]["latency"][
        "quantiles_ms"
    ]["0.5"] = 4321.0
    path.write_text(json.dumps(data))
    after = page_of(read_run(RunFolder.open(page.parent)))
    assert "4,321" in after
    assert "4,321" not in before
