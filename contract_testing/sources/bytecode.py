"""Disassembles EVM bytecode, and finds the code that several statements share.

Some source positions in Solidity bytecode are misleading. The optimizer merges
identical basic blocks and keeps the position of only one. The last instructions of a
`require` may therefore map to a line of another function. Compiler-generated helper
functions also contain constants that map to the line of one of their callers.

A basic block is treated as shared between statements in three cases:
- The block always fails, and several places jump to it.
- Several function calls return to the block.
- Only shared blocks lead to the block.

Jumps that the source map marks as function calls are not counted. Source: libevmasm,
BlockDeduplicator.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass, field
from typing import NamedTuple

JUMP = 0x56
JUMPI = 0x57
JUMPDEST = 0x5B
FAILING_OPCODES = frozenset({0xFD, 0xFE})
"""The opcodes REVERT and INVALID, with which a contract fails deliberately."""
TERMINATING_OPCODES = frozenset({0x00, JUMP, 0xF3, 0xFF, *FAILING_OPCODES})
"""The opcodes that never fall through to the next instruction."""
PUSH0 = 0x5F
PUSH1 = 0x60
PUSH20 = 0x73
PUSH32 = 0x7F
JUMP_INTO_FUNCTION, JUMP_OUT_OF_FUNCTION = "i", "o"
"""The source map's marks for a jump into a function and for a return from one."""


class Instruction(NamedTuple):
    """An EVM instruction, with the size and value of its operand if it is a PUSH."""

    program_counter: int
    opcode: int
    operand_size: int
    operand_value: int


@dataclass(slots=True)
class _BasicBlock:
    """A basic block, with the edges that lead to it."""

    program_counters: list[int] = field(default_factory=list)
    last_opcode: int = 0
    successor_pc: int | None = None
    """The start of the block's only successor, if that is statically known."""
    predecessor_pcs: list[int] = field(default_factory=list)
    """The program counters of the instructions that jump or fall through to this block.
    """
    pcs_of_calls_returning_here: list[int] = field(default_factory=list)
    """The program counters of the calls that return to this block."""


def disassemble(code: bytes) -> Iterator[Instruction]:
    """Disassemble `code`. Data after the real code is decoded as instructions too."""
    pc = 0
    while pc < len(code):
        opcode = code[pc]
        size = opcode - PUSH1 + 1 if PUSH1 <= opcode <= PUSH32 else 0
        operand = int.from_bytes(code[pc + 1 : pc + 1 + size], "big")
        yield Instruction(pc, opcode, size, operand)
        pc += 1 + size


def pcs_with_unreliable_source_range(
    instructions: Sequence[Instruction], jumps: Sequence[str], helpers: Set[int]
) -> frozenset[int]:
    """Return the program counters whose source positions are unreliable.

    A position is unreliable inside a compiler-generated helper function, and inside a
    basic block that several statements share.

    `jumps` holds each instruction's jump type from the source map. `helpers` holds the
    program counters of generated code, which the source map attributes to a whole
    contract.
    """
    blocks, entries = _basic_blocks(instructions, jumps)
    unreliable = set()
    is_helper = False
    for pc, *_ in instructions:
        is_helper = pc in helpers if pc in entries else is_helper
        if is_helper:
            unreliable.add(pc)
    for block in blocks.values():
        if (
            block.last_opcode in FAILING_OPCODES
            and block.program_counters[-1] in helpers
        ):
            unreliable.update(block.program_counters)
    shared = {
        start
        for start, block in blocks.items()
        if len(block.pcs_of_calls_returning_here) > 1
        or (
            len(block.predecessor_pcs + block.pcs_of_calls_returning_here) > 1
            and _basic_block_always_reverts(start, blocks)
        )
    }
    while shared:
        unreliable.update(
            block_pc for start in shared for block_pc in blocks[start].program_counters
        )
        shared = {
            start
            for start, block in blocks.items()
            if (block.predecessor_pcs or block.pcs_of_calls_returning_here)
            and start not in unreliable
            and unreliable.issuperset(
                (*block.predecessor_pcs, *block.pcs_of_calls_returning_here)
            )
        }
    return frozenset(unreliable)


def _basic_block_always_reverts(
    start: int | None, blocks: dict[int, _BasicBlock]
) -> bool:
    """Return whether the block at `start` leads unconditionally to a failure."""
    seen = set()
    while start in blocks and start not in seen:
        seen.add(start)
        if blocks[start].last_opcode in FAILING_OPCODES:
            return True
        start = blocks[start].successor_pc
    return False


def _basic_blocks(
    instructions: Sequence[Instruction], jumps: Sequence[str]
) -> tuple[dict[int, _BasicBlock], set[int]]:
    """Return the basic blocks by start offset, and the functions' entry points."""
    starts = {op.program_counter for op in instructions if op.opcode == JUMPDEST}
    blocks: dict[int, _BasicBlock] = defaultdict(_BasicBlock)
    entries = set()
    start = 0
    for index, (pc, opcode, _, _) in enumerate(instructions):
        previous = instructions[index - 1] if index else None
        if previous and (
            opcode == JUMPDEST or previous.opcode in {JUMPI, *TERMINATING_OPCODES}
        ):
            if previous.opcode not in TERMINATING_OPCODES:
                blocks[pc].predecessor_pcs.append(previous.program_counter)
                blocks[start].successor_pc = None if previous.opcode == JUMPI else pc
            start = pc
        blocks[start].program_counters.append(pc)
        blocks[start].last_opcode = opcode
        if (
            previous is None
            or not previous.operand_size
            or previous.operand_value not in starts
        ):
            continue
        if opcode not in (JUMP, JUMPI):
            blocks[previous.operand_value].pcs_of_calls_returning_here.append(
                previous.program_counter
            )
        elif index < len(jumps) and jumps[index] == JUMP_INTO_FUNCTION:
            entries.add(previous.operand_value)
        else:
            blocks[previous.operand_value].predecessor_pcs.append(
                previous.program_counter
            )
            blocks[start].successor_pc = (
                previous.operand_value if opcode == JUMP else None
            )
    return blocks, entries
