"""Tests that a customer can continue after the node that served the page dies."""

from collections.abc import Iterator

import pytest

from chandlery.common.processes.control import (
    CONTROL_SOCKET_FILE,
    send_blocking_request,
)
from chandlery.common.timing import wait_until
from chandlery.shop_contract.artifact import encode_call
from chandlery.shop_contract.jsonrpc import JsonRpcClient, ShopError
from tests.browser import Shopper
from tests.shop_contract.storefront.conftest import (
    ChainShop,
    Visit,
    caught_up,
    design,
    notice,
    order_number,
    until_kept,
)
from tests.shop_contract.storefront.faults import (
    FAULTY_NETWORK,
    Fault,
    break_network,
)

BUYER = 7  # No other test uses this account.
KNOWN = """
const name = Object.keys(localStorage).find((key) => key.startsWith("chandlery nodes"));
return Object.values(JSON.parse(localStorage[name] ?? "{}")).map(({ url }) => url);
"""


class Node:
    """The node that serves the page."""

    def __init__(self, shop: ChainShop) -> None:
        self._control = shop.directory / CONTROL_SOCKET_FILE
        self._urls = shop.urls

    def suffer(self, fault: str) -> None:
        for_good = {"restart_after_s": -1} if fault == "kill" else {}
        send_blocking_request(self._control, fault, component="node1", **for_good)

    def mend(self) -> None:
        rows = send_blocking_request(self._control, "list")["components"]
        state = next(row["state"] for row in rows if row["name"] == "node1")
        if state != "running":
            self.suffer("resume" if state == "paused" else "restart")
            wait_until(self._answers, "node1 is back", 60)
            caught_up(self._urls)

    def _answers(self) -> bool:
        try:
            return bool(JsonRpcClient(self._urls[0], 2).call("eth_chainId"))
        except ShopError:
            return False


@pytest.fixture
def node(chain_shop: ChainShop) -> Iterator[Node]:
    found = Node(chain_shop)
    yield found
    found.mend()


@pytest.fixture
def shopper(chain_shop: ChainShop, visit: Visit) -> Shopper:
    return come(chain_shop, visit, chain_shop.urls[0])


def come(chain_shop: ChainShop, visit: Visit, node: str) -> Shopper:
    key = f"#key={chain_shop.keys[BUYER]}"
    shopper = visit(f"{node}/shop/", key, before=FAULTY_NETWORK)
    shopper.expect_outage()
    return shopper


def order_count(shop: ChainShop) -> int:
    call = {"to": shop.shop, "data": "0x" + encode_call("order_count").hex()}
    return int(caught_up(shop.urls[1:]).call("eth_call", call, "latest"), 16)


def order(shopper: Shopper, quantity: int) -> int:
    design(shopper, "votive", "small", "cedar", quantity)
    shopper.type("#address", "12 Tallow Lane")
    shopper.click("#buy")
    notice(shopper, "placed")
    return order_number(shopper)


@pytest.mark.parametrize(("fault", "by_https"), [("kill", False), ("pause", True)])
def test_customer_can_buy_and_reload_after_the_serving_node_fails(
    chain_shop: ChainShop, visit: Visit, node: Node, fault: str, by_https: bool
) -> None:
    """Over HTTPS the page is given no other nodes, and must discover the published
    ones.
    """
    nodes = chain_shop.public if by_https else chain_shop.urls
    shopper = come(chain_shop, visit, nodes[0])
    before = order_count(chain_shop)
    until_kept(shopper)
    known, everybody = shopper.driver.execute_script, set(chain_shop.public)
    shopper.until(lambda: set(known(KNOWN)) == everybody, "all nodes are known")
    node.suffer(fault)
    assert order(shopper, 1) == before + 1
    shopper.driver.refresh()
    assert order_number(shopper) == before + 1
    assert order(shopper, 2) == before + 2 == order_count(chain_shop)


def test_order_is_placed_once_when_the_response_to_its_transaction_is_lost(
    chain_shop: ChainShop, shopper: Shopper
) -> None:
    """The node accepts the transaction but the response is lost, so the page resends
    it.
    """
    before = order_count(chain_shop)
    break_network(shopper, Fault("eth_sendRawTransaction", arrives=True))
    assert order(shopper, 3) == before + 1 == order_count(chain_shop)
