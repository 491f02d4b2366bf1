"""Serves JSON-RPC requests and subscriptions over WebSocket, with a bounded send queue
for each client.
"""

import asyncio
import contextlib
import logging
import secrets
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from itertools import count
from typing import Any, Literal, TypeAlias

import orjson
from aiohttp import WSMsgType, web

from chandlery.common.connections import clear_tracebacks
from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.primitives.types import Hash32
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.criteria import LogFilter, parse_log_filter
from chandlery.node.rpc.dispatch import Methods
from chandlery.node.rpc.errors import LIMIT_EXCEEDED, METHOD_NOT_FOUND, RpcError
from chandlery.node.rpc.formats import header_json, hex_data, pending_notification_json
from chandlery.node.rpc.gate import RequestGate, ResponseMemoryBudget
from chandlery.node.rpc.methods.receipts import matching_receipts, parse_receipt_filter
from chandlery.node.rpc.params import Params, truncate_for_error

Socket: TypeAlias = "web.WebSocketResponse[Literal[False]]"

HEARTBEAT_INTERVAL_S = 40.0
"""The server pings a client that has been silent for this many seconds. The client must
reply within half that time.
"""
CLOSE_TIMEOUT_S = 1.0
"""Seconds to wait for a client's reply to a WebSocket close frame. The client may have
stopped reading altogether.
"""


def new_websocket(request: web.BaseRequest, max_bytes: int) -> "Socket | None":
    """Return the WebSocket for a handshake, or None if the handshake is invalid."""
    # Accept the first subprotocol that the client offers. Otherwise aiohttp would log a
    # warning about an unknown subprotocol.
    offered = request.headers.get("Sec-WebSocket-Protocol", "").partition(",")[0]
    socket: Socket = web.WebSocketResponse(
        timeout=CLOSE_TIMEOUT_S,
        # Answer pings ourselves. aiohttp would answer a flood of pings without ever
        # yielding to other tasks.
        autoping=False,
        heartbeat=HEARTBEAT_INTERVAL_S,
        protocols=[offered.strip()],
        compress=False,
        max_msg_size=max_bytes + 1,
        decode_text=False,
    )
    try:
        return socket if offered.isascii() and socket.can_prepare(request) else None
    except ValueError:  # The Sec-WebSocket-Key header is not ASCII.
        return None


MAX_QUEUED_MESSAGES = 20_000
MAX_QUEUED_BYTES = 16_000_000
BACKPRESSURE_BYTES = 4_000_000
"""The server pauses a client's requests when this many bytes are waiting to be sent to
that client. It resumes once the backlog is below this size.
"""


class SendQueue:
    """The send queue of one WebSocket client, limited in messages and bytes.

    Responses are never dropped. Instead, the caller awaits `wait_for_space` before it
    computes the next response. Subscription notifications are added with `try_put`,
    which fails if the queue is full. The caller then disconnects the client.
    """

    def __init__(self, answers: ResponseMemoryBudget | None = None) -> None:
        self._response_budget = answers or ResponseMemoryBudget()
        self._messages: deque[bytes] = deque()
        self._message_queued_event = asyncio.Event()
        self._has_space = asyncio.Event()
        self._has_space.set()
        self.queued_bytes = 0

    def put(self, message: bytes) -> None:
        """Queue a response, even if the queue is over its limits."""
        self._messages.append(message)
        self._adjust_queued_bytes(len(message))
        self._message_queued_event.set()
        if self.queued_bytes >= BACKPRESSURE_BYTES:
            self._has_space.clear()

    def try_put(self, message: bytes) -> bool:
        """Queue a notification, or return False if it does not fit."""
        if (
            len(self._messages) >= MAX_QUEUED_MESSAGES
            or self.queued_bytes + len(message) > MAX_QUEUED_BYTES
        ):
            return False
        self.put(message)
        return True

    @property
    def is_full(self) -> bool:
        """Whether so many bytes are queued that new responses must wait for the client
        to read.
        """
        return not self._has_space.is_set()

    async def wait_for_space(self) -> None:
        """Wait until the send queue has drained enough to take another response."""
        await self._has_space.wait()

    async def next_message(self) -> bytes:
        """Wait for the next message to send and return it. It stays queued until the
        caller calls `mark_sent`.
        """
        while not self._messages:
            self._message_queued_event.clear()
            await self._message_queued_event.wait()
        return self._messages[0]

    def mark_sent(self) -> None:
        """Remove the message that was sent."""
        self._adjust_queued_bytes(-len(self._messages.popleft()))
        if self.queued_bytes < BACKPRESSURE_BYTES:
            self._has_space.set()

    def close(self) -> None:
        """Drop all queued messages."""
        self._adjust_queued_bytes(-self.queued_bytes)
        self._messages.clear()

    def _adjust_queued_bytes(self, extra_bytes: int) -> None:
        self.queued_bytes += extra_bytes
        self._response_budget.held_bytes += extra_bytes


SendCallback = Callable[[bytes], None]

MAX_LOG_FILTER_CRITERIA = 10_000
"""Maximum total number of addresses and topics in a connection's subscriptions."""
MAX_HELD_NOTIFICATION_BYTES = 4_000_000
"""Maximum total size of the buffered notifications for new subscriptions. A
subscription's notifications are buffered until the client has been sent the
subscription id.
"""


class Subscriptions:
    """The eth_subscribe subscriptions of one WebSocket connection.

    Notifications go through the connection's bounded send queue. A client that reads
    too slowly is disconnected, and must request the blocks that it missed.
    """

    def __init__(self, chain: Chain, send: SendCallback, most: int) -> None:
        self._chain = chain
        self._send = send
        self._max_subscriptions = most
        self._head_subscriptions: dict[str, None] = {}
        self._log_subscriptions: dict[str, LogFilter] = {}
        self._pending_tx_subscriptions: dict[str, bool] = {}
        """For each `newPendingTransactions` subscription id, whether the client wants
        full transactions instead of hashes.
        """
        self._receipt_subscriptions: dict[str, frozenset[Hash32]] = {}
        self._sync_subscriptions: dict[str, Any] = {}
        """The sync state that was last reported to each subscription."""
        self._held_notifications: dict[str, list[bytes]] = {}
        self._held_notification_bytes = 0
        self._unsubscribers = [
            chain.heads.subscribe(self._on_head),
            chain.removed_blocks.subscribe(self._on_blocks_removed),
            chain.admitted_transactions.subscribe(self._on_pending_transactions),
        ]

    def close(self) -> None:
        """Stop all notifications."""
        while self._unsubscribers:
            self._unsubscribers.pop()()

    def method_table(self) -> Methods:
        """Return the handlers by method name."""
        return {"eth_subscribe": self.subscribe, "eth_unsubscribe": self.unsubscribe}

    async def subscribe(self, raw: Any) -> str:
        """Start a subscription and return its id; WebSocket only. Params: [kind,
        options], where kind is `newHeads`, `logs`, `newPendingTransactions`,
        `transactionReceipts` or `syncing`.
        """
        params = Params(raw, 2)
        kind = params.required(0)
        if sum(map(len, self._subscription_tables())) >= self._max_subscriptions:
            raise RpcError(
                LIMIT_EXCEEDED,
                f"at most {self._max_subscriptions} subscriptions per connection",
            )
        name = "0x" + secrets.token_hex(16)
        if kind == "newHeads":
            self._head_subscriptions[name] = None
        elif kind == "logs":
            head = self._chain.head.number
            watched = parse_log_filter(params.object(1, optional=True), head)
            self._log_subscriptions[name] = self._check_criteria_limit(watched)
        elif kind == "newPendingTransactions":
            self._pending_tx_subscriptions[name] = params.flag(1)
        elif kind == "transactionReceipts":
            self._receipt_subscriptions[name] = parse_receipt_filter(
                params.object(1, optional=True)
            )
        elif kind == "syncing":
            self._sync_subscriptions[name] = self._sync_state()
        else:
            message = (
                f'no "{truncate_for_error(str(kind))}" subscription in eth namespace'
            )
            raise RpcError(METHOD_NOT_FOUND, message)
        return name

    def _check_criteria_limit(self, watched: LogFilter) -> LogFilter:
        if (
            sum(map(len, (*self._log_subscriptions.values(), watched)))
            > MAX_LOG_FILTER_CRITERIA
        ):
            limit_message = (
                f"at most {MAX_LOG_FILTER_CRITERIA} addresses and topics per connection"
            )
            raise RpcError(LIMIT_EXCEEDED, limit_message)
        return watched

    def _subscription_tables(self) -> tuple[dict[str, Any], ...]:
        return (
            self._head_subscriptions,
            self._log_subscriptions,
            self._pending_tx_subscriptions,
            self._receipt_subscriptions,
            self._sync_subscriptions,
        )

    async def unsubscribe(self, raw: Any) -> bool:
        """End a subscription and return whether it existed; WebSocket only. Params:
        [id].
        """
        name = Params(raw, 1).required(0)
        if not isinstance(name, str):
            return False
        for subscriptions in self._subscription_tables():
            if name in subscriptions:
                del subscriptions[name]
                self._held_notification_bytes -= sum(
                    map(len, self._held_notifications.pop(name, ()))
                )
                return True
        return False

    def _on_head(self, head: BlockAndReceipts) -> None:
        if self._head_subscriptions:
            result = header_json(head.block.header)
            for name in self._head_subscriptions:
                self._notify(name, result)
        self._notify_logs(head, are_removed=False)
        for name, tx_hashes in self._receipt_subscriptions.items():
            # Stop if the send queue overflowed, which closes all subscriptions.
            if not self._unsubscribers:
                return
            if receipts := matching_receipts(self._chain, head, tx_hashes):
                self._notify(name, receipts)
        if self._sync_subscriptions:
            self._notify_sync_state()

    def _on_blocks_removed(self, removed_blocks: Sequence[BlockAndReceipts]) -> None:
        for head in removed_blocks:
            self._notify_logs(head, are_removed=True)

    def _notify_logs(self, head: BlockAndReceipts, are_removed: bool) -> None:
        for name, watched in self._log_subscriptions.items():
            # Stop if the send queue overflowed, which closes all subscriptions.
            if not self._unsubscribers:
                return
            for log in watched.matching_logs(head.block, head.receipts, are_removed):
                self._notify(name, log)

    def _sync_state(self) -> Any:
        """Return the sync progress, or False if the node is not syncing, as in geth."""
        status = self._chain.status().get("syncing")
        return {"syncing": True, "status": status} if status else False

    def _notify_sync_state(self) -> None:
        state = self._sync_state()
        for name, last_reported in self._sync_subscriptions.items():
            if bool(last_reported) != bool(state):
                self._sync_subscriptions[name] = state
                self._notify(name, state)

    def _on_pending_transactions(self, hashes: tuple[Hash32, ...]) -> None:
        if not self._pending_tx_subscriptions:
            return
        full_txs: list[Any] = []
        if any(self._pending_tx_subscriptions.values()):
            full_txs = [pending_notification_json(self._chain, at) for at in hashes]
        for name, wants_full_txs in self._pending_tx_subscriptions.items():
            # Stop if the send queue overflowed, which closes all subscriptions.
            if not self._unsubscribers:
                return
            for item in full_txs if wants_full_txs else map(hex_data, hashes):
                if item is not None:
                    self._notify(name, item)

    def _notify(self, name: str, result: Any) -> None:
        params = {"subscription": name, "result": result}
        message = {"jsonrpc": "2.0", "method": "eth_subscription", "params": params}
        encoded = orjson.dumps(message)
        if name not in self._held_notifications:
            self._send(encoded)
            return
        self._held_notifications[name].append(encoded)
        self._held_notification_bytes += len(encoded)
        if self._held_notification_bytes > MAX_HELD_NOTIFICATION_BYTES:
            self.release_notifications(name)

    def hold_notifications(self, name: str) -> None:
        """Buffer a subscription's notifications until `release_notifications`."""
        self._held_notifications[name] = []

    def release_notifications(self, name: str) -> None:
        """Send the notifications that were held back for a new subscription. Call this
        after the response with the subscription's id has been queued.
        """
        for message in self._held_notifications.pop(name, ()):
            self._held_notification_bytes -= len(message)
            self._send(message)


class PendingSubscriptions:
    """The subscriptions that one request or batch creates. Their notifications are held
    back until the response is queued, because the client learns the subscription ids
    from that response.
    """

    def __init__(self, subscriptions: Subscriptions) -> None:
        self._subscriptions = subscriptions
        self._subscription_ids: list[str] = []

    def method_table(self) -> Methods:
        """Return the handlers by method name."""
        return {**self._subscriptions.method_table(), "eth_subscribe": self._subscribe}

    async def _subscribe(self, raw: Any) -> str:
        name = await self._subscriptions.subscribe(raw)
        self._subscriptions.hold_notifications(name)
        self._subscription_ids.append(name)
        return name

    def release_notifications(self) -> None:
        """Send the held-back notifications of the new subscriptions. Call this after
        the response with their ids has been queued.
        """
        for name in self._subscription_ids:
            self._subscriptions.release_notifications(name)


logger = logging.getLogger(__name__)

MAX_REQUESTS_IN_FLIGHT = 256
FRAMES_PER_LOOP_ITERATION = 64
"""Maximum number of WebSocket frames that are read or written for one client before
yielding to other tasks.
"""


class SocketClient:
    """Serves the requests of one WebSocket client concurrently, with bounded memory.

    While the send queue is full, requests are processed one at a time, and only as fast
    as the client reads the responses. The client is disconnected if subscription
    notifications overflow the send queue.
    """

    def __init__(
        self, socket: Socket, gate: RequestGate, address: str, abort: Callable[[], None]
    ) -> None:
        """`abort` closes the connection immediately."""
        self._socket = socket
        self._gate = gate
        self._address = address
        self._abort = abort
        self._outbox = SendQueue(gate.response_memory_budget)
        self._request_semaphore = asyncio.Semaphore(MAX_REQUESTS_IN_FLIGHT)
        self._tasks: set[asyncio.Task[None]] = set()
        self._request_lock = asyncio.Lock()
        self._is_too_slow = False

    async def run(self, chain: Chain, max_subscriptions: int) -> None:
        """Serve until the client disconnects."""
        subscriptions = Subscriptions(chain, self._notify, max_subscriptions)
        self._stop_notifying = subscriptions.close
        self._spawn_task(self._write_queued_messages())
        try:
            with contextlib.suppress(ConnectionError):
                await self._read(subscriptions)
        finally:
            subscriptions.close()
            # Break a reference cycle that would keep the last message in memory.
            del self._stop_notifying
            tasks = list(self._tasks)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._outbox.close()
            clear_tracebacks(self._socket.exception())

    async def _read(self, subscriptions: Subscriptions) -> None:
        for number in count(1):
            message = await self._socket.receive()
            if message.type in (WSMsgType.TEXT, WSMsgType.BINARY):
                await self._start_request(message.data, subscriptions)
            elif message.type is WSMsgType.PING:
                await self._socket.pong(message.data)
            elif message.type is not WSMsgType.PONG:
                if isinstance(message.data, BaseException):
                    clear_tracebacks(message.data)
                return
            if number % FRAMES_PER_LOOP_ITERATION == 0:
                await asyncio.sleep(0)

    async def _start_request(self, body: bytes, subscriptions: Subscriptions) -> None:
        requests, size = self._gate.request_memory_budget, len(body)
        await self._request_semaphore.acquire()

        def release(_: object) -> None:
            requests.resize_reservation(size, 0)
            self._request_semaphore.release()

        if requests.resize_reservation(0, size):
            task = self._spawn_task(
                self._serve(body, PendingSubscriptions(subscriptions))
            )
            task.add_done_callback(release)
        else:
            self._request_semaphore.release()
            await self._outbox.wait_for_space()
            self._queue_response((await self._gate.refuse_for_memory(body)).body)

    def _spawn_task(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _serve(self, body: bytes, pending: PendingSubscriptions) -> None:
        """Process one JSON-RPC message and queue its response. If the client's send
        queue is full, wait for it to drain first.
        """
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(pending.release_notifications)
            if self._outbox.is_full:
                await stack.enter_async_context(self._request_lock)
                await self._outbox.wait_for_space()
            reply = await self._gate.handle(body, self._address, pending.method_table())
            self._queue_response(reply.body)

    def _queue_response(self, answer: bytes | None) -> None:
        if answer is not None:
            self._outbox.put(answer)

    def _notify(self, message: bytes) -> None:
        if not self._is_too_slow and not self._outbox.try_put(message):
            self._is_too_slow = True
            self._stop_notifying()
            self._spawn_task(self._disconnect())

    async def _write_queued_messages(self) -> None:
        for number in count(1):
            message = await self._outbox.next_message()
            # Ignore a disconnect, and keep emptying the send queue. The `_read` method
            # may be waiting for space in the queue, and would otherwise never return.
            with contextlib.suppress(ConnectionError):
                await self._socket.send_frame(message, WSMsgType.TEXT)
            self._outbox.mark_sent()
            if number % FRAMES_PER_LOOP_ITERATION == 0:
                await asyncio.sleep(0)

    async def _disconnect(self) -> None:
        logger.warning("a WebSocket client reads too slowly and is disconnected")
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_TIMEOUT_S):
                    await self._socket.close(code=1013, message=b"reads too slowly")
        finally:
            self._abort()
