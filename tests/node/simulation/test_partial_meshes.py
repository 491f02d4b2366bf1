"""Tests that blocks are produced on any link graph in which a quorum is connected.

The simulation moves through a series of graphs. Links fail and recover and validators
crash while clients keep ordering. All checkers examine the whole run.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import combinations, islice, permutations
from random import Random

import pytest

from chandlery.node.driver.ports import WireMessage
from chandlery.node.gossip.messages import CollectSignatures, Unlinked
from chandlery.node.simulation.history import CONSENSUS_MESSAGE_TYPES, describe_message
from chandlery.node.simulation.machine.keys import HOST_NAMES
from chandlery.node.simulation.machine.network import HostNetworkInterface
from chandlery.node.simulation.plan import (
    SimulationPlan,
    max_byzantine_validators,
    plan_with_independent_faults,
    quorum_size,
)
from chandlery.node.simulation.run import simulate_with_setup
from chandlery.node.simulation.world import SimulatedCluster
from tests.node.simulation.test_seeds import complaint

Link = tuple[str, str]
Graph = frozenset[Link]
BOUND_S = 25.0
"""Maximum recovery time: f + 1 capped timeouts, one block time and some slack."""


def calm(size: int, seed: int = 0) -> SimulationPlan:
    """Return a plan without any random faults."""
    return replace(
        plan_with_independent_faults(seed, size),
        joining_validator="",
        misbehaviours_by_host=(),
        duplicated_validators=(),
        faults=(),
    )


def component(names: Iterable[str], graph: Graph) -> set[str]:
    """Return the largest group of these validators that is connected on its own."""
    left, largest = set(names), set[str]()
    while left:
        found, edge = set[str](), {min(left)}
        while edge:
            found |= edge
            near = {b for a, b in graph if a in edge} | {
                a for a, b in graph if b in edge
            }
            edge = (near & left) - found
        left -= found
        largest = max(largest, found, key=len)
    return largest


def graphs_of(size: int) -> list[Graph]:
    """Return all graphs of `size` validators in which a quorum is connected."""
    names = HOST_NAMES[:size]
    links = list(combinations(names, 2))
    subsets = [s for n in range(len(links) + 1) for s in combinations(links, n)]
    found = map(frozenset, subsets)
    return [g for g in found if len(component(names, g)) >= quorum_size(size)]


def shapes_of(size: int) -> list[Graph]:
    """Return one graph from each isomorphism class."""
    seen, shapes = set[Graph](), list[Graph]()
    for graph in graphs_of(size):
        if graph not in seen:
            shapes.append(graph)
            for order in permutations(HOST_NAMES[:size]):
                named = dict(zip(HOST_NAMES, order, strict=False))
                renamed = (sorted((named[a], named[b])) for a, b in graph)
                seen.add(frozenset((a, b) for a, b in renamed))
    return shapes


class Tour:
    """A fault schedule that takes the simulation through a series of graphs."""

    def __init__(self, steps: Sequence[tuple[Graph, str]]) -> None:
        """Each step is a graph of links and the validators that are down during it."""
        self.steps = steps
        self.stuck: list[str] = []

    def prepare(self, world: SimulatedCluster) -> None:
        """Install the tour. Call this before the simulation starts."""
        self._world = world
        self._cut = set[Link]()
        world.run_fault_phase = self._run

    async def _run(self) -> None:
        names = self._world.plan.validators
        for graph, dead in self.steps:
            self._relink({*combinations(names, 2)} - graph)
            for name in names:
                if name in dead:
                    self._world.hosts[name].crash(False, "dead")
                else:
                    self._world._restart_host(self._world.hosts[name])
            alive = component([name for name in names if name not in dead], graph)
            if not await self._is_going_on(alive):
                links = " ".join(a + b for a, b in sorted(graph))
                self.stuck.append(f"{links} without {dead or 'deaths'}")
        self._relink(set())

    def _relink(self, cut: set[Link]) -> None:
        for link in sorted(cut - self._cut):
            self._world.network.sever_link(*link)
        for link in sorted(self._cut - cut):
            self._world.network.heal_link(*link)
        self._cut = cut

    async def _is_going_on(self, names: set[str]) -> bool:
        """Return whether each named validator finalizes a block that none
        had before.
        """
        hosts = [self._world.hosts[name] for name in sorted(names)]
        begun_s, before = self._world.loop.time(), max(host.height for host in hosts)
        while min(host.height for host in hosts) <= before:
            if self._world.loop.time() > begun_s + BOUND_S:
                return False
            await asyncio.sleep(0.1)
        return True


def go_through(size: int, steps: Sequence[tuple[Graph, str]]) -> None:
    tour = Tour(steps)
    outcome = simulate_with_setup(calm(size), tour.prepare)
    assert tour.stuck == []
    assert not complaint(outcome)


def with_deaths(
    size: int, graphs: Iterable[Graph], random: Random
) -> Iterator[tuple[Graph, str]]:
    """Yield each graph, and again with f validators down if a quorum
    stays connected.
    """
    for graph in graphs:
        yield graph, ""
        names = HOST_NAMES[:size]
        dead = "".join(random.sample(names, max_byzantine_validators(size)))
        left = component([name for name in names if name not in dead], graph)
        if len(left) >= quorum_size(size):
            yield graph, dead


def sparse_graphs(size: int, random: Random) -> Iterator[Graph]:
    """Yield random trees with at most two extra links."""
    while True:
        names = random.sample(HOST_NAMES[:size], size)
        tree = [(random.choice(names[:n]), names[n]) for n in range(1, size)]
        more = [random.sample(names, 2) for _ in range(random.randrange(3))]
        links = (sorted(link) for link in (*tree, *more))
        yield frozenset((one, other) for one, other in links)


@pytest.mark.parametrize("size", [4, 5])
def test_chain_progresses_on_every_topology_that_connects_a_quorum(size: int) -> None:
    go_through(size, [*with_deaths(size, shapes_of(size), Random(size))])


def test_seven_validators_progress_on_sparse_topologies() -> None:
    random = Random(7)
    go_through(7, [*with_deaths(7, islice(sparse_graphs(7, random), 8), random)])


@pytest.mark.long
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("size", [4, 5, 7, 10])
def test_chain_progresses_on_a_large_sample_of_partial_topologies(size: int) -> None:
    random = Random(size)
    every = graphs_of(size) if size < 7 else islice(sparse_graphs(size, random), 300)
    graphs = random.sample(every, len(every)) if isinstance(every, list) else every
    go_through(size, [*with_deaths(size, graphs, random)])


def test_no_messages_are_relayed_in_a_full_mesh() -> None:
    """Each consensus message comes from its author, and no missing links
    are announced.
    """
    strange: list[str] = []

    def prepare(world: SimulatedCluster) -> None:
        carry = world.network.deliver_with_faults

        def watched(
            source: HostNetworkInterface,
            targets: list[HostNetworkInterface],
            message: WireMessage,
        ) -> None:
            if isinstance(message, CONSENSUS_MESSAGE_TYPES):
                is_strange = message.signed.author != source.address
            else:
                is_strange = isinstance(message, Unlinked | CollectSignatures)
            if is_strange:
                strange.append(f"{source.name} {describe_message(message)}")
            carry(source, targets, message)

        world.network.deliver_with_faults = watched

    outcome = simulate_with_setup(calm(7), prepare)
    assert not complaint(outcome)
    assert outcome.height > 20
    assert strange == []
