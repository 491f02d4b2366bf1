"""JSON-RPC errors with the codes and messages that Ethereum clients expect.

The codes follow JSON-RPC 2.0, EIP-1474 and geth. Where client libraries match on a
message, such as `nonce too low`, it has geth's wording.
"""

from typing import Any

import orjson

from chandlery.node.chain.hardforks import MAX_TRANSACTION_GAS, TRANSACTION_GAS_CAP_NOTE
from chandlery.node.chain.transaction import (
    ACCESS_LIST_TX_TYPE,
    BLOB_TX_TYPE,
    DYNAMIC_FEE_TX_TYPE,
    SET_CODE_TX_TYPE,
)
from chandlery.node.execution.executor import ErrorKind, TxError
from chandlery.node.txpool.queues import RefusalReason

PARSE_ERROR = -32700
"""The request body is not valid JSON."""
INVALID_REQUEST = -32600
"""The message is not a valid JSON-RPC request, or it exceeds a size limit."""
METHOD_NOT_FOUND = -32601
"""The method does not exist, or this port does not serve it."""
INVALID_PARAMS = -32602
"""A parameter is missing or invalid."""
INTERNAL_ERROR = -32603
"""The node has a bug. Its log has the details."""
SERVER_ERROR = -32000
"""The request cannot be fulfilled: for example, a transaction is rejected or a state is
pruned. The message gives the reason.
"""
BATCH_TIMED_OUT = -32002
"""The batch ran out of time before this call was run."""
BATCH_RESPONSE_TOO_LARGE = -32003
"""The responses of the batch exceeded their total size limit."""
LIMIT_EXCEEDED = -32005
"""The request exceeds a rate limit or another limit, or the node is overloaded."""
SENDER_NOT_AUTHORIZED = -32007
"""The node's operator does not allow the transaction's sender. Besu uses the same code.
"""
UNAUTHORIZED = -40100
"""The bearer token is missing or wrong."""
EXECUTION_REVERTED = 3
"""The call reverted. The error's `data` is the revert data."""
RECEIPT_TIMEOUT_ERROR_CODE = 4
"""The transaction was accepted, but was not final within the timeout (EIP-7966), or
this node has dropped it. The error's `data` is its hash.
"""
NONCE_GAP_ERROR_CODE = 6
"""`eth_sendRawTransactionSync` has refused a transaction that would have to wait for an
earlier nonce (EIP-7966). The error's `data` is the expected nonce.
"""
PRUNED_HISTORY_ERROR_CODE = 4444
"""The node has pruned the requested block."""


class RpcError(Exception):
    """An error response; `data` is sent unchanged."""

    def __init__(self, code: int, message: str, data: Any = None) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.data = data

    def to_json(self) -> dict[str, Any]:
        """Return the `error` member of the JSON-RPC response."""
        error: dict[str, Any] = {"code": self.code, "message": self.message}
        if self.data is not None:
            error["data"] = self.data
        return error


def invalid_params(message: str) -> RpcError:
    """Return an "invalid params" error (-32602)."""
    return RpcError(INVALID_PARAMS, message)


def method_not_found(name: object) -> RpcError:
    """Return a "method not found" error (-32601) with geth's message."""
    return RpcError(
        METHOD_NOT_FOUND, f"the method {name} does not exist/is not available"
    )


def server_error(message: str) -> RpcError:
    """Return a generic server error (-32000)."""
    return RpcError(SERVER_ERROR, message)


def encode_error_response(code: int, message: str) -> bytes:
    """Return an encoded error response with a null id, for an invalid request."""
    # The message may quote an HTTP header. Invalid bytes in a header are decoded as
    # lone surrogates, which must be replaced before encoding as JSON.
    error = RpcError(code, message.encode(errors="replace").decode()).to_json()
    return orjson.dumps({"jsonrpc": "2.0", "id": None, "error": error})


# Wallets and libraries recognise a rejected transaction by geth's error text. Our
# messages therefore start with geth's text and append any details. Source:
# core/error.go and core/txpool/errors.go of go-ethereum.

SUPPORTED_TRANSACTION_TYPES = (
    ACCESS_LIST_TX_TYPE,
    DYNAMIC_FEE_TX_TYPE,
    SET_CODE_TX_TYPE,
)
MIN_LEGACY_TX_FIRST_BYTE = 0xC0
"""A raw transaction whose first byte is at least this value is a legacy transaction (a
plain RLP list). A lower first byte is a transaction type.
"""

GETH_ERROR_MESSAGES = {
    ErrorKind.MALFORMED: "invalid transaction",
    ErrorKind.BAD_SIGNATURE: "invalid sender",
    ErrorKind.WRONG_CHAIN: "invalid chain id for signer",
    ErrorKind.UNPROTECTED: (
        "only replay-protected (EIP-155) transactions allowed over RPC"
    ),
    ErrorKind.UNSUPPORTED_TYPE: "transaction type not supported",
    ErrorKind.NONCE_TOO_LOW: "nonce too low",
    ErrorKind.NONCE_TOO_HIGH: "nonce too high",
    ErrorKind.NONCE_AT_MAXIMUM: "nonce has max value",
    ErrorKind.INSUFFICIENT_FUNDS: "insufficient funds for gas * price + value",
    ErrorKind.FEE_TOO_LOW: "max fee per gas less than block base fee",
    ErrorKind.PRIORITY_ABOVE_MAX: (
        "max priority fee per gas higher than max fee per gas"
    ),
    ErrorKind.INTRINSIC_GAS: "intrinsic gas too low",
    ErrorKind.FLOOR_GAS: "insufficient gas for floor data gas cost",
    ErrorKind.GAS_LIMIT_TOO_HIGH: "exceeds block gas limit",
    ErrorKind.INITCODE_TOO_LARGE: "max initcode size exceeded",
    ErrorKind.SENDER_HAS_CODE: "sender not an eoa",
    ErrorKind.EMPTY_AUTHORIZATIONS: "EIP-7702 transaction with empty auth list",
    ErrorKind.BLOB_FEE_TOO_LOW: "max fee per blob gas less than block blob gas fee",
    ErrorKind.TOO_LARGE: "oversized data",
    ErrorKind.OVERFLOW: "insufficient funds for gas * price + value",
}
GAS_CAP_MESSAGE = "transaction gas limit too high"
"""geth's text for a transaction above the cap of EIP-7825. The executors give it the
same kind as one above the block's gas limit.
"""
CODE_SIZE_NOTE = "a new chain takes a higher limit with `--code-size-limit`"
NOTES_BY_LIMIT_MESSAGE = {
    GAS_CAP_MESSAGE: TRANSACTION_GAS_CAP_NOTE,
    f"gas required exceeds allowance ({MAX_TRANSACTION_GAS})": TRANSACTION_GAS_CAP_NOTE,
    "exceeds block gas limit": "`--gas-limit` sets that limit",
    "max code size exceeded": CODE_SIZE_NOTE,
    "max initcode size exceeded": CODE_SIZE_NOTE,
}


def name_binding_limit(message: str) -> str:
    """If a message is about one of the chain's limits, append the option for it."""
    for start, note in NOTES_BY_LIMIT_MESSAGE.items():
        if message.startswith(start):
            return f"{message}; {note}"
    return message


def unsupported_type_message(raw: bytes, has_blobs: bool = False) -> str:
    """Return an error message if the raw transaction's type is unsupported, else "".

    Only the first byte, the type, is inspected. This check runs first so that a large
    blob transaction is rejected for its type and not, misleadingly, for its size.
    """
    if (
        not raw
        or raw[0] >= MIN_LEGACY_TX_FIRST_BYTE
        or raw[0] in SUPPORTED_TRANSACTION_TYPES
    ):
        return ""
    tx_type = raw[0]
    if tx_type == BLOB_TX_TYPE and has_blobs:
        return ""
    message = GETH_ERROR_MESSAGES[ErrorKind.UNSUPPORTED_TYPE]
    blob_note = ": it has blobs (EIP-4844), and this chain has none"
    return message + (blob_note if tx_type == BLOB_TX_TYPE else f": type {tx_type}")


def transaction_rejection_error(error: TxError, more: str = "") -> RpcError:
    """Return the RpcError for a rejected transaction. Its message is geth's wording
    followed by the details. Errors from the transaction pool already start with geth's
    wording.
    """
    message = error.message
    if message.startswith(RefusalReason.SENDER_NOT_AUTHORIZED):
        return RpcError(SENDER_NOT_AUTHORIZED, message + more)
    if message.startswith(RefusalReason.OVERLOADED):
        return RpcError(LIMIT_EXCEEDED, message + more)
    geth_message = ""
    if message.endswith(f"a transaction's {MAX_TRANSACTION_GAS}"):
        geth_message = GAS_CAP_MESSAGE
    elif isinstance(error.kind, ErrorKind):
        geth_message = GETH_ERROR_MESSAGES.get(error.kind, "")
    if not message.startswith(geth_message):
        message = f"{geth_message}: {message}"
    return server_error(name_binding_limit(message or geth_message) + more)
