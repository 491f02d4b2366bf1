"""A WebSocket to one node, which carries both a subscription and short requests.

A request on an open WebSocket costs both sides a fraction of the CPU time of an HTTP
request.
"""

import asyncio
from collections import deque
from itertools import count
from typing import Any

import aiohttp
import orjson

from chandlery.node.upstream.client import UpstreamClient

MAX_QUEUED_NOTIFICATIONS = 16
"""Older notifications are dropped, because their blocks can be fetched."""
MAX_MESSAGE_BYTES = 4 << 20
IDS_PER_MESSAGE = 1_000
"""A request's id is its message's number times this, plus its position in the batch."""
CHANNEL_METHODS = frozenset(
    {
        "eth_blockNumber",
        "eth_createAccessList",
        "eth_getProof",
        "eth_sendRawTransaction",
    }
)
"""The frequent methods whose responses are too small to delay a block's announcement.
Each of them may safely be sent twice.
"""


class WebSocketChannel:
    """Matches a node's responses to requests, and queues its notifications. `read` must
    be running.
    """

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._message_numbers = count(1)
        self._responses: dict[int, asyncio.Future[Any]] = {}
        self._notifications = deque[Any](maxlen=MAX_QUEUED_NOTIFICATIONS)
        self._has_news = asyncio.Event()
        self._error: Exception | None = None

    async def read(self) -> None:
        """Receive messages until the connection fails or a message is malformed."""
        error: Exception = ConnectionResetError()
        try:
            async for message in self._socket:
                if message.type is not aiohttp.WSMsgType.TEXT:
                    break
                self._on_message(orjson.loads(message.data))
                # Messages that are already buffered are returned without yielding.
                await asyncio.sleep(0)
        except (ValueError, LookupError, TypeError) as malformed:
            error = malformed
        finally:
            self._error = error
            self._has_news.set()
            self._fail_pending_requests()

    def _fail_pending_requests(self) -> None:
        for response in self._responses.values():
            if not response.done():
                response.set_exception(ConnectionResetError())

    def _on_message(self, message: Any) -> None:
        if "params" in message:
            self._notifications.append(message["params"]["result"])
            self._has_news.set()
            return
        rows = message if isinstance(message, list) else [message]
        if rows[0]["id"] is None:
            # The node refused a whole message, and only HTTP can show which one.
            self._fail_pending_requests()
            return
        number = rows[0]["id"] // IDS_PER_MESSAGE
        response = self._responses.get(number)
        if response is not None and not response.done():
            for row in rows:
                row["id"] -= number * IDS_PER_MESSAGE
            response.set_result(message)

    async def exchange(self, payload: Any) -> Any:
        """Send a JSON-RPC request or batch whose ids count from 0, and return the
        response. Raises OSError if the connection is lost.
        """
        if self._error is not None:
            raise ConnectionResetError
        number = next(self._message_numbers)
        is_batch = isinstance(payload, list)
        rows = [
            row | {"id": row["id"] + number * IDS_PER_MESSAGE}
            for row in (payload if is_batch else [payload])
        ]
        response = self._responses[number] = asyncio.get_running_loop().create_future()
        try:
            encoded = orjson.dumps(rows if is_batch else rows[0])
            await self._socket.send_frame(encoded, aiohttp.WSMsgType.TEXT)
            return await response
        finally:
            del self._responses[number]

    async def next_notification(self) -> Any:
        """Return the result of the next notification. Raises OSError if the connection
        is lost, and the parsing error of a malformed message.
        """
        while not self._notifications:
            if self._error is not None:
                raise self._error
            self._has_news.clear()
            await self._has_news.wait()
        return self._notifications.popleft()


class ChannelRpcClient(UpstreamClient):
    """Sends requests for CHANNEL_METHODS over `channel` while that works, and all other
    requests over HTTP.
    """

    channel: WebSocketChannel | None = None

    async def _exchange(self, request: Any) -> tuple[int, Any, float | None]:
        rows = request if isinstance(request, list) else [request]
        channel = self.channel
        if channel is not None and all(r["method"] in CHANNEL_METHODS for r in rows):
            try:
                async with asyncio.timeout(self.timeout_s):
                    return 200, await channel.exchange(request), None
            except TimeoutError:
                self.channel = None
                raise self._timeout_error() from None
            except aiohttp.ClientError, OSError:
                self.channel = None
        return await super()._exchange(request)
