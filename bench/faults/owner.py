"""Acts on a test shop with its owner's credentials, through the ordinary interface.

    async with owner_of(folder) as owner:
        await owner.apply_steps(["refund"], await owner.new_paid_orders())

Both backends offer the same methods. They read the credentials from the directory of a
deployment that chandlery has started, and raise BenchError if the shop refuses.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from chandlery.bench.clients.http import HttpClient, RequestFailed
from chandlery.bench.clients.nodes import NodeClient
from chandlery.bench.clients.transactions import (
    read_fees,
    read_funders,
    read_next_nonces,
    send_transactions,
)
from chandlery.bench.clients.wallets import Account, UnsignedTransaction
from chandlery.bench.clients.watcher import BlockWatcher
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.compromise import own_deployment
from chandlery.bench.results.folder import read_json
from chandlery.bench.shop import contract
from chandlery.bench.shop.factory import shop_address
from chandlery.common.processes.placement import SHOP_ACCESS_KEY_HEADER
from chandlery.shop_contract.artifact import encode_call

STAFF_ROLES = ("moulder", "courier")
MAX_ORDERS_PER_SWEEP = 2_000
"""Maximum number of orders that are changed at a time. The newest ones are taken."""
GAS_PER_CALL = 150_000
CONCURRENT_REQUESTS = 8
REQUEST_TIMEOUT_S = 30.0
RETRY_INTERVAL_S = 0.2
STATUSES_TO_RETRY = (403, 429, 503)
"""These include 403, because web servers learn of a new role one after another."""


class ContractOwner:
    """Sends transactions with the key that owns the shop's contract."""

    def __init__(self, folder: Path, nodes: NodeClient, watcher: BlockWatcher) -> None:
        self._nodes = nodes
        self._watcher = watcher
        self._shop = contract.ShopContract(shop_address(folder))
        self._account = read_funders(folder / "accounts.json")[0]
        self._last_seen_id = 0

    async def new_paid_orders(self) -> list[int]:
        """Return the ids of the paid orders that no earlier call has returned."""
        count = await self._view("order_count")
        start = max(self._last_seen_id, count - MAX_ORDERS_PER_SWEEP) + 1
        ids = []
        for first in range(start, count + 1, contract.ORDERS_PER_PAGE):
            size = min(contract.ORDERS_PER_PAGE, count + 1 - first)
            for n, order in enumerate(await self._view("orders", first, size), first):
                if contract.order_status_name(order["status"]) == "paid":
                    ids.append(n)
        self._last_seen_id = count
        return ids

    async def apply_steps(self, steps: Sequence[str], ids: Sequence[int]) -> None:
        """Apply steps such as "ship" to each of the orders."""
        await self._call([(step, order_id) for order_id in ids for step in steps])

    async def owns_shop(self) -> bool:
        """Return whether the contract names this account as its owner."""
        owner: str = await self._view("owner")
        return owner.lower() == self._account.address.lower()

    async def take_over(self) -> None:
        """Give all roles to a new account, and continue as that account."""
        thief = Account(secrets.token_bytes(32))
        address = thief.address_bytes
        balance = await self._nodes.call_any_node(
            "eth_getBalance", self._account.address, "latest"
        )
        gas_money = int(balance, 16) // 2
        await self._send([UnsignedTransaction(address, gas_money, b"", GAS_PER_CALL)])
        roles = [(f"set_{role}", address, True) for role in STAFF_ROLES]
        await self._call([*roles, ("transfer_ownership", address)])
        self._account = thief
        await self._call([("accept_ownership",)])

    async def withdraw(self) -> int:
        """Withdraw what the shop owes this account, and return the amount."""
        amount: int = await self._view("owed", self._account.address_bytes)
        await self._call([("withdraw",)])
        return amount

    async def _view(self, function: str, *arguments: object) -> Any:
        return await contract.call_view(self._nodes, self._shop, function, *arguments)

    async def _call(self, calls: Sequence[tuple[Any, ...]]) -> None:
        shop = bytes.fromhex(self._shop.address[2:])
        data = await asyncio.to_thread(lambda: [encode_call(*call) for call in calls])
        await self._send([UnsignedTransaction(shop, 0, d, GAS_PER_CALL) for d in data])

    async def _send(self, calls: Sequence[UnsignedTransaction]) -> None:
        fees = await read_fees(self._nodes)
        [nonce] = await read_next_nonces(self._nodes, [self._account])
        signed = await asyncio.to_thread(
            lambda: [self._account.sign(fees, *one) for one in enumerate(calls, nonce)]
        )
        await send_transactions(
            self._nodes, self._watcher, signed, "acting as the owner", lambda _: None
        )


class ServiceOwner:
    """Sends requests to the centralized shop with its owner's login."""

    def __init__(self, admin: dict[str, Any], http: HttpClient) -> None:
        self._admin = admin
        self._http = http
        self._token = ""
        self._last_seen_id = 0
        self.account_number = 0
        self.account_name = ""

    async def sign_in(self) -> None:
        """Get a login of the present owner, as `chandlery central up` does."""
        url = f"{self._admin['urls'][0]}/admin/owner"
        login = await self._request("POST", url, token=self._admin["token"])
        self._use(login)
        self.account_name = login["name"]

    async def new_paid_orders(self) -> list[int]:
        """Return the ids of the paid orders that no earlier call has returned."""
        ids: list[int] = []
        after: int | None = self._last_seen_id
        while after is not None:
            page = await self._request("GET", f"/api/board?status=paid&after={after}")
            ids += [int(order["id"]) for order in page["orders"]]
            after = page["next_after"]
        self._last_seen_id = max(ids, default=self._last_seen_id)
        return ids[-MAX_ORDERS_PER_SWEEP:]

    async def apply_steps(self, steps: Sequence[str], ids: Sequence[int]) -> None:
        """Apply steps such as "ship" to each of the orders."""

        async def apply_to(share: Sequence[int]) -> None:
            for order_id in share:
                for step in steps:
                    await self._request("POST", f"/api/orders/{order_id}/{step}")

        shares = (ids[n::CONCURRENT_REQUESTS] for n in range(CONCURRENT_REQUESTS))
        await asyncio.gather(*map(apply_to, shares))

    async def appoint_staff(self, name: str) -> None:
        """Give the staff's roles to an account, which only the owner may do."""
        for role in STAFF_ROLES:
            grant = {"name": name, "role": role, "enabled": True}
            await self._request("PUT", "/api/roles", grant)

    async def take_over(self) -> None:
        """Give all roles to a new account, and continue as that account."""
        name = {"name": f"thief-{secrets.token_hex(4)}"}
        password = {"password": secrets.token_hex(16)}
        thief = await self._request("POST", "/api/accounts", name | password)
        await self.appoint_staff(name["name"])
        await self._request("PUT", "/api/ownership", name)
        self._use(thief)
        await self._request("POST", "/api/ownership/accept")

    async def withdraw(self) -> int:
        """Withdraw what the shop owes this account, and return the amount."""
        return int((await self._request("POST", "/api/withdraw"))["amount"])

    def _use(self, login: dict[str, Any]) -> None:
        self._token, self.account_number = login["token"], int(login["account"])

    async def _request(
        self, method: str, path: str, body: object = None, token: str = ""
    ) -> Any:
        headers = {"Authorization": f"Bearer {token or self._token}"}
        if key := self._admin.get("access_key"):
            headers[SHOP_ACCESS_KEY_HEADER] = key
        reason = "no response"
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                while True:
                    reply = await self._http.request(method, path, body, headers)
                    if reply.status < 300:
                        return reply.body
                    reason = reply.error_reason
                    if reply.status not in STATUSES_TO_RETRY:
                        break
                    await asyncio.sleep(RETRY_INTERVAL_S)
        except (RequestFailed, TimeoutError) as error:
            reason = str(error) or reason
        raise BenchError(f"the owner's request {method} {path} failed: {reason}")


@asynccontextmanager
async def owner_of(folder: Path) -> AsyncIterator[ContractOwner | ServiceOwner]:
    """Act as the owner of the built-in shop that chandlery has started in `folder`."""
    descriptor = own_deployment(folder, needs_shop=True)
    urls = [endpoint.url for endpoint in descriptor.endpoints]
    async with AsyncExitStack() as stack:
        if descriptor.world == "chain":
            nodes = NodeClient(urls).with_retry_on_limits()
            watcher = BlockWatcher(nodes)
            await nodes.open()
            stack.push_async_callback(nodes.close)
            await watcher.open()
            stack.push_async_callback(watcher.close)
            yield ContractOwner(folder, nodes, watcher)
        else:
            http = HttpClient(urls[:1], ignores_redirects_and_cookies=True)
            await http.open()
            stack.push_async_callback(http.close)
            owner = ServiceOwner(read_json(folder / "admin.json"), http)
            await owner.sign_in()
            yield owner
