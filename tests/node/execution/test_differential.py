"""Differential tests of the native and reference executors: roots, receipts, errors.

Hypothesis builds blocks from the strategies in `programs`. Any difference changes every
later state root, so a few blocks suffice.
"""

import tempfile
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.chain.transaction import SET_CODE_TX_TYPE
from chandlery.node.execution.executor import BuildLimits, BuiltBlock, ErrorKind
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.execution.select import open_executor
from chandlery.node.primitives.keccak import keccak256
from chandlery.shop_contract.artifact import encode_call, load_artifact
from tests.node.execution.differential import Pair, genesis_with
from tests.node.execution.local_chain import LocalChain, genesis_for
from tests.node.execution.programs import (
    BROKEN,
    CONTRACTS,
    POOR,
    SOUND,
    UNUSED,
    Planned,
    blocks,
    programs,
)
from tests.node.execution.signing import Draft, address_of, authorization

native = pytest.importorskip(
    "chandlery_native", reason="the native executor is not installed"
)
# Import it now: it sets the recursion limit, which Hypothesis forbids in an example.
pytest.importorskip("chandlery.node.execution.native")

FEW = settings(
    max_examples=10,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)
MANY = settings(FEW, max_examples=2_000, derandomize=False, print_blob=True)
CODES = st.lists(programs(), min_size=4, max_size=4)


def compare(codes, plans, data: bytes) -> None:
    from chandlery.node.execution.native import NativeExecutor

    genesis = genesis_with(codes)
    with tempfile.TemporaryDirectory() as folder:
        first = PyEvmExecutor(Path(folder) / "first", genesis)
        second = NativeExecutor(Path(folder) / "second", genesis)
        try:
            pair = Pair(first, second, genesis)
            for plan in plans:
                pair.block(plan)
            pair.calls(data)
        finally:
            first.close()
            second.close()


@given(CODES, blocks, st.binary(max_size=40))
@FEW
def test_executors_agree_on_random_blocks(codes, plans, data):
    compare(codes, plans, data)


@pytest.mark.long
@pytest.mark.timeout(3_600)
@given(CODES, blocks, st.binary(max_size=40))
@MANY
def test_executors_agree_on_many_random_blocks(codes, plans, data):
    compare(codes, plans, data)


@pytest.mark.parametrize("broken", BROKEN, ids=range(len(BROKEN)))
def test_executors_reject_the_same_invalid_transactions(broken):
    compare([b""] * 4, [[SOUND, broken], [broken, SOUND]], b"")


def test_nonce_and_balance_are_not_checked_if_transaction_does_not_fit_block(tmp_path):
    """Transactions with too little balance or a used nonce stay pending, and are
    checked later against the state that they would run on.
    """
    genesis = genesis_with([b""] * 4)
    first = PyEvmExecutor(tmp_path / "first", genesis)
    second = open_executor("native", tmp_path / "second", genesis)
    pair = Pair(first, second, genesis)
    large = genesis.consensus.gas_limit + 1
    plans = [
        SOUND,
        Planned(POOR, Draft(UNUSED, value=1, gas=90_000)),
        Planned("alice", Draft(UNUSED, gas=90_000), nonce_offset=-1),
        Planned("bob", Draft(UNUSED, gas=large)),
        Planned("bob", Draft(UNUSED, gas=90_000, chain_id=1)),
    ]
    built = pair.build(plans, BuildLimits(100_000, 1_000_000, 600_000))
    assert built.included_transaction_indexes == (0,)
    assert _kinds(built) == [
        (3, ErrorKind.GAS_LIMIT_TOO_HIGH),
        (4, ErrorKind.WRONG_CHAIN),
    ]
    built = pair.build(plans)
    assert _kinds(built) == [
        (1, ErrorKind.INSUFFICIENT_FUNDS),
        (2, ErrorKind.NONCE_TOO_LOW),
        (3, ErrorKind.GAS_LIMIT_TOO_HIGH),
        (4, ErrorKind.WRONG_CHAIN),
    ]
    # The same holds when they exceed the block's remaining bytes.
    built = pair.build(plans, BuildLimits(30_000_000, 120, 600_000))
    assert _kinds(built) == [
        (3, ErrorKind.GAS_LIMIT_TOO_HIGH),
        (4, ErrorKind.WRONG_CHAIN),
    ]
    first.close()
    second.close()


def _kinds(built: BuiltBlock) -> list[tuple[int, ErrorKind]]:
    return [(position, error.kind) for position, error in built.refused_transactions]


@pytest.mark.parametrize("listed", [False, True], ids=["new", "empty in the genesis"])
@pytest.mark.parametrize("holds", [True, False], ids=["it holds", "it does not"])
def test_touched_empty_account_is_deleted_before_next_transaction(
    tmp_path, listed, holds
):
    """EIP-161 applies within a block, so authorizing such an account earns
    no refund.
    """
    genesis = genesis_with([b""] * 4)
    poor = address_of(POOR)
    if listed:
        genesis = replace(genesis, alloc={**genesis.alloc, poor: GenesisAccount()})
    signed = authorization(POOR, CONTRACTS[0], 0 if holds else 5)
    touches = Draft(poor, gas=21_000)
    delegates = Draft(
        UNUSED, type=SET_CODE_TX_TYPE, gas=100_000, authorizations=[signed]
    )
    first = PyEvmExecutor(tmp_path / "first", genesis)
    second = open_executor("native", tmp_path / "second", genesis)
    pair = Pair(first, second, genesis)
    done = pair.block([Planned("alice", touches), Planned("bob", delegates)])
    assert done.gas_used == (21_000, 21_000 + 25_000)
    assert bool(pair.chain.view().code(poor)) == holds
    first.close()
    second.close()


def test_executors_agree_on_shop_contract_orders(tmp_path):
    """Deploy and stock the shop contract, then place orders, some of which fail."""
    genesis = genesis_for()
    both = open_executor("native", tmp_path, genesis, verify_with="pyevm")
    chain = LocalChain(both, genesis)
    draft = Draft(data=load_artifact().bytecode, gas=10_000_000)
    created, receipt = chain.send("alice", draft)
    assert receipt.succeeded
    shop = created.created[0]

    def call(word: str, name: str, *arguments: object, value: int = 0) -> bool:
        data = encode_call(name, *arguments)
        draft = Draft(shop, data=data, value=value, gas=500_000)
        return chain.send(word, draft)[1].succeeded

    for kind in range(3):
        assert call("alice", "add_option", kind, "plain")
    assert call("alice", "set_prices", [(0, 0, 0, 1_000)])
    assert call("alice", "adjust_stock", [(0, 0, 0, 3)])
    assert call("bob", "set_profile", b"\1\4sealed" * 10)
    order = (0, 0, 0, 1, 2_000)
    assert [
        call("bob", "place", *order, keccak256(bytes((n,))), b"", value=1_000)
        for n in (1, 1, 2, 3, 4)
    ] == [True, False, True, True, False]
    assert call("bob", "cancel", 1)
    assert call("bob", "withdraw")
    assert not call("carol", "mould", 2)
    both.close()


def test_executors_agree_on_creation_with_insufficient_balance():
    """The contract has 5 wei, creates contracts with 1 wei each, and calls itself."""
    create = "5f5f6001f0"
    create2 = "5a5f5f6001f5"  # The salt is the remaining gas.
    call_itself = "5f5f5f5f5f305af1"
    for making in (create, create2):
        code = bytes.fromhex(making + "5f55" + call_itself + "00")
        calling = Planned("alice", Draft(CONTRACTS[1], gas=900_000))
        compare([b"", code, b"", b""], [[calling]], b"")


def test_malformed_delegation_in_genesis_is_treated_as_plain_code():
    codes = [bytes.fromhex(code) for code in ("ef0100", "ef01", "ef0101" + "00" * 20)]
    calls = [Planned("alice", Draft(at, gas=90_000)) for at in CONTRACTS[:3]]
    compare([*codes, b""], [calls, [SOUND]], b"")


def test_tracing_create2_with_huge_memory_does_not_read_initcode():
    """The code calls CREATE2 with a terabyte of memory."""
    code = bytes.fromhex("5f" + "65010000000000" + "5f5ff500")
    calling = Planned("alice", Draft(CONTRACTS[1], gas=900_000))
    compare([b"", code, b"", b""], [[calling]], b"")


@pytest.mark.slow
def test_opcode_names_in_traces_match_across_executors():
    """Each opcode, including those of later forks, is run as one-byte initcode."""
    plans = [
        Planned("alice", Draft(data=bytes([opcode]), gas=60_000))
        for opcode in range(256)
    ]
    compare([b"", b"", b"", b""], [plans], b"")
