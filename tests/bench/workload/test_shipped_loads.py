"""Pins the load of every shipped scenario, because users' baselines depend on it.

If a change is intended, name it in CHANGELOG.md, and then renew the pinned file:

    python -m tests.bench.workload.test_shipped_loads
"""

from dataclasses import MISSING, fields, is_dataclass
from pathlib import Path

from chandlery.bench.workload.reading import load_scenario, parse_scenario
from chandlery.bench.workload.scenario import ArrivalRatePoint
from chandlery.bench.workload.settings import SHIPPED_SCENARIOS_DIR

PINNED = Path(__file__).with_name("shipped_loads.txt")
LOAD_SETTINGS = (
    *("targets", "arrivals", "loads", "sessions", "mixes", "think", "customers"),
    *("past_orders", "zipf_exponent", "quantity_max", "patience_ms", "retry", "client"),
    *("phases", "faults", "objective", "knee", "sites"),
)


def describe(value) -> str:
    """Format a setting without its unset options, so that adding one is no change."""
    if isinstance(value, ArrivalRatePoint):
        return f"{value.sessions_per_s:g}/s at {value.at_s:g} s"
    if isinstance(value, tuple):
        return f"[{', '.join(map(describe, value))}]"
    if not is_dataclass(value):
        return f"{value:g}" if isinstance(value, float) else str(value)
    options = [
        f"{field.name}={describe(getattr(value, field.name))}"
        for field in fields(value)
        if getattr(value, field.name) or field.default is MISSING
    ]
    return f"({' '.join(options)})"


def shipped_loads() -> list[str]:
    """List the default settings, and those in which each scenario differs from them."""
    defaults = parse_scenario("seed = 1", "defaults.toml")
    scenarios = map(load_scenario, sorted(SHIPPED_SCENARIOS_DIR.glob("*.toml")))
    return [
        f"{scenario.name} {key}: {describe(getattr(scenario, key))}"
        for scenario in (defaults, *scenarios)
        for key in LOAD_SETTINGS
        if scenario is defaults or getattr(scenario, key) != getattr(defaults, key)
    ]


def test_shipped_scenarios_keep_their_loads():
    assert shipped_loads() == PINNED.read_text().splitlines(), __doc__


if __name__ == "__main__":
    PINNED.write_text("".join(f"{line}\n" for line in shipped_loads()))
