"""Undoes every change to a dev chain within a `with` block, including resets.

    with chain.isolated():
        ...

Leaving the block costs nothing if it sent no request to the chain.
"""

import contextlib
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from types import TracebackType
from typing import Any, NamedTuple, Protocol

from chandlery.contract_testing.devchain.blocks import ChainChange
from chandlery.contract_testing.devchain.history import Checkpoint, RecordedChainChange

STATE_DIFF_TRACER_OPTIONS = {
    "tracer": "prestateTracer",
    "tracerConfig": {"diffMode": True},
}


class JsonRpcChain(Protocol):
    """A chain that answers JSON-RPC requests."""

    def request(self, method: str, *params: Any) -> Any: ...

    def attach_receipts(
        self, steps: Sequence[ChainChange]
    ) -> list[RecordedChainChange]: ...

    def replay_steps(self, made: Sequence[RecordedChainChange]) -> bool: ...


class SavedChainState(NamedTuple):
    """A saved chain state. `request_count_when_saved` is the number of requests that
    the chain had received when the state was saved.
    """

    request_count_when_saved: int
    checkpoint: Checkpoint
    automine: bool
    mining_interval_s: float
    impersonates_all_accounts: bool


class RestorableChain(JsonRpcChain, Protocol):
    """A chain whose state can be saved and restored."""

    is_closed: bool

    @property
    def steps(self) -> list[ChainChange]: ...

    def save_state(self) -> SavedChainState: ...

    def restore_state(self, rest: SavedChainState) -> None: ...

    def is_in_state(self, rest: SavedChainState) -> bool: ...

    def failures(self) -> str: ...


@dataclass
class _AccountDelta:
    """The net changes to one account."""

    balance_override: int | None = None
    """The balance that was last set directly. If set, `balance_delta` adds to it."""
    balance_delta: int = 0
    nonce: int = 0
    code: str | None = None
    storage_writes: dict[str, str] = field(default_factory=dict)


class ChainChangesByFixture:
    """The changes that a shared pytest fixture made to a chain in the middle of a test.

    pytest reuses the fixture in later tests, so the fixture's changes must persist. But
    undoing the test also removes the fixture's blocks, because they came after the
    test's blocks. This class therefore replays the fixture's blocks on the restored
    state.

    The replay fails if a transaction gets a different receipt. For example, the fixture
    may have used a contract that the test deployed. This class then writes the
    fixture's net changes directly to the accounts.
    """

    def __init__(self, chain: JsonRpcChain, steps: Sequence[ChainChange]) -> None:
        """Record the changes `steps`, which are mined blocks or direct account updates.

        They must be the most recent changes to `chain`.
        """
        self._recorded_chain_changes = chain.attach_receipts(steps)
        self._account_deltas: dict[str, _AccountDelta] = defaultdict(_AccountDelta)
        for kind, content in steps:
            if kind == "block":
                digest = f"0x{content.digest.hex()}"
                for tx_trace in chain.request(
                    "debug_traceBlockByHash", digest, STATE_DIFF_TRACER_OPTIONS
                ):
                    self._add_state_diff(
                        tx_trace["result"]["pre"], tx_trace["result"]["post"]
                    )
            elif kind == "edit":
                for address, change in content.items():
                    self._add_account_override(f"0x{address.hex()}", change)

    def _add_state_diff(self, before: dict[str, Any], after: dict[str, Any]) -> None:
        for address, post_state in after.items():
            pre_state = before.get(address, {})
            account = self._account_deltas[address]
            if "balance" in post_state:
                balance_delta = int(post_state["balance"], 16) - int(
                    pre_state.get("balance", "0x0"), 16
                )
                account.balance_delta += balance_delta
            account.nonce = max(account.nonce, post_state.get("nonce", 0))
            account.code = post_state.get("code", account.code)
            cleared_slots = dict.fromkeys(pre_state.get("storage", ()), "0x0")
            account.storage_writes.update(cleared_slots | post_state.get("storage", {}))

    def _add_account_override(self, address: str, change: Any) -> None:
        account = self._account_deltas[address]
        if change.balance is not None:
            account.balance_override = change.balance
            account.balance_delta = 0
        account.nonce = max(account.nonce, change.nonce or 0)
        if change.code is not None:
            account.code = f"0x{change.code.hex()}"
        account.storage_writes.update(
            {hex(k): hex(v) for k, v in change.state_diff.items()}
        )

    def apply(self, chain: JsonRpcChain) -> None:
        """Apply the recorded changes to the chain's current state."""
        if chain.replay_steps(self._recorded_chain_changes):
            return
        for method, *params in self._state_override_requests(chain):
            chain.request(method, *params)

    def _state_override_requests(
        self, chain: JsonRpcChain
    ) -> Iterator[tuple[str, ...]]:
        for address, account in self._account_deltas.items():
            if account.balance_override is not None:
                balance = max(0, account.balance_override + account.balance_delta)
                yield "anvil_setBalance", address, hex(balance)
            elif account.balance_delta:
                current_balance = int(
                    chain.request("eth_getBalance", address, "latest"), 16
                )
                balance = max(0, current_balance + account.balance_delta)
                yield "anvil_setBalance", address, hex(balance)
            nonce = int(chain.request("eth_getTransactionCount", address, "latest"), 16)
            if account.nonce > nonce:
                yield "anvil_setNonce", address, hex(account.nonce)
            if account.code is not None:
                yield "anvil_setCode", address, account.code
            for slot, value in account.storage_writes.items():
                yield "anvil_setStorageAt", address, slot, value


class Isolated:
    """The context manager that `chain.isolated()` returns. On exit, it undoes all
    changes to the chain.
    """

    def __init__(self, chain: RestorableChain) -> None:
        self._chain = chain
        self._state_to_restore: SavedChainState | None = None
        self._permanent_changes: list[ChainChangesByFixture] = []

    def __enter__(self) -> Isolated:
        self._state_to_restore = self._chain.save_state()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Restore the chain, and add a note on failed transactions to any exception.

        Raises CheckpointRestoreError if the earlier state cannot be restored.
        """
        chain = self._chain
        if chain.is_closed:
            return
        if isinstance(error, Exception):
            failures = chain.failures()
            if failures:
                error.add_note(f"failed transactions:\n{failures}")
        if self._state_to_restore is not None:
            chain.restore_state(self._state_to_restore)
        for changes in self._permanent_changes:
            changes.apply(chain)

    @contextlib.contextmanager
    def preserve_changes(self) -> Iterator[None]:
        """Return a nested context manager whose changes to the chain are permanent.

        Those changes survive the exit from the enclosing `with chain.isolated()`
        statement.
        """
        chain = self._chain
        prior_steps = self._chain.steps
        is_unchanged = self._state_to_restore is not None and chain.is_in_state(
            self._state_to_restore
        )
        yield
        if chain.is_closed:
            return
        if is_unchanged:
            self._state_to_restore = chain.save_state()
            return
        steps = chain.steps[len(prior_steps) :]
        if steps:
            self._permanent_changes.append(ChainChangesByFixture(chain, steps))


def call_before_hypothesis_examples(callback: Callable[[], None]) -> None:
    """Call `callback` within each Hypothesis example, before the test's own code.

    This does nothing if Hypothesis is not in use, or if the callback is already set.
    """
    if control := sys.modules.get("hypothesis.control"):
        _call_on_entry(control.BuildContext, callback)


@cache
def _call_on_entry(context_class: Any, callback: Callable[[], None]) -> None:
    # Hypothesis has no hook that covers both `given` and state machines.
    enter = context_class.__enter__

    def enter_and_call(context: object) -> object:
        result = enter(context)
        callback()
        return result

    context_class.__enter__ = enter_and_call
