"""The shop's workload on the synthetic target, which tests the benchmark itself."""

import secrets
from collections.abc import Sequence
from typing import Any

from chandlery.bench.clients.interface import (
    AttemptResult,
    CustomerShard,
    ProgressCallback,
    RequestError,
    SetupResult,
)
from chandlery.bench.clients.service import ServiceClient
from chandlery.bench.harness.definition import read, write
from chandlery.bench.harness.service import (
    ServiceUser,
    ServiceWorkload,
    ServiceWorkloadAdapter,
)
from chandlery.bench.results.descriptor import TargetDescriptor
from chandlery.bench.results.samples import AuditSnapshot, RequestOutcome, StoredOrder
from chandlery.bench.shop.data import (
    CandleDesign,
    check_same_catalogue,
    make_setup_result,
)
from chandlery.bench.workload.schedule import Session


class SyntheticShop(ServiceWorkload):
    """The operations of the fake shop. A refusal is never retried."""

    def __init__(self) -> None:
        self.account_name_prefix = f"shopper-{secrets.token_hex(4)}-"

    @read
    async def browse(self, user: ServiceUser) -> None:
        """Read the catalogue."""
        await _fetch_json_or_raise(user, "GET", "/catalogue")

    @read
    async def load_page(self, user: ServiceUser) -> None:
        """Request a page, which the fake shop does not have."""
        await user.send("GET", "/")

    @write
    async def place_order(self, user: ServiceUser) -> AttemptResult:
        """Place an order."""
        operation = user.operation
        body = {
            "reference": operation.idempotency_key,
            "customer": f"{self.account_name_prefix}{operation.session.customer}",
            "quantity": operation.step.quantity,
        }
        order = await _fetch_json_or_raise(user, "POST", "/orders", body)
        return AttemptResult(
            RequestOutcome.OK, order_id=order["id"], order_amount=order["amount"]
        )

    @read
    async def track(self, user: ServiceUser) -> None:
        """Read the order that the session has placed."""
        await _fetch_json_or_raise(user, "GET", f"/orders/{user.operation.order_id}")

    @read
    async def read_profile(self, user: ServiceUser) -> None:
        """Read a profile."""
        await _fetch_json_or_raise(user, "GET", "/profile")

    @write(audit=False)
    async def change_address(self, user: ServiceUser) -> None:
        """Store a profile."""
        await _fetch_json_or_raise(user, "PUT", "/profile", {})


async def _fetch_json_or_raise(
    user: ServiceUser, method: str, path: str, body: object = None
) -> Any:
    reply = await user.send(method, path, body)
    if reply.status >= 300:
        raise RequestError(
            AttemptResult(RequestOutcome.FAILED, error=reply.error_reason)
        )
    return reply.body


class SyntheticAdapter(ServiceWorkloadAdapter):
    """Runs the fake shop that is used to test the benchmark itself."""

    workload: SyntheticShop

    def __init__(self, descriptor: TargetDescriptor, client: str) -> None:
        super().__init__(SyntheticShop(), ServiceClient(descriptor, client, {}))
        self._http = self.client.http_client
        self._initial_order_count = 0

    async def open(self) -> None:
        """Connect, and count the existing orders so that `audit` can skip them."""
        await super().open()
        body = (await self._http.request("GET", "/audit")).body
        self._initial_order_count = len(body["orders"])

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
        """Return the synthetic designs, which all have the same price."""
        body = (await self._http.request("GET", "/catalogue")).body
        return [CandleDesign(0, 0, n, body["price"]) for n in range(body["designs"])]

    async def provision(
        self, plan: Sequence[Session], customers: int, progress: ProgressCallback
    ) -> dict[str, float]:
        """Give each customer an account name, which `audit` uses to match orders."""
        self._customer_by_account = {
            f"{self.workload.account_name_prefix}{n}": n for n in range(customers)
        }
        return {}

    async def read_stored_orders(self) -> tuple[StoredOrder, ...]:
        """Return the orders of an audit, which has no replicas to wait for."""
        return (await self.audit()).orders

    async def audit(self) -> AuditSnapshot:
        """Read every order back."""
        body = (await self._http.request("GET", "/audit")).body
        orders = tuple(
            StoredOrder(
                order_id=order["id"],
                reference=order["reference"],
                customer=self._customer_by_account.get(order["customer"], -1),
                status=order["status"],
                amount=order["amount"],
                quantity=order["quantity"],
            )
            for order in body["orders"][self._initial_order_count :]
        )
        return AuditSnapshot(
            orders, total_funds_held=None, sold_item_count=None, lowest_stock_level=None
        )
