"""Tests of the order audit, with each anomaly injected separately."""

import dataclasses

from chandlery.bench.analysis.audit.orders import (
    check_orders,
    run_correctness_checks,
)
from chandlery.bench.results.samples import (
    AuditSnapshot,
    OperationRecord,
    ReplicaState,
    RequestAttempt,
    StoredOrder,
)
from tests.common.wording import mentions


def placed(
    reference: str, outcome: str = "ok", amount: int | None = 200
) -> OperationRecord:
    """Return the client's record of one order."""
    attempt = RequestAttempt(0, 5, outcome, None)
    return OperationRecord(
        session=1,
        step=0,
        customer=7,
        operation="place_order",
        reference=reference,
        quantity=2,
        intended_ns=0,
        sent_ns=0,
        accepted_ns=None,
        final_ns=5,
        outcome=outcome,
        order="1",
        amount=amount,
        attempts=(attempt,),
    )


def held(reference: str, **changes: object) -> StoredOrder:
    """Return the target's stored state of one order."""
    fact = StoredOrder("1", reference, 7, "paid", 200, 2)
    return dataclasses.replace(fact, **changes)  # type: ignore[arg-type]


def test_audit_passes_when_stored_orders_match_acknowledged_orders() -> None:
    verdict = check_orders([placed("a"), placed("b")], [held("a"), held("b")])
    assert verdict.passes
    assert (verdict.acknowledged_count, verdict.stored_count) == (2, 2)


def test_audit_reports_an_acknowledged_order_missing_from_storage_as_lost() -> None:
    verdict = check_orders([placed("a"), placed("b")], [held("a")])
    assert verdict.lost == ("b",)
    assert not verdict.passes


def test_audit_reports_two_orders_with_one_idempotency_key_as_duplicated() -> None:
    verdict = check_orders([placed("a")], [held("a"), held("a", order_id="2")])
    assert verdict.duplicated == ("a",)
    assert not verdict.passes


def test_audit_flags_stored_orders_that_the_client_never_placed_successfully() -> None:
    records = [placed("a"), placed("f", "failed")]
    verdict = check_orders(records, [held("a"), held("f"), held("x")])
    assert verdict.unexpected == ("f", "x")
    assert not verdict.passes


def test_audit_passes_whether_or_not_an_order_with_unknown_outcome_was_stored() -> None:
    records = [placed("u", "unknown"), placed("v", "unknown")]
    verdict = check_orders(records, [held("u")])
    assert (verdict.in_doubt_but_stored, verdict.in_doubt_and_not_stored) == (
        ("u",),
        ("v",),
    )
    assert verdict.passes


def test_audit_fails_if_a_stored_order_has_a_wrong_amount_quantity_or_customer() -> (
    None
):
    for change in ({"amount": 201}, {"quantity": 3}, {"customer": 8}):
        verdict = check_orders([placed("a")], [held("a", **change)])
        assert verdict.altered == ("a",), change
        assert not verdict.passes


def test_audit_ignores_operations_other_than_orders() -> None:
    browsing = dataclasses.replace(placed("z"), operation="browse")
    assert check_orders([browsing], []).passes


def audit(**changes: object) -> AuditSnapshot:
    whole = AuditSnapshot(
        (held("a"),), total_funds_held=200, sold_item_count=2, lowest_stock_level=5
    )
    return dataclasses.replace(whole, **changes)  # type: ignore[arg-type]


def failed(**changes: object) -> list[str]:
    _, checks = run_correctness_checks([placed("a")], audit(**changes))
    return [check.name for check in checks if check.passed is False]


def test_audit_fails_if_money_or_stock_does_not_match_the_orders() -> None:
    assert failed() == []
    assert failed(total_funds_held=199) == ["money conserved"]
    assert failed(sold_item_count=3) == ["stock matches orders"]
    assert failed(lowest_stock_level=-1) == ["stock matches orders"]


def test_money_lost_is_the_payments_of_lost_orders_plus_the_final_theft() -> None:
    records = [placed("a"), placed("b", amount=300), placed("c", "unknown")]
    events = [
        {"event": "done", "money_stolen": "50", "is_shop_taken_over": 1},
        {"event": "evidence", "money_stolen": "200", "is_shop_taken_over": 0},
    ]
    verdict, checks = run_correctness_checks(records, audit(), events=events)
    assert (verdict.money_lost, verdict.money_paid) == (500, 500)
    assert "no money stolen" in [c.name for c in checks if c.passed is False]


def test_refund_alters_an_order_only_after_a_misuse_of_credentials() -> None:
    orders = (held("a", status="refunded"),)
    snapshot = audit(orders=orders, total_funds_held=0, sold_item_count=0)
    for fault, altered in (("mistaken-write", ("a",)), ("kill", ())):
        events = [{"event": "done", "fault": fault}]
        verdict, _ = run_correctness_checks([placed("a")], snapshot, events=events)
        assert (verdict.altered, verdict.money_lost) == (altered, 0)


def test_audit_fails_when_replicas_disagree() -> None:
    one, same = (ReplicaState(name, 1, "block 9", "0xaa") for name in ("n1", "n2"))
    other = dataclasses.replace(one, component="n3", digest="0xbb")
    assert failed(replica_states=(one, same)) == []
    assert failed(replica_states=(one, same, other)) == ["all copies agree"]
    behind = ReplicaState("n3", -1, "is behind, at block 4 of 9", "")
    _, checks = run_correctness_checks(
        [placed("a")], audit(replica_states=(one, same, behind))
    )
    agreeing, lagging = checks[-1].detail.split("; ")
    assert mentions(agreeing, "n1, n2", "1 order", "block 9", "0xaa")
    assert mentions(lagging, "n3", behind.replication_position)


def test_replica_agreement_check_fails_if_no_replica_is_reachable() -> None:
    silent = tuple(
        ReplicaState(name, -1, "does not answer", "") for name in ("db1", "db2")
    )
    assert failed(replica_states=silent) == ["all copies agree"]
    assert failed(replica_states=silent[:1]) == ["all copies agree"]


def test_money_stock_and_replica_checks_are_inconclusive_without_audit_data() -> None:
    _, checks = run_correctness_checks(
        [placed("a")], audit(total_funds_held=None, sold_item_count=None)
    )
    assert [c.name for c in checks if c.passed is None] == [
        "money conserved",
        "stock matches orders",
        "all copies agree",
    ]
