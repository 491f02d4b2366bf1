"""`chandlery shop page`: writes the storefront as one self-contained HTML file.

The file works from any web host or from a disk. It contains its scripts, styles and
images, the genesis hash, the contract's address and the URLs of public nodes. It
verifies the nodes' responses against that genesis, and its own hash shows whether it
was modified. Its content security policy allows only its inline scripts and styles.
"""

import argparse
import base64
import hashlib
import json
from collections.abc import Mapping
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from chandlery.common.documents import Unreadable
from chandlery.common.endpoints import endpoint_url, open_url, post
from chandlery.common.node_urls import NODE_HELP
from chandlery.common.pages import InlinedPage
from chandlery.common.showing import shown_url
from chandlery.shop_contract.jsonrpc import (
    USAGE,
    JsonRpc,
    RpcRefusal,
    ShopError,
    quantity,
)
from chandlery.shop_contract.rules.catalogue import PAGE_FACTS
from chandlery.shop_contract.storefront import directory

TIMEOUT_S = 5
PROBE = b'{"jsonrpc":"2.0","id":1,"method":"eth_chainId","params":[]}'


def write_page(
    endpoint: str, shop: dict[str, Any], nodes: list[str], out: Path
) -> list[str]:
    """Write the storefront to one HTML file, and return the lines to print.

    `nodes` lists the JSON-RPC URLs that the storefront will query. If the list is
    empty, the storefront uses `endpoint`, the URLs in the shop's settings, and the URLs
    announced by the chain's nodes. Raises ShopError.
    """
    rpc = JsonRpc(endpoint)
    found = nodes or [endpoint, *_named(shop), *_published(rpc)]
    known = list(dict.fromkeys(map(_plain, found)))
    numbered = [url for url in nodes if "//[" in url]
    if numbered:
        raise ShopError(
            f"{shown_url(numbered[0])}: a page's content security policy cannot list "
            "an IPv6 address; use a host name for the node",
            USAGE,
        )
    urls = [url for url in known if "//[" not in url and _is_public(url)]
    if not urls:
        raise ShopError(
            "none of these nodes accepts requests from other origins: "
            f"{', '.join(map(shown_url, found))}. Enable the [public] port in a "
            "node's node.toml, and pass its URL with --node"
        )
    names = {_plain(n["url"]): n["name"] for n in shop.get("nodes", ())}
    genesis = rpc.call("eth_getBlockByNumber", "0x0", False)["hash"]
    text = one_file(
        {
            "world": "chain",
            "chain_id": quantity(rpc, "eth_chainId"),
            "genesis": genesis,
            "shop": {
                "address": shop["address"].lower(),
                "block": shop.get("block", 0),
                **{name: shop[name] for name in PAGE_FACTS if name in shop},
                "nodes": [
                    {"name": names.get(url, url.partition("//")[2]), "url": url}
                    for url in urls
                ],
            },
        }
    )
    content = text.encode()
    try:
        out.write_bytes(content)
    except OSError as error:
        raise ShopError(f"{out} cannot be written: {error.strerror}", USAGE) from None
    return [
        f"wrote {out} ({len(content) // 1000} kB): the shop {shop['address']}",
        f"chain    {genesis}",
        f"asks     {', '.join(urls)}",
        f"SHA-256  {hashlib.sha256(content).hexdigest()}",
    ]


def _named(shop: dict[str, Any]) -> list[str]:
    return [node["url"] for node in shop.get("nodes", ())]


def _published(rpc: JsonRpc) -> list[str]:
    """Return the public JSON-RPC URLs that the network's nodes announce, or an empty
    list if the queried node does not support `chandlery_publicNodes`.
    """
    with suppress(RpcRefusal):
        return [record["url"] for record in rpc.call("chandlery_publicNodes")]
    return []


def _plain(url: str) -> str:
    """Normalize a URL. A sub-path keeps its final slash, which a proxy may need."""
    try:
        url = endpoint_url(url)
    except Unreadable as error:
        raise ShopError(str(error), USAGE) from None
    return url if urlsplit(url).path.strip("/") else url.rstrip("/")


def _is_public(url: str) -> bool:
    """Return whether the node allows cross-origin requests from any page."""
    if urlsplit(url).username is not None:
        # The URL contains credentials, which anyone with a copy of the page could read.
        return False
    request = post(url, PROBE)
    request.add_header("Origin", "null")
    try:
        with open_url(request, TIMEOUT_S) as response:
            return response.headers.get("Access-Control-Allow-Origin") in ("*", "null")
    except (HTTPException, OSError):
        return False


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery shop page`."""
    parser.description = (
        "Write the storefront as one HTML file that works from a disk or any web "
        "host. The file identifies the chain, the contract and the nodes to query. "
        "Share its printed SHA-256 so that users can check their copy."
    )
    parser.add_argument(
        "--rpc",
        metavar="URL|DIR",
        help=f"{NODE_HELP} (default: a node of --network, or CHANDLERY_ENDPOINT)",
    )
    parser.add_argument(
        "--network",
        type=Path,
        metavar="DIR",
        help="the directory of a local network whose nodes to use",
    )
    parser.add_argument(
        "--shop",
        metavar="ADDRESS",
        help="the address of the shop's contract (default: the shop that the node "
        "serves)",
    )
    parser.add_argument(
        "--node",
        action="append",
        default=[],
        metavar="URL",
        help="the URL of a node's [public] port, for the page to query (repeatable; "
        "default: all that the shop and the chain announce)",
    )
    parser.add_argument(
        "--out",
        type=Path,
        required=True,
        metavar="SHOP.html",
        help="the HTML file to write",
    )


def one_file(config: Mapping[str, Any]) -> str:
    """Return the storefront as one HTML document. `config` has the same keys as the
    config.json that a node serves, plus the genesis hash under `genesis`.
    """
    whole = InlinedPage(directory())
    picture = (directory() / "static" / "candle.svg").read_bytes()
    nodes = " ".join(node["url"] for node in config["shop"]["nodes"])
    own = whole.policy.replace("'self' ", "")
    policy = (
        f"default-src 'none'; {own}; "
        "img-src data:; base-uri 'none'; form-action 'none'; "
        f"connect-src https: {nodes}"
    )
    facts = json.dumps(config).replace("<", "\\u003c")
    changes = {
        '<meta charset="utf-8" />': '<meta charset="utf-8" />\n    <meta '
        f'http-equiv="Content-Security-Policy" content="{policy}" />',
        '<script type="module">': (
            f'<script type="application/json" id="config">{facts}</script>\n'
            '    <script type="module">'
        ),
        '<link rel="preload" href="static/config.json" as="fetch" crossorigin />': "",
        "static/candle.svg": "data:image/svg+xml;base64,"
        + base64.b64encode(picture).decode(),
    }
    page = whole.text
    for old, new in changes.items():
        if old not in page:
            raise ValueError(f"index.html has no {old}")
        page = page.replace(old, new)
    return page
