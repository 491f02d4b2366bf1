"""An in-memory shop that serves as the reference model for the smart contract and the
PostgreSQL backend.

Each method is one atomic operation by one account. The model has no persistence,
concurrency or authentication.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from chandlery.shop_contract.rules.catalogue import (
    Catalogue,
    Design,
    OptionKind,
    add_option,
    adjust_stock,
    set_prices,
)
from chandlery.shop_contract.rules.orders import (
    FINAL_STATUSES,
    Actor,
    Order,
    OrderAction,
    OrderPlacementContext,
    OrderRequest,
    OrderStatus,
    Ownership,
    PlacedOrder,
    PurchaseContext,
    ShopRole,
    TransitionResult,
    apply_order_action,
    apply_ownership_acceptance,
    apply_ownership_offer,
    delivery_address_rejection,
    pay,
    place_unpaid_order,
    purchase,
    redirect_delivery,
)
from chandlery.shop_contract.rules.reasons import Rejection, RejectionReason


@dataclass
class ModelShop:
    """The shop's state. The clock `now_s` advances only when the caller sets it."""

    owner: str
    now_s: int
    catalogue: Catalogue = field(default_factory=Catalogue)
    paused: bool = False
    pending_owner: str | None = None
    # Order n is stored at index n - 1.
    orders: list[Order] = field(default_factory=list)
    order_ids_by_reference: dict[tuple[str, bytes], int] = field(default_factory=dict)
    delivery_addresses_by_order: dict[int, bytes] = field(default_factory=dict)
    saved_delivery_addresses: dict[str, bytes] = field(default_factory=dict)
    amounts_owed_by_account: dict[str, int] = field(default_factory=dict)
    accounts_by_role: dict[ShopRole, set[str]] = field(default_factory=dict)

    @property
    def escrowed_amount(self) -> int:
        """The money held in escrow: the total of all paid orders that have not yet been
        delivered, cancelled, refunded or expired.
        """
        escrowed_orders = [
            o
            for o in self.orders
            if o.status not in (OrderStatus.PLACED, *FINAL_STATUSES)
        ]
        return sum(order.total for order in escrowed_orders)

    def actor_for_account(self, account: str) -> Actor:
        roles = {
            role
            for role, holders in self.accounts_by_role.items()
            if account in holders
        }
        if account == self.owner:
            roles.add(ShopRole.OWNER)
        return Actor(account, frozenset(roles))

    # Operations of buyers.

    def place_unpaid(self, buyer: str, request: OrderRequest) -> int | Rejection:
        """Place an order to be paid later, and return its id."""
        context = OrderPlacementContext(
            catalogue_version=self.catalogue.version,
            paused=self.paused,
            is_already_placed=(buyer, request.reference) in self.order_ids_by_reference,
            has_saved_address=buyer in self.saved_delivery_addresses,
        )
        sku = self.catalogue.sku(request.design)
        result = place_unpaid_order(request, buyer, sku, context, self.now_s)
        if isinstance(result, Rejection):
            return result
        return self._store_order_and_reduce_stock(result, request)

    def pay(self, buyer: str, order_id: int, amount: int) -> Rejection | None:
        result = pay(
            self.order_by_id(order_id),
            amount,
            self.actor_for_account(buyer),
            self.now_s,
        )
        return self._apply_transition(order_id, result)

    def place(self, buyer: str, request: OrderRequest, payment: int) -> int | Rejection:
        """Place and pay for an order in one step, and return its id."""
        return self.place_batch(buyer, [request], payment)

    def place_batch(
        self, buyer: str, requests: Sequence[OrderRequest], payment: int
    ) -> int | Rejection:
        """Place and pay for several orders atomically, and return the first id."""
        context = PurchaseContext(
            catalogue_version=self.catalogue.version,
            paused=self.paused,
            has_saved_address=buyer in self.saved_delivery_addresses,
            skus_by_design={r.design: self.catalogue.sku(r.design) for r in requests},
            used_order_references=frozenset(
                r.reference
                for r in requests
                if (buyer, r.reference) in self.order_ids_by_reference
            ),
        )
        result = purchase(requests, buyer, context, payment, self.now_s)
        if isinstance(result, Rejection):
            return result
        pairs = zip(result, requests, strict=True)
        ids = [
            self._store_order_and_reduce_stock(placed, request)
            for placed, request in pairs
        ]
        return ids[0]

    def redirect(
        self, account: str, order_id: int, delivery: bytes
    ) -> Rejection | None:
        actor = self.actor_for_account(account)
        result = redirect_delivery(
            self.order_by_id(order_id), delivery, actor, self.now_s
        )
        if isinstance(result, TransitionResult):
            self.delivery_addresses_by_order[order_id] = delivery
        return self._apply_transition(order_id, result)

    def set_profile(self, account: str, delivery: bytes) -> Rejection | None:
        reason = delivery_address_rejection(delivery)
        if reason is not None:
            return Rejection(reason)
        self.saved_delivery_addresses[account] = delivery
        return None

    def withdraw(self, account: str) -> int | Rejection:
        """Pay out everything that the account is owed, and return the amount."""
        amount = self.amounts_owed_by_account.pop(account, 0)
        return amount if amount else Rejection(RejectionReason.NOTHING_OWED)

    def act(self, account: str, action: OrderAction, order_id: int) -> Rejection | None:
        """Apply an action that needs no arguments besides the order's id, such as
        shipping it.
        """
        order = self.order_by_id(order_id)
        result = apply_order_action(
            order, action, self.actor_for_account(account), self.now_s
        )
        return self._apply_transition(order_id, result)

    # Operations of the owner.

    def add_option(self, account: str, kind: OptionKind, name: str) -> Rejection | None:
        return self._apply_catalogue_change(
            account, add_option(self.catalogue, kind, name)
        )

    def set_prices(
        self, account: str, prices: Sequence[tuple[Design, int]]
    ) -> Rejection | None:
        return self._apply_catalogue_change(account, set_prices(self.catalogue, prices))

    def adjust_stock(
        self, account: str, changes: Sequence[tuple[Design, int]]
    ) -> Rejection | None:
        return self._apply_catalogue_change(
            account, adjust_stock(self.catalogue, changes)
        )

    def set_paused(self, account: str, paused: bool) -> Rejection | None:
        if account != self.owner:
            return Rejection(RejectionReason.NOT_AUTHORIZED)
        self.paused = paused
        return None

    def set_role(
        self, account: str, party: ShopRole, holder: str, enabled: bool
    ) -> Rejection | None:
        """Grant or revoke a staff role: moulder (candle maker) or courier."""
        if account != self.owner:
            return Rejection(RejectionReason.NOT_AUTHORIZED)
        holders = self.accounts_by_role.setdefault(party, set())
        (holders.add if enabled else holders.discard)(holder)
        return None

    def transfer_ownership(self, account: str, new_owner: str) -> Rejection | None:
        return self._apply_ownership_change(
            apply_ownership_offer(self._ownership(), account, new_owner)
        )

    def accept_ownership(self, account: str) -> Rejection | None:
        return self._apply_ownership_change(
            apply_ownership_acceptance(self._ownership(), account)
        )

    def order_by_id(self, order_id: int) -> Order | None:
        exists = 1 <= order_id <= len(self.orders)
        return self.orders[order_id - 1] if exists else None

    def _store_order_and_reduce_stock(
        self, placement: PlacedOrder, request: OrderRequest
    ) -> int:
        order = placement.order
        self._change_stock(order.design, -placement.stock_decrement)
        self.orders.append(order)
        order_id = len(self.orders)
        self.order_ids_by_reference[order.buyer, order.reference] = order_id
        if request.delivery:
            self.delivery_addresses_by_order[order_id] = request.delivery
        return order_id

    def _ownership(self) -> Ownership:
        return Ownership(self.owner, self.pending_owner)

    def _apply_ownership_change(
        self, ownership: Ownership | Rejection
    ) -> Rejection | None:
        if isinstance(ownership, Rejection):
            return ownership
        self.owner, self.pending_owner = ownership.owner, ownership.pending_owner
        return None

    def _apply_transition(
        self, order_id: int, result: TransitionResult | Rejection
    ) -> Rejection | None:
        if isinstance(result, Rejection):
            return result
        order = result.order
        self.orders[order_id - 1] = order
        self._change_stock(order.design, result.restock_quantity)
        self._credit_account(order.buyer, result.refund_amount)
        self._credit_account(self.owner, result.owner_proceeds)
        return None

    def _apply_catalogue_change(
        self, account: str, result: Catalogue | Rejection
    ) -> Rejection | None:
        if account != self.owner:
            return Rejection(RejectionReason.NOT_AUTHORIZED)
        if isinstance(result, Rejection):
            return result
        self.catalogue = result
        return None

    def _credit_account(self, account: str, amount: int) -> None:
        if amount:
            self.amounts_owed_by_account[account] = (
                self.amounts_owed_by_account.get(account, 0) + amount
            )

    def _change_stock(self, design: Design, change: int) -> None:
        if change:
            sku = self.catalogue.skus[design]
            skus = {
                **self.catalogue.skus,
                design: replace(sku, stock=sku.stock + change),
            }
            self.catalogue = replace(self.catalogue, skus=skus)
