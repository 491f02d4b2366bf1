"""Transaction tracers for the reference executor. They hook into every opcode.

Each trace runs on its own EVM subclass, so execution without tracing has no overhead.
The errors and gas costs of failed instructions come from `node.execution.faults`.
"""

import contextlib
import time
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from eth._utils.address import generate_contract_address, generate_safe_contract_address
from eth.constants import STACK_DEPTH_LIMIT
from eth.exceptions import Halt, Revert, VMError

from chandlery.common.ethereum.reverts import revert_reason
from chandlery.node.execution import faults
from chandlery.node.execution.executor import (
    ACCESS_LIST_TRACER,
    TOUCHED_STATE_TRACER,
    TraceError,
    TracerConfig,
)
from chandlery.node.execution.reference.blocks import (
    TransactionOutcome,
    geth_error_message,
    recover_authority,
)
from chandlery.node.execution.reference.machine import (
    RESERVED_CODE_PREFIX,
    PyEvmStateAdapter,
    ReferenceComputation,
    TimeLimitExceeded,
)
from chandlery.node.execution.reference.opcodes import OpcodeHandler
from chandlery.node.execution.validation import (
    DELEGATION_PREFIX,
    MAX_NONCE,
    ValidatedTransaction,
    is_delegation_code,
)
from chandlery.node.primitives.secp256k1 import SignatureError
from chandlery.node.primitives.types import Address, hex_data

SLOAD = 0x54
SSTORE = 0x55
RETURN = 0xF3
SELFDESTRUCT = 0xFF
CALL_OPCODES = {
    0xF1: "CALL",
    0xF2: "CALLCODE",
    0xF4: "DELEGATECALL",
    0xFA: "STATICCALL",
}
CREATE_OPCODES = {0xF0: "CREATE", 0xF5: "CREATE2"}
# Opcodes that take an address from the top of the stack: BALANCE, EXTCODESIZE,
# EXTCODECOPY, EXTCODEHASH and SELFDESTRUCT.
ACCOUNT_ACCESS_OPCODES = (0x31, 0x3B, 0x3C, 0x3F, SELFDESTRUCT)
ADDRESS_MASK = 2**160 - 1
WORD_BYTES = 32
MAX_TRACE_BYTES = 100_000_000


class TraceSizeBudget:
    """Limits the size of a trace response. It counts the bytes of stack, memory and
    call data that tracers record.
    """

    def __init__(self, max_bytes: int = MAX_TRACE_BYTES) -> None:
        self._max_bytes = self._remaining_bytes = max_bytes

    def consume(self, count: int) -> None:
        """Count bytes towards the trace's size limit. Raise TraceError if the limit is
        exceeded.
        """
        self._remaining_bytes -= count
        if self._remaining_bytes < 0:
            raise TraceError(
                f"a trace of more than {self._max_bytes} bytes: disable stack or "
                "storage, or set the option limit"
            )


class Tracer(Protocol):
    """A tracer for one transaction."""

    computation_class: type[ReferenceComputation]

    def begin(self, state: PyEvmStateAdapter, admitted: ValidatedTransaction) -> None:
        """Prepare for the transaction, before any gas has been paid."""
        ...

    def result(self, outcome: TransactionOutcome) -> dict[str, Any]:
        """Return the finished trace. Call this after the transaction has run, because a
        tracer may read the resulting state.
        """
        ...


class TracerWithoutPrestate:
    """Base class of tracers that do not need to read the state before the transaction
    runs.
    """

    def begin(self, state: PyEvmStateAdapter, admitted: ValidatedTransaction) -> None:
        """Do nothing, because this tracer needs no initial state."""


OpcodeStepHandler = Callable[[Any, int, OpcodeHandler], None]
FrameSnapshot = tuple[int, int, list[int], int, tuple[bool, int, int]]
"""A frame's gas, stack size, topmost stack items and memory size, and the result of
`_inspect_state_access`. Taking it is cheaper than building an `InstructionFault`
for every instruction.
"""


def _take_frame_snapshot(frame: Any, opcode: int) -> FrameSnapshot:
    values = frame._stack.values
    return (
        frame._gas_meter.gas_remaining,
        len(values),
        values[-faults.MAX_OPERANDS :],
        len(frame._memory._bytes),
        _inspect_state_access(frame, opcode, values),
    )


def _inspect_state_access(
    frame: Any, opcode: int, values: list[int]
) -> tuple[bool, int, int]:
    """Return whether an opcode accesses a cold account or slot, and for SSTORE the
    slot's original and current value.
    """
    state = frame.state
    address = frame.msg.storage_address
    if opcode in (SLOAD, SSTORE) and values:
        slot = values[-1]
        is_cold = not state.is_storage_warm(address, slot)
        if opcode == SLOAD:
            return is_cold, 0, 0
        original = state.get_storage(address, slot, from_journal=False)
        return is_cold, original, state.get_storage(address, slot)
    if opcode in ACCOUNT_ACCESS_OPCODES and values:
        return not state.is_address_warm(_word_to_address(values[-1])), 0, 0
    if opcode in CALL_OPCODES and len(values) >= 2:
        return not state.is_address_warm(_word_to_address(values[-2])), 0, 0
    return False, 0, 0


def _build_instruction_fault(frame: Any) -> faults.InstructionFault:
    """Describe the state before a frame's latest instruction."""
    gas, stack_size, top, memory_bytes, (is_cold, original, current) = frame.latest
    rules = frame.state.execution_context.rules
    operands = tuple(reversed(top))
    has_output = frame.current == RETURN and stack_size >= 2 and operands[1] > 0
    first_byte = (
        frame._memory._bytes[operands[0] : operands[0] + 1] if has_output else b""
    )
    return faults.InstructionFault(
        opcode=frame.current,
        gas=gas,
        stack_size=stack_size,
        operands=operands,
        memory_bytes=memory_bytes,
        is_static=frame.msg.is_static,
        is_cold=is_cold,
        original=original,
        current=current,
        returns_ef=first_byte == RESERVED_CODE_PREFIX,
        fork=rules.fork,
        max_code_bytes=rules.max_code_bytes,
        max_initcode_bytes=rules.max_initcode_bytes,
    )


def _read_bool_option(
    options: Mapping[str, Any], name: str, default: bool = False
) -> bool:
    """Return an optional boolean tracer option. Raises TraceError."""
    value = options.get(name)
    if value is not None and not isinstance(value, bool):
        raise TraceError(f"tracer options: {name} is {value!r}, not true or false")
    return default if value is None else value


def _is_option_enabled(options: Mapping[str, Any], feature: str) -> bool:
    """Return whether a part that is off by default is requested. Older clients request
    it with an option such as `disableMemory: false`.
    """
    return _read_bool_option(
        options,
        f"enable{feature}",
        not _read_bool_option(options, f"disable{feature}", True),
    )


def make_evm_class_with_opcode_hook(
    step: OpcodeStepHandler,
) -> type[ReferenceComputation]:
    """Return an EVM frame class that delegates the execution of every opcode to the
    callback `step`.
    """

    class SteppingComputation(ReferenceComputation):
        current: int | None = None
        latest: FrameSnapshot | None = None
        """The state before the latest instruction, if the tracer records it."""
        returned_gas = 0
        """The gas that the latest call gave back, even if the call could not start."""

        def __init__(self, *arguments: Any) -> None:
            super().__init__(*arguments)
            del self.return_gas

        def return_gas(self, amount: int) -> None:
            self.returned_gas = amount
            self._gas_meter.return_gas(amount)

        def run(self) -> None:
            if not self.code.bytecode:
                return
            for opcode in self.code:
                if time.monotonic() > self.state.deadline:
                    raise TimeLimitExceeded
                self.current = opcode
                self.returned_gas = 0
                try:
                    step(self, opcode, self.opcodes[opcode])
                except Halt:
                    return

    return SteppingComputation


MAX_STRUCT_LOG_STEPS = 500_000


class StructLogger(TracerWithoutPrestate):
    """geth's default tracer (the "struct logger"). It records each opcode with its gas
    and stack, and optionally memory, storage and return data, for up to
    MAX_STRUCT_LOG_STEPS steps. The option `skipSteps`, which geth lacks, omits that
    many steps at the start, and adds the total `stepCount` to the result.

    Source: go-ethereum eth/tracers/logger/logger.go.
    """

    def __init__(self, options: Mapping[str, Any], budget: TraceSizeBudget) -> None:
        self._size_budget = budget
        self._with_stack = not _read_bool_option(options, "disableStack")
        self._with_storage = not _read_bool_option(options, "disableStorage")
        self._with_memory = _is_option_enabled(options, "Memory")
        self._with_return_data = _is_option_enabled(options, "ReturnData")
        self._gas_refund = 0
        self._max_steps = int(options.get("limit") or 0)
        self._steps_to_skip: int | None = options.get("skipSteps")
        self._step_count = 0
        self._accessed_storage_by_address: dict[bytes, dict[str, str]] = {}
        self._steps: list[dict[str, Any]] = []
        self.computation_class = make_evm_class_with_opcode_hook(self._trace_opcode)

    def result(self, outcome: TransactionOutcome) -> dict[str, Any]:
        """Return the trace in geth's format."""
        trace: dict[str, Any] = {
            "gas": outcome.gas_used,
            "failed": bool(outcome.error),
            "returnValue": "0x" + outcome.output.hex(),
            "structLogs": self._steps,
        }
        if self._steps_to_skip is not None:
            trace["stepCount"] = self._step_count
        return trace

    def _trace_opcode(self, frame: Any, opcode: int, execute: OpcodeHandler) -> None:
        if not self._step_count:
            self._gas_refund = frame.msg.refund
        self._step_count += 1
        entry = self._build_log_entry(frame, opcode)
        if entry is not None:
            frame.latest = _take_frame_snapshot(frame, opcode)
        refund = self._gas_refund
        frame_refund = frame._gas_meter.gas_refunded
        child_count = len(frame.children)
        try:
            execute(frame)
        except Halt, Revert:
            if entry is not None:
                entry |= _step_gas_cost_and_refund(frame, refund)
            raise
        except VMError:
            if entry is not None:
                entry |= faults.trace_fields_for_failed_step(
                    _build_instruction_fault(frame), refund
                )
            raise
        refund += frame._gas_meter.gas_refunded - frame_refund
        if entry is not None:
            entry |= _step_gas_cost_and_refund(frame, refund)
        if len(frame.children) == child_count or frame.children[-1].is_error:
            self._gas_refund = refund

    def _build_log_entry(self, frame: Any, opcode: int) -> dict[str, Any] | None:
        if self._step_count <= (self._steps_to_skip or 0):
            return None
        if self._max_steps and len(self._steps) >= self._max_steps:
            return None
        if len(self._steps) >= MAX_STRUCT_LOG_STEPS:
            raise TraceError(
                f"more than {MAX_STRUCT_LOG_STEPS} steps: set the option limit"
            )
        values = frame._stack.values
        entry: dict[str, Any] = {
            "pc": frame.code.program_counter - 1,
            "op": faults.opcode_name(opcode, frame.state.execution_context.rules.fork),
            "gas": frame._gas_meter.gas_remaining,
            "gasCost": 0,
            "depth": frame.msg.depth + 1,
        }
        if self._with_stack:
            self._size_budget.consume(len(values) * WORD_BYTES)
            entry["stack"] = [hex(value) for value in values]
        if self._with_memory and frame._memory._bytes:
            self._size_budget.consume(len(frame._memory._bytes))
            entry["memory"] = _memory_as_hex_words(frame._memory._bytes)
        if self._with_return_data and frame.return_data:
            self._size_budget.consume(len(frame.return_data))
            entry["returnData"] = "0x" + bytes(frame.return_data).hex()
        if self._with_storage and opcode == SSTORE and len(values) >= 2:
            self._record_storage_slot(frame, entry, values[-1], values[-2])
        elif self._with_storage and opcode == SLOAD and values:
            value = frame.state.get_storage(frame.msg.storage_address, values[-1])
            self._record_storage_slot(frame, entry, values[-1], value)
        self._steps.append(entry)
        return entry

    def _record_storage_slot(
        self, frame: Any, entry: dict[str, Any], slot: int, value: int
    ) -> None:
        storage = self._accessed_storage_by_address.setdefault(
            frame.msg.storage_address, {}
        )
        storage[f"0x{slot:064x}"] = f"0x{value:064x}"
        self._size_budget.consume(len(storage) * 2 * WORD_BYTES)
        entry["storage"] = dict(storage)


def _step_gas_cost_and_refund(frame: Any, refund: int) -> dict[str, int]:
    """Return `gasCost` and `refund` of the step that a frame has just completed.

    As in geth, the cost includes the gas that is forwarded to a called contract, but
    not the gas that is forwarded to a contract creation.
    """
    cost = frame.latest[0] - frame._gas_meter.gas_remaining
    if frame.current in CALL_OPCODES:
        cost += frame.returned_gas
    elif frame.current in CREATE_OPCODES:
        cost, _ = faults.instruction_gas_and_error(_build_instruction_fault(frame))
    return {"gasCost": cost, "refund": refund} if refund else {"gasCost": cost}


def _memory_as_hex_words(memory: bytearray) -> list[str]:
    return [f"0x{memory[i : i + 32].hex()}" for i in range(0, len(memory), 32)]


LOG_OPCODES = range(0xA0, 0xA5)
TRACE_OVERHEAD_BYTES_PER_CALL = 1_000
"""Bytes that each call adds to the trace size, in addition to its data."""


class CallTracer(TracerWithoutPrestate):
    """geth's callTracer, which records the tree of calls and, with the `withLog`
    option, their logs.

    Source: go-ethereum eth/tracers/native/call.go.
    """

    def __init__(
        self,
        options: Mapping[str, Any],
        gas_limit: int,
        budget: TraceSizeBudget,
        log_count: int = 0,
    ) -> None:
        self._size_budget = budget
        self._traces_only_top_call = _read_bool_option(options, "onlyTopCall")
        self._with_logs = _read_bool_option(options, "withLog")
        self._tx_gas_limit = gas_limit
        self._open_calls: list[dict[str, Any]] = []
        self._root_call: dict[str, Any] = {}
        self._log_count = log_count
        """The number of logs in the block so far, without those of failed frames."""
        self._log_counts_at_call_entry: list[int] = []
        self.computation_class = _make_evm_class_for_call_tracer(self)

    def result(self, outcome: TransactionOutcome) -> dict[str, Any]:
        """Return the call tree in geth's format."""
        if not self._root_call:  # A creation at an occupied address never starts.
            self.enter_call(outcome.call_frame.msg, None)
            self.leave_call(outcome.call_frame, outcome.call_frame.msg)
        root = self._root_call
        root["gas"] = hex(self._tx_gas_limit)
        root["gasUsed"] = hex(outcome.gas_used)
        if self._traces_only_top_call:
            root.pop("calls", None)
        return root

    def enter_call(self, message: Any, parent: Any) -> None:
        """Record the start of a call frame."""
        opcode = getattr(parent, "current", None)
        self._size_budget.consume(
            TRACE_OVERHEAD_BYTES_PER_CALL
            + len(message.code if message.is_create else message.data)
        )
        node = _build_call_tree_node(message, parent, opcode)
        if self._open_calls:
            self._open_calls[-1].setdefault("calls", []).append(node)
        else:
            self._root_call = node
        self._open_calls.append(node)
        self._log_counts_at_call_entry.append(self._log_count)

    def leave_call(self, frame: Any, message: Any) -> None:
        """Record the end of a call frame. `frame` is None if it could not start."""
        node = self._open_calls.pop()
        logs_before = self._log_counts_at_call_entry.pop()
        if frame is None:
            return
        node["gasUsed"] = hex(message.gas - frame.get_gas_remaining())
        output = frame.output
        if output:
            self._size_budget.consume(len(output))
            node["output"] = "0x" + output.hex()
        if frame._error is not None:
            if message.is_create:
                node.pop("to")
            node["error"] = _frame_error_message(frame)
            self._log_count = logs_before
            reason = revert_reason(output)
            if reason:
                node["revertReason"] = reason
            _remove_logs_from_call_tree(node)

    def record_event_log(self, entry: Any) -> None:
        """Record an event log of the current call. The log's `position` is the number
        of subcalls that this call made before emitting it.
        """
        if self._with_logs:
            node = self._open_calls[-1]
            position = len(node.get("calls", ()))
            node.setdefault("logs", []).append(
                _event_log_to_json(entry, self._log_count, position)
            )
            self._log_count += 1

    def record_refused_call(self, frame: Any) -> None:
        """Record a call or creation that failed before its frame could start."""
        node = _describe_refused_call(frame)
        self._size_budget.consume(
            TRACE_OVERHEAD_BYTES_PER_CALL + len(node["input"]) // 2
        )
        self._open_calls[-1].setdefault("calls", []).append(node)

    def record_selfdestruct(self, frame: Any, beneficiary: int, balance: int) -> None:
        """Record a SELFDESTRUCT as a call that transfers the balance."""
        address = frame.msg.storage_address
        self._open_calls[-1].setdefault("calls", []).append(
            {
                "type": "SELFDESTRUCT",
                "from": hex_data(address),
                "to": f"0x{beneficiary & ADDRESS_MASK:040x}",
                "value": hex(balance),
                "gas": "0x0",
                "gasUsed": "0x0",
                "input": "0x",
            }
        )


def _make_evm_class_for_call_tracer(tracer: CallTracer) -> type[ReferenceComputation]:
    """Return an EVM frame class that reports calls, logs and self-destructs to the
    tracer.
    """

    def step(frame: Any, opcode: int, execute: OpcodeHandler) -> None:
        frame.latest = _take_frame_snapshot(frame, opcode)
        child_count = len(frame.children)
        balance = 0
        if opcode == SELFDESTRUCT:
            balance = frame.state.get_balance(frame.msg.storage_address)
        try:
            execute(frame)
        except Halt:
            if opcode == SELFDESTRUCT:
                tracer.record_selfdestruct(
                    frame, _build_instruction_fault(frame).operands[0], balance
                )
            raise
        if opcode in LOG_OPCODES:
            tracer.record_event_log(frame._log_entries[-1])
        elif (opcode in CALL_OPCODES or opcode in CREATE_OPCODES) and len(
            frame.children
        ) == child_count:
            tracer.record_refused_call(frame)

    base = make_evm_class_with_opcode_hook(step)

    class CallingComputation(base):  # type: ignore[valid-type, misc]
        @classmethod
        def apply_message(
            cls, state: Any, message: Any, context: Any, parent_computation: Any = None
        ) -> Any:
            run = super().apply_message
            # `apply_create_message` has already traced this frame.
            if message.is_create:
                return run(state, message, context, parent_computation)
            return cls._traced(run, state, message, context, parent_computation)

        @classmethod
        def apply_create_message(
            cls, state: Any, message: Any, context: Any, parent_computation: Any = None
        ) -> Any:
            run = super().apply_create_message
            return cls._traced(run, state, message, context, parent_computation)

        @classmethod
        def _traced(
            cls, run: Any, state: Any, message: Any, context: Any, parent: Any
        ) -> Any:
            tracer.enter_call(message, parent)
            frame = None
            try:
                frame = run(state, message, context, parent)
            finally:
                tracer.leave_call(frame, message)
            return frame

    return CallingComputation


def _build_call_tree_node(
    message: Any, parent: Any, opcode: int | None
) -> dict[str, Any]:
    if opcode is None:
        kind = "CREATE" if message.is_create else "CALL"
    else:
        kind = CALL_OPCODES.get(opcode) or CREATE_OPCODES[opcode]
    sender = message.sender
    target = message.storage_address
    if kind in ("DELEGATECALL", "CALLCODE"):
        sender = parent.msg.storage_address
        target = _word_to_address(_build_instruction_fault(parent).operands[1])
    node = {
        "type": kind,
        "from": hex_data(sender),
        "to": hex_data(target),
        "gas": hex(message.gas),
        "gasUsed": "0x0",
        "input": hex_data(message.code if message.is_create else message.data),
    }
    if kind != "STATICCALL":
        node["value"] = hex(message.value)
    return node


def _frame_error_message(frame: Any) -> str:
    """Return geth's error message for a failed frame."""
    if isinstance(frame._error, Revert):
        return "execution reverted"
    if getattr(frame, "latest", None) is not None:
        return faults.frame_error_message(_build_instruction_fault(frame))
    address = frame.msg.code_address
    state = frame.state
    is_precompile = state.precompile_at.get(address, address) in state.precompiles
    if is_precompile and type(frame._error) is VMError:
        return "precompiled failed"
    return geth_error_message(frame._error)


def _describe_refused_call(frame: Any) -> dict[str, Any]:
    """Describe the call or creation that a frame's latest instruction failed to start.
    py-evm creates no frame for it, but geth reports it.
    """
    fault = _build_instruction_fault(frame)
    message = frame.msg
    kind = faults.opcode_name(fault.opcode, fault.fork)
    operands = fault.operands
    offset, size = (
        operands[i] for i in faults.OFFSET_AND_SIZE_OPERANDS_BY_OPCODE[kind][0]
    )
    node = {
        "type": kind,
        "from": hex_data(message.storage_address),
        "gasUsed": "0x0",
        "input": hex_data(bytes(frame._memory._bytes[offset : offset + size])),
        "error": "insufficient balance for transfer",
    }
    if fault.opcode in CREATE_OPCODES:
        node |= _describe_refused_creation(frame, fault)
    else:
        node |= {
            "to": hex_data(_word_to_address(operands[1])),
            "gas": hex(frame.returned_gas),
        }
        if kind != "STATICCALL":
            node["value"] = hex(
                message.value if kind == "DELEGATECALL" else operands[2]
            )
    if message.depth >= STACK_DEPTH_LIMIT:
        node["error"] = "max call depth exceeded"
    return node


def _describe_refused_creation(
    frame: Any, fault: faults.InstructionFault
) -> dict[str, str]:
    gas_left = fault.gas - faults.instruction_gas_and_error(fault)[0]
    value = fault.operands[0]
    fields = {"gas": hex(gas_left - gas_left // 64), "value": hex(value)}
    creator = frame.msg.storage_address
    if frame.state.get_balance(creator) < value:
        return fields
    gas_used = gas_left - frame._gas_meter.gas_remaining
    if not gas_used and frame.state.get_nonce(creator) >= MAX_NONCE:
        return fields | {"error": "nonce uint64 overflow"}
    return fields | {"error": "contract address collision", "gasUsed": hex(gas_used)}


def _remove_logs_from_call_tree(node: dict[str, Any]) -> None:
    """Remove the logs of a failed frame and of all its subcalls."""
    node.pop("logs", None)
    for child in node.get("calls", ()):
        _remove_logs_from_call_tree(child)


def _event_log_to_json(entry: Any, index: int, position: int) -> dict[str, Any]:
    _, address, topics, data = entry
    return {
        "address": hex_data(address),
        "topics": [f"0x{topic:064x}" for topic in topics],
        "data": hex_data(data),
        "index": hex(index),
        "position": hex(position),
    }


SELECTOR_HEX_LENGTH = len("0x12345678")


class FourByteTracer(CallTracer):
    """geth's 4byteTracer, which counts calls by function selector and argument size.

    Source: go-ethereum eth/tracers/native/4byte.go.
    """

    def result(self, outcome: TransactionOutcome) -> dict[str, Any]:
        """Return the counts as {"selector-size": count}, without precompiles."""
        precompiles = set(map(hex_data, outcome.call_frame.state.precompiles))
        counts: Counter[str] = Counter()
        stack = [super().result(outcome)]
        while stack:
            node = stack.pop()
            stack += node.get("calls", ())
            selector = node["input"][:SELECTOR_HEX_LENGTH]
            args_hex = node["input"][SELECTOR_HEX_LENGTH:]
            is_function = (
                node["type"] in faults.CALL_OPCODES and node["to"] not in precompiles
            )
            if is_function and len(selector) == SELECTOR_HEX_LENGTH:
                counts[f"{selector}-{len(args_hex) // 2}"] += 1
        return dict(counts)


class NoopTracer(TracerWithoutPrestate):
    """geth's noopTracer, which records nothing."""

    computation_class = ReferenceComputation

    def result(self, _: TransactionOutcome) -> dict[str, Any]:
        """Return an empty object."""
        return {}


# Minimum number of stack items for a call opcode. With fewer items, the tracer does not
# record the called address.
MIN_CALL_OPERAND_COUNT = 5
CREATE2_OPERAND_COUNT = 4


class TouchedStateTracer:
    """Records the values of all accounts and slots that a transaction accesses, before
    and after it runs.

    Each value is read at its first access and again after the transaction. The tracer
    covers the same accounts and slots as go-ethereum eth/tracers/native/prestate.go.
    Its output format is described in `node/execution/rust/src/trace/touched.rs`.
    """

    def __init__(self, gas_limit: int) -> None:
        self._tx_gas_limit = gas_limit
        self._original_accounts: dict[Address, dict[str, str]] = {}
        self._original_slot_values: dict[Address, dict[int, int]] = {}
        self.computation_class = make_evm_class_with_opcode_hook(self.step)

    def begin(self, state: PyEvmStateAdapter, admitted: ValidatedTransaction) -> None:
        """Record the initial values of the accounts that a transaction always accesses.
        These are the sender, the recipient, the coinbase and the EIP-7702 signers.
        """
        tx = admitted.tx
        sender = admitted.sender
        self.record_account(state, sender)
        self.record_account(state, state.coinbase)
        if tx.to is None:
            new_address = generate_contract_address(sender, state.get_nonce(sender))
            self.record_account(state, Address(new_address))
        else:
            self._record_called_account(state, tx.to)
        for authorization in tx.authorizations:
            with contextlib.suppress(SignatureError):
                self.record_account(state, recover_authority(authorization))

    def record_account(self, state: PyEvmStateAdapter, at: Address) -> None:
        """Record an account's current values, unless they are already recorded."""
        if at not in self._original_accounts:
            self._original_accounts[at] = _account_to_json(state, at)

    def _record_called_account(
        self, state: PyEvmStateAdapter, address: Address
    ) -> None:
        """Record a called account and its delegation target, if any (EIP-7702)."""
        self.record_account(state, address)
        code = state.get_code(address)
        if is_delegation_code(code):
            self.record_account(state, Address(code[len(DELEGATION_PREFIX) :]))

    def step(self, frame: Any, opcode: int, execute: OpcodeHandler) -> None:
        """Record the account or slot that an opcode accesses, and then execute the
        opcode. If the opcode fails, discard that record.
        """
        undo = self._record_state_access(frame, opcode)
        try:
            execute(frame)
        except VMError:
            undo()
            raise

    def _record_state_access(self, frame: Any, opcode: int) -> Callable[[], None]:
        """Record the account or slot that an opcode is about to access. Return a
        function that discards the record.
        """
        values = frame._stack.values
        state = frame.state
        if opcode in (SLOAD, SSTORE) and values:
            address = frame.msg.storage_address
            slot = values[-1]
            slots = self._original_slot_values.setdefault(address, {})
            if slot not in slots:
                slots[slot] = state.get_storage(address, slot)
                return lambda: _remove_dict_keys(slots, [slot])
        count_before = len(self._original_accounts)
        if opcode in ACCOUNT_ACCESS_OPCODES and values:
            self.record_account(state, _word_to_address(values[-1]))
        elif opcode in CALL_OPCODES and len(values) >= MIN_CALL_OPERAND_COUNT:
            self._record_called_account(state, _word_to_address(values[-2]))
        elif opcode in CREATE_OPCODES:
            new_address = _predict_contract_address(frame, CREATE_OPCODES[opcode])
            if new_address is not None:
                self.record_account(state, new_address)
        new_accounts = list(self._original_accounts)[count_before:]
        return lambda: _remove_dict_keys(self._original_accounts, new_accounts)

    def result(self, outcome: TransactionOutcome) -> dict[str, Any]:
        state = outcome.call_frame.state
        gas = self._tx_gas_limit - outcome.call_frame._gas_meter.gas_remaining
        accounts = {
            hex_data(address): {
                "before": before,
                "after": _account_to_json(state, address)
                if state.account_exists(address)
                else None,
                "slots": {
                    hex(slot): [hex(value), hex(state.get_storage(address, slot))]
                    for slot, value in self._original_slot_values.get(
                        address, {}
                    ).items()
                },
            }
            for address, before in self._original_accounts.items()
        }
        return {"gas": hex(gas), "accounts": accounts}


def _remove_dict_keys(table: dict[Any, Any], keys: list[Any]) -> None:
    for key in keys:
        table.pop(key, None)


def _predict_contract_address(frame: Any, kind: str) -> Address | None:
    """Return the address of the contract that a CREATE or CREATE2 opcode is about to
    create, whether or not the creation will succeed. Return None if CREATE2 has too few
    operands or oversized initcode.
    """
    creator = frame.msg.storage_address
    values = frame._stack.values
    if kind == "CREATE":
        nonce = frame.state.get_nonce(creator)
        return Address(generate_contract_address(creator, nonce))
    max_bytes = frame.state.execution_context.rules.max_initcode_bytes
    if len(values) < CREATE2_OPERAND_COUNT or values[-3] > max_bytes:
        return None
    salt, size, offset = values[-CREATE2_OPERAND_COUNT:-1]
    code = bytes(frame._memory._bytes[offset : offset + size]).ljust(size, b"\0")
    return Address(generate_safe_contract_address(creator, salt, code))


def _account_to_json(state: PyEvmStateAdapter, address: Address) -> dict[str, str]:
    return {
        "balance": hex(state.get_balance(address)),
        "nonce": hex(state.get_nonce(address)),
        "code": hex_data(state.get_code(address)),
    }


def _word_to_address(word: int) -> Address:
    return Address((word & ADDRESS_MASK).to_bytes(20, "big"))


class AccessListTracer:
    """Computes the EIP-2930 access list of a transaction.

    The result starts with the transaction's own access list. The tracer adds every
    account and slot that an opcode accesses, even in a failed call. Some addresses,
    such as the sender, are already warm (EIP-2929) when the transaction starts. Those
    addresses are added only if one of their slots is accessed.

    Source: go-ethereum eth/tracers/logger/access_list_tracer.go.
    """

    def __init__(self) -> None:
        self._warm_addresses: set[bytes] = set()
        self._accessed_slots: dict[bytes, set[int]] = {}
        self.computation_class = make_evm_class_with_opcode_hook(self._trace_opcode)

    def begin(self, state: PyEvmStateAdapter, admitted: ValidatedTransaction) -> None:
        """Record the addresses that are already warm: the sender, the recipient, the
        coinbase (EIP-3651), the precompiles and the signers of authorizations.
        """
        tx = admitted.tx
        sender = admitted.sender
        new_address = generate_contract_address(sender, state.get_nonce(sender))
        self._warm_addresses = {
            sender,
            state.coinbase,
            tx.to or new_address,
            *state.precompiles,
        }
        chain_id = state.execution_context.chain_id
        for auth in tx.authorizations:
            if auth.chain_id in (0, chain_id) and auth.nonce < MAX_NONCE:
                with contextlib.suppress(SignatureError):
                    self._warm_addresses.add(recover_authority(auth))
        for address, slots in tx.access_list:
            self._ensure_access_list_entry(address).update(
                int.from_bytes(slot, "big") for slot in slots
            )

    def _ensure_access_list_entry(self, address: bytes) -> set[int]:
        return self._accessed_slots.setdefault(address, set())

    def _trace_opcode(self, frame: Any, opcode: int, execute: OpcodeHandler) -> None:
        values = frame._stack.values
        if opcode in (SLOAD, SSTORE) and values:
            self._ensure_access_list_entry(frame.msg.storage_address).add(values[-1])
        elif opcode in ACCOUNT_ACCESS_OPCODES and values:
            self._ensure_access_list_entry(
                (values[-1] & ADDRESS_MASK).to_bytes(20, "big")
            )
        elif opcode in CALL_OPCODES and len(values) >= MIN_CALL_OPERAND_COUNT:
            self._ensure_access_list_entry(
                (values[-2] & ADDRESS_MASK).to_bytes(20, "big")
            )
        execute(frame)

    def result(self, _: TransactionOutcome) -> dict[str, Any]:
        """Return the access list as {address: [slot]}."""
        return {
            "0x" + address.hex(): list(map(hex, slots))
            for address, slots in self._accessed_slots.items()
            if slots or address not in self._warm_addresses
        }


def create_tracer(
    config: TracerConfig, gas_limit: int, budget: TraceSizeBudget, earlier_logs: int = 0
) -> Tracer:
    """Create a tracer by name. `gas_limit` is the transaction's gas limit. `budget`
    limits the total size of all traces in one response. `earlier_logs` is the number of
    logs that the block's earlier transactions emitted. Raises TraceError.
    """
    if config.name in ("", "structLogger"):
        return StructLogger(config.options, budget)
    if config.name == "callTracer":
        return CallTracer(config.options, gas_limit, budget, earlier_logs)
    if config.name == "4byteTracer":
        return FourByteTracer({}, gas_limit, budget)
    if config.name == "noopTracer":
        return NoopTracer()
    if config.name == TOUCHED_STATE_TRACER:
        return TouchedStateTracer(gas_limit)
    if config.name == ACCESS_LIST_TRACER:
        return AccessListTracer()
    raise TraceError(
        f"tracer {config.name!r} is not known: leave it out for the struct logger, or "
        "name callTracer"
    )
