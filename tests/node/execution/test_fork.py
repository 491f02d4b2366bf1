"""Tests that a fork behaves as the original chain would have."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import pytest

from chandlery.contract_testing.devchain.fork_executor import LazyForkExecutor
from chandlery.contract_testing.devchain.fork_origin import (
    UpstreamChain,
    header_from_json,
)
from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.genesis import Genesis
from chandlery.node.execution.dev import (
    DevExecutor,
    FetchedRemoteState,
    MissingRemoteState,
    RemoteAccount,
)
from chandlery.node.execution.executor import AccountOverride
from chandlery.node.execution.select import open_dev_executor, open_forked_executor
from chandlery.node.upstream.client import RpcFailure, RpcRequest
from tests.node.execution.dev_pair import (
    CONTRACTS,
    EVERYONE,
    LIMITS,
    SLOTS,
    DevPair,
)

KINDS = ("native", "pyevm")
STEPS = 60
SEEDS = range(4)


class Neighbour(UpstreamChain):
    """A fake remote origin that serves another executor's genesis state."""

    def __init__(self, kind: str, genesis: Genesis) -> None:
        self._executor = open_dev_executor(kind, genesis)
        self._view = self._executor.view(genesis.digest)
        self.fetched: list[MissingRemoteState] = []
        self.fork_block_header = genesis.header

    def fetch_missing_state(self, missing: MissingRemoteState) -> FetchedRemoteState:
        self.fetched.append(missing)
        view = self._view
        accounts = {
            at: RemoteAccount(view.nonce(at), view.balance(at), view.code(at))
            for at in missing.accounts
        }
        slots = {(at, slot): view.slot(at, slot) for at, slot in missing.slots}
        return FetchedRemoteState(accounts, slots)

    def request_batch_with_cache(
        self, questions: Sequence[RpcRequest], block: int | None = None
    ) -> list[Any]:
        """Reject all requests, so that nothing is prefetched."""
        return [RpcFailure(-32601, "the method is not available") for _ in questions]

    def cached_state(self) -> FetchedRemoteState:
        return FetchedRemoteState()

    def close(self) -> None:
        self._executor.close()


class ForkPair(DevPair):
    """A chain and a fork of its genesis state. Their state roots differ, so each builds
    on its own headers.
    """

    def __init__(self, kind: str, seed: int) -> None:
        super().__init__([lambda genesis: open_dev_executor(kind, genesis)], seed)
        first = self.genesis.header
        block = {"hash": "0x" + first.digest.hex(), "timestamp": hex(first.timestamp)}
        inner = open_forked_executor(kind, self.genesis, header_from_json(block))
        self.origin = Neighbour(kind, self.genesis)
        self.executors.append(LazyForkExecutor(inner, self.origin))
        self.chains = [[first], [first]]
        self.kept: list[tuple[int, ...]] = []

    def each(self, ask: Callable[[DevExecutor, list[Header]], Any]) -> Any:
        """Query both executors and assert that they agree."""
        pairs = zip(self.executors, self.chains, strict=True)
        first, second = (ask(executor, chain) for executor, chain in pairs)
        assert first == second
        return first

    def step(self) -> None:
        self.random.choice((self.edit, self.block, self.block, self.keep, self.back))()
        at = self.random.randrange(len(self.headers))
        for height in (at, -1):
            self.each(partial(_state, height))

    def block(self) -> None:
        env = self.env()
        raws = [self.transaction() for _ in range(self.random.randint(0, 4))]

        def made(executor: DevExecutor, chain: list[Header]) -> Any:
            built = executor.build(chain[-1], env, raws, LIMITS)
            executor.discard(built.execution_result.digest)
            executed = executor.execute(built.block)
            executor.commit(executed.digest)
            chain.append(Block.decode(built.block).header)
            refused = [(at, error.kind) for at, error in built.refused_transactions]
            told = executed.receipts, executed.gas_used, executed.touched
            return built.included_transaction_indexes, refused, told

        self.each(made)
        self.headers = self.chains[0]

    def keep(self) -> None:
        marks = [executor.mark() for executor in self.executors]
        self.kept.append((len(self.headers), *marks))

    def back(self) -> None:
        if not self.kept:
            return
        at = self.random.randrange(len(self.kept))
        height, *marks = self.kept[at]
        del self.kept[at:]
        for executor, chain, mark in zip(
            self.executors, self.chains, marks, strict=True
        ):
            executor.rewind(mark)
            del chain[height:]
        self.rewinds += 1


def _state(height: int, executor: DevExecutor, chain: list[Header]) -> Any:
    view = executor.view(chain[height].digest)
    accounts = view.accounts(EVERYONE)
    codes = [view.code(at) for at in EVERYONE]
    return accounts, codes, [view.slot(at, s) for at in EVERYONE for s in SLOTS]


def need(kind: str) -> None:
    """Skip the test if this executor is not installed."""
    pytest.importorskip({"native": "chandlery_native", "pyevm": "eth"}[kind])


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("kind", KINDS)
def test_forked_state_behaves_like_the_original_chain(kind: str, seed: int) -> None:
    need(kind)
    pair = ForkPair(kind, seed)
    for _ in range(STEPS):
        pair.step()
    assert pair.rewinds
    fetched = [at for missing in pair.origin.fetched for at in missing.accounts]
    assert len(fetched) == len({*fetched}), "something was fetched twice"
    for executor in pair.executors:
        executor.close()


@pytest.mark.parametrize("kind", KINDS)
def test_account_deleted_on_a_forked_chain_does_not_regain_upstream_storage(
    kind: str,
) -> None:
    need(kind)
    pair = ForkPair(kind, 0)
    at = CONTRACTS[0]
    nothing = AccountOverride(balance=0, nonce=0, code=b"", state={})
    for change in (nothing, AccountOverride(balance=5), AccountOverride(nonce=1)):
        for executor in pair.executors:
            executor.edit({at: change})
        slots = pair.each(lambda e, chain: [e.view(chain[0].digest).slot(at, 0)])
        assert slots == [0]
    for executor in pair.executors:
        executor.close()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.slow
def test_forked_chain_regains_its_initial_state_after_undoing_a_thousand_edits(
    kind: str,
) -> None:
    need(kind)
    pair = ForkPair(kind, 0)
    at, mark = CONTRACTS[0], pair.executors[1].mark()
    first = pair.each(partial(_state, 0))
    for turn in range(1_100):
        change = AccountOverride(balance=turn, state_diff={0: turn % 3, 4: turn % 2})
        for executor in pair.executors:
            executor.edit({at: change})
    for executor in pair.executors:
        executor.rewind(mark)
    assert pair.each(partial(_state, 0)) == first
    for executor in pair.executors:
        executor.close()
