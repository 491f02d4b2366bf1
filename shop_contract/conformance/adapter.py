"""Defines the interface that a shop implements for the conformance tests, with adapters
for the reference model and the contract.

An operation returns its result, or `Rejection` with the shop's reason. Anything else (a
crash, a timeout, a rejection without a reason) raises an exception and fails the test
vector.

Test vectors refer to accounts by name: "owner", "moulder", "courier", "alice" and so
on. The adapter maps each name to a key or a session. An account named after a role,
such as "courier", has that role.

`ContractAdapter` translates operations into contract calls, and revert messages into
rejection reasons. Its `ContractCallBackend` executes the calls, either in an in-process
EVM or on any chain with JSON-RPC (`JsonRpcContractBackend`).
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Protocol

from eth_account.signers.local import LocalAccount
from eth_utils.address import to_canonical_address, to_checksum_address

from chandlery.shop_contract.artifact import (
    ORDER_STATUS_BY_INDEX,
    decode_return_value,
    encode_call,
    revert_reason,
)
from chandlery.shop_contract.deploy import (
    DEPLOY_GAS_LIMIT,
    TransactionSender,
    select_shop_creation_code,
)
from chandlery.shop_contract.jsonrpc import JsonRpcClient, RpcRejectedError, ShopError
from chandlery.shop_contract.rules.catalogue import Design, OptionKind, Sku
from chandlery.shop_contract.rules.model import ModelShop
from chandlery.shop_contract.rules.orders import (
    OrderAction,
    OrderRequest,
    OrderStatus,
    ShopRole,
)
from chandlery.shop_contract.rules.reasons import Rejection, RejectionReason

OrderId = int | str  # An order's id, in the format that its backend uses.


class ShopCapability(StrEnum):
    """Optional features of a shop implementation. A test vector is skipped if it needs
    a feature that the shop lacks.
    """

    BATCH_ORDERS = "batch"  # Several orders can be placed atomically.
    DEFERRED_PAYMENT = "two_steps"  # An order can be placed first and paid later.
    FROZEN_TIME = "frozen_time"  # The clock advances only when `wait` is called.
    WITHDRAWABLE_BALANCES = (
        "ledger"  # The shop keeps balances that accounts can withdraw.
    )
    OWNERSHIP_TRANSFER = "ownership"  # Ownership of the shop can be transferred.
    # Customers can afford very large payments, of the order of 2^98 base units (wei).
    VERY_LARGE_PAYMENTS = "deep_pockets"


@dataclass(frozen=True, slots=True)
class OrderView:
    """An order as reported by the shop. `deadline_s` is 0 once the order has reached a
    final status, such as refunded.
    """

    status: OrderStatus
    buyer: str
    design: Design
    quantity: int
    total: int
    catalogue_version: int
    deadline_s: int


class CustomerOperations(Protocol):
    """The operations that customers perform."""

    def place(
        self, buyer: str, request: OrderRequest, payment: int
    ) -> OrderId | Rejection:
        """Place and pay for an order atomically. A rejection changes nothing."""

    def place_batch(
        self, buyer: str, requests: Sequence[OrderRequest], payment: int
    ) -> list[OrderId] | Rejection: ...

    def place_unpaid(
        self, buyer: str, request: OrderRequest
    ) -> OrderId | Rejection: ...

    def pay(self, buyer: str, order: OrderId, amount: int) -> Rejection | None: ...

    def redirect(
        self, account: str, order: OrderId, delivery: bytes
    ) -> Rejection | None: ...

    def set_profile(self, account: str, delivery: bytes) -> Rejection | None: ...

    def withdraw(self, account: str) -> int | Rejection:
        """Withdraw the account's balance and return the amount paid out."""

    def act(
        self, account: str, action: OrderAction, order: OrderId
    ) -> Rejection | None:
        """Apply an action that needs no arguments besides the order, such as shipping
        it.
        """


class OwnerOperations(Protocol):
    """The operations that the shop's owner performs."""

    def add_option(
        self, account: str, kind: OptionKind, name: str
    ) -> Rejection | None: ...

    def set_prices(
        self, account: str, prices: Sequence[tuple[Design, int]]
    ) -> Rejection | None: ...

    def adjust_stock(
        self, account: str, changes: Sequence[tuple[Design, int]]
    ) -> Rejection | None: ...

    def set_paused(self, account: str, paused: bool) -> Rejection | None: ...

    def set_role(
        self, account: str, party: ShopRole, holder: str, enabled: bool
    ) -> Rejection | None: ...

    def transfer_ownership(self, account: str, new_owner: str) -> Rejection | None: ...

    def accept_ownership(self, account: str) -> Rejection | None: ...


class ShopQueries(Protocol):
    """The read-only queries that anyone can make."""

    def order(self, order: OrderId) -> OrderView: ...

    def sku(self, design: Design) -> Sku | None:
        """Return the price and stock of a candle design, or None if the design's shape,
        size or scent does not exist.
        """

    def catalogue_version(self) -> int: ...

    def owed(self, account: str) -> int: ...

    def escrowed(self) -> int: ...

    def unknown_order(self) -> OrderId:
        """Return a well-formed order id that does not belong to any order."""

    def now_s(self) -> int: ...

    def wait(self, seconds: int) -> None:
        """Advance the shop's clock by exactly `seconds`. Only shops with
        `ShopCapability.FROZEN_TIME` support this.
        """


class ShopAdapter(CustomerOperations, OwnerOperations, ShopQueries, Protocol):
    """A shop under test. It starts empty and belongs to the account "owner"."""

    abilities: frozenset[ShopCapability]


class ModelAdapter:
    """A `ShopAdapter` for the in-memory reference model."""

    abilities = frozenset(ShopCapability)

    def __init__(self, now_s: int = 1_750_000_000) -> None:
        self.shop = shop = ModelShop(owner="owner", now_s=now_s)
        self.place = shop.place
        self.place_unpaid = shop.place_unpaid
        self.set_profile = shop.set_profile
        self.withdraw = shop.withdraw
        self.add_option = shop.add_option
        self.set_prices = shop.set_prices
        self.adjust_stock = shop.adjust_stock
        self.set_paused = shop.set_paused
        self.set_role = shop.set_role
        self.transfer_ownership = shop.transfer_ownership
        self.accept_ownership = shop.accept_ownership

    def place_batch(
        self, buyer: str, requests: Sequence[OrderRequest], payment: int
    ) -> list[OrderId] | Rejection:
        first_id = self.shop.place_batch(buyer, requests, payment)
        if isinstance(first_id, Rejection):
            return first_id
        return list(range(first_id, first_id + len(requests)))

    def pay(self, buyer: str, order: OrderId, amount: int) -> Rejection | None:
        return self.shop.pay(buyer, int(order), amount)

    def redirect(
        self, account: str, order: OrderId, delivery: bytes
    ) -> Rejection | None:
        return self.shop.redirect(account, int(order), delivery)

    def act(
        self, account: str, action: OrderAction, order: OrderId
    ) -> Rejection | None:
        return self.shop.act(account, action, int(order))

    def order(self, order: OrderId) -> OrderView:
        stored_order = self.shop.order_by_id(int(order))
        if stored_order is None:
            raise LookupError(f"there is no order {order}")
        return OrderView(
            status=stored_order.status,
            buyer=stored_order.buyer,
            design=stored_order.design,
            quantity=stored_order.quantity,
            total=stored_order.total,
            catalogue_version=stored_order.catalogue_version,
            deadline_s=stored_order.deadline_s,
        )

    def sku(self, design: Design) -> Sku | None:
        return self.shop.catalogue.sku(design)

    def catalogue_version(self) -> int:
        return self.shop.catalogue.version

    def owed(self, account: str) -> int:
        return self.shop.amounts_owed_by_account.get(account, 0)

    def escrowed(self) -> int:
        return self.shop.escrowed_amount

    def unknown_order(self) -> OrderId:
        return len(self.shop.orders) + 1

    def now_s(self) -> int:
        return self.shop.now_s

    def wait(self, seconds: int) -> None:
        self.shop.now_s += seconds


@dataclass(frozen=True, slots=True)
class TransactionOutcome:
    """The outcome of a transaction, with its return data or revert data."""

    success: bool
    output: bytes


class ContractCallBackend(Protocol):
    """Executes calls to a deployed, empty shop whose owner is the account "owner"."""

    def send(self, account: str, data: bytes, value: int) -> TransactionOutcome: ...

    def call(self, data: bytes) -> TransactionOutcome: ...

    def address(self, account: str) -> bytes:
        """Return the 20-byte address of a named, funded account."""

    def now_s(self) -> int:
        """Return the timestamp that the next transaction will see."""

    def wait(self, seconds: int) -> None: ...


class ContractAdapter:
    """A `ShopAdapter` for the contract.

    Leave FROZEN_TIME out of `abilities` if the backend's clock runs in real time.
    """

    DEFAULT_CAPABILITIES = frozenset(ShopCapability) - {ShopCapability.DEFERRED_PAYMENT}

    def __init__(
        self,
        backend: ContractCallBackend,
        abilities: frozenset[ShopCapability] = DEFAULT_CAPABILITIES,
    ) -> None:
        self._backend = backend
        self.abilities = abilities

    def place(
        self, buyer: str, request: OrderRequest, payment: int
    ) -> OrderId | Rejection:
        result = self._transact_and_decode_result(
            buyer, payment, "place", *request_to_abi_tuple(request)
        )
        return result if isinstance(result, Rejection) else int(result)

    def place_batch(
        self, buyer: str, requests: Sequence[OrderRequest], payment: int
    ) -> list[OrderId] | Rejection:
        tuples = [request_to_abi_tuple(request) for request in requests]
        first_id = self._transact_and_decode_result(
            buyer, payment, "place_batch", tuples
        )
        if isinstance(first_id, Rejection):
            return first_id
        return list(range(first_id, first_id + len(tuples)))

    def place_unpaid(self, buyer: str, request: OrderRequest) -> OrderId | Rejection:
        raise NotImplementedError("the contract takes orders only with their payment")

    def pay(self, buyer: str, order: OrderId, amount: int) -> Rejection | None:
        raise NotImplementedError("the contract takes orders only with their payment")

    def redirect(
        self, account: str, order: OrderId, delivery: bytes
    ) -> Rejection | None:
        return self._transact_without_payment(account, "redirect", order, delivery)

    def set_profile(self, account: str, delivery: bytes) -> Rejection | None:
        return self._transact_without_payment(account, "set_profile", delivery)

    def withdraw(self, account: str) -> int | Rejection:
        result = self._transact_and_decode_result(account, 0, "withdraw")
        return result if isinstance(result, Rejection) else int(result)

    def act(
        self, account: str, action: OrderAction, order: OrderId
    ) -> Rejection | None:
        return self._transact_without_payment(account, action.value, order)

    def add_option(self, account: str, kind: OptionKind, name: str) -> Rejection | None:
        return self._transact_without_payment(
            account, "add_option", list(OptionKind).index(kind), name
        )

    def set_prices(
        self, account: str, prices: Sequence[tuple[Design, int]]
    ) -> Rejection | None:
        return self._transact_without_payment(
            account, "set_prices", changes_to_abi_tuples(prices)
        )

    def adjust_stock(
        self, account: str, changes: Sequence[tuple[Design, int]]
    ) -> Rejection | None:
        return self._transact_without_payment(
            account, "adjust_stock", changes_to_abi_tuples(changes)
        )

    def set_paused(self, account: str, paused: bool) -> Rejection | None:
        return self._transact_without_payment(account, "set_paused", paused)

    def set_role(
        self, account: str, party: ShopRole, holder: str, enabled: bool
    ) -> Rejection | None:
        address = self._backend.address(holder)
        return self._transact_without_payment(
            account, f"set_{party.value}", address, enabled
        )

    def transfer_ownership(self, account: str, new_owner: str) -> Rejection | None:
        address = self._backend.address(new_owner)
        return self._transact_without_payment(account, "transfer_ownership", address)

    def accept_ownership(self, account: str) -> Rejection | None:
        return self._transact_without_payment(account, "accept_ownership")

    def order(self, order: OrderId) -> OrderView:
        fields = self.call_view("order", order)
        status = ORDER_STATUS_BY_INDEX[fields["status"]]
        if status is None:
            raise LookupError(f"there is no order {order}")
        return OrderView(
            status=status,
            buyer=to_checksum_address(fields["buyer"]),
            design=Design(fields["shape"], fields["size"], fields["scent"]),
            quantity=fields["quantity"],
            total=fields["total"],
            catalogue_version=fields["catalogue_version"],
            deadline_s=fields["deadline"],
        )

    def sku(self, design: Design) -> Sku | None:
        data = encode_call("sku", design.shape, design.size, design.scent)
        outcome = self._backend.call(data)
        if not outcome.success:
            if _rejection_from_revert(outcome).reason is RejectionReason.UNKNOWN_OPTION:
                return None
            raise RuntimeError(f"sku({design}) failed: {outcome.output.hex()}")
        fields = decode_return_value("sku", outcome.output)
        return Sku(design, fields["price"], fields["stock"])

    def catalogue_version(self) -> int:
        return int(self.call_view("catalogue_version"))

    def owed(self, account: str) -> int:
        return int(self.call_view("owed", self._backend.address(account)))

    def escrowed(self) -> int:
        return int(self.call_view("escrowed"))

    def unknown_order(self) -> OrderId:
        return int(self.call_view("order_count")) + 1

    def now_s(self) -> int:
        return self._backend.now_s()

    def wait(self, seconds: int) -> None:
        self._backend.wait(seconds)

    def _transact_without_payment(
        self, account: str, function: str, *arguments: object
    ) -> Rejection | None:
        result = self._transact_and_decode_result(account, 0, function, *arguments)
        return result if isinstance(result, Rejection) else None

    def _transact_and_decode_result(
        self, account: str, value: int, function: str, *arguments: object
    ) -> Any:
        data = encode_call(function, *arguments)
        outcome = self._backend.send(account, data, value)
        if not outcome.success:
            return _rejection_from_revert(outcome)
        return decode_return_value(function, outcome.output)

    def call_view(self, function: str, *arguments: object) -> Any:
        """Return a view function's decoded result. Raises RuntimeError on a revert."""
        outcome = self._backend.call(encode_call(function, *arguments))
        if not outcome.success:
            raise RuntimeError(f"the view {function}{arguments} reverted")
        return decode_return_value(function, outcome.output)


def request_to_abi_tuple(request: OrderRequest) -> tuple[object, ...]:
    """Convert an order request to the arguments of the contract's `place`."""
    design = request.design
    return (
        design.shape,
        design.size,
        design.scent,
        request.quantity,
        request.maximum_price,
        request.reference,
        request.delivery,
    )


def changes_to_abi_tuples(
    changes: Sequence[tuple[Design, int]],
) -> list[tuple[int, ...]]:
    """Convert (design, value) pairs to the tuples that the contract's `set_prices` and
    `adjust_stock` take.
    """
    return [(d.shape, d.size, d.scent, value) for d, value in changes]


def _rejection_from_revert(outcome: TransactionOutcome) -> Rejection:
    reason = revert_reason(outcome.output)
    if reason is None:
        raise RuntimeError(f"rejected without a reason: 0x{outcome.output.hex()}")
    return Rejection(RejectionReason(reason))


SHOP_TRANSACTION_GAS_LIMIT = 3_000_000
JSON_RPC_BACKEND_CAPABILITIES = ContractAdapter.DEFAULT_CAPABILITIES - {
    ShopCapability.FROZEN_TIME,
    ShopCapability.VERY_LARGE_PAYMENTS,
}


class JsonRpcContractBackend:
    """A backend that deploys a new shop on a chain through JSON-RPC.

    Test vectors refer to accounts by name. Each new name gets the next unused account
    from `accounts`, starting with "owner".

    Each transaction is first simulated to get its result or revert message, and then
    sent and awaited. The backend therefore supports only one caller at a time, and a
    test vector takes about one block per step.

    Use this backend with the module's `JSON_RPC_BACKEND_CAPABILITIES`. That set omits
    `FROZEN_TIME`, because a real chain's clock cannot be stopped, and
    `VERY_LARGE_PAYMENTS`, because the accounts' funds are limited.
    """

    def __init__(
        self, url: str, accounts: Sequence[LocalAccount], timeout_s: float = 30.0
    ) -> None:
        self._rpc = JsonRpcClient(url)
        self._timeout_s = timeout_s
        self._unassigned_accounts = list(accounts)
        self._signer_and_sender_by_name: dict[
            str, tuple[LocalAccount, TransactionSender]
        ] = {}
        owner = self._sender_for_account("owner")
        receipt = owner.wait_for_receipt(
            owner.send(b"", select_shop_creation_code(self._rpc), DEPLOY_GAS_LIMIT)
        )
        self.shop_address = to_canonical_address(receipt["contractAddress"])

    def send(self, account: str, data: bytes, value: int) -> TransactionOutcome:
        sender = self._sender_for_account(account)
        outcome = self._eth_call(
            data, {"from": self._checksum_address(account), "value": hex(value)}
        )
        if outcome.success:
            sender.wait_for_receipt(
                sender.send(self.shop_address, data, SHOP_TRANSACTION_GAS_LIMIT, value)
            )
        return outcome

    def call(self, data: bytes) -> TransactionOutcome:
        return self._eth_call(data, {})

    def address(self, account: str) -> bytes:
        return to_canonical_address(self._checksum_address(account))

    def now_s(self) -> int:
        block = self._rpc.call("eth_getBlockByNumber", "latest", False)
        return int(block["timestamp"], 16)

    def wait(self, seconds: int) -> None:
        raise NotImplementedError("a real chain's clock cannot be advanced")

    def _eth_call(self, data: bytes, fields: dict[str, str]) -> TransactionOutcome:
        to = to_checksum_address(self.shop_address)
        call = {"to": to, "data": "0x" + data.hex(), **fields}
        try:
            result = self._rpc.call("eth_call", call, "latest")
        except RpcRejectedError as error:
            if not error.error_data_hex:
                raise
            return TransactionOutcome(
                False, bytes.fromhex(error.error_data_hex.removeprefix("0x"))
            )
        return TransactionOutcome(True, bytes.fromhex(result.removeprefix("0x")))

    def _checksum_address(self, account: str) -> str:
        self._sender_for_account(account)
        return str(self._signer_and_sender_by_name[account][0].address)

    def _sender_for_account(self, account: str) -> TransactionSender:
        if account not in self._signer_and_sender_by_name:
            if not self._unassigned_accounts:
                raise ShopError(
                    "more funded accounts are needed: the vectors use seven"
                )
            signer = self._unassigned_accounts.pop(0)
            sender = TransactionSender(self._rpc, signer, self._timeout_s)
            self._signer_and_sender_by_name[account] = (signer, sender)
        return self._signer_and_sender_by_name[account][1]
