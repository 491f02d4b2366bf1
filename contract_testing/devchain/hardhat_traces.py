"""Converts opcode traces from geth's format to that of Hardhat Network.

Hardhat pads each word to 64 hex digits without a prefix, and gives the memory and the
contract's accessed storage in every step. One difference remains: an instruction that
fails has geth's `gasCost`.

Source: `edrRpcDebugTraceToHardhat` in Hardhat 2, and the output of its node.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, TypeAlias

from chandlery.contract_testing.devchain.chain import MiningChain
from chandlery.contract_testing.devchain.hardhat_errors import TOP_CALL_TRACER
from chandlery.node.rpc.dispatch import Dispatcher, RpcMethodHandler
from chandlery.node.rpc.errors import server_error
from chandlery.node.rpc.methods.tracing import parse_tracer
from chandlery.node.rpc.params import Params

Step: TypeAlias = Mapping[str, Any]
Storage: TypeAlias = Mapping[str, str]

OPTIONS_POSITION_BY_METHOD = {"debug_traceTransaction": 1, "debug_traceCall": 2}
CREATE_OPCODES = ("CREATE", "CREATE2")
UNDEFINED_OPCODE_PATTERN = re.compile(r"opcode 0x(\w+) not defined")
MAX_STORAGE_ENTRIES = 2_000_000
"""Limits the size of a response, in which every step repeats the storage."""


def add_hardhat_traces(chain: MiningChain, dispatcher: Dispatcher) -> None:
    """Make the default tracer answer in Hardhat's format.

    Hardhat has neither other tracers nor `skipSteps`, so those keep geth's format.
    """

    async def trace(position: int, handler: RpcMethodHandler, raw: Any) -> Any:
        params = Params(raw, position + 1)
        options = params.object(position, optional=True)
        if parse_tracer(options).name or "skipSteps" in options:
            return await handler(raw)
        subject = [params.raw_value(index) for index in range(position)]
        needed = {"enableMemory": not options.get("disableMemory")}
        top_call = {}
        if not options.get("disableStorage"):
            # The stack and the top call tell whose storage each step runs on.
            needed["disableStack"] = False
            tracer = {
                "tracer": TOP_CALL_TRACER.name,
                "tracerConfig": TOP_CALL_TRACER.options,
            }
            top_call = await handler([*subject, {**options, **tracer}])
        result = await handler([*subject, {**options, **needed}])
        recipient = _word(top_call.get("to") or "0x0")
        return await chain.run_blocking(
            partial(_to_hardhat_trace, result, recipient, options)
        )

    handlers = dispatcher.handlers(OPTIONS_POSITION_BY_METHOD)
    dispatcher.add_handlers(
        {
            name: partial(trace, OPTIONS_POSITION_BY_METHOD[name], handler)
            for name, handler in handlers.items()
        }
    )


def _to_hardhat_trace(
    trace: Mapping[str, Any], recipient: str, options: Mapping[str, Any]
) -> dict[str, Any]:
    steps = [_to_hardhat_step(step, options) for step in trace["structLogs"]]
    if not options.get("disableStorage"):
        storages = _storage_at_each_step(trace["structLogs"], recipient)
        entries = 0
        for step, storage in zip(steps, storages, strict=True):
            step["storage"] = storage
            entries += len(storage)
            if entries > MAX_STORAGE_ENTRIES:
                raise server_error("the trace is too large: set disableStorage")
    if steps and steps[0]["op"] == "STOP":  # Hardhat drops it.
        del steps[0]
    output = trace["returnValue"].removeprefix("0x")
    return {
        "failed": trace["failed"],
        "gas": trace["gas"],
        "returnValue": f"0x{output}" if output else "",
        "structLogs": steps,
    }


def _to_hardhat_step(step: Step, options: Mapping[str, Any]) -> dict[str, Any]:
    result = {name: step[name] for name in ("depth", "gas", "gasCost", "op", "pc")}
    if step["op"] in CREATE_OPCODES and "error" not in step:
        # Hardhat also counts the gas that the new contract gets (EIP-150).
        result["gasCost"] = step["gas"] - (step["gas"] - step["gasCost"]) // 64
    if undefined := UNDEFINED_OPCODE_PATTERN.fullmatch(step["op"]):
        result["op"] = f"opcode 0x${undefined[1]} not defined"
        result["error"] = {"message": result["op"]}
    if not options.get("disableMemory"):
        result["memory"] = [word.removeprefix("0x") for word in step.get("memory", ())]
    if not options.get("disableStack"):
        result["stack"] = list(map(_word, step["stack"]))
    return result


def _storage_at_each_step(steps: Sequence[Step], recipient: str) -> Iterator[Storage]:
    """Yield the slots that each step's contract has accessed up to that step."""
    storage_by_address: dict[str, Storage] = {}
    addresses = [recipient]
    for index, step in enumerate(steps):
        if step["depth"] > len(addresses):
            caller = steps[index - 1]
            if caller["op"] in CREATE_OPCODES:
                addresses.append(f"created at step {index}")
            elif caller["op"] in ("DELEGATECALL", "CALLCODE"):
                addresses.append(addresses[-1])
            else:  # The EVM ignores the bytes of the word that precede the address.
                addresses.append(_word(caller["stack"][-2])[-40:].zfill(64))
        while step["depth"] < len(addresses):
            if (ended := addresses.pop()).startswith("created"):
                # A new contract's address is known only when its creation has ended.
                created = _word(step["stack"][-1])
                storage_by_address[created] = storage_by_address.pop(ended, {})
        storage = storage_by_address.get(addresses[-1], {})
        if step["op"] in ("SLOAD", "SSTORE") and "error" not in step:
            slot = _word(step["stack"][-1])
            words = {_word(key): word for key, word in step["storage"].items()}
            storage = {**storage, slot: _word(words[slot])}
            storage_by_address[addresses[-1]] = storage
        yield storage


def _word(number: str) -> str:
    return number.removeprefix("0x").zfill(64)
