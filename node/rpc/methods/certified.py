"""The subscription `certifiedBlocks`: each new header with its commit certificate, so
that a light client can verify a block without a request.
"""

from typing import Any

from chandlery.node.driver.heads import BlockAndReceipts, FinalBlock
from chandlery.node.primitives.types import hex_data

MAX_ANNOUNCED_BODY_BYTES = 32_768
"""Maximum total size of the transactions and receipts that are sent with a header. A
light client subscribes at several nodes, and fetches a larger body from only one.
"""


def certified_block_json(head: BlockAndReceipts) -> dict[str, Any]:
    """Return the notification for a block. All values are in their RLP encoding. The
    certificate is empty on a development chain.
    """
    certificate = head.certificate if isinstance(head, FinalBlock) else b""
    notification: dict[str, Any] = {
        "header": hex_data(head.header.encoded),
        "certificate": hex_data(certificate),
    }
    transactions = head.block.transactions
    body_bytes = sum(map(len, transactions)) + sum(map(len, head.receipts))
    if body_bytes <= MAX_ANNOUNCED_BODY_BYTES:
        notification["transactions"] = [hex_data(raw) for raw in transactions]
        notification["receipts"] = [hex_data(raw) for raw in head.receipts]
    return notification
