"""Summarizes what the simulated customers experience while a benchmark trial runs.

    shoppers = LiveCustomerStats(folder)
    shoppers.read_new_operation_records()
    shoppers.session_counts()  # {"came": 120, "served": 118, "waiting": 2, "left": 0}
    shoppers.describe_impact(broken_s=61.0)  # "Nobody could buy for 20 s, ..."
    shoppers.measure_outage_since(fault_s=61.0)  # the figures that a report would show
    shoppers.customer_counts_for_diagram(broken_s=61.0)

The data come from the trial's sample file, which grows during the trial. A failed
request is ignored if the load generator sent it late, because the shop may not be to
blame. Times are in seconds since the load started.
"""

import math
import time
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass
from itertools import product, takewhile
from pathlib import Path
from statistics import median
from typing import Any

import orjson

from chandlery.bench.analysis.failures.downtime import (
    OUTAGE_S_MIN,
    downtime_periods,
    find_stalls,
    stall_threshold_s,
)
from chandlery.bench.analysis.failures.outage import (
    OutageFigures,
    RequestTiming,
    buyer_request_timing,
    measure_outage,
)
from chandlery.bench.analysis.failures.outcome import FaultOutcome, Grade
from chandlery.bench.analysis.failures.recovery import failure_shares, measure_recovery
from chandlery.bench.analysis.terms import operation_label, workload_wording
from chandlery.bench.errors import BenchError
from chandlery.bench.results.folder import HISTORY_FILE, LIVE_STATE_FILE, read_json
from chandlery.bench.results.samples import INTERRUPTED_ERROR_TEXT, NS_PER_S
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.shop import SHOP_WORKLOAD

# Two limits, in seconds, for requests that the load generator sends behind schedule. At
# most `SEND_LAG_IN_LATENCY_S_MAX` of the sending delay counts as latency. A failed
# request is ignored if its sending delay exceeds `LATE_SEND_THRESHOLD_S`.
SEND_LAG_IN_LATENCY_S_MAX = 0.01
LATE_SEND_THRESHOLD_S = 0.25
# Customers are assumed not to notice a wait of fewer seconds than this.
NOTICEABLE_LATENCY_S = 1.0
# Minimum seconds without a successful order for the page to call the shop closed. A
# shorter stall may be just one customer switching to another server.
OUTAGE_THRESHOLD_S = OUTAGE_S_MIN
# Seconds after which an injected fault is assumed to have taken effect. Only orders
# sent after this delay can show that the shop works despite the fault.
FAULT_ONSET_DELAY_S = 2.0
RECENT_WINDOW_S = 5.0


@dataclass(frozen=True, slots=True)
class OperationOutcome:
    """The final result of one operation, after all retries."""

    started_at_s: float
    ended_at_s: float
    is_served: bool
    is_purchase: bool
    customer: int = -1

    @property
    def latency_s(self) -> float:
        """The time from the request until the response or the timeout."""
        return self.ended_at_s - self.started_at_s


class LiveCustomerStats:
    """Live statistics on the simulated customers of one benchmark trial."""

    def __init__(self, folder: Path, workload: WorkloadProfile = SHOP_WORKLOAD) -> None:
        self._trial_folder = folder
        self._workload = workload
        self._history_file_offset = 0
        # The Unix time at which the load started, or None while no load is running.
        self._load_began_at_s: float | None = None
        self._waiting_session_count = self._arrival_count = 0
        self._oldest_buyer_request_at_ns: int | None = None
        self._operation_outcomes: list[OperationOutcome] = []
        self._buyer_request_timings: list[RequestTiming] = []
        self._stall_threshold_s: float | None = None
        self._calls_by_operation = defaultdict[str, list[RequestTiming]](list)
        self._usual_failure_shares: dict[str, float] | None = None
        # The load generator publishes the SLO's limit and the steps of each session.
        self._latency_limit_s = NOTICEABLE_LATENCY_S
        self._steps_by_session_kind: dict[str, list[str]] = {}
        self.fault_at_s: float | None = None
        """The time of the scenario's latest fault."""
        self.lost_machines = frozenset[str]()
        """The components whose machines the scenario has currently taken away."""
        self.abandoned_session_count = self.order_count = 0
        self.orders_by_second = Counter[int]()
        self.abandoned_sessions_by_second = Counter[int]()

    def read_new_operation_records(self) -> None:
        """Read the samples that were written since the last call."""
        state = dict[str, Any]()
        # The file exists only while the load generator is running.
        with suppress(BenchError):
            state = read_json(self._trial_folder / LIVE_STATE_FILE)
        self._load_began_at_s = state.get("began_at")
        self._waiting_session_count = state.get("waiting", 0)
        self._oldest_buyer_request_at_ns = state.get("buying_since_ns")
        self._latency_limit_s = state.get("limit_s", self._latency_limit_s)
        self._steps_by_session_kind = state.get("steps", self._steps_by_session_kind)
        self.fault_at_s = state.get("fault_s", self.fault_at_s)
        self.lost_machines = frozenset(state.get("lost_machines", ()))
        path = self._trial_folder / HISTORY_FILE
        if path.exists():
            with path.open("rb") as file:
                file.seek(self._history_file_offset)
                data = file.read()
            complete_lines = data[: data.rfind(b"\n") + 1]
            self._history_file_offset += len(complete_lines)
            for line in complete_lines.splitlines():
                self._add_operation_record(orjson.loads(line))

    def _add_operation_record(self, record: dict[str, Any]) -> None:
        sent_s = record["sent_ns"] / NS_PER_S
        ended_s = record["final_ns"] / NS_PER_S
        intended_s = record["intended_ns"] / NS_PER_S
        is_late = sent_s - intended_s > LATE_SEND_THRESHOLD_S
        is_served = record["outcome"] == "ok"
        attempts = record["attempts"]
        if not is_served:
            is_interrupted = (
                attempts and attempts[-1]["error"] == INTERRUPTED_ERROR_TEXT
            )
            if is_late or is_interrupted:
                return
            self.abandoned_session_count += 1
            self.abandoned_sessions_by_second[int(ended_s)] += 1
        operation = record["operation"]
        counted = self._workload.counted
        is_purchase = operation in counted
        self._arrival_count += record["step"] == 0
        if is_purchase and is_served:
            self.order_count += 1
            self.orders_by_second[int(ended_s)] += 1
        started_s = max(intended_s, sent_s - SEND_LAG_IN_LATENCY_S_MAX)
        customer = record["customer"]
        self._operation_outcomes.append(
            OperationOutcome(started_s, ended_s, is_served, is_purchase, customer)
        )
        steps_left = self._steps_by_session_kind.get(record.get("visit", ""), [])[
            record["step"] :
        ]
        request_wait = RequestTiming(
            started_s if is_late else intended_s, ended_s, is_served
        )
        self._calls_by_operation[operation].append(request_wait)
        if wait := buyer_request_timing(
            request_wait, operation, steps_left, self._latency_limit_s, counted
        ):
            self._buyer_request_timings.append(wait)

    @property
    def now_s(self) -> float:
        """Seconds since the load started.

        While the load runs, the value comes from the wall clock. It therefore advances
        even when no request completes.
        """
        newest = max(
            self.orders_by_second.keys() | self.abandoned_sessions_by_second.keys(),
            default=0,
        )
        return (
            newest
            if self._load_began_at_s is None
            else time.time() - self._load_began_at_s
        )

    def session_counts(self) -> dict[str, int]:
        """Return the numbers of customer sessions by outcome.

        `served` counts the successful sessions, `waiting` those that have been waiting
        for over a second, and `left` those that gave up. `came` is the total.
        """
        served = self._arrival_count - self.abandoned_session_count
        waiting = self._waiting_session_count
        arrived = self._arrival_count + waiting
        return {
            "came": arrived,
            "served": served,
            "waiting": waiting,
            "left": self.abandoned_session_count,
        }

    def customer_counts_for_diagram(
        self, broken_s: float | None = None
    ) -> dict[str, int]:
        """Return the customer counts for the deployment's diagram.

        The result has the entries of `session_counts`, and two more. `bought` is the
        number of orders placed. `earlier` is the number of customers who gave up before
        the time `broken_s`. If `broken_s` is None, `earlier` counts all who gave up,
        except in the last few seconds.
        """
        recent_failures = sum(
            not op.is_served for op in self._recent_or_post_fault_outcomes(broken_s)
        )
        return {
            **self.session_counts(),
            "bought": self.order_count,
            "earlier": self.abandoned_session_count - recent_failures,
        }

    def has_completed_order_since(self, broken_s: float) -> bool:
        """Return whether the shop has completed an order since a fault.

        `broken_s` is the time of the fault. An order counts only if it was sent at
        least `FAULT_ONSET_DELAY_S` seconds after that time.
        """
        return any(
            op.is_purchase and op.is_served
            for op in self._outcomes_since(broken_s)
            if op.started_at_s >= broken_s + FAULT_ONSET_DELAY_S
        )

    def fault_outcome_since(self, broken_s: float) -> FaultOutcome | None:
        """Return the outcome so far of the fault at `broken_s`, before any audit, or
        None if its effect is not yet known. As in reports, an outage has ended only
        when every operation works again.
        """
        has_sold = self.has_completed_order_since(broken_s)
        outage = self.measure_outage_since(broken_s)
        is_outage = outage.longest_stall_s >= OUTAGE_THRESHOLD_S
        has_failures = not all(op.is_served for op in self._outcomes_since(broken_s))
        is_evident = has_sold and (has_failures or not self._waiting_session_count)
        if not is_outage and not is_evident:
            return None
        is_down = is_outage and (
            not has_sold
            or outage.ongoing_stall_s >= OUTAGE_THRESHOLD_S
            or bool(self.failing_operations_since(broken_s))
        )
        return FaultOutcome(
            Grade.of(
                is_harmed=False, is_aided=is_down, is_noticed=is_outage or has_failures
            ),
            downtime_s=outage.longest_stall_s if is_outage else 0.0,
            has_recovered=not is_down,
            is_audited=False,
        )

    def order_outcomes_since(self, moment_s: float) -> list[OperationOutcome]:
        """Return the orders that ended since `moment_s`, newest first."""
        return [op for op in self._outcomes_since(moment_s) if op.is_purchase]

    def median_latency_s(self) -> float | None:
        """Return the median latency of recent orders, or None if there were none."""
        recent = self._outcomes_since(self.now_s - RECENT_WINDOW_S)
        latencies_s = [op.latency_s for op in recent if op.is_served and op.is_purchase]
        return median(latencies_s) if latencies_s else None

    def describe_impact(self, broken_s: float | None = None) -> str:
        """Return a sentence that describes what customers have experienced since a
        fault.

        `broken_s` is the time of the fault. If it is None, the sentence covers the last
        few seconds.
        """
        if not self._arrival_count + self._waiting_session_count:
            return "Nobody has come yet."
        outcomes = self._recent_or_post_fault_outcomes(broken_s)
        gave_up_count = sum(not op.is_served for op in outcomes)
        gave_up = f"{gave_up_count:,} gave up" if gave_up_count else "nobody gave up"
        outage = self.measure_outage_since(
            self._last_order_time_s() if broken_s is None else broken_s
        )
        longest_s = outage.longest_stall_s
        ongoing_s = outage.ongoing_stall_s
        words = workload_wording(self._workload).live
        if ongoing_s >= OUTAGE_THRESHOLD_S:
            return f"{words.ongoing_stall}: {ongoing_s:.0f} s so far, and {gave_up}."
        if longest_s >= OUTAGE_THRESHOLD_S and broken_s is not None:
            return f"{words.past_stall} for {longest_s:.0f} s, and {gave_up}."
        if gave_up_count:
            return f"{gave_up.capitalize()}."
        if self._waiting_session_count:
            return "Somebody is waiting."
        if broken_s is None:
            return "Everybody is being served." if outcomes else "No recent visitors."
        slowest_s = max((op.latency_s for op in outcomes), default=0.0)
        if slowest_s < NOTICEABLE_LATENCY_S:
            is_known = self.has_completed_order_since(broken_s)
            return "Nobody noticed." if is_known else "Who will notice?"
        return f"Somebody waited {slowest_s:.0f} s, but nobody gave up."

    @property
    def is_stalled(self) -> bool:
        """Whether there is an outage: a buyer is waiting and no order succeeds."""
        return (
            self.measure_outage_since(self._last_order_time_s()).ongoing_stall_s
            >= OUTAGE_THRESHOLD_S
        )

    def _last_order_time_s(self) -> float:
        """Return the time of the latest completed order; no stall can be older."""
        return next(
            (w.end_s for w in reversed(self._buyer_request_timings) if w.succeeded), 0.0
        )

    def _recent_or_post_fault_outcomes(
        self, fault_s: float | None
    ) -> list[OperationOutcome]:
        return self._outcomes_since(
            self.now_s - RECENT_WINDOW_S if fault_s is None else fault_s
        )

    def _outcomes_since(self, since_s: float) -> list[OperationOutcome]:
        """Return the operations that ended since `since_s`, newest first."""
        newest = reversed(self._operation_outcomes)
        return list(takewhile(lambda op: op.ended_at_s >= since_s, newest))

    def downtime_since(self, fault_s: float) -> float:
        """Return the seconds of downtime from `fault_s` until now."""
        timings = self._buyer_request_timings
        if self._stall_threshold_s is None:  # Only the first fault has a baseline.
            self._stall_threshold_s = stall_threshold_s(timings, fault_s)
        from_s = fault_s - RECENT_WINDOW_S
        waits = list(takewhile(lambda wait: wait.end_s >= from_s, reversed(timings)))
        stalls = find_stalls(waits, self._stall_threshold_s)
        # The history lacks the buyers who are still waiting, so their stall is added.
        ongoing_s = self.measure_outage_since(fault_s).ongoing_stall_s
        if ongoing_s < max(OUTAGE_THRESHOLD_S, self._stall_threshold_s):
            ongoing_s = 0.0
        past = downtime_periods(stalls, fault_s, self.now_s - ongoing_s)
        # Only an order ends a stall, but the arena's shoppers may stay away. With a
        # limit of zero, these are the periods in which any buyer was in the shop.
        attended = measure_outage(waits, fault_s, 0.0).periods_outside_slo_s
        return ongoing_s + math.fsum(
            max(0.0, min(end_s, to_s) - max(start_s, since_s))
            for (start_s, end_s), (since_s, to_s) in product(past, attended)
        )

    def failing_operations_since(self, fault_s: float) -> list[str]:
        """Return the labels of the operations that have not recovered from a fault."""
        calls = self._calls_by_operation
        if self._usual_failure_shares is None:  # Only the first fault has a baseline.
            self._usual_failure_shares = failure_shares(calls, 0.0, fault_s)
        usual = self._usual_failure_shares
        failing = measure_recovery(calls, usual, fault_s, self.now_s).failing_operations
        return [operation_label(self._workload, name) for name in failing]

    def measure_outage_since(self, fault_s: float) -> OutageFigures:
        """Return the outage of buyers from `fault_s` until now."""
        newest = reversed(self._buyer_request_timings)
        waits = list(takewhile(lambda wait: wait.end_s >= fault_s, newest))
        if self._oldest_buyer_request_at_ns is None:
            return measure_outage(waits, fault_s, self._latency_limit_s)
        waits.append(
            RequestTiming(self._oldest_buyer_request_at_ns / NS_PER_S, math.inf, False)
        )
        return measure_outage(waits, fault_s, self._latency_limit_s, self.now_s)
