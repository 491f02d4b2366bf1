"""Places orders and changes their status, applying the shop's business rules.

A write succeeds only if the data that the rules checked is still current. A request is
acknowledged once its commit is durable. Each purchase has an idempotency key, called
its "reference", and a retry with the same key gets the original response. Before
rejecting a request, the code makes sure that no earlier attempt at the same change can
still succeed.

Purchases that arrive during a commit are batched into the next commit (see
`GroupCommit`). A retried purchase shares its batch like a new one, and a queued
purchase is dropped if its client has disconnected.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from chandlery.central_baseline.db import orders
from chandlery.central_baseline.db.accounts import Account
from chandlery.central_baseline.db.catalogue import read_catalogue
from chandlery.central_baseline.db.database import (
    Database,
    DatabaseOverloaded,
    ProductLockedError,
    StaleReadError,
    is_statement_rejected,
)
from chandlery.central_baseline.db.orders import (
    Purchase,
    PurchaseValidationData,
    StoredOrder,
)
from chandlery.central_baseline.shop.catalogue_view import ReadCoalescer
from chandlery.central_baseline.shop.locked_products import LockedProducts
from chandlery.shop_contract.rules import (
    Actor,
    Design,
    Order,
    OrderAction,
    OrderPlacementContext,
    OrderRequest,
    PlacedOrder,
    PurchaseContext,
    Rejection,
    RejectionReason,
    ShopRole,
    Sku,
    TransitionResult,
    apply_order_action,
    pay,
    place_unpaid_order,
    purchase,
    redirect_delivery,
)
from chandlery.shop_contract.rules.reasons import MAX_STOCK

# Maximum number of batches of purchases that are being committed at the same time.
MAX_CONCURRENT_COMMITS = 8
SLOW_COMMIT_THRESHOLD_S = 0.1
STUCK_COMMITS_THRESHOLD_S = 1.0
MAX_COMMIT_GROUP_SIZE = 16  # Maximum number of purchases in one commit.
# When this many purchases are queued, their commit starts immediately, even if the
# previous commit is still running.
QUEUE_LENGTH_THAT_FORCES_COMMIT = MAX_COMMIT_GROUP_SIZE
MIN_WRITES_TO_DELAY_COMMIT = 4
GROUP_COMMIT_LINGER_S = 0.01
# Maximum seconds that a purchase may be queued before its commit starts. This equals
# the timeout for getting a database connection.
COMMIT_QUEUE_TIMEOUT_S = 2.0


def _is_never_abandoned() -> bool:
    return False


class _QueuedWrite[WriteT](NamedTuple):
    entry: WriteT
    queued_at_s: float
    is_abandoned: Callable[[], bool]


class GroupCommit[WriteT, ResultT]:
    """Batches the writes that arrive during one commit into the next commit.

    A commit costs more than inserting an order, because the commit flushes to disk and
    waits for a standby. Batching therefore raises throughput under load.

    The next batch starts when the current commit ends, or when
    `QUEUE_LENGTH_THAT_FORCES_COMMIT` writes are queued. A stuck commit must not hold up
    other writes, so a batch also starts once it has waited twice as long as the last
    commit took. That wait lies between `SLOW_COMMIT_THRESHOLD_S` and
    `STUCK_COMMITS_THRESHOLD_S` seconds, and is the longest if two commits are running.
    A saturated database, on which all commits are slow, thus gets one at a time. More
    of them would only wait for the same stock rows, in smaller batches.

    Under load, the next batch is delayed by up to `GROUP_COMMIT_LINGER_S` seconds to
    collect more writes. The delay applies if at least `MIN_WRITES_TO_DELAY_COMMIT`
    writes were pending when the last commit ended. The delay ends as soon as the same
    number of writes is queued again.

    Source: PostgreSQL manual, "WAL Configuration". PostgreSQL's settings commit_delay
    and commit_siblings have the same purpose, but they batch only the disk flush.
    """

    def __init__(
        self,
        commit_batch_callback: Callable[
            [Sequence[WriteT]], Awaitable[Sequence[ResultT | BaseException]]
        ],
    ) -> None:
        """Create the batcher.

        The callback `commit_batch_callback` commits one batch, and returns a result or
        an exception for each entry in the batch. If the callback raises, every entry in
        the batch fails.
        """
        self._commit_batch_callback = commit_batch_callback
        # Writes that are queued for the next commit, in arrival order.
        self._queued_writes: dict[asyncio.Future[ResultT], _QueuedWrite[WriteT]] = {}
        self._commit_tasks: set[asyncio.Task[None]] = set()
        # If no commit is running, the next commit starts as soon as this many writes
        # are queued.
        self._expected_batch_size = 1
        self._last_commit_duration_s = 0.0
        # True if a commit is scheduled to start in the next event loop iteration.
        self._is_commit_scheduled = False
        # This timer starts a commit even if too few writes are queued to fill a batch.
        self._batch_timer: asyncio.TimerHandle | None = None

    async def submit(
        self, entry: WriteT, is_abandoned: Callable[[], bool] = _is_never_abandoned
    ) -> ResultT:
        """Queue a write for the next batch, and return its result after the batch
        commits.

        Raises DatabaseOverloaded if the write is still queued after
        `COMMIT_QUEUE_TIMEOUT_S` seconds, or if `is_abandoned` says before the commit
        starts that nobody waits for the result any more.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[ResultT] = loop.create_future()
        self._queued_writes[future] = _QueuedWrite(entry, loop.time(), is_abandoned)
        self._schedule_commit(
            QUEUE_LENGTH_THAT_FORCES_COMMIT
            if self._commit_tasks
            else self._expected_batch_size
        )
        return await future

    def _schedule_commit(self, min_writes: int) -> None:
        """Schedule a commit if the queue is long enough, or else set a timer for it.

        The parameter `min_writes` is the required number of queued writes.
        """
        if not self._queued_writes or self._is_commit_scheduled:
            return
        loop = asyncio.get_running_loop()
        if (
            len(self._queued_writes) >= min_writes
            and len(self._commit_tasks) < MAX_CONCURRENT_COMMITS
        ):
            self._is_commit_scheduled = True
            self._cancel_batch_timer()
            loop.call_soon(self._start_commit)
        elif self._batch_timer is None:
            wait_s = self._batch_timer_delay_s()
            self._batch_timer = loop.call_later(wait_s, self._on_batch_timer_expired)

    def _batch_timer_delay_s(self) -> float:
        running = len(self._commit_tasks)
        if running == 0:
            return GROUP_COMMIT_LINGER_S
        # At the limit, the timer starts no commit, but rejects writes that timed out.
        if running >= MAX_CONCURRENT_COMMITS:
            return SLOW_COMMIT_THRESHOLD_S
        if running == 1:
            wait_s = max(2 * self._last_commit_duration_s, SLOW_COMMIT_THRESHOLD_S)
            return min(wait_s, STUCK_COMMITS_THRESHOLD_S)
        return STUCK_COMMITS_THRESHOLD_S

    def _on_batch_timer_expired(self) -> None:
        """Commit the queued writes when the batching timer fires.

        If too many commits are already running, instead reject the writes that have
        been queued for too long.
        """
        self._batch_timer = None
        if len(self._commit_tasks) < MAX_CONCURRENT_COMMITS:
            self._start_commit()
        else:
            self._fail_expired_writes()
            self._schedule_commit(QUEUE_LENGTH_THAT_FORCES_COMMIT)

    def _fail_expired_writes(self) -> None:
        """Fail the queued writes that have timed out or have been abandoned."""
        cutoff_s = asyncio.get_running_loop().time() - COMMIT_QUEUE_TIMEOUT_S
        expired_futures = [
            future
            for future, write in self._queued_writes.items()
            if write.queued_at_s <= cutoff_s or write.is_abandoned()
        ]
        for future in expired_futures:
            del self._queued_writes[future]
            if not future.done():
                future.set_exception(
                    DatabaseOverloaded("too many concurrent purchases")
                )

    def _start_commit(self) -> None:
        self._is_commit_scheduled = False
        self._fail_expired_writes()
        futures = list(self._queued_writes)[:MAX_COMMIT_GROUP_SIZE]
        if not futures:
            return
        group = [(future, self._queued_writes.pop(future).entry) for future in futures]
        task = asyncio.create_task(self._commit_and_deliver_results(group))
        self._commit_tasks.add(task)
        task.add_done_callback(self._on_commit_done)
        self._schedule_commit(QUEUE_LENGTH_THAT_FORCES_COMMIT)

    def _on_commit_done(self, task: asyncio.Task[None]) -> None:
        self._commit_tasks.discard(task)
        if len(self._commit_tasks) <= 1:
            self._cancel_batch_timer()  # Its delay was chosen for more running commits.
        self._schedule_commit(
            QUEUE_LENGTH_THAT_FORCES_COMMIT
            if self._commit_tasks
            else self._expected_batch_size
        )

    def _cancel_batch_timer(self) -> None:
        if self._batch_timer is not None:
            self._batch_timer.cancel()
            self._batch_timer = None

    async def _commit_and_deliver_results(
        self, group: list[tuple[asyncio.Future[ResultT], WriteT]]
    ) -> None:
        results: Sequence[ResultT | BaseException]
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        try:
            results = await self._commit_batch_callback([entry for _, entry in group])
        except BaseException as error:
            results = [error] * len(group)
        self._last_commit_duration_s = loop.time() - started_s
        for (future, _), result in zip(group, results, strict=True):
            if future.done():
                # The task that submitted this write was cancelled, so nobody needs the
                # result.
                pass
            elif isinstance(result, BaseException):
                future.set_exception(result)
            else:
                future.set_result(result)
        in_flight = len(group) + len(self._queued_writes)
        self._expected_batch_size = (
            min(in_flight, MAX_COMMIT_GROUP_SIZE)
            if in_flight >= MIN_WRITES_TO_DELAY_COMMIT
            else 1
        )


# Maximum number of attempts at a write that keeps conflicting with concurrent changes.
MAX_ORDER_WRITE_ATTEMPTS = 4
# Maximum number of cached prices. This is enough for every candle design: 16 shapes x
# 16 sizes x 16 scents.
MAX_CACHED_PRICES = 4096
# Minimum seconds between two loads of all prices. Sold-out designs are never cached, so
# every attempt to buy one is a cache miss.
PRICE_RELOAD_INTERVAL_S = 1.0
# Rejection reasons that may be temporary for an action on an order, such as shipping
# it. An earlier request for the same action may still be committing. The server
# therefore checks the order a second time before it returns one of these reasons.
_REJECTIONS_TO_RECHECK_UNDER_LOCK = {
    RejectionReason.WRONG_STATUS,
    RejectionReason.DEADLINE_PASSED,
    RejectionReason.TOO_EARLY,
}


@dataclass(frozen=True)
class PurchaseResult:
    """The result of a successful purchase.

    The `order` property shows the order with its original status and deadline. A
    retried purchase request therefore gets the same response as the first request.
    """

    stored_order: StoredOrder
    is_idempotent_replay: bool

    @property
    def order(self) -> Order:
        current = self.stored_order.order
        status = self.stored_order.initial_status
        if (current.status, current.deadline_s) == (
            status,
            self.stored_order.initial_deadline_s,
        ):
            return current
        return replace(
            current, status=status, deadline_s=self.stored_order.initial_deadline_s
        )


@dataclass(frozen=True)
class OrderActionArguments:
    """Extra arguments for an action on an order. The action `pay` takes an amount, and
    the action `redirect_delivery` takes an encrypted delivery address.
    """

    amount: int = 0
    delivery: bytes = b""


class OrderService:
    """Places orders and changes their status on the primary database."""

    def __init__(self, primary: Database) -> None:
        self._primary_database = primary
        self._group_commit = GroupCommit[Purchase, StoredOrder | None](
            self._insert_purchases
        )
        self._locked_products = LockedProducts(primary)
        self._catalogue_version = -1
        self._price_cache: dict[Design, PurchaseValidationData] = {}
        self._price_reload = ReadCoalescer[None](PRICE_RELOAD_INTERVAL_S)

    async def place_order(
        self,
        account: Account,
        request: OrderRequest,
        payment: int | None,
        is_abandoned: Callable[[], bool] = _is_never_abandoned,
    ) -> PurchaseResult | Rejection:
        """Place an order and, if a payment is given, pay it in the same transaction.

        Nothing is written if `is_abandoned` returns True while the purchase is queued.
        """
        if request.design not in self._price_cache:
            await self._price_reload.get(self._cache_all_prices, -math.inf)
        snapshot = self._price_cache.get(request.design)
        for _ in range(MAX_ORDER_WRITE_ATTEMPTS):
            if snapshot is not None:
                outcome = validate_purchase(account, request, payment, snapshot)
                if not isinstance(outcome, Rejection):
                    try:
                        stored = await self._store_purchase(outcome, is_abandoned)
                    except StaleReadError:
                        # The price, stock or other data changed since it was read. Read
                        # it again below.
                        pass
                    else:
                        return _to_purchase_result(request, stored)
            snapshot = await orders.read_data_to_validate_purchase(
                self._primary_database, account.id, request.reference, request.design
            )
            self._cache_price(request.design, snapshot)
            outcome = validate_purchase(account, request, payment, snapshot)
            if isinstance(outcome, Rejection):
                result = await self._recheck_rejected_purchase(
                    account, request, outcome
                )
                if result is not None:
                    return result
        raise DatabaseOverloaded("prices or stock kept changing; try again")

    async def place_order_batch(
        self, account: Account, requests: Sequence[OrderRequest], payment: int
    ) -> list[PurchaseResult] | Rejection:
        """Place and pay for several orders atomically.

        The results are in the same sequence as `requests`.
        """
        designs = [request.design for request in requests]
        for _ in range(MAX_ORDER_WRITE_ATTEMPTS):
            await self._locked_products.wait_until_unlocked(designs)
            context = await orders.read_data_to_validate_order_batch(
                self._primary_database, account.id, requests
            )
            outcome = purchase(requests, str(account.id), context, payment, now_s=0)
            if isinstance(outcome, Rejection):
                result = await self._recheck_rejected_batch(
                    account, requests, outcome, context
                )
                if result is not None:
                    return result
                continue
            deliveries = [request.delivery or None for request in requests]
            try:
                stored = await orders.place_order_batch(
                    self._primary_database, account.id, outcome, deliveries
                )
            except StaleReadError:
                # The prices, stock or other data changed since they were read, so try
                # again.
                continue
            except ProductLockedError as error:
                self._locked_products.add(orders.locked_products(error))
                continue
            return _to_purchase_results(requests, stored)
        raise DatabaseOverloaded("prices or stock kept changing; try again")

    async def apply_action(
        self,
        account: Account,
        order_id: int,
        action: OrderAction,
        brought: OrderActionArguments | None = None,
    ) -> StoredOrder | Rejection:
        """Apply an action to an order. Return the updated order or the rejection."""
        args = brought or OrderActionArguments()
        actor = account_to_actor(account)
        should_lock = False
        for _ in range(MAX_ORDER_WRITE_ATTEMPTS):
            read = (
                orders.read_order_for_update
                if should_lock
                else orders.read_order_and_current_time
            )
            order_and_time = await read(self._primary_database, order_id)
            before, now_s = order_and_time if order_and_time else (None, 0)
            order = before.order if before else None
            transition = _compute_order_transition(order, action, actor, args, now_s)
            if isinstance(transition, Rejection):
                if (
                    should_lock
                    or transition.reason not in _REJECTIONS_TO_RECHECK_UNDER_LOCK
                ):
                    return transition
                # Before rejecting the action, wait for any concurrent update of the
                # order to finish, and check again.
                should_lock = True
                continue
            assert before is not None, "the rules reject an order that is not there"
            delivery = args.delivery or None
            try:
                return await orders.store_order_transition(
                    self._primary_database,
                    before,
                    transition,
                    action,
                    account.id,
                    delivery,
                )
            except StaleReadError:
                # Another request changed the order first. Read the order again and
                # retry.
                continue
        raise DatabaseOverloaded("the order kept changing; try again")

    async def _store_purchase(
        self, purchase: Purchase, is_abandoned: Callable[[], bool]
    ) -> StoredOrder:
        """Commit a purchase with the next batch, or alone if the batch leaves it out.
        Only this purchase then waits for its own transaction.
        """
        design = purchase.validated_order.order.design
        for _ in range(MAX_ORDER_WRITE_ATTEMPTS):
            await self._locked_products.wait_until_unlocked([design])
            try:
                stored = await self._group_commit.submit(purchase, is_abandoned)
            except ProductLockedError:
                continue
            return stored or await orders.insert_purchase(
                self._primary_database, purchase
            )
        raise DatabaseOverloaded("other transactions kept locking the product")

    async def _insert_purchases(
        self, purchases: Sequence[Purchase]
    ) -> Sequence[StoredOrder | BaseException | None]:
        """Place several customers' purchases in one transaction. The result is None for
        a purchase that needs a transaction of its own.
        """
        try:
            return await orders.insert_purchases(self._primary_database, purchases)
        except ProductLockedError as error:
            locked = orders.locked_products(error)
            self._locked_products.add(locked)
            is_locked = [p.validated_order.order.design in locked for p in purchases]
            others = [p for p, out in zip(purchases, is_locked, strict=True) if not out]
            results = iter(await self._insert_purchases(others) if others else ())
            return [error if out else next(results) for out in is_locked]
        except Exception as error:
            # A lone purchase has had its own transaction, and must not wait twice.
            has_waited = len(purchases) == 1 and isinstance(error, DatabaseOverloaded)
            if has_waited or not is_statement_rejected(error):
                raise
            return [None] * len(purchases)

    async def _recheck_rejected_purchase(
        self, account: Account, request: OrderRequest, rejection: Rejection
    ) -> PurchaseResult | Rejection | None:
        """Decide how to respond to a purchase that the business rules rejected.

        If the request is a retry of a successful purchase, return the existing order.
        If the rejection is final, return the rejection. If an earlier request or a
        failover has changed the data, return None. The caller must then validate the
        purchase again.
        """
        if rejection.reason is RejectionReason.ALREADY_PLACED:
            stored = await orders.record_purchase_retry(
                self._primary_database, account.id, request.reference
            )
            return _to_purchase_result(request, stored) if stored else None
        return await self._reject_unless_already_placed(account, [request], rejection)

    async def _recheck_rejected_batch(
        self,
        account: Account,
        requests: Sequence[OrderRequest],
        rejection: Rejection,
        context: PurchaseContext,
    ) -> list[PurchaseResult] | Rejection | None:
        """Decide how to respond to a batch of purchases that the business rules
        rejected.

        Return the existing orders if the request is a retry, the rejection if it is
        final, or None if the caller must validate the batch again.
        """
        if rejection.reason is not RejectionReason.ALREADY_PLACED:
            return await self._reject_unless_already_placed(
                account, requests, rejection
            )
        references = [request.reference for request in requests]
        if len(context.used_order_references) != len(references):
            return rejection
        stored = await orders.record_retry_of_order_batch(
            self._primary_database, account.id, references
        )
        return (
            _to_purchase_results(requests, stored)
            if len(stored) == len(references)
            else None
        )

    async def _reject_unless_already_placed(
        self, account: Account, requests: Sequence[OrderRequest], rejection: Rejection
    ) -> Rejection | None:
        references = [request.reference for request in requests]
        existing_orders = await orders.read_orders_by_idempotency_keys(
            self._primary_database, account.id, references
        )
        return None if existing_orders else rejection

    async def _cache_all_prices(self) -> None:
        """Fill the price cache with one query. Otherwise, each purchase of the first
        burst would take a connection from the commits to read its own price.
        """
        catalogue, is_paused = await read_catalogue(self._primary_database)
        for design, sku in catalogue.skus.items():
            snapshot = PurchaseValidationData(
                catalogue.version,
                is_paused,
                is_order_already_placed=False,
                has_saved_delivery_address=True,
                sku=sku,
            )
            self._cache_price(design, snapshot)

    def _cache_price(self, design: Design, snapshot: PurchaseValidationData) -> None:
        """Cache a candle design's price, so that later purchases can skip a database
        read.

        Purchases that use the cached price assume that the candle is in stock and that
        the buyer may order. The SQL statement that inserts the order verifies both
        assumptions. If an assumption is wrong, the purchase is retried.
        """
        if (
            snapshot.catalogue_version != self._catalogue_version
            or snapshot.is_shop_paused
        ):
            self._price_cache.clear()
            self._catalogue_version = snapshot.catalogue_version
        if snapshot.is_shop_paused or snapshot.sku is None or not snapshot.sku.stock:
            # Remove the candle design from the price cache, because it cannot be bought
            # now. With a cached price, a purchase would pass validation and then fail
            # in the database. All other purchases in the same commit would have to be
            # retried.
            self._price_cache.pop(design, None)
        elif len(self._price_cache) < MAX_CACHED_PRICES:
            sku = Sku(design, snapshot.sku.price, MAX_STOCK)
            self._price_cache[design] = PurchaseValidationData(
                self._catalogue_version, False, False, True, sku
            )


def account_to_actor(account: Account) -> Actor:
    """Convert an account to the Actor that the shop's rules expect."""
    return Actor(str(account.id), account.roles)


def can_read_order(account: Account, order: Order) -> bool:
    """Return True if the account is the order's buyer or a member of staff."""
    actor = account_to_actor(account)
    return any(actor.has_role(party, order) for party in ShopRole)


def validate_purchase(
    account: Account,
    request: OrderRequest,
    payment: int | None,
    seen: PurchaseValidationData,
) -> Purchase | Rejection:
    """Validate a purchase against the database state `seen`, using the business rules.

    Return the purchase to write, or a rejection. If `payment` is None, the order is
    placed unpaid.
    """
    context = OrderPlacementContext(
        seen.catalogue_version,
        seen.is_shop_paused,
        seen.is_order_already_placed,
        seen.has_saved_delivery_address,
    )
    placement = place_unpaid_order(request, str(account.id), seen.sku, context, now_s=0)
    if isinstance(placement, Rejection):
        return placement
    if payment is not None:
        transition = pay(
            placement.order, payment, Actor(placement.order.buyer), now_s=0
        )
        if isinstance(transition, Rejection):
            return transition
        placement = PlacedOrder(transition.order, placement.stock_decrement)
    return Purchase(account.id, placement, request.delivery or None)


def _compute_order_transition(
    order: Order | None,
    action: OrderAction,
    actor: Actor,
    args: OrderActionArguments,
    now_s: int,
) -> TransitionResult | Rejection:
    if action is OrderAction.PAY:
        return pay(order, args.amount, actor, now_s)
    if action is OrderAction.REDIRECT:
        return redirect_delivery(order, args.delivery, actor, now_s)
    return apply_order_action(order, action, actor, now_s)


def _to_purchase_result(
    request: OrderRequest, stored: StoredOrder
) -> PurchaseResult | Rejection:
    """Convert a stored order into the result of a purchase request.

    Return a rejection if the order's candle design or quantity differs from the
    request. Such a difference means that the buyer reused an idempotency key for a
    different purchase.
    """
    is_same_order = (
        stored.order.design == request.design
        and stored.order.quantity == request.quantity
    )
    if not is_same_order:
        return Rejection(RejectionReason.ALREADY_PLACED)
    return PurchaseResult(stored, is_idempotent_replay=stored.purchase_retry_count > 0)


def _to_purchase_results(
    requests: Sequence[OrderRequest], stored: Sequence[StoredOrder]
) -> list[PurchaseResult] | Rejection:
    by_reference = {row.order.reference: row for row in stored}
    results = []
    for request in requests:
        result = _to_purchase_result(request, by_reference[request.reference])
        if isinstance(result, Rejection):
            return result
        results.append(result)
    return results
