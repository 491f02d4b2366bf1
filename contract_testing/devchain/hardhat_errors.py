"""Reports failed calls and transactions as Hardhat Network does.

Hardhat mines a failing transaction, and responds with an error that has its hash and
its revert data. Hardhat's chai matchers depend on that error.

Sources: jsonrpc/handler.ts, stack-traces/solidity-errors.ts and panic-errors.ts in
Hardhat 2.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any

from chandlery.common.ethereum.reverts import revert_reason
from chandlery.contract_testing.devchain.chain import MiningChain
from chandlery.contract_testing.devchain.frames import frame_output
from chandlery.contract_testing.devchain.output import (
    ESTIMATE_FAILED_MESSAGE,
    EVM_HALT_ERROR_PREFIXES,
)
from chandlery.contract_testing.sources.interfaces import AbiDecoder, AbiParameter
from chandlery.contract_testing.sources.registry import ContractRegistry
from chandlery.node.chain.block import decode_receipt
from chandlery.node.execution.executor import TraceError, TracerConfig, UnknownState
from chandlery.node.primitives.keccak import to_checksum_address
from chandlery.node.primitives.types import Address, Hash32, hex_data
from chandlery.node.rpc.dispatch import Dispatcher, RpcMethodHandler
from chandlery.node.rpc.errors import (
    EXECUTION_REVERTED,
    INTERNAL_ERROR,
    SERVER_ERROR,
    RpcError,
    server_error,
)
from chandlery.node.rpc.params import Params

TOP_CALL_TRACER = TracerConfig("callTracer", {"onlyTopCall": True})
DEFAULT_TRANSACTION_GAS = 2**24
"""The gas that Hardhat gives a transaction without a limit of its own."""
GETH_REVERT_MESSAGE = "execution reverted"
VM_EXCEPTION = "Error: VM Exception while processing transaction:"
NO_REASON_MESSAGE = "Error: Transaction reverted without a reason string"
OUT_OF_GAS_MESSAGE = "Transaction ran out of gas"
MESSAGES_BY_HALT = {
    "out of gas": OUT_OF_GAS_MESSAGE,
    "gas uint64 overflow": OUT_OF_GAS_MESSAGE,
    "contract creation code storage out of gas": OUT_OF_GAS_MESSAGE,
    ESTIMATE_FAILED_MESSAGE: OUT_OF_GAS_MESSAGE,
    "invalid opcode": f"{VM_EXCEPTION} invalid opcode",
    "max code size exceeded": (
        "Error: Transaction reverted: trying to deploy a contract whose code is too "
        "large"
    ),
}
"""Maps the start of geth's message to Hardhat's. Hardhat names no other halt."""
PANIC_DESCRIPTIONS = {
    0x01: "Assertion error",
    0x11: "Arithmetic operation overflowed outside of an unchecked block",
    0x12: "Division or modulo division by zero",
    0x21: (
        "Tried to convert a value into an enum, but the value was too big or negative"
    ),
    0x22: "Incorrectly encoded storage byte array",
    0x31: ".pop() was called on an empty array",
    0x32: "Array accessed at an out-of-bounds or negative index",
    0x41: "Too much memory was allocated, or an array was created that is too large",
    0x51: "Called a zero-initialized variable of internal function type",
}
BUILTIN_ERRORS = AbiDecoder(
    [
        {"type": "error", "name": "Error", "inputs": [{"type": "string"}]},
        {"type": "error", "name": "Panic", "inputs": [{"type": "uint256"}]},
    ]
)


class HardhatFailureReporter:
    """Wraps the JSON-RPC methods that run contracts, to raise Hardhat's errors."""

    def __init__(self, chain: MiningChain, sources: ContractRegistry) -> None:
        self._chain = chain
        self._contract_registry = sources

    def wrap_handlers(self, dispatcher: Dispatcher) -> None:
        """Replace the dispatcher's handlers with their wrappers."""
        wrappers = {
            "eth_call": self._call,
            "eth_estimateGas": self._call,
            "eth_sendTransaction": self._send_with_default_gas,
            "eth_sendRawTransaction": self._send,
        }
        dispatcher.add_handlers(
            {
                name: partial(wrappers[name], handler)
                for name, handler in dispatcher.handlers(wrappers).items()
            }
        )

    async def _call(self, handler: RpcMethodHandler, raw: Any) -> Any:
        try:
            return await handler(raw)
        except RpcError as error:
            if not _is_execution_failure(error):
                raise
            output = bytes.fromhex((error.data or "0x")[2:])
            raise self._to_hardhat_error(error.message, output) from None

    async def _send_with_default_gas(self, handler: RpcMethodHandler, raw: Any) -> str:
        """Send a transaction even if the estimate of its gas fails."""

        async def send(params: Any) -> Any:
            try:
                return await handler(params)
            except RpcError as error:
                if not _is_execution_failure(error):
                    raise
            gas = min(DEFAULT_TRANSACTION_GAS, self._chain.block_settings.gas_limit)
            return await handler([{**Params(params, 1).object(0), "gas": hex(gas)}])

        return await self._send(send, raw)

    async def _send(self, handler: RpcMethodHandler, raw: Any) -> str:
        """Send a transaction, and raise an error if it was mined and has failed."""
        chain = self._chain
        tx_hash: str = await handler(raw)
        location = chain.locate_transaction(Hash32(bytes.fromhex(tx_hash[2:])))
        if location is None or not chain.automine:
            return tx_hash
        height, index = location
        mined = chain.block_and_receipts(height)
        if mined is None or decode_receipt(mined.receipts[index]).succeeded:
            return tx_hash
        # A receipt has neither the kind of failure nor the revert data.
        try:
            view = chain.view(mined.block.header.parent_hash)
            [trace] = await chain.run_blocking(
                partial(view.trace_block, mined.block.encode(), TOP_CALL_TRACER, index)
            )
        except (UnknownState, TraceError) as error:
            raise server_error(
                f"transaction {tx_hash} has failed, and cannot be traced: {error}"
            ) from None
        failure = self._to_hardhat_error(trace.get("error", ""), frame_output(trace))
        failure.data["txHash"] = tx_hash
        raise failure

    def _to_hardhat_error(self, geth_message: str, output: bytes) -> RpcError:
        if output:
            message = f"{VM_EXCEPTION} reverted with {self._describe_revert(output)}"
        else:
            halts = filter(geth_message.startswith, MESSAGES_BY_HALT)
            message = MESSAGES_BY_HALT.get(next(halts, ""), NO_REASON_MESSAGE)
        code = SERVER_ERROR if message == OUT_OF_GAS_MESSAGE else INTERNAL_ERROR
        return RpcError(code, message, {"message": message, "data": hex_data(output)})

    def _describe_revert(self, output: bytes) -> str:
        match BUILTIN_ERRORS.decode_error(output):
            case "Error", [reason]:
                return f"reason string '{reason}'"
            case "Panic", [code] if code in PANIC_DESCRIPTIONS:
                return f"panic code {code:#x} ({PANIC_DESCRIPTIONS[code]})"
            case "Panic", [code]:
                return f"unknown panic code {code:#x}"
        decoder = self._contract_registry.error_decoder
        definition = decoder.find_error_definition(output)
        decoded = decoder.decode_error(output)
        if definition is None or decoded is None:
            return f"an unrecognized custom error (return data: {hex_data(output)})"
        name, values = decoded
        arguments = ", ".join(map(_format_argument, definition.inputs, values))
        return f"custom error '{name}({arguments})'"


def _is_execution_failure(error: RpcError) -> bool:
    return error.code == EXECUTION_REVERTED or error.message.startswith(
        (*EVM_HALT_ERROR_PREFIXES, *MESSAGES_BY_HALT)
    )


def _format_argument(parameter: AbiParameter, value: Any) -> str:
    """Format a custom error's argument as Hardhat does."""
    kind = parameter.canonical_type
    if kind.endswith("]"):
        element = parameter._replace(canonical_type=kind.rpartition("[")[0])
        return f"[{', '.join(_format_argument(element, item) for item in value)}]"
    if parameter.components:
        return f"[{', '.join(map(_format_argument, parameter.components, value))}]"
    if kind == "address":
        value = to_checksum_address(Address(bytes.fromhex(value[2:])))
    elif isinstance(value, bytes):
        value = hex_data(value)
    return f'"{value}"' if isinstance(value, str) else str(value).lower()


def to_geth_error(error: Mapping[str, Any]) -> Mapping[str, Any]:
    """Convert a failure in Hardhat's format to geth's. Other errors stay unchanged."""
    details = error.get("data")
    if not isinstance(details, dict) or "data" not in details:
        return error
    for halt, message in MESSAGES_BY_HALT.items():
        if message == error["message"]:
            return server_error(halt).to_json()
    reason = revert_reason(bytes.fromhex(details["data"][2:]))
    message = f"{GETH_REVERT_MESSAGE}: {reason}" if reason else GETH_REVERT_MESSAGE
    return RpcError(EXECUTION_REVERTED, message, details["data"]).to_json()
