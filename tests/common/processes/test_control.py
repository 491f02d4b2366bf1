"""Tests of the control socket: malformed requests, permissions and client errors."""

import asyncio
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from chandlery.common.processes.children import ControlError
from chandlery.common.processes.control import (
    CONTROL_SOCKET,
    Control,
    ControlServer,
    ask,
    socket_in,
)


async def echo(op: str, request: dict[str, Any]) -> dict[str, Any]:
    return {"op": op}


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[Path]:
    server = ControlServer(tmp_path / CONTROL_SOCKET, echo)
    await server.open()
    yield tmp_path / CONTROL_SOCKET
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
async def test_a_line_that_is_no_request_is_refused(line: bytes, told: str) -> None:
    server = ControlServer(Path(CONTROL_SOCKET), echo)
    reply = await server.answer(line)
    assert reply["ok"] is False
    assert told in reply["error"]
    assert (await server.answer(b'{"id": 7, "op": "list"}'))["id"] == 7


async def test_files_made_while_a_socket_opens_are_as_others(tmp_path: Path) -> None:
    """The umask is process-wide, so changing it would affect unrelated files."""
    before, meanwhile = tmp_path / "before", tmp_path / "meanwhile"
    before.mkdir()
    server = ControlServer(tmp_path / CONTROL_SOCKET, echo)
    asyncio.get_running_loop().call_soon(meanwhile.mkdir)
    await server.open()
    await server.close()
    assert meanwhile.stat().st_mode == before.stat().st_mode


async def test_the_socket_of_a_dead_supervisor_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / CONTROL_SOCKET
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(path))
    server = ControlServer(path, echo)
    await server.open()
    assert (await ask(path, "list"))["op"] == "list"
    assert path.stat().st_mode & 0o777 == 0o600
    await server.close()
    assert not path.exists()


async def test_a_living_supervisor_keeps_its_socket(served: Path) -> None:
    second = ControlServer(served, echo)
    with pytest.raises(ControlError, match=r"another supervisor .*network down"):
        await second.open()
    await second.close()
    assert (await ask(served, "list"))["op"] == "list"


async def test_an_answer_that_nobody_waits_for_goes_to_nobody_else(
    tmp_path: Path,
) -> None:
    asked, told = asyncio.Event(), asyncio.Event()

    async def slow(op: str, request: dict[str, Any]) -> dict[str, Any]:
        asked.set()
        await told.wait()
        return {"op": op}

    server = ControlServer(tmp_path / CONTROL_SOCKET, slow)
    await server.open()
    control = Control(tmp_path / CONTROL_SOCKET)
    given_up = asyncio.create_task(control.request("kill"))
    await asked.wait()
    given_up.cancel()
    await asyncio.wait([given_up])
    told.set()
    assert (await control.request("list"))["op"] == "list"
    await control.close()
    await server.close()


async def test_who_asks_a_rung_that_is_down_learns_how_to_start_it(
    tmp_path: Path,
) -> None:
    (tmp_path / "run").mkdir()
    (tmp_path / "rung.json").write_text('{"format": 1, "rung": "cached"}')
    with pytest.raises(ControlError, match=f"central up cached --dir {tmp_path}"):
        await ask(socket_in(tmp_path), "list")
