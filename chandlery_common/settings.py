"""Validates TOML and JSON tables written by users, field by field or into a dataclass.

    fields = FieldReader(read_toml(path), path.name)
    rate = fields.read_number("rate", low=0.1)
    phases = fields.read_table("phases").read_dataclass(PhaseDurations)
    fields.reject_unknown_fields()

A dataclass's annotations define the allowed values, and a field with a default is
optional:

    @dataclass(frozen=True, slots=True)
    class Phases:
        warmup_s: Annotated[float, NumberRange(0, 3600)]
        kind: Annotated[str, OneOf("kill", "pause")]
        host: Annotated[str, FieldCheck(is_host, "a host name")] = "localhost"
        steps: tuple[str, ...] = ()
        parts: tuple[Part, ...] = ()  # a list of tables

Unknown fields are errors, so that a misspelt setting is never ignored. An error names
the field, its value, the allowed values and the closest valid word. A value that may be
a secret is left out, in case the user passed the wrong file. Errors are
`UnreadableInputError`, unless a subclass overrides `error`:

    class Body(FieldReader):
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

from chandlery.common.documents import UnreadableInputError, did_you_mean_hint

# Error messages may quote a setting's value only if it is a number or short plain text.
# URLs and long strings are never quoted, because they may contain secrets.
_NUMBER_PATTERN = re.compile(r"-?[0-9]+(?:\.[0-9]+)?")
_SAFE_TO_SHOW_VALUE_PATTERN = re.compile(r"(?!.*\w{32})[\w .,:=+%/-]{0,60}")
_cached_type_hints: Callable[..., dict[str, Any]] = cache(get_type_hints)
DataclassT = TypeVar("DataclassT")


@dataclass(frozen=True, slots=True)
class NumberRange:
    """Inclusive lower and upper limits for a number."""

    low: float = 0
    high: float = 10**12


@dataclass(frozen=True, slots=True)
class ZeroMeansDefaultRange(NumberRange):
    """The range of a limit that would refuse all work at 0. A value of 0 therefore
    selects the field's default.
    """

    high: float = math.inf


class OneOf(tuple[str, ...]):
    """The allowed values of a string field."""

    __slots__ = ()

    def __new__(cls, *choices: str) -> OneOf:
        return super().__new__(cls, choices)


@dataclass(frozen=True, slots=True)
class FieldCheck:
    """A validation rule for a settings field. `is_valid` tests a value, and
    `valid_value_description` describes the valid values for use in error messages. With
    `is_secret`, an error never shows the value.
    """

    is_valid: Callable[[Any], bool]
    valid_value_description: str
    is_secret: bool = False


class FieldReader:
    """Reads and validates the fields of one TOML table or JSON object.

    The parameter `table_name` is the name by which error messages refer to the table.
    `sources` has the names of values that came from elsewhere, such as flags, by field.
    """

    error: Callable[[str], Exception] = UnreadableInputError

    def __init__(
        self, table: object, table_name: str, sources: Mapping[str, str] | None = None
    ) -> None:
        if not isinstance(table, dict):
            raise self.error(
                f"{table_name}: a table is needed, not {format_redacted_value(table)}"
            )
        self._raw_value_by_field: dict[str, Any] = dict(table)
        self._expected_field_names: set[str] = set()
        self._consumed_field_names: set[str] = set()
        self._source_label_by_field = sources or {}
        self.table_name = table_name

    def declare_field_names(self, names: Iterable[str]) -> None:
        """Declare the names of all valid fields in advance.

        The names improve the error message for a missing required field. The message
        can then point out an unknown field as a likely misspelling.
        """
        self._expected_field_names.update(names)

    def has_field(self, name: str) -> bool:
        """Return True if the table has the field."""
        return name in self._raw_value_by_field

    def read_raw_value(self, name: str, default: object = ...) -> Any:
        """Return a field's raw value. Without a `default`, the field is required."""
        self._consumed_field_names.add(name)
        if name in self._raw_value_by_field:
            return self._raw_value_by_field[name]
        if default is ...:
            raise self.error(
                f"{self.table_name}: the field '{name}' is "
                f"missing{self._misspelling_hint(name)}"
            )
        return default

    def read_string(self, name: str, default: object = ...) -> str:
        """Read a string field. An empty string is rejected unless `default` is ""."""
        value = self.read_raw_value(name, default)
        if not isinstance(value, str) or not (value or default == ""):
            raise self._invalid_value_error(name, "a non-empty string", value)
        return value

    def read_choice(
        self, name: str, allowed: tuple[str, ...], default: object = ...
    ) -> str:
        """Read a string that must be one of `allowed`."""
        value = self.read_string(name, default)
        if value not in allowed:
            error = self._invalid_value_error(
                name, "one of " + ", ".join(allowed), value
            )
            raise self.error(f"{error}{suggest_closest_name(value, allowed)}")
        return value

    def read_number(
        self, name: str, default: object = ..., low: float = 0.0, high: float = 1e12
    ) -> float:
        """Read a number between `low` and `high`, inclusive."""
        value = self.read_raw_value(name, default)
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise self._invalid_value_error(name, "a number", value)
        if not low <= value <= high:
            raise self._invalid_value_error(
                name, f"a number from {low:g} to {high:g}", value
            )
        return float(value)

    def read_integer(
        self, name: str, default: object = ..., low: int = 0, high: int = 10**12
    ) -> int:
        """Read an integer between `low` and `high`, inclusive."""
        value = self.read_raw_value(name, default)
        if isinstance(value, bool) or not isinstance(value, int):
            raise self._invalid_value_error(name, "a whole number", value)
        if not low <= value <= high:
            span = f"of {low} or more" if high == math.inf else f"from {low} to {high}"
            raise self._invalid_value_error(name, f"a whole number {span}", value)
        return value

    def read_boolean(self, name: str, default: object = ...) -> bool:
        """Read a boolean."""
        value = self.read_raw_value(name, default)
        if not isinstance(value, bool):
            raise self._invalid_value_error(name, "true or false", value)
        return value

    def read_strings(self, name: str, default: object = ...) -> tuple[str, ...]:
        """Read a list of non-empty strings. A required list must not be empty."""
        value = self.read_raw_value(name, default)
        if isinstance(value, tuple):
            value = list(value)
        ok = isinstance(value, list) and all(isinstance(v, str) and v for v in value)
        if not ok or (not value and default is ...):
            raise self._invalid_value_error(name, "a list of strings", value)
        return tuple(value)

    def read_table(self, name: str) -> Self:
        """Return a reader for a nested table."""
        return type(self)(self.read_raw_value(name), f"{self.table_name}.{name}")

    def read_tables(self, name: str, default: object = ...) -> Iterator[Self]:
        """Yield a reader for each table in a list of tables."""
        value = self.read_raw_value(name, default)
        if not isinstance(value, list | tuple):
            raise self._invalid_value_error(name, "a list of tables", value)
        for index, item in enumerate(value):
            yield type(self)(item, f"{self.table_name}.{name}[{index}]")

    def read_dataclass(self, kind: type[DataclassT], **defaults: object) -> DataclassT:
        """Validate the settings table, and convert it to a dataclass instance.

        The parameter `kind` is the dataclass. Keyword arguments override the default
        values of its fields. Passing Ellipsis (`...`) as a default makes the field
        required.
        """
        hints = _cached_type_hints(kind, include_extras=True)
        self.declare_field_names(hints)
        values = {}
        for field in fields(kind):  # type: ignore[arg-type]
            default = ... if field.default is MISSING else field.default
            if field.default_factory is not MISSING:
                default = field.default_factory()
            default = defaults.get(field.name, default)
            values[field.name] = self._read_annotated_field(
                field.name, hints[field.name], default
            )
        self.reject_unknown_fields()
        return kind(**values)

    def reject_unknown_fields(self) -> None:
        """Raise an error if the table has an unknown field, meaning one that was
        neither read nor declared as expected.
        """
        known_keys = self._consumed_field_names | self._expected_field_names
        unknown = sorted(set(self._raw_value_by_field) - known_keys)
        if unknown:
            raise self.error(
                f"{self.table_name}: unknown field "
                f"{format_redacted_value(unknown[0])}; "
                f"{did_you_mean_hint(unknown[0], known_keys)}"
            )

    def _read_annotated_field(self, name: str, hint: Any, default: object) -> Any:
        """Read a field and validate it against its type annotation."""
        rule: object = None
        read: Any
        if get_origin(hint) is Annotated:
            hint, rule = get_args(hint)
        if get_origin(hint) in (Union, UnionType) and NoneType in get_args(hint):
            inner_type, *_ = (arg for arg in get_args(hint) if arg is not NoneType)
            is_none = self.read_raw_value(name, default) is None
            return (
                None
                if is_none
                else self._read_annotated_field(name, inner_type, default)
            )
        if isinstance(rule, FieldCheck):
            value = self.read_raw_value(name, default)
            if not rule.is_valid(value):
                if rule.is_secret:
                    raise self.error(
                        f"{self._field_source_label(name)}: "
                        f"{rule.valid_value_description} is needed"
                    )
                raise self._invalid_value_error(
                    name, rule.valid_value_description, value
                )
            return tuple(value) if get_origin(hint) is tuple else value
        if isinstance(rule, OneOf):
            return self.read_choice(name, rule, default)
        if hint in (int, float):
            read = self.read_integer if hint is int else self.read_number
            limits = rule if isinstance(rule, NumberRange) else NumberRange()
            number = read(name, default, limits.low, limits.high)
            return (
                default
                if number == 0 and isinstance(rule, ZeroMeansDefaultRange)
                else number
            )
        if is_dataclass(hint):
            is_needed = self.has_field(name) or default is ...
            return (
                self.read_table(name).read_dataclass(_cast_annotation_to_class(hint))
                if is_needed
                else default
            )
        if get_origin(hint) is tuple and is_dataclass(get_args(hint)[0]):
            tables = self.read_tables(name, default)
            item_type = _cast_annotation_to_class(get_args(hint)[0])
            return tuple(table.read_dataclass(item_type) for table in tables)
        read = {
            str: self.read_string,
            bool: self.read_boolean,
            tuple: self.read_strings,
        }.get(get_origin(hint) or hint, self.read_raw_value)
        return read(name, default)

    def _misspelling_hint(self, missing_name: str) -> str:
        """Return a hint for the error message about a missing required field.

        The user may have misspelt the field's name, so the hint points out the most
        similar unknown field.
        """
        unknown = (
            set(self._raw_value_by_field) - self._expected_field_names
            if self._expected_field_names
            else set()
        )
        matches = difflib.get_close_matches(
            missing_name, sorted(unknown), n=1, cutoff=0.0
        )
        if not matches:
            return ""
        absent_names = self._expected_field_names - set(self._raw_value_by_field)
        return (
            f"; {format_redacted_value(matches[0])} is unknown: "
            f"{did_you_mean_hint(matches[0], absent_names)}"
        )

    def _field_source_label(self, name: str) -> str:
        return self._source_label_by_field.get(name, f"{self.table_name}.{name}")

    def _invalid_value_error(
        self, name: str, expected: str, value: object
    ) -> Exception:
        hint = ""
        if (
            "number" in expected
            and isinstance(value, str)
            and _NUMBER_PATTERN.fullmatch(value)
        ):
            hint = "; write it without quotes"
        return self.error(
            f"{self._field_source_label(name)}: {expected} is needed, not "
            f"{format_redacted_value(value)}{hint}"
        )


def _cast_annotation_to_class(hint: Any) -> type[Any]:
    hint_type: type[Any] = hint
    return hint_type


def format_redacted_value(value: object) -> str:
    """Format a value for an error message without revealing secrets.

    Numbers and short plain strings are quoted. Any other value is only described, for
    example as "a list".
    """
    match value:
        case None | bool() | int() | float():
            return repr(value)
        case str() if _SAFE_TO_SHOW_VALUE_PATTERN.fullmatch(value):
            return repr(value)
        case str():
            return "the given text"
        case list() | tuple():
            return "a list"
        case dict():
            return "a table"
    return f"a {type(value).__name__}"


def suggest_closest_name(name: str, known: Iterable[str]) -> str:
    """Return a suggestion of the closest known name, or "" if none is close."""
    suggestion = did_you_mean_hint(name, known)
    return "" if suggestion.startswith("known") else f"; {suggestion}"
