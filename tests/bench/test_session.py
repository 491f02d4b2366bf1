"""Tests of when a loaded target counts as healthy: all operations recently succeeded,
and none is failing.
"""

from chandlery.bench.results.samples import OperationRecord
from chandlery.bench.running.session import find_start_of_healthy_period_s
from tests.bench.made_run import attempted

OPERATIONS = ("browse", "track")


def record(operation: str, ended_s: float, outcome: str = "ok") -> OperationRecord:
    return attempted(operation, ended_s - 1e-6, ended_s, outcome)


def both(ended_s: float) -> list[OperationRecord]:
    return [record("browse", ended_s), record("track", ended_s)]


def test_healthy_period_of_a_target_starts_at_its_last_failed_request() -> None:
    records = [record("browse", 97.0, "failed"), *both(99.5)]
    assert find_start_of_healthy_period_s(records, OPERATIONS, 100.0) == 97.0


def test_target_is_unhealthy_until_every_operation_succeeds_again() -> None:
    records = [*both(96.0), record("browse", 97.0, "failed"), record("browse", 99.0)]
    assert find_start_of_healthy_period_s(records, OPERATIONS, 100.0) is None


def test_target_without_recent_requests_is_not_healthy() -> None:
    # Hanging requests have not failed yet, and old successes prove nothing.
    assert find_start_of_healthy_period_s(both(90.0), OPERATIONS, 100.0) is None
    assert find_start_of_healthy_period_s([], OPERATIONS, 100.0) is None


def test_target_without_failures_is_healthy_since_the_start() -> None:
    assert find_start_of_healthy_period_s(both(99.0), OPERATIONS, 100.0) == 0.0
