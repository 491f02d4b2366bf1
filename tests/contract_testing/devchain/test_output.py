"""Tests of a dev chain's log output."""

import asyncio
import logging
from typing import Any

import pytest
from eth_abi import encode

from chandlery.contract_testing.devchain.node import DevSettings
from chandlery.contract_testing.devchain.output import failing_frame_and_depth
from chandlery.contract_testing.devchain.serving import _describe_mining_mode
from tests.contract_testing.devchain.asking import dev_chain

AT = "0x" + "77" * 20
OUTER = "0x" + "78" * 20


def reverting(output: bytes) -> str:
    """Return code that reverts with the given output."""
    size = len(output)
    copy = f"60{size:02x}600b5f3960{size:02x}5ffd" + "00" * 1
    assert len(bytes.fromhex(copy)) == 11
    return "0x" + copy + output.hex()


async def test_failed_transaction_is_logged_with_revert_reason(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "chandlery.dev")
    reason = bytes.fromhex("08c379a0") + encode(["string"], ["out of wax"])
    async with dev_chain() as ask:
        await ask("anvil_setCode", AT, reverting(reason))
        # This code calls AT and reverts with its return data.
        outer = "5f5f5f5f5f73" + "77" * 20 + "5af13d5f5f3e3d5ffd"
        await ask("anvil_setCode", OUTER, "0x" + outer)
        receipt = await ask.send(to=OUTER, gas="0x20000")
        async with asyncio.timeout(10):
            while "out of wax" not in caplog.text:
                await ask.node.chain.run_blocking(lambda: None)
        assert receipt["transactionHash"] in caplog.text
        assert "FAILED" in caplog.text
        assert f"execution reverted: out of wax (in {AT})" in caplog.text


async def test_unknown_custom_error_is_logged_as_hex(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "chandlery.dev")
    async with dev_chain() as ask:
        await ask("anvil_setCode", AT, reverting(bytes.fromhex("deadbeef01")))
        await ask.send(to=AT, gas="0x20000")
        async with asyncio.timeout(10):
            while "custom error 0xdeadbeef 01" not in caplog.text:
                await ask.node.chain.run_blocking(lambda: None)


async def test_logging_can_be_switched_off(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "chandlery.dev")
    async with dev_chain() as ask:
        await ask("hardhat_setLoggingEnabled", False)
        await ask.send(to=AT)
        await ask("hardhat_setLoggingEnabled", True)
        await ask.send(to=AT)
    assert "block 1:" not in caplog.text
    assert "block 2: 1 transactions" in caplog.text


# A failure is attributed to the call in which it originated.


def failed(output: str, *calls: dict[str, Any]) -> dict[str, Any]:
    return {"error": "execution reverted", "output": output, "calls": list(calls)}


def test_revert_is_attributed_to_the_innermost_call_with_the_same_revert_data() -> None:
    inner = failed("0x01")
    assert failing_frame_and_depth(
        failed("0x01", {"calls": []}, failed("0x01", inner))
    ) == (
        inner,
        2,
    )


def test_revert_is_not_attributed_to_an_inner_call_whose_revert_was_caught() -> None:
    for trace in (
        failed("0x02", failed("0x01")),
        failed("0x", failed("0x"), {"output": "0x"}),
    ):
        assert failing_frame_and_depth(trace) == (trace, 0)


def test_banner_with_mixed_mining_names_both_triggers() -> None:
    settings = DevSettings(block_time_s=2, mixed_mining=True)
    assert _describe_mining_mode(settings) == "on every transaction, and every 2 s"
