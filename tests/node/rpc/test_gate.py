"""Rate limits, refusals and proxies, as clients see them on a real port."""

import asyncio
import json
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from chandlery.contract_testing.devchain.node import DevNode, DevSettings
from chandlery.node.config import RpcConfig
from chandlery.node.rpc import gate as gate_module
from tests.node.rpc.test_access import ASK, Served, serving

TOKEN = "a-token-that-nobody-guesses"


@pytest.fixture(autouse=True)
def no_refill(monkeypatch: pytest.MonkeyPatch) -> None:
    frozen = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr("chandlery.common.timing.time", frozen)


def call(request_id: Any, method: str = "reset", *params: Any) -> dict[str, Any]:
    return {"jsonrpc": "2.0", "id": request_id, "method": method, "params": params}


async def post(served: Served, message: Any) -> aiohttp.ClientResponse:
    return await served.post({}, "application/json", json.dumps(message).encode())


async def test_rate_limit_counts_each_batch_call_and_sets_retry_after() -> None:
    async with serving(rate_per_s=2) as served:
        assert (await post(served, [call(n) for n in range(9)])).status == 200
        notification = {"jsonrpc": "2.0", "method": "reset"}
        refused = await post(served, [call("a"), notification, call(7)])
        assert (refused.status, int(refused.headers["Retry-After"])) == (429, 4)
        found = [(each["id"], each["error"]["code"]) for each in await refused.json()]
        assert found == [("a", -32005), (7, -32005)]
        assert served.resets == 9
        assert served.server.admission_controller.refusal_counts == {"rate": 1}


async def test_websocket_rate_and_memory_limit_errors_include_the_request_id(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(gate_module, "MAX_IN_FLIGHT_REQUEST_BYTES", 1)
    monkeypatch.setattr(gate_module, "MAX_UNREAD_RESPONSE_BYTES", 1)
    async with (
        serving(rate_per_s=2) as served,
        served.session.ws_connect(served.url) as socket,
    ):
        gate = served.server.admission_controller
        # held for another client
        gate.request_memory_budget.held_bytes = (
            gate.response_memory_budget.held_bytes
        ) = 1
        for message in (
            call("request_memory", "wait", "a" * 20_000),
            call("response_memory", "give", 100_000),
            call("served"),
            call("rate"),
        ):
            await socket.send_json(message)
            answer = await socket.receive_json()
            assert answer["id"] == message["id"]
            expected = gate_module.REFUSAL_MESSAGES.get(message["id"])
            assert answer.get("error", {}).get("message") == expected


@pytest.mark.parametrize(
    ("trusted", "forwarded", "statuses"),
    [
        ((), ["192.0.2.1", "192.0.2.2"], [200, 429]),
        (("10.0.0.0/8",), ["192.0.2.1", "192.0.2.2"], [200, 429]),
        (("127.0.0.1",), ["192.0.2.1", "192.0.2.2", "192.0.2.1:80"], [200, 200, 429]),
        (("127.0.0.1",), ["192.0.2.8, 192.0.2.1", "192.0.2.9, 192.0.2.1"], [200, 429]),
        (
            ("127.0.0.0/8", "10.0.0.0/8"),
            ["192.0.2.1, 10.0.0.1", "[2001:db8::1]:9, 10.0.0.1", "192.0.2.1"],
            [200, 200, 429],
        ),
        (("127.0.0.1",), ["unknown", "", "192.0.2.1"], [200, 429, 200]),
    ],
    ids=["no proxy", "another proxy", "trusted", "forged", "two proxies", "no address"],
)
async def test_x_forwarded_for_is_used_only_from_trusted_proxies(
    trusted: tuple[str, ...], forwarded: list[str], statuses: list[int]
) -> None:
    async with serving(rate_per_s=1, trusted_proxies=trusted) as served:
        answers = [await served.post({"X-Forwarded-For": f}, None) for f in forwarded]
    assert [answer.status for answer in answers] == statuses


@pytest.mark.parametrize(
    ("probe", "status"),
    [
        (b"OPTIONS / HTTP/1.0\r\n\r\n", 204),
        (b"GET / HTTP/1.0\r\nHost: backend\r\n\r\n", 200),
        (b"GET / HTTP/1.1\r\nHost: 10.1.2.3:8545\r\nAccept: */*\r\n\r\n", 200),
        (b"HEAD / HTTP/1.1\r\nHost: localhost\r\n\r\n", 200),
    ],
    ids=["HAProxy", "nginx", "Kubernetes", "HEAD"],
)
async def test_health_checks_bypass_host_and_token_checks(
    probe: bytes, status: int
) -> None:
    async with serving(token=TOKEN) as served:
        reader, writer = await asyncio.open_connection("127.0.0.1", served.server.port)
        writer.write(probe)
        assert int((await reader.readline()).split()[1]) == status
        writer.close()
        assert (await served.post({}, None, ASK)).status == 401


async def test_redirects_stay_under_a_proxys_sub_path() -> None:
    node = await DevNode.open(DevSettings(executor="pyevm", rpc=RpcConfig(port=0)))
    upstream = await node.serve()

    async def forward(request: web.Request) -> web.Response:
        url, browser = (
            f"{upstream}/{request.match_info['rest']}",
            {"Accept": "text/html"},
        )
        async with session.get(url, headers=browser, allow_redirects=False) as answer:
            headers = {k: v for k, v in answer.headers.items() if k == "Location"}
            return web.Response(status=answer.status, headers=headers)

    app = web.Application()
    app.router.add_get("/chain/{rest:.*}", forward)
    async with aiohttp.ClientSession() as session, TestServer(app) as proxy:
        for path in ("/chain/", "/chain/explorer"):
            async with session.get(proxy.make_url(path)) as page:
                assert (page.status, page.url.path) == (200, "/chain/explorer/")
    await node.close()
