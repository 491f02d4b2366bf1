"""The report: computed from the samples, complete, offline, and honest about gaps."""

import json
import re
import subprocess
import sys
from dataclasses import replace
from html import escape, unescape
from html.parser import HTMLParser
from pathlib import Path

import pytest

from chandlery.bench.analysis.advice import Unfit, unfit_of
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.document import Cell, Chart
from chandlery.bench.report.answer import (
    HIT,
    against_each,
    answer,
    answer_table,
    comparisons,
    death_cell,
    death_words,
    target_line,
    verdict,
    weakness,
    why_unfit,
)
from chandlery.bench.report.limits import limits_of, size_caveat
from chandlery.bench.report.page import (
    WHAT_IS_INVALID,
    figures_of,
    summary_lines,
    write_page,
)
from chandlery.bench.report.sections import QUESTION, sections_of
from chandlery.bench.results.folder import ELSEWHERE, RunFolder, read_json, write_json
from chandlery.bench.workload.scenario import FAULT_KINDS
from tests.bench.made_run import KILL_S, make_run
from tests.common.wording import mentions

LOADED = """
rooms = [f"chandlery.bench.{name}" for name in ("clients", "faults", "load")]
print(*(name for name in sys.modules if name.startswith((*rooms, "aiohttp"))))
"""


@pytest.fixture
def run(tmp_path: Path) -> RunFolder:
    return make_run(tmp_path / "runs")


def page_of(run: RunFolder) -> str:
    return write_page(analyse_run(run), run.path / "report.html").read_text()


def line_of_single(run: RunFolder) -> str:
    result = analyse_run(run)
    return target_line(result, result.targets[0])


def words_of(page: str) -> str:
    """The page's text without scripts and tags."""
    body = re.sub(r"<(script|style).*?</\1>", "", page, flags=re.DOTALL)
    return re.sub(r"<[^>]+>", " ", body)


def first_screen_of(page: str) -> str:
    """The text above the first folded section."""
    return unescape(words_of(page.partition('<details class="part">')[0]))


def advice_on(page: str) -> dict[str, str]:
    """The `data-` attributes of the headline."""
    [attributes] = re.findall(r"<h1([^>]*)>", page)
    return dict(re.findall(r'data-(\w+)="([^"]*)"', attributes))


def badges_on(page: str) -> set[str]:
    return set(re.findall(r'data-badge="(\w+)"', page))


def charts_with_tables(page: str) -> int:
    """The number of charts, each of which must have a table of its figures."""
    figures = re.findall(r"<figure>.*?</figure>", page, re.DOTALL)
    assert all("<table" in figure for figure in figures)
    return len(figures)


def test_the_figures_are_those_of_the_samples(run: RunFolder) -> None:
    single, chain, missing = figures_of(analyse_run(run))["targets"]
    trial = single["trials"][0]
    orders = trial["operations"]["place_order"]
    assert orders["latency_ms"]["p50"] == pytest.approx(10.0, rel=0.001)
    assert chain["trials"][0]["operations"]["place_order"]["latency_ms"][
        "p95"
    ] == pytest.approx(900.0, rel=0.001)
    assert orders["count"] == 300
    # Each visit of the made run is an order and a look, 10 ms each.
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
    # 60 of the 360 shoppers who came from then on met the outage of 6 s.
    assert (fault["shoppers"], fault["shoppers_served"]) == (360, 300)
    assert fault["worst_second_share"] == 0.0
    assert fault["worst_10_s_share"] == pytest.approx(0.4)
    assert fault["worst_60_s_share"] is None, "load was held for 36 s"
    assert fault["availability_rto_s"] == pytest.approx(6, abs=fault["resolution_s"])
    assert chain["trials"][0]["faults"][0]["availability_rto_s"] == 0
    assert trial["orders"]["acknowledged"] == trial["orders"]["there"] == 700
    assert missing["missing"] == "nginx said <no>"


def test_changed_samples_change_the_report(run: RunFolder) -> None:
    before = page_of(run)
    history = run.path / "targets/single/trial-1/history.jsonl"
    lines = history.read_text().splitlines()
    data = [json.loads(line) for line in lines]
    for item in data:
        item["final_ns"] += 5_000_000
    history.write_text("".join(json.dumps(item) + "\n" for item in data))
    after = page_of(run)
    assert mentions(words_of(before), "10 ms")
    assert not mentions(words_of(before), "15 ms")
    assert mentions(words_of(after), "15 ms")


def test_orders_that_could_not_be_read_back_are_not_called_lost(run: RunFolder) -> None:
    folder = run.path / "targets/single/trial-1"
    (folder / "audit.json").unlink()
    trial = read_json(folder / "trial.json")
    write_json(folder / "trial.json", {**trial, "audit_error": "too many results"})
    result = analyse_run(run)
    assert not result.passes
    said = verdict(result)
    assert mentions(said, "none of 760", "1 trial", "read back", "not known")
    assert figures_of(result)["targets"][0]["trials"][0]["orders"] is None
    page = page_of(run)
    assert "not read back" in words_of(page)
    assert "orders read back" in words_of(page)


def test_an_order_removed_from_the_audit_is_reported_lost(run: RunFolder) -> None:
    path = run.path / "targets/single/trial-1/audit.json"
    audit = read_json(path)
    audit["orders"].pop(3)
    write_json(path, audit)
    result = analyse_run(run)
    assert not result.passes
    assert len(result.targets[0].trials[0].orders.lost) == 1
    assert mentions(verdict(result), "1 of 1,460", "lost")
    assert badges_on(page_of(run)) & {"passed", "failed"} == {"failed"}
    assert any(
        mentions(line, "FAILED:", "order lost") for line in summary_lines(result)
    )


def test_a_missing_audit_is_a_failed_check_not_a_pass(run: RunFolder) -> None:
    (run.path / "targets/single/trial-1/audit.json").unlink()
    assert not analyse_run(run).passes


def test_a_lagging_generator_makes_the_run_invalid(run: RunFolder) -> None:
    path = run.path / "targets/single/trial-1/lag.jsonl"
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    for line in lines:
        line["lags_us"] = [*line["lags_us"][:90], *[20_000] * 10]
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    result = analyse_run(run)
    assert not result.targets[0].trials[0].is_valid
    assert any(mentions(x, "single", "trial 1", "INVALID") for x in limits_of(result))
    assert badges_on(page_of(run)) & {"valid", "invalid"} == {"invalid"}
    assert summary_lines(result)[-1] == WHAT_IS_INVALID


def test_a_missing_target_is_named_everywhere_and_dropped_nowhere(
    run: RunFolder,
) -> None:
    result = analyse_run(run)
    words = words_of(page_of(run))
    assert mentions(words, "cdn", "missing", "nginx said &lt;no&gt;")
    assert not result.is_valid
    assert mentions(limits_of(result)[0], "cdn", "missing", "nginx said <no>")
    assert any(mentions(line, "- cdn", "missing") for line in summary_lines(result))
    assert WHAT_IS_INVALID not in summary_lines(result)


def test_both_worlds_are_set_side_by_side_whichever_way_it_falls(
    run: RunFolder,
) -> None:
    latency, _, cpu = comparisons(analyse_run(run))
    for line, ratio in ((latency, "89.9 times"), (cpu, "4 times")):
        assert mentions(line, ratio, "1 trial", "not a claim")
        assert line.index("validators-4") < line.index("single")


def test_the_first_screen_tells_what_speaks_against_each(run: RunFolder) -> None:
    result = analyse_run(run)
    server, validators = result.measured
    single, chain = against_each(result)
    assert weakness(validators.descriptor, is_verified=False) in chain
    assert mentions(
        chain, "validators-4", "waits 89.9 times", "takes 4 times", "single"
    )
    assert weakness(server.descriptor, is_verified=False) in single
    assert mentions(
        single, "single", "operator", "rewrite", "nobody is served", "server1"
    )


def test_a_target_is_told_in_a_sentence(run: RunFolder) -> None:
    told = line_of_single(run)
    assert mentions(told, "single", "10 orders/s", "10 offered")
    assert mentions(told, "kill -9", "server1", "60 of 360", "5.91 s", "60 left")


def test_every_kind_of_fault_has_its_words() -> None:
    assert set(HIT) == set(FAULT_KINDS)


@pytest.mark.slow
def test_quick_size_claims_nothing(run: RunFolder) -> None:
    result, words = analyse_run(run), unescape(words_of(page_of(run)))
    assert size_caveat(result) in words
    assert mentions(size_caveat(result), "claims nothing")
    assert any(
        mentions(x, "1 trial", "no interval") and x in words for x in limits_of(result)
    )
    assert words.index(QUESTION) < words.index(line_of_single(run))


class Loads(HTMLParser):
    """What a browser would fetch, and whether every tag is closed."""

    def __init__(self) -> None:
        super().__init__()
        self.fetched: list[str] = []
        self.open: list[str] = []
        self.ids: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag not in {"meta", "br", "link", "img"}:
            self.open.append(tag)
        for name, value in attrs:
            if name in {"src", "href", "data"}:
                self.fetched.append(str(value))
            if name == "id":
                self.ids.append(str(value))

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag


def test_the_page_is_one_well_formed_file_that_fetches_nothing(run: RunFolder) -> None:
    page = page_of(run)
    parser = Loads()
    parser.feed(page)
    assert parser.fetched == []
    assert parser.open == []
    assert len(parser.ids) == len(set(parser.ids))
    assert "<promises>" not in page
    assert "single &lt;promises&gt; &amp; keeps" in page


def test_every_chart_has_its_table(run: RunFolder) -> None:
    page = page_of(run)
    blocks = [block for part in sections_of(analyse_run(run)) for block in part.blocks]
    titles = [block.title for block in blocks if isinstance(block, Chart)]
    for words in (("order", "load"), ("CPU",), ("single",)):
        assert any(mentions(title, *words) for title in titles)
    assert all(f"<h3>{escape(title)}" in page for title in titles)
    assert charts_with_tables(page) > 4
    assert "nan" not in " ".join(re.findall(r"<svg.*?</svg></div>", page, re.DOTALL))


def test_a_run_in_which_nothing_could_start_still_has_a_report(run: RunFolder) -> None:
    manifest = read_json(run.path / "manifest.json")
    manifest["targets"] = ["cdn"]
    write_json(run.path / "manifest.json", manifest)
    page = page_of(run)
    assert advice_on(page) == {}
    assert mentions(first_screen_of(page), "nothing was measured")


def test_detection_timers_are_told_as_each_target_tells_them(run: RunFolder) -> None:
    def told() -> str:
        (line,) = [x for x in limits_of(analyse_run(run)) if mentions(x, "detection")]
        return line

    assert mentions(told(), "as shipped")
    assert "validators-4" not in told()
    path = run.path / "targets/validators-4/target.json"
    facts = read_json(path)
    facts["descriptor"]["software"]["failure detection"] = "round timer 0.5 s"
    write_json(path, facts)
    assert mentions(told(), "as shipped", "validators-4: round timer 0.5 s")


def test_who_fell_behind_the_load_is_named(run: RunFolder) -> None:
    result = analyse_run(run)
    assert "all kept up" in " ".join(limits_of(result))
    single = result.targets[0]
    shown = single.shown
    late = replace(shown, goodput_orders_per_s=0.9 * shown.offered_orders_per_s)
    targets = [replace(single, trials=[late]), *result.targets[1:]]
    told = " ".join(limits_of(replace(result, targets=targets)))
    assert "single did not keep up" in told
    assert "all kept up" not in told


@pytest.mark.slow
def test_of_a_target_that_was_found_running_no_machine_is_claimed(
    run: RunFolder,
) -> None:
    def told() -> str:
        result = analyse_run(run)
        return " ".join([size_caveat(result), *limits_of(result)])

    assert "one machine" in size_caveat(analyse_run(run))
    assert mentions(told(), "everything ran", "2 cores")
    path = run.path / "manifest.json"
    manifest = read_json(path)
    texts = ["single", "validators-4:chain=https://node.example", "cdn"]
    manifest["generators"] = {"count": 3, "where": ELSEWHERE}
    write_json(path, {**manifest, "target_texts": texts})
    assert "one machine" not in size_caveat(analyse_run(run))
    assert not mentions(told(), "everything ran")
    assert mentions(told(), "validators-4 was found running", "3 generators")


def test_the_first_screen_says_which_to_take_and_why(run: RunFolder) -> None:
    result, page = analyse_run(run), page_of(run)
    single, chain, _ = result.targets
    first = first_screen_of(page)
    advice = advice_on(page)
    assert (advice["case"], advice["shared"]) == ("one", "validators-4")
    headline, reason = answer(result)
    assert first.index(headline) < first.index(reason)
    assert death_words(result, single) in reason
    assert mentions(reason, "900 ms", "10 ms", "4 times")
    closed, unnoticed = death_cell(result, single), death_cell(result, chain)
    assert (closed.tone, unnoticed.tone) == ("bad", "good")
    assert mentions(closed.text, "closed", "60 of 360", "5.91 s")
    assert closed.text in first
    assert unnoticed.text in first
    assert mentions(first, "(cdn)", "not measured")


def test_an_order_that_waits_long_is_told_though_no_request_failed(
    run: RunFolder,
) -> None:
    """A chain skips a dead proposer: that takes seconds, and is no error."""
    result = analyse_run(run)
    chain = result.targets[1]
    (fault,) = chain.shown.faults
    assert not fault.requests_failed
    assert fault.impact is not None
    impact = replace(fault.impact, longest_wait_ms=2400.0)
    trial = replace(chain.shown, faults=[replace(fault, impact=impact)])
    targets = [result.targets[0], replace(chain, trials=[trial])]
    death = answer_table(replace(result, targets=targets)).rows[1][4]
    assert isinstance(death, Cell)
    assert death.tone == "note"
    assert mentions(death.text, "2.4 s")


@pytest.mark.slow
def test_nothing_is_recommended_by_what_does_not_hold(run: RunFolder) -> None:
    """An order that is there twice, or a generator that came too late."""

    assert advice_on(page_of(run))["case"] == "one"
    assert mentions(first_screen_of(page_of(run)), "one trial", "chance")
    path = run.path / "targets/single/trial-1/lag.jsonl"
    kept = path.read_text()
    lines = [json.loads(line) for line in kept.splitlines()]
    late = [{**line, "lags_us": [20_000] * 100} for line in lines]
    path.write_text("".join(json.dumps(line) + "\n" for line in late))
    assert advice_on(page_of(run))["case"] == "untold"
    path.write_text(kept)
    path = run.path / "targets/single/trial-1/audit.json"
    audit = read_json(path)
    twice = {**audit["orders"][0], "order": "another"}
    write_json(path, {**audit, "orders": [*audit["orders"], twice]})
    result = analyse_run(run)
    assert unfit_of(result, result.targets[0]) is Unfit.WRONG
    assert mentions(answer(result)[1], "one server", "failed", "no order twice")


def test_who_lost_orders_is_not_recommended(run: RunFolder) -> None:
    path = run.path / "targets/single/trial-1/audit.json"
    audit = read_json(path)
    write_json(path, {**audit, "orders": audit["orders"][1:]})
    result, advice = analyse_run(run), advice_on(page_of(run))
    assert advice["trusting"] == "validators-4"
    why = why_unfit(result, result.targets[0])
    assert mentions(why, "1 acknowledged order", "lost")
    assert why in answer(result)[1]


def test_a_page_is_made_without_what_measures() -> None:
    """Neither the load generator nor faults nor clients are there, nor what these
    need."""
    found = subprocess.run(
        [sys.executable, "-c", "import chandlery.bench.report.page, sys\n" + LOADED],
        capture_output=True,
        text=True,
        check=True,
    )
    assert found.stdout.split() == []
