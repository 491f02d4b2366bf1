"""Serves the web pages that packages publish as `chandlery.pages` entry points.

The entry point's name is the page's path on the JSON-RPC port: `shop` is
served at /shop/. `chandlery_common.pages` loads the static files. This module generates
two more files for each page.

`/NAME/static/config.json` identifies the chain and includes the content of NAME.json
from the node's directory. For example, `chandlery shop deploy` records the shop's
address in shop.json. In a local network, its `names` has each node's name by address.

`/NAME/static/interfaces.json` holds the contract ABIs that packages publish as
`chandlery.interfaces` entry points (functions that return a JSON ABI). ABI
entries are keyed by function selector and event topic, so a page can decode calls and
events without computing Keccak hashes.
"""

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cache
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

import orjson

from chandlery.common.documents import UnreadableInputError, read_json
from chandlery.common.pages import (
    BASE_SECURITY_HEADERS,
    FRONT_END_ENTRY_POINT_GROUP,
    StaticFile,
    load_static_files,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.rpc.access import FallbackNodesForWebPages
from chandlery.node.rpc.http import (
    HEADER_ENCODING,
    JSON_CONTENT_TYPE,
    HttpRequest,
    HttpResponse,
    text_response,
)

CONTRACT_ABI_ENTRY_POINT_GROUP = "chandlery.interfaces"
MAX_FRONT_END_CONFIG_BYTES = 64 * 1024
MAX_NODE_URLS_IN_CSP_HEADER = 16
"""Maximum number of other nodes' public URLs in a web page's Content-Security-Policy.
The shop's web page queries no more nodes than this.
"""
GENESIS_FILE = "genesis.json"
NETWORK_DESCRIPTOR_FILE = "descriptor.json"
URL_QUERY_SAFE_CHARACTERS = "%&=+/:@,;"
"""Characters of a query string that are not percent-encoded in a redirect."""
CSP_HEADER = "Content-Security-Policy"
SECURITY_HEADERS = {
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    **BASE_SECURITY_HEADERS,
}

logger = logging.getLogger(__name__)


def load_installed_web_pages() -> Mapping[str, Mapping[str, StaticFile]]:
    """Return the files of every page, keyed by page name and then by relative path."""
    return {
        e.name: load_static_files(e.name)
        for e in entry_points(group=FRONT_END_ENTRY_POINT_GROUP)
    }


@cache
def load_installed_contract_abis() -> Mapping[str, Any]:
    """Return each contract's ABI as {"functions": {selector: entry}, "events": {topic:
    entry}}. An entry has a name and inputs with canonical types.
    """
    return {
        entry.name: _index_abi_by_selector(entry.load()())
        for entry in entry_points(group=CONTRACT_ABI_ENTRY_POINT_GROUP)
    }


class WebPageRouter:
    """The web pages that a JSON-RPC port serves."""

    def __init__(
        self,
        facts: Mapping[str, Any],
        directory: Path | None = None,
        without: Collection[str] = (),
        public_urls: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """Load the web pages of all installed packages, except the pages named in
        `without`.

        `facts` holds values for each page's config.json, such as the chain id.
        `public_urls` returns the public JSON-RPC URLs that the network's
        nodes have announced.
        """
        genesis = None if directory is None else directory / GENESIS_FILE
        self._genesis = b""
        if genesis is not None and genesis.exists():
            self._genesis = genesis.read_bytes()
        self._pages = {
            name: _WebPage(name, files, facts, directory, public_urls)
            for name, files in load_installed_web_pages().items()
            if name not in without
        }

    @property
    def page_names(self) -> Collection[str]:
        """Names of the pages that are served."""
        return self._pages.keys()

    def route_request(self, request: HttpRequest) -> HttpResponse | None:
        """Return the response to a request for a web page's file or for genesis.json.
        Return None for any other path.
        """
        name, *subpath = request.path.removeprefix("/").split("/", 1)
        if name == GENESIS_FILE and not subpath and self._genesis:
            # `chandlery join URL` fetches this file.
            return _build_response(self._genesis, JSON_CONTENT_TYPE, SECURITY_HEADERS)
        page = self._pages.get(name)
        return (
            None
            if page is None
            else page.respond(request, "".join(subpath), bool(subpath))
        )


class _WebPage:
    """The files of one page, with a config.json that is generated per request."""

    def __init__(
        self,
        name: str,
        files: Mapping[str, StaticFile],
        page_config: Mapping[str, Any],
        directory: Path | None,
        public_urls: Callable[[], Iterable[str]],
    ) -> None:
        self._name = name
        self._files = files
        self._directory = directory
        self._get_public_rpc_urls = public_urls
        self._config_json_values = page_config
        self._settings_path = None if directory is None else directory / f"{name}.json"
        self._fallback_nodes = FallbackNodesForWebPages(directory)

    def respond(self, request: HttpRequest, path: str, is_folder: bool) -> HttpResponse:
        """Return the HTTP response for `path`, which is relative to the page's base
        URL.
        """
        # Redirect /NAME to /NAME/, because the page's relative URLs need the slash.
        if not is_folder:
            query = quote(request.query, URL_QUERY_SAFE_CHARACTERS, HEADER_ENCODING)
            location = f"{self._name}/?{query}" if query else f"{self._name}/"
            return HttpResponse(308, headers={"Location": location})
        if path == "static/config.json":
            config = {**self._config_json_values, **self._read_front_end_config()}
            if self._directory and (names := _read_node_names(self._directory)):
                config["names"] = names
            response = _json_response(config)
            # Send the Content-Security-Policy with config.json. The page's JavaScript
            # reads this header to find out which URLs the browser allows.
            response.headers[CSP_HEADER] = self._content_security_policy()
            return response
        if path == "static/interfaces.json":
            return _json_response(load_installed_contract_abis())
        static_file = self._files.get(path or "index.html")
        if static_file is None:
            return text_response("there is no such page", 404)
        headers = {
            "Cache-Control": "no-cache",
            **SECURITY_HEADERS,
            CSP_HEADER: self._content_security_policy(static_file),
        }
        headers["ETag"] = f'"{static_file.etag}"'
        if static_file.matches_etag(request.headers.get("if-none-match", "")):
            return HttpResponse(304, headers=headers)
        content_type = f"{static_file.content_type}; charset=utf-8"
        body, extra_headers = static_file.body_and_headers(
            request.headers.get("accept-encoding", "")
        )
        return _build_response(body, content_type, {**headers, **extra_headers})

    def _content_security_policy(self, file: StaticFile | None = None) -> str:
        """Return the Content-Security-Policy header for the page.

        The page may connect to this node, to the nodes in shop.json, and to the public
        URLs that nodes have announced. Any HTTPS URL is allowed too, to cover nodes
        that are announced after the page has loaded. `data:` images are allowed for
        wallet icons.
        """
        self._fallback_nodes.reload_origins_if_changed()
        http_urls = [
            url for url in self._get_public_rpc_urls() if url.startswith("http:")
        ]
        origins = [
            f"http://{urlsplit(url).netloc}"
            for url in http_urls[:MAX_NODE_URLS_IN_CSP_HEADER]
        ]
        connect_sources = " ".join(("'self'", *self._fallback_nodes.origins, *origins))
        directives = f"img-src 'self' data:; connect-src {connect_sources} https:"
        parts = (
            BASE_SECURITY_HEADERS[CSP_HEADER],
            file.extra_csp_directives if file else "",
            directives,
        )
        return "; ".join(filter(None, parts))

    def _read_front_end_config(self) -> dict[str, Any]:
        """Read the page's settings file, such as shop.json, from the node's directory.
        The file is read on every request, so that changes need no restart.
        """
        if self._settings_path is None or not self._settings_path.exists():
            return {}
        try:
            document = read_json(self._settings_path, MAX_FRONT_END_CONFIG_BYTES)
        except UnreadableInputError as error:
            logger.warning("%s", error)
            return {}
        return {self._settings_path.stem: document}


def _read_node_names(directory: Path) -> dict[str, str]:
    """Return the names that `chandlery network` uses for a node and its siblings, by
    address. A node that is not part of a local network has none.
    """
    directory = directory.resolve()
    path = directory.parent / NETWORK_DESCRIPTOR_FILE
    if not path.exists():
        return {}
    try:
        names = {row["address"]: row["name"] for row in read_json(path)["components"]}
    except (UnreadableInputError, LookupError, TypeError) as error:
        logger.warning("cannot read the nodes' names from %s: %s", path, error)
        return {}
    return names if directory.name in names.values() else {}


def _json_response(document: Any) -> HttpResponse:
    headers = {"Cache-Control": "no-store", **SECURITY_HEADERS}
    return _build_response(orjson.dumps(document), JSON_CONTENT_TYPE, headers)


def _build_response(
    body: bytes, content_type: str, headers: Mapping[str, str]
) -> HttpResponse:
    return HttpResponse(200, body, {**headers, "Content-Type": content_type})


def _index_abi_by_selector(abi: list[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    index: dict[str, dict[str, Any]] = {"functions": {}, "events": {}}
    for item in abi:
        if item["type"] not in ("function", "event"):
            continue
        inputs = [
            {
                "name": param["name"],
                "type": _canonical_abi_type(param),
                "indexed": param.get("indexed", False),
            }
            for param in item["inputs"]
        ]
        signature = f"{item['name']}({','.join(str(i['type']) for i in inputs)})"
        digest = "0x" + keccak256(signature.encode()).hex()
        key = digest if item["type"] == "event" else digest[:10]
        index[item["type"] + "s"][key] = {"name": item["name"], "inputs": inputs}
    return index


def _canonical_abi_type(fields: Mapping[str, Any]) -> str:
    kind = str(fields["type"])
    if not kind.startswith("tuple"):
        return kind
    inner = ",".join(
        _canonical_abi_type(component) for component in fields["components"]
    )
    return f"({inner}){kind.removeprefix('tuple')}"
