"""`chandlery story --host`: lets pupils buy in the current shop from their own devices.

The shops and the presenter's page listen on loopback only. Only this reverse proxy
listens on the `--host` address, and it forwards only the requests that the storefront
needs. Nobody can change the chapter, kill a component or administer a node through it.

The proxy uses HTTPS with a self-signed certificate. The storefront encrypts delivery
addresses with WebCrypto, which browsers provide only to secure pages.

A centralized shop is served at `/` and a blockchain shop at `/shop/`, the same paths as
on their own servers. One port can therefore serve both kinds of shop at the same time.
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

ShopUrlsGetter = Callable[[], Mapping[str, Sequence[str]]]
"""A function that returns the endpoint URLs of the running shops, keyed by backend
("central" or "chain").
"""

ALLOWED_PATHS = {
    "central": re.compile(r"/(worker\.js|(static|api)(/\w[\w.-]*)+)?"),
    "chain": re.compile(r"/(genesis\.json|shop(/\w[\w.-]*)*/?)"),
}
HOME_PATH_BY_BACKEND = {"central": "/", "chain": "/shop/"}
ALLOWED_RPC_METHODS = re.compile(
    r"eth_(get[A-Z]\w+|blockNumber|call|chainId|estimateGas|gasPrice"
    r"|maxPriorityFeePerGas|sendRawTransaction)|qbft_get\w+|chandlery_publicNodes"
)
FORWARDED_REQUEST_HEADERS = ("Authorization", "Content-Type", "Cookie", "X-CSRF-Token")
FORWARDED_RESPONSE_HEADERS = (
    "Content-Security-Policy",
    "Content-Type",
    "Location",
    "Retry-After",
    "Set-Cookie",
    "X-Content-Type-Options",
)
REQUEST_BODY_BYTES_MAX = 256 * 1024
UPSTREAM_TIMEOUT_S = 20.0
CERTIFICATE_LIFETIME = timedelta(days=30)
NO_SHOP_MESSAGE = "No shop is open at the moment. This page reloads by itself."


class ClassroomProxy:
    """Forwards the storefront's requests to the shop of the current chapter."""

    def __init__(self, open_shops: ShopUrlsGetter, http: aiohttp.ClientSession) -> None:
        self._get_shop_urls = open_shops
        self._http = http

    async def handle_request(self, request: web.Request) -> web.Response:
        """Answer one request from a pupil's device."""
        if request.path == "/favicon.ico":
            return web.Response(status=204)
        body = await request.read()
        shops = self._get_shop_urls()
        backend = _backend_for_request(request.method, request.path, body)
        if backend in shops:
            return await self._forward_request_to_shop(request, body, shops[backend])
        if (
            shops
            and request.method == "GET"
            and request.path in HOME_PATH_BY_BACKEND.values()
        ):
            raise web.HTTPFound(HOME_PATH_BY_BACKEND[next(iter(shops))])
        return _shop_unavailable_response()

    async def _forward_request_to_shop(
        self, request: web.Request, body: bytes, urls: Sequence[str]
    ) -> web.Response:
        """Forward a request to the first of the shop's endpoints that accepts a
        connection. A request that may have reached a server is never retried.
        """
        headers = {
            n: request.headers[n]
            for n in FORWARDED_REQUEST_HEADERS
            if n in request.headers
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
                ) as response:
                    return await _relay_response(request.path, response)
            except aiohttp.ClientConnectorError:
                continue
            except aiohttp.ClientError, TimeoutError:
                break
        return _shop_unavailable_response()


def _backend_for_request(method: str, path: str, body: bytes) -> str:
    """Return the backend that a request is for, "central" or "chain". Raises HTTP 403
    or 404 for any request that the storefront would not send.
    """
    if (method, path) == ("POST", "/"):
        if not _is_storefront_rpc(body):
            raise web.HTTPForbidden
        return "chain"
    for backend, pattern in ALLOWED_PATHS.items():
        if pattern.fullmatch(path) and (method == "GET" or path.startswith("/api/")):
            return backend
    raise web.HTTPNotFound


def _is_storefront_rpc(body: bytes) -> bool:
    try:
        parsed = orjson.loads(body)
        calls = parsed if isinstance(parsed, list) else [parsed]
        return all(ALLOWED_RPC_METHODS.fullmatch(call["method"]) for call in calls)
    except ValueError, LookupError, TypeError:
        return False


async def _relay_response(path: str, upstream: aiohttp.ClientResponse) -> web.Response:
    body = await upstream.read()
    if path.endswith("/static/config.json") and upstream.ok:
        body = _strip_loopback_urls_from_config(body)
    headers = [
        (name, value)
        for name in FORWARDED_RESPONSE_HEADERS
        for value in upstream.headers.getall(name, ())
    ]
    # Disable caching, because the next chapter serves a different shop at the same URL.
    headers.append(("Cache-Control", "no-store"))
    response = web.Response(status=upstream.status, body=body, headers=headers)
    response.enable_compression()
    return response


def _strip_loopback_urls_from_config(body: bytes) -> bytes:
    """Remove the loopback URLs from the storefront's config.json, because the pupils'
    devices cannot reach them.
    """
    config = orjson.loads(body)
    for name in ("entrances", "explorer"):
        config.pop(name, None)
    config.get("shop", {}).pop("nodes", None)
    return orjson.dumps({**config, "is_temporary": True})


def _shop_unavailable_response() -> web.Response:
    return web.Response(status=503, text=NO_SHOP_MESSAGE, headers={"Refresh": "3"})


@asynccontextmanager
async def run_classroom_proxy(
    open_shops: ShopUrlsGetter, host: str, port: int
) -> AsyncIterator[str]:
    """Run the proxy, and yield the URL that pupils open. Raises BenchError if the proxy
    cannot listen on `host` and `port`.
    """
    async with aiohttp.ClientSession(
        # Use a new connection for each request. A killed server is then noticed before
        # the request is sent, so that another server can safely be tried.
        connector=aiohttp.TCPConnector(force_close=True),
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(total=UPSTREAM_TIMEOUT_S),
    ) as http:
        app = web.Application(client_max_size=REQUEST_BODY_BYTES_MAX)
        app.router.add_route(
            "*", "/{path:.*}", ClassroomProxy(open_shops, http).handle_request
        )
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        try:
            try:
                await web.TCPSite(
                    runner, host, port, ssl_context=_self_signed_tls_context()
                ).start()
            except (OSError, UnicodeError) as error:
                raise BenchError(f"--host {host}: cannot listen: {error}") from None
            yield f"https://{_advertised_host(host)}:{runner.addresses[0][1]}/"
        finally:
            await runner.cleanup()


def _advertised_host(host: str) -> str:
    """Return the host part of the URL for pupils. If `host` is a wildcard such as
    0.0.0.0, return one of this machine's non-loopback IPv4 addresses.
    """
    if host not in ("0.0.0.0", "::"):
        return f"[{host}]" if ":" in host else host
    addresses = (
        entry.address
        for interface in psutil.net_if_addrs().values()
        for entry in interface
        if entry.family == socket.AF_INET and not entry.address.startswith("127.")
    )
    return next(addresses, "127.0.0.1")


def _self_signed_tls_context() -> ssl.SSLContext:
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
    key_pem = key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "classroom.pem"
        path.write_bytes(key_pem + certificate.public_bytes(pem))
        context.load_cert_chain(path)
    return context
