"""Tests that a component's servers start and stop together."""

import asyncio
import fcntl
import os
import signal
import time
from pathlib import Path
from typing import IO

import psutil
import pytest

from chandlery.common.processes import meter as meter_module
from chandlery.common.processes.children import ProcessManager, ProcessStartError
from chandlery.common.processes.component import Component, RunState
from chandlery.common.processes.meter import ResourceMeter, is_process_alive
from tests.central_baseline.waiting import until
from tests.common.processes.plain import (
    BURN,
    DIE,
    HEADLESS,
    REWRITE,
    SLEEP,
    TOLD,
    WITH_CHILD,
    PlainServer,
)


def component(
    processes: ProcessManager, meter: ResourceMeter, *servers: PlainServer
) -> Component:
    made = Component("unit", "web", list(servers))
    made.attach_to_supervisor(processes, meter)
    return made


def cpu_seconds(meter: ResourceMeter) -> float:
    return meter.component_usage("unit").cpu_seconds


async def test_kill_ends_the_whole_process_tree_across_sessions(
    processes: ProcessManager, meter: ResourceMeter, tmp_path: Path
) -> None:
    unit = component(processes, meter, PlainServer(WITH_CHILD, tmp_path / "log"))
    await unit.start()
    await until(lambda: len(meter.scan_component_pids("unit")) == 2)
    tree = [psutil.Process(pid) for pid in meter.scan_component_pids("unit")]
    await unit.kill()
    assert not any(process.is_running() for process in tree)
    assert (unit.state, unit.exit_description) == (RunState.DEAD, "signal 9")


FORK_ON_REQUEST = """
import pathlib, subprocess, sys, time
folder = pathlib.Path(FOLDER)
while not (folder / "request").exists():
    time.sleep(0.01)
child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)"], env={})
(folder / "draft").write_text(str(child.pid))
(folder / "draft").rename(folder / "child")
time.sleep(60)
"""


async def test_kill_ends_a_process_that_was_forked_after_the_scan(
    processes, meter, tmp_path, monkeypatch
):
    """Like a PostgreSQL backend, the child has no environment that identifies it."""
    code = FORK_ON_REQUEST.replace("FOLDER", repr(str(tmp_path)))
    unit = component(processes, meter, PlainServer(code, tmp_path / "log"))
    await unit.start()
    scan = meter.scan_component_pids

    def scan_and_then_fork(name):
        pids = scan(name)
        (tmp_path / "request").touch()
        while not (tmp_path / "child").exists():
            time.sleep(0.01)
        return pids

    monkeypatch.setattr(meter, "scan_component_pids", scan_and_then_fork)
    await unit.kill()
    assert not is_process_alive(int((tmp_path / "child").read_text()))


FORK_SLOWLY = """
import contextlib, mmap, os, time
# A fork copies the page tables of this memory, which takes milliseconds.
memory = mmap.mmap(-1, 256 << 20, flags=mmap.MAP_PRIVATE)
with contextlib.suppress(OSError):  # The kernel may have no huge pages.
    memory.madvise(mmap.MADV_NOHUGEPAGE)
memory[::4096] = bytes(len(memory) // 4096)
for _ in range(100):
    if os.fork() == 0:
        break
time.sleep(60)
"""


async def test_pause_stops_a_child_whose_fork_was_in_progress(
    processes, meter, tmp_path
):
    unit = component(processes, meter, PlainServer(FORK_SLOWLY, tmp_path / "log"))
    await unit.start()
    server = psutil.Process(unit.pid)
    await until(server.children)
    try:
        for _ in range(10):
            await unit.pause()
            statuses = {child.status() for child in server.children()}
            assert statuses == {psutil.STATUS_STOPPED}
            unit.resume()
            await asyncio.sleep(0.005)
    finally:
        await unit.kill()


async def test_a_process_is_dead_only_when_its_last_thread_has_ended(
    processes: ProcessManager, meter: ResourceMeter, tmp_path: Path
) -> None:
    """Linux shows a zombie once the main thread exits, while ports and locks are still
    held.
    """
    unit = component(processes, meter, PlainServer(HEADLESS, tmp_path / "log"))
    await unit.start()
    process = psutil.Process(unit.pid)
    await until(lambda: process.status() == psutil.STATUS_ZOMBIE)
    assert is_process_alive(process.pid)
    await unit.kill()
    assert not process.is_running()
    assert not is_process_alive(process.pid)
    with (tmp_path / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)


async def test_servers_supervised_as_a_group_are_all_killed_when_one_dies(
    processes: ProcessManager, meter: ResourceMeter, tmp_path: Path
) -> None:
    first = PlainServer(SLEEP, tmp_path / "first", "first")
    second = PlainServer(SLEEP, tmp_path / "second", "second")
    unit = component(processes, meter, first, second)
    await unit.start()
    tree = meter.scan_component_pids("unit")
    os.kill(tree[-1], signal.SIGKILL)
    await until(lambda: unit.state is RunState.DEAD)
    assert not any(psutil.pid_exists(pid) for pid in tree)
    assert unit.exit_description == "signal 9"


async def test_start_error_includes_the_exit_code_and_log(
    processes: ProcessManager, meter: ResourceMeter, tmp_path: Path
) -> None:
    server = PlainServer(DIE, tmp_path / "log", ready=False)
    unit = component(processes, meter, server)
    with pytest.raises(ProcessStartError, match=r"(?s)code 3.*no disk today"):
        await unit.start()
    assert unit.state is RunState.DEAD


async def test_a_paused_component_uses_no_cpu_until_it_is_resumed(
    processes: ProcessManager, meter: ResourceMeter, tmp_path: Path
) -> None:
    unit = component(processes, meter, PlainServer(BURN, tmp_path / "log"))
    await unit.start()
    await unit.pause()
    process = psutil.Process(meter.scan_component_pids("unit")[0])
    assert process.status() == psutil.STATUS_STOPPED
    before = process.cpu_times().user
    unit.resume()
    await until(lambda: process.cpu_times().user > before)
    await unit.stop()
    assert unit.state is RunState.STOPPED
    assert not process.is_running()


class Draining(PlainServer):
    """A server that drains on SIGTERM and quits immediately on SIGINT."""

    quit_signal = signal.SIGINT


@pytest.mark.parametrize(
    ("server", "hand_over", "told"),
    [
        (Draining, True, "SIGTERM"),
        (Draining, False, "SIGINT"),
        (PlainServer, False, "SIGTERM"),
    ],
)
async def test_graceful_stop_sends_sigterm_and_fast_stop_sends_the_configured_signal(
    processes: ProcessManager,
    meter: ResourceMeter,
    tmp_path: Path,
    server: type[PlainServer],
    hand_over: bool,
    told: str,
) -> None:
    unit = component(processes, meter, server(TOLD, tmp_path / "log"))
    await unit.start()
    await until((tmp_path / "listens").exists)
    await unit.stop(hand_over)
    assert (tmp_path / "told").read_text() == told


async def test_measured_disk_writes_of_a_process_do_not_exceed_the_bytes_it_wrote(
    processes: ProcessManager, meter: ResourceMeter, tmp_path: Path
) -> None:
    """Some kernels count the whole of a large folio for each page that is synced."""
    unit = component(processes, meter, PlainServer(REWRITE, tmp_path / "log"))
    await unit.start()
    await until((tmp_path / "written").exists)
    meter.sample_processes()
    few = 4096  # Allow for other writes, such as those to pipes.
    assert meter.component_usage("unit").write_bytes <= (8 << 20) + 40 * 8192 + few
    await unit.stop()


async def test_disk_write_total_of_a_killed_process_is_kept_if_proc_io_is_unreadable(
    processes: ProcessManager,
    meter: ResourceMeter,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Once a process has released its memory, only root can read /proc/PID/io."""
    unit = component(processes, meter, PlainServer(REWRITE, tmp_path / "log"))
    await unit.start()
    await until((tmp_path / "written").exists)
    meter.sample_processes()
    written = meter.component_usage("unit").write_bytes

    def guarded(path: str, mode: str) -> IO[bytes]:
        if path.endswith("/io"):
            raise PermissionError(path)
        return open(path, mode)

    monkeypatch.setattr(meter_module, "open", guarded, raising=False)
    await unit.kill()
    assert meter.component_usage("unit").write_bytes == written


async def test_measured_cpu_time_still_includes_a_process_after_it_is_killed(
    processes: ProcessManager, meter: ResourceMeter, tmp_path: Path
) -> None:
    unit = component(processes, meter, PlainServer(BURN, tmp_path / "log"))
    await unit.start()
    await until(lambda: bool(meter.sample_processes()) and cpu_seconds(meter) > 0.2)
    before = cpu_seconds(meter)
    await unit.kill()
    assert cpu_seconds(meter) >= before
    assert meter.component_usage("unit").rss_bytes == 0
