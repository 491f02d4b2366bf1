"""Runs calls and gas estimates with the fees that a transaction would see.

An executor follows geth: in a call without a gas price, BASEFEE and GASPRICE are zero.
A contract that reads them then behaves differently in the call and in the transaction.
The calls here get a gas price, and the sender is given the cost of the gas for the
duration of the call, so that the contract still sees the sender's whole balance.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, cast

import orjson

from chandlery.contract_testing.devchain.chain import MiningChain
from chandlery.node.chain.hardforks import GAS_PER_BLOB
from chandlery.node.chain.transaction import Transaction
from chandlery.node.execution.calls import estimate_gas
from chandlery.node.execution.executor import (
    CONSOLE_ADDRESS,
    LAST_PRECOMPILE_ADDRESS,
    AccountOverride,
    BlockEnv,
    Call,
    CallResult,
    StateOverrides,
    StateView,
    TracerConfig,
    WritableStateCopy,
)
from chandlery.node.rpc.cache import MAX_CALL_BYTES_TO_EXECUTE_INLINE
from chandlery.node.rpc.call_arguments import (
    EIP1559_FEE_FIELDS,
    PreparedCall,
    revert_error,
)
from chandlery.node.rpc.errors import RpcError, name_binding_limit, server_error
from chandlery.node.rpc.methods.state import StateMethods
from chandlery.node.rpc.params import (
    LATEST_BLOCK,
    MAX_UINT256,
    BlockId,
    Params,
    parse_address,
)
from chandlery.node.rpc.signing import SUGGESTED_PRIORITY_FEE_WEI, fill_transaction


class FailedExecution(RpcError):
    """The error of a failed execution, with the call that ran and its `Observed` bits.

    The failure is explained by tracing that same call.
    """

    def __init__(self, prepared: PreparedCall, result: CallResult) -> None:
        error = (
            revert_error(result)
            if result.error == "revert"
            else server_error(name_binding_limit(result.error))
        )
        super().__init__(error.code, error.message, error.data)
        self.prepared = prepared
        self.observed = result.observed


def apply_gas_price_to_call(
    view: StateView, call: Call, overrides: StateOverrides, price: int
) -> tuple[Call, StateOverrides]:
    """Return `call` with a gas price in wei, and overrides that pay for its gas.

    A call whose sender lacks the value stays unchanged, so that its error shows the
    real balance. This function may block on a fork.
    """
    override = overrides.get(call.sender)
    balance = None if override is None else override.balance
    if balance is None:
        balance = view.balance(call.sender)
    if balance < call.value:
        return call, overrides
    cost = (
        call.gas * price
        + len(call.blob_hashes) * GAS_PER_BLOB * call.max_fee_per_blob_gas
    )
    funds = min(balance + cost, MAX_UINT256)
    funding = replace(override, balance=funds) if override else AccountOverride(funds)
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

    def scratch(self, env: BlockEnv) -> WritableStateCopy:
        """Return a copy of the state. Its calls do not get the gas price."""
        return self._state_view.scratch(env)


def with_gas_price(
    view: StateView, call: Call, env: BlockEnv, price: int
) -> PreparedCall:
    """Return a call that sees a gas price, but does not pay it."""
    priced_view = cast("StateView", StateViewWithGasPrice(view, price))
    return PreparedCall(priced_view, replace(call, gas_price=0), env, {})


class _StateForGasEstimate:
    """The part of `WritableStateCopy` that a gas estimate uses.

    The first run has ample gas. A later one counts as failed unless it has the same
    result, because a contract may catch the failure of an inner call that lacks gas.
    """

    def __init__(self, prepared: PreparedCall) -> None:
        self._view, _, self._env, self._overrides = self.first_call = prepared
        scratch = self._view.scratch(self._env)
        if self._overrides:
            scratch.edit(self._overrides)
        self.max_gas = scratch.max_gas
        self.balance = scratch.balance
        self._expected: CallResult | None = None

    def copy(self) -> _StateForGasEstimate:
        return self

    def run(self, call: Call) -> CallResult:
        result = self._view.call(call, self._env, self._overrides)
        if self._expected is None:
            self._expected = result
            self.first_call = self.first_call._replace(call=call)
        if result.error or result == self._expected:
            return result
        return replace(result, error="another outcome than with ample gas")


async def estimate_sufficient_gas(chain: MiningChain, prepared: PreparedCall) -> int:
    """Return the lowest gas limit with which a call does what it does with ample gas.

    Raises RpcError.
    """

    def estimate() -> int | FailedExecution:
        state = _StateForGasEstimate(prepared)
        scratch = cast("WritableStateCopy", state)
        gas = estimate_gas(scratch, prepared.call, chain.gas_estimate_tolerance)
        return gas if isinstance(gas, int) else FailedExecution(state.first_call, gas)

    outcome = await prepared.run_off_event_loop(chain, estimate)
    if isinstance(outcome, FailedExecution):
        raise outcome
    return outcome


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
        prepared = with_gas_price(view, call, env, simulation_gas_price(tx, env))
        gas = await estimate_sufficient_gas(chain, prepared)
        request = {**request, "gas": hex(gas)}
    _, tx = await fill_transaction(chain, request, gas_cap)
    return tx


class EthCallHandlersWithFees(StateMethods):
    """A dev chain's eth_estimateGas and eth_call.

    An estimate without fee fields sees the default fees of eth_sendTransaction.
    """

    _chain: MiningChain
    serves_tests = False
    """Whether eth_call also sees those fees, instead of zero as in geth, and an
    estimate on the latest block sees the time to which a test has moved the clock.
    """
    observed_by_calls = 0
    """The `Observed` bits of all successful calls since this was reset."""

    def try_short_call(self, raw: Any) -> str | None:
        """Return the output of an eth_call that a validator would run on its event
        loop, and otherwise None. Such a call has no inner calls that need a trace.
        """
        if self.serves_tests or self._chain.forked_block_header is not None:
            return None
        params = orjson.dumps(raw)
        if len(params) > MAX_CALL_BYTES_TO_EXECUTE_INLINE:
            return None
        output = self.try_eth_call_inline(params)
        if output is None:
            return None
        called = parse_address(raw[0]["to"], "to")
        is_observed = called <= LAST_PRECOMPILE_ADDRESS or called == CONSOLE_ADDRESS
        return None if is_observed else output[1:-1].decode()

    async def successful_call(self, raw: Any) -> tuple[PreparedCall, CallResult]:
        """Run an eth_call with the parameters `raw`. Raises RpcError if it fails."""
        prepared = await self._prepare_call_from_params(raw)
        result = await prepared.run_off_event_loop(
            self._chain, lambda: prepared.state_view.call(*prepared.args_for_state_view)
        )
        if result.error:
            raise FailedExecution(prepared, result)
        self.observed_by_calls |= result.observed
        return prepared, result

    async def estimate_gas(self, raw: Any) -> str:
        prepared = await self._prepare_estimate(raw)
        return hex(await estimate_sufficient_gas(self._chain, prepared))

    async def _prepare_call_from_params(self, raw: Any) -> PreparedCall:
        params = Params(raw, 4)
        prepare = self._prepare_call if self.serves_tests else super()._prepare_call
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

    async def _prepare_estimate(self, raw: Any) -> PreparedCall:
        params = Params(raw, 4)
        block_id = None if params.raw_value(1) is None else params.block_id(1)
        prepared = await self._prepare_call(params, block_id)
        chain = self._chain
        # web3.py estimates the gas of each transaction on the latest block.
        if (
            self.serves_tests
            and block_id == LATEST_BLOCK
            and chain.clock.state.is_adjusted_since_last_block
            and params.object(3, optional=True).get("time") is None
        ):
            timestamp = chain.clock.next_timestamp(chain.head.timestamp)
            env = replace(prepared.block_env, timestamp=timestamp)
            return prepared._replace(block_env=env)
        return prepared
