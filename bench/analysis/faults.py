"""What faults did: the course of each, and what it cost the people who came to buy.

    for fault in fault_timelines(raw, scenario, baseline):
        fault.dead_s, fault.recovery, fault.impact.blocked, fault.impact.left

A buyer is whoever comes for an order, also one who leaves at the catalogue and never
places it. A buyer is blocked who leaves without the order, or waits for it longer than
the scenario's objective allows. Each buyer counts once: for the last death before the
wait was over or became too long.
"""

import dataclasses
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from heapq import nlargest
from statistics import median
from typing import Any

from chandlery.bench.analysis.statistics import (
    Recovery,
    Sample,
    cut_windows,
    rank_quantile_ms,
    recovery,
    window_width_s,
    worst_share,
)
from chandlery.bench.results.folder import NS_PER_MS, NS_PER_S, RawTrial, Record
from chandlery.bench.workload.scenario import Objective, Scenario

ORDER = "place_order"
LAST_REQUESTS = 10  # for orders, by which a shop still sold at the end or did not


@dataclass(frozen=True, slots=True)
class CustomerImpact:
    """What one death cost, until the next one or the end of the load. `at_s` is its
    moment since the start of the load.

    `blocked_s` is for how long at least one buyer was blocked, `blocked_to_s` the
    moment from which nobody was. Waits are from the intended start of an order to its
    acknowledgement; those of who left are how long they had patience. None: there is
    nobody of whom it could be said.
    """

    at_s: float
    buyers: int
    blocked: int
    left: int
    blocked_s: float
    blocked_to_s: float | None
    median_wait_ms: float | None
    longest_wait_ms: float | None
    patience_of_who_left_ms: float | None

    @property
    def bought(self) -> int:
        """Buyers who have their order, late or in time."""
        return self.buyers - self.left


@dataclass(frozen=True, slots=True)
class _Buyer:
    """One visit for an order: when the buyer began to wait for what ended the visit, or
    for the order, and when that wait was over."""

    began_ns: int
    ended_ns: int
    has_bought: bool


def customer_impacts(
    records: Sequence[Record], scenario: Scenario, deaths_s: Sequence[float]
) -> list[CustomerImpact]:
    """One result for each death, in their order; `records` is the trial's history."""
    deaths_ns = sorted(int(at_s * NS_PER_S) for at_s in deaths_s)
    limit_ns = int(scenario.objective.order_latency_ms * NS_PER_MS)
    hit: list[list[_Buyer]] = [[] for _ in deaths_ns]
    for buyer in _buyers(records, scenario):
        if deaths_ns and buyer.ended_ns >= deaths_ns[0]:
            decided_ns = min(buyer.ended_ns, buyer.began_ns + limit_ns)
            death = bisect_right(deaths_ns, decided_ns) - 1
            hit[max(0, death)].append(buyer)
    return [
        _impact(at_ns, buyers, scenario.objective)
        for at_ns, buyers in zip(deaths_ns, hit, strict=True)
    ]


def _buyers(records: Sequence[Record], scenario: Scenario) -> list[_Buyer]:
    """The visits that were made for an order, each until it had one or was given up."""
    buying = {kind.name for kind in scenario.sessions if ORDER in kind.steps}
    found = []
    for record in records:
        if record.is_cut_short:
            continue
        is_order, is_ok = record.operation == ORDER, record.outcome == "ok"
        # Who does not get as far as the order leaves without it, too.
        gave_up = not is_ok and _comes_before_order(record, scenario, buying)
        if is_order or gave_up:
            found.append(_Buyer(record.intended_ns, record.final_ns, is_ok))
    return found


def _comes_before_order(record: Record, scenario: Scenario, buying: set[str]) -> bool:
    if record.visit not in buying:
        return False
    (steps,) = (k.steps for k in scenario.sessions if k.name == record.visit)
    return ORDER in steps[record.step :]


def _impact(
    at_ns: int, buyers: Sequence[_Buyer], objective: Objective
) -> CustomerImpact:
    blocked = [
        buyer
        for buyer in buyers
        if not objective.is_met(buyer.has_bought, buyer.ended_ns - buyer.began_ns)
    ]
    bought_ns = [b.ended_ns - b.began_ns for b in buyers if b.has_bought]
    left_ns = [b.ended_ns - b.began_ns for b in buyers if not b.has_bought]
    return CustomerImpact(
        at_s=at_ns / NS_PER_S,
        buyers=len(buyers),
        blocked=len(blocked),
        left=len(left_ns),
        blocked_s=_covered_ns(at_ns, blocked) / NS_PER_S,
        blocked_to_s=max((b.ended_ns / NS_PER_S for b in blocked), default=None),
        median_wait_ms=median(bought_ns) / NS_PER_MS if bought_ns else None,
        longest_wait_ms=max(bought_ns) / NS_PER_MS if bought_ns else None,
        patience_of_who_left_ms=median(left_ns) / NS_PER_MS if left_ns else None,
    )


def _covered_ns(from_ns: int, waits: Sequence[_Buyer]) -> int:
    """How much time the waits cover together, from a moment on."""
    covered_ns, reached_ns = 0, from_ns
    for wait in sorted(waits, key=lambda wait: wait.began_ns):
        begun_ns = max(wait.began_ns, reached_ns)
        if wait.ended_ns > begun_ns:
            covered_ns += wait.ended_ns - begun_ns
            reached_ns = wait.ended_ns
    return covered_ns


@dataclass(frozen=True, slots=True)
class FaultTimeline:
    """One fault. Times are seconds since the start of the load, None if not observed.
    `not_run` says why it was not injected; then nothing may be concluded from it."""

    kind: str
    component: str
    role: str
    asked_s: float | None
    dead_s: float | None
    running_s: float | None
    not_run: str | None
    recovery: Recovery | None
    requests_failed: int
    operations_unserved: int
    last_failure_s: float | None
    worst_second_share: float | None
    worst_10_s_share: float | None
    worst_60_s_share: float | None
    shoppers: int
    shoppers_served: int
    slowest_order_ms: float | None
    impact: CustomerImpact | None = None
    """What it cost those who came to buy; None if it was not injected."""
    sells_again: bool | None = None
    """Whether one of the last requests for an order was served. Looks at the shelf do
    not tell: standbys and nodes without a quorum answer them."""


def fault_timelines(
    raw: RawTrial, scenario: Scenario, baseline: Sequence[Record]
) -> list[FaultTimeline]:
    """The faults of a trial in the order of injection."""
    courses: list[list[dict[str, Any]]] = []
    latest: dict[tuple[str, str], list[dict[str, Any]]] = {}
    for event in raw.events:
        key = (event["component"], event["fault"])
        if event["event"] == "asked" or key not in latest:
            latest[key] = []
            courses.append(latest[key])
        latest[key].append(event)
    found = [_course(raw, scenario, baseline, events) for events in courses]
    moments_s = sorted({c.asked_s for c in found if c.asked_s and c.not_run is None})
    impacts = customer_impacts(raw.records, scenario, moments_s)
    by_moment = dict(zip(moments_s, impacts, strict=True))
    return [
        dataclasses.replace(
            c, impact=None if c.not_run else by_moment.get(c.asked_s or 0)
        )
        for c in found
    ]


def _course(
    raw: RawTrial,
    scenario: Scenario,
    baseline: Sequence[Record],
    events: list[dict[str, Any]],
) -> FaultTimeline:
    first: dict[str, dict[str, Any]] = {}
    for event in events:
        first.setdefault(event["event"], event)
    asked_s, dead_s, running_s = (
        first[name]["at_ns"] / 1e9 if name in first else None
        for name in ("asked", "dead", "running")
    )
    not_run = first["not_run"]["reason"] if "not_run" in first else None
    after = [] if asked_s is None else _after(raw.records, asked_s)
    requests = [s for s in samples_of(after) if s.at_ns >= (asked_s or 0) * 1e9]
    visits: dict[int, bool] = {}
    for record in after:
        served = record.outcome == "ok" and visits.get(record.session, True)
        visits[record.session] = served
    orders_ms = [
        record.latency_ns / 1e6
        for record in after
        if record.operation == "place_order" and record.outcome != "failed"
    ]
    return FaultTimeline(
        kind=events[0]["fault"],
        component=events[0]["component"],
        role=first.get("asked", {}).get("role", ""),
        asked_s=asked_s,
        dead_s=dead_s,
        running_s=running_s,
        not_run=not_run,
        recovery=_recovery(scenario, baseline, requests, asked_s),
        requests_failed=sum(not sample.ok for sample in requests),
        operations_unserved=sum(record.outcome != "ok" for record in after),
        last_failure_s=_last_failure(requests),
        worst_second_share=worst_share(requests, 1.0),
        worst_10_s_share=_worst(scenario, requests, asked_s, 10.0),
        worst_60_s_share=_worst(scenario, requests, asked_s, 60.0),
        shoppers=len(visits),
        shoppers_served=sum(visits.values()),
        slowest_order_ms=max(orders_ms, default=None),
        sells_again=_sells_at_the_end(after),
    )


def _sells_at_the_end(records: Sequence[Record]) -> bool | None:
    requests = samples_of([record for record in records if record.operation == ORDER])
    last = nlargest(LAST_REQUESTS, requests, key=lambda request: request.at_ns)
    return any(request.ok for request in last) if last else None


def _worst(
    scenario: Scenario,
    requests: Sequence[Sample],
    asked_s: float | None,
    width_s: float,
) -> float | None:
    """The worst window of this width; None if the load did not last that long."""
    held_s = 0.0 if asked_s is None else scenario.phases.load_s - asked_s
    return worst_share(requests, width_s) if held_s >= width_s else None


def _last_failure(requests: Sequence[Sample]) -> float | None:
    """When the last unsuccessful request ended, in seconds."""
    ends = [(s.at_ns + s.latency_ns) / 1e9 for s in requests if not s.ok]
    return max(ends, default=None)


def _after(records: Sequence[Record], moment_s: float) -> list[Record]:
    """Operations that were still in progress when the fault was injected, or later."""
    return [record for record in records if record.final_ns >= moment_s * 1e9]


def _recovery(
    scenario: Scenario,
    baseline: Sequence[Record],
    requests: Sequence[Sample],
    asked_s: float | None,
) -> Recovery | None:
    if asked_s is None:
        return None
    before = samples_of(baseline)
    width_s = window_width_s(len(before) / scenario.phases.baseline_s)
    windows = cut_windows(requests, asked_s, scenario.phases.load_s, width_s)
    usual_p99_ms = rank_quantile_ms([sample.latency_ns for sample in before], 0.99)
    return recovery(windows, asked_s, usual_p99_ms)


def samples_of(records: Sequence[Record]) -> list[Sample]:
    """Every single request of the operations as a sample."""
    return [
        Sample(
            attempt.sent_ns, attempt.outcome == "ok", attempt.ended_ns - attempt.sent_ns
        )
        for record in records
        for attempt in record.attempts
    ]
