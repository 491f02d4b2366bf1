"""The customers' wallets, their calls to the shop's contract, and the final audit.

An account's transactions must be sent in nonce order. The schedule determines the
nonces in advance, so orders are signed before the load. If a customer leaves early and
skips a transaction, the later ones are signed again on demand. The number and CPU time
of these signatures are recorded. With each new transaction, the wallet also sends its
pending transactions that the chosen node has not accepted, because the node that had
them may have crashed. A transaction that no node ever accepted is abandoned, and its
nonce is reused.

Transactions follow EIP-1559, or EIP-155 on chains before London. Keys are derived from
a seed and must never hold real money. Signatures are deterministic (RFC 6979), so equal
seeds give equal bytes.

The audit reads the orders back after the load. It compares the OrderPlaced events with
the orders in contract storage. Everything is read at one block height, because an
overloaded chain is still processing pending transactions. The audit uses the highest
height that any node has reported, because a restarted node may lag. Each node is given
time to reach that height and is queried separately. Orders and money are then read from
the nodes that agree on the block hash.
"""

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import accumulate, islice
from typing import Any

from eth_utils.address import to_canonical_address

from chandlery.bench.clients.interface import Design
from chandlery.bench.clients.nodes import (
    Batch,
    Nodes,
    RpcRefusal,
    behind,
    newest_height,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import OrderFact, Witness
from chandlery.bench.workload.schedule import Session, sealed_address
from chandlery.common.ethereum import rlp, secp256k1
from chandlery.common.ethereum.keccak import keccak256
from chandlery.common.rpc_limits import RATE
from chandlery.shop_contract.artifact import (
    STATUSES,
    decode_event,
    decode_result,
    encode_call,
    event_topic,
)

DYNAMIC_FEE_TYPE = b"\x02"
TRANSFER_GAS = 21_000
# Maximum number of transactions to sign before the load; each takes about 1 kB of
# memory.
SIGNED_AHEAD_MAX = 100_000
FINAL_KEPT_MAX = 10_000
Items = Sequence[int | bytes | list[bytes]]  # a transaction's RLP fields


@dataclass(frozen=True, slots=True)
class Fees:
    """The chain id and the fee limits, in wei, for signing transactions.

    `priority_fee` is None on a chain without EIP-1559. `max_fee` is then the gas price.
    """

    chain_id: int
    max_fee: int
    priority_fee: int | None


@dataclass(frozen=True, slots=True)
class Signed:
    """A signed transaction: its bytes and its hash, as 0x hex for JSON-RPC."""

    raw: str
    digest: str
    nonce: int
    sender: str = ""


class Account:
    """One key pair and its address."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self.address_bytes = keccak256(secp256k1.public_key(secret)[1:])[-20:]
        self.address = "0x" + self.address_bytes.hex()

    @classmethod
    def derived(cls, seed: str, number: int) -> "Account":
        """Derive the account with this number from a seed."""
        return cls(keccak256(f"{seed}/{number}".encode()))

    def sign(self, fees: Fees, nonce: int, call: "Call") -> Signed:
        """Sign one transaction."""
        what: Items = [fees.max_fee, call.gas, call.to, call.value, call.data]
        # Legacy transaction (EIP-155): the chain id is part of the signed payload, and
        # is also encoded in the signature's v value.
        if fees.priority_fee is None:
            payload = _encode([nonce, *what, fees.chain_id, 0, 0])
            parity, r, s = self._signature(payload)
            raw = _encode([nonce, *what, 35 + 2 * fees.chain_id + parity, r, s])
        else:
            fields: Items = [fees.chain_id, nonce, fees.priority_fee, *what, []]
            payload = DYNAMIC_FEE_TYPE + _encode(fields)
            raw = DYNAMIC_FEE_TYPE + _encode([*fields, *self._signature(payload)])
        digest = "0x" + keccak256(raw).hex()
        return Signed("0x" + raw.hex(), digest, nonce, self.address)

    def _signature(self, payload: bytes) -> list[int]:
        """Sign a payload and return the y parity, r and s."""
        made = secp256k1.sign(keccak256(payload), self._secret)
        r, s = made[:32], made[32:64]
        return [made[64], int.from_bytes(r, "big"), int.from_bytes(s, "big")]


@dataclass(frozen=True, slots=True)
class Call:
    """The content of a transaction: `to` is 20 bytes, `value` in wei."""

    to: bytes
    value: int
    data: bytes
    gas: int


def _encode(fields: Items) -> bytes:
    return rlp.encode_list(
        rlp.encode_int(field) if isinstance(field, int) else rlp.encode(field)
        for field in fields
    )


# Identifies a step by its session number and its index within the session.
Key = tuple[int, int]
MakeCall = Callable[[Session, int], Call]


def _due_s(session: Session) -> Iterator[float]:
    """Return the start times of a session's steps, assuming zero latency."""
    thinking_s = (step.think_ms / 1000 for step in session.steps[1:])
    return accumulate(thinking_s, initial=session.start_s)


class Wallets:
    """All customers' accounts and transactions."""

    def __init__(self, accounts: Sequence[Account], fees: Fees) -> None:
        self.accounts = list(accounts)
        self.numbers = {account.address: n for n, account in enumerate(accounts)}
        self._fees = fees
        self._next_nonce = [0] * len(self.accounts)
        self._signed: dict[Key, Signed] = {}
        self._used: dict[Key, Signed] = {}
        self._keys: dict[str, Key] = {}
        self._unresolved: list[dict[int, Signed]] = [{} for _ in self.accounts]
        self._sent: dict[str, set[int]] = {}
        self._final: deque[str] = deque()
        self._under_way: Counter[str] = Counter()
        self.signed_count = 0
        self.signed_anew = 0
        self.signing_cpu_s = 0.0

    def start_at(self, nonces: Sequence[int]) -> None:
        """Set each account's next nonce, as read from the chain."""
        self._next_nonce = list(nonces)

    def sign_next(self, customer: int, call: Call) -> Signed:
        """Sign a transaction that is not in the load's schedule, using the customer's
        next nonce.
        """
        signed = self._sign(customer, self._next_nonce[customer], call)
        self._next_nonce[customer] += 1
        return signed

    def sign_plan(
        self, plan: Sequence[Session], writes: Sequence[str], make_call: MakeCall
    ) -> None:
        """Sign the first SIGNED_AHEAD_MAX scheduled transactions in advance.

        Each transaction gets the nonce that it will need if every operation succeeds
        immediately. Nonces are assigned by the scheduled time of each step, not by
        session, because a customer's sessions can overlap.
        """
        planned = (
            (due_s, session, position)
            for session in plan
            for position, due_s in enumerate(_due_s(session))
            if session.steps[position].operation in writes
        )
        first = sorted(islice(planned, SIGNED_AHEAD_MAX), key=lambda one: one[0])
        nonces = list(self._next_nonce)
        for _, session, position in first:
            self._signed[session.number, position] = self._sign(
                session.customer, nonces[session.customer], make_call(session, position)
            )
            nonces[session.customer] += 1

    def transaction(
        self, session: Session, position: int, make_call: MakeCall
    ) -> Signed:
        """Return the signed transaction for a session's step. Retries of the step get
        the same transaction.
        """
        key = (session.number, position)
        if key in self._used:
            return self._used[key]
        customer = session.customer
        self._give_up_unsent(customer)
        nonce = self._next_nonce[customer]
        signed = self._signed.get(key)
        if signed is None or signed.nonce != nonce:
            self.signed_anew += signed is not None
            signed = self._sign(customer, nonce, make_call(session, position))
        self._next_nonce[customer] += 1
        self._used[key] = signed
        self._keys[signed.digest] = key
        self._unresolved[customer][nonce] = signed
        return signed

    @contextmanager
    def attempt(self, signed: Signed) -> Iterator[None]:
        """Reserve a transaction's nonce while the transaction is being sent.

        A customer can have several concurrent sessions. Without the reservation,
        another session could reuse the nonce.
        """
        self._under_way[signed.digest] += 1
        try:
            yield
        finally:
            self._under_way[signed.digest] -= 1
            if not self._under_way[signed.digest]:
                del self._under_way[signed.digest]

    def sent(self, signed: Signed, node: int | None = None) -> None:
        """Record that `node` accepted a transaction. Pass None if the transaction was
        sent but it is unknown whether any node accepted it.
        """
        accepted = self._sent.setdefault(signed.digest, set())
        if node is not None:
            accepted.add(node)

    def resolved(self, customer: int, signed: Signed) -> str | None:
        """Record that a transaction is final or never will be.

        Only the last FINAL_KEPT_MAX such transactions are remembered. If this call
        evicts the oldest one, its hash is returned.
        """
        if self._unresolved[customer].pop(signed.nonce, None) is not None:
            self._final.append(signed.digest)
        if len(self._final) <= FINAL_KEPT_MAX:
            return None
        oldest = self._final.popleft()
        self._sent.pop(oldest, None)
        if (key := self._keys.pop(oldest, None)) is not None:
            self._used.pop(key, None)
            self._signed.pop(key, None)
        return oldest

    def rebroadcast(
        self, customer: int, before_nonce: int, node: int | None = None
    ) -> list[Signed]:
        """Return the customer's pending transactions below `before_nonce`, in nonce
        order. If `node` is given, leave out those that the node has already accepted.
        """
        waiting = self._unresolved[customer]
        earlier = [waiting[nonce] for nonce in sorted(waiting) if nonce < before_nonce]
        return [one for one in earlier if node not in self._sent.get(one.digest, ())]

    def is_waited_for(self, session: Session, position: int) -> bool:
        """Return whether this step of the session sent a transaction without a receipt
        so far, although the same customer has since signed a later one.

        The earlier transaction may never have reached a node. The client therefore
        resends it with the later one, so that no nonce is missing.
        """
        signed = self._used.get((session.number, position))
        waiting = self._unresolved[session.customer]
        return (
            signed is not None
            and signed.nonce in waiting
            and any(nonce > signed.nonce for nonce in waiting)
        )

    def _give_up_unsent(self, customer: int) -> None:
        """Discard a customer's newest transactions if they certainly reached no node,
        so that their nonces can be reused.
        """
        waiting = self._unresolved[customer]
        while last := waiting.get(self._next_nonce[customer] - 1):
            if last.digest in self._sent or last.digest in self._under_way:
                return
            del waiting[last.nonce]
            # Forget the transaction, so that a retry of its step is signed with a new
            # nonce.
            self._used.pop(self._keys.pop(last.digest), None)
            self._next_nonce[customer] = last.nonce

    def _sign(self, customer: int, nonce: int, call: Call) -> Signed:
        began_ns = time.thread_time_ns()
        signed = self.accounts[customer].sign(self._fees, nonce, call)
        self.signing_cpu_s += (time.thread_time_ns() - began_ns) / 1e9
        self.signed_count += 1
        return signed


ORDERS_A_PAGE = 64
GAS_MARGIN = 1.3

# The JSON-RPC method and parameters of a read-only contract call.
View = tuple[str, tuple[Any, ...]]
LOG_SPAN_BLOCKS = 500
NO_DIGEST = ""
KEYED_VIEWS = {
    function: "0x" + encode_call(function, key)[:4].hex()
    for function, key in (("order", 0), ("profile", bytes(20)))
}
PLACE = encode_call("place", 0, 0, 0, 0, 0, bytes(32), b"")
"""A template for the call data of an order; only its first six 32-byte words vary.

The template avoids the ABI encoder, which takes longer than signing. That matters under
heavy load, when most orders are encoded and signed during the measurement.
"""
PLACED = "0x" + event_topic("OrderPlaced").hex()
# The hex digits of the order total: the fifth word in the OrderPlaced event's data.
TOTAL_DIGITS = slice(2 + 4 * 64, 2 + 5 * 64)


class Shop:
    """The deployed shop contract. `gas` maps function names to their gas limits."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._to = to_canonical_address(address)
        self.designs: list[Design] = []
        self.names = self.view("catalogue")  # the call that reads the product options
        self.shelves: list[View] = []  # the calls that read all prices and stock
        # The batch of all calls needed to display the catalogue.
        self.look = Batch([self.names])
        self.stock = 0
        self.gas = {"place": 1_000_000, "set_profile": 300_000}

    def view(self, function: str, *arguments: object) -> View:
        """Build the eth_call request for a read-only contract function."""
        data = "0x" + encode_call(function, *arguments).hex()
        return "eth_call", ({"to": self.address, "data": data}, "latest")

    def view_of(self, function: str, key: int) -> View:
        """Build the eth_call request for a read-only contract function whose one
        argument is a number or an address. This is faster than using the ABI encoder.
        """
        data = f"{KEYED_VIEWS[function]}{key:064x}"
        return "eth_call", ({"to": self.address, "data": data}, "latest")

    def read(self, function: str, result: Any) -> Any:
        """Decode the result of a read-only contract call. Raises BenchError if the
        result is empty.
        """
        if not isinstance(result, str) or result == "0x":
            raise BenchError(
                f"the contract at {self.address} does not answer {function}: {result}; "
                "is the shop deployed there?"
            )
        return decode_result(function, bytes.fromhex(result[2:]))

    def take_shelves(self, shelves: Sequence[list[dict[str, int]]], scents: int) -> int:
        """Store the catalogue's designs, prices and stock, and return the lowest stock
        of any design.

        `shelves` holds one result of the contract function `shelf` for each candle
        shape.
        """
        self.designs = [
            Design(shape, index // scents, index % scents, sku["price"])
            for shape, shelf in enumerate(shelves)
            for index, sku in enumerate(shelf)
            if sku["price"] > 0
        ]
        self.shelves = [self.view("shelf", shape) for shape in range(len(shelves))]
        self.look = Batch([self.names, *self.shelves])
        stocks = [sku["stock"] for shelf in shelves for sku in shelf]
        self.stock = sum(stocks)
        return min(stocks, default=0)

    def call_of(self, session: Session, position: int) -> Call:
        """Build the contract call for a step that orders or changes an address."""
        step = session.steps[position]
        if step.operation == "change_address":
            return self.profile_call(sealed_address(session.number, position + 1))
        design = self.designs[step.design]
        words = design.shape, design.size, design.scent, step.quantity, design.price
        chosen = b"".join([word.to_bytes(32) for word in words])
        data = PLACE[:4] + chosen + bytes.fromhex(step.reference) + PLACE[-64:]
        value = design.price * step.quantity
        return Call(self._to, value, data, self.gas["place"])

    def profile_call(self, envelope: bytes) -> Call:
        """Return the contract call that sets the caller's delivery address."""
        data = encode_call("set_profile", envelope)
        return Call(self._to, 0, data, self.gas["set_profile"])

    def placed_filter(self, first: int, last: int) -> dict[str, Any]:
        """Return the log filter for OrderPlaced events in a range of blocks."""
        return {
            "address": self.address,
            "topics": [PLACED],
            "fromBlock": hex(first),
            "toBlock": hex(last),
        }


def placed_of(log: dict[str, Any]) -> dict[str, Any] | None:
    """Return the fields of an OrderPlaced log, or None for any other log."""
    topics = [bytes.fromhex(topic[2:]) for topic in log["topics"]]
    event = decode_event(topics, bytes.fromhex(log["data"][2:]))
    return event[1] if event is not None and event[0] == "OrderPlaced" else None


def order_in(logs: Sequence[dict[str, Any]]) -> tuple[int, int] | None:
    """Return the id and total of the order in a receipt's logs, or None.

    Only these two values are parsed here. The whole event is decoded and checked after
    the load.
    """
    for log in logs:
        if log["topics"][:1] == [PLACED]:
            return int(log["topics"][1], 16), int(log["data"][TOTAL_DIGITS], 16)
    return None


def status_word(number: int) -> str:
    """Return the name of an order status."""
    status = STATUSES[number]
    return "none" if status is None else status.value


async def read_height(nodes: Nodes, seen: int = 0) -> int:
    """Return the highest height that any node reports, and at least `seen`."""
    return await newest_height(nodes, seen)


def agreeing(nodes: Nodes, witnesses: Sequence[Witness]) -> Nodes:
    """Return the largest group of nodes that report the same state."""
    told = [witness.digest for witness in witnesses]
    digests = Counter(digest for digest in told if digest != NO_DIGEST)
    if not digests:
        positions = "; ".join(f"{w.component} {w.position}" for w in witnesses)
        raise BenchError(f"no node shows the chain's newest block: {positions}")
    most = digests.most_common(1)[0][0]
    return nodes.only([node for node, digest in enumerate(told) if digest == most])


async def read_orders(
    nodes: Nodes,
    shop: Shop,
    customers: dict[str, int],
    blocks: tuple[int, int],
    before: int = 0,
) -> tuple[OrderFact, ...]:
    """Return the contract's orders in a range of heights, oldest first.

    `before` is the number of orders that precede the range. Raises BenchError if the
    events disagree with the contract's own count.
    """
    since, height = blocks
    placed: list[dict[str, Any]] = []
    span = nodes.limits.log_blocks or LOG_SPAN_BLOCKS
    for first in range(since, height + 1, span):
        last = min(first + span - 1, height)
        logs = await _placed_logs(nodes, shop, first, last)
        placed += [event for log in logs if (event := placed_of(log)) is not None]
    at = hex(height)
    count = await count_orders(nodes, shop, height)
    if count - before != len(placed):
        raise BenchError(
            f"the contract counts {count - before} orders, its log {len(placed)}"
        )
    stored = []
    for first in range(before + 1, count + 1, ORDERS_A_PAGE):
        result = await _view(nodes, shop, "orders", first, ORDERS_A_PAGE, at=at)
        stored += shop.read("orders", result)
    return tuple(
        _fact(event, order, customers)
        for event, order in zip(placed, stored, strict=True)
    )


async def count_orders(nodes: Nodes, shop: Shop, height: int) -> int:
    """Return the contract's total number of orders at a height."""
    view = await _view(nodes, shop, "order_count", at=hex(height))
    count: int = shop.read("order_count", view)
    return count


async def _placed_logs(nodes: Nodes, shop: Shop, first: int, last: int) -> list[Any]:
    """Return the OrderPlaced events in a range of blocks, oldest first. A range that
    exceeds the node's limit is queried in halves.
    """
    try:
        logs = await nodes.anywhere("eth_getLogs", shop.placed_filter(first, last))
        return list(logs)
    except RpcRefusal as refusal:
        if first == last or refusal.limit == RATE:
            raise
    middle = (first + last) // 2
    earlier = await _placed_logs(nodes, shop, first, middle)
    return earlier + await _placed_logs(nodes, shop, middle + 1, last)


def _fact(
    event: dict[str, Any], order: dict[str, Any], customers: dict[str, int]
) -> OrderFact:
    """Combine an order's OrderPlaced event with its record in contract storage. If the
    two disagree, the amount is set to -1, so that the later check of amounts fails.
    """
    agree = event["total"] == order["total"] and event["buyer"] == order["buyer"]
    return OrderFact(
        order=str(event["order_id"]),
        reference=event["reference"].hex(),
        customer=customers.get(event["buyer"].lower(), -1),
        status=status_word(order["status"]),
        amount=event["total"] if agree else -1,
        quantity=order["quantity"],
    )


async def read_money(nodes: Nodes, shop: Shop, height: int) -> int:
    """Return the contract's balance minus its pending refunds and payouts."""
    at = hex(height)
    balance = int(await nodes.anywhere("eth_getBalance", shop.address, at), 16)
    owed: int = shop.read("owed_total", await _view(nodes, shop, "owed_total", at=at))
    escrowed: int = shop.read("escrowed", await _view(nodes, shop, "escrowed", at=at))
    if escrowed > balance - owed:
        raise BenchError(f"escrow {escrowed} exceeds balance {balance} less {owed}")
    return balance - owed


async def read_shelves(nodes: Nodes, shop: Shop, height: int | None = None) -> int:
    """Refresh the designs and stock at a height (by default the latest), and return the
    lowest stock.
    """
    at = "latest" if height is None else hex(height)
    names = shop.read("catalogue", await _view(nodes, shop, "catalogue", at=at))
    shelves = [
        shop.read("shelf", await _view(nodes, shop, "shelf", shape, at=at))
        for shape in range(len(names["shapes"]))
    ]
    return shop.take_shelves(shelves, len(names["scents"]))


async def read_witnesses(
    nodes: Nodes, shop: Shop, components: list[str], height: int
) -> tuple[Witness, ...]:
    """Return each node's block hash and order count at one height. For a node that does
    not reach the height, the entry holds the reason instead.
    """
    return tuple(
        await asyncio.gather(
            *(
                _witness(nodes, node, shop, (component, height))
                for node, component in enumerate(components)
            )
        )
    )


async def _witness(nodes: Nodes, node: int, shop: Shop, at: tuple[str, int]) -> Witness:
    component, height = at
    problem = await behind(nodes, node, height)
    if problem is None:
        try:
            tag = hex(height)
            block = await nodes.call(node, "eth_getBlockByNumber", tag, False)
            method, (call, _) = shop.view("order_count")
            count = shop.read("order_count", await nodes.call(node, method, call, tag))
            return Witness(component, count, f"block {height}", str(block["hash"]))
        except (BenchError, TypeError, KeyError) as error:
            problem = f"shows no block {height}: {error}"
    return Witness(component, -1, problem, NO_DIGEST)


async def _view(
    nodes: Nodes, shop: Shop, function: str, *arguments: object, at: str = "latest"
) -> Any:
    method, (call, _) = shop.view(function, *arguments)
    return await nodes.anywhere(method, call, at)
