"""Tests of calibrating the client against a server that responds immediately."""

import asyncio
import os
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from chandlery.bench.load import generator
from chandlery.bench.load.generator import (
    CALIBRATION_RESPONSE,
    FixedResponseProtocol,
    calibrate_http_client,
)
from tests.bench.clients_here import CLIENTS_HERE, INSTALLED


@pytest.mark.parametrize("client", CLIENTS_HERE)
async def test_calibration_measures_http_client_cpu_cost_and_latency_overhead(
    client: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests, send = [], generator.HttpClient.request

    async def counted(*arguments):
        requests.append(await send(*arguments))

    cpu_ns = iter([5_000_000_000, 7_000_000_000])
    clocks = SimpleNamespace(**{**vars(time), "process_time_ns": cpu_ns.__next__})
    monkeypatch.setattr(generator.HttpClient, "request", counted)
    monkeypatch.setattr(generator, "time", clocks)
    found = await calibrate_http_client(client)
    assert (
        found.requests_per_cpu_s
        == (len(requests) - generator.CALIBRATION_SEQUENTIAL_REQUESTS) / 2
    )
    assert found.requests_per_cpu_s > 0
    assert 0 < found.floor_ms_p50 <= found.floor_ms_p99


def children() -> set[int]:
    """Return the processes that this thread has started."""
    path = Path(f"/proc/self/task/{threading.get_native_id()}/children")
    return {int(pid) for pid in path.read_text().split()}


@pytest.mark.skipif(sys.platform != "linux", reason="the system tells no children")
async def test_calibration_server_runs_in_its_own_process_group() -> None:
    before = children()
    calibration = asyncio.create_task(calibrate_http_client(INSTALLED[0]))
    while not (new := children() - before):  # noqa: ASYNC110 - no event tells
        await asyncio.sleep(0)
    assert [os.getpgid(pid) for pid in new] == list(new)
    calibration.cancel()
    with pytest.raises(asyncio.CancelledError):
        await calibration


class Wire:
    """An in-memory transport."""

    def __init__(self) -> None:
        self.written = b""

    def write(self, data: bytes) -> None:
        self.written += data


def test_null_server_answers_fragmented_requests_exactly_once() -> None:
    request = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
    stream = request * 3
    for size in (1, 7, len(request), len(stream)):
        wire, protocol = Wire(), FixedResponseProtocol()
        protocol._transport = wire  # type: ignore[assignment]
        for at in range(0, len(stream), size):
            protocol.data_received(stream[at : at + size])
        assert wire.written == CALIBRATION_RESPONSE * 3, size
