"""Runs a dev chain in a separate process, and sends it prepared JSON-RPC requests.

The client blocks and does no other work, so that it adds little to a round trip.
"""

import re
import socket
import subprocess
import threading
import time
from collections.abc import Sequence
from typing import Any
from urllib.parse import urlsplit

import orjson
import psutil

from chandlery.common.install_info import PYTHON_MODULE_COMMAND
from tools.sample_orders import CHAIN_ID

READ_BUFFER_BYTES = 1 << 16
RESPONSE_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 20.0
END_OF_HEADERS = b"\r\n\r\n"
CONTENT_LENGTH_PATTERN = re.compile(rb"content-length: (\d+)", re.IGNORECASE)


class DevChainClientError(Exception):
    """The chain returned an error or did not respond."""

    exit_code = 1


class BlockingRpcClient:
    """A blocking HTTP client that sends one request at a time over one connection."""

    def __init__(self, url: str) -> None:
        url_parts = urlsplit(url)
        self._host = f"{url_parts.hostname}:{url_parts.port}"
        address = (url_parts.hostname or "", url_parts.port or 0)
        self._socket = socket.create_connection(address, RESPONSE_TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def __enter__(self) -> BlockingRpcClient:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def post_request_body(self, body: bytes) -> bytes:
        """POST `body` and return the response body. Raises DevChainClientError."""
        head = (
            f"POST / HTTP/1.1\r\nHost: {self._host}\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
        )
        self._socket.sendall(head.encode() + body)
        response = b""
        while END_OF_HEADERS not in response:
            response += self._receive_chunk()
        headers, _, content = response.partition(END_OF_HEADERS)
        length = CONTENT_LENGTH_PATTERN.search(headers)
        if length is None:
            raise DevChainClientError(f"an answer without a length: {headers!r}")
        while len(content) < int(length[1]):
            content += self._receive_chunk()
        return content

    def call_rpc(self, method: str, *params: Any) -> Any:
        """Call a JSON-RPC method and return its result. Raises DevChainClientError."""
        return parse_rpc_result(
            self.post_request_body(encode_rpc_request(method, *params))
        )

    def _receive_chunk(self) -> bytes:
        data = self._socket.recv(READ_BUFFER_BYTES)
        if not data:
            raise DevChainClientError("the connection was closed")
        return data


def encode_rpc_request(method: str, *params: Any) -> bytes:
    """Encode a JSON-RPC request."""
    return orjson.dumps(_rpc_request_object(method, params))


def encode_rpc_batch(method: str, values: list[str]) -> bytes:
    """Encode a JSON-RPC batch that calls `method` once for each value in `values`."""
    return orjson.dumps([_rpc_request_object(method, (value,)) for value in values])


def parse_rpc_result(response: bytes) -> Any:
    """Return a response's result, or a list of them for a batch. Raises
    DevChainClientError.
    """
    parsed = orjson.loads(response)
    if isinstance(parsed, list):
        return [_rpc_result_or_raise(item) for item in parsed]
    return _rpc_result_or_raise(parsed)


def _rpc_request_object(method: str, params: tuple[Any, ...]) -> dict[str, Any]:
    return {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}


def _rpc_result_or_raise(response: dict[str, Any]) -> Any:
    if "error" in response:
        raise DevChainClientError(str(response["error"]))
    return response["result"]


class DevChainProcess:
    """A `chandlery dev` or anvil process. `startup_duration_s` is its startup time."""

    def __init__(self, command: Sequence[str]) -> None:
        start_s = time.perf_counter()
        self._process = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        self.url = self._read_listening_url()
        self.startup_duration_s = time.perf_counter() - start_s
        self._psutil_process = psutil.Process(self._process.pid)
        # Drain the process's output, or it would block once the pipe is full.
        self._output_reader_thread = threading.Thread(
            target=self._drain_process_output, daemon=True
        )
        self._output_reader_thread.start()

    def __enter__(self) -> DevChainProcess:
        return self

    def __exit__(self, *_: object) -> None:
        # Neither chain stores anything, and anvil can miss a SIGTERM while it starts.
        self._process.kill()
        self._process.wait(STOP_TIMEOUT_S)
        self._output_reader_thread.join(STOP_TIMEOUT_S)
        if self._process.stdout is not None:
            self._process.stdout.close()

    def cpu_time_used_s(self) -> float:
        """Return the CPU seconds that the process has used."""
        if psutil.LINUX:  # psutil counts in ticks of 10 ms there.
            # This is the id that clock_getcpuclockid(3) returns.
            return time.clock_gettime(~self._process.pid << 3 | 2)
        times = self._psutil_process.cpu_times()
        return float(times.user + times.system)

    def _drain_process_output(self) -> None:
        for _ in self._process.stdout or ():
            pass

    def _read_listening_url(self) -> str:
        output = ""
        for line in self._process.stdout or ():
            output += line
            match = re.match(r"Listening on (?:http://)?(\S+)", line)
            if match:
                return f"http://{match[1]}"
        raise DevChainClientError(f"the dev chain ended: {output}")


def chandlery_dev_command(executor: str) -> list[str]:
    """Return the command that starts `chandlery dev` on a free port."""
    command = [*PYTHON_MODULE_COMMAND, "chandlery", "dev", "--executor", executor]
    return [*command, "--port", "0", "--chain-id", str(CHAIN_ID)]


def anvil_command(program: str) -> list[str]:
    """Return the command that starts anvil on a free port."""
    return [program, "--port", "0", "--chain-id", str(CHAIN_ID)]
