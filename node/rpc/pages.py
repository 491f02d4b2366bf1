"""Serves web pages on the JSON-RPC port, published by packages as `chandlery.pages`.

An entry point's name is the path of its page (`shop`: /shop/). Its files are served by
`chandlery_common.pages`. `/NAME/static/config.json` is made here:
which chain this is, and what NAME.json in the node's directory adds (for the shop: its
address, left there by `chandlery shop deploy`). `/NAME/static/interfaces.json` has the
contracts' interfaces that packages publish as `chandlery.interfaces` (a function that
gives the usual JSON ABI), by selector and topic, so that a page decodes without keccak.
"""

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cache
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

import orjson
from aiohttp import web

from chandlery.common.documents import Unreadable, read_json
from chandlery.common.pages import (
    GROUP,
    SECURITY,
    File,
    published_page,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.rpc.access import Siblings
from chandlery.node.rpc.http import JSON

INTERFACES = "chandlery.interfaces"
MAX_NOTE_BYTES = 64 * 1024
MAX_PUBLISHED = 16
"""Nodes in a policy: as many as the shop's page asks."""
GENESIS = "genesis.json"
QUERY_SAFE = "%&=+/:@,;"
"""Characters of a query that a redirect repeats as they are."""
POLICY = "Content-Security-Policy"
HEADERS = {
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    **SECURITY,
}

logger = logging.getLogger(__name__)


def published_pages() -> Mapping[str, Mapping[str, File]]:
    """The files of every page, by the page's name and the path below it."""
    return {e.name: published_page(e.name) for e in entry_points(group=GROUP)}


@cache
def published_interfaces() -> Mapping[str, Any]:
    """Contract -> {"functions": {selector: entry}, "events": {topic: entry}}; an entry
    has a name and inputs, with types as in signatures."""
    return {
        entry.name: _by_selector(entry.load()())
        for entry in entry_points(group=INTERFACES)
    }


class Pages:
    """What a port answers to GET, beside JSON-RPC."""

    def __init__(
        self,
        facts: Mapping[str, Any],
        directory: Path | None = None,
        without: Collection[str] = (),
        public_urls: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """Every published page but those `without`. `facts` is this node's part of
        config.json; `public_urls` are those that nodes publish now."""
        genesis = None if directory is None else directory / GENESIS
        self._genesis = b""
        if genesis is not None and genesis.exists():
            self._genesis = genesis.read_bytes()
        self._pages = {
            name: _Page(name, files, facts, directory, public_urls)
            for name, files in published_pages().items()
            if name not in without
        }

    @property
    def names(self) -> Collection[str]:
        """Names of the pages that are served."""
        return self._pages.keys()

    def find(self, request: web.BaseRequest) -> web.Response | None:
        """The response, if the path is one of theirs."""
        name, *below = request.path.removeprefix("/").split("/", 1)
        if name == GENESIS and not below and self._genesis:
            return _response(self._genesis, JSON, HEADERS)  # for `join URL`
        page = self._pages.get(name)
        return (
            None if page is None else page.answer(request, "".join(below), bool(below))
        )


class _Page:
    """Serves the files of one folder; its note is read at each request."""

    def __init__(
        self,
        name: str,
        files: Mapping[str, File],
        facts: Mapping[str, Any],
        directory: Path | None,
        public_urls: Callable[[], Iterable[str]],
    ) -> None:
        self._name = name
        self._files = files
        self._public_urls = public_urls
        self._facts = facts
        self._note = None if directory is None else directory / f"{name}.json"
        self._siblings = Siblings(directory)

    def answer(
        self, request: web.BaseRequest, path: str, is_folder: bool
    ) -> web.Response:
        """What lies at a path below the page."""
        if not is_folder:  # relative URLs need the slash
            query = quote(
                request.rel_url.raw_query_string, QUERY_SAFE, errors="replace"
            )
            location = f"{self._name}/?{query}" if query else f"{self._name}/"
            return web.Response(status=308, headers={"Location": location})
        if path == "static/config.json":
            answer = _json({**self._facts, **self._left_note()})
            answer.headers[POLICY] = self._policy()  # tells the page what it may show
            return answer
        if path == "static/interfaces.json":
            return _json(published_interfaces())
        found = self._files.get(path or "index.html")
        if found is None:
            return web.Response(text="there is no such page\n", status=404)
        headers = {"Cache-Control": "no-cache", **HEADERS, POLICY: self._policy(found)}
        headers["ETag"] = f'"{found.etag}"'
        if found.is_known(request.headers.get("if-none-match", "")):
            return web.Response(status=304, headers=headers)
        kind = f"{found.content_type}; charset=utf-8"
        body, more = found.answer(request.headers.get("accept-encoding", ""))
        return _response(body, kind, {**headers, **more})

    def _policy(self, file: File | None = None) -> str:
        """Requests go to this node, its siblings, and public ports that nodes publish:
        by https also later ones; wallets' icons are data."""
        self._siblings.refresh()
        plain = [url for url in self._public_urls() if url.startswith("http:")]
        origins = [f"http://{urlsplit(url).netloc}" for url in plain[:MAX_PUBLISHED]]
        places = " ".join(("'self'", *self._siblings.origins, *origins))
        asked = f"img-src 'self' data:; connect-src {places} https:"
        parts = (SECURITY[POLICY], file.policy if file else "", asked)
        return "; ".join(filter(None, parts))

    def _left_note(self) -> dict[str, Any]:
        """The operator's file, read at each request, so that no restart is needed."""
        if self._note is None or not self._note.exists():
            return {}
        try:
            found = read_json(self._note, MAX_NOTE_BYTES)
        except Unreadable as error:
            logger.warning("%s", error)
            return {}
        return {self._note.stem: found}


def _json(document: Any) -> web.Response:
    headers = {"Cache-Control": "no-store", **HEADERS}
    return _response(orjson.dumps(document), JSON, headers)


def _response(body: bytes, kind: str, headers: Mapping[str, str]) -> web.Response:
    return web.Response(body=body, headers={**headers, "Content-Type": kind})


def _by_selector(abi: list[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    answer: dict[str, dict[str, Any]] = {"functions": {}, "events": {}}
    for item in abi:
        if item["type"] not in ("function", "event"):
            continue
        inputs = [
            {
                "name": given["name"],
                "type": _signature_type(given),
                "indexed": given.get("indexed", False),
            }
            for given in item["inputs"]
        ]
        signature = f"{item['name']}({','.join(str(i['type']) for i in inputs)})"
        digest = "0x" + keccak256(signature.encode()).hex()
        key = digest if item["type"] == "event" else digest[:10]
        answer[item["type"] + "s"][key] = {"name": item["name"], "inputs": inputs}
    return answer


def _signature_type(given: Mapping[str, Any]) -> str:
    kind = str(given["type"])
    if not kind.startswith("tuple"):
        return kind
    inner = ",".join(_signature_type(part) for part in given["components"])
    return f"({inner}){kind.removeprefix('tuple')}"
