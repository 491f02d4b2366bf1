"""The explorer in a headless Chromium, on a dev chain and on validators."""

import pytest
from eth_utils.address import to_checksum_address

from chandlery.contract_testing.testing.chain import InProcessChain
from chandlery.contract_testing.testing.network import QbftNetwork
from chandlery.shop_contract.artifact import encode_call, load_artifact
from tests.browser import DESKTOP, PHONE, Shopper
from tests.pointer import point_at
from tests.shop_contract.storefront.conftest import Visit

GAS = "0x4c4b40"
COUNT_REFRESHES = """
const send = fetch;
window.refreshes = 0;
window.fetch = (url, init) => {
  if (init?.body?.includes('"latest"')) refreshes += 1;
  return send(url, init);
};
"""


@pytest.fixture
def open_page(visit: Visit) -> Visit:
    """Return a function that opens the explorer. Browser errors fail the test."""

    def come(url: str, fragment: str = "", size: tuple[int, int] = DESKTOP) -> Shopper:
        return visit(url + "/explorer/", fragment, size)

    return come


class Shop:
    """The shop contract on a dev chain, with one successful and one failed call."""

    def __init__(self, chain: InProcessChain) -> None:
        self.chain = chain
        self.owner, self.stranger = chain.request("eth_accounts")[:2]
        self.deployed = self.send(self.owner, load_artifact().bytecode)
        receipt = chain.request("eth_getTransactionReceipt", self.deployed)
        self.address: str = receipt["contractAddress"]
        self.added = self.add("pillar")
        paused = encode_call("set_paused", True)
        self.refused = self.send(self.stranger, paused, to=self.address)

    def add(self, name: str) -> str:
        data = encode_call("add_option", 0, name)
        return self.send(self.owner, data, to=self.address)

    def send(self, sender: str, data: bytes, **more: str) -> str:
        request = {"from": sender, "data": "0x" + data.hex(), "gas": GAS, **more}
        sent: str = self.chain.request("eth_sendTransaction", request)
        return sent


@pytest.fixture
def shop(devchain: InProcessChain) -> Shop:
    return Shop(devchain)


def test_transaction_page_shows_decoded_call_events_and_revert_reason(
    shop: Shop, open_page: Visit
) -> None:
    page = open_page(shop.chain.serve(), f"#tx/{shop.added}")
    shown = page.text("#main")
    assert "shop: add_option" in shown
    assert "pillar" in shown
    assert "OptionAdded" in shown
    page.open(f"#tx/{shop.refused}")
    shown = page.text("#main")
    assert "failed" in shown
    assert "not_authorized" in shown


def test_new_blocks_appear_without_reloading_the_page(
    shop: Shop, open_page: Visit
) -> None:
    page = open_page(shop.chain.serve())
    page.until(lambda: page.text("#live") == "live", "the WebSocket is open")
    height = int(shop.chain.request("eth_blockNumber"), 16)
    assert page.find(f"a[href='#block/{height}']") is not None
    shop.add("taper")
    page.wait_for(f"a[href='#block/{height + 1}']")


def test_explorer_shows_a_block_mined_before_its_subscription_started(
    shop: Shop, visit: Visit
) -> None:
    before = """
        const [send, Socket] = [fetch, WebSocket];
        window.fetch = async (url, init) => {
          if (!init?.body) return send(url, init);
          window.fetch = send;
          return new Response("{}", { status: 429 });
        };
        window.WebSocket = class extends Socket {
          set onopen(listener) {
            this.addEventListener("open", () => (window.subscribe = listener));
          }
        };
    """
    page = visit(shop.chain.serve() + "/explorer/", before=before)
    height = int(shop.chain.request("eth_blockNumber"), 16)
    assert page.find(f"a[href='#block/{height}']") is not None
    shop.add("taper")
    page.until(lambda: page.driver.execute_script("return !!window.subscribe"), "open")
    page.driver.execute_script("subscribe()")
    page.wait_for(f"a[href='#block/{height + 1}']")


def test_the_search_finds_blocks_transactions_and_accounts(
    shop: Shop, open_page: Visit
) -> None:
    page = open_page(shop.chain.serve())
    for wanted, title in (
        ("2", "Block 2"),
        (shop.added, "Transaction"),
        (shop.address, "Contract"),
        (shop.owner, "Account"),
        ("candles", "Not found"),
        ("999", "Not found"),
    ):
        page.type("#wanted", wanted)
        page.click("#search button")
        page.until(lambda title=title: page.heading() == title, title)


def test_pool_page_lists_pending_transactions(shop: Shop, open_page: Visit) -> None:
    shop.chain.request("evm_setAutomine", False)
    try:
        waiting = shop.add("votive")
        page = open_page(shop.chain.serve(), "#pool")
        assert page.find(f"a[href='#tx/{waiting}']") is not None
        assert "shop: add_option" in page.text("#main")
        shop.chain.request("anvil_dropTransaction", waiting)
        page = open_page(shop.chain.serve(), f"#tx/{waiting}")
        assert page.find("[data-reason='removed']") is not None
    finally:
        shop.chain.request("evm_setAutomine", True)


def test_pages_fit_phone_width_without_horizontal_scrolling(
    shop: Shop, open_page: Visit
) -> None:
    page = open_page(shop.chain.serve(), "", PHONE)
    hidden = (
        "return [...document.querySelectorAll('.wide')]"
        ".map((part) => part.scrollWidth - part.clientWidth)"
    )
    for fragment in ("", "#block/1", "#validators", "#pool"):
        page.open(fragment)
        assert page.width_overflow() <= 0, fragment
        if fragment in ("", "#block/1"):
            assert page.driver.execute_script(hidden) == [0], fragment


@pytest.mark.qbft(validators=4)
def test_explorer_names_the_validators_and_says_which_are_missing(
    qbft_network: QbftNetwork, open_page: Visit
) -> None:
    qbft_network.wait_for_height(2)
    page = open_page(qbft_network.nodes[0].url, "#validators")
    page.until(lambda: "3 needed, 4 available" in page.text("#main"), "a full set")
    for number, node in enumerate(qbft_network.nodes, 1):
        assert page.text(f"td a[href='#address/{node.address}']") == f"node{number}"
    page.open("#block/1")
    assert "Signed by" in page.text("#main")

    page.open("")
    page.until(lambda: not page.find("#outage"), "a healthy chain")
    qbft_network.kill(2)
    page.wait_for("#live[data-state='degraded']")
    page.until(lambda: "node3" in page.text("#outage"), "the missing validator")
    qbft_network.kill(3)
    page.open("#validators")
    page.until(lambda: "3 needed, 2 available" in page.text("#main"), "no quorum")
    page.until(lambda: "no new blocks" in page.text("#outage"), "the halt")
    assert "node4" in page.text("#outage")


def test_account_page_lists_only_the_transactions_of_that_account(
    shop: Shop, open_page: Visit
) -> None:
    page = open_page(shop.chain.serve(), f"#address/{shop.stranger}")
    assert page.find(f"a[href='#tx/{shop.refused}']") is not None
    assert page.find(f"a[href='#tx/{shop.added}']") is None
    for _ in range(2):  # The second search leaves the URL unchanged.
        page.type("#wanted", "candles")
        page.click("#search button")
        page.until(lambda: page.heading() == "Not found", "the answer")
    shop.add("tealight")
    page.until(lambda: page.text("#live") == "live", "news of the block")
    assert page.heading() == "Not found"
    page.type("#wanted", "order 7")
    page.click("#search button")
    page.until(lambda: "has no order 7" in page.text("#main"), "the order's absence")


def test_address_and_hash_lookup_ignores_case_and_0x_prefix(
    shop: Shop, open_page: Visit
) -> None:
    page = open_page(shop.chain.serve())
    digits = shop.stranger[2:]
    for text in (to_checksum_address(digits), digits, f"0X{digits.upper()}%20"):
        page.open(f"#address/{text}")
        assert page.find(f"a[href='#tx/{shop.refused}']") is not None, text
    page.open(f"#tx/{shop.added[2:].upper()}")
    assert "OptionAdded" in page.text("#main")
    page.type("#wanted", digits.upper())
    page.click("#search button")
    page.until(lambda: page.heading() == "Account", "the account")
    for fragment in ("#address/0x12", "#block/x", "#search/%", "#tx/"):
        page.open(fragment)
        assert page.heading() == "Not found", fragment


def test_a_pending_transaction_shows_its_block_once_it_is_mined(
    shop: Shop, open_page: Visit
) -> None:
    shop.chain.request("evm_setAutomine", False)
    try:
        page = open_page(shop.chain.serve(), f"#tx/{shop.add('votive')}")
        assert page.find("#main a[href^='#block/']") is None
        shop.chain.request("evm_mine")
        page.wait_for("#main a[href^='#block/']")
    finally:
        shop.chain.request("evm_setAutomine", True)


@pytest.mark.parametrize("view", ["address", "block"])
def test_a_reverted_block_is_replaced_by_the_new_block_with_its_number(
    shop: Shop, open_page: Visit, view: str
) -> None:
    snapshot = shop.chain.request("evm_snapshot")
    reverted = shop.add("taper")
    height = int(shop.chain.request("eth_blockNumber"), 16)
    subject = shop.owner if view == "address" else height
    page = open_page(shop.chain.serve(), f"#{view}/{subject}")
    assert page.find(f"a[href='#tx/{reverted}']") is not None
    shop.chain.request("evm_revert", snapshot)
    page.wait_for(f"a[href='#tx/{shop.add('votive')}']")
    assert page.find(f"a[href='#tx/{reverted}']") is None


def test_account_page_finds_its_last_change_at_any_age_and_the_rest_on_click(
    shop: Shop, open_page: Visit
) -> None:
    last = shop.send(shop.stranger, b"", to=shop.owner)
    shop.chain.request("anvil_mine", hex(210))
    page = open_page(shop.chain.serve(), f"#address/{shop.stranger}")
    assert page.find(f"a[href='#tx/{last}']") is not None
    assert page.find(f"a[href='#tx/{shop.refused}']") is None
    page.click("#main button")
    page.wait_for(f"a[href='#tx/{shop.refused}']")
    page.open(f"#address/{shop.address}")
    assert page.find(f".facts a[href='#tx/{shop.deployed}']") is not None
    assert page.find(f"td a[href='#tx/{shop.deployed}']") is not None
    assert "Contracts created" not in page.text("#main")


@pytest.mark.long
def test_explorer_is_marked_stale_only_while_its_requests_fail(
    shop: Shop, visit: Visit
) -> None:
    before = """
        const send = fetch;
        window.fetch = async (url, init) => {
          if (!init?.body) return send(url, init);
          await new Promise((resolve) => setTimeout(resolve, 600));
          if (window.fork) return Response.json({ error: { message: window.fork } });
          if (window.isDown) return new Response("<h1>", { status: 502 });
          return send(url, init);
        };
    """
    page = visit(shop.chain.serve() + "/explorer/", before=before)
    first = page.text("#main tbody a")

    def has_moved() -> bool:
        shop.chain.request("evm_mine")
        return page.text("#main tbody a") != first

    page.until(has_moved, "a newer block")
    page.driver.execute_script("window.isDown = true")
    page.wait_for("#live[data-state='stale']")
    assert page.heading() == "Blocks"
    page.driver.execute_script("window.isDown = false")
    page.wait_for("#live[data-state='live']")
    page.driver.execute_script("window.fork = 'the chain forked at block 7'")
    page.until(lambda: "block 7" in page.text("#main"), "the fork replaces the blocks")
    assert page.find("#main tbody") is None


def test_new_block_changes_no_link_and_moves_none_under_the_pointer(
    shop: Shop, open_page: Visit
) -> None:
    page = open_page(shop.chain.serve())
    css = "tbody a[href='#block/2']"
    link = page.wait_for(css)
    height = int(shop.chain.request("eth_blockNumber"), 16)
    shop.add("taper")
    page.wait_for(f"a[href='#block/{height + 1}']")
    assert page.find(css) == link
    pointer = point_at(page, css)
    pointer.press()
    shop.add("votive")
    # A second refresh begins only after the first has ended.
    page.driver.execute_script(COUNT_REFRESHES)
    page.until(lambda: page.driver.execute_script("return refreshes > 1"), "a refresh")
    pointer.release()
    page.wait_for("#main[data-route='#block/2']")


def test_failed_transactions_and_other_contracts_are_shown_as_such(
    shop: Shop, open_page: Visit
) -> None:
    # This contract reverts with the custom error 0xdeadbeef.
    runtime = "63deadbeef5f526004601cfd"
    deployed = shop.send(shop.stranger, bytes.fromhex(f"6b{runtime}5f52600c6014f3"))
    other = shop.chain.request("eth_getTransactionReceipt", deployed)["contractAddress"]
    called = shop.send(shop.stranger, encode_call("set_paused", True), to=other)
    not_deployed = shop.send(shop.stranger, bytes.fromhex(runtime))
    page = open_page(shop.chain.serve(), f"#address/{shop.stranger}")
    rows = {
        sent: page.text(f"tr:has(a[href='#tx/{sent}'])")
        for sent in (shop.refused, deployed, called, not_deployed)
    }
    assert ["failed" in row for row in rows.values()] == [True, False, True, True]
    assert ["shop" in row for row in rows.values()] == [True, False, False, False]
    page.open(f"#tx/{called}")
    assert "custom error 0xdeadbeef" in page.text("#main")
    assert page.find("#main time") is not None
    page.open(f"#tx/{not_deployed}")
    assert "Creates" not in page.text("#main")


def test_tiny_prices_and_future_times_are_not_shown_as_zero(
    shop: Shop, open_page: Visit
) -> None:
    shop.chain.request("anvil_setNextBlockBaseFeePerGas", "0x7")
    shop.chain.request("evm_increaseTime", 10 * 86_400 + 3_600)
    shop.chain.request("evm_mine")
    page = open_page(shop.chain.serve())
    assert "7 wei" in page.text(".tiles")
    assert page.text("tbody time") == "in 10 days"
