"""Tests that a real browser draws the report, sorts its tables and shows a choice."""

from dataclasses import replace
from itertools import combinations
from pathlib import Path

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.choice import qualified
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.report.page import write_html_report
from chandlery.bench.results.document import GroupHeading, ReportTable
from tests.bench.made_run import make_run
from tests.bench.released_runs import released_run
from tests.bench.report.test_first_screen import default_findings
from tests.bench.reporting import as_html
from tests.browser import PHONE, Chromium, set_size
from tests.common.wording import mentions
from tests.shop_contract.storefront.conftest import (
    chromium,  # noqa: F401 - a fixture
)

COUNTS = """
document.querySelectorAll("details").forEach((part) => (part.open = true));
return new Promise((done) => setTimeout(() => {
  const charts = [...document.querySelectorAll("svg.plot")];
  const marks = (chart) => chart.querySelectorAll("path, circle, rect").length;
  const words = [...document.querySelectorAll("svg text")].map((t) => t.textContent);
  done([charts.length, charts.filter((c) => marks(c) > 0).length,
    words.some((text) => /NaN|undefined/.test(text)),
    document.querySelector("svg").outerHTML.includes("NaN"),
    document.documentElement.scrollWidth - innerWidth]);
}, 50));
"""
SORT_FIRST_TABLE = """
const table = document.querySelector("main table");
table.querySelector("th button").click();
return [...table.querySelectorAll("tbody tr")].map((row) => row.textContent);
"""
UNIT_LINES = """
return [...document.querySelectorAll("#comparison td .unit")].map(
  (unit) => unit.getClientRects().length);
"""


def test_html_report_renders_all_charts_without_overflow_on_a_phone_screen(
    chromium: Chromium,  # noqa: F811
    tmp_path: Path,
) -> None:
    run = make_run(tmp_path / "runs")
    page = write_html_report(findings_of(analyse_run(run)), tmp_path / "report.html")
    window = chromium.open_window()
    driver = chromium.at(window)
    set_size(driver, PHONE)
    driver.get(page.as_uri())
    charts, drawn, has_wrong_words, has_wrong_places, overflow = driver.execute_script(
        COUNTS
    )
    lines_per_figure = driver.execute_script(UNIT_LINES)
    logged = driver.get_log("browser")
    chromium.close_window(window)
    assert charts == drawn > 2
    assert not has_wrong_words
    assert not has_wrong_places
    assert overflow <= 0
    assert set(lines_per_figure) == {1}
    assert logged == []


def test_click_on_a_column_sorts_each_group_of_rows_by_value(
    chromium: Chromium,  # noqa: F811
    tmp_path: Path,
) -> None:
    page = write_html_report(
        findings_of(analyse_run(make_run(tmp_path))), tmp_path / "report.html"
    )
    rows = [["n/a"], ["1.2 s"], ["900 ms"], GroupHeading("More"), ["1,000"], ["20"]]
    table = as_html([ReportTable(["figure"], rows)])
    page.write_text(page.read_text().replace("<main>", f"<main>{table}"))
    window = chromium.open_window()
    driver = chromium.at(window)
    driver.get(page.as_uri())
    ascending = driver.execute_script(SORT_FIRST_TABLE)
    descending = driver.execute_script(SORT_FIRST_TABLE)
    chromium.close_window(window)
    assert ascending == ["900 ms", "1.2 s", "n/a", "More", "20", "1,000"]
    assert descending == ["1.2 s", "900 ms", "n/a", "More", "1,000", "20"]


ENTER_NEEDS = """
const [ticks, outage, load] = arguments;
const form = document.querySelector("form");
form.querySelectorAll("[type=checkbox]").forEach((tick, index) => {
  tick.checked = ticks.includes(index);
});
form.elements.outage.value = outage;
form.elements.load.value = load;
form.dispatchEvent(new Event("input"));
const fit = [...form.querySelectorAll("[data-target]:not(.out)")];
return [fit.map((cell) => cell.dataset.target), form.elements.choice.value];
"""


def test_page_applies_the_faults_the_outage_and_the_load_of_its_reader(
    chromium: Chromium,  # noqa: F811
    tmp_path: Path,
) -> None:
    findings = default_findings(tmp_path)
    options, faults = findings.choice.options, findings.choice.faults
    window = chromium.open_window()
    driver = chromium.at(window)
    driver.get(write_html_report(findings, tmp_path / "report.html").as_uri())

    def enter(ticks=(), outage="", load=""):
        return driver.execute_script(ENTER_NEEDS, ticks, outage, load)

    for ticks in [(), *zip(range(len(faults))), *combinations(range(len(faults)), 2)]:
        names, text = enter(ticks)
        fit = qualified(options, [faults[index] for index in ticks])
        assert {*names} == {option.name for option in fit}
        assert "; ".join(findings.run.title(option.name) for option in fit) in text
    chains = ["validators-4", "validators-4-proven"]
    assert enter([0], outage=22)[0] == ["replicated", *chains]
    assert enter([0], outage=21)[0] == chains
    assert enter(load=313)[0] == ["validators-4"]
    too_much, mistake = enter(load=314)[1], enter([2])[1]
    chromium.close_window(window)
    assert mentions(too_much, "7-validator blockchain comes closest", "313")
    assert mentions(mistake, "Single PostgreSQL server comes closest", "until repaired")


LABELS_IN_VIEW = """
const table = document.querySelector("#comparison");
const last = table.tBodies[0].lastElementChild;
last.lastElementChild.scrollIntoView({ block: "nearest", inline: "end" });
const isVisible = (element) => {
  const box = element.getBoundingClientRect();
  const found = document.elementFromPoint(box.left + 5, box.top + box.height / 2);
  return element.contains(found) && box.right <= innerWidth + 1;
};
return [last.cells[0].firstElementChild, table.rows[0].lastElementChild].map(isVisible);
"""


def test_first_table_keeps_its_labels_when_a_phone_scrolls_to_its_last_cell(
    chromium: Chromium,  # noqa: F811
    tmp_path: Path,
) -> None:
    run = released_run("standard")
    targets = [replace(run.targets[n % 4], name=f"t{n}") for n in range(8)]
    findings = findings_of(replace(run, targets=targets))
    window = chromium.open_window()
    driver = chromium.at(window)
    set_size(driver, PHONE)
    driver.get(write_html_report(findings, tmp_path / "report.html").as_uri())
    visible = driver.execute_script(LABELS_IN_VIEW)
    chromium.close_window(window)
    assert visible == [True, True]
