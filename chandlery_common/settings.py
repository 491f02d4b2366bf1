"""Validates TOML and JSON tables written by users, field by field or into a dataclass.

    fields = Fields(read_toml(path), path.name)
    rate = fields.number("rate", low=0.1)
    phases = fields.inner("phases").record(Phases)
    fields.finish()

A dataclass's annotations define the allowed values, and a field with a default is
optional:

    @dataclass(frozen=True, slots=True)
    class Phases:
        warmup_s: Annotated[float, Within(0, 3600)]
        kind: Annotated[str, OneOf("kill", "pause")]
        host: Annotated[str, Form(is_host, "the name of a host")] = "localhost"
        steps: tuple[str, ...] = ()
        parts: tuple[Part, ...] = ()  # a list of tables

Unknown fields are errors, so that a misspelt setting is never ignored. An error names
the field, its value, the allowed values and the closest valid word. A value that may be
a secret is left out, in case the user passed the wrong file. Errors are `Unreadable`,
unless a subclass overrides `error`:

    class Body(Fields):
        error = staticmethod(malformed)
"""

import difflib
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import MISSING, dataclass, fields, is_dataclass
from functools import cache
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Self,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

from chandlery.common.documents import Unreadable, did_you_mean

# Error messages may quote a setting's value only if it is a number or short plain text.
# URLs and long strings are never quoted, because they may contain secrets.
_NUMBER = re.compile(r"-?[0-9]+(?:\.[0-9]+)?")
_HARMLESS = re.compile(r"(?!.*\w{32})[\w .,:=+%/-]{0,60}")
_hints: Callable[..., dict[str, Any]] = cache(get_type_hints)
Record = TypeVar("Record")


@dataclass(frozen=True, slots=True)
class Within:
    """Inclusive lower and upper limits for a number."""

    low: float = 0
    high: float = 10**12


@dataclass(frozen=True, slots=True)
class Limit(Within):
    """The range of a limit that would refuse all work at 0. A value of 0 therefore
    selects the field's default.
    """

    high: float = math.inf


class OneOf(tuple[str, ...]):
    """The allowed values of a string field."""

    __slots__ = ()

    def __new__(cls, *words: str) -> "OneOf":
        return super().__new__(cls, words)


@dataclass(frozen=True, slots=True)
class Form:
    """A validation rule for a settings field. `is_right` tests a value, and `wanted`
    describes the valid values for use in error messages. With `is_secret`, an error
    never shows the value.
    """

    is_right: Callable[[Any], bool]
    wanted: str
    is_secret: bool = False


class Fields:
    """Reads and validates the fields of one TOML table or JSON object.

    The parameter `where` is the name by which error messages refer to the table.
    `sources` has the names of values that came from elsewhere, such as flags, by field.
    """

    error: Callable[[str], Exception] = Unreadable

    def __init__(
        self, table: object, where: str, sources: Mapping[str, str] | None = None
    ) -> None:
        if not isinstance(table, dict):
            raise self.error(f"{where}: a table is needed, not {shown(table)}")
        self._table: dict[str, Any] = dict(table)
        self._expected: set[str] = set()
        self._asked: set[str] = set()
        self._sources = sources or {}
        self.where = where

    def expect(self, names: Iterable[str]) -> None:
        """Declare the names of all valid fields in advance.

        The names improve the error message for a missing required field. The message
        can then point out an unknown field as a likely misspelling.
        """
        self._expected.update(names)

    def has(self, name: str) -> bool:
        """Return True if the table has the field."""
        return name in self._table

    def take(self, name: str, default: object = ...) -> Any:
        """Return a field's raw value. Without a `default`, the field is required."""
        self._asked.add(name)
        if name in self._table:
            return self._table[name]
        if default is ...:
            raise self.error(
                f"{self.where}: the field '{name}' is missing{self._instead_of(name)}"
            )
        return default

    def text(self, name: str, default: object = ...) -> str:
        """Read a string field. An empty string is rejected unless `default` is ""."""
        value = self.take(name, default)
        if not isinstance(value, str) or not (value or default == ""):
            raise self._wrong(name, "a non-empty string", value)
        return value

    def choice(self, name: str, allowed: tuple[str, ...], default: object = ...) -> str:
        """Read a string that must be one of `allowed`."""
        value = self.text(name, default)
        if value not in allowed:
            error = self._wrong(name, "one of " + ", ".join(allowed), value)
            raise self.error(f"{error}{nearest(value, allowed)}")
        return value

    def number(
        self, name: str, default: object = ..., low: float = 0.0, high: float = 1e12
    ) -> float:
        """Read a number between `low` and `high`, inclusive."""
        value = self.take(name, default)
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise self._wrong(name, "a number", value)
        if not low <= value <= high:
            raise self._wrong(name, f"a number from {low:g} to {high:g}", value)
        return float(value)

    def integer(
        self, name: str, default: object = ..., low: int = 0, high: int = 10**12
    ) -> int:
        """Read an integer between `low` and `high`, inclusive."""
        value = self.take(name, default)
        if isinstance(value, bool) or not isinstance(value, int):
            raise self._wrong(name, "a whole number", value)
        if not low <= value <= high:
            span = f"of {low} or more" if high == math.inf else f"from {low} to {high}"
            raise self._wrong(name, f"a whole number {span}", value)
        return value

    def flag(self, name: str, default: object = ...) -> bool:
        """Read a boolean."""
        value = self.take(name, default)
        if not isinstance(value, bool):
            raise self._wrong(name, "true or false", value)
        return value

    def texts(self, name: str, default: object = ...) -> tuple[str, ...]:
        """Read a list of non-empty strings. A required list must not be empty."""
        value = self.take(name, default)
        if isinstance(value, tuple):
            value = list(value)
        ok = isinstance(value, list) and all(isinstance(v, str) and v for v in value)
        if not ok or (not value and default is ...):
            raise self._wrong(name, "a list of strings", value)
        return tuple(value)

    def inner(self, name: str) -> Self:
        """Return a reader for a nested table."""
        return type(self)(self.take(name), f"{self.where}.{name}")

    def list_of(self, name: str, default: object = ...) -> Iterator[Self]:
        """Yield a reader for each table in a list of tables."""
        value = self.take(name, default)
        if not isinstance(value, list | tuple):
            raise self._wrong(name, "a list of tables", value)
        for number, item in enumerate(value):
            yield type(self)(item, f"{self.where}.{name}[{number}]")

    def record(self, kind: type[Record], **defaults: object) -> Record:
        """Validate the settings table, and convert it to a dataclass instance.

        The parameter `kind` is the dataclass. Keyword arguments override the default
        values of its fields. Passing Ellipsis (`...`) as a default makes the field
        required.
        """
        hints = _hints(kind, include_extras=True)
        self.expect(hints)
        values = {}
        for field in fields(kind):  # type: ignore[arg-type]
            default = ... if field.default is MISSING else field.default
            if field.default_factory is not MISSING:
                default = field.default_factory()
            default = defaults.get(field.name, default)
            values[field.name] = self._typed(field.name, hints[field.name], default)
        self.finish()
        return kind(**values)

    def finish(self) -> None:
        """Raise an error if the table has an unknown field, meaning one that was
        neither read nor declared as expected.
        """
        known = self._asked | self._expected
        unknown = sorted(set(self._table) - known)
        if unknown:
            raise self.error(
                f"{self.where}: unknown field {shown(unknown[0])}; "
                f"{did_you_mean(unknown[0], known)}"
            )

    def _typed(self, name: str, hint: Any, default: object) -> Any:
        """Read a field and validate it against its type annotation."""
        rule: object = None
        read: Any
        if get_origin(hint) is Annotated:
            hint, rule = get_args(hint)
        if get_origin(hint) in (Union, UnionType):
            some, *_ = (one for one in get_args(hint) if one is not NoneType)
            is_none = self.take(name, default) is None
            return None if is_none else self._typed(name, some, default)
        if isinstance(rule, Form):
            value = self.take(name, default)
            if not rule.is_right(value):
                if rule.is_secret:
                    raise self.error(f"{self._source(name)}: {rule.wanted} is needed")
                raise self._wrong(name, rule.wanted, value)
            return tuple(value) if get_origin(hint) is tuple else value
        if isinstance(rule, OneOf):
            return self.choice(name, rule, default)
        if hint in (int, float):
            read = self.integer if hint is int else self.number
            limits = rule if isinstance(rule, Within) else Within()
            number = read(name, default, limits.low, limits.high)
            return default if number == 0 and isinstance(rule, Limit) else number
        if is_dataclass(hint):
            is_there = self.has(name) or default is ...
            return self.inner(name).record(_kind(hint)) if is_there else default
        if get_origin(hint) is tuple and is_dataclass(get_args(hint)[0]):
            tables, kind = self.list_of(name, default), _kind(get_args(hint)[0])
            return tuple(table.record(kind) for table in tables)
        read = {str: self.text, bool: self.flag, tuple: self.texts}.get(
            get_origin(hint) or hint, self.take
        )
        return read(name, default)

    def _instead_of(self, missing: str) -> str:
        """Return a hint for the error message about a missing required field.

        The user may have misspelt the field's name, so the hint points out the most
        similar unknown field.
        """
        unknown = set(self._table) - self._expected if self._expected else set()
        close = difflib.get_close_matches(missing, sorted(unknown), n=1, cutoff=0.0)
        if not close:
            return ""
        left = self._expected - set(self._table)
        return f"; {shown(close[0])} is unknown: {did_you_mean(close[0], left)}"

    def _source(self, name: str) -> str:
        return self._sources.get(name, f"{self.where}.{name}")

    def _wrong(self, name: str, wanted: str, value: object) -> Exception:
        hint = ""
        if "number" in wanted and isinstance(value, str) and _NUMBER.fullmatch(value):
            hint = "; write it without quotes"
        return self.error(
            f"{self._source(name)}: {wanted} is needed, not {shown(value)}{hint}"
        )


def _kind(hint: Any) -> type[Any]:
    found: type[Any] = hint
    return found


def shown(value: object) -> str:
    """Format a value for an error message without revealing secrets.

    Numbers and short plain strings are quoted. Any other value is only described, for
    example as "a list".
    """
    match value:
        case None | bool() | int() | float():
            return repr(value)
        case str() if _HARMLESS.fullmatch(value):
            return repr(value)
        case str():
            return "the given text"
        case list() | tuple():
            return "a list"
        case dict():
            return "a table"
    return f"a {type(value).__name__}"


def nearest(name: str, known: Iterable[str]) -> str:
    """Return a suggestion of the closest known name, or "" if none is close."""
    told = did_you_mean(name, known)
    return "" if told.startswith("known") else f"; {told}"
