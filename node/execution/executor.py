"""The interface between the node and an EVM implementation, called an executor.

The node decides on headers, transaction order and consensus. An executor applies
transactions to a parent state to compute the next state. Blocks are passed as encoded
bytes, with one call per block. The Python and Rust executors give the same roots,
receipts and errors.

An executor keeps the states of committed blocks. Separately, it keeps up to
MAX_UNCOMMITTED_BLOCKS executed blocks that may still be discarded, so `execute` never
changes committed state. Executor methods are blocking and may be slow, so the node
calls them one at a time outside the event loop. Only `view` may be used concurrently,
from any thread.

An executor checks the header fields that result from execution: gas used, roots, bloom,
and the validator set hash in the extra data. `node.chain.block.HeaderRules` checks the
parent hash, timestamp, base fee, coinbase and prevRandao.

The system calls of EIP-4788 and 2935 run before the transactions, and those of EIP-7002
and 7251 after them, if their contracts exist. There is no beacon chain, so the
withdrawal and consolidation requests from the latter calls are dropped. The header's
requests hash is always that of an empty list.

A genesis may hold more ether than one balance can store, as that of `geth --dev` does.
Both executors then apply these rules:

- A transfer or SELFDESTRUCT that would raise a balance to 2^256 wei or more fails and
  uses its gas, and the value stays where it was. The sender's prepaid gas counts as
  part of its balance.
- A tip that the proposer's balance cannot hold is burned, like the base fee.
- A transaction is dropped if its gas limit times its maximum fee is 2^128 wei or more.
- The base fee rises no further than 2^64 - 1 wei.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum
from typing import Any, Protocol, runtime_checkable

from chandlery.node.chain.block import Header, HeaderRules, derive_prev_randao
from chandlery.node.chain.transaction import TxSummary
from chandlery.node.damage import DataDamaged
from chandlery.node.primitives.types import Address, Hash32

MAX_UNCOMMITTED_BLOCKS = 16
MAX_TRANSACTION_BYTES = 131_072
CALL_TIME_LIMIT_MS = 5_000
TOUCHED_STATE_TRACER = "touchTracer"
ACCESS_LIST_TRACER = "accessTracer"
BUILD_TIMEOUT_MESSAGE = "ran longer than a block may take to build"
"""The message with which every executor rejects a transaction that has used up its CPU
time budget.
"""

SYSTEM_ADDRESS = Address(b"\xff" * 19 + b"\xfe")
"""The sender address of system calls, which the protocol itself makes in each block."""
BEACON_ROOTS_CONTRACT = Address(
    bytes.fromhex("000f3df6d732807ef1319fb7b8bb8522d0beac02")
)
BLOCK_HASH_HISTORY_CONTRACT = Address(
    bytes.fromhex("0000f90827f1c53a10cb7a02335b175320002935")
)
WITHDRAWAL_REQUEST_CONTRACT = Address(
    bytes.fromhex("00000961ef480eb55e80d19ad83579a64c007002")
)
CONSOLIDATION_REQUEST_CONTRACT = Address(
    bytes.fromhex("0000bbddc7ce488642fb579f8b00f3a590007251")
)
CONSOLE_ADDRESS = Address(b"console.log".rjust(20, b"\0"))
"""The address that Hardhat's and Foundry's console.log and Vyper's print call."""
LAST_PRECOMPILE_ADDRESS = Address((0x100).to_bytes(20))


class ErrorKind(StrEnum):
    """The reason why a transaction cannot be included in a block. The Python and Rust
    executors report the same values.
    """

    # The transaction cannot be decoded, has trailing bytes or has a field of the wrong
    # size.
    MALFORMED = "malformed"
    # The signature has a high s or an invalid v, or no key can be recovered from it.
    BAD_SIGNATURE = "bad_signature"
    WRONG_CHAIN = "wrong_chain"
    UNPROTECTED = "unprotected"  # a legacy transaction without a chain id
    # The transaction type is unknown or is not allowed on this chain.
    UNSUPPORTED_TYPE = "unsupported_type"
    NONCE_TOO_LOW = "nonce_too_low"
    NONCE_TOO_HIGH = "nonce_too_high"
    NONCE_AT_MAXIMUM = "nonce_max"
    INSUFFICIENT_FUNDS = "insufficient_funds"
    FEE_TOO_LOW = "fee_too_low"  # The maximum fee is below the block's base fee.
    PRIORITY_ABOVE_MAX = "priority_above_max"
    INTRINSIC_GAS = "intrinsic_gas"
    # The gas limit is below the minimum cost of the calldata (EIP-7623).
    FLOOR_GAS = "floor_gas"
    # The gas limit exceeds the block's limit or the cap per transaction.
    GAS_LIMIT_TOO_HIGH = "gas_limit"
    INITCODE_TOO_LARGE = "initcode_too_large"
    SENDER_HAS_CODE = "sender_has_code"  # The sender is a contract (EIP-3607).
    # An EIP-7702 transaction has an empty authorization list.
    EMPTY_AUTHORIZATIONS = "empty_authorizations"
    # A blob transaction (EIP-4844) has no blobs, too many blobs, or an unknown hash
    # version.
    INVALID_BLOBS = "blobs"
    # The maximum blob fee is below the blob base fee (EIP-4844).
    BLOB_FEE_TOO_LOW = "blob_fee_too_low"
    TOO_LARGE = "too_large"
    OVERFLOW = "overflow"
    # The transaction timed out or crashed the EVM while a block was being built.
    TIMED_OUT_OR_CRASHED = "unbuildable"


@dataclass(frozen=True, slots=True)
class TxError:
    """A rejected transaction; `hash` is the Keccak hash of its raw bytes."""

    hash: Hash32
    kind: StrEnum | None
    """The class of error: an `ErrorKind`, or a kind that the transaction pool defines.
    It is None if another node reported the error.
    """
    message: str


@dataclass(frozen=True, slots=True)
class BlockEnv:
    """The header fields that the node chooses for a new block."""

    number: int
    timestamp: int
    coinbase: Address
    gas_limit: int
    base_fee_per_gas: int
    prev_randao: Hash32
    extra_data: bytes = b""
    """The header's extra data, which holds the hash of the validator set after the
    block. The executor computes it when it builds the block.
    """
    excess_blob_gas: int = 0

    @classmethod
    def from_header(cls, header: Header) -> BlockEnv:
        """Return the environment (number, timestamp, fees and so on) of an existing
        block.
        """
        return cls(
            number=header.number,
            timestamp=header.timestamp,
            coinbase=header.coinbase,
            gas_limit=header.gas_limit,
            base_fee_per_gas=header.base_fee_per_gas,
            prev_randao=header.prev_randao,
            excess_blob_gas=header.excess_blob_gas,
        )

    @classmethod
    def for_next_block(
        cls, parent: Header, rules: HeaderRules, *, timestamp: int, coinbase: Address
    ) -> BlockEnv:
        """Return the environment of the block after `parent`."""
        number = parent.number + 1
        return cls(
            number=number,
            timestamp=timestamp,
            coinbase=coinbase,
            gas_limit=rules.gas_limit,
            base_fee_per_gas=rules.base_fee_after(parent),
            prev_randao=derive_prev_randao(parent.digest, number),
            excess_blob_gas=rules.excess_blob_gas_after(parent),
        )


@dataclass(frozen=True, slots=True)
class BuildLimits:
    """Limits on the gas, size and build time of a new block."""

    max_gas: int
    max_bytes: int
    timeout_ms: int
    """The wall-clock time after which no further transaction is started. It is also the
    CPU time budget of each transaction, which is rejected with BUILD_TIMEOUT_MESSAGE if
    it needs more.
    """


class Observed(IntEnum):
    """The bits with which an executor notes what the code did, even in a frame that was
    reverted. A dev chain repeats or traces an execution only if they give a reason.
    """

    SENDER_BALANCE = 1
    """It read the balance of the transaction's sender, or raised it to 2^255 wei."""
    FEES = 2
    """It read the gas price or the base fee."""
    TIME = 4
    """It read the block's timestamp."""
    CONSOLE = 8
    """It called CONSOLE_ADDRESS."""
    ABSENT_PRECOMPILE = 16
    """It called an address up to LAST_PRECOMPILE_ADDRESS that has no precompile."""
    HALT = 32
    """A frame failed other than by REVERT. For a call, only inner frames need count."""


@dataclass(frozen=True, slots=True)
class ExecutionResult:
    """The result of executing a block.

    `receipts` has one encoded receipt (EIP-2718) per transaction. `gas_used` is per
    transaction, not cumulative. `created` has the address of the contract that each
    transaction created, or empty bytes. `validators` is the validator set after the
    block. It is None if the validator contract's storage is malformed, in which case
    the previous set stays in force.
    """

    digest: Hash32
    state_root: Hash32
    receipts: tuple[bytes, ...]
    gas_used: tuple[int, ...]
    created: tuple[bytes, ...]
    validators: tuple[Address, ...] | None
    touched: tuple[tuple[Address, int, int], ...] = ()
    """The address, nonce and balance of each sender after the block."""
    observed: int = field(default=0, compare=False)
    """The `Observed` bits of all transactions, without the system calls."""
    last_output: bytes = field(default=b"", compare=False)
    """The return or revert data of the last transaction."""


@dataclass(frozen=True, slots=True)
class BuiltBlock:
    """A block that this node built and executed. Pass its hash to `Executor.commit` or
    `Executor.discard`.
    """

    block: bytes
    execution_result: ExecutionResult
    included_transaction_indexes: tuple[int, ...]
    """The included transactions. Each is given as an index into the list of candidate
    transactions that `Executor.build` received.
    """
    refused_transactions: tuple[tuple[int, TxError], ...]
    """An (index, error) pair for each rejected transaction. The index refers to the
    list of candidate transactions that `Executor.build` received.
    """


class BlockInvalid(Exception):
    """A block is invalid, for example because its header disagrees with the result of
    executing it. The message gives the details.
    """


class ExecutionTimeout(Exception):
    """The block was not executed in time; it may still be valid."""


class TraceError(ValueError):
    """A trace failed: the tracer is unknown, the call cannot start, or the trace is too
    large.
    """


class UnknownState(KeyError):
    """The state of this block is not available (pruned, or never committed)."""


class StateTooOldToRebuild(UnknownState):
    """Rebuilding the state trie of an old block would take too long.

    An archive node raises this error only for proofs and state roots. It serves other
    reads of old state without the trie.
    """


class ExecutorFailed(Exception):
    """The executor itself failed (disk, a bug): the node must halt."""

    exit_code = 4


class StateDamaged(ExecutorFailed, DataDamaged):
    """The stored state failed a check. The node sets it aside and rebuilds it."""


@dataclass(frozen=True, slots=True)
class Call:
    """The parameters of an eth_call. As in geth, a gas price of 0 skips the base fee
    check and the check that the sender can pay for gas.
    """

    sender: Address
    to: Address | None
    data: bytes = b""
    value: int = 0
    gas: int = 50_000_000
    gas_price: int = 0
    access_list: tuple[tuple[Address, tuple[int, ...]], ...] = ()
    authorizations: tuple[bytes, ...] = ()
    """RLP of each EIP-7702 authorization [chain id, address, nonce, y parity, r, s]."""
    timeout_ms: int = CALL_TIME_LIMIT_MS
    """The call's time limit in milliseconds."""
    blob_hashes: tuple[Hash32, ...] = ()
    max_fee_per_blob_gas: int = 0
    """The maximum fee per blob gas. With 0, blobs are free and BLOBBASEFEE returns 0.
    """


@dataclass(frozen=True, slots=True)
class AccountOverride:
    """State override of eth_call for one account; None leaves a field as it is."""

    balance: int | None = None
    nonce: int | None = None
    code: bytes | None = None
    state: Mapping[int, int] | None = None
    """If set, these slots replace the account's whole storage."""
    state_diff: Mapping[int, int] = field(default_factory=dict)
    moved_precompile_address: Address | None = None
    """The address of a precompile to move to the overridden account. Calls to the
    account then run that precompile. If the account is itself a precompile, the zero
    address disables it.
    """


StateOverrides = Mapping[Address, AccountOverride]
AccessList = tuple[tuple[Address, tuple[int, ...]], ...]
"""An EIP-2930 access list of (address, slots) pairs."""


@dataclass(frozen=True, slots=True)
class CallResult:
    """The result of a call. `error` is empty on success, "revert" if the call reverted,
    and otherwise the reason for the failure.
    """

    output: bytes
    gas_used: int
    error: str = ""
    logs: tuple[tuple[Address, tuple[Hash32, ...], bytes], ...] = ()
    gas_used_before_refunds: int = 0
    """The gas used before refunds."""
    trace: Any = None
    """The tracer's output in geth's format, if the call was traced."""
    observed: int = field(default=0, compare=False)
    """The call's `Observed` bits."""


@dataclass(frozen=True, slots=True)
class AccountProof:
    """One account's `eth_getProof` result. Proofs list RLP nodes from the root down."""

    balance: int
    nonce: int
    code_hash: Hash32
    storage_root: Hash32
    account_proof: tuple[bytes, ...]
    storage_proofs: tuple[tuple[int, int, tuple[bytes, ...]], ...]
    """A (slot, value, proof nodes) tuple for each requested slot, in request order."""


class WritableStateCopy(Protocol):
    """A disposable, writable copy of a state. The underlying state never changes.

        scratch = view.scratch(env)
        scratch.edit({alice: AccountOverride(balance=10**18)})
        paid = scratch.run(call)
        again = scratch.run(call)  # sees the first call's changes

    eth_call, gas estimates, access lists, call traces and eth_simulateV1 are built on
    this interface. `env` is the block environment that calls see. A simulated block
    starts with `begin_block` and ends with `end_block`, after which `root` returns its
    state root. Only one thread may use an instance at a time.

    On a forked chain or a light client, a call may need remote state that has not been
    fetched yet. In that case, run the call on a `copy`, fetch the missing values and
    retry on a new copy. Continue with the first copy on which nothing was missing.
    """

    @property
    def max_gas(self) -> int:
        """The maximum gas limit of a transaction in this block."""
        ...

    def balance(self, account: Address) -> int: ...
    def nonce(self, account: Address) -> int: ...
    def code(self, account: Address) -> bytes: ...
    def slot(self, account: Address, slot: int) -> int: ...

    def edit(self, changes: Mapping[Address, AccountOverride]) -> None:
        """Apply account overrides to this state. Precompiles that an earlier `edit`
        moved return to their original addresses.
        """
        ...

    def run(self, call: Call, tracer: TracerConfig | None = None) -> CallResult:
        """Run a call and keep its state changes.

        A call that cannot start or times out changes nothing and has no trace; `error`
        gives the reason. Raises TraceError for an unknown tracer or an oversized trace.
        """
        ...

    def begin_block(self, env: BlockEnv, parent: Hash32, beacon_root: Hash32) -> None:
        """Start the next simulated block and run the system calls that precede its
        transactions. `parent` is the hash of the previous block, which the BLOCKHASH
        opcode can then return.
        """
        ...

    def end_block(self) -> None:
        """Run the system calls that follow a block's last transaction."""
        ...

    def root(self) -> Hash32:
        """Return the current state root. It is zero on a chain that was forked from a
        remote one, because most of that state is not local.
        """
        ...

    def copy(self) -> WritableStateCopy:
        """Return an independent, writable copy of this state."""
        ...


class StateView(Protocol):
    """A read-only view of one block's state, usable while the executor is running."""

    def balance(self, account: Address) -> int: ...
    def nonce(self, account: Address) -> int: ...
    def code(self, account: Address) -> bytes: ...
    def slot(self, account: Address, slot: int) -> int: ...
    def accounts(self, accounts: Sequence[Address]) -> list[tuple[int, int]]:
        """Return the nonce and balance of each account."""
        ...

    def proof(self, account: Address, slots: Sequence[int]) -> AccountProof: ...

    def set_ancestor_block_hashes(self, number: int, digests: Sequence[Hash32]) -> None:
        """Make this view stand for block `number`, an empty block that a development
        chain added without executing it. `digests` are the hashes of that block and of
        those before it, newest first, which the BLOCKHASH opcode then returns.
        """
        ...

    def scratch(self, env: BlockEnv) -> WritableStateCopy:
        """Return a writable copy of this state in the given block environment."""
        ...

    def build(
        self, parent: Header, env: BlockEnv, raws: Sequence[bytes], limits: BuildLimits
    ) -> tuple[BuiltBlock, StateView]:
        """Build a block like `Executor.build`, and also return a view of the state
        after it. The executor does not retain the block, so it cannot be committed.
        """
        ...

    # `node.execution.calls.BaseStateView` provides shared implementations of the next
    # five methods.

    def call(
        self, call: Call, env: BlockEnv, overrides: StateOverrides
    ) -> CallResult: ...
    def estimate_gas(
        self, call: Call, env: BlockEnv, overrides: StateOverrides, tolerance: float = 0
    ) -> int | CallResult: ...
    def access_list(
        self, call: Call, env: BlockEnv, overrides: StateOverrides
    ) -> tuple[CallResult, AccessList]: ...
    def trace_call(
        self,
        call: Call,
        env: BlockEnv,
        overrides: StateOverrides,
        tracer: TracerConfig,
    ) -> Any: ...
    def root(self, overrides: StateOverrides) -> Hash32: ...

    def trace_block(
        self, block: bytes, tracer: TracerConfig, only: int | None = None
    ) -> list[Any]:
        """Trace the transactions of `block`, which must be the child of this view's
        block. If an index is passed as `only`, trace just that transaction. Raises
        TraceError.
        """
        ...


@dataclass(frozen=True, slots=True)
class TracerConfig:
    """A tracer's name and its geth-style options.

    `name` is "" (geth's default opcode-level tracer), "callTracer", "4byteTracer",
    "noopTracer", TOUCHED_STATE_TRACER or ACCESS_LIST_TRACER. The last two are specific
    to chandlery. TOUCHED_STATE_TRACER reports the old and new values of every accessed
    account and slot, from which the output of prestateTracer is computed.
    ACCESS_LIST_TRACER reports the EIP-2930 access list.
    """

    name: str = ""
    options: Mapping[str, Any] = field(default_factory=dict)


class Executor(Protocol):
    """Builds, executes and commits blocks. `name` is "pyevm" or "native"."""

    name: str

    @property
    def head(self) -> tuple[int, Hash32]:
        """The number and hash of the latest block whose state is on disk. After a crash
        this may be older than the latest stored block, and the node re-executes the
        blocks in between.
        """
        ...

    def recover_senders(self, raws: Sequence[bytes]) -> list[TxSummary | TxError]:
        """Decode each transaction, run its stateless checks and recover its sender."""
        ...

    def build(
        self, parent: Header, env: BlockEnv, raws: Sequence[bytes], limits: BuildLimits
    ) -> BuiltBlock:
        """Build a block from the candidate transactions in `raws`.

        The block includes the transactions that are valid and fit within `limits`. A
        transaction that does not fit is skipped without a check of its nonce or
        balance. It is still reported as rejected if its encoding or signature is
        invalid, or if its gas limit exceeds the block's.
        """
        ...

    def execute(self, block: bytes, time_ms: int | None = None) -> ExecutionResult:
        """Execute a block on its parent's committed state. If the block was already
        built or executed and awaits its commit, return the earlier result.

        A new proposal needs `time_ms`; omit it only if a quorum has voted for the
        block. Such a block is also valid with the result that this executor computed in
        earlier releases, which did not check balances and fees for overflow.

        Raises BlockInvalid, UnknownState, or ExecutionTimeout after `time_ms`.
        """
        ...

    def commit(self, digest: Hash32) -> None:
        """Commit an executed block, so that it becomes the latest block.

        Competing blocks with the same parent are discarded. Committing a block twice
        has no effect.
        """
        ...

    def discard(self, digest: Hash32) -> None:
        """Discard an executed block. An unknown hash is ignored."""
        ...

    def view(self, digest: Hash32) -> StateView:
        """Return a view of a committed block's state. Raises UnknownState."""
        ...

    def close(self) -> None:
        """Write all committed state to disk and close the files."""
        ...


@runtime_checkable
class CheckedExecutor(Executor, Protocol):
    """An executor that keeps its state in files, and checks whatever it reads from
    them. A read that fails its check raises StateDamaged.
    """

    @property
    def damage(self) -> str:
        """A description of the first damage that any read has found, or ""."""
        ...

    def verify_slice(self, cursor: bytes) -> bytes | None:
        """Check the next part of the stored state, which takes a few milliseconds.

        The first cursor is b"". Return the next cursor, or None once everything has
        been checked. Any thread may call this. Raises StateDamaged and ExecutorFailed.
        """
        ...


@dataclass(frozen=True, slots=True)
class StateSettings:
    """Settings of an executor and its state storage, from node.toml.

    The Rust executor supports all of them. The py-evm executor uses one thread and has
    no memory limit. It also never prunes: it refuses to read states that are older than
    `state_retention_blocks` if `is_archive_node` is off, but keeps their data on disk.
    """

    is_archive_node: bool = True
    """Whether every historical state stays readable."""
    state_retention_blocks: int = 128
    """Number of recent block states that stay readable when `is_archive_node` is off.
    """
    checkpoint_interval_blocks: int = 128
    """Number of blocks between writes of the state to disk. After a crash, roughly this
    many blocks must be re-executed.
    """
    memory_budget_bytes: int = 1 << 30
    """The memory budget, above which the least recently used state is evicted."""
    thread_count: int = 0
    """Number of threads for signature recovery and large trie updates. 0 means one
    thread per CPU core.
    """

    def is_state_available_at(self, height: int, newest: int) -> bool:
        """Return whether the state after block `height` can still be queried."""
        return self.is_archive_node or newest - height < self.state_retention_blocks
