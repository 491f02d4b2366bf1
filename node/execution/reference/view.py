"""Read access to a committed state: accounts, proofs, traces and simulated calls.

A view needs no lock and no copy, because the store never deletes trie nodes. It stays
valid while the executor is open, and can be used from any thread.

As in geth, a call does not check the sender's nonce or code. A gas price of 0 skips the
base fee check and the check that the sender can pay for gas, and the BASEFEE opcode
then returns 0. Intrinsic gas and the EIP-7623 gas floor still apply.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from eth.exceptions import InsufficientFunds

from chandlery.common.ethereum import rlp
from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.hardforks import BlobRules
from chandlery.node.chain.transaction import (
    BLOB_TX_TYPE,
    DYNAMIC_FEE_TX_TYPE,
    Authorization,
    Transaction,
    decode_authorization,
)
from chandlery.node.execution.calls import BaseStateView, timeout_result
from chandlery.node.execution.chunks import StateChunk
from chandlery.node.execution.executor import (
    BEACON_ROOTS_CONTRACT,
    BLOCK_HASH_HISTORY_CONTRACT,
    CONSOLIDATION_REQUEST_CONTRACT,
    WITHDRAWAL_REQUEST_CONTRACT,
    AccountOverride,
    AccountProof,
    BlockEnv,
    BuildLimits,
    BuiltBlock,
    Call,
    CallResult,
    StateOverrides,
    TraceError,
    TracerConfig,
)
from chandlery.node.execution.reference.blocks import (
    BlockExecution,
    TransactionOutcome,
    UncommittedBlock,
    block_context,
    call_system_contract,
    run_transaction,
    state_root_for_header,
)
from chandlery.node.execution.reference.machine import (
    RECURSION_LIMIT_RAISER,
    BlockContext,
    PyEvmStateAdapter,
    TimeLimitExceeded,
)
from chandlery.node.execution.reference.snapshot import export_state_chunk
from chandlery.node.execution.reference.store import StateStore, StoredBlockRecord
from chandlery.node.execution.reference.tracers import TraceSizeBudget, create_tracer
from chandlery.node.execution.reference.world import (
    EMPTY_ACCOUNT,
    Account,
    WorldState,
    hash_address,
    hash_slot,
    remove_empty_accounts,
)
from chandlery.node.execution.validation import (
    GAS_COST_OVERFLOW_MESSAGE,
    ValidatedTransaction,
    calldata_floor_gas,
    has_gas_cost_overflow,
    intrinsic_gas,
    max_transaction_cost,
)
from chandlery.node.primitives import trie
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT
from chandlery.node.primitives.types import ZERO_HASH, Address, Hash32


@dataclass(slots=True)
class PyEvmWritableState:
    """The py-evm executor's implementation of `WritableStateCopy`, a disposable,
    writable copy of a state.
    """

    world_state: WorldState
    current_block_context: BlockContext
    make_block_context: Callable[[BlockEnv], BlockContext]
    base_block_height: int
    """The height of the block whose state was copied."""
    simulated_block_hashes: tuple[Hash32, ...] = ()
    """The hashes of the blocks that have been simulated on top of the real chain,
    oldest first.
    """
    overridden_accounts: frozenset[Address] = frozenset()
    moved_precompiles: Mapping[Address, Address] = field(default_factory=dict)

    @property
    def max_gas(self) -> int:
        return min(
            self.current_block_context.gas_limit,
            self.current_block_context.rules.max_transaction_gas,
        )

    def balance(self, account: Address) -> int:
        """Return the account's balance in wei."""
        return self.world_state.account_or_empty(account).balance

    def nonce(self, account: Address) -> int:
        """Return the account's next nonce."""
        return self.world_state.account_or_empty(account).nonce

    def code(self, account: Address) -> bytes:
        """Return the account's code, which may be empty."""
        return self.world_state.code(account)

    def slot(self, account: Address, slot: int) -> int:
        """Return the value of a storage slot."""
        return self.world_state.slot(account, slot)

    def edit(self, changes: StateOverrides) -> None:
        apply_overrides(self.world_state, changes)
        self.overridden_accounts |= changes.keys()
        self.moved_precompiles = {
            address: change.moved_precompile_address
            for address, change in changes.items()
            if change.moved_precompile_address is not None
        }

    def run(self, call: Call, tracer: TracerConfig | None = None) -> CallResult:
        trace = (
            None
            if tracer is None
            else create_tracer(tracer, call.gas, TraceSizeBudget())
        )
        context = self.current_block_context
        if not call.gas_price:
            context = replace(context, base_fee_per_gas=0)
        if call.blob_hashes and not call.max_fee_per_blob_gas:
            context = replace(context, has_zero_blob_base_fee=True)
        try:
            tx = call_to_transaction(call, context.chain_id)
        except rlp.RlpError as error:
            return _failed_call_result(f"authorization is not decodable: {error}")
        if problem := _call_validation_error(self.world_state, call, tx, context):
            return _failed_call_result(problem)
        state = PyEvmStateAdapter(self.world_state, context)
        state.deadline = time.monotonic() + call.timeout_ms / 1_000
        state.precompile_at = self.moved_precompiles
        validated_tx = ValidatedTransaction(tx, call.sender)
        if trace is not None:
            state.computation_class = trace.computation_class
            trace.begin(state, validated_tx)
        try:
            with RECURSION_LIMIT_RAISER:
                outcome = run_transaction(state, validated_tx)
        except BaseException as error:
            self.world_state.abandon_transaction()
            if isinstance(error, TimeLimitExceeded):
                return timeout_result(call)
            if isinstance(error, InsufficientFunds):
                return _failed_call_result(str(error))
            raise
        trace_result = None if trace is None else trace.result(outcome)
        return _to_call_result(outcome, call, trace_result)

    def begin_block(self, env: BlockEnv, parent: Hash32, beacon_root: Hash32) -> None:
        if env.number > self.base_block_height + len(self.simulated_block_hashes) + 1:
            self.simulated_block_hashes += (parent,)
        self.current_block_context = self.make_block_context(env)
        self.current_block_context.block_hash_at_height = (
            self._extend_block_hash_lookup(
                self.current_block_context.block_hash_at_height
            )
        )
        self._call_system_contract(BEACON_ROOTS_CONTRACT, beacon_root)
        self._call_system_contract(BLOCK_HASH_HISTORY_CONTRACT, parent)

    def end_block(self) -> None:
        self._call_system_contract(WITHDRAWAL_REQUEST_CONTRACT, b"")
        self._call_system_contract(CONSOLIDATION_REQUEST_CONTRACT, b"")

    def _call_system_contract(self, address: Address, data: bytes) -> None:
        """Call a system contract and ignore any failure, because a state override may
        have replaced the contract's code.
        """
        call_system_contract(
            PyEvmStateAdapter(self.world_state, self.current_block_context),
            address,
            data,
        )

    def _extend_block_hash_lookup(
        self, block_hash_at: Callable[[int], bytes]
    ) -> Callable[[int], bytes]:
        """Extend a block hash lookup function to cover the simulated blocks."""
        first = self.base_block_height + 1
        simulated = self.simulated_block_hashes

        def ancestor_hash(height: int) -> bytes:
            offset = height - first
            if offset < 0:
                return block_hash_at(height)
            return simulated[offset] if offset < len(simulated) else b""

        return ancestor_hash if simulated else block_hash_at

    def root(self) -> Hash32:
        remove_empty_accounts(self.world_state, self.overridden_accounts)
        return state_root_for_header(
            self.world_state, self.world_state.compute_root_and_new_nodes()
        )

    def copy(self) -> PyEvmWritableState:
        return replace(self, world_state=self.world_state.copy())


def apply_overrides(
    world: WorldState, overrides: Mapping[Address, AccountOverride]
) -> None:
    """Apply eth_call state overrides to `world`. A later revert does not undo them."""
    for address, change in overrides.items():
        nonce, balance, root, code_hash = world.account_or_empty(address)
        account = Account(
            nonce if change.nonce is None else change.nonce,
            balance if change.balance is None else change.balance,
            root,
            code_hash,
        )
        world.set_account(address, account)
        if change.code is not None:
            world.set_code(address, change.code)
        if change.state is not None:
            world.clear_storage(address)
        for slots in (change.state or {}, change.state_diff):
            for slot, value in slots.items():
                world.set_slot(address, slot, value)
    world.clear_journal_and_tx_state()


def call_to_transaction(call: Call, chain_id: int) -> Transaction:
    """Convert a call to an unsigned transaction. Raises RlpError."""
    authorizations: tuple[Authorization, ...] = tuple(
        decode_authorization(rlp.decode(raw)) for raw in call.authorizations
    )
    return Transaction(
        type=BLOB_TX_TYPE if call.blob_hashes else DYNAMIC_FEE_TX_TYPE,
        chain_id=chain_id,
        nonce=0,
        priority_fee=call.gas_price,
        max_fee=call.gas_price,
        gas_limit=call.gas,
        to=call.to,
        value=call.value,
        data=call.data,
        access_list=tuple(
            (address, tuple(Hash32(slot.to_bytes(32, "big")) for slot in slots))
            for address, slots in call.access_list
        ),
        authorizations=authorizations,
        v=0,
        r=0,
        s=0,
        hash=ZERO_HASH,
        blob_fee=call.max_fee_per_blob_gas,
        blob_hashes=call.blob_hashes,
    )


def _to_call_result(
    outcome: TransactionOutcome, call: Call, trace: object
) -> CallResult:
    return CallResult(
        output=outcome.output,
        gas_used=outcome.gas_used,
        error=outcome.error,
        logs=tuple((log.address, log.topics, log.data) for log in outcome.logs),
        gas_used_before_refunds=call.gas - outcome.call_frame._gas_meter.gas_remaining,
        trace=trace,
        observed=outcome.observed,
    )


def _call_validation_error(
    world: WorldState, call: Call, tx: Transaction, context: BlockContext
) -> str:
    """Return the reason why a call cannot start, or "" if it can."""
    if call.gas_price and call.gas_price < context.base_fee_per_gas:
        return (
            f"max fee per gas less than block base fee: {call.gas_price} "
            f"is below {context.base_fee_per_gas}"
        )
    rules = context.rules
    blob_price = BlobRules.for_fork(rules.fork).base_fee_per_blob_gas(
        context.excess_blob_gas
    )
    if call.max_fee_per_blob_gas and call.max_fee_per_blob_gas < blob_price:
        return (
            "max fee per blob gas less than block blob gas fee: "
            f"{call.max_fee_per_blob_gas} is below {blob_price}"
        )
    balance = world.account_or_empty(call.sender).balance
    cost = max_transaction_cost(tx)
    if balance < cost:
        return (
            "insufficient funds for gas * price + value: "
            f"the sender has {balance}, the call wants {cost}"
        )
    if has_gas_cost_overflow(tx):
        return GAS_COST_OVERFLOW_MESSAGE
    if call.to is None and len(call.data) > rules.max_initcode_bytes:
        return f"max initcode size exceeded: {len(call.data)} bytes"
    required_gas = max(
        intrinsic_gas(tx, rules.fork), calldata_floor_gas(tx.data, rules.fork)
    )
    if call.gas < required_gas:
        return f"intrinsic gas too low: have {call.gas}, want {required_gas}"
    return ""


def _failed_call_result(error: str) -> CallResult:
    return CallResult(b"", 0, error)


BlockBuilder = Callable[
    [StoredBlockRecord, Header, BlockEnv, Sequence[bytes], BuildLimits],
    tuple[BuiltBlock, UncommittedBlock],
]
"""The type of a function that builds a block on a stored state. The new block is not
stored.
"""

TRACE_TIME_LIMIT_S = 30.0


class PyEvmStateView(BaseStateView):
    """The py-evm executor's read-only view of the state after one block."""

    def __init__(
        self,
        store: StateStore,
        head: StoredBlockRecord,
        chain_id: int,
        validate_transaction: Callable[[bytes], ValidatedTransaction],
        build: BlockBuilder,
    ) -> None:
        self._store = store
        self._block_record = head
        self._chain_id = chain_id
        self._validate_transaction = validate_transaction
        self._build_block = build
        self._ancestor_hashes: Mapping[int, Hash32] = {}

    def set_ancestor_block_hashes(self, number: int, digests: Sequence[Hash32]) -> None:
        self._block_record = replace(
            self._block_record, height=number, block_hash=digests[0]
        )
        number_offset = self._store.block_number_offset
        self._ancestor_hashes = {
            number + number_offset - depth: digest
            for depth, digest in enumerate(digests)
        }

    def balance(self, account: Address) -> int:
        """Return the account's balance in wei."""
        return self._load_account(account).balance

    def nonce(self, account: Address) -> int:
        """Return the account's next nonce."""
        return self._load_account(account).nonce

    def code(self, account: Address) -> bytes:
        """Return the account's code, which may be empty."""
        return self._store.code(self._load_account(account).code_hash)

    def slot(self, account: Address, slot: int) -> int:
        """Return the value of a storage slot."""
        return self._world_state().slot(account, slot)

    def accounts(self, accounts: Sequence[Address]) -> list[tuple[int, int]]:
        """Return the nonce and balance of each account."""
        states = [self._load_account(address) for address in accounts]
        return [(account.nonce, account.balance) for account in states]

    def export(self, cursor: bytes, leaves: int) -> StateChunk:
        return export_state_chunk(
            self._store, self._block_record.state_root, cursor, leaves
        )

    def proof(self, account: Address, slots: Sequence[int]) -> AccountProof:
        load = self._store.node
        state = self._load_account(account)
        root = state.storage_root
        return AccountProof(
            balance=state.balance,
            nonce=state.nonce,
            code_hash=state.code_hash,
            storage_root=root,
            account_proof=trie.build_merkle_proof(
                load, self._block_record.state_root, hash_address(account)
            ),
            storage_proofs=tuple(
                (
                    slot,
                    self.slot(account, slot),
                    ()
                    if root == EMPTY_TRIE_ROOT
                    else trie.build_merkle_proof(load, root, hash_slot(slot)),
                )
                for slot in slots
            ),
        )

    def scratch(self, env: BlockEnv) -> PyEvmWritableState:
        context = self._block_context(env)
        return PyEvmWritableState(
            self._world_state(), context, self._block_context, self._block_record.height
        )

    def build(
        self, parent: Header, env: BlockEnv, raws: Sequence[bytes], limits: BuildLimits
    ) -> tuple[BuiltBlock, PyEvmStateView]:
        built, post_state = self._build_block(
            self._block_record, parent, env, raws, limits
        )
        store = self._store.with_block(post_state.block_record, post_state.trie_update)
        head = post_state.block_record
        return built, PyEvmStateView(
            store, head, self._chain_id, self._validate_transaction, self._build_block
        )

    def trace_block(
        self, block: bytes, tracer: TracerConfig, only: int | None = None
    ) -> list[Any]:
        """Trace a block's transactions. Raises TraceError."""
        decoded = Block.decode(block)
        context = self._block_context(BlockEnv.from_header(decoded.header))
        execution = BlockExecution(
            self._world_state(), context, self._block_record.block_hash
        )
        execution.evm_state.deadline = time.monotonic() + TRACE_TIME_LIMIT_S
        traces = []
        budget = TraceSizeBudget()
        log_count = 0
        last = len(decoded.transactions) - 1 if only is None else only
        for index, raw in enumerate(decoded.transactions[: last + 1]):
            validated_tx = self._validate_transaction(raw)
            try:
                if only not in (None, index):
                    log_count += len(
                        execution.execute_transaction(raw, validated_tx).logs
                    )
                    continue
                trace = create_tracer(
                    tracer, validated_tx.tx.gas_limit, budget, log_count
                )
                execution.evm_state.computation_class = trace.computation_class
                trace.begin(execution.evm_state, validated_tx)
                outcome = execution.execute_transaction(raw, validated_tx)
                traces.append(trace.result(outcome))
                log_count += len(outcome.logs)
            except TimeLimitExceeded:
                raise TraceError(
                    f"the trace took longer than {TRACE_TIME_LIMIT_S:g} s"
                ) from None
        return traces

    def _load_account(self, address: Address) -> Account:
        return (
            self._store.account(self._block_record.state_root, address) or EMPTY_ACCOUNT
        )

    def _world_state(self) -> WorldState:
        return self._store.world_state_at(self._block_record.state_root)

    def _block_context(self, env: BlockEnv) -> BlockContext:
        context = block_context(
            env, self._chain_id, self._store, self._block_record.state_root
        )
        stored_hash = context.block_hash_at_height
        head_number = self._block_record.height + self._store.block_number_offset

        def ancestor_hash(height: int) -> bytes:
            # A call with an overridden block number must not see later blocks.
            if height > head_number:
                return b""
            return self._ancestor_hashes.get(height) or stored_hash(height)

        context.block_hash_at_height = ancestor_hash
        return context
