"""Calls, gas estimates and access lists, run on a disposable copy of the state.

The Python and Rust executors both inherit this code through `BaseView`, so they give
the same results. This module also decodes revert reasons. Sources: the Solidity
documentation; go-ethereum accounts/abi/abi.go for the text of panic codes.
"""

import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from chandlery.node.chain.block import Header
from chandlery.node.execution.executor import (
    ACCESS_TRACER,
    AccessList,
    AccountProof,
    BlockEnv,
    Call,
    CallResult,
    Overrides,
    Scratch,
    TraceError,
    TracerConfig,
)
from chandlery.node.execution.validation import GAS_TRANSACTION
from chandlery.node.primitives.types import ZERO_ADDRESS, ZERO_HASH, Address, Hash32

CALL_STIPEND = 2_300
MAX_ACCESS_LIST_RUNS = 32
TIMED_OUT = "execution timeout: the call ran longer than"
ACCESSES = TracerConfig(ACCESS_TRACER)
NO_BLOCK = BlockEnv(0, 0, ZERO_ADDRESS, 0, 0, ZERO_HASH)


class BaseView:
    """Base class of `StateView` implementations. Each method works on a new, disposable
    copy of the state, so the viewed state never changes.
    """

    def scratch(self, env: BlockEnv) -> Scratch:
        raise NotImplementedError

    def proof(self, account: Address, slots: Sequence[int]) -> AccountProof:
        raise NotImplementedError

    def storage_root(self, account: Address) -> Hash32:
        """Return the root hash of the account's storage trie."""
        return self.proof(account, []).storage_root

    def _edited(self, env: BlockEnv, overrides: Overrides) -> Scratch:
        scratch = self.scratch(env)
        if overrides:
            scratch.edit(overrides)
        return scratch

    def call(self, call: Call, env: BlockEnv, overrides: Overrides) -> CallResult:
        """Run a call on this state and discard its changes."""
        return self._edited(env, overrides).run(call)

    def output_at_once(self, call: Call, block: Header) -> bytes | None:
        """Try to run a call quickly with a low gas limit, as a fast path for eth_call.

        Return the call's output. Return None if the call fails, or if a higher gas
        limit might change the output. Also return None if this executor would need more
        than a millisecond or two.
        """
        return None

    def estimate_gas(
        self, call: Call, env: BlockEnv, overrides: Overrides
    ) -> int | CallResult:
        """Return the lowest gas limit with which the call succeeds. If no gas limit
        works, return the failed CallResult.
        """
        return estimate_gas(self._edited(env, overrides), call)

    def access_list(
        self, call: Call, env: BlockEnv, overrides: Overrides
    ) -> tuple[CallResult, AccessList]:
        """Return a call's result and the accounts and slots that it accesses."""
        return access_list(self._edited(env, overrides), call)

    def trace_call(
        self, call: Call, env: BlockEnv, overrides: Overrides, tracer: TracerConfig
    ) -> Any:
        """Return a call's trace in geth's format. Raises TraceError."""
        return trace_call(self._edited(env, overrides), call, tracer)

    def root(self, overrides: Overrides) -> Hash32:
        """Return the state root after applying the account overrides. An overridden
        account is removed if it ends up with no nonce, balance, code or storage.
        """
        return self._edited(NO_BLOCK, overrides).root()


def trace_call(scratch: Scratch, call: Call, tracer: TracerConfig) -> Any:
    """Run a call and return its trace in geth's format. Raises TraceError."""
    result = scratch.run(call, tracer)
    if result.trace is None:
        raise TraceError(result.error)
    return result.trace


def timed_out(call: Call) -> CallResult:
    """Return the result of a call that exceeded its time limit."""
    return CallResult(b"", call.gas, f"{TIMED_OUT} {call.time_ms / 1_000:g} s")


def estimate_gas(scratch: Scratch, call: Call) -> int | CallResult:
    """Return the lowest gas limit with which the call succeeds. If no gas limit works,
    return the failed CallResult.

    Most calls need exactly the gas that they use before refunds, so that amount is
    tried first. A binary search follows, as in geth.
    """
    until = time.monotonic() + call.time_ms / 1_000
    high = _highest_gas(scratch, call)
    first = scratch.copy().run(replace(call, gas=high))
    if first.error:
        return _too_little(first, high)
    spent = max(first.gas_spent, first.gas_used)
    guesses = [(spent + CALL_STIPEND) * 64 // 63, spent - 1, spent]
    low = first.gas_used - 1
    while low + 1 < high:
        gas = guesses.pop() if guesses else min((low + high) // 2, low * 2)
        if not low < gas < high:
            continue
        error = scratch.copy().run(replace(call, gas=gas)).error
        if error.startswith(TIMED_OUT) or time.monotonic() > until:
            return timed_out(call)
        low, high = (gas, high) if error else (low, gas)
    return high


def _highest_gas(scratch: Scratch, call: Call) -> int:
    high = min(call.gas, scratch.max_gas)
    if not call.gas_price:
        return max(high, GAS_TRANSACTION)
    funds = scratch.balance(call.sender) - call.value
    return max(min(high, funds // call.gas_price), 0)


def _too_little(result: CallResult, gas: int) -> CallResult:
    if result.error == "out of gas" or result.error.startswith("intrinsic"):
        return replace(result, error=f"gas required exceeds allowance ({gas})")
    return result


def access_list(scratch: Scratch, call: Call) -> tuple[CallResult, AccessList]:
    """Return a call's result and its EIP-2930 access list.

    The call is repeated with the latest access list until the list stops changing. If
    the call cannot start or times out, the list found so far is returned.
    """
    until = time.monotonic() + call.time_ms / 1_000
    listed = call.access_list
    for _ in range(MAX_ACCESS_LIST_RUNS):
        ran = scratch.copy().run(replace(call, access_list=listed), ACCESSES)
        found = listed if ran.trace is None else _parsed(ran.trace)
        if found == listed:
            return replace(ran, trace=None), listed
        if time.monotonic() > until:
            return timed_out(call), listed
        listed = found
    error = (
        f"the access list still grew after {MAX_ACCESS_LIST_RUNS} runs: "
        "give it the list so far"
    )
    return CallResult(b"", 0, error), listed


def _parsed(trace: dict[str, list[str]]) -> AccessList:
    named = {Address(bytes.fromhex(at[2:])): slots for at, slots in trace.items()}
    return tuple(
        (at, tuple(sorted(int(slot, 16) for slot in named[at]))) for at in sorted(named)
    )


ERROR = bytes.fromhex("08c379a0")
PANIC = bytes.fromhex("4e487b71")
WORD_BYTES = 32
PANICS = {
    0x00: "generic panic",
    0x01: "assert(false)",
    0x11: "arithmetic underflow or overflow",
    0x12: "division or modulo by zero",
    0x21: "enum overflow",
    0x22: "invalid encoded storage byte array accessed",
    0x31: "out-of-bounds array access; popping on an empty array",
    0x32: "out-of-bounds access of an array or bytesN",
    0x41: "out of memory",
    0x51: "uninitialized function",
}


def revert_reason(output: bytes) -> str:
    """Return the message of a Solidity Error or Panic, or "" for other data."""
    selector, arguments = output[:4], output[4:]
    if len(arguments) < WORD_BYTES:
        return ""
    first = _word_at(arguments, 0)
    if selector == PANIC:
        return PANICS.get(first, f"unknown panic code: {first:#x}")
    if selector != ERROR or first + WORD_BYTES > len(arguments):
        return ""
    length, start = _word_at(arguments, first), first + WORD_BYTES
    if start + length > len(arguments):
        return ""
    text = arguments[start : start + length].decode(errors="replace")
    return text if text.strip("\0") else ""


def _word_at(arguments: bytes, at: int) -> int:
    return int.from_bytes(arguments[at : at + WORD_BYTES], "big")
