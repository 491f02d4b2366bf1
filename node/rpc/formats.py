"""Encodes blocks, transactions, receipts and logs as JSON, as in the execution-apis
schema.
"""

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from chandlery.common.ethereum import rlp
from chandlery.node.chain.block import Block, Header, Log, Receipt, decode_receipt
from chandlery.node.chain.transaction import (
    BLOB_TX_TYPE,
    SET_CODE_TX_TYPE,
    Authorization,
    Transaction,
    decode_transaction,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32, hex_data
from chandlery.node.rpc.chain import Chain, PooledTransaction


@dataclass(frozen=True, slots=True)
class PositionInBlock:
    """The block and the index at which a transaction was included. All fields are None
    for a pending transaction.
    """

    block_hash: Hash32 | None = None
    block_number: int | None = None
    transaction_index: int | None = None
    timestamp: int | None = None


PENDING_TX_POSITION = PositionInBlock()


def random_id() -> str:
    """Return an unguessable id for a filter, a subscription or the like.

    It has 32 hex digits and no leading zero, so it is valid both as a quantity and as
    bytes. Clients such as web3j send an id back as the number that they have parsed.
    """
    return hex(1 << 127 | secrets.randbits(127))


def header_json(header: Header) -> dict[str, Any]:
    """Format a header as in newHeads notifications."""
    return {
        "number": hex(header.number),
        "hash": hex_data(header.digest),
        "parentHash": hex_data(header.parent_hash),
        "nonce": hex_data(header.nonce),
        "sha3Uncles": hex_data(header.ommers_hash),
        "logsBloom": hex_data(header.logs_bloom),
        "transactionsRoot": hex_data(header.transactions_root),
        "stateRoot": hex_data(header.state_root),
        "receiptsRoot": hex_data(header.receipts_root),
        "miner": hex_data(header.coinbase),
        "difficulty": hex(header.difficulty),
        "extraData": hex_data(header.extra_data),
        "gasLimit": hex(header.gas_limit),
        "gasUsed": hex(header.gas_used),
        "timestamp": hex(header.timestamp),
        "mixHash": hex_data(header.prev_randao),
        "baseFeePerGas": hex(header.base_fee_per_gas),
        "withdrawalsRoot": hex_data(header.withdrawals_root),
        "blobGasUsed": hex(header.blob_gas_used),
        "excessBlobGas": hex(header.excess_blob_gas),
        "parentBeaconBlockRoot": hex_data(header.parent_beacon_block_root),
        "requestsHash": hex_data(header.requests_hash),
    }


def block_json(block: Block, senders: Sequence[Address] | None) -> dict[str, Any]:
    """Format a block as JSON. It lists full transactions if their `senders` are given,
    and only transaction hashes otherwise.
    """
    transactions: list[Any]
    if senders is None:
        transactions = [hex_data(h) for h in block.transaction_hashes()]
    else:
        transactions = [
            transaction_json(decode_transaction(raw), sender, position, block.header)
            for raw, sender, position in zip(
                block.transactions, senders, transaction_positions(block), strict=True
            )
        ]
    return {
        **header_json(block.header),
        "size": hex(len(block.encode())),
        "transactions": transactions,
        "uncles": [],
        "withdrawals": [],
    }


def transaction_positions(block: Block) -> list[PositionInBlock]:
    """Return the position of every transaction in a block."""
    return [
        transaction_position(block.header, index)
        for index in range(len(block.transactions))
    ]


def transaction_position(header: Header, position: int) -> PositionInBlock:
    """Return the position of one transaction in a final block."""
    return PositionInBlock(header.digest, header.number, position, header.timestamp)


def transaction_json(
    transaction: Transaction,
    sender: Address,
    place: PositionInBlock,
    header: Header | None,
) -> dict[str, Any]:
    """Format a transaction. `header` is None for a pending transaction."""
    base_fee = header.base_fee_per_gas if header else None
    price = (
        transaction.max_fee
        if base_fee is None
        else transaction.effective_gas_price(base_fee)
    )
    fields: dict[str, Any] = {
        "type": hex(transaction.type),
        "hash": hex_data(transaction.hash),
        "nonce": hex(transaction.nonce),
        "blockHash": hex_data(place.block_hash) if place.block_hash else None,
        "blockNumber": _hex_or_none(place.block_number),
        "blockTimestamp": _hex_or_none(place.timestamp),
        "transactionIndex": _hex_or_none(place.transaction_index),
        "from": hex_data(sender),
        "to": hex_data(transaction.to) if transaction.to else None,
        "value": hex(transaction.value),
        "gas": hex(transaction.gas_limit),
        "gasPrice": hex(price),
        "input": hex_data(transaction.data),
        "v": hex(transaction.v),
        "r": hex(transaction.r),
        "s": hex(transaction.s),
    }
    if transaction.chain_id is not None:
        fields["chainId"] = hex(transaction.chain_id)
    if transaction.type != 0:
        fields["yParity"] = hex(transaction.v)
        fields["accessList"] = [
            {
                "address": hex_data(address),
                "storageKeys": [hex_data(key) for key in keys],
            }
            for address, keys in transaction.access_list
        ]
    if not transaction.uses_legacy_gas_price:
        fields["maxFeePerGas"] = hex(transaction.max_fee)
        fields["maxPriorityFeePerGas"] = hex(transaction.priority_fee)
    if transaction.type == BLOB_TX_TYPE:
        fields["maxFeePerBlobGas"] = hex(transaction.blob_fee)
        fields["blobVersionedHashes"] = [
            hex_data(blob_hash) for blob_hash in transaction.blob_hashes
        ]
    if transaction.type == SET_CODE_TX_TYPE:
        fields["authorizationList"] = [
            _authorization_json(a) for a in transaction.authorizations
        ]
    return fields


def _authorization_json(authorization: Authorization) -> dict[str, str]:
    """Format an EIP-7702 authorization."""
    return {
        "chainId": hex(authorization.chain_id),
        "address": hex_data(authorization.address),
        "nonce": hex(authorization.nonce),
        "yParity": hex(authorization.y_parity),
        "r": hex(authorization.r),
        "s": hex(authorization.s),
    }


def pooled_transaction_json(entry: PooledTransaction) -> dict[str, Any]:
    """Format a transaction from the pool."""
    transaction = decode_transaction(entry.raw)
    return transaction_json(
        transaction, entry.summary.sender, PENDING_TX_POSITION, None
    )


def pending_tx_notification_json(
    chain: Chain, transaction: Hash32
) -> dict[str, Any] | None:
    """Format a transaction for a "new pending transaction" notification.

    The transaction is shown as pending even if a block has already included it. Return
    None if the pool has dropped the transaction.
    """
    entry = chain.pooled_transaction(transaction)
    if entry is not None:
        return pooled_transaction_json(entry)
    location = chain.locate_transaction(transaction)
    block = chain.block(location[0]) if location else None
    if location is None or block is None:
        return None
    # A damaged index may name another place, so the hash decides.
    found = block.transactions[location[1] : location[1] + 1]
    if not found or keccak256(raw := found[0]) != transaction:
        return None
    [sender] = chain.recover_senders([raw])
    return transaction_json(decode_transaction(raw), sender, PENDING_TX_POSITION, None)


@dataclass(frozen=True, slots=True)
class PrecedingTransactionTotals:
    """The total gas used and the number of logs emitted by all transactions that
    precede a given transaction in its block.
    """

    gas_used: int = 0
    log_count: int = 0


def receipts_json(
    block: Block,
    raw_receipts: Sequence[bytes],
    senders: Sequence[Address],
    blob_base_fee: int = 1,
) -> list[dict[str, Any]]:
    """Format all receipts of a block."""
    preceding = PrecedingTransactionTotals()
    receipts = []
    for position, sender in enumerate(senders):
        receipt = decode_receipt(raw_receipts[position])
        receipts.append(
            receipt_json(block, position, receipt, sender, preceding, blob_base_fee)
        )
        preceding = PrecedingTransactionTotals(
            receipt.cumulative_gas, preceding.log_count + len(receipt.logs)
        )
    return receipts


def receipt_json(
    block: Block,
    position: int,
    receipt: Receipt,
    sender: Address,
    before: PrecedingTransactionTotals,
    blob_base_fee: int = 1,
) -> dict[str, Any]:
    """Format the receipt of one transaction in a block."""
    transaction = decode_transaction(block.transactions[position])
    block_position = transaction_position(block.header, position)
    blob_fields = {
        "blobGasUsed": hex(transaction.blob_gas),
        "blobGasPrice": hex(blob_base_fee),
    }
    return {
        **_receipt_transaction_fields(
            transaction, sender, block_position, block.header
        ),
        **_receipt_outcome_fields(receipt, receipt.cumulative_gas - before.gas_used),
        **(blob_fields if transaction.type == BLOB_TX_TYPE else {}),
        "logs": [
            log_json(log, transaction.hash, block_position, before.log_count + index)
            for index, log in enumerate(receipt.logs)
        ],
    }


def _receipt_transaction_fields(
    transaction: Transaction,
    sender: Address,
    block_position: PositionInBlock,
    header: Header,
) -> dict[str, Any]:
    contract = None
    if transaction.to is None:
        contract = created_contract_address(sender, transaction.nonce)
    price = transaction.effective_gas_price(header.base_fee_per_gas)
    return {
        "type": hex(transaction.type),
        "transactionHash": hex_data(transaction.hash),
        "transactionIndex": _hex_or_none(block_position.transaction_index),
        "blockHash": hex_data(header.digest),
        "blockNumber": hex(header.number),
        "from": hex_data(sender),
        "to": hex_data(transaction.to) if transaction.to else None,
        "contractAddress": hex_data(contract) if contract else None,
        "effectiveGasPrice": hex(price),
    }


def _receipt_outcome_fields(receipt: Receipt, gas_used: int) -> dict[str, Any]:
    return {
        "status": hex(receipt.succeeded),
        "cumulativeGasUsed": hex(receipt.cumulative_gas),
        "gasUsed": hex(gas_used),
        "logsBloom": hex_data(receipt.bloom),
    }


def log_json(
    log: Log, transaction_hash: Hash32, place: PositionInBlock, log_index: int
) -> dict[str, Any]:
    """Format one log of a final block."""
    return {
        "address": hex_data(log.address),
        "topics": [hex_data(topic) for topic in log.topics],
        "data": hex_data(log.data),
        "blockNumber": _hex_or_none(place.block_number),
        "blockHash": hex_data(place.block_hash) if place.block_hash else None,
        "blockTimestamp": _hex_or_none(place.timestamp),
        "transactionHash": hex_data(transaction_hash),
        "transactionIndex": _hex_or_none(place.transaction_index),
        "logIndex": hex(log_index),
        "removed": False,
    }


def created_contract_address(sender: Address, nonce: int) -> Address:
    """Return the address of a contract created by CREATE (yellow paper, section 7)."""
    return Address(keccak256(rlp.encode([sender, rlp.from_int(nonce)]))[12:])


def _hex_or_none(number: int | None) -> str | None:
    return None if number is None else hex(number)
