"""The life cycle of an order: who may do what, in which status, and until when.

    placed --pay--> paid --mould--> moulding --ship--> shipped --deliver--> delivered
       |             |                  |                 |
       |             |                  |                 +--release--> delivered
       +--cancel-----+--> cancelled     |                 |
       |             +--refund----------+-----------------+--> refunded
       +--expire-----+------------------+-----------------+--> expired

An unfinished order has a deadline. Until then, the order can advance to its next
status. Later, the order can be expired, so no order is stuck forever (see
`TRANSITION_RULES`). An action is validated in a fixed sequence: actor, status, time and
amount.

The checks for placing an order also run in a fixed sequence, the same on both backends.
The idempotency key (`reference`) is checked first. A client that retries therefore
learns that its order already exists, even if prices or stock have changed since.

A purchase places and pays for one or more orders atomically. The batch size is checked
first. Then each order is checked as in `place_unpaid_order`, against the stock that the
earlier orders left. Finally, the payment must equal the sum of the orders' totals.

Ownership is transferred in two steps, an offer and its acceptance, so that the shop
never goes to an account that nobody controls. An offer stands until it is accepted,
replaced or withdrawn. The old owner keeps the balance earned so far, and the proceeds
of later deliveries go to the new owner.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from chandlery.shop_contract.rules.catalogue import Design, Sku
from chandlery.shop_contract.rules.reasons import (
    CLAIM_WINDOW_S,
    DELIVERY_WINDOW_S,
    MAX_BATCH_ORDERS,
    MAX_ENCRYPTED_ADDRESS_BYTES,
    MAX_QUANTITY,
    MOULD_WINDOW_S,
    ORDER_REFERENCE_BYTES,
    PAY_WINDOW_S,
    SHIP_WINDOW_S,
    Rejection,
    RejectionReason,
)


class OrderStatus(StrEnum):
    PLACED = "placed"  # The stock is reserved, but the order is not paid yet.
    PAID = "paid"  # The payment is in escrow.
    MOULDING = "moulding"
    SHIPPED = "shipped"  # The courier has the parcel.
    DELIVERED = "delivered"  # The payment is credited to the owner.
    CANCELLED = "cancelled"  # The buyer cancelled before production began.
    REFUNDED = "refunded"  # The owner refunded the order.
    EXPIRED = "expired"  # A deadline passed, and any payment is refunded.


FINAL_STATUSES = (
    OrderStatus.DELIVERED,
    OrderStatus.CANCELLED,
    OrderStatus.REFUNDED,
    OrderStatus.EXPIRED,
)


class OrderAction(StrEnum):
    PAY = "pay"
    CANCEL = "cancel"
    MOULD = "mould"
    SHIP = "ship"
    DELIVER = "deliver"
    RELEASE = "release"
    REFUND = "refund"
    EXPIRE = "expire"
    REDIRECT = "redirect"


class ShopRole(StrEnum):
    BUYER = "buyer"
    OWNER = "owner"
    MOULDER = "moulder"
    COURIER = "courier"


class DeadlineRule(StrEnum):
    ANY_TIME = "any_time"
    BY_DEADLINE = "by_deadline"  # now_s <= deadline_s
    AFTER_DEADLINE = "after_deadline"  # now_s > deadline_s
    AFTER_CLAIM_WINDOW = "after_claim_window"  # now_s > deadline_s + CLAIM_WINDOW_S


@dataclass(frozen=True, slots=True)
class TransitionRule:
    """The rule for one action on an order.

    `source_statuses` lists the statuses in which the action is allowed. `target_status`
    is the resulting status, or None if the status does not change.
    `deadline_rules_by_role` says who may perform the action, and when.
    """

    source_statuses: tuple[OrderStatus, ...]
    target_status: OrderStatus | None
    deadline_rules_by_role: Mapping[ShopRole, DeadlineRule]


_PRE_PRODUCTION_STATUSES = (OrderStatus.PLACED, OrderStatus.PAID)
_ESCROWED_STATUSES = (OrderStatus.PAID, OrderStatus.MOULDING, OrderStatus.SHIPPED)

TRANSITION_RULES: Mapping[OrderAction, TransitionRule] = {
    OrderAction.PAY: TransitionRule(
        (OrderStatus.PLACED,),
        OrderStatus.PAID,
        {ShopRole.BUYER: DeadlineRule.BY_DEADLINE},
    ),
    OrderAction.CANCEL: TransitionRule(
        _PRE_PRODUCTION_STATUSES,
        OrderStatus.CANCELLED,
        {ShopRole.BUYER: DeadlineRule.ANY_TIME},
    ),
    OrderAction.MOULD: TransitionRule(
        (OrderStatus.PAID,),
        OrderStatus.MOULDING,
        {ShopRole.MOULDER: DeadlineRule.BY_DEADLINE},
    ),
    OrderAction.SHIP: TransitionRule(
        (OrderStatus.MOULDING,),
        OrderStatus.SHIPPED,
        {ShopRole.COURIER: DeadlineRule.BY_DEADLINE},
    ),
    # The buyer may confirm delivery at any time, however late the parcel arrived.
    OrderAction.DELIVER: TransitionRule(
        (OrderStatus.SHIPPED,),
        OrderStatus.DELIVERED,
        {
            ShopRole.BUYER: DeadlineRule.ANY_TIME,
            ShopRole.COURIER: DeadlineRule.BY_DEADLINE,
        },
    ),
    # If the buyer neither confirms delivery nor claims a refund in time, the owner may
    # take the payment. Otherwise the payment could stay in escrow forever.
    OrderAction.RELEASE: TransitionRule(
        (OrderStatus.SHIPPED,),
        OrderStatus.DELIVERED,
        {ShopRole.OWNER: DeadlineRule.AFTER_CLAIM_WINDOW},
    ),
    OrderAction.REFUND: TransitionRule(
        _ESCROWED_STATUSES,
        OrderStatus.REFUNDED,
        {ShopRole.OWNER: DeadlineRule.ANY_TIME},
    ),
    OrderAction.EXPIRE: TransitionRule(
        (OrderStatus.PLACED, *_ESCROWED_STATUSES),
        OrderStatus.EXPIRED,
        {
            ShopRole.BUYER: DeadlineRule.AFTER_DEADLINE,
            ShopRole.OWNER: DeadlineRule.AFTER_DEADLINE,
        },
    ),
    OrderAction.REDIRECT: TransitionRule(
        (OrderStatus.PLACED, OrderStatus.PAID, OrderStatus.MOULDING),
        None,
        {ShopRole.BUYER: DeadlineRule.ANY_TIME},
    ),
}

_TIME_LIMIT_S_BY_STATUS: Mapping[OrderStatus, int] = {
    OrderStatus.PAID: MOULD_WINDOW_S,
    OrderStatus.MOULDING: SHIP_WINDOW_S,
    OrderStatus.SHIPPED: DELIVERY_WINDOW_S,
}


@dataclass(frozen=True, slots=True)
class Order:
    """An order. `buyer` is an opaque string: an address on the chain, or a customer id
    in the centralized shop.
    """

    buyer: str
    reference: bytes  # An idempotency key: 32 bytes chosen by the buyer.
    design: Design
    quantity: int
    unit_price: int
    catalogue_version: int
    placed_at_s: int
    status: OrderStatus
    # The Unix time by which the order must reach its next status, or 0 if its status is
    # final.
    deadline_s: int

    @property
    def total(self) -> int:
        return self.unit_price * self.quantity


@dataclass(frozen=True, slots=True)
class Actor:
    """The account that performs an action on an order, and the staff roles that it
    holds.
    """

    account: str
    roles: frozenset[ShopRole] = frozenset()

    def has_role(self, party: ShopRole, order: Order) -> bool:
        if party is ShopRole.BUYER:
            return self.account == order.buyer
        return party in self.roles


@dataclass(frozen=True, slots=True)
class TransitionResult:
    """The result of an action on an order: the updated order, and the changes to
    balances and stock that must be applied atomically with it.
    """

    order: Order
    refund_amount: int = 0  # The amount to move from escrow to the buyer's balance.
    owner_proceeds: int = 0  # The amount to move from escrow to the owner's balance.
    restock_quantity: int = 0  # The number of candles to return to stock.


def apply_order_action(
    order: Order | None, action: OrderAction, actor: Actor, now_s: int
) -> TransitionResult | Rejection:
    """Apply an action to an order. Pass None for an order that does not exist.

    For `OrderAction.PAY` and `OrderAction.REDIRECT`, call `pay` and `redirect_delivery`
    instead. Those functions also validate the amount paid and the new delivery address.
    """
    if order is None:
        return Rejection(RejectionReason.UNKNOWN_ORDER)
    reason = _action_rejection(order, action, actor, now_s)
    if reason is not None:
        return Rejection(reason)
    target = TRANSITION_RULES[action].target_status
    if target is None:
        return TransitionResult(order)
    window_s = _TIME_LIMIT_S_BY_STATUS.get(target)
    new_order = replace(
        order, status=target, deadline_s=now_s + window_s if window_s else 0
    )
    if target not in FINAL_STATUSES:
        return TransitionResult(new_order)
    if target is OrderStatus.DELIVERED:
        return TransitionResult(new_order, owner_proceeds=order.total)
    refund = order.total if order.status in _ESCROWED_STATUSES else 0
    restock = order.quantity if order.status in _PRE_PRODUCTION_STATUSES else 0
    return TransitionResult(new_order, refund_amount=refund, restock_quantity=restock)


def pay(
    order: Order | None, amount: int, actor: Actor, now_s: int
) -> TransitionResult | Rejection:
    """Pay for a placed order. The amount must equal the order's total."""
    result = apply_order_action(order, OrderAction.PAY, actor, now_s)
    if isinstance(result, TransitionResult) and amount != result.order.total:
        return Rejection(RejectionReason.WRONG_PAYMENT)
    return result


def redirect_delivery(
    order: Order | None, delivery: bytes, actor: Actor, now_s: int
) -> TransitionResult | Rejection:
    """Check a change of the delivery address for an order that has not shipped yet.

    The caller must store the new encrypted address `delivery`, because `Order` does not
    hold it.
    """
    result = apply_order_action(order, OrderAction.REDIRECT, actor, now_s)
    if isinstance(result, Rejection):
        return result
    reason = delivery_address_rejection(delivery)
    return Rejection(reason) if reason else result


def delivery_address_rejection(delivery: bytes) -> RejectionReason | None:
    """Return the reason for rejecting an encrypted delivery address, or None if it is
    acceptable.

    It must begin like an envelope or like a pointer to one (see keys.py), which no text
    does. Tests and load generators may send a filler of one repeated byte instead.
    """
    if not delivery:
        return RejectionReason.MISSING_DELIVERY
    if len(delivery) > MAX_ENCRYPTED_ADDRESS_BYTES:
        return RejectionReason.DELIVERY_TOO_LONG
    if not delivery.startswith((b"\x01\x04", b"\x02")) and len(set(delivery)) > 1:
        return RejectionReason.DELIVERY_NOT_ENCRYPTED
    return None


def _action_rejection(
    order: Order, action: OrderAction, actor: Actor, now_s: int
) -> RejectionReason | None:
    rule = TRANSITION_RULES[action]
    time_rules = [
        time_rule
        for role, time_rule in rule.deadline_rules_by_role.items()
        if actor.has_role(role, order)
    ]
    if not time_rules:
        only_buyer = tuple(rule.deadline_rules_by_role) == (ShopRole.BUYER,)
        return (
            RejectionReason.NOT_YOUR_ORDER
            if only_buyer
            else RejectionReason.NOT_AUTHORIZED
        )
    if order.status not in rule.source_statuses:
        return RejectionReason.WRONG_STATUS
    if any(_satisfies_deadline_rule(r, order.deadline_s, now_s) for r in time_rules):
        return None
    is_late = DeadlineRule.BY_DEADLINE in time_rules
    return RejectionReason.DEADLINE_PASSED if is_late else RejectionReason.TOO_EARLY


def _satisfies_deadline_rule(rule: DeadlineRule, deadline_s: int, now_s: int) -> bool:
    match rule:
        case DeadlineRule.ANY_TIME:
            return True
        case DeadlineRule.BY_DEADLINE:
            return now_s <= deadline_s
        case DeadlineRule.AFTER_DEADLINE:
            return now_s > deadline_s
        case DeadlineRule.AFTER_CLAIM_WINDOW:
            return now_s > deadline_s + CLAIM_WINDOW_S


@dataclass(frozen=True, slots=True)
class Ownership:
    """The shop's owner, and the account to which the owner has offered to transfer the
    shop, if any.
    """

    owner: str
    pending_owner: str | None = None


def apply_ownership_offer(
    held: Ownership, by: str, to: str | None
) -> Ownership | Rejection:
    """Offer the shop's ownership to the account `to`. Pass None as `to` to withdraw an
    earlier offer.
    """
    if by != held.owner:
        return Rejection(RejectionReason.NOT_AUTHORIZED)
    return Ownership(held.owner, to)


def apply_ownership_acceptance(held: Ownership, by: str) -> Ownership | Rejection:
    """Accept a pending ownership offer on behalf of the account `by`."""
    if by != held.pending_owner:
        return Rejection(RejectionReason.NOT_AUTHORIZED)
    return Ownership(by)


@dataclass(frozen=True, slots=True)
class OrderRequest:
    """A buyer's request for one order.

    `maximum_price` is per candle, in the smallest currency unit. `delivery` is the
    encrypted delivery address. If it is empty, the address in the buyer's profile is
    used.
    """

    design: Design
    quantity: int
    maximum_price: int
    reference: bytes
    delivery: bytes = b""


@dataclass(frozen=True, slots=True)
class OrderPlacementContext:
    """The shop state that `place_unpaid_order` needs to check one order request."""

    catalogue_version: int
    paused: bool = False
    # True if the buyer has already placed an order with the same idempotency key
    # (`reference`).
    is_already_placed: bool = False
    has_saved_address: bool = False  # True if the buyer has a saved delivery address.


@dataclass(frozen=True, slots=True)
class Quote:
    unit_price: int
    total: int


@dataclass(frozen=True, slots=True)
class PlacedOrder:
    """A newly placed order, and the number of candles to remove from stock."""

    order: Order
    stock_decrement: int


def quote(
    sku: Sku | None, quantity: int, maximum_price: int | None = None
) -> Quote | Rejection:
    """Return the price for a quantity of one design. Pass None as `sku` for an unknown
    design.

    If `maximum_price` is None, there is no price limit. That suits a storefront that
    only wants to display the price.
    """
    if sku is None:
        return Rejection(RejectionReason.UNKNOWN_OPTION)
    if sku.price == 0:
        return Rejection(RejectionReason.NOT_FOR_SALE)
    if quantity < 1:
        return Rejection(RejectionReason.ZERO_QUANTITY)
    if quantity > MAX_QUANTITY:
        return Rejection(RejectionReason.QUANTITY_TOO_LARGE)
    if maximum_price is not None and sku.price > maximum_price:
        return Rejection(RejectionReason.PRICE_ABOVE_MAXIMUM)
    if quantity > sku.stock:
        return Rejection(RejectionReason.OUT_OF_STOCK)
    return Quote(sku.price, sku.price * quantity)


def place_unpaid_order(
    request: OrderRequest,
    buyer: str,
    sku: Sku | None,
    situation: OrderPlacementContext,
    now_s: int,
) -> PlacedOrder | Rejection:
    """Place an unpaid order.

    To place and pay in one step, call `pay` next with the same `now_s`, and discard the
    order if the payment is rejected.
    """
    if not any(request.reference) or len(request.reference) != ORDER_REFERENCE_BYTES:
        return Rejection(RejectionReason.MISSING_REFERENCE)
    if situation.is_already_placed:
        return Rejection(RejectionReason.ALREADY_PLACED)
    if situation.paused:
        return Rejection(RejectionReason.PAUSED)
    price_quote = quote(sku, request.quantity, request.maximum_price)
    if isinstance(price_quote, Rejection):
        return price_quote
    uses_saved_address = situation.has_saved_address and not request.delivery
    if not uses_saved_address and (
        reason := delivery_address_rejection(request.delivery)
    ):
        return Rejection(reason)
    order = Order(
        buyer=buyer,
        reference=request.reference,
        design=request.design,
        quantity=request.quantity,
        unit_price=price_quote.unit_price,
        catalogue_version=situation.catalogue_version,
        placed_at_s=now_s,
        status=OrderStatus.PLACED,
        deadline_s=now_s + PAY_WINDOW_S,
    )
    return PlacedOrder(order, stock_decrement=request.quantity)


@dataclass(frozen=True, slots=True)
class PurchaseContext:
    """The shop state that `purchase` needs to check a batch of order requests.

    The field `skus_by_design` maps each requested design to its price and stock, or to
    None for an unknown design. The field `used_order_references` holds the batch's
    duplicate idempotency keys: this buyer has already used them in earlier orders.
    """

    catalogue_version: int
    paused: bool
    has_saved_address: bool
    skus_by_design: Mapping[Design, Sku | None]
    used_order_references: frozenset[bytes] = frozenset()


def purchase(
    requests: Sequence[OrderRequest],
    buyer: str,
    premises: PurchaseContext,
    payment: int,
    now_s: int,
) -> list[PlacedOrder] | Rejection:
    """Place and pay for orders atomically, and return them in request order."""
    if not requests:
        return Rejection(RejectionReason.EMPTY_BATCH)
    if len(requests) > MAX_BATCH_ORDERS:
        return Rejection(RejectionReason.BATCH_TOO_LARGE)
    placements = _place_unpaid_orders(requests, buyer, premises, now_s)
    if isinstance(placements, Rejection):
        return placements
    if payment != sum(placement.order.total for placement in placements):
        return Rejection(RejectionReason.WRONG_PAYMENT)
    actor = Actor(buyer)
    paid_orders = []
    for outcome in placements:
        result = pay(outcome.order, outcome.order.total, actor, now_s)
        if isinstance(result, Rejection):
            return result
        paid_orders.append(PlacedOrder(result.order, outcome.stock_decrement))
    return paid_orders


def _place_unpaid_orders(
    requests: Sequence[OrderRequest], buyer: str, context: PurchaseContext, now_s: int
) -> list[PlacedOrder] | Rejection:
    # The stock of each design that remains after the earlier orders in this batch.
    updated_skus: dict[Design, Sku] = {}
    seen_references: set[bytes] = set()
    placements = []
    for request in requests:
        order_context = OrderPlacementContext(
            catalogue_version=context.catalogue_version,
            paused=context.paused,
            is_already_placed=request.reference in context.used_order_references
            or request.reference in seen_references,
            has_saved_address=context.has_saved_address,
        )
        sku = updated_skus.get(request.design) or context.skus_by_design[request.design]
        outcome = place_unpaid_order(request, buyer, sku, order_context, now_s)
        if isinstance(outcome, Rejection):
            return outcome
        placements.append(outcome)
        if len(placements) < len(requests):
            assert sku is not None, "place rejects what is not in the catalogue"
            updated_skus[request.design] = replace(
                sku, stock=sku.stock - outcome.stock_decrement
            )
            seen_references.add(request.reference)
    return placements
