"""Connects a workload's methods to the load generator, for either backend.

`WorkloadAdapter` implements `clients.interface.TargetAdapter`. An operation of a
user's workload is one call of its method, whose requests decide the outcome. A
workload with special needs, such as the shop, overrides `setup`, `adopt_setup_result`,
`provision` and `audit`.
"""

import asyncio
import hashlib
import secrets
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from chandlery.bench.clients.interface import (
    ALL_CUSTOMERS_SHARD,
    EMPTY_SUCCESS_RESULT,
    AttemptResult,
    CustomerShard,
    InconclusiveAudit,
    Operation,
    ProgressCallback,
    RequestError,
    SetupResult,
)
from chandlery.bench.clients.retries import RequestJournal
from chandlery.bench.errors import BenchError
from chandlery.bench.harness.definition import (
    Function,
    Workload,
    overrides_hook,
    workload_operations,
    workload_roles,
)
from chandlery.bench.harness.deletions import Deletion
from chandlery.bench.harness.keys import (
    IDEMPOTENCY_KEY_HEX_DIGITS,
    normalize_idempotency_keys,
)
from chandlery.bench.harness.matching import AuditRules, SentOperation, WriteMatcher
from chandlery.bench.harness.mistakes import UserCode, WorkloadError
from chandlery.bench.harness.paging import require_more_than_a_page
from chandlery.bench.harness.precheck import (
    READ_BACK_ATTEMPTS,
    Precheck,
)
from chandlery.bench.harness.query import has_query
from chandlery.bench.harness.state import pickle_workload_state, restore_workload_state
from chandlery.bench.harness.user import User
from chandlery.bench.progress import Terminal
from chandlery.bench.results.samples import (
    NOTHING_SENT_TEXT,
    NS_PER_S,
    WORKLOAD_ERROR_PREFIX,
    AuditedWrite,
    AuditSnapshot,
    OperationRecord,
    RequestOutcome,
)
from chandlery.bench.workload.profile import WRITE_OPERATION_KIND, users_by_role
from chandlery.bench.workload.scenario import ClientRetryPolicy
from chandlery.bench.workload.schedule import (
    Session,
    SessionStep,
)

IDEMPOTENCY_KEY_PREFIX_DIGITS = 16
"""The leading hex digits of a key that are random for each setup. The other digits come
from the seed, and alone would repeat on a target that outlives a trial.
"""
SETUP_TIMEOUT_S = 120.0
SETUP_CONCURRENCY = 50
SETUP_RETRY_POLICY = ClientRetryPolicy(
    attempts_max=8, attempt_timeout_ms=SETUP_TIMEOUT_S * 1000, backoff_ms=100
)
"""The retries of requests outside the load that are known to have worked before."""
CONFIRM_LOSS_AFTER_S = 2.0
"""Seconds in which a cache or replica may catch up before a write counts as lost."""
BACKLOG_DELAYS_MAX = 10
"""The longest wait for a backlog of writes, as a multiple of one write's delay."""
ERROR_TEXT_LENGTH_MAX = 240
NO_USER_CODE = UserCode()
SKIPPED_RESULT = AttemptResult(RequestOutcome.OK, error=NOTHING_SENT_TEXT)


class WorkloadAdapter(ABC):
    """The client of one target for one workload."""

    reads: str
    user_type: type[User]
    is_shared = False
    """Whether other clients may write to the target, even if none has done so yet."""
    is_private = False
    """Whether the target was started for the benchmark, and has no other clients."""
    entrance_count = 1
    """Number of addresses at which the check before the load tries each operation."""
    may_read_one_page = False
    """Whether the read-back uses an API that may return its records in pages."""

    def __init__(
        self, workload: Workload[Any, Any], code: UserCode = NO_USER_CODE
    ) -> None:
        self.workload = workload
        self.code = code
        self.operations = workload_operations(type(workload))
        self.roles = workload_roles(type(workload))
        self.shard = ALL_CUSTOMERS_SHARD
        self.user_ids: Sequence[str] = ()
        self.numbers_by_role: dict[str, range] = {}
        """The numbers of each role's users, and under "" those of all users."""
        self.user_states: dict[int, dict[str, Any]] = {}
        self.keys: list[str] = []
        """The keys that the next read-back is about, as `0x` hex."""
        self.ids: list[str | int] = []
        """The server's ids that the next read-back is about."""
        self.audit_rules = AuditRules()
        self.notices: list[str] = []
        """How the setup has interpreted the workload, where that may be a surprise."""
        self._key_prefix = ""
        self._plan: Sequence[Session] = ()
        self._sent: list[SentOperation] | None = None
        self._deletions: list[Deletion] = []
        self._ids_written_by_audit = Counter[str]()
        self._progress: ProgressCallback = lambda text: None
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

    def write_delay_s(self, operations: Sequence[SentOperation]) -> float:
        """Return the seconds that the target may take to store these operations' writes
        after it has acknowledged them.
        """
        return 0.0

    # Before the load

    async def setup(
        self, users: int, progress: ProgressCallback, earlier: SetupResult | None = None
    ) -> SetupResult:
        """Run the workload's setup, and then each operation and the read-back once.
        Raises WorkloadError if any of them fails.
        """
        self._progress = progress
        if earlier is not None:
            await self.adopt_setup_result(earlier, ALL_CUSTOMERS_SHARD)
            if not self.audit_rules.is_settled:
                # Writes of the earlier load may still be arriving.
                self.audit_rules.stored_before = None
            self.audit_rules.is_settled = False
            return self._finish_setup()
        workload = self.workload
        self.user_ids = await self.create_users(users, progress)
        workload.users = list(self.user_ids)
        self.numbers_by_role = users_by_role(self.roles, users)
        workload.users_by_role = {
            role.name: [self.user_ids[n] for n in self.numbers_by_role[role.name]]
            for role in self.roles
        }
        progress("running the workload's setup")
        await self._run_workload_setup()
        if overrides_hook(type(workload), "setup_user"):
            await self._run_setup_for_each_user(progress)
            await self.wait_for_replication()
        await self.check_before_load(progress)
        warn = progress.print_line if isinstance(progress, Terminal) else progress
        for finding in self.audit_rules.findings:
            warn(f"warning: {finding}")
        return self._finish_setup()

    async def _run_workload_setup(self) -> None:
        with self.code.add_location_to_errors(self.workload.setup):
            await self.workload.setup(self.target())

    async def extend_setup(self, records: Iterable[OperationRecord]) -> SetupResult:
        """Count an unmeasured load as part of the setup. The audit of the next load can
        then still tell this load's records from duplicates under new ids.
        """
        self.adopt_history(records)
        sent = self._sent or []
        rules = self.audit_rules
        has_unanswered = any(write.unanswered for op in sent for write in op.writes)
        rules.is_settled = not has_unanswered and not self.write_delay_s(sent)
        if rules.stored_before is not None and rules.is_settled:
            rules.setup_keys.update(operation.key for operation in sent)
            rules.stored_before |= Counter({id_ for op in sent for id_ in op.ids})
            rules.stored_before |= await self.find_stored(sent)
        elif rules.stored_before is not None and rules.id_operations:
            rules.findings.append(
                "writes from choosing the rate may arrive late, so a write that is "
                "stored again under a new id is not noticed; give --max-rate, or "
                "store `user.key`"
            )
        return self._finish_setup()

    async def check_before_load(self, progress: ProgressCallback) -> None:
        """Try the operations and the read-back, and fill in `audit_rules`."""
        await Precheck(self, progress).run()

    def _finish_setup(self) -> SetupResult:
        workload = self.workload
        self._key_prefix = secrets.token_hex(IDEMPOTENCY_KEY_PREFIX_DIGITS // 2)
        with self.code.add_location_to_errors(workload.setup):
            return SetupResult(
                adapter_state=pickle_workload_state(
                    workload, self.state_for_load_generators()
                ),
                notices=tuple(self.notices),
            )

    async def _run_setup_for_each_user(self, progress: ProgressCallback) -> None:
        function = type(self.workload).setup_user
        count = len(self.user_ids)
        # The first user goes alone, so that a mistake is made only once.
        began_s = time.monotonic()
        await self.run_workload_method_once(function, 0, is_write=True)
        size = self._setup_batch_size(time.monotonic() - began_s)
        for first in range(1, count, size):
            progress(f"setting up user {first} of {count}")
            numbers = range(first, min(first + size, count))
            calls = [
                self.run_workload_method_once(function, n, is_write=True)
                for n in numbers
            ]
            for result in await asyncio.gather(*calls, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result

    def _setup_batch_size(self, first_user_s: float) -> int:
        """Return how many users to set up concurrently, given the first one's time."""
        return SETUP_CONCURRENCY

    async def run_workload_method_once(
        self, function: Function, number: int, is_write: bool, name: str = ""
    ) -> User:
        """Call one of the workload's methods outside the load, without retries."""
        user = self.make_setup_user(number, is_write, name)
        await self.run_outside_load(function, user)
        return user

    def make_setup_user(
        self, number: int, is_write: bool, name: str = "", repetition: int = 0
    ) -> User:
        """Return a user for one method call before the load. Only a repetition of an
        operation retries its requests, so that a mistake is reported immediately.
        """
        self._setup_session_count += 1
        seed = hashlib.sha256(f"setup/{repetition or number}/{name}".encode())
        step = SessionStep(name, 0.0, 0, 1, seed.hexdigest())
        session = Session(-self._setup_session_count, 0.0, number, "setup", (step,))
        key = secrets.token_hex(IDEMPOTENCY_KEY_HEX_DIGITS // 2)
        if is_write:
            self.audit_rules.setup_keys.add(key)
        operation = Operation(
            session, 0, step, None, attempt_number=1, idempotency_key=key
        )
        if repetition:
            operation.journal = RequestJournal(
                SETUP_RETRY_POLICY, time.monotonic_ns(), int(SETUP_TIMEOUT_S * NS_PER_S)
            )
        return self.user_type(self, operation, is_write)

    async def run_outside_load(self, function: Function, user: User) -> None:
        """Call one of the workload's methods. Raises WorkloadError if it fails."""
        with self.code.add_location_to_errors(function):
            async with asyncio.timeout(SETUP_TIMEOUT_S):
                await user._run(function(self.workload, user))

    def state_for_load_generators(self) -> dict[str, Any]:
        """Return the adapter's attributes that `adopt_setup_result` sets in other load
        generators.
        """
        names = (
            *("user_ids", "numbers_by_role", "user_states"),
            *("_key_prefix", "audit_rules", "notices"),
        )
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
        """Note the planned sessions, which an audit without a history is about."""
        self._plan = plan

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
        if self.audit_rules.needs_generator_state:
            location = self.code.location_of_definition(self.workload.read_back)
            raise WorkloadError(
                f"{location}: read_back relies on what the operations keep in memory, "
                "but they run in other load generators. Let each write return the "
                "server's id, and read_back the stored ids"
            )
        self._customer_by_account = dict(accounts)

    # The load

    def _idempotency_key(self, step: SessionStep) -> str:
        return self._key_prefix + step.idempotency_key[len(self._key_prefix) :]

    async def perform(self, operation: Operation) -> AttemptResult:
        """Call an operation's method once."""
        definition = self.operations[operation.step.operation]
        operation.idempotency_key = self._idempotency_key(operation.step)
        user = self.user_type(self, operation, definition.kind == WRITE_OPERATION_KIND)
        try:
            method = definition.function(self.workload, user)
            result = await (user._run(method) if self.code.files else method)
        except RequestError as error:
            failure = error.answer
            self._on_request_error(operation, error)
        except Exception as error:
            if not self.code.files:
                raise
            user._on_failed_check()
            failure = self._result_of_exception(error, user)
        else:
            if isinstance(result, AttemptResult):
                return result
            if self.code.files and self.has_found_nothing_to_do(user):
                return SKIPPED_RESULT
            if (unacknowledged := self._failure_if_write_unacknowledged(user)) is None:
                if user.acknowledged_at_ns is None:
                    return EMPTY_SUCCESS_RESULT
                return AttemptResult(
                    RequestOutcome.OK, acknowledged_at_ns=user.acknowledged_at_ns
                )
            failure = unacknowledged
        if user.writes or any(write.unanswered for write in user._write_records):
            return replace(failure, outcome=RequestOutcome.UNKNOWN)
        return failure

    def has_found_nothing_to_do(self, user: User) -> bool:
        """Return whether an operation has sent no request, or has only read although it
        is known to send a write request. It must not count as served.
        """
        name = user.operation.step.operation
        if user._write_records:
            self.audit_rules.sending_operations.add(name)
            return False
        is_idle = not user.requests or name in self.audit_rules.sending_operations
        return is_idle and not user._has_failed_request

    def _on_request_error(self, operation: Operation, error: RequestError) -> None:  # noqa: B027
        """Note the error that has ended an operation."""

    def _result_of_exception(self, error: Exception, user: User) -> AttemptResult:
        """Return the result of an attempt whose code raised an exception. Only a failed
        `assert`, which checks a response, counts against the target.
        """
        function = self.operations[user.operation.step.operation].function
        code = replace(
            self.code, secrets=[*self.code.secrets, *self._user_secrets(user)]
        )
        # A task group raises the errors of its tasks together.
        failed_assert = ExceptionGroup("", [error]).subgroup(AssertionError)
        text = code.copy_with_directories_hidden().describe_error(
            failed_assert or error, function
        )
        prefix = "" if failed_assert else WORKLOAD_ERROR_PREFIX
        return AttemptResult(
            RequestOutcome.FAILED, error=(prefix + text)[:ERROR_TEXT_LENGTH_MAX]
        )

    def _user_secrets(self, user: User) -> list[str]:
        """Return a user's credentials, which must not be stored with an error."""
        return []

    def _failure_if_write_unacknowledged(self, user: User) -> AttemptResult | None:
        """Return the result of an audited write that returned although the target
        acknowledged nothing, because it must not count as served.
        """
        name = user.operation.step.operation
        failure = user._failed_write
        is_answered = user.writes or user._expected_refusals
        if is_answered or name not in self.audit_rules.writing_operations:
            return None
        if failure is not None and failure.outcome is RequestOutcome.FAILED:
            was_sent_before = any(write.unanswered for write in user._write_records)
            if was_sent_before and not failure.retryable:
                return None  # A retry may find that an earlier attempt was applied.
        error = BenchError("an audited @write returned without an acknowledged write")
        return failure or self._result_of_exception(error, user)

    # After the load

    def adopt_history(self, records: Iterable[OperationRecord]) -> None:
        """Learn what all load generators have sent."""
        self._sent = []
        self._deletions = []
        for record in records:
            operation = SentOperation(
                record.operation,
                record.reference,
                record.outcome,
                record.writes,
                record.customer,
                record.sent_ns,
                record.final_ns,
            )
            self._deletions += operation.deletions
            if self.operations[record.operation].is_audited:
                self._sent.append(operation)

    async def audit(self) -> AuditSnapshot:
        """Look for this trial's writes. Raises BenchError if they cannot be read."""
        sent = self._sent
        if sent is None:
            sent = [
                SentOperation(step.operation, self._idempotency_key(step), "unknown")
                for session in self._plan
                for step in session.steps
                if self.operations[step.operation].is_audited
            ]
        try:
            matcher = await self._match_and_confirm_losses(sent)
            if matcher.lost:
                await self._require_evidence_of_loss(matcher, sent)
        except WorkloadError as error:
            # The read-back worked before the load, so the target is the likely cause.
            raise BenchError(str(error)) from None
        references = (w.reference for w in matcher.writes for _ in range(w.copies))
        writes = (*matcher.writes, *matcher.undone_deletions)
        return replace(
            AuditSnapshot.from_idempotency_keys(references),
            writes=None if self._sent is None else writes,
            unidentified_count=matcher.unidentified_count,
            hidden_losses_max=matcher.hidden_losses_max,
            findings=tuple(self.audit_rules.findings),
        )

    async def _match_and_confirm_losses(
        self, sent: Sequence[SentOperation]
    ) -> WriteMatcher:
        """Read the target until no write is missing, or two reads miss the same. For
        delayed writes, those reads must be the whole delay apart.
        """
        stored = Counter[str]()
        transactions: set[str] = set()
        wanted = sent
        missing = None
        changes = 0
        delay_s = 0.0
        began_s = changed_s = time.monotonic()
        while True:
            unchanged_for_s = time.monotonic() - changed_s
            transactions |= await self.find_transactions(wanted)
            stored |= await self.find_stored(wanted) - self._ids_written_by_audit
            matcher = WriteMatcher(
                self.audit_rules, sent, stored, transactions, self._deletions
            )
            lost = matcher.lost + matcher.undone_deletions
            for deletion in matcher.undone_deletions:
                del stored[deletion.reference]  # The next read decides anew.
            if not lost or (lost == missing and unchanged_for_s >= delay_s):
                return matcher
            if lost != missing:
                changes += 1
                changed_s = time.monotonic()
                self._limit_backlog(changes, changed_s - began_s, delay_s)
                missing = lost
                keys = {write.operation_key for write in lost}
                wanted = [
                    operation
                    for operation in sent
                    if operation.key in keys or matcher.undone_deletions
                ]
                delay_s = self.write_delay_s(wanted)
            if delay_s:
                self._progress(f"waiting for {len(lost):,} delayed write(s)")
            await asyncio.sleep(CONFIRM_LOSS_AFTER_S)
            # A query needs no application, unless that has yet to store the writes.
            if delay_s or not has_query(self.workload):
                await self.require_healthy_target()

    def _limit_backlog(self, changes: int, waited_s: float, delay_s: float) -> None:
        """Raise BenchError if missing writes have been arriving for too long."""
        if changes < READ_BACK_ATTEMPTS or waited_s < BACKLOG_DELAYS_MAX * delay_s:
            return
        problem = "the target is still storing writes that it has acknowledged"
        if not delay_s:
            raise BenchError(problem)
        raise InconclusiveAudit(
            f"not audited: after {waited_s:.0f} s, {problem}; raise the workload's "
            "write_delay_s, or lower the load"
        )

    async def _require_evidence_of_loss(
        self, matcher: WriteMatcher, sent: Sequence[SentOperation]
    ) -> None:
        """Raise InconclusiveAudit if the workload may be why writes are missing."""
        if self.may_read_one_page:
            await require_more_than_a_page(
                matcher, sent, self.find_stored, self._write_like
            )
        if requests := matcher.untraced_deleting_requests():
            raise InconclusiveAudit(
                f"not audited: {len(matcher.lost):,} write(s) are missing, but "
                f"{requests[0]} may have deleted them; before that request, call "
                "user.will_delete() with the key or id that read_back returns"
            )

    async def _write_like(self, write: AuditedWrite) -> SentOperation:
        """Run a write's operation once more, and give the target time to store it."""
        self._progress("testing whether the read-back returns a single page")
        # A new seed keeps the operation from choosing a name that is already taken.
        repetition = 1 + secrets.randbits(32)
        user = self.make_setup_user(write.user, True, write.operation, repetition)
        key = user.operation.idempotency_key
        sent = SentOperation(write.operation, key, "ok", user._write_records)
        try:
            await self.run_outside_load(self.operations[sent.name].function, user)
            await self._match_and_confirm_losses([sent])
        finally:
            # This record may have the id of a lost one, which a later audit must miss.
            self._ids_written_by_audit.update(sent.ids)
        return sent

    async def require_healthy_target(self) -> None:  # noqa: B027
        """Raise BenchError unless the target is fit to confirm a loss."""

    async def find_transactions(self, sent: Sequence[SentOperation]) -> set[str]:
        """Return the hashes of the operations' transactions that were applied."""
        return set()

    async def find_stored(self, sent: Sequence[SentOperation]) -> Counter[str]:
        """Count the keys and ids that the read-back returns for these operations."""
        if not overrides_hook(type(self.workload), "read_back"):
            return Counter()
        ids = {id_: None for op in sent for write in op.writes for id_ in write.ids}
        stored = await self.read_back([op.key for op in sent], list(ids))
        # Suffixes need a call of their own, because a read-back that searches by prefix
        # would otherwise return their records twice.
        with_suffix = [
            operation.key + suffix
            for operation in sent
            for suffix in operation.carriers_by_suffix()
            if suffix and operation.key + suffix not in stored
        ]
        if with_suffix and self.audit_rules.accepts_suffixes:
            found = await self.read_back(with_suffix)
            stored.update({key: found[key] for key in with_suffix if key in found})
        return stored

    async def read_back(
        self, keys: Sequence[str], ids: Sequence[str | int] = ()
    ) -> Counter[str]:
        """Call the workload's read-back once. Raises WorkloadError."""
        self.keys = ["0x" + key for key in keys]
        self.ids = list(ids)
        with self.code.add_location_to_errors(self.workload.read_back):
            return Counter(normalize_idempotency_keys(await self._call_read_back()))

    async def _call_read_back(self) -> object:
        return await self.workload.read_back(self.target())

    def observations(self) -> list[dict[str, Any]]:
        """Return extra data collected during the load."""
        return []
