"""Tests of the storefront with price changes, accidental taps, multiple tabs and
failures.
"""

import secrets
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.browser import DEADLINE_S, PHONE, Shopper
from tests.common.wording import mentions
from tests.shop_contract.storefront.conftest import (
    CentralShop,
    ChainShop,
    Visit,
    attribute,
    fill_basket,
    notice,
    order_number,
    view_of,
)
from tests.shop_contract.storefront.faults import (
    FAULTY_NETWORK,
    NO_POLLING,
    Fault,
    break_network,
    heal,
    hold_response,
    release_response,
    until_held,
)

JAR, TAPER = ({"shape": shape, "size": 0, "scent": 0} for shape in (3, 1))
STORED = "return JSON.stringify([sessionStorage, localStorage])"
# Each window is a separate visitor, and all press the button on the same signal.
VISITOR = """
Object.defineProperty(window, "localStorage", { get: () => sessionStorage });
new BroadcastChannel("go").onmessage = () => document.querySelector("#buy").click();
"""


@pytest.fixture
def token(central_shop: CentralShop) -> str:
    return central_shop.customer_token(f"off-{secrets.token_hex(4)}-")


@pytest.fixture
def shopper(central_shop: CentralShop, visit: Visit, token: str) -> Shopper:
    return visit(central_shop.url + "/", f"#token={token}", PHONE, FAULTY_NETWORK)


@pytest.fixture
def set_price(central_shop: CentralShop) -> Iterator[Callable[[Any, int], None]]:
    """Yield a function that changes a price until the end of the test."""
    owner = central_shop.staff_token(f"prices-{secrets.token_hex(4)}-")
    skus = central_shop.ask("/api/catalogue", owner)["skus"]

    def change(candle: Any, price: int) -> None:
        prices = [{"design": candle, "price": str(price)}]
        central_shop.ask("/api/prices", owner, {"prices": prices}, "PUT")

    yield change
    for sku in skus:
        if sku["design"] in (JAR, TAPER):
            change(sku["design"], int(sku["price"]))


@pytest.mark.long
def test_basket_updates_prices_and_names_unavailable_items(
    central_shop: CentralShop, shopper: Shopper, token: str, set_price: Any
) -> None:
    fill_basket(shopper)
    set_price(JAR, 0)
    set_price(TAPER, 3 * 10**15)
    left_out = shopper.text("#basket [data-obstacle='not-for-sale']")
    assert mentions(left_out, "small jar", "no longer for sale")
    shopper.until(lambda: shopper.text("#basket dd") == "€7.50", "the new price")
    shopper.click("#buy-basket[data-offer='rest']")
    number = order_number(shopper)
    assert central_shop.orders(token) == [number]
    assert "€7.50" in shopper.text("#facts")
    shopper.go("design")
    assert attribute(shopper, "#buy-basket", "data-offer") == "nothing"


@pytest.mark.long
def test_basket_rejected_after_a_price_rise_can_be_paid_at_the_new_price(
    central_shop: CentralShop, visit: Visit, token: str, set_price: Any
) -> None:
    shopper = visit(central_shop.url + "/", f"#token={token}", PHONE, NO_POLLING)
    fill_basket(shopper)
    set_price(JAR, 6 * 10**15)
    shopper.expect_refusals(409, 422)
    shopper.click("#buy-basket")
    said = notice(shopper, "price_above_maximum")
    assert "small jar" in said
    assert "taper" not in said
    assert shopper.text("#basket dd") == "€50.00"
    shopper.click("#buy-basket")
    notice(shopper, "placed")


def test_basket_paid_during_a_reload_is_cleared_in_every_tab(
    central_shop: CentralShop, visit: Visit, shopper: Shopper, token: str
) -> None:
    other = visit(central_shop.url + "/", f"#token={token}")
    fill_basket(shopper)
    other.wait_for("#remove-1")
    break_network(shopper, Fault("POST /api/batches", arrives=True, kills=True))
    shopper.click("#buy-basket")
    shopper.until(lambda: central_shop.orders(token), "the orders")
    shopper.open("#orders")
    shopper.go("design")
    for tab in (shopper, other):
        tab.wait_for("#basket[hidden]")
    assert len(central_shop.orders(token)) == 2


@pytest.mark.parametrize(
    "backend", ["central", pytest.param("chain", marks=pytest.mark.long)]
)
def test_signing_out_removes_the_delivery_address_from_every_tab(
    request: pytest.FixtureRequest, visit: Visit, backend: str
) -> None:
    shop = request.getfixturevalue(f"{backend}_shop")
    url = f"{shop.url}/" if backend == "central" else f"{shop.urls[0]}/shop/"
    first = visit(url, "#account")
    if backend == "central":
        first.type("#name", "moving.house")
        first.type("#password", "a long enough password")
    first.click("#register" if backend == "central" else "#make-key")
    notice(first, "signed-in")
    first.go("design")
    first.type("#address", "1 Old Street")
    first.click("#buy")
    number = order_number(first)
    assert first.text("#facts .address") == "1 Old Street"
    second = visit(url, f"#order/{number}")
    second.type("#redirect", "2 New Street")
    second.click("#send-redirect")
    notice(second, "redirect")
    assert second.text("#facts .address") == "2 New Street"
    first.until(lambda: not first.find("#facts .address"), "the old address to go")
    first.go("design")
    first.click("#add")
    first.type("#address", "3 Draft Street")
    first.go("account")
    first.expect_refusals(401)
    first.click("#leave")
    notice(first, "signed-out")
    notice(second, "other-tab")
    first.go("design")
    assert first.wait_for("#address").get_property("value") == ""
    for tab in (first, second):
        tab.wait_for("#pages li[hidden]")  # The basket is empty.
        kept = tab.driver.page_source + tab.driver.execute_script(STORED)
        assert "Street" not in kept
        assert "moving.house" not in kept


def sign_in(tab: Shopper, name: str, button: str) -> None:
    tab.type("#name", name)
    tab.type("#password", "a long enough password")
    tab.click(button)
    notice(tab, "signed-in")


def two_tabs(shop: CentralShop, visit: Visit, name: str) -> tuple[Shopper, Shopper]:
    """Register in one tab, and open the account's page in a second tab as well."""
    first = visit(shop.url + "/", "#account", before=NO_POLLING)
    first.expect_refusals(401)
    sign_in(first, name, "#register")
    return first, visit(shop.url + "/", "#account", before=NO_POLLING)


@pytest.mark.long
@pytest.mark.parametrize("learns_from", ["response", "tab"])
def test_second_tab_reports_sign_out_whichever_tab_gets_its_response_first(
    central_shop: CentralShop, visit: Visit, learns_from: str
) -> None:
    first, second = two_tabs(central_shop, visit, f"first.by.{learns_from}")
    hold_response(first, "DELETE /api/session")
    hold_response(second, "GET /api/orders")
    first.click("#leave")
    until_held(first)
    second.click("#pages a[href='#orders']")
    until_held(second)
    earlier, later = (second, first) if learns_from == "response" else (first, second)
    release_response(earlier)
    second.wait_for("#main:not([aria-busy]) a[href='#account']")
    release_response(later)
    notice(first, "signed-out")
    assert mentions(notice(second, "other-tab"), "another tab")


@pytest.mark.long
def test_a_late_401_does_not_end_the_next_session(
    central_shop: CentralShop, visit: Visit
) -> None:
    first, second = two_tabs(central_shop, visit, "late.refusal")
    hold_response(first, "DELETE /api/session")
    hold_response(second, "GET /api/orders")
    first.click("#leave")
    until_held(first)
    second.click("#pages a[href='#orders']")
    until_held(second)
    release_response(first)
    notice(first, "signed-out")
    sign_in(first, "late.refusal", "#sign-in")
    second.wait_for("#main a[href='#design']")  # The empty list offers a candle.
    release_response(second)
    second.go("account")
    second.type("#profile-address", "12 Tallow Lane")
    second.click("#save-address")
    notice(second, "address-saved")


@pytest.mark.long
def test_failures_are_shown_in_plain_words_and_unexpected_ones_are_logged(
    central_shop: CentralShop, visit: Visit, shopper: Shopper
) -> None:
    break_network(shopper, Fault("/api/catalogue", stays=True))
    shopper.wait_for("#outdated:not(:empty)")
    heal(shopper)
    shopper.wait_for("#outdated:empty")
    break_network(shopper, Fault("/api/owed", status=200, body="null", stays=True))
    shopper.go("account")
    assert view_of(shopper) == "failed"
    assert "null" not in shopper.text("#main [data-reason='unexpected']")
    heal(shopper)
    shopper.wait_for("#leave")
    assert "TypeError" in str(shopper.driver.get_log("browser"))

    stranger = visit(central_shop.url + "/", "#account")
    stranger.expect_refusals(400)
    for name, password, reason in (
        ("a b", "a long enough password", "wrong_account_name"),
        ("short.password", "short", "wrong_new_password"),
    ):
        stranger.type("#name", name)
        stranger.type("#password", password)
        stranger.click("#register")
        assert "'" not in notice(stranger, reason)


def test_new_visitor_can_lower_the_quantity_and_buy_after_insufficient_funds(
    chain_shop: ChainShop, visit: Visit
) -> None:
    shopper = visit(chain_shop.urls[0] + "/shop/")
    shopper.type("#address", "12 Tallow Lane")
    shopper.type("#quantity", "999")
    shopper.click("#buy")
    notice(shopper, "insufficient_funds")
    shopper.type("#quantity", "1")
    shopper.click("#buy")
    notice(shopper, "placed")


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [4, 30])
def test_concurrent_visitors_each_place_their_own_order(
    chain_shop: ChainShop, visit: Visit, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.browser.DEADLINE_S", DEADLINE_S + 5 * count)
    url = chain_shop.urls[0] + "/shop/"
    visitors = [visit(url, "#about", before=VISITOR) for _ in range(count)]
    for visitor in visitors:
        visitor.expect_outage()
        visitor.go("design")
        visitor.type("#address", "Room 12")
    visitors[0].driver.execute_script("new BroadcastChannel('go').postMessage('')")
    assert len({order_number(visitor) for visitor in visitors}) == count
