"""Random walks through the checkout on both backends; see `walk.py`.

    pytest -m long -s tests/shop_contract/storefront/test_random_walk.py

runs 100 walks per backend. `WALK_SEEDS=17:20` runs the seeds 17, 18 and 19 instead.
"""

import json
import os
import re
import secrets
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from eth_account import Account
from selenium.webdriver import Chrome, ChromeOptions

from chandlery.bench.running.browser import close_chromium, open_chromium
from chandlery.common.processes.control import (
    CONTROL_SOCKET_FILE,
    send_blocking_request,
)
from chandlery.common.timing import wait_until
from chandlery.shop_contract.artifact import decode_return_value, encode_call
from chandlery.shop_contract.deploy import SETUP_CALL_GAS_LIMIT, TransactionSender
from chandlery.shop_contract.jsonrpc import JsonRpcClient, ShopError
from tests.browser import set_size
from tests.shop_contract.storefront.conftest import CentralShop, ask, chandlery
from tests.shop_contract.storefront.walk import DEADLINE_S, Backend, Design, Order, Walk

KINDS = ("shape", "size", "scent")
LONG_SEEDS = range(*map(int, os.environ.get("WALK_SEEDS", "0:100").split(":")))
# Browsers log failed requests: when signed out, at an old price, under load or in an
# outage.
NETWORK_NOTE = re.compile(r"status of (401|409|422|429|503)|net::ERR_|favicon\.ico")

pytestmark = pytest.mark.needs("chromium")


class Server:
    """The component that serves the page."""

    def __init__(self, control: Path, name: str) -> None:
        self._control, self._name, self._is_dead = control, name, False

    def kill(self) -> None:
        send_blocking_request(
            self._control, "kill", component=self._name, restart_after_s=-1
        )
        self._is_dead = True

    def revive(self) -> None:
        if self._is_dead:
            send_blocking_request(self._control, "restart", component=self._name)
            wait_until(self._is_back, f"{self._name} is back", DEADLINE_S)
        self._is_dead = False

    def _is_back(self) -> bool:
        try:
            self.sku((0, 0, 0))
        except OSError, ShopError:
            return False
        return True

    def sku(self, design: Design) -> tuple[int, int]:
        raise NotImplementedError


class Central(Server):
    def __init__(self, shop: CentralShop) -> None:
        descriptor = json.loads((shop.directory / "descriptor.json").read_text())
        super().__init__(Path(descriptor["control"]), "server")
        self.url = f"{shop.url}/"
        self._shop, self._owner = shop, shop.staff_token("walk-")
        self._customer, self._last = f"walker-{secrets.token_hex(4)}", 0

    def begin(self) -> None:
        self._received = self._money()
        while orders := self._orders():
            self._last = orders[-1]["id"]

    def sign_in(self, is_new: bool) -> str:
        return f"""
            fill("#name", "{self._customer}");
            fill("#password", "a long enough password");
            at("{"#register" if is_new else "#sign-in"}").click();
        """

    def sku(self, design: Design) -> tuple[int, int]:
        skus = self._shop.ask("/api/catalogue", self._owner)["skus"]
        (sku,) = (s for s in skus if tuple(map(s["design"].get, KINDS)) == design)
        return int(sku["price"]), sku["stock"]

    def change(self, design: Design, price: int, stock_change: int) -> None:
        named = dict(zip(KINDS, design, strict=True))
        prices = [{"design": named, "price": str(price)}]
        self._shop.ask("/api/prices", self._owner, {"prices": prices}, "PUT")
        if stock_change:
            changes = [{"design": named, "change": stock_change}]
            self._shop.ask("/api/stock", self._owner, {"changes": changes})

    def sales(self) -> tuple[list[Order], int]:
        orders = [
            Order(
                tuple(map(one["design"].get, KINDS)), one["quantity"], int(one["total"])
            )
            for one in self._orders()
        ]
        return orders, self._money() - self._received

    def _orders(self) -> Any:
        path = f"/api/board?status=paid&after={self._last}"
        return self._shop.ask(path, self._owner)["orders"]

    def _money(self) -> int:
        admin = self._shop.admin
        return int(ask(f"{admin['urls'][0]}/admin/ledger", admin["token"])["received"])


class Chain(Server):
    """A chain with one validator, so that killing it is a real outage."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory / CONTROL_SOCKET_FILE, "node1")
        descriptor, accounts, shop = (
            json.loads((directory / f"{name}.json").read_text())
            for name in ("descriptor", "accounts", "shop")
        )
        node = descriptor["endpoints"][0]["url"]
        self.url, self._rpc, self._address = (
            f"{node}/shop/",
            JsonRpcClient(node),
            shop["address"],
        )
        self._owner = Account.from_key(accounts[0]["private_key"])

    def begin(self) -> None:
        self._last, self._received = self._read("order_count"), self._money()

    def sign_in(self, is_new: bool) -> str:
        return "at('#make-key').click()"

    def sku(self, design: Design) -> tuple[int, int]:
        sku = self._read("sku", *design)
        return sku["price"], sku["stock"]

    def change(self, design: Design, price: int, stock_change: int) -> None:
        owner = TransactionSender(self._rpc, self._owner, DEADLINE_S)
        calls = [encode_call("set_prices", [(*design, price)])]
        if stock_change:
            calls.append(encode_call("adjust_stock", [(*design, stock_change)]))
        contract = bytes.fromhex(self._address[2:])
        for sent in [
            owner.send(contract, call, SETUP_CALL_GAS_LIMIT) for call in calls
        ]:
            owner.wait_for_receipt(sent)

    def sales(self) -> tuple[list[Order], int]:
        wait_until(self._is_quiet, "the pool is empty", DEADLINE_S)
        numbers = range(self._last + 1, self._read("order_count") + 1)
        orders = [
            Order(tuple(map(one.get, KINDS)), one["quantity"], one["total"])
            for one in (self._read("order", number) for number in numbers)
        ]
        return orders, self._money() - self._received

    def _is_quiet(self) -> bool:
        return not int(self._rpc.call("txpool_status")["pending"], 16)

    def _money(self) -> int:
        return int(self._rpc.call("eth_getBalance", self._address, "latest"), 16)

    def _read(self, function: str, *values: int) -> Any:
        data = "0x" + encode_call(function, *values).hex()
        call = {"to": self._address, "data": data}
        answer = self._rpc.call("eth_call", call, "latest")
        return decode_return_value(function, bytes.fromhex(answer[2:]))


@pytest.fixture(params=["central", "chain"])
def backend(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Backend]:
    if request.param == "central":
        yield Central(request.getfixturevalue("central_shop"))
        return
    directory = tmp_path_factory.mktemp("walk") / "network"
    made = chandlery(
        "shop", "demo", "--validators", 1, "--dir", directory, "--leave-up"
    )
    try:
        assert made.returncode == 0, made.stderr
        yield Chain(directory)
    finally:
        chandlery("network", "down", directory)


@pytest.fixture
def driver(backend: Backend) -> Iterator[Chrome]:
    """Open two windows, kept tiny because painting would take most of the CPU time."""

    def prepare(options: ChromeOptions) -> None:
        for flag in ("--disable-gpu", "--window-size=320,200"):
            options.add_argument(flag)
        options.page_load_strategy = "normal"
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})

    browser = open_chromium(prepare)
    try:
        browser.set_script_timeout(10)
        set_size(browser, (320, 40))
        browser.switch_to.new_window("window")
        set_size(browser, (320, 40))
        yield browser
    finally:
        close_chromium(browser)


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(3), id="few"),
        pytest.param(
            LONG_SEEDS, id="many", marks=[pytest.mark.long, pytest.mark.timeout(3_600)]
        ),
    ],
)
def test_random_checkout_actions_order_each_confirmed_item_exactly_once(
    backend: Backend, driver: Chrome, seeds: range
) -> None:
    counts: Counter[str] = Counter()
    for window in driver.window_handles:
        driver.switch_to.window(window)
        driver.get(backend.url)
    Walk(backend, driver, 0).sign_in(is_new=True)
    for seed in seeds:
        walk = Walk(backend, driver, seed)
        try:
            walk.run()
            logged = [entry["message"] for entry in driver.get_log("browser")]
            assert [line for line in logged if not NETWORK_NOTE.search(line)] == []
        except Exception as error:
            error.add_note("\n".join([f"seed {seed}", *walk.log]))
            raise
        counts += walk.counts
        print(f"seed {seed}: {dict(walk.counts)}", flush=True)
    print(dict(counts))
    assert counts["orders"]
