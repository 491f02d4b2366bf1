"""A simulated validator network for tests, with scheduled or random faults.

The real node code (consensus, gossip, block sync and crash recovery) runs on a
simulated network, disk and clock; see docs/simulation.md. Half a minute of virtual time
takes a fraction of a second, and the same seed gives the same run. Schedule the faults
first. `run` then executes the simulation and checks its safety and liveness properties.
"""

import random
from collections.abc import Iterable
from dataclasses import replace

from chandlery.node.simulation.machine.keys import HOST_NAMES
from chandlery.node.simulation.plan import (
    FAULTS_END_AT_S,
    Fault,
    FaultKind,
    Misbehaviour,
    SimulationPlan,
    plan_from_seed,
    plan_with_independent_faults,
)
from chandlery.node.simulation.run import SimulationResult, simulate

DEFAULT_VALIDATOR_COUNT = 4


class SimulationFailed(AssertionError):
    """The simulation violated a safety or liveness property. The message gives the
    violations, the faults and the seed.
    """


class QbftSimulation:
    """A simulated network, as the `qbft_simulation` fixture provides it.

    Nodes are numbered from 0, and times are in virtual seconds. A fault lasts from
    `at_s` to `until_s`, with 0 < at_s < until_s <= 16 (FAULTS_END_AT_S). Other times
    raise TypeError, as does a number of validators outside 1 to 21.
    """

    def __init__(
        self, validators: int = DEFAULT_VALIDATOR_COUNT, seed: int | None = None
    ) -> None:
        if not 1 <= validators < len(HOST_NAMES):
            raise TypeError(f"validators: 1 to {len(HOST_NAMES) - 1}, not {validators}")
        self.seed = random.randrange(2**32) if seed is None else seed
        base = plan_with_independent_faults(self.seed, validators)
        self._has_seeded_faults = False
        self._plan_with_seeded_faults = plan_from_seed(self.seed, validators)
        self.plan: SimulationPlan = replace(
            base,
            joining_validator="",
            misbehaviours_by_host=(),
            duplicated_validators=(),
            faults=(),
        )
        self.outcome: SimulationResult | None = None

    # -- faults

    def faults_by_seed(self) -> None:
        """Use the random faults that `chandlery simulate --seed` generates for this
        seed.

        They replace any faults scheduled so far. Scheduling a timed fault afterwards
        raises TypeError.
        """
        self.plan = self._plan_with_seeded_faults
        self._has_seeded_faults = True

    def kill(self, node: int, at_s: float, until_s: float) -> None:
        """Kill a node's process at `at_s`, and restart it at `until_s`."""
        self._add_fault(FaultKind.KILL, at_s, until_s, [node])

    def power_cut(self, node: int, at_s: float, until_s: float) -> None:
        """Crash a node like `kill`, but let it lose writes that were not synced."""
        self._add_fault(FaultKind.POWER_CUT, at_s, until_s, [node])

    def pause(self, node: int, at_s: float, until_s: float) -> None:
        """Pause a node's process from `at_s` to `until_s`."""
        self._add_fault(FaultKind.PAUSE, at_s, until_s, [node])

    def partition(self, group: Iterable[int], at_s: float, until_s: float) -> None:
        """Cut all links between the nodes in `group` and the other nodes."""
        self._add_fault(FaultKind.PARTITION, at_s, until_s, group)

    def delay(self, seconds: float, at_s: float, until_s: float) -> None:
        """Add a random delay of up to `seconds` to every message."""
        self._add_fault(FaultKind.SLOW_NETWORK, at_s, until_s, (), seconds * 1000)

    def lose(self, share: float, at_s: float, until_s: float) -> None:
        """Drop each message with the probability `share`, from 0 to 1."""
        self._add_fault(FaultKind.MESSAGE_LOSS, at_s, until_s, (), share)

    def equivocate(self, node: int) -> None:
        """Make a node sign conflicting proposals and votes for the whole run.

        The protocol tolerates at most f = (validators - 1) // 3 such nodes.
        """
        self.lie(node, Misbehaviour.EQUIVOCATE, Misbehaviour.DOUBLE_SIGN)

    def lie(self, node: int, *behaviours: Misbehaviour) -> None:
        """Make a node show the given Byzantine behaviours for the whole run."""
        self.plan = replace(
            self.plan,
            misbehaviours_by_host=(
                *self.plan.misbehaviours_by_host,
                (HOST_NAMES[node], behaviours),
            ),
        )

    def _add_fault(
        self,
        kind: FaultKind,
        at_s: float,
        until_s: float,
        nodes: Iterable[int],
        value: float = 0.0,
    ) -> None:
        if self._has_seeded_faults:
            raise TypeError(
                "faults cannot be added after faults_by_seed, which sets the whole plan"
            )
        if not 0 < at_s < until_s <= FAULTS_END_AT_S:
            raise TypeError(f"a fault needs 0 < at_s < until_s <= {FAULTS_END_AT_S:g}")
        hosts = tuple(HOST_NAMES[node] for node in nodes)
        all_faults = (*self.plan.faults, Fault(at_s, until_s, kind, hosts, value))
        ordered = tuple(sorted(all_faults, key=lambda fault: fault.at_s))
        self.plan = replace(self.plan, faults=ordered)

    # -- the run

    def run(self) -> SimulationResult:
        """Run the simulation with the scheduled faults, and return the
        SimulationResult.

        Raises SimulationFailed if a property is violated, such as agreement,
        durability, exactly-once inclusion or liveness after the faults end.
        """
        self.outcome = simulate(self.plan)
        if not self.outcome.verdict.is_clean:
            raise SimulationFailed(f"{self.title}\n{self.describe()}")
        return self.outcome

    @property
    def title(self) -> str:
        """The simulation's name in test reports."""
        return f"simulation of {self.plan.validator_count} validators, seed={self.seed}"

    def describe(self) -> str:
        """Return a report of the scheduled faults and any violations found.

        After `faults_by_seed`, it includes a command that reproduces the run.
        """
        lines = [f"  {line}" for line in self.plan.fault_descriptions()] or [
            "  no faults"
        ]
        if self.outcome is not None:
            lines.append(
                f"height {self.outcome.height}, log {self.outcome.event_log_digest}"
            )
            lines += [f"! {finding}" for finding in self.outcome.verdict.findings]
        if self._has_seeded_faults:
            replay_command = (
                f"chandlery simulate --seed {self.seed} "
                f"--size {self.plan.validator_count}"
            )
            lines.append(f"again: {replay_command} --shrink")
        return "\n".join(lines)
