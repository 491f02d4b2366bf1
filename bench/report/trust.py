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
from dataclasses import dataclass

from chandlery.bench.analysis.advice import (
    byzantine_faults_tolerated,
    is_bft,
    validator_count,
)
from chandlery.bench.analysis.run import RunResult
from chandlery.bench.analysis.terms import workload_wording
from chandlery.bench.results.descriptor import Descriptor
from chandlery.bench.results.document import Table, join_with_and
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.shop import SHOP

# Roles that are not a single point of failure even with one instance. If the cache
# fails, reads go to the database and are only slower.
OPTIONAL_ROLES = ("cache",)
UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class TrustAssumptions:
    """Table cells that say whom a deployment's users must trust, and which failures the
    deployment tolerates.
    """

    operators: str
    crash_tolerance: str
    byzantine_tolerance: str
    durability: str


def trust_assumptions(descriptor: Descriptor) -> TrustAssumptions:
    """Return whom a deployment's users must trust, and which failures it tolerates."""
    durability = descriptor.durability
    if descriptor.world == "central":
        crashes = _crashes_tolerated(descriptor)
        if descriptor.has_external_database:
            crashes += f"; {UNKNOWN} for the external database"
        return TrustAssumptions("the operator", crashes, "0", durability)
    count, faulty = validator_count(descriptor), byzantine_faults_tolerated(descriptor)
    if not count:
        return TrustAssumptions(UNKNOWN, UNKNOWN, UNKNOWN, durability)
    source = f" ({descriptor.consensus.source})" if descriptor.consensus else ""
    spare = faulty if is_bft(descriptor) else (count - 1) // 2
    crash = f"any {spare} of {count} validators" if spare else "none"
    if not faulty:
        return TrustAssumptions(
            f"every validator's operator{source}", crash, "0", durability
        )
    return TrustAssumptions(
        f"no single operator{source}", crash, f"{faulty} of {count}", durability
    )


def quorum_size(validators: int) -> int:
    """Return the quorum size: two thirds of the validators, rounded up."""
    return -(-2 * validators // 3)


def colluders_needed(validators: int) -> tuple[int, int]:
    """Return the number of colluding validators needed to halt the chain, and the
    number needed to fork it.
    """
    return validators - quorum_size(validators) + 1, 2 * quorum_size(
        validators
    ) - validators


def describe_operator_risk(
    descriptor: Descriptor, is_verified: bool, workload: WorkloadProfile = SHOP
) -> str:
    """Describe the harm that dishonest operators of a deployment can do."""
    count, terms = validator_count(descriptor), workload_wording(workload)
    if descriptor.world == "central" or count == 1:
        stored = terms.singular_noun if workload.write_operation_names else "data"
        return f"the operator can rewrite or drop any {stored}"
    if not count:
        return "its operators are unknown"
    if not is_bft(descriptor):
        return f"any one of {count} validators can replace an acknowledged block"
    halt, fork = colluders_needed(count)
    also = "" if halt == fork else f"{fork} can "
    censored = terms.plural_noun if workload.write_operation_names else "transactions"
    text = (
        f"{halt} of {count} validators can halt the chain or censor {censored}, and "
        f"{also}finalize conflicting blocks"
    )
    return text if is_verified else f"{text}; clients did not verify RPC responses"


def _crashes_tolerated(descriptor: Descriptor) -> str:
    roles = Counter(component.role for component in descriptor.components)
    spare = [
        role for role, count in roles.items() if count > 1 or role in OPTIONAL_ROLES
    ]
    single = [role for role in roles if role not in spare]
    text = f"one {', one '.join(spare)}" if spare else "none"
    return (
        f"{text} (single point of failure: {join_with_and(single)})" if single else text
    )


def trust_table(result: RunResult) -> Table:
    """Return a table of the trust assumptions of every benchmarked deployment."""
    trust_by_target = [
        (t.name, trust_assumptions(t.descriptor))
        for t in result.targets
        if t.descriptor
    ]
    noun = (
        result.wording.singular_noun
        if result.workload.write_operation_names
        else "write"
    )
    header = (
        *("target", "who must be trusted", "failures tolerated"),
        *("Byzantine operators tolerated", f"durability of an acknowledged {noun}"),
    )
    rows = [
        [name, t.operators, t.crash_tolerance, t.byzantine_tolerance, t.durability]
        for name, t in trust_by_target
    ]
    return Table(header, rows, is_sortable=False)
