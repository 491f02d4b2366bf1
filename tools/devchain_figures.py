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

from chandlery.bench.analysis.comparing.statistics import nearest_rank_quantile_ms
from chandlery.common.install_info import PYTHON_MODULE_COMMAND
from chandlery.contract_testing.devchain.node import DevNode, DevSettings
from tools.devchain_client import (
    RESPONSE_TIMEOUT_S,
    BlockingRpcClient,
    DevChainClientError,
    DevChainProcess,
    anvil_command,
    chandlery_dev_command,
    encode_rpc_batch,
    encode_rpc_request,
    parse_rpc_result,
)
from tools.sample_orders import (
    CHAIN_ID,
    ORDER_CONTRACT_ADDRESS,
    OrderGenerator,
    order_contract_bytecode,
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
class SnapshotRevertStats:
    """The results of repeatedly reverting the chain to a snapshot: the latency per
    revert, and the total memory growth.
    """

    p50_ms: float
    p95_ms: float
    memory_growth_bytes: int


def median_startup_s(executor: str) -> float:
    """Return the median startup time of `chandlery dev` in seconds."""
    durations_s = []
    for _ in range(STARTUP_SAMPLE_COUNT):
        with DevChainProcess(chandlery_dev_command(executor)) as dev:
            durations_s.append(dev.startup_duration_s)
    return statistics.median(durations_s)


def time_single_pytest_run() -> tuple[float, float]:
    """Return the median wall-clock and CPU seconds of a pytest run with one test that
    sends a transaction. Other pytest plugins are disabled.
    """
    timings = []
    # Allow bytecode caching, as a normal installation does.
    overrides = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONDONTWRITEBYTECODE": ""}
    env = {**os.environ, **overrides}
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / "test_first.py").write_text(SAMPLE_TEST_SOURCE)
        command = [
            *PYTHON_MODULE_COMMAND,
            "pytest",
            "-q",
            "-p",
            "chandlery.contract_testing.testing.plugin",
        ]
        for _ in range(STARTUP_SAMPLE_COUNT):
            start_cpu_s, start_s = _child_processes_cpu_time_s(), time.perf_counter()
            result = subprocess.run(
                command, cwd=folder, env=env, capture_output=True, text=True
            )
            if result.returncode:
                raise DevChainClientError(f"the test did not pass: {result.stdout}")
            timings.append(
                (
                    time.perf_counter() - start_s,
                    _child_processes_cpu_time_s() - start_cpu_s,
                )
            )
    wall_times, cpu_times = zip(*timings, strict=True)
    return statistics.median(wall_times), statistics.median(cpu_times)


def _child_processes_cpu_time_s() -> float:
    times = os.times()
    return times.children_user + times.children_system


def measure_sequential_orders(
    dev: DevChainProcess, client: BlockingRpcClient, raw_txs: Sequence[bytes]
) -> OrderThroughput:
    """Measure the throughput of transactions sent over HTTP one at a time. Each is sent
    after the previous one's receipt has arrived.
    """
    bodies = [_raw_transaction_request(raw) for raw in raw_txs]
    start_cpu_s = dev.cpu_time_used_s()
    start_s = time.perf_counter()
    for body in bodies:
        _wait_for_receipt(client, parse_rpc_result(client.post_request_body(body)))
    return _compute_throughput(
        len(raw_txs), time.perf_counter() - start_s, dev.cpu_time_used_s() - start_cpu_s
    )


def measure_batched_orders(
    dev: DevChainProcess,
    client: BlockingRpcClient,
    orders: OrderGenerator,
    size: int,
    batches: int,
) -> OrderThroughput:
    """Measure the throughput of JSON-RPC batches of orders sent over HTTP. Each batch
    is sent after the previous one has been mined.
    """
    bodies = []
    for _ in range(batches):
        raw_txs = ["0x" + raw.hex() for raw in orders.next_orders(size)]
        bodies.append(encode_rpc_batch("eth_sendRawTransaction", raw_txs))
    start_cpu_s = dev.cpu_time_used_s()
    start_s = time.perf_counter()
    for body in bodies:
        _wait_for_receipt(client, parse_rpc_result(client.post_request_body(body))[-1])
    timings = time.perf_counter() - start_s, dev.cpu_time_used_s() - start_cpu_s
    return _compute_throughput(size * batches, *timings)


async def measure_in_process_orders(executor: str, count: int) -> OrderThroughput:
    """Measure the throughput of orders passed one at a time to an in-process JSON-RPC
    dispatcher, without a socket.
    """
    node, orders = await _open_dev_node(executor)
    handler = node.dispatcher.handle_message
    try:
        bodies = [_raw_transaction_request(raw) for raw in orders.next_orders(count)]
        start_cpu_s = time.process_time()
        start_s = time.perf_counter()
        for body in bodies:
            tx_hash = await _fetch_rpc_result(handler, body)
            query = encode_rpc_request("eth_getTransactionReceipt", tx_hash)
            _require_successful_receipt(await _fetch_rpc_result(handler, query))
        timings = time.perf_counter() - start_s, time.process_time() - start_cpu_s
    finally:
        await node.close()
    return _compute_throughput(count, *timings)


async def measure_snapshot_reverts(executor: str, count: int) -> SnapshotRevertStats:
    """Measure the time to reset the chain between two tests, by reverting to a snapshot
    and taking a new one. Between resets, a simulated test changes a balance and sends
    an order.
    """
    node, orders = await _open_dev_node(executor)
    handler = node.dispatcher.handle_message
    try:
        bodies = _make_orders_for_fresh_chain(orders, count)
        durations_ns: list[int] = []
        process = psutil.Process()
        start_rss = 0
        snapshot = await _fetch_rpc_result(handler, encode_rpc_request("evm_snapshot"))
        for index in range(count):
            # Read the initial memory use only after a tenth of the resets, to exclude
            # one-time allocations.
            if index == count // 10:
                start_rss = process.memory_info().rss
            await _fetch_rpc_result(
                handler,
                encode_rpc_request(
                    "anvil_setBalance", f"0x{index:040x}", SENDER_BALANCE_HEX
                ),
            )
            await _fetch_rpc_result(handler, bodies[index])
            start_ns = time.perf_counter_ns()
            if not await _fetch_rpc_result(
                handler, encode_rpc_request("evm_revert", snapshot)
            ):
                raise DevChainClientError(f"snapshot {snapshot} is gone")
            snapshot = await _fetch_rpc_result(
                handler, encode_rpc_request("evm_snapshot")
            )
            durations_ns.append(time.perf_counter_ns() - start_ns)
        growth = process.memory_info().rss - start_rss
    finally:
        await node.close()
    p50_ms, p95_ms = (
        nearest_rank_quantile_ms(durations_ns, q) or 0.0 for q in (0.5, 0.95)
    )
    return SnapshotRevertStats(p50_ms, p95_ms, growth)


def set_up_contract_and_senders(
    client: BlockingRpcClient, orders: OrderGenerator
) -> None:
    """Install the order contract and fund every sender."""
    client.call_rpc(
        "anvil_setCode",
        _to_0x_hex(ORDER_CONTRACT_ADDRESS),
        _to_0x_hex(order_contract_bytecode()),
    )
    for key in orders.sender_keys:
        client.call_rpc("anvil_setBalance", _to_0x_hex(key.address), SENDER_BALANCE_HEX)


async def _open_dev_node(executor: str) -> tuple[DevNode, OrderGenerator]:
    orders = OrderGenerator()
    node = await DevNode.open(DevSettings(executor=executor, chain_id=CHAIN_ID))
    handler = node.dispatcher.handle_message
    await _fetch_rpc_result(
        handler,
        encode_rpc_request(
            "anvil_setCode",
            _to_0x_hex(ORDER_CONTRACT_ADDRESS),
            _to_0x_hex(order_contract_bytecode()),
        ),
    )
    for key in orders.sender_keys:
        await _fetch_rpc_result(
            handler,
            encode_rpc_request(
                "anvil_setBalance", _to_0x_hex(key.address), SENDER_BALANCE_HEX
            ),
        )
    return node, orders


def _make_orders_for_fresh_chain(orders: OrderGenerator, count: int) -> list[bytes]:
    """Return `count` distinct JSON-RPC requests that each send an order. All orders use
    nonce 0, so each is valid on a chain that has just been reset.
    """
    bodies: list[bytes] = []
    while len(bodies) < count:
        orders.sender_nonces = [0] * len(orders.sender_keys)
        bodies += [
            _raw_transaction_request(raw)
            for raw in orders.next_orders(len(orders.sender_keys))
        ]
    return bodies[:count]


async def _fetch_rpc_result(handler: RpcRequestHandler, body: bytes) -> object:
    return parse_rpc_result(await handler(body) or b"null")


def _raw_transaction_request(raw: bytes) -> bytes:
    return encode_rpc_request("eth_sendRawTransaction", _to_0x_hex(raw))


def _wait_for_receipt(client: BlockingRpcClient, tx_hash: str) -> None:
    """Poll for a transaction's receipt. Polling is needed because anvil acknowledges a
    transaction before it has mined it.
    """
    receipt = None
    deadline = time.perf_counter() + RESPONSE_TIMEOUT_S
    while receipt is None and time.perf_counter() < deadline:
        receipt = client.call_rpc("eth_getTransactionReceipt", tx_hash)
    _require_successful_receipt(receipt)


def _require_successful_receipt(receipt: object) -> None:
    if not isinstance(receipt, dict) or receipt.get("status") != "0x1":
        raise DevChainClientError(f"an order failed: {receipt}")


def _compute_throughput(count: int, wall_s: float, cpu_s: float) -> OrderThroughput:
    return OrderThroughput(count / wall_s, cpu_s / count * 1e6)


def _to_0x_hex(raw: bytes) -> str:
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
    options = parser.parse_args(arguments)
    executor = options.executor
    _print_labelled_value("ready to listen", f"{median_startup_s(executor):.2f} s")
    wall_s, cpu_s = time_single_pytest_run()
    _print_labelled_value(
        "pytest with one first test", f"{wall_s:.2f} s, {cpu_s:.2f} s of CPU"
    )
    measure_and_print_http_throughput(chandlery_dev_command(executor), options)
    if options.anvil:
        measure_and_print_http_throughput(anvil_command(options.anvil), options)
    throughput = asyncio.run(measure_in_process_orders(executor, options.orders))
    _print_labelled_value(
        "orders one by one, in the process", _format_throughput_and_cpu(throughput)
    )
    resets = asyncio.run(measure_snapshot_reverts(executor, options.resets))
    _print_labelled_value(f"{options.resets:,} resets, p50", f"{resets.p50_ms:.3f} ms")
    _print_labelled_value(f"{options.resets:,} resets, p95", f"{resets.p95_ms:.3f} ms")
    growth = resets.memory_growth_bytes / MIB
    _print_labelled_value("memory added by the last nine tenths", f"{growth:.1f} MiB")
    return 0


def measure_and_print_http_throughput(
    command: Sequence[str], options: argparse.Namespace
) -> None:
    """Start a dev chain with its default logging, and print its HTTP throughput."""
    orders = OrderGenerator()
    with DevChainProcess(command) as dev, BlockingRpcClient(dev.url) as client:
        _print_labelled_value("executor", client.call_rpc("web3_clientVersion"))
        set_up_contract_and_senders(client, orders)
        measure_sequential_orders(dev, client, orders.next_transfers(WARM_UP_ORDERS))
        rate = measure_sequential_orders(
            dev, client, orders.next_transfers(options.orders)
        )
        _print_labelled_value(
            "payments one by one, over HTTP", _format_throughput_and_cpu(rate)
        )
        rate = measure_sequential_orders(
            dev, client, orders.next_orders(options.orders)
        )
        _print_labelled_value(
            "orders one by one, over HTTP", _format_throughput_and_cpu(rate)
        )
        rate = measure_batched_orders(
            dev, client, orders, options.batch, options.batches
        )
        _print_labelled_value(
            f"orders in batches of {options.batch}, over HTTP",
            _format_throughput_and_cpu(rate),
        )


def _format_throughput_and_cpu(rate: OrderThroughput) -> str:
    return (
        f"{rate.orders_per_s:,.0f} per second, {rate.cpu_us_per_order:.0f} us of CPU "
        "each"
    )


def _print_labelled_value(label: str, value: str) -> None:
    print(f"{label:42}{value}", flush=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
