"""Checks the invariants that a workload declares.

The read-back shows that each write left a record, but not that it updated others, such
as a counter or a balance. An invariant lists what breaks such a rule.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Mapping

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
    names: Collection[str],
    find_violations: Callable[[str], Awaitable[list[str]]],
    redact: Callable[[str], str],
    delay_s: float | None = None,
) -> tuple[InvariantResult, ...]:
    """Look for the violations of each invariant. Raises BenchError if that fails.

    With `delay_s`, a violation counts only if it lasts that long, and is seen twice,
    because a request or a worker may still be between two transactions.
    """
    deadline_s = time.monotonic() + max(delay_s or 0.0, RECHECK_INTERVAL_S)
    while True:
        is_last = delay_s is None or time.monotonic() >= deadline_s
        results = []
        for name in names:
            found = await find_violations(name)
            examples = [
                redact(t)[:EXAMPLE_LENGTH_MAX] for t in found[:EXAMPLE_ROWS_MAX]
            ]
            results.append(InvariantResult(name, len(found), tuple(examples)))
        if is_last or not any(result.violation_count for result in results):
            return tuple(results)
        await asyncio.sleep(RECHECK_INTERVAL_S)


async def query_violations(dsn: str, name: str, query: str) -> list[str]:
    """Run an invariant's query on the primary, and describe each row."""
    subject = f"the invariant {name!r}"
    types, rows = await fetch_from_primary(dsn, query, subject)
    if types in ([], ["bool"]):
        raise BenchError(
            f"{subject} selects {'a condition' if types else 'nothing'}; select the "
            "rows that violate it instead, as in SELECT id, balance FROM accounts "
            "WHERE balance < 0"
        )
    return [", ".join(f"{key}={value}" for key, value in row.items()) for row in rows]
