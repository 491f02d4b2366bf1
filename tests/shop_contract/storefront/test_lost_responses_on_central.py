"""Tests that a purchase whose response is lost happens exactly once,
whatever follows.
"""

import json
import secrets
from collections.abc import Callable
from typing import Any

import pytest

from tests.browser import Shopper
from tests.common.wording import mentions
from tests.shop_contract.storefront.conftest import (
    CentralShop,
    Visit,
    design,
    enter_by_token,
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
)

LOST = Fault("POST /api/orders", arrives=True)
UNASKED = Fault("/api/orders?reference", stays=True)  # The page cannot look it up.
SIGNED_IN = """
if (location.host) sessionStorage.setItem("chandlery staff token", "%s");
"""
# This script blocks storage as Chromium does when cookies are blocked.
NO_STORAGE = """
const deny = () => { throw new DOMException("denied", "SecurityError"); };
Object.defineProperty(window, "localStorage", { get: deny });
Object.defineProperty(window, "sessionStorage", { get: deny });
if (navigator.locks) navigator.locks.request = async () => deny();
"""


def refusal(status: int, reason: str) -> Fault:
    body = json.dumps({"error": {"reason": reason, "message": "no"}})
    return Fault("POST /api/orders", status=status, body=body)


@pytest.fixture
def token(central_shop: CentralShop) -> str:
    """Return a new customer's token."""
    return central_shop.customer_token(f"lost-{secrets.token_hex(4)}-")


def come(visit: Visit, shop: CentralShop, token: str) -> Shopper:
    return visit(shop.url + "/", before=SIGNED_IN % token + FAULTY_NETWORK)


def assert_one_order(shop: CentralShop, token: str, shopper: Shopper) -> None:
    """Assert that there is one order. Wait for the page first, as a retry may be in
    flight.
    """
    number = order_number(shopper)
    assert shop.orders(token) == [number]


def test_rejected_retry_after_a_lost_response_still_yields_one_order(
    central_shop: CentralShop, visit: Visit, token: str
) -> None:
    shopper = come(visit, central_shop, token)
    break_network(shopper, UNASKED, LOST, refusal(503, "overloaded"))
    shopper.click("#buy")
    notice(shopper, "outcome_unknown")
    shopper.click("#buy")
    said = notice(shopper, "overloaded")
    shopper.click("#buy")
    assert_one_order(central_shop, token, shopper)
    assert mentions(said, "this attempt")


def test_retrying_checkout_after_a_lost_response_orders_each_basket_item_once(
    central_shop: CentralShop, visit: Visit, token: str
) -> None:
    shopper = come(visit, central_shop, token)
    fill_basket(shopper)
    break_network(shopper, UNASKED, Fault("POST /api/batches", arrives=True))
    shopper.click("#buy-basket")
    notice(shopper, "outcome_unknown")
    shopper.click("#buy-basket")
    notice(shopper, "placed")
    assert view_of(shopper) == "orders"
    assert len(central_shop.orders(token)) == 2
    assert shopper.find("#open-purchases:not([hidden])") is None


def stored_addresses(shop: CentralShop, token: str, shopper: Shopper) -> list[str]:
    """Return each order's address. The page shows one only if the shop holds it."""
    addresses = []
    for number in shop.orders(token):
        shopper.open(f"#order/{number}")
        addresses.append(shopper.text("#facts .address"))
    return addresses


@pytest.mark.parametrize(
    ("button", "is_looked_up"),
    [("#buy-basket", False), ("#buy", False), ("#buy", True)],
)
def test_corrected_address_applies_to_every_order_of_a_lost_basket(
    central_shop: CentralShop, visit: Visit, token: str, button: str, is_looked_up: bool
) -> None:
    before = SIGNED_IN % token + FAULTY_NETWORK + NO_POLLING
    shopper = visit(central_shop.url + "/", before=before)
    fill_basket(shopper)
    design(shopper, "taper", "small", "none", 1)
    break_network(shopper, Fault("POST /api/batches", arrives=True))
    shopper.click("#buy-basket")
    notice(shopper, "outcome_unknown")
    numbers = [str(number) for number in central_shop.orders(token)]
    if is_looked_up:
        shopper.driver.execute_script("document.hidden = false")
        assert mentions(notice(shopper, "earlier-known"), *numbers)
        assert shopper.find("#basket[hidden] + #status")
    shopper.type("#address", "2 Right Street")
    shopper.click(button)
    assert mentions(shopper.text("dialog"), *numbers)
    shopper.click("#yes")
    assert mentions(notice(shopper, "placed"), *numbers)
    assert stored_addresses(central_shop, token, shopper) == ["2 Right Street"] * 2


def test_same_candle_for_another_address_can_become_a_second_order(
    central_shop: CentralShop, visit: Visit, token: str
) -> None:
    shopper = come(visit, central_shop, token)
    shopper.type("#address", "1 Home Street")
    break_network(shopper, UNASKED, LOST)
    shopper.click("#buy")
    notice(shopper, "outcome_unknown")
    shopper.open()
    shopper.wait_for("#open-purchases [data-fate='placed']")
    shopper.type("#address", "2 Gift Street")
    shopper.click("#buy")
    shopper.click("#no")
    notice(shopper, "address-kept")
    assert len(central_shop.orders(token)) == 1
    shopper.click("#buy")
    order_number(shopper)
    stored = stored_addresses(central_shop, token, shopper)
    assert stored == ["1 Home Street", "2 Gift Street"]


# Each case is a status, a body, and whether the order was definitely not placed.
ANSWERS = [
    (503, "overloaded", True),
    (503, "database_unavailable", True),
    (429, "too_many_attempts", True),
    (401, "not_signed_in", True),
    (409, "out_of_stock", True),
    (503, "outcome_unknown", False),
    (500, "internal_error", False),
    (502, "<html>Bad Gateway</html>", False),
    (504, "", False),
    (200, "<html>Sign in to this network</html>", False),
    (200, "{}", False),
    (0, "", False),  # no response
]


def test_purchase_error_leaves_outcome_unknown_unless_shop_explicitly_rejects(
    in_modules: Callable[..., Any],
) -> None:
    found = in_modules(
        """
        const { CentralWorld } = await load("worlds/central");
        const world = new CentralWorld({});
        const reference = new Uint8Array(32);
        const purchase = { design: {}, quantity: 1, price: 1n, reference };
        const real = window.fetch;
        const names = [];
        for (const [status, text] of given[0]) {
          const error = { reason: text, message: text };
          const body = /^\\w+$/.test(text) ? JSON.stringify({ error }) : text;
          window.fetch = async () => {
            if (!status) throw new TypeError("Failed to fetch");
            return new Response(body, { status });
          };
          const result = await world.buyAll([purchase], {}).catch((error) => error);
          names.push(result.constructor.name);
        }
        window.fetch = real;
        return names;
        """,
        ANSWERS,
    )
    expected = ["Refused" if certain else "OutcomeUnknown" for *_, certain in ANSWERS]
    assert found == expected


def test_session_expiry_after_a_lost_response_causes_no_duplicate_order(
    central_shop: CentralShop, visit: Visit, token: str
) -> None:
    shopper = come(visit, central_shop, token)
    break_network(shopper, UNASKED, LOST, refusal(401, "not_signed_in"))
    shopper.click("#buy")
    notice(shopper, "outcome_unknown")
    shopper.click("#buy")
    notice(shopper, "not_signed_in")
    shopper.wait_for("#buy[data-offer='sign-in']")
    shopper.go("account")
    enter_by_token(shopper, token)
    shopper.go("design")
    shopper.click("#buy")
    assert_one_order(central_shop, token, shopper)


def test_pending_purchase_survives_reload_price_change_and_a_new_tab(
    central_shop: CentralShop, visit: Visit, token: str
) -> None:
    shopper = come(visit, central_shop, token)
    design(shopper, "tealight", "small", "cedar", 3)
    break_network(shopper, UNASKED, LOST)
    shopper.click("#buy")
    notice(shopper, "outcome_unknown")

    owner = central_shop.staff_token("pricing-")
    candle = {"shape": 4, "size": 0, "scent": 3}
    prices = [{"design": candle, "price": str(10**15)}]
    central_shop.ask("/api/prices", owner, {"prices": prices}, "PUT")

    another = come(visit, central_shop, token)  # a new tab, with the new price
    design(another, "tealight", "small", "cedar", 3)
    assert "€7.50" in another.text("#total")
    assert "3 \u00d7 small tealight with cedar" in another.text("#open-purchases")
    another.click("#buy")
    assert_one_order(central_shop, token, another)
    heal(shopper)
    doubt = "[data-fate='unknown'], [data-reason='outcome_unknown']"
    shopper.until(lambda: not shopper.find(doubt), "the first tab to know")


def test_failure_to_load_a_placed_order_causes_no_duplicate(
    central_shop: CentralShop, visit: Visit, token: str
) -> None:
    shopper = come(visit, central_shop, token)
    # The order's page fails.
    break_network(shopper, Fault("GET /api/orders/", stays=True))
    shopper.click("#buy")
    notice(shopper, "placed")
    shopper.open()  # Reload before the notice could be read.
    shopper.wait_for("#open-purchases [data-fate='placed'] a[href^='#order/']")
    shopper.click("#buy")
    assert_one_order(central_shop, token, shopper)
    shopper.go("design")
    assert shopper.find("#open-purchases:not([hidden])") is None


def test_retrying_an_unconfirmed_purchase_with_new_quantity_adds_no_duplicate(
    central_shop: CentralShop, visit: Visit, token: str
) -> None:
    shopper = come(visit, central_shop, token)
    break_network(shopper, UNASKED, LOST)
    shopper.click("#buy")
    notice(shopper, "outcome_unknown")
    shopper.type("#quantity", "2")
    shopper.click("#buy")
    assert mentions(notice(shopper, "earlier_order_open"), "nothing")
    (number,) = central_shop.orders(token)
    shopper.wait_for(f"#open-purchases a[href='#order/{number}']")

    shopper.click("#open-purchases [id^=aside]")  # The customer wants both orders.
    break_network(shopper, Fault("POST /api/orders"))  # never arrives
    shopper.click("#buy")
    notice(shopper, "outcome_unknown")
    shopper.type("#quantity", "3")
    shopper.click("#buy")  # The shop confirms that the order for two is void.
    assert "3 \u00d7 " in notice(shopper, "placed")
    assert central_shop.orders(token) == [number, order_number(shopper)]
    shopper.go("design")
    assert shopper.find("#open-purchases:not([hidden])") is None


def test_browser_without_storage_buys_once_and_shows_a_warning(
    central_shop: CentralShop, visit: Visit, token: str
) -> None:
    page = central_shop.url + "/"
    shopper = visit(page, "#account", before=NO_STORAGE + FAULTY_NETWORK)
    enter_by_token(shopper, token)
    shopper.go("design")
    break_network(shopper, UNASKED, LOST)
    shopper.click("#buy")
    notice(shopper, "outcome_unknown")
    assert shopper.text("#open-purchases [data-advice='unkept']")
    shopper.click("#buy")
    assert_one_order(central_shop, token, shopper)
