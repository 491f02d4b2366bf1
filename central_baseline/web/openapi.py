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
    admin_routes,
    catalogue,
    messages,
    orders,
)
from chandlery.central_baseline.web.messages import (
    ORDER_NOT_PLACED_REASONS,
    JsonSchema,
    RequestBodySpec,
    api_error_for_rejection,
    body_schema,
    json_response,
)
from chandlery.central_baseline.web.sessions import (
    CSRF_HEADER,
    SAFE_METHODS,
    SESSION_COOKIE,
)
from chandlery.shop_contract.rules import OrderStatus, RejectionReason

INTEGER_SCHEMA = messages.INTEGER_FIELD.schema
AMOUNT_SCHEMA = messages.AMOUNT_FIELD.schema
TEXT_SCHEMA = {"type": "string"}
IDEMPOTENCY_KEY_SCHEMA = messages.IDEMPOTENCY_KEY_FIELD.schema
DELIVERY_ADDRESS_SCHEMA = messages.DELIVERY_ADDRESS_FIELD.schema


def _object_schema(
    required: dict[str, JsonSchema], **optional: JsonSchema
) -> JsonSchema:
    return {
        "type": "object",
        "properties": {**required, **optional},
        "required": list(required),
        "additionalProperties": False,
    }


def _array_schema(items: JsonSchema, max_items: int | None = None) -> JsonSchema:
    schema: JsonSchema = {"type": "array", "items": items}
    return {**schema, "maxItems": max_items} if max_items else schema


def _schema_ref(name: str) -> JsonSchema:
    return {"$ref": f"#/components/schemas/{name}"}


_ORDER_PLACED_FLAG_SCHEMA: JsonSchema = {
    "type": "boolean",
    "description": (
        "For a purchase: whether an order exists with its reference. If this field "
        "is missing, an earlier request may still place the order, so send the "
        "purchase again. It is false for the reasons "
    )
    + ", ".join(sorted(ORDER_NOT_PLACED_REASONS)),
}
_ORDER_STATUS_SCHEMA: JsonSchema = {
    "type": "string",
    "enum": [status.value for status in OrderStatus],
}
_COMPONENT_SCHEMAS: dict[str, JsonSchema] = {
    "Design": body_schema(messages.FIELDS_OF_CANDLE_DESIGN),
    "Sku": _object_schema(
        {
            "design": _schema_ref("Design"),
            "price": AMOUNT_SCHEMA,
            "stock": INTEGER_SCHEMA,
        }
    ),
    "Order": _object_schema(
        {
            "id": INTEGER_SCHEMA,
            "buyer": TEXT_SCHEMA,
            "reference": IDEMPOTENCY_KEY_SCHEMA,
            "design": _schema_ref("Design"),
            "quantity": INTEGER_SCHEMA,
            "unit_price": AMOUNT_SCHEMA,
            "total": AMOUNT_SCHEMA,
            "catalogue_version": INTEGER_SCHEMA,
            "placed_at_s": INTEGER_SCHEMA,
            "status": _ORDER_STATUS_SCHEMA,
            "deadline_s": INTEGER_SCHEMA,
        }
    ),
    "Page": _object_schema(
        {"orders": _array_schema(_schema_ref("Order"))},
        next_after={"type": ["integer", "null"]},
        next_before={"type": ["integer", "null"]},
    ),
    "SignedIn": _object_schema(
        {
            "account": TEXT_SCHEMA,
            "name": TEXT_SCHEMA,
            "roles": _array_schema(TEXT_SCHEMA),
            "token": TEXT_SCHEMA,
            "csrf_token": TEXT_SCHEMA,
        }
    ),
    "Error": _object_schema(
        {
            "error": _object_schema(
                {"reason": TEXT_SCHEMA, "message": TEXT_SCHEMA},
                placed=_ORDER_PLACED_FLAG_SCHEMA,
            )
        }
    ),
}

_ORDER_SCHEMA = _schema_ref("Order")
_NEW_VERSION_RESPONSE_SCHEMA = _object_schema({"version": INTEGER_SCHEMA})
_MONEY_AMOUNT_RESPONSE_SCHEMA = _object_schema({"amount": AMOUNT_SCHEMA})
_ACCOUNT_RESPONSE_SCHEMA = _object_schema(
    {"account": TEXT_SCHEMA, "name": TEXT_SCHEMA, "roles": _array_schema(TEXT_SCHEMA)}
)
_OWNERSHIP_OFFER_SCHEMA = {"type": ["string", "null"]}
_CATALOGUE_RESPONSE_SCHEMA = _object_schema(
    {
        "version": INTEGER_SCHEMA,
        "paused": {"type": "boolean"},
        "shapes": _array_schema(TEXT_SCHEMA),
        "sizes": _array_schema(TEXT_SCHEMA),
        "scents": _array_schema(TEXT_SCHEMA),
        "skus": _array_schema(_schema_ref("Sku")),
    }
)
_PROFILE_RESPONSE_SCHEMA = _object_schema(
    {
        "account": TEXT_SCHEMA,
        "name": TEXT_SCHEMA,
        "roles": _array_schema(TEXT_SCHEMA),
        "version": INTEGER_SCHEMA,
    },
    delivery={"type": ["string", "null"]},
)
_PAUSED_RESPONSE_SCHEMA = _object_schema({"paused": {"type": "boolean"}})


async def serve_openapi(_: web.Request) -> web.Response:
    return json_response(build_openapi_document())


# A route is (method, path, handler, summary, request body, response schema, whether a
# session is required).
Route = tuple[str, str, Handler, str, RequestBodySpec | None, JsonSchema | None, bool]
_ROUTES: tuple[Route, ...] = (
    ("get", "/api/catalogue", catalogue.read_catalogue,
     "Get options, prices and stock (with an ETag, and an Age during a failover)",
     None, _CATALOGUE_RESPONSE_SCHEMA, False),
    ("post", "/api/accounts", accounts.register_account,
     "Register",
     accounts.BODY_FIELDS_TO_REGISTER_OR_LOG_IN, _schema_ref("SignedIn"), False),
    ("post", "/api/session", accounts.log_in,
     "Log in",
     accounts.BODY_FIELDS_TO_REGISTER_OR_LOG_IN, _schema_ref("SignedIn"), False),
    ("delete", "/api/session", accounts.log_out,
     "Log out", None, None, True),
    ("put", "/api/password", accounts.change_password,
     "Change the password and end other sessions; `password` may be a reset code",
     accounts.BODY_FIELDS_TO_CHANGE_PASSWORD, _schema_ref("SignedIn"), False),
    ("post", "/api/quote", catalogue.quote_price_for_design,
     "Price a design", catalogue.BODY_FIELDS_TO_REQUEST_QUOTE,
     _object_schema({"unit_price": AMOUNT_SCHEMA, "total": AMOUNT_SCHEMA}), False),
    ("post", "/api/orders", orders.place_order,
     "Place an order, and pay if `payment` is given; `maximum_price` is per candle",
     orders.BODY_FIELDS_TO_PLACE_ORDER, _ORDER_SCHEMA, True),
    ("post", "/api/batches", orders.place_order_batch,
     "Place and pay for several orders atomically",
     orders.BODY_FIELDS_TO_PLACE_ORDER_BATCH,
     _object_schema({"orders": _array_schema(_schema_ref("Order"))}), True),
    ("get", "/api/orders", orders.list_own_orders,
     "List the caller's orders", None, _schema_ref("Page"), True),
    ("post", "/api/references/close", orders.close_idempotency_key,
     "Get the order with a reference, or guarantee that no order will ever use it",
     orders.BODY_FIELDS_TO_CLOSE_IDEMPOTENCY_KEY,
     _object_schema({"orders": _array_schema(_schema_ref("Order"))}), True),
    ("get", "/api/orders/{id}", orders.read_order,
     "Get an order", None, _ORDER_SCHEMA, True),
    ("get", "/api/orders/{id}/delivery", orders.read_delivery_address,
     "Get an order's encrypted delivery address (buyer, staff)", None,
     _object_schema({"delivery": DELIVERY_ADDRESS_SCHEMA},
                    may_postdate_shipping={"type": "boolean"}), True),
    ("get", "/api/orders/{id}/steps", orders.read_status_history,
     "Get an order's status history (buyer, staff)", None,
     _object_schema({"steps": _array_schema(
         _object_schema({"status": _ORDER_STATUS_SCHEMA,
                         "at_s": INTEGER_SCHEMA}))}), True),
    ("post", "/api/orders/{id}/pay", orders.pay_order,
     "Pay a placed order",
     orders.BODY_FIELDS_TO_PAY_FOR_ORDER, _ORDER_SCHEMA, True),
    ("post", "/api/orders/{id}/redirect", orders.change_order_delivery_address,
     "Change an order's delivery address",
     orders.BODY_FIELDS_TO_SET_DELIVERY_ADDRESS, _ORDER_SCHEMA, True),
    ("post", "/api/orders/{id}/{action}", orders.apply_order_action,
     "cancel, mould, ship, deliver, release, refund or "
     "expire", None, _ORDER_SCHEMA, True),
    ("get", "/api/board", orders.list_orders_by_status,
     "List orders in one status (staff)", None,
     _schema_ref("Page"), True),
    ("get", "/api/profile", accounts.read_profile,
     "Get the caller's profile", None, _PROFILE_RESPONSE_SCHEMA, True),
    ("put", "/api/profile/delivery", accounts.change_delivery_address,
     "Set the default encrypted address, and increment the profile's `version`",
     accounts.BODY_FIELDS_TO_SET_DELIVERY_ADDRESS, _NEW_VERSION_RESPONSE_SCHEMA, True),
    ("post", "/api/profile/close", accounts.close_account,
     "Close an account that has no open orders and no balance, and does not own the "
     "shop",
     {"password": accounts.PASSWORD_FIELD}, None, True),
    ("get", "/api/owed", accounts.read_withdrawable_balance,
     "Get the caller's balance", None, _MONEY_AMOUNT_RESPONSE_SCHEMA, True),
    ("post", "/api/withdraw", accounts.withdraw_balance,
     "Withdraw the balance", None, _MONEY_AMOUNT_RESPONSE_SCHEMA, True),
    ("post", "/api/stock", catalogue.change_stock,
     "Add a signed `change` to stock levels (owner); idempotent with a reference",
     catalogue.BODY_FIELDS_TO_CHANGE_STOCK,
     _object_schema({"skus": _array_schema(_schema_ref("Sku"))}), True),
    ("put", "/api/prices", catalogue.change_prices,
     "Set prices (owner)",
     catalogue.BODY_FIELDS_TO_CHANGE_PRICES, _NEW_VERSION_RESPONSE_SCHEMA, True),
    ("post", "/api/options", catalogue.add_catalogue_option,
     "Add an option of a `kind` such as scent (owner); idempotent with a reference",
     catalogue.BODY_FIELDS_TO_ADD_CATALOGUE_OPTION, _NEW_VERSION_RESPONSE_SCHEMA, True),
    ("put", "/api/roles", accounts.set_role,
     "Grant or revoke the role `moulder` or `courier` (owner)",
     accounts.BODY_FIELDS_TO_SET_ROLE,
     _ACCOUNT_RESPONSE_SCHEMA, True),
    ("put", "/api/ownership", accounts.offer_ownership,
     "Offer ownership of the shop, replacing any earlier offer; a null name withdraws "
     "the offer (owner)",
     accounts.BODY_FIELDS_TO_OFFER_OWNERSHIP,
     _object_schema({"offered_to": _OWNERSHIP_OFFER_SCHEMA}), True),
    ("post", "/api/ownership/accept", accounts.accept_ownership,
     "Accept an offer of ownership; the previous owner keeps the revenue earned so far",
     None, _ACCOUNT_RESPONSE_SCHEMA, True),
    ("put", "/api/paused", catalogue.set_shop_paused,
     "Pause or resume sales (owner)",
     catalogue.BODY_FIELDS_TO_PAUSE_OR_RESUME_SHOP, _PAUSED_RESPONSE_SCHEMA, True),
    ("get", "/live", admin_routes.check_liveness,
     "Liveness check", None, None, False),
    ("get", "/ready", admin_routes.check_readiness,
     "Readiness check, including the database", None, None, False),
    ("get", "/health", admin_routes.answer_balancer_health_check,
     "Load balancer health check (404 while draining)", None, None, False),
    ("get", "/openapi.json", serve_openapi,
     "This document", None, None, False),
)  # fmt: skip

_IDEMPOTENT_ROUTES = {("post", "/api/orders"), ("post", "/api/batches")}
_QUERY_PARAMETERS = {
    "/api/orders": ("reference", "after", "before", "limit"),
    "/api/board": ("status", "after", "before", "limit"),
}


def add_api_and_health_routes(router: web.UrlDispatcher, api: bool = True) -> None:
    """Register the API's routes. With `api=False`, leave out those under /api."""
    for method, path, handler, *_ in _ROUTES:
        if api or not path.startswith("/api"):
            getattr(router, f"add_{method}")(path, handler)


@cache
def build_openapi_document() -> dict[str, Any]:
    """Build the OpenAPI document."""
    paths: dict[str, dict[str, Any]] = {}
    for route in _ROUTES:
        paths.setdefault(route[1], {})[route[0]] = _operation_spec(route)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "The candle shop, centralized",
            "version": _package_version(),
            "description": (
                "Amounts are decimal strings, bytes are 0x hex, times are Unix seconds."
            ),
        },
        "paths": paths,
        "components": {
            "schemas": _COMPONENT_SCHEMAS,
            "securitySchemes": {
                "bearer": {"type": "http", "scheme": "bearer"},
                "cookie": {"type": "apiKey", "in": "cookie", "name": SESSION_COOKIE},
                "csrf": {
                    "type": "apiKey",
                    "in": "header",
                    "name": CSRF_HEADER,
                    "description": "The `csrf_token` from the login response",
                },
            },
        },
    }


def _operation_spec(
    route: Route,
) -> dict[str, Any]:
    method, path, _, summary, body, result, needs_session = route
    status = "201" if path == "/api/accounts" else "200" if result else "204"
    if not path.startswith("/api"):
        status = "200"
    response: dict[str, Any] = {"description": "done"}
    if result is not None:
        response["content"] = {"application/json": {"schema": result}}
    operation: dict[str, Any] = {
        "summary": summary,
        "parameters": _parameter_specs(method, path),
        "responses": {status: response, "default": _ERROR_RESPONSE},
    }
    if (method, path) in _IDEMPOTENT_ROUTES:
        operation["responses"]["201"] = {**response, "description": "newly placed"}
        response["description"] = "the original response for this reference"
    if body is not None:
        content = {"application/json": {"schema": body_schema(body)}}
        operation["requestBody"] = {"required": True, "content": content}
    if path == "/api/catalogue":
        operation["responses"]["304"] = {
            "description": "the ETag in If-None-Match is current"
        }
    if needs_session:
        csrf_scheme: dict[str, list[str]] = {}
        if method.upper() not in SAFE_METHODS:
            csrf_scheme = {"csrf": []}
        operation["security"] = [{"bearer": []}, {"cookie": [], **csrf_scheme}]
    return operation


def _parameter_specs(method: str, path: str) -> list[dict[str, Any]]:
    names = [part[1:-1] for part in path.split("/") if part.startswith("{")]
    path_params = [
        {"name": name, "in": "path", "required": True, "schema": TEXT_SCHEMA}
        for name in names
    ]
    queries = _QUERY_PARAMETERS.get(path, ()) if method == "get" else ()
    return path_params + [
        {"name": name, "in": "query", "schema": TEXT_SCHEMA} for name in queries
    ]


_ERROR_RESPONSE: dict[str, Any] = {
    "description": "refused; reasons of the shop: "
    + ", ".join(
        f"{reason.value} ({api_error_for_rejection(reason).status})"
        for reason in RejectionReason
    ),
    "content": {"application/json": {"schema": _schema_ref("Error")}},
}


def _package_version() -> str:
    try:
        return version("chandlery")
    # The code is running from a checkout that is not installed.
    except PackageNotFoundError:
        return "0"
