"""Tests that calling the dev chain directly is the same as calling it over JSON-RPC."""

import asyncio
import random
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar

import pytest

from chandlery.common.jsonrpc import RpcResponseError, call
from chandlery.contract_testing.testing.background import BackgroundLoop
from chandlery.contract_testing.testing.reverts import is_execution_failure
from chandlery.node.execution.executor import BLOCK_HASH_HISTORY_CONTRACT
from chandlery.testing import DevChain, DevChainError, Reverted
from tests.contract_testing.testing.handmade import (
    REVERT_WITH_CALLDATA,
    function,
    item,
    logging,
    returning,
    write_artifact,
)

POOR = "0x" + "ab" * 20
COUNTS = "60015f54015f55" + returning("5f54")
GO = function("go", "uint256", "uint256", "payable")
HISTORY = BLOCK_HASH_HISTORY_CONTRACT.hex()
CONTRACTS = {
    "Counts": (COUNTS, GO),
    "Logs": (logging("Seen(uint256)") + returning("42"), GO),
    "ReadsGas": (returning("5a"), GO),
    "ReadsFees": (returning("483a01"), GO),
    "ReadsParentHash": (returning(f"600143035f5260205f60205f73{HISTORY}5afa5f51"), GO),
    "StoresBalance": ("33315f55" + returning("5f"), GO),
    "Views": (returning("42"), function("go", "uint256", "uint256", "view")),
    "Halts": ("fe", GO),
    "Reverts": ("5f5ffd", GO),
    "Panics": (REVERT_WITH_CALLDATA, function("Panic", "uint256")),
}


class ChainOverHttp(DevChain):
    """A chain whose contracts use only JSON-RPC, and which traces every failure."""

    def _call_method(self, method, *params):
        self._node.activity_logger.on_untraced_revert = None
        try:
            return call(self.serve(), method, *params, timeout_s=60)
        except RpcResponseError as response:
            error = {
                "code": response.code,
                "message": response.message,
                "data": response.data,
            }
        if is_execution_failure(error):
            raise self.to_reverted_error(error, self.last_execution_failure)
        raise DevChainError(error)

    def _known_success(self, transaction):
        return None


def random_history(chain, seed):
    """Return every result, receipt, block and error of a random series of actions."""
    choose = random.Random(seed).choice
    functions = [
        chain.deploy(name)[entry["name"]] for name, (_, entry) in CONTRACTS.items()
    ]
    cheats = [
        ("evm_increaseTime", 100),
        ("evm_setAutomine", False),
        ("evm_mine",),
        ("anvil_setBalance", POOR, "1 ether"),
        ("anvil_setNextBlockBaseFeePerGas", "7 gwei"),
    ]
    options = [
        {},
        {},
        {},
        {"sender": POOR},
        {"sender": POOR, "value": 5},
        {"gas": 30_000},
        {"gas": 1},
    ]
    history = []
    receipts = []
    errors = []
    for _ in range(8):
        with chain.isolated():
            for number, target in enumerate(functions):
                if choose(range(5)) == 0:
                    chain.request(*choose(cheats))
                try:
                    history.append(
                        choose([target, target, target.call])(number, **choose(options))
                    )
                except DevChainError as error:
                    errors.append(error)
                if chain.last_receipt and chain.last_receipt.is_mined:
                    receipts.append(chain.last_receipt)
            chain.mine()
            # The header commits to the state, and to all transactions and receipts.
            history.append(chain.request("eth_getBlockByNumber", "latest", False))
    assert {type(error) for error in errors} == {Reverted, DevChainError}
    # Receipts and call trees are read last, when their blocks have been undone.
    history += [(receipt.raw, receipt.fee) for receipt in receipts]
    return history + [
        (type(error), error.code, error.data, str(error)) for error in errors
    ]


@pytest.mark.slow
@pytest.mark.parametrize("executor", ["native", "pyevm"])
@pytest.mark.parametrize("seed", [1, 2])
def test_direct_calls_and_json_rpc_give_the_same_history(tmp_path, executor, seed):
    if executor == "native":
        pytest.importorskip("chandlery_native")
    for name, (code, entry) in CONTRACTS.items():
        write_artifact(tmp_path, name, [entry], code)
    with (
        DevChain(tmp_path, executor=executor, clock="virtual") as direct,
        ChainOverHttp(tmp_path, executor=executor, clock="virtual") as remote,
    ):
        assert random_history(direct, seed) == random_history(remote, seed)
        assert "eth_call" not in direct._node.dispatcher.request_counts


def test_transactions_from_several_threads_each_get_their_own_result(make):
    counter = make(COUNTS, GO)
    with ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(counter.go, range(40))) == list(range(1, 41))


async def test_a_direct_call_leaves_the_tests_own_event_loop_running(make):
    loop = asyncio.get_running_loop()
    assert make(COUNTS, GO).go(0) == 1
    assert asyncio.get_running_loop() is loop


@pytest.mark.parametrize("executor", ["auto", "pyevm"])
def test_a_revert_is_traced_after_its_chain_was_undone_and_closed(tmp_path, executor):
    write_artifact(tmp_path, "Box", [function("Error", "string")], REVERT_WITH_CALLDATA)
    with DevChain(tmp_path, executor=executor) as chain, chain.isolated():
        box = chain.deploy("Box")
        with chain.reverts("no") as caught:
            box.Error("no")
    assert caught.value.emitter == box
    assert 'Box.Error("no")' in caught.value.call_tree


def test_a_directly_run_coroutine_can_wait_fail_and_set_timers():
    fired = threading.Event()

    async def set_timer():
        asyncio.get_running_loop().call_later(0.001, fired.set)

    async def fail_on_another_thread():
        await asyncio.to_thread(int, "no number")

    background = BackgroundLoop()
    try:
        for delay_s in (0, 0.001, 0):
            assert background.run_directly(asyncio.sleep(delay_s, 7)) == 7
        with pytest.raises(ValueError, match="no number"):
            background.run_directly(fail_on_another_thread())
        background.run_directly(set_timer())
        assert fired.wait(60)
    finally:
        background.stop()


def test_ctrl_c_lets_a_directly_run_coroutine_finish_in_its_own_context():
    variable = ContextVar("variable", default="caller")
    seen = []

    async def work():
        variable.set("work")
        signal.raise_signal(signal.SIGINT)
        await asyncio.sleep(0)
        seen.append(variable.get())
        finished.set()

    finished = threading.Event()
    background = BackgroundLoop()
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        background.run(asyncio.sleep(0))
        with pytest.raises(KeyboardInterrupt):
            background.run_directly(work())
        assert finished.wait(60)
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    finally:
        signal.signal(signal.SIGINT, previous)
        background.stop()
    assert (seen, variable.get()) == (["work"], "caller")


def test_a_custom_error_is_traced_only_when_its_details_are_read(
    project_chain, make, monkeypatch
):
    explainer = project_chain._node.activity_logger.explainer
    trace_call, traced = explainer._trace_call, []

    def count_trace(prepared):
        traced.append(prepared)
        return trace_call(prepared)

    monkeypatch.setattr(explainer, "_trace_call", count_trace)
    denied = function("Denied", "uint256")
    make(REVERT_WITH_CALLDATA + "00", item("error", "Denied", "uint256 other"))
    with project_chain.isolated():
        box = make(
            REVERT_WITH_CALLDATA, denied, item("error", "Denied", "uint256 code")
        )
        with project_chain.reverts("Denied", 7) as caught:
            box.Denied(7)
    assert not traced
    assert (caught.value.arguments.code, caught.value.reason) == (7, "Denied(code=7)")
    assert (caught.value.emitter, len(traced)) == (box, 1)
