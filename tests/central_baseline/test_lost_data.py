"""Tests that a database server that has lost its data never starts an empty shop."""

import asyncio
import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path

import aiohttp
import asyncpg
import pytest

from chandlery.central_baseline import daemon
from chandlery.central_baseline.database_status import DAMAGED_DATA
from chandlery.central_baseline.errors import CentralError
from chandlery.central_baseline.manifests import container
from chandlery.central_baseline.operations import deployment_status
from chandlery.central_baseline.rungs import RUNGS
from chandlery.central_baseline.servers.lost_data import (
    HAS_DATA_MARKER,
    START_EMPTY_FILE,
)
from tests.central_baseline.client import UpRung, client_of
from tests.central_baseline.conftest import up
from tests.central_baseline.web_shop import superuser_dsn

pytestmark = pytest.mark.system

NODES = ("db1", "db2", "db3")
REFUSAL = "has no database, although this shop has run before"


@contextmanager
def running(folder: Path, topology: str) -> Iterator[UpRung]:
    try:
        yield up(folder, topology)
    finally:
        daemon.stop_deployment(folder)


async def place_order(rung: UpRung) -> int:
    """Place an order as soon as the shop serves, and return the number of orders."""
    async with client_of(rung) as client, asyncio.timeout(120):
        while True:
            try:
                [token] = await client.provision()
                break
            except AssertionError, aiohttp.ClientError:
                await asyncio.sleep(0.5)
        assert (await client.buy(token)).status == 201
        return len(await client.all_orders())


async def kill_and_delete(rung: UpRung, components, paths) -> None:
    for name in components:
        await rung.control("kill", component=name, restart_after_s=-1)
    for path in paths:
        shutil.rmtree(rung.folder / path)


async def test_sole_database_starts_empty_only_once_and_on_request(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shop")
    with running(folder, "single") as rung:
        assert await place_order(rung) == 1
        # The marker goes with the folder, so only the descriptor shows the loss.
        await kill_and_delete(rung, ["server"], ["database"])
        with pytest.raises(CentralError, match=REFUSAL):
            await rung.control("restart", component="server")
        assert not (folder / "database/data").exists()

        await rung.control("kill", component="server", restart_after_s=-1)
        (folder / "database" / START_EMPTY_FILE).touch()
        await rung.control("restart", component="server")
        assert await place_order(rung) == 1
        await kill_and_delete(rung, ["server"], ["database"])
    shutil.rmtree(folder / "database", ignore_errors=True)
    with (
        pytest.raises(CentralError, match=REFUSAL) as refusal,
        running(folder, "single"),
    ):
        pass
    assert refusal.value.exit_code == 4


def test_container_refuses_a_volume_that_has_lost_its_database(
    tmp_path_factory, capsys
):
    volume = tmp_path_factory.mktemp("volume")
    settings = {
        "folder": str(volume),
        "listen": "127.0.0.1",
        "port": 5432,
        "size": asdict(RUNGS["single"].database_sizing),
        "passwords": dict.fromkeys(("superuser", "shop", "auditor"), "secret"),
    }
    (file := volume / "place.json").write_text(json.dumps(settings))
    # An earlier release has created this database, and so has written no marker.
    server = container.load_postgres_server(file)
    (volume / "data").mkdir()
    (volume / "data/PG_VERSION").touch()
    asyncio.run(container.prepare_data_directory(server))
    shutil.rmtree(volume / "data")
    with pytest.MonkeyPatch.context() as patched:
        patched.delattr(os, "execvpe")
        assert container.main(file) == 4
    assert REFUSAL in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("lost", ["", "data"], ids=["with-lease-store", "data-only"])
async def test_cluster_refills_a_standby_but_refuses_once_all_data_is_lost(
    tmp_path_factory, lost
):
    folder = tmp_path_factory.mktemp("shop")
    with running(folder, "replicated") as rung:
        assert await place_order(rung) == 1
        await kill_and_delete(rung, ["db3"], [Path("db3", lost)])
        await rung.control("restart", component="db3")
        async with asyncio.timeout(120):
            while not (folder / "db3/data/postmaster.opts").exists():  # noqa: ASYNC110
                await asyncio.sleep(0.2)
        assert await place_order(rung) == 2
        assert all((folder / name / HAS_DATA_MARKER).exists() for name in NODES)

        await kill_and_delete(rung, NODES, [Path(name, lost) for name in NODES])
        with pytest.raises(CentralError, match="neither has any other node"):
            await rung.control("restart", component="db1")
        await rung.control("kill", component="db1", restart_after_s=-1)
        (folder / "db1" / START_EMPTY_FILE).touch()
        await asyncio.gather(*(rung.control("restart", component=n) for n in NODES))
        assert await place_order(rung) == 1
        assert not (folder / "db1" / START_EMPTY_FILE).exists()


async def test_status_reports_a_wrong_checksum_until_it_is_repaired(tmp_path_factory):
    with running(tmp_path_factory.mktemp("shop"), "single") as rung:
        dsn = superuser_dsn(rung.layout, rung.admin["dsn"])
        connection = await asyncpg.connect(dsn)
        try:
            await connection.execute("CREATE TABLE wicks AS SELECT 'cotton' AS kind")
            # This rewrites the table, and leaves its page out of the server's cache.
            await connection.execute("VACUUM FULL wicks")
            await connection.execute("CHECKPOINT")
            name = await connection.fetchval("SELECT pg_relation_filepath('wicks')")
            status = await asyncio.to_thread(deployment_status, rung.folder)
            assert "database_problems" not in status
            path = rung.folder / "database/data" / name
            path.write_bytes(path.read_bytes().replace(b"cotton", b"button"))
            with pytest.raises(asyncpg.DataCorruptedError):
                await connection.fetch("SELECT * FROM wicks")
        finally:
            await connection.close()
        status = await asyncio.to_thread(deployment_status, rung.folder)
        assert status["database_problems"] == {"server": DAMAGED_DATA}
        assert "wrong checksum" in " ".join(status["meaning"])

        connection = await asyncpg.connect(dsn)
        try:
            await connection.execute("SET ignore_checksum_failure = on")
            await connection.execute("VACUUM FULL wicks")
        finally:
            await connection.close()
        status = await asyncio.to_thread(deployment_status, rung.folder)
        assert "database_problems" not in status
