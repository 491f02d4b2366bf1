"""Chooses targets by the faults that they survived.

    qualified(findings.choice.options, ["one disk is lost"])  # the cheapest first
    for step in recommendations(findings.choice):
        print(step.option.name, step.gains)

What a run did not show counts as not survived. The cheapest target has the fewest
servers; among equals, a backup costs more than none, and so do clients that verify. No
measured speed enters the choice, so that the noise of a run cannot change it.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from chandlery.bench.analysis.audit.promises import validator_count
from chandlery.bench.analysis.comparing.comparison import CERTAIN_RATIO_OF_MAXIMA
from chandlery.bench.analysis.failures.findings import FaultTrial
from chandlery.bench.analysis.failures.outcome import FaultOutcome, Grade
from chandlery.bench.analysis.headline import DOWNTIME_RESOLUTION_S_MIN
from chandlery.bench.analysis.judging.slo import Disqualification, disqualification_of
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.throughput.findings import Throughput


@dataclass(frozen=True, slots=True)
class Option:
    """One target that could be chosen."""

    name: str
    is_chain: bool
    server_count: int | None
    cost: tuple[float, ...]
    """The key by which targets are ordered, with the cheapest first."""
    disqualification: Disqualification | None
    outcomes: Mapping[str, FaultOutcome]
    """The worst outcome of each fault for which the run has evidence."""

    @property
    def survived(self) -> list[str]:
        """The faults that the target was shown to survive."""
        return [name for name, outcome in self.outcomes.items() if outcome.is_survived]

    @property
    def failed(self) -> list[str]:
        """The faults that the target was shown not to survive."""
        return [name for name, o in self.outcomes.items() if o.grade > Grade.RECOVERED]

    def outage_s(self, faults: Collection[str]) -> float:
        """Return the longest downtime in these faults, all of which it survived."""
        outcomes = (self.outcomes[name] for name in faults)
        downtimes_s = (o.downtime_s for o in outcomes if o.grade is Grade.RECOVERED)
        return max(downtimes_s, default=0.0)


@dataclass(frozen=True, slots=True)
class ChoiceFindings:
    """A run's options in the order of its targets, and the faults to choose by."""

    options: Sequence[Option]
    faults: Sequence[str]


@dataclass(frozen=True, slots=True)
class Recommendation:
    """A target, and what it offers beyond the recommendation before it."""

    option: Option
    gains: Sequence[str]
    """The faults that it survived and the previous target failed, or else those for
    which the previous target lacks evidence.
    """
    faster: Option | None
    """The cheapest target that survived these faults with a clearly shorter outage."""


def qualified(options: Sequence[Option], faults: Collection[str] = ()) -> list[Option]:
    """Return the targets that met the SLO, passed every check and survived all of the
    faults. The cheapest comes first.
    """
    return [
        option
        for option in sorted(options, key=lambda option: (option.cost, option.name))
        if option.disqualification is None and {*faults} <= {*option.survived}
    ]


def recommendations(choice: ChoiceFindings) -> list[Recommendation]:
    """Return at most three targets, each of which survived a further fault.

    They answer whether a reader needs a chain: the candidates are the cheapest target,
    then the centralized one that survived the most faults, and then the chain that did.
    """
    fit = qualified(choice.options)
    central = [option for option in fit if not option.is_chain]
    chains = [option for option in fit if option.is_chain]
    candidates = (central or chains)[:1]
    for group in filter(None, (central, chains)):
        candidates.append(max(group, key=lambda option: len(option.survived)))
    steps: list[Recommendation] = []
    for option in candidates:
        gains = _gains(option, steps[-1].option) if steps else option.survived
        if gains or not steps:
            steps.append(Recommendation(option, gains, _faster(fit, option, gains)))
    return steps


def _gains(option: Option, previous: Option) -> list[str]:
    further = [name for name in option.survived if name not in previous.survived]
    return [name for name in further if name in previous.failed] or further


def _faster(
    options: Sequence[Option], slower: Option, faults: Sequence[str]
) -> Option | None:
    for option in qualified(options, faults):
        outage_s = max(option.outage_s(faults), DOWNTIME_RESOLUTION_S_MIN)
        if slower.outage_s(faults) > CERTAIN_RATIO_OF_MAXIMA * outage_s:
            return option
    return None


def analyse_choice(
    result: RunResult, throughput: Throughput, faults: Sequence[FaultTrial]
) -> ChoiceFindings:
    """Collect the options and the faults. A fault that only one of several targets met,
    such as the failure of a standby, leaves nothing to choose from.
    """
    targets_min = min(2, len(result.measured_targets))
    shared = [fault for fault in faults if len(fault.targets) >= targets_min]
    return ChoiceFindings(
        [_option(result, target, throughput, shared) for target in result.targets],
        [fault.name for fault in shared],
    )


def _option(
    result: RunResult,
    target: TargetResult,
    throughput: Throughput,
    faults: Sequence[FaultTrial],
) -> Option:
    count, has_backup = 0, False
    if descriptor := target.descriptor:
        count = len(descriptor.components) or validator_count(descriptor)
        count += bool(count) and descriptor.has_external_database
        has_backup = descriptor.has_backup
    # A server of twice the standard size counts as two.
    extra = sum(
        round((server.allowance or 0) / result.cpu_allowance.cores) - 1
        for server in throughput.targets[target.name].servers
        if result.cpu_allowance.cores
    )
    return Option(
        name=target.name,
        is_chain=throughput.run.deployment(target.name).is_chain,
        server_count=count or None,
        cost=(count + extra or math.inf, has_backup, target.has_verifying_clients),
        disqualification=disqualification_of(result, target),
        outcomes={
            fault.name: outcome
            for fault in faults
            if (outcome := fault.worst(target.name))
            and not fault.was_repaired_early(target.name)
        },
    )
