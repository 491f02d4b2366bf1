"""Lists what was unusual about a run, and changes how its figures must be read.

The limits that apply to every run are in docs/methodology.md, and are not repeated.
"""

from collections.abc import Iterator

from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.analysis.judging.conditions import PY_EVM_LABEL, TargetConditions
from chandlery.bench.analysis.judging.validity import COMPETING_LOAD_CPU_SHARE_MIN
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.analysis.throughput.findings import TargetThroughput
from chandlery.bench.report.audit import warnings_before_load
from chandlery.bench.report.fitting import describe_load_fit, small_allowance_advice
from chandlery.bench.report.hosts import cluster_caveats
from chandlery.bench.report.machine import hybrid_cpu_caveats, storage_caveats
from chandlery.bench.results.document import format_count, format_number, join_with_and
from chandlery.bench.workload.wording import replace_control_characters


def run_warnings(findings: RunFindings) -> list[str]:
    """Return one line for each warning. Targets with the same warning share a line."""
    run = findings.run
    titles_by_text: dict[str, dict[str, None]] = {}
    for target in findings.conditions.targets:
        swept = findings.throughput.targets[target.name]
        texts = [*_target_warnings(run, target), *_sweep_warnings(swept)]
        texts += [
            f'in "{fault.name}", the repair began before the detection timeout had '
            "expired, so the run does not show whether it recovers by itself"
            for fault in findings.faults
            if fault.was_repaired_early(target.name)
        ]
        for text in texts:
            titles_by_text.setdefault(text, {})[run.title(target.name)] = None
    lines = [
        *storage_caveats(run),
        *warnings_before_load(findings.audit, are_urgent=True),
        describe_load_fit(run.manifest.load_fit, run.workload),
        small_allowance_advice(findings.cost),
        *(f"{join_with_and([*who])}: {text}." for text, who in titles_by_text.items()),
        *_schedule_warnings(run),
        *cluster_caveats(run),
        *hybrid_cpu_caveats(run),
    ]
    if findings.latency.main and not run.is_scaling_run:
        load = findings.latency.loads[findings.latency.main[0]]
        if load.is_machine_busy and not load.level.is_relative:
            lines.append(
                "The machine was more than half busy, so the latencies include waiting "
                "for a core, and are not compared."
            )
    return [replace_control_characters(line) for line in lines if line]


def _target_warnings(run: RunSetup, target: TargetConditions) -> Iterator[str]:
    yield from target.warnings
    if PY_EVM_LABEL in target.executors:
        yield "blocks ran on py-evm, which is much slower than the native executor"
    if percent := target.error_rate_percent:
        yield f"without faults, {format_number(percent)} % of operations had an error"
    for hit in target.limits_hit if run.deployment(target.name).is_external else ():
        times = format_count(hit.requests, "time")
        yield f"the load hit its {hit.limit} limit {times} ({hit.message})"
    if target.unmetered:
        yield f"CPU and disk were not measured for {target.unmetered}"
    if target.busy_trial_count and not run.is_scaling_run:
        trials = format_count(target.busy_trial_count, "trial")
        yield f"the machine was busy in {trials}, which adds latency"
    for number, seconds in target.generator_saturated_s.items():
        yield (
            f"in trial {number}, the load generator was at its CPU limit for {seconds} "
            "s after the fault, which may have caused timeouts"
        )
    for kind, reason in target.not_injected.items():
        yield f"the {kind} was not injected: {reason}"


def _sweep_warnings(target: TargetThroughput) -> Iterator[str]:
    count = sum(
        (one.competing_cpu_fraction or 0) >= COMPETING_LOAD_CPU_SHARE_MIN
        for one in target.rounds
        if not one.invalid_reason
    )
    if count and not target.no_figure_reason:
        yield (
            f"other programs took at least {COMPETING_LOAD_CPU_SHARE_MIN * 100:.0f} % "
            f"of the CPU in {format_count(count, 'round')}, which may lower the peak"
        )


def _schedule_warnings(run: RunSetup) -> Iterator[str]:
    manifest = run.manifest
    yield from (f"Not run: {text}." for text in manifest.not_run)
    if releases := [resumed.chandlery for resumed in manifest.resumed_with]:
        yield (
            f"The run began with chandlery {manifest.packages['chandlery']} and was "
            f"resumed with {join_with_and(releases)}, so it mixes releases."
        )
    for reason in dict.fromkeys(trial.reason for trial in manifest.left_out):
        count = sum(trial.reason == reason for trial in manifest.left_out)
        yield f"The run skipped {format_count(count, 'trial')} ({reason})."
    if pool := manifest.remote_generator_pool:
        yield f"Latency includes the network to {pool.count} remote load generators."
