"""Runs the check of whether an application is safe on several servers.

Each stage starts a target that differs from an earlier one in one respect: a second web
server, standbys, or a simultaneous start. A new failure therefore has one possible
cause. The health checks are patient, because a busy machine must not look like a
failure.

An operation that has failed must not hide the others, nor fail every later line for the
same reason. Later steps therefore leave it out, or keep it and all writes on the first
web server.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path

from chandlery.bench.check import faults as check_faults
from chandlery.bench.check import restarts as check_restarts
from chandlery.bench.check import steps as check_steps
from chandlery.bench.check.judging import (
    ErrorKind,
    Problem,
    ProblemKind,
    Step,
    StepResult,
    classify_error,
)
from chandlery.bench.check.session import CheckSession
from chandlery.bench.clients.interface import RequestError
from chandlery.bench.errors import BenchError, StorageError
from chandlery.bench.harness.loading import WorkloadFile
from chandlery.bench.harness.mistakes import WorkloadError
from chandlery.bench.progress import Terminal
from chandlery.bench.results.document import join_with_and
from chandlery.bench.results.folder import RunFolder
from chandlery.bench.running.preparing import prepare_with_progress
from chandlery.bench.running.session import LoadSession
from chandlery.bench.targets.launch import Launcher
from chandlery.bench.targets.processes import ServiceStartError
from chandlery.bench.targets.service_warnings import restart_warnings
from chandlery.bench.targets.spec import parse_target
from chandlery.bench.workload.profile import UserApplication
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.bench.workload.scenario import ClientRetryPolicy
from chandlery.common.redaction import redact_urls_in_text

USERS = 8
REQUEST_TIMEOUT_MS = 30_000
OPERATION_TIMEOUT_MS = 120_000
SETUP_REQUESTS_SHOWN = 4
StepFunction = Callable[
    [CheckSession, StepResult, Sequence[StepResult]], Awaitable[None]
]
FUNCTION_BY_STEP: dict[Step, StepFunction] = {
    Step.ONE_SERVER: check_steps.run_on_one_server,
    Step.TWO_SERVERS: check_steps.run_on_two_servers,
    Step.REPEATED_WRITE: check_steps.repeat_writes,
    Step.CONCURRENT_WRITES: check_steps.write_concurrently,
    Step.LAGGING_STANDBY: check_faults.lag_standbys,
    Step.WEB_SERVER_LOSS: check_faults.lose_web_server,
    Step.FAILOVER: check_faults.fail_over,
    Step.ROLLING_RESTART: check_restarts.restart_in_turn,
    Step.SIMULTANEOUS_START: check_restarts.run_after_starting_together,
}
PREREQUISITE_BY_STEP = {
    Step.ONE_SERVER: "the application must first work on one server",
    Step.TWO_SERVERS: "the application must first work on two web servers",
    Step.LAGGING_STANDBY: "the application must first work with standbys",
}


@dataclass(frozen=True, slots=True)
class Stage:
    """A target and its steps. A failure to set it up belongs to the first step."""

    target: str
    web_servers: int
    steps: tuple[Step, ...]
    excused_in_setup: Sequence[ErrorKind] = check_steps.EXCUSED_WITHOUT_FAULT


WRITE_STEPS = (Step.CONCURRENT_WRITES, Step.REPEATED_WRITE)
DATABASE_STEPS = (Step.LAGGING_STANDBY, Step.FAILOVER)
STEPS_THAT_NEED_BOTH_SERVERS = (
    *WRITE_STEPS,
    Step.ROLLING_RESTART,
    Step.WEB_SERVER_LOSS,
)
STAGES = (
    Stage("single", 1, (Step.ONE_SERVER, *WRITE_STEPS)),
    Stage(
        "horizontal-detect-20s",
        2,
        (Step.TWO_SERVERS, *WRITE_STEPS, Step.ROLLING_RESTART, Step.WEB_SERVER_LOSS),
    ),
    Stage(
        "replicated-detect-20s", 2, DATABASE_STEPS, check_faults.EXCUSED_WITH_STANDBYS
    ),
    Stage("horizontal-detect-20s", 2, (Step.SIMULTANEOUS_START,)),
)
STANDBYS_WITH_ONE_WEB_SERVER = "replicated-web-1-detect-20s"
"""The target for the database's faults if a second web server cannot run at all."""


class ApplicationCheck:
    """A check in progress. `results` is complete up to any interruption."""

    def __init__(
        self,
        workload: WorkloadFile,
        application: UserApplication,
        folder: RunFolder,
        terminal: Terminal,
        seed: int | None = None,
    ) -> None:
        self._workload = workload
        self._application = application
        self._folder = folder
        self._terminal = terminal
        smoke = load_scenario(
            find_scenario("smoke"), workload=workload.workload_profile
        )
        self._scenario = replace(
            smoke,
            seed=smoke.seed if seed is None else seed,
            customers=USERS,
            patience_ms=OPERATION_TIMEOUT_MS,
            retry=ClientRetryPolicy(1, REQUEST_TIMEOUT_MS, backoff_ms=0),
        )
        self.results: list[StepResult] = []
        self._reported_warnings: set[str] = set()
        """The warnings about the current target that a step already has."""
        self._used_folders: set[str] = set()

    async def run(self) -> None:
        """Run every stage. Raises WorkloadError if the `prepare` command fails."""
        blocker: Step | None = None
        for stage in STAGES:
            if blocker is Step.TWO_SERVERS and stage.steps == DATABASE_STEPS:
                stage = replace(
                    stage, target=STANDBYS_WITH_ONE_WEB_SERVER, web_servers=1
                )
            elif blocker is not None:
                self._skip(stage, stage.steps, blocker)
                continue
            first = StepResult(stage.steps[0], stage.web_servers)
            self.results.append(first)
            if await self._run_stage(stage, first):
                continue
            self._skip(stage, stage.steps[1:], first.step)
            if first.step in (Step.ONE_SERVER, Step.TWO_SERVERS):
                blocker = first.step

    async def _run_stage(self, stage: Stage, first: StepResult) -> bool:
        """Run a stage, and return whether its target was fit for the later steps. If
        the setup fails in a way that can be avoided, the stage starts again.
        """
        first.not_tested, first.is_undecided = "the check ended early", True
        while True:
            before = self._setup_precautions()
            if await self._run_target(stage, first):
                return True
            was_set_up = first.operation_count or first.is_undecided
            if was_set_up or not self._names(first.step):
                return False
            if self._setup_precautions() == before:
                return False

    def _setup_precautions(self) -> tuple[set[str], bool]:
        """Return the operations that the setup does not try, and whether it uses only
        the first web server.
        """
        fails_on_two = any(
            problem.kind is not ProblemKind.START and not problem.is_warning
            for problem in self._problems_of(Step.TWO_SERVERS)
        )
        return self._failing_in(Step.ONE_SERVER), fails_on_two

    async def _run_target(self, stage: Stage, first: StepResult) -> bool:
        spec = replace(parse_target(stage.target), application=self._application)
        folder = self._new_target_folder(spec.name)
        first.log_folder = str(folder.relative_to(self._folder.path))
        self._terminal.activity_prefix = f"{spec.name}: "
        launcher = Launcher(spec, folder, has_own_disks=True)
        self._reported_warnings.clear()
        try:
            await prepare_with_progress(launcher.prepare, self._terminal)
            self._terminal.show_status("starting")
            try:
                target = await launcher.start()
            except BenchError as error:
                self._record_setup_error(stage, first, error, None)
                return False
            load = LoadSession(
                target, self._scenario, folder, self._terminal, self._workload
            )
            async with load.connect_to_target(), load.recording_samples(0.0):
                broken = self._broken_invariants(Step.ONE_SERVER, Step.TWO_SERVERS)
                session = CheckSession(load, launcher, broken)
                try:
                    is_fit = await self._set_up(stage, session, first)
                    is_fit = is_fit and await self._run_steps(stage, session, first)
                finally:
                    session.generator.close()
        finally:
            self._terminal("stopping")
            await launcher.stop()
        self._add_new_warnings(first, restart_warnings(folder))
        return is_fit

    def _new_target_folder(self, target: str) -> Path:
        names = (target if n == 1 else f"{target}-start-{n}" for n in count(1))
        name = next(name for name in names if name not in self._used_folders)
        self._used_folders.add(name)
        return self._folder.target_folder(name)

    def _add_new_warnings(self, result: StepResult, warnings: Sequence[str]) -> None:
        result.problems += [
            Problem(ProblemKind.DEPLOYMENT, "", warning, is_warning=True)
            for warning in warnings
            if warning not in self._reported_warnings
        ]
        self._reported_warnings.update(warnings)

    async def _set_up(
        self, stage: Stage, session: CheckSession, first: StepResult
    ) -> bool:
        """Run the workload's setup, and return whether it has succeeded."""
        adapter = session.adapter
        left_out, uses_first_server = self._setup_precautions()
        adapter.operations = {
            name: definition
            for name, definition in adapter.operations.items()
            if name not in left_out
        }
        if uses_first_server:
            session.router.only_server = session.servers[0]
            failing = self._failing_in(Step.TWO_SERVERS)
            if failing and first.step is not Step.TWO_SERVERS:
                # These may fail on what any write has left on the other server.
                session.pinned = {*failing, *session.workload.write_operation_names}
        try:
            if first.step is Step.SIMULTANEOUS_START:
                self._terminal.show_status("starting both web servers together")
                await check_restarts.start_together(session, first)
                if first.has_failed:
                    first.not_tested, first.is_undecided = "", False
                    first.logged_errors = session.logged_errors()
                    return False
            setup = await adapter.setup(USERS, self._terminal)
        except StorageError:
            raise
        except BenchError as error:
            first.logged_errors += session.logged_errors()
            self._record_setup_error(stage, first, error, session)
            return False
        if first.step is Step.ONE_SERVER:
            notices = [*setup.notices, *adapter.audit_rules.findings]
            first.notes += [f"Note: {session.redact(notice)}." for notice in notices]
        return True

    async def _run_steps(
        self, stage: Stage, session: CheckSession, first: StepResult
    ) -> bool:
        await self._run_step(session, first)
        # Without an operation to blame, every later step would fail in the same way.
        is_blocked = first.step is not Step.LAGGING_STANDBY and any(
            not (problem.subject or problem.is_warning)
            and problem.kind is not ProblemKind.SETUP
            for problem in first.problems
        )
        if first.is_undecided or is_blocked or not self._names(Step.TWO_SERVERS):
            return False
        # Only the first step runs one operation at a time, which no race can disturb.
        session.broken_invariants |= self._broken_invariants(Step.CONCURRENT_WRITES)
        for step in stage.steps[1:]:
            result = StepResult(step, stage.web_servers, log_folder=first.log_folder)
            self.results.append(result)
            await self._run_step(session, result)
        return True

    async def _run_step(self, session: CheckSession, result: StepResult) -> None:
        self._terminal.show_status(result.step.replace("_", " "))
        earlier = [other for other in self.results if other is not result]
        names = self._names(result.step, result.web_servers)
        left_out = [n for n in session.workload.operation_names if n not in names]
        session.begin_step(names)
        logged_before = session.logged_errors()
        result.not_tested, result.is_undecided = "", False
        try:
            if names:
                await FUNCTION_BY_STEP[result.step](session, result, earlier)
        except StorageError:
            raise
        except BenchError as error:
            result.not_tested, result.is_undecided = session.redact(str(error)), True
        except BaseException:
            result.not_tested, result.is_undecided = "the check ended early", True
            raise
        # A step must not ask for a write that the workload has, but that was left out.
        lacks_writes = session.workload.write_operation_names and not session.writes
        if not result.is_undecided and (lacks_writes or not result.not_tested):
            result.not_tested = self._limitation(session, result, left_out)
        self._add_new_warnings(result, session.restart_warnings())
        result.operation_count = len(session.records)
        result.excused_errors = session.excused_errors()
        result.logged_errors += session.logged_errors() - logged_before
        if result.step is Step.TWO_SERVERS:
            # An operation's own failure says more than that of its first try.
            own = {
                p.subject for p in result.problems if p.kind is not ProblemKind.SETUP
            }
            result.problems = [
                problem
                for problem in result.problems
                if problem.kind is not ProblemKind.SETUP
                or problem.subject not in own - {""}
            ]
            await self._add_evidence_of_disks(session, result)

    def _limitation(
        self, session: CheckSession, result: StepResult, left_out: list[str]
    ) -> str:
        """Return what keeps a step without problems from passing, or ""."""
        limited = left_out or [name for name in session.names if name in session.pinned]
        if limited:
            noun = "operation" if len(limited) == 1 else "operations"
            names = f"the {noun} {join_with_and(limited)}"
            if not left_out:
                return (
                    f"nothing failed, but {names} had to stay on one web server; first "
                    "correct the failure on two"
                )
            reason = f"first correct {names}, which failed on another line"
            return (
                f"{reason}; the other operations passed" if session.records else reason
            )
        for step in (Step.ONE_SERVER, Step.TWO_SERVERS):
            broken = sorted(self._broken_invariants(step))
            if broken and result.step is not step:
                reason = PREREQUISITE_BY_STEP[step]
                names = join_with_and([f"'{name}'" for name in broken])
                return f"{reason}; nothing failed apart from {names}"
        if result.step in DATABASE_STEPS and result.web_servers == 1:
            reason = PREREQUISITE_BY_STEP[Step.TWO_SERVERS]
            return f"{reason}; nothing failed with one"
        return ""

    async def _add_evidence_of_disks(
        self, session: CheckSession, result: StepResult
    ) -> None:
        if (disks := session.launcher.disks) is None:
            return
        if disks.limitation:
            result.notes.append(f"Note: {disks.limitation}.")
        # After a restart, the files that every start writes would look like uploads.
        self._add_new_warnings(result, await asyncio.to_thread(disks.warnings))
        result.written_files = await asyncio.to_thread(disks.written_names)
        if result.written_files and not result.has_failed:
            result.notes.append(
                f"The servers wrote to their own disks, in {result.written_files}. If "
                "users need those files, add a @read that requests them."
            )

    def _record_setup_error(
        self,
        stage: Stage,
        result: StepResult,
        error: BenchError,
        session: CheckSession | None,
    ) -> None:
        """Blame the application for a failed start or setup, unless the machine or the
        topology may be the cause.
        """
        cause = error.__context__
        request = cause if isinstance(cause, RequestError) else None
        text = session.redact(str(error)) if session else str(error)
        if session and isinstance(cause, RequestError | AssertionError):
            text = text.replace(session.redact(str(cause)), session.mask(str(cause)))
        text = redact_urls_in_text(text)
        is_excused = isinstance(cause, TimeoutError) or (
            request is not None
            and classify_error(request.answer.error or "") in stage.excused_in_setup
        )
        if is_excused or not isinstance(error, WorkloadError | ServiceStartError):
            result.not_tested, result.is_undecided = text, True
            return
        result.not_tested, result.is_undecided = "", False
        if session is None or not isinstance(error, WorkloadError):
            is_first = result.step is Step.ONE_SERVER
            kind = ProblemKind.SETUP if is_first else ProblemKind.START
            result.problems.append(Problem(kind, "", text))
            return
        status = request.status if request else None
        requests = session.router.records_before(status, session.redact)
        result.problems.append(
            Problem(
                ProblemKind.SETUP,
                error.operation,
                text,
                status,
                requests=tuple(requests[-SETUP_REQUESTS_SHOWN:]),
            )
        )

    def _skip(self, stage: Stage, steps: Sequence[Step], cause: Step) -> None:
        self.results += [
            StepResult(step, stage.web_servers, not_tested=PREREQUISITE_BY_STEP[cause])
            for step in steps
        ]

    def _problems_of(self, step: Step) -> list[Problem]:
        results = (result for result in self.results if result.step is step)
        return [problem for result in results for problem in result.problems]

    def _failing_in(self, step: Step) -> set[str]:
        results = (result for result in self.results if result.step is step)
        return {name for result in results for name in result.failing_operations}

    def _names(self, step: Step, web_servers: int = 1) -> list[str]:
        """Return the operations that a step can say something new about."""
        failing = self._failing_in(Step.ONE_SERVER)
        if step is Step.FAILOVER:
            failing |= self._failing_in(Step.LAGGING_STANDBY)
        elif web_servers > 1 and step in STEPS_THAT_NEED_BOTH_SERVERS:
            failing |= self._failing_in(Step.TWO_SERVERS)
        names = self._scenario.workload.operation_names
        return [name for name in names if name not in failing]

    def _broken_invariants(self, *steps: Step) -> set[str]:
        """Return the invariants that have failed in these steps."""
        return {
            problem.subject
            for step in steps
            for problem in self._problems_of(step)
            if problem.kind is ProblemKind.INVARIANT
        }
