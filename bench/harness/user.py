"""A simulated user, which retries its requests and records each of its writes."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import cached_property
from random import Random
from typing import Any

from chandlery.bench.clients.interface import (
    AttemptResult,
    CustomerShard,
    Operation,
    RequestError,
)
from chandlery.bench.clients.retries import retry_delay_ns
from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import (
    NS_PER_S,
    RequestAttempt,
    RequestOutcome,
    WriteRecord,
)
from chandlery.bench.workload.schedule import global_customer_number

TIMEOUT_RESULT = AttemptResult(RequestOutcome.UNKNOWN, retryable=True, error="timeout")
type Sender[ResultT] = Callable[[int], Awaitable[ResultT]]
"""Sends a request once, given the attempt's number, which selects a server."""


class User:
    """A simulated user during one operation."""

    # These defaults belong to the class, because a user is created per operation.
    _expected_refusals = 0
    """The number of writes that the target refused in a way that `expect` accepts."""
    _failed_write: AttemptResult | None = None
    _has_failed_request = False
    _has_ended = False
    _entrance: int | None = None
    """The only entrance to use, in the check before the load."""
    _before_write: Callable[[], Awaitable[None]] | None = None
    """Lets the check before the load look at the target between two writes."""

    def __init__(self, adapter: Any, operation: Operation, is_write: bool) -> None:
        self._adapter = adapter
        self._is_write_operation = is_write
        self.operation = operation
        """The scheduled step, for workloads whose sessions have several steps."""
        self.requests = 0
        """The number of requests in this operation so far."""
        self.writes = 0
        """The number of those requests that the target acknowledged as writes."""
        self.acknowledged_at_ns: int | None = None
        """When the last response arrived, if that was before the request returned."""

    @property
    def number(self) -> int:
        """The user's index in the workload's `users`."""
        shard: CustomerShard = self._adapter.shard
        return global_customer_number(
            self.operation.session.customer, shard.index, shard.count
        )

    @property
    def id(self) -> str:
        """A name that is unique to this user and to this setup."""
        user_id: str = self._adapter.user_ids[self.number]
        return user_id

    @property
    def role(self) -> str:
        """The user's role, or "" if the workload has no `roles`."""
        numbers: dict[str, range] = self._adapter.numbers_by_role
        return max(role for role in numbers if self.number in numbers[role])

    @property
    def key(self) -> str:
        """The operation's idempotency key: 32 bytes as `0x` hex."""
        return "0x" + self.operation.idempotency_key

    @property
    def state(self) -> dict[str, Any]:
        """The workload's own data about this user, which outlives the operation."""
        states: dict[int, dict[str, Any]] = self._adapter.user_states
        return states.setdefault(self.number, {})

    @cached_property
    def random(self) -> Random:
        """A random generator that gives the same values on every target."""
        return Random(self.operation.step.idempotency_key)

    @cached_property
    def _write_records(self) -> list[WriteRecord]:
        journal = self.operation.journal
        return [] if journal is None else journal.writes

    @cached_property
    def _requests_in_flight(self) -> set[asyncio.Future[None]]:
        return set()

    async def _run(self, method: Awaitable[Any]) -> Any:
        """Run the workload's method, and then wait for the requests that it has left
        in flight, as `asyncio.gather` does when one of them fails.
        """
        result = None
        try:
            result = await method
            return result
        finally:
            self._has_ended = True
            task = asyncio.current_task()
            try:
                if self._requests_in_flight and task and not task.cancelling():
                    await asyncio.wait(self._requests_in_flight)
            finally:
                self._on_method_end(result)

    def _on_method_end(self, result: object) -> None:
        """Use the value that the method returned, which is None if it failed."""

    def _on_failed_check(self) -> None:
        """Note that the workload's own code raised an exception, as `assert` does."""

    async def _repeat_write(self, write: WriteRecord) -> list[str] | None:
        """Send an acknowledged write again, and return the ids in its response. Return
        None instead if a retry cannot apply the write twice.
        """
        return None

    async def _write[ResultT](
        self, write: WriteRecord, send: Sender[ResultT], is_idempotent: bool = True
    ) -> ResultT:
        """Send a write with retries. Its record is up to date at every moment, because
        the workload may catch the error, and the operation may be cancelled.
        """

        async def send_and_record(attempt: int) -> ResultT:
            write.outcome = RequestOutcome.UNKNOWN
            write.unanswered += 1
            try:
                result = await send(attempt)
            except RequestError as error:
                if error.answer.outcome is RequestOutcome.FAILED:
                    write.unanswered -= 1
                if not write.unanswered:
                    write.outcome = RequestOutcome.FAILED
                raise
            write.unanswered -= 1
            write.outcome = RequestOutcome.OK
            return result

        self._write_records.append(write)
        if self._before_write is not None:
            await self._before_write()
        try:
            return await self._retry(send_and_record, is_idempotent)
        except RequestError as error:
            self._failed_write = error.answer
            raise

    async def _retry[ResultT](
        self, send: Sender[ResultT], is_idempotent: bool = True
    ) -> ResultT:
        """Send one request until it succeeds, or raise RequestError. The error is still
        `retryable` only if the operation has run out of time.
        """
        if self._has_ended:
            raise BenchError("this user's operation has ended; is an `await` missing?")
        operation = self.operation
        if operation.journal is None:
            return await send(operation.attempt_number)
        timeout_s = operation.journal.policy.attempt_timeout_ms / 1000
        done = asyncio.get_running_loop().create_future()
        self._requests_in_flight.add(done)
        first_attempt = attempt = operation.attempt_number
        try:
            while True:
                try:
                    async with asyncio.timeout(timeout_s):
                        return await send(attempt)
                except TimeoutError:
                    error = RequestError(TIMEOUT_RESULT)
                except RequestError as failure:
                    error = failure
                await self._back_off(error, attempt - first_attempt + 1, is_idempotent)
                attempt += 1
                # Later requests stay away from the server that has just failed.
                operation.attempt_number = attempt
        except RequestError:
            self._has_failed_request = True
            raise
        finally:
            self._requests_in_flight.remove(done)
            done.set_result(None)

    async def _back_off(
        self, error: RequestError, attempts: int, is_idempotent: bool
    ) -> None:
        """Wait until a failed request may be sent again, or else raise its error."""
        journal = self.operation.journal
        assert journal is not None, "a request without a journal is not retried"
        result = error.answer
        is_safe = is_idempotent or result.outcome is RequestOutcome.FAILED
        may_retry = result.retryable and is_safe and not self._has_ended
        key = self.operation.step.idempotency_key
        delay_ns = retry_delay_ns(journal.policy, key, attempts, error.retry_after_s)
        if delay_ns is None or not may_retry:
            error.answer = replace(result, retryable=False)
            raise error
        began_ns = journal.attempt_began_ns
        failed_ns = time.monotonic_ns() - journal.origin_ns
        if failed_ns + delay_ns >= journal.deadline_ns:
            raise error
        await asyncio.sleep(delay_ns / NS_PER_S)
        if self._has_ended:
            raise error
        journal.retried_attempts.append(
            RequestAttempt(began_ns, failed_ns, result.outcome.value, result.error)
        )
        journal.attempt_began_ns = time.monotonic_ns() - journal.origin_ns
