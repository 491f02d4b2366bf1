"""Attempts a double spend: sends two orders paid with the same funds to two nodes.

For example, `spend_twice(running, "node1")` may return {"node1": 0, "node3": 4}. That
means that all 4 nodes finalized the order sent to node3, and none the other order.
"""

import secrets
from concurrent.futures import ThreadPoolExecutor

from eth_account import Account
from eth_utils.address import to_canonical_address

from chandlery.bench.shop.data import sealed_address
from chandlery.bench.targets.launch import ACCOUNTS, SHOP, Running
from chandlery.common.documents import read_json
from chandlery.common.timing import wait_until
from chandlery.shop_contract.artifact import encode_call
from chandlery.shop_contract.deploy import Sender
from chandlery.shop_contract.jsonrpc import JsonRpc, RpcRefusal, quantity
from chandlery.shop_contract.keys import load_demo_accounts
from chandlery.shop_contract.rules.catalogue import default_catalogue

PATIENCE_S = 20.0
ORDER_GAS, TRANSFER_GAS = 400_000, 21_000
# The buyer's account is funded for this multiple of the current gas fee. The margin
# covers a rise in the gas price before the orders are sent.
FEES_RISE = 4


def spend_twice(running: Running, first: str) -> dict[str, int]:
    """Attempt a double spend by sending two conflicting orders concurrently.

    One order goes to the node named `first`, and the other goes to a different node.
    The result has one entry per order. The key is the name of the receiving node, and
    the value is the number of nodes that finalized the order. Raises ShopError or
    TimeoutError if a node is down.
    """
    nodes = {e.component: JsonRpc(e.url) for e in running.descriptor.endpoints}
    names = [*nodes]
    second = names[(names.index(first) + len(names) // 2) % len(names)]
    shop = to_canonical_address(read_json(running.folder / SHOP)["address"])
    design, sku = min(default_catalogue().skus.items())
    _, giver, *_ = load_demo_accounts(running.folder / ACCOUNTS)
    buyer = Account.from_key(secrets.token_bytes(32))
    fees = ORDER_GAS * FEES_RISE * quantity(nodes[first], "eth_gasPrice")
    purse = Sender(nodes[first], giver, PATIENCE_S)
    to = to_canonical_address(buyer.address)
    purse.receipt(purse.send(to, b"", TRANSFER_GAS, sku.price + fees))

    def all_tell(method: str) -> bool:
        return all(
            quantity(node, method, buyer.address, "latest") for node in nodes.values()
        )

    wait_until(lambda: all_tell("eth_getBalance"), "the money", PATIENCE_S)
    # Each `Sender` reads the buyer's nonce from a different node. Both get nonce 0, so
    # their two transactions conflict.
    senders = [Sender(nodes[name], buyer, PATIENCE_S) for name in (first, second)]

    def order(sender: Sender) -> str | None:
        choice = (design.shape, design.size, design.scent, 1, sku.price)
        reference, delivery = secrets.token_bytes(32), sealed_address(0, 0)
        call = encode_call("place", *choice, reference, delivery)
        try:
            return sender.send(shop, call, ORDER_GAS, sku.price)
        # The node has already received the conflicting order from its peers.
        except RpcRefusal:
            return None

    with ThreadPoolExecutor() as at_once:
        orders = [*at_once.map(order, senders)]
    wait_until(lambda: all_tell("eth_getTransactionCount"), "an order", PATIENCE_S)
    return {
        name: sum(counts(node, sent) for node in nodes.values())
        for name, sent in zip((first, second), orders, strict=True)
    }


def counts(node: JsonRpc, sent: str | None) -> bool:
    """Return whether a node has this order in a final block."""
    if sent is None:
        return False
    receipt = node.call("eth_getTransactionReceipt", sent)
    return bool(receipt and receipt["status"] == "0x1")
