"""Says how stale a target's main read may be, so that its latency can be judged.

The shop's limits are those of its backend, which the benchmark does not import. A test
keeps both in agreement.
"""

from collections import Counter
from statistics import median

from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.results.document import format_number

WEB_SERVER_STALENESS_S = 0.1
STANDBY_STALENESS_S = 3.1
CACHE_STALENESS_S = 2.0
EDGE_STALENESS_S = 4.0
NODE_LAG = "node lag"
STALENESS_NOTE = (
    "Staleness is how old a read may be without a failure. A chain's node answers from "
    "its latest final block, with no limit on lag."
)


def staleness_text(result: RunResult, target: TargetResult) -> str:
    """Return the most that the main read may lag behind the latest write."""
    descriptor = target.descriptor
    if descriptor is not None and descriptor.world == "chain":
        return NODE_LAG
    if (
        descriptor is None
        or descriptor.rung == "synthetic"
        or not descriptor.components
        or target.name in result.typed_manifest.services
        or target.name in result.typed_manifest.external_targets
    ):
        return "unknown"
    roles = Counter(component.role for component in descriptor.components)
    if measured_edge_hit_ratio(target) is not None:
        seconds = EDGE_STALENESS_S
    elif roles["cache"]:
        seconds = CACHE_STALENESS_S
    elif roles["database"] > 1:
        seconds = STANDBY_STALENESS_S
    else:
        seconds = WEB_SERVER_STALENESS_S
    return f"{format_number(seconds)} s"


def measured_edge_hit_ratio(target: TargetResult) -> float | None:
    """Return the median over a target's trials. It is None without edges, and in the
    runs of releases whose edges did not cache the catalogue.
    """
    ratios = [t.edge_hit_ratio for t in target.trials if t.edge_hit_ratio is not None]
    return median(ratios) if ratios else None
