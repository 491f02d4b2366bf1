"""Runs a sample of the public state tests on the reference VM, or all with `-m long`.

Blob transactions are skipped, because this chain rejects them.
"""

from dataclasses import replace
from typing import Any

import pytest

from chandlery.node.chain.hardforks import EvmRules, Hardfork
from chandlery.node.execution import validation
from chandlery.node.execution.reference import blocks as runner
from chandlery.node.execution.reference.machine import BlockContext, PyEvmStateAdapter
from chandlery.node.execution.reference.world import (
    EMPTY_CODE_HASH,
    Account,
    WorldState,
)
from chandlery.node.execution.validation import TransactionError, ValidatedTransaction
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT
from tests.node.execution.state_vectors import (
    CHAIN_ID,
    alloc_of,
    ancestor_of,
    cases,
    logs_hash,
    to_bytes,
    transaction_of,
)

SAMPLE = 150
FITTING = [case for case in cases() if "blobVersionedHashes" not in case["tx"]]


class MemorySource:
    """An in-memory store for the trie nodes and code of one state."""

    def __init__(self) -> None:
        self.nodes: dict = {}
        self.codes: dict = {EMPTY_CODE_HASH: b""}

    def node(self, digest: bytes):
        return self.nodes[digest]

    def code(self, digest: bytes) -> bytes:
        return self.codes[digest]


def world_of(pre: dict[str, Any]) -> WorldState:
    """Return a committed state with these accounts."""
    source = MemorySource()
    world = WorldState(source, EMPTY_TRIE_ROOT)
    for at, account in alloc_of(pre).items():
        world.set_account(at, Account(account.nonce, account.balance))
        if account.code:
            world.set_code(at, account.code)
        for slot, value in account.storage.items():
            world.set_slot(at, slot, value)
    sealed = world.compute_root_and_new_nodes()
    source.nodes.update(sealed.nodes)
    source.codes.update(sealed.bytecodes_by_hash)
    return WorldState(source, sealed.root)


def context_of(env: dict[str, str]) -> BlockContext:
    return BlockContext(
        coinbase=to_bytes(env["currentCoinbase"]),
        timestamp=int(env["currentTimestamp"], 16),
        block_number=int(env["currentNumber"], 16),
        gas_limit=int(env["currentGasLimit"], 16),
        base_fee_per_gas=int(env["currentBaseFee"], 16),
        mix_hash=to_bytes(env.get("currentRandom", "0x")).rjust(32, b"\0"),
        chain_id=CHAIN_ID,
        block_hash_at_height=lambda height: ancestor_of(env, height),
        difficulty=int(env.get("currentDifficulty", "0x0"), 16),
        excess_blob_gas=int(env.get("currentExcessBlobGas", "0x0"), 16),
    )


def run(case: dict[str, Any]) -> tuple[str, str]:
    """Return the state root and logs hash after the transaction, even if it is
    rejected.
    """
    world = world_of(case["pre"])
    rules = EvmRules(Hardfork[case["fork"].upper()])
    context = replace(context_of(case["env"]), rules=rules)
    tx, sender = transaction_of(case["tx"])
    account = world.account_or_empty(sender)
    logs = ()
    try:
        validation.validate_tx_stateless(tx, rules)
        validation.validate_tx_stateful(
            tx,
            (account.nonce, account.balance, world.code(sender)),
            context.base_fee_per_gas,
            context.gas_limit,
        )
    except TransactionError:
        assert "exception" in case["expect"]
    else:
        state = PyEvmStateAdapter(world, context)
        logs = runner.run_transaction(state, ValidatedTransaction(tx, sender)).logs
    return "0x" + world.compute_root_and_new_nodes().root.hex(), "0x" + logs_hash(
        logs
    ).hex()


def check(case: dict[str, Any]) -> None:
    expect = case["expect"]
    assert run(case) == (expect["state_root"], expect["logs_hash"])


def sampled() -> list[dict[str, Any]]:
    """Return every n-th case, plus all custom Prague cases."""
    step = max(len(FITTING) // SAMPLE, 1)
    return [
        case
        for at, case in enumerate(FITTING)
        if at % step == 0 or "handmade" in case["id"]
    ]


def test_public_state_test_vectors_are_present():
    if not FITTING:
        pytest.skip("the public vectors are not beside the checkout")
    assert len(FITTING) > 1_200


@pytest.mark.parametrize("case", sampled(), ids=lambda case: case["id"])
@pytest.mark.slow
def test_reference_executor_passes_sampled_public_state_test(case):
    check(case)


@pytest.mark.long
@pytest.mark.parametrize("case", FITTING, ids=lambda case: case["id"])
def test_reference_executor_passes_public_state_test(case):
    check(case)
