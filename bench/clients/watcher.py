"""Watches a chain for new blocks, and reports when transactions become final.

The watcher subscribes to new blocks at every node over WebSocket. It uses the first
announcement of each block, and reads the transactions' outcomes from the block's
receipts. Blocks are assumed to be final, so a chain that can reorganise needs another
adapter. Each watched transaction has a future that any number of attempts may await.

A node is polled instead if it has no subscriptions, or no WebSocket at its HTTP address
(geth uses another port). Polling adds at most HEIGHT_POLL_INTERVAL_S to the latency, or
more under a rate limit.

Announcements are noted while earlier blocks are still being read. The time from a
block's first announcement until its receipts are read is the watcher's lag. It is part
of every measured latency, so it is recorded for the validity checks.
"""

import asyncio
import time
from collections import Counter, deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import aiohttp
import orjson

from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.clients.nodes import NodeClient, RpcRefusal
from chandlery.bench.clients.receipts import BlockReader
from chandlery.bench.errors import BenchError

OBSERVER_LAGS_KEY = "observer_lags_ms"
"""The key of the observation that lists [lag in ms, number of own transactions]."""
RECONNECT_DELAY_S = 0.5
FIRST_CONNECTION_TIMEOUT_S = 30.0
WEBSOCKET_MESSAGE_BYTES_MAX = 8 << 20
CATCH_UP_BLOCKS_MAX = 10_000
QUEUED_HEADERS_PER_NODE_MAX = (
    64  # Older headers are fetched again when their turn comes.
)
# When a block arrives, wake this many waiting client sessions per event loop iteration.
# Resuming a session takes a few tenths of a millisecond.
RECEIPT_DELIVERY_BATCH_SIZE = 3
# Time limit for waking client sessions gradually after their block arrives. The
# remaining sessions are then woken together, because on a busy chain the next block is
# already due.
GRADUAL_RECEIPT_DELIVERY_NS_MAX = 100_000_000
LAG_HISTOGRAM_BUCKET_MS = 10  # the resolution of the recorded lag


@dataclass(frozen=True, slots=True)
class FinalizedTransaction:
    """A transaction in a final block. `final_at_ns` is the monotonic time at which the
    client received its receipt.
    """

    succeeded: bool
    logs: list[dict[str, Any]]
    block_number: int
    final_at_ns: int
    gas_used: int = 0


class BlockWatcher:
    """Watches all nodes for new blocks, and resolves a future when an expected
    transaction becomes final.
    """

    def __init__(self, nodes: NodeClient) -> None:
        self._nodes = nodes
        self._receipt_futures: dict[str, asyncio.Future[FinalizedTransaction]] = {}
        self._node_watch_tasks: list[asyncio.Task[None]] = []
        self._websocket_session: aiohttp.ClientSession | None = None
        self._block_read_lock = asyncio.Lock()
        self._block_reader = BlockReader(nodes, self._is_receipt_awaited)
        self._unread_heads_by_node: list[deque[dict[str, Any]]] = [
            deque(maxlen=QUEUED_HEADERS_PER_NODE_MAX) for _ in nodes.urls
        ]
        self._new_head_events = [asyncio.Event() for _ in nodes.urls]
        self._unread_block_announcements: deque[tuple[int, int]] = deque()
        """Each new highest block number that is not read yet, and when it was seen."""
        self._lag_histogram_ms: Counter[int] = Counter()
        self.last_read_height = -1
        # The highest block number announced by any node, even if its receipts are not
        # read yet.
        self.highest_seen_height = -1
        self.node_heights = nodes.heights.by_node
        """The highest block number that each node is known to have."""
        self.start_height = 0
        self.observed_blocks: list[dict[str, Any]] = []
        self.any_node_connected_event = asyncio.Event()

    async def open(self) -> None:
        """Start watching for blocks, and return once at least one node is connected."""
        self.last_read_height = int(
            await self._nodes.call_any_node("eth_blockNumber"), 16
        )
        self.start_height = self.last_read_height
        self._websocket_session = aiohttp.ClientSession()
        self._node_watch_tasks = [
            asyncio.create_task(work(node))
            for node in range(len(self._nodes.urls))
            for work in (self._watch_node, self._read_announced_blocks)
        ]
        try:
            async with asyncio.timeout(FIRST_CONNECTION_TIMEOUT_S):
                await self.any_node_connected_event.wait()
        except TimeoutError:
            await self.close()
            raise BenchError(
                "no node lets a client follow it within "
                f"{FIRST_CONNECTION_TIMEOUT_S:g} s"
            ) from None

    async def close(self) -> None:
        """Stop watching for blocks, and cancel the pending futures."""
        for task in self._node_watch_tasks:
            task.cancel()
        await asyncio.gather(*self._node_watch_tasks, return_exceptions=True)
        if self._websocket_session is not None:
            await self._websocket_session.close()
        for future in self._receipt_futures.values():
            future.cancel()

    def expect_receipt(self, digest: str) -> asyncio.Future[FinalizedTransaction]:
        """Return the future for a transaction's receipt, creating it on first use."""
        future = self._receipt_futures.get(digest)
        if future is None:
            future = asyncio.get_running_loop().create_future()
            self._receipt_futures[digest] = future
        return future

    def forget_receipt(self, digest: str) -> None:
        """Drop a transaction's future and receipt once they are no longer needed."""
        self._receipt_futures.pop(digest, None)

    def discard_observations(self) -> None:
        """Discard what was observed so far, because the measured load begins."""
        self.observed_blocks.clear()
        self._lag_histogram_ms.clear()

    def block_and_lag_observations(self) -> list[dict[str, Any]]:
        """Return one line per block, and a histogram of the watcher's lag. If blocks
        are unread, every awaited transaction counts with the age of the oldest.
        """
        lags_ms = self._lag_histogram_ms.copy()
        if self._unread_block_announcements:
            lag_ms = _lag_ms(
                self._unread_block_announcements[0][1], time.monotonic_ns()
            )
            lags_ms[lag_ms] += sum(map(self._is_receipt_awaited, self._receipt_futures))
        histogram = [[lag, count] for lag, count in sorted(lags_ms.items()) if count]
        return [*self.observed_blocks, {OBSERVER_LAGS_KEY: histogram}]

    def _is_receipt_awaited(self, digest: str) -> bool:
        future = self._receipt_futures.get(digest)
        return future is not None and not future.done()

    async def look_up_receipt(self, node: int, digest: str) -> bool:
        """Ask a node for a transaction's receipt, in case its block was missed. Return
        True if the transaction is final.
        """
        receipt = await self._nodes.call(node, "eth_getTransactionReceipt", digest)
        if receipt is None:
            return False
        self._record_node_height(node, int(receipt["blockNumber"], 16))
        self._resolve_receipt(receipt, time.monotonic_ns())
        return True

    def _record_node_height(self, node: int, number: int) -> None:
        self._nodes.heights.record(node, number)

    async def _watch_node(self, node: int) -> None:
        """Watch one node for new blocks, and reconnect after failures."""
        url = self._nodes.urls[node].replace("http", "ws", 1)
        errors = aiohttp.ClientError, OSError, RequestFailed, RpcRefusal
        while True:
            # A malformed response raises TypeError or ValueError.
            with suppress(*errors, TypeError, ValueError):
                socket = await self._open_websocket(url)
                if socket is None:
                    await self._poll_new_blocks(node)
                else:
                    async with socket:
                        await self._subscribe_to_new_blocks(node, socket)
            await asyncio.sleep(RECONNECT_DELAY_S)

    async def _open_websocket(self, url: str) -> aiohttp.ClientWebSocketResponse | None:
        """Open a WebSocket, or return None if the node does not support it."""
        assert self._websocket_session is not None
        try:
            return await self._websocket_session.ws_connect(
                url, max_msg_size=WEBSOCKET_MESSAGE_BYTES_MAX, compress=0
            )
        except aiohttp.ClientConnectorError:
            # The node is down, which does not mean that it lacks WebSocket support.
            raise
        except aiohttp.ClientError:
            return None

    async def _poll_new_blocks(self, node: int) -> None:
        """Poll a node for new blocks until an error occurs."""
        self.any_node_connected_event.set()
        while True:
            number = await self._nodes.call(node, "eth_blockNumber")
            self._record_head(node, {"number": number})
            await asyncio.sleep(self._nodes.poll_interval_s(node))

    async def _subscribe_to_new_blocks(
        self, node: int, socket: aiohttp.ClientWebSocketResponse
    ) -> None:
        request = {"jsonrpc": "2.0", "id": 1, "method": "eth_subscribe"}
        await socket.send_str(
            orjson.dumps({**request, "params": ["newHeads"]}).decode()
        )
        async for message in socket:
            if message.type not in (aiohttp.WSMsgType.TEXT, aiohttp.WSMsgType.BINARY):
                return
            self._nodes.record_activity(node)
            data = orjson.loads(message.data)
            if data.get("id") == 1:
                if "error" in data:
                    await self._poll_new_blocks(node)
                self.any_node_connected_event.set()
            head = data.get("params", {}).get("result")
            if isinstance(head, dict):
                self._record_head(node, head)

    def _record_head(self, node: int, head: dict[str, Any]) -> None:
        """Note that a node has a block. A polled `head` holds only the number."""
        number = int(head["number"], 16)
        heads = self._unread_heads_by_node[node]
        self.highest_seen_height = max(self.highest_seen_height, number)
        self._record_node_height(node, number)
        if number <= self.last_read_height or (heads and heads[-1] == head):
            return
        if (
            not self._unread_block_announcements
            or number > self._unread_block_announcements[-1][0]
        ):
            self._unread_block_announcements.append((number, time.monotonic_ns()))
        heads.append(head)
        self._new_head_events[node].set()

    async def _read_announced_blocks(self, node: int) -> None:
        """Read the blocks that one node announces, and try again after failures."""
        heads = self._unread_heads_by_node[node]
        while True:
            self._new_head_events[node].clear()
            if not heads:
                await self._new_head_events[node].wait()
            head = heads[0]
            try:
                await self._read_blocks_up_to(node, head)
            except OSError, RequestFailed, RpcRefusal:
                await self._wait_until_node_responds(node)
                continue
            if heads[0] is head:
                heads.popleft()

    async def _wait_until_node_responds(self, node: int) -> None:
        """Wait until a node answers again. Reading from a hung node would hold the lock
        and delay the other nodes.
        """
        while True:
            await asyncio.sleep(RECONNECT_DELAY_S)
            with suppress(OSError, RequestFailed, RpcRefusal):
                async with asyncio.timeout(self._block_reader.stall_timeout_s):
                    await self._nodes.call(node, "eth_blockNumber")
                return

    async def _read_blocks_up_to(self, node: int, head: dict[str, Any]) -> None:
        """Process every block up to the announced block `head`. Raises TimeoutError if
        the node hangs, so that another node can continue.
        """
        number = int(head["number"], 16)
        if number > self.last_read_height and (
            extra_rtt_s := self._nodes.extra_rtt_vs_nearest_node_s(node)
        ):
            # This node has a long round-trip time. Wait for a nearer node to announce
            # the same block, because the nearer node can deliver the receipts faster.
            await asyncio.sleep(extra_rtt_s)
        while self.last_read_height < number:
            async with self._block_read_lock:
                if self.last_read_height >= number:
                    return
                height = max(self.last_read_height + 1, number - CATCH_UP_BLOCKS_MAX)
                header = head if height == number and "hash" in head else None
                block, receipts, count = await self._block_reader.read(
                    node, height, header
                )
                self.last_read_height, final_ns = height, time.monotonic_ns()
                seen_ns = self._pop_block_announcement_time_ns(height)
                awaited_count = sum(
                    self._is_receipt_awaited(r["transactionHash"]) for r in receipts
                )
                self._lag_histogram_ms[_lag_ms(seen_ns, final_ns)] += awaited_count
                self._record_block(node, block, count, final_ns, seen_ns)
            # Wake the waiting sessions outside the lock, so that another node's task
            # can read the next block meanwhile.
            await self._deliver_receipts(receipts, final_ns)

    def _pop_block_announcement_time_ns(self, height: int) -> int:
        """Return when the block that was just read was first known to exist."""
        seen_ns = self._unread_block_announcements[0][1]
        while (
            self._unread_block_announcements
            and self._unread_block_announcements[0][0] <= height
        ):
            seen_ns = self._unread_block_announcements.popleft()[1]
        return seen_ns

    async def _deliver_receipts(
        self, receipts: Sequence[dict[str, Any]], final_ns: int
    ) -> None:
        """Resolve the futures of a block's transactions, all with the time `final_ns`.

        Each future wakes a client session. Waking all sessions together would delay
        other scheduled work, so this method yields to the event loop after every few
        futures. It stops yielding after GRADUAL_RECEIPT_DELIVERY_NS_MAX. Without that
        limit, a busy event loop with 100 iterations per second would cap the measured
        throughput at 300 orders/s.
        """
        for count, receipt in enumerate(receipts):
            should_yield = count and not count % RECEIPT_DELIVERY_BATCH_SIZE
            if (
                should_yield
                and time.monotonic_ns() < final_ns + GRADUAL_RECEIPT_DELIVERY_NS_MAX
            ):
                await asyncio.sleep(0)
            self._resolve_receipt(receipt, final_ns)

    def _resolve_receipt(self, receipt: dict[str, Any], final_ns: int) -> None:
        self.highest_seen_height = max(
            self.highest_seen_height, int(receipt["blockNumber"], 16)
        )
        future = self._receipt_futures.get(receipt["transactionHash"])
        if future is not None and not future.done():
            future.set_result(
                FinalizedTransaction(
                    succeeded=receipt["status"] == "0x1",
                    logs=receipt["logs"],
                    block_number=int(receipt["blockNumber"], 16),
                    final_at_ns=final_ns,
                    gas_used=int(receipt.get("gasUsed") or "0x0", 16),
                )
            )

    def _record_block(
        self, node: int, block: dict[str, Any], count: int, final_ns: int, seen_ns: int
    ) -> None:
        self.observed_blocks.append(
            {
                "number": int(block["number"], 16),
                "hash": block["hash"],
                "timestamp": int(block["timestamp"], 16),
                "gas_used": int(block["gasUsed"], 16),
                "transactions": count,
                "node": node,
                "seen_ns": seen_ns,
                "final_ns": final_ns,
            }
        )


def _lag_ms(seen_ns: int, read_ns: int) -> int:
    return (
        (read_ns - seen_ns)
        // (LAG_HISTOGRAM_BUCKET_MS * 1_000_000)
        * LAG_HISTOGRAM_BUCKET_MS
    )
