"""WebSocket clients of the JSON-RPC port: requests, subscriptions, a bounded queue."""

import asyncio
import contextlib
import logging
import secrets
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Any

import orjson
from websockets.frames import Frame, Opcode
from websockets.protocol import State
from websockets.server import ServerProtocol

from chandlery.common.connections import drop_frames
from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.primitives.types import Hash32
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.criteria import Watched, parse_watched
from chandlery.node.rpc.dispatch import Dispatcher, Methods
from chandlery.node.rpc.errors import (
    LIMIT_EXCEEDED,
    METHOD_NOT_FOUND,
    RpcError,
    error_answer,
)
from chandlery.node.rpc.formats import admitted_json, header_json, hex_data
from chandlery.node.rpc.http import (
    SMALL_RESPONSE_BYTES,
    UNREAD,
    Flow,
    PendingRequests,
    Request,
    Response,
    UnreadResponses,
    refusal,
)
from chandlery.node.rpc.params import Params, shown
from chandlery.node.rpc.turns import ClientTurns, is_order, is_waiting, start

HEARTBEAT_S = 30.0
"""A client that says nothing for so long is asked whether it is there."""
MAX_UNREAD = 16
"""Messages that wait here; the client's others wait in its own buffers."""

_quiet = logging.getLogger("chandlery.node.rpc.websockets")
_quiet.setLevel(logging.ERROR)


class WebSocket:
    """A WebSocket on a connection of ours: the protocol is that of `websockets`, which
    does no input and output by itself.

        socket = WebSocket(flow, max_bytes)
        refused = socket.accept(request)  # a Response, or None once it is open
        while (message := await socket.receive()) is not None: ...

    Source: RFC 6455.
    """

    def __init__(self, flow: Flow, max_bytes: int) -> None:
        self._flow = flow
        self._core = ServerProtocol(max_size=max_bytes, logger=_quiet)
        self._messages: deque[bytes] = deque()
        self._parts: list[bytes] = []
        self._news = asyncio.Event()
        self._gone = asyncio.Event()
        self._is_heard = True
        self._timer: asyncio.TimerHandle | None = None
        self.serving: asyncio.Task[None] | None = None
        """What answers the client; cancelled once it has left."""

    def accept(self, request: Request) -> Response | None:
        """Answer the handshake; a Response refuses it."""
        lines = [f"GET {request.target} HTTP/1.1"]
        lines += [f"{name}: {value}" for name, value in request.headers.items()]
        self._core.receive_data("\r\n".join((*lines, "", "")).encode("latin-1"))
        for asked in self._core.events_received():
            assert not isinstance(asked, Frame)
            answer = self._core.accept(asked)  # type: ignore[arg-type]
            if answer.status_code == 101:
                self._core.send_response(answer)
                self._flush()
                self._await_beat()
                return None
        reason = self._core.handshake_exc
        refused = refusal(400, f"this opens no WebSocket: {reason}")
        refused.headers["Sec-WebSocket-Version"] = "13"
        return refused

    # What the connection tells

    def data_received(self, data: bytes) -> None:
        self._is_heard = True
        if self._core.state is State.CLOSED or self._flow.is_lost:
            return
        self._core.receive_data(data)
        for event in self._core.events_received():
            if isinstance(event, Frame):
                self._on_frame(event)
        self._flush()

    def connection_lost(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._gone.set()
        if self.serving is not None:
            self.serving.cancel()
        self._core.parser.close()  # a cycle, which holds the last message
        drop_frames(self._core.parser_exc)

    def _on_frame(self, frame: Frame) -> None:
        if frame.opcode in (Opcode.TEXT, Opcode.BINARY, Opcode.CONT):
            self._parts.append(bytes(frame.data))
            if frame.fin:
                self._messages.append(b"".join(self._parts))
                self._parts = []
                self._news.set()
                if len(self._messages) == MAX_UNREAD:
                    self._flow.transport.pause_reading()

    def _flush(self) -> None:
        """Send what the protocol has to say; an empty part ends the connection."""
        for part in self._core.data_to_send():
            if part:
                self._flow.write(part)
            else:
                self._flow.transport.close()
                self._news.set()

    def _beat(self) -> None:
        if not self._is_heard:
            self._flow.transport.abort()
            return
        self._is_heard = False
        if self._core.state is State.OPEN:
            self._core.send_ping(b"")
            self._flush()
        self._await_beat()

    def _await_beat(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(HEARTBEAT_S, self._beat)

    # What its owner does

    async def receive(self) -> bytes | None:
        """The next message, text or not; None once there are no more."""
        while not self._messages:
            if self._core.state is not State.OPEN:
                return None
            self._news.clear()
            await self._news.wait()
        if len(self._messages) == MAX_UNREAD and not self._flow.is_lost:
            self._flow.transport.resume_reading()
        return self._messages.popleft()

    @property
    def has_room(self) -> bool:
        """Whether a text can be sent that need not wait for the client."""
        return self._core.state is State.OPEN and not self._flow.is_full

    def send_now(self, text: bytes) -> None:
        """Send a text whether there is room or not. Raises ConnectionError."""
        if self._core.state is not State.OPEN:
            raise ConnectionResetError("the WebSocket is closed")
        self._core.send_text(text)
        self._flush()

    async def send(self, text: bytes) -> None:
        """Send a text and wait until there is room for another. Raises
        ConnectionError."""
        self.send_now(text)
        await self._flow.drained()

    async def close(self, code: int, reason: str) -> None:
        """Say goodbye and wait until the client has left."""
        if self._core.state is State.OPEN:
            self._core.send_close(code, reason)
            self._flush()
            self._news.set()
        await self._gone.wait()

    def abort(self) -> None:
        """End the connection without a word."""
        self._flow.transport.abort()


MAX_WAITING_MESSAGES = 10_000
MAX_WAITING_BYTES = 16_000_000
ROOM_BYTES = 4_000_000
"""With as many unread, a client has to read before its next request is answered."""


class SendQueue:
    """The send queue of one WebSocket client, limited in messages and bytes.

    Responses are never dropped: a client that does not read gets no further ones
    (`has_room`). Notifications that do not fit end the connection (`offer`).
    """

    def __init__(self, answers: UnreadResponses | None = None) -> None:
        self._answers = answers or UnreadResponses()
        self._messages: deque[bytes] = deque()
        self._changed = asyncio.Event()
        self._room = asyncio.Event()
        self._room.set()
        self.waiting_bytes = 0

    def put(self, message: bytes) -> None:
        """Queue a response, whatever is queued already."""
        self._messages.append(message)
        self._count(len(message))
        self._changed.set()
        if self.waiting_bytes >= ROOM_BYTES:
            self._room.clear()

    def offer(self, message: bytes) -> bool:
        """Queue a notification; False if it does not fit."""
        if (
            len(self._messages) >= MAX_WAITING_MESSAGES
            or self.waiting_bytes + len(message) > MAX_WAITING_BYTES
        ):
            return False
        self.put(message)
        return True

    @property
    def is_empty(self) -> bool:
        """True if nothing waits to be sent."""
        return not self._messages

    @property
    def is_full(self) -> bool:
        """True if `has_room` would wait."""
        return not self._room.is_set()

    async def has_room(self) -> None:
        """Wait until the client has read enough for another response."""
        await self._room.wait()

    async def oldest(self) -> bytes:
        """The next message to send; `sent` removes it."""
        while not self._messages:
            self._changed.clear()
            await self._changed.wait()
        return self._messages[0]

    def sent(self) -> None:
        """Remove the message that was sent."""
        self._count(-len(self._messages.popleft()))
        if self.waiting_bytes < ROOM_BYTES:
            self._room.set()

    def close(self) -> None:
        """Drop all queued messages."""
        self._count(-self.waiting_bytes)
        self._messages.clear()

    def _count(self, more: int) -> None:
        self.waiting_bytes += more
        self._answers.held_bytes += more


Send = Callable[[bytes], None]

MAX_CRITERIA = 10_000
"""Addresses and topics that all subscriptions of a connection name."""
MAX_HELD_BYTES = 4_000_000
"""Notifications that wait until their subscription's id is told."""


class Subscriptions:
    """eth_subscribe on a WebSocket connection: new heads, logs, pending transactions,
    syncing.

    Notifications use the connection's bounded queue: a client that is too slow is
    disconnected and can catch up by requesting blocks.
    """

    def __init__(self, chain: Chain, send: Send, most: int) -> None:
        self._chain = chain
        self._send = send
        self._most = most
        self._heads: dict[str, None] = {}
        self._logs: dict[str, Watched] = {}
        self._pending: dict[str, bool] = {}
        """Whether whole transactions are wanted, or their hashes."""
        self._syncing: dict[str, Any] = {}
        """What each was told last."""
        self._held: dict[str, list[bytes]] = {}
        self._held_bytes = 0
        self._stops = [
            chain.heads.subscribe(self._on_head),
            chain.removed.subscribe(self._on_removed),
            chain.admitted.subscribe(self._on_pending),
        ]

    def close(self) -> None:
        """Stop all notifications."""
        while self._stops:
            self._stops.pop()()

    def table(self) -> Methods:
        """Name -> handler."""
        return {"eth_subscribe": self.subscribe, "eth_unsubscribe": self.unsubscribe}

    async def subscribe(self, raw: Any) -> str:
        params = Params(raw, 2)
        kind = params.required(0)
        if sum(map(len, self._all())) >= self._most:
            raise RpcError(
                LIMIT_EXCEEDED, f"at most {self._most} subscriptions a connection"
            )
        name = "0x" + secrets.token_hex(16)
        if kind == "newHeads":
            self._heads[name] = None
        elif kind == "logs":
            head = self._chain.head.number
            watched = parse_watched(params.object(1, optional=True), head)
            self._logs[name] = self._room_for(watched)
        elif kind == "newPendingTransactions":
            self._pending[name] = params.flag(1)
        elif kind == "syncing":
            self._syncing[name] = self._sync_state()
        else:
            words = f'no "{shown(str(kind))}" subscription in eth namespace'
            raise RpcError(METHOD_NOT_FOUND, words)
        return name

    def _room_for(self, watched: Watched) -> Watched:
        if sum(map(len, (*self._logs.values(), watched))) > MAX_CRITERIA:
            most = f"at most {MAX_CRITERIA} addresses and topics a connection"
            raise RpcError(LIMIT_EXCEEDED, most)
        return watched

    def _all(self) -> tuple[dict[str, Any], ...]:
        return self._heads, self._logs, self._pending, self._syncing

    async def unsubscribe(self, raw: Any) -> bool:
        name = Params(raw, 1).required(0)
        if not isinstance(name, str):
            return False
        for known in self._all():
            if name in known:
                del known[name]
                self._held_bytes -= sum(map(len, self._held.pop(name, ())))
                return True
        return False

    def _on_head(self, head: BlockAndReceipts) -> None:
        if self._heads:
            result = header_json(head.block.header)
            for name in self._heads:
                self._notify(name, result)
        self._tell_logs(head, are_removed=False)
        if self._syncing:
            self._tell_sync_state()

    def _on_removed(self, gone: Sequence[BlockAndReceipts]) -> None:
        for head in gone:
            self._tell_logs(head, are_removed=True)

    def _tell_logs(self, head: BlockAndReceipts, are_removed: bool) -> None:
        for name, watched in self._logs.items():
            for log in watched.logs_of(head.block, head.receipts, are_removed):
                self._notify(name, log)

    def _sync_state(self) -> Any:
        """As in geth: false, or the current progress."""
        status = self._chain.status().get("syncing")
        return {"syncing": True, "status": status} if status else False

    def _tell_sync_state(self) -> None:
        state = self._sync_state()
        for name, told in self._syncing.items():
            if bool(told) != bool(state):
                self._syncing[name] = state
                self._notify(name, state)

    def _on_pending(self, hashes: tuple[Hash32, ...]) -> None:
        if not self._pending:
            return
        whole: list[Any] = []
        if any(self._pending.values()):
            whole = [admitted_json(self._chain, at) for at in hashes]
        for name, is_whole in self._pending.items():
            for item in whole if is_whole else map(hex_data, hashes):
                if item is not None:
                    self._notify(name, item)

    def _notify(self, name: str, result: Any) -> None:
        params = {"subscription": name, "result": result}
        message = {"jsonrpc": "2.0", "method": "eth_subscription", "params": params}
        encoded = orjson.dumps(message)
        if name not in self._held:
            self._send(encoded)
            return
        self._held[name].append(encoded)
        self._held_bytes += len(encoded)
        if self._held_bytes > MAX_HELD_BYTES:
            self.release(name)

    def hold(self, name: str) -> None:
        """Buffer a subscription's notifications until `release`."""
        self._held[name] = []

    def release(self, name: str) -> None:
        """The client knows the subscription's id: send buffered notifications."""
        for message in self._held.pop(name, ()):
            self._held_bytes -= len(message)
            self._send(message)


class Opening:
    """The subscriptions requested by one message. Their notifications are held back
    until it is answered, because the client does not know their ids before."""

    def __init__(self, subscriptions: Subscriptions) -> None:
        self._subscriptions = subscriptions
        self._names: list[str] = []

    def table(self) -> Methods:
        """Name -> handler."""
        return {**self._subscriptions.table(), "eth_subscribe": self._subscribe}

    async def _subscribe(self, raw: Any) -> str:
        name = await self._subscriptions.subscribe(raw)
        self._subscriptions.hold(name)
        self._names.append(name)
        return name

    def answered(self) -> None:
        """The response with the ids is being sent."""
        for name in self._names:
            self._subscriptions.release(name)


logger = logging.getLogger(__name__)

MAX_REQUESTS_IN_FLIGHT = 256
FAREWELL_S = 1.0
"""For the close frame of who is disconnected; it may not read that either."""

TOO_MANY = error_answer(LIMIT_EXCEEDED, "too many requests from this address")
TOO_LARGE = error_answer(LIMIT_EXCEEDED, "too many large requests at a time")


class SocketClient:
    """Serves one WebSocket client: concurrent requests with limited memory.

    The number of concurrent requests is limited, and large ones of all connections are
    counted together (`PendingRequests`). If the client leaves too much unread, requests
    are answered one by one as it reads. A client that is too slow for its subscriptions
    is disconnected and can catch up by requesting blocks.
    """

    def __init__(
        self,
        socket: WebSocket,
        dispatcher: Dispatcher,
        turns: ClientTurns,
        counted: tuple[PendingRequests, UnreadResponses],
    ) -> None:
        """`counted` are the shared counters of requests and responses."""
        self._turns = turns
        self._has_left = False
        self._socket = socket
        self._dispatcher = dispatcher
        self._bodies, self._answers = counted
        self._outbox = SendQueue(self._answers)
        self._in_flight = asyncio.Semaphore(MAX_REQUESTS_IN_FLIGHT)
        self._tasks: set[asyncio.Task[None]] = set()
        self._one_at_a_time = asyncio.Lock()
        self._slow = asyncio.Event()

    async def run(self, chain: Chain, most: int, may_ask: Callable[[], bool]) -> None:
        """Serve until the client disconnects, with at most `most` subscriptions;
        `may_ask` tells whether its rate limit allows another request."""
        subscriptions = Subscriptions(chain, self._notify, most)
        self._spawn(self._write())
        self._spawn(self._drop_when_slow())
        try:
            while (message := await self._socket.receive()) is not None:
                await self._in_flight.acquire()
                opening = Opening(subscriptions)
                turn = partial(self._begin, message, opening, may_ask())
                self._turns.add(turn, is_order(message), is_waiting(message))
        finally:
            self._has_left = True
            subscriptions.close()
            tasks = list(self._tasks)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._outbox.close()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _begin(self, body: bytes, opening: Opening, may_ask: bool) -> None:
        """Answer a message, if there is room; it is this client's turn."""
        if self._has_left:
            return
        size = len(body)
        work: Callable[[], Awaitable[bytes | None]]
        work = partial(self._dispatcher.answer, body, opening.table())
        if not may_ask or not self._bodies.fits(size):
            work, size = partial(_given, TOO_LARGE if may_ask else TOO_MANY), 0
        self._bodies.begin(size)
        task = start(self._serve(work, opening, size))
        if task is not None:
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _serve(
        self,
        answer: Callable[[], Awaitable[bytes | None]],
        opening: Opening,
        size: int,
    ) -> None:
        """Compute a response when there is room for it, and send it."""
        try:
            if not self._outbox.is_full:
                self._put(await answer())
                return
            async with self._one_at_a_time:
                await self._outbox.has_room()
                self._put(await answer())
        finally:
            self._bodies.end(size)
            opening.answered()
            self._in_flight.release()

    def _put(self, answer: bytes | None) -> None:
        if answer is not None and not self._is_sent(answer):
            self._outbox.put(answer if self._answers.fits(answer) else UNREAD)

    def _notify(self, message: bytes) -> None:
        if not self._is_sent(message) and not self._outbox.offer(message):
            self._slow.set()

    def _is_sent(self, message: bytes) -> bool:
        """Send what is small to a client that keeps reading, which spares waking the
        task that writes."""
        is_small = len(message) <= SMALL_RESPONSE_BYTES
        if not is_small or not self._outbox.is_empty or not self._socket.has_room:
            return False
        self._socket.send_now(message)
        return True

    async def _write(self) -> None:
        with contextlib.suppress(ConnectionError):
            while True:
                message = await self._outbox.oldest()
                await self._socket.send(message)
                self._outbox.sent()

    async def _drop_when_slow(self) -> None:
        await self._slow.wait()
        logger.warning("a WebSocket client reads too slowly and is disconnected")
        try:
            async with asyncio.timeout(FAREWELL_S):
                await self._socket.close(1013, "reads too slowly")
        except TimeoutError:
            pass  # it does not read the close frame either
        finally:
            self._socket.abort()


async def _given(answer: bytes) -> bytes:
    return answer
