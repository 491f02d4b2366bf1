"""Tests of what the live page shows during a run, and of its click actions."""

import asyncio
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.parse import urljoin, urlsplit

import psutil
import pytest
from aiohttp import ClientSession
from aiohttp.test_utils import TestClient, TestServer

from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.live.background_errors import (
    BackgroundErrors,
    read_background_errors,
)
from chandlery.bench.live.server import (
    ArrivalRate,
    WatchedRun,
    make_app,
    serve_at_secret_url,
)
from chandlery.bench.results.folder import (
    HISTORY_FILE,
    MANIFEST_FILE,
    TRIAL_FILE,
    RunFolder,
    read_json,
    write_json,
)
from chandlery.bench.results.samples import LineWriter
from chandlery.bench.teaching.arena import RandomSessionFilter
from chandlery.common.processes.control import ControlServer
from tests.bench.made_run import make_run, record
from tests.common.wording import mentions

PARTS = [{"name": "server1", "state": "running"}]


@pytest.fixture
def run(tmp_path: Path) -> RunFolder:
    return make_run(tmp_path / "runs")


@pytest.fixture
async def client(run: RunFolder) -> AsyncIterator[TestClient[Any, Any]]:
    async with TestClient(TestServer(make_app(WatchedRun(run.path)))) as found:
        yield found


async def state_of(client: TestClient[Any, Any], name: str) -> dict[str, Any]:
    answer = await client.get("/state.json")
    assert answer.status == 200
    return next(t for t in (await answer.json())["targets"] if t["name"] == name)


async def test_dashboard_counts_orders_as_they_are_appended_to_the_history_file(
    client: TestClient[Any, Any], run: RunFolder
) -> None:
    trial = run.trial_folder("single", 2)
    before = await state_of(client, "single")
    assert (before["phase"], before["sold"]) == ("running", 0)
    writer = LineWriter(trial / HISTORY_FILE)
    for number in range(20):
        writer.write_operation(record(number, 10.0))
    writer.write_operation(record(20, 10.0, "failed"))
    writer.flush()
    with (trial / HISTORY_FILE).open("ab") as file:
        file.write(b'{"half a li')  # The writer has not finished this line.
    found = await state_of(client, "single")
    assert (found["sold"], found["unserved_all"]) == (20, 1)
    assert found["wait_ms"] == pytest.approx(10)
    assert sum(found["orders"]) == 20
    assert found["plain"] == "one server"
    writer.close()
    write_json(trial / TRIAL_FILE, {})
    assert (await state_of(client, "single"))["phase"] == "done"


@pytest.mark.parametrize("is_finished", [False, True], ids=["stopped", "finished"])
async def test_open_page_gets_the_table_and_the_report_of_a_finished_run(
    run: RunFolder, is_finished: bool
) -> None:
    manifest = read_json(run.path / MANIFEST_FILE)
    write_json(run.path / MANIFEST_FILE, {**manifest, "is_finished": is_finished})
    watched = WatchedRun(run.path)
    async with TestClient(TestServer(make_app(watched))) as page:
        state = await (await page.get("/state.json")).json()
        handover = asyncio.create_task(watched.hand_over_report())
        while not ("report" in state or handover.done()):
            await asyncio.sleep(0.1)
            state = await (await page.get("/state.json")).json()
        report = await page.get("/report.html")
        assert ("down until repaired" in await report.text()) is is_finished
        assert ("down until repaired" in str(state.get("table"))) is is_finished
        await handover


async def test_finished_trial_shows_the_outcome_of_the_report(
    client: TestClient[Any, Any],
) -> None:
    found = await state_of(client, "single")
    assert mentions(found["outcome"], "down until repaired", "17 %")
    assert found["picture"]["shoppers"]["left"] == 0


async def test_dashboard_shows_a_target_as_running_during_its_load_sweep(
    client: TestClient[Any, Any], run: RunFolder
) -> None:
    assert (await state_of(client, "single"))["phase"] == "done"
    probe = run.sweep_probe_folder("single", 99)
    writer = LineWriter(probe / HISTORY_FILE)
    writer.write_operation(record(0, 10.0))
    writer.close()
    found = await state_of(client, "single")
    assert (found["phase"], found["sold"]) == ("running", 1)
    write_json(probe / TRIAL_FILE, {})
    assert (await state_of(client, "single"))["phase"] == "done"


async def test_trial_with_a_manually_injected_fault_is_invalid(
    client: TestClient[Any, Any], run: RunFolder, tmp_path: Path
) -> None:
    asked: list[tuple[str, Any]] = []

    async def supervise(op: str, request: dict[str, Any]) -> dict[str, Any]:
        asked.append((op, request.get("component")))
        return {"components": PARTS}

    server = ControlServer(tmp_path / "c.sock", supervise)
    async with await server.open():
        await break_by_hand(client, run, tmp_path, asked)
        await server.close()


async def break_by_hand(
    client: TestClient[Any, Any],
    run: RunFolder,
    tmp_path: Path,
    asked: list[tuple[str, Any]],
) -> None:
    facts = read_json(run.target_folder("single") / "target.json")
    facts["descriptor"]["control"] = str(tmp_path / "c.sock")
    write_json(run.target_folder("single") / "target.json", facts)
    assert analyse_run(run).targets[0].trials[0].is_valid
    click = {"target": "single", "part": "server1", "action": "kill"}
    assert (await client.post("/act", json=click)).status == 200
    assert ("kill", "server1") in asked
    assert (await state_of(client, "single"))["by_hand"] == ["kill server1"]
    trial = analyse_run(run).targets[0].trials[0]
    assert not trial.is_valid
    assert any(gate.name == "parts touched by hand" for gate in trial.validity_checks)
    # A click on an outdated page asks to restart a server that is running.
    for wrong in ({"part": "x"}, {"action": "erase"}, {"action": "restart"}):
        assert (await client.post("/act", json=click | wrong)).status == 409
    assert (await state_of(client, "single"))["by_hand"] == ["kill server1"]


async def test_dashboard_reports_errors_from_background_tasks_and_corrupt_samples(
    client: TestClient[Any, Any], run: RunFolder, caplog: pytest.LogCaptureFixture
) -> None:
    trial = run.trial_folder("single", 2)
    BackgroundErrors(trial).record_error("Cutting off a site", OSError("no relay"))
    assert "no relay" in (await state_of(client, "single"))["failure"]
    (trial / HISTORY_FILE).write_bytes(b"{}\n")
    answer = await client.get("/state.json")
    assert answer.status == 500
    assert "sent_ns" in (await answer.json())["error"]
    assert "KeyError" in caplog.text


async def test_live_page_obeys_only_requests_with_its_secret_path(run):
    ArrivalRate(4.0).write(run.path)
    async with (
        serve_at_secret_url(make_app(WatchedRun(run.path)), 0) as url,
        serve_at_secret_url(make_app(WatchedRun(run.path)), 0) as other_run,
        ClientSession() as http,
    ):
        for path in ("/act", "/state.json", f"{urlsplit(other_run).path}act"):
            assert (await http.post(urljoin(url, path), json={"rate": 1})).status == 403
        assert ArrivalRate.read(run.path).sessions_per_s == 4
        assert (await http.post(f"{url}act", json={"rate": 1})).status == 200
        assert ArrivalRate.read(run.path).sessions_per_s == 1
        assert (await http.post(f"{url}act", data=b"[")).status == 400
        async with http.get(url) as page:
            assert "default-src 'self'" in page.headers["Content-Security-Policy"]


async def test_arrival_rate_set_from_the_dashboard_is_capped_at_the_maximum(
    client: TestClient[Any, Any], run: RunFolder
) -> None:
    ArrivalRate(4.0).write(run.path)
    assert (await client.post("/act", json={"rate": 500})).status == 200
    assert ArrivalRate.read(run.path).sessions_per_s == ArrivalRate.max_sessions_per_s
    doors = [RandomSessionFilter(0.25), RandomSessionFilter(0.25)]
    came = [[door() for _ in range(10_000)] for door in doors]
    assert came[0] == came[1], "the same shoppers come to both worlds"
    assert sum(came[0]) == pytest.approx(2_500, rel=0.1)
    doors[0].admitted_fraction = 0.0
    assert not any(doors[0]() for _ in range(100))


def test_ctrl_c_exits_the_arena_command_with_130_and_leaves_no_child_process(
    tmp_path: Path,
) -> None:
    words = (
        "-m",
        "chandlery",
        "arena",
        "--target",
        "synthetic",
        "--out",
        str(tmp_path),
    )
    arena = subprocess.Popen(
        (sys.executable, *words), stderr=subprocess.PIPE, text=True
    )
    assert arena.stderr is not None
    try:
        lines = iter(arena.stderr.readline, "")
        told = next(line for line in lines if "Ctrl-C ends it" in line or not line)
        family = psutil.Process(arena.pid).children(recursive=True)
        arena.send_signal(signal.SIGINT)
        errors = arena.communicate(timeout=60)[1]
    finally:
        arena.kill()
    assert told
    assert arena.returncode == 130, errors
    assert "Traceback" not in errors
    assert len(family) >= 3, "supervisor, server, and the page's own process"
    assert psutil.wait_procs(family, timeout=10)[1] == []


def test_arena_refuses_a_port_that_is_taken_before_it_starts_a_shop(
    tmp_path: Path,
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        words = ("arena", "--port", str(taken.getsockname()[1]), "--out", tmp_path)
        ended = subprocess.run(
            (sys.executable, "-m", "chandlery", *words), capture_output=True, text=True
        )
    assert ended.returncode == 2
    assert "another --port" in ended.stderr
    assert not any(tmp_path.iterdir())


def test_background_error_is_removed_from_the_file_when_its_task_succeeds(
    tmp_path: Path,
) -> None:
    errors = BackgroundErrors(tmp_path)
    for work in ("Reading", "Counting"):
        errors.record_error(work, OSError("no relay"))
    with errors.catch_and_record_errors("Reading"):
        pass
    assert read_background_errors(tmp_path) == "Counting failed: no relay."
