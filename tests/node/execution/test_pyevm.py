"""Tests that the reference executor implements `node.execution.executor`."""

from dataclasses import replace
from pathlib import Path
from shutil import copytree

import pytest

from chandlery.node.chain.block import Block, decode_receipt
from chandlery.node.chain.contracts import VALIDATOR_CONTRACT_ADDRESS
from chandlery.node.chain.genesis_state import compute_state_root
from chandlery.node.chain.transaction import TxSummary
from chandlery.node.execution.executor import (
    MAX_UNCOMMITTED_BLOCKS,
    BlockInvalid,
    BuildLimits,
    ErrorKind,
    ExecutionTimeout,
    ExecutorFailed,
    TxError,
    UnknownState,
)
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.execution.reference.store import FLUSH_THRESHOLD_BLOCKS
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Hash32
from tests.node.execution.assembler import code
from tests.node.execution.local_chain import PURSE, LocalChain, genesis_for
from tests.node.execution.signing import Draft, address_of

COUNTER = bytes.fromhex("5f54600101805f55005b")  # adds 1 to slot 0
LOOP = bytes.fromhex("5b5f56")


@pytest.fixture
def genesis():
    return genesis_for()


@pytest.fixture
def executor(tmp_path: Path, genesis):
    executor = PyEvmExecutor(tmp_path, genesis)
    yield executor
    executor.close()


@pytest.fixture
def chain(executor: PyEvmExecutor, genesis):
    return LocalChain(executor, genesis)


def pay(word: str, nonce: int = 0, value: int = 1, **more: int) -> bytes:
    return Draft(address_of("bob"), nonce, value=value, gas=21_000, **more).sign(word)


def test_the_genesis_state_has_the_root_of_the_genesis_header(chain, genesis):
    assert genesis.header.state_root == compute_state_root(genesis.alloc)
    assert chain.executor.head == (0, genesis.digest)
    assert chain.view().balance(address_of("alice")) == PURSE
    assert chain.view().code(VALIDATOR_CONTRACT_ADDRESS)


def test_sender_recovery_returns_transaction_sender_nonce_gas_and_fees(executor):
    raw = Draft(address_of("bob"), 7, value=5, gas=30_000).sign("alice")
    info, error = executor.recover_senders([raw, b"\xff"])
    assert info == TxSummary(
        keccak256(raw),
        address_of("alice"),
        7,
        30_000,
        10**10,
        10**9,
        5 + 30_000 * 10**10,
    )
    assert isinstance(error, TxError)
    assert error.kind == ErrorKind.MALFORMED


def test_a_transfer_moves_the_value_and_pays_the_fees(chain):
    executed = chain.add(pay("alice", value=100))
    header = chain.header
    fee = 21_000 * (header.base_fee_per_gas + 10**9)
    alice, bob = address_of("alice"), address_of("bob")
    assert chain.view().accounts([alice, bob]) == [
        (1, PURSE - 100 - fee),
        (0, PURSE + 100),
    ]
    assert chain.view().balance(header.coinbase) == PURSE + 21_000 * 10**9
    assert executed.touched == ((alice, 1, PURSE - 100 - fee),)
    assert executed.gas_used == (21_000,)
    assert decode_receipt(executed.receipts[0]).succeeded


def test_total_balance_is_conserved_except_for_burned_base_fee(chain):
    chain.add(pay("alice"), pay("carol"), pay("dave"))
    accounts = [address_of(word) for word in ("alice", "bob", "carol", "dave", "v1")]
    total = sum(chain.view().balance(at) for at in accounts)
    burned = 3 * 21_000 * chain.header.base_fee_per_gas
    assert total + burned == 5 * PURSE


def test_built_block_gives_same_state_root_on_another_executor(
    chain, genesis, tmp_path
):
    at = chain.deploy(COUNTER)
    chain.add(Draft(at).sign("bob"), Draft(at).sign("carol"), pay("dave"))
    other = PyEvmExecutor(tmp_path / "other", genesis)
    for block in chain.blocks:
        executed = other.execute(block)
        assert executed.state_root == Block.decode(block).header.state_root
        other.commit(executed.digest)
    assert other.view(chain.header.digest).slot(at, 0) == 2
    other.close()


def test_execute_returns_cached_result_for_a_built_block(chain):
    built = chain.build([pay("alice")])
    assert chain.executor.execute(built.block) is built.execution_result


def test_sibling_blocks_have_independent_state(chain):
    first = chain.build([pay("alice", value=1)])
    second = chain.build([pay("alice", value=2)])
    third = chain.build([])
    assert len({b.execution_result.digest for b in (first, second, third)}) == 3
    chain.executor.discard(first.execution_result.digest)
    chain.commit(second)
    assert chain.view().balance(address_of("bob")) == PURSE + 2


def test_commit_discards_sibling_blocks(chain):
    first, second = chain.build([pay("alice")]), chain.build([])
    chain.commit(second)
    with pytest.raises(UnknownState):
        chain.executor.commit(first.execution_result.digest)


def test_recommitting_or_discarding_a_committed_block_keeps_its_state(chain):
    built = chain.build([pay("alice")])
    chain.commit(built)
    chain.executor.commit(built.execution_result.digest)
    chain.executor.discard(built.execution_result.digest)
    chain.executor.discard(Hash32(bytes(32)))
    assert chain.view().nonce(address_of("alice")) == 1


def test_reading_the_state_of_an_uncommitted_block_raises_an_error(chain):
    built = chain.build([])
    with pytest.raises(UnknownState):
        chain.executor.view(built.execution_result.digest)
    with pytest.raises(UnknownState):
        chain.executor.execute(_on_unknown_parent(built.block))


def _on_unknown_parent(block: bytes) -> bytes:
    decoded = Block.decode(block)
    header = replace(decoded.header, parent_hash=Hash32(bytes(32)))
    return Block(header, decoded.transactions).encode()


def test_oldest_uncommitted_block_is_evicted_when_too_many_are_built(chain):
    built = [
        chain.build([pay("alice", value=n)]) for n in range(MAX_UNCOMMITTED_BLOCKS)
    ]
    chain.build([])
    with pytest.raises(UnknownState):
        chain.executor.commit(built[0].execution_result.digest)
    chain.commit(built[1])


def test_commit_of_block_that_does_not_extend_the_head_fails(chain):
    chain.add()
    old = chain.executor.build(
        chain.genesis.header, replace(chain.env(), number=2), [], _limits()
    )
    with pytest.raises(ExecutorFailed):
        chain.executor.commit(old.execution_result.digest)


def _limits(**changes: int) -> BuildLimits:
    return replace(BuildLimits(30_000_000, 1_000_000, 60_000), **changes)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("state_root", bytes(32)),
        ("transactions_root", bytes(32)),
        ("receipts_root", bytes(32)),
        ("logs_bloom", bytes(255) + b"\1"),
        ("gas_used", 1),
        ("extra_data", bytes(32)),
    ],
)
def test_header_with_wrong_execution_results_is_invalid(chain, field, value):
    block = Block.decode(chain.build([pay("alice")]).block)
    forged = Block(replace(block.header, **{field: value}), block.transactions)
    with pytest.raises(BlockInvalid, match=field.replace("_", " ")[:5]):
        chain.executor.execute(forged.encode())


@pytest.mark.parametrize(
    ("raw", "kind"),
    [
        (pay("alice", nonce=1), ErrorKind.NONCE_TOO_HIGH),
        (pay("stranger"), ErrorKind.INSUFFICIENT_FUNDS),
        (pay("alice", max_fee=1, priority_fee=1), ErrorKind.FEE_TOO_LOW),
        (b"\x02", ErrorKind.MALFORMED),
        (Draft(chain_id=1).sign("alice"), ErrorKind.WRONG_CHAIN),
    ],
    ids=["nonce", "funds", "fee", "form", "chain"],
)
def test_a_block_with_an_invalid_transaction_is_invalid(chain, raw, kind):
    built = chain.build([pay("bob")])
    chain.executor.discard(built.execution_result.digest)
    block = Block.decode(built.block)
    forged = Block(block.header, (*block.transactions, raw)).encode()
    with pytest.raises(BlockInvalid, match=f"transaction 1: {kind}"):
        chain.executor.execute(forged)


def test_block_reusing_a_built_header_with_other_transactions_is_invalid(chain):
    block = Block.decode(chain.build([pay("bob")]).block)
    forged = Block(block.header, (pay("alice"),)).encode()
    with pytest.raises(BlockInvalid, match="not those of the header"):
        chain.executor.execute(forged)


def test_undecodable_block_is_invalid(executor):
    with pytest.raises(BlockInvalid):
        executor.execute(b"\xc0")


def test_build_skips_invalid_transactions_and_reports_rejected_ones(chain):
    raws = [
        pay("alice"),
        pay("stranger"),
        pay("alice", nonce=2),
        pay("alice"),
        pay("alice", nonce=1),
        b"junk",
    ]
    built = chain.build(raws)
    assert built.included_transaction_indexes == (0, 4)
    assert [(at, error.kind) for at, error in built.refused_transactions] == [
        (1, ErrorKind.INSUFFICIENT_FUNDS),
        (3, ErrorKind.NONCE_TOO_LOW),
        (5, ErrorKind.UNSUPPORTED_TYPE),
    ]
    assert Block.decode(built.block).transactions == (raws[0], raws[4])


def test_build_respects_gas_and_byte_limits(chain):
    raws = [pay("alice"), pay("carol"), pay("dave")]
    assert chain.build(raws, _limits(max_gas=42_000)).included_transaction_indexes == (
        0,
        1,
    )
    room = len(raws[0]) + len(raws[2])
    assert (
        len(chain.build(raws, _limits(max_bytes=room)).included_transaction_indexes)
        == 2
    )
    assert chain.build(raws, _limits(timeout_ms=0)).included_transaction_indexes == ()


def test_build_skips_transaction_that_exceeds_the_time_limit(chain):
    at = chain.deploy(LOOP)
    endless = Draft(at, gas=29_000_000).sign("bob")
    built = chain.build([endless, pay("carol")], _limits(timeout_ms=100))
    assert [error.kind for _, error in built.refused_transactions] == [
        ErrorKind.TIMED_OUT_OR_CRASHED
    ]
    both = chain.build([pay("carol"), endless], _limits(timeout_ms=100))
    assert both.included_transaction_indexes == (0,)
    chain.commit(both)
    assert chain.view().nonce(address_of("bob")) == 0


def test_state_survives_a_restart(tmp_path, genesis):
    executor = PyEvmExecutor(tmp_path / "again", genesis)
    chain = LocalChain(executor, genesis)
    at = chain.deploy(COUNTER)
    chain.send("bob", Draft(at))
    executor.close()
    again = PyEvmExecutor(tmp_path / "again", genesis)
    assert again.head == (chain.header.number, chain.header.digest)
    assert again.view(chain.header.digest).slot(at, 0) == 1
    grown = LocalChain(again, genesis)
    grown.header = chain.header
    grown.send("bob", Draft(at))
    assert grown.view().slot(at, 0) == 2
    again.close()


def test_unflushed_blocks_are_replayed_to_the_same_state(tmp_path, genesis):
    executor = PyEvmExecutor(tmp_path / "lost", genesis)
    chain = LocalChain(executor, genesis)
    for nonce in range(FLUSH_THRESHOLD_BLOCKS + 3):
        chain.add(pay("alice", nonce))
    durable, _ = executor.head
    assert 0 < durable < chain.header.number
    copytree(tmp_path / "lost", tmp_path / "found")  # The copy simulates a crash.
    executor.close()
    again = PyEvmExecutor(tmp_path / "found", genesis)
    assert again.head[0] == durable
    for block in chain.blocks[durable:]:
        again.commit(again.execute(block).digest)
    assert again.view(chain.header.digest).nonce(address_of("alice")) == len(
        chain.blocks
    )
    again.close()


def test_blocks_below_the_head_can_be_executed_again(chain):
    chain.add(pay("alice"))
    first = chain.blocks[0]
    chain.add(pay("alice", 1))
    assert chain.executor.execute(first).gas_used == (21_000,)
    chain.add(pay("alice", 2))


def test_state_of_earlier_blocks_stays_readable_after_new_commits(chain):
    headers = [chain.header]
    for nonce in range(3):
        chain.add(pay("alice", nonce))
        headers.append(chain.header)
    nonces = [
        chain.executor.view(header.digest).nonce(address_of("alice"))
        for header in headers
    ]
    assert nonces == [0, 1, 2, 3]


def test_opening_a_state_database_with_a_different_genesis_fails(tmp_path, genesis):
    PyEvmExecutor(tmp_path / "state", genesis).close()
    with pytest.raises(ExecutorFailed, match="another network"):
        PyEvmExecutor(tmp_path / "state", genesis_for(validators=("v2",)))


def test_blockhash_returns_the_parent_hash(chain):
    at = chain.deploy(bytes.fromhex("60014303405f5500"))  # It stores the parent's hash.
    parent = chain.header.digest
    chain.send("alice", Draft(at))
    assert chain.view().slot(at, 0) == int.from_bytes(parent, "big")


def test_history_and_beacon_root_contracts_are_updated_each_block(chain):
    genesis_hash = chain.header.digest
    chain.add()
    history = bytes.fromhex("0000f90827f1c53a10cb7a02335b175320002935")
    roots = bytes.fromhex("000f3df6d732807ef1319fb7b8bb8522d0beac02")
    timestamp = chain.header.timestamp
    assert chain.view().slot(history, 0) == int.from_bytes(genesis_hash, "big")
    assert chain.view().slot(roots, timestamp % 8191) == timestamp


def test_consecutive_blocks_may_have_the_same_timestamp(chain):
    first = chain.executor.build(
        chain.header, replace(chain.env(), timestamp=5), [], _limits()
    )
    chain.commit(first)
    second = chain.executor.build(
        chain.header, replace(chain.env(), timestamp=5), [], _limits()
    )
    assert chain.commit(second).validators == chain.genesis.validators.addresses


def test_block_that_timed_out_succeeds_when_retried_without_a_time_limit(
    chain, tmp_path
):
    other = PyEvmExecutor(tmp_path / "other", chain.genesis)
    built = chain.build([Draft(address_of("bob"), value=1).sign("alice")])
    with pytest.raises(ExecutionTimeout, match="block 1 runs longer"):
        other.execute(built.block, time_ms=0)
    assert other.execute(built.block) == built.execution_result
    other.close()


def test_slow_precompile_call_raises_execution_timeout(chain, tmp_path):
    """In Python, an alt_bn128 pairing or a large MODEXP blocks the interpreter."""
    pairing = code(32, 0, 10 * 192, 0, 0, 8, "GAS", "CALL")
    # A longer exponent would cost more gas than the call has, and so fail at once.
    sizes = code(32, 0, "MSTORE", 2**18, 32, "MSTORE", 32, 64, "MSTORE")
    power = sizes + code(32, 0, 2**20, 0, 0, 5, "GAS", "CALL")
    for runtime in (pairing, power):
        at = chain.deploy(runtime)
        other = PyEvmExecutor(tmp_path / at.hex(), chain.genesis)
        for block in chain.blocks:
            other.commit(other.execute(block).digest)
        nonce = chain.view().nonce(address_of("alice"))
        sent = Draft(at, nonce, gas=25_000_000, max_fee=10**12).sign("alice")
        built = chain.build([sent])
        assert built.included_transaction_indexes == (0,)
        with pytest.raises(ExecutionTimeout):
            other.execute(built.block, time_ms=100)
        chain.commit(built)
        other.close()
