"""Benchmarks the dev chain on this machine.

    python -m tools.devchain_figures [--executor pyevm] [--anvil PROGRAM]

The HTTP measurements use a `chandlery dev` in a separate process, and the others run in
this process. An order is the same as in `tools.engine_figures`: one of 250 senders
writes five new slots, a counter and a log. "Sequential" means that each order is sent
after the previous one's receipt has arrived. The client sends prepared bytes over one
persistent connection, so the results exclude the overhead of a client library.
"""

import argparse
import asyncio
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil

from chandlery.bench.analysis.statistics import rank_quantile_ms
from chandlery.common.install_info import RUN_MODULE_COMMAND
from chandlery.node.devchain.node import DevNode, DevSettings
from tools.devchain_client import (
    TIMEOUT_S,
    Client,
    ClientError,
    DevChainProcess,
    anvil_command,
    dev_command,
    encode_rpc_batch,
    parse_rpc_result,
    request,
)
from tools.sample_orders import (
    CHAIN_ID,
    ORDER_CONTRACT_ADDRESS,
    OrderGenerator,
    contract_code,
)

SENDER_BALANCE_HEX = hex(10**24)
STARTUP_SAMPLE_COUNT = 5
SAMPLE_TEST_SOURCE = """
def test_a_payment(devchain_w3):
    payer, payee = devchain_w3.eth.accounts[:2]
    sent = devchain_w3.eth.send_transaction({"from": payer, "to": payee, "value": 5})
    assert devchain_w3.eth.get_transaction_receipt(sent)["status"] == 1
"""

RpcRequestHandler = Callable[[bytes], Awaitable[bytes | None]]


@dataclass(frozen=True, slots=True)
class OrderThroughput:
    """Throughput in orders per second, and the server's CPU time per order."""

    orders_per_s: float
    cpu_us_per_order: float


@dataclass(frozen=True, slots=True)
class SnapshotResetResult:
    """The results of repeatedly reverting the chain to a snapshot: the latency per
    revert, and the total memory growth.
    """

    p50_ms: float
    p95_ms: float
    memory_growth_bytes: int


def median_startup_s(executor: str) -> float:
    """Return the median startup time of `chandlery dev` in seconds."""
    took = []
    for _ in range(STARTUP_SAMPLE_COUNT):
        with DevChainProcess(dev_command(executor)) as dev:
            took.append(dev.startup_duration_s)
    return statistics.median(took)


def time_single_pytest_run() -> tuple[float, float]:
    """Return the median wall-clock and CPU seconds of a pytest run with one test that
    sends a transaction. Other pytest plugins are disabled.
    """
    took = []
    # Allow bytecode caching, as a normal installation does.
    kept = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONDONTWRITEBYTECODE": ""}
    alone = {**os.environ, **kept}
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / "test_first.py").write_text(SAMPLE_TEST_SOURCE)
        command = [
            *RUN_MODULE_COMMAND,
            "pytest",
            "-q",
            "-p",
            "chandlery.node.testing.plugin",
        ]
        for _ in range(STARTUP_SAMPLE_COUNT):
            before, began = _cpu_of_children_s(), time.perf_counter()
            ran = subprocess.run(
                command, cwd=folder, env=alone, capture_output=True, text=True
            )
            if ran.returncode:
                raise ClientError(f"the test did not pass: {ran.stdout}")
            took.append((time.perf_counter() - began, _cpu_of_children_s() - before))
    walls, cpus = zip(*took, strict=True)
    return statistics.median(walls), statistics.median(cpus)


def _cpu_of_children_s() -> float:
    times = os.times()
    return times.children_user + times.children_system


def measure_sequential_orders(
    dev: DevChainProcess, client: Client, raws: Sequence[bytes]
) -> OrderThroughput:
    """Measure the throughput of transactions sent over HTTP one at a time. Each is sent
    after the previous one's receipt has arrived.
    """
    bodies = [_raw_transaction_request(raw) for raw in raws]
    before, began = dev.cpu_s(), time.perf_counter()
    for body in bodies:
        _wait_for_receipt(client, parse_rpc_result(client.post(body)))
    return _compute_throughput(
        len(raws), time.perf_counter() - began, dev.cpu_s() - before
    )


def measure_batched_orders(
    dev: DevChainProcess,
    client: Client,
    orders: OrderGenerator,
    size: int,
    batches: int,
) -> OrderThroughput:
    """Measure the throughput of JSON-RPC batches of orders sent over HTTP. Each batch
    is sent after the previous one has been mined.
    """
    bodies = []
    for _ in range(batches):
        raws = ["0x" + raw.hex() for raw in orders.next_orders(size)]
        bodies.append(encode_rpc_batch("eth_sendRawTransaction", raws))
    before, began = dev.cpu_s(), time.perf_counter()
    for body in bodies:
        _wait_for_receipt(client, parse_rpc_result(client.post(body))[-1])
    spent = time.perf_counter() - began, dev.cpu_s() - before
    return _compute_throughput(size * batches, *spent)


async def measure_in_process_orders(executor: str, count: int) -> OrderThroughput:
    """Measure the throughput of orders passed one at a time to an in-process JSON-RPC
    dispatcher, without a socket.
    """
    node, orders = await _open_dev_node(executor)
    ask = node.dispatcher.handle
    try:
        bodies = [_raw_transaction_request(raw) for raw in orders.next_orders(count)]
        cpu, began = time.process_time(), time.perf_counter()
        for body in bodies:
            sent = await _fetch_rpc_result(ask, body)
            receipt = request("eth_getTransactionReceipt", sent)
            _require_successful_receipt(await _fetch_rpc_result(ask, receipt))
        spent = time.perf_counter() - began, time.process_time() - cpu
    finally:
        await node.close()
    return _compute_throughput(count, *spent)


async def measure_snapshot_resets(executor: str, count: int) -> SnapshotResetResult:
    """Measure the time to reset the chain between two tests, by reverting to a snapshot
    and taking a new one. Between resets, a simulated test changes a balance and sends
    an order.
    """
    node, orders = await _open_dev_node(executor)
    ask = node.dispatcher.handle
    try:
        bodies = _nonce_zero_order_requests(orders, count)
        took: list[int] = []
        process = psutil.Process()
        before = 0
        snapshot = await _fetch_rpc_result(ask, request("evm_snapshot"))
        for turn in range(count):
            # Read the initial memory use only after a tenth of the resets, to exclude
            # one-time allocations.
            if turn == count // 10:
                before = process.memory_info().rss
            await _fetch_rpc_result(
                ask, request("anvil_setBalance", f"0x{turn:040x}", SENDER_BALANCE_HEX)
            )
            await _fetch_rpc_result(ask, bodies[turn])
            began_ns = time.perf_counter_ns()
            if not await _fetch_rpc_result(ask, request("evm_revert", snapshot)):
                raise ClientError(f"snapshot {snapshot} is gone")
            snapshot = await _fetch_rpc_result(ask, request("evm_snapshot"))
            took.append(time.perf_counter_ns() - began_ns)
        growth = process.memory_info().rss - before
    finally:
        await node.close()
    p50_ms, p95_ms = (rank_quantile_ms(took, q) or 0.0 for q in (0.5, 0.95))
    return SnapshotResetResult(p50_ms, p95_ms, growth)


def set_up_contract_and_senders(client: Client, orders: OrderGenerator) -> None:
    """Install the order contract and fund every sender."""
    client.ask("anvil_setCode", _hex(ORDER_CONTRACT_ADDRESS), _hex(contract_code()))
    for key in orders.keys:
        client.ask("anvil_setBalance", _hex(key.address), SENDER_BALANCE_HEX)


async def _open_dev_node(executor: str) -> tuple[DevNode, OrderGenerator]:
    orders = OrderGenerator()
    node = await DevNode.open(DevSettings(executor=executor, chain_id=CHAIN_ID))
    ask = node.dispatcher.handle
    await _fetch_rpc_result(
        ask,
        request("anvil_setCode", _hex(ORDER_CONTRACT_ADDRESS), _hex(contract_code())),
    )
    for key in orders.keys:
        await _fetch_rpc_result(
            ask, request("anvil_setBalance", _hex(key.address), SENDER_BALANCE_HEX)
        )
    return node, orders


def _nonce_zero_order_requests(orders: OrderGenerator, count: int) -> list[bytes]:
    """Return `count` distinct JSON-RPC requests that each send an order. All orders use
    nonce 0, so each is valid on a chain that has just been reset.
    """
    bodies: list[bytes] = []
    while len(bodies) < count:
        orders.nonces = [0] * len(orders.keys)
        bodies += [
            _raw_transaction_request(raw)
            for raw in orders.next_orders(len(orders.keys))
        ]
    return bodies[:count]


async def _fetch_rpc_result(ask: RpcRequestHandler, body: bytes) -> object:
    return parse_rpc_result(await ask(body) or b"null")


def _raw_transaction_request(raw: bytes) -> bytes:
    return request("eth_sendRawTransaction", _hex(raw))


def _wait_for_receipt(client: Client, sent: str) -> None:
    """Poll for a transaction's receipt. Polling is needed because anvil acknowledges a
    transaction before it has mined it.
    """
    receipt, until = None, time.perf_counter() + TIMEOUT_S
    while receipt is None and time.perf_counter() < until:
        receipt = client.ask("eth_getTransactionReceipt", sent)
    _require_successful_receipt(receipt)


def _require_successful_receipt(receipt: object) -> None:
    if not isinstance(receipt, dict) or receipt.get("status") != "0x1":
        raise ClientError(f"an order failed: {receipt}")


def _compute_throughput(count: int, wall_s: float, cpu_s: float) -> OrderThroughput:
    return OrderThroughput(count / wall_s, cpu_s / count * 1e6)


def _hex(raw: bytes) -> str:
    return "0x" + raw.hex()


MIB = 1 << 20
WARM_UP_ORDERS = 200


def main(arguments: Sequence[str]) -> int:
    """Run all measurements and print the results."""
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument(
        "--executor", default="auto", help="auto (default), native or pyevm"
    )
    parser.add_argument(
        "--anvil",
        metavar="PROGRAM",
        help="also measure this anvil executable, for comparison",
    )
    parser.add_argument(
        "--orders",
        type=int,
        default=2_000,
        help="number of sequential orders (default: 2000)",
    )
    parser.add_argument(
        "--batch", type=int, default=100, help="orders per batch (default: 100)"
    )
    parser.add_argument(
        "--batches", type=int, default=50, help="number of batches (default: 50)"
    )
    parser.add_argument(
        "--resets",
        type=int,
        default=10_000,
        help="number of snapshot resets (default: 10000)",
    )
    chosen = parser.parse_args(arguments)
    executor = chosen.executor
    _print_figure("ready to listen", f"{median_startup_s(executor):.2f} s")
    wall_s, cpu_s = time_single_pytest_run()
    _print_figure("pytest with one first test", f"{wall_s:.2f} s, {cpu_s:.2f} s of CPU")
    print_http_throughput(dev_command(executor), chosen)
    if chosen.anvil:
        print_http_throughput(anvil_command(chosen.anvil), chosen)
    alone = asyncio.run(measure_in_process_orders(executor, chosen.orders))
    _print_figure("orders one by one, in the process", _format_rate(alone))
    found = asyncio.run(measure_snapshot_resets(executor, chosen.resets))
    _print_figure(f"{chosen.resets:,} resets, p50", f"{found.p50_ms:.3f} ms")
    _print_figure(f"{chosen.resets:,} resets, p95", f"{found.p95_ms:.3f} ms")
    growth = found.memory_growth_bytes / MIB
    _print_figure("memory added by the last nine tenths", f"{growth:.1f} MiB")
    return 0


def print_http_throughput(command: Sequence[str], chosen: argparse.Namespace) -> None:
    """Start a dev chain with its default logging, and print its HTTP throughput."""
    orders = OrderGenerator()
    with DevChainProcess(command) as dev, Client(dev.url) as client:
        _print_figure("executor", client.ask("web3_clientVersion"))
        set_up_contract_and_senders(client, orders)
        measure_sequential_orders(dev, client, orders.next_transfers(WARM_UP_ORDERS))
        rate = measure_sequential_orders(
            dev, client, orders.next_transfers(chosen.orders)
        )
        _print_figure("payments one by one, over HTTP", _format_rate(rate))
        rate = measure_sequential_orders(dev, client, orders.next_orders(chosen.orders))
        _print_figure("orders one by one, over HTTP", _format_rate(rate))
        rate = measure_batched_orders(dev, client, orders, chosen.batch, chosen.batches)
        _print_figure(
            f"orders in batches of {chosen.batch}, over HTTP", _format_rate(rate)
        )


def _format_rate(rate: OrderThroughput) -> str:
    return (
        f"{rate.orders_per_s:,.0f} per second, {rate.cpu_us_per_order:.0f} us of CPU "
        "each"
    )


def _print_figure(what: str, found: str) -> None:
    print(f"{what:42}{found}", flush=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
