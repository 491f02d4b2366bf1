"""The step of the check that deploys a new version under load, and rolls it back.

The migration comes first, and the web servers are then replaced one at a time. A server
gets no request while it is down, so every new error is due to the versions. A rollback
restores the old code, but not the old schema.
"""

import asyncio
import shlex
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any

from chandlery.bench.check.database import count_rows
from chandlery.bench.check.judging import (
    Outcome,
    ProblemKind,
    StepResult,
    error_of,
    failure,
    http_status_of,
)
from chandlery.bench.check.lines import Step
from chandlery.bench.check.migration_locks import WAIT_S_MAX, Blocking, watching_locks
from chandlery.bench.check.restarts import (
    PAUSE_DURING_RESTART_S,
    START_ERROR_LINES,
    start_server,
    tell_supervisor,
)
from chandlery.bench.check.session import CheckSession, Subject
from chandlery.bench.harness.settings import read_declarations
from chandlery.bench.results.document import format_count
from chandlery.bench.targets.application import read_log_end
from chandlery.bench.workload.profile import UserApplication
from chandlery.common.server_disk import ServerDisk

LARGE_TABLE_ROWS = 10_000
"""A scan of a smaller table is harmless, unless the workload makes the table grow."""
PREPARE_NOTE = (
    "Note: the new version's `prepare` ran as its migration. If that command also "
    "seeds or resets the database, declare `migrate`."
)


@dataclass(frozen=True, slots=True)
class _Version:
    name: str
    application: UserApplication
    disks: Mapping[str, ServerDisk]


@dataclass(slots=True)
class _Rollout:
    session: CheckSession
    names: list[str]
    errors: dict[tuple[str, str], Counter[str]] = field(
        default_factory=lambda: defaultdict(Counter)
    )
    """How often each error of each operation came in each phase."""

    async def load(
        self,
        phase: str,
        server: str | None = None,
        work: Callable[[], Awaitable[Outcome]] | None = None,
    ) -> Outcome:
        """Run the operations on `server` or on both, during `work` and after it."""
        session, outcome = self.session, Outcome()
        session.phase, session.router.only_server = phase, server
        first = len(session.records)
        if work is not None:
            async with session.under_load(self.names, PAUSE_DURING_RESTART_S):
                outcome = await work()
        users = session.load_session.scenario.customers
        await session.perform_concurrently(self.names * users)
        for record in session.records[first:]:
            if (error := error_of(record)) and http_status_of(error) != 429:
                self.errors[record.operation, error][phase] += 1
        return outcome

    async def migrate(self, command: Sequence[str], version: _Version) -> Outcome:
        """Run a version's migration, if there is a command for that."""
        if not command:
            return Outcome()
        server = self.session.servers[0]
        response = await self._request("migrate", server, version, command)
        if not response["failure"]:
            return Outcome()
        log = read_log_end(self.session.folder / "logs/migrate.log", ())
        output = self.session.redact(log).strip().splitlines()[-START_ERROR_LINES:]
        heading = f"the migration {response['failure']}. Its last output:"
        return failure(ProblemKind.ERROR, "\n".join([heading, *output]))

    async def deploy(self, version: _Version, during: str, after: str) -> Outcome:
        """Replace both web servers in turn, and audit the writes."""
        servers = self.session.servers
        for server, other, phase in ((*servers, during), (*servers[::-1], after)):
            work = partial(self._replace, server, version)
            if (outcome := await self.load(during, other, work)).has_failed:
                return outcome
            await self.load(phase)
        return await self.session.audit()

    async def _replace(self, server: str, version: _Version) -> Outcome:
        await tell_supervisor(self.session, "stop", server)
        await self._request("deploy", server, version, version.application.command)
        problems = [
            replace(one, evidence=f"the {version.name} did not start: {one.evidence}")
            for one in (await start_server(self.session, server)).problems
        ]
        return Outcome(problems=problems)

    async def _request(
        self, op: str, server: str, version: _Version, command: Sequence[str]
    ) -> dict[str, Any]:
        return await tell_supervisor(
            self.session,
            op,
            server,
            command=command,
            worker=version.application.worker,
            disk=asdict(version.disks[server]),
            timeout_s=version.application.prepare_timeout_s,
        )


def why_inapplicable(subject: Subject, earlier: Sequence[StepResult]) -> str:
    """Return why there is no upgrade to check, or ""."""
    advice = "to test one, add --variant old=FOLDER --variant new=FOLDER"
    return "" if subject.previous_version else f"there is only one version; {advice}"


async def upgrade_under_load(
    session: CheckSession, earlier: Sequence[StepResult]
) -> Outcome:
    """Migrate, roll out and roll back. The target runs the old version."""
    old, new = await _copy_versions(session)
    # What fails under any concurrent load says nothing about the upgrade.
    racy = {
        problem.subject
        for result in earlier
        if result.step is Step.CONCURRENT_WRITES
        for problem in result.outcome.problems
    }
    session.broken_invariants |= racy
    if not (names := [name for name in session.names if name not in racy]):
        return Outcome(not_tested="first correct the concurrent writes")
    rollout = _Rollout(session, names)
    rows_before = await count_rows(session.folder)
    await rollout.load("before the upgrade")
    if (await session.audit()).has_failed or not all(
        any(r.operation == name and not error_of(r) for r in session.records)
        for name in names
    ):
        return Outcome(not_tested="the old version must first work on two web servers")
    known_errors = set(rollout.errors)
    rows = await count_rows(session.folder)

    declared = read_declarations(type(session.adapter.workload)).values.get("migrate")
    uses_prepare = declared is None and new.disks is not old.disks
    command = new.application.prepare if uses_prepare else shlex.split(declared or "")
    async with watching_locks(session.folder) as blocking:
        phase = "on the old version, during or after the migration"
        outcome = await rollout.load(phase, work=partial(rollout.migrate, command, new))
        if not outcome.has_failed:
            outcome = await rollout.deploy(
                new, "during the rollout", "on the new version"
            )
        elif uses_prepare and (await rollout.migrate(command, old)).has_failed:
            reason = "`prepare` fails on a database that has data; declare `migrate`"
            return Outcome(not_tested=reason)
    if not outcome.has_failed:
        outcome += await rollout.deploy(
            old, "during the rollback", "after the rollback"
        )

    for (name, error), phases in rollout.errors.items():
        if (name, error) not in known_errors:
            text = "; ".join(f"{n} failed {phase}" for phase, n in phases.items())
            problem = session.report_error(ProblemKind.ERROR, name, error, text)
            outcome += Outcome(problems=[problem])
    if uses_prepare and any(one.kind is ProblemKind.LOST for one in outcome.problems):
        outcome += Outcome(notes=[PREPARE_NOTE])
    situation = f"{format_count(len(session.records), 'operation')} ran meanwhile"
    outcome += _judge_blocking(session, blocking, rows_before, rows)
    return outcome + Outcome(situation=situation)


async def _copy_versions(session: CheckSession) -> tuple[_Version, _Version]:
    old, new = session.subject.previous_version, session.subject.application
    disks = session.launcher.disks
    assert old is not None, "the stage needs two versions"
    assert disks is not None, "the target has started"
    new_disks = disks.disk_by_server
    if new.folder != old.folder:
        new_disks = await asyncio.to_thread(disks.copy_version, new)
    return (
        _Version("old version", old, disks.disk_by_server),
        _Version("new version", new, new_disks),
    )


def _judge_blocking(
    session: CheckSession,
    blocking: Blocking,
    rows_before: Mapping[str, int],
    rows: Mapping[str, int],
) -> Outcome:
    outcome = Outcome()
    for table, (duration_s, statement) in blocking.scan_by_table.items():
        if not (count := rows.get(table)):
            continue  # The migration has created or renamed this table.
        text = (
            f"`{session.redact(statement)}` blocked writes to {table} for "
            f"{duration_s * 1000:,.0f} ms while it scanned that table. This time grows "
            "with the table"
        )
        if count > rows_before.get(table, 0) or count >= LARGE_TABLE_ROWS:
            outcome += failure(ProblemKind.BLOCKED, text)
        else:
            outcome += Outcome(
                notes=[f"Note: {text}, which the workload does not fill."]
            )
    wait_s, statement = blocking.longest_wait
    text = f"a request waited {wait_s * 1000:,.0f} ms for `{session.redact(statement)}`"
    if wait_s >= WAIT_S_MAX:
        return outcome + failure(ProblemKind.BLOCKED, text)
    return outcome + Outcome(notes=[f"Note: {text}."] if statement else [])
