"""A test chain that builds, executes and commits blocks on one executor."""

from collections.abc import Sequence
from dataclasses import replace

from chandlery.node.chain.block import (
    Block,
    Header,
    Receipt,
    decode_receipt,
    derive_prev_randao,
)
from chandlery.node.chain.genesis import ConsensusConfig, Genesis, make_genesis
from chandlery.node.chain.hardforks import ForkActivation
from chandlery.node.execution.executor import (
    BlockEnv,
    BuildLimits,
    BuiltBlock,
    ExecutionResult,
    Executor,
    StateView,
)
from chandlery.node.primitives.types import Address
from tests.node.execution.assembler import initcode
from tests.node.execution.signing import CHAIN_ID, Draft, address_of

WORDS = ("alice", "bob", "carol", "dave")
PURSE = 10**24
GENESIS_TIME = 1_700_000_000
LIMITS = BuildLimits(max_gas=30_000_000, max_bytes=1_000_000, timeout_ms=60_000)
PRAGUE = ConsensusConfig(fork_schedule=(ForkActivation(0, "prague"),))


def genesis_for(
    words: Sequence[str] = WORDS,
    validators: Sequence[str] = ("v1",),
    consensus: ConsensusConfig | None = None,
) -> Genesis:
    """Return a genesis in which each named account has a balance of PURSE."""
    return make_genesis(
        CHAIN_ID,
        [address_of(word) for word in validators],
        {address_of(word): PURSE for word in {*words, *validators}},
        consensus or PRAGUE,
        GENESIS_TIME,
    )


class LocalChain:
    """A chain that grows one block at a time. `header` is its head."""

    def __init__(self, executor: Executor, genesis: Genesis) -> None:
        self.executor = executor
        self.genesis = genesis
        self.header: Header = genesis.header
        self.blocks: list[bytes] = []

    def env(self, coinbase: Address | None = None) -> BlockEnv:
        """Return the environment of the next block."""
        number = self.header.number + 1
        return BlockEnv(
            number=number,
            timestamp=self.header.timestamp + 1,
            coinbase=coinbase or self.genesis.validators.addresses[0],
            gas_limit=self.genesis.consensus.gas_limit,
            base_fee_per_gas=self.genesis.consensus.header_rules.base_fee_after(
                self.header
            ),
            prev_randao=derive_prev_randao(self.header.digest, number),
        )

    def build(self, raws: Sequence[bytes], limits: BuildLimits = LIMITS) -> BuiltBlock:
        """Build a block on the head without committing it."""
        return self.executor.build(self.header, self.env(), raws, limits)

    def commit(self, built: BuiltBlock) -> ExecutionResult:
        """Commit the block as the new head."""
        self.executor.commit(built.execution_result.digest)
        self.header = Block.decode(built.block).header
        self.blocks.append(built.block)
        return built.execution_result

    def add(self, *raws: bytes) -> ExecutionResult:
        """Commit a block, asserting that it includes all the transactions."""
        built = self.build(raws)
        assert len(built.included_transaction_indexes) == len(raws), (
            built.refused_transactions
        )
        return self.commit(built)

    def send(self, word: str, draft: Draft) -> tuple[ExecutionResult, Receipt]:
        """Commit a block with one transaction from the account, filling in
        its nonce.
        """
        nonce = self.view().nonce(address_of(word))
        executed = self.add(replace(draft, nonce=nonce).sign(word))
        return executed, decode_receipt(executed.receipts[0])

    def deploy(self, runtime: bytes, word: str = "alice") -> Address:
        """Deploy the runtime code and return the contract's address."""
        draft = Draft(data=initcode(runtime), gas=5_000_000)
        executed, receipt = self.send(word, draft)
        assert receipt.succeeded
        return Address(executed.created[0])

    def view(self) -> StateView:
        """Return a view of the state at the head."""
        return self.executor.view(self.header.digest)
