"""The JSON-RPC client of the shop's commands. Every failure is raised as a ShopError
that names the endpoint.
"""

import re
import time
from typing import Any

from chandlery.common.documents import UnreadableInputError
from chandlery.common.endpoints import parse_endpoint_url
from chandlery.common.jsonrpc import NoResponseError, RpcResponseError, call
from chandlery.common.redaction import redact_url
from chandlery.common.rpc_limits import (
    HTTP_TOO_MANY_REQUESTS,
    TRANSIENT_LIMIT_KINDS,
    Backoff,
    CallRateLimiter,
    classify_limit_error,
)

_HEX_QUANTITY_PATTERN = re.compile(r"0x[0-9a-fA-F]{1,64}")


class ShopError(Exception):
    """A user-facing error, printed as one line that says what to do next."""

    def __init__(self, message: str, exit_code: int = 1) -> None:
        super().__init__(message)
        self.exit_code = exit_code


EXIT_USAGE = 2


class RpcRejectedError(ShopError):
    """The node returned a JSON-RPC error. `data` is the error's hex payload, such as a
    contract's revert data.
    """

    def __init__(self, message: str, data: object) -> None:
        super().__init__(message)
        self.error_data_hex = data if isinstance(data, str) else ""


class JsonRpcClient:
    """A client for one endpoint. `timeout_s` applies to each request.

    A call waits up to `patience_s` for a rate limit or a full transaction pool to pass.
    If `calls_per_s` is set, the client stays within that rate.
    """

    def __init__(
        self,
        url: str,
        timeout_s: float = 10.0,
        patience_s: float = 0.0,
        calls_per_s: int = 0,
    ) -> None:
        self._retry_timeout_s = patience_s
        self._rate_limiter = CallRateLimiter(calls_per_s) if calls_per_s > 0 else None
        try:
            self.url = parse_endpoint_url(url)
        except UnreadableInputError as error:
            raise ShopError(str(error), EXIT_USAGE) from None
        self._redacted_url = redact_url(url)
        self._timeout_s = timeout_s

    def call(self, method: str, *parameters: object) -> Any:
        """Call a method and return its result.

        Raises RpcRejectedError for an error response, and ShopError if the endpoint is
        unreachable.
        """
        try:
            return self._call_with_retries(method, parameters)
        except RpcResponseError as error:
            message = f"{self._redacted_url} refused {method}: {error.message}"
            raise RpcRejectedError(message, error.data) from None
        except NoResponseError as error:
            raise ShopError(self._describe_error(error)) from None

    def _call_with_retries(self, method: str, parameters: tuple[object, ...]) -> Any:
        backoff = Backoff(self._retry_timeout_s)
        while True:
            if self._rate_limiter is not None:
                time.sleep(self._rate_limiter.required_wait_s())
                self._rate_limiter.record_sent_calls()
            try:
                return call(self.url, method, *parameters, timeout_s=self._timeout_s)
            except (RpcResponseError, NoResponseError) as error:
                is_transient = error.status == HTTP_TOO_MANY_REQUESTS or (
                    isinstance(error, RpcResponseError)
                    and classify_limit_error(error.code, error.message)
                    in TRANSIENT_LIMIT_KINDS
                )
                wait_s = backoff.next_wait_s(error.retry_after_s)
                if not is_transient or wait_s is None:
                    raise
            time.sleep(wait_s)

    def _describe_error(self, error: NoResponseError) -> str:
        if error.status == HTTP_TOO_MANY_REQUESTS:
            return f"{self._redacted_url} answers HTTP 429: its rate limit is used up"
        if error.status:
            return (
                f"{self._redacted_url} answers HTTP {error.status}: does it speak "
                "JSON-RPC?"
            )
        if error.reason:
            return (
                f"{self._redacted_url} does not answer ({error.reason}): is the "
                "network up?"
            )
        message = str(error)
        is_explained = "speak JSON-RPC" in message
        return message if is_explained else f"it does not speak JSON-RPC: {message}"


def call_rpc_for_integer(rpc: JsonRpcClient, method: str, *parameters: object) -> int:
    """Call a method that returns a hex quantity. Raises ShopError for other results."""
    result = rpc.call(method, *parameters)
    if not isinstance(result, str) or not _HEX_QUANTITY_PATTERN.fullmatch(result):
        raise ShopError(f"{method} did not return a number: is it an Ethereum node?")
    return int(result, 16)
