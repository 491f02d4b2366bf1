"""Gives the live page the figures of the report, once a trial or the run has ended."""

from dataclasses import replace
from pathlib import Path

from chandlery.bench.analysis.failures.outcome import fault_outcome, worst_outcome
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.run import analyse_run, read_manifest_and_scenario
from chandlery.bench.analysis.terms import workload_wording
from chandlery.bench.analysis.trial import analyse_trial
from chandlery.bench.report.early import write_early_table
from chandlery.bench.report.failures.outcomes import format_share, outcome_text
from chandlery.bench.report.page import html_report
from chandlery.bench.results.folder import RunFolder
from chandlery.bench.results.history import read_trial
from chandlery.bench.results.upgrade import complete_events
from chandlery.bench.workload.scenario import derive_scenario_for_stored_trial
from chandlery.bench.workload.wording import capitalized


def describe_finished_trial(run: RunFolder, target: str, folder: Path) -> str:
    """Return the outcome of a trial's faults as the report words it, or ""."""
    raw = read_trial(folder)
    _, scenario = read_manifest_and_scenario(run.path)
    scenario = derive_scenario_for_stored_trial(scenario, target, raw.metadata)
    raw = replace(raw, events=complete_events(raw.events, scenario.faults))
    trial = analyse_trial(raw, scenario, 0)
    if not trial.faults:
        return ""
    outcome, wording = fault_outcome(trial), workload_wording(scenario.workload)
    if worst_outcome([outcome]) is None:
        return f"The fault was not measured: {outcome.doubt}."
    return (
        f"Outcome: {outcome_text(outcome, wording)}. "
        f"{capitalized(wording.affected_plural)} not served: "
        f"{format_share(outcome.unserved_share)} in {outcome.window_s:.0f} s."
    )


def finish_run(run: RunFolder) -> str:
    """Store the complete table for the live page, and return the report's HTML."""
    write_early_table(run)
    return html_report(findings_of(analyse_run(run)))
