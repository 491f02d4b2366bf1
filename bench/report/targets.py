"""Says what each target is, whom its users must trust, and what it promises.

All of it comes from the target's descriptor. Of a target that was given only by URL,
nothing is claimed but its number of endpoints.
"""

import math

from chandlery.bench.analysis.audit.promises import (
    byzantine_faults_tolerated,
    validator_count,
)
from chandlery.bench.analysis.setups import Deployment, RunSetup, count_roles
from chandlery.bench.results.descriptor import TargetDescriptor
from chandlery.bench.results.document import (
    CollapsedDetails,
    ReportRow,
    ReportTable,
    Section,
    format_count,
    format_number,
    join_with_and,
)

STALENESS_NOTE = (
    "Staleness is how old a read may be without a failure. A chain's node answers from "
    "its latest final block, with no limit on lag."
)
NOUN_BY_ROLE = {
    "dns": "name server",
    "edge": "edge cache",
    "balancer": "load balancer",
    "web": "web server",
}


def targets_section(run: RunSetup) -> Section:
    """Return the section that describes the targets, and gives their option values."""
    rows: list[ReportRow] = []
    promises: list[ReportRow] = []
    for target in run.deployments:
        if descriptor := target.descriptor:
            trusted = trusted_parties(descriptor, target.has_verifying_clients)
            rows.append([target.title, target.name, _servers_text(descriptor), trusted])
            promises.append(
                [target.title, staleness_text(target), descriptor.durability]
            )
    header = ("target", "name in commands", "servers", "who must be trusted")
    promised = ReportTable(("target", "staleness of reads", "durability"), promises)
    blocks = ReportTable(header, rows), CollapsedDetails("Promises", [promised])
    return Section("Targets", blocks, appears_in_markdown=True)


def staleness_text(target: Deployment) -> str:
    """Return the most that the main read may lag behind the latest write."""
    if (seconds := target.staleness_s) is None:
        return "unknown"
    return "node lag" if math.isinf(seconds) else f"{format_number(seconds)} s"


def trusted_parties(descriptor: TargetDescriptor, clients_verify: bool) -> str:
    """Name whom a target's users must trust."""
    if descriptor.world == "central":
        return "the operator"
    if not (count := validator_count(descriptor)):
        return "unknown"
    source = f" ({descriptor.consensus.source})" if descriptor.consensus else ""
    if not (tolerated := byzantine_faults_tolerated(descriptor)):
        return f"every validator's operator{source}"
    majority = f"{count - tolerated} of {count} operators{source}"
    return majority if clients_verify else f"{majority}, and the node that you ask"


def _servers_text(descriptor: TargetDescriptor) -> str:
    if not (counts := count_roles(descriptor)):
        return f"unknown, behind {format_count(len(descriptor.endpoints), 'URL')}"
    parts = [
        format_count(n, NOUN_BY_ROLE.get(role, role)) for role, n in counts.items()
    ]
    if descriptor.rung == "three-servers":
        parts = ["3 servers (each with a load balancer, a web server and PostgreSQL)"]
    if descriptor.has_external_database:
        parts.append("an external database")
    if descriptor.has_backup:
        parts.append("a backup")
    return join_with_and(parts)
