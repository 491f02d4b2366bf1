r"""A fast simulated executor: accounts with nonces and balances, and a validator set.

It implements `node.execution.executor.Executor` without an EVM, so that a simulation
covers hundreds of virtual seconds per real second. It keeps the properties that the
node relies on:

- A forged block fails the checks of the header's root hashes.
- A block executes on the committed state of its parent.
- At most MAX_UNCOMMITTED_BLOCKS executed blocks are uncommitted.
- After a crash, the state may be older than the latest stored block.

The hosts of a simulation may share a cache of results (`ExecutionCache`), since the
same block on the same state always gives the same result.

A transaction has this layout:

    b"\x02" | sender (20) | nonce (8) | kind (1) | argument (20) | amount (8) | CRC (4)

There are five kinds. TX_KIND_PAY transfers the amount. TX_KIND_COMPUTE also uses that
many milliseconds of CPU time. TX_KIND_ADD_VALIDATOR and TX_KIND_REMOVE_VALIDATOR add or
remove one validator, at most once per block and never below the genesis's
`min_validators`. TX_KIND_CHANGE_SETTINGS switches the chain to one of
CHAIN_SETTINGS_CHOICES after SETTINGS_CHANGE_DELAY_BLOCKS blocks. The checksum stands in
for a signature: a transaction that a Byzantine node has altered is invalid.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from hashlib import blake2b
from typing import Any, NamedTuple
from zlib import crc32

from cachetools import FIFOCache

from chandlery.node.chain.block import Block, Header, compute_bloom_mask
from chandlery.node.chain.changes import SETTINGS_CONTRACT_ADDRESS, ChainSettingsChange
from chandlery.node.chain.contracts import settings_contract_code
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.chain.transaction import TxSummary
from chandlery.node.chain.validators import ValidatorSet
from chandlery.node.execution.executor import (
    BUILD_TIMEOUT_MESSAGE,
    MAX_UNCOMMITTED_BLOCKS,
    BlockEnv,
    BlockInvalid,
    BuildLimits,
    BuiltBlock,
    ErrorKind,
    ExecutionResult,
    ExecutionTimeout,
    ExecutorFailed,
    TxError,
    UnknownState,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.trie import ordered_trie_root
from chandlery.node.primitives.types import Address, Hash32

SETTINGS_CHANGE_DELAY_BLOCKS = 3
"""Number of blocks before a settings change takes effect. It is small, so that changes
happen while faults are active.
"""
CHAIN_SETTINGS_CHOICES = (
    (1_000, 50, 1_000, 45_000_000),
    (700, 100, 1_500, 20_000_000),
    (1_000, 200, 2_000, 5_000_000),
    (1_000, 100, 2_000, 30_000_000),
)
"""The chain settings that a TX_KIND_CHANGE_SETTINGS transaction can select. Each row
holds the round timeout, minimum block interval and empty block period in ms, then the
gas limit. No timeout exceeds its genesis value, so the simulation's recovery deadline
stays valid.
"""


def encode_settings_choice(number: int) -> Address:
    """Return the argument with which a TX_KIND_CHANGE_SETTINGS transaction selects
    CHAIN_SETTINGS_CHOICES[number].
    """
    return Address(bytes([number]) * 20)


def schedule_settings_change(
    changes: tuple[ChainSettingsChange, ...], argument: Address, number: int
) -> tuple[ChainSettingsChange, ...]:
    """Schedule a change to the chain's settings, and return the new list of changes.

    The change was requested in block `number`. It replaces any entry of `changes` that
    has not taken effect yet.
    """
    settings = CHAIN_SETTINGS_CHOICES[argument[0] % len(CHAIN_SETTINGS_CHOICES)]
    change = ChainSettingsChange(
        *settings, fork=Hardfork.PRAGUE, height=number + SETTINGS_CHANGE_DELAY_BLOCKS
    )
    return (*(known for known in changes if known.height <= number), change)


def gas_limit_at_height(
    height: int, changes: tuple[ChainSettingsChange, ...], first: int
) -> int:
    """Return the gas limit at `height`, starting from the genesis limit `first`.

    It is computed independently of the code under test.
    """
    limit = first
    for change in changes:
        if change.height <= height:
            limit = change.gas_limit
    return limit


class LedgerStateView:
    """Read access to the simulated state. It implements the part of
    `node.execution.executor.StateView` that a running node uses.
    """

    def __init__(
        self,
        accounts: Mapping[Address, tuple[int, int]],
        changes: tuple[ChainSettingsChange, ...] = (),
    ) -> None:
        self._accounts = accounts
        self._settings_changes = changes

    def accounts(self, accounts: Sequence[Address]) -> list[tuple[int, int]]:
        """Return the (nonce, balance) of each account."""
        return [self._accounts.get(account, (0, 0)) for account in accounts]

    def code(self, account: Address) -> bytes:
        """Return an account's code. Only the system contract that stores changes to the
        chain's settings has code.
        """
        return settings_contract_code() if account == SETTINGS_CONTRACT_ADDRESS else b""

    def slot(self, account: Address, slot: int) -> int:
        """Return a storage slot's value. Only the system contract that stores changes
        to the chain's settings has storage.
        """
        if account != SETTINGS_CONTRACT_ADDRESS:
            return 0
        return [
            len(self._settings_changes),
            *(change.as_storage_word for change in self._settings_changes),
        ][slot]


TX_KIND_PAY = 0
TX_KIND_ADD_VALIDATOR = 1
TX_KIND_REMOVE_VALIDATOR = 2
TX_KIND_CHANGE_SETTINGS = 3
TX_KIND_COMPUTE = 4
TRANSACTION_BYTES = 62
GAS_PER_TRANSACTION = 21_000
COMPUTE_GAS_LIMIT = 1_000_000
EMPTY_RECEIPT_RLP = b"\xc0"
MAX_FEE_PER_GAS_WEI = 10**12
RETAINED_STATE_COUNT = 8
MAX_CACHED_EXECUTIONS = 64
DISTINCT_PRIORITY_FEE_COUNT = 8
"""Number of distinct priority fees. A simulated transaction's priority fee is derived
from the amount it transfers: 1 + amount % DISTINCT_PRIORITY_FEE_COUNT wei.
"""

AccountStatesByAddress = dict[Address, tuple[int, int]]


def encode_transaction(
    sender: Address, nonce: int, kind: int, argument: Address, amount: int = 0
) -> bytes:
    """Encode a transaction in the simulation's simplified format."""
    head = b"\x02" + sender + nonce.to_bytes(8, "big") + bytes([kind])
    return _append_checksum(head + argument + amount.to_bytes(8, "big"))


def sender_and_nonce(raw: bytes) -> tuple[Address, int]:
    """Return a transaction's sender and nonce."""
    return Address(raw[1:21]), int.from_bytes(raw[21:29], "big")


def transaction_cpu_ms(raw: bytes) -> int:
    """Return the CPU time of a valid transaction. It is 0 for an ordinary one."""
    kind, _, amount = _decode_transaction_fields(raw)
    return amount if kind == TX_KIND_COMPUTE else 0


def _append_checksum(content: bytes) -> bytes:
    return content + crc32(content).to_bytes(4, "big")


@dataclass(frozen=True, slots=True)
class LedgerState:
    """The state after a block: each account's (nonce, balance) and the next validator
    set.
    """

    height: int
    block_hash: Hash32
    accounts: AccountStatesByAddress
    validators: tuple[Address, ...]
    settings_changes: tuple[ChainSettingsChange, ...] = ()
    """The scheduled changes to the chain's settings."""


class StateTransitionResult(NamedTuple):
    """The result of applying transactions to a state."""

    accounts: AccountStatesByAddress
    validators: tuple[Address, ...]
    sender_addresses: tuple[Address, ...]
    root: Hash32
    """A hash of the accounts, validators and changes."""
    settings_changes: tuple[ChainSettingsChange, ...]


@dataclass(slots=True)
class PersistedLedgerStates:
    """The account states flushed to the simulated disk, which survive a crash."""

    states: list[LedgerState] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class CachedBlockExecution:
    """A valid block's result on one parent state."""

    parent_state: LedgerState
    parent_hash: Hash32
    post_state: LedgerState
    execution_result: ExecutionResult
    cpu_ms: int = 0


class ExecutionCache(FIFOCache[bytes, CachedBlockExecution]):
    """The results of the latest valid blocks, by encoded block. A result applies only
    if its parent state equals the caller's own.
    """

    def __init__(self) -> None:
        super().__init__(MAX_CACHED_EXECUTIONS)


@dataclass(slots=True)
class ExecutionTimeModel:
    """The virtual time that one host needs to build and execute blocks.

    A block that the host first executes while `slow_block_duration_s` is set takes that
    long every time, like a block that is too heavy for the machine.
    """

    slow_block_duration_s: float = 0.0
    _block_durations_s: dict[bytes, float] = field(default_factory=dict)
    _accumulated_duration_s: float = 0.0
    cpu_share: float = 1.0
    """The share of a core that the host gets."""

    def spend_cpu_time(self, cpu_ms: int) -> float:
        """Account for CPU time, and return the milliseconds that pass meanwhile."""
        elapsed_ms = cpu_ms / self.cpu_share
        self._accumulated_duration_s += elapsed_ms / 1000
        return elapsed_ms

    def add_execution_time_of_block(
        self, block: bytes, limit_ms: int | None, cpu_ms: int = 0
    ) -> None:
        """Account for one execution of `block`, whose transactions need `cpu_ms`.
        Raises ExecutionTimeout. As in the real executors, the limit is CPU time.
        """
        if self.slow_block_duration_s:
            self._block_durations_s.setdefault(block, self.slow_block_duration_s)
        cost_s = self._block_durations_s.get(block, 0.0)
        if limit_ms is not None and cost_s * 1000 + cpu_ms > limit_ms:
            self.spend_cpu_time(limit_ms)
            raise ExecutionTimeout(f"not executed within {limit_ms} ms")
        self._accumulated_duration_s += cost_s
        self.spend_cpu_time(cpu_ms)

    def read_and_reset_elapsed_seconds(self) -> float:
        """Return the time charged since the previous call."""
        spent_s = self._accumulated_duration_s
        self._accumulated_duration_s = 0.0
        return spent_s


class LedgerExecutor:
    """One node's simulated transaction executor, which replaces the EVM."""

    name = "ledger"

    def __init__(
        self,
        genesis: Genesis,
        disk: PersistedLedgerStates,
        shared: ExecutionCache | None = None,
    ) -> None:
        """Resume from the state last flushed to `disk`.

        `shared` is a cache of block results that all hosts of a simulation can use.
        """
        self._execution_cache = ExecutionCache() if shared is None else shared
        self._min_validators = genesis.consensus.min_validators
        self._genesis_gas_limit = genesis.consensus.gas_limit
        self._persisted_states = disk
        if not disk.states:
            disk.states.append(_genesis_state(genesis))
        self._states = {state.block_hash: state for state in disk.states}
        self._latest_state = disk.states[-1]
        self._uncommitted_executions: dict[Hash32, CachedBlockExecution] = {}
        self.execution_time_model = ExecutionTimeModel()
        self.on_state_committed: Callable[[Hash32], None] = _noop
        """Called with the hash of every block whose state is committed."""
        self.on_block_rejected: Callable[[Block], None] = _noop

    @property
    def head(self) -> tuple[int, Hash32]:
        """The height and block hash of the latest committed state."""
        return self._latest_state.height, self._latest_state.block_hash

    @property
    def next_block_gas_limit(self) -> int:
        """The gas limit of the next block."""
        newest = self._latest_state
        return gas_limit_at_height(
            newest.height + 1, newest.settings_changes, self._genesis_gas_limit
        )

    @property
    def uncommitted_block_count(self) -> int:
        """Number of executed blocks that are neither committed nor discarded."""
        return len(self._uncommitted_executions)

    def recover_senders(self, raws: Sequence[bytes]) -> list[TxSummary | TxError]:
        """Decode transactions, returning one result for each, in order."""
        return [_summarize_transaction(raw) for raw in raws]

    def build(
        self, parent: Header, env: BlockEnv, raws: Sequence[bytes], limits: BuildLimits
    ) -> BuiltBlock:
        """Build a block from the valid transactions that fit within `limits`."""
        state = self._parent_state(parent.digest)
        accounts = dict(state.accounts)
        included = list[int]()
        gas = limits.max_gas
        size = limits.max_bytes
        refused = list[tuple[int, TxError]]()
        elapsed_ms = 0.0
        for position, raw in enumerate(raws):
            if elapsed_ms >= limits.timeout_ms:
                break
            info = _summarize_transaction(raw)
            if (
                isinstance(info, TxError)
                or gas < GAS_PER_TRANSACTION
                or size < len(raw)
            ):
                continue
            nonce, balance = accounts.get(info.sender, (0, 0))
            if info.nonce != nonce or info.max_cost > balance:
                continue
            needed_ms = transaction_cpu_ms(raw)
            spent_ms = min(needed_ms, limits.timeout_ms)
            elapsed_ms += self.execution_time_model.spend_cpu_time(spent_ms)
            if spent_ms < needed_ms:
                kind = ErrorKind.TIMED_OUT_OR_CRASHED
                error = TxError(info.hash, kind, BUILD_TIMEOUT_MESSAGE)
                refused.append((position, error))
                continue
            accounts[info.sender] = (nonce + 1, balance)
            included.append(position)
            gas = gas - GAS_PER_TRANSACTION
            size = size - len(raw)
        included_txs = tuple(raws[position] for position in included)
        transition = self._apply_transactions(state, included_txs)
        sealed = _assemble_block(parent, env, transition, included_txs)
        block = sealed.encode()
        self._execution_cache[block] = _make_block_execution(state, sealed, transition)
        result = self._execute_with_cache(block)
        return BuiltBlock(block, result, tuple(included), tuple(refused))

    def execute(self, block: bytes, time_ms: int | None = None) -> ExecutionResult:
        """Execute a block on its parent's committed state. Raises BlockInvalid or
        ExecutionTimeout.
        """
        # Building a block puts it into the cache, which therefore knows its CPU time.
        cached = self._execution_cache.get(block)
        cpu_ms = cached.cpu_ms if cached else 0
        self.execution_time_model.add_execution_time_of_block(block, time_ms, cpu_ms)
        return self._execute_with_cache(block)

    def _execute_with_cache(self, block: bytes) -> ExecutionResult:
        execution = self._execution_cache.get(block)
        if (
            execution is None
            or self._states.get(execution.parent_hash) != execution.parent_state
        ):
            decoded = Block.decode(block)
            pending = self._uncommitted_executions.get(decoded.digest)
            if pending is not None:
                return pending.execution_result
            try:
                execution = self._execute_and_check_block(decoded)
            except BlockInvalid:
                self.on_block_rejected(decoded)
                raise
            self._execution_cache[block] = execution
        pending = self._uncommitted_executions.get(execution.execution_result.digest)
        if pending is not None:
            return pending.execution_result
        if len(self._uncommitted_executions) >= MAX_UNCOMMITTED_BLOCKS:
            raise ExecutorFailed(f"more than {MAX_UNCOMMITTED_BLOCKS} blocks wait")
        self._uncommitted_executions[execution.execution_result.digest] = execution
        return execution.execution_result

    def commit(self, digest: Hash32) -> None:
        """Make an executed block the new head. Committing it again does nothing."""
        if digest in self._states:
            return
        pending = self._uncommitted_executions.get(digest)
        if pending is None:
            raise UnknownState(digest.hex())
        self.on_state_committed(digest)
        self._latest_state = pending.post_state
        self._states[digest] = self._latest_state
        self._uncommitted_executions.clear()
        while len(self._states) > RETAINED_STATE_COUNT:
            del self._states[next(iter(self._states))]

    def discard(self, digest: Hash32) -> None:
        """Forget an executed block."""
        self._uncommitted_executions.pop(digest, None)

    def view(self, digest: Hash32) -> Any:
        """Return a view of the state after a committed block. Raises UnknownState."""
        state = self._states.get(digest)
        if state is None:
            raise UnknownState(digest.hex())
        return LedgerStateView(state.accounts, state.settings_changes)

    def flush(self) -> None:
        """Make the recent states durable, so that a restart resumes from them."""
        self._persisted_states.states = list(self._states.values())

    def close(self) -> None:
        """Do nothing; this executor holds no resources."""

    def _parent_state(self, digest: Hash32) -> LedgerState:
        state = self._states.get(digest)
        if state is None:
            raise UnknownState(digest.hex())
        return state

    def _execute_and_check_block(self, block: Block) -> CachedBlockExecution:
        """Execute a block and check its header. Raises BlockInvalid or UnknownState."""
        header = block.header
        parent = self._parent_state(header.parent_hash)
        execution = _make_block_execution(
            parent, block, self._apply_transactions(parent, block.transactions)
        )
        _check_header_matches_execution(
            header, execution.execution_result, block.transactions
        )
        return execution

    def _apply_transactions(
        self, parent: LedgerState, raw_txs: Sequence[bytes]
    ) -> StateTransitionResult:
        """Apply transactions to `parent`. Raises BlockInvalid for an invalid one."""
        accounts = dict(parent.accounts)
        validators = parent.validators
        touched = dict[Address, None]()
        changes = parent.settings_changes
        for raw in raw_txs:
            info = _summarize_transaction(raw)
            if isinstance(info, TxError):
                raise BlockInvalid(info.message)
            nonce, balance = accounts.get(info.sender, (0, 0))
            if info.nonce != nonce or info.max_cost > balance:
                raise BlockInvalid(f"nonce {info.nonce}, expected {nonce}")
            kind, argument, amount = _decode_transaction_fields(raw)
            accounts[info.sender] = (nonce + 1, balance - amount)
            recipient_state = accounts.get(argument, (0, 0))
            accounts[argument] = (recipient_state[0], recipient_state[1] + amount)
            touched[info.sender] = None
            if validators == parent.validators:
                validators = self._apply_membership_change(validators, raw)
            if kind == TX_KIND_CHANGE_SETTINGS:
                changes = schedule_settings_change(changes, argument, parent.height + 1)
        root = _state_root(accounts, validators, changes)
        return StateTransitionResult(
            accounts, validators, tuple(touched), root, changes
        )

    def _apply_membership_change(
        self, validators: tuple[Address, ...], raw: bytes
    ) -> tuple[Address, ...]:
        kind, address, _ = _decode_transaction_fields(raw)
        if kind == TX_KIND_ADD_VALIDATOR and address not in validators:
            return tuple(sorted([*validators, address]))
        if (
            kind == TX_KIND_REMOVE_VALIDATOR
            and address in validators
            and len(validators) > self._min_validators
        ):
            return tuple(member for member in validators if member != address)
        return validators


def _noop(_: object) -> None:
    return None


def _genesis_state(genesis: Genesis) -> LedgerState:
    accounts = {
        address: (entry.nonce, entry.balance)
        for address, entry in genesis.alloc.items()
    }
    return LedgerState(0, genesis.digest, accounts, genesis.validators.addresses)


def _logs_bloom(raw_txs: Sequence[bytes]) -> bytes:
    """Return a block's logs bloom. A transaction that changes the chain's settings
    counts as a log from the contract SETTINGS_CONTRACT_ADDRESS.
    """
    has_change = any(
        _decode_transaction_fields(raw)[0] == TX_KIND_CHANGE_SETTINGS for raw in raw_txs
    )
    return (
        compute_bloom_mask(SETTINGS_CONTRACT_ADDRESS) if has_change else 0
    ).to_bytes(256, "big")


def _state_root(
    accounts: AccountStatesByAddress,
    validators: tuple[Address, ...],
    changes: tuple[ChainSettingsChange, ...],
) -> Hash32:
    parts: list[bytes] = [*validators]
    parts += [change.as_storage_word.to_bytes(32, "big") for change in changes]
    for account in sorted(accounts):
        nonce, balance = accounts[account]
        parts += account, (nonce << 128 | balance).to_bytes(24, "big")
    return Hash32(blake2b(b"".join(parts), digest_size=32).digest())


def _assemble_block(
    parent: Header,
    env: BlockEnv,
    transition: StateTransitionResult,
    raw_txs: tuple[bytes, ...],
) -> Block:
    header = Header(
        parent_hash=parent.digest,
        coinbase=env.coinbase,
        state_root=transition.root,
        transactions_root=ordered_trie_root(raw_txs),
        receipts_root=_receipts_root(len(raw_txs)),
        logs_bloom=_logs_bloom(raw_txs),
        number=env.number,
        gas_limit=env.gas_limit,
        gas_used=GAS_PER_TRANSACTION * len(raw_txs),
        timestamp=env.timestamp,
        extra_data=ValidatorSet(transition.validators).digest,
        prev_randao=env.prev_randao,
        base_fee_per_gas=env.base_fee_per_gas,
    )
    return Block(header, raw_txs)


def _make_block_execution(
    parent: LedgerState, block: Block, transition: StateTransitionResult
) -> CachedBlockExecution:
    header = block.header
    accounts = transition.accounts
    count = len(block.transactions)
    post_state = LedgerState(
        header.number,
        header.digest,
        accounts,
        transition.validators,
        transition.settings_changes,
    )
    result = ExecutionResult(
        digest=header.digest,
        state_root=transition.root,
        receipts=(EMPTY_RECEIPT_RLP,) * count,
        gas_used=(GAS_PER_TRANSACTION,) * count,
        created=(b"",) * count,
        validators=transition.validators,
        touched=tuple(
            (address, *accounts[address]) for address in transition.sender_addresses
        ),
    )
    cpu_ms = sum(map(transaction_cpu_ms, block.transactions))
    return CachedBlockExecution(parent, header.parent_hash, post_state, result, cpu_ms)


def _summarize_transaction(raw: bytes) -> TxSummary | TxError:
    digest = keccak256(raw)
    if len(raw) != TRANSACTION_BYTES or raw != _append_checksum(raw[:-4]):
        return TxError(digest, ErrorKind.MALFORMED, "not a transaction of the ledger")
    sender, nonce = sender_and_nonce(raw)
    kind, _, amount = _decode_transaction_fields(raw)
    gas = COMPUTE_GAS_LIMIT if kind == TX_KIND_COMPUTE else GAS_PER_TRANSACTION
    cost = gas * MAX_FEE_PER_GAS_WEI + amount
    priority = 1 + amount % DISTINCT_PRIORITY_FEE_COUNT
    return TxSummary(digest, sender, nonce, gas, MAX_FEE_PER_GAS_WEI, priority, cost)


def _decode_transaction_fields(raw: bytes) -> tuple[int, Address, int]:
    """Return a transaction's kind, argument and amount."""
    return raw[29], Address(raw[30:50]), int.from_bytes(raw[50:58], "big")


@cache
def _receipts_root(count: int) -> Hash32:
    return ordered_trie_root((EMPTY_RECEIPT_RLP,) * count)


def _check_header_matches_execution(
    header: Header, result: ExecutionResult, raw_txs: Sequence[bytes]
) -> None:
    """Raise BlockInvalid if the header does not match the execution result."""
    if header.transactions_root != ordered_trie_root(raw_txs):
        raise BlockInvalid("transactions root")
    if header.gas_used != GAS_PER_TRANSACTION * len(raw_txs):
        raise BlockInvalid("gas used")
    if header.receipts_root != _receipts_root(len(raw_txs)):
        raise BlockInvalid("receipts root")
    if header.logs_bloom != _logs_bloom(raw_txs):
        raise BlockInvalid("logs bloom")
    if header.state_root != result.state_root:
        raise BlockInvalid("state root")
    validators = result.validators or ()
    if header.extra_data != ValidatorSet(validators).digest:
        raise BlockInvalid("validators of the next height")
