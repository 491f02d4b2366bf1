"""The shop's business rules: catalogue, prices and the states of an order.

The rules are pure functions over small frozen records. They use no clock (`now_s` is an
argument), no storage and no network. Both backends follow them. The centralized shop
calls them around its SQL, and the contract is checked against them by the shared
vectors and a stateful property test. A rule never raises for a bad request: it returns
either the accepted result or `Rejected` with a `Reason`.
"""

from chandlery.shop_contract.rules.catalogue import (
    Catalogue,
    Design,
    Sku,
    default_catalogue,
)
from chandlery.shop_contract.rules.orders import (
    Action,
    Actor,
    Moved,
    Order,
    OrderRequest,
    Party,
    Placed,
    Premises,
    Quote,
    Situation,
    Status,
    pay,
    place,
    purchase,
    quote,
    redirect,
    transition,
)
from chandlery.shop_contract.rules.reasons import Reason, Rejected

__all__ = [
    "Action",
    "Actor",
    "Catalogue",
    "Design",
    "Moved",
    "Order",
    "OrderRequest",
    "Party",
    "Placed",
    "Premises",
    "Quote",
    "Reason",
    "Rejected",
    "Situation",
    "Sku",
    "Status",
    "default_catalogue",
    "pay",
    "place",
    "purchase",
    "quote",
    "redirect",
    "transition",
]
