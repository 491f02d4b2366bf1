"""The steps of the check that test background work.

They count the application's effects while it is idle, and after a fixed set of writes:
with one web server, with two, and after the failover. A count also changes when work
runs out, so a difference is a problem only if it disappears together with its cause.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from time import time

import aiohttp

from chandlery.bench.check.effects import Effect, EffectRecorder, recording_effects
from chandlery.bench.check.judging import (
    Outcome,
    ProblemKind,
    StepResult,
    error_of,
    failure,
    http_status_of,
)
from chandlery.bench.check.lines import Step
from chandlery.bench.check.restarts import start_server, tell_supervisor
from chandlery.bench.check.session import CheckSession, background
from chandlery.bench.errors import BenchError
from chandlery.bench.harness.service import ServiceWorkload
from chandlery.bench.harness.settings import read_declarations
from chandlery.bench.targets.sinks import MAIL, WEBHOOK, Sinks

JOB_DELAY_S_MAX = 6.0
"""Seconds within which the job of a write is expected to begin."""
TICKS_MIN = 4
DOUBLED_RATIO = 1.5
"""Over four periods, one job's count varies by less, and that of two exceeds this."""
RUNS_PER_WRITE = 8
QUIET_S = 2.0
"""Seconds without an effect, after which the queued jobs count as done."""
OVERLAP_S = 1.0
"""Seconds for which a job is held, so that another worker can take it too."""
PAUSE_S = 0.2


@dataclass(frozen=True, slots=True)
class _Activity:
    window_s: float
    idle: Counter[str]
    """The runs of each periodic kind of effect in the idle window."""
    caused: Counter[str]
    """The messages, and the effects of jobs, that the writes have caused."""


class _Observer:
    def __init__(self, session: CheckSession, recorder: EffectRecorder) -> None:
        self.session, self.recorder = session, recorder
        declared = read_declarations(type(session.adapter.workload)).values
        self.timeout_s = declared.get("job_timeout_s", ServiceWorkload.job_timeout_s)
        self.ignored_tables = set(declared.get("per_server_tables", ()))
        self.deferred: dict[str, None] = {}
        """The kinds of effect that came after their write, in order of appearance."""

    def since(self, start_s: float, left_out: Collection[str] = ()) -> list[Effect]:
        return [
            one
            for one in self.recorder.effects
            if one.at_s >= start_s and one.kind not in left_out
            if one.table not in self.ignored_tables
        ]

    async def wait(self, is_over: Callable[[], object]) -> bool:
        deadline_s = time() + self.timeout_s
        while not is_over() and time() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(PAUSE_S)
        return bool(is_over())

    async def drain(self) -> bool:
        """Wait until the application stops working off old rows. Return if it has."""
        start_s = time()

        def is_drained() -> bool:
            first = {(e.table, e.row): e for e in reversed(self.since(start_s))}
            times = [e.at_s for e in first.values() if e.kind[:6] != "INSERT"]
            return time() - max([start_s, *times]) > QUIET_S

        return await self.wait(is_drained)

    async def ignore_health_checks(self) -> None:
        """Ignore the tables that a health check writes, as each server gets its own."""
        session, start_s = self.session, time()
        url = session.load_session.descriptor.endpoints[0].url.rstrip("/")
        url += session.subject.application.health_path
        try:
            for _ in range(RUNS_PER_WRITE):
                async with aiohttp.request("GET", url, allow_redirects=False):
                    pass
        except aiohttp.ClientError as error:
            raise BenchError(f"the health check failed: {error}") from None
        await asyncio.sleep(PAUSE_S)
        writes = {(e.table, e.transaction) for e in self.since(start_s) if e.table}
        counts = Counter(table for table, _ in writes)
        self.ignored_tables |= {t for t, n in counts.items() if n >= RUNS_PER_WRITE}

    async def watch_idle(self) -> tuple[float, Counter[str], dict[str, float]]:
        """Watch for at least the timeout, and until each effect has recurred or ended.

        Return the seconds in which the recurring effects can be counted, their runs in
        that time, and the second at which each of the other effects last came.
        """
        start_s = time()
        ticks: dict[str, set[int]] = defaultdict(set)
        while True:
            now_s = time() - start_s
            for effect in self.since(start_s):
                ticks[effect.kind].add(int(effect.at_s - start_s))
            rare = {
                k: max(one) + 1.0 for k, one in ticks.items() if len(one) < TICKS_MIN
            }
            ends_s = [sorted(ticks[k])[TICKS_MIN - 1] + 2 for k in ticks.keys() - rare]
            window_s = max([JOB_DELAY_S_MAX, *ends_s])
            if now_s > max(window_s, max(rare.values(), default=0) + self.timeout_s):
                break
            await asyncio.sleep(PAUSE_S)
        effects = [e for e in self.since(start_s, rare) if e.at_s < start_s + window_s]
        return window_s, _count_runs(effects), rare

    async def count_idle(self, window_s: float, kinds: Collection[str]) -> Counter[str]:
        start_s = time()
        await asyncio.sleep(window_s if kinds else 0)
        return _count_runs([one for one in self.since(start_s) if one.kind in kinds])

    async def write(self, runs: int) -> list[tuple[float, float]]:
        """Run each write. Return when each began and ended."""
        periods = []
        for name in self.session.writes:
            start_s = time()
            for user in range(runs):
                while error := error_of(await self.session.perform(name, user)):
                    if (
                        http_status_of(error) != 429
                        or time() > start_s + self.timeout_s
                    ):
                        raise BenchError(f"{name} failed, so its effects are unknown")
                    await asyncio.sleep(PAUSE_S)
            periods.append((start_s, time()))
            await asyncio.sleep(PAUSE_S)
        return periods

    async def count_caused(self, periodic: Collection[str], held: str) -> Counter[str]:
        """Run the writes, and count their effects. `held` is delayed for a moment."""
        start_s = time()
        async with self.recorder.slowed():
            await self.recorder.hold(held)
            async with background(self.write(RUNS_PER_WRITE)) as writes:
                if held and await self.recorder.wait_until_holding(JOB_DELAY_S_MAX):
                    await asyncio.sleep(OVERLAP_S)
                await self.recorder.release()
        end_s = time()

        def is_quiet() -> bool:
            times = [effect.at_s for effect in self.since(end_s, periodic)]
            return time() - max([end_s, *times]) > (
                QUIET_S if times else JOB_DELAY_S_MAX
            )

        if not await self.wait(is_quiet):
            raise BenchError("the jobs did not end in time; raise `job_timeout_s`")
        effects = self.since(start_s, periodic)
        for effect in effects:
            if not any(start <= effect.at_s <= end for start, end in writes.result()):
                self.deferred[effect.kind] = None
        kinds = {*self.deferred, MAIL, WEBHOOK}
        return Counter(effect.kind for effect in effects if effect.kind in kinds)

    async def measure_like(self, first: _Activity, held: str = "") -> _Activity:
        idle = await self.count_idle(first.window_s, first.idle)
        caused = first.caused and await self.count_caused(first.idle, held)
        return _Activity(first.window_s, idle, caused)

    async def find_missing(self, baseline: _Activity) -> Counter[str]:
        """Run the writes, and return the effects that do not come in time."""
        start_s = time()
        await self.write(RUNS_PER_WRITE if baseline.caused else 0)
        return await self.await_effects(
            start_s, baseline.caused + Counter(set(baseline.idle))
        )

    async def await_effects(self, start_s: float, wanted: Counter[str]) -> Counter[str]:
        def missing() -> Counter[str]:
            return wanted - Counter(effect.kind for effect in self.since(start_s))

        await self.wait(lambda: not missing())
        return missing()


def _count_runs(effects: Sequence[Effect]) -> Counter[str]:
    """Count the transactions of each kind. Changes to existing rows are counted per
    row, because each server may keep a row of its own up to date.
    """
    runs = defaultdict(set)
    for one in effects:
        row = None if one.kind.startswith("INSERT") else one.row
        runs[one.kind, row].add(one.transaction or one.at_s)
    counts = Counter[str]()
    for (kind, _), transactions in runs.items():
        counts[kind] = max(counts[kind], len(transactions))
    return counts


def _is_countable(kind: str) -> bool:
    """Return whether an effect is a job's result, and not its queue's bookkeeping."""
    return kind in (MAIL, WEBHOOK) or kind.startswith("INSERT")


def _doubled(normal: Counter[str], suspect: Counter[str]) -> set[str]:
    return {kind for kind, n in normal.items() if suspect[kind] >= DOUBLED_RATIO * n}


@asynccontextmanager
async def _observing(session: CheckSession) -> AsyncIterator[_Observer]:
    async with recording_effects(session.folder, session.companion(Sinks)) as recorder:
        yield _Observer(session, recorder)


@asynccontextmanager
async def _one_server(session: CheckSession) -> AsyncIterator[None]:
    session.router.only_server, second = session.servers
    await tell_supervisor(session, "stop", second)
    try:
        yield
    finally:
        await _restart(session, [second])
        session.router.only_server = None


async def _restart(session: CheckSession, servers: Sequence[str]) -> None:
    for server in servers:
        for problem in (await start_server(session, server)).problems:
            raise BenchError(problem.evidence)


async def compare_one_with_two(
    session: CheckSession, earlier: Sequence[StepResult]
) -> Outcome:
    """Find work that is doubled on two servers, or lost when its worker is killed."""
    if len(session.servers) < 2:
        return Outcome(not_tested="the application must first work on two web servers")
    async with _observing(session) as observer:
        await observer.ignore_health_checks()
        if not await observer.drain():
            reason = "the earlier jobs did not end in time; raise `job_timeout_s`"
            return Outcome(not_tested=reason)
        async with _one_server(session):
            window_s, idle, rare = await observer.watch_idle()
            caused = await observer.count_caused(idle, "")
        regular = Counter({k: n for k, n in caused.items() if n >= RUNS_PER_WRITE})
        uncounted = _judge_rare_effects(rare, caused, observer.timeout_s)
        if not (idle or regular):
            reason = f"no write starts a job, and none ran in {observer.timeout_s:g} s"
            if uncounted.not_tested:
                return uncounted
            if session.subject.application.worker:
                return Outcome(not_tested=f"{reason}; give the worker a job")
            return Outcome(inapplicable=reason)
        job = max(
            (kind for kind in reversed(observer.deferred) if kind in regular),
            key=lambda kind: (kind in (MAIL, WEBHOOK), _is_countable(kind)),
            default="",
        )
        one = _Activity(window_s, idle, regular)
        two = await observer.measure_like(one, job)
        if (outcome := _compare(one, two, one)).problems:
            async with _one_server(session):
                await observer.await_effects(time(), Counter(set(two.idle)))
                # The delay alone may make a job handle several writes at once.
                outcome = _compare(one, two, await observer.measure_like(one, job))
        minimum = Counter[str]()
        for kind, count in (regular & two.caused).items():
            is_exact = _is_countable(kind) and regular[kind] == two.caused[kind]
            minimum[kind] = count if is_exact else 1
        if job and session.subject.application.worker:
            count = max(1, minimum[job] // RUNS_PER_WRITE)
            outcome += await _kill_worker(observer, job, count)
        elif session.subject.application.worker:
            outcome += Outcome(notes=["No write starts a job, so none was killed."])
    highest = Counter({kind: max(n, idle[kind]) for kind, n in two.idle.items()})
    return outcome + uncounted + Outcome(data=_Activity(window_s, highest, minimum))


def _judge_rare_effects(
    last_s_by_kind: Mapping[str, float], caused: Collection[str], timeout_s: float
) -> Outcome:
    """Whatever an idle application does is background work, even if it cannot be
    counted. Only the late job of an earlier write is known from `caused`.
    """
    kinds = [
        f"`{kind}`"
        for kind, last_s in last_s_by_kind.items()
        if kind not in caused or last_s > JOB_DELAY_S_MAX
    ]
    reason = (
        f"{', '.join(kinds)} came while the application was idle, but too rarely to be "
        f"counted; run that job every {timeout_s:g} s or less, or raise `job_timeout_s`"
    )
    return Outcome(not_tested=reason if kinds else "")


def _compare(one: _Activity, two: _Activity, again: _Activity) -> Outcome:
    """Judge two servers by what one did before and `again` afterwards."""
    outcome = Outcome()
    for kind in sorted(_doubled(one.idle, two.idle) & _doubled(again.idle, two.idle)):
        outcome += failure(
            ProblemKind.DUPLICATED,
            f"a job runs once per server: `{kind}` came {one.idle[kind]} times in "
            f"{one.window_s:.0f} idle seconds with one, and {two.idle[kind]} with two",
        ) + Outcome(notes=["List intended cases in `per_server_tables`."])
    for kind, count in one.caused.items():
        is_exact = count % RUNS_PER_WRITE == 0 and count == again.caused[kind]
        if is_exact and _is_countable(kind) and two.caused[kind] != count:
            outcome += failure(
                ProblemKind.DUPLICATED
                if two.caused[kind] > count
                else ProblemKind.LOST,
                f"the same writes caused `{kind}` {count} times with one server, and "
                f"{two.caused[kind]} with two",
            )
    return outcome


async def _kill_worker(observer: _Observer, job: str, count: int) -> Outcome:
    """Kill the workers while one is about to cause the effect `job`."""
    session, recorder, start_s = observer.session, observer.recorder, time()
    await recorder.hold(job)
    async with background(observer.write(1)) as writes:
        is_held = await recorder.wait_until_holding(observer.timeout_s)
        await asyncio.wait([writes], timeout=JOB_DELAY_S_MAX)
        if not (is_held and writes.done()):
            await recorder.release()
            return Outcome(not_tested=f"no worker could be stopped before `{job}`")
    for server in session.servers:
        await tell_supervisor(session, "kill", server, restart_after_s=-1)
    await recorder.release(discards=True)
    await _restart(session, session.servers)
    outcome = Outcome(notes=[f"The workers were killed just before `{job}`."])
    if await observer.await_effects(start_s, Counter({job: count})):
        outcome += failure(
            ProblemKind.LOST,
            f"a job was lost with its worker: `{job}` had not come "
            f"{observer.timeout_s:g} s after the restart",
        ) + Outcome(notes=["If the job is retried later, raise `job_timeout_s`."])
    return outcome + await session.audit()


async def compare_after_failover(
    session: CheckSession, earlier: Sequence[StepResult]
) -> Outcome:
    """Find work that has stopped or doubled, and that a restart sets right."""
    outcomes = {result.step: result.outcome for result in earlier}
    baseline, failover = outcomes[Step.BACKGROUND_WORK].data, outcomes[Step.FAILOVER]
    if not isinstance(baseline, _Activity):
        return Outcome()
    if failover.failing_operations or not failover.situation:
        return Outcome(not_tested="the application must first work after a failover")
    async with _observing(session) as observer:
        # A backlog from the outage would look like a job that runs twice.
        periodic = baseline.idle if baseline.idle and await observer.drain() else ()
        idle = await observer.count_idle(baseline.window_s, periodic)
        doubled = _doubled(baseline.idle, idle)
        stopped = set(await observer.find_missing(baseline))
        if stopped or doubled:
            # What still differs after a restart has another cause than the failover.
            idle = await observer.count_idle(baseline.window_s, doubled)
            await _restart(session, session.servers)
            stopped -= set(await observer.find_missing(baseline))
            again = await observer.count_idle(baseline.window_s, doubled)
            doubled &= _doubled(baseline.idle, idle) & _doubled(again, idle)
    kinds = ", ".join(f"`{kind}`" for kind in baseline.idle + baseline.caused)
    outcome = Outcome(situation=kinds and f"counted {kinds}")
    if stopped:
        outcome += failure(
            ProblemKind.NOT_RECOVERED,
            f"a job stopped after the failover: `{'`, `'.join(sorted(stopped))}` was "
            f"missing for {observer.timeout_s:g} s, and came back after a restart",
        )
    for kind in sorted(doubled):
        outcome += failure(
            ProblemKind.DUPLICATED,
            f"a job runs twice after the failover: `{kind}` came {idle[kind]} times in "
            f"{baseline.window_s:.0f} idle seconds, and {baseline.idle[kind]} before",
        )
    return outcome
