"""Executes one block: system calls, transactions, receipts and roots.

`BlockExecution` is used both to build a new block and to verify a received one.

Transactions follow execution-specs (London to Prague): fees by EIP-1559, authorizations
by EIP-7702, refunds by EIP-3529, the gas floor by EIP-7623, empty accounts by EIP-161.
Sources of system calls: EIP-4788, 2935, 7002, 7251; execution-specs for their order.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import inf
from typing import Any, NamedTuple

from eth import exceptions
from eth._utils.address import generate_contract_address
from eth.vm.forks.cancun.transaction_context import CancunTransactionContext

from chandlery.common.ethereum import rlp
from chandlery.node.chain.block import (
    BLOOM_BYTES,
    PARENT_BEACON_BLOCK_ROOT,
    Block,
    Log,
    Receipt,
    bloom_bits,
    encode_receipt,
)
from chandlery.node.chain.contracts import VALIDATOR_CONTRACT_ADDRESS, read_validators
from chandlery.node.chain.hardforks import GAS_PER_BLOB, BlobRules, Hardfork
from chandlery.node.chain.transaction import Authorization, Transaction
from chandlery.node.chain.validators import ValidatorSet
from chandlery.node.execution.executor import (
    BEACON_ROOTS_CONTRACT,
    BLOCK_HASH_HISTORY_CONTRACT,
    BUILD_TIMEOUT_MESSAGE,
    CONSOLIDATION_REQUEST_CONTRACT,
    SYSTEM_ADDRESS,
    WITHDRAWAL_REQUEST_CONTRACT,
    BlockEnv,
    ErrorKind,
    ExecutionResult,
    ExecutionTimeout,
    ExecutorFailed,
    Observed,
)
from chandlery.node.execution.reference.machine import (
    MAX_WORD,
    RECURSION_LIMIT_RAISER,
    BlockContext,
    CodeTooLarge,
    PyEvmStateAdapter,
    ReferenceComputation,
    TimeLimitExceeded,
)
from chandlery.node.execution.reference.opcodes import Message
from chandlery.node.execution.reference.store import StateStore, StoredBlockRecord
from chandlery.node.execution.reference.world import StateTrieUpdate, WorldState
from chandlery.node.execution.validation import (
    DELEGATION_PREFIX,
    GAS_COST_OVERFLOW_MESSAGE,
    MAX_NONCE,
    TransactionError,
    ValidatedTransaction,
    calldata_floor_gas,
    has_gas_cost_overflow,
    intrinsic_gas,
    is_delegation_code,
    validate_for_block,
    validate_tx_stateful,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import (
    HALF_CURVE_ORDER,
    SignatureError,
    recover_signer_address,
)
from chandlery.node.primitives.trie import ordered_trie_root
from chandlery.node.primitives.types import ZERO_ADDRESS, ZERO_HASH, Address, Hash32

REFUND_QUOTIENT = 5
GAS_REFUND_PER_AUTHORIZATION = 25_000 - 12_500

ERROR_MESSAGES_BY_EXCEPTION: dict[type[Exception], str] = {
    exceptions.Revert: "revert",
    exceptions.OutOfGas: "out of gas",
    exceptions.InsufficientStack: "stack underflow",
    exceptions.FullStack: "stack limit reached",
    exceptions.InvalidJumpDestination: "invalid jump destination",
    exceptions.InvalidInstruction: "invalid opcode",
    exceptions.WriteProtection: "write protection",
    exceptions.OutOfBoundsRead: "return data out of bounds",
    exceptions.ReservedBytesInCode: "invalid code: must not begin with 0xef",
    exceptions.ContractCreationCollision: "contract address collision",
    exceptions.InsufficientFunds: "insufficient balance for transfer",
    CodeTooLarge: "max code size exceeded",
}


class TransactionOutcome(NamedTuple):
    """The result of executing one transaction."""

    gas_used: int
    logs: tuple[Log, ...]
    created_contract_address: bytes
    """The address of the created contract, or empty bytes."""
    output: bytes
    error: str
    """Empty on success, and otherwise "revert" or the EVM's error message."""
    call_frame: Any
    observed: int


def run_transaction(
    state: PyEvmStateAdapter, admitted: ValidatedTransaction
) -> TransactionOutcome:
    """Execute a valid transaction and finalize its state changes."""
    with RECURSION_LIMIT_RAISER:
        return _execute_transaction(state, admitted)


def _execute_transaction(
    state: PyEvmStateAdapter, validated: ValidatedTransaction
) -> TransactionOutcome:
    tx = validated.tx
    sender = validated.sender
    world = state.world
    base_fee = state.execution_context.base_fee_per_gas
    price = tx.effective_gas_price(base_fee)
    blob_fee = tx.blob_gas * state.blob_base_fee
    world.add_balance(sender, -tx.gas_limit * price - blob_fee)
    state.prepaid_gas_wei = {sender: tx.gas_limit * price}
    state.observed = 0
    state.increment_nonce(sender)
    frame = run_message(state, validated, price)
    gas_used = gas_used_after_refunds(tx, frame, state.execution_context.rules.fork)
    _credit_balance(state, sender, (tx.gas_limit - gas_used) * price)
    _credit_balance(state, state.coinbase, gas_used * (price - base_fee))
    for address in frame.get_accounts_for_deletion():
        world.delete_account(address)
    world.end_transaction()
    return frame_outcome(frame, gas_used)


def _credit_balance(state: PyEvmStateAdapter, address: Address, amount: int) -> None:
    """Pay a gas refund or a tip. A tip that does not fit is burned."""
    room = MAX_WORD - state.get_balance(address)
    if amount > room:
        amount = 0 if state.uses_current_rules else room
    state.world.add_balance(address, amount)


def run_message(
    state: PyEvmStateAdapter, admitted: ValidatedTransaction, price: int
) -> Any:
    """Run a transaction's call or contract creation, and return the finished call
    frame. The caller must already have charged the sender for gas and incremented the
    sender's nonce.
    """
    tx = admitted.tx
    sender = admitted.sender
    context = CancunTransactionContext(price, sender, tx.blob_hashes)
    _prewarm_addresses_and_slots(state, tx, sender)
    refund = sum(
        _apply_authorization(state, authorization)
        for authorization in tx.authorizations
    )
    message = _build_evm_message(state, tx, sender, refund)
    if not message.is_create:
        return state.computation_class.apply_message(state, message, context)
    state.mark_address_warm(message.storage_address)
    if state.has_code_or_nonce(message.storage_address):
        frame = state.computation_class(state, message, context)
        frame.error = exceptions.ContractCreationCollision("the address is taken")
        frame._gas_meter.gas_remaining = 0
        return frame
    return state.computation_class.apply_create_message(state, message, context)


def frame_outcome(frame: Any, gas_used: int) -> TransactionOutcome:
    """Convert a finished call frame to a transaction outcome."""
    error = ""
    if frame._error is not None:
        error = geth_error_message(frame._error)
    new_address = b""
    if frame.msg.is_create and not error:
        new_address = frame.msg.storage_address
    logs = tuple(
        Log(address, tuple(Hash32(topic.to_bytes(32, "big")) for topic in topics), data)
        for address, topics, data in frame.get_log_entries()
    )
    observed = frame.state.observed | (
        Observed.HALT if error not in ("", "revert") else 0
    )
    return TransactionOutcome(
        gas_used, logs, new_address, frame.output, error, frame, observed
    )


def gas_used_after_refunds(
    tx: Transaction, frame: Any, fork: Hardfork = Hardfork.PRAGUE
) -> int:
    """Return the gas used after refunds, but at least the EIP-7623 floor."""
    gas_used = tx.gas_limit - frame._gas_meter.gas_remaining
    refund = min(frame.get_gas_refund(), gas_used // REFUND_QUOTIENT)
    return int(max(gas_used - refund, calldata_floor_gas(tx.data, fork)))


def _prewarm_addresses_and_slots(
    state: PyEvmStateAdapter, tx: Transaction, sender: Address
) -> None:
    state.mark_address_warm(sender)
    if state.execution_context.rules.fork >= Hardfork.SHANGHAI:
        # The coinbase address starts warm (EIP-3651).
        state.mark_address_warm(state.coinbase)
    if tx.to is not None:
        state.mark_address_warm(tx.to)
    for address, slots in tx.access_list:
        state.mark_address_warm(address)
        for slot in slots:
            state.mark_storage_warm(address, int.from_bytes(slot, "big"))


def _build_evm_message(
    state: PyEvmStateAdapter, tx: Transaction, sender: Address, refund: int
) -> Message:
    fork = state.execution_context.rules.fork
    gas = tx.gas_limit - intrinsic_gas(tx, fork)
    if tx.to is None:
        message = Message(gas, Address(b""), sender, tx.value, b"", tx.data)
        message.storage_address = generate_contract_address(
            sender, state.get_nonce(sender) - 1
        )
    else:
        code = state.get_code(tx.to)
        message = Message(gas, tx.to, sender, tx.value, tx.data, code)
        if is_delegation_code(code) and fork >= Hardfork.PRAGUE:
            target = Address(code[len(DELEGATION_PREFIX) :])
            state.mark_address_warm(target)
            message.code = state.get_code(target)
    message.refund = refund
    return message


def _apply_authorization(state: PyEvmStateAdapter, authorization: Authorization) -> int:
    """Apply one EIP-7702 authorization and return its gas refund. An invalid
    authorization is skipped.
    """
    chain_id = state.execution_context.chain_id
    if authorization.chain_id not in (0, chain_id) or authorization.nonce >= MAX_NONCE:
        return 0
    try:
        authority = recover_authority(authorization)
    except SignatureError:
        return 0
    state.mark_address_warm(authority)
    code = state.get_code(authority)
    if code and not is_delegation_code(code):
        return 0
    if state.get_nonce(authority) != authorization.nonce:
        return 0
    refund = GAS_REFUND_PER_AUTHORIZATION if state.account_exists(authority) else 0
    if authorization.address == ZERO_ADDRESS:
        state.delete_code(authority)
    else:
        state.set_code(authority, DELEGATION_PREFIX + authorization.address)
    state.increment_nonce(authority)
    return refund


def recover_authority(authorization: Authorization) -> Address:
    """Recover the signer of an EIP-7702 authorization. Raises SignatureError."""
    if authorization.y_parity > 1 or authorization.s > HALF_CURVE_ORDER:
        raise SignatureError("y parity or s is out of range")
    fields = [
        rlp.from_int(authorization.chain_id),
        authorization.address,
        rlp.from_int(authorization.nonce),
    ]
    signature_bytes = authorization.r.to_bytes(32, "big") + authorization.s.to_bytes(
        32, "big"
    )
    parity = bytes((authorization.y_parity,))
    return recover_signer_address(
        keccak256(b"\x05" + rlp.encode(fields)), signature_bytes + parity
    )


def geth_error_message(error: Exception) -> str:
    """Return geth's error message for a failed frame, or "revert" for REVERT."""
    return ERROR_MESSAGES_BY_EXCEPTION.get(type(error), "execution failed")


SYSTEM_CALL_GAS = 30_000_000


class ExecutionRoots(NamedTuple):
    """The header fields that result from executing a block."""

    state_root: Hash32
    transactions_root: Hash32
    receipts_root: Hash32
    logs_bloom: bytes
    gas_used: int
    extra_data: bytes


@dataclass
class BlockExecution:
    """Executes a block's transactions one at a time on the parent block's state, and
    collects the receipts.
    """

    world_state: WorldState
    context: BlockContext
    parent_hash: Hash32
    raw_transactions: list[bytes] = field(default_factory=list)
    receipts: list[bytes] = field(default_factory=list)
    gas_used_per_transaction: list[int] = field(default_factory=list)
    created_contract_addresses: list[bytes] = field(default_factory=list)
    senders: dict[Address, None] = field(default_factory=dict)
    total_gas_used: int = 0
    blob_gas_used: int = 0
    bloom: int = 0
    observed: int = 0
    last_output: bytes = b""

    def __post_init__(self) -> None:
        self.evm_state = PyEvmStateAdapter(self.world_state, self.context)
        self._run_system_call(BEACON_ROOTS_CONTRACT, PARENT_BEACON_BLOCK_ROOT)
        self._run_system_call(BLOCK_HASH_HISTORY_CONTRACT, self.parent_hash)

    def validate_gas_limit_and_fees(self, admitted: ValidatedTransaction) -> None:
        """Check a transaction's gas limit and fees against the block's gas limit and
        base fees. Raises TransactionError.
        """
        context = self.context
        blob_base_fee = self.evm_state.blob_base_fee
        validate_for_block(
            admitted.tx, context.base_fee_per_gas, context.gas_limit, blob_base_fee
        )

    def validate_transaction(self, admitted: ValidatedTransaction) -> None:
        """Check a transaction against the block's limits and the sender's nonce,
        balance and code. Raises TransactionError.
        """
        account = self.world_state.account_or_empty(admitted.sender)
        code = (
            b"" if admitted.is_impersonated else self.world_state.code(admitted.sender)
        )
        validate_tx_stateful(
            admitted.tx,
            (account.nonce, account.balance, code),
            self.context.base_fee_per_gas,
            self.context.gas_limit,
            self.evm_state.blob_base_fee,
        )
        if self.evm_state.uses_current_rules and has_gas_cost_overflow(admitted.tx):
            raise TransactionError(
                ErrorKind.INSUFFICIENT_FUNDS, GAS_COST_OVERFLOW_MESSAGE
            )

    def has_room_for_transaction(self, admitted: ValidatedTransaction) -> bool:
        """Return whether the block has enough gas and blob space for a transaction."""
        tx = admitted.tx
        max_blobs = BlobRules.for_fork(self.context.rules.fork).max_blobs_per_block
        if self.blob_gas_used + tx.blob_gas > max_blobs * GAS_PER_BLOB:
            return False
        return self.total_gas_used + tx.gas_limit <= self.context.gas_limit

    def execute_transaction(
        self, raw: bytes, admitted: ValidatedTransaction
    ) -> TransactionOutcome:
        """Execute a transaction that has passed `validate_transaction` and
        `has_room_for_transaction`.
        """
        outcome = run_transaction(self.evm_state, admitted)
        self.total_gas_used += outcome.gas_used
        self.blob_gas_used += admitted.tx.blob_gas
        self.raw_transactions.append(raw)
        bloom = bloom_bits(outcome.logs)
        self.bloom |= bloom
        receipt = Receipt(
            type=admitted.tx.type,
            succeeded=not outcome.error,
            cumulative_gas=self.total_gas_used,
            bloom=bloom.to_bytes(BLOOM_BYTES, "big"),
            logs=outcome.logs,
        )
        self.receipts.append(encode_receipt(receipt))
        self.gas_used_per_transaction.append(outcome.gas_used)
        self.created_contract_addresses.append(outcome.created_contract_address)
        self.senders[admitted.sender] = None
        self.observed |= outcome.observed
        self.last_output = outcome.output
        return outcome

    @contextmanager
    def enforce_deadline(self, end: float) -> Iterator[None]:
        """Limit the CPU time inside the `with` block. Raise ExecutionTimeout if the EVM
        is still running at `end`, a `time.thread_time` value.
        """
        self.evm_state.clock = time.thread_time
        self.evm_state.deadline = end
        try:
            yield
        except TimeLimitExceeded:
            raise ExecutionTimeout(
                f"block {self.context.block_number} runs longer than its time limit"
            ) from None
        finally:
            self.evm_state.clock = time.monotonic
            self.evm_state.deadline = inf

    def try_execute_transaction(
        self, raw: bytes, admitted: ValidatedTransaction, time_s: float
    ) -> None:
        """Run a transaction while building a block, and undo its changes if it uses
        more than `time_s` of CPU time or crashes the EVM. In both cases, raise
        TransactionError (TIMED_OUT_OR_CRASHED).
        """
        try:
            with self.enforce_deadline(time.thread_time() + time_s):
                self.execute_transaction(raw, admitted)
        except ExecutionTimeout:
            self.world_state.abandon_transaction()
            raise TransactionError(
                ErrorKind.TIMED_OUT_OR_CRASHED, BUILD_TIMEOUT_MESSAGE
            ) from None
        except ExecutorFailed:
            raise
        except Exception as error:  # One transaction must never stop block production.
            self.world_state.abandon_transaction()
            raise TransactionError(
                ErrorKind.TIMED_OUT_OR_CRASHED, f"{type(error).__name__}: {error}"
            ) from error

    def finish(
        self, parent_extra: bytes
    ) -> tuple[ExecutionRoots, StateTrieUpdate, BlockOutcome]:
        """Run the system calls that end a block, and compute the header's
        trie roots.
        """
        self._run_system_call(WITHDRAWAL_REQUEST_CONTRACT, b"")
        self._run_system_call(CONSOLIDATION_REQUEST_CONTRACT, b"")
        additions = self.world_state.compute_root_and_new_nodes()
        validators = self._read_validator_set()
        extra_data = ValidatorSet(validators).digest if validators else parent_extra
        roots = ExecutionRoots(
            state_root_for_header(self.world_state, additions),
            ordered_trie_root(self.raw_transactions),
            ordered_trie_root(self.receipts),
            self.bloom.to_bytes(BLOOM_BYTES, "big"),
            self.total_gas_used,
            extra_data,
        )
        return (
            roots,
            additions,
            BlockOutcome(validators, self._sender_nonces_and_balances()),
        )

    def _read_validator_set(self) -> tuple[Address, ...] | None:
        # A development chain that was forked from a remote chain does not use the
        # remote chain's validator set.
        if self.world_state.is_forked:
            return None
        return read_validators(
            lambda slot: self.world_state.slot(VALIDATOR_CONTRACT_ADDRESS, slot)
        )

    def _sender_nonces_and_balances(self) -> tuple[tuple[Address, int, int], ...]:
        accounts = [
            (sender, self.world_state.account_or_empty(sender))
            for sender in self.senders
        ]
        return tuple((sender, a.nonce, a.balance) for sender, a in accounts)

    def _run_system_call(self, address: Address, data: bytes) -> None:
        if error := call_system_contract(self.evm_state, address, data):
            raise ExecutorFailed(
                f"the system contract 0x{address.hex()} failed: {error!r}; "
                "its code in the genesis is not the code that its EIP specifies"
            )


def call_system_contract(
    state: PyEvmStateAdapter, at: Address, data: bytes
) -> Exception | None:
    """Call a system contract and return its error, if any.

    The call is skipped if the contract has no code. It is also skipped before the hard
    fork that introduces the contract. Checking for code is not enough, because an
    imported state dump may contain the contract before that fork.
    """
    min_fork = Hardfork.CANCUN if at == BEACON_ROOTS_CONTRACT else Hardfork.PRAGUE
    code = state.world.code(at)
    if not code or state.execution_context.rules.fork < min_fork:
        return None
    message = Message(SYSTEM_CALL_GAS, at, SYSTEM_ADDRESS, 0, data, code)
    context = CancunTransactionContext(gas_price=0, origin=SYSTEM_ADDRESS)
    with RECURSION_LIMIT_RAISER:
        frame = ReferenceComputation.apply_message(state, message, context)
    state.world.end_transaction()
    return frame.error if frame.is_error else None


def state_root_for_header(world: WorldState, sealed: StateTrieUpdate) -> Hash32:
    """Return the state root for a block header. It is zero on a chain that was forked
    from a remote one, because the root of the complete state is unknown.
    """
    return ZERO_HASH if world.is_forked else sealed.root


class BlockOutcome(NamedTuple):
    """The results of a block that the node tracks: the new validator set, and each
    sender's new nonce and balance.
    """

    validators: tuple[Address, ...] | None
    sender_nonces_and_balances: tuple[tuple[Address, int, int], ...]


class UncommittedBlock(NamedTuple):
    """A block that was executed but is not committed yet, with the trie nodes and
    bytecode that it created.
    """

    block: Block
    trie_update: StateTrieUpdate
    world_state: WorldState
    execution_result: ExecutionResult

    @property
    def block_record(self) -> StoredBlockRecord:
        """The record that the store will keep for this block once it is committed."""
        header = self.block.header
        return StoredBlockRecord(
            header.number, header.digest, self.trie_update.root, header.extra_data
        )


def block_context(
    env: BlockEnv, chain_id: int, store: StateStore, root: Hash32
) -> BlockContext:
    """Return the EVM's block context for a block that runs on the state `root`."""

    def block_hash_at(height: int) -> bytes:
        try:
            return store.block_hash_at(height - store.block_number_offset)
        except KeyError:
            return b""

    return BlockContext(
        coinbase=env.coinbase,
        timestamp=env.timestamp,
        block_number=env.number + store.block_number_offset,
        gas_limit=env.gas_limit,
        base_fee_per_gas=env.base_fee_per_gas,
        mix_hash=env.prev_randao,
        chain_id=chain_id,
        block_hash_at_height=block_hash_at,
        rules=store.rules_at(root, env.number),
        excess_blob_gas=env.excess_blob_gas,
    )


def to_execution_result(
    digest: Hash32, root: Hash32, execution: BlockExecution, finished: BlockOutcome
) -> ExecutionResult:
    """Convert a finished execution to the executor interface's result type."""
    return ExecutionResult(
        digest=digest,
        state_root=root,
        receipts=tuple(execution.receipts),
        gas_used=tuple(execution.gas_used_per_transaction),
        created=tuple(execution.created_contract_addresses),
        validators=finished.validators,
        touched=finished.sender_nonces_and_balances,
        observed=execution.observed,
        last_output=execution.last_output,
    )


def root_mismatches(roots: ExecutionRoots, claimed: Sequence[object]) -> str:
    """Compare the computed `roots` with the values that a header claims. Return a
    description of the differences, or "" if there are none.
    """
    return ", ".join(
        f"{name.replace('_', ' ')} is {_format_header_field(actual)}, not "
        f"{_format_header_field(claim)}"
        for name, actual, claim in zip(
            ExecutionRoots._fields, roots, claimed, strict=True
        )
        if actual != claim
    )


def _format_header_field(value: object) -> str:
    if not isinstance(value, bytes):
        return str(value)
    return (
        "0x" + value.hex()
        if len(value) <= 32
        else f"of hash 0x{keccak256(value).hex()}"
    )
