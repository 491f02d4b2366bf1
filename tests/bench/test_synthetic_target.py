"""End-to-end tests of the harness against a synthetic target with known behaviour.

They use real processes, sockets and kill -9. The ground truth is the target's own log,
which the harness never reads.
"""

import json
import math
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from chandlery.bench.analysis.trial import TrialResult, analyse_trial
from chandlery.bench.results.descriptor import TargetDescriptor
from chandlery.bench.results.history import RawTrial, read_trial
from chandlery.bench.results.samples import OperationRecord
from chandlery.bench.running import target_runner
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.running.trial import TrialPlan, run_trial
from chandlery.bench.targets.launch import Launcher, RunningTarget
from chandlery.bench.targets.synthetic_target import SyntheticSettings
from chandlery.bench.workload.reading import parse_scenario
from chandlery.bench.workload.scenario import Scenario, derive_scenario_for_trial
from tests.bench.made_run import QUICK
from tests.bench.test_cli import bench

SESSIONS = """
[[session]]
name = "buyer"
weight = 1
steps = ["place_order"]
"""


FAULT = """
[[fault]]
kind = "kill"
roles = ["server"]
duration_s = 3

"""

# With these settings, a client gives up only after injected errors use up its attempts.
PATIENT = {
    "patience_ms": "30000",
    "attempt_timeout_ms": "15000",
    "attempts_max": "4",
    "backoff_ms": "100",
}
PAUSE_MS = 10


def scenario(changes: dict[str, str], faults: bool) -> Scenario:
    """Return the quick scenario with only purchases, no think time, and
    these changes.
    """
    text = QUICK
    head, rest = text.split("[[session]]", 1)
    tail = rest[rest.index("[objective]") :]
    lines = (head + SESSIONS + (FAULT if faults else "") + tail).splitlines()
    for index, line in enumerate(lines):
        name = line.split(" = ")[0]
        if name in changes:
            lines[index] = f"{name} = {changes[name]}"
    whole = parse_scenario("\n".join(lines), "truth.toml")
    return derive_scenario_for_trial(whole, "synthetic", None, with_fault=faults)


async def measure(
    plan: Scenario, truth: SyntheticSettings, folder: Path, is_probe: bool = False
) -> list[dict[str, Any]]:
    """Run one trial against the synthetic target and return the target's own log."""
    launcher = Launcher(
        "synthetic", folder, synthetic_settings=json.dumps(vars_of(truth))
    )
    try:
        running = await launcher.start()
        trial = TrialPlan(plan, 11, running, folder, lambda text: None)
        await run_trial(replace(trial, is_sweep_probe=is_probe))
        log = (running.folder / "truth.jsonl").read_text().splitlines()
        return [json.loads(line) for line in log]
    finally:
        await launcher.stop()


def vars_of(truth: SyntheticSettings) -> dict[str, Any]:
    return {name: getattr(truth, name) for name in SyntheticSettings.__slots__}


def result_of(folder: Path, plan: Scenario) -> TrialResult:
    return analyse_trial(read_trial(folder), plan, 1)


def pauses_ns(raw: RawTrial, log: list[dict[str, Any]]) -> list[tuple[float, float]]:
    """Return the intervals in which the generator or the target detected its
    own stall.
    """
    found: list[tuple[float, float]] = []
    for sample in raw.generator_lag_samples:
        # The end of the generator's stall is known only to the second.
        if (longest_us := max(sample["lags_us"], default=0)) >= PAUSE_MS * 1000:
            second_ns = int(sample["second"]) * 1e9
            found.append((second_ns - longest_us * 1000, second_ns + 1e9))
    for line in log:
        if "kind" in line and line["waited_ms"] - line["delay_ms"] >= PAUSE_MS:
            at_ns = line["at"] - raw.metadata["started_ns"]
            due_ns = at_ns + line["delay_ms"] * 1e6
            found.append((due_ns, at_ns + line["waited_ms"] * 1e6))
    return found


def is_held_up(
    order: OperationRecord, waited_ms: float, pauses: list[tuple[float, float]]
) -> bool:
    """Return whether a stall made the order slower than the target recorded."""
    return order.latency_ns / 1e6 > 1.02 * waited_ms and any(
        from_ns < order.final_ns and order.intended_ns < to_ns
        for from_ns, to_ns in pauses
    )


@pytest.fixture(scope="module")
def outage(tmp_path_factory: pytest.TempPathFactory) -> SimpleNamespace:
    """Run a trial with injected latencies of about a second, a kill and a restart."""
    folder = tmp_path_factory.mktemp("outage")
    # The guard phase lets the last orders of the baseline end before the fault.
    changes = {
        "sessions_per_s": "120",
        "warmup_s": "1",
        "baseline_s": "10",
        "guard_s": "3",
        "after_fault_s": "20",  # A busy machine restarts the server slowly.
        "duration_s": "2.1",
        # Long backoffs and timeouts prevent a retry storm, and keep clients from giving
        # up during the backlog. Either would lengthen the injected outage.
        "backoff_ms": "3000",
        "patience_ms": "30000",
        "attempt_timeout_ms": "15000",
    }
    plan = scenario(changes, faults=True)
    truth = SyntheticSettings(latency_median_ms=1000.0, latency_sigma=0.25)
    log = run_event_loop(measure(plan, truth, folder))
    raw = read_trial(folder)
    return SimpleNamespace(
        log=log,
        raw=raw,
        result=result_of(folder, plan),
        orders=[record for record in raw.records if 1e9 <= record.intended_ns < 11e9],
        waited_ms={e["reference"]: e["waited_ms"] for e in log if "kind" in e},
    )


def assert_quantiles(result: TrialResult, true_ms: Iterable[float], rel: float) -> None:
    ordered = sorted(true_ms)
    measured = result.operations["place_order"].latency.quantiles_ms
    for quantile in (0.5, 0.9, 0.95, 0.99):
        expected_ms = ordered[math.ceil(quantile * len(ordered)) - 1]
        assert measured[quantile] == pytest.approx(expected_ms, rel=rel), quantile


def test_latency_samples_include_injected_delays_and_match_reported_quantiles(
    outage,
) -> None:
    """Both processes read one monotonic clock, so the order of events is exact."""
    started_ns = outage.raw.metadata["started_ns"]
    began_ns = {e["reference"]: e["at"] - started_ns for e in outage.log if "kind" in e}
    clean = [o for o in outage.orders if o.outcome == "ok" and len(o.attempts) == 1]
    assert clean
    for order in clean:
        ended_ns = began_ns[order.reference] + outage.waited_ms[order.reference] * 1e6
        assert order.intended_ns < began_ns[order.reference] < ended_ns < order.final_ns
    latencies_ms = (order.latency_ns / 1e6 for order in outage.orders)
    assert_quantiles(outage.result, latencies_ms, rel=0.01)  # Histograms round.


@pytest.mark.long
def test_harness_adds_little_overhead_to_the_injected_latencies(outage) -> None:
    """This is a measurement of the harness's overhead; it needs an idle machine."""
    waited_ms, pauses = outage.waited_ms, pauses_ns(outage.raw, outage.log)
    # The target's log does not include stalls while a message is in transit.
    held_ms = {
        order.reference: order.latency_ns / 1e6
        for order in outage.orders
        if is_held_up(order, waited_ms[order.reference], pauses)
    }
    assert len(held_ms) < len(outage.orders) / 2
    true_ms = waited_ms | held_ms
    assert_quantiles(outage.result, (true_ms[o.reference] for o in outage.orders), 0.02)

    # A 2 % tolerance would hide a constant error, so check the fastest order too.
    added_ms = [
        record.latency_ns / 1e6 - waited_ms[record.reference]
        for record in outage.raw.records
        if record.outcome == "ok" and len(record.attempts) == 1
    ]
    assert 0 < min(added_ms) < 6, min(added_ms)


def test_measured_recovery_time_matches_when_the_target_resumed_serving(outage) -> None:
    log, raw, result = outage.log, outage.raw, outage.result
    (course,) = result.faults
    assert course.injected_at_s is not None
    assert course.recovery_times is not None
    serving = [line["at"] for line in log if line.get("serving")]
    assert len(serving) == 2, "the server was started twice"
    assert course.recovery_times.availability_rto_s is not None
    back_s = course.injected_at_s + course.recovery_times.availability_rto_s
    # The target started listening between its first log line and its first order.
    taken = min(line["at"] for line in log if line.get("at", 0) > serving[1])
    earliest_s, latest_s = (
        (at_ns - raw.metadata["started_ns"]) / 1e9 for at_ns in (serving[1], taken)
    )
    # A window in which the generator was stalled does not count as served.
    for window in course.recovery_times.windows:
        if not window.request_count and window.start_s < back_s:
            latest_s = max(latest_s, window.start_s)
    within_s = course.recovery_times.resolution_s + 0.1
    assert earliest_s - within_s <= back_s <= latest_s + within_s
    assert course.failed_request_count > 0
    assert result.passes_all_checks, [
        check for check in result.correctness_checks if not check.passed
    ]


def test_load_sweep_step_stops_early_when_latency_far_exceeds_the_slo(
    tmp_path: Path,
) -> None:
    changes = {
        "sessions_per_s": "50",
        "warmup_s": "0",
        "baseline_s": "150",
        "guard_s": "0",
        "after_fault_s": "0",
        "order_latency_ms": "100",
        "order_quantile": "0.99",
    }
    truth = SyntheticSettings(latency_median_ms=300.0)
    plan = scenario(changes, faults=False)
    run_event_loop(measure(plan, truth, tmp_path, is_probe=True))
    raw = read_trial(tmp_path)
    assert 0 < raw.metadata["given_up_s"] < plan.phases.load_duration_s
    assert raw.component_samples[-1]["at_ns"] < plan.phases.load_duration_s * 1e9


def test_faults_are_skipped_for_a_target_without_a_control_socket(
    tmp_path: Path,
) -> None:
    changes = {
        "sessions_per_s": "20",
        "warmup_s": "0",
        "baseline_s": "1",
        "guard_s": "0",
        "after_fault_s": "1",
        "duration_s": "0.2",
    }
    plan = scenario(changes, faults=True)

    async def by_url_alone() -> None:
        launcher = Launcher("synthetic", tmp_path)
        try:
            running = await launcher.start()
            known = running.descriptor
            bare = TargetDescriptor(
                known.world,
                known.rung,
                known.endpoints,
                None,
                (),
                (),
                None,
                known.durability,
                {},
            )
            alone = RunningTarget("bare", bare, running.folder)
            await run_trial(TrialPlan(plan, 3, alone, tmp_path, lambda text: None))
        finally:
            await launcher.stop()

    run_event_loop(by_url_alone())
    result = result_of(tmp_path, plan)
    (course,) = result.faults
    assert "control socket" in course.not_injected_reason
    assert course.recovery_times is None
    assert result.resource_usage is None
    assert result.passes_all_checks


PLANTED = """
targets = ["synthetic"]
customers = 20
patience_ms = 30000
phases = { warmup_s = 0.5, baseline_s = 4, guard_s = 1, after_fault_s = 34 }
arrivals = { sessions_per_s = 10 }
session = [{ name = "buyer", weight = 1, steps = ["place_order"] }]
retry = { attempts_max = 1000, attempt_timeout_ms = 30000 }
objective = { order_quantile = 0.9 }
validity = { lag_p99_ms = 10000, generator_cpu_share = 1 }
fault = [{kind = "pause", duration_s = 3}, {kind = "kill", at_s = 20, duration_s = 2}]

[knee]
start_sessions_per_s = 25
rounds = 1
steps = [0.6]
server_cores = 0
warmup_s = 1
measured_s = 4
"""


@pytest.mark.long
def test_report_matches_the_capacity_latency_and_outages_of_a_simulated_target(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This measures real time, so it needs an idle machine."""
    truth = SyntheticSettings(
        latency_median_ms=200.0, latency_sigma=0.01, orders_per_s_max=50
    )
    monkeypatch.setattr(
        target_runner,
        "make_launcher",
        lambda spec, folder, *_: Launcher(
            spec.text, folder, json.dumps(vars_of(truth))
        ),
    )
    (path := tmp_path / "planted.toml").write_text(PLANTED)
    ran = bench("run", str(path), "--out", str(tmp_path), "--json")
    assert ran.returncode == 0, ran.stderr
    (target,) = json.loads(ran.stdout)["targets"]
    fast, within_slo = target["throughput"]
    assert fast["orders_per_s"] is None, "no order takes less than 100 ms"
    assert 20 < within_slo["orders_per_s"] <= 50
    assert target["peak"]["orders_per_s"] == pytest.approx(50, rel=0.1)
    p50 = target["medians"]["declared"]["order_latency_ms_p50"]["median"]
    assert p50 == pytest.approx(200, rel=0.15)
    pause, kill = target["outages"]
    assert 3 <= pause["outage_s"] < 5
    restarted = target["trials"][0]["faults"][1]
    down_s = restarted["running_s"] - restarted["asked_s"]
    assert kill["outage_s"] == pytest.approx(down_s + 1, abs=1.5)
    assert (pause["orders_lost"], kill["orders_lost"]) == (0, 0)
