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
from typing import Any, Protocol

import psutil

from chandlery.node.chain.block import Block, Header, derive_prev_randao
from chandlery.node.chain.genesis import (
    Genesis,
)
from chandlery.node.chain.transaction import TxInfo
from chandlery.node.execution.executor import (
    BlockEnv,
    BuildLimits,
    BuiltBlock,
    Executor,
    StateSettings,
    TxError,
)
from chandlery.node.primitives.types import Hash32
from tools.sample_orders import GAS_LIMIT, OrderGenerator, make_test_genesis

BLOCK_PROCESSING_PHASES = ("recover", "execute", "roots", "persist")


class Engine(Protocol):
    """An executor that reports the CPU time of its phases."""

    executor: Executor

    def phase_cpu_ns(self) -> dict[str, int]:
        """Return the CPU nanoseconds spent so far in each phase of block processing
        (see `BLOCK_PROCESSING_PHASES`).
        """
        ...

    def flush(self) -> None:
        """Flush all committed state to disk."""
        ...


class NativeEngine:
    """The native executor, running on one thread."""

    def __init__(self, folder: Path, genesis: Genesis, memory_bytes: int) -> None:
        from chandlery.node.execution.native import NativeExecutor

        settings = StateSettings(threads=1, memory_bytes=memory_bytes)
        self._executor = NativeExecutor(folder, genesis, settings)
        self.executor: Executor = self._executor

    def phase_cpu_ns(self) -> dict[str, int]:
        import chandlery_native

        spent = dict(chandlery_native.phases())
        spent["persist"] = spent.pop("commit") + spent.pop("checkpoint")
        return spent

    def flush(self) -> None:
        self._executor.flush()

    @property
    def resident_bytes(self) -> int:
        """The bytes of memory in which the native executor holds the chain state."""
        return self._executor.memory_stats[0]


class PyEvmEngine:
    """The reference executor, py-evm."""

    def __init__(self, folder: Path, genesis: Genesis, memory_bytes: int) -> None:
        from chandlery.node.execution.pyevm import PyEvmExecutor
        from chandlery.node.execution.reference.store import StateStore

        self._cpu_ns_by_phase = dict.fromkeys(BLOCK_PROCESSING_PHASES, 0)
        self._store = StateStore(folder, genesis.digest)
        spend = self._time_phase

        class Timed(PyEvmExecutor):
            """A PyEvmExecutor that records the CPU time of its calls."""

            def recover_senders(self, raws: Sequence[bytes]) -> list[TxInfo | TxError]:
                with spend("recover"):
                    return super().recover_senders(raws)

            def build(
                self,
                parent: Header,
                env: BlockEnv,
                raws: Sequence[bytes],
                limits: BuildLimits,
            ) -> BuiltBlock:
                with spend("execute"):
                    return super().build(parent, env, raws, limits)

            def commit(self, digest: Hash32) -> None:
                with spend("persist"):
                    super().commit(digest)

            def _begin_block(self, *arguments: Any) -> Any:
                execution = super()._begin_block(*arguments)
                finish = execution.finish

                def timed(parent_extra: bytes) -> Any:
                    with spend("roots", "execute"):
                        return finish(parent_extra)

                execution.finish = timed  # type: ignore[method-assign]
                return execution

        self.executor: Executor = Timed(folder, genesis, self._store)

    def phase_cpu_ns(self) -> dict[str, int]:
        return dict(self._cpu_ns_by_phase)

    def flush(self) -> None:
        with self._time_phase("persist"):
            self._store.flush()

    def _time_phase(self, phase: str, instead_of: str = "") -> "_PhaseCpuTimer":
        return _PhaseCpuTimer(self._cpu_ns_by_phase, phase, instead_of)


class _PhaseCpuTimer:
    """A context manager that adds the CPU time of its body to one phase's total.

    Phases can be nested. The argument `instead_of` then names the outer phase. The time
    is subtracted from the outer phase, so that it is not counted twice.
    """

    def __init__(self, spent: dict[str, int], phase: str, instead_of: str) -> None:
        self._cpu_ns_by_phase = spent
        self._phase = phase
        self._outer_phase = instead_of
        self._cpu_ns_at_start = 0

    def __enter__(self) -> None:
        self._cpu_ns_at_start = time.process_time_ns()

    def __exit__(self, *_: object) -> None:
        took = time.process_time_ns() - self._cpu_ns_at_start
        self._cpu_ns_by_phase[self._phase] += took
        if self._outer_phase:
            self._cpu_ns_by_phase[self._outer_phase] -= took


ENGINES: dict[str, type[NativeEngine] | type[PyEvmEngine]] = {
    "native": NativeEngine,
    "pyevm": PyEvmEngine,
}


SLOTS_PER_FILL_TRANSACTION = 10_000
FIRST_FILLED_SLOT = 1_000_000
BLOCK_BUILD_LIMITS = BuildLimits(gas=GAS_LIMIT, bytes=1 << 30, timeout_ms=3_600_000)


class Chain:
    """A chain that is built block by block. `slots` counts the filled storage slots."""

    def __init__(self, engine: NativeEngine | PyEvmEngine, genesis: Genesis) -> None:
        self.engine = engine
        self.genesis = genesis
        self.slots = 0
        self._header = genesis.header
        self._coinbase = genesis.validators.addresses[0]

    def add(self, raws: Sequence[bytes]) -> None:
        """Build and commit a block. Raises RuntimeError if any order is left out."""
        number = self._header.number + 1
        env = BlockEnv(
            number=number,
            timestamp=self._header.timestamp + 1,
            coinbase=self._coinbase,
            gas_limit=GAS_LIMIT,
            base_fee_per_gas=0,
            prev_randao=derive_prev_randao(self._header.digest, number),
        )
        executor = self.engine.executor
        built = executor.build(self._header, env, raws, BLOCK_BUILD_LIMITS)
        if len(built.included_transaction_indexes) != len(raws):
            raise RuntimeError(f"not all orders fit: {built.refused_transactions[:1]}")
        executor.commit(built.execution_result.digest)
        self._header = Block.decode(built.block).header

    def fill_storage(
        self, orders: OrderGenerator, slots: int, time_s: float = inf
    ) -> None:
        """Fill storage up to `slots` slots, stopping early after `time_s` seconds."""
        end = time.monotonic() + time_s
        while self.slots < slots and time.monotonic() < end:
            count = min(SLOTS_PER_FILL_TRANSACTION, slots - self.slots)
            self.add(
                [orders.storage_fill_transaction(FIRST_FILLED_SLOT + self.slots, count)]
            )
            self.slots += count


@contextlib.contextmanager
def temporary_chain(
    kind: str, memory_mib: int
) -> Iterator[tuple[Chain, OrderGenerator]]:
    """Provide an empty chain in a temporary directory, and its order generator."""
    orders = OrderGenerator()
    genesis = make_test_genesis(orders)
    with tempfile.TemporaryDirectory() as folder:
        engine = ENGINES[kind](Path(folder), genesis, memory_mib << 20)
        try:
            yield Chain(engine, genesis), orders
        finally:
            engine.executor.close()


MAX_BLOCKS = 128
SENDER_RECOVERY_ORDERS = 1_000
SENDER_RECOVERY_REPEATS = 5
MEMORY_TEST_ORDERS = 1_000_000
MEMORY_TEST_ORDERS_PER_BLOCK = 1_000
MEMORY_REPORT_ROWS = 20
PROGRESS_INTERVAL_S = 10.0
# The executor's memory limit for `--memory`. It is deliberately smaller than the state,
# which reaches about 700 MiB after a million orders.
MEMORY_TEST_LIMIT_MIB = 256
CPU_TEST_MEMORY_LIMIT_MIB = 2_048
MODULE_BY_ENGINE = {"native": "chandlery_native", "pyevm": "eth"}
MIB = 1 << 20


def measure_cpu_us_per_order(
    chain: Chain, orders: OrderGenerator, size: int, blocks: int
) -> list[float]:
    """Return CPU microseconds per order: one value for each of
    `BLOCK_PROCESSING_PHASES`, then their sum, and then the total of the whole process.

    For each block, the senders are recovered from the signatures first, as a node does
    when transactions arrive. The block is then built and committed. Building a block
    does the same work as validating it, and also computes the header.
    """
    engine = chain.engine
    batches = [orders.next_orders(size) for _ in range(blocks)]
    engine.flush()
    before, start_ns = engine.phase_cpu_ns(), time.process_time_ns()
    for raws in batches:
        engine.executor.recover_senders(raws)
        chain.add(raws)
    engine.flush()
    all_ns, after = time.process_time_ns() - start_ns, engine.phase_cpu_ns()
    spent_ns = [after[phase] - before[phase] for phase in BLOCK_PROCESSING_PHASES]
    return [ns / (size * blocks) / 1e3 for ns in (*spent_ns, sum(spent_ns), all_ns)]


def measure_sender_recovery(
    chain: Chain, orders: OrderGenerator, count: int
) -> list[float]:
    """Return the CPU microseconds to recover one transaction's sender from its
    signature: first when done in bulk, and then when done one at a time.

    The two methods are run alternately, and the fastest run of each counts.
    """
    engine = chain.engine
    best = [inf, inf]
    for _ in range(SENDER_RECOVERY_REPEATS):
        for way, size in enumerate((count, 1)):
            raws = orders.next_orders(count)
            before_ns = engine.phase_cpu_ns()["recover"]
            for at in range(0, count, size):
                engine.executor.recover_senders(raws[at : at + size])
            spent_ns = engine.phase_cpu_ns()["recover"] - before_ns
            best[way] = min(best[way], spent_ns / count / 1e3)
    return best


def report_cpu_by_block_size(kind: str, slots: int, chosen: argparse.Namespace) -> None:
    """Print a row for every block size, followed by the process's memory use."""
    orders_each = chosen.orders if kind == "native" else chosen.pyevm_orders
    with temporary_chain(kind, chosen.memory_mib) as (chain, orders):
        chain.fill_storage(orders, slots, chosen.fill_s)
        for size in chosen.blocks:
            blocks = max(1, min(MAX_BLOCKS, orders_each // size))
            found = measure_cpu_us_per_order(chain, orders, size, blocks)
            cells = [f"{microseconds:10.1f}" for microseconds in found]
            print(f"{kind:8}{chain.slots:>10,}{size:>7,}{blocks:>7,}", *cells)
            sys.stdout.flush()
        if kind == "native":
            count = min(SENDER_RECOVERY_ORDERS, chosen.orders)
            bulk, single = measure_sender_recovery(chain, orders, count)
            print(
                f"{kind:8}recovery: {bulk:.1f} of {count:,} at once, "
                f"{single:.1f} one by one with libsecp256k1"
            )
        resident_mib = psutil.Process().memory_info().rss / MIB
        print(
            f"{kind:8}{chain.slots:>10,} slots: the process has {resident_mib:,.0f} MiB"
        )


def report_memory(chosen: argparse.Namespace) -> None:
    """Print the native executor's memory use as it processes orders."""
    process = psutil.Process()
    total = (
        -(-chosen.memory // MEMORY_TEST_ORDERS_PER_BLOCK) * MEMORY_TEST_ORDERS_PER_BLOCK
    )
    every = max(
        MEMORY_TEST_ORDERS_PER_BLOCK,
        total
        // MEMORY_REPORT_ROWS
        // MEMORY_TEST_ORDERS_PER_BLOCK
        * MEMORY_TEST_ORDERS_PER_BLOCK,
    )
    print(f"memory setting {chosen.memory_mib:,} MiB, of which the state's pages may")
    print(
        f"take half; blocks of {MEMORY_TEST_ORDERS_PER_BLOCK:,} orders, five new slots "
        "each"
    )
    print(f"{'orders':>10}{'pages MiB':>12}{'process MiB':>14}")
    with temporary_chain("native", chosen.memory_mib) as (chain, orders):
        engine = chain.engine
        assert isinstance(engine, NativeEngine)
        progress = Progress(total)
        for passed in range(0, total + 1, MEMORY_TEST_ORDERS_PER_BLOCK):
            if passed % every == 0 or passed == total:
                pages = engine.resident_bytes / MIB
                rss = process.memory_info().rss / MIB
                print(f"{passed:>10,}{pages:>12,.0f}{rss:>14,.0f}", flush=True)
            if passed < total:
                raws = orders.next_orders(MEMORY_TEST_ORDERS_PER_BLOCK)
                engine.executor.recover_senders(raws)
                chain.add(raws)
            progress.show(passed)


class Progress:
    """Prints a plain progress line to stderr at most once every `every_s` seconds."""

    def __init__(self, total: int, every_s: float = PROGRESS_INTERVAL_S) -> None:
        self._total_orders = total
        self._print_interval_s = every_s
        self._started_at_s = self._last_printed_at_s = time.monotonic()

    def show(self, done: int) -> None:
        """Report that `done` orders are complete. This is cheap to call often."""
        now_s = time.monotonic()
        if done and now_s - self._last_printed_at_s >= self._print_interval_s:
            self._last_printed_at_s = now_s
            took_s = now_s - self._started_at_s
            left_s = took_s * (self._total_orders - done) / done
            text = f"{done:,} of {self._total_orders:,} orders in {took_s:.0f} s"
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
        f"{CPU_TEST_MEMORY_LIMIT_MIB}, or {MEMORY_TEST_LIMIT_MIB} with --memory)",
    )
    parser.add_argument(
        "--memory",
        type=_parse_count,
        nargs="?",
        const=MEMORY_TEST_ORDERS,
        metavar="ORDERS",
        help="measure memory use over ORDERS orders instead (default: "
        f"{MEMORY_TEST_ORDERS:,})",
    )
    chosen = parser.parse_args(arguments)
    chosen.memory_mib = chosen.memory_mib or (
        MEMORY_TEST_LIMIT_MIB if chosen.memory else CPU_TEST_MEMORY_LIMIT_MIB
    )
    kinds = [kind for kind, module in MODULE_BY_ENGINE.items() if find_spec(module)]
    if "native" not in kinds:
        print("the native executor is not installed")
    if chosen.memory:
        if "native" in kinds:
            report_memory(chosen)
        return 0
    if not chosen.pyevm_orders and "pyevm" in kinds:
        kinds.remove("pyevm")
    print("microseconds of CPU per order")
    print(f"{'executor':8}{'slots':>10}{'block':>7}{'blocks':>7}", end=" ")
    print(*(f"{name:>10}" for name in (*BLOCK_PROCESSING_PHASES, "sum", "process")))
    for slots in chosen.slots:
        for kind in kinds:
            report_cpu_by_block_size(kind, slots, chosen)
    return 0


def _parse_count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of orders")
    return int(text)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
