"""The plan of the check: which targets it starts, and which steps it runs on each.

Each target differs from an earlier one in one respect: a second web server, standbys,
or a simultaneous start. A new failure therefore has one possible cause. The health
checks are patient, because a busy machine must not look like a failure.

A step gets the session and the results of the earlier steps, and returns its outcome.
It may raise BenchError if it cannot create its situation.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from pathlib import Path

from chandlery.bench.check import faults, jobs, restarts, steps, upgrade
from chandlery.bench.check.cache import run_cache
from chandlery.bench.check.judging import (
    EXCUSED_WITHOUT_FAULT,
    ErrorKind,
    Outcome,
    StepResult,
)
from chandlery.bench.check.lines import Step
from chandlery.bench.check.session import CheckSession, Companion, Subject
from chandlery.bench.targets.sinks import open_sinks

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
    continued: Mapping[Step, StepFunction] = field(default_factory=dict)
    """The second parts of some steps, which run after all the others."""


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
        {
            Step.LAGGING_STANDBY: faults.lag_standbys,
            Step.BACKGROUND_WORK: jobs.compare_one_with_two,
            Step.FAILOVER: faults.fail_over,
        },
        faults.EXCUSED_WITH_STANDBYS,
        continued={Step.BACKGROUND_WORK: jobs.compare_after_failover},
    ),
    Stage(
        "horizontal-detect-20s",
        2,
        {Step.SIMULTANEOUS_START: steps.run_after_starting_together},
        before_setup=restarts.start_together,
    ),
    Stage(
        "horizontal-detect-20s",
        2,
        {
            Step.REPEATED_WRITE: steps.repeat_writes,
            Step.CONCURRENT_WRITES: steps.compete_for_last_item,
        },
        why_inapplicable=steps.why_stock_lasts,
    ),
    # A write that has sold out acknowledges nothing that its server could lose.
    Stage(
        "horizontal-detect-20s",
        2,
        {Step.WEB_SERVER_LOSS: faults.lose_web_server},
        why_inapplicable=steps.why_stock_lasts,
    ),
    Stage(
        "horizontal-detect-20s",
        2,
        {Step.UPGRADE: upgrade.upgrade_under_load},
        why_inapplicable=upgrade.why_inapplicable,
    ),
)
COMPANIONS: tuple[CompanionStarter, ...] = (
    run_cache,
    lambda subject, _: open_sinks(subject.application.env.values()),
)
"""What runs during the life of each target. Each gets the folder of its logs."""
