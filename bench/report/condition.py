"""A condition of `chandlery bench gate`, and the exit code that conditions give."""

from dataclasses import dataclass

from chandlery.bench.analysis.judging.verdict import most_severe_code
from chandlery.common.commands import ExitCode

TOO_FEW_TRIALS_PHRASE = "cannot be decided with"


@dataclass(frozen=True, slots=True)
class PassFailCondition:
    """One pass/fail condition of `chandlery bench gate`. `holds` is None if the data
    cannot decide the condition. `failure` is the exit code to use if the condition
    fails.
    """

    name: str
    holds: bool | None
    detail: str
    failure: ExitCode
    needs_more_trials: bool = False
    """Whether more trials would decide the condition."""


def gate_exit_code(conditions: list[PassFailCondition]) -> ExitCode:
    """Return the exit code of `chandlery bench gate`, for which an undecided condition
    is an invalid measurement.
    """
    return most_severe_code(
        ExitCode.INVALID_MEASUREMENT if condition.holds is None else condition.failure
        for condition in conditions
        if not condition.holds
    )
