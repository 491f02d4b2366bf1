"""Routes for placing, reading and processing orders."""

import time
from functools import partial

from aiohttp import web

from chandlery.central_baseline.db import orders
from chandlery.central_baseline.db.accounts import Account, read_profile
from chandlery.central_baseline.db.database import DatabaseReader
from chandlery.central_baseline.db.orders import StoredOrder
from chandlery.central_baseline.shop.catalogue_view import Sale
from chandlery.central_baseline.shop.order_service import (
    OrderActionArguments,
    can_read_order,
)
from chandlery.central_baseline.web.messages import (
    AMOUNT_FIELD,
    CANDLE_DESIGN_FIELD,
    DELIVERY_ADDRESS_FIELD,
    IDEMPOTENCY_KEY_FIELD,
    INTEGER_FIELD,
    MAX_BATCH_BODY_BYTES,
    PURCHASE_IDEMPOTENCY_KEY_FIELD,
    ApiError,
    api_error_for_rejection,
    bad_request_error,
    json_response,
    object_list_field,
    order_page_to_json,
    order_to_json,
    parse_hex_bytes,
    purchase_rejection_error,
    read_body,
    read_integer_query_parameter,
    to_hex,
)
from chandlery.central_baseline.web.services import (
    REQUEST_KEY_FOR_DB_TIME_MS,
    authenticate_request,
    choose_read_database,
    get_shared_services,
    is_disconnected,
)
from chandlery.shop_contract.rules import (
    OrderAction,
    OrderRequest,
    OrderStatus,
    Rejection,
    RejectionReason,
    ShopRole,
)
from chandlery.shop_contract.rules.reasons import MAX_BATCH_ORDERS

MAX_ORDERS_PER_PAGE = 100
FINISHED_STATUS_FILTER = "finished"
"""Staff can filter the order list at /api/board with the query parameter `status`. This
special value selects all orders that have reached a final status.
"""
MAX_ORDER_ID = 2**63 - 1
IDEMPOTENCY_REPLAYED_HEADER = "Idempotency-Replayed"
# These body fields correspond to the fields of an `OrderRequest`.
FIELDS_OF_NEW_ORDER = {
    "design": CANDLE_DESIGN_FIELD,
    "quantity": INTEGER_FIELD,
    "maximum_price": AMOUNT_FIELD,
    "reference": PURCHASE_IDEMPOTENCY_KEY_FIELD,
    "delivery": DELIVERY_ADDRESS_FIELD.optional(b""),
}
BODY_FIELDS_TO_PLACE_ORDER = {**FIELDS_OF_NEW_ORDER, "payment": AMOUNT_FIELD.optional()}
# The parser accepts up to twice the maximum batch size. This leeway lets the business
# rules reject an oversized batch, and their error is more specific than a parse error.
BODY_FIELDS_TO_PLACE_ORDER_BATCH = {
    "orders": object_list_field(
        FIELDS_OF_NEW_ORDER, 2 * MAX_BATCH_ORDERS, MAX_BATCH_ORDERS
    ),
    "payment": AMOUNT_FIELD,
}
BODY_FIELDS_TO_PAY_FOR_ORDER = {"amount": AMOUNT_FIELD}
BODY_FIELDS_TO_SET_DELIVERY_ADDRESS = {"delivery": DELIVERY_ADDRESS_FIELD}
BODY_FIELDS_TO_CLOSE_IDEMPOTENCY_KEY = {"reference": IDEMPOTENCY_KEY_FIELD}
BODYLESS_ORDER_ACTIONS_BY_NAME = {
    action.value: action
    for action in OrderAction
    if action not in {OrderAction.PAY, OrderAction.REDIRECT}
}


async def place_order(request: web.Request) -> web.Response:
    """Place an order. With `payment`, also pay for it in the same transaction."""
    services, account = await authenticate_request(request)
    purchase = await read_body(request, BODY_FIELDS_TO_PLACE_ORDER)
    payment = purchase.pop("payment")
    started_s = time.perf_counter()
    result = await services.order_service.place_order(
        account, OrderRequest(**purchase), payment, partial(is_disconnected, request)
    )
    request[REQUEST_KEY_FOR_DB_TIME_MS] = round(
        (time.perf_counter() - started_s) * 1000, 3
    )
    if isinstance(result, Rejection):
        raise purchase_rejection_error(result.reason)
    order = result.order
    services.metrics.count_orders(1, result.is_idempotent_replay)
    response = json_response(
        order_to_json(result.stored_order, order),
        200 if result.is_idempotent_replay else 201,
    )
    if result.is_idempotent_replay:
        services.catalogue_view.on_stock_changed()
        response.headers[IDEMPOTENCY_REPLAYED_HEADER] = "true"
    else:
        services.catalogue_view.record_sale(
            Sale(result.stored_order.id, order.design, order.quantity)
        )
        response.headers["Location"] = f"/api/orders/{result.stored_order.id}"
    return response


async def place_order_batch(request: web.Request) -> web.Response:
    """Place and pay for several orders in one transaction."""
    services, account = await authenticate_request(request)
    body = await read_body(
        request, BODY_FIELDS_TO_PLACE_ORDER_BATCH, MAX_BATCH_BODY_BYTES
    )
    purchases = [OrderRequest(**order) for order in body["orders"]]
    results = await services.order_service.place_order_batch(
        account, purchases, body["payment"]
    )
    if isinstance(results, Rejection):
        raise purchase_rejection_error(results.reason)
    services.catalogue_view.on_stock_changed()
    is_replay = any(result.is_idempotent_replay for result in results)
    services.metrics.count_orders(len(results), is_replay)
    documents = [order_to_json(result.stored_order, result.order) for result in results]
    response = json_response({"orders": documents}, 200 if is_replay else 201)
    if is_replay:
        response.headers[IDEMPOTENCY_REPLAYED_HEADER] = "true"
    return response


async def list_own_orders(request: web.Request) -> web.Response:
    """Return a page of the caller's orders. If the query string has an idempotency key
    (`reference`), return only the order with that key.
    """
    services, account = await authenticate_request(request)
    if "reference" in request.query:
        reference = parse_hex_bytes("reference", request.query["reference"])
        matches = await orders.read_orders_by_idempotency_keys(
            services.primary_database, account.id, [reference]
        )
        return json_response({"orders": [order_to_json(stored) for stored in matches]})
    reader = choose_read_database(request, account.id)
    limit = max(
        1,
        read_integer_query_parameter(
            request, "limit", MAX_ORDERS_PER_PAGE, MAX_ORDERS_PER_PAGE
        ),
    )
    if "before" in request.query:
        before = read_integer_query_parameter(
            request, "before", MAX_ORDER_ID, MAX_ORDER_ID
        )
        page = await orders.read_account_orders_page_desc(
            reader, account.id, before, limit
        )
        return json_response(order_page_to_json(page, limit, "next_before"))
    after = read_integer_query_parameter(request, "after", 0, MAX_ORDER_ID)
    page = await orders.read_account_orders_page(reader, account.id, after, limit)
    return json_response(order_page_to_json(page, limit))


async def close_idempotency_key(request: web.Request) -> web.Response:
    """Return the caller's order that has the given idempotency key (`reference`).

    If there is no such order, block the key so that a delayed request cannot create
    one.
    """
    services, account = await authenticate_request(request)
    body = await read_body(request, BODY_FIELDS_TO_CLOSE_IDEMPOTENCY_KEY)
    matches = await orders.close_idempotency_key(
        services.primary_database, account.id, body["reference"]
    )
    return json_response({"orders": [order_to_json(stored) for stored in matches]})


async def read_order(request: web.Request) -> web.Response:
    """Return an order's current state to its buyer or to staff."""
    stored, _ = await _load_authorized_order(request)
    return json_response(order_to_json(stored))


async def read_delivery_address(request: web.Request) -> web.Response:
    """Return an order's encrypted delivery address. If the order has none, return the
    buyer's default address. If the buyer has ever replaced that address, a shipped
    order may have gone to an earlier one, which `may_postdate_shipping` reports.
    """
    stored, reader = await _load_authorized_order(request)
    delivery = await orders.read_delivery_address(reader, stored.id)
    document: dict[str, object] = {"delivery": to_hex(delivery)}
    if stored.order.status is OrderStatus.SHIPPED:
        profile = await read_profile(reader, int(stored.order.buyer))
        if profile.delivery_address == delivery and profile.version > 1:
            document["may_postdate_shipping"] = True
    return json_response(document)


async def read_status_history(request: web.Request) -> web.Response:
    """Return an order's status history, with timestamps."""
    stored, reader = await _load_authorized_order(request)
    steps = await orders.read_status_history(reader, stored.id)
    return json_response({"steps": [{"status": s, "at_s": at_s} for s, at_s in steps]})


async def _load_authorized_order(
    request: web.Request,
) -> tuple[StoredOrder, DatabaseReader]:
    """Return the order named in the URL and the database that it was read from.

    Raises an ApiError if the order does not exist or the caller may not read it.
    """
    services, account = await authenticate_request(request)
    order_id = _parse_order_id(request)
    reader = choose_read_database(request, account.id)
    stored = await orders.read_order(reader, order_id)
    if stored is None and reader is not services.read_router.primary:
        # A replica may not have replayed an acknowledged order yet, so only the primary
        # can say that an order does not exist. Without a primary, the response is 503.
        reader = services.read_router.primary
        stored = await orders.read_order(reader, order_id)
    if stored is None:
        raise api_error_for_rejection(RejectionReason.UNKNOWN_ORDER)
    if not can_read_order(account, stored.order):
        raise api_error_for_rejection(RejectionReason.NOT_YOUR_ORDER)
    return stored, reader


async def pay_order(request: web.Request) -> web.Response:
    _, account = await authenticate_request(request)
    args = OrderActionArguments(
        **await read_body(request, BODY_FIELDS_TO_PAY_FOR_ORDER)
    )
    return await _apply_order_action_and_respond(
        request, account, OrderAction.PAY, args
    )


async def change_order_delivery_address(request: web.Request) -> web.Response:
    _, account = await authenticate_request(request)
    args = OrderActionArguments(
        **await read_body(request, BODY_FIELDS_TO_SET_DELIVERY_ADDRESS)
    )
    return await _apply_order_action_and_respond(
        request, account, OrderAction.REDIRECT, args
    )


async def apply_order_action(request: web.Request) -> web.Response:
    _, account = await authenticate_request(request)
    action = BODYLESS_ORDER_ACTIONS_BY_NAME.get(request.match_info["action"])
    if action is None:
        action_names = ", ".join(sorted(BODYLESS_ORDER_ACTIONS_BY_NAME))
        raise ApiError(404, "no_such_page", f"no such step; there are {action_names}")
    return await _apply_order_action_and_respond(request, account, action)


async def list_orders_by_status(request: web.Request) -> web.Response:
    """Return a page of the orders of all buyers, filtered by status. Only staff may
    call this route.
    """
    _, account = await authenticate_request(request)
    reader = choose_read_database(request, account.id)
    if not account.roles & {ShopRole.OWNER, ShopRole.MOULDER, ShopRole.COURIER}:
        raise api_error_for_rejection(RejectionReason.NOT_AUTHORIZED)
    limit = max(
        1,
        read_integer_query_parameter(
            request, "limit", MAX_ORDERS_PER_PAGE, MAX_ORDERS_PER_PAGE
        ),
    )
    if request.query.get("status") == FINISHED_STATUS_FILTER:
        before = read_integer_query_parameter(
            request, "before", MAX_ORDER_ID, MAX_ORDER_ID
        )
        page = await orders.read_finished_orders_page(reader, before, limit)
        return json_response(order_page_to_json(page, limit, "next_before"))
    try:
        status = OrderStatus(request.query.get("status", OrderStatus.PAID))
    except ValueError as error:
        status_names = ", ".join((*OrderStatus, FINISHED_STATUS_FILTER))
        raise bad_request_error(f"'status' must be one of {status_names}") from error
    after = read_integer_query_parameter(request, "after", 0, MAX_ORDER_ID)
    page = await orders.read_orders_page_by_status(reader, status, after, limit)
    return json_response(order_page_to_json(page, limit))


async def _apply_order_action_and_respond(
    request: web.Request,
    account: Account,
    action: OrderAction,
    args: OrderActionArguments | None = None,
) -> web.Response:
    services = get_shared_services(request)
    stored = await services.order_service.apply_action(
        account, _parse_order_id(request), action, args
    )
    if isinstance(stored, Rejection):
        raise api_error_for_rejection(stored.reason)
    services.catalogue_view.on_stock_changed()
    return json_response(order_to_json(stored))


def _parse_order_id(request: web.Request) -> int:
    text = request.match_info["id"]
    if not text.isascii() or not text.isdigit() or len(text) > 19:
        raise bad_request_error("an order's id must be a whole number")
    return min(int(text), MAX_ORDER_ID)
