"""Tests of verifying one executor against another, which halts at the first difference.

The second executor is also a reference executor, in one test with a changed constant.
"""

from contextlib import ExitStack
from dataclasses import replace

import pytest

from chandlery.node.chain.block import Block
from chandlery.node.execution.executor import (
    BlockInvalid,
    ErrorKind,
    ExecutionTimeout,
    TxError,
)
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.execution.reference import blocks as runner
from chandlery.node.execution.verifying import ExecutorsDisagree, VerifyingExecutor
from tests.node.execution.assembler import code
from tests.node.execution.local_chain import LIMITS, PURSE, LocalChain, genesis_for
from tests.node.execution.signing import Draft, address_of

GENESIS = genesis_for()


class Costlier(PyEvmExecutor):
    """A reference executor that does not cap refunds at a fifth of the gas used."""

    name = "costlier"

    def execute(self, block, time_ms=None):
        kept = runner.REFUND_QUOTIENT
        runner.REFUND_QUOTIENT = 1
        try:
            return super().execute(block, time_ms)
        finally:
            runner.REFUND_QUOTIENT = kept


class Forgetful(PyEvmExecutor):
    """A reference executor that under-reports the gas used."""

    name = "forgetful"

    def execute(self, block, time_ms=None):
        executed = super().execute(block, time_ms)
        return replace(executed, gas_used=tuple(gas - 1 for gas in executed.gas_used))


class Patient(PyEvmExecutor):
    """A reference executor that ignores the build time limit, to mimic a fast one."""

    def build(self, parent, env, raws, limits):
        return super().build(parent, env, raws, LIMITS)


class Strict(PyEvmExecutor):
    """A reference executor that rejects every transaction as malformed."""

    name = "strict"

    def recover_senders(self, raws):
        answers = super().recover_senders(raws)
        return [TxError(a.hash, ErrorKind.MALFORMED, "no") for a in answers]


@pytest.fixture
def first(tmp_path):
    executor = PyEvmExecutor(tmp_path / "first", GENESIS)
    yield executor
    executor.close()


@pytest.fixture
def beside(first, tmp_path):
    """Yield a function that pairs the first executor with one of the given class."""
    with ExitStack() as opened:

        def pair(kind):
            second = kind(tmp_path / "second", GENESIS)
            opened.callback(second.close)
            return VerifyingExecutor(first, second)

        yield pair


def pay(nonce: int = 0) -> bytes:
    return Draft(address_of("bob"), nonce, value=1).sign("alice")


def test_cross_checked_executors_build_and_commit_blocks_when_they_agree(first, beside):
    both = beside(PyEvmExecutor)
    chain = LocalChain(both, GENESIS)
    assert both.recover_senders([pay(), b""]) == first.recover_senders([pay(), b""])
    chain.add(pay())
    discarded = chain.build([pay(1)])
    both.discard(discarded.execution_result.digest)
    executed = both.execute(chain.build([]).block)
    both.commit(executed.digest)
    assert both.view(executed.digest).balance(address_of("bob")) == PURSE + 1
    both.close()


def test_executors_disagreeing_on_a_built_block_halt_the_node(beside):
    chain = LocalChain(beside(Forgetful), GENESIS)
    with pytest.raises(ExecutorsDisagree, match=r"gas_used\[0\] 21000") as caught:
        chain.build([pay()])
    assert caught.value.exit_code == 3
    assert "forgetful" in str(caught.value)


def test_executor_with_different_gas_constant_halts_the_node(beside):
    both = beside(Costlier)
    chain = LocalChain(both, GENESIS)
    clearing = code(1, 0, "SSTORE", 0, 0, "SSTORE")
    at = chain.deploy(clearing)
    with pytest.raises(ExecutorsDisagree, match=r"costlier says invalid.*gas used"):
        chain.send("alice", Draft(at))


def test_block_rejected_by_both_executors_is_invalid(first, beside):
    both = beside(PyEvmExecutor)
    built = LocalChain(first, GENESIS).build([pay()])
    first.discard(built.execution_result.digest)
    block = Block.decode(built.block)
    forged = Block(replace(block.header, gas_used=1), block.transactions)
    with pytest.raises(BlockInvalid, match="gas used is 21000, not 1"):
        both.execute(forged.encode())
    with pytest.raises(BlockInvalid, match="not decodable"):
        both.execute(b"")
    both.close()


@pytest.mark.slow
def test_block_building_times_out_if_the_cross_check_executor_is_too_slow(tmp_path):
    """The driver then retries with fewer transactions, and finally without this one."""
    first = Patient(tmp_path / "first", GENESIS)
    both = VerifyingExecutor(first, PyEvmExecutor(tmp_path / "second", GENESIS))
    chain = LocalChain(both, GENESIS)
    at = chain.deploy(code(32, 0, 10 * 192, 0, 0, 8, "GAS", "CALL"))  # ten pairings
    heavy = Draft(at, 1, gas=1_000_000).sign("alice")
    with pytest.raises(ExecutionTimeout):
        chain.build([heavy], replace(LIMITS, timeout_ms=100))
    chain.add(heavy)
    both.close()


def test_executors_disagreeing_on_a_transaction_halt_the_node(beside):
    both = beside(Strict)
    with pytest.raises(ExecutorsDisagree, match="malformed"):
        both.recover_senders([pay()])


def test_lagging_cross_check_executor_catches_up_by_replaying_blocks(first, tmp_path):
    chain = LocalChain(first, GENESIS)
    for nonce in range(3):
        chain.add(pay(nonce))
    first.close()
    ahead = PyEvmExecutor(tmp_path / "first", GENESIS)
    behind = PyEvmExecutor(tmp_path / "second", GENESIS)
    behind.commit(behind.execute(chain.blocks[0]).digest)
    behind.close()
    behind = PyEvmExecutor(tmp_path / "second", GENESIS)
    both = VerifyingExecutor(ahead, behind)
    assert both.head[0] == 1
    for block in chain.blocks[both.head[0] :]:
        both.commit(both.execute(block).digest)
    assert both.view(chain.header.digest).nonce(address_of("alice")) == 3
    assert behind.view(chain.header.digest).nonce(address_of("alice")) == 3
    both.close()
