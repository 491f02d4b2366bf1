"""Runs the loads of one target's load sweep: closed-loop rounds, then open-loop steps.

    sweep = TargetSweep(scenario, run_folder, "single", print)
    for round_number in (1, 2, 3):
        ...  # Start the target. Other targets may run between the rounds.
        await sweep.run_round(plan, round_number)

A round counts the peak throughput under each mix of sessions. The last round continues
with steps at fractions of the median peak. Every load has its own folder and its own
audit, so a resumed run continues with the first load that is missing.
"""

import hashlib
import json
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from statistics import median
from typing import Any

from chandlery.bench.analysis.run import read_sweep_loads
from chandlery.bench.analysis.throughput.peak import RATE_LIMIT_REASON, peak_of_rounds
from chandlery.bench.clients.interface import ProgressCallback
from chandlery.bench.errors import BenchError
from chandlery.bench.results.document import format_count, format_number
from chandlery.bench.results.folder import (
    SWEEP_PROBE_FOLDER_PREFIX,
    TRIAL_FILE,
    RunFolder,
    read_json,
)
from chandlery.bench.results.history import RawTrial, read_trial
from chandlery.bench.results.records import ClosedLoopMetadata, TrialMetadata
from chandlery.bench.running.saturation import reading_duration_s
from chandlery.bench.running.trial import TrialPlan, run_trial
from chandlery.bench.workload.scenario import (
    SWEEP_LOAD_LEVEL_NAME,
    Scenario,
    derive_scenario_for_closed_loop,
    derive_scenario_for_sweep_step,
)

SWEEP_SEED_OFFSET = 1_000_000
EXPECTED_LADDER_READINGS = 20
"""Typical duration of the ladder of client counts, as a multiple of one reading."""
EXPECTED_LOAD_OVERHEAD_S = 3.0
"""Typical time to prepare a load, to await its last responses and to audit it."""
EXPECTED_SATURATION_OVERHEAD_S = 5.0
"""Typical further time for the queues of a saturated target to fill and to drain."""
FIRST_PLAN_HEADROOM = 4
"""Sessions are planned before a load, so that they can be funded and signed. The first
round plans for this multiple of `knee.start_sessions_per_s`.
"""
PLAN_HEADROOM = 2
"""Later loads plan this multiple of the sessions that earlier ones turned out to need.
"""
PLANNING_ATTEMPTS = 6
REFERENCE_TASK_REPETITIONS = 15


def seed_for_sweep_probe(seed: int, number: int) -> int:
    """Return the random seed for load `number` of a sweep. Each load needs its own
    seed, or it would reuse the order references of earlier ones.
    """
    return seed + SWEEP_SEED_OFFSET + number


def expected_round_duration_s(scenario: Scenario, round_number: int) -> float:
    """Estimate the seconds of one target's round, without starting the target."""
    settings = scenario.knee
    assert settings is not None, "only a load sweep has rounds"
    load_s = settings.warmup_s + settings.measured_s + EXPECTED_LOAD_OVERHEAD_S
    readings = EXPECTED_LADDER_READINGS if round_number == 1 else 0
    ladder_s = readings * reading_duration_s(settings)
    step_s = load_s - settings.measured_s + (settings.step_s or settings.measured_s)
    step_count = len(settings.steps) if round_number == settings.rounds else 0
    peak_s = ladder_s + load_s + EXPECTED_SATURATION_OVERHEAD_S
    return len(scenario.mix_names) * peak_s + step_count * step_s


def measure_machine_speed() -> float:
    """Return how often this machine runs a fixed task per CPU second. Like the servers,
    the task interprets Python, encodes JSON and hashes. It takes a few milliseconds.
    """
    durations_s = []
    for _ in range(REFERENCE_TASK_REPETITIONS):
        began_s = time.thread_time()
        for number in range(1000):
            text = json.dumps({"id": number, "items": list(range(20))})
            hashlib.sha256(text.encode()).digest()
        durations_s.append(time.thread_time() - began_s)
    return 1 / max(median(durations_s), 1e-6)


class TargetSweep:
    """The load sweep of one target. `run_load` runs one load and stores its samples."""

    def __init__(
        self,
        scenario: Scenario,
        folder: RunFolder,
        target: str,
        show_result: ProgressCallback,
        run_load: Callable[[TrialPlan], Awaitable[None]] = run_trial,
    ) -> None:
        assert scenario.knee is not None, "the caller has checked for a load sweep"
        self._scenario = scenario
        self._settings = scenario.knee
        self._folder = folder
        self._target = target
        self._show_result = show_result
        self._run_load = run_load
        self._needed_sessions: dict[str, float] = {}
        self._most_used_sessions: dict[str, float] = {}
        self.loads = read_sweep_loads(folder, target, scenario)

    @property
    def pending_rounds(self) -> list[int]:
        """The numbers of the rounds that still have a load to run."""
        last = self._settings.rounds
        return [
            number
            for number in range(1, last + 1)
            if self._pending_mixes(number) or (number == last and self._pending_steps())
        ]

    def closed_loop_scenario(self, mix: str) -> Scenario:
        """Return the scenario of the next closed-loop load under a mix."""
        settings = self._settings
        if mix in self._needed_sessions:
            sessions = PLAN_HEADROOM * self._needed_sessions[mix]
        else:
            rate = FIRST_PLAN_HEADROOM * settings.start_sessions_per_s
            sessions = min(rate, settings.sessions_per_s_max) * self._first_load_s
        return derive_scenario_for_closed_loop(self._scenario.with_mix(mix), sessions)

    async def run_round(self, plan: TrialPlan, round_number: int) -> None:
        """Run the missing loads of a round on the running target of `plan`."""
        while mixes := self._pending_mixes(round_number):
            await self._count_peak(plan, mixes[0], round_number)
        while round_number == self._settings.rounds and self._pending_steps():
            fraction, rate = self._pending_steps()[0]
            scenario = derive_scenario_for_sweep_step(self._scenario, rate)
            await self._measure(
                replace(plan, scenario=scenario, is_sweep_probe=True),
                {"sessions_per_s": rate, "peak_fraction": fraction},
            )
            self._show_result(self.loads.probes[-1].outcome_text)

    @property
    def _first_load_s(self) -> float:
        fixed_s = self._settings.warmup_s + self._settings.measured_s
        # The lower half of the ladder uses few sessions.
        ladder_s = EXPECTED_LADDER_READINGS / 2 * reading_duration_s(self._settings)
        return fixed_s + ladder_s + EXPECTED_LOAD_OVERHEAD_S

    @property
    def _has_failed_audit(self) -> bool:
        """Whether further loads are pointless, as the target will get no figure."""
        return not all(audit.passes_all_checks for audit in self.loads.audits)

    def _pending_mixes(self, round_number: int) -> list[str]:
        if self._has_failed_audit:
            return []
        done = {r.mix for r in self.loads.rounds if r.round_number == round_number}
        return [mix for mix in self._scenario.mix_names if mix not in done]

    def _pending_steps(self) -> list[tuple[float, float]]:
        """Return the fraction and the sessions per second of each missing step."""
        settings = self._settings
        peak = peak_of_rounds(self.loads.rounds, settings.mix)
        if peak is None or not settings.steps or self._has_failed_audit:
            return []
        full_rate = peak.sessions_per_s
        if peak.lower_bound_reason == RATE_LIMIT_REASON:
            # The real peak is higher, so the steps go up to the limit itself.
            full_rate = settings.sessions_per_s_max / max(settings.steps)
        missing = Counter(settings.steps)
        missing.subtract(probe.peak_fraction or 0.0 for probe in self.loads.probes)
        return [
            (fraction, min(round(fraction * full_rate, 3), settings.sessions_per_s_max))
            for fraction in sorted(missing.elements())
        ]

    async def _count_peak(self, plan: TrialPlan, mix: str, round_number: int) -> None:
        """Run a closed loop. If its sessions run out, repeat it with more of them."""
        loop = self._latest_closed_loop(mix) or ClosedLoopMetadata(mix, round_number)
        for _ in range(PLANNING_ATTEMPTS):
            loop = ClosedLoopMetadata(
                mix,
                round_number,
                machine_speed=measure_machine_speed(),
                ladder=loop.ladder,
                counts=loop.counts,
            )
            scenario = self.closed_loop_scenario(mix)
            raw = await self._measure(
                replace(plan, scenario=scenario, closed_loop=loop), {}
            )
            loop = raw.typed_metadata.closed_loop or loop
            needed: float = raw.typed_metadata.load.sessions
            if loop.counted_period_s is None:
                lasted_s = max(raw.metadata["load"]["wall_s"], 1.0)
                needed *= max(PLAN_HEADROOM, self._first_load_s / lasted_s)
            else:
                # After one slow round, the next must not run out of sessions.
                needed = max(needed, self._most_used_sessions.get(mix, 0))
                self._most_used_sessions[mix] = needed
            self._needed_sessions[mix] = max(needed, loop.clients, 1)
            if self._has_failed_audit:
                return
            if loop.counted_period_s is not None:
                self._show_round()
                return
            self._show_result("the planned sessions ran out; repeating with more")
        raise BenchError(
            "the target used up all planned sessions; raise knee.start_sessions_per_s"
        )

    def _latest_closed_loop(self, mix: str) -> ClosedLoopMetadata | None:
        """Read the course of the latest round under a mix that had any throughput."""
        if (peak := peak_of_rounds(self.loads.rounds, mix)) is None:
            return None
        latest = [counted for counted in peak.rounds if counted.sessions_per_s][-1]
        folder = self._folder.sweep_probe_folder(self._target, latest.number)
        return TrialMetadata.from_json(read_json(folder / TRIAL_FILE)).closed_loop

    def _show_round(self) -> None:
        counted = self.loads.rounds[-1]
        unit = f"{self._scenario.workload.plural}/s"
        rate = format_number(counted.orders_per_s)
        text = f"{rate} {unit} with {format_count(counted.clients, 'client')}"
        if counted.invalid_reason:
            text = f"INVALID: {counted.invalid_reason}"
        self._show_result(f"{counted.mix}: {text}" if self._scenario.mixes else text)

    async def _measure(self, plan: TrialPlan, metadata: dict[str, Any]) -> RawTrial:
        """Run a load in a new folder, and add its result to `loads`."""
        folders = self._folder.numbered_folders(self._target, SWEEP_PROBE_FOLDER_PREFIX)
        number = folders[-1][0] + 1 if folders else 1
        metadata = {"load_name": SWEEP_LOAD_LEVEL_NAME, **metadata}
        plan = replace(
            plan,
            seed=seed_for_sweep_probe(plan.seed, number),
            folder=self._folder.sweep_probe_folder(self._target, number),
            metadata=metadata,
        )
        await self._run_load(plan)
        raw = read_trial(plan.folder)
        self.loads.add(raw, self._scenario, number)
        return raw
