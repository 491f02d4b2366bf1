"""Runs the check of whether an application is safe on several servers.

The check starts three targets. The second and third each differ from the first in one
respect, a second web server or standbys, so a new failure has one possible cause. Their
health checks are patient, because a busy machine must not look like a failure.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from chandlery.bench.analysis.checklist import (
    ErrorKind,
    Problem,
    ProblemKind,
    Step,
    StepResult,
    classify_error,
)
from chandlery.bench.clients.interface import RequestError
from chandlery.bench.errors import BenchError, StorageError
from chandlery.bench.harness.loading import WorkloadFile
from chandlery.bench.harness.mistakes import WorkloadError
from chandlery.bench.harness.repeats import WriteRepeater
from chandlery.bench.progress import Terminal
from chandlery.bench.results.folder import RunFolder
from chandlery.bench.running.check_session import CheckSession
from chandlery.bench.running.check_steps import (
    EXCUSED_WITH_STANDBYS,
    EXCUSED_WITHOUT_FAULT,
    FUNCTION_BY_STEP,
)
from chandlery.bench.running.preparing import prepare_with_progress
from chandlery.bench.running.session import LoadSession
from chandlery.bench.targets.launch import Launcher
from chandlery.bench.targets.processes import ServiceStartError
from chandlery.bench.targets.spec import parse_target
from chandlery.bench.workload.profile import UserApplication
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.bench.workload.scenario import ClientRetryPolicy
from chandlery.common.redaction import redact_urls_in_text

USERS = 8
REQUEST_TIMEOUT_MS = 30_000
OPERATION_TIMEOUT_MS = 120_000


@dataclass(frozen=True, slots=True)
class Stage:
    """A target and its steps. A failure to set it up belongs to the first step."""

    target: str
    web_servers: int
    steps: tuple[Step, ...]
    excused_in_setup: Sequence[ErrorKind] = EXCUSED_WITHOUT_FAULT


WRITE_STEPS = (Step.CONCURRENT_WRITES, Step.REPEATED_WRITE)
STAGES = (
    Stage("single", 1, (Step.ONE_SERVER, *WRITE_STEPS)),
    Stage(
        "horizontal-detect-20s",
        2,
        (Step.TWO_SERVERS, *WRITE_STEPS, Step.WEB_SERVER_LOSS),
    ),
    Stage(
        "replicated-web-1-detect-20s",
        1,
        (Step.LAGGING_STANDBY, Step.FAILOVER),
        EXCUSED_WITH_STANDBYS,
    ),
)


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

    async def run(self) -> None:
        """Run every stage. Raises WorkloadError if the `prepare` command fails."""
        first, *others = STAGES
        await self._run_stage(first)
        one_server = self.results[0]
        for stage in others:
            if one_server.has_failed or one_server.is_undecided:
                self._skip(stage, stage.steps, one_server)
            else:
                await self._run_stage(stage)

    async def _run_stage(self, stage: Stage) -> None:
        spec = replace(parse_target(stage.target), application=self._application)
        folder = self._folder.target_folder(spec.name)
        first = StepResult(stage.steps[0], stage.web_servers)
        self._terminal.activity_prefix = f"{spec.name}: "
        launcher = Launcher(spec, folder)
        self._reported_warnings.clear()
        try:
            await prepare_with_progress(launcher.prepare, self._terminal)
            self._terminal.show_status("starting")
            try:
                target = await launcher.start()
            except BenchError as error:
                self._record_setup_error(stage, first, error, str(error))
                return
            load = LoadSession(
                target, self._scenario, folder, self._terminal, self._workload
            )
            async with load.connect_to_target(), load.recording_samples(0.0):
                session = CheckSession(load, self._invariants_broken_by_concurrency())
                try:
                    await self._set_up_and_run_steps(stage, session, first)
                finally:
                    session.generator.close()
        finally:
            self._terminal("stopping")
            await launcher.stop()
        self._add_new_warnings(first, launcher.warnings)

    def _add_new_warnings(self, result: StepResult, warnings: Sequence[str]) -> None:
        result.problems += [
            Problem(ProblemKind.DEPLOYMENT, "", warning, is_warning=True)
            for warning in warnings
            if warning not in self._reported_warnings
        ]
        self._reported_warnings.update(warnings)

    async def _set_up_and_run_steps(
        self, stage: Stage, session: CheckSession, first: StepResult
    ) -> None:
        adapter = session.adapter
        adapter.repeater = WriteRepeater()
        try:
            setup = await adapter.setup(USERS, self._terminal)
        except BenchError as error:
            first.logged_errors = session.logged_errors()
            self._record_setup_error(stage, first, error, session.redact(str(error)))
            return
        if first.step is Step.ONE_SERVER:
            notices = [*setup.notices, *adapter.audit_rules.findings]
            first.notes += [f"Note: {session.redact(notice)}." for notice in notices]
        await self._run_step(session, first)
        others = stage.steps[1:]
        # A lag ends with its step, but the other first steps change nothing.
        is_usable = not first.has_failed or first.step is Step.LAGGING_STANDBY
        if first.is_undecided or not is_usable:
            self._skip(stage, others, first)
            return
        for step in others:
            await self._run_step(session, StepResult(step, stage.web_servers))

    async def _run_step(self, session: CheckSession, result: StepResult) -> None:
        self._terminal.show_status(result.step.replace("_", " "))
        session.records.clear()
        logged_before = session.logged_errors()
        try:
            await FUNCTION_BY_STEP[result.step](session, result, self.results)
        except StorageError:
            raise
        except BenchError as error:
            result.not_tested, result.is_undecided = session.redact(str(error)), True
        self._add_new_warnings(result, session.restart_warnings())
        result.operation_count = len(session.records)
        result.logged_errors = session.logged_errors() - logged_before
        self.results.append(result)

    def _record_setup_error(
        self, stage: Stage, result: StepResult, error: BenchError, text: str
    ) -> None:
        """Blame the application for a failed start or setup, unless the machine or the
        topology may be the cause.
        """
        text = redact_urls_in_text(text)
        cause = error.__context__
        request = cause if isinstance(cause, RequestError) else None
        is_excused = isinstance(cause, TimeoutError) or (
            request is not None
            and classify_error(request.answer.error or "") in stage.excused_in_setup
        )
        if isinstance(error, WorkloadError | ServiceStartError) and not is_excused:
            status = request.status if request else None
            result.problems.append(Problem(ProblemKind.SETUP, "", text, status))
        else:
            result.not_tested, result.is_undecided = text, True
        self.results.append(result)
        self._skip(stage, stage.steps[1:], result)

    def _skip(self, stage: Stage, steps: Sequence[Step], cause: StepResult) -> None:
        reason = {
            Step.ONE_SERVER: "the application must first work on one server",
            Step.TWO_SERVERS: "the application must first work on two web servers",
            Step.LAGGING_STANDBY: "the application must first work with standbys",
        }[cause.step]
        self.results += [
            StepResult(step, stage.web_servers, not_tested=reason) for step in steps
        ]

    def _invariants_broken_by_concurrency(self) -> list[str]:
        """Return the invariants that would break again under the load of any fault."""
        return [
            problem.subject
            for result in self.results
            for problem in result.problems
            if result.step is Step.CONCURRENT_WRITES
            and problem.kind is ProblemKind.INVARIANT
        ]
