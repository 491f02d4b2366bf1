"""Tests of the failure matrix: its storage, its verdicts and its reporting of skipped
cases.
"""

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.bench.analysis.failures.spof import (
    SPOF_FILE,
    BrowserImpact,
    FaultResult,
    OperationImpact,
    OperationVerdict,
    SpofMatrix,
    TimeSpan,
    baseline_browser_durations_s,
    baseline_p99s_ms,
    browser_impact,
    count_duplicated_and_lost_orders,
    load_run_matrices,
    load_spof_matrices,
    mark_data_loss_in_verdicts,
    operation_verdict,
    recovery_time_s,
    save_spof_matrices,
)
from chandlery.bench.commands.spof import add_operation_verdicts
from chandlery.bench.errors import BenchError
from chandlery.bench.report.spof_matrix import format_spof_matrix, spof_blocks
from chandlery.bench.results.samples import (
    BrowserAction,
    OperationRecord,
    RequestAttempt,
)
from tests.bench.reporting import as_html
from tests.common.wording import mentions


def verdict(word: OperationImpact, outage_s: float = 0.0) -> OperationVerdict:
    return OperationVerdict(word, 100, 90, 12.5, 25.0, 26.0, 11.0, outage_s, 7, 3)


def cell(
    component: str, browse: OperationImpact, order: OperationImpact, fault: str = "kill"
) -> FaultResult:
    return FaultResult(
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


def matrix(*cells: FaultResult) -> SpofMatrix:
    usual: dict[str, float | None] = {"browse": 9.5, "place_order": None}
    return SpofMatrix(
        "replicated", "two copies", ("browse", "place_order"), cells, None, usual
    )


def test_spof_matrix_round_trips_through_its_file(tmp_path: Path) -> None:
    plain = cell("db1", OperationImpact.WORKS, OperationImpact.LOSES_DATA)
    lossy = replace(plain, replication_role="primary", lost_orders=("ab",))
    made = matrix(
        lossy,
        FaultResult("db2", "database", "", "delay", not_injected_reason="no relay"),
    )
    save_spof_matrices(tmp_path / SPOF_FILE, [made])
    assert load_spof_matrices(tmp_path / SPOF_FILE) == [made]


def test_component_is_a_spof_only_if_its_fault_stops_service_or_loses_data() -> None:
    made = matrix(
        cell("balancer", OperationImpact.STOPS, OperationImpact.STOPS),
        cell("app1", OperationImpact.WORKS, OperationImpact.WORKS),
        cell("db1", OperationImpact.WORKS, OperationImpact.DEGRADED),
        cell("db1", OperationImpact.WORKS, OperationImpact.LOSES_DATA, "pause"),
    )
    assert made.single_points_of_failure == ["balancer", "db1"]
    text = "\n".join(format_spof_matrix(made))
    assert mentions(text, "single points", "balancer, db1")


def printed(fault):
    return " ".join(" ".join(format_spof_matrix(matrix(fault))).split())


@pytest.mark.parametrize(
    ("browse", "order", "lost", "outcome"),
    [
        ("works", "works", (), "no effect"),
        ("works", "degraded", (), "outage 19 s 7 % 3 %"),
        ("stops", "degraded", (), "down until repaired"),
        ("works", "loses data", ("ab",), "1 order lost"),
    ],
)
def test_spof_table_leads_with_the_outcome(browse, order, lost, outcome):
    fault = cell("db1", OperationImpact(browse), OperationImpact(order))
    assert f"db1 kill {outcome}" in printed(replace(fault, lost_orders=lost))


def test_longest_stall_is_not_shown_as_downtime():
    old = OperationVerdict(OperationImpact.DEGRADED, 100, 90, 12.5, 25.0, 26.0, 11.0)
    fault = cell("db1", OperationImpact.WORKS, OperationImpact.WORKS)
    text = printed(replace(fault, verdicts_by_operation={"place_order": old}))
    assert "db1 kill not measured" in text


def test_spof_table_shows_the_fault_impact_measured_in_a_browser(
    tmp_path: Path,
) -> None:
    seen = BrowserImpact({"buy": 2.31, "look": 0.0}, 1, 0)
    killed = replace(
        cell("node1", OperationImpact.WORKS, OperationImpact.WORKS), browser_impact=seen
    )
    made = replace(
        matrix(killed), baseline_s_by_browser_action={"buy": 0.8, "look": 0.2}
    )
    save_spof_matrices(tmp_path / SPOF_FILE, [made])
    assert load_spof_matrices(tmp_path / SPOF_FILE) == [made]
    assert format_spof_matrix(made)[-1].split()[2:] == ["2.3", "s", "0", "s", *"100"]
    assert "purchase delay" in as_html(spof_blocks(load_run_matrices(tmp_path)))
    assert not killed.has_lost_or_duplicated_orders
    assert replace(
        killed, browser_impact=replace(seen, orders_duplicated=1)
    ).has_lost_or_duplicated_orders
    assert "buying" not in "\n".join(
        format_spof_matrix(matrix(cell("a", *2 * (OperationImpact.WORKS,))))
    )


def test_skipped_fault_is_listed_with_the_reason_it_was_not_run() -> None:
    text = "\n".join(
        format_spof_matrix(
            matrix(
                FaultResult("db1", "database", "", "delay", not_injected_reason="why")
            )
        )
    )
    assert mentions(text, "no fault was run")
    assert not mentions(text, "single points")
    ran = matrix(
        cell("db1", OperationImpact.WORKS, OperationImpact.WORKS),
        FaultResult(
            "db1", "database", "", "delay", not_injected_reason="it takes a relay"
        ),
    )
    assert mentions(
        "\n".join(format_spof_matrix(ran)),
        "not run",
        "delay of db1",
        "it takes a relay",
    )


def test_report_shows_the_spof_table_stored_in_the_run_folder(tmp_path: Path) -> None:
    assert as_html(spof_blocks(load_run_matrices(tmp_path))) == ""
    save_spof_matrices(
        tmp_path / SPOF_FILE,
        [matrix(cell("<db>", OperationImpact.WORKS, OperationImpact.DEGRADED))],
    )
    html = as_html(spof_blocks(load_run_matrices(tmp_path)))
    assert "&lt;db&gt;" in html
    assert "<db>" not in html
    assert "outage 19 s" in html


def test_loading_a_malformed_spof_results_file_raises_an_error(tmp_path: Path) -> None:
    (tmp_path / SPOF_FILE).write_text('{"targets": [{"cells": 1}]}')
    with pytest.raises(BenchError, match="not a matrix"):
        load_spof_matrices(tmp_path / SPOF_FILE)


SPAN = TimeSpan(10.0, 40.0)
USUAL_MS = 20.0


def request(at_s: float, took_ms: float = 10.0, outcome: str = "ok") -> OperationRecord:
    """Return a browse operation with a single request."""
    sent_ns = int(at_s * 1e9)
    ended_ns = sent_ns + int(took_ms * 1e6)
    attempt = RequestAttempt(sent_ns, ended_ns, outcome, None)
    return OperationRecord(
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


def every(
    seconds: float, start_s: float, end_s: float, **how: object
) -> list[OperationRecord]:
    count = round((end_s - start_s) / seconds)
    return [request(start_s + n * seconds, **how) for n in range(count)]  # type: ignore[arg-type]


def word(records: Iterable[OperationRecord]) -> OperationImpact:
    return operation_verdict(list(records), "browse", SPAN, USUAL_MS).impact


def test_operation_is_degraded_if_4_of_300_requests_fail_but_not_if_1_fails() -> None:
    records = every(0.1, 10, 40)
    records[50] = request(15.0, outcome="failed")
    assert word(records) is OperationImpact.WORKS
    records[51] = records[52] = records[53] = request(15.2, outcome="failed")
    assert word(records) is OperationImpact.DEGRADED


def test_fast_operation_is_rated_degraded_if_a_fault_slows_it_beyond_250_ms() -> None:
    assert word(every(0.5, 10, 40, took_ms=240.0)) is OperationImpact.WORKS
    assert word(every(0.5, 10, 40, took_ms=260.0)) is OperationImpact.DEGRADED


def test_slow_operation_is_rated_degraded_above_twice_its_baseline_latency() -> None:
    slow = every(0.5, 10, 40, took_ms=1500.0)
    assert (
        operation_verdict(slow, "browse", SPAN, 800.0).impact is OperationImpact.WORKS
    )
    assert (
        operation_verdict(slow, "browse", SPAN, 700.0).impact
        is OperationImpact.DEGRADED
    )


def test_operation_that_recovers_during_the_fault_is_rated_degraded() -> None:
    records = [
        *every(0.1, 0, 10),
        *every(0.1, 10, 29, outcome="failed"),
        *every(0.1, 29, 60),
    ]
    verdict = operation_verdict(records, "browse", SPAN, USUAL_MS)
    assert verdict.impact is OperationImpact.DEGRADED
    assert 18.9 < verdict.outage_s < 19.2
    assert verdict.downtime_s == pytest.approx(19, abs=0.1)
    assert (verdict.failed_count, verdict.slow_count) == (190, 0)


@pytest.mark.parametrize("timeout_ms", [4000, 12000])
def test_client_that_waits_for_its_timeout_is_slow_but_causes_no_downtime(timeout_ms):
    records = [*every(0.1, 0, 60), request(10.05, timeout_ms)]
    verdict = operation_verdict(records, "browse", SPAN, USUAL_MS)
    assert (verdict.downtime_s, verdict.failed_count, verdict.slow_count) == (0, 0, 1)


def test_long_stall_of_an_earlier_fault_does_not_hide_a_later_short_one():
    def stalled(from_s, to_s):
        times_s = [tenth / 10 for tenth in range(10 * from_s, 10 * to_s)]
        return [request(at_s, (to_s - at_s) * 1000) for at_s in times_s]

    records = every(0.1, 0, 2) + stalled(2, 9) + every(0.1, 9, 10)
    records += stalled(10, 13) + every(0.1, 13, 40)
    verdict = operation_verdict(records, "browse", SPAN, USUAL_MS, first_fault_s=2)
    assert verdict.downtime_s == pytest.approx(3, abs=0.1)


def test_operation_that_fails_until_the_fault_ends_is_rated_stopped() -> None:
    records = [*every(0.1, 0, 25), *every(0.1, 25, 40, outcome="unknown")]
    assert word(records) is OperationImpact.STOPS


def test_one_failed_request_is_not_enough_to_rate_an_operation_stopped() -> None:
    # The last third has no requests, then one failed request, then two.
    records = every(1, 10, 30)
    assert word(records) is OperationImpact.WORKS
    records.append(request(35.0, outcome="failed"))
    assert word(records) is OperationImpact.DEGRADED
    records.append(request(36.0, outcome="failed"))
    assert word(records) is OperationImpact.STOPS


def test_operation_is_rated_stopped_when_a_stall_prevents_further_requests() -> None:
    # Clients that cannot buy have nothing to track, so only a few failed requests
    # remain.
    records = [*every(0.1, 10, 11), *every(0.5, 11, 14, outcome="failed")]
    assert word(records) is OperationImpact.STOPS


def test_operation_that_hangs_until_the_fault_ends_is_rated_stopped() -> None:
    # While the component is paused, every request hangs until it resumes.
    hanging = [request(at_s, (40.5 - at_s) * 1000) for at_s in range(10, 40)]
    verdict = operation_verdict(hanging, "browse", SPAN, USUAL_MS)
    assert (verdict.impact, verdict.success_count) == (OperationImpact.STOPS, 0)
    assert verdict.outage_s == 30.0


def test_outage_duration_excludes_failures_caused_by_the_next_fault() -> None:
    records = [
        *every(0.1, 10, 43, outcome="failed"),
        *every(0.1, 43, 50),
        *every(0.1, 50, 60, outcome="failed"),
    ]
    watched = replace(
        cell("db1", OperationImpact.WORKS, OperationImpact.WORKS), observed_until_s=46.0
    )
    found = add_operation_verdicts(
        watched, records, ["browse"], {"browse": USUAL_MS}
    ).verdicts_by_operation
    verdict = found["browse"]
    assert verdict.impact is OperationImpact.STOPS
    figures = verdict.outage_s, verdict.last_affected_s, verdict.longest_stall_s
    assert figures == pytest.approx((33, 33, 33), abs=0.2)


def test_slow_requests_just_before_a_fault_ends_do_not_count_as_degradation() -> None:
    records = [*every(0.1, 10, 39.7), *every(0.1, 39.8, 40, took_ms=500.0)]
    assert word(records) is OperationImpact.WORKS


def test_operation_without_requests_during_the_fault_has_no_verdict() -> None:
    assert word(every(0.1, 0, 10)) is OperationImpact.NO_REQUESTS


def test_gap_between_requests_is_not_an_outage() -> None:
    records = [*every(0.1, 10, 20), *every(0.1, 30, 40)]
    verdict = operation_verdict(records, "browse", SPAN, USUAL_MS)
    assert (verdict.impact, verdict.outage_s) == (OperationImpact.WORKS, 0.0)


def test_lost_order_gives_a_data_loss_verdict_to_ordering_but_not_to_browsing() -> None:
    verdict = operation_verdict(every(0.1, 10, 40), "browse", SPAN, USUAL_MS)
    found = mark_data_loss_in_verdicts(
        {"place_order": verdict, "browse": verdict}, ["ab"]
    )
    assert found["place_order"].impact is OperationImpact.LOSES_DATA
    assert found["browse"].impact is OperationImpact.WORKS
    assert (
        mark_data_loss_in_verdicts({"place_order": verdict}, [])["place_order"]
        == verdict
    )


def test_baseline_latency_uses_only_fault_free_periods() -> None:
    records = [*every(1, 0, 100, took_ms=10.0), request(50.5, 900.0)]
    quiet = [TimeSpan(0.0, 50.0), TimeSpan(60.0, 100.0)]
    assert baseline_p99s_ms(records, ["browse"], quiet) == {"browse": 10.0}
    everything = baseline_p99s_ms(records, ["browse"], [TimeSpan(0.0, 100.0)])
    assert everything == {"browse": 10.0}  # one of 101 lies beyond the p99
    assert baseline_p99s_ms(records, ["browse"], [TimeSpan(50.2, 51.0)]) == {
        "browse": 900.0
    }
    assert baseline_p99s_ms(records, ["track"], quiet) == {"track": None}


def test_recovery_time_ends_with_the_last_failed_request() -> None:
    records = [*every(0.1, 10, 40), request(39.0, 2500.0, "unknown")]
    assert round(recovery_time_s(records, SPAN, 50.0), 3) == 1.5
    later = [*records, request(60.0, 10.0, "failed")]
    assert round(recovery_time_s(later, SPAN, 50.0), 3) == 1.5
    assert recovery_time_s(every(0.1, 10, 40), SPAN, 50.0) == 0.0


USUAL = {"buy": 1.0, "look": 0.5}


def test_baseline_duration_of_browser_actions_is_measured_before_any_fault() -> None:
    acts = [
        BrowserAction("buy", 0, 1),
        BrowserAction("buy", 2, 5),
        BrowserAction("buy", 6, 8),
        BrowserAction("buy", 11, 30),
    ]
    assert baseline_browser_durations_s(
        [*acts, BrowserAction("look", 3, None)], TimeSpan(0, 10)
    ) == {"buy": 2, "look": 0}


def test_browser_downtime_excludes_baseline_duration_and_time_before_the_fault() -> (
    None
):
    acts = [
        BrowserAction("buy", 2, 3),  # ended before the fault
        BrowserAction("buy", 9, 16),  # in flight when the fault began at 10
        BrowserAction("look", 11, 11.5),
        BrowserAction("look", 12, 15, has_page_load_failed=True),
        BrowserAction("buy", 21, 30),  # began after the fault
    ]
    seen = browser_impact(acts, TimeSpan(10, 20), USUAL, until_s=40)
    assert seen.max_extra_delay_s_by_action == {"buy": 5.0, "look": 2.5}
    assert seen.failed_page_load_count == 1


def test_unfinished_browser_action_counts_as_downtime_until_measurement_ends() -> None:
    seen = browser_impact(
        [BrowserAction("buy", 12, None)], TimeSpan(10, 20), USUAL, until_s=40
    )
    assert seen.max_extra_delay_s_by_action == {"buy": 27.0, "look": 0.0}


def test_browser_audit_counts_extra_orders_as_duplicates_and_missing_as_lost() -> None:
    assert count_duplicated_and_lost_orders({"1", "2"}, {"1", "2"}, is_open=False) == (
        0,
        0,
    )
    assert count_duplicated_and_lost_orders({"1", "2"}, {"1", "3"}, is_open=False) == (
        1,
        1,
    )
    # A purchase in flight may account for one extra order, but not for two.
    assert count_duplicated_and_lost_orders({"1"}, {"1", "2"}, is_open=True) == (0, 0)
    assert count_duplicated_and_lost_orders({"1"}, {"1", "2", "3"}, is_open=True) == (
        1,
        0,
    )
