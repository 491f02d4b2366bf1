"""Sends writes several times: after the response, as a client does that has lost it,
or all at once, as a double click does.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any

from chandlery.bench.clients.interface import RequestError
from chandlery.bench.clients.web import Response
from chandlery.bench.harness.user import TIMEOUT_RESULT, Sender
from chandlery.bench.results.samples import RequestOutcome, WriteRecord

REPEAT_TIMEOUT_S = 30.0
Reply = Response | RequestError
Collider = Callable[[Sequence[Coroutine[Any, Any, Reply]]], Awaitable[list[Reply]]]


@dataclass(frozen=True, slots=True)
class RepeatedWrite:
    """A write request that was sent several times."""

    write: WriteRecord
    is_idempotent: bool
    ids: frozenset[str]
    """The ids in all of its responses. Each id stands for one record."""
    errors: tuple[str, ...]
    """The errors with which its repeats ended."""


@dataclass(slots=True)
class WriteRepeater:
    """Repeats every write `count` times, and remembers the results in `repeated`."""

    count: int = 0
    collide: Collider | None = None
    """If it is set, it sends a write together with its repeats."""
    repeated: list[RepeatedWrite] = field(default_factory=list)
    _early_replies: dict[int, list[Reply]] = field(default_factory=dict)

    async def send_first(
        self, write: WriteRecord, send: Sender[Response], attempt: int
    ) -> Response:
        """Send a write. Of overlapping copies, the workload sees the best response."""
        if self.collide is None:
            return await send(attempt)
        replies = await self.collide([_reply(send) for _ in range(1 + self.count)])
        best, *self._early_replies[id(write)] = sorted(replies, key=_rank)
        if isinstance(best, RequestError):
            raise best
        return best

    async def repeat(
        self,
        write: WriteRecord,
        is_idempotent: bool,
        first_response: Response,
        send: Sender[Response],
        find_ids: Callable[[Response], list[str | int]],
    ) -> None:
        """Send a write again. The workload sees only its first response."""
        if not self.count:
            return
        # Refusing a repeat is safe, if the audit finds no second record.
        write.unanswered += self.count
        if self.collide is None:
            replies = [await _reply(send) for _ in range(self.count)]
        else:
            replies = self._early_replies.pop(id(write))
        responses = [first_response, *(r for r in replies if isinstance(r, Response))]
        errors = (r.answer.error or "" for r in replies if isinstance(r, RequestError))
        ids = frozenset(str(id_) for one in responses for id_ in find_ids(one))
        self.repeated.append(RepeatedWrite(write, is_idempotent, ids, tuple(errors)))


async def _reply(send: Sender[Response]) -> Reply:
    try:
        async with asyncio.timeout(REPEAT_TIMEOUT_S):
            return await send(1)
    except RequestError as error:
        return error
    except TimeoutError:
        return RequestError(TIMEOUT_RESULT)


def _rank(reply: Reply) -> tuple[int, ...]:
    """Put the reply of the copy that was applied first, and certain refusals last."""
    if isinstance(reply, RequestError):
        return 1, reply.answer.outcome is RequestOutcome.FAILED
    return 0, reply.status != HTTPStatus.CREATED, reply.status, -len(reply.text)
