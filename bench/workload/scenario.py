"""Scenario files, the scenario of each trial, and the resulting schedule of sessions.

    scenario = load_scenario(find_scenario("quick"))
    own = trial_scenario(scenario, "replicated", rate, with_fault=True)

A scenario holds every setting that could bias a comparison, and is published with the
results. It defines arrival rates, session types, timeouts, retries, faults, and the
primary metrics. Omitted settings have defaults (see `settings`), and unknown settings
are errors. A trial is one target at one load, with or without a fault. The runner and
the analysis both derive a trial's scenario with this module, so the results cover
exactly the seconds that were run.

The workload is partly open, as in real shops. Sessions arrive as a Poisson process
whatever the target does, and each step starts a think time after the last response. The
same scenario, seed and catalogue size give the same schedule for every target.

Source: Schroeder, Wierman, Harchol-Balter, "Open Versus Closed: A Cautionary Tale",
NSDI 2006 (partly open systems); thinning after Lewis and Shedler, 1979.
"""

import hashlib
import math
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from hashlib import shake_128
from itertools import accumulate, islice, pairwise
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Annotated, Any, TypeAlias, overload

from chandlery.bench.declared import Consensus, Limits
from chandlery.bench.errors import BenchError, Fields, nearest, reading, shown
from chandlery.bench.fault_kinds import (
    VALIDATOR_TOOLS,
    Scope,
    kinds_for,
    kinds_requiring,
)
from chandlery.bench.workload.settings import SHIPPED as SHIPPED
from chandlery.bench.workload.settings import LenientFields, Problems, Tables, completed
from chandlery.common.documents import parse_toml, read_text
from chandlery.common.settings import OneOf, Within

if TYPE_CHECKING:
    from chandlery.bench.sites import Site

SIZES = ("quick", "standard", "full")
OPERATIONS = ("browse", "place_order", "track", "read_profile", "change_address")
WRITES = ("place_order", "change_address")
CLIENTS = ("aiohttp", "httptools")
FAULT_KINDS = kinds_for(Scope.COMPONENT)
"""The kinds of faults that a scenario may inject."""
SITE_FAULTS = kinds_for(Scope.SITE)
HOST_FAULTS = kinds_for(Scope.HOST)
GENERATOR = "generator"  # The name of the load generator in `[[host]]` tables.
FIRST_PORT = 7300
# Faults that can be injected into validators, but not into the centralized shop.
FAULTS_OF_VALIDATORS = kinds_requiring(*VALIDATOR_TOOLS)

LOAD_S_MAX = 24 * 3600.0
RATE_MAX = 100_000.0
DEATHS_MAX = 100
SERVER_CORES_MIN = 0.05  # The kernel accepts no quota below 1 ms per period.
NS_PER_MS = 1_000_000
LOAD_NAME_OF_KNEE = "knee"
MAIN_ROLES = ("primary", "validator", "server", "database")
"""The roles that a fault hits by default, in order of preference. They select the most
important component of each kind of target.
"""
FAULT_BASELINE_S = 10.0
"""Maximum seconds of fault-free measurement in a trial that exists only to test a
fault. It can be short, because no latency is reported from such a trial.
"""

Seconds = Annotated[float, Within(0, LOAD_S_MAX)]
SomeSeconds = Annotated[float, Within(0.1, LOAD_S_MAX)]
Rate = Annotated[float, Within(0.001, RATE_MAX)]
PRIMARY = (
    "place_order_latency_ms",
    "browse_latency_ms",
    "goodput_orders_per_s",
    "cpu_ms_per_order",
    "availability_rto_s",
    "orders_lost",
)
TABLES = (
    *("name", "size", "summary", "seed", "time_budget_s", "customers", "patience_ms"),
    *("primary", "targets", "client", "past_orders"),
    *("phases", "arrivals", "designs", "think"),
    *("retry", "session", "fault", "objective", "validity", "trials", "load", "knee"),
    *("site", "host", "first_port", "external"),
)
TEXT_BYTES_MAX = 1024 * 1024
NAME_MAX = 60
SEED_MAX = 2**63
PAST_ORDERS_MAX = 1_000_000

# A daily load curve consists of 24 hourly weights. A scenario sets the number of
# requests per day, and the number of seconds into which that day is compressed. The
# weights are scaled so that the compressed day has that expected number of requests.
HOURS = 24
# Relative requests per hour, from midnight on.
_NIGHT = (3, 2, 1, 1, 1, 2)
DAY = (*_NIGHT, 4, 8, 12, 14, 15, 15, 14, 13, 13, 14, 15, 17, 20, 24, 25, 20, 12, 6)
# Hourly load weights for the last day to order before a holiday: high from the morning
# on.
HOLIDAY = (*_NIGHT, 16, 40, 70, 90, *(100,) * 9, 90, 70, 40, 18, 8)
# Hourly load weights for a normal day with a sudden burst at noon.
BURST = (*DAY[:12], 150, 60, *DAY[14:])
RAMP = tuple(range(1, HOURS + 1))
CONSTANT = (1,) * HOURS
CURVES = {
    "constant": CONSTANT,
    "ramp": RAMP,
    "day": DAY,
    "holiday": HOLIDAY,
    "burst": BURST,
}


@dataclass(frozen=True, slots=True)
class Phases:
    """The durations of a trial's phases. The load continues through all of them."""

    warmup_s: Seconds
    """The duration of the warm-up, which is excluded from all results. The default is 0
    if the arrival rate follows a daily curve.
    """
    baseline_s: SomeSeconds
    """The duration of the baseline, which is the steady-state measurement without
    faults. If the arrival rate follows a daily curve, the default is `day_s`.
    """
    guard_s: Seconds
    """The gap between the fault-free measurement and the first fault. It lets the
    measured operations finish before a fault can affect them. A trial without faults
    skips this phase.
    """
    after_fault_s: Seconds
    """The duration of the last phase, in which faults are injected while the load
    continues. A trial without faults skips this phase.
    """

    @property
    def load_s(self) -> float:
        """The total seconds in which new sessions arrive, over all phases."""
        return self.fault_at_s + self.after_fault_s

    @property
    def fault_at_s(self) -> float:
        """The start of the fault phase, in seconds since the start of the load."""
        return self.warmup_s + self.baseline_s + self.guard_s

    def holding(self, after_fault_s: float) -> "Phases":
        """Return these phases with a different `after_fault_s`."""
        return Phases(self.warmup_s, self.baseline_s, self.guard_s, after_fault_s)

    def until(self, end_s: float) -> "Phases":
        """Return these phases, shortened so that they end at second `end_s`."""
        left_s, cut = end_s, []
        for length_s in (
            self.warmup_s,
            self.baseline_s,
            self.guard_s,
            self.after_fault_s,
        ):
            cut.append(min(length_s, max(0.0, left_s)))
            left_s -= length_s
        return Phases(*cut)

    def of(self, at_s: float) -> str:
        """Return the name of the phase that contains the time `at_s`."""
        if at_s < self.warmup_s:
            return "warmup"
        if at_s < self.warmup_s + self.baseline_s:
            return "baseline"
        return "guard" if at_s < self.fault_at_s else "after_fault"


@dataclass(frozen=True, slots=True)
class RatePoint:
    """One point of a piecewise linear arrival rate. Times must increase."""

    at_s: Seconds
    """The time since the start of the load. Required."""
    sessions_per_s: Annotated[float, Within(0, RATE_MAX)]
    """The arrival rate at that time. Required."""


@dataclass(frozen=True, slots=True)
class ThinkTime:
    """The exponentially distributed pause between the steps of a session."""

    mean_ms: float
    """The mean of the distribution; 0 disables the pause."""
    max_ms: float
    """The longest pause."""


@dataclass(frozen=True, slots=True)
class RetryRule:
    """How a client retries a failed operation. Retries use the same idempotency key,
    and stop when `patience_ms` has passed.
    """

    attempts_max: Annotated[int, Within(1, 1000)]
    """Maximum number of attempts, including the first."""
    attempt_timeout_ms: Annotated[float, Within(1)]
    """The timeout of one attempt."""
    backoff_ms: float
    """The delay before the next attempt."""
    jitter: Annotated[float, Within(0, 1)] = 0.0
    """The fraction of the retry delay that is random, so that clients do not all retry
    at the same time. The default is 0 in a fully specified scenario file, meaning one
    that sets every non-optional setting.
    """


@dataclass(frozen=True, slots=True)
class SessionKind:
    """One type of client session. By default, half of the sessions buy, 40 % only
    browse, and 10 % change their address.
    """

    name: str
    """A unique name for this type of session. Required."""
    weight: Annotated[float, Within(1e-6)]
    """How often this type of session occurs, relative to the other types. Required."""
    steps: tuple[str, ...]
    """The operations, in order: `browse`, `place_order`, `track`, `read_profile` or
    `change_address`. `track` needs an earlier `place_order`. Required.
    """


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault to inject into a component or a site."""

    kind: Annotated[str, OneOf(*FAULT_KINDS)]
    """The kind of fault. `machine-loss` silences the component, like a power failure.
    `kill` ends its processes, so that connections are refused. `crash` ends only its
    server program, which is restarted automatically. Required.
    """
    roles: tuple[str, ...]
    """The component roles that the fault may hit, in order of preference. The first
    listed role that the target has is used, and the first component with that role is
    hit. `primary` and `standby` select a database by its current role. The default is
    `primary`, `validator`, `server`, `database`.
    """
    at_s: Seconds
    """The start of the fault, in seconds after the phase `phases.guard_s` has ended.
    The default is 0.
    """
    duration_s: SomeSeconds | None = None
    """The time until the fault is undone. By default, the fault lasts until the last
    client has finished.
    """
    targets: tuple[str, ...] = ()
    """The targets into which this fault is injected. If the list is empty, the fault
    applies to every target that no other fault names.
    """
    hold_s: SomeSeconds | None = None
    """A replacement for `phases.after_fault_s` in trials with this fault."""
    times: Annotated[int, Within(1, DEATHS_MAX)] = 1
    """Number of times that the fault is injected, each time into a random matching
    component. A value above 1 needs `within_s`.
    """
    within_s: Seconds = 0.0
    """If set, the fault is injected at a random time within this many seconds after
    `at_s`.
    """
    site: str = ""
    """The name of a site. If set, the fault hits all components at that site, whatever
    their roles. A network fault affects the site's links to other sites.
    """
    later_with_sites_s: Seconds = 0.0
    """Seconds added to `at_s` and `hold_s` if the run has geographic sites. Use it to
    allow for the slower recovery from an earlier fault in such a run.
    """
    trial: str = ""
    """If set, the fault is injected in an extra trial with this name. That trial uses
    the rate of `[arrivals]`, and runs on each target that has one of the fault's roles.
    """
    repeats: Annotated[int, Within(1, 100)] = 1
    """Number of times that the extra trial is run. Each run has its own seed, and so
    its own moment in `within_s`. Reports show the worst run.
    """
    detection_s: Annotated[int, Within(0, 600)] = 0
    """The failure detection timeout to configure on the target for the extra trial that
    `trial` names. 0 keeps the target's default.
    """
    whole_host: bool = False
    """With `--cluster`: whether the fault also hits every other component on the host
    of the component that `roles` selects.
    """
    inject: str = field(default="", repr=False)
    """A shell command that injects the fault into the external targets in `targets`.
    `kind` and the first of `roles` then only describe what the command does. Runs
    store no commands, and a failing command makes its trial invalid.
    """
    heal: str = field(default="", repr=False)
    """The shell command that undoes `inject`. It also runs if `inject` fails, and if
    the benchmark is interrupted or killed.
    """
    command_timeout_s: Annotated[float, Within(0.1, 3600)] = 60.0
    """The time limit of `inject`, and of `heal`."""

    @property
    def last_s(self) -> float:
        """The latest time at which the fault may start."""
        return self.at_s + self.within_s


@dataclass(frozen=True, slots=True)
class HostChoice:
    """What to run on one host, with `--cluster`. The rest is placed automatically."""

    name: str
    """The host's IPv4 address, or the `--name` of its Dask workers. Required."""
    holds: tuple[str, ...]
    """Component names such as `db1`, roles such as `validator`, or `generator` for the
    load generator. A role that several hosts hold is spread over them. Required.
    """


@dataclass(frozen=True, slots=True)
class External:
    """What the benchmark cannot find out about a chain that you run yourself."""

    target: str
    """The target's name, such as `besu` for `--target besu:chain=URL`. Required."""
    consensus: Consensus | None = None
    """The chain's validator set, with the keys listed under `consensus` below. By
    default, it is read from the chain, or else reported as unknown.
    """
    limits: Limits | None = None
    """The limits of the chain's nodes, with the keys listed under `limits` below."""


@dataclass(frozen=True, slots=True)
class Objective:
    """The service level objective (SLO). A load is sustainable if it meets the SLO."""

    success_share: Annotated[float, Within(0.5, 1)]
    """Minimum fraction of orders, and of sessions, that must succeed."""
    order_latency_ms: Annotated[float, Within(1)]
    """Maximum order latency at `order_quantile`."""
    order_quantile: Annotated[float, Within(0.5, 0.99999)]
    """The quantile to which the latency limit applies, such as 0.99 for p99."""

    def is_met(self, is_served: bool, waited_ns: int) -> bool:
        """Return whether an order was acknowledged within the latency limit."""
        return is_served and waited_ns <= self.order_latency_ms * NS_PER_MS


@dataclass(frozen=True, slots=True)
class Validity:
    """Limits on the load generator. A trial that exceeds any of them is invalid."""

    lag_p99_ms: Annotated[float, Within(0.1)]
    """Maximum p99 of the load generator's lag, which is how long after their scheduled
    time it sends requests.
    """
    lag_share_of_p99: Annotated[float, Within(0, 1)]
    """Maximum p99 of the load generator's sending delay, as a fraction of the measured
    p99 latency. The larger of this limit and `lag_p99_ms` applies.
    """
    generator_cpu_share: Annotated[float, Within(0.01, 1)]
    """Maximum CPU use of a generator process, as a fraction of one core."""
    dropped_share: Annotated[float, Within(0, 1)]
    """Maximum fraction of scheduled sessions that the load generator may fail to send.
    A value above 0.01 is treated as 0.01.
    """
    reruns_max: Annotated[int, Within(0, 2)]
    """Maximum number of times that an invalid trial is repeated, if the time budget
    allows.
    """


@dataclass(frozen=True, slots=True)
class Load:
    """One load level at which every target is measured. Set either `sessions_per_s` or
    `of_knee`. A scenario without load levels uses the rate in `[arrivals]`.
    """

    name: str
    """A unique name for the load. Required."""
    sessions_per_s: Rate | None
    """The arrival rate, which is the same for every target."""
    of_knee: Annotated[float, Within(0.01, 1)] | None
    """The arrival rate as a fraction of each target's maximum sustained rate. That
    maximum is found by the load sweep, which the `[knee]` table configures.
    """
    with_fault: bool
    """Whether the scenario's faults are injected at this load. The default is false."""
    steps: tuple[str, ...] = ()
    """If set, every session at this load performs these operations, and the
    `[[session]]` tables are ignored.
    """
    trials: Annotated[int, Within(1, 100)] | None = None
    """A replacement for `trials.count` at this load."""


@dataclass(frozen=True, slots=True)
class Trials:
    """How often each load is measured."""

    count: Annotated[int, Within(1, 100)] = 1
    """Number of trials per load and target. Each trial starts new processes."""
    with_fault: Annotated[int, Within(0, 100)] = 1
    """How many of the `count` trials include the scenario's faults."""
    equivalence_ratio: Annotated[float, Within(1, 2)] = 1.1
    """Two results count as equivalent if the larger is at most this many times the
    smaller.
    """


@dataclass(frozen=True, slots=True)
class KneeSearch:
    """The load sweep, which finds each target's maximum sustained throughput (the
    knee). It makes short fixed-rate measurements, called probes. It raises the rate
    until the target misses the SLO, and then bisects. If the first rate fails, the
    sweep lowers it. A scenario without this table has no sweep.
    """

    start_sessions_per_s: Annotated[float, Within(0.1, RATE_MAX)] = 100.0
    """The first arrival rate to try."""
    sessions_per_s_max: Annotated[float, Within(0.1, RATE_MAX)] = 3200.0
    """The highest rate to try."""
    resolution: Annotated[float, Within(1.01, 2)] = 1.25
    """The search ends when the lowest failed rate is at most this many times the
    highest sustained rate.
    """
    warmup_s: Seconds = 3.0
    """The warm-up before each measurement of the sweep."""
    measured_s: SomeSeconds = 30.0
    """Minimum duration of each measurement of the sweep. A measurement runs longer if
    it needs more orders to estimate the SLO's latency quantile.
    """
    probes_max: Annotated[int, Within(1, 40)] = 12
    """Maximum number of rates to try."""
    factor: Annotated[float, Within(1.01, 10)] = 2.0
    """The factor by which the rate is raised from step to step, until a rate fails."""
    repeats: Annotated[int, Within(1, 9)] = 1
    """Maximum number of valid measurements at each end of the final range, which must
    be odd. Their majority decides. The default is 3 unless `size` is `quick`. The
    missed end may always get 3.
    """
    sessions_per_s_min: Rate | None = None
    """The lowest rate to try. The default is a sixteenth of the first rate."""
    order_quantile: Annotated[float, Within(0.5, 0.99999)] | None = None
    """A replacement for `objective.order_quantile` during the sweep."""
    orders: Annotated[int, Within(20, 1_000_000)] | None = None
    """Number of orders that each measurement of the sweep needs. By default, it is
    enough to estimate the SLO's latency quantile. Set a lower number only for a smoke
    test.
    """
    after_trial: bool = False
    """Whether to run the sweep right after the target's first valid trial, reusing its
    processes once they have recovered. Otherwise the sweep starts new processes.
    """
    server_cores: Annotated[float, Within(0, 1024)] | None = None
    """The CPU allowance of each server during the sweep, in cores: at least 0.05, or 0
    to let the servers share the machine. The default is one core if the machine has
    enough of them, and otherwise the largest fraction that it can give every server.
    """


@dataclass(frozen=True, slots=True)
class Scenario:
    """A complete scenario. `source` is its TOML text, `client` names the HTTP library
    to use, and `past_orders` is the number of orders placed before the load.
    """

    name: str
    size: str
    summary: str
    seed: int
    phases: Phases
    arrivals: tuple[RatePoint, ...]
    time_budget_s: float
    customers: int
    zipf_exponent: float
    quantity_max: int
    patience_ms: float
    think: ThinkTime
    retry: RetryRule
    sessions: tuple[SessionKind, ...]
    faults: tuple[Fault, ...]
    objective: Objective
    validity: Validity
    primary: tuple[str, ...]
    targets: tuple[str, ...]
    trials: Trials
    loads: tuple[Load, ...]
    knee: KneeSearch | None
    client: str
    source: str
    past_orders: int = 0
    sites: "tuple[Site, ...]" = ()
    site_arrivals: tuple[tuple[RatePoint, ...], ...] = ()
    """Each site's arrival rate curve, shifted to the site's time zone. Empty unless the
    scenario uses a daily curve.
    """
    ends_with_load: bool = False
    """Whether client sessions stop when the load ends, instead of finishing their
    remaining steps. The load sweep sets this.
    """
    hosts: tuple[HostChoice, ...] = ()
    first_port: int = FIRST_PORT
    externals: tuple[External, ...] = ()

    @property
    def sweep_objective(self) -> Objective:
        """The SLO by which the load sweep is judged."""
        if self.knee is None or self.knee.order_quantile is None:
            return self.objective
        return replace(self.objective, order_quantile=self.knee.order_quantile)

    @property
    def fault_trials(self) -> list[str]:
        """The distinct values of the faults' `trial` field, each of which names an
        extra trial.
        """
        return list(dict.fromkeys(f.trial for f in self.faults if f.trial))

    @property
    def requests_per_session(self) -> float:
        """Average number of steps per session."""
        weight = sum(kind.weight for kind in self.sessions)
        return sum(kind.weight * len(kind.steps) for kind in self.sessions) / weight

    @property
    def orders_per_session(self) -> float:
        """Average number of orders per session."""
        weight = sum(kind.weight for kind in self.sessions)
        placed = sum(k.weight * k.steps.count("place_order") for k in self.sessions)
        return placed / weight

    @property
    def operations(self) -> tuple[str, ...]:
        """The operations that any session performs, in the canonical order."""
        used = {step for kind in self.sessions for step in kind.steps}
        return tuple(name for name in OPERATIONS if name in used)


DECLARED = Load("declared", None, None, with_fault=True)


def loads_of(scenario: Scenario) -> tuple[Load, ...]:
    """Return the scenario's load levels. If it has none, return a single load that uses
    the rate in `[arrivals]`.
    """
    return scenario.loads or (DECLARED,)


def faults_for(scenario: Scenario, target: str, trial: str = "") -> tuple[Fault, ...]:
    """Return the faults to inject into a target.

    Only faults whose `trial` field equals `trial` are considered. If some of these
    faults name the target in their `targets` field, they are returned. Otherwise the
    faults with an empty `targets` field are returned.
    """
    faults = [fault for fault in scenario.faults if fault.trial == trial]
    named = tuple(fault for fault in faults if target in fault.targets)
    return named or tuple(fault for fault in faults if not fault.targets)


def trial_scenario(
    scenario: Scenario,
    target: str,
    sessions_per_s: float | None,
    with_fault: bool,
    load_name: str = "",
) -> Scenario:
    """Derive the scenario of one trial from the scenario of the run.

    If `sessions_per_s` is None, the rate in `[arrivals]` is kept. `load_name` is the
    name of a load level, or the `trial` name of a fault.
    """
    separate = load_name if load_name in scenario.fault_trials else ""
    faults = faults_for(scenario, target, separate) if with_fault else ()
    phases = scenario.phases
    if separate:
        phases = replace(phases, baseline_s=min(phases.baseline_s, FAULT_BASELINE_S))
    if not with_fault:
        phases = Phases(phases.warmup_s, phases.baseline_s, 0.0, 0.0)
    elif holds := [fault.hold_s for fault in faults if fault.hold_s is not None]:
        phases = phases.holding(max(holds))
    own = replace(scenario, phases=phases, faults=faults)
    for load in scenario.loads:
        if load.name == load_name and load.steps:
            own = replace(own, sessions=(SessionKind(load.name, 1.0, load.steps),))
    if sessions_per_s is None:
        return own
    return replace(own, arrivals=(RatePoint(0.0, sessions_per_s),), site_arrivals=())


def probe_scenario(scenario: Scenario, sessions_per_s: float) -> Scenario:
    """Return the scenario for one fixed-rate measurement of the load sweep. The
    measurement lasts long enough to estimate the SLO's latency quantile.
    """
    assert scenario.knee is not None, "a scenario without a sweep has no probes"
    # Estimating a latency quantile needs ten samples above that quantile. Add a 10 %
    # margin to the required number of orders, because arrivals are random.
    needed = 1.1 * (10 / (1 - scenario.sweep_objective.order_quantile))
    orders_per_s = sessions_per_s * scenario.orders_per_session
    needed = scenario.knee.orders or needed
    measured_s = max(scenario.knee.measured_s, needed / orders_per_s)
    return replace(
        trial_scenario(scenario, "", sessions_per_s, with_fault=False),
        phases=Phases(scenario.knee.warmup_s, measured_s, 0.0, 0.0),
        objective=scenario.sweep_objective,
        ends_with_load=True,
    )


def own_scenario(scenario: Scenario, target: str, facts: Mapping[str, Any]) -> Scenario:
    """Return the scenario of a stored trial, from the trial's saved metadata."""
    if "load_name" not in facts:
        return scenario
    rate, with_fault = facts["sessions_per_s"], bool(facts["with_fault"])
    return trial_scenario(scenario, target, rate, with_fault, facts["load_name"])


def rate_of(load: Load, knee_sessions_per_s: float | None) -> float | None:
    """Return a load's sessions per second, given the target's maximum sustained rate.
    None means that the rate in `[arrivals]` applies.
    """
    if load.of_knee is None:
        return load.sessions_per_s
    assert knee_sessions_per_s is not None, "the knee is searched first"
    return load.of_knee * knee_sessions_per_s


def find_scenario(name: str) -> Path:
    """Return the path of a shipped scenario or a file, or raise BenchError."""
    shipped = SHIPPED / f"{name}.toml"
    if shipped.is_file():
        return shipped
    path = Path(name)
    if path.is_file():
        return path
    names = sorted(p.stem for p in SHIPPED.glob("*.toml"))
    raise BenchError(
        f"there is no scenario '{name}'; shipped are {', '.join(names)}, or name a "
        f"file{nearest(name, names)}"
    )


Check: TypeAlias = Callable[[Scenario], Iterable[str]]


def load_scenario(path: Path, cities: str = "", check: Check | None = None) -> Scenario:
    """Read and validate the scenario file of a new run.

    A setting that has no effect is an error. `cities` is a comma-separated list of
    sites to add. The callback `check` returns further errors in the scenario's targets
    and faults. Raises one BenchError that lists all errors.
    """
    with reading():
        text = read_text(path, TEXT_BYTES_MAX)
        own = parse_toml(text, path.name)
    if cities:
        from chandlery.bench.sites import city_tables

        if "site" in own:
            raise BenchError(f"--sites: {path.name} has a [[site]] of its own")
        text = f"{text.rstrip()}\n{city_tables(cities)}"
    scenario, problems = _read(text, path.name)
    _check(scenario, path.name, problems, EFFECTS)
    problems.lines += _overridden(own, scenario, problems.broken, path.name)
    if check is not None and problems.broken.isdisjoint(("targets", "fault", "site")):
        problems.lines += check(scenario)
    problems.raise_all()
    return scenario


def parse_scenario(text: str, where: str) -> Scenario:
    """Parse a scenario's text, such as that of a stored run. Unlike `load_scenario`,
    this allows settings that have no effect. Raises one BenchError that lists all
    errors.
    """
    scenario, problems = _read(text, where)
    problems.raise_all()
    return scenario


@dataclass(frozen=True, slots=True)
class GeneralSettings:
    """The top-level settings of a scenario file, outside any TOML table."""

    name: str
    """The name of the scenario and of its runs' directories. It defaults to the file's
    name.
    """
    size: Annotated[str, OneOf(*SIZES)]
    """A label for the scenario's length, which reports show. It also determines the
    default of `knee.repeats`.
    """
    summary: str
    """A one-sentence description for reports."""
    seed: Annotated[int, Within(0, SEED_MAX)]
    """The random seed for the arrival times and the clients' choices. Every target gets
    the same arrivals and choices.
    """
    time_budget_s: Annotated[float, Within(1)]
    """The time budget of the whole run. The first trial of each load and target always
    runs; further trials are skipped if they would exceed the budget.
    """
    customers: Annotated[int, Within(1, 1_000_000)]
    """Number of customer accounts, which the sessions use in turn."""
    patience_ms: Annotated[float, Within(1, 600_000)]
    """The time after which a client gives up on an operation, including its retries."""
    primary: tuple[str, ...]
    """The metrics that matter most, declared before the measurement. `bench gate
    --against` passes only if the data shows that they are no worse than in the earlier
    run. Choose from `place_order_latency_ms`, `browse_latency_ms`,
    `goodput_orders_per_s`, `cpu_ms_per_order`, `availability_rto_s` or `orders_lost`.
    """
    targets: tuple[str, ...]
    """The targets to measure, unless `--target` is given."""
    client: Annotated[str, OneOf(*CLIENTS)] = CLIENTS[0]
    """The HTTP library that the load generator uses. The default is `aiohttp` in a
    fully specified scenario file, meaning one that sets every non-optional setting.
    """
    past_orders: Annotated[int, Within(0, PAST_ORDERS_MAX)] = 0
    """Number of orders that are placed before the load starts, to give the shop a
    history.
    """
    first_port: Annotated[int, Within(1024, 65_000)] = FIRST_PORT
    """With `--cluster`: the first TCP port that components listen on. Each component of
    a target takes the next three ports.
    """


@dataclass(frozen=True, slots=True)
class Designs:
    """How clients choose products from the catalogue."""

    zipf_exponent: Annotated[float, Within(0, 5)]
    """The exponent of the Zipf distribution of product popularity; 0 makes all products
    equally popular.
    """
    quantity_max: Annotated[int, Within(1, 1000)]
    """Maximum number of candles in an order. The quantity is drawn uniformly between 1
    and this number.
    """


def _read(text: str, where: str) -> tuple[Scenario, Problems]:
    """Parse a scenario, and return it with its errors. Invalid settings become None."""
    with reading():
        own = parse_toml(text, where)
    tables, problems = completed(own, where), Problems()
    if tables != own:
        import tomlkit

        text = tomlkit.dumps(tables)
    fields = LenientFields.of(tables, where, problems, "")
    fields.expect((*TABLES, "extends"))
    general = fields.record(GeneralSettings)

    def table(name: str, kind: type, **defaults: object) -> Any:
        return fields.read(name, lambda: fields.inner(name).record(kind, **defaults))

    def each(name: str, read: Callable[[LenientFields], object]) -> Any:
        return fields.read(name, lambda: tuple(map(read, fields.list_of(name, []))))

    sessions = each("session", lambda item: item.record(SessionKind))
    if sessions == ():
        problems.add("session", f"{where}: at least one [[session]] is needed")
    steps = 1.0
    if "session" not in problems.broken:
        weight = sum(kind.weight for kind in sessions)
        steps = sum(kind.weight * len(kind.steps) for kind in sessions) / weight
    sites = fields.read("site", lambda: _read_sites(Fields(tables, where))) or ()
    arrivals = fields.read(
        "arrivals", lambda: _read_arrivals(fields.inner("arrivals"), steps, sites)
    ) or ((), ())
    repeats = 1 if general.size == "quick" else 3
    scenario = Scenario(
        **asdict(general),
        **asdict(table("designs", Designs) or Designs(0, 1)),
        phases=table("phases", Phases),
        arrivals=arrivals[0],
        think=table("think", ThinkTime),
        retry=table("retry", RetryRule),
        sessions=sessions,
        faults=each("fault", lambda item: _read_fault(item, bool(sites))),
        objective=table("objective", Objective),
        validity=table("validity", Validity),
        trials=table("trials", Trials) if fields.has("trials") else Trials(),
        loads=each("load", _read_load),
        knee=table("knee", KneeSearch, repeats=repeats) if fields.has("knee") else None,
        source=text,
        sites=sites,
        site_arrivals=arrivals[1],
        hosts=each("host", lambda item: item.record(HostChoice)),
        externals=each("external", lambda item: item.record(External)),
    )
    _check(scenario, where, problems, CONSTRAINTS)
    return scenario, problems


def _read_sites(fields: Fields) -> "tuple[Site, ...]":
    if not fields.has("site"):
        return ()
    from chandlery.bench.sites import read_sites

    return read_sites(fields.list_of("site"))


def _read_arrivals(
    fields: Fields, requests_per_session: float, sites: "Sequence[Site]"
) -> tuple[tuple[RatePoint, ...], tuple[tuple[RatePoint, ...], ...]]:
    """Return the total arrival rate as points, and each site's rate if it follows a
    daily curve.

    Sessions arrive as a Poisson process, whatever the target does (an open-loop load).
    Give the rate in exactly one of three forms:

    - `sessions_per_s`: a constant rate, 0.001 to 100,000. The default is 24.
    - `curve`, `requests_per_day` and `day_s`: a daily pattern (`constant`, `ramp`,
      `day`, `holiday` or `burst`), the number of requests in that day, and the time
      into which the day is compressed, 24 to 86,400 seconds.
    - `points`: a piecewise linear curve.
    """
    forms = [name for name in ("sessions_per_s", "curve", "points") if fields.has(name)]
    if len(forms) > 1:
        raise BenchError(f"{fields.where}: {' and '.join(forms)} exclude each other")
    if not forms:
        fields.expect(
            ("sessions_per_s", "curve", "points", "requests_per_day", "day_s")
        )
        fields.finish()
        raise BenchError(f"{fields.where}: set sessions_per_s, curve or points")
    if fields.has("sessions_per_s"):
        rate = fields.number("sessions_per_s", low=0.001, high=RATE_MAX)
        fields.finish()
        return (RatePoint(0.0, rate),), ()
    if fields.has("curve"):
        curve = fields.choice("curve", tuple(CURVES))
        per_day = fields.number("requests_per_day", low=1.0)
        day_s = fields.number("day_s", low=24.0, high=LOAD_S_MAX)
        fields.finish()
        if not sites:
            return arrivals_of(curve, per_day, day_s, requests_per_session), ()
        weight = sum(site.share for site in sites)
        by_site = tuple(
            arrivals_of(
                *(curve, per_day * site.share / weight, day_s, requests_per_session),
                utc_offset_h=site.utc_offset_h,
            )
            for site in sites
        )
        return _added_up(by_site), by_site
    strict = Fields({"points": fields.take("points")}, fields.where)
    points = tuple(item.record(RatePoint) for item in strict.list_of("points"))
    fields.finish()
    moments = [point.at_s for point in points]
    if not points or moments != sorted(set(moments)):
        raise BenchError(
            f"{fields.where}.points: moments must rise from point to point"
        )
    if max(point.sessions_per_s for point in points) <= 0:
        raise BenchError(f"{fields.where}.points: a rate above 0 is needed somewhere")
    return points, ()


def _added_up(curves: Sequence[Sequence[RatePoint]]) -> tuple[RatePoint, ...]:
    """Sum rate curves that have their points at the same times."""
    return tuple(
        RatePoint(points[0].at_s, sum(point.sessions_per_s for point in points))
        for points in zip(*curves, strict=True)
    )


def _read_fault(fields: LenientFields, has_sites: bool) -> Fault:
    roles = () if fields.has("site") or fields.has("inject") else MAIN_ROLES
    fault = fields.record(Fault, at_s=0.0, roles=roles)
    if not has_sites or "fault" in fields.problems.broken:
        return fault
    hold_s = fault.hold_s and fault.hold_s + fault.later_with_sites_s
    return replace(fault, at_s=fault.at_s + fault.later_with_sites_s, hold_s=hold_s)


def _read_load(fields: Fields) -> Load:
    """Read a `[[load]]` table. If it sets both `of_knee` and `sessions_per_s`, as an
    old stored run may, `of_knee` wins.
    """
    if fields.has("of_knee"):
        load = fields.record(Load, sessions_per_s=None, with_fault=False)
        return replace(load, sessions_per_s=None)
    if not fields.has("sessions_per_s"):
        fields.record(Load, sessions_per_s=None, of_knee=None, with_fault=False)
        raise BenchError(f"{fields.where}: set sessions_per_s or of_knee")
    return fields.record(Load, of_knee=None, with_fault=False)


def arrivals_of(
    curve: str,
    requests_per_day: float,
    day_s: float,
    requests_per_session: float,
    utc_offset_h: float = 0.0,
) -> tuple[RatePoint, ...]:
    """Return the arrival rate over one compressed UTC day as a piecewise linear curve.

    Each hourly weight applies at the middle of its hour, the curve is periodic, and
    `utc_offset_h` shifts it to local time.
    """
    ahead, part = divmod(utc_offset_h, 1)
    by_clock = CURVES[curve]
    weights = [
        by_clock[int(hour + ahead) % HOURS] * (1 - part)
        + by_clock[int(hour + ahead + 1) % HOURS] * part
        for hour in range(HOURS)
    ]
    hour_s = day_s / HOURS
    midnight = (weights[0] + weights[-1]) / 2
    shape = [
        (0.0, midnight),
        *(((hour + 0.5) * hour_s, weight) for hour, weight in enumerate(weights)),
        (day_s, midnight),
    ]
    sessions = requests_per_day / requests_per_session
    scale = sessions / area(shape)
    return tuple(RatePoint(at_s, weight * scale) for at_s, weight in shape)


def area(points: list[tuple[float, float]]) -> float:
    """Return the area under a piecewise linear curve."""
    return sum(
        (right[0] - left[0]) * (left[1] + right[1]) / 2
        for left, right in pairwise(points)
    )


# Checks that involve several settings. Each check yields error messages, to which the
# file name is prepended. A check runs only if the settings that it needs are valid.


def _check(
    scenario: Scenario, where: str, problems: Problems, checks: Mapping[Check, str]
) -> None:
    for check, needs in checks.items():
        if problems.broken.isdisjoint(needs.split()):
            problems.lines += [f"{where}{line}" for line in check(scenario)]


def _unknown(names: Iterable[str], known: Sequence[str], place: str) -> Iterator[str]:
    for name in names:
        if name not in known:
            allowed = ", ".join(known)
            yield f".{place}: {shown(name)} is none of {allowed}{nearest(name, known)}"


def _check_primary(scenario: Scenario) -> Iterator[str]:
    return _unknown(scenario.primary, PRIMARY, "primary")


def _check_steps(steps: Sequence[str], place: str) -> Iterator[str]:
    yield from _unknown(steps, OPERATIONS, f"{place}.steps")
    if "track" in steps and "place_order" not in steps[: steps.index("track")]:
        yield f".{place}.steps: 'track' needs an order; put 'place_order' before it"


def _check_sessions(scenario: Scenario) -> Iterator[str]:
    for number, kind in enumerate(scenario.sessions):
        yield from _check_steps(kind.steps, f"session[{number}]")


def _check_customers(scenario: Scenario) -> Iterator[str]:
    if scenario.customers < len(scenario.sites):
        yield ".customers: at least one for each [[site]] is needed"


def _check_loads(scenario: Scenario) -> Iterator[str]:
    if len({load.name for load in scenario.loads}) < len(scenario.loads):
        yield ": two [[load]] have the same name"
    if scenario.knee is None and any(load.of_knee for load in scenario.loads):
        yield ": a load has of_knee; add [knee] to say how to search it"
    for number, load in enumerate(scenario.loads):
        yield from _check_steps(load.steps, f"load[{number}]")


def _check_sweep(scenario: Scenario) -> Iterator[str]:
    if (knee := scenario.knee) is None:
        return
    if knee.start_sessions_per_s > knee.sessions_per_s_max:
        yield ".knee: the sweep starts above its own maximum"
    if knee.start_sessions_per_s < (knee.sessions_per_s_min or 0):
        yield ".knee: the sweep starts below its own minimum"
    if 0 < (knee.server_cores or 0) < SERVER_CORES_MIN:
        yield f".knee.server_cores: set at least {SERVER_CORES_MIN}, or 0 for no limit"
    if knee.server_cores and any(load.of_knee for load in scenario.loads):
        yield ".knee.server_cores: a load with of_knee needs a sweep without a limit"
    if knee.repeats % 2 == 0:
        yield ".knee.repeats: a majority needs an odd number"
    if scenario.orders_per_session <= 0:
        yield ".knee: no session places an order to judge by"


def _check_faults(scenario: Scenario) -> Iterator[str]:
    sites = [site.name for site in scenario.sites]
    for number, fault in enumerate(scenario.faults):
        place = f".fault[{number}]"
        if fault.times > 1 and not fault.within_s:
            yield f"{place}.times: say in 'within_s' over how many seconds they occur"
        if fault.site and (fault.site not in sites or fault.kind not in SITE_FAULTS):
            yield (
                f"{place}: a '{fault.kind}' of the site {shown(fault.site)}: there are "
                f"the sites {', '.join(sites) or '(none)'}{nearest(fault.site, sites)}"
                f", and their faults are {', '.join(SITE_FAULTS)}"
            )
        target = fault.targets[0] if fault.targets else ""
        own = trial_scenario(
            replace(scenario, loads=()), target, None, True, fault.trial
        )
        held_s = own.phases.after_fault_s
        needed_s = fault.last_s + 4 * (fault.duration_s or 0.0)
        if fault.last_s >= held_s:
            yield (
                f"{place}: a '{fault.kind}' may begin {fault.last_s:g} s after the "
                f"baseline, when the load of {held_s:g} s is over: raise "
                "phases.after_fault_s, or the fault's hold_s"
            )
        elif held_s < needed_s:
            yield (
                f"{place}: load must be held through a fault of {fault.duration_s:g} s "
                f"and three times its length after; raise phases.after_fault_s (or "
                f"the fault's hold_s) to {needed_s:g} at least"
            )


def _check_commands(scenario: Scenario) -> Iterator[str]:
    for number, fault in enumerate(scenario.faults):
        place = f".fault[{number}]"
        if bool(fault.inject) != bool(fault.heal):
            yield f"{place}: set both 'inject' and 'heal'; 'true' does nothing"
        if "\0" in fault.inject + fault.heal:
            yield f"{place}: a command cannot contain a NUL character"
        if fault.inject and not fault.targets:
            yield f"{place}.targets: name the external target that 'inject' breaks"
        if fault.inject and (fault.site or fault.detection_s or fault.whole_host):
            yield f"{place}: inject excludes site, detection_s and whole_host"


def _check_names(scenario: Scenario) -> Iterator[str]:
    if "/" in scenario.name or len(scenario.name) > NAME_MAX:
        yield f".name: it names a folder: no slash, and at most {NAME_MAX} characters"
    if len({kind.name for kind in scenario.sessions}) < len(scenario.sessions):
        yield ": two [[session]] have the same name"


def _check_faults_run(scenario: Scenario) -> Iterator[str]:
    loads, trials = loads_of(scenario), scenario.trials
    if any(not fault.trial for fault in scenario.faults):
        if not any(load.with_fault for load in loads):
            yield ": no fault would be injected: no [[load]] has with_fault = true"
        if not 0 < trials.with_fault <= trials.count:
            yield f".trials: {trials.with_fault} with a fault of {trials.count} in all"
    elif any(load.with_fault for load in scenario.loads):
        yield ": a [[load]] has with_fault = true, but there is no [[fault]] for it"
    for number, fault in enumerate(scenario.faults):
        place = f".fault[{number}]"
        if fault.whole_host and (fault.site or fault.kind not in HOST_FAULTS):
            yield f"{place}.whole_host: use {', '.join(HOST_FAULTS)}, without a site"
        if fault.site and fault.roles:
            yield f"{place}.roles: no effect, because the whole site is hit"
        if fault.kind == "crash" and fault.duration_s and not fault.inject:
            yield f"{place}.duration_s: no effect, as a crashed process is restarted"
        if fault.detection_s and not fault.trial:
            yield f"{place}.detection_s: it needs a separate trial; set 'trial'"
        if fault.repeats > 1 and not fault.trial:
            yield f"{place}.repeats: needs 'trial'; otherwise set trials.with_fault"
        if fault.trial in (load.name for load in loads):
            yield f"{place}.trial: a load has the same name"


def _check_arrivals(scenario: Scenario) -> Iterator[str]:
    if len(scenario.arrivals) < 2:
        return
    if scenario.loads:
        yield ".arrivals: the curve has no effect, because each [[load]] sets a rate"
    phases = scenario.phases
    held_s = max([phases.after_fault_s, *(f.hold_s or 0 for f in scenario.faults)])
    if scenario.arrivals[-2].at_s >= (load_s := phases.fault_at_s + held_s):
        yield (
            f".arrivals: the curve lasts {scenario.arrivals[-1].at_s:g} s, but the "
            f"load ends after {load_s:g} s; raise phases.baseline_s"
        )


CONSTRAINTS: dict[Check, str] = {
    _check_primary: "primary",
    _check_sessions: "session",
    _check_customers: "customers",
    _check_loads: "load knee",
    _check_sweep: "knee session load",
    _check_faults: "fault phases site",
    _check_commands: "fault",
}
EFFECTS: dict[Check, str] = {
    _check_names: "name session",
    _check_faults_run: "fault load trials",
    _check_arrivals: "arrivals load phases fault",
}
"""Checks that apply only to new runs, so that older stored runs stay readable."""


def _overridden(
    own: Tables, scenario: Scenario, broken: set[str], where: str
) -> Iterator[str]:
    """Yield an error for each setting in the file that conflicts with another one."""

    def written(name: str, empty: Any) -> Any:
        return empty if name in broken else own.get(name) or empty

    for number, load in enumerate(written("load", [])):
        if "of_knee" in load and "sessions_per_s" in load:
            yield f"{where}.load[{number}]: set sessions_per_s or of_knee, not both"
    timeout_ms = written("retry", {}).get("attempt_timeout_ms", 0)
    if "patience_ms" not in broken and timeout_ms > scenario.patience_ms:
        yield f"{where}.retry.attempt_timeout_ms: no effect above patience_ms"
    mean_ms = written("think", {}).get("mean_ms", 0)
    if mean_ms and mean_ms > scenario.think.max_ms:
        yield f"{where}.think.mean_ms: it is above max_ms"
    trips: dict[frozenset[str], float] = {}
    for site in written("site", []):
        for other, ms in site.get("round_trips_ms", {}).items():
            if trips.setdefault(frozenset((site["name"], other)), ms) != ms:
                yield (
                    f"{where}: two different round trips between {shown(site['name'])} "
                    f"and {shown(other)}"
                )


# Maximum number of sessions to keep in memory, at 800 bytes each. Longer schedules are
# generated on demand.
KEPT_SESSIONS_MAX = 100_000


@dataclass(frozen=True, slots=True)
class Step:
    """One operation of a session.

    `design` is an index into the catalogue, most popular first. `reference` is the
    buyer's 32-byte idempotency key in hex, which is the same for both backends.
    """

    operation: str
    think_ms: float
    design: int
    quantity: int
    reference: str


@dataclass(frozen=True, slots=True)
class Session:
    """One session, in which `customer` arrives at `start_s` and takes the steps."""

    number: int
    start_s: float
    customer: int
    kind: str
    steps: tuple[Step, ...]


class Schedule(Sequence[Session]):
    """A lazy sequence that regenerates its sessions on every iteration, for runs that
    would not fit into memory.
    """

    def __init__(self, make: Callable[[], Iterator[Session]]) -> None:
        self._make = make

    def __iter__(self) -> Iterator[Session]:
        return self._make()

    def __len__(self) -> int:
        return sum(1 for _ in self._make())

    @overload
    def __getitem__(self, at: int) -> Session: ...

    @overload
    def __getitem__(self, at: slice) -> Sequence[Session]: ...

    def __getitem__(self, at: int | slice) -> Session | Sequence[Session]:
        """Return the session or slice at `at`, by generating all sessions up to it.
        Negative indices are not supported.
        """
        if isinstance(at, slice):
            return tuple(islice(self._make(), at.start, at.stop, at.step))
        for session in islice(self._make(), at, None):
            return session
        raise IndexError(at)


def schedule(
    scenario: Scenario, seed: int, designs: int, kept_max: int | None = None
) -> Sequence[Session]:
    """Return all client sessions of a trial, in order of arrival.

    If more than `kept_max` sessions are expected, they are generated on demand instead
    of being kept in memory. Pass 0 to get the first session without any delay.
    """
    most = KEPT_SESSIONS_MAX if kept_max is None else kept_max
    if expected_sessions(scenario) <= most:
        return make_plan(scenario, seed, designs)
    return Schedule(lambda: _sessions(scenario, seed, designs))


def expected_sessions(scenario: Scenario) -> float:
    """Return the expected number of sessions: the integral of the arrival rate."""
    points, end_s = scenario.arrivals, scenario.phases.load_s
    moments = [0.0, *(p.at_s for p in points if 0 < p.at_s < end_s), end_s]
    return sum(
        (later - earlier) * (rate_at(points, earlier) + rate_at(points, later)) / 2
        for earlier, later in pairwise(moments)
    )


def make_plan(scenario: Scenario, seed: int, designs: int) -> tuple[Session, ...]:
    """Return all sessions in order of arrival. `designs` is the catalogue's size."""
    return tuple(_sessions(scenario, seed, designs))


def _sessions(scenario: Scenario, seed: int, designs: int) -> Iterator[Session]:
    arrivals = Random(f"{seed}/arrivals")
    choices = Random(f"{seed}/choices")
    weights = tuple(accumulate(kind.weight for kind in scenario.sessions))
    wanted = zipf_cumulative(designs, scenario.zipf_exponent)
    visitors = Visitors(scenario, seed)
    for number, start_s in enumerate(
        arrival_times(arrivals, scenario.arrivals, scenario.phases.load_s)
    ):
        kind = scenario.sessions[_pick(choices, weights)]
        steps = _steps(scenario, kind, choices, wanted)
        steps = tuple(
            _with_reference(step, seed, number, position)
            for position, step in enumerate(steps)
        )
        yield Session(number, start_s, visitors.next(start_s), kind.name, steps)


class Visitors:
    """Picks the customer for each session, round-robin.

    With several sites, a site is first drawn at random. Sites are weighted by their
    share of the customers or, with a daily curve, by their current arrival rate.
    """

    def __init__(self, scenario: Scenario, seed: int) -> None:
        self._scenario = scenario
        self._random = Random(f"{seed}/sites")
        self._came = [0] * max(1, len(scenario.sites))

    def next(self, at_s: float) -> int:
        """Return the customer for a session that arrives at `at_s`."""
        scenario, site = self._scenario, 0
        if scenario.sites:
            shares = [site.share for site in scenario.sites]
            if scenario.site_arrivals:
                shares = [rate_at(points, at_s) for points in scenario.site_arrivals]
            site = _pick(self._random, tuple(accumulate(shares)))
        number, count = self._came[site], len(self._came)
        self._came[site] += 1
        inside = number % customers_in(scenario.customers, site, count)
        return customer_of(inside, site, count)


def fault_moments(fault: Fault, seed: str) -> list[float]:
    """Return the times at which to inject a fault, in seconds since the start of the
    fault phase. The times are the same for every target.
    """
    if not fault.within_s:
        return [fault.at_s]
    random = Random(f"{seed}/faults")
    return sorted(random.uniform(fault.at_s, fault.last_s) for _ in range(fault.times))


def arrival_times(
    random: Random, points: Sequence[RatePoint], until_s: float
) -> Iterator[float]:
    """Yield the arrival times, in seconds, of a Poisson process in [0, until_s)."""
    rate_max = max(point.sessions_per_s for point in points)
    now_s = 0.0
    while True:
        now_s += random.expovariate(rate_max)
        if now_s >= until_s:
            return
        if random.random() * rate_max < rate_at(points, now_s):
            yield now_s


def rate_at(points: Sequence[RatePoint], at_s: float) -> float:
    """Return the arrival rate at a time: linear between points, constant outside."""
    after = bisect_right([point.at_s for point in points], at_s)
    if after == 0:
        return points[0].sessions_per_s
    if after == len(points):
        return points[-1].sessions_per_s
    left, right = points[after - 1], points[after]
    share = (at_s - left.at_s) / (right.at_s - left.at_s)
    return left.sessions_per_s + share * (right.sessions_per_s - left.sessions_per_s)


def zipf_cumulative(count: int, exponent: float) -> tuple[float, ...]:
    """Return the cumulative sums of 1/rank**exponent for ranks 1 to `count`."""
    return tuple(
        accumulate(1.0 / math.pow(rank, exponent) for rank in range(1, count + 1))
    )


def _steps(
    scenario: Scenario, kind: SessionKind, random: Random, wanted: Sequence[float]
) -> tuple[Step, ...]:
    steps = []
    for position, operation in enumerate(kind.steps):
        think_ms = 0.0
        if position and scenario.think.mean_ms > 0:
            think_ms = random.expovariate(1.0 / scenario.think.mean_ms)
        steps.append(
            Step(
                operation,
                min(think_ms, scenario.think.max_ms),
                _pick(random, wanted),
                random.randint(1, scenario.quantity_max),
                "",
            )
        )
    return tuple(steps)


def _with_reference(step: Step, seed: int, session: int, position: int) -> Step:
    digest = hashlib.sha256(f"{seed}/{session}/{position}".encode()).hexdigest()
    return Step(step.operation, step.think_ms, step.design, step.quantity, digest)


def _pick(random: Random, cumulative: Sequence[float]) -> int:
    return bisect_right(
        cumulative, random.random() * cumulative[-1], 0, len(cumulative) - 1
    )


# Dividing the customers into shards, one per load generator. All sessions of a customer
# belong to the same shard, because one client must assign that customer's nonces and
# see the address changes in order. Each session keeps its time and number. Within a
# shard, customers are renumbered from 0, so that each generator creates only its own
# customers.


def shard_of(customer: int, shards: int) -> int:
    """Return the index of the load generator or site that a customer belongs to."""
    return customer % shards


def shard_plan(plan: Sequence[Session], shard: int, shards: int) -> Sequence[Session]:
    """Return the sessions of one shard (a subset of the customers) in order of arrival.
    Customer numbers are unchanged.
    """

    def mine() -> Iterator[Session]:
        return (s for s in plan if shard_of(s.customer, shards) == shard)

    return Schedule(mine) if isinstance(plan, Schedule) else list(mine())


def plan_inside(plan: Sequence[Session], shard: int, shards: int) -> Sequence[Session]:
    """Return the sessions of one shard (a subset of the customers), with those
    customers renumbered from 0.
    """
    mine = shard_plan(plan, shard, shards)

    def inside() -> Iterator[Session]:
        return (counted_inside(session, shards) for session in mine)

    return Schedule(inside) if isinstance(plan, Schedule) else list(inside())


def customers_in(customers: int, shard: int, shards: int) -> int:
    """Return how many of the customers are assigned to the shard `shard`."""
    return len(range(shard, customers, shards))


def counted_inside(session: Session, shards: int) -> Session:
    """Return the session with its customer renumbered from 0 within the customer's
    shard.
    """
    return replace(session, customer=session.customer // shards)


def customer_of(inside: int, shard: int, shards: int) -> int:
    """Convert a customer's number within its shard (`inside`) to its global number."""
    return inside * shards + shard


# Size of an encrypted delivery address: an ephemeral P-256 point, a nonce, an
# authentication tag and a short address.
ENVELOPE_BYTES = 125


def sealed_address(session: int, version: int) -> bytes:
    """Return pseudorandom bytes that stand in for an encrypted delivery address. Every
    target gets the same bytes. A different `version` gives a different address.
    """
    return shake_128(f"address/{session}/{version}".encode()).digest(ENVELOPE_BYTES)
