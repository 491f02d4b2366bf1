"""The web API's route table, and the OpenAPI 3.1 document generated from it.

The document is served at /openapi.json.
"""

from functools import cache
from importlib.metadata import PackageNotFoundError, version
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler

from chandlery.central_baseline.web import (
    accounts,
    catalogue,
    messages,
    operating,
    orders,
)
from chandlery.central_baseline.web.messages import (
    CERTAIN_NO,
    Body,
    Schema,
    answer,
    schema_of,
    shop_refusal,
)
from chandlery.central_baseline.web.sessions import COOKIE, CSRF_HEADER, SAFE_METHODS
from chandlery.shop_contract.rules import Reason, Status

WHOLE, AMOUNT, TEXT = messages.WHOLE.schema, messages.AMOUNT.schema, {"type": "string"}
REFERENCE, DELIVERY = messages.REFERENCE.schema, messages.DELIVERY.schema


def _object(required: dict[str, Schema], **optional: Schema) -> Schema:
    return {
        "type": "object",
        "properties": {**required, **optional},
        "required": list(required),
        "additionalProperties": False,
    }


def _list(items: Schema, most: int | None = None) -> Schema:
    listed: Schema = {"type": "array", "items": items}
    return {**listed, "maxItems": most} if most else listed


def _named(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


_PLACED: Schema = {
    "type": "boolean",
    "description": (
        "For a purchase: whether an order exists with its reference. If this field "
        "is missing, an earlier request may still place the order, so send the "
        "purchase again. It is false for the reasons "
    )
    + ", ".join(sorted(CERTAIN_NO)),
}
_STATUS: Schema = {"type": "string", "enum": [status.value for status in Status]}
_SCHEMAS: dict[str, Schema] = {
    "Design": schema_of(messages.DESIGN_PARTS),
    "Sku": _object({"design": _named("Design"), "price": AMOUNT, "stock": WHOLE}),
    "Order": _object(
        {
            "id": WHOLE,
            "buyer": TEXT,
            "reference": REFERENCE,
            "design": _named("Design"),
            "quantity": WHOLE,
            "unit_price": AMOUNT,
            "total": AMOUNT,
            "catalogue_version": WHOLE,
            "placed_at_s": WHOLE,
            "status": _STATUS,
            "deadline_s": WHOLE,
        }
    ),
    "Page": _object(
        {"orders": _list(_named("Order"))},
        next_after={"type": ["integer", "null"]},
        next_before={"type": ["integer", "null"]},
    ),
    "SignedIn": _object(
        {
            "account": TEXT,
            "name": TEXT,
            "roles": _list(TEXT),
            "token": TEXT,
            "csrf_token": TEXT,
        }
    ),
    "Error": _object(
        {"error": _object({"reason": TEXT, "message": TEXT}, placed=_PLACED)}
    ),
}

_ORDER = _named("Order")
_VERSION = _object({"version": WHOLE})
_AMOUNT = _object({"amount": AMOUNT})
_ACCOUNT = _object({"account": TEXT, "name": TEXT, "roles": _list(TEXT)})
_OFFER = {"type": ["string", "null"]}
_CATALOGUE = _object(
    {
        "version": WHOLE,
        "paused": {"type": "boolean"},
        "shapes": _list(TEXT),
        "sizes": _list(TEXT),
        "scents": _list(TEXT),
        "skus": _list(_named("Sku")),
    }
)
_PROFILE = _object(
    {"account": TEXT, "name": TEXT, "roles": _list(TEXT), "version": WHOLE},
    delivery={"type": ["string", "null"]},
)
_PAUSED = _object({"paused": {"type": "boolean"}})


async def openapi(_: web.Request) -> web.Response:
    return answer(document())


# A route is (method, path, handler, summary, request body, response schema, whether a
# session is required).
Route = tuple[str, str, Handler, str, Body | None, Schema | None, bool]
_ROUTES: tuple[Route, ...] = (
    ("get", "/api/catalogue", catalogue.read_catalogue,
     "Get options, prices and stock (with an ETag, and an Age during a failover)",
     None, _CATALOGUE, False),
    ("post", "/api/accounts", accounts.register,
     "Register",
     accounts.CREDENTIALS, _named("SignedIn"), False),
    ("post", "/api/session", accounts.log_in,
     "Log in", accounts.CREDENTIALS, _named("SignedIn"), False),
    ("delete", "/api/session", accounts.log_out,
     "Log out", None, None, True),
    ("put", "/api/password", accounts.change_password,
     "Change the password and end other sessions; `password` may be a reset code",
     accounts.NEW_PASSWORD, _named("SignedIn"), False),
    ("post", "/api/quote", catalogue.quote_design,
     "Price a design", catalogue.QUOTE,
     _object({"unit_price": AMOUNT, "total": AMOUNT}), False),
    ("post", "/api/orders", orders.place_order,
     "Place an order, and pay if `payment` is given; `maximum_price` is per candle",
     orders.PURCHASE, _ORDER, True),
    ("post", "/api/batches", orders.place_batch,
     "Place and pay for several orders atomically",
     orders.BATCH, _object({"orders": _list(_named("Order"))}), True),
    ("get", "/api/orders", orders.own_orders,
     "List the caller's orders", None, _named("Page"), True),
    ("post", "/api/references/close", orders.close_reference,
     "Get the order with a reference, or guarantee that no order will ever use it",
     orders.ONE_REFERENCE,
     _object({"orders": _list(_named("Order"))}), True),
    ("get", "/api/orders/{id}", orders.read_order,
     "Get an order", None, _ORDER, True),
    ("get", "/api/orders/{id}/delivery", orders.read_delivery,
     "Get an order's encrypted delivery address (buyer, staff)", None,
     _object({"delivery": DELIVERY}), True),
    ("get", "/api/orders/{id}/steps", orders.read_steps,
     "Get an order's status history (buyer, staff)", None,
     _object({"steps": _list(_object({"status": _STATUS, "at_s": WHOLE}))}), True),
    ("post", "/api/orders/{id}/pay", orders.pay_order,
     "Pay a placed order",
     orders.PAYMENT, _ORDER, True),
    ("post", "/api/orders/{id}/redirect", orders.redirect_order,
     "Change an order's delivery address",
     orders.ADDRESS, _ORDER, True),
    ("post", "/api/orders/{id}/{action}", orders.step_order,
     "cancel, mould, ship, deliver, release, refund or expire", None, _ORDER, True),
    ("get", "/api/board", orders.read_board,
     "List orders in one status (staff)", None,
     _named("Page"), True),
    ("get", "/api/profile", accounts.read_profile,
     "Get the caller's profile", None, _PROFILE, True),
    ("put", "/api/profile/delivery", accounts.change_delivery,
     "Set the default encrypted address, and increment the profile's `version`",
     accounts.ADDRESS, _VERSION, True),
    ("post", "/api/profile/close", accounts.close_account,
     "Close an account that has no open orders and no balance, and does not own the "
     "shop",
     {"password": accounts.PASSWORD}, None, True),
    ("get", "/api/owed", accounts.read_owed,
     "Get the caller's balance", None, _AMOUNT, True),
    ("post", "/api/withdraw", accounts.withdraw,
     "Withdraw the balance", None, _AMOUNT, True),
    ("post", "/api/stock", catalogue.change_stock,
     "Add a signed `change` to stock levels (owner); idempotent with a reference",
     catalogue.STOCK,
     _object({"skus": _list(_named("Sku"))}), True),
    ("put", "/api/prices", catalogue.change_prices,
     "Set prices (owner)",
     catalogue.PRICES, _VERSION, True),
    ("post", "/api/options", catalogue.add_option,
     "Add an option of a `kind` such as scent (owner); idempotent with a reference",
     catalogue.OPTION, _VERSION, True),
    ("put", "/api/roles", accounts.set_role,
     "Grant or revoke the role `moulder` or `courier` (owner)",
     accounts.ROLE,
     _ACCOUNT, True),
    ("put", "/api/ownership", accounts.offer_shop,
     "Offer ownership of the shop, replacing any earlier offer; a null name withdraws "
     "the offer (owner)",
     accounts.OFFER, _object({"offered_to": _OFFER}), True),
    ("post", "/api/ownership/accept", accounts.accept_shop,
     "Accept an offer of ownership; the previous owner keeps the revenue earned so far",
     None, _ACCOUNT, True),
    ("put", "/api/paused", catalogue.set_paused,
     "Pause or resume sales (owner)",
     catalogue.PAUSED, _PAUSED, True),
    ("get", "/live", operating.live,
     "Liveness check", None, None, False),
    ("get", "/ready", operating.ready,
     "Readiness check, including the database", None, None, False),
    ("get", "/health", operating.health,
     "Load balancer health check (404 while draining)", None, None, False),
    ("get", "/openapi.json", openapi,
     "This document", None, None, False),
)  # fmt: skip

_IDEMPOTENT = {("post", "/api/orders"), ("post", "/api/batches")}
_QUERIES = {
    "/api/orders": ("reference", "after", "before", "limit"),
    "/api/board": ("status", "after", "before", "limit"),
}


def add_routes(router: web.UrlDispatcher, api: bool = True) -> None:
    """Register the API's routes. With `api=False`, leave out those under /api."""
    for method, path, handler, *_ in _ROUTES:
        if api or not path.startswith("/api"):
            getattr(router, f"add_{method}")(path, handler)


@cache
def document() -> dict[str, Any]:
    """Build the OpenAPI document."""
    paths: dict[str, dict[str, Any]] = {}
    for route in _ROUTES:
        paths.setdefault(route[1], {})[route[0]] = _operation(route)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "The candle shop, centralized",
            "version": _version(),
            "description": (
                "Amounts are decimal strings, bytes are 0x hex, times are Unix seconds."
            ),
        },
        "paths": paths,
        "components": {
            "schemas": _SCHEMAS,
            "securitySchemes": {
                "bearer": {"type": "http", "scheme": "bearer"},
                "cookie": {"type": "apiKey", "in": "cookie", "name": COOKIE},
                "csrf": {
                    "type": "apiKey",
                    "in": "header",
                    "name": CSRF_HEADER,
                    "description": "The `csrf_token` from the login response",
                },
            },
        },
    }


def _operation(
    route: Route,
) -> dict[str, Any]:
    method, path, _, summary, body, result, signed_in = route
    success = "201" if path == "/api/accounts" else "200" if result else "204"
    if not path.startswith("/api"):
        success = "200"
    done: dict[str, Any] = {"description": "done"}
    if result is not None:
        done["content"] = {"application/json": {"schema": result}}
    operation: dict[str, Any] = {
        "summary": summary,
        "parameters": _parameters(method, path),
        "responses": {success: done, "default": _REFUSED},
    }
    if (method, path) in _IDEMPOTENT:
        operation["responses"]["201"] = {**done, "description": "newly placed"}
        done["description"] = "the original response for this reference"
    if body is not None:
        content = {"application/json": {"schema": schema_of(body)}}
        operation["requestBody"] = {"required": True, "content": content}
    if path == "/api/catalogue":
        operation["responses"]["304"] = {
            "description": "the ETag in If-None-Match is current"
        }
    if signed_in:
        changes: dict[str, list[str]] = {}
        if method.upper() not in SAFE_METHODS:
            changes = {"csrf": []}
        operation["security"] = [{"bearer": []}, {"cookie": [], **changes}]
    return operation


def _parameters(method: str, path: str) -> list[dict[str, Any]]:
    names = [part[1:-1] for part in path.split("/") if part.startswith("{")]
    inside = [
        {"name": name, "in": "path", "required": True, "schema": TEXT} for name in names
    ]
    queries = _QUERIES.get(path, ()) if method == "get" else ()
    return inside + [{"name": name, "in": "query", "schema": TEXT} for name in queries]


_REFUSED: dict[str, Any] = {
    "description": "refused; reasons of the shop: "
    + ", ".join(f"{reason.value} ({shop_refusal(reason).status})" for reason in Reason),
    "content": {"application/json": {"schema": _named("Error")}},
}


def _version() -> str:
    try:
        return version("chandlery")
    # The code is running from a checkout that is not installed.
    except PackageNotFoundError:
        return "0"
