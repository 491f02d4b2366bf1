"""Tests of batched eth_call requests, which web pages use to load their data."""

from collections.abc import AsyncIterator, Callable
from typing import Any

import orjson
import pytest

from chandlery.node.rpc.dispatch import Dispatcher
from chandlery.node.rpc.errors import server_error
from chandlery.node.rpc.methods import state
from tests.contract_testing.devchain.asking import Asker, dev_chain

ECHO = "0x" + "04".zfill(40)
"""The identity precompile, which returns its input."""
FAILING = {"0x" + "71" * 20: {"code": "0xfe"}}


@pytest.fixture
async def ask() -> AsyncIterator[Asker]:
    async with dev_chain() as asker:
        # Send light calls through `run_blocking` too, as an idle validator does.
        asker.node.chain.runs_blocking_work_inline = True
        yield asker


@pytest.fixture
def trips(ask: Asker, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that gains an entry for each dispatch to the worker thread."""
    blocking, made = ask.node.chain.run_blocking, list[int]()

    async def counted(work: Callable[[], Any]) -> Any:
        made.append(1)
        return await blocking(work)

    monkeypatch.setattr(ask.node.chain, "run_blocking", counted)
    return made


async def outputs(ask: Asker, *calls: list[Any]) -> list[Any]:
    """Send the calls in one batch and return each result or error message."""
    methods = state.StateMethods(ask.node.chain, gas_cap=10**6)
    dispatcher = Dispatcher(methods.method_table(), 9, methods.bulk_handlers())
    batch = [
        {"jsonrpc": "2.0", "id": at, "method": "eth_call", "params": params}
        for at, params in enumerate(calls)
    ]
    raw = await dispatcher.handle_message(orjson.dumps(batch))
    answers = orjson.loads(raw or b"")
    assert [answer["id"] for answer in answers] == list(range(len(calls)))
    return [a["result"] if "result" in a else a["error"]["message"] for a in answers]


def echo(data: str) -> list[Any]:
    return [{"to": ECHO, "data": data}, "latest"]


async def test_batched_eth_calls_share_one_worker_thread_dispatch(
    ask: Asker, trips: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        state, "CALL_BATCH_TIME_SLICE_S", 60.0
    )  # Make the slice outlast any delay.
    failing = [{"to": next(iter(FAILING))}, "latest", FAILING]
    found = await outputs(ask, echo("0x01"), failing, [5], echo("0x02"))
    assert [found[0], found[3]] == ["0x01", "0x02"]
    assert "invalid opcode" in found[1]
    assert "invalid argument" in found[2]
    assert len(trips) == 1


async def test_eth_call_batch_obeys_its_time_and_response_size_limits(
    ask: Asker, trips: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state, "CALL_BATCH_TIME_SLICE_S", 0)
    assert await outputs(ask, *map(echo, ("0x01", "0x02"))) == ["0x01", "0x02"]
    assert len(trips) == 2
    monkeypatch.setattr(state, "MAX_BATCH_RESPONSE_BYTES", 0)
    assert await outputs(ask, *map(echo, ("0x01", "0x02"))) == [
        "0x01",
        "response too large",
    ]
    monkeypatch.setattr(state, "BATCH_TIME_LIMIT_S", -1)
    assert await outputs(ask, echo("0x01")) == ["request timed out"]


async def test_state_read_failure_in_one_batched_call_does_not_fail_others(
    ask: Asker, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocking, is_there = ask.node.chain.run_blocking, iter((False, False, True))

    async def lacking(work: Callable[[], Any]) -> Any:
        if not next(is_there):
            raise server_error("the other chain does not answer")
        return await blocking(work)

    monkeypatch.setattr(ask.node.chain, "run_blocking", lacking)
    found = await outputs(ask, echo("0x01"), echo("0x02"))
    assert found == ["the other chain does not answer", "0x02"]
