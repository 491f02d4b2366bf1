"""Drives the storefront in real browsers while faults are injected into the target.

    async with open_browser_load(session, folder) as visits:
        await visits.wait_for_browse_and_purchase(since_s, within_s)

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

from chandlery.bench.analysis.failures.spof import count_duplicated_and_lost_orders
from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import (
    BROWSER_ACTION_KINDS,
    BROWSER_ACTIONS_FILE,
    BrowserAction,
    LineWriter,
)
from chandlery.bench.running.session import (
    AUDITS_TO_CONFIRM_LOSS,
    PAUSE_BETWEEN_FAULTS_S,
    AuditableSession,
    SteadyLoadSession,
)
from chandlery.bench.targets.launch import prepare_storefront

BROWSER_EXECUTABLES = (
    "chromium-headless-shell",  # preferred, because it uses less CPU
    "chromium",
    "chromium-browser",
    "google-chrome",
    "chrome",
)
CHROMEDRIVER_EXECUTABLE = "chromedriver"
DISABLED_CHROMIUM_FEATURES = (
    "WebUIOmniboxPopup,WebUIOmniboxAimPopup,WebUIOmniboxFullPopup"
)
BROWSER_EXIT_TIMEOUT_S = 5.0
# Exceptions raised when the page or the connection to chromedriver fails.
DRIVER_ERRORS = (WebDriverException, HTTPError)
PAGE_POLL_INTERVAL_S = 0.05
USER_RETRY_PAUSE_S = 0.5  # the delay before a retry
# Seconds before a hung page is reloaded. This is longer than the page's own request
# timeout. The wait doubles after each reload.
PAGE_HANG_TIMEOUT_S = 20.0
DELIVERY_ADDRESS = "12 Tallow Lane"
READ_PAGE_SCRIPT = """
const at = (css) => document.querySelector(css);
const needs_sign_in = !!at("form.workbench a[href='#account']");
const text = (css) => (at(css)?.checkVisibility() ? at(css).innerText : "");
return {
  is_reachable: location.protocol !== "chrome-error:",
  is_storefront: !!at("#main"),
  is_loaded: document.readyState === "complete",
  is_busy: !!at("[aria-busy]"),
  title: text("#main h1"),
  view_name: at("#main h1")?.dataset.view ?? "",
  shown_order_number: Number(at("#main h1[data-view='order']")?.dataset.number ?? 0),
  text: text("#main"),
  status_message: text("#status"),
  error_reason: at("#status [data-reason], #main [data-reason]")?.dataset.reason ?? "",
  unconfirmed_purchases_text: text("#open-purchases"),
  recovered_order_number:
    Number(at("#open-purchases a[href^='#order/']")?.hash.slice(7) ?? 0),
  listed_order_numbers:
    [...document.querySelectorAll("[data-order]")].map((e) => +e.dataset.order),
  shows_price: /\\d/.test(at("#price")?.innerText ?? ""),
  has_buy_button: !!at("#buy"),
  needs_sign_in,
  can_buy: !!at("#buy:enabled") && !needs_sign_in,
  can_retry: !!at("#again"),
};
"""
FILL_FORM_SCRIPT = """
for (const [css, value] of Object.entries(arguments[0])) {
  const field = document.querySelector(css);
  field.value = value;
  field.dispatchEvent(new Event("input", { bubbles: true }));
}
document.querySelector(arguments[1]).click();
"""
THINK_TIME_S = 0.5
WAIT_FOR_USERS_TIMEOUT_S = 120.0


def browser_paths() -> tuple[str, str]:
    """Return the paths of the browser and its driver, or raise BenchError."""
    browser = next(filter(None, map(shutil.which, BROWSER_EXECUTABLES)), None)
    driver = shutil.which(CHROMEDRIVER_EXECUTABLE)
    if browser is None or driver is None:
        missing = "Chromium" if browser is None else CHROMEDRIVER_EXECUTABLE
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
    options.add_argument(f"--disable-features={DISABLED_CHROMIUM_FEATURES}")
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
    descendants = driver.children(recursive=True)
    opened.quit()
    for process in descendants:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    psutil.wait_procs(descendants, BROWSER_EXIT_TIMEOUT_S)
    profile = opened.capabilities["chrome"]["userDataDir"]
    shutil.rmtree(profile, ignore_errors=True)


@dataclass(frozen=True, slots=True)
class PageState:
    """A snapshot of the page's state."""

    is_reachable: bool = False  # False on the browser's own error page
    is_storefront: bool = True
    is_loaded: bool = False
    is_busy: bool = False
    title: str = ""
    text: str = ""
    status_message: str = ""
    error_reason: str = ""
    unconfirmed_purchases_text: str = ""
    """The page's text about purchases whose outcome is unknown."""
    recovered_order_number: int = 0
    """The id of an order that the storefront found after the order's confirmation was
    lost. 0 if there is no such order.
    """
    listed_order_numbers: Sequence[int] = ()
    shows_price: bool = False
    has_buy_button: bool = False
    needs_sign_in: bool = False
    can_buy: bool = False
    can_retry: bool = False
    view_name: str = ""
    shown_order_number: int = 0
    """The number of the order that is shown, or 0."""

    @property
    def is_shop_open(self) -> bool:
        """Whether the page shows the shop, rather than nothing or a "closed" notice."""
        return self.view_name not in ("", "closed")


SignInFunction = Callable[["BrowserUser"], None]


class BrowserUser:
    """One simulated user with a browser."""

    def __init__(
        self,
        url: str,
        sign_in: SignInFunction,
        clock: Callable[[], float] = time.monotonic,
        driver: Chrome | None = None,
    ) -> None:
        """Start a new browser, unless the caller passes one as `driver`. `close` does
        not close a browser that the caller passed.
        """
        self.url = url
        self._sign_in = sign_in
        self._clock = clock
        self.driver = driver or open_chromium()
        self._is_driver_borrowed = driver is not None
        self.stop_requested = Event()
        self.order_numbers: list[int] = []
        self._has_page_load_failed = False
        self._action_attempt_count = 0
        self._page_hang_timeout_s = PAGE_HANG_TIMEOUT_S
        self._page_busy_since_s: float | None = None
        self._step_by_action_kind = {
            "look": self._advance_browsing,
            "buy": self._advance_purchase,
        }

    def close(self) -> None:
        """Close the browser and delete its profile, unless the caller owns it."""
        if not self._is_driver_borrowed:
            close_chromium(self.driver)

    def perform_action(self, kind: str) -> BrowserAction:
        """View the catalogue (`kind` "look") or place an order (`kind` "buy"). Retry
        until the action succeeds or the `stop_requested` event is set.
        """
        self._has_page_load_failed = False
        self._action_attempt_count = 0
        self._page_busy_since_s = None
        self._page_hang_timeout_s = PAGE_HANG_TIMEOUT_S
        began_s = self._clock()
        ended_s = None
        if kind == "look" or not self.read_page().is_reachable:
            self.reload_page()
        step = self._step_by_action_kind[kind]
        while not self.stop_requested.wait(PAGE_POLL_INTERVAL_S):
            if step(self.read_page()):
                ended_s = self._clock()
                break
        order = 0 if kind == "look" or ended_s is None else self.order_numbers[-1]
        return BrowserAction(kind, began_s, ended_s, self._has_page_load_failed, order)

    def read_page(self) -> PageState:
        """Return the page's current state. A page that cannot be read, for example
        during navigation, is reported as busy.
        """
        try:
            return PageState(**self.driver.execute_script(READ_PAGE_SCRIPT))
        except DRIVER_ERRORS:
            return PageState(is_reachable=True, is_busy=True)

    def reload_page(self, fragment: str = "") -> None:
        """Reload the page, ignoring errors. The next `read_page` reveals a
        failed load.
        """
        self._page_busy_since_s = None
        with suppress(*DRIVER_ERRORS):
            self.driver.get("about:blank")
            self.driver.get(self.url + fragment)

    def submit_form(self, fields: dict[str, Any], button: str) -> None:
        """Fill in form fields and press a button. Errors are ignored, because the
        elements may have just been removed from the page.
        """
        with suppress(*DRIVER_ERRORS):
            self.driver.execute_script(FILL_FORM_SCRIPT, fields, button)

    def navigate(self, name: str) -> None:
        """Navigate to the URL fragment `name`, and let the page start rendering."""
        with suppress(*DRIVER_ERRORS):
            self.driver.execute_script("location.hash = arguments[0]", name)
            self.driver.execute_async_script("setTimeout(arguments[0])")

    def _advance_browsing(self, page: PageState) -> bool:
        """Navigate to the catalogue if necessary. Return True once prices show."""
        if page.shows_price:
            return True
        if not self._handle_unready_page(page):
            self.navigate("design")
        return False

    def _advance_purchase(self, page: PageState) -> bool:
        """Perform the next step of ordering. Return True once the page confirms a new
        order.
        """
        if number := self.find_new_order_number(page):
            self.order_numbers.append(number)
            return True
        if not self._handle_unready_page(page):
            self.advance_checkout(page)
        return False

    def find_new_order_number(self, page: PageState) -> int:
        """Return the number of a new order that the page shows, or 0."""
        return (
            0
            if page.shown_order_number in self.order_numbers
            else page.shown_order_number
        )

    def advance_checkout(self, page: PageState) -> None:
        """Take the next step towards an order: sign in, open the form or submit it."""
        if (
            page.recovered_order_number
            and page.recovered_order_number not in self.order_numbers
        ):
            self.navigate(f"order/{page.recovered_order_number}")
        elif page.needs_sign_in:
            self._sign_in(self)
        elif page.can_buy:
            self._pause_before_retry()
            self.submit_order()
        else:
            self.navigate("design")

    def submit_order(self) -> None:
        """Fill in the order form and submit it."""
        self.submit_form({"#quantity": 1, "#address": DELIVERY_ADDRESS}, "#buy")

    def _handle_unready_page(self, page: PageState) -> bool:
        """Handle a busy, failed or missing page by waiting, retrying or reloading.
        Return False if the page is ready for use.
        """
        now_s = time.monotonic()
        if page.is_reachable and (page.is_busy or not page.is_shop_open):
            self._page_busy_since_s = self._page_busy_since_s or now_s
            if now_s - self._page_busy_since_s > self._page_hang_timeout_s:
                self._has_page_load_failed |= not page.is_storefront
                self._page_hang_timeout_s *= 2
                self.reload_page()
            return True
        self._page_busy_since_s = None
        if not page.is_reachable:
            self._has_page_load_failed = True
            self._pause_before_retry()
            self.reload_page()
        elif page.can_retry:
            self._pause_before_retry()
            self.submit_form({}, "#again")
        return not page.is_reachable or page.can_retry

    def _pause_before_retry(self) -> None:
        """Wait before each attempt except the first."""
        if self._action_attempt_count:
            self.stop_requested.wait(USER_RETRY_PAUSE_S)
        self._action_attempt_count += 1


def sign_in_with_key(key: str) -> SignInFunction:
    """Return a sign-in function that passes a demo key to the chain's page."""
    return lambda user: user.reload_page(f"#key={key}")


def sign_in_with_account(name: str = "") -> SignInFunction:
    """Return a function that signs a user in to the centralized shop. Successive calls
    alternate between registering the account and signing in to it.
    """
    name, password = name or f"page-{secrets.token_hex(4)}", secrets.token_hex(12)
    # Try both buttons in turn: if the response to a registration was lost, the account
    # may already exist.
    buttons = cycle(("#register", "#sign-in"))

    def sign_in(user: BrowserUser) -> None:
        user.navigate("account")
        user.stop_requested.wait(USER_RETRY_PAUSE_S)
        user.submit_form({"#name": name, "#password": password}, next(buttons))

    return sign_in


class SimulatedBrowserUsers:
    """Two simulated users, of whom one browses and the other buys repeatedly."""

    def __init__(self, people: Sequence[BrowserUser], writer: LineWriter) -> None:
        self._users = dict(zip(BROWSER_ACTION_KINDS, people, strict=True))
        self._action_locks = {kind: asyncio.Lock() for kind in BROWSER_ACTION_KINDS}
        self._action_log_writer = writer
        self._action_finished_event = asyncio.Event()
        self._reported_anomaly_counts = (0, 0)
        self.recorded_actions: list[BrowserAction] = []

    async def repeat_action_until_stopped(self, kind: str) -> None:
        """Repeat the action `kind` ("look" or "buy") until `stop_users` is called."""
        user = self._users[kind]
        while not user.stop_requested.is_set():
            async with self._action_locks[kind]:
                action = await asyncio.to_thread(user.perform_action, kind)
                self.recorded_actions.append(action)
            self._action_finished_event.set()
            self._action_log_writer.write_line(asdict(action))
            await asyncio.sleep(THINK_TIME_S)

    async def wait_for_browse_and_purchase(
        self, since_s: float, within_s: float
    ) -> bool:
        """Wait until each user has finished an action that began after `since_s`.
        Return False on timeout.
        """
        try:
            async with asyncio.timeout(within_s):
                while {
                    a.kind for a in self.recorded_actions if a.began_at_s > since_s
                } != {*BROWSER_ACTION_KINDS}:
                    self._action_finished_event.clear()
                    await self._action_finished_event.wait()
        except TimeoutError:
            return False
        return True

    async def count_order_anomalies(self, source: AuditableSession) -> tuple[int, int]:
        """Return the numbers of duplicated and lost browser orders since the last call.

        The simulated buyer is paused while the stored orders are read. If the buyer's
        current purchase hangs, the orders are read without waiting for that purchase.
        """
        lock = self._action_locks["buy"]
        is_buying = False
        try:
            async with asyncio.timeout(WAIT_FOR_USERS_TIMEOUT_S):
                await lock.acquire()
        except TimeoutError:
            is_buying = True
        try:
            anomalies = (0, 0)
            for attempt in range(AUDITS_TO_CONFIRM_LOSS):
                if attempt:
                    await source.wait(PAUSE_BETWEEN_FAULTS_S)
                orders = (await source.audit()).orders
                stored_ids = {
                    order.order_id for order in orders if order.customer == -1
                }
                confirmed_ids = {
                    str(a.order_number) for a in self.recorded_actions if a.order_number
                }
                anomalies = count_duplicated_and_lost_orders(
                    confirmed_ids, stored_ids, is_buying
                )
                if not any(anomalies):
                    break
        finally:
            if not is_buying:
                lock.release()
        previous = self._reported_anomaly_counts
        self._reported_anomaly_counts = anomalies
        return max(0, anomalies[0] - previous[0]), max(0, anomalies[1] - previous[1])

    def stop_users(self) -> None:
        """Make both users stop."""
        for user in self._users.values():
            user.stop_requested.set()


@asynccontextmanager
async def open_browser_load(
    session: SteadyLoadSession, folder: Path
) -> AsyncIterator[SimulatedBrowserUsers]:
    """Start two simulated browser users, one who browses and one who buys. Raises
    BenchError if they cannot use the storefront before any fault is injected.
    """
    url, sign_in = await asyncio.to_thread(prepare_storefront_sign_in, session)

    def clock() -> float:
        return session.now_s

    async with AsyncExitStack() as stack:
        users = []
        for _ in BROWSER_ACTION_KINDS:
            user = await asyncio.to_thread(BrowserUser, url, sign_in, clock)
            users.append(user)
            stack.push_async_callback(asyncio.to_thread, user.close)
        writer = LineWriter(folder / BROWSER_ACTIONS_FILE)
        stack.callback(writer.close)
        browser_load = SimulatedBrowserUsers(users, writer)
        tasks = [
            asyncio.create_task(browser_load.repeat_action_until_stopped(kind))
            for kind in BROWSER_ACTION_KINDS
        ]
        try:
            if not await browser_load.wait_for_browse_and_purchase(
                0.0, WAIT_FOR_USERS_TIMEOUT_S
            ):
                raise BenchError("no browser order succeeded before the first fault")
            yield browser_load
        finally:
            browser_load.stop_users()
            await asyncio.gather(*tasks)


def prepare_storefront_sign_in(
    session: SteadyLoadSession,
) -> tuple[str, SignInFunction]:
    """Return the storefront's URL and the function that signs a user in."""
    storefront = prepare_storefront(session.running_target)
    sign_in = (
        sign_in_with_key(storefront.demo_private_key)
        if storefront.demo_private_key
        else sign_in_with_account()
    )
    return storefront.url, sign_in
