"""The dev chain's log: transactions, contracts' console output and failure reasons."""

import asyncio
import contextlib
import logging
from collections.abc import (
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from dataclasses import replace
from functools import partial, wraps
from typing import Any, NamedTuple

from chandlery.common.ethereum.reverts import (
    ERROR_STRING_SELECTOR,
    PANIC_SELECTOR,
    revert_reason,
)
from chandlery.contract_testing.devchain.chain import MiningChain
from chandlery.contract_testing.devchain.cheats import CheatMethods
from chandlery.contract_testing.devchain.fees import (
    EthCallHandlersWithFees,
    FailedExecution,
)
from chandlery.contract_testing.devchain.frames import (
    FailedCall,
    OpcodeSteps,
    called_address,
    frame_that_caused_revert,
    is_creation,
    mark_own_failures,
    reverting_subcall,
    source_lines_by_frame_id,
)
from chandlery.contract_testing.devchain.later_forks import (
    INVALID_OPCODE_MESSAGE,
    hardfork_upgrade_hints,
    has_invalid_opcode,
)
from chandlery.contract_testing.devchain.traces import (
    ContractsInTrace,
    call_tree_lines,
    extract_console_log_lines,
)
from chandlery.contract_testing.devchain.transact import TRANSACT_METHOD
from chandlery.contract_testing.sources.interfaces import AbiDecoder, parse_address
from chandlery.contract_testing.sources.registry import ContractRegistry
from chandlery.node.chain.block import Block, decode_receipt, gas_used_per_transaction
from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.chain.transaction import decode_transaction
from chandlery.node.driver.heads import BlockAndReceipts, PubSubTopic
from chandlery.node.execution.executor import (
    Observed,
    StateView,
    TracerConfig,
    UnknownState,
)
from chandlery.node.primitives.types import Address, Hash32, hex_data
from chandlery.node.rpc.call_arguments import PreparedCall
from chandlery.node.rpc.dispatch import HandlersByMethod, RpcMethodHandler
from chandlery.node.rpc.errors import EXECUTION_REVERTED, RpcError, server_error
from chandlery.node.rpc.formats import created_contract_address
from chandlery.node.rpc.params import Params

CALL_TRACER = TracerConfig("callTracer", {"onlyTopCall": False})
OPCODE_TRACER = TracerConfig(
    "", {"disableStack": True, "disableStorage": True, "disableMemory": True}
)


TRACED_LAST_STEPS = 100_000
"""Number of steps that are kept of a failure whose whole trace is too long."""
SKIP_ALL_STEPS = 2**53 - 1
TRACING_SLOWDOWN = 10
"""The factor by which a call's time limit grows when the call is traced."""

TracedCallRunner = Callable[[TracerConfig], Any]
"""A function that runs a call with the given tracer and returns the trace."""


class ExecutionExplanation(NamedTuple):
    """A transaction's console output, and its failure reason ("" if it succeeded)."""

    console_output: list[str]
    failure_reason: str = ""
    failing_source_line: str | None = None
    """The source line at which the failure began, if the source is known."""
    hardfork_hints: tuple[str, ...] = ()
    """A hint for each opcode or precompile that failed because it needs a later hard
    fork.
    """
    failed_call: FailedCall | None = None
    """The trace of the failure, from which the call tree is formatted."""


class CapturedTrace(NamedTuple):
    """The trace of a mined transaction or of a call."""

    block_hash: Hash32
    """The hash of the block from whose state the contracts' code is read."""
    call_trace: Mapping[str, Any]
    """The result of callTracer."""
    opcode_steps: Sequence[Mapping[str, Any]] | None
    """The opcode-level trace; None if it was not needed or was too long."""
    is_transaction: bool


class ExecutionExplainer:
    """Traces transactions and calls to explain their output and failures."""

    def __init__(self, chain: MiningChain, sources: ContractRegistry) -> None:
        self._chain = chain
        self._contract_registry = sources
        self._trace_subscriber: Callable[[CapturedTrace], None] | None = None
        self._subscriber_needs_opcode_trace = False

    def subscribe_to_traces(
        self, call: Callable[[CapturedTrace], None], with_steps: bool
    ) -> None:
        """Trace every transaction and call from now on, and pass each trace to the
        callback `call`.
        """
        self._trace_subscriber = call
        self._subscriber_needs_opcode_trace = with_steps

    def must_trace(self, observed: int) -> bool:
        """Return whether an execution with these `Observed` bits must be traced at
        once: for a subscriber, for console output, or for hints about the hard fork.
        """
        return bool(
            self._trace_subscriber is not None
            or observed & Observed.CONSOLE
            or (
                observed & (Observed.ABSENT_PRECOMPILE | Observed.HALT)
                and self._is_behind_latest_hardfork
            )
        )

    @property
    def _hardfork(self) -> Hardfork:
        return self._chain.genesis.consensus.initial_evm_rules.fork

    @property
    def _is_behind_latest_hardfork(self) -> bool:
        """Whether the chain runs an older hard fork than the latest supported one."""
        return self._hardfork < max(Hardfork)

    def _needs_opcode_trace(self, trace: Mapping[str, Any]) -> bool:
        if self._subscriber_needs_opcode_trace or (
            self._contract_registry and trace.get("error")
        ):
            return True
        return self._is_behind_latest_hardfork and has_invalid_opcode(trace)

    @property
    def explains_failures(self) -> bool:
        """Whether a failed call's trace may show a source line or a hint."""
        return bool(self._contract_registry) or self._is_behind_latest_hardfork

    async def explain_block(self, block: Block) -> list[ExecutionExplanation]:
        """Return the console output and failure reason of each transaction in a block.

        The list is empty if the block no longer exists or takes too long to trace.
        """
        chain = self._chain
        encoded = block.encode()
        try:
            view = chain.view(block.header.parent_hash)
            traces = await chain.run_blocking(
                lambda: view.trace_block(encoded, CALL_TRACER)
            )
            steps: list[Any] = [None] * len(traces)
            if any(map(self._needs_opcode_trace, traces)):
                steps = await chain.run_blocking(
                    lambda: self._trace_block_steps(view, encoded, traces)
                )
        except UnknownState, ValueError:
            return []
        return [
            self._build_explanation(block.digest, trace, tx_steps, is_transaction=True)
            for trace, tx_steps in zip(traces, steps, strict=True)
        ]

    def _trace_block_steps(
        self, view: StateView, block: bytes, trees: Sequence[Mapping[str, Any]]
    ) -> list[Any]:
        if self._subscriber_needs_opcode_trace and len(trees) > 1:
            with contextlib.suppress(ValueError):  # One trace may be too long.
                return view.trace_block(block, OPCODE_TRACER)

        def trace(index: int, tracer: TracerConfig) -> Any:
            return view.trace_block(block, tracer, index)[0]

        return [
            self._trace_steps(tree, partial(trace, index))
            for index, tree in enumerate(trees)
        ]

    def _trace_steps(self, tree: Mapping[str, Any], trace: TracedCallRunner) -> Any:
        """Return the opcode trace, or None if it is not needed or takes too long."""
        if not self._needs_opcode_trace(tree):
            return None
        with contextlib.suppress(ValueError):
            return (
                trace_last_steps(trace, ValueError)
                if tree.get("error")
                else trace(OPCODE_TRACER)
            )
        return None

    def _trace_call(self, prepared: PreparedCall) -> tuple[Any, Any]:
        view, call, env, overrides = prepared
        call = replace(call, timeout_ms=call.timeout_ms * TRACING_SLOWDOWN)
        trace = partial(view.trace_call, call, env, overrides)
        tree = trace(CALL_TRACER)
        return tree, self._trace_steps(tree, trace)

    async def explain_call(self, prepared: PreparedCall) -> ExecutionExplanation:
        """Return a call's console output and failure reason. Raises TraceError."""
        tree, steps = await self._chain.run_blocking(
            partial(self._trace_call, prepared)
        )
        return self._build_explanation(self._chain.head.digest, tree, steps)

    def explain_earlier_call(
        self, prepared: PreparedCall, view: StateView
    ) -> ExecutionExplanation:
        """Explain a call on the state `view`. Blocks, and raises TraceError."""
        tree, steps = self._trace_call(prepared)
        struct_logs = steps["structLogs"] if steps else ()
        return explain_trace(
            self._contract_registry, self._hardfork, tree, struct_logs, view.code
        )

    def _build_explanation(
        self,
        digest: Hash32,
        trace: Mapping[str, Any],
        steps: Any,
        is_transaction: bool = False,
    ) -> ExecutionExplanation:
        """Extract the console output and failure reason from a trace.

        Contract code is read from the state of the block with hash `digest`.
        """
        struct_logs = steps["structLogs"] if steps else None
        if self._trace_subscriber is not None:
            all_steps = None if steps and "stepCount" in steps else struct_logs
            self._trace_subscriber(
                CapturedTrace(digest, trace, all_steps, is_transaction)
            )

        def code_of(address: Address) -> bytes:
            try:
                return self._chain.view(digest).code(address)
            except UnknownState:
                return b""

        return explain_trace(
            self._contract_registry, self._hardfork, trace, struct_logs or (), code_of
        )


def trace_last_steps(trace: TracedCallRunner, refusal: type[Exception]) -> Any:
    """Return a call's opcode trace, or only its end if it is too long.

    `trace` raises `refusal` for such a trace.
    """
    with contextlib.suppress(refusal):
        return trace(OPCODE_TRACER)

    def trace_after(steps: int) -> Any:
        return trace(TracerConfig("", {**OPCODE_TRACER.options, "skipSteps": steps}))

    step_count = trace_after(SKIP_ALL_STEPS).get("stepCount", 0)
    return trace_after(max(0, step_count - TRACED_LAST_STEPS))


def explain_trace(
    sources: ContractRegistry,
    fork: Hardfork,
    trace: Mapping[str, Any],
    steps: OpcodeSteps,
    code_of: Callable[[Address], bytes],
) -> ExecutionExplanation:
    """Extract the console output and the failure from a callTracer result.

    `steps` is the opcode trace, which may be empty.
    """
    lines = list(extract_console_log_lines(trace))
    fork_hints = (
        hardfork_upgrade_hints(fork, trace, steps) if fork < max(Hardfork) else ()
    )
    if not trace.get("error"):
        return ExecutionExplanation(lines, hardfork_hints=fork_hints)
    output = bytes.fromhex(str(trace.get("output", "0x"))[2:])
    failed_call = FailedCall.from_trace(trace, steps, code_of)
    line = describe_failing_source_line(
        sources, trace, steps, lambda to: failed_call.code_by_address.get(to, b"")
    )
    source_map = sources.source_map_for_code(
        failed_call.code_by_address.get(
            called_address(frame_that_caused_revert(trace)), b""
        )
    )
    decoder = AbiDecoder(
        source_map.abi
        if source_map and output[:4] not in (ERROR_STRING_SELECTOR, PANIC_SELECTOR)
        else ()
    )
    decoder = (
        decoder
        if decoder.find_error_definition(output)
        else sources.error_decoder_for(output)
    )
    return ExecutionExplanation(
        lines, describe_failure(trace, decoder), line, fork_hints, failed_call
    )


def failing_frame_and_depth(trace: Mapping[str, Any]) -> tuple[Mapping[str, Any], int]:
    """Return the call in which a failure began, and its depth below the top call."""
    frame = trace
    depth = 0
    while (cause := reverting_subcall(frame)) is not None:
        frame = cause
        depth += 1
    return frame, depth


def describe_failing_source_line(
    sources: ContractRegistry,
    trace: Mapping[str, Any],
    steps: Sequence[Mapping[str, Any]],
    code_of: Callable[[Address], bytes],
) -> str | None:
    """Return the source line at which a traced call began to fail, if known."""
    mark_own_failures(trace, steps)
    cause = frame_that_caused_revert(trace)
    if is_creation(cause):
        source_map = sources.creation_source_map(bytes.fromhex(cause["input"][2:]))
    else:
        source_map = sources.source_map_for_code(code_of(called_address(cause)))
    lines = source_lines_by_frame_id(
        FailedCall(trace, steps, {}),
        lambda frame: source_map if frame is cause else None,
    )
    return lines.get(id(cause))


def describe_failure(trace: Mapping[str, Any], errors: AbiDecoder | None = None) -> str:
    """Return a failed call's decoded reason and the contract in which it arose."""
    frame, _ = failing_frame_and_depth(trace)
    output = bytes.fromhex(str(trace.get("output", "0x"))[2:])
    decoded_error = errors.error(output) if errors else None
    reason = revert_reason(output) or decoded_error or _format_unknown_error(output)
    text = f"{trace['error']}: {reason}" if reason else str(trace["error"])
    return f"{text} (in {frame.get('to', 'a creation')})"


def _format_unknown_error(output: bytes) -> str:
    """Format an unknown custom error as its selector and raw arguments."""
    return f"custom error 0x{output[:4].hex()} {output[4:].hex()}" if output else ""


log = logging.getLogger("chandlery.dev")


def print_traces(
    chain: MiningChain, explainer: ExecutionExplainer, sources: ContractRegistry
) -> None:
    """Log every transaction's call tree from now on, as `chandlery trace` shows it."""

    def log_call_tree(trace: CapturedTrace) -> None:
        if not trace.is_transaction:
            return
        try:
            view = chain.view(trace.block_hash)
        except UnknownState:
            return
        codes = {
            address: view.code(address)
            for address in set(_called_addresses(trace.call_trace))
        }
        contracts = ContractsInTrace(sources, codes, {})
        lines = call_tree_lines(trace.call_trace, contracts, lambda _, text: text)
        log.info("%s", "\n".join(f"  {line}" for line in lines))

    explainer.subscribe_to_traces(log_call_tree, with_steps=False)


def _called_addresses(call: Mapping[str, Any]) -> Iterator[Address]:
    if call.get("to"):
        yield parse_address(call["to"])
    for subcall in call.get("calls", ()):
        yield from _called_addresses(subcall)


LOG_FLUSH_INTERVAL_S = 0.02
"""Seconds between writes of the buffered log lines. Logging each transaction separately
would add about a sixth to its CPU time.
"""


class ChainActivityLogger:
    """Logs the chain's blocks, transactions and console output.

    Subscribers of `explanation_topic` receive the output even while logging is
    disabled.
    """

    def __init__(
        self, chain: MiningChain, cheats: CheatMethods, sources: ContractRegistry
    ) -> None:
        self._chain = chain
        self._cheat_methods = cheats
        self.explainer = ExecutionExplainer(chain, sources)
        self.explanation_topic = PubSubTopic[tuple[str, ExecutionExplanation]]()
        self._tasks: set[asyncio.Task[None]] = set()
        self._buffered_lines: list[str] = []
        self.should_log_hints = True
        """Whether to log hints that a contract needs a later hard fork. A subscriber
        that shows the hints itself sets this to False.
        """
        self.on_untraced_revert: Callable[[str, PreparedCall], None] | None = None
        """If set, it gets the method and the call of a revert on the latest state,
        which is then traced only if the log or a subscriber needs that.
        """
        self._logged_hints: set[str] = set()
        self._unsubscribe = chain.new_heads_topic.subscribe(self._on_new_block)

    def stop(self) -> None:
        """Write buffered lines and stop."""
        self._unsubscribe()
        self._flush_buffered_lines()
        for task in self._tasks:
            task.cancel()

    async def wait_until_idle(self) -> None:
        """Wait until the traces of all mined transactions have been processed."""
        while self._tasks:
            await asyncio.wait(self._tasks)

    def log_explanation(self, source: str, explained: ExecutionExplanation) -> None:
        """Log the console output and failure reason of a transaction or call.

        `source` is the transaction's hash or the JSON-RPC method's name.
        """
        self.explanation_topic.publish((source, explained))
        for hint in explained.hardfork_hints:
            if self.should_log_hints and hint not in self._logged_hints:
                self._logged_hints.add(hint)
                log.warning("warning: %s", hint)
        if not self._is_logging_enabled:
            return
        self._buffer_lines(*(f"    {text}" for text in explained.console_output))
        if explained.failure_reason:
            self._buffer_lines(f"  {source}: {explained.failure_reason}")
        if explained.failing_source_line:
            self._buffer_lines(f"    {explained.failing_source_line}")

    async def explain_and_log_call(
        self, method: str, prepared: PreparedCall, can_wait: bool
    ) -> tuple[str, ...]:
        """Trace and log a call, and return its hard fork hints. Raises TraceError.

        `can_wait` marks a revert on the latest state that need not be traced at once.
        """
        if (
            can_wait
            and self.on_untraced_revert is not None
            and not self._is_logging_enabled
            and self._chain.forked_block_header is None
            and not len(self._chain.pool)
        ):
            self.on_untraced_revert(method, prepared)
            return ()
        explanation = await self.explainer.explain_call(prepared)
        self.log_explanation(method, explanation)
        return explanation.hardfork_hints

    @property
    def _is_logging_enabled(self) -> bool:
        return self._cheat_methods.is_logging_enabled and log.isEnabledFor(logging.INFO)

    def _on_new_block(self, head: BlockAndReceipts) -> None:
        sealed = self._chain.mined_blocks[-1]
        must_trace = self.explainer.must_trace(sealed.observed)
        if not self._is_logging_enabled:
            if must_trace and (hashes := sealed.transaction_hashes):
                self._spawn_task(self._log_block_explanations(head, hashes))
            return
        block = head.block
        header = head.block.header
        receipts = [decode_receipt(raw) for raw in head.receipts]
        lines = [
            f"block {header.number}: {len(receipts)} transactions, {header.gas_used} "
            f"gas, base fee {header.base_fee_per_gas} wei"
        ]
        for index, gas in enumerate(gas_used_per_transaction(receipts)):
            tx = decode_transaction(block.transactions[index])
            sender = sealed.senders[index]
            target = tx.to or created_contract_address(sender, tx.nonce)
            lines.append(
                f"  0x{sealed.transaction_hashes[index].hex()} "
                f"{'ok' if receipts[index].succeeded else 'FAILED'}: 0x{sender.hex()} "
                f"{'->' if tx.to else 'creates'} 0x{target.hex()}, {gas} gas"
            )
        self._buffer_lines(*lines)
        has_failed = any(not receipt.succeeded for receipt in receipts)
        if receipts and (has_failed or must_trace):
            self._spawn_task(
                self._log_block_explanations(head, sealed.transaction_hashes)
            )

    def _spawn_task(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _log_block_explanations(
        self, head: BlockAndReceipts, hashes: Sequence[Hash32]
    ) -> None:
        explanations: Iterable[
            ExecutionExplanation
        ] = await self.explainer.explain_block(head.block)
        for tx_hash, explanation in zip(hashes, explanations, strict=False):
            self.log_explanation(f"0x{tx_hash.hex()}", explanation)

    def _buffer_lines(self, *lines: str) -> None:
        if lines and not self._buffered_lines:
            asyncio.get_running_loop().call_later(
                LOG_FLUSH_INTERVAL_S, self._flush_buffered_lines
            )
        self._buffered_lines += lines

    def _flush_buffered_lines(self) -> None:
        if self._buffered_lines:
            log.info("%s", "\n".join(self._buffered_lines))
            self._buffered_lines.clear()


EVM_HALT_ERROR_PREFIXES = (
    "out of gas",
    "invalid opcode",
    "invalid jump destination",
    "stack underflow",
    "stack limit reached",
    "write protection",
    "return data out of bounds",
    "max code size exceeded",
    "invalid code",
    "contract address collision",
    "max call depth exceeded",
    "execution failed",
)
"""The prefixes of the error messages for EVM failures other than REVERT."""
ESTIMATE_FAILED_MESSAGE = "gas required exceeds allowance"
ETH_CALL_METHOD = "eth_call"
ETH_SEND_TRANSACTION_METHOD = "eth_sendTransaction"
RPC_METHODS_TRACED_ON_FAILURE = (
    ETH_CALL_METHOD,
    "eth_estimateGas",
    ETH_SEND_TRANSACTION_METHOD,
    TRANSACT_METHOD,
)


class EthCallLogger:
    """Wraps `eth_call` and similar methods to log console output and failures."""

    def __init__(
        self,
        activity_logger: ChainActivityLogger,
        methods: Mapping[str, RpcMethodHandler],
        calls: EthCallHandlersWithFees,
    ) -> None:
        """Wrap the JSON-RPC handlers that are listed in RPC_METHODS_TRACED_ON_FAILURE.

        `methods` must contain those handlers, apart from eth_call. `calls` runs the
        calls.
        """
        self._activity_logger = activity_logger
        self._wrapped_handlers = {**methods, ETH_CALL_METHOD: self._call}
        self._eth_call_methods = calls

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return {
            name: self._wrap_handler(name) for name in RPC_METHODS_TRACED_ON_FAILURE
        }

    async def _call(self, raw: Any) -> str:
        """Execute a call without a transaction, and return its output."""
        calls = self._eth_call_methods
        explainer = self._activity_logger.explainer
        if not explainer.must_trace(0) and (output := calls.try_short_call(raw)):
            return output
        prepared, result = await calls.successful_call(raw)
        if explainer.must_trace(result.observed):
            await self._trace_and_log_call(ETH_CALL_METHOD, prepared, can_wait=False)
        return hex_data(result.output)

    def _wrap_handler(self, name: str) -> RpcMethodHandler:
        handler = self._wrapped_handlers[name]
        explainer = self._activity_logger.explainer

        @wraps(handler)
        async def run(raw: Any) -> Any:
            try:
                return await handler(raw)
            except FailedExecution as error:
                is_halt = error.message.startswith(
                    (*EVM_HALT_ERROR_PREFIXES, ESTIMATE_FAILED_MESSAGE)
                )
                must_trace = explainer.must_trace(error.observed)
                has_run = is_halt or error.code == EXECUTION_REVERTED
                if not (has_run and (must_trace or explainer.explains_failures)):
                    raise
                is_on_head = Params(raw, 4).raw_value(1) in (None, "latest")
                can_wait = is_on_head and not (is_halt or must_trace)
                hints = await self._trace_and_log_call(name, error.prepared, can_wait)
                # Add the hint only to "invalid opcode" errors. Revert messages must
                # stay unchanged, because clients parse them.
                if hints and error.message.startswith(INVALID_OPCODE_MESSAGE):
                    raise server_error(f"{error.message}: {hints[0]}") from None
                raise

        return run

    async def _trace_and_log_call(
        self, name: str, prepared: PreparedCall, can_wait: bool
    ) -> tuple[str, ...]:
        """Trace and log a call. Return a hint for each opcode or precompile in the call
        that needs a later hard fork.
        """
        with contextlib.suppress(RpcError, ValueError):  # Tracing may time out.
            logger = self._activity_logger
            return await logger.explain_and_log_call(name, prepared, can_wait)
        return ()
