"""Measures briefly whether a user's service, or a chain on py-evm, can take a
scenario's arrival rate.

The clients of a closed loop are doubled until the service is fast enough for the rate,
or until it is saturated. A fast service therefore passes with its first reading. The
samples only choose a rate (see `workload.fitting`), and are part of no result.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

from chandlery.bench.clients.interface import ProgressCallback, SetupResult
from chandlery.bench.harness.adapter import WorkloadAdapter
from chandlery.bench.harness.loading import WorkloadFile
from chandlery.bench.load.closed_loop import ClosedLoopGenerator
from chandlery.bench.results.document import format_count
from chandlery.bench.results.folder import GENERATOR_LAG_FILE, HISTORY_FILE
from chandlery.bench.results.machine import package_versions
from chandlery.bench.results.records import Observation
from chandlery.bench.results.samples import iterate_records
from chandlery.bench.running.saturation import ClientController
from chandlery.bench.running.session import LoadSession
from chandlery.bench.targets.launch import RunningTarget
from chandlery.bench.targets.spec import TargetSpec
from chandlery.bench.workload.fitting import UTILIZATION_MAX, highest_rate
from chandlery.bench.workload.scenario import (
    LOAD_DURATION_S_MAX,
    Scenario,
    SweepSettings,
    derive_scenario_for_closed_loop,
)
from chandlery.bench.workload.schedule import make_schedule
from chandlery.common.install_info import RUST_EXTENSION_PACKAGE_NAME

CAPACITY_FOLDER = "capacity"
READING_S = 1.5
CLIENT_COUNTS = (1, 2, 4, 8, 16, 32, 64, 128)
GAIN_MIN = 1.5
"""A service is saturated if four times the clients gain no more than this factor."""
RATE_LIMIT_HEADROOM = 1.5
"""The closed loop sends at most this multiple of the throughput that it looks for."""
SHOP_PLAN_S = 120.0
"""The shop's sessions are planned for this long at the rate limit, which is far more
than the readings need. A chain's customers are funded for all of them beforehand.
"""


def falls_back_to_pyevm(spec: TargetSpec) -> bool:
    """Return whether a local chain runs on py-evm for lack of the native executor."""
    has_choice = spec.kind == "validators" and not {"pyevm", "native"} & {*spec.options}
    return has_choice and RUST_EXTENSION_PACKAGE_NAME not in package_versions()


def derive_capacity_scenario(
    scenario: Scenario, needed: float, is_shop: bool
) -> Scenario:
    """Return the closed loop that looks for `needed` sessions per second."""
    settings = SweepSettings(sessions_per_s_max=RATE_LIMIT_HEADROOM * needed)
    planned_s = SHOP_PLAN_S if is_shop else LOAD_DURATION_S_MAX
    return derive_scenario_for_closed_loop(
        replace(scenario, knee=settings, sites=()),
        settings.sessions_per_s_max * planned_s,
    )


async def measure_capacity(
    target: RunningTarget,
    scenario: Scenario,
    workload: WorkloadFile | None,
    target_folder: Path,
    progress: ProgressCallback,
    setup_results: list[SetupResult] | None = None,
) -> float:
    """Return the successful sessions per second that a target reached. That is its
    capacity only if it is too low for the scenario. For a target that keeps running,
    `setup_results` receives the setup with which its next load continues.
    """
    needed = highest_rate(scenario) / UTILIZATION_MAX
    scenario = derive_capacity_scenario(scenario, needed, is_shop=workload is None)
    folder = target_folder / CAPACITY_FOLDER
    folder.mkdir(parents=True, exist_ok=True)
    session = LoadSession(target, scenario, folder, progress, workload)
    async with session.connect_to_target():
        setup = await session.adapter.setup(scenario.customers, progress)
        plan = make_schedule(scenario, scenario.seed, setup.catalogue_size, kept_max=0)
        load = ClosedLoopGenerator(scenario, session.adapter, plan)
        await load.provision(progress)
        controller = ClientController(load.set_clients, scenario, progress)

        async def read(clients: int) -> Observation:
            progress(f"measuring its capacity with {format_count(clients, 'client')}")
            await controller.settle(clients)
            return await controller.observe(clients, READING_S)

        async with session.recording_samples(load.start_delay_s):
            history = session.sample_writers[HISTORY_FILE]
            lag = session.sample_writers[GENERATOR_LAG_FILE]
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(load.run(session.clock, history, lag))
                    await session.clock.sleep_until(0)
                    capacity = await find_capacity(read, needed)
                    await load.set_clients(0)
            except BaseExceptionGroup as errors:
                raise errors.exceptions[0] from None
        if setup_results is not None:
            assert isinstance(session.adapter, WorkloadAdapter), "there are no sites"
            records = iterate_records(folder / HISTORY_FILE)
            setup_results.append(await session.adapter.extend_setup(records))
    return capacity


async def find_capacity(
    read: Callable[[int], Awaitable[Observation]], needed: float
) -> float:
    """Return the first throughput that reaches `needed`, or else the mean of the two
    best readings up to saturation. `read` measures with a number of clients.
    """
    ladder: list[Observation] = []
    for clients in CLIENT_COUNTS:
        reading = await read(clients)
        if reading.sessions_per_s >= needed:
            return reading.sessions_per_s
        ladder.append(reading)
        if (
            len(ladder) > 2
            and reading.sessions_per_s <= GAIN_MIN * ladder[-3].sessions_per_s
        ):
            break
    best = sorted(reading.sessions_per_s for reading in ladder)[-2:]
    return sum(best) / len(best)
