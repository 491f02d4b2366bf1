"""Access control for the JSON-RPC ports: Host and Origin checks, the bearer token,
trusted proxies and TLS certificates.
"""

import base64
import hmac
import logging
import os
import re
import ssl
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from pathlib import Path
from typing import Any

from chandlery.common.documents import UnreadableInputError, read_json
from chandlery.node.config import PublicRpcConfig, RpcConfig, is_loopback_host
from chandlery.node.rpc.errors import UNAUTHORIZED
from chandlery.node.rpc.http import (
    HEADER_ENCODING,
    HttpRequest,
    HttpResponse,
    error_response,
)
from chandlery.node.rpc.params import truncate_for_error

logger = logging.getLogger(__name__)

JSON_CONTENT_TYPES = (
    "application/json",
    "application/json-rpc",
    "application/jsonrequest",
)
SAFE_HTTP_METHODS = ("GET", "HEAD", "OPTIONS")
CROSS_ORIGIN_SEC_FETCH_VALUES = ("cross-site", "same-site")
"""The Sec-Fetch-Site values of cross-origin requests. A page on another port of this
machine is "same-site", but has a different origin.
"""
MAX_REFUSED_ORIGIN_WARNINGS = 16
"""The server logs one warning for each web origin that it refuses (CORS). It stops
logging after this many different origins.
"""
MAX_FORWARDED_FOR_ENTRIES = 16
"""Maximum number of X-Forwarded-For entries that are read."""
WILDCARD = "*"


class HostAllowlist:
    """The host names that clients may put in the HTTP Host header.

    The check prevents DNS rebinding. In that attack, a foreign domain resolves to this
    machine, so that the browser treats the attacker's page and the node as one origin.
    """

    def __init__(self, allowed: Iterable[str]) -> None:
        self._allowed_hosts = frozenset(map(normalize_host_name, allowed))

    def is_allowed(self, host: str) -> bool:
        """Return whether the Host header names an allowed host."""
        return (
            WILDCARD in self._allowed_hosts
            or normalize_host_name(host) in self._allowed_hosts
        )


@lru_cache(64)
def normalize_host_name(host: str) -> str:
    """Return the normalised host name of a Host header or setting, without the port."""
    name = host.strip().lower()
    if name.count(":") == 1 or name.startswith("["):
        name = re.sub(r":\d*$", "", name)
    name = name.removeprefix("[").removesuffix("]").removesuffix(".")
    with suppress(ValueError):
        return str(ip_address(name))
    return name


def is_ip_literal(host: str) -> bool:
    """Return whether the Host header is a literal IP address. Such a host is safe from
    DNS rebinding attacks.
    """
    try:
        ip_address(normalize_host_name(host))
    except ValueError:
        return False
    return True


class TrustedProxies:
    """Determines a client's real IP address behind reverse proxies, for rate limiting.

    Each proxy appends the address of its own client to the X-Forwarded-For header.
    Earlier entries may be forged. The client's address is therefore the last entry that
    is not a trusted proxy.
    """

    def __init__(self, networks: Iterable[str]) -> None:
        """`networks` lists the trusted proxies as IP addresses or CIDR ranges."""
        self._proxy_ip_ranges = [
            ip_network(network, strict=False) for network in networks
        ]

    def client_address(self, remote: str, request: HttpRequest) -> str:
        """Return the client's address, given the address of the connection."""
        client = _parse_ip_address(remote) if self._proxy_ip_ranges else None
        if client is None:
            return remote
        hops = request.headers.get("x-forwarded-for", "").split(",")
        for hop in reversed(hops[-MAX_FORWARDED_FOR_ENTRIES:]):
            is_trusted = any(client in network for network in self._proxy_ip_ranges)
            if not is_trusted or (hop_address := _parse_ip_address(hop)) is None:
                break
            client = hop_address
        return str(client)


def _parse_ip_address(text: str) -> IPv4Address | IPv6Address | None:
    """Parse an IP address, or return None. Some proxies append a port, and dual-stack
    sockets report IPv4-mapped IPv6 addresses; both are normalised.
    """
    try:
        address = ip_address(normalize_host_name(text))
    except ValueError:
        return None
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return mapped or address


class OriginPolicy:
    """Checks request origins, to protect the node from foreign web pages (CSRF, CORS).

    Clients other than browsers send no Origin header and are not restricted. A browser
    makes a CORS preflight request before it lets a page send JSON to another origin. It
    makes no preflight request for plain text, form data or a missing content type.
    Those requests are therefore accepted only from the node's own pages and from the
    origins in `[rpc] cors_origins`.

    The JSON content types are listed explicitly, because browsers also skip the
    preflight for some types that end in "+json". Source: the Fetch standard,
    "CORS-safelisted request-header", and its exceptions.
    """

    def __init__(
        self,
        listed: Iterable[str],
        is_extra_origin_allowed: Callable[[str], bool] = lambda _: False,
    ) -> None:
        """`listed` holds the allowed origins from the settings.
        `is_extra_origin_allowed` is a predicate that can allow further origins.
        """
        self._is_extra_origin_allowed = is_extra_origin_allowed
        self._allowed_origins = frozenset(
            origin for entry in listed for origin in _expand_cors_origin_entry(entry)
        )
        self._warned_origins: set[str] = set()

    def passes_csrf_check(self, request: HttpRequest) -> bool:
        """Return whether the request passes the CSRF check."""
        if request.method in SAFE_HTTP_METHODS or self.is_from_trusted_origin(request):
            return True
        content_type = request.headers.get("content-type", "").partition(";")[0]
        return content_type.strip().lower() in JSON_CONTENT_TYPES

    def is_from_trusted_origin(self, request: HttpRequest) -> bool:
        """Return whether the request's origin is trusted.

        Three kinds of client are trusted: programs other than browsers, this node's own
        web pages, and pages from the origins that the settings allow.
        """
        origin = request.headers.get("origin")
        if not origin:
            site = request.headers.get("sec-fetch-site")
            return (
                site not in CROSS_ORIGIN_SEC_FETCH_VALUES
                or WILDCARD in self._allowed_origins
            )
        is_same_origin = (
            origin.partition("://")[2].lower()
            == request.headers.get("host", "").lower()
        )
        return is_same_origin or self.is_origin_listed(origin)

    def is_origin_listed(self, origin: str) -> bool:
        """Return whether the settings allow pages of this origin."""
        is_listed = (
            WILDCARD in self._allowed_origins or origin.lower() in self._allowed_origins
        )
        return is_listed or self._is_extra_origin_allowed(origin)

    def add_cors_headers(self, request: HttpRequest, answer: HttpResponse) -> None:
        """Add the CORS headers that let pages of an allowed origin read the response.
        Error responses get these headers too.
        """
        answer.headers["Vary"] = "Origin"
        origin = request.headers.get("origin")
        if origin and origin.isascii() and self.is_origin_listed(origin):
            answer.headers["Access-Control-Allow-Origin"] = origin
            if "Retry-After" in answer.headers:
                answer.headers["Access-Control-Expose-Headers"] = "Retry-After"

    def preflight_response(self, request: HttpRequest) -> HttpResponse:
        """Return the response to a browser's CORS preflight request."""
        request_headers = request.headers
        origin = request_headers.get("origin", "")
        if not self.is_from_trusted_origin(request):
            self._warn_refused_origin(origin)
            return HttpResponse(204)
        requested_headers = request_headers.get("access-control-request-headers", "")
        requested_headers = requested_headers if requested_headers.isascii() else ""
        headers = {
            "Access-Control-Allow-Methods": "POST",
            "Access-Control-Allow-Headers": requested_headers
            or "Authorization, Content-Type",
            "Access-Control-Max-Age": "600",
        }
        if "access-control-request-private-network" in request_headers:
            headers["Access-Control-Allow-Private-Network"] = "true"
        return HttpResponse(204, headers=headers)

    def _warn_refused_origin(self, origin: str) -> None:
        """Log a warning that says which setting would allow the refused origin. The
        browser's own CORS error does not tell the user this.
        """
        if (
            origin in self._warned_origins
            or len(self._warned_origins) >= MAX_REFUSED_ORIGIN_WARNINGS
        ):
            return
        self._warned_origins.add(origin)
        logger.warning(
            "a web page of %s may not call this node: list its origin in [rpc] "
            "cors_origins (chandlery dev --cors ORIGIN) if it should",
            truncate_for_error(origin),
        )


def _expand_cors_origin_entry(entry: str) -> tuple[str, ...]:
    """Return the Origin header values that one `cors_origins` entry allows. A path in
    the entry is ignored, and an entry without a scheme allows both http and https.
    """
    scheme, separator, rest = entry.strip().lower().rpartition("://")
    authority = rest.partition("/")[0]
    if separator:
        return (f"{scheme}://{authority}",)
    return (
        (authority,)
        if authority in (WILDCARD, "null")
        else (f"http://{authority}", f"https://{authority}")
    )


READ_METHOD_PREFIXES = (
    "eth_get",
    "eth_block",
    "eth_base",
    "eth_blob",
    "eth_fee",
    "eth_gas",
    "eth_max",
    "eth_call",
    "eth_chainId",
    "eth_config",
    "eth_createAccessList",
    "eth_syncing",
    "eth_estimateGas",
    "eth_simulateV1",
    "net_version",
    "web3_",
    "qbft_getCommitCertificate",
    "qbft_getValidatorsByBlockNumber",
    "qbft_getReceiptProof",
    "chandlery_publicNodes",
    "chandlery_getTransactionStatus",
    "chandlery_getPreimage",
)
"""Name prefixes of the read-only methods that the public port serves."""
SEND_TRANSACTION_METHOD = "eth_sendRawTransaction"
FILTER_METHOD_PREFIX = "eth_getFilter"
"""Name prefix of the methods that poll log filters. The public port does not offer
these methods. A node keeps a limited number of filters, and anonymous clients could use
them all up.
"""


class CertificateUnusable(Exception):
    """The public port's TLS certificate is unusable. The message gives the reason."""

    exit_code = 3


def select_public_rpc_methods(methods: Iterable[str]) -> list[str]:
    """Select the methods that the public port serves: reading the chain and sending
    signed transactions.

    Traces, the transaction pool and peer information are served only on the operator's
    private port, which may require a token.
    """
    return [
        name
        for name in methods
        if name == SEND_TRANSACTION_METHOD
        or (
            name.startswith(READ_METHOD_PREFIXES)
            and not name.startswith(FILTER_METHOD_PREFIX)
        )
    ]


def public_port_settings(rpc: RpcConfig, public: PublicRpcConfig) -> RpcConfig:
    """Return the server settings for the public JSON-RPC port.

    The size limits are copied from the operator's private port. The public port accepts
    any origin and host name, and needs no token.
    """
    return replace(
        rpc,
        host=public.host,
        port=public.port,
        token="",
        allowed_hosts=("*",),
        cors_origins=("*",),
        rate_per_s=public.rate_per_s,
        trusted_proxies=public.trusted_proxies,
    )


class AutoReloadingCertificate:
    """A TLS context that reloads its certificate when the files on disk change."""

    def __init__(self, directory: Path, public: PublicRpcConfig) -> None:
        """Load the certificate, resolving relative paths against `directory`. Raises
        CertificateUnusable.
        """
        self._cert_and_key_paths = (
            directory / public.certificate,
            directory / public.key,
        )
        self._file_mtimes = self._read_mtimes()
        self._latest_tls_context = self._load_tls_context()
        self.listener_tls_context = self._load_tls_context()
        """The TLS context to listen with. On each handshake, its SNI callback switches
        the connection to the newest certificate.
        """
        self.listener_tls_context.sni_callback = self._on_sni

    def _on_sni(self, connection: ssl.SSLObject, _: str | None, __: object) -> None:
        mtimes = self._read_mtimes()
        if mtimes != self._file_mtimes:
            try:
                self._latest_tls_context = self._load_tls_context()
            # A certificate renewal may still be writing the files.
            except CertificateUnusable as error:
                logger.warning("%s; the former certificate is still used", error)
            else:
                self._file_mtimes = mtimes
                logger.info("the certificate was renewed")
        connection.context = self._latest_tls_context

    def _read_mtimes(self) -> tuple[int, ...]:
        try:
            return tuple(path.stat().st_mtime_ns for path in self._cert_and_key_paths)
        except OSError:
            return ()

    def _load_tls_context(self) -> ssl.SSLContext:
        certificate, key = self._cert_and_key_paths
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        try:
            context.load_cert_chain(certificate, key, password=_reject_encrypted_key)
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or str(error)
            if isinstance(error, ssl.SSLError):
                reason = "they do not match, or are not PEM files"
            raise CertificateUnusable(
                f"[public] certificate {certificate} and key {key} cannot be used: "
                f"{reason}"
            ) from None
        return context


def _reject_encrypted_key() -> str:
    raise ValueError("the key is encrypted")


RPC_PATHS = ("/", "/ws")
MIN_TOKEN_CHARACTERS = 16


class BearerTokenTooShort(Exception):
    """The configured bearer token is so short that it could be guessed."""

    exit_code = 2


class BearerTokenAuth:
    """The bearer token that protects a JSON-RPC port. If it is empty, no token is
    required.

    Clients send `Authorization: Bearer TOKEN` with each POST and when they open a
    WebSocket. A client that takes only a URL can use `http://token:TOKEN@HOST:PORT`
    instead. A development chain lets any client change its state, so it needs a token
    to listen on an address other than loopback. The node's static web pages contain no
    chain data and are served without the token.
    """

    def __init__(self, token: str) -> None:
        """Raise BearerTokenTooShort if the token is set but too short."""
        if token and len(token) < MIN_TOKEN_CHARACTERS:
            raise BearerTokenTooShort(
                f"[rpc] token: at least {MIN_TOKEN_CHARACTERS} characters, "
                f"not {len(token)}"
            )
        self._expected_bearer_auth = f"Bearer {token}".encode() if token else b""
        self._expected_basic_auth = b"Basic " + base64.b64encode(
            f"token:{token}".encode()
        )

    def unauthorized_response(self, request: HttpRequest) -> HttpResponse | None:
        """Return a 401 response if the request lacks a required token, else None."""
        if not self._expected_bearer_auth or request.method == "OPTIONS":
            return None
        if request.path not in RPC_PATHS:
            return None
        credentials = request.headers.get("authorization", "").encode(HEADER_ENCODING)
        valid_headers = self._expected_bearer_auth, self._expected_basic_auth
        if any(hmac.compare_digest(credentials, header) for header in valid_headers):
            return None
        message = (
            "this node requires a token: send the header Authorization: Bearer TOKEN"
        )
        response = error_response(401, message, UNAUTHORIZED)
        # Two headers, because browsers read only the first challenge of each. Basic
        # makes a browser ask for the token, on behalf of the node's web pages.
        response.headers["WWW-Authenticate"] = "Bearer"
        response.headers["www-authenticate"] = 'Basic realm="chandlery"'
        return response


SHOP_SETTINGS_FILE = "shop.json"
MAX_SHOP_SETTINGS_BYTES = 64 * 1024
MAX_FALLBACK_NODES = 64
_ORIGIN_PATTERN = re.compile(
    r"(https?://(\[[0-9a-f:.]+\]|[\w.-]+)(?::[0-9]{1,5})?)/?", re.ASCII
)


class FallbackNodesForWebPages:
    """The fallback nodes for this node's web pages. A page switches to one of them if
    this node fails.

    Their URLs are read from `shop.json` in the node's directory: {"address": ...,
    "block": ..., "nodes": [{"name": "node2", "url": "http://..."}]}. The pages'
    Content-Security-Policy allows requests to these URLs. Nodes on the same machine
    accept cross-origin requests from each other's pages. A node on another machine must
    be reached on its public port.
    """

    def __init__(self, directory: Path | None) -> None:
        self._shop_settings_path = (
            None if directory is None else directory / SHOP_SETTINGS_FILE
        )
        self._file_mtime = 0
        self.origins: tuple[str, ...] = ()
        """The web origins of the other nodes in `shop.json`, validated so that they are
        safe to put into an HTTP header.
        """
        self._local_origins: frozenset[str] = frozenset()

    def reload_origins_if_changed(self) -> None:
        """Reload the node URLs from `shop.json` if that file has changed."""
        if self._shop_settings_path is None:
            return
        try:
            mtime_ns = os.stat(self._shop_settings_path).st_mtime_ns
        except OSError:
            mtime_ns = 0
        if mtime_ns != self._file_mtime:
            self._file_mtime = mtime_ns
            matches = self._parse_fallback_node_urls() if mtime_ns else []
            self.origins = tuple(match[1] for match in matches)
            loopback_matches = (
                match for match in matches if is_loopback_host(match[2].strip("[]"))
            )
            self._local_origins = frozenset(match[1] for match in loopback_matches)

    def is_local_origin(self, origin: str) -> bool:
        """Return whether the web origin belongs to another node on this machine. Only
        the nodes listed in `shop.json` are considered.
        """
        self.reload_origins_if_changed()
        return origin.lower() in self._local_origins

    def _parse_fallback_node_urls(self) -> list[re.Match[str]]:
        assert self._shop_settings_path is not None
        try:
            nodes: Any = read_json(self._shop_settings_path, MAX_SHOP_SETTINGS_BYTES)[
                "nodes"
            ][:MAX_FALLBACK_NODES]
            matches = [
                _ORIGIN_PATTERN.fullmatch(str(node["url"]).lower()) for node in nodes
            ]
        except UnreadableInputError, LookupError, TypeError:
            return []  # The file is missing or invalid, so no other nodes are known.
        return [match for match in matches if match is not None]
