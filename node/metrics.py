"""Prometheus metrics of a node, collected at scrape time.

Components count in plain integers, so that no metrics library is used on the hot path;
a scrape reads these counters and the status document. All names start with `chandlery_`
and end with their unit.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate
from math import inf, nan
from typing import Any, Protocol

from prometheus_client import CollectorRegistry
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

Counters = Mapping[str, Mapping[str, int]]
"""Family -> label value -> count, e.g. {"rpc_requests": {"eth_call": 7}}."""


class Durations(Protocol):
    """A histogram, as maintained by the measuring component."""

    @property
    def bounds_s(self) -> Sequence[float]:
        """Upper bounds of the buckets; the last bucket is unbounded."""
        ...

    @property
    def buckets(self) -> Sequence[int]:
        """Counts per bucket, including the unbounded one; not cumulative."""
        ...

    @property
    def sum_s(self) -> float: ...


Histograms = Mapping[str, Mapping[str, Durations]]
"""Family -> label value -> durations; the value is "" in a family without a label."""

LABELS = {
    "rpc_requests": ("method", "JSON-RPC requests answered"),
    "rpc_refusals": ("reason", "JSON-RPC messages refused by a limit, by reason"),
    "peer_messages_sent": ("kind", "messages sent to peers"),
    "peer_messages_received": ("kind", "messages received from peers"),
    "peer_bytes_sent": ("kind", "bytes sent to peers, by message"),
    "peer_bytes_received": ("kind", "bytes received from peers, by message"),
    "peer_refusals": ("reason", "peers and messages refused, by reason"),
    "commit_rounds": ("round", "blocks committed, by round"),
    "proposed_blocks": ("validator", "final blocks, by proposer"),
    "missed_blocks": ("validator", "turns to propose that a validator missed"),
    "late_messages": ("kind", "consensus messages of heights that were final already"),
    "standby": ("outcome", "retired: it has no samples"),
    "evidence": ("kind", "double signatures noticed since the start"),
    "pool_refused": ("reason", "transactions not admitted, by reason"),
    "pool_dropped": ("reason", "transactions dropped from the pool, by reason"),
}
HISTOGRAMS = {
    "round_seconds": ("", "how long consensus rounds lasted"),
    "durable_write_seconds": ("", "durable writes: waiting, writing and fsync"),
    "loop_lag_seconds": ("", "event loop iterations while JSON-RPC is served"),
    "step_seconds": ("event", "steps of the consensus engine, by event"),
}


Status = Mapping[str, Any]


def _signing(status: Status) -> int:
    """Validators that take part, as far as this node knows."""
    return sum(
        status["consensus"]["signing"] == "yes" if row.get("self") else row["signs"]
        for row in status["validators"]
    )


def _head_age_s(status: Status) -> float:
    """Return the head's age, by its timestamp if it is from before the restart."""
    head = status["head"]
    is_restored = head.get("restored") and head["height"]
    return float(max(head["age_s"], -head["ahead_s"] if is_restored else 0))


GAUGES: dict[str, tuple[str, Callable[[Status], float]]] = {
    "height": ("height of the newest final block", lambda s: s["head"]["height"]),
    "head_age_seconds": ("age of that block", _head_age_s),
    "consensus_round": (
        "round of the height in work",
        lambda s: s["consensus"]["round"],
    ),
    "validators": ("validators of that height", lambda s: len(s["validators"])),
    "validators_missing": (
        "of them not connected to this node",
        lambda s: sum(not row["connected"] for row in s["validators"]),
    ),
    "validators_signing": ("of them that sign lately", _signing),
    "quorum": ("validators that must sign a block", lambda s: s["quorum"]),
    "validator": ("1 on a validator", lambda s: s["role"] == "validator"),
    "signing": ("1 when this node signs", lambda s: s["consensus"]["signing"] == "yes"),
    "faults": ("what chandlery doctor finds here", lambda s: s["faults"]),
    "clock_offset_seconds": (
        "how far this clock is ahead of most validators'",
        lambda s: s["clock_offset_s"],
    ),
    "farthest_round_trip_seconds": (
        "to the farthest connected validator and back",
        lambda s: max(row["round_trip_ms"] or 0 for row in s["validators"]) / 1000,
    ),
    "order_distance_seconds": (
        "what an order sent here waits for distance alone",
        lambda s: nan if (ms := s["least_wait_ms"]) is None else ms / 1000,
    ),
    "peers": ("connected peers", lambda s: len(s["peers"])),
    "syncing": ("1 while catching up", lambda s: bool(s["syncing"])),
    "ready": ("whether /ready answers 200", lambda s: s["ready"]),
    "pool_executable": (
        "waiting transactions that could be executed",
        lambda s: s["pool"]["executable"],
    ),
    "pool_gapped": (
        "waiting transactions behind a missing nonce",
        lambda s: s["pool"]["gapped"],
    ),
    "evidence_kept": ("double signatures on record", lambda s: s["evidence"]),
    "disk_full": ("1 when there is no room to write", lambda s: s["disk_full"]),
    "disk_free_bytes": ("free on the node's disk", lambda s: _disk(s, "free_bytes")),
    "disk_bytes": ("size of the node's disk", lambda s: _disk(s, "total_bytes")),
}
"""Name -> help, and the value in the status document."""


def _disk(status: Status, name: str) -> float:
    return status["disk"][name] if status["disk"] else nan


class NodeCollector(Collector):
    """Converts the status document and the counters into metrics."""

    def __init__(
        self,
        status: Callable[[], dict[str, Any]],
        counters: Callable[[], Counters],
        histograms: Callable[[], Histograms],
    ) -> None:
        self._status = status
        self._counters = counters
        self._histograms = histograms

    def collect(self) -> Iterator[Metric]:
        """Called by the registry at each scrape."""
        status = self._status()
        for name, (text, value_of) in GAUGES.items():
            yield GaugeMetricFamily(f"chandlery_{name}", text, value=value_of(status))
        yield from _counter_families(self._counters())
        yield from _histogram_families(self._histograms())


def _counter_families(counters: Counters) -> Iterator[Metric]:
    for family, rows in counters.items():
        label, text = LABELS[family]
        metric = CounterMetricFamily(f"chandlery_{family}", text, labels=[label])
        for value, count in rows.items():
            metric.add_metric([value], count)
        yield metric


def _histogram_families(histograms: Histograms) -> Iterator[Metric]:
    for family, rows in histograms.items():
        label, text = HISTOGRAMS[family]
        labels = [label] if label else []
        metric = HistogramMetricFamily(f"chandlery_{family}", text, labels=labels)
        for value, durations in rows.items():
            passed = accumulate(durations.buckets)
            buckets = [
                (f"{bound:g}" if bound < inf else "+Inf", float(count))
                for bound, count in zip((*durations.bounds_s, inf), passed, strict=True)
            ]
            metric.add_metric([value] if label else [], buckets, durations.sum_s)
        yield metric


def exposition(collector: NodeCollector) -> bytes:
    """The text that a Prometheus server scrapes."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(collector)
    return generate_latest(registry)
