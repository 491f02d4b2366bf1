"""Benchmarks the EVM executor to choose a new network's gas limit and round timeout.

Both settings are part of the genesis, so they are the same on all validators. Suitable
values depend on how fast this machine executes blocks.

The round timeout is also a transaction's CPU time budget, so it must allow for
GUARANTEED_TRANSACTION_GAS of the slowest work per gas. The gas limit need not, because
a proposer closes a block of such work by time. It is chosen so that a block full of
cheap opcodes executes in half of the longest consensus round, even while all validators
share this machine. An ordinary block is tens of times faster.
"""

import math
import os
import tempfile
import time
from dataclasses import dataclass, replace
from pathlib import Path

from chandlery.node.chain.block import derive_prev_randao
from chandlery.node.chain.genesis import ConsensusConfig, GenesisAccount, make_genesis
from chandlery.node.execution.executor import BlockEnv, Call, StateView
from chandlery.node.execution.select import choose_executor, open_executor
from chandlery.node.primitives.types import Address
from chandlery.node.txpool.queues import MIN_TRANSACTION_GAS

CANDIDATE_BLOCK_GAS_LIMITS = (30_000_000, 60_000_000, 120_000_000, 240_000_000)
MIN_ROUND_TIMEOUT_MS = 500
MAX_ROUND_TIMEOUT_MS = 4_000
BENCHMARK_GAS = 2_000_000
MIN_BENCHMARK_DURATION_S = 0.1
GAS_PER_CALL_DATA_BYTE = 16
# JUMPDEST PUSH PUSH ADD POP PUSH JUMP
BENCHMARK_LOOP_BYTECODE = bytes.fromhex("5b60016002015060005600")
BENCHMARK_LOOP_ADDRESS = Address(bytes(19) + b"\xfe")
GUARANTEED_TRANSACTION_GAS = 1_000_000
"""A transaction that uses this much gas fits the time budget, whatever it computes.

The native executor needs about half of MIN_ROUND_TIMEOUT_MS for it, so noise in the
measurement does not change how long a network takes to replace a failed proposer.
"""
MODEXP_BENCHMARK_GAS = 100_000
MODEXP_LOOP_BYTECODE = bytes.fromhex("365f5f37 5b 5f5f365f60055afa50 600456")
"""Code that passes its call data to the MODEXP precompile until it runs out of gas."""
MODEXP_LOOP_ADDRESS = Address(bytes(19) + b"\xfd")
SLOWEST_MODEXP_INPUT = b"".join(
    (
        *(length.to_bytes(32) for length in (8, 1_024, 8)),
        b"\xfd" * 8,
        b"\xff" * 1_024,
        b"\xfe" * 7 + b"\xff",
    )
)
"""A short base and modulus with a long exponent. On both executors, this is about the
slowest work per gas that `tools.precompile_cpu` finds.
"""


@dataclass(frozen=True, slots=True)
class ExecutorCalibration:
    """An EVM executor's measured speed, in gas per CPU second."""

    executor_name: str
    gas_per_s: float
    """The speed of cheap opcodes."""
    slowest_gas_per_s: float = math.inf
    """The speed of the slowest precompile."""

    def tune_gas_limit_and_timeouts(
        self, consensus: ConsensusConfig, validators: int
    ) -> ConsensusConfig:
        """Return a copy of `consensus` whose gas limit and round timeout suit the
        measured speed.
        """
        nodes_per_core = max(1.0, validators / (os.cpu_count() or 1))
        cap_s = MAX_ROUND_TIMEOUT_MS * consensus.round_timeout_cap_factor / 1000
        feasible_limits = [
            limit
            for limit in CANDIDATE_BLOCK_GAS_LIMITS
            if limit / self.gas_per_s * nodes_per_core <= cap_s / 4
        ]
        gas_limit = (
            feasible_limits[-1] if feasible_limits else CANDIDATE_BLOCK_GAS_LIMITS[0]
        )
        worst_ms = gas_limit / self.gas_per_s * nodes_per_core * 1000
        timeout_ms = round(2 * worst_ms / consensus.round_timeout_cap_factor)
        budget_ms = math.ceil(
            GUARANTEED_TRANSACTION_GAS * 1000 / self.slowest_gas_per_s
        )
        timeout_ms = max(timeout_ms, budget_ms, MIN_ROUND_TIMEOUT_MS)
        timeout_ms = min(timeout_ms, MAX_ROUND_TIMEOUT_MS)
        return replace(
            consensus,
            gas_limit=gas_limit,
            round_timeout_ms=timeout_ms,
            build_time_ms=timeout_ms // 4,
        )


def benchmark_executor(kind: str) -> ExecutorCalibration:
    """Benchmark an executor ("auto", "native", "pyevm") briefly."""
    sender = Address(bytes(19) + b"\x01")
    genesis = make_genesis(1, [sender], {}, ConsensusConfig(), 0)
    genesis = replace(
        genesis,
        alloc={
            **genesis.alloc,
            BENCHMARK_LOOP_ADDRESS: GenesisAccount(code=BENCHMARK_LOOP_BYTECODE),
            MODEXP_LOOP_ADDRESS: GenesisAccount(code=MODEXP_LOOP_BYTECODE),
        },
    )
    env = BlockEnv(
        number=1,
        timestamp=0,
        coinbase=sender,
        gas_limit=BENCHMARK_GAS,
        base_fee_per_gas=0,
        prev_randao=derive_prev_randao(genesis.digest, 1),
    )
    with tempfile.TemporaryDirectory() as directory:
        executor = open_executor(kind, Path(directory), genesis)
        try:
            view = executor.view(genesis.digest)
            opcodes = Call(sender, BENCHMARK_LOOP_ADDRESS, gas=BENCHMARK_GAS)
            modexp = Call(
                sender,
                MODEXP_LOOP_ADDRESS,
                SLOWEST_MODEXP_INPUT,
                gas=MODEXP_BENCHMARK_GAS,
            )
            return ExecutorCalibration(
                choose_executor(kind),
                _measure_gas_per_s(view, opcodes, env),
                _measure_gas_per_s(view, modexp, env),
            )
        finally:
            executor.close()


def _measure_gas_per_s(view: StateView, call: Call, env: BlockEnv) -> float:
    """Return a call's gas per CPU second, without the gas that pays for no work."""
    intrinsic_gas = MIN_TRANSACTION_GAS + GAS_PER_CALL_DATA_BYTE * len(call.data)
    gas_used = 0
    spent_s = 0.0
    while spent_s < MIN_BENCHMARK_DURATION_S:
        started_cpu_s = time.process_time()
        gas_used += view.call(call, env, {}).gas_used - intrinsic_gas
        spent_s += time.process_time() - started_cpu_s
    return gas_used / spent_s
