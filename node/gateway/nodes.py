"""Queries several nodes, any of which may be offline, slow, behind or dishonest.

    block = await nodes.first_valid(fetch_and_verify, height)
    answers = await nodes.ask_all(fetch)

What can be verified is fetched from one node. The next node is asked if the first one
fails, or in addition to it if it is slow (a hedged request). A node that lies, fails or
is overtaken is asked last from then on, so it delays only one request. What cannot be
verified needs answers from at least half of the nodes.

Everything runs on one event loop. Other threads go through `UpstreamNodes.wait_for`.
"""

import asyncio
import logging
import time
from collections.abc import (
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Hashable,
    Sequence,
)
from concurrent.futures import CancelledError
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias, TypeVar

from chandlery.common.ethereum.rlp import RlpError
from chandlery.node.chain.proofs import ProofInvalid, UntrustedChainRestart
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.gateway.channel import ChannelRpcClient
from chandlery.node.rpc.errors import (
    LIMIT_EXCEEDED,
    PRUNED_HISTORY_ERROR_CODE,
    SERVER_ERROR,
    RpcError,
)
from chandlery.node.rpc.overload import SEND_METHODS
from chandlery.node.upstream.client import RpcFailure, RpcRequest

ResultT = TypeVar("ResultT")
Attempt: TypeAlias = Callable[["UpstreamNode"], Coroutine[Any, Any, ResultT]]
"""Fetches something from one node, and raises if the node fails or lies."""

REQUEST_TIMEOUT_MS = 2_000
RETRY_AFTER_S = 1.0
"""The wait before a refused request is repeated, unless the node asks for more."""
MAX_RETRY_WAIT_S = 5.0
"""A request that a node would delay for longer fails with the node's error. Clients
commonly time out after 10 s.
"""
SLOW_SHARE_OF_TIMEOUT = 1 / 8
"""A node is slow if it takes this share of the timeout longer than expected, which is
twice the average response time of the fastest node.
"""
RESPONSE_TIME_GAIN = 1 / 8
"""The weight of the newest response time in a node's moving average."""
FAILURE_DEMOTION_S = 60.0
FALSE_RESPONSE_DEMOTION_S = 600.0
"""Seconds for which a node is asked only after the others."""
CATCH_UP_TIMEOUT_S = 1.0
"""Seconds for which a request waits for news of a block."""
MAX_GATHERED_KEYS = 100
BAD_RESPONSE_ERRORS = (
    ProofInvalid,
    RlpError,
    ValueError,
    LookupError,
    TypeError,
    OverflowError,
)
"""The exceptions that indicate a false or malformed response from a node.
AttributeError is not listed, because it would indicate a bug in the gateway.
"""
ATTEMPT_ERRORS = (RemoteChainError, *BAD_RESPONSE_ERRORS)
CLOSED_MESSAGE = "the gateway is shutting down"

log = logging.getLogger("chandlery.gateway")


class DataUnavailable(RemoteChainError):
    """A node responded, but with null or an error instead of the requested data."""

    code = SERVER_ERROR


class HistoryPruned(DataUnavailable):
    """A node has pruned the requested block."""

    code = PRUNED_HISTORY_ERROR_CODE


class NodeBusy(DataUnavailable):
    """A node still refuses a request after MAX_RETRY_WAIT_S."""

    code = LIMIT_EXCEEDED


class NoVerifiedAnswer(RpcError):
    """The error response to a request whose answer the gateway does not know.

    Only the codes of DataUnavailable are passed on. With any code, a node could make a
    failed proof look like the outcome of a call, such as a revert.
    """

    def __init__(self, error: RemoteChainError) -> None:
        code = error.code if isinstance(error, DataUnavailable) else SERVER_ERROR
        super().__init__(code, str(error))


class BlockingCallOnEventLoop(RuntimeError):
    """A bug: the event loop's thread would wait for I/O that only it can perform."""


class UpstreamNode:
    """The connection to one node, and what is known about the node's behaviour."""

    def __init__(self, url: str) -> None:
        self.client = ChannelRpcClient(url, REQUEST_TIMEOUT_MS / 1000)
        self.masked_url = self.client.masked_url
        self.height = 0
        """The unverified number of the node's latest block."""
        self.open_request_count = 0
        self.is_subscribed = False
        self.is_unresponsive = False
        """Whether the latest request to the node failed."""
        self.is_late = False
        """Whether the node was slow in the latest request that went to all nodes."""
        self.response_time_s: float | None = None
        self.false_response_count = 0
        self.busy_until_s = 0.0
        """Until this time, the node counts as overloaded, because it refused a read."""
        self.demoted_until_s = 0.0
        self.distrusted_until_s = 0.0

    async def request_once(self, requests: Sequence[RpcRequest]) -> list[Any]:
        """Return each request's result or RpcFailure. Raises RemoteChainError."""
        if not requests:
            return []
        began_s = time.monotonic()
        self.open_request_count += 1
        try:
            results = await self.client.request(requests)
        except RemoteChainError:
            self.is_unresponsive = True
            raise
        finally:
            self.open_request_count -= 1
        self.is_unresponsive = False
        elapsed_s = time.monotonic() - began_s
        average_s = self.response_time_s or elapsed_s
        self.response_time_s = average_s + RESPONSE_TIME_GAIN * (elapsed_s - average_s)
        return results

    async def request(
        self, requests: Sequence[RpcRequest], results: list[Any] | None = None
    ) -> list[Any]:
        """Like `request_once`, but wait and repeat the calls for which the node asks
        that. `results` are those of a first attempt, if there was one.
        """
        results = results or await self.request_once(requests)
        waited_s = 0.0
        while waits_s := {
            index: max(result.retry_after_s, RETRY_AFTER_S)
            for index, result in enumerate(results)
            if isinstance(result, RpcFailure) and result.retry_after_s is not None
        }:
            # A transaction may be refused only because its sender has too many.
            if any(requests[index][0] not in SEND_METHODS for index in waits_s):
                self.busy_until_s = time.monotonic() + RETRY_AFTER_S
            waited_s += max(waits_s.values())
            if waited_s > MAX_RETRY_WAIT_S:
                break
            await asyncio.sleep(max(waits_s.values()))
            repeated = await self.request_once([requests[index] for index in waits_s])
            for index, result in zip(waits_s, repeated, strict=True):
                results[index] = result
        return results

    async def require(
        self, requests: Sequence[RpcRequest], accepts_null: bool = False
    ) -> list[Any]:
        """Return each request's result. Raises DataUnavailable if one is null or an
        error, and RemoteChainError.
        """
        results = await self.request(requests)
        for (method, _), result in zip(requests, results, strict=True):
            if isinstance(result, RpcFailure):
                # The node's words come last. At the start, they would make the port
                # count this error as a refused transaction (see `rpc/gate.py`).
                message = f"{method} at {self.masked_url}: {result.message}"
                if result.code == PRUNED_HISTORY_ERROR_CODE:
                    raise HistoryPruned(message)
                is_busy = result.retry_after_s is not None
                raise NodeBusy(message) if is_busy else DataUnavailable(message)
            if result is None and not accepts_null:
                raise DataUnavailable(f"{self.masked_url} answers {method} with null")
        return results

    def judge(self, error: Exception) -> None:
        """Draw the consequences from one of the ATTEMPT_ERRORS."""
        if isinstance(error, DataUnavailable):
            return  # The node may only be behind.
        self.demote()
        if not isinstance(error, RemoteChainError | UntrustedChainRestart):
            if not self.is_distrusted:
                log.error("%s sent a false response: %s", self.masked_url, error)
            self.false_response_count += 1
            self.distrusted_until_s = time.monotonic() + FALSE_RESPONSE_DEMOTION_S

    def demote(self) -> None:
        """Ask this node after the others for a while."""
        self.demoted_until_s = time.monotonic() + FAILURE_DEMOTION_S

    @property
    def is_distrusted(self) -> bool:
        """Whether the node has recently sent a false response."""
        return time.monotonic() < self.distrusted_until_s

    @property
    def is_unreliable(self) -> bool:
        """Whether the node has recently been slow or has failed."""
        is_demoted = time.monotonic() < self.demoted_until_s
        return is_demoted or self.is_unresponsive


class UpstreamNodes:
    """The upstream nodes. Create this on the event loop."""

    def __init__(self, urls: Sequence[str]) -> None:
        self.loop = asyncio.get_running_loop()
        self.all = tuple(map(UpstreamNode, dict.fromkeys(urls)))
        """The nodes in the order of `urls`."""
        self.quorum = (len(self.all) + 1) // 2
        """The number of nodes whose word replaces a proof: at least half of them."""
        self.verified_height = 0
        """The latest verified block's number, which honest nodes will soon reach."""
        self._tasks: set[asyncio.Task[Any]] = set()
        self._news = asyncio.Event()
        self._is_closed = False

    async def close(self) -> None:
        """Close all connections. Threads that still wait get RemoteChainError."""
        self._is_closed = True
        while tasks := tuple(self._tasks):
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        for node in self.all:
            await node.client.disconnect()

    def start(self, work: Coroutine[Any, Any, ResultT]) -> asyncio.Task[ResultT]:
        """Start a task that `close` cancels. The caller need not await it."""
        task = self.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        if self._is_closed:
            task.cancel()
        return task

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, ATTEMPT_ERRORS):
            log.error("a task of the gateway has failed", exc_info=error)

    def wait_for(self, work: Callable[[], Awaitable[ResultT]]) -> ResultT:
        """Run a coroutine function on the event loop, and block until it returns."""
        try:
            is_on_loop = asyncio.get_running_loop() is self.loop
        except RuntimeError:
            is_on_loop = False
        if is_on_loop:
            raise BlockingCallOnEventLoop("call this method from a worker thread")

        async def run_until_closed() -> ResultT:
            task = asyncio.current_task()
            assert task is not None
            if self._is_closed:
                raise RemoteChainError(CLOSED_MESSAGE)
            self._tasks.add(task)
            try:
                return await work()
            finally:
                self._tasks.discard(task)

        try:
            future = asyncio.run_coroutine_threadsafe(run_until_closed(), self.loop)
            return future.result()
        except CancelledError:
            raise RemoteChainError(CLOSED_MESSAGE) from None

    def notify(self) -> None:
        """Wake the callers of `wait_until`, because there is news of a block."""
        self._news.set()
        self._news.clear()

    async def wait_until(
        self, condition: Callable[[], object], timeout_s: float | None = None
    ) -> bool:
        """Wait for `condition`, by default for at most CATCH_UP_TIMEOUT_S. Return
        whether it holds.
        """
        if not condition():
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s or CATCH_UP_TIMEOUT_S):
                    while not condition():
                        await self._news.wait()
        return bool(condition())

    @property
    def are_overloaded(self) -> bool:
        """Whether at least half of the nodes have just refused a read for overload."""
        now_s = time.monotonic()
        return sum(now_s < node.busy_until_s for node in self.all) >= self.quorum

    @property
    def slow_after_s(self) -> float:
        """The seconds after which a node that has not responded counts as slow."""
        times_s = (n.response_time_s for n in self.all if not n.is_unresponsive)
        fastest_s = min(filter(None, times_s), default=0.0)
        return 2 * fastest_s + SLOW_SHARE_OF_TIMEOUT * REQUEST_TIMEOUT_MS / 1000

    async def first_valid(self, attempt: Attempt[ResultT], height: int = 0) -> ResultT:
        """Call `attempt` for each node in turn, and return the first result. `height`
        is the block that a node needs for it. Raises RemoteChainError.
        """
        behind = [node for node in self.all if not node.is_unresponsive]

        def has_one_caught_up() -> bool:
            return any(node.height >= height for node in behind)

        while True:
            behind = [node for node in behind if node.height < height]
            try:
                return await self._ask_in_turn(attempt, height)
            except RemoteChainError:
                # The first node to announce a block must not be able to fail its reads.
                if not behind or not await self.wait_until(has_one_caught_up):
                    raise
            behind.remove(max(behind, key=lambda node: node.height))

    def _rank(self, node: UpstreamNode) -> tuple[bool, bool, bool, int]:
        """Among equals, the first node is preferred. A busy node lags or has open
        requests, so a heavy load spreads over all nodes.
        """
        lags = node.height < self.verified_height
        return node.is_distrusted, node.is_unreliable, lags, node.open_request_count

    async def _ask_in_turn(self, attempt: Attempt[ResultT], height: int) -> ResultT:
        waiting = sorted(self.all, key=self._rank)
        running: dict[asyncio.Task[ResultT], UpstreamNode] = {}
        errors: dict[UpstreamNode, Exception] = {}
        asked: list[UpstreamNode] = []
        try:
            while waiting or running:
                # A node that has lied is asked only after all others have failed.
                if waiting and not (running and waiting[0].is_distrusted):
                    asked.append(waiting.pop(0))
                    running[self.start(attempt(asked[-1]))] = asked[-1]
                done, _ = await asyncio.wait(
                    running,
                    timeout=self.slow_after_s if waiting else None,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                for task in done:
                    node = running.pop(task)
                    try:
                        result = task.result()
                    except ATTEMPT_ERRORS as error:
                        errors[node] = error.with_traceback(None)
                        node.judge(error)
                        continue
                    for earlier in asked[: asked.index(node)]:
                        # It was slower, or withheld a block that it had announced.
                        if earlier not in errors or 0 < height <= earlier.height:
                            earlier.demote()
                    return result
        finally:
            for task in running:
                task.cancel()
        raise _combine_errors("no node gives an answer that can be verified", errors)

    async def ask_all(
        self,
        attempt: Attempt[ResultT],
        is_final: Callable[[ResultT], bool] = lambda _: False,
    ) -> list[ResultT]:
        """Call `attempt` for all nodes at once. Return the first final result alone, or
        else the results of at least `quorum` nodes. Raises RemoteChainError.

        Beyond the quorum, nobody waits for a node whose previous request failed. Once
        most other nodes have responded, the rest get only a short time. A node that
        misses it is late, and gets no such time until it has been punctual again.
        """

        async def timed_attempt(node: UpstreamNode) -> ResultT:
            deadline_s = time.monotonic() + self.slow_after_s
            try:
                return await attempt(node)
            except ATTEMPT_ERRORS as error:
                errors[node] = error.with_traceback(None)
                node.judge(error)
                raise
            finally:
                node.is_late = time.monotonic() > deadline_s

        results: list[ResultT] = []
        errors: dict[UpstreamNode, Exception] = {}
        running = {self.start(timed_attempt(node)): node for node in self.all}
        while running:
            timeout_s = None
            if len(results) >= self.quorum:
                awaited = [n for n in running.values() if not n.is_unresponsive]
                if len(results) > len(awaited):
                    if all(node.is_late for node in awaited):
                        break
                    timeout_s = self.slow_after_s
            done, _ = await asyncio.wait(
                running, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                for node in running.values():
                    node.is_late = True
            for task in done:
                if running.pop(task) not in errors:
                    if is_final(task.result()):
                        return [task.result()]
                    results.append(task.result())
        if len(results) < self.quorum:
            counts = f"{len(results)} of {len(self.all)} nodes answer"
            raise _combine_errors(f"{counts}, but {self.quorum} must", errors)
        return results


def _combine_errors(
    summary: str, errors: dict[UpstreamNode, Exception]
) -> RemoteChainError:
    """Return the error for a request that the nodes could not answer, given theirs."""
    for kind in (HistoryPruned, NodeBusy):
        for error in errors.values():
            if isinstance(error, kind):
                return kind(str(error))
    reasons = "; ".join(describe_failure(*item) for item in errors.items())
    return RemoteChainError(f"{summary}: {reasons}")


def describe_failure(node: UpstreamNode, error: Exception) -> str:
    """Return the reason why an attempt failed, with the node's URL."""
    if isinstance(error, RemoteChainError | UntrustedChainRestart):
        return str(error)
    return f"{node.masked_url} sent a false response"


class SharedFetches[KeyT: Hashable, ResultT]:
    """Lets concurrent requests for the same keys share one call of `fetch`.

    With `gathers`, keys that arrive during a fetch wait for its end, and are then
    fetched together. The busier the nodes are, the fewer requests they get.
    """

    def __init__(
        self,
        nodes: UpstreamNodes,
        fetch: Callable[[list[KeyT]], Awaitable[ResultT]],
        gathers: bool = False,
    ) -> None:
        self._nodes = nodes
        self._fetch = fetch
        self._gathers = gathers
        self._tasks: dict[KeyT, asyncio.Task[ResultT]] = {}
        self._latest_task: asyncio.Task[ResultT] | None = None
        self._gathered: list[KeyT] = []
        """The keys of the latest task, if it has not begun to fetch."""

    async def fetch(self, keys: Collection[KeyT]) -> list[ResultT]:
        """Return the results of all fetches that cover one of `keys`."""
        if new_keys := [key for key in keys if key not in self._tasks]:
            task = self._latest_task
            has_room = self._gathers and 0 < len(self._gathered) < MAX_GATHERED_KEYS
            if task is None or not has_room:
                self._gathered = []
                task = self._nodes.start(self._run(self._gathered, task))
                task.add_done_callback(partial(self._forget, self._gathered))
                self._latest_task = task
            self._gathered += new_keys
            self._tasks.update(dict.fromkeys(new_keys, task))
        results = []
        for task in {self._tasks[key] for key in keys}:
            # A cancelled caller must not cancel the task. Unlike `shield`, `wait` does
            # not log the task's error then.
            await asyncio.wait([task])
            results.append(task.result())
        return results

    async def _run(
        self, keys: list[KeyT], previous: asyncio.Task[ResultT] | None
    ) -> ResultT:
        if self._gathers and previous is not None and not previous.done():
            await asyncio.wait([previous], timeout=self._nodes.slow_after_s)
        if self._gathered is keys:
            self._gathered = []
        return await self._fetch(keys)

    def _forget(self, keys: list[KeyT], task: asyncio.Task[ResultT]) -> None:
        for key in keys:
            del self._tasks[key]
        if self._latest_task is task:
            self._latest_task = None
