"""Derives geth's error message and gas cost for an instruction that failed.

py-evm, revm and geth check an instruction in different orders. They agree on whether it
fails, but not on the reason or on the gas that was charged by then. Each executor
therefore records the machine state before the instruction as an `InstructionFault`, and
this module repeats geth's checks on that record.

Sources: go-ethereum core/vm/{interpreter,gas_table,operations_acl,evm,errors}.go.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from chandlery.node.chain.hardforks import Hardfork


class InstructionFault(NamedTuple):
    """The facts that decide whether and how an instruction fails."""

    opcode: int
    gas: int
    stack_size: int
    operands: tuple[int, ...]
    """Up to MAX_OPERANDS words from the stack, topmost first."""
    memory_bytes: int
    is_static: bool
    is_cold: bool
    """Whether the account or slot that the instruction accesses is cold (EIP-2929)."""
    original: int
    """For SSTORE, the slot's value before the transaction."""
    current: int
    """For SSTORE, the slot's value before the instruction."""
    returns_ef: bool
    """For RETURN, whether the output begins with the byte 0xEF (EIP-3541)."""
    fork: Hardfork
    max_code_bytes: int
    max_initcode_bytes: int

    @classmethod
    def from_json(cls, record: Mapping[str, Any]) -> InstructionFault:
        """Parse the record of the native executor, in which words are hex strings."""
        parsed = {
            "operands": tuple(int(word, 16) for word in record["operands"]),
            "original": int(record["original"], 16),
            "current": int(record["current"], 16),
            "fork": Hardfork(record["fork"]),
        }
        return cls(**{**record, **parsed})


class Instruction(NamedTuple):
    """An opcode's name, constant gas cost and effect on the stack."""

    name: str
    constant_gas: int
    pop_count: int
    push_count: int
    introduced_in_fork: Hardfork = Hardfork.LONDON


_OPCODE_TABLE = (
    # Each row has the first opcode, the names, the constant gas, the pops and pushes.
    (0x00, "STOP", 0, 0, 0),
    (0x01, "ADD", 3, 2, 1),
    (0x02, "MUL", 5, 2, 1),
    (0x03, "SUB", 3, 2, 1),
    (0x04, "DIV SDIV MOD SMOD", 5, 2, 1),
    (0x08, "ADDMOD MULMOD", 8, 3, 1),
    (0x0A, "EXP", 0, 2, 1),
    (0x0B, "SIGNEXTEND", 5, 2, 1),
    (0x10, "LT GT SLT SGT EQ", 3, 2, 1),
    (0x15, "ISZERO", 3, 1, 1),
    (0x16, "AND OR XOR", 3, 2, 1),
    (0x19, "NOT", 3, 1, 1),
    (0x1A, "BYTE SHL SHR SAR", 3, 2, 1),
    (0x1E, "CLZ", 5, 1, 1),
    (0x20, "KECCAK256", 30, 2, 1),
    (0x30, "ADDRESS", 2, 0, 1),
    (0x31, "BALANCE", 100, 1, 1),
    (0x32, "ORIGIN CALLER CALLVALUE", 2, 0, 1),
    (0x35, "CALLDATALOAD", 3, 1, 1),
    (0x36, "CALLDATASIZE", 2, 0, 1),
    (0x37, "CALLDATACOPY", 3, 3, 0),
    (0x38, "CODESIZE", 2, 0, 1),
    (0x39, "CODECOPY", 3, 3, 0),
    (0x3A, "GASPRICE", 2, 0, 1),
    (0x3B, "EXTCODESIZE", 100, 1, 1),
    (0x3C, "EXTCODECOPY", 100, 4, 0),
    (0x3D, "RETURNDATASIZE", 2, 0, 1),
    (0x3E, "RETURNDATACOPY", 3, 3, 0),
    (0x3F, "EXTCODEHASH", 100, 1, 1),
    (0x40, "BLOCKHASH", 20, 1, 1),
    (0x41, "COINBASE TIMESTAMP NUMBER DIFFICULTY GASLIMIT CHAINID", 2, 0, 1),
    (0x47, "SELFBALANCE", 5, 0, 1),
    (0x48, "BASEFEE", 2, 0, 1),
    (0x49, "BLOBHASH", 3, 1, 1),
    (0x4A, "BLOBBASEFEE", 2, 0, 1),
    (0x50, "POP", 2, 1, 0),
    (0x51, "MLOAD", 3, 1, 1),
    (0x52, "MSTORE MSTORE8", 3, 2, 0),
    (0x54, "SLOAD", 0, 1, 1),
    (0x55, "SSTORE", 0, 2, 0),
    (0x56, "JUMP", 8, 1, 0),
    (0x57, "JUMPI", 10, 2, 0),
    (0x58, "PC MSIZE GAS", 2, 0, 1),
    (0x5B, "JUMPDEST", 1, 0, 0),
    (0x5C, "TLOAD", 100, 1, 1),
    (0x5D, "TSTORE", 100, 2, 0),
    (0x5E, "MCOPY", 3, 3, 0),
    (0x5F, "PUSH0", 2, 0, 1),
    *((0x5F + n, f"PUSH{n}", 3, 0, 1) for n in range(1, 33)),
    *((0x7F + n, f"DUP{n}", 3, n, n + 1) for n in range(1, 17)),
    *((0x8F + n, f"SWAP{n}", 3, n + 1, n + 1) for n in range(1, 17)),
    *((0xA0 + n, f"LOG{n}", 0, n + 2, 0) for n in range(5)),
    (0xF0, "CREATE", 32_000, 3, 1),
    (0xF1, "CALL CALLCODE", 100, 7, 1),
    (0xF3, "RETURN", 0, 2, 0),
    (0xF4, "DELEGATECALL", 100, 6, 1),
    (0xF5, "CREATE2", 32_000, 4, 1),
    (0xFA, "STATICCALL", 100, 6, 1),
    (0xFD, "REVERT", 0, 2, 0),
    (0xFF, "SELFDESTRUCT", 5_000, 1, 0),
)
_FIRST_FORK_BY_OPCODE_NAME = {
    "PUSH0": Hardfork.SHANGHAI,
    **dict.fromkeys(
        ("BLOBHASH", "BLOBBASEFEE", "TLOAD", "TSTORE", "MCOPY"), Hardfork.CANCUN
    ),
    "CLZ": Hardfork.OSAKA,
}
INSTRUCTIONS = {
    opcode: Instruction(
        name, gas, pops, pushes, _FIRST_FORK_BY_OPCODE_NAME.get(name, Hardfork.LONDON)
    )
    for first, names, gas, pops, pushes in _OPCODE_TABLE
    for opcode, name in enumerate(names.split(), first)
}
INVALID_OPCODE = 0xFE
MAX_OPERANDS = 7
STACK_LIMIT = 1_024

OFFSET_AND_SIZE_OPERANDS_BY_OPCODE = {
    **dict.fromkeys(("KECCAK256", "RETURN", "REVERT"), ((0, 1),)),
    **{f"LOG{n}": ((0, 1),) for n in range(5)},
    **dict.fromkeys(("CALLDATACOPY", "CODECOPY", "RETURNDATACOPY"), ((0, 2),)),
    "MCOPY": ((0, 2), (1, 2)),
    "EXTCODECOPY": ((1, 3),),
    **dict.fromkeys(("CREATE", "CREATE2"), ((1, 2),)),
    **dict.fromkeys(("CALL", "CALLCODE"), ((3, 4), (5, 6))),
    **dict.fromkeys(("DELEGATECALL", "STATICCALL"), ((2, 3), (4, 5))),
}
"""The positions on the stack of the offset and the size of each memory range that an
instruction accesses.
"""
MEMORY_BYTES_ACCESSED_BY_OPCODE = {"MLOAD": 32, "MSTORE": 32, "MSTORE8": 1}
MAX_ADDRESSABLE_BYTES = 2**64 - 32
MAX_MEMORY_BYTES_BEFORE_GAS_OVERFLOW = 0x1FFFFFFFE0
"""The largest memory size whose gas cost geth can compute in 64 bits."""

CALL_OPCODES = ("CALL", "CALLCODE", "DELEGATECALL", "STATICCALL")
CREATE_OPCODES = ("CREATE", "CREATE2")
GAS_WARM_ACCESS = 100
GAS_COLD_SLOT = 2_100
GAS_COLD_ACCOUNT = 2_600
GAS_NEW_ACCOUNT = 25_000
GAS_SSTORE_SENTRY = 2_300
GAS_SET_SLOT = 20_000
GAS_RESET_SLOT = 2_900
REFUND_CLEAR_SLOT = 4_800
GAS_COPY_WORD = 3
GAS_KECCAK256_WORD = 6
GAS_INITCODE_WORD = 2
GAS_CODE_DEPOSIT_PER_BYTE = 200
GAS_LOG = 375
GAS_LOG_BYTE = 8
GAS_EXP = 10
GAS_EXP_BYTE = 50

OUT_OF_GAS_ERROR = "out of gas"
GAS_OVERFLOW_ERROR = "gas uint64 overflow"
WRITE_PROTECTION_ERROR = "write protection"


def opcode_name(opcode: int, fork: Hardfork) -> str:
    """Return an opcode's name in traces. Prague's opcodes are named on every fork."""
    instruction = INSTRUCTIONS.get(opcode)
    if instruction is not None and instruction.introduced_in_fork <= max(
        fork, Hardfork.PRAGUE
    ):
        return instruction.name
    return "INVALID" if opcode == INVALID_OPCODE else f"opcode {opcode:#x} not defined"


def trace_fields_for_failed_step(
    fault: InstructionFault, refund: int
) -> dict[str, Any]:
    """Return `gasCost`, `error` and any `refund` of a failed step in the struct logger.
    `refund` is the refund counter before the step.

    geth logs a step once it has charged the gas, so it omits the error of a step that
    fails later, such as an invalid jump. Here every failed step has its error.
    """
    cost, error = instruction_gas_and_error(fault)
    if error == OUT_OF_GAS_ERROR and INSTRUCTIONS[fault.opcode].name == "SSTORE":
        refund += _sstore_refund(fault)
    fields = {"gasCost": cost, "error": frame_error_message(fault)}
    return fields | {"refund": refund} if refund else fields


def frame_error_message(fault: InstructionFault) -> str:
    """Return the error of a call frame that failed at or after this instruction."""
    instruction = _look_up_instruction(fault)
    if instruction is None:
        return f"invalid opcode: {opcode_name(fault.opcode, fault.fork)}"
    cost, error = instruction_gas_and_error(fault)
    if error:
        return error
    if instruction.name == "RETURN":
        return _code_deposit_error(fault, fault.gas - cost)
    if instruction.name in ("JUMP", "JUMPI"):
        return "invalid jump destination"
    if instruction.name == "RETURNDATACOPY":
        return "return data out of bounds"
    return WRITE_PROTECTION_ERROR if fault.is_static else "execution failed"


def _code_deposit_error(fault: InstructionFault, gas: int) -> str:
    """Return the reason why the code that a constructor returned was not stored."""
    size = fault.operands[1]
    limit = fault.max_code_bytes
    if fault.returns_ef:
        return "invalid code: must not begin with 0xef"
    if size * GAS_CODE_DEPOSIT_PER_BYTE > gas:
        return "contract creation code storage out of gas"
    return f"max code size exceeded: code size {size} limit {limit}"


def _look_up_instruction(fault: InstructionFault) -> Instruction | None:
    instruction = INSTRUCTIONS.get(fault.opcode)
    return (
        instruction
        if instruction is not None and instruction.introduced_in_fork <= fault.fork
        else None
    )


def instruction_gas_and_error(fault: InstructionFault) -> tuple[int, str]:
    """Return an instruction's gas cost, and the error that keeps it from starting or
    "". Calls and SELFDESTRUCT must be known to have failed, because their full cost
    depends on accounts that an `InstructionFault` does not describe.
    """
    instruction = _look_up_instruction(fault)
    if instruction is None:
        return 0, ""
    name, cost, pops, pushes, _ = instruction
    size = fault.stack_size
    limit = STACK_LIMIT + pops - pushes
    if size < pops:
        return cost, f"stack underflow ({size} <=> {pops})"
    if size > limit:
        return cost, f"stack limit reached {size} ({limit})"
    if cost > fault.gas:
        return cost, OUT_OF_GAS_ERROR
    memory_bytes = max(_end_offsets_of_memory_accesses(name, fault.operands), default=0)
    if memory_bytes > MAX_ADDRESSABLE_BYTES:
        return cost, GAS_OVERFLOW_ERROR
    if reason := _dynamic_gas_error(name, fault, fault.gas - cost, memory_bytes):
        return cost, f"{OUT_OF_GAS_ERROR}: {reason}"
    if memory_bytes > fault.memory_bytes:
        cost += _memory_gas(memory_bytes) - _memory_gas(fault.memory_bytes)
    cost += _operand_dependent_gas(name, fault) + _state_dependent_gas(name, fault)
    return cost, OUT_OF_GAS_ERROR if cost > fault.gas else ""


def _end_offsets_of_memory_accesses(
    name: str, operands: tuple[int, ...]
) -> Iterator[int]:
    if name in MEMORY_BYTES_ACCESSED_BY_OPCODE:
        yield operands[0] + MEMORY_BYTES_ACCESSED_BY_OPCODE[name]
    for offset_index, size_index in OFFSET_AND_SIZE_OPERANDS_BY_OPCODE.get(name, ()):
        if operands[size_index]:
            yield operands[offset_index] + operands[size_index]


def _dynamic_gas_error(
    name: str, fault: InstructionFault, gas: int, memory_bytes: int
) -> str:
    """Return the error that geth meets while it computes an instruction's dynamic gas
    cost, or "". `gas` is what remains after the constant cost.
    """
    sends_value = name == "CALL" and fault.operands[2] > 0
    if fault.is_static and (
        sends_value or name in ("SSTORE", "SELFDESTRUCT", *CREATE_OPCODES)
    ):
        return WRITE_PROTECTION_ERROR
    if name == "SSTORE" and gas <= GAS_SSTORE_SENTRY:
        return "not enough gas for reentrancy sentry"
    if name == "SELFDESTRUCT" and fault.is_cold and gas < GAS_COLD_ACCOUNT:
        return OUT_OF_GAS_ERROR
    if (
        name in CALL_OPCODES
        and fault.is_cold
        and gas < GAS_COLD_ACCOUNT - GAS_WARM_ACCESS
    ):
        return OUT_OF_GAS_ERROR
    if memory_bytes > MAX_MEMORY_BYTES_BEFORE_GAS_OVERFLOW:
        return GAS_OVERFLOW_ERROR
    if name in CREATE_OPCODES and fault.fork >= Hardfork.SHANGHAI:
        size = fault.operands[2]
        limit = fault.max_initcode_bytes
        if size > limit:
            return f"max initcode size exceeded: code size {size} limit {limit}"
    return OUT_OF_GAS_ERROR if name in CALL_OPCODES else ""


def _size_in_words(size: int) -> int:
    return (size + 31) // 32


def _memory_gas(size: int) -> int:
    return 3 * _size_in_words(size) + _size_in_words(size) ** 2 // 512


def _operand_dependent_gas(name: str, fault: InstructionFault) -> int:
    """Return the part of the gas cost that depends only on the operands."""
    operands = fault.operands
    if name == "EXP":
        return GAS_EXP + GAS_EXP_BYTE * ((operands[1].bit_length() + 7) // 8)
    if name == "KECCAK256":
        return GAS_KECCAK256_WORD * _size_in_words(operands[1])
    if name.endswith("COPY"):
        return GAS_COPY_WORD * _size_in_words(
            operands[OFFSET_AND_SIZE_OPERANDS_BY_OPCODE[name][0][1]]
        )
    if name.startswith("LOG"):
        return GAS_LOG * (1 + int(name[-1])) + GAS_LOG_BYTE * operands[1]
    if name in CREATE_OPCODES:
        per_word = GAS_KECCAK256_WORD if name == "CREATE2" else 0
        per_word += GAS_INITCODE_WORD if fault.fork >= Hardfork.SHANGHAI else 0
        return per_word * _size_in_words(operands[2])
    return 0


def _state_dependent_gas(name: str, fault: InstructionFault) -> int:
    """Return the part of the gas cost that depends on the state."""
    if name == "SLOAD":
        return GAS_COLD_SLOT if fault.is_cold else GAS_WARM_ACCESS
    if name == "SSTORE":
        is_first_change = fault.original == fault.current != fault.operands[1]
        write_gas = GAS_RESET_SLOT if fault.original else GAS_SET_SLOT
        cold_gas = GAS_COLD_SLOT if fault.is_cold else 0
        return cold_gas + (write_gas if is_first_change else GAS_WARM_ACCESS)
    if name == "SELFDESTRUCT":
        # The instruction could pay for everything else, so the beneficiary is new.
        return GAS_NEW_ACCOUNT + (GAS_COLD_ACCOUNT if fault.is_cold else 0)
    return GAS_COLD_ACCOUNT - GAS_WARM_ACCESS if fault.is_cold else 0


def _sstore_refund(fault: InstructionFault) -> int:
    """Return the refund of an SSTORE that passed the reentrancy sentry and then ran out
    of gas. Only a slot's first change costs that much.
    """
    return REFUND_CLEAR_SLOT if fault.original and not fault.operands[1] else 0
