"""Writes a run's report: a page for a browser, a page of documentation, a terminal's
summary, and its figures as plain data for programs.

    write_page(result, run.path / "report.html")
    publish(result, Path("docs/results"))
    print("\n".join(summary_lines(result)))

The first three say what `sections` lists. The page makes no requests: script and style
are embedded. Beside a published page lie the run's results, scenario and manifest; it
follows from them alone (`chandlery bench publish DIR --to DIR` makes it again), and
anybody can repeat the run (`chandlery bench reproduce`). Raw samples stay in the run's
folder: they are too large for a repository.
"""

import json
import shutil
import time
from dataclasses import asdict
from html import escape
from importlib.resources import files
from pathlib import Path
from statistics import median
from typing import Any

from chandlery.bench.analysis.cost import COST_FILE
from chandlery.bench.analysis.faults import FaultTimeline
from chandlery.bench.analysis.run import (
    FIGURES,
    METRICS,
    RESULTS,
    Metric,
    ProbeResult,
    RunResult,
    TargetResult,
    interval_of,
    is_published,
    read_run,
    save_results,
    values_of,
)
from chandlery.bench.analysis.statistics import LatencySummary
from chandlery.bench.analysis.trial import OperationResult, TrialResult
from chandlery.bench.document import (
    Section,
    Text,
    as_html,
    as_markdown,
    plural,
    quantile_name,
)
from chandlery.bench.report.answer import (
    Pair,
    advice_of,
    answer,
    comparisons,
    executors,
    knee_sentences,
    pairs,
    target_line,
    verdict,
)
from chandlery.bench.report.limits import remarks, size_caveat
from chandlery.bench.report.sections import (
    OWN,
    first_section,
    place_lines,
    sections_of,
    unserved_of,
)
from chandlery.bench.results.descriptor import drawing_of
from chandlery.bench.results.folder import MANIFEST, RunFolder, write_json


def figures_of(result: RunResult) -> dict[str, Any]:
    """All figures, by target and trial."""
    return {
        "run": result.manifest["run"],
        "scenario": result.scenario.name,
        "size": result.scenario.size,
        "seed": result.manifest["seed"],
        "valid": result.is_valid,
        "checks_pass": result.passes,
        "complete": result.is_complete,
        "left_out": result.manifest.get("left_out", []),
        "targets": [_target(result, target) for target in result.targets],
        "answer": _answer(result),
        "ratios": [_ratio(pair) for pair in pairs(result)],
    }


def _answer(result: RunResult) -> dict[str, str] | None:
    """The advice, as the report words it; None if nothing was measured."""
    if not result.measured:
        return None
    headline, reason = answer(result)
    return {"headline": headline, "reason": reason}


def _target(result: RunResult, target: TargetResult) -> dict[str, Any]:
    return {
        "name": target.name,
        "missing": target.missing,
        "start_s": target.start_s,
        "executors": executors(target),
        "knee_sessions_per_s": target.knee_sessions_per_s,
        "probes": [_probe(probe) for probe in target.probes],
        "medians": {
            load: {metric.name: _median(target, load, metric) for metric in METRICS}
            for load in result.load_names
        },
        "trials": [_trial(trial) for trial in target.trials],
    }


def _some(value: object, names: str) -> dict[str, Any]:
    """These attributes by their names."""
    return {name: getattr(value, name) for name in names.split()}


def _probe(probe: ProbeResult) -> dict[str, Any]:
    rates = "sessions_per_s offered_orders_per_s goodput_orders_per_s"
    return {
        **_some(probe, f"{rates} order_quantile_ms sustained"),
        "valid": probe.is_valid,
        "reasons": probe.reasons,
    }


def _median(target: TargetResult, load: str, metric: Metric) -> dict[str, Any]:
    values = values_of(target.at(load), metric)
    found = interval_of(target.at(load), metric)
    return {
        "values": values,
        "median": median(values) if values else None,
        "interval": None if found is None else [found.low, found.high],
        "confidence": None if found is None else found.confidence,
    }


def _ratio(pair: Pair) -> dict[str, Any]:
    inside = pair.verdict.interval
    return {
        "load": pair.load,
        "metric": pair.metric.name,
        "of": pair.left.name,
        "to": pair.right.name,
        "ratio": pair.verdict.point,
        "interval": None if inside is None else [inside.low, inside.high],
        "finding": pair.verdict.finding.value,
    }


def _trial(trial: TrialResult) -> dict[str, Any]:
    orders = trial.orders
    return {
        "trial": trial.number,
        "load": trial.load_name,
        **_some(trial, "repetition seed"),
        "valid": trial.is_valid,
        "gates": {gate.name: _some(gate, "found allowed unit") for gate in trial.gates},
        **_some(trial, "offered_orders_per_s goodput_orders_per_s"),
        "shopper_success_share": trial.shopper_success_share,
        "operations": {name: _operation(o) for name, o in trial.operations.items()},
        "journey": _operation(trial.journey),
        "objective": asdict(trial.objective),
        "failures": [asdict(failure) for failure in trial.failures],
        "orders": None if orders is None else orders.counts,
        "checks": {check.name: _some(check, "passed detail") for check in trial.checks},
        "cost": _cost(trial),
        "blocks": _blocks(trial),
        "machine": _some(trial.busy, "cores target_cores generator_cores other_cores"),
        "faults": [_fault(fault) for fault in trial.faults],
        "provisioning": trial.facts.get("provisioning", {}),
        **({"places": [asdict(p) for p in trial.places]} if trial.places else {}),
    }


def _operation(operation: OperationResult) -> dict[str, Any]:
    accepted = operation.accepted
    return {
        **_some(operation, "count ok failed unknown retried"),
        "latency_ms": _latency(operation.latency),
        "service_ms": _latency(operation.service),
        "accepted_ms": None if accepted is None else _latency(accepted),
    }


def _latency(summary: LatencySummary) -> dict[str, float | None]:
    named = {quantile_name(q): value for q, value in summary.quantiles_ms.items()}
    return {**named, "max": summary.max_ms, "mean": summary.mean_ms}


def _cost(trial: TrialResult) -> dict[str, Any] | None:
    cost = trial.cost
    if cost is None:
        return None
    return {
        **_some(cost, "orders seconds cpu_ms_per_order written_bytes_per_order"),
        "components": {
            component.name: _some(component, "cpu_s written_bytes rss_bytes")
            for component in cost.components
        },
    }


def _blocks(trial: TrialResult) -> dict[str, Any] | None:
    blocks = trial.blocks
    if blocks is None:
        return None
    spent = blocks.verifying_cpu_s
    return {
        **({} if spent is None else {"verifying_cpu_s": spent}),
        "count": len(blocks.final_s),
        **_some(blocks, "median_interval_s longest_gap_s longest_gap_from_s"),
        **_some(blocks, "transactions largest signed_anew"),
    }


def _fault(fault: FaultTimeline) -> dict[str, Any]:
    recovery = fault.recovery
    times = "availability_rto_s performance_rto_s resolution_s"
    return {
        "fault": fault.kind,
        **_some(
            fault, "component role not_run asked_s dead_s running_s last_failure_s"
        ),
        **_some(fault, "requests_failed operations_unserved worst_second_share"),
        **_some(fault, "worst_10_s_share worst_60_s_share shoppers shoppers_served"),
        "slowest_order_ms": fault.slowest_order_ms,
        "impact": None if fault.impact is None else asdict(fault.impact),
        **(
            dict.fromkeys(times.split()) if recovery is None else _some(recovery, times)
        ),
    }


TITLE = "The same candle shop, central and on a chain"
PICTURES = "What was compared"
DRAW = """
for (const place of document.querySelectorAll("[data-picture]"))
  drawPicture(place, { isStill: true }).show(JSON.parse(place.dataset.picture));
"""
OF_TRIAL = ("trial", "load", "repetition", "seed", "valid")
WHAT_IS_INVALID = (
    "INVALID trials are in no median: their load came late or not at all, so they tell "
    "of this machine and not of the target. Run it again with nothing beside it, or on "
    "more cores."
)


def write_page(result: RunResult, path: Path) -> Path:
    """Write the report for a browser and return its path."""
    first = first_section(result)
    parts = [
        f'<details class="part"><summary><h2>{escape(section.title)}</h2></summary>'
        f"{content}</details>"
        for section in sections_of(result)
        if (content := as_html(section.blocks))
    ]
    here = files("chandlery.bench.report")
    style, script = (
        (here / name).read_text(encoding="utf-8") for name in ("page.css", "page.js")
    )
    page = (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{escape(TITLE)}</title><style>{style}</style></head><body><main>\n"
        f'<p class="soft">{escape(TITLE)}</p>'
        f"<h1{_advice_attributes(result)}>{escape(first.title)}</h1>"
        f"{_badges(result)}{as_html(first.blocks)}\n{_pictures(result)}"
        + "\n".join(parts)
        + f"\n</main><script>{script}</script></body></html>\n"
    )
    path.write_text(page, encoding="utf-8")
    return path


def _advice_attributes(result: RunResult) -> str:
    """The advice as `data-` attributes, which do not depend on its wording."""
    if result.is_abridged or not result.measured:
        return ""
    advice = advice_of(result)
    fields = {
        "case": advice.case.name.lower(),
        "trusting": " ".join(advice.trusting.names),
        "shared": " ".join(advice.shared.names),
    }
    return "".join(f' data-{name}="{escape(value)}"' for name, value in fields.items())


def _pictures(result: RunResult) -> str:
    """What was compared, drawn as the live page does."""
    known = [target.descriptor for target in result.measured if target.descriptor]
    drawings = [drawing_of(one.as_json()) for one in known if one.components]
    if not drawings:
        return ""
    drawing = files("chandlery.bench.live") / "static" / "picture.js"
    boxes = [
        f'<div data-picture="{escape(json.dumps(each))}"></div>' for each in drawings
    ]
    return (
        f'<details class="part" open><summary><h2>{PICTURES}</h2></summary>'
        f'<div class="pictures">{"".join(boxes)}</div></details>\n'
        f'<script type="module">{drawing.read_text(encoding="utf-8")}{DRAW}</script>\n'
    )


def _badges(result: RunResult) -> str:
    """What one should know before reading on."""
    manifest = result.manifest
    when = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(manifest["started_at"]))
    badges = {"size": (f"{result.scenario.size} size", "note")}
    if not result.is_valid:
        badges["invalid"] = ("measurement INVALID or incomplete", "bad")
    elif not result.is_complete:
        badges["incomplete"] = ("fewer valid trials than asked for", "note")
    else:
        badges["valid"] = ("measurement valid", "good")
    if result.passes:
        badges["passed"] = ("all checks pass", "good")
    else:
        badges["failed"] = ("a check FAILED", "bad")
    if any(target.shown.busy.has_others for target in result.measured):
        badges["busy"] = ("other programs kept the machine busy", "note")
    badges["started"] = (when, "")
    badges["cores"] = (f"{manifest['machine']['cores']} cores", "")
    badges["seed"] = (f"seed {manifest['seed']}", "")
    spans = (
        f'<span class="badge {tone}" data-badge="{name}">{escape(text)}</span>'
        for name, (text, tone) in badges.items()
    )
    return f'<div class="badges">{"".join(spans)}</div>'


def publish(result: RunResult, folder: Path) -> Path:
    """Write the data files, and the page as it follows from them; returns its path."""
    folder.mkdir(parents=True, exist_ok=True)
    had_page = is_published(folder)
    if folder.resolve() != result.folder.resolve():
        for name in (MANIFEST, "scenario.toml", FIGURES, RESULTS, COST_FILE):
            # What an earlier run left there would be told as this one's.
            if had_page:
                (folder / name).unlink(missing_ok=True)
            if (result.folder / name).is_file():
                shutil.copyfile(result.folder / name, folder / name)
    if not result.is_abridged:
        save_results(result, folder)
        write_json(folder / FIGURES, medians_of(result))
    page = folder / "README.md"
    page.write_text(page_of(read_run(RunFolder.open(folder))), encoding="utf-8")
    return page


def medians_of(result: RunResult) -> dict[str, Any]:
    """The figures for programs, without those of single trials."""
    figures = figures_of(result)
    for target in figures["targets"]:
        target["trials"] = [
            {name: trial[name] for name in OF_TRIAL} for trial in target["trials"]
        ]
    return figures


def page_of(result: RunResult) -> str:
    """The page as Markdown."""
    first = first_section(result)
    head = Text(first.title if result.is_abridged else f"**{first.title}**")
    summary = result.scenario.summary
    if not result.is_complete:
        summary = f"Planned: {summary} Fewer valid trials were had, as told below."
    about = [Text(summary), head, *first.blocks, _conditions(result)]
    published = [section for section in sections_of(result) if section.published]
    body = as_markdown([Section("", about), *published])
    return f"# Measured: {result.scenario.name}\n\n{body}"


def _conditions(result: RunResult) -> Text:
    machine = result.manifest["machine"]
    others = "" if result.is_abridged else f", [results]({RESULTS}) all that is here"
    if (result.folder / COST_FILE).is_file():
        others += f", [costs]({COST_FILE}) what each component used and the price list"
    when = time.strftime("%Y-%m-%d", time.gmtime(result.manifest["started_at"]))
    return Text(
        f"Made on {when} on one machine of {machine['cores']} cores "
        f"({machine['cpu']}, {machine['kernel']}), seed {result.manifest['seed']}, "
        f"run `{result.manifest['run']}`. It speaks of this class of machine and no "
        f"other. The [manifest]({MANIFEST}) holds versions and settings, the "
        "[scenario](scenario.toml) what was asked, [figures](figures.json) medians "
        f"and ratios for programs{others}; `chandlery bench reproduce "
        "manifest.json` does it again."
    )


def summary_lines(result: RunResult) -> list[str]:
    """The summary printed at the end of a run, as plain lines."""
    lines = [*answer(result), ""] if result.measured else []
    lines += [verdict(result), ""]
    for target in result.targets:
        lines += ["- " + target_line(result, target), *_problems(target)]
    told = (*place_lines(result), *comparisons(result), *knee_sentences(result))
    found = [f"- {line}" for line in told]
    lines += ["", *found] if found else []
    if explained := remarks(result):
        lines += ["", *explained]
    lines += ["", size_caveat(result)]
    trials = [trial for target in result.targets for trial in target.trials]
    if not all(trial.is_valid or trial.interrupted_s for trial in trials):
        lines.append(WHAT_IS_INVALID)
    return lines


def _problems(target: TargetResult) -> list[str]:
    """What went wrong with one target. Whom a fault left unserved is told with it."""
    lines = [
        f"  warm-up included, unserved: {plural(one.quiet, 'time')} "
        f"{one.operation.replace('_', ' ')}, {OWN * one.is_own}{one.reason}"
        for one in unserved_of(target)
        if one.quiet
    ]
    for trial in target.trials:
        which = f", {trial.load_name} load, trial {trial.number}"
        which *= len(target.trials) > 1
        bad = [gate.sentence for gate in trial.gates if not gate.holds]
        lines += [f"  INVALID{which}: {sentence}" for sentence in bad]
        lines += [
            f"  FAILED: {check.name} ({check.detail})"
            for check in trial.checks
            if check.passed is False
        ]
    return lines
