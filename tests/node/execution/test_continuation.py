"""Tests that both executors switch to the surviving validators after a continuation."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.node.chain.contracts import VALIDATOR_CONTRACT_ADDRESS
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import (
    CHAIN_RESTART_HASH_SLOT,
    ChainRestartRecord,
    ValidatorSet,
)
from chandlery.node.execution.executor import Executor
from chandlery.node.execution.pyevm import PyEvmExecutor
from tests.node.execution.local_chain import LocalChain, genesis_for
from tests.node.execution.signing import Draft, address_of

Open = Callable[[Path, Genesis], Executor]
PAYMENT = Draft(to=address_of("bob"), nonce=1, value=7)
MEMBERS = ("v1", "v2", "v3", "v4")


def native(directory: Path, genesis: Genesis) -> Executor:
    pytest.importorskip("chandlery_native", reason="no native executor")
    from chandlery.node.execution.native import NativeExecutor

    return NativeExecutor(directory, genesis)


def continued(opened: Open, folder: Path) -> tuple[bytes, bytes]:
    """Return the state root and header of the first block after a continuation."""
    genesis = genesis_for(validators=MEMBERS)
    first = opened(folder / "state", genesis)
    chain = LocalChain(first, genesis)
    chain.add(Draft(to=address_of("bob"), value=7).sign("alice"))
    first.close()
    members = sorted(map(address_of, MEMBERS))
    left = ValidatorSet.from_addresses(members[:2])
    head = chain.header
    record = ChainRestartRecord(
        genesis.digest, 1, head.digest, left, tuple(members[2:])
    )
    genesis = replace(genesis, chain_restarts=(record,))
    executor = opened(folder / "state", genesis)
    if executor.head[0] == 0:  # The block was not durable yet.
        executor.execute(chain.blocks[0])
        executor.commit(head.digest)
    chain.executor, chain.genesis = executor, genesis
    executed = chain.add(PAYMENT.sign("alice"))
    assert executed.validators == left.addresses
    assert chain.header.extra_data == left.digest
    view = executor.view(chain.header.digest)
    found = view.slot(VALIDATOR_CONTRACT_ADDRESS, CHAIN_RESTART_HASH_SLOT)
    assert found == int.from_bytes(record.digest, "big"), "everybody sees the record"
    before = executor.view(head.digest)
    assert before.slot(VALIDATOR_CONTRACT_ADDRESS, 0) == 4, "the past stays as it was"
    again = chain.add()
    assert again.validators == left.addresses
    executor.close()
    return executed.state_root, chain.blocks[1]


def test_reference_executor_resumes_the_chain_with_the_remaining_validators(
    tmp_path: Path,
) -> None:
    continued(PyEvmExecutor, tmp_path)


def test_executors_agree_on_the_block_resuming_a_chain_with_fewer_validators(
    tmp_path: Path,
) -> None:
    assert continued(native, tmp_path / "a") == continued(PyEvmExecutor, tmp_path / "b")
