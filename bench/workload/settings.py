"""Fills in the omitted settings of a scenario file, and collects every error in it.

A scenario is a TOML file. With `extends = "NAME"`, it inherits omitted keys from that
shipped scenario. Keys that are still missing get their defaults. Tables are merged key
by key, lists are replaced, and `false` removes an inherited table. The file's own
settings always take effect: if it sets `arrivals`, for example, it does not inherit
`[[load]]` tables that would override that rate. Unknown keys are errors. A run stores
the completed scenario, so changing a default never changes what a stored run means.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Self

from chandlery.bench.errors import (
    BenchError,
    BenchFieldReader,
    read_errors_as_bench_errors,
)
from chandlery.common.documents import did_you_mean_hint, parse_toml
from chandlery.common.settings import format_redacted_value, suggest_closest_name

type TomlTables = dict[str, Any]
SHIPPED_SCENARIOS_DIR = Path(__file__).parent / "scenarios"
DEFAULTS_PATH = Path(__file__).with_name("defaults.toml")
IGNORED_KNEE_KEYS = (
    "resolution",
    "probes_max",
    "factor",
    "repeats",
    "sessions_per_s_min",
)
"""Keys of `[knee]` that have no effect, and are dropped on reading."""


def fill_in_scenario_defaults(own: TomlTables, where: str) -> TomlTables:
    """Return the tables with inherited and default settings filled in."""
    tables = _merge_inherited_settings(own, where)
    defaults: TomlTables = _read_toml_tables(DEFAULTS_PATH) | {"name": Path(where).stem}
    if not tables.get("fault"):
        defaults["phases"] |= {"guard_s": 0, "after_fault_s": 0}
    arrivals = tables.get("arrivals")
    if isinstance(arrivals, dict) and type(arrivals.get("day_s")) in (int, float):
        defaults["phases"] |= {"warmup_s": 0, "baseline_s": arrivals["day_s"]}
    tables = _merge_toml_tables(defaults, tables)
    if isinstance(knee := tables.get("knee"), dict):
        tables["knee"] = {k: v for k, v in knee.items() if k not in IGNORED_KNEE_KEYS}
    return tables


def _merge_inherited_settings(file_tables: TomlTables, source: str) -> TomlTables:
    if "extends" not in file_tables:
        return file_tables
    file_tables = dict(file_tables)
    name = file_tables.pop("extends")
    names = sorted(p.stem for p in SHIPPED_SCENARIOS_DIR.glob("*.toml"))
    if name not in names:
        raise BenchError(
            f"{source}.extends: {format_redacted_value(name)} is not a shipped "
            "scenario; choose from "
            f"{', '.join(names)}{suggest_closest_name(str(name), names)}"
        )
    parent = _merge_inherited_settings(
        _read_toml_tables(SHIPPED_SCENARIOS_DIR / f"{name}.toml"), name
    )
    for key in ("name", "summary"):
        parent.pop(key, None)
    if left_out := parent.pop("first_load_only", ()):
        parent["targets"] = [name for name in parent["targets"] if name not in left_out]
    _drop_conflicting_settings(parent, file_tables)
    return _merge_toml_tables(parent, file_tables)


def _drop_conflicting_settings(parent: TomlTables, own: TomlTables) -> None:
    """Remove the settings of `parent` that would defeat the file's own."""
    if "targets" in own:
        for fault in parent.get("fault", ()):
            fault.pop("skip_targets", None)
        for mix in parent.get("mix", ()):
            mix.pop("targets", None)
    if own.get("knee") is False:
        parent.pop("mix", None)
    if "mix" in parent:
        own_names = _values_in_tables(own.get("knee"), "mix")
        parent["mix"] = [mix for mix in parent["mix"] if mix["name"] not in own_names]
    if "knee" in parent and _values_in_tables(own.get("knee"), "measured_s"):
        parent["knee"].pop("step_s", None)
    if "knee" in parent and _values_in_tables(own.get("objective"), "order_quantile"):
        parent["knee"].pop("order_quantile", None)
    if _needs_default_load(own, own.get("fault", parent.get("fault"))):
        parent.pop("load", None)
    for count in _values_in_tables(own.get("trials"), "count"):
        for load in parent.get("load", ()):
            if type(count) is int and load.get("trials", 0) > count:
                del load["trials"]
    needs_steps = _values_in_tables(own.get("load"), "of_knee")
    if needs_steps and parent.get("knee", {}).get("steps") == []:
        del parent["knee"]["steps"]


def _needs_default_load(own: TomlTables, fault_tables: object) -> bool:
    """Return whether the file's rate or one of its faults would be unused in a scenario
    with `[[load]]` tables. There, only a fault's own trial runs at the file's rate, and
    only if that is constant.
    """
    faults = _as_tables(fault_tables)
    if not all(fault.get("trial") for fault in faults):
        return True
    is_constant = bool(_values_in_tables(own.get("arrivals"), "sessions_per_s"))
    is_used = is_constant and not all(fault.get("of_peak") for fault in faults)
    return "arrivals" in own and not is_used


def _as_tables(value: object) -> list[TomlTables]:
    """Return a table, or the tables of a list. The input has not been validated yet, so
    it may have any type.
    """
    items = value if isinstance(value, list) else [value]
    return [item for item in items if isinstance(item, dict)]


def _values_in_tables(tables: object, key: str) -> list[Any]:
    """Return the values of a key in a table, or in a list of tables."""
    return [table[key] for table in _as_tables(tables) if key in table]


def _read_toml_tables(path: Path) -> TomlTables:
    with read_errors_as_bench_errors():
        return parse_toml(path.read_text(encoding="utf-8"), path.name)


def _merge_toml_tables(base: TomlTables, overrides: TomlTables) -> TomlTables:
    merged = base | overrides
    for key, value in overrides.items():
        base_value = base.get(key)
        if isinstance(base_value, dict) and value is False:
            del merged[key]
        elif isinstance(base_value, dict) and isinstance(value, dict):
            # The [arrivals] table has three forms: a constant rate, a daily curve or a
            # list of points. Different forms cannot be merged, so a table in a
            # different form replaces the inherited table.
            is_other_form = key == "arrivals" and base_value.keys().isdisjoint(value)
            merged[key] = value if is_other_form else base_value | value
    return merged


class ScenarioErrorCollector:
    """The error messages for one scenario file (`messages`), and the names of the
    top-level settings that have errors (`invalid_settings`).
    """

    def __init__(self) -> None:
        self.messages: list[str] = []
        self.invalid_settings: set[str] = set()

    @contextmanager
    def catch_and_record_error(self, setting: str) -> Iterator[None]:
        """Catch a BenchError in the `with` block, and record it as an error in
        `setting`.
        """
        try:
            yield
        except BenchError as error:
            self.add(setting, str(error))

    def add(self, setting: str, line: str) -> None:
        """Record an error."""
        self.messages.append(line)
        self.invalid_settings.add(setting)

    def raise_all(self) -> None:
        """Raise one BenchError that lists every error, if there are any."""
        lines = list(dict.fromkeys(self.messages))
        if len(lines) > 1:
            raise BenchError("\n- ".join([f"{len(lines)} errors:", *lines]))
        if lines:
            raise BenchError(lines[0])


class ErrorCollectingTomlReader(BenchFieldReader):
    """A reader for a TOML table that collects errors instead of raising them.

    An invalid field is read as None, so check `errors.invalid_settings` before using
    the values.
    """

    errors: ScenarioErrorCollector
    setting_name = ""

    @classmethod
    def for_table(
        cls, table: object, where: str, problems: ScenarioErrorCollector, setting: str
    ) -> Self:
        """Return a reader for `table` that records its errors under `setting`."""
        fields = cls(table, where)
        fields.errors = problems
        fields.setting_name = setting
        return fields

    def read_table(self, name: str) -> Self:
        """Return a reader for the nested table `name`."""
        table_name = f"{self.table_name}.{name}"
        return self.for_table(
            self.read_raw_value(name),
            table_name,
            self.errors,
            self.setting_name or name,
        )

    def read_tables(self, name: str, default: object = ...) -> Iterator[Self]:
        """Yield a reader for each table in the list `name`."""
        for item in super().read_tables(name, default):
            item.errors, item.setting_name = self.errors, self.setting_name or name
            yield item

    def read(self, setting: str, reader: Callable[[], Any]) -> Any:
        """Call `reader` and return its result. If it raises BenchError, record the
        error and return None.
        """
        try:
            return reader()
        except BenchError as error:
            self.errors.add(setting, str(error))
            return None

    def reject_unknown_fields(self) -> None:
        """Record an "unknown field" error for every field that was never read."""
        known_fields = self._consumed_field_names | self._expected_field_names
        for name in sorted(self._raw_value_by_field.keys() - known_fields):
            line = (
                f"unknown field {format_redacted_value(name)}; "
                f"{did_you_mean_hint(name, known_fields)}"
            )
            self.errors.add(self.setting_name or name, f"{self.table_name}: {line}")

    def _read_annotated_field(self, name: str, hint: Any, default: object) -> Any:
        reader = partial(super()._read_annotated_field, name, hint, default)
        return self.read(self.setting_name or name, reader)
