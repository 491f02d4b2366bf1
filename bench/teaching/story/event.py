"""Tracks an action that the tour's presenter applied to a shop, and its outcome.

The audience guesses the outcome beforehand. The page marks a guess as correct only
while `PresenterAction.outcome` equals the expected outcome, `ChapterExperiment.expect`.
The page's headline is computed from the same measurements, so it cannot contradict the
marked guess.

The outcomes are:

    ""          not known yet
    unharmed    the shop kept selling, and nobody gave up
    gave-up     the shop kept selling, but some customers gave up
    closed      nobody can buy, another operation has not recovered from the outage, or
                the orders have not been checked since the repair
    recovered   nobody could buy for a while; then the shop recovered without help
    repaired    the shop was down until the presenter repaired it; no order is missing
    lost        a confirmed order is missing
    too-soon    the presenter repaired the shop before anything could be measured
    one-order   of two orders paid with the same money, exactly one became final
    fooled      a liar changed or removed an order, or a false answer was believed
    caught      a liar achieved none of that, and another node has evidence against it
    spread      a mistake has deleted the orders, and the backup waits to be restored
    restored    every database had lost the orders, and the backup brought them all back
    other       none of these
"""

from dataclasses import dataclass

from chandlery.bench.analysis.failures.outcome import FaultOutcome, Grade
from chandlery.bench.live.customer_stats import LiveCustomerStats


def _name_of(outcome: FaultOutcome | None) -> str:
    """Return the page's name for the outcome of a fault that nobody has repaired."""
    if outcome is None:
        return ""
    if outcome.grade is Grade.RECOVERED:
        return "recovered" if outcome.downtime_s else "gave-up"
    return "unharmed" if outcome.grade is Grade.NO_EFFECT else "closed"


@dataclass(slots=True)
class PresenterAction:
    """One action by the guided tour's presenter, such as killing a server.

    The field `description` is the first sentence of the page's headline. The field
    `short_name` is a short name for the event, such as "the crash". `began_at_s` is the
    event's time, in seconds since the load started. `component` is the one it hit.
    """

    description: str
    short_name: str
    began_at_s: float
    component: str
    order_audit_sentence: str = ""
    lost_order_count: int | None = None
    """The number of confirmed orders that are missing, or None until the stored orders
    have been checked.
    """
    _is_repaired: bool = False
    _outcome_before_repair: FaultOutcome | None = None
    _final_outcome: tuple[str, str] | None = None

    def record_repair(self, shoppers: LiveCustomerStats) -> None:
        """Record that the presenter restarted, resumed or reconnected a component."""
        if self._is_repaired:
            return
        self._is_repaired = True
        unaided = shoppers.fault_outcome_since(self.began_at_s)
        self._outcome_before_repair = unaided
        if unaided and unaided.has_recovered:
            self.freeze_outcome(
                _name_of(unaided), shoppers.describe_impact(self.began_at_s)
            )

    def freeze_outcome(self, outcome: str, sentence: str) -> None:
        """Freeze this event's outcome, so that the shop's later problems do not change
        it.
        """
        self._final_outcome = outcome, sentence

    def record_failure(self, error: Exception) -> None:
        """Withdraw the announcement of an experiment that broke off."""
        self.description = "The experiment broke off."
        self.order_audit_sentence = f"The reason: {error}"
        self.freeze_outcome("other", "")

    def record_lost_orders(
        self, lost: int, sentence: str, shoppers: LiveCustomerStats
    ) -> None:
        """Record how many confirmed orders are missing."""
        self.lost_order_count = lost
        self.order_audit_sentence = sentence
        if self._final_outcome is None and self.outcome(shoppers) == "repaired":
            self.freeze_outcome("repaired", shoppers.describe_impact(self.began_at_s))

    def outcome(self, shoppers: LiveCustomerStats) -> str:
        """Return the event's outcome, one of those listed in the module's docstring."""
        if self.lost_order_count:
            return "lost"
        if self._final_outcome is not None:
            return self._final_outcome[0]
        impact = _name_of(shoppers.fault_outcome_since(self.began_at_s))
        if not self._is_repaired:
            return impact
        if not self._outcome_before_repair and impact not in ("closed", "recovered"):
            return "too-soon"
        return (
            "repaired"
            if self.lost_order_count == 0 and impact != "closed"
            else "closed"
        )

    def headline(self, shoppers: LiveCustomerStats) -> str:
        """Return a headline that says what happened and what customers noticed."""
        impact = (
            self._final_outcome[1]
            if self._final_outcome
            else shoppers.describe_impact(self.began_at_s)
        )
        return f"{self.description} {impact}".strip()
