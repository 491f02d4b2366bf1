"""Attempts a double spend: sends two orders paid with the same funds to two nodes.

For example, `attempt_double_spend(running, "node1")` may return {"node1": 0, "node3":
4}. That means that all 4 nodes finalized the order sent to node3, and none the other
order.
"""

import secrets
from concurrent.futures import ThreadPoolExecutor

from eth_account import Account
from eth_utils.address import to_canonical_address

from chandlery.bench.targets.launch import (
    ACCOUNTS_FILE,
    SHOP_DEPLOYMENT_FILE,
    RunningTarget,
)
from chandlery.bench.workload.shop import fake_encrypted_address
from chandlery.common.documents import read_json
from chandlery.common.timing import wait_until
from chandlery.shop_contract.artifact import encode_call
from chandlery.shop_contract.deploy import TransactionSender
from chandlery.shop_contract.jsonrpc import (
    JsonRpcClient,
    RpcRejectedError,
    call_rpc_for_integer,
)
from chandlery.shop_contract.keys import load_demo_accounts
from chandlery.shop_contract.rules.catalogue import default_catalogue

FINALITY_TIMEOUT_S = 20.0
ORDER_GAS = 400_000
TRANSFER_GAS = 21_000
# The buyer's account is funded for this multiple of the current gas fee. The margin
# covers a rise in the gas price before the orders are sent.
FEE_HEADROOM_FACTOR = 4


def attempt_double_spend(running: RunningTarget, first: str) -> dict[str, int]:
    """Attempt a double spend by sending two conflicting orders concurrently.

    One order goes to the node named `first`, and the other goes to a different node.
    The result has one entry per order. The key is the name of the receiving node, and
    the value is the number of nodes that finalized the order. Raises ShopError or
    TimeoutError if a node is down.
    """
    nodes = {e.component: JsonRpcClient(e.url) for e in running.descriptor.endpoints}
    names = [*nodes]
    second = names[(names.index(first) + len(names) // 2) % len(names)]
    shop = to_canonical_address(
        read_json(running.folder / SHOP_DEPLOYMENT_FILE)["address"]
    )
    design, sku = min(default_catalogue().skus.items())
    _, funder, *_ = load_demo_accounts(running.folder / ACCOUNTS_FILE)
    buyer = Account.from_key(secrets.token_bytes(32))
    gas_price = call_rpc_for_integer(nodes[first], "eth_gasPrice")
    fees = ORDER_GAS * FEE_HEADROOM_FACTOR * gas_price
    funder_sender = TransactionSender(nodes[first], funder, FINALITY_TIMEOUT_S)
    to = to_canonical_address(buyer.address)
    funder_sender.wait_for_receipt(
        funder_sender.send(to, b"", TRANSFER_GAS, sku.price + fees)
    )

    def all_nonzero(method: str) -> bool:
        return all(
            call_rpc_for_integer(node, method, buyer.address, "latest")
            for node in nodes.values()
        )

    wait_until(lambda: all_nonzero("eth_getBalance"), "the money", FINALITY_TIMEOUT_S)
    # Each `TransactionSender` reads the buyer's nonce from a different node. Both get
    # nonce 0, so their two transactions conflict.
    senders = [
        TransactionSender(nodes[name], buyer, FINALITY_TIMEOUT_S)
        for name in (first, second)
    ]

    def send_order(sender: TransactionSender) -> str | None:
        order_args = (design.shape, design.size, design.scent, 1, sku.price)
        reference = secrets.token_bytes(32)
        delivery = fake_encrypted_address(0, 0)
        call = encode_call("place", *order_args, reference, delivery)
        try:
            return sender.send(shop, call, ORDER_GAS, sku.price)
        # The node has already received the conflicting order from its peers.
        except RpcRejectedError:
            return None

    with ThreadPoolExecutor() as executor:
        tx_hashes = [*executor.map(send_order, senders)]
    wait_until(
        lambda: all_nonzero("eth_getTransactionCount"), "an order", FINALITY_TIMEOUT_S
    )
    return {
        name: sum(is_order_final_on_node(node, tx_hash) for node in nodes.values())
        for name, tx_hash in zip((first, second), tx_hashes, strict=True)
    }


def is_order_final_on_node(node: JsonRpcClient, sent: str | None) -> bool:
    """Return whether a node has this order in a final block."""
    if sent is None:
        return False
    receipt = node.call("eth_getTransactionReceipt", sent)
    return bool(receipt and receipt["status"] == "0x1")
