"""A minimal blocking JSON-RPC client over HTTP, with errors that say what to do next.

    height = int(call("http://127.0.0.1:8545", "eth_blockNumber"), 16)

It is meant for commands and tests. Code that sends many requests or needs persistent
connections has its own client.
"""

import json
import os
import urllib.error
from http import HTTPStatus
from http.client import HTTPException
from typing import Any

from chandlery.common.commands import CommandError, Exit
from chandlery.common.documents import MAX_DEPTH, Unreadable, parse_json
from chandlery.common.endpoints import VARIABLE, endpoint_url, is_near, open_url, post
from chandlery.common.rpc_limits import retry_after_s
from chandlery.common.showing import shown_url

TIMEOUT_S = 10.0
MAX_ANSWER_BYTES = 16 * 1024 * 1024
TOKEN_VARIABLE = "CHANDLERY_RPC_TOKEN"


class RpcAnswerError(CommandError):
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
        said = error if isinstance(error, dict) else {"message": error}
        self.code = said.get("code")
        self.message = str(said.get("message"))
        self.data = said.get("data")
        super().__init__(f"{method}: {self.message}", Exit.CHECK_FAILED)


class NoAnswer(CommandError, ConnectionError):
    """No valid JSON-RPC response was received from the URL.

    `reason` is the connection error, if there was one. `status` is the HTTP status, if
    a server responded with an HTTP error, and `retry_after_s` is the wait that the
    server asked for, if any.
    """

    def __init__(
        self,
        message: str,
        exit_code: Exit = Exit.CHECK_FAILED,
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
    timeout_s: float = TIMEOUT_S,
    most_bytes: int = MAX_ANSWER_BYTES,
    depth: int = MAX_DEPTH,
    token: str | None = None,
) -> Any:
    """Call a JSON-RPC method and return its result.

    `most_bytes` and `depth` limit the size and nesting of the response.

    `token` is the bearer token configured in the node's `[rpc]` settings. Without this
    argument, the token comes from the environment variable CHANDLERY_RPC_TOKEN. A token
    from the environment is sent only to local or private hosts, and to the URL in
    CHANDLERY_ENDPOINT.

    Raises NoAnswer if no response arrives, RpcAnswerError for an error response, and
    Unreadable if `url` is invalid.
    """
    body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": list(params)}
    url = endpoint_url(url)
    request = post(url, json.dumps(body).encode())
    if token := _token_for(url) if token is None else token:
        request.add_unredirected_header("Authorization", f"Bearer {token}")
    shown, status, wait_s = shown_url(url), int(HTTPStatus.OK), None
    try:
        with open_url(request, timeout_s) as response:
            data = response.read(most_bytes + 1)
    except urllib.error.HTTPError as error:
        with error:
            data = error.read(most_bytes + 1)
        status, wait_s = error.code, retry_after_s(error.headers.get("Retry-After", ""))
        if status == HTTPStatus.UNAUTHORIZED:
            wanted = f"{shown} requires a token: set {TOKEN_VARIABLE}"
            raise NoAnswer(wanted, Exit.USAGE, status=error.code) from None
        # Hosted nodes may send a JSON-RPC error together with an HTTP error status.
        if b'"error"' not in data:
            refused = f"{shown} answered {error.code} {error.reason}"
            raise NoAnswer(
                refused, Exit.USAGE, status=status, retry_after_s=wait_s
            ) from None
    except (urllib.error.URLError, HTTPException, OSError, ValueError) as error:
        reason = str(getattr(error, "reason", error))
        raise NoAnswer(
            f"no node answers at {shown} ({reason}): is it running, and is this its "
            "JSON-RPC address? `chandlery network status DIR` lists them",
            reason=reason,
        ) from None
    answer = _parsed(data, shown, most_bytes, depth)
    if not isinstance(answer, dict) or not answer.keys() & {"result", "error"}:
        raise NoAnswer(f"{shown} does not speak JSON-RPC")
    if answer.get("error"):
        raise RpcAnswerError(method, answer["error"], status, wait_s)
    return answer.get("result")


def _token_for(url: str) -> str | None:
    is_meant = is_near(url) or url == os.environ.get(VARIABLE)
    return os.environ.get(TOKEN_VARIABLE) if is_meant else None


def _parsed(data: bytes, shown: str, most_bytes: int, depth: int) -> Any:
    if len(data) > most_bytes:
        raise NoAnswer(f"the answer of {shown} is larger than {most_bytes:,} bytes")
    try:
        return parse_json(data, f"the answer of {shown}", depth)
    except Unreadable as error:
        is_page = not data.lstrip().startswith(b"{")
        hint = f": is {shown} the JSON-RPC address of a node?" if is_page else ""
        raise NoAnswer(f"{error}{hint}") from None
