"""Prometheus metrics of a node, collected at scrape time.

The node's components keep their counters as plain integers, so that no metrics library
runs on the hot path. Each scrape reads these counters and the node's status. All metric
names start with `chandlery_` and end with their unit.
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

CountersByFamily = Mapping[str, Mapping[str, int]]
"""Counts by metric family and label value, such as {"rpc_requests": {"eth_call": 7}}.
"""


class DurationHistogram(Protocol):
    """The interface of a histogram of durations, as read at scrape time."""

    @property
    def bounds_s(self) -> Sequence[float]:
        """The upper bounds of the buckets. One more, unbounded bucket follows them."""
        ...

    @property
    def buckets(self) -> Sequence[int]:
        """The non-cumulative count in each bucket, including the unbounded one."""
        ...

    @property
    def sum_s(self) -> float: ...


HistogramsByFamily = Mapping[str, Mapping[str, DurationHistogram]]
"""Histograms by metric family and label value. The label value is "" for a metric
family that has no label.
"""

COUNTER_DEFINITIONS = {
    "rpc_requests": ("method", "JSON-RPC requests answered"),
    "rpc_refusals": ("reason", "JSON-RPC messages refused by a limit, by reason"),
    "peer_messages_sent": ("kind", "messages sent to peers"),
    "peer_messages_received": ("kind", "messages received from peers"),
    "peer_bytes_sent": ("kind", "bytes sent to peers, by kind of message"),
    "peer_bytes_received": ("kind", "bytes received from peers, by kind of message"),
    "peer_refusals": ("reason", "peers and messages refused, by reason"),
    "commit_rounds": ("round", "blocks committed, by round"),
    "proposed_blocks": ("validator", "final blocks, by proposer"),
    "missed_blocks": ("validator", "turns to propose that a validator missed"),
    "late_messages": ("kind", "consensus messages for heights that were already final"),
    "evidence": ("kind", "double signatures detected since the start"),
    "pool_refused": ("reason", "transactions not admitted, by reason"),
    "pool_dropped": ("reason", "transactions dropped from the pool, by reason"),
    "damage_found": ("kind", "damaged parts of the stored data, by kind"),
    "repairs": ("kind", "repaired parts of the stored data, by kind"),
}
HISTOGRAM_DEFINITIONS = {
    "round_seconds": ("", "duration of consensus rounds"),
    "durable_write_seconds": (
        "",
        "duration of durable writes, including queueing and fsync",
    ),
    "loop_lag_seconds": (
        "",
        "duration of event loop iterations while JSON-RPC is served",
    ),
    "step_seconds": ("event", "duration of consensus engine steps, by event"),
}


NodeStatusJson = Mapping[str, Any]


def _count_signing_validators(status: NodeStatusJson) -> int:
    """Count the validators that are signing, as far as this node knows."""
    return sum(
        status["consensus"]["signing"] == "yes" if row.get("self") else row["signs"]
        for row in status["validators"]
    )


def _head_age_s(status: NodeStatusJson) -> float:
    """Return the age of the newest block in seconds. For a block that was loaded from
    disk at startup, the age is computed from the block's timestamp.
    """
    head = status["head"]
    is_restored = head.get("restored") and head["height"]
    return float(max(head["age_s"], -head["ahead_s"] if is_restored else 0))


GAUGE_DEFINITIONS: dict[str, tuple[str, Callable[[NodeStatusJson], float]]] = {
    "height": ("height of the newest final block", lambda s: s["head"]["height"]),
    "head_age_seconds": ("age of the newest final block", _head_age_s),
    "consensus_round": (
        "current consensus round",
        lambda s: s["consensus"]["round"],
    ),
    "validators": ("number of validators", lambda s: len(s["validators"])),
    "validators_missing": (
        "validators not connected to this node",
        lambda s: sum(not row["connected"] for row in s["validators"]),
    ),
    "validators_signing": (
        "validators that have signed recently",
        _count_signing_validators,
    ),
    "quorum": ("number of validators that must sign a block", lambda s: s["quorum"]),
    "validator": ("1 if this node is a validator", lambda s: s["role"] == "validator"),
    "signing": (
        "1 if this node is signing",
        lambda s: s["consensus"]["signing"] == "yes",
    ),
    "faults": (
        "number of faults that chandlery doctor finds on this node",
        lambda s: s["faults"],
    ),
    "clock_offset_seconds": (
        "offset of this node's clock from the median of the validators' clocks",
        lambda s: s["clock_offset_s"],
    ),
    "farthest_round_trip_seconds": (
        "round-trip time to the farthest connected validator",
        lambda s: max(row["round_trip_ms"] or 0 for row in s["validators"]) / 1000,
    ),
    "order_distance_seconds": (
        "minimum order latency on this node due to network delay",
        lambda s: nan if (ms := s["least_wait_ms"]) is None else ms / 1000,
    ),
    "peers": ("connected peers", lambda s: len(s["peers"])),
    "syncing": ("1 while catching up", lambda s: bool(s["syncing"])),
    "ready": ("1 if /ready answers 200", lambda s: s["ready"]),
    "pool_executable": (
        "pending transactions that are executable",
        lambda s: s["pool"]["executable"],
    ),
    "pool_gapped": (
        "pending transactions behind a missing nonce",
        lambda s: s["pool"]["gapped"],
    ),
    "evidence_kept": ("double signatures on record", lambda s: s["evidence"]),
    "damage_unrepaired": (
        "damaged parts of the stored data that await repair",
        lambda s: s.get("damage", {}).get("unrepaired", 0),
    ),
    "disk_full": ("1 if the disk is full", lambda s: s["disk_full"]),
    "disk_free_bytes": (
        "free space on the node's disk",
        lambda s: _disk_bytes_or_nan(s, "free_bytes"),
    ),
    "disk_bytes": (
        "size of the node's disk",
        lambda s: _disk_bytes_or_nan(s, "total_bytes"),
    ),
}
"""Each gauge's help text, and a function that reads its value from the node's status.
"""


def _disk_bytes_or_nan(status: NodeStatusJson, name: str) -> float:
    return status["disk"][name] if status["disk"] else nan


class NodeCollector(Collector):
    """Converts the node's status, counters and histograms into Prometheus metrics."""

    def __init__(
        self,
        status: Callable[[], dict[str, Any]],
        counters: Callable[[], CountersByFamily],
        histograms: Callable[[], HistogramsByFamily],
    ) -> None:
        self._get_status = status
        self._get_counters = counters
        self._get_histograms = histograms

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics. The registry calls this at each scrape."""
        status = self._get_status()
        for name, (text, value_of) in GAUGE_DEFINITIONS.items():
            yield GaugeMetricFamily(f"chandlery_{name}", text, value=value_of(status))
        yield from _counter_families(self._get_counters())
        yield from _histogram_families(self._get_histograms())


def _counter_families(counters: CountersByFamily) -> Iterator[Metric]:
    for family, rows in counters.items():
        label, text = COUNTER_DEFINITIONS[family]
        metric = CounterMetricFamily(f"chandlery_{family}", text, labels=[label])
        for value, count in rows.items():
            metric.add_metric([value], count)
        yield metric


def _histogram_families(histograms: HistogramsByFamily) -> Iterator[Metric]:
    for family, rows in histograms.items():
        label, text = HISTOGRAM_DEFINITIONS[family]
        labels = [label] if label else []
        metric = HistogramMetricFamily(f"chandlery_{family}", text, labels=labels)
        for value, durations in rows.items():
            cumulative = accumulate(durations.buckets)
            buckets = [
                (f"{bound:g}" if bound < inf else "+Inf", float(count))
                for bound, count in zip(
                    (*durations.bounds_s, inf), cumulative, strict=True
                )
            ]
            metric.add_metric([value] if label else [], buckets, durations.sum_s)
        yield metric


def render_metrics(collector: NodeCollector) -> bytes:
    """Return the metrics in Prometheus's text format."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(collector)
    return generate_latest(registry)
