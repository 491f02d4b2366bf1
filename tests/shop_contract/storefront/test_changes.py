"""Tests that the page agrees with the stored data after every kind of change.

The change either loses its response, or needs a missed deadline. Where the request has
a form, the person then edits the form and sends it again.
"""

import secrets
from collections.abc import Callable, Iterator
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import pytest

from chandlery.common.keystore import uncompressed_public_key
from chandlery.shop_contract.keys import load_or_make_delivery_key
from tests.common.wording import mentions
from tests.shop_contract.storefront.backends import (
    Backend,
    CentralBackend,
    ChainBackend,
    DevShop,
    dev_shop,
)
from tests.shop_contract.storefront.conftest import (
    Visit,
    fill_basket,
    notice,
    order_number,
    unfold,
)
from tests.shop_contract.storefront.faults import Fault, break_network
from tests.shop_contract.storefront.scenes import PASSWORD

WRONG, RIGHT = "1 Wrong Street", "2 Right Street"
ASKS_FIRST = ("cancel", "refund")
SHOW_MORE = "document.querySelector('[id^=more-]:enabled')?.click()"


@pytest.fixture(scope="module")
def shop_on_dev_chain(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevShop]:
    with dev_shop(tmp_path_factory.mktemp("dev")) as shop:
        yield shop


@pytest.fixture
def shop(request: pytest.FixtureRequest, visit: Visit) -> Backend:
    if request.param == "central":
        return CentralBackend(request.getfixturevalue("central_shop"), visit)
    return ChainBackend(request.getfixturevalue("shop_on_dev_chain"), visit)


def open_order(shop: Backend, number: int, role: str) -> None:
    shop.open("board" if role == "staff" else f"order/{number}", role)
    assert_status_is_shown(shop, number)


def assert_status_is_shown(shop: Backend, number: int) -> None:
    """Find the stored status on the order's page, or on any page of the board."""
    page, status = shop.page, shop.status(number)
    if page.find("h1[data-view='board']"):
        unfold(page, "#finished")
    css = f"#facts[data-status='{status}'], [data-order='{number}'].{status}"
    page.until(lambda: page.find(css) or page.driver.execute_script(SHOW_MORE), css)


def assert_orders_go_to(shop: Backend, address: str, count: int = 1) -> None:
    """An order's page shows an address only if the shop holds it for that order."""
    assert len(shop.orders()) == count
    for number in shop.orders():
        shop.page.open(f"#order/{number}")
        assert shop.page.text("#facts .address") == address


def ordering(shop: Backend, request: str, button: str, count: int) -> None:
    shop.open("design")
    if count > 1:
        fill_basket(shop.page)
    shop.page.type("#address", WRONG)
    shop.lose_response(request, button)
    shop.page.type("#address", RIGHT)
    shop.page.click(button)
    shop.page.click("#yes")
    assert mentions(notice(shop.page, "placed"), *map(str, shop.orders()))
    assert_orders_go_to(shop, RIGHT, count)


def giving_up_an_order(shop: CentralBackend) -> None:
    page = shop.page
    shop.open("design")
    break_network(page, Fault("POST /api/orders"))  # It never arrives.
    page.click("#buy")
    notice(page, "outcome_unknown")
    page.click("#status .close")
    shop.lose_response("/references/close", "#open-purchases [id^=find]")
    page.type("#quantity", "2")
    page.click("#buy")
    assert "2 \u00d7 " in notice(page, "placed")
    assert [order_number(page)] == shop.orders()


def acting(shop: Backend, role: str, action: str, before: str, after: str) -> None:
    number = shop.order(before)
    if action in ("expire", "release"):
        shop.miss_deadline(number)
    open_order(shop, number, role)
    button = f"#{action}-{number}"
    shop.lose_response(f"/{action}", button, *["#yes"] * (action in ASKS_FIRST))
    assert shop.status(number) == after
    assert_status_is_shown(shop, number)
    assert shop.page.find(button) is None
    if shop.page.find("#redirect"):
        redirect_to(shop, RIGHT)


def redirect_to(shop: Backend, address: str) -> None:
    shop.page.type("#redirect", address)
    shop.page.click("#send-redirect")
    notice(shop.page, "redirect")
    assert shop.page.text("#facts .address") == address
    assert_orders_go_to(shop, address)


def redirecting(shop: Backend) -> None:
    open_order(shop, shop.order(), "customer")
    shop.page.type("#redirect", WRONG)
    shop.lose_response("/redirect", "#send-redirect")
    assert shop.page.text("#facts .address") == WRONG
    redirect_to(shop, RIGHT)


def withdrawing(shop: Backend) -> None:
    number = shop.order()
    shop.act("refund", number)
    open_order(shop, number, "customer")
    assert shop.page.find("[data-refund='waiting']")
    shop.lose_response("/withdraw", "#take")
    assert shop.page.find("[data-refund='taken']")
    assert shop.owed("customer") == 0


def saving_the_address(shop: Backend) -> None:
    page = shop.page
    shop.open("account")
    page.type("#profile-address", WRONG)
    shop.lose_response("PUT /api/profile/delivery", "#save-address")
    assert page.find("#profile-state[data-state='saved']")
    page.type("#profile-address", RIGHT)
    page.click("#save-address")
    notice(page, "address-saved")
    page.go("design")
    page.click("#buy")
    notice(page, "placed")
    assert_orders_go_to(shop, RIGHT)


def changing_a_price(shop: Backend) -> None:
    page = shop.page
    shop.open("board", "staff")
    price, stock = shop.price_and_stock()
    text = str(page.wait_for("#price-0-0").get_property("value"))
    page.type("#price-0-0", f"{(Decimal(text) * 5 / 4).normalize():f}")
    shop.lose_response("PUT /api/prices", "#save-shelf")
    assert shop.price_and_stock() == (price * 5 // 4, stock)
    assert page.text("#unsaved") == ""
    page.type("#price-0-0", text)
    page.click("#save-shelf")
    notice(page, "shelf-saved")
    assert shop.price_and_stock() == (price, stock)


def adding_stock(shop: Backend) -> None:
    page, shown = shop.page, "#main tr:has(#price-0-0) td:nth-child(3)"
    shop.open("board", "staff")
    price, stock = shop.price_and_stock()
    page.type("#stock-0-0", "7")
    shop.lose_response("POST /api/stock", "#save-shelf")
    assert mentions(notice(page, "outcome_unknown"), "small pillar", str(stock), "7")
    assert int(page.text(shown)) == stock + 7
    page.click("#save-shelf")
    notice(page, "shelf-unchanged")
    page.type("#stock-0-0", "2")
    page.click("#save-shelf")
    notice(page, "shelf-saved")
    assert (
        shop.price_and_stock() == (price, stock + 9) == (price, int(page.text(shown)))
    )


def pausing(shop: Backend) -> None:
    shop.open("board", "staff")
    shop.lose_response("/api/paused", "#pause")
    assert shop.is_paused()
    shop.page.click("#pause")
    notice(shop.page, "shop-opened")
    assert not shop.is_paused()


def publishing_a_key(shop: ChainBackend) -> None:
    def choose(file: Path) -> bytes:
        key = load_or_make_delivery_key(file).public_key()
        shop.page.wait_for("#delivery-key").send_keys(str(file))
        notice(shop.page, "other_key")
        return uncompressed_public_key(key)

    shop.open("board", "staff")
    key = choose(shop.shop.key_file.with_name("other.pem"))
    shop.lose_response("", "#publish-key")
    assert shop.read("delivery_key") == key
    assert shop.page.find("#key-state[data-state='current']")
    key = choose(shop.shop.key_file)
    shop.page.click("#publish-key")
    notice(shop.page, "key-published")
    assert shop.read("delivery_key") == key


def enter(shop: CentralBackend, name: str, password: str = PASSWORD) -> None:
    shop.page.type("#name", name)
    shop.page.type("#password", password)


def open_account_form(shop: CentralBackend, name: str) -> None:
    shop.page.expect_refusals(401, 403, 409)
    shop.open("account", "")
    enter(shop, name)


def sign_in(shop: CentralBackend, name: str, password: str = PASSWORD) -> None:
    enter(shop, name, password)
    shop.page.click("#sign-in")
    notice(shop.page, "signed-in")
    assert name in shop.page.text("#who")


def as_member(shop: CentralBackend) -> tuple[str, str]:
    """Sign in with a new account. Return its name, and another session's token."""
    name, token = shop.scene.register()
    open_account_form(shop, name)
    sign_in(shop, name)
    return name, token


def registering(shop: CentralBackend) -> None:
    name = f"lost.{secrets.token_hex(4)}"
    open_account_form(shop, name)
    shop.lose_response("POST /api/accounts", "#register")
    enter(shop, name, PASSWORD * 2)
    shop.page.click("#register")
    notice(shop.page, "name_taken")
    sign_in(shop, name)


def signing_in(shop: CentralBackend) -> None:
    (first, _), (second, token) = shop.scene.register(), shop.scene.register()
    open_account_form(shop, first)
    shop.lose_response("POST /api/session", "#sign-in")
    sign_in(shop, second)
    shop.page.go("design")
    shop.page.type("#address", RIGHT)
    shop.page.click("#buy")
    assert [order_number(shop.page)] == shop.scene.shop.orders(token)


def signing_out(shop: CentralBackend) -> None:
    as_member(shop)
    shop.lose_response("DELETE /api/session", "#leave")
    sign_in(shop, shop.scene.register()[0])


def changing_the_password(shop: CentralBackend) -> None:
    page = shop.page
    name, _ = as_member(shop)
    unfold(page, "#change")
    page.type("#present-password", PASSWORD)
    page.type("#new-password", PASSWORD * 2)
    shop.lose_response("PUT /api/password", "#change-password")
    page.type("#new-password", PASSWORD * 3)
    page.click("#change-password")
    notice(page, "wrong_password")
    shop.open("account", "")
    sign_in(shop, name, PASSWORD * 2)


def closing_the_account(shop: CentralBackend) -> None:
    name, token = as_member(shop)
    unfold(shop.page, "#closing")
    shop.page.type("#closing-password", PASSWORD)
    shop.lose_response("/profile/close", "#close-account")
    enter(shop, name)
    shop.page.click("#sign-in")
    notice(shop.page, "not_signed_in")
    with pytest.raises(HTTPError, match="401") as refusal:
        shop.scene.shop.ask("/api/profile", token)
    refusal.value.close()


def action(role: str, name: str, before: str, after: str) -> Callable[[Backend], None]:
    return partial(acting, role=role, action=name, before=before, after=after)


ON_BOTH: dict[str, Callable[[Any], None]] = {
    "order": lambda shop: ordering(shop, "POST /api/orders", "#buy", 1),
    "basket": lambda shop: ordering(shop, "POST /api/batches", "#buy-basket", 2),
    "cancel": action("customer", "cancel", "paid", "cancelled"),
    "confirm delivery": action("customer", "deliver", "shipped", "delivered"),
    "expire": action("customer", "expire", "paid", "expired"),
    "mould": action("staff", "mould", "paid", "moulding"),
    "ship": action("staff", "ship", "moulding", "shipped"),
    "deliver": action("staff", "deliver", "shipped", "delivered"),
    "refund": action("staff", "refund", "paid", "refunded"),
    "release": action("staff", "release", "shipped", "delivered"),
    "redirect": redirecting,
    "withdraw": withdrawing,
    "save address": saving_the_address,
    "price": changing_a_price,
    "stock": adding_stock,
    "pause": pausing,
}
CHANGES: dict[str, dict[str, Callable[[Any], None]]] = {
    "central": ON_BOTH
    | {
        "pay": action("customer", "pay", "placed", "paid"),
        "give up an order": giving_up_an_order,
        "register": registering,
        "sign in": signing_in,
        "sign out": signing_out,
        "change password": changing_the_password,
        "close account": closing_the_account,
    },
    "chain": ON_BOTH | {"publish key": publishing_a_key},
}
CHANGES_IN_CI = ("redirect", "stock", "close account")


@pytest.mark.parametrize(
    ("shop", "change"),
    [
        pytest.param(
            backend,
            change,
            id=f"{backend}-{name}",
            marks=() if name in CHANGES_IN_CI else pytest.mark.long,
        )
        for backend, changes in CHANGES.items()
        for name, change in changes.items()
    ],
    indirect=["shop"],
)
def test_page_agrees_with_the_shop_after_a_lost_response(
    shop: Backend, change: Callable[[Backend], None]
) -> None:
    change(shop)


@pytest.mark.parametrize("shop", CHANGES, indirect=True)
@pytest.mark.parametrize(
    ("role", "name", "after", "payee"),
    [
        ("customer", "expire", "expired", "customer"),
        pytest.param("staff", "expire", "expired", "customer", marks=pytest.mark.long),
        ("staff", "release", "delivered", "staff"),
    ],
)
def test_action_is_offered_only_after_the_deadline_and_pays_the_right_party(
    shop: Backend, role: str, name: str, after: str, payee: str
) -> None:
    number, (price, _) = shop.order("shipped"), shop.price_and_stock()
    owed = shop.owed(payee)
    open_order(shop, number, role)
    assert shop.page.find(f"#{name}-{number}") is None
    shop.miss_deadline(number)
    open_order(shop, number, role)
    shop.page.click(f"#{name}-{number}")
    notice(shop.page, name)
    assert (shop.status(number), shop.owed(payee)) == (after, owed + price)
    assert_status_is_shown(shop, number)
