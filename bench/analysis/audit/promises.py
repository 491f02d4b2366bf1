"""States what each setup promises about acknowledged writes. A loss within its promise
fails a run, and a loss beyond it is a finding.

- Every setup survives the loss of power on any number of servers, and every fault that
  leaves stored data alone.
- Replicated PostgreSQL survives the loss or corruption of one database's disk, because
  two databases store a write before it is acknowledged. It trusts every operator.
- A QBFT chain survives faults of fewer than a third of its validators, which may lose
  their disks, have them corrupted, or be dishonest. Against dishonesty, the promise
  holds only for clients that verify the nodes' responses.
- No setup survives the misuse of valid credentials.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from chandlery.bench.analysis.failures.faults import FaultTimeline
from chandlery.bench.results.descriptor import TargetDescriptor
from chandlery.bench.workload.chain_settings import BFT_PROTOCOL
from chandlery.bench.workload.fault_kinds import COMPROMISE_FAULT, CREDENTIAL_FAULTS

FAULTS_THAT_SPOIL_A_COPY = ("disk-loss", "corruption", COMPROMISE_FAULT)
ROLES_WITH_A_COPY = ("validator", "database", "server")


@dataclass(frozen=True, slots=True)
class Promise:
    """How many servers of a setup may fail in each way at the same time."""

    spoiled_copies: int
    """Maximum number of servers whose data is lost, damaged or in dishonest hands."""
    dishonest_servers: int


def promise_of(descriptor: TargetDescriptor, clients_verify: bool) -> Promise:
    """Return what a setup promises to clients that do or do not verify responses."""
    if descriptor.world == "chain":
        tolerated = byzantine_faults_tolerated(descriptor)
        return Promise(tolerated, tolerated if clients_verify else 0)
    databases = sum(one.role == "database" for one in descriptor.components)
    return Promise(1 if databases > 1 else 0, 0)


def are_within_promise(
    faults: Sequence[FaultTimeline], descriptor: TargetDescriptor, clients_verify: bool
) -> bool:
    """Return whether a setup promises to survive the faults of a trial.

    A fault without evidence, such as one that a user's command injected, never excuses
    a loss. Neither does one that was over before the lost order was sent.
    """
    promise = promise_of(descriptor, clients_verify)
    role_by_name = {one.name: one.role for one in descriptor.components}
    spoiling = [
        fault
        for fault in faults
        if fault.kind in (*FAULTS_THAT_SPOIL_A_COPY, *CREDENTIAL_FAULTS)
        and fault.took_effect
    ]
    if all(fault.lost_afterwards_count for fault in spoiling):
        return True
    if any(fault.kind in CREDENTIAL_FAULTS for fault in spoiling):
        return False
    periods = [
        (fault.injected_at_s, fault.running_again_at_s or math.inf, fault.kind, name)
        for fault in spoiling
        if fault.injected_at_s is not None
        for name in role_by_name.keys() & fault.component.split("+")
    ]
    for at_s, *_ in periods:
        hits = [(kind, name) for a, b, kind, name in periods if a <= at_s < b]
        spoiled = {name for _, name in hits if role_by_name[name] in ROLES_WITH_A_COPY}
        dishonest = {name for kind, name in hits if kind == COMPROMISE_FAULT}
        if (
            len(spoiled) > promise.spoiled_copies
            or len(dishonest) > promise.dishonest_servers
        ):
            return False
    return True


def validator_count(descriptor: TargetDescriptor) -> int:
    """Return the number of a target's validators, or 0 if it is unknown."""
    if descriptor.consensus is not None:
        return descriptor.consensus.validators
    return sum(component.role == "validator" for component in descriptor.components)


def has_unknown_validators(descriptor: TargetDescriptor) -> bool:
    """Return whether a target is a chain whose validators are unknown."""
    return descriptor.world == "chain" and not validator_count(descriptor)


def has_bft_consensus(descriptor: TargetDescriptor) -> bool:
    """Return whether a chain's consensus protocol is Byzantine fault tolerant."""
    return descriptor.consensus is None or descriptor.consensus.protocol == BFT_PROTOCOL


def byzantine_faults_tolerated(descriptor: TargetDescriptor) -> int:
    """Return how many Byzantine validators a target tolerates: fewer than a third."""
    return (
        max(0, (validator_count(descriptor) - 1) // 3)
        if has_bft_consensus(descriptor)
        else 0
    )
