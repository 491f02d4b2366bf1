"""Adapts a scenario's settings to a user's workload.

The shipped scenarios and the defaults name the shop's operations. With another
workload, a session is one operation, drawn by weight. A scenario file of the user's own
may instead name the workload's operations in its sessions and loads.
"""

import json
from collections.abc import Sequence
from dataclasses import asdict

from chandlery.bench.errors import BenchError
from chandlery.bench.workload.fault_kinds import KIND_BY_NAME
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.settings import TomlTables, fill_in_scenario_defaults
from chandlery.bench.workload.shop import SHOP_WORKLOAD

INHERITED_USERS_MAX = 1000
"""A workload may register or fund its users one by one before every load, so it gets
more of them only from a scenario file of the user's own.
"""


def adapt_scenario_to_workload(
    own: TomlTables, where: str, is_shipped: bool, workload: WorkloadProfile
) -> TomlTables:
    """Return a scenario file's completed tables, with the table `workload`."""
    user_tables = {} if is_shipped else own
    if user_tables.get("past_orders"):
        raise BenchError(
            f"{where}.past_orders: no effect with --workload; fill the target in the "
            "workload's setup"
        )
    tables: TomlTables = fill_in_scenario_defaults(own, where) | {"past_orders": 0}
    if "customers" not in user_tables:
        tables["customers"] = min(tables["customers"], INHERITED_USERS_MAX)
    if "session" not in user_tables:
        tables["session"] = _adapt_sessions_to_workload(tables["session"], workload)
    if "mix" not in user_tables:
        tables.pop("mix", None)  # A shipped mix names the shop's operations.
        own_sweep = user_tables.get("knee", {})
        if isinstance(own_sweep, dict) and "mix" not in own_sweep:
            tables.get("knee", {}).pop("mix", None)
    if "load" in tables and "load" not in user_tables:
        loads = [_adapt_load_to_workload(load, workload) for load in tables["load"]]
        tables["load"] = [load for load in loads if load.get("steps") != []]
    if isinstance(faults := tables.get("fault"), list):
        if "fault" in user_tables and (
            unfit := next(filter(_needs_shop, faults), None)
        ):
            raise BenchError(
                f"{where}.fault: {unfit['kind']} needs the built-in shop; remove that "
                "fault, or leave out --workload"
            )
        tables["fault"] = [fault for fault in faults if not _needs_shop(fault)]
    # The round trip through JSON converts tuples to lists, which TOML needs.
    return tables | {"workload": json.loads(json.dumps(asdict(workload)))}


def _needs_shop(fault: object) -> bool:
    """Return whether a table of `[[fault]]`, which may be invalid, needs the shop."""
    if not isinstance(fault, dict) or "inject" in fault:
        return False
    kind = KIND_BY_NAME.get(str(fault.get("kind")))
    return kind is not None and kind.needs_shop


def _adapt_sessions_to_workload(
    sessions: Sequence[TomlTables], workload: WorkloadProfile
) -> list[TomlTables]:
    """Return one kind of session per operation. If the shipped sessions only write, so
    do these.
    """
    is_write_only = all(
        {*kind["steps"]} <= {*SHOP_WORKLOAD.counted} for kind in sessions
    )
    return [
        {"name": op.name, "weight": op.weight, "steps": [op.name]}
        for op in workload.operations
        if not is_write_only or op.name in workload.counted
    ]


def _adapt_load_to_workload(load: TomlTables, workload: WorkloadProfile) -> TomlTables:
    """Translate a shipped load that only writes, or only reads."""
    if "steps" not in load:
        return load
    if {*load["steps"]} <= {*SHOP_WORKLOAD.counted}:
        name = load["name"].replace(SHOP_WORKLOAD.plural, workload.plural)
        return load | {"name": name, "steps": [*workload.write_operation_names[:1]]}
    return load | {"steps": [workload.main_read] if workload.main_read else []}
