"""Says where a run's load or CPU allowance did not suit the user's application."""

import math

from chandlery.bench.analysis.costs.findings import CostFindings
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.results.document import format_milliseconds, format_number
from chandlery.bench.workload.fitting import LoadFit, highest_rate
from chandlery.bench.workload.profile import WorkloadProfile

SERVICE_TIME_SHARE_OF_SLO_MAX = 0.25
"""A peak is counted with a queue of requests. If one alone takes more than this share
of the SLO's latency limit, the queue brings requests and health checks near timeouts.
"""


def describe_load_fit(fit: LoadFit | None, workload: WorkloadProfile) -> str:
    """Say to which rate the load was lowered and why, or return "" if it was not."""
    if fit is None or not fit.is_lowered:
        return ""
    text = f"The load was lowered to {fit.sessions_per_s:g} sessions/s for all targets"
    if fit.capacity_sessions_per_s is None:
        return f"{text} by --max-rate."
    is_chain = fit.measured_on.startswith("validators-")
    slowest = "py-evm" if is_chain else workload.application_name
    return (
        f"{text}, because the default rate is too high for "
        f"{slowest}: in a short measurement without a CPU limit, it "
        f"completed about {format_number(fit.capacity_sessions_per_s, 2)} sessions/s "
        f"on {fit.measured_on}."
    )


def unequal_rate_advice(before: RunSetup, after: RunSetup) -> str:
    """Say how to compare two runs of one scenario whose rates were fitted differently.
    Return "" for any other pair of runs.
    """
    old, new = (highest_rate(run.scenario) for run in (before, after))
    fits = [run.manifest.load_fit for run in (before, after)]
    if old == new or not any(fit and fit.is_lowered for fit in fits):
        return ""
    return (
        f"the load was fitted to the application, and was {old:g} sessions/s before "
        f"and {new:g} now; to compare latency and downtime, repeat the later run with "
        f"--max-rate {old}"
    )


def small_allowance_advice(cost: CostFindings) -> str:
    """Name a sufficient `--server-cores` if the run's is too small, or return "". The
    CPU time comes from the trials, so it is known even if no peak could be counted.
    """
    allowance, scenario = cost.run.allowance, cost.run.scenario
    if not allowance.method or (cpu_ms := cost.central_cpu_ms_per_request) is None:
        return ""
    limit_ms = SERVICE_TIME_SHARE_OF_SLO_MAX * scenario.objective.order_latency_ms
    limited_ms = cpu_ms / allowance.cores
    if limited_ms <= limit_ms or allowance.cores >= 1:
        return ""
    # More than one core does not make a single request faster.
    cores = min(math.ceil(10 * cpu_ms / limit_ms) / 10, 1.0)
    text = (
        "The CPU allowance is too small for a reliable peak of "
        f"{scenario.workload.application_name}: an average operation needs about "
        f"{format_number(cpu_ms, 2)} ms of CPU, which takes "
        f"{format_milliseconds(round(limited_ms, -1))} on such a server. Use "
        f"--server-cores {cores:g}"
    )
    if (total := cores * allowance.server_count) > 1:
        text += f" on a machine that can spare {total:g} cores for the servers"
    return f"{text}."
