"""The interface of an executor: bytes in, bytes out, one call per block.

The node decides headers, order and consensus; an executor turns a parent state and
transactions into the next state. It keeps the state of committed blocks and, apart
from it, up to MAX_PENDING_BLOCKS executed blocks that may still be discarded:
`execute` never touches committed state. Both implementations give the same roots,
receipts and errors. Calls block and may take long: the driver makes them off the loop,
one at a time, except `view`, which any thread may use beside them.

Below header rules: an executor checks what a header says about execution (gas used,
roots, bloom, and that extra data is the resulting validator set's hash) and leaves
parent hash, timestamp, base fee, coinbase and prevRandao to `node.chain.header_rules`.
System calls: EIP-4788 and 2935 before the transactions, 7002 and 7251 after them, each
where the account exists; what 7002 and 7251 return is dropped (there is no beacon
chain), so the requests hash is always that of the empty list.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Protocol

from chandlery.node.chain.block import Header, HeaderRules, prev_randao_of
from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.chain.transaction import TxInfo
from chandlery.node.primitives.types import Address, Hash32

MAX_PENDING_BLOCKS = 16
MAX_TRANSACTION_BYTES = 131_072
CALL_TIME_MS = 5_000
TOUCH_TRACER = "touchTracer"
ACCESS_TRACER = "accessTracer"

SYSTEM_ADDRESS = Address(b"\xff" * 19 + b"\xfe")
"""Whose calls the system contracts obey."""
BEACON_ROOTS = Address(bytes.fromhex("000f3df6d732807ef1319fb7b8bb8522d0beac02"))
HISTORY = Address(bytes.fromhex("0000f90827f1c53a10cb7a02335b175320002935"))
WITHDRAWALS = Address(bytes.fromhex("00000961ef480eb55e80d19ad83579a64c007002"))
CONSOLIDATIONS = Address(bytes.fromhex("0000bbddc7ce488642fb579f8b00f3a590007251"))


class ErrorKind(StrEnum):
    """Why a transaction cannot be in a block; the same in both executors."""

    MALFORMED = "malformed"  # not decodable, trailing bytes, wrong field sizes
    BAD_SIGNATURE = "bad_signature"  # high s, no key, wrong v
    WRONG_CHAIN = "wrong_chain"
    UNPROTECTED = "unprotected"  # a legacy transaction without a chain id
    UNSUPPORTED_TYPE = "unsupported_type"  # unknown here, or on this kind of chain
    NONCE_TOO_LOW = "nonce_too_low"
    NONCE_TOO_HIGH = "nonce_too_high"
    NONCE_MAX = "nonce_max"
    INSUFFICIENT_FUNDS = "insufficient_funds"
    FEE_TOO_LOW = "fee_too_low"  # max fee below the base fee
    PRIORITY_ABOVE_MAX = "priority_above_max"
    INTRINSIC_GAS = "intrinsic_gas"
    FLOOR_GAS = "floor_gas"  # EIP-7623
    GAS_LIMIT = "gas_limit"  # above the block's
    INITCODE_TOO_LARGE = "initcode_too_large"
    SENDER_HAS_CODE = "sender_has_code"  # EIP-3607
    EMPTY_AUTHORIZATIONS = "empty_authorizations"  # EIP-7702
    BLOBS = "blobs"  # EIP-4844: none, too many, or of an unknown kind
    BLOB_FEE_TOO_LOW = "blob_fee_too_low"  # EIP-4844
    TOO_LARGE = "too_large"
    OVERFLOW = "overflow"
    UNBUILDABLE = "unbuildable"  # takes a builder too long, or breaks its machine


@dataclass(frozen=True, slots=True)
class TxError:
    """A refused transaction; `hash` is the keccak of the raw bytes."""

    hash: Hash32
    kind: StrEnum | None
    """An ErrorKind if no block can have it; a pool's own; None if another node says."""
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
    """Filled by the builder: digest of the validator set in the resulting state."""
    excess_blob_gas: int = 0

    @classmethod
    def of(cls, header: Header) -> "BlockEnv":
        """That of a block which is made."""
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
    def after(
        cls, parent: Header, rules: HeaderRules, *, timestamp: int, coinbase: Address
    ) -> "BlockEnv":
        """That of the next block."""
        number = parent.number + 1
        return cls(
            number=number,
            timestamp=timestamp,
            coinbase=coinbase,
            gas_limit=rules.gas_limit,
            base_fee_per_gas=rules.base_fee_after(parent),
            prev_randao=prev_randao_of(parent.digest, number),
            excess_blob_gas=rules.excess_blob_gas_after(parent),
        )


@dataclass(frozen=True, slots=True)
class BuildLimits:
    """Limits for building a block; the first one reached stops it."""

    gas: int
    bytes: int
    time_ms: int


@dataclass(frozen=True, slots=True)
class Executed:
    """What executing a block gave.

    `receipts` are RLP consensus encodings (EIP-2718), one per transaction; `validators`
    is the set in the resulting state, or None when the contract's storage is malformed
    (the set stays); `gas_used` are per transaction, not cumulative; `created` the
    address of the contract a transaction created, else empty.
    """

    digest: Hash32
    state_root: Hash32
    receipts: tuple[bytes, ...]
    gas_used: tuple[int, ...]
    created: tuple[bytes, ...]
    validators: tuple[Address, ...] | None
    touched: tuple[tuple[Address, int, int], ...] = ()
    """(sender, nonce, balance) after the block of every sender in it."""


@dataclass(frozen=True, slots=True)
class BuiltBlock:
    """A block that this node built and executed; discard or commit it by digest."""

    block: bytes
    executed: Executed
    included: tuple[int, ...]
    """Positions in the given list that the block holds."""
    refused: tuple[tuple[int, TxError], ...]
    """Positions that can never be included as they are, and why."""


class BlockInvalid(Exception):
    """The block contradicts its execution; the message says where."""


class ExecutionTimeout(Exception):
    """The block was not executed in time; it may still be valid."""


class TraceError(ValueError):
    """There is no such tracer, the call cannot begin, or its trace grows too long; says
    what to do."""


class UnknownState(KeyError):
    """The state of this block is not available (pruned, or never committed)."""


class StateTooDistant(UnknownState):
    """The state exists, but reconstructing its trie would take too long; the message
    says so. An archive raises this only for proofs and state roots."""


class ExecutorFailed(Exception):
    """The executor itself failed (disk, a bug): the node must halt."""

    exit_code = 4


@dataclass(frozen=True, slots=True)
class Call:
    """An eth_call. Fees of 0 skip the balance and base fee checks, as geth does."""

    sender: Address
    to: Address | None
    data: bytes = b""
    value: int = 0
    gas: int = 50_000_000
    gas_price: int = 0
    access_list: tuple[tuple[Address, tuple[int, ...]], ...] = ()
    authorizations: tuple[bytes, ...] = ()
    """RLP of each EIP-7702 authorization [chain id, address, nonce, y parity, r, s]."""
    time_ms: int = CALL_TIME_MS
    """How long it may run."""
    blob_hashes: tuple[Hash32, ...] = ()
    blob_fee: int = 0
    """The most that a unit of blob gas may cost; 0 is free, and BLOBBASEFEE reads 0."""


@dataclass(frozen=True, slots=True)
class AccountOverride:
    """State override of eth_call for one account; None leaves a field as it is."""

    balance: int | None = None
    nonce: int | None = None
    code: bytes | None = None
    state: Mapping[int, int] | None = None
    """Replaces the whole storage."""
    state_diff: Mapping[int, int] = field(default_factory=dict)
    precompile: Address | None = None
    """The address whose precompile runs here, for calls; that of zero has none."""


Overrides = Mapping[Address, AccountOverride]
AccessList = tuple[tuple[Address, tuple[int, ...]], ...]
"""Accounts with their slots."""


@dataclass(frozen=True, slots=True)
class CallResult:
    """The result of a call; `error` is empty on success, "revert" or another reason."""

    output: bytes
    gas_used: int
    error: str = ""
    logs: tuple[tuple[Address, tuple[Hash32, ...], bytes], ...] = ()
    gas_spent: int = 0
    """Before refunds."""
    trace: Any = None
    """The JSON-like answer of the tracer that looked on, as geth gives it."""


@dataclass(frozen=True, slots=True)
class AccountProof:
    """eth_getProof of one account: nodes from the root downwards, RLP each."""

    balance: int
    nonce: int
    code_hash: Hash32
    storage_root: Hash32
    account_proof: tuple[bytes, ...]
    storage_proofs: tuple[tuple[int, int, tuple[bytes, ...]], ...]
    """(slot, value, nodes) in the order asked."""


class Scratch(Protocol):
    """A state to write to and to throw away; the state below it never changes.

        scratch = view.scratch(env)
        scratch.edit({alice: AccountOverride(balance=10**18)})
        paid = scratch.run(call)
        again = scratch.run(call)  # sees what the first one did

    eth_call, gas estimates, access lists, traces of calls and eth_simulateV1 are plain
    functions over this. `env` is the block that calls see. A simulated block begins
    with `begin_block` and ends with `end_block`; then `root` is its state root. Used by
    one thread at a time.

    Over a forked or a proven chain a run may lack something of the origin. Then run on
    a `copy`, fetch what was missing, and run on a new one: the copy that lacked nothing
    takes the place of the original.
    """

    @property
    def max_gas(self) -> int:
        """How much gas a transaction may ask for in the block."""
        ...

    def balance(self, account: Address) -> int: ...
    def nonce(self, account: Address) -> int: ...
    def code(self, account: Address) -> bytes: ...
    def slot(self, account: Address, slot: int) -> int: ...

    def edit(self, changes: Mapping[Address, AccountOverride]) -> None:
        """Change accounts. Precompiles that an earlier edit moved are back in place."""
        ...

    def run(self, call: "Call", tracer: "TracerConfig | None" = None) -> "CallResult":
        """Run a call and keep what it changed. A call that cannot begin or takes too
        long changes nothing: `error` says why, and there is no trace.

        Raises TraceError for an unknown tracer, or a trace that grows too long.
        """
        ...

    def begin_block(self, env: BlockEnv, parent: Hash32, beacon_root: Hash32) -> None:
        """Go on in the next block, after its opening system calls. `parent` is the hash
        of the block before it, which BLOCKHASH then knows."""
        ...

    def end_block(self) -> None:
        """The system calls after a block's last transaction."""
        ...

    def root(self) -> Hash32:
        """The state root now; zero over another chain's state."""
        ...

    def copy(self) -> "Scratch":
        """Another one with the same content. Neither sees what the other does next."""
        ...


class StateView(Protocol):
    """Reads of one block's state; safe beside the executor's other work."""

    def balance(self, account: Address) -> int: ...
    def nonce(self, account: Address) -> int: ...
    def code(self, account: Address) -> bytes: ...
    def slot(self, account: Address, slot: int) -> int: ...
    def accounts(self, accounts: Sequence[Address]) -> list[tuple[int, int]]:
        """(nonce, balance) of many accounts in one call."""
        ...

    def proof(self, account: Address, slots: Sequence[int]) -> AccountProof: ...

    def scratch(self, env: BlockEnv) -> Scratch:
        """This state to write to, in the given block."""
        ...

    def build(
        self, parent: Header, env: BlockEnv, raws: Sequence[bytes], limits: BuildLimits
    ) -> "tuple[BuiltBlock, StateView]":
        """A block as `Executor.build` makes it, and the state after it. The executor
        keeps neither."""
        ...

    # These are written once, over `scratch`: see `node.execution.calls.BaseView`.

    def call(self, call: Call, env: BlockEnv, overrides: Overrides) -> CallResult: ...
    def estimate_gas(
        self, call: Call, env: BlockEnv, overrides: Overrides
    ) -> int | CallResult: ...
    def access_list(
        self, call: Call, env: BlockEnv, overrides: Overrides
    ) -> tuple[CallResult, AccessList]: ...
    def trace_call(
        self, call: Call, env: BlockEnv, overrides: Overrides, tracer: "TracerConfig"
    ) -> Any: ...
    def root(self, overrides: Overrides) -> Hash32: ...

    def trace_block(
        self, block: bytes, tracer: "TracerConfig", only: int | None = None
    ) -> list[Any]:
        """Trace the block that follows this state: one answer a transaction, or that of
        one alone, by its position.

        Raises TraceError.
        """
        ...


@dataclass(frozen=True, slots=True)
class TracerConfig:
    """`name` is "" (struct logger), "callTracer", TOUCH_TRACER or ACCESS_TRACER;
    options as in geth.

    The last two are our own. The first is what prestateTracer is made of: every account
    and slot that the run named, before it and after it. The other gives the access list
    that the run would have had use for.
    """

    name: str = ""
    options: Mapping[str, Any] = field(default_factory=dict)


class Executor(Protocol):
    """Builds, executes and commits blocks. `name` is "pyevm" or "native"."""

    name: str

    @property
    def newest_fork(self) -> Hardfork:
        """The last one that a running chain may go on to (`node.chain.changes`)."""
        ...

    @property
    def head(self) -> tuple[int, Hash32]:
        """(height, digest) of the newest durable committed state; after a crash it
        may be older than the block log, and the node replays the rest."""
        ...

    def recover(self, raws: Sequence[bytes]) -> list[TxInfo | TxError]:
        """Decode, check what needs no state, and recover the senders; in order."""
        ...

    def build(
        self, parent: Header, env: BlockEnv, raws: Sequence[bytes], limits: BuildLimits
    ) -> BuiltBlock:
        """Execute what fits, skipping what is invalid, and seal a header on it.

        A transaction is judged by the state that it would run on. One without room in
        the block does not run: it is refused only for what no state mends (its form,
        its signature, a gas limit above the block's), else passed over.
        """
        ...

    def execute(self, block: bytes, time_ms: int | None = None) -> Executed:
        """Execute on its parent's committed state. Raises BlockInvalid, UnknownState.

        Idempotent: a block that is held as executed or built is not run again. Raises
        ExecutionTimeout when it takes longer than `time_ms`.
        """
        ...

    def commit(self, digest: Hash32) -> None:
        """Make an executed block the new head. Idempotent; siblings are dropped."""
        ...

    def discard(self, digest: Hash32) -> None:
        """Forget an executed block; unknown digests are ignored."""
        ...

    def view(self, digest: Hash32) -> StateView:
        """Reads at a committed block. Raises UnknownState."""
        ...

    def close(self) -> None:
        """Flush what is committed and release the files."""
        ...


@dataclass(frozen=True, slots=True)
class StateSettings:
    """Settings of an executor and its state, from node.toml.

    The native executor supports all of them. py-evm supports `window_blocks` and
    `archive` only in its answers: it refuses states that the native one would have
    pruned, but keeps their nodes on disk. It uses one thread and has no memory limit.
    """

    archive: bool = True
    """Keep what is needed to read every state."""
    window_blocks: int = 128
    """Without an archive, states of so many newest blocks stay readable."""
    checkpoint_blocks: int = 128
    """After a crash at most about so many blocks are executed again."""
    memory_bytes: int = 1 << 30
    """Above it, parts of the state that were not used lately leave the memory."""
    threads: int = 0
    """For signatures and large tries; 0 stands for one a core."""

    def is_readable(self, height: int, newest: int) -> bool:
        """Whether the state after block `height` is still answered for."""
        return self.archive or newest - height < self.window_blocks
