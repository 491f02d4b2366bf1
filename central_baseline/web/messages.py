"""The web API's message formats: request bodies, JSON responses and errors.

Request bodies are parsed into typed values with size limits. Unknown fields are
rejected, and so are floats and booleans where an integer is expected. By default a body
has at most `MAX_BODY_BYTES` bytes, and orjson rejects nesting deeper than 1,024 levels.
In responses, amounts of money are decimal strings and bytes are 0x-prefixed hex.

An error response has an HTTP status, a machine-readable reason and a message. An error
for a purchase may also contain `"placed": false`. That field guarantees that no order
with the purchase's idempotency key (its "reference") exists or is being committed.
Without the field, the error describes only the current request, and an earlier request
with the same key may still have succeeded.
"""

import asyncio
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any

import orjson
from aiohttp import web

from chandlery.central_baseline.db.accounts import Account
from chandlery.central_baseline.db.database import (
    DatabaseOverloaded,
    DatabaseUnavailable,
    WriteOutcomeUnknown,
)
from chandlery.central_baseline.db.orders import StoredOrder
from chandlery.shop_contract.rules import Catalogue, Design, Order, RejectionReason, Sku
from chandlery.shop_contract.rules.reasons import (
    MAX_ENCRYPTED_ADDRESS_BYTES,
    ORDER_REFERENCE_BYTES,
)

RETRY_AFTER_S = "1"
IDEMPOTENCY_KEY_CLOSED_REASON = "reference_closed"
# These rejection reasons guarantee that the purchase created no order, neither in this
# request nor in an earlier request with the same idempotency key.
ORDER_NOT_PLACED_REASONS: frozenset[str] = frozenset(
    {
        RejectionReason.MISSING_REFERENCE,
        RejectionReason.PAUSED,
        RejectionReason.UNKNOWN_OPTION,
        RejectionReason.NOT_FOR_SALE,
        RejectionReason.ZERO_QUANTITY,
        RejectionReason.QUANTITY_TOO_LARGE,
        RejectionReason.PRICE_ABOVE_MAXIMUM,
        RejectionReason.OUT_OF_STOCK,
        RejectionReason.MISSING_DELIVERY,
        RejectionReason.DELIVERY_TOO_LONG,
        RejectionReason.DELIVERY_NOT_ENCRYPTED,
        RejectionReason.WRONG_PAYMENT,
        RejectionReason.EMPTY_BATCH,
        RejectionReason.BATCH_TOO_LARGE,
        IDEMPOTENCY_KEY_CLOSED_REASON,
    }
)
_SAFE_TO_RETRY_HINT = (
    "this request had no effect; try again (for a purchase, with the same reference)"
)
_NO_HEADERS: Mapping[str, str] = MappingProxyType({})


class ApiError(Exception):
    """An error raised by a handler and sent as {"error": {"reason", "message"}}."""

    def __init__(
        self,
        status: int,
        reason: str,
        message: str,
        headers: Mapping[str, str] = _NO_HEADERS,
    ) -> None:
        super().__init__(message)
        self.status = status
        self.reason = reason
        self.message = message
        self.headers = headers
        # For a rejected purchase, whether an order exists with the request's
        # idempotency key. None means that this is unknown.
        self.was_order_placed: bool | None = None

    @property
    def json_body(self) -> dict[str, object]:
        """The error's JSON response body."""
        error: dict[str, object] = {"reason": self.reason, "message": self.message}
        if self.was_order_placed is not None:
            error["placed"] = self.was_order_placed
        return {"error": error}


# HTTP status for each reason why the business rules can reject a request. Any reason
# that is not listed gets status 422.
_HTTP_STATUS_BY_REASON = {
    RejectionReason.UNKNOWN_ORDER: 404,
    RejectionReason.NOT_YOUR_ORDER: 403,
    RejectionReason.NOT_AUTHORIZED: 403,
    RejectionReason.ALREADY_PLACED: 409,
    RejectionReason.PAUSED: 409,
    RejectionReason.PRICE_ABOVE_MAXIMUM: 409,
    RejectionReason.OUT_OF_STOCK: 409,
    RejectionReason.WRONG_STATUS: 409,
    RejectionReason.DEADLINE_PASSED: 409,
    RejectionReason.TOO_EARLY: 409,
    RejectionReason.NOTHING_OWED: 409,
    RejectionReason.TOO_MANY_OPTIONS: 409,
}


def api_error_for_rejection(reason: RejectionReason) -> ApiError:
    """Return the error response for a rejection by the shop's rules."""
    message = reason.value.replace("_", " ")
    return ApiError(
        _HTTP_STATUS_BY_REASON.get(reason, 422),
        reason.value,
        f"the shop refuses: {message}",
    )


def purchase_rejection_error(reason: RejectionReason) -> ApiError:
    """Return the error response for a rejected purchase.

    If it is known whether an order with the same idempotency key exists, the response
    says so in its field `placed`.
    """
    error = api_error_for_rejection(reason)
    if reason in ORDER_NOT_PLACED_REASONS:
        error.was_order_placed = False
    elif reason is RejectionReason.ALREADY_PLACED:
        # An order with this idempotency key exists, but it belongs to a different
        # purchase.
        error.was_order_placed = True
    return error


def closed_idempotency_key_error() -> ApiError:
    """Return the error response for a purchase whose idempotency key is unusable,
    because the key was cancelled or was used for something other than an order.
    """
    message = "nothing can be placed under this reference any more"
    error = ApiError(409, IDEMPOTENCY_KEY_CLOSED_REASON, message)
    error.was_order_placed = False
    return error


def bad_request_error(message: str) -> ApiError:
    """Return a 400 error response. `message` should say what was expected."""
    return ApiError(400, "malformed_request", message)


def database_failure_error(
    outcome: WriteOutcomeUnknown | DatabaseUnavailable | DatabaseOverloaded,
) -> ApiError:
    """Return the 503 response for a request that failed because the database is down or
    overloaded, or because a commit could not be confirmed.
    """
    headers = {"Retry-After": RETRY_AFTER_S}
    if isinstance(outcome, WriteOutcomeUnknown):
        return ApiError(
            503,
            "outcome_unknown",
            "it may or may not have been done: send it again with the same reference",
            headers,
        )
    if isinstance(outcome, DatabaseUnavailable):
        return ApiError(
            503,
            "database_unavailable",
            f"no database answers; {_SAFE_TO_RETRY_HINT}",
            headers,
        )
    return ApiError(
        503, "overloaded", f"the shop is overloaded; {_SAFE_TO_RETRY_HINT}", headers
    )


# An amount may have up to 78 decimal digits, enough for any 256-bit number. The
# business rules enforce lower limits.
_AMOUNT_PATTERN = re.compile(r"[0-9]{1,78}")
_INTEGER_PATTERN = re.compile(r"-?[0-9]{1,78}")
_HEX_PATTERN = re.compile(r"0x[0-9a-fA-F]*")
MAX_TEXT_LENGTH = 256
# This is the default size limit of a request body, in bytes.
MAX_BODY_BYTES = 16 * 1024
# Timeout for receiving a request body. Without it, slow clients could use up the
# server's limit on concurrent requests.
BODY_READ_TIMEOUT_S = 10.0
# Size limit for the body of a batch purchase, in bytes. It fits the maximum number of
# orders, each with an encrypted delivery address of the maximum length.
MAX_BATCH_BODY_BYTES = 64 * 1024

JsonSchema = dict[str, Any]


@dataclass(frozen=True)
class FieldType:
    """The type of a request body field. An optional field that is missing or null gets
    `default`.
    """

    # Parser for the field. It takes the field's name and JSON value, and raises an HTTP
    # 400 error (`ApiError`) if the value is invalid.
    read: Callable[[str, Any], Any]
    schema: JsonSchema  # This JSON Schema describes the field in the OpenAPI document.
    is_optional: bool = False
    default: Any = None

    def optional(self, default: Any = None) -> FieldType:
        return replace(self, is_optional=True, default=default)


RequestBodySpec = Mapping[str, FieldType]


def parse_json_object_fields(
    fields: Mapping[str, Any], body: RequestBodySpec, where: str = "the body"
) -> dict[str, Any]:
    """Parse the fields of a JSON object. Raises a 400 ApiError that names the invalid
    field.
    """
    for name in fields:
        if name not in body:
            raise bad_request_error(f"{where} has an unknown field '{name[:40]}'")
    return {
        name: field.default
        if field.is_optional and fields.get(name) is None
        else field.read(name, fields.get(name))
        for name, field in body.items()
    }


def body_schema(body: RequestBodySpec) -> JsonSchema:
    """Return the JSON Schema of a request body."""
    return {
        "type": "object",
        "properties": {name: field.schema for name, field in body.items()},
        "required": [name for name, field in body.items() if not field.is_optional],
        "additionalProperties": False,
    }


def text_field(longest: int = MAX_TEXT_LENGTH) -> FieldType:
    def read(name: str, value: Any) -> str:
        # PostgreSQL's text type cannot store NUL.
        if not isinstance(value, str) or len(value) > longest or "\0" in value:
            raise bad_request_error(
                f"'{name}' must be a string, at most {longest} characters"
            )
        return value

    return FieldType(read, {"type": "string"})


def object_list_field(
    body: RequestBodySpec, max_items: int, described: int | None = None
) -> FieldType:
    """Return a request field type for a list of JSON objects.

    The parameter `max_items` is the maximum list length that the parser accepts. The
    business rules may enforce a lower maximum. Pass that lower maximum as `described`
    to publish it in the OpenAPI schema.
    """

    def read(name: str, value: Any) -> list[dict[str, Any]]:
        if not isinstance(value, list) or len(value) > max_items:
            raise bad_request_error(
                f"'{name}' must be a list of at most {max_items} objects"
            )
        if not all(isinstance(entry, dict) for entry in value):
            raise bad_request_error(f"'{name}' must hold objects")
        return [
            parse_json_object_fields(entry, body, f"an entry of '{name}'")
            for entry in value
        ]

    schema = {
        "type": "array",
        "items": body_schema(body),
        "maxItems": described or max_items,
    }
    return FieldType(read, schema)


def text_list_field(max_items: int) -> FieldType:
    def read(name: str, value: Any) -> list[str]:
        if not isinstance(value, list) or len(value) > max_items:
            raise bad_request_error(
                f"'{name}' must be a list of at most {max_items} strings"
            )
        if not all(isinstance(entry, str) for entry in value):
            raise bad_request_error(f"'{name}' must hold strings")
        return value

    return FieldType(read, {"type": "array", "items": {"type": "string"}})


def _parse_integer(name: str, value: Any) -> int:
    if type(value) is int:  # `isinstance` would also accept a boolean.
        return value
    # Strings are accepted because some clients round JSON numbers above 2**53.
    if isinstance(value, str) and _INTEGER_PATTERN.fullmatch(value):
        return int(value)
    raise bad_request_error(f"'{name}' must be a whole number")


def _parse_boolean(name: str, value: Any) -> bool:
    if not isinstance(value, bool):
        raise bad_request_error(f"'{name}' must be true or false")
    return value


def _parse_amount(name: str, value: Any) -> int:
    if not isinstance(value, str) or not _AMOUNT_PATTERN.fullmatch(value):
        raise bad_request_error(
            f"'{name}' must be an amount: a string of at most 78 digits"
        )
    return int(value)


def parse_hex_bytes(name: str, value: Any) -> bytes:
    if (
        not isinstance(value, str)
        or len(value) % 2
        or not _HEX_PATTERN.fullmatch(value)
    ):
        raise bad_request_error(
            f"'{name}' must be bytes as 0x and an even number of digits"
        )
    return bytes.fromhex(value[2:])


def _parse_idempotency_key(name: str, value: Any) -> bytes:
    key = parse_hex_bytes(name, value)
    if len(key) != ORDER_REFERENCE_BYTES:
        raise bad_request_error(f"'{name}' must have {ORDER_REFERENCE_BYTES} bytes")
    return key


def _parse_candle_design(name: str, value: Any) -> Design:
    if not isinstance(value, dict):
        raise bad_request_error(f"'{name}' must be an object of shape, size and scent")
    return Design(
        **parse_json_object_fields(value, FIELDS_OF_CANDLE_DESIGN, f"'{name}'")
    )


TEXT_FIELD = text_field()
BOOLEAN_FIELD = FieldType(_parse_boolean, {"type": "boolean"})
INTEGER_FIELD = FieldType(
    _parse_integer, {"type": ["integer", "string"], "pattern": "^-?[0-9]{1,78}$"}
)
AMOUNT_FIELD = FieldType(_parse_amount, {"type": "string", "pattern": "^[0-9]{1,78}$"})
IDEMPOTENCY_KEY_FIELD = FieldType(
    _parse_idempotency_key, {"type": "string", "pattern": "^0x[0-9a-fA-F]{64}$"}
)
# Field type for a purchase's idempotency key. The parser accepts any length, because
# the business rules check the length later.
PURCHASE_IDEMPOTENCY_KEY_FIELD = replace(IDEMPOTENCY_KEY_FIELD, read=parse_hex_bytes)
DELIVERY_ADDRESS_FIELD = FieldType(
    parse_hex_bytes,
    {
        "type": "string",
        "pattern": "^0x([0-9a-fA-F]{2})*$",
        "maxLength": 2 + 2 * MAX_ENCRYPTED_ADDRESS_BYTES,
    },
)
FIELDS_OF_CANDLE_DESIGN = {
    "shape": INTEGER_FIELD,
    "size": INTEGER_FIELD,
    "scent": INTEGER_FIELD,
}
CANDLE_DESIGN_FIELD = FieldType(
    _parse_candle_design, {"$ref": "#/components/schemas/Design"}
)


async def read_body(
    request: web.Request, body: RequestBodySpec, max_bytes: int = MAX_BODY_BYTES
) -> dict[str, Any]:
    """Read and parse a JSON request body of at most `max_bytes` bytes.

    Raises an ApiError with status 400, 408 or 413.
    """
    if request.content_type != "application/json":
        raise bad_request_error("send JSON with 'Content-Type: application/json'")
    try:
        data = await _read_body_bytes(request)
    except TimeoutError as error:
        message = f"the body did not arrive within {BODY_READ_TIMEOUT_S} seconds"
        raise ApiError(408, "body_too_slow", message) from error
    except ConnectionError as error:
        raise bad_request_error(
            "the connection closed before the body was complete"
        ) from error
    except web.HTTPRequestEntityTooLarge as error:
        raise ApiError(413, "body_too_large", error.reason) from error
    if len(data) > max_bytes:
        raise ApiError(413, "body_too_large", f"send at most {max_bytes} bytes")
    try:
        fields = orjson.loads(data)
    except orjson.JSONDecodeError as error:
        raise bad_request_error(f"the body is not JSON: {error}") from error
    if not isinstance(fields, dict):
        raise bad_request_error("the body must be a JSON object")
    return parse_json_object_fields(fields, body)


async def _read_body_bytes(request: web.Request) -> bytes:
    """Read the request body. Raises TimeoutError after `BODY_READ_TIMEOUT_S`."""
    # If the whole request body has already arrived, which is the usual case, skip the
    # cost of setting up a timeout.
    if request.content.is_eof():
        return await request.read()
    async with asyncio.timeout(BODY_READ_TIMEOUT_S):
        return await request.read()


def read_integer_query_parameter(
    request: web.Request, name: str, default: int, maximum: int
) -> int:
    """Read a non-negative integer from the query string, capped at `maximum`."""
    text = request.query.get(name)
    if text is None:
        return default
    if not text.isascii() or not text.isdigit() or len(text) > 19:
        raise bad_request_error(f"'{name}' must be a whole number")
    return min(int(text), maximum)


_JSON_HEADERS = {"Content-Type": "application/json"}


def json_response(document: object, status: int = 200) -> web.Response:
    """Build a JSON response."""
    # Passing complete headers saves aiohttp the work of building them.
    return web.Response(
        body=orjson.dumps(document), status=status, headers=_JSON_HEADERS
    )


def order_to_json(stored: StoredOrder, order: Order | None = None) -> dict[str, Any]:
    """Convert a stored order to a JSON-serializable dict.

    The optional argument `order` overrides the stored order's fields. The response to a
    retried purchase uses this argument to show the order in its original state.
    """
    current_order = order or stored.order
    return {
        "id": stored.id,
        "buyer": current_order.buyer,
        "reference": to_hex(current_order.reference),
        "design": design_to_json(current_order.design),
        "quantity": current_order.quantity,
        "unit_price": str(current_order.unit_price),
        "total": str(current_order.total),
        "catalogue_version": current_order.catalogue_version,
        "placed_at_s": current_order.placed_at_s,
        "status": current_order.status.value,
        "deadline_s": current_order.deadline_s,
    }


def order_page_to_json(
    orders: list[StoredOrder], limit: int, next_name: str = "next_after"
) -> dict[str, Any]:
    """Return a page of orders as JSON, with a cursor that is null on the last page."""
    return {
        "orders": [order_to_json(stored) for stored in orders],
        next_name: orders[-1].id if orders and len(orders) == limit else None,
    }


def design_to_json(design: Design) -> dict[str, int]:
    return {"shape": design.shape, "size": design.size, "scent": design.scent}


def sku_to_json(sku: Sku) -> dict[str, Any]:
    return {
        "design": design_to_json(sku.design),
        "price": str(sku.price),
        "stock": sku.stock,
    }


def serialize_catalogue(catalogue: Catalogue, paused: bool) -> bytes:
    """Encode the catalogue as the JSON bytes that are sent and cached."""
    return orjson.dumps(_catalogue_to_json(catalogue, paused))


def reduce_stock_in_catalogue_json(
    document: bytes, design: Design, quantity: int
) -> bytes:
    """Subtract `quantity` from one candle design's stock in a JSON-serialized
    catalogue.

    The stock never goes below zero. A sale can exceed the serialized stock if the
    design was restocked after the catalogue was serialized.
    """
    offset = document.find(orjson.dumps(design_to_json(design)))
    if offset < 0:
        return document
    start = document.index(b'"stock":', offset) + len(b'"stock":')
    end = document.index(b"}", start)
    stock = max(0, int(document[start:end]) - quantity)
    return b"%b%d%b" % (document[:start], stock, document[end:])


def _catalogue_to_json(catalogue: Catalogue, paused: bool) -> dict[str, Any]:
    return {
        "version": catalogue.version,
        "paused": paused,
        "shapes": catalogue.shapes,
        "sizes": catalogue.sizes,
        "scents": catalogue.scents,
        "skus": [sku_to_json(sku) for sku in catalogue.skus.values()],
    }


def catalogue_from_json(document: dict[str, Any]) -> Catalogue:
    """Build a Catalogue from its parsed JSON form."""
    skus = {}
    for entry in document["skus"]:
        design = Design(**entry["design"])
        skus[design] = Sku(design, int(entry["price"]), entry["stock"])
    return Catalogue(
        tuple(document["shapes"]),
        tuple(document["sizes"]),
        tuple(document["scents"]),
        document["version"],
        skus,
    )


def account_to_json(account: Account) -> dict[str, Any]:
    return {
        "account": str(account.id),
        "name": account.name,
        "roles": sorted(account.roles),
    }


def to_hex(data: bytes) -> str:
    return "0x" + data.hex()
