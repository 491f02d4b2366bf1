"""A customer and a colleague of the centralized shop who act through its API, and a
page whose updates happen only when the test asks for them.
"""

import asyncio
import os
import secrets
from typing import Any

from chandlery.bench.clients.superuser import database_addresses, superuser_session
from tests.browser import DESKTOP, Shopper
from tests.shop_contract.storefront.conftest import CentralShop, Visit
from tests.shop_contract.storefront.faults import NO_POLLING

PASSWORD = "a long enough password"
# This script records the page's writes. `update()` lets the page poll once, and returns
# its number of requests. The clock jumps, because lists are read only every few
# seconds.
WATCHED = (
    NO_POLLING
    + """
window.writes = [];
{
  const [send, now] = [window.fetch, Date.now];
  let [open, requests, passed] = [0, 0, 0];
  Date.now = () => now() + passed;
  window.fetch = async (url, init = {}) => {
    if ((init.method ?? "GET") !== "GET") writes.push(`${init.method} ${url}`);
    [open, requests] = [open + 1, requests + 1];
    try {
      const response = await send(url, init);
      const body = await response.clone().json().catch(() => null);
      return Object.assign(response, { json: async () => body });
    } finally {
      open -= 1;
    }
  };
  window.update = async () => {
    const before = requests;
    passed += 5000;
    document.hidden = false;
    document.dispatchEvent(new Event("visibilitychange"));
    document.hidden = true;
    do await new Promise((resolve) => setTimeout(resolve, 10));
    while (open);
    return requests - before;
  };
}
"""
)
STEPS = {"moulding": ("mould",), "shipped": ("mould", "ship")}


class Scene:
    """One window, with the shop's API beside it."""

    def __init__(
        self, shop: CentralShop, visit: Visit, size: tuple[int, int] = DESKTOP
    ) -> None:
        self.shop = shop
        self.staff = shop.staff_token(f"staff-{secrets.token_hex(4)}-")
        self.customer = shop.customer_token(f"customer-{secrets.token_hex(4)}-")
        self.page: Shopper = visit(f"{shop.url}/", "#about", size, WATCHED)

    def open(self, view: str, token: str = "") -> None:
        """Load a view in an otherwise empty browser."""
        script = """
            [localStorage, sessionStorage].forEach((area) => area.clear());
            if (arguments[0]) sessionStorage["chandlery staff token"] = arguments[0];
        """
        self.run(script, token)
        self.page.driver.delete_all_cookies()
        self.page.open(f"#{view}")

    def run(self, script: str, *arguments: object) -> Any:
        return self.page.driver.execute_script(script, *arguments)

    def update(self) -> int:
        """Let the page poll once, and return the number of its requests."""
        return int(self.run("return update()"))

    def order(self, status: str = "paid") -> int:
        """Place an order of the customer, and advance it to `status`."""
        sku = self.shop.ask("/api/catalogue", self.staff)["skus"][0]
        purchase = {
            "reference": "0x" + os.urandom(32).hex(),
            "design": sku["design"],
            "quantity": 1,
            "maximum_price": sku["price"],
        } | ({} if status == "placed" else {"payment": sku["price"]})
        number: int = self.shop.ask("/api/orders", self.customer, purchase)["id"]
        for action in STEPS.get(status, ()):
            self.act(action, number)
        return number

    def make_overdue(self, number: int) -> None:
        """Move an order's deadline far into the past."""

        async def update() -> None:
            folder = self.shop.directory
            async with superuser_session(folder, database_addresses(folder)) as db:
                await db.execute(
                    "UPDATE orders SET deadline_s = 1 WHERE id = $1", number
                )

        asyncio.run(update())

    def act(self, action: str, number: int) -> None:
        """Do something to an order as a colleague."""
        self.shop.ask(f"/api/orders/{number}/{action}", self.staff, {})

    def queue(self, status: str, length: int) -> list[int]:
        """Return the first orders of a queue, which is filled up if necessary."""
        waiting = self.shop.ask(f"/api/board?status={status}", self.staff)["orders"]
        numbers = [order["id"] for order in waiting[:length]]
        return numbers + [self.order(status) for _ in range(length - len(numbers))]

    def register(self) -> tuple[str, str]:
        """Return the name and the session token of a new account."""
        name = f"person.{secrets.token_hex(4)}"
        made = self.shop.ask("/api/accounts", "", {"name": name, "password": PASSWORD})
        return name, made["token"]
