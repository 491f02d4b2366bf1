"""Tests of deciding purchases on a snapshot, and of sharing concurrent reads."""

import asyncio
import math
import time
from dataclasses import replace

import pytest

from chandlery.central_baseline.db.accounts import Account
from chandlery.central_baseline.db.orders import Purchase, PurchaseValidationData
from chandlery.central_baseline.shop.catalogue_view import ReadCoalescer
from chandlery.central_baseline.shop.order_service import (
    can_read_order,
    validate_purchase,
)
from chandlery.shop_contract.rules import (
    Design,
    OrderPlacementContext,
    OrderRequest,
    OrderStatus,
    PlacedOrder,
    Rejection,
    RejectionReason,
    ShopRole,
    Sku,
    place_unpaid_order,
)
from chandlery.shop_contract.rules.reasons import MOULD_WINDOW_S, PAY_WINDOW_S

DESIGN = Design(0, 0, 0)
ALICE = Account(7, "alice", frozenset())
REQUEST = OrderRequest(DESIGN, 2, 100, b"\x01" * 32)
SEEN = PurchaseValidationData(3, False, False, True, Sku(DESIGN, 100, 5))


def test_prepaid_order_is_created_as_paid_with_a_manufacturing_deadline() -> None:
    decided = validate_purchase(ALICE, REQUEST, 200, SEEN)
    assert isinstance(decided, Purchase)
    order = decided.validated_order.order
    assert (order.status, order.deadline_s) == (OrderStatus.PAID, MOULD_WINDOW_S)
    assert order.unit_price == 100
    assert decided.delivery_address is None


def test_unpaid_purchase_gets_the_payment_deadline() -> None:
    decided = validate_purchase(ALICE, REQUEST, None, SEEN)
    assert isinstance(decided, Purchase)
    order = decided.validated_order.order
    assert (order.status, order.deadline_s) == (OrderStatus.PLACED, PAY_WINDOW_S)


@pytest.mark.parametrize(
    ("seen", "payment", "reason"),
    [
        (
            replace(SEEN, is_order_already_placed=True),
            200,
            RejectionReason.ALREADY_PLACED,
        ),
        (replace(SEEN, is_shop_paused=True), 200, RejectionReason.PAUSED),
        (replace(SEEN, sku=None), 200, RejectionReason.UNKNOWN_OPTION),
        (
            replace(SEEN, has_saved_delivery_address=False),
            200,
            RejectionReason.MISSING_DELIVERY,
        ),
        (replace(SEEN, sku=Sku(DESIGN, 100, 1)), 200, RejectionReason.OUT_OF_STOCK),
        (SEEN, 199, RejectionReason.WRONG_PAYMENT),
    ],
)
def test_purchase_that_breaks_a_business_rule_is_rejected(
    seen: PurchaseValidationData, payment: int, reason: RejectionReason
) -> None:
    assert validate_purchase(ALICE, REQUEST, payment, seen) == Rejection(reason)


def test_only_buyer_and_staff_can_read_an_order() -> None:
    placed = place_unpaid_order(
        REQUEST, "7", SEEN.sku, OrderPlacementContext(3, has_saved_address=True), 0
    )
    assert isinstance(placed, PlacedOrder)
    assert can_read_order(ALICE, placed.order)
    assert not can_read_order(Account(8, "eve", frozenset()), placed.order)
    assert can_read_order(
        Account(9, "carl", frozenset({ShopRole.COURIER})), placed.order
    )


# Concurrent readers share one read, unless they need a newer value.

ANY = -math.inf


class Source:
    """A data source that numbers its reads and finishes them on demand."""

    def __init__(self) -> None:
        self.began = 0
        self.may_end = asyncio.Event()

    async def read(self) -> int:
        self.began += 1
        number = self.began
        await self.may_end.wait()
        if number == 13:
            raise ConnectionError("unlucky")
        return number


@pytest.fixture
async def source() -> Source:
    return Source()


async def test_concurrent_cache_misses_are_coalesced_into_one_load(
    source: Source,
) -> None:
    moment = ReadCoalescer[int](60)
    readers = [asyncio.create_task(moment.get(source.read, ANY)) for _ in range(100)]
    await asyncio.sleep(0)
    source.may_end.set()
    assert await asyncio.gather(*readers) == [1] * 100
    assert await moment.get(source.read, ANY) == 1


async def test_cached_value_is_reloaded_after_its_ttl(source: Source) -> None:
    source.may_end.set()
    moment = ReadCoalescer[int](0)
    assert [await moment.get(source.read, ANY) for _ in range(3)] == [1, 2, 3]


async def test_cache_load_started_before_a_write_is_not_reused_after_the_write(
    source: Source,
) -> None:
    moment = ReadCoalescer[int](60)
    early = asyncio.create_task(moment.get(source.read, ANY))
    await asyncio.sleep(0)
    event = time.monotonic()
    late = [asyncio.create_task(moment.get(source.read, event)) for _ in range(3)]
    await asyncio.sleep(0)
    assert source.began == 1  # Only one read runs at a time.
    source.may_end.set()
    assert await early == 1
    assert await asyncio.gather(*late) == [2] * 3


async def test_cancelling_one_caller_does_not_cancel_the_cache_load_for_others(
    source: Source,
) -> None:
    moment = ReadCoalescer[int](60)
    first, second = (asyncio.create_task(moment.get(source.read, ANY)) for _ in "12")
    await asyncio.sleep(0)
    first.cancel()
    source.may_end.set()
    assert await second == 1


async def test_failed_cache_load_raises_for_all_callers_and_is_not_cached(
    source: Source,
) -> None:
    source.began = 12
    moment = ReadCoalescer[int](60)
    readers = [asyncio.create_task(moment.get(source.read, ANY)) for _ in range(2)]
    await asyncio.sleep(0)
    source.may_end.set()
    for reader in readers:
        with pytest.raises(ConnectionError):
            await reader
    assert await moment.get(source.read, ANY) == 14
