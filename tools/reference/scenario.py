"""Generates the reference for benchmark scenario files and for descriptor.json."""

from collections.abc import Iterator
from typing import Any

from chandlery.bench.results import descriptor
from chandlery.bench.workload import reading, scenario, settings
from chandlery.bench.workload.chain_settings import Consensus, Limits
from chandlery.bench.workload.sites import Site
from chandlery.common.documents import read_toml
from tools.reference.markdown import field_table, table
from tools.reference.source import docstring, docstring_details

CLASS_BY_TOML_TABLE: dict[str, type] = {
    "[phases]": scenario.Phases,
    "[[arrivals.points]]": scenario.RatePoint,
    "[designs]": reading.ProductChoice,
    "[think]": scenario.ThinkTime,
    "[retry]": scenario.RetryRule,
    "[[session]]": scenario.SessionKind,
    "[[fault]]": scenario.Fault,
    "[objective]": scenario.Objective,
    "[validity]": scenario.ValidityLimits,
    "[trials]": scenario.TrialSettings,
    "[[load]]": scenario.LoadLevel,
    "[knee]": scenario.SweepSettings,
    "[[site]]": Site,
    "[[host]]": scenario.HostAssignment,
    "[[external]]": scenario.ExternalChain,
}
CLASS_BY_DESCRIPTOR_KEY: dict[str, type] = {
    "endpoints": descriptor.Endpoint,
    "components": descriptor.Component,
    "links": descriptor.Link,
    "chain": descriptor.ChainIdentity,
    "consensus": Consensus,
    "limits": Limits,
}


def blocks() -> Iterator[str]:
    """Yield the Markdown blocks of the scenario reference."""
    yield "## Scenario files"
    yield docstring_details(docstring(settings))
    shipped = sorted(settings.SHIPPED_SCENARIOS_DIR.glob("*.toml"))
    yield table(
        ("Shipped scenario", "Summary"),
        ((f"`{path.stem}`", read_toml(path)["summary"]) for path in shipped),
    )
    yield "### Top-level keys"
    yield field_table(reading.GeneralSettings, defaults=_table_default_values(""))
    for title, record in CLASS_BY_TOML_TABLE.items():
        if record is scenario.RatePoint:
            yield "### `[arrivals]`"
            yield docstring_details(docstring(reading._read_arrivals))
        yield f"### `{title}`"
        yield docstring(record)
        defaults = _table_default_values(title.strip("[]"))
        yield field_table(record, defaults=defaults, types={"round_trips_ms": "table"})
    yield "## Target descriptors"
    yield docstring(descriptor.Descriptor)
    yield field_table(descriptor.Descriptor)
    for key, record in CLASS_BY_DESCRIPTOR_KEY.items():
        yield f"### `{key}`"
        yield docstring(record)
        yield field_table(record, keys={"source": "from", "target": "to"})


def _table_default_values(name: str) -> dict[str, Any]:
    """Return the default values of the keys in the scenario file's TOML table `name`,
    or of the top-level keys if `name` is "".
    """
    sources = read_toml(settings.DEFAULTS_PATH), settings.PREFERRED_DEFAULTS
    tables = (source.get(name) if name else source for source in sources)
    return {k: v for each in tables if isinstance(each, dict) for k, v in each.items()}
