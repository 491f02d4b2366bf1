"""Tests of the owner's board on both backends: queues, addresses, prices, stock and
pausing.
"""

from pathlib import Path

import pytest

from tests.browser import Shopper
from tests.common.wording import mentions
from tests.shop_contract.storefront.conftest import (
    CentralShop,
    ChainShop,
    Visit,
    attribute,
    design,
    notice,
    order_number,
    view_of,
)
from tests.shop_contract.storefront.persistent import SHAPES

ADDRESS = "Ada Wick\n12 Tallow Lane"


def place(shopper: Shopper, address: str = ADDRESS) -> int:
    design(shopper, "pillar", "large", "orange", 1)
    shopper.type("#address", address)
    shopper.click("#buy")
    return order_number(shopper)


def open_addresses(board: Shopper, key: Path, number: int) -> str:
    """Decrypt an order's address with the shop's key file and return it."""
    board.wait_for("#delivery-key").send_keys(str(key))
    notice(board, "key-loaded")
    assert attribute(board, "#key-state", "data-state") == "current"
    board.click(f"#address-{number}")
    shown = f"[data-address='{number}']"
    # The element is briefly empty whenever the board re-renders.
    return str(board.until(lambda: board.text(shown), "the address"))


def address_reads(board: Shopper) -> int:
    """Return how many times the page has requested an address."""
    asked = "return performance.getEntriesByType('resource').map(({ name }) => name)"
    return sum(url.endswith("/delivery") for url in board.driver.execute_script(asked))


def work_through(board: Shopper, number: int) -> None:
    """Mould, ship and deliver an order."""
    for action in ("mould", "ship", "deliver"):
        board.click(f"#{action}-{number}")
        assert mentions(notice(board, action), str(number))
    board.until(lambda: not board.find(f"[data-order='{number}']"), "an empty queue")
    board.click("#finished summary")
    assert "Delivered" in board.text(f"#finished [data-order='{number}']")


def change_shelf(board: Shopper) -> None:
    """Raise a price, add stock, pause and resume."""
    board.type("#price-2-5", "50")
    board.type("#stock-2-5", "-7")
    before = board.text("#main tr:has(#price-2-5) td:nth-child(3)")
    board.click("#save-shelf")
    assert mentions(board.text("dialog"), "large pillar", "€23.40", "€50.00")
    board.click("#yes")
    assert mentions(notice(board, "shelf-saved"), "prices", "stock")
    after = "#main tr:has(#price-2-5) td:nth-child(3)"
    board.until(lambda: int(board.text(after)) == int(before) - 7, "the new stock")
    board.click("#pause")
    notice(board, "shop-paused")
    board.go("design")
    assert attribute(board, "#buy", "data-offer") == "paused"
    board.go("board")
    board.click("#pause")
    notice(board, "shop-opened")
    design(board, "pillar", "large", "orange", 2)
    assert "€100." in board.text("#total")
    board.go("board")
    board.type("#price-2-5", "23,40")
    board.click("#save-shelf")
    board.click("#yes")
    assert mentions(notice(board, "shelf-saved"), "prices")


@pytest.mark.long
def test_owner_manages_orders_and_catalogue_on_the_chain_backend(
    chain_shop: ChainShop, buyer: Shopper, visit: Visit
) -> None:
    number = place(buyer)
    owner = visit(chain_shop.urls[3] + "/shop/", f"#key={chain_shop.keys[0]}")
    owner.go("board")
    key = chain_shop.directory / "delivery.pem"
    assert open_addresses(owner, key, number) == ADDRESS
    work_through(owner, number)
    change_shelf(owner)
    owner.go("account")
    assert owner.text("#owed") != "€0.00"
    owner.click("#withdraw")
    notice(owner, "paid-out")


def test_catalogue_editor_keeps_unsaved_edits_and_reports_invalid_rows(
    central_shop: CentralShop, visit: Visit
) -> None:
    def value(css: str) -> str:
        return str(board.wait_for(css).get_property("value"))

    def show_shape(name: str) -> None:
        board.wait_for("#shelf").send_keys(name)
        board.wait_for(f"#shelf option[selected][value='{SHAPES.index(name)}']")

    token = central_shop.staff_token("edits-")
    before = central_shop.ask("/api/catalogue", token)["skus"]
    board = visit(central_shop.url + "/", f"#token={token}")
    assert value("#price-0-0") == "10.00"
    board.type("#price-0-0", "1250")
    board.type("#price-1-1", "1,250")
    board.driver.refresh()
    show_shape("jar")
    assert value("#price-0-0") == "12.50"
    board.click("#save-shelf")
    assert "medium pillar with vanilla" in notice(board, "wrong_price")
    assert board.focused() == board.find("#price-1-1[aria-invalid]")
    board.type("#price-1-1", "€ 16")
    board.type("#stock-2-2", "-99999999")
    board.click("#save-shelf")
    assert "large pillar with lavender" in notice(board, "wrong_stock")
    board.type("#stock-2-2", "0")
    board.click("#save-shelf")
    assert "medium" not in board.text("dialog"), "that change is small"
    board.click("#no")
    assert (value("#price-0-0"), value("#price-1-1")) == ("1250", "€ 16")
    board.click("#discard-shelf")
    board.until(lambda: value("#price-0-0") == "10.00", "the saved price")
    assert central_shop.ask("/api/catalogue", token)["skus"] == before


def test_customer_cannot_see_the_staff_dashboard(
    chain_shop: ChainShop, buyer: Shopper
) -> None:
    buyer.go("board")
    buyer.wait_for("#staff-only")
    assert buyer.find("#save-shelf") is None


def test_owner_manages_orders_and_catalogue_on_the_central_backend(
    central_shop: CentralShop, visit: Visit
) -> None:
    buyer = visit(central_shop.url + "/", "#account")
    buyer.type("#name", "board.buyer")
    buyer.type("#password", "a long enough password")
    buyer.click("#register")
    notice(buyer, "signed-in")
    number = place(buyer)
    # The operator's link affects only its own tab, so the buyer stays signed in.
    token = central_shop.staff_token("board-")
    board = visit(central_shop.url + "/", f"#token={token}")
    assert view_of(board) == "board"
    key = central_shop.directory / "delivery.pem"
    assert open_addresses(board, key, number) == ADDRESS
    # The address is refetched repeatedly without replacing the buttons next to it.
    button = board.wait_for(f"#mould-{number}")
    board.driver.execute_script("performance.clearResourceTimings()")
    board.until(lambda: address_reads(board), "the address to be read again")
    assert button.is_enabled()
    work_through(board, number)
    change_shelf(board)


@pytest.mark.parametrize(
    "backend", ["central", pytest.param("chain", marks=pytest.mark.long)]
)
def test_changing_the_saved_address_updates_only_the_orders_that_use_it(
    request: pytest.FixtureRequest, visit: Visit, backend: str
) -> None:
    shop, is_central = request.getfixturevalue(f"{backend}_shop"), backend == "central"
    url = f"{shop.url}/" if is_central else f"{shop.urls[0]}/shop/"
    buyer = visit(url, "#account")
    if is_central:
        buyer.type("#name", "saved.address")
        buyer.type("#password", "a long enough password")
    buyer.click("#register" if is_central else "#make-key")
    notice(buyer, "signed-in")
    save_address(buyer, "1 Old Street")
    typed = place(buyer, "1 Old Street")
    design(buyer, "pillar", "large", "orange", 1)
    buyer.click("#buy")
    saved = order_number(buyer)
    save_address(buyer, "2 New Street")
    assert mentions(buyer.text("#profile-state"), "orders that use it")
    assert mentions(buyer.text("#own-addresses"), "typed", "keeps")
    for number, address in ((typed, "1 Old Street"), (saved, "2 New Street")):
        buyer.open(f"#order/{number}")
        assert buyer.text("#facts .address") == address
        buyer.click(f"#cancel-{number}")
        buyer.click("#yes")
        buyer.wait_for("#facts[data-status='cancelled']")
    # The saved address may change again, so an order that has ended does not show it.
    assert not buyer.find("#facts .address")


def save_address(buyer: Shopper, address: str) -> None:
    buyer.go("account")
    buyer.type("#profile-address", address)
    buyer.click("#save-address")
    notice(buyer, "address-saved")
