"""Tests of buying on the chain through the page: demo keys, wallets, receipts and
errors.
"""

import json
from pathlib import Path

import pytest
from eth_account import Account

from chandlery.shop_contract.artifact import (
    decode_return_value,
    encode_call,
    event_topic,
)
from chandlery.shop_contract.deploy import GAS_PER_CATALOGUE_CHANGE, TransactionSender
from tests.browser import PHONE, Shopper
from tests.common.wording import figures_in, mentions
from tests.shop_contract.storefront.conftest import (
    ChainShop,
    Visit,
    assert_plain,
    attribute,
    caught_up,
    chandlery,
    design,
    enter_by_key,
    fill_basket,
    notice,
    order_number,
    unfold,
    view_of,
)
from tests.shop_contract.storefront.faults import NO_POLLING

ADDRESS = "Ada Wick\n12 Tallow Lane"


def order_on_chain(shop: ChainShop, number: int) -> dict[str, int]:
    call = {"to": shop.shop, "data": "0x" + encode_call("order", number).hex()}
    answer = shop.rpc.call("eth_call", call, "latest")
    found: dict[str, int] = decode_return_value("order", bytes.fromhex(answer[2:]))
    return found


def send_as_owner(shop: ChainShop, function: str, *values: object) -> None:
    """Send a transaction as the owner, outside the page."""
    sender = TransactionSender(shop.rpc, Account.from_key(shop.keys[0]), 30)
    call = encode_call(function, *values)
    sender.wait_for_receipt(
        sender.send(bytes.fromhex(shop.shop[2:]), call, 100 * GAS_PER_CATALOGUE_CHANGE)
    )


def test_purchase_with_a_demo_account_records_the_order_on_chain(
    chain_shop: ChainShop, buyer: Shopper
) -> None:
    buyer.go("account")
    unfold(buyer, "#number")
    assert mentions(buyer.text("#number"), "never", "real money")
    design(buyer, "jar", "large", "honey", 2)
    assert mentions(buyer.text("#price"), "€31.50")
    assert "€63.3" in buyer.text("#total")  # including the network fee
    buyer.type("#address", ADDRESS)
    buyer.click("#buy")
    assert "2 \u00d7 large jar with honey" in notice(buyer, "placed")
    number = order_number(buyer)
    order = order_on_chain(chain_shop, number)
    assert (order["shape"], order["size"], order["scent"]) == (3, 2, 4)
    assert (order["quantity"], order["total"]) == (2, 2 * 126 * 10**14)
    buyer.wait_for("#timeline .done[data-status='paid']")
    assert "block" not in buyer.text("#timeline")
    buyer.click("#proof summary")
    placed = placing(chain_shop, number)
    assert f"block {int(placed['blockNumber'], 16)}" in buyer.text("#records")
    assert "of 4 validators" in buyer.text("#records")
    buyer.go("orders")
    assert buyer.find(f"[data-order='{number}']") is not None


def placing(shop: ChainShop, number: int) -> dict[str, str]:
    """Return the receipt of the transaction that placed an order."""
    topics = ["0x" + event_topic("OrderPlaced").hex(), f"0x{number:064x}"]
    wanted = {"address": shop.shop, "topics": topics, "fromBlock": "0x0"}
    (log, *_) = shop.rpc.call("eth_getLogs", wanted)
    found: dict[str, str] = shop.rpc.call(
        "eth_getTransactionReceipt", log["transactionHash"]
    )
    return found


def fee_of(shop: ChainShop, number: int) -> float:
    """Return the order's network fee in euros."""
    placed = placing(shop, number)
    wei = int(placed["gasUsed"], 16) * int(placed["effectiveGasPrice"], 16)
    return wei / 10**18 * 2500


def test_receipt_shows_the_transaction_fee_actually_paid(
    chain_shop: ChainShop, buyer: Shopper
) -> None:
    design(buyer, "pillar", "small", "none", 1)
    buyer.type("#address", ADDRESS)
    buyer.click("#buy")
    number = order_number(buyer)
    fee = fee_of(chain_shop, number)
    buyer.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"media": "print"})
    receipt = buyer.text("#facts")
    for line in (
        "1 \u00d7 small pillar without scent",
        *("€10.00", f"€{fee:.2f}", f"€{10 + fee:.2f}"),
        *("Play money", "The candle shop", "Ordered"),
    ):
        assert line in receipt
    assert not buyer.wait_for("#timeline").is_displayed()
    buyer.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"media": ""})


def test_order_receipt_downloaded_from_the_storefront_verifies_offline(
    chain_shop: ChainShop, buyer: Shopper, tmp_path: Path
) -> None:
    design(buyer, "votive", "small", "cedar", 1)
    buyer.type("#address", ADDRESS)
    buyer.click("#buy")
    number = order_number(buyer)
    buyer.click(f"#cancel-{number}")
    assert mentions(buyer.text("dialog"), "€5.00", "not", "fee")
    buyer.click("#yes")
    notice(buyer, "cancel")
    buyer.click("#proof summary")
    buyer.click("#proof a[download]")
    genesis = tmp_path / "genesis.json"
    buyer.until(genesis.exists, "the downloaded genesis.json")
    buyer.click("#receipt")
    notice(buyer, "proof-saved")
    saved = tmp_path / f"order-{number}.json"
    buyer.until(saved.exists, "the downloaded receipt")
    printed = f"chandlery verify {saved.name} --trust {genesis.name}"
    shop = ("--shop", chain_shop.shop.lower())
    assert buyer.text("#proof code").lower() == " ".join((printed, *shop))
    kept = tmp_path / "from-the-command.json"
    caught_up([chain_shop.urls[2], *chain_shop.urls])
    made = chandlery(
        *("shop", "receipt", "--rpc", chain_shop.urls[2]),
        *("--order", str(number), "--out", kept),
    )
    assert made.returncode == 0, made.stderr
    assert (
        json.loads(saved.read_text())["events"]
        == json.loads(kept.read_text())["events"]
    )
    for receipt in (saved, kept):
        checked = chandlery("verify", receipt, "--trust", genesis, *shop)
        assert checked.returncode == 0, checked.stdout
        assert mentions(checked.stdout, "VALID", f"order {number}")
        assert "cancelled" in checked.stdout
    told = json.loads(saved.read_text())
    told["events"][0]["quantity"] = 3
    saved.write_text(json.dumps(told))
    forged = chandlery("verify", saved, "--trust", genesis, *shop)
    assert forged.returncode == 1
    assert mentions(forged.stdout, "INVALID", "events", "'quantity' is 1")


@pytest.mark.long
def test_buyer_can_change_the_address_and_confirm_delivery(
    chain_shop: ChainShop, buyer: Shopper
) -> None:
    design(buyer, "pillar", "medium", "vanilla", 1)
    buyer.type("#address", ADDRESS)
    buyer.click("#buy")
    number = order_number(buyer)
    before = order_on_chain(chain_shop, number)["delivery_digest"]
    buyer.type("#redirect", "Ada Wick\n1 Other Street")
    buyer.click("form:has(#redirect) button")
    notice(buyer, "redirect")
    assert order_on_chain(chain_shop, number)["delivery_digest"] != before
    # The page updates automatically and keeps the text being typed.
    buyer.type("#redirect", "Half an addr")
    send_as_owner(chain_shop, "mould", number)
    buyer.wait_for("#facts[data-status='moulding']")
    assert buyer.find(f"#cancel-{number}") is None
    assert buyer.focused().get_property("value") == "Half an addr"
    send_as_owner(chain_shop, "ship", number)
    buyer.click(f"#deliver-{number}")
    notice(buyer, "deliver")
    buyer.wait_for("#timeline .done[data-status='delivered']")
    assert order_on_chain(chain_shop, number)["status"] == 5


def test_invalid_order_form_is_rejected_with_its_reason(
    chain_shop: ChainShop, visit: Visit
) -> None:
    key = chain_shop.keys[5]  # This account has no profile.
    shopper = visit(chain_shop.urls[0] + "/shop/", f"#key={key}")
    design(shopper, "taper", "small", "none", 1)
    for quantity, address, reason in (
        ("1", "", "missing_delivery"),
        ("0", ADDRESS, "zero_quantity"),
        ("1001", ADDRESS, "quantity_too_large"),
        ("1", "x" * 400, "delivery_too_long"),
    ):
        shopper.type("#quantity", quantity)
        if address:
            shopper.type("#address", address)
        shopper.click("#buy")
        notice(shopper, reason)


def test_contract_rejections_are_shown_in_plain_language(
    chain_shop: ChainShop, visit: Visit
) -> None:
    # Without polling, the page learns of the pause only from the contract's refusal.
    key = f"#key={chain_shop.keys[1]}"
    buyer = visit(chain_shop.urls[0] + "/shop/", key, before=NO_POLLING)
    design(buyer, "tealight", "large", "orange", 1)
    buyer.type("#address", ADDRESS)
    price = decode_return_value(
        "sku",
        bytes.fromhex(
            chain_shop.rpc.call(
                "eth_call",
                {
                    "to": chain_shop.shop,
                    "data": "0x" + encode_call("sku", 4, 2, 5).hex(),
                },
                "latest",
            )[2:]
        ),
    )["price"]
    send_as_owner(chain_shop, "set_paused", True)
    try:
        buyer.click("#buy")
        assert mentions(notice(buyer, "paused"), "orders")
    finally:
        send_as_owner(chain_shop, "set_paused", False)
    buyer.driver.execute_script("document.hidden = false")
    send_as_owner(chain_shop, "set_prices", [(4, 2, 5, price + 10**14)])
    buyer.until(
        lambda: "€4.65" in buyer.text("#price"), "the new price without a reload"
    )


def test_new_demo_account_is_funded_and_an_unfunded_account_cannot_buy(
    chain_shop: ChainShop, visit: Visit
) -> None:
    shopper = visit(chain_shop.urls[0] + "/shop/", "#account")
    shopper.click("#make-key")
    notice(shopper, "signed-in")
    assert "€2,500.00" in shopper.text("#who")
    shopper.click("#leave")
    notice(shopper, "signed-out")
    enter_by_key(shopper, "ab" * 32)
    notice(shopper, "signed-in")
    design(shopper, "pillar", "small", "none", 1)
    shopper.type("#address", ADDRESS)
    shopper.click("#buy")
    assert mentions(notice(shopper, "insufficient_funds"), "money")


def test_purchase_can_be_completed_with_the_keyboard_alone(
    chain_shop: ChainShop, visit: Visit
) -> None:
    shopper = visit(chain_shop.urls[0] + "/shop/", f"#key={chain_shop.keys[3]}")
    shopper.press("\ue004")  # Tab
    assert shopper.focused() == shopper.find("a.skip")
    shopper.tab_to("#shape-0")
    shopper.press("\ue014", "\ue014")  # right arrow: votive
    shopper.tab_to("#size-0")
    shopper.press("\ue014")
    shopper.tab_to("#quantity")
    shopper.press("\ue009", "a")  # Control
    shopper.press("\ue000", "4")  # release all
    shopper.tab_to("#address")
    shopper.press(*"Ada at 12 Tallow Lane")
    shopper.tab_to("#buy")
    shopper.press("\ue006")  # Return
    assert "4 \u00d7 medium votive without scent" in notice(shopper, "placed")
    order_number(shopper)
    # The focus moves to the new view's title, so a screen reader continues there.
    assert shopper.focused() == shopper.find("h1[data-view='order']")


def test_no_view_overflows_a_phone_screen(chain_shop: ChainShop, visit: Visit) -> None:
    key = chain_shop.keys[0]
    shopper = visit(chain_shop.urls[0] + "/shop/", f"#key={key}", PHONE)
    for view in ("design", "orders", "account", "board", "about"):
        shopper.go(view)
        assert shopper.width_overflow() <= 0, view


def test_every_form_control_has_an_accessible_name(
    chain_shop: ChainShop, visit: Visit
) -> None:
    shopper = visit(chain_shop.urls[0] + "/shop/", f"#key={chain_shop.keys[0]}")
    for view in ("design", "account", "board", "orders"):
        shopper.go(view)
        shopper.heading()
        nameless = shopper.driver.execute_script(
            """
            const fields = document.querySelectorAll("input, select, textarea");
            const named = (e) => e.labels.length || e.ariaLabel;
            const controls = document.querySelectorAll("button, a");
            const worded = (e) => e.textContent.trim();
            return [...fields].filter((e) => !named(e)).length +
              [...controls].filter((e) => !worded(e)).length;
            """
        )
        assert nameless == 0, view
        assert (
            shopper.driver.execute_script(
                "return document.querySelectorAll('h1').length"
            )
            == 1
        )


INTERVALS = """
window.intervals = [];
const start = window.setInterval;
window.setInterval = (work, wait) => (intervals.push(wait), start(work, wait));
"""


def test_storefront_polling_intervals_are_at_least_one_second(
    chain_shop: ChainShop, visit: Visit
) -> None:
    owner = f"#key={chain_shop.keys[0]}"
    shopper = visit(chain_shop.urls[0] + "/shop/", owner, before=INTERVALS)
    for number, view in enumerate(("design", "board", "order/1"), 1):
        shopper.driver.execute_script("location.hash = arguments[0]", view)
        shopper.wait_for(f"#main[data-route='#{view}']:not([aria-busy])")
        waits = shopper.driver.execute_script("return intervals")
        assert len(waits) > number, view
        assert all(isinstance(ms, int) and ms >= 1_000 for ms in waits), (view, waits)


def test_storefront_reports_that_the_shop_address_has_no_contract(
    chain_shop: ChainShop, visit: Visit
) -> None:
    nobody = "0x" + "ab" * 20
    shopper = visit(f"{chain_shop.urls[0]}/shop/?shop={nobody}")
    assert view_of(shopper) == "closed"
    assert "no contract" in shopper.text("#main")


def test_new_visitor_buys_with_demo_funds_and_keeps_the_demo_account(
    chain_shop: ChainShop, visit: Visit
) -> None:
    """A new customer can buy without an account, a key or a wallet."""
    shopper = visit(chain_shop.urls[1] + "/shop/")
    assert attribute(shopper, "#buy", "data-offer") == "play"
    assert_plain(shopper)
    shopper.click("#buy")
    notice(shopper, "missing_delivery")
    assert shopper.focused().get_attribute("id") == "address"
    shopper.type("#address", ADDRESS)
    shopper.click("#buy")
    assert "1 \u00d7 small pillar without scent" in notice(shopper, "placed")
    number = order_number(shopper)
    assert ADDRESS in shopper.text("#facts")  # This tab remembers the address.
    assert_plain(shopper)
    for view in ("orders", "account", "design"):
        shopper.go(view)
        assert_plain(shopper)
    buyer = order_on_chain(chain_shop, number)["buyer"]
    # Another tab uses the same account, and signing out loses no money.
    other = visit(chain_shop.urls[1] + "/shop/", "#orders")
    assert other.find(f"[data-order='{number}']") is not None
    other.go("account")
    other.click("#leave")
    notice(other, "signed-out")
    other.click("#make-key")
    notice(other, "signed-in")
    unfold(other, "#number")
    assert str(buyer).lower() in other.text("#number").lower()


def test_basket_is_paid_in_a_single_transaction(
    chain_shop: ChainShop, buyer: Shopper
) -> None:
    fill_basket(buyer)
    assert attribute(buyer, "#buy", "data-offer") == "alone"
    assert attribute(buyer, "#buy-basket", "data-offer") == "basket"
    buyer.click("#buy-basket")
    notice(buyer, "placed")
    assert view_of(buyer) == "orders"
    newest = [e.text for e in buyer.driver.find_elements("css selector", "#orders li")]
    assert "1 \u00d7 small taper" in newest[0]
    assert "3 \u00d7 small jar" in newest[1]
    buyer.go("design")
    assert not buyer.wait_for("#basket").is_displayed()
    placed = {
        "address": chain_shop.shop,
        "topics": ["0x" + event_topic("OrderPlaced").hex()],
        "fromBlock": "0x0",
    }
    first, second = chain_shop.rpc.call("eth_getLogs", placed)[-2:]
    assert first["transactionHash"] == second["transactionHash"]
    number = int(first["topics"][1], 16)
    buyer.go("orders")
    buyer.click(f"[data-order='{number}'] a")
    buyer.until(lambda: order_number(buyer) == number, "the first order")
    # Each order shows half of the shared fee.
    assert f"€{fee_of(chain_shop, number) / 2:.2f}" in buyer.text("#facts")


@pytest.mark.parametrize("size", [(1920, 1080), PHONE])
def test_added_basket_item_is_shown_immediately_and_can_be_removed(
    chain_shop: ChainShop, visit: Visit, size: tuple[int, int]
) -> None:
    shopper = visit(chain_shop.urls[0] + "/shop/", "", size)
    design(shopper, "jar", "small", "none", 2)
    shopper.click("#add")
    assert "2 \u00d7 small jar without scent" in notice(shopper, "in-basket")
    assert is_in_sight(shopper, "#buy-basket")
    assert attribute(shopper, "#buy", "data-offer") == "alone"
    shopper.go("about")
    assert figures_in(shopper.text("#pages a[href='#basket']")) == [2]
    assert shopper.width_overflow() <= 0
    shopper.click("#pages a[href='#basket']")
    shopper.until(lambda: is_in_sight(shopper, "#basket h2"), "the basket")
    shopper.click("#remove-0")
    assert shopper.find("#pages li[hidden]") is not None


def is_in_sight(shopper: Shopper, css: str) -> bool:
    """Return whether an element is visible without scrolling."""
    script = """
        const { top, bottom } = arguments[0].getBoundingClientRect();
        return top >= 0 && bottom <= innerHeight;
    """
    return bool(shopper.driver.execute_script(script, shopper.wait_for(css)))
