"""Places orders and changes their status, applying the shop's rules.

A write succeeds only if the data that the rules checked is still current. A request is
acknowledged once its commit is durable. A retry with the same reference gets the
original response, after a durable write of its own. A request is rejected only when no
earlier request for the same change could still succeed.

Purchases that arrive during a commit are batched into the next one (`GroupCommit`).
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

MAX_GROUPS = 8  # At most this many groups are committed concurrently.
OVERTAKE_S = 0.1
MAX_GROUP_SIZE = 16  # A group has at most this many entries.
# When this many entries are waiting, a group starts even during another commit.
FULL_GROUP = MAX_GROUP_SIZE
BUSY = 4
LINGER_S = 0.01
# An entry waits at most this long to join a group, the same as for a connection.
WAIT_S = 2.0

Entry = TypeVar("Entry")
Result = TypeVar("Result")


class GroupCommit(Generic[Entry, Result]):
    """Batches the entries that arrive during a commit into the next commit.

        purchases: GroupCommit[Purchase, StoredOrder] = GroupCommit(place_together)
        stored = await purchases.send(purchase)

    A commit costs the database more than the order in it, because of disk flushes and
    messages to standbys. Batching gives a busy database fewer commits instead of longer
    queues. The next group starts when a commit ends, which takes a few milliseconds, or
    when `FULL_GROUP` entries are waiting. It also starts after `OVERTAKE_S`, so that a
    commit that waits for a lock or a standby does not hold up other entries.

    If at least `BUSY` entries were in progress together, the next group waits up to
    `LINGER_S` to reach the same size, so that they share one commit instead of two.

    Source: PostgreSQL manual, "WAL Configuration" (commit_delay and commit_siblings
    have the same purpose, but share only the flush).
    """

    def __init__(
        self,
        send_all: Callable[
            [Sequence[Entry]], Awaitable[Sequence[Result | BaseException]]
        ],
    ) -> None:
        """Create the batcher. `send_all` commits a group and returns a result or an
        exception for each entry. If it raises, the whole group fails.
        """
        self._send_all = send_all
        # The waiting entries are kept in arrival order, each with its arrival time.
        self._waiting: dict[asyncio.Future[Result], tuple[Entry, float]] = {}
        self._groups: set[asyncio.Task[None]] = set()
        # When no commit is running, a group starts once this many entries wait.
        self._expected = 1
        # True if a group is scheduled to start in the next event loop iteration.
        self._starts = False
        # The timer limits how long entries wait for a fuller group.
        self._timer: asyncio.TimerHandle | None = None

    async def send(self, entry: Entry) -> Result:
        """Commit an entry as part of a group, and return its result.

        Raises Overloaded if the entry could not join a group within `WAIT_S`.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Result] = loop.create_future()
        self._waiting[future] = entry, loop.time()
        self._plan(FULL_GROUP if self._groups else self._expected)
        return await future

    def _plan(self, enough: int) -> None:
        """Schedule the next group if `enough` entries are waiting, or else set the
        timer.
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
        """Start a group when the timer fires, or reject overdue entries if too many
        commits are running.
        """
        self._timer = None
        if len(self._groups) < MAX_GROUPS:
            self._start()
        else:
            self._refuse(asyncio.get_running_loop().time() - WAIT_S)
            self._plan(FULL_GROUP)

    def _refuse(self, before: float) -> None:
        """Raise Overloaded for the waiting entries that arrived by `before`."""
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
            # The timer was set to OVERTAKE_S for the commit that has now ended.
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
                pass  # The caller was cancelled.
            elif isinstance(result, BaseException):
                future.set_exception(result)
            else:
                future.set_result(result)
        under_way = len(group) + len(self._waiting)
        self._expected = min(under_way, MAX_GROUP_SIZE) if under_way >= BUSY else 1


# A write is attempted at most this often if its data keeps changing concurrently.
ATTEMPTS = 4
# This covers every design, with 16 options of each of the three kinds.
MAX_REMEMBERED_PRICES = 4096
# These rejections may be caused by an earlier request for the same action.
_IN_DOUBT = {Reason.WRONG_STATUS, Reason.DEADLINE_PASSED, Reason.TOO_EARLY}


@dataclass(frozen=True)
class Sold:
    """An acknowledged order. `order` is its state in the first response, even when the
    request is a retry.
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
    """The arguments of an action: an amount for `pay`, or an encrypted address for
    `redirect`.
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
                        pass  # The snapshot was stale, so read a new one.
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
        """Place and pay for several orders atomically, and return them in request
        order.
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
                continue  # The snapshot was stale, so read a new one.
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
                # Check again after any concurrent action on the order has finished.
                is_settled = True
                continue
            assert before is not None, "the rules reject an order that is not there"
            envelope = carried.delivery or None
            try:
                return await orders.move(
                    self._primary, before, moved, action, account.id, envelope
                )
            except PremiseFailed:
                # Another action came first, so check again against its result.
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
        """Confirm a rejection, or return the original response if the request is a
        retry.

        Return None if the caller must check again, because an earlier request or a
        failover has changed the data.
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
        """Confirm the rejection of a batch, as `_refused` does for a single order."""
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
        """Cache an optimistic snapshot of a design, which has the current price and
        assumes that all other checks pass.

        The write verifies each assumption, so a correct guess saves a round trip and a
        wrong one costs only a retry.
        """
        if seen.catalogue_version != self._version or seen.paused:
            self._remembered.clear()
            self._version = seen.catalogue_version
        if seen.paused or seen.sku is None or not seen.sku.stock:
            # Do not guess here, because a wrong guess would also force a retry of the
            # other purchases in its group.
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
    """Apply the shop's rules to a snapshot. Without a payment, the order is unpaid."""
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
    """Return the stored order as the result of this request, or a rejection if its
    reference was used for a different purchase.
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
