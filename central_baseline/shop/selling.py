"""Places orders and changes their status, applying the shop's business rules.

A write succeeds only if the data that the rules checked is still current. A request is
acknowledged once its commit is durable. Each purchase has an idempotency key, called
its "reference", and a retry with the same key gets the original response. Before
rejecting a request, the code makes sure that no earlier attempt at the same change can
still succeed.

Purchases that arrive during a commit are batched into the next commit (see
`GroupCommit`).
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from typing import Generic, TypeVar

from chandlery.central_baseline.db import orders
from chandlery.central_baseline.db.accounts import Account
from chandlery.central_baseline.db.database import (
    Database,
    Overloaded,
    PremiseFailed,
    is_refused,
)
from chandlery.central_baseline.db.orders import Purchase, Snapshot, StoredOrder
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
    Situation,
    Sku,
    pay,
    place,
    purchase,
    redirect,
    transition,
)
from chandlery.shop_contract.rules.reasons import MAX_STOCK

# Maximum number of batches of purchases that are being committed at the same time.
MAX_GROUPS = 8
OVERTAKE_S = 0.1
MAX_GROUP_SIZE = 16  # Maximum number of purchases in one commit.
# When this many purchases are queued, their commit starts immediately, even if the
# previous commit is still running.
FULL_GROUP = MAX_GROUP_SIZE
BUSY = 4
LINGER_S = 0.01
# Maximum seconds that a purchase may be queued before its commit starts. This equals
# the timeout for getting a database connection.
WAIT_S = 2.0

Entry = TypeVar("Entry")
Result = TypeVar("Result")


class GroupCommit(Generic[Entry, Result]):
    """Batches the writes that arrive during one commit into the next commit.

    A commit costs more than inserting an order, because the commit flushes to disk and
    waits for a standby. Batching therefore raises throughput under load.

    The next batch starts when the current commit ends, or when `FULL_GROUP` writes are
    queued. It also starts after `OVERTAKE_S` seconds, so that a stuck commit does not
    hold up other writes.

    Under load, the next batch is delayed by up to `LINGER_S` seconds to collect more
    writes. The delay applies if at least `BUSY` writes were pending when the last
    commit ended. The delay ends as soon as the same number of writes is queued again.

    Source: PostgreSQL manual, "WAL Configuration". PostgreSQL's settings commit_delay
    and commit_siblings have the same purpose, but they batch only the disk flush.
    """

    def __init__(
        self,
        send_all: Callable[
            [Sequence[Entry]], Awaitable[Sequence[Result | BaseException]]
        ],
    ) -> None:
        """Create the batcher.

        The callback `send_all` commits one batch, and returns a result or an exception
        for each entry in the batch. If the callback raises, every entry in the batch
        fails.
        """
        self._send_all = send_all
        # Writes that are queued for the next commit, in arrival order, each with its
        # arrival time.
        self._waiting: dict[asyncio.Future[Result], tuple[Entry, float]] = {}
        self._groups: set[asyncio.Task[None]] = set()
        # If no commit is running, the next commit starts as soon as this many writes
        # are queued.
        self._expected = 1
        # True if a commit is scheduled to start in the next event loop iteration.
        self._starts = False
        # This timer starts a commit even if too few writes are queued to fill a batch.
        self._timer: asyncio.TimerHandle | None = None

    async def send(self, entry: Entry) -> Result:
        """Queue a write for the next batch, and return its result after the batch
        commits.

        Raises Overloaded if the write is still queued after `WAIT_S` seconds.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Result] = loop.create_future()
        self._waiting[future] = entry, loop.time()
        self._plan(FULL_GROUP if self._groups else self._expected)
        return await future

    def _plan(self, enough: int) -> None:
        """Schedule a commit if the queue is long enough, or else set a timer for it.

        The parameter `enough` is the required number of queued writes.
        """
        if not self._waiting or self._starts:
            return
        loop = asyncio.get_running_loop()
        if len(self._waiting) >= enough and len(self._groups) < MAX_GROUPS:
            self._starts = True
            self._stop_timer()
            loop.call_soon(self._start)
        elif self._timer is None:
            wait_s = OVERTAKE_S if self._groups else LINGER_S
            self._timer = loop.call_later(wait_s, self._on_time)

    def _on_time(self) -> None:
        """Commit the queued writes when the batching timer fires.

        If too many commits are already running, instead reject the writes that have
        been queued for too long.
        """
        self._timer = None
        if len(self._groups) < MAX_GROUPS:
            self._start()
        else:
            self._refuse(asyncio.get_running_loop().time() - WAIT_S)
            self._plan(FULL_GROUP)

    def _refuse(self, before: float) -> None:
        """Fail queued writes with the exception Overloaded if they arrived no later
        than the timestamp `before`.
        """
        late = [future for future, (_, at) in self._waiting.items() if at <= before]
        for future in late:
            del self._waiting[future]
            if not future.done():
                future.set_exception(Overloaded("too many concurrent purchases"))

    def _start(self) -> None:
        self._starts = False
        futures = list(self._waiting)[:MAX_GROUP_SIZE]
        group = [(future, self._waiting.pop(future)[0]) for future in futures]
        task = asyncio.create_task(self._run(group))
        self._groups.add(task)
        task.add_done_callback(self._end)
        self._plan(FULL_GROUP)

    def _end(self, task: asyncio.Task[None]) -> None:
        self._groups.discard(task)
        if not self._groups:
            # No commit is running any more. Cancel the timer, which only limited how
            # long queued writes wait behind a running commit.
            self._stop_timer()
        self._plan(1 if self._groups else self._expected)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    async def _run(self, group: list[tuple[asyncio.Future[Result], Entry]]) -> None:
        results: Sequence[Result | BaseException]
        try:
            results = await self._send_all([entry for _, entry in group])
        except BaseException as error:
            results = [error] * len(group)
        for (future, _), result in zip(group, results, strict=True):
            if future.done():
                # The task that submitted this write was cancelled, so nobody needs the
                # result.
                pass
            elif isinstance(result, BaseException):
                future.set_exception(result)
            else:
                future.set_result(result)
        under_way = len(group) + len(self._waiting)
        self._expected = min(under_way, MAX_GROUP_SIZE) if under_way >= BUSY else 1


# Maximum number of attempts at a write that keeps conflicting with concurrent changes.
ATTEMPTS = 4
# Maximum number of cached prices. This is enough for every candle design: 16 shapes x
# 16 sizes x 16 scents.
MAX_REMEMBERED_PRICES = 4096
# Rejection reasons that may be temporary for an action on an order, such as shipping
# it. An earlier request for the same action may still be committing. The server
# therefore checks the order a second time before it returns one of these reasons.
_IN_DOUBT = {Reason.WRONG_STATUS, Reason.DEADLINE_PASSED, Reason.TOO_EARLY}


@dataclass(frozen=True)
class Sold:
    """The result of a successful purchase.

    The `order` property shows the order with its original status and deadline. A
    retried purchase request therefore gets the same response as the first request.
    """

    stored: StoredOrder
    replayed: bool

    @property
    def order(self) -> Order:
        now, first = self.stored.order, self.stored.first_status
        if (now.status, now.deadline_s) == (first, self.stored.first_deadline_s):
            return now
        return replace(now, status=first, deadline_s=self.stored.first_deadline_s)


@dataclass(frozen=True)
class StepWith:
    """Extra arguments for an action on an order. The action `pay` takes an amount, and
    the action `redirect` takes an encrypted delivery address.
    """

    amount: int = 0
    delivery: bytes = b""


class Seller:
    """Places orders and changes their status on the primary database."""

    def __init__(self, primary: Database) -> None:
        self._primary = primary
        self._purchases = GroupCommit(self._place)
        self._version = -1
        self._remembered: dict[Design, Snapshot] = {}

    async def sell(
        self, account: Account, request: OrderRequest, payment: int | None
    ) -> Sold | Rejected:
        """Place an order and, if a payment is given, pay it in the same transaction."""
        attempt = self._remembered.get(request.design)
        for _ in range(ATTEMPTS):
            if attempt is not None:
                decided = decide(account, request, payment, attempt)
                if not isinstance(decided, Rejected):
                    try:
                        stored = await self._purchases.send(decided)
                    except PremiseFailed:
                        # The price, stock or other data changed since it was read. Read
                        # it again below.
                        pass
                    else:
                        return _sold(request, stored)
            attempt = await orders.snapshot(
                self._primary, account.id, request.reference, request.design
            )
            self._remember(request.design, attempt)
            decided = decide(account, request, payment, attempt)
            if isinstance(decided, Rejected):
                answer = await self._refused(account, request, decided)
                if answer is not None:
                    return answer
        raise Overloaded("prices or stock kept changing; try again")

    async def sell_batch(
        self, account: Account, requests: Sequence[OrderRequest], payment: int
    ) -> list[Sold] | Rejected:
        """Place and pay for several orders atomically.

        The results are in the same sequence as `requests`.
        """
        for _ in range(ATTEMPTS):
            seen = await orders.batch_premises(self._primary, account.id, requests)
            decided = purchase(requests, str(account.id), seen, payment, now_s=0)
            if isinstance(decided, Rejected):
                answer = await self._refused_batch(account, requests, decided, seen)
                if answer is not None:
                    return answer
                continue
            envelopes = [request.delivery or None for request in requests]
            try:
                stored = await orders.place_batch(
                    self._primary, account.id, decided, envelopes
                )
            except PremiseFailed:
                # The prices, stock or other data changed since they were read, so try
                # again.
                continue
            return _all_sold(requests, stored)
        raise Overloaded("prices or stock kept changing; try again")

    async def step(
        self,
        account: Account,
        order_id: int,
        action: Action,
        brought: StepWith | None = None,
    ) -> StoredOrder | Rejected:
        """Apply an action to an order. Return the updated order or the rejection."""
        carried = brought or StepWith()
        actor = actor_of(account)
        is_settled = False
        for _ in range(ATTEMPTS):
            read = orders.settled_by_id if is_settled else orders.by_id
            found = await read(self._primary, order_id)
            before, now_s = found if found else (None, 0)
            order = before.order if before else None
            moved = _moved(order, action, actor, carried, now_s)
            if isinstance(moved, Rejected):
                if is_settled or moved.reason not in _IN_DOUBT:
                    return moved
                # Before rejecting the action, wait for any concurrent update of the
                # order to finish, and check again.
                is_settled = True
                continue
            assert before is not None, "the rules reject an order that is not there"
            envelope = carried.delivery or None
            try:
                return await orders.move(
                    self._primary, before, moved, action, account.id, envelope
                )
            except PremiseFailed:
                # Another request changed the order first. Read the order again and
                # retry.
                continue
        raise Overloaded("the order kept changing; try again")

    async def _place(
        self, purchases: Sequence[Purchase]
    ) -> Sequence[StoredOrder | BaseException]:
        """Place several customers' purchases in one transaction. Purchases that cannot
        be placed together are retried in separate transactions.
        """
        if len(purchases) == 1:
            return [await orders.place(self._primary, purchases[0])]
        try:
            placed = await orders.place_together(self._primary, purchases)
        except Exception as error:
            if not is_refused(error):
                raise
            placed = [None] * len(purchases)
        found: list[StoredOrder | BaseException | None] = [*placed]
        left = [at for at, stored in enumerate(placed) if stored is None]
        each = (orders.place(self._primary, purchases[at]) for at in left)
        for at, result in zip(
            left, await asyncio.gather(*each, return_exceptions=True), strict=True
        ):
            found[at] = result
        return [result for result in found if result is not None]

    async def _refused(
        self, account: Account, request: OrderRequest, refusal: Rejected
    ) -> Sold | Rejected | None:
        """Decide how to respond to a purchase that the business rules rejected.

        If the request is a retry of a successful purchase, return the existing order.
        If the rejection is final, return the rejection. If an earlier request or a
        failover has changed the data, return None. The caller must then validate the
        purchase again.
        """
        if refusal.reason is Reason.ALREADY_PLACED:
            stored = await orders.replay(self._primary, account.id, request.reference)
            return _sold(request, stored) if stored else None
        return await self._if_certain(account, [request], refusal)

    async def _refused_batch(
        self,
        account: Account,
        requests: Sequence[OrderRequest],
        refusal: Rejected,
        seen: Premises,
    ) -> list[Sold] | Rejected | None:
        """Decide how to respond to a batch of purchases that the business rules
        rejected.

        Return the existing orders if the request is a retry, the rejection if it is
        final, or None if the caller must validate the batch again.
        """
        if refusal.reason is not Reason.ALREADY_PLACED:
            return await self._if_certain(account, requests, refusal)
        references = [request.reference for request in requests]
        if len(seen.taken) != len(references):
            return refusal
        stored = await orders.replay_batch(self._primary, account.id, references)
        return _all_sold(requests, stored) if len(stored) == len(references) else None

    async def _if_certain(
        self, account: Account, requests: Sequence[OrderRequest], refusal: Rejected
    ) -> Rejected | None:
        references = [request.reference for request in requests]
        placed = await orders.settled(self._primary, account.id, references)
        return None if placed else refusal

    def _remember(self, design: Design, seen: Snapshot) -> None:
        """Cache a candle design's price, so that later purchases can skip a database
        read.

        Purchases that use the cached price assume that the candle is in stock and that
        the buyer may order. The SQL statement that inserts the order verifies both
        assumptions. If an assumption is wrong, the purchase is retried.
        """
        if seen.catalogue_version != self._version or seen.paused:
            self._remembered.clear()
            self._version = seen.catalogue_version
        if seen.paused or seen.sku is None or not seen.sku.stock:
            # Remove the candle design from the price cache, because it cannot be bought
            # now. With a cached price, a purchase would pass validation and then fail
            # in the database. All other purchases in the same commit would have to be
            # retried.
            self._remembered.pop(design, None)
        elif len(self._remembered) < MAX_REMEMBERED_PRICES:
            sku = Sku(design, seen.sku.price, MAX_STOCK)
            self._remembered[design] = Snapshot(self._version, False, False, True, sku)


def actor_of(account: Account) -> Actor:
    """Convert an account to the Actor that the shop's rules expect."""
    return Actor(str(account.id), account.roles)


def may_read(account: Account, order: Order) -> bool:
    """Return True if the account is the order's buyer or a member of staff."""
    actor = actor_of(account)
    return any(actor.is_party(party, order) for party in Party)


def decide(
    account: Account, request: OrderRequest, payment: int | None, seen: Snapshot
) -> Purchase | Rejected:
    """Validate a purchase against the database state `seen`, using the business rules.

    Return the purchase to write, or a rejection. If `payment` is None, the order is
    placed unpaid.
    """
    situation = Situation(
        seen.catalogue_version, seen.paused, seen.already_placed, seen.has_profile
    )
    placed = place(request, str(account.id), seen.sku, situation, now_s=0)
    if isinstance(placed, Rejected):
        return placed
    if payment is not None:
        paid = pay(placed.order, payment, Actor(placed.order.buyer), now_s=0)
        if isinstance(paid, Rejected):
            return paid
        placed = Placed(paid.order, placed.take_stock)
    return Purchase(account.id, placed, request.delivery or None)


def _moved(
    order: Order | None, action: Action, actor: Actor, brought: StepWith, now_s: int
) -> Moved | Rejected:
    if action is Action.PAY:
        return pay(order, brought.amount, actor, now_s)
    if action is Action.REDIRECT:
        return redirect(order, brought.delivery, actor, now_s)
    return transition(order, action, actor, now_s)


def _sold(request: OrderRequest, stored: StoredOrder) -> Sold | Rejected:
    """Convert a stored order into the result of a purchase request.

    Return a rejection if the order's candle design or quantity differs from the
    request. Such a difference means that the buyer reused an idempotency key for a
    different purchase.
    """
    same = (
        stored.order.design == request.design
        and stored.order.quantity == request.quantity
    )
    if not same:
        return Rejected(Reason.ALREADY_PLACED)
    return Sold(stored, replayed=stored.replays > 0)


def _all_sold(
    requests: Sequence[OrderRequest], stored: Sequence[StoredOrder]
) -> list[Sold] | Rejected:
    by_reference = {each.order.reference: each for each in stored}
    found = []
    for request in requests:
        sold = _sold(request, by_reference[request.reference])
        if isinstance(sold, Rejected):
            return sold
        found.append(sold)
    return found
