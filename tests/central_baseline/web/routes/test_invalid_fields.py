"""Tests that any invalid field value gives a client error, never a server error."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from chandlery.central_baseline.web.openapi import build_openapi_document
from tests.central_baseline.client import Client, fresh_reference

Place = tuple[str | int, ...]
DEEP = json.loads("[" * 900 + "]" * 900)
# No field accepts these: text with a NUL, an oversized number and deep nesting.
NONSENSE = ("a\0b", 2**64 - 1, DEEP)
CHANGING = [
    (method, path)
    for path, methods in build_openapi_document()["paths"].items()
    for method, described in methods.items()
    if "requestBody" in described
]


def example(schema: dict[str, Any]) -> Any:
    """Return a value that is valid for the schema."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return example(build_openapi_document()["components"]["schemas"][name])
    kinds = schema["type"] if isinstance(schema["type"], list) else [schema["type"]]
    match kinds[0]:
        case "object":
            fields = schema["properties"].items()
            return {name: example(inner) for name, inner in fields}
        case "array":
            return [example(schema["items"])]
        case "integer":
            return 0
        case "boolean":
            return False
    if schema.get("pattern", "").startswith("^0x"):
        return fresh_reference()
    return "1" if "pattern" in schema else "scent"


def leaves(value: Any, at: Place = ()) -> Iterator[Place]:
    if isinstance(value, dict | list):
        inside = value.items() if isinstance(value, dict) else enumerate(value)
        for key, inner in inside:
            yield from leaves(inner, (*at, key))
    else:
        yield at


def replaced(value: Any, at: Place, by: object) -> Any:
    """Return a copy of the value with the item at path `at` replaced."""
    if not at:
        return by
    copy = value.copy()
    copy[at[0]] = replaced(value[at[0]], at[1:], by)
    return copy


@pytest.mark.parametrize(("method", "path"), CHANGING)
async def test_invalid_field_values_always_return_a_4xx_status(
    shop: Client, method: str, path: str
) -> None:
    owner = (await shop.provision(roles=["owner"]))[0]
    body = build_openapi_document()["paths"][path][method]["requestBody"]["content"]
    whole = example(body["application/json"]["schema"])
    target = path.replace("{id}", "1")
    for at in leaves(whole):
        for nonsense in NONSENSE:
            sent = replaced(whole, at, nonsense)
            reply = await shop.ask(method.upper(), target, sent, owner)
            assert 400 <= reply.status < 500, (at, nonsense, reply)
