"""Tests on real processes that each fault undoes only its own effect."""

import asyncio
import os
import shutil
import socket
import sys
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from chandlery.bench.clients.control import SupervisorClient
from chandlery.bench.faults.cgroups import Cgroups, why_no_cgroups
from chandlery.bench.faults.devices import (
    ClockShifter,
    DiskStaller,
    FillableTmpfsDisk,
    merge_preload_environments,
    why_no_preload_library,
    why_no_tmpfs,
)
from chandlery.bench.faults.effects import (
    EFFECT_BY_KIND,
    INJECTED_LINK_DELAY_S,
    PACKET_LOSS_FRACTION,
)
from chandlery.bench.faults.equipment import FaultTools, LinkRelays, SiteFaultTools
from chandlery.bench.faults.injector import KINDS, FaultInjector, FaultUnavailable
from chandlery.bench.faults.processes import component_state
from chandlery.bench.targets.launch import make_temp_folder_for_sockets
from chandlery.bench.workload.fault_kinds import (
    InjectionTool,
    fault_kinds_injectable_by,
)
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from chandlery.common.processes.control import CONTROL_SOCKET_FILE, ComponentState
from chandlery.common.relay import LinkConditions

DEADLINE_S = 60
DATAGRAMS = 40
SYMPTOMS = {
    "machine-loss": "paused",
    "pause": "paused",
    "kill": "dead",
    **dict.fromkeys(("partition", "split", "one-way", "disk-stall"), "cut"),
}
"""How a kind of fault shows, if not by its own name."""


@dataclass
class Target:
    control: SupervisorClient
    equipment: FaultTools
    port: int
    peer_port: int

    def injector(self) -> FaultInjector:
        ports = {"server": self.port, "peer": self.peer_port}
        links = [SimpleNamespace(target=n, address=f":{p}") for n, p in ports.items()]
        descriptor = cast("Any", SimpleNamespace(links=links))
        return FaultInjector(self.control, descriptor, self.equipment)

    async def begin(self, kind: str, where: str = "server") -> FaultInjector:
        await (injector := self.injector()).begin(kind, where)
        return injector

    def supports(self, kind: str) -> bool:
        with suppress(FaultUnavailable):
            return bool(self.injector().injection_method_for(kind))
        return False

    async def state(self) -> ComponentState:
        return await component_state(self.control, "server")

    async def symptoms(self) -> set[str]:
        if (state := (await self.state()).state) != "running":
            return {state}
        try:
            answers = self._answers()
        except ConnectionRefusedError:
            return {"starting"}
        if not answers:
            return {"cut"}
        felt = {"loss": len(answers) < DATAGRAMS}
        if self.equipment.relays is not None:
            link = self.equipment.relays.relays_between("server", "peer")[
                0
            ].link_to_server.conditions
            felt |= {"cut": link.is_partitioned, "delay": link.delay_s > 0}
            felt["loss"] |= link.packet_loss_rate > 0
        return {name for name in felt if felt[name]} | set(answers[-1].split())

    def _answers(self) -> list[str]:
        answers: list[str] = []
        with socket.socket(type=socket.SOCK_DGRAM) as peer, suppress(TimeoutError):
            peer.bind((LOOPBACK_HOST, self.peer_port))
            peer.connect((LOOPBACK_HOST, self.port))
            peer.settimeout(0.1)
            for _ in range(DATAGRAMS):
                peer.send(str(time.time() - time.monotonic()).encode())
            while len(answers) < DATAGRAMS:
                answers.append(peer.recv(99).decode())
        return answers

    async def expect(self, symptoms: set[str], context: object = "") -> None:
        deadline = time.monotonic() + DEADLINE_S
        while (seen := await self.symptoms()) != symptoms:
            assert time.monotonic() < deadline, (context, seen)
            await asyncio.sleep(0.02)


@pytest.fixture(params=["relay"])
async def target(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Target]:
    """Run the probe target with all the equipment that this machine allows."""
    if request.param == "kernel" and (reason := why_no_cgroups()):
        pytest.skip(reason)
    monkeypatch.setattr("chandlery.bench.faults.devices.TMPFS_DISK_SIZE_MB", 1)
    monkeypatch.setattr("chandlery.bench.faults.processes.CRASH_RESTART_DELAY_S", 0.05)
    folder, equipment, ports = (
        make_temp_folder_for_sockets("probe-"),
        FaultTools(),
        find_free_ports(2),
    )
    async with AsyncExitStack() as stack:
        stack.callback(shutil.rmtree, folder)
        (folder / "disk").mkdir()
        if request.param == "kernel":
            equipment.cgroups = stack.enter_context(Cgroups.with_unique_folder())
            (equipment.cgroups.folder / "peer").mkdir()
        else:
            equipment.relays = LinkRelays()
            stack.push_async_callback(equipment.relays.stop)
            await equipment.relays.add_relay("server", "peer", LOOPBACK_HOST, ports[1])
        if why_no_tmpfs() is None:
            equipment.fillable_disk_by_component["server"] = FillableTmpfsDisk.mount_at(
                folder / "disk"
            )
            stack.callback(equipment.fillable_disk_by_component["server"].unmount)
        preloads = {}
        if why_no_preload_library() is None:
            equipment.clock_shifter = ClockShifter(folder)
            equipment.disk_staller = DiskStaller(folder)
            preloads = merge_preload_environments(
                equipment.clock_shifter.environment, equipment.disk_staller.environment
            )
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "tests.bench.faults.probe_target"),
            *(folder, str(ports[0])),
            env=os.environ | preloads,
            stdout=asyncio.subprocess.PIPE,
        )
        stack.push_async_callback(process.communicate)
        stack.callback(process.terminate)
        assert process.stdout is not None
        assert await process.stdout.readline()
        control = SupervisorClient(folder / CONTROL_SOCKET_FILE)
        stack.push_async_callback(control.close)
        running = Target(control, equipment, *ports)
        await running.expect(set())
        yield running


def test_every_fault_kind_has_an_implementation() -> None:
    assert set(EFFECT_BY_KIND) == set(KINDS)


@pytest.mark.parametrize(
    ("target", "longer_first"),
    [
        ("relay", True),
        pytest.param("relay", False, marks=pytest.mark.long),
        pytest.param("kernel", True, marks=pytest.mark.long),
    ],
    indirect=["target"],
)
async def test_ending_one_of_two_overlapping_faults_leaves_the_other_active(
    target: Target, longer_first: bool
) -> None:
    kinds = [kind for kind in KINDS if target.supports(kind)]
    assert set(
        fault_kinds_injectable_by(
            InjectionTool.SUPERVISOR, InjectionTool.FREEZE, InjectionTool.PACKET_FILTER
        )
    ) <= set(kinds)
    lasting = [kind for kind in kinds if kind != "crash"]
    for pair in product(lasting, kinds):
        order = slice(None, None, 1 if longer_first else -1)
        longer, shorter = [await target.begin(kind) for kind in pair[order]][order]
        await shorter.end()
        symptom = SYMPTOMS.get(pair[0], pair[0])
        if symptom == "paused" and pair[1] == "kill" and not longer_first:
            symptom = "dead"  # A dead component is not started just to be frozen.
        await target.expect({symptom}, pair)
        await longer.end()
        await target.expect(set(), pair)


async def test_delay_and_loss_on_one_link_apply_together(target: Target) -> None:
    await target.begin("delay")
    await target.begin("loss")
    assert target.equipment.relays is not None
    (link,) = target.equipment.relays.relays_between("server", "peer")
    assert link.link_to_client.conditions == LinkConditions(
        False, INJECTED_LINK_DELAY_S, PACKET_LOSS_FRACTION
    )


@pytest.mark.parametrize("target", ["relay", "kernel"], indirect=True)
async def test_machine_loss_fault_leaves_connections_unanswered_until_a_restart(
    target: Target,
) -> None:
    address, before = (LOOPBACK_HOST, target.port), await target.state()
    with socket.create_connection(address, DEADLINE_S) as established:
        fault = await target.begin("machine-loss")
        established.settimeout(0.3)
        established.sendall(b"?")
        with pytest.raises(TimeoutError):
            established.recv(1)
        with pytest.raises(TimeoutError), socket.create_connection(address, 0.3) as new:  # noqa: PT012
            assert target.equipment.cgroups is None, "packet filters drop the handshake"
            new.recv(1)
    await fault.end()
    await target.expect(set())
    assert (await target.state()).pid != before.pid


async def test_kill_fault_closes_the_port_while_pause_fault_keeps_the_process(
    target: Target,
) -> None:
    fault = await target.begin("kill")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((LOOPBACK_HOST, target.port))
    await fault.end()
    before = await target.state()
    await (await target.begin("pause")).end()
    assert (await target.state()).pid == before.pid


async def test_paused_server_stays_paused_when_an_outage_of_its_region_ends(
    target: Target,
) -> None:
    target.equipment.sites = SiteFaultTools(LinkRelays(), {"tokyo": ["server"]})
    longer = await target.begin("pause")
    await (await target.begin("machine-loss", "tokyo")).end()
    assert await target.symptoms() == {"paused"}
    await longer.end()
    assert (await target.state()).restarts == 1


async def test_disk_stall_is_not_run_if_the_component_lacks_its_library(
    target: Target, tmp_path: Path
) -> None:
    if reason := why_no_preload_library():
        pytest.skip(reason)
    target.equipment.disk_staller = DiskStaller(tmp_path)
    with pytest.raises(FaultUnavailable, match="has not loaded the library"):
        await target.begin("disk-stall")
    target.equipment.disk_staller = None
    with pytest.raises(FaultUnavailable, match="not set up"):
        await target.begin("disk-stall")


async def test_partly_injected_fault_is_undone(target: Target) -> None:
    with pytest.raises(FaultUnavailable, match="no component 'missing'"):
        await target.begin("pause", "server+missing")
    await target.expect(set())
