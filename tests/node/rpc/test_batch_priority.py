"""Tests of how a node queues a batch that contains both transactions and reads."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import aiohttp
import pytest

from chandlery.node.config import RpcConfig
from chandlery.node.rpc import gate as gate_module
from chandlery.node.rpc.dispatch import Dispatcher
from chandlery.node.rpc.errors import LIMIT_EXCEEDED, RpcError
from chandlery.node.rpc.gate import (
    MAX_RETRY_AFTER_S,
    AdmissionController,
    OverloadBackoff,
)
from chandlery.node.rpc.scheduler import (
    MAX_PRIORITIZED_READS_PER_BATCH,
    RequestPriority,
    RequestQueueTicket,
    RequestScheduler,
    urgent_call_indices,
)
from chandlery.node.rpc.server import RpcServer
from chandlery.node.txpool.queues import RefusalReason
from tests.node.rpc.test_access import Quiet

SEND = "eth_sendRawTransaction"
OF_ETHERS = ["eth_blockNumber", SEND, "eth_chainId"]
MAX_BATCH = 50
Post = Callable[[Any], Awaitable[Any]]


class HeldScheduler(RequestScheduler):
    """A scheduler that refuses the priorities in `refused`, and holds everything except
    transactions until `released` is set.
    """

    def __init__(self) -> None:
        super().__init__(sheds_load=True)
        self.refused: set[RequestPriority] = set()
        self.released = asyncio.Event()

    async def admit(self, ticket: RequestQueueTicket) -> bool:
        if ticket.priority in self.refused:
            return False
        if ticket.priority is not RequestPriority.TRANSACTION:
            await self.released.wait()
        return True


class Node:
    """A gate whose methods return their own name. `ran` lists the calls in order."""

    def __init__(self, scheduler: RequestScheduler) -> None:
        self.ran: list[str] = []
        self.has_transaction = asyncio.Event()
        names = (*OF_ETHERS, "eth_call", "eth_getTransactionCount")
        methods = {name: partial(self._run, name) for name in names}
        self.dispatcher = Dispatcher(methods, MAX_BATCH)
        self.gate = AdmissionController(
            self.dispatcher,
            100_000,
            scheduler,
            is_transaction_refused=lambda params, is_full: (
                is_full and params != ["resent"]
            ),
        )

    async def _run(self, name: str, params: Any) -> str:
        if params == ["late"]:
            raise RpcError(LIMIT_EXCEEDED, f"{RefusalReason.OVERLOADED}: the pool")
        self.ran.append(name)
        if name == SEND:
            self.has_transaction.set()
        return name


def batch(*methods: str) -> list[Any]:
    return [{"jsonrpc": "2.0", "id": n, "method": m} for n, m in enumerate(methods)]


def outcomes(responses: list[Any]) -> list[Any]:
    return [each.get("result") or each["error"]["code"] for each in responses]


@pytest.fixture
def scheduler() -> HeldScheduler:
    return HeldScheduler()


@pytest.fixture
def node(scheduler: HeldScheduler) -> Node:
    return Node(scheduler)


@pytest.fixture(params=["http", "websocket"])
async def post(
    request: pytest.FixtureRequest, node: Node, scheduler: HeldScheduler
) -> AsyncIterator[Post]:
    backend, config = cast("Any", Quiet()), RpcConfig(port=0)
    server = RpcServer(backend, node.dispatcher, config, gate=node.gate)
    await server.start()
    url = f"http://127.0.0.1:{server.port}/"

    async def over_http(message: Any) -> Any:
        async with session.post(url, json=message) as response:
            return await response.json()

    async def over_websocket(message: Any) -> Any:
        await socket.send_json(message)
        return await socket.receive_json()

    scheduler.released.set()  # The WebSocket handshake is queued as a read.
    async with aiohttp.ClientSession() as session, session.ws_connect(url) as socket:
        scheduler.released.clear()
        yield over_http if request.param == "http" else over_websocket
    await server.stop()


async def test_ethers_js_batch_with_a_transaction_is_answered_while_reads_are_queued(
    post: Post,
) -> None:
    assert outcomes(await post(batch(*OF_ETHERS))) == OF_ETHERS


async def test_transaction_in_a_batch_does_not_wait_for_the_eth_calls_in_it(
    post: Post, node: Node, scheduler: HeldScheduler
) -> None:
    methods = ["eth_call", *OF_ETHERS, "eth_call"]
    answering = asyncio.ensure_future(post(batch(*methods)))
    await node.has_transaction.wait()
    assert "eth_call" not in node.ran
    scheduler.released.set()
    responses = await answering
    assert outcomes(responses) == methods
    assert [each["id"] for each in responses] == list(range(len(methods)))


async def test_overloaded_node_refuses_reads_in_a_batch_but_runs_its_transaction(
    post: Post, node: Node, scheduler: HeldScheduler
) -> None:
    scheduler.refused = {RequestPriority.READ}
    counts = ["eth_getTransactionCount"] * 40
    found = outcomes(await post(batch("eth_call", *counts, *OF_ETHERS)))
    assert (found[0], found[-3:]) == (-32005, OF_ETHERS)
    assert (
        len(node.ran)
        == 1 + MAX_PRIORITIZED_READS_PER_BATCH
        == len(found) - found.count(-32005)
    )
    assert node.gate.refusal_counts == {"overload": 1}


@pytest.mark.parametrize(
    ("refused", "retry_after_s"),
    [({RequestPriority.READ}, 0), (set(RequestPriority), 1)],
)
async def test_retry_after_is_set_only_if_no_call_in_the_batch_was_executed(
    node: Node,
    scheduler: HeldScheduler,
    refused: set[RequestPriority],
    retry_after_s: int,
) -> None:
    scheduler.refused = refused
    reply = await node.gate.handle_message(
        json.dumps(batch(SEND, "eth_call")).encode(), ""
    )
    assert reply.retry_after_s == retry_after_s
    assert node.ran == ([] if retry_after_s else [SEND])


def send(request_id: int, transaction: str) -> dict[str, Any]:
    return {"jsonrpc": "2.0", "id": request_id, "method": SEND, "params": [transaction]}


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (send(9, "resent"), [SEND]),
        ([send(8, "new"), send(9, "resent")], [-32005, SEND]),
        (
            [*batch("eth_blockNumber", "eth_call"), send(9, "resent")],
            ["eth_blockNumber", -32005, SEND],
        ),
    ],
    ids=["alone", "beside a new one", "beside reads"],
)
async def test_overloaded_node_answers_a_resent_transaction(
    node: Node, scheduler: HeldScheduler, message: Any, expected: list[Any]
) -> None:
    scheduler.refused = set(RequestPriority)
    reply = await node.gate.handle_message(json.dumps(message).encode(), "")
    answer = json.loads(reply.body or b"")
    assert outcomes(answer if isinstance(message, list) else [answer]) == expected
    assert not reply.retry_after_s


@pytest.mark.parametrize(
    ("message", "retry_after_s"),
    [
        (send(9, "late"), 1),
        ([*batch("eth_blockNumber", "eth_chainId"), send(9, "late")], 1),
        ([*batch("eth_call"), send(8, "late"), send(9, "late")], 1),
        ([send(8, "new"), send(9, "late")], 0),
    ],
)
async def test_retry_after_is_set_if_the_pool_refused_every_transaction_for_overload(
    node: Node, scheduler: HeldScheduler, message: Any, retry_after_s: int
) -> None:
    scheduler.released.set()
    reply = await node.gate.handle_message(json.dumps(message).encode(), "")
    assert reply.retry_after_s == retry_after_s
    assert b"-32005" in (reply.body or b"")


def test_retry_after_grows_while_an_overload_lasts_and_starts_anew_after_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    times_s = [0, 0.5, 1.2, 3, 6, 12, 21, 30, 41]
    clock = SimpleNamespace(monotonic=iter(times_s).__next__)
    monkeypatch.setattr(gate_module, "time", clock)
    backoff = OverloadBackoff()
    waits_s = [backoff.next_retry_after_s() for _ in times_s]
    assert waits_s == [1, 1, 2, 4, 7, *[MAX_RETRY_AFTER_S] * 3, 1]


async def test_batch_with_a_transaction_answers_invalid_calls_but_not_notifications(
    post: Post, scheduler: HeldScheduler
) -> None:
    scheduler.released.set()
    silent = [{"jsonrpc": "2.0", "method": name} for name in (SEND, "eth_call")]
    assert outcomes(await post([*silent, 7, *batch(SEND)])) == [-32600, SEND]


async def test_an_oversized_batch_runs_no_transaction(
    post: Post, node: Node, scheduler: HeldScheduler
) -> None:
    scheduler.released.set()
    found = outcomes(await post(batch(SEND, *["eth_call"] * MAX_BATCH)))
    assert (set(found), node.ran) == ({-32600}, [])


async def test_batch_with_a_transaction_runs_ahead_of_queued_read_requests() -> None:
    node = Node(RequestScheduler(sheds_load=True))
    messages = [*batch(*["eth_call"] * 200), batch("eth_call", *OF_ETHERS)]
    await asyncio.gather(
        *(node.gate.handle_message(json.dumps(each).encode(), "") for each in messages)
    )
    assert node.ran.index(SEND) < 100


async def test_batch_runs_in_request_order_when_load_shedding_is_off() -> None:
    node = Node(RequestScheduler())
    await node.gate.handle_message(json.dumps(batch("eth_call", SEND)).encode(), "")
    assert node.ran == ["eth_call", SEND]


def test_batch_without_a_transaction_gets_no_priority_for_its_reads() -> None:
    assert urgent_call_indices(["eth_blockNumber", "eth_chainId"]) == set()
