"""Parses nodes' responses. Each function raises one of the BAD_RESPONSE_ERRORS of
`nodes.py` if a response is malformed.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from chandlery.node.chain.block import Header, Log, Receipt, encode_receipt
from chandlery.node.primitives.types import Address, Hash32

MAX_HEIGHT = 2**63 - 1
HEADER_BYTES_FIELDS = {
    "parentHash": "parent_hash",
    "sha3Uncles": "ommers_hash",
    "miner": "coinbase",
    "stateRoot": "state_root",
    "transactionsRoot": "transactions_root",
    "receiptsRoot": "receipts_root",
    "logsBloom": "logs_bloom",
    "extraData": "extra_data",
    "mixHash": "prev_randao",
    "nonce": "nonce",
    "withdrawalsRoot": "withdrawals_root",
    "parentBeaconBlockRoot": "parent_beacon_block_root",
    "requestsHash": "requests_hash",
}
HEADER_QUANTITY_FIELDS = {
    "difficulty": "difficulty",
    "number": "number",
    "gasLimit": "gas_limit",
    "gasUsed": "gas_used",
    "timestamp": "timestamp",
    "baseFeePerGas": "base_fee_per_gas",
    "blobGasUsed": "blob_gas_used",
    "excessBlobGas": "excess_blob_gas",
}


def parse_height(text: str) -> int:
    """Parse a hex block number."""
    if not 0 <= (height := int(text, 16)) <= MAX_HEIGHT:
        raise ValueError("a block number is out of range")
    return height


def parse_hex_data(text: str) -> bytes:
    """Parse a JSON-RPC DATA string. Raises ValueError, also for a non-string."""
    if not isinstance(text, str):
        raise ValueError("expected a hex string")
    return bytes.fromhex(text.removeprefix("0x"))


def parse_addresses(texts: Sequence[str]) -> tuple[Address, ...]:
    """Parse a list of hex addresses."""
    return tuple(Address(parse_hex_data(text)) for text in texts)


def header_from_json(block: Mapping[str, Any]) -> Header:
    """Build a header from a JSON-RPC block, computing its hash locally."""
    fields: dict[str, Any] = {
        field: parse_hex_data(block[name])
        for name, field in HEADER_BYTES_FIELDS.items()
    }
    fields |= {
        field: int(block[name], 16) for name, field in HEADER_QUANTITY_FIELDS.items()
    }
    return Header(**fields)


def encoded_receipt_from_json(row: Mapping[str, Any]) -> bytes:
    """Return the encoding of a JSON-RPC receipt, as the receipts trie stores it."""
    receipt = Receipt(
        type=int(row["type"], 16),
        succeeded=int(row["status"], 16) == 1,
        cumulative_gas=int(row["cumulativeGasUsed"], 16),
        bloom=parse_hex_data(row["logsBloom"]),
        logs=tuple(
            Log(
                Address(parse_hex_data(log["address"])),
                tuple(Hash32(parse_hex_data(topic)) for topic in log["topics"]),
                parse_hex_data(log["data"]),
            )
            for log in row["logs"]
        ),
    )
    return encode_receipt(receipt)
