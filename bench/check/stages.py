"""The plan of the check: which targets it starts, and which steps it runs on each.

Each target differs from an earlier one in one respect: a second web server, standbys,
or a simultaneous start. A new failure therefore has one possible cause. The health
checks are patient, because a busy machine must not look like a failure.

A step gets the session and the results of the earlier steps, and returns its outcome.
It may raise BenchError if it cannot create its situation.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path

from chandlery.bench.check import faults, restarts, steps
from chandlery.bench.check.judging import ErrorKind, Outcome, StepResult
from chandlery.bench.check.lines import Step
from chandlery.bench.check.session import CheckSession, Companion, Subject
from chandlery.bench.check.steps import EXCUSED_WITHOUT_FAULT

StepFunction = Callable[[CheckSession, Sequence[StepResult]], Awaitable[Outcome]]
CompanionStarter = Callable[[Subject, Path], AbstractAsyncContextManager[Companion]]


@dataclass(frozen=True, slots=True)
class Stage:
    """A target and its steps. A failure to set it up belongs to the first step."""

    target: str
    web_servers: int
    steps: Mapping[Step, StepFunction]
    excused_in_setup: Sequence[ErrorKind] = EXCUSED_WITHOUT_FAULT
    before_setup: StepFunction | None = None
    """The part of the first step that comes before the workload's setup."""
    why_inapplicable: Callable[[Subject, Sequence[StepResult]], str] = lambda *_: ""
    """If this returns a reason, the target is not started."""


WRITE_STEPS: Mapping[Step, StepFunction] = {
    Step.CONCURRENT_WRITES: steps.write_concurrently,
    Step.REPEATED_WRITE: steps.repeat_writes,
}
STAGES = (
    Stage("single", 1, {Step.ONE_SERVER: steps.run_operations, **WRITE_STEPS}),
    Stage(
        "horizontal-detect-20s",
        2,
        {
            Step.TWO_SERVERS: steps.run_on_two_servers,
            **WRITE_STEPS,
            Step.ROLLING_RESTART: restarts.restart_in_turn,
            Step.WEB_SERVER_LOSS: faults.lose_web_server,
        },
    ),
    Stage(
        "replicated-detect-20s",
        2,
        {Step.LAGGING_STANDBY: faults.lag_standbys, Step.FAILOVER: faults.fail_over},
        faults.EXCUSED_WITH_STANDBYS,
    ),
    Stage(
        "horizontal-detect-20s",
        2,
        {Step.SIMULTANEOUS_START: restarts.run_after_starting_together},
        before_setup=restarts.start_together,
    ),
)
COMPANIONS: tuple[CompanionStarter, ...] = ()
"""What runs during the life of each target. Each gets the folder of its logs."""
