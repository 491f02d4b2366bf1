"""Runs operations on one target of the check, and collects the evidence of each step.

The operations are counted rather than timed, and each waits for the previous one, so a
slow application or a busy machine only makes the check take longer. Failed requests are
not retried, because a retry would hide them.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from time import monotonic

from chandlery.bench.analysis.checklist import (
    ErrorKind,
    Problem,
    ProblemKind,
    StepResult,
    Streak,
    classify_error,
    count_unexcused_errors,
    error_of,
    http_status_of,
)
from chandlery.bench.analysis.logs import LoggedError, count_errors, log_source
from chandlery.bench.analysis.orders import check_invariant, check_writes
from chandlery.bench.harness.service import ServiceWorkloadAdapter
from chandlery.bench.load.on_demand import OnDemandGenerator
from chandlery.bench.results.folder import HISTORY_FILE
from chandlery.bench.results.samples import AuditedWrite, OperationRecord
from chandlery.bench.running.session import LoadSession
from chandlery.bench.targets.application import read_log_end, topology_secrets
from chandlery.bench.targets.service_warnings import restart_warnings
from chandlery.common.service_variables import remove_secrets

SUCCESSES_IN_A_ROW = 16
"""Number of times that an operation must succeed in a row to count as working."""
GIVE_UP_AFTER_S = 60.0
"""Seconds after which a failing operation that makes no progress is given up."""
PAUSE_AFTER_ERROR_S = 0.5
EVIDENCE_BY_ANOMALY = {
    "lost": "acknowledged, but not stored",
    "duplicated": "applied more than once",
    "unexpected": "stored although refused, or never requested",
}


class CheckSession:
    """One running target of the check. `broken_invariants` were reported earlier."""

    def __init__(self, session: LoadSession, broken_invariants: Iterable[str]) -> None:
        assert isinstance(session.adapter, ServiceWorkloadAdapter), "a service's check"
        self.load_session = session
        self.adapter = session.adapter
        self.workload = session.scenario.workload
        self.records: list[OperationRecord] = []
        """The operations of the current step."""
        self._history = session.sample_writers[HISTORY_FILE]
        self.generator = OnDemandGenerator(
            session.scenario, session.adapter, session.clock, self._history
        )
        self._broken_invariants = set(broken_invariants)
        self._reported_anomalies: set[tuple[str, str]] = set()

    async def perform(self, name: str, user: int) -> OperationRecord:
        """Run one operation. `user` may be any number."""
        users = self.load_session.scenario.customers
        record = await self.generator.perform(name, user % users)
        self.records.append(record)
        self.load_session.report_progress(f"{len(self.records)} operations done")
        return record

    async def perform_concurrently(self, names: Sequence[str]) -> None:
        """Run these operations, with as many at a time as there are users."""
        # With two clients per user, updates of a user's own data collide too.
        queue = iter(enumerate(names))

        async def work() -> None:
            for number, name in queue:
                await self.perform(name, number // 2)

        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(self.load_session.scenario.customers):
                    group.create_task(work())
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def wait_until_working(
        self, names: Collection[str], excused: Collection[ErrorKind]
    ) -> list[Problem]:
        """Run each operation until it works reliably. Return a problem for each that
        never does, or that has had an error in this step which is not excused.
        """
        streaks = {name: Streak(monotonic()) for name in names}
        given_up: dict[str, str] = {}
        pending = list(names)
        turn = 0
        while pending:
            errors = []
            for name in list(pending):
                streak = streaks[name]
                # The load balancer takes turns, so a user meets both web servers.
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
        problems = self.error_problems(names, excused)
        for name, error in given_up.items():
            evidence = (
                f"still failing after {GIVE_UP_AFTER_S:g} s: "
                f"{self._describe(name, error)}"
            )
            status = http_status_of(error)
            problems.append(Problem(ProblemKind.NOT_RECOVERED, name, evidence, status))
        return problems

    def error_problems(
        self, names: Iterable[str], excused: Collection[ErrorKind]
    ) -> list[Problem]:
        """Return a problem for each operation with unexcused errors in this step."""
        problems = []
        for name in names:
            records = self._records_of(name)
            if not (errors := count_unexcused_errors(records, excused)):
                continue
            [(error, _)] = errors.most_common(1)
            is_wrong = classify_error(error) is ErrorKind.WRONG_ANSWER
            kind = ProblemKind.WRONG_ANSWER if is_wrong else ProblemKind.ERROR
            evidence = (
                f"{errors.total()} of {len(records)} failed: "
                f"{self._describe(name, error)}"
            )
            problems.append(Problem(kind, name, evidence, http_status_of(error)))
        return problems

    def _records_of(self, name: str) -> list[OperationRecord]:
        return [record for record in self.records if record.operation == name]

    def _describe(self, name: str, error: str) -> str:
        if (response := self.adapter.latest_errors.get((name, error))) is not None:
            error = response.text_without_ids
        return self.redact(error)

    def redact(self, text: str) -> str:
        """Return a text without the secrets of the topology and of the workload."""
        secrets = topology_secrets(self.load_session.running_target.folder)
        return self.adapter.redact(remove_secrets(text, secrets))

    async def audit(self, result: StepResult) -> list[Problem]:
        """Return what has gone wrong with the stored data since the last audit. Raises
        BenchError if it cannot be read.
        """
        if not self.workload.write_operation_names:
            return []
        if not self.workload.audited:
            result.notes.append("Writes were not audited, for lack of a read_back.")
            return []
        self._history.flush()
        audit = await self.load_session.audit()
        anomalies: dict[tuple[str, str], list[AuditedWrite]] = defaultdict(list)
        for kind, write in check_writes(audit).anomalies:
            if (kind, write.reference) not in self._reported_anomalies:
                self._reported_anomalies.add((kind, write.reference))
                anomalies[kind, write.operation].append(write)
        problems = [
            Problem(ProblemKind(kind), name, _describe_anomalies(kind, writes))
            for (kind, name), writes in anomalies.items()
        ]
        if audit.unidentified_count:
            result.notes.append("Writes with unknown ids were not audited.")
        for invariant in audit.invariants:
            name = invariant.name
            if name in self._broken_invariants:
                result.notes.append(
                    f'After the invariant "{name}" had failed, it was not judged again.'
                )
            elif invariant.violation_count:
                self._broken_invariants.add(name)
                detail = self.redact(check_invariant(invariant).detail)
                problems.append(Problem(ProblemKind.INVARIANT, name, detail))
        return problems

    def restart_warnings(self) -> list[str]:
        """Return a sentence each if the service or a worker has exited so far."""
        load = self.load_session
        folders = load.folder, load.running_target.folder / "logs"
        return [warning for folder in folders for warning in restart_warnings(folder)]

    def logged_errors(self) -> Counter[LoggedError]:
        """Count the errors that the application and PostgreSQL have logged so far."""
        folder = self.load_session.running_target.folder
        secrets = [*topology_secrets(folder), *self.adapter.known_secrets()]
        return count_errors(
            (source, read_log_end(path, secrets))
            for path in sorted(folder.glob("logs/*.log"))
            if (source := log_source(path.name))
        )


def _describe_anomalies(kind: str, writes: Sequence[AuditedWrite]) -> str:
    request = f" of {writes[0].request}" if writes[0].request else ""
    copies = max(write.copies for write in writes)
    return f"{len(writes)} write(s){request} {EVIDENCE_BY_ANOMALY[kind]}" + (
        f", with {copies} records for one key" if copies > 1 else ""
    )
