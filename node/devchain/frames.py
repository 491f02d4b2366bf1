"""Finds the code and the source line of each frame in a callTracer result."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

from chandlery.node.devchain.sources.interfaces import parse_address
from chandlery.node.devchain.sources.registry import MAX_STEPS_TO_SEARCH_FOR_FAILURE
from chandlery.node.devchain.sources.source_map import SourceMap
from chandlery.node.primitives.types import Address

CallFrame: TypeAlias = Mapping[str, Any]
"""One call in the result of geth's callTracer."""
OpcodeSteps: TypeAlias = Sequence[Mapping[str, Any]]
"""The `structLogs` of an opcode-level trace."""

CALL_OPCODES = frozenset(
    {"CALL", "CALLCODE", "DELEGATECALL", "STATICCALL", "CREATE", "CREATE2"}
)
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
    ) -> "FailedCall":
        """Read the code of the called contracts with `code_of`."""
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
    """The program counters of one frame."""

    def __init__(self, frame: CallFrame) -> None:
        self.frame = frame
        self.program_counters: list[int] = []
        self.subcalls = iter(frame.get("calls") or ())
        self.start_step_by_subcall_id: dict[int, int] = {}
        """Maps the `id` of each subcall to the length of `program_counters` when it
        began.
        """

    def source_line(self, source_map: SourceMap) -> str | None:
        cause = reverting_subcall(self.frame) if self.frame.get("error") else None
        end = self.start_step_by_subcall_id.get(id(cause), len(self.program_counters))
        recent_pcs = self.program_counters[
            max(0, end - MAX_STEPS_TO_SEARCH_FOR_FAILURE) : end
        ][::-1]
        if self.frame.get("error") and cause is None:
            return source_map.describe_failure(recent_pcs, frame_output(self.frame))
        return source_map.describe_last_statement(recent_pcs)


def source_lines_by_frame_id(
    failed_call: FailedCall, map_of: Callable[[CallFrame], SourceMap | None]
) -> dict[int, str]:
    """Return the source line of each frame that has one, by the frame's `id`.

    It is the line that failed or made the failing call, or else the last one that ran.
    """
    runs = [_CallFrameTrace(failed_call.call_tree)]
    stack = runs[:]
    subcall: CallFrame | None = None
    for step in failed_call.opcode_steps:
        if step["depth"] > len(stack):
            if subcall is None:  # The two traces disagree, so any line could be wrong.
                return {}
            runs.append(_CallFrameTrace(subcall))
            stack.append(runs[-1])
        del stack[step["depth"] :]
        run = stack[-1]
        run.program_counters.append(step["pc"])
        subcall = next(run.subcalls, None) if step["op"] in CALL_OPCODES else None
        if subcall is not None:
            run.start_step_by_subcall_id[id(subcall)] = len(run.program_counters)
    maps = ((run, map_of(run.frame)) for run in runs if run.program_counters)
    lines = (
        (run, run.source_line(source_map)) for run, source_map in maps if source_map
    )
    return {id(run.frame): line for run, line in lines if line}
