"""`chandlery fault DIR disk-loss|power-loss|corruption|compromise NAME...`

The command injects the benchmark's faults into a network or topology whose supervisor
is running, and leaves the recovery to the user. Files that it takes away are kept in
the directory. Only a compromise of a database changes orders permanently.

A power loss needs loop devices, so the servers move to them for a few seconds, and then
back. If the command is killed with SIGKILL meanwhile, the devices stay mounted, because
they have the only current data.
"""

import argparse
import asyncio
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from shlex import quote

from chandlery.bench.clients.control import SupervisorClient
from chandlery.bench.errors import BenchError, check_range
from chandlery.bench.faults.equipment import FaultTools
from chandlery.bench.faults.injector import FaultInjector
from chandlery.bench.faults.loop_disk import LoopDisk, why_no_loop_disk
from chandlery.bench.faults.processes import uninterrupted
from chandlery.bench.faults.storage import REMOVED_FOLDER, ServerStorage
from chandlery.bench.results.descriptor import load_descriptor
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.workload.fault_kinds import (
    COMPROMISE_FAULT,
    DISK_LOSS_FAULT,
    POWER_LOSS_FAULT,
)
from chandlery.bench.workload.scenario import ALL_COMPONENTS
from chandlery.common.commands import print_json
from chandlery.common.documents import did_you_mean_hint
from chandlery.common.processes.control import control_socket_path

POWER_LOSS_DELAY_S_MAX = 3600.0
COMPROMISE_DURATION_S_MAX = 3600.0


def run(arguments: argparse.Namespace) -> int:
    """Inject the fault, and print the evidence that it took effect."""
    directory: Path = arguments.directory
    names, evidence = run_event_loop(_inject(directory.absolute(), arguments))
    if arguments.json:
        print_json({"op": arguments.op, "components": names, "evidence": evidence})
        return 0
    print("\n".join(evidence))
    if arguments.op not in (POWER_LOSS_FAULT, COMPROMISE_FAULT):
        print(f"the intact files are kept in {directory / REMOVED_FOLDER}")
    if arguments.op == DISK_LOSS_FAULT:
        restart = f"chandlery fault {quote(str(directory))} restart"
        for name in names:
            print(f"{name} stays down until you recover it and run `{restart} {name}`")
    return 0


async def _inject(
    directory: Path, arguments: argparse.Namespace
) -> tuple[list[str], list[str]]:
    """Return the components that were hit, and the evidence."""
    control = SupervisorClient(control_socket_path(directory))
    try:
        roles = {state.name: state.role for state in await control.components()}
        names = _choose_components(arguments.components, list(roles))
        storage = ServerStorage(directory, roles)
        tools = FaultTools(folder=directory, storage=storage)
        descriptor = load_descriptor(directory / "descriptor.json")
        injector = FaultInjector(control, descriptor, tools)
        if arguments.op == COMPROMISE_FAULT:
            await _compromise(injector, names, arguments)
            return names, injector.report.evidence or [
                "the operators found nothing to do"
            ]
        if arguments.op != POWER_LOSS_FAULT:
            await injector.begin(arguments.op, names, getattr(arguments, "seed", 0))
            return names, injector.report.evidence
        delay_s = check_range("--after", arguments.after, 0, POWER_LOSS_DELAY_S_MAX)
        async with _on_loop_disks(control, tools, storage.servers_with_data(names)):
            print(f"the power fails in {delay_s:g} s", file=sys.stderr)
            await asyncio.sleep(delay_s)
            await injector.begin(POWER_LOSS_FAULT, names)
            await injector.undo()
        await injector.wait_until_running(names)
        return names, injector.report.evidence
    finally:
        await control.close()


async def _compromise(
    injector: FaultInjector, names: list[str], arguments: argparse.Namespace
) -> None:
    limit_s = COMPROMISE_DURATION_S_MAX
    duration_s = check_range("--duration", arguments.duration, 0, limit_s)
    await injector.begin(COMPROMISE_FAULT, names, censored_account=arguments.customer)
    try:
        print(f"dishonest for {duration_s:g} s: {', '.join(names)}", file=sys.stderr)
        await asyncio.sleep(duration_s)
    finally:
        await uninterrupted(injector.end())


def _choose_components(given: Sequence[str], known: list[str]) -> list[str]:
    if list(given) == [ALL_COMPONENTS]:
        return known
    for name in given:
        if name not in known:
            raise BenchError(
                f"there is no component '{name}'; {did_you_mean_hint(name, known)}"
            )
    return list(dict.fromkeys(given))


@asynccontextmanager
async def _on_loop_disks(
    control: SupervisorClient, tools: FaultTools, names: Sequence[str]
) -> AsyncIterator[None]:
    """Run servers on loop devices during the block, and restart them around it."""
    if reason := why_no_loop_disk():
        raise BenchError(reason)
    storage, processes = tools.storage, tools.process_fault_tracker
    assert storage is not None

    async def move_to_disks() -> None:
        async with processes.stopped(control, names):
            for name in names:
                disk = LoopDisk(storage.folder_of(name), storage.root / f"{name}.disk")
                await asyncio.to_thread(disk.mount)
                storage.loop_disks[name] = disk

    async def move_back() -> None:
        errors = []
        async with processes.stopped(control, list(storage.loop_disks)):
            for disk in storage.loop_disks.values():
                try:
                    await asyncio.to_thread(disk.move_back)
                except BenchError as error:
                    errors.append(str(error))
            if errors:
                raise BenchError("\n".join(errors))

    try:
        print(f"restarting {', '.join(names)} on loop devices", file=sys.stderr)
        await uninterrupted(move_to_disks())
        yield
    finally:
        await uninterrupted(move_back())
