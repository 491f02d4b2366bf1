"""Tests that a real browser draws the report, sorts its tables and shows a choice."""

from itertools import combinations
from pathlib import Path

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.choice import choose
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.report.page import write_html_report
from chandlery.bench.results.document import GroupHeading, ReportTable
from tests.bench.made_run import make_run
from tests.bench.released_runs import released_run
from tests.bench.reporting import as_html
from tests.browser import PHONE, Chromium, set_size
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
return [...document.querySelectorAll("#key-figures td .unit")].map(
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
    assert charts == drawn > 4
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
const [needs, load] = arguments;
const table = document.querySelector("#comparison");
table.querySelectorAll("[type=checkbox]").forEach((tick, index) => {
  if (tick.checked !== needs.includes(index)) tick.click();
});
const field = table.querySelector("[type=number]");
field.value = load;
field.dispatchEvent(new Event("input", { bubbles: true }));
const names = (kind) =>
  [...table.querySelectorAll(`thead .${kind}`)].map((cell) => cell.dataset.target);
return [names("chosen").sort(), names("out").sort(), table.tFoot.textContent];
"""


def test_page_makes_the_same_choice_as_the_analysis_for_any_ticks_and_load(
    chromium: Chromium,  # noqa: F811
    tmp_path: Path,
) -> None:
    findings = findings_of(released_run("standard"))
    options, needs = findings.choice.options, findings.choice.needs
    window = chromium.open_window()
    driver = chromium.at(window)
    driver.get(write_html_report(findings, tmp_path / "report.html").as_uri())
    reasons = ""
    for load in (0, 150, 10**6):
        fast_enough = [one for one in options if load <= one.orders_per_s_max]
        for count in range(len(needs) + 1):
            for ticks in combinations(range(len(needs)), count):
                ticked = [needs[index] for index in ticks]
                chosen, out, text = driver.execute_script(ENTER_NEEDS, ticks, load)
                assert chosen == [o.name for o in choose(fast_enough, ticked).chosen]
                fit = {o.name for o in fast_enough if choose([o], ticked).chosen}
                assert out == sorted({one.name for one in options} - fit)
                assert ("No target fits" in text) is (not fit)
                reasons += text
    chromium.close_window(window)
    assert "node failure: did not recover" in reasons
    assert "shown only up to" in reasons
