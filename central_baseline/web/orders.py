"""Routes for placing, reading and processing orders."""

import time

from aiohttp import web

from chandlery.central_baseline.db import orders
from chandlery.central_baseline.db.accounts import Account
from chandlery.central_baseline.db.database import Readable
from chandlery.central_baseline.db.orders import StoredOrder
from chandlery.central_baseline.shop.catalogue_view import Sale
from chandlery.central_baseline.shop.selling import StepWith, may_read
from chandlery.central_baseline.web.messages import (
    AMOUNT,
    DELIVERY,
    DESIGN,
    MAX_BATCH_BODY,
    PURCHASE_REFERENCE,
    REFERENCE,
    WHOLE,
    Refusal,
    answer,
    hex_bytes,
    hex_of,
    malformed,
    objects,
    order_document,
    page_document,
    purchase_refusal,
    query_integer,
    read_body,
    shop_refusal,
)
from chandlery.central_baseline.web.services import (
    DATABASE_MS,
    asked_by,
    reader_of,
    services_of,
)
from chandlery.shop_contract.rules import (
    Action,
    OrderRequest,
    Party,
    Reason,
    Rejected,
    Status,
)
from chandlery.shop_contract.rules.reasons import MAX_BATCH

PAGE = 100
FINISHED = "finished"
"""Staff can filter the order list at /api/board with the query parameter `status`. This
special value selects all orders that have reached a final status.
"""
MAX_ID = 2**63 - 1
REPLAYED = "Idempotency-Replayed"
# These body fields correspond to the fields of an `OrderRequest`.
ORDER = {
    "design": DESIGN,
    "quantity": WHOLE,
    "maximum_price": AMOUNT,
    "reference": PURCHASE_REFERENCE,
    "delivery": DELIVERY.optional(b""),
}
PURCHASE = {**ORDER, "payment": AMOUNT.optional()}
# The parser accepts up to twice the maximum batch size. This leeway lets the business
# rules reject an oversized batch, and their error is more specific than a parse error.
BATCH = {"orders": objects(ORDER, 2 * MAX_BATCH, MAX_BATCH), "payment": AMOUNT}
PAYMENT = {"amount": AMOUNT}
ADDRESS = {"delivery": DELIVERY}
ONE_REFERENCE = {"reference": REFERENCE}
STEPS = {
    action.value: action
    for action in Action
    if action not in {Action.PAY, Action.REDIRECT}
}


async def place_order(request: web.Request) -> web.Response:
    """Place an order. With `payment`, also pay for it in the same transaction."""
    services, account = await asked_by(request)
    wanted = await read_body(request, PURCHASE)
    payment = wanted.pop("payment")
    began = time.perf_counter()
    sold = await services.seller.sell(account, OrderRequest(**wanted), payment)
    request[DATABASE_MS] = round((time.perf_counter() - began) * 1000, 3)
    if isinstance(sold, Rejected):
        raise purchase_refusal(sold.reason)
    order = sold.order
    services.metrics.count_orders(1, sold.replayed)
    response = answer(order_document(sold.stored, order), 200 if sold.replayed else 201)
    if sold.replayed:
        services.catalogue.stock_changed()
        response.headers[REPLAYED] = "true"
    else:
        services.catalogue.sold(Sale(sold.stored.id, order.design, order.quantity))
        response.headers["Location"] = f"/api/orders/{sold.stored.id}"
    return response


async def place_batch(request: web.Request) -> web.Response:
    """Place and pay for several orders in one transaction."""
    services, account = await asked_by(request)
    body = await read_body(request, BATCH, MAX_BATCH_BODY)
    wanted = [OrderRequest(**order) for order in body["orders"]]
    sold = await services.seller.sell_batch(account, wanted, body["payment"])
    if isinstance(sold, Rejected):
        raise purchase_refusal(sold.reason)
    services.catalogue.stock_changed()
    replayed = any(each.replayed for each in sold)
    services.metrics.count_orders(len(sold), replayed)
    documents = [order_document(each.stored, each.order) for each in sold]
    response = answer({"orders": documents}, 200 if replayed else 201)
    if replayed:
        response.headers[REPLAYED] = "true"
    return response


async def own_orders(request: web.Request) -> web.Response:
    """Return a page of the caller's orders. If the query string has an idempotency key
    (`reference`), return only the order with that key.
    """
    services, account = await asked_by(request)
    if "reference" in request.query:
        reference = hex_bytes("reference", request.query["reference"])
        found = await orders.settled(services.primary, account.id, [reference])
        return answer({"orders": [order_document(stored) for stored in found]})
    reader = reader_of(request, account.id)
    limit = max(1, query_integer(request, "limit", PAGE, PAGE))
    if "before" in request.query:
        before = query_integer(request, "before", MAX_ID, MAX_ID)
        page = await orders.page_backwards(reader, account.id, before, limit)
        return answer(page_document(page, limit, "next_before"))
    after = query_integer(request, "after", 0, MAX_ID)
    page = await orders.page_of_account(reader, account.id, after, limit)
    return answer(page_document(page, limit))


async def close_reference(request: web.Request) -> web.Response:
    """Return the caller's order that has the given idempotency key (`reference`).

    If there is no such order, block the key so that a delayed request cannot create
    one.
    """
    services, account = await asked_by(request)
    body = await read_body(request, ONE_REFERENCE)
    found = await orders.close(services.primary, account.id, body["reference"])
    return answer({"orders": [order_document(stored) for stored in found]})


async def read_order(request: web.Request) -> web.Response:
    """Return an order's current state to its buyer or to staff."""
    stored, _ = await _readable(request)
    return answer(order_document(stored))


async def read_delivery(request: web.Request) -> web.Response:
    """Return an order's encrypted delivery address. If the order has none, return the
    buyer's default address.
    """
    stored, reader = await _readable(request)
    envelope = await orders.delivery_of(reader, stored.id)
    return answer({"delivery": hex_of(envelope)})


async def read_steps(request: web.Request) -> web.Response:
    """Return an order's status history, with timestamps."""
    stored, reader = await _readable(request)
    steps = await orders.steps_of(reader, stored.id)
    return answer({"steps": [{"status": s, "at_s": at_s} for s, at_s in steps]})


async def _readable(request: web.Request) -> tuple[StoredOrder, Readable]:
    """Return the order named in the URL and the database that it was read from.

    Raises a Refusal if the order does not exist or the caller may not read it.
    """
    _, account = await asked_by(request)
    reader = reader_of(request, account.id)
    found = await orders.read_one(reader, _order_id(request))
    if found is None:
        raise shop_refusal(Reason.UNKNOWN_ORDER)
    if not may_read(account, found.order):
        raise shop_refusal(Reason.NOT_YOUR_ORDER)
    return found, reader


async def pay_order(request: web.Request) -> web.Response:
    _, account = await asked_by(request)
    brought = StepWith(**await read_body(request, PAYMENT))
    return await _step(request, account, Action.PAY, brought)


async def redirect_order(request: web.Request) -> web.Response:
    _, account = await asked_by(request)
    brought = StepWith(**await read_body(request, ADDRESS))
    return await _step(request, account, Action.REDIRECT, brought)


async def step_order(request: web.Request) -> web.Response:
    _, account = await asked_by(request)
    action = STEPS.get(request.match_info["action"])
    if action is None:
        known = ", ".join(sorted(STEPS))
        raise Refusal(404, "no_such_page", f"no such step; there are {known}")
    return await _step(request, account, action)


async def read_board(request: web.Request) -> web.Response:
    """Return a page of the orders of all buyers, filtered by status. Only staff may
    call this route.
    """
    _, account = await asked_by(request)
    reader = reader_of(request, account.id)
    if not account.roles & {Party.OWNER, Party.MOULDER, Party.COURIER}:
        raise shop_refusal(Reason.NOT_AUTHORIZED)
    limit = max(1, query_integer(request, "limit", PAGE, PAGE))
    if request.query.get("status") == FINISHED:
        before = query_integer(request, "before", MAX_ID, MAX_ID)
        page = await orders.page_of_finished(reader, before, limit)
        return answer(page_document(page, limit, "next_before"))
    try:
        status = Status(request.query.get("status", Status.PAID))
    except ValueError as error:
        known = ", ".join((*Status, FINISHED))
        raise malformed(f"'status' must be one of {known}") from error
    after = query_integer(request, "after", 0, MAX_ID)
    page = await orders.page_of_status(reader, status, after, limit)
    return answer(page_document(page, limit))


async def _step(
    request: web.Request,
    account: Account,
    action: Action,
    brought: StepWith | None = None,
) -> web.Response:
    services = services_of(request)
    stored = await services.seller.step(account, _order_id(request), action, brought)
    if isinstance(stored, Rejected):
        raise shop_refusal(stored.reason)
    services.catalogue.stock_changed()
    return answer(order_document(stored))


def _order_id(request: web.Request) -> int:
    text = request.match_info["id"]
    if not text.isascii() or not text.isdigit() or len(text) > 19:
        raise malformed("an order's id must be a whole number")
    return min(int(text), MAX_ID)
