"""Disk loss, power loss and corruption under load, on real servers of both backends."""

import re
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace

import pytest

from chandlery.bench.analysis.audit.orders import OrderVerdict, run_correctness_checks
from chandlery.bench.analysis.costs.resources import baseline_resource_usage
from chandlery.bench.clients.superuser import database_addresses, superuser_session
from chandlery.bench.faults.devices import compile_preload_library
from chandlery.bench.faults.loop_disk import why_no_loop_disk
from chandlery.bench.results.history import RawTrial, read_trial
from chandlery.bench.running.preload import preload_orders
from chandlery.bench.running.trial import TrialPlan, run_trial
from chandlery.bench.targets.launch import Launcher
from chandlery.bench.targets.spec import parse_target
from chandlery.bench.workload.reading import (
    find_scenario,
    load_scenario,
    parse_scenario,
)

pytestmark = pytest.mark.system
long = pytest.mark.long
needs_loop_disk = pytest.mark.skipif(
    why_no_loop_disk() is not None, reason=str(why_no_loop_disk())
)

SCENARIO = """
name = "disaster"
summary = "One disaster."
customers = 20
patience_ms = 3000
phases = {{ warmup_s = 0, baseline_s = {before_s}, guard_s = 0, after_fault_s = {after_s} }}
arrivals = {{ sessions_per_s = {rate} }}
think = {{ mean_ms = 50, max_ms = 100 }}
session = [{{ name = "buyer", weight = 1, steps = ["place_order", "track"] }}]
fault = [{{ kind = "{kind}", duration_s = 0.1, {settings} }}]
"""  # noqa: E501
OUTLASTING_LOAD = {"after_s": 8}
"""Orders must still arrive when the fault strikes, which a busy machine delays."""


@dataclass
class Outcome:
    trial: RawTrial
    events: dict
    verdict: OrderVerdict
    failed_checks: list[str]

    @property
    def earlier_orders(self):
        """The references of the orders that were acknowledged before the fault."""
        return {
            record.reference
            for record in self.trial.records
            if (record.operation, record.outcome) == ("place_order", "ok")
            and record.final_ns < self.events["asked"]["at_ns"]
        }

    @property
    def steps(self):
        """The operator's steps, besides starting the servers that the fault hit."""
        steps = (event.get("steps", "") for event in self.trial.events)
        return "; ".join(s for s in steps if s and not s.endswith(" again"))


@asynccontextmanager
async def plant_nothing(running):
    yield


async def measure(
    target,
    kind,
    folder,
    settings="count = 1",
    plant=plant_nothing,
    backup=False,
    **load,
):
    load = {"before_s": 2, "after_s": 1, "rate": 10} | load
    text = SCENARIO.format(kind=kind, settings=settings, **load)
    return await run(target, parse_scenario(text, "x.toml"), folder, backup, 1, plant)


async def run(target, scenario, folder, backup, seed, plant=plant_nothing):
    spec = replace(parse_target(target), has_backup=backup)
    launcher = Launcher(spec, folder, faults={scenario.faults[0].kind})
    try:
        running = await launcher.start()
        async with plant(running):
            plan = TrialPlan(scenario, seed, running, folder, print)
            await run_trial(plan)
    finally:
        await launcher.stop()
    assert not running.folder.exists()
    trial = read_trial(folder)
    events = {event["event"]: event for event in trial.events}
    print(*trial.events, sep="\n")
    assert events.keys().isdisjoint({"not_run", "not_recovered"}), trial.events
    assert trial.audit is not None, trial.metadata["audit_error"]
    verdict, checks = run_correctness_checks(trial.records, trial.audit)
    failed = [check for check in checks if check.passed is False]
    outcome = Outcome(trial, events, verdict, failed)
    assert outcome.earlier_orders
    return outcome


def with_setting(setting):
    """Return a plant that changes a setting on every database server."""

    @asynccontextmanager
    async def plant(running):
        for address in database_addresses(running.folder):
            async with superuser_session(running.folder, [address]) as database:
                await database.execute(f"ALTER SYSTEM SET {setting}")
                await database.execute("SELECT pg_reload_conf()")
        yield

    return plant


# Power loss


@needs_loop_disk
@pytest.mark.parametrize(
    "target",
    [
        "single",
        *(
            pytest.param(name, marks=long)
            for name in ("redundant", "validators-1", "validators-4")
        ),
    ],
)
async def test_power_loss_of_all_servers_loses_no_acknowledged_order(target, tmp_path):
    outcome = await measure(target, "power-loss", tmp_path, "count = 'all'")
    assert not outcome.failed_checks
    assert not outcome.steps
    assert "marker" in outcome.events["done"]["evidence"]
    if target.startswith("validators"):
        assert (tmp_path / "node1.log").read_text()


@needs_loop_disk
@pytest.mark.parametrize(
    "setting", ["synchronous_commit", pytest.param("fsync", marks=long)]
)
async def test_postgresql_that_flushes_late_loses_orders_in_a_power_loss(
    setting, tmp_path
):
    plant = with_setting(f"{setting} = off")
    outcome = await measure(
        "single", "power-loss", tmp_path, plant=plant, backup=True, **OUTLASTING_LOAD
    )
    assert outcome.verdict.lost


SKIP_FLUSH_SOURCE = """
#include <sys/syscall.h>
#include <unistd.h>
static int flush(long call, int fd) {
    return access("FLAG", F_OK) == 0 ? 0 : syscall(call, fd);
}
int fsync(int fd) { return flush(SYS_fsync, fd); }
int fdatasync(int fd) { return flush(SYS_fdatasync, fd); }
"""


@needs_loop_disk
@pytest.mark.needs("cc")
@pytest.mark.parametrize(
    "target", ["validators-1", pytest.param("validators-4", marks=long)]
)
async def test_node_that_skips_its_flush_loses_orders_in_a_power_loss(
    target, tmp_path, monkeypatch
):
    source, flag = tmp_path / "skip_flush.c", tmp_path / "skip"
    source.write_text(SKIP_FLUSH_SOURCE.replace("FLAG", str(flag)))
    monkeypatch.setenv("LD_PRELOAD", str(compile_preload_library(source, tmp_path)))
    monkeypatch.setattr("chandlery.bench.clients.nodes.CATCH_UP_TIMEOUT_S", 3)

    @asynccontextmanager
    async def skip_flushes(running):
        flag.touch()  # The shop's deployment is on disk by now.
        yield

    outcome = await measure(
        target, "power-loss", tmp_path, "count = 'all'", plant=skip_flushes
    )
    assert outcome.earlier_orders & set(outcome.verdict.lost)


# Disk loss


@pytest.mark.long
async def test_single_server_without_its_disk_loses_every_earlier_order(tmp_path):
    @asynccontextmanager
    async def sell_before_the_trial(running):
        scenario = replace(load_scenario(find_scenario("quick")), past_orders=5)
        await preload_orders(running, scenario, print)
        yield

    outcome = await measure(
        "single", "disk-loss", tmp_path, plant=sell_before_the_trial
    )
    assert outcome.earlier_orders <= set(outcome.verdict.lost)
    assert "empty database" in outcome.steps
    assert [c.name for c in outcome.failed_checks] == ["no acknowledged order lost"]


@long
@pytest.mark.parametrize("target", ["validators-1", "validators-4"])
async def test_chain_without_any_disk_loses_every_earlier_order(
    target, tmp_path, monkeypatch
):
    monkeypatch.setattr("chandlery.bench.clients.nodes.CATCH_UP_TIMEOUT_S", 3)
    outcome = await measure(target, "disk-loss", tmp_path, "count = 'all'")
    assert outcome.earlier_orders <= set(outcome.verdict.lost)
    assert "genesis" in outcome.steps


@long
@pytest.mark.parametrize(
    ("target", "count"), [("single", "1"), ("replicated-detect-5s", "'all'")]
)
async def test_customers_buy_again_from_a_shop_that_started_anew(
    target, count, tmp_path
):
    settings = f"count = {count}"
    outcome = await measure(target, "disk-loss", tmp_path, settings, after_s=45, rate=3)
    verdict = outcome.verdict
    assert outcome.earlier_orders <= set(verdict.lost)
    assert verdict.stored_count > 0
    assert verdict.altered + verdict.unexpected + verdict.duplicated == ()


@long
@pytest.mark.parametrize(
    ("target", "count", "step"),
    [
        ("replicated-detect-5s", 1, ""),
        ("validators-4", 1, "join --key"),
        ("validators-4", 2, "recover --above"),
    ],
)
async def test_replicas_refill_a_lost_disk(target, count, step, tmp_path):
    outcome = await measure(target, "disk-loss", tmp_path, f"count = {count}")
    assert not outcome.failed_checks
    assert step in outcome.steps
    assert bool(step) == bool(outcome.steps)


@long
async def test_primary_and_a_standby_lose_the_orders_that_only_they_have(tmp_path):
    outcome = await measure("replicated-detect-5s", "disk-loss", tmp_path, "count = 2")
    assert "may-lead" in outcome.steps
    assert set(outcome.verdict.lost) - outcome.earlier_orders


@long
async def test_second_lost_disk_of_a_single_server_is_that_of_its_backup(tmp_path):
    outcome = await measure("single", "disk-loss", tmp_path, "count = 2", backup=True)
    assert outcome.earlier_orders <= set(outcome.verdict.lost)
    assert "empty database" in outcome.steps


# Backups


@long
@pytest.mark.parametrize(
    ("target", "kind", "settings"),
    [
        ("single", "disk-loss", "count = 1"),
        ("single", "corruption", "count = 1"),
        ("replicated-detect-5s", "disk-loss", "count = 'all'"),
        ("validators-4", "disk-loss", "count = 1"),
        ("validators-4", "disk-loss", "count = 2"),
    ],
)
async def test_operator_restores_earlier_orders_from_the_backup(
    target, kind, settings, tmp_path
):
    # The kernel counts CPU time in ticks of 10 ms. The backup needs seconds for each.
    outcome = await measure(target, kind, tmp_path, settings, backup=True, before_s=20)
    assert outcome.steps.startswith("restored")
    assert not outcome.earlier_orders & set(outcome.verdict.lost)
    usage = baseline_resource_usage(outcome.trial)
    (backup,) = (one for one in usage.components if one.role == "backup")
    assert backup.cpu_s > 0


# Corruption

MANY_ORDERS = {"before_s": 5, "rate": 40}


async def test_single_server_refuses_damaged_orders_and_then_lacks_them(tmp_path):
    outcome = await measure("single", "corruption", tmp_path, before_s=3)
    flips = int(re.search(r"(\d+) orders", outcome.events["done"]["evidence"])[1])
    assert f"{flips} with an error" in outcome.events["done"]["evidence"]
    assert len(outcome.verdict.lost) == flips > 0
    assert set(outcome.verdict.lost) <= outcome.earlier_orders
    assert "ignoring the checksums" in outcome.steps


@long
@pytest.mark.parametrize("role", ["primary", "standby"])
async def test_damaged_database_node_is_cloned_again(role, tmp_path):
    settings = f"roles = ['{role}']"
    outcome = await measure(
        "replicated", "corruption", tmp_path, settings, **MANY_ORDERS
    )
    assert "0 altered" in outcome.events["done"]["evidence"]
    log = (tmp_path / f"{outcome.events['done']['component']}.log").read_text()
    assert ("switching over" in log) == (role == "primary")
    assert not outcome.steps
    assert not outcome.failed_checks


@long
async def test_validator_with_damaged_orders_serves_none_of_them_altered(tmp_path):
    outcome = await measure("validators-4", "corruption", tmp_path)
    assert "the buyer in state/" in outcome.events["done"]["evidence"]
    assert outcome.events["done"]["altered_reads"] == 0
    assert not outcome.failed_checks
    assert not outcome.steps, "the node repairs itself"
