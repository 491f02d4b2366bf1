"""Executor interfaces for development chains: state edits, rollback and forking.

A development chain can edit accounts, revert blocks and send transactions without
signatures. Executors with these features implement `DevExecutor`. Network nodes never
use it.

An edit changes the latest state in place, so reads and the next block see it. The
latest header keeps its old state root, so state proofs match no header until the next
block.

A forked chain continues a remote ("upstream") chain from one of its blocks. It stores
only the values that changed locally, and all other values come from upstream. The
executor does not fetch them itself. It treats an unknown value as empty and records it
as missing. The caller fetches the missing values and repeats the execution until none
are missing.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.chain.hardforks import UNLIMITED_GAS, EvmRules
from chandlery.node.chain.transaction import Transaction, decode_transaction
from chandlery.node.execution.executor import AccountOverride, Executor
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32


class RemoteChainError(Exception):
    """A request to the remote chain that a development chain was forked from has
    failed. The message gives the cause and the remedy.
    """

    exit_code = 4


class RemoteAccount(NamedTuple):
    """An account fetched from the remote chain that was forked. The default values
    describe an account that does not exist.
    """

    nonce: int = 0
    balance: int = 0
    code: bytes = b""


@dataclass(frozen=True, slots=True)
class MissingRemoteState:
    """The accounts, storage slots and block hashes that must still be fetched from the
    remote chain. An instance is falsy if nothing is missing.
    """

    accounts: tuple[Address, ...] = ()
    slots: tuple[tuple[Address, int], ...] = ()
    block_hash_heights: tuple[int, ...] = ()
    """The numbers of the blocks whose hashes are needed."""

    def __bool__(self) -> bool:
        return bool(self.accounts or self.slots or self.block_hash_heights)


@dataclass(frozen=True, slots=True)
class FetchedRemoteState:
    """Accounts, storage slots and block hashes that were fetched from the remote chain.
    They belong to a fixed block, so each needs to be fetched only once.
    """

    accounts: Mapping[Address, RemoteAccount] = field(default_factory=dict)
    slots: Mapping[tuple[Address, int], int] = field(default_factory=dict)
    block_hashes: Mapping[int, Hash32] = field(default_factory=dict)


class EvmRulesWithoutTxGasCap(EvmRules):
    """A hard fork's rules without the per-transaction gas cap (EIP-7825)."""

    @property
    def max_transaction_gas(self) -> int:
        return UNLIMITED_GAS


class DevExecutor(Executor, Protocol):
    """An executor for a dev chain. Use it from one thread at a time."""

    @property
    def retained_counts(self) -> tuple[int, ...]:
        """Counts of the executor's in-memory objects that a rollback can free.

        The first count is the number of stored state versions. The other counts depend
        on the executor.
        """
        ...

    def edit(self, changes: Mapping[Address, AccountOverride]) -> None:
        """Apply account overrides to the latest state. Blocks that were executed but
        not yet committed are discarded.
        """
        ...

    def skip_to(self, number: int, digests: Sequence[Hash32]) -> None:
        """Advance to block `number` without executing the empty blocks in between.
        `digests` are the hashes of the most recent skipped blocks, oldest first.
        """
        ...

    def remember_sender(self, transaction: Hash32, sender: Address) -> None:
        """Note who has just signed a transaction, which may save recovering that."""
        ...

    def mark(self) -> int:
        """Return a snapshot id of the latest state for `rewind`, in constant time."""
        ...

    def rewind(self, mark: int) -> None:
        """Restore the state that had the snapshot id `mark`. All later snapshot ids
        become invalid.
        """
        ...

    def dump(self) -> dict[Address, GenesisAccount]:
        """Return every account in the latest state."""
        ...

    def set_chain_id(self, chain_id: int) -> None:
        """Set the chain id of transactions and of the opcode CHAINID."""
        ...


class ForkedExecutor(DevExecutor, Protocol):
    """An executor for a development chain that was forked from a remote chain.

    Remote state is fetched on demand. `missing_state` lists the values to fetch, and
    `add_remote_state` adds them. An execution's result is invalid if a remote value was
    missing, or if `add_remote_state` added values during the execution.

    Most of the state is not stored locally. Headers therefore have a zero state root,
    and the results of `proof` cannot be verified.
    """

    @property
    def number_ahead(self) -> int:
        """The offset that the NUMBER opcode adds to the block height."""
        ...

    def missing_state(self) -> MissingRemoteState:
        """Return the accounts, slots and block hashes that must be fetched from the
        remote chain. Executions record these cache misses, and `add_remote_state`
        clears the record.
        """
        ...

    def add_remote_state(self, known: FetchedRemoteState) -> None:
        """Add accounts, slots and block hashes that were fetched from the
        remote chain.
        """
        ...


# A development chain can impersonate an account, that is, send its transactions without
# its key. In place of a signature, such a transaction has s = IMPERSONATED_TX_S_VALUE
# and r = the sender's address. Nobody can produce a real signature with this s. The
# chain accepts these transactions only from its own RPC methods.

IMPERSONATED_TX_S_VALUE = (
    int.from_bytes(keccak256(b"chandlery/impersonated/1"), "big") >> 2
)
"""The signature value `s` that marks an impersonated transaction. It is below half the
curve order, so it passes the range check for signatures.
"""
IMPERSONATED_TX_SUFFIX = IMPERSONATED_TX_S_VALUE.to_bytes(32, "big")


def is_impersonated(raw: bytes) -> bool:
    """Return whether a raw transaction is impersonated, that is, has
    IMPERSONATED_TX_S_VALUE in place of a real signature's `s`.
    """
    return raw.endswith(IMPERSONATED_TX_SUFFIX)


def decode_impersonated(raw: bytes) -> tuple[Transaction, Address]:
    """Return an impersonated transaction and its sender. Raises ValueError."""
    tx = decode_transaction(raw)
    if tx.s != IMPERSONATED_TX_S_VALUE or tx.r >= 1 << 160:
        raise ValueError("the impersonation marker is malformed")
    return tx, Address(tx.r.to_bytes(20, "big"))
