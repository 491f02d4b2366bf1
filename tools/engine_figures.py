"""Measures the CPU microseconds per order of both executors.

`python -m tools.engine_figures` prints a row for each executor, state size and block
size. The columns are sender recovery, execution, state roots, persistence (commits and
background checkpoints), their sum, and the whole process including the calls from
Python. py-evm runs fewer orders. If filling its state takes too long, its rows show the
size that it reached. A further line compares bulk sender recovery with libsecp256k1,
which the native executor uses for single transactions. A run takes four to six minutes.

`--memory [ORDERS]` instead prints the native executor's memory use over that many
orders (by default a million). This takes longer, and shows progress on stderr.

The test order resembles the shop's: it writes five new slots, a counter and a log, and
its sender pays fees. The same contract can fill its storage to give the state a chosen
size. The native executor times its own phases, including its background thread.
py-evm's calls are timed from outside, and sealing a block counts towards the roots.
"""

import argparse
import contextlib
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from math import inf
from pathlib import Path
from typing import Any

import psutil

from chandlery.node.chain.block import Block, Header, derive_prev_randao
from chandlery.node.chain.genesis import (
    Genesis,
)
from chandlery.node.chain.transaction import TxSummary
from chandlery.node.execution.executor import (
    BlockEnv,
    BuildLimits,
    BuiltBlock,
    Executor,
    StateSettings,
    TxError,
)
from chandlery.node.primitives.types import Hash32
from tools.sample_orders import BLOCK_GAS_LIMIT, OrderGenerator, make_test_genesis

BLOCK_PROCESSING_PHASES = ("recover", "execute", "roots", "persist")


class ProfiledNativeExecutor:
    """The native executor, running on one thread."""

    def __init__(self, folder: Path, genesis: Genesis, memory_bytes: int) -> None:
        from chandlery.node.execution.native import NativeExecutor

        settings = StateSettings(thread_count=1, memory_budget_bytes=memory_bytes)
        self._native_executor = NativeExecutor(folder, genesis, settings)
        self.wrapped_executor: Executor = self._native_executor

    def phase_cpu_ns(self) -> dict[str, int]:
        import chandlery_native

        cpu_ns = dict(chandlery_native.phases())
        cpu_ns["persist"] = cpu_ns.pop("commit") + cpu_ns.pop("checkpoint")
        return cpu_ns

    def flush_state_to_disk(self) -> None:
        self._native_executor.flush()

    @property
    def resident_bytes(self) -> int:
        """The bytes of memory in which the native executor holds the chain state."""
        return self._native_executor.memory_stats[0]


class ProfiledPyEvmExecutor:
    """The reference executor, py-evm."""

    def __init__(self, folder: Path, genesis: Genesis, memory_bytes: int) -> None:
        from chandlery.node.execution.pyevm import PyEvmExecutor
        from chandlery.node.execution.reference.store import StateStore

        self._cpu_ns_by_phase = dict.fromkeys(BLOCK_PROCESSING_PHASES, 0)
        self._store = StateStore(folder, genesis.digest)
        time_phase = self._make_phase_cpu_timer

        class Timed(PyEvmExecutor):
            """A PyEvmExecutor that records the CPU time of its calls."""

            def recover_senders(
                self, raws: Sequence[bytes]
            ) -> list[TxSummary | TxError]:
                with time_phase("recover"):
                    return super().recover_senders(raws)

            def build(
                self,
                parent: Header,
                env: BlockEnv,
                raws: Sequence[bytes],
                limits: BuildLimits,
            ) -> BuiltBlock:
                with time_phase("execute"):
                    return super().build(parent, env, raws, limits)

            def commit(self, digest: Hash32) -> None:
                with time_phase("persist"):
                    super().commit(digest)

            def _begin_block(self, *arguments: Any) -> Any:
                execution = super()._begin_block(*arguments)
                finish = execution.finish

                def timed_finish(parent_extra: bytes) -> Any:
                    with time_phase("roots", "execute"):
                        return finish(parent_extra)

                execution.finish = timed_finish  # type: ignore[method-assign]
                return execution

        self.wrapped_executor: Executor = Timed(folder, genesis, self._store)

    def phase_cpu_ns(self) -> dict[str, int]:
        return dict(self._cpu_ns_by_phase)

    def flush_state_to_disk(self) -> None:
        with self._make_phase_cpu_timer("persist"):
            self._store.flush()

    def _make_phase_cpu_timer(
        self, phase: str, outer_phase: str = ""
    ) -> _PhaseCpuTimer:
        return _PhaseCpuTimer(self._cpu_ns_by_phase, phase, outer_phase)


class _PhaseCpuTimer:
    """A context manager that adds the CPU time of its body to one phase's total.

    Phases can be nested. The argument `outer_phase` then names the outer phase. The
    time is subtracted from the outer phase, so that it is not counted twice.
    """

    def __init__(self, cpu_ns: dict[str, int], phase: str, outer_phase: str) -> None:
        self._cpu_ns_by_phase = cpu_ns
        self._phase = phase
        self._outer_phase = outer_phase
        self._cpu_ns_at_start = 0

    def __enter__(self) -> None:
        self._cpu_ns_at_start = time.process_time_ns()

    def __exit__(self, *_: object) -> None:
        elapsed_ns = time.process_time_ns() - self._cpu_ns_at_start
        self._cpu_ns_by_phase[self._phase] += elapsed_ns
        if self._outer_phase:
            self._cpu_ns_by_phase[self._outer_phase] -= elapsed_ns


EXECUTOR_CLASS_BY_NAME: dict[
    str, type[ProfiledNativeExecutor] | type[ProfiledPyEvmExecutor]
] = {
    "native": ProfiledNativeExecutor,
    "pyevm": ProfiledPyEvmExecutor,
}


SLOTS_PER_FILL_TRANSACTION = 700  # Osaka allows a transaction 16,777,216 gas.
FIRST_STORAGE_SLOT_TO_FILL = 1_000_000
BLOCK_BUILD_LIMITS = BuildLimits(
    max_gas=BLOCK_GAS_LIMIT, max_bytes=1 << 30, timeout_ms=3_600_000
)


class BenchmarkChain:
    """A chain that is built block by block. `filled_storage_slot_count` counts the
    filled storage slots.
    """

    def __init__(
        self, engine: ProfiledNativeExecutor | ProfiledPyEvmExecutor, genesis: Genesis
    ) -> None:
        self.profiled_executor = engine
        self.genesis = genesis
        self.filled_storage_slot_count = 0
        self._latest_block_header = genesis.header
        self._coinbase = genesis.validators.addresses[0]

    def append_block(self, raws: Sequence[bytes]) -> None:
        """Build and commit a block. Raises RuntimeError if any order is left out."""
        number = self._latest_block_header.number + 1
        env = BlockEnv(
            number=number,
            timestamp=self._latest_block_header.timestamp + 1,
            coinbase=self._coinbase,
            gas_limit=BLOCK_GAS_LIMIT,
            base_fee_per_gas=0,
            prev_randao=derive_prev_randao(self._latest_block_header.digest, number),
        )
        executor = self.profiled_executor.wrapped_executor
        result = executor.build(
            self._latest_block_header, env, raws, BLOCK_BUILD_LIMITS
        )
        if len(result.included_transaction_indexes) != len(raws):
            raise RuntimeError(f"not all orders fit: {result.refused_transactions[:1]}")
        executor.commit(result.execution_result.digest)
        self._latest_block_header = Block.decode(result.block).header

    def fill_storage(
        self, orders: OrderGenerator, slots: int, timeout_s: float = inf
    ) -> None:
        """Fill storage up to `slots` slots, or stop after `timeout_s` seconds."""
        deadline = time.monotonic() + timeout_s
        while self.filled_storage_slot_count < slots and time.monotonic() < deadline:
            count = min(
                SLOTS_PER_FILL_TRANSACTION, slots - self.filled_storage_slot_count
            )
            self.append_block(
                [
                    orders.storage_fill_transaction(
                        FIRST_STORAGE_SLOT_TO_FILL + self.filled_storage_slot_count,
                        count,
                    )
                ]
            )
            self.filled_storage_slot_count += count


@contextlib.contextmanager
def temporary_chain(
    kind: str, memory_mib: int
) -> Iterator[tuple[BenchmarkChain, OrderGenerator]]:
    """Provide an empty chain in a temporary directory, and its order generator."""
    orders = OrderGenerator()
    genesis = make_test_genesis(orders)
    with tempfile.TemporaryDirectory() as folder:
        engine = EXECUTOR_CLASS_BY_NAME[kind](Path(folder), genesis, memory_mib << 20)
        try:
            yield BenchmarkChain(engine, genesis), orders
        finally:
            engine.wrapped_executor.close()


MAX_BLOCKS_PER_MEASUREMENT = 128
SENDER_RECOVERY_SAMPLE_SIZE = 1_000
SENDER_RECOVERY_REPEATS = 5
MEMORY_TEST_ORDERS = 1_000_000
MEMORY_TEST_ORDERS_PER_BLOCK = 1_000
MEMORY_REPORT_ROW_COUNT = 20
PROGRESS_INTERVAL_S = 10.0
# The executor's memory limit for `--memory`. It is deliberately smaller than the state,
# which reaches about 700 MiB after a million orders.
RAM_BUDGET_FOR_MEMORY_TEST_MIB = 256
RAM_BUDGET_FOR_CPU_TEST_MIB = 2_048
REQUIRED_MODULE_BY_EXECUTOR = {"native": "chandlery_native", "pyevm": "eth"}
MIB = 1 << 20


def measure_cpu_us_per_order(
    chain: BenchmarkChain, orders: OrderGenerator, size: int, blocks: int
) -> list[float]:
    """Return CPU microseconds per order: one value for each of
    `BLOCK_PROCESSING_PHASES`, then their sum, and then the total of the whole process.

    For each block, the senders are recovered from the signatures first, as a node does
    when transactions arrive. The block is then built and committed. Building a block
    does the same work as validating it, and also computes the header.
    """
    engine = chain.profiled_executor
    batches = [orders.next_orders(size) for _ in range(blocks)]
    engine.flush_state_to_disk()
    before = engine.phase_cpu_ns()
    start_ns = time.process_time_ns()
    for raw_txs in batches:
        engine.wrapped_executor.recover_senders(raw_txs)
        chain.append_block(raw_txs)
    engine.flush_state_to_disk()
    process_ns = time.process_time_ns() - start_ns
    after = engine.phase_cpu_ns()
    spent_ns = [after[phase] - before[phase] for phase in BLOCK_PROCESSING_PHASES]
    return [ns / (size * blocks) / 1e3 for ns in (*spent_ns, sum(spent_ns), process_ns)]


def measure_sender_recovery(
    chain: BenchmarkChain, orders: OrderGenerator, count: int
) -> list[float]:
    """Return the CPU microseconds to recover one transaction's sender from its
    signature: first when done in bulk, and then when done one at a time.

    The two methods are run alternately, and the fastest run of each counts.
    """
    engine = chain.profiled_executor
    best_us = [inf, inf]
    for _ in range(SENDER_RECOVERY_REPEATS):
        for method, size in enumerate((count, 1)):
            raw_txs = orders.next_orders(count)
            before_ns = engine.phase_cpu_ns()["recover"]
            for start in range(0, count, size):
                engine.wrapped_executor.recover_senders(raw_txs[start : start + size])
            spent_ns = engine.phase_cpu_ns()["recover"] - before_ns
            best_us[method] = min(best_us[method], spent_ns / count / 1e3)
    return best_us


def report_cpu_by_block_size(
    kind: str, slots: int, options: argparse.Namespace
) -> None:
    """Print a row for every block size, followed by the process's memory use."""
    order_count = options.orders if kind == "native" else options.pyevm_orders
    with temporary_chain(kind, options.memory_mib) as (chain, orders):
        chain.fill_storage(orders, slots, options.fill_s)
        for size in options.blocks:
            blocks = max(1, min(MAX_BLOCKS_PER_MEASUREMENT, order_count // size))
            cpu_us = measure_cpu_us_per_order(chain, orders, size, blocks)
            cells = [f"{microseconds:10.1f}" for microseconds in cpu_us]
            print(
                f"{kind:8}{chain.filled_storage_slot_count:>10,}{size:>7,}{blocks:>7,}",
                *cells,
            )
            sys.stdout.flush()
        if kind == "native":
            count = min(SENDER_RECOVERY_SAMPLE_SIZE, options.orders)
            bulk, single = measure_sender_recovery(chain, orders, count)
            print(
                f"{kind:8}recovery: {bulk:.1f} of {count:,} at once, "
                f"{single:.1f} one by one with libsecp256k1"
            )
        resident_mib = psutil.Process().memory_info().rss / MIB
        print(
            f"{kind:8}{chain.filled_storage_slot_count:>10,} slots: "
            f"the process has {resident_mib:,.0f} MiB"
        )


def report_executor_memory_use(options: argparse.Namespace) -> None:
    """Print the native executor's memory use as it processes orders."""
    process = psutil.Process()
    total = (
        -(-options.memory // MEMORY_TEST_ORDERS_PER_BLOCK)
        * MEMORY_TEST_ORDERS_PER_BLOCK
    )
    orders_per_row = max(
        MEMORY_TEST_ORDERS_PER_BLOCK,
        total
        // MEMORY_REPORT_ROW_COUNT
        // MEMORY_TEST_ORDERS_PER_BLOCK
        * MEMORY_TEST_ORDERS_PER_BLOCK,
    )
    print(f"memory setting {options.memory_mib:,} MiB, of which the state's pages may")
    print(
        f"take half; blocks of {MEMORY_TEST_ORDERS_PER_BLOCK:,} orders, five new slots "
        "each"
    )
    print(f"{'orders':>10}{'pages MiB':>12}{'process MiB':>14}")
    with temporary_chain("native", options.memory_mib) as (chain, orders):
        engine = chain.profiled_executor
        assert isinstance(engine, ProfiledNativeExecutor)
        progress = ProgressPrinter(total)
        for order_count in range(0, total + 1, MEMORY_TEST_ORDERS_PER_BLOCK):
            if order_count % orders_per_row == 0 or order_count == total:
                pages_mib = engine.resident_bytes / MIB
                rss = process.memory_info().rss / MIB
                print(f"{order_count:>10,}{pages_mib:>12,.0f}{rss:>14,.0f}", flush=True)
            if order_count < total:
                raw_txs = orders.next_orders(MEMORY_TEST_ORDERS_PER_BLOCK)
                engine.wrapped_executor.recover_senders(raw_txs)
                chain.append_block(raw_txs)
            progress.print_if_due(order_count)


class ProgressPrinter:
    """Prints a plain progress line to stderr at most once every `every_s` seconds."""

    def __init__(self, total: int, every_s: float = PROGRESS_INTERVAL_S) -> None:
        self._total_orders = total
        self._print_interval_s = every_s
        self._started_at_s = self._last_printed_at_s = time.monotonic()

    def print_if_due(self, done: int) -> None:
        """Report that `done` orders are complete. This is cheap to call often."""
        now_s = time.monotonic()
        if done and now_s - self._last_printed_at_s >= self._print_interval_s:
            self._last_printed_at_s = now_s
            elapsed_s = now_s - self._started_at_s
            left_s = elapsed_s * (self._total_orders - done) / done
            text = f"{done:,} of {self._total_orders:,} orders in {elapsed_s:.0f} s"
            print(f"{text}, about {left_s:.0f} s left", file=sys.stderr, flush=True)


def main(arguments: Sequence[str]) -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument(
        "--slots",
        type=int,
        nargs="+",
        default=[10_000, 1_000_000],
        help="state sizes in storage slots (default: 10000 1000000)",
    )
    parser.add_argument(
        "--blocks",
        type=int,
        nargs="+",
        default=[1, 100, 1_000, 5_000],
        help="block sizes in orders (default: 1 100 1000 5000)",
    )
    parser.add_argument(
        "--orders",
        type=int,
        default=20_000,
        help="orders per block size for the native executor (default: 20000)",
    )
    parser.add_argument(
        "--pyevm-orders",
        type=int,
        default=500,
        help="orders per block size for py-evm; 0 skips it (default: 500)",
    )
    parser.add_argument(
        "--fill-s",
        type=float,
        default=90,
        help="time limit in seconds for filling a state (default: 90)",
    )
    parser.add_argument(
        "--memory-mib",
        type=int,
        help="the executor's memory limit in MiB (default: "
        f"{RAM_BUDGET_FOR_CPU_TEST_MIB}, or {RAM_BUDGET_FOR_MEMORY_TEST_MIB} "
        "with --memory)",
    )
    parser.add_argument(
        "--memory",
        type=_parse_order_count,
        nargs="?",
        const=MEMORY_TEST_ORDERS,
        metavar="ORDERS",
        help="measure memory use over ORDERS orders instead (default: "
        f"{MEMORY_TEST_ORDERS:,})",
    )
    options = parser.parse_args(arguments)
    options.memory_mib = options.memory_mib or (
        RAM_BUDGET_FOR_MEMORY_TEST_MIB
        if options.memory
        else RAM_BUDGET_FOR_CPU_TEST_MIB
    )
    kinds = [
        kind
        for kind, module in REQUIRED_MODULE_BY_EXECUTOR.items()
        if find_spec(module)
    ]
    if "native" not in kinds:
        print("the native executor is not installed")
    if options.memory:
        if "native" in kinds:
            report_executor_memory_use(options)
        return 0
    if not options.pyevm_orders and "pyevm" in kinds:
        kinds.remove("pyevm")
    print("microseconds of CPU per order")
    print(f"{'executor':8}{'slots':>10}{'block':>7}{'blocks':>7}", end=" ")
    print(*(f"{name:>10}" for name in (*BLOCK_PROCESSING_PHASES, "sum", "process")))
    for slots in options.slots:
        for kind in kinds:
            report_cpu_by_block_size(kind, slots, options)
    return 0


def _parse_order_count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of orders")
    return int(text)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
