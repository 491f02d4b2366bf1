"""Creates an order's receipt, which holds the order's events and their Merkle proofs.

`chandlery verify` checks a receipt offline; node/chain/proofs.py defines the format. On
a node with a log index, finding the events takes at most two requests.
"""

import re
from collections.abc import Iterator
from typing import Any

from eth_utils.address import to_canonical_address

from chandlery.common.documents import parse_json
from chandlery.common.endpoints import parse_endpoint_url
from chandlery.common.http_client import fetch
from chandlery.common.redaction import redact_url
from chandlery.shop_contract.artifact import (
    ORDER_STATUS_BY_INDEX,
    decode_event,
    event_topic,
)
from chandlery.shop_contract.jsonrpc import (
    EXIT_USAGE,
    JsonRpcClient,
    RpcRejectedError,
    ShopError,
    call_rpc_for_integer,
)

RECEIPT_FORMAT = "chandlery order receipt 1"
MAX_STOREFRONT_CONFIG_BYTES = 64 * 1024
BLOCKS_PER_LOG_QUERY = 1_000
"""Number of recent blocks that the first `eth_getLogs` query searches for an order's
events. A second query searches all older blocks. If the node rejects that wide query,
the older blocks are searched in ranges of this size.
"""


def make_order_receipt(rpc: JsonRpcClient, shop: str, order_id: int) -> dict[str, Any]:
    """Return an order's receipt. Raises ShopError if the order or its proofs are
    missing.
    """
    logs = _fetch_order_event_logs(rpc, shop, order_id)
    timestamps = {
        number: _block_timestamp(rpc, number)
        for number in _unique_log_field_values(logs, "blockNumber")
    }
    proofs = [
        rpc.call("qbft_getReceiptProof", tx_hash)
        for tx_hash in _unique_log_field_values(logs, "transactionHash")
    ]
    return {
        "format": RECEIPT_FORMAT,
        "chain_id": call_rpc_for_integer(rpc, "eth_chainId"),
        "genesis_hash": rpc.call("eth_getBlockByNumber", "0x0", False)["hash"],
        "shop": "0x" + to_canonical_address(shop).hex(),
        "order_id": order_id,
        "events": [
            _describe_event(log, timestamps[log["blockNumber"]]) for log in logs
        ],
        "proofs": proofs,
    }


def find_shop_address(endpoint: str) -> str:
    """Return the address of the shop contract that a node's storefront uses. Raises
    ShopError.
    """
    return str(fetch_shop_config(endpoint)["address"])


def fetch_shop_config(endpoint: str) -> dict[str, Any]:
    """Return the shop settings of a node's storefront: the contract's address, its
    deployment block, and the nodes to query. Raises ShopError.
    """
    url = f"{parse_endpoint_url(endpoint).rstrip('/')}/shop/static/config.json"
    try:
        response = fetch(url, timeout_s=10, max_bytes=MAX_STOREFRONT_CONFIG_BYTES)
        shop: dict[str, Any] = parse_json(response.body, redact_url(url))["shop"]
        return {**shop, "address": str(shop["address"])}
    except OSError, ValueError, LookupError, TypeError:
        raise ShopError(
            f"{redact_url(endpoint)} knows of no shop; give its contract with --shop "
            "ADDRESS",
            EXIT_USAGE,
        ) from None


def _fetch_order_event_logs(
    rpc: JsonRpcClient, shop: str, order_id: int
) -> list[dict[str, Any]]:
    """Return the order's event logs, oldest first. Raises ShopError if it has none."""
    topics = ["0x" + event_topic(name).hex() for name in ("OrderPlaced", "OrderMoved")]
    log_filter = {"address": shop, "topics": [topics, f"0x{order_id:064x}"]}
    logs: list[dict[str, Any]] = []
    for page in _fetch_log_pages_newest_first(rpc, log_filter):
        logs = page + logs
        if logs and logs[0]["topics"][0] == topics[0]:
            return logs
    raise ShopError(
        f"the shop at {shop} has no order {order_id} on this chain, or this node has "
        "pruned it"
    )


def _fetch_log_pages_newest_first(
    rpc: JsonRpcClient, log_filter: dict[str, Any]
) -> Iterator[list[dict[str, Any]]]:
    """Yield the matching logs one block range at a time, starting with the newest
    range.
    """
    to_block = call_rpc_for_integer(rpc, "eth_blockNumber")
    span = BLOCKS_PER_LOG_QUERY
    may_widen = True
    oldest_block = 0
    while to_block >= oldest_block:
        from_block = max(oldest_block, to_block - span + 1)
        query = {**log_filter, "fromBlock": hex(from_block), "toBlock": hex(to_block)}
        try:
            yield rpc.call("eth_getLogs", query)
        except RpcRejectedError as refusal:
            oldest = re.search(r"oldest block here is (\d+)", str(refusal))
            if oldest and int(oldest[1]) > from_block:
                oldest_block = int(oldest[1])
                continue
            if "pruned history" in str(refusal):  # For geth, `earliest` is that block.
                yield rpc.call("eth_getLogs", {**query, "fromBlock": "earliest"})
                return
            if to_block - from_block < BLOCKS_PER_LOG_QUERY:
                raise
            span = BLOCKS_PER_LOG_QUERY
            may_widen = False
        else:
            to_block, span = from_block - 1, from_block if may_widen else span


def _unique_log_field_values(logs: list[dict[str, Any]], name: str) -> Iterator[str]:
    return iter(dict.fromkeys(log[name] for log in logs))


def _block_timestamp(rpc: JsonRpcClient, number: str) -> int:
    return int(rpc.call("eth_getBlockByNumber", number, False)["timestamp"], 16)


def _describe_event(log: dict[str, Any], timestamp: int) -> dict[str, Any]:
    topics = [bytes.fromhex(topic[2:]) for topic in log["topics"]]
    event = decode_event(topics, bytes.fromhex(log["data"][2:]))
    if event is None:
        raise ShopError("the node returned an event that does not belong to the shop")
    name, fields = event
    fields.pop("order_id")
    if "reference" in fields:
        fields["reference"] = "0x" + fields["reference"].hex()
        fields["total"] = str(fields["total"])
    if "status" in fields:
        status = ORDER_STATUS_BY_INDEX[fields["status"]]
        fields["status"] = status.value if status is not None else ""
    return {
        "event": name,
        "block": int(log["blockNumber"], 16),
        "time": timestamp,
        **fields,
    }
