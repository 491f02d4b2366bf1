"""Serves JSON-RPC requests and subscriptions over WebSocket, with a bounded send queue
for each client.
"""

import asyncio
import contextlib
import logging
import re
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from itertools import count
from typing import Any, Literal, TypeAlias

import orjson
from aiohttp import WSMsgType, web

from chandlery.common.connections import clear_exception_tracebacks
from chandlery.node.config import RpcConfig
from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.primitives.types import Hash32, hex_data
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.connection import HttpConnection
from chandlery.node.rpc.criteria import LogFilter, parse_log_filter
from chandlery.node.rpc.dispatch import HandlersByMethod
from chandlery.node.rpc.errors import (
    LIMIT_EXCEEDED,
    METHOD_NOT_FOUND,
    RpcError,
    encode_error_response,
)
from chandlery.node.rpc.formats import (
    header_json,
    pending_tx_notification_json,
    random_id,
)
from chandlery.node.rpc.gate import AdmissionController, ResponseMemoryBudget
from chandlery.node.rpc.http import (
    HttpRequest,
    HttpResponse,
    error_response,
    retry_later_response,
)
from chandlery.node.rpc.methods.certified import certified_block_json
from chandlery.node.rpc.methods.receipts import matching_receipts, parse_receipt_filter
from chandlery.node.rpc.params import Params, truncate_for_error

ServerWebSocket: TypeAlias = "web.WebSocketResponse[Literal[False]]"

HEARTBEAT_INTERVAL_S = 40.0
"""The server pings a client that has been silent for this many seconds. The client must
reply within half that time.
"""
CLOSE_TIMEOUT_S = 1.0
"""Seconds to wait for a client's reply to a WebSocket close frame. The client may have
stopped reading altogether.
"""


MAX_QUEUED_MESSAGES = 20_000
MAX_QUEUED_BYTES = 16_000_000
BACKPRESSURE_THRESHOLD_BYTES = 4_000_000
"""The server pauses a client's requests when this many bytes are waiting to be sent to
that client. It resumes once the backlog is below this size.
"""


class SendQueue:
    """The send queue of one WebSocket client, limited in messages and bytes.

    Responses are never dropped. Instead, the caller awaits `wait_for_space` before it
    computes the next response. Subscription notifications are added with
    `try_put_notification`, which fails if the queue is full. The caller then
    disconnects the client.
    """

    def __init__(self, answers: ResponseMemoryBudget | None = None) -> None:
        self._response_memory_budget = answers or ResponseMemoryBudget()
        self._messages: deque[bytes] = deque()
        self._message_queued_event = asyncio.Event()
        self._space_available_event = asyncio.Event()
        self._space_available_event.set()
        self.queued_bytes = 0

    def put(self, message: bytes) -> None:
        """Queue a response, even if the queue is over its limits."""
        self._messages.append(message)
        self._adjust_queued_bytes(len(message))
        self._message_queued_event.set()
        if self.queued_bytes >= BACKPRESSURE_THRESHOLD_BYTES:
            self._space_available_event.clear()

    def try_put_notification(self, message: bytes) -> bool:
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
        return not self._space_available_event.is_set()

    async def wait_for_space(self) -> None:
        """Wait until the send queue has drained enough to take another response."""
        await self._space_available_event.wait()

    async def peek_next_message(self) -> bytes:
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
        if self.queued_bytes < BACKPRESSURE_THRESHOLD_BYTES:
            self._space_available_event.set()

    def close(self) -> None:
        """Drop all queued messages."""
        self._adjust_queued_bytes(-self.queued_bytes)
        self._messages.clear()

    def _adjust_queued_bytes(self, extra_bytes: int) -> None:
        self.queued_bytes += extra_bytes
        self._response_memory_budget.held_bytes += extra_bytes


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

    def __init__(
        self, chain: Chain, send: SendCallback, max_subscriptions: int
    ) -> None:
        self._chain = chain
        self._send_notification = send
        self._max_subscriptions = max_subscriptions
        self._head_subscriptions: dict[str, None] = {}
        self._certified_block_subscriptions: dict[str, None] = {}
        self._log_subscriptions: dict[str, LogFilter] = {}
        self._pending_tx_subscriptions: dict[str, bool] = {}
        """For each `newPendingTransactions` subscription id, whether the client wants
        full transactions instead of hashes.
        """
        self._receipt_subscriptions: dict[str, frozenset[Hash32]] = {}
        self._sync_state_subscriptions: dict[str, Any] = {}
        """The sync state that was last reported to each subscription."""
        self._held_notifications: dict[str, list[bytes]] = {}
        self._held_notification_bytes = 0
        self._unsubscribers = [
            chain.new_heads_topic.subscribe(self._on_head),
            chain.removed_blocks_topic.subscribe(self._on_blocks_removed),
            chain.admitted_txs_topic.subscribe(self._on_pending_transactions),
        ]

    def close(self) -> None:
        """Stop all notifications."""
        while self._unsubscribers:
            self._unsubscribers.pop()()

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return {"eth_subscribe": self.subscribe, "eth_unsubscribe": self.unsubscribe}

    async def subscribe(self, raw: Any) -> str:
        """Start a subscription and return its id; WebSocket only. Params: [kind,
        options], where kind is `newHeads`, `logs`, `newPendingTransactions`,
        `transactionReceipts`, `syncing` or `certifiedBlocks`. The last one is for light
        clients. It sends each block's RLP-encoded `header` and commit `certificate`,
        and the `transactions` and `receipts` of a small block.
        """
        params = Params(raw, 2)
        kind = params.required(0)
        if sum(map(len, self._subscription_tables())) >= self._max_subscriptions:
            raise RpcError(
                LIMIT_EXCEEDED,
                f"at most {self._max_subscriptions} subscriptions per connection",
            )
        sub_id = random_id()
        if kind == "newHeads":
            self._head_subscriptions[sub_id] = None
        elif kind == "certifiedBlocks":
            self._certified_block_subscriptions[sub_id] = None
        elif kind == "logs":
            head = self._chain.head.number
            log_filter = parse_log_filter(params.object(1, optional=True), head)
            self._log_subscriptions[sub_id] = self._check_log_criteria_limit(log_filter)
        elif kind == "newPendingTransactions":
            self._pending_tx_subscriptions[sub_id] = params.flag(1)
        elif kind == "transactionReceipts":
            self._receipt_subscriptions[sub_id] = parse_receipt_filter(
                params.object(1, optional=True)
            )
        elif kind == "syncing":
            self._sync_state_subscriptions[sub_id] = self._current_sync_state()
        else:
            message = (
                f'no "{truncate_for_error(str(kind))}" subscription in eth namespace'
            )
            raise RpcError(METHOD_NOT_FOUND, message)
        return sub_id

    def _check_log_criteria_limit(self, log_filter: LogFilter) -> LogFilter:
        if (
            sum(map(len, (*self._log_subscriptions.values(), log_filter)))
            > MAX_LOG_FILTER_CRITERIA
        ):
            limit_message = (
                f"at most {MAX_LOG_FILTER_CRITERIA} addresses and topics per connection"
            )
            raise RpcError(LIMIT_EXCEEDED, limit_message)
        return log_filter

    def _subscription_tables(self) -> tuple[dict[str, Any], ...]:
        return (
            self._head_subscriptions,
            self._certified_block_subscriptions,
            self._log_subscriptions,
            self._pending_tx_subscriptions,
            self._receipt_subscriptions,
            self._sync_state_subscriptions,
        )

    async def unsubscribe(self, raw: Any) -> bool:
        """End a subscription and return whether it existed; WebSocket only. Params:
        [id].
        """
        sub_id = Params(raw, 1).required(0)
        if not isinstance(sub_id, str):
            return False
        for subscriptions in self._subscription_tables():
            if sub_id in subscriptions:
                del subscriptions[sub_id]
                self._held_notification_bytes -= sum(
                    map(len, self._held_notifications.pop(sub_id, ()))
                )
                return True
        return False

    def _on_head(self, head: BlockAndReceipts) -> None:
        if self._head_subscriptions:
            result = header_json(head.block.header)
            for sub_id in self._head_subscriptions:
                self._notify(sub_id, result)
        if self._certified_block_subscriptions:
            certified = certified_block_json(head)
            for sub_id in self._certified_block_subscriptions:
                self._notify(sub_id, certified)
        self._notify_logs(head, are_removed=False)
        for sub_id, tx_hashes in self._receipt_subscriptions.items():
            # Stop if the send queue overflowed, which closes all subscriptions.
            if not self._unsubscribers:
                return
            if receipts := matching_receipts(self._chain, head, tx_hashes):
                self._notify(sub_id, receipts)
        if self._sync_state_subscriptions:
            self._notify_sync_state()

    def _on_blocks_removed(self, removed_blocks: Sequence[BlockAndReceipts]) -> None:
        for head in removed_blocks:
            self._notify_logs(head, are_removed=True)

    def _notify_logs(self, head: BlockAndReceipts, are_removed: bool) -> None:
        for sub_id, log_filter in self._log_subscriptions.items():
            # Stop if the send queue overflowed, which closes all subscriptions.
            if not self._unsubscribers:
                return
            for log in log_filter.matching_logs(head.block, head.receipts, are_removed):
                self._notify(sub_id, log)

    def _current_sync_state(self) -> Any:
        """Return the sync progress, or False if the node is not syncing, as in geth."""
        status = self._chain.status().get("syncing")
        return {"syncing": True, "status": status} if status else False

    def _notify_sync_state(self) -> None:
        state = self._current_sync_state()
        for sub_id, last_reported in self._sync_state_subscriptions.items():
            if bool(last_reported) != bool(state):
                self._sync_state_subscriptions[sub_id] = state
                self._notify(sub_id, state)

    def _on_pending_transactions(self, hashes: tuple[Hash32, ...]) -> None:
        if not self._pending_tx_subscriptions:
            return
        full_txs: list[Any] = []
        if any(self._pending_tx_subscriptions.values()):
            full_txs = [pending_tx_notification_json(self._chain, h) for h in hashes]
        for sub_id, wants_full_txs in self._pending_tx_subscriptions.items():
            # Stop if the send queue overflowed, which closes all subscriptions.
            if not self._unsubscribers:
                return
            for item in full_txs if wants_full_txs else map(hex_data, hashes):
                if item is not None:
                    self._notify(sub_id, item)

    def _notify(self, sub_id: str, result: Any) -> None:
        params = {"subscription": sub_id, "result": result}
        message = {"jsonrpc": "2.0", "method": "eth_subscription", "params": params}
        encoded = orjson.dumps(message)
        if sub_id not in self._held_notifications:
            self._send_notification(encoded)
            return
        self._held_notifications[sub_id].append(encoded)
        self._held_notification_bytes += len(encoded)
        if self._held_notification_bytes > MAX_HELD_NOTIFICATION_BYTES:
            self.release_notifications(sub_id)

    def hold_notifications(self, name: str) -> None:
        """Buffer a subscription's notifications until `release_notifications`."""
        self._held_notifications[name] = []

    def release_notifications(self, name: str) -> None:
        """Send the notifications that were held back for a new subscription. Call this
        after the response with the subscription's id has been queued.
        """
        for message in self._held_notifications.pop(name, ()):
            self._held_notification_bytes -= len(message)
            self._send_notification(message)


class SubscriptionsCreatedByRequest:
    """The subscriptions that one request or batch creates. Their notifications are held
    back until the response is queued, because the client learns the subscription ids
    from that response.
    """

    def __init__(self, subscriptions: Subscriptions) -> None:
        self._subscriptions = subscriptions
        self._subscription_ids: list[str] = []

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return {**self._subscriptions.method_table(), "eth_subscribe": self._subscribe}

    async def _subscribe(self, raw: Any) -> str:
        sub_id = await self._subscriptions.subscribe(raw)
        self._subscriptions.hold_notifications(sub_id)
        self._subscription_ids.append(sub_id)
        return sub_id

    def release_notifications(self) -> None:
        """Send the held-back notifications of the new subscriptions. Call this after
        the response with their ids has been queued.
        """
        for sub_id in self._subscription_ids:
            self._subscriptions.release_notifications(sub_id)


logger = logging.getLogger(__name__)

MAX_REQUESTS_IN_FLIGHT = 256
MAX_FRAMES_BEFORE_YIELDING = 64
"""Maximum number of WebSocket frames that are read or written for one client before
yielding to other tasks.
"""


class WebSocketSession:
    """Serves the requests of one WebSocket client concurrently, with bounded memory.

    While the send queue is full, requests are processed one at a time, and only as fast
    as the client reads the responses. The client is disconnected if subscription
    notifications overflow the send queue.
    """

    def __init__(
        self,
        socket: ServerWebSocket,
        admission_controller: AdmissionController,
        address: str,
        abort: Callable[[], None],
    ) -> None:
        """`abort` closes the connection immediately."""
        self._socket = socket
        self._admission_controller = admission_controller
        self._client_address = address
        self._abort_connection = abort
        self._outbox = SendQueue(admission_controller.response_memory_budget)
        self._request_semaphore = asyncio.Semaphore(MAX_REQUESTS_IN_FLIGHT)
        self._tasks: set[asyncio.Task[None]] = set()
        self._request_lock = asyncio.Lock()
        self._is_client_too_slow = False

    async def run(self, chain: Chain, max_subscriptions: int) -> None:
        """Serve until the client disconnects."""
        subscriptions = Subscriptions(
            chain, self._queue_notification, max_subscriptions
        )
        self._close_subscriptions = subscriptions.close
        unsubscribe = chain.missed_blocks_topic.subscribe(self._on_missed_blocks)
        self._spawn_task(self._write_queued_messages())
        try:
            with contextlib.suppress(ConnectionError):
                await self._read_client_messages(subscriptions)
        finally:
            unsubscribe()
            subscriptions.close()
            # Break a reference cycle that would keep the last message in memory.
            del self._close_subscriptions
            tasks = list(self._tasks)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._outbox.close()
            clear_exception_tracebacks(self._socket.exception())

    def _on_missed_blocks(self, _: None) -> None:
        self._close_subscriptions()
        self._abort_connection()

    async def _read_client_messages(self, subscriptions: Subscriptions) -> None:
        for number in count(1):
            kind, data = await self._receive()
            if kind in (WSMsgType.TEXT, WSMsgType.BINARY):
                await self._start_request(data, subscriptions)
            elif kind is WSMsgType.PING:
                await self._socket.pong(data)
            elif kind is not WSMsgType.PONG:
                if isinstance(data, BaseException):
                    clear_exception_tracebacks(data)
                return
            if number % MAX_FRAMES_BEFORE_YIELDING == 0:
                await asyncio.sleep(0)

    async def _receive(self) -> tuple[WSMsgType, Any]:
        """Return the type and data of the next frame, and ping a silent client.
        aiohttp's own heartbeat would leave a reference cycle.
        """
        with contextlib.suppress(TimeoutError):
            return (await self._socket.receive(HEARTBEAT_INTERVAL_S))[:2]
        await self._socket.ping()
        with contextlib.suppress(TimeoutError):
            return (await self._socket.receive(HEARTBEAT_INTERVAL_S / 2))[:2]
        self._abort_connection()
        raise ConnectionError("the client does not answer a ping")

    async def _start_request(self, body: bytes, subscriptions: Subscriptions) -> None:
        budget = self._admission_controller.request_memory_budget
        size = len(body)
        await self._request_semaphore.acquire()

        def release(_: object) -> None:
            budget.resize_reservation(size, 0)
            self._request_semaphore.release()

        if budget.resize_reservation(0, size):
            task = self._spawn_task(
                self._handle_message(body, SubscriptionsCreatedByRequest(subscriptions))
            )
            task.add_done_callback(release)
        else:
            self._request_semaphore.release()
            await self._outbox.wait_for_space()
            reply = self._admission_controller.refuse_request_for_lack_of_memory(body)
            self._queue_response(reply.body)

    def _spawn_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _handle_message(
        self, body: bytes, pending: SubscriptionsCreatedByRequest
    ) -> None:
        """Process one JSON-RPC message and queue its response. If the client's send
        queue is full, wait for it to drain first.
        """
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(pending.release_notifications)
            if self._outbox.is_full:
                await stack.enter_async_context(self._request_lock)
                await self._outbox.wait_for_space()
            reply = await self._admission_controller.handle_message(
                body, self._client_address, pending.method_table()
            )
            self._queue_response(reply.body)

    def _queue_response(self, response: bytes | None) -> None:
        if response is not None:
            self._outbox.put(response)

    def _queue_notification(self, message: bytes) -> None:
        if not self._is_client_too_slow and not self._outbox.try_put_notification(
            message
        ):
            self._is_client_too_slow = True
            self._close_subscriptions()
            self._spawn_task(self._disconnect())

    async def _write_queued_messages(self) -> None:
        for number in count(1):
            message = await self._outbox.peek_next_message()
            # Ignore a disconnect, and keep emptying the send queue. The
            # `_read_client_messages` method may be waiting for space in the queue, and
            # would otherwise never return.
            with contextlib.suppress(ConnectionError):
                await self._socket.send_frame(message, WSMsgType.TEXT)
            self._outbox.mark_sent()
            if number % MAX_FRAMES_BEFORE_YIELDING == 0:
                await asyncio.sleep(0)

    async def _disconnect(self) -> None:
        logger.warning("a WebSocket client reads too slowly and is disconnected")
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_TIMEOUT_S):
                    await self._socket.close(code=1013, message=b"reads too slowly")
        finally:
            self._abort_connection()


HANDSHAKE_KEY_PATTERN = re.compile(r"[A-Za-z0-9+/]{22}==")
"""Sixteen bytes in base64 (RFC 6455, section 4.1)."""
SUBPROTOCOL_PATTERN = re.compile(r"[!-~]{0,256}")
WEBSOCKET_VERSIONS = ("13", "8", "7")
HANDSHAKE = (
    "GET / HTTP/1.1\r\nHost: node\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {key}\r\n{more}\r\n"
)


class WebSocketServer:
    """Passes a port's WebSocket connections to aiohttp. It gets a handshake that has
    been checked and written anew, so it never parses a client's own HTTP.
    """

    def __init__(
        self, chain: Chain, gate: AdmissionController, config: RpcConfig
    ) -> None:
        self._chain = chain
        self._gate = gate
        self._config = config
        self._new_protocol = web.Server(self._run_session, access_log=None)
        self._sockets: set[ServerWebSocket] = set()
        self.clients: dict[web.RequestHandler, tuple[HttpConnection, str]] = {}
        """The connection and address of each client, from its handshake on."""

    async def serve(
        self, connection: HttpConnection, request: HttpRequest, address: str
    ) -> HttpResponse | None:
        """Return the refusal of a handshake, or None once the connection is closed."""
        if len(self.clients) >= self._config.max_websockets:
            message = f"{self._config.max_websockets} WebSocket clients already"
            return retry_later_response(encode_error_response(LIMIT_EXCEEDED, message))
        headers = request.headers
        key = headers.get("sec-websocket-key", "")
        # Accept the first subprotocol that the client offers.
        name = headers.get("sec-websocket-protocol", "").partition(",")[0].strip()
        if not (
            "upgrade" in headers.get("connection", "").lower()
            and headers.get("sec-websocket-version") in WEBSOCKET_VERSIONS
            and HANDSHAKE_KEY_PATTERN.fullmatch(key)
            and SUBPROTOCOL_PATTERN.fullmatch(name)
            and request.content_length == 0
        ):
            response = error_response(400, "this is not a valid WebSocket handshake")
            response.headers["Sec-WebSocket-Version"] = "13"
            return response
        more = f"Sec-WebSocket-Protocol: {name}\r\n" if name else ""
        protocol = self._new_protocol()
        self.clients[protocol] = connection, address
        try:
            await connection.upgrade(
                protocol, HANDSHAKE.format(key=key, more=more).encode()
            )
        finally:
            del self.clients[protocol]
        return None

    async def close(self) -> None:
        """Tell every client that the node stops."""
        closing = (s.close(code=1001, message=b"the node stops") for s in self._sockets)
        await asyncio.gather(*closing, return_exceptions=True)

    async def _run_session(self, handshake: web.BaseRequest) -> web.StreamResponse:
        socket: ServerWebSocket = web.WebSocketResponse(
            timeout=CLOSE_TIMEOUT_S,
            # Answer pings ourselves. aiohttp would answer a flood of pings without ever
            # yielding to other tasks.
            autoping=False,
            protocols=handshake.headers.getall("Sec-WebSocket-Protocol", ()),
            compress=False,
            max_msg_size=self._config.max_body_bytes + 1,
            decode_text=False,
        )
        if handshake.protocol not in self.clients:
            return web.Response()  # The client has gone already.
        connection, address = self.clients[handshake.protocol]
        self._sockets.add(socket)
        try:
            with contextlib.suppress(ConnectionError):
                await socket.prepare(handshake)
                session = WebSocketSession(
                    socket, self._gate, address, connection.abort
                )
                await session.run(self._chain, self._config.max_subscriptions)
        finally:
            self._sockets.discard(socket)
        return socket
