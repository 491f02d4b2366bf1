"""Runs operations on one target of the check, and collects the evidence of each step.

The operations are counted rather than timed, and each waits for the previous one, so a
slow application or a busy machine only makes the check take longer. Failed requests are
not retried, because a retry would hide them.
"""

import asyncio
import linecache
from collections import Counter, defaultdict
from collections.abc import (
    AsyncIterator,
    Collection,
    Coroutine,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, replace
from itertools import cycle, takewhile
from time import monotonic
from typing import Any, Protocol

from chandlery.bench.analysis.audit.answers import FAILED_ASSERT_PATTERN
from chandlery.bench.analysis.audit.orders import check_invariant, check_writes
from chandlery.bench.analysis.logs import LoggedError, count_errors, log_source
from chandlery.bench.check.judging import (
    ErrorKind,
    ExcusedError,
    Outcome,
    Problem,
    ProblemKind,
    Streak,
    classify_error,
    count_unexcused_errors,
    error_of,
    failure,
    http_status_of,
    undecided,
)
from chandlery.bench.check.servers import Difference, compare_servers, patience_for
from chandlery.bench.errors import BenchError, StorageError
from chandlery.bench.harness.loading import WorkloadFile
from chandlery.bench.harness.repeats import WriteRepeater
from chandlery.bench.harness.routing import Pattern, Plan, RequestRouter
from chandlery.bench.harness.service import ServiceWorkloadAdapter
from chandlery.bench.load.on_demand import OnDemandGenerator
from chandlery.bench.results.document import format_count
from chandlery.bench.results.exchanges import RequestRecord
from chandlery.bench.results.folder import HISTORY_FILE
from chandlery.bench.results.samples import AuditedWrite, OperationRecord
from chandlery.bench.running.session import LoadSession
from chandlery.bench.targets.application import read_log_end, topology_secrets
from chandlery.bench.targets.launch import Launcher, web_server_names
from chandlery.bench.targets.service_warnings import restart_warnings
from chandlery.bench.workload.profile import UserApplication
from chandlery.common.service_variables import remove_secrets

USERS = 8
"""Number of users in each role, and of concurrent operations."""
SUCCESSES_IN_A_ROW = 16
"""Number of times that an operation must succeed in a row to count as working."""
GIVE_UP_AFTER_S = 60.0
"""Seconds after which a failing operation that makes no progress is given up."""
PAUSE_AFTER_ERROR_S = 0.5
REFUSALS_IF_SOLD_OUT = 5
"""Number of expected refusals in a row after which a write counts as sold out."""
EVIDENCE_BY_ANOMALY = {
    "lost": "acknowledged, but not stored",
    "duplicated": "applied more than once",
    "unexpected": "stored although refused, or never requested",
}


@dataclass(frozen=True, slots=True)
class Subject:
    """What the check is about."""

    workload: WorkloadFile
    application: UserApplication
    previous_version: UserApplication | None = None


class Companion(Protocol):
    """A server that the check runs for the application, such as a cache."""

    @property
    def variables(self) -> Mapping[str, str]:
        """The environment variables with which the application finds it."""


class CheckSession:
    """One running target of the check. `broken_invariants` were reported earlier."""

    def __init__(
        self,
        session: LoadSession,
        launcher: Launcher,
        subject: Subject,
        companions: Sequence[Companion],
        broken_invariants: Iterable[str],
    ) -> None:
        assert isinstance(session.adapter, ServiceWorkloadAdapter), "a service's check"
        self.load_session = session
        self.launcher = launcher
        self.subject = subject
        self._companions = companions
        self.folder = session.running_target.folder
        self.servers = web_server_names(launcher.spec)
        self.adapter = session.adapter
        self.adapter.roles = tuple(replace(r, share=1.0) for r in self.adapter.roles)
        self.adapter.repeater = self.repeater = WriteRepeater()
        self.router = RequestRouter(self.adapter.client.web_client, self.servers)
        self.adapter.router = self.router
        self.workload = session.scenario.workload
        self.names: Sequence[str] = ()
        """The operations that the current step runs."""
        self.pinned: Collection[str] = ()
        """Operations that use only the first web server, as some fail on two."""
        self.have_servers_differed = False
        self.phase = ""
        """Says when an excused error came, as in "during the failover"."""
        self.records: list[OperationRecord] = []
        """The operations of the current step."""
        self._history = session.sample_writers[HISTORY_FILE]
        self.generator = OnDemandGenerator(
            session.scenario, session.adapter, session.clock, self._history
        )
        self.broken_invariants = set(broken_invariants)
        """These would fail again for a known reason, so they are not judged."""
        self.accepted = Counter[str]()
        """How often the target has accepted each operation."""
        self._refusals_in_a_row = Counter[str]()
        self._reported_anomalies: set[tuple[str, str]] = set()
        self._error_counts = Counter[tuple[str, str, str]]()
        self._reported_errors: set[tuple[str, str]] = set()
        self._latest_failures: dict[tuple[str, str], OperationRecord] = {}

    def companion[T](self, kind: type[T]) -> T:
        """Return the running companion of this type."""
        return next(one for one in self._companions if isinstance(one, kind))

    def begin_step(self, names: Sequence[str]) -> None:
        """Forget the previous step's operations and errors."""
        self.names, self.phase = names, ""
        self.router.only_server = None
        self.records.clear()
        self._error_counts.clear()
        self._reported_errors.clear()
        self._latest_failures.clear()

    @property
    def writes(self) -> list[str]:
        """The writes among the current step's operations."""
        return [n for n in self.names if n in self.workload.write_operation_names]

    @property
    def idle_operations(self) -> list[str]:
        """The operations that have run in this step, but never had anything to do."""
        ran = {record.operation for record in self.records}
        return sorted(ran - {r.operation for r in self.records if not r.is_skipped})

    @property
    def stock(self) -> dict[str, int]:
        """For each write that has sold out, how often the target had accepted it."""
        return {
            name: self.accepted[name]
            for name, refusals in self._refusals_in_a_row.items()
            if refusals >= REFUSALS_IF_SOLD_OUT
        }

    async def perform(
        self, name: str, user: int, *, is_spare_user: bool = False
    ) -> OperationRecord:
        """Run one operation as a user of its role. `user` may be any number. The spare
        users, which only one target has, have done nothing since their setup.
        """
        roles = [*self.workload.roles_of([name])] or [
            r.name for r in self.adapter.roles
        ]
        role = roles[0 if is_spare_user else user % len(roles)] if roles else ""
        index = user % USERS + (USERS if is_spare_user else 0)
        number = self.adapter.numbers_by_role[role][index]
        on_first_server = self.router.following(Plan(Pattern.SAME, home=0))
        with on_first_server if name in self.pinned else nullcontext():
            record = await self.generator.perform(name, number)
        self.records.append(record)
        if record.is_skipped:
            return record
        if error := error_of(record):
            self.count_error(name, error, self.phase)
            self._latest_failures[name, error] = record
        elif record.writes and record.writes[-1].outcome != "ok":
            self._refusals_in_a_row[name] += 1
        else:
            self._refusals_in_a_row[name] = 0
            self.accepted[name] += 1
        self.load_session.report_progress(f"operations done: {len(self.records)}")
        return record

    def requests_of(self, record: OperationRecord) -> tuple[RequestRecord, ...]:
        """Return the requests of a recent operation, with their responses."""
        return tuple(self.router.records_of(record, self.redact))

    async def perform_concurrently(
        self, names: Iterable[str], pause_s: float = 0.0
    ) -> None:
        """Run these operations, with as many at a time as there are users."""
        # With two clients per user, updates of a user's own data collide too.
        queue = enumerate(names)

        async def work() -> None:
            for number, name in queue:
                await self.perform(name, number // 2)
                await asyncio.sleep(pause_s)

        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(USERS):
                    group.create_task(work())
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from None

    @asynccontextmanager
    async def under_load(
        self, names: Sequence[str], pause_s: float = 0.0
    ) -> AsyncIterator[asyncio.Task[None]]:
        """Run these operations concurrently, again and again, during the block."""
        is_running = True
        endless = takewhile(lambda _: is_running, cycle(names))
        async with background(self.perform_concurrently(endless, pause_s)) as task:
            yield task
            is_running = False

    async def wait_until_working(
        self, names: Sequence[str], excused: Collection[ErrorKind]
    ) -> Outcome:
        """Run each operation until it works reliably on every web server in use. It is
        a problem if one never does, or has had an error in this step which is not
        excused.
        """
        is_routed = not self.router.only_server and set(names) - set(self.pinned)
        deadline_s = monotonic() + GIVE_UP_AFTER_S
        while True:
            before = self.router.responses_by_server.copy()
            problems = await self._run_streaks(names, excused)
            answered = self.router.responses_by_server - before
            # The load balancer hides a server that fails its health check.
            silent = [server for server in self.servers if server not in answered]
            if problems or not (is_routed and silent):
                return Outcome(problems=problems)
            if monotonic() > deadline_s:
                evidence = (
                    f"{silent[0]} has served no request for {GIVE_UP_AFTER_S:g} s, "
                    "because it is down or fails its health check"
                )
                return failure(ProblemKind.NOT_RECOVERED, evidence)
            await asyncio.sleep(PAUSE_AFTER_ERROR_S)

    async def _run_streaks(
        self, names: Sequence[str], excused: Collection[ErrorKind]
    ) -> list[Problem]:
        streaks = {name: Streak(monotonic()) for name in names}
        given_up: dict[str, str] = {}
        pending = list(names)
        turn = 0
        while pending:
            errors = []
            for name in list(pending):
                streak = streaks[name]
                for _ in range(2):
                    errors.append(error_of(await self.perform(name, turn)))
                    streak.add(errors[-1], monotonic())
                error = errors[-1] or errors[-2]
                if error and monotonic() - streak.improved_at_s > GIVE_UP_AFTER_S:
                    given_up[name] = error
                records = self._records_of(name)
                is_broken = len(records) >= SUCCESSES_IN_A_ROW and bool(
                    count_unexcused_errors(records, excused)
                )
                if is_broken or name in given_up or streak.length >= SUCCESSES_IN_A_ROW:
                    pending.remove(name)
            turn += 1
            if any(error and classify_error(error) in excused for error in errors):
                await asyncio.sleep(PAUSE_AFTER_ERROR_S)
        prefix = f"still failing after {GIVE_UP_AFTER_S:g} s"
        return self.error_problems(names, excused) + [
            self.report_error(ProblemKind.NOT_RECOVERED, name, error, prefix)
            for name, error in given_up.items()
        ]

    def error_problems(
        self, names: Iterable[str], excused: Collection[ErrorKind]
    ) -> list[Problem]:
        """Return a problem for each operation with unexcused errors in this step."""
        problems = []
        for name in names:
            records = self._records_of(name)
            if not (errors := count_unexcused_errors(records, excused)):
                continue
            self._reported_errors.update((name, error) for error in errors)
            [(error, _)] = errors.most_common(1)
            is_wrong = classify_error(error) is ErrorKind.WRONG_ANSWER
            kind = ProblemKind.WRONG_ANSWER if is_wrong else ProblemKind.ERROR
            prefix = f"{errors.total()} of {len(records)} failed"
            problems.append(self.report_error(kind, name, error, prefix))
        return problems

    def report_error(
        self, kind: ProblemKind, name: str, error: str, prefix: str
    ) -> Problem:
        """Return an operation's error as a problem, and no longer as an excused one."""
        self._reported_errors.add((name, error))
        return Problem(
            kind,
            name,
            f"{prefix}: {self._describe(name, error)}",
            http_status_of(error),
            requests=self.requests_of(self._latest_failures[name, error]),
        )

    def count_error(self, name: str, error: str, phase: str) -> None:
        """Count an error, which is shown as excused unless a problem reports it."""
        self._error_counts[name, error, phase] += 1

    def excused_errors(self) -> list[ExcusedError]:
        """Return every error of this step that no problem reports."""
        return [
            ExcusedError(name, self._describe(name, error), phase, count)
            for (name, error, phase), count in self._error_counts.most_common()
            if (name, error) not in self._reported_errors
        ]

    def _records_of(self, name: str) -> list[OperationRecord]:
        return [record for record in self.records if record.operation == name]

    def _describe(self, name: str, error: str) -> str:
        if (response := self.adapter.latest_errors.get((name, error))) is not None:
            return self.mask(response.text_without_ids)
        if status := http_status_of(error):
            return f"HTTP status {status}"
        if FAILED_ASSERT_PATTERN.match(error) and (line := self._source_of(error)):
            location, _, message = error.partition(" ")
            return f"{location} {self.mask(message)}, in `{self.redact(line)}`"
        return self.redact(error)

    def _source_of(self, error: str) -> str:
        """Return the line of the workload that an error begins with, or ""."""
        file_name, number, _ = error.split(":", 2)
        paths = (path for path in self.adapter.code.files if path.name == file_name)
        return linecache.getline(str(next(paths, "")), int(number)).strip()

    async def verify(self, excused: Collection[ErrorKind]) -> Outcome:
        """Run every operation until it works, audit, and compare the web servers. This
        follows every fault and restart.
        """
        outcome = await self.wait_until_working(self.names, excused)
        if outcome.has_failed or not self.can_compare_servers:
            return outcome + await self.audit()
        return outcome + await self.compare_again(self.names, excused)

    @property
    def can_compare_servers(self) -> bool:
        """False once the servers have differed, as any write may show in any read."""
        return len(self.servers) > 1 and not self.have_servers_differed

    async def compare_again(
        self, names: Sequence[str], excused: Collection[ErrorKind]
    ) -> Outcome:
        """Like `compare_servers`, but a workload without reads is not held against the
        line, whose situation is another.
        """
        compared = await self.compare_servers(names, excused)
        reason = compared.not_tested if compared.is_undecided else ""
        return replace(compared, situation="", not_tested=reason)

    async def compare_servers(
        self, names: Sequence[str], excused: Collection[ErrorKind]
    ) -> Outcome:
        """Run these operations in every pattern, audit them, and compare what the web
        servers answer to their reads.
        """
        audits: list[Outcome] = []

        async def audit() -> None:
            audits.append(await self.audit())
            self.load_session.report_progress("comparing the web servers' responses")

        comparison = await compare_servers(
            self.router,
            names,
            self.perform,
            self.redact,
            settle=audit,
            patience_s=patience_for(self.adapter),
        )
        errors = Outcome(problems=self.error_problems(names, excused))
        outcome = sum(audits, Outcome()).followed_by(errors)
        differences = [
            one
            for one in comparison.differences
            if one.kind != "status" or one.operation not in outcome.failing_operations
        ]
        return outcome + Outcome(
            situation=f"{format_count(comparison.compared_reads, 'read')} compared",
            problems=self.report_differences(differences),
            notes=comparison.notes,
            not_tested=comparison.not_tested,
            is_undecided=comparison.is_undecided,
        )

    def report_differences(self, differences: Sequence[Difference]) -> list[Problem]:
        """Return differences as problems, and compare the servers no further."""
        self.have_servers_differed |= bool(differences)
        return [
            Problem(
                ProblemKind.DIFFERENCE,
                one.operation,
                one.evidence,
                max(r.status or 0 for r in one.requests)
                if one.kind == "status"
                else None,
                requests=one.requests,
            )
            for one in differences
        ]

    def redact(self, text: str) -> str:
        """Return a text without the secrets of the topology and of the workload."""
        secrets = topology_secrets(self.folder)
        return self.adapter.redact(remove_secrets(text, secrets))

    def mask(self, text: str) -> str:
        """Like `redact`, for a text that quotes a response and so may hold secrets that
        the check has never been told.
        """
        return self.router.masker(self.redact)(text)

    async def audit(self) -> Outcome:
        """Return what has gone wrong with the stored data since the last audit."""
        if not self.workload.write_operation_names:
            return Outcome()
        if not self.workload.audited:
            return Outcome(notes=["Writes were not audited, for lack of a read_back."])
        self._history.flush()
        try:
            audit = await self.load_session.audit()
        except StorageError:
            raise
        except BenchError as error:
            return undecided(self.redact(str(error)))
        notes = []
        anomalies: dict[tuple[str, str], list[AuditedWrite]] = defaultdict(list)
        for kind, write in check_writes(audit).anomalies:
            if (kind, write.reference) not in self._reported_anomalies:
                self._reported_anomalies.add((kind, write.reference))
                anomalies[kind, write.operation].append(write)
        problems = [
            Problem(
                ProblemKind(kind),
                name,
                _describe_anomalies(kind, writes),
                requests=self._requests_of_write(writes[-1]),
            )
            for (kind, name), writes in anomalies.items()
        ]
        if audit.unidentified_count:
            notes.append("Writes with unknown ids were not audited.")
        for invariant in audit.invariants:
            name = invariant.name
            if name in self.broken_invariants:
                notes.append(
                    f'The invariant "{name}" was not judged again after its failure.'
                )
            elif invariant.violation_count:
                self.broken_invariants.add(name)
                detail = self.redact(check_invariant(invariant).detail)
                problems.append(Problem(ProblemKind.INVARIANT, name, detail))
        return Outcome(problems=problems, notes=notes)

    def _requests_of_write(self, write: AuditedWrite) -> tuple[RequestRecord, ...]:
        for record in self.records:
            if record.reference == write.operation_key:
                return self.requests_of(record)
        return ()

    def restart_warnings(self) -> list[str]:
        """Return a sentence each if the service or a worker has exited so far."""
        folders = self.load_session.folder, self.folder / "logs"
        return [warning for folder in folders for warning in restart_warnings(folder)]

    def logged_errors(self) -> Counter[LoggedError]:
        """Count the errors that the application and PostgreSQL have logged so far."""
        secrets = [*topology_secrets(self.folder), *self.adapter.known_secrets()]
        return count_errors(
            (source, read_log_end(path, secrets))
            for path in sorted(self.folder.glob("logs/*.log"))
            if (source := log_source(path.name))
        )


@asynccontextmanager
async def background[T](work: Coroutine[Any, Any, T]) -> AsyncIterator[asyncio.Task[T]]:
    """Run `work` during the block, and wait for it afterwards. An error cancels it."""
    task = asyncio.create_task(work)
    try:
        yield task
        await task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def _describe_anomalies(kind: str, writes: Sequence[AuditedWrite]) -> str:
    request = f" of {writes[0].request}" if writes[0].request else ""
    copies = max(write.copies for write in writes)
    return f"{len(writes)} write(s){request} {EVIDENCE_BY_ANOMALY[kind]}" + (
        f", with {copies} records for one key" if copies > 1 else ""
    )
