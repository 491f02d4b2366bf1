"""Tests that neither executor creates a contract at an address with storage (EIP-7610).

Only a genesis or a test can give an account storage without a nonce or code, so these
accounts ("shells") are placed in the genesis.
"""

from dataclasses import replace

import pytest

from chandlery.node.chain.block import decode_receipt
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.execution.select import choose_executor, open_executor
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address
from chandlery.node.rpc.formats import created_contract_address
from tests.node.execution.assembler import code, initcode
from tests.node.execution.local_chain import LocalChain, genesis_for
from tests.node.execution.signing import Draft, address_of

ALICE = address_of("alice")
FIRST, SECOND = created_contract_address(ALICE, 0), created_contract_address(ALICE, 1)
RUNTIME = code(7, "SLOAD")
CREATOR = Address(b"\xcc" * 20)
CREATE2 = code(0, 0, 0, 0, "CREATE2", 9, "SSTORE")
BY_CREATOR = Address(
    keccak256(b"\xff" + CREATOR + bytes(32) + keccak256(b""))[12:],
)


@pytest.fixture(params=("native", "pyevm"))
def opened(request, tmp_path):
    """Yield a function that opens a chain with extra genesis accounts."""
    pytest.importorskip({"native": "chandlery_native", "pyevm": "eth"}[request.param])
    chains = []

    def open_with(accounts: dict[Address, GenesisAccount]) -> LocalChain:
        genesis = genesis_for()
        genesis = replace(genesis, alloc={**genesis.alloc, **accounts})
        folder = tmp_path / str(len(chains))
        kind = choose_executor(request.param)
        chains.append(LocalChain(open_executor(kind, folder, genesis), genesis))
        return chains[-1]

    yield open_with
    for chain in chains:
        chain.executor.close()


def shell(balance: int = 5) -> GenesisAccount:
    return GenesisAccount(balance=balance, storage={7: 1})


def test_creation_at_address_with_storage_fails_and_consumes_all_gas(opened):
    chain = opened({FIRST: shell()})
    executed, receipt = chain.send("alice", Draft(data=initcode(RUNTIME), gas=100_000))
    assert (receipt.succeeded, executed.gas_used) == (False, (100_000,))
    view = chain.view()
    assert (view.nonce(FIRST), view.balance(FIRST), view.code(FIRST)) == (0, 5, b"")
    assert view.slot(FIRST, 7) == 1
    assert view.nonce(ALICE) == 1


def test_create2_fails_at_address_with_storage(opened):
    creator = GenesisAccount(balance=0, nonce=1, code=CREATE2)
    free, taken = (
        opened({CREATOR: creator}),
        opened({CREATOR: creator, BY_CREATOR: shell()}),
    )
    for chain, answer in ((free, int.from_bytes(BY_CREATOR, "big")), (taken, 0)):
        _, receipt = chain.send("bob", Draft(CREATOR, gas=3_000_000))
        assert receipt.succeeded
        assert chain.view().slot(CREATOR, 9) == answer
        assert chain.view().nonce(CREATOR) == 2
    assert free.view().nonce(BY_CREATOR) == 1
    assert (taken.view().nonce(BY_CREATOR), taken.view().slot(BY_CREATOR, 7)) == (0, 1)


def test_create2_without_funds_fails_before_the_collision_check(opened):
    """The creator's nonce and gas stay unchanged."""
    creator = GenesisAccount(balance=0, nonce=1, code=code(0, 0, 0, 1, "CREATE2"))
    chain = opened({CREATOR: creator, BY_CREATOR: shell()})
    executed, _ = chain.send("bob", Draft(CREATOR, gas=200_000))
    assert executed.gas_used[0] < 60_000
    assert chain.view().nonce(CREATOR) == 1


def test_contract_can_be_created_where_an_earlier_transaction_cleared_storage(opened):
    """A shell without a balance is removed when it is touched (EIP-161)."""
    chain = opened({SECOND: shell(balance=0)})
    touching = Draft(SECOND, nonce=0).sign("alice")
    creating = Draft(data=initcode(RUNTIME), nonce=1).sign("alice")
    executed = chain.add(touching, creating)
    assert decode_receipt(executed.receipts[1]).succeeded
    assert chain.view().code(SECOND) == RUNTIME
    assert chain.view().slot(SECOND, 7) == 0


def test_create2_fails_at_address_with_storage_touched_in_same_transaction(opened):
    runtime = code(0, 0, 0, 0, 0, BY_CREATOR, "GAS", "CALL", "POP") + CREATE2
    creator = GenesisAccount(balance=0, nonce=1, code=runtime)
    chain = opened({CREATOR: creator, BY_CREATOR: shell(balance=0)})
    _, receipt = chain.send("bob", Draft(CREATOR, gas=3_000_000))
    assert receipt.succeeded
    assert chain.view().slot(CREATOR, 9) == 0
