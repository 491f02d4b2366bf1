"""Tests that the connection pool is LIFO and bounded, and never lends a closed
connection.
"""

import asyncio

import pytest

from chandlery.central_baseline.db.database import (
    ConnectionPool,
    prioritize_database_queries,
)

PATIENCE_S = 0.05


class Line:
    """A fake connection that tracks only whether it is closed."""

    def __init__(self) -> None:
        self.closed = False

    def is_closed(self) -> bool:
        return self.closed

    def terminate(self) -> None:
        self.closed = True

    async def close(self) -> None:
        self.closed = True


class Exchange:
    """A connection factory that can be made to fail."""

    def __init__(self) -> None:
        self.made: list[Line] = []
        self.broken = False

    async def connect(self) -> Line:
        await asyncio.sleep(0)
        if self.broken:
            raise ConnectionRefusedError
        self.made.append(Line())
        return self.made[-1]


@pytest.fixture
def exchange() -> Exchange:
    return Exchange()


async def test_pool_reuses_the_most_recently_released_connection(
    exchange: Exchange,
) -> None:
    pool = ConnectionPool(exchange.connect, 3)
    first, second = await pool.acquire(PATIENCE_S), await pool.acquire(PATIENCE_S)
    pool.release(first)
    pool.release(second)
    assert await pool.acquire(PATIENCE_S) is second
    assert len(exchange.made) == 2


async def test_pool_replaces_connections_closed_while_in_use_or_idle(
    exchange: Exchange,
) -> None:
    pool = ConnectionPool(exchange.connect, 1)
    lent = await pool.acquire(PATIENCE_S)
    lent.terminate()
    pool.release(lent)
    kept = await pool.acquire(PATIENCE_S)
    assert kept is not lent
    pool.release(kept)
    kept.terminate()  # The server closes the idle connection.
    assert not (await pool.acquire(PATIENCE_S)).is_closed()
    assert len(exchange.made) == 3


async def test_pool_enforces_its_size_limit_and_acquire_timeout(
    exchange: Exchange,
) -> None:
    pool = ConnectionPool(exchange.connect, 2)
    lent = [await pool.acquire(PATIENCE_S) for _ in range(2)]
    with pytest.raises(TimeoutError):
        await pool.acquire(PATIENCE_S)
    waiting = asyncio.create_task(pool.acquire(20))
    await asyncio.sleep(0)
    pool.release(lent[0])
    assert await waiting is lent[0]
    assert len(exchange.made) == 2


async def test_failed_connect_releases_its_pool_slot(exchange: Exchange) -> None:
    pool = ConnectionPool(exchange.connect, 1)
    exchange.broken = True
    for _ in range(3):
        with pytest.raises(ConnectionRefusedError):
            await pool.acquire(PATIENCE_S)
    exchange.broken = False
    assert not (await pool.acquire(PATIENCE_S)).is_closed()


async def test_connections_added_ahead_of_demand_respect_the_pool_size(
    exchange: Exchange,
) -> None:
    pool = ConnectionPool(exchange.connect, 2)
    await pool.acquire(PATIENCE_S)
    await asyncio.gather(
        *(pool.add_connection(lambda _: asyncio.sleep(0)) for _ in "123")
    )
    assert await pool.acquire(PATIENCE_S) is exchange.made[-1]
    assert len(exchange.made) == 2


async def test_failed_warm_up_closes_its_connection_and_frees_its_slot(
    exchange: Exchange,
) -> None:
    async def fail(line: Line) -> None:
        raise ConnectionResetError

    pool = ConnectionPool(exchange.connect, 1)
    with pytest.raises(ConnectionResetError):
        await pool.add_connection(fail)
    assert exchange.made[0].is_closed()
    assert not (await pool.acquire(PATIENCE_S)).is_closed()


async def test_cancelled_waiters_do_not_leak_pool_slots(exchange: Exchange) -> None:
    pool = ConnectionPool(exchange.connect, 1)
    lent = await pool.acquire(PATIENCE_S)
    waiters = [asyncio.create_task(pool.acquire(20)) for _ in range(3)]
    await asyncio.sleep(0)
    for waiter in waiters[:2]:
        waiter.cancel()
    pool.release(lent)
    assert await waiters[2] is lent
    pool.release(lent)
    assert await pool.acquire(PATIENCE_S) is lent


async def test_pool_close_waits_for_connections_in_use(exchange: Exchange) -> None:
    pool = ConnectionPool(exchange.connect, 2)
    lent = await pool.acquire(PATIENCE_S)
    closing = asyncio.create_task(pool.close())
    await asyncio.sleep(0)
    assert not closing.done()
    pool.release(lent)
    await closing
    assert lent.is_closed()


async def test_pool_terminate_closes_idle_and_in_use_connections(
    exchange: Exchange,
) -> None:
    pool = ConnectionPool(exchange.connect, 2)
    lent, idle = await pool.acquire(PATIENCE_S), await pool.acquire(PATIENCE_S)
    pool.release(idle)
    pool.terminate()
    assert lent.is_closed()
    assert idle.is_closed()


async def test_high_priority_waiter_gets_the_next_free_pool_connection(
    exchange: Exchange,
) -> None:
    pool, served = ConnectionPool(exchange.connect, 1), []

    async def use(name: str) -> None:
        line = await pool.acquire(3600)
        served.append(name)
        pool.release(line)

    held = await pool.acquire(3600)
    waiting = [asyncio.create_task(use(name)) for name in ("first", "gone", "second")]
    with prioritize_database_queries():
        waiting.append(asyncio.create_task(use("urgent")))
    await asyncio.sleep(0)
    waiting[1].cancel()
    pool.release(held)
    await asyncio.wait(waiting)
    assert served == ["urgent", "first", "second"]


async def test_a_slot_granted_to_a_cancelled_waiter_is_not_lost(
    exchange: Exchange,
) -> None:
    pool = ConnectionPool(exchange.connect, 1)
    held = await pool.acquire(3600)
    waiter = asyncio.create_task(pool.acquire(3600))
    await asyncio.sleep(0)
    pool.release(held)
    waiter.cancel()
    await asyncio.wait([waiter])
    assert await pool.acquire(0) is held
