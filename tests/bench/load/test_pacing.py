"""Tests of the constant-rate sender."""

import asyncio

import pytest

from chandlery.bench.load.pacing import send_requests_at_fixed_rate


async def test_unanswered_requests_do_not_delay_the_schedule() -> None:
    due, last_sent = [], asyncio.Event()

    async def send(number: int, due_s: float) -> None:
        due.append(due_s)
        if number == 3:
            last_sent.set()
        await last_sent.wait()

    await send_requests_at_fixed_rate(4, 1_000, send)
    offsets = [due_s - due[0] for due_s in due]
    assert offsets == pytest.approx([0, 0.001, 0.002, 0.003], abs=1e-6)


async def test_fixed_rate_sender_raises_the_error_of_the_first_failed_request() -> None:
    async def send(number: int, _: float) -> None:
        raise ConnectionError(number)

    with pytest.raises(ConnectionError, match="0"):
        await send_requests_at_fixed_rate(1_000, 1, send)
