"""Computes one trial's results and validity from its samples.

Validity checks (`Gate`) decide whether a trial measured the target rather than the load
generator. By default, the generator's p99 scheduling delay ("lag") must be within max(5
ms, 10 % of the reported p99 latency). It may use at most 80 % of a core, and drop at
most 0.1 % of the sessions. A trial that fails a check is INVALID: it is published with
the reason, but is not compared.

Resource use is measured over the baseline, the steady phase before any fault. All of it
is attributed to the workload's counted operations, which the fields call orders. Other
programs on the machine add latency. Their effect appears as generator lag, and as CPU
time that neither the target nor the generator used.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate, pairwise
from statistics import median
from typing import Any

from chandlery.bench.analysis.cost import used
from chandlery.bench.analysis.faults import FaultTimeline, fault_timelines
from chandlery.bench.analysis.objective import (
    Failure,
    Judgement,
    failures_of,
    judge,
    was_unsent,
)
from chandlery.bench.analysis.orders import Check, OrderVerdict, run_checks
from chandlery.bench.analysis.statistics import (
    LatencyHistogram,
    LatencySummary,
    rank_quantile_ms,
    summarize,
)
from chandlery.bench.analysis.terms import (
    has_counted,
    terms_of,
    why_not_audited,
)
from chandlery.bench.results.folder import HEAL_FAILED, INJECT_FAILED
from chandlery.bench.results.history import RawTrial, chosen
from chandlery.bench.results.records import (
    TrialRecord,
)
from chandlery.bench.results.samples import NS_PER_S, Record
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.scenario import (
    HOURS,
    Objective,
    Phases,
    Scenario,
    Validity,
)
from chandlery.bench.workload.schedule import shard_of
from chandlery.bench.workload.shop import SHOP

HOST_SILENCE_S_MAX = 5.0
"""Maximum time for which a host of a cluster may leave a ping unanswered."""
UNSENT_SHARE_MAX = 0.01
"""Maximum fraction of the load that may go unsent, whatever the scenario allows."""


@dataclass(frozen=True, slots=True)
class Gate:
    """One validity check of a trial: a measured value and its allowed maximum."""

    name: str
    found: float
    allowed: float
    unit: str
    words: str = ""
    """A description that replaces the generated `sentence`, if set."""

    @property
    def holds(self) -> bool:
        """True if the measured value is allowed."""
        return self.found <= self.allowed

    @property
    def sentence(self) -> str:
        """A one-line description of the check's result."""
        if self.words:
            return self.words
        relation = "within" if self.holds else "ABOVE"
        return (
            f"{self.name} {self.found:.3g} {self.unit}, {relation} the allowed "
            f"{self.allowed:.3g} {self.unit}"
        )


def gates(
    raw: RawTrial, measured: Sequence[Record], phases: Phases, limits: Validity
) -> list[Gate]:
    """Return the checks that decide whether a trial's measurement is valid.

    The load generator's lag is the larger of two delays: how late operations started,
    and how late a sleeping task woke up. With several generators, the worst one counts.
    """
    by_operation: dict[str, list[int]] = {}
    for record in measured:
        by_operation.setdefault(record.operation, []).append(record.latency_ns)
    reported_p99_ms = min(
        (rank_quantile_ms(values, 0.99) or 0.0 for values in by_operation.values()),
        default=0.0,
    )
    seconds = [line for line in raw.lag if _is_baseline(line["second"], phases)]
    loads = raw.record.loads
    count = len(loads)
    lag_ms = max(_lag_p99_ms(measured, seconds, own, count) for own in range(count))
    # After a stall, one sample can cover more than a second, so cap CPU use at one
    # core.
    cpu_shares = (min(1.0, line["generator_cpu_ms"] / 1000) for line in seconds)
    special = _disturbances(raw)
    unsent_max = min(limits.dropped_share, UNSENT_SHARE_MAX)
    after = chosen(raw.records, lambda r: r.intended_ns >= phases.fault_at_s * NS_PER_S)
    parts = (measured, after) if phases.after_fault_s else (measured,)
    if unsent := max(sum(map(was_unsent, part)) / max(len(part), 1) for part in parts):
        special.append(Gate("operations not sent", unsent, unsent_max, "of all"))
    return [
        *special,
        Gate(
            "generator lag p99",
            lag_ms,
            max(limits.lag_p99_ms, limits.lag_share_of_p99 * reported_p99_ms),
            "ms",
        ),
        Gate(
            "generator CPU",
            max(cpu_shares, default=0.0),
            limits.generator_cpu_share,
            "of a core",
        ),
        Gate(
            "dropped arrivals",
            max(load.dropped_share for load in loads),
            unsent_max,
            "of all",
        ),
    ]


def _disturbances(raw: RawTrial) -> list[Gate]:
    """Return the extra validity checks of a trial in which a fault's command failed, a
    user injected faults manually, or the load was interrupted.
    """
    special = []
    if failed := raw.reasons(INJECT_FAILED) + raw.reasons(HEAL_FAILED):
        special.append(
            Gate("failed commands", len(failed), 0, "times", "; ".join(failed))
        )
    if (silence_s := raw.record.host_silence_s) is not None:
        special.append(Gate("silence of a host", silence_s, HOST_SILENCE_S_MAX, "s"))
    if raw.by_hand:
        special.append(Gate("parts touched by hand", raw.by_hand, 0, "times"))
    if (end_s := raw.record.interrupted_s) is not None:
        words = f"interrupted after {end_s:.0f} s of load: the trial is incomplete"
        special.append(Gate("interruptions", 1, 0, "times", words))
    return special


OBSERVER_LAG = "block observer lag p90"
OBSERVER_SHARE_OF_SLO = 0.5
OBSERVER_SHARE_OF_P95 = 0.25


def observer_gates(
    raw: RawTrial, orders: Sequence[Record], objective: Objective
) -> list[Gate]:
    """Return the check that a chain's client read the blocks in time, if it has one.

    The lag is the time from a block's announcement until the client had its receipts.
    It may reach half of the SLO's latency limit, or a quarter of the p95 latency of
    `orders` if the target is slow anyway. Its p90 counts, so that a few blocks that an
    injected fault delayed do not invalidate the trial.
    """
    histogram = sorted(
        (lag_ms, count)
        for line in raw.observations
        for lag_ms, count in line.get("observer_lags_ms", ())
    )
    if not histogram:
        return []
    totals = [*accumulate(count for _, count in histogram)]
    lag_ms = histogram[bisect_left(totals, 0.9 * totals[-1])][0]
    p95_ms = rank_quantile_ms([record.latency_ns for record in orders], 0.95) or 0.0
    allowed_ms = max(
        OBSERVER_SHARE_OF_SLO * objective.order_latency_ms,
        OBSERVER_SHARE_OF_P95 * p95_ms,
    )
    words = (
        f"the benchmark's block observer fell behind by {lag_ms:,.0f} ms (p90), so "
        "latencies and timeouts are not the target's; the node may lack "
        "eth_getBlockReceipts or limit the request rate"
    )
    return [Gate(OBSERVER_LAG, lag_ms, allowed_ms, "ms", words * (lag_ms > allowed_ms))]


def _lag_p99_ms(
    measured: Sequence[Record], seconds: list[dict[str, Any]], own: int, count: int
) -> float:
    """Return one load generator's p99 lag. This is the larger of the p99 delay in
    starting operations and the p99 delay in waking a sleeping task.
    """
    mine = [r.lag_ns for r in measured if shard_of(r.customer, count) == own]
    woken_us = [
        lag
        for line in seconds
        if line.get("generator", 0) == own
        for lag in line["lags_us"]
    ]
    return max(
        rank_quantile_ms(mine, 0.99) or 0.0,
        rank_quantile_ms([lag * 1000 for lag in woken_us], 0.99) or 0.0,
    )


def _is_baseline(second: int, phases: Phases) -> bool:
    end_s = phases.warmup_s + phases.baseline_s
    return phases.warmup_s <= second and second + 1 <= end_s


@dataclass(frozen=True, slots=True)
class Blocks:
    """The blocks that the client observed during the load. A block's time is when the
    client had both the block and its receipts, in seconds since the start of the load.
    """

    final_s: list[float]
    median_interval_s: float | None
    longest_gap_s: float | None
    longest_gap_from_s: float | None
    largest: int
    transactions: int
    signed_anew: int
    verifying_cpu_s: float | None = None
    """CPU seconds used by the client-side proxy that verifies node responses, if any.
    """


def blocks_of(observations: list[dict[str, Any]], load_s: float) -> Blocks | None:
    """Summarize the blocks that became final during the load, if there are any."""
    seen = sorted(
        (line["final_ns"] / 1e9, line["transactions"])
        for line in observations
        if "final_ns" in line and 0 <= line["final_ns"] / 1e9 <= load_s
    )
    if not seen:
        return None
    moments = [moment for moment, _ in seen]
    gaps = [(after - before, before) for before, after in pairwise(moments)]
    longest = max(gaps, default=None)
    return Blocks(
        moments,
        median(gap for gap, _ in gaps) if gaps else None,
        None if longest is None else longest[0],
        None if longest is None else longest[1],
        max(count for _, count in seen),
        sum(count for _, count in seen),
        sum(line.get("signed_anew", 0) for line in observations),
        _spent(observations, load_s),
    )


def _spent(observations: list[dict[str, Any]], load_s: float) -> float | None:
    samples = [
        line["verifying_cpu_s"]
        for line in observations
        if "verifying_cpu_s" in line and 0 <= line["at_ns"] / 1e9 <= load_s
    ]
    return max(samples) - min(samples) if samples else None


@dataclass(frozen=True, slots=True)
class LimitHit:
    """The number of requests of a load that one limit of the target refused, delayed or
    split, and the first of its messages.
    """

    limit: str
    requests: int
    message: str


def merged_hits(hits: Iterable[LimitHit]) -> list[LimitHit]:
    """Add up the requests that hit the same limit."""
    found: dict[str, LimitHit] = {}
    for hit in hits:
        first = found.get(hit.limit, replace(hit, requests=0))
        found[hit.limit] = replace(first, requests=first.requests + hit.requests)
    return list(found.values())


def hits_of(raw: RawTrial) -> list[LimitHit]:
    """Return the limits that a trial's load hit, over all load generators."""
    return merged_hits(LimitHit(**line) for line in raw.observations if "limit" in line)


@dataclass(frozen=True, slots=True)
class ComponentCost:
    """One component's resource use between two samples, and per order."""

    name: str
    role: str
    cpu_s: float
    written_bytes: float
    rss_bytes: int
    cpu_ms_per_order: float | None
    written_bytes_per_order: float | None
    sent_bytes_per_order: float | None = None
    """The TCP payload sent to other hosts, which is measured only on a cluster."""


@dataclass(frozen=True, slots=True)
class Cost:
    """All components' resource use during the measured phase before any fault.
    `seconds` is the length of that phase. `is_partial` means that the target also has
    an external database, whose use is unknown. There are then no totals per order.
    """

    seconds: float
    orders: int
    components: tuple[ComponentCost, ...]
    is_partial: bool = False
    blocks: int = 0
    """Number of blocks that a chain finalized in that phase."""

    @property
    def cpu_s(self) -> float:
        """CPU seconds of all components."""
        return sum(component.cpu_s for component in self.components)

    @property
    def cpu_ms_per_order(self) -> float | None:
        """The CPU milliseconds per order of all components, or None without orders."""
        if self.is_partial or not self.orders:
            return None
        return self.cpu_s * 1000 / self.orders

    @property
    def written_bytes_per_order(self) -> float | None:
        """The bytes written per order by all components, or None without orders."""
        if self.is_partial or not self.orders:
            return None
        return sum(c.written_bytes for c in self.components) / self.orders


def baseline_cost(raw: RawTrial, workload: WorkloadProfile = SHOP) -> Cost | None:
    """Return the resource use and the number of completed orders in the measured phase
    before any fault. Return None if its first or last resource sample is missing.
    """
    edges = baseline_edges(raw)
    if edges is None:
        return None
    first, last = edges
    orders = sum(
        record.operation in workload.counted
        and record.outcome == "ok"
        and first["at_ns"] <= record.final_ns < last["at_ns"]
        for record in raw.records
    )
    rss_bytes = {c["name"]: c["rss_bytes"] for c in last["components"]}
    components = tuple(
        ComponentCost(
            name,
            usage.role,
            usage.cpu_s,
            usage.written_bytes,
            rss_bytes[name],
            usage.cpu_per_order(orders, 1000) if orders else None,
            usage.written_bytes / orders if orders else None,
            usage.sent_bytes / orders
            if orders and usage.sent_bytes is not None
            else None,
        )
        for name, usage in used(first, last).items()
    )
    blocks = sum(
        first["at_ns"] <= line.get("final_ns", -1) < last["at_ns"]
        for line in raw.observations
    )
    seconds = (last["at_ns"] - first["at_ns"]) / 1e9
    return Cost(seconds, orders, components, blocks=blocks)


def baseline_edges(raw: RawTrial) -> tuple[dict[str, Any], dict[str, Any]] | None:
    """Return the resource samples taken at the start and end of the measured phase
    before any fault, or None if either is missing.
    """
    by_label = {line["label"]: line for line in raw.components if line["components"]}
    first, last = by_label.get("baseline_start"), by_label.get("baseline_end")
    return None if first is None or last is None else (first, last)


# The default limits on the load generator's lag and CPU use. They are used to detect a
# busy machine, even if the scenario sets other limits.
USUAL = Validity(
    lag_p99_ms=5.0,
    lag_share_of_p99=0.1,
    generator_cpu_share=0.8,
    dropped_share=0.001,
    reruns_max=0,
)
# Other programs count as interference if they use at least this fraction of all cores.
OTHERS_SHARE = 0.2


@dataclass(frozen=True, slots=True)
class Busy:
    """How busy the machine was during a trial.

    The `*_cores` fields are the average cores used by the target, by other programs and
    by the load generator, or None if not measured. `late` lists the validity checks
    that the load generator failed under the default limits.
    """

    cores: int | None
    target_cores: float | None
    other_cores: float | None
    late: tuple[Gate, ...]
    generator_cores: float | None = None
    full_after_fault_s: int = 0
    """Number of seconds, after the first fault, in which a load generator exceeded its
    CPU limit.
    """
    busiest_host_share: float = 0.0
    """The largest fraction of a cluster host's cores used by other programs."""

    @property
    def machine_share(self) -> float | None:
        """The fraction of the machine's CPU that all programs used together."""
        used = self.target_cores, self.other_cores, self.generator_cores
        return sum(filter(None, used)) / self.cores if self.cores else None

    @property
    def has_others(self) -> bool:
        """True if other programs used at least OTHERS_SHARE of the machine's cores."""
        if self.cores is None or self.other_cores is None:
            return False
        return (
            max(self.other_cores / self.cores, self.busiest_host_share) >= OTHERS_SHARE
        )

    @property
    def is_busy(self) -> bool:
        """True if other programs or an overloaded generator may have skewed results."""
        return self.has_others or bool(self.late)


def busy_of(raw: RawTrial, measured: Sequence[Record], phases: Phases) -> Busy:
    """Return how busy the machine was in a trial. `measured` holds the operations of
    the measured phase before any fault.
    """
    missed = [g for g in gates(raw, measured, phases, USUAL) if not g.holds]
    # An interruption or a failed command does not indicate a busy machine. Only those
    # validity checks have a non-empty `words` field.
    late = tuple(gate for gate in missed if not gate.words)
    full = {
        line["second"]
        for line in raw.lag
        if phases.fault_at_s <= line["second"] < phases.load_s
        if line["generator_cpu_ms"] > 1000 * USUAL.generator_cpu_share
    }
    edges = baseline_edges(raw)
    if edges is None or any("machine" not in edge for edge in edges):
        return Busy(None, None, None, late, None, len(full))
    first, last = edges
    seconds = (last["at_ns"] - first["at_ns"]) / 1e9
    target_s = sum(usage.cpu_s for usage in used(first, last).values())
    start_s, end_s = phases.warmup_s, phases.warmup_s + phases.baseline_s
    generator_s = sum(
        line["generator_cpu_ms"] / 1000
        for line in raw.lag
        if start_s <= line["second"] < end_s
    )
    all_s = last["machine"]["cpu_s"] - first["machine"]["cpu_s"]
    others = zip(*(edge["machine"].get("others_s", ()) for edge in edges), strict=True)
    return Busy(
        last["machine"]["cores"],
        target_s / seconds,
        max(0.0, all_s - target_s - generator_s) / seconds,
        late,
        generator_s / seconds,
        len(full),
        max(((after - before) / seconds for before, after in others), default=0.0),
    )


@dataclass(frozen=True, slots=True)
class PlaceResult:
    """The results for the customers at one geographic site.

    Latencies are from before any fault, and are None with too few samples.
    `after_fault` counts the sessions from the first fault on. `served_after` counts how
    many of those sessions fully succeeded.
    """

    name: str
    orders: int
    look_ms: float | None
    order_ms: float | None
    order_p95_ms: float | None
    after_fault: int
    served_after: int


def places_of(
    records: Sequence[Record],
    baseline: Sequence[Record],
    scenario: Scenario,
    first_fault_s: float | None,
) -> list[PlaceResult]:
    """Return one result for each site of the scenario."""
    count, look, order = len(scenario.sites), "read", "measured"
    group_of = {scenario.workload.main_read: look}
    group_of |= dict.fromkeys(scenario.workload.counted, order)
    waits = {
        (site, operation): LatencyHistogram()
        for site in range(count)
        for operation in (look, order)
    }
    for record in baseline if count else ():
        key = shard_of(record.customer, count), group_of.get(record.operation, "other")
        if key in waits and record.outcome != "failed":
            waits[key].record(record.latency_ns)
    visits: list[dict[int, bool]] = [{} for _ in range(count)]
    for record in records if count and first_fault_s is not None else ():
        if record.final_ns >= (first_fault_s or 0.0) * 1e9:
            seen = visits[shard_of(record.customer, count)]
            is_served = record.outcome == "ok" and seen.get(record.session, True)
            seen[record.session] = is_served
    return [
        PlaceResult(
            site.name,
            waits[number, order].count,
            waits[number, look].quantile_ms(0.5),
            waits[number, order].quantile_ms(0.5),
            waits[number, order].quantile_ms(0.95),
            len(visits[number]),
            sum(visits[number].values()),
        )
        for number, site in enumerate(scenario.sites)
    ]


JOURNEY, SESSION = "a buyer's whole session", "whole session"


@dataclass(frozen=True, slots=True)
class OperationResult:
    """The results for one kind of operation in the measured phase before any fault.

    Latency counts from the scheduled start. Timed-out operations count with their full
    duration, and failed operations are left out of the latency.
    """

    operation: str
    count: int
    ok: int
    failed: int
    unknown: int
    retried: int
    latency: LatencySummary
    service: LatencySummary
    accepted: LatencySummary | None
    distribution: LatencyHistogram


@dataclass(frozen=True, slots=True)
class Period:
    """The orders that began in one period of a trial with a varying arrival rate.

    `at_s` is the middle of the period, and `orders_per_s` counts acknowledged orders. A
    percentile is None if the period has too few orders for it.
    """

    at_s: float
    orders_per_s: float
    p50_ms: float | None
    p95_ms: float | None


@dataclass(frozen=True, slots=True)
class TrialResult:
    """The results of one trial. `orders` is None if the stored orders could not be read
    back from the target; it is then unknown whether any were lost.
    """

    number: int
    seed: int
    load_name: str
    repetition: int
    gates: list[Gate]
    sessions: int
    offered_orders_per_s: float
    goodput_orders_per_s: float
    operations: dict[str, OperationResult]
    journey: OperationResult
    shopper_success_share: float
    cost: Cost | None
    faults: list[FaultTimeline]
    orders: OrderVerdict | None
    checks: list[Check]
    goodput_per_second: list[tuple[int, int]]
    order_points: list[tuple[float, float, str]]
    load_s: float
    requests_per_s_max: float
    blocks: Blocks | None
    busy: Busy
    facts: dict[str, Any]
    objective: Judgement
    failures: list[Failure]
    places: list[PlaceResult] = field(default_factory=list)
    periods: list[Period] = field(default_factory=list)
    limits_hit: list[LimitHit] = field(default_factory=list)
    workload: WorkloadProfile = SHOP
    combined: OperationResult | None = None
    """All counted operations together, if the workload has several."""

    @property
    def not_audited(self) -> str:
        """Why the workload cannot be audited, or "" if it can."""
        return why_not_audited(self.workload)

    @property
    def record(self) -> TrialRecord:
        """`facts`, typed and with the defaults of earlier releases."""
        return TrialRecord.of(self.facts)

    @property
    def counted(self) -> OperationResult | None:
        """The results of the counted operations, or None if the trial has none."""
        return self.combined or self.operations.get(self.workload.counted[0])

    @property
    def is_valid(self) -> bool:
        """True if the trial passed every validity check."""
        return all(gate.holds for gate in self.gates)

    @property
    def interrupted_s(self) -> float | None:
        """The time at which the load was interrupted, or None for a complete trial."""
        return self.record.interrupted_s

    @property
    def passes(self) -> bool:
        """True if no correctness check failed. In a complete trial, being unable to
        read back the stored orders counts as a failure.
        """
        return all(c.passed is not False for c in self.checks)


def analyse_trial(raw: RawTrial, scenario: Scenario, number: int) -> TrialResult:
    """Compute one trial's results. `scenario` must be the scenario of this trial, with
    its rate and faults, not that of the whole run.
    """
    phases, workload, stored = scenario.phases, scenario.workload, raw.record
    baseline = in_phase(raw.records, scenario, "baseline")
    all_orders = chosen(raw.records, lambda r: r.operation in workload.counted)
    orders = in_phase(all_orders, scenario, "baseline")
    verdict, checks = _audit(raw, workload)
    lost = None if verdict is None else set(verdict.lost)
    return TrialResult(
        number=number,
        seed=stored.seed,
        load_name=stored.load_name,
        repetition=stored.repetition,
        gates=gates(raw, baseline, phases, scenario.validity)
        + observer_gates(raw, orders, scenario.objective),
        sessions=stored.load.sessions,
        offered_orders_per_s=len(orders) / phases.baseline_s,
        goodput_orders_per_s=_goodput_per_s(all_orders, phases),
        operations={
            name: _operation(name, chosen(baseline, partial(_is, name)))
            for name in scenario.operations
        },
        journey=_journey(raw.records, baseline, workload),
        shopper_success_share=_share_ok(raw.records),
        cost=baseline_cost(raw, workload),
        faults=fault_timelines(raw, scenario, baseline, lost),
        orders=verdict,
        checks=checks,
        goodput_per_second=_per_second(all_orders, scenario),
        order_points=[
            (r.intended_ns / 1e9, r.latency_ns / 1e6, r.outcome) for r in all_orders
        ],
        load_s=phases.load_s,
        requests_per_s_max=_busiest_second(raw.records),
        blocks=blocks_of(raw.observations, phases.load_s),
        busy=busy_of(raw, baseline, phases),
        facts=raw.facts,
        objective=judge(scenario.objective, baseline, raw.lag, workload),
        failures=failures_of(raw.records, _first_fault_s(raw)),
        places=places_of(raw.records, baseline, scenario, _first_fault_s(raw)),
        periods=_periods(orders, phases) if len(scenario.arrivals) > 1 else [],
        limits_hit=hits_of(raw),
        workload=workload,
        combined=_combined(orders, scenario),
    )


def _combined(orders: Sequence[Record], scenario: Scenario) -> OperationResult | None:
    workload = scenario.workload
    if len(workload.counted) < 2 or not has_counted(workload, scenario.operations):
        return None
    return _operation(f"all {terms_of(workload).many}", orders)


def _periods(orders: Sequence[Record], phases: Phases) -> list[Period]:
    """Divide the baseline's orders into as many periods as a day has hours."""
    length_s = phases.baseline_s / HOURS
    groups: list[list[Record]] = [[] for _ in range(HOURS)]
    for order in orders:
        hour = int((order.intended_ns / NS_PER_S - phases.warmup_s) / length_s)
        groups[min(hour, HOURS - 1)].append(order)
    periods = []
    for hour, group in enumerate(groups):
        found = _operation("", group)
        at_s, ms = phases.warmup_s + (hour + 0.5) * length_s, found.latency.quantiles_ms
        periods.append(Period(at_s, found.ok / length_s, ms[0.5], ms[0.95]))
    return periods


def in_phase(
    records: Sequence[Record], scenario: Scenario, phase: str
) -> Sequence[Record]:
    """Return the operations that were scheduled to start in `phase`, except those that
    were cancelled because the run was stopped.
    """
    phases = scenario.phases
    return chosen(
        records,
        lambda record: (
            phases.of(record.intended_ns / NS_PER_S) == phase
            and not record.is_cut_short
        ),
    )


def _is(operation: str, record: Record) -> bool:
    return record.operation == operation


def _first_fault_s(raw: RawTrial) -> float | None:
    """Return the time of the first fault, or None if there was none."""
    asked = [event["at_ns"] for event in raw.events if event["event"] == "asked"]
    return min(asked) / NS_PER_S if asked else None


def _operation(name: str, records: Sequence[Record]) -> OperationResult:
    waited = chosen(records, lambda record: record.outcome != "failed")
    accepted = [
        record.accepted_ns - record.intended_ns
        for record in waited
        if record.accepted_ns is not None
    ]
    return _result(
        name,
        (record.outcome for record in records),
        sum(len(record.attempts) > 1 for record in records),
        LatencyHistogram.of(record.latency_ns for record in waited),
        LatencyHistogram.of(record.service_ns for record in waited),
        summarize(LatencyHistogram.of(accepted)) if accepted else None,
    )


@dataclass(slots=True)
class _Visit:
    """The running totals of one session, and the outcome of its last step."""

    waited_ns: int = 0
    served_ns: int = 0
    last_step: int = -1
    outcome: str = ""
    is_buyer: bool = False
    has_failed: bool = False
    is_retried: bool = False

    def add(self, record: Record, is_measured: bool) -> None:
        """Add one of the session's operations, in any order."""
        self.waited_ns += record.latency_ns
        self.served_ns += record.service_ns
        if record.step > self.last_step:
            self.last_step, self.outcome = record.step, record.outcome
        self.is_buyer |= is_measured
        self.has_failed |= record.outcome == "failed"
        self.is_retried |= len(record.attempts) > 1


def _journey(
    records: Sequence[Record], baseline: Sequence[Record], workload: WorkloadProfile
) -> OperationResult:
    """Summarize the total latency of each client session that placed an order, without
    think times. Only sessions whose first step is in `baseline` count.
    """
    visits = {record.session: _Visit() for record in baseline if record.step == 0}
    for record in records:
        if (visit := visits.get(record.session)) is not None:
            visit.add(record, record.operation in workload.counted)
    bought = [visit for visit in visits.values() if visit.is_buyer]
    whole = [visit for visit in bought if not visit.has_failed]
    return _result(
        JOURNEY if workload.is_builtin else SESSION,
        [visit.outcome for visit in bought],
        sum(visit.is_retried for visit in bought),
        LatencyHistogram.of(visit.waited_ns for visit in whole),
        LatencyHistogram.of(visit.served_ns for visit in whole),
    )


def _result(
    name: str,
    outcomes: Iterable[str],
    retried: int,
    waited: LatencyHistogram,
    served: LatencyHistogram,
    accepted: LatencySummary | None = None,
) -> OperationResult:
    how = Counter(outcomes)
    return OperationResult(
        name,
        how.total(),
        *(how["ok"], how["failed"], how["unknown"], retried),
        *(summarize(waited), summarize(served), accepted, waited),
    )


def _goodput_per_s(orders: Sequence[Record], phases: Phases) -> float:
    """Return the rate at which orders were acknowledged during the baseline."""
    start_ns = int(phases.warmup_s * NS_PER_S)
    end_ns = start_ns + int(phases.baseline_s * NS_PER_S)
    done = sum(r.outcome == "ok" and start_ns <= r.final_ns < end_ns for r in orders)
    return done / phases.baseline_s


def _per_second(orders: Sequence[Record], scenario: Scenario) -> list[tuple[int, int]]:
    """Return (second, completed orders) for every second of the load."""
    counts = [0] * (int(scenario.phases.load_s) + 1)
    for record in orders:
        if record.outcome == "ok":
            second = record.final_ns // NS_PER_S
            if 0 <= second < len(counts):
                counts[second] += 1
    return list(enumerate(counts))


def _busiest_second(records: Sequence[Record]) -> float:
    """Return the highest number of requests that started in any one second."""
    seconds = Counter(
        attempt.sent_ns // NS_PER_S for record in records for attempt in record.attempts
    )
    return float(max(seconds.values(), default=0))


def _share_ok(records: Sequence[Record]) -> float:
    return sum(r.outcome == "ok" for r in records) / len(records) if records else 0.0


def _audit(
    raw: RawTrial, workload: WorkloadProfile
) -> tuple[OrderVerdict | None, list[Check]]:
    """Audit a trial's writes. A read-back that exists but was not made fails its check,
    unless the trial was interrupted or its fault was not healed.
    """
    name = f"{terms_of(workload).many} read back" if workload.writes else "audit"
    if reason := why_not_audited(workload):
        return None, [Check(name, None, f"not audited: {reason}")]
    if raw.audit is not None:
        return run_checks(raw.records, raw.audit, workload)
    reason = raw.record.audit_error or "no audit was kept"
    is_excused = raw.record.interrupted_s is not None or raw.reasons(HEAL_FAILED)
    return None, [Check(name, None if is_excused else False, reason)]
