"""Tests of the control socket: malformed requests, permissions and client errors."""

import asyncio
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from chandlery.common.processes.children import ControlRequestError
from chandlery.common.processes.control import (
    CONTROL_SOCKET_FILE,
    ControlClient,
    ControlServer,
    control_socket_path,
    request_over_new_connection,
)


async def echo(op: str, request: dict[str, Any]) -> dict[str, Any]:
    return {"op": op}


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[Path]:
    server = ControlServer(tmp_path / CONTROL_SOCKET_FILE, echo)
    await server.open()
    yield tmp_path / CONTROL_SOCKET_FILE
    await server.close()


@pytest.mark.parametrize(
    ("line", "told"),
    [
        (b"[" * 30_000 + b"]" * 30_000, "the request is"),
        (b'{"op": "kill", "op": "list"}', "twice"),
        (b'{"op": ', "not valid JSON"),
        (b"[]", "must be a JSON object"),
    ],
    ids=["nested", "twice", "cut", "list"],
)
async def test_malformed_control_socket_request_gets_an_error_response(
    line: bytes, told: str
) -> None:
    server = ControlServer(Path(CONTROL_SOCKET_FILE), echo)
    reply = await server.handle_request_line(line)
    assert reply["ok"] is False
    assert told in reply["error"]
    assert (await server.handle_request_line(b'{"id": 7, "op": "list"}'))["id"] == 7


async def test_opening_the_control_socket_does_not_change_the_umask_for_other_tasks(
    tmp_path: Path,
) -> None:
    """The umask is process-wide, so changing it would affect unrelated files."""
    before, meanwhile = tmp_path / "before", tmp_path / "meanwhile"
    before.mkdir()
    server = ControlServer(tmp_path / CONTROL_SOCKET_FILE, echo)
    asyncio.get_running_loop().call_soon(meanwhile.mkdir)
    await server.open()
    await server.close()
    assert meanwhile.stat().st_mode == before.stat().st_mode


async def test_the_socket_of_a_dead_supervisor_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / CONTROL_SOCKET_FILE
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(path))
    server = ControlServer(path, echo)
    await server.open()
    assert (await request_over_new_connection(path, "list"))["op"] == "list"
    assert path.stat().st_mode & 0o777 == 0o600
    await server.close()
    assert not path.exists()


async def test_second_server_cannot_take_over_a_live_control_socket(
    served: Path,
) -> None:
    second = ControlServer(served, echo)
    with pytest.raises(ControlRequestError, match=r"another supervisor .*network down"):
        await second.open()
    await second.close()
    assert (await request_over_new_connection(served, "list"))["op"] == "list"


async def test_response_to_cancelled_request_is_not_given_to_the_next_one(
    tmp_path: Path,
) -> None:
    asked, told = asyncio.Event(), asyncio.Event()

    async def slow(op: str, request: dict[str, Any]) -> dict[str, Any]:
        asked.set()
        await told.wait()
        return {"op": op}

    server = ControlServer(tmp_path / CONTROL_SOCKET_FILE, slow)
    await server.open()
    control = ControlClient(tmp_path / CONTROL_SOCKET_FILE)
    given_up = asyncio.create_task(control.request("kill"))
    await asked.wait()
    given_up.cancel()
    await asyncio.wait([given_up])
    told.set()
    assert (await control.request("list"))["op"] == "list"
    await control.close()
    await server.close()


@pytest.mark.parametrize(
    ("stored", "shown"),
    [
        ("cached", "cached"),
        ("multi-region", "multi-region"),
        ("a; b", "TOPOLOGY"),
        ("--help", "TOPOLOGY"),
    ],
)
async def test_request_to_stopped_deployment_suggests_the_up_command(
    tmp_path: Path, stored: str, shown: str
) -> None:
    (tmp_path / "run").mkdir()
    (tmp_path / "rung.json").write_text(f'{{"format": 1, "rung": "{stored}"}}')
    with pytest.raises(
        ControlRequestError, match=f"central up {shown} --dir {tmp_path}"
    ):
        await request_over_new_connection(control_socket_path(tmp_path), "list")
