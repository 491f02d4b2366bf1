"""The shipped trials tell a setup that acknowledges too early from a sound one, in
every run. Each run has its own seed, and its setups run side by side to save time. No
shipped trial credits a target with a recovery that the operator has caused.
"""

import asyncio
from dataclasses import replace

import pytest

from chandlery.bench.analysis.failures.outcome import Grade, fault_outcome
from chandlery.bench.analysis.trial import analyse_trial
from chandlery.bench.faults.cgroups import why_no_cgroups
from chandlery.bench.faults.loop_disk import why_no_loop_disk
from chandlery.bench.running.planning import plan_fault_trials
from chandlery.bench.targets.spec import parse_targets
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.bench.workload.scenario import derive_scenario_for_trial
from tests.bench.faults.test_disasters import needs_loop_disk, run, with_setting

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(900)]
five_runs = pytest.mark.parametrize("seed", range(20271, 20276))


async def run_side_by_side(trial, seed, folder, broken, setting, sound):
    whole = load_scenario(find_scenario("disasters"))

    async def run_one(label, target, *plant):
        scenario = derive_scenario_for_trial(whole, target, None, True, trial)
        (folder / label).mkdir()
        return await run(target, scenario, folder / label, whole.backups, seed, *plant)

    outcomes = await asyncio.gather(
        run_one("broken", broken, with_setting(setting)),
        *(run_one(target, target) for target in sound),
        return_exceptions=True,  # Every target must be stopped.
    )
    for outcome in outcomes:
        if isinstance(outcome, BaseException):
            raise outcome
    print("lost:", [len(outcome.verdict.lost) for outcome in outcomes])
    assert outcomes[0].verdict.lost
    assert not any(outcome.failed_checks for outcome in outcomes[1:])
    return outcomes


@five_runs
async def test_lost_disk_exposes_local_commits_only(seed, tmp_path):
    outcomes = await run_side_by_side(
        "one disk is lost",
        seed,
        tmp_path,
        broken="three-servers",
        setting="synchronous_commit = local",
        sound=("three-servers", "validators-4"),
    )
    assert all("was held back" in one.events["done"]["evidence"] for one in outcomes)


@needs_loop_disk
@five_runs
async def test_power_loss_exposes_asynchronous_commits_only(seed, tmp_path):
    await run_side_by_side(
        "all servers lose power",
        seed,
        tmp_path,
        broken="single",
        setting="synchronous_commit = off",
        sound=("single", "three-servers", "validators-4"),
    )


CHAINS = {"validators-4", "validators-4-proven"}
REPLICATED = {"three-servers", *CHAINS}
UNAIDED_TARGETS = {
    "one machine is lost": REPLICATED,
    "one disk is lost": REPLICATED,
    "one disk corrupts data": REPLICATED,
    "the leader is partitioned": REPLICATED,
    "one operator is dishonest": {"validators-4-proven"},
}
"""No target survives another fault, such as one that breaks its quorum."""
SCENARIOS = [load_scenario(find_scenario(name)) for name in ("choose", "disasters")]
SCENARIO_BY_TRIAL = {
    (trial.load_level.name, trial.target): whole
    for whole in reversed(SCENARIOS)
    for trial in plan_fault_trials(whole, parse_targets(whole.targets), whole.seed)
}
CASES = [
    (trial, target, operator)
    for operator in ("idles", "acts")
    for trial, target in SCENARIO_BY_TRIAL
    if operator == "idles" or trial not in SCENARIOS[0].fault_trial_names
]
"""`make test-compare` grades the default's faults with an operator who acts."""


@pytest.mark.parametrize(("trial", "target", "operator"), CASES)
async def test_unaided_recovery_is_the_same_if_the_operator_does_nothing(
    trial, target, operator, tmp_path
):
    whole = SCENARIO_BY_TRIAL[trial, target]
    scenario = derive_scenario_for_trial(whole, target, None, True, trial)
    phases, kind = scenario.phases, scenario.faults[0].kind
    reasons = {"partition": why_no_cgroups(), "power-loss": why_no_loop_disk()}
    if reason := reasons.get(kind):
        pytest.skip(reason)
    if operator == "idles":  # The load lasts as long as it may, and nobody steps in.
        longer = phases.with_after_fault_duration(
            phases.after_fault_s + phases.repair_s
        )
        scenario = replace(scenario, phases=longer)
    has_backup = not target.endswith("-nobackup")
    raw = (await run(target, scenario, tmp_path, has_backup, whole.seed)).trial
    outcome = fault_outcome(analyse_trial(raw, scenario, 1))
    print(outcome)
    is_unaided = outcome.grade <= Grade.RECOVERED
    assert is_unaided == (target in UNAIDED_TARGETS.get(trial, ()))

    def sells_until(end_s):
        sold_s = (
            r.final_ns / 1e9 for r in raw.records if r.order and r.outcome == "ok"
        )
        return any(end_s - 5 < at_s < end_s for at_s in sold_s)

    if operator == "idles":
        limit_s = phases.fault_at_s + phases.after_fault_s
        assert sells_until(limit_s) == sells_until(phases.load_duration_s)
        assert sells_until(limit_s) or not is_unaided
