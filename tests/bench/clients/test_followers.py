"""Tests of how the chain's client divides requests among validators and followers."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from chandlery.bench.clients.control import SupervisorClient
from chandlery.bench.clients.interface import AttemptResult, Operation
from chandlery.bench.load.factory import make_adapter
from chandlery.bench.results.samples import RequestOutcome
from chandlery.bench.shop.chain import ChainAdapter
from chandlery.bench.shop.contract import ShopContract
from chandlery.bench.targets.launch import Launcher
from chandlery.bench.workload.schedule import Session, SessionStep

VALIDATORS, FOLLOWERS = {0, 1, 2, 3}, {4, 5}
BROWSE, TRACK = (
    SessionStep(name, 0.0, 0, 1, "ab" * 32) for name in ("browse", "track")
)
ORDER = replace(BROWSE, operation="place_order")


def operation_of(
    step: SessionStep, customer: int = 0, order: str | None = "1"
) -> Operation:
    session = Session(customer, 0.0, customer, "buyer", (step,))
    return Operation(session, 0, step, order, attempt_number=1)


@pytest.fixture
def adapter() -> ChainAdapter:
    names = [f"node{n}" for n in range(1, 7)]
    urls = [f"http://127.0.0.1:{n}" for n in range(1, 7)]
    shop = ShopContract("0x" + "11" * 20)
    return ChainAdapter(urls, names, shop, [], "aiohttp", followers=names[4:])


def readers(adapter: ChainAdapter, step: SessionStep) -> list[int]:
    """Return the node that each of eight customers reads from."""
    client = adapter.client
    if step is BROWSE:
        return [client._nodes_for_reads.choose_node(n) for n in range(8)]
    return [client._nodes_with_customer_writes(n).choose_node(n) for n in range(8)]


def test_reads_are_spread_evenly_over_followers_and_writes_over_validators(
    adapter,
) -> None:
    assert readers(adapter, BROWSE) == [4, 5] * 4
    assert [adapter.client._nodes_for_writes.choose_node(n) for n in range(8)] == [
        0,
        1,
        2,
        3,
    ] * 2


def test_writes_never_fail_over_to_a_follower(adapter) -> None:
    adapter.client._nodes.mark_down(3)
    chosen = {
        adapter.client._nodes_for_writes.choose_node(3, attempt)
        for attempt in range(1, 9)
    }
    assert chosen == VALIDATORS - {3}


def test_reads_fail_over_to_a_follower_first_and_then_to_validators(adapter) -> None:
    adapter.client._nodes.mark_down(5)
    assert set(readers(adapter, BROWSE)) == {4}
    adapter.client._nodes.mark_down(4)
    assert set(readers(adapter, BROWSE)) == VALIDATORS


def test_customer_reads_own_orders_only_from_nodes_with_their_last_write(
    adapter,
) -> None:
    adapter.client._last_write_block = dict.fromkeys(range(8), 7)
    adapter.client.watcher.node_heights = [6, 7, 6, 6, 6, 6]
    assert set(readers(adapter, TRACK)) == {1}
    assert set(readers(adapter, BROWSE)) == FOLLOWERS
    adapter.client.watcher.node_heights[5] = 7
    assert set(readers(adapter, TRACK)) == {5}


@pytest.mark.long
@pytest.mark.system
async def test_order_status_read_fails_over_when_the_only_follower_node_is_killed(
    tmp_path: Path,
) -> None:
    launcher = Launcher("validators-1-followers-1", tmp_path, cores=0.5)
    try:
        running = await launcher.start()
        client: Any = make_adapter(running.descriptor, running.folder)
        control = SupervisorClient(str(running.descriptor.control))
        await client.open()
        try:
            await client.catalogue()
            await client.provision([operation_of(ORDER).session], 1, lambda _: None)
            placed: AttemptResult = await client.perform(
                operation_of(ORDER, order=None)
            )
            track = operation_of(TRACK, order=placed.order_id)
            async with asyncio.timeout(60):
                while client.client._nodes_with_customer_writes(0).choose_node(0) != 1:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            assert (await client.perform(track)).outcome is RequestOutcome.OK
            await control.request("kill", component="node2")
            attempts = [
                await client.perform(replace(track, attempt_number=n)) for n in (1, 2)
            ]
            assert attempts[-1].outcome is RequestOutcome.OK
        finally:
            await client.close()
            await control.close()
    finally:
        await launcher.stop()
