"""The words with which results describe a workload, taken from its stored profile.

    terms = workload_wording(scenario.workload)
    f"{terms.count(3)} at 5 {terms.rate_unit}"  # "3 transfers at 5 transfers/s"

Fields and stored keys that are named after orders, such as `goodput_orders_per_s`, are
about the counted operations of any workload. Only text uses the workload's own words.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from chandlery.bench.workload.profile import AUDIT_UNSUPPORTED_MESSAGE, WorkloadProfile
from chandlery.bench.workload.shop import SHOP_WORKLOAD


@dataclass(frozen=True, slots=True)
class WorkloadWording:
    """The words for a workload's counted operations."""

    singular_noun: str
    plural_noun: str
    client_noun: str
    """The word for somebody who waits for a counted operation."""
    latency_label_prefix: str
    """The first word of a latency's label: the noun, or the only operation's name."""
    not_audited_text: str
    """What reports show instead of a number of losses if nothing was read back."""

    @property
    def rate_unit(self) -> str:
        """The unit of throughput, such as "orders/s"."""
        return f"{self.plural_noun}/s"

    def count(self, number: int, adjective: str = "") -> str:
        """Format a count, as in "1 order" or "1,000 acknowledged orders"."""
        noun = self.singular_noun if number == 1 else self.plural_noun
        return " ".join(filter(None, (f"{number:,}", adjective, noun)))


def workload_wording(workload: WorkloadProfile) -> WorkloadWording:
    """Return the words that reports use for a workload."""
    noun = replace_control_characters(workload.noun)
    plural = replace_control_characters(workload.plural)
    if workload.is_builtin:
        return WorkloadWording(
            noun, plural, "buyer", capitalized(noun), "not read back"
        )
    subject = workload.counted[0] if len(workload.counted) == 1 else capitalized(noun)
    return WorkloadWording(
        noun, plural, "client", replace_control_characters(subject), "not audited"
    )


def operation_label(workload: WorkloadProfile, operation: str) -> str:
    """Return an operation's name as reports show it."""
    return (
        operation.replace("_", " ")
        if workload.is_builtin
        else replace_control_characters(operation)
    )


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


def capitalized(text: str) -> str:
    """Capitalize the first letter, and leave the others as they are."""
    return text[:1].upper() + text[1:]


def replace_control_characters(text: str) -> str:
    """Replace control characters, which could steer a terminal, with spaces."""
    return "".join(char if char.isprintable() else " " for char in text)


SHOP_WORDING = workload_wording(SHOP_WORKLOAD)
