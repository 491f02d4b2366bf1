"""Methods for traces of transactions, blocks and calls: debug_trace* and trace_*.

A transaction is traced by re-executing its block up to that transaction. This needs the
state after the parent block, which only `[storage] archive = true` keeps for old
blocks. The executor limits the duration and the size of a trace.

The output of geth's prestateTracer is computed from the executor's record of the
accounts that a transaction accessed (`TOUCHED_STATE_TRACER`). The trace_* methods use
Parity's flat format, which the Ape framework and block explorers read. That format has
one entry ("row") per call, with its position in the call tree, and omits calls to
precompiles.

Traces have the same format and content as geth's with both executors, except that
`limit` counts steps, every failed step has its `error`, and a failing precompile
reports only `precompiled failed`.

Sources: go-ethereum eth/tracers/native/{prestate,call_flat}.go; OpenEthereum's trace
module, whose `trace_replay*` responses Blockscout reads.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

from chandlery.node.chain.block import Block
from chandlery.node.chain.hardforks import Hardfork, hardfork_at_height
from chandlery.node.chain.transaction import decode_transaction
from chandlery.node.execution.calls import trace_call
from chandlery.node.execution.executor import (
    CALL_TIME_LIMIT_MS,
    TOUCHED_STATE_TRACER,
    BlockInvalid,
    TracerConfig,
    UnknownState,
)
from chandlery.node.execution.replay import state_before_transaction
from chandlery.node.execution.validation import intrinsic_gas
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import ZERO_HASH, Hash32, hex_data
from chandlery.node.rpc.call_arguments import (
    P256VERIFY_ADDRESS,
    PRAGUE_PRECOMPILE_ADDRESSES,
    CallLimits,
    PreparedCall,
    prepare_call,
)
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.dispatch import HandlersByMethod
from chandlery.node.rpc.errors import (
    LIMIT_EXCEEDED,
    RpcError,
    invalid_params,
    server_error,
)
from chandlery.node.rpc.methods.ranges import heights_to_search
from chandlery.node.rpc.params import (
    BlockId,
    Params,
    parse_address,
    parse_block_id,
    parse_quantity,
)

TouchedAccounts = Mapping[str, Any]
"""The output of `TouchedStateTracer`, in the form {"accounts": {address: {"before",
"after", "slots"}}}. It holds the old and new state of each account that a transaction
accessed.
"""

PRESTATE_OPTIONS = ("diffMode", "disableCode", "disableStorage", "includeEmpty")


def prestate_trace(
    touched: TouchedAccounts, options: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the output of geth's prestateTracer. `touched` holds the old and new state
    of each account that the transaction accessed.
    """
    accounts = {
        address: touched["accounts"][address] for address in sorted(touched["accounts"])
    }
    if options.get("diffMode"):
        return _prestate_diff(accounts, options)
    return {
        address: _account_prestate(entry, options)
        for address, entry in accounts.items()
        if options.get("includeEmpty") or not is_empty_account(entry["before"])
    }


def _prestate_diff(
    accounts: TouchedAccounts, options: Mapping[str, Any]
) -> dict[str, Any]:
    pre = {}
    post = {}
    for address, entry in accounts.items():
        is_deleted = entry["after"] is None
        if not is_deleted:
            after = _changed_account_fields(entry, options)
            if after is None:
                continue
            post[address] = after
        if not is_empty_account(entry["before"]):
            changed_slots = {
                slot: (old, new)
                for slot, (old, new) in entry["slots"].items()
                if is_deleted or (old != new and int(old, 16))
            }
            pre[address] = _account_prestate({**entry, "slots": changed_slots}, options)
    return {"pre": pre, "post": post}


def _account_prestate(
    entry: TouchedAccounts, options: Mapping[str, Any]
) -> dict[str, Any]:
    before = entry["before"]
    fields: dict[str, Any] = {"balance": before["balance"]}
    if int(before["nonce"], 16):
        fields["nonce"] = int(before["nonce"], 16)
    if before["code"] != "0x" and not options.get("disableCode"):
        fields["code"] = before["code"]
    if before["code"] != "0x":
        fields["codeHash"] = _code_hash(before)
    if entry["slots"] and not options.get("disableStorage"):
        fields["storage"] = _accessed_storage_slots(entry, 0)
    return fields


def _changed_account_fields(
    entry: TouchedAccounts, options: Mapping[str, Any]
) -> dict[str, Any] | None:
    """Return the new values of the account fields that a transaction changed, or None
    if it changed none. Storage slots that were set to zero are omitted.
    """
    before = entry["before"]
    after = entry["after"]
    fields: dict[str, Any] = {}
    if after["balance"] != before["balance"]:
        fields["balance"] = after["balance"]
    if after["nonce"] != before["nonce"]:
        fields["nonce"] = int(after["nonce"], 16)
    if after["code"] != before["code"]:
        fields["codeHash"] = _code_hash(after)
        if not options.get("disableCode"):
            fields["code"] = after["code"]
    slots = {} if options.get("disableStorage") else entry["slots"]
    changed = {slot: pair for slot, pair in slots.items() if pair[0] != pair[1]}
    storage_after = _accessed_storage_slots({"slots": changed}, 1)
    if storage_after:
        fields["storage"] = storage_after
    return fields if fields or changed else None


def _code_hash(account: Mapping[str, str]) -> str:
    return "0x" + keccak256(bytes.fromhex(account["code"][2:])).hex()


def _accessed_storage_slots(entry: TouchedAccounts, side: int) -> dict[str, str]:
    """Return an account's accessed storage slots and their values, sorted by slot.

    With `side=0`, the values are those before the transaction. With `side=1`, they are
    those after it, and zero values are omitted.
    """
    slot_values = {
        f"0x{int(slot, 16):064x}": int(pair[side], 16)
        for slot, pair in entry["slots"].items()
    }
    return {
        slot: f"0x{slot_values[slot]:064x}"
        for slot in sorted(slot_values)
        if side == 0 or slot_values[slot]
    }


def is_empty_account(account: Mapping[str, str]) -> bool:
    """Return whether an account is empty as defined by EIP-161."""
    is_unused = not int(account["balance"], 16) and not int(account["nonce"], 16)
    return is_unused and account["code"] == "0x"


REVERTED_MESSAGE = "execution reverted"
PARITY_ERROR_MESSAGES = {
    REVERTED_MESSAGE: "Reverted",
    "out of gas: write protection": "Mutable Call In Static Context",
    "out of gas": "Out of gas",
    "gas uint64 overflow": "Out of gas",
    "contract creation code storage out of gas": "Out of gas",
    "max code size exceeded": "max code size exceeded",
    "invalid opcode": "Bad instruction",
    "invalid jump destination": "Bad jump destination",
    "stack underflow": "Stack underflow",
    "stack limit reached": "Out of stack",
    "write protection": "Mutable Call In Static Context",
}
"""Maps the start of a geth error message to Parity's message for the same error. Errors
that are not listed keep geth's message.
"""
REPLAY_TRACE_TYPES = ("trace", "stateDiff")
"""The trace types that `trace_replay*` supports."""
UNCHANGED_DIFF_MARKER = "="
PRE_OSAKA_PRECOMPILE_ADDRESSES = frozenset(
    hex_data(address) for address in PRAGUE_PRECOMPILE_ADDRESSES
)
OSAKA_PRECOMPILE_ADDRESSES = PRE_OSAKA_PRECOMPILE_ADDRESSES | {
    hex_data(P256VERIFY_ADDRESS)
}


def flatten_call_tree(
    root: Mapping[str, Any], parity_words: bool, fork: Hardfork = Hardfork.PRAGUE
) -> list[dict[str, Any]]:
    """Flatten a tree of calls into Parity's trace format: a list with one entry per
    call, in which each caller precedes its callees.
    """
    precompiles = (
        OSAKA_PRECOMPILE_ADDRESSES
        if fork >= Hardfork.OSAKA
        else PRE_OSAKA_PRECOMPILE_ADDRESSES
    )
    rows = list(_flatten_calls(root, [], precompiles))
    if parity_words:
        for row in rows:
            if "error" in row:
                row["error"] = _parity_error_message(row["error"])
    return rows


def add_tx_position_to_traces(
    rows: list[dict[str, Any]], block: Block, position: int
) -> list[dict[str, Any]]:
    """Add the block hash, block number, transaction hash and transaction index to each
    entry of a Parity-format trace. The numbers are JSON numbers, not hex strings.
    """
    position_fields = {
        "blockHash": hex_data(block.digest),
        "blockNumber": block.header.number,
        "transactionHash": hex_data(block.transaction_hashes()[position]),
        "transactionPosition": position,
    }
    return [{**row, **position_fields} for row in rows]


def replay_result(
    rows: list[dict[str, Any]], touched: Mapping[str, Any], kinds: Collection[str]
) -> dict[str, Any]:
    """Return the `trace_replay*` result for one transaction. Trace types that were not
    requested are empty.
    """
    result = rows[0].get("result") or {}
    return {
        "output": result.get("output") or result.get("code") or "0x",
        "stateDiff": state_diff(touched["accounts"]) if "stateDiff" in kinds else None,
        "trace": rows if "trace" in kinds else [],
        "vmTrace": None,
    }


def state_diff(accounts: Mapping[str, Any]) -> dict[str, Any]:
    """Return Parity's stateDiff, which marks each field of a changed account as
    unchanged (=), added (+), removed (-) or changed (*).
    """
    diffs = {address: _account_diff(accounts[address]) for address in sorted(accounts)}
    return {
        address: diff for address, diff in diffs.items() if _has_account_changed(diff)
    }


def _account_diff(entry: Mapping[str, Any]) -> dict[str, Any]:
    before = entry["before"]
    after = entry["after"]
    fields = ("balance", "code", "nonce")
    is_created = is_empty_account(before)
    slots = {
        f"0x{int(slot, 16):064x}": tuple(f"0x{int(word, 16):064x}" for word in words)
        for slot, words in entry["slots"].items()
        if after is None or int(words[0], 16) != int(words[1], 16)
    }
    if after is None:
        diff = {name: {"-": before[name]} for name in fields}
        storage = {slot: {"-": old} for slot, (old, _) in slots.items()}
    elif is_created and not is_empty_account(after):
        diff = {name: {"+": after[name]} for name in fields}
        storage = {slot: {"+": new} for slot, (_, new) in slots.items()}
    else:
        diff = {name: _field_diff(before[name], after[name]) for name in fields}
        storage = {slot: _field_diff(old, new) for slot, (old, new) in slots.items()}
    return {**diff, "storage": dict(sorted(storage.items()))}


def _field_diff(old: str, new: str) -> Any:
    return UNCHANGED_DIFF_MARKER if old == new else {"*": {"from": old, "to": new}}


def _has_account_changed(diff: Mapping[str, Any]) -> bool:
    return any(value not in (UNCHANGED_DIFF_MARKER, {}) for value in diff.values())


def _flatten_calls(
    node: Mapping[str, Any], trace_address: list[int], precompiles: Collection[str]
) -> Iterator[dict[str, Any]]:
    calls = [
        call
        for call in node.get("calls", ())
        if not _is_precompile_call(precompiles, call)
    ]
    row = {
        **_parity_action(node),
        "subtraces": len(calls),
        "traceAddress": trace_address,
    }
    error = node.get("error")
    if error:
        row["error"] = error
        if error != REVERTED_MESSAGE:
            row.pop("result", None)
    yield row
    for index, call in enumerate(calls):
        yield from _flatten_calls(call, [*trace_address, index], precompiles)


def _is_precompile_call(precompiles: Collection[str], call: Mapping[str, Any]) -> bool:
    return call["type"] in ("CALL", "STATICCALL") and call.get("to") in precompiles


def _parity_action(node: Mapping[str, Any]) -> dict[str, Any]:
    kind = node["type"].lower()
    value = node.get("value") or "0x0"
    if kind == "selfdestruct":
        action = {
            "address": node["from"],
            "balance": value,
            "refundAddress": node["to"],
        }
        return {"type": "suicide", "action": action, "result": None}
    action = {"from": node["from"], "gas": node["gas"], "value": value}
    result = {"gasUsed": node["gasUsed"]}
    output = node.get("output") or "0x"
    if kind.startswith("create"):
        action |= {"creationMethod": kind, "init": node["input"]}
        result |= {"address": node.get("to"), "code": output}
        return {"type": "create", "action": action, "result": result}
    action |= {"callType": kind, "to": node["to"], "input": node["input"]}
    return {"type": "call", "action": action, "result": {**result, "output": output}}


def _parity_error_message(error: str) -> str:
    parity_messages = (
        message
        for prefix, message in PARITY_ERROR_MESSAGES.items()
        if error.startswith(prefix)
    )
    return next(parity_messages, error)


COMMON_TRACE_CONFIG_KEYS = (
    "tracer",
    "tracerConfig",
    "timeout",
    "reexec",
    "stateOverrides",
    "blockOverrides",
    "txIndex",
)
"""The general keys of geth's trace configuration. All other keys are passed as options
to the default tracer, which logs each opcode.
"""
MAX_TRACE_FILTER_BLOCKS = 10_000
MAX_TRACE_FILTER_RESULTS = 50_000
TRACE_FILTER_TIME_LIMIT_S = 10.0
"""Limits on the blocks searched, the traces returned and the duration of one
trace_filter request.
"""
PRESTATE_TRACER = "prestateTracer"
FLAT_CALL_TRACER = "flatCallTracer"
CALL_TRACER_CONFIG = TracerConfig("callTracer")
TOUCHED_ACCOUNTS_TRACER_CONFIG = TracerConfig(TOUCHED_STATE_TRACER)
PARITY_TRACER_CONFIG = TracerConfig(FLAT_CALL_TRACER, {"convertParityErrors": True})


class TracingMethods:
    """Handlers for geth's debug_trace* methods and Parity's trace_* methods."""

    def __init__(
        self,
        chain: Chain,
        gas_cap: int,
        timeout_ms: int = CALL_TIME_LIMIT_MS,
        fork: Hardfork = Hardfork.PRAGUE,
    ) -> None:
        self._chain = chain
        self._fork = fork
        self._call_limits = CallLimits(gas_cap, timeout_ms)

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return {
            "debug_traceTransaction": self.trace_transaction,
            "debug_traceCall": self.trace_call,
            "debug_traceBlockByNumber": self.trace_block_by_number,
            "debug_traceBlockByHash": self.trace_block_by_hash,
            "trace_transaction": self.parity_trace_transaction,
            "trace_block": self.parity_trace_block,
            "trace_filter": self.parity_trace_filter,
            "trace_get": self.parity_trace_get,
            "trace_replayTransaction": self.replay_transaction,
            "trace_replayBlockTransactions": self.replay_block,
        }

    async def trace_transaction(self, raw: Any) -> Any:
        """Return a transaction's trace in geth's format. Params: [hash, {tracer,
        tracerConfig}].
        """
        params = Params(raw, 2)
        tx_hash = params.hash(0)
        tracer = parse_tracer(params.object(1, optional=True))
        block, position = await self._locate_transaction(tx_hash)
        [trace] = await self._trace_block_transactions(block, tracer, position)
        return trace

    async def _locate_transaction(self, transaction: Hash32) -> tuple[Block, int]:
        location = await self._chain.block_containing(transaction)
        if location is None:
            raise server_error("transaction not found")
        return location[0].block, location[1]

    async def parity_trace_transaction(self, raw: Any) -> list[dict[str, Any]]:
        """Return a transaction's call traces in Parity's format, or an empty list if it
        is not in a block. Params: [hash].
        """
        location = await self._chain.block_containing(Params(raw, 1).hash(0))
        if location is None:
            return []
        block = location[0].block
        position = location[1]
        [(rows, _)] = await self._parity_traces(block, position)
        return add_tx_position_to_traces(rows, block, position)

    async def parity_trace_block(self, raw: Any) -> list[dict[str, Any]]:
        """Return the call traces of all transactions in a block. Params: [block]."""
        full_block = await self._chain.find_block(
            Params(raw, 1).block_id(0, default=None)
        )
        if full_block is None or not full_block.block.transactions:
            return []
        return [
            row
            for index, (rows, _) in enumerate(
                await self._parity_traces(full_block.block)
            )
            for row in add_tx_position_to_traces(rows, full_block.block, index)
        ]

    async def parity_trace_get(self, raw: Any) -> dict[str, Any] | None:
        """Return one call trace of a transaction, or null. Params: [hash,
        traceAddress].
        """
        params = Params(raw, 2)
        path = params.required(1)
        if not isinstance(path, list):
            raise invalid_params("invalid argument 1: expected a list of indices")
        trace_address = [parse_quantity(index, "index") for index in path]
        rows = await self.parity_trace_transaction([params.required(0)])
        return next((row for row in rows if row["traceAddress"] == trace_address), None)

    async def parity_trace_filter(self, raw: Any) -> list[dict[str, Any]]:
        """Return the call traces that match a filter. Params: [{fromBlock, toBlock,
        fromAddress, toAddress, mode, after, count}].

        A trace must match `fromAddress` or `toAddress`, or both if `mode` is
        `intersection`. A request may take ten seconds, and cover 10,000 non-empty
        blocks and 50,000 traces. On a fork, the range starts after the forked block
        unless `fromBlock` is given.
        """
        request = Params(raw, 1).object(0)
        is_wanted = _build_address_filter_for_traces(request)
        page = pagination_slice(request)
        head = self._chain.head.number
        first = await self._resolve_range_bound(
            request.get("fromBlock"), "earliest", head
        )
        last = await self._resolve_range_bound(request.get("toBlock"), "latest", head)
        if first > last:
            raise invalid_params("invalid block range: fromBlock is above toBlock")
        heights = heights_to_search(self._chain, first, min(last, head))
        self._chain.check_block_not_pruned(first)
        if len(heights) > MAX_TRACE_FILTER_BLOCKS:
            raise _make_query_too_large_error(
                f"more than {MAX_TRACE_FILTER_BLOCKS} blocks"
            )
        matched_rows: list[dict[str, Any]] = []
        deadline_s = time.monotonic() + TRACE_FILTER_TIME_LIMIT_S
        for height in heights:
            if page.stop is not None and len(matched_rows) >= page.stop:
                break
            if time.monotonic() > deadline_s:
                raise _make_query_too_large_error(
                    f"more than {TRACE_FILTER_TIME_LIMIT_S:g} s"
                )
            # Let other tasks run. Reading an empty block does not suspend this task, so
            # a long run of empty blocks would block the event loop.
            await asyncio.sleep(0)
            matched_rows += filter(
                is_wanted, await self.parity_trace_block([hex(height)])
            )
            if len(matched_rows) > MAX_TRACE_FILTER_RESULTS:
                raise _make_query_too_large_error(
                    f"more than {MAX_TRACE_FILTER_RESULTS} traces"
                )
        return matched_rows[page]

    async def _resolve_range_bound(self, value: Any, default: str, head: int) -> int:
        block_id = parse_block_id(default if value is None else value, "block")
        height = await self._chain.read(
            lambda: self._chain.resolve_height_at(block_id, head)
        )
        if height is None and block_id.digest is not None:
            raise server_error("unknown block")
        if height is None:  # The block does not exist yet.
            return block_id.number or head + 1
        return height

    async def replay_transaction(self, raw: Any) -> dict[str, Any]:
        """Re-execute a transaction, and return its call traces, its state changes or
        both. Params: [hash, ["trace", "stateDiff"]].
        """
        params = Params(raw, 2)
        trace_types = _parse_replay_types(params.required(1))
        block, position = await self._locate_transaction(params.hash(0))
        [(rows, touched)] = await self._parity_traces(block, position)
        return replay_result(rows, touched, trace_types)

    async def replay_block(self, raw: Any) -> list[dict[str, Any]]:
        """Re-execute a block, and return the call traces, the state changes or both for
        each transaction. Params: [block, ["trace", "stateDiff"]].
        """
        params = Params(raw, 2)
        trace_types = _parse_replay_types(params.required(1))
        block_id = params.block_id(0, default=None)
        full_block = await self._chain.find_block(block_id)
        if full_block is None:
            raise server_error(f"block {_format_block_id(block_id)} not found")
        if not full_block.block.transactions:
            return []
        hashes = full_block.block.transaction_hashes()
        traces = await self._parity_traces(full_block.block)
        return [
            {
                **replay_result(rows, touched, trace_types),
                "transactionHash": hex_data(tx_hash),
            }
            for tx_hash, (rows, touched) in zip(hashes, traces, strict=True)
        ]

    async def _parity_traces(
        self, block: Block, only_index: int | None = None
    ) -> list[tuple[list[dict[str, Any]], Mapping[str, Any]]]:
        """Return a pair for each transaction: its trace in Parity's format, and the
        accounts that it accessed.

        Unlike in geth's format, the gas of the top-level call excludes the
        transaction's intrinsic gas.
        """
        trees = await self._trace_block_transactions(
            block, CALL_TRACER_CONFIG, only_index
        )
        traces: list[Any] = await self._convert_to_tracer_format(
            PARITY_TRACER_CONFIG, trees, block.header.number
        )
        touched = await self._trace_block_transactions(
            block, TOUCHED_ACCOUNTS_TRACER_CONFIG, only_index
        )
        for index, (rows, state_trace) in enumerate(
            zip(traces, touched, strict=True), only_index or 0
        ):
            intrinsic = intrinsic_gas(
                decode_transaction(block.transactions[index]), self._fork
            )
            root = rows[0]
            root["action"]["gas"] = hex(int(root["action"]["gas"], 16) - intrinsic)
            if root.get("result"):
                root["result"]["gasUsed"] = hex(int(state_trace["gas"], 16) - intrinsic)
        return list(zip(traces, touched, strict=True))

    async def trace_block_by_number(self, raw: Any) -> list[dict[str, Any]]:
        """Return the trace of each transaction in a block. Params: [block, {tracer,
        tracerConfig}].
        """
        params = Params(raw, 2)
        return await self._trace_block(params, params.block_id(0, default=None))

    async def trace_block_by_hash(self, raw: Any) -> list[dict[str, Any]]:
        """Return the trace of each transaction in a block. Params: [block hash,
        {tracer, tracerConfig}].
        """
        params = Params(raw, 2)
        return await self._trace_block(params, BlockId(digest=params.hash(0)))

    async def _trace_block(
        self, params: Params, block_id: BlockId
    ) -> list[dict[str, Any]]:
        tracer = parse_tracer(params.object(1, optional=True))
        full_block = await self._chain.find_block(block_id)
        if full_block is None:
            raise server_error(f"block {_format_block_id(block_id)} not found")
        block = full_block.block
        if block.header.parent_hash == ZERO_HASH:
            raise server_error("genesis is not traceable")
        hashes = block.transaction_hashes()
        return [
            {"txHash": hex_data(transaction), "result": trace}
            for transaction, trace in zip(
                hashes, await self._trace_block_transactions(block, tracer), strict=True
            )
        ]

    async def _trace_block_transactions(
        self, block: Block, tracer: TracerConfig, only_index: int | None = None
    ) -> list[Any]:
        """Trace the transactions of a block. If an index is passed as `only_index`,
        trace just that transaction.
        """
        parent = BlockId(digest=block.header.parent_hash)
        _, view = await self._chain.state_at(parent)
        encoded = block.encode()
        try:
            raw_traces = await self._chain.run_history_scan(
                lambda: view.trace_block(
                    encoded, choose_underlying_tracer(tracer), only_index
                )
            )
        except (BlockInvalid, UnknownState) as error:
            raise server_error(f"the block cannot be run again: {error}") from None
        except ValueError as error:
            raise server_error(str(error)) from None
        traces = await self._convert_to_tracer_format(
            tracer, raw_traces, block.header.number
        )
        if tracer.name != FLAT_CALL_TRACER:
            return traces
        return [
            add_tx_position_to_traces(rows, block, index)
            for index, rows in enumerate(traces, only_index or 0)
        ]

    async def trace_call(self, raw: Any) -> Any:
        """Run a call and return its trace. Params: [call, block, {tracer, tracerConfig,
        stateOverrides, blockOverrides, txIndex}]. The call runs after the block, or
        with `txIndex` just before that transaction of the block.
        """
        params = Params(raw, 3)
        options = params.object(2, optional=True)
        tracer = parse_tracer(options)
        overrides = (
            _parse_optional_object(options, "stateOverrides"),
            _parse_optional_object(options, "blockOverrides"),
        )
        block_id = params.block_id(1)
        position = None
        if options.get("txIndex") is not None:
            position = await self._resolve_tx_index(block_id, options["txIndex"])
            block_id = BlockId(digest=position[0].digest)
        prepared_call = await prepare_call(
            self._chain, self._call_limits, params.object(0), block_id, overrides
        )
        if position is not None:
            parent = BlockId(digest=position[0].header.parent_hash)
            prepared_call = prepared_call._replace(
                state_view=(await self._chain.state_at(parent))[1]
            )
        try:
            trace = await self._chain.run_history_scan(
                lambda: _trace_prepared_call(
                    prepared_call, choose_underlying_tracer(tracer), position
                )
            )
        except (BlockInvalid, UnknownState) as error:
            raise server_error(f"the block cannot be run again: {error}") from None
        except ValueError as error:
            raise server_error(str(error)) from None
        return (
            await self._convert_to_tracer_format(
                tracer, [trace], prepared_call.block_env.number
            )
        )[0]

    async def _resolve_tx_index(
        self, block_id: BlockId, tx_index: Any
    ) -> tuple[Block, int]:
        """Return the block and the index that `txIndex` refers to. Raises RpcError."""
        index = parse_quantity(tx_index, "txIndex")
        if block_id.tag == "pending":
            raise server_error("txIndex is not supported for the pending block")
        full_block = await self._chain.find_block(block_id)
        if full_block is None:
            raise server_error(f"block {_format_block_id(block_id)} not found")
        block = full_block.block
        if block.header.parent_hash == ZERO_HASH:
            raise server_error("no transaction in genesis")
        # As in geth, the index 0 is also valid in an empty block.
        if index >= max(len(block.transactions), 1):
            raise server_error(
                f"transaction index {index} out of range for block "
                f"{hex_data(block.digest)}"
            )
        return block, index

    async def _convert_to_tracer_format(
        self, tracer: TracerConfig, traces: Sequence[Any], height: int
    ) -> list[Any]:
        """Convert the executor's traces into the requested tracer's format. The fork at
        `height` determines which addresses are precompiles.
        """
        fork = Hardfork.PRAGUE
        if tracer.name == FLAT_CALL_TRACER:
            forks = await self._chain.read(lambda: self._chain.forks)
            fork = hardfork_at_height(forks, height)
        return await self._chain.run_history_read(
            lambda: [convert_to_tracer_format(tracer, trace, fork) for trace in traces]
        )


def _trace_prepared_call(
    prepared_call: PreparedCall,
    tracer: TracerConfig,
    position: tuple[Block, int] | None,
) -> Any:
    """Trace a call. If it runs at a `position` inside a block, its view must be that of
    the parent block.
    """
    if position is None:
        return prepared_call.state_view.trace_call(
            *prepared_call.args_for_state_view, tracer
        )
    scratch = state_before_transaction(
        prepared_call.state_view, *position, prepared_call.block_env
    )
    scratch.edit(prepared_call.overrides)
    return trace_call(scratch, prepared_call.call, tracer)


def pagination_slice(request: Mapping[str, Any]) -> slice:
    """Return the slice that trace_filter's `after` and `count` select."""
    after = parse_quantity(request.get("after") or 0, "after")
    count = request.get("count")
    return slice(
        after, None if count is None else after + parse_quantity(count, "count")
    )


def _build_address_filter_for_traces(
    request: Mapping[str, Any],
) -> Callable[[Mapping[str, Any]], bool]:
    """Return a predicate that selects traces by the `fromAddress` and `toAddress` lists
    of a trace_filter request.

    By default a trace must match either list. In "intersection" mode it must match
    both. An empty list is ignored. Raises RpcError.
    """
    # anvil, Foundry's development node, has the same default.
    mode = request.get("mode") or "union"
    if mode not in ("union", "intersection"):
        raise invalid_params('invalid mode: expected "union" or "intersection"')
    address_sets = [
        _parse_addresses(request, name) for name in ("fromAddress", "toAddress")
    ]

    def is_wanted(row: Mapping[str, Any]) -> bool:
        action = row["action"]
        result = row.get("result") or {}
        sender = action.get("from") or action.get("address")
        to = action.get("to") or action.get("refundAddress") or result.get("address")
        pairs = zip((sender, to), address_sets, strict=True)
        matches = [address in allowed for address, allowed in pairs if allowed]
        return any(matches) if mode == "union" and matches else all(matches)

    return is_wanted


def _parse_addresses(request: Mapping[str, Any], name: str) -> set[str]:
    value = request.get(name) or []
    if not isinstance(value, list):
        raise invalid_params(f"invalid {name}: expected a list of addresses")
    return {hex_data(parse_address(item, name)) for item in value}


def _make_query_too_large_error(label: str) -> RpcError:
    return RpcError(LIMIT_EXCEEDED, f"the query takes {label}; ask for smaller ranges")


def choose_underlying_tracer(tracer: TracerConfig) -> TracerConfig:
    """Return the tracer that the executor must run to serve a client's request for
    `tracer`.

    The executor does not implement flatCallTracer or prestateTracer. Their results are
    computed from the output of other tracers.
    """
    if tracer.name == FLAT_CALL_TRACER:
        return CALL_TRACER_CONFIG
    return (
        TracerConfig(TOUCHED_STATE_TRACER) if tracer.name == PRESTATE_TRACER else tracer
    )


def convert_to_tracer_format(
    tracer: TracerConfig, answer: Any, fork: Hardfork = Hardfork.PRAGUE
) -> Any:
    """Convert the executor's trace into the requested tracer's format."""
    if tracer.name == PRESTATE_TRACER:
        return prestate_trace(answer, tracer.options)
    if tracer.name == FLAT_CALL_TRACER:
        use_parity_errors = tracer.options.get("convertParityErrors") is True
        return flatten_call_tree(answer, use_parity_errors, fork)
    return answer


def parse_tracer(options: Mapping[str, Any]) -> TracerConfig:
    """Parse a trace configuration into a tracer and its options. Raises RpcError."""
    name = options.get("tracer") or ""
    if not isinstance(name, str):
        raise invalid_params("invalid tracer: expected a name")
    if name == PRESTATE_TRACER:
        return TracerConfig(name, _prestate_options(options))
    if name:
        return TracerConfig(name, _parse_optional_object(options, "tracerConfig"))
    tracer_options = {
        key: value
        for key, value in options.items()
        if key not in COMMON_TRACE_CONFIG_KEYS
    }
    for key, value in tracer_options.items():
        if key in ("limit", "skipSteps"):
            if not isinstance(value, int) or value < 0:
                raise invalid_params(f"invalid {key}: expected a number of steps")
        elif not isinstance(value, bool):
            raise invalid_params(f"invalid {key}: expected a boolean")
    return TracerConfig("", tracer_options)


def _parse_replay_types(trace_types: Any) -> Collection[str]:
    """Validate and return the trace types of a replay request. Raises RpcError."""
    if not isinstance(trace_types, list) or not all(
        isinstance(k, str) for k in trace_types
    ):
        raise invalid_params('invalid trace types: expected a list such as ["trace"]')
    for kind in trace_types:
        if kind not in REPLAY_TRACE_TYPES:
            supported = " and ".join(REPLAY_TRACE_TYPES)
            raise invalid_params(f"{kind[:40]} is not offered; {supported} are")
    return trace_types


def _format_block_id(block_id: BlockId) -> str:
    return hex_data(block_id.digest) if block_id.digest else f"#{block_id.number}"


def _prestate_options(options: Mapping[str, Any]) -> Mapping[str, Any]:
    tracer_config = _parse_optional_object(options, "tracerConfig")
    for name in PRESTATE_OPTIONS:
        if not isinstance(tracer_config.get(name, False), bool):
            raise invalid_params(f"invalid {name}: expected a boolean")
    if tracer_config.get("diffMode") and tracer_config.get("includeEmpty"):
        raise invalid_params("cannot use diffMode with includeEmpty")
    return tracer_config


def _parse_optional_object(options: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    value = options.get(name)
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise invalid_params(f"invalid {name}: expected an object")
    return value
