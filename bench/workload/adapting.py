"""Adapts a scenario's settings to a user's workload.

The shipped scenarios and the defaults name the shop's operations. With another
workload, a session is one operation, drawn by weight. A scenario file of the user's own
may instead name the workload's operations in its sessions and loads.
"""

import json
from collections.abc import Sequence
from dataclasses import asdict

from chandlery.bench.errors import BenchError
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.settings import TomlTables, with_defaults
from chandlery.bench.workload.shop import SHOP


def with_workload(
    own: TomlTables, where: str, is_shipped: bool, workload: WorkloadProfile
) -> TomlTables:
    """Return a scenario file's completed tables, with the table `workload`."""
    written = {} if is_shipped else own
    if written.get("past_orders"):
        raise BenchError(
            f"{where}.past_orders: no effect with --workload; fill the target in the "
            "workload's setup"
        )
    tables = with_defaults(own, where) | {"past_orders": 0}
    if "session" not in written:
        tables["session"] = _adapt_sessions(tables["session"], workload)
    if "load" in tables and "load" not in written:
        loads = [_adapt_load(load, workload) for load in tables["load"]]
        tables["load"] = [load for load in loads if load.get("steps") != []]
    # The round trip through JSON converts tuples to lists, which TOML needs.
    return tables | {"workload": json.loads(json.dumps(asdict(workload)))}


def _adapt_sessions(
    shipped: Sequence[TomlTables], workload: WorkloadProfile
) -> list[TomlTables]:
    """Return one kind of session per operation. If the shipped sessions only write, so
    do these.
    """
    only_write = all({*kind["steps"]} <= {*SHOP.counted} for kind in shipped)
    return [
        {"name": one.name, "weight": one.weight, "steps": [one.name]}
        for one in workload.operations
        if not only_write or one.name in workload.counted
    ]


def _adapt_load(shipped: TomlTables, workload: WorkloadProfile) -> TomlTables:
    """Translate a shipped load that only writes, or only reads."""
    if "steps" not in shipped:
        return shipped
    if {*shipped["steps"]} <= {*SHOP.counted}:
        name = shipped["name"].replace(SHOP.plural, workload.plural)
        return shipped | {"name": name, "steps": [*workload.write_operation_names[:1]]}
    return shipped | {"steps": [workload.main_read] if workload.main_read else []}
