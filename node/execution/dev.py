"""The interface of a dev chain's executor: state edits, rollback, forks.

A dev chain edits accounts, reverts blocks and sends transactions without signatures.
Executors with these features implement `DevExecutor`; consensus nodes never use it.

Edits change the state after the newest committed block in place: its view and the next
block see them, but its header keeps its old root, so proofs of an edited state match no
header until the next block.

A fork's state holds only what changed after the fork; all other values come from the
upstream chain at the forked block. An executor does not fetch them: an unknown value
reads as empty and is recorded as missing. The caller fetches the missing values and
retries until none are left.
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
    """A request to the upstream chain failed; the message gives cause and remedy."""

    exit_code = 4


class RemoteAccount(NamedTuple):
    """An upstream account. The defaults describe an account that does not exist."""

    nonce: int = 0
    balance: int = 0
    code: bytes = b""


@dataclass(frozen=True, slots=True)
class Missing:
    """Upstream values that were read but not yet fetched. It is falsy when empty."""

    accounts: tuple[Address, ...] = ()
    slots: tuple[tuple[Address, int], ...] = ()
    digests: tuple[int, ...] = ()
    """The numbers of the blocks whose hashes are needed."""

    def __bool__(self) -> bool:
        return bool(self.accounts or self.slots or self.digests)


@dataclass(frozen=True, slots=True)
class Known:
    """Values fetched from upstream. They never change, so each is fetched only once."""

    accounts: Mapping[Address, RemoteAccount] = field(default_factory=dict)
    slots: Mapping[tuple[Address, int], int] = field(default_factory=dict)
    digests: Mapping[int, Hash32] = field(default_factory=dict)


class UncappedRules(Rules):
    """A hard fork's rules without the per-transaction gas cap (EIP-7825)."""

    @property
    def max_gas(self) -> int:
        return UNLIMITED


class DevExecutor(Executor, Protocol):
    """An executor for a dev chain. Use it from one thread at a time."""

    @property
    def held(self) -> tuple[int, ...]:
        """The sizes of the stored history, layer count first. A rollback frees it."""
        ...

    def edit(self, changes: Mapping[Address, AccountOverride]) -> None:
        """Apply account overrides to the latest state and discard pending blocks."""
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
        """Return a snapshot id of the latest state for `rewind`, in constant time."""
        ...

    def rewind(self, mark: int) -> None:
        """Roll back to a snapshot id and invalidate all later ids."""
        ...

    def dump(self) -> dict[Address, GenesisAccount]:
        """Return every account in the latest state."""
        ...

    def set_chain_id(self, chain_id: int) -> None:
        """Set the chain id of transactions and of the opcode CHAINID."""
        ...


class ForkedExecutor(DevExecutor, Protocol):
    """A dev executor whose state is layered over an upstream chain's state.

    A result is only valid if no value was missing and none was added during the run.
    Headers have a zero state root, because most of the state is not local, and for the
    same reason `proof` results cannot be verified.
    """

    @property
    def number_ahead(self) -> int:
        """The offset that the NUMBER opcode adds to the block height."""
        ...

    def missing(self) -> Missing:
        """Return the values that were found missing since the last call to `learn`."""
        ...

    def learn(self, known: Known) -> None:
        """Add values that were fetched from the upstream chain."""
        ...


# Transactions of impersonated accounts have no signature: s is MARK_S and r the sender.
# No real signature can have this s, and a dev chain accepts such transactions only from
# its own methods.

MARK_S = int.from_bytes(keccak256(b"chandlery/impersonated/1"), "big") >> 2
"""The marker is below half the curve order, so it is a well-formed s value."""
MARK = MARK_S.to_bytes(32, "big")


def is_marked(raw: bytes) -> bool:
    """Return whether a raw transaction has the impersonation marker."""
    return raw.endswith(MARK)


def decode_marked(raw: bytes) -> tuple[Transaction, Address]:
    """Return an impersonated transaction and its sender. Raises ValueError."""
    tx = decode_transaction(raw)
    if tx.s != MARK_S or tx.r >= 1 << 160:
        raise ValueError("the impersonation marker is malformed")
    return tx, Address(tx.r.to_bytes(20, "big"))
