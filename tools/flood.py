"""Measures how floods affect four real validators under load.

    python -m tools.flood [SECONDS [WORD ...]]  (or: make flood SECONDS=12)

For each kind of flood (`flooder.FLOODS`; WORD selects kinds by name), p99 finality
latency and node memory are measured for SECONDS without the flood and then with it. The
flooder runs in a separate process at idle priority, so that its own CPU use does not
distort the result.

The run fails if a transfer is not final within REQUEST_TIMEOUT_S, if a node grows by
more than MAX_MEMORY_GROWTH_MIB (MAX_UNAUTHENTICATED_GROWTH_MIB for unauthenticated
floods), or if a flooding connection is not closed. The change in p99 latency is
reported but never fails the run, because a single disk or host stall can dominate a
p99. To reveal such stalls, each row also shows the slowest fsync of an unrelated file
and the CPU steal time during the flood.
"""

import argparse
import asyncio
import gc
import json
import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from chandlery.bench.analysis.statistics import rank_quantile_ms
from chandlery.bench.clients.nodes import NodeClient
from chandlery.bench.clients.wallets import Account, Fees
from chandlery.bench.load.generator import set_time_slice
from chandlery.bench.load.pacing import send_paced
from chandlery.common.processes.control import (
    CONTROL_SOCKET_FILE,
    send_blocking_request,
)
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.storage.system import OS_FILE_SYSTEM
from chandlery.node.transport.rate_limits import BAN_DURATION_MS
from tools.client import connect, rpc_result_or_none
from tools.cluster import (
    MAX_FEE_WEI,
    TIP_WEI,
    Cluster,
    chandlery,
    network_init_arguments,
)
from tools.flood_client import ConnectionStats
from tools.flooder import FLOODS, TRANSFER_CALL

CHAIN_ID = 7103
FEES = Fees(CHAIN_ID, MAX_FEE_WEI, TIP_WEI)
TRANSFERS_PER_S = 40.0
REQUEST_TIMEOUT_S = 10.0
FSYNC_PROBE_INTERVAL_S = 0.025
MAX_MEMORY_GROWTH_MIB = 96.0
"""Maximum allowed memory growth of a node during a flood from an authenticated peer. A
message passes through four processing stages. The limit allows two maximum-size
messages per stage, plus a margin.
"""
MAX_UNAUTHENTICATED_GROWTH_MIB = 32.0
"""Allowed memory growth of a node during a flood of unauthenticated connections. It
allows half a megabyte per connection.
"""
MAX_CONNECTION_DURATION_S = 9.0
"""Seconds within which a node must close a flooding or idle connection."""
SETTLING_DELAY_S = 2.0
LOWEST_PRIORITY_NICENESS = 19
LONGEST_SCHEDULER_SLICE_NS = 100_000_000
LOST_TRANSFER_LATENCY_NS = round(1e9 * REQUEST_TIMEOUT_S)
"""The latency that is recorded for a transfer without a receipt."""


@dataclass(frozen=True)
class LoadResult:
    """The measurements of one period of load."""

    p99_ms: float
    unanswered_transfer_count: int
    peak_memory_mib_by_node: dict[str, float]
    max_fsync_delay_ms: float
    """The longest delay of a periodic fsync on a test file. A high value shows that the
    disk or the host stalled.
    """
    cpu_steal_share: float
    p50_ms: float = 0.0


@dataclass(frozen=True)
class FloodResult:
    """The results for one kind of flood."""

    kind: str
    before: LoadResult
    load_during_flood: LoadResult
    connection_stats: ConnectionStats

    @property
    def p99_latency_ratio(self) -> float:
        """The p99 finality latency during the flood, divided by the p99 before the
        flood.
        """
        return self.load_during_flood.p99_ms / self.before.p99_ms

    @property
    def memory_growth_mib(self) -> float:
        """The memory gained by the node that grew most."""
        peaks = self.load_during_flood.peak_memory_mib_by_node
        return max(
            mib - self.before.peak_memory_mib_by_node[name]
            for name, mib in peaks.items()
        )

    @property
    def memory_growth_limit_mib(self) -> float:
        """The maximum allowed memory growth of a node."""
        return (
            MAX_UNAUTHENTICATED_GROWTH_MIB
            if FLOODS[self.kind].key == "none"
            else MAX_MEMORY_GROWTH_MIB
        )

    def violations(self) -> list[str]:
        """Return the limits that were violated during this flood."""
        found = []
        if self.load_during_flood.unanswered_transfer_count:
            found.append(
                f"{self.load_during_flood.unanswered_transfer_count} transfers "
                "unanswered"
            )
        if self.memory_growth_mib > self.memory_growth_limit_mib:
            most = f"at most {self.memory_growth_limit_mib:.0f}"
            found.append(f"a node grew by {self.memory_growth_mib:.0f} MiB, {most}")
        if not self.connection_stats.made:
            found.append("no connection was made")
        if (
            FLOODS[self.kind].must_be_disconnected
            and self.connection_stats.longest_s > MAX_CONNECTION_DURATION_S
        ):
            found.append(
                f"a connection lived for {self.connection_stats.longest_s:.1f} s"
            )
        return [f"{self.kind}: {violation}" for violation in found]

    def format_row(self) -> str:
        """Format the row for the results table."""
        stats = self.connection_stats
        return (
            f"{self.kind:<28}{self.before.p50_ms:>8.0f}"
            f"{self.load_during_flood.p50_ms:>8.0f}{self.before.p99_ms:>8.0f}"
            f"{self.load_during_flood.p99_ms:>8.0f}{self.p99_latency_ratio:>7.2f}"
            f"{self.load_during_flood.max_fsync_delay_ms:>10.0f}"
            f"{self.load_during_flood.cpu_steal_share:>8.0%}"
            f"{self.memory_growth_mib:>8.1f}{self.memory_growth_limit_mib:>6.0f}"
            f"{stats.made:>8}{stats.cut:>8}{stats.refused:>9}{stats.longest_s:>10.2f}"
            f"{stats.sent_mb:>9.1f}"
        )


HEADER = (
    f"{'flood':<28}{'p50 ms':>8}{'flooded':>8}"
    f"{'p99 ms':>8}{'flooded':>8}{'ratio':>7}{'flush ms':>10}{'stolen':>8}"
    f"{'MiB +':>8}{'most':>6}"
    f"{'made':>8}{'cut':>8}{'refused':>9}{'longest s':>10}{'sent MB':>9}"
)


def violations(rows: Sequence[FloodResult]) -> list[str]:
    """Return the limits that were violated during any of the floods."""
    return [violation for row in rows for violation in row.violations()]


def slowest_fsync_ms(folder: Path, ended: threading.Event) -> float:
    """Fsync a file periodically until `ended` is set. Return the longest time, in ms,
    from when an fsync was scheduled until it completed.
    """
    slowest_s = 0.0
    with tempfile.TemporaryFile(dir=folder) as file:
        while not ended.is_set():
            due_s = time.monotonic() + FSYNC_PROBE_INTERVAL_S
            time.sleep(FSYNC_PROBE_INTERVAL_S)
            os.pwrite(file.fileno(), b"x", 0)
            OS_FILE_SYSTEM.sync(file.fileno())
            slowest_s = max(slowest_s, time.monotonic() - due_s)
    return 1000 * slowest_s


def steal_time_s() -> float:
    """Return the CPU steal time per core since boot, or 0 if it is not reported."""
    return float(getattr(psutil.cpu_times(), "steal", 0)) / (os.cpu_count() or 1)


class TransferLoad:
    """Sends transfers at a steady rate, and measures the time until each has a
    receipt.
    """

    def __init__(self, cluster: Cluster, client: NodeClient) -> None:
        self.cluster = cluster
        self.client = client
        self.accounts = [Account(bytes(known.key)) for known in cluster.accounts]
        """The sending accounts. They sign in native code, because signing with the
        `eth_account` library would use a third of a core.
        """
        self.nonces = [0] * len(cluster.accounts)
        self.nodes = list(range(len(cluster.urls)))
        """The indexes of the nodes that receive transfers."""

    async def prepare_validator_flood(self) -> None:
        """Prepare for a flood that authenticates with the last validator's key.

        The first call kills that validator. Each flood gets the key banned by the other
        nodes, so later calls wait until the ban has expired.
        """
        last = len(self.cluster.urls) - 1
        if last in self.nodes:
            self.nodes.remove(last)
            await asyncio.to_thread(
                self.cluster.fault, "kill", self.cluster.node_names[-1]
            )
            # The killed validator's first missed proposal causes a latency spike. Let
            # that pass before measuring.
            await self.measure_period(SETTLING_DELAY_S)
        else:
            await asyncio.sleep(BAN_DURATION_MS / 1000)

    async def measure_period(self, seconds: float) -> LoadResult:
        """Send transfers for `seconds`, wait for all of them and return the results."""
        latencies_ns: list[int] = []

        async def send(number: int, due_s: float) -> None:
            is_final = await self._send_transfer(number)
            latency_ns = round(1e9 * (time.monotonic() - due_s))
            latencies_ns.append(latency_ns if is_final else LOST_TRANSFER_LATENCY_NS)

        peaks: dict[str, float] = {}
        watch = asyncio.create_task(self._sample_memory(peaks))
        ended, folder = threading.Event(), self.cluster.directory
        flush = asyncio.create_task(asyncio.to_thread(slowest_fsync_ms, folder, ended))
        began_s, stolen_before_s = time.monotonic(), steal_time_s()
        try:
            await send_paced(
                max(1, int(seconds * TRANSFERS_PER_S)), TRANSFERS_PER_S, send
            )
        finally:
            ended.set()
            watch.cancel()
        steal_share = (steal_time_s() - stolen_before_s) / (time.monotonic() - began_s)
        await asyncio.gather(watch, return_exceptions=True)
        lost = sum(ns >= LOST_TRANSFER_LATENCY_NS for ns in latencies_ns)
        p50_ms, p99_ms = (rank_quantile_ms(latencies_ns, q) or 0.0 for q in (0.5, 0.99))
        return LoadResult(p99_ms, lost, peaks, await flush, steal_share, p50_ms)

    async def _send_transfer(self, number: int) -> bool:
        """Send a transfer, and return whether its receipt arrived in time."""
        sender = number % len(self.nonces)
        node = self.nodes[sender % len(self.nodes)]
        raw = self.accounts[sender].sign(FEES, self.nonces[sender], TRANSFER_CALL).raw
        self.nonces[sender] += 1
        with suppress(OSError):
            receipt = await rpc_result_or_none(
                self.client,
                node,
                "eth_sendRawTransactionSync",
                raw,
                timeout_s=REQUEST_TIMEOUT_S,
            )
            return receipt is not None
        return False

    async def _sample_memory(self, peaks: dict[str, float]) -> None:
        while True:
            answer = await asyncio.to_thread(
                send_blocking_request,
                self.cluster.directory / CONTROL_SOCKET_FILE,
                "list",
            )
            for row in answer["components"]:
                if row["state"] == "running":
                    mib = row["rss_bytes"] / 2**20
                    peaks[row["name"]] = max(peaks.get(row["name"], 0.0), mib)
            await asyncio.sleep(0.5)


async def start_flooder(
    directory: Path, kind: str, seconds: float
) -> "asyncio.Task[ConnectionStats]":
    """Start the flooding process and wait until it runs. Return a task whose result is
    that process's connection statistics.
    """
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tools.flooder"),
        *(str(directory), kind, str(seconds)),
        stdout=asyncio.subprocess.PIPE,
        preexec_fn=_lower_priority,
    )
    assert process.stdout is not None, "asked for above"
    await process.stdout.readline()

    async def read_stats() -> ConnectionStats:
        output, _ = await process.communicate()
        return ConnectionStats(**json.loads(output))

    return asyncio.create_task(read_stats())


def _lower_priority() -> None:
    """Give the flooding process the lowest CPU priority, so that it does not take CPU
    time from the nodes.

    A nice value alone is not enough, for two reasons. First, Linux divides CPU time
    among sessions before it considers nice values, and each node has its own session
    (see "autogroup" in sched(7)). Second, a node that wakes up must wait for the end of
    the flooder's time slice, unless the node's own slice is shorter. With only a nice
    value, even a busy loop that sends nothing triples the p99 latency.
    """
    os.nice(LOWEST_PRIORITY_NICENESS)
    os.setsid()
    if sys.platform == "linux":
        set_time_slice(LONGEST_SCHEDULER_SLICE_NS)
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        with suppress(OSError):  # The kernel may lack autogroups.
            Path("/proc/self/autogroup").write_text(str(LOWEST_PRIORITY_NICENESS))


async def measure_flood(load: TransferLoad, kind: str, seconds: float) -> FloodResult:
    """Measure the load without the flood, then with it."""
    directory = load.cluster.directory
    if FLOODS[kind].key == "validator":
        await load.prepare_validator_flood()
    before = await load.measure_period(seconds)
    flooding = await start_flooder(directory, kind, seconds + 2 * SETTLING_DELAY_S)
    during = await load.measure_period(seconds)
    row = FloodResult(kind, before, during, await flooding)
    await asyncio.sleep(SETTLING_DELAY_S)
    return row


async def run(directory: Path, seconds: float, kinds: list[str]) -> list[FloodResult]:
    """Run the floods in sequence, and print each row as soon as it is measured."""
    await asyncio.to_thread(
        chandlery, "init", *network_init_arguments(directory, 4, CHAIN_ID)
    )
    _create_flooder_keys(directory, kinds)
    cluster = await asyncio.to_thread(Cluster, directory, 4, CHAIN_ID)
    rows = []
    try:
        async with connect(cluster.urls) as client:
            load = TransferLoad(cluster, client)
            await load.measure_period(3)
            # Exempt the existing objects from garbage collection. Otherwise 50 ms
            # collection pauses in this process would be measured as latency.
            gc.freeze()
            print(HEADER, flush=True)
            for kind in kinds:
                rows.append(await measure_flood(load, kind, seconds))
                print(rows[-1].format_row(), flush=True)
    finally:
        await asyncio.to_thread(cluster.stop_all_nodes)
    return rows


def run_floods(folder: Path, seconds: float, kinds: list[str]) -> list[FloodResult]:
    """Run these floods against a new network in the folder."""
    return asyncio.run(run(folder / "net", seconds, kinds))


def _create_flooder_keys(directory: Path, kinds: list[str]) -> None:
    """Create separate keys for each flood. Nodes ban a key that floods them, so a
    reused key would be rejected in the next flood.
    """
    (directory / "flooders").mkdir()
    allowed = []
    for kind in kinds:
        keys = [PrivateKey.generate() for _ in range(FLOODS[kind].workers_per_node)]
        secrets = b"".join(key.secret for key in keys)
        (directory / "flooders" / kind).write_bytes(secrets)
        if FLOODS[kind].key == "observer":
            allowed += [f"0x{key.address.hex()}" for key in keys]
    os.environ["CHANDLERY_P2P_OBSERVERS"] = ",".join(allowed)


def main(words: list[str]) -> int:
    """Run the selected floods; return 1 if any limit was violated."""
    # Handle SIGTERM like Ctrl-C, so that the nodes are stopped too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument(
        "seconds", type=float, nargs="?", default=12.0, help="seconds per measurement"
    )
    parser.add_argument("words", nargs="*", default=[""], help="select floods by name")
    arguments = parser.parse_args(words)
    seconds = arguments.seconds
    kinds = [kind for kind in FLOODS if any(word in kind for word in arguments.words)]
    if not kinds:
        parser.error(f"no flood matches; choose from: {', '.join(FLOODS)}")
    with tempfile.TemporaryDirectory(prefix="flood-") as folder:
        found = violations(run_floods(Path(folder), seconds, kinds))
    print(*(f"! {violation}" for violation in found or ["all checks passed"]), sep="\n")
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
