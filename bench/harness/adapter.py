"""Connects a workload's methods to the load generator, for either backend.

`WorkloadAdapter` implements `clients.interface.TargetAdapter`. One attempt at an
operation is one call of the workload's method, whose requests decide the outcome. A
workload with special needs, such as the shop, overrides `setup`, `adopt_setup_result`,
`provision` and `audit`.
"""

import asyncio
import hashlib
import secrets
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from random import Random
from typing import Any

from chandlery.bench.clients.interface import (
    ALL_CUSTOMERS_SHARD,
    EMPTY_SUCCESS_RESULT,
    AttemptResult,
    CustomerShard,
    Operation,
    ProgressCallback,
    RequestError,
    SetupResult,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.harness.definition import (
    Function,
    Workload,
    overrides_hook,
    workload_operations,
)
from chandlery.bench.harness.keys import (
    IDEMPOTENCY_KEY_HEX_DIGITS,
    IdempotencyKeysBeforeLoad,
    normalize_idempotency_keys,
)
from chandlery.bench.harness.mistakes import UserCode, WorkloadError
from chandlery.bench.harness.state import pickle_workload_state, restore_workload_state
from chandlery.bench.results.samples import (
    WORKLOAD_ERROR_PREFIX,
    AuditSnapshot,
    OperationRecord,
    RequestOutcome,
)
from chandlery.bench.workload.profile import WRITE_OPERATION_KIND
from chandlery.bench.workload.schedule import (
    Session,
    SessionStep,
    global_customer_number,
)

IDEMPOTENCY_KEY_PREFIX_DIGITS = 16
"""The leading hex digits of a key that are random for each setup. The other digits come
from the seed, and alone would repeat on a target that outlives a trial.
"""
SETUP_TIMEOUT_S = 120.0
SETUP_CONCURRENCY = 50
READ_BACK_ATTEMPTS = 10
READ_BACK_PAUSE_S = 0.5
ERROR_TEXT_LENGTH_MAX = 240
NO_USER_CODE = UserCode()


class User:
    """A simulated user during one attempt at an operation."""

    def __init__(self, adapter: Any, operation: Operation, is_write: bool) -> None:
        self._adapter = adapter
        self._is_write_operation = is_write
        self.operation = operation
        """The scheduled step, for workloads whose sessions have several steps."""
        self.requests = 0
        """The number of requests in this attempt so far."""
        self.writes = 0
        """The number of those requests that the target acknowledged as writes."""
        self.acknowledged_at_ns: int | None = None
        """When the last response arrived, if that was before the request returned."""
        self._writes_in_flight = 0
        self._failed_write: AttemptResult | None = None
        self._has_unknown_write_outcome = False

    @contextmanager
    def _track_write_outcome(self) -> Iterator[None]:
        """Note how a write ends, because the workload may catch its error."""
        self._writes_in_flight += 1
        try:
            yield
        except RequestError as error:
            self._failed_write = error.answer
            self._has_unknown_write_outcome |= (
                error.answer.outcome is RequestOutcome.UNKNOWN
            )
            raise
        except asyncio.CancelledError:
            self._has_unknown_write_outcome = True
            raise
        finally:
            self._writes_in_flight -= 1

    @property
    def _may_have_written(self) -> bool:
        return bool(
            self.writes or self._writes_in_flight or self._has_unknown_write_outcome
        )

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
    def key(self) -> str:
        """The operation's idempotency key: 32 bytes as `0x` hex. Retries keep it."""
        return "0x" + self.operation.idempotency_key

    @property
    def state(self) -> dict[str, Any]:
        """The workload's own data about this user, which outlives the operation."""
        states: dict[int, dict[str, Any]] = self._adapter.user_states
        return states.setdefault(self.number, {})

    @cached_property
    def random(self) -> Random:
        """A random generator that gives the same values on retries and on every
        target.
        """
        return Random(self.operation.step.idempotency_key)


class WorkloadAdapter(ABC):
    """The client of one target for one workload."""

    reads: str
    user_type: type[User]
    is_shared = False
    """Whether other clients may write to the target, even if none has done so yet."""

    def __init__(
        self, workload: Workload[Any, Any], code: UserCode = NO_USER_CODE
    ) -> None:
        self.workload = workload
        self.code = code
        self.operations = workload_operations(type(workload))
        self.shard = ALL_CUSTOMERS_SHARD
        self.user_ids: Sequence[str] = ()
        self.user_states: dict[int, dict[str, Any]] = {}
        self.keys: list[str] = []
        """The keys that the next read-back is about, as `0x` hex."""
        self._key_prefix = ""
        self._setup_idempotency_keys: set[str] = set()
        self._baseline_idempotency_keys = IdempotencyKeysBeforeLoad()
        self._must_write: set[str] = set()
        """The audited operations whose writes the target acknowledged in the setup."""
        self._setup_session_count = 0
        self._customer_by_account: dict[str, int] = {}

    @abstractmethod
    async def open(self) -> None:
        """Connect to the target."""

    @abstractmethod
    async def close(self) -> None:
        """Close all connections."""

    @abstractmethod
    def target(self) -> Any:
        """Return the argument of the workload's `setup` and `read_back`."""

    @abstractmethod
    async def create_users(self, count: int, progress: ProgressCallback) -> list[str]:
        """Return the ids of `count` new users."""

    async def wait_for_replication(self) -> None:  # noqa: B027
        """Wait until all of the target's servers have the writes so far."""

    # Before the load

    async def setup(
        self, users: int, progress: ProgressCallback, earlier: SetupResult | None = None
    ) -> SetupResult:
        """Run the workload's setup, and then each operation and the read-back once.
        Raises WorkloadError if any of them fails.
        """
        if earlier is not None:
            await self.adopt_setup_result(earlier, ALL_CUSTOMERS_SHARD)
            return earlier
        workload = self.workload
        self.user_ids = await self.create_users(users, progress)
        workload.users = list(self.user_ids)
        progress("running the workload's setup")
        with self.code.add_location_to_errors(workload.setup):
            await workload.setup(self.target())
        if overrides_hook(type(workload), "setup_user"):
            await self._run_setup_for_each_user(progress)
            await self.wait_for_replication()
        await self._smoke_test_operations(progress)
        self._key_prefix = secrets.token_hex(IDEMPOTENCY_KEY_PREFIX_DIGITS // 2)
        with self.code.add_location_to_errors(workload.setup):
            return SetupResult(
                adapter_state=pickle_workload_state(
                    workload, self.state_for_load_generators()
                )
            )

    async def _run_setup_for_each_user(self, progress: ProgressCallback) -> None:
        function, count = type(self.workload).setup_user, len(self.user_ids)
        # The first user goes alone, so that a mistake is made only once.
        await self.run_workload_method_once(function, 0, is_write=True)
        for first in range(1, count, SETUP_CONCURRENCY):
            progress(f"setting up user {first} of {count}")
            numbers = range(first, min(first + SETUP_CONCURRENCY, count))
            calls = [
                self.run_workload_method_once(function, n, is_write=True)
                for n in numbers
            ]
            for result in await asyncio.gather(*calls, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result

    async def _smoke_test_operations(self, progress: ProgressCallback) -> None:
        written: dict[str, str] = {}
        for name, definition in self.operations.items():
            progress(f"trying the operation {name}")
            function = definition.function
            with self.code.forbid_blocking_calls():
                user = await self.run_workload_method_once(
                    function, 0, definition.kind == WRITE_OPERATION_KIND, name
                )
            if not user.requests:
                raise WorkloadError(
                    f"{self.code.location_of_definition(function)}: {name} sent no "
                    "request through `user`; is an `await` missing?"
                )
            await self.wait_for_replication()
            if definition.is_audited:
                written[user.operation.idempotency_key] = name
                self._must_write.update([name] * user.writes)
        if overrides_hook(type(self.workload), "read_back"):
            progress("trying the read-back")
            await self._validate_read_back_hook(written)
        else:
            self._must_write.clear()

    async def run_workload_method_once(
        self, function: Function, number: int, is_write: bool, name: str = ""
    ) -> User:
        """Call one of the workload's methods outside the load, without retries."""
        self._setup_session_count += 1
        seed = hashlib.sha256(f"setup/{number}/{name}".encode()).hexdigest()
        step = SessionStep(name, 0.0, 0, 1, seed)
        session = Session(-self._setup_session_count, 0.0, number, "setup", (step,))
        key = secrets.token_hex(IDEMPOTENCY_KEY_HEX_DIGITS // 2)
        if is_write:
            self._setup_idempotency_keys.add(key)
        operation = Operation(
            session, 0, step, None, attempt_number=1, idempotency_key=key
        )
        user = self.user_type(self, operation, is_write)
        with self.code.add_location_to_errors(function):
            async with asyncio.timeout(SETUP_TIMEOUT_S):
                await function(self.workload, user)
        return user

    async def _validate_read_back_hook(self, written: Mapping[str, str]) -> None:
        """Raise WorkloadError unless the read-back finds each of the given writes
        once, and copes with a key that was never written. Otherwise the audit would
        blame the target for a mistake in the workload, or miss every loss.
        """
        stored_keys = await self._wait_for_written_keys(written)
        location = self.code.location_of_definition(self.workload.read_back)
        for key, name in written.items():
            if (count := stored_keys.count(key)) > 1:
                raise WorkloadError(
                    f"{location}: read_back returned the key of one {name} {count} "
                    "times, although it was not retried. Either the target applied it "
                    f"{count} times, or read_back must return one key per {name}"
                )
        unwritten = secrets.token_hex(IDEMPOTENCY_KEY_HEX_DIGITS // 2)
        self.keys.append("0x" + unwritten)
        try:
            is_invented = unwritten in await self._read_back_idempotency_keys()
        except WorkloadError as error:
            raise WorkloadError(
                f"{error}. `keys` also lists writes that failed, so catch RequestError "
                "and skip a key that is not stored"
            ) from None
        if is_invented:
            raise WorkloadError(
                f"{location}: read_back returned a key that was never written; return "
                "only those of `keys` that the target has stored"
            )
        writes = [
            op for op in self.operations.values() if op.kind == WRITE_OPERATION_KIND
        ]
        may_be_exclusive = not self.is_shared and all(w.is_audited for w in writes)
        self._baseline_idempotency_keys = (
            IdempotencyKeysBeforeLoad.from_stored_and_issued_keys(
                stored_keys, self._setup_idempotency_keys, may_be_exclusive
            )
        )

    async def _wait_for_written_keys(self, written: Mapping[str, str]) -> list[str]:
        self.keys = ["0x" + key for key in written]
        for _ in range(READ_BACK_ATTEMPTS):
            stored_keys = await self._read_back_idempotency_keys()
            if not (missing := written.keys() - stored_keys):
                return stored_keys
            await asyncio.sleep(READ_BACK_PAUSE_S)
        key = min(missing)
        example = (
            f", such as {stored_keys[-1][:IDEMPOTENCY_KEY_HEX_DIGITS]!r}"
            if stored_keys
            else ""
        )
        raise WorkloadError(
            f"{self.code.location_of_definition(self.workload.read_back)}: read_back "
            f"did not return the key 0x{key} of an acknowledged {written[key]}; it "
            f"returned {len(stored_keys)} key(s){example}. Either the target lost the "
            f"write, or {written[key]} does not store `user.key`; such a write needs "
            "@write(audit=False)"
        )

    def state_for_load_generators(self) -> dict[str, Any]:
        """Return the adapter's attributes that `adopt_setup_result` sets in other load
        generators.
        """
        names = "user_ids", "user_states", "_key_prefix", "_must_write"
        return {name: getattr(self, name) for name in names}

    async def adopt_setup_result(
        self, setup: SetupResult, shard: CustomerShard
    ) -> None:
        """Take over the result of another adapter's `setup`."""
        self.shard = shard
        with self.code.add_location_to_errors(self.workload.setup):
            vars(self).update(
                restore_workload_state(self.workload, setup.adapter_state)
            )

    async def prepare_for_sessions(
        self, plan: Sequence[Session], progress: ProgressCallback
    ) -> None:
        """Note the keys of the planned writes, which the audit is about."""
        if self._key_prefix:
            self.keys = [
                "0x" + self._idempotency_key(step)
                for session in plan
                for step in session.steps
                if self.operations[step.operation].is_audited
            ]

    async def provision(
        self, plan: Sequence[Session], customers: int, progress: ProgressCallback
    ) -> dict[str, float]:
        """Return the number of users; `setup` has already created them."""
        return {"accounts": float(customers)}

    def accounts(self) -> dict[str, int]:
        """Map the accounts that `provision` created to their customer numbers."""
        return dict(self._customer_by_account)

    def adopt(self, accounts: dict[str, int]) -> None:
        """Use the accounts that other adapters created, so that `audit` knows them."""
        self._customer_by_account = dict(accounts)

    # The load

    def _idempotency_key(self, step: SessionStep) -> str:
        return self._key_prefix + step.idempotency_key[len(self._key_prefix) :]

    async def perform(self, operation: Operation) -> AttemptResult:
        """Make one attempt at an operation."""
        definition = self.operations[operation.step.operation]
        operation.idempotency_key = self._idempotency_key(operation.step)
        user = self.user_type(self, operation, definition.kind == WRITE_OPERATION_KIND)
        try:
            result = await definition.function(self.workload, user)
        except RequestError as error:
            failure = error.answer
        except Exception as error:
            if not self.code.files:
                raise
            failure = self._result_of_exception(error, definition.function)
        else:
            if isinstance(result, AttemptResult):
                return result
            if (unacknowledged := self._failure_if_write_unacknowledged(user)) is None:
                if user.acknowledged_at_ns is None:
                    return EMPTY_SUCCESS_RESULT
                return AttemptResult(
                    RequestOutcome.OK, acknowledged_at_ns=user.acknowledged_at_ns
                )
            failure = unacknowledged
        if user._may_have_written:
            return replace(failure, outcome=RequestOutcome.UNKNOWN)
        return failure

    def _result_of_exception(
        self, error: Exception, function: Function
    ) -> AttemptResult:
        """Return the result of an attempt whose code raised an exception. Only a failed
        `assert`, which checks a response, counts against the target.
        """
        text = self.code.copy_with_directories_hidden().describe_error(error, function)
        prefix = "" if isinstance(error, AssertionError) else WORKLOAD_ERROR_PREFIX
        return AttemptResult(
            RequestOutcome.FAILED, error=(prefix + text)[:ERROR_TEXT_LENGTH_MAX]
        )

    def _failure_if_write_unacknowledged(self, user: User) -> AttemptResult | None:
        """Return the result of an audited write that returned although the target
        acknowledged nothing. As a success, the audit would report it as lost.
        """
        name, failure = user.operation.step.operation, user._failed_write
        if user.writes or name not in self._must_write:
            return None
        if user.operation.attempt_number > 1 and not (failure and failure.retryable):
            return None  # A retry may find that an earlier attempt was applied.
        function = self.operations[name].function
        error = BenchError("an audited @write returned without an acknowledged write")
        return failure or self._result_of_exception(error, function)

    # After the load

    def adopt_history(self, records: Iterable[OperationRecord]) -> None:
        """Learn what all load generators have sent."""
        self.keys = [
            "0x" + record.reference
            for record in records
            if self.operations[record.operation].is_audited
        ]

    async def audit(self) -> AuditSnapshot:
        """Read back the keys of this trial's writes."""
        return AuditSnapshot.from_idempotency_keys(
            await self.read_trial_idempotency_keys()
        )

    async def read_trial_idempotency_keys(self) -> list[str]:
        """Return the read-back's keys, without those that are not this trial's."""
        planned = {key[2:] for key in self.keys}
        try:
            return self._baseline_idempotency_keys.keys_written_in_trial(
                await self._read_back_idempotency_keys(), planned
            )
        except WorkloadError as error:
            # The read-back worked before the load, so the target is the likely cause.
            raise BenchError(str(error)) from None

    async def _read_back_idempotency_keys(self) -> list[str]:
        with self.code.add_location_to_errors(self.workload.read_back):
            return normalize_idempotency_keys(
                await self.workload.read_back(self.target())
            )

    def observations(self) -> list[dict[str, Any]]:
        """Return extra data collected during the load."""
        return []
