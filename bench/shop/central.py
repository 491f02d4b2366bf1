"""The shop's workload on the centralized backend, which uses its API like a browser.

One request places and pays for an order. The order's reference is also its idempotency
key, so a retry returns the first order. The durability of an acknowledged order is
stated in the topology's descriptor. Accounts are created before the load and stay
signed in, so no measured latency includes password hashing. A session sends back the
`X-Written` header of its last write, as the storefront does in a browser tab, and so
reads its own writes from any web server.

In topologies with edge servers, customers belong to regions and find the nearest edge
server through DNS. Customers fail over between edge servers or load balancers by the
rule in `failover`, and retry by the rule in `retries`.

A remote shop may already hold orders. Every trial therefore creates new accounts, and
the final check of the stored orders ignores older orders.
"""

import asyncio
import ipaddress
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from cachetools import FIFOCache

from chandlery.bench.clients.failover import RECONNECT_TIMEOUT_S
from chandlery.bench.clients.http import JsonResponse, RequestFailed
from chandlery.bench.clients.interface import (
    AttemptResult,
    CustomerShard,
    ProgressCallback,
    RequestError,
    SetupResult,
)
from chandlery.bench.clients.nodes import NODE_STALL_TIMEOUT_S, CatchUpDeadline
from chandlery.bench.clients.racing import first_success
from chandlery.bench.clients.service import ServiceClient
from chandlery.bench.errors import BenchError
from chandlery.bench.harness.definition import read, write
from chandlery.bench.harness.service import (
    ServiceUser,
    ServiceWorkload,
    ServiceWorkloadAdapter,
)
from chandlery.bench.results.descriptor import TargetDescriptor
from chandlery.bench.results.samples import (
    AuditSnapshot,
    ReplicaState,
    RequestOutcome,
    StoredAddress,
    StoredOrder,
)
from chandlery.bench.shop.data import (
    CandleDesign,
    add_addresses_to_audit,
    check_same_catalogue,
    make_setup_result,
)
from chandlery.bench.workload.schedule import Session
from chandlery.bench.workload.shop import (
    address_written_by_step,
    fake_encrypted_address,
)
from chandlery.common.dns import QUERY_TIMEOUT_S, resolve_ipv4_addresses
from chandlery.common.documents import UnreadableInputError, read_json
from chandlery.common.ethereum.keccak import keccak256
from chandlery.common.processes.placement import SHOP_ACCESS_KEY_HEADER

ACCOUNTS_PER_REQUEST = (
    1_000  # Number of accounts to create or sign in with one request.
)
LOGIN_RENEWAL_INTERVAL_S = 6 * 3600.0
LOGIN_RENEWAL_RETRY_INTERVAL_S = 60.0

AccountProvisioner = Callable[[dict[str, Any]], Awaitable[Any]]
DATABASE_CATCH_UP_TIMEOUT_S = NODE_STALL_TIMEOUT_S
ADMIN_REQUEST_TIMEOUT_S = 30.0
"""Seconds before an admin request moves on to another web server, if one is left."""
CATCH_UP_POLL_INTERVAL_S = 0.5
AUDIT_PAGE_SIZE = 5_000
# Seconds to wait for a cached catalogue to expire; the shop caches it for at most 2 s.
CATALOGUE_EXPIRY_WAIT_S = 2.5
SIGNED_OUT_REASON = "not_signed_in"
OVERLOADED_REASON = "overloaded"
# Error reasons that guarantee that the refused request had no effect, so it may be
# resent. They say nothing about earlier attempts at the same operation.
SAFE_TO_RESEND_ERRORS = {OVERLOADED_REASON, "database_unavailable", "too_many_attempts"}
# Statuses with which a proxy reports that its backend did not answer properly. The
# request may still have had an effect.
GATEWAY_ERROR_STATUSES = {502, 504}
LAST_WRITE_TIME_HEADER = "X-Written"
SESSIONS_WITH_WRITES_MAX = 50_000
"""Maximum number of sessions whose last write is remembered. The oldest is dropped."""


class StaleCatalogue(BenchError):
    """The shop served an old catalogue, because it reaches no primary database."""


class CustomerLogins:
    """The signed-in customers, by number, with their authorization headers.

    Login sessions last 12 hours, but a scenario may last a day, so they are renewed in
    the background every 6 hours. A customer who is signed out earlier signs in again.
    """

    def __init__(
        self,
        provision_accounts: AccountProvisioner,
        has_address: Callable[[str], Awaitable[bool]] | None = None,
    ) -> None:
        """`has_address` says whether an account has a delivery address."""
        self._provision_accounts = provision_accounts
        self._has_address = has_address
        self._account_name_prefix = f"shopper-{secrets.token_hex(4)}-"
        self._auth_headers: list[Mapping[str, str]] = []
        self._renewal_lock = asyncio.Lock()
        self._renewal_task: asyncio.Task[None] | None = None
        self.customer_by_account: dict[str, int] = {}
        """Maps the shop's account id to the benchmark's customer number."""

    async def create(self, customers: int, progress: ProgressCallback) -> None:
        """Make accounts with a delivery address, and keep them signed in."""
        for first in range(0, customers, ACCOUNTS_PER_REQUEST):
            count = min(ACCOUNTS_PER_REQUEST, customers - first)
            address = "0x" + fake_encrypted_address(first, 0).hex()
            await self._sign_in(first, count, delivery=address)
            progress(f"provisioned {len(self._auth_headers)} of {customers} accounts")
        self._renewal_task = asyncio.create_task(self._renew_periodically())

    def auth_headers(self, customer: int) -> Mapping[str, str]:
        """Return the authorization headers for this customer's requests."""
        return self._auth_headers[customer]

    async def renew(self, customer: int, refused: Mapping[str, str]) -> None:
        """Sign a customer in again. `refused` holds the authorization headers that the
        shop rejected.

        Accounts are signed in by batch, so the rest of the customer's batch is signed
        in again too. Raises BenchError if the shop refuses.
        """
        async with self._renewal_lock:
            # Skip the sign-in if another task has already replaced the rejected
            # authorization headers.
            if self._auth_headers[customer] is refused:
                await self._renew_login_batch(
                    customer - customer % ACCOUNTS_PER_REQUEST
                )

    async def close(self) -> None:
        """Stop renewing the login sessions."""
        if self._renewal_task is not None:
            self._renewal_task.cancel()
            with suppress(asyncio.CancelledError):
                await self._renewal_task

    async def _renew_periodically(self) -> None:
        wait_s = LOGIN_RENEWAL_INTERVAL_S
        while True:
            await asyncio.sleep(wait_s)
            wait_s = LOGIN_RENEWAL_INTERVAL_S
            try:
                async with self._renewal_lock:
                    for first in range(
                        0, len(self._auth_headers), ACCOUNTS_PER_REQUEST
                    ):
                        await self._renew_login_batch(first)
            except BenchError:
                # Retry soon, because a component of the shop may be down only briefly.
                wait_s = LOGIN_RENEWAL_RETRY_INTERVAL_S

    async def _renew_login_batch(self, first: int) -> None:
        await self._sign_in(
            first, min(ACCOUNTS_PER_REQUEST, len(self._auth_headers) - first)
        )

    async def _sign_in(self, first: int, count: int, **fields: str) -> None:
        """Sign in `count` customers, starting with customer number `first`. Accounts
        that do not exist yet are created. If the shop has lost the accounts, the
        customers also enter their addresses again.
        """
        body = {
            "prefix": f"{self._account_name_prefix}{first}-",
            "count": count,
            **fields,
        }
        accounts = (await self._provision_accounts(body))["accounts"]
        if (
            not fields
            and self._has_address is not None
            and not await self._has_address(accounts[0]["account"])
        ):
            address = "0x" + fake_encrypted_address(first, 0).hex()
            return await self._sign_in(first, count, delivery=address)
        self.customer_by_account.update(
            {account["account"]: first + n for n, account in enumerate(accounts)}
        )
        self._auth_headers[first : first + count] = [
            {"Authorization": f"Bearer {account['token']}"} for account in accounts
        ]


@dataclass(slots=True)
class _CachedAddress:
    address: str
    expires_at_s: float


class EdgeResolver:
    """A DNS resolver that finds each region's nearest edge server, as a browser would.

    Each customer queries from an address in the network of the customer's region. Every
    edge server listens on `port`. Records are cached only for their TTL, because the
    time until customers stop using a failed edge server is part of the measurement. If
    no name server responds, the last record is used, as in browsers.
    """

    def __init__(self, dns: dict[str, Any], port: int) -> None:
        self._domain = str(dns["name"])
        self._name_servers = [
            _split_host_port(server) for server in dns["name_servers"]
        ]
        networks = sorted(dns["networks"])
        # Each region queries from the first host address of its network.
        self._region_source_ips = [
            str(ipaddress.ip_network(net)[1]) for net in networks
        ]
        self._cached_address_by_region: list[_CachedAddress | None] = [None] * len(
            networks
        )
        self._lookup_lock_by_region = [asyncio.Lock() for _ in networks]
        self._port = port

    async def base_url(self, customer: int) -> str | None:
        """Return the URL of a customer's edge server, or None if DNS never answered."""
        address = await self.resolve_for_region(customer % len(self._region_source_ips))
        return None if address is None else f"http://{address}:{self._port}"

    async def resolve_for_region(self, region: int) -> str | None:
        """Return the address to which the shop's name resolves in a region."""
        cached = self._cached_address_by_region[region]
        if cached is None or time.monotonic() >= cached.expires_at_s:
            async with self._lookup_lock_by_region[region]:
                cached = self._cached_address_by_region[region]
                if cached is None or time.monotonic() >= cached.expires_at_s:
                    cached = await self._query_name_servers(region) or cached
                    self._cached_address_by_region[region] = cached
        return None if cached is None else cached.address

    async def _query_name_servers(self, region: int) -> _CachedAddress | None:
        source = self._region_source_ips[region]
        for server in list(self._name_servers):
            if answers := await resolve_ipv4_addresses(
                self._domain, [server], source, QUERY_TIMEOUT_S
            ):
                return _CachedAddress(
                    answers[0].address, time.monotonic() + answers[0].ttl_s
                )
            # Ask this server last from now on, or it would delay every lookup.
            self._name_servers.remove(server)
            self._name_servers.append(server)
        return None


def _split_host_port(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    return host, int(port)


ReplicaStatusFetcher = Callable[[], Awaitable[Any]]


async def read_replica_states(
    ask: ReplicaStatusFetcher,
    names: Sequence[str],
    catch_up_s: float = DATABASE_CATCH_UP_TIMEOUT_S,
    is_rejoining: Callable[[str], Awaitable[bool]] | None = None,
) -> tuple[ReplicaState, ...]:
    """Return the state of every database replica. For a replica that is stale or
    unreachable, the entry holds the reason instead.

    `ask` returns the body of /admin/copies, or None if the shop has no replicas.
    Replicas can lag, especially after a restart. This function waits for them to reach
    the primary's WAL position, until they make no progress for `catch_up_s` seconds.
    A replica that is being rewound or cloned reports no position, so it counts as
    making progress while `is_rejoining(name)` is true.
    """
    deadline = CatchUpDeadline(catch_up_s)
    required_position: int | None = None
    while (body := await ask()) is not None and body["copies"]:
        if body["primary"] is not None:
            # A former primary may have reported WAL that no other node will ever have.
            position = int(body["primary"]["position"])
            required_position = (
                position
                if required_position is None
                else min(required_position, position)
            )
        states = []
        for number, replica in enumerate(body["copies"]):
            name = names[number] if number < len(names) else f"replica {number + 1}"
            states.append(_replica_state(name, replica, required_position))
            if replica is not None and states[-1].order_count < 0:
                deadline.record_replica_position(number, int(replica["position"]))
            elif replica is None and is_rejoining and await is_rejoining(name):
                deadline.extend()
        all_agree = len({(state.order_count, state.digest) for state in states}) == 1
        if (all_agree and states[0].order_count >= 0) or deadline.has_expired:
            return tuple(states)
        await asyncio.sleep(CATCH_UP_POLL_INTERVAL_S)
    return ()


def _replica_state(
    name: str, replica: dict[str, Any] | None, required_position: int | None
) -> ReplicaState:
    """Return a replica's order count and digest, for comparison with other replicas.
    The log position is left out, because PostgreSQL's internal writes advance it too.
    """
    if replica is None:
        problem = "does not answer"
    elif required_position is None:
        problem = "has no primary to be compared with"
    elif int(replica["position"]) < required_position:
        problem = (
            f"is behind, at WAL position {replica['position']} of {required_position}"
        )
    else:
        return ReplicaState(
            name, replica["orders"], "the end of the log", str(replica["digest"])
        )
    return ReplicaState(name, -1, problem, "")


class CentralShopWorkload(ServiceWorkload):
    """The shop's operations, as requests to its HTTP API."""

    def __init__(self, logins: CustomerLogins) -> None:
        self.logins = logins
        self.candle_designs: list[CandleDesign] = []
        self._last_write_time_by_session = FIFOCache[int, str](SESSIONS_WITH_WRITES_MAX)

    @read
    async def browse(self, user: ServiceUser) -> None:
        """Read the whole catalogue, without decoding it."""
        reply = await user.send(
            "GET",
            "/api/catalogue",
            headers=self._last_write_headers(user),
            expected_key=b'"skus"',
        )
        _body_of_successful_attempt(reply, is_write=False)

    @read
    async def load_page(self, user: ServiceUser) -> None:
        """Load the storefront's HTML."""
        reply = await user.send("GET", "/")
        if reply.status != 200:
            _body_of_successful_attempt(reply, is_write=False)

    @write
    async def place_order(self, user: ServiceUser) -> AttemptResult:
        """Order and pay with one request."""
        step = user.operation.step
        design = self.candle_designs[step.catalogue_index]
        purchase = {
            "reference": user.key,
            "design": {
                "shape": design.shape,
                "size": design.size,
                "scent": design.scent,
            },
            "quantity": step.quantity,
            "maximum_price": str(design.price),
            "payment": str(design.price * step.quantity),
        }
        order = await self._fetch_json_as_customer(
            user, "POST", "/api/orders", purchase
        )
        return AttemptResult(
            RequestOutcome.OK,
            order_id=str(order["id"]),
            order_amount=int(order["total"]),
        )

    @read
    async def track(self, user: ServiceUser) -> AttemptResult:
        """Read the order that the session has placed, and record its total."""
        order = await self._fetch_json_as_customer(
            user, "GET", f"/api/orders/{user.operation.order_id}"
        )
        total = int(order["total"]) if "total" in order else None
        return AttemptResult(RequestOutcome.OK, order_amount=total)

    @read
    async def read_profile(self, user: ServiceUser) -> None:
        """Read the customer's delivery address."""
        await self._fetch_json_as_customer(user, "GET", "/api/profile")

    @write(audit=False)
    async def change_address(self, user: ServiceUser) -> None:
        """Store a new delivery address. It is audited by value, not by key."""
        operation = user.operation
        delivery = address_written_by_step(
            operation.session.number, operation.step_index
        )
        body = {"delivery": "0x" + delivery.hex()}
        await self._fetch_json_as_customer(user, "PUT", "/api/profile/delivery", body)

    async def _fetch_json_as_customer(
        self, user: ServiceUser, method: str, path: str, body: object = None
    ) -> Any:
        reply = await self._send_as_customer(user, method, path, body)
        return _body_of_successful_attempt(reply, is_write=body is not None)

    async def _send_as_customer(
        self, user: ServiceUser, method: str, path: str, body: object
    ) -> JsonResponse:
        """Send a customer's request, and sign in again if the shop asks for that."""
        customer = user.operation.session.customer
        auth_headers = self.logins.auth_headers(customer)
        reply = await self._send_in_session(user, method, path, body)
        if reply.status != 401 or reply.error_reason != SIGNED_OUT_REASON:
            return reply
        try:
            await self.logins.renew(customer, auth_headers)
        except BenchError:
            return reply
        return await self._send_in_session(user, method, path, body)

    async def _send_in_session(
        self, user: ServiceUser, method: str, path: str, body: object
    ) -> JsonResponse:
        """Send a request with the session's headers, and note the time of a write."""
        session = user.operation.session
        headers = {
            **self.logins.auth_headers(session.customer),
            **self._last_write_headers(user),
        }
        reply = await user.send(method, path, body, headers)
        if written := reply.header(LAST_WRITE_TIME_HEADER):
            self._last_write_time_by_session[session.number] = written
        return reply

    def _last_write_headers(self, user: ServiceUser) -> dict[str, str]:
        written = self._last_write_time_by_session.get(user.operation.session.number)
        return {LAST_WRITE_TIME_HEADER: written} if written else {}


def _body_of_successful_attempt(reply: JsonResponse, is_write: bool) -> Any:
    """Return the body of a successful response, or raise RequestError."""
    if reply.status < 300 and reply.body is not None:
        return reply.body
    result = _classify_error_response(reply, is_write)
    raise RequestError(replace(result, retry_after_s=reply.retry_after_s))


class CentralAdapter(ServiceWorkloadAdapter):
    """Runs the shop on one centralized deployment. It adds logins and DNS, and audits
    money, stock and replicas.
    """

    workload: CentralShopWorkload

    def __init__(
        self,
        descriptor: TargetDescriptor,
        folder: Path,
        client: str,
        asks_first: bool = False,
    ) -> None:
        self._admin_config = _read_shop_admin_config(folder)
        self._logins = CustomerLogins(self._provision_accounts, self._has_address)
        service = ServiceClient(
            descriptor, client, self._admin_config["headers"], asks_first
        )
        super().__init__(CentralShopWorkload(self._logins), service)
        self._http = service.http_client
        self._endpoints = service.endpoints
        self._has_cache = descriptor.count_running("cache") > 0
        self._resolver = _make_resolver(self._admin_config, descriptor)
        self._database_names = [
            component.name
            for component in descriptor.components
            if component.role == "database"
        ]
        self._initial_stock = 0
        self._last_preexisting_order_id = 0
        self._last_preexisting_reference = ""
        self._preexisting_item_count = 0
        self._initial_escrow_balance = 0

    async def open(self) -> None:
        """Connect, and record the shop's existing orders and escrow balance, so that
        `audit` can exclude them.
        """
        await super().open()
        async for page in self._fetch_pages_of_orders(0):
            self._last_preexisting_order_id = int(page[-1]["id"])
            self._last_preexisting_reference = page[-1]["reference"]
            self._preexisting_item_count += sum(order["quantity"] for order in page)
        ledger = _response_body_or_raise(
            await self._admin_request("GET", "/admin/ledger")
        )
        self._initial_escrow_balance = int(ledger["escrow"])

    async def close(self) -> None:
        """Close connections."""
        await self._logins.close()
        await super().close()

    async def setup(
        self, users: int, progress: ProgressCallback, earlier: SetupResult | None = None
    ) -> SetupResult:
        """Read the catalogue."""
        return make_setup_result(await self.catalogue())

    async def adopt_setup_result(
        self, setup: SetupResult, shard: CustomerShard
    ) -> None:
        """Read the catalogue in another load generator."""
        self.shard = shard
        check_same_catalogue(await self.catalogue(), setup)

    async def catalogue(self) -> Sequence[CandleDesign]:
        """Return the designs on sale, and record the initial stock for `audit`."""
        body = await self._wait_for_fresh_catalogue()
        self.workload.candle_designs = sorted(
            (
                CandleDesign(**sku["design"], price=int(sku["price"]))
                for sku in body["skus"]
                if int(sku["price"]) > 0
            ),
            key=lambda design: (design.shape, design.size, design.scent),
        )
        self._initial_stock, _ = _total_and_min_stock(body)
        return self.workload.candle_designs

    async def provision(
        self, plan: Sequence[Session], customers: int, progress: ProgressCallback
    ) -> dict[str, float]:
        """Create accounts with a delivery address, and sign them in."""
        await self._logins.create(customers, progress)
        self._customer_by_account = self._logins.customer_by_account
        return {"accounts": float(customers)}

    async def _provision_accounts(self, body: dict[str, Any]) -> Any:
        return _response_body_or_raise(
            await self._admin_request("POST", "/admin/provision", body)
        )

    async def _has_address(self, account: str) -> bool:
        path = f"/admin/addresses?after={int(account) - 1}"
        page = _response_body_or_raise(await self._admin_request("GET", path))
        return account in page["addresses"]

    async def preferred_endpoint(self, customer: int) -> int:
        """Return the index of the entrance that a customer prefers."""
        urls = self._endpoints.urls
        components = self._endpoints.components
        default_index = self.client.preferred_endpoint(customer)
        if self._resolver is None:
            return default_index
        hosts: dict[str, str] = self._admin_config["dns"].get("balancers") or {}
        if len(hosts) > 1:
            address = await self._resolver.resolve_for_region(
                list(hosts).index(components[default_index])
            )
            addresses = [hosts[name] for name in components]
            return addresses.index(address) if address in addresses else default_index
        url = (
            None
            if self.client.prefers_first_endpoint
            else await self._resolver.base_url(customer)
        )
        return urls.index(url) if url in urls else default_index

    async def audit(self) -> AuditSnapshot:
        """Read all new orders, the escrow balance, the stock and the addresses.

        An overloaded shop may still be committing orders whose clients have timed out.
        If the escrow balance changes during the reads, BenchError is raised so that the
        caller retries.
        """
        # Wait for the replicas to agree before reading anything else. A primary that
        # resumes after a failover serves its old data until it steps down, and the
        # orders that it lacks would count as lost.
        replica_states = await read_replica_states(
            self._query_replicas,
            self._database_names,
            is_rejoining=self._is_database_rejoining,
        )
        escrow = await self._escrow_balance()
        orders = await self._read_orders()
        stock, min_stock = _total_and_min_stock(await self._read_fresh_catalogue())
        if await self._escrow_balance() != escrow:
            raise BenchError("the shop still commits orders after the load has ended")
        snapshot = AuditSnapshot(
            orders,
            total_funds_held=escrow - self._initial_escrow_balance,
            sold_item_count=self._initial_stock - stock,
            lowest_stock_level=min_stock,
            replica_states=replica_states,
        )
        return await add_addresses_to_audit(snapshot, self._read_addresses())

    async def read_stored_orders(self) -> tuple[StoredOrder, ...]:
        """Read all orders through the first web server that reaches the primary.
        Unlike `audit`, this does not compare the replicas, and so waits for no server
        that is down. It also works while customers keep ordering.
        """
        urls = self._admin_config["urls"]

        async def reach_primary(url: str) -> str:
            first_order = f"{url}/admin/orders?after=0&limit=1"
            _response_body_or_raise(
                await self._http.request("GET", first_order, None, self._admin_headers)
            )
            return url

        url = await first_success(map(reach_primary, urls))
        urls.remove(url)
        urls.insert(0, url)
        pages = self._fetch_pages_of_orders(0)
        return tuple(
            [self._parse_stored_order(o) async for page in pages for o in page]
        )

    async def _read_orders(self) -> tuple[StoredOrder, ...]:
        if last_id := self._last_preexisting_order_id:
            path = f"/admin/orders?after={last_id - 1}&limit=1"
            page = _response_body_or_raise(await self._admin_request("GET", path))
            references = [order["reference"] for order in page["orders"]]
            if references != [self._last_preexisting_reference]:
                # The shop has lost its database, and numbers its orders from 1 again.
                self._last_preexisting_order_id = self._initial_escrow_balance = 0
                self._initial_stock += self._preexisting_item_count
        pages = self._fetch_pages_of_orders(self._last_preexisting_order_id)
        return tuple(
            [self._parse_stored_order(order) async for page in pages for order in page]
        )

    async def _read_addresses(self) -> tuple[StoredAddress, ...]:
        """Read the delivery addresses of this load's customers from the primary."""
        customers = self._customer_by_account
        if not customers:
            return ()
        addresses = []
        cursor: int | None = min(map(int, customers)) - 1
        while cursor is not None:
            path = f"/admin/addresses?after={cursor}"
            page = _response_body_or_raise(await self._admin_request("GET", path))
            for account, delivery in page["addresses"].items():
                if account in customers:
                    digest = keccak256(bytes.fromhex(delivery.removeprefix("0x")))
                    addresses.append(StoredAddress(customers[account], digest.hex()))
            cursor = page["next_after"]
        return tuple(addresses)

    async def _escrow_balance(self) -> int:
        return int(
            _response_body_or_raise(await self._admin_request("GET", "/admin/ledger"))[
                "escrow"
            ]
        )

    async def _query_replicas(self) -> Any:
        reply = await self._admin_request("GET", "/admin/copies")
        return None if reply.status == 404 else _response_body_or_raise(reply)

    async def _is_database_rejoining(self, database: str) -> bool:
        """Return whether a node's Patroni responds while its PostgreSQL is not up."""
        if (patroni_url := self._admin_config["agents"].get(database)) is None:
            return False
        try:
            async with asyncio.timeout(RECONNECT_TIMEOUT_S):
                return (
                    await self.client.health_check_http_client.request(
                        "GET", f"{patroni_url}/health"
                    )
                ).status == 503
        except RequestFailed, TimeoutError:
            return False

    async def _wait_for_fresh_catalogue(self) -> Any:
        """Return the current catalogue. After a switchover, this waits until the web
        server has found the new primary.
        """
        deadline = CatchUpDeadline(DATABASE_CATCH_UP_TIMEOUT_S)
        while not deadline.has_expired:
            with suppress(StaleCatalogue):
                return await self._read_fresh_catalogue()
            await asyncio.sleep(CATCH_UP_POLL_INTERVAL_S)
        return await self._read_fresh_catalogue()

    async def _read_fresh_catalogue(self) -> Any:
        """Return the current catalogue, never a stale copy from a standby or a cache.

        This waits for cached copies to expire, and then requests read-your-writes
        consistency. Raises BenchError if no primary database responds.
        """
        if self._has_cache:
            await asyncio.sleep(CATALOGUE_EXPIRY_WAIT_S)
        headers = {LAST_WRITE_TIME_HEADER: str(int(time.time() * 1000))}
        urls = [f"{url}/api/catalogue" for url in self._endpoints.urls]
        reply = await self._endpoints.send_with_failover(
            0, 1, lambda index: self._http.request("GET", urls[index], headers=headers)
        )
        # An edge stops waiting sooner than a web server that has no primary.
        if reply.header("Age") is not None or reply.status == 504:
            raise StaleCatalogue(
                "the shop reports a stale stock: no primary answers yet"
            )
        return _response_body_or_raise(reply)

    async def _fetch_pages_of_orders(
        self, order_id: int
    ) -> AsyncIterator[list[dict[str, Any]]]:
        """Yield non-empty pages of orders with ids above `order_id`, oldest first."""
        cursor: int | None = order_id
        while cursor is not None:
            path = f"/admin/orders?after={cursor}&limit={AUDIT_PAGE_SIZE}"
            page = _response_body_or_raise(await self._admin_request("GET", path))
            if page["orders"]:
                yield page["orders"]
            cursor = page["next_after"]

    def _parse_stored_order(self, order: dict[str, Any]) -> StoredOrder:
        return StoredOrder(
            order_id=str(order["id"]),
            reference=str(order["reference"]).removeprefix("0x"),
            customer=self._customer_by_account.get(str(order["buyer"]), -1),
            status=order["status"],
            amount=int(order["total"]),
            quantity=order["quantity"],
        )

    @property
    def _admin_headers(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self._admin_config['token']}"}

    async def _admin_request(
        self, method: str, path: str, body: object = None
    ) -> JsonResponse:
        """Send an admin request to the first private address that responds."""
        headers = self._admin_headers
        urls = list(self._admin_config["urls"])
        last_error = ""
        for url in urls:
            try:
                async with asyncio.timeout(
                    None if url == urls[-1] else ADMIN_REQUEST_TIMEOUT_S
                ):
                    return await self._http.request(method, url + path, body, headers)
            except (RequestFailed, TimeoutError) as error:
                last_error = str(error)
                self._admin_config["urls"].remove(url)
                self._admin_config["urls"].append(url)
        raise BenchError(
            f"no private address of the shop answers: {last_error}. The addresses are "
            "the 'urls' in admin.json; for manifests, see `central manifests --host`"
        )


def _classify_error_response(reply: JsonResponse, is_write: bool) -> AttemptResult:
    """Classify an error response by whether the request may have had an effect, and
    whether it may be retried. The result describes this attempt only.
    """
    reason = reply.error_reason
    if reason == "outcome_unknown" or reply.status in GATEWAY_ERROR_STATUSES:
        outcome = RequestOutcome.UNKNOWN if is_write else RequestOutcome.FAILED
        return AttemptResult(outcome, retryable=True, error=reason)
    # A 503 whose reason is not in SAFE_TO_RESEND_ERRORS comes from a load balancer
    # without a healthy server. Such a request also had no effect, and may be retried.
    is_retryable = reason in SAFE_TO_RESEND_ERRORS or reply.status == 503
    # A success status without a valid body leaves the outcome unknown.
    is_ambiguous = (reply.status >= 500 or reply.status < 300) and not is_retryable
    outcome = (
        RequestOutcome.UNKNOWN if is_write and is_ambiguous else RequestOutcome.FAILED
    )
    return AttemptResult(outcome, retryable=is_retryable or is_ambiguous, error=reason)


def _response_body_or_raise(reply: JsonResponse) -> Any:
    if reply.status >= 300 or reply.body is None:
        raise BenchError(f"the shop refused: {reply.error_reason}")
    return reply.body


def _total_and_min_stock(catalogue: dict[str, Any]) -> tuple[int, int]:
    """Return the total stock and the smallest stock of any design."""
    stocks = [int(sku["stock"]) for sku in catalogue["skus"]]
    return sum(stocks), min(stocks, default=0)


def _make_resolver(
    admin: dict[str, Any], descriptor: TargetDescriptor
) -> EdgeResolver | None:
    """Return the topology's DNS resolver, or None if it has no name servers."""
    if not admin["dns"]:
        return None
    port = urlsplit(descriptor.endpoints[0].url).port
    return EdgeResolver(admin["dns"], port or 80)


def _read_shop_admin_config(folder: Path) -> dict[str, Any]:
    path = folder / "admin.json"
    try:
        data = read_json(path)
        key = data.get("access_key")
        return {
            "token": str(data["token"]),
            "urls": list(data["urls"]),
            "dns": data.get("dns"),
            "agents": data.get("agents") or {},
            "headers": {SHOP_ACCESS_KEY_HEADER: str(key)} if key else {},
        }
    except UnreadableInputError as error:
        raise BenchError(str(error)) from None
    except LookupError, TypeError, AttributeError:
        raise BenchError(
            f"{path} holds no token and addresses: `chandlery central up` writes it "
            "for provisioning and audits"
        ) from None
