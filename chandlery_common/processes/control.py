"""The supervisor's control socket, through which clients inspect components and inject
faults by name, without knowing pids.

    rows = send_blocking_request(DIR / "control.sock", "list")["components"]
    await request_over_new_connection(
        path, "kill", component="node1", restart_after_s=5
    )

Each request and each response is one line of JSON:

    {"id": 1, "op": "kill", "component": "node1"}
    {"id": 1, "ok": true, ...}  or  {"id": 1, "ok": false, "error": "what is wrong"}

Only the socket's owner can connect. Requests are limited to `MAX_REQUEST_BYTES` bytes,
responses to `MAX_RESPONSE_BYTES` bytes, and concurrent connections to `MAX_CLIENTS`.
"""

import asyncio
import json
import os
import re
import socket
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from shlex import quote
from typing import Any, cast

from chandlery.common.documents import UnreadableInputError, parse_json, read_json
from chandlery.common.processes.children import ControlRequestError, SupervisionError

CONTROL_SOCKET_FILE = "control.sock"
MAX_REQUEST_BYTES = 64 * 1024
MAX_RESPONSE_BYTES = 4 * 1024 * 1024
MAX_CLIENTS = 32
MAX_SOCKET_PATH_BYTES = 100
RESPONSE_TIMEOUT_S = 30.0
SHUTDOWN_DRAIN_TIMEOUT_S = (
    1.0  # On shutdown, responses in progress get this long to finish.
)

RequestHandler = Callable[[str, dict[str, Any]], Awaitable[dict[str, Any]]]


class ControlServer:
    """A Unix socket server that passes each JSON request to the callback `handle(op,
    request)` and sends back the result.
    """

    def __init__(self, path: Path, handle: RequestHandler) -> None:
        self._socket_path = path
        self._request_handler = handle
        self._clients: dict[asyncio.StreamWriter, asyncio.Task[None]] = {}
        self._server: asyncio.Server | None = None

    async def open(self) -> asyncio.Server:
        """Start listening, replacing any stale socket file. Raises ControlRequestError
        if another supervisor is still listening on it.
        """
        if len(os.fsencode(self._socket_path)) > MAX_SOCKET_PATH_BYTES:
            raise ControlRequestError(
                f"{self._socket_path} is too long for a Unix socket: use a directory "
                "with a shorter path"
            )
        if _is_socket_listening(self._socket_path):
            raise ControlRequestError(
                "another supervisor runs on "
                f"{data_directory_of_socket(self._socket_path)}: stop it first with "
                f"`{_format_start_or_stop_command(self._socket_path, 'down')}`"
            )
        self._socket_path.unlink(missing_ok=True)
        with ExitStack() as cleanup:
            sock = cleanup.enter_context(socket.socket(socket.AF_UNIX))
            sock.bind(os.fspath(self._socket_path))
            # Restrict the socket file to its owner. There is no race, because clients
            # cannot connect until the socket starts listening below.
            self._socket_path.chmod(0o600)
            self._server = await asyncio.start_unix_server(
                self._serve_client, sock=sock, limit=MAX_REQUEST_BYTES
            )
            cleanup.pop_all()
        return self._server

    async def close(self) -> None:
        """Stop listening and close all client connections."""
        if self._server is None:
            # This server never started listening. Do not delete the socket file, which
            # may belong to another supervisor.
            return
        self._server.close()
        for writer in self._clients:
            writer.close()
        if self._clients:
            await asyncio.wait(self._clients.values(), timeout=SHUTDOWN_DRAIN_TIMEOUT_S)
        self._socket_path.unlink(missing_ok=True)

    async def _serve_client(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        if len(self._clients) >= MAX_CLIENTS:
            writer.close()
            return
        self._clients[writer] = cast("asyncio.Task[None]", asyncio.current_task())
        try:
            while line := await reader.readline():
                writer.write(
                    json.dumps(await self.handle_request_line(line)).encode() + b"\n"
                )
                await writer.drain()
        except ValueError, ConnectionError:
            pass  # The request was too long or the client disconnected.
        finally:
            del self._clients[writer]
            writer.close()

    async def handle_request_line(self, line: bytes) -> dict[str, Any]:
        """Handle one request line. A failure is returned in the `error` field."""
        request_id: Any = None
        try:
            request = parse_json(line, "the request")
            if not isinstance(request, dict):
                raise ControlRequestError(
                    "a request must be a JSON object with `id` and `op`"
                )
            request_id = request.get("id")
            result = await self._request_handler(str(request.get("op")), request)
            return {"id": request_id, "ok": True, **result}
        except (SupervisionError, LookupError, TypeError, ValueError, OSError) as error:
            return {"id": request_id, "ok": False, "error": str(error)}


def send_blocking_request(
    path: Path, op: str, timeout_s: float = RESPONSE_TIMEOUT_S, **fields: Any
) -> dict[str, Any]:
    """Send one request and block until its response arrives. Raises
    ControlRequestError.
    """
    try:
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(timeout_s)
            client.connect(os.fspath(path))
            client.sendall(_encode_request(1, op, fields))
            with client.makefile("rb") as stream:
                return _parse_response(stream.readline(MAX_RESPONSE_BYTES), 1)
    except OSError as error:
        raise _no_response_error(path, op, error) from None


@dataclass(frozen=True, slots=True)
class ComponentState:
    """The current state of a supervised component (a group of processes).

    CPU time and I/O bytes are totals since the supervisor started, across restarts.

    To find all processes of the component, use the list `pids` and the descendants of
    those processes. The descendants of the single `pid` are not enough. For example,
    Patroni starts PostgreSQL as a detached process.
    """

    name: str
    role: str
    state: str
    pid: int | None
    pids: tuple[int, ...]
    restarts: int
    cpu_seconds: float
    rss_bytes: int
    read_bytes: int
    write_bytes: int
    exit: str | None
    uptime_s: float


class ControlClient:
    """An asyncio client for the control socket.

    Requests share one connection and are sent one at a time, each with a timeout. If
    the connection breaks, the next request reconnects.
    """

    def __init__(self, path: Path | str, timeout_s: float = RESPONSE_TIMEOUT_S) -> None:
        self.socket_path = Path(path)
        self._timeout_s = timeout_s
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._lock = asyncio.Lock()
        self._request_id = 0

    async def components(self, sampled: bool = True) -> list[ComponentState]:
        """Return the state of every component.

        If `sampled` is true, the supervisor first measures the components' resource
        usage, which takes 10 ms of CPU time. Otherwise the reported usage may be up to
        two seconds old.
        """
        response = await self.request("list", sampled=sampled)
        return [parse_component_state(item) for item in response.get("components", [])]

    async def kill(self, component: str, restart_after_s: float | None = None) -> None:
        """Send SIGKILL to the component's whole process tree.

        `restart_after_s` is the delay before the restart. None applies the supervisor's
        restart policy, and -1 keeps the component down until `restart` is called.
        """
        await self.request("kill", component=component, restart_after_s=restart_after_s)

    async def pause(self, component: str) -> None:
        """Send SIGSTOP to the component's process tree."""
        await self.request("pause", component=component)

    async def resume(self, component: str) -> None:
        """Send SIGCONT to the component's process tree."""
        await self.request("resume", component=component)

    async def restart(self, component: str) -> None:
        """Start a dead component, or restart a running one gracefully."""
        await self.request("restart", component=component)

    async def shutdown(self) -> None:
        """Stop every component and end the supervisor."""
        await self.request("shutdown")

    async def request(self, op: str, **fields: object) -> dict[str, Any]:
        """Send one request and return the response. Raises ControlRequestError."""
        async with self._lock:
            try:
                async with asyncio.timeout(self._timeout_s):
                    return await self._send_and_receive(op, fields)
            except (OSError, ValueError) as error:
                await self.close()
                raise _no_response_error(self.socket_path, op, error) from None
            except asyncio.CancelledError:
                # Disconnect, so that a late response is not matched to the next
                # request.
                await self.close()
                raise

    async def close(self) -> None:
        """Close the connection. The supervisor keeps running."""
        if self._streams is not None:
            writer = self._streams[1]
            self._streams = None
            writer.close()
            # An error here only means that the connection is already closed.
            with suppress(OSError):
                await writer.wait_closed()

    async def _send_and_receive(
        self, op: str, fields: dict[str, object]
    ) -> dict[str, Any]:
        if self._streams is None:
            self._streams = await asyncio.open_unix_connection(
                self.socket_path, limit=MAX_RESPONSE_BYTES
            )
        reader, writer = self._streams
        self._request_id += 1
        writer.write(_encode_request(self._request_id, op, fields))
        await writer.drain()
        return _parse_response(await reader.readline(), self._request_id)


async def request_over_new_connection(
    path: Path, op: str, timeout_s: float = 60.0, **fields: Any
) -> dict[str, Any]:
    """Send one request over a new connection. Raises ControlRequestError."""
    control = ControlClient(path, timeout_s)
    try:
        return await control.request(op, **fields)
    finally:
        await control.close()


def control_socket_path(folder: Path) -> Path:
    """Return the path of the supervisor's control socket, given the data directory of a
    blockchain network or of a centralized shop.
    """
    return (
        folder / "run" if (folder / "run").is_dir() else folder
    ) / CONTROL_SOCKET_FILE


def data_directory_of_socket(path: Path) -> Path:
    """Return the data directory (of a blockchain network or a centralized shop) that
    contains the given control socket.
    """
    return path.parent.parent if path.parent.name == "run" else path.parent


def _encode_request(request_id: int, op: str, fields: dict[str, Any]) -> bytes:
    return json.dumps({"id": request_id, "op": op, **fields}).encode() + b"\n"


def _parse_response(line: bytes, request_id: int) -> dict[str, Any]:
    """Parse the response to request `request_id`.

    Raises ConnectionError if it is incomplete, and ControlRequestError if it reports an
    error.
    """
    if not line.endswith(b"\n"):
        raise ConnectionResetError("it closed the connection")
    try:
        response = parse_json(line, "the supervisor's answer")
    except UnreadableInputError as error:
        raise ControlRequestError(str(error)) from None
    if not isinstance(response, dict) or response.get("id") != request_id:
        raise ControlRequestError(
            "the supervisor's response does not match the request"
        )
    if not response.get("ok"):
        raise ControlRequestError(
            str(response.get("error", "the supervisor gives no reason"))
        )
    return response


def _no_response_error(path: Path, op: str, error: Exception) -> ControlRequestError:
    if isinstance(error, FileNotFoundError | ConnectionRefusedError):
        return ControlRequestError(
            f"no supervisor runs on {data_directory_of_socket(path)}: is the target "
            f"still up? `{_format_start_or_stop_command(path, 'up')}` starts it"
        )
    reason = str(error) or type(error).__name__
    return ControlRequestError(
        f"the supervisor of {data_directory_of_socket(path)} does not answer "
        f"'{op}': {reason}"
    )


def _format_start_or_stop_command(path: Path, verb: str) -> str:
    """Return a `chandlery` command line that starts or stops a supervisor.

    `path` is the supervisor's control socket. `verb` is "up" or "down".
    """
    folder = data_directory_of_socket(path)
    if folder == path.parent:
        return f"chandlery network {verb} {quote(str(folder))}"
    topology_name = "TOPOLOGY"
    with suppress(UnreadableInputError, LookupError, TypeError):
        stored_name = read_json(folder / "rung.json")["rung"]
        # The file rung.json holds the deployment topology's name. Use the name in the
        # suggested shell command only if it consists of letters and hyphens, because
        # the file could contain anything.
        if re.fullmatch(r"[a-z][a-z-]*", stored_name):
            topology_name = stored_name
    return f"chandlery central {verb} {topology_name} --dir {quote(str(folder))}"


def _is_socket_listening(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(os.fspath(path)) == 0


def parse_component_state(item: dict[str, Any]) -> ComponentState:
    """Convert one row of the response to `list`, filling in missing fields."""
    return ComponentState(
        name=str(item["name"]),
        role=str(item.get("role", "")),
        state=str(item["state"]),
        pid=item.get("pid"),
        pids=tuple(item.get("pids") or filter(None, [item.get("pid")])),
        restarts=int(item.get("restarts", 0)),
        cpu_seconds=float(item.get("cpu_seconds", 0.0)),
        rss_bytes=int(item.get("rss_bytes", 0)),
        read_bytes=int(item.get("read_bytes", 0)),
        write_bytes=int(item.get("write_bytes", 0)),
        exit=item.get("exit"),
        uptime_s=float(item.get("uptime_s", 0.0)),
    )
