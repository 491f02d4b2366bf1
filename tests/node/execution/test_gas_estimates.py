"""Tests of how the search for a gas estimate ends: at its tolerance or its deadline."""

from types import SimpleNamespace

import pytest

from chandlery.node.execution import calls
from chandlery.node.execution.executor import Call, CallResult
from chandlery.node.primitives.types import ZERO_ADDRESS
from chandlery.node.rpc.chain import Chain
from tests.contract_testing.devchain.asking import Asked, dev_chain
from tests.node.execution.assembler import code

CALL = Call(ZERO_ADDRESS, ZERO_ADDRESS, gas=50_000_000, timeout_ms=5_000)
USED_GAS = 10_000_000


class TimedState:
    """A state on which a call needs `needed_gas`, and takes `run_s` virtual seconds."""

    max_gas = CALL.gas

    def __init__(self, monkeypatch, needed_gas, run_s):
        self.needed_gas, self.run_s = needed_gas, run_s
        self.limits = []
        clock = SimpleNamespace(monotonic=lambda: len(self.limits) * run_s)
        monkeypatch.setattr(calls, "time", clock)

    def copy(self):
        return self

    def run(self, call):
        self.limits.append(call.gas)
        error = "" if call.gas >= self.needed_gas else "out of gas"
        return CallResult(b"", USED_GAS, error)


@pytest.mark.parametrize("extra_gas", [0, 1, 3_000, 160_000, 400_000, 25_000_000])
def test_estimate_stops_within_the_tolerance(monkeypatch, extra_gas):
    needed = USED_GAS + extra_gas
    state = TimedState(monkeypatch, needed, run_s=0)
    estimate = calls.estimate_gas(state, CALL, Chain.gas_estimate_tolerance)
    assert needed <= estimate <= (needed * 1.015 if extra_gas else needed)
    assert len(state.limits) <= (4 if extra_gas <= 160_000 else 11)
    assert calls.estimate_gas(state, CALL) == needed


@pytest.mark.parametrize(("run_s", "most"), [(1.2, 1.02), (4, 1.02), (6, 5)])
def test_estimate_at_the_deadline_is_the_lowest_limit_that_worked(
    monkeypatch, run_s, most
):
    state = TimedState(monkeypatch, USED_GAS + 3_000, run_s)
    estimate = calls.estimate_gas(state, CALL)
    assert estimate == min(gas for gas in state.limits if gas >= state.needed_gas)
    assert estimate <= most * USED_GAS
    assert (len(state.limits) - 1) * run_s <= 5


def test_run_that_times_out_ends_the_search_with_the_earlier_result(monkeypatch):
    state = TimedState(monkeypatch, USED_GAS, run_s=0)
    results = iter([CallResult(b"", USED_GAS), calls.timeout_result(CALL)])
    monkeypatch.setattr(state, "run", lambda _: next(results))
    assert calls.estimate_gas(state, CALL) == CALL.gas


@pytest.mark.parametrize("fees", [{}, {"gasPrice": hex(10**10)}])
async def test_estimate_of_a_dev_chain_is_exact(fees):
    needy = code("GAS", 300_000, "GT", "@no", "JUMPI", "STOP", ":no", "INVALID")
    async with dev_chain() as ask:
        call = {"from": ask.accounts[0], "to": "0x" + "77" * 20, **fees}
        await ask("anvil_setCode", call["to"], "0x" + needy.hex())
        gas = await ask.number("eth_estimateGas", call)
        assert await ask("eth_call", call | {"gas": hex(gas)}) == "0x"
        with pytest.raises(Asked):
            await ask("eth_call", call | {"gas": hex(gas - 1)})
