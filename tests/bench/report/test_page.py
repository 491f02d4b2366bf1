"""Tests that the report is computed from the samples, is complete, works offline and
states its gaps.
"""

import re
import subprocess
import sys
from html import unescape
from html.parser import HTMLParser
from pathlib import Path

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.report.audit import audit_summary
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.report.page import summary_lines, write_html_report
from chandlery.bench.results.folder import (
    RunFolder,
    read_json,
    write_json,
)
from tests.bench.made_run import KILL_S, make_run, make_series
from tests.common.wording import mentions

LOADED = """
rooms = [f"chandlery.bench.{name}" for name in ("clients", "faults", "load")]
print(*(name for name in sys.modules if name.startswith((*rooms, "aiohttp"))))
"""


@pytest.fixture
def run(tmp_path: Path) -> RunFolder:
    return make_run(tmp_path / "runs")


def page_of(run: RunFolder) -> str:
    return write_html_report(
        findings_of(analyse_run(run)), run.path / "report.html"
    ).read_text()


def words_of(page: str) -> str:
    """Return the page's text without scripts and tags."""
    body = re.sub(r"<(script|style).*?</\1>", "", page, flags=re.DOTALL)
    return re.sub(r"<[^>]+>", " ", re.sub(r"</?span[^>]*>", "", body))


def first_screen_of(page: str) -> str:
    """Return the text above the navigation bar."""
    return unescape(words_of(page.partition("<nav")[0]))


def badges_on(page: str) -> set[str]:
    return set(re.findall(r'data-badge="(\w+)"', page))


def test_report_figures_match_the_raw_samples(run: RunFolder) -> None:
    single, chain, missing = run_as_json(findings_of(analyse_run(run)))["targets"]
    trial = single["trials"][0]
    orders = trial["operations"]["place_order"]
    assert orders["latency_ms"]["p50"] == pytest.approx(10.0, rel=0.001)
    assert chain["trials"][0]["operations"]["place_order"]["latency_ms"][
        "p95"
    ] == pytest.approx(900.0, rel=0.001)
    assert orders["count"] == 300
    # Each synthetic session has an order and a catalogue read, at 10 ms each.
    assert trial["journey"]["count"] == 300
    assert trial["journey"]["latency_ms"]["p50"] == pytest.approx(20.0, rel=0.001)
    assert orders["latency_ms"]["p99"] is None, "300 samples cannot carry a p99"
    assert trial["goodput_orders_per_s"] == pytest.approx(10.0)
    # One tenth of a core for 30 s over 300 orders; four times that on four nodes.
    assert trial["cost"]["cpu_ms_per_order"] == pytest.approx(10.0)
    assert chain["trials"][0]["cost"]["cpu_ms_per_order"] == pytest.approx(40, rel=0.01)
    (fault,) = trial["faults"]
    assert fault["asked_s"] == KILL_S
    assert fault["requests_failed"] == 120
    # Of the 360 clients that arrived after the fault, 60 hit the 6 s outage.
    assert (fault["shoppers"], fault["shoppers_served"]) == (360, 300)
    assert fault["worst_second_share"] == 0.0
    assert fault["worst_10_s_share"] == pytest.approx(0.4)
    assert fault["worst_60_s_share"] is None, "load was held for 36 s"
    assert fault["availability_rto_s"] == pytest.approx(6, abs=fault["resolution_s"])
    assert chain["trials"][0]["faults"][0]["availability_rto_s"] == 0
    assert trial["orders"]["acknowledged"] == trial["orders"]["there"] == 700
    assert missing["missing"] == "nginx said <no>"


def test_orders_are_reported_as_unverified_if_the_audit_cannot_read_them(
    run: RunFolder,
) -> None:
    folder = run.path / "targets/single/trial-1"
    (folder / "audit.json").unlink()
    trial = read_json(folder / "trial.json")
    write_json(folder / "trial.json", {**trial, "audit_error": "too many results"})
    result = analyse_run(run)
    assert not result.passes_all_checks
    said = audit_summary(findings_of(result).audit)
    assert mentions(said, "760", "none lost", "not audited", "1 trial")
    assert run_as_json(findings_of(result))["targets"][0]["trials"][0]["orders"] is None
    page = page_of(run)
    assert "not read back" in words_of(page)
    assert "orders read back" in words_of(page)


def test_acknowledged_order_missing_from_the_audit_file_is_reported_as_lost(
    run: RunFolder,
) -> None:
    path = run.path / "targets/single/trial-1/audit.json"
    audit = read_json(path)
    audit["orders"].pop(3)
    write_json(path, audit)
    result = analyse_run(run)
    assert not result.passes_all_checks
    assert len(result.targets[0].trials[0].order_verdict.lost) == 1
    assert mentions(audit_summary(findings_of(result).audit), "1,460", "1 lost")
    assert badges_on(page_of(run)) & {"passed", "failed"} == {"failed"}
    assert any(
        mentions(line, "FAILED", "order lost")
        for line in summary_lines(findings_of(result))
    )


def test_report_and_summary_say_why_a_target_could_not_be_benchmarked(
    run: RunFolder,
) -> None:
    result = analyse_run(run)
    words = words_of(page_of(run))
    assert mentions(words, "cdn", "not measured", "nginx said &lt;no&gt;")
    assert not result.is_valid
    assert any(
        mentions(x, "cdn", "nginx said <no>")
        for x in summary_lines(findings_of(result))
    )


class Loads(HTMLParser):
    """A parser that lists the resources a browser would fetch and checks that tags
    close.
    """

    def __init__(self) -> None:
        super().__init__()
        self.fetched: list[str] = []
        self.open: list[str] = []
        self.ids: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag not in {"meta", "br", "link", "img"}:
            self.open.append(tag)
        for name, value in attrs:
            if name in {"src", "href", "data", "xlink:href"} and value[0] != "#":
                self.fetched.append(str(value))
            if name == "id":
                self.ids.append(str(value))

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag


def test_html_report_is_well_formed_and_loads_no_external_resources(
    run: RunFolder,
) -> None:
    page = page_of(run)
    parser = Loads()
    parser.feed(page)
    assert parser.fetched == []
    assert parser.open == []
    assert len(parser.ids) == len(set(parser.ids))
    assert "<promises>" not in page
    assert "single &lt;promises&gt; &amp; keeps" in page


def test_a_run_in_which_nothing_could_start_still_has_a_report(run: RunFolder) -> None:
    manifest = read_json(run.path / "manifest.json")
    manifest["targets"] = ["cdn"]
    write_json(run.path / "manifest.json", manifest)
    page = page_of(run)
    assert mentions(first_screen_of(page), "nothing was measured")


def test_navigation_links_to_each_section_that_applies(run) -> None:
    page = page_of(run)
    sections = re.findall(r'<section id="(.*?)"', page)
    assert re.findall(r'<a href="#(.*?)"', page) == ["summary", *sections]
    assert sections[:4] == ["targets", "faults", "latency", "resources"]
    assert not {"throughput", "regions"} & set(sections)


@pytest.mark.slow
def test_a_target_that_lost_an_order_gets_no_credit(tmp_path: Path) -> None:
    run = make_series(tmp_path, {"single": [10.0] * 2, "validators-4": [80.0] * 2})
    assert "Single PostgreSQL server had the lowest" in page_of(run)
    audit = read_json(path := run.path / "targets/single/trial-1/audit.json")
    write_json(path, {**audit, "orders": audit["orders"][1:]})
    page = page_of(run)
    assert "had the lowest" not in page
    assert mentions(first_screen_of(page), "server, trial 1 FAILED", "order lost")


def test_report_does_not_import_the_measurement_modules() -> None:
    """The report imports neither the load generator, the faults, the clients nor their
    dependencies.
    """
    found = subprocess.run(
        [sys.executable, "-c", "import chandlery.bench.report.page, sys\n" + LOADED],
        capture_output=True,
        text=True,
        check=True,
    )
    assert found.stdout.split() == []
