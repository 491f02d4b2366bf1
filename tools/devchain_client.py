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

from chandlery.common.install_info import RUN_MODULE_COMMAND
from tools.sample_orders import CHAIN_ID

READ_BUFFER_BYTES = 1 << 16
TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 20.0
END_OF_HEADERS = b"\r\n\r\n"
CONTENT_LENGTH_PATTERN = re.compile(rb"content-length: (\d+)", re.IGNORECASE)


class ClientError(Exception):
    """The chain returned an error or did not respond."""

    exit_code = 1


class Client:
    """A blocking HTTP client that sends one request at a time over one connection."""

    def __init__(self, url: str) -> None:
        where = urlsplit(url)
        self._host = f"{where.hostname}:{where.port}"
        address = (where.hostname or "", where.port or 0)
        self._socket = socket.create_connection(address, TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def post(self, body: bytes) -> bytes:
        """Send a POST request and return the response body. Raises ClientError."""
        head = (
            f"POST / HTTP/1.1\r\nHost: {self._host}\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
        )
        self._socket.sendall(head.encode() + body)
        answer = b""
        while END_OF_HEADERS not in answer:
            answer += self._read()
        found, _, content = answer.partition(END_OF_HEADERS)
        length = CONTENT_LENGTH_PATTERN.search(found)
        if length is None:
            raise ClientError(f"an answer without a length: {found!r}")
        while len(content) < int(length[1]):
            content += self._read()
        return content

    def ask(self, method: str, *params: Any) -> Any:
        """Call a JSON-RPC method and return its result. Raises ClientError."""
        return parse_rpc_result(self.post(request(method, *params)))

    def _read(self) -> bytes:
        data = self._socket.recv(READ_BUFFER_BYTES)
        if not data:
            raise ClientError("the connection was closed")
        return data


def request(method: str, *params: Any) -> bytes:
    """Encode a JSON-RPC request."""
    return orjson.dumps(_rpc_request_object(method, params))


def encode_rpc_batch(method: str, each: list[str]) -> bytes:
    """Encode a JSON-RPC batch that calls `method` once for each value in `each`."""
    return orjson.dumps([_rpc_request_object(method, (only,)) for only in each])


def parse_rpc_result(answer: bytes) -> Any:
    """Return a response's result, or a list of them for a batch. Raises ClientError."""
    parsed = orjson.loads(answer)
    if isinstance(parsed, list):
        return [_result_of_call(one) for one in parsed]
    return _result_of_call(parsed)


def _rpc_request_object(method: str, params: tuple[Any, ...]) -> dict[str, Any]:
    return {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}


def _result_of_call(answer: dict[str, Any]) -> Any:
    if "error" in answer:
        raise ClientError(str(answer["error"]))
    return answer["result"]


class DevChainProcess:
    """A `chandlery dev` or anvil process. `startup_duration_s` is its startup time."""

    def __init__(self, command: Sequence[str]) -> None:
        began = time.perf_counter()
        self._process = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        self.url = self._read_listening_url()
        self.startup_duration_s = time.perf_counter() - began
        self._psutil_process = psutil.Process(self._process.pid)
        # Drain the process's output, or it would block once the pipe is full.
        self._output_reader_thread = threading.Thread(
            target=self._drain_process_output, daemon=True
        )
        self._output_reader_thread.start()

    def __enter__(self) -> "DevChainProcess":
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        self._process.wait(STOP_TIMEOUT_S)
        self._output_reader_thread.join(STOP_TIMEOUT_S)
        if self._process.stdout is not None:
            self._process.stdout.close()

    def cpu_s(self) -> float:
        """Return the CPU seconds that the process has used."""
        times = self._psutil_process.cpu_times()
        return float(times.user + times.system)

    def _drain_process_output(self) -> None:
        for _ in self._process.stdout or ():
            pass

    def _read_listening_url(self) -> str:
        output = ""
        for line in self._process.stdout or ():
            output += line
            found = re.match(r"Listening on (?:http://)?(\S+)", line)
            if found:
                return f"http://{found[1]}"
        raise ClientError(f"the dev chain ended: {output}")


def dev_command(executor: str) -> list[str]:
    """Return the command that starts `chandlery dev` on a free port."""
    command = [*RUN_MODULE_COMMAND, "chandlery", "dev", "--executor", executor]
    return [*command, "--port", "0", "--chain-id", str(CHAIN_ID)]


def anvil_command(program: str) -> list[str]:
    """Return the command that starts anvil on a free port."""
    return [program, "--port", "0", "--chain-id", str(CHAIN_ID)]
