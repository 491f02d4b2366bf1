"""Runs a transaction without keeping it, to compare its outcome at different fees."""

from dataclasses import replace
from typing import NamedTuple

from chandlery.contract_testing.devchain.fees import apply_gas_price_to_call
from chandlery.node.chain.block import PARENT_BEACON_BLOCK_ROOT
from chandlery.node.execution.executor import (
    TOUCHED_STATE_TRACER,
    AccountOverride,
    BlockEnv,
    Call,
    CallResult,
    StateOverrides,
    StateView,
    TracerConfig,
)
from chandlery.node.primitives.types import Hash32

NO_BALANCE = AccountOverride(balance=0)


class TrialOutcome(NamedTuple):
    """The effects of a trial run, apart from its fee."""

    result: CallResult
    state: object
    """A value that differs between two runs if they leave different states."""


class TrialRunner:
    """Runs each call on a new copy of one state. All methods do blocking work."""

    def __init__(self, view: StateView, env: BlockEnv, parent: Hash32 | None) -> None:
        """Prepare to run calls on `view`.

        `parent` is the hash of the view's block. With it, a call runs exactly as the
        first transaction of the next block. Pass None for a pending block or a fork.
        """
        self.view = view
        self._coinbase = env.coinbase
        self._has_state_root = parent is not None
        self._state = view.scratch(env)
        if parent is not None:
            self._state.begin_block(env, parent, PARENT_BEACON_BLOCK_ROOT)

    @property
    def max_gas(self) -> int:
        """The maximum gas limit of a transaction."""
        return self._state.max_gas

    def run_prepaid(self, call: Call, price: int) -> TrialOutcome:
        """Return a call's outcome at a gas price that the sender need not pay."""
        return self.run(*apply_gas_price_to_call(self.view, call, {}, price))

    def run(self, call: Call, overrides: StateOverrides | None = None) -> TrialOutcome:
        """Return a call's outcome if the sender pays the call's gas price."""
        state = self._state.copy()
        if overrides:
            state.edit(overrides)
        if not self._has_state_root:
            result = state.run(call, TracerConfig(TOUCHED_STATE_TRACER))
            if result.error:  # Only an untraced run has the standard error message.
                state = self._state.copy()
                state.edit(overrides or {})
                return TrialOutcome(state.run(call), None)
            accounts = result.trace["accounts"] if result.trace else {}
            slots = {address: account["slots"] for address, account in accounts.items()}
            return TrialOutcome(replace(result, trace=None), slots)
        result = state.run(call)
        if result.error:
            return TrialOutcome(result, None)
        # These two balances differ by the fee, which is not part of the outcome.
        state.edit({call.sender: NO_BALANCE, self._coinbase: NO_BALANCE})
        return TrialOutcome(result, state.root())
