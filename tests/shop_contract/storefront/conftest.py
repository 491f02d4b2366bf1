"""Fixtures and helpers for both backends' storefronts and for the browser."""

import json
import re
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from chandlery.central_baseline import daemon
from chandlery.central_baseline.config import DeploymentSettings
from chandlery.common.ports import find_free_ports
from chandlery.common.timing import wait_until
from chandlery.shop_contract.jsonrpc import JsonRpcClient
from tests.browser import (
    DESKTOP,
    Chromium,
    Guest,
    Shopper,
    assert_clean,
    set_size,
)

UP_TIMEOUT_S = 90
SIBLINGS: set[str] = set()
"""The chain's nodes, to which a page may fail over if this machine stalls."""
Visit = Callable[..., Shopper]


def chandlery(*words: str | int | Path) -> subprocess.CompletedProcess[str]:
    """Run a command and return the finished process without checking its exit code."""
    command = [sys.executable, "-m", "chandlery", *map(str, words)]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def caught_up(urls: list[str]) -> JsonRpcClient:
    """Wait until the first node has caught up with the others, and return its client. A
    page shows a block as soon as the fastest node has it.
    """
    nodes = [JsonRpcClient(url) for url in urls]

    def height(node: JsonRpcClient) -> int:
        return int(node.call("eth_blockNumber"), 16)

    newest = max(map(height, nodes))
    wait_until(lambda: height(nodes[0]) >= newest, f"block {newest}", UP_TIMEOUT_S)
    return nodes[0]


@dataclass(frozen=True)
class ChainShop:
    """The network and shop that `chandlery shop demo` started."""

    directory: Path
    urls: list[str]
    public: list[str]  # the nodes' public HTTPS URLs
    keys: list[str]  # keys of the demo accounts, the owner's first
    shop: str

    @property
    def rpc(self) -> JsonRpcClient:
        """Return the first node once it has caught up. All nodes must be running."""
        return caught_up(self.urls)


def open_to_everybody(node: Path) -> str:
    """Give a node a published HTTPS port and return its URL."""
    (port,) = find_free_ports(1)
    url = f"https://127.0.0.1:{port}"
    with (node / "node.toml").open("a") as file:
        file.write(
            f'\n[public]\nhost = "127.0.0.1"\nport = {port}\nurl = "{url}"\n'
            'certificate = "tls/cert.pem"\nkey = "tls/key.pem"\n'
        )
    return url


@pytest.fixture(scope="package")
def chain_shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ChainShop]:
    """Run four validators and a shop with three orders."""
    directory = tmp_path_factory.mktemp("demo") / "network"
    made = chandlery("init", directory, "--rpc-port", 0, "--p2p-port", 0)
    assert made.returncode == 0, made.stderr
    public = [open_to_everybody(directory / f"node{n}") for n in range(1, 5)]
    ended = chandlery("shop", "demo", "--dir", directory, "--leave-up")
    assert ended.returncode == 0, ended.stderr
    descriptor = json.loads((directory / "descriptor.json").read_text())
    accounts = json.loads((directory / "accounts.json").read_text())
    urls = [endpoint["url"] for endpoint in descriptor["endpoints"]]
    SIBLINGS.update(urlsplit(url).netloc for url in (*urls, *public))
    yield ChainShop(
        directory,
        urls,
        public,
        [account["private_key"] for account in accounts],
        json.loads((directory / "shop.json").read_text())["address"],
    )
    assert chandlery("network", "down", directory).returncode == 0


@dataclass(frozen=True)
class CentralShop:
    """A shop on the `single` topology."""

    directory: Path
    url: str
    admin: dict[str, Any]

    def staff_token(self, name: str) -> str:
        """Provision an account with every role and return its token."""
        return self._provision(name, {"roles": ["owner", "moulder", "courier"]})

    def customer_token(self, name: str) -> str:
        """Provision an account with a delivery address and return its token."""
        return self._provision(name, {"delivery": "0x0a"})

    def _provision(self, name: str, more: dict[str, Any]) -> str:
        url = f"{self.admin['urls'][0]}/admin/provision"
        made = ask(url, self.admin["token"], {"prefix": name, "count": 1, **more})
        return str(made["accounts"][0]["token"])

    def ask(self, path: str, token: str, body: Any = None, method: str = "") -> Any:
        """Call the web API with this token and return the response."""
        return ask(self.url + path, token, body, method)

    def orders(self, token: str) -> list[int]:
        """Return the order ids of the token's account."""
        found = self.ask("/api/orders?after=0", token)["orders"]
        return [order["id"] for order in found]


def ask(url: str, token: str, body: Any = None, method: str = "") -> Any:
    """Send an authenticated JSON request: a GET, or a POST if there is a body."""
    data = None if body is None else json.dumps(body).encode()
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    request = urllib.request.Request(url, data, headers, method=method or None)
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.load(response)


@pytest.fixture(scope="package")
def central_shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CentralShop]:
    """Run a single server with its own PostgreSQL."""
    directory = tmp_path_factory.mktemp("single")
    daemon.start_daemon(DeploymentSettings("single", directory), UP_TIMEOUT_S)
    descriptor = json.loads((directory / "descriptor.json").read_text())
    admin = json.loads((directory / "admin.json").read_text())
    yield CentralShop(directory, descriptor["endpoints"][0]["url"], admin)
    daemon.stop_deployment(directory)


@pytest.fixture(scope="session")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chromium]:
    """Yield the browser that all tests share."""
    browser = Chromium(tmp_path_factory.mktemp("downloads"))
    yield browser
    browser.driver.quit()


@pytest.fixture
def visit(chromium: Chromium, tmp_path: Path) -> Iterator[Visit]:
    """Yield a function that opens a page in a new window. Browser errors fail
    the test.
    """
    guests: list[Guest] = []

    def come(
        url: str,
        fragment: str = "",
        size: tuple[int, int] = DESKTOP,
        before: str | None = None,
    ) -> Guest:
        guest = Guest(chromium, url)
        guests.append(guest)
        set_size(guest.driver, size)
        folder = {"behavior": "allow", "downloadPath": str(tmp_path)}
        guest.driver.execute_cdp_cmd("Page.setDownloadBehavior", folder)
        if before is not None:
            script = {"source": before}
            guest.driver.execute_cdp_cmd(
                "Page.addScriptToEvaluateOnNewDocument", script
            )
        guest.open(fragment)
        return guest

    yield come
    homes = {urlsplit(guest.url).netloc for guest in guests}
    homes |= SIBLINGS if homes & SIBLINGS else set()
    homes.update(*(guest.others for guest in guests))
    refusals = {status for guest in guests for status in guest.refusals}
    for guest in guests:
        chromium.close_window(guest.window)
    chromium.forget(homes)  # The next test starts with empty storage.
    assert_clean(chromium.driver, homes, refusals)


MODULES = """
const done = arguments[arguments.length - 1];
const given = [...arguments].slice(0, -1);
const load = (name) => import(`/static/${name}.js`);
(async () => { %s })().then(done, (error) => done(`failed: ${error.stack}`));
"""


@pytest.fixture(scope="package")
def module_window(chromium: Chromium, central_shop: CentralShop) -> str:
    """Open a window on the page's origin, so modules can load without the page."""
    window = chromium.open_window()
    chromium.at(window).get(f"{central_shop.url}/static/candle.svg")
    return window


@pytest.fixture
def in_modules(chromium: Chromium, module_window: str) -> Iterator[Callable[..., Any]]:
    """Yield a function that runs a script, which can use `await load("bytes")` and
    `given`.
    """

    def run(script: str, *given: Any) -> Any:
        driver = chromium.at(module_window)
        return driver.execute_async_script(MODULES % script, *given)

    yield run
    driver = chromium.at(module_window)
    home = urlsplit(driver.current_url).netloc
    assert_clean(driver, {home}, {404})  # The browser requests a favicon.


@pytest.fixture
def buyer(chain_shop: ChainShop, visit: Visit) -> Shopper:
    """Open the chain's shop as a customer with a demo key."""
    return visit(chain_shop.urls[0] + "/shop/", f"#key={chain_shop.keys[1]}")


FOR_EXPERTS = re.compile(
    r"\b(?:block|chain|contract|escrow|gas|hash|key|node|seal|server|session|token"
    r"|validator|wei|eth)(?:s|ed)?\b",
    re.IGNORECASE,
)


def assert_plain(shopper: Shopper) -> None:
    """Assert that the page shows no technical jargon."""
    shopper.heading()
    assert FOR_EXPERTS.findall(shopper.text("body")) == []


def attribute(shopper: Shopper, css: str, name: str) -> str:
    """Wait for an element that has the attribute, and return its value."""
    script = "return document.querySelector(arguments[0])?.getAttribute(arguments[1])"
    return shopper.until(lambda: shopper.driver.execute_script(script, css, name), css)


def view_of(shopper: Shopper) -> str:
    """Wait until a view is shown, and return its name."""
    return attribute(shopper, "#main:not([aria-busy]) h1", "data-view")


def notice(shopper: Shopper, name: str) -> str:
    """Wait for the notice with this event or failure reason, and return its text."""
    css = f"#status :is([data-event='{name}'], [data-reason='{name}'])"
    return shopper.until(lambda: shopper.text(css).rstrip("\u00d7\n "), css)


def unfold(shopper: Shopper, css: str) -> None:
    """Open a <details> element if it is closed."""
    opening = "document.querySelector(arguments[0]).open = true"
    shopper.wait_for(css)
    shopper.driver.execute_script(opening, css)


def enter_by_token(shopper: Shopper, token: str) -> None:
    """Sign in with a token, as the staff of a centralized shop do."""
    unfold(shopper, "#staff")
    shopper.type("#token", token)
    shopper.click("#use-token")
    notice(shopper, "signed-in")


def enter_by_key(shopper: Shopper, key: str) -> None:
    """Sign in with a demo key, as users of a test network do."""
    unfold(shopper, "#test-account")
    shopper.type("#demo-key", key)
    shopper.click("#test-account button")


CHOOSE = """
const labels = [...document.querySelectorAll(".option label")];
for (const name of arguments) labels.find((each) => each.textContent === name).click();
"""


def design(shopper: Shopper, shape: str, size: str, scent: str, quantity: int) -> None:
    """Choose a candle on the workbench."""
    shopper.go("design")
    shopper.driver.execute_script(CHOOSE, shape, size, scent)
    shopper.type("#quantity", str(quantity))


def fill_basket(shopper: Shopper) -> None:
    """Add three small jars and a small taper to the basket, and enter an address."""
    for shape, quantity in (("jar", 2), ("taper", 1), ("jar", 1)):
        design(shopper, shape, "small", "none", quantity)
        shopper.click("#add")
    assert "3 \u00d7 small jar" in shopper.text("#basket")
    shopper.type("#address", "12 Tallow Lane")


def order_number(shopper: Shopper) -> int:
    """Wait for an order's page and return the order's number."""
    title = "#main:not([aria-busy]) h1[data-view='order']"
    return int(attribute(shopper, title, "data-number"))


def until_kept(shopper: Shopper) -> None:
    """Wait until the page is cached and can reload offline."""
    script = """
        const both = [
          caches.match("static/config.json"),
          navigator.serviceWorker.getRegistration(),
        ];
        return Promise.all(both).then(([kept, found]) => !!(kept && found?.active));
    """
    shopper.until(lambda: shopper.driver.execute_script(script), "the page is kept")
