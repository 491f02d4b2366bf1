"""Generates the reference for benchmark scenario files and for descriptor.json."""

from collections.abc import Iterator
from typing import Any

from chandlery.bench.results import descriptor
from chandlery.bench.workload import reading, scenario, settings
from chandlery.bench.workload.chain_settings import (
    ConsensusSettings,
    DeclaredNodeLimits,
)
from chandlery.bench.workload.sites import Site
from chandlery.common.documents import read_toml
from tools.reference.markdown import field_table, format_table
from tools.reference.source import docstring_after_summary, read_docstring

CLASS_BY_TOML_TABLE: dict[str, type] = {
    "[phases]": scenario.PhaseDurations,
    "[[arrivals.points]]": scenario.ArrivalRatePoint,
    "[designs]": reading.ProductSelectionSettings,
    "[think]": scenario.ThinkTime,
    "[retry]": scenario.ClientRetryPolicy,
    "[[session]]": scenario.SessionKind,
    "[[fault]]": scenario.Fault,
    "[objective]": scenario.ServiceLevelObjective,
    "[[threshold]]": scenario.OperationThreshold,
    "[validity]": scenario.LoadGeneratorLimits,
    "[trials]": scenario.TrialSettings,
    "[[load]]": scenario.LoadLevel,
    "[[load.trace]]": scenario.TracePoint,
    "[knee]": scenario.SweepSettings,
    "[[mix]]": scenario.SessionMix,
    "[[site]]": Site,
    "[[host]]": scenario.HostAssignment,
    "[[external]]": scenario.ExternalChain,
}
CLASS_BY_DESCRIPTOR_KEY: dict[str, type] = {
    "endpoints": descriptor.Endpoint,
    "components": descriptor.Component,
    "links": descriptor.ComponentLink,
    "chain": descriptor.ChainIdentity,
    "consensus": ConsensusSettings,
    "limits": DeclaredNodeLimits,
}


def markdown_blocks() -> Iterator[str]:
    """Yield the Markdown blocks of the scenario reference."""
    yield "## Scenario files"
    yield docstring_after_summary(read_docstring(settings))
    paths = sorted(settings.SHIPPED_SCENARIOS_DIR.glob("*.toml"))
    yield format_table(
        ("Shipped scenario", "Summary"),
        ((f"`{path.stem}`", read_toml(path)["summary"]) for path in paths),
    )
    yield "### Top-level keys"
    yield field_table(
        reading.TopLevelScenarioSettings, defaults=_table_default_values("")
    )
    for title, class_ in CLASS_BY_TOML_TABLE.items():
        if class_ is scenario.ArrivalRatePoint:
            yield "### `[arrivals]`"
            yield docstring_after_summary(read_docstring(reading._read_arrivals))
        yield f"### `{title}`"
        yield read_docstring(class_)
        defaults = _table_default_values(title.strip("[]"))
        yield field_table(class_, defaults=defaults, types={"round_trips_ms": "table"})
    yield "## Target descriptors"
    yield read_docstring(descriptor.TargetDescriptor)
    yield field_table(descriptor.TargetDescriptor)
    for key, class_ in CLASS_BY_DESCRIPTOR_KEY.items():
        yield f"### `{key}`"
        yield read_docstring(class_)
        yield field_table(class_, keys={"source": "from", "target": "to"})


def _table_default_values(name: str) -> dict[str, Any]:
    """Return the default values of the keys in the scenario file's TOML table `name`,
    or of the top-level keys if `name` is "".
    """
    defaults = read_toml(settings.DEFAULTS_PATH)
    table = defaults.get(name) if name else defaults
    return table if isinstance(table, dict) else {}
