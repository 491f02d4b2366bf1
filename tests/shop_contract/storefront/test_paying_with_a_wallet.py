"""Pays on the chain through an injected EIP-1193 wallet, and compares the amounts on
the pages with the wallet's balance.
"""

import re
import time
from decimal import Decimal

from eth_account import Account

from tests.browser import Shopper
from tests.pointer import point_at
from tests.shop_contract.storefront.conftest import (
    ChainShop,
    Visit,
    design,
    notice,
    order_number,
)
from tests.shop_contract.storefront.test_wallets import ELSEWHERE, WALLETS, asked

EUROS_PER_WEI = Decimal(2500) / 10**18
HALF_CENT = Decimal("0.005")
ESTIMATE_ERROR = Decimal("0.05")
# This wallet begins on another chain. Once `signs` is set, it signs with KEY and sends
# the transaction to the node.
SIGNING_WALLET = """
class SigningWallet extends Wallet {
  async request({ method, params }) {
    if (method !== "eth_sendTransaction" || !this.signs)
      return super.request({ method, params });
    this.asked.push({ method, params });
    const rpc = new (await import("/shop/static/chain/rpc.js")).Rpc("/");
    const { DemoSigner } = await import("/shop/static/chain/signers.js");
    const { fromHex } = await import("/shop/static/bytes.js");
    const { to, data, value, gas } = params[0];
    const fields = { to, data: fromHex(data), value: BigInt(value), gas: BigInt(gas) };
    return new DemoSigner(rpc, BigInt(this.chain), fromHex("%s")).send(fields);
  }
}
window.ethereum = new SigningWallet("%s", %d);
"""


def euros_in(text: str) -> list[Decimal]:
    return [Decimal(n.replace(",", "")) for n in re.findall(r"€([\d,]+\.\d+)", text)]


def fact(page: Shopper, name: str) -> Decimal:
    """Return the amount in one row of the order's receipt."""
    return euros_in(page.text("#facts").partition(name)[2])[0]


def test_wallet_pays_what_the_pages_announce_and_report(
    chain_shop: ChainShop, visit: Visit
) -> None:
    key = chain_shop.keys[2]  # No other test uses this account.
    address = Account.from_key(key).address

    def balance() -> Decimal:
        wei = int(chain_shop.rpc.call("eth_getBalance", address, "latest"), 16)
        return wei * EUROS_PER_WEI

    wallet = WALLETS + SIGNING_WALLET % (key, address, ELSEWHERE)
    page = visit(f"{chain_shop.urls[1]}/shop/", "#account", before=wallet)
    run, start = page.driver.execute_script, balance()
    page.click("#wallet")
    notice(page, "signed-in")
    assert address in page.text("#who")
    design(page, "tealight", "small", "orange", 3)
    page.type("#address", "12 Tallow Lane")

    # Neither a rejected signature nor a wrong network costs anything.
    page.click("#buy")
    notice(page, "declined")
    run(f"ethereum.signs = true; ethereum.obeys = false; ethereum.goTo({ELSEWHERE})")
    notice(page, "wallet-left")
    page.click("#buy")
    notice(page, "wrong_chain")
    assert (len(asked(page, "eth_sendTransaction")), balance()) == (1, start)

    run("ethereum.obeys = true")
    announced, _ = euros_in(page.text("#total"))
    pointer, first_s = point_at(page, "#buy"), time.time() + 1
    pointer.click(first_s)
    pointer.click(first_s + 0.3)
    number = order_number(page)
    assert len(asked(page, "eth_sendTransaction")) == 2
    paid = fact(page, "Total paid")
    assert paid == fact(page, "Price") + fact(page, "Payment fee")
    assert abs(start - balance() - paid) <= HALF_CENT
    assert abs(announced - paid) <= ESTIMATE_ERROR
    page.go("orders")
    assert euros_in(page.text(f"[data-order='{number}']"))[0] == paid

    page.click(f"[data-order='{number}'] a")
    before = balance()
    page.click(f"#cancel-{number}")
    refund, fees, promised = euros_in(page.text("dialog"))
    assert promised == refund - fees
    page.click("#yes")
    (cancellation_fee,) = euros_in(notice(page, "cancel"))
    assert fact(page, "Total paid") == paid + cancellation_fee
    assert euros_in(page.text("#take")) == [refund]
    page.click("#take")
    paid_out, withdrawal_fee = euros_in(notice(page, "paid-out"))
    assert page.find("#take") is None
    arrived = paid_out - cancellation_fee - withdrawal_fee
    assert abs(balance() - before - arrived) <= 2 * HALF_CENT
    assert abs(promised - arrived) <= ESTIMATE_ERROR
    page.go("account")
    assert (
        abs(euros_in(page.text("#who"))[0] - (start - paid + arrived)) <= 4 * HALF_CENT
    )
