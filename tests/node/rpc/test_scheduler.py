"""Tests of request ordering, time slices and the overload rule, on a fake clock."""

import asyncio

import pytest

from chandlery.node.rpc import scheduler as scheduler_module
from chandlery.node.rpc.scheduler import (
    MAX_QUEUE_DELAY_S,
    MIN_RPC_SHARE_OF_LOOP_TIME,
    OVERLOAD_DETECTION_WINDOW_S,
    REQUESTS_PER_TIME_SLICE,
    TARGET_EVENT_LOOP_LAG_S,
    TIME_SLICE_S,
    RequestPriority,
    RequestQueueTicket,
    RequestScheduler,
    request_priority,
)

REQUEST_S = 0.3 * TIME_SLICE_S


class Loop:
    """A harness whose clock advances only during work. `done` lists the work
    in order.
    """

    def __init__(self) -> None:
        self.now_s = 5.0
        self.done: list[str] = []
        self.scheduler = RequestScheduler(sheds_load=True)

    def monotonic(self) -> float:
        return self.now_s

    def work(self, name: str, seconds: float) -> None:
        self.now_s += seconds
        self.done.append(name)

    async def request(
        self, name: str, priority: RequestPriority = RequestPriority.READ
    ) -> bool:
        is_admitted = await self.scheduler.admit(RequestQueueTicket(priority))
        if is_admitted:
            self.work(name, REQUEST_S)
        return is_admitted

    def burst(
        self, count: int, priority: RequestPriority
    ) -> "asyncio.Future[list[bool]]":
        return asyncio.gather(*(self.request("r", priority) for _ in range(count)))

    async def consensus(self, each_s: float, until: asyncio.Future) -> None:
        while not until.done():
            self.work("c", each_s)
            await asyncio.sleep(0)


@pytest.fixture
def loop(monkeypatch: pytest.MonkeyPatch) -> Loop:
    made = Loop()
    monkeypatch.setattr(scheduler_module, "time", made)
    return made


def test_batch_with_a_transaction_gets_read_priority_if_it_has_an_eth_call() -> None:
    assert request_priority(["eth_sendRawTransaction"]) is RequestPriority.TRANSACTION
    of_ethers = ["eth_blockNumber", "eth_sendRawTransaction", "eth_chainId"]
    assert request_priority(of_ethers) is RequestPriority.TRANSACTION
    assert (
        request_priority(["eth_sendRawTransaction", "eth_call"]) is RequestPriority.READ
    )
    assert request_priority([""]) is RequestPriority.READ


async def test_queued_transactions_run_before_polls_and_polls_before_reads(
    loop: Loop,
) -> None:
    await asyncio.gather(
        *(loop.request(name) for name in "abcdefghijk"),
        *(loop.request(name, RequestPriority.STATUS_POLL) for name in "12"),
        *(loop.request(name, RequestPriority.TRANSACTION) for name in "AB"),
    )
    assert "".join(loop.done) == "abcd" + "AB12" + "efghijk"  # four fit the first slice


async def test_consensus_waits_at_most_one_time_slice_for_rpc_work(loop: Loop) -> None:
    reads = loop.burst(200, RequestPriority.READ)
    await loop.consensus(TIME_SLICE_S / 10, reads)
    assert all(reads.result())
    assert max(map(len, "".join(loop.done).split("c"))) == 4


async def test_requests_get_minimum_cpu_share_when_event_loop_lags(loop: Loop) -> None:
    began_s, sent = loop.now_s, loop.burst(500, RequestPriority.TRANSACTION)
    await loop.consensus(4 * TARGET_EVENT_LOOP_LAG_S, sent)
    assert all(sent.result())
    assert 500 * REQUEST_S / (loop.now_s - began_s) > 0.7 * MIN_RPC_SHARE_OF_LOOP_TIME


async def test_overloaded_node_refuses_queued_reads_but_still_answers_polls(
    loop: Loop,
) -> None:
    reads, polls = (
        loop.burst(250, RequestPriority.READ),
        loop.burst(250, RequestPriority.STATUS_POLL),
    )
    await loop.consensus(2 * TARGET_EVENT_LOOP_LAG_S, asyncio.gather(reads, polls))
    assert all(polls.result())
    assert sum(reads.result()) < 10
    assert loop.scheduler.is_overloaded
    assert await loop.request("a lone read does not wait, so it is served")
    for _ in range(3):
        await asyncio.sleep(0)
    assert not loop.scheduler.is_overloaded


@pytest.mark.parametrize(
    "priority", [RequestPriority.STATUS_POLL, RequestPriority.READ]
)
async def test_requests_per_event_loop_iteration_stay_bounded_in_a_retry_storm(
    loop: Loop, priority: RequestPriority
) -> None:
    """Receiving a request and sending a refusal take time outside the slice."""

    async def reader() -> None:
        while True:
            await loop.request("r", priority)
            await asyncio.sleep(0)
            loop.work("h", 3 * REQUEST_S)

    readers = asyncio.gather(*(reader() for _ in range(600)))
    for stall_s in (2 * MAX_QUEUE_DELAY_S, *[0] * 20):
        loop.work("c", stall_s)
        await asyncio.sleep(0)
    readers.cancel()
    await asyncio.gather(readers, return_exceptions=True)
    iterations = "".join(loop.done).split("c")
    assert (
        0 < max(each.count("h") for each in iterations) <= 2 * REQUESTS_PER_TIME_SLICE
    )


async def test_lagging_event_loop_serves_one_read_per_iteration_if_many_are_queued(
    loop: Loop,
) -> None:
    reads = loop.burst(2 * scheduler_module.LONG_QUEUE_THRESHOLD, RequestPriority.READ)
    for _ in range(8):
        loop.work("c", 2 * TARGET_EVENT_LOOP_LAG_S)
        await asyncio.sleep(0)
    assert "".join(loop.done).endswith("crcrcr")
    await reads


async def test_single_event_loop_stall_does_not_cause_requests_to_be_refused(
    loop: Loop,
) -> None:
    reads = loop.burst(100, RequestPriority.READ)
    await asyncio.sleep(0)
    loop.work("c", 3 * OVERLOAD_DETECTION_WINDOW_S)
    assert all(await reads)


@pytest.mark.parametrize("sheds_load", [True, False])
async def test_requests_over_the_queue_delay_limit_are_shed(
    loop: Loop, sheds_load: bool
) -> None:
    loop.scheduler = RequestScheduler(sheds_load)
    fitting = round(MAX_QUEUE_DELAY_S / REQUEST_S)
    served = sum(await loop.burst(fitting + 500, RequestPriority.TRANSACTION))
    assert served == pytest.approx(fitting if sheds_load else fitting + 500, abs=10)


async def test_a_long_request_yields_to_transactions_but_not_to_later_reads(
    loop: Loop,
) -> None:
    async def batch() -> None:
        ticket = RequestQueueTicket(RequestPriority.READ)
        for _ in range(12):
            await loop.scheduler.wait_for_time_slice(ticket)
            loop.work("b", REQUEST_S)

    later = loop.request("r"), loop.request("T", RequestPriority.TRANSACTION)
    await asyncio.gather(batch(), *later)
    assert "".join(loop.done) == "bbbbTbbbbbbbbr"


async def test_cancelled_requests_do_not_block_the_queue(loop: Loop) -> None:
    sent = loop.burst(50, RequestPriority.TRANSACTION)
    await asyncio.sleep(0)
    sent.cancel()
    await asyncio.gather(sent, return_exceptions=True)
    assert await loop.request("read")
