"""What a long history costs, in CPU time of real node processes.

`python -m tools.history_figures` writes two chains, of 40,000 and 400,000 orders, and
prints the CPU time of an old order's history and of an old balance on both. On the
longer one it also prints the CPU time of joining by replay and from a snapshot, and the
log index's share of a validator's CPU time under load. It takes about ten minutes and
needs Linux and the native executor.

An order resembles the shop's: five new slots, a counter, and a log with four topics.
Blocks have 100 orders and the signature of one validator.
"""

import argparse
import json
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil

from chandlery.common.jsonrpc import NoAnswer, call
from chandlery.common.ports import free_ports
from chandlery.node.chain.genesis import (
    ConsensusConfig,
    GenesisAccount,
    make_genesis,
)
from chandlery.node.config import load_config
from chandlery.node.networks.founding import create_node, own_line, settle
from chandlery.node.storage.keystore import load_node_key
from tools.chain_writer import ChainWriter
from tools.engine_figures import CHAIN_ID, ORDERS, Orders

PROGRAM = (sys.executable, "-m", "chandlery")
BLOCK_ORDERS = 100
QUERIES = 2_000
LIVE_ORDERS = 20_000
DEADLINE_S = 1_200.0
STEPS = ("write", "reads", "replay", "snapshots", "index")
ORDER_CODE = bytes.fromhex(
    "5f355f52"  # the reference, in memory
    "5f546001018060005560205f20"  # counter + 1; keccak of the reference: [n, base]
    + "".join(f"818160{at:02x}0155" for at in range(5))  # slot base + at = n
    + "505f35338260aa60e05fa400"  # LOG4(0xaa, n, caller, reference), STOP
)


def write_chain(directory: Path, count: int) -> None:
    """A single validator whose chain has `count` orders."""
    rpc, p2p = free_ports(2, "127.0.0.1")
    settings = {"rpc.port": rpc, "metrics.port": 0}
    validator = create_node(directory, f"127.0.0.1:{p2p}", settings).address
    orders = Orders()
    consensus = ConsensusConfig(
        gas_limit=240_000_000, zero_base_fee=True, open_to_followers=True
    )
    balances = {key.address: 10**30 for key in orders.keys}
    genesis = make_genesis(CHAIN_ID, [validator], balances, consensus, 1)
    contract = GenesisAccount(nonce=1, code=ORDER_CODE)
    settle(directory, replace(genesis, alloc={**genesis.alloc, ORDERS: contract}), [])
    with closing(ChainWriter(directory, [load_node_key(directory)])) as writer:
        while orders.made < count:
            writer.add(orders.take(BLOCK_ORDERS))
            if orders.made % 20_000 == 0:
                print(f"wrote {orders.made:,} of {count:,} orders", file=sys.stderr)


class Running:
    """A node process, with its JSON-RPC address and CPU time."""

    def __init__(self, directory: Path, process: psutil.Popen) -> None:
        self.directory, self.process = directory, process

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{load_config(self.directory).rpc.port}"

    def cpu_s(self) -> float:
        return float(sum(self.process.cpu_times()[:2]))

    def index_cpu_s(self) -> float:
        """CPU time of the thread that writes the log index."""
        for thread in self.process.threads():
            name = Path(f"/proc/{self.process.pid}/task/{thread.id}/comm").read_text()
            if name.strip() == "maintenance":
                return float(thread.user_time + thread.system_time)
        raise RuntimeError("the node has no maintenance thread")

    def wait_until_indexed(self, height: int) -> None:
        """Wait until the node answers, and has the blocks and their log index."""
        deadline = time.monotonic() + DEADLINE_S
        path = self.directory / "blocks" / "logs.db"
        while time.monotonic() < deadline and self.process.poll() is None:
            time.sleep(0.25)
            if not path.exists():
                continue
            with (
                suppress(NoAnswer, sqlite3.Error),
                closing(sqlite3.connect(path)) as db,
            ):
                query = "SELECT 1 FROM progress WHERE height >= ?"
                if db.execute(query, (height,)).fetchall():
                    call(self.url, "eth_blockNumber")
                    return
        raise RuntimeError(f"{self.directory} did not reach block {height}")


@contextmanager
def running(directory: Path, *words: object) -> Iterator[Running]:
    """Run a node by a command, by default `start`."""
    command = [*PROGRAM, *map(str, words or ("start", directory))]
    with (
        directory.with_suffix(".out").open("w") as out,
        psutil.Popen(command, stdout=out, stderr=out) as process,
    ):
        try:
            yield Running(directory, process)
        finally:
            process.terminate()


def read_costs(node: Running, blocks: int) -> tuple[float, float]:
    """CPU seconds per order history and per balance, in the first `blocks` blocks."""
    url, buyer = node.url, f"0x{Orders().keys[1].address.hex()}"
    heights = [1 + at % blocks for at in range(QUERIES)]
    began = node.cpu_s()
    for height in heights:
        topics = [f"0x{0xAA:064x}", f"0x{height * BLOCK_ORDERS:064x}"]
        wanted = {"address": f"0x{ORDERS.hex()}", "topics": topics, "fromBlock": "0x0"}
        [found] = call(url, "eth_getLogs", wanted)
        if found["blockNumber"] != hex(height):
            raise RuntimeError(f"the order of block {height} was not found there")
    between = node.cpu_s()
    for height in heights:
        call(url, "eth_getBalance", buyer, hex(height))
    return (between - began) / QUERIES, (node.cpu_s() - between) / QUERIES


def join_cost(source: Running, height: int, *words: object) -> float:
    """CPU seconds of a new node until it has reached and indexed a height."""
    directory = source.directory.with_name("joined")
    shutil.rmtree(directory, ignore_errors=True)
    genesis, peer = source.directory / "genesis.json", own_line(source.directory).line
    [port] = free_ports(1, "127.0.0.1")
    options = ("--dir", directory, "--peer", peer, "--rpc-port", port, *words)
    with running(directory, "join", genesis, *options) as node:
        node.wait_until_indexed(height)
        return node.cpu_s()


def index_share(node: Running, count: int) -> float:
    """The log index's share of the node's CPU time for LIVE_ORDERS more orders."""
    orders, url = Orders(), node.url
    accounts = [f"0x{key.address.hex()}" for key in orders.keys]
    nonces = (call(url, "eth_getTransactionCount", at, "latest") for at in accounts)
    orders.nonces = [int(nonce, 16) for nonce in nonces]
    orders.made = max(count, sum(orders.nonces))
    batches = [orders.take(500) for _ in range(LIVE_ORDERS // 500)]
    total, index = node.cpu_s(), node.index_cpu_s()
    for raws in batches:
        last = _send(url, raws)
        while not (receipt := call(url, "eth_getTransactionReceipt", last)):
            time.sleep(0.02)
    node.wait_until_indexed(int(receipt["blockNumber"], 16))
    return (node.index_cpu_s() - index) / (node.cpu_s() - total)


def _send(url: str, raws: Sequence[bytes]) -> Any:
    """Submit a batch and return the hash of its last transaction."""
    request = {"jsonrpc": "2.0", "method": "eth_sendRawTransaction"}
    batch = [
        {**request, "id": at, "params": [f"0x{raw.hex()}"]}
        for at, raw in enumerate(raws)
    ]
    headers = {"Content-Type": "application/json"}
    post = urllib.request.Request(url, json.dumps(batch).encode(), headers)
    with urllib.request.urlopen(post) as response:
        return [answer["result"] for answer in json.load(response)][-1]


def measure(folder: Path, small: int, steps: Sequence[str]) -> None:
    """Print the figures of the steps."""
    large = 10 * small
    chains = {count: folder / f"orders-{count}" for count in (small, large)}
    for count, directory in chains.items():
        if not directory.exists():
            write_chain(directory, count)
    for count, directory in chains.items() if "reads" in steps else ():
        with running(directory) as node:
            node.wait_until_indexed(count // BLOCK_ORDERS)
            history, balance = read_costs(node, small // BLOCK_ORDERS)
        print(
            f"{count:,} orders: an old order's history {history * 1e3:.2f} ms, "
            f"an old balance {balance * 1e3:.2f} ms"
        )
    if {"replay", "snapshots", "index"} & set(steps):
        with running(chains[large]) as node:
            _measure_long_chain(node, large, steps)


def _measure_long_chain(node: Running, count: int, steps: Sequence[str]) -> None:
    height = count // BLOCK_ORDERS
    node.wait_until_indexed(height)
    if "replay" in steps:
        print(f"join by replay: {join_cost(node, height):.1f} s")
    kinds = {"all blocks": (), "257 blocks": ("--blocks", "257")}
    for name, flags in kinds.items() if "snapshots" in steps else ():
        file = node.directory.with_name("chain.snapshot")
        command = [*PROGRAM, "snapshot", str(node.directory), str(file), *flags]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        cost, size = join_cost(node, height, "--snapshot", file), file.stat().st_size
        print(f"join from a snapshot with {name} ({size / 1e6:.0f} MB): {cost:.1f} s")
    if "index" in steps:
        print(f"log index: {index_share(node, count):.1%} of the CPU time under load")


def main() -> None:
    """Parse the arguments and measure."""
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("--orders", type=int, default=40_000, help="shorter chain")
    parser.add_argument("--folder", type=Path, help="keep and reuse the chains here")
    parser.add_argument("--steps", nargs="+", choices=STEPS, default=STEPS)
    arguments = parser.parse_args()
    with ExitStack() as stack:
        folder = arguments.folder or stack.enter_context(tempfile.TemporaryDirectory())
        measure(Path(folder), arguments.orders, arguments.steps)


if __name__ == "__main__":
    main()
