"""Finds the code and the source line of each frame in a callTracer result."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias, cast

from chandlery.contract_testing.sources.interfaces import parse_address
from chandlery.contract_testing.sources.registry import MAX_STEPS_TO_SEARCH_FOR_FAILURE
from chandlery.contract_testing.sources.source_map import SourceMap
from chandlery.node.execution.faults import INSTRUCTIONS
from chandlery.node.primitives.types import Address

CallFrame: TypeAlias = Mapping[str, Any]
"""One call in the result of geth's callTracer."""
OpcodeSteps: TypeAlias = Sequence[Mapping[str, Any]]
"""The `structLogs` of an opcode-level trace, or the last part of them."""

CALL_OPCODES = frozenset(
    {"CALL", "CALLCODE", "DELEGATECALL", "STATICCALL", "CREATE", "CREATE2"}
)
INSTRUCTIONS_BY_NAME = {entry.name: entry for entry in INSTRUCTIONS.values()}
CALL_SETUP_BYTES = 64
"""Bytes of code before a call's return point that are searched for the call's line."""
OWN_FAILURE_KEY = "isOwnFailure"
"""The key with which `mark_own_failures` marks a frame."""
DELEGATION_PREFIX = bytes.fromhex("ef0100")
"""The prefix of the code of an account that delegates to a contract (EIP-7702)."""


class FailedCall(NamedTuple):
    """The trace of a failure, which stays readable after the chain is reverted."""

    call_tree: CallFrame
    opcode_steps: OpcodeSteps
    """The opcode-level trace; empty if it is unavailable."""
    code_by_address: Mapping[Address, bytes]
    """The code that ran for each called address."""

    @classmethod
    def from_trace(
        cls,
        call_tree: CallFrame,
        steps: OpcodeSteps,
        code_of: Callable[[Address], bytes],
    ) -> FailedCall:
        """Read the code of the called contracts with `code_of`."""
        mark_own_failures(call_tree, steps)
        codes: dict[Address, bytes] = {}
        for frame in walk_frames(call_tree):
            if not frame.get("to") or (address := called_address(frame)) in codes:
                continue
            if not is_creation(frame):
                codes[address] = resolve_delegated_code(address, code_of)
            elif not frame.get("error"):
                # The failure has removed this contract from the state.
                codes[address] = frame_output(frame)
        return cls(call_tree, steps, codes)


def resolve_delegated_code(
    address: Address, code_of: Callable[[Address], bytes]
) -> bytes:
    """Return the code that a call to `address` runs, following EIP-7702 delegation."""
    code = code_of(address)
    return code_of(Address(code[3:])) if code.startswith(DELEGATION_PREFIX) else code


def walk_frames(call: CallFrame) -> Iterator[CallFrame]:
    """Yield a call and all its subcalls in the order in which they began."""
    stack = [call]
    while stack:
        yield (frame := stack.pop())
        stack += reversed(frame.get("calls") or ())


def called_address(frame: CallFrame) -> Address:
    """Return the address whose code a frame ran; empty for a failed creation."""
    return parse_address(frame.get("to") or "")


def is_creation(frame: CallFrame) -> bool:
    """Return whether a frame ran creation code."""
    return str(frame["type"]).startswith("CREATE")


def frame_output(frame: CallFrame) -> bytes:
    """Return a frame's return data or revert data."""
    return bytes.fromhex(str(frame.get("output") or "0x")[2:])


def reverting_subcall(frame: CallFrame) -> CallFrame | None:
    """Return the subcall whose revert data a failed frame has passed on, if any."""
    if frame.get(OWN_FAILURE_KEY):
        return None
    calls = frame.get("calls") or ()
    # Empty revert data identifies no subcall, so only the last one can be the cause.
    for call in reversed(calls if frame_output(frame) else calls[-1:]):
        if call.get("error") and frame_output(call) == frame_output(frame):
            return call  # type: ignore[no-any-return]
    return None


def frame_that_caused_revert(frame: CallFrame) -> CallFrame:
    """Return the frame that produced a failed frame's revert data."""
    while (cause := reverting_subcall(frame)) is not None:
        frame = cause
    return frame


class _CallFrameTrace:
    """The instructions of one frame, newest first."""

    def __init__(self, frame: CallFrame) -> None:
        self.frame = frame
        self.program_counters: list[int] = []
        self.opcodes: list[str] = []
        self._unmatched_subcalls: list[CallFrame] = [
            call for call in frame.get("calls") or () if call["type"] in CALL_OPCODES
        ]
        self._step_by_subcall_id: dict[int, int] = {}

    def match_previous_subcall(self) -> CallFrame | None:
        """Return the subcall of the instruction that will be added next."""
        if not self._unmatched_subcalls:
            return None
        subcall = self._unmatched_subcalls.pop()
        self._step_by_subcall_id[id(subcall)] = len(self.program_counters)
        return subcall

    def source_line(self, source_map: SourceMap) -> str | None:
        pcs = self.program_counters
        cause = reverting_subcall(self.frame) if self.frame.get("error") else None
        start = self._step_by_subcall_id.get(id(cause), 0)
        recent_pcs = pcs[start : start + MAX_STEPS_TO_SEARCH_FOR_FAILURE]
        if not recent_pcs:  # The trace begins within the subcall.
            recent_pcs = [pcs[-1] - offset for offset in range(1, CALL_SETUP_BYTES)]
        if self.frame.get("error") and cause is None:
            return source_map.describe_failure(recent_pcs)
        return source_map.describe_last_statement(recent_pcs)


def _split_steps_by_frame(
    call_tree: CallFrame, steps: OpcodeSteps
) -> list[_CallFrameTrace]:
    """Match the steps to their frames, backwards, as the first steps may be missing."""
    runs = [_CallFrameTrace(call_tree)]
    stack = runs[:]
    for step in reversed(steps):
        while step["depth"] > len(stack):
            subcall = stack[-1].match_previous_subcall()
            if subcall is None:  # The two traces disagree, so any line could be wrong.
                return []
            runs.append(_CallFrameTrace(subcall))
            stack.append(runs[-1])
        has_run_code = step["depth"] < len(stack)
        del stack[step["depth"] :]
        run = stack[-1]
        # A call instruction on which its own frame ended has started no subcall.
        if step["op"] in CALL_OPCODES and not has_run_code and run.opcodes:
            run.match_previous_subcall()
        run.program_counters.append(step["pc"])
        run.opcodes.append(step["op"])
    return [run for run in runs if run.opcodes]


def mark_own_failures(call_tree: CallFrame, steps: OpcodeSteps) -> None:
    """Mark each frame that caught a subcall's failure, and then failed by itself.

    The call tree alone cannot show this if both have the same revert data. A frame that
    passes data on reads its size from the return data or from memory, whereas the size
    of a frame's own error is a constant or is computed.
    """
    if reverting_subcall(call_tree) is None:
        return
    for run in _split_steps_by_frame(call_tree, steps):
        error = run.frame.get("error")
        if not error or (subcall := reverting_subcall(run.frame)) is None:
            continue
        if run.opcodes[0] == "REVERT":
            origin = _origin_of_revert_size(run.opcodes)
            is_own = origin not in ("RETURNDATASIZE", "MLOAD")
        else:  # A subcall that halts leaves its caller almost no gas.
            is_own = not error.startswith("out of gas") or "revert" in subcall["error"]
        cast("dict[str, Any]", run.frame).setdefault(OWN_FAILURE_KEY, is_own)


def _origin_of_revert_size(opcodes: Sequence[str]) -> str | None:
    """Return the opcode that produced a REVERT's size; `opcodes` are newest first."""
    position = 1  # The size is the second word on the stack.
    for name in opcodes[1:]:
        # Some clients name an opcode differently, such as SHA3.
        if (instruction := INSTRUCTIONS_BY_NAME.get(name)) is None:
            return None
        deepest = instruction.pop_count - 1
        if name.startswith("DUP"):
            position = position - 1 if position else deepest
        elif name.startswith("SWAP"):
            position = {0: deepest, deepest: 0}.get(position, position)
        elif position < instruction.push_count:
            return name
        else:
            position += instruction.pop_count - instruction.push_count
    return None


def source_lines_by_frame_id(
    failed_call: FailedCall, map_of: Callable[[CallFrame], SourceMap | None]
) -> dict[int, str]:
    """Return the source line of each frame that has one, by the frame's `id`.

    It is the line that failed or made the failing call, or else the last one that ran.
    """
    runs = _split_steps_by_frame(failed_call.call_tree, failed_call.opcode_steps)
    maps = ((run, map_of(run.frame)) for run in runs)
    lines = (
        (run, run.source_line(source_map)) for run, source_map in maps if source_map
    )
    return {id(run.frame): line for run, line in lines if line}
