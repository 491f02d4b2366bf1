"""Benchmarks the EVM executor to choose a new network's gas limit and round timeout.

Both settings are part of the genesis, so they are the same on all validators. Suitable
values depend on how fast this machine executes blocks.

The slowest block is one that is full of cheap opcodes. It must execute in half of the
longest consensus round, even while all validators share this machine. An ordinary block
is tens of times faster, and executes within the first round's timeout.
"""

import os
import tempfile
import time
from dataclasses import dataclass, replace
from pathlib import Path

from chandlery.node.chain.block import derive_prev_randao
from chandlery.node.chain.genesis import ConsensusConfig, make_genesis
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.execution.executor import BlockEnv, Call
from chandlery.node.execution.select import choose_executor, open_executor
from chandlery.node.primitives.types import Address

CANDIDATE_BLOCK_GAS_LIMITS = (30_000_000, 60_000_000, 120_000_000, 240_000_000)
MIN_ROUND_TIMEOUT_MS = 500
MAX_ROUND_TIMEOUT_MS = 4_000
BENCHMARK_GAS = 2_000_000
MIN_BENCHMARK_DURATION_S = 0.1
# JUMPDEST PUSH PUSH ADD POP PUSH JUMP
BENCHMARK_LOOP_BYTECODE = bytes.fromhex("5b60016002015060005600")
BENCHMARK_LOOP_ADDRESS = Address(bytes(19) + b"\xfe")


@dataclass(frozen=True, slots=True)
class ExecutorCalibration:
    """An EVM executor's measured speed, in gas per second for cheap opcodes on one
    core.
    """

    executor_name: str
    gas_per_s: float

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
        timeout_ms = min(max(timeout_ms, MIN_ROUND_TIMEOUT_MS), MAX_ROUND_TIMEOUT_MS)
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
            call = Call(sender, BENCHMARK_LOOP_ADDRESS, gas=BENCHMARK_GAS)
            gas_used = 0
            spent_s = 0.0
            while spent_s < MIN_BENCHMARK_DURATION_S:
                started_cpu_s = time.process_time()
                gas_used += view.call(call, env, {}).gas_used
                spent_s += time.process_time() - started_cpu_s
        finally:
            executor.close()
    return ExecutorCalibration(choose_executor(kind), gas_used / spent_s)
