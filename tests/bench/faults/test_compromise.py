"""The fault `compromise` under load, on real servers of both backends."""

import asyncio
import json
import signal
from dataclasses import dataclass
from typing import Any

import pytest

from chandlery.bench.analysis.audit.answers import false_answers
from chandlery.bench.analysis.audit.orders import OrderVerdict, check_orders
from chandlery.bench.analysis.trial import audit_trial
from chandlery.bench.results.history import RawTrial, read_trial
from chandlery.bench.running.session import SteadyLoadPlan, open_steady_load_session
from chandlery.bench.running.trial import TrialPlan, run_trial
from chandlery.bench.targets.launch import Launcher, RunningTarget
from chandlery.bench.targets.processes import find_chandlery_executable
from chandlery.bench.workload.reading import parse_scenario
from chandlery.bench.workload.shop import SHOP_WORKLOAD

pytestmark = pytest.mark.system

SCENARIO = """
name = "compromise"
summary = "A dishonest operator."
customers = 8
patience_ms = {patience_ms}
phases = {{ warmup_s = 0, baseline_s = 3, guard_s = 0, after_fault_s = {duration_s} }}
arrivals = {{ sessions_per_s = 5 }}
think = {{ mean_ms = 50, max_ms = 100 }}
session = [{{ name = "buyer", weight = 1, steps = ["place_order", "track"] }}]
fault = [{{ kind = "compromise", count = {count} }}]
"""


@dataclass
class Outcome:
    trial: RawTrial
    evidence: dict[str, Any]
    verdict: OrderVerdict

    @property
    def censored_orders(self):
        """The censored customer's orders that were sent during the fault."""
        began = next(e for e in self.trial.events if e["event"] == "done")
        return [
            record
            for record in self.trial.records
            if record.operation == "place_order"
            and record.customer == self.evidence["censored_customer"]
            and record.sent_ns > began["at_ns"]
        ]

    @property
    def stored_references(self):
        return {order.reference for order in self.trial.audit.orders}


async def measure(
    target, folder, count=1, duration_s=6, patience_ms=30_000, plant=lambda _: None
):
    text = SCENARIO.format(count=count, duration_s=duration_s, patience_ms=patience_ms)
    scenario = parse_scenario(text, "compromise.toml")
    launcher = Launcher(target, folder, faults={"compromise"})
    try:
        running = await launcher.start()
        plant(running)
        await run_trial(TrialPlan(scenario, 1, running, folder, lambda text: None))
    finally:
        await launcher.stop()
    trial = read_trial(folder)
    events = {event["event"]: event for event in trial.events}
    assert "evidence" in events, trial.events
    assert "not_recovered" not in events, trial.events
    assert trial.audit is not None, trial.metadata["audit_error"]
    verdict = check_orders(trial.records, trial.audit.orders)
    return Outcome(trial, events["evidence"], verdict)


@pytest.mark.long
@pytest.mark.parametrize("target", ["single", "redundant"])
async def test_a_database_operator_changes_misreports_and_drops_orders(
    target, tmp_path
):
    outcome = await measure(target, tmp_path)
    evidence, verdict = outcome.evidence, outcome.verdict
    assert len(verdict.altered) == evidence["change_attempts"] == 1
    assert len(verdict.lost) == evidence["dropped_orders"] > 0
    # An order that was in flight when the fault began can be dropped too.
    asked = next(e for e in outcome.trial.events if e["event"] == "asked")
    assert set(verdict.lost) <= {
        record.reference
        for record in outcome.trial.records
        if record.customer == evidence["censored_customer"]
        and record.final_ns > asked["at_ns"]
    }
    assert evidence["false_answers_sent"] > 0
    assert false_answers(outcome.trial.records)


@pytest.mark.long
async def test_verifying_clients_are_neither_fooled_nor_censored(tmp_path):
    outcome = await measure("validators-4-proven", tmp_path)
    for deed in ("false_answers_sent", "dropped_orders", "conflicting_messages"):
        assert outcome.evidence[deed] > 0, outcome.evidence
    assert outcome.evidence["change_attempts"] == 1
    assert outcome.evidence["conflicting_blocks"] == 0
    assert any(r.operation == "track" and r.amount for r in outcome.trial.records)
    assert not false_answers(outcome.trial.records)
    assert outcome.verdict.passes
    assert outcome.censored_orders
    assert {r.reference for r in outcome.censored_orders} <= outcome.stored_references
    # The fault lasts until the load has ended, so these arrived in spite of it.
    assert all(record.outcome == "ok" for record in outcome.censored_orders)


def skip_verification(running: RunningTarget) -> None:
    """Give the clients a gateway that passes on whatever its first node says."""
    path = running.folder / "gateway.json"
    url = running.descriptor.endpoints[0].url
    path.write_text(json.dumps(json.loads(path.read_text()) | {"url": url}))


@pytest.mark.long
async def test_a_gateway_that_skips_verification_is_fooled(tmp_path):
    outcome = await measure(
        "validators-4-proven", tmp_path, patience_ms=4_000, plant=skip_verification
    )
    assert outcome.trial.metadata["reads"] == "proof"
    assert false_answers(outcome.trial.records)
    assert not outcome.verdict.altered, "the honest validators keep the true orders"


@pytest.mark.long
async def test_clients_that_trust_one_node_are_fooled_but_no_order_changes(tmp_path):
    outcome = await measure("validators-4", tmp_path, duration_s=12, patience_ms=6_000)
    assert false_answers(outcome.trial.records)
    assert not outcome.verdict.altered
    assert set(outcome.verdict.lost) <= {r.reference for r in outcome.censored_orders}


@pytest.mark.long
async def test_two_dishonest_validators_of_four_fork_the_chain(tmp_path):
    outcome = await measure(
        "validators-4-proven", tmp_path, count=2, duration_s=20, patience_ms=4_000
    )
    verdict, checks = audit_trial(outcome.trial, SHOP_WORKLOAD)
    assert verdict.conflicting_block_count == 1
    passed = {check.name: check.passed for check in checks}
    assert passed["no conflicting blocks"] is False
    assert (
        sum("`chandlery recover" in e.get("steps", "") for e in outcome.trial.events)
        == 4
    )
    assert passed["all copies agree"], "the operator has repaired the other branch"
    assert "gateway" in outcome.trial.events[-3]["steps"]
    assert not false_answers(outcome.trial.records)


@pytest.mark.parametrize(
    ("target", "names"),
    [
        ("single", ["server"]),
        # The chain may stand still until the honest validators' bans have expired.
        pytest.param("validators-4", ["node2", "node3"], marks=pytest.mark.long),
    ],
)
async def test_the_command_leaves_an_honest_shop_even_after_ctrl_c(
    target, names, tmp_path
):
    plan = SteadyLoadPlan(target, tmp_path, 900, presigned_session_count=20)
    async with open_steady_load_session(plan, lambda text: None) as session:

        async def start_command(duration_s):
            return await asyncio.create_subprocess_exec(
                *find_chandlery_executable(),
                *["fault", session.running_target.folder, "compromise", *names],
                *["--duration", duration_s, "--json"],
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
            )

        async def wait_for_tracked_order():
            """Return the records of an order that is placed and tracked from now on."""
            first = len(session.records)
            began_ns = session.clock.now_ns()
            async with asyncio.timeout(120):
                while True:
                    await asyncio.sleep(0.1)
                    records = session.records[first:]
                    new = {
                        r.session for r in records if r.order and r.sent_ns > began_ns
                    }
                    records = [r for r in records if r.session in new]
                    if any(r.amount and not r.order for r in records):
                        return records

        await wait_for_tracked_order()
        interrupted = await start_command("600")
        assert b"dishonest" in await interrupted.stderr.readline()
        interrupted.send_signal(signal.SIGINT)
        await interrupted.communicate()
        assert not false_answers(await wait_for_tracked_order())

        command = await start_command("0" if target == "single" else "6")
        output, errors = await command.communicate()
        assert command.returncode == 0, errors
        assert "changed" in json.loads(output)["evidence"][0]
        assert not false_answers(await wait_for_tracked_order())
