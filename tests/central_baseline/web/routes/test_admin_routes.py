"""Tests of health checks, limits, metrics, the OpenAPI document and the
admin address.
"""

import asyncio
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import jsonschema
import pytest

from chandlery.central_baseline.web.openapi import build_openapi_document
from tests.central_baseline.client import DESIGN, Answer, Client, fresh_reference
from tests.central_baseline.waiting import until


def test_openapi_document_is_valid_and_complete() -> None:
    """Schemas are valid, references resolve, and path parameters and responses are
    documented.
    """
    whole = build_openapi_document()
    schemas = whole["components"]["schemas"]
    for schema in schemas.values():
        jsonschema.Draft202012Validator.check_schema(schema)
    references = re.findall(r'"\$ref": "([^"]*)"', json.dumps(whole))
    assert set(references) == {f"#/components/schemas/{name}" for name in schemas}
    ways = set(whole["components"]["securitySchemes"])
    for path, methods in whole["paths"].items():
        inside = set(re.findall(r"{(\w+)}", path))
        for operation in methods.values():
            known = [p for p in operation["parameters"] if p["in"] == "path"]
            assert {p["name"] for p in known if p["required"]} == inside
            assert operation["responses"]
            assert {n for s in operation.get("security", []) for n in s} <= ways
            contents = [r.get("content") for r in operation["responses"].values()]
            contents.append(operation.get("requestBody", {}).get("content"))
            for content in filter(None, contents):
                schema = content["application/json"]["schema"]
                jsonschema.Draft202012Validator.check_schema(schema)


def fields_of(schema: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each field name of a body, with "?" if the field is optional."""
    for name, inner in schema.get("properties", {}).items():
        yield name, "" if name in schema["required"] else "?"
        yield from fields_of(inner.get("items", {}))


def test_http_api_docs_list_the_request_fields_of_the_openapi_schema() -> None:
    text = (Path(__file__).parents[4] / "docs/reference/http-api.md").read_text()
    row = re.compile(r"^\| `(\w+) (/api/[^`?]*)`[^|]*\| `(\{.*?\})`", re.MULTILINE)
    documented = {
        (path, method.lower()): body for method, path, body in row.findall(text)
    }
    reading = {
        (path, method): operation
        for path, methods in build_openapi_document()["paths"].items()
        for method, operation in methods.items()
        if path.startswith("/api/") and "requestBody" in operation
    }
    assert documented
    assert documented.keys() == reading.keys()
    for (path, method), told in documented.items():
        operation = reading[path, method]
        schema = operation["requestBody"]["content"]["application/json"]["schema"]
        named = re.findall(r'[{,] ?"(\w+)"(\??)', told)
        assert sorted(named) == sorted(fields_of(schema)), path


async def test_responses_match_the_openapi_schemas(shop: Client) -> None:
    described = (await shop.ask("GET", "/openapi.json")).body
    assert described["openapi"].startswith("3.1")
    token = (await shop.provision())[0]
    order = await shop.buy(token)
    checks = [
        ("post", "/api/orders", "201", order),
        ("get", "/api/owed", "default", await shop.ask("GET", "/api/owed")),
    ]
    for path in ("/api/catalogue", "/api/orders", "/api/profile", "/api/owed"):
        checks.append(("get", path, "200", await shop.ask("GET", path, None, token)))
    for method, path, status, reply in checks:
        responses = described["paths"][path][method]["responses"]
        schema = responses[status]["content"]["application/json"]["schema"]
        whole = {**schema, "components": described["components"]}
        jsonschema.validate(reply.body, whole)


async def test_client_following_only_the_openapi_document_can_buy(shop: Client) -> None:
    """Like a generated client, this takes header and cookie names from the document."""
    whole = (await shop.ask("GET", "/openapi.json")).body
    schemes = whole["components"]["securitySchemes"]
    price = await shop.price()
    known: dict[str, str] = {}

    async def call(path: str, body: Any) -> Answer:
        operation = whole["paths"][path]["post"]
        headers = {}
        for scheme in map(schemes.get, operation.get("security", [{}])[-1]):
            value = known[scheme["name"]]
            in_cookie = scheme["in"] == "cookie"
            headers["Cookie" if in_cookie else scheme["name"]] = (
                f"{scheme['name']}={value}" if in_cookie else value
            )
        return await shop.ask("POST", path, body, headers=headers)

    name = f"reader{fresh_reference()[2:12]}"
    login = await call("/api/accounts", {"name": name, "password": "a long password"})
    known = {"session": login.body["token"], "X-CSRF-Token": login.body["csrf_token"]}
    purchase = {"reference": fresh_reference(), "design": DESIGN, "quantity": 1}
    purchase |= {"maximum_price": str(price), "payment": str(price), "delivery": "0x01"}
    assert (await call("/api/orders", purchase)).status == 201


async def test_401_has_a_www_authenticate_header_and_405_has_an_allow_header(
    shop: Client,
) -> None:
    """See RFC 9110, sections 15.5.2 and 15.5.6."""
    wrong = {"name": "nobody", "password": "a long password"}
    nobody = await shop.ask("GET", f"{shop.rung.admin['urls'][0]}/admin/ledger")
    for reply in (
        nobody,
        await shop.ask("GET", "/api/profile"),
        await shop.ask("POST", "/api/session", wrong),
    ):
        assert reply.status == 401
        assert reply.headers["WWW-Authenticate"].startswith("Bearer ")
    other = await shop.ask("DELETE", "/api/orders")
    assert (other.status, other.reason) == (405, "method_not_allowed")
    assert other.headers["Allow"] == "GET,HEAD,POST"


async def test_health_check_routes_return_200(shop: Client) -> None:
    for path in ("/live", "/ready", "/health"):
        assert (await shop.ask("GET", path)).status == 200


async def test_unknown_route_or_method_returns_a_json_error(shop: Client) -> None:
    assert (await shop.ask("GET", "/api/candles")).reason == "no_such_page"
    assert (await shop.ask("PATCH", "/api/orders")).reason == "method_not_allowed"
    token = (await shop.provision())[0]
    assert (await shop.ask("POST", "/api/orders/1/melt", token=token)).status == 404


async def test_request_bodies_must_be_json_objects_within_the_size_limit(
    shop: Client,
) -> None:
    token = (await shop.provision())[0]
    big = await shop.ask("POST", "/api/orders", {"reference": "0" * 20_000}, token)
    assert (big.status, big.reason) == (413, "body_too_large")
    deep = "[" * 5000 + "]" * 5000
    for raw, content_type in (
        (b"{", "application/json"),
        (b"[]", "application/json"),
        (b"\xff\xfe", "application/json"),
        (deep.encode(), "application/json"),
        (b"a=b", "application/x-www-form-urlencoded"),
    ):
        headers = {"Authorization": f"Bearer {token}", "Content-Type": content_type}
        url = shop.url + "/api/orders"
        async with shop.http.post(url, data=raw, headers=headers) as response:
            assert response.status == 400
            found = json.loads(await response.read())
            assert found["error"]["reason"] == "malformed_request"


async def test_request_id_is_echoed_if_valid_and_generated_otherwise(
    shop: Client,
) -> None:
    given = await shop.ask("GET", "/live", headers={"X-Request-Id": "abc-1"})
    assert given.headers["X-Request-ID"] == "abc-1"
    made = await shop.ask("GET", "/live", headers={"X-Request-Id": "<script>"})
    assert made.headers["X-Request-ID"].isalnum()


async def test_metrics_endpoint_exports_the_order_counter(shop: Client) -> None:
    token = (await shop.provision())[0]
    await shop.buy(token)
    reply = await shop.ask("GET", shop.rung.admin["urls"][0] + "/metrics")
    text = reply.body.decode()
    assert 'shop_orders_total{answer="new"}' in text
    assert 'route="/api/orders/{id}"' in text or 'route="/api/orders"' in text


async def test_admin_routes_require_the_admin_token(shop: Client) -> None:
    base = shop.rung.admin["urls"][0]
    token = (await shop.provision())[0]
    for sent in (None, token, shop.rung.admin["token"] + "x"):
        reply = await shop.ask("GET", base + "/admin/ledger", token=sent)
        assert reply.status == 401


async def test_provisioning_refuses_an_address_in_plain_text(shop):
    body = {"prefix": "plain-", "count": 1, "delivery": "0x" + b"1 Wick Lane".hex()}
    refused = await shop.admin("POST", "/admin/provision", body)
    assert (refused.status, refused.reason) == (422, "delivery_not_encrypted")


async def test_repeated_bulk_account_creation_returns_the_same_accounts(
    shop: Client,
) -> None:
    body = {"prefix": "keep-", "count": 2}
    first = (await shop.admin("POST", "/admin/provision", body)).body["accounts"]
    second = (await shop.admin("POST", "/admin/provision", body)).body["accounts"]
    assert [a["account"] for a in first] == [a["account"] for a in second]
    assert first[0]["token"] != second[0]["token"]
    for made in (first[0], second[0]):
        seen = await shop.ask("GET", "/api/profile", token=made["token"])
        assert seen.body["name"] == "keep-0"


async def test_access_log_is_json_and_contains_no_secrets(shop: Client) -> None:
    token = (await shop.provision())[0]
    reply = await shop.buy(token)
    log = shop.rung.layout.log_file("app1")
    await until(lambda: reply.headers["X-Request-ID"] in log.read_text())
    text = log.read_text()
    assert token not in text
    lines = [json.loads(line) for line in text.splitlines() if line.startswith("{")]
    mine = [x for x in lines if x["request"] == reply.headers["X-Request-ID"]]
    assert [(line["method"], line["status"]) for line in mine] == [("POST", 201)]


@pytest.mark.parametrize(
    ("route", "headers", "status"),
    [
        ("GET /admin/ledger", "Authorization: Bearer \xff", 401),
        ("GET /api/profile", "Authorization: Bearer \xff", 401),
        ("POST /api/withdraw", 'Cookie: session="\xff"', 401),
        ("POST /api/withdraw", "Cookie: session=a\r\nX-CSRF-Token: \xff", 403),
    ],
    ids=["admin", "bearer", "cookie", "csrf"],
)
async def test_credential_with_a_non_utf8_byte_is_refused(
    shop: Client, route: str, headers: str, status: int
) -> None:
    url = urlsplit(shop.rung.admin["urls"][0] if "/admin" in route else shop.url)
    reader, writer = await asyncio.open_connection(url.hostname, url.port)
    request = f"{route} HTTP/1.1\r\nHost: {url.netloc}\r\n{headers}\r\n\r\n"
    writer.write(request.encode("latin-1"))
    status_line = await reader.readline()
    writer.close()
    assert int(status_line.split()[1]) == status
