"""Tests that the customers of `chandlery bench spof --shopper browser` can use the
page.
"""

import pytest

from chandlery.bench.running.browser import (
    BrowserUser,
    sign_in_with_account,
    sign_in_with_key,
)
from tests.shop_contract.storefront.conftest import CentralShop, ChainShop

BUYER = 8  # No other test uses this account.


@pytest.mark.long
@pytest.mark.usefixtures("chromium")
def test_benchmark_browser_client_browses_and_buys_on_both_backends(
    chain_shop: ChainShop, central_shop: CentralShop
) -> None:
    chain = f"{chain_shop.urls[0]}/shop/", sign_in_with_key(chain_shop.keys[BUYER])
    for url, enter in (chain, (f"{central_shop.url}/", sign_in_with_account())):
        shopper = BrowserUser(url, enter)
        try:
            assert shopper.perform_action("look").ended_at_s is not None
            orders = [shopper.perform_action("buy").order_number for _ in range(2)]
        finally:
            shopper.close()
        assert 0 < orders[0] < orders[1]
