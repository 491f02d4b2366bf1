"""One thing that the presenter did to a shop, and its measured outcome.

The page marks a guess as right only while `Event.outcome` equals the trial's `expect`.
The headline comes from the same measurement, so the two cannot disagree.

    ""          not known yet
    unharmed    the shop kept selling, and nobody gave up
    harmed      it kept selling, but some shoppers gave up
    closed      nobody can buy, or the orders have not been counted since
    recovered   nobody could buy for a while; then it sold again without help
    repaired    it was closed until the presenter repaired it, and no order is missing
    lost        a confirmed order is missing
    too-soon    it was repaired before anything could be measured
    one-order   of two orders paid with the same money, exactly one counts everywhere
    caught      the honest nodes kept one history, and evidence against the liar
    other       none of these
"""

from dataclasses import dataclass

from chandlery.bench.live.shoppers import Shoppers

SELLING = ("unharmed", "harmed", "recovered")
EXPECTED = ("unharmed", "recovered", "repaired", "one-order", "caught")
"""The outcomes that a trial may predict."""


@dataclass(slots=True)
class Event:
    """One action by the presenter. `happened` opens the headline, `noun` names the
    event in other sentences, and `began_s` is in seconds of the load.
    """

    happened: str
    noun: str
    began_s: float
    counted: str = ""
    lost: int | None = None
    """Confirmed orders that are missing; None until they have been counted."""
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
        """Fix the outcome, so that later problems are not attributed to this event."""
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
