"""The control socket of a supervisor: one JSON line asks, one JSON line answers.

    rows = call_control(DIR / "control.sock", "list")["components"]
    await ask(path, "kill", component="node1", restart_after_s=5)

    {"id": 1, "op": "kill", "component": "node1"}
    {"id": 1, "ok": true, ...}  or  {"id": 1, "ok": false, "error": "what is wrong"}

It is how processes are looked at and broken; nobody needs a pid. Only the socket's
owner can open it. A line of a request has `MAX_LINE` bytes at most, one of an answer
`MAX_ANSWER`, and `MAX_CLIENTS` are served at once.
"""

import asyncio
import json
import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from shlex import quote
from typing import Any, cast

from chandlery.common.documents import Unreadable, parse_json, read_json
from chandlery.common.processes.children import ControlError, SupervisionError

CONTROL_SOCKET = "control.sock"
MAX_LINE = 64 * 1024
MAX_ANSWER = 4 * 1024 * 1024
MAX_CLIENTS = 32
MAX_SOCKET_PATH_BYTES = 100
ANSWER_TIMEOUT_S = 30.0
LAST_WORDS_S = 1.0  # for what is being said to clients when it closes

Handle = Callable[[str, dict[str, Any]], Awaitable[dict[str, Any]]]


class ControlServer:
    """Serves `handle(op, request)` on a Unix socket."""

    def __init__(self, path: Path, handle: Handle) -> None:
        self._path = path
        self._handle = handle
        self._clients: dict[asyncio.StreamWriter, asyncio.Task[None]] = {}
        self._server: asyncio.Server | None = None

    async def open(self) -> asyncio.Server:
        """Listen; the socket of a supervisor that is gone is replaced. ControlError
        where another one still answers."""
        if len(os.fsencode(self._path)) > MAX_SOCKET_PATH_BYTES:
            raise ControlError(
                f"{self._path} is too long for a Unix socket: use a directory with a "
                "shorter path"
            )
        if _is_served(self._path):
            raise ControlError(
                f"another supervisor runs on {folder_of(self._path)}: stop it first "
                f"with `{_command(self._path, 'down')}`"
            )
        self._path.unlink(missing_ok=True)
        with ExitStack() as unserved:
            bound = unserved.enter_context(socket.socket(socket.AF_UNIX))
            bound.bind(os.fspath(self._path))
            self._path.chmod(0o600)  # nobody can connect before it listens
            self._server = await asyncio.start_unix_server(
                self._serve, sock=bound, limit=MAX_LINE
            )
            unserved.pop_all()
        return self._server

    async def close(self) -> None:
        """Stop listening and hang up."""
        if self._server is None:
            return  # the socket may be another supervisor's
        self._server.close()
        for writer in self._clients:
            writer.close()
        if self._clients:
            await asyncio.wait(self._clients.values(), timeout=LAST_WORDS_S)
        self._path.unlink(missing_ok=True)

    async def _serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        if len(self._clients) >= MAX_CLIENTS:
            writer.close()
            return
        self._clients[writer] = cast("asyncio.Task[None]", asyncio.current_task())
        try:
            while line := await reader.readline():
                writer.write(json.dumps(await self.answer(line)).encode() + b"\n")
                await writer.drain()
        except (ValueError, ConnectionError):
            pass  # too long a line, or a client that left: hang up
        finally:
            del self._clients[writer]
            writer.close()

    async def answer(self, line: bytes) -> dict[str, Any]:
        """The reply to one line; every failure is a sentence in it."""
        number: Any = None
        try:
            request = parse_json(line, "the request")
            if not isinstance(request, dict):
                raise ControlError("a request is a JSON object with `id` and `op`")
            number = request.get("id")
            done = await self._handle(str(request.get("op")), request)
            return {"id": number, "ok": True, **done}
        except (SupervisionError, LookupError, TypeError, ValueError, OSError) as error:
            return {"id": number, "ok": False, "error": str(error)}


def call_control(
    path: Path, op: str, timeout_s: float = ANSWER_TIMEOUT_S, **fields: Any
) -> dict[str, Any]:
    """Make one request and wait for its answer. Raises ControlError."""
    try:
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(timeout_s)
            client.connect(os.fspath(path))
            client.sendall(_request(1, op, fields))
            with client.makefile("rb") as lines:
                return _answered(lines.readline(MAX_ANSWER), 1)
    except OSError as error:
        raise _unanswered(path, op, error) from None


@dataclass(frozen=True, slots=True)
class ComponentState:
    """One component as the supervisor sees it now. Bytes and CPU count since start,
    incarnations that died included. All its processes descend from `pids`: a database
    that an agent started is no child of it."""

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


class Control:
    """The same for asyncio, over one connection: requests are made one at a time, each
    with a deadline. One that broke is opened again by the next request."""

    def __init__(self, path: Path | str, timeout_s: float = ANSWER_TIMEOUT_S) -> None:
        self.path = Path(path)
        self._timeout_s = timeout_s
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._lock = asyncio.Lock()
        self._number = 0

    async def components(self, sampled: bool = True) -> list[ComponentState]:
        """The state of every component. What they use is read anew if `sampled`, which
        takes 10 ms of CPU; otherwise it may be two seconds old."""
        answer = await self.request("list", sampled=sampled)
        return [_state(item) for item in answer.get("components", [])]

    async def kill(self, component: str, restart_after_s: float | None = None) -> None:
        """kill -9 of the whole process tree. None: restarted by the target's own
        policy; a number: so many seconds later; -1: not until `restart`."""
        await self.request("kill", component=component, restart_after_s=restart_after_s)

    async def pause(self, component: str) -> None:
        """SIGSTOP of the component's process tree."""
        await self.request("pause", component=component)

    async def resume(self, component: str) -> None:
        """SIGCONT of the component's process tree."""
        await self.request("resume", component=component)

    async def restart(self, component: str) -> None:
        """Start a dead component, or restart a running one gracefully."""
        await self.request("restart", component=component)

    async def shutdown(self) -> None:
        """Stop every component and end the supervisor."""
        await self.request("shutdown")

    async def request(self, op: str, **fields: object) -> dict[str, Any]:
        """Make one request and return its answer; ControlError if it is refused."""
        async with self._lock:
            try:
                async with asyncio.timeout(self._timeout_s):
                    return await self._exchange(op, fields)
            except (OSError, ValueError) as error:
                await self.close()
                raise _unanswered(self.path, op, error) from None
            except asyncio.CancelledError:
                await self.close()  # an answer may still come: not to the next request
                raise

    async def close(self) -> None:
        """Close the connection; the supervisor goes on."""
        if self._streams is not None:
            writer, self._streams = self._streams[1], None
            writer.close()
            with suppress(OSError):  # the other end is gone, which is what we ask for
                await writer.wait_closed()

    async def _exchange(self, op: str, fields: dict[str, object]) -> dict[str, Any]:
        if self._streams is None:
            self._streams = await asyncio.open_unix_connection(
                self.path, limit=MAX_ANSWER
            )
        reader, writer = self._streams
        self._number += 1
        writer.write(_request(self._number, op, fields))
        await writer.drain()
        return _answered(await reader.readline(), self._number)


async def ask(
    path: Path, op: str, timeout_s: float = 60.0, **fields: Any
) -> dict[str, Any]:
    """One request over a connection of its own. Raises ControlError."""
    control = Control(path, timeout_s)
    try:
        return await control.request(op, **fields)
    finally:
        await control.close()


def socket_in(folder: Path) -> Path:
    """The control socket of a network's or a rung's folder."""
    return (folder / "run" if (folder / "run").is_dir() else folder) / CONTROL_SOCKET


def folder_of(path: Path) -> Path:
    """The folder of a network or rung whose control socket this is."""
    return path.parent.parent if path.parent.name == "run" else path.parent


def _request(number: int, op: str, fields: dict[str, Any]) -> bytes:
    return json.dumps({"id": number, "op": op, **fields}).encode() + b"\n"


def _answered(line: bytes, number: int) -> dict[str, Any]:
    """What an answer says; ConnectionError for none, ControlError for a refusal."""
    if not line.endswith(b"\n"):
        raise ConnectionResetError("it hung up")
    try:
        answer = parse_json(line, "the supervisor's answer")
    except Unreadable as error:
        raise ControlError(str(error)) from None
    if not isinstance(answer, dict) or answer.get("id") != number:
        raise ControlError("the supervisor answered something else than was asked")
    if not answer.get("ok"):
        raise ControlError(str(answer.get("error", "the supervisor gives no reason")))
    return answer


def _unanswered(path: Path, op: str, error: Exception) -> ControlError:
    if isinstance(error, FileNotFoundError | ConnectionRefusedError):
        return ControlError(
            f"no supervisor runs on {folder_of(path)}: is the target still up? "
            f"`{_command(path, 'up')}` starts it"
        )
    why = str(error) or type(error).__name__
    return ControlError(
        f"the supervisor of {folder_of(path)} does not answer '{op}': {why}"
    )


def _command(path: Path, verb: str) -> str:
    """What starts or stops the supervisor of a control socket."""
    folder = folder_of(path)
    if folder == path.parent:
        return f"chandlery network {verb} {quote(str(folder))}"
    rung = "RUNG"
    with suppress(Unreadable, LookupError, TypeError):
        found = read_json(folder / "rung.json")["rung"]
        # Whatever else such a file holds is not repeated.
        rung = found if str(found).isalpha() else rung
    return f"chandlery central {verb} {rung} --dir {quote(str(folder))}"


def _is_served(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(os.fspath(path)) == 0


def _state(item: dict[str, Any]) -> ComponentState:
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
