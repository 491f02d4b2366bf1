"""Published pages follow from the data beside them, to the last cell."""

import json
import re
from pathlib import Path

import pytest

from chandlery.bench.analysis.run import FIGURES, RESULTS, analyse_run, read_run
from chandlery.bench.report.page import medians_of, page_of, publish
from chandlery.bench.results.folder import RunFolder, read_json
from tests.bench.made_run import make_run, make_series
from tests.bench.test_cli import bench

NUMBER = r"[0-9][0-9.,]*"
ROOT = Path(__file__).parents[3]
PUBLISHED = sorted(path.parent for path in ROOT.glob("docs/results/**/manifest.json"))


@pytest.mark.parametrize("folder", PUBLISHED, ids=lambda folder: folder.name)
@pytest.mark.lint
def test_every_page_of_results_is_what_its_data_say(folder: Path) -> None:
    """Whoever edits a cell, or changes what pages say, makes the page again:
    `chandlery bench publish DIR --to DIR`."""
    result = read_run(RunFolder.open(folder))
    assert not result.is_abridged
    assert (folder / "README.md").read_text() == page_of(result)
    assert read_json(folder / FIGURES) == json.loads(json.dumps(medians_of(result)))


def test_the_readme_has_its_figures_from_the_page_of_results() -> None:
    """Whoever publishes new ones copies them there, too."""
    rows = (ROOT / "README.md").read_text().partition("| [measured](docs/")[2]
    page = (ROOT / "docs/results/README.md").read_text().splitlines()
    shops = rows.partition("\n\n")[0].splitlines()[2:]
    assert shops
    for shop in shops:
        _, name, *cells = shop.split("|")
        (told,) = [line for line in page if line.startswith(f"|{name.rstrip()} ")][:1]
        assert {*re.findall(NUMBER, "".join(cells))} <= {*re.findall(NUMBER, told)}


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


def test_a_page_of_an_earlier_release_has_medians_and_advises_nothing(
    tmp_path: Path,
) -> None:
    waits = {"single": [10.0] * 6, "validators-4": [80.0] * 6}
    run = make_series(tmp_path / "runs", waits)
    folder = publish(analyse_run(run), tmp_path / "page").parent
    (folder / RESULTS).unlink()
    page = publish(read_run(RunFolder.open(folder)), folder).read_text()
    assert "this page advises nothing" in page
    assert "| one server | 10 ms |" in page
    assert re.search(r"\| a chain of 4 validators \| 80(\.1)? ms \|", page)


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
    assert "4.32 s" in after
    assert "4.32 s" not in before
