"""Tests the CPU time budget of a transaction on both executors."""

import math
import time
from contextlib import closing
from dataclasses import replace

import pytest

from chandlery.node.driver.context import GAS_PER_BUDGET_MS
from chandlery.node.execution.executor import BUILD_TIMEOUT_MESSAGE
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.execution.reference import blocks
from chandlery.node.execution.select import open_executor
from tests.node.execution.local_chain import LIMITS, LocalChain, genesis_for
from tests.node.execution.signing import Draft, address_of

GENESIS = genesis_for()
STORE_AND_LOG = "60015f55 5f5fa0"
SLOW_CODE = {
    "exponentiation loop": "5b 5f19800a50 600756",
    "ecMul loop": "5b 60015f52 6002602052 5f19604052 5f5f60605f60075afa50 600756",
    "one long blake2f call": "60015f53 5f5f60d55f60095afa",
}


@pytest.mark.parametrize("kind", ["pyevm", "native"])
@pytest.mark.parametrize("work", SLOW_CODE)
def test_slow_transaction_is_aborted_and_leaves_no_trace(tmp_path, kind, work):
    if kind == "native":
        pytest.importorskip("chandlery_native")
    with closing(open_executor(kind, tmp_path, GENESIS)) as executor:
        chain = LocalChain(executor, GENESIS)
        contract = chain.deploy(bytes.fromhex(STORE_AND_LOG + SLOW_CODE[work]))
        slow = Draft(contract, value=1, gas=29_000_000).sign("bob")
        # On a busy machine, the block's time can pass before the transaction starts.
        for _ in range(20):
            built = chain.build([slow], replace(LIMITS, timeout_ms=10))
            if built.refused_transactions:
                break
        [(_, error)] = built.refused_transactions
        assert error.message == BUILD_TIMEOUT_MESSAGE
        assert built.block == chain.build([]).block


@pytest.mark.parametrize("kind", ["pyevm", "native"])
@pytest.mark.parametrize(
    ("precompile", "data"),
    [
        (0x05, (2**20).to_bytes(32) * 3),
        (0x08, bytes(192 * 600 + 1)),
        (0x09, b"\xff" * 4 + bytes(209)),
    ],
    ids=["unaffordable modexp", "pairing of a wrong length", "unaffordable blake2f"],
)
def test_call_that_fails_at_once_is_not_too_slow(tmp_path, kind, precompile, data):
    if kind == "native":
        pytest.importorskip("chandlery_native")
    gas = 29_000_000
    smallest_budget_ms = math.ceil(gas / GAS_PER_BUDGET_MS)
    with closing(open_executor(kind, tmp_path, GENESIS)) as executor:
        failing = Draft(precompile.to_bytes(20), data=data, gas=gas).sign("bob")
        limits = replace(LIMITS, timeout_ms=smallest_budget_ms)
        built = LocalChain(executor, GENESIS).build([failing], limits)
    assert not built.refused_transactions


def test_pause_during_a_transaction_does_not_use_up_its_budget(tmp_path, monkeypatch):
    run_transaction = blocks.run_transaction

    def run_after_a_pause(*arguments):
        monotonic = time.monotonic
        with monkeypatch.context() as patch:
            patch.setattr(time, "monotonic", lambda: monotonic() + 3_600)
            return run_transaction(*arguments)

    monkeypatch.setattr(blocks, "run_transaction", run_after_a_pause)
    with closing(PyEvmExecutor(tmp_path, GENESIS)) as executor:
        payment = Draft(address_of("bob"), value=1).sign("alice")
        built = LocalChain(executor, GENESIS).build([payment])
    assert built.included_transaction_indexes == (0,)
