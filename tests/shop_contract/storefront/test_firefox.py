"""Tests of buying on both backends in Firefox, with storage blocked."""

from collections.abc import Iterator
from typing import Any

import pytest
from selenium import webdriver
from selenium.webdriver.firefox.service import Service

from tests.browser import Shopper
from tests.programs import firefox
from tests.shop_contract.storefront.conftest import (
    CentralShop,
    ChainShop,
    notice,
    order_number,
)

pytestmark = pytest.mark.needs("firefox")

BLOCK_ALL = 2  # This blocks cookies and all other site storage.


class InFirefox(Shopper):
    """A Shopper that types without Chromium's DevTools protocol."""

    def type(self, css: str, text: str) -> None:
        field = self.wait_for(css)
        field.clear()
        field.send_keys(text)


class GeckoService(Service):
    def send_remote_shutdown_command(self) -> None:
        """Send nothing. geckodriver refuses it, and Selenium leaks the response."""


@pytest.fixture(scope="module")
def driver() -> Iterator[Any]:
    browser, driver = firefox()
    options = webdriver.FirefoxOptions()
    options.binary_location = browser
    options.add_argument("-headless")
    options.set_preference("network.cookie.cookieBehavior", BLOCK_ALL)
    opened = webdriver.Firefox(options, GeckoService(driver))
    yield opened
    opened.quit()


def buy(shopper: Shopper) -> None:
    """Choose a candle, enter an address and buy."""
    shopper.click("#shape-2")
    shopper.type("#address", "12 Tallow Lane")
    shopper.click("#buy")
    assert "1 \u00d7 small votive" in notice(shopper, "placed")
    number = order_number(shopper)
    shopper.go("orders")
    assert shopper.find(f"[data-order='{number}']") is not None


def test_new_visitor_buys_with_demo_funds_in_firefox(
    chain_shop: ChainShop, driver: Any
) -> None:
    shopper = InFirefox(driver, f"{chain_shop.urls[1]}/shop/")
    shopper.open()
    buy(shopper)


def test_registered_customer_can_buy_in_firefox(
    central_shop: CentralShop, driver: Any
) -> None:
    shopper = InFirefox(driver, f"{central_shop.url}/")
    shopper.open("#account")
    shopper.type("#name", "fox.wick")
    shopper.type("#password", "a long enough password")
    shopper.click("#register")
    notice(shopper, "signed-in")
    shopper.go("design")
    buy(shopper)
