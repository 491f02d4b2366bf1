"""The shipped trials tell a setup that acknowledges too early from a sound one, in
every run. Each run has its own seed, and its setups run side by side to save time.
"""

import asyncio

import pytest

from chandlery.bench.faults.cgroups import why_no_cgroups
from chandlery.bench.workload.reading import load_scenario
from chandlery.bench.workload.scenario import derive_scenario_for_trial
from chandlery.bench.workload.settings import SHIPPED_SCENARIOS_DIR
from tests.bench.faults.test_disasters import needs_loop_disk, run, with_setting

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(900)]
five_runs = pytest.mark.parametrize("seed", range(20271, 20276))


async def run_side_by_side(trial, seed, folder, broken, setting, sound):
    whole = load_scenario(SHIPPED_SCENARIOS_DIR / "disasters.toml")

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
        broken="redundant",
        setting="synchronous_commit = local",
        sound=("redundant", "validators-4"),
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
        sound=("single", "redundant", "validators-4"),
    )


@pytest.mark.skipif(why_no_cgroups() is not None, reason=str(why_no_cgroups()))
@pytest.mark.parametrize("target", ["single", "redundant", "validators-4"])
async def test_only_replicas_sell_while_the_leader_is_partitioned(target, tmp_path):
    whole = load_scenario(SHIPPED_SCENARIOS_DIR / "disasters.toml")
    trial = "the leader is partitioned"
    scenario = derive_scenario_for_trial(whole, target, None, True, trial)
    outcome = await run(target, scenario, tmp_path, whole.backups, whole.seed)
    begin_ns = outcome.events["done"]["at_ns"]
    end_ns = scenario.phases.load_duration_s * 1e9
    orders = [r for r in outcome.trial.records if r.order and r.outcome == "ok"]
    sold = [r for r in orders if begin_ns < r.sent_ns and r.final_ns < end_ns]
    assert bool(sold) == (target != "single")
    assert any(a.outcome != "ok" for r in outcome.trial.records for a in r.attempts)
    assert not outcome.failed_checks
