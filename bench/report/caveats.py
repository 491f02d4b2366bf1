"""Lists the caveats of a benchmark run. The most important ones appear at the top of
the report, and the rest further down.
"""

from collections.abc import Iterator, Mapping

from chandlery.bench.analysis.audit.promises import (
    has_unknown_validators,
    validator_count,
)
from chandlery.bench.analysis.comparing.statistics import (
    CONFIDENCE_INTERVAL_TRIALS_MIN,
)
from chandlery.bench.analysis.failures.findings import FailureFindings
from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.analysis.judging.conditions import (
    EXECUTOR_LABELS,
    PY_EVM_LABEL,
    RunConditions,
)
from chandlery.bench.analysis.judging.validity import MachineLoad
from chandlery.bench.analysis.run import (
    EXTERNAL_DATABASE_LABEL,
)
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.report.audit import warnings_before_load
from chandlery.bench.report.fitting import describe_load_fit, small_allowance_advice
from chandlery.bench.report.hosts import cluster_caveats
from chandlery.bench.report.machine import (
    describe_cores,
    hybrid_cpu_caveats,
    storage_caveats,
)
from chandlery.bench.report.peak import disturbed_round_caveats
from chandlery.bench.report.throughput import cpu_allowance_caveat
from chandlery.bench.report.trust import describe_operator_risk
from chandlery.bench.results.descriptor import (
    DETECTION_TIMEOUTS_KEY,
    HEALTH_CHECK_PERIOD_S,
    TargetDescriptor,
)
from chandlery.bench.results.document import (
    format_count,
    format_milliseconds,
    format_number,
    format_percent,
    join_with_and,
)
from chandlery.bench.results.folder import COMMAND_FAULT_LABEL
from chandlery.bench.results.records import Manifest
from chandlery.bench.workload.scenario import LoadLevel
from chandlery.bench.workload.wording import replace_control_characters

MAIN_CAVEATS_MAX = 5


def main_caveats(findings: RunFindings) -> list[str]:
    """Return the most serious caveats, at most `MAIN_CAVEATS_MAX` of them."""
    return list(_serious_caveats(findings))[:MAIN_CAVEATS_MAX]


def all_caveats(findings: RunFindings) -> list[str]:
    """Return all caveats of the run, the most serious first."""
    lines = [
        *_serious_caveats(findings),
        *_skipped_trial_caveats(findings.run),
        *cpu_caveats(findings.conditions),
        *_target_caveats(findings.conditions),
        *_chain_caveats(findings.conditions, bool(findings.failures.faults)),
        *_failure_detection_caveats(findings.conditions),
    ]
    if any(pair.verdict.interval for pair in findings.latency.ratios):
        lines.append(
            "Each ratio is judged separately, so among many ratios a small difference "
            "can appear by chance."
        )
    return lines


def warnings_on_setups(findings: RunFindings) -> list[str]:
    """Say why a setup or its load may not be what the reader expects."""
    run, conditions = findings.run, findings.conditions
    lines = warnings_before_load(findings.audit, are_urgent=True)
    for warning, names in conditions.targets_by_warning.items():
        lines.append(f"On {', '.join(names)}, {replace_control_characters(warning)}.")
    if slow := [t.name for t in conditions.targets if PY_EVM_LABEL in t.executors]:
        lines.append(
            f"{join_with_and(slow)} ran on py-evm, which is much slower than "
            "the native executor."
        )
    if rates := [
        f"{format_number(target.error_rate_percent)} % on {target.name}"
        for target in conditions.targets
        if target.error_rate_percent
    ]:
        opening = "Without any fault, the error rate before retries was"
        lines.append(f"{opening} {join_with_and(rates)}.")
    lines += [_overload_sentence(conditions, load) for load in run.scenario.loads]
    lines.append(describe_load_fit(run.manifest.load_fit, run.workload))
    lines.append(small_allowance_advice(findings.cost))
    return [line for line in lines if line]


def _overload_sentence(conditions: RunConditions, load: LoadLevel) -> str:
    """Say how the targets fared at a load that overloads them on purpose."""
    served = [
        f"{target.name} served {format_percent(share)} of the sessions"
        for target in conditions.targets
        if (share := target.lowest_success_shares.get(load.name)) is not None
    ]
    if not (load.is_overload and served):
        return ""
    return (
        f'The load "{load.name}" reached {format_percent(load.highest_share_of_peak)} '
        f"of the peak, so the SLO does not apply to it. There, {join_with_and(served)}."
    )


def _serious_caveats(findings: RunFindings) -> Iterator[str]:
    run, conditions = findings.run, findings.conditions
    if not run.measured:
        return
    yield from storage_caveats(run)
    yield from _mixed_version_caveats(run.manifest)
    yield from _external_target_caveats(conditions)
    if not run.is_scaling_run:  # Its trials only check that a setup works.
        yield from _busy_machine_caveats(conditions)
    if (cluster := run.manifest.cluster) is not None:
        yield from cluster_caveats(run, cluster)
    else:
        if findings.throughput.has_sweep:
            yield cpu_allowance_caveat(run.allowance)
        yield _shared_machine_caveat(run)
        yield from hybrid_cpu_caveats(run)
    yield from disturbed_round_caveats(findings.throughput)
    if caveat := measurement_precision_caveat(findings):
        yield caveat
    yield from _fault_caveats(findings.failures)
    chains = [t for t in run.measured if t.descriptor and validator_count(t.descriptor)]
    for chain in sorted(chains, key=lambda t: t.name != "validators-4")[:1]:
        assert chain.descriptor is not None
        is_verified = chain.has_verifying_clients
        risk = describe_operator_risk(chain.descriptor, is_verified, run.workload)
        yield f"On {chain.name}, {risk}."
    unmeasured = [] if findings.throughput.has_sweep else ["maximum throughput"]
    if unmeasured := unmeasured + _unmeasured_failures(conditions):
        yield f"This run did not measure {' or '.join(unmeasured)}."


def _fault_caveats(failures: FailureFindings) -> Iterator[str]:
    faults = failures.faults
    # The finding says so itself if that applies to the faults that it shows.
    others = (fault for fault in faults if not fault.is_under_load)
    if not failures.unranked and any(len(fault.timeouts) > 1 for fault in others):
        yield "Downtime depends on the failure detection timeouts, which differ."
    kills = (o.fault for fault in faults if fault.kind == "kill" for o in fault.outages)
    if any(not kill.component.startswith(COMMAND_FAULT_LABEL) for kill in kills):
        yield (
            "Killed processes refuse connections immediately. A lost machine is "
            "silent, and can cause more downtime."
        )


def _unmeasured_failures(conditions: RunConditions) -> list[str]:
    faults = (fault for target in conditions.measured for fault in target.faults)
    roles = {fault.role for fault in faults if fault.not_injected_reason is None}
    if not roles:
        return ["failures"]
    descriptors = filter(None, (t.descriptor for t in conditions.run.measured))
    has_balancer = any(d.find_component_by_role(("balancer",)) for d in descriptors)
    is_missing = has_balancer and "balancer" not in roles
    return ["the failure of a load balancer"] if is_missing else []


def _external_target_caveats(conditions: RunConditions) -> Iterator[str]:
    """Yield the limits that external targets imposed, and what is unknown of them."""
    run = conditions.run
    external = [t for t in conditions.measured if run.deployment(t.name).is_external]
    for target in external:
        hits = [
            f"its {hit.limit} limit "
            f"{format_count(hit.requests, 'time')} ({hit.message})"
            for hit in target.limits_hit
        ]
        if hits:
            yield (
                f"{target.name} hit {join_with_and(hits)}; its figures include the "
                "effect."
            )
    if unmetered := [
        f"{t.name}'s external database"
        if t.unmetered == EXTERNAL_DATABASE_LABEL
        else t.name
        for t in external
        if t.unmetered
    ]:
        yield (
            f"CPU and disk were not measured for {join_with_and(unmetered)}, so there "
            "are no such totals or ratios."
        )
    if names := [
        t.name
        for t in run.measured
        if t.is_external and t.descriptor and has_unknown_validators(t.descriptor)
    ]:
        yield (
            f"The validators of {join_with_and(names)} are unknown; a scenario can "
            "declare them under [[external]]."
        )


def _mixed_version_caveats(manifest: Manifest) -> Iterator[str]:
    if releases := [r.chandlery for r in manifest.resumed_with]:
        yield (
            "The run began with chandlery "
            f"{manifest.packages['chandlery']} and was resumed "
            f"with {join_with_and(releases)}, so it measured different releases."
        )


def _shared_machine_caveat(run: RunSetup) -> str:
    machine = f"one machine with {describe_cores(run.manifest.machine)}"
    remote = run.manifest.external_targets
    remote_generators = run.manifest.remote_generator_pool
    if not remote and remote_generators is None:
        delay = "emulated" if run.scenario.sites else "no"
        return (
            f"Servers and load generator shared {machine}, with {delay} network delay."
        )
    parts = [f"Local components shared {machine}"]
    if remote:
        parts.append(
            f"{join_with_and(remote)} ran on unknown hardware, without restarts"
        )
    if remote_generators is not None:
        parts.append(
            f"latency includes the network to {remote_generators.count} remote "
            "generators"
        )
    return f"{'; '.join(parts)}."


def measurement_precision_caveat(findings: RunFindings) -> str:
    """Return a caveat about the precision of the results, or "" if there is none.

    It is limited by too few trials, by short steps of the load sweep, and by drift in
    the machine's speed.
    """
    run, throughput = findings.run, findings.throughput
    min_trials = findings.conditions.fewest_valid_trials
    sentences = []
    if min_trials < CONFIDENCE_INTERVAL_TRIALS_MIN and not run.is_scaling_run:
        trials = format_count(min_trials, "valid trial")
        sentences.append(f"With {trials}, there are no confidence intervals.")
    sweep = run.scenario.knee
    if (
        sweep
        and sweep.orders
        and any(target.probes for target in throughput.targets.values())
    ):
        count = run.wording.count(sweep.orders)
        sentences.append(f"A step of the load sweep may rest on only {count}.")
    if (drift := throughput.machine_drift) is not None:
        sentences.append(
            f"The machine's speed drifted by {drift * 100:.0f} % between brief "
            "samples. That invalidates no round, because the targets took turns and "
            "the range of each peak covers all its rounds."
        )
    return " ".join(sentences)


def _skipped_trial_caveats(run: RunSetup) -> Iterator[str]:
    yield from (f"Not run: {text}." for text in run.manifest.not_run)
    by_reason: dict[str, list[str]] = {}
    for trial in run.manifest.left_out:
        label = f"{trial.target} {trial.load} {trial.repetition}"
        by_reason.setdefault(trial.reason, []).append(label)
    for reason, labels in by_reason.items():
        yield (
            f"The run skipped {format_count(len(labels), 'trial')} ({reason}): "
            f"{join_with_and(labels)}."
        )


def cpu_caveats(conditions: RunConditions) -> list[str]:
    """Return the caveats on the CPU time of the load generator, of reads and of
    verifying responses.
    """
    lines = []
    for target in conditions.measured:
        lines += [
            f"In trial {number} of {target.name}, the load generator was at its CPU "
            f"limit for {seconds} s after the fault, which may have caused timeouts."
            for number, seconds in target.generator_saturated_s.items()
        ]
        if (cpu_ms := target.verification_cpu_ms) is not None:
            lines.append(
                f"On {target.name}, clients verify responses through a gateway, which "
                f"takes {format_number(cpu_ms)} ms of their CPU per transaction, "
                "including reads."
            )
    if reads := [
        f"{format_number(target.read_cpu_ms)} ms on {target.name}"
        for target in conditions.measured
        if target.read_cpu_ms
    ]:
        read = conditions.run.wording.read_noun
        lines.append(f"The CPU time per {read} was {join_with_and(reads)}.")
    return lines


def _busy_machine_caveats(conditions: RunConditions) -> Iterator[str]:
    if busy := [
        f"in {len(target.busy_loads)} of {format_count(target.trial_count, 'trial')} "
        f"on {target.name} ({_describe_machine_overload(target.busy_loads[0])})"
        for target in conditions.measured
        if target.busy_loads
    ]:
        yield f"The machine was busy {join_with_and(busy)}, which adds latency."


def _describe_machine_overload(busy: MachineLoad) -> str:
    signs = [
        f"{gate.name} {format_number(gate.measured_value, 2)} {gate.unit}"
        for gate in busy.failed_load_generator_checks
    ]
    if busy.has_competing_load:
        other_cores = format_number(busy.cores_used_by_other_programs, 2)
        signs.insert(0, f"other programs used {other_cores} cores")
    return "; ".join(signs)


def _target_caveats(conditions: RunConditions) -> list[str]:
    """Return the caveats that concern individual deployments. Deployments with the same
    caveat share one line.
    """
    names: dict[str, dict[str, None]] = {}
    for target in conditions.measured:
        texts = [
            f"the check '{check.name}' was skipped ({check.detail})"
            for check in target.skipped_checks
        ]
        texts += [
            f"the {fault.kind} was not injected: {fault.not_injected_reason}"
            for fault in target.faults
            if fault.not_injected_reason is not None
        ]
        if durations_s := [
            fault.component_down_at_s - fault.injected_at_s
            for fault in target.faults
            if fault.component.startswith(COMMAND_FAULT_LABEL)
            and fault.component_down_at_s
            and fault.injected_at_s
        ]:
            texts.append(
                "downtime counts from the start of the inject command, which took up "
                f"to {format_milliseconds(1000 * max(durations_s))}"
            )
        is_external = conditions.run.deployment(target.name).is_external
        if not (target.has_resource_usage or is_external):
            texts.append("CPU and disk were not measured")
        for text in texts:
            names.setdefault(text, {})[target.name] = None
    return [
        f"On {join_with_and([*targets])}, {text}." for text, targets in names.items()
    ]


def _chain_caveats(conditions: RunConditions, has_faults: bool) -> Iterator[str]:
    descriptors = {
        t.name: t.descriptor for t in conditions.run.measured if t.descriptor
    }
    chains = {name: d for name, d in descriptors.items() if d.world == "chain"}
    if not chains:
        return
    names_by_executor: dict[str, list[str]] = {}
    for target in conditions.measured:
        others = [name for name in target.executors if name != PY_EVM_LABEL]
        if executor := join_with_and(others):
            names_by_executor.setdefault(executor, []).append(target.name)
    for executor, names in names_by_executor.items():
        article = "the " if executor.startswith(EXECUTOR_LABELS["native"]) else ""
        yield f"Blocks were executed by {article}{executor} on {join_with_and(names)}."
    if builds := {d.software["node"] for d in chains.values() if "node" in d.software}:
        yield (
            "Consensus was compiled from Python."
            if builds == {"compiled"}
            else "The nodes were interpreted; 'chandlery compile' saves CPU time."
        )
    yield _tls_caveat(conditions.run, descriptors)
    if has_faults and any(len(c.endpoints) > 1 for c in chains.values()):
        yield (
            f"A chain's client checks each node every {HEALTH_CHECK_PERIOD_S:g} s and "
            "avoids failed ones, as a load balancer does."
        )


def _tls_caveat(run: RunSetup, descriptors: Mapping[str, TargetDescriptor]) -> str:
    """Say which connections paid for encryption. Those within an external target are
    unknown.
    """
    secure = [
        name
        for name, d in descriptors.items()
        if all(endpoint.url.startswith("https://") for endpoint in d.endpoints)
    ]
    sentences = [
        f"Clients used TLS to {join_with_and(secure)}."
        if secure
        else "Clients did not use TLS."
    ]
    external = run.manifest.external_targets
    local = {name: d for name, d in descriptors.items() if name not in external}
    networks = [name for name, d in local.items() if validator_count(d) > 1]
    plain = [name for name in networks if "-plain" in name]
    if len(plain) < len(networks):
        exception = f", except on {join_with_and(plain)}" if plain else ""
        sentences.append(f"Validators used TLS with each other{exception}.")
    if any(sum(c.role == "database" for c in d.components) > 1 for d in local.values()):
        sentences.append("Database replication was not encrypted.")
    return " ".join(sentences)


def _failure_detection_caveats(conditions: RunConditions) -> Iterator[str]:
    timers = [
        f"{descriptor.software[DETECTION_TIMEOUTS_KEY]} on {target.name}"
        for target in conditions.measured
        if target.faults
        and (descriptor := conditions.run.deployment(target.name).descriptor)
        if DETECTION_TIMEOUTS_KEY in descriptor.software
    ]
    if timers:
        text = f"The failure detection timeouts were {'; '.join(timers)}."
        faults = conditions.run.scenario.faults
        if names := sorted({f'"{f.trial}"' for f in faults if f.detection_s}):
            text += f" The trials of {join_with_and(names)} set their own."
        yield text
