"""What the people at one target have met, read from its trial's folder as that grows.

    shoppers = Shoppers(folder)
    shoppers.read()
    shoppers.counts()  # {"came": 120, "served": 118, "waiting": 2, "left": 0}
    shoppers.told(broken_s=61.0)  # "Nobody could buy for 20 s, and 85 gave up."
    shoppers.drawn(broken_s=61.0)  # the same people, as the picture counts them

Only those count whom the shop kept waiting: whoever the load generator sent late never
came. Times are seconds of the load.
"""

import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import accumulate, takewhile
from pathlib import Path
from statistics import median
from typing import Any

import orjson

from chandlery.bench.errors import BenchError
from chandlery.bench.results.folder import (
    HISTORY,
    INTERRUPTED,
    NOW,
    NS_PER_S,
    read_json,
)

BUY = "place_order"
ON_TIME_S, LATE_S = 0.01, 0.25  # of the generator
NOTICED_S = 1.0  # nobody minds a shorter wait
OUTAGE_S = 3.0  # whoever is alone with a dead part is sent to another one before
CERTAIN_S = 2.0  # after a death: whoever asks then meets a shop without that part
RECENT_S = 5.0


@dataclass(frozen=True, slots=True)
class Answer:
    """What one shopper got for one request, or for the last of its repetitions."""

    asked_s: float
    ended_s: float
    is_served: bool
    is_purchase: bool
    customer: int = -1

    @property
    def wait_s(self) -> float:
        """From the click to the answer, or until they left."""
        return self.ended_s - self.asked_s


class Shoppers:
    """Everybody who came during one trial."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._offset = 0
        self._began_at: float | None = None  # in Unix time, while the load runs
        self._waiting = self._came = 0
        self._buying_since_ns: int | None = None
        self._answers: list[Answer] = []
        self.left = self.sold = 0
        self.sold_in = Counter[int]()
        self.left_in = Counter[int]()

    def read(self) -> None:
        """What was written since the last time."""
        path = self._folder / HISTORY
        if path.exists():
            with path.open("rb") as file:
                file.seek(self._offset)
                data = file.read()
            whole = data[: data.rfind(b"\n") + 1]
            self._offset += len(whole)
            for line in whole.splitlines():
                self._take(orjson.loads(line))
        now = dict[str, Any]()
        with suppress(BenchError):  # there is none before the load, nor after it
            now = read_json(self._folder / NOW)
        self._began_at = now.get("began_at")
        self._waiting = now.get("waiting", 0)
        self._buying_since_ns = now.get("buying_since_ns")

    def _take(self, record: dict[str, Any]) -> None:
        sent_s, ended_s = record["sent_ns"] / NS_PER_S, record["final_ns"] / NS_PER_S
        asked_s = record["intended_ns"] / NS_PER_S
        late_s, asked_s = sent_s - asked_s, max(asked_s, sent_s - ON_TIME_S)
        is_served, attempts = record["outcome"] == "ok", record["attempts"]
        if not is_served:
            is_cut_short = attempts and attempts[-1]["error"] == INTERRUPTED
            if late_s > LATE_S or is_cut_short:
                return
            self.left += 1
            self.left_in[int(ended_s)] += 1
        is_purchase = record["operation"] == BUY
        self._came += record["step"] == 0
        if is_purchase and is_served:
            self.sold += 1
            self.sold_in[int(ended_s)] += 1
        who = record["customer"]
        self._answers.append(Answer(asked_s, ended_s, is_served, is_purchase, who))

    @property
    def now_s(self) -> float:
        """It goes on while nobody is served."""
        newest = max(self.sold_in.keys() | self.left_in.keys(), default=0)
        return newest if self._began_at is None else time.time() - self._began_at

    def counts(self) -> dict[str, int]:
        """Visits that got what they asked for so far, that have waited for a second and
        more, and that gave up; `came` is the sum."""
        served, waiting = self._came - self.left, self._waiting
        came = self._came + waiting
        return {"came": came, "served": served, "waiting": waiting, "left": self.left}

    def drawn(self, broken_s: float | None = None) -> dict[str, int]:
        """`counts`, how many bought, and how many had given up `earlier`: before the
        time of which `told` speaks."""
        lately = sum(not one.is_served for one in self._told_of(broken_s))
        return {**self.counts(), "bought": self.sold, "earlier": self.left - lately}

    def sells_since(self, broken_s: float) -> bool:
        """Whether somebody bought a candle who certainly came after a part broke."""
        return any(
            one.is_purchase and one.is_served
            for one in self._since(broken_s)
            if one.asked_s >= broken_s + CERTAIN_S
        )

    def outcome(self, broken_s: float) -> str:
        """What `told` describes, as one word: "closed", "recovered", "harmed" (some
        gave up), "unharmed", or "" while that is not known."""
        answers, sells = self._since(broken_s), self.sells_since(broken_s)
        longest_s, lasting_s = self._without_candles(answers, broken_s)
        if longest_s >= OUTAGE_S:
            return "recovered" if sells and lasting_s < OUTAGE_S else "closed"
        if not sells:
            return ""
        if not all(one.is_served for one in answers):
            return "harmed"
        return "" if self._waiting else "unharmed"

    def orders_since(self, moment_s: float) -> list[Answer]:
        """Orders that ended since then, the newest first."""
        return [one for one in self._since(moment_s) if one.is_purchase]

    def wait_s(self) -> float | None:
        """The median wait for a candle lately; None if nobody got one."""
        lately = self._since(self.now_s - RECENT_S)
        waits = [one.wait_s for one in lately if one.is_served and one.is_purchase]
        return median(waits) if waits else None

    def told(self, broken_s: float | None = None) -> str:
        """In one sentence, what they noticed since a part was broken (None: nothing
        was), or how they fare now."""
        if not self._came + self._waiting:
            return "Nobody has come yet."
        answers = self._told_of(broken_s)
        left = sum(not one.is_served for one in answers)
        gave_up = f"{left:,} gave up" if left else "nobody gave up"
        longest_s, lasting_s = self._without_candles(answers, broken_s or 0.0)
        if lasting_s >= OUTAGE_S:
            return f"Nobody can buy: {lasting_s:.0f} s so far, and {gave_up}."
        if longest_s >= OUTAGE_S and broken_s is not None:
            return f"Nobody could buy for {longest_s:.0f} s, and {gave_up}."
        if left:
            return f"{gave_up.capitalize()}."
        if self._waiting:
            return "Somebody is waiting."
        if broken_s is None:
            return "Everybody is being served."
        slowest_s = max((one.wait_s for one in answers), default=0.0)
        if slowest_s < NOTICED_S:
            is_known = self.sells_since(broken_s)
            return "Nobody noticed." if is_known else "Who will notice?"
        return f"Somebody waited {slowest_s:.0f} s, but nobody gave up."

    @property
    def is_stuck(self) -> bool:
        """Whether somebody waits for a candle, and nobody gets one."""
        answers = self._since(self.now_s - RECENT_S)
        return self._without_candles(answers, 0.0)[1] >= OUTAGE_S

    def _told_of(self, broken_s: float | None) -> list[Answer]:
        return self._since(self.now_s - RECENT_S if broken_s is None else broken_s)

    def _since(self, moment_s: float) -> list[Answer]:
        """Answers since then, the newest first."""
        newest = reversed(self._answers)
        return list(takewhile(lambda one: one.ended_s >= moment_s, newest))

    def _without_candles(
        self, answers: Sequence[Answer], since_s: float
    ) -> tuple[float, float]:
        """How long, without a break, somebody tried to buy and nobody could: the worst
        time, and the one that lasts."""
        tries = [one for one in answers if one.is_purchase]
        if self._buying_since_ns is not None:
            asked_s = self._buying_since_ns / NS_PER_S
            tries.insert(0, Answer(asked_s, self.now_s, False, True))
        # Of those who had no answer before each one's: the first who asked.
        first_s = accumulate((one.asked_s for one in tries), min)
        longest_s = lasting_s = 0.0
        begun_s = last_s = since_s
        for one, asked_s in reversed([*zip(tries, first_s, strict=True)]):
            if asked_s > last_s:  # nobody tried in between
                begun_s = asked_s
            lasting_s, last_s = one.ended_s - begun_s, one.ended_s
            longest_s = max(longest_s, lasting_s)
            if one.is_served:
                begun_s = one.ended_s
        return longest_s, 0.0 if self._buying_since_ns is None else lasting_s
