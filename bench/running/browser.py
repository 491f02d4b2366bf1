"""Drives the storefront in real browsers while faults are injected into the target.

    async with open_page_visits(session, folder) as visits:
        await visits.succeed(since_s, within_s)

There are two simulated users, each with a browser, so that one can browse while the
other waits for an order. Each user knows one URL and follows the page's instructions.
The user waits while the page is busy, presses its retry button, repeats an order if the
page says that this is safe, and reloads the page if it failed to load. The users behave
the same on the PostgreSQL shop and on the blockchain shop.
"""

import asyncio
import os
import secrets
import shutil
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import asdict, dataclass
from itertools import cycle
from pathlib import Path
from threading import Event
from typing import Any

import psutil
from selenium.common.exceptions import WebDriverException
from selenium.webdriver import Chrome, ChromeOptions
from selenium.webdriver.chrome.service import Service
from urllib3.exceptions import HTTPError

from chandlery.bench.analysis.spof import compare_orders
from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import KINDS, PAGE_FILE, Act, LineWriter
from chandlery.bench.running.session import BETWEEN_S, LOOKS, OrderSource, SteadySession
from chandlery.bench.targets.launch import open_storefront

BROWSERS = (
    "chromium-headless-shell",  # preferred, because it uses less CPU
    *("chromium", "chromium-browser", "google-chrome", "chrome"),
)
DRIVER = "chromedriver"
ADDRESS_BAR = "WebUIOmniboxPopup,WebUIOmniboxAimPopup,WebUIOmniboxFullPopup"
CLOSES_S = 5.0
# Exceptions raised when the page or the connection to chromedriver fails.
FAILS = (WebDriverException, HTTPError)
LOOK_S = 0.05
PAUSE_S = 0.5  # the delay before a retry
# Seconds before a hung page is reloaded. This is longer than the page's own request
# timeout. The wait doubles after each reload.
HANGS_S = 20.0
ADDRESS = "12 Tallow Lane"
READ = """
const at = (css) => document.querySelector(css);
const is_stranger = !!at("form.workbench a[href='#account']");
const text = (css) => (at(css)?.checkVisibility() ? at(css).innerText : "");
return {
  is_there: location.protocol !== "chrome-error:",
  is_shop: !!at("#main"),
  is_loaded: document.readyState === "complete",
  is_busy: !!at("[aria-busy]"),
  title: text("#main h1"),
  view: at("#main h1")?.dataset.view ?? "",
  order: Number(at("#main h1[data-view='order']")?.dataset.number ?? 0),
  text: text("#main"),
  said: text("#status"),
  reason: at("#status [data-reason], #main [data-reason]")?.dataset.reason ?? "",
  unknown: text("#open-purchases"),
  found: Number(at("#open-purchases a[href^='#order/']")?.hash.slice(7) ?? 0),
  listed: [...document.querySelectorAll("[data-order]")].map((e) => +e.dataset.order),
  shows_price: /\\d/.test(at("#price")?.innerText ?? ""),
  has_button: !!at("#buy"),
  is_stranger,
  can_buy: !!at("#buy:enabled") && !is_stranger,
  can_retry: !!at("#again"),
};
"""
FILL = """
for (const [css, value] of Object.entries(arguments[0])) {
  const field = document.querySelector(css);
  field.value = value;
  field.dispatchEvent(new Event("input", { bubbles: true }));
}
document.querySelector(arguments[1]).click();
"""
THINK_S = 0.5
OPENS_S = 120.0


def browser_paths() -> tuple[str, str]:
    """Return the paths of the browser and its driver, or raise BenchError."""
    browser = next(filter(None, map(shutil.which, BROWSERS)), None)
    driver = shutil.which(DRIVER)
    if browser is None or driver is None:
        missing = "Chromium" if browser is None else DRIVER
        raise BenchError(
            f"there is no {missing} here. Debian: apt-get install chromium "
            "chromium-driver; macOS: brew install --cask chromium chromedriver"
        )
    return browser, driver


def open_chromium(prepare: Callable[[ChromeOptions], None] | None = None) -> Chrome:
    """Start headless Chromium with a fresh profile. `prepare` may set further options.
    Close the browser with `close_chromium`.
    """
    browser, driver = browser_paths()
    options = ChromeOptions()
    options.binary_location = browser
    for flag in ("--headless=new", "--disable-dev-shm-usage", "--lang=en"):
        options.add_argument(flag)
    # Chromium loads two hidden pages for each window's address bar. Turn that off.
    options.add_argument(f"--disable-features={ADDRESS_BAR}")
    # Turn off the animated candle flame, which would be rendered in software at 60
    # frames per second.
    options.add_argument("--force-prefers-reduced-motion")
    if hasattr(os, "geteuid") and os.geteuid() == 0:
        options.add_argument("--no-sandbox")  # the sandbox refuses to run as root
    options.page_load_strategy = "none"  # do not block on a page that hangs
    if prepare is not None:
        prepare(options)
    try:
        return Chrome(options, Service(driver))
    except WebDriverException as error:
        reason = str(error.msg).partition("\n")[0]
        raise BenchError(f"{browser} does not start: {reason}") from None


def close_chromium(opened: Chrome) -> None:
    """Close the browser, kill its remaining processes and delete its profile.

    chromedriver ends only the process that it started. On Debian that process is a
    wrapper script, so the browser's own processes could survive.
    """
    driver = psutil.Process(opened.service.process.pid)
    family = driver.children(recursive=True)
    opened.quit()
    for process in family:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    psutil.wait_procs(family, CLOSES_S)
    profile = opened.capabilities["chrome"]["userDataDir"]
    shutil.rmtree(profile, ignore_errors=True)


@dataclass(frozen=True, slots=True)
class Page:
    """A snapshot of the page's state."""

    is_there: bool = False  # False on the browser's own error page
    is_shop: bool = True
    is_loaded: bool = False
    is_busy: bool = False
    title: str = ""
    text: str = ""
    said: str = ""
    reason: str = ""
    unknown: str = ""
    """The page's text about purchases whose outcome is unknown."""
    found: int = 0
    """The id of an order that the storefront found after the order's confirmation was
    lost. 0 if there is no such order.
    """
    listed: Sequence[int] = ()
    shows_price: bool = False
    has_button: bool = False
    is_stranger: bool = False
    can_buy: bool = False
    can_retry: bool = False
    view: str = ""
    order: int = 0
    """The number of the order that is shown, or 0."""

    @property
    def is_open(self) -> bool:
        """Whether the page shows the shop, rather than nothing or a "closed" notice."""
        return self.view not in ("", "closed")


Enter = Callable[["Shopper"], None]


class Shopper:
    """One simulated user with a browser."""

    def __init__(
        self,
        url: str,
        enter: Enter,
        clock: Callable[[], float] = time.monotonic,
        driver: Chrome | None = None,
    ) -> None:
        """Start a new browser, unless the caller passes one as `driver`. `close` does
        not close a browser that the caller passed.
        """
        self.url = url
        self._enter = enter
        self._clock = clock
        self.driver = driver or open_chromium()
        self._is_guest = driver is not None
        self.gives_up = Event()
        self.bought: list[int] = []
        self._lost_page = False
        self._tries = 0
        self._patience_s = HANGS_S
        self._busy_since_s: float | None = None
        self._steps = {"look": self._look, "buy": self._buy}

    def close(self) -> None:
        """Close the browser and delete its profile, unless the caller owns it."""
        if not self._is_guest:
            close_chromium(self.driver)

    def act(self, kind: str) -> Act:
        """View the catalogue (`kind` "look") or place an order (`kind` "buy"). Retry
        until the action succeeds or the `gives_up` event is set.
        """
        self._lost_page, self._tries, self._busy_since_s = False, 0, None
        self._patience_s = HANGS_S
        began_s, ended_s = self._clock(), None
        if kind == "look" or not self.read().is_there:
            self.load()
        step = self._steps[kind]
        while not self.gives_up.wait(LOOK_S):
            if step(self.read()):
                ended_s = self._clock()
                break
        order = 0 if kind == "look" or ended_s is None else self.bought[-1]
        return Act(kind, began_s, ended_s, self._lost_page, order)

    def read(self) -> Page:
        """Return the page's current state. A page that cannot be read, for example
        during navigation, is reported as busy.
        """
        try:
            return Page(**self.driver.execute_script(READ))
        except FAILS:
            return Page(is_there=True, is_busy=True)

    def load(self, fragment: str = "") -> None:
        """Reload the page, ignoring errors. The next `read` reveals a failed load."""
        self._busy_since_s = None
        with suppress(*FAILS):
            self.driver.get("about:blank")
            self.driver.get(self.url + fragment)

    def fill(self, fields: dict[str, Any], button: str) -> None:
        """Fill in form fields and press a button. Errors are ignored, because the
        elements may have just been removed from the page.
        """
        with suppress(*FAILS):
            self.driver.execute_script(FILL, fields, button)

    def visit(self, name: str) -> None:
        """Navigate to the URL fragment `name`, and let the page start rendering."""
        with suppress(*FAILS):
            self.driver.execute_script("location.hash = arguments[0]", name)
            self.driver.execute_async_script("setTimeout(arguments[0])")

    def _look(self, page: Page) -> bool:
        """Navigate to the catalogue if necessary. Return True once prices show."""
        if page.shows_price:
            return True
        if not self._is_delayed(page):
            self.visit("design")
        return False

    def _buy(self, page: Page) -> bool:
        """Perform the next step of ordering. Return True once the page confirms a new
        order.
        """
        if number := self.named_order(page):
            self.bought.append(number)
            return True
        if not self._is_delayed(page):
            self.go_on(page)
        return False

    def named_order(self, page: Page) -> int:
        """Return the number of a new order that the page shows, or 0."""
        return 0 if page.order in self.bought else page.order

    def go_on(self, page: Page) -> None:
        """Take the next step towards an order: sign in, open the form or submit it."""
        if page.found and page.found not in self.bought:
            self.visit(f"order/{page.found}")
        elif page.is_stranger:
            self._enter(self)
        elif page.can_buy:
            self._pause()
            self.order()
        else:
            self.visit("design")

    def order(self) -> None:
        """Fill in the order form and submit it."""
        self.fill({"#quantity": 1, "#address": ADDRESS}, "#buy")

    def _is_delayed(self, page: Page) -> bool:
        """Handle a busy, failed or missing page by waiting, retrying or reloading.
        Return False if the page is ready for use.
        """
        now_s = time.monotonic()
        if page.is_there and (page.is_busy or not page.is_open):
            self._busy_since_s = self._busy_since_s or now_s
            if now_s - self._busy_since_s > self._patience_s:
                self._lost_page |= not page.is_shop
                self._patience_s *= 2
                self.load()
            return True
        self._busy_since_s = None
        if not page.is_there:
            self._lost_page = True
            self._pause()
            self.load()
        elif page.can_retry:
            self._pause()
            self.fill({}, "#again")
        return not page.is_there or page.can_retry

    def _pause(self) -> None:
        """Wait before each attempt except the first."""
        if self._tries:
            self.gives_up.wait(PAUSE_S)
        self._tries += 1


def with_key(key: str) -> Enter:
    """Return a sign-in function that passes a demo key to the chain's page."""
    return lambda shopper: shopper.load(f"#key={key}")


def with_account(name: str = "") -> Enter:
    """Return a function that signs a user in to the centralized shop. Successive calls
    alternate between registering the account and signing in to it.
    """
    name, password = name or f"page-{secrets.token_hex(4)}", secrets.token_hex(12)
    # Try both buttons in turn: if the response to a registration was lost, the account
    # may already exist.
    buttons = cycle(("#register", "#sign-in"))

    def enter(shopper: Shopper) -> None:
        shopper.visit("account")
        shopper.gives_up.wait(PAUSE_S)
        shopper.fill({"#name": name, "#password": password}, next(buttons))

    return enter


class PageVisits:
    """Two simulated users, of whom one browses and the other buys repeatedly."""

    def __init__(self, people: Sequence[Shopper], writer: LineWriter) -> None:
        self._people = dict(zip(KINDS, people, strict=True))
        self._turns = {kind: asyncio.Lock() for kind in KINDS}
        self._writer = writer
        self._news = asyncio.Event()
        self._wrong = (0, 0)
        self.acts: list[Act] = []

    async def act(self, kind: str) -> None:
        """Repeat the action `kind` ("look" or "buy") until `leave` is called."""
        person = self._people[kind]
        while not person.gives_up.is_set():
            async with self._turns[kind]:
                act = await asyncio.to_thread(person.act, kind)
                self.acts.append(act)
            self._news.set()
            self._writer.line(asdict(act))
            await asyncio.sleep(THINK_S)

    async def succeed(self, since_s: float, within_s: float) -> bool:
        """Wait until each user has finished an action that began after `since_s`.
        Return False on timeout.
        """
        try:
            async with asyncio.timeout(within_s):
                while {a.kind for a in self.acts if a.began_s > since_s} != {*KINDS}:
                    self._news.clear()
                    await self._news.wait()
        except TimeoutError:
            return False
        return True

    async def count_orders(self, source: OrderSource) -> tuple[int, int]:
        """Return the numbers of duplicated and lost browser orders since the last call.

        The simulated buyer is paused while the stored orders are read. If the buyer's
        current purchase hangs, the orders are read without waiting for that purchase.
        """
        turn, is_open = self._turns["buy"], False
        try:
            async with asyncio.timeout(OPENS_S):
                await turn.acquire()
        except TimeoutError:
            is_open = True
        try:
            found = (0, 0)
            for look in range(LOOKS):
                if look:
                    await source.wait(BETWEEN_S)
                orders = (await source.audit()).orders
                there = {order.order for order in orders if order.customer == -1}
                named = {str(act.order) for act in self.acts if act.order}
                found = compare_orders(named, there, is_open)
                if not any(found):
                    break
        finally:
            if not is_open:
                turn.release()
        before, self._wrong = self._wrong, found
        return max(0, found[0] - before[0]), max(0, found[1] - before[1])

    def leave(self) -> None:
        """Make both users stop."""
        for person in self._people.values():
            person.gives_up.set()


@asynccontextmanager
async def open_page_visits(
    session: SteadySession, folder: Path
) -> AsyncIterator[PageVisits]:
    """Start two simulated browser users, one who browses and one who buys. Raises
    BenchError if they cannot use the storefront before any fault is injected.
    """
    url, enter = await asyncio.to_thread(open_page, session)

    def clock() -> float:
        return session.now_s

    async with AsyncExitStack() as stack:
        people = []
        for _ in KINDS:
            person = await asyncio.to_thread(Shopper, url, enter, clock)
            people.append(person)
            stack.push_async_callback(asyncio.to_thread, person.close)
        writer = LineWriter(folder / PAGE_FILE)
        stack.callback(writer.close)
        visits = PageVisits(people, writer)
        tasks = [asyncio.create_task(visits.act(kind)) for kind in KINDS]
        try:
            if not await visits.succeed(0.0, OPENS_S):
                raise BenchError("no browser order succeeded before the first fault")
            yield visits
        finally:
            visits.leave()
            await asyncio.gather(*tasks)


def open_page(session: SteadySession) -> tuple[str, Enter]:
    """Return the storefront's URL and the function that signs a user in."""
    storefront = open_storefront(session.running)
    enter = with_key(storefront.key) if storefront.key else with_account()
    return storefront.url, enter
