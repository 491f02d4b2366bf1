"""The tour's chapter about a Byzantine validator, which runs in the simulator.

The page shows four honest nodes until the presenter tells one of them to lie. This runs
the simulation from `chandlery lab` in which a validator proposes two conflicting
blocks. The page then shows the simulation's results.
"""

import asyncio
from itertools import combinations
from pathlib import Path
from typing import Any

from chandlery.bench.errors import BenchError
from chandlery.bench.live.failures import Failures
from chandlery.bench.results.document import listed, plural
from chandlery.bench.teaching.lab.lesson_run import (
    LIAR,
    NAMES,
    EquivocationFindings,
    run_equivocation,
)

LIE = "lie"
HONEST = "Four nodes take turns. So far, all of them are honest."
RUNNING = f"Node {LIAR} is lying. The simulation is running …"
FAILED = "The simulation could not be run."


class Simulation:
    """A replacement for `Shop` that runs a simulation instead of real servers. The
    guided tour uses it for the chapter on a Byzantine validator.
    """

    def __init__(self, folder: Path, failures: Failures) -> None:
        self._folder = folder
        self._failures = failures
        self._task: asyncio.Task[None] | None = None
        self._events = 0
        self._said, self._outcome = HONEST, ""
        self._steps: list[str] = []

    async def act(self, part: str, action: str) -> int:
        """Start the simulation in which one node proposes conflicting blocks. Return
        how many times the simulation has been started. Any other action raises
        BenchError.
        """
        if (part, action) != (LIAR, LIE):
            raise BenchError(f"in the simulator, only node {LIAR} can be made to lie")
        if self._task is None or self._task.done():
            self._events += 1
            self._said, self._outcome, self._steps = RUNNING, "", []
            self._task = asyncio.create_task(self._simulate())
        return self._events

    async def state(self) -> dict[str, Any]:
        """Return the simulation's current state for the page."""
        return {
            "picture": picture_of_a_liar(is_lying=self._events > 0),
            "event": self._events,
            "said": self._said,
            "outcome": self._outcome,
            "steps": self._steps,
        }

    async def close(self) -> None:
        """Stop waiting for the simulator."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    async def _simulate(self) -> None:
        with self._failures.caught("The simulation"):
            self._folder.mkdir(parents=True, exist_ok=True)
            found = await asyncio.to_thread(run_equivocation, self._folder)
            *self._steps, self._said = told_of_a_liar(found)
            self._outcome = "caught" if is_caught(found) else "other"
        if not self._outcome:
            self._said, self._outcome = FAILED, "other"


def is_caught(found: EquivocationFindings) -> bool:
    """Return whether the chain grew without a fork, and an honest node recorded
    evidence against the Byzantine validator.
    """
    finals = found.heights.values()
    has_one_history = bool(finals) and all(len(f.digests) == 1 for f in finals)
    return has_one_history and any(name != LIAR for name in found.evidence_by)


def told_of_a_liar(found: EquivocationFindings) -> list[str]:
    """Describe the simulation's results in plain language. The page uses the last
    sentence as its headline.
    """
    twice = len(found.double)
    took = sum(found.heights[h].round == 0 for h in found.double if h in found.heights)
    forked = sum(len(final.digests) > 1 for final in found.heights.values())
    keepers = [name for name in found.evidence_by if name != LIAR]
    ends = [
        (took, "enough nodes signed the same one of the two, so only that one counts."),
        (
            twice - took,
            "neither block got enough signatures, so the next node took its turn.",
        ),
    ]
    return [
        f"{times(twice)}, {LIAR} showed two different blocks.",
        *(f"{times(count)}, {end}" for count, end in ends if count),
        f"{listed(keepers) if keepers else 'Nobody'} kept both of {LIAR}'s signatures "
        "as proof of the lie.",
        f"{plural(len(found.heights), 'block')} were written, {forked or 'none'} of "
        "them in two versions.",
    ]


def times(count: int) -> str:
    """Format a count as "Once", "Twice" or "N times"."""
    return {1: "Once", 2: "Twice"}.get(count, f"{count:,} times")


def picture_of_a_liar(is_lying: bool = True) -> dict[str, Any]:
    """Return the diagram of the simulator's four nodes, for `picture.js`."""
    parts = [
        {
            "id": name,
            "kind": "validator",
            "label": f"Node {name}",
            "state": "lies" if is_lying and name == LIAR else "up",
        }
        for name in NAMES
    ]
    links = [{"from": a, "to": b, "per_s": None} for a, b in combinations(NAMES, 2)]
    return {"parts": parts, "links": links}
