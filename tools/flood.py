"""Measures how floods affect four real validators under load.

    python -m tools.flood [SECONDS [WORD ...]]  (or: make flood SECONDS=12)

For each kind of flood (`flooder.FLOODS`; WORD selects kinds by name), p99 finality
latency and node memory are measured for SECONDS without the flood and then with it. The
flooder runs in a separate process at idle priority, so that its own CPU use does not
distort the result.

The run fails if a transfer is not final within REQUEST_TIMEOUT_S, if a node grows by
more than MAX_MEMORY_GROWTH_MIB (MAX_PRE_AUTH_MEMORY_GROWTH_MIB for unauthenticated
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

from chandlery.bench.analysis.comparing.statistics import nearest_rank_quantile_ms
from chandlery.bench.clients.nodes import NodeClient
from chandlery.bench.clients.wallets import Account, Fees
from chandlery.bench.load.generator import set_time_slice
from chandlery.bench.load.pacing import send_requests_at_fixed_rate
from chandlery.common.processes.control import (
    CONTROL_SOCKET_FILE,
    send_blocking_request,
)
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.storage.system import OS_FILE_SYSTEM
from chandlery.node.transport.rate_limits import BAN_DURATION_MS
from tools.client import open_node_client, rpc_result_or_none
from tools.cluster import (
    MAX_FEE_WEI,
    TIP_WEI,
    Cluster,
    network_init_arguments,
    run_chandlery,
)
from tools.flood_client import ConnectionStats
from tools.flooder import FLOODS, UNSIGNED_TRANSFER

CHAIN_ID = 7103
TRANSFER_FEES = Fees(CHAIN_ID, MAX_FEE_WEI, TIP_WEI)
TRANSFERS_PER_S = 40.0
REQUEST_TIMEOUT_S = 10.0
FSYNC_PROBE_INTERVAL_S = 0.025
MAX_MEMORY_GROWTH_MIB = 96.0
"""Maximum allowed memory growth of a node during a flood from an authenticated peer. A
message passes through four processing stages. The limit allows two maximum-size
messages per stage, plus a margin.
"""
MAX_PRE_AUTH_MEMORY_GROWTH_MIB = 32.0
"""Allowed memory growth of a node during a flood of unauthenticated connections. It
allows half a megabyte per connection.
"""
MAX_TIME_TO_DISCONNECT_FLOODER_S = 9.0
"""Seconds within which a node must close a flooding or idle connection."""
DELAY_BETWEEN_MEASUREMENTS_S = 2.0
LOWEST_PRIORITY_NICENESS = 19
LONGEST_SCHEDULER_SLICE_NS = 100_000_000
LATENCY_OF_UNANSWERED_TRANSFER_NS = round(1e9 * REQUEST_TIMEOUT_S)
"""The latency that is recorded for a transfer without a receipt."""


@dataclass(frozen=True)
class MeasurementsUnderLoad:
    """The measurements of one period of load."""

    p99_latency_ms: float
    unanswered_transfer_count: int
    peak_memory_mib_by_node: dict[str, float]
    max_fsync_delay_ms: float
    """The longest delay of a periodic fsync on a test file. A high value shows that the
    disk or the host stalled.
    """
    cpu_steal_share: float
    p50_latency_ms: float = 0.0


@dataclass(frozen=True)
class FloodResult:
    """The results for one kind of flood."""

    flood_name: str
    result_before_flood: MeasurementsUnderLoad
    result_during_flood: MeasurementsUnderLoad
    connection_stats: ConnectionStats

    @property
    def flood_to_baseline_p99_ratio(self) -> float:
        """The p99 finality latency during the flood, divided by the p99 before the
        flood.
        """
        return (
            self.result_during_flood.p99_latency_ms
            / self.result_before_flood.p99_latency_ms
        )

    @property
    def memory_growth_mib(self) -> float:
        """The memory gained by the node that grew most."""
        peaks = self.result_during_flood.peak_memory_mib_by_node
        return max(
            mib - self.result_before_flood.peak_memory_mib_by_node[name]
            for name, mib in peaks.items()
        )

    @property
    def memory_growth_limit_mib(self) -> float:
        """The maximum allowed memory growth of a node."""
        return (
            MAX_PRE_AUTH_MEMORY_GROWTH_MIB
            if FLOODS[self.flood_name].auth_key_kind == "none"
            else MAX_MEMORY_GROWTH_MIB
        )

    def violations(self) -> list[str]:
        """Return the limits that were violated during this flood."""
        messages = []
        if self.result_during_flood.unanswered_transfer_count:
            messages.append(
                f"{self.result_during_flood.unanswered_transfer_count} transfers "
                "unanswered"
            )
        if self.memory_growth_mib > self.memory_growth_limit_mib:
            limit_text = f"at most {self.memory_growth_limit_mib:.0f}"
            messages.append(
                f"a node grew by {self.memory_growth_mib:.0f} MiB, {limit_text}"
            )
        if not self.connection_stats.made:
            messages.append("no connection was made")
        if (
            FLOODS[self.flood_name].must_be_disconnected
            and self.connection_stats.longest_s > MAX_TIME_TO_DISCONNECT_FLOODER_S
        ):
            messages.append(
                f"a connection lived for {self.connection_stats.longest_s:.1f} s"
            )
        return [f"{self.flood_name}: {violation}" for violation in messages]

    def format_row(self) -> str:
        """Format the row for the results table."""
        stats = self.connection_stats
        return (
            f"{self.flood_name:<28}{self.result_before_flood.p50_latency_ms:>8.0f}"
            f"{self.result_during_flood.p50_latency_ms:>8.0f}{self.result_before_flood.p99_latency_ms:>8.0f}"
            f"{self.result_during_flood.p99_latency_ms:>8.0f}{self.flood_to_baseline_p99_ratio:>7.2f}"
            f"{self.result_during_flood.max_fsync_delay_ms:>10.0f}"
            f"{self.result_during_flood.cpu_steal_share:>8.0%}"
            f"{self.memory_growth_mib:>8.1f}{self.memory_growth_limit_mib:>6.0f}"
            f"{stats.made:>8}{stats.cut:>8}{stats.refused:>9}{stats.longest_s:>10.2f}"
            f"{stats.sent_mb:>9.1f}"
        )


RESULTS_TABLE_HEADER = (
    f"{'flood':<28}{'p50 ms':>8}{'flooded':>8}"
    f"{'p99 ms':>8}{'flooded':>8}{'ratio':>7}{'flush ms':>10}{'stolen':>8}"
    f"{'MiB +':>8}{'most':>6}"
    f"{'made':>8}{'cut':>8}{'refused':>9}{'longest s':>10}{'sent MB':>9}"
)


def collect_limit_violations(rows: Sequence[FloodResult]) -> list[str]:
    """Return the limits that were violated during any of the floods."""
    return [violation for row in rows for violation in row.violations()]


def slowest_fsync_ms(folder: Path, stop_event: threading.Event) -> float:
    """Fsync a file periodically until `stop_event` is set. Return the longest time, in
    ms, from when an fsync was scheduled until it completed.
    """
    slowest_s = 0.0
    with tempfile.TemporaryFile(dir=folder) as file:
        while not stop_event.is_set():
            due_s = time.monotonic() + FSYNC_PROBE_INTERVAL_S
            time.sleep(FSYNC_PROBE_INTERVAL_S)
            os.pwrite(file.fileno(), b"x", 0)
            OS_FILE_SYSTEM.sync(file.fileno())
            slowest_s = max(slowest_s, time.monotonic() - due_s)
    return 1000 * slowest_s


def steal_time_s() -> float:
    """Return the CPU steal time per core since boot, or 0 if it is not reported."""
    return float(getattr(psutil.cpu_times(), "steal", 0)) / (os.cpu_count() or 1)


class SteadyTransferSender:
    """Sends transfers at a steady rate, and measures the time until each has a
    receipt.
    """

    def __init__(self, cluster: Cluster, client: NodeClient) -> None:
        self.cluster = cluster
        self.client = client
        self.accounts = [Account(bytes(account.key)) for account in cluster.accounts]
        """The sending accounts. They sign in native code, because signing with the
        `eth_account` library would use a third of a core.
        """
        self.nonces = [0] * len(cluster.accounts)
        self.target_node_indexes = list(range(len(cluster.rpc_urls)))
        """The indexes of the nodes that receive transfers."""

    async def release_validator_key_to_flooder(self) -> None:
        """Prepare for a flood that authenticates with the last validator's key.

        The first call kills that validator. Each flood gets the key banned by the other
        nodes, so later calls wait until the ban has expired.
        """
        last = len(self.cluster.rpc_urls) - 1
        if last in self.target_node_indexes:
            self.target_node_indexes.remove(last)
            await asyncio.to_thread(
                self.cluster.apply_fault_action, "kill", self.cluster.node_names[-1]
            )
            # The killed validator's first missed proposal causes a latency spike. Let
            # that pass before measuring.
            await self.measure_period(DELAY_BETWEEN_MEASUREMENTS_S)
        else:
            await asyncio.sleep(BAN_DURATION_MS / 1000)

    async def measure_period(self, seconds: float) -> MeasurementsUnderLoad:
        """Send transfers for `seconds`, wait for all of them and return the results."""
        latencies_ns: list[int] = []

        async def send(number: int, due_s: float) -> None:
            is_final = await self._send_transfer(number)
            latency_ns = round(1e9 * (time.monotonic() - due_s))
            latencies_ns.append(
                latency_ns if is_final else LATENCY_OF_UNANSWERED_TRANSFER_NS
            )

        peaks: dict[str, float] = {}
        memory_task = asyncio.create_task(self._sample_memory(peaks))
        stop_event = threading.Event()
        folder = self.cluster.directory
        fsync_task = asyncio.create_task(
            asyncio.to_thread(slowest_fsync_ms, folder, stop_event)
        )
        start_s = time.monotonic()
        start_steal_s = steal_time_s()
        try:
            await send_requests_at_fixed_rate(
                max(1, int(seconds * TRANSFERS_PER_S)), TRANSFERS_PER_S, send
            )
        finally:
            stop_event.set()
            memory_task.cancel()
        steal_share = (steal_time_s() - start_steal_s) / (time.monotonic() - start_s)
        await asyncio.gather(memory_task, return_exceptions=True)
        lost_count = sum(ns >= LATENCY_OF_UNANSWERED_TRANSFER_NS for ns in latencies_ns)
        p50_ms, p99_ms = (
            nearest_rank_quantile_ms(latencies_ns, q) or 0.0 for q in (0.5, 0.99)
        )
        return MeasurementsUnderLoad(
            p99_ms, lost_count, peaks, await fsync_task, steal_share, p50_ms
        )

    async def _send_transfer(self, number: int) -> bool:
        """Send a transfer, and return whether its receipt arrived in time."""
        sender = number % len(self.nonces)
        node = self.target_node_indexes[sender % len(self.target_node_indexes)]
        raw = (
            self.accounts[sender]
            .sign(TRANSFER_FEES, self.nonces[sender], UNSIGNED_TRANSFER)
            .raw_hex
        )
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
            response = await asyncio.to_thread(
                send_blocking_request,
                self.cluster.directory / CONTROL_SOCKET_FILE,
                "list",
            )
            for row in response["components"]:
                if row["state"] == "running":
                    mib = row["rss_bytes"] / 2**20
                    peaks[row["name"]] = max(peaks.get(row["name"], 0.0), mib)
            await asyncio.sleep(0.5)


async def start_flooder(
    directory: Path, kind: str, seconds: float
) -> asyncio.Task[ConnectionStats]:
    """Start the flooding process and wait until it runs. Return a task whose result is
    that process's connection statistics.
    """
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "tools.flooder",
        str(directory),
        kind,
        str(seconds),
        stdout=asyncio.subprocess.PIPE,
        preexec_fn=_minimize_own_cpu_priority,
    )
    assert process.stdout is not None, "asked for above"
    await process.stdout.readline()

    async def read_stats() -> ConnectionStats:
        output, _ = await process.communicate()
        return ConnectionStats(**json.loads(output))

    return asyncio.create_task(read_stats())


def _minimize_own_cpu_priority() -> None:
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


async def measure_flood(
    load: SteadyTransferSender, kind: str, seconds: float
) -> FloodResult:
    """Measure the load without the flood, then with it."""
    directory = load.cluster.directory
    if FLOODS[kind].auth_key_kind == "validator":
        await load.release_validator_key_to_flooder()
    before = await load.measure_period(seconds)
    flood_task = await start_flooder(
        directory, kind, seconds + 2 * DELAY_BETWEEN_MEASUREMENTS_S
    )
    during = await load.measure_period(seconds)
    row = FloodResult(kind, before, during, await flood_task)
    await asyncio.sleep(DELAY_BETWEEN_MEASUREMENTS_S)
    return row


async def run(directory: Path, seconds: float, kinds: list[str]) -> list[FloodResult]:
    """Run the floods in sequence, and print each row as soon as it is measured."""
    await asyncio.to_thread(
        run_chandlery, "init", *network_init_arguments(directory, 4, CHAIN_ID)
    )
    _create_flooder_keys(directory, kinds)
    cluster = await asyncio.to_thread(Cluster, directory, 4, CHAIN_ID)
    rows = []
    try:
        async with open_node_client(cluster.rpc_urls) as client:
            load = SteadyTransferSender(cluster, client)
            await load.measure_period(3)
            # Exempt the existing objects from garbage collection. Otherwise 50 ms
            # collection pauses in this process would be measured as latency.
            gc.freeze()
            print(RESULTS_TABLE_HEADER, flush=True)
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
    observers = []
    for kind in kinds:
        keys = [PrivateKey.generate() for _ in range(FLOODS[kind].workers_per_node)]
        secrets = b"".join(key.secret for key in keys)
        (directory / "flooders" / kind).write_bytes(secrets)
        if FLOODS[kind].auth_key_kind == "observer":
            observers += [f"0x{key.address.hex()}" for key in keys]
    os.environ["CHANDLERY_P2P_OBSERVERS"] = ",".join(observers)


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
        failures = collect_limit_violations(run_floods(Path(folder), seconds, kinds))
    print(
        *(f"! {violation}" for violation in failures or ["all checks passed"]), sep="\n"
    )
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
