"""Tests of request ordering, time slices and the overload rule, on a fake clock."""

import asyncio

import pytest

from chandlery.node.rpc import scheduler as scheduler_module
from chandlery.node.rpc.scheduler import (
    CHEAP_REQUEST_S,
    MAX_QUEUE_DELAY_S,
    MIN_READ_SHARE,
    OVERLOAD_QUEUE_DELAY_S,
    REQUESTS_PER_TIME_SLICE,
    RequestPriority,
    RequestQueueTicket,
    RequestScheduler,
    request_priority,
)

REQUEST_S = 5 * CHEAP_REQUEST_S
"""Four such transactions or polls start in a time slice, but only one read."""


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
    ) -> asyncio.Future[list[bool]]:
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


async def test_each_kind_of_request_gets_a_time_slice_in_every_iteration(
    loop: Loop,
) -> None:
    kinds = zip("Tpr", RequestPriority, strict=True)
    requests = asyncio.gather(
        *(loop.request(name, priority) for name, priority in kinds for _ in range(100))
    )
    await loop.consensus(CHEAP_REQUEST_S, requests)
    assert all(requests.result())
    assert {one[:9] for one in "".join(loop.done).split("c")[3:20]} == {"TTTTppppr"}


@pytest.mark.parametrize("priority", RequestPriority)
async def test_requests_per_iteration_are_limited_even_if_they_seem_free(
    loop: Loop, priority: RequestPriority
) -> None:
    """Receiving a request and sending its response take time outside the slice."""

    async def request() -> None:
        assert await loop.scheduler.admit(RequestQueueTicket(priority))
        loop.work("r", 0)

    await loop.consensus(0, asyncio.gather(*(request() for _ in range(200))))
    iterations = "".join(loop.done).split("c")
    assert max(map(len, iterations)) == REQUESTS_PER_TIME_SLICE[priority]


async def test_reads_keep_a_share_of_the_time_when_iterations_are_long(
    loop: Loop,
) -> None:
    reads = loop.burst(400, RequestPriority.READ)
    await loop.consensus(0.02, reads)
    assert all(reads.result())
    read_share = 400 * REQUEST_S / (loop.now_s - 5.0)
    assert read_share == pytest.approx(MIN_READ_SHARE, rel=0.25)


async def test_overloaded_queue_refuses_on_arrival_and_keeps_serving(
    loop: Loop,
) -> None:
    waits_s: dict[bool, list[float]] = {True: [], False: []}

    async def request() -> None:
        began_s = loop.now_s
        is_served = await loop.request("T", RequestPriority.TRANSACTION)
        waits_s[is_served].append(loop.now_s - began_s)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(600):  # Twelve arrive per iteration, and four are served.
            for _ in range(12):
                tasks.create_task(request())
            loop.work("c", 0.004)
            await asyncio.sleep(0)
    assert len(waits_s[True]) >= 4 * 600
    assert OVERLOAD_QUEUE_DELAY_S < max(waits_s[True]) < 1.1 * MAX_QUEUE_DELAY_S
    assert waits_s[False].count(0) > len(waits_s[False]) / 2
    assert all(await loop.burst(1_000, RequestPriority.TRANSACTION))


async def test_queue_serves_some_requests_even_if_every_iteration_outlasts_the_limit(
    loop: Loop,
) -> None:
    for _ in range(3):
        sent = loop.burst(50, RequestPriority.TRANSACTION)
        await loop.consensus(2 * MAX_QUEUE_DELAY_S, sent)
        assert 4 < sum(sent.result()) < 50


async def test_single_event_loop_stall_does_not_cause_requests_to_be_refused(
    loop: Loop,
) -> None:
    reads = loop.burst(100, RequestPriority.READ)
    await asyncio.sleep(0)
    loop.work("c", 0.9 * MAX_QUEUE_DELAY_S)
    assert all(await reads)


@pytest.mark.parametrize("sheds_load", [True, False])
async def test_requests_over_the_queue_delay_limit_are_shed(
    loop: Loop, sheds_load: bool
) -> None:
    loop.scheduler = RequestScheduler(sheds_load)
    fitting = round(MAX_QUEUE_DELAY_S / REQUEST_S)
    served = sum(await loop.burst(fitting + 500, RequestPriority.TRANSACTION))
    assert served == pytest.approx(fitting if sheds_load else fitting + 500, abs=30)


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
    assert "".join(loop.done) == "bT" + "b" * 11 + "r"


async def test_cancelled_requests_do_not_block_the_queue(loop: Loop) -> None:
    sent = loop.burst(50, RequestPriority.TRANSACTION)
    await asyncio.sleep(0)
    sent.cancel()
    await asyncio.gather(sent, return_exceptions=True)
    assert await loop.request("read")
