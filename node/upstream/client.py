"""A batching JSON-RPC client for one node of another chain.

    calls = [("eth_getBalance", [at, "0x7"]), ("eth_getCode", [at, "0x7"])]
    [balance, code] = await client.request(calls)

Each call gets its own result or its own error. RemoteChainError means that there was no
JSON-RPC response at all. The client repeats nothing but a batch that was too large for
the node, because only its caller knows how long it can wait.
"""

import contextlib
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeAlias
from urllib.parse import unquote, urlsplit

import aiohttp
import orjson

from chandlery.common.endpoints import is_private_host
from chandlery.common.redaction import redact_url, redact_urls_in_text
from chandlery.node.execution.dev import RemoteChainError

RpcRequest: TypeAlias = tuple[str, list[Any]]
"""A JSON-RPC request: the method name and its parameters."""

MAX_REQUESTS_PER_BATCH = 100
MAX_RESPONSE_BYTES = 250_000_000
MAX_RETRY_AFTER_S = 60.0
TRANSIENT_STATUSES = frozenset({502, 503, 504, 520, 522, 524})
BATCH_REFUSED_STATUSES = frozenset({400, 405, 413, 422})
BATCH_REFUSED_ERROR_CODE = -32600
LIMIT_EXCEEDED_ERROR_CODE = -32005
MAX_ERROR_DATA_DEPTH = 32
"""Anything nested deeper in an upstream error's `data` is masked as a whole."""
MIN_SECRET_LENGTH_TO_MASK = 8
"""Minimum length of a secret, such as an API key. Error messages mask any part of the
upstream URL or of a header value that is at least this long. Shorter parts, such as
"v3", stay visible.
"""


@dataclass(frozen=True, slots=True)
class RpcFailure:
    """A JSON-RPC error response to one request."""

    code: int
    message: str
    data: Any = None
    retry_after_s: float | None = None
    """None unless the node asks to send the request again later. The value is 0 if the
    node does not say when.
    """


class NodeUnreachable(RemoteChainError):
    """The upstream node does not respond."""


class NoResponse(NodeUnreachable):
    """A server accepted the connection, but no response of the node came back. The node
    may have executed the requests.
    """


class AccessDenied(RemoteChainError):
    """The node refuses the client's credentials."""


class _BatchTooLarge(Exception):
    """The node does not accept a batch of this size."""


class UpstreamClient:
    """A client for one node. It connects on the first request."""

    def __init__(
        self,
        url: str,
        timeout_s: float,
        headers: Mapping[str, str] | None = None,
        secrets: Iterable[str] = (),
    ) -> None:
        """Errors show neither the parts of the URL nor the `secrets`."""
        self.url = url
        self.masked_url = redact_url(url)
        self.timeout_s = timeout_s
        self._headers = {"Content-Type": "application/json", **(headers or {})}
        self._secrets = _secrets_to_mask(url, secrets)
        self._batch_size = MAX_REQUESTS_PER_BATCH
        self._session: aiohttp.ClientSession | None = None

    @property
    def session(self) -> aiohttp.ClientSession:
        """The HTTP connections to the node. Use them on one event loop only."""
        if self._session is None:
            self._session = aiohttp.ClientSession(
                headers=self._headers,
                timeout=aiohttp.ClientTimeout(self.timeout_s),
                trust_env=not is_private_host(self.url),
            )
        return self._session

    async def disconnect(self) -> None:
        """Close the connections."""
        if self._session is not None:
            await self._session.close()

    async def request(self, requests: Sequence[RpcRequest]) -> list[Any]:
        """Return each request's result or RpcFailure. Raises RemoteChainError."""
        results: list[Any] = []
        while len(results) < len(requests):
            batch = requests[len(results) : len(results) + self._batch_size]
            try:
                results += await self._send_batch(batch)
            except _BatchTooLarge:
                self._batch_size = max(1, len(batch) // 2)
        return results

    async def _send_batch(self, requests: Sequence[RpcRequest]) -> list[Any]:
        rows = [
            {"jsonrpc": "2.0", "id": index, "method": method, "params": params}
            for index, (method, params) in enumerate(requests)
        ]
        is_batch = len(rows) > 1
        status, body, wait_s = await self._exchange(rows if is_batch else rows[0])
        if status in TRANSIENT_STATUSES and wait_s is None:
            raise NoResponse(f"{self.masked_url} answers {status}")
        responses = body if is_batch else [body]
        is_denied = status in (401, 403)
        if not is_denied and _is_complete_response(responses, len(rows)):
            results: list[Any] = [None] * len(rows)
            for response in responses:
                error = response.get("error")
                results[response["id"]] = (
                    self._parse_failure(error, wait_s) if error else response["result"]
                )
            return results
        # Proxies refuse a whole message with a bare error, or without the request's id.
        error = {"code": LIMIT_EXCEEDED_ERROR_CODE, "message": f"HTTP {status}"}
        if isinstance(body, dict) and "result" not in body:
            error = body.get("error") or body
        elif wait_s is None:
            error = {}
        failure = self._parse_failure(error, wait_s)
        is_about_size = wait_s is None and "batch" in failure.message.lower()
        if failure.retry_after_s is not None and not is_about_size:
            return [failure] * len(rows)
        if is_denied:
            raise AccessDenied(f"{self.masked_url} answers {status}")
        if is_batch and (status in BATCH_REFUSED_STATUSES or _is_batch_refused(body)):
            raise _BatchTooLarge
        raise RemoteChainError(
            f"{self.masked_url} does not answer as an Ethereum node does (HTTP "
            f"{status}): is it the address of a JSON-RPC server?"
        )

    def _parse_failure(self, error: Any, wait_s: float | None = None) -> RpcFailure:
        table = error if isinstance(error, Mapping) else {"message": str(error)}
        code = table.get("code")
        failure = RpcFailure(
            code if type(code) is int else -32000,
            _mask_secrets(str(table.get("message", "no reason given")), self._secrets),
            _mask_secrets(table.get("data"), self._secrets),
            wait_s,
        )
        if wait_s is None and self._is_transient(failure):
            return replace(failure, retry_after_s=0.0)
        return failure

    def _is_transient(self, failure: RpcFailure) -> bool:
        """Return whether an error without an HTTP status asks to try again later."""
        return failure.code == LIMIT_EXCEEDED_ERROR_CODE

    async def _exchange(self, message: Any) -> tuple[int, Any, float | None]:
        """Send a request or batch. Return the HTTP status, the parsed body or None, and
        the seconds that the node asks to wait or None. Raises NodeUnreachable.
        """
        try:
            async with self.session.post(self.url, data=orjson.dumps(message)) as reply:
                body = await _read_response_body(reply)
        except TimeoutError:
            raise self._timeout_error() from None
        except aiohttp.ClientConnectorCertificateError:
            raise NodeUnreachable(
                f"{self.masked_url} has a TLS certificate that is not trusted"
            ) from None
        except aiohttp.ClientConnectorError as error:
            error_code = error.os_error.errno
            reason = os.strerror(error_code) if error_code else "no connection"
            raise NodeUnreachable(
                f"no node answers at {self.masked_url} ({reason}): is it running, and "
                "is this its JSON-RPC address?"
            ) from None
        except aiohttp.ClientError, OSError:
            raise NoResponse(f"{self.masked_url} closes the connection") from None
        try:
            return reply.status, orjson.loads(body), _retry_after_s(reply)
        except ValueError:
            return reply.status, None, _retry_after_s(reply)

    def _timeout_error(self) -> NoResponse:
        return NoResponse(
            f"{self.masked_url} does not answer within {self.timeout_s:g} s"
        )


def _secrets_to_mask(url: str, others: Iterable[str]) -> list[str]:
    parts = urlsplit(url)
    secrets = re.split(r"[/&=]", f"{parts.path}/{parts.query}")
    secrets += [parts.username or "", parts.password or ""]
    secrets += [*map(unquote, secrets), *others]
    # Mask the longest first, because one secret may contain another.
    secrets.sort(key=len, reverse=True)
    return [part for part in secrets if len(part) >= MIN_SECRET_LENGTH_TO_MASK]


def _mask_secrets(value: Any, secrets: Sequence[str], depth: int = 0) -> Any:
    """Return a JSON value with URLs and `secrets` masked in all of its strings."""
    if depth > MAX_ERROR_DATA_DEPTH:
        return "***"
    if isinstance(value, list):
        return [_mask_secrets(item, secrets, depth + 1) for item in value]
    if isinstance(value, dict):
        return {
            _mask_secrets(key, secrets): _mask_secrets(item, secrets, depth + 1)
            for key, item in value.items()
        }
    if isinstance(value, str):
        if re.fullmatch("0x[0-9a-fA-F]*", value):
            # Revert data may contain a secret's digits by chance, and must stay valid.
            return "***" if value in secrets or value[2:] in secrets else value
        value = redact_urls_in_text(value)
        for secret in secrets:
            value = value.replace(secret, "***")
    return value


async def _read_response_body(response: aiohttp.ClientResponse) -> bytes:
    chunks = []
    size = 0
    async for chunk in response.content.iter_any():
        chunks.append(chunk)
        size += len(chunk)
        if size > MAX_RESPONSE_BYTES:
            raise RemoteChainError(
                f"a response has more than {MAX_RESPONSE_BYTES:,} bytes"
            )
    return b"".join(chunks)


def _is_batch_refused(response: Any) -> bool:
    """Return whether a response body rejects a whole JSON-RPC batch.

    Most nodes send a single error object. geth and Erigon wrap it in an array.
    """
    if not isinstance(response, list):
        return isinstance(response, dict)
    errors = [item.get("error") for item in response if isinstance(item, dict)]
    codes = {error.get("code") for error in errors if isinstance(error, dict)}
    return len(response) == 1 and codes == {BATCH_REFUSED_ERROR_CODE}


def _is_complete_response(responses: Any, count: int) -> bool:
    """Return whether `responses` holds one JSON-RPC response per request."""
    if not isinstance(responses, list) or len(responses) != count:
        return False
    if not all(isinstance(item, dict) for item in responses):
        return False
    if count == 1 and responses[0].get("id", 0) is None:  # An error may have a null id.
        responses[0]["id"] = 0
    ids = {item["id"] for item in responses if type(item.get("id")) is int}
    return ids == set(range(count)) and all(
        "result" in item or item.get("error") for item in responses
    )


def _retry_after_s(reply: aiohttp.ClientResponse) -> float | None:
    with contextlib.suppress(KeyError, ValueError):
        return max(0.0, min(float(reply.headers["Retry-After"]), MAX_RETRY_AFTER_S))
    return 0.0 if reply.status == 429 else None
