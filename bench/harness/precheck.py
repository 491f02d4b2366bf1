"""The check before the load, which tries each operation and the read-back.

A mistake in the workload raises WorkloadError, because the audit would otherwise blame
the target for it, or miss every loss. What only limits the audit becomes a finding.
"""

import asyncio
import secrets
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

from chandlery.bench.clients.interface import ProgressCallback
from chandlery.bench.harness.definition import (
    Function,
    OperationDefinition,
    Workload,
    overrides_hook,
)
from chandlery.bench.harness.deletions import record_name
from chandlery.bench.harness.keys import (
    IDEMPOTENCY_KEY_HEX_DIGITS,
    REQUEST_NUMBER_SEPARATOR,
)
from chandlery.bench.harness.matching import AuditRules, SentOperation
from chandlery.bench.harness.mistakes import UserCode, WorkloadError
from chandlery.bench.harness.paging import USUAL_PAGE_SIZES
from chandlery.bench.harness.query import has_query
from chandlery.bench.harness.state import pickle_workload_state, temporary_state
from chandlery.bench.harness.user import User
from chandlery.bench.results.samples import WriteRecord
from chandlery.bench.workload.profile import WRITE_OPERATION_KIND

READ_BACK_ATTEMPTS = 10
READ_BACK_PAUSE_S = 0.5
UNUSED_ID_OFFSET = 10**9
USERS_TRIED_MAX = 16
"""Number of users with whom an operation is tried until it finds something to do."""


class CheckedAdapter(Protocol):
    """The part of `WorkloadAdapter` that the check uses."""

    workload: Workload[Any, Any]
    code: UserCode
    operations: dict[str, OperationDefinition]
    numbers_by_role: dict[str, range]
    audit_rules: AuditRules
    entrance_count: int
    is_shared: bool
    is_private: bool
    may_read_one_page: bool

    def make_setup_user(
        self, number: int, is_write: bool, name: str = "", repetition: int = 0
    ) -> User: ...

    async def run_outside_load(self, function: Function, user: User) -> None: ...

    def has_found_nothing_to_do(self, user: User) -> bool: ...

    async def wait_for_replication(self) -> None: ...

    def write_delay_s(self, operations: Sequence[SentOperation]) -> float: ...

    async def read_back(
        self, keys: Sequence[str], ids: Sequence[str | int] = ()
    ) -> Counter[str]: ...

    async def find_stored(self, sent: Sequence[SentOperation]) -> Counter[str]: ...


@dataclass(slots=True)
class _TriedOperation:
    user: User
    sent: SentOperation
    stored_after: dict[int, Counter[str]] = field(default_factory=dict)
    """What the read-back returned after this number of the operation's writes."""
    audited_writes: list[WriteRecord] = field(default_factory=list)

    @property
    def needs_read_back(self) -> bool:
        """False for transactions without a key, which are audited by hash alone."""
        return not self.sent.writes or any(
            write.content_suffixes or not write.transaction_hash
            for write in self.sent.writes
        )


class Precheck:
    """Checks a workload on one target, and fills in the adapter's `audit_rules`."""

    def __init__(self, adapter: CheckedAdapter, progress: ProgressCallback) -> None:
        self._adapter = adapter
        self._progress = progress
        self._code = adapter.code
        self._rules = adapter.audit_rules
        self._has_read_back = overrides_hook(type(adapter.workload), "read_back")
        self._sent: list[SentOperation] = []
        self._stored_before_deletes = Counter[str]()
        """One operation may delete the only record that another has created."""

    async def run(self) -> None:
        """Run all checks. Raises WorkloadError."""
        adapter = self._adapter
        with self._code.add_location_to_errors(adapter.workload.setup):
            initial_state = pickle_workload_state(adapter.workload, {})
        initial_rows = await self._query_initial_rows()
        tried = [await self._try_until_sent(name) for name in adapter.operations]
        audited = [t for t in tried if adapter.operations[t.sent.name].is_audited]
        if not self._has_read_back:
            await self._try_other_entrances()
            return
        self._progress("trying the read-back")
        await self._wait_until_stored([t.sent for t in audited if t.needs_read_back])
        for operation in audited:
            if any(write.is_deferred for write in operation.sent.writes):
                await self._wait_for_deferred_keys(operation.sent)
        await self._try_unwritten_references()
        first_stored = await adapter.find_stored(self._sent)
        ever_stored = first_stored | self._stored_before_deletes
        for operation in audited:
            self._learn_how_writes_are_stored(operation, ever_stored)
        self._require_new_rows(ever_stored - initial_rows)
        self._learn_how_records_are_deleted(tried, ever_stored, first_stored)
        await self._detect_generator_state(initial_state, first_stored)
        await self._try_other_entrances()
        self._require_distinct_ids(ever_stored - first_stored)
        stored = await adapter.find_stored(self._sent)
        is_exclusive = self._has_only_own_records(first_stored, stored)
        stored |= self._stored_before_deletes
        for operation in audited:
            stored = await self._repeat_one_write(operation, stored, is_exclusive)
        if is_exclusive:
            # A service that stores writes with a delay may not show all of them yet.
            own = [id_ for sent in self._sent for id_ in sent.ids]
            self._rules.stored_before = stored | Counter(own)
        elif self._rules.id_operations:
            self._rules.findings.append(
                "read_back also returns records of other origins, so a write that is "
                "stored again under a new id is not noticed, nor is a lost one whose "
                "id is reused by such a record; return only the records of this run's "
                "audited writes, or store `user.key`"
            )

    async def _query_initial_rows(self) -> Counter[str]:
        if has_query(self._adapter.workload):
            # The first write may create the table. A later read reports a bad query.
            with suppress(WorkloadError):
                return await self._adapter.read_back([])
        return Counter()

    def _require_new_rows(self, new_rows: Counter[str]) -> None:
        """Refuse a query of another table, whose ids would hide every loss."""
        for sent in self._sent:
            has_ids = sent.name in self._rules.id_operations
            if has_ids and not any(id_ in new_rows for id_ in sent.ids):
                raise self._read_back_error(
                    f"returned the ids {sent.ids} even before {sent.name} created "
                    "them; query the table and database that it writes to"
                )

    async def _try_until_sent(self, name: str) -> _TriedOperation:
        """Try an operation with one user after another, until it has work to do."""
        definition = self._adapter.operations[name]
        # A role's write may need a record that only some of its users can act on.
        must_write = definition.role and definition.kind == WRITE_OPERATION_KIND
        sent_count = len(self._sent)
        for number in self._adapter.numbers_by_role[definition.role][:USERS_TRIED_MAX]:
            del self._sent[sent_count:]  # An earlier try has written nothing.
            tried = await self._try_operation(name, number)
            if tried.user.writes or (tried.user.requests and not must_write):
                break
        if not tried.user.requests:
            raise WorkloadError(
                f"{self._location(name)}: {name} sent no request for any user that "
                "tried it. Either an `await` is missing, or it is only for some users "
                "and needs a `role`, or it needs an operation that is defined after it"
            )
        return tried

    async def _try_operation(
        self, name: str, number: int, repetition: int = 0
    ) -> _TriedOperation:
        adapter = self._adapter
        definition = adapter.operations[name]
        self._progress(f"trying the operation {name}")
        is_write = definition.kind == WRITE_OPERATION_KIND
        user = adapter.make_setup_user(number, is_write, name, repetition)
        user._entrance = repetition % adapter.entrance_count
        key = user.operation.idempotency_key
        tried = _TriedOperation(
            user, SentOperation(name, key, "ok", user._write_records)
        )
        if definition.is_audited:
            self._sent.append(tried.sent)
        if self._has_read_back and not repetition:
            user._before_write = partial(self._read_before_write, tried)
        try:
            with self._code.forbid_blocking_calls():
                await adapter.run_outside_load(definition.function, user)
        except WorkloadError as error:
            error.operation = name
            raise
        if adapter.has_found_nothing_to_do(user) and definition.is_audited:
            self._sent.remove(tried.sent)
        await adapter.wait_for_replication()
        return tried

    async def _try_other_entrances(self) -> None:
        """Run the operations at every further entrance. A write that returns ids runs
        at least twice, which shows whether they differ.
        """
        for name, definition in self._adapter.operations.items():
            users = self._adapter.numbers_by_role[definition.role]
            runs = 2 if name in self._rules.id_operations else 1
            for repetition in range(1, max(runs, self._adapter.entrance_count)):
                await self._try_operation(
                    name, users[repetition % len(users)], repetition
                )

    async def _read_before_write(self, tried: _TriedOperation) -> None:
        *earlier, write = tried.sent.writes
        is_deletion = write.deletes or write.url_deletes
        is_audited = self._adapter.operations[tried.sent.name].is_audited
        follows_write = is_audited and earlier and earlier[-1].outcome == "ok"
        if not is_deletion and not follows_write:
            return
        # Unlike an operation, the read-back may block.
        profiler = sys.getprofile()
        sys.setprofile(None)
        try:
            await self._adapter.wait_for_replication()
            # The read-back may need a complete operation. If it is broken, the read
            # after the operation reports that.
            with suppress(WorkloadError):
                if follows_write:
                    tried.stored_after[len(earlier)] = Counter()
                    stored = await self._wait_for_deferred_keys(tried.sent)
                    tried.stored_after[len(earlier)] = stored
                if is_deletion:
                    others = [sent for sent in self._sent if sent is not tried.sent]
                    await self._wait_until_stored(others)
                    stored = await self._adapter.find_stored(self._sent)
                    self._stored_before_deletes |= stored
        finally:
            sys.setprofile(profiler)

    async def _wait_for_deferred_keys(self, sent: SentOperation) -> Counter[str]:
        """Return what is stored once the requests that got a 202 have had their time.
        Otherwise they would seem to store no key, and would not be audited.
        """
        deadline_s = time.monotonic() + self._adapter.write_delay_s([sent])
        while True:
            stored = await self._adapter.find_stored([sent])
            stored |= self._stored_before_deletes
            stores_header = sent.key in stored and not any(
                write.content_suffixes for write in sent.writes
            )
            is_pending = any(
                sent.writes[index].is_deferred and carrier.is_header == stores_header
                for suffix, carriers in sent.carriers_by_suffix().items()
                if sent.key + suffix not in stored
                for index, carrier in carriers.items()
            )
            if not is_pending or time.monotonic() >= deadline_s:
                return stored
            await asyncio.sleep(READ_BACK_PAUSE_S)

    async def _wait_until_stored(self, operations: Sequence[SentOperation]) -> None:
        keys = [operation.key for operation in operations]
        ids = [id_ for op in operations for write in op.writes for id_ in write.ids]
        deadline_s = time.monotonic() + self._adapter.write_delay_s(operations)
        reads = 0
        while reads < READ_BACK_ATTEMPTS or time.monotonic() < deadline_s:
            reads += 1
            stored = await self._adapter.read_back(keys, ids)
            stored |= self._stored_before_deletes
            missing = [op for op in operations if not _is_stored(op, stored)]
            if missing:
                # A read-back that cannot look up suffixes gets the message below.
                with suppress(WorkloadError):
                    stored |= await self._adapter.find_stored(missing)
                missing = [op for op in missing if not _is_stored(op, stored)]
            if not missing:
                return
            await asyncio.sleep(READ_BACK_PAUSE_S)
        operation = missing[0]
        wanted = f"the key 0x{operation.key}"
        if operation.ids:
            wanted += f" or the ids {operation.ids}"
        returned = f"{stored.total()} key(s)"
        if stored:
            returned += f", such as {[*stored][-1][:IDEMPOTENCY_KEY_HEX_DIGITS]!r}"
        if self._adapter.may_read_one_page and stored.total() in USUAL_PAGE_SIZES:
            returned += ", which looks like a single page"
        raise self._read_back_error(
            f"did not return {wanted} of an acknowledged {operation.name}; it returned "
            f"{returned}. Either the target lost the write, or {operation.name} must "
            "store `user.key`, return the new record's id, or use @write(audit=False)"
        )

    async def _try_unwritten_references(self) -> None:
        key = secrets.token_hex(IDEMPOTENCY_KEY_HEX_DIGITS // 2)
        ids = [id_ for op in self._sent for write in op.writes for id_ in write.ids]
        unused_ids = [_unused_id_like(id_) for id_ in ids[:1]]
        try:
            stored = await self._adapter.read_back([key], unused_ids)
        except WorkloadError as error:
            raise WorkloadError(
                f"{error}. `keys` and `ids` also list writes that failed or were lost, "
                "so catch RequestError and skip one that is not stored"
            ) from None
        if any(str(reference) in stored for reference in (key, *unused_ids)):
            raise self._read_back_error(
                "returned a key or id that was never written; return only those that "
                "the target has stored"
            )
        try:
            await self._adapter.read_back([f"{key}{REQUEST_NUMBER_SEPARATOR}2"])
        except WorkloadError:
            self._rules.accepts_suffixes = False

    def _learn_how_writes_are_stored(
        self, tried: _TriedOperation, stored: Counter[str]
    ) -> None:
        sent = tried.sent
        rules = self._rules
        own_keys = [key for key in stored if key.startswith(sent.key)]
        if (count := max((stored[key] for key in own_keys), default=0)) > 1:
            raise self._read_back_error(
                f"returned the key of one {sent.name} {count} times, although it was "
                f"not retried. Either the target applied it {count} times, or "
                "read_back must return one key per write"
            )
        if own_keys:
            rules.known_suffixes.update(key.removeprefix(sent.key) for key in own_keys)
            if sent.key in stored:
                rules.keyed_operations.add(sent.name)
            self._learn_key_carriers(tried, stored)
        has_ids = bool(sent.ids) and all(
            id_ in stored and id_ not in own_keys for id_ in sent.ids
        )
        if (own_keys or has_ids) and tried.user.writes:
            rules.writing_operations.add(sent.name)
        if has_ids:
            rules.id_operations.add(sent.name)
            tried.audited_writes += [write for write in sent.writes if write.ids]
            rules.creating_requests.update(
                (sent.name, write.request) for write in sent.writes if write.ids
            )
        unaudited = dict.fromkeys(
            write.request
            for write in sent.writes
            if write.outcome == "ok"
            and not write.transaction_hash
            and write not in tried.audited_writes
        )
        if unaudited:
            rules.findings.append(
                f"{', '.join(unaudited)} in {sent.name} is not audited by itself; if "
                "it stores a record, let read_back return its key or id"
            )

    def _learn_how_records_are_deleted(
        self, tried: Sequence[_TriedOperation], ever: Counter[str], last: Counter[str]
    ) -> None:
        """Find the deletions that remove a record from the read-back."""
        kept = set(map(record_name, last))
        removed = set(map(record_name, ever)) - kept
        creating = [write.request for one in tried for write in one.audited_writes]
        for deletion in (deletion for one in tried for deletion in one.sent.deletions):
            request = deletion.write.request
            is_audited = any(map(deletion.is_in_collection_of, creating))
            if deletion.name in removed:
                self._rules.removing_requests.add(request)
            elif deletion.name in kept and deletion.is_last and is_audited:
                self._rules.findings.append(
                    f"read_back still returns a record after {request}, so one that "
                    "comes back after its deletion may not be noticed"
                )

    def _learn_key_carriers(self, tried: _TriedOperation, stored: Counter[str]) -> None:
        """Find the request after which each key appeared in the read-back."""
        sent = tried.sent
        reads = {0: Counter[str](), **tried.stored_after, len(sent.writes): stored}
        for suffix, carriers in sent.carriers_by_suffix().items():
            key = sent.key + suffix
            if key not in stored:
                self._rules.unseen_carriers.update(carriers.values())
                continue
            start = max(count for count, found in reads.items() if key not in found)
            end = min(count for count in reads if count > start)
            self._rules.early_carriers.update(
                carrier for index, carrier in carriers.items() if index < start
            )
            candidates = [
                index
                for index in carriers
                if start <= index < end and sent.writes[index].outcome == "ok"
            ]
            if len(candidates) > 1:  # The requests were concurrent.
                candidates = [i for i in candidates if not carriers[i].is_header]
            if len(candidates) == 1:
                self._rules.storing_carriers.add(carriers[candidates[0]])
                tried.audited_writes.append(sent.writes[candidates[0]])

    async def _detect_generator_state(self, state: bytes, stored: Counter[str]) -> None:
        """Try the read-back as a process would that has not run any operation."""
        with temporary_state(self._adapter.workload, state):
            try:
                found = await self._adapter.find_stored(self._sent)
            except WorkloadError:
                found = Counter()
        self._rules.needs_generator_state = any(
            _is_stored(sent, stored) and not _is_stored(sent, found)
            for sent in self._sent
        )

    def _require_distinct_ids(self, deleted: Counter[str]) -> None:
        for name in self._rules.id_operations:
            first, *others = (s.ids for s in self._sent if s.name == name and s.ids)
            # Some databases give the id of a deleted record to the next one.
            if first in others[:1] and not deleted.keys() >= set(first):
                raise WorkloadError(
                    f"{self._location(name)}: {name} returned the same id twice; "
                    "return the id of a new record, or use @write(audit=False)"
                )

    def _has_only_own_records(self, first: Counter[str], last: Counter[str]) -> bool:
        """Return whether every later record must come from an audited write."""
        adapter = self._adapter
        if adapter.is_shared or any(
            operation.kind == WRITE_OPERATION_KIND and not operation.is_audited
            for operation in adapter.operations.values()
        ):
            return False
        # On a target without other clients, the first records come from the setup.
        skips_first = adapter.is_private and self._rules.id_operations
        return all(
            self._belongs_to_setup(record)
            for record in (last - first if skips_first else last)
        )

    async def _repeat_one_write(
        self, tried: _TriedOperation, before: Counter[str], is_exclusive: bool
    ) -> Counter[str]:
        """Send a write again, as a retry would. Return what is stored afterwards."""
        sent = tried.sent
        if not tried.audited_writes:
            return before
        write = tried.audited_writes[0]
        if (ids := await tried.user._repeat_write(write)) is None:
            return before
        after = await self._adapter.find_stored(self._sent)
        new_ids = Counter(id_ for id_ in ids if id_ not in sent.ids)
        after |= new_ids | before
        if new_ids or any(
            record.startswith(sent.key)
            or (is_exclusive and not self._belongs_to_setup(record))
            for record in after - before
        ):
            self._rules.findings.append(
                f"{write.request} in {sent.name} was applied twice when it was sent "
                "twice, so retries will cause duplicates; make the service apply each "
                "Idempotency-Key once, or use @write(idempotent=False)"
            )
        return after

    def _belongs_to_setup(self, record: str) -> bool:
        key = record[:IDEMPOTENCY_KEY_HEX_DIGITS]
        return key in self._rules.setup_keys or any(
            record in sent.ids for sent in self._sent
        )

    def _location(self, name: str) -> str:
        function = self._adapter.operations[name].function
        return self._code.location_of_definition(function)

    def _read_back_error(self, problem: str) -> WorkloadError:
        location = self._code.location_of_definition(self._adapter.workload.read_back)
        return WorkloadError(f"{location}: read_back {self._code.redact(problem)}")


def _is_stored(operation: SentOperation, stored: Counter[str]) -> bool:
    suffixes = ["", *operation.carriers_by_suffix()]
    if any(operation.key + suffix in stored for suffix in suffixes):
        return True
    return bool(operation.ids) and all(id_ in stored for id_ in operation.ids)


def _unused_id_like(id_: str | int) -> str | int:
    """Return an unused id in the same format, such as a number or a UUID."""
    if isinstance(id_, int):
        return id_ + UNUSED_ID_OFFSET
    if id_.isdecimal():
        return str(int(id_) + UNUSED_ID_OFFSET)
    return id_[:-8] + secrets.token_hex(4)
