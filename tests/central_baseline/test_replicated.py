"""Tests that no node failure loses an order in the replicated topologies."""

import asyncio
import random
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import asyncpg
import psutil
import pytest

from chandlery.bench.faults.replay import paused_replay
from chandlery.central_baseline.db.database import (
    STATEMENT_ERROR_TYPES,
    Database,
    ReadRouter,
)
from chandlery.central_baseline.operations import deployment_status
from chandlery.central_baseline.servers.patroni import (
    PATRONI_LOOP_WAIT_S,
    fetch_replication_status,
)
from tests.central_baseline.client import (
    Client,
    UpRung,
    client_of,
    fresh_reference,
)
from tests.central_baseline.load import Shoppers, assert_books_match
from tests.central_baseline.web_shop import superuser_dsn

NODES = ("db1", "db2", "db3")


@pytest.fixture
def rung(whole_rung: UpRung) -> UpRung:
    return whole_rung


@pytest.fixture
async def client(rung: UpRung) -> AsyncIterator[Client]:
    async with client_of(rung) as found:
        await until_healthy(found)
        yield found


def dsns(rung: UpRung) -> dict[str, str]:
    """Return the auditor's connection string for each node."""
    whole = rung.admin["dsn"]
    before, _, rest = whole.partition("@")
    places = rest.partition("/")[0].split(",")
    return {
        name: f"{before}@{place}/shop"
        for name, place in zip(NODES, places, strict=True)
    }


async def ask_node(rung: UpRung, node: str, sql: str) -> Any:
    """Query one value from a node. Return None if the node does not respond."""
    try:
        connection = await asyncpg.connect(dsns(rung)[node], timeout=2)
        try:
            return await connection.fetchval(sql, timeout=2)
        finally:
            connection.terminate()
    except STATEMENT_ERROR_TYPES:
        return None


async def roles(rung: UpRung) -> dict[str, Any]:
    """Map each node to True (standby), False (primary) or None (no response)."""
    answers = await asyncio.gather(
        *(ask_node(rung, node, "SELECT pg_is_in_recovery()") for node in NODES)
    )
    return dict(zip(NODES, answers, strict=True))


async def primary(rung: UpRung) -> str:
    async with asyncio.timeout(60):
        while True:
            found = [
                node
                for node, standby in (await roles(rung)).items()
                if standby is False
            ]
            if len(found) == 1:
                return found[0]
            await asyncio.sleep(0.2)


async def until_primary_is_not(rung: UpRung, before: str) -> None:
    """Wait until another node has been elected primary."""
    async with asyncio.timeout(90):
        found = before
        while found == before:
            await asyncio.sleep(0.2)
            found = await primary(rung)


async def until_healthy(client: Client) -> None:
    """Wait until the shop is ready and either standby can be the synchronous one.
    Before that, another failure would be a second concurrent fault.
    """
    async with asyncio.timeout(90):
        while True:
            found = await roles(client.rung)
            ready = (await client.ask("GET", "/ready")).status == 200
            if sorted(map(str, found.values())) == ["False", "True", "True"] and ready:
                at = next(node for node, standby in found.items() if not standby)
                quorum = await ask_node(
                    client.rung, at, "SHOW synchronous_standby_names"
                )
                told = await fetch_replication_status(client.rung.admin["agents"])
                named = all(node in (quorum or "") for node in NODES if node != at)
                if named and told is not None and len(told.synchronous_standbys) == 2:
                    return
            await asyncio.sleep(0.2)


async def test_paused_standbys_stay_behind_for_several_cycles_of_patroni(
    client: Client,
) -> None:
    rung = client.rung
    standbys = [node for node, is_standby in (await roles(rung)).items() if is_standby]
    [customer, *_] = await client.provision()

    async def order_counts() -> set[int]:
        query = "SELECT count(*) FROM orders"
        return {await ask_node(rung, node, query) for node in standbys}

    async with paused_replay(rung.folder):
        [before] = await order_counts()
        await client.buy(customer)
        await asyncio.sleep(3)  # A cycle takes a second.
        assert await order_counts() == {before}
    assert await order_counts() == {before + 1}


async def test_admin_endpoint_reports_matching_order_digests_for_all_nodes(
    client: Client,
) -> None:
    await client.buy((await client.provision())[0])
    deadline_s = time.monotonic() + 20
    while True:
        told = (await client.admin("GET", "/admin/copies")).body
        found = {
            (copy["orders"], copy["digest"])
            for copy in told["copies"]
            if copy is not None
        }
        if len(found) == 1 and None not in told["copies"]:
            break
        assert time.monotonic() < deadline_s, told
        await asyncio.sleep(0.2)
    assert len(told["copies"]) == len(NODES)
    assert found == {(told["primary"]["orders"], told["primary"]["digest"])}


async def test_deployment_metadata_lists_all_database_nodes_and_quorum_replication(
    client: Client,
) -> None:
    rung = client.rung
    descriptor = rung.descriptor
    by_role = [c["name"] for c in descriptor["components"] if c["role"] == "database"]
    assert tuple(by_role) == NODES
    assert "synchronous quorum" in descriptor["durability"]
    assert {"from": "app1", "to": "db3"}.items() <= next(
        link for link in descriptor["links"] if link["to"] == "db3"
    ).items()
    at = await primary(rung)
    assert await ask_node(rung, at, "SHOW synchronous_commit") == "on"
    assert (await ask_node(rung, at, "SHOW synchronous_standby_names")).startswith(
        "ANY 1"
    )


async def test_pids_reported_for_a_database_node_include_its_postgres_process(
    client: Client,
) -> None:
    """PostgreSQL is no longer the agent's child, but fault injection needs its pid."""
    for name in ("db1", "db2", "db3"):
        pids = (await client.rung.component(name))["pids"]
        programs = {Path(f"/proc/{pid}/exe").resolve().name for pid in pids}
        assert "postgres" in programs


async def test_patroni_cluster_uses_strict_quorum_replication(client: Client) -> None:
    for agent in client.rung.admin["agents"].values():
        kept = (await client.ask("GET", f"{agent}/config")).body
        assert kept["synchronous_mode"] == "quorum"
        assert kept["synchronous_mode_strict"] is True
        assert kept["check_timeline"] is True
        assert kept["ttl"] == 20


async def test_no_order_is_lost_when_the_primary_postgres_process_dies(
    client: Client,
) -> None:
    tokens = await client.provision(6)
    before = await primary(client.rung)
    async with Shoppers(client, tokens) as shoppers:
        await shoppers.until_acknowledged(30)
        killed_at = time.monotonic()
        await client.rung.control("kill", component=before, process="postgres")
        # Another node is elected, unless the primary died while its agent was updating
        # the standby set. No standby may then take over, and the same node restarts.
        await shoppers.until_acknowledged(len(tokens) + 20)
    print(f"write outage {shoppers.history.longest_gap_s(killed_at):.2f} s")
    await until_healthy(client)
    await assert_books_match(client, shoppers.history)


async def test_lagging_standby_is_not_promoted_after_the_other_has_failed(
    client: Client,
) -> None:
    rung, tokens = client.rung, await client.provision()
    first = await primary(rung)
    slow, fast = (node for node in NODES if node != first)
    admins = {
        node: await asyncpg.connect(superuser_dsn(rung.layout, dsns(rung)[node]))
        for node in (first, slow)
    }
    pid = await admins[slow].fetchval("SELECT pid FROM pg_stat_wal_receiver")
    receiver = psutil.Process(pid)
    receiver.suspend()
    try:
        # This is more than the sockets hold, but not a lag that forbids a promotion.
        bulk = "SELECT pg_logical_emit_message(true, '', repeat('x', 12 << 20))"
        await admins[first].execute(bulk)
        async with Shoppers(client, tokens) as shoppers:
            await shoppers.until_acknowledged(1)
        await rung.control("kill", component=fast, restart_after_s=-1)
        await asyncio.sleep(3 * PATRONI_LOOP_WAIT_S)  # Patroni may change its voters.
        await rung.control("kill", component=first, process="postgres")
    finally:
        receiver.resume()
        for connection in admins.values():
            connection.terminate()
    await primary(rung)
    await rung.control("restart", component=fast)
    await until_healthy(client)
    await assert_books_match(client, shoppers.history)


@pytest.mark.long
@pytest.mark.timeout(400)
async def test_losing_two_of_three_db_nodes_blocks_purchases_until_one_restarts(
    client: Client,
) -> None:
    """The old primary returns while its successor is down. It lacks the successor's
    acknowledged writes, so it must not become primary again.
    """
    tokens = await client.provision(4)
    price = await client.price()
    first = await primary(client.rung)
    async with Shoppers(client, tokens) as shoppers:
        await shoppers.until_acknowledged(20)
        await client.rung.control("kill", component=first, restart_after_s=-1)
        await until_primary_is_not(client.rung, first)
        await shoppers.until_acknowledged(10)
        second = await primary(client.rung)
        await client.rung.control("kill", component=second, restart_after_s=-1)
        told = await client.buy(tokens[0], price=price)
        assert told.status == 503
        said = await asyncio.to_thread(deployment_status, client.rung.folder)
        assert "1 of 3 database nodes" in said["meaning"][0]
        await client.rung.control("restart", component=first)
        await shoppers.until_acknowledged(10)
        assert await primary(client.rung) not in {first, second}
        await client.rung.control("restart", component=second)
        await shoppers.until_acknowledged(10)
    await until_healthy(client)
    await assert_books_match(client, shoppers.history)


@pytest.mark.long
async def test_paused_primary_does_not_cause_split_brain(client: Client) -> None:
    tokens = await client.provision(4)
    before = await primary(client.rung)
    async with Shoppers(client, tokens) as shoppers:
        await shoppers.until_acknowledged(20)
        await client.rung.control("pause", component=before)
        await until_primary_is_not(client.rung, before)
        await shoppers.until_acknowledged(20)
        await client.rung.control("resume", component=before)
        await shoppers.until_acknowledged(20)
    await until_healthy(client)
    await assert_books_match(client, shoppers.history)


@pytest.mark.long
async def test_killing_a_standby_fails_no_read_and_loses_no_order(
    client: Client,
) -> None:
    tokens = await client.provision(4)
    at = await primary(client.rung)
    standby = next(node for node in NODES if node != at)
    async with Shoppers(client, tokens, reading=True) as shoppers:
        await shoppers.until_acknowledged(10)
        await client.rung.control("kill", component=standby)
        await shoppers.until_acknowledged(30)
    assert shoppers.history.failed_gets == []
    await until_healthy(client)
    await assert_books_match(client, shoppers.history)


async def test_writers_read_their_own_writes_with_replicas(client: Client) -> None:
    writer, other = await client.provision(2)
    for number in range(20):
        body = {"delivery": f"0x{number:02x}"}
        done = await client.ask("PUT", "/api/profile/delivery", body, writer)
        assert done.status == 200, done
        said = {"X-Written": done.headers["X-Written"]}
        seen = await client.ask("GET", "/api/profile", None, writer, said)
        assert seen.body["version"] == done.body["version"]
    seen = await client.ask("GET", "/api/profile", None, other)
    assert seen.status == 200


async def test_reads_are_answered_by_standbys(client: Client) -> None:
    at = await primary(client.rung)
    standbys = [node for node in NODES if node != at]
    count = "SELECT sum(xact_commit) FROM pg_stat_database WHERE datname = 'shop'"
    before = [await ask_node(client.rung, node, count) for node in standbys]

    def all_grew(now: list[Any]) -> bool:
        return all(
            a is not None and a > b + 40 for a, b in zip(now, before, strict=True)
        )

    async with asyncio.timeout(30):
        now = before
        while not all_grew(now):
            for _ in range(20):
                await client.ask("GET", "/api/catalogue")
            now = [await ask_node(client.rung, node, count) for node in standbys]


async def test_read_router_uses_no_node_if_the_primary_address_points_to_a_standby(
    client: Client,
) -> None:
    """A balancer may still route to the node that was primary a moment ago."""
    at = await primary(client.rung)
    places = dsns(client.rung)
    standby = next(place for node, place in places.items() if node != at)
    reads = ReadRouter(Database(standby, 1, "test"), [Database(places[at], 1, "test")])
    try:
        await reads.check_replicas()
        assert reads.has_no_readable_node
    finally:
        await reads.close()


@pytest.mark.long
@pytest.mark.timeout(400)
async def test_purchases_continue_with_one_paused_standby_but_not_two(
    client: Client,
) -> None:
    """To its peers, a paused node looks like a partition: connections stay open but
    silent.
    """
    tokens = await client.provision(4)
    at = await primary(client.rung)
    first, second = (node for node in NODES if node != at)
    price = await client.price()
    async with Shoppers(client, tokens) as shoppers:
        await client.rung.control("pause", component=first)
        await shoppers.until_acknowledged(30)
        await client.rung.control("pause", component=second)
        reference = fresh_reference()
        told = await client.buy(tokens[0], reference, price=price)
        assert told.status == 503
        assert told.reason in {"outcome_unknown", "database_unavailable", "overloaded"}
        await assert_shown_until_it_only_reads(client, at)
        for node in (first, second):
            await client.rung.control("resume", component=node)
        await shoppers.until_acknowledged(20)
    await until_healthy(client)
    answer = await client.buy(tokens[0], reference, price=price)
    assert answer.status in {200, 201}
    await assert_books_match(client, shoppers.history)


async def assert_shown_until_it_only_reads(client: Client, node: str) -> None:
    """Assert that the catalogue stays available, even to recent writers, while a
    primary that lost its majority restarts as a standby.
    """
    ages, only_reads = [], False
    async with asyncio.timeout(60):
        while not only_reads:
            only_reads = await ask_node(client.rung, node, "SELECT pg_is_in_recovery()")
            shown = await client.ask("GET", "/api/catalogue")
            assert shown.status == 200, shown
            ages.append(shown.headers.get("Age"))
        wrote = {"X-Written": str(int(time.time() * 1000))}
        shown = await client.ask("GET", "/api/catalogue", headers=wrote)
        assert shown.status == 200, shown
    print("ages of the catalogue, s:", " ".join(map(str, ages)))


@pytest.mark.long
@pytest.mark.timeout(900)
async def test_twenty_failovers_lose_and_duplicate_no_orders(client: Client) -> None:
    tokens = await client.provision(6)
    dice = random.Random(20)
    outages = []
    async with Shoppers(client, tokens) as shoppers:
        for _ in range(20):
            await shoppers.until_acknowledged(dice.randrange(1, 60))
            at = await primary(client.rung)
            killed_at = time.monotonic()
            await client.rung.control("kill", component=at, process="postgres")
            await shoppers.until_acknowledged(len(tokens) + 1)
            outages.append(shoppers.history.longest_gap_s(killed_at))
            await until_healthy(client)
    await assert_books_match(client, shoppers.history)
    print("write outages, s:", " ".join(f"{outage:.2f}" for outage in sorted(outages)))


@pytest.mark.long
async def test_order_retried_after_an_unknown_commit_outcome_survives_failover(
    client: Client,
) -> None:
    token = (await client.provision())[0]
    price = await client.price()
    at = await primary(client.rung)
    standbys = [node for node in NODES if node != at]
    for node in standbys:
        await client.rung.control("kill", component=node, restart_after_s=-1)
    reference = fresh_reference()
    purchase = asyncio.create_task(client.buy(token, reference, price=price))
    await cancel_waiting_commit(client.rung, at)
    told = await purchase
    # The order is on only one disk, although PostgreSQL reported success to its client.
    assert (told.status, told.reason) == (503, "outcome_unknown")
    retry = asyncio.create_task(client.buy(token, reference, price=price))
    for node in standbys:
        await client.rung.control("restart", component=node)
    answer = await retry
    while answer.status == 503:
        answer = await client.buy(token, reference, price=price)
    assert answer.status in {200, 201}
    await until_healthy(client)
    at = await primary(client.rung)
    await client.rung.control("kill", component=at, process="postgres")
    await until_primary_is_not(client.rung, at)
    await until_healthy(client)
    found = [o for o in await client.all_orders() if o["reference"] == reference]
    assert [order["id"] for order in found] == [answer.body["id"]]


async def cancel_waiting_commit(rung: UpRung, node: str) -> None:
    """Cancel the backend that is waiting for the standbys, as an operator might."""
    dsn = superuser_dsn(rung.layout, dsns(rung)[node])
    connection = await asyncpg.connect(dsn)
    try:
        async with asyncio.timeout(30):
            cancelled = None
            while not cancelled:
                cancelled = await connection.fetchval(
                    "SELECT pg_cancel_backend(pid) FROM pg_stat_activity "
                    "WHERE wait_event = 'SyncRep' AND usename = 'shop'"
                )
                await asyncio.sleep(0.05)
    finally:
        await connection.close()
