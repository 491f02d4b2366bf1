"""The shop's business rules: catalogue, prices and the states of an order.

The rules are pure functions over small frozen records. They use no clock (`now_s` is an
argument), no storage and no network. A rule never raises an exception for a bad
request: it returns either the accepted result, or `Rejection` with a `RejectionReason`.

Both backends follow these rules. The PostgreSQL backend calls these functions directly.
The smart contract has its own implementation, which is checked against them by shared
test vectors and a stateful property test.
"""

from chandlery.shop_contract.rules.catalogue import (
    Catalogue,
    Design,
    Sku,
    default_catalogue,
)
from chandlery.shop_contract.rules.orders import (
    Actor,
    Order,
    OrderAction,
    OrderPlacementContext,
    OrderRequest,
    OrderStatus,
    PlacedOrder,
    PurchaseContext,
    Quote,
    ShopRole,
    TransitionResult,
    apply_order_action,
    pay,
    place_unpaid_order,
    purchase,
    quote,
    redirect_delivery,
)
from chandlery.shop_contract.rules.reasons import Rejection, RejectionReason

__all__ = [
    "Actor",
    "Catalogue",
    "Design",
    "Order",
    "OrderAction",
    "OrderPlacementContext",
    "OrderRequest",
    "OrderStatus",
    "PlacedOrder",
    "PurchaseContext",
    "Quote",
    "Rejection",
    "RejectionReason",
    "ShopRole",
    "Sku",
    "TransitionResult",
    "apply_order_action",
    "default_catalogue",
    "pay",
    "place_unpaid_order",
    "purchase",
    "quote",
    "redirect_delivery",
]
