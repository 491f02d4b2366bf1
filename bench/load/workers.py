"""A pool of load generators on several processes or machines, driven as one.

    WorkerSettings(4)                        four processes on this machine
    WorkerSettings(None, "tls://host:8786")  one generator on each worker of a scheduler

    async with open_worker_pool(settings) as pool:
        # This is used like a `LoadGenerator`.
        load = DistributedLoadGenerator(pool, assignment, adapter)

Each generator simulates a subset of the customers, its shard. In each trial, the
generators create their customers one after another, because they may share a funding
account. Their clock offsets are then measured, they all start at the same time, and
their raw samples are merged at the end. If a generator is lost, the trial fails.

Each generator is a dask actor that lives in one worker process for the whole run. A
worker gets only one generator, because several would share an interpreter.
A generator stops its load by itself if the benchmark is killed (see actors.py).

A `LoadWorker` runs its shard in an event loop on a separate thread, so that dask's
heartbeats and transfers do not block the load. Any remaining interference is measured
as event loop lag. The worker's methods are coroutines that any event loop may call.
Samples are kept until they are fetched, in pieces of at most SAMPLE_FILE_CHUNK_BYTES.

A worker may run on another machine, so only plain values are exchanged. Files with
credentials and funded accounts are sent as bytes, not as paths.
"""

import asyncio
import gc
import heapq
import math
import platform
import shutil
import signal
import tempfile
import threading
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from importlib.metadata import version
from importlib.util import find_spec
from multiprocessing import resource_tracker
from operator import itemgetter
from pathlib import Path
from typing import Any, TypeVar

from chandlery.bench.clients.chain import GATEWAY_FILE
from chandlery.bench.clients.funds import FUNDS_FILE
from chandlery.bench.clients.interface import (
    CustomerShard,
    ProgressCallback,
    SetupResult,
    TargetAdapter,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.harness.loading import WorkloadSource, load_workload_from_source
from chandlery.bench.load.actors import (
    DASK_PRELOAD_MODULE,
    Actor,
    ActorGroup,
    connect_scheduler,
    import_distributed,
)
from chandlery.bench.load.closed_loop import (
    ClientStatus,
    ClosedLoopGenerator,
    combine_client_statuses,
    make_load_generator,
)
from chandlery.bench.load.factory import make_adapter
from chandlery.bench.load.generator import (
    GeneratorStats,
    LoadClock,
    LoadGenerator,
    LoadReport,
    OperationCounts,
    PreciseTimer,
    new_event_loop,
)
from chandlery.bench.machine.cleanup import remove_folder_if_killed
from chandlery.bench.machine.cpu import usable_cores
from chandlery.bench.results.descriptor import TargetDescriptor
from chandlery.bench.results.folder import (
    CLUSTER_WORKERS_LABEL,
    GENERATOR_LAG_FILE,
    HISTORY_FILE,
    REMOTE_WORKERS_LABEL,
)
from chandlery.bench.results.machine import cpu_model
from chandlery.bench.results.samples import (
    NS_PER_MS,
    NS_PER_S,
    LineWriter,
    OperationRecord,
    iterate_records,
    read_json_lines,
)
from chandlery.bench.workload.scenario import LOAD_DURATION_S_MAX, Scenario
from chandlery.bench.workload.schedule import (
    count_customers_in_shard,
    global_customer_number,
    make_schedule,
    renumbered_sessions_of_shard,
    shard_of_customer,
)

CLIENT_CONFIG_FILES = (
    "admin.json",
    "accounts.json",
    "shop.json",
    FUNDS_FILE,
    GATEWAY_FILE,
)
COPIED_WORKLOAD_FOLDER = "workload"
SAMPLE_FILE_CHUNK_BYTES = 4 << 20
ResultT = TypeVar("ResultT")


@dataclass(frozen=True, slots=True)
class WorkerInfo:
    """A load generator's software versions and hardware. All generators must run the
    same chandlery version, or they could derive different schedules.
    """

    chandlery_version: str
    python_version: str
    cpu: str
    cores: int


@dataclass(frozen=True, slots=True)
class LoadAssignment:
    """One load generator's part of a trial.

    The generator derives the full schedule from `scenario`, `seed` and
    `workload_item_count`. The customers are divided into `shard_count` groups, and the
    generator runs the group with index `shard_index`. With geographic sites,
    `site_descriptors` holds the target's descriptor for each site, and all customers of
    a group are at the same site. `setup_result` is the result of the workload's setup,
    and `workload` is the code of a user's workload.
    """

    scenario: Scenario
    seed: int
    workload_item_count: int
    target_descriptor: TargetDescriptor
    client_config_files: dict[str, bytes] = field(repr=False)
    shard_index: int = 0
    shard_count: int = 1
    site_descriptors: Sequence[TargetDescriptor] = ()
    setup_result: SetupResult | None = None
    workload: WorkloadSource | None = None


@dataclass(frozen=True, slots=True)
class ProvisionedCustomers:
    """The result of creating one load generator's customers: statistics about the work,
    and the global customer number of each account.
    """

    statistics: dict[str, float]
    accounts: dict[str, int] = field(repr=False)


@dataclass(frozen=True, slots=True)
class WorkerResult:
    """One load generator's report, and the sizes of its sample files in bytes."""

    report: LoadReport
    sample_file_sizes: dict[str, int]


def read_client_config_files(folder: Path) -> dict[str, bytes]:
    """Return the contents of the files that a target provides for its clients."""
    return {
        name: (folder / name).read_bytes()
        for name in CLIENT_CONFIG_FILES
        if (folder / name).is_file()
    }


class LoadWorker(Actor):
    """One load generator of a pool. Each trial calls `prepare`, `run`,
    `read_sample_file_chunk` and `finish`, in that order.
    """

    def __init__(self) -> None:
        self._loop = new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._folder = Path(tempfile.mkdtemp(prefix="chandlery-load-"))
        self._adapter: TargetAdapter | None = None
        self._generator: LoadGenerator | None = None
        self._load_task: asyncio.Task[Any] | None = None
        self._is_closed = False

    async def hello(self) -> WorkerInfo:
        """Return this worker's versions and hardware."""
        cores = len(usable_cores())
        return WorkerInfo(
            version("chandlery"), platform.python_version(), cpu_model(), cores
        )

    async def prepare(self, assignment: LoadAssignment) -> ProvisionedCustomers:
        """Connect to the target, and create this generator's customers."""
        await self.finish()
        return await self._run_in_own_loop(self._prepare(assignment))

    async def run(self, start_ns: int) -> WorkerResult:
        """Run this generator's load from the local monotonic time `start_ns` on."""
        return await self._run_in_own_loop(self._run(start_ns))

    async def progress(self, has_closed: bool = False) -> OperationCounts:
        """Return the operation counts so far. If `has_closed` is set, first stop
        starting new sessions.
        """
        if self._generator is None:
            return OperationCounts()
        if has_closed:
            self._generator.stop_arrivals()
        return self._generator.counts

    async def set_clients(self, count: int) -> ClientStatus:
        """Set the number of this generator's clients under a closed loop."""
        if not isinstance(self._generator, ClosedLoopGenerator):
            raise BenchError("this generator has not prepared a closed loop")
        return await self._run_in_own_loop(self._generator.set_clients(count))

    async def interrupt(self) -> dict[str, int]:
        """Cancel the load, and return the sizes of the sample files in bytes."""
        await self._run_in_own_loop(self._cancel_load())
        return self._sizes_of_sample_files()

    async def read_sample_file_chunk(self, name: str, offset: int) -> bytes:
        """Return up to SAMPLE_FILE_CHUNK_BYTES of the sample file `name`, starting at
        `offset`.
        """
        if Path(name).name != name:
            raise BenchError(f"'{name}' is not a sample file")
        with (self._folder / name).open("rb") as file:
            file.seek(offset)
            return file.read(SAMPLE_FILE_CHUNK_BYTES)

    async def finish(self) -> None:
        """Disconnect from the target and delete the samples."""
        await self._run_in_own_loop(self._disconnect())
        shutil.rmtree(self._folder / COPIED_WORKLOAD_FOLDER, ignore_errors=True)
        for path in self._folder.iterdir():
            path.unlink()

    async def close(self) -> None:
        """Release everything; the worker cannot be used afterwards."""
        if self._is_closed:
            return
        self._is_closed = True
        with suppress(BenchError):
            await self.finish()
        self._loop.call_soon_threadsafe(self._loop.stop)
        await asyncio.to_thread(self._thread.join)
        self._loop.close()
        shutil.rmtree(self._folder, ignore_errors=True)

    async def _run_in_own_loop(self, work: Coroutine[Any, Any, ResultT]) -> ResultT:
        """Run a coroutine in this generator's event loop. Errors become BenchError,
        because not every exception can be sent to another process.
        """
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return await asyncio.wrap_future(future)
        except (BenchError, OSError) as error:
            raise BenchError(str(error)) from None

    async def _cancel_load(self) -> None:
        task = self._load_task
        if task is not None and not task.done():
            task.cancel()
            await asyncio.wait([task])

    async def _disconnect(self) -> None:
        await self._cancel_load()
        adapter = self._adapter
        self._adapter = None
        self._generator = None
        if adapter is not None:
            await adapter.close()

    def _sizes_of_sample_files(self) -> dict[str, int]:
        return {
            path.name: path.stat().st_size
            for path in self._folder.iterdir()
            if path.name.startswith((HISTORY_FILE, GENERATOR_LAG_FILE))
        }

    async def _prepare(self, assignment: LoadAssignment) -> ProvisionedCustomers:
        for name, content in assignment.client_config_files.items():
            if name not in CLIENT_CONFIG_FILES:
                raise BenchError(f"a target's clients know no file '{name}'")
            (self._folder / name).touch(mode=0o600)
            (self._folder / name).write_bytes(content)
        scenario = assignment.scenario
        shard = (assignment.shard_index, assignment.shard_count)
        descriptors = assignment.site_descriptors or [assignment.target_descriptor]
        source = assignment.workload
        copy_dir = self._folder / COPIED_WORKLOAD_FOLDER
        adapter = self._adapter = make_adapter(
            descriptors[shard_of_customer(assignment.shard_index, len(descriptors))],
            self._folder,
            scenario.client,
            asks_first=bool(assignment.site_descriptors),
            workload=None
            if source is None
            else load_workload_from_source(source, copy_dir),
        )
        await adapter.open()
        plan = make_schedule(scenario, assignment.seed, assignment.workload_item_count)
        sessions: Sequence[Any] = renumbered_sessions_of_shard(plan, *shard)
        self._generator = make_load_generator(scenario, adapter, sessions)
        if not sessions[:1]:
            return ProvisionedCustomers({}, {})
        await adapter.adopt_setup_result(
            assignment.setup_result
            or SetupResult(({},) * assignment.workload_item_count),
            CustomerShard(*shard),
        )
        customers = count_customers_in_shard(scenario.customers, *shard)
        stats = await adapter.provision(sessions, customers, lambda text: None)
        accounts = adapter.accounts().items()
        return ProvisionedCustomers(
            stats, {name: global_customer_number(n, *shard) for name, n in accounts}
        )

    async def _run(self, start_ns: int) -> WorkerResult:
        if self._generator is None or self._adapter is None:
            raise BenchError("a generator must be prepared before it runs")
        self._load_task = asyncio.current_task()
        # Collect garbage now, so that it does not delay the start of the load.
        gc.collect()
        timer = PreciseTimer()
        timer.open()
        delay_s = (start_ns - time.monotonic_ns()) / NS_PER_S
        clock = LoadClock(start_ns, time.time() + delay_s, timer)
        history, lag = (
            LineWriter(self._folder / name)
            for name in (HISTORY_FILE, GENERATOR_LAG_FILE)
        )
        try:
            report = await self._generator.run(clock, history, lag)
        finally:
            timer.close()
            history.close()
            lag.close()
        # Leave out the records that describe blocks. All load generators see the same
        # blocks, so only the coordinating process records them.
        observations = [
            line for line in self._adapter.observations() if "final_ns" not in line
        ]
        report.client_observations.extend(observations)
        return WorkerResult(report, self._sizes_of_sample_files())


GENERATORS_MAX = 256
CORES_PER_GENERATOR = 3
"""Most cores are left to the target, for which a session costs more CPU time."""
DEFAULT_GENERATORS_MAX = 16
LOCAL_WORKERS_LABEL = "processes of this machine"
WORKER_RESPONSE_TIMEOUT_S = 30.0
WORKER_PREPARE_TIMEOUT_S = 600.0
# Seconds allowed for sending the start time to every load generator.
LOAD_START_DELAY_S = 2.0
PROGRESS_POLL_INTERVAL_S = 0.25
# Extra seconds in the timeout for a whole load, to allow for a late start or a slow
# machine.
LOAD_TIMEOUT_MARGIN_S = 60.0
NON_ADDITIVE_PROVISION_STATS = ("gas_limit_of_an_order",)
CLOCK_PING_COUNT = 25
OUT_OF_ORDER_RECORDS_MAX = 10_000
RecordSortKey = tuple[int, int, int]


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """How many load generators to use, and where.

    Without a `scheduler_address`, `count` local processes are started. With the
    `scheduler_address` of a dask.distributed scheduler, `count` of its workers are
    used, or all if `count` is None. With `is_cluster`, the targets run on that
    scheduler's workers too.
    """

    count: int | None
    scheduler_address: str = ""
    is_cluster: bool = False

    def as_manifest_entry(self, count: int) -> dict[str, Any]:
        """Return the number and kind of load generators, for the run's manifest. The
        scheduler's address is left out, because it may have changed when the run is
        resumed.
        """
        remote = CLUSTER_WORKERS_LABEL if self.is_cluster else REMOTE_WORKERS_LABEL
        return {
            "count": count,
            "where": remote if self.scheduler_address else LOCAL_WORKERS_LABEL,
        }


def default_generator_count(cores: int) -> int:
    """Return how many generator processes to run on a machine with `cores` cores.

    The result is 1, which means this process, if the machine is small or the optional
    package dask.distributed is missing.
    """
    count = min(cores // CORES_PER_GENERATOR, DEFAULT_GENERATORS_MAX)
    return count if count > 1 and find_spec("distributed") else 1


def worker_settings(
    count: int | None, address: str, cluster: str = ""
) -> WorkerSettings | None:
    """Return the worker settings for the command-line options, or None to generate the
    load in this process.
    """
    if address and cluster:
        raise BenchError("--cluster also runs the load generators: leave out --workers")
    if count is None and not address and not cluster:
        return None
    if count is not None and not 1 <= count <= GENERATORS_MAX:
        raise BenchError(f"--generators: from 1 to {GENERATORS_MAX}, not {count}")
    return WorkerSettings(count, address or cluster, bool(cluster))


def worker_settings_for_resume(
    recorded: dict[str, Any] | None, settings: WorkerSettings | None
) -> WorkerSettings | None:
    """Return the load generator settings for resuming or repeating a run. The number of
    generators stays as recorded. Raises BenchError if the run used remote generators
    and no scheduler address is given.
    """
    if recorded is None:
        if settings is not None:
            raise BenchError(
                "this run was begun with the load of the bench's own process: resume "
                "without --generators, --workers and --cluster"
            )
        return None
    count = int(recorded["count"])
    address = "" if settings is None else settings.scheduler_address
    if settings is not None and settings.count not in (None, count):
        raise BenchError(
            f"this run was started with {count} generators, not {settings.count}"
        )
    was_cluster = recorded["where"] == CLUSTER_WORKERS_LABEL
    if was_cluster != (settings is not None and settings.is_cluster):
        raise BenchError(
            "this run used a cluster; name its scheduler with --cluster ADDRESS"
            if was_cluster
            else "this run did not use --cluster: leave it out, or begin a new run"
        )
    if recorded["where"] == REMOTE_WORKERS_LABEL and not address:
        raise BenchError(
            f"this run had {count} generators on {REMOTE_WORKERS_LABEL}; say where it "
            "is now with --workers tls://HOST:PORT"
        )
    return WorkerSettings(
        count, "" if recorded["where"] == LOCAL_WORKERS_LABEL else address, was_cluster
    )


class WorkerPool:
    """The load generator processes of a run, which all of its trials reuse.
    `actors` is the connection to their scheduler.
    """

    def __init__(
        self, members: Sequence[LoadWorker], actors: ActorGroup | None = None
    ) -> None:
        self.actors = actors
        self.load_workers = list(members)
        self.worker_infos: list[WorkerInfo] = []

    def __len__(self) -> int:
        return len(self.load_workers)

    @property
    def has_lost_a_worker(self) -> bool:
        """Whether a worker is known to be lost, including one that runs components."""
        return self.actors is not None and self.actors.lost_worker_error is not None

    async def collect_worker_info(self, own_version: str) -> None:
        """Collect each load generator's versions and hardware. Raises BenchError if a
        generator's chandlery version is not `own_version`.
        """
        self.worker_infos = await _call_all_workers(
            [worker.hello() for worker in self.load_workers]
        )
        for number, info in enumerate(self.worker_infos, 1):
            if info.chandlery_version != own_version:
                raise BenchError(
                    f"generator {number} has chandlery {info.chandlery_version}, this "
                    f"is {own_version}: install the same everywhere"
                )

    async def close(self) -> None:
        """Shut down every load generator."""
        await _clean_up_workers([worker.close() for worker in self.load_workers])


class DistributedLoadGenerator:
    """The combined load of all generators in one trial.

    `counts` is updated every PROGRESS_POLL_INTERVAL_S seconds. `adapter` is this
    process's own client, which reads back the stored orders after the load.
    """

    start_delay_s = LOAD_START_DELAY_S

    def __init__(
        self, pool: WorkerPool, assignment: LoadAssignment, adapter: TargetAdapter
    ) -> None:
        self._pool = pool
        self._assignment = assignment
        self._adapter = adapter
        self._arrivals_stopped = False
        self._clock_offsets: list[ClockOffset] = []
        self.counts = OperationCounts()

    def stop_arrivals(self) -> None:
        """Stop new arrivals. The workers are notified at the next poll."""
        self._arrivals_stopped = True

    async def set_clients(self, count: int) -> ClientStatus:
        """Divide a closed loop's clients among the generators, rounding up, and return
        their status. 0 ends the load.
        """
        share = math.ceil(count / len(self._pool))
        calls = [worker.set_clients(share) for worker in self._pool.load_workers]
        return combine_client_statuses(await _call_all_workers(calls))

    async def provision(self, progress: ProgressCallback) -> dict[str, float]:
        """Let each load generator create its customers. Then pass all accounts to this
        process's client, which needs them to check the stored orders.
        """
        results = list[ProvisionedCustomers]()
        count = len(self._pool)
        for shard, worker in enumerate(self._pool.load_workers):
            progress(f"generator {shard + 1} of {count} provisions its customers")
            assignment = replace(self._assignment, shard_index=shard, shard_count=count)
            call = worker.prepare(assignment)
            results.append(
                await _call_worker(call, shard + 1, WORKER_PREPARE_TIMEOUT_S)
            )
        accounts = [result.accounts for result in results]
        self._adapter.adopt({name: n for ids in accounts for name, n in ids.items()})
        workers = enumerate(self._pool.load_workers, 1)
        self._clock_offsets = [
            await _call_worker(measure_clock_offset(m.now), n) for n, m in workers
        ]
        return sum_provision_stats(results)

    async def run(
        self, clock: LoadClock, history: LineWriter, lag: LineWriter
    ) -> LoadReport:
        """Run the load and write the merged samples, even if it is interrupted."""
        workers = self._pool.load_workers
        starts_ns = [
            clock.start_ns + offset.monotonic_ns for offset in self._clock_offsets
        ]
        poller = asyncio.create_task(self._poll_progress())
        try:
            results = await _call_all_workers(
                [m.run(at_ns) for m, at_ns in zip(workers, starts_ns, strict=True)],
                max_load_duration_s(self._assignment.scenario),
            )
        except asyncio.CancelledError:
            with suppress(BenchError):
                files = await _call_all_workers(
                    [worker.interrupt() for worker in workers]
                )
                await self._fetch_samples(files, history, lag)
            raise
        finally:
            poller.cancel()
            # Ignore errors of the progress poller. It only feeds the progress display
            # and does not affect the samples.
            await asyncio.gather(poller, return_exceptions=True)
        await self._fetch_samples(
            [result.sample_file_sizes for result in results], history, lag
        )
        return self._merge_reports([result.report for result in results])

    async def finish(self) -> None:
        """Disconnect all load generators from the target."""
        await _clean_up_workers([worker.finish() for worker in self._pool.load_workers])

    async def _poll_progress(self) -> None:
        """Poll the load generators for their operation counts until cancelled. Each
        poll also tells them whether `stop_arrivals` has been called.
        """
        while True:
            workers = self._pool.load_workers
            worker_counts = await _call_all_workers(
                [m.progress(self._arrivals_stopped) for m in workers]
            )
            self.counts.completed_count = sum(
                counts.completed_count for counts in worker_counts
            )
            self.counts.unsuccessful_count = sum(
                counts.unsuccessful_count for counts in worker_counts
            )
            self.counts.slo_miss_count = sum(
                counts.slo_miss_count for counts in worker_counts
            )
            await asyncio.sleep(PROGRESS_POLL_INTERVAL_S)

    async def _fetch_samples(
        self, files: Sequence[dict[str, int]], history: LineWriter, lag: LineWriter
    ) -> None:
        """Fetch and merge the sample files of all load generators. For each generator,
        `files` maps its file names to their sizes.
        """
        root = Path(tempfile.mkdtemp(prefix="chandlery-samples-"))
        folders = [root / f"generator-{number}" for number in range(1, len(files) + 1)]
        try:
            workers = enumerate(
                zip(self._pool.load_workers, folders, files, strict=True), 1
            )
            for number, (worker, folder, sizes) in workers:
                folder.mkdir()
                for name, size in sizes.items():
                    await _fetch_sample_file(
                        worker, number, folder / Path(name).name, size
                    )
            await asyncio.to_thread(merge_histories, folders, history)
            await asyncio.to_thread(merge_loop_lag_samples, folders, lag)
        finally:
            shutil.rmtree(root, ignore_errors=True)

    def _merge_reports(self, reports: Sequence[LoadReport]) -> LoadReport:
        """Combine the load generators' reports, and list each generator's hardware and
        clock offset.
        """
        loads = [report.generator_stats for report in reports]
        policies = [
            str(report.trial_metadata["generator_scheduling"]) for report in reports
        ]
        generators = [
            {
                "cpu": info.cpu,
                "cores": info.cores,
                "python": info.python_version,
                "clock_offset_ms": offset.wall_ms,
                "clock_known_to_ms": offset.uncertainty_ms,
                "scheduling": scheduling,
                "load": asdict(load),
            }
            for info, offset, scheduling, load in zip(
                self._pool.worker_infos,
                self._clock_offsets,
                policies,
                loads,
                strict=True,
            )
        ]
        return LoadReport(
            GeneratorStats(
                sum(load.sessions for load in loads),
                sum(load.dropped for load in loads),
                sum(load.cpu_s for load in loads),
                max(load.wall_s for load in loads),
                sum(load.skipped for load in loads),
            ),
            {
                "generator_scheduling": ", ".join(sorted({*policies})),
                "generators": generators,
            },
            [line for report in reports for line in report.client_observations],
        )


def sum_provision_stats(prepared: Sequence[ProvisionedCustomers]) -> dict[str, float]:
    """Sum the load generators' statistics on creating customers. For the values named
    in NON_ADDITIVE_PROVISION_STATS, such as the gas limit, take the maximum instead.
    """
    stats: dict[str, float] = {}
    for result in prepared:
        for name, value in result.statistics.items():
            before = stats.get(name, 0.0)
            merged = (
                max(before, value)
                if name in NON_ADDITIVE_PROVISION_STATS
                else before + value
            )
            stats[name] = merged
    return stats


def max_load_duration_s(scenario: Scenario) -> float:
    """Return the maximum duration of the load, including its last session."""
    if scenario.is_closed_loop:
        return LOAD_DURATION_S_MAX  # The calls that steer it notice a silent generator.
    steps = max(len(kind.steps) for kind in scenario.sessions)
    session_s = steps * (scenario.patience_ms + scenario.think.max_ms) / 1000
    return (
        LOAD_START_DELAY_S
        + scenario.phases.load_duration_s
        + session_s
        + LOAD_TIMEOUT_MARGIN_S
    )


# Remote calls to the load generators


async def _call_all_workers[ResultT](
    calls: Sequence[Awaitable[ResultT]], timeout_s: float = WORKER_RESPONSE_TIMEOUT_S
) -> list[ResultT]:
    """Await one call per load generator, and return the results in order. The first
    error is raised as a BenchError that names the generator.
    """
    tasks = [
        asyncio.create_task(_call_worker(call, number, timeout_s))
        for number, call in enumerate(calls, 1)
    ]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _clean_up_workers(calls: Sequence[Awaitable[None]]) -> None:
    """Await one cleanup call per load generator, ignoring failures."""
    waits = [_call_worker(call, number) for number, call in enumerate(calls, 1)]
    await asyncio.gather(*waits, return_exceptions=True)


async def _call_worker[ResultT](
    call: Awaitable[ResultT], number: int, timeout_s: float = WORKER_RESPONSE_TIMEOUT_S
) -> ResultT:
    """Await a call to a load generator. Raises BenchError on failure or timeout."""
    try:
        async with asyncio.timeout(timeout_s):
            return await call
    except TimeoutError:
        problem = f"no answer within {timeout_s:g} s"
    except BenchError as error:
        problem = str(error)
    except (OSError, ValueError) as error:
        problem = f"it is lost: {error}"
    raise BenchError(f"generator {number}: {problem}")


async def _fetch_sample_file(
    worker: LoadWorker, number: int, path: Path, size: int
) -> None:
    """Fetch one file of samples."""
    with path.open("wb") as file:
        while file.tell() < size:
            chunk = await _call_worker(
                worker.read_sample_file_chunk(path.name, file.tell()), number
            )
            if not chunk:
                raise BenchError(
                    f"{path.name} ended after {file.tell()} of {size} bytes"
                )
            file.write(chunk)


# Clocks


@dataclass(frozen=True, slots=True)
class RemoteClockReading:
    """One request for a load generator's time; all values are nanoseconds.

    `sent_at_ns` and `received_at_ns` are the local monotonic times of the request and
    the response. `local_wall_ns` is the local wall time of the response. The `remote_*`
    fields are the generator's clock readings.
    """

    sent_at_ns: int
    received_at_ns: int
    local_wall_ns: int
    remote_monotonic_ns: int
    remote_wall_ns: int

    @property
    def round_trip_ns(self) -> int:
        """The round-trip time."""
        return self.received_at_ns - self.sent_at_ns


@dataclass(frozen=True, slots=True)
class ClockOffset:
    """How far a load generator's clocks are ahead of this process's clocks.

    `monotonic_ns` is the offset of the monotonic clock, and `wall_ms` that of the wall
    clock. `uncertainty_ms` is the maximum error of both.
    """

    monotonic_ns: int
    wall_ms: float
    uncertainty_ms: float


def estimate_clock_offset(pings: Sequence[RemoteClockReading]) -> ClockOffset:
    """Estimate a clock offset from the fastest ping. The remote clock was read between
    request and response, so the error is at most half the round-trip time.

    Source: Cristian, "Probabilistic clock synchronization", 1989.
    """
    best = min(pings, key=lambda ping: ping.round_trip_ns)
    half_ns = best.round_trip_ns // 2
    return ClockOffset(
        monotonic_ns=best.remote_monotonic_ns - (best.sent_at_ns + half_ns),
        wall_ms=(best.remote_wall_ns - (best.local_wall_ns - half_ns)) / NS_PER_MS,
        uncertainty_ms=best.round_trip_ns / 2 / NS_PER_MS,
    )


async def measure_clock_offset(
    now: Callable[[], Awaitable[tuple[int, int]]],
) -> ClockOffset:
    """Measure another machine's clock offset, given the `now` method of an actor."""
    pings = []
    for _ in range(CLOCK_PING_COUNT):
        sent_ns = time.monotonic_ns()
        remote_times = await now()
        # Read the wall clock first. The monotonic reading below ends the round trip, so
        # any pause between the two readings counts towards the error bound.
        wall_ns = time.time_ns()
        pings.append(
            RemoteClockReading(sent_ns, time.monotonic_ns(), wall_ns, *remote_times)
        )
    return estimate_clock_offset(pings)


# Merging


def merge_histories(folders: Sequence[Path], out: LineWriter) -> int:
    """Merge the operation logs of all load generators, ordered by completion time.
    `folders` must be in generator order. Return the number of operations.
    """
    histories = (
        _sorted_by_completion(
            _records_with_global_customer_ids(folder, shard, len(folders))
        )
        for shard, folder in enumerate(folders)
    )
    count = 0
    for _, record in heapq.merge(*histories, key=itemgetter(0)):
        out.write_operation(record)
        count += 1
    return count


def _records_with_global_customer_ids(
    folder: Path, shard: int, shards: int
) -> Iterator[OperationRecord]:
    """Yield one load generator's records, with its local customer numbers converted to
    global ones.
    """
    for record in iterate_records(folder / HISTORY_FILE):
        customer = global_customer_number(record.customer, shard, shards)
        yield replace(record, customer=customer)


def _sorted_by_completion(
    records: Iterable[OperationRecord],
) -> Iterator[tuple[RecordSortKey, OperationRecord]]:
    """Yield records sorted by completion time. A bounded heap is enough, because the
    input is nearly sorted: only a chain's receipts can be recorded slightly late.
    """
    heap: list[tuple[RecordSortKey, OperationRecord]] = []
    for record in records:
        key = (record.final_ns, record.session, record.step)
        if len(heap) < OUT_OF_ORDER_RECORDS_MAX:
            heapq.heappush(heap, (key, record))
        else:
            yield heapq.heappushpop(heap, (key, record))
    while heap:
        yield heapq.heappop(heap)


def merge_loop_lag_samples(folders: Sequence[Path], out: LineWriter) -> None:
    """Merge the event loop lag samples of all load generators, ordered by time."""
    lines = [
        {**line, "generator": shard}
        for shard, folder in enumerate(folders)
        for line in read_json_lines(folder / GENERATOR_LAG_FILE)
    ]
    for line in sorted(lines, key=lambda line: (line["second"], line["generator"])):
        out.write_line(line)


# The dask cluster


@asynccontextmanager
async def open_worker_pool(settings: WorkerSettings) -> AsyncIterator[WorkerPool]:
    """Start a pool of load generators, and shut it down on exit."""
    if settings.scheduler_address:
        async with connect_scheduler(settings.scheduler_address) as actors:
            yield await _wait_for_workers_and_start_pool(actors, settings.count)
        return
    distributed = import_distributed()
    import dask.config

    # Whoever can connect to Dask can run code, so each run has its own certificate. The
    # HTTP ports cannot be closed and ask for none, so they get no routes.
    security = distributed.Security.temporary()
    with (
        dask.config.set({"distributed.scheduler.http.routes": []}),
        dask.config.set({"distributed.worker.http.routes": []}),
        tempfile.TemporaryDirectory(prefix="chandlery-load-") as temp_dir,
        remove_folder_if_killed(Path(temp_dir)),
    ):
        cluster = distributed.LocalCluster(
            security=security,
            n_workers=settings.count,
            threads_per_worker=1,
            processes=True,
            host="127.0.0.1",
            dashboard_address=None,
            # The scheduler opens an HTTP port even without a dashboard, so let it pick
            # a free one.
            scheduler_kwargs={
                "dashboard_address": "127.0.0.1:0",
                "local_directory": temp_dir,
            },
            memory_limit=0,
            local_directory=temp_dir,
            env={"TMPDIR": temp_dir},
            preload=[DASK_PRELOAD_MODULE],
            asynchronous=True,
        )
        async with AsyncExitStack() as stack:
            with _shield_children_from_sigint():
                await stack.enter_async_context(cluster)
            async with connect_scheduler(
                cluster.scheduler_address, direct=True, security=security
            ) as actors:
                yield await _wait_for_workers_and_start_pool(actors, settings.count)


async def _wait_for_workers_and_start_pool(
    actors: ActorGroup, count: int | None
) -> WorkerPool:
    addresses = [*await actors.wait_for_workers(count or 1)][: count or GENERATORS_MAX]
    names = {
        address: f"generator {number}" for number, address in enumerate(addresses, 1)
    }
    return await start_load_generators(actors, names)


async def start_load_generators(
    actors: ActorGroup, names: Mapping[str, str]
) -> WorkerPool:
    """Start a load generator on each worker. `names` maps the workers' addresses to
    their names in messages. The generators are closed together with `actors`.
    """
    starts = (
        actors.start_actor(LoadWorker, address, name) for address, name in names.items()
    )
    pool = WorkerPool(await asyncio.gather(*starts), actors)
    await pool.collect_worker_info(version("chandlery"))
    return pool


@contextmanager
def _shield_children_from_sigint() -> Iterator[None]:
    """Keep the terminal's Ctrl-C from reaching processes started in the `with` block.

    This process can then stop them cleanly. A Ctrl-C that arrives during the block is
    delivered to this process when the block ends.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    received_signals: list[int] = []
    old_handler = signal.signal(
        signal.SIGINT, lambda number, _: received_signals.append(number)
    )
    # Start multiprocessing's resource tracker before blocking SIGINT, because starting
    # it unblocks SIGINT in this thread.
    resource_tracker.ensure_running()
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
        signal.signal(signal.SIGINT, old_handler)
        if received_signals:
            signal.raise_signal(signal.SIGINT)
