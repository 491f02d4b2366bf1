"""The JSON-RPC client of the shop's commands. Every failure is raised as a ShopError
that names the endpoint.
"""

import re
import time
from typing import Any

from chandlery.common.documents import Unreadable
from chandlery.common.endpoints import endpoint_url
from chandlery.common.jsonrpc import NoAnswer, RpcAnswerError, call
from chandlery.common.rpc_limits import (
    PASSING,
    TOO_MANY_REQUESTS,
    Backoff,
    Pace,
    limit_of,
)
from chandlery.common.showing import shown_url

_QUANTITY = re.compile(r"0x[0-9a-fA-F]{1,64}")


class ShopError(Exception):
    """A user-facing error, printed as one line that says what to do next."""

    def __init__(self, message: str, exit_code: int = 1) -> None:
        super().__init__(message)
        self.exit_code = exit_code


USAGE = 2
REFUSED_FOR_SAFETY = 3


class RpcRefusal(ShopError):
    """The node returned a JSON-RPC error. `data` is the error's hex payload, such as a
    contract's revert data.
    """

    def __init__(self, message: str, data: object) -> None:
        super().__init__(message)
        self.data = data if isinstance(data, str) else ""


class JsonRpc:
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
        self._patience_s = patience_s
        self._pace = Pace(calls_per_s) if calls_per_s > 0 else None
        try:
            self.url = endpoint_url(url)
        except Unreadable as error:
            raise ShopError(str(error), USAGE) from None
        self._shown = shown_url(url)
        self._timeout_s = timeout_s

    def call(self, method: str, *parameters: object) -> Any:
        """Call a method and return its result.

        Raises RpcRefusal for an error response, and ShopError if the endpoint is
        unreachable.
        """
        try:
            return self._patiently(method, parameters)
        except RpcAnswerError as error:
            refused = f"{self._shown} refused {method}: {error.message}"
            raise RpcRefusal(refused, error.data) from None
        except NoAnswer as error:
            raise ShopError(self._explained(error)) from None

    def _patiently(self, method: str, parameters: tuple[object, ...]) -> Any:
        backoff = Backoff(self._patience_s)
        while True:
            if self._pace is not None:
                time.sleep(self._pace.wait_s())
                self._pace.sent()
            try:
                return call(self.url, method, *parameters, timeout_s=self._timeout_s)
            except (RpcAnswerError, NoAnswer) as error:
                is_passing = error.status == TOO_MANY_REQUESTS or (
                    isinstance(error, RpcAnswerError)
                    and limit_of(error.code, error.message) in PASSING
                )
                wait_s = backoff.wait_s(error.retry_after_s)
                if not is_passing or wait_s is None:
                    raise
            time.sleep(wait_s)

    def _explained(self, error: NoAnswer) -> str:
        if error.status == TOO_MANY_REQUESTS:
            return f"{self._shown} answers HTTP 429: its rate limit is used up"
        if error.status:
            return f"{self._shown} answers HTTP {error.status}: does it speak JSON-RPC?"
        if error.reason:
            return f"{self._shown} does not answer ({error.reason}): is the network up?"
        said = str(error)
        is_whole = "speak JSON-RPC" in said
        return said if is_whole else f"it does not speak JSON-RPC: {said}"


def quantity(rpc: JsonRpc, method: str, *parameters: object) -> int:
    """Call a method that returns a hex quantity. Raises ShopError for other results."""
    answer = rpc.call(method, *parameters)
    if not isinstance(answer, str) or not _QUANTITY.fullmatch(answer):
        raise ShopError(f"{method} did not return a number: is it an Ethereum node?")
    return int(answer, 16)
