"""Tests of the page on a centralized topology: accounts, orders and errors."""

import json
import re
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest

from chandlery.central_baseline.operations import request_password_reset_code
from chandlery.common.processes.control import send_blocking_request
from chandlery.common.timing import wait_until
from tests.browser import PHONE
from tests.common.wording import mentions
from tests.shop_contract.storefront.conftest import (
    CentralShop,
    Visit,
    assert_plain,
    attribute,
    design,
    notice,
    order_number,
    until_kept,
    view_of,
)

ADDRESS = "Ada Wick\n12 Tallow Lane"
PASSWORD = "a long enough password"


def test_signed_in_customer_can_buy_a_candle(
    central_shop: CentralShop, visit: Visit
) -> None:
    shopper = visit(central_shop.url + "/")
    assert attribute(shopper, "#buy", "data-offer") == "sign-in"
    assert_plain(shopper)
    shopper.click("#buy")  # No address is entered, as an account may have one.
    shopper.wait_for("#register")
    assert_plain(shopper)
    shopper.type("#name", "ada.wick")
    shopper.type("#password", PASSWORD)
    shopper.click("#register")
    notice(shopper, "signed-in")
    design(shopper, "taper", "medium", "lavender", 3)
    assert "€25.50" in shopper.text("#total")
    shopper.type("#address", ADDRESS)
    shopper.click("#buy")
    notice(shopper, "placed")
    number = order_number(shopper)
    shopper.wait_for("#timeline .done[data-status='paid']")
    assert_plain(shopper)
    for view in ("orders", "account", "design"):
        shopper.go(view)
        assert_plain(shopper)
    # The session survives a reload, but the address is not shown again.
    shopper.open("#orders")
    assert shopper.find(f"[data-order='{number}']") is not None
    assert "Tallow" not in shopper.driver.page_source
    shopper.go("about")
    shopper.click("#experts summary")
    assert mentions(shopper.text("#experts"), "“single”")


def test_buyer_can_cancel_an_order_and_withdraw_the_refund_on_a_phone_screen(
    central_shop: CentralShop, visit: Visit
) -> None:
    shopper = visit(central_shop.url + "/", "#account", PHONE)
    shopper.type("#name", "grace.taper")
    shopper.type("#password", PASSWORD)
    shopper.click("#register")
    notice(shopper, "signed-in")
    shopper.type("#profile-address", ADDRESS)
    shopper.click("#save-address")
    notice(shopper, "address-saved")
    assert attribute(shopper, "#profile-state", "data-state") == "saved"
    design(shopper, "jar", "small", "none", 1)
    shopper.click("#buy")  # This uses the profile's address.
    notice(shopper, "placed")
    number = order_number(shopper)
    shopper.click(f"#cancel-{number}")
    shopper.click("#yes")
    notice(shopper, "cancel")
    shopper.go("account")
    assert shopper.text("#owed") == "€12.50"
    shopper.click("#withdraw")
    assert "€12.50" in notice(shopper, "paid-out")
    shopper.until(lambda: shopper.text("#owed") == "€0.00", "nothing owed")
    for view in ("design", "orders", "account", "board", "about"):
        shopper.go(view)
        assert shopper.width_overflow() <= 0, view


def test_storefront_reports_a_wrong_password_and_a_taken_username(
    central_shop: CentralShop, visit: Visit
) -> None:
    shopper = visit(central_shop.url + "/", "#account")
    shopper.type("#name", "alan.flint")
    shopper.type("#password", PASSWORD)
    shopper.click("#register")
    notice(shopper, "signed-in")
    shopper.click("#leave")
    notice(shopper, "signed-out")
    shopper.type("#name", "alan.flint")
    shopper.type("#password", PASSWORD)
    shopper.click("#register")
    notice(shopper, "name_taken")
    shopper.type("#password", "another long password")
    shopper.click("#sign-in")
    notice(shopper, "not_signed_in")
    # The browser logs HTTP errors. No other errors are allowed.
    shopper.expect_refusals(409, 401)


def test_customer_can_reset_the_password_and_close_the_account(
    central_shop: CentralShop, visit: Visit
) -> None:
    shopper = visit(central_shop.url + "/", "#account", PHONE)
    shopper.type("#name", "mary.snuffer@example.org")
    shopper.type("#password", PASSWORD)
    shopper.click("#register")
    notice(shopper, "signed-in")
    shopper.click("#leave")
    notice(shopper, "signed-out")
    code = request_password_reset_code(
        central_shop.directory, "Mary.Snuffer@example.org"
    )["code"]
    shopper.click("#change summary")
    shopper.type("#password-of", "Mary.Snuffer@example.org")
    shopper.type("#present-password", code)
    shopper.type("#new-password", "one that is easier")
    shopper.click("#change-password")
    notice(shopper, "password-changed")
    assert "mary.snuffer@example.org" in shopper.text("#who")
    assert shopper.width_overflow() <= 0
    shopper.click("#closing summary")
    shopper.type("#closing-password", PASSWORD)
    shopper.click("#close-account")
    notice(shopper, "wrong_password")
    shopper.type("#closing-password", "one that is easier")
    shopper.click("#close-account")
    notice(shopper, "account-closed")
    assert shopper.find("#sign-in") is not None
    shopper.expect_refusals(403)


def test_storefront_reloads_while_its_server_is_down_and_recovers_on_restart(
    central_shop: CentralShop, visit: Visit
) -> None:
    descriptor = json.loads((central_shop.directory / "descriptor.json").read_text())
    control = Path(descriptor["control"])
    shopper = visit(central_shop.url + "/")
    shopper.expect_outage()
    until_kept(shopper)
    send_blocking_request(control, "kill", component="server", restart_after_s=-1)
    try:
        shopper.driver.refresh()
        shopper.until(
            lambda: shopper.find("[data-reason='no_answer']"), "the page alone"
        )
    finally:
        send_blocking_request(control, "restart", component="server")
        wait_until(lambda: is_there(central_shop), "the server is back", 150)
    assert shopper.text("#price").startswith("€")


def is_there(shop: CentralShop) -> bool:
    try:
        with urllib.request.urlopen(f"{shop.url}/ready", timeout=5):
            return True
    except OSError:
        return False


@pytest.mark.long
def test_second_browser_tab_shares_the_login_and_shows_order_status_history(
    central_shop: CentralShop, visit: Visit
) -> None:
    shopper = visit(central_shop.url + "/", "", PHONE)
    shopper.type("#address", ADDRESS)
    shopper.click("#buy")  # This goes to the account page and then returns.
    shopper.type("#name", "steps.wick")
    shopper.type("#password", PASSWORD)
    shopper.click("#register")
    notice(shopper, "signed-in")
    assert view_of(shopper) == "design"
    shopper.click("#buy")
    number = order_number(shopper)
    staff = central_shop.staff_token("steps-")
    for action in ("mould", "ship", "deliver"):
        central_shop.ask(f"/api/orders/{number}/{action}", staff, {})
    other = visit(central_shop.url + "/", f"#order/{number}")
    done = other.driver.find_elements("css selector", "#timeline .done")
    statuses = [step.get_attribute("data-status") for step in done]
    assert statuses == ["placed", "paid", "moulding", "shipped", "delivered"]
    times = other.driver.find_elements("css selector", ".done time")
    assert len(times) == 5
    other.go("account")
    other.click("#leave")
    notice(other, "signed-out")
    shopper.wait_for("#main a[href='#account']")  # The first tab is signed out too.
    shopper.expect_refusals(401, 404)


def test_estimated_delivery_date_is_shown_until_it_has_passed(
    in_modules: Callable[..., list[str]],
) -> None:
    told = in_modules(
        """
        const { arrival } = await load("views/orders");
        const now = Date.now() / 1000;
        const week = { deliveryDays: 7 };
        const orders = [[week, now], [week, now - 8 * 86_400], [{}, now + 60]];
        return orders.map(([world, at]) => arrival(world, at, 30 * 86_400));
        """
    )
    # The text gives the usual and the latest date, or only the latest.
    assert [len(re.findall(r"\b\d{4}\b", words)) for words in told] == [2, 1, 1]
