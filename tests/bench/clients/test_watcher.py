"""Tests of the block watcher, which count its requests to fake nodes."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import pairwise
from types import SimpleNamespace
from typing import Any, cast

import pytest

from chandlery.bench.clients import receipts, watcher
from chandlery.bench.clients.heights import NodeHeights
from chandlery.bench.clients.http import JsonResponse
from chandlery.bench.clients.nodes import BATCH_CALLS_MAX, NodeClient
from chandlery.bench.clients.receipts import CONCURRENT_REQUESTS_MAX, BlockReader
from chandlery.bench.clients.watcher import OBSERVER_LAGS_KEY, BlockWatcher

HEAD = {"number": "0x5", "hash": "0xaa", "timestamp": "0x1", "gasUsed": "0x0"}
RECEIPT, BLOCK_RECEIPTS = "eth_getTransactionReceipt", "eth_getBlockReceipts"
NOT_FOUND = {"error": {"code": -32601, "message": "the method does not exist"}}
DEADLINE_S = 60


class OldNodes:
    """Fake nodes without `eth_getBlockReceipts`, whose blocks each hold `size`
    transactions. Every `hang_every`-th request for receipts is never answered, and
    every `throttle_every`-th receipt is refused.
    """

    def __init__(self, size: int, batch_max: int = 1000, **faults: int) -> None:
        self.size, self.batch_max, self.faults = size, batch_max, faults
        self.height = 4
        self.block_receipts: dict[str, Any] = NOT_FOUND
        self.logs: dict[str, Any] = {"result": []}
        self.calls: Counter[str] = Counter()
        self.served: Counter[str] = Counter()
        self.receipt_requests = self.hangs = 0
        self.is_open = asyncio.Event()
        self.is_open.set()

    def client(self, count: int = 2) -> NodeClient:
        nodes = NodeClient(
            [f"http://node{number}" for number in range(count)]
        ).with_retry_on_limits()
        nodes._http = cast("Any", self)
        return nodes

    def hashes(self, height: int) -> list[str]:
        return [f"{hex(height)}/{number}" for number in range(self.size)]

    def _is_due(self, fault: str, count: int) -> bool:
        return fault in self.faults and count % self.faults[fault] == 0

    async def request(self, _: str, __: str, body: Any) -> JsonResponse:
        calls = body if isinstance(body, list) else [body]
        self.calls.update(call["method"] for call in calls)
        if len(calls) > self.batch_max:
            return JsonResponse(
                200, {"error": {"code": -1, "message": "batch too large"}}, {}
            )
        if calls[0]["method"] == RECEIPT:
            self.receipt_requests += 1
            if self._is_due("hang_every", self.receipt_requests):
                self.hangs += 1
                await asyncio.Event().wait()
            await self.is_open.wait()
        answers = [{"id": call["id"], **self._answer(call)} for call in calls]
        return JsonResponse(200, answers if isinstance(body, list) else answers[0], {})

    def _answer(self, call: dict[str, Any]) -> dict[str, Any]:
        if call["method"] == "eth_blockNumber":
            return {"result": hex(self.height)}
        if call["method"] == BLOCK_RECEIPTS:
            return self.block_receipts
        if call["method"] == "eth_getLogs":
            return self.logs
        key = call["params"][0]
        if call["method"] == "eth_getBlockByNumber":
            hashes = self.hashes(int(key, 16))
            return {"result": {**HEAD, "number": key, "transactions": hashes}}
        self.calls["attempts"] += 1
        if self._is_due("throttle_every", self.calls["attempts"]):
            return {"error": {"code": -32005, "message": "rate limit exceeded"}}
        self.served[key] += 1
        found = {"blockNumber": key.partition("/")[0], "status": "0x1", "logs": []}
        return {"result": {**found, "transactionHash": key}}


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receipts, "BLOCK_READ_TIMEOUT_S", 0.01)
    monkeypatch.setattr(receipts, "BLOCK_READ_TIMEOUT_S_MAX", 0.04)
    monkeypatch.setattr(watcher, "RECONNECT_DELAY_S", 0.001)
    monkeypatch.setattr("chandlery.common.rpc_limits.INITIAL_BACKOFF_S", 0.001)


@asynccontextmanager
async def watching(nodes: NodeClient) -> AsyncIterator[BlockWatcher]:
    """Yield a watcher that polls the fake nodes."""

    async def no_websocket(url: str) -> None:
        return None

    found = BlockWatcher(nodes)
    cast("Any", found)._open_websocket = no_websocket
    async with asyncio.timeout(DEADLINE_S):
        await found.open()
        try:
            yield found
        finally:
            await found.close()


async def until(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110 - the watcher has no event for this
        await asyncio.sleep(0.001)


async def observe(chain: OldNodes, own: int | None = None) -> BlockWatcher:
    """Watch one block, until the first `own` of its transactions are final."""
    async with watching(chain.client()) as found:
        finals = [found.expect_receipt(digest) for digest in chain.hashes(5)[:own]]
        chain.height = 5
        assert all(final.succeeded for final in await asyncio.gather(*finals))
    return found


@pytest.mark.parametrize("size", [100, 1600])
@pytest.mark.parametrize(
    "limits",
    [{}, {"batch_max": 7}, {"hang_every": 3}, {"throttle_every": 9, "hang_every": 7}],
    ids=str,
)
async def test_each_receipt_is_fetched_once_under_any_node_rpc_limits(
    size: int, limits: dict[str, int]
) -> None:
    chain = OldNodes(size, **limits)
    await observe(chain)
    assert chain.served == Counter(chain.hashes(5))
    assert (chain.calls["eth_getBlockByNumber"], chain.calls[BLOCK_RECEIPTS]) == (1, 1)
    # Only refused and unanswered calls are sent again. Finding the batch limit takes a
    # bounded number of refused batches.
    searching = 3 * BATCH_CALLS_MAX * CONCURRENT_REQUESTS_MAX * ("batch_max" in limits)
    again = chain.hangs * BATCH_CALLS_MAX + chain.calls["attempts"] - size + searching
    assert chain.calls[RECEIPT] <= size + again <= 3 * size + searching


async def test_receipt_is_fetched_by_hash_only_if_the_contract_emitted_no_log() -> None:
    chain = OldNodes(1000)
    silent, fee_only, *logging = chain.hashes(5)
    logs = [{"transactionHash": fee_only, "address": "0x1010"}] + [
        {"transactionHash": digest, "address": address}
        for digest in logging
        for address in ("0x" + "ab" * 20, "0x1010")
    ]
    chain.logs = {"result": logs}
    found = await observe(chain)
    assert (chain.calls["eth_getLogs"], chain.calls[RECEIPT]) == (1, 2)
    assert chain.served == Counter([silent, fee_only])
    final = found.expect_receipt(logging[-1]).result()
    assert (final.block_number, final.logs) == (5, logs[-2:])


@pytest.mark.parametrize(
    "answer",
    [NOT_FOUND, {"result": None}, {"error": {"code": -1, "message": "too many logs"}}],
    ids=str,
)
async def test_receipts_are_read_by_hash_if_the_node_gives_no_logs(
    answer: dict[str, Any],
) -> None:
    chain = OldNodes(50)
    chain.logs = answer
    await observe(chain)
    assert (chain.calls["eth_getLogs"], chain.calls[RECEIPT]) == (1, 50)


async def test_receipts_of_other_users_are_not_fetched() -> None:
    chain = OldNodes(1000)
    found = await observe(chain, own=3)
    assert chain.calls[RECEIPT] == 3
    assert [block["transactions"] for block in found.observed_blocks] == [1000]


@pytest.mark.parametrize(
    "answer",
    [
        {"result": None},
        {"error": {"code": -32003, "message": "response too large"}},
        {"error": {"code": -32600, "message": "Unsupported method"}},
    ],
    ids=str,
)
async def test_receipts_are_fetched_singly_if_block_receipts_are_unavailable(
    answer: dict[str, Any],
) -> None:
    chain = OldNodes(50)
    chain.block_receipts = answer
    await observe(chain)
    assert (chain.calls[BLOCK_RECEIPTS], chain.calls[RECEIPT]) == (1, 50)


async def test_block_read_timeout_doubles_up_to_a_cap_while_the_node_hangs() -> None:
    chain = OldNodes(1, hang_every=1)
    reader = BlockReader(chain.client(), bool)
    for expected_s in (0.02, 0.04, 0.04):
        with pytest.raises(TimeoutError):
            await reader.read(0, 5)
        assert reader.stall_timeout_s == expected_s
    chain.faults.clear()
    assert len((await reader.read(1, 5))[1]) == 1


async def test_receipt_lag_is_measured_from_the_announcement_of_each_block(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = SimpleNamespace(monotonic_ns=lambda: now_s * 10**9)
    monkeypatch.setattr(watcher, "time", clock)
    chain, now_s = OldNodes(10), 0
    chain.is_open.clear()
    async with watching(chain.client(1)) as found:
        finals = [
            found.expect_receipt(digest) for n in (5, 6) for digest in chain.hashes(n)
        ]
        for chain.height in (5, 6):
            await until(lambda: found.highest_seen_height == chain.height)
            now_s += 3
        assert found.block_and_lag_observations() == [{OBSERVER_LAGS_KEY: [[6000, 20]]}]
        chain.is_open.set()
        await asyncio.gather(*finals)
        assert found.block_and_lag_observations()[-1] == {
            OBSERVER_LAGS_KEY: [[3000, 10], [6000, 10]]
        }
        found.discard_observations()
        assert found.block_and_lag_observations() == [{OBSERVER_LAGS_KEY: []}]


def announced(found: BlockWatcher, node: int, head: dict[str, Any]) -> Awaitable[None]:
    found._record_head(node, head)
    return found._read_blocks_up_to(node, head)


class Full:
    """Fake nodes whose blocks each hold fifty transactions."""

    urls = ("http://one", "http://two")

    def __init__(self) -> None:
        self.heights = NodeHeights(len(self.urls))

    def extra_rtt_vs_nearest_node_s(self, node: int) -> float:
        return 0.0

    async def call(self, node: int, method: str, *params: Any) -> list[Any]:
        told = {"blockNumber": params[0], "status": "0x1", "logs": []}
        return [{**told, "transactionHash": hex(number)} for number in range(50)]


async def woken_by_turn(turn_ns: int, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return how many of a full block's clients wake in each event loop iteration, if
    an iteration takes `turn_ns`.
    """
    woken = [0]  # running totals
    clock = SimpleNamespace(monotonic_ns=lambda: len(woken) * turn_ns)
    monkeypatch.setattr(watcher, "time", clock)
    found = BlockWatcher(cast("NodeClient", Full()))
    found.last_read_height = 4
    waiting = [found.expect_receipt(hex(number)) for number in range(50)]
    telling = asyncio.ensure_future(announced(found, 0, HEAD))
    while not telling.done():
        await asyncio.sleep(0)
        woken.append(sum(future.done() for future in waiting))
    (block,) = found.observed_blocks
    assert {future.result().final_at_ns for future in waiting} == {block["final_ns"]}
    return [now - before for before, now in pairwise(woken)]


async def test_tasks_awaiting_receipts_of_a_large_block_are_woken_in_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert (
        max(await woken_by_turn(1_000_000, monkeypatch))
        <= watcher.RECEIPT_DELIVERY_BATCH_SIZE
    )


async def test_remaining_receipt_waiters_are_woken_at_once_if_batches_take_too_long(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert await woken_by_turn(50_000_000, monkeypatch) == [3, 3, 44]


async def test_a_block_that_two_nodes_announce_is_read_once() -> None:
    found = BlockWatcher(cast("NodeClient", Full()))
    found.last_read_height = 4
    async with found._block_read_lock:
        told = asyncio.gather(*(announced(found, node, HEAD) for node in range(2)))
        await asyncio.sleep(0)
    await told
    assert [block["number"] for block in found.observed_blocks] == [5]


async def test_next_block_is_read_before_all_tasks_awaiting_receipts_are_woken(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watcher, "time", SimpleNamespace(monotonic_ns=lambda: 0))
    found = BlockWatcher(cast("NodeClient", Full()))
    found.last_read_height = 4
    last = found.expect_receipt(hex(49))
    heads = HEAD, HEAD, {**HEAD, "number": "0x6"}
    told = asyncio.gather(*(announced(found, 0, head) for head in heads))
    await asyncio.sleep(0)
    heights, is_woken = (
        [block["number"] for block in found.observed_blocks],
        last.done(),
    )
    await told
    assert (heights, is_woken) == ([5, 6], False)
