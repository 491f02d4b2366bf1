"""Counts the operations that running nodes perform, for `tools.cpu_parts`.

    python -m tools.block_counts NODE_DIR       # one node that counts its operations

The counts come from three sources. The node counts its frames and its hand-offs to
worker threads. /proc (Linux) gives the bytes written to disk. `strace` logs the system
calls, among them the event loop's waits and all fsyncs; those rows are missing if it is
not installed or may not trace.

Consensus frames, hand-offs and fsyncs have upper bounds that hold on any machine. The
other counts vary with its load: one wake-up may serve several events, and slower blocks
each get a larger share of the periodic messages.
"""

import json
import os
import re
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from chandlery.common.timing import wait_until
from chandlery.node.compiled.loading import FORCE_INTERPRETED_ENV_VAR
from chandlery.node.networks.layout import LocalNode

EVENT_LOOP_WAKE_UPS_LABEL = "event loop wake-ups"
SYSTEM_CALLS_LABEL = "system calls"
FRAMES_SENT_LABEL = "frames sent"
THREAD_HAND_OFFS_LABEL = "thread hand-offs"
FSYNCS_LABEL = "fsyncs"
BYTES_WRITTEN_LABEL = "bytes written to disk"
EVENT_LOOP_THREAD_NAME = "loop"

OperationCounts = Counter[tuple[str, str]]
"""Counts by (row, detail), such as (FRAMES_SENT_LABEL, "PrepareMessage")."""

STRACE_COMMAND = (
    "strace",
    "-D",
    "-f",
    "-qq",
    "-e",
    "raw=all",
    "-e",
    "signal=none",
    "-o",
)
"""With -D the node stays a direct child process, so that it receives our signals."""
TRACED_SYSCALL_PATTERN = re.compile(r"^(\d+) +(\w+)\(", re.MULTILINE)
BLOCKING_EPOLL_PATTERN = re.compile(r" epoll_p?wait\((?:\w+, ){3}0x")
"""Matches a poll whose timeout is not zero, which lets the event loop sleep."""
FSYNC_SYSCALLS = ("fsync", "fdatasync")
COUNTS_FILE_TIMEOUT_S = 120.0
MIN_COUNT_PER_BLOCK_TO_SHOW = 0.5
"""Details that occur less often than this per block are left out of the table."""
VOTE_BYTES, SEAL_BYTES, BLOCK_HEADER_BYTES, ORDER_WITH_RECEIPT_BYTES = (
    40,
    65,
    600,
    1_000,
)
"""Approximate sizes of a logged vote, a signature, a block header, and an order with
its receipt.
"""


# --- Code that runs inside a node ---


def run_instrumented_node(directory: Path) -> int:
    """Run `chandlery start DIRECTORY`, and write its counts to a file on SIGUSR1."""
    from chandlery.node.cli.main import main
    from chandlery.node.storage.system import BlockingWorkThread
    from chandlery.node.transport.mesh import MeshCounters

    counts: OperationCounts = Counter()

    def on_hand_off(thread: Any, _work: object) -> None:
        counts[THREAD_HAND_OFFS_LABEL, thread._name] += 1

    def on_sent(_: object, message: object, _size: int, copies: int) -> None:
        counts[FRAMES_SENT_LABEL, type(message).__name__] += copies

    def write_counts(*_: object) -> None:
        temp_path = directory / "counts.new"
        temp_path.write_text(json.dumps(list(counts.items())))
        temp_path.replace(directory / "counts.json")

    _wrap_method_with_observer(BlockingWorkThread, "__call__", on_hand_off)
    _wrap_method_with_observer(MeshCounters, "record_sent", on_sent)
    signal.signal(signal.SIGUSR1, write_counts)
    return main(["start", str(directory)])


def _wrap_method_with_observer(
    owner: type, method: str, observer: Callable[..., None]
) -> None:
    original = getattr(owner, method)

    def wrapper(*arguments: object) -> object:
        observer(*arguments)
        return original(*arguments)

    setattr(owner, method, wrapper)


# --- Starting and reading a node ---


@cache
def can_run_strace() -> bool:
    """Return whether `strace` is installed and permitted to trace a process."""
    try:
        probe = subprocess.run(
            [*STRACE_COMMAND, "/dev/stdout", "true"], capture_output=True
        )
    except OSError:
        return False
    return b"exit" in probe.stdout


def start_instrumented_node(node: LocalNode) -> "subprocess.Popen[bytes]":
    """Start a node that counts its operations. It is interpreted, because the methods
    of a compiled class cannot be replaced.
    """
    command = [sys.executable, "-m", "tools.block_counts", str(node.directory)]
    if can_run_strace():
        command = [*STRACE_COMMAND, str(node.directory / "strace.log"), *command]
    environment = os.environ | {FORCE_INTERPRETED_ENV_VAR: "1"}
    devnull = subprocess.DEVNULL
    return subprocess.Popen(command, env=environment, stdout=devnull, stderr=devnull)


def read_operation_counts(
    node: LocalNode, process: "subprocess.Popen[bytes]"
) -> OperationCounts:
    """Return the operations that a node has performed since it started."""
    report = node.directory / "counts.json"
    proc = Path(f"/proc/{process.pid}")
    report.unlink(missing_ok=True)
    process.send_signal(signal.SIGUSR1)
    wait_until(report.exists, "the node's counts", COUNTS_FILE_TIMEOUT_S)
    rows = json.loads(report.read_text())
    counts: OperationCounts = Counter({(row, detail): n for (row, detail), n in rows})
    counts[BYTES_WRITTEN_LABEL, ""] = _read_integer_from_proc_file(
        proc / "io", "write_bytes"
    )
    if can_run_strace():
        threads = {
            task.name: (task / "comm").read_text().strip()
            for task in (proc / "task").iterdir()
        }
        log = (node.directory / "strace.log").read_text()
        counts.update(
            count_traced_syscalls(
                log, threads | {str(process.pid): EVENT_LOOP_THREAD_NAME}
            )
        )
    return counts


def count_traced_syscalls(log: str, threads: Mapping[str, str]) -> OperationCounts:
    """Count the system calls in the output of `strace -f` by name, the fsyncs by
    thread, and the wake-ups. `threads` maps thread ids to names.
    """
    counts: OperationCounts = Counter(
        {(EVENT_LOOP_WAKE_UPS_LABEL, ""): len(BLOCKING_EPOLL_PATTERN.findall(log))}
    )
    for thread, call in TRACED_SYSCALL_PATTERN.findall(log):
        counts[SYSTEM_CALLS_LABEL, call] += 1
        if call in FSYNC_SYSCALLS:
            counts[FSYNCS_LABEL, threads.get(thread, "other")] += 1
    return counts


def _read_integer_from_proc_file(path: Path, name: str) -> int:
    fields = dict(line.split(":", 1) for line in path.read_text().splitlines())
    return int(fields[name])


# --- What the protocol requires ---


@dataclass(frozen=True, slots=True)
class MinimumOperationsPerBlock:
    """The operations that QBFT requires for one block, summed over all validators."""

    validator_count: int
    quorum_size: int
    orders: int

    @property
    def vote_count(self) -> int:
        """A quorum of PREPAREs and a quorum of COMMITs."""
        return 2 * self.quorum_size

    @property
    def consensus_message_count(self) -> int:
        """The PROPOSAL goes to all other validators. In both voting phases, each member
        of a quorum needs the votes of the other members. The remaining validators need
        a quorum of COMMITs.
        """
        remaining = self.validator_count - self.quorum_size
        among_quorum = self.vote_count * (self.quorum_size - 1)
        return self.validator_count - 1 + among_quorum + self.quorum_size * remaining

    @property
    def peer_frame_count(self) -> int:
        """The consensus messages, and each order once for every other validator."""
        return self.consensus_message_count + self.orders * (self.validator_count - 1)

    @property
    def peer_and_rpc_message_count(self) -> int:
        """The frames, and a request and a response for each order."""
        return self.peer_frame_count + 2 * self.orders

    @property
    def fsync_count(self) -> int:
        """A validator logs each vote before sending it, and stores the block body
        before sending a COMMIT. Every node stores the final block.
        """
        return self.vote_count + self.quorum_size + self.validator_count

    def counts_by_table_row(self) -> dict[str, int]:
        """Return the required number for each row of the table."""
        # The body and the COMMIT are written in one hand-off.
        hand_offs = self.vote_count + self.validator_count
        block_bytes = (
            BLOCK_HEADER_BYTES
            + self.quorum_size * SEAL_BYTES
            + self.orders * ORDER_WITH_RECEIPT_BYTES
        )
        vote_bytes = self.vote_count * VOTE_BYTES + self.quorum_size**2 * SEAL_BYTES
        return {
            # A validator waits once per phase, for each write and for each order.
            EVENT_LOOP_WAKE_UPS_LABEL: (3 + self.orders) * self.validator_count
            + hand_offs,
            SYSTEM_CALLS_LABEL: 2
            * (self.peer_and_rpc_message_count + self.fsync_count),
            FRAMES_SENT_LABEL: self.peer_frame_count,
            THREAD_HAND_OFFS_LABEL: hand_offs,
            FSYNCS_LABEL: self.fsync_count,
            BYTES_WRITTEN_LABEL: self.validator_count * block_bytes + vote_bytes,
        }


def format_counts_table(
    counts: OperationCounts, blocks: int, required: MinimumOperationsPerBlock
) -> str:
    """Format the counts per block beside the numbers that the protocol requires."""
    lines = [f"  {'counts per block':<32}{'measured':>10}{'required':>10}"]
    for row, minimum in required.counts_by_table_row().items():
        details = [(d, n / blocks) for (r, d), n in counts.most_common() if r == row]
        total = f"{sum(n for _, n in details):,.1f}"
        if not details and row in (
            EVENT_LOOP_WAKE_UPS_LABEL,
            SYSTEM_CALLS_LABEL,
            FSYNCS_LABEL,
        ):
            total = "no strace"
        lines.append(f"    {row:<30}{total:>10}{minimum:>10,}")
        lines += [
            f"      {detail:<28}{n:>10,.1f}"
            for detail, n in details
            if detail and n >= MIN_COUNT_PER_BLOCK_TO_SHOW
        ]
    return "\n".join(lines)


if __name__ == "__main__":
    sys.exit(run_instrumented_node(Path(sys.argv[1])))
