"""Gives a network of validators the contract methods of a dev chain.

A validator holds no keys and has no cheat methods. So transactions are signed here, and
failures are explained with the node's `debug_trace*` methods.
"""

import contextlib
from abc import abstractmethod
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from chandlery.common.jsonrpc import RpcResponseError, call
from chandlery.common.timing import wait_until
from chandlery.contract_testing.devchain.output import (
    CALL_TRACER,
    ExecutionExplanation,
    explain_trace,
    trace_last_steps,
)
from chandlery.contract_testing.devchain.transact import EXTRA_GAS_ADDED_TO_ESTIMATE
from chandlery.contract_testing.sources.registry import ContractRegistry
from chandlery.contract_testing.testing.abi import to_address
from chandlery.contract_testing.testing.calls import params_to_json
from chandlery.contract_testing.testing.contracts import ContractApiMixin
from chandlery.contract_testing.testing.reverts import (
    REVERT_ERROR_CODE,
    DevChainError,
    is_execution_failure,
    make_client_side_error,
)
from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.primitives.types import Address
from chandlery.node.rpc.signing import FEE_HEADROOM_FACTOR, SUGGESTED_PRIORITY_FEE_WEI

DEADLINE_S = 60.0
MAX_TRANSACTION_GAS = 2**24
"""The gas limit of a transaction from Osaka on (EIP-7825)."""
MAX_TRACE_BYTES = 2**28
MAX_TRACE_DEPTH = 2_100
"""A call tree has two levels of JSON for each of the EVM's 1,024 levels of calls."""
CALL_TRACER_OPTIONS = {"tracer": CALL_TRACER.name}


class NetworkContractApiMixin(ContractApiMixin):
    """The contract methods of a network, which wait until each transaction is final."""

    def __init__(self, consensus: ConsensusConfig) -> None:
        super().__init__(ContractRegistry())
        self._consensus_config = consensus
        self._last_transaction_height = 0
        """The block of the latest transaction, which any node must have to be used."""

    @abstractmethod
    def _select_node_url(self) -> str:
        """Return the URL of a node that can make progress."""

    @abstractmethod
    def _sign_and_send_transaction(
        self, fields: Mapping[str, Any]
    ) -> Mapping[str, Any] | None:
        """Return the JSON-RPC response, or None if the sender's key is unknown."""

    def request(self, method: str, *params: Any) -> Any:
        """Call a JSON-RPC method on a running node, and return its JSON result.

        Accounts and contracts in `params` are sent as their addresses. Raises Reverted
        if a contract fails, and DevChainError for any other error response.
        """
        try:
            return call(
                self._select_node_url(),
                method,
                *params_to_json(method, params),
                timeout_s=DEADLINE_S,
                max_bytes=MAX_TRACE_BYTES,
                depth=MAX_TRACE_DEPTH,
            )
        except RpcResponseError as rpc_error:
            error = {"code": rpc_error.code, "message": rpc_error.message}
            error["data"] = rpc_error.data
        raise (
            self.to_reverted_error(error, None)
            if is_execution_failure(error)
            else DevChainError(error)
        )

    def block_overrides_for_calls(self) -> dict[str, str]:
        return {}

    def run_eth_call(self, request: Mapping[str, Any], is_view: bool) -> str:
        simulation = _TransactionSimulation(
            self, request, "latest" if is_view else "pending"
        )
        trace = self._trace_simulated_transaction(simulation, simulation.gas_limit)
        return str(trace.get("output", "0x"))

    def send(self, request: Mapping[str, Any]) -> str:
        simulation = _TransactionSimulation(self, request, "pending")
        gas = (
            simulation.gas_limit
            if "gas" in request
            else self._sufficient_gas_limit(simulation)
        )
        fees = {} if "gasPrice" in request else simulation.fees
        fields = {**fees, **request, "gas": hex(gas)}
        fields |= {k: to_address(fields[k]) for k in ("from", "to") if k in fields}
        response = self._sign_and_send_transaction(fields)
        if response is None:
            raise make_client_side_error(
                f"{fields['from']} cannot send on a network of validators, which needs "
                "a signature: use one of its `accounts`"
            )
        if "error" in response:
            raise DevChainError(response["error"])
        tx_hash = str(response["result"])
        get_receipt = partial(self.request, "eth_getTransactionReceipt", tx_hash)
        mined_receipt = wait_until(
            get_receipt, f"a block with the transaction {tx_hash}", DEADLINE_S
        )
        self._last_transaction_height = int(mined_receipt["blockNumber"], 16)
        return tx_hash

    def _sufficient_gas_limit(self, simulation: _TransactionSimulation) -> int:
        """Return a gas limit with which the transaction runs as with ample gas."""
        max_gas_outcome = self._trace_simulated_transaction(
            simulation, simulation.gas_limit
        )
        gas = int(max_gas_outcome["gasUsed"], 16) * 3 // 2 + EXTRA_GAS_ADDED_TO_ESTIMATE
        while gas < simulation.gas_limit:
            trace = simulation.trace(gas, CALL_TRACER_OPTIONS)
            if all(
                trace.get(k) == max_gas_outcome.get(k) for k in ("gasUsed", "error")
            ):
                return gas
            gas *= 2
        return simulation.gas_limit

    def _trace_simulated_transaction(
        self, simulation: _TransactionSimulation, gas: int
    ) -> Mapping[str, Any]:
        """Return the call tree of a simulation. Raises Reverted if it fails."""
        trace: Mapping[str, Any] = simulation.trace(gas, CALL_TRACER_OPTIONS)
        explanation = self._explain_call_trace(trace, partial(simulation.trace, gas))
        if not trace.get("error"):
            for line in explanation.console_output:
                print(line)
            return trace
        data = trace.get("output", "0x")
        error = {"code": REVERT_ERROR_CODE, "message": trace["error"], "data": data}
        raise self.to_reverted_error(error, explanation)

    def _explain_call_trace(
        self, trace: Mapping[str, Any], run_tracer: Callable[[Mapping[str, Any]], Any]
    ) -> ExecutionExplanation:
        def code_of(address: Address) -> bytes:
            return bytes(self.code_at(address))

        steps = []
        if trace.get("error"):
            with contextlib.suppress(DevChainError):  # The trace may be too long.
                traced = trace_last_steps(
                    lambda tracer: run_tracer(tracer.options), DevChainError
                )
                steps = traced["structLogs"]
        return explain_trace(
            self.sources,
            self._consensus_config.initial_evm_rules.fork,
            trace,
            steps,
            code_of,
        )

    def explain_transaction(self, transaction: str) -> ExecutionExplanation | None:
        run_tracer = partial(self.request, "debug_traceTransaction", transaction)
        try:
            return self._explain_call_trace(run_tracer(CALL_TRACER_OPTIONS), run_tracer)
        except DevChainError:
            return None

    def first_failed_tx_hash_after(self, height: int) -> str | None:
        for number in range(height + 1, int(self.request("eth_blockNumber"), 16) + 1):
            for receipt in self.request("eth_getBlockReceipts", hex(number)):
                if not int(receipt["status"], 16):
                    return str(receipt["transactionHash"])
        return None


class _TransactionSimulation:
    """Traces a transaction at its real fees, without charging its sender for gas."""

    def __init__(
        self, network: NetworkContractApiMixin, request: Mapping[str, Any], block: str
    ) -> None:
        self._transaction_fields = request
        self._network = network
        self._block_tag = block
        header = network.request("eth_getBlockByNumber", "pending", False)
        self._base_fee = int(header["baseFeePerGas"], 16)
        consensus = network._consensus_config
        self.gas_limit = int(header["gasLimit"], 16)
        if consensus.initial_evm_rules.fork >= Hardfork.OSAKA:
            self.gas_limit = min(self.gas_limit, MAX_TRANSACTION_GAS)
        if "gas" in request:
            self.gas_limit = int(request["gas"], 16)
        self._priority_fee = (
            0 if consensus.zero_base_fee else SUGGESTED_PRIORITY_FEE_WEI
        )
        self._sender_balance = network.balance(request["from"])

    @property
    def fees(self) -> dict[str, str]:
        """The fee fields of the transaction."""
        max_fee = FEE_HEADROOM_FACTOR * self._base_fee + self._priority_fee
        return {
            "maxFeePerGas": hex(max_fee),
            "maxPriorityFeePerGas": hex(self._priority_fee),
        }

    def trace(self, gas: int, options: Mapping[str, Any]) -> Any:
        """Return the result of debug_traceCall with a gas limit and tracer options."""
        request = self._transaction_fields
        price = self._base_fee + self._priority_fee
        fields = {name: v for name, v in request.items() if name not in self.fees}
        fields["gas"] = hex(gas)
        overrides: dict[str, Any] = {}
        # Without the override, an error about the value shows the real balance.
        if self._sender_balance >= int(request.get("value", "0x0"), 16):
            fields["gasPrice"] = hex(price)
            account = {"balance": hex(self._sender_balance + gas * price)}
            overrides["stateOverrides"] = {str(request["from"]): account}
            overrides["blockOverrides"] = {"baseFeePerGas": hex(self._base_fee)}
        return self._network.request(
            "debug_traceCall", fields, self._block_tag, {**overrides, **options}
        )
