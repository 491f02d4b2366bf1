"""Measures the lower bound on a block's CPU time that the protocol imposes."""

import os
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from chandlery.node.chain.validators import ValidatorSet
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey, recover_signer_address
from chandlery.node.primitives.types import Address
from tools.block_counts import MinimumOperationsPerBlock

VALIDATOR_COUNT = 4
QUORUM = ValidatorSet(tuple(Address(bytes([n]) * 20) for n in range(4))).quorum
TIMING_REPEAT_COUNT = 30
CALLS_PER_TIMING_BATCH = 50
BENCHMARK_PAYLOAD_BYTES = 200


@dataclass(frozen=True, slots=True)
class ProtocolOperationCost:
    """An operation that the consensus protocol requires (such as signing), with how
    often it occurs per block and its CPU cost.
    """

    name: str
    count_per_block: int
    cpu_us_per_operation: float

    @property
    def total_cost_us(self) -> float:
        """The total cost in microseconds."""
        return self.count_per_block * self.cpu_us_per_operation


def measure_required_operation_costs(
    directory: Path, evm_us: float, orders: int
) -> list[ProtocolOperationCost]:
    """Return the operations that the protocol requires for one block, summed over all
    nodes. `orders` is the number of orders in the block.
    """
    key = PrivateKey(b"\x01" * 32)
    digest = keccak256(b"floor")
    seal = key.sign(digest)
    required = MinimumOperationsPerBlock(VALIDATOR_COUNT, QUORUM, orders)
    recoveries = required.consensus_message_count + orders * VALIDATOR_COUNT
    signatures = 1 + required.vote_count
    with (
        set_up_fsync_benchmark(directory) as flush,
        set_up_tcp_loopback_benchmark() as send,
    ):
        return [
            ProtocolOperationCost(
                "signatures made",
                signatures,
                measure_call_cpu_us(lambda: key.sign(digest)),
            ),
            ProtocolOperationCost(
                "signers recovered",
                recoveries,
                measure_call_cpu_us(lambda: recover_signer_address(digest, seal)),
            ),
            ProtocolOperationCost(
                "hashes",
                signatures + recoveries,
                measure_call_cpu_us(lambda: keccak256(bytes(600))),
            ),
            ProtocolOperationCost(
                "fsyncs", required.fsync_count, measure_call_cpu_us(flush)
            ),
            ProtocolOperationCost(
                "messages sent and received",
                required.peer_and_rpc_message_count,
                measure_call_cpu_us(send),
            ),
            ProtocolOperationCost("EVM and state", 1, evm_us),
        ]


def measure_call_cpu_us(work: Callable[[], object]) -> float:
    """Return the CPU microseconds per call of the function `work`.

    The calls are timed in `TIMING_REPEAT_COUNT` batches, and only the fastest batch
    counts.
    """
    best_s = float("inf")
    for _ in range(TIMING_REPEAT_COUNT):
        start_s = time.thread_time()
        for _ in range(CALLS_PER_TIMING_BATCH):
            work()
        best_s = min(best_s, time.thread_time() - start_s)
    return 1e6 * best_s / CALLS_PER_TIMING_BATCH


@contextmanager
def set_up_fsync_benchmark(directory: Path) -> Iterator[Callable[[], object]]:
    """Provide a function that appends to a file and flushes it to disk."""
    with (directory / "floor").open("ab", buffering=0) as file:

        def flush() -> None:
            file.write(bytes(BENCHMARK_PAYLOAD_BYTES))
            os.fdatasync(file.fileno())

        yield flush


@contextmanager
def set_up_tcp_loopback_benchmark() -> Iterator[Callable[[], object]]:
    """Provide a function that sends and receives a message over loopback TCP."""
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as sender,
        server.accept()[0] as receiver,
    ):
        yield lambda: (
            sender.send(bytes(BENCHMARK_PAYLOAD_BYTES)),
            receiver.recv(BENCHMARK_PAYLOAD_BYTES),
        )
