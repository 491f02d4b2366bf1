"""Breaks down the CPU time of an empty block and of an order, against a lower bound.

    python -m tools.cpu_parts [--seconds 20] [--only cpu|counts] [--python PROGRAM]
    make bench-parts

Four validators run on this machine. The tool measures CPU time, not wall-clock time, so
a busy machine gives the same breakdown with somewhat higher values. Per-thread times
come from /proc (Linux), and a sampling profiler (`Sampler`) splits the main thread's
time by task. Each order gets a block of its own, and idle CPU usage is subtracted.

The lower bound ("floor") is the work that the protocol requires of any implementation:
signatures, hashes, fsyncs, messages and EVM execution. The cost of each operation is
measured on this machine during the same run.

A second network, without the profiler, counts wake-ups, system calls, frames, thread
hand-offs, fsyncs and bytes written per block (`tools.block_counts`).

The profiled nodes are interpreted, because compiled code has no Python frames to
sample. The gain from compiling is measured separately, with two nodes of each kind in
one network. With `--python`, the tool only compares these nodes with those of another
environment, such as another Python build or another commit.
"""

import argparse
import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from types import FrameType
from typing import Any
from urllib.request import Request, urlopen

from chandlery.bench.clients.nodes import Nodes
from chandlery.bench.clients.transactions import nonces_of, read_fees, read_funders
from chandlery.bench.commands.sustained.resources import threads_of
from chandlery.bench.commands.sustained.sending import price_at, sign_order
from chandlery.common.timing import wait_until
from chandlery.node.chain.genesis import NEW_NETWORK, ConsensusConfig
from chandlery.node.chain.validators import ValidatorSet
from chandlery.node.compiled.loading import SWITCH
from chandlery.node.networks.layout import NetworkPlan, NodePlace, create_network
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey, recover
from chandlery.node.primitives.types import Address
from tools import block_counts
from tools.block_counts import Counts, Required
from tools.cluster import chandlery

VALIDATORS = 4
QUORUM = ValidatorSet(tuple(Address(bytes([n]) * 20) for n in range(4))).quorum
EMPTY = ConsensusConfig(
    empty_block_period_ms=50, min_block_interval_ms=1, gathering_ms=0
)
WARM_BLOCKS = 40
ORDER_EVERY_S = 0.2
SAMPLE_S = 0.001
REPEATS, AT_ONCE = 30, 50
MESSAGE_BYTES = 200
START_S = 120.0
STOP_S = 60.0
RECEIPT = "eth_getTransactionReceipt"
STOCK = ("--stock", "100000", "--json")

JOBS = {
    "transport": "peers: frames",
    "consensus": "consensus: codec and rules",
    "driver": "driver",
    "txpool": "pool, gossip, sync",
    "gossip": "pool, gossip, sync",
    "sync": "pool, gossip, sync",
    "rpc": "JSON-RPC",
    "storage": "look-ups in the block store",
    "execution": "calls of the executor",
}
FILES = {"secp256k1": "signatures", "system": "handing work to threads"}
REST = "sockets, TLS, HTTP, event loop"

Processes = list["subprocess.Popen[bytes]"]
Start = Callable[[NodePlace], "subprocess.Popen[bytes]"]


# --- Code that runs inside a node ---


def job_of(frame: FrameType | None) -> str:
    """Return the profiling category of a call stack, such as "JSON-RPC".

    The stack is searched from the innermost frame outwards. The first module listed in
    `FILES` or `JOBS` determines the category.
    """
    while frame is not None:
        path = Path(frame.f_code.co_filename)
        if path.stem in FILES:
            return FILES[path.stem]
        for parent in path.parents:
            if parent.parent.name == "node" and parent.name in JOBS:
                return JOBS[parent.name]
        frame = frame.f_back
    return REST


class Sampler:
    """A sampling profiler that attributes the main thread's CPU time to categories such
    as consensus or JSON-RPC.
    """

    def __init__(self, path: Path) -> None:
        """Create a profiler that writes its totals to `path` on each SIGUSR1."""
        self._path = path
        self._jobs: Counter[str] = Counter()
        self._at_s = time.thread_time()

    def start(self) -> None:
        """Start sampling the call stack once per `SAMPLE_S` seconds of process CPU
        time.
        """
        signal.signal(signal.SIGPROF, self._on_sample)
        signal.signal(signal.SIGUSR1, self._on_question)
        signal.setitimer(signal.ITIMER_PROF, SAMPLE_S, SAMPLE_S)

    def _on_sample(self, _: int, frame: FrameType | None) -> None:
        now_s = time.thread_time()
        self._jobs[job_of(frame)] += now_s - self._at_s  # type: ignore[assignment]
        self._at_s = now_s

    def _on_question(self, _: int, __: FrameType | None) -> None:
        fresh = self._path.with_suffix(".new")
        fresh.write_text(json.dumps(self._jobs))
        fresh.replace(self._path)


def run_node(directory: str, samples: str) -> int:
    """Run `chandlery start DIRECTORY` under the profiler."""
    from chandlery.node.cli.main import main as command

    Sampler(Path(samples)).start()
    return command(["start", directory])


# --- The network under test ---


@dataclass(frozen=True, slots=True)
class Reading:
    """The CPU seconds that all nodes have used so far."""

    at_s: float
    height: int
    threads: Counter[str]
    jobs: Counter[str]
    """The CPU seconds of the nodes' event loop threads, by profiling category."""
    evm_s: float


class Network:
    """A network of four validator processes."""

    def __init__(
        self, directory: Path, consensus: ConsensusConfig, start: Start | None = None
    ) -> None:
        """Create the network and start its nodes. `start` is the function that launches
        one node; by default, nodes run under the profiler.
        """
        plan = NetworkPlan(rpc_port=0, p2p_port=0, accounts=5, consensus=consensus)
        self.directory = directory
        self.places = create_network(directory, plan)
        self.processes = [(start or _start)(place) for place in self.places]
        try:
            wait_until(self._is_up, "every node answers", START_S)
        except BaseException:
            # Use SIGKILL, because a hung node may ignore SIGTERM.
            for process in self.processes:
                process.kill()
            self.close()
            raise

    def read(self) -> Reading:
        """Read the current CPU counters of all nodes."""
        threads: Counter[str] = Counter()
        jobs: Counter[str] = Counter()
        evm_s, height = 0.0, 0
        for place, process in zip(self.places, self.processes, strict=True):
            for name, spent in threads_of(process.pid).items():
                threads[name] += spent.cpu_s  # type: ignore[assignment]
            jobs.update(_ask(place, process))
            status = call(place.rpc_url, "qbft_status")
            evm_s += sum(status.get("executor_cpu_s", {}).values())
            height = max(height, int(call(place.rpc_url, "eth_blockNumber"), 16))
        return Reading(time.monotonic(), height, threads, jobs, evm_s)

    def counts(self) -> Counts:
        """Sum the counts of nodes that `block_counts.start_node` has started."""
        nodes = zip(self.places, self.processes, strict=True)
        return sum((block_counts.read_counts(*node) for node in nodes), Counter())

    def height(self) -> int:
        """Return the first node's latest block number."""
        return int(call(self.places[0].rpc_url, "eth_blockNumber"), 16)

    def close(self) -> None:
        """Stop all nodes. If one does not exit, kill it and raise TimeoutExpired."""
        for process in self.processes:
            process.terminate()
        try:
            for process in self.processes:
                process.wait(STOP_S)
        finally:
            for process in self.processes:
                process.kill()
                process.wait()

    def _is_up(self) -> bool:
        try:
            return all(call(place.rpc_url, "net_listening") for place in self.places)
        except OSError:
            return False


def call(url: str, method: str) -> Any:
    """Call a JSON-RPC method without parameters and return its result."""
    asked = {"jsonrpc": "2.0", "id": 1, "method": method, "params": []}
    headers = {"Content-Type": "application/json"}
    with urlopen(Request(url, json.dumps(asked).encode(), headers), timeout=30) as told:
        return json.load(told)["result"]


def _samples(place: NodePlace) -> Path:
    return place.directory / "samples.json"


def _start(place: NodePlace) -> "subprocess.Popen[bytes]":
    words = ["--node", str(place.directory), str(_samples(place))]
    command = [sys.executable, "-m", "tools.cpu_parts", *words]
    silent = subprocess.DEVNULL
    return subprocess.Popen(command, stdout=silent, stderr=silent)


def _ask(place: NodePlace, process: "subprocess.Popen[bytes]") -> dict[str, float]:
    _samples(place).unlink(missing_ok=True)
    process.send_signal(signal.SIGUSR1)
    wait_until(_samples(place).exists, "the node's profile", START_S)
    found: dict[str, float] = json.loads(_samples(place).read_text())
    return found


@contextmanager
def running(
    directory: Path, consensus: ConsensusConfig, start: Start | None = None
) -> Iterator[Network]:
    """Run a new network for the duration of the `with` block."""
    network = Network(directory, consensus, start)
    try:
        yield network
    finally:
        network.close()


# --- Measurements ---


@dataclass(frozen=True, slots=True)
class Parts:
    """The CPU microseconds that all nodes spend on one empty block or one order."""

    threads: dict[str, float]
    jobs: dict[str, float]
    evm: float

    @property
    def total(self) -> float:
        """The CPU microseconds of all threads together."""
        return sum(self.threads.values())


def between(
    before: Reading, after: Reading, count: float, idle: Parts | None = None
) -> Parts:
    """Return the CPU time per block or per order between two readings.

    `count` is the number of blocks or orders. The optional argument `idle` holds an
    idle network's CPU time per second. That background usage is subtracted from the
    result.
    """
    idle_s = (after.at_s - before.at_s) / count
    idle = idle or Parts({}, {}, 0)

    def each(
        now: Counter[str], was: Counter[str], rest: dict[str, float]
    ) -> dict[str, float]:
        return {
            name: 1e6 * (now[name] - was[name]) / count - rest.get(name, 0) * idle_s
            for name in now
        }

    return Parts(
        each(after.threads, before.threads, idle.threads),
        each(after.jobs, before.jobs, idle.jobs),
        1e6 * (after.evm_s - before.evm_s) / count,
    )


def empty_block(directory: Path, seconds: float) -> Parts:
    """Measure the cost of a block in a network that produces only empty blocks."""
    with running(directory, EMPTY) as network:
        wait_until(
            lambda: network.height() >= WARM_BLOCKS, "the end of the warm-up", START_S
        )
        before = network.read()
        time.sleep(seconds)
        after = network.read()
    return between(before, after, after.height - before.height)


def one_order(directory: Path, seconds: float) -> Parts:
    """Measure the cost of an order in a network where orders arrive one at a time."""
    with running(directory, NEW_NETWORK) as network:
        shop = warm_shop(network)
        rested = network.read()
        time.sleep(seconds / 2)
        before = network.read()
        idle = between(rested, before, before.at_s - rested.at_s)
        count = int(seconds / ORDER_EVERY_S)
        asyncio.run(order(network, shop, count))
        after = network.read()
    return between(before, after, count, idle)


def count_operations(directory: Path, seconds: float, orders: int) -> str:
    """Count the operations per block, and return them as a table. `orders` is 0 for
    empty blocks, or 1 for orders that arrive one at a time.
    """
    consensus = NEW_NETWORK if orders else EMPTY
    with running(directory, consensus, block_counts.start_node) as network:
        shop = warm_shop(network) if orders else ""
        wait_until(lambda: network.height() > 1, "the first blocks", START_S)
        before, first = network.counts(), network.height()
        if orders:
            asyncio.run(order(network, shop, max(1, int(seconds / ORDER_EVERY_S))))
        else:
            time.sleep(seconds)
            wait_until(lambda: network.height() > first, "another block", START_S)
        counts, blocks = network.counts() - before, network.height() - first
    return block_counts.table(counts, blocks, Required(VALIDATORS, QUORUM, orders))


def compiled_share(directory: Path, seconds: float) -> float | None:
    """Return the ratio of CPU time between compiled and interpreted nodes in one
    network, or None if no compiled build is available.
    """
    with running(directory, NEW_NETWORK, _with(SWITCH, "", "1")) as network:
        told = [call(place.rpc_url, "qbft_status") for place in network.places]
        if [status["compiled"] for status in told] != [True, False, True, False]:
            return None
        return _every_other_share(network, seconds)


def beside(directory: Path, seconds: float, python: str) -> str:
    """Compare the CPU time of nodes under two Python interpreters, and return the
    result as a sentence.

    Half of the nodes use the interpreter at the path `python`. The other half use the
    current interpreter.
    """
    pythons = cycle((python, sys.executable))
    with running(
        directory, NEW_NETWORK, lambda place: plain_node(place, next(pythons), {})
    ) as network:
        theirs, ours = (_kind_of(place) for place in network.places[:2])
        share = _every_other_share(network, seconds)
    return f"its nodes ({theirs}) take {share:.2f} of the CPU of these ({ours})"


def _kind_of(place: NodePlace) -> str:
    status = call(place.rpc_url, "qbft_status")
    form = "compiled" if status.get("compiled") else "interpreted"
    return f"{form}, {status['executor']}"


def _every_other_share(network: Network, seconds: float) -> float:
    ordering = order(network, warm_shop(network), int(seconds / ORDER_EVERY_S))
    return _share(network.processes[::2], network.processes[1::2], ordering)


def _with(variable: str, *values: str) -> Start:
    """Return a function that starts one node without the profiler.

    Successive nodes get different values for one environment variable. `variable` is
    its name, and the nodes take the items of `values` in rotation.
    """
    turns = cycle(values)
    return lambda place: plain_node(place, sys.executable, {variable: next(turns)})


def plain_node(
    place: NodePlace, python: str, variables: dict[str, str]
) -> "subprocess.Popen[bytes]":
    """Start a node without the profiler."""
    command = [python, "-P", "-m", "chandlery", "start", str(place.directory)]
    environment, silent = os.environ | variables, subprocess.DEVNULL
    return subprocess.Popen(command, env=environment, stdout=silent, stderr=silent)


def _share(
    some: Processes, others: Processes, work: Coroutine[Any, Any, None]
) -> float:
    """Run a coroutine, and compare the CPU time that two groups of processes use
    meanwhile.

    The result is the first group's CPU time divided by the second group's.
    """

    def used_s(processes: Processes) -> float:
        threads = [threads_of(process.pid) for process in processes]
        return sum(spent.cpu_s for own in threads for spent in own.values())

    some_s, others_s = used_s(some), used_s(others)
    asyncio.run(work)
    return (used_s(some) - some_s) / (used_s(others) - others_s)


def warm_shop(network: Network) -> str:
    """Deploy a shop, warm it up with some orders, and return its address."""
    url, keys = network.places[0].rpc_url, str(network.directory / "accounts.json")
    told = chandlery("shop", "deploy", "--rpc", url, "--demo-key", keys, *STOCK)
    shop = str(json.loads(told.stdout)["address"])
    asyncio.run(order(network, shop, WARM_BLOCKS))
    return shop


async def order(network: Network, shop: str, count: int) -> None:
    """Send `count` orders, one every `ORDER_EVERY_S` seconds, to the nodes in
    round-robin order.
    """
    nodes = Nodes([place.rpc_url for place in network.places])
    await nodes.open()
    try:
        account = read_funders(network.directory / "accounts.json")[1]
        fees, price = await read_fees(nodes), await price_at(nodes, shop)
        (nonce,) = await nonces_of(nodes, [account])
        for number in range(count):
            signed = sign_order(account, fees, nonce + number, shop, price)
            await nodes.call(number % VALIDATORS, "eth_sendRawTransaction", signed.raw)
            await asyncio.sleep(ORDER_EVERY_S)
        async with asyncio.timeout(START_S):
            receipt = None
            while receipt is None:
                await asyncio.sleep(ORDER_EVERY_S)
                receipt = await nodes.call(0, RECEIPT, signed.digest)
        assert receipt["status"] == "0x1"
    finally:
        await nodes.close()


# --- The lower bound on CPU time that the protocol imposes ---


@dataclass(frozen=True, slots=True)
class Need:
    """An operation that the consensus protocol requires (such as signing), with how
    often it occurs per block and its CPU cost.
    """

    what: str
    count: int
    each_us: float

    @property
    def us(self) -> float:
        """The total cost in microseconds."""
        return self.count * self.each_us


def floor(directory: Path, evm_us: float, orders: int) -> list[Need]:
    """Return the operations that the protocol requires for one block, summed over all
    nodes. `orders` is the number of orders in the block.
    """
    key, digest = PrivateKey(b"\x01" * 32), keccak256(b"floor")
    seal = key.sign(digest)
    required = Required(VALIDATORS, QUORUM, orders)
    recovered = required.consensus_messages + orders * VALIDATORS
    made = 1 + required.votes
    with fsynced(directory) as flush, sent() as send:
        return [
            Need("signatures made", made, cost_us(lambda: key.sign(digest))),
            Need(
                "signers recovered", recovered, cost_us(lambda: recover(digest, seal))
            ),
            Need("hashes", made + recovered, cost_us(lambda: keccak256(bytes(600)))),
            Need("fsyncs", required.fsyncs, cost_us(flush)),
            Need("messages sent and received", required.messages, cost_us(send)),
            Need("EVM and state", 1, evm_us),
        ]


def cost_us(work: Callable[[], object]) -> float:
    """Return the CPU microseconds per call of the function `work`.

    The calls are timed in `REPEATS` batches, and only the fastest batch counts.
    """
    best = float("inf")
    for _ in range(REPEATS):
        began_s = time.thread_time()
        for _ in range(AT_ONCE):
            work()
        best = min(best, time.thread_time() - began_s)
    return 1e6 * best / AT_ONCE


@contextmanager
def fsynced(directory: Path) -> Iterator[Callable[[], object]]:
    """Provide a function that appends to a file and flushes it to disk."""
    with (directory / "floor").open("ab", buffering=0) as file:

        def flush() -> None:
            file.write(bytes(MESSAGE_BYTES))
            os.fdatasync(file.fileno())

        yield flush


@contextmanager
def sent() -> Iterator[Callable[[], object]]:
    """Provide a function that sends and receives a message over loopback TCP."""
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as one,
        server.accept()[0] as other,
    ):
        yield lambda: (one.send(bytes(MESSAGE_BYTES)), other.recv(MESSAGE_BYTES))


# --- Output ---


def table(title: str, parts: Parts, needs: list[Need]) -> str:
    """Format a table of the measured CPU time by thread and category, the protocol's
    lower bound, and the difference between the two.
    """
    lines = [f"{title}: {parts.total:,.0f} us of CPU over {VALIDATORS} nodes"]
    sampled = sum(parts.jobs.values()) or 1.0
    for name, us in _largest(parts.threads):
        lines.append(f"  thread {name:<37}{us:>9,.0f}")
        if name == "loop":
            shares = {job: us * of / sampled for job, of in parts.jobs.items()}
            lines += [f"    {job:<42}{of:>9,.0f}" for job, of in _largest(shares)]
    lines.append("  floor")
    lines += [
        f"    {need.what:<28}{need.count:>3} x {need.each_us:>6,.1f} {need.us:>10,.0f}"
        for need in needs
    ]
    least = sum(need.us for need in needs)
    above = parts.total - least
    lines.append(
        f"  above the floor {above:>37,.0f}  ({parts.total / least:.1f} times)"
    )
    return "\n".join(lines)


def _largest(parts: dict[str, float]) -> list[tuple[str, float]]:
    return sorted(parts.items(), key=lambda row: -row[1])


def main(seconds: float, python: str | None = None, only: str | None = None) -> None:
    """Run all measurements, or `only` "cpu" or "counts", and print the results.

    If `python` names another interpreter, run only one measurement: a comparison of the
    nodes' CPU time under that interpreter and under the current one.
    """
    with tempfile.TemporaryDirectory(prefix="parts-") as folder:
        directory = Path(folder)
        if python is not None:
            print(beside(directory, seconds, python))
            return
        for title, measure, orders in (
            ("one empty block", empty_block, 0),
            ("one order, alone in its block", one_order, 1),
        ):
            if only == "counts":
                print(f"{title}, over {VALIDATORS} nodes")
            else:
                parts = measure(directory / str(orders), seconds)
                needs = floor(directory, parts.evm, orders)
                print(table(title, parts, needs), flush=True)
            if only != "cpu":
                counted = directory / f"counts{orders}"
                print(count_operations(counted, seconds, orders), flush=True)
        if not only and (share := compiled_share(directory / "compiled", seconds)):
            print(f"compiled nodes use {share:.2f} times the CPU of interpreted ones")


def with_chandlery(python: str) -> str:
    """Validate a `--python` argument, which must be able to import chandlery."""
    asking = [python, "-P", "-c", "import chandlery"]
    try:
        subprocess.run(asking, check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError):
        why = f"{python} is not a Python that can import chandlery"
        raise argparse.ArgumentTypeError(why) from None
    return python


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument(
        "--seconds",
        type=float,
        default=20.0,
        help="duration of each measurement in seconds (default: 20)",
    )
    parser.add_argument(
        "--python",
        type=with_chandlery,
        metavar="PROGRAM",
        help="compare with nodes that run under this other Python",
    )
    parser.add_argument(
        "--only",
        choices=("cpu", "counts"),
        help="measure only the CPU time, or only count operations",
    )
    parser.add_argument("--node", nargs=2, help=argparse.SUPPRESS)
    chosen = parser.parse_args()
    if chosen.node:
        sys.exit(run_node(*chosen.node))
    main(chosen.seconds, chosen.python, chosen.only)
