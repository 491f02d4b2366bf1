"""The routes of the centralized shop, from its OpenAPI document."""

from collections.abc import Iterator
from typing import Any

from chandlery.central_baseline.web.openapi import build_openapi_document
from tools.reference.markdown import format_table

INTRODUCTION = """\
These are the [centralized shop](../../central_baseline/README.md#http-api)'s
routes. A `?` marks an optional field."""


def markdown_blocks() -> Iterator[str]:
    """Yield the Markdown blocks of the HTTP API reference."""
    yield INTRODUCTION
    rows = (
        (
            f"`{method.upper()} {path}`",
            _describe_request_body(operation),
            operation["summary"],
        )
        for path, methods in build_openapi_document()["paths"].items()
        for method, operation in methods.items()
    )
    yield format_table(("Route", "Body", "Description"), rows)


def _describe_request_body(operation: dict[str, Any]) -> str:
    if "requestBody" not in operation:
        return "none"
    schema = operation["requestBody"]["content"]["application/json"]["schema"]
    return f"`{_schema_field_names(schema)}`"


def _schema_field_names(schema: dict[str, Any]) -> str:
    """Return an object's field names, with those of the objects in its lists."""
    fields = []
    for name, field_schema in schema["properties"].items():
        field = f'"{name}"' + ("" if name in schema["required"] else "?")
        if "properties" in (items := field_schema.get("items", {})):
            field += f": [{_schema_field_names(items)}]"
        fields.append(field)
    return "{" + ", ".join(fields) + "}"
