"""The controls that only the chain's storefront has act once, too."""

import time

import pytest

from chandlery.shop_contract.keys import load_or_make_delivery_key
from tests.pointer import point_at
from tests.shop_contract.storefront.conftest import attribute, notice, unfold
from tests.shop_contract.storefront.scenes import WATCHED
from tests.shop_contract.storefront.test_wallets import ELSEWHERE, ONE, WALLETS, asked

pytestmark = [pytest.mark.long, pytest.mark.parametrize("gap_s", [0.05, 0.3, None])]

# A transaction is sent to several nodes, so the script collects distinct ones.
TRANSACTIONS = """
window.transactions = new Set();
{
  const send = window.fetch;
  window.fetch = (url, init) => {
    for (const { method, params } of [JSON.parse(init?.body ?? "[]")].flat())
      if (method === "eth_sendRawTransaction") transactions.add(params[0]);
    return send(url, init);
  };
}
"""
WALLET = f"{WALLETS} window.ethereum = new Wallet('{ONE}', {ELSEWHERE});"
SCRIPTS = WATCHED + TRANSACTIONS + WALLET


def transactions_of_gesture(page, css, gap_s, event):
    """Click twice, or without a gap once during an update. Count the transactions."""
    run = page.driver.execute_script
    pointer, first_s = point_at(page, css), time.time()
    pointer.press(first_s)
    if gap_s is None:
        run("return update()")
    pointer.release(first_s)
    if gap_s == 0.3:
        notice(page, event)  # The page has changed under the pointer.
    if gap_s:
        pointer.click(first_s + gap_s)
    notice(page, event)
    page.until(lambda: not page.find("[aria-busy]"), "an idle page")
    assert page.find("#status .bad, [data-event='page-changed']") is None
    return run("return transactions.size")


@pytest.mark.parametrize(
    ("css", "gifts", "prompts"),
    [("#make-key", 1, 0), ("#test-account button", 0, 0), ("#wallet", 0, 1)],
)
def test_each_way_to_enter_signs_in_once(chain_shop, visit, css, gifts, prompts, gap_s):
    page = visit(f"{chain_shop.urls[0]}/shop/", "#account", before=SCRIPTS)
    unfold(page, "#test-account")
    page.type("#demo-key", "ab" * 32)
    assert transactions_of_gesture(page, css, gap_s, "signed-in") == gifts
    assert len(asked(page, "eth_requestAccounts")) == prompts
    assert page.find("#leave")


def test_delivery_key_is_published_once(chain_shop, visit, tmp_path, gap_s):
    url, owner = f"{chain_shop.urls[0]}/shop/", f"#key={chain_shop.keys[0]}"
    board = visit(url, owner, before=SCRIPTS)
    load_or_make_delivery_key(tmp_path / "new.pem")
    # The second round gives the shared shop its own key back.
    keys = (tmp_path / "new.pem", chain_shop.directory / "delivery.pem")
    for count, key in enumerate(keys, 1):
        board.wait_for("#delivery-key").send_keys(str(key))
        notice(board, "other_key")
        board.click("#status button")
        time.sleep(0.6)  # The next click must not count as half of a double click.
        sent = transactions_of_gesture(board, "#publish-key", gap_s, "key-published")
        assert sent == count
        assert attribute(board, "#key-state", "data-state") == "current"
