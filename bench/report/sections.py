"""Everything that a report says of a run, as one list of sections in reading order.

The first answers: which shop, why, and what each costs. The others are the evidence:
what a reader asks first comes first.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from html import escape
from importlib.resources import files
from statistics import median
from typing import TYPE_CHECKING, TypeAlias

from chandlery.bench.analysis import cost, spof
from chandlery.bench.analysis.advice import liars_survived, objective_held
from chandlery.bench.analysis.faults import FaultTimeline
from chandlery.bench.analysis.objective import Failure, added_up
from chandlery.bench.analysis.orders import WRONG
from chandlery.bench.analysis.run import (
    METRICS,
    RunResult,
    TargetResult,
    capacity_of,
    interval_of,
    values_of,
)
from chandlery.bench.analysis.statistics import QUANTILES
from chandlery.bench.analysis.trial import OperationResult
from chandlery.bench.document import (
    FIGURE_NAMES,
    NOT_AVAILABLE,
    Block,
    Bullets,
    Cell,
    Chart,
    Code,
    Folded,
    Heading,
    Row,
    Section,
    Table,
    Text,
    listed,
    milliseconds,
    number,
    number_cell,
    percent,
    quantile_name,
    seconds,
)
from chandlery.bench.report import charts
from chandlery.bench.report.answer import (
    DEATHS_MEANING,
    against_each,
    answer,
    answer_table,
    at_load,
    capacity_words,
    comparisons,
    contradicted,
    count_cell,
    deaths_table,
    faults_of,
    first_median,
    interval_words,
    knee_sentences,
    pairs,
    plain_name,
    target_line,
    trust_table,
    verdict,
)
from chandlery.bench.report.limits import (
    calibration_sentence,
    conditions_of_table,
    limits_of,
    scheduling_sentence,
    size_caveat,
)
from chandlery.bench.results.descriptor import Descriptor, drawn_places
from chandlery.bench.results.folder import PACKETS, RELAY

if TYPE_CHECKING:
    from chandlery.bench.sites import Placement

QUESTION = (
    "Do the parties distrust each other? If one operator can be trusted to keep the "
    "books, you do not need a chain. If no single party may be able to change, forge "
    "or drop an order, that is what a chain adds whose validators belong to different "
    "people, and the rest of this page is what it costs."
)
ABRIDGED = (
    "Of this run only the medians of its trials were kept, and the search for the "
    "highest rate. Who was not served, what the deaths of parts did and whether the "
    "objective held is not known from them, so this page advises nothing."
)
GLANCE = ("the shop on", "an order waits", "computing an order", "orders carried")
OWN = "the load generator itself: "
BRIEF_S = 5.0
CORES = "cores"  # in a descriptor's `software`, where a rung tells it
FEWER = {"single": "1", "database": "1 each for web and database"}
"""The cores of small rungs in runs whose descriptors do not name them."""
Rule: TypeAlias = Callable[[TargetResult], bool | None]


def first_section(result: RunResult) -> Section:
    """The answer, and what each target was like."""
    if result.is_abridged:
        table = Table(GLANCE, [_glance(result, target) for target in result.measured])
        return Section(ABRIDGED, [table, Text(size_caveat(result), "soft")])
    headline, reason = answer(result) if result.measured else (verdict(result), "")
    drawn = charts.fault_chart(result)
    return Section(
        headline,
        [
            Text(reason),
            answer_table(result),
            Text(conditions_of_table(result), "soft"),
            *([] if drawn is None else [drawn]),
            Text(f"{verdict(result)} {size_caveat(result)}", "soft"),
        ],
    )


def sections_of(result: RunResult) -> list[Section]:
    """The evidence."""
    if result.is_abridged:
        return [_knees(result), _medians(result), _costs(result)]
    return [
        places_section(result),
        _need(result),
        _found(result),
        _unserved(result),
        Section(
            "What this run may not claim",
            [Bullets([*limits_of(result), calibration_sentence(result)])],
            published=True,
        ),
        _faults(result),
        Section("Single points of failure", spof.blocks_of_run(result.folder)),
        _knees(result),
        _medians(result),
        _waits(result),
        _costs(result),
        _orders(result),
        Section("Which one, then?", [guide_table(result)]),
        _method(result),
    ]


def _glance(result: RunResult, target: TargetResult) -> Row:
    found, carried = capacity_of(result, target), "not searched for"
    if found is not None:
        carried = f"{capacity_words(found)}{contradicted(found)}"
    return [
        plain_name(target),
        milliseconds(first_median(result, target, "order_latency_ms_p50")),
        milliseconds(first_median(result, target, "cpu_ms_per_order")),
        carried,
    ]


def _need(result: RunResult) -> Section:
    against = Bullets(against_each(result))
    blocks: list[Block] = [Text(QUESTION, "lead"), against, trust_table(result)]
    return Section("Do you need a chain?", blocks)


def _found(result: RunResult) -> Section:
    declared = ", ".join(FIGURE_NAMES[name] for name in result.scenario.primary)
    return Section(
        "What was found",
        [
            Bullets([target_line(result, target) for target in result.targets]),
            Heading("What stood behind these figures"),
            _setting(result),
            Bullets(comparisons(result)),
            Text(f"Declared before the run as the figures that matter: {declared}."),
        ],
        published=True,
    )


def _setting(result: RunResult) -> Table:
    """What stood behind the figures: medians over the valid trials at the first
    load."""
    rows: list[Row] = []
    for target in result.measured:
        trials = target.at(result.load_names[0]) or [target.shown]
        descriptor, cores = (
            target.descriptor,
            f"all {result.manifest['machine']['cores']}",
        )
        if descriptor is not None:
            fewer = FEWER.get(descriptor.rung, cores)
            cores = descriptor.software.get(CORES, fewer)
        roles = {c.role for c in descriptor.components} if descriptor else set()
        gaps = [t.blocks.median_interval_s for t in trials if t.blocks is not None]
        known = [gap for gap in gaps if gap is not None]
        rows.append(
            [
                *(target.name, cores),
                _middle(trial.busy.target_cores for trial in trials),
                _middle(trial.busy.generator_cores for trial in trials),
                _middle(trial.busy.other_cores for trial in trials),
                seconds(median(known)) if known else "no blocks",
                "yes" if "cache" in roles else "no",
            ]
        )
    header = (
        *("target", "cores it may use", "it took", "the load generator took"),
        *("other programs took", "a block every", "a cache before it"),
    )
    return Table(header, rows, sortable=False)


def _middle(values: Iterable[float | None]) -> str:
    known = [value for value in values if value is not None]
    return number(median(known), 2) if known else NOT_AVAILABLE


def unserved_of(target: TargetResult) -> list[Failure]:
    """The failures of all trials; apart are those of a trial whose load came wrong."""
    return added_up(
        failure
        if all(gate.holds for gate in trial.gates)
        else replace(failure, reason=f"{failure.reason}, in an INVALID trial")
        for trial in target.trials
        for failure in trial.failures
    )


def _unserved(result: RunResult) -> Section:
    """Failures by reason, the most frequent first."""
    rows: list[Row] = [
        [
            *(target.name, failure.operation.replace("_", " "), _why(failure)),
            *(f"{failure.quiet:,}", f"{failure.broken:,}"),
        ]
        for target in result.measured
        for failure in unserved_of(target)
    ]
    header = (
        *("target", "unserved", "why"),
        *("while nothing was broken", "from the first fault on"),
    )
    meaning = Text(
        "The reason is that of the last request, after all retries. What the load "
        "generator could not send counts neither for nor against a shop.",
        "soft",
    )
    blocks: list[Block] = [Table(header, rows), meaning] if rows else []
    return Section("Who was not served, and why", blocks, published=True)


def _why(failure: Failure) -> str:
    return OWN * failure.is_own + failure.reason


def _faults(result: RunResult) -> Section:
    deaths = deaths_table(result)
    return Section(
        "When a part dies",
        [
            deaths,
            Text(DEATHS_MEANING if deaths.rows else "", "soft"),
            Folded("How long requests failed", [_fault_table(result)]),
            *[
                charts.timeline_chart(result, target, trial)
                for target in result.measured
                for trial in target.with_faults or [target.shown]
            ],
            Folded("Blocks", [_block_table(result)]),
        ],
        published=bool(deaths.rows),
    )


def _fault_table(result: RunResult) -> Table:
    """Which component each fault hit, and what became of requests and shoppers."""
    rows: list[Row] = [
        _fault_row(at_load(result, target, trial), fault)
        for target in result.measured
        for trial in target.with_faults
        for fault in trial.faults
    ]
    header = (
        *("target", "fault", "role", "down for", "requests failed", "last failure"),
        *("available again", "fast again", "slowest order", "shoppers served"),
        *("worst second", "worst 10 s", "worst 60 s"),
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
        _time(fault.slowest_order_ms),
        Cell(f"{fault.shoppers_served:,} of {fault.shoppers:,}", fault.shoppers_served),
        _share(fault.worst_second_share),
        _share(fault.worst_10_s_share),
        _share(fault.worst_60_s_share),
    ]


def _recovered(value: float | None) -> Cell:
    if value is None:
        return Cell("not while loaded", float("1e9"), "bad")
    return Cell("at once" if value == 0 else f"after {seconds(value)}", value)


def _block_table(result: RunResult) -> Table:
    """The blocks of each chain."""
    known = [(target.name, target.shown.blocks) for target in result.measured]
    header = (
        *("chain", "blocks", "median interval", "longest silence", "began"),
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


def _knees(result: RunResult) -> Section:
    """Nothing where no highest rate was searched for."""
    drawn = charts.knee_chart(result)
    if drawn is None:
        return Section("How much each carries", [])
    name = f"order p{result.scenario.objective.order_quantile * 100:g}"
    rows: list[Row] = []
    for target in result.targets:
        for probe in target.probes:
            found = Cell("sustained", None, "good")
            if not probe.sustained:
                found = Cell("; ".join(probe.reasons), None, "bad")
            if not probe.is_valid:
                found = Cell("INVALID: " + "; ".join(probe.reasons), None, "note")
            offered = probe.sessions_per_s, probe.offered_orders_per_s
            rates = *offered, probe.goodput_orders_per_s
            waits = probe.order_p50_ms, probe.order_quantile_ms
            under_way = probe.backlog_first, probe.backlog_last
            rows.append(
                [
                    target.name,
                    *map(number_cell, rates),
                    *map(_time, waits),
                    *map(number_cell, under_way),
                    found,
                ]
            )
    header = (
        *("target", "sessions/s", "orders/s offered", "orders/s finished", "order p50"),
        *(name, "under way, first third", "last third", "verdict"),
    )
    meaning = (
        "Sustained: at least 99.9 % of the offered orders acknowledged, the "
        "objective's percentile within it, and no growing number of operations under "
        "way. Each search was made once."
    )
    probes = Folded("Every probe of the search", [Table(header, rows)])
    blocks: list[Block] = [
        Bullets(knee_sentences(result)),
        drawn,
        probes,
        Text(meaning, "soft"),
    ]
    return Section("How much each carries", blocks, published=True)


def _medians(result: RunResult) -> Section:
    """Every figure and every ratio of two targets, with the claims they support."""
    drawn = (
        charts.interval_chart(
            result, "order_latency_ms_p50", "The median wait for an order, by load"
        ),
        charts.interval_chart(result, "cpu_ms_per_order", "CPU for an order, by load"),
    )
    ratios: list[Row] = [
        [
            *(pair.load, pair.metric.name.replace("_", " ")),
            *(pair.left.name, pair.right.name),
            Cell(number(pair.verdict.point), pair.verdict.point),
            "none" if pair.verdict.interval is None else interval_words(pair.verdict),
            pair.verdict.finding.value,
        ]
        for pair in pairs(result)
    ]
    header = ("load", "figure", "of", "to", "ratio", "interval", "what may be said")
    told: list[Block] = [Heading("Ratios"), Table(header, ratios)] if ratios else []
    charted: list[Block] = [chart for chart in drawn if chart is not None]
    return Section(
        "Medians of trials",
        [*charted, _median_table(result), *told],
        published=True,
    )


def _median_table(result: RunResult) -> Table:
    rows: list[Row] = []
    for load in result.load_names:
        for target in result.measured:
            for metric in METRICS:
                values = values_of(target.at(load), metric)
                if not values:
                    continue
                found, inside = interval_of(target.at(load), metric), "none"
                if found is not None:
                    inside = f"[{number(found.low)}, {number(found.high)}]"
                middle = median(values)
                rows.append(
                    [
                        *(load, target.name, metric.name.replace("_", " ")),
                        Cell(f"{number(middle)} {metric.unit}", middle),
                        *(inside, str(len(values))),
                    ]
                )
    return Table(("load", "target", "figure", "median", "interval", "trials"), rows)


def _waits(result: RunResult) -> Section:
    rows: list[Row] = [
        _latency_row(target.name, operation)
        for target in result.measured
        for operation in (*target.shown.operations.values(), target.shown.journey)
    ]
    header = (
        *("target", "operation", "count", "not ok", "retried"),
        *(*map(quantile_name, QUANTILES), "max", "service p50", "accepted p50"),
    )
    meaning = Text(
        "Latency counts from the moment the operation should have begun until it "
        "was acknowledged (an order on a chain: in a final block). n/a: the sample "
        "is too small to carry the percentile. Service counts from the first "
        "request; accepted is when a node first said that it had an order, final "
        "or not. A visit is all its waits added up, without the time to think.",
        "soft",
    )
    return Section(
        "How long a shopper waits",
        [Table(header, rows), meaning, *_percentile_charts(result)],
    )


def _latency_row(name: str, operation: OperationResult) -> Row:
    accepted = operation.accepted
    return [
        *(name, operation.operation.replace("_", " "), number_cell(operation.count)),
        _count(operation.failed + operation.unknown),
        number_cell(operation.retried),
        *[_time(operation.latency.quantiles_ms[q]) for q in QUANTILES],
        _time(operation.latency.max_ms),
        _time(operation.service.quantiles_ms[0.5]),
        _time(accepted.quantiles_ms[0.5] if accepted else None),
    ]


def _percentile_charts(result: RunResult) -> list[Chart]:
    if not result.measured:
        return []
    loads = result.load_names
    wanted = [("place_order", load, "How long an order takes") for load in loads]
    if all("browse" in target.shown.operations for target in result.measured):
        wanted.append(("browse", loads[0], "How long looking at the catalogue takes"))
    return [
        charts.percentile_chart(result, operation, load, f"{title}, {load} load")
        for operation, load, title in wanted
    ]


def _costs(result: RunResult) -> Section:
    priced = cost.price_blocks(result.folder)
    drawn = [charts.cost_chart(result)] if result.measured else []
    blocks: list[Block] = [*drawn, *priced, *cost.blocks_of_run(result.folder)]
    return Section("What an order costs", blocks, published=bool(priced))


def _orders(result: RunResult) -> Section:
    rows: list[Row] = []
    for target in result.measured:
        verdicts = [trial.orders for trial in target.trials]
        read = [found for found in verdicts if found is not None]
        rows.append(
            [
                target.name,
                number_cell(sum(found.acknowledged for found in read)),
                number_cell(sum(found.there for found in read)),
                *[count_cell(verdicts, kind) for kind in WRONG],
                number_cell(sum(len(found.recovered) for found in read)),
                number_cell(sum(len(found.unknown) for found in read)),
            ]
        )
    header = (
        *("target", "acknowledged", "there", "lost", "twice", "unexpected", "altered"),
        *("recovered", "unknown, not there"),
    )
    meaning = Text(
        "Lost: acknowledged and not there. Recovered: the shopper never got an "
        "answer, and the order is there. Unknown: no answer, and it is not there.",
        "soft",
    )
    blocks: list[Block] = [Table(header, rows), meaning, _check_table(result)]
    return Section("Are all orders there?", blocks)


def _check_table(result: RunResult) -> Table:
    """Every check with its figures: of the trial that failed it, else of the last
    trial."""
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


NEEDS = {
    "tamper-proof": "No operator may be able to change or forge an order",
    "durable": "No acknowledged order may be lost when a part dies",
    "available": "Every shopper is served through it, if clients retry",
    "recovers": f"Service is back within {BRIEF_S:g} s of it",
    "objective": "The objective holds at the lowest load",
}
"""The requirements that a shop may have, as the decision guide words them."""


def guide_table(result: RunResult) -> Table:
    """Which targets met each requirement in this run. A target that was not tested for
    a requirement appears in neither column."""
    load = result.load_names[0]
    rules: dict[str, Rule] = {
        "tamper-proof": _survives_a_liar,
        "durable": _loses_nothing,
        "available": _serves_all,
        "recovers": _is_back_soon,
        "objective": lambda target: objective_held(target.at(load)),
    }
    rows: list[Row] = []
    for key, need in NEEDS.items():
        answers = [(target.name, rules[key](target)) for target in result.measured]
        yes = [name for name, found in answers if found is True]
        no = [name for name, found in answers if found is False]
        rows.append(
            [
                need,
                Cell(listed(yes) or NOT_AVAILABLE, None, "good" if yes else ""),
                Cell(listed(no) or NOT_AVAILABLE, None, "bad" if no else ""),
            ]
        )
    header = ("if this is needed", "shown in this run by", "not by")
    return Table(header, rows if result.measured else [], sortable=False)


def _survives_a_liar(target: TargetResult) -> bool | None:
    descriptor = target.descriptor
    is_known = descriptor is not None and (
        descriptor.world != "chain" or bool(descriptor.components)
    )
    return liars_survived(descriptor) > 0 if descriptor and is_known else None


def _loses_nothing(target: TargetResult) -> bool | None:
    if not faults_of(target):
        return None
    read = [trial.orders for trial in target.trials]
    return all(orders is not None and not orders.lost for orders in read)


def _serves_all(target: TargetResult) -> bool | None:
    faults = faults_of(target)
    return all(f.operations_unserved == 0 for f in faults) if faults else None


def _is_back_soon(target: TargetResult) -> bool | None:
    """False if a fault still had effects when the load ended."""
    found = [fault.recovery for fault in faults_of(target)]
    back = [one.availability_rto_s for one in found if one is not None]
    if not back:
        return None
    return all(after_s is not None and after_s <= BRIEF_S for after_s in back)


def _method(result: RunResult) -> Section:
    manifest = result.manifest
    return Section(
        "How this was measured",
        [
            _trial_table(result),
            Folded("Every gate of every trial", [_gate_table(result)]),
            Text(scheduling_sentence(result), "soft"),
            Folded("Machine and versions", [_machine_table(result)]),
            Folded(
                "Before the load (not part of any latency)", [_provisioning(result)]
            ),
            Folded("The scenario, as it was read", [Code(result.scenario.source)]),
            Text(
                f"Run {manifest['run']}. Raw samples lie beside this file in "
                "targets/NAME/trial-1/: every operation in history.jsonl, what was "
                "read back in audit.json. `chandlery bench report FOLDER` computes "
                "this page from them again.",
                "soft",
            ),
        ],
    )


def _trial_table(result: RunResult) -> Table:
    """Every trial that was run, and why rejected ones were."""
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
        *([f"package {name}", v] for name, v in result.manifest["packages"].items()),
        *(
            [f"{target.name}: {name}", version]
            for target in result.targets
            if target.descriptor is not None
            for name, version in target.descriptor.software.items()
        ),
    ]
    return Table(("what", "value"), rows, sortable=False)


def _provisioning(result: RunResult) -> Table:
    """What was made before the load, and how long it took."""
    rows: list[Row] = [
        [target.name, name, number(value)]
        for target in result.measured
        for name, value in {
            "start_s": target.start_s,
            **target.shown.facts.get("provisioning", {}),
        }.items()
    ]
    return Table(("target", "figure", "value"), rows)


def _time(value_ms: float | None) -> Cell:
    return Cell(milliseconds(value_ms), -1.0 if value_ms is None else value_ms)


def _share(share: float | None) -> Cell:
    return Cell(percent(share), -1.0 if share is None else share)


def _count(value: int) -> Cell:
    return Cell(f"{value:,}", float(value), "bad" if value else "")


PLACES = "Where people are, and what they wait"
PLACES_MEANING = (
    "Medians in the undisturbed part, from the click to the answer; an order is "
    "answered once it is as safe as its shop makes it. "
)
LINKS = {
    PACKETS: "Every link between two places, also those within a shop, carried real "
    "packets through a network namespace, each held for half the round trip: "
    "handshakes, slow start and the recovery of losses are the kernel's own. Not shown "
    "are a limit of bandwidth, the programs' own keepalives, and the time that names "
    "take to resolve.",
    RELAY: "Every link between two places, also those within a shop, led through a "
    "relay that holds bytes back for half the round trip in each direction. It does "
    "not show slow start or the recovery of losses, as links of real packets do where "
    "a network namespace can be made; nor a limit of bandwidth, or the time that names "
    "take to resolve.",
}
DRAW_MAPS = """
for (const place of document.querySelectorAll("[data-map]"))
  modules["map.js"].drawMap(place).show(JSON.parse(place.dataset.map), []);
"""


def places_section(result: RunResult) -> Section:
    """Nothing for a run in one place."""
    if not result.scenario.sites:
        return Section(PLACES, [])
    table = places_table(result)
    trials = (trial for target in result.measured for trial in target.trials)
    is_real = all(trial.facts.get("links") == PACKETS for trial in trials)
    meaning = PLACES_MEANING + LINKS[PACKETS if is_real else RELAY]
    blocks: list[Block] = [table, Text(meaning, "soft"), _map(result, table)]
    blocks += [Bullets(standing_lines(result)), _distances(result)]
    return Section(PLACES, blocks, published=True)


def standing_lines(result: RunResult) -> list[str]:
    """What stands where in each target, and why."""
    return [f"{plain_name(target)}: {plan.why}" for target, _, plan in _placed(result)]


def _placed(
    result: RunResult,
) -> "Iterator[tuple[TargetResult, Descriptor, Placement]]":
    from chandlery.bench.sites import placement

    for target in result.measured:
        if target.descriptor is not None and target.descriptor.components:
            roles = {part.name: part.role for part in target.descriptor.components}
            plan = placement(result.scenario.sites, roles)
            yield target, target.descriptor, plan


def places_table(result: RunResult) -> Table:
    """People's places against architectures."""
    header = ["people in"]
    for target in result.measured:
        name = plain_name(target)
        header += [f"{name}: a look", "an order"]
        header += ["served after the first fault"] * _has_faults(target)
    rows: list[Row] = []
    for at, site in enumerate(result.scenario.sites):
        row: list[Cell | str] = [site.name]
        for target in result.measured:
            for wait in ("look_ms", "order_ms"):
                ms = _wait_ms(result, target, at, wait)
                row.append(Cell(milliseconds(ms), ms))
            if _has_faults(target):
                row.append(_served(target, at))
        rows.append(row)
    return Table(header, rows)


def place_lines(result: RunResult) -> list[str]:
    """The table for a terminal: a line for each place."""
    lines = []
    for at, site in enumerate(result.scenario.sites):
        waits = (
            f"{milliseconds(_wait_ms(result, target, at))} ({plain_name(target)})"
            for target in result.measured
        )
        lines.append(f"an order from {site.name} waits {', '.join(waits)}")
    return lines


def _wait_ms(
    result: RunResult, target: TargetResult, site: int, wait: str = "order_ms"
) -> float | None:
    """The median over the valid trials at the first load."""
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
    """Each shop on a map, as the live page draws it."""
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
        "What an order waits, where people are",
        "The median wait, and what stands in each place.",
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
