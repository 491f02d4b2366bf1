"""The interface of a dev chain's executor: state edits, rollback, forks.

A dev chain edits accounts, reverts blocks and sends transactions without signatures.
Executors with these features implement `DevExecutor`; consensus nodes never use it.
Edits change the state after the newest committed block in place: its view and the next
block see them, but its header keeps its old root, so proofs of an edited state match no
header until the next block.

A fork's state holds what was changed since; everything else is as the origin had it at
the block that was forked. An executor does not fetch: what it does not know reads as
nothing and is noted as missing. The caller learns it and runs again, until nothing is.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from chandlery.node.chain.genesis import GenesisAccount
from chandlery.node.chain.hardforks import UNLIMITED, Rules
from chandlery.node.chain.transaction import Transaction, decode_transaction
from chandlery.node.execution.executor import AccountOverride, Executor
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32


class RemoteFailed(Exception):
    """The origin did not give what is needed; the text says why and what to do."""

    exit_code = 4


class RemoteAccount(NamedTuple):
    """An account of the origin; one that is not there has nothing."""

    nonce: int = 0
    balance: int = 0
    code: bytes = b""


@dataclass(frozen=True, slots=True)
class Missing:
    """What was wanted of the origin and is not known; false if nothing is missing."""

    accounts: tuple[Address, ...] = ()
    slots: tuple[tuple[Address, int], ...] = ()
    digests: tuple[int, ...] = ()
    """Numbers of blocks whose hash is wanted."""

    def __bool__(self) -> bool:
        return bool(self.accounts or self.slots or self.digests)


@dataclass(frozen=True, slots=True)
class Known:
    """What the caller found there. It never changes, so nothing is learned twice."""

    accounts: Mapping[Address, RemoteAccount] = field(default_factory=dict)
    slots: Mapping[tuple[Address, int], int] = field(default_factory=dict)
    digests: Mapping[int, Hash32] = field(default_factory=dict)


class UncappedRules(Rules):
    """A fork's rules without the gas cap of a transaction (EIP-7825)."""

    @property
    def max_gas(self) -> int:
        return UNLIMITED


class DevExecutor(Executor, Protocol):
    """An executor for a dev chain. Use it from one thread at a time."""

    @property
    def held(self) -> tuple[int, ...]:
        """Sizes of the stored history, layers first; rolling back releases it."""
        ...

    def edit(self, changes: Mapping[Address, AccountOverride]) -> None:
        """Change accounts in the newest state; pending blocks are dropped."""
        ...

    @property
    def can_skip(self) -> bool:
        """False for an older build of the native executor, which lacks `skip_to`."""
        ...

    def skip_to(self, number: int, digests: Sequence[Hash32]) -> None:
        """Advance to block `number` without executing the empty blocks up to it.
        `digests` are the hashes of the last of them, oldest first."""
        ...

    def mark(self) -> int:
        """A reference to the newest state, including edits, for `rewind`; O(1)."""
        ...

    def rewind(self, mark: int) -> None:
        """Return to the marked state; later marks become invalid."""
        ...

    def dump(self) -> dict[Address, GenesisAccount]:
        """Every account of the newest state."""
        ...

    def set_chain_id(self, chain_id: int) -> None:
        """Set the chain id of transactions and of the opcode CHAINID."""
        ...


class ForkedExecutor(DevExecutor, Protocol):
    """An executor whose state lies over another chain's (`node.execution.fork`).

    A result counts once nothing is missing and nothing was learned meanwhile. Headers
    have a state root of zero: most of the state is not here. `proof` proves nothing.
    """

    @property
    def number_ahead(self) -> int:
        """What the opcode NUMBER says beyond the height of a block."""
        ...

    def missing(self) -> Missing:
        """What was missing since something was learned."""
        ...

    def learn(self, known: Known) -> None:
        """Add what was found at the origin."""
        ...


# Transactions of impersonated accounts have no signature: s is MARK_S and r the sender.
# No real signature can have this s, and a dev chain accepts such transactions only from
# its own methods.

MARK_S = int.from_bytes(keccak256(b"chandlery/impersonated/1"), "big") >> 2
"""Below half of the curve's order, so that the form of a signature is kept."""
MARK = MARK_S.to_bytes(32, "big")


def is_marked(raw: bytes) -> bool:
    """Whether raw bytes of a transaction bear the mark."""
    return raw.endswith(MARK)


def decode_marked(raw: bytes) -> tuple[Transaction, Address]:
    """The transaction and who sends it. Raises ValueError."""
    tx = decode_transaction(raw)
    if tx.s != MARK_S or tx.r >= 1 << 160:
        raise ValueError("the mark is not at its place")
    return tx, Address(tx.r.to_bytes(20, "big"))
