"""The reasons for which the shop rejects a request, and the shop's limits.

The contract reverts with exactly these strings, the web API returns them, and the test
vectors expect them. A published string never changes its meaning. The contract declares
the same limits.

Amounts are integers in the smallest currency unit (wei on the chain). A total is at
most `MAX_PRICE * MAX_QUANTITY`, which is below 2**128. JSON therefore carries amounts
as decimal strings, and a SQL column needs 39 digits.
"""

from dataclasses import dataclass
from enum import StrEnum


class RejectionReason(StrEnum):
    """A rejection reason. Its value is used as the revert string and in JSON."""

    # Reasons for rejecting a new order.
    # The buyer already has an order with this idempotency key.
    ALREADY_PLACED = "already_placed"
    # The order's idempotency key (`reference`) is all zeros or has the wrong length.
    MISSING_REFERENCE = "missing_reference"
    PAUSED = "paused"  # The shop is not accepting new orders.
    UNKNOWN_OPTION = "unknown_option"  # The shape, size or scent does not exist.
    NOT_FOR_SALE = "not_for_sale"  # The design exists but has no price.
    ZERO_QUANTITY = "zero_quantity"
    QUANTITY_TOO_LARGE = "quantity_too_large"
    PRICE_ABOVE_MAXIMUM = "price_above_maximum"  # The price exceeds the buyer's limit.
    OUT_OF_STOCK = "out_of_stock"
    # Neither the order nor the buyer's profile has a delivery address.
    MISSING_DELIVERY = "missing_delivery"
    DELIVERY_TOO_LONG = "delivery_too_long"
    DELIVERY_NOT_ENCRYPTED = "delivery_not_encrypted"
    # The payment is not equal to the order's total price.
    WRONG_PAYMENT = "wrong_payment"
    EMPTY_BATCH = "empty_batch"
    BATCH_TOO_LARGE = "batch_too_large"
    # Reasons for rejecting an action on an existing order.
    UNKNOWN_ORDER = "unknown_order"
    # The action is allowed only for the order's buyer.
    NOT_YOUR_ORDER = "not_your_order"
    NOT_AUTHORIZED = "not_authorized"  # The caller lacks the required role.
    WRONG_STATUS = "wrong_status"
    DEADLINE_PASSED = "deadline_passed"
    # The action is allowed only after a deadline that has not passed yet.
    TOO_EARLY = "too_early"
    # Reasons for rejecting a withdrawal of funds, or an invalid account address.
    NOTHING_OWED = "nothing_owed"
    PAYMENT_FAILED = "payment_failed"  # The recipient rejected the transfer.
    INVALID_ACCOUNT = "invalid_account"
    # Reasons for rejecting a change to the catalogue.
    PRICE_TOO_LARGE = "price_too_large"
    STOCK_TOO_LARGE = "stock_too_large"
    TOO_MANY_OPTIONS = "too_many_options"
    INVALID_NAME = "invalid_name"


@dataclass(frozen=True, slots=True)
class Rejection:
    """A rejected request and the reason. A rejection changes no state."""

    reason: RejectionReason


MAX_DESIGN_OPTIONS_PER_KIND = 16  # Maximum number of shapes, of sizes, and of scents.
MAX_NAME_BYTES = 32
MAX_PRICE = 2**96 - 1
MAX_QUANTITY = 1_000  # Maximum number of candles in one order.
MAX_STOCK = 2**32 - 1  # Maximum stock of one design.
MAX_ENCRYPTED_ADDRESS_BYTES = 512  # Maximum size of an encrypted delivery address.
MAX_BATCH_ORDERS = 16  # Maximum number of orders in one purchase.
MAX_CHANGES_PER_CALL = 64  # Maximum number of price or stock changes in one request.
ORDER_REFERENCE_BYTES = 32

DAY_S = 24 * 60 * 60
# Seconds within which a placed order must be paid. The smart contract does not use this
# limit, because it accepts an order only together with its payment.
PAY_WINDOW_S = 30 * 60
# Seconds after payment within which production (moulding) of the candles must start.
MOULD_WINDOW_S = 7 * DAY_S
# Seconds after the start of production within which the order must ship.
SHIP_WINDOW_S = 14 * DAY_S
# Seconds after shipping within which the order must be delivered.
DELIVERY_WINDOW_S = 30 * DAY_S
# Seconds after a missed delivery deadline during which the buyer can claim a refund.
# Once they have passed, the shop's owner may take the payment.
CLAIM_WINDOW_S = 30 * DAY_S
