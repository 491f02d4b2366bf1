"""Tests that both dev executors give the same results for the same operations."""

from collections.abc import Callable

import pytest

from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.chain.transaction import TxSummary
from chandlery.node.execution.dev import DevExecutor
from chandlery.node.execution.executor import (
    AccountOverride,
    BlockEnv,
    ExecutorFailed,
    UnknownState,
)
from chandlery.node.execution.select import open_dev_executor
from tests.node.execution.dev_pair import CODES, LIMITS, DevPair, marked
from tests.node.execution.local_chain import LocalChain, genesis_for
from tests.node.execution.signing import Draft, address_of

pytest.importorskip("eth", reason="py-evm is not installed")
chandlery_native = pytest.importorskip(
    "chandlery_native", reason="the native executor is not installed"
)

KINDS = ("native", "pyevm")
STEPS = 60
SEEDS = range(6)
AT = address_of("nobody")


def opener(kind: str) -> Callable[[Genesis], DevExecutor]:
    return lambda genesis: open_dev_executor(kind, genesis)


@pytest.fixture(params=KINDS)
def chain(request):
    genesis = genesis_for()
    executor = open_dev_executor(request.param, genesis)
    yield LocalChain(executor, genesis)
    executor.close()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.slow
def test_executors_agree_on_random_state_edits_rewinds_and_impersonation(seed):
    pair = DevPair([opener(kind) for kind in KINDS], seed)
    for _ in range(STEPS):
        pair.step()
    assert pair.rewinds
    assert pair.refusals
    assert pair.impersonated


@pytest.mark.parametrize("fork", [f for f in Hardfork if f != Hardfork.PRAGUE])
def test_executors_agree_on_random_edits_and_rewinds_in_non_prague_hardforks(fork):
    pair = DevPair([opener(kind) for kind in KINDS], fork, fork)
    for _ in range(STEPS):
        pair.step()


def test_rewind_restores_state_across_more_than_a_thousand_edits(chain):
    executor = chain.executor
    first = executor.mark()
    dumps = {}
    for at in range(1, 1_200):
        executor.edit({AT: AccountOverride(balance=at, state_diff={at % 7: at})})
        if at in (1, 100, 1_150):
            dumps[executor.mark()] = executor.dump()
    before = chain.header.digest
    chain.add()
    for mark, dump in reversed(dumps.items()):
        executor.rewind(mark)
        assert executor.dump() == dump
        balance = dump[AT].balance
        assert executor.view(before).balance(AT) == balance
    executor.rewind(first)
    assert AT not in executor.dump()


@pytest.mark.slow
def test_state_older_than_a_thousand_blocks_is_readable(chain):
    chain.executor.edit({AT: AccountOverride(balance=5)})
    old = chain.header.digest
    for _ in range(1_100):
        chain.add()
    assert chain.executor.view(old).balance(AT) == 5
    chain.executor.edit({AT: AccountOverride(balance=6)})
    assert chain.executor.view(old).balance(AT) == 5
    assert chain.view().balance(AT) == 6


def test_rewinding_state_edits_restores_the_earlier_contract_code(chain):
    executor = chain.executor
    executor.edit({AT: AccountOverride(code=CODES[1])})
    mark = executor.mark()
    executor.edit({AT: AccountOverride(code=CODES[2])})
    executor.edit({address_of("other"): AccountOverride(code=CODES[1])})
    executor.rewind(mark)
    assert chain.view().code(AT) == CODES[1]
    executor.edit({AT: AccountOverride(code=CODES[2])})
    assert chain.view().code(AT) == CODES[2]


@pytest.mark.parametrize("mark", [0, 99])
def test_rewind_to_an_unknown_checkpoint_fails(chain, mark):
    with pytest.raises(ExecutorFailed, match="to go back to"):
        chain.executor.rewind(mark)
    chain.add()


def test_state_edit_discards_uncommitted_blocks(chain):
    built = chain.build([])
    chain.executor.edit({AT: AccountOverride(balance=1)})
    with pytest.raises(UnknownState):
        chain.executor.commit(built.execution_result.digest)


def test_native_state_view_keeps_its_values_after_the_executor_is_rewound(chain):
    mark = chain.executor.mark()
    chain.executor.edit({AT: AccountOverride(balance=7, state_diff={1: 2})})
    view = chain.view()
    chain.executor.rewind(mark)
    assert chain.view().balance(AT) == 0
    if chain.executor.name == "native":
        assert (view.balance(AT), view.slot(AT, 1)) == (7, 2)


def test_impersonated_contract_account_can_send_a_transaction(chain):
    executor = chain.executor
    executor.edit({AT: AccountOverride(code=CODES[1], balance=10**18)})
    raw = marked(AT, Draft(to=address_of("bob"), value=3))
    [info] = executor.recover_senders([raw])
    assert isinstance(info, TxSummary)
    assert info.sender == AT
    chain.add(raw)
    assert chain.view().nonce(AT) == 1


def test_real_signature_with_s_replaced_by_impersonation_marker_is_rejected(chain):
    raw = Draft(to=AT).sign("alice")
    forged = raw[:-32] + marked(AT, Draft(to=AT))[-32:]
    [info] = chain.executor.recover_senders([forged])
    assert info.kind == "bad_signature"


def test_changing_chain_id_rejects_transactions_signed_for_the_old_one(chain):
    raw = Draft(to=AT).sign("alice")
    assert isinstance(chain.executor.recover_senders([raw])[0], TxSummary)
    chain.executor.set_chain_id(5)
    [info] = chain.executor.recover_senders([raw])
    assert info.kind == "wrong_chain"
    chain.executor.edit({AT: AccountOverride(code=CODES[2])})
    chain.add(Draft(to=AT, chain_id=5).sign("alice"))
    assert chain.view().slot(AT, 1) == 5


def test_built_header_uses_the_given_block_environment(chain):
    env = BlockEnv(
        number=1,
        timestamp=chain.header.timestamp,
        coinbase=AT,
        gas_limit=1_000_000,
        base_fee_per_gas=0,
        prev_randao=b"\xab" * 32,
    )
    built = chain.executor.build(chain.header, env, [], LIMITS)
    chain.commit(built)
    header = chain.header
    assert (header.coinbase, header.prev_randao) == (AT, b"\xab" * 32)
    assert (header.base_fee_per_gas, header.gas_limit) == (0, 1_000_000)
