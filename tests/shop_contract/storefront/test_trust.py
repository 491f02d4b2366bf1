"""Tests of the page's trust anchor: the shop's published link, or a single
HTML file.
"""

import hashlib
import re
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from chandlery.shop_contract.jsonrpc import ShopError
from chandlery.shop_contract.page import render_single_file_page, write_storefront_html
from tests.shop_contract.storefront.conftest import (
    ChainShop,
    Visit,
    attribute,
    notice,
    view_of,
)
from tests.shop_contract.storefront.liars import Liar

ANOTHER = "0x" + "ab" * 20


def test_link_to_an_unfamiliar_shop_requires_confirmation(
    chain_shop: ChainShop, visit: Visit
) -> None:
    home = f"{chain_shop.urls[0]}/shop/"
    shopper = visit(home)
    shopper.go("about")
    shopper.click("#experts summary")
    link = shopper.text("#link")
    genesis = chain_shop.rpc.call("eth_getBlockByNumber", "0x0", False)["hash"]
    assert link == f"{home}?genesis={genesis}&shop={chain_shop.shop}"
    shopper.driver.get(f"{home}?shop={ANOTHER}")
    shopper.wait_for("h1[data-view='another-shop']")
    assert ANOTHER in shopper.text("#main")
    shopper.click("#known-shop")
    assert shopper.text("#price").startswith("€")


def test_link_with_another_genesis_hash_does_not_open_the_shop(
    chain_shop: ChainShop, visit: Visit
) -> None:
    other = "0x" + "cd" * 32
    shopper = visit(f"{chain_shop.urls[0]}/shop/?genesis={other}")
    assert view_of(shopper) == "closed"
    assert "another chain" in shopper.text("#main")


def test_storefront_opened_from_disk_places_an_order_with_one_node_down(
    chain_shop: ChainShop, visit: Visit, tmp_path: Path
) -> None:
    """The page is opened from disk while one of its nodes is down."""
    out = tmp_path / "shop.html"
    shop = {"address": chain_shop.shop}
    with pytest.raises(ShopError, match="none of these nodes"):
        write_storefront_html(chain_shop.urls[0], shop, [], out)
    with Liar(chain_shop.urls[1]) as node:
        with Liar(chain_shop.urls[0]) as gone:
            told = write_storefront_html(
                chain_shop.urls[0], shop, [gone.url, node.url], out
            )
        assert told[-1].endswith(hashlib.sha256(out.read_bytes()).hexdigest())
        names = [urlsplit(url).netloc for url in (gone.url, node.url)]
        shopper = visit(out.as_uri(), f"#key={chain_shop.keys[4]}")
        shopper.others.update(names)
        shopper.expect_outage()
        moved = attribute(shopper, "#moved", "title")
        assert moved.index(names[0]) < moved.index(names[1])
        shopper.wait_for("#moved:not(:empty)")
        shopper.type("#address", "12 Tallow Lane")
        shopper.click("#buy")
        notice(shopper, "placed")


def test_content_security_policy_of_exported_storefront_allows_scripts_by_hash() -> (
    None
):
    nodes = [{"name": "a", "url": "https://a.example"}]
    page = render_single_file_page({"shop": {"nodes": nodes}, "text": "</script><b>"})
    (policy,) = re.findall('Content-Security-Policy" content="([^"]+)"', page)
    assert policy.startswith("default-src 'none'; script-src 'sha256-")
    assert "unsafe" not in policy
    assert 260_000 < len(page) < 340_000
    assert "</script><b>" not in page
    assert not re.search(r'(?:src|href)="(?!data:|#)', page)
