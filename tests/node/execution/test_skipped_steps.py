"""Tests of the struct logger's option `skipSteps`."""

import pytest

from tests.contract_testing.devchain.asking import dev_chain
from tests.contract_testing.devchain.conftest import executor
from tests.node.execution.assembler import call_to, code

pytestmark = pytest.mark.usefixtures(executor.__name__)


async def test_skipped_steps_are_counted_and_leave_the_later_steps_unchanged():
    earn_refund = code(1, 0, "SSTORE", 0, 0, "SSTORE")
    callee = b"\x77" * 20
    call = {"data": "0x" + (earn_refund + call_to(callee) + code("INVALID")).hex()}
    async with dev_chain() as ask:
        await ask("anvil_setCode", "0x" + callee.hex(), "0x" + earn_refund.hex())
        options = {"disableStorage": True}
        steps = (await ask("debug_traceCall", call, "latest", options))["structLogs"]
        for skipped in range(len(steps) + 1):
            options |= {"skipSteps": skipped, "limit": 3}
            trace = await ask("debug_traceCall", call, "latest", options)
            assert trace["stepCount"] == len(steps)
            assert trace["structLogs"] == steps[skipped : skipped + 3]
