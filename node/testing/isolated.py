"""Undoes every change to a dev chain within a `with` block, including resets.

    with chain.isolated():
        ...

Leaving the block costs nothing if it sent no request to the chain.
"""

import contextlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, NamedTuple, Protocol

from chandlery.node.devchain.blocks import Step
from chandlery.node.devchain.history import Checkpoint, Made

DIFFERENCES = {"tracer": "prestateTracer", "tracerConfig": {"diffMode": True}}


class RequestTarget(Protocol):
    """A chain that answers JSON-RPC requests."""

    def request(self, method: str, *params: Any) -> Any: ...

    def made_by(self, steps: Sequence[Step]) -> list[Made]: ...

    def repeat(self, made: Sequence[Made]) -> bool: ...


class SavedState(NamedTuple):
    """A saved chain state. `asked` is the number of requests that the chain had
    received when the state was saved.
    """

    asked: int
    kept: Checkpoint
    automine: bool
    interval_s: float
    impersonates_all: bool


class Restorable(RequestTarget, Protocol):
    """A chain whose state can be saved and restored."""

    is_closed: bool

    @property
    def steps(self) -> list[Step]: ...

    def keep(self) -> SavedState: ...

    def bring_back(self, rest: SavedState) -> None: ...

    def is_at(self, rest: SavedState) -> bool: ...

    def failures(self) -> str: ...


@dataclass
class _Account:
    """The net changes to one account."""

    earned: int = 0
    nonce: int = 0
    code: str | None = None
    slots: dict[str, str] = field(default_factory=dict)


class Changes:
    """The changes that a shared pytest fixture made to a chain in the middle of a test.

    pytest reuses the fixture in later tests, so the fixture's changes must persist. But
    undoing the test also removes the fixture's blocks, because they came after the
    test's blocks. This class therefore replays the fixture's blocks on the restored
    state.

    The replay fails if a transaction gets a different receipt. For example, the fixture
    may have used a contract that the test deployed. This class then writes the
    fixture's net changes directly to the accounts.
    """

    def __init__(self, chain: RequestTarget, steps: Sequence[Step]) -> None:
        """Record the changes `steps`, which are mined blocks or direct account updates.

        They must be the most recent changes to `chain`.
        """
        self._made = chain.made_by(steps)
        self._accounts: dict[str, _Account] = defaultdict(_Account)
        for kind, content in steps:
            if kind == "block":
                digest = f"0x{content.digest.hex()}"
                for ran in chain.request("debug_traceBlockByHash", digest, DIFFERENCES):
                    self._add(ran["result"]["pre"], ran["result"]["post"])
            elif kind == "edit":
                for at, change in content.items():
                    self._edit(f"0x{at.hex()}", change)

    def _add(self, before: dict[str, Any], after: dict[str, Any]) -> None:
        for at, then in after.items():
            known, account = before.get(at, {}), self._accounts[at]
            if "balance" in then:
                earned = int(then["balance"], 16) - int(known.get("balance", "0x0"), 16)
                account.earned += earned
            account.nonce = max(account.nonce, then.get("nonce", 0))
            account.code = then.get("code", account.code)
            emptied = dict.fromkeys(known.get("storage", ()), "0x0")
            account.slots.update(emptied | then.get("storage", {}))

    def _edit(self, at: str, change: Any) -> None:
        account = self._accounts[at]
        account.earned += change.balance or 0
        account.nonce = max(account.nonce, change.nonce or 0)
        if change.code is not None:
            account.code = f"0x{change.code.hex()}"
        account.slots.update({hex(k): hex(v) for k, v in change.state_diff.items()})

    def apply(self, chain: RequestTarget) -> None:
        """Apply the recorded changes to the chain's current state."""
        if chain.repeat(self._made):
            return
        for method, *params in self._requests(chain):
            chain.request(method, *params)

    def _requests(self, chain: RequestTarget) -> Iterator[tuple[str, ...]]:
        for at, account in self._accounts.items():
            if account.earned:
                held = int(chain.request("eth_getBalance", at, "latest"), 16)
                balance = max(0, held + account.earned)
                yield "anvil_setBalance", at, hex(balance)
            nonce = int(chain.request("eth_getTransactionCount", at, "latest"), 16)
            if account.nonce > nonce:
                yield "anvil_setNonce", at, hex(account.nonce)
            if account.code is not None:
                yield "anvil_setCode", at, account.code
            for slot, value in account.slots.items():
                yield "anvil_setStorageAt", at, slot, value


class Isolated:
    """The context manager that `chain.isolated()` returns. On exit, it undoes all
    changes to the chain.
    """

    def __init__(self, chain: Restorable) -> None:
        self._chain = chain
        self._rest: SavedState | None = None
        self._later: list[Changes] = []

    def __enter__(self) -> "Isolated":
        self._rest = self._chain.keep()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Restore the chain, and add a note on failed transactions to any exception.

        Raises CannotBringBack if the earlier state cannot be restored.
        """
        chain = self._chain
        if chain.is_closed:
            return
        if isinstance(error, Exception):
            failures = chain.failures()
            if failures:
                error.add_note(f"failed transactions:\n{failures}")
        if self._rest is not None:
            chain.bring_back(self._rest)
        for changes in self._later:
            changes.apply(chain)

    @contextlib.contextmanager
    def lasting(self) -> Iterator[None]:
        """Return a nested context manager whose changes to the chain are permanent.

        Those changes survive the exit from the enclosing `with chain.isolated()`
        statement.
        """
        chain, before = self._chain, self._chain.steps
        is_first = self._rest is not None and chain.is_at(self._rest)
        yield
        if chain.is_closed:
            return
        if is_first:
            self._rest = chain.keep()
            return
        steps = chain.steps[len(before) :]
        if steps:
            self._later.append(Changes(chain, steps))
