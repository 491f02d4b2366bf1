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
from chandlery.central_baseline.db.database import ANONYMOUS_ACCOUNT_ID, DatabaseReader
from chandlery.central_baseline.shop.catalogue_view import CatalogueResponse
from chandlery.central_baseline.web.accounts import require_owner
from chandlery.central_baseline.web.messages import (
    AMOUNT_FIELD,
    BOOLEAN_FIELD,
    CANDLE_DESIGN_FIELD,
    IDEMPOTENCY_KEY_FIELD,
    INTEGER_FIELD,
    TEXT_FIELD,
    bad_request_error,
    catalogue_from_json,
    json_response,
    object_list_field,
    read_body,
    rule_rejection_error,
    sku_to_json,
)
from chandlery.central_baseline.web.services import (
    SharedServices,
    get_shared_services,
    seconds_since_last_write,
)
from chandlery.central_baseline.web.sessions import ACCOUNT_ID_KEY
from chandlery.shop_contract.rules import Catalogue, Rejected, quote
from chandlery.shop_contract.rules.catalogue import OptionKind
from chandlery.shop_contract.rules.reasons import MAX_CHANGES_PER_CALL

QUOTE_BODY_SPEC = {
    "design": CANDLE_DESIGN_FIELD,
    "quantity": INTEGER_FIELD,
    "maximum_price": AMOUNT_FIELD.optional(),
}
# Maximum number of price or stock changes that are parsed from one request. The
# business rules later enforce a lower limit, `MAX_CHANGES_PER_CALL`.
MAX_CHANGES_PER_REQUEST = 200
STOCK_BODY_SPEC = {
    "changes": object_list_field(
        {"design": CANDLE_DESIGN_FIELD, "change": INTEGER_FIELD},
        MAX_CHANGES_PER_REQUEST,
        MAX_CHANGES_PER_CALL,
    ),
    "reference": IDEMPOTENCY_KEY_FIELD.optional(),
}
PRICES_BODY_SPEC = {
    "prices": object_list_field(
        {"design": CANDLE_DESIGN_FIELD, "price": AMOUNT_FIELD},
        MAX_CHANGES_PER_REQUEST,
        MAX_CHANGES_PER_CALL,
    )
}
ADD_OPTION_BODY_SPEC = {
    "kind": TEXT_FIELD,
    "name": TEXT_FIELD,
    "reference": IDEMPOTENCY_KEY_FIELD.optional(),
}
SET_PAUSED_BODY_SPEC = {"paused": BOOLEAN_FIELD}
# Number of entries in two LRU caches, which are keyed by the serialized catalogue. One
# cache holds the HTTP headers, and the other holds the parsed catalogue. Normally only
# two catalogue versions are in use at a time.
CATALOGUE_JSON_CACHE_SIZE = 8


async def read_catalogue(request: web.Request) -> web.Response:
    """Return the catalogue: the available shapes, sizes and scents, and each design's
    price and stock. Return status 304 if the client's ETag is current.
    """
    shown = await _fetch_catalogue(request)
    headers = catalogue_headers(shown.serialized_json)
    etags = request.if_none_match or ()
    if any(f'"{tag.value}"' == headers["ETag"] or tag.value == "*" for tag in etags):
        return _add_age_header(web.Response(status=304, headers=headers), shown)
    return _add_age_header(
        web.Response(body=shown.serialized_json, headers=headers), shown
    )


async def quote_design(request: web.Request) -> web.Response:
    """Return the current price of a design, without reserving stock."""
    body = await read_body(request, QUOTE_BODY_SPEC)
    shown = await _fetch_catalogue(request)
    sku = _parse_catalogue_json(shown.serialized_json).sku(body.pop("design"))
    quoted = quote(sku, **body)
    if isinstance(quoted, Rejected):
        raise rule_rejection_error(quoted.reason)
    quote_fields = {"unit_price": str(quoted.unit_price), "total": str(quoted.total)}
    return _add_age_header(json_response(quote_fields), shown)


@lru_cache(CATALOGUE_JSON_CACHE_SIZE)
def catalogue_headers(document: bytes) -> Mapping[str, str]:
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


@lru_cache(CATALOGUE_JSON_CACHE_SIZE)
def _parse_catalogue_json(document: bytes) -> Catalogue:
    return catalogue_from_json(orjson.loads(document))


def choose_catalogue_reader(
    services: SharedServices, written_ago_s: float | None = None
) -> DatabaseReader:
    """Choose the primary database or a replica for reading the catalogue.

    If there is a cache server, prefer the primary. A catalogue from a lagging replica
    would already be out of date when it enters the cache.
    """
    if services.cache.is_enabled:
        return services.read_router.freshest_reader()
    return services.read_router.choose_reader(ANONYMOUS_ACCOUNT_ID, written_ago_s)


async def _fetch_catalogue(request: web.Request) -> CatalogueResponse:
    services, ago_s = get_shared_services(request), seconds_since_last_write(request)
    return await services.catalogue.read_coalesced(
        choose_catalogue_reader(services, ago_s), ago_s
    )


def _add_age_header(response: web.Response, shown: CatalogueResponse) -> web.Response:
    """Add an Age header if the catalogue may be stale because of a database outage."""
    if shown.age_s is not None:
        response.headers["Age"] = str(math.ceil(shown.age_s))
    return response


async def change_stock(request: web.Request) -> web.Response:
    """Apply relative changes to stock levels."""
    services = await require_owner(request)
    body = await read_body(request, STOCK_BODY_SPEC)
    changes = [(entry["design"], entry["change"]) for entry in body["changes"]]
    once = _idempotency_key(request, body["reference"])
    changed = await catalogue.change_stock(services.primary, changes, once)
    if isinstance(changed, Rejected):
        raise rule_rejection_error(changed.reason)
    await services.catalogue.invalidate()
    return json_response({"skus": [sku_to_json(sku) for sku in changed]})


async def change_prices(request: web.Request) -> web.Response:
    services = await require_owner(request)
    body = await read_body(request, PRICES_BODY_SPEC)
    prices = [(entry["design"], entry["price"]) for entry in body["prices"]]
    version = await catalogue.change_prices(services.primary, prices)
    if isinstance(version, Rejected):
        raise rule_rejection_error(version.reason)
    await services.catalogue.invalidate()
    return json_response({"version": version})


async def add_option(request: web.Request) -> web.Response:
    services = await require_owner(request)
    body = await read_body(request, ADD_OPTION_BODY_SPEC)
    try:
        kind = OptionKind(body["kind"])
    except ValueError as error:
        raise bad_request_error(
            f"'kind' must be one of {', '.join(OptionKind)}"
        ) from error
    name, once = body["name"], _idempotency_key(request, body["reference"])
    version = await catalogue.add_catalogue_option(services.primary, kind, name, once)
    if isinstance(version, Rejected):
        raise rule_rejection_error(version.reason)
    await services.catalogue.invalidate()
    return json_response({"version": version})


async def set_paused(request: web.Request) -> web.Response:
    services = await require_owner(request)
    paused = (await read_body(request, SET_PAUSED_BODY_SPEC))["paused"]
    await catalogue.set_paused(services.primary, paused)
    await services.catalogue.invalidate()
    return json_response({"paused": paused})


def _idempotency_key(
    request: web.Request, reference: bytes | None
) -> IdempotencyKey | None:
    """Return the idempotency key of a change, or None if the request has none."""
    return IdempotencyKey(request[ACCOUNT_ID_KEY], reference) if reference else None
