"""Tests of the rules: the order state machine, batches, ownership and conservation of
money.
"""

from copy import deepcopy
from itertools import product

import pytest

from chandlery.shop_contract.rules import (
    Actor,
    Design,
    Order,
    OrderAction,
    OrderRequest,
    OrderStatus,
    PlacedOrder,
    PurchaseContext,
    Rejection,
    RejectionReason,
    ShopRole,
    Sku,
    TransitionResult,
    apply_order_action,
    purchase,
)
from chandlery.shop_contract.rules.catalogue import default_catalogue
from chandlery.shop_contract.rules.model import ModelShop
from chandlery.shop_contract.rules.orders import (
    FINAL_STATUSES,
    TRANSITION_RULES,
    Ownership,
    apply_ownership_offer,
)
from chandlery.shop_contract.rules.reasons import (
    CLAIM_WINDOW_S,
    MOULD_WINDOW_S,
)

DEADLINE_S = 5_000_000
BUYER = Actor("alice")
OWNER = Actor("olga", frozenset({ShopRole.OWNER}))
MOULDER = Actor("max", frozenset({ShopRole.MOULDER}))
COURIER = Actor("cora", frozenset({ShopRole.COURIER}))
STRANGER = Actor("bob")
ACTORS = (BUYER, OWNER, MOULDER, COURIER, STRANGER)
OPEN = tuple(status for status in OrderStatus if status not in FINAL_STATUSES)
MOMENTS = (
    0,
    DEADLINE_S,
    DEADLINE_S + 1,
    DEADLINE_S + CLAIM_WINDOW_S,
    DEADLINE_S + CLAIM_WINDOW_S + 1,
)


def order(status: OrderStatus) -> Order:
    return Order(
        buyer="alice",
        reference=b"\x01" * 32,
        design=Design(0, 0, 0),
        quantity=3,
        unit_price=100,
        catalogue_version=7,
        placed_at_s=0,
        status=status,
        deadline_s=0 if status in FINAL_STATUSES else DEADLINE_S,
    )


def accepted(status: OrderStatus, now_s: int, actor: Actor) -> set[OrderAction]:
    found = set()
    for action in OrderAction:
        if isinstance(
            apply_order_action(order(status), action, actor, now_s), TransitionResult
        ):
            found.add(action)
    return found


@pytest.mark.parametrize(("status", "actor"), list(product(FINAL_STATUSES, ACTORS)))
def test_order_in_a_final_status_accepts_no_action(
    status: OrderStatus, actor: Actor
) -> None:
    for now_s in MOMENTS:
        assert accepted(status, now_s, actor) == set()


@pytest.mark.parametrize(("status", "now_s"), list(product(OPEN, MOMENTS)))
def test_unrelated_account_cannot_act_on_an_order(
    status: OrderStatus, now_s: int
) -> None:
    assert accepted(status, now_s, STRANGER) == set()


@pytest.mark.parametrize("status", OPEN)
def test_buyer_and_owner_can_each_close_an_order_after_all_its_deadlines(
    status: OrderStatus,
) -> None:
    """After all deadlines, either the buyer or the owner can end the order alone."""
    late = DEADLINE_S + CLAIM_WINDOW_S + 1
    for actor in (BUYER, OWNER):
        ends = {
            TRANSITION_RULES[action].target_status
            for action in accepted(status, late, actor)
        }
        assert ends & set(FINAL_STATUSES)


@pytest.mark.parametrize("status", OPEN)
def test_after_order_deadline_staff_cannot_act_and_buyer_can_expire_the_order(
    status: OrderStatus,
) -> None:
    for actor in (MOULDER, COURIER):
        assert accepted(status, DEADLINE_S + 1, actor) == set()
    for now_s in (0, DEADLINE_S):
        assert OrderAction.EXPIRE not in accepted(status, now_s, BUYER)
    assert OrderAction.EXPIRE in accepted(status, DEADLINE_S + 1, BUYER)


@pytest.mark.parametrize("action", OrderAction)
def test_delivery_pays_the_owner_and_cancellation_or_expiry_refunds_the_buyer(
    action: OrderAction,
) -> None:
    for status, actor, now_s in product(OPEN, ACTORS, MOMENTS):
        moved = apply_order_action(order(status), action, actor, now_s)
        if isinstance(moved, Rejection):
            continue
        end = moved.order.status
        escrowed = 0 if status is OrderStatus.PLACED else 300
        assert moved.owner_proceeds == (300 if end is OrderStatus.DELIVERED else 0)
        given_back = end in (
            OrderStatus.CANCELLED,
            OrderStatus.REFUNDED,
            OrderStatus.EXPIRED,
        )
        assert moved.refund_amount == (escrowed if given_back else 0)
        unmoulded = status in (OrderStatus.PLACED, OrderStatus.PAID)
        assert moved.restock_quantity == (3 if given_back and unmoulded else 0)
        assert (moved.order.deadline_s == 0) == (end in FINAL_STATUSES)


def test_order_action_checks_existence_then_caller_then_status_then_deadline() -> None:
    """The checks run in this sequence: order, caller, status, time."""
    late = DEADLINE_S + 1

    def reason(
        status: OrderStatus | None, action: OrderAction, actor: Actor
    ) -> RejectionReason:
        subject = None if status is None else order(status)
        answer = apply_order_action(subject, action, actor, late)
        assert isinstance(answer, Rejection)
        return answer.reason

    assert reason(None, OrderAction.MOULD, STRANGER) is RejectionReason.UNKNOWN_ORDER
    assert (
        reason(OrderStatus.SHIPPED, OrderAction.MOULD, STRANGER)
        is RejectionReason.NOT_AUTHORIZED
    )
    assert (
        reason(OrderStatus.SHIPPED, OrderAction.CANCEL, OWNER)
        is RejectionReason.NOT_YOUR_ORDER
    )
    assert (
        reason(OrderStatus.SHIPPED, OrderAction.MOULD, MOULDER)
        is RejectionReason.WRONG_STATUS
    )
    assert (
        reason(OrderStatus.PAID, OrderAction.MOULD, MOULDER)
        is RejectionReason.DEADLINE_PASSED
    )
    assert (
        reason(OrderStatus.SHIPPED, OrderAction.RELEASE, OWNER)
        is RejectionReason.TOO_EARLY
    )


def test_an_account_that_is_buyer_and_courier_has_the_rights_of_both() -> None:
    both = Actor("alice", frozenset({ShopRole.COURIER}))
    late = DEADLINE_S + 1
    assert isinstance(
        apply_order_action(order(OrderStatus.SHIPPED), OrderAction.DELIVER, both, late),
        TransitionResult,
    )


# A batch is decided as a whole, with one stock check, one payment and one result.

CHEAP, DEAR = Design(0, 0, 0), Design(0, 1, 1)
SEEN = PurchaseContext(
    7, False, False, {CHEAP: Sku(CHEAP, 10, 5), DEAR: Sku(DEAR, 25, 9)}
)


def want(number: int, quantity: int = 1, design: Design = CHEAP) -> OrderRequest:
    return OrderRequest(design, quantity, 25, number.to_bytes(32, "big"), b"\1\4sealed")


def test_batch_purchase_marks_every_order_paid_with_a_deadline() -> None:
    bought = purchase([want(1, 2), want(2, 1, DEAR)], "alice", SEEN, 45, 100)
    assert isinstance(bought, list)
    assert [placed.stock_decrement for placed in bought] == [2, 1]
    for placed in bought:
        assert isinstance(placed, PlacedOrder)
        assert placed.order.status is OrderStatus.PAID
        assert placed.order.deadline_s == 100 + MOULD_WINDOW_S
        assert placed.order.catalogue_version == 7


def test_purchase_does_not_mutate_the_stock_passed_in() -> None:
    before = dict(SEEN.skus_by_design)
    purchase([want(1, 2)], "alice", SEEN, 20, 100)
    assert SEEN.skus_by_design == before


# Ownership is offered, and only the named account can accept it.


def test_ownership_offer_can_be_replaced_or_withdrawn() -> None:
    held = Ownership("olga", "bob")
    assert apply_ownership_offer(held, "olga", "carol") == Ownership("olga", "carol")
    assert apply_ownership_offer(held, "olga", None) == Ownership("olga")


# The model shop's operations are atomic and conserve money.

PRICE = 4_000_000_000_000_000


def request(name: int, quantity: int = 1) -> OrderRequest:
    reference = name.to_bytes(32, "big")
    return OrderRequest(Design(0, 0, 0), quantity, PRICE, reference, b"\1\4sealed")


@pytest.fixture
def shop() -> ModelShop:
    return ModelShop(owner="olga", now_s=0, catalogue=default_catalogue())


def test_rejected_batch_of_orders_leaves_the_shop_state_unchanged(
    shop: ModelShop,
) -> None:
    shop.place("alice", request(1), PRICE)
    before = deepcopy(shop)
    for requests, payment, reason in (
        ([request(2), request(1)], 2 * PRICE, RejectionReason.ALREADY_PLACED),
        ([request(2), request(3)], 2 * PRICE - 1, RejectionReason.WRONG_PAYMENT),
        ([request(2), request(3, quantity=0)], PRICE, RejectionReason.ZERO_QUANTITY),
    ):
        answer = shop.place_batch("alice", requests, payment)
        assert answer == Rejection(reason)
        assert shop == before


def test_order_with_a_too_short_idempotency_key_is_rejected(shop: ModelShop) -> None:
    short = OrderRequest(Design(0, 0, 0), 1, PRICE, b"short", b"\1\4sealed")
    assert shop.place("alice", short, PRICE) == Rejection(
        RejectionReason.MISSING_REFERENCE
    )


def test_orders_are_numbered_from_one(shop: ModelShop) -> None:
    assert shop.order_by_id(1) is None
    assert shop.place("alice", request(1), PRICE) == 1
    assert shop.place_batch("bob", [request(1), request(2)], 2 * PRICE) == 2
    assert shop.order_by_id(0) is None
    assert shop.order_by_id(3) is not None
