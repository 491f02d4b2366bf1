"""A chaos test that kills, pauses and partitions real validators under load.

    python -m tools.chaos MINUTES [DIR]        (or: make chaos MINUTES=10)

Four validators run with default timeouts, and clients resend each transfer until a node
returns its receipt. Each cycle measures throughput with all nodes and with one node
killed. It then loses and regains the quorum in three ways: two nodes killed, two nodes
paused, and the network split in half.

The test fails if any of the following happens:

- An acknowledged transfer is missing on any node at the end.
- Nodes disagree on a block, or hold evidence of equivocation.
- A block is committed without a quorum.
- The first block after the quorum returns takes longer than RECOVERY_TIME_MAX_S.
- With one node down, throughput falls below MIN_DEGRADED_THROUGHPUT_RATIO of the
  healthy rate.
"""

import asyncio
import contextlib
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

from chandlery.bench.clients.nodes import NodeClient
from chandlery.bench.faults.equipment import LinkRelays
from chandlery.bench.targets.launch import route_peers_through_proxies
from tools.client import open_node_client, rpc_result_or_none
from tools.cluster import Cluster, network_init_arguments, run_chandlery

RECOVERY_TIME_MAX_S = 5.0
MIN_DEGRADED_THROUGHPUT_RATIO = 0.6
THROUGHPUT_WINDOW_S = 8.0
DELAY_AFTER_FAULT_S = 2.0
OUTAGE_DURATION_S = 4.0
POLLING_TIMEOUT_S = 60.0
REQUEST_TIMEOUT_S = 6.0
POLL_INTERVAL_S = 0.05
CLIENT_COUNT = 8
CHAIN_ID = 7102


@dataclass
class ChaosRun:
    """The state of one run: acknowledged transfers, measurements and violations."""

    cluster: Cluster
    link_relays: LinkRelays
    rpc_client: NodeClient
    receipt_time_s_by_tx_hash: dict[str, float] = field(default_factory=dict)
    """Maps each transaction hash to the time at which a client received its receipt."""
    healthy_and_degraded_throughputs: list[tuple[float, float]] = field(
        default_factory=list
    )
    """Transfers per second in each cycle, as (all nodes up, one node down)."""
    recovery_durations_s: dict[str, list[float]] = field(default_factory=dict)
    violations: list[str] = field(default_factory=list)

    async def call_rpc(self, at: int, method: str, *params: object) -> Any:
        """Call a JSON-RPC method on node `at`, and return its result, or None for an
        error response. Raises OSError or TimeoutError.
        """
        return await rpc_result_or_none(
            self.rpc_client, at, method, *params, timeout_s=REQUEST_TIMEOUT_S
        )

    async def send_transfers(self, client: int) -> None:
        """Send transfers from one account in an endless loop. Each transfer is retried
        on the next node until it is final.
        """
        account = self.cluster.accounts[client]
        nonce = 0
        while True:
            raw = "0x" + self.cluster.sign_transfer(account, nonce).hex()
            index = client
            while not await self._submit_transfer(index % 4, raw):
                index += 1
                await asyncio.sleep(POLL_INTERVAL_S)
            nonce += 1

    async def _submit_transfer(self, index: int, raw: str) -> bool:
        with contextlib.suppress(OSError, TimeoutError):
            receipt = await self.call_rpc(index, "eth_sendRawTransactionSync", raw)
            # The node may have rejected the transaction as a duplicate, so look for its
            # receipt.
            if receipt is None:
                tx_hash = await self.call_rpc(index, "eth_sendRawTransaction", raw)
                tx_hash = (
                    tx_hash
                    or self.cluster.web3_clients[0].keccak(hexstr=raw).to_0x_hex()
                )
                receipt = await self.call_rpc(
                    index, "eth_getTransactionReceipt", tx_hash
                )
            if receipt is not None:
                self.receipt_time_s_by_tx_hash[receipt["transactionHash"]] = (
                    time.monotonic()
                )
                return True
        return False

    async def node_height(self, at: int) -> int:
        """Return a node's latest block number, or -1 if it does not respond."""
        with contextlib.suppress(OSError, TimeoutError):
            return int(await self.call_rpc(at, "eth_blockNumber") or "-1", 16)
        return -1

    async def apply_fault_action(self, op: str, at: int) -> None:
        """Apply `op` (kill, pause, resume or restart) to node `at`."""
        await asyncio.to_thread(
            self.cluster.apply_fault_action, op, self.cluster.node_names[at]
        )

    async def measure_throughput(self) -> float:
        """Measure the acknowledged transfers per second over the next
        `THROUGHPUT_WINDOW_S` seconds.
        """
        old_count = len(self.receipt_time_s_by_tx_hash)
        await asyncio.sleep(THROUGHPUT_WINDOW_S)
        return (len(self.receipt_time_s_by_tx_hash) - old_count) / THROUGHPUT_WINDOW_S

    async def measure_time_until(
        self, probe: Callable[[], Awaitable[bool]], what: str
    ) -> float:
        """Poll until `probe` returns True, and return the elapsed seconds. A timeout is
        recorded as a test failure.
        """
        start_s = time.monotonic()
        while not await probe():
            if time.monotonic() - start_s > POLLING_TIMEOUT_S:
                self.violations.append(
                    f"timed out after {POLLING_TIMEOUT_S:g} s waiting for: {what}"
                )
                break
            await asyncio.sleep(POLL_INTERVAL_S)
        return time.monotonic() - start_s

    async def are_all_nodes_in_sync(self) -> bool:
        """Return True if all nodes respond and are within two blocks of each other."""
        heights = [await self.node_height(index) for index in range(4)]
        return min(heights) >= 0 and max(heights) - min(heights) <= 2

    async def run_fault_cycle(self, number: int) -> None:
        """Inject each kind of fault once. The cycle's `number` selects the affected
        nodes, so that they differ from cycle to cycle.
        """
        first = number % 4
        second = (number + 1) % 4
        observer = (number + 2) % 4
        await self.measure_time_until(self.are_all_nodes_in_sync, "all nodes in sync")
        healthy_rate = await self.measure_throughput()
        await self.apply_fault_action("kill", first)
        await asyncio.sleep(DELAY_AFTER_FAULT_S)
        self.healthy_and_degraded_throughputs.append(
            (healthy_rate, await self.measure_throughput())
        )
        await self.apply_fault_action("kill", second)
        await self._check_halt_without_quorum(
            "killed", observer, lambda: self._restart_node(second)
        )
        await self.apply_fault_action("restart", first)
        await self.measure_time_until(self.are_all_nodes_in_sync, "all nodes in sync")
        for index in (first, second):
            await self.apply_fault_action("pause", index)
        await self._check_halt_without_quorum(
            "paused", observer, lambda: self.apply_fault_action("resume", second)
        )
        await self.apply_fault_action("resume", first)
        await self.measure_time_until(self.are_all_nodes_in_sync, "all nodes in sync")
        self.link_relays.partition_components(
            {self.cluster.node_names[first], self.cluster.node_names[second]}
        )
        await self._check_halt_without_quorum(
            "in halves", observer, self._heal_network_links
        )

    async def _restart_node(self, index: int) -> None:
        """Restart a node and wait until it responds."""
        await self.apply_fault_action("restart", index)

        async def responds() -> bool:
            return await self.node_height(index) >= 0

        await self.measure_time_until(
            responds, f"{self.cluster.node_names[index]} answers"
        )

    async def _heal_network_links(self) -> None:
        self.link_relays.heal()

    async def _check_halt_without_quorum(
        self, kind: str, observer: int, restore: Callable[[], Awaitable[None]]
    ) -> None:
        """Check that no block is committed while the quorum is lost. Then call
        `restore` to restore the quorum, and record the time until the next block.
        """
        await asyncio.sleep(DELAY_AFTER_FAULT_S)
        halt_height = await self.node_height(observer)
        await asyncio.sleep(OUTAGE_DURATION_S - DELAY_AFTER_FAULT_S)
        if await self.node_height(observer) != halt_height:
            self.violations.append(f"a block was committed without a quorum ({kind})")
        await restore()

        async def has_new_block() -> bool:
            return await self.node_height(observer) > halt_height

        recovery_s = await self.measure_time_until(
            has_new_block, f"a block after {kind}"
        )
        self.recovery_durations_s.setdefault(kind, []).append(recovery_s)

    async def run_final_checks(self) -> list[str]:
        """Run the final checks and return all violations."""
        await self.measure_time_until(
            self.are_all_nodes_in_sync, "all nodes in sync at the end"
        )
        for index, name in enumerate(self.cluster.node_names):
            for tx_hash in self.receipt_time_s_by_tx_hash:
                receipt = await self.call_rpc(
                    index, "eth_getTransactionReceipt", tx_hash
                )
                if receipt is None or receipt["status"] != "0x1":
                    self.violations.append(
                        f"{name} lost the acknowledged transaction {tx_hash}"
                    )
            if await self.call_rpc(index, "qbft_getEvidence"):
                self.violations.append(f"{name} keeps evidence of a double signature")
        await asyncio.to_thread(self.cluster.assert_agreement)
        for kind, durations_s in self.recovery_durations_s.items():
            if max(durations_s) > RECOVERY_TIME_MAX_S:
                self.violations.append(
                    f"{kind}: {max(durations_s):.1f} s "
                    "from a quorum's return to a block"
                )
        ratio = median(
            degraded / healthy
            for healthy, degraded in self.healthy_and_degraded_throughputs
            if healthy
        )
        if ratio < MIN_DEGRADED_THROUGHPUT_RATIO:
            self.violations.append(f"with one node down, throughput is {ratio:.0%}")
        return self.violations

    def format_results(self) -> list[str]:
        """Format the measurements as lines of text."""
        output = [f"{len(self.receipt_time_s_by_tx_hash)} transfers acknowledged"]
        for healthy, degraded in self.healthy_and_degraded_throughputs:
            output.append(
                f"{healthy:.0f}/s healthy, {degraded:.0f}/s with one node down"
            )
        for kind, durations_s in self.recovery_durations_s.items():
            times = ", ".join(f"{duration_s:.2f}" for duration_s in durations_s)
            output.append(f"{kind}: first block after {times} s")
        return output


async def run(directory: Path, minutes: float) -> ChaosRun:
    """Run at least one cycle, repeat for `minutes`, and then run the final checks."""
    await asyncio.to_thread(
        run_chandlery, "init", *network_init_arguments(directory, 4, CHAIN_ID)
    )
    relays = await route_peers_through_proxies(directory)
    cluster = await asyncio.to_thread(Cluster, directory, 4, CHAIN_ID)
    deadline_s = time.monotonic() + minutes * 60
    try:
        async with open_node_client(cluster.rpc_urls) as rpc_client:
            chaos = ChaosRun(cluster, relays, rpc_client)
            client_count = min(CLIENT_COUNT, len(cluster.accounts))
            tasks = [
                asyncio.create_task(chaos.send_transfers(i))
                for i in range(client_count)
            ]
            cycle = 0
            try:
                while not cycle or time.monotonic() < deadline_s:
                    await chaos.run_fault_cycle(cycle)
                    cycle += 1
                    left_s = max(0.0, deadline_s - time.monotonic())
                    summary = (
                        f"{len(chaos.receipt_time_s_by_tx_hash)} transfers acknowledged"
                    )
                    print(f"cycle {cycle}: {summary}, {left_s:.0f} s left", flush=True)
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
            await chaos.run_final_checks()
            return chaos
    finally:
        await asyncio.to_thread(cluster.stop_all_nodes)
        await relays.stop()


def main(words: list[str]) -> int:
    """Run the chaos test, and return 1 if it found a violation."""
    with tempfile.TemporaryDirectory(prefix="chaos-") as folder:
        directory = Path(words[1]) if len(words) > 1 else Path(folder) / "net"
        chaos = asyncio.run(run(directory, float(words[0]) if words else 1.0))
    print(*chaos.format_results(), sep="\n")
    print(
        *(f"! {violation}" for violation in chaos.violations or ["all checks passed"])
    )
    return int(bool(chaos.violations))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
