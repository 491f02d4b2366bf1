"""Tests of the control socket client against a real Unix socket."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from chandlery.bench.clients.control import (
    SupervisorClient,
    SupervisorRequestError,
    has_all_standbys,
    make_primary_db_lookup,
    wait_for_standbys,
)

STATE = {"name": "a", "role": "web", "state": "running", "pid": 1, "cpu_seconds": 2.5}


@asynccontextmanager
async def supervisor(path: Path, answers: dict[str, Any]) -> AsyncIterator[list[Any]]:
    """Serve a socket that responds from a table, and yield the list of its requests."""
    asked: list[Any] = []

    async def client(
        reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        while line := await reader.readline():
            request = json.loads(line)
            asked.append(request)
            answer = answers.get(request["op"])
            if answer is None:
                break
            writer.write(json.dumps({"id": request["id"], **answer}).encode() + b"\n")
            await writer.drain()
        writer.close()

    server = await asyncio.start_unix_server(client, str(path))
    try:
        yield asked
    finally:
        server.close()


async def test_supervisor_client_sends_numbered_requests_and_parses_the_replies(
    tmp_path: Path,
) -> None:
    answers = {"list": {"ok": True, "components": [STATE]}, "kill": {"ok": True}}
    async with supervisor(tmp_path / "c", answers) as asked:
        control = SupervisorClient(str(tmp_path / "c"))
        (state,) = await control.components()
        await control.kill("a", 2.0)
        await control.close()
    assert (state.name, state.cpu_seconds, state.restarts) == ("a", 2.5, 0)
    assert state.pids == (1,)
    assert asked[1] == {
        "id": 2,
        "op": "kill",
        "component": "a",
        "restart_after_s": 2.0,
    }


async def test_rejected_supervisor_request_raises_with_the_supervisors_error_message(
    tmp_path: Path,
) -> None:
    answers = {"pause": {"ok": False, "error": "it is dead; restart it"}}
    async with supervisor(tmp_path / "c", answers):
        control = SupervisorClient(str(tmp_path / "c"))
        with pytest.raises(SupervisorRequestError, match="it is dead; restart it"):
            await control.pause("a")
        await control.close()


async def test_closed_control_connection_raises_and_next_request_reconnects(
    tmp_path: Path,
) -> None:
    answers: dict[str, Any] = {"list": {"ok": True, "components": []}}
    async with supervisor(tmp_path / "c", answers):
        control = SupervisorClient(str(tmp_path / "c"))
        with pytest.raises(SupervisorRequestError, match="does not answer 'resume'"):
            await control.resume("a")
        assert await control.components() == []
        await control.close()


async def test_missing_supervisor_raises_an_error_with_a_hint(tmp_path: Path) -> None:
    with pytest.raises(SupervisorRequestError, match="is the target still up"):
        await SupervisorClient(str(tmp_path / "absent")).components()


# The current holder of a role is found by querying the nodes.


def agent(status: int) -> TestServer:
    """Return a fake agent that answers /primary with this HTTP status."""

    async def answer(request: web.Request) -> web.Response:
        return web.Response(status=status)

    app = web.Application()
    app.router.add_get("/primary", answer)
    return TestServer(app)


async def test_primary_lookup_returns_the_database_that_patroni_reports_as_primary(
    tmp_path: Path,
) -> None:
    async with agent(503) as one, agent(200) as two:
        agents = {
            "db1": str(one.make_url("")).rstrip("/"),
            "db2": str(two.make_url("")).rstrip("/"),
        }
        (tmp_path / "admin.json").write_text(json.dumps({"agents": agents}))
        locate = make_primary_db_lookup(tmp_path)
        assert locate is not None
        assert await locate("primary") == "db2"
        assert await locate("web") is None
    # Both agents are down now, so the result is that there is no primary.
    assert await locate("primary") is None


def test_primary_database_lookup_is_unavailable_without_patroni(tmp_path: Path) -> None:
    assert make_primary_db_lookup(tmp_path) is None
    (tmp_path / "admin.json").write_text("{}")
    assert make_primary_db_lookup(tmp_path) is None


@pytest.mark.parametrize(
    ("third", "is_complete"),
    [
        (("db3", "streaming", "quorum"), True),
        (("db3", "streaming", "async"), False),
        (("db3", "catchup", "quorum"), False),
        (("pg_basebackup", "streaming", "quorum"), False),
    ],
)
async def test_cluster_is_complete_only_if_every_standby_can_confirm_commits(
    tmp_path, monkeypatch, third, is_complete
):
    async def respond(request):
        keys = ("application_name", "state", "sync_state")
        rows = [("db1", "streaming", "quorum"), third]
        status = {"replication": [dict(zip(keys, row, strict=True)) for row in rows]}
        is_primary = request.match_info["node"] == "db2"
        return web.json_response(status) if is_primary else web.Response(status=503)

    assert await has_all_standbys(tmp_path)
    app = web.Application()
    app.router.add_get("/{node}/{route}", respond)
    async with TestServer(app) as server:
        agents = {n: str(server.make_url(f"/{n}")) for n in ("db1", "db2", "db3")}
        (tmp_path / "admin.json").write_text(json.dumps({"agents": agents}))
        monkeypatch.setattr("chandlery.bench.clients.control.REJOIN_TIMEOUT_S", 0)
        assert await wait_for_standbys(tmp_path, print) == is_complete
    assert not await has_all_standbys(tmp_path)
