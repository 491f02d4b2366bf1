"""Audits the shop's address changes, each of which overwrites the previous one.

A customer must hold the address of a change that no acknowledged change strictly
follows. All of a customer's changes come from one load generator, so their times are
on one clock. The address of a concurrent, retried or timed-out change is accepted too,
because the target may have applied that change later. That of a refused one is not.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from chandlery.bench.results.samples import (
    OperationRecord,
    RequestOutcome,
    StoredAddress,
)
from chandlery.bench.workload.shop import (
    ADDRESS_CHANGE_OPERATION,
    address_written_by_step,
)
from chandlery.common.ethereum.keccak import keccak256


def address_changes_by_customer(
    records: Iterable[OperationRecord],
) -> dict[int, list[OperationRecord]]:
    """Return all address changes of each customer who has an acknowledged one."""
    by_customer: dict[int, list[OperationRecord]] = defaultdict(list)
    for record in records:
        if record.operation == ADDRESS_CHANGE_OPERATION:
            by_customer[record.customer].append(record)
    return {
        customer: changes
        for customer, changes in by_customer.items()
        if any(change.outcome == RequestOutcome.OK for change in changes)
    }


def customers_with_lost_address(
    changes_by_customer: dict[int, list[OperationRecord]],
    addresses: Iterable[StoredAddress],
) -> list[int]:
    """Return the customers whose stored address is missing or outdated."""
    stored = {address.customer: address.digest for address in addresses}
    return sorted(
        customer
        for customer, changes in changes_by_customer.items()
        if stored.get(customer) not in _allowed_digests(changes)
    )


def _allowed_digests(changes: Sequence[OperationRecord]) -> set[str]:
    """Return the digests of the changes that may have been applied last."""
    last_sent_ns = max(c.sent_ns for c in changes if c.outcome == RequestOutcome.OK)
    return {
        keccak256(address_written_by_step(change.session, change.step)).hex()
        for change in changes
        if _may_be_applied_late(change)
        or (change.outcome == RequestOutcome.OK and change.final_ns >= last_sent_ns)
    }


def _may_be_applied_late(change: OperationRecord) -> bool:
    """Return whether one of a change's requests may have outlived the operation."""
    return change.outcome == RequestOutcome.UNKNOWN or len(change.attempts) > 1
