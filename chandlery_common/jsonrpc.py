"""A minimal blocking JSON-RPC client over HTTP, with errors that say what to do next.

    height = int(call("http://127.0.0.1:8545", "eth_blockNumber"), 16)

It is meant for commands and tests. Code that sends many requests or needs persistent
connections has its own client.
"""

import json
import os
from http import HTTPStatus
from typing import Any

from chandlery.common.commands import CommandError, ExitCode
from chandlery.common.documents import (
    MAX_NESTING_DEPTH,
    UnreadableInputError,
    parse_json,
)
from chandlery.common.endpoints import (
    NODE_URL_ENV_VAR,
    is_private_host,
    parse_endpoint_url,
)
from chandlery.common.http_client import (
    MAX_RESPONSE_BYTES,
    ResponseTooLargeError,
    fetch,
)
from chandlery.common.redaction import redact_url
from chandlery.common.rpc_limits import parse_retry_after_s

REQUEST_TIMEOUT_S = 10.0
RPC_TOKEN_ENV_VAR = "CHANDLERY_RPC_TOKEN"


class RpcResponseError(CommandError):
    """A JSON-RPC error response, with its code, message and data. `status` is the HTTP
    status, and `retry_after_s` is the wait that the server asked for, if any.
    """

    def __init__(
        self,
        method: str,
        error: Any,
        status: int = HTTPStatus.OK,
        retry_after_s: float | None = None,
    ) -> None:
        self.status = status
        self.retry_after_s = retry_after_s
        error_fields = error if isinstance(error, dict) else {"message": error}
        self.code = error_fields.get("code")
        self.message = str(error_fields.get("message"))
        self.data = error_fields.get("data")
        super().__init__(f"{method}: {self.message}", ExitCode.CHECK_FAILED)


class NoResponseError(CommandError, ConnectionError):
    """No valid JSON-RPC response was received from the URL.

    `reason` is the connection error, if there was one. `status` is the HTTP status, if
    a server responded with an HTTP error, and `retry_after_s` is the wait that the
    server asked for, if any.
    """

    def __init__(
        self,
        message: str,
        exit_code: ExitCode = ExitCode.CHECK_FAILED,
        *,
        reason: str = "",
        status: int = 0,
        retry_after_s: float | None = None,
    ) -> None:
        super().__init__(message, exit_code)
        self.reason = reason
        self.retry_after_s = retry_after_s
        self.status = status


def call(
    url: str,
    method: str,
    *params: Any,
    timeout_s: float = REQUEST_TIMEOUT_S,
    max_bytes: int = MAX_RESPONSE_BYTES,
    depth: int = MAX_NESTING_DEPTH,
    token: str | None = None,
) -> Any:
    """Call a JSON-RPC method and return its result.

    `max_bytes` and `depth` limit the size and nesting of the response.

    `token` is the bearer token configured in the node's `[rpc]` settings. Without this
    argument, the token comes from the environment variable CHANDLERY_RPC_TOKEN. A token
    from the environment is sent only to local or private hosts, and to the URL in
    CHANDLERY_ENDPOINT.

    Raises NoResponseError if no response arrives, RpcResponseError for an error
    response, and UnreadableInputError if `url` is invalid.
    """
    body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": list(params)}
    url = parse_endpoint_url(url)
    display_url = redact_url(url)
    try:
        response = fetch(
            url,
            json.dumps(body).encode(),
            timeout_s=timeout_s,
            max_bytes=max_bytes,
            token=_auth_token_for_url(url) if token is None else token,
        )
    except ResponseTooLargeError as error:
        raise NoResponseError(f"{display_url}: {error}") from None
    except OSError as error:
        raise NoResponseError(
            f"no node answers at {display_url} ({error}): is it running, and is this "
            "its JSON-RPC address? `chandlery network status DIR` lists them",
            reason=str(error),
        ) from None
    status = response.status
    wait_s = parse_retry_after_s(response.headers.get("Retry-After", ""))
    if status == HTTPStatus.UNAUTHORIZED:
        token_hint = f"{display_url} requires a token: set {RPC_TOKEN_ENV_VAR}"
        raise NoResponseError(token_hint, ExitCode.USAGE_ERROR, status=status)
    # Hosted nodes may send a JSON-RPC error together with an HTTP error status.
    if not response.is_success and b'"error"' not in response.body:
        message = f"{display_url} answered {status} {response.reason}"
        raise NoResponseError(
            message, ExitCode.USAGE_ERROR, status=status, retry_after_s=wait_s
        )
    reply = _parse_response(response.body, display_url, depth)
    if not isinstance(reply, dict) or not reply.keys() & {"result", "error"}:
        raise NoResponseError(f"{display_url} does not speak JSON-RPC")
    if reply.get("error"):
        raise RpcResponseError(method, reply["error"], status, wait_s)
    return reply.get("result")


def _auth_token_for_url(url: str) -> str | None:
    is_token_target = is_private_host(url) or url == os.environ.get(NODE_URL_ENV_VAR)
    return os.environ.get(RPC_TOKEN_ENV_VAR) if is_token_target else None


def _parse_response(data: bytes, display_url: str, depth: int) -> Any:
    try:
        return parse_json(data, f"the answer of {display_url}", depth)
    except UnreadableInputError as error:
        is_non_json = not data.lstrip().startswith(b"{")
        hint = (
            f": is {display_url} the JSON-RPC address of a node?" if is_non_json else ""
        )
        raise NoResponseError(f"{error}{hint}") from None
