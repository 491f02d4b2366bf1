"""Describes whom a deployment's users must trust, and which failures it tolerates.

On a chain with n validators, a quorum is two thirds of n, rounded up. Any two quorums
overlap in at least (2 * quorum - n) validators, so that many must collude to finalize
conflicting blocks. No block becomes final without a quorum, so (n - quorum + 1)
validators can halt the chain or censor an order. QBFT tolerates fewer than n / 3
Byzantine validators, so a chain with three or fewer validators tolerates none.

Clique and Raft keep running while more than half of the validators do, but tolerate no
Byzantine validator: a single one can replace a block that was already acknowledged.
"""

from collections import Counter
from dataclasses import dataclass, replace

from chandlery.bench.analysis.audit.promises import (
    byzantine_faults_tolerated,
    has_bft_consensus,
    validator_count,
)
from chandlery.bench.analysis.latency.findings import Latency
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.analysis.terms import workload_wording
from chandlery.bench.results.descriptor import TargetDescriptor
from chandlery.bench.results.document import (
    ReportTable,
    format_milliseconds,
    join_with_and,
)
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.shop import SHOP_WORKLOAD

# Roles that are not a single point of failure even with one instance. If the cache
# fails, reads go to the database and are only slower.
NON_CRITICAL_COMPONENT_ROLES = ("cache",)
UNKNOWN_CELL_TEXT = "unknown"
ASKED_NODE_TEXT = "the node that you ask"


@dataclass(frozen=True, slots=True)
class TrustAssumptions:
    """Table cells that say whom a deployment's users must trust, and which failures the
    deployment tolerates.
    """

    trusted_operators: str
    crash_tolerance: str
    byzantine_tolerance: str
    durability: str


def trust_assumptions(
    descriptor: TargetDescriptor, clients_verify: bool = False
) -> TrustAssumptions:
    """Return whom a deployment's users must trust, and which failures it tolerates."""
    durability = descriptor.durability
    if descriptor.world == "central":
        crashes = _crash_tolerance_text(descriptor)
        if descriptor.has_external_database:
            crashes += f"; {UNKNOWN_CELL_TEXT} for the external database"
        return TrustAssumptions("the operator", crashes, "0", durability)
    count = validator_count(descriptor)
    max_faulty = byzantine_faults_tolerated(descriptor)
    if not count:
        return TrustAssumptions(
            UNKNOWN_CELL_TEXT, UNKNOWN_CELL_TEXT, UNKNOWN_CELL_TEXT, durability
        )
    source = f" ({descriptor.consensus.source})" if descriptor.consensus else ""
    max_crashes = max_faulty if has_bft_consensus(descriptor) else (count - 1) // 2
    crash_text = f"any {max_crashes} of {count} validators" if max_crashes else "none"
    if not max_faulty:
        return TrustAssumptions(
            f"every validator's operator{source}", crash_text, "0", durability
        )
    tolerance = f"{max_faulty} of {count}"
    if not clients_verify:
        tolerance = f"0 ({tolerance} if clients verify)"
    trusted = "no single operator" if clients_verify else ASKED_NODE_TEXT
    return TrustAssumptions(trusted + source, crash_text, tolerance, durability)


def price_of_verifying(latency: Latency, target: str) -> str:
    """Return the phrase with a target's latency that accompanies a claim of trust."""
    if latency.main is not None:
        load, metric = latency.main
        value_ms = latency.loads[load].targets[target].medians[metric.name].value
        if value_ms is not None:
            return f"at a median latency of {format_milliseconds(value_ms)}"
    return "at an unmeasured latency"


def quorum_size(validators: int) -> int:
    """Return the quorum size: two thirds of the validators, rounded up."""
    return -(-2 * validators // 3)


def count_colluders_to_halt_and_fork(validators: int) -> tuple[int, int]:
    """Return the number of colluding validators needed to halt the chain, and the
    number needed to fork it.
    """
    return validators - quorum_size(validators) + 1, 2 * quorum_size(
        validators
    ) - validators


def describe_operator_risk(
    descriptor: TargetDescriptor,
    is_verified: bool,
    workload: WorkloadProfile = SHOP_WORKLOAD,
) -> str:
    """Describe the harm that dishonest operators of a deployment can do."""
    count = validator_count(descriptor)
    wording = workload_wording(workload)
    if descriptor.world == "central" or count == 1:
        stored_noun = (
            wording.singular_noun if workload.write_operation_names else "data"
        )
        return f"the operator can rewrite or drop any {stored_noun}"
    if not count:
        return "its operators are unknown"
    if not has_bft_consensus(descriptor):
        return f"any one of {count} validators can replace an acknowledged block"
    halt_count, fork_count = count_colluders_to_halt_and_fork(count)
    fork_prefix = "" if halt_count == fork_count else f"{fork_count} can "
    censored_noun = (
        wording.plural_noun if workload.write_operation_names else "transactions"
    )
    text = (
        f"{halt_count} of {count} validators can halt the chain or censor "
        f"{censored_noun}, and {fork_prefix}finalize conflicting blocks"
    )
    return text if is_verified else f"{text}; clients did not verify RPC responses"


def _crash_tolerance_text(descriptor: TargetDescriptor) -> str:
    roles = Counter(component.role for component in descriptor.components)
    redundant_roles = [
        role
        for role, count in roles.items()
        if count > 1 or role in NON_CRITICAL_COMPONENT_ROLES
    ]
    spof_roles = [role for role in roles if role not in redundant_roles]
    text = f"one {', one '.join(redundant_roles)}" if redundant_roles else "none"
    return (
        f"{text} (single point of failure: {join_with_and(spof_roles)})"
        if spof_roles
        else text
    )


def trust_note(run: RunSetup) -> str:
    """Return the paragraph that introduces `trust_table`."""
    sentences = []
    if any(t.descriptor and t.descriptor.world != "central" for t in run.deployments):
        has_writes = bool(run.workload.write_operation_names)
        stored = run.wording.plural_noun if has_writes else "data"
        sentences.append(
            "A chain is needed only if no single operator may be able to change, forge "
            f"or drop {stored}, and it gives that only if its validators have "
            "independent operators and its clients verify the responses."
        )
    sentences.append(
        "This table describes the servers. An application's own code may promise less: "
        "a contract can have a privileged owner, and a service can respond before it "
        "commits."
    )
    return " ".join(sentences)


def trust_table(run: RunSetup, latency: Latency | None = None) -> ReportTable:
    """Return a table of the trust assumptions of every benchmarked deployment. Given
    `latency`, it shows what verifying clients pay for their independence.
    """
    trust_by_target = []
    for target in run.deployments:
        if target.descriptor is None:
            continue
        trust = trust_assumptions(target.descriptor, target.has_verifying_clients)
        if latency is not None and target.has_verifying_clients:
            price = price_of_verifying(latency, target.name)
            trust = replace(
                trust, trusted_operators=f"{trust.trusted_operators}, {price}"
            )
        trust_by_target.append((target.name, trust))
    noun = run.wording.singular_noun if run.workload.write_operation_names else "write"
    header = (
        "target",
        "who must be trusted",
        "failures tolerated",
        "Byzantine operators tolerated",
        f"durability of an acknowledged {noun}",
    )
    rows = [
        [
            name,
            t.trusted_operators,
            t.crash_tolerance,
            t.byzantine_tolerance,
            t.durability,
        ]
        for name, t in trust_by_target
    ]
    return ReportTable(header, rows, is_sortable=False)
