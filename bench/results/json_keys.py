"""Maps the fields of result records to their keys in stored and published JSON.

A field's key is its name, unless an annotation says otherwise:

    injected_at_s: Annotated[float, JsonKey("asked_s")]

Users' stored runs and scripts depend on the keys, so a renamed field keeps its key. Use
`as_json_dict` for these records, because `dataclasses.asdict` ignores the annotation.
"""

from collections.abc import Mapping
from dataclasses import dataclass, fields, is_dataclass
from functools import cache
from typing import Any


@dataclass(frozen=True, slots=True)
class JsonKey:
    """An annotation that gives a dataclass field a JSON key other than its name."""

    key: str


@cache
def field_names_by_json_key(record_type: Any) -> Mapping[str, str]:
    """Return the field names of a dataclass, in order, by their JSON keys."""
    names = {}
    for field in fields(record_type):
        annotations = getattr(field.type, "__metadata__", ())
        keys = (item.key for item in annotations if isinstance(item, JsonKey))
        names[next(keys, field.name)] = field.name
    return names


def get_by_json_key(record: Any, key: str) -> Any:
    """Return the field with this JSON key, or else the property of that name."""
    return getattr(record, field_names_by_json_key(record.__class__).get(key, key))


def as_json_dict(record: Any) -> dict[str, Any]:
    """Return a dataclass, and those nested in it, as dictionaries with JSON keys."""
    return {
        key: _convert_nested_records(getattr(record, name))
        for key, name in field_names_by_json_key(record.__class__).items()
    }


def _convert_nested_records(value: Any) -> Any:
    if type(value) in (list, tuple):
        return type(value)(map(_convert_nested_records, value))
    if isinstance(value, dict):
        return {key: _convert_nested_records(item) for key, item in value.items()}
    return as_json_dict(value) if is_dataclass(value) else value
