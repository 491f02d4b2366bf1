"""States how a run's setups came through its faults.

At a light load, the setups are compared by their downtime after the main fault. Under
load, a target can keep completing some orders while it fails most buyers, so they are
compared by the share of buyers served instead.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from chandlery.bench.analysis.comparing.comparison import Figure
from chandlery.bench.analysis.failures.failover import COARSE_RESOLUTION_S, Outage
from chandlery.bench.analysis.failures.findings import (
    FailureFindings,
    FaultOutcome,
    FaultResults,
)
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.report.bars import Bar
from chandlery.bench.report.failures.cells import (
    PATRONI_LEASE_S_MIN,
    describe_fault_conditions,
    describe_trial_count,
    downtime_cell,
    fault_experiment_title,
    fault_name,
    format_served_share,
    not_judged_remark,
    time_to_normal_cell,
)
from chandlery.bench.report.setups import Setup, describe_main_setups, setup_phrase
from chandlery.bench.report.standings import (
    UNEQUAL_LOADS,
    Entry,
    Finding,
    Standings,
    entry_with_figure,
    entry_without_figure,
)
from chandlery.bench.results.document import (
    NOT_MEASURED,
    format_percent,
    format_seconds,
    join_with_and,
)
from chandlery.bench.results.records import DetectionTimeout
from chandlery.bench.workload.wording import capitalized

SPLIT_BAR_NOTE = "Hollow: the detection timeout. Solid: the recovery after it."


def failure_finding(failures: FailureFindings) -> Finding | None:
    """Compare the faults under load, or else the downtime after the main fault."""
    if busy := [fault for fault in failures.faults if fault.is_under_load]:
        return _served_share_finding(failures, busy)
    if not failures.faults:
        return None
    run, main = failures.run, failures.faults[0]
    if all(e.bar.text == NOT_MEASURED for e in _by_downtime(run, main).entries):
        return None
    ranked, unranked = failures.ranked, failures.unranked
    standings = _by_downtime(run, ranked or main)
    opening = _after(main)
    caveats = []
    if ranked is None:
        bars = [entry.bar for entry in standings.entries]
        entries = [
            replace(entry, figure=None, remark=entry.remark or "recovered")
            for entry in sorted(
                standings.entries, key=lambda e: (not e.bar.is_endless, not e.remark)
            )
        ]
        standings = replace(standings, entries=entries)
        caveats.append(_why_not_ranked(run))
    else:
        bars = standings.bars()
    if ranked and unranked:
        timeout = min(_timeout_text(one) for one in ranked.outcomes if one.timeout)
        opening += f" with equal {timeout} timeouts"
        group = f"Equal detection timeouts of {timeout}"
        bars = [replace(bar, group=group) for bar in bars]
        others = _by_downtime(run, unranked).entries
        group = f"{_settings_name(run, unranked)}, not ranked"
        bars += [replace(entry.bar, group=group) for entry in others]
        # A setup that had no trial with this timeout may still have failed.
        tried = {one.target for one in ranked.outcomes if one.outages}
        failed = {
            e.bar.target: e for e in others if e.remark and e.bar.target not in tried
        }
        entries = [e for e in standings.entries if e.bar.target not in failed]
        standings = replace(standings, entries=[*entries, *failed.values()])
    shown = [fault for fault in (ranked, unranked) if fault]
    caveats += _unjudged_trial_sentences(run, main)
    caveats.append(_slowest_wait_sentence(failures, ranked or main))
    caveats.append(short_lease_caveat(o.timeout for f in shown for o in f.outcomes))
    caveats += [
        database_recovery_sentence(failures, outcome.worst.outage)
        for outcome in main.outcomes
        if outcome.worst
    ]
    notes = [
        SPLIT_BAR_NOTE if any(bar.hollow_part for bar in bars) else "",
        "Lines span the trials." if any(bar.spread for bar in bars) else "",
        standings.tie_note,
    ]
    return Finding(
        key="failure",
        title="Failure tolerance",
        sentence=standings.sentence(f"{opening}, "),
        measure=f"Downtime (no completed {run.wording.plural_noun}); lower is better",
        bars=bars,
        note=_conditions_note(shown),
        spread_note=" ".join(filter(None, notes)),
        caveat=" ".join(filter(None, caveats)),
    )


def _after(fault: FaultResults) -> str:
    name = fault_name(fault)
    return f"after {'an' if name.startswith('fsync') else 'a'} {name}"


def _with_setups(
    run: RunSetup, fault: FaultResults
) -> list[tuple[FaultOutcome, Setup]]:
    setups = {setup.name: setup for setup in describe_main_setups(run)}
    return [(one, setups[one.target]) for one in fault.outcomes if one.target in setups]


def _entry_without_outage(outcome: FaultOutcome, setup: Setup) -> Entry:
    """Return the entry of a setup for which no trial counts."""
    if outcome.unjudged:
        reason = outcome.unjudged[0].not_judged_reason
        return replace(entry_without_figure(setup, reason), remark=f"was {reason}")
    reason = "no valid trial" if outcome.outages else NOT_MEASURED
    return entry_without_figure(setup, reason)


def _no_recovery_remark(outcome: FaultOutcome) -> str:
    is_mixed = any(outage.has_recovered for outage in outcome.judged)
    return "did not always recover" if is_mixed else "did not recover"


def _no_recovery_note(outcome: FaultOutcome) -> str:
    count = sum(not outage.has_recovered for outage in outcome.judged)
    return f"in {count} of {len(outcome.judged)} trials" if outcome.judged[1:] else ""


def _unjudged_trial_sentences(run: RunSetup, fault: FaultResults) -> list[str]:
    return [
        f"Trial {outage.trial_number} is left out: there, {setup_phrase(setup)} "
        f"{not_judged_remark(outage)}."
        for outcome, setup in _with_setups(run, fault)
        for outage in outcome.unjudged
    ]


def _slowest_wait_sentence(failures: FailureFindings, fault: FaultResults) -> str:
    """Name the waits that outlasted the client's timeout, and so depend on it."""
    waits = []
    for outcome in fault.outcomes:
        recovered = (one.impact for one in outcome.judged if one.has_recovered)
        wait_ms = max((one.max_order_latency_ms or 0 for one in recovered), default=0)
        if wait_ms >= 1000 * failures.client_timeout_s:
            waits.append(
                f"{format_seconds(round(wait_ms / 1000, 1))} on {outcome.target}"
            )
    if not waits:
        return ""
    patience = format_seconds(failures.run.scenario.patience_ms / 1000)
    return (
        f"The slowest {failures.run.wording.affected_noun} waited "
        f"{join_with_and(waits)}; clients retry after their own timeout of "
        f"{format_seconds(failures.client_timeout_s)}, and give up after {patience}."
    )


def short_lease_caveat(timeouts: Iterable[DetectionTimeout | None]) -> str:
    """Return the warning about a database lease below Patroni's minimum, or ""."""
    for timeout in filter(None, timeouts):
        if timeout.is_experimental:
            return (
                f"For PostgreSQL, a timeout of {format_seconds(timeout.seconds)} is an "
                f"experiment below Patroni's minimum of {PATRONI_LEASE_S_MIN} s."
            )
    return ""


# Faults at a light load


def _by_downtime(run: RunSetup, fault: FaultResults) -> Standings:
    return Standings(
        [_downtime_entry(run, *pair) for pair in _with_setups(run, fault)],
        "downtime",
        run.margin,
        obstacle="" if fault.has_equal_load else UNEQUAL_LOADS,
    )


def _downtime_entry(run: RunSetup, outcome: FaultOutcome, setup: Setup) -> Entry:
    if (worst := outcome.worst) is None:
        return _entry_without_outage(outcome, setup)
    text = downtime_cell(worst.outage).text
    if (figure := outcome.downtime) is None:
        return entry_without_figure(setup, text)
    if not worst.outage.has_recovered:
        # Its failures are left out, because they grow with the time of observation.
        bar = Bar(
            setup.title,
            figure.observed_up_to,
            text,
            setup.colour,
            is_endless=True,
            note=_no_recovery_note(outcome),
            target=setup.name,
        )
        remark = _no_recovery_remark(outcome)
        is_last = outcome.outlasted_all_recoveries
        if not is_last:  # It may have needed no longer than a setup that did recover.
            remark += f" within {format_seconds(figure.observed_up_to)}"
        return Entry(setup_phrase(setup), bar, remark=remark, comes_last=is_last)
    entry = entry_with_figure(setup, figure, text)
    failed = worst.failed_buyer_count
    noun = run.wording.affected_noun if failed == 1 else run.wording.affected_plural
    note = f"{failed:,} {noun} failed"
    bar = replace(_split_bar(entry.bar, worst.outage, figure), note=note)
    return replace(entry, bar=bar)


def _split_bar(bar: Bar, worst: Outage, figure: Figure) -> Bar:
    """Divide a bar into the detection timeout and the recovery. It stays whole if the
    target was back before its timeout could expire, as after a restart.
    """
    timeout = worst.detection_timeout
    if timeout is None or not timeout.seconds or not figure.value:
        return bar
    if figure.value + figure.resolution < timeout.seconds:
        return bar
    waited_s = min(timeout.seconds, figure.value)
    parts = f"{round(waited_s, 1):g} + {round(figure.value - waited_s, 1):g}"
    return replace(bar, hollow_part=waited_s, text=f"{bar.text} ({parts})")


def _timeout_text(outcome: FaultOutcome) -> str:
    if (timeout := outcome.timeout) is None:
        return ""
    return timeout.text if timeout.seconds is None else format_seconds(timeout.seconds)


def _why_not_ranked(run: RunSetup) -> str:
    reason = "Downtime is not ranked, because the detection timeouts differ"
    if run.manifest.external_targets:  # A scenario cannot set their timeouts.
        return f"{reason}."
    return f"{reason}; '--scenario matched' compares equal ones."


def _settings_name(run: RunSetup, fault: FaultResults) -> str:
    tuned_trials = {f.trial for f in run.scenario.faults if f.detection_s}
    is_tuned = fault.load_name in tuned_trials or any(
        "-detect-" in one.target or run.deployment(one.target).is_external
        for one in fault.outcomes
    )
    return "Other settings" if is_tuned else "Default settings"


def _conditions_note(faults: Sequence[FaultResults]) -> str:
    first = faults[0]
    if not first.has_equal_load:
        return f"{capitalized(UNEQUAL_LOADS)}."
    note = f"Measured {describe_fault_conditions(faults)}"
    if first.has_own_trial and all(f.load_name == first.load_name for f in faults):
        note += f' ("{first.load_name}")'
    if all(fault.met_light_load for fault in faults):
        note += ". The fault met a light load; '--scenario recovery' tests busy servers"
    return f"{note}."


def database_recovery_sentence(failures: FailureFindings, outage: Outage) -> str:
    """Say when the database was back, and when the application was. Return "" if the
    database was not seen to come back.
    """
    if (database_s := outage.database_back_after_s) is None:
        return ""
    name = failures.run.workload.application_name
    text = f"On {outage.target_name}, the database was back after {database_s:.0f} s"
    # A client that is waiting for a response notices nothing before its timeout.
    margin_s = max(outage.downtime_resolution_s, failures.client_timeout_s)
    if not outage.has_recovered:
        left_s = outage.observation_duration_s - database_s
        if left_s <= margin_s:
            return f"{text}, too late in the trial to see whether {name} recovers."
        return f"{text}; {name} was not when the trial ended {left_s:.0f} s later."
    service_s = outage.time_to_normal_s
    if not service_s:
        return f"{text}."
    if service_s - database_s > margin_s:
        return f"{text}, but {name} only after {service_s:.0f} s."
    text += f", and {name} after {service_s:.0f} s"
    if outage.downtime_resolution_s >= COARSE_RESOLUTION_S:
        text += f" (accurate to {outage.downtime_resolution_s:.0f} s at this low rate)"
    return f"{text}."


# Faults under load


def _served_share_finding(
    failures: FailureFindings, faults: Sequence[FaultResults]
) -> Finding:
    run = failures.run
    # A fault from which a setup did not recover matters most.
    main = max(faults, key=_has_lasting_outage)
    bars = []
    caveats = [_slowest_wait_sentence(failures, main)]
    for fault in faults:
        standings = _by_served_share(run, fault)
        title = fault_experiment_title(fault) if faults[1:] else ""
        bars += [replace(bar, group=title) for bar in standings.bars()]
        if reason := standings.why_not_ranked:
            caveats.append(f"The targets are not ranked, because {reason}.")
        caveats += _unjudged_trial_sentences(run, fault)
        if slow := [
            setup_phrase(setup)
            for outcome, setup in _with_setups(run, fault)
            if any(outage.was_slow_before_fault for outage in outcome.judged)
        ]:
            caveats.append(
                f"{capitalized(_load_phrase(fault))}, {join_with_and(slow)} missed the "
                "SLO before the fault, but kept up."
            )
    outages = [outage for fault in faults for outage in fault.outages]
    caveats.append(short_lease_caveat(outage.detection_timeout for outage in outages))
    is_limited = all(outage.has_cpu_limit for outage in outages)
    limit = "under the CPU allowance" if is_limited else "without a CPU limit"
    return Finding(
        key="failure",
        title="Failure under load",
        sentence=_served_share_sentence(run, main),
        measure=f"{capitalized(run.wording.affected_plural)} served; higher is better",
        bars=bars,
        note=f"Measured {limit}, {describe_trial_count(faults)}. Service is normal "
        "when every operation works again, however slowly.",
        caveat=" ".join(filter(None, dict.fromkeys(caveats))),
    )


def _has_lasting_outage(fault: FaultResults) -> bool:
    return any(not o.has_recovered for one in fault.outcomes for o in one.judged)


def _load_phrase(fault: FaultResults) -> str:
    share = fault.share_of_peak
    return f"at {format_percent(share)} of peak load" if share else "under load"


def _served_share_sentence(run: RunSetup, fault: FaultResults) -> str:
    standings = _by_served_share(run, fault)
    buyers = run.wording.affected_plural
    entries = []
    # The worst comes first, because the sentence may have no room for the rest.
    outcomes = [outcome for outcome, _ in _with_setups(run, fault)]
    pairs = zip(outcomes, standings.entries, strict=True)
    for outcome, entry in sorted(
        pairs, key=lambda p: (not p[1].remark, p[1].bar.value or 0)
    ):
        share = entry.bar.value or 0
        remark = f"failed {'some' if share >= 50 else 'most'} {buyers} but recovered"
        if share == 100:
            remark = f"served all {buyers}"
        if outcome.outages:
            entries.append(replace(entry, figure=None, remark=entry.remark or remark))
    once = " in one trial" if 1 in fault.trial_counts else ""
    opening = f"{_after(fault)} {_load_phrase(fault)}{once}, "
    return replace(standings, entries=entries).sentence(opening)


def _by_served_share(run: RunSetup, fault: FaultResults) -> Standings:
    obstacle = ""
    if len(fault.timeouts) > 1:
        obstacle = "their detection timeouts differ"
    elif fault.has_unequal_observations:
        obstacle = "they were observed for different times"
    entries = [_served_share_entry(*pair) for pair in _with_setups(run, fault)]
    return Standings(entries, "share not served", run.margin, obstacle)


def _served_share_entry(outcome: FaultOutcome, setup: Setup) -> Entry:
    if (worst := outcome.worst) is None:
        return _entry_without_outage(outcome, setup)
    if worst.served_share is None or outcome.unserved is None:
        return entry_without_figure(setup, time_to_normal_cell(worst.outage).text)
    share = format_served_share(worst.served_share)
    entry = entry_with_figure(setup, outcome.unserved, share)
    note = _recovery_note(outcome)
    bar = replace(entry.bar, value=100 * worst.served_share, spread=None, note=note)
    if entry.remark or worst.outage.has_recovered:
        return replace(entry, bar=bar)
    remark = _no_recovery_remark(outcome)
    return Entry(entry.subject, bar, remark=remark, comes_last=True)


def _recovery_note(outcome: FaultOutcome) -> str:
    slowest = max(outcome.judged, key=lambda outage: outage.time_to_normal_s or 0)
    if not slowest.has_recovered:
        return f"never normal {_no_recovery_note(outcome)}".rstrip()
    if slowest.time_to_normal_s:
        return f"normal after {time_to_normal_cell(slowest).text}"
    return "became slow" if slowest.time_outside_slo_s is None else "stayed normal"
