"""The storefront on either backend, with direct access to what its shop has stored.

The chain is a dev chain, because only its clock can skip a deadline.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from eth_account.signers.local import LocalAccount

from chandlery.common.keystore import uncompressed_public_key
from chandlery.contract_testing.testing.chain import DevChain
from chandlery.shop_contract.artifact import decode_return_value, encode_call
from chandlery.shop_contract.deploy import (
    InitialShopState,
    TransactionSender,
    deploy_shop,
)
from chandlery.shop_contract.jsonrpc import JsonRpcClient
from chandlery.shop_contract.keys import load_or_make_delivery_key
from chandlery.shop_contract.rules.catalogue import default_catalogue
from chandlery.shop_contract.rules.orders import OrderStatus
from tests.browser import DEADLINE_S, Shopper
from tests.shop_contract.storefront.conftest import CentralShop, Visit, notice
from tests.shop_contract.storefront.faults import (
    FAULTY_NETWORK,
    NO_POLLING,
    Fault,
    break_network,
    heal,
)
from tests.shop_contract.storefront.scenes import STEPS, Scene

STATUSES = dict(enumerate(OrderStatus, start=1))
YEAR_S = 365 * 86_400
GAS = 400_000


def _lose(page: Shopper, fault: Fault, buttons: tuple[str, ...]) -> None:
    break_network(page, fault)
    for button in buttons:
        page.click(button)
    notice(page, "outcome_unknown")
    heal(page)
    if page.find("#again"):  # The view could not be refreshed without a network.
        page.click("#again")
        page.until(lambda: not page.find("#again"), "the view")


class CentralBackend:
    """A new customer and a new member of staff of the centralized shop."""

    def __init__(self, shop: CentralShop, visit: Visit) -> None:
        self.scene = Scene(shop, visit)
        self.page, self.order = self.scene.page, self.scene.order
        self.act, self.miss_deadline = self.scene.act, self.scene.make_overdue

    def open(self, view: str, role: str = "customer") -> None:
        """Load a view as the "customer", as "staff", or with "" as nobody."""
        self.scene.open(view, getattr(self.scene, role, ""))
        self.scene.run(FAULTY_NETWORK)

    def lose_response(self, request: str, *buttons: str) -> None:
        """Press the buttons. The shop executes the request, but no response arrives."""
        _lose(self.page, Fault(request, arrives=True, stays=True), buttons)

    def _ask(self, path: str, role: str = "staff") -> Any:
        return self.scene.shop.ask(f"/api/{path}", getattr(self.scene, role))

    def orders(self) -> list[int]:
        return self.scene.shop.orders(self.scene.customer)

    def status(self, number: int) -> str:
        return str(self._ask(f"orders/{number}")["status"])

    def owed(self, role: str) -> int:
        return int(self._ask("owed", role)["amount"])

    def price_and_stock(self) -> tuple[int, int]:
        """Return the figures of the catalogue's first candle."""
        sku = self._ask("catalogue")["skus"][0]
        return int(sku["price"]), sku["stock"]

    def is_paused(self) -> bool:
        return bool(self._ask("catalogue")["paused"])


@dataclass(frozen=True)
class DevShop:
    """The shop's contract on a dev chain, whose first account has every role."""

    chain: DevChain
    address: str
    key_file: Path


@contextmanager
def dev_shop(folder: Path) -> Iterator[DevShop]:
    key_file = folder / "delivery.pem"
    key = uncompressed_public_key(load_or_make_delivery_key(key_file).public_key())
    with DevChain(folder) as chain:
        owner = chain.accounts[0]
        staff = (owner.address,)
        state = InitialShopState(default_catalogue(), staff, staff, key)
        deployed = deploy_shop(JsonRpcClient(chain.serve()), owner, state, print)
        yield DevShop(chain, deployed.address, key_file)


class ChainBackend:
    """The same methods as CentralBackend has, for a shop on a dev chain."""

    def __init__(self, shop: DevShop, visit: Visit) -> None:
        self.shop = shop
        self._rpc = JsonRpcClient(shop.chain.serve())
        staff, customer, *_ = shop.chain.accounts
        self._accounts: dict[str, LocalAccount] = {"staff": staff, "customer": customer}
        self._earlier_order_count: int = self.read("order_count")
        url = f"{shop.chain.serve()}/shop/?shop={shop.address}"
        self.page = visit(url, "#about", before=FAULTY_NETWORK + NO_POLLING)

    def read(self, function: str, *arguments: object) -> Any:
        data = "0x" + encode_call(function, *arguments).hex()
        result = self._rpc.call("eth_call", {"to": self.shop.address, "data": data})
        return decode_return_value(function, bytes.fromhex(result[2:]))

    def _send(self, role: str, call: bytes, value: int = 0) -> None:
        sender = TransactionSender(self._rpc, self._accounts[role], DEADLINE_S)
        to = bytes.fromhex(self.shop.address[2:])
        sender.wait_for_receipt(sender.send(to, call, GAS, value))

    def order(self, status: str = "paid") -> int:
        price, _ = self.price_and_stock()
        call = encode_call("place", 0, 0, 0, 1, price, os.urandom(32), b"\1\4sealed")
        self._send("customer", call, price)
        number: int = self.read("order_count")
        for action in STEPS.get(status, ()):
            self.act(action, number)
        return number

    def act(self, action: str, number: int) -> None:
        self._send("staff", encode_call(action, number))

    def miss_deadline(self, _: int) -> None:
        self.shop.chain.increase_time(YEAR_S)
        self.shop.chain.mine()

    def open(self, view: str, role: str = "customer") -> None:
        self.page.open(f"#key={self._accounts[role].key.hex()}")
        self.page.open(f"#{view}")

    def lose_response(self, _: str, *buttons: str) -> None:
        """The node goes silent too, or the page would find the receipt."""
        sending = "eth_sendRawTransaction"
        fault = Fault(sending, arrives=True, kills=True, takes_ms=5_000)
        _lose(self.page, fault, buttons)

    def orders(self) -> list[int]:
        return [*range(self._earlier_order_count + 1, self.read("order_count") + 1)]

    def status(self, number: int) -> str:
        return str(STATUSES[self.read("order", number)["status"]])

    def owed(self, role: str) -> int:
        return int(self.read("owed", self._accounts[role].address))

    def price_and_stock(self) -> tuple[int, int]:
        sku = self.read("shelf", 0)[0]
        return sku["price"], sku["stock"]

    def is_paused(self) -> bool:
        return bool(self.read("catalogue")["paused"])


Backend = CentralBackend | ChainBackend
