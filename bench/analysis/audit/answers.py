"""Finds wrong answers: responses that succeeded, but failed a workload's `assert`.

Overload or a fault can excuse a timeout or a refusal, but never a wrong answer. One is
enough to fail a run, in whatever phase it came.

The shop has no `assert`. Its clients record what they were told, and `false_answers`
compares that with what had been acknowledged.
"""

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from chandlery.bench.analysis.audit.orders import CheckResult
from chandlery.bench.analysis.latency.objective import failure_reason
from chandlery.bench.results.samples import OperationRecord

WRONG_ANSWER_CHECK_NAME = "no wrong answer"
WRONG_ANSWERS_PREFIX = "wrong answers: "
FAILED_ASSERT_PATTERN = re.compile(r"[^/:]*\.py:\d+:")
"""The error of a failed `assert` starts with its line. That of any other exception
starts with WORKLOAD_ERROR_PREFIX instead.
"""


def is_wrong_answer(record: OperationRecord) -> bool:
    """Return whether an operation ended with a failed `assert`."""
    if record.outcome == "ok" or not record.attempts:
        return False
    return bool(FAILED_ASSERT_PATTERN.match(record.attempts[-1].error or ""))


def wrong_answer_checks(records: Iterable[OperationRecord]) -> list[CheckResult]:
    """Return a failed check if any operation got a wrong answer, or else no check."""
    reasons = Counter(map(failure_reason, filter(is_wrong_answer, records)))
    if not reasons:
        return []
    reason, _ = reasons.most_common(1)[0]
    detail = f"{reasons.total():,} failed an assert, most often at {reason}"
    return [CheckResult(WRONG_ANSWER_CHECK_NAME, False, detail)]


def wrong_answers_reason(records: Iterable[OperationRecord]) -> str | None:
    """Return the failure reason of a load that has no list of checks, or None."""
    checks = wrong_answer_checks(records)
    return WRONG_ANSWERS_PREFIX + checks[0].detail if checks else None


def is_wrong_answers_reason(reason: str | None) -> bool:
    """Return whether a failure reason came from `wrong_answers_reason`."""
    return reason is not None and reason.startswith(WRONG_ANSWERS_PREFIX)


def false_answers(records: Iterable[OperationRecord]) -> tuple[OperationRecord, ...]:
    """Return the reads that a customer accepted, although they showed an order with
    another amount than the one that was acknowledged.

    An order's amount never changes, so a stale read cannot differ from it. A read that
    does not show the order at all has no amount. `records` must list each session's
    steps in order, as a history does.
    """
    acknowledged: dict[int, int] = {}
    found = []
    for record in records:
        if record.outcome != "ok" or record.amount is None:
            continue
        if record.order is not None:
            acknowledged[record.session] = record.amount
        elif acknowledged.get(record.session, record.amount) != record.amount:
            found.append(record)
    return tuple(found)


def altered_read_count(events: Iterable[Mapping[str, Any]]) -> int:
    """Return how many damaged orders came back altered when a corruption read them, in
    place of their customers.
    """
    counts = (e.get("altered_reads", 0) for e in events if e["event"] == "done")
    return sum(counts)


def false_answer_checks(
    records: Iterable[OperationRecord], events: Iterable[Mapping[str, Any]] = ()
) -> list[CheckResult]:
    """Return a failed check if any false answer was accepted, or else no check."""
    if not (count := len(false_answers(records)) + altered_read_count(events)):
        return []
    detail = f"{count:,} read(s) differed from what had been acknowledged"
    return [CheckResult(WRONG_ANSWER_CHECK_NAME, False, detail)]
