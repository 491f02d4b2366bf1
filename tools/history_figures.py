"""Measures how a long chain affects the CPU time of real node processes.

`python -m tools.history_figures` writes two chains, of 40,000 and 400,000 orders. On
both, it measures the CPU time to query an old order's logs and an old balance. On the
longer chain, it also measures the CPU time for a new node to join, both by replaying
the blocks and from a snapshot, and the fraction of a validator's CPU time that goes
into the log index under load. A run takes about ten minutes, and needs Linux and the
native executor.

Each test order resembles one of the real shop: it writes five new storage slots,
increments a counter, and emits a log with four topics. Each block has 100 orders and is
signed by a single validator.
"""

import argparse
import asyncio
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil

from chandlery.bench.clients.nodes import RpcRefusal
from chandlery.common.jsonrpc import NoResponseError
from chandlery.common.ports import find_free_ports
from chandlery.node.chain.genesis import ConsensusConfig, make_genesis
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.config import load_config
from chandlery.node.networks.founding import (
    create_node,
    install_genesis,
    read_address_and_endpoint,
)
from chandlery.node.storage.index_coverage import IndexedBlockRange
from chandlery.node.storage.keystore import load_node_key
from tools.chain_writer import ChainWriter
from tools.client import open_node_client
from tools.cluster import CHANDLERY_COMMAND, call_rpc, run_chandlery
from tools.sample_orders import CHAIN_ID, ORDER_CONTRACT_ADDRESS, OrderGenerator

ORDERS_PER_BLOCK = 100
HISTORICAL_QUERY_COUNT = 400
ORDERS_IN_INDEXING_TEST = 10_000
LOG_INDEXING_TIMEOUT_S = 1_200.0
MEASUREMENT_STEP_NAMES = ("write", "reads", "replay", "snapshots", "index")
ORDER_CONTRACT_BYTECODE = bytes.fromhex(
    "5f355f52"  # Copy the order's id from the call data to memory.
    # Increment the order counter, and call its new value `n`. Hash the order's id to
    # get the order's first storage slot, `base`. The EVM stack is then [n, base].
    "5f546001018060005560205f20"
    # Write the order counter to five consecutive storage slots.
    + "".join(f"818160{offset:02x}0155" for offset in range(5))
    # Emit a log and stop. The log's topics are 0xaa, the order counter, the caller and
    # the order's id.
    + "505f35338260aa60e05fa400"
)


def create_node_with_order_history(directory: Path, count: int) -> None:
    """Create a single-validator node in `directory` whose chain contains `count`
    orders.
    """
    rpc_port, p2p_port = find_free_ports(2, "127.0.0.1")
    settings = {"rpc.port": rpc_port, "metrics.port": 0}
    validator = create_node(directory, f"127.0.0.1:{p2p_port}", settings).address
    orders = OrderGenerator()
    consensus = ConsensusConfig(
        gas_limit=240_000_000, zero_base_fee=True, open_to_followers=True
    )
    balances = {key.address: 10**30 for key in orders.sender_keys}
    genesis = make_genesis(CHAIN_ID, [validator], balances, consensus, 1)
    contract = GenesisAccount(nonce=1, code=ORDER_CONTRACT_BYTECODE)
    install_genesis(
        directory,
        replace(genesis, alloc={**genesis.alloc, ORDER_CONTRACT_ADDRESS: contract}),
        [],
    )
    with closing(ChainWriter(directory, [load_node_key(directory)])) as writer:
        while orders.generated_order_count < count:
            writer.append_block(orders.next_orders(ORDERS_PER_BLOCK))
            if orders.generated_order_count % 20_000 == 0:
                print(
                    f"wrote {orders.generated_order_count:,} of {count:,} orders",
                    file=sys.stderr,
                )


class NodeProcess:
    """A running node process, with access to its JSON-RPC URL and its CPU time."""

    def __init__(self, directory: Path, process: subprocess.Popen[bytes]) -> None:
        self.directory = directory
        self.process = process
        self._psutil_process = psutil.Process(process.pid)

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{load_config(self.directory).rpc.port}"

    def cpu_time_used_s(self) -> float:
        """Return the node's CPU seconds, without those of the background scrub."""
        total_s = float(sum(self._psutil_process.cpu_times()[:2]))
        return total_s - self._thread_cpu_time_s("scrub")

    def cpu_time_spent_indexing_s(self) -> float:
        """Return the CPU seconds used by the node's thread that writes the log
        index.
        """
        return self._thread_cpu_time_s("maintenance")

    def _thread_cpu_time_s(self, wanted: str) -> float:
        for thread in self._psutil_process.threads():
            name = Path(f"/proc/{self.process.pid}/task/{thread.id}/comm").read_text()
            if name.strip() == wanted:
                return float(thread.user_time + thread.system_time)
        raise RuntimeError(f"the node has no {wanted} thread")

    def wait_until_indexed(self, height: int) -> None:
        """Wait until the node has indexed the logs of all blocks up to `height`, and
        responds to JSON-RPC.
        """
        deadline = time.monotonic() + LOG_INDEXING_TIMEOUT_S
        path = self.directory / "blocks" / "logs.db"
        while time.monotonic() < deadline and self.process.poll() is None:
            time.sleep(0.25)
            if not path.exists():
                continue
            with (
                suppress(NoResponseError, sqlite3.Error),
                closing(sqlite3.connect(path)) as db,
            ):
                if IndexedBlockRange.load(db).last_height >= height:
                    call_rpc(self.url, "eth_blockNumber")
                    return
        raise RuntimeError(f"{self.directory} did not reach block {height}")


@contextmanager
def running_node(directory: Path, *args: object) -> Iterator[NodeProcess]:
    """Run a node for the duration of the `with` block. `args` are the arguments for
    `chandlery`, by default `start DIRECTORY`.
    """
    command = [*CHANDLERY_COMMAND, *map(str, args or ("start", directory))]
    with (
        directory.with_suffix(".out").open("w") as output,
        subprocess.Popen(command, stdout=output, stderr=output) as process,
    ):
        try:
            yield NodeProcess(directory, process)
        finally:
            process.terminate()


def measure_query_cpu_s(node: NodeProcess, blocks: int) -> tuple[float, float]:
    """Measure the node's CPU seconds per query for two kinds of historical query.

    The first result is for an old order's logs, and the second is for an old account
    balance. The queries are spread evenly over the heights 1 to `blocks`.
    """
    buyer = f"0x{OrderGenerator().sender_keys[1].address.hex()}"
    heights = [
        1 + i * blocks // HISTORICAL_QUERY_COUNT for i in range(HISTORICAL_QUERY_COUNT)
    ]
    base_filter = {"address": f"0x{ORDER_CONTRACT_ADDRESS.hex()}", "fromBlock": "0x0"}
    filters = [
        [
            {
                **base_filter,
                "topics": [f"0x{0xAA:064x}", f"0x{h * ORDERS_PER_BLOCK:064x}"],
            }
        ]
        for h in heights
    ]
    start_s = node.cpu_time_used_s()
    logs = _call_rpc_in_batches(node.url, "eth_getLogs", filters)
    after_logs_s = node.cpu_time_used_s()
    _call_rpc_in_batches(node.url, "eth_getBalance", [[buyer, hex(h)] for h in heights])
    if [int(log["blockNumber"], 16) for [log] in logs] != heights:
        raise RuntimeError("an order was not found in its block")
    return (after_logs_s - start_s) / HISTORICAL_QUERY_COUNT, (
        node.cpu_time_used_s() - after_logs_s
    ) / HISTORICAL_QUERY_COUNT


def measure_sync_cpu_s(source: NodeProcess, height: int, *args: object) -> float:
    """Return the CPU seconds that a new node needs to sync from `source` and index the
    blocks up to `height`.
    """
    directory = source.directory.with_name("joined")
    shutil.rmtree(directory, ignore_errors=True)
    genesis = source.directory / "genesis.json"
    peer = read_address_and_endpoint(source.directory).peer_line
    [port] = find_free_ports(1, "127.0.0.1")
    options = ("--dir", directory, "--peer", peer, "--rpc-port", port, *args)
    with running_node(directory, "join", genesis, *options) as node:
        node.wait_until_indexed(height)
        return node.cpu_time_used_s()


def measure_indexing_cpu_fraction(node: NodeProcess, count: int) -> float:
    """Send `ORDERS_IN_INDEXING_TEST` more orders, and return the fraction of the node's
    CPU time that went into writing the log index.
    """
    orders = OrderGenerator()
    url = node.url
    accounts = [f"0x{key.address.hex()}" for key in orders.sender_keys]
    nonces = (call_rpc(url, "eth_getTransactionCount", a, "latest") for a in accounts)
    orders.sender_nonces = [int(nonce, 16) for nonce in nonces]
    orders.generated_order_count = max(count, sum(orders.sender_nonces))
    batches = [orders.next_orders(500) for _ in range(ORDERS_IN_INDEXING_TEST // 500)]
    total_cpu_s = node.cpu_time_used_s()
    index_cpu_s = node.cpu_time_spent_indexing_s()
    for raw_txs in batches:
        params = [[f"0x{raw.hex()}"] for raw in raw_txs]
        last_hash = _call_rpc_in_batches(url, "eth_sendRawTransaction", params)[-1]
        while not (receipt := call_rpc(url, "eth_getTransactionReceipt", last_hash)):
            time.sleep(0.02)
    node.wait_until_indexed(int(receipt["blockNumber"], 16))
    return (node.cpu_time_spent_indexing_s() - index_cpu_s) / (
        node.cpu_time_used_s() - total_cpu_s
    )


def _call_rpc_in_batches(
    url: str, method: str, calls: Sequence[Sequence[object]]
) -> list[Any]:
    """Call a JSON-RPC method once with each list of parameters in `calls`, in batches.
    Return the results.
    """

    async def send() -> list[Any]:
        async with open_node_client([url]) as client:
            return await client.call_batch(
                0, [(method, tuple(params)) for params in calls]
            )

    results = asyncio.run(send())
    for result in results:
        if isinstance(result, RpcRefusal):
            raise result
    return results


def run_measurements(folder: Path, short_count: int, steps: Sequence[str]) -> None:
    """Run the measurements named in `steps`, and print their results."""
    long_count = 10 * short_count
    chains = {count: folder / f"orders-{count}" for count in (short_count, long_count)}
    for count, directory in chains.items():
        if not directory.exists():
            create_node_with_order_history(directory, count)
    for count, directory in chains.items() if "reads" in steps else ():
        with running_node(directory) as node:
            node.wait_until_indexed(count // ORDERS_PER_BLOCK)
            logs_s, balance_s = measure_query_cpu_s(node, count // ORDERS_PER_BLOCK)
        print(
            f"{count:,} orders: an old order's history {logs_s * 1e3:.2f} ms, "
            f"an old balance {balance_s * 1e3:.2f} ms"
        )
    if {"replay", "snapshots", "index"} & set(steps):
        with running_node(chains[long_count]) as node:
            _measure_long_chain(node, long_count, steps)


def _measure_long_chain(node: NodeProcess, count: int, steps: Sequence[str]) -> None:
    height = count // ORDERS_PER_BLOCK
    node.wait_until_indexed(height)
    if "replay" in steps:
        print(f"join by replay: {measure_sync_cpu_s(node, height):.1f} s")
    kinds = {"all blocks": (), "257 blocks": ("--blocks", "257")}
    for name, flags in kinds.items() if "snapshots" in steps else ():
        file = node.directory.with_name("chain.snapshot")
        run_chandlery("snapshot", str(node.directory), str(file), *flags)
        cpu_s = measure_sync_cpu_s(node, height, "--snapshot", file)
        size = file.stat().st_size
        print(f"join from a snapshot with {name} ({size / 1e6:.0f} MB): {cpu_s:.1f} s")
    if "index" in steps:
        print(
            f"log index: {measure_indexing_cpu_fraction(node, count):.1%} of the CPU "
            "time under load"
        )


def main() -> None:
    """Parse the command line and run the measurements."""
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("--orders", type=int, default=40_000, help="shorter chain")
    parser.add_argument("--folder", type=Path, help="keep and reuse the chains here")
    parser.add_argument(
        "--steps",
        nargs="+",
        choices=MEASUREMENT_STEP_NAMES,
        default=MEASUREMENT_STEP_NAMES,
    )
    arguments = parser.parse_args()
    with ExitStack() as stack:
        folder = arguments.folder or stack.enter_context(tempfile.TemporaryDirectory())
        run_measurements(Path(folder), arguments.orders, arguments.steps)


if __name__ == "__main__":
    main()
