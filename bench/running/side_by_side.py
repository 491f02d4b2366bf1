"""Lets light trials of several targets run at the same time.

A fault trial mostly waits, for a lease or for an operator. With `trials.side_by_side`,
the targets share that wait. Starting a target and analysing a trial need much CPU, so
the loads begin together, and nothing is analysed or stopped until all have ended.
A target that a fault has left intact may be kept for the next one, to save its start.
"""

import asyncio
from collections.abc import Iterable, Sequence
from itertools import groupby, pairwise

from chandlery.bench.running.planning import PlannedTrial
from chandlery.bench.targets.spec import TargetSpec
from chandlery.bench.workload.fault_kinds import DISK_LOSS_FAULT
from chandlery.bench.workload.scenario import Scenario
from chandlery.bench.workload.shop import SHOP_WORKLOAD


def group_trials(
    scenario: Scenario, specs: Sequence[TargetSpec], trials: Sequence[PlannedTrial]
) -> list[list[PlannedTrial]]:
    """Return the trials in their order, in groups that run at the same time. Only the
    shop on local targets is known to be light enough, and to share no state.
    """
    may_share = (
        scenario.trials.side_by_side
        and scenario.workload == SHOP_WORKLOAD
        and not scenario.sites
        and not any(spec.is_remote for spec in specs)
    )

    def group_key(trial: PlannedTrial) -> object:
        load = trial.load_level
        is_light = load.name in scenario.fault_trial_names and not load.is_relative
        return trial.key if may_share and is_light else trial

    return [list(group) for _, group in groupby(trials, group_key)]


def may_reuse_target(
    scenario: Scenario, groups: Sequence[Sequence[PlannedTrial]], trial: PlannedTrial
) -> bool:
    """Return whether the next group may use a target that `trial` has left intact.

    Only a lost disk may. Other faults need something prepared at the target's start, or
    also hit the orders of earlier trials, for which the audit cannot account.
    """
    following = next((after for group, after in pairwise(groups) if trial in group), ())
    faults = [
        fault
        for other in following
        if other.target == trial.target and len(following) > 1
        for fault in other.scenario(scenario).faults
    ]
    is_retimed = any(f.detection_s for f in (*faults, *trial.scenario(scenario).faults))
    suits = all(fault.kind == DISK_LOSS_FAULT for fault in faults)
    return bool(faults) and suits and not is_retimed


class Rendezvous:
    """A barrier for named tasks. Unlike `asyncio.Barrier`, it lets a task leave."""

    def __init__(self, names: Iterable[str]) -> None:
        self._arrivals = {name: asyncio.Event() for name in names}

    def leave(self, name: str) -> None:
        """Keep the other tasks from waiting for this one."""
        self._arrivals[name].set()

    async def wait(self, name: str) -> None:
        """Wait until every other task has arrived or left."""
        self.leave(name)
        for arrival in self._arrivals.values():
            await arrival.wait()
