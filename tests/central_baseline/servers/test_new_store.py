"""Tests that real etcd members never mix the data of different stores or members."""

import asyncio
import shutil
from contextlib import closing

import pytest

from chandlery.central_baseline.servers.etcd import (
    EtcdServer,
    Member,
    MemberConfig,
    Membership,
    read_identity,
)
from chandlery.central_baseline.servers.etcd_identity import derive_identity_files
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from chandlery.common.processes.children import ProcessManager, ProcessStartError
from chandlery.common.processes.component import Component
from chandlery.common.processes.meter import ResourceMeter
from tests.central_baseline.test_lease_store import ask

pytestmark = pytest.mark.system


@pytest.fixture
async def machines(tmp_path):
    for name, text in derive_identity_files("secret", [LOOPBACK_HOST]).items():
        (tmp_path / name).write_text(text)
    tmp_path.chmod(0o777)  # Under root, etcd runs as another user.
    members = tuple(Member(n, LOOPBACK_HOST, *find_free_ports(2)) for n in "abc")
    meter = ResourceMeter(str(tmp_path))
    with ProcessManager(meter.on_process_exit) as processes:
        machines = []
        for own in members:
            config = MemberConfig(own, members, own.host, tmp_path / own.name, tmp_path)
            log = tmp_path / f"{own.name}.log"
            server = EtcdServer(config, log, lambda _: asyncio.sleep(0))
            machines.append(Component(own.name, "database", [server]))
            machines[-1].attach_to_supervisor(processes, meter)
        yield machines
        await asyncio.gather(*(machine.kill() for machine in machines))


async def run_once(machines, folder):
    """Start and stop all members, and return the identity of each."""
    await asyncio.gather(*(machine.start() for machine in machines))
    for machine in machines:  # A write also flushes what a member knows as committed.
        url = f"https://{machine.server_processes[0].address}/v3/kv/put"
        assert await ask("POST", url, folder, {"key": "AQ=="})
    await asyncio.gather(*(machine.kill() for machine in machines))
    return [read_identity(folder / machine.name) for machine in machines]


async def test_disk_of_an_earlier_store_is_replaced_if_all_start_together(
    machines, tmp_path
):
    [earlier] = {ids.store for ids in await run_once(machines, tmp_path)}
    for name in "abc":
        (tmp_path / name).rename(tmp_path / f"earlier-{name}")
    [later] = {ids.store for ids in await run_once(machines, tmp_path)}
    assert later != earlier
    shutil.rmtree(tmp_path / "c")
    (tmp_path / "earlier-c").rename(tmp_path / "c")
    assert {ids.store for ids in await run_once(machines, tmp_path)} == {later}


async def test_member_that_stops_waiting_closes_an_unfinished_handshake(machines):
    [server] = machines[0].server_processes
    waiting = asyncio.create_task(Membership(server._config).wait_for_place(1))
    await asyncio.sleep(0.1)
    port = server._config.own.peer_port
    reader, writer = await asyncio.open_connection(LOOPBACK_HOST, port)
    with closing(writer):
        with pytest.raises(ProcessStartError, match="not all other"):
            await waiting
        assert await asyncio.wait_for(reader.read(), 20) == b""


@pytest.mark.long
async def test_disk_of_a_replaced_member_returns_at_the_next_start(machines, tmp_path):
    first = await run_once(machines, tmp_path)
    (tmp_path / "c").rename(tmp_path / "unmounted")
    second = await run_once(machines, tmp_path)
    shutil.rmtree(tmp_path / "c")
    (tmp_path / "unmounted").rename(tmp_path / "c")
    third = await run_once(machines, tmp_path)
    assert first[:2] == second[:2] == third[:2]
    assert len({first[2], second[2], third[2]}) == 3
    assert third[2].store == first[2].store
    await asyncio.gather(*(machine.start() for machine in machines[:2]))
    assert await run_once(machines, tmp_path) == third, "a listed member keeps its data"
