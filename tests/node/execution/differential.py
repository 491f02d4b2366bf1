"""A harness that runs the same blocks on two executors and compares all results."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from chandlery.node.chain.block import Block
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.execution.executor import (
    TOUCHED_STATE_TRACER,
    BuildLimits,
    BuiltBlock,
    Call,
    ExecutionResult,
    Executor,
    TracerConfig,
    TxError,
)
from chandlery.node.primitives.types import Address
from chandlery.node.rpc.methods.tracing import prestate_trace
from tests.node.execution.local_chain import LocalChain, genesis_for
from tests.node.execution.programs import CONTRACTS, PEOPLE, UNUSED, WORDS, Planned
from tests.node.execution.signing import Draft, address_of

Open = Callable[[Path, Genesis], Executor]
LIMITS = BuildLimits(max_gas=30_000_000, max_bytes=1_000_000, timeout_ms=600_000)
WATCHED = (*CONTRACTS, *PEOPLE, UNUSED)
STACK_FAULTS = ("stack underflow", "stack limit reached")
TRACERS = (
    TracerConfig("callTracer", {"withLog": True}),
    TracerConfig("", {"enableMemory": False}),
)


def genesis_with(programs: Sequence[bytes]) -> Genesis:
    """Return the test genesis with these contracts, each holding a small balance."""
    genesis = genesis_for(WORDS)
    contracts = {
        at: GenesisAccount(balance=5, nonce=1, code=runtime, storage={0: 1, 1: 2})
        for at, runtime in zip(CONTRACTS, programs, strict=False)
    }
    return replace(genesis, alloc={**genesis.alloc, **contracts})


class Pair:
    """Two executors on one chain."""

    def __init__(self, first: Executor, second: Executor, genesis: Genesis) -> None:
        self.first = first
        self.second = second
        self.chain = LocalChain(first, genesis)

    def block(self, plans: Sequence[Planned]) -> ExecutionResult:
        """Build a block on both executors, commit it and compare the results."""
        return self.commit(self.build(plans))

    def build(
        self, plans: Sequence[Planned], limits: BuildLimits = LIMITS
    ) -> BuiltBlock:
        """Build on both executors, compare, and return the first one's block."""
        return self.build_signed(self._sign(plans), limits)

    def build_signed(
        self, raws: Sequence[bytes], limits: BuildLimits = LIMITS
    ) -> BuiltBlock:
        """Like `build`, but for signed transactions."""
        self._compare_recovered(raws)
        chain = self.chain
        ours = chain.build(raws, limits)
        theirs = self.second.build(chain.header, chain.env(), raws, limits)
        assert _of(ours) == _of(theirs)
        self.second.discard(theirs.execution_result.digest)
        return ours

    def commit(self, ours: BuiltBlock) -> ExecutionResult:
        """Execute the first executor's block on the second, commit it and compare."""
        chain = self.chain
        assert (
            self.second.execute(ours.block, LIMITS.timeout_ms) == ours.execution_result
        )
        self._compare_traces(ours)
        chain.commit(ours)
        self.second.commit(ours.execution_result.digest)
        self._compare_views(ours.execution_result.created)
        return ours.execution_result

    def _sign(self, plans: Sequence[Planned]) -> list[bytes]:
        """Sign the plans, assigning nonces as if every valid transaction
        were included.
        """
        nonces: dict[str, int] = {}
        raws = []
        for plan in plans:
            at = address_of(plan.word)
            nonce = nonces.get(plan.word, self.chain.view().nonce(at))
            raws.append(plan.sign(nonce))
            if plan.draft.to != UNUSED:
                nonces[plan.word] = nonce + 1
        return raws

    def _compare_recovered(self, raws: Sequence[bytes]) -> None:
        ours, theirs = (
            self.first.recover_senders(raws),
            self.second.recover_senders(raws),
        )
        assert [_answer(a) for a in ours] == [_answer(a) for a in theirs]

    def _compare_views(self, created: Sequence[bytes]) -> None:
        digest = self.chain.header.digest
        ours, theirs = self.first.view(digest), self.second.view(digest)
        watched = [*WATCHED, *(Address(at) for at in created if at)]
        assert ours.accounts(watched) == theirs.accounts(watched)
        for at in watched:
            assert ours.code(at) == theirs.code(at)
            assert ours.proof(at, [0, 1, 2, 9]) == theirs.proof(at, [0, 1, 2, 9])

    def _compare_traces(self, built: BuiltBlock) -> None:
        digest = self.chain.header.digest
        ours, theirs = self.first.view(digest), self.second.view(digest)
        for tracer in TRACERS:
            a = ours.trace_block(built.block, tracer)
            b = theirs.trace_block(built.block, tracer)
            for trace, other in zip(a, b, strict=True):
                assert trace == other
        self._compare_touched(built)

    def _compare_touched(self, built: BuiltBlock) -> None:
        """Compare the accessed state, the state changes and the gas used."""
        digest = self.chain.header.digest
        views = self.first.view(digest), self.second.view(digest)
        touching = TracerConfig(TOUCHED_STATE_TRACER)
        answers = [view.trace_block(built.block, touching) for view in views]
        for ours, theirs in zip(*answers, strict=True):
            assert ours["gas"] == theirs["gas"]
            for option in ("diffMode", "includeEmpty", "disableCode"):
                found = [prestate_trace(a, {option: True}) for a in (ours, theirs)]
                assert found[0] == found[1]

    def calls(self, data: bytes) -> None:
        """Compare calls, gas estimates and access lists for every contract."""
        digest = self.chain.header.digest
        env = self.chain.env()
        ours, theirs = self.first.view(digest), self.second.view(digest)
        for at in CONTRACTS:
            # Raise the time limit, because py-evm needs seconds for BLS12-381 maps.
            call = Call(
                address_of("alice"), at, data, gas=300_000, timeout_ms=LIMITS.timeout_ms
            )
            a, b = ours.call(call, env, {}), theirs.call(call, env, {})
            assert _call(a) == _call(b)
            assert _call(ours.estimate_gas(call, env, {})) == _call(
                theirs.estimate_gas(call, env, {})
            )
            (a, listed), (b, others) = (
                view.access_list(call, env, {}) for view in (ours, theirs)
            )
            assert (_call(a), listed) == (_call(b), others)


def _of(built: BuiltBlock) -> tuple[Any, ...]:
    refused = [
        (position, error.hash, error.kind)
        for position, error in built.refused_transactions
    ]
    header = Block.decode(built.block).header
    return (
        header,
        built.block,
        built.execution_result,
        built.included_transaction_indexes,
        refused,
    )


def _answer(answer: Any) -> Any:
    return (answer.hash, answer.kind) if isinstance(answer, TxError) else answer


def _call(result: Any) -> Any:
    if isinstance(result, int):
        return result
    error = "stack" if result.error in STACK_FAULTS else result.error
    return result.output, result.gas_used, error, result.logs


def transfer(word: str, **changes: Any) -> Planned:
    """Return a plain transfer to an unused address."""
    return Planned(word, replace(Draft(UNUSED, value=1, gas=21_000), **changes))
