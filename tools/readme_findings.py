"""Writes the findings with which the README opens, from the published `standard` run.

A report only ranks its setups. The README also explains the results, and separates what
follows from the architectures from what follows from settings. The explanations are
fixed text, and tests/tools/test_readme_findings.py checks them against the data.
"""

from collections.abc import Sequence

from chandlery.bench.analysis.failover import (
    FaultExperiment,
    Outage,
    group_fault_experiments,
)
from chandlery.bench.analysis.headline import main_latency, metric_figure
from chandlery.bench.analysis.run import RunResult
from chandlery.bench.errors import BenchError
from chandlery.bench.report.bottleneck import peak_limit_phrase
from chandlery.bench.report.failure_finding import PATRONI_LEASE_S_MIN
from chandlery.bench.report.throughput import cpu_limited_servers, format_core_count
from chandlery.bench.results.document import (
    BulletList,
    Paragraph,
    ReportBlock,
    format_number,
    format_seconds,
    join_with_and,
)

NAME_BY_TARGET = {
    "single": "a single server",
    "redundant": "replicated PostgreSQL",
    "validators-4": "the chain",
}
PEAK_SUBJECT_BY_TARGET = {
    "validators-4": "The chain",
    "redundant": "Replicated PostgreSQL",
    "replicated-web-6": "With more web servers, PostgreSQL",
}
FAILOVER_TARGETS = ("redundant", "validators-4")
REPLICATED_DATABASE_TARGETS = ("redundant", "replicated-web-6")
FAILOVER_TRIAL_PREFIX = "node failure"


def findings_blocks(run: RunResult) -> list[ReportBlock]:
    """Return the two lists of findings. Figures that the run lacks are left out."""
    latency = [
        "**The chain has the highest order latency**, because its validators vote on "
        "every block.",
        *_latency_sentences(run),
    ]
    scaling = [
        "**Web servers divide the orders, but every validator executes them all.** "
        "[More web servers help](#scaling) until the database is the limit. More "
        "validators divide only the reads, so faster writes need larger validators."
    ]
    failures = [
        "**Replication survives the loss of the primary database or of a validator.** "
        "No acknowledged order was lost. Only the chain is designed to tolerate a "
        "dishonest operator."
    ]
    throughput = [
        "**Peak throughput depends on the number and size of the servers.**",
        *_throughput_sentences(run),
    ]
    downtime = [
        "**Downtime after such a loss depends on the detection timeout.**",
        *_downtime_sentences(run),
    ]
    return [
        Paragraph("These findings follow from the architectures:"),
        BulletList([" ".join(item) for item in (latency, scaling, failures)]),
        Paragraph("These follow from settings:"),
        BulletList([" ".join(item) for item in (throughput, downtime)]),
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


def _latency_sentences(run: RunResult) -> list[str]:
    if (main := main_latency(run)) is None:
        return []
    parts = [
        f"{rounded(figure.value)} ms on {NAME_BY_TARGET[target.name]}"
        for target in run.targets
        if target.name in NAME_BY_TARGET
        and (figure := metric_figure(run, target, *main))
    ]
    if not parts:
        return []
    return [f"Under light load, the median order takes {join_with_and(parts)}."]


def _throughput_sentences(run: RunResult) -> list[str]:
    targets = {target.name: target for target in run.targets}
    cores = format_core_count(run.cpu_allowance.cores_per_server)
    sentences = [f"Here each has {cores}, and visitors both browse and order."]
    for name, subject in PEAK_SUBJECT_BY_TARGET.items():
        if name in targets and (peak := targets[name].peak()):
            server_count = len(cpu_limited_servers(targets[name]))
            sentences.append(
                f"{subject} reaches about {rounded(peak.orders_per_s)} orders/s on "
                f"{server_count} servers ({peak_limit_phrase(peak)})."
            )
    return sentences


def _downtime_sentences(run: RunResult) -> list[str]:
    sentences = []
    for experiment in failover_experiments(run):
        outages = [experiment.worst_outage(name) for name in FAILOVER_TARGETS]
        timeouts = [o.detection_timeout for o in outages if o and o.detection_timeout]
        if len(timeouts) < len(outages):
            continue
        lease, timer = (format_seconds(timeout.seconds) for timeout in timeouts)
        database = _longest_downtime_text(experiment, REPLICATED_DATABASE_TARGETS)
        chain = _longest_downtime_text(experiment, ["validators-4"])
        if lease == timer:
            sentences.append(
                f"With {lease} on both, PostgreSQL is down for up to {database} and "
                f"the chain for {chain}."
            )
        else:
            sentences.append(
                f"By default, PostgreSQL waits {lease} and is down for up to "
                f"{database}. The chain waits {timer} and is down for {chain}."
            )
        if any(timeout.is_experimental for timeout in timeouts):
            sentences.append(
                "That is an experiment, because PostgreSQL's failover manager, "
                f"Patroni, normally requires {PATRONI_LEASE_S_MIN} s."
            )
    return sentences


def _longest_downtime_text(experiment: FaultExperiment, targets: Sequence[str]) -> str:
    outages = filter(None, map(experiment.worst_outage, targets))
    return f"{rounded(max(map(_downtime_s, outages)))} s"


def _downtime_s(outage: Outage) -> float:
    if outage.downtime_s is None or not outage.has_recovered:
        raise BenchError(
            f"{outage.target.name} was not seen to recover; rewrite the findings in "
            "tools/readme_findings.py"
        )
    return outage.downtime_s
