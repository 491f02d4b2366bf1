"""States how a run's setups compare on throughput, latency and failure tolerance.

    for finding in findings(result):
        print(finding.sentence)

Throughput is ranked only if the servers had equal CPU allowances, and latency only at
an equal load on a machine that was at most half busy. A setup that failed the audit
gets no credit for its figures.
"""

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from statistics import median

from chandlery.bench.analysis.failover import FaultExperiment, group_fault_experiments
from chandlery.bench.analysis.metrics import Metric, metric_values
from chandlery.bench.analysis.ranking import Estimate
from chandlery.bench.analysis.run import RunResult, TargetResult, target_capacity
from chandlery.bench.analysis.terms import capitalized
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.report.bars import Bar
from chandlery.bench.report.fault_cells import (
    all_outages,
    describe_fault_conditions,
    downtime_cell,
    downtime_label,
    fault_name,
)
from chandlery.bench.report.headline import offered_load_title
from chandlery.bench.report.scaling import is_scaling_run, scaling_sentence
from chandlery.bench.report.setups import Setup, describe_setups
from chandlery.bench.report.standings import Entry, Standings
from chandlery.bench.report.throughput import (
    cpu_limited_servers,
    format_core_count,
    throughput_cell,
)
from chandlery.bench.results.document import (
    NOT_MEASURED,
    format_count,
    format_milliseconds,
    format_number,
    join_with_and,
)

UNEQUAL_LOADS = "the setups had different loads"
REGIONS_NOTE = (
    "Their joint median can jump from one region's latency to the next, so see each "
    "region below."
)
TIE_NOTE = "Tied figures are too close to rank on so few measurements."
CDN_NOTE = "The CDN does not speed up reads: its edges serve pages, but not prices."


@dataclass(frozen=True, slots=True)
class Finding:
    """The answer to one question, as a sentence and as bars."""

    key: str
    title: str
    main_clause: str
    further_clauses: str = ""
    measure: str = ""
    """What the bars show, and which direction is better."""
    bars: Sequence[Bar] = ()
    note: str = ""
    """The conditions under which the figures hold."""
    spread_note: str = ""
    """What the lines on the bars mean."""
    caveat: str = ""
    """A second sentence, which matters as much as the main clause."""

    @property
    def sentence(self) -> str:
        """The whole sentence, followed by any caveat."""
        return f"{self.main_clause}{self.further_clauses} {self.caveat}".rstrip()


def findings(result: RunResult) -> list[Finding]:
    """Return the findings on throughput, latency and failure, as far as measured."""
    found = [throughput_finding(result)]
    if not is_scaling_run(result):  # Its short trials only check that a setup works.
        found += [latency_finding(result), failure_finding(result)]
    return [finding for finding in found if finding is not None]


def _setups(result: RunResult) -> Iterator[tuple[TargetResult, Setup]]:
    setups = {setup.name: setup for setup in describe_setups(result)}
    return ((target, setups[target.name]) for target in result.targets)


def setup_phrase(setup: Setup) -> str:
    """Return a setup's title as it reads within a sentence."""
    title = setup.title
    if title == setup.name or title.startswith("PostgreSQL"):
        return title
    article = "" if title.startswith("Replicated") else "the "
    return f"{article}{title[0].lower()}{title[1:]}"


def _entry(target: TargetResult, setup: Setup, estimate: Estimate, text: str) -> Entry:
    spread = (estimate.low, estimate.high) if estimate.low < estimate.high else None
    bar = Bar(
        setup.title,
        estimate.value,
        f"at least {text}" if estimate.is_lower_bound else text,
        setup.colour,
        spread,
        is_lower_bound=estimate.is_lower_bound,
    )
    entry = Entry(setup_phrase(setup), bar, estimate)
    reason = _audit_failure(target)
    return _unranked(entry, reason) if reason else entry


def _audit_failure(target: TargetResult) -> str:
    verdicts = [load.order_verdict for load in target.audited_loads]
    if any(verdict is not None and verdict.lost for verdict in verdicts):
        return "lost acknowledged writes"
    if any(verdict is not None and not verdict.passes for verdict in verdicts):
        return "failed the audit"
    return ""


def _unranked(entry: Entry, reason: str) -> Entry:
    bar = replace(entry.bar, label=f"Not ranked: {entry.bar.label}")
    return Entry(entry.subject, bar, remark=f"{reason} and cannot be ranked")


def _entry_without_figure(setup: Setup, reason: str) -> Entry:
    bar = Bar(setup.title, None, reason, setup.colour)
    return Entry(setup_phrase(setup), bar, remark=f"got no figure ({reason})")


def _spread_note(standings: Standings, note: str) -> str:
    """Explain the lines on the bars and the ties, if there are any."""
    notes = [note] if any(entry.bar.spread for entry in standings.entries) else []
    if standings.has_tie:
        notes.append(TIE_NOTE)
    return " ".join(notes)


# Throughput


def throughput_finding(result: RunResult) -> Finding | None:
    """Compare the peaks, or the sustained rates of a stored sweep that has no peak."""
    if not any(target.has_sweep for target in result.targets):
        return None
    if is_scaling_run(result) and (sentence := scaling_sentence(result)):
        return Finding("throughput", "Throughput", sentence)
    has_peaks = any(t.peak_rounds or t.sweep_audits for t in result.targets)
    make_entry = _peak_entry if has_peaks else _sustained_rate_entry
    entries = [
        _with_server_count(make_entry(result, target, setup), target)
        for target, setup in _setups(result)
    ]
    allowance = result.cpu_allowance
    obstacle = ""
    condition = ""
    notes = []
    if allowance.limit_method:
        cores = format_core_count(allowance.cores_per_server)
        sizes = {
            s.allowed_cores for t in result.targets for s in cpu_limited_servers(t)
        }
        servers = "A server of the standard size"
        if sizes == {allowance.cores_per_server}:
            servers = "Each server"
            condition = f"with {cores} per server, "
        notes.append(f"{servers} was limited to {cores}.")
    else:
        obstacle = "the servers had no equal CPU allowance"
    if result.scenario.mixes:
        notes.append(f"The mix of sessions was '{result.scenario.mix_names[0]}'.")
    quantity = "peak throughput" if has_peaks else "sustained throughput"
    standings = Standings(entries, quantity, more_is_better=True, obstacle=obstacle)
    main, rest = standings.clauses()
    lines = (
        "show the range of repeated measurements"
        if has_peaks
        else "reach the first rate that was missed"
    )
    return Finding(
        key="throughput",
        title="Throughput",
        main_clause=capitalized(condition + main),
        further_clauses=rest,
        measure=f"{capitalized(quantity)}; higher is better",
        bars=standings.bars(),
        note=" ".join(notes),
        spread_note=_spread_note(standings, f"Lines {lines}."),
    )


def _with_server_count(entry: Entry, target: TargetResult) -> Entry:
    if not (servers := cpu_limited_servers(target)):
        return entry
    note = format_count(len(servers), "server")
    return replace(entry, bar=replace(entry.bar, note=note))


def _peak_entry(result: RunResult, target: TargetResult, setup: Setup) -> Entry:
    if (peak := target.peak()) is None:
        return _entry_without_figure(setup, target.no_throughput_reason or NOT_MEASURED)
    low, high = peak.spread()
    estimate = Estimate(
        target.name,
        peak.orders_per_s,
        low,
        high,
        sample_count=len(peak.rounds),
        is_lower_bound=bool(peak.lower_bound_reason),
    )
    text = f"{format_number(estimate.value)} {result.wording.rate_unit}"
    return _entry(target, setup, estimate, text)


def _sustained_rate_entry(
    result: RunResult, target: TargetResult, setup: Setup
) -> Entry:
    if (capacity := target_capacity(result, target)) is None:
        reason = throughput_cell(result, target) or NOT_MEASURED
        return _entry_without_figure(setup, reason)
    sustained = capacity.orders_per_s
    missed = capacity.unsustained_orders_per_s
    estimate = Estimate(
        target.name,
        sustained,
        sustained,
        missed or sustained,
        sample_count=len(target.probes),
        is_lower_bound=missed is None,
    )
    text = f"{format_number(sustained)} {result.wording.rate_unit}"
    return _entry(target, setup, estimate, text)


# Latency


def latency_finding(result: RunResult) -> Finding | None:
    """Compare the median latency of the counted operations at the first load that has
    one. If no load has, compare that of another operation.
    """
    metrics = [m for m in result.metrics.values() if m.name.endswith("latency_ms_p50")]
    for metric in metrics:
        for load in [*result.equal_rate_load_names, *result.load_level_names]:
            if any(
                metric_values(target.valid_trials_at(load), metric)
                for target in result.targets
            ):
                return _latency_finding_at(result, load, metric)
    return None


def _latency_standings(result: RunResult, load: str, metric: Metric) -> Standings:
    entries = [
        _latency_entry(result, target, setup, load, metric)
        for target, setup in _setups(result)
    ]
    obstacle = ""
    if load not in result.equal_rate_load_names:
        obstacle = UNEQUAL_LOADS
    elif result.is_machine_busy(load):
        obstacle = "the benchmark machine was more than half busy"
    noun = result.wording.singular_noun
    if metric.operation_name:
        label = metric.label.removesuffix(" latency p50")
        noun = label if label == metric.operation_name else label.lower()
    quantity = f"median {noun} latency"
    return Standings(entries, quantity, more_is_better=False, obstacle=obstacle)


def _latency_finding_at(result: RunResult, load: str, metric: Metric) -> Finding:
    standings = _latency_standings(result, load, metric)
    main, rest = standings.clauses()
    # Across regions, the setup with the slowest writes can have the fastest reads.
    for other in result.metrics.values():
        if other.operation_name and other.operation_name == result.workload.main_read:
            reads = _latency_standings(result, load, other)
            if reads.winners() and reads.winners().isdisjoint(standings.winners()):
                rest += f" {capitalized(reads.clauses()[0])}."
    count = max(len(target.valid_trials_at(load)) for target in result.targets)
    absent = "faults or CPU limits" if result.cpu_allowance.limit_method else "faults"
    notes = [f"Measured without {absent}, in {format_count(count, 'trial')}."]
    if sites := result.scenario.sites:
        notes.append(f"The clients were in {format_count(len(sites), 'region')}.")
        if len(sites) > 1:
            notes.append(REGIONS_NOTE)
    if any(
        t.descriptor and t.descriptor.rung == "cdn" for t in result.measured_targets
    ):
        notes.append(CDN_NOTE)
    return Finding(
        key="latency",
        title="Latency",
        main_clause=f"{offered_load_title(result, load)}, {main}",
        further_clauses=rest,
        measure=f"{metric.label}; lower is better",
        bars=standings.bars(),
        note=" ".join(notes),
        spread_note=_spread_note(standings, "Lines span the trials."),
    )


def _latency_entry(
    result: RunResult, target: TargetResult, setup: Setup, load: str, metric: Metric
) -> Entry:
    trials = target.valid_trials_at(load)
    values = metric_values(trials, metric)
    if not trials:
        reason = "no valid trial" if target.trials else NOT_MEASURED
        return _entry_without_figure(setup, reason)
    if len(values) < len(trials):
        return _entry_without_figure(setup, "too few samples")
    estimate = Estimate(
        target.name, median(values), min(values), max(values), len(values)
    )
    entry = _entry(target, setup, estimate, format_milliseconds(estimate.value))
    # Refusing a request is faster than serving it.
    timed = (
        [metric.operation_name] if metric.operation_name else result.workload.counted
    )
    share = min(_success_share(trials), _success_share(trials, timed))
    if share < result.scenario.objective.success_share:
        return _unranked(entry, "failed too many requests")
    return entry


def _success_share(trials: Sequence[TrialResult], names: Collection[str] = ()) -> float:
    """Return the share of the named operations, or of all, that did not fail."""
    operations = [
        operation
        for trial in trials
        for name, operation in trial.operations.items()
        if not names or name in names
    ]
    total = sum(one.count for one in operations)
    failed = sum(one.failure_count + one.unknown_outcome_count for one in operations)
    return (total - failed) / total if total else 1.0


# Failure tolerance


def failure_finding(result: RunResult) -> Finding | None:
    """Compare the downtime after the scenario's main fault."""
    if not (experiments := group_fault_experiments(result)):
        return None
    experiment = experiments[0]
    entries = [
        _downtime_entry(result, target, setup, experiment)
        for target, setup in _setups(result)
    ]
    if all(entry.bar.text == NOT_MEASURED for entry in entries):
        return None
    label = downtime_label(all_outages([experiment]))
    quantity = "downtime" if label == "Downtime" else "continuous downtime"
    standings = Standings(entries, quantity, more_is_better=False)
    main, rest = standings.clauses()
    fault = fault_name(result, experiment)
    article = "an" if fault.startswith("fsync") else "a"
    return Finding(
        key="failure",
        title="Failure tolerance",
        main_clause=f"After {article} {fault}, {main}",
        further_clauses=rest,
        caveat=_equal_timeouts_sentence(result, experiment),
        measure=f"{label} (no completed {result.wording.plural_noun}); lower is better",
        bars=standings.bars(),
        note=_failure_note(result, experiment),
        spread_note=_spread_note(standings, "Lines span the trials."),
    )


def _downtime_entry(
    result: RunResult, target: TargetResult, setup: Setup, experiment: FaultExperiment
) -> Entry:
    outages = experiment.valid_outages(target.name)
    worst = experiment.worst_outage(target.name)
    if worst is None:
        was_hit = target.name in experiment.outages_by_target
        reason = "no valid trial" if was_hit else NOT_MEASURED
        return _entry_without_figure(setup, reason)
    text = downtime_cell(worst).text
    if not (downtimes := experiment.downtimes_s(target.name)):
        return _entry_without_figure(setup, text)
    if math.inf in downtimes:
        observed_s = worst.observation_duration_s
        remark = f"did not recover within {format_number(observed_s, 2)} s"
        if min(downtimes) < math.inf:
            remark += f" in {downtimes.count(math.inf)} of {len(downtimes)} trials"
        # Another setup may have been observed for longer, and recovered later.
        is_last = not any(
            observed_s < seconds < math.inf
            for name in experiment.outages_by_target
            for seconds in experiment.downtimes_s(name)
        )
        bar = Bar(setup.title, observed_s, text, setup.colour, is_endless=True)
        entry = Entry(setup_phrase(setup), bar, remark=remark, comes_last=is_last)
    else:
        estimate = Estimate(
            target.name,
            max(downtimes),
            min(downtimes),
            max(downtimes),
            sample_count=len(downtimes),
            resolution=max(outage.downtime_resolution_s for outage in outages),
        )
        entry = _entry(target, setup, estimate, text)
    failed = max(outage.failed_buyer_count for outage in outages)
    wording = result.wording
    noun = wording.affected_noun if failed == 1 else wording.affected_plural
    failures = f"{failed:,} {noun} failed"
    return replace(
        entry,
        bar=replace(entry.bar, note=failures),
        side_effect=failures if failed else "",
    )


def _failure_note(result: RunResult, experiment: FaultExperiment) -> str:
    note = f"Measured {describe_fault_conditions([experiment])}."
    equal_loads = [*result.equal_rate_load_names, *result.scenario.fault_trial_names]
    if experiment.load_name not in equal_loads:
        note = f"{capitalized(UNEQUAL_LOADS)}."
    if experiment.load_name in result.scenario.fault_trial_names:
        note = f'{note.removesuffix(".")} ("{experiment.load_name}").'
    timeouts = dict.fromkeys(
        outage.detection
        for name in experiment.outages_by_target
        for outage in experiment.valid_outages(name)
        if outage.detection
    )
    if len(timeouts) > 1:
        note += (
            " Downtime depends on the detection timeouts: "
            f"{join_with_and([*timeouts])}."
        )
    return note


def _equal_timeouts_sentence(result: RunResult, main: FaultExperiment) -> str:
    """Quote the downtimes of the same failure under equal timeouts, if it was run."""
    main_timeouts = [outage.detection_timeout for outage in all_outages([main])]
    if len({timeout.seconds for timeout in main_timeouts if timeout}) < 2:
        return ""
    credited = [pair for pair in _setups(result) if not _audit_failure(pair[0])]
    victims = {
        (outage.target.name, outage.fault.role) for outage in all_outages([main])
    }
    for experiment in group_fault_experiments(result):
        timeouts_s = set()
        figures: list[str] = []
        for target, setup in credited:
            worst = experiment.worst_outage(target.name)
            if worst is None or worst.detection_timeout is None:
                continue
            if (
                target.name,
                worst.fault.role,
            ) in victims and worst.downtime_s is not None:
                timeouts_s.add(worst.detection_timeout.seconds)
                verb = "" if figures else "had "
                downtime = downtime_cell(worst).text
                figures.append(f"{setup_phrase(setup)} {verb}{downtime}")
        is_repeat = (
            experiment.kind == main.kind and experiment.load_name != main.load_name
        )
        are_equal = len(timeouts_s) == 1 and None not in timeouts_s
        if is_repeat and are_equal and len(figures) > 1:
            return f"With equal detection timeouts, {join_with_and(figures)}."
    return ""
