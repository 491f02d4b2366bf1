"""The customers' calls to the shop's contract, and the final audit.

The audit reads the orders back after the load. It compares the OrderPlaced events with
the orders in contract storage. Everything is read at one block height, because an
overloaded chain is still processing pending transactions. The audit uses the highest
height that any node has reported, because a restarted node may lag. Each node is given
time to reach that height and is queried separately. Orders and money are then read from
the nodes that agree on the block hash.
"""

from collections.abc import Sequence
from typing import Any

from eth_utils.address import to_canonical_address

from chandlery.bench.clients.chain import ViewFunctionCall
from chandlery.bench.clients.nodes import (
    NodeClient,
    PreparedBatch,
)
from chandlery.bench.clients.state import read_block_hashes, read_logs
from chandlery.bench.clients.wallets import UnsignedTransaction
from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import ReplicaState, StoredAddress, StoredOrder
from chandlery.bench.shop.data import CandleDesign
from chandlery.bench.workload.schedule import Session
from chandlery.bench.workload.shop import address_written_by_step
from chandlery.shop_contract.artifact import (
    ORDER_STATUS_BY_INDEX,
    decode_event,
    decode_return_value,
    encode_call,
    event_topic,
)

ORDERS_PER_PAGE = 64

SELECTOR_BY_VIEW_FUNCTION = {
    function: "0x" + encode_call(function, key)[:4].hex()
    for function, key in (("order", 0), ("profile", bytes(20)))
}
PLACE_ORDER_CALL_TEMPLATE = encode_call("place", 0, 0, 0, 0, 0, bytes(32), b"")
"""A template for the call data of an order; only its first six 32-byte words vary.

The template avoids the ABI encoder, which takes longer than signing. That matters under
heavy load, when most orders are encoded and signed during the measurement.
"""
ORDER_PLACED_TOPIC = "0x" + event_topic("OrderPlaced").hex()
# The hex digits of the order total: the fifth word in the OrderPlaced event's data.
ORDER_TOTAL_POSITION_IN_LOG = slice(2 + 4 * 64, 2 + 5 * 64)
# The same for the result of the function `order`, in which it is the seventh word.
ORDER_TOTAL_POSITION_IN_RESULT = slice(2 + 6 * 64, 2 + 7 * 64)


class ShopContract:
    """The deployed shop contract. `gas_limit_by_function` maps function names to their
    gas limits.
    """

    def __init__(self, address: str) -> None:
        self.address = address
        self._address_bytes = to_canonical_address(address)
        self.candle_designs: list[CandleDesign] = []
        self.catalogue_view_call = self.build_view_call(
            "catalogue"
        )  # the call that reads the product options
        self.stock_view_calls: list[
            ViewFunctionCall
        ] = []  # the calls that read all prices and stock
        # The batch of all calls needed to display the catalogue.
        self.catalogue_request_batch = PreparedBatch([self.catalogue_view_call])
        self.total_stock = 0
        self.gas_limit_by_function = {"place": 1_000_000, "set_profile": 300_000}

    def build_view_call(self, function: str, *arguments: object) -> ViewFunctionCall:
        """Build the eth_call request for a read-only contract function."""
        data = "0x" + encode_call(function, *arguments).hex()
        return "eth_call", ({"to": self.address, "data": data}, "latest")

    def build_one_argument_view_call(self, function: str, key: int) -> ViewFunctionCall:
        """Build the eth_call request for a read-only contract function whose one
        argument is a number or an address. This is faster than using the ABI encoder.
        """
        data = f"{SELECTOR_BY_VIEW_FUNCTION[function]}{key:064x}"
        return "eth_call", ({"to": self.address, "data": data}, "latest")

    def decode_result(self, function: str, result: Any) -> Any:
        """Decode the result of a read-only contract call. Raises BenchError if the
        result is empty.
        """
        if not isinstance(result, str) or result == "0x":
            raise BenchError(
                f"the contract at {self.address} does not answer {function}: {result}; "
                "is the shop deployed there?"
            )
        return decode_return_value(function, bytes.fromhex(result[2:]))

    def update_catalogue(
        self, shelves: Sequence[list[dict[str, int]]], scents: int
    ) -> int:
        """Store the catalogue's designs, prices and stock, and return the lowest stock
        of any design.

        `shelves` holds one result of the contract function `shelf` for each candle
        shape.
        """
        self.candle_designs = [
            CandleDesign(shape, index // scents, index % scents, sku["price"])
            for shape, skus in enumerate(shelves)
            for index, sku in enumerate(skus)
            if sku["price"] > 0
        ]
        self.stock_view_calls = [
            self.build_view_call("shelf", shape) for shape in range(len(shelves))
        ]
        self.catalogue_request_batch = PreparedBatch(
            [self.catalogue_view_call, *self.stock_view_calls]
        )
        stocks = [sku["stock"] for skus in shelves for sku in skus]
        self.total_stock = sum(stocks)
        return min(stocks, default=0)

    def build_call_for_step(
        self, session: Session, position: int
    ) -> UnsignedTransaction:
        """Build the contract call for a step that orders or changes an address."""
        step = session.steps[position]
        if step.operation == "change_address":
            return self.build_set_profile_call(
                address_written_by_step(session.number, position)
            )
        design = self.candle_designs[step.catalogue_index]
        words = design.shape, design.size, design.scent, step.quantity, design.price
        encoded_args = b"".join([word.to_bytes(32) for word in words])
        data = (
            PLACE_ORDER_CALL_TEMPLATE[:4]
            + encoded_args
            + bytes.fromhex(step.idempotency_key)
            + PLACE_ORDER_CALL_TEMPLATE[-64:]
        )
        value = design.price * step.quantity
        return UnsignedTransaction(
            self._address_bytes, value, data, self.gas_limit_by_function["place"]
        )

    def build_set_profile_call(self, envelope: bytes) -> UnsignedTransaction:
        """Return the contract call that sets the caller's delivery address."""
        data = encode_call("set_profile", envelope)
        return UnsignedTransaction(
            self._address_bytes, 0, data, self.gas_limit_by_function["set_profile"]
        )

    def build_log_filter_for_orders(self, first: int, last: int) -> dict[str, Any]:
        """Return the log filter for OrderPlaced events in a range of blocks."""
        return {
            "address": self.address,
            "topics": [ORDER_PLACED_TOPIC],
            "fromBlock": hex(first),
            "toBlock": hex(last),
        }


def decode_order_placed(log: dict[str, Any]) -> dict[str, Any] | None:
    """Return the fields of an OrderPlaced log, or None for any other log."""
    topics = [bytes.fromhex(topic[2:]) for topic in log["topics"]]
    event = decode_event(topics, bytes.fromhex(log["data"][2:]))
    return event[1] if event is not None and event[0] == "OrderPlaced" else None


def order_from_logs(logs: Sequence[dict[str, Any]]) -> tuple[int, int] | None:
    """Return the id and total of the order in a receipt's logs, or None.

    Only these two values are parsed here. The whole event is decoded and checked after
    the load.
    """
    for log in logs:
        if log["topics"][:1] == [ORDER_PLACED_TOPIC]:
            return int(log["topics"][1], 16), int(
                log["data"][ORDER_TOTAL_POSITION_IN_LOG], 16
            )
    return None


def total_of_tracked_order(result: Any) -> int | None:
    """Return the total in a result of the function `order`, or None if it shows no
    order. A node that is behind does not have the order yet.
    """
    try:
        return int(result[ORDER_TOTAL_POSITION_IN_RESULT], 16) or None
    except TypeError, ValueError, KeyError:
        return None


def order_status_name(number: int) -> str:
    """Return the name of an order status."""
    status = ORDER_STATUS_BY_INDEX[number]
    return "none" if status is None else status.value


async def read_orders(
    nodes: NodeClient,
    shop: ShopContract,
    customers: dict[str, int],
    blocks: tuple[int, int],
    before: int = 0,
) -> tuple[StoredOrder, ...]:
    """Return the contract's orders in a range of heights, oldest first.

    `before` is the number of orders that precede the range. Raises BenchError if the
    events disagree with the contract's own count.
    """
    first_block, height = blocks
    logs = await read_logs(
        nodes,
        shop.build_log_filter_for_orders(first_block, height),
        first_block,
        height,
    )
    events = [event for log in logs if (event := decode_order_placed(log)) is not None]
    block_tag = hex(height)
    count = await count_orders(nodes, shop, height)
    if count - before != len(events):
        raise BenchError(
            f"the contract counts {count - before} orders, its log {len(events)}"
        )
    orders = []
    for first_id in range(before + 1, count + 1, ORDERS_PER_PAGE):
        result = await _call_view(
            nodes, shop, "orders", first_id, ORDERS_PER_PAGE, at=block_tag
        )
        orders += shop.decode_result("orders", result)
    return tuple(
        _build_stored_order(event, order, customers)
        for event, order in zip(events, orders, strict=True)
    )


async def count_orders(nodes: NodeClient, shop: ShopContract, height: int) -> int:
    """Return the contract's total number of orders at a height."""
    result = await _call_view(nodes, shop, "order_count", at=hex(height))
    count: int = shop.decode_result("order_count", result)
    return count


def _build_stored_order(
    event: dict[str, Any], order: dict[str, Any], customers: dict[str, int]
) -> StoredOrder:
    """Combine an order's OrderPlaced event with its record in contract storage. If the
    two disagree, the amount is set to -1, so that the later check of amounts fails.
    """
    is_consistent = (
        event["total"] == order["total"] and event["buyer"] == order["buyer"]
    )
    return StoredOrder(
        order_id=str(event["order_id"]),
        reference=event["reference"].hex(),
        customer=customers.get(event["buyer"].lower(), -1),
        status=order_status_name(order["status"]),
        amount=event["total"] if is_consistent else -1,
        quantity=order["quantity"],
    )


async def read_addresses(
    nodes: NodeClient, shop: ShopContract, customers: dict[str, int], height: int
) -> tuple[StoredAddress, ...]:
    """Return the digest that the contract stores of each customer's address."""
    views = [
        shop.build_one_argument_view_call("profile", int(account, 16))
        for account in customers
    ]
    calls = [(method, (call, hex(height))) for method, (call, _) in views]
    results = await nodes.call_batch_on_any_node(calls)
    return tuple(
        StoredAddress(customer, shop.decode_result("profile", result).hex())
        for customer, result in zip(customers.values(), results, strict=True)
    )


async def read_escrow_balance(
    nodes: NodeClient, shop: ShopContract, height: int
) -> int:
    """Return the contract's balance minus its pending refunds and payouts."""
    block_tag = hex(height)
    balance = int(
        await nodes.call_any_node("eth_getBalance", shop.address, block_tag), 16
    )
    owed: int = shop.decode_result(
        "owed_total", await _call_view(nodes, shop, "owed_total", at=block_tag)
    )
    escrowed: int = shop.decode_result(
        "escrowed", await _call_view(nodes, shop, "escrowed", at=block_tag)
    )
    if escrowed > balance - owed:
        raise BenchError(f"escrow {escrowed} exceeds balance {balance} less {owed}")
    return balance - owed


async def read_catalogue(
    nodes: NodeClient, shop: ShopContract, height: int | None = None
) -> int:
    """Refresh the designs and stock at a height (by default the latest), and return the
    lowest stock.
    """
    block_tag = "latest" if height is None else hex(height)
    catalogue = shop.decode_result(
        "catalogue", await _call_view(nodes, shop, "catalogue", at=block_tag)
    )
    skus_by_shape = [
        shop.decode_result(
            "shelf", await _call_view(nodes, shop, "shelf", shape, at=block_tag)
        )
        for shape in range(len(catalogue["shapes"]))
    ]
    return shop.update_catalogue(skus_by_shape, len(catalogue["scents"]))


async def read_node_states(
    nodes: NodeClient, shop: ShopContract, components: list[str], height: int
) -> tuple[ReplicaState, ...]:
    """Return each node's block hash and order count at one height."""

    async def count_on_node(node: int) -> int:
        method, (call, _) = shop.build_view_call("order_count")
        result = await nodes.call(node, method, call, hex(height))
        if result == "0x":  # The chain has lost the contract.
            return 0
        return int(shop.decode_result("order_count", result))

    return await read_block_hashes(nodes, components, height, count_on_node)


async def call_view(
    nodes: NodeClient, shop: ShopContract, function: str, *arguments: object
) -> Any:
    """Return the decoded result of a read-only function at the latest block."""
    result = await _call_view(nodes, shop, function, *arguments)
    return shop.decode_result(function, result)


async def _call_view(
    nodes: NodeClient,
    shop: ShopContract,
    function: str,
    *arguments: object,
    at: str = "latest",
) -> Any:
    method, (call, _) = shop.build_view_call(function, *arguments)
    return await nodes.call_any_node(method, call, at)
