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
from chandlery.node.primitives.secp256k1 import PrivateKey, recover
from chandlery.node.primitives.types import Address
from tools.block_counts import RequiredOperationCounts

VALIDATOR_COUNT = 4
QUORUM = ValidatorSet(tuple(Address(bytes([n]) * 20) for n in range(4))).quorum
TIMING_REPEAT_COUNT, CALLS_PER_BATCH = 30, 50
MESSAGE_BYTES = 200


@dataclass(frozen=True, slots=True)
class RequiredOperation:
    """An operation that the consensus protocol requires (such as signing), with how
    often it occurs per block and its CPU cost.
    """

    what: str
    count: int
    each_us: float

    @property
    def total_cost_us(self) -> float:
        """The total cost in microseconds."""
        return self.count * self.each_us


def required_block_operations(
    directory: Path, evm_us: float, orders: int
) -> list[RequiredOperation]:
    """Return the operations that the protocol requires for one block, summed over all
    nodes. `orders` is the number of orders in the block.
    """
    key, digest = PrivateKey(b"\x01" * 32), keccak256(b"floor")
    seal = key.sign(digest)
    required = RequiredOperationCounts(VALIDATOR_COUNT, QUORUM, orders)
    recovered = required.consensus_messages + orders * VALIDATOR_COUNT
    made = 1 + required.votes
    with fsync_operation(directory) as flush, loopback_operation() as send:
        return [
            RequiredOperation(
                "signatures made", made, cpu_us_per_call(lambda: key.sign(digest))
            ),
            RequiredOperation(
                "signers recovered",
                recovered,
                cpu_us_per_call(lambda: recover(digest, seal)),
            ),
            RequiredOperation(
                "hashes",
                made + recovered,
                cpu_us_per_call(lambda: keccak256(bytes(600))),
            ),
            RequiredOperation("fsyncs", required.fsyncs, cpu_us_per_call(flush)),
            RequiredOperation(
                "messages sent and received", required.messages, cpu_us_per_call(send)
            ),
            RequiredOperation("EVM and state", 1, evm_us),
        ]


def cpu_us_per_call(work: Callable[[], object]) -> float:
    """Return the CPU microseconds per call of the function `work`.

    The calls are timed in `TIMING_REPEAT_COUNT` batches, and only the fastest batch
    counts.
    """
    best = float("inf")
    for _ in range(TIMING_REPEAT_COUNT):
        began_s = time.thread_time()
        for _ in range(CALLS_PER_BATCH):
            work()
        best = min(best, time.thread_time() - began_s)
    return 1e6 * best / CALLS_PER_BATCH


@contextmanager
def fsync_operation(directory: Path) -> Iterator[Callable[[], object]]:
    """Provide a function that appends to a file and flushes it to disk."""
    with (directory / "floor").open("ab", buffering=0) as file:

        def flush() -> None:
            file.write(bytes(MESSAGE_BYTES))
            os.fdatasync(file.fileno())

        yield flush


@contextmanager
def loopback_operation() -> Iterator[Callable[[], object]]:
    """Provide a function that sends and receives a message over loopback TCP."""
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as one,
        server.accept()[0] as other,
    ):
        yield lambda: (one.send(bytes(MESSAGE_BYTES)), other.recv(MESSAGE_BYTES))
