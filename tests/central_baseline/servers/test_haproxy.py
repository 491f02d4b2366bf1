"""HAProxy itself accepts what is written for it; what it tells is waited for."""

import asyncio
import socket
import subprocess
from collections.abc import AsyncIterator
from contextlib import ExitStack, nullcontext
from pathlib import Path

import pytest

from chandlery.central_baseline.errors import StartError
from chandlery.central_baseline.servers import haproxy
from chandlery.central_baseline.servers.binaries import HAPROXY, find
from chandlery.central_baseline.servers.haproxy import (
    PRIMARY_CHECKS,
    BalancerPlace,
    HealthChecks,
    Runtime,
    balancer_config,
    proxy_config,
)
from chandlery.central_baseline.servers.patroni import NodePlace
from chandlery.common.ports import free_ports
from tests.central_baseline.waiting import DEADLINE_S


@pytest.mark.parametrize("name", ["plain", "my own shop", 'Ann\'s "#1" $shop'])
def test_a_folder_may_have_any_name(tmp_path: Path, name: str) -> None:
    (folder := tmp_path / name).mkdir()
    place = BalancerPlace("127.0.0.1", 8080, folder, folder / "log")
    check(balancer_config(place, {"app1": "127.0.0.1:9001"}), folder)


def test_the_configuration_is_valid_and_never_replays_a_purchase(
    tmp_path: Path,
) -> None:
    place = BalancerPlace("127.0.0.1", 8080, tmp_path, tmp_path / "log")
    text = balancer_config(place, {"app1": "127.0.0.1:9001", "app2": "127.0.0.1:9002"})
    check(text, tmp_path)
    assert "server app2 127.0.0.1:9002" in text
    assert "disable-l7-retry if ! METH_GET ! METH_HEAD" in text


@pytest.mark.parametrize("checks", [PRIMARY_CHECKS, HealthChecks.within(20.0, 4)])
def test_the_way_to_the_primary_is_valid_however_patient(
    tmp_path: Path, checks: HealthChecks
) -> None:
    node = NodePlace("db1", tmp_path, tmp_path / "log", "127.0.0.1", 9001, 9002, 9003)
    text = proxy_config((8081, 8082), [node], checks)
    check(text, tmp_path)
    assert "server db1 127.0.0.1:9001 port 9002" in text
    assert f"default-server check inter {checks.every_ms}ms" in text
    assert f"timeout check {checks.patience_ms}ms" in text


def check(text: str, folder: Path) -> None:
    """HAProxy's own verdict."""
    file = folder / "haproxy.cfg"
    file.write_text(text)
    checked = subprocess.run(
        [find(HAPROXY), "-c", "-f", file], capture_output=True, text=True, check=False
    )
    assert checked.returncode == 0, checked.stderr


class Slow:
    """An app server that takes `delay_s` to say that it is there."""

    delay_s = 0.0

    async def serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        await reader.readuntil(b"\r\n\r\n")
        await asyncio.sleep(self.delay_s)
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        writer.close()


async def test_a_slow_server_stays_and_a_silent_one_goes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(haproxy, "ADMIN_TIMEOUT_S", DEADLINE_S)
    port, behind = free_ports(2)
    place = BalancerPlace("127.0.0.1", port, tmp_path, tmp_path / "log")
    file = tmp_path / "haproxy.cfg"
    file.write_text(balancer_config(place, {"app1": f"127.0.0.1:{behind}"}))
    slow, runtime = Slow(), Runtime(place.socket)

    async def state() -> str:
        rows = await runtime.stats()
        return next(row["status"] for row in rows if row["svname"] == "app1")

    async with await asyncio.start_server(slow.serve, "127.0.0.1", behind):
        process = await asyncio.create_subprocess_exec(find(HAPROXY), "-db", "-f", file)
        try:
            while not place.socket.exists():  # noqa: ASYNC110 - no event tells
                await asyncio.sleep(0.01)
            # Until it has passed a check, a single late answer removes it.
            status = ""
            while status != "UP":
                await asyncio.sleep(0.1)
                status = await state()
            slow.delay_s = 0.8
            for _ in range(8):  # three answers' time
                await asyncio.sleep(0.5)
                assert (await state()).startswith("UP")
            slow.delay_s = 4.0  # longer than the balancer waits
            while await state() != "DOWN":  # noqa: ASYNC110 - no event tells
                await asyncio.sleep(0.1)
        finally:
            process.kill()
            await process.wait()


async def test_a_vanished_machine_has_as_long_as_a_silent_one(tmp_path: Path) -> None:
    """Nobody answers its address, as when a listener's queue is full."""
    checks = HealthChecks.within(4.8, 4)
    port, file = free_ports(1)[0], tmp_path / "haproxy.cfg"
    place = BalancerPlace("127.0.0.1", port, tmp_path, tmp_path / "log", checks)
    runtime = Runtime(place.socket)
    with socket.socket() as listener, ExitStack() as callers:
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        behind = listener.getsockname()
        for _ in range(3):
            caller = callers.enter_context(socket.socket())
            caller.setblocking(False)
            caller.connect_ex(behind)
        file.write_text(balancer_config(place, {"app1": f"127.0.0.1:{behind[1]}"}))
        process = await asyncio.create_subprocess_exec(find(HAPROXY), "-db", "-f", file)
        try:
            async with asyncio.timeout(30):
                status = ""
                while status != "L4TOUT":
                    await asyncio.sleep(0.1)
                    if place.socket.exists():
                        rows = await runtime.stats()
                        [row] = [row for row in rows if row["svname"] == "app1"]
                        status = row["check_status"]
        finally:
            process.kill()
            await process.wait()
    assert int(row["check_duration"]) >= checks.patience_ms


class Told:
    """An admin socket that answers with the next of these states of app1."""

    def __init__(self, path: Path, states: list[str]) -> None:
        self.states = states
        self.runtime = Runtime(path)

    async def serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        await reader.readline()
        state = self.states.pop(0)
        if state:
            lines = "# pxname,svname,status\n", f"app,app1,{state}\n"
            writer.write("".join(lines).encode())
        writer.close()
        await writer.wait_closed()


@pytest.fixture
async def told(tmp_path: Path) -> AsyncIterator[Told]:
    found = Told(tmp_path / "ha.sock", [])
    async with await asyncio.start_unix_server(found.serve, tmp_path / "ha.sock"):
        yield found


async def test_a_server_that_comes_back_is_waited_for_until_it_gets_requests(
    told: Told,
) -> None:
    told.states = ["NOLB", "DOWN", "DOWN 1/2", "UP", "UP"]
    await told.runtime.until_in_rotation("app1")
    assert told.states == ["UP"]


async def test_nobody_is_waited_for_who_is_no_member_or_cannot_be_asked(
    told: Told, tmp_path: Path
) -> None:
    told.states = ["DOWN", ""]
    await told.runtime.until_in_rotation("app2")
    await told.runtime.until_in_rotation("app1")  # it hangs up
    assert told.states == []
    await Runtime(tmp_path / "nowhere").until_in_rotation("app1")


BUSY = "Server still has connections attached to it, cannot remove it."


@pytest.mark.parametrize(
    ("answers", "kept"),
    [
        ([BUSY, BUSY, "Server deleted."], None),
        ([BUSY, "No such server."], "No such server"),
        ([BUSY] * 4, "still has connections"),
    ],
)
async def test_a_server_is_deleted_once_its_last_connections_have_ended(
    tmp_path: Path, monkeypatch, answers: list[str], kept: str | None
) -> None:
    monkeypatch.setattr(haproxy, "DRAIN_TIMEOUT_S", 4.5 * haproxy.POLL_S)
    runtime, left = Runtime(tmp_path), list(answers)

    async def ask(command: str) -> str:
        if command == "del server app/app1":
            return left.pop(0)
        return "# pxname,svname,scur\napp,app1,0\n" if command == "show stat" else ""

    monkeypatch.setattr(runtime, "ask", ask)
    with pytest.raises(StartError, match=kept) if kept else nullcontext():
        await runtime.remove_server("app1")
    assert left == []
