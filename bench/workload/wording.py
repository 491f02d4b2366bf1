"""The vocabulary with which reports and the live page describe a workload.

The shop supplies its own in `bench.workload.shop`. That of a user's workload is derived
from the names in its profile, which are never reworded. A run stores no vocabulary.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Self

from chandlery.bench.workload.profile import WorkloadProfile

SESSION_LABEL = "whole session"


@dataclass(frozen=True, slots=True)
class OperationMetricName:
    """The key in `figures.json` and the label of an operation's median latency."""

    operation: str
    key: str
    label: str


@dataclass(frozen=True, slots=True)
class LiveWording:
    """The words of the live page, which also addresses lay people."""

    heading: str
    completed_singular: str
    completed_plural: str
    """The words after the number of completed operations."""
    diagram_plural: str
    """The same below the clients in the diagram."""
    ongoing_stall: str
    past_stall: str

    @classmethod
    def from_nouns(cls, singular: str, plural: str) -> Self:
        """Return the words for a workload that names only what it counts."""
        return cls(
            heading=f"Live benchmark of {plural}",
            completed_singular=singular,
            completed_plural=plural,
            diagram_plural=plural,
            ongoing_stall=f"No {singular} succeeds",
            past_stall=f"No {singular} succeeded",
        )


GENERIC_LIVE_WORDING = LiveWording.from_nouns("operation", "operations")


@dataclass(frozen=True, slots=True)
class WorkloadWording:
    """The words for a workload's operations and clients."""

    singular_noun: str
    plural_noun: str
    client_noun: str
    """The word for somebody who waits for a counted operation."""
    latency_label_prefix: str
    """The first word of a latency's label: the noun, or the only operation's name."""
    not_audited_text: str = "not audited"
    """What reports show instead of a number of losses if nothing was read back."""
    title: str = "workload"
    """The name of the workload, or of its file."""
    affected_noun: str = "client"
    affected_plural: str = "clients"
    """The unit in which a failure's impact is counted, as in "3 failed buyers"."""
    session_plural: str = "sessions"
    session_label: str = SESSION_LABEL
    """The label of the total latency of a session that has a counted operation."""
    live: LiveWording = GENERIC_LIVE_WORDING
    operation_labels: Mapping[str, str] = field(default_factory=dict, hash=False)
    """The labels of the operations that are not shown under their own names."""
    operation_metrics: tuple[OperationMetricName, ...] = ()
    """The operations whose median latency is a metric of its own."""

    @property
    def rate_unit(self) -> str:
        """The unit of throughput, such as "orders/s"."""
        return f"{self.plural_noun}/s"

    def count(self, number: int, adjective: str = "") -> str:
        """Format a count, as in "1 order" or "1,000 acknowledged orders"."""
        noun = self.singular_noun if number == 1 else self.plural_noun
        return " ".join(filter(None, (f"{number:,}", adjective, noun)))


def derive_wording(workload: WorkloadProfile) -> WorkloadWording:
    """Return the vocabulary of a workload that supplies only its names and its noun."""
    noun = replace_control_characters(workload.noun)
    plural = replace_control_characters(workload.plural)
    subject = workload.counted[0] if len(workload.counted) == 1 else capitalized(noun)
    title = workload.digests[0].path if workload.digests else workload.name
    return WorkloadWording(
        singular_noun=noun,
        plural_noun=plural,
        client_noun="client",
        latency_label_prefix=replace_control_characters(subject),
        title=replace_control_characters(workload.declared_name or title),
        affected_noun=noun,
        affected_plural=plural,
        live=LiveWording.from_nouns(noun, plural),
        operation_metrics=tuple(
            OperationMetricName(
                name,
                f"{name}.latency_ms_p50",
                f"{replace_control_characters(name)} latency p50",
            )
            for name in workload.operation_names
            if (name,) != workload.counted
        ),
    )


def capitalized(text: str) -> str:
    """Capitalize the first letter, unless the text begins with a name whose spelling
    matters, such as "eTicket" or "mint_token".
    """
    first_word = text.partition(" ")[0]
    if "_" in first_word or not first_word.islower():
        return text
    return text[:1].upper() + text[1:]


def replace_control_characters(text: str) -> str:
    """Replace control characters, which could steer a terminal, with spaces."""
    return "".join(char if char.isprintable() else " " for char in text)
