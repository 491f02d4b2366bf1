"""`chandlery story --host`: lets pupils buy in the current shop from their own devices.

The shops and the story's page listen on loopback only. This reverse proxy is the one
thing that listens on the given address, and it forwards only what the storefront needs:
nobody can turn a chapter, kill a component or administer a node through it.

It uses HTTPS with a self-signed certificate, because browsers offer WebCrypto, which
encrypts the delivery address, only to secure pages.

A centralized shop is served at `/` and a chain's shop at `/shop/`, as on their own
servers, so one port serves both in the chapter that runs two shops.
"""

import re
import socket
import ssl
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import aiohttp
import orjson
import psutil
from aiohttp import web
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from chandlery.bench.errors import BenchError

OpenShops = Callable[[], Mapping[str, Sequence[str]]]
"""A function that returns the open shops' endpoint URLs, by "central" or "chain"."""

PATHS = {
    "central": re.compile(r"/(worker\.js|(static|api)(/\w[\w.-]*)+)?"),
    "chain": re.compile(r"/(genesis\.json|shop(/\w[\w.-]*)*/?)"),
}
FRONT_PAGES = {"central": "/", "chain": "/shop/"}
RPC_METHODS = re.compile(
    r"eth_(get[A-Z]\w+|blockNumber|call|chainId|estimateGas|gasPrice"
    r"|maxPriorityFeePerGas|sendRawTransaction)|qbft_get\w+|chandlery_publicNodes"
)
REQUEST_HEADERS = ("Authorization", "Content-Type", "Cookie", "X-CSRF-Token")
RESPONSE_HEADERS = (
    *("Content-Security-Policy", "Content-Type", "Location", "Retry-After"),
    *("Set-Cookie", "X-Content-Type-Options"),
)
MAX_BODY_BYTES = 256 * 1024
TIMEOUT_S = 20.0
CERTIFICATE_LIFETIME = timedelta(days=30)
NO_SHOP = "No shop is open at the moment. This page reloads by itself."


class Classroom:
    """Forwards the storefront's requests to the shop of the current chapter."""

    def __init__(self, open_shops: OpenShops, http: aiohttp.ClientSession) -> None:
        self._open_shops = open_shops
        self._http = http

    async def handle(self, request: web.Request) -> web.Response:
        """Answer one request from a pupil's device."""
        if request.path == "/favicon.ico":
            return web.Response(status=204)
        body, shops = await request.read(), self._open_shops()
        kind = _backend_for(request.method, request.path, body)
        if kind in shops:
            return await self._forward(request, body, shops[kind])
        if shops and request.method == "GET" and request.path in FRONT_PAGES.values():
            raise web.HTTPFound(FRONT_PAGES[next(iter(shops))])
        return _no_shop()

    async def _forward(
        self, request: web.Request, body: bytes, urls: Sequence[str]
    ) -> web.Response:
        """Try the shop's endpoints in turn, as long as the request was not sent."""
        headers = {
            n: request.headers[n] for n in REQUEST_HEADERS if n in request.headers
        }
        for url in urls:
            try:
                async with self._http.request(
                    request.method,
                    url.rstrip("/") + request.path,
                    params=request.query,
                    headers=headers,
                    data=body or None,
                    allow_redirects=False,
                ) as answer:
                    return await _response(request.path, answer)
            except aiohttp.ClientConnectorError:
                continue
            except (aiohttp.ClientError, TimeoutError):
                break
        return _no_shop()


def _backend_for(method: str, path: str, body: bytes) -> str:
    """Return the backend that a request is for. Raises 403 or 404 unless the storefront
    could have sent it.
    """
    if (method, path) == ("POST", "/"):
        if not _is_storefront_rpc(body):
            raise web.HTTPForbidden
        return "chain"
    for kind, paths in PATHS.items():
        if paths.fullmatch(path) and (method == "GET" or path.startswith("/api/")):
            return kind
    raise web.HTTPNotFound


def _is_storefront_rpc(body: bytes) -> bool:
    try:
        parsed = orjson.loads(body)
        calls = parsed if isinstance(parsed, list) else [parsed]
        return all(RPC_METHODS.fullmatch(call["method"]) for call in calls)
    except (ValueError, LookupError, TypeError):
        return False


async def _response(path: str, answer: aiohttp.ClientResponse) -> web.Response:
    body = await answer.read()
    if path.endswith("/static/config.json") and answer.ok:
        body = _public_config(body)
    headers = [
        (name, value)
        for name in RESPONSE_HEADERS
        for value in answer.headers.getall(name, ())
    ]
    # The next chapter has another shop at the same address.
    headers.append(("Cache-Control", "no-store"))
    response = web.Response(status=answer.status, body=body, headers=headers)
    response.enable_compression()
    return response


def _public_config(body: bytes) -> bytes:
    """Remove the addresses that only loopback can reach from the page's settings."""
    config = orjson.loads(body)
    for name in ("entrances", "explorer"):
        config.pop(name, None)
    config.get("shop", {}).pop("nodes", None)
    return orjson.dumps({**config, "is_temporary": True})


def _no_shop() -> web.Response:
    return web.Response(status=503, text=NO_SHOP, headers={"Refresh": "3"})


@asynccontextmanager
async def serving_classroom(
    open_shops: OpenShops, host: str, port: int
) -> AsyncIterator[str]:
    """Serve the proxy, and yield the URL for pupils. BenchError if it cannot listen."""
    async with aiohttp.ClientSession(
        # A pooled connection to a killed server would fail after the request was sent.
        connector=aiohttp.TCPConnector(force_close=True),
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(total=TIMEOUT_S),
    ) as http:
        app = web.Application(client_max_size=MAX_BODY_BYTES)
        app.router.add_route("*", "/{path:.*}", Classroom(open_shops, http).handle)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        try:
            try:
                await web.TCPSite(runner, host, port, ssl_context=_tls()).start()
            except (OSError, UnicodeError) as error:
                raise BenchError(f"--host {host}: cannot listen: {error}") from None
            yield f"https://{_reachable(host)}:{runner.addresses[0][1]}/"
        finally:
            await runner.cleanup()


def _reachable(host: str) -> str:
    """Return the host for pupils to type, resolving a wildcard to an IPv4 address."""
    if host not in ("0.0.0.0", "::"):
        return f"[{host}]" if ":" in host else host
    addresses = (
        one.address
        for interface in psutil.net_if_addrs().values()
        for one in interface
        if one.family == socket.AF_INET and not one.address.startswith("127.")
    )
    return next(addresses, "127.0.0.1")


def _tls() -> ssl.SSLContext:
    """Return a TLS context with a new self-signed certificate and a temporary key."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "chandlery story")])
    now = datetime.now(UTC)
    certificate = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now - timedelta(days=1),
        not_valid_after=now + CERTIFICATE_LIFETIME,
    ).sign(key, hashes.SHA256())
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "classroom.pem"
        path.write_bytes(secret + certificate.public_bytes(pem))
        context.load_cert_chain(path)
    return context
