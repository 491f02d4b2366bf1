"""Builds the detail sections of a benchmark report, which follow its summary."""

import json
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from html import escape
from importlib.resources import files
from statistics import median
from typing import TYPE_CHECKING

from chandlery.bench.analysis import cost, spof
from chandlery.bench.analysis.failover import experiments_of
from chandlery.bench.analysis.faults import FaultTimeline
from chandlery.bench.analysis.objective import Failure, added_up
from chandlery.bench.analysis.orders import WRONG, OrderVerdict
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.statistics import QUANTILES
from chandlery.bench.analysis.sweep import ProbeResult, bottleneck_of
from chandlery.bench.analysis.terms import (
    SHOP_TERMS,
    Terms,
    has_counted,
    has_other_reads,
    operation_label,
)
from chandlery.bench.analysis.trial import OperationResult, TrialResult
from chandlery.bench.report import charts
from chandlery.bench.report.answer import plain_name, verdict
from chandlery.bench.report.headline import (
    component_name,
    experiment_name,
    last_affected_cell,
    lost_cell,
    metric_cell,
    outage_cell,
    stall_cell,
)
from chandlery.bench.report.hosts import cluster_of, hosts_section
from chandlery.bench.report.limits import (
    calibration_sentence,
    limits_of,
    main_limits,
    scheduling_sentence,
)
from chandlery.bench.report.ratios import ratio_table
from chandlery.bench.report.scaling import (
    cpu_chart,
    is_scaling_run,
    projection_section,
    scaling_chart,
)
from chandlery.bench.report.trust import trust_table
from chandlery.bench.results.descriptor import Descriptor, drawn_places
from chandlery.bench.results.document import (
    FIGURE_NAMES,
    NOT_AVAILABLE,
    NOT_MEASURED,
    Block,
    Bullets,
    Cell,
    Chart,
    Code,
    Folded,
    Group,
    Heading,
    Row,
    Section,
    Table,
    Text,
    milliseconds,
    number,
    number_cell,
    percent,
    quantile_name,
    seconds,
)
from chandlery.bench.results.folder import PACKETS, RELAY
from chandlery.bench.workload.scenario import loads_of

if TYPE_CHECKING:
    from chandlery.bench.workload.sites import Placement

QUESTION = (
    "A chain is needed only if no single operator may be able to change, forge or drop "
    "an order, and it gives that only if its validators have independent operators."
)
INFRASTRUCTURE_ONLY = (
    "This table describes the servers and validators. Whom the workload's own contract "
    "or service requires its users to trust was not examined."
)
OWN = "load generator: "
# A key of the dictionary `Descriptor.software`. Its value is the number of CPU cores
# that a deployment may use.
CORES = "cores"
FEWER = {"single": "1", "database": "1 each for web and database"}
"""The number of CPU cores available to each of the smallest deployments. The report
uses these values if a run did not record its core counts.
"""


def sections_of(result: RunResult, shared: Collection[str] = ()) -> list[Section]:
    """Return the report's detail sections, in reading order. `page.page_of` explains
    `shared`.
    """
    if result.is_abridged:
        return [_sweep(result), _medians(result), _costs(result)]
    further = limits_of(result)[len(main_limits(result)) :]
    further = [line for line in further if line not in shared]
    trust = QUESTION if result.workload.is_builtin else INFRASTRUCTURE_ONLY
    return [
        places_section(result),
        hosts_section(result),
        projection_section(result),
        _sweep(result),
        _medians(result),
        failures_section(result),
        Section("Single points of failure", spof.blocks_of_run(result.folder)),
        _waits(result),
        _costs(result),
        failed_operations_section(result),
        audit_section(result),
        Section("Trust", [Text(trust), trust_table(result)], published=not shared),
        Section("Further limits", [Bullets(further)], published=True),
        Section("Rejected trials", [rejected_table(result)], published=True),
        method_section(result),
    ]


def _setting(result: RunResult) -> Table:
    """Return a table of the CPU cores available to and used by each deployment. Usage
    is the median over the trials at the first load level.
    """
    rows: list[Row] = []
    for target in result.measured:
        trials = target.at(result.load_names[0]) or [target.shown]
        descriptor, cores = (
            target.descriptor,
            f"all {result.record.machine.cores}",
        )
        if descriptor is not None:
            is_remote = target.name in result.record.external_targets
            fewer = "unknown" if is_remote else FEWER.get(descriptor.rung, cores)
            cores = descriptor.software.get(CORES, fewer)
        roles = {c.role for c in descriptor.components} if descriptor else set()
        gaps = [t.blocks.median_interval_s for t in trials if t.blocks is not None]
        known = [gap for gap in gaps if gap is not None]
        rows.append(
            [
                *(target.name, cores),
                _cores_used(target, trials),
                _middle(trial.busy.generator_cores for trial in trials),
                _middle(trial.busy.other_cores for trial in trials),
                seconds(median(known)) if known else "no blocks",
                "yes" if "cache" in roles else "no",
            ]
        )
    header = (
        *("target", "cores available", "used by it", "by the load generator"),
        *("by other programs", "block interval", "cache"),
    )
    return Table(header, rows, sortable=False)


def _cores_used(target: TargetResult, trials: Sequence[TrialResult]) -> str:
    if target.unmetered:
        return NOT_MEASURED
    return _middle(trial.busy.target_cores for trial in trials)


def _middle(values: Iterable[float | None]) -> str:
    known = [value for value in values if value is not None]
    return number(median(known), 2) if known else NOT_AVAILABLE


def unserved_of(target: TargetResult) -> list[Failure]:
    """Sum the failed operations of a deployment's trials by reason. Failures in invalid
    trials are counted separately.
    """
    return added_up(
        failure
        if all(gate.holds for gate in trial.gates)
        else replace(failure, reason=f"{failure.reason}, in an INVALID trial")
        for trial in target.trials
        for failure in trial.failures
    )


def failed_operations_section(result: RunResult) -> Section:
    """Return the section that lists failed operations by reason."""
    rows: list[Row] = [
        [
            *(
                target.name,
                operation_label(result.workload, failure.operation),
                _why(failure),
            ),
            *(f"{failure.quiet:,}", f"{failure.broken:,}"),
        ]
        for target in result.measured
        for failure in unserved_of(target)
    ]
    header = (
        *("target", "operation", "reason"),
        *("before any fault", "after a fault"),
    )
    meaning = Text(
        "The reason is that of the last attempt. Operations that the load generator "
        "could not send are not counted against a target.",
        "soft",
    )
    blocks: list[Block] = [Table(header, rows), meaning] if rows else []
    return Section("Failed operations", blocks, published=True)


def _why(failure: Failure) -> str:
    return OWN * failure.is_own + failure.reason


def failures_section(result: RunResult) -> Section:
    experiments, rows = experiments_of(result), list[Row]()
    has_writes = bool(result.workload.writes)
    for experiment in experiments:
        rows.append(Group(experiment_name(result, experiment)))
        rows += [
            [
                name if one.trial.is_valid else f"{name} (INVALID)",
                *(component_name(one), f"{one.observed_s:.0f} s", outage_cell(one)),
                last_affected_cell(one) or NOT_AVAILABLE,
                stall_cell(one) or NOT_AVAILABLE,
                one.detection or NOT_AVAILABLE,
                *[lost_cell(one)] * has_writes,
                *(f"{one.impact.buyers:,}", f"{one.impact.left:,}"),
                f"{one.impact.blocked - one.impact.left:,}",
                milliseconds(one.impact.longest_wait_ms),
            ]
            for name, outages in experiment.outages.items()
            for one in outages
        ]
    others = (charts.fault_chart(result, one) for one in experiments[1:])
    timelines = [
        charts.timeline_chart(result, target, trial)
        for target in result.measured
        for trial in target.with_faults or [target.shown]
    ]
    blocks: list[Block] = [
        Table(_fault_header(result), rows, sortable=False),
        Text(_fault_meaning(result) if rows else "", "soft"),
        *(replace(chart, file="") for chart in others if chart is not None),
        Folded("Availability by request", [_fault_table(result)]),
        Folded(f"Every {result.terms.one} over time", timelines),
        Folded("Blocks", [_block_table(result)]),
    ]
    return Section("Failures" if rows else "Timelines", blocks, published=True)


def _fault_header(result: RunResult) -> Sequence[str]:
    terms, counts = result.terms, (result.terms.many, "not served")
    if result.workload.is_builtin:
        counts = "buyers", "without an order"
    return (
        *("target", "component", "observed for", "outage (RTO)"),
        *(f"last affected {terms.client}", "longest stall", "detection timeout"),
        *[f"{terms.many} lost (RPO)"] * bool(result.workload.writes),
        *(*counts, "delayed", f"slowest {terms.one}"),
    )


def _fault_meaning(result: RunResult) -> str:
    slo, terms = milliseconds(result.scenario.objective.order_latency_ms), result.terms
    missed = f"{terms.many} failed or took over {slo}"
    if result.workload.is_builtin:
        missed = f"buyers got no order or waited over {slo}"
    return (
        "A fault is observed until the next one or the end of the load. The outage "
        f"is the total time in which {missed}. In a stall, {terms.client}s wait and no "
        f"{terms.one} completes. A lost machine is silent, whereas a killed process "
        "refuses connections, which clients notice sooner. Both stay down unless the "
        "scenario restarts them; a crashed process restarts."
    )


def _fault_table(result: RunResult) -> Table:
    """Return a table of each fault's effect on requests and sessions."""
    rows: list[Row] = [
        _fault_row(f"{target.name}, trial {trial.number}", fault)
        for target in result.measured
        for trial in target.with_faults
        for fault in trial.faults
    ]
    header = (
        *("target", "fault", "role", "down for", "requests failed", "last failure"),
        *("99 % succeed", "p99 is normal", f"slowest {result.terms.one}"),
        *("sessions served", "worst second", "worst 10 s", "worst 60 s"),
    )
    return Table(header, rows)


def _fault_row(name: str, fault: FaultTimeline) -> Row:
    if fault.not_run is not None:
        return [name, f"{fault.kind}: not run", fault.not_run, *[NOT_AVAILABLE] * 10]
    asked_s, recovery = fault.asked_s or 0.0, fault.recovery
    down_s = None if fault.running_s is None else fault.running_s - asked_s
    last_s = None if fault.last_failure_s is None else fault.last_failure_s - asked_s
    return [
        *(name, f"{fault.kind} {fault.component}", fault.role),
        Cell(seconds(down_s), down_s),
        Cell(f"{fault.requests_failed:,}", fault.requests_failed),
        Cell("none" if last_s is None else f"after {seconds(last_s)}", last_s or 0.0),
        _recovered(recovery.availability_rto_s if recovery else None),
        _recovered(recovery.performance_rto_s if recovery else None),
        time_cell(fault.slowest_order_ms),
        Cell(f"{fault.shoppers_served:,} of {fault.shoppers:,}", fault.shoppers_served),
        share_cell(fault.worst_second_share),
        share_cell(fault.worst_10_s_share),
        share_cell(fault.worst_60_s_share),
    ]


def _recovered(value: float | None) -> Cell:
    if value is None:
        return Cell("not observed", float("1e9"), "bad")
    return Cell("immediately" if value == 0 else f"after {seconds(value)}", value)


def _block_table(result: RunResult) -> Table:
    """Return a table of each chain's block statistics."""
    known = [(target.name, target.shown.blocks) for target in result.measured]
    header = (
        *("chain", "blocks", "median interval", "longest gap", "began"),
        *("transactions", "most in a block"),
    )
    rows: list[Row] = [
        [
            *(name, number_cell(len(blocks.final_s))),
            *(seconds(blocks.median_interval_s), seconds(blocks.longest_gap_s)),
            f"at {seconds(blocks.longest_gap_from_s)}",
            *(number_cell(blocks.transactions), number_cell(blocks.largest)),
        ]
        for name, blocks in known
        if blocks is not None
    ]
    return Table(header, rows)


def _sweep(result: RunResult) -> Section:
    name = quantile_name(result.scenario.sweep_objective.order_quantile)
    rows: list[Row] = []
    for target in result.targets:
        for probe in target.probes:
            found = Cell("sustained", None, "good")
            if not probe.sustained:
                found = Cell("; ".join(probe.reasons), None, "bad")
            if not probe.is_valid:
                why = "; ".join([f"invalid: {probe.disturbance}", *probe.reasons])
                found = Cell(why, None, "note")
            rates = probe.sessions_per_s, probe.goodput_orders_per_s
            latencies = probe.order_p50_ms, probe.order_quantile_ms
            share = probe.generator_cpu_share
            rows.append(
                [
                    target.name,
                    *map(number_cell, rates),
                    *map(time_cell, latencies),
                    share_cell(share and round(share, 2)),
                    _busiest(probe),
                    found,
                ]
            )
    terms = result.terms
    header = (
        *("target", "sessions/s", terms.rate),
        *(f"{terms.one} p50", f"{terms.one} {name}"),
        *("generator CPU", "busiest server", "result"),
    )
    meaning = (
        f"A probe is sustained if 99.9 % of its {terms.many} are acknowledged, "
        f"{charts.judged_operations(result, 'and')} meet the latency SLO, and the "
        "backlog does not grow. A rate is sustained if most of its valid probes are."
    )
    blocks: list[Block] = [Table(header, rows), Text(meaning, "soft")] if rows else []
    if not is_scaling_run(result) and (chart := scaling_chart(result)) is not None:
        blocks.insert(0, replace(chart, file=""))
    return Section("Load sweep", blocks, published=True)


def _busiest(probe: ProbeResult) -> str:
    server = bottleneck_of([probe])
    return (
        f"{server.name}, {number(server.cores, 2)} cores" if server else NOT_AVAILABLE
    )


def _medians(result: RunResult) -> Section:
    """Return the section with every metric at every load level, and the ratios between
    the deployments.
    """
    rows: list[Row] = []
    for load in loads_of(result.scenario):
        trials = [target.at(load.name) for target in result.measured]
        rate = f"{number(load.sessions_per_s)} sessions/s"
        if load.of_knee is not None:
            rate = f"{percent(load.of_knee)} of each target's own maximum"
        title = f"{load.name}: {rate}" if result.scenario.loads else "Baseline"
        rows += [Group(title), ["Valid trials", *(str(len(some)) for some in trials)]]
        for name, metric in result.metrics.items():
            if name == "cpu_ms_per_additional_order":
                continue  # It is no marginal cost, so the report shows a curve instead.
            if any(cells := [metric_cell(t, load.name, name) for t in result.measured]):
                label = f"{metric.words}, {metric.unit}"
                rows.append([label, *(cell or NOT_AVAILABLE for cell in cells)])
        if not has_counted(result.workload, load.steps or result.scenario.operations):
            cores = (_cores_used(t, t.at(load.name)) for t in result.measured)
            rows.append(["CPU, cores", *cores])
    header = ["", *(target.name for target in result.measured)]
    blocks: list[Block] = [Table(header, rows, sortable=False, is_numeric=True)]
    if (ratios := ratio_table(result)).rows:
        blocks += [Heading("Ratios at equal offered load"), ratios]
    return Section("Medians by load", blocks if result.measured else [], published=True)


def _waits(result: RunResult) -> Section:
    workload = result.workload
    has_steps = workload.is_builtin or result.scenario.requests_per_session > 1
    rows: list[Row] = [
        _latency_row(
            target.name, operation_label(workload, operation.operation), operation
        )
        for target in result.measured
        for shown in [target.shown]
        for operation in (*shown.operations.values(), *[shown.journey] * has_steps)
    ]
    written = result.terms.one if workload.writes else "transaction"
    sessions = " A session's latency is the sum of its steps, without think time."
    header = (
        *("target", "operation", "count", "not ok", "retried"),
        *(*map(quantile_name, QUANTILES), "max", "service p50", "accepted p50"),
    )
    meaning = Text(
        "Latency runs from the intended start to the acknowledgement; on a chain, to "
        "the final block. n/a means too few samples. Service time runs from the first "
        f"request, and 'accepted' until a node admitted the {written}."
        + sessions
        * has_steps,
        "soft",
    )
    return Section(
        "Latency",
        [Table(header, rows), meaning, *_percentile_charts(result)],
    )


def _latency_row(name: str, label: str, operation: OperationResult) -> Row:
    accepted = operation.accepted
    return [
        *(name, label, number_cell(operation.count)),
        error_count_cell(operation.failed + operation.unknown),
        number_cell(operation.retried),
        *[time_cell(operation.latency.quantiles_ms[q]) for q in QUANTILES],
        time_cell(operation.latency.max_ms),
        time_cell(operation.service.quantiles_ms[0.5]),
        time_cell(accepted.quantiles_ms[0.5] if accepted else None),
    ]


def _percentile_charts(result: RunResult) -> list[Chart]:
    metrics = [metric for metric in result.metrics.values() if metric.operation]
    titles = {m.operation: m.words.removesuffix(" p50") for m in metrics}
    if len(measured := result.workload.counted) == 1:
        titles = {measured[0]: f"{result.terms.subject} latency", **titles}
    several = len(result.load_names) > 1
    return [
        charts.percentile_chart(
            result, name, load.name, title + f", {load.name}" * several
        )
        for load in (loads_of(result.scenario) if result.measured else ())
        for name, title in titles.items()
        if name in (load.steps or result.scenario.operations)
    ]


def _costs(result: RunResult) -> Section:
    priced = cost.price_blocks(result.folder)
    drawn = [cpu_chart(result), charts.cost_chart(result)] if result.measured else []
    blocks: list[Block] = [_setting(result), *filter(None, drawn), *priced]
    blocks += cost.blocks_of_run(result.folder)
    return Section("Resources", blocks, published=True)


def count_cell(
    verdicts: Sequence[OrderVerdict | None], kind: str, terms: Terms = SHOP_TERMS
) -> Cell:
    """Return a table cell with the number of orders that have the error `kind` (such as
    "lost"), summed over all trials.
    """
    if None in verdicts:
        return Cell(terms.unaudited, None, "bad")
    return error_count_cell(sum(len(getattr(one, kind)) for one in verdicts))


def audit_section(result: RunResult) -> Section:
    is_shop, rows = result.workload.is_builtin, list[Row]()
    title = "Order audit" if is_shop else "Audit"
    if not is_shop and not any(t.orders for one in result.measured for t in one.trials):
        return Section(title, [Text(verdict(result))])
    errors = [kind for kind in WRONG if is_shop or kind != "altered"]
    for target in result.measured:
        verdicts = [trial.orders for trial in target.trials]
        read = [found for found in verdicts if found is not None]
        cells = [
            number_cell(sum(found.acknowledged for found in read)),
            number_cell(sum(found.there for found in read)),
            *[count_cell(verdicts, kind, result.terms) for kind in errors],
            number_cell(sum(len(found.recovered) for found in read)),
            number_cell(sum(len(found.unknown) for found in read)),
        ]
        if not (read or is_shop):
            cells = [Cell(result.terms.unaudited, -1.0, "note")] * len(cells)
        rows.append([target.name, *cells])
    header = ("target", "acknowledged", "stored", *errors, "recovered", "unknown")
    meaning = Text(
        "Lost: acknowledged but not stored. Recovered: stored although the client got "
        "no response. Unknown: no response, and not stored.",
        "soft",
    )
    checks = Folded("Every check", [_check_table(result)])
    return Section(title, [Table(header, rows), meaning, checks])


def _check_table(result: RunResult) -> Table:
    """Return a table of the correctness checks and their results.

    Each row shows details from the last trial that failed the check. If no trial failed
    it, the details come from the last trial.
    """
    rows: list[Row] = []
    for target in result.measured:
        for name in [check.name for check in target.shown.checks]:
            found = [c for t in target.trials for c in t.checks if c.name == name]
            passed = sum(check.passed is True for check in found)
            failed = [check for check in found if check.passed is False]
            told = Cell("not checked", None, "note")
            if failed:
                told = Cell(f"FAIL in {len(failed)} of {len(found)}", None, "bad")
            elif passed:
                several = f" in {passed} of {len(found)}" if len(found) > 1 else ""
                told = Cell(f"pass{several}", None, "good")
            rows.append([target.name, name, told, (failed or found)[-1].detail])
    return Table(("target", "check", "result", "figures"), rows)


def repetition_of(target: TargetResult, trial: TrialResult) -> TrialResult | None:
    """Return the trial that repeated an invalid trial, or None if there was none."""
    key = trial.load_name, trial.repetition
    later = (one for one in target.trials if one.number > trial.number)
    return next((one for one in later if (one.load_name, one.repetition) == key), None)


def rejected_table(result: RunResult) -> Table:
    rows: list[Row] = []
    for target in result.measured:
        for trial in (trial for trial in target.trials if not trial.is_valid):
            why = "; ".join(gate.sentence for gate in trial.gates if not gate.holds)
            again = repetition_of(target, trial)
            then = "no" if again is None else f"as trial {again.number}"
            rows.append([target.name, str(trial.number), trial.load_name, why, then])
    resumed = "yes" if result.record.resumed else "no"
    rows += [
        [lost.target, lost.trial, NOT_AVAILABLE, lost.reason, resumed]
        for lost in result.record.lost_workers
    ]
    return Table(("target", "trial", "load", "reason", "repeated"), rows)


def method_section(result: RunResult) -> Section:
    primary = ", ".join(_primary_names(result))
    machine = "Coordinating machine" if cluster_of(result) else "Machine"
    return Section(
        "Method",
        [
            Text(f"Primary metrics, declared before the run: {primary}."),
            Text(f"{calibration_sentence(result)} {scheduling_sentence(result)}"),
            Folded("Trials", [_trial_table(result)]),
            Folded("Validity gates", [_gate_table(result)]),
            Folded(f"{machine} and versions", [_machine_table(result)]),
            Folded("Provisioning", [_provisioning(result)]),
            Folded("Scenario", [Code(result.scenario.source)]),
        ],
        published=True,
    )


def _primary_names(result: RunResult) -> list[str]:
    """Name the scenario's primary metrics that apply to the workload."""
    workload, terms, names = result.workload, result.terms, FIGURE_NAMES
    if not workload.is_builtin:
        names = names | {
            "place_order_latency_ms": f"{terms.one} latency",
            "browse_latency_ms": "read latency" * has_other_reads(workload),
            "cpu_ms_per_order": f"CPU per {terms.one}",
            "orders_lost": f"{terms.many} lost" * bool(workload.writes),
        }
    return [names[name] for name in result.scenario.primary if names[name]]


def _trial_table(result: RunResult) -> Table:
    """Return a table of all trials, with the reasons for rejecting invalid ones."""
    rows: list[Row] = []
    for target in result.measured:
        for trial in target.trials:
            bad = [gate.sentence for gate in trial.gates if not gate.holds]
            failed = [check.name for check in trial.checks if check.passed is False]
            rows.append(
                [
                    *(target.name, number_cell(trial.number), trial.load_name),
                    *(number_cell(trial.repetition), str(trial.seed)),
                    _verdict("INVALID", bad, "valid"),
                    _verdict("FAILED", failed, "pass"),
                ]
            )
    header = ("target", "trial", "load", "repetition", "seed", "measurement", "checks")
    return Table(header, rows)


def _verdict(bad: str, reasons: Sequence[str], good: str) -> Cell:
    if reasons:
        return Cell(f"{bad}: {'; '.join(reasons)}", None, "bad")
    return Cell(good, None, "good")


def _gate_table(result: RunResult) -> Table:
    rows: list[Row] = [
        [
            *(target.name, str(trial.number), gate.name),
            *(f"{number(value)} {gate.unit}" for value in (gate.found, gate.allowed)),
            Cell("holds", None, "good") if gate.holds else Cell("INVALID", None, "bad"),
        ]
        for target in result.measured
        for trial in target.trials
        for gate in trial.gates
    ]
    return Table(("target", "trial", "gate", "found", "allowed", "verdict"), rows)


def _machine_table(result: RunResult) -> Table:
    machine = dict(result.manifest["machine"])
    fsync = machine.pop("fsync_ms")
    worst = f"worst of 40 {number(fsync['worst'])} ms"
    rows: list[Row] = [
        *([name.replace("_", " "), str(value)] for name, value in machine.items()),
        ["fsync of 4 KiB", f"median {number(fsync['median'])} ms, {worst}"],
        *([f"package {name}", v] for name, v in result.record.packages.items()),
        *(
            [f"{target.name}: {name}", version]
            for target in result.targets
            if target.descriptor is not None
            for name, version in target.descriptor.software.items()
        ),
    ]
    return Table(("what", "value"), rows, sortable=False)


def _provisioning(result: RunResult) -> Table:
    """Return a table of each target's startup time and provisioning statistics."""
    rows: list[Row] = [
        [target.name, name, number(value)]
        for target in result.measured
        for name, value in {
            "start_s": target.start_s,
            **target.shown.record.provisioning,
        }.items()
    ]
    return Table(("target", "figure", "value"), rows)


def time_cell(value_ms: float | None) -> Cell:
    return Cell(milliseconds(value_ms), -1.0 if value_ms is None else value_ms)


def share_cell(share: float | None) -> Cell:
    return Cell(percent(share), -1.0 if share is None else share)


def error_count_cell(value: int) -> Cell:
    return Cell(f"{value:,}", float(value), "bad" if value else "")


PLACES = "Latency by region"
PLACES_MEANING = "Median latency in the baseline, by the region of the client. "
LINKS = {
    PACKETS: "Every link between two regions, including those within a target, carried "
    "real packets through a network namespace, each delayed by half the round-trip "
    "time. Bandwidth limits, application keepalives and DNS latency are not modelled.",
    RELAY: "Every link between two regions, including those within a target, went "
    "through a relay that delays bytes by half the round-trip time. Slow start, loss "
    "recovery, bandwidth limits and DNS latency are not modelled.",
}
DRAW_MAPS = """
for (const place of document.querySelectorAll("[data-map]"))
  modules["map.js"].drawMap(place).show(JSON.parse(place.dataset.map), []);
"""


def places_section(result: RunResult) -> Section:
    """Return the section on latency by region. It is empty if the scenario defines no
    regions.
    """
    if not result.scenario.sites:
        return Section(PLACES, [])
    table = places_table(result)
    trials = (trial for target in result.measured for trial in target.trials)
    is_real = all(trial.record.links == PACKETS for trial in trials)
    meaning = PLACES_MEANING + LINKS[PACKETS if is_real else RELAY]
    blocks: list[Block] = [table, Text(meaning, "soft"), _map(result, table)]
    blocks += [Bullets(standing_lines(result)), _distances(result)]
    return Section(PLACES, blocks, published=True)


def standing_lines(result: RunResult) -> list[str]:
    """Return one line per deployment that explains which regions its components run
    in.
    """
    return [f"{target.name}: {plan.why}" for target, _, plan in _placed(result)]


def _placed(
    result: RunResult,
) -> "Iterator[tuple[TargetResult, Descriptor, Placement]]":
    from chandlery.bench.workload.sites import placement

    for target in result.measured:
        if target.descriptor is not None and target.descriptor.components:
            roles = {part.name: part.role for part in target.descriptor.components}
            plan = placement(result.scenario.sites, roles)
            yield target, target.descriptor, plan


def places_table(result: RunResult) -> Table:
    """Return a table of each target's latencies in each region."""
    header, has_reads = ["region"], has_other_reads(result.workload)
    for target in result.measured:
        first, *others = ["read"] * has_reads + [result.terms.one]
        header += [f"{target.name}: {first}", *others]
        header += ["sessions served after the fault"] * _has_faults(target)
    rows: list[Row] = []
    for at, site in enumerate(result.scenario.sites):
        row: list[Cell | str] = [site.name]
        for target in result.measured:
            for wait in ["look_ms"] * has_reads + ["order_ms"]:
                ms = _wait_ms(result, target, at, wait)
                row.append(Cell(milliseconds(ms), ms))
            if _has_faults(target):
                row.append(_served(target, at))
        rows.append(row)
    return Table(header, rows)


def place_lines(result: RunResult) -> list[str]:
    """Return one terminal line per region with each target's median order latency."""
    lines = []
    for at, site in enumerate(result.scenario.sites):
        waits = (
            f"{target.name} {milliseconds(_wait_ms(result, target, at))}"
            for target in result.measured
        )
        latency = f"{result.terms.subject} latency"
        lines.append(f"{latency} p50 from {site.name}: {', '.join(waits)}")
    return lines


def _wait_ms(
    result: RunResult, target: TargetResult, site: int, wait: str = "order_ms"
) -> float | None:
    """Return the median latency of clients in one region, over the valid trials at the
    first load level.
    """
    trials = target.at(result.load_names[0]) or [target.shown]
    waits = [getattr(trial.places[site], wait) for trial in trials if trial.places]
    known = [ms for ms in waits if ms is not None]
    return median(known) if known else None


def _has_faults(target: TargetResult) -> bool:
    return any(trial.places and trial.faults for trial in target.trials)


def _served(target: TargetResult, site: int) -> Cell:
    places = [trial.places[site] for trial in target.with_faults if trial.places]
    came = sum(place.after_fault for place in places)
    served = sum(place.served_after for place in places)
    return Cell(f"{served:,} of {came:,}" if came else NOT_AVAILABLE, served)


def _map(result: RunResult, table: Table) -> Chart:
    """Return a map for each deployment that shows its regions and their order
    latency.
    """
    from chandlery.common.pages import one_script

    script = one_script(files("chandlery.bench.live") / "static", "map.js")
    maps = ""
    for target, descriptor, plan in _placed(result):
        places = drawn_places(descriptor.as_json(), result.scenario.sites, plan.site_of)
        for site, place in enumerate(places):
            place["said"] = milliseconds(_wait_ms(result, target, site))
        drawn = escape(json.dumps(places))
        name = escape(plain_name(target))
        maps += f'<div><h4>{name}</h4><div data-map="{drawn}"></div></div>'
    return Chart(
        f"{result.terms.subject} latency by region",
        f"Median {result.terms.one} latency, and the components in each region.",
        f'<div class="pictures">{maps}</div>'
        f'<script type="module">{script}{DRAW_MAPS}</script>',
        table,
    )


def _distances(result: RunResult) -> Table:
    sites = result.scenario.sites
    rows: list[Row] = [
        [site.name, *(f"{ms:g} ms" if ms else "" for ms in site.round_trips_ms)]
        for site in sites
    ]
    return Table(["round trips", *(site.name for site in sites)], rows, sortable=False)
