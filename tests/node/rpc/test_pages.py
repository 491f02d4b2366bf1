"""Tests that the JSON-RPC port serves the published page files and nothing else."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import aiohttp
import pytest
from aiohttp.test_utils import make_mocked_request

from chandlery.node.config import RpcConfig
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.rpc.dispatch import Dispatcher
from chandlery.node.rpc.pages import WebPageRouter, load_installed_web_pages
from chandlery.node.rpc.server import RpcServer

FACTS = {"world": "chain", "rpc": "/", "chain_id": 7_101}


@pytest.fixture
async def url(tmp_path: Path) -> AsyncIterator[str]:
    """Serve the pages without any RPC methods. Their notes are stored in `tmp_path`."""
    pages, backend = WebPageRouter(FACTS, tmp_path), cast("Any", None)
    server = RpcServer(backend, Dispatcher({}, 1), RpcConfig(port=0), pages=pages)
    await server.start()
    yield f"http://127.0.0.1:{server.port}"
    await server.stop()


async def get(
    url: str, path: str, headers: dict[str, str] | None = None
) -> tuple[aiohttp.ClientResponse, bytes]:
    async with (
        aiohttp.ClientSession() as session,
        session.get(url + path, headers=headers, allow_redirects=False) as answer,
    ):
        return answer, await answer.read()


async def test_shop_page_is_served_with_strict_content_security_policy(
    url: str,
) -> None:
    answer, body = await get(url, "/shop/")
    assert answer.status == 200
    assert b"<title>The candle shop</title>" in body
    policy = answer.headers["Content-Security-Policy"]
    assert policy.startswith("default-src 'self';")
    assert "unsafe" not in policy
    assert answer.headers["X-Content-Type-Options"] == "nosniff"


async def test_static_files_have_content_type_and_support_etag(
    url: str,
) -> None:
    for path, file in load_installed_web_pages()["shop"].items():
        answer, body = await get(url, f"/shop/{path}")
        assert (answer.status, answer.content_type) == (200, file.content_type)
        assert body == file.body
        again, nothing = await get(
            url, f"/shop/{path}", {"If-None-Match": answer.headers["ETag"]}
        )
        assert (again.status, nothing) == (304, b"")


async def test_page_url_without_trailing_slash_is_redirected(url: str) -> None:
    answer, _ = await get(url, "/shop?shop=0x12")
    assert (answer.status, answer.headers["Location"]) == (308, "shop/?shop=0x12")


@pytest.mark.parametrize(
    "path", ["/shop/no", "/shop/../node.toml", "/shop/%2e%2e/key.json", "/shop/static/"]
)
async def test_unknown_paths_and_path_traversal_attempts_return_404(
    url: str, tmp_path: Path, path: str
) -> None:
    (tmp_path / "node.toml").write_text("[rpc]")
    answer, _ = await get(url, path)
    assert answer.status == 404


async def test_served_config_json_picks_up_edits_to_shop_json_without_a_restart(
    url: str, tmp_path: Path
) -> None:
    async def configuration() -> Any:
        answer, body = await get(url, "/shop/static/config.json")
        assert answer.headers["Cache-Control"] == "no-store"
        return json.loads(body)

    assert await configuration() == FACTS
    (tmp_path / "shop.json").write_text('{"address": "0x12"}')
    assert await configuration() == {**FACTS, "shop": {"address": "0x12"}}
    (tmp_path / "shop.json").write_text("{")
    assert await configuration() == FACTS


async def test_contract_abis_are_indexed_by_selector_and_topic(
    url: str,
) -> None:
    _, body = await get(url, "/explorer/static/interfaces.json")
    shop = json.loads(body)["shop"]
    place = "place(uint256,uint256,uint256,uint256,uint256,bytes32,bytes)"
    selector = "0x" + keccak256(place.encode())[:4].hex()
    assert shop["functions"][selector]["name"] == "place"
    batch = [f for f in shop["functions"].values() if f["name"] == "place_batch"]
    assert batch[0]["inputs"][0]["type"].endswith(",bytes32,bytes)[]")
    topic = "0x" + keccak256(b"PausedSet(bool)").hex()
    [paused] = shop["events"][topic]["inputs"]
    assert (paused["type"], paused["indexed"]) == ("bool", False)


async def test_content_security_policy_allows_connections_to_public_rpc_urls() -> None:
    published = ["http://anna.example:8080/rpc", "https://ben.example"]
    pages = WebPageRouter(FACTS, None, public_urls=lambda: published)
    answer = pages.route_request(make_mocked_request("GET", "/shop/"))
    assert answer is not None
    policy = answer.headers["Content-Security-Policy"]
    assert policy.endswith("; connect-src 'self' http://anna.example:8080 https:")
