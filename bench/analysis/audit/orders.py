"""Audits a workload's writes, by comparing what clients saw with what is stored.

- lost: acknowledged to a client, but not stored.
- duplicated: several writes are stored for one idempotency key (reference).
- unexpected: stored, although nobody requested it or its request certainly failed.
- in doubt but stored ("recovered"): the client never learned the outcome (allowed).
- in doubt and not stored ("unknown"): the client never learned the outcome (allowed).
- deleted: removed by the workload itself, so that it cannot be checked (allowed).
- altered: a shop's order was stored with another amount, quantity or customer. After a
  misuse of credentials, so is one that is not "paid". Otherwise, staff may ship orders.

The money lost is the payments of the lost orders, and what a thief has withdrawn. Every
figure of harm in a report comes from the `OrderVerdict` that this module returns.

The check compares two lists after the run and never queries the target. The terms
follow the set checkers of Maelstrom and Jepsen.

The audit covers the orders of the warm-up too, and checks preloaded orders for losses.
A chain is read at the highest block that any node has reported, after the other nodes
have had time to reach it.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from chandlery.bench.analysis.audit.addresses import (
    address_changes_by_customer,
    customers_with_lost_address,
)
from chandlery.bench.analysis.terms import workload_wording
from chandlery.bench.results.samples import (
    DELETED_WRITE_OUTCOME,
    REPEATED_WRITE_OUTCOME,
    AuditedWrite,
    AuditSnapshot,
    InvariantResult,
    OperationRecord,
    ReplicaState,
    RequestOutcome,
    StoredOrder,
)
from chandlery.bench.workload.fault_kinds import CREDENTIAL_FAULTS
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.shop import SHOP_WORKLOAD
from chandlery.bench.workload.wording import WorkloadWording, replace_control_characters

ANOMALY_CATEGORIES = ("lost", "duplicated", "unexpected", "altered")
STATUSES_IN_ESCROW = ("paid", "moulding", "shipped")
STATUSES_RESTOCKED = ("cancelled", "refunded")
REFERENCES_SHOWN_MAX = 3
INVARIANT_CHECK_PREFIX = "invariant: "


@dataclass(frozen=True, slots=True)
class OrderVerdict:
    """The result of checking the stored orders: two counts, and the sorted order
    references in each category (lost, duplicated and so on).
    """

    acknowledged_count: int
    stored_count: int
    lost: tuple[str, ...]
    duplicated: tuple[str, ...]
    unexpected: tuple[str, ...]
    altered: tuple[str, ...]
    in_doubt_but_stored: tuple[str, ...]
    in_doubt_and_not_stored: tuple[str, ...]
    anomalies: tuple[tuple[str, AuditedWrite], ...] = ()
    """The category and the request of each anomaly in a user's workload."""
    has_several_writes_per_operation: bool = False
    unidentified_count: int = 0
    """Number of acknowledged writes that could not be looked up, for lack of an id."""
    findings: tuple[str, ...] = ()
    """The warnings of the check before the load."""
    deleted_count: int = 0
    """Number of further acknowledged writes, whose records the workload deleted."""
    hidden_losses_max: int = 0
    """Number of losses that could go unnoticed if the target has reused their ids."""
    money_paid: float = 0.0
    """The payments of all acknowledged orders. Sums of money are in the currency's
    smallest unit, and are floats because they exceed the integers of JSON.
    """
    money_in_lost_orders: float = 0.0
    money_stolen: float = 0.0
    is_shop_taken_over: bool = False
    """Whether a thief still owned the shop after the operator's best effort."""
    conflicting_block_count: int = 0
    """Number of heights at which verifying clients accepted two different blocks."""
    has_forked: bool = False
    """Whether clients or nodes had different final blocks at one height."""

    @property
    def money_lost(self) -> float:
        """The payments that were stolen, or whose orders are gone."""
        return self.money_in_lost_orders + self.money_stolen

    @property
    def lost_operation_keys(self) -> list[str]:
        """The reference of the operation to which each lost write belongs."""
        keys = [write.operation_key for kind, write in self.anomalies if kind == "lost"]
        return keys or list(self.lost)

    @property
    def counts_by_category(self) -> dict[str, int]:
        """The number of orders in each category, for JSON output."""
        return {
            "acknowledged": self.acknowledged_count,
            "there": self.stored_count,
            **{name: len(getattr(self, name)) for name in ANOMALY_CATEGORIES},
            "recovered": len(self.in_doubt_but_stored),
            "unknown": len(self.in_doubt_and_not_stored),
        }

    @property
    def passes(self) -> bool:
        """True if no order was lost, duplicated, altered or stored unexpectedly."""
        return not (self.lost or self.duplicated or self.unexpected or self.altered)


def check_orders(
    records: Sequence[OperationRecord],
    orders: Sequence[StoredOrder],
    workload: WorkloadProfile = SHOP_WORKLOAD,
    must_stay_paid: bool = False,
) -> OrderVerdict:
    """Compare the acknowledgements with the writes that the target holds."""
    requested = {r.reference: r for r in records if r.operation in workload.audited}
    stored: dict[str, list[StoredOrder]] = defaultdict(list)
    for order in orders:
        stored[order.reference].append(order)
    by_outcome: dict[str, set[str]] = {
        outcome.value: set() for outcome in RequestOutcome
    }
    for reference, record in requested.items():
        by_outcome[record.outcome].add(reference)
    acknowledged = by_outcome["ok"]
    unknown = by_outcome["unknown"]
    present = set(stored)
    paid = acknowledged if workload.compares_values else set()
    payments = {reference: requested[reference].amount or 0 for reference in paid}
    return OrderVerdict(
        acknowledged_count=len(acknowledged),
        stored_count=len(orders),
        lost=tuple(sorted(acknowledged - present)),
        duplicated=tuple(sorted(ref for ref in stored if len(stored[ref]) > 1)),
        unexpected=tuple(sorted(present - acknowledged - unknown)),
        altered=tuple(
            reference
            for reference in sorted(paid & present)
            if any(
                _is_order_altered(requested[reference], order)
                or (must_stay_paid and order.status != "paid")
                for order in stored[reference]
            )
        ),
        in_doubt_but_stored=tuple(sorted(unknown & present)),
        in_doubt_and_not_stored=tuple(sorted(unknown - present)),
        money_paid=float(sum(payments.values())),
        money_in_lost_orders=float(sum(payments[ref] for ref in paid - present)),
    )


def check_writes(audit: AuditSnapshot) -> OrderVerdict:
    """Classify the single write requests of a user's workload."""
    writes = audit.writes or ()
    found = {
        "lost": [w for w in writes if w.outcome == "ok" and not w.copies],
        "duplicated": [
            w for w in writes if w.copies > 1 or w.outcome == REPEATED_WRITE_OUTCOME
        ],
        "unexpected": [w for w in writes if w.outcome == "failed" and w.copies],
    }
    in_doubt = [write for write in writes if write.outcome == "unknown"]
    acknowledged = [write.operation_key for write in writes if write.outcome == "ok"]

    def references(selected: Iterable[AuditedWrite]) -> tuple[str, ...]:
        return tuple(sorted(write.reference for write in selected))

    return OrderVerdict(
        acknowledged_count=len(acknowledged),
        stored_count=sum(write.copies for write in writes),
        lost=references(found["lost"]),
        duplicated=references(found["duplicated"]),
        unexpected=references(found["unexpected"]),
        altered=(),
        in_doubt_but_stored=references(w for w in in_doubt if w.copies),
        in_doubt_and_not_stored=references(w for w in in_doubt if not w.copies),
        anomalies=tuple((kind, write) for kind in found for write in found[kind]),
        has_several_writes_per_operation=len(set(acknowledged)) < len(acknowledged),
        unidentified_count=audit.unidentified_count,
        findings=audit.findings,
        deleted_count=sum(write.outcome == DELETED_WRITE_OUTCOME for write in writes),
        hidden_losses_max=audit.hidden_losses_max,
    )


def audit_wording(
    wording: WorkloadWording, verdicts: Iterable[OrderVerdict]
) -> WorkloadWording:
    """Return the words for what the verdicts count. An approval and its swap are two
    writes, but not two swaps.
    """
    if any(verdict.has_several_writes_per_operation for verdict in verdicts):
        return replace(wording, singular_noun="write", plural_noun="writes")
    return wording


def _is_order_altered(record: OperationRecord, order: StoredOrder) -> bool:
    return (
        (record.amount is not None and record.amount != order.amount)
        or record.quantity != order.quantity
        or record.customer != order.customer
    )


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one correctness check. `passed` is None if the check could not be
    made. `detail` gives the numbers behind the result.
    """

    name: str
    passed: bool | None
    detail: str


def run_correctness_checks(
    records: Sequence[OperationRecord],
    audit: AuditSnapshot,
    workload: WorkloadProfile = SHOP_WORKLOAD,
    events: Sequence[Mapping[str, Any]] = (),
) -> tuple[OrderVerdict, list[CheckResult]]:
    """Check the target's stored writes and replicas, and the shop's money and stock.
    Return the classification of the writes, and the result of each check. `events` are
    those of the trial's faults.
    """
    wording = workload_wording(workload)
    if audit.writes is None:
        is_misused = any(event.get("fault") in CREDENTIAL_FAULTS for event in events)
        verdict = check_orders(records, audit.orders, workload, is_misused)
    else:
        verdict = check_writes(audit)
    verdict = replace(verdict, has_forked=_have_different_blocks(audit.replica_states))
    loss_label = f"no acknowledged {wording.singular_noun} lost"
    checks = [
        _anomaly_check(loss_label, verdict.lost, verdict.acknowledged_count),
        _anomaly_check(
            f"no {wording.singular_noun} twice",
            verdict.duplicated,
            verdict.stored_count,
        ),
    ]
    if not workload.compares_values:
        name = f"no unexpected {wording.singular_noun}"
        checks.append(_anomaly_check(name, verdict.unexpected, verdict.stored_count))
        checks += map(check_invariant, audit.invariants)
        if verdict.unidentified_count:
            detail = (
                f"not audited: the ids of {verdict.unidentified_count} acknowledged "
                "write(s) are unknown; call user.record_id() right after the request"
            )
            checks.append(CheckResult("every write identified", None, detail))
        if verdict.hidden_losses_max:
            detail = (
                f"up to {verdict.hidden_losses_max} other record(s) may have the id of "
                "a lost write; store `user.key`, and let read_back return it"
            )
            checks.append(CheckResult("no loss hidden by a reused id", None, detail))
        if audit.replica_states:
            if audit.writes is not None:
                wording = replace(wording, plural_noun="transactions")
            checks.append(_check_replica_agreement(audit, wording))
        return verdict, checks
    verdict = _add_observed_attacks(verdict, events)
    return verdict, [
        *checks,
        *_failed_attack_checks(verdict),
        _anomaly_check(
            "no order that nobody placed", verdict.unexpected, verdict.stored_count
        ),
        _anomaly_check("no order altered", verdict.altered, verdict.acknowledged_count),
        *_check_addresses(records, audit),
        _check_money_conserved(audit),
        _check_stock_matches_orders(audit),
        _check_replica_agreement(audit, wording),
    ]


def _add_observed_attacks(
    verdict: OrderVerdict, events: Iterable[Mapping[str, Any]]
) -> OrderVerdict:
    """Add the harm that stored orders cannot show, from each fault's final evidence."""
    reports = [event for event in events if event["event"] == "evidence"]

    def total(key: str) -> int:
        return sum(int(report.get(key, 0)) for report in reports)

    return replace(
        verdict,
        money_stolen=float(total("money_stolen")),
        is_shop_taken_over=bool(total("is_shop_taken_over")),
        conflicting_block_count=total("conflicting_blocks"),
        has_forked=verdict.has_forked or bool(total("conflicting_blocks")),
    )


def _have_different_blocks(replicas: Iterable[ReplicaState]) -> bool:
    blocks = {
        (replica.replication_position, replica.digest)
        for replica in replicas
        if replica.order_count >= 0 and replica.replication_position.startswith("block")
    }
    return len(blocks) > len({height for height, _ in blocks})


def _failed_attack_checks(verdict: OrderVerdict) -> list[CheckResult]:
    checks = []
    if verdict.money_stolen:
        detail = f"{verdict.money_stolen:.0f} stolen, {verdict.money_paid:.0f} paid"
        checks.append(CheckResult("no money stolen", False, detail))
    if count := verdict.conflicting_block_count:
        detail = f"verifying clients accepted two blocks at {count} height(s)"
        checks.append(CheckResult("no conflicting blocks", False, detail))
    return checks


def check_invariant(result: InvariantResult) -> CheckResult:
    """Judge one of a workload's invariants, which holds if no row violates it."""
    detail = f"{result.violation_count:,} violating row(s)"
    if result.examples:
        detail += f": {'; '.join(result.examples)}"
    return CheckResult(
        replace_control_characters(INVARIANT_CHECK_PREFIX + result.name),
        not result.violation_count,
        replace_control_characters(detail),
    )


def _anomaly_check(name: str, anomalies: Sequence[str], total: int) -> CheckResult:
    detail = f"{len(anomalies)} of {total}"
    if anomalies:
        detail += ": " + ", ".join(
            replace_control_characters(key) for key in anomalies[:REFERENCES_SHOWN_MAX]
        )
        if len(anomalies) > REFERENCES_SHOWN_MAX:
            detail += f" and {len(anomalies) - REFERENCES_SHOWN_MAX} more"
    return CheckResult(name, not anomalies, detail)


def _check_addresses(
    records: Sequence[OperationRecord], audit: AuditSnapshot
) -> list[CheckResult]:
    """Check the acknowledged address changes, if there are any and the audit tried to
    read the addresses.
    """
    if audit.addresses is None and not audit.address_error:
        return []
    changes = address_changes_by_customer(records)
    if not changes:
        return []
    name = "no acknowledged address change lost"
    if audit.addresses is None:
        return [CheckResult(name, None, f"not audited: {audit.address_error}")]
    lost = customers_with_lost_address(changes, audit.addresses)
    return [_anomaly_check(name, [f"customer {n}" for n in lost], len(changes))]


def _check_money_conserved(audit: AuditSnapshot) -> CheckResult:
    """Check that the paid orders add up to the money that the target holds."""
    name = "money conserved"
    if audit.total_funds_held is None:
        return CheckResult(name, None, "the target does not tell what it holds")
    owed = sum(o.amount for o in audit.orders if o.status in STATUSES_IN_ESCROW)
    return CheckResult(
        name,
        owed == audit.total_funds_held,
        f"orders {owed}, held {audit.total_funds_held}",
    )


def _check_stock_matches_orders(audit: AuditSnapshot) -> CheckResult:
    name = "stock matches orders"
    if audit.sold_item_count is None or audit.lowest_stock_level is None:
        return CheckResult(name, None, "the target does not tell its stock")
    sold = sum(o.quantity for o in audit.orders if o.status not in STATUSES_RESTOCKED)
    passed = sold == audit.sold_item_count and audit.lowest_stock_level >= 0
    return CheckResult(
        name,
        passed,
        f"sold {sold}, taken {audit.sold_item_count}, "
        f"lowest stock {audit.lowest_stock_level}",
    )


def _check_replica_agreement(
    audit: AuditSnapshot, wording: WorkloadWording
) -> CheckResult:
    """Check that all nodes or replicas report the same state."""
    name = "all copies agree"
    all_report = all(replica.order_count >= 0 for replica in audit.replica_states)
    if all_report and len(audit.replica_states) < 2:
        return CheckResult(name, None, "there is only one copy to ask")
    names_by_state: dict[ReplicaState, list[str]] = {}
    for replica in audit.replica_states:
        names_by_state.setdefault(replace(replica, component=""), []).append(
            replica.component
        )
    descriptions = [
        f"{', '.join(names)}: {_describe_replica_state(state, wording)}"
        for state, names in names_by_state.items()
    ]
    return CheckResult(
        name, all_report and len(names_by_state) == 1, "; ".join(descriptions)
    )


def _describe_replica_state(replica: ReplicaState, wording: WorkloadWording) -> str:
    """Describe a component's reported state, or why it reported none."""
    if replica.order_count < 0:
        return replica.replication_position
    return (
        f"{replica.order_count} {wording.plural_noun} at "
        f"{replica.replication_position} {replica.digest[:10]}"
    )
