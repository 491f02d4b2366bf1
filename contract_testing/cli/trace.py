"""`chandlery trace`: shows what a transaction did, call by call.

It works with any node that has geth's callTracer (debug_traceTransaction). Function
names and arguments are decoded with compiler output (`--sources`) and with the ABIs of
installed packages.
"""

import argparse
import io
import os
import re
import sys
from collections.abc import Iterator, Mapping
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

from chandlery.common.commands import CommandError, ExitCode, add_json_flag, print_json
from chandlery.common.jsonrpc import RpcResponseError, call
from chandlery.common.node_urls import URL_ARGUMENT_HELP, resolve_node_rpc_url
from chandlery.common.redaction import redact_url

HASH_PATTERN = re.compile(r"(?:0[xX])?([0-9a-fA-F]{64})")
TRACE_TIMEOUT_S = 120.0
MAX_TRACE_RESPONSE_BYTES = 512 * 1024 * 1024
MAX_JSON_DEPTH = 1_000
"""Maximum JSON nesting of a trace. Each nested call adds two levels."""
MAX_FETCHED_CONTRACTS = 200
"""Maximum number of contracts whose bytecode is fetched to look up their names in the
compiler output.
"""
CALL_TRACER = {"tracer": "callTracer", "tracerConfig": {"withLog": True}}
OPCODE_TRACE_OPTIONS = {"disableStack": True, "disableStorage": True}
EIP7702_DELEGATION_PREFIX = "0xef0100"
METHOD_NOT_FOUND = -32601
UNKNOWN_METHOD_PATTERN = re.compile(
    "not exist|not available|not supported|not found|disabled"
)
ANSI_COLOUR_CODES = {"call": "1", "event": "36", "error": "31", "gas": "2", "tree": "2"}


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery trace`."""
    parser.description = "Show a transaction's calls, events and gas."
    parser.add_argument("hash", metavar="HASH", help="the transaction's hash")
    parser.add_argument(
        "--rpc", "--url", dest="url", metavar="URL|DIR", help=URL_ARGUMENT_HELP
    )
    parser.add_argument(
        "--sources",
        action="append",
        default=[],
        type=Path,
        metavar="FILE",
        help="compiler output (`vyper -f combined_json`, `solc --standard-json` or "
        "build-info), to decode names, arguments and failing lines (repeatable)",
    )
    add_json_flag(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    """Print the transaction's call tree."""
    from chandlery.contract_testing.sources.registry import ContractRegistry

    url = resolve_node_rpc_url(arguments.url)
    sources = ContractRegistry.from_artifact_paths(arguments.sources)
    match = HASH_PATTERN.fullmatch(arguments.hash.strip())
    if match is None:
        raise CommandError("a transaction hash must be 0x and 64 hexadecimal digits")
    tx_hash = f"0x{match[1].lower()}"
    receipt = _fetch_receipt(url, tx_hash)
    trace = _fetch_trace(url, tx_hash, CALL_TRACER)
    if arguments.json:
        print_json(trace)
        return int(ExitCode.OK)
    if isinstance(sys.stdout, io.TextIOWrapper):
        # Strings from contracts may contain characters that stdout cannot encode.
        # Escape them instead of failing.
        sys.stdout.reconfigure(errors="backslashreplace")
    for line in _call_tree_lines(url, sources, receipt, trace):
        print(line)
    return int(ExitCode.OK)


def _fetch_receipt(url: str, tx_hash: str) -> Mapping[str, Any]:
    """Return a transaction's receipt. If it has no receipt, raise CommandError saying
    whether the transaction is pending, dropped or unknown.
    """
    from chandlery.contract_testing.sources.interfaces import escape_control_characters

    receipt = call(url, "eth_getTransactionReceipt", tx_hash)
    if isinstance(receipt, dict):
        return receipt
    status = _fetch_transaction_status(url, tx_hash)
    reason = escape_control_characters(str(status.get("message") or ""))
    if status.get("status") == "dropped":
        raise CommandError(
            f"the transaction was dropped ({reason}); it can be sent again",
            ExitCode.CHECK_FAILED,
        )
    if call(url, "eth_getTransactionByHash", tx_hash):
        raise CommandError(
            "the transaction waits for a block: "
            f"{reason or 'trace it when it is in one'}",
            ExitCode.CHECK_FAILED,
        )
    chain_id = int(call(url, "eth_chainId"), 16)
    raise CommandError(
        f"the chain at {redact_url(url)} (chain id {chain_id}) has no such "
        "transaction: name another node with --url",
        ExitCode.CHECK_FAILED,
    )


def _fetch_transaction_status(url: str, tx_hash: str) -> Mapping[str, Any]:
    """Return the node's explanation of why a transaction is not in a block, or {} if
    the node does not support that query.
    """
    try:
        status = call(url, "chandlery_getTransactionStatus", tx_hash)
    except RpcResponseError:
        return {}
    return status if isinstance(status, dict) else {}


def _fetch_trace(url: str, tx_hash: str, tracer: Mapping[str, Any]) -> Any:
    try:
        return call(
            url,
            "debug_traceTransaction",
            tx_hash,
            tracer,
            timeout_s=TRACE_TIMEOUT_S,
            max_bytes=MAX_TRACE_RESPONSE_BYTES,
            depth=MAX_JSON_DEPTH,
        )
    except RpcResponseError as error:
        if error.code != METHOD_NOT_FOUND and not UNKNOWN_METHOD_PATTERN.search(
            str(error)
        ):
            raise
        raise CommandError(
            f"the node at {redact_url(url)} does not offer debug_traceTransaction "
            f"({error}): ask an archive node that does, such as geth with "
            "--http.api eth,debug",
            ExitCode.CHECK_FAILED,
        ) from None


def _call_tree_lines(
    url: str, sources: Any, receipt: Mapping[str, Any], trace: Mapping[str, Any]
) -> Iterator[str]:
    from chandlery.contract_testing.devchain.output import (
        describe_failing_source_line,
        trace_last_steps,
    )
    from chandlery.contract_testing.devchain.traces import (
        ContractsInTrace,
        call_tree_lines,
    )
    from chandlery.contract_testing.sources.interfaces import parse_address
    from chandlery.node.primitives.keccak import to_checksum_address

    block = receipt["blockNumber"]
    codes = _fetch_contract_bytecodes(url, block, trace) if sources else {}
    package_abis = {
        entry.name: entry.load()()
        for entry in entry_points(group="chandlery.interfaces")
    }
    contracts = ContractsInTrace(sources, codes, package_abis)
    state = _colorize("error", "failed") if trace.get("error") else "ok"
    gas = int(receipt["gasUsed"], 16)
    sender = to_checksum_address(parse_address(receipt["from"]))
    yield f"block {int(block, 16)}, {state}, {gas:,} gas, from {sender}"
    yield ""
    yield from call_tree_lines(trace, contracts, _colorize)
    if trace.get("error") and sources:
        tx_hash = receipt["transactionHash"]
        steps = trace_last_steps(
            lambda tracer: _fetch_trace(
                url, tx_hash, {**OPCODE_TRACE_OPTIONS, **tracer.options}
            ),
            RpcResponseError,
        )["structLogs"]
        line = describe_failing_source_line(
            sources, trace, steps, lambda address: codes.get(address, b"")
        )
        if line:
            yield f"\n{_colorize('error', 'failed at')} {line}"
    if contracts.names_by_address:
        yield ""
    for address, name in contracts.names_by_address.items():
        yield f"{name}  {to_checksum_address(address)}"


def _fetch_contract_bytecodes(
    url: str, block: str, trace: Mapping[str, Any]
) -> dict[Any, bytes]:
    """Return the code of each called address, following EIP-7702 delegations."""
    from chandlery.contract_testing.sources.interfaces import parse_address

    addresses = dict.fromkeys(_called_addresses(trace))
    codes = {}
    for address in list(addresses)[:MAX_FETCHED_CONTRACTS]:
        code = call(url, "eth_getCode", address, block)
        if code.startswith(EIP7702_DELEGATION_PREFIX):
            code = call(
                url, "eth_getCode", "0x" + code[len(EIP7702_DELEGATION_PREFIX) :], block
            )
        codes[parse_address(address)] = bytes.fromhex(code[2:])
    return codes


def _called_addresses(trace: Mapping[str, Any]) -> Iterator[str]:
    stack = [trace]
    while stack:
        frame = stack.pop()
        if frame.get("to"):
            yield frame["to"]
        stack += reversed(frame.get("calls") or ())


def _colorize(label: str, text: str) -> str:
    """Colour text if stdout is a terminal and NO_COLOR is not set (no-color.org)."""
    is_plain = os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb"
    if is_plain or not sys.stdout.isatty():
        return text
    return f"\033[{ANSI_COLOUR_CODES[label]}m{text}\033[0m"
