"""Input survives, errors are reported, and views show the present state."""

import secrets
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from selenium.webdriver import Keys

from chandlery.shop_contract.rules import default_catalogue
from tests.browser import Shopper
from tests.common.wording import mentions
from tests.shop_contract.storefront.conftest import (
    CentralShop,
    Visit,
    design,
    fill_basket,
    notice,
    order_number,
    unfold,
)
from tests.shop_contract.storefront.faults import (
    FAULTY_NETWORK,
    NO_POLLING,
    Fault,
    break_network,
    heal,
)
from tests.shop_contract.storefront.scenes import PASSWORD, Scene
from tests.shop_contract.storefront.test_board import open_addresses, save_address
from tests.shop_contract.storefront.walk import WEI_PER_CENT


@pytest.fixture
def scene(central_shop: CentralShop, visit: Visit) -> Scene:
    return Scene(central_shop, visit)


def value_of(page: Shopper, css: str) -> str:
    return str(page.wait_for(css).get_property("value"))


def enter(page: Shopper, name: str) -> None:
    page.go("account")
    page.type("#name", name)
    page.type("#password", PASSWORD)
    page.press(Keys.ENTER)


@pytest.mark.long
def test_enter_signs_in_a_known_name_and_asks_before_registering(scene: Scene) -> None:
    page, name = scene.page, f"enter.{secrets.token_hex(4)}"
    page.expect_refusals(401)
    enter(page, name)
    page.click("#yes")
    assert name in notice(page, "signed-in")
    page.click("#leave")
    notice(page, "signed-out")
    enter(page, f"{name}x")
    page.click("#no")
    notice(page, "not_signed_in")
    enter(page, name)
    assert "registered" not in notice(page, "signed-in")


def test_typed_order_survives_a_reload_and_a_session_but_not_another_person(
    scene: Scene,
) -> None:
    page, (name, token) = scene.page, scene.register()
    page.expect_refusals(401)
    scene.open("design", token)
    design(page, "jar", "large", "honey", 3)
    page.type("#address", "12 Tallow Lane")
    page.driver.refresh()
    assert "€94.50" in page.text("#total")
    new = {"name": name, "password": PASSWORD, "new_password": PASSWORD * 2}
    scene.shop.ask("/api/password", "", new, "PUT")  # This ends all sessions.
    page.click("#buy")
    notice(page, "not_signed_in")
    page.wait_for("#buy[data-offer='sign-in']")
    assert "€94.50" in page.text("#total")
    assert value_of(page, "#address") == "12 Tallow Lane"
    enter(page, scene.register()[0])
    notice(page, "signed-in")
    page.go("design")
    assert value_of(page, "#address") == ""


@pytest.mark.long
def test_basket_quantity_can_be_corrected_on_a_phone(
    central_shop: CentralShop, visit: Visit
) -> None:
    scene = Scene(central_shop, visit, (390, 844))
    page = scene.page
    scene.open("design", scene.customer)
    fill_basket(page)
    page.type("#basket li input", "0")
    page.click("#buy-basket")
    notice(page, "zero_quantity")
    assert page.focused() == page.find("#basket li input")
    assert page.wait_for("#status").size["width"] > 250
    page.type("#basket li input", "1")
    assert page.find("#status .notice") is None
    page.press("2")
    assert page.text("#basket dd") == "€155.00"
    page.click("#buy-basket")
    assert "12 \u00d7 small jar" in notice(page, "placed")


def set_price(scene: Scene, cents: float) -> None:
    """Set the price of the large plain pillar as a colleague."""
    candle = {"shape": 0, "size": 2, "scent": 0}
    prices = [{"design": candle, "price": str(int(cents * WEI_PER_CENT))}]
    scene.shop.ask("/api/prices", scene.staff, {"prices": prices}, "PUT")


@pytest.mark.long
def test_price_edit_never_undoes_a_later_price_without_a_question(scene: Scene) -> None:
    page, field = scene.page, "#price-2-0"
    scene.open("board", scene.staff)
    scene.run(FAULTY_NETWORK)
    page.type(field, "22.5")
    scene.update()
    assert (value_of(page, field), page.text("#unsaved")) == ("22.5", "")
    set_price(scene, 2300)
    scene.update()
    assert value_of(page, field) == "23.00"

    page.type(field, "24")
    break_network(page, Fault("PUT /api/prices", arrives=True))
    page.click("#save-shelf")
    notice(page, "outcome_unknown")
    assert (value_of(page, field), page.text("#unsaved")) == ("24.00", "")

    page.type(field, "22.50")
    set_price(scene, 2500)
    page.click("#save-shelf")
    assert mentions(page.text("dialog"), "€25.00", "€22.50")
    page.click("#yes")
    notice(page, "shelf-saved")
    assert (value_of(page, field), page.text("#unsaved")) == ("22.50", "")


@pytest.mark.long
def test_wrong_token_and_wrong_key_file_are_reported(
    scene: Scene, tmp_path: Path
) -> None:
    page = scene.page
    page.expect_refusals(401)
    scene.open("token=wrong")
    notice(page, "wrong_token")
    page.go("account")
    unfold(page, "#staff")
    page.type("#token", "wrong")
    page.click("#use-token")
    notice(page, "wrong_token")
    other = ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    (tmp_path / "delivery.pem").write_bytes(other)
    scene.open("board", scene.staff)
    page.wait_for("#delivery-key").send_keys(str(tmp_path / "delivery.pem"))
    notice(page, "other_key")


def test_my_orders_and_the_account_follow_the_shop(scene: Scene) -> None:
    number = scene.order()
    scene.open("orders", scene.customer)
    scene.act("mould", number)
    scene.update()
    assert scene.page.find(f".moulding[data-order='{number}']")
    scene.page.go("account")
    scene.act("refund", number)
    scene.update()
    assert scene.page.text("#owed") == "€10.00"
    scene.page.go("orders")
    assert "€10.00" in scene.page.text("#waiting")
    scene.page.click("#orders a")
    assert "€10.00" in scene.page.text("#facts [data-refund='waiting']")
    scene.page.click("#take")
    assert "€10.00" in scene.page.text("#facts [data-refund='taken']")
    scene.page.go("orders")
    assert scene.page.find("#waiting") is None


def test_refunded_order_offers_only_money_that_includes_its_own(scene: Scene) -> None:
    taken, waiting = scene.order(), scene.order()
    scene.act("refund", taken)
    scene.shop.ask("/api/withdraw", scene.customer, {})
    scene.act("refund", waiting)
    scene.open(f"order/{taken}", scene.customer)
    assert scene.page.find("#take") is None
    scene.open(f"order/{waiting}", scene.customer)
    assert scene.page.find("[data-refund]:not([data-refund='taken'])")


def test_default_prices_are_whole_cents() -> None:
    assert {sku.price % WEI_PER_CENT for sku in default_catalogue().skus.values()} == {
        0
    }


def test_prices_with_half_a_cent_add_up(scene: Scene) -> None:
    set_price(scene, 2262.5)
    scene.open("design", scene.customer)
    design(scene.page, "pillar", "large", "none", 2)
    assert scene.page.text("#price") == "€22.625 each"
    assert scene.page.text("#total dd") == "€45.25"
    set_price(scene, 2250)


def enter_as_new_buyer(visit: Visit, url: str, before: str | None = None) -> Shopper:
    page = visit(url, "#account", before=before)
    if page.find("#register"):
        page.type("#name", f"buyer.{secrets.token_hex(4)}")
        page.type("#password", PASSWORD)
    page.click(":is(#register, #make-key)")
    notice(page, "signed-in")
    return page


def open_board(
    request: pytest.FixtureRequest, visit: Visit, backend: str
) -> tuple[Shopper, Path]:
    """Return the owner's board and the key file of its shop."""
    shop = request.getfixturevalue(f"{backend}_shop")
    if backend == "central":
        token = shop.staff_token(f"staff-{secrets.token_hex(4)}-")
        board = visit(f"{shop.url}/", f"#token={token}")
    else:
        board = visit(f"{shop.urls[0]}/shop/", f"#key={shop.keys[0]}")
    return board, shop.directory / "delivery.pem"


LOST_RESPONSES = {
    "central": Fault("POST /api/orders", arrives=True),
    "chain": Fault("eth_sendRawTransaction", arrives=True, kills=True, takes_ms=5_000),
}


@pytest.mark.parametrize("backend", LOST_RESPONSES)
def test_retry_with_a_corrected_address_goes_to_that_address(
    request: pytest.FixtureRequest, visit: Visit, backend: str
) -> None:
    board, key = open_board(request, visit, backend)
    buyer = enter_as_new_buyer(visit, board.url, FAULTY_NETWORK + NO_POLLING)
    buyer.expect_outage()
    buyer.go("design")
    buyer.type("#address", "1 Wrong Street")
    break_network(buyer, LOST_RESPONSES[backend])
    buyer.click("#buy")
    notice(buyer, "outcome_unknown")
    heal(buyer)
    buyer.type("#address", "2 Right Street")
    buyer.click("#buy")
    assert mentions(buyer.text("dialog"), "1 Wrong Street", "2 Right Street")
    buyer.click("#yes")
    number = order_number(buyer)
    assert buyer.text("#facts .address") == "2 Right Street"
    assert open_addresses(board, key, number) == "2 Right Street"


@pytest.mark.parametrize(
    "backend", ["central", pytest.param("chain", marks=pytest.mark.long)]
)
def test_shipped_order_never_shows_an_address_that_was_saved_later(
    request: pytest.FixtureRequest, visit: Visit, backend: str
) -> None:
    board, key = open_board(request, visit, backend)
    buyer = enter_as_new_buyer(visit, board.url)
    save_address(buyer, "1 Old Street")
    buyer.go("design")
    buyer.click("#buy")
    number = order_number(buyer)
    for action in ("mould", "ship"):
        board.click(f"#{action}-{number}")
        notice(board, action)
    assert open_addresses(board, key, number) == "1 Old Street"
    save_address(buyer, "2 New Street")
    shown = f"[data-address='{number}']"
    board.until(lambda: "Old" not in board.text(shown), "the board's next update")
    assert "label" in board.text(shown)
