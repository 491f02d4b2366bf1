"""Fills in the omitted settings of a scenario file, and collects every error in it.

A scenario is a TOML file. With `extends = "NAME"`, it inherits omitted keys from that
shipped scenario. Keys that are still missing get their defaults. Tables are merged key
by key, lists are replaced, and `false` removes an inherited table. Unknown keys are
errors. A run stores the completed scenario, so changing a default never changes what a
stored run means.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Self, TypeAlias

from chandlery.bench.errors import BenchError, Fields, nearest, reading, shown
from chandlery.common.documents import did_you_mean, parse_toml

Tables: TypeAlias = dict[str, Any]
SHIPPED = Path(__file__).parent / "scenarios"
DEFAULTS = Path(__file__).with_name("defaults.toml")
PREFERRED: Tables = {"client": "httptools", "retry": {"jitter": 0.5}}
"""Preferred defaults for the HTTP library and the retry jitter.

They apply only to scenario files that use `extends` or rely on some other default. A
fully specified file gets aiohttp and no retry jitter instead.
"""


def completed(own: Tables, where: str) -> Tables:
    """Return the tables with inherited and default settings filled in."""
    tables = _inherited(own, where)
    defaults = _read(DEFAULTS) | {"name": Path(where).stem}
    if not tables.get("fault"):
        defaults["phases"] |= {"guard_s": 0, "after_fault_s": 0}
    arrivals = tables.get("arrivals")
    if isinstance(arrivals, dict) and type(arrivals.get("day_s")) in (int, float):
        defaults["phases"] |= {"warmup_s": 0, "baseline_s": arrivals["day_s"]}
    tables = _merged(defaults, tables)
    return own if tables == own else _merged(PREFERRED, tables)


def _inherited(own: Tables, where: str) -> Tables:
    if "extends" not in own:
        return own
    own = dict(own)
    name, names = own.pop("extends"), sorted(p.stem for p in SHIPPED.glob("*.toml"))
    if name not in names:
        raise BenchError(
            f"{where}.extends: {shown(name)} is not a shipped scenario; choose from "
            f"{', '.join(names)}{nearest(str(name), names)}"
        )
    parent = _inherited(_read(SHIPPED / f"{name}.toml"), name)
    for key in ("name", "summary"):
        parent.pop(key, None)
    return _merged(parent, own)


def _read(path: Path) -> Tables:
    with reading():
        return parse_toml(path.read_text(encoding="utf-8"), path.name)


def _merged(base: Tables, own: Tables) -> Tables:
    merged = base | own
    for key, value in own.items():
        below = base.get(key)
        if isinstance(below, dict) and value is False:
            del merged[key]
        elif isinstance(below, dict) and isinstance(value, dict):
            # The [arrivals] table has three forms: a constant rate, a daily curve or a
            # list of points. Different forms cannot be merged, so a table in a
            # different form replaces the inherited table.
            is_other_form = key == "arrivals" and below.keys().isdisjoint(value)
            merged[key] = value if is_other_form else below | value
    return merged


class Problems:
    """The error messages for one scenario file (`lines`), and the names of the
    top-level settings that have errors (`broken`).
    """

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.broken: set[str] = set()

    @contextmanager
    def collected(self, setting: str) -> Iterator[None]:
        """Catch a BenchError in the `with` block, and record it as an error in
        `setting`.
        """
        try:
            yield
        except BenchError as error:
            self.add(setting, str(error))

    def add(self, setting: str, line: str) -> None:
        """Record an error."""
        self.lines.append(line)
        self.broken.add(setting)

    def raise_all(self) -> None:
        """Raise one BenchError that lists every error, if there are any."""
        lines = list(dict.fromkeys(self.lines))
        if len(lines) > 1:
            raise BenchError("\n- ".join([f"{len(lines)} errors:", *lines]))
        if lines:
            raise BenchError(lines[0])


class LenientFields(Fields):
    """A reader for a TOML table that collects errors instead of raising them.

    An invalid field is read as None, so check `problems.broken` before using the
    values.
    """

    problems: Problems
    setting = ""

    @classmethod
    def of(cls, table: object, where: str, problems: Problems, setting: str) -> Self:
        """Return a reader for `table` that records its errors under `setting`."""
        fields = cls(table, where)
        fields.problems, fields.setting = problems, setting
        return fields

    def inner(self, name: str) -> Self:
        """Return a reader for the nested table `name`."""
        where = f"{self.where}.{name}"
        return self.of(self.take(name), where, self.problems, self.setting or name)

    def list_of(self, name: str, default: object = ...) -> Iterator[Self]:
        """Yield a reader for each table in the list `name`."""
        for item in super().list_of(name, default):
            item.problems, item.setting = self.problems, self.setting or name
            yield item

    def read(self, setting: str, reader: Callable[[], Any]) -> Any:
        """Call `reader` and return its result. If it raises BenchError, record the
        error and return None.
        """
        try:
            return reader()
        except BenchError as error:
            self.problems.add(setting, str(error))
            return None

    def finish(self) -> None:
        """Record an "unknown field" error for every field that was never read."""
        known = self._asked | self._expected
        for name in sorted(self._table.keys() - known):
            line = f"unknown field {shown(name)}; {did_you_mean(name, known)}"
            self.problems.add(self.setting or name, f"{self.where}: {line}")

    def _typed(self, name: str, hint: Any, default: object) -> Any:
        reader = partial(super()._typed, name, hint, default)
        return self.read(self.setting or name, reader)
