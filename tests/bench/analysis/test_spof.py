"""Tests of the failure matrix: its storage, its verdicts and its reporting of skipped
cases.
"""

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.bench.analysis.spof import (
    SPOF_FILE,
    Cell,
    Impact,
    Matrix,
    OperationVerdict,
    Seen,
    Span,
    blocks_of_run,
    compare_orders,
    lines,
    operation_verdict,
    read,
    save,
    seen_of,
    usual_p99s,
    usual_s,
    well_again_s,
    with_loss,
)
from chandlery.bench.commands.spof import judge
from chandlery.bench.errors import BenchError
from chandlery.bench.results.document import as_html
from chandlery.bench.results.samples import Act, Attempt, Record
from tests.common.wording import mentions


def verdict(word: Impact, outage_s: float = 0.0) -> OperationVerdict:
    return OperationVerdict(word, 100, 90, 12.5, outage_s, outage_s, outage_s)


def cell(component: str, browse: Impact, order: Impact, fault: str = "kill") -> Cell:
    return Cell(
        component,
        "database",
        "",
        fault,
        component,
        "supervisor",
        None,
        "stage-1",
        10.0,
        40.0,
        44.0,
        1.25,
        {"browse": verdict(browse), "place_order": verdict(order, 19.3)},
    )


def matrix(*cells: Cell) -> Matrix:
    usual: dict[str, float | None] = {"browse": 9.5, "place_order": None}
    return Matrix(
        "replicated", "two copies", ("browse", "place_order"), cells, None, usual
    )


def test_a_matrix_survives_its_file(tmp_path: Path) -> None:
    plain = cell("db1", Impact.WORKS, Impact.LOSES)
    lossy = replace(plain, office="primary", lost=("ab",))
    made = matrix(lossy, Cell("db2", "database", "", "delay", not_run="no relay"))
    save(tmp_path / SPOF_FILE, [made])
    assert read(tmp_path / SPOF_FILE) == [made]


def test_what_stops_or_loses_is_a_single_point_and_what_degrades_is_not() -> None:
    made = matrix(
        cell("balancer", Impact.STOPS, Impact.STOPS),
        cell("app1", Impact.WORKS, Impact.WORKS),
        cell("db1", Impact.WORKS, Impact.DEGRADED),
        cell("db1", Impact.WORKS, Impact.LOSES, "pause"),
    )
    assert made.single_points == ["balancer", "db1"]
    text = "\n".join(lines(made))
    assert mentions(text, "2 single points", "3 components", "balancer and db1")


def test_the_table_gives_the_outage_of_what_was_taken_over() -> None:
    text = "\n".join(lines(matrix(cell("db1", Impact.WORKS, Impact.DEGRADED))))
    assert "degraded (19.3 s)" in text
    assert mentions(text, "no single point", "1 component")


def test_what_people_at_the_page_saw_stands_beside_and_is_kept(tmp_path: Path) -> None:
    seen = Seen({"buy": 2.31, "look": 0.0}, 1, 0)
    killed = replace(cell("node1", Impact.WORKS, Impact.WORKS), seen=seen)
    made = replace(matrix(killed), page_usual_s={"buy": 0.8, "look": 0.2})
    save(tmp_path / SPOF_FILE, [made])
    assert read(tmp_path / SPOF_FILE) == [made]
    title, row, *rest = lines(made)[1:]
    assert title.split("  ")[-4:] == [
        "no buying",
        "no looking",
        "pages lost",
        "orders twice",
    ]
    assert row.split()[-6:] == ["2.3", "s", "0", "s", "1", "0"]
    assert mentions("\n".join(rest), "0 named orders lost", "twice")
    assert "no buying" in as_html(blocks_of_run(tmp_path))
    assert not killed.has_wrong_orders
    assert replace(killed, seen=replace(seen, orders_doubled=1)).has_wrong_orders
    assert "buying" not in "\n".join(lines(matrix(cell("a", *2 * (Impact.WORKS,)))))


def test_what_was_not_run_is_named_with_its_reason_and_proves_nothing() -> None:
    text = "\n".join(lines(matrix(Cell("db1", "database", "", "delay", not_run="why"))))
    assert mentions(text, "no fault was run")
    assert not mentions(text, "no single point")
    ran = matrix(
        cell("db1", Impact.WORKS, Impact.WORKS),
        Cell("db1", "database", "", "delay", not_run="it takes a relay"),
    )
    assert mentions(
        "\n".join(lines(ran)), "not run", "delay of db1", "it takes a relay"
    )


def test_a_target_that_is_missing_is_named() -> None:
    made = Matrix("cdn", "", (), (), "no nginx")
    assert lines(made) == ["cdn", "  not measured: no nginx"]


def test_a_report_shows_the_matrix_that_its_folder_holds(tmp_path: Path) -> None:
    assert as_html(blocks_of_run(tmp_path)) == ""
    save(tmp_path / SPOF_FILE, [matrix(cell("<db>", Impact.WORKS, Impact.DEGRADED))])
    html = as_html(blocks_of_run(tmp_path))
    assert "&lt;db&gt;" in html
    assert "<db>" not in html
    assert "degraded (19.3 s)" in html


def test_a_file_that_is_no_matrix_is_an_error(tmp_path: Path) -> None:
    (tmp_path / SPOF_FILE).write_text('{"targets": [{"cells": 1}]}')
    with pytest.raises(BenchError, match="not a matrix"):
        read(tmp_path / SPOF_FILE)


SPAN = Span(10.0, 40.0)
USUAL_MS = 20.0


def request(at_s: float, took_ms: float = 10.0, outcome: str = "ok") -> Record:
    """Return a browse operation with a single request."""
    sent_ns = int(at_s * 1e9)
    ended_ns = sent_ns + int(took_ms * 1e6)
    attempt = Attempt(sent_ns, ended_ns, outcome, None)
    return Record(
        session=0,
        step=0,
        customer=0,
        operation="browse",
        reference="",
        quantity=1,
        intended_ns=sent_ns,
        sent_ns=sent_ns,
        accepted_ns=None,
        final_ns=ended_ns,
        outcome=outcome,
        order=None,
        amount=None,
        attempts=(attempt,),
    )


def every(seconds: float, start_s: float, end_s: float, **how: object) -> list[Record]:
    count = round((end_s - start_s) / seconds)
    return [request(start_s + n * seconds, **how) for n in range(count)]  # type: ignore[arg-type]


def word(records: Iterable[Record]) -> Impact:
    return operation_verdict(list(records), "browse", SPAN, USUAL_MS).word


def test_served_as_ever_works() -> None:
    assert word(every(0.1, 0, 60)) is Impact.WORKS


def test_one_request_of_two_hundred_may_fail() -> None:
    records = every(0.1, 10, 40)
    records[50] = request(15.0, outcome="failed")
    assert word(records) is Impact.WORKS
    records[51] = records[52] = records[53] = request(15.2, outcome="failed")
    assert word(records) is Impact.DEGRADED


def test_slow_is_degraded_once_a_shopper_would_notice() -> None:
    assert word(every(0.5, 10, 40, took_ms=240.0)) is Impact.WORKS
    assert word(every(0.5, 10, 40, took_ms=260.0)) is Impact.DEGRADED


def test_slow_is_measured_against_what_is_usual_here() -> None:
    slow = every(0.5, 10, 40, took_ms=1500.0)
    assert operation_verdict(slow, "browse", SPAN, 800.0).word is Impact.WORKS
    assert operation_verdict(slow, "browse", SPAN, 700.0).word is Impact.DEGRADED


def test_taken_over_in_time_is_degraded_with_its_outage() -> None:
    records = [
        *every(0.1, 0, 10),
        *every(0.1, 10, 29, outcome="failed"),
        *every(0.1, 29, 60),
    ]
    verdict = operation_verdict(records, "browse", SPAN, USUAL_MS)
    assert verdict.word is Impact.DEGRADED
    assert 18.9 < verdict.outage_s < 19.2


def test_not_served_to_the_end_stops_whatever_came_before() -> None:
    records = [*every(0.1, 0, 25), *every(0.1, 25, 40, outcome="unknown")]
    assert word(records) is Impact.STOPS


def test_few_requests_prove_no_standstill() -> None:
    # The last third has no requests, then one failed request, then two.
    records = every(1, 10, 30)
    assert word(records) is Impact.WORKS
    records.append(request(35.0, outcome="failed"))
    assert word(records) is Impact.DEGRADED
    records.append(request(36.0, outcome="failed"))
    assert word(records) is Impact.STOPS


def test_a_standstill_that_makes_everybody_stay_away_is_one() -> None:
    # Clients that cannot buy have nothing to track, so only a few failed requests
    # remain.
    records = [*every(0.1, 10, 11), *every(0.5, 11, 14, outcome="failed")]
    assert word(records) is Impact.STOPS


def test_an_answer_after_the_healing_was_no_service_during_the_fault() -> None:
    # While the component is paused, every request hangs until it resumes.
    hanging = [request(at_s, (40.5 - at_s) * 1000) for at_s in range(10, 40)]
    verdict = operation_verdict(hanging, "browse", SPAN, USUAL_MS)
    assert (verdict.word, verdict.ok) == (Impact.STOPS, 0)
    assert verdict.outage_s == 30.0


def test_an_outage_includes_the_restart_but_not_the_next_fault() -> None:
    records = [
        *every(0.1, 10, 43, outcome="failed"),
        *every(0.1, 43, 50),
        *every(0.1, 50, 60, outcome="failed"),
    ]
    watched = replace(cell("db1", Impact.WORKS, Impact.WORKS), watched_to_s=46.0)
    found = judge(watched, records, ["browse"], {"browse": USUAL_MS}).operations
    verdict = found["browse"]
    assert verdict.word is Impact.STOPS
    figures = verdict.outage_s, verdict.last_affected_s, verdict.longest_stall_s
    assert figures == pytest.approx((33, 33, 33), abs=0.2)


def test_a_request_of_the_last_moment_is_not_held_against_it() -> None:
    records = [*every(0.1, 10, 39.7), *every(0.1, 39.8, 40, took_ms=500.0)]
    assert word(records) is Impact.WORKS


def test_what_nobody_asked_for_has_no_verdict() -> None:
    assert word(every(0.1, 0, 10)) is Impact.NOT_ASKED


def test_a_pause_between_shoppers_is_no_outage() -> None:
    records = [*every(0.1, 10, 20), *every(0.1, 30, 40)]
    verdict = operation_verdict(records, "browse", SPAN, USUAL_MS)
    assert (verdict.word, verdict.outage_s) == (Impact.WORKS, 0.0)


def test_lost_orders_outweigh_that_placing_them_worked() -> None:
    verdict = operation_verdict(every(0.1, 10, 40), "browse", SPAN, USUAL_MS)
    found = with_loss({"place_order": verdict, "browse": verdict}, ["ab"])
    assert found["place_order"].word is Impact.LOSES
    assert found["browse"].word is Impact.WORKS
    assert with_loss({"place_order": verdict}, [])["place_order"] == verdict


def test_the_usual_figures_come_from_quiet_spans_alone() -> None:
    records = [*every(1, 0, 100, took_ms=10.0), request(50.5, 900.0)]
    quiet = [Span(0.0, 50.0), Span(60.0, 100.0)]
    assert usual_p99s(records, ["browse"], quiet) == {"browse": 10.0}
    everything = usual_p99s(records, ["browse"], [Span(0.0, 100.0)])
    assert everything == {"browse": 10.0}  # one of 101 lies beyond the p99
    assert usual_p99s(records, ["browse"], [Span(50.2, 51.0)]) == {"browse": 900.0}
    assert usual_p99s(records, ["track"], quiet) == {"track": None}


def test_well_again_is_when_the_last_failed_request_was_over() -> None:
    records = [*every(0.1, 10, 40), request(39.0, 2500.0, "unknown")]
    assert round(well_again_s(records, SPAN, 50.0), 3) == 1.5
    later = [*records, request(60.0, 10.0, "failed")]
    assert round(well_again_s(later, SPAN, 50.0), 3) == 1.5
    assert well_again_s(every(0.1, 10, 40), SPAN, 50.0) == 0.0


USUAL = {"buy": 1.0, "look": 0.5}


def test_what_is_usual_comes_from_acts_before_the_first_fault() -> None:
    acts = [Act("buy", 0, 1), Act("buy", 2, 5), Act("buy", 6, 8), Act("buy", 11, 30)]
    assert usual_s([*acts, Act("look", 3, None)], Span(0, 10)) == {"buy": 2, "look": 0}


def test_only_the_time_that_a_fault_added_counts_as_time_without() -> None:
    acts = [
        Act("buy", 2, 3),  # ended before the fault
        Act("buy", 9, 16),  # in flight when the fault began at 10
        Act("look", 11, 11.5),
        Act("look", 12, 15, lost_page=True),
        Act("buy", 21, 30),  # began after the fault
    ]
    seen = seen_of(acts, Span(10, 20), USUAL, until_s=40)
    assert seen.without_s == {"buy": 5.0, "look": 2.5}
    assert seen.pages_lost == 1


def test_who_is_never_served_went_without_for_as_long_as_was_watched() -> None:
    seen = seen_of([Act("buy", 12, None)], Span(10, 20), USUAL, until_s=40)
    assert seen.without_s == {"buy": 27.0, "look": 0.0}


def test_orders_that_the_page_never_named_are_doubled_and_missing_ones_lost() -> None:
    assert compare_orders({"1", "2"}, {"1", "2"}, is_open=False) == (0, 0)
    assert compare_orders({"1", "2"}, {"1", "3"}, is_open=False) == (1, 1)
    # A purchase in flight may account for one extra order, but not for two.
    assert compare_orders({"1"}, {"1", "2"}, is_open=True) == (0, 0)
    assert compare_orders({"1"}, {"1", "2", "3"}, is_open=True) == (1, 0)
