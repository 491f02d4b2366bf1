"""Helpers that drive a headless Chromium and check its logs for errors.

`Shopper` finds controls by role, label or text. `assert_clean` checks what the browser
logged and requested. `Chromium` is a browser shared by many tests, in which each
`Guest` has its own window.
"""

import base64
import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psutil
from selenium import webdriver
from selenium.common.exceptions import (
    ElementClickInterceptedException,
    ElementNotInteractableException,
    StaleElementReferenceException,
    TimeoutException,
)
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.wait import WebDriverWait

from chandlery.bench.running.browser import CHROMEDRIVER_EXECUTABLE, open_chromium
from tests.programs import require

DEADLINE_S = 90.0
AWAY = 0
OVERLOADED = 429  # On a busy machine, a node may ask any page to retry.
SCHEMES = ("http", "https")
DESKTOP = (1200, 1000)
PHONE = (375, 812)
VANISHING = (StaleElementReferenceException,)  # raised when the page re-renders
# A click is a press and a release at one position. WebDriver reports no error if the
# page replaces or moves the control between the two.
AIM = """
const [element, css] = arguments;
element.scrollIntoView({ block: "center" });
window.isClickDue = true;
const hear = ({ target }) => target.closest(css) && (window.isClickDue = false);
window.addEventListener("click", hear, { capture: true });
"""
SELECT = """
const field = document.querySelector(arguments[0]);
field?.focus();
field?.select();
return field === document.activeElement;
"""


def open_window(size: tuple[int, int], downloads: Path) -> webdriver.Chrome:
    """Start a browser with full logging that saves downloads to the given directory."""

    def prepare(options: webdriver.ChromeOptions) -> None:
        # Test nodes use self-signed certificates, and browsers otherwise refuse to
        # cache their pages.
        options.add_argument("--ignore-certificate-errors")
        options.page_load_strategy = "normal"
        folder = {"download.default_directory": str(downloads)}
        options.add_experimental_option("prefs", folder)
        logs = {"browser": "ALL", "performance": "ALL"}
        options.set_capability("goog:loggingPrefs", logs)

    driver = open_chromium(prepare)
    driver.set_script_timeout(DEADLINE_S)
    set_size(driver, size)
    return driver


def other_processes() -> set[psutil.Process]:
    """Return all descendant processes except a shared browser's, which come and go."""
    own = psutil.Process()
    found = set(own.children(recursive=True))
    for child in own.children():
        with suppress(psutil.NoSuchProcess):
            if child.name() == CHROMEDRIVER_EXECUTABLE:
                found -= set(child.children(recursive=True))
    return found


def set_size(driver: webdriver.Chrome, size: tuple[int, int]) -> None:
    """Set the size of the driver's current window."""
    metrics = {
        "width": size[0],
        "height": size[1],
        "deviceScaleFactor": 1,
        "mobile": size == PHONE,
    }
    driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)


def assert_clean(
    driver: webdriver.Chrome, homes: set[str], refusals: set[int] | None = None
) -> None:
    """Assert that there was no console error, policy violation or foreign request since
    the last check. Browsers log every HTTP error, so `refusals` lists the expected
    statuses, with AWAY for an unreachable server.
    """
    statuses = {OVERLOADED, *(refusals or ())}
    expected = [f"the server responded with a status of {n}" for n in statuses]
    if AWAY in statuses:
        expected += ["net::ERR_CONNECTION_REFUSED", "net::ERR_EMPTY_RESPONSE"]
        expected += ["net::ERR_CONNECTION_RESET", "net::ERR_FAILED"]
        expected += ["net::ERR_TIMED_OUT"]
    logged = [entry["message"] for entry in driver.get_log("browser")]
    complaints = [line for line in logged if not any(said in line for said in expected)]
    assert complaints == [], complaints
    asked = set()
    for entry in driver.get_log("performance"):
        message = json.loads(entry["message"])["message"]
        if message["method"] == "Network.requestWillBeSent":
            url = urlsplit(message["params"]["request"]["url"])
            if url.scheme in {"http", "https", "ws", "wss"}:
                asked.add(url.netloc)
    assert asked <= homes, asked


class Shopper:
    """One browser window that shows one shop."""

    def __init__(self, driver: webdriver.Chrome, url: str) -> None:
        self._driver = driver
        self.url = url
        self.refusals: set[int] = set()
        self.others: set[str] = set()
        """Other servers that the page is allowed to contact."""

    @property
    def driver(self) -> webdriver.Chrome:
        """Return the driver, switched to this window."""
        return self._driver

    def open(self, fragment: str = "") -> None:
        """Load the page from scratch."""
        self.driver.get("about:blank")
        self.driver.get(f"{self.url}{fragment}")
        self.heading()

    def go(self, name: str) -> None:
        """Follow a navigation link."""
        self.click(f"#pages a[href='#{name}']")
        self.wait_for(f"#main[data-route='#{name}']:not([aria-busy])")

    def find(self, css: str) -> WebElement | None:
        found = self.driver.find_elements(By.CSS_SELECTOR, css)
        return found[0] if found else None

    def wait_for(self, css: str) -> WebElement:
        found: WebElement = self.until(lambda: self.find(css), css)
        return found

    def until(self, probe: Callable[[], Any], what: str) -> Any:
        """Return the probe's first true result, or fail with the page's
        current text.
        """
        try:
            waiting = WebDriverWait(self.driver, DEADLINE_S, 0.1, VANISHING)
            return waiting.until(lambda _: probe())
        except TimeoutException as error:
            shown = self.driver.find_element(By.TAG_NAME, "body").text
            raise AssertionError(f"never came: {what}\n{shown}") from error

    def heading(self) -> str:
        """Wait until the view has finished loading and return its title."""
        return self.text("#main:not([aria-busy]) h1")

    def click(self, css: str) -> None:
        """Click the element once it is enabled, retrying if the page re-renders."""

        def clicked() -> bool:
            element = self.find(f"{css}:not(:disabled)")
            if element is None:
                return False
            self.driver.execute_script(AIM, element, css)
            try:
                element.click()
            except ElementClickInterceptedException, ElementNotInteractableException:
                return False
            return not self.driver.execute_script("return window.isClickDue")

        self.until(clicked, f"{css}, to be clicked")

    def choose(self, kind: str, name: str) -> None:
        """Select a workbench option by name."""
        self.driver.find_element(
            By.XPATH,
            f"//fieldset[legend[.='{kind}']]//label[span[.='{name}']]"
            "/preceding-sibling::input",
        ).send_keys(Keys.SPACE)

    def type(self, css: str, text: str) -> None:
        """Replace the contents of a field in one input event."""
        self.until(lambda: self.driver.execute_script(SELECT, css), css)
        self.driver.execute_cdp_cmd("Input.insertText", {"text": text})

    def text(self, css: str) -> str:
        """Wait for the element and return its text, retrying if the page re-renders."""

        def read() -> list[str]:
            element = self.find(css)
            return [] if element is None else [str(element.text)]

        return self.until(read, css)[0]

    def focused(self) -> WebElement:
        return self.driver.switch_to.active_element

    def press(self, *keys: str) -> None:
        webdriver.ActionChains(self.driver).send_keys(*keys).perform()

    def tab_to(self, css: str, most: int = 60) -> None:
        """Move the focus to a control using only the Tab key."""
        for _ in range(most):
            self.press(Keys.TAB)
            if self.driver.execute_script(
                "return document.activeElement.matches(arguments[0])", css
            ):
                return
        raise AssertionError(f"{css} is not reached by {most} tabs")

    def width_overflow(self) -> int:
        """Return the page's horizontal overflow in pixels."""
        return int(
            self.driver.execute_script(
                "return document.documentElement.scrollWidth - innerWidth"
            )
        )

    def screenshot(self, path: Path) -> None:
        """Save a screenshot of the full page."""
        height = self.driver.execute_script(
            "return document.documentElement.scrollHeight"
        )
        width = self.driver.execute_script("return innerWidth")
        clip = {"x": 0, "y": 0, "width": width, "height": height, "scale": 1}
        picture = self.driver.execute_cdp_cmd(
            "Page.captureScreenshot", {"captureBeyondViewport": True, "clip": clip}
        )
        path.write_bytes(base64.b64decode(picture["data"]))

    def expect_outage(self) -> None:
        """Allow connection errors from the page's server in the browser log."""
        self.refusals.add(AWAY)

    def expect_refusals(self, *statuses: int) -> None:
        """Allow these HTTP error statuses in the browser log."""
        self.refusals.update(statuses)

    def assert_clean(self) -> None:
        """Run the module's `assert_clean` for this window."""
        assert_clean(self.driver, {urlsplit(self.url).netloc}, self.refusals)


class Chromium:
    """A browser shared by many tests. Its initial window stays empty."""

    def __init__(self, downloads: Path) -> None:
        """Start the browser, or skip the test if none is installed."""
        require("chromium")
        self.driver = open_window(DESKTOP, downloads)
        self._home = self._at = self.driver.current_window_handle

    def at(self, window: str) -> webdriver.Chrome:
        """Return the driver, switched to this window."""
        if window != self._at:
            self.driver.switch_to.window(window)
            self._at = window
        return self.driver

    def open_window(self) -> str:
        """Open a window rather than a tab, because background tabs are throttled."""
        self.at(self._home).switch_to.new_window("window")
        self._at = self.driver.current_window_handle
        return self._at

    def close_window(self, window: str) -> None:
        self.at(window).close()
        self.driver.switch_to.window(self._home)
        self._at = self._home

    def forget(self, homes: set[str]) -> None:
        """Clear all data stored by pages of these servers."""
        driver = self.at(self._home)
        for origin in (f"{scheme}://{h}" for h in homes for scheme in SCHEMES):
            what = {"origin": origin, "storageTypes": "all"}
            driver.execute_cdp_cmd("Storage.clearDataForOrigin", what)
        driver.execute_cdp_cmd("Network.clearBrowserCookies", {})


class Guest(Shopper):
    """A shopper with a window in a shared browser."""

    def __init__(self, chromium: Chromium, url: str) -> None:
        super().__init__(chromium.driver, url)
        self._chromium = chromium
        self.window = chromium.open_window()

    @property
    def driver(self) -> webdriver.Chrome:
        return self._chromium.at(self.window)
