"""Tests of several load generators acting as one, against the synthetic target.

Most tests run in one process, without the transport between processes. Everything else
is as in a real run: real sockets, and a thread and event loop per generator.
"""

import asyncio
import dataclasses
import io
import json
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from random import Random
from typing import Any

import pytest

from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.analysis.trial import analyse_trial
from chandlery.bench.commands.compare import RunRequest, measure_all_targets, resume
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.devices import why_no_preload_library
from chandlery.bench.load.workers import (
    LoadWorker,
    RemoteClockReading,
    WorkerPool,
    WorkerResult,
    WorkerSettings,
    default_generator_count,
    estimate_clock_offset,
    merge_histories,
    merge_loop_lag_samples,
    open_worker_pool,
    worker_settings,
    worker_settings_for_resume,
)
from chandlery.bench.progress import Terminal
from chandlery.bench.results.folder import (
    GENERATOR_LAG_FILE,
    HISTORY_FILE,
    TRIAL_FOLDER_PREFIX,
    RunFolder,
    read_json,
)
from chandlery.bench.results.history import read_history, read_trial
from chandlery.bench.results.samples import LineWriter, OperationRecord, read_json_lines
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.running.trial import TrialPlan, run_trial
from chandlery.bench.targets.launch import Launcher
from chandlery.bench.targets.synthetic_target import SyntheticSettings
from chandlery.bench.workload.scenario import Scenario
from chandlery.bench.workload.schedule import generate_session_list
from chandlery.bench.workload.sites import parse_sites_option
from tests.bench.made_run import record
from tests.bench.test_campaign import StopAt, tiny
from tests.bench.test_cli import DEADLINE_S, short_scenario
from tests.bench.test_synthetic_target import PATIENT, scenario, vars_of
from tests.common.wording import mentions

SEED = 11
SHORT = {
    "sessions_per_s": "60",
    "warmup_s": "1",
    "baseline_s": "5",
    "guard_s": "0",
    "after_fault_s": "0",
    **PATIENT,
}


async def measure(
    plan: Scenario, members: list[LoadWorker], folder: Path
) -> list[dict[str, Any]]:
    """Run one trial with a worker pool and return the target's own log."""
    truth = json.dumps(vars_of(SyntheticSettings(plants=True)))
    launcher = Launcher("synthetic", folder, synthetic_settings=truth, sites=plan.sites)
    pool = WorkerPool(members)
    try:
        running = await launcher.start()
        await pool.collect_worker_info(version("chandlery"))
        trial = TrialPlan(
            plan, SEED, running, folder, lambda text: None, worker_pool=pool
        )
        await run_trial(trial)
        log = (running.folder / "truth.jsonl").read_text().splitlines()
        return [json.loads(line) for line in log]
    finally:
        await pool.close()
        await launcher.stop()


def test_three_load_generators_together_run_each_planned_request_once(
    tmp_path: Path,
) -> None:
    plan = scenario(SHORT, faults=False)
    members = [LoadWorker() for _ in range(3)]
    log = run_event_loop(measure(plan, members, tmp_path))
    raw = read_trial(tmp_path)

    # Sessions, customers and start times are the same as with a single generator.
    (designs,) = {len(raw.metadata["designs"])}
    whole = generate_session_list(plan, SEED, designs)
    done = {(r.session, r.step): r for r in raw.records}
    assert len(done) == len(raw.records) == len(whole)
    for session in whole:
        record = done[session.number, 0]
        assert record.customer == session.customer
        assert record.reference == session.steps[0].idempotency_key
        assert record.intended_ns == int(session.start_s * 1e9)

    planted: dict[str, set[str]] = {}
    for line in log:
        if "plant" in line:
            planted.setdefault(line["plant"], set()).add(line["reference"])
    counts = Counter({name: len(refs) for name, refs in planted.items()})
    assert min(counts[n] for n in ("lost", "duplicated", "orphaned", "vanished")) >= 5
    result = analyse_trial(raw, plan, 1)
    assert set(result.order_verdict.lost) == planted["lost"]
    assert set(result.order_verdict.duplicated) == planted["duplicated"]
    assert set(result.order_verdict.in_doubt_but_stored) == planted["orphaned"]
    assert set(result.order_verdict.in_doubt_and_not_stored) == planted["vanished"]
    assert result.order_verdict.unexpected == ()
    assert result.order_verdict.altered == (), "every order has its own customer"
    failed = {c.name for c in result.correctness_checks if c.passed is False}
    assert failed == {"no acknowledged order lost", "no order twice"}

    generators = raw.metadata["generators"]
    assert sum(one["load"]["sessions"] for one in generators) == len(whole)
    assert {line["generator"] for line in raw.generator_lag_samples} == {0, 1, 2}
    for one in generators:
        # The generators share one clock, so the offset must be within its stated error.
        assert abs(one["clock_offset_ms"]) <= one["clock_known_to_ms"] + 0.1
    assert "address" not in json.dumps(generators)


@pytest.mark.long
@pytest.mark.skipif(
    why_no_preload_library() is not None, reason=str(why_no_preload_library())
)
def test_customers_of_each_load_generator_see_the_latency_of_its_region(
    tmp_path: Path,
) -> None:
    plan = scenario({**SHORT, "baseline_s": "2"}, faults=False)
    plan = dataclasses.replace(plan, sites=parse_sites_option("london,tokyo"))
    run_event_loop(measure(plan, [LoadWorker(), LoadWorker()], tmp_path))
    quickest_ms = [float("inf")] * 2
    for done in read_trial(tmp_path).records:
        took_ms = (done.final_ns - done.sent_ns) / 1e6
        quickest_ms[done.customer % 2] = min(took_ms, quickest_ms[done.customer % 2])
    here, there = quickest_ms  # the server is in London
    assert there >= 0.95 * plan.sites[0].round_trips_ms[1]
    assert here < there


def test_lost_generator_ends_the_trial_with_an_error_naming_it(
    tmp_path: Path,
) -> None:
    class Lost(LoadWorker):
        async def run(self, start_ns: int) -> WorkerResult:
            raise OSError("connection closed by peer")

    plan = scenario({**SHORT, "baseline_s": "0.5"}, faults=False)
    with pytest.raises(BenchError, match=r"generator 2.*connection closed"):
        run_event_loop(measure(plan, [LoadWorker(), Lost()], tmp_path))
    assert not (tmp_path / "trial.json").exists(), "it does not count as measured"


def test_generators_of_another_version_are_refused(tmp_path: Path) -> None:
    async def greet() -> None:
        member = LoadWorker()
        pool = WorkerPool([member])
        try:
            await pool.collect_worker_info("0.0.0")
        finally:
            await pool.close()

    with pytest.raises(BenchError, match="install the same everywhere"):
        run_event_loop(greet())


def test_interrupted_run_keeps_the_samples_of_all_generators(
    tmp_path: Path,
) -> None:
    plan = scenario({**SHORT, "baseline_s": "300"}, faults=False)
    members = [LoadWorker() for _ in range(2)]

    async def completed_count() -> int:
        return sum([(await member.progress()).completed_count for member in members])

    async def interrupted() -> None:
        work = asyncio.create_task(measure(plan, members, tmp_path))
        while await completed_count() < 20:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        work.cancel()
        with suppress(asyncio.CancelledError):
            await work

    run_event_loop(interrupted())
    raw = read_trial(tmp_path)
    assert raw.metadata["interrupted_s"] < 300
    assert len({record.session % 2 for record in raw.records}) == 2
    assert len(raw.records) >= 20
    assert raw.audit is not None


# The fastest ping determines the clock offset and bounds its error.

MS = 1_000_000
AHEAD_NS = 12_345 * MS
WALL_AHEAD_NS = -250 * MS


def ping(asked_ms: float, there_ms: float, back_ms: float) -> RemoteClockReading:
    """Return a ping to a clock that is offset by the constants above."""
    read_ns = int((asked_ms + there_ms) * MS)
    answered_ns = read_ns + int(back_ms * MS)
    wall_zero_ns = 1_800_000_000 * 1000 * MS
    return RemoteClockReading(
        int(asked_ms * MS),
        answered_ns,
        wall_zero_ns + answered_ns,
        read_ns + AHEAD_NS,
        wall_zero_ns + read_ns + WALL_AHEAD_NS,
    )


def test_symmetric_round_trip_gives_the_exact_clock_offset() -> None:
    offset = estimate_clock_offset([ping(5, 3, 3), ping(20, 1, 1), ping(30, 9, 9)])
    assert offset.monotonic_ns == AHEAD_NS
    assert offset.wall_ms == -250
    assert offset.uncertainty_ms == 1


def test_clock_offset_error_stays_within_the_reported_uncertainty() -> None:
    random = Random(4)
    for _ in range(200):
        pings = [
            ping(n, random.uniform(0.01, 9), random.uniform(0.01, 9)) for n in range(9)
        ]
        offset = estimate_clock_offset(pings)
        assert abs(offset.monotonic_ns - AHEAD_NS) <= offset.uncertainty_ms * MS + 1
        assert abs(offset.wall_ms + 250) <= offset.uncertainty_ms + 1e-6
        assert offset.uncertainty_ms == min(p.round_trip_ns for p in pings) / 2 / MS


# Merging keeps each operation once, with its customer, in order of completion.


def shard_folder(root: Path, shard: int, records: list[OperationRecord]) -> Path:
    folder = root / f"generator-{shard + 1}"
    folder.mkdir()
    history, lag = (
        LineWriter(folder / HISTORY_FILE),
        LineWriter(folder / GENERATOR_LAG_FILE),
    )
    for item in records:
        history.write_operation(item)
    for second in range(2):
        lag.write_line(
            {"second": second, "lags_us": [shard], "generator_cpu_ms": shard}
        )
    history.close()
    lag.close()
    return folder


def test_merging_load_generator_logs_keeps_all_records_and_renumbers_customers(
    tmp_path: Path,
) -> None:
    whole = [record(number, 40.0 - number) for number in range(30)]
    shards = 3
    folders = [
        shard_folder(
            tmp_path,
            shard,
            [
                dataclasses.replace(item, customer=item.customer // shards)
                for item in whole
                if item.customer % shards == shard
            ],
        )
        for shard in range(shards)
    ]
    out = LineWriter(tmp_path / "merged")
    assert merge_histories(folders, out) == 30
    out.close()
    merged = read_history(tmp_path / "merged")
    assert sorted(merged, key=lambda item: item.session) == whole
    assert [item.final_ns for item in merged] == sorted(i.final_ns for i in whole)


def test_merged_event_loop_lag_samples_identify_their_load_generator(
    tmp_path: Path,
) -> None:
    folders = [shard_folder(tmp_path, shard, []) for shard in range(2)]
    out = LineWriter(tmp_path / "lag")
    merge_loop_lag_samples(folders, out)
    out.close()
    lines = read_json_lines(tmp_path / "lag")
    assert [(line["second"], line["generator"]) for line in lines] == [
        (0, 0),
        (0, 1),
        (1, 0),
        (1, 1),
    ]
    assert [line["lags_us"] for line in lines] == [[0], [1], [0], [1]]


# These tests cover a run's worker settings and their reuse when it resumes.


def test_load_is_generated_in_process_without_worker_options() -> None:
    assert worker_settings(None, "") is None
    assert worker_settings(3, "") == WorkerSettings(3)
    assert worker_settings(None, "tcp://h:1") == WorkerSettings(None, "tcp://h:1")
    for count in (0, -1, 1000):
        with pytest.raises(BenchError, match="--generators: from 1 to 256"):
            worker_settings(count, "")


def test_resumed_run_uses_its_original_generator_settings() -> None:
    here = WorkerSettings(2).as_manifest_entry(2)
    assert worker_settings_for_resume(None, None) is None
    assert worker_settings_for_resume(here, None) == WorkerSettings(2)
    assert worker_settings_for_resume(here, WorkerSettings(2)) == WorkerSettings(2)
    with pytest.raises(BenchError, match="started with 2 generators, not 3"):
        worker_settings_for_resume(here, WorkerSettings(3))
    with pytest.raises(BenchError, match="bench's own process"):
        worker_settings_for_resume(None, WorkerSettings(2))


def test_resuming_with_remote_load_generators_requires_their_address_again() -> None:
    elsewhere = WorkerSettings(None, "tcp://h:1").as_manifest_entry(5)
    assert "tcp" not in str(elsewhere)
    with pytest.raises(BenchError, match="--workers"):
        worker_settings_for_resume(elsewhere, None)
    again = worker_settings_for_resume(elsewhere, WorkerSettings(None, "tcp://other:1"))
    assert again == WorkerSettings(5, "tcp://other:1")


# These tests run generators on dask.distributed through the real command line.

needs_distributed = pytest.mark.skipif(
    find_spec("distributed") is None,
    reason="dask.distributed is not installed (extra bench-dask)",
)


def test_missing_dask_error_names_the_package_to_install(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "distributed", None)

    async def opened() -> None:
        async with open_worker_pool(WorkerSettings(2)):
            raise AssertionError("it cannot be had")

    with pytest.raises(BenchError, match="install 'distributed>="):
        run_event_loop(opened())


@needs_distributed
def test_ctrl_c_while_generators_start_ends_the_run() -> None:
    async def opened() -> None:
        asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGINT)
        async with open_worker_pool(WorkerSettings(1)):
            raise AssertionError("it goes on")

    # A test run started in the background ignores SIGINT.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            run_event_loop(opened())
    finally:
        signal.signal(signal.SIGINT, before)


@pytest.mark.long
@needs_distributed
def test_run_with_two_generator_processes_loses_no_order(tmp_path: Path) -> None:
    path = short_scenario(tmp_path, load_s=2)
    words = ["run", str(path), "--target", "synthetic", "--generators", "2"]
    ran = subprocess.run(
        [
            sys.executable,
            "-m",
            "chandlery.bench",
            *words,
            "--out",
            str(tmp_path / "r"),
            "--json",
        ],
        capture_output=True,
        text=True,
        timeout=2 * DEADLINE_S,
        check=False,
    )
    assert ran.returncode in (0, 5), ran.stderr  # 5: this machine was too busy
    (target,) = json.loads(ran.stdout)["targets"]
    assert target["trials"][0]["orders"]["lost"] == 0
    run = tmp_path / "r/latest"
    manifest = read_json(run / "manifest.json")
    assert manifest["generators"] == {
        "count": 2,
        "where": "processes of this machine",
    }
    facts = read_json(run / "targets/synthetic/trial-1/trial.json")
    shares = [one["load"]["sessions"] for one in facts["generators"]]
    assert len(shares) == 2
    assert all(shares)
    assert sum(shares) == facts["load"]["sessions"]
    assert mentions((run / "report.html").read_text(), "2 generators")


# These tests stop, resume and reproduce a run on a dask scheduler's workers. The
# scheduler and workers are separate processes, started as a user would start them.

WORKERS = 2
START_TIMEOUT_S = 120
TWICE = '[trials]\ncount = 2\n[[load]]\nname = "low"\nsessions_per_s = 20\n'


@contextmanager
def workers(folder: Path) -> Iterator[str]:
    """Run `dask scheduler` and `dask worker`, and yield the scheduler's address."""
    from distributed import Client

    place = folder / "scheduler.json"
    here = ["--scheduler-file", str(place), "--host", "127.0.0.1", "--no-dashboard"]
    names = ["scheduler", *["worker"] * WORKERS]
    options = {
        "scheduler": ["--port", "0"],
        "worker": ["--no-nanny", "--nthreads", "1", "--local-directory", str(folder)],
    }
    processes = []
    with (folder / "dask.log").open("ab") as log:
        for name in names:
            argv = [sys.executable, "-m", f"distributed.cli.dask_{name}"]
            argv += [*here, *options[name]]
            processes.append(subprocess.Popen(argv, stdout=log, stderr=log))
            wait_for(place)
    try:
        address = str(read_json(place)["address"])
        with Client(address, timeout=START_TIMEOUT_S) as client:
            client.wait_for_workers(WORKERS, timeout=START_TIMEOUT_S)
        yield address
    finally:
        for process in processes:
            process.kill()
            process.wait(START_TIMEOUT_S)


def wait_for(path: Path) -> None:
    """Wait until the file exists and is complete."""
    end_s = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < end_s:
        try:
            json.loads(path.read_text())
        except OSError, ValueError:
            time.sleep(0.05)
        else:
            return
    raise AssertionError(f"{path} was not written")


@needs_distributed
@pytest.mark.long
def test_run_with_remote_load_generators_can_be_stopped_resumed_and_reproduced(
    tmp_path: Path,
) -> None:
    with workers(tmp_path) as address:
        settings = WorkerSettings(None, address)
        terminal = StopAt("2/2", io.StringIO())

        async def stopped() -> None:
            terminal.stop = asyncio.current_task().cancel  # type: ignore[union-attr]
            request = RunRequest(
                tiny(TWICE), ("synthetic",), tmp_path, 5, workers=settings
            )
            await measure_all_targets(request, terminal)

        with pytest.raises(asyncio.CancelledError):
            run_event_loop(stopped())
        folder = RunFolder.open((tmp_path / "latest").resolve())
        whole = [
            path
            for _, path in folder.finished_measurement_folders(
                "synthetic", TRIAL_FOLDER_PREFIX
            )
        ]
        kept = {path: (path / "history.jsonl").read_bytes() for path in whole}
        assert kept

        with pytest.raises(BenchError, match=r"where it is.*--workers"):
            run_event_loop(resume(folder.path, Terminal(io.StringIO())))
        run_event_loop(resume(folder.path, Terminal(io.StringIO()), settings))
        (target,) = analyse_run(folder).targets
        assert {trial.repetition for trial in target.trials} == {1, 2}
        for path, bytes_before in kept.items():
            assert (path / "history.jsonl").read_bytes() == bytes_before

        again = ["reproduce", str(folder.path), "--out", str(tmp_path / "again")]
        ran = subprocess.run(
            [sys.executable, "-m", "chandlery.bench", *again, "--workers", address],
            capture_output=True,
            text=True,
            timeout=START_TIMEOUT_S,
            check=False,
        )
        assert ran.returncode in (0, 5), ran.stderr  # 5: this machine was too busy
        assert "relative to the original" in ran.stdout + ran.stderr

    for run in (folder.path, tmp_path / "again/latest"):
        for _, path in RunFolder.open(run).finished_measurement_folders(
            "synthetic", TRIAL_FOLDER_PREFIX
        ):
            facts = read_json(path / "trial.json")
            shares = [one["load"]["sessions"] for one in facts["generators"]]
            assert len(shares) == WORKERS
            assert all(shares)
            assert sum(shares) == facts["load"]["sessions"]


def test_default_generator_count_grows_with_core_count_if_dask_is_installed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    finder = "chandlery.bench.load.workers.find_spec"
    monkeypatch.setattr(finder, lambda name: object())
    assert [default_generator_count(n) for n in (1, 4, 6, 16, 256)] == [1, 1, 2, 5, 16]
    monkeypatch.setattr(finder, lambda name: None)
    assert default_generator_count(16) == 1
