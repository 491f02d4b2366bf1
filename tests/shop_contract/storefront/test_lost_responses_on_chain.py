"""Tests that a purchase on the chain happens once and is reported truthfully when
responses are lost.
"""

import pytest
from eth_account import Account

from chandlery.shop_contract.artifact import encode_call
from chandlery.shop_contract.deploy import TransactionSender
from tests.browser import Shopper
from tests.shop_contract.storefront.conftest import (
    ChainShop,
    Visit,
    design,
    fill_basket,
    notice,
    order_number,
)
from tests.shop_contract.storefront.faults import (
    FAULTY_NETWORK,
    NO_POLLING,
    Fault,
    break_network,
    heal,
)

BUYER = 6  # No other test uses this account.
SENDING = "eth_sendRawTransaction"


@pytest.fixture
def shopper(chain_shop: ChainShop, visit: Visit) -> Shopper:
    """Open the shop without polling, which could find an order before a retry does."""
    address, key = f"{chain_shop.urls[0]}/shop/", f"#key={chain_shop.keys[BUYER]}"
    shopper = visit(address, key, before=FAULTY_NETWORK + NO_POLLING)
    shopper.expect_outage()
    return shopper


def order_count(shop: ChainShop) -> int:
    call = {"to": shop.shop, "data": "0x" + encode_call("order_count").hex()}
    return int(shop.rpc.call("eth_call", call, "latest"), 16)


def choose(shopper: Shopper, quantity: int) -> None:
    design(shopper, "votive", "small", "cedar", quantity)
    shopper.type("#address", "12 Tallow Lane")


def test_node_failure_before_the_receipt_causes_no_duplicate_order(
    chain_shop: ChainShop, shopper: Shopper
) -> None:
    before = order_count(chain_shop)
    choose(shopper, 1)
    break_network(shopper, Fault(SENDING, arrives=True, kills=True, takes_ms=5_000))
    shopper.click("#buy")
    notice(shopper, "outcome_unknown")
    assert shopper.text("#open-purchases [data-advice='elsewhere']")
    heal(shopper)
    shopper.click("#buy")
    assert "placed before" in notice(shopper, "placed")
    assert order_number(shopper) == order_count(chain_shop) == before + 1


def test_retrying_checkout_after_a_lost_response_orders_each_basket_item_once(
    chain_shop: ChainShop, shopper: Shopper
) -> None:
    before = order_count(chain_shop)
    fill_basket(shopper)
    break_network(shopper, Fault(SENDING, arrives=True, kills=True, takes_ms=5_000))
    shopper.click("#buy-basket")
    notice(shopper, "outcome_unknown")
    assert "3 \u00d7 small jar" in shopper.text("#open-purchases")
    assert "1 \u00d7 small taper" in shopper.text("#open-purchases")
    heal(shopper)
    shopper.click("#buy-basket")
    assert "placed before" in notice(shopper, "placed")
    assert order_count(chain_shop) == before + 2


def test_storefront_confirms_an_order_whose_transaction_response_was_lost(
    chain_shop: ChainShop, shopper: Shopper
) -> None:
    before = order_count(chain_shop)
    choose(shopper, 2)
    break_network(shopper, Fault(SENDING, arrives=True, status=502, body="<html>"))
    shopper.click("#buy")
    notice(shopper, "placed")
    assert order_count(chain_shop) == before + 1


def test_transaction_that_can_no_longer_be_mined_is_reported_as_failed(
    chain_shop: ChainShop, shopper: Shopper
) -> None:
    before = order_count(chain_shop)
    choose(shopper, 3)
    break_network(shopper, Fault(SENDING, stays=True))  # It reaches no node.
    shopper.click("#buy")
    notice(shopper, "outcome_unknown")
    heal(shopper)
    shopper.click("#open-purchases [id^=find]")
    notice(shopper, "earlier-not-there")
    shopper.driver.execute_script("document.hidden = false")
    # The account's next transaction uses up the same nonce.
    sender = TransactionSender(
        chain_shop.rpc, Account.from_key(chain_shop.keys[BUYER]), 30
    )
    call = encode_call("set_profile", b"\1\4sealed")
    sender.wait_for_receipt(
        sender.send(bytes.fromhex(chain_shop.shop[2:]), call, 200_000)
    )
    assert "3 \u00d7 small votive with cedar" in notice(shopper, "earlier-gone")
    assert shopper.find("#open-purchases:not([hidden])") is None
    assert order_count(chain_shop) == before
