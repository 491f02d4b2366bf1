"""Tests that the customers of `chandlery bench spof --shopper browser` can use the
page.
"""

import pytest

from chandlery.bench.running.browser import Shopper, with_account, with_key
from tests.shop_contract.storefront.conftest import CentralShop, ChainShop

BUYER = 8  # No other test uses this account.


@pytest.mark.usefixtures("chromium")
def test_they_look_and_buy_in_both_worlds(
    chain_shop: ChainShop, central_shop: CentralShop
) -> None:
    chain = f"{chain_shop.urls[0]}/shop/", with_key(chain_shop.keys[BUYER])
    for url, enter in (chain, (f"{central_shop.url}/", with_account())):
        shopper = Shopper(url, enter)
        try:
            assert shopper.act("look").ended_s is not None
            orders = [shopper.act("buy").order for _ in range(2)]
        finally:
            shopper.close()
        assert 0 < orders[0] < orders[1]
