"""Tests that sites emulated on one machine have the configured latencies."""

import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from statistics import median

import pytest

from chandlery.bench.clients.http import HttpClient
from chandlery.bench.faults.devices import why_no_preload_library
from chandlery.bench.faults.distances import SiteNetwork
from chandlery.bench.running.session import (
    LoadSession,
    SteadyLoadPlan,
    open_steady_load_session,
)
from chandlery.bench.targets.launch import Launcher
from chandlery.bench.workload.sites import Site, parse_sites_option
from chandlery.common.emulated_network import EmulatedNetwork
from chandlery.common.processes.meter import COMPONENT_TAG_ENV_VAR

pytestmark = pytest.mark.skipif(
    why_no_preload_library() is not None, reason=str(why_no_preload_library())
)
TRIES = 25
MANY = 100
DEADLINE_S = 60
SMALL = "/nothing"  # This response fits in one packet, unlike the page.
WORLD = "frankfurt,virginia,tokyo,sydney"
LOAD_PER_S = 16.0  # sessions per second, as in the scenario `world`
SERVER = """
import socket
s = socket.create_server(("127.0.0.1", 0))
print(s.getsockname()[1], flush=True)
while True:
    c = s.accept()[0]
    while data := c.recv(64):
        c.sendall(data)
"""
CLIENT = """
import socket, sys, time
c = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
for _ in range(int(sys.argv[2])):
    began = time.monotonic()
    c.sendall(b"x")
    assert c.recv(1) == b"x"
    print(time.monotonic() - began, flush=True)
"""


async def assert_round_trips(
    measure: Callable[[], Awaitable[float]], count: int, round_trip_s: float
) -> None:
    """Assert that an exchange takes this number of round trips.

    A busy machine only adds time, so the exchange is repeated until one is undisturbed.
    The long test below measures how accurate the delay is.
    """
    async with asyncio.timeout(DEADLINE_S):
        while (took := await measure() / round_trip_s) >= count + 0.4:
            print(f"{took:.2f} round trips")
    assert took >= 0.95 * count


async def request_s(http: HttpClient) -> float:
    began_s = time.monotonic()
    await http.request("GET", SMALL)
    return time.monotonic() - began_s


async def started(
    distances: SiteNetwork, component: str, *words: str
) -> asyncio.subprocess.Process:
    """Start a program as a component of the target."""
    own = {COMPONENT_TAG_ENV_VAR: f"/any/where:{component}"}
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", *words),
        env={**os.environ, **distances.environment, **own},
        stdout=asyncio.subprocess.PIPE,
    )


async def echoes_s(
    distances: SiteNetwork, component: str, port: str, tries: int = TRIES
) -> list[float]:
    """Return the echo times in seconds from this component to the port."""
    client = await started(distances, component, CLIENT, port, str(tries))
    told, _ = await client.communicate()
    return [*map(float, told.split())]


@pytest.mark.parametrize("tries_wires", [True, False])
async def test_echo_between_emulated_regions_takes_the_configured_round_trip_time(
    tries_wires: bool, tmp_path: Path
) -> None:
    sites = parse_sites_option("virginia,frankfurt")
    stands = {"server": 0, "near": 0, "far": 1}
    distances = await SiteNetwork.open(tmp_path, sites, stands, tries_wires=tries_wires)
    server = await started(distances, "server", SERVER)
    try:
        assert server.stdout is not None
        port = (await server.stdout.readline()).decode().strip()
        distances.enable_delays()
        round_trip_s = sites[0].round_trips_ms[1] / 1000

        async def quickest_s(component: str) -> float:
            return min(await echoes_s(distances, component, port))

        await assert_round_trips(partial(quickest_s, "near"), 0, round_trip_s)
        await assert_round_trips(partial(quickest_s, "far"), 1, round_trip_s)
    finally:
        server.kill()
        await server.wait()
        await distances.stop()


async def test_etcd_members_reach_each_other_over_the_link_between_their_sites(
    tmp_path: Path,
) -> None:
    sites = parse_sites_option("virginia,frankfurt")
    stands = {"db1": 0, "near": 0, "far": 1}
    distances = await SiteNetwork.open(tmp_path, sites, stands, tries_wires=False)
    ports = distances.environment["CHANDLERY_ETCD_RELAYS"].removeprefix("db1=")
    advertised, own = ports.split(":")
    distances.environment = {}  # Like etcd, these programs do not load the library.
    server = await started(distances, "db1", SERVER.replace(", 0)", f", {own})"))
    client = f"open('/proc/self/comm', 'w').write('etcd')\n{CLIENT}"
    try:
        assert server.stdout is not None
        await server.stdout.readline()
        distances.enable_delays()

        async def quickest_s(component: str) -> float:
            process = await started(distances, component, client, advertised, "5")
            return min(map(float, (await process.communicate())[0].split()))

        round_trip_s = sites[0].round_trips_ms[1] / 1000
        await assert_round_trips(partial(quickest_s, "near"), 0, round_trip_s)
        await assert_round_trips(partial(quickest_s, "far"), 1, round_trip_s)
    finally:
        server.kill()
        await server.wait()
        await distances.stop()


async def test_latency_emulation_falls_back_to_relays_without_network_namespaces(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse() -> EmulatedNetwork:
        raise PermissionError

    monkeypatch.setattr(EmulatedNetwork, "open", refuse)
    distances = await SiteNetwork.open(
        tmp_path, parse_sites_option("virginia,frankfurt"), {}
    )
    await distances.stop()
    assert distances.delay_method == "relay"


@pytest.mark.parametrize(
    "target", ["single", pytest.param("validators-1", marks=pytest.mark.long)]
)
async def test_request_from_another_region_is_delayed_by_one_emulated_round_trip(
    target: str, tmp_path: Path
) -> None:
    sites: tuple[Site, ...] = parse_sites_option("sydney,frankfurt")
    launcher = Launcher(target, tmp_path, sites=sites)
    try:
        running = await launcher.start()
        assert running.site_network is not None
        (component,) = running.site_network.site_by_component
        centre = running.site_network.site_by_component[component]
        round_trip_s = sites[0].round_trips_ms[1] / 1000
        for site in range(2):
            seen = await running.site_network.descriptor_for_site(
                running.descriptor, site
            )
            http = HttpClient([seen.endpoints[0].url])
            await http.open()
            running.site_network.enable_delays()
            count = int(site != centre)
            await assert_round_trips(partial(request_s, http), count, round_trip_s)
            await http.close()
    finally:
        await launcher.stop()


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("target", ["replicated", "validators-4"])
async def test_emulated_delays_stay_accurate_under_benchmark_load(
    target: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Measure the median latency that distance adds, for customers and between the
    target's machines. Near and far requests alternate, so machine load affects both.
    """
    plan = SteadyLoadPlan(target, tmp_path, 240.0, LOAD_PER_S, sites=WORLD)
    async with open_steady_load_session(plan, lambda text: None) as session:
        distances = session.running_target.site_network
        assert distances is not None
        there = session.descriptor.endpoints[0].component
        centre = distances.site_by_component[there]
        customers = await customers_wait_s(session, there)
        machines = await machines_wait_s(distances, there)
    own, told = distances.sites[centre], []
    for what, waits_s in (("customers", customers), ("machines", machines)):
        for site, waited_s in waits_s.items():
            way_ms = 1000 * (median(waited_s) - median(waits_s[centre]))
            told.append(
                (what, distances.sites[site].name, way_ms, own.round_trips_ms[site])
            )
    with capsys.disabled():
        print(f"\n{target}, to {own.name}: way and round trip in ms", *told, sep="\n")
    assert all(
        way_ms == pytest.approx(true_ms, rel=0.05) for *_, way_ms, true_ms in told
    )


async def customers_wait_s(
    session: LoadSession, component: str
) -> dict[int, list[float]]:
    """Return each site's latencies to the same endpoint."""
    distances = session.running_target.site_network
    assert distances is not None
    clients = {}
    for site in range(len(distances.sites)):
        seen = await distances.descriptor_for_site(session.descriptor, site)
        (url,) = [end.url for end in seen.endpoints if end.component == component]
        clients[site] = HttpClient([url])
        await clients[site].open()
    waits_s: dict[int, list[float]] = {site: [] for site in clients}
    for _ in range(MANY):
        for site, http in clients.items():
            began_s = time.monotonic()
            await http.request("GET", SMALL)
            waits_s[site].append(time.monotonic() - began_s)
    for http in clients.values():
        await http.close()
    return waits_s


async def machines_wait_s(
    distances: SiteNetwork, component: str
) -> dict[int, list[float]]:
    """Return the latencies to this component from one machine in each site."""
    others = {site: name for name, site in distances.site_by_component.items()}
    server = await started(distances, component, SERVER)
    try:
        assert server.stdout is not None
        port = (await server.stdout.readline()).decode().strip()
        waits_s: dict[int, list[float]] = {site: [] for site in others}
        for _ in range(MANY // TRIES):
            for site, name in others.items():
                waits_s[site] += await echoes_s(distances, name, port)
        return waits_s
    finally:
        server.kill()
        await server.wait()
