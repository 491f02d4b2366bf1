"""The types of a scenario, and the scenario of each trial.

    scenario = load_scenario(find_scenario("quick"))
    own = derive_scenario_for_trial(scenario, "replicated", rate, with_fault=True)

A scenario holds every setting that could bias a comparison, and is published with the
results. It defines arrival rates, session types, timeouts, retries, faults, and the
primary metrics. Omitted settings have defaults (see `settings`), and unknown settings
are errors. A trial is one target at one load, with or without a fault. The runner and
the analysis both derive a trial's scenario with this module, so the results cover
exactly the seconds that were run.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import TYPE_CHECKING, Annotated, Any

from chandlery.bench.workload.chain_settings import (
    ConsensusSettings,
    DeclaredNodeLimits,
)
from chandlery.bench.workload.fault_kinds import (
    CHAIN_ONLY_INJECTION_TOOLS,
    FaultScope,
    fault_kinds_for_scope,
    fault_kinds_injectable_only_by,
)
from chandlery.bench.workload.profile import STRING_FIELD_CHECK, WorkloadProfile
from chandlery.bench.workload.shop import SHOP_WORKLOAD
from chandlery.bench.workload.variants import base_target_name
from chandlery.common.settings import FieldCheck, NumberRange, OneOf

if TYPE_CHECKING:
    from chandlery.bench.workload.sites import Site

SCENARIO_SIZES = ("quick", "standard", "full")
HTTP_CLIENT_LIBRARIES = ("aiohttp", "httptools")
FAULT_KINDS = fault_kinds_for_scope(FaultScope.COMPONENT)
"""The kinds of faults that a scenario may inject."""
SITE_FAULTS = fault_kinds_for_scope(FaultScope.SITE)
HOST_FAULTS = fault_kinds_for_scope(FaultScope.HOST)
LOAD_GENERATOR_ROLE = (
    "generator"  # The name of the load generator in `[[host]]` tables.
)
DEFAULT_CLUSTER_BASE_PORT = 7300
# Faults that can be injected into validators, but not into the centralized shop.
VALIDATOR_ONLY_FAULTS = fault_kinds_injectable_only_by(*CHAIN_ONLY_INJECTION_TOOLS)

LOAD_DURATION_S_MAX = 24 * 3600.0
SESSIONS_PER_S_MAX = 100_000.0
FAULT_REPETITIONS_MAX = 100
ALL_COMPONENTS = "all"
FAULT_COUNT_CHECK = FieldCheck(
    lambda count: count == ALL_COMPONENTS or (type(count) is int and count >= 1),
    f'a whole number of 1 or more, or "{ALL_COMPONENTS}",',
)
CLIENTS_MAX = 16_384
PLANNED_SESSIONS_MIN = 100
SERVER_CORES_MIN = 0.05  # The kernel accepts no quota below 1 ms per period.
NS_PER_MS = 1_000_000
SWEEP_LOAD_LEVEL_NAME = "knee"
DEFAULT_FAULT_ROLES = ("primary", "validator", "server", "database")
"""The roles that a fault hits by default, in order of preference. They select the most
important component of each kind of target.
"""
MAX_BASELINE_IN_FAULT_TRIAL_S = 10.0
"""Maximum seconds of fault-free measurement in a trial that exists only to test a
fault. It can be short, because no latency is reported from such a trial. A trial at a
share of the peak has the whole baseline, which must show whether the target kept up.
"""
RAMP_SHARE_OF_WARMUP = 0.5
"""A load at a share of the peak rises from zero during this part of the warm-up. The
peak was counted on a warm target, and a cold one has yet to open its connections.
"""

Seconds = Annotated[float, NumberRange(0, LOAD_DURATION_S_MAX)]
PositiveSeconds = Annotated[float, NumberRange(0.1, LOAD_DURATION_S_MAX)]
SessionsPerSecond = Annotated[float, NumberRange(0.001, SESSIONS_PER_S_MAX)]
ShareOfPeak = Annotated[float, NumberRange(0.01, 10)]
PRIMARY_METRICS = (
    "place_order_latency_ms",
    "browse_latency_ms",
    "goodput_orders_per_s",
    "cpu_ms_per_order",
    "availability_rto_s",
    "orders_lost",
)
TOP_LEVEL_SCENARIO_KEYS = (
    "name",
    "size",
    "summary",
    "seed",
    "time_budget_s",
    "customers",
    "patience_ms",
    "primary",
    "targets",
    "client",
    "past_orders",
    "backups",
    "phases",
    "arrivals",
    "designs",
    "think",
    "retry",
    "session",
    "fault",
    "objective",
    "validity",
    "trials",
    "load",
    "knee",
    "site",
    "host",
    "first_port",
    "external",
    "threshold",
    "mix",
)
SCENARIO_FILE_BYTES_MAX = 1024 * 1024
SCENARIO_NAME_LENGTH_MAX = 60
SEED_MAX = 2**63
PRELOADED_ORDERS_MAX = 1_000_000

# A daily load curve consists of 24 hourly weights. A scenario sets the number of
# requests per day, and the number of seconds into which that day is compressed. The
# weights are scaled so that the compressed day has that expected number of requests.
HOURS_PER_DAY = 24
# Relative requests per hour, from midnight on.
_NIGHT_HOURLY_WEIGHTS = (3, 2, 1, 1, 1, 2)
NORMAL_DAY_LOAD_CURVE = (
    *_NIGHT_HOURLY_WEIGHTS,
    4,
    8,
    12,
    14,
    15,
    15,
    14,
    13,
    13,
    14,
    15,
    17,
    20,
    24,
    25,
    20,
    12,
    6,
)
# Hourly load weights for the last day to order before a holiday: high from the morning
# on.
HOLIDAY_LOAD_CURVE = (
    *_NIGHT_HOURLY_WEIGHTS,
    16,
    40,
    70,
    90,
    *(100,) * 9,
    90,
    70,
    40,
    18,
    8,
)
# Hourly load weights for a normal day with a sudden burst at noon.
BURST_LOAD_CURVE = (*NORMAL_DAY_LOAD_CURVE[:12], 150, 60, *NORMAL_DAY_LOAD_CURVE[14:])
RISING_LOAD_CURVE = tuple(range(1, HOURS_PER_DAY + 1))
CONSTANT_LOAD_CURVE = (1,) * HOURS_PER_DAY
ARRIVAL_CURVES_BY_NAME = {
    "constant": CONSTANT_LOAD_CURVE,
    "ramp": RISING_LOAD_CURVE,
    "day": NORMAL_DAY_LOAD_CURVE,
    "holiday": HOLIDAY_LOAD_CURVE,
    "burst": BURST_LOAD_CURVE,
}


@dataclass(frozen=True, slots=True)
class PhaseDurations:
    """The durations of a trial's phases. The load continues through all of them."""

    warmup_s: Seconds
    """The duration of the warm-up, which is excluded from all results. The default is 0
    if the arrival rate follows a daily curve.
    """
    baseline_s: PositiveSeconds
    """The duration of the baseline, which is the steady-state measurement without
    faults. If the arrival rate follows a daily curve, the default is `day_s`.
    """
    guard_s: Seconds
    """The gap between the fault-free measurement and the first fault. It lets the
    measured operations finish before a fault can affect them. A trial without faults
    skips this phase.
    """
    after_fault_s: Seconds
    """The duration of the phase in which faults are injected and observed. A trial
    without faults skips this phase.
    """
    repair_s: Seconds = 0.0
    """Maximum time for which the load continues while the benchmark acts as the
    operator. If it is set, the observation and the repair each end as soon as the
    target serves every operation again. It applies to trials with a single fault that
    has no `duration_s`, unless the load comes from separate generator processes.
    """

    @property
    def load_duration_s(self) -> float:
        """The total seconds in which new sessions may arrive, over all phases."""
        return self.fault_at_s + self.after_fault_s + self.repair_s

    @property
    def expected_duration_s(self) -> float:
        """An estimate of the load's duration. A repair takes about as long as an early
        end of the observation saves.
        """
        return self.fault_at_s + self.after_fault_s

    @property
    def fault_at_s(self) -> float:
        """The start of the fault phase, in seconds since the start of the load."""
        return self.warmup_s + self.baseline_s + self.guard_s

    def with_after_fault_duration(self, after_fault_s: float) -> PhaseDurations:
        """Return these phases with a load that ends `after_fault_s` after the start of
        the fault phase.
        """
        return PhaseDurations(
            self.warmup_s, self.baseline_s, self.guard_s, after_fault_s
        )

    def truncated_at(self, end_s: float) -> PhaseDurations:
        """Return these phases, shortened so that they end at second `end_s`."""
        remaining_s = end_s
        durations = []
        for length_s in (
            self.warmup_s,
            self.baseline_s,
            self.guard_s,
            self.after_fault_s + self.repair_s,
        ):
            durations.append(min(length_s, max(0.0, remaining_s)))
            remaining_s -= length_s
        return PhaseDurations(*durations)

    def phase_at(self, at_s: float) -> str:
        """Return the name of the phase that contains the time `at_s`."""
        if at_s < self.warmup_s:
            return "warmup"
        if at_s < self.warmup_s + self.baseline_s:
            return "baseline"
        return "guard" if at_s < self.fault_at_s else "after_fault"


@dataclass(frozen=True, slots=True)
class ArrivalRatePoint:
    """One point of a piecewise linear arrival rate. Times must increase."""

    at_s: Seconds
    """The time since the start of the load. Required."""
    sessions_per_s: Annotated[float, NumberRange(0, SESSIONS_PER_S_MAX)]
    """The arrival rate at that time. Required."""


@dataclass(frozen=True, slots=True)
class ThinkTime:
    """The exponentially distributed pause between the steps of a session."""

    mean_ms: float
    """The mean of the distribution; 0 disables the pause."""
    max_ms: float
    """The longest pause."""


@dataclass(frozen=True, slots=True)
class ClientRetryPolicy:
    """How a client retries a failed request. Retries use the same idempotency key,
    and stop when `patience_ms` has passed.
    """

    attempts_max: Annotated[int, NumberRange(1, 1000)]
    """Maximum number of attempts, including the first."""
    attempt_timeout_ms: Annotated[float, NumberRange(1)]
    """The timeout of one attempt."""
    backoff_ms: float
    """The delay before the next attempt."""
    jitter: Annotated[float, NumberRange(0, 1)] = 0.0
    """The fraction of the retry delay that is random, so that clients do not all retry
    at the same time.
    """


@dataclass(frozen=True, slots=True)
class SessionKind:
    """One type of client session. By default, half of the sessions buy, 40 % only
    browse, and 10 % change their address. With `--workload`, the default is one
    operation per session, drawn by the workload's weights.
    """

    name: str
    """A unique name for this type of session. Required."""
    weight: Annotated[float, NumberRange(1e-6)]
    """How often this type of session occurs, relative to the other types. Required."""
    steps: tuple[str, ...]
    """The operations, in order. The shop has `browse`, `place_order`, `track`,
    `read_profile`, `change_address` and `load_page`, which requests the storefront's
    HTML. `track` needs an earlier `place_order`. With `--workload`, name that file's
    operations. Required.
    """
    role: Annotated[str, STRING_FIELD_CHECK] = ""
    """With `--workload`: the [role](../workloads.md#roles) whose users have such
    sessions. The default is the role that the steps need, or else any.
    """


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault to inject into a component or a site."""

    kind: Annotated[str, OneOf(*FAULT_KINDS)]
    """The kind of fault. `machine-loss` silences the component, but keeps its data.
    `kill` ends its processes, so that connections are refused. `crash` ends only its
    server program, which is restarted automatically. `disk-loss`, `power-loss` and
    `corruption` damage its data, and end with the manual's recovery. Required.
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
    duration_s: PositiveSeconds | None = None
    """The time until the fault is undone. By default, the fault lasts until the last
    client has finished, or until the repair of `phases.repair_s` begins.
    """
    targets: tuple[str, ...] = ()
    """The targets into which this fault is injected. If the list is empty, the fault
    applies to every target that no other fault names.
    """
    hold_s: PositiveSeconds | None = None
    """A replacement for `phases.after_fault_s` in trials with this fault."""
    times: Annotated[int, NumberRange(1, FAULT_REPETITIONS_MAX)] = 1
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
    `of_peak` or the rate of `[arrivals]`, and runs on each target that has one of the
    fault's roles.
    """
    repeats: Annotated[int, NumberRange(1, 100)] = 1
    """Number of times that the extra trial is run. Each run has its own seed, and so
    its own moment in `within_s`. Reports show the worst run.
    """
    detection_s: Annotated[int, NumberRange(0, 600)] = 0
    """The failure detection timeout to configure on the target for the extra trial that
    `trial` names. 0 keeps the target's default.
    """
    whole_host: bool = False
    """With `--cluster`: whether the fault also hits every other component on the host
    of the component that `roles` selects. A `machine-loss` always does.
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
    command_timeout_s: Annotated[float, NumberRange(0.1, 3600)] = 60.0
    """The time limit of `inject`, and of `heal`."""
    skip_targets: tuple[str, ...] = ()
    """Those of the scenario's targets that skip the extra trial, to save time. This
    applies only if the run has exactly the scenario's targets, which `--target`,
    `--sites`, `--variant` and a workload for one backend can change.
    """
    of_peak: ShareOfPeak | None = None
    """The load of the extra trial that `trial` names, as for a `[[load]]`."""
    count: Annotated[int | str, FAULT_COUNT_CHECK] = 1
    """Number of running components that the fault hits at the same instant, or `"all"`.
    They all have the role that `roles` selects, but standbys follow the `primary`.
    Without `roles`, `"all"` hits every server of the target. If a `disk-loss` needs one
    more disk than the databases have, it takes that of their backup.
    """

    @property
    def hits_every_server(self) -> bool:
        """Whether the fault hits all components, whatever their roles."""
        return self.count == ALL_COMPONENTS and not self.roles

    def matches_any_role(self, roles: Collection[str]) -> bool:
        """Return whether the fault can hit a target whose components have `roles`."""
        if self.hits_every_server:
            return bool(roles)
        return not set(self.roles).isdisjoint(roles)

    @property
    def latest_start_at_s(self) -> float:
        """The latest time at which the fault may start."""
        return self.at_s + self.within_s


@dataclass(frozen=True, slots=True)
class HostAssignment:
    """What to run on one host, with `--cluster`. The rest is placed automatically."""

    name: str
    """The host's IPv4 address, or the `--name` of its Dask workers. Required."""
    holds: tuple[str, ...]
    """Component names such as `db1`, roles such as `validator`, or `generator` for the
    load generator. A role that several hosts hold is spread over them. Required.
    """


@dataclass(frozen=True, slots=True)
class ExternalChain:
    """What the benchmark cannot find out about a chain that you run yourself."""

    target: str
    """The target's name, such as `besu` for `--target besu:chain=URL`. Required."""
    consensus: ConsensusSettings | None = None
    """The chain's validator set, with the keys listed under `consensus` below. By
    default, it is read from the chain, or else reported as unknown.
    """
    limits: DeclaredNodeLimits | None = None
    """The limits of the chain's nodes, with the keys listed under `limits` below."""


@dataclass(frozen=True, slots=True)
class ServiceLevelObjective:
    """The service level objective (SLO). A load is sustainable if it meets the SLO."""

    success_share: Annotated[float, NumberRange(0.5, 1)]
    """Minimum fraction of orders, and of sessions, that must succeed."""
    order_latency_ms: Annotated[float, NumberRange(1)]
    """Maximum order latency at `order_quantile`."""
    order_quantile: Annotated[float, NumberRange(0.5, 0.99999)]
    """The quantile to which the latency limit applies, such as 0.99 for p99."""

    def is_met(self, is_served: bool, waited_ns: int) -> bool:
        """Return whether an order was acknowledged within the latency limit."""
        return is_served and waited_ns <= self.order_latency_ms * NS_PER_MS


@dataclass(frozen=True, slots=True)
class OperationThreshold:
    """A limit for one operation, which `compare` and `bench gate` check before any
    fault at every load below the peak. Set `latency_ms`, `success_share` or both.
    """

    operation: str
    """The name of the operation. Required."""
    latency_ms: Annotated[float, NumberRange(0.001)] | None = None
    """Maximum latency at `quantile`."""
    quantile: Annotated[float, NumberRange(0.5, 0.99999)] = 0.95
    """The quantile to which the latency limit applies."""
    success_share: Annotated[float, NumberRange(0, 1)] | None = None
    """Minimum fraction of these operations that must succeed."""


@dataclass(frozen=True, slots=True)
class LoadGeneratorLimits:
    """Limits on the load generator. A trial that exceeds any of them is invalid."""

    lag_p99_ms: Annotated[float, NumberRange(0.1)]
    """Maximum p99 of the load generator's lag, which is how long after their scheduled
    time it sends requests.
    """
    lag_share_of_p99: Annotated[float, NumberRange(0, 1)]
    """Maximum p99 of the load generator's sending delay, as a fraction of the measured
    p99 latency. The larger of this limit and `lag_p99_ms` applies.
    """
    generator_cpu_share: Annotated[float, NumberRange(0.01, 1)]
    """Maximum CPU use of a generator process, as a fraction of one core."""
    dropped_share: Annotated[float, NumberRange(0, 1)]
    """Maximum fraction of scheduled sessions that the load generator may fail to send.
    A value above 0.01 is treated as 0.01.
    """
    reruns_max: Annotated[int, NumberRange(0, 2)]
    """Maximum number of times that an invalid trial is repeated, if the time budget
    allows.
    """


@dataclass(frozen=True, slots=True)
class TracePoint:
    """One point of a load's trace, which is linear between its points."""

    at_s: Seconds
    """The time since the start of the load, including the warm-up. Required."""
    factor: Annotated[float, NumberRange(0, 1000)]
    """The multiple of the load's rate at that time. Required."""


@dataclass(frozen=True, slots=True)
class LoadLevel:
    """One load level at which every target is measured. Set one of `sessions_per_s`,
    `of_peak` and `of_knee`. The last two need the load sweep of the `[knee]` table, and
    their trials run under its CPU allowance. A scenario without load levels uses the
    rate in `[arrivals]`.
    """

    name: str
    """A unique name for the load. Required."""
    sessions_per_s: SessionsPerSecond | None
    """The arrival rate, which is the same for every target."""
    of_knee: Annotated[float, NumberRange(0.01, 1)] | None
    """The arrival rate as a fraction of the highest of `knee.steps` at which the target
    met the SLO.
    """
    with_fault: bool
    """Whether the scenario's faults are injected at this load. The default is false."""
    steps: tuple[str, ...] = ()
    """If set, every session at this load performs these operations, and the
    `[[session]]` tables are ignored.
    """
    trials: Annotated[int, NumberRange(1, 100)] | None = None
    """A replacement for `trials.count` at this load."""
    of_peak: ShareOfPeak | None = None
    """The arrival rate as a fraction of each target's own peak throughput. Without a
    `trace`, the rate rises from zero during the first half of the warm-up. If a load of
    1 or more has a higher goodput than the peak, later loads are fractions of that.
    """
    trace: tuple[TracePoint, ...] = ()
    """Points at rising times that vary the rate, such as `{ at_s = 20, factor = 4 }`.
    The first factor applies before the first point, and the last one after the last.
    """

    @property
    def is_relative(self) -> bool:
        """Whether the rate depends on what the load sweep finds for each target."""
        return self.of_peak is not None or self.of_knee is not None

    @property
    def highest_share_of_peak(self) -> float:
        """`of_peak` at the highest point of the trace, or 0 for another rate."""
        factor = max((point.factor for point in self.trace), default=1.0)
        return factor * (self.of_peak or 0.0)

    @property
    def is_overload(self) -> bool:
        """Whether the load reaches the peak, so that failed requests are expected."""
        return self.highest_share_of_peak >= 1


@dataclass(frozen=True, slots=True)
class TrialSettings:
    """How often each load is measured."""

    count: Annotated[int, NumberRange(1, 100)] = 1
    """Number of trials per load and target. Each trial starts new processes."""
    with_fault: Annotated[int, NumberRange(0, 100)] = 1
    """How many of the `count` trials include the scenario's faults."""
    equivalence_ratio: Annotated[float, NumberRange(1, 2)] = 1.1
    """Two results count as equivalent if the larger is at most this many times the
    smaller.
    """
    side_by_side: bool = False
    """Whether the targets run each extra trial of a fault at the same time, to save
    time. This applies only to local targets at the rate of `[arrivals]`.
    """


@dataclass(frozen=True, slots=True)
class SessionMix:
    """A further mix of sessions under which the load sweep counts the peak throughput.
    Trials and open-loop steps use only the scenario's own `[[session]]` tables.
    """

    name: str
    """A unique name for the mix. Required."""
    session: tuple[SessionKind, ...]
    """Its types of session, with the keys of `[[session]]`. Required."""
    targets: tuple[str, ...] = ()
    """If set, only these of the scenario's targets are measured under the mix, to save
    time. This applies only if the run has exactly the scenario's targets.
    """


PEAK_FRACTIONS_CHECK = FieldCheck(
    is_valid=lambda value: (
        isinstance(value, list | tuple)
        and all(type(item) in (int, float) and 0.01 <= item <= 1 for item in value)
    ),
    valid_value_description="a list of numbers from 0.01 to 1",
)


@dataclass(frozen=True, slots=True)
class SweepSettings:
    """The load sweep. It counts each target's peak throughput under a closed loop, in
    rounds that alternate between the targets. Open-loop steps at fractions of the peak
    then give the latency curve and the throughput within the SLO. A scenario
    without this table has no sweep.
    """

    start_sessions_per_s: Annotated[float, NumberRange(0.1, SESSIONS_PER_S_MAX)] = 100.0
    """A rough guess at the peak. The first round plans and funds sessions for four
    times this rate, and is repeated with more if they run out.
    """
    sessions_per_s_max: Annotated[float, NumberRange(0.1, SESSIONS_PER_S_MAX)] = 3200.0
    """The highest rate to send. A peak at this rate is reported as a lower bound."""
    warmup_s: Seconds = 3.0
    """The warm-up before each round and each step. A round's warm-up continues while
    the target still gets faster.
    """
    measured_s: PositiveSeconds = 30.0
    """The measured time of each round and each step. A step runs longer if it needs
    more orders to estimate the SLO's latency quantile.
    """
    order_quantile: Annotated[float, NumberRange(0.5, 0.99999)] | None = None
    """A replacement for `objective.order_quantile` during the sweep."""
    orders: Annotated[int, NumberRange(20, 1_000_000)] | None = None
    """Number of orders that each step needs. By default, it is enough to estimate the
    SLO's latency quantile. Set a lower number only for a rough result.
    """
    after_trial: bool = False
    """Whether to run the first round right after the target's first valid trial,
    reusing its processes once they have recovered. Other rounds start new processes.
    """
    server_cores: Annotated[float, NumberRange(0, 1024)] | None = None
    """The CPU allowance of each server during the sweep and in trials with `of_peak` or
    `of_knee`, in cores: at least 0.05, or 0 to let the servers share the machine. The
    default is 0.2, or less if the machine is too small. `--server-cores` overrides it.
    """
    rounds: Annotated[int, NumberRange(1, 100)] = 3
    """Number of times that each target's peak is counted. Reports give the median."""
    start_clients: Annotated[int, NumberRange(1, CLIENTS_MAX // 4)] = 1
    """The lowest level of the ladder of client counts. It must be too low to saturate
    the target. Raising it saves time on a chain with slow blocks.
    """
    steps: Annotated[tuple[float, ...], PEAK_FRACTIONS_CHECK] = (0.25, 0.5, 0.75, 0.9)
    """The rates of the open-loop steps, as fractions of the peak. A fraction is
    measured as often as it is listed. With an empty list, only the peak is measured.
    """
    mix: str = "default"
    """The name of the scenario's own mix of sessions, if it has `[[mix]]` tables."""
    keep_running: bool = False
    """Whether a local target keeps running between its trial and the rounds of its
    sweep, which saves its restarts. Its first round then follows all the trials. It is
    still stopped if its idle CPU would disturb other targets.
    """
    step_s: PositiveSeconds | None = None
    """A replacement for `measured_s` in the open-loop steps."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """A complete scenario. `source` is its TOML text, `client` names the HTTP library
    to use, and `past_orders` is the number of orders placed before the load.
    """

    name: str
    size: str
    summary: str
    seed: int
    phases: PhaseDurations
    arrivals: tuple[ArrivalRatePoint, ...]
    time_budget_s: float
    customers: int
    zipf_exponent: float
    quantity_max: int
    patience_ms: float
    think: ThinkTime
    retry: ClientRetryPolicy
    sessions: tuple[SessionKind, ...]
    faults: tuple[Fault, ...]
    objective: ServiceLevelObjective
    validity: LoadGeneratorLimits
    primary: tuple[str, ...]
    targets: tuple[str, ...]
    trials: TrialSettings
    loads: tuple[LoadLevel, ...]
    knee: SweepSettings | None
    client: str
    source: str
    past_orders: int = 0
    backups: bool = False
    sites: "tuple[Site, ...]" = ()
    site_arrivals: tuple[tuple[ArrivalRatePoint, ...], ...] = ()
    """Each site's arrival rate curve, shifted to the site's time zone. Empty unless the
    scenario uses a daily curve.
    """
    ends_with_load: bool = False
    """Whether client sessions stop when the load ends, instead of finishing their
    remaining steps. The load sweep sets this.
    """
    hosts: tuple[HostAssignment, ...] = ()
    first_port: int = DEFAULT_CLUSTER_BASE_PORT
    externals: tuple[ExternalChain, ...] = ()
    workload: WorkloadProfile = SHOP_WORKLOAD
    thresholds: tuple[OperationThreshold, ...] = ()
    mixes: tuple[SessionMix, ...] = ()
    is_closed_loop: bool = False
    """Whether a set number of clients run the sessions one after another. `arrivals`
    then only limits their rate, and together with `phases` their number.
    """
    first_load_only: tuple[str, ...] = ()

    @property
    def main_targets(self) -> tuple[str, ...]:
        """The targets that get more than the first load."""
        return tuple(name for name in self.targets if name not in self.first_load_only)

    def has_own_targets(self, run_targets: Iterable[str]) -> bool:
        """Return whether a run measures this scenario's targets. Only then do the
        settings apply that let a target skip a measurement.
        """
        return {*run_targets} in ({*self.targets}, {*self.main_targets})

    def is_first_load_only(self, target: str, run_targets: Iterable[str]) -> bool:
        """Return whether a target of a run skips the faults, the load sweep and all
        loads but the first.
        """
        return target in self.first_load_only and self.has_own_targets(run_targets)

    @property
    def mix_names(self) -> list[str]:
        """The names of the load sweep's mixes, beginning with the scenario's own."""
        if self.knee is None:
            return []
        return [self.knee.mix, *(mix.name for mix in self.mixes)]

    def with_mixes_for(self, target: str, run_targets: Iterable[str]) -> Scenario:
        """Return this scenario without the mixes that a target of a run skips, and
        without the load sweep if the target skips all of it.
        """
        if not self.has_own_targets(run_targets):
            return self
        if target in self.first_load_only:
            return replace(self, knee=None, mixes=())
        mixes = (m for m in self.mixes if not m.targets or target in m.targets)
        return replace(self, mixes=tuple(mixes))

    def with_mix(self, name: str) -> Scenario:
        """Return this scenario with the sessions of one of `mix_names`."""
        for mix in self.mixes:
            if mix.name == name:
                return replace(self, sessions=mix.session)
        return self

    @property
    def slo_for_load_sweep(self) -> ServiceLevelObjective:
        """The SLO by which the load sweep is judged."""
        if self.knee is None or self.knee.order_quantile is None:
            return self.objective
        return replace(self.objective, order_quantile=self.knee.order_quantile)

    @property
    def has_relative_load(self) -> bool:
        """Whether a trial's rate depends on the load sweep, which then runs first."""
        has_relative_fault = any(fault.of_peak for fault in self.faults)
        return has_relative_fault or any(load.is_relative for load in self.loads)

    @property
    def fault_trial_names(self) -> list[str]:
        """The distinct values of the faults' `trial` field, each of which names an
        extra trial.
        """
        return list(dict.fromkeys(f.trial for f in self.faults if f.trial))

    @property
    def requests_per_session(self) -> float:
        """Average number of steps per session."""
        total = sum(kind.weight for kind in self.sessions)
        return sum(kind.weight * len(kind.steps) for kind in self.sessions) / total

    @property
    def orders_per_session(self) -> float:
        """Average number of the workload's counted operations per session."""
        total = sum(kind.weight for kind in self.sessions)
        counted_ops = self.workload.counted
        steps = ((k.weight, step) for k in self.sessions for step in k.steps)
        return sum(share for share, step in steps if step in counted_ops) / total

    @property
    def operations(self) -> tuple[str, ...]:
        """The operations that any session performs, in the canonical order."""
        step_names = {step for kind in self.sessions for step in kind.steps}
        return tuple(
            name for name in self.workload.operation_names if name in step_names
        )


DEFAULT_LOAD_LEVEL = LoadLevel("declared", None, None, with_fault=True)


def get_load_levels(scenario: Scenario) -> tuple[LoadLevel, ...]:
    """Return the scenario's load levels. If it has none, return a single load that uses
    the rate in `[arrivals]`.
    """
    return scenario.loads or (DEFAULT_LOAD_LEVEL,)


def load_level_named(scenario: Scenario, name: str) -> LoadLevel:
    """Return the load of a trial. `name` is that of a load level, or the `trial` name
    of a fault. Any other trial uses the rate in `[arrivals]`.
    """
    for load in scenario.loads:
        if load.name == name:
            return load
    shares = (f.of_peak for f in scenario.faults if f.trial == name and f.of_peak)
    return LoadLevel(name, None, None, with_fault=True, of_peak=next(shares, None))


def mix_of_load(scenario: Scenario, load: LoadLevel) -> str | None:
    """Return the name of the sweep's mix that has the sessions of a load, if any."""
    for name in scenario.mix_names:
        steps = {kind.steps for kind in scenario.with_mix(name).sessions}
        if not load.steps or steps == {load.steps}:
            return name
    return None


def faults_for_target(
    scenario: Scenario, target: str, trial: str = ""
) -> tuple[Fault, ...]:
    """Return the faults to inject into a target.

    Only faults whose `trial` field equals `trial` are considered. If some of these
    faults name the target in their `targets` field, they are returned. Otherwise the
    faults with an empty `targets` field are returned.
    """
    faults = [fault for fault in scenario.faults if fault.trial == trial]
    names = {target, base_target_name(target)}
    targeted = tuple(fault for fault in faults if names & {*fault.targets})
    return targeted or tuple(fault for fault in faults if not fault.targets)


def derive_scenario_for_trial(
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
    fault_trial = load_name if load_name in scenario.fault_trial_names else ""
    faults = faults_for_target(scenario, target, fault_trial) if with_fault else ()
    phases = scenario.phases
    load = load_level_named(scenario, load_name)
    if fault_trial and not load.is_relative:
        phases = replace(
            phases, baseline_s=min(phases.baseline_s, MAX_BASELINE_IN_FAULT_TRIAL_S)
        )
    if not with_fault:
        phases = PhaseDurations(phases.warmup_s, phases.baseline_s, 0.0, 0.0)
    elif hold_times_s := [fault.hold_s for fault in faults if fault.hold_s is not None]:
        phases = replace(phases, after_fault_s=max(hold_times_s))
    if [(fault.times, fault.duration_s) for fault in faults] != [(1, None)]:
        phases = replace(phases, repair_s=0.0)
    derived = replace(scenario, phases=phases, faults=faults)
    if load.steps:
        derived = replace(derived, sessions=(SessionKind(load.name, 1.0, load.steps),))
    if sessions_per_s is None:
        return derived
    arrivals = tuple(
        ArrivalRatePoint(point.at_s, point.factor * sessions_per_s)
        for point in _trace_of_load(load, phases)
    )
    return replace(derived, arrivals=arrivals, site_arrivals=())


def _trace_of_load(load: LoadLevel, phases: PhaseDurations) -> tuple[TracePoint, ...]:
    if load.trace:
        return load.trace
    if load.of_peak is not None and phases.warmup_s:
        ramp_s = RAMP_SHARE_OF_WARMUP * phases.warmup_s
        return TracePoint(0.0, 0.0), TracePoint(ramp_s, 1.0)
    return (TracePoint(0.0, 1.0),)


def derive_scenario_for_sweep_step(
    scenario: Scenario, sessions_per_s: float
) -> Scenario:
    """Return the scenario for one fixed-rate measurement of the load sweep. The
    measurement lasts long enough to estimate the SLO's latency quantile.
    """
    assert scenario.knee is not None, "a scenario without a sweep has no probes"
    # Estimating a latency quantile needs ten samples above that quantile. Add a 10 %
    # margin to the required number of orders, because arrivals are random.
    min_orders = 1.1 * (10 / (1 - scenario.slo_for_load_sweep.order_quantile))
    orders_per_s = sessions_per_s * scenario.orders_per_session
    min_orders = scenario.knee.orders or min_orders
    step_s = scenario.knee.step_s or scenario.knee.measured_s
    measured_s = max(step_s, min_orders / orders_per_s)
    return replace(
        derive_scenario_for_trial(scenario, "", sessions_per_s, with_fault=False),
        phases=PhaseDurations(scenario.knee.warmup_s, measured_s, 0.0, 0.0),
        objective=scenario.slo_for_load_sweep,
        ends_with_load=True,
    )


def derive_scenario_for_closed_loop(scenario: Scenario, sessions: float) -> Scenario:
    """Return the scenario of a closed loop that has about `sessions` sessions to run.
    They have no think time, which would only raise the number of clients needed.
    """
    assert scenario.knee is not None, "a closed loop is part of a load sweep"
    rate = scenario.knee.sessions_per_s_max
    sessions = max(sessions, PLANNED_SESSIONS_MIN)
    return replace(
        derive_scenario_for_trial(scenario, "", rate, with_fault=False),
        phases=PhaseDurations(0.0, sessions / rate, 0.0, 0.0),
        think=ThinkTime(0.0, 0.0),
        is_closed_loop=True,
    )


def derive_scenario_for_stored_trial(
    scenario: Scenario, target: str, facts: Mapping[str, Any]
) -> Scenario:
    """Return the scenario of a stored trial, from the trial's saved metadata."""
    if "load_name" not in facts:
        return scenario
    rate = facts["sessions_per_s"]
    with_fault = bool(facts["with_fault"])
    return derive_scenario_for_trial(
        scenario, target, rate, with_fault, facts["load_name"]
    )


def session_rate_for_load(
    load: LoadLevel,
    knee_sessions_per_s: float | None,
    peak_sessions_per_s: float | None = None,
) -> float | None:
    """Return a load's sessions per second, given the target's maximum sustained rate
    and its peak. None means that the rate in `[arrivals]` applies, or that the load is
    a share of a peak that is unknown.
    """
    if load.of_peak is not None:
        return peak_sessions_per_s and load.of_peak * peak_sessions_per_s
    if load.of_knee is None:
        return load.sessions_per_s
    assert knee_sessions_per_s is not None, "the knee is searched first"
    return load.of_knee * knee_sessions_per_s


def daily_arrival_curve(
    curve: str,
    requests_per_day: float,
    day_s: float,
    requests_per_session: float,
    utc_offset_h: float = 0.0,
) -> tuple[ArrivalRatePoint, ...]:
    """Return the arrival rate over one compressed UTC day as a piecewise linear curve.

    Each hourly weight applies at the middle of its hour, the curve is periodic, and
    `utc_offset_h` shifts it to local time.
    """
    whole_hours, fraction = divmod(utc_offset_h, 1)
    hourly = ARRIVAL_CURVES_BY_NAME[curve]
    weights = [
        hourly[int(hour + whole_hours) % HOURS_PER_DAY] * (1 - fraction)
        + hourly[int(hour + whole_hours + 1) % HOURS_PER_DAY] * fraction
        for hour in range(HOURS_PER_DAY)
    ]
    hour_s = day_s / HOURS_PER_DAY
    midnight = (weights[0] + weights[-1]) / 2
    shape = [
        (0.0, midnight),
        *(((hour + 0.5) * hour_s, weight) for hour, weight in enumerate(weights)),
        (day_s, midnight),
    ]
    sessions = requests_per_day / requests_per_session
    scale = sessions / area_under_curve(shape)
    return tuple(ArrivalRatePoint(time_s, weight * scale) for time_s, weight in shape)


def area_under_curve(points: list[tuple[float, float]]) -> float:
    """Return the area under a piecewise linear curve."""
    return sum(
        (right[0] - left[0]) * (left[1] + right[1]) / 2
        for left, right in pairwise(points)
    )
