"""Tests that a scenario's link faults are started, ended and recorded, or reported as
skipped.
"""

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from chandlery.bench.analysis.audit.orders import check_orders
from chandlery.bench.clients.interface import AttemptResult, Operation
from chandlery.bench.faults.cgroups import why_no_cgroups
from chandlery.bench.faults.devices import why_no_preload_library
from chandlery.bench.results.history import read_audit, read_history, read_trial
from chandlery.bench.results.samples import RequestOutcome, read_json_lines
from chandlery.bench.running import fault_schedule
from chandlery.bench.running import trial as module
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.running.trial import TrialPlan, measure_cpu_ms_per_read, run_trial
from chandlery.bench.targets.launch import Launcher
from chandlery.bench.targets.remote import make_launcher
from chandlery.bench.targets.spec import parse_target
from chandlery.bench.workload.reading import parse_scenario
from chandlery.bench.workload.scenario import Scenario, derive_scenario_for_trial
from chandlery.bench.workload.schedule import Session, SessionStep
from chandlery.common.processes.children import CGROUP_ENV_VAR
from tests.bench.made_run import QUICK

FAULT = """
[[fault]]
kind = "{}"
roles = ["server"]
at_s = 0
duration_s = 2
"""
FOREVER = """
[[fault]]
kind = "{}"
roles = ["server"]
"""
SHORT = {
    "warmup_s": 0,
    "baseline_s": 1,
    "guard_s": 0.5,
    "after_fault_s": 8,
    "duration_s": 2,
}
REPAIR = ("observed", "operator", "running")
SHORTER = {**SHORT, "duration_s": 0.5, "after_fault_s": 2}
HASTY = {**SHORT, "after_fault_s": 4, "patience_ms": 1000}
# The last clients keep retrying, however long the server takes to start.
PATIENT = {**HASTY, "patience_ms": 60_000, "backoff_ms": 1000, "attempts_max": 100}


def scenario(settings: dict[str, Any], text_of: str, *kinds: str) -> Scenario:
    """Return a shortened quick scenario with only these faults of the server."""
    text = QUICK
    head, rest = text.split("[[fault]]", 1)
    lines = (
        head + "".join(map(text_of.format, kinds)) + rest[rest.index("[objective]") :]
    ).splitlines()
    for index, line in enumerate(lines):
        name = line.split(" = ")[0]
        if name in settings:
            lines[index] = f"{name} = {settings[name]}"
    whole = parse_scenario("\n".join(lines), "cut.toml")
    return derive_scenario_for_trial(whole, "synthetic", None, with_fault=True)


async def trial(
    folder: Path,
    settings: dict[str, Any],
    *kinds: str,
    text: str = FAULT,
    with_cgroups: bool = False,
) -> None:
    spec = parse_target("synthetic")
    launcher = make_launcher(spec, folder, kinds, has_cgroups=with_cgroups)
    try:
        running, own = await launcher.start(), scenario(settings, text, *kinds)
        await run_trial(TrialPlan(own, 3, running, folder, lambda text: None))
    finally:
        await launcher.stop()


@pytest.mark.skipif(why_no_cgroups() is not None, reason=f"{why_no_cgroups()}")
def test_partition_is_injected_affects_requests_and_is_healed(tmp_path: Path) -> None:
    run_event_loop(trial(tmp_path, SHORT, "partition", with_cgroups=True))
    events = read_json_lines(tmp_path / "events.jsonl")
    assert [line["event"] for line in events] == ["asked", "done", *REPAIR]
    assert (events[1]["method"], events[2]["reason"]) == ("kernel", "duration")
    done_ns, healed_ns = events[1]["at_ns"], events[2]["at_ns"]
    assert healed_ns >= 3.5e9, "after baseline, guard and its own duration"
    attempts = [
        attempt
        for record in read_history(tmp_path / "history.jsonl")
        for attempt in record.attempts
    ]
    during = [a for a in attempts if done_ns < a.sent_ns < healed_ns - 5e8]
    assert during
    assert not any(a.ended_ns < healed_ns and a.outcome == "ok" for a in during)
    assert any(a.sent_ns > healed_ns and a.outcome == "ok" for a in attempts)


def test_unsupported_fault_is_recorded_as_not_run(tmp_path: Path) -> None:
    kinds = ("partition", "delay", "disk-full", "clock-offset")
    run_event_loop(trial(tmp_path, SHORTER, *kinds))
    events: dict[str, list[dict[str, Any]]] = {}
    for line in read_json_lines(tmp_path / "events.jsonl"):
        events.setdefault(line["fault"], []).append(line)
    for kind, why in (
        ("partition", why_no_cgroups() or "without cgroups"),
        ("delay", why_no_cgroups() or "without cgroups"),
        ("disk-full", "only validators"),
    ):
        assert [line["event"] for line in events[kind]] == ["asked", "not_run"]
        assert why in events[kind][1]["reason"]
    clock = [line["event"] for line in events["clock-offset"]]
    has_clocks = why_no_preload_library() is None
    assert clock == ["asked", *(["done", *REPAIR] if has_clocks else ["not_run"])]
    attempts = [
        attempt.outcome
        for record in read_history(tmp_path / "history.jsonl")
        for attempt in record.attempts
    ]
    assert set(attempts) == {"ok"}


def events_of(folder: Path) -> list[tuple[str, str]]:
    """Return the (fault, event) pairs in the order in which they were recorded."""
    lines = read_json_lines(folder / "events.jsonl")
    return [(line["fault"], line["event"]) for line in lines]


def test_killed_component_is_restarted_only_after_the_last_request_ends(
    tmp_path: Path,
) -> None:
    run_event_loop(trial(tmp_path, HASTY, "kill", text=FOREVER))
    names = ["asked", "done", "dead", "observed", "operator", "mended"]
    assert events_of(tmp_path) == [("kill", name) for name in names]
    _, done_ns, _, observed_ns, _, _ = (
        line["at_ns"] for line in read_json_lines(tmp_path / "events.jsonl")
    )
    records = read_history(tmp_path / "history.jsonl")
    assert max(record.final_ns for record in records) <= observed_ns
    late = [record for record in records if record.intended_ns > done_ns]
    assert late
    assert all(record.outcome != "ok" for record in late)
    audit = read_audit(tmp_path / "audit.json")
    assert audit is not None, "it runs again, so that its orders can be read"
    assert check_orders(records, audit.orders).passes


@pytest.mark.parametrize(
    ("kind", "limit_s", "reason", "later_events"),
    [
        ("crash", 120, "served", []),
        pytest.param(
            "pause",
            3,
            "limit",
            ["operator", "running", "served"],
            marks=pytest.mark.long,
        ),
    ],
)
def test_repair_begins_once_the_target_serves_or_the_time_is_up(
    kind, limit_s, reason, later_events, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(fault_schedule, "SERVED_UNAIDED_S", 1.5)
    monkeypatch.setattr(fault_schedule, "SERVED_AFTER_REPAIR_S", 1.5)
    settings = {**PATIENT, "after_fault_s": f"{limit_s}\nrepair_s = 120"}
    run_event_loop(trial(tmp_path, settings, kind, text=FOREVER))
    raw = read_trial(tmp_path)
    _, done, observed, *later = raw.events
    assert (observed["reason"], observed["limit_s"]) == (reason, limit_s)
    assert [line["event"] for line in later] == later_events
    is_served_unaided = any(
        done["at_ns"] < record.sent_ns and record.final_ns < observed["at_ns"]
        for record in raw.records
        if record.outcome == "ok"
    )
    assert is_served_unaided == (reason == "served")
    end_s = raw.metadata["load_ended_s"]
    assert raw.events[-1]["at_ns"] / 1e9 <= end_s < 120
    assert all(r.intended_ns / 1e9 <= end_s for r in raw.records if not r.step)
    assert max(raw.records, key=lambda r: r.final_ns).outcome == "ok"


# These tests measure the cost of a catalogue read that takes 2 ms of CPU.


class Shop:
    """A fake target and control socket with a fake clock."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s, self.used_s = 100.0, 7.0
        self.outcome = RequestOutcome.OK
        monkeypatch.setattr(module, "monotonic", lambda: self.now_s)
        monkeypatch.setattr(module.asyncio, "sleep", self.rest)
        monkeypatch.setattr(module, "CONCURRENT_READER_COUNT", 1)

    async def rest(self, seconds: float) -> None:
        """Advance the clock, while empty blocks use a tenth of a core."""
        self.now_s += seconds
        self.used_s += 0.1 * seconds

    async def perform(self, _: Operation) -> AttemptResult:
        await self.rest(0.01)
        self.used_s += 0.002
        return AttemptResult(self.outcome)

    async def components(self) -> list[Any]:
        return [SimpleNamespace(cpu_seconds=self.used_s / 2)] * 2


def plan_of(*steps: str) -> list[Session]:
    found = tuple(SessionStep(step, 0.0, 0, 1, "") for step in steps)
    return [Session(0, 0.0, 0, "visitor", found)]


async def cost(shop: Shop, plan: list[Session]) -> float | None:
    return await measure_cpu_ms_per_read(cast("Any", shop), cast("Any", shop), plan)


async def test_cpu_time_per_read_is_measured_from_catalogue_reads_only(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shop = Shop(monkeypatch)
    assert await cost(shop, plan_of("place_order", "browse")) == pytest.approx(2.0)


async def test_cpu_time_per_read_is_not_reported_if_no_read_request_succeeds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shop = Shop(monkeypatch)
    assert await cost(shop, plan_of("place_order")) is None
    shop.outcome = RequestOutcome.FAILED
    assert await cost(shop, plan_of("browse")) is None


@pytest.mark.system
@pytest.mark.skipif(why_no_cgroups() is not None, reason=f"{why_no_cgroups()}")
async def test_targets_side_by_side_keep_their_own_cgroups(tmp_path, monkeypatch):
    async def prepare_in_step(launcher, folder):
        await barrier.wait()  # Both have made their cgroups, and neither has started.
        return await prepare(launcher, folder)

    barrier, prepare = asyncio.Barrier(2), Launcher._prepare_storage
    monkeypatch.setattr(Launcher, "_prepare_storage", prepare_in_step)
    launchers = [Launcher("synthetic", tmp_path, has_cgroups=True) for _ in range(2)]
    try:
        await asyncio.gather(*(launcher.start() for launcher in launchers))
        for launcher in launchers:
            assert list(launcher._fault_tools.cgroups.folder.glob("*/cgroup.procs"))
    finally:
        for launcher in launchers:
            await launcher.stop()
    assert CGROUP_ENV_VAR not in os.environ
