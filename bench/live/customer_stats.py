"""Summarizes what the simulated customers experience while a benchmark trial runs.

    shoppers = LiveCustomerStats(folder)
    shoppers.read_new_samples()
    shoppers.session_counts()  # {"came": 120, "served": 118, "waiting": 2, "left": 0}
    shoppers.describe_impact(broken_s=61.0)  # "Nobody could buy for 20 s, ..."
    shoppers.outage_since(broken_s=61.0)  # the figures that a report would show
    shoppers.customer_counts_for_diagram(broken_s=61.0)

The data come from the trial's sample file, which grows during the trial. A failed
request is ignored if the load generator sent it late, because the shop may not be to
blame. Times are in seconds since the load started.
"""

import math
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from statistics import median
from typing import Any

import orjson

from chandlery.bench.analysis.outage import (
    OutageFigures,
    RequestWait,
    buyer_wait,
    measure_outage,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.results.folder import HISTORY_FILE, LIVE_STATE_FILE, read_json
from chandlery.bench.results.samples import INTERRUPTED, NS_PER_S
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.shop import SHOP

ORDER_OPERATION = SHOP.counted[0]
# Two limits, in seconds, for requests that the load generator sends behind schedule. At
# most `COUNTED_SEND_LAG_S_MAX` of the sending delay counts as latency. A failed request
# is ignored if its sending delay exceeds `LATE_SEND_THRESHOLD_S`.
COUNTED_SEND_LAG_S_MAX, LATE_SEND_THRESHOLD_S = 0.01, 0.25
# Customers are assumed not to notice a wait of fewer seconds than this.
NOTICEABLE_LATENCY_S = 1.0
# Minimum seconds without a successful order for the page to call the shop closed. A
# shorter stall may be just one customer switching to another server.
OUTAGE_THRESHOLD_S = 3.0
# Seconds after which an injected fault is assumed to have taken effect. Only orders
# sent after this delay can show that the shop works despite the fault.
FAULT_IN_EFFECT_AFTER_S = 2.0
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

    def __init__(self, folder: Path, workload: WorkloadProfile = SHOP) -> None:
        self._folder = folder
        self._workload = workload
        self._read_offset = 0
        # The Unix time at which the load started, or None while no load is running.
        self._load_began_at_s: float | None = None
        self._waiting_count = self._arrival_count = 0
        self._buyer_waiting_since_ns: int | None = None
        self._outcomes: list[OperationOutcome] = []
        self._request_waits: list[RequestWait] = []
        # The load generator publishes the SLO's limit and the steps of each session.
        self._latency_limit_s = NOTICEABLE_LATENCY_S
        self._steps_by_session_kind: dict[str, list[str]] = {}
        self.fault_at_s: float | None = None
        """The time of the scenario's latest fault."""
        self.lost_machines = frozenset[str]()
        """The components whose machines the scenario has currently taken away."""
        self.gave_up_count = self.order_count = 0
        self.orders_by_second = Counter[int]()
        self.gave_up_by_second = Counter[int]()

    def read_new_samples(self) -> None:
        """Read the samples that were written since the last call."""
        now = dict[str, Any]()
        # The file exists only while the load generator is running.
        with suppress(BenchError):
            now = read_json(self._folder / LIVE_STATE_FILE)
        self._load_began_at_s = now.get("began_at")
        self._waiting_count = now.get("waiting", 0)
        self._buyer_waiting_since_ns = now.get("buying_since_ns")
        self._latency_limit_s = now.get("limit_s", self._latency_limit_s)
        self._steps_by_session_kind = now.get("steps", self._steps_by_session_kind)
        self.fault_at_s = now.get("fault_s", self.fault_at_s)
        self.lost_machines = frozenset(now.get("lost_machines", ()))
        path = self._folder / HISTORY_FILE
        if path.exists():
            with path.open("rb") as file:
                file.seek(self._read_offset)
                data = file.read()
            complete_lines = data[: data.rfind(b"\n") + 1]
            self._read_offset += len(complete_lines)
            for line in complete_lines.splitlines():
                self._add_record(orjson.loads(line))

    def _add_record(self, record: dict[str, Any]) -> None:
        sent_s, ended_s = record["sent_ns"] / NS_PER_S, record["final_ns"] / NS_PER_S
        intended_s = record["intended_ns"] / NS_PER_S
        is_late = sent_s - intended_s > LATE_SEND_THRESHOLD_S
        is_served, attempts = record["outcome"] == "ok", record["attempts"]
        if not is_served:
            is_cut_short = attempts and attempts[-1]["error"] == INTERRUPTED
            if is_late or is_cut_short:
                return
            self.gave_up_count += 1
            self.gave_up_by_second[int(ended_s)] += 1
        operation, counted = record["operation"], self._workload.counted
        is_purchase = operation in counted
        self._arrival_count += record["step"] == 0
        if is_purchase and is_served:
            self.order_count += 1
            self.orders_by_second[int(ended_s)] += 1
        asked_s, customer = (
            max(intended_s, sent_s - COUNTED_SEND_LAG_S_MAX),
            record["customer"],
        )
        self._outcomes.append(
            OperationOutcome(asked_s, ended_s, is_served, is_purchase, customer)
        )
        steps_left = self._steps_by_session_kind.get(record.get("visit", ""), [])[
            record["step"] :
        ]
        request_wait = RequestWait(
            asked_s if is_late else intended_s, ended_s, is_served
        )
        if wait := buyer_wait(
            request_wait, operation, steps_left, self._latency_limit_s, counted
        ):
            self._request_waits.append(wait)

    @property
    def now_s(self) -> float:
        """Seconds since the load started.

        While the load runs, the value comes from the wall clock. It therefore advances
        even when no request completes.
        """
        newest = max(
            self.orders_by_second.keys() | self.gave_up_by_second.keys(), default=0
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
        served, waiting = self._arrival_count - self.gave_up_count, self._waiting_count
        arrived = self._arrival_count + waiting
        return {
            "came": arrived,
            "served": served,
            "waiting": waiting,
            "left": self.gave_up_count,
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
            not one.is_served for one in self._outcomes_to_describe(broken_s)
        )
        return {
            **self.session_counts(),
            "bought": self.order_count,
            "earlier": self.gave_up_count - recent_failures,
        }

    def has_sold_since(self, broken_s: float) -> bool:
        """Return whether the shop has completed an order since a fault.

        `broken_s` is the time of the fault. An order counts only if it was sent at
        least `FAULT_IN_EFFECT_AFTER_S` seconds after that time.
        """
        return any(
            one.is_purchase and one.is_served
            for one in self._outcomes_since(broken_s)
            if one.started_at_s >= broken_s + FAULT_IN_EFFECT_AFTER_S
        )

    def classify_impact(self, broken_s: float) -> str:
        """Classify how the fault at `broken_s` affected customers.

        The result is "closed" (an outage continues), "recovered" (an outage has ended),
        "harmed" (no outage, but some customers gave up), "unharmed", or "" if the
        effect is not yet known.
        """
        answers, sells = self._outcomes_since(broken_s), self.has_sold_since(broken_s)
        outage = self.outage_since(broken_s)
        longest_s, lasting_s = outage.longest_stall_s, outage.ongoing_stall_s
        if longest_s >= OUTAGE_THRESHOLD_S:
            return "recovered" if sells and lasting_s < OUTAGE_THRESHOLD_S else "closed"
        if not sells:
            return ""
        if not all(one.is_served for one in answers):
            return "harmed"
        return "" if self._waiting_count else "unharmed"

    def orders_since(self, moment_s: float) -> list[OperationOutcome]:
        """Return the orders that ended since `moment_s`, newest first."""
        return [one for one in self._outcomes_since(moment_s) if one.is_purchase]

    def median_latency_s(self) -> float | None:
        """Return the median latency of recent orders, or None if there were none."""
        recent = self._outcomes_since(self.now_s - RECENT_WINDOW_S)
        waits = [one.latency_s for one in recent if one.is_served and one.is_purchase]
        return median(waits) if waits else None

    def describe_impact(self, broken_s: float | None = None) -> str:
        """Return a sentence that describes what customers have experienced since a
        fault.

        `broken_s` is the time of the fault. If it is None, the sentence covers the last
        few seconds.
        """
        if not self._arrival_count + self._waiting_count:
            return "Nobody has come yet."
        answers = self._outcomes_to_describe(broken_s)
        gave_up_count = sum(not one.is_served for one in answers)
        gave_up = f"{gave_up_count:,} gave up" if gave_up_count else "nobody gave up"
        outage = self.outage_since(
            self._last_order_time_s() if broken_s is None else broken_s
        )
        longest_s, lasting_s = outage.longest_stall_s, outage.ongoing_stall_s
        now, before = "Nobody can buy", "Nobody could buy"
        if not self._workload.is_builtin:
            noun = self._workload.noun
            now, before = f"No {noun} succeeds", f"No {noun} succeeded"
        if lasting_s >= OUTAGE_THRESHOLD_S:
            return f"{now}: {lasting_s:.0f} s so far, and {gave_up}."
        if longest_s >= OUTAGE_THRESHOLD_S and broken_s is not None:
            return f"{before} for {longest_s:.0f} s, and {gave_up}."
        if gave_up_count:
            return f"{gave_up.capitalize()}."
        if self._waiting_count:
            return "Somebody is waiting."
        if broken_s is None:
            return "Everybody is being served."
        slowest_s = max((one.latency_s for one in answers), default=0.0)
        if slowest_s < NOTICEABLE_LATENCY_S:
            is_known = self.has_sold_since(broken_s)
            return "Nobody noticed." if is_known else "Who will notice?"
        return f"Somebody waited {slowest_s:.0f} s, but nobody gave up."

    @property
    def is_stalled(self) -> bool:
        """Whether there is an outage: a buyer is waiting and no order succeeds."""
        return (
            self.outage_since(self._last_order_time_s()).ongoing_stall_s
            >= OUTAGE_THRESHOLD_S
        )

    def _last_order_time_s(self) -> float:
        """Return the time of the latest completed order; no stall can be older."""
        return next(
            (w.end_s for w in reversed(self._request_waits) if w.succeeded), 0.0
        )

    def _outcomes_to_describe(self, broken_s: float | None) -> list[OperationOutcome]:
        return self._outcomes_since(
            self.now_s - RECENT_WINDOW_S if broken_s is None else broken_s
        )

    def _outcomes_since(self, moment_s: float) -> list[OperationOutcome]:
        """Return the operations that ended since `moment_s`, newest first."""
        newest = reversed(self._outcomes)
        return list(takewhile(lambda one: one.ended_at_s >= moment_s, newest))

    def outage_since(self, broken_s: float) -> OutageFigures:
        """Return the outage of buyers from `broken_s` until now."""
        newest = reversed(self._request_waits)
        waits = list(takewhile(lambda wait: wait.end_s >= broken_s, newest))
        if self._buyer_waiting_since_ns is None:
            return measure_outage(waits, broken_s, self._latency_limit_s)
        waits.append(
            RequestWait(self._buyer_waiting_since_ns / NS_PER_S, math.inf, False)
        )
        return measure_outage(waits, broken_s, self._latency_limit_s, self.now_s)
