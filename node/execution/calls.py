"""Calls, gas estimates and access lists, run on a disposable copy of the state.

The Python and Rust executors both inherit this code through `BaseStateView`, so they
give the same results.
"""

import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from chandlery.node.chain.block import Header
from chandlery.node.execution.executor import (
    ACCESS_LIST_TRACER,
    AccessList,
    AccountProof,
    BlockEnv,
    Call,
    CallResult,
    StateOverrides,
    TraceError,
    TracerConfig,
    WritableStateCopy,
)
from chandlery.node.execution.validation import GAS_TRANSACTION
from chandlery.node.primitives.types import ZERO_ADDRESS, ZERO_HASH, Address, Hash32

CALL_STIPEND = 2_300
MAX_ACCESS_LIST_RUNS = 32
CALL_TIMEOUT_MESSAGE_PREFIX = "execution timeout: the call ran longer than"
ACCESS_LIST_TRACER_CONFIG = TracerConfig(ACCESS_LIST_TRACER)
EMPTY_BLOCK_ENV = BlockEnv(0, 0, ZERO_ADDRESS, 0, 0, ZERO_HASH)


class BaseStateView:
    """Base class of `StateView` implementations. Each method works on a new, disposable
    copy of the state, so the viewed state never changes.
    """

    def scratch(self, env: BlockEnv) -> WritableStateCopy:
        raise NotImplementedError

    def proof(self, account: Address, slots: Sequence[int]) -> AccountProof:
        raise NotImplementedError

    def storage_root(self, account: Address) -> Hash32:
        """Return the root hash of the account's storage trie."""
        return self.proof(account, []).storage_root

    def _state_copy_with_overrides(
        self, env: BlockEnv, overrides: StateOverrides
    ) -> WritableStateCopy:
        scratch = self.scratch(env)
        if overrides:
            scratch.edit(overrides)
        return scratch

    def call(self, call: Call, env: BlockEnv, overrides: StateOverrides) -> CallResult:
        """Run a call on this state and discard its changes."""
        return self._state_copy_with_overrides(env, overrides).run(call)

    def try_inline_call(self, call: Call, block: Header) -> bytes | None:
        """Try to run a call quickly with a low gas limit, as a fast path for eth_call.

        Return the call's output. Return None if the call fails, or if a higher gas
        limit might change the output. Also return None if this executor would need more
        than a millisecond or two.
        """
        return None

    def estimate_gas(
        self, call: Call, env: BlockEnv, overrides: StateOverrides, tolerance: float = 0
    ) -> int | CallResult:
        """Return the lowest gas limit with which the call succeeds, to within the
        fraction `tolerance`. If no gas limit works, return the failed CallResult.
        """
        scratch = self._state_copy_with_overrides(env, overrides)
        return estimate_gas(scratch, call, tolerance)

    def access_list(
        self, call: Call, env: BlockEnv, overrides: StateOverrides
    ) -> tuple[CallResult, AccessList]:
        """Return a call's result and the accounts and slots that it accesses."""
        return create_access_list(self._state_copy_with_overrides(env, overrides), call)

    def trace_call(
        self, call: Call, env: BlockEnv, overrides: StateOverrides, tracer: TracerConfig
    ) -> Any:
        """Return a call's trace in geth's format. Raises TraceError."""
        return trace_call(self._state_copy_with_overrides(env, overrides), call, tracer)

    def root(self, overrides: StateOverrides) -> Hash32:
        """Return the state root after applying the account overrides. An overridden
        account is removed if it ends up with no nonce, balance, code or storage.
        """
        return self._state_copy_with_overrides(EMPTY_BLOCK_ENV, overrides).root()


def trace_call(scratch: WritableStateCopy, call: Call, tracer: TracerConfig) -> Any:
    """Run a call and return its trace in geth's format. Raises TraceError."""
    result = scratch.run(call, tracer)
    if result.trace is None:
        raise TraceError(result.error)
    return result.trace


def timeout_result(call: Call) -> CallResult:
    """Return the result of a call that exceeded its time limit."""
    return CallResult(
        b"", call.gas, f"{CALL_TIMEOUT_MESSAGE_PREFIX} {call.timeout_ms / 1_000:g} s"
    )


def estimate_gas(
    scratch: WritableStateCopy, call: Call, tolerance: float = 0
) -> int | CallResult:
    """Return the lowest gas limit with which the call succeeds, to within the fraction
    `tolerance`. If no gas limit works, return the failed CallResult.

    Most calls need exactly the gas that they use before refunds, so that amount is
    tried first. A binary search follows, as in geth. Once the call's time limit has
    passed, no further run starts, and the result is the lowest limit that has worked.
    """
    started_s = time.monotonic()
    limit_s = call.timeout_ms / 1_000
    high = _max_affordable_gas(scratch, call)
    first_run = scratch.copy().run(replace(call, gas=high))
    if first_run.error:
        return _gas_too_low_result(first_run, high)
    gas_spent = max(first_run.gas_used_before_refunds, first_run.gas_used)
    generous_guess = (gas_spent + CALL_STIPEND) * 64 // 63
    guesses = [gas_spent, gas_spent - 1, generous_guess]
    if time.monotonic() - started_s > limit_s / 4:
        # There is time for few runs, so start with the guess that is likeliest to work.
        guesses = [generous_guess, gas_spent, gas_spent - 1]
    low = first_run.gas_used - 1
    while high - low > max(1, tolerance * low):
        if time.monotonic() - started_s > limit_s:
            break
        gas = guesses.pop(0) if guesses else min((low + high) // 2, low * 2)
        if not low < gas < high:
            continue
        error = scratch.copy().run(replace(call, gas=gas)).error
        if error.startswith(CALL_TIMEOUT_MESSAGE_PREFIX):
            break
        low, high = (gas, high) if error else (low, gas)
    return high


def _max_affordable_gas(scratch: WritableStateCopy, call: Call) -> int:
    high = min(call.gas, scratch.max_gas)
    if not call.gas_price:
        return max(high, GAS_TRANSACTION)
    funds = scratch.balance(call.sender) - call.value
    return max(min(high, funds // call.gas_price), 0)


def _gas_too_low_result(result: CallResult, gas: int) -> CallResult:
    if result.error == "out of gas" or result.error.startswith("intrinsic"):
        return replace(result, error=f"gas required exceeds allowance ({gas})")
    return result


def create_access_list(
    scratch: WritableStateCopy, call: Call
) -> tuple[CallResult, AccessList]:
    """Return a call's result and its EIP-2930 access list.

    The call is repeated with the latest access list until the list stops changing. If
    the call cannot start or times out, the list found so far is returned.
    """
    deadline = time.monotonic() + call.timeout_ms / 1_000
    entries = call.access_list
    for _ in range(MAX_ACCESS_LIST_RUNS):
        call_result = scratch.copy().run(
            replace(call, access_list=entries), ACCESS_LIST_TRACER_CONFIG
        )
        accessed = (
            entries
            if call_result.trace is None
            else _parse_access_list(call_result.trace)
        )
        if accessed == entries:
            return replace(call_result, trace=None), entries
        if time.monotonic() > deadline:
            return timeout_result(call), entries
        entries = accessed
    error = (
        f"the access list still grew after {MAX_ACCESS_LIST_RUNS} runs: "
        "give it the list so far"
    )
    return CallResult(b"", 0, error), entries


def _parse_access_list(trace: dict[str, list[str]]) -> AccessList:
    slots_by_address = {
        Address(bytes.fromhex(key[2:])): slots for key, slots in trace.items()
    }
    return tuple(
        (address, tuple(sorted(int(slot, 16) for slot in slots_by_address[address])))
        for address in sorted(slots_by_address)
    )
