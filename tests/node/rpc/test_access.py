"""Tests that browser requests can control the node only from permitted origins."""

import asyncio
import contextlib
import logging
import os
import shutil
import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import aiohttp
import pytest
from cryptography.hazmat.primitives import serialization

from chandlery.common.ports import find_free_ports
from chandlery.contract_testing.devchain.node import DevNode, DevSettings
from chandlery.node.config import PublicRpcConfig, RpcConfig
from chandlery.node.driver.heads import PubSubTopic
from chandlery.node.rpc.access import (
    AutoReloadingCertificate,
    CertificateUnusable,
    HostAllowlist,
)
from chandlery.node.rpc.dispatch import Dispatcher
from chandlery.node.rpc.gate import SMALL_RESPONSE_THRESHOLD_BYTES
from chandlery.node.rpc.server import RpcServer
from chandlery.node.rpc.service import RpcService
from chandlery.node.transport.certificates import create_certificate

ASK = b'{"jsonrpc":"2.0","id":1,"method":"reset"}'
SHOP = "https://shop.example"
FOREIGN: tuple[dict[str, str], ...] = (
    {"Origin": "https://evil.example"},
    {"Origin": "http://localhost:3000"},
    {"Origin": "null"},  # sent for a sandboxed frame, a file or a redirect
    {"Sec-Fetch-Site": "cross-site"},
    {"Sec-Fetch-Site": "same-site"},
)
# The Fetch standard lets any page send these content types without a preflight.
UNASKED = (
    None,
    "text/plain",
    "text/plain;charset=UTF-8",
    "text/plain; application/json",
    "text/plain; type=application/json",
    "Text/Plain, application/json",
    "application/x-www-form-urlencoded",
    "multipart/form-data; boundary=application/json",
    "application/csp-report",
    "application/expect-ct-report+json",
)
ASKED = ("application/json", "Application/JSON ; charset=utf-8")


class Served:
    """A server with one method that has a side effect."""

    def __init__(self, server: RpcServer, session: aiohttp.ClientSession) -> None:
        self.server = server
        self.url = f"http://127.0.0.1:{server.port}/"
        self.session = session
        self.resets = 0
        self.waits = asyncio.Event()
        self.may_respond = asyncio.Event()

    async def wait(self, params: Any) -> int:
        self.waits.set()
        await self.may_respond.wait()
        return len(params[0])

    async def give(self, params: Any) -> str:
        return "x" * int(params[0])

    async def reset(self, params: Any) -> str:
        self.resets += 1
        return "0x" * (SMALL_RESPONSE_THRESHOLD_BYTES if params else 1)

    async def post(
        self, headers: dict[str, str], kind: str | None, body: bytes = ASK
    ) -> aiohttp.ClientResponse:
        """Post a request and read the response. `kind=None` omits the Content-Type."""
        if kind is not None:
            headers = {**headers, "Content-Type": kind}
        async with self.session.post(
            self.url, data=body, headers=headers, skip_auto_headers=["Content-Type"]
        ) as answer:
            await answer.read()
            return answer


class Quiet:
    """A backend that publishes no events."""

    new_heads_topic = removed_blocks_topic = admitted_txs_topic = PubSubTopic[Any]()
    missed_blocks_topic = PubSubTopic[Any]()


@contextlib.asynccontextmanager
async def serving(**settings: Any) -> AsyncIterator[Served]:
    dispatcher = Dispatcher({}, max_batch=9)
    backend = cast("Any", Quiet())
    server = RpcServer(backend, dispatcher, RpcConfig(port=0, **settings))
    await server.start()
    async with aiohttp.ClientSession() as session:
        served = Served(server, session)
        dispatcher.add_handlers(
            {"reset": served.reset, "wait": served.wait, "give": served.give}
        )
        try:
            yield served
        finally:
            await server.stop()


async def test_cross_origin_request_without_preflight_is_rejected() -> None:
    async with serving() as served:
        for headers in FOREIGN:
            for kind in UNASKED:
                answer = await served.post(headers, kind)
                assert answer.status == 403, (headers, kind)
                said = (await answer.json())["error"]["message"]
                assert "application/json" in said
                assert "cors_origins" in said
        assert served.resets == 0


async def test_cross_origin_json_post_is_answered_without_cors_headers() -> None:
    """Wallets and development proxies forward requests with their own Origin header."""
    async with serving() as served:
        for headers in (*FOREIGN, {"Origin": "chrome-extension://nkbihfbeogaeaoeh"}):
            for kind in ASKED:
                answer = await served.post(headers, kind)
                assert answer.status == 200, (headers, kind)
                assert "Access-Control-Allow-Origin" not in answer.headers
            asked = {"Access-Control-Request-Method": "POST", **headers}
            async with served.session.options(served.url, headers=asked) as preflight:
                allowed = [n for n in preflight.headers if n.startswith("Access-")]
                assert allowed == []


async def test_same_origin_and_non_browser_requests_may_use_any_content_type() -> None:
    async with serving() as served:
        own = served.url.rstrip("/")
        kinds = (*UNASKED, *ASKED)
        for headers in ({}, {"Origin": own}, {"Sec-Fetch-Site": "same-origin"}):
            for kind in kinds:
                assert (await served.post(headers, kind)).status == 200, kind
        assert served.resets == 3 * len(kinds)


@pytest.mark.parametrize(
    ("listed", "origin"),
    [
        (SHOP, SHOP),
        ("http://LocalHost:3000/", "http://localhost:3000"),
        ("localhost:5173", "http://localhost:5173"),
        ("*", "https://anything.example"),
        ("null", "null"),
    ],
)
async def test_allowed_origin_gets_cors_headers_on_every_response(
    listed: str, origin: str
) -> None:
    headers = {"Origin": origin}
    large = ASK.replace(b"}", b',"params":[1]}')
    async with serving(cors_origins=(listed,), max_body_bytes=1_000) as served:
        answers = [
            await served.post(headers, "text/plain"),
            await served.post(headers, "application/json", large),
            await served.post(headers, "application/json", b"{" * 2_000),
            await served.post({**headers, "Host": "other.example"}, "text/plain"),
        ]
        assert [answer.status for answer in answers] == [200, 200, 413, 403]
        assert (
            int(answers[1].headers["Content-Length"]) > SMALL_RESPONSE_THRESHOLD_BYTES
        )
        for answer in answers:
            assert answer.headers["Access-Control-Allow-Origin"] == origin
            assert answer.headers["Vary"] == "Origin"


async def test_preflight_from_allowed_origin_grants_requested_headers() -> None:
    asked = {
        "Origin": SHOP,
        "Access-Control-Request-Method": "POST",
        "Access-Control-Request-Headers": "content-type,x-request-id",
        "Access-Control-Request-Private-Network": "true",
    }
    async with (
        serving(cors_origins=(SHOP,)) as served,
        served.session.options(served.url, headers=asked) as preflight,
    ):
        assert preflight.status == 204
        said = preflight.headers
    assert said["Access-Control-Allow-Origin"] == SHOP
    assert "POST" in said["Access-Control-Allow-Methods"]
    assert said["Access-Control-Allow-Headers"] == "content-type,x-request-id"
    assert said["Access-Control-Allow-Private-Network"] == "true"


async def test_blocked_origin_is_logged_once_with_cors_hint(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.WARNING)
    headers = {"Origin": "http://localhost:5173"}
    async with serving() as served:
        for _ in range(3):
            await served.session.options(served.url, headers=headers)
    assert caplog.text.count("http://localhost:5173") == 1
    assert "--cors" in caplog.text


async def test_cross_origin_websocket_is_rejected() -> None:
    async with serving() as served:
        for headers in FOREIGN:
            with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
                await served.session.ws_connect(served.url, headers=headers)
            assert refused.value.status == 403


@pytest.mark.parametrize(
    "host",
    [
        "localhost",
        "LOCALHOST:8545",
        "localhost.:8545",
        "127.0.0.1:1",
        "[::1]",
        "[::1]:8545",
        "[0:0:0:0:0:0:0:1]:8545",
        "node.example:80",
        "[2001:db8::7]:8545",
    ],
)
def test_host_allowlist_ignores_case_port_trailing_dot_and_ipv6_notation(
    host: str,
) -> None:
    allowed = ("localhost", "127.0.0.1", "[::1]", "Node.Example:8545", "2001:db8::7")
    assert HostAllowlist(allowed).is_allowed(host)


@pytest.mark.parametrize(
    "host",
    [
        "",
        "evil.example",
        "localhost.evil.example",
        "evil.example:localhost",
        "127.0.0.1.evil.example:8545",
        "0.0.0.0:8545",
        "[::2]:8545",
        "localhost..",
    ],
)
def test_default_rpc_host_allowlist_rejects_unlisted_host_names(host: str) -> None:
    assert not HostAllowlist(RpcConfig().allowed_hosts).is_allowed(host)


TOKEN = "of the operator alone"
OTHER = {"Origin": "https://shop.example", "Host": "node.example"}


@pytest.fixture
async def service(tmp_path: Path) -> AsyncIterator[RpcService]:
    """Yield a node's two RPC ports. The public one uses HTTPS."""
    create_certificate(tmp_path / "tls")
    public = PublicRpcConfig(
        "127.0.0.1", find_free_ports(1)[0], "tls/cert.pem", "tls/key.pem"
    )
    node = await DevNode.open(DevSettings(executor="pyevm"))
    rpc = RpcConfig(port=0, token=TOKEN)
    service = RpcService(node.chain, rpc, tmp_path, public)
    await service.start()
    yield service
    await service.stop()
    await node.close()


async def ask(url: str, method: str) -> tuple[int, Any, Any]:
    """Return the status, headers and body, without verifying the certificate."""
    body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": []}
    async with (
        aiohttp.ClientSession() as session,
        session.post(url, json=body, headers=OTHER, ssl=False) as answer,
    ):
        return answer.status, answer.headers, await answer.json()


async def test_public_port_serves_any_origin_but_only_allowlisted_methods(
    service: RpcService,
) -> None:
    url = f"https://127.0.0.1:{service.public_port}"
    status, headers, answer = await ask(url, "eth_blockNumber")
    assert (status, answer["result"]) == (200, "0x0")
    assert headers["Access-Control-Allow-Origin"] == OTHER["Origin"]
    _, _, answer = await ask(url, "chandlery_publicNodes")
    assert answer["result"] == []
    refused = ("qbft_status", "txpool_content", "debug_traceTransaction")
    taking = (
        "eth_newBlockFilter",
        "eth_getFilterChanges",
        "eth_sendRawTransactionSync",
    )
    for method in refused + taking:
        assert (await ask(url, method))[2]["error"]["code"] == -32601
    sent = await ask(url, "eth_sendRawTransaction")
    assert sent[2]["error"]["code"] != -32601, "only its parameter is missing"
    own = f"http://127.0.0.1:{service.port}"
    assert (await ask(own, "eth_blockNumber"))[0] in (401, 403)


async def test_private_port_makes_a_browser_ask_for_its_token(service):
    url = f"http://127.0.0.1:{service.port}"
    async with aiohttp.ClientSession() as session, session.post(url, json={}) as answer:
        assert answer.status == 401
        challenges = answer.headers.getall("WWW-Authenticate")
    assert challenges == ["Bearer", 'Basic realm="chandlery"']


async def test_root_url_redirects_browsers_to_explorer_or_on_public_port_to_shop(
    service: RpcService,
) -> None:
    browser = {"Accept": "text/html,*/*;q=0.8", "Authorization": f"Bearer {TOKEN}"}
    for url, page in (
        (f"http://127.0.0.1:{service.port}", "/explorer/"),
        (f"https://127.0.0.1:{service.public_port}", "/shop/"),
    ):
        async with (
            aiohttp.ClientSession(headers=browser) as session,
            session.get(url, ssl=False) as answer,
        ):
            assert (answer.status, answer.url.path) == (200, page)


async def test_a_renewed_certificate_is_used_without_a_restart(
    service: RpcService, tmp_path: Path
) -> None:
    address = "127.0.0.1", service.public_port
    first = await _certificate(address)
    assert first == ssl.PEM_cert_to_DER_cert((tmp_path / "tls/cert.pem").read_text())
    create_certificate(tmp_path / "new")
    for name in ("cert.pem", "key.pem"):
        shutil.copy(tmp_path / "new" / name, tmp_path / "tls" / name)
        os.utime(tmp_path / "tls" / name, (1, 1))
    renewed = await _certificate(address)
    assert renewed == ssl.PEM_cert_to_DER_cert((tmp_path / "new/cert.pem").read_text())


async def _certificate(address: tuple[str, int]) -> bytes | None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    _, writer = await asyncio.open_connection(*address, ssl=context)
    found: bytes | None = writer.get_extra_info("ssl_object").getpeercert(True)
    writer.close()
    return found


def test_unusable_tls_certificate_error_names_the_cause(tmp_path: Path) -> None:
    create_certificate(tmp_path / "one")
    create_certificate(tmp_path / "two")
    for key, said in (("two/key.pem", "do not match"), ("none.pem", "No such file")):
        public = PublicRpcConfig(certificate="one/cert.pem", key=key)
        with pytest.raises(CertificateUnusable, match=said):
            AutoReloadingCertificate(tmp_path, public)


def test_encrypted_tls_key_is_reported_as_encrypted(tmp_path: Path) -> None:
    create_certificate(tmp_path / "tls")
    path = tmp_path / "tls/key.pem"
    key = serialization.load_pem_private_key(path.read_bytes(), None)
    path.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(b"secret"),
        )
    )
    public = PublicRpcConfig(certificate="tls/cert.pem", key="tls/key.pem")
    with pytest.raises(CertificateUnusable, match="key is encrypted"):
        AutoReloadingCertificate(tmp_path, public)
