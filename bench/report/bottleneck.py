"""Names what limited a throughput, in words that can follow its figure."""

from collections.abc import Sequence

from chandlery.bench.analysis.peak import Peak
from chandlery.bench.analysis.sweep import SATURATED_CPU_FRACTION, ServerLoad
from chandlery.bench.report.setups import NOUN_BY_ROLE
from chandlery.bench.report.throughput import peak_limit_text


def peak_limit_phrase(peak: Peak) -> str:
    """Return a phrase such as "limited by its web servers"."""
    phrase = bottleneck_phrase(peak.bottleneck, peak.server_loads)
    if phrase and not peak.lower_bound_reason:
        return phrase
    if limit := peak_limit_text(peak):
        return f"limit: {limit}"
    if busiest := peak.bottleneck:
        return f"busiest: {NOUN_BY_ROLE.get(busiest.role, busiest.role)}"
    return "limit unknown"


def bottleneck_phrase(busiest: ServerLoad | None, servers: Sequence[ServerLoad]) -> str:
    """Name the server that ran out of CPU. Return "" without a CPU allowance."""
    if busiest is None or busiest.utilization is None:
        return ""
    noun = NOUN_BY_ROLE.get(busiest.role, busiest.role)
    if busiest.utilization < SATURATED_CPU_FRACTION:
        return (
            f"no clear limit, busiest {noun} at {busiest.utilization * 100:.0f} % CPU"
        )
    if len(servers) == 1:
        return "limited by its CPU"
    # Standbys do not share the writes of the primary database.
    count = sum(server.role == busiest.role for server in servers)
    is_shared = count > 1 and busiest.role != "database"
    return f"limited by its {noun}{'s' if is_shared else ''}"
