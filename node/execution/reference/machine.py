"""The EVM of the reference executor: py-evm's rules with less overhead.

Opcodes, precompiles and gas rules come from py-evm, for the chain's hard fork. Call
frame setup and the interpreter loop are replaced by faster versions. These do no
logging and no redundant type checks, use an integer-only stack, and scan each bytecode
for jump targets only once.

Four bugs of py-evm are fixed:

- It charges for a creation's initcode twice when the creator is also the transaction's
  origin (possible since EIP-7702).
- It checks the size limit of initcode only after the balance.
- It creates a contract at an address that already has storage.
- Its MODEXP result is wrong for an empty base.
"""

import sys
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf
from typing import Any

from eth.abc import ComputationAPI, TransactionContextAPI
from eth.constants import GAS_CODEDEPOSIT
from eth.exceptions import Halt, InsufficientFunds, ReservedBytesInCode, VMError
from eth.vm.forks.prague.computation import PragueComputation
from eth.vm.forks.prague.state import PragueState
from eth.vm.memory import Memory

from chandlery.node.chain.hardforks import BlobRules, EvmRules
from chandlery.node.execution.executor import (
    CONSOLE_ADDRESS,
    LAST_PRECOMPILE_ADDRESS,
    Observed,
)
from chandlery.node.execution.reference.opcodes import (
    BalanceOverflow,
    BytecodeStream,
    GasMeter,
    Message,
    Stack,
    estimate_precompile_duration_s,
    opcode_table,
    precompiles_for_fork,
)
from chandlery.node.execution.reference.world import EMPTY_CODE_HASH, WorldState
from chandlery.node.execution.validation import PRAGUE_RULES
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT
from chandlery.node.primitives.types import Address, Hash32

BLOCKHASH_WINDOW = 256
RIPEMD_ADDRESS = Address((3).to_bytes(20, "big"))
MAX_WORD = 2**256 - 1
"""The largest possible balance."""


@dataclass(slots=True)
class BlockContext:
    """The block fields that opcodes read, named as in py-evm."""

    coinbase: Address
    timestamp: int
    block_number: int
    gas_limit: int
    base_fee_per_gas: int
    mix_hash: Hash32
    chain_id: int
    block_hash_at_height: Callable[[int], bytes]
    """Returns the block hash at a height, or empty bytes if it is unknown."""
    difficulty: int = 0
    excess_blob_gas: int = 0
    rules: EvmRules = PRAGUE_RULES
    has_zero_blob_base_fee: bool = False
    """Whether the BLOBBASEFEE opcode returns 0. This is set for an eth_call that has
    blobs but offers no blob fee.
    """


class PyEvmStateAdapter(PragueState):
    """Adapts a `WorldState` to the state interface that py-evm's opcodes use.

    It omits py-evm's checks of argument types and lengths, because all arguments come
    from py-evm itself or from validated transactions.
    """

    def __init__(self, world: WorldState, context: BlockContext) -> None:
        self.world = world
        self.execution_context = context
        self.deadline = inf
        """The value of `clock` at which execution raises `TimeLimitExceeded`."""
        self.clock: Callable[[], float] = time.monotonic
        self.precompile_at: Mapping[Address, Address] = {}
        """Precompiles that a state override has moved, as {new address: original
        address}.
        """
        self.uses_current_rules = True
        """False only to replay a block of an earlier release (see `Executor.execute`).
        """
        self.prepaid_gas_wei: Mapping[Address, int] = {}
        """The amount that the current transaction's sender has paid for its gas limit.
        """
        self.observed = 0
        """The `Observed` bits of the running transaction."""
        self.opcodes = opcode_table(context.rules)
        self.precompiles = precompiles_for_fork(context.rules.fork)

    @property
    def blob_base_fee(self) -> int:
        context = self.execution_context
        if context.has_zero_blob_base_fee:
            return 0
        return BlobRules.for_fork(context.rules.fork).base_fee_per_blob_gas(
            context.excess_blob_gas
        )

    def note_call(self, address: Address) -> None:
        """Note a call of console.log or of a precompile that this hard fork lacks."""
        if address == CONSOLE_ADDRESS:
            self.observed |= Observed.CONSOLE
        elif (
            b"" < address <= LAST_PRECOMPILE_ADDRESS and address not in self.precompiles
        ):
            self.observed |= Observed.ABSENT_PRECOMPILE

    def get_ancestor_hash(self, block_number: int) -> Hash32:
        depth = self.execution_context.block_number - block_number
        if not 1 <= depth <= BLOCKHASH_WINDOW or block_number < 0:
            return Hash32(b"")
        return Hash32(self.execution_context.block_hash_at_height(block_number))

    # -- storage

    def get_storage(
        self, address: Address, slot: int, from_journal: bool = True
    ) -> int:
        if from_journal:
            return self.world.slot(address, slot)
        return self.world.original_slot_value(address, slot)

    def set_storage(self, address: Address, slot: int, value: int) -> None:
        self.world.set_slot(address, slot, value)

    def delete_storage(self, address: Address) -> None:
        self.world.clear_storage(address)

    def get_transient_storage(self, address: Address, slot: int) -> bytes:
        return self.world.transient_storage.get((address, slot), b"")

    def set_transient_storage(self, address: Address, slot: int, value: bytes) -> None:
        self.world.set_item_with_undo(
            self.world.transient_storage, (address, slot), value
        )

    # -- accounts

    def get_balance(self, address: Address) -> int:
        return self.world.account_or_empty(address).balance

    def can_receive(self, address: Address, value: int) -> bool:
        """Return whether an account can hold `value` more wei. The transaction's sender
        must leave room for the refund of its unused gas.
        """
        total = self.get_balance(address) + value
        if address in self.prepaid_gas_wei and total > MAX_WORD // 2:
            self.observed |= Observed.SENDER_BALANCE
        reserved = (
            self.prepaid_gas_wei.get(address, 0) if self.uses_current_rules else 0
        )
        return total + reserved <= MAX_WORD

    def set_balance(self, address: Address, balance: int) -> None:
        self.world.set_balance(address, balance)

    def delta_balance(self, address: Address, delta: int) -> None:
        balance = self.world.account_or_empty(address).balance + delta
        self.world.set_balance(address, balance & MAX_WORD)

    def get_nonce(self, address: Address) -> int:
        return self.world.account_or_empty(address).nonce

    def set_nonce(self, address: Address, nonce: int) -> None:
        self.world.set_nonce(address, nonce)

    def increment_nonce(self, address: Address) -> None:
        self.world.set_nonce(address, self.world.account_or_empty(address).nonce + 1)

    def get_code(self, address: Address) -> bytes:
        return self.world.code(address)

    def set_code(self, address: Address, code: bytes) -> None:
        self.world.set_code(address, code)

    def get_code_hash(self, address: Address) -> Hash32:
        return self.world.account_or_empty(address).code_hash

    def delete_code(self, address: Address) -> None:
        self.world.set_code(address, b"")

    def delete_account(self, address: Address) -> None:
        self.world.delete_account(address)

    def has_code_or_nonce(self, address: Address) -> bool:
        """Return whether the address is occupied, so that no contract can be created
        there. It is occupied if it has code, a nonce or storage (EIP-7610).
        """
        account = self.world.account_or_empty(address)
        return (
            account.nonce != 0
            or account.code_hash != EMPTY_CODE_HASH
            or self.world.storage(address).root
            not in (EMPTY_TRIE_ROOT, self.world.wiped_root)
        )

    def account_exists(self, address: Address) -> bool:
        return self.world.find_account(address) is not None

    def touch_account(self, address: Address) -> None:
        self.world.set_account(address, self.world.account_or_empty(address))

    def account_is_empty(self, address: Address) -> bool:
        return self.world.account_or_empty(address).is_empty

    # -- warm addresses and slots (EIP-2929)

    def is_address_warm(self, address: Address) -> bool:
        return (
            address in self.world.warm_addresses_and_slots
            or address in self.precompiles
        )

    def mark_address_warm(self, address: Address) -> None:
        if address not in self.world.warm_addresses_and_slots:
            self.world.set_item_with_undo(
                self.world.warm_addresses_and_slots, address, True
            )

    def is_storage_warm(self, address: Address, slot: int) -> bool:
        return (address, slot) in self.world.warm_addresses_and_slots

    def mark_storage_warm(self, address: Address, slot: int) -> None:
        if (address, slot) not in self.world.warm_addresses_and_slots:
            self.world.set_item_with_undo(
                self.world.warm_addresses_and_slots, (address, slot), True
            )

    # -- snapshots

    def snapshot(self) -> int:
        return self.world.snapshot()

    def revert(self, snapshot: int) -> None:
        # A touch of this one precompile survives a revert, as in geth and revm.
        stays_touched = self.world.was_empty_account_touched(RIPEMD_ADDRESS, snapshot)
        self.world.revert(snapshot)
        if stays_touched and self.uses_current_rules:
            self.touch_account(RIPEMD_ADDRESS)

    def commit(self, snapshot: int) -> None:
        """Do nothing, because changes persist unless they are reverted."""


OPCODES_PER_DEADLINE_CHECK = 1_000
RESERVED_CODE_PREFIX = b"\xef"
"""The byte with which newly deployed code must not begin (EIP-3541)."""
GAS_MEMORY_WORD = 3
MEMORY_GAS_QUADRATIC_DIVISOR = 512


# The Python recursion limit that the EVM needs. The EVM nests up to 1,024 call frames,
# and each takes up to sixteen Python calls when it is traced. A limit this high is
# safe, because calls between Python functions use little of the C stack.
RECURSION_LIMIT = 20_000


class RecursionLimitRaiser:
    """A context manager that raises Python's recursion limit while the EVM runs.

    The limit is shared by all threads, and other code such as the Hypothesis library
    also sets it. The previous value is therefore restored only when the last thread
    leaves the context.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._active_context_count = 0
        self._previous_limit = 0

    def __enter__(self) -> None:
        with self._lock:
            if not self._active_context_count:
                self._previous_limit = sys.getrecursionlimit()
            sys.setrecursionlimit(max(self._previous_limit, RECURSION_LIMIT))
            self._active_context_count += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._active_context_count -= 1
            if not self._active_context_count:
                sys.setrecursionlimit(self._previous_limit)


RECURSION_LIMIT_RAISER = RecursionLimitRaiser()


class CodeTooLarge(VMError):
    """A contract's code is above the limit of EIP-170."""


class TimeLimitExceeded(Exception):
    """A call exceeded its time limit."""


class ReferenceComputation(PragueComputation):
    """One EVM call frame."""

    code_source: bytes | None = None
    """The address whose code the running CALLCODE or DELEGATECALL has named."""

    def __init__(
        self,
        state: PyEvmStateAdapter,
        message: Message,
        transaction_context: TransactionContextAPI,
    ) -> None:
        self.state = state
        self.msg = message
        self.transaction_context = transaction_context
        self.code = BytecodeStream(message.code)
        self.opcodes = state.opcodes
        self.children: list[Any] = []
        self.accounts_to_delete: list[Any] = []
        self.beneficiaries: list[Any] = []
        self.contracts_created: list[Any] = []
        self._log_entries: list[Any] = []
        self._memory = Memory()
        meter = self._gas_meter = GasMeter(message.gas)
        stack = self._stack = Stack()
        # py-evm's opcodes call methods such as `consume_gas` on this call frame. Assign
        # the methods of the gas meter and the stack directly, to avoid the overhead of
        # wrapper methods.
        self.consume_gas = meter.consume_gas
        self.return_gas = meter.return_gas
        self.refund_gas = meter.refund_gas
        self.stack_pop_ints = stack.pop_ints
        self.stack_pop_bytes = stack.pop_bytes
        self.stack_pop_any = stack.pop_ints
        self.stack_pop1_int = stack.pop1_int
        self.stack_pop1_bytes = stack.pop1_bytes
        self.stack_pop1_any = stack.pop1_int
        self.stack_push_int = stack.push_int
        self.stack_push_bytes = stack.push_bytes
        self.stack_swap = stack.swap
        self.stack_dup = stack.dup

    def prepare_child_message(
        self, gas: int, to: Any, value: int, data: Any, code: bytes, **kwargs: Any
    ) -> Message:
        parent_msg = self.msg
        message = Message(
            gas,
            to,
            kwargs.get("sender") or parent_msg.storage_address,
            value,
            data,
            code,
        )
        message.depth = parent_msg.depth + 1
        message.storage_address = kwargs.get("create_address") or to
        if not kwargs.get("is_delegation", False):
            message.code_address = kwargs.get("code_address") or to
        elif self.code_source and self.state.uses_current_rules:
            # A precompile runs even if the genesis has put a delegation at its address.
            message.code_address = Address(self.code_source)
        message.should_transfer_value = kwargs.get("should_transfer_value", True)
        message.is_static = kwargs.get("is_static", False)
        return message

    def extend_memory(self, start_position: int, size: int) -> None:
        if not size:
            return
        memory = self._memory._bytes
        end = start_position + size
        if end <= len(memory):
            return
        old_words = len(memory) // 32
        new_words = (end + 31) // 32
        self.consume_gas(_memory_gas(new_words) - _memory_gas(old_words), "memory")
        self._memory.extend(start_position, size)

    def memory_write(self, start_position: int, size: int, value: bytes) -> None:
        if size:
            self._memory._bytes[start_position : start_position + size] = value

    # -- running call frames

    @classmethod
    def apply_message(
        cls,
        state: PyEvmStateAdapter,
        message: Message,
        transaction_context: TransactionContextAPI,
        parent_computation: ComputationAPI | None = None,
    ) -> ComputationAPI:
        state.note_call(message.to)
        state.note_call(message.code_address)
        snapshot = state.snapshot()
        if message.should_transfer_value and message.value:
            if state.get_balance(message.sender) < message.value:
                raise InsufficientFunds("the balance does not cover the value")
            state.delta_balance(message.sender, -message.value)
            if not state.can_receive(message.storage_address, message.value):
                state.revert(snapshot)
                frame = cls(state, message, transaction_context)
                frame._error = BalanceOverflow("the receiver's balance overflows")
                frame._gas_meter.gas_remaining = 0
                return frame
            state.delta_balance(message.storage_address, message.value)
        else:
            state.touch_account(message.storage_address)
        frame = cls.apply_computation(
            state, message, transaction_context, parent_computation
        )
        if frame._error is not None:
            state.revert(snapshot)
        return frame

    @classmethod
    def apply_create_message(
        cls,
        state: PyEvmStateAdapter,
        message: Message,
        transaction_context: TransactionContextAPI,
        parent_computation: ComputationAPI | None = None,
    ) -> ComputationAPI:
        snapshot = state.snapshot()
        state.increment_nonce(message.storage_address)
        frame = cls.apply_message(
            state, message, transaction_context, parent_computation
        )
        if frame._error is not None:
            state.revert(snapshot)
            return frame
        code = frame.output
        if code:
            try:
                if len(code) > state.execution_context.rules.max_code_bytes:
                    raise CodeTooLarge
                if code.startswith(RESERVED_CODE_PREFIX):
                    raise ReservedBytesInCode
                frame.consume_gas(len(code) * GAS_CODEDEPOSIT, "code deposit")
            except VMError as error:
                frame.error = error
                frame.output = b""
                frame._gas_meter.gas_remaining = 0
                state.revert(snapshot)
            else:
                state.set_code(message.storage_address, code)
        return frame

    @classmethod
    def apply_computation(
        cls,
        state: PyEvmStateAdapter,
        message: Message,
        transaction_context: TransactionContextAPI,
        parent_computation: ComputationAPI | None = None,
    ) -> ComputationAPI:
        frame = cls(state, message, transaction_context)
        if parent_computation is not None:
            frame.contracts_created = parent_computation.contracts_created
        if message.is_create:
            frame.contracts_created.append(message.storage_address)
        try:
            address = state.precompile_at.get(
                message.code_address, message.code_address
            )
            precompile = state.precompiles.get(address)
            if precompile is None:
                frame.run()
            else:
                frame.check_precompile_deadline(address)
                precompile(frame)
        except VMError as error:
            frame._error = error
            if error.burns_gas:
                state.observed |= Observed.HALT
                frame._gas_meter.gas_remaining = 0
            if error.erases_return_data:
                frame.return_data = b""
        return frame

    def check_precompile_deadline(self, precompile: Address) -> None:
        """Raise TimeLimitExceeded if a precompile is not expected to finish by the
        deadline.
        """
        deadline = self.state.deadline
        if deadline != inf:
            duration_s = estimate_precompile_duration_s(
                precompile, self.msg.data, self.msg.gas
            )
            if self.state.clock() + duration_s > deadline:
                raise TimeLimitExceeded

    def run(self) -> None:
        """Execute the code until it halts. Raises VMError and TimeLimitExceeded."""
        code = self.code
        padded = code.padded_code
        opcodes = self.opcodes
        try:
            while True:
                if self.state.clock() > self.state.deadline:
                    raise TimeLimitExceeded
                for _ in range(OPCODES_PER_DEADLINE_CHECK):
                    pc = code.program_counter
                    code.program_counter = pc + 1
                    opcodes[padded[pc]](self)
        except Halt:
            return


def _memory_gas(words: int) -> int:
    return words * GAS_MEMORY_WORD + words * words // MEMORY_GAS_QUADRATIC_DIVISOR


PyEvmStateAdapter.computation_class = ReferenceComputation
