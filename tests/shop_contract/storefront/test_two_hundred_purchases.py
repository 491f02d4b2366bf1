"""Tests that 200 disrupted purchases give exactly 200 orders on each backend.

    pytest -m long tests/shop_contract/storefront/test_two_hundred_purchases.py

`DRILL_PURCHASES` sets the number of purchases, and `DRILL_SEED` repeats a run's faults.
"""

import asyncio
import contextlib
import json
import os
import random
import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from eth_account import Account

from chandlery.bench.running.browser import sign_in_with_account, sign_in_with_key
from chandlery.central_baseline import daemon
from chandlery.central_baseline.config import DeploymentSettings
from chandlery.central_baseline.db.database import STATEMENT_ERROR_TYPES
from chandlery.central_baseline.errors import CentralError
from chandlery.central_baseline.servers.patroni import fetch_replication_status
from chandlery.central_baseline.web.sessions import SESSION_COOKIE
from chandlery.common.processes.children import ControlRequestError
from chandlery.common.processes.control import (
    request_over_new_connection as ask_supervisor,
)
from chandlery.common.processes.control import send_blocking_request
from chandlery.shop_contract.artifact import decode_return_value, encode_call
from chandlery.shop_contract.jsonrpc import JsonRpcClient, ShopError
from tests.browser import Chromium
from tests.shop_contract.storefront.conftest import ChainShop, notice
from tests.shop_contract.storefront.conftest import ask as ask_web
from tests.shop_contract.storefront.faults import Fault, break_network
from tests.shop_contract.storefront.persistent import (
    BOOKS_S,
    Break,
    Breaks,
    Candles,
    PersistentShopper,
)

PURCHASES = int(os.environ.get("DRILL_PURCHASES", "200"))
SEED = int(os.environ.get("DRILL_SEED", "0")) or secrets.randbelow(10**6)
SHOPPERS = 2  # concurrent customers, each with a browser
TELLS_EVERY_S = 15
UP_TIMEOUT_S = 180
ADDRESS = "12 Tallow Lane"
READ_TIMEOUT_S = 3

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_800)]


class FaultInjector:
    """Faults that apply to either backend, and timers that heal them later."""

    def __init__(self, dice: random.Random, buying: str) -> None:
        self.dice = dice
        self._buying = buying  # text that identifies a purchase request
        self._timers: list[threading.Timer] = []

    def later(self, most_s: float, action: Callable[[], Any]) -> None:
        timer = threading.Timer(self.dice.uniform(0, most_s), action)
        self._timers.append(timer)
        timer.start()

    def wait(self) -> None:
        for timer in self._timers:
            timer.join()

    def answer(self, arrives: bool, status: int = 0) -> Break:
        """Return a fault that drops the response or replaces it with a proxy error."""
        fault = Fault(self._buying, arrives=arrives, status=status, body="<html>")

        def broken(shopper: PersistentShopper) -> None:
            break_network(shopper.page, fault)
            shopper.click_buy()

        return broken

    def reload(self, shopper: PersistentShopper) -> None:
        shopper.page.driver.execute_script(
            """
            document.querySelector("#buy").click();
            setTimeout(() => location.reload(), arguments[0]);
            """,
            self.dice.choice((0, 20, 60, 200)),
        )
        time.sleep(0.3)

    def close_tab(self, shopper: PersistentShopper) -> None:
        shopper.click_buy()
        time.sleep(self.dice.choice((0, 0.02, 0.1)))
        shopper.close_tab()
        shopper.open_tab()

    def kinds(self) -> dict[str, tuple[float, Break]]:
        return {
            "answer lost": (3, self.answer(arrives=True)),
            "request lost": (3, self.answer(arrives=False)),
            "502 after it was done": (2, self.answer(arrives=True, status=502)),
            "504 before it was done": (2, self.answer(arrives=False, status=504)),
            "page reloaded": (4, self.reload),
            "tab closed": (2, self.close_tab),
        }


@dataclass
class Person:
    """A customer, their faults, and a count of what they bought."""

    shopper: PersistentShopper
    breaks: Breaks
    injector: FaultInjector
    wanted: Counter[Candles] = field(default_factory=Counter)

    def buy(self, count: int, stop: threading.Event) -> None:
        """Make `count` purchases sequentially."""
        dice = self.breaks.dice
        for _ in range(count):
            if stop.is_set():
                return
            # With few choices, the same design is ordered repeatedly.
            shape, size, scent, more = map(dice.randrange, (5, 3, 6, 3))
            candles = Candles(shape, size, scent, 1 + more)
            self.wanted[self.shopper.buy(candles)] += 1
        self.injector.wait()


def buy_all(
    join: Callable[[int, Chromium], Person],
    count: int,
    folder: Path,
    say: Callable[[str], None],
) -> list[Person]:
    """Spread the purchases over concurrent customers."""
    say(f"seed {SEED}")
    browsers: list[Chromium] = []
    people: list[Person] = []
    stop = threading.Event()

    def come(number: int) -> None:
        browser = Chromium(folder)
        browsers.append(browser)
        person = join(number, browser)
        page = person.shopper.page
        page.type("#profile-address", ADDRESS)
        page.click("#save-address")
        notice(page, "address-saved")
        people.append(person)
        person.buy(count // SHOPPERS, stop)

    began = time.monotonic()
    try:
        with ThreadPoolExecutor(SHOPPERS) as pool:
            visits = [pool.submit(come, number) for number in range(SHOPPERS)]
            under_way = set(visits)
            try:
                while under_way:
                    done, under_way = wait(under_way, TELLS_EVERY_S, FIRST_EXCEPTION)
                    if any(visit.exception() for visit in done):
                        break
                    bought = sum(person.wanted.total() for person in people)
                    said = sum(person.shopper.messages.total() for person in people)
                    seconds = time.monotonic() - began
                    say(f"{bought} of {count} bought, {said} messages, {seconds:.0f} s")
            finally:
                stop.set()  # The pool waits for all threads, even on Ctrl-C.
        for visit in visits:
            visit.result()
    finally:
        for browser in browsers:
            browser.driver.quit()
        say(f"breaks: {dict(sum((p.breaks.counted for p in people), Counter()))}")
        say(f"messages: {dict(sum((p.shopper.messages for p in people), Counter()))}")
    return people


@pytest.fixture
def say(capsys: pytest.CaptureFixture[str]) -> Callable[[str], None]:
    """Return a function that prints progress, bypassing pytest's capture."""

    def shown(line: str) -> None:
        with capsys.disabled():
            print(f"{time.strftime('%X')} {line}", flush=True)

    return shown


class Rung:
    """A running topology, with access to its database and its supervisor."""

    def __init__(self, name: str, folder: Path) -> None:
        daemon.start_daemon(DeploymentSettings(name, folder), UP_TIMEOUT_S)
        self.folder = folder
        self.admin = json.loads((folder / "admin.json").read_text())
        descriptor = json.loads((folder / "descriptor.json").read_text())
        self.url = descriptor["endpoints"][0]["url"]
        self._control = Path(descriptor["control"])

    def ask(self, op: str, component: str, **more: Any) -> None:
        """Send a supervisor command, ignoring errors if the component is
        already down.
        """
        with contextlib.suppress(CentralError):
            asked = ask_supervisor(self._control, op, component=component, **more)
            asyncio.run(asked)

    def query(self, sql: str, *values: Any) -> list[Any]:
        """Run a query on the primary, waiting until there is one."""
        deadline = time.monotonic() + BOOKS_S
        while time.monotonic() < deadline:
            for dsn in self._dsns():
                found = asyncio.run(_from_primary(dsn, sql, *values))
                if found is not None:
                    return found
        raise AssertionError("no primary opens its books")

    def _dsns(self) -> list[str]:
        before, _, rest = self.admin["dsn"].rpartition("@")
        places, _, database = rest.partition("/")
        return [f"{before}@{place}/{database}" for place in places.split(",")]


class RungBooks:
    """The database's records of one customer, who registers on the page."""

    def __init__(self, rung: Rung) -> None:
        self._rung = rung
        self._name = f"buyer-{secrets.token_hex(4)}"
        self.enter = sign_in_with_account(self._name)

    def orders(self) -> dict[int, Candles]:
        rows = self._rung.query(
            "SELECT o.id, shape, size, scent, quantity FROM orders o "
            "JOIN accounts a ON a.id = o.account_id WHERE a.name = $1",
            self._name,
        )
        return {number: Candles(*candles) for number, *candles in rows}


async def _from_primary(dsn: str, sql: str, *values: Any) -> list[Any] | None:
    try:
        async with asyncio.timeout(READ_TIMEOUT_S):
            connection = await asyncpg.connect(dsn)
            try:
                if await connection.fetchval("SELECT pg_is_in_recovery()"):
                    return None
                return list(await connection.fetch(sql, *values))
            finally:
                connection.terminate()
    except STATEMENT_ERROR_TYPES:
        return None


class RungFaultInjector(FaultInjector):
    """Faults of sessions, servers, the primary and its standbys."""

    def __init__(self, dice: random.Random, rung: Rung) -> None:
        super().__init__(dice, "POST /api/orders")
        self._rung = rung

    def end_session(self, shopper: PersistentShopper) -> None:
        cookie = {"name": SESSION_COOKIE, "url": self._rung.url}
        shopper.page.driver.execute_cdp_cmd("Network.deleteCookies", cookie)
        shopper.click_buy()

    def kill(self, *components: str, **more: str) -> Break:
        def broken(shopper: PersistentShopper) -> None:
            name = self.dice.choice(components) if components else self._copies()[0]
            self.later(0.05, lambda: self._rung.ask("kill", name, **more))
            shopper.click_buy()

        return broken

    def pause(self, *components: str) -> Break:
        def broken(shopper: PersistentShopper) -> None:
            for name in components or self._copies()[1]:
                self._rung.ask("pause", name)
                self.later(8, partial(self._rung.ask, "resume", name))
            shopper.click_buy()

        return broken

    def _copies(self) -> tuple[str, list[str]]:
        """Return the primary and its standbys."""
        self.wait()
        agents = self._rung.admin["agents"]
        deadline = time.monotonic() + BOOKS_S
        while time.monotonic() < deadline:
            copies = asyncio.run(fetch_replication_status(agents))
            if copies is not None and copies.primary:
                return copies.primary, [n for n in agents if n != copies.primary]
            time.sleep(0.2)
        raise AssertionError("no primary in a minute")


@pytest.fixture
def rung(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Rung]:
    folder = tmp_path_factory.mktemp(request.param)
    try:
        yield Rung(request.param, folder)
    finally:
        daemon.stop_deployment(folder)


def breaks_of(
    rung: Rung, injector: RungFaultInjector
) -> dict[str, tuple[float, Break]]:
    """Return the faults that apply to this topology, with their weights."""
    kinds = {**injector.kinds(), "session ended": (2.0, injector.end_session)}
    if "agents" not in rung.admin:
        return {**kinds, "server killed": (0.5, injector.kill("server"))}
    return {
        **kinds,
        "app server killed": (2, injector.kill("app1", "app2")),
        "app servers paused": (0.5, injector.pause("app1", "app2")),
        "primary's PostgreSQL killed": (0.8, injector.kill(process="postgres")),
        "primary's node killed": (0.1, injector.kill()),
        "standbys paused": (1, injector.pause()),
    }


@pytest.mark.parametrize("rung", ["single", "replicated"], indirect=True)
def test_each_purchase_creates_one_order_despite_faults_on_the_central_backend(
    rung: Rung, tmp_path: Path, say: Callable[[str], None]
) -> None:
    stock = "SELECT shape, size, scent, stock FROM skus ORDER BY 1, 2, 3"
    before = rung.query(stock)

    def join(number: int, browser: Chromium) -> Person:
        dice = random.Random(f"{SEED} {number}")
        injector = RungFaultInjector(dice, rung)
        breaks = Breaks(breaks_of(rung, injector), dice)
        books = RungBooks(rung)
        address = (f"{rung.url}/", "")
        shopper = PersistentShopper(browser, address, books.enter, books, breaks)
        return Person(shopper, breaks, injector)

    people = buy_all(join, PURCHASES // 2, tmp_path, say)
    for person in people:
        assert Counter(person.shopper.orders().values()) == person.wanted
    sold = sold_of(sum((person.wanted for person in people), Counter()))
    left = {tuple(row)[:3]: row["stock"] for row in before}
    left = {design: stock - sold[design] for design, stock in left.items()}
    assert {tuple(row)[:3]: row["stock"] for row in rung.query(stock)} == left
    ledger = ask_web(f"{rung.admin['urls'][0]}/admin/ledger", rung.admin["token"])
    assert ledger["conserved"] is True


def sold_of(wanted: Counter[Candles]) -> Counter[tuple[int, int, int]]:
    """Return the number of candles sold of each design."""
    sold: Counter[tuple[int, int, int]] = Counter()
    for each, count in wanted.items():
        sold[each.shape, each.size, each.scent] += each.quantity * count
    return sold


class ChainBooks:
    """The shop's records, read from nodes that do not serve the page."""

    def __init__(self, shop: ChainShop, key: str) -> None:
        self._shop = shop
        self.enter = sign_in_with_key(key)
        self._buyer = Account.from_key(key).address.lower()

    def read(self, function: str, *values: Any) -> Any:
        """Call a view on the node with the highest block. One node may be down."""
        heights: dict[int, JsonRpcClient] = {}
        for rpc in map(JsonRpcClient, self._shop.urls[1:]):
            with contextlib.suppress(ShopError):
                heights[int(rpc.call("eth_blockNumber"), 16)] = rpc
        call = {
            "to": self._shop.shop,
            "data": "0x" + encode_call(function, *values).hex(),
        }
        answer = heights[max(heights)].call("eth_call", call, "latest")
        return decode_return_value(function, bytes.fromhex(answer[2:]))

    def orders(self) -> dict[int, Candles]:
        found = {}
        for number in range(1, self.read("order_count") + 1, 64):
            for n, order in enumerate(self.read("orders", number, 64), number):
                if order["buyer"] == self._buyer:
                    names = ("shape", "size", "scent", "quantity")
                    found[n] = Candles(*(order[name] for name in names))
        return found


class NodeFaultInjector(FaultInjector):
    """Temporary faults of the node that serves the page and of its neighbour."""

    def __init__(self, dice: random.Random, directory: Path) -> None:
        super().__init__(dice, "eth_sendRawTransaction")
        self._control = directory / "control.sock"
        rows = send_blocking_request(self._control, "list")["components"]
        self._names = [row["name"] for row in rows]

    def kill(self, which: int) -> Break:
        def broken(shopper: PersistentShopper) -> None:
            self.wait()
            back = {"restart_after_s": self.dice.uniform(0, 2)}
            name = self._names[which]
            self.later(0.5, lambda: self._ask("kill", name, **back))
            shopper.click_buy()

        return broken

    def pause(self, shopper: PersistentShopper) -> None:
        self.wait()
        self._ask("pause", self._names[0])
        self.later(8, lambda: self._ask("resume", self._names[0]))
        shopper.click_buy()

    def _ask(self, op: str, component: str, **more: Any) -> None:
        with contextlib.suppress(ControlRequestError):  # It may already be down.
            send_blocking_request(self._control, op, component=component, **more)


def test_each_purchase_creates_one_order_despite_faults_on_the_chain(
    chain_shop: ChainShop, tmp_path: Path, say: Callable[[str], None]
) -> None:
    owner = ChainBooks(chain_shop, chain_shop.keys[0])
    before = owner.read("escrowed")

    def join(number: int, browser: Chromium) -> Person:
        dice = random.Random(f"{SEED} {number}")
        injector = NodeFaultInjector(dice, chain_shop.directory)
        kinds = {
            **injector.kinds(),
            "page's node killed": (0.8, injector.kill(0)),
            "page's node paused": (0.8, injector.pause),
            "another node killed": (0.4, injector.kill(2)),
        }
        breaks = Breaks(kinds, dice)
        key = chain_shop.keys[-1 - number]
        books = ChainBooks(chain_shop, key)
        address = (f"{chain_shop.urls[0]}/shop/", f"#key={key}")
        shopper = PersistentShopper(browser, address, books.enter, books, breaks)
        return Person(shopper, breaks, injector)

    people = buy_all(join, PURCHASES, tmp_path, say)
    total = 0
    for person in people:
        orders = person.shopper.orders()
        assert Counter(orders.values()) == person.wanted
        total += sum(owner.read("order", number)["total"] for number in orders)
    assert owner.read("escrowed") == before + total
