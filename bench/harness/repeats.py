"""Sends acknowledged writes again, as a client does whose response was lost."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from chandlery.bench.clients.interface import RequestError
from chandlery.bench.clients.web import Response
from chandlery.bench.harness.user import Sender
from chandlery.bench.results.samples import WriteRecord

REPEAT_TIMEOUT_S = 30.0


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
    repeated: list[RepeatedWrite] = field(default_factory=list)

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
        responses = [first_response]
        errors = []
        for _ in range(self.count):
            write.unanswered += 1
            # Refusing a repeat is safe, if the audit finds no second record.
            try:
                async with asyncio.timeout(REPEAT_TIMEOUT_S):
                    responses.append(await send(1))
            except RequestError as error:
                errors.append(error.answer.error or "")
            except TimeoutError:
                errors.append("timeout")
        ids = frozenset(str(id_) for one in responses for id_ in find_ids(one))
        self.repeated.append(RepeatedWrite(write, is_idempotent, ids, tuple(errors)))
