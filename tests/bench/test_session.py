"""Tests of when a loaded target counts as healthy: all operations recently succeeded,
and none is failing.
"""

from chandlery.bench.results.samples import Record
from chandlery.bench.running.session import works_since
from tests.bench.made_run import attempted

OPERATIONS = ("browse", "track")


def record(operation: str, ended_s: float, outcome: str = "ok") -> Record:
    return attempted(operation, ended_s - 1e-6, ended_s, outcome)


def both(ended_s: float) -> list[Record]:
    return [record("browse", ended_s), record("track", ended_s)]


def test_it_is_well_since_the_last_failure() -> None:
    records = [record("browse", 97.0, "failed"), *both(99.5)]
    assert works_since(records, OPERATIONS, 100.0) == 97.0


def test_an_operation_that_was_not_served_since_the_failure_is_not_well() -> None:
    records = [*both(96.0), record("browse", 97.0, "failed"), record("browse", 99.0)]
    assert works_since(records, OPERATIONS, 100.0) is None


def test_silence_is_not_wellness() -> None:
    # Hanging requests have not failed yet, and old successes prove nothing.
    assert works_since(both(90.0), OPERATIONS, 100.0) is None
    assert works_since([], OPERATIONS, 100.0) is None


def test_nothing_ever_failed() -> None:
    assert works_since(both(99.0), OPERATIONS, 100.0) == 0.0
