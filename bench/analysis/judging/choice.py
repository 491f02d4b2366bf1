"""Chooses the cheapest setup for each need. This is the only rule of choice.

    choice = choose(findings.choice.options, ["a lost disk"])
    choice.chosen, choice.next_cheaper

A setup meets a need if it works without faults, and survived the trials of that fault.
What a run did not show counts as not met. The cheapest setup has the fewest servers;
among equals, a backup costs more than none, and so do clients that verify. No measured
speed enters the choice, so that the noise of a run cannot change it. A setup that is
clearly faster, but costs more, is only named as an alternative.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from chandlery.bench.analysis.audit.promises import validator_count
from chandlery.bench.analysis.comparing.comparison import Figure, Outcome, compare
from chandlery.bench.analysis.failures.disasters import DisasterEffect, DisasterFindings
from chandlery.bench.analysis.headline import main_latency, metric_figure
from chandlery.bench.analysis.judging.slo import (
    Disqualification,
    disqualification_of,
    judged_trials,
)
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.throughput.findings import Throughput


@dataclass(frozen=True, slots=True)
class Option:
    """One setup that could be chosen."""

    name: str
    server_count: int | None
    cost: tuple[float, ...]
    """The key by which setups are ordered, with the cheapest first."""
    disqualification: Disqualification | None
    effect_by_need: Mapping[str, DisasterEffect]
    orders_per_s_max: float = 0.0
    """The highest load that the run shows the setup to serve. For a peak, this is the
    low end of its uncertainty range.
    """
    latency: Figure | None = None
    """The median latency at a load at which the targets can be compared."""

    def meets(self, need: str) -> bool:
        """Return whether the run showed that the setup survives a fault."""
        effect = self.effect_by_need.get(need)
        return effect is not None and effect.is_survived


@dataclass(frozen=True, slots=True)
class Choice:
    """The cheapest setups that meet some needs. Several have the same cost."""

    needs: Collection[str]
    chosen: Sequence[Option]
    next_cheaper: Option | None
    """The most expensive of the cheaper setups, all of which fall short."""
    faster: Option | None = None
    """The cheapest other setup that meets the needs with a clearly lower latency."""


@dataclass(frozen=True, slots=True)
class ChoiceFindings:
    """A run's setups in the order of its targets, and the faults that they met."""

    options: Sequence[Option]
    needs: Sequence[str]

    @property
    def choices(self) -> list[Choice]:
        """The choice without faults, and then that for each need."""
        return [choose(self.options, needs) for needs in [(), *zip(self.needs)]]


def choose(options: Sequence[Option], needs: Collection[str]) -> Choice:
    """Return the cheapest setups that meet all of the needs."""
    by_cost = sorted(options, key=lambda option: (option.cost, option.name))
    fit = [
        option
        for option in by_cost
        if option.disqualification is None and all(map(option.meets, needs))
    ]
    if not fit:
        return Choice(needs, [], None)
    chosen = [option for option in fit if option.cost == fit[0].cost]
    cheaper = [option for option in by_cost if option.cost < fit[0].cost]
    faster = (option for option in fit[len(chosen) :] if _is_faster(option, fit[0]))
    return Choice(needs, chosen, cheaper[-1] if cheaper else None, next(faster, None))


def _is_faster(option: Option, other: Option) -> bool:
    if option.latency is None or other.latency is None:
        return False
    if 1 in (len(option.latency.measurements), len(other.latency.measurements)):
        return False  # One trial ranks nothing.
    return compare(option.latency, other.latency).outcome is Outcome.BETTER


def analyse_choice(
    result: RunResult, throughput: Throughput, disasters: DisasterFindings
) -> ChoiceFindings:
    """Collect the options and the needs. A fault that only one of several setups met,
    such as the failure of a standby, leaves nothing to choose from.
    """
    setups_min = min(2, len(result.measured_targets))
    return ChoiceFindings(
        [_option(result, target, throughput, disasters) for target in result.targets],
        [f.name for f in disasters.faults if len(f.effect_by_target) >= setups_min],
    )


def _option(
    result: RunResult,
    target: TargetResult,
    throughput: Throughput,
    disasters: DisasterFindings,
) -> Option:
    count, has_backup = 0, False
    if descriptor := target.descriptor:
        count = len(descriptor.components) or validator_count(descriptor)
        count += bool(count) and descriptor.has_external_database
        has_backup = descriptor.has_backup
    swept = throughput.targets[target.name]
    # A server of twice the standard size counts as two.
    extra = sum(
        round((server.allowance or 0) / result.cpu_allowance.cores) - 1
        for server in swept.servers
        if result.cpu_allowance.cores
    )
    if top := swept.top_rates.get(throughput.mixes[0]):
        orders_per_s_max = top.spread[0] if top.spread else top.figure.value
    else:
        rates = (trial.goodput_orders_per_s for trial in judged_trials(result, target))
        orders_per_s_max = max(rates, default=0.0)
    return Option(
        name=target.name,
        server_count=count or None,
        cost=(count + extra or math.inf, has_backup, target.has_verifying_clients),
        disqualification=disqualification_of(result, target),
        effect_by_need={
            fault.name: fault.effect_by_target[target.name]
            for fault in disasters.faults
            if target.name in fault.effect_by_target
        },
        orders_per_s_max=orders_per_s_max,
        latency=_comparable_latency(result, target),
    )


def _comparable_latency(result: RunResult, target: TargetResult) -> Figure | None:
    if (main := main_latency(result)) is None:
        return None
    load, metric = main
    if load not in result.equal_rate_load_names or result.is_machine_busy(load):
        return None
    return metric_figure(result, target, load, metric)
