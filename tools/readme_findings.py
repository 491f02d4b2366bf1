"""Writes the README's findings from the published runs.

One table shows what each setup costs and survives, and each bullet says which backend
did better. The claims are fixed text, and tests/tools/test_readme_findings.py checks
them against the data.
"""

from collections.abc import Mapping, Sequence

from chandlery.bench.analysis.failures.disasters import (
    DisasterEffect,
    analyse_disasters,
)
from chandlery.bench.analysis.failures.failover import (
    FaultExperiment,
    Outage,
    group_fault_experiments,
)
from chandlery.bench.analysis.headline import headline_figures
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.throughput.findings import cpu_limited_servers
from chandlery.bench.analysis.throughput.peak import Peak
from chandlery.bench.analysis.throughput.scaling import (
    scaling_steps,
    steps_with_equal_cores,
)
from chandlery.bench.capacity.quota import CPU_QUOTA_PERIOD_US
from chandlery.bench.errors import BenchError
from chandlery.bench.report.throughput import format_core_count
from chandlery.bench.results.document import (
    NOT_MEASURED,
    BulletList,
    Paragraph,
    ReportBlock,
    ReportRow,
    ReportTable,
    format_count,
    format_number,
    format_seconds,
    join_with_and,
)
from chandlery.bench.workload.wording import capitalized

NAME_BY_TARGET = {
    "single": "One server, no backup",
    "redundant": "Replicated PostgreSQL",
    "validators-4": "Chain",
    "validators-4-proven": "Chain, verifying clients",
}
FAILOVER_TARGETS = ("redundant", "validators-4")
REPLICATED_DATABASE_TARGETS = ("redundant", "replicated-web-6")
FAILOVER_TRIAL_PREFIX = "node failure"
ORDERING_MIX = "orders only"
RunsByScenario = Mapping[str, RunResult]


def findings_blocks(runs: RunsByScenario) -> list[ReportBlock]:
    """Return the table, the findings, their limits, and where they come from."""
    findings = [
        _performance_finding(runs["standard"]),
        "**Only the chain survives one dishonest server operator**, if its clients "
        "verify the responses. But two dishonest validators can fork it, and "
        "[a thief with the owner's key](docs/attacks.md) takes the money and keeps the "
        "shop. On PostgreSQL, the money is lost too, but the shop can be taken back.",
        _scaling_finding(runs["scaling"]),
        _downtime_finding(runs["standard"]),
    ]
    return [
        _overview_table(runs),
        BulletList(findings),
        Paragraph(_limits_text(runs["standard"])),
        Paragraph(_source_text(runs)),
    ]


def rounded(value: float) -> str:
    """Format a figure with at most two significant digits and one decimal. Repeated
    measurements differ by about a tenth, so further digits would be noise.
    """
    return format_number(round(float(f"{value:.2g}"), 1))


def failover_experiments(run: RunResult) -> list[FaultExperiment]:
    """Return the losses of the primary database and of a validator, one per setting."""
    return [
        experiment
        for experiment in group_fault_experiments(run)
        if experiment.load_name.startswith(FAILOVER_TRIAL_PREFIX)
    ]


def target_named(run: RunResult, name: str) -> TargetResult:
    """Return one of a run's targets. Raises BenchError if the run lacks it."""
    for target in run.targets:
        if target.name == name:
            return target
    raise _outdated(f"`{run.scenario.name}` has no target {name}")


def peak_of(run: RunResult, name: str, mix: str | None = None) -> Peak:
    """Return a target's peak under a mix. Raises BenchError if it has none."""
    if (peak := target_named(run, name).peak(mix)) is None:
        raise _outdated(f"{name} has no peak in `{run.scenario.name}`")
    return peak


def _outdated(reason: str) -> BenchError:
    return BenchError(f"{reason}; rewrite the findings in tools/readme_findings.py")


def _source_text(runs: RunsByScenario) -> str:
    links = [f"[`{name}`](docs/results/{name}/README.md)" for name in runs]
    return (
        f"The reports of {join_with_and(links)} have the details, and their "
        "[index](docs/results/README.md) names the hardware. To repeat one, run "
        "`chandlery compare --scenario NAME`."
    )


def _limits_text(run: RunResult) -> str:
    cores = run.cpu_allowance.cores
    period_ms = CPU_QUOTA_PERIOD_US / 1000
    return (
        f"For the table's peaks, each server gets {format_core_count(cores)}, or "
        f"{cores * period_ms:g} ms in every {period_ms:g} ms: short requests run at "
        "full speed, and longer ones wait, so the latencies above do not hold at the "
        "peak. The chain's latency "
        "[grows](docs/methodology.md#limits-of-the-method) when its validators share "
        "fewer cores."
    )


def _overview_table(runs: RunsByScenario) -> ReportTable:
    """Return each setup's cost in `standard` and its outcomes in `disasters`."""
    run = runs["standard"]
    targets = [target_named(run, name) for name in NAME_BY_TARGET]
    latencies = (_latency_text(run, target) for target in targets)
    rows: list[ReportRow] = [
        ["Median order latency, light load, no CPU limit", *latencies],
        ["Peak orders/s, mixed load, limited CPU", *map(_peak_text, targets)],
    ]
    for disaster in analyse_disasters(runs["disasters"]).disasters:
        if disaster.effect_by_target.keys() >= NAME_BY_TARGET.keys():
            effects = (disaster.effect_by_target[name] for name in NAME_BY_TARGET)
            rows.append([capitalized(disaster.name), *map(_outcome_text, effects)])
    header = ("", *NAME_BY_TARGET.values())
    return ReportTable(header, rows, is_sortable=False)


def _latency_text(run: RunResult, target: TargetResult) -> str:
    latency = headline_figures(run, target).get("order_latency_ms_p50")
    return f"{rounded(latency.figure.value)} ms" if latency else NOT_MEASURED


def _peak_text(target: TargetResult) -> str:
    if (peak := target.peak()) is None:
        return NOT_MEASURED
    server_count = len(cpu_limited_servers(target))
    return f"{rounded(peak.orders_per_s)} ({format_count(server_count, 'server')})"


def _outcome_text(effect: DisasterEffect) -> str:
    """Name the worst harm that a disaster did to the data, and any outage."""
    if effect.not_measured_reason:
        return NOT_MEASURED
    if effect.is_survived:
        if effect.is_unnoticed or not effect.downtime_s:
            return "survives"
        return f"survives, down {rounded(effect.downtime_s)} s"
    harms = []
    if effect.lost_count or effect.changed_count:
        harms.append("loses orders" if effect.lost_count else "alters orders")
    elif effect.false_answer_count:
        harms.append("false answers")
    if effect.has_stopped:
        harms.append("stops")
    return f"**{', '.join(harms) or 'fails'}**"


def _performance_finding(run: RunResult) -> str:
    larger = rounded(peak_of(run, "replicated-web-6").orders_per_s)
    database, chain = (
        rounded(peak_of(run, name, ORDERING_MIX).orders_per_s)
        for name in FAILOVER_TARGETS
    )
    return (
        "**PostgreSQL has the lower latency**, because validators vote on every block. "
        "Its peak and the chain's are too close to rank, but it leads with six web "
        f"servers ({larger} orders/s) or with orders only ({database} against {chain})."
    )


def _scaling_finding(run: RunResult) -> str:
    steps = steps_with_equal_cores(scaling_steps(run))
    if [step.is_chain for step in steps] != [False, True]:
        raise _outdated("`scaling` has no step of each backend with equal cores")
    database, chain = (rounded(peak_of(run, s.name).orders_per_s) for s in steps)
    return (
        "**With equal CPU, the chain has the higher peak in a checkout rush**: "
        f"{chain} against {database} orders/s on "
        f"{format_core_count(steps[0].total_cores)} in total. The shop's Python web "
        "servers limit replicated PostgreSQL."
    )


def _downtime_finding(run: RunResult) -> str:
    by_default = with_equal_timeouts = ""
    for experiment in failover_experiments(run):
        outages = [experiment.worst_outage(name) for name in FAILOVER_TARGETS]
        timeouts = [o.detection_timeout for o in outages if o and o.detection_timeout]
        if len(timeouts) < len(outages):
            continue
        lease, timer = (format_seconds(timeout.seconds) for timeout in timeouts)
        database = _longest_downtime_text(experiment, REPLICATED_DATABASE_TARGETS)
        chain = _longest_downtime_text(experiment, ["validators-4"])
        if lease == timer:
            with_equal_timeouts = (
                f"With an experimental timeout of {lease} on both, the downtimes are "
                f"{chain} and {database}."
            )
        else:
            by_default = f"in {chain} against up to {database}"
    if not (by_default and with_equal_timeouts):
        raise _outdated("a failover with equal or with default timeouts is missing")
    return (
        f"**The chain fails over sooner**, {by_default}, mostly because its default "
        f"detection timeout is shorter. {with_equal_timeouts}"
    )


def _longest_downtime_text(experiment: FaultExperiment, targets: Sequence[str]) -> str:
    outages = filter(None, map(experiment.worst_outage, targets))
    return format_seconds(round(max(map(_downtime_s, outages)), 1))


def _downtime_s(outage: Outage) -> float:
    if outage.downtime_s is None or not outage.has_recovered:
        raise _outdated(f"{outage.target.name} was not seen to recover")
    return outage.downtime_s
