"""Runs the proxy example of docs/operating.md on a real nginx."""

import json
import re
import subprocess
import textwrap
import tomllib
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from chandlery.common.jsonrpc import RpcResponseError, call
from chandlery.common.ports import find_free_ports
from chandlery.shop_contract.keys import load_demo_accounts
from tests.node.network.operated import GUIDE, Network, must, until
from tests.node.network.walk import Shop
from tests.programs import judge
from tests.shop_contract.storefront.conftest import Visit, attribute, order_number

pytestmark = pytest.mark.needs("nginx")

NGINX_CONF = """
daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log access.log;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    server { listen 127.0.0.1:%d; %s location / { return 404; } }
}
"""


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Network]:
    with closing(Network(tmp_path_factory.mktemp("proxy"), 1)) as network:
        yield network


@pytest.fixture(scope="module")
def proxy(network: Network) -> Iterator[str]:
    """Yield the proxy's URL for a node that has a shop with one order."""
    section = GUIDE.read_text().split("\n### Behind a proxy\n")[1].split("\n#")[0]
    settings, location = re.findall(r"(?:^    .*\n)+", section, re.MULTILINE)
    public = tomllib.loads(textwrap.dedent(settings))["public"]
    (port, upstream), [node] = find_free_ports(2), network.nodes
    location = location.replace(f":{public['port']}/", f":{upstream}/")
    assert f":{upstream}/" in location
    public["port"] = upstream
    node.configure({f"public.{name}": value for name, value in public.items()})
    node.start()
    Shop(network).order()
    # The shop of a local network also lists the nodes' private URLs.
    note = node.directory / "shop.json"
    note.write_text(json.dumps({**json.loads(note.read_text()), "nodes": []}))
    folder, url = network.directory.parent, f"http://127.0.0.1:{port}/chain/"
    (folder / "nginx.conf").write_text(NGINX_CONF % (port, location))
    command = [judge("nginx"), "-p", folder, "-c", "nginx.conf", "-e", "stderr"]
    with subprocess.Popen(command) as nginx:
        try:
            until(lambda: call(url, "eth_chainId"), "nginx answers")
            yield url
        finally:
            nginx.terminate()


@pytest.mark.needs("chromium")
def test_customer_can_buy_through_a_proxy_sub_path(
    network: Network, proxy: str, visit: Visit
) -> None:
    key = load_demo_accounts(network.directory / "accounts.json")[0].key.hex()
    page = visit(proxy, f"#key=0x{key}")
    assert page.driver.current_url.startswith(f"{proxy}shop/")
    page.go("design")
    page.type("#address", "12 Tallow Lane")
    page.click("#buy")
    assert order_number(page) == 2
    assert attribute(page, "#proof a[download]", "href") == f"{proxy}genesis.json"


@pytest.mark.needs("chromium")
def test_explorer_opens_its_websocket_and_pages_under_a_proxy_sub_path(
    proxy: str, visit: Visit
) -> None:
    page = visit(f"{proxy}explorer/")
    assert page.heading() == "Blocks"
    page.until(lambda: page.text("#live") == "live", "the WebSocket is open")
    assert not page.find("nav a[href='#pool']")
    for fragment, title in (("#block/1", "Block 1"), ("#order/1", "Order 1")):
        page.open(fragment)
        assert page.heading() == title


@pytest.mark.parametrize(
    "method", ["admin_peers", "admin_beginStateExport", "qbft_status", "txpool_content"]
)
def test_private_rpc_methods_return_method_not_found_through_a_reverse_proxy(
    proxy: str, method: str
) -> None:
    with pytest.raises(RpcResponseError) as refusal:
        call(proxy, method)
    assert refusal.value.code == -32601


def test_exported_storefront_html_keeps_the_proxy_sub_path_in_its_rpc_url(
    proxy: str, tmp_path: Path
) -> None:
    must("shop", "page", "--rpc", proxy, "--out", tmp_path / "shop.html")
    assert f'"url": "{proxy}"' in (tmp_path / "shop.html").read_text()
