"""Judges whether a load met the SLO, and groups failed operations by reason.

Two rules apply, both to the workload's counted operations ("orders") and to whole
client sessions:

- At least the fraction `success_share` succeeded. An order succeeds if it is
  acknowledged, and a session succeeds if every step does.
- The latency at `order_quantile` is within the limit. For a session, the latency of its
  slowest step counts.

Orders alone would mislead: on a stalled target most sessions never get past their first
read, and the few orders that are placed look fast.

Operations are ignored if the load generator itself affected them, because it stalled or
ran out of file descriptors or ports. If most operations are ignored, there is no
verdict.
"""

import errno
import os
import re
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Any, NamedTuple

from chandlery.bench.analysis.statistics import rank_quantile_ms
from chandlery.bench.analysis.terms import (
    printable,
    terms_of,
)
from chandlery.bench.results.history import chosen
from chandlery.bench.results.samples import NS_PER_S, Record
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.scenario import Objective
from chandlery.bench.workload.shop import SHOP

OWN_ERRORS = {
    os.strerror(code).lower(): os.strerror(code).lower()
    for code in (
        errno.EMFILE,
        errno.ENFILE,
        errno.EADDRNOTAVAIL,
        errno.ENOBUFS,
        errno.ENOMEM,
    )
}
"""Error texts that mean the load generator's own machine ran out of resources."""
WORDS = (
    (r"^timeout$", "timed out"),
    (r"connect call failed|connection refused|notconnected", "connection refused"),
    (r"cannot connect to host", "no connection"),
    (r"disconnected|reset by peer|broken pipe|payload", "connection broken off"),
    (r"^not_signed_in$", "not signed in"),
    (r"^http_(\d+)$", r"HTTP status \1"),
)
REASON_MAX = 60
NO_REASON = "no reason given"


@dataclass(frozen=True, slots=True)
class Failure:
    """The number of times that one kind of operation failed for one reason. `quiet`
    counts the failures before the first injected fault, and `broken` counts the later
    ones.
    """

    operation: str
    reason: str
    quiet: int
    broken: int
    is_own: bool = False


def failures_of(records: Sequence[Record], fault_at_s: float | None) -> list[Failure]:
    """Count the failed operations by the error of their last attempt."""
    fault_ns = float("inf") if fault_at_s is None else fault_at_s * NS_PER_S
    return added_up(
        Failure(r.operation, reason_of(r), not is_after, is_after, is_own(r))
        for r in records
        if r.outcome != "ok" and not r.is_cut_short
        for is_after in [r.final_ns > fault_ns]
    )


def added_up(failures: Iterable[Failure]) -> list[Failure]:
    """Merge failures with the same operation and reason, the most frequent first."""
    counts: dict[tuple[str, str, bool], list[int]] = {}
    for one in failures:
        key = (one.operation, one.reason, one.is_own)
        quiet, broken = counts.get(key, (0, 0))
        counts[key] = [quiet + one.quiet, broken + one.broken]
    found = [
        Failure(operation, reason, quiet, broken, own)
        for (operation, reason, own), (quiet, broken) in counts.items()
    ]
    return sorted(found, key=lambda f: (-f.quiet - f.broken, f.operation, f.reason))


def reason_of(record: Record) -> str:
    """Return a short, normalized reason for an operation's failure."""
    error = _last_error(record)
    if (own := _own_error(error)) is not None:
        return own
    for pattern, words in WORDS:
        if found := re.search(pattern, error, re.IGNORECASE):
            return found.expand(words)
    # Mask amounts and addresses, so that similar error messages are counted together.
    text = re.sub(r"0x[0-9a-f]+|\d{2,}", "…", error.replace("_", " "), flags=re.I)
    return printable(text[:REASON_MAX]).strip() or NO_REASON


def is_own(record: Record) -> bool:
    """Return whether an operation failed because the load generator ran out of
    resources, such as file descriptors.
    """
    return record.outcome != "ok" and _own_error(_last_error(record)) is not None


def was_unsent(record: Record) -> bool:
    """True if the load generator lacked the resources to send one of the operation's
    requests.
    """
    return any(a.error and _own_error(a.error) for a in record.attempts)


def _last_error(record: Record) -> str:
    return (record.attempts[-1].error or "") if record.attempts else ""


def _own_error(error: str) -> str | None:
    lowered = error.lower()
    return next((words for words in OWN_ERRORS if words in lowered), None)


PAUSE_SHARE = 0.1
"""A stall of the load generator matters if it lasts at least this fraction of the SLO's
latency limit. Operations that overlap such a stall are not judged against the SLO.
"""
# The SLO is judged only if at least this fraction of the operations was unaffected by
# problems of the load generator.
JUDGED_SHARE_MIN = 0.5


@dataclass(frozen=True, slots=True)
class Served:
    """Totals for a set of orders or sessions: their number, how many succeeded, and
    their latency at the SLO's quantile. The latency is None if all were refused.
    """

    count: int
    ok: int
    quantile_ms: float | None

    @property
    def share(self) -> float:
        """The fraction of the orders or sessions that succeeded."""
        return self.ok / self.count if self.count else 0.0


@dataclass(frozen=True, slots=True)
class Judgement:
    """The SLO verdict. `held` is None if the measurement is inconclusive. `misses`
    describes what was missed, or why there is no verdict.
    """

    held: bool | None
    orders: Served
    visits: Served
    misses: tuple[str, ...] = ()


def judge(
    objective: Objective,
    records: Sequence[Record],
    lag: Sequence[Mapping[str, Any]],
    workload: WorkloadProfile = SHOP,
) -> Judgement:
    """Judge the operations of a fault-free phase against the SLO. `lag` holds the load
    generator's per-second samples of its own scheduling delay.
    """
    pauses = pauses_of(lag, PAUSE_SHARE * objective.order_latency_ms)
    clean = chosen(records, lambda r: not is_own(r) and not _is_under(pauses, r))
    visits: dict[int, _Wait] = {}
    for record in clean:
        wait, earlier = _wait_of(record), visits.get(record.session)
        visits[record.session] = wait if earlier is None else earlier.and_then(wait)
    quantile, measured = objective.order_quantile, workload.counted
    placed = (_wait_of(r) for r in clean if r.operation in measured)
    orders, whole = _served(placed, quantile), _served(visits.values(), quantile)
    if not records:
        return Judgement(None, orders, whole, ("no session arrived",))
    if len(clean) < JUDGED_SHARE_MIN * len(records):
        why = "the load generator stalled or could not send"
        return Judgement(None, orders, whole, (why,))
    misses = []
    if any(r.operation in measured for r in records) or not whole.ok:
        misses += _misses(
            objective, orders, terms_of(workload).many, terms_of(workload).many
        )
    misses += _misses(objective, whole, "sessions", "a session's slowest step")
    return Judgement(not misses, orders, whole, tuple(misses))


def pauses_of(
    lag: Sequence[Mapping[str, Any]], pause_ms: float
) -> list[tuple[int, int]]:
    """Return the periods in which the load generator stalled for at least `pause_ms`.

    The periods are sorted, disjoint (start, end) pairs in nanoseconds. The end of a
    stall is known only to the second, so each period is widened to include that whole
    second.
    """
    found: list[tuple[int, int]] = []
    for line in lag:
        longest_us = max(line["lags_us"], default=0)
        if longest_us >= pause_ms * 1000:
            second_ns = int(line["second"]) * NS_PER_S
            found.append((second_ns - longest_us * 1000, second_ns + NS_PER_S))
    apart: list[tuple[int, int]] = []
    for from_ns, until_ns in sorted(found):
        if apart and from_ns <= apart[-1][1]:
            from_ns, before_ns = apart.pop()
            until_ns = max(until_ns, before_ns)
        apart.append((from_ns, until_ns))
    return apart


def _is_under(pauses: Sequence[tuple[int, int]], record: Record) -> bool:
    first = bisect_right(pauses, record.intended_ns, key=itemgetter(1))
    return first < len(pauses) and pauses[first][0] < record.final_ns


class _Wait(NamedTuple):
    """The combined result of one or more steps of a client session.

    It holds the longest latency, whether every step succeeded, and whether any step was
    refused.
    """

    longest_ns: int
    is_ok: bool
    is_refused: bool

    def and_then(self, other: "_Wait") -> "_Wait":
        """Merge this result with the result of another step of the same session."""
        return _Wait(
            max(self.longest_ns, other.longest_ns),
            self.is_ok and other.is_ok,
            self.is_refused or other.is_refused,
        )


def _wait_of(record: Record) -> _Wait:
    return _Wait(record.latency_ns, record.outcome == "ok", record.outcome == "failed")


def _served(waits: Iterable[_Wait], quantile: float) -> Served:
    """Count the orders or sessions, and compute their latency at `quantile`.

    The latency excludes refused requests. Timed-out requests count with their full
    duration.
    """
    count, ok, waits_ns = 0, 0, []
    for wait in waits:
        count += 1
        ok += wait.is_ok
        if not wait.is_refused:
            waits_ns.append(wait.longest_ns)
    return Served(count, ok, rank_quantile_ms(waits_ns, quantile))


def _misses(
    objective: Objective, served: Served, counted: str, timed: str
) -> list[str]:
    """Describe each way in which the orders or sessions missed the SLO."""
    found = []
    if not served.count or served.share < objective.success_share:
        found.append(f"{served.ok:,} of {served.count:,} {counted} served")
    waited_ms = served.quantile_ms
    if waited_ms is not None and waited_ms > objective.order_latency_ms:
        found.append(
            f"p{objective.order_quantile * 100:g} latency {waited_ms:,.0f} ms "
            f"for {timed}"
        )
    return found
