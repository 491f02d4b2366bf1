"""Validates transactions before execution.

These checks replace py-evm's, which do not enforce EIP-3607 or the EIP-7623 gas floor
and accept a priority fee above the maximum fee. The Rust executor runs the same checks
in the same order, so both executors report the same error when a transaction has
several faults. The order is:

1. Format: size, envelope, canonical RLP, field widths (64 bits for nonce, gas limit and
   chain id, 128 for fees, 256 otherwise), a recipient where EIP-4844 or 7702 needs one.
2. Without state: chain id, form of the signature, blobs, authorizations present, nonce,
   fees, initcode size, overflow, intrinsic gas, floor gas, then recovery of the sender.
3. With state: gas limit and base fee of the block, code at the sender, nonce, funds.

Sources: EIP-155, 1559, 2028, 2681, 2930, 3607, 3860, 4844, 7594, 7623, 7702.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from chandlery.common.ethereum import rlp
from chandlery.node.chain.hardforks import EvmRules, Hardfork
from chandlery.node.chain.transaction import (
    BLOB_TX_TYPE,
    LEGACY_TX_TYPE,
    SET_CODE_TX_TYPE,
    Transaction,
    TxSummary,
    UnsupportedTransactionType,
    decode_transaction,
    has_list_recipient,
)
from chandlery.node.execution.executor import (
    MAX_TRANSACTION_BYTES,
    ErrorKind,
    Executor,
    TxError,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import (
    CURVE_ORDER,
    HALF_CURVE_ORDER,
    SignatureError,
    recover_signer_address,
)
from chandlery.node.primitives.types import Address, Hash32

MAX_NONCE = 2**64 - 1
MAX_FEE_PER_GAS = 2**128 - 1
MAX_WORD = 2**256 - 1
EMPTY_RLP_ITEM = b"\x80"
LIST_RECIPIENT_MESSAGE = "the recipient is an RLP list"
GAS_COST_OVERFLOW_MESSAGE = "gas limit times maximum fee exceeds 128 bits"

GAS_TRANSACTION = 21_000
GAS_CREATE = 32_000
GAS_PER_CALLDATA_TOKEN = 4
FLOOR_GAS_PER_CALLDATA_TOKEN = 10
CALLDATA_TOKENS_PER_NONZERO_BYTE = 4
GAS_INITCODE_WORD = 2
GAS_ACCESS_ADDRESS = 2_400
GAS_ACCESS_SLOT = 1_900
GAS_AUTHORIZATION = 25_000

BLOB_HASH_VERSION = 1
"""The first byte of a valid blob hash (EIP-4844). It denotes a KZG commitment."""

DELEGATION_PREFIX = b"\xef\x01\x00"
DELEGATION_CODE_LENGTH = 23

PRAGUE_RULES = EvmRules()
"""The default EVM rules, those of the Prague hard fork, with which every network
starts.
"""

TRANSIENT_ERROR_KINDS = frozenset(
    {ErrorKind.NONCE_TOO_HIGH, ErrorKind.FEE_TOO_LOW, ErrorKind.BLOB_FEE_TOO_LOW}
)
"""Transaction errors that may disappear in a later block. The block builder skips a
transaction with such an error and does not report it as rejected.
"""


class TransactionError(ValueError):
    """A transaction is invalid; `kind` classifies the error."""

    def __init__(self, kind: ErrorKind, message: str) -> None:
        super().__init__(message)
        self.kind = kind


@dataclass(frozen=True, slots=True)
class ValidatedTransaction:
    """A transaction that passed the stateless checks, with its recovered sender."""

    tx: Transaction
    sender: Address
    is_impersonated: bool = False
    """Whether a development chain sent the transaction on the sender's behalf, without
    a signature. The sender may then be a contract.
    """

    @property
    def tx_info(self) -> TxSummary:
        """The summary of this transaction that the pool stores."""
        tx = self.tx
        return TxSummary(
            hash=tx.hash,
            sender=self.sender,
            nonce=tx.nonce,
            gas_limit=tx.gas_limit,
            max_fee=tx.max_fee,
            priority_fee=tx.priority_fee,
            max_cost=max_transaction_cost(tx),
        )


def decode_and_validate_tx(
    raw: bytes,
    chain_id: int,
    allow_unprotected: bool = False,
    rules: EvmRules = PRAGUE_RULES,
) -> ValidatedTransaction:
    """Check a raw transaction and recover its sender. Raises TransactionError."""
    tx = _decode_transaction(raw, rules.has_blobs)
    _validate_signature(tx, chain_id, allow_unprotected)
    validate_tx_stateless(tx, rules)
    return ValidatedTransaction(tx, _recover_sender(tx, raw))


def validate_tx_stateless(tx: Transaction, rules: EvmRules = PRAGUE_RULES) -> None:
    """Run the transaction checks that need no account state, except the signature
    check. Raises TransactionError.
    """
    if tx.type == SET_CODE_TX_TYPE and rules.fork < Hardfork.PRAGUE:
        raise TransactionError(
            ErrorKind.UNSUPPORTED_TYPE,
            "set-code transactions (EIP-7702) came with prague",
        )
    if tx.type == BLOB_TX_TYPE:
        _validate_blobs(tx, rules)
    if tx.type == SET_CODE_TX_TYPE and not tx.authorizations:
        raise TransactionError(
            ErrorKind.EMPTY_AUTHORIZATIONS, "the authorization list is empty"
        )
    if tx.nonce == MAX_NONCE:
        raise TransactionError(ErrorKind.NONCE_AT_MAXIMUM, "the nonce is the last one")
    if tx.priority_fee > tx.max_fee:
        raise TransactionError(
            ErrorKind.PRIORITY_ABOVE_MAX,
            f"priority fee {tx.priority_fee} is above the maximum fee {tx.max_fee}",
        )
    if not tx.to and len(tx.data) > rules.max_initcode_bytes:
        raise TransactionError(
            ErrorKind.INITCODE_TOO_LARGE,
            f"initcode of {len(tx.data)} bytes; at most {rules.max_initcode_bytes}",
        )
    if max_transaction_cost(tx) > MAX_WORD:
        raise TransactionError(ErrorKind.OVERFLOW, "value and gas exceed 256 bits")
    if tx.gas_limit > rules.max_transaction_gas:
        raise TransactionError(
            ErrorKind.GAS_LIMIT_TOO_HIGH,
            f"gas limit {tx.gas_limit} is above a transaction's "
            f"{rules.max_transaction_gas}",
        )
    required_gas = intrinsic_gas(tx, rules.fork)
    if tx.gas_limit < required_gas:
        raise TransactionError(
            ErrorKind.INTRINSIC_GAS, f"gas limit {tx.gas_limit} is below {required_gas}"
        )
    required_gas = calldata_floor_gas(tx.data, rules.fork)
    if tx.gas_limit < required_gas:
        raise TransactionError(
            ErrorKind.FLOOR_GAS,
            f"gas limit {tx.gas_limit} is below the data's floor of {required_gas}",
        )


def validate_recipient_encoding(tx: Transaction, raw: bytes) -> None:
    """Raise TransactionError if a creation's `to` is an RLP list instead of a string.

    The Rust executor cannot decode such a transaction. The reference executor runs this
    check only when it builds a block, so that the blocks it has stored stay valid.
    """
    if tx.to is None and has_list_recipient(raw):
        raise TransactionError(ErrorKind.MALFORMED, LIST_RECIPIENT_MESSAGE)


def may_accept_list_recipient(executor: Executor) -> bool:
    """Return whether new transactions need the `has_list_recipient` check before this
    executor sees them. The Rust executor refuses them itself, at no extra cost.
    """
    return executor.name != "native"


def recover_senders_for_admission(
    executor: Executor, raws: Sequence[bytes]
) -> list[TxSummary | TxError]:
    """Like `executor.recover_senders`, but refuse an RLP list as recipient, which the
    reference executor accepts for the sake of stored blocks.
    """
    if not may_accept_list_recipient(executor):
        return executor.recover_senders(raws)
    refused = set(filter(has_list_recipient, raws))
    infos = iter(executor.recover_senders([raw for raw in raws if raw not in refused]))
    return [
        TxError(keccak256(raw), ErrorKind.MALFORMED, LIST_RECIPIENT_MESSAGE)
        if raw in refused
        else next(infos)
        for raw in raws
    ]


def _validate_blobs(tx: Transaction, rules: EvmRules) -> None:
    if rules.fork < Hardfork.CANCUN:
        raise TransactionError(
            ErrorKind.UNSUPPORTED_TYPE, "blob transactions (EIP-4844) came with cancun"
        )
    if problem := blob_hash_error_message(tx.blob_hashes, rules):
        raise TransactionError(ErrorKind.INVALID_BLOBS, problem)


def blob_hash_error_message(hashes: Sequence[Hash32], rules: EvmRules) -> str:
    """Return geth's error message for invalid blob hashes, or "" if valid."""
    count = len(hashes)
    max_blobs = rules.max_blobs_per_transaction
    if not count:
        return "blob transaction missing blob hashes"
    if count > max_blobs:
        return f"too many blobs in transaction (have {count}, permitted {max_blobs})"
    for index, blob_hash in enumerate(hashes):
        if blob_hash[0] != BLOB_HASH_VERSION:
            return f"blob {index} has invalid hash version"
    return ""


def validate_for_block(
    tx: Transaction, base_fee: int, gas_limit: int, blob_base_fee: int = 1
) -> None:
    """Check a transaction's gas limit and fees against the block's gas limit and base
    fees. Raises TransactionError.
    """
    if tx.gas_limit > gas_limit:
        raise TransactionError(
            ErrorKind.GAS_LIMIT_TOO_HIGH,
            f"gas limit {tx.gas_limit} is above the block's {gas_limit}",
        )
    if tx.max_fee < base_fee:
        raise TransactionError(
            ErrorKind.FEE_TOO_LOW,
            f"maximum fee {tx.max_fee} is below the base fee {base_fee}",
        )
    if tx.type == BLOB_TX_TYPE and tx.blob_fee < blob_base_fee:
        raise TransactionError(
            ErrorKind.BLOB_FEE_TOO_LOW,
            f"maximum fee {tx.blob_fee} is below the blob base fee {blob_base_fee}",
        )


def validate_tx_stateful(
    tx: Transaction,
    account: tuple[int, int, bytes],
    base_fee: int,
    gas_limit: int,
    blob_base_fee: int = 1,
) -> None:
    """Check a transaction against the block and the sender's (nonce, balance, code).
    Raises TransactionError.
    """
    validate_for_block(tx, base_fee, gas_limit, blob_base_fee)
    nonce, balance, code = account
    if code and not is_delegation_code(code):
        raise TransactionError(
            ErrorKind.SENDER_HAS_CODE, "the sender is a contract (EIP-3607)"
        )
    if tx.nonce < nonce:
        raise TransactionError(
            ErrorKind.NONCE_TOO_LOW, f"nonce {tx.nonce}, the account is at {nonce}"
        )
    if tx.nonce > nonce:
        raise TransactionError(
            ErrorKind.NONCE_TOO_HIGH, f"nonce {tx.nonce}, the account is at {nonce}"
        )
    if max_transaction_cost(tx) > balance:
        raise TransactionError(
            ErrorKind.INSUFFICIENT_FUNDS,
            f"needs {max_transaction_cost(tx)} wei, the sender has {balance}",
        )


def intrinsic_gas(tx: Transaction, fork: Hardfork = PRAGUE_RULES.fork) -> int:
    """Return the gas charged before a transaction runs, including initcode costs."""
    gas = GAS_TRANSACTION + GAS_PER_CALLDATA_TOKEN * _calldata_tokens(tx.data)
    if not tx.to:
        gas += GAS_CREATE
        if fork >= Hardfork.SHANGHAI:
            gas += GAS_INITCODE_WORD * ((len(tx.data) + 31) // 32)
    for _, slots in tx.access_list:
        gas += GAS_ACCESS_ADDRESS + GAS_ACCESS_SLOT * len(slots)
    return gas + GAS_AUTHORIZATION * len(tx.authorizations)


def calldata_floor_gas(data: bytes, fork: Hardfork = PRAGUE_RULES.fork) -> int:
    """Return the minimum gas that a transaction with this data pays (EIP-7623)."""
    return (
        0
        if fork < Hardfork.PRAGUE
        else GAS_TRANSACTION + FLOOR_GAS_PER_CALLDATA_TOKEN * _calldata_tokens(data)
    )


def is_delegation_code(code: bytes) -> bool:
    """Return whether an account's code is an EIP-7702 delegation. Unlike a contract, an
    account with such code may send transactions.
    """
    return len(code) == DELEGATION_CODE_LENGTH and code.startswith(DELEGATION_PREFIX)


def max_transaction_cost(tx: Transaction) -> int:
    """Return the balance in wei that the sender needs for this transaction."""
    return tx.value + tx.gas_limit * tx.max_fee + tx.blob_gas * tx.blob_fee


def has_gas_cost_overflow(tx: Transaction) -> bool:
    """Return whether a transaction offers more for its gas than the Rust executor,
    which computes fees in 128 bits, can charge.
    """
    return tx.gas_limit * tx.max_fee >= 2**128


def to_tx_error(raw: bytes, error: TransactionError) -> TxError:
    """Convert a validation error to the `TxError` for a raw transaction."""
    return TxError(keccak256(raw), error.kind, str(error))


def _calldata_tokens(data: bytes) -> int:
    zeros = data.count(0)
    return zeros + CALLDATA_TOKENS_PER_NONZERO_BYTE * (len(data) - zeros)


def _decode_transaction(raw: bytes, has_blobs: bool) -> Transaction:
    if len(raw) > MAX_TRANSACTION_BYTES:
        raise TransactionError(
            ErrorKind.TOO_LARGE,
            f"{len(raw)} bytes; a transaction has at most {MAX_TRANSACTION_BYTES}",
        )
    if raw[:1] == bytes((BLOB_TX_TYPE,)) and not has_blobs:
        raise TransactionError(
            ErrorKind.UNSUPPORTED_TYPE,
            f"transaction type {BLOB_TX_TYPE} is not supported",
        )
    try:
        tx = decode_transaction(raw)
    except UnsupportedTransactionType as error:
        raise TransactionError(ErrorKind.UNSUPPORTED_TYPE, str(error)) from None
    except rlp.RlpError as error:
        raise TransactionError(ErrorKind.MALFORMED, f"not decodable: {error}") from None
    if max(tx.max_fee, tx.priority_fee, tx.blob_fee) > MAX_FEE_PER_GAS:
        raise TransactionError(ErrorKind.MALFORMED, "a fee is wider than 128 bits")
    if tx.type in (BLOB_TX_TYPE, SET_CODE_TX_TYPE) and tx.to is None:
        raise TransactionError(
            ErrorKind.MALFORMED, f"a transaction of type {tx.type} creates no contract"
        )
    return tx


def _validate_signature(
    tx: Transaction, chain_id: int, allow_unprotected: bool
) -> None:
    is_unprotected = tx.type == LEGACY_TX_TYPE and tx.v in (27, 28)
    if is_unprotected and not allow_unprotected:
        raise TransactionError(
            ErrorKind.UNPROTECTED,
            f"a legacy transaction without a chain id: sign for {chain_id}",
        )
    if tx.chain_id is None and not is_unprotected:
        raise TransactionError(ErrorKind.BAD_SIGNATURE, f"v is {tx.v}")
    if tx.chain_id not in (None, chain_id):
        raise TransactionError(
            ErrorKind.WRONG_CHAIN, f"chain id {tx.chain_id}, this chain is {chain_id}"
        )
    if tx.type != LEGACY_TX_TYPE and tx.v > 1:
        raise TransactionError(ErrorKind.BAD_SIGNATURE, f"y parity is {tx.v}")
    if not 0 < tx.r < CURVE_ORDER or not 0 < tx.s <= HALF_CURVE_ORDER:
        raise TransactionError(ErrorKind.BAD_SIGNATURE, "r or s is out of range")


def _recover_sender(tx: Transaction, raw: bytes) -> Address:
    signature_bytes = tx.r.to_bytes(32, "big") + tx.s.to_bytes(32, "big")
    try:
        return recover_signer_address(
            _signing_hash(tx, raw), signature_bytes + bytes((tx.y_parity,))
        )
    except SignatureError as error:
        raise TransactionError(ErrorKind.BAD_SIGNATURE, str(error)) from None


def _signing_hash(tx: Transaction, raw: bytes) -> Hash32:
    if tx.type != LEGACY_TX_TYPE:
        unsigned = rlp.split_list(raw[1:])[:-3]
        return keccak256(raw[:1] + rlp.encode_list(unsigned))
    fields = rlp.split_list(raw)[:-3]
    if tx.chain_id is not None:
        chain_id = rlp.encode(rlp.from_int(tx.chain_id))
        fields = [*fields, chain_id, EMPTY_RLP_ITEM, EMPTY_RLP_ITEM]
    return keccak256(rlp.encode_list(fields))
