"""Defines the interface that a shop implements for the conformance tests, with adapters
for the reference model and the contract.

An operation returns its result, or `Rejected` with the shop's reason. Anything else (a
crash, a timeout, a rejection without a reason) raises an exception and fails the test
vector.

Test vectors refer to accounts by name: "owner", "moulder", "courier", "alice" and so
on. The adapter maps each name to a key or a session. An account named after a role,
such as "courier", has that role.

`ContractAdapter` translates operations into contract calls, and revert messages into
rejection reasons. Its `ContractBackend` executes the calls, either in an in-process EVM
or on any chain with JSON-RPC (`NodeBackend`).
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Protocol

from eth_account.signers.local import LocalAccount
from eth_utils.address import to_canonical_address, to_checksum_address

from chandlery.shop_contract.artifact import (
    STATUS_BY_INDEX,
    decode_result,
    encode_call,
    revert_reason,
)
from chandlery.shop_contract.deploy import DEPLOY_GAS, TransactionSender, creation_code
from chandlery.shop_contract.jsonrpc import JsonRpcClient, RpcRejectedError, ShopError
from chandlery.shop_contract.rules.catalogue import Design, OptionKind, Sku
from chandlery.shop_contract.rules.model import ModelShop
from chandlery.shop_contract.rules.orders import Action, OrderRequest, Party, Status
from chandlery.shop_contract.rules.reasons import Reason, Rejected

OrderId = int | str  # An order's id, in the format that its backend uses.


class ShopCapability(StrEnum):
    """Optional features of a shop implementation. A test vector is skipped if it needs
    a feature that the shop lacks.
    """

    BATCH = "batch"  # Several orders can be placed atomically.
    TWO_STEPS = "two_steps"  # An order can be placed first and paid later.
    FROZEN_TIME = "frozen_time"  # The clock advances only when `wait` is called.
    LEDGER = "ledger"  # The shop keeps balances that accounts can withdraw.
    OWNERSHIP = "ownership"  # Ownership of the shop can be transferred.
    # Customers can afford very large payments, of the order of 2^98 base units (wei).
    DEEP_POCKETS = "deep_pockets"


@dataclass(frozen=True, slots=True)
class OrderView:
    """An order as reported by the shop. `deadline_s` is 0 once the order has reached a
    final status, such as refunded.
    """

    status: Status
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
    ) -> OrderId | Rejected:
        """Place and pay for an order atomically. A rejection changes nothing."""

    def place_batch(
        self, buyer: str, requests: Sequence[OrderRequest], payment: int
    ) -> list[OrderId] | Rejected: ...

    def place_unpaid(self, buyer: str, request: OrderRequest) -> OrderId | Rejected: ...

    def pay(self, buyer: str, order: OrderId, amount: int) -> Rejected | None: ...

    def redirect(
        self, account: str, order: OrderId, delivery: bytes
    ) -> Rejected | None: ...

    def set_profile(self, account: str, delivery: bytes) -> Rejected | None: ...

    def withdraw(self, account: str) -> int | Rejected:
        """Withdraw the account's balance and return the amount paid out."""

    def act(self, account: str, action: Action, order: OrderId) -> Rejected | None:
        """Apply an action that needs no arguments besides the order, such as shipping
        it.
        """


class OwnerOperations(Protocol):
    """The operations that the shop's owner performs."""

    def add_option(
        self, account: str, kind: OptionKind, name: str
    ) -> Rejected | None: ...

    def set_prices(
        self, account: str, prices: Sequence[tuple[Design, int]]
    ) -> Rejected | None: ...

    def adjust_stock(
        self, account: str, changes: Sequence[tuple[Design, int]]
    ) -> Rejected | None: ...

    def set_paused(self, account: str, paused: bool) -> Rejected | None: ...

    def set_role(
        self, account: str, party: Party, holder: str, enabled: bool
    ) -> Rejected | None: ...

    def transfer_ownership(self, account: str, new_owner: str) -> Rejected | None: ...

    def accept_ownership(self, account: str) -> Rejected | None: ...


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
        self.place, self.place_unpaid = shop.place, shop.place_unpaid
        self.set_profile, self.withdraw = shop.set_profile, shop.withdraw
        self.add_option, self.set_prices = shop.add_option, shop.set_prices
        self.adjust_stock, self.set_paused = shop.adjust_stock, shop.set_paused
        self.set_role = shop.set_role
        self.transfer_ownership = shop.transfer_ownership
        self.accept_ownership = shop.accept_ownership

    def place_batch(
        self, buyer: str, requests: Sequence[OrderRequest], payment: int
    ) -> list[OrderId] | Rejected:
        first = self.shop.place_batch(buyer, requests, payment)
        if isinstance(first, Rejected):
            return first
        return list(range(first, first + len(requests)))

    def pay(self, buyer: str, order: OrderId, amount: int) -> Rejected | None:
        return self.shop.pay(buyer, int(order), amount)

    def redirect(
        self, account: str, order: OrderId, delivery: bytes
    ) -> Rejected | None:
        return self.shop.redirect(account, int(order), delivery)

    def act(self, account: str, action: Action, order: OrderId) -> Rejected | None:
        return self.shop.act(account, action, int(order))

    def order(self, order: OrderId) -> OrderView:
        stored_order = self.shop.order(int(order))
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


class ContractBackend(Protocol):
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

    DEFAULT_CAPABILITIES = frozenset(ShopCapability) - {ShopCapability.TWO_STEPS}

    def __init__(
        self,
        backend: ContractBackend,
        abilities: frozenset[ShopCapability] = DEFAULT_CAPABILITIES,
    ) -> None:
        self._backend = backend
        self.abilities = abilities

    def place(
        self, buyer: str, request: OrderRequest, payment: int
    ) -> OrderId | Rejected:
        answer = self._send(buyer, payment, "place", *request_to_abi_tuple(request))
        return answer if isinstance(answer, Rejected) else int(answer)

    def place_batch(
        self, buyer: str, requests: Sequence[OrderRequest], payment: int
    ) -> list[OrderId] | Rejected:
        tuples = [request_to_abi_tuple(request) for request in requests]
        first = self._send(buyer, payment, "place_batch", tuples)
        if isinstance(first, Rejected):
            return first
        return list(range(first, first + len(tuples)))

    def place_unpaid(self, buyer: str, request: OrderRequest) -> OrderId | Rejected:
        raise NotImplementedError("the contract takes orders only with their payment")

    def pay(self, buyer: str, order: OrderId, amount: int) -> Rejected | None:
        raise NotImplementedError("the contract takes orders only with their payment")

    def redirect(
        self, account: str, order: OrderId, delivery: bytes
    ) -> Rejected | None:
        return self._transact(account, "redirect", order, delivery)

    def set_profile(self, account: str, delivery: bytes) -> Rejected | None:
        return self._transact(account, "set_profile", delivery)

    def withdraw(self, account: str) -> int | Rejected:
        answer = self._send(account, 0, "withdraw")
        return answer if isinstance(answer, Rejected) else int(answer)

    def act(self, account: str, action: Action, order: OrderId) -> Rejected | None:
        return self._transact(account, action.value, order)

    def add_option(self, account: str, kind: OptionKind, name: str) -> Rejected | None:
        return self._transact(account, "add_option", list(OptionKind).index(kind), name)

    def set_prices(
        self, account: str, prices: Sequence[tuple[Design, int]]
    ) -> Rejected | None:
        return self._transact(account, "set_prices", changes_to_abi_tuples(prices))

    def adjust_stock(
        self, account: str, changes: Sequence[tuple[Design, int]]
    ) -> Rejected | None:
        return self._transact(account, "adjust_stock", changes_to_abi_tuples(changes))

    def set_paused(self, account: str, paused: bool) -> Rejected | None:
        return self._transact(account, "set_paused", paused)

    def set_role(
        self, account: str, party: Party, holder: str, enabled: bool
    ) -> Rejected | None:
        address = self._backend.address(holder)
        return self._transact(account, f"set_{party.value}", address, enabled)

    def transfer_ownership(self, account: str, new_owner: str) -> Rejected | None:
        address = self._backend.address(new_owner)
        return self._transact(account, "transfer_ownership", address)

    def accept_ownership(self, account: str) -> Rejected | None:
        return self._transact(account, "accept_ownership")

    def order(self, order: OrderId) -> OrderView:
        seen = self.call_view("order", order)
        status = STATUS_BY_INDEX[seen["status"]]
        if status is None:
            raise LookupError(f"there is no order {order}")
        return OrderView(
            status=status,
            buyer=to_checksum_address(seen["buyer"]),
            design=Design(seen["shape"], seen["size"], seen["scent"]),
            quantity=seen["quantity"],
            total=seen["total"],
            catalogue_version=seen["catalogue_version"],
            deadline_s=seen["deadline"],
        )

    def sku(self, design: Design) -> Sku | None:
        data = encode_call("sku", design.shape, design.size, design.scent)
        answer = self._backend.call(data)
        if not answer.success:
            if _rejection_from_revert(answer).reason is Reason.UNKNOWN_OPTION:
                return None
            raise RuntimeError(f"sku({design}) failed: {answer.output.hex()}")
        seen = decode_result("sku", answer.output)
        return Sku(design, seen["price"], seen["stock"])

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

    def _transact(
        self, account: str, function: str, *arguments: object
    ) -> Rejected | None:
        answer = self._send(account, 0, function, *arguments)
        return answer if isinstance(answer, Rejected) else None

    def _send(self, account: str, value: int, function: str, *arguments: object) -> Any:
        data = encode_call(function, *arguments)
        answer = self._backend.send(account, data, value)
        if not answer.success:
            return _rejection_from_revert(answer)
        return decode_result(function, answer.output)

    def call_view(self, function: str, *arguments: object) -> Any:
        """Return a view function's decoded result. Raises RuntimeError on a revert."""
        answer = self._backend.call(encode_call(function, *arguments))
        if not answer.success:
            raise RuntimeError(f"the view {function}{arguments} reverted")
        return decode_result(function, answer.output)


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


def _rejection_from_revert(answer: TransactionOutcome) -> Rejected:
    word = revert_reason(answer.output)
    if word is None:
        raise RuntimeError(f"rejected without a reason: 0x{answer.output.hex()}")
    return Rejected(Reason(word))


GAS_LIMIT = 3_000_000
REAL_CHAIN_CAPABILITIES = ContractAdapter.DEFAULT_CAPABILITIES - {
    ShopCapability.FROZEN_TIME,
    ShopCapability.DEEP_POCKETS,
}


class NodeBackend:
    """A backend that deploys a new shop on a chain through JSON-RPC.

    Test vectors refer to accounts by name. Each new name gets the next unused account
    from `accounts`, starting with "owner".

    Each transaction is first simulated to get its result or revert message, and then
    sent and awaited. The backend therefore supports only one caller at a time, and a
    test vector takes about one block per step.

    Use this backend with the module's `REAL_CHAIN_CAPABILITIES`. That set omits
    `FROZEN_TIME`, because a real chain's clock cannot be stopped, and `DEEP_POCKETS`,
    because the accounts' funds are limited.
    """

    def __init__(
        self, url: str, accounts: Sequence[LocalAccount], timeout_s: float = 30.0
    ) -> None:
        self._rpc = JsonRpcClient(url)
        self._timeout_s = timeout_s
        self._unassigned_accounts = list(accounts)
        self._senders: dict[str, tuple[LocalAccount, TransactionSender]] = {}
        owner = self._sender_for("owner")
        created = owner.wait_for_receipt(
            owner.send(b"", creation_code(self._rpc), DEPLOY_GAS)
        )
        self.shop = to_canonical_address(created["contractAddress"])

    def send(self, account: str, data: bytes, value: int) -> TransactionOutcome:
        sender = self._sender_for(account)
        sent = self._eth_call(
            data, {"from": self._checksum_address(account), "value": hex(value)}
        )
        if sent.success:
            sender.wait_for_receipt(sender.send(self.shop, data, GAS_LIMIT, value))
        return sent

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
        to = to_checksum_address(self.shop)
        call = {"to": to, "data": "0x" + data.hex(), **fields}
        try:
            result = self._rpc.call("eth_call", call, "latest")
        except RpcRejectedError as error:
            if not error.data:
                raise
            return TransactionOutcome(
                False, bytes.fromhex(error.data.removeprefix("0x"))
            )
        return TransactionOutcome(True, bytes.fromhex(result.removeprefix("0x")))

    def _checksum_address(self, account: str) -> str:
        self._sender_for(account)
        return str(self._senders[account][0].address)

    def _sender_for(self, account: str) -> TransactionSender:
        if account not in self._senders:
            if not self._unassigned_accounts:
                raise ShopError(
                    "more funded accounts are needed: the vectors use seven"
                )
            local = self._unassigned_accounts.pop(0)
            sender = TransactionSender(self._rpc, local, self._timeout_s)
            self._senders[account] = (local, sender)
        return self._senders[account][1]
