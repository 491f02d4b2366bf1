"""A headless Chromium as shoppers use it, and what it must never have to complain of.

`Shopper` finds controls as people do (by role, label or text). Every test can end with
`assert_clean`: what the browser logged and requested. `Chromium` is one browser for
many tests, in which each `Guest` has a window.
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
    StaleElementReferenceException,
    TimeoutException,
)
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.wait import WebDriverWait

from chandlery.bench.browser import DRIVER, open_chromium
from tests.programs import require

DEADLINE_S = 45.0
AWAY = 0
SCHEMES = ("http", "https")
DESKTOP = (1200, 1000)
PHONE = (375, 812)
VANISHING = (StaleElementReferenceException,)  # the page renders itself anew
# A click is a press and a release at one place: the driver says nothing where the page
# replaces or moves the control between them.
AIM = """
const [element, css] = arguments;
element.scrollIntoView({ block: "center" });
window.isClickDue = true;
const hear = ({ target }) => target.closest(css) && (window.isClickDue = false);
window.addEventListener("click", hear, { capture: true });
"""


def open_window(size: tuple[int, int], downloads: Path) -> webdriver.Chrome:
    """A browser whose logs tell all that happens. Downloads go to the folder."""

    def prepare(options: webdriver.ChromeOptions) -> None:
        # Nodes of tests sign their own certificates; a page is kept by no others.
        options.add_argument("--ignore-certificate-errors")
        options.page_load_strategy = "normal"
        folder = {"download.default_directory": str(downloads)}
        options.add_experimental_option("prefs", folder)
        logs = {"browser": "ALL", "performance": "ALL"}
        options.set_capability("goog:loggingPrefs", logs)

    driver = open_chromium(prepare)
    set_size(driver, size)
    return driver


def other_processes() -> set[psutil.Process]:
    """Those below this one, except a shared browser's: it starts some when it likes."""
    own = psutil.Process()
    found = set(own.children(recursive=True))
    for child in own.children():
        with suppress(psutil.NoSuchProcess):
            if child.name() == DRIVER:
                found -= set(child.children(recursive=True))
    return found


def set_size(driver: webdriver.Chrome, size: tuple[int, int]) -> None:
    """The size of the window that the driver talks to."""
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
    """No complaint in the console, no violation of the policy, no request elsewhere,
    since the last time. Browsers note every answer that refuses, and servers that are
    away; those with the statuses in `refusals` were asked for, AWAY for the latter."""
    expected = [f"the server responded with a status of {n}" for n in refusals or ()]
    if AWAY in (refusals or ()):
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
    """One browser window at one shop."""

    def __init__(self, driver: webdriver.Chrome, url: str) -> None:
        self._driver = driver
        self.url = url
        self.refusals: set[int] = set()
        self.others: set[str] = set()
        """Servers beside its own that the page may ask."""

    @property
    def driver(self) -> webdriver.Chrome:
        """The browser, talking to this window."""
        return self._driver

    def open(self, fragment: str = "") -> None:
        """Load the page anew."""
        self.driver.get("about:blank")
        self.driver.get(f"{self.url}{fragment}")
        self.heading()

    def go(self, name: str) -> None:
        """Follow a link of the navigation."""
        self.click(f"#pages a[href='#{name}']")
        self.wait_for(f"#main[data-route='#{name}']:not([aria-busy])")

    def find(self, css: str) -> WebElement | None:
        found = self.driver.find_elements(By.CSS_SELECTOR, css)
        return found[0] if found else None

    def wait_for(self, css: str) -> WebElement:
        found: WebElement = self.until(lambda: self.find(css), css)
        return found

    def until(self, probe: Callable[[], Any], what: str) -> Any:
        """The first true answer; fails with what the page says then."""
        try:
            waiting = WebDriverWait(self.driver, DEADLINE_S, 0.1, VANISHING)
            return waiting.until(lambda _: probe())
        except TimeoutException as error:
            shown = self.driver.find_element(By.TAG_NAME, "body").text
            raise AssertionError(f"never came: {what}\n{shown}") from error

    def heading(self) -> str:
        """The view's title, once it is shown and nothing is under way."""
        return self.text("#main:not([aria-busy]) h1")

    def click(self, css: str) -> None:
        """Once it is there and enabled; again if the page renders just then."""

        def clicked() -> bool:
            element = self.find(f"{css}:not(:disabled)")
            if element is None:
                return False
            self.driver.execute_script(AIM, element, css)
            try:
                element.click()
            except ElementClickInterceptedException:
                return False
            return not self.driver.execute_script("return window.isClickDue")

        self.until(clicked, f"{css}, to be clicked")

    def choose(self, kind: str, name: str) -> None:
        """Pick an option of the workbench by its name."""
        self.driver.find_element(
            By.XPATH,
            f"//fieldset[legend[.='{kind}']]//label[span[.='{name}']]"
            "/preceding-sibling::input",
        ).send_keys(Keys.SPACE)

    def type(self, css: str, text: str) -> None:
        """Replace what a field holds, all at once."""
        select = "arguments[0].focus(); arguments[0].select()"
        self.driver.execute_script(select, self.wait_for(css))
        self.driver.execute_cdp_cmd("Input.insertText", {"text": text})

    def text(self, css: str) -> str:
        """Once it is there; again if the page renders just then."""

        def read() -> list[str]:
            element = self.find(css)
            return [] if element is None else [str(element.text)]

        return self.until(read, css)[0]

    def focused(self) -> WebElement:
        return self.driver.switch_to.active_element

    def press(self, *keys: str) -> None:
        webdriver.ActionChains(self.driver).send_keys(*keys).perform()

    def tab_to(self, css: str, most: int = 60) -> None:
        """Reach a control with the Tab key alone."""
        for _ in range(most):
            self.press(Keys.TAB)
            if self.driver.execute_script(
                "return document.activeElement.matches(arguments[0])", css
            ):
                return
        raise AssertionError(f"{css} is not reached by {most} tabs")

    def width_overflow(self) -> int:
        """How many pixels of the page lie outside the window."""
        return int(
            self.driver.execute_script(
                "return document.documentElement.scrollWidth - innerWidth"
            )
        )

    def screenshot(self, path: Path) -> None:
        """The whole page, as tall as it is."""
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
        """The page's server will be away."""
        self.refusals.add(AWAY)

    def expect_refusals(self, *statuses: int) -> None:
        """Browsers note every answer that refuses; these were asked for."""
        self.refusals.update(statuses)

    def assert_clean(self) -> None:
        """See the function of this name."""
        assert_clean(self.driver, {urlsplit(self.url).netloc}, self.refusals)


class Chromium:
    """One browser for many tests. The window it starts with stays empty."""

    def __init__(self, downloads: Path) -> None:
        """Skips the test where there is no browser."""
        require("chromium")
        self.driver = open_window(DESKTOP, downloads)
        self._home = self._at = self.driver.current_window_handle

    def at(self, window: str) -> webdriver.Chrome:
        """The driver, talking to this window."""
        if window != self._at:
            self.driver.switch_to.window(window)
            self._at = window
        return self.driver

    def open_window(self) -> str:
        """A window, not a tab: pages in the background would rest."""
        self.at(self._home).switch_to.new_window("window")
        self._at = self.driver.current_window_handle
        return self._at

    def close_window(self, window: str) -> None:
        self.at(window).close()
        self.driver.switch_to.window(self._home)
        self._at = self._home

    def forget(self, homes: set[str]) -> None:
        """All that pages of these servers have left behind."""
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
