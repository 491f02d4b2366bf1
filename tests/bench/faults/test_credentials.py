"""The faults `mistaken-write` and `stolen-credentials`, on real servers under load."""

import asyncio
import json
import subprocess
import urllib.request
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from textwrap import indent

import pytest

from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.analysis.trial import audit_trial
from chandlery.bench.errors import BenchError
from chandlery.bench.faults import credentials
from chandlery.bench.faults.equipment import FaultReport
from chandlery.bench.results.folder import RunFolder
from chandlery.bench.results.history import read_trial
from chandlery.bench.running.trial import TrialPlan, run_trial
from chandlery.bench.targets.launch import Launcher
from chandlery.bench.targets.processes import find_chandlery_executable
from chandlery.bench.targets.spec import parse_target
from chandlery.bench.workload.reading import parse_scenario

SCENARIO = """
name = "credentials"
summary = "Valid credentials do harm."
customers = 8
phases = {{ warmup_s = 0, baseline_s = 2, guard_s = 0, after_fault_s = {after_s} }}
arrivals = {{ sessions_per_s = 8 }}
think = {{ mean_ms = 50, max_ms = 100 }}
session = [{{ name = "buyer", weight = 1, steps = ["place_order", "track"] }}]
fault = [{{ kind = "{kind}", duration_s = 1 }}]
"""
SERVICE_SCENARIO = """
name = "mistake"
summary = "All tables of a user's service are emptied."
backups = true
customers = 8
phases = { warmup_s = 0, baseline_s = 3, guard_s = 0, after_fault_s = 4 }
arrivals = { sessions_per_s = 16 }
validity = { reruns_max = 0 }
fault = [{ kind = "mistaken-write", duration_s = 1 }]
"""
ROOT = Path(__file__).parents[3]
system, long = pytest.mark.system, pytest.mark.long


class Outcome:
    def __init__(self, folder, scenario, ledger):
        self.trial = read_trial(folder)
        self.ledger = ledger
        self.events = {event["event"]: event for event in self.trial.events}
        assert "running" in self.events, self.trial.events
        self.verdict, checks = audit_trial(self.trial, scenario.workload)
        self.failed_checks = {check.name for check in checks if check.passed is False}
        self.orders = [r for r in self.trial.records if r.order and r.outcome == "ok"]
        asked_ns = self.events["asked"]["at_ns"]
        self.earlier = {r.reference for r in self.orders if r.final_ns < asked_ns}
        assert self.earlier


def read_ledger(folder):
    if not (folder / "admin.json").exists():
        return None
    admin = json.loads((folder / "admin.json").read_text())
    headers = {"Authorization": f"Bearer {admin['token']}"}
    request = urllib.request.Request(f"{admin['urls'][0]}/admin/ledger", None, headers)
    with urllib.request.urlopen(request) as response:
        return json.load(response)


async def measure(target, kind, folder, after_s=4):
    scenario = parse_scenario(SCENARIO.format(kind=kind, after_s=after_s), "test.toml")
    spec = replace(parse_target(target), has_backup=False)
    launcher = Launcher(spec, folder, faults={kind})
    try:
        running = await launcher.start()
        await run_trial(TrialPlan(scenario, 1, running, folder, lambda text: None))
        ledger = await asyncio.to_thread(read_ledger, running.folder)
    finally:
        await launcher.stop()
    return Outcome(folder, scenario, ledger)


@system
@long
async def test_a_mistaken_delete_without_a_backup_loses_all_earlier_orders(tmp_path):
    outcome = await measure("single", "mistaken-write", tmp_path)
    verdict = outcome.verdict
    assert outcome.earlier <= set(verdict.lost)
    payments = [r.amount for r in outcome.orders if r.reference in verdict.lost]
    assert verdict.money_lost == pytest.approx(sum(payments))
    assert "operator" not in outcome.events


@system
@long
def test_only_a_backup_brings_back_the_tables_of_a_users_service(tmp_path):
    (tmp_path / "mistake.toml").write_text(SERVICE_SCENARIO)
    options = ["--workload", ROOT / "examples/tokens/workload.py"]
    options += ["--scenario", "mistake.toml"]
    options += ["--target", "single", "--target", "single-nobackup"]
    command = [*find_chandlery_executable(), "compare", *options]
    subprocess.run(command, cwd=tmp_path, check=False)
    run = analyse_run(RunFolder.open(tmp_path / "runs/latest"))
    restored, emptied = (target.trials[0] for target in run.targets)
    assert restored.faults[0].operator_steps.startswith("restored")
    assert restored.order_verdict.stored_count > 0
    assert not restored.order_verdict.lost, "the service took no write without accounts"
    assert len(emptied.order_verdict.lost) == emptied.order_verdict.acknowledged_count
    assert emptied.order_verdict.lost


@long
@system
@pytest.mark.parametrize("target", ["single", "redundant"])
async def test_an_administrator_takes_a_stolen_shop_back_but_not_the_money(
    target, tmp_path
):
    outcome = await measure(target, "stolen-credentials", tmp_path)
    earlier = sum(r.amount for r in outcome.orders if r.reference in outcome.earlier)
    assert earlier <= outcome.verdict.money_lost <= outcome.verdict.money_paid
    assert outcome.failed_checks == {"no money stolen"}
    assert not outcome.verdict.is_shop_taken_over
    assert "SQL" in outcome.events["operator"]["steps"]
    assert outcome.ledger["conserved"]


@system
@long
async def test_a_stolen_contract_stays_with_the_thief(tmp_path):
    outcome = await measure("validators-4", "stolen-credentials", tmp_path)
    verdict = outcome.verdict
    assert outcome.earlier <= set(verdict.altered)
    payments = [r.amount for r in outcome.orders if r.reference in verdict.altered]
    assert verdict.money_lost == pytest.approx(sum(payments))
    assert outcome.failed_checks == {"no money stolen", "no order altered"}
    assert verdict.is_shop_taken_over
    assert "operator" not in outcome.events


class OwnerOfFailingShop:
    """Robs one order, and then gets no response."""

    is_taken_over = False

    async def new_paid_orders(self):
        if self.is_taken_over:
            raise BenchError("no response")
        return [1]

    async def take_over(self):
        self.is_taken_over = True

    async def apply_steps(self, steps, ids):
        pass

    async def withdraw(self):
        return 2**70


async def test_a_theft_has_final_evidence_even_if_the_shop_then_fails(monkeypatch):
    owner, report = nullcontext(OwnerOfFailingShop()), FaultReport()
    monkeypatch.setattr(credentials, "owner_of", lambda folder: owner)
    with pytest.raises(BenchError, match="no response"):
        async with credentials.stolen_credentials(Path(), report):
            report.evidence.clear()
    assert report.evidence == ["the thief keeps the shop"]
    assert report.counts == {"is_shop_taken_over": 1, "money_stolen": str(2**70)}


def test_the_manual_gives_the_sql_that_the_benchmark_runs():
    manual = (ROOT / "docs/attacks.md").read_text()
    assert indent(credentials.EVICT_THIEF_SQL, "    ") in manual
