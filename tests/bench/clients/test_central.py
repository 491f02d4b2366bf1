"""Tests of the centralized shop's client, including which errors are safe to retry."""

import asyncio
import json
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest
from dnslib import QTYPE, RR, A, DNSRecord

from chandlery.bench.clients.http import JsonResponse, RequestFailed
from chandlery.bench.clients.nodes import NodeClient
from chandlery.bench.errors import BenchError
from chandlery.bench.shop.central import (
    CentralAdapter,
    CentralShopWorkload,
    CustomerLogins,
    EdgeResolver,
    _classify_error_response,
    _read_shop_admin_config,
    read_replica_states,
)


def reply(status: int, reason: str | None = None) -> JsonResponse:
    body = None if reason is None else {"error": {"reason": reason, "message": "m"}}
    return JsonResponse(status, body, {})


@pytest.mark.parametrize(
    ("answer", "outcome", "again"),
    [
        (reply(409, "out_of_stock"), "failed", False),
        (reply(422, "zero_quantity"), "failed", False),
        (reply(401, "not_signed_in"), "failed", False),
        (reply(503, "overloaded"), "failed", True),
        (reply(503, "database_unavailable"), "failed", True),
        (reply(503), "failed", True),
        (reply(503, "outcome_unknown"), "unknown", True),
        (reply(502), "unknown", True),
        (reply(504), "unknown", True),
        (reply(500), "unknown", True),
        (reply(201), "unknown", True),
        (reply(409, "reference_closed"), "failed", False),
    ],
)
def test_http_error_is_classified_by_order_outcome_and_retryability(
    answer: JsonResponse, outcome: str, again: bool
) -> None:
    found = _classify_error_response(answer, is_write=True)
    assert (found.outcome.value, found.retryable) == (outcome, again)
    assert _classify_error_response(answer, is_write=False).outcome.value == "failed"


async def test_audit_rejects_a_catalogue_response_with_an_age_header_as_stale() -> None:
    """While the primary is down, the shop serves stale stock and reports its age."""
    shop = object.__new__(CentralAdapter)
    shop._has_cache, shop._endpoints = False, NodeClient(["http://shop"])
    shelf = {"skus": []}
    for headers, is_old in (({}, False), ({"Age": "7"}, True), ({"age": "7"}, True)):
        http = AsyncMock(**{"request.return_value": JsonResponse(200, shelf, headers)})
        shop._http = http
        if is_old:
            with pytest.raises(BenchError, match="stale stock"):
                await shop._read_fresh_catalogue()
        else:
            assert await shop._read_fresh_catalogue() == shelf


async def test_audit_raises_an_error_if_an_order_commits_while_it_runs() -> None:
    shop = object.__new__(CentralAdapter)
    shop._last_preexisting_order_id, shop._has_cache = 0, False
    shop._endpoints = NodeClient(["http://shop"])
    shop._query_replicas, shop._database_names = AsyncMock(return_value=None), ()
    shop._http = AsyncMock(
        **{"request.return_value": JsonResponse(200, {"skus": []}, {})}
    )
    bodies = [{"escrow": "5"}, {"orders": [], "next_after": None}, {"escrow": "7"}]
    shop._admin_request = AsyncMock(
        side_effect=[JsonResponse(200, body, {}) for body in bodies]
    )
    with pytest.raises(BenchError, match="still commits"):
        await shop.audit()


async def test_an_audit_waits_until_a_former_primary_has_caught_up() -> None:
    """A primary that resumes after a failover serves its old data for a moment."""
    current = {"position": 9, "orders": 2, "digest": 2}
    stale = {"position": 5, "orders": 1, "digest": 1}
    states = [stale, current]

    async def copies():
        former = states.pop(0)
        return {"primary": former, "copies": [former, current]}

    async def as_admin(method, path):
        orders = ["before"] if states else ["before", "after"]
        return JsonResponse(
            200, {"escrow": "0", "orders": orders, "next_after": None}, {}
        )

    shop = object.__new__(CentralAdapter)
    shop._last_preexisting_order_id = shop._initial_escrow_balance = (
        shop._initial_stock
    ) = 0
    shop._query_replicas, shop._database_names = copies, ("db1", "db2")
    shop._admin_request, shop._parse_stored_order = as_admin, str
    shop._read_fresh_catalogue = AsyncMock(return_value={"skus": [{"stock": 0}]})
    shop._customer_by_account = {}
    assert (await shop.audit()).orders == ("before", "after")


def test_write_outcome_is_failed_on_connection_refusal_and_unknown_on_reset() -> None:
    refused = RequestFailed(ConnectionRefusedError("no"), sent=False)
    reset = RequestFailed(ConnectionResetError("gone"), sent=True)
    assert refused.as_attempt_result(is_write=True).outcome.value == "failed"
    assert reset.as_attempt_result(is_write=True).outcome.value == "unknown"
    assert reset.as_attempt_result(is_write=False).outcome.value == "failed"
    assert refused.as_attempt_result(True).retryable
    assert reset.as_attempt_result(True).retryable


@pytest.mark.parametrize(
    "content", [b'{"token": "s3cret\xe9"}', b'{"token": "s3cret"', b'["s3cret"]', b"{}"]
)
def test_corrupt_admin_file_error_names_the_file_without_secrets(
    tmp_path: Path, content: bytes
) -> None:
    (tmp_path / "admin.json").write_bytes(content)
    with pytest.raises(BenchError, match=r"admin\.json") as told:
        _read_shop_admin_config(tmp_path)
    assert "s3cret" not in str(told.value)


def test_malformed_error_response_gives_a_short_reason() -> None:
    deep = json.loads("[" * 900 + "]" * 900)
    assert JsonResponse(503, {"error": {"reason": deep}}, {}).error_reason == "http_503"
    assert (
        len(JsonResponse(503, {"error": {"reason": "x" * 10**6}}, {}).error_reason)
        < 300
    )


@pytest.mark.parametrize("name", ["X-Written", "x-written"])
async def test_only_the_session_that_wrote_sends_back_the_time_of_its_write(name):
    sent = []

    async def send(method, path, body=None, headers=None, expected_key=b""):
        sent.append(headers.get("X-Written"))
        return JsonResponse(200, {}, {name: "1234"} if body else {})

    def user(number):
        session = SimpleNamespace(number=number, customer=0)
        operation = SimpleNamespace(session=session, step_index=0, order_id="1")
        return SimpleNamespace(operation=operation, send=send)

    shop = CentralShopWorkload(SimpleNamespace(auth_headers=lambda customer: {}))
    await shop.change_address(user(1))
    for read in (shop.track, shop.read_profile, shop.browse):
        await read(user(1))
    await shop.browse(user(2))
    assert sent == [None, "1234", "1234", "1234", None]


# The client queries each database replica and waits for it to catch up.

NAMES = ["db1", "db2", "db3"]


def copy(position: int, orders: int = 5, digest: str = "7") -> dict[str, Any]:
    return {"position": str(position), "orders": orders, "digest": digest}


class Shop:
    """A fake shop that returns the next scripted response for /admin/copies."""

    def __init__(self, *rounds: list[dict[str, Any] | None]) -> None:
        self.rounds = list(rounds)

    async def __call__(self) -> Any:
        found = self.rounds.pop(0) if len(self.rounds) > 1 else self.rounds[0]
        return {"primary": copy(100), "copies": found}


async def told(shop: Shop, catch_up_s: float = 5.0) -> dict[str, tuple[int, str]]:
    found = await read_replica_states(shop, NAMES, catch_up_s)
    return {one.component: (one.order_count, one.digest) for one in found}


async def test_audit_waits_for_lagging_replicas_to_replay_the_wal() -> None:
    behind = [copy(100), copy(90, 4, "6"), None]
    shop = Shop(behind, [copy(120), copy(110), copy(100)])
    assert await told(shop) == dict.fromkeys(NAMES, (5, "7"))


async def test_audit_returns_the_diverging_order_count_of_a_caught_up_replica() -> None:
    shop = Shop([copy(100), copy(100), copy(100, 4, "6")])
    assert (await told(shop, 0.0))["db3"] == (4, "6")


async def test_stale_and_unreachable_replicas_are_named_with_the_reason() -> None:
    shop = Shop([copy(100), copy(90, 4, "6"), None, None])
    found = await read_replica_states(shop, NAMES, 0.0)
    assert [one.component for one in found] == [*NAMES, "replica 4"]
    assert [one.order_count for one in found] == [5, -1, -1, -1]
    assert "behind" in found[1].replication_position
    assert "does not answer" in found[2].replication_position


async def test_audit_keeps_waiting_for_a_replica_that_is_still_rejoining() -> None:
    shop = Shop(*[[copy(100), None]] * 4, [copy(100), copy(100)])
    found = await read_replica_states(shop, NAMES, 1.0, AsyncMock(return_value=True))
    assert [one.order_count for one in found] == [5, 5]


async def test_replicas_are_not_called_stale_when_the_primary_wal_position_drops() -> (
    None
):
    bodies = [
        {"primary": copy(at), "copies": [copy(at), copy(100)]} for at in (900, 100)
    ]
    found = await read_replica_states(AsyncMock(side_effect=bodies), NAMES)
    assert [one.order_count for one in found] == [5, 5]


async def test_single_database_shop_reports_no_replicas() -> None:
    assert await read_replica_states(Shop([]), NAMES) == ()

    async def unknown() -> None:
        return None

    assert await read_replica_states(unknown, NAMES) == ()


# Edges are resolved from the customer's region and cached for the TTL.

NETWORKS = {"127.1.0.0/16": "eu", "127.2.0.0/16": "us"}
EDGES = {"127.1": "127.0.1.1", "127.2": "127.0.1.2"}


class NameServer(asyncio.DatagramProtocol):
    """A fake name server that answers by source network and counts queries."""

    def __init__(self, ttl_s: int) -> None:
        self.ttl_s = ttl_s
        self.asked: Counter[str] = Counter()
        self.edges = dict(EDGES)
        self.is_silent = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.DatagramTransport", transport)

    def datagram_received(self, data: bytes, addr: Any) -> None:
        network = addr[0].rsplit(".", 2)[0]
        self.asked[network] += 1
        if self.is_silent:
            return
        request = DNSRecord.parse(data)
        reply = request.reply()
        address = A(self.edges[network])
        reply.add_answer(RR("shop.test", QTYPE.A, rdata=address, ttl=self.ttl_s))
        self.transport.sendto(reply.pack(), addr)


async def serve(ttl_s: int) -> tuple[NameServer, EdgeResolver]:
    loop = asyncio.get_running_loop()
    server = NameServer(ttl_s)
    transport, _ = await loop.create_datagram_endpoint(
        lambda: server, local_addr=("127.0.0.1", 0)
    )
    port = transport.get_extra_info("sockname")[1]
    dns = {
        "name": "shop.test",
        "name_servers": [f"127.0.0.1:{port}"],
        "networks": NETWORKS,
    }
    return server, EdgeResolver(dns, 8080)


async def test_customer_resolves_dns_from_its_own_region() -> None:
    server, names = await serve(ttl_s=60)
    assert await names.base_url(0) == "http://127.0.1.1:8080"
    assert await names.base_url(1) == "http://127.0.1.2:8080"
    assert await names.base_url(2) == "http://127.0.1.1:8080"
    assert server.asked == {"127.1": 1, "127.2": 1}, "kept as long as the TTL says"
    server.transport.close()


async def test_expired_dns_answer_is_queried_again() -> None:
    server, names = await serve(ttl_s=0)
    assert await names.base_url(0) == "http://127.0.1.1:8080"
    server.edges["127.1"] = "127.0.1.2"
    assert await names.base_url(0) == "http://127.0.1.2:8080"
    server.transport.close()


async def test_concurrent_customers_in_a_region_share_one_dns_query() -> None:
    server, names = await serve(ttl_s=60)
    urls = await asyncio.gather(*(names.base_url(2 * n) for n in range(50)))
    assert set(urls) == {"http://127.0.1.1:8080"}
    assert server.asked == {"127.1": 1}
    server.transport.close()


async def test_invalid_dns_response_resolves_to_no_address() -> None:
    server, names = await serve(ttl_s=60)
    server.datagram_received = lambda data, addr: server.transport.sendto(b"?", addr)  # type: ignore[method-assign]
    assert await names.base_url(0) is None
    server.transport.close()


async def test_a_silent_name_server_delays_only_the_first_lookup() -> None:
    servers = [(await serve(ttl_s=0))[0] for _ in range(2)]
    servers[0].is_silent = True
    ports = [server.transport.get_extra_info("sockname")[1] for server in servers]
    addresses = [f"127.0.0.1:{port}" for port in ports]
    names = EdgeResolver(
        {"name": "shop.test", "name_servers": addresses, "networks": NETWORKS}, 80
    )
    assert [await names.resolve_for_region(0) for _ in range(3)] == ["127.0.1.1"] * 3
    assert [server.asked.total() for server in servers] == [1, 3]
    for server in servers:
        server.transport.close()


async def test_last_dns_answer_is_reused_when_name_servers_stop_responding(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server, names = await serve(ttl_s=0)
    assert await names.base_url(0) == "http://127.0.1.1:8080"
    server.is_silent = True
    monkeypatch.setattr("chandlery.bench.shop.central.QUERY_TIMEOUT_S", 0.05)
    assert await names.base_url(0) == "http://127.0.1.1:8080"
    assert await names.base_url(1) is None, "never resolved"
    server.transport.close()


# Clients stay signed in however long the run lasts.


class Accounts:
    """A fake for the shop's account provisioning endpoint."""

    def __init__(self) -> None:
        self.asked: list[dict[str, Any]] = []
        self.is_dead = False
        self._question = asyncio.Event()

    async def is_asked(self) -> None:
        """Wait for the next request."""
        self._question.clear()
        async with asyncio.timeout(10):
            await self._question.wait()

    async def __call__(self, body: dict[str, Any]) -> dict[str, Any]:
        self._question.set()
        await asyncio.sleep(0)  # Let concurrent requests run.
        if self.is_dead:
            raise BenchError("nobody answers")
        self.asked.append(body)
        turn, names = len(self.asked), range(body["count"])
        return {
            "accounts": [
                {"account": f"{body['prefix']}{n}", "token": f"{turn}/{n}"}
                for n in names
            ]
        }


async def test_concurrent_login_renewals_in_one_account_batch_share_one_request() -> (
    None
):
    shop = Accounts()
    shoppers = CustomerLogins(shop)
    await shoppers.create(1500, lambda text: None)
    first, last = shoppers.auth_headers(3), shoppers.auth_headers(1200)
    accounts = dict(shoppers.customer_by_account)
    assert sorted(accounts.values()) == list(range(1500))
    refused = [shoppers.auth_headers(n) for n in range(50)]
    renewals = [shoppers.renew(n, headers) for n, headers in enumerate(refused)]
    await asyncio.gather(*renewals)
    assert len(shop.asked) == 3, "two pages of accounts, and one signed in again"
    assert shop.asked[2]["prefix"] == shop.asked[0]["prefix"]
    assert "delivery" not in shop.asked[2], "their addresses stay as they changed them"
    assert shoppers.auth_headers(3) != first
    assert shoppers.auth_headers(1200) == last
    assert shoppers.customer_by_account == accounts
    await shoppers.close()


async def test_login_sessions_are_renewed_before_they_expire(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("chandlery.bench.shop.central.LOGIN_RENEWAL_INTERVAL_S", 0.01)
    monkeypatch.setattr(
        "chandlery.bench.shop.central.LOGIN_RENEWAL_RETRY_INTERVAL_S", 0.01
    )
    shop = Accounts()
    shoppers = CustomerLogins(shop)
    await shoppers.create(2, lambda text: None)
    before = shoppers.auth_headers(1)
    shop.is_dead = True
    await shop.is_asked()
    assert shoppers.auth_headers(1) == before
    shop.is_dead = False
    await shop.is_asked()
    await shop.is_asked()  # The second request implies the first response.
    assert shoppers.auth_headers(1) != before
    await shoppers.close()
