"""What is asked again on the same block is not computed again."""

import asyncio
import json
from types import SimpleNamespace
from typing import Any

import pytest

from chandlery.node.rpc import dispatch as kept_answers
from chandlery.node.rpc.dispatch import Dispatcher, KeptAnswers
from chandlery.node.rpc.errors import server_error

ASKED = {"to": "0x" + "11" * 20, "data": "0x01"}


class Chain:
    """Counts what it computes; the answer names the block."""

    def __init__(self) -> None:
        self.block = b"1"
        self.computed: list[Any] = []
        self.gate: asyncio.Event | None = None
        self.dispatcher = Dispatcher(
            {"eth_call": self.call, "eth_getTransactionReceipt": self.call}, max_batch=9
        )
        self.dispatcher.kept = KeptAnswers(self)  # type: ignore[arg-type]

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
        """The answer, which is the same when it comes at once."""
        request = {"jsonrpc": "2.0", "id": "a", "method": name, "params": params}
        body = json.dumps(request).encode()
        known = self.dispatcher.at_once(body)
        count = len(self.computed)
        answer = await self.dispatcher.answer(body)
        assert answer is not None
        if known is not None:
            assert (answer, len(self.computed)) == (known, count)
        told = json.loads(answer)
        return told.get("result", told.get("error"))


@pytest.fixture
def chain(monkeypatch: pytest.MonkeyPatch) -> Chain:
    """Its clock stands still: no pause of the machine uses up the time of a batch."""
    monkeypatch.setattr(kept_answers, "time", SimpleNamespace(monotonic=lambda: 0.0))
    return Chain()


async def test_a_question_costs_once_a_block(chain: Chain) -> None:
    first = await chain.ask(ASKED, "latest")
    assert await chain.ask(dict(ASKED), "latest") == first
    assert len(chain.computed) == 1

    assert await chain.ask({**ASKED, "data": "0x02"}, "latest") != first
    chain.block = b"2"
    assert await chain.ask(ASKED, "latest") == "0x3203"


async def test_what_may_change_before_the_next_block_is_computed_each_time(
    chain: Chain,
) -> None:
    for _ in range(2):
        await chain.ask(ASKED, "pending")
        await chain.ask("0x11", name="eth_getTransactionReceipt")
        assert await chain.ask("later") is None
    assert len(chain.computed) == 6


async def test_an_answer_of_an_earlier_block_is_not_kept(chain: Chain) -> None:
    chain.gate = asyncio.Event()
    slow = asyncio.create_task(chain.ask(ASKED))
    await asyncio.sleep(0)
    chain.block = b"2"
    chain.gate.set()
    assert await slow == "0x3101"
    assert await chain.ask(ASKED) == "0x3202"


async def test_errors_are_not_kept(chain: Chain) -> None:
    for _ in range(2):
        assert (await chain.ask("bad"))["message"] == "execution reverted"
    assert len(chain.computed) == 2


async def test_memory_is_bounded(chain: Chain, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kept_answers, "MAX_BYTES", 100)
    for data in ("0x01", "0x02", "0x01", "0x02", "0x02"):
        await chain.ask({**ASKED, "data": data})
    assert len(chain.computed) == 4  # the first is kept, the second has no room


async def test_a_batch_asks_its_bulk_handler_only_for_what_is_new(chain: Chain) -> None:
    async def call_many(raws: list[Any]) -> list[str]:
        return [await chain.call(raw) or "" for raw in raws]

    chain.dispatcher = Dispatcher({"eth_call": chain.call}, 9, {"eth_call": call_many})
    chain.dispatcher.kept = KeptAnswers(chain)  # type: ignore[arg-type]
    first = await chain.ask(ASKED)
    request = {"jsonrpc": "2.0", "method": "eth_call"}
    known, new = {"id": 1, "params": [ASKED]}, {"id": 2, "params": ["new"]}
    batch = json.dumps([{**request, **known}, {**request, **new}]).encode()
    for _ in range(2):
        answers = json.loads(await chain.dispatcher.answer(batch) or b"")
        assert [answer["result"] for answer in answers] == [first, "0x3102"]
    assert chain.computed == [[ASKED], ["new"]]


async def test_a_batch_comes_at_once_when_all_of_it_is_known(chain: Chain) -> None:
    request = {"jsonrpc": "2.0", "method": "eth_call", "params": [ASKED]}
    batch = [{**request, "id": 1}, {**request, "id": 2}]
    body = json.dumps(batch).encode()
    assert chain.dispatcher.at_once(body) is None
    answer = await chain.dispatcher.answer(body)
    assert chain.dispatcher.at_once(body) == answer
    assert chain.dispatcher.requests["eth_call"] == 4
    # Notifications get no answer, and what is no request an error.
    for odd in (request, {**request, "id": [1]}, 5):
        assert chain.dispatcher.at_once(json.dumps([*batch, odd]).encode()) is None
    for body in (b"[]", b"{", json.dumps(batch * 5).encode()):
        assert chain.dispatcher.at_once(body) is None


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
async def test_each_gets_its_own_id_and_answer(chain: Chain, form: str) -> None:
    for text in IDS * 2:
        body = form.replace("CALL", CALL).replace("ID", text).encode()
        answer = await chain.dispatcher.answer(body)
        assert chain.dispatcher.at_once(body) == answer


async def test_a_new_id_makes_no_new_question(
    chain: Chain, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def with_an_id(_: Any) -> dict[str, int]:
        return {"id": 0}

    chain.dispatcher.extend({"eth_call": with_an_id})
    form = b'{"jsonrpc":"2.0","id":%b,"method":"eth_call"}'
    await chain.dispatcher.answer(form % b"1")
    assert chain.dispatcher.at_once(form % b"2")
    assert chain.dispatcher.at_once(form % b"02") is None, "that is no JSON"
    monkeypatch.delattr(kept_answers, "orjson")
    answer = chain.dispatcher.at_once(form % b"345")
    assert answer == b'{"jsonrpc":"2.0","id":345,"result":{"id":0}}'


def brief_calls(chain: Chain) -> list[bytes]:
    """Let calls with data come at once; gives the parameters of all that are tried."""
    tried: list[bytes] = []

    def call(params: bytes) -> bytes | None:
        tried.append(params)
        return b'"0x%b"' % chain.block if b"data" in params else None

    chain.dispatcher.kept = KeptAnswers(chain, call)  # type: ignore[arg-type]
    return tried


async def test_a_brief_call_is_made_at_once_and_once_a_block(chain: Chain) -> None:
    tried = brief_calls(chain)
    assert [await chain.ask(ASKED) for _ in range(2)] == ["0x1", "0x1"]
    chain.block = b"2"
    assert await chain.ask(ASKED) == "0x2"
    assert (len(tried), chain.computed) == (2, [])

    assert await chain.ask("long") == "0x3201"
    await chain.ask(ASKED, name="eth_getBalance")
    assert len(tried) == 3


async def test_a_batch_has_its_time_and_one_call_that_is_tried_in_vain(
    chain: Chain, monkeypatch: pytest.MonkeyPatch
) -> None:
    def batch(*params: Any) -> bytes:
        request = {"jsonrpc": "2.0", "id": 1, "method": "eth_call"}
        return json.dumps([{**request, "params": [each]} for each in params]).encode()

    tried = brief_calls(chain)
    assert chain.dispatcher.at_once(batch("long", "longer", ASKED)) is None
    assert tried == [b'["long"]']

    clock = SimpleNamespace(monotonic=lambda: len(tried) * kept_answers.AT_ONCE_S * 0.4)
    monkeypatch.setattr(kept_answers, "time", clock)
    assert chain.dispatcher.at_once(batch(*({"data": n} for n in range(9)))) is None
    assert len(tried) == 1 + 3


async def test_kept_answers_make_no_batch_larger_than_computed_ones(
    chain: Chain, monkeypatch: pytest.MonkeyPatch
) -> None:
    request = {"jsonrpc": "2.0", "id": 1, "method": "eth_call", "params": [ASKED]}
    one = await chain.dispatcher.answer(json.dumps(request).encode()) or b""
    monkeypatch.setattr(kept_answers, "MAX_BATCH_BYTES", 2 * len(one))
    assert chain.dispatcher.at_once(json.dumps([request] * 2).encode())
    body = json.dumps([request] * 3).encode()
    assert chain.dispatcher.at_once(body) is None
    last = json.loads(await chain.dispatcher.answer(body) or b"")[-1]
    assert last["error"]["message"] == "response too large"
