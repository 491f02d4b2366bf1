"""The outcome of a fault: one record, which every table, choice and gate reads."""

from dataclasses import dataclass
from enum import IntEnum


class Grade(IntEnum):
    """How a target came through a fault. A higher grade is worse."""

    NO_EFFECT = 0
    RECOVERED = 1
    """The target served every operation again before anybody had touched it."""
    NEEDED_OPERATOR = 2
    HARMED = 3
    """The target lost or altered data, or deceived a client."""


@dataclass(frozen=True, slots=True)
class FaultHarm:
    """What one fault did to the data, and to what clients were told."""

    lost_share: float = 0.0
    """The share of the acknowledged orders that is gone."""
    altered_share: float = 0.0
    stolen_share: float = 0.0
    """The share of all payments that a thief withdrew."""
    false_answer_count: int = 0
    censored_order_count: int = 0
    """Number of orders that a dishonest server kept out."""
    has_forked: bool = False
    is_shop_taken_over: bool = False
    """Whether a thief still owned the shop after the operator's best effort."""


@dataclass(frozen=True, slots=True)
class FaultOutcome:
    """What one fault did to one target in one trial."""

    grade: Grade
    downtime_s: float = 0.0
    """The downtime that was observed. It is a lower bound unless `has_recovered`."""
    has_recovered: bool = True
    """Whether every operation worked at the end, with or without an operator."""
    unserved_share: float = 0.0
    """The share of the buyers who got no order."""
    harm: FaultHarm = FaultHarm()
    is_harm_undone: bool = False
    """Whether the operator's remedy brought back all that the fault had destroyed."""

    @property
    def is_survived(self) -> bool:
        """Whether the target kept its data, and served again without an operator."""
        return self.grade <= Grade.RECOVERED
