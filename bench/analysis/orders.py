"""Audits a workload's writes, by comparing what clients saw with what is stored.

- lost: acknowledged to a client, but not stored.
- duplicated: several writes are stored for one idempotency key (reference).
- unexpected: stored, although nobody requested it or its request certainly failed.
- recovered: the outcome was unknown to the client, and the write is stored (allowed).
- unknown: the outcome was unknown, and the write is not stored (allowed).
- altered: a shop's order was stored with another amount, quantity or customer.

The check compares two lists after the run and never queries the target. The terms
follow the set checkers of Maelstrom and Jepsen.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace

from chandlery.bench.analysis.terms import Terms, printable, terms_of
from chandlery.bench.results.samples import Audit, OrderFact, Outcome, Record, Witness
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.shop import SHOP

WRONG = ("lost", "duplicated", "unexpected", "altered")
OPEN = ("recovered", "unknown")


@dataclass(frozen=True, slots=True)
class OrderVerdict:
    """The result of checking the stored orders: two counts, and the sorted order
    references in each category (lost, duplicated and so on).
    """

    acknowledged: int
    there: int
    lost: tuple[str, ...]
    duplicated: tuple[str, ...]
    unexpected: tuple[str, ...]
    altered: tuple[str, ...]
    recovered: tuple[str, ...]
    unknown: tuple[str, ...]

    @property
    def counts(self) -> dict[str, int]:
        """The number of orders in each category, for JSON output."""
        return {
            "acknowledged": self.acknowledged,
            "there": self.there,
            **{name: len(getattr(self, name)) for name in (*WRONG, *OPEN)},
        }

    @property
    def passes(self) -> bool:
        """True if no order was lost, duplicated, altered or stored unexpectedly."""
        return not (self.lost or self.duplicated or self.unexpected or self.altered)


def check_orders(
    records: Sequence[Record],
    orders: Sequence[OrderFact],
    workload: WorkloadProfile = SHOP,
) -> OrderVerdict:
    """Compare the acknowledgements with the writes that the target holds."""
    asked = {r.reference: r for r in records if r.operation in workload.audited}
    there: dict[str, list[OrderFact]] = defaultdict(list)
    for order in orders:
        there[order.reference].append(order)
    by_outcome: dict[str, set[str]] = {outcome.value: set() for outcome in Outcome}
    for reference, record in asked.items():
        by_outcome[record.outcome].add(reference)
    acknowledged, unknown = by_outcome["ok"], by_outcome["unknown"]
    present = set(there)
    return OrderVerdict(
        acknowledged=len(acknowledged),
        there=len(orders),
        lost=_sorted(acknowledged - present),
        duplicated=_sorted({ref for ref, held in there.items() if len(held) > 1}),
        unexpected=_sorted(present - acknowledged - unknown),
        altered=_sorted(
            {
                reference
                for reference in (
                    acknowledged & present if workload.compares_values else ()
                )
                if any(_differs(asked[reference], fact) for fact in there[reference])
            }
        ),
        recovered=_sorted(unknown & present),
        unknown=_sorted(unknown - present),
    )


def _differs(record: Record, fact: OrderFact) -> bool:
    return (
        (record.amount is not None and record.amount != fact.amount)
        or record.quantity != fact.quantity
        or record.customer != fact.customer
    )


def _sorted(references: set[str]) -> tuple[str, ...]:
    return tuple(sorted(references))


@dataclass(frozen=True, slots=True)
class Check:
    """The result of one correctness check. `passed` is None if the check could not be
    made. `detail` gives the numbers behind the result.
    """

    name: str
    passed: bool | None
    detail: str


def run_checks(
    records: Sequence[Record], audit: Audit, workload: WorkloadProfile = SHOP
) -> tuple[OrderVerdict, list[Check]]:
    """Check the target's stored writes and replicas, and the shop's money and stock.
    Return the classification of the writes, and the result of each check.
    """
    verdict, terms = check_orders(records, audit.orders, workload), terms_of(workload)
    lost = f"no acknowledged {terms.one} lost"
    checks = [
        _presence(lost, verdict.lost, verdict.acknowledged),
        _presence(f"no {terms.one} twice", verdict.duplicated, verdict.there),
    ]
    if not workload.compares_values:
        name = f"no unexpected {terms.one}"
        checks.append(_presence(name, verdict.unexpected, verdict.there))
        return verdict, checks + ([_agreement(audit, terms)] if audit.witnesses else [])
    return verdict, [
        *checks,
        _presence("no order that nobody placed", verdict.unexpected, verdict.there),
        _presence("no order altered", verdict.altered, verdict.acknowledged),
        _money(audit),
        _stock(audit),
        _agreement(audit, terms),
    ]


def _presence(name: str, wrong: Sequence[str], of: int) -> Check:
    detail = f"{len(wrong)} of {of}"
    if wrong:
        detail += ": " + ", ".join(printable(key[:16]) for key in wrong[:5])
    return Check(name, not wrong, detail)


def _money(audit: Audit) -> Check:
    """Check that the paid orders add up to the money that the target holds."""
    name = "money conserved"
    if audit.held is None:
        return Check(name, None, "the target does not tell what it holds")
    owed = sum(
        o.amount for o in audit.orders if o.status not in ("placed", "cancelled")
    )
    return Check(name, owed == audit.held, f"orders {owed}, held {audit.held}")


def _stock(audit: Audit) -> Check:
    name = "stock matches orders"
    if audit.stock_taken is None or audit.stock_lowest is None:
        return Check(name, None, "the target does not tell its stock")
    sold = sum(order.quantity for order in audit.orders if order.status != "cancelled")
    passed = sold == audit.stock_taken and audit.stock_lowest >= 0
    return Check(
        name,
        passed,
        f"sold {sold}, taken {audit.stock_taken}, lowest stock {audit.stock_lowest}",
    )


def _agreement(audit: Audit, terms: Terms) -> Check:
    """Check that all nodes or replicas report the same state."""
    name = "all copies agree"
    all_report = all(witness.orders >= 0 for witness in audit.witnesses)
    if all_report and len(audit.witnesses) < 2:
        return Check(name, None, "there is only one copy to ask")
    who: dict[Witness, list[str]] = {}
    for witness in audit.witnesses:
        who.setdefault(replace(witness, component=""), []).append(witness.component)
    told = [
        f"{', '.join(names)}: {_state_of(one, terms)}" for one, names in who.items()
    ]
    return Check(name, all_report and len(who) == 1, "; ".join(told))


def _state_of(witness: Witness, terms: Terms) -> str:
    """Describe a component's reported state, or why it reported none."""
    if witness.orders < 0:
        return witness.position
    return f"{witness.orders} {terms.many} at {witness.position} {witness.digest[:10]}"
