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
from chandlery.bench.live.background_errors import BackgroundErrors
from chandlery.bench.results.document import format_count, join_with_and
from chandlery.bench.teaching.lab.lesson_run import (
    BYZANTINE_NODE,
    NODE_NAMES,
    EquivocationFindings,
    run_equivocation,
)

EQUIVOCATE_ACTION = "lie"
ALL_NODES_HONEST_MESSAGE = "Four nodes take turns. So far, all of them are honest."
SIMULATION_RUNNING_MESSAGE = (
    f"Node {BYZANTINE_NODE} is lying. The simulation is running …"
)
SIMULATION_FAILED_MESSAGE = "The simulation could not be run."


class ByzantineSimulation:
    """A replacement for `RunningShop` that runs a simulation instead of real servers.
    The guided tour uses it for the chapter on a Byzantine validator.
    """

    def __init__(self, folder: Path, failures: BackgroundErrors) -> None:
        self._folder = folder
        self._background_errors = failures
        self._simulation_task: asyncio.Task[None] | None = None
        self._action_count = 0
        self._status_message = ALL_NODES_HONEST_MESSAGE
        self._outcome = ""
        self._narration_lines: list[str] = []

    async def apply_action(self, part: str, action: str) -> int:
        """Start the simulation in which one node proposes conflicting blocks. Return
        how many times the simulation has been started. Any other action raises
        BenchError.
        """
        if (part, action) != (BYZANTINE_NODE, EQUIVOCATE_ACTION):
            raise BenchError(
                f"in the simulator, only node {BYZANTINE_NODE} can be made to lie"
            )
        if self._simulation_task is None or self._simulation_task.done():
            self._action_count += 1
            self._status_message = SIMULATION_RUNNING_MESSAGE
            self._outcome = ""
            self._narration_lines = []
            self._simulation_task = asyncio.create_task(self._simulate())
        return self._action_count

    async def state(self) -> dict[str, Any]:
        """Return the simulation's current state for the page."""
        return {
            "picture": simulation_diagram(is_lying=self._action_count > 0),
            "event": self._action_count,
            "said": self._status_message,
            "outcome": self._outcome,
            "steps": self._narration_lines,
        }

    async def close(self) -> None:
        """Stop waiting for the simulator."""
        if self._simulation_task is not None:
            self._simulation_task.cancel()
            await asyncio.wait({self._simulation_task})

    async def _simulate(self) -> None:
        with self._background_errors.catch_and_record_errors("The simulation"):
            self._folder.mkdir(parents=True, exist_ok=True)
            results = await asyncio.to_thread(run_equivocation, self._folder)
            *self._narration_lines, self._status_message = describe_equivocation(
                results
            )
            self._outcome = "caught" if is_equivocation_detected(results) else "other"
        if not self._outcome:
            self._status_message = SIMULATION_FAILED_MESSAGE
            self._outcome = "other"


def is_equivocation_detected(found: EquivocationFindings) -> bool:
    """Return whether the chain grew without a fork, and an honest node recorded
    evidence against the Byzantine validator.
    """
    heights = found.finalization_by_height.values()
    has_one_history = bool(heights) and all(len(f.block_digests) == 1 for f in heights)
    return has_one_history and any(
        name != BYZANTINE_NODE for name in found.evidence_count_by_node
    )


def describe_equivocation(found: EquivocationFindings) -> list[str]:
    """Describe the simulation's results in plain language. The page uses the last
    sentence as its headline.
    """
    conflicts = len(found.conflicting_proposals)
    quorum_count = sum(
        found.finalization_by_height[h].round == 0
        for h in found.conflicting_proposals
        if h in found.finalization_by_height
    )
    fork_count = sum(
        len(f.block_digests) > 1 for f in found.finalization_by_height.values()
    )
    reporters = [
        name for name in found.evidence_count_by_node if name != BYZANTINE_NODE
    ]
    outcomes = [
        (
            quorum_count,
            "enough nodes signed the same one of the two, so only that one counts.",
        ),
        (
            conflicts - quorum_count,
            "neither block got enough signatures, so the next node took its turn.",
        ),
    ]
    return [
        f"{format_number_of_times(conflicts)}, {BYZANTINE_NODE} showed two different "
        "blocks.",
        *(
            f"{format_number_of_times(count)}, {text}"
            for count, text in outcomes
            if count
        ),
        f"{join_with_and(reporters) if reporters else 'Nobody'} kept both of "
        f"{BYZANTINE_NODE}'s signatures as proof of the lie.",
        f"{format_count(len(found.finalization_by_height), 'block')} were written, "
        f"{fork_count or 'none'} of them in two versions.",
    ]


def format_number_of_times(count: int) -> str:
    """Format a count as "Once", "Twice" or "N times"."""
    return {1: "Once", 2: "Twice"}.get(count, f"{count:,} times")


def simulation_diagram(is_lying: bool = True) -> dict[str, Any]:
    """Return the diagram of the simulator's four nodes, for `picture.js`."""
    nodes = [
        {
            "id": name,
            "kind": "validator",
            "label": f"Node {name}",
            "state": "lies" if is_lying and name == BYZANTINE_NODE else "up",
        }
        for name in NODE_NAMES
    ]
    links = [
        {"from": a, "to": b, "per_s": None} for a, b in combinations(NODE_NAMES, 2)
    ]
    return {"parts": nodes, "links": links}
