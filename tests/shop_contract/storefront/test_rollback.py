"""Tests of an open storefront while its chain is rolled back."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.browser import AWAY
from tests.node.network.operated import Network, must
from tests.node.network.walk import Shop
from tests.shop_contract.storefront.conftest import Visit
from tests.shop_contract.storefront.test_pruned_nodes import BUYER, enter

pytestmark = pytest.mark.needs("chromium")


def test_open_page_withdraws_a_discarded_payment(tmp_path: Path, visit: Visit) -> None:
    with closing(Network(tmp_path, 1)) as network:
        [node] = network.nodes
        node.start()
        shop = Shop(network)
        must("snapshot", node.directory, network.snapshot)
        shop.order()
        page = enter(network, visit, BUYER, "order/1")
        page.wait_for("#facts[data-status='paid']")
        page.refusals.add(AWAY)
        node.kill()
        network.follow("The newest blocks, on every node", [node])
        node.start()
        page.wait_for("h1[data-view='forked']")
        assert not page.find("#facts")
