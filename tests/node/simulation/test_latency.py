"""Tests of order latency with four geographically distant validators.

The minimum is the trip to the proposer plus three message delays to reach a quorum.
Anything more is the nodes' overhead. Disks and executors take a few milliseconds each.
"""

import asyncio
from dataclasses import replace
from itertools import permutations
from random import Random
from statistics import median

import pytest

from chandlery.node.primitives.keccak import keccak256
from chandlery.node.simulation.clients import PAYEE_ADDRESS, client_account_address
from chandlery.node.simulation.host import Host
from chandlery.node.simulation.machine.ledger import (
    DISTINCT_PRIORITY_FEE_COUNT,
    TX_KIND_PAY,
    encode_transaction,
)
from chandlery.node.simulation.plan import plan_with_independent_faults
from chandlery.node.simulation.run import simulate_with_setup
from chandlery.node.simulation.world import SimulatedCluster
from tests.node.simulation.test_seeds import complaint

Link = tuple[str, str]
ORDERS = 40
RETRANSMISSION_S = 0.2
"""Delay in seconds that a lost packet adds to itself and to the packets behind it."""


class Lossy(dict[Link, float]):
    """One-way link delays, where one link loses a tenth of its packets."""

    def __init__(self, ways_s: dict[Link, float], lossy: Link) -> None:
        super().__init__(ways_s)
        self._lossy, self._random = (lossy, lossy[::-1]), Random(1)

    def get(self, link: Link, otherwise: float = 0.0) -> float:  # type: ignore[override]
        """Return the delay of the next message on this link."""
        is_lost = link in self._lossy and self._random.random() < 0.1
        return self[link] + RETRANSMISSION_S * is_lost


class Shop:
    """A single client that sends orders sequentially, rotating through
    the validators.
    """

    def __init__(self, way_ms: int, dead: str = "", lossy: Link | None = None) -> None:
        self.way_ms = way_ms
        self.latencies_ms: list[float] = []
        self.above_ms: list[float] = []
        """Each order's latency above the theoretical minimum."""
        self.rounds: list[int] = []
        """The round that committed each block."""
        self._dead, self._lossy = dead, lossy
        calm = plan_with_independent_faults(1, 4)
        outcome = simulate_with_setup(
            replace(
                calm,
                joining_validator="",
                misbehaviours_by_host=(),
                duplicated_validators=(),
                faults=(),
                client_count=0,
            ),
            self._prepare,
        )
        assert not complaint(outcome)

    def _prepare(self, world: SimulatedCluster) -> None:
        self._world, wire = world, world.network
        links = permutations(world.plan.validators, 2)
        wire.jitter_s, ways_s = 0.0, dict.fromkeys(links, self.way_ms / 1000)
        wire.one_way_delays_s = Lossy(ways_s, self._lossy) if self._lossy else ways_s
        world.run_fault_phase = self._sell

    async def _sell(self) -> None:
        await asyncio.sleep(1)
        hosts = self._world.hosts
        for name in self._dead:
            hosts[name].crash(False, "dead")
        alive = [host for name, host in hosts.items() if name not in self._dead]
        for number in range(ORDERS):
            await self._order(alive[number % len(alive)], number)
        finals = self._world.history.final_blocks
        self.rounds = [final.certificate.round for final in finals]

    async def _order(self, host: Host, nonce: int) -> None:
        raw = encode_transaction(
            client_account_address(5),
            nonce,
            TX_KIND_PAY,
            PAYEE_ADDRESS,
            DISTINCT_PRIORITY_FEE_COUNT - 1,
        )
        digest, driver, final = keccak256(raw), host.driver, asyncio.Event()
        assert driver is not None
        stop = driver.new_head_topic.subscribe(
            lambda news: final.set() if digest in news.block.transaction_hashes() else 0
        )
        head, began_s = driver.head, self._world.loop.time()
        proposer = head.validators.proposer(head.header.coinbase, 0)
        await host.submit([raw])
        await final.wait()
        stop()
        waited_ms = (self._world.loop.time() - began_s) * 1000
        messages = 3 if proposer == host.signer.address else 4
        self.latencies_ms.append(waited_ms)
        self.above_ms.append(waited_ms - messages * self.way_ms)


@pytest.mark.parametrize("way_ms", [0, 5, 20, 75, 150])
def test_order_latency_is_close_to_four_network_hops(way_ms: int) -> None:
    shop = Shop(way_ms)
    assert median(shop.above_ms) <= 25
    assert not any(shop.rounds), "nothing was wrong with any proposer"


def test_lossy_link_at_most_doubles_median_latency() -> None:
    whole, lossy = Shop(20), Shop(20, lossy=("A", "B"))
    assert median(lossy.latencies_ms) <= 2 * median(whole.latencies_ms)


@pytest.mark.parametrize("way_ms", [20, 75, 150])
def test_offline_proposer_adds_at_most_five_round_trips_of_latency(way_ms: int) -> None:
    """The first turn is excluded, because the failure has not been detected yet."""
    shop = Shop(way_ms, dead="B")
    _first, second, *_ = sorted(shop.above_ms, reverse=True)
    assert shop.rounds.count(1) > 5
    assert second <= 5 * 2 * way_ms
