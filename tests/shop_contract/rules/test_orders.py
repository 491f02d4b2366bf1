"""Tests of the rules: the order state machine, batches, ownership and conservation of
money.
"""

from copy import deepcopy
from dataclasses import replace
from itertools import product

import pytest

from chandlery.shop_contract.rules import (
    Action,
    Actor,
    Design,
    Moved,
    Order,
    OrderRequest,
    Party,
    Placed,
    Premises,
    Reason,
    Rejected,
    Sku,
    Status,
    pay,
    purchase,
    redirect,
    transition,
)
from chandlery.shop_contract.rules.catalogue import default_catalogue
from chandlery.shop_contract.rules.model import ModelShop
from chandlery.shop_contract.rules.orders import FINAL, RULES, Ownership, accept, offer
from chandlery.shop_contract.rules.reasons import (
    CLAIM_WINDOW_S,
    MAX_BATCH,
    MOULD_WINDOW_S,
)

DEADLINE_S = 5_000_000
BUYER = Actor("alice")
OWNER = Actor("olga", frozenset({Party.OWNER}))
MOULDER = Actor("max", frozenset({Party.MOULDER}))
COURIER = Actor("cora", frozenset({Party.COURIER}))
STRANGER = Actor("bob")
ACTORS = (BUYER, OWNER, MOULDER, COURIER, STRANGER)
OPEN = tuple(status for status in Status if status not in FINAL)
MOMENTS = (
    0,
    DEADLINE_S,
    DEADLINE_S + 1,
    DEADLINE_S + CLAIM_WINDOW_S,
    DEADLINE_S + CLAIM_WINDOW_S + 1,
)


def order(status: Status) -> Order:
    return Order(
        buyer="alice",
        reference=b"\x01" * 32,
        design=Design(0, 0, 0),
        quantity=3,
        unit_price=100,
        catalogue_version=7,
        placed_at_s=0,
        status=status,
        deadline_s=0 if status in FINAL else DEADLINE_S,
    )


def accepted(status: Status, now_s: int, actor: Actor) -> set[Action]:
    found = set()
    for action in Action:
        if isinstance(transition(order(status), action, actor, now_s), Moved):
            found.add(action)
    return found


@pytest.mark.parametrize(("status", "actor"), list(product(FINAL, ACTORS)))
def test_what_is_final_never_moves(status: Status, actor: Actor) -> None:
    for now_s in MOMENTS:
        assert accepted(status, now_s, actor) == set()


@pytest.mark.parametrize(("status", "now_s"), list(product(OPEN, MOMENTS)))
def test_a_stranger_can_do_nothing(status: Status, now_s: int) -> None:
    assert accepted(status, now_s, STRANGER) == set()


@pytest.mark.parametrize("status", OPEN)
def test_nothing_strands(status: Status) -> None:
    """After all deadlines, either the buyer or the owner can end the order alone."""
    late = DEADLINE_S + CLAIM_WINDOW_S + 1
    for actor in (BUYER, OWNER):
        ends = {RULES[action].target for action in accepted(status, late, actor)}
        assert ends & set(FINAL)


@pytest.mark.parametrize("status", OPEN)
def test_the_shop_moves_forward_only_up_to_the_deadline(status: Status) -> None:
    for actor in (MOULDER, COURIER):
        assert accepted(status, DEADLINE_S + 1, actor) == set()
    for now_s in (0, DEADLINE_S):
        assert Action.EXPIRE not in accepted(status, now_s, BUYER)
    assert Action.EXPIRE in accepted(status, DEADLINE_S + 1, BUYER)


@pytest.mark.parametrize("action", Action)
def test_money_and_candles_go_where_the_order_ends(action: Action) -> None:
    for status, actor, now_s in product(OPEN, ACTORS, MOMENTS):
        moved = transition(order(status), action, actor, now_s)
        if isinstance(moved, Rejected):
            continue
        end = moved.order.status
        escrowed = 0 if status is Status.PLACED else 300
        assert moved.proceeds == (300 if end is Status.DELIVERED else 0)
        given_back = end in (Status.CANCELLED, Status.REFUNDED, Status.EXPIRED)
        assert moved.refund == (escrowed if given_back else 0)
        unmoulded = status in (Status.PLACED, Status.PAID)
        assert moved.restock == (3 if given_back and unmoulded else 0)
        assert (moved.order.deadline_s == 0) == (end in FINAL)


def test_reasons_come_in_one_sequence() -> None:
    """The checks run in this sequence: order, caller, status, time."""
    late = DEADLINE_S + 1

    def reason(status: Status | None, action: Action, actor: Actor) -> Reason:
        subject = None if status is None else order(status)
        answer = transition(subject, action, actor, late)
        assert isinstance(answer, Rejected)
        return answer.reason

    assert reason(None, Action.MOULD, STRANGER) is Reason.UNKNOWN_ORDER
    assert reason(Status.SHIPPED, Action.MOULD, STRANGER) is Reason.NOT_AUTHORIZED
    assert reason(Status.SHIPPED, Action.CANCEL, OWNER) is Reason.NOT_YOUR_ORDER
    assert reason(Status.SHIPPED, Action.MOULD, MOULDER) is Reason.WRONG_STATUS
    assert reason(Status.PAID, Action.MOULD, MOULDER) is Reason.DEADLINE_PASSED
    assert reason(Status.SHIPPED, Action.RELEASE, OWNER) is Reason.TOO_EARLY


@pytest.mark.parametrize("amount", [0, 299, 301, -300, 2**256])
def test_a_payment_that_is_not_the_total_is_rejected(amount: int) -> None:
    answer = pay(order(Status.PLACED), amount, BUYER, 0)
    assert answer == Rejected(Reason.WRONG_PAYMENT)
    assert isinstance(pay(order(Status.PLACED), 300, BUYER, 0), Moved)


def test_a_redirect_keeps_status_and_deadline() -> None:
    moved = redirect(order(Status.MOULDING), b"sealed", BUYER, 0)
    assert moved == Moved(order(Status.MOULDING))


def test_an_account_that_is_buyer_and_courier_has_the_rights_of_both() -> None:
    both = Actor("alice", frozenset({Party.COURIER}))
    late = DEADLINE_S + 1
    assert isinstance(
        transition(order(Status.SHIPPED), Action.DELIVER, both, late), Moved
    )


# A batch is decided as a whole, with one stock check, one payment and one result.

CHEAP, DEAR = Design(0, 0, 0), Design(0, 1, 1)
SEEN = Premises(7, False, False, {CHEAP: Sku(CHEAP, 10, 5), DEAR: Sku(DEAR, 25, 9)})


def want(number: int, quantity: int = 1, design: Design = CHEAP) -> OrderRequest:
    return OrderRequest(design, quantity, 25, number.to_bytes(32, "big"), b"sealed")


def test_every_order_is_paid_and_dated() -> None:
    bought = purchase([want(1, 2), want(2, 1, DEAR)], "alice", SEEN, 45, 100)
    assert isinstance(bought, list)
    assert [placed.take_stock for placed in bought] == [2, 1]
    for placed in bought:
        assert isinstance(placed, Placed)
        assert placed.order.status is Status.PAID
        assert placed.order.deadline_s == 100 + MOULD_WINDOW_S
        assert placed.order.catalogue_version == 7


@pytest.mark.parametrize(
    ("requests", "payment", "reason"),
    [
        ([], 0, Reason.EMPTY_BATCH),
        ([want(n) for n in range(1, MAX_BATCH + 2)], 0, Reason.BATCH_TOO_LARGE),
        ([want(1, 3), want(2, 3)], 60, Reason.OUT_OF_STOCK),
        ([want(1), want(1)], 20, Reason.ALREADY_PLACED),
        ([want(1), want(2)], 19, Reason.WRONG_PAYMENT),
        ([want(1), want(2)], 21, Reason.WRONG_PAYMENT),
        # The first invalid order determines the reason, before the payment is checked.
        ([want(1, 0), want(1)], 0, Reason.ZERO_QUANTITY),
    ],
)
def test_what_is_wrong_with_a_batch(
    requests: list[OrderRequest], payment: int, reason: Reason
) -> None:
    assert purchase(requests, "alice", SEEN, payment, 100) == Rejected(reason)


def test_a_batch_of_sixteen_is_taken() -> None:
    shelf = {CHEAP: Sku(CHEAP, 10, MAX_BATCH)}
    requests = [want(number) for number in range(1, MAX_BATCH + 1)]
    seen = replace(SEEN, shelf=shelf)
    bought = purchase(requests, "alice", seen, 10 * MAX_BATCH, 100)
    assert isinstance(bought, list)
    assert len(bought) == MAX_BATCH


def test_a_reference_that_the_buyer_used_before_is_refused() -> None:
    seen = replace(SEEN, taken=frozenset((want(2).reference,)))
    answer = purchase([want(1), want(2)], "alice", seen, 20, 100)
    assert answer == Rejected(Reason.ALREADY_PLACED)
    assert isinstance(purchase([want(1), want(3)], "alice", seen, 20, 100), list)


def test_the_shelf_of_the_caller_is_left_alone() -> None:
    before = dict(SEEN.shelf)
    purchase([want(1, 2)], "alice", SEEN, 20, 100)
    assert SEEN.shelf == before


# Ownership is offered, and only the named account can accept it.

REFUSED = Rejected(Reason.NOT_AUTHORIZED)


def test_two_steps_and_the_offer_is_used_up() -> None:
    offered = offer(Ownership("olga"), "olga", "bob")
    assert offered == Ownership("olga", "bob")
    taken = accept(offered, "bob")
    assert taken == Ownership("bob")
    assert accept(taken, "bob") == REFUSED


def test_only_the_owner_offers_and_only_the_heir_accepts() -> None:
    held = Ownership("olga", "bob")
    assert offer(held, "bob", "bob") == REFUSED
    assert accept(held, "olga") == accept(held, "carol") == REFUSED
    assert accept(Ownership("olga"), "olga") == REFUSED


def test_an_offer_is_made_to_one_and_can_be_withdrawn() -> None:
    held = Ownership("olga", "bob")
    assert offer(held, "olga", "carol") == Ownership("olga", "carol")
    assert offer(held, "olga", None) == Ownership("olga")


# The model shop's operations are atomic and conserve money.

PRICE = 4_000_000_000_000_000


def request(name: int, quantity: int = 1) -> OrderRequest:
    reference = name.to_bytes(32, "big")
    return OrderRequest(Design(0, 0, 0), quantity, PRICE, reference, b"sealed")


@pytest.fixture
def shop() -> ModelShop:
    return ModelShop(owner="olga", now_s=0, catalogue=default_catalogue())


def test_a_rejected_batch_changes_nothing(shop: ModelShop) -> None:
    shop.place("alice", request(1), PRICE)
    before = deepcopy(shop)
    for requests, payment, reason in (
        ([request(2), request(1)], 2 * PRICE, Reason.ALREADY_PLACED),
        ([request(2), request(3)], 2 * PRICE - 1, Reason.WRONG_PAYMENT),
        ([request(2), request(3, quantity=0)], PRICE, Reason.ZERO_QUANTITY),
    ):
        answer = shop.place_batch("alice", requests, payment)
        assert answer == Rejected(reason)
        assert shop == before


def test_a_reference_of_the_wrong_length_is_none(shop: ModelShop) -> None:
    short = OrderRequest(Design(0, 0, 0), 1, PRICE, b"short", b"sealed")
    assert shop.place("alice", short, PRICE) == Rejected(Reason.MISSING_REFERENCE)


def test_money_goes_from_escrow_to_credit_to_the_pocket(shop: ModelShop) -> None:
    shop.place("alice", request(1, quantity=2), 2 * PRICE)
    assert (shop.escrowed, shop.owed) == (2 * PRICE, {})
    shop.act("alice", Action.CANCEL, 1)
    assert (shop.escrowed, shop.owed) == (0, {"alice": 2 * PRICE})
    assert shop.withdraw("alice") == 2 * PRICE
    assert shop.withdraw("alice") == Rejected(Reason.NOTHING_OWED)


def test_orders_are_numbered_from_one(shop: ModelShop) -> None:
    assert shop.order(1) is None
    assert shop.place("alice", request(1), PRICE) == 1
    assert shop.place_batch("bob", [request(1), request(2)], 2 * PRICE) == 2
    assert shop.order(0) is None
    assert shop.order(3) is not None
