"""Queries several nodes, any of which may be offline, slow, behind or dishonest.

    calls = [("eth_getBlockByNumber", ["latest", False])]
    header = nodes.query_until_valid(calls, check)
    block = nodes.try_each_node(lambda ask: proven_block(ask))    # for several requests

All data for one proof comes from a single node, and the callback raises if the proof
fails. The next node is asked if the first one fails, or in addition to it if it is slow
(a hedged request). A node that lies, fails or is overtaken is asked last from then on,
so it delays only one request.

All network I/O runs on one event loop. Coroutines must be awaited on that loop. The
other methods block on network I/O, so they must be called from another thread.
"""

import asyncio
import logging
import queue
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from functools import partial
from typing import Any, TypeVar

from chandlery.common.ethereum.rlp import RlpError
from chandlery.node.chain.proofs import ProofInvalid, UntrustedChainRestart
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.gateway.channel import ChannelRpcClient
from chandlery.node.rpc.errors import PRUNED_HISTORY_ERROR_CODE
from chandlery.node.upstream.client import (
    RpcFailure,
    RpcRequest,
)

ResultT = TypeVar("ResultT")
RpcBatchSender = Callable[[Sequence[RpcRequest]], list[Any]]
"""A function that sends a batch of requests to one node and returns the results. It
raises DataUnavailable or HistoryPruned if any result is null or an error.
"""

REQUEST_TIMEOUT_MS = 2_000
SLOW_SHARE_OF_TIMEOUT = 1 / 8
"""A node is slow if it takes this share of the timeout longer than expected, which is
twice the average response time of the fastest node.
"""
RESPONSE_TIME_GAIN = 1 / 8
"""The weight of the newest response time in a node's moving average."""
FAILURE_DEMOTION_S = 60.0
FALSE_RESPONSE_DEMOTION_S = 600.0
"""Seconds for which a node is asked only after the others, even if it is the first to
announce a block. Afterwards it still keeps its place at the end of the list.
"""
CATCH_UP_TIMEOUT_S = 1.0
"""Seconds for which a failed request waits for another node to get a verified block."""
CATCH_UP_CHECK_INTERVAL_S = 0.005
MAX_PROOF_THREADS = 64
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
CLOSED_MESSAGE = "the gateway is shutting down"

log = logging.getLogger("chandlery.gateway")


class DataUnavailable(Exception):
    """The node returned null or an error instead of the requested data."""


class HistoryPruned(RemoteChainError):
    """A node has pruned the requested block, and no other node supplied it."""


class BlockingCallOnEventLoop(RuntimeError):
    """A bug: the event loop's thread would wait for I/O that only it can perform."""


class UpstreamNode:
    """The connection to one node, and what is known about the node's behaviour."""

    def __init__(self, url: str, loop: asyncio.AbstractEventLoop) -> None:
        self.client = ChannelRpcClient(url, REQUEST_TIMEOUT_MS / 1000)
        self.masked_url = self.client.masked_url
        self.height = 0
        """The unverified number of the node's latest block."""
        self.is_subscribed = False
        self.is_unresponsive = False
        """Whether the latest request to the node failed."""
        self.is_late = False
        """Whether the node was slow in the latest request that went to all nodes."""
        self.response_time_s: float | None = None
        self.false_response_count = 0
        self.demoted_until_s = 0.0
        self.distrusted_until_s = 0.0
        self.claims_ignored_until_s = 0.0

    async def request(self, requests: Sequence[RpcRequest]) -> list[Any]:
        """Return each request's result or RpcFailure. Raises RemoteChainError."""
        began_s = time.monotonic()
        try:
            results = await self.client.request(requests)
        except RemoteChainError:
            self.is_unresponsive = True
            raise
        self.is_unresponsive = False
        elapsed_s = time.monotonic() - began_s
        average_s = self.response_time_s or elapsed_s
        self.response_time_s = average_s + RESPONSE_TIME_GAIN * (elapsed_s - average_s)
        return results

    async def require(self, requests: Sequence[RpcRequest]) -> list[Any]:
        """Return each request's result. Raises DataUnavailable or HistoryPruned if one
        is null or an error, and RemoteChainError.
        """
        responses = await self.request(requests)
        for (method, _), response in zip(requests, responses, strict=True):
            if isinstance(response, RpcFailure):
                is_pruned = response.code == PRUNED_HISTORY_ERROR_CODE
                error_class = HistoryPruned if is_pruned else DataUnavailable
                raise error_class(response.message)
            if response is None:
                raise DataUnavailable(f"no node has the data requested by {method}")
        return responses

    def report_false_response(self, reason: object) -> None:
        """Log and count a response that failed verification."""
        self.false_response_count += 1
        self.distrusted_until_s = time.monotonic() + FALSE_RESPONSE_DEMOTION_S
        log.error("%s sent a false response: %s", self.masked_url, reason)

    @property
    def is_distrusted(self) -> bool:
        """Whether the node has recently sent a false response."""
        return time.monotonic() < self.distrusted_until_s

    @property
    def is_unreliable(self) -> bool:
        """Whether the node has recently been slow or has failed."""
        is_demoted = time.monotonic() < self.demoted_until_s
        return is_demoted or self.is_unresponsive or self.is_late


class NodeResults(list[Any]):
    """One node's results for a batch of requests, which may include RpcFailure."""

    def __init__(self, node: UpstreamNode, results: list[Any]) -> None:
        super().__init__(results)
        self.node = node


def report_false_results(results: list[Any], reason: object) -> None:
    """Log and count results of `query_all_nodes` that failed verification."""
    if isinstance(results, NodeResults):
        results.node.report_false_response(reason)


class UpstreamNodes:
    """The upstream nodes in order of preference."""

    def __init__(
        self, urls: Sequence[str], loop: asyncio.AbstractEventLoop | None = None
    ) -> None:
        """Without `loop`, the network I/O runs on a thread of its own."""
        self.urls = tuple(urls)
        self.loop = loop or asyncio.new_event_loop()
        self.all = tuple(UpstreamNode(url, self.loop) for url in urls)
        """The nodes in the order of `urls`."""
        self.verified_height = 0
        """The latest verified block's number, which honest nodes will soon reach."""
        self._by_preference = list(self.all)
        self._tasks: set[asyncio.Task[Any]] = set()
        self._proof_threads = ThreadPoolExecutor(MAX_PROOF_THREADS, "proof")
        self._is_closed = False
        self._loop_thread = None
        if loop is None:
            self._loop_thread = threading.Thread(
                target=self.loop.run_forever, name="upstream", daemon=True
            )
            self._loop_thread.start()

    def close(self) -> None:
        """Close all connections. Callers that still wait get RemoteChainError."""
        if self._is_closed:
            return
        self._is_closed = True
        asyncio.run_coroutine_threadsafe(self._disconnect(), self.loop).result()
        self._proof_threads.shutdown(cancel_futures=True)
        if self._loop_thread is not None:
            self.loop.call_soon_threadsafe(self.loop.stop)
            self._loop_thread.join()
            self.loop.close()

    async def _disconnect(self) -> None:
        while tasks := tuple(self._tasks):
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        for node in self.all:
            await node.client.disconnect()

    def start(self, work: Coroutine[Any, Any, ResultT]) -> "asyncio.Task[ResultT]":
        """Start a task that `close` cancels. Call this on the event loop."""
        task = self.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        if self._is_closed:
            task.cancel()
        return task

    def wait_for(self, work: Callable[[], Awaitable[ResultT]]) -> ResultT:
        """Run a coroutine function on the event loop, and block until it returns."""
        self._require_worker_thread()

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

    def _require_worker_thread(self) -> None:
        if self._is_closed:
            raise RemoteChainError(CLOSED_MESSAGE)
        try:
            running_loop = asyncio.get_running_loop()
        except RuntimeError:
            return
        if running_loop is self.loop:
            raise BlockingCallOnEventLoop("call this method from a worker thread")

    @property
    def slow_after_s(self) -> float:
        """The seconds after which a node that has not responded counts as slow."""
        times_s = (n.response_time_s for n in self.all if not n.is_unresponsive)
        fastest_s = min(filter(None, times_s), default=0.0)
        return 2 * fastest_s + SLOW_SHARE_OF_TIMEOUT * REQUEST_TIMEOUT_MS / 1000

    # -- Requests that one node can answer

    def try_each_node(
        self,
        prove: Callable[[RpcBatchSender], ResultT],
        height: int = 0,
        only: UpstreamNode | None = None,
    ) -> ResultT:
        """Call `prove` for each node in turn, and return the first successful result.

        The callback `prove` fetches data from one node, and raises if the data is
        invalid. It may run for several nodes concurrently. See `first_valid`.
        """
        attempt = partial(self._prove_on_thread, prove)
        return self.wait_for(partial(self.first_valid, attempt, height, only))

    async def _prove_on_thread(
        self, prove: Callable[[RpcBatchSender], ResultT], node: UpstreamNode
    ) -> ResultT:
        def send_batch(requests: Sequence[RpcRequest]) -> list[Any]:
            if is_abandoned:
                raise RemoteChainError("another node was faster")
            return self.wait_for(partial(node.require, requests))

        is_abandoned = False
        try:
            return await self.loop.run_in_executor(
                self._proof_threads, prove, send_batch
            )
        finally:
            is_abandoned = True

    def query_until_valid(
        self,
        questions: Sequence[RpcRequest],
        check: Callable[[list[Any]], ResultT],
        height: int = 0,
    ) -> ResultT:
        """Send `questions` to each node in turn, until `check` accepts a node's
        results. Return the value of `check`. See `first_valid`.
        """
        return self.try_each_node(lambda send: check(send(questions)), height)

    async def first_valid(
        self,
        attempt: Callable[[UpstreamNode], Coroutine[Any, Any, ResultT]],
        height: int = 0,
        only: UpstreamNode | None = None,
    ) -> ResultT:
        """Call `attempt` for each node in turn, and return the first result.

        Nodes that have announced the block `height` are preferred. With `only`, no
        other node is asked. If no node succeeds, this method raises RemoteChainError.
        A node may follow a chain that was restarted without a quorum's signatures. In
        that case the `__cause__` of RemoteChainError is a UntrustedChainRestart error.
        """
        if only:
            return await self._ask_in_turn(attempt, [only], height)
        behind = [node for node in self.all if not node.is_unresponsive]
        while True:
            behind = [node for node in behind if node.height < height]
            nodes = self._ranked_nodes(height)
            try:
                return await self._ask_in_turn(attempt, nodes, height)
            except RemoteChainError:
                # The first node to announce a block must not be able to fail its reads.
                if height > self.verified_height or not await _catch_up(behind, height):
                    raise
            behind.remove(max(behind, key=lambda node: node.height))

    async def _ask_in_turn(
        self,
        attempt: Callable[[UpstreamNode], Coroutine[Any, Any, ResultT]],
        waiting: list[UpstreamNode],
        height: int,
    ) -> ResultT:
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
                    except _ATTEMPT_ERRORS as error:
                        errors[node] = error.with_traceback(None)
                        self._judge_failure(node, error)
                        continue
                    for earlier in asked[: asked.index(node)]:
                        self._judge_overtaken(earlier, errors.get(earlier), height)
                    return result
        finally:
            for task in running:
                task.cancel()
                task.add_done_callback(_discard_outcome)
        raise _combine_errors(list(errors.values()))

    def _ranked_nodes(self, height: int) -> list[UpstreamNode]:
        return sorted(
            self._by_preference,
            key=lambda n: (n.is_distrusted, n.is_unreliable, n.height < height),
        )

    def _judge_failure(self, node: UpstreamNode, error: Exception) -> None:
        if isinstance(error, _MISSING_DATA_ERRORS):
            return
        if isinstance(error, RemoteChainError):
            self._demote_node(node, str(error))
            return
        if not isinstance(error, UntrustedChainRestart):
            node.report_false_response(error)
        self._demote_node(node, "")

    def _judge_overtaken(
        self, node: UpstreamNode, error: Exception | None, height: int
    ) -> None:
        """Demote a node that was slower than a node that was asked after it, or that
        withheld a block that it had announced. Any other node may only be behind.
        """
        if error is None:
            self._demote_node(node, f"{node.masked_url} responds slowly")
        elif isinstance(error, _MISSING_DATA_ERRORS) and 0 < height <= node.height:
            self._demote_node(node, "")

    def _demote_node(self, node: UpstreamNode, reason: str) -> None:
        was_preferred = self._by_preference[0] is node
        node.demoted_until_s = time.monotonic() + FAILURE_DEMOTION_S
        self._by_preference.remove(node)
        self._by_preference.append(node)
        if reason and was_preferred and len(self.all) > 1:
            successor = self._by_preference[0].masked_url
            log.warning("%s; switching to %s", reason, successor)

    # -- Requests that go to every node

    def query_all_nodes(self, questions: Sequence[RpcRequest]) -> Iterator[list[Any]]:
        """Send requests to all nodes, and yield each node's results as they arrive. The
        results may include RpcFailure objects. `_Broadcast` says which nodes are
        waited for.
        """
        self._require_worker_thread()
        arrivals = queue.SimpleQueue[NodeResults | None]()
        self.loop.call_soon_threadsafe(_Broadcast, self, questions, arrivals.put)
        return iter(arrivals.get, None)

    async def broadcast(
        self,
        questions: Sequence[RpcRequest],
        is_sufficient: Callable[[list[Any]], bool],
    ) -> list[NodeResults]:
        """Send requests to all nodes, and return their results. Slow nodes are not
        waited for once `is_sufficient` is true for one node's results.
        """
        arrived: list[NodeResults] = []
        finished = asyncio.Event()

        def collect(results: NodeResults | None) -> None:
            if results is None:
                finished.set()
            else:
                arrived.append(results)

        _Broadcast(self, questions, collect, is_sufficient)
        await finished.wait()
        return arrived


class _Broadcast:
    """Sends requests to all nodes, and passes each node's results to `deliver`,
    followed by None.

    Nobody waits for a node whose previous request failed. Once most other nodes have
    responded, the rest get only a short time. A node that misses it is late, and gets
    no such time until it has been punctual again. A slow node therefore causes one
    delay, but a minority of fast nodes can never silence the others.
    """

    def __init__(
        self,
        nodes: UpstreamNodes,
        requests: Sequence[RpcRequest],
        deliver: Callable[[NodeResults | None], None],
        is_sufficient: Callable[[list[Any]], bool] = lambda _: False,
    ) -> None:
        self._nodes = nodes
        self._deliver = deliver
        self._is_sufficient = is_sufficient
        self._pending = set(nodes.all)
        self._awaited = {node for node in nodes.all if not node.is_unresponsive}
        self._response_count = 0
        self._deadline: asyncio.TimerHandle | None = None
        self._is_overdue = self._is_finished = False
        self._awaited = self._awaited or set(nodes.all)
        for node in nodes.all:
            task = nodes.start(node.request(requests))
            task.add_done_callback(partial(self._on_response, node))
        if not nodes.all:
            self._finish()

    def _on_response(self, node: UpstreamNode, task: "asyncio.Task[list[Any]]") -> None:
        self._pending.discard(node)
        self._awaited.discard(node)
        has_enough = False
        if not task.cancelled() and task.exception() is None:
            node.is_late = self._is_overdue
            self._response_count += 1
            has_enough = self._is_sufficient(task.result())
            if not self._is_finished:
                self._deliver(NodeResults(node, task.result()))
        has_enough = has_enough or self._response_count > len(self._awaited)
        if has_enough and self._pending and self._deadline is None:
            self._awaited = {other for other in self._awaited if not other.is_late}
            self._deadline = self._nodes.loop.call_later(
                self._nodes.slow_after_s, self._on_deadline
            )
        if not self._awaited:
            self._finish()
        if not self._pending and self._deadline is not None:
            self._deadline.cancel()
        if not task.cancelled() and not isinstance(task.exception(), RemoteChainError):
            task.result()  # Any other exception is a bug, which the event loop logs.

    def _on_deadline(self) -> None:
        self._is_overdue = True
        for node in self._pending:
            node.is_late = True
        self._finish()

    def _finish(self) -> None:
        if not self._is_finished:
            self._is_finished = True
            self._deliver(None)


_MISSING_DATA_ERRORS = (DataUnavailable, HistoryPruned)
_ATTEMPT_ERRORS = (DataUnavailable, RemoteChainError, *BAD_RESPONSE_ERRORS)


async def _catch_up(nodes: Sequence[UpstreamNode], height: int) -> bool:
    """Wait briefly for one of `nodes` to announce a block. Return whether one did."""
    deadline_s = time.monotonic() + CATCH_UP_TIMEOUT_S
    while nodes and time.monotonic() < deadline_s:
        if any(node.height >= height for node in nodes):
            return True
        await asyncio.sleep(CATCH_UP_CHECK_INTERVAL_S)
    return False


def _discard_outcome(task: "asyncio.Task[Any]") -> None:
    """Mark the error of an attempt that is no longer needed as seen."""
    if not task.cancelled():
        task.exception()


def _combine_errors(errors: Sequence[Exception]) -> RemoteChainError:
    """Return the error for a request that no node could answer, given their errors."""
    for error in errors:
        if isinstance(error, UntrustedChainRestart):
            combined = RemoteChainError(str(error))
            combined.__cause__ = error
            return combined
    for error in errors:
        if isinstance(error, HistoryPruned):
            return HistoryPruned(str(error))
    reason = "no node gives an answer that can be verified"
    if absent := [error for error in errors if isinstance(error, DataUnavailable)]:
        return RemoteChainError(str(absent[-1]))
    if errors and all(isinstance(error, RemoteChainError) for error in errors):
        return RemoteChainError(f"{reason}: {errors[0]}")
    return RemoteChainError(reason)
