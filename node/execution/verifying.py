"""Runs two executors side by side, and halts the node on the first difference.

Results and state views come from the first executor. The second re-executes every
block, including those that this node built, and decodes every transaction again.

After a crash, the two executors' stored states may be at different heights. The node
then replays blocks from the lower height, and each block is executed only by an
executor that does not have it yet.
"""

from collections.abc import Callable, Sequence
from dataclasses import fields

from chandlery.common.ethereum.rlp import RlpError
from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.transaction import TxSummary
from chandlery.node.execution.executor import (
    BlockEnv,
    BlockInvalid,
    BuildLimits,
    BuiltBlock,
    CheckedExecutor,
    ExecutionResult,
    Executor,
    ExecutorFailed,
    StateView,
    TxError,
)
from chandlery.node.primitives.types import Hash32

VERIFICATION_TIMEOUT_MULTIPLIER = 2
"""One executor builds a block, and a second executor verifies it. The time limit for
verifying is this multiple of the time limit for building.
"""


class ExecutorsDisagree(ExecutorFailed):
    """The two executors gave different results. The message describes
    the difference.
    """

    exit_code = 3


class VerifyingExecutor:
    """An `Executor` that checks one executor's results against another's."""

    def __init__(self, primary_executor: Executor, second: Executor) -> None:
        self._primary_executor = primary_executor
        self._secondary_executor = second
        self._checked_executors = [
            executor
            for executor in (primary_executor, second)
            if isinstance(executor, CheckedExecutor)
        ]
        self._initial_head_heights = (primary_executor.head[0], second.head[0])
        self.name = f"{primary_executor.name}, verified with {second.name}"

    @property
    def head(self) -> tuple[int, Hash32]:
        """The number and hash of the latest block whose state is on disk. If the two
        executors differ, this is the older of their two blocks.
        """
        return min(self._primary_executor.head, self._secondary_executor.head)

    @property
    def damage(self) -> str:
        """A description of the damage that either executor has found, or ""."""
        return "; ".join(filter(None, (e.damage for e in self._checked_executors)))

    def verify_slice(self, cursor: bytes) -> bytes | None:
        """Check the first executor's state, and then the second's. The first byte of a
        cursor selects the executor.
        """
        index = cursor[0] if cursor else 0
        position = self._checked_executors[index].verify_slice(cursor[1:])
        if position is not None:
            return bytes([index]) + position
        return bytes([index + 1]) if index + 1 < len(self._checked_executors) else None

    def recover_senders(self, raws: Sequence[bytes]) -> list[TxSummary | TxError]:
        """Check transactions with both executors. Raises ExecutorsDisagree."""
        results = self._primary_executor.recover_senders(raws)
        other_results = self._secondary_executor.recover_senders(raws)
        for raw, ours, theirs in zip(raws, results, other_results, strict=True):
            if _tx_result_comparison_key(ours) != _tx_result_comparison_key(theirs):
                self._raise_disagreement(f"the transaction 0x{raw.hex()}", ours, theirs)
        return results

    def build(
        self, parent: Header, env: BlockEnv, raws: Sequence[bytes], limits: BuildLimits
    ) -> BuiltBlock:
        """Build a block with the first executor and verify it with the second.

        Raises ExecutorsDisagree, or ExecutionTimeout if verification is too slow, in
        which case the caller should retry with fewer transactions.
        """
        built = self._primary_executor.build(parent, env, raws, limits)
        timeout_ms = VERIFICATION_TIMEOUT_MULTIPLIER * limits.timeout_ms
        theirs = _catch_invalid_block_error(
            lambda: self._secondary_executor.execute(built.block, timeout_ms)
        )
        self._compare_results(
            f"the block built at {env.number}", built.execution_result, theirs
        )
        return built

    def execute(self, block: bytes, time_ms: int | None = None) -> ExecutionResult:
        """Execute a block with both executors, allowing each `time_ms`. Raises
        ExecutorsDisagree if their results differ.
        """
        number = _decode_block_number(block)
        if number <= self._initial_head_heights[0]:
            return self._secondary_executor.execute(block, time_ms)
        ours = _catch_invalid_block_error(
            lambda: self._primary_executor.execute(block, time_ms)
        )
        if number > self._initial_head_heights[1]:
            theirs = _catch_invalid_block_error(
                lambda: self._secondary_executor.execute(block, time_ms)
            )
            self._compare_results(f"block {number}", ours, theirs)
        if isinstance(ours, BlockInvalid):
            raise ours
        return ours

    def commit(self, digest: Hash32) -> None:
        self._primary_executor.commit(digest)
        self._secondary_executor.commit(digest)

    def discard(self, digest: Hash32) -> None:
        self._primary_executor.discard(digest)
        self._secondary_executor.discard(digest)

    def view(self, digest: Hash32) -> StateView:
        """Return the state after a block, as the first of the two executors
        stores it.
        """
        return self._primary_executor.view(digest)

    def close(self) -> None:
        """Close both executors."""
        try:
            self._primary_executor.close()
        finally:
            self._secondary_executor.close()

    def _compare_results(
        self,
        label: str,
        ours: ExecutionResult | BlockInvalid,
        theirs: ExecutionResult | BlockInvalid,
    ) -> None:
        if isinstance(ours, ExecutionResult) and isinstance(theirs, ExecutionResult):
            if ours != theirs:
                self._raise_disagreement(label, *_first_difference(ours, theirs))
        elif isinstance(ours, ExecutionResult) or isinstance(theirs, ExecutionResult):
            self._raise_disagreement(
                label, _describe_result(ours), _describe_result(theirs)
            )

    def _raise_disagreement(self, label: str, ours: object, theirs: object) -> None:
        raise ExecutorsDisagree(
            f"the executors disagree on {label}: "
            f"{self._primary_executor.name} says {ours}; "
            f"{self._secondary_executor.name} says {theirs}; "
            "the node has halted and kept its data: report this with the block"
        )


def _catch_invalid_block_error[ResultT](
    run: Callable[[], ResultT],
) -> ResultT | BlockInvalid:
    try:
        return run()
    except BlockInvalid as error:
        return error


def _describe_result(result: ExecutionResult | BlockInvalid) -> str:
    if isinstance(result, ExecutionResult):
        return f"valid, state root 0x{result.state_root.hex()}"
    return f"invalid: {result}"


def _tx_result_comparison_key(result: TxSummary | TxError) -> object:
    return (result.hash, result.kind) if isinstance(result, TxError) else result


def _first_difference(
    ours: ExecutionResult, theirs: ExecutionResult
) -> tuple[str, str]:
    """Find the first field in which two execution results differ. Return a description
    of its value in each result.
    """
    for item in fields(ExecutionResult):
        a, b = getattr(ours, item.name), getattr(theirs, item.name)
        if a == b:
            continue
        if isinstance(a, tuple) and isinstance(b, tuple) and len(a) == len(b):
            index = next(
                i for i, pair in enumerate(zip(a, b, strict=True)) if pair[0] != pair[1]
            )
            return (
                f"{item.name}[{index}] {_format_result_field(a[index])}",
                f"{item.name}[{index}] {_format_result_field(b[index])}",
            )
        return (
            f"{item.name} {_format_result_field(a)}",
            f"{item.name} {_format_result_field(b)}",
        )
    return "", ""


def _format_result_field(value: object) -> str:
    return "0x" + value.hex() if isinstance(value, bytes) else str(value)


def _decode_block_number(block: bytes) -> int:
    try:
        return Block.decode(block).header.number
    except (RlpError, ValueError) as error:
        raise BlockInvalid(f"the block is not decodable: {error}") from error
