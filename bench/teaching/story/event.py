"""Tracks an action that the tour's presenter applied to a shop, and its outcome.

The audience guesses the outcome beforehand. The page marks a guess as correct only
while `Event.outcome` equals the expected outcome, `Trial.expect`. The page's headline
is computed from the same measurements, so it cannot contradict the marked guess.

The outcomes are:

    ""          not known yet
    unharmed    the shop kept selling, and nobody gave up
    harmed      the shop kept selling, but some customers gave up
    closed      nobody can buy, or the orders have not been checked since the repair
    recovered   nobody could buy for a while; then the shop recovered without help
    repaired    the shop was down until the presenter repaired it; no order is missing
    lost        a confirmed order is missing
    too-soon    the presenter repaired the shop before anything could be measured
    one-order   of two orders paid with the same money, exactly one became final
    caught      the chain did not fork, and a node has evidence against the faulty one
    other       none of these
"""

from dataclasses import dataclass

from chandlery.bench.live.shoppers import Shoppers

SELLING = ("unharmed", "harmed", "recovered")
EXPECTED = ("unharmed", "recovered", "repaired", "one-order", "caught")
"""The outcomes that a chapter may declare as the expected result of an experiment."""


@dataclass(slots=True)
class Event:
    """One action by the guided tour's presenter, such as killing a server.

    The field `happened` is the first sentence of the page's headline. The field `noun`
    is a short name for the event, such as "the crash". `began_s` is the event's time,
    in seconds since the load started.
    """

    happened: str
    noun: str
    began_s: float
    counted: str = ""
    lost: int | None = None
    """The number of confirmed orders that are missing, or None until the stored orders
    have been checked.
    """
    _is_repaired: bool = False
    _unaided: str = ""
    _settled: tuple[str, str] | None = None

    def repair(self, shoppers: Shoppers) -> None:
        """Record that the presenter restarted, resumed or reconnected a component."""
        if self._is_repaired:
            return
        self._is_repaired, self._unaided = True, shoppers.outcome(self.began_s)
        if self._unaided in SELLING:
            self.conclude(self._unaided, shoppers.told(self.began_s))

    def conclude(self, outcome: str, sentence: str) -> None:
        """Freeze this event's outcome, so that the shop's later problems do not change
        it.
        """
        self._settled = outcome, sentence

    def record_count(self, lost: int, sentence: str, shoppers: Shoppers) -> None:
        """Record how many confirmed orders are missing."""
        self.lost, self.counted = lost, sentence
        if self._settled is None and self.outcome(shoppers) == "repaired":
            self.conclude("repaired", shoppers.told(self.began_s))

    def outcome(self, shoppers: Shoppers) -> str:
        """Return the event's outcome, one of those listed in the module's docstring."""
        if self.lost:
            return "lost"
        if self._settled is not None:
            return self._settled[0]
        now = shoppers.outcome(self.began_s)
        if not self._is_repaired:
            return now
        if not self._unaided and now not in ("closed", "recovered"):
            return "too-soon"
        return "repaired" if self.lost == 0 and now != "closed" else "closed"

    def headline(self, shoppers: Shoppers) -> str:
        """Return a headline that says what happened and what customers noticed."""
        since = self._settled[1] if self._settled else shoppers.told(self.began_s)
        return f"{self.happened} {since}".strip()
