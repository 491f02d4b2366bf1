"""Formats tables, values and dataclass fields as Markdown."""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import MISSING, fields
from types import NoneType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

from chandlery.common.settings import NumberRange, OneOf
from tools.reference.source import NO_DESCRIPTION_TEXT, docstrings_by_name

DISPLAY_NAME_BY_PYTHON_TYPE: dict[object, str] = {
    bool: "boolean",
    int: "integer",
    float: "number",
    str: "string",
    bytes: "hex string",
}


def lines_missing_description(page: str) -> list[str]:
    """Return the lines of a page on which a description is missing."""
    return [line for line in page.splitlines() if NO_DESCRIPTION_TEXT in line]


def format_table(titles: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table, or "" if there are no rows."""
    body = [_format_table_row(row) for row in rows]
    return (
        "\n".join([_format_table_row(titles), "|---" * len(titles) + "|", *body])
        if body
        else ""
    )


def _format_table_row(cells: Iterable[str]) -> str:
    texts = (" ".join(cell.split()).replace("|", r"\|") for cell in cells)
    # Outside code spans, Markdown would read <name> as an HTML tag.
    escaped = (re.sub(r"(`[^`]*`)|<", lambda m: m[1] or "&lt;", text) for text in texts)
    return f"| {' | '.join(escaped)} |"


def format_code_spans(names: Iterable[object]) -> str:
    """Return names as a comma-separated list of code spans."""
    return ", ".join(f"`{name}`" for name in names)


def format_json_code_span(given: object) -> str:
    """Format a default value as a Markdown code span in JSON syntax, or return "" if
    there is no default.
    """
    return "" if given is MISSING or given is None else f"`{json.dumps(given)}`"


def describe_type_hint(hint: Any) -> str:
    """Describe the values that a type annotation allows, such as "integer, 1 to
    100".
    """
    origin = get_origin(hint)
    arguments = get_args(hint)
    if origin in (Union, UnionType):
        return " or ".join(
            describe_type_hint(arg) for arg in arguments if arg is not NoneType
        )
    if origin is Annotated:
        base, rule = arguments
        if isinstance(rule, OneOf):
            return ", ".join(map(format_json_code_span, rule))
        if not isinstance(rule, NumberRange):
            return describe_type_hint(base)
        is_unbounded = rule.high in (NumberRange().high, float("inf"))
        high = "or more" if is_unbounded else f"to {_format_number(rule.high)}"
        return f"{describe_type_hint(base)}, {_format_number(rule.low)} {high}"
    if origin is tuple:
        return f"list of {describe_type_hint(arguments[0])}s"
    return DISPLAY_NAME_BY_PYTHON_TYPE.get(hint, "object")


def _format_number(limit: float) -> str:
    return f"{int(limit):,}" if limit == int(limit) else f"{limit:f}".rstrip("0")


def field_table(
    class_: type,
    *,
    defaults: Mapping[str, object] | None = None,
    types: Mapping[str, str] | None = None,
    keys: Mapping[str, str] | None = None,
) -> str:
    """Return a Markdown table that documents a dataclass's fields as the keys of a TOML
    or JSON file.

    `defaults`, `types` and `keys` override the default, type and key shown for
    individual fields. Keys without effect come last.
    """
    hints = get_type_hints(class_, include_extras=True)
    texts = docstrings_by_name(class_)
    ordered = sorted(fields(class_), key=lambda f: "has no effect." in texts[f.name])
    return format_table(
        ("Key", "Type", "Default", "Description"),
        (
            (
                f"`{(keys or {}).get(field.name, field.name)}`",
                (types or {}).get(field.name) or describe_type_hint(hints[field.name]),
                format_json_code_span((defaults or {}).get(field.name, field.default)),
                texts[field.name],
            )
            for field in ordered
        ),
    )
