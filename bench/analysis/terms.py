"""The words with which results describe a workload, taken from its stored profile.

    terms = workload_wording(scenario.workload)
    f"{terms.count(3)} at 5 {terms.rate_unit}"  # "3 transfers at 5 transfers/s"

Fields and stored keys that are named after orders, such as `goodput_orders_per_s`, are
about the counted operations of any workload. Only text uses the workload's own words.
"""

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from chandlery.bench.workload.profile import AUDIT_UNSUPPORTED_MESSAGE, WorkloadProfile
from chandlery.bench.workload.shop import SHOP_WORDING
from chandlery.bench.workload.wording import (
    WorkloadWording,
    derive_wording,
    replace_control_characters,
)


def workload_wording(workload: WorkloadProfile) -> WorkloadWording:
    """Return the words that reports use for a workload."""
    return SHOP_WORDING if workload.is_builtin else derive_wording(workload)


def operation_label(workload: WorkloadProfile, operation: str) -> str:
    """Return an operation's name as reports show it."""
    labels = workload_wording(workload).operation_labels
    return labels.get(operation, replace_control_characters(operation))


def any_counts_toward_throughput(
    workload: WorkloadProfile, operations: Iterable[str]
) -> bool:
    """Return whether any of the operations counts towards the workload's throughput."""
    return any(name in workload.counted for name in operations)


def throughput_excludes_reads(workload: WorkloadProfile) -> bool:
    """Return whether a workload has reads in addition to its counted operations."""
    return bool(workload.main_read) and workload.main_read not in workload.counted


def why_not_audited(workload: WorkloadProfile, audit_error: str | None = None) -> str:
    """Return why a workload has no audit at all, or "" if it has one. A trial's
    `audit_error` tells whether that holds on its target, as a chain needs no read-back.
    """
    if workload.audited and audit_error != AUDIT_UNSUPPORTED_MESSAGE:
        return ""
    return (
        AUDIT_UNSUPPORTED_MESSAGE
        if workload.write_operation_names
        else "the workload has no writes"
    )


def unaudited_write_names(workload: WorkloadProfile) -> list[str]:
    """Return the counted writes that the audit does not look for."""
    unaudited = {*workload.counted} - {*workload.audited}
    return [
        replace_control_characters(name)
        for name in workload.write_operation_names
        if name in unaudited
    ]


def profile_for_results(workload: WorkloadProfile) -> WorkloadProfile | None:
    """Return a user's profile without its directory, for a file that may be published.
    Return None for the shop.
    """
    if workload.is_builtin:
        return None
    return replace(workload, file=Path(workload.file).name)
