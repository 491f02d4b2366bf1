"""Runs the check of whether an application is safe on several servers.

An operation that has failed must not hide the others, nor fail every later line for the
same reason. Later steps therefore leave it out, or keep it and all writes on the first
web server.
"""

from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace
from itertools import count
from pathlib import Path

from chandlery.bench.check.judging import (
    ENDED_EARLY,
    Outcome,
    Problem,
    ProblemKind,
    StepResult,
    classify_error,
    failure,
    undecided,
)
from chandlery.bench.check.lines import Step
from chandlery.bench.check.session import USERS, CheckSession, Subject
from chandlery.bench.check.stages import COMPANIONS, STAGES, WRITE_STEPS, Stage
from chandlery.bench.clients.interface import RequestError
from chandlery.bench.errors import BenchError, StorageError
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
from chandlery.bench.targets.working_copy import standing_in
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.bench.workload.scenario import ClientRetryPolicy
from chandlery.common.redaction import redact_urls_in_text
from chandlery.common.service_variables import expand_variables

REQUEST_TIMEOUT_MS = 30_000
OPERATION_TIMEOUT_MS = 120_000
SETUP_REQUESTS_SHOWN = 4
PREREQUISITE_BY_STEP = {
    Step.ONE_SERVER: "the application must first work on one server",
    Step.TWO_SERVERS: "the application must first work on two web servers",
    Step.LAGGING_STANDBY: "the application must first work with standbys",
}
DATABASE_STEPS = (Step.LAGGING_STANDBY, Step.FAILOVER)
STEPS_THAT_NEED_BOTH_SERVERS = (
    *WRITE_STEPS,
    Step.ROLLING_RESTART,
    Step.WEB_SERVER_LOSS,
    Step.BACKGROUND_WORK,
    Step.UPGRADE,
)
STANDBYS_WITH_ONE_WEB_SERVER = "replicated-web-1-detect-20s"
"""The target for the database's faults if a second web server cannot run at all."""


class ApplicationCheck:
    """A check in progress."""

    def __init__(
        self,
        subject: Subject,
        folder: RunFolder,
        terminal: Terminal,
        seed: int | None = None,
    ) -> None:
        self._subject = subject
        self._folder = folder
        self._terminal = terminal
        smoke = load_scenario(
            find_scenario("smoke"), workload=subject.workload.workload_profile
        )
        self._scenario = replace(
            smoke,
            seed=smoke.seed if seed is None else seed,
            customers=USERS,
            patience_ms=OPERATION_TIMEOUT_MS,
            retry=ClientRetryPolicy(1, REQUEST_TIMEOUT_MS, backoff_ms=0),
        )
        self._results: list[StepResult] = []
        """One for each step of each stage, in their order."""
        self._reported_warnings: set[str] = set()
        """The warnings about the current target that a step already has."""
        self._used_folders: set[str] = set()

    @property
    def results(self) -> list[StepResult]:
        """The results so far. After an interruption, the other steps are undecided."""
        planned = [(step, s.web_servers) for s in STAGES for step in s.steps]
        missing = planned[len(self._results) :]
        return self._results + [StepResult(*one, ENDED_EARLY) for one in missing]

    async def run(self) -> None:
        """Run every stage. Raises WorkloadError if the `prepare` command fails."""
        subject, run = self._subject, self._folder.path
        with ExitStack() as stack:
            new = stack.enter_context(standing_in(subject.application, run))
            old = subject.previous_version
            if old is not None and old.folder == new.folder:
                old = replace(old, stand_in=new.stand_in)  # They are prepared once.
            elif old is not None:
                old = stack.enter_context(standing_in(old, run))
            self._subject = replace(subject, application=new, previous_version=old)
            await self._run_stages()

    async def _run_stages(self) -> None:
        blocker: Step | None = None
        for stage in STAGES:
            first, *others = stage.steps
            if reason := stage.why_inapplicable(self._subject, self._results):
                self._skip(stage, [first, *others], Outcome(inapplicable=reason))
                continue
            if blocker is Step.TWO_SERVERS and Step.FAILOVER in stage.steps:
                stage = replace(
                    stage, target=STANDBYS_WITH_ONE_WEB_SERVER, web_servers=1
                )
            elif blocker is not None:
                self._skip(stage, [first, *others], _blocked_by(blocker))
                continue
            if await self._run_stage(stage):
                continue
            self._skip(stage, others, _blocked_by(first))
            if first in (Step.ONE_SERVER, Step.TWO_SERVERS):
                blocker = first

    async def _run_stage(self, stage: Stage) -> bool:
        """Run a stage, and return whether its target was fit for the later steps. If
        the setup fails in a way that can be avoided, the stage starts again.
        """
        position = len(self._results)
        while True:
            before = self._setup_precautions()
            if await self._run_target(stage, position):
                return True
            first = self._results[position]
            was_set_up = first.operation_count or first.outcome.is_undecided
            if was_set_up or not self._names(first.step):
                return False
            if self._setup_precautions() == before:
                return False

    def _record(self, position: int, result: StepResult) -> None:
        """Store a step's result, together with that of its earlier parts or tries."""
        for earlier in self._results[position : position + 1]:
            result = replace(
                result,
                outcome=_without_first_tries(earlier.outcome + result.outcome),
                logged_errors=earlier.logged_errors + result.logged_errors,
            )
        self._results[position : position + 1] = [result]

    def _setup_precautions(self) -> tuple[set[str], bool]:
        """Return the operations that the setup does not try, and whether it uses only
        the first web server.
        """
        fails_on_two = any(
            problem.kind is not ProblemKind.START and not problem.is_warning
            for problem in self._problems_of(Step.TWO_SERVERS)
        )
        return self._failing_in(Step.ONE_SERVER), fails_on_two

    async def _run_target(self, stage: Stage, position: int) -> bool:
        """Start a stage's target and run its steps, whose results begin at `position`.
        Return whether the target was fit for all of them.
        """
        spec = parse_target(stage.target)
        folder = self._new_target_folder(spec.name)
        logs = str(folder.relative_to(self._folder.path))
        first = StepResult(
            next(iter(stage.steps)), stage.web_servers, Outcome(), log_folder=logs
        )
        self._terminal.activity_prefix = f"{spec.name}: "
        self._reported_warnings.clear()
        subject = self._subject
        application = subject.application
        if Step.UPGRADE in stage.steps:
            application = subject.previous_version or application
        async with AsyncExitStack() as stack:
            companions = [
                await stack.enter_async_context(start(subject, folder))
                for start in COMPANIONS
            ]
            added = {k: v for one in companions for k, v in one.variables.items()}
            env = _with_variables(added, application.env)
            spec = replace(spec, application=replace(application, env=env))
            launcher = Launcher(spec, folder, has_own_disks=True)
            stack.push_async_callback(launcher.stop)
            stack.callback(self._terminal, "stopping")
            await prepare_with_progress(launcher.prepare, self._terminal)
            self._terminal.show_status("starting")
            try:
                target = await launcher.start()
            except BenchError as error:
                outcome = _judge_setup_error(stage, error, None)
                self._record(position, replace(first, outcome=outcome))
                return False
            load = LoadSession(
                target, self._scenario, folder, self._terminal, subject.workload
            )
            await stack.enter_async_context(load.connect_to_target())
            await stack.enter_async_context(load.recording_samples(0.0))
            broken = self._broken_invariants(Step.ONE_SERVER, Step.TWO_SERVERS)
            session = CheckSession(load, launcher, subject, companions, broken)
            stack.callback(session.generator.close)
            outcome, is_fit = await self._set_up(stage, session, first.step)
            if is_fit:
                first = replace(first, outcome=outcome)
                is_fit = await self._run_steps(stage, session, first, position)
            else:
                errors = session.logged_errors()
                first = replace(first, outcome=outcome, logged_errors=errors)
                self._record(position, first)
        first = self._results[position]
        outcome = first.outcome + self._new_warnings(restart_warnings(folder))
        self._results[position] = replace(first, outcome=outcome)
        return is_fit

    def _new_target_folder(self, target: str) -> Path:
        names = (target if n == 1 else f"{target}-start-{n}" for n in count(1))
        name = next(name for name in names if name not in self._used_folders)
        self._used_folders.add(name)
        return self._folder.target_folder(name)

    def _new_warnings(self, warnings: Sequence[str]) -> Outcome:
        problems = [
            Problem(ProblemKind.DEPLOYMENT, "", warning, is_warning=True)
            for warning in warnings
            if warning not in self._reported_warnings
        ]
        self._reported_warnings.update(warnings)
        return Outcome(problems=problems)

    async def _set_up(
        self, stage: Stage, session: CheckSession, step: Step
    ) -> tuple[Outcome, bool]:
        """Run the workload's setup. Return what it showed, and whether it succeeded."""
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
            if failing and step is not Step.TWO_SERVERS:
                # These may fail on what any write has left on the other server.
                session.pinned = {*failing, *session.workload.write_operation_names}
        session.have_servers_differed = uses_first_server
        outcome = Outcome()
        try:
            if stage.before_setup is not None:
                self._terminal.show_status(step.replace("_", " "))
                outcome = await stage.before_setup(session, self._results)
                if outcome.has_failed:
                    return outcome, False
            # That step compares the responses to writes, for which it has spare users.
            count = 2 * USERS if step is Step.TWO_SERVERS else USERS
            count *= len(adapter.roles) or 1
            setup = await adapter.setup(count, self._terminal)
        except StorageError:
            raise
        except BenchError as error:
            return outcome + _judge_setup_error(stage, error, session), False
        if step is Step.ONE_SERVER:
            notices = [*setup.notices, *adapter.audit_rules.findings]
            outcome += Outcome(notes=[f"Note: {session.redact(n)}." for n in notices])
        return outcome, True

    async def _run_steps(
        self, stage: Stage, session: CheckSession, setup: StepResult, position: int
    ) -> bool:
        result = await self._run_step(stage, session, setup)
        self._record(position, result)
        outcome = result.outcome
        # Without an operation to blame, every later step would fail in the same way.
        is_blocked = setup.step is not Step.LAGGING_STANDBY and any(
            not (problem.subject or problem.is_warning) for problem in outcome.problems
        )
        if outcome.is_undecided or is_blocked or not self._names(Step.TWO_SERVERS):
            return False
        if setup.step is Step.TWO_SERVERS and outcome.has_failed:
            session.have_servers_differed = True
        # Only the first step runs one operation at a time, which no race can disturb.
        session.broken_invariants |= self._broken_invariants(Step.CONCURRENT_WRITES)
        for step in list(stage.steps)[1:]:
            blank = replace(setup, step=step, outcome=Outcome())
            self._results.append(await self._run_step(stage, session, blank))
        for step, function in stage.continued.items():
            blank = replace(setup, step=step, outcome=Outcome())
            part = replace(stage, steps={step: function})
            index = position + list(stage.steps).index(step)
            self._record(index, await self._run_step(part, session, blank))
        return True

    async def _run_step(
        self, stage: Stage, session: CheckSession, begun: StepResult
    ) -> StepResult:
        """Run a step, and return `begun` with what the step has added."""
        step, outcome = begun.step, begun.outcome
        self._terminal.show_status(step.replace("_", " "))
        names = self._names(step, stage.web_servers)
        left_out = [n for n in session.workload.operation_names if n not in names]
        session.begin_step(names)
        logged_before = session.logged_errors()
        try:
            if names:
                outcome += await stage.steps[step](session, self._results)
        except StorageError:
            raise
        except BenchError as error:
            outcome += undecided(session.redact(str(error)))
        # A step must not ask for a write that the workload has, but that was left out.
        lacks_writes = session.workload.write_operation_names and not session.writes
        if not outcome.is_undecided and (lacks_writes or not outcome.not_tested):
            reason = self._limitation(session, begun, left_out)
            outcome = replace(outcome, not_tested=reason)
        return replace(
            begun,
            outcome=outcome + self._new_warnings(session.restart_warnings()),
            operation_count=len(session.records),
            excused_errors=session.excused_errors(),
            stock=session.stock,
            logged_errors=session.logged_errors() - logged_before,
        )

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
        if idle := session.idle_operations:
            return (
                f"{join_with_and(idle)} found nothing to do; let the setup or the "
                "operation itself create what it needs"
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

    def _skip(self, stage: Stage, steps: Sequence[Step], outcome: Outcome) -> None:
        self._results += [StepResult(s, stage.web_servers, outcome) for s in steps]

    def _problems_of(self, step: Step) -> list[Problem]:
        results = (result for result in self._results if result.step is step)
        return [problem for result in results for problem in result.outcome.problems]

    def _failing_in(self, step: Step) -> set[str]:
        results = (result for result in self._results if result.step is step)
        return {name for one in results for name in one.outcome.failing_operations}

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


def _with_variables(added: dict[str, str], env: Mapping[str, str]) -> dict[str, str]:
    """Put variables before a workload's, which may redefine them in their terms."""
    return added | {
        name: expand_variables(value, added) if name in added else value
        for name, value in env.items()
    }


def _blocked_by(step: Step) -> Outcome:
    default = f"the application must first pass the line '{step.heading}'"
    return Outcome(not_tested=PREREQUISITE_BY_STEP.get(step, default))


def _without_first_tries(outcome: Outcome) -> Outcome:
    """Drop an operation's failure in the setup if a later one says more."""
    own = {p.subject for p in outcome.problems if p.kind is not ProblemKind.SETUP}
    problems = [
        problem
        for problem in outcome.problems
        if problem.kind is not ProblemKind.SETUP or problem.subject not in own - {""}
    ]
    return replace(outcome, problems=problems)


def _judge_setup_error(
    stage: Stage, error: BenchError, session: CheckSession | None
) -> Outcome:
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
        return undecided(text)
    if Step.UPGRADE in stage.steps:  # It may lack what the new version has added.
        return Outcome(not_tested=f"the old version must first work: {text}")
    if session is None or not isinstance(error, WorkloadError):
        is_first = Step.ONE_SERVER in stage.steps
        return failure(ProblemKind.SETUP if is_first else ProblemKind.START, text)
    status = request.status if request else None
    records = session.router.records_before(status, session.redact)
    shown = tuple(records[-SETUP_REQUESTS_SHOWN:])
    problem = Problem(ProblemKind.SETUP, error.operation, text, status, requests=shown)
    return Outcome(problems=[problem])
