"""Tests that repeated requests on the same block are served from the cache."""

import asyncio
import json
from types import SimpleNamespace
from typing import Any

import pytest

from chandlery.node.rpc import cache, dispatch
from chandlery.node.rpc.cache import CACHEABLE_METHODS, ResponseCache
from chandlery.node.rpc.dispatch import Dispatcher
from chandlery.node.rpc.errors import server_error

ASKED = {"to": "0x" + "11" * 20, "data": "0x01"}


class Chain:
    """A fake chain that records its computations and puts the block in each result."""

    def __init__(self) -> None:
        self.block = b"1"
        self.computed: list[Any] = []
        self.gate: asyncio.Event | None = None
        self.dispatcher = Dispatcher(
            {"eth_call": self.call, "eth_getTransactionReceipt": self.call}, max_batch=9
        )
        self.dispatcher.response_cache = ResponseCache(self)  # type: ignore[arg-type]

    @property
    def head(self) -> Any:
        return SimpleNamespace(digest=self.block)

    async def call(self, raw: Any) -> str | None:
        self.computed.append(raw)
        answer = f"0x{self.block.hex()}{len(self.computed):02x}"
        if self.gate is not None:
            await self.gate.wait()
        if raw[0] == "bad":
            raise server_error("execution reverted")
        return None if raw[0] == "later" else answer

    async def ask(self, *params: Any, name: str = "eth_call") -> Any:
        request = {"jsonrpc": "2.0", "id": "a", "method": name, "params": params}
        answer = await self.dispatcher.handle_message(json.dumps(request).encode())
        assert answer is not None
        told = json.loads(answer)
        return told.get("result", told.get("error"))


@pytest.fixture
def chain() -> Chain:
    return Chain()


async def test_repeated_rpc_request_is_served_from_the_cache_until_the_next_block(
    chain: Chain,
) -> None:
    first = await chain.ask(ASKED, "latest")
    assert await chain.ask(dict(ASKED), "latest") == first
    assert len(chain.computed) == 1

    assert await chain.ask({**ASKED, "data": "0x02"}, "latest") != first
    chain.block = b"2"
    assert await chain.ask(ASKED, "latest") == "0x3203"


async def test_pending_state_receipts_and_null_results_are_not_cached(
    chain: Chain,
) -> None:
    for _ in range(2):
        await chain.ask(ASKED, "pending")
        await chain.ask("0x11", name="eth_getTransactionReceipt")
        assert await chain.ask("later") is None
    assert len(chain.computed) == 6


async def test_result_computed_for_an_earlier_block_is_not_cached(chain: Chain) -> None:
    chain.gate = asyncio.Event()
    slow = asyncio.create_task(chain.ask(ASKED))
    await asyncio.sleep(0)
    chain.block = b"2"
    chain.gate.set()
    assert await slow == "0x3101"
    assert await chain.ask(ASKED) == "0x3202"


async def test_rpc_error_responses_are_not_cached(chain: Chain) -> None:
    for _ in range(2):
        assert (await chain.ask("bad"))["message"] == "execution reverted"
    assert len(chain.computed) == 2


async def test_response_cache_is_bounded_in_bytes(
    chain: Chain, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache, "MAX_CACHE_BYTES", 100)
    for data in ("0x01", "0x02", "0x01", "0x02", "0x02"):
        await chain.ask({**ASKED, "data": data})
    assert len(chain.computed) == 4  # Only the first response fits in the cache.


async def test_only_the_uncached_calls_in_a_batch_are_executed(chain: Chain) -> None:
    async def call_many(raws: list[Any]) -> list[str]:
        return [await chain.call(raw) or "" for raw in raws]

    chain.dispatcher = Dispatcher({"eth_call": chain.call}, 9, {"eth_call": call_many})
    chain.dispatcher.response_cache = ResponseCache(chain)  # type: ignore[arg-type]
    first = await chain.ask(ASKED)
    request = {"jsonrpc": "2.0", "method": "eth_call"}
    known, new = {"id": 1, "params": [ASKED]}, {"id": 2, "params": ["new"]}
    batch = json.dumps([{**request, **known}, {**request, **new}]).encode()
    for _ in range(2):
        answers = json.loads(await chain.dispatcher.handle_message(batch) or b"")
        assert [answer["result"] for answer in answers] == [first, "0x3102"]
    assert chain.computed == [[ASKED], ["new"]]


CALL = '"jsonrpc":"2.0","method":"eth_call"'
IDS = "0", "7", "42", "9" * 18, "9" * 19, "9" * 25, "-3", "1.5", "1e3", '"7"', "null"


@pytest.mark.parametrize(
    "form",
    [
        '{"id":ID,CALL,"params":["a"]}',
        '{CALL, "params": ["a"], "id": ID}',
        '[{CALL,"params":["a"],"id":ID}]',
        '[{CALL,"params":["a"],"id":ID},{CALL,"params":["a"],"id":0}]',
        '{CALL,"params":[{"id":ID}],"id":5}',
        '{CALL,"params":[{"id":ID}],"id" :5}',
        '{CALL,"params":[{"id":ID}],"\\u0069d":5}',
        '{"id":ID,CALL,"params":["a"],"id":5}',
        '{"id":ID,CALL,"params":["a"],"\\u0069d":5}',
    ],
)
async def test_a_cached_result_gives_the_same_response_as_a_computed_one(
    form: str,
) -> None:
    async def echo(params: Any) -> Any:
        return params

    plain, cached = (Dispatcher({"eth_call": echo}, 9) for _ in range(2))
    cached.response_cache = ResponseCache(Chain())  # type: ignore[arg-type]
    for text in IDS * 2:
        body = form.replace("CALL", CALL).replace("ID", text).encode()
        assert await cached.handle_message(body) == await plain.handle_message(body)
    assert cached.request_counts == plain.request_counts


def brief_calls(chain: Chain) -> list[bytes]:
    """Enable the fast path for calls with data, and return a list of its attempts."""
    tried: list[bytes] = []

    def call(params: bytes) -> bytes | None:
        tried.append(params)
        return b'"0x%b"' % chain.block if b"data" in params else None

    chain.dispatcher.response_cache = ResponseCache(chain, call)  # type: ignore[arg-type]
    return tried


async def test_cheap_eth_call_result_is_cached_until_the_next_block(
    chain: Chain,
) -> None:
    tried = brief_calls(chain)
    assert [await chain.ask(ASKED) for _ in range(2)] == ["0x1", "0x1"]
    chain.block = b"2"
    assert await chain.ask(ASKED) == "0x2"
    assert (len(tried), chain.computed) == (2, [])

    assert await chain.ask("long") == "0x3201"
    await chain.ask(ASKED, name="eth_getBalance")
    assert len(tried) == 3


async def test_batch_response_size_limit_applies_to_cached_results(
    chain: Chain, monkeypatch: pytest.MonkeyPatch
) -> None:
    request = {"jsonrpc": "2.0", "id": 1, "method": "eth_call", "params": [ASKED]}
    one = await chain.dispatcher.handle_message(json.dumps(request).encode()) or b""
    monkeypatch.setattr(dispatch, "MAX_BATCH_RESPONSE_BYTES", 2 * len(one))
    body = json.dumps([request] * 3).encode()
    last = json.loads(await chain.dispatcher.handle_message(body) or b"")[-1]
    assert last["error"]["message"] == "response too large"


@pytest.mark.parametrize("pending", ["pending", {"blockNumber": "pending"}])
def test_requests_for_the_pending_block_by_tag_or_object_are_not_cacheable(
    chain: Chain, pending: Any
) -> None:
    keys = ResponseCache(chain)  # type: ignore[arg-type]
    for name, at in CACHEABLE_METHODS.items():
        if at is not None:
            before = ["0x1"] * at
            assert keys.cache_key(name, [*before, pending]) is None, name
            assert keys.cache_key(name, [*before, {"blockNumber": "latest"}]), name
