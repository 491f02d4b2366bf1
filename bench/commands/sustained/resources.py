"""Measures the CPU time of a node's threads, and that of `ecrecover` as a unit."""

import hashlib
import statistics
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from chandlery.common.ethereum.secp256k1 import recover_public_key, sign

ECRECOVER_SAMPLES = 2_000
PROC_DIR = Path("/proc")
CLOCK_TICK_S = 0.01  # the unit of CPU times in /proc's `stat` (always 100 Hz)
MAIN_THREAD_NAME = "loop"


@dataclass(frozen=True, slots=True)
class ThreadUsage:
    """The CPU time and page faults of a thread since it started."""

    cpu_s: float = 0.0
    kernel_cpu_s: float = 0.0
    minor_page_faults: int = 0
    """The number of minor page faults."""

    def __add__(self, other: ThreadUsage) -> ThreadUsage:
        return ThreadUsage(
            self.cpu_s + other.cpu_s,
            self.kernel_cpu_s + other.kernel_cpu_s,
            self.minor_page_faults + other.minor_page_faults,
        )

    def __sub__(self, other: ThreadUsage) -> ThreadUsage:
        return self + ThreadUsage(
            -other.cpu_s, -other.kernel_cpu_s, -other.minor_page_faults
        )


@dataclass(frozen=True, slots=True)
class CounterSnapshot:
    """A snapshot of the network's resource counters and base fee."""

    resource_sample: Mapping[str, Any]
    thread_usage_by_node: Mapping[str, Mapping[str, ThreadUsage]] = field(
        default_factory=dict
    )
    """The resource use of each thread, by component."""
    cpu_s_by_node_and_phase: Mapping[str, Mapping[str, float]] = field(
        default_factory=dict
    )
    """CPU seconds in each phase of transaction execution, by component."""
    base_fee: int = 0
    """The base fee of the latest block, in wei."""


def thread_usage(pid: int, proc: Path = PROC_DIR) -> dict[str, ThreadUsage]:
    """Return the resource use of a process's threads, summed by thread name."""
    usage_by_name: dict[str, ThreadUsage] = {}
    for folder in (proc / str(pid) / "task").iterdir():
        try:
            name = (folder / "comm").read_text().strip()
            stat = (folder / "stat").read_text()
            cpu_ns = int((folder / "schedstat").read_text().split()[0])
        except OSError:  # the thread has exited
            continue
        if folder.name == str(pid):
            name = MAIN_THREAD_NAME
        # The thread name is in parentheses and may contain spaces, so split only the
        # text after the last ")".
        fields = stat[stat.rindex(")") + 2 :].split()
        usage = ThreadUsage(
            cpu_ns / 1e9, int(fields[12]) * CLOCK_TICK_S, int(fields[7])
        )
        usage_by_name[name] = usage_by_name.get(name, ThreadUsage()) + usage
    return usage_by_name


def resource_use_per_order(
    before: CounterSnapshot, after: CounterSnapshot, orders: int
) -> dict[str, Any]:
    """Return each component's resource use per order, by thread and by execution phase.
    Components that restarted between the two readings are omitted.
    """
    threads = {}
    for name, current in after.thread_usage_by_node.items():
        previous = before.thread_usage_by_node.get(name, {})
        usages = {t: current[t] - previous.get(t, ThreadUsage()) for t in current}
        if all(usage.cpu_s >= 0 for usage in usages.values()):
            threads[name] = _tabulate_usage_per_order(usages, orders)
    phases = {
        name: {
            phase: round(
                1e6
                * (current[phase] - before.cpu_s_by_node_and_phase[name].get(phase, 0))
                / orders,
                1,
            )
            for phase in current
        }
        for name, current in after.cpu_s_by_node_and_phase.items()
        if name in threads
    }
    return {"threads_per_order": threads, "phases_us_per_order": phases}


def _tabulate_usage_per_order(
    usages: Mapping[str, ThreadUsage], orders: int
) -> dict[str, dict[str, float]]:
    rows = {
        name: {
            "us": round(1e6 * usage.cpu_s / orders, 1),
            "kernel_us": round(1e6 * usage.kernel_cpu_s / orders, 1),
            "faults": round(usage.minor_page_faults / orders, 2),
        }
        for name, usage in usages.items()
    }
    return dict(sorted(rows.items(), key=lambda row: -row[1]["us"]))


def measure_ecrecover_us() -> float:
    """Measure the median CPU microseconds of one `ecrecover` on the calling thread.

    Absolute CPU times depend on the machine and its load. Expressing them as multiples
    of this time makes them comparable between machines. `ecrecover` is a natural unit,
    because every validator runs it once per order, with libsecp256k1.
    """
    secret = (7).to_bytes(32, "big")
    messages = [hashlib.sha256(bytes([n])).digest() for n in range(100)]
    signed = [(m, sign(m, secret)) for m in messages]
    times_us = []
    for _ in range(ECRECOVER_SAMPLES // len(signed)):
        start_ns = time.thread_time_ns()
        for message, signature in signed:
            recover_public_key(message, signature)
        times_us.append((time.thread_time_ns() - start_ns) / 1_000 / len(signed))
    return statistics.median(times_us)
