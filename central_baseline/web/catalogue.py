"""Routes for the catalogue, which anyone can read and only the owner can change."""

import hashlib
import math
from collections.abc import Mapping
from functools import lru_cache
from types import MappingProxyType

import orjson
from aiohttp import web

from chandlery.central_baseline.db import catalogue
from chandlery.central_baseline.db.catalogue import IdempotencyKey
from chandlery.central_baseline.db.database import NOBODY, Readable
from chandlery.central_baseline.shop.catalogue_view import CatalogueAnswer
from chandlery.central_baseline.web.accounts import owners_of
from chandlery.central_baseline.web.messages import (
    AMOUNT,
    DESIGN,
    FLAG,
    REFERENCE,
    TEXT,
    WHOLE,
    answer,
    catalogue_from,
    malformed,
    objects,
    read_body,
    shop_refusal,
    sku_document,
)
from chandlery.central_baseline.web.services import (
    Services,
    services_of,
    written_ago_s,
)
from chandlery.central_baseline.web.sessions import ACCOUNT
from chandlery.shop_contract.rules import Catalogue, Rejected, quote
from chandlery.shop_contract.rules.catalogue import OptionKind
from chandlery.shop_contract.rules.reasons import MAX_CHANGES

QUOTE = {"design": DESIGN, "quantity": WHOLE, "maximum_price": AMOUNT.optional()}
# Maximum number of price or stock changes that are parsed from one request. The
# business rules later enforce a lower limit, `MAX_CHANGES`.
MAX_ENTRIES = 200
STOCK = {
    "changes": objects({"design": DESIGN, "change": WHOLE}, MAX_ENTRIES, MAX_CHANGES),
    "reference": REFERENCE.optional(),
}
PRICES = {
    "prices": objects({"design": DESIGN, "price": AMOUNT}, MAX_ENTRIES, MAX_CHANGES)
}
OPTION = {"kind": TEXT, "name": TEXT, "reference": REFERENCE.optional()}
PAUSED = {"paused": FLAG}
# Number of entries in two LRU caches, which are keyed by the serialized catalogue. One
# cache holds the HTTP headers, and the other holds the parsed catalogue. Normally only
# two catalogue versions are in use at a time.
DOCUMENTS = 8


async def read_catalogue(request: web.Request) -> web.Response:
    """Return the catalogue: the available shapes, sizes and scents, and each design's
    price and stock. Return status 304 if the client's ETag is current.
    """
    shown = await _shown(request)
    headers = headers_of(shown.document)
    known = request.if_none_match or ()
    if any(f'"{tag.value}"' == headers["ETag"] or tag.value == "*" for tag in known):
        return _with_age(web.Response(status=304, headers=headers), shown)
    return _with_age(web.Response(body=shown.document, headers=headers), shown)


async def quote_design(request: web.Request) -> web.Response:
    """Return the current price of a design, without reserving stock."""
    body = await read_body(request, QUOTE)
    shown = await _shown(request)
    sku = _catalogue_in(shown.document).sku(body.pop("design"))
    quoted = quote(sku, **body)
    if isinstance(quoted, Rejected):
        raise shop_refusal(quoted.reason)
    said = {"unit_price": str(quoted.unit_price), "total": str(quoted.total)}
    return _with_age(answer(said), shown)


@lru_cache(DOCUMENTS)
def headers_of(document: bytes) -> Mapping[str, str]:
    """Return the response headers for an encoded catalogue."""
    etag = hashlib.blake2b(document, digest_size=12).hexdigest()
    return MappingProxyType(
        {
            "Content-Type": "application/json",
            "ETag": f'"{etag}"',
            # Clients may store the catalogue but must revalidate it.
            "Cache-Control": "no-cache",
        }
    )


@lru_cache(DOCUMENTS)
def _catalogue_in(document: bytes) -> Catalogue:
    return catalogue_from(orjson.loads(document))


def reader_for(services: Services, written_ago_s: float | None = None) -> Readable:
    """Choose the primary database or a replica for reading the catalogue.

    If there is a cache server, prefer the primary. A catalogue from a lagging replica
    would already be out of date when it enters the cache.
    """
    if services.cache.is_used:
        return services.reads.newest()
    return services.reads.reader(NOBODY, written_ago_s)


async def _shown(request: web.Request) -> CatalogueAnswer:
    services, ago_s = services_of(request), written_ago_s(request)
    return await services.catalogue.shared(reader_for(services, ago_s), ago_s)


def _with_age(response: web.Response, shown: CatalogueAnswer) -> web.Response:
    """Add an Age header if the catalogue may be stale because of a database outage."""
    if shown.age_s is not None:
        response.headers["Age"] = str(math.ceil(shown.age_s))
    return response


async def change_stock(request: web.Request) -> web.Response:
    """Apply relative changes to stock levels."""
    services = await owners_of(request)
    body = await read_body(request, STOCK)
    changes = [(entry["design"], entry["change"]) for entry in body["changes"]]
    once = _once(request, body["reference"])
    changed = await catalogue.change_stock(services.primary, changes, once)
    if isinstance(changed, Rejected):
        raise shop_refusal(changed.reason)
    await services.catalogue.forget()
    return answer({"skus": [sku_document(sku) for sku in changed]})


async def change_prices(request: web.Request) -> web.Response:
    services = await owners_of(request)
    body = await read_body(request, PRICES)
    prices = [(entry["design"], entry["price"]) for entry in body["prices"]]
    version = await catalogue.change_prices(services.primary, prices)
    if isinstance(version, Rejected):
        raise shop_refusal(version.reason)
    await services.catalogue.forget()
    return answer({"version": version})


async def add_option(request: web.Request) -> web.Response:
    services = await owners_of(request)
    body = await read_body(request, OPTION)
    try:
        kind = OptionKind(body["kind"])
    except ValueError as error:
        raise malformed(f"'kind' must be one of {', '.join(OptionKind)}") from error
    name, once = body["name"], _once(request, body["reference"])
    version = await catalogue.change_options(services.primary, kind, name, once)
    if isinstance(version, Rejected):
        raise shop_refusal(version.reason)
    await services.catalogue.forget()
    return answer({"version": version})


async def set_paused(request: web.Request) -> web.Response:
    services = await owners_of(request)
    paused = (await read_body(request, PAUSED))["paused"]
    await catalogue.set_paused(services.primary, paused)
    await services.catalogue.forget()
    return answer({"paused": paused})


def _once(request: web.Request, reference: bytes | None) -> IdempotencyKey | None:
    """Return the idempotency key of a change, or None if the request has none."""
    return IdempotencyKey(request[ACCOUNT], reference) if reference else None
