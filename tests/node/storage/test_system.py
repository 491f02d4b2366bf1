"""Tests of named worker threads that run work in order, and of durable file writes."""

import asyncio
import sys
import threading
from pathlib import Path

import pytest

from chandlery.node.storage import system as files
from chandlery.node.storage.system import (
    OS_FILE_SYSTEM,
    BlockingWorkThread,
    start_worker_threads,
)


async def test_offloaded_work_runs_in_order_on_one_thread():
    lane = BlockingWorkThread("disk")
    threads = await asyncio.gather(*(lane(lambda at=at: note(at)) for at in range(20)))
    lane.close()
    assert [at for at, _ in threads] == list(range(20))
    assert len({thread for _, thread in threads}) == 1


async def test_disk_work_never_runs_on_the_event_loop():
    lanes, close = start_worker_threads()
    threads = {await lanes.run_on_disk_thread(threading.get_ident) for _ in range(50)}
    close()
    assert threading.get_ident() not in threads


async def test_worker_thread_exception_propagates_to_the_caller():
    lane = BlockingWorkThread("disk")
    with pytest.raises(ZeroDivisionError):
        await lane(lambda: 1 // 0)
    lane.close()


async def test_caller_resumes_in_the_iteration_that_delivers_its_result():
    lane, loop, order = BlockingWorkThread("disk"), asyncio.get_running_loop(), []
    job = lane(int)
    lane.close()  # The result is now on its way to the event loop.
    loop.call_soon(order.append, "later callback")
    await job
    assert not order


async def test_cancelled_caller_gets_no_result_and_its_queued_work_is_skipped():
    lane, may_end, done = BlockingWorkThread("disk"), threading.Event(), []
    callers = asyncio.gather(lane(may_end.wait), lane(lambda: done.append(True)))
    callers.cancel()
    may_end.set()
    with pytest.raises(asyncio.CancelledError):
        await callers
    assert await lane(done.copy) == []
    lane.close()


def note(at: int) -> tuple[int, int]:
    return at, threading.get_ident()


@pytest.mark.skipif(sys.platform != "linux", reason="names of threads are Linux's")
async def test_worker_threads_have_descriptive_os_names():
    lanes, close = start_worker_threads()
    shown = [
        await lane(own_name)
        for lane in (
            lanes.run_on_executor_thread,
            lanes.run_on_disk_thread,
            lanes.run_on_tx_admission_thread,
            lanes.run_on_background_thread,
        )
    ]
    close()
    assert shown == ["executor", "disk", "admission", "background"]


def own_name() -> str:
    comm = Path(f"/proc/self/task/{threading.get_native_id()}/comm")
    return comm.read_text().strip()


def test_sync_uses_f_fullfsync_on_macos(monkeypatch):
    """On macOS, fsync(2) leaves data in the drive's cache, so F_FULLFSYNC is needed."""
    asked = []
    monkeypatch.setattr(files.sys, "platform", "darwin")
    monkeypatch.setattr(files.fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(files.fcntl, "fcntl", lambda *given: asked.append(given))
    OS_FILE_SYSTEM.sync(7)
    assert asked == [(7, 51)]
