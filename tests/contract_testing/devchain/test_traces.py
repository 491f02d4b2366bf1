"""Tests of text traces: call trees and the console output of contracts."""

import logging
from collections.abc import Sequence
from typing import Any

import pytest
from eth_abi import encode
from eth_abi.abi import encode as encode_abi

from chandlery.contract_testing.devchain.traces import (
    ContractsInTrace,
    call_tree_lines,
    format_console_call,
    format_wei_amount,
)
from chandlery.contract_testing.sources.registry import ContractRegistry
from chandlery.contract_testing.sources.source_map import SourceMap
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address
from tests.contract_testing.devchain.asking import Asker, dev_chain

# These tests cover the human-readable call tree of a transaction.

SHOP, OTHER, PAYER = (Address(bytes((at,)) * 20) for at in (0x11, 0x22, 0x33))
CODE = bytes(range(1, 40))
ABI = (
    {
        "type": "function",
        "name": "buy",
        "inputs": [{"type": "uint256", "name": "candle"}],
        "outputs": [{"type": "bool", "name": ""}],
    },
    {
        "type": "event",
        "name": "Bought",
        "inputs": [{"type": "address", "name": "shop"}],
    },
)
BUY = "0x" + keccak256(b"buy(uint256)")[:4].hex() + f"{3:064x}"
TRUE = "0x" + f"{1:064x}"


def call(kind: str, to: bytes, **more: Any) -> dict[str, Any]:
    usual = {"type": kind, "to": "0x" + to.hex(), "gasUsed": "0x3e8", "input": "0x"}
    return {"from": "0x" + PAYER.hex(), "value": "0x0", **usual, **more}


def event(position: int) -> dict[str, Any]:
    topic = "0x" + keccak256(b"Bought(address)").hex()
    data = "0x" + encode(["address"], [SHOP]).hex()
    where = {"address": "0x" + SHOP.hex(), "position": hex(position)}
    return {"topics": [topic], "data": data, **where}


def lines(trace: dict[str, Any]) -> list[str]:
    shop = SourceMap("Shop.vy", CODE, {}, {}, (), name="Shop", abi=ABI)
    codes = {SHOP: CODE, OTHER: CODE + b"\1", PAYER: b""}
    contracts = ContractsInTrace(ContractRegistry([shop]), codes, {})
    return list(call_tree_lines(trace, contracts, lambda _, text: text))


def test_trace_interleaves_events_and_calls_in_execution_order() -> None:
    inner = call("STATICCALL", OTHER, input=BUY, output=TRUE)
    borrowed = call("DELEGATECALL", OTHER, input=BUY, value="0x5", calls=[inner])
    logs = [event(1), event(2)]
    trace = call(
        "CALL",
        SHOP,
        input=BUY,
        value=hex(15 * 10**17),
        calls=[borrowed, inner],
        logs=logs,
    )
    assert lines(trace) == [
        "[1,000] Shop.buy(candle=3) {1.5 ether}",
        "├─ [1,000] Shop#2.buy(candle=3) delegate",
        "│  └─ [1,000] Shop#2.buy(candle=3) static → true",
        "├─ emit Bought(shop=Shop)",
        "├─ [1,000] Shop#2.buy(candle=3) static → true",
        "└─ emit Bought(shop=Shop)",
    ]


def test_unknown_calls_and_events_are_shown_as_hex() -> None:
    log = {"address": "0x" + "44" * 20, "topics": ["0x" + "05" * 32], "data": "0x06"}
    inside = [
        call("CALL", bytes(19) + b"\2", input="0x0102", output="0x03"),
        call("CALL", PAYER, value="0x7"),
        call("CALL", b"\x44" * 20, input="0xdeadbeef01", output="0x02"),
        {**call("CREATE", b"\x44" * 20, input="0x5f"), "error": "out of gas"},
        call("SELFDESTRUCT", PAYER),
    ]
    found = lines(call("CALL", SHOP, calls=inside, logs=[log]))
    payer, other = "0x" + "33" * 20, "0x" + "44" * 20
    assert found == [
        "[1,000] Shop",
        "├─ [1,000] sha256(0x0102) → 0x03",
        f"├─ [1,000] {payer} {{7 wei}}",
        f"├─ [1,000] {other}.0xdeadbeef(0x01) → 0x02",
        "├─ [1,000] new contract() ✗ out of gas",
        f"├─ [1,000] selfdestruct, balance to {payer}",
        f"└─ emit (0x{'05' * 32}, 0x06)",
    ]


def test_terminal_escapes_in_revert_reason_are_escaped() -> None:
    reason = bytes.fromhex("08c379a0") + encode(["string"], ["no\x1b[2J"])
    failed = call("CALL", SHOP, error="execution reverted", output="0x" + reason.hex())
    assert lines(failed) == ["[1,000] Shop ✗ execution reverted: no\\x1b[2J"]


def test_ether_amounts_are_formatted_exactly() -> None:
    assert format_wei_amount(10**18) == "1 ether"
    assert format_wei_amount(10**21 + 10**12) == "1,000.000001 ether"
    assert format_wei_amount(999) == "999 wei"


# These tests cover the decoding of console output.

PRINTER, CALLER = "0x" + "77" * 20, "0x" + "78" * 20
# This code forwards its calldata to the console address.
PRINTS = "0x365f5f375f5f365f73" + "00" * 9 + b"console.log".hex() + "5afa00"
# This code forwards its calldata to PRINTER, then reverts.
FAILS_AFTER = "0x365f5f375f5f365f5f73" + "77" * 20 + "5af15f5ffd"


def logged(types: Sequence[str], *values: Any, names: str = "") -> bytes:
    """Return the calldata of console.log with these values."""
    signature = f"log({names or ','.join(types)})"
    return keccak256(signature.encode())[:4] + encode_abi(types, values)


def by_vyper(kinds: str, *values: Any) -> bytes:
    """Return the calldata that Vyper's `print(...)` sends."""
    payload = encode_abi(kinds[1:-1].split(","), values)
    return logged(["string", "bytes"], kinds, payload)


@pytest.mark.parametrize(
    ("data", "line"),
    [
        (logged([]), ""),
        (logged(["uint256"], 7), "7"),
        (logged(["uint256"], 7, names="uint"), "7"),
        (logged(["int256"], -7), "-7"),
        (logged(["bytes3"], b"abc"), "0x616263"),
        (logged(["string", "bool"], "ready:", True), "ready: true"),
        (logged(["string", "uint256"], "%d candles, 100%%", 3), "3 candles, 100%"),
        (logged(["string", "uint256"], "%s and %s", 3), "3 and %s"),
        (logged(["string", "int256"], "loss", -5), "loss -5"),
        (logged(["string", "uint256"], "flags %x", 255), "flags 0xff"),
        (logged(["string", "uint256"], "%18e ether", 15 * 10**17), "1.5 ether"),
        (logged(["string", "uint256"], "%e wei", 15 * 10**17), "1.5e18 wei"),
        (logged(["string", "uint256"], "%18e", 10**18 + 5), f"1.{5:018}"),
        (logged(["address"], "0x" + "ab" * 20), "0x" + "ab" * 20),
        (by_vyper("(uint256,string)", 7, "left"), "7 left"),
        (by_vyper("(uint256)", 7), "7"),
        (logged(["string", "bytes"], "(uint257)", b"\7".rjust(32)), None),
        (logged(["string", "bytes"], "(uint256", b"\7".rjust(32)), None),
        (b"\x01\x02\x03\x04\x05", "0x0102030405"),
        (logged(["string"], "x")[:40], None),
    ],
)
def test_console_log_call_is_decoded_to_a_line(data: bytes, line: str | None) -> None:
    assert format_console_call(data) == ("0x" + data.hex() if line is None else line)


async def say(ask: Asker, at: str, text: str, method: str, **fields: Any) -> Any:
    data = "0x" + logged(["string"], text).hex()
    request = {"from": ask.accounts[0], "to": at, "data": data, **fields}
    return await ask(method, request)


async def test_console_output_of_transactions_and_calls_is_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "chandlery.dev")
    async with dev_chain() as ask:
        told: list[str] = []
        ask.node.activity_logger.explanation_topic.subscribe(
            lambda news: told.extend(news[1].console_output)
        )
        await ask.send(to=PRINTER)
        await ask("anvil_setCode", PRINTER, PRINTS)
        await ask("anvil_setCode", CALLER, FAILS_AFTER)
        await say(ask, PRINTER, "in a transaction", "eth_sendTransaction")
        await say(ask, PRINTER, "in a call", "eth_call")
        await say(ask, CALLER, "before a failure", "eth_sendTransaction", gas="0x20000")
        await ask.node.activity_logger.wait_until_idle()
        assert told == ["in a transaction", "in a call", "before a failure"]
    for text in told:
        assert f"    {text}\n" in caplog.text


@pytest.mark.parametrize("text", ["uint256", "hello", "(hello)", "()", "(bool)[]"])
def test_console_log_of_bytes_without_a_tuple_type_is_shown_as_hex(text: str) -> None:
    data = logged(["string", "bytes"], text, b"\x07" * 32)
    assert format_console_call(data) == "0x" + data.hex()
