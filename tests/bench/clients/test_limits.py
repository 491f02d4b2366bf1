"""Tests of the chain client against nodes with batch, rate and pool limits."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from chandlery.bench.clients.http import JsonResponse, RequestFailed
from chandlery.bench.clients.nodes import NodeClient, RpcRefusal, newest_height
from chandlery.bench.workload.chain_settings import DeclaredNodeLimits
from chandlery.common.rpc_limits import LIMIT_KIND_RATE, LIMIT_KIND_TXPOOL

CALLS = [("echo", (number,)) for number in range(100)]


def error(code: int, message: str, number: int | None = None) -> dict[str, Any]:
    return {"id": number, "error": {"code": code, "message": message}}


def echo(body: Any) -> Any:
    if isinstance(body, list):
        return [*map(echo, body)]
    return {"id": body["id"], "result": body["params"][0]}


class Node:
    """A fake node. `refuse` returns its reply to a request, or None to echo it."""

    def __init__(
        self, refuse: Callable[[Any], JsonResponse | None], limits=None
    ) -> None:
        self.refuse, self.sizes = refuse, []
        self.client = NodeClient(["http://there"], limits=limits)
        self.client._http = self

    async def request(
        self, method: str, url: str, body: Any, **_: object
    ) -> JsonResponse:
        self.sizes.append(len(body) if isinstance(body, list) else 0)
        return self.refuse(body) or JsonResponse(200, echo(body), {})


@pytest.fixture(autouse=True)
def waits(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Record the client's waits instead of sleeping."""
    found: list[float] = []

    async def sleep(seconds: float) -> None:
        found.append(seconds)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    return found


TOO_LARGE = {
    "geth": lambda b: (200, [error(-32600, "batch too large", b[0]["id"])]),
    "one error in other words": lambda b: (200, [error(-32600, "no", b[0]["id"])]),
    "besu": lambda b: (200, error(-32005, "Number of requests exceeds max batch size")),
    "nethermind": lambda b: (503, error(-32005, "Batch size limit exceeded")),
    "reth": lambda b: (200, error(-32010, "The batch request was too large")),
    "a single object in other words": lambda b: (400, {"error": "no"}),
    "chandlery": lambda b: (
        200,
        [error(-32600, "batch too large", c["id"]) for c in b],
    ),
    "a proxy": lambda b: (413, None),
    "the first answers only": lambda b: (200, echo(b[:7])),
    "no answers": lambda b: (200, []),
    "cut-off JSON": lambda b: (200, None),
    "geth's response size": lambda b: (
        200,
        echo(b[:7]) + [error(-32003, "response too large", c["id"]) for c in b[7:]],
    ),
}


def limited(form: str, most: int) -> Node:
    def refuse(body: Any) -> JsonResponse | None:
        is_large = isinstance(body, list) and len(body) > most
        return JsonResponse(*TOO_LARGE[form](body), {}) if is_large else None

    return Node(refuse)


@pytest.mark.parametrize("form", TOO_LARGE)
async def test_client_shrinks_its_rpc_batches_to_the_size_limit_of_the_node(
    form,
) -> None:
    node = limited(form, 7)
    assert await node.client.call_batch(0, CALLS) == [*range(100)]
    node.sizes.clear()
    assert await node.client.call_batch(0, CALLS[:16]) == [*range(16)]
    assert node.sizes == [7, 7, 2]


async def test_rpc_calls_are_sent_one_by_one_to_a_node_that_rejects_batches() -> None:
    node = limited("besu", 0)
    assert await node.client.call_batch(0, CALLS[:5]) == [*range(5)]
    assert node.sizes[-5:] == [0] * 5


async def test_an_unavailable_node_does_not_shrink_the_batches() -> None:
    replies = [JsonResponse(502, None, {})]
    node = Node(lambda body: replies.pop() if replies else None)
    assert all(
        isinstance(r, RpcRefusal) for r in await node.client.call_batch(0, CALLS[:9])
    )
    await node.client.call_batch(0, CALLS[:9])
    assert node.sizes == [9, 9]


async def test_transaction_answered_with_http_504_counts_as_possibly_sent() -> None:
    with pytest.raises(RequestFailed) as failed:
        await Node(
            lambda body: JsonResponse(504, None, {})
        ).client.send_raw_transactions(0, ["0x01"])
    assert failed.value.may_have_been_sent


RATE_LIMITED = [
    JsonResponse(429, None, {}),
    JsonResponse(503, error(-32000, "later"), {"Retry-After": "2"}),
    JsonResponse(429, error(-32000, "slow down"), {"retry-after": "3"}),
    JsonResponse(200, error(-32005, "project ID request rate exceeded"), {}),
]


@pytest.mark.parametrize("reply", RATE_LIMITED)
async def test_rate_limited_call_is_retried_during_setup_but_fails_during_load(
    reply, waits
) -> None:
    replies = [reply] * 3
    node = Node(lambda body: replies.pop() if replies else None)
    with pytest.raises(RpcRefusal) as refused:
        await node.client.call(0, "echo", 1)
    assert (refused.value.exceeded_limit, waits) == (LIMIT_KIND_RATE, [])
    assert await node.client.with_retry_on_limits().call(0, "echo", 1) == 1
    assert len(waits) == 2
    assert refused.value.as_attempt_result().retry_after_s == reply.retry_after_s
    assert min(waits) >= (reply.retry_after_s or 0)
    [hit] = node.client.limit_hits.drain_counts()
    assert (hit["limit"], hit["requests"]) == (LIMIT_KIND_RATE, 1)


@pytest.mark.parametrize("headers", [{}, {"Retry-After": "1"}])
async def test_setup_client_splits_a_batch_that_is_too_large_for_the_rate_limit(
    headers,
) -> None:
    def refuse(body: Any) -> JsonResponse | None:
        return JsonResponse(429, None, headers) if len(body) > 6 else None

    assert await Node(refuse).client.with_retry_on_limits().call_batch(0, CALLS) == [
        *range(100)
    ]


async def test_setup_client_raises_the_node_error_if_a_rate_limit_never_ends() -> None:
    node = Node(
        lambda body: JsonResponse(200, error(-32005, "daily request count"), {})
    )
    with pytest.raises(RpcRefusal, match="daily"):
        await node.client.with_retry_on_limits().call(0, "echo", 1)


async def test_block_height_query_waits_out_a_rate_limit_longer_than_its_timeout(
    monkeypatch,
) -> None:
    replies = [
        JsonResponse(200, {"result": "0x7"}, {}),
        JsonResponse(429, None, {"Retry-After": "60"}),
    ]
    monkeypatch.setattr(asyncio, "sleep", lambda _: asyncio.Event().wait())
    monkeypatch.setattr("chandlery.bench.clients.nodes.RESPONSE_TIMEOUT_S", 0.01)
    assert (
        await newest_height(
            Node(lambda body: replies.pop()).client.with_retry_on_limits()
        )
        == 7
    )


async def test_batch_retry_resends_only_calls_refused_by_a_full_transaction_pool() -> (
    None
):
    def refuse(body: Any) -> JsonResponse:
        full = [error(-32000, "account limit exceeded", c["id"]) for c in body[4:]]
        return JsonResponse(200, echo(body[:4]) + full, {})

    node = Node(refuse)
    assert await node.client.with_retry_on_limits().call_batch(0, CALLS[:10]) == [
        *range(10)
    ]
    assert node.sizes == [10, 6, 2]
    refusals = await node.client.send_raw_transactions(0, ["0x01"] * 5)
    assert [r and str(r) for r in refusals] == [None] * 4 + ["account limit exceeded"]
    assert [hit["limit"] for hit in node.client.limit_hits.drain_counts()] == [
        LIMIT_KIND_TXPOOL
    ]


async def test_client_obeys_configured_rpc_batch_size_and_rate_limits_from_the_start(
    waits,
) -> None:
    node = Node(lambda body: None, DeclaredNodeLimits(batch_calls=4, calls_per_s=6))
    assert await node.client.call_batch(0, CALLS[:10]) == [*range(10)]
    assert node.sizes == [4, 4, 2]
    assert waits
