"""Serves requests in turns, so that a crowd of readers delays nothing else.

The event loop that answers clients also makes blocks. Left to itself it would answer
everybody who has asked before it looks at a validator's message again. So requests wait
in one line for all connections, which gets SLICE_S at a time; between two slices the
loop does what else is due, and while that is much, the line steps back: it gets a third
of the time at least. Transactions go first, then questions for receipts, by which those
who have ordered learn that they have, then other reads; each in the order of arrival.

Where the machine has more to do than it can, a loop that is never idle is given time
late, also for a validator's message. So reads rest after a slice from which the machine
took time: a process that sleeps is woken at once. And while a block is being
decided on such a machine, few reads are served: that takes milliseconds where every
validator has the processor when its message comes, and many times as long if not.
Beside a block that is late, new transactions wait too: else each block would take
longer than the last, and leave more for the next. Beside one that is overdue, only
questions for receipts are served.

Whoever would wait longer than MAX_WAIT_S gets a refusal in their turn, which costs
little, and may ask again.
"""

import asyncio
import logging
import sys
import time
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from types import coroutine
from typing import Any, TypeVar

from chandlery.common.timing import TokenBucket

SLICE_S = 0.001
QUIET_S = 0.000_1
"""A loop that does no more than this between two slices has nothing else to do."""
LEAST_SHARE = 1 / 3
LOST_S = SLICE_S / 2
"""Time in which others ran, during a slice: then the machine is full."""
RESTS = 2
"""Times as long as the slice took; transactions do not wait for that."""
MAX_REST_S = 0.02
MAX_WAIT_S = 1.0
FULL_S = 1.0
"""So long after the last such slice the machine counts as full."""
BESIDE_BLOCKS_PER_S = 500
BESIDE_BLOCKS_BURST = 10
"""Questions for receipts, and as many other reads, that are served there while a block
is being decided."""
EARLY_S = 0.1
"""For so long. Where blocks take longer they follow each other without a pause, and
readers have no other time."""
LATE_S = 0.25
LATE_PER_S = 25
"""Requests with transactions, and as many other reads, that are served there once a
block has taken so long."""
SLOW_S = 0.45
"""After a block that took so long, the next is late from EARLY_S on."""
OVERDUE_S = 0.25
"""Once a block has been late for so long, not even LATE_PER_S are served: they may be
all that a small machine can do."""
STILL_FULL_S = 0.25
"""Nobody waits for a late block longer than this after the machine last took time: one
that waits for a far or dead validator gains nothing."""
GIVING_WAY_S = 0.005
"""Then the line looks again so often."""

logger = logging.getLogger(__name__)

SENDING = b'"eth_sendRaw'
"""In requests that go before reads; looked for at their beginning."""
RECEIPTS = b"Receipt"
"""In those that go before other reads: eth_getTransactionReceipt and its kin."""
HEIGHT = b'"eth_blockNumber"'
"""And in what ethers and viem ask again and again before they ask for a receipt."""
LOOKED_AT_BYTES = 200
"""With `find`: `in` first takes bytes for a number, and pays for the exception."""

Turn = Callable[[], None]


def is_order(body: bytes) -> bool:
    """Whether a request sends a transaction."""
    return body.find(SENDING, 0, LOOKED_AT_BYTES) >= 0


def is_receipt(body: bytes) -> bool:
    """Whether a request asks what became of transactions."""
    return body.find(RECEIPTS, 0, LOOKED_AT_BYTES) >= 0


def is_waiting(body: bytes) -> bool:
    """Whether a request is one of somebody who waits for a receipt."""
    return is_receipt(body) or body.find(HEIGHT, 0, LOOKED_AT_BYTES) >= 0


class ClientTurns:
    """One line for all connections of an event loop."""

    def __init__(
        self,
        is_deciding: Callable[[], bool] = lambda: False,
        height: Callable[[], int] = int,
    ) -> None:
        """`is_deciding`: whether validators are at the block after `height` now."""
        self._height = height
        self._begun = -1, 0.0
        """A height, and since when clients have met the block after it."""
        self._age_s, self._late_s = 0.0, LATE_S
        """Of that block: when they last met it, and when it is late."""
        self._late_orders = TokenBucket(LATE_PER_S, BESIDE_BLOCKS_BURST)
        self._late_reads = TokenBucket(LATE_PER_S, BESIDE_BLOCKS_BURST)
        self._is_deciding = is_deciding
        self._few_receipts = TokenBucket(BESIDE_BLOCKS_PER_S, BESIDE_BLOCKS_BURST)
        self._few_reads = TokenBucket(BESIDE_BLOCKS_PER_S, BESIDE_BLOCKS_BURST)
        self._lost_at_s = -FULL_S
        self._orders: deque[Turn] = deque()
        self._receipts: deque[Turn] = deque()
        self._reads: deque[Turn] = deque()
        self._is_running = False
        self._resting: asyncio.TimerHandle | None = None
        self._left_s = 0.0
        self._owed_s = 0.0
        """What the loop did for others since reads had their last slice."""
        self._slice_s, self._slice_turns = 0.0, 1.0
        """How long a slice takes, with what happens between, and how many it serves:
        moving averages."""

    def has_room(self, is_order: bool = False, is_receipt: bool = False) -> bool:
        """Whether who comes now is served in time: only those before count."""
        ahead = len(self._orders)
        if not is_order:
            ahead += len(self._receipts)
            if not is_receipt:
                ahead += len(self._reads)
        return ahead * self._slice_s / self._slice_turns < MAX_WAIT_S

    def add(self, turn: Turn, is_order: bool, is_receipt: bool = False) -> None:
        """Call it when it is its turn."""
        read = self._receipts if is_receipt else self._reads
        (self._orders if is_order else read).append(turn)
        if not self._is_running:
            self._is_running = True
            self._left_s = time.perf_counter()
            asyncio.get_running_loop().call_soon(self._run)
        elif is_order and self._resting is not None:
            self._resting.cancel()
            self._resting = None
            asyncio.get_running_loop().call_soon(self._run)

    def _run(self) -> None:
        self._resting = None
        began_s, cpu_s = time.perf_counter(), time.thread_time()
        others_s = began_s - self._left_s
        self._owed_s += others_s
        is_busy = others_s > QUIET_S and self._owed_s < SLICE_S / LEAST_SHARE
        has_given_way = (not is_busy or self._orders) and not self._serve(began_s)
        self._left_s = time.perf_counter()
        took_s, loop = self._left_s - began_s, asyncio.get_running_loop()
        has_lost = took_s - (time.thread_time() - cpu_s) >= LOST_S
        if has_lost:
            self._lost_at_s = self._left_s
        if not (self._orders or self._receipts or self._reads):
            self._is_running = False
        elif has_given_way:
            self._resting = loop.call_later(GIVING_WAY_S, self._run)
        elif self._orders or not has_lost:
            loop.call_soon(self._run)
        else:
            rest_s = min(RESTS * took_s, MAX_REST_S)
            self._resting = loop.call_later(rest_s, self._run)

    def _serve(self, began_s: float) -> bool:
        """One slice; False if clients have to give way to a block."""
        served, now_s, may_read = 0, began_s, True
        is_rationed = began_s < self._lost_at_s + FULL_S and self._is_deciding()
        while now_s < began_s + SLICE_S:
            line = self._orders or self._receipts or self._reads
            if not line:
                break
            if is_rationed and not (line := self._beside_block(now_s)):
                may_read = False
                break
            try:
                line.popleft()()
            except Exception:  # a bug of ours must not hold up everybody
                logger.exception("a request failed")
            served += 1
            now_s = time.perf_counter()
        if served:
            self._slice_s += (now_s - began_s + self._owed_s - self._slice_s) / 8
            self._slice_turns += (served - self._slice_turns) / 8
            self._owed_s = 0.0
        return may_read

    def _beside_block(self, now_s: float) -> deque[Turn]:
        """The line whose first may be served now, or an empty one."""
        if (height := self._height()) != self._begun[0]:
            self._begun = height, now_s
            self._late_s = EARLY_S if self._age_s >= SLOW_S else LATE_S
        age_s = self._age_s = now_s - self._begun[1]
        is_late = age_s >= self._late_s and now_s < self._lost_at_s + STILL_FULL_S
        if is_late and age_s >= self._late_s + OVERDUE_S:
            may_ask = self._receipts and self._few_receipts.take()
            return self._receipts if may_ask else deque()
        if self._orders and (not is_late or self._late_orders.take()):
            return self._orders
        line = self._receipts or self._reads
        if not line or (age_s >= EARLY_S and not is_late):
            return line
        of_reads = self._late_reads if is_late else self._few_reads
        ration = self._few_receipts if self._receipts else of_reads
        return line if ration.take() else deque()


T = TypeVar("T")


def start(work: Coroutine[Any, Any, T]) -> "T | asyncio.Task[T]":
    """Run a coroutine at once, until it ends or waits, instead of in the loop's next
    round. Raises what it raises.

        answer = start(handler(params))  # the result, or a Task where it has to wait

    Most reads never wait, and a task for each would cost more than they do. Python has
    this since 3.12 (`eager_start`).
    """
    if sys.version_info >= (3, 12):
        loop = asyncio.get_running_loop()
        task = asyncio.Task(work, loop=loop, eager_start=True)
        return task.result() if task.done() else task
    try:
        waits_for = work.send(None)
    except StopIteration as ended:
        result: T = ended.value
        return result
    return asyncio.create_task(_rest(work, waits_for))


async def _rest(work: Coroutine[Any, Any, T], waits_for: Any) -> T:
    return await _going_on(work, waits_for)


@coroutine
def _going_on(work: Coroutine[Any, Any, T], waits_for: Any) -> Generator[Any, Any, T]:
    """What a task does with a coroutine, from where it waits."""
    try:
        while True:
            try:
                given = yield waits_for
            except BaseException as error:
                waits_for = work.throw(error)
            else:
                waits_for = work.send(given)
    except StopIteration as ended:
        result: T = ended.value
        return result
