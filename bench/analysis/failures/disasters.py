"""Finds what a disaster did besides losing orders, and how the target reacted.

A target has noticed a fault once its own health reports show it. A lost disk or a power
loss shows as a missing server. Corruption and compromise count as noticed only with an
alarm that names damage or dishonesty, because injecting them may restart the server.
Full redundancy is back at the first healthy report after the last new alarm. A fault
that was never noticed was not repaired either.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from chandlery.bench.analysis.audit.answers import altered_read_count, false_answers
from chandlery.bench.results.history import RawTrial
from chandlery.bench.results.records import HealthChange
from chandlery.bench.results.samples import NS_PER_S, OperationRecord
from chandlery.bench.workload.fault_kinds import COMPROMISE_FAULT
from chandlery.bench.workload.profile import WorkloadProfile

FAULTS_THAT_NEED_AN_ALARM = ("corruption", COMPROMISE_FAULT)


def disaster_facts(
    raw: RawTrial,
    workload: WorkloadProfile,
    events: Sequence[Mapping[str, Any]],
    next_fault_s: float,
    lost: Collection[str],
) -> dict[str, Any]:
    """Return those fields of a `FaultTimeline` that only a disaster has. `events` are
    the fault's own, and `lost` holds the references of the trial's lost orders.
    """
    start_ns, end_ns = events[0]["at_ns"], next_fault_s * NS_PER_S
    needs_alarm = events[0]["fault"] in FAULTS_THAT_NEED_AN_ALARM
    noticed_ns, alarm, redundant_ns = _reaction(
        raw.typed_metadata.health, start_ns, end_ns, needs_alarm
    )
    orders = [r for r in raw.records if r.operation in workload.counted]
    censored_count, arrived_count = _censorship(orders, events, lost)
    running_ns = _time_of("running", events)
    repair_ns = _time_of("observed", events)
    paid = (r for r in orders if r.outcome == "ok" and r.final_ns <= repair_ns)
    deceived = (start_ns <= r.final_ns < end_ns for r in false_answers(raw.records))
    return {
        "false_answer_count": sum(deceived) + altered_read_count(events),
        "money_exposed": float(sum(order.amount or 0 for order in paid)),
        "noticed_after_s": _seconds_since(start_ns, noticed_ns),
        "alarm": alarm,
        "redundant_after_s": _seconds_since(start_ns, redundant_ns),
        "censored_order_count": censored_count,
        "censored_arrived_count": arrived_count,
        "lost_afterwards_count": sum(
            record.reference in lost and record.sent_ns > running_ns
            for record in raw.records
            if record.operation in workload.audited
        ),
    }


def _censorship(
    orders: Sequence[OperationRecord],
    events: Sequence[Mapping[str, Any]],
    lost: Collection[str],
) -> tuple[int, int]:
    """Return how many orders the censored customer sent during a compromise, and how
    many of them arrived before it ended.

    An order that is still pending at the end has not arrived. It is left out if it had
    waited no longer than one that did arrive, because it then shows nothing.
    """
    victims = {event.get("censored_customer") for event in events}
    begin_ns, end_ns = _time_of("done", events), _time_of("evidence", events)
    sent = [
        r for r in orders if r.customer in victims and begin_ns <= r.sent_ns < end_ns
    ]
    waits_ns = [
        r.final_ns - r.sent_ns
        for r in sent
        if r.outcome == "ok" and r.final_ns <= end_ns and r.reference not in lost
    ]
    too_late_ns = end_ns - max(waits_ns, default=0)
    judged = [r for r in sent if r.final_ns <= end_ns or r.sent_ns < too_late_ns]
    return len(judged), len(waits_ns)


def _time_of(name: str, events: Sequence[Mapping[str, Any]]) -> float:
    """Return the time in nanoseconds of the first event with a name, or infinity."""
    return next((e["at_ns"] for e in events if e["event"] == name), math.inf)


def _reaction(
    changes: Sequence[HealthChange], start_ns: int, end_ns: float, needs_alarm: bool
) -> tuple[int | None, str, int | None]:
    """Return when a fault was noticed, its first alarm, and when it was repaired."""
    noticed_ns = redundant_ns = None
    first_alarm = ""
    previous_alarms: tuple[str, ...] = ()
    for change in changes:
        new_alarms = [a for a in change.alarms if a not in previous_alarms]
        previous_alarms = change.alarms
        if not start_ns <= change.at_ns < end_ns:
            continue
        if new_alarms:
            first_alarm = first_alarm or new_alarms[0]
            redundant_ns = None
        shows_fault = bool(new_alarms) or (change.is_degraded and not needs_alarm)
        if noticed_ns is None and shows_fault:
            noticed_ns = change.at_ns
        if noticed_ns is not None and redundant_ns is None and not change.is_degraded:
            redundant_ns = change.at_ns
    return noticed_ns, first_alarm, redundant_ns


def _seconds_since(start_ns: int, at_ns: int | None) -> float | None:
    return None if at_ns is None else (at_ns - start_ns) / NS_PER_S
