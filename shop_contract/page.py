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
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from chandlery.common.documents import UnreadableInputError
from chandlery.common.durable_files import write_durably
from chandlery.common.endpoints import parse_endpoint_url
from chandlery.common.http_client import fetch
from chandlery.common.node_urls import NODE_ARGUMENT_HELP
from chandlery.common.pages import InlinedPage
from chandlery.common.redaction import redact_url
from chandlery.shop_contract.jsonrpc import (
    EXIT_USAGE,
    JsonRpcClient,
    RpcRejectedError,
    ShopError,
    call_rpc_for_integer,
)
from chandlery.shop_contract.rules.catalogue import DEFAULT_STOREFRONT_INFO
from chandlery.shop_contract.storefront import directory

CORS_PROBE_TIMEOUT_S = 5
CORS_PROBE_REQUEST_BODY = b'{"jsonrpc":"2.0","id":1,"method":"eth_chainId","params":[]}'


def write_storefront_html(
    endpoint: str, shop: dict[str, Any], nodes: list[str], out: Path
) -> list[str]:
    """Write the storefront to one HTML file, and return the lines to print.

    `nodes` lists the JSON-RPC URLs that the storefront will query. If the list is
    empty, the storefront uses `endpoint`, the URLs in the shop's settings, and the URLs
    announced by the chain's nodes. Raises ShopError.
    """
    rpc = JsonRpcClient(endpoint)
    configured_urls = [endpoint, *_configured_node_urls(shop)]
    candidates = nodes or [*configured_urls, *_announced_node_urls(rpc)]
    node_urls = list(dict.fromkeys(map(_normalize_url, candidates)))
    ipv6_urls = [url for url in nodes if "//[" in url]
    if ipv6_urls:
        raise ShopError(
            f"{redact_url(ipv6_urls[0])}: a page's content security policy cannot list "
            "an IPv6 address; use a host name for the node",
            EXIT_USAGE,
        )
    urls = [
        url
        for url in node_urls
        if "//[" not in url and _node_allows_any_cors_origin(url)
    ]
    if not urls:
        raise ShopError(
            "none of these nodes accepts requests from other origins: "
            f"{', '.join(map(redact_url, candidates))}. Enable the [public] port in a "
            "node's node.toml, and pass its URL with --node"
        )
    names = {_normalize_url(n["url"]): n["name"] for n in shop.get("nodes", ())}
    genesis = rpc.call("eth_getBlockByNumber", "0x0", False)["hash"]
    text = render_single_file_page(
        {
            "world": "chain",
            "chain_id": call_rpc_for_integer(rpc, "eth_chainId"),
            "genesis": genesis,
            "shop": {
                "address": shop["address"].lower(),
                "block": shop.get("block", 0),
                **{key: shop[key] for key in DEFAULT_STOREFRONT_INFO if key in shop},
                "nodes": [
                    {"name": names.get(url, url.partition("//")[2]), "url": url}
                    for url in urls
                ],
            },
        }
    )
    content = text.encode()
    _write_page_file(out, content)
    return [
        f"wrote {out} ({len(content) // 1000} kB): the shop {shop['address']}",
        f"chain    {genesis}",
        f"asks     {', '.join(urls)}",
        f"SHA-256  {hashlib.sha256(content).hexdigest()}",
    ]


def _write_page_file(out: Path, content: bytes) -> None:
    try:
        write_durably(out, content)
    except OSError as error:
        raise ShopError(
            f"{out} cannot be written: {error.strerror}", EXIT_USAGE
        ) from None


def _configured_node_urls(shop: dict[str, Any]) -> list[str]:
    return [node["url"] for node in shop.get("nodes", ())]


def _announced_node_urls(rpc: JsonRpcClient) -> list[str]:
    """Return the public JSON-RPC URLs that the network's nodes announce, or an empty
    list if the queried node does not support `chandlery_publicNodes`.
    """
    with suppress(RpcRejectedError):
        return [record["url"] for record in rpc.call("chandlery_publicNodes")]
    return []


def _normalize_url(url: str) -> str:
    """Normalize a URL. A sub-path keeps its final slash, which a proxy may need."""
    try:
        url = parse_endpoint_url(url)
    except UnreadableInputError as error:
        raise ShopError(str(error), EXIT_USAGE) from None
    return url if urlsplit(url).path.strip("/") else url.rstrip("/")


def _node_allows_any_cors_origin(url: str) -> bool:
    """Return whether the node allows cross-origin requests from any page."""
    if urlsplit(url).username is not None:
        # The URL contains credentials, which anyone with a copy of the page could read.
        return False
    try:
        response = fetch(
            url,
            CORS_PROBE_REQUEST_BODY,
            timeout_s=CORS_PROBE_TIMEOUT_S,
            headers={"Origin": "null"},
        )
    except OSError:
        return False
    allowed_origin = response.headers.get("Access-Control-Allow-Origin")
    return response.is_success and allowed_origin in ("*", "null")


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
        help=f"{NODE_ARGUMENT_HELP} (default: a node of --network, or "
        "CHANDLERY_ENDPOINT)",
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


def render_single_file_page(config: Mapping[str, Any]) -> str:
    """Return the storefront as one HTML document. `config` has the same keys as the
    config.json that a node serves, plus the genesis hash under `genesis`.
    """
    inlined_page = InlinedPage(directory())
    icon = (directory() / "static" / "candle.svg").read_bytes()
    nodes = " ".join(node["url"] for node in config["shop"]["nodes"])
    inline_policy = inlined_page.content_security_policy.replace("'self' ", "")
    policy = (
        f"default-src 'none'; {inline_policy}; "
        "img-src data:; base-uri 'none'; form-action 'none'; "
        f"connect-src https: {nodes}"
    )
    config_json = json.dumps(config).replace("<", "\\u003c")
    replacements = {
        '<meta charset="utf-8" />': '<meta charset="utf-8" />\n    <meta '
        f'http-equiv="Content-Security-Policy" content="{policy}" />',
        '<script type="module">': (
            f'<script type="application/json" id="config">{config_json}</script>\n'
            '    <script type="module">'
        ),
        '<link rel="preload" href="static/config.json" as="fetch" crossorigin />': "",
        "static/candle.svg": "data:image/svg+xml;base64,"
        + base64.b64encode(icon).decode(),
    }
    page = inlined_page.html
    for old, new in replacements.items():
        if old not in page:
            raise ValueError(f"index.html has no {old}")
        page = page.replace(old, new)
    return page
