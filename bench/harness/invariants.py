"""Checks the invariants that a workload declares in SQL.

The read-back shows that each write left a record, but not that it updated others, such
as a counter or a balance. An invariant is a query for the rows that break such a rule.
"""

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import Any

from chandlery.bench.errors import BenchError
from chandlery.bench.harness.query import fetch_from_primary
from chandlery.bench.results.samples import InvariantResult

RECHECK_INTERVAL_S = 2.0
EXAMPLE_ROWS_MAX = 3
EXAMPLE_LENGTH_MAX = 160
EXPECTED_INVARIANTS_FORMAT = "a dict of names and SQL queries"


def are_valid_invariants(value: object) -> bool:
    """Return whether a workload's attribute maps names to queries."""
    return isinstance(value, Mapping) and all(
        isinstance(text, str) and text.strip()
        for item in value.items()
        for text in item
    )


async def check_invariants(
    dsn: str,
    invariants: Mapping[str, str],
    redact: Callable[[str], str],
    delay_s: float | None = None,
) -> tuple[InvariantResult, ...]:
    """Run each query on the primary. Raises BenchError if one cannot be run.

    With `delay_s`, a violation counts only if it lasts that long, and is seen twice,
    because a request or a worker may still be between two transactions.
    """
    deadline_s = time.monotonic() + max(delay_s or 0.0, RECHECK_INTERVAL_S)
    while True:
        is_last = delay_s is None or time.monotonic() >= deadline_s
        results = [
            await _check(dsn, name, query, redact) for name, query in invariants.items()
        ]
        if is_last or not any(result.violation_count for result in results):
            return tuple(results)
        await asyncio.sleep(RECHECK_INTERVAL_S)


async def _check(
    dsn: str, name: str, query: str, redact: Callable[[str], str]
) -> InvariantResult:
    subject = f"the invariant {name!r}"
    types, rows = await fetch_from_primary(dsn, query, subject)
    if types in ([], ["bool"]):
        raise BenchError(
            f"{subject} selects {'a condition' if types else 'nothing'}; select the "
            "rows that violate it instead, as in SELECT id, balance FROM accounts "
            "WHERE balance < 0"
        )
    examples = (redact(_describe(row)) for row in rows[:EXAMPLE_ROWS_MAX])
    return InvariantResult(
        name, len(rows), tuple(text[:EXAMPLE_LENGTH_MAX] for text in examples)
    )


def _describe(row: Any) -> str:
    return ", ".join(f"{column}={value}" for column, value in row.items())
