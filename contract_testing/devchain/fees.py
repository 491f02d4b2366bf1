"""Runs calls and gas estimates with the fees that a transaction would see.

An executor follows geth: in a call without a gas price, BASEFEE and GASPRICE are zero.
A contract that reads them then behaves differently in the call and in the transaction.
The calls here get a gas price, and the sender is given the cost of the gas for the
duration of the call, so that the contract still sees the sender's whole balance.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, cast

from chandlery.contract_testing.devchain.chain import MiningChain
from chandlery.node.chain.hardforks import GAS_PER_BLOB
from chandlery.node.chain.transaction import Transaction
from chandlery.node.execution.calls import estimate_gas
from chandlery.node.execution.executor import (
    AccountOverride,
    BlockEnv,
    Call,
    CallResult,
    StateOverrides,
    StateView,
    TracerConfig,
    WritableStateCopy,
)
from chandlery.node.rpc.call_arguments import (
    EIP1559_FEE_FIELDS,
    PreparedCall,
    raise_on_call_failure,
)
from chandlery.node.rpc.errors import server_error
from chandlery.node.rpc.methods.state import StateMethods
from chandlery.node.rpc.params import MAX_UINT256, BlockId, Params
from chandlery.node.rpc.signing import SUGGESTED_PRIORITY_FEE_WEI, fill_transaction


def apply_gas_price_to_call(
    view: StateView, call: Call, overrides: StateOverrides, price: int
) -> tuple[Call, StateOverrides]:
    """Return `call` with a gas price in wei, and overrides that pay for its gas.

    A call whose sender lacks the value stays unchanged, so that its error shows the
    real balance. This function may block on a fork.
    """
    override = overrides.get(call.sender) or AccountOverride()
    balance = (
        view.balance(call.sender) if override.balance is None else override.balance
    )
    if balance < call.value:
        return call, overrides
    cost = (
        call.gas * price
        + len(call.blob_hashes) * GAS_PER_BLOB * call.max_fee_per_blob_gas
    )
    funding = replace(override, balance=min(balance + cost, MAX_UINT256))
    return replace(call, gas_price=price), {**overrides, call.sender: funding}


class StateViewWithGasPrice:
    """The call methods of a `StateView`, for calls that see a given gas price."""

    def __init__(self, view: StateView, price: int) -> None:
        self._state_view = view
        self._gas_price = price

    def on_state(self, view: StateView) -> StateView:
        """Return a view of another state with the same gas price."""
        return cast("StateView", StateViewWithGasPrice(view, self._gas_price))

    def call(self, call: Call, env: BlockEnv, overrides: StateOverrides) -> CallResult:
        """Run a call and discard its changes."""
        call, overrides = apply_gas_price_to_call(
            self._state_view, call, overrides, self._gas_price
        )
        return self._state_view.call(call, env, overrides)

    def trace_call(
        self, call: Call, env: BlockEnv, overrides: StateOverrides, tracer: TracerConfig
    ) -> Any:
        """Return a call's trace in geth's format. Raises TraceError."""
        call, overrides = apply_gas_price_to_call(
            self._state_view, call, overrides, self._gas_price
        )
        return self._state_view.trace_call(call, env, overrides, tracer)

    def estimate_gas(
        self, call: Call, env: BlockEnv, overrides: StateOverrides, tolerance: float = 0
    ) -> int | CallResult:
        """Return the lowest sufficient gas limit, or else the failed result."""
        scratch = _StateForGasEstimate(
            self, env, overrides, self._state_view.scratch(env).max_gas
        )
        return estimate_gas(
            cast("WritableStateCopy", scratch), replace(call, gas_price=0), tolerance
        )


class _StateForGasEstimate:
    """The part of `WritableStateCopy` that a gas estimate uses. Every run starts
    afresh.
    """

    def __init__(
        self,
        view: StateViewWithGasPrice,
        env: BlockEnv,
        overrides: StateOverrides,
        max_gas: int,
    ) -> None:
        self._state_view = view
        self._block_env = env
        self._state_overrides = overrides
        self.max_gas = max_gas

    def copy(self) -> "_StateForGasEstimate":
        return self

    def run(self, call: Call) -> CallResult:
        return self._state_view.call(call, self._block_env, self._state_overrides)


def simulation_gas_price(tx: Transaction, env: BlockEnv) -> int:
    """Return the gas price at which to simulate a transaction, in wei.

    It is at least the base fee, because the pool reports an offer that is too low.
    """
    return max(env.base_fee_per_gas, tx.effective_gas_price(env.base_fee_per_gas))


async def fill_transaction_with_fees(
    chain: MiningChain, request: Mapping[str, Any], gas_cap: int
) -> Transaction:
    """Complete a transaction like `fill_transaction`, but estimate its gas at its own
    fees.

    Raises RpcError.
    """
    if request.get("gas") is None:
        call, tx = await fill_transaction(
            chain, {**request, "gas": hex(gas_cap)}, gas_cap
        )
        env, view = await chain.state_for_next_transaction(call.sender)
        if call.blob_hashes:
            call = replace(
                call, max_fee_per_blob_gas=chain.blob_base_fee(env.excess_blob_gas)
            )
        priced_view = StateViewWithGasPrice(view, simulation_gas_price(tx, env))
        gas = await chain.run_blocking(lambda: priced_view.estimate_gas(call, env, {}))
        if isinstance(gas, CallResult):
            raise_on_call_failure(gas)
            raise server_error("gas required exceeds allowance")
        request = {**request, "gas": hex(gas)}
    _, tx = await fill_transaction(chain, request, gas_cap)
    return tx


class EthCallHandlersWithFees(StateMethods):
    """A dev chain's eth_estimateGas and eth_call.

    An estimate without fee fields sees the default fees of eth_sendTransaction.
    """

    applies_fees_to_eth_call = False
    """Whether eth_call also sees those fees, instead of zero as in geth."""

    async def _prepare_call_from_params(self, raw: Any) -> PreparedCall:
        params = Params(raw, 4)
        prepare = (
            self._prepare_call
            if self.applies_fees_to_eth_call
            else super()._prepare_call
        )
        return await prepare(params, params.block_id(1))

    async def _prepare_call(
        self, params: Params, block_id: BlockId | None
    ) -> PreparedCall:
        prepared_call = await super()._prepare_call(params, block_id)
        request = params.object(0)
        if any(
            request.get(name) is not None
            for name in ("gasPrice", EIP1559_FEE_FIELDS[0])
        ):
            return prepared_call
        chain = self._chain
        env = prepared_call.block_env
        overridden = params.object(3, optional=True).keys()
        is_latest = block_id is not None and block_id.tag == "latest"
        if is_latest and overridden.isdisjoint(("baseFee", "baseFeePerGas")):
            env = replace(
                env, base_fee_per_gas=chain.header_rules.base_fee_after(chain.head)
            )
        view = StateViewWithGasPrice(
            prepared_call.state_view, env.base_fee_per_gas + SUGGESTED_PRIORITY_FEE_WEI
        )
        return prepared_call._replace(state_view=cast("StateView", view), block_env=env)

    async def prepare_call_or_estimate(
        self, raw: Any, is_estimate: bool
    ) -> PreparedCall:
        """Return the call that eth_call or eth_estimateGas runs for the parameters
        `raw`. Raises RpcError.
        """
        if not is_estimate:
            return await self._prepare_call_from_params(raw)
        params = Params(raw, 4)
        block_id = None if params.raw_value(1) is None else params.block_id(1)
        return await self._prepare_call(params, block_id)
