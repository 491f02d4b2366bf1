"""Tests of the cache's staleness bound, races and outages, with a real Valkey."""

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chandlery.central_baseline.servers.caches import ValkeyServer
from chandlery.central_baseline.shop import catalogue_view as view
from chandlery.central_baseline.shop.catalogue_view import ReadThroughCache
from chandlery.common.processes.children import ProcessManager
from chandlery.common.processes.component import Component
from chandlery.common.processes.meter import ResourceMeter
from tests.central_baseline.waiting import DEADLINE_S, until


@pytest.fixture
async def unit(tmp_path: Path) -> AsyncIterator[Component]:
    """Yield a running Valkey server."""
    meter = ResourceMeter(str(tmp_path))
    with ProcessManager(meter.on_process_exit) as processes:
        server = ValkeyServer(tmp_path / "cache", tmp_path / "log")
        component = Component("cache", "cache", [server])
        component.attach_to_supervisor(processes, meter)
        await component.start()
        yield component
        await component.kill()  # The test may have paused it.


@pytest.fixture
async def cache(
    unit: Component, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[ReadThroughCache]:
    """Yield a cache with a long timeout, so that a busy machine never bypasses it."""
    monkeypatch.setattr(view, "CACHE_TIMEOUT_S", DEADLINE_S)
    found = ReadThroughCache(unit.server_processes[0].address)
    yield found
    await found.close()


@pytest.fixture
async def hasty(unit: Component) -> AsyncIterator[ReadThroughCache]:
    """Yield a cache with the default timeout."""
    found = ReadThroughCache(unit.server_processes[0].address)
    yield found
    await found.close()


class Source:
    """A data source whose value is the number of times it has been read."""

    def __init__(self) -> None:
        self.reads = 0
        self.gate = asyncio.Event()
        self.gate.set()

    async def read(self) -> bytes:
        self.reads += 1
        value = str(self.reads).encode()
        await self.gate.wait()
        return value


async def test_cached_value_is_loaded_only_once(cache: ReadThroughCache) -> None:
    source = Source()
    values = [await cache.get_or_load("x", 60, source.read) for _ in range(5)]
    assert (values, source.reads) == ([b"1"] * 5, 1)
    assert (cache.hits, cache.misses) == (4, 1)


async def test_concurrent_cache_misses_share_one_load(cache: ReadThroughCache) -> None:
    source = Source()
    source.gate.clear()
    first = asyncio.create_task(cache.get_or_load("x", 60, source.read))
    await until(lambda: source.reads == 1)
    others = [
        asyncio.create_task(cache.get_or_load("x", 60, source.read)) for _ in range(20)
    ]
    asyncio.get_running_loop().call_soon(source.gate.set)
    assert set(await asyncio.gather(first, *others)) == {b"1"}
    assert source.reads == 1


async def test_cache_loads_each_key_once_with_more_readers_than_connections(
    cache: ReadThroughCache,
) -> None:
    source = Source()
    names = [str(number) for number in range(2 * view.MAX_CACHE_CONNECTIONS)]
    for _ in range(2):
        await asyncio.gather(
            *(cache.get_or_load(name, 60, source.read) for name in names)
        )
    assert source.reads == len(names)


async def test_invalidated_cache_entry_is_loaded_again(cache: ReadThroughCache) -> None:
    source = Source()
    await cache.get_or_load("x", 60, source.read)
    await cache.invalidate("x")
    assert await cache.get_or_load("x", 60, source.read) == b"2"


async def test_cache_ttl_counts_from_the_start_of_the_load(
    cache: ReadThroughCache,
) -> None:
    # A read that started before a change and ended after it must expire soon.
    source = Source()
    source.gate.clear()
    slow = asyncio.create_task(cache.get_or_load("x", 0.3, source.read))
    await until(lambda: source.reads == 1)
    reading = time.monotonic()
    await until(lambda: time.monotonic() > reading + 0.3)
    source.gate.set()
    assert await slow == b"1"
    assert await cache.get_or_load("x", 0.3, source.read) == b"2"


async def test_failed_load_raises_and_is_not_cached(cache: ReadThroughCache) -> None:
    async def fail() -> bytes:
        await asyncio.sleep(0)
        raise LookupError("no database")

    with pytest.raises(LookupError):
        await cache.get_or_load("x", 60, fail)
    assert await cache.get_or_load("x", 60, Source().read) == b"1"


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
async def test_reads_bypass_a_dead_or_stalled_cache(
    unit: Component, hasty: ReadThroughCache, number: signal.Signals
) -> None:
    source = Source()
    await hasty.get_or_load("x", 60, source.read)
    assert unit.pid is not None
    os.kill(unit.pid, number)
    async with asyncio.timeout(5):
        assert await hasty.get_or_load("x", 60, source.read) == b"2"
        assert await hasty.get_or_load("x", 60, source.read) == b"3"
        await hasty.invalidate("x")


async def test_every_fetch_reads_the_source_when_no_cache_server_is_configured() -> (
    None
):
    source, none = Source(), ReadThroughCache(None)
    assert [await none.get_or_load("x", 60, source.read) for _ in range(2)] == [
        b"1",
        b"2",
    ]
    assert not await none.is_alive()


async def test_cache_close_ignores_a_timeout(
    hasty: ReadThroughCache, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def never(self: asyncio.StreamWriter) -> None:
        await asyncio.Event().wait()

    async with asyncio.timeout(DEADLINE_S):
        while not await hasty.is_alive():
            pass  # A busy machine may exceed the cache's timeout.
    monkeypatch.setattr(asyncio.StreamWriter, "wait_closed", never)
    await hasty.close()
