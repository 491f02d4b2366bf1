"""Tests that the state reopens at a committed block after kill -9 at any moment.

A child process commits a known list of blocks and reports each one. It is killed at
seeded random moments, often during a flush, because it flushes every second block.
"""

import multiprocessing
import random
import signal
import time
from multiprocessing.connection import Connection
from pathlib import Path

import pytest

from chandlery.node.chain.block import Block
from chandlery.node.execution.executor import Executor, StateSettings
from chandlery.node.execution.reference import store
from chandlery.node.execution.select import open_executor
from chandlery.node.primitives.types import Address
from tests.node.execution.assembler import code
from tests.node.execution.local_chain import LocalChain, genesis_for
from tests.node.execution.signing import Draft, address_of

BLOCKS = 60
FLUSH_BLOCKS = 2
AHEAD_BLOCKS = 2 * FLUSH_BLOCKS
"""Maximum number of blocks that a child runs ahead before it waits to be killed."""
KILLED_WITHIN_S = 60
MODULES = {"native": "chandlery_native", "pyevm": "eth"}
# The fork server imports the children's dependencies once.
PROCESSES = multiprocessing.get_context("forkserver")
PROCESSES.set_forkserver_preload([__name__])


def opened(kind: str, state: Path) -> Executor:
    settings = StateSettings(checkpoint_interval_blocks=FLUSH_BLOCKS)
    return open_executor(kind, state, genesis_for(), settings=settings)


def commit_some(
    kind: str, state: Path, blocks: list[bytes], most: int, told: Connection
) -> None:
    """Resume from the stored state and report each height that is durable."""
    store.FLUSH_THRESHOLD_BLOCKS = FLUSH_BLOCKS
    executor = opened(kind, state)
    left = blocks[executor.head[0] :]
    for block in left[:most]:
        executor.commit(executor.execute(block).digest)
        told.send(executor.head[0])
    if len(left) > most:
        time.sleep(KILLED_WITHIN_S)


def run_and_kill(
    kind: str, state: Path, blocks: list[bytes], after: int
) -> tuple[int, bool]:
    """Return the last height that the child reported, and whether it was killed."""
    heard, told = PROCESSES.Pipe(duplex=False)
    most = after + AHEAD_BLOCKS
    child = PROCESSES.Process(
        target=commit_some, args=(kind, state, blocks, most, told)
    )
    child.start()
    told.close()
    durable = 0
    with heard:
        try:
            for _ in range(after):
                durable = heard.recv()
        except EOFError:
            pass  # The child committed all blocks.
        else:
            child.kill()
    child.join()
    assert child.exitcode in (0, -signal.SIGKILL)
    return durable, child.exitcode != 0


@pytest.fixture(scope="module")
def written(tmp_path_factory: pytest.TempPathFactory) -> tuple[list[bytes], Address]:
    """Return blocks that each add a slot to a contract, and the contract's address."""
    folder = tmp_path_factory.mktemp("written")
    chain = LocalChain(open_executor("auto", folder, genesis_for()), genesis_for())
    at = chain.deploy(code(1, "NUMBER", "SSTORE"))
    while len(chain.blocks) < BLOCKS:
        nonce = len(chain.blocks)
        chain.add(Draft(at, nonce, gas=100_000, max_fee=10**12).sign("alice"))
    chain.executor.close()
    return chain.blocks, at


@pytest.mark.parametrize(
    "kind", ["native", pytest.param("pyevm", marks=pytest.mark.long)]
)
@pytest.mark.parametrize(
    "kills", [4, pytest.param(60, marks=pytest.mark.long)], ids=["few", "many"]
)
@pytest.mark.slow
def test_state_reopens_at_a_committed_block_after_sigkill(
    tmp_path, written, kind, kills
):
    pytest.importorskip(MODULES[kind], reason=f"the {kind} executor is not installed")
    blocks, at = written
    rng = random.Random(7)
    hits = 0
    for _ in range(kills):
        after = rng.randint(1, 2 * BLOCKS // kills)
        told, killed = run_and_kill(kind, tmp_path, blocks, after)
        hits += killed
        executor = opened(kind, tmp_path)
        height, digest = executor.head
        assert height >= told
        if height:
            assert digest == Block.decode(blocks[height - 1]).header.digest
        view = executor.view(digest)
        assert [view.slot(at, n) for n in range(2, height + 1)] == [1] * (height - 1)
        executor.close()
    assert hits >= kills // 2
    finish(opened(kind, tmp_path), blocks)


def finish(executor: Executor, blocks: list[bytes]) -> None:
    """Execute the remaining blocks and check that they reach the expected state."""
    for block in blocks[executor.head[0] :]:
        executor.commit(executor.execute(block).digest)
    final = Block.decode(blocks[-1]).header.digest
    assert executor.view(final).nonce(address_of("alice")) == len(blocks)
    executor.close()
