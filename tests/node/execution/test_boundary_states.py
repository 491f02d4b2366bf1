"""Tests that the executors agree, and conserve ether, on states with extreme values."""

import json
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from chandlery.node.chain.block import MAX_BASE_FEE_WEI, Block
from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.chain.transaction import decode_transaction
from chandlery.node.execution.executor import (
    TOUCHED_STATE_TRACER,
    BlockInvalid,
    TracerConfig,
)
from chandlery.node.execution.select import open_dev_executor
from tests.node.execution.assembler import call_to, code
from tests.node.execution.boundary_states import (
    CONTRACTS,
    MAX,
    PRECOMPILES,
    PROPOSER,
    random_genesis,
    random_transactions,
)
from tests.node.execution.differential import LIMITS, Pair
from tests.node.execution.local_chain import genesis_for
from tests.node.execution.signing import Draft, address_of

pytest.importorskip("chandlery_native", reason="the native executor is not installed")


@contextmanager
def both_executors(genesis):
    with (
        closing(open_dev_executor("native", genesis)) as native,
        closing(open_dev_executor("pyevm", genesis)) as pyevm,
    ):
        yield Pair(native, pyevm, genesis)


def add_block(pair, transactions):
    """Commit a block on both executors, and check that only fees were burned."""
    built = pair.build_signed(transactions)
    block = Block.decode(built.block)
    base_fee = block.header.base_fee_per_gas
    tracer = TracerConfig(TOUCHED_STATE_TRACER)
    traces = pair.chain.view().trace_block(built.block, tracer)
    for raw, gas, trace in zip(
        block.transactions, built.execution_result.gas_used, traces, strict=True
    ):
        accounts = trace["accounts"]
        burned = sum(wei(a["before"]) - wei(a["after"]) for a in accounts.values())
        if burned != gas * base_fee:
            tip = gas * (
                decode_transaction(raw).effective_gas_price(base_fee) - base_fee
            )
            proposer = accounts["0x" + block.header.coinbase.hex()]
            assert wei(proposer["after"]) + tip > MAX
            assert burned == gas * base_fee + tip
    pair.commit(built)
    return block


def wei(account):
    return int(account["balance"], 16) if account else 0


def run_seed(seed):
    """Compare three random blocks, and return their number of transactions."""
    random = Random(seed)
    included = 0
    with both_executors(random_genesis(random)) as pair:
        for _ in range(3):
            base_fee = pair.chain.env().base_fee_per_gas
            transactions = random_transactions(random, pair.chain.view(), base_fee)
            included += len(add_block(pair, transactions).transactions)
    return included


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(60), marks=pytest.mark.slow),
        pytest.param(range(60, 1_000), marks=pytest.mark.long),
    ],
)
def test_executors_agree_and_conserve_ether_on_random_boundary_states(seeds):
    included = 0
    for seed in seeds:
        try:
            included += run_seed(seed)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    assert included > 3 * len(seeds)


FULL = GenesisAccount(MAX - 8)
"""The balance of the developer account of `geth --dev`."""
RICH = CONTRACTS[0]
PAYER = CONTRACTS[1]
ALICE = address_of("alice")
OVERFLOWS = {
    "transfer": ({RICH: FULL}, Draft(RICH, value=10**18)),
    "selfdestruct": (
        {RICH: FULL, PAYER: GenesisAccount(10, code=code(RICH, "SELFDESTRUCT"))},
        Draft(PAYER),
    ),
    "refund": (
        {ALICE: FULL, PAYER: GenesisAccount(10**14, code=call_to(ALICE, 0, 10**14))},
        Draft(PAYER),
    ),
    "tip": ({address_of(PROPOSER): FULL}, Draft(RICH)),
    "fee": ({ALICE: FULL}, Draft(RICH, max_fee=2**127)),
}


def overflow_case(name):
    alloc, draft = OVERFLOWS[name]
    genesis = genesis_for()
    return replace(genesis, alloc={**genesis.alloc, **alloc}), draft.sign("alice")


@pytest.mark.parametrize("name", OVERFLOWS)
def test_executors_agree_and_conserve_ether_when_an_amount_overflows(name):
    genesis, transaction = overflow_case(name)
    with both_executors(genesis) as pair:
        block = add_block(pair, [transaction])
    assert len(block.transactions) == (0 if name == "fee" else 1)


RELEASED_BLOCKS = json.loads(
    Path(__file__).with_name("overflow_blocks.json").read_text()
)
"""The blocks that each executor of release b02a520 built for the cases that it got
wrong.
"""


@pytest.mark.parametrize("case", RELEASED_BLOCKS)
def test_block_of_an_earlier_release_replays_but_is_refused_as_a_proposal(case):
    kind, name = case.split()
    genesis, _ = overflow_case(name)
    block = bytes.fromhex(RELEASED_BLOCKS[case])
    with closing(open_dev_executor(kind, genesis)) as executor:
        with pytest.raises(BlockInvalid):
            executor.execute(block, LIMITS.timeout_ms)
        assert (
            executor.execute(block).state_root == Block.decode(block).header.state_root
        )


@pytest.mark.parametrize(
    ("precompile", "program"),
    [
        (GenesisAccount(), call_to(PRECOMPILES[0], gas=0)),
        (
            GenesisAccount(code=b"\xef\x01\x00" + RICH),
            code(0, 0, 0, 0, PRECOMPILES[0], "GAS", "DELEGATECALL"),
        ),
    ],
    ids=["empty", "delegated"],
)
def test_executors_agree_on_a_genesis_account_at_a_precompile(precompile, program):
    genesis = genesis_for()
    alloc = {PRECOMPILES[0]: precompile, PAYER: GenesisAccount(code=program)}
    with both_executors(replace(genesis, alloc={**genesis.alloc, **alloc})) as pair:
        assert add_block(pair, [Draft(PAYER).sign("alice")]).transactions


def test_base_fee_stops_rising_at_64_bits():
    genesis = genesis_for(consensus=ConsensusConfig(gas_limit=21_000))
    genesis = replace(
        genesis, alloc={**genesis.alloc, ALICE: FULL}, base_fee_per_gas=MAX_BASE_FEE_WEI
    )
    with both_executors(genesis) as pair:
        for nonce in range(4):
            draft = Draft(RICH, nonce, gas=21_000, max_fee=2**70)
            block = add_block(pair, [draft.sign("alice")])
    assert block.transactions
    assert block.header.base_fee_per_gas == MAX_BASE_FEE_WEI
