"""Recognizes a comparison in which an application works on one web server, but not on
several. That is a finding about the application, and not a faulty measurement.
"""

import re
from dataclasses import dataclass

from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.workload.variants import variant_name

BUSY_STATUSES = (408, 429, 502, 503, 504)
"""The HTTP statuses that ask a client to try again."""
REFUSAL_PATTERN = re.compile(
    r"(?:.+\.py:\d+: in \w+: (?:[A-Z]+ \S+ returned )?)?"
    r"(?:HTTP status ([34]\d\d)|AssertionError)"
)
"""Matches the reason why an operation failed, or why a workload's setup did. A server
error is left out, because a larger topology may also overload the machine.
"""


@dataclass(frozen=True, slots=True)
class SecondServerFailure:
    """An error that a target with several web servers had, and `works_on` had not."""

    works_on: str
    web_servers: int
    evidence: str
    http_status: int | None


def second_server_failure(
    result: RunResult, target: TargetResult
) -> SecondServerFailure | None:
    """Return how the application refused requests on a target without any fault, if the
    same version refused none on a target with one web server.
    """
    web_servers = _web_server_count(target)
    allowed_share = 1 - result.scenario.objective.success_share
    refusals = _refusals(target, allowed_share)
    if web_servers < 2 or not refusals:
        return None
    for other in result.targets:
        is_comparable = variant_name(other.name) == variant_name(target.name)
        has_worked = other.trials and not _refusals(other, 0.0)
        if is_comparable and has_worked and _web_server_count(other) == 1:
            return SecondServerFailure(other.name, web_servers, *refusals[0])
    return None


def _web_server_count(target: TargetResult) -> int:
    descriptor = target.descriptor
    return sum(map(descriptor.count_running, ("web", "server"))) if descriptor else 0


def _refusals(
    target: TargetResult, allowed_share: float
) -> list[tuple[str, int | None]]:
    """Return the text and status of a refusal in the setup, and of those that hit more
    than the allowed share of an operation before any fault.
    """
    reasons = [("", target.failure_reason or "")] + [
        (f"{failure.operation} ended with ", failure.reason)
        for trial in target.trials
        for failure in trial.failure_counts
        if (operation := trial.operations.get(failure.operation)) is not None
        and failure.count_before_fault > allowed_share * operation.count
    ]
    refusals = [
        (prefix + reason, int(match[1]) if match[1] else None)
        for prefix, reason in reasons
        if (match := REFUSAL_PATTERN.match(reason))
    ]
    return [refusal for refusal in refusals if refusal[1] not in BUSY_STATUSES]
