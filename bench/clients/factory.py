"""Creates the benchmark client for a running target from the target's descriptor.

This module also defines the client of the synthetic test target, which serves as a
minimal example. With several geographic sites, one composite client wraps a separate
client for each site.
"""

import asyncio
import secrets
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from chandlery.bench.clients.central import CentralAdapter
from chandlery.bench.clients.http import HttpClient, Reply, RequestFailed
from chandlery.bench.clients.interface import (
    Adapter,
    Answer,
    Design,
    Operation,
    Progress,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.results.descriptor import FOLLOWER, Descriptor
from chandlery.bench.results.samples import Audit, OrderFact, Outcome
from chandlery.bench.workload.scenario import CLIENTS
from chandlery.bench.workload.schedule import (
    Session,
    counted_inside,
    customer_of,
    customers_in,
    plan_inside,
    shard_of,
)
from chandlery.common.documents import read_json


class SyntheticAdapter:
    """A client for the fake shop that is used to test the benchmark itself."""

    reads = "server"

    def __init__(self, descriptor: Descriptor, client: str) -> None:
        urls = [endpoint.url for endpoint in descriptor.endpoints]
        self._http = HttpClient(urls, client)
        self._prefix = f"shopper-{secrets.token_hex(4)}-"
        self._customers: dict[str, int] = {}
        self._orders_before = 0

    async def open(self) -> None:
        """Connect, and count the existing orders so that `audit` can skip them."""
        await self._http.open()
        body = (await self._http.request("GET", "/audit")).body
        self._orders_before = len(body["orders"])

    async def close(self) -> None:
        """Close connections."""
        await self._http.close()

    async def catalogue(self) -> Sequence[Design]:
        """Return the synthetic designs, which all have the same price."""
        body = (await self._http.request("GET", "/catalogue")).body
        return [Design(0, 0, n, body["price"]) for n in range(body["designs"])]

    async def provision(
        self, plan: Sequence[Session], customers: int, progress: Progress
    ) -> dict[str, float]:
        """Give each customer an account name, which `audit` uses to match orders."""
        self._customers = {f"{self._prefix}{n}": n for n in range(customers)}
        return {}

    def accounts(self) -> dict[str, int]:
        """Return the customer number of each account name."""
        return dict(self._customers)

    def adopt(self, accounts: dict[str, int]) -> None:
        """Use the accounts that other client instances created. `accounts` maps each
        account to its customer number.
        """
        self._customers = dict(accounts)

    async def perform(self, operation: Operation) -> Answer:
        """Make one attempt at an operation."""
        is_write = operation.step.operation in ("place_order", "change_address")
        try:
            reply = await self._request(operation)
        except RequestFailed as broken:
            return broken.answer(is_write)
        if reply.status >= 300:
            return Answer(Outcome.FAILED, error=reply.reason)
        if operation.step.operation == "place_order":
            body = reply.body
            return Answer(Outcome.OK, order=body["id"], amount=body["amount"])
        return Answer(Outcome.OK)

    async def _request(self, operation: Operation) -> Reply:
        step = operation.step
        match step.operation:
            case "browse":
                return await self._http.request("GET", "/catalogue")
            case "place_order":
                body = {
                    "reference": step.reference,
                    "customer": f"{self._prefix}{operation.session.customer}",
                    "quantity": step.quantity,
                }
                return await self._http.request("POST", "/orders", body)
            case "track":
                return await self._http.request("GET", f"/orders/{operation.order}")
            case "read_profile":
                return await self._http.request("GET", "/profile")
            case _:
                return await self._http.request("PUT", "/profile", {})

    async def audit(self) -> Audit:
        """Read every order back."""
        body = (await self._http.request("GET", "/audit")).body
        orders = tuple(
            OrderFact(
                order=order["id"],
                reference=order["reference"],
                customer=self._customers.get(order["customer"], -1),
                status=order["status"],
                amount=order["amount"],
                quantity=order["quantity"],
            )
            for order in body["orders"][self._orders_before :]
        )
        return Audit(orders, held=None, stock_taken=None, stock_lowest=None)

    def observations(self) -> list[dict[str, Any]]:
        """Return [], because this client collects no extra data such as blocks."""
        return []


def make_adapter(
    descriptor: Descriptor,
    folder: Path,
    client: str = CLIENTS[0],
    asks_first: bool = False,
) -> Adapter:
    """Return an unopened adapter for a target.

    `folder` holds the clients' credentials and funded accounts, and `client` names the
    HTTP transport. With `asks_first`, all customers use the first (nearest) endpoint.
    """
    if descriptor.rung == "synthetic":
        return SyntheticAdapter(descriptor, client)
    if descriptor.world == "central":
        return CentralAdapter(descriptor, folder, client, asks_first)
    # These imports are deferred because the signing libraries load slowly.
    from chandlery.bench.clients.chain import (
        ChainAdapter,
        read_funders,
        read_gateway,
    )
    from chandlery.bench.clients.contract import Shop

    return ChainAdapter(
        [endpoint.url for endpoint in descriptor.endpoints],
        [endpoint.component for endpoint in descriptor.endpoints],
        Shop(shop_address(folder)),
        # Skip the first account, which belongs to the shop owner. Funding customers
        # from that account could cause nonce conflicts with the owner's transactions.
        read_funders(folder / "accounts.json")[1:],
        client,
        read_gateway(folder),
        asks_first,
        descriptor.limits,
        [part.name for part in descriptor.components if part.role == FOLLOWER],
    )


def shop_address(folder: Path) -> str:
    """Read the shop's address from the output of `chandlery shop deploy --json`."""
    path = folder / "shop.json"
    try:
        return str(read_json(path)["address"])
    except (ValueError, LookupError, TypeError) as error:
        raise BenchError(f"{path}: {error}; deploy the shop first") from None


class CustomersAbroad:
    """A composite client for customers at several geographic sites.

    Each site has its own adapter, and customers are assigned to sites round-robin by
    customer number. A further adapter, `auditor`, has no emulated network delay. It is
    used for the benchmark's own reads, such as checking the stored orders.
    """

    def __init__(self, auditor: Adapter, places: Sequence[Adapter]) -> None:
        self._auditor = auditor
        self._places = places
        self.reads = auditor.reads

    async def open(self) -> None:
        """Open the client of every site, and the client that checks stored orders."""
        await self._auditor.open()
        await asyncio.gather(*(place.open() for place in self._places))

    async def close(self) -> None:
        """Close all connections."""
        everybody = (*self._places, self._auditor)
        await asyncio.gather(*(one.close() for one in everybody))

    async def catalogue(self) -> Sequence[Design]:
        """Load the catalogue in every client, and return the designs on sale."""
        await asyncio.gather(*(place.catalogue() for place in self._places))
        return await self._auditor.catalogue()

    async def provision(
        self, plan: Sequence[Session], customers: int, progress: Progress
    ) -> dict[str, float]:
        """Create each site's customers, one site after another. Doing so concurrently
        would cause nonce conflicts, because all sites are funded from the same
        accounts.
        """
        figures: dict[str, float] = {}
        count = len(self._places)
        for site, place in enumerate(self._places):
            visits = plan_inside(plan, site, count)
            if not visits[:1]:
                continue
            inside = customers_in(customers, site, count)
            for name, value in (
                await place.provision(visits, inside, progress)
            ).items():
                figures[name] = figures.get(name, 0.0) + value
        self._auditor.adopt(self.accounts())
        return figures

    def accounts(self) -> dict[str, int]:
        """Map the accounts of all sites to their global customer numbers."""
        count = len(self._places)
        return {
            name: customer_of(inside, site, count)
            for site, place in enumerate(self._places)
            for name, inside in place.accounts().items()
        }

    def adopt(self, accounts: dict[str, int]) -> None:
        """Use the accounts that other client instances created. `accounts` maps each
        account to its customer number.
        """
        self._auditor.adopt(accounts)

    async def perform(self, operation: Operation) -> Answer:
        """Make one attempt at an operation from the customer's site."""
        count = len(self._places)
        site = shard_of(operation.session.customer, count)
        inside = replace(operation, session=counted_inside(operation.session, count))
        try:
            return await self._places[site].perform(inside)
        finally:
            operation.accepted_ns = inside.accepted_ns

    async def audit(self) -> Audit:
        """Read back every order."""
        return await self._auditor.audit()

    def observations(self) -> list[dict[str, Any]]:
        """Return the extra data that the clients collected, such as blocks."""
        seen = [
            line
            for place in self._places
            for line in place.observations()
            # Skip the records that describe blocks, because `self._auditor` already
            # reports every block.
            if "final_ns" not in line
        ]
        return [*self._auditor.observations(), *seen]
