"""Recognizes a request that repeats the HTTP head of its connection's last request.

An overloaded node gets several requests for each one that it can serve. Refusing one in
an aiohttp handler costs a third as much as an order, so refusals would use up the node.
A repeated head needs no handler: aiohttp has parsed it, and it has passed the host,
origin and token checks. Such a request may be refused directly, but is never served so.
"""

import re

MAX_REQUEST_BYTES = 16_384
"""A larger request is always left to aiohttp, like all later ones of its connection."""
END_OF_HEAD = b"\r\n\r\n"
CONTENT_LENGTH_VALUE = re.compile(rb"(?i)(?<=\r\ncontent-length: )[0-9]+")


class RepeatedHead:
    """Follows the bytes of one connection, for as long as each request is answered
    before the next one begins.
    """

    def __init__(self) -> None:
        self._head = b""
        self._unanswered: bytes | None = b""
        """The bytes since the last request, or None once its end is not known."""

    def on_data(self, data: bytes) -> None:
        """Record bytes that are passed to aiohttp."""
        if self._unanswered is not None:
            fits = len(self._unanswered) + len(data) <= MAX_REQUEST_BYTES
            self._unanswered = self._unanswered + data if fits else None

    def on_answered(self, body: bytes) -> None:
        """Record that a request with this body has passed the checks."""
        if self._unanswered is not None:
            self._head, _, received_body = self._unanswered.partition(END_OF_HEAD)
            self._unanswered = b"" if received_body == body else None

    def body_of(self, data: bytes) -> bytes | None:
        """Return the body if `data` is one whole request, whose head differs from the
        last one in nothing but the body's length. Otherwise return None.
        """
        if self._unanswered != b"" or len(data) > MAX_REQUEST_BYTES:
            return None
        head, _, body = data.partition(END_OF_HEAD)
        expected = CONTENT_LENGTH_VALUE.subn(b"%d" % len(body), self._head)
        return body if body and expected == (head, 1) else None
