"""Tests of the storefront when every node has pruned the blocks of the open orders."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from chandlery.shop_contract.artifact import encode_call
from chandlery.shop_contract.keys import load_demo_accounts
from tests.browser import Shopper
from tests.node.network.operated import Network, shorten_history
from tests.node.network.walk import Shop
from tests.shop_contract.storefront.conftest import (
    Visit,
    attribute,
    notice,
    order_number,
)
from tests.shop_contract.storefront.test_board import open_addresses
from tests.shop_contract.storefront.test_long_lists import shown

pytestmark = pytest.mark.needs("chromium")

BUYER = STAFF = 0
OWNER = 1
SAVED_ADDRESS = "9 Saved Street"


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Network]:
    """Run two nodes that have pruned a validator change, a saved address and four
    orders, of which the last one is being moulded.
    """
    with (
        pytest.MonkeyPatch.context() as monkeypatch,
        closing(Network(tmp_path_factory.mktemp("pruned"), 1)) as network,
    ):
        shorten_history(monkeypatch)
        network.start()
        shop, second = Shop(network), network.join()
        second.start()
        network.vote_in(second)
        for _ in range(4):
            shop.order()
        for call in (("mould", 4), ("set_profile", shop.sealed(SAVED_ADDRESS))):
            shop.send(network.newest(), shop.address, encode_call(*call))
        for node in network.nodes:
            node.restart_pruning()
        shop.make_blocks_until_pruned(network.newest().height(), network.nodes)
        yield network


def enter(network: Network, visit: Visit, account: int, view: str) -> Shopper:
    key = load_demo_accounts(network.directory / "accounts.json")[account].key.hex()
    page = visit(f"{network.nodes[0].url}/shop/", f"#key=0x{key}")
    page.heading()
    page.driver.execute_script("location.hash = arguments[0]", view)
    page.wait_for(f"#main[data-route='#{view}']:not([aria-busy])")
    return page


def shown_steps(page: Shopper) -> list[str]:
    script = "return [...document.querySelectorAll('#timeline .done')]"
    return list(page.driver.execute_script(f"{script}.map((li) => li.dataset.status)"))


@pytest.mark.long
def test_buyer_finds_orders_in_pruned_blocks(network: Network, visit: Visit) -> None:
    page = enter(network, visit, BUYER, "orders")
    assert shown(page, "#orders")[-4:] == [4, 3, 2, 1]


def test_buyer_can_view_and_cancel_an_order_in_pruned_blocks(
    network: Network, visit: Visit
) -> None:
    page = enter(network, visit, BUYER, "order/1")
    assert attribute(page, "#facts", "data-status") == "paid"
    assert page.find("#history-pruned")
    page.click("#cancel-1")
    page.click("#yes")
    page.wait_for("#facts[data-status='cancelled']")
    assert shown_steps(page) == ["placed", "paid", "cancelled"]
    page.click("#take")
    notice(page, "paid-out")


def test_order_status_is_shown_even_if_its_last_change_is_in_a_pruned_block(
    network: Network, visit: Visit
) -> None:
    page = enter(network, visit, BUYER, "order/4")
    assert shown_steps(page) == ["placed", "paid", "moulding"]


def test_staff_read_the_address_of_a_pruned_order_and_ship_it(
    network: Network, visit: Visit
) -> None:
    board = enter(network, visit, STAFF, "board")
    assert open_addresses(board, network.directory / "delivery.pem", 2) == "2 Wick Lane"
    for action in ("mould", "ship"):
        board.click(f"#{action}-2")
        notice(board, action)
    board.wait_for("[data-queue='shipped'] [data-order='2']")


def test_owner_can_refund_an_order_placed_in_a_pruned_block(
    network: Network, visit: Visit
) -> None:
    board = enter(network, visit, OWNER, "board")
    board.click("#refund-3")
    board.click("#yes")
    notice(board, "refund")


def test_new_order_uses_a_saved_address_from_a_pruned_block(
    network: Network, visit: Visit
) -> None:
    page = enter(network, visit, BUYER, "design")
    page.click("#buy")
    number = order_number(page)
    assert not page.find("#history-pruned")
    page.go("board")
    key = network.directory / "delivery.pem"
    assert open_addresses(page, key, number) == SAVED_ADDRESS
