"""Tests backups and restores of real shops, through the command line."""

import asyncio
import json
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
import asyncpg
import pytest

from chandlery.central_baseline import daemon
from chandlery.central_baseline.backup import container, restore
from chandlery.central_baseline.backup.archive import (
    DAY_S,
    Archive,
    Generation,
    format_time,
)
from chandlery.central_baseline.config import DirectoryLayout
from chandlery.central_baseline.dsn import Dsn
from chandlery.central_baseline.errors import StorageError
from chandlery.central_baseline.operations import deployment_status, run_postgres_tool
from tests.central_baseline.client import UpRung, client_of
from tests.central_baseline.web_shop import superuser_dsn

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]


async def central(*arguments: object) -> tuple[int | None, str]:
    """Run a subcommand, and return its exit code and output."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "chandlery.central_baseline", *map(str, arguments)),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    return process.returncode, output.decode()


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(120):
        while not await asyncio.to_thread(condition):  # noqa: ASYNC110
            await asyncio.sleep(0.2)


@dataclass
class Shop:
    topology: str
    folder: Path
    backup: Path

    @property
    def rung(self) -> UpRung:
        return UpRung(self.topology, self.folder)

    @property
    def generations(self) -> list[Generation]:
        return Archive.load(self.backup).generations

    async def up(self, *options: object) -> tuple[int | None, str]:
        arguments = ("--dir", self.folder, "--servers", 1, "--cores", 1, *options)
        return await central("up", self.topology, *arguments)

    @asynccontextmanager
    async def running(self, *options: object) -> AsyncIterator[None]:
        try:
            code, output = await self.up(*options)
            assert code == 0, output
            yield
        finally:
            await asyncio.to_thread(daemon.stop_deployment, self.folder)

    async def restore(self, time_s: float | None = None) -> tuple[int | None, str]:
        options = ("--time", format_time(time_s)) if time_s else ()
        return await central("restore", self.backup, "--dir", self.folder, *options)

    async def restored(self, time_s: float | None = None) -> None:
        code, output = await self.restore(time_s)
        assert code == 0, output

    async def status(self) -> tuple[int | None, Any]:
        code, output = await central("status", "--dir", self.folder, "--json")
        return code, json.loads(output)

    async def buy(self, count: int) -> set[str]:
        """Place orders as soon as the shop serves, and return their references."""
        references: set[str] = set()
        async with client_of(self.rung) as client, asyncio.timeout(120):
            while True:
                with suppress(AssertionError, aiohttp.ClientError):
                    [token] = await client.provision()
                    break
                await asyncio.sleep(0.5)
            for _ in range(count):
                answer = await client.buy(token)
                assert answer.status == 201, answer
                references.add(answer.body["reference"])
        return references

    async def orders(self) -> set[str]:
        async with client_of(self.rung) as client:
            return {order["reference"] for order in await client.all_orders()}

    async def sql(self, *statements: str) -> Any:
        dsn = superuser_dsn(self.rung.layout, self.rung.admin["dsn"])
        connection = await asyncpg.connect(dsn)
        try:
            return [await connection.fetchval(one) for one in statements][-1]
        finally:
            await connection.close()

    async def archived(self) -> None:
        now_s = time.time()
        await until(lambda: self.generations[-1].until_s > now_s)

    def copy_to(self, root: Path) -> Shop:
        for path in (self.folder, self.backup):
            shutil.copytree(path, root / path.name)
        (root / "shop/backup-to.json").unlink()
        return Shop(self.topology, root / "shop", root / "backup")


def new_shop(topology: str, factory: pytest.TempPathFactory) -> Shop:
    root = factory.mktemp("b")
    return Shop(topology, root / "shop", root / "backup")


def contents(folder: Path) -> dict[Path, int]:
    files = (path for path in folder.rglob("*") if path.is_file())
    return {
        path.relative_to(folder): hash(path.read_bytes())
        for path in files
        if path.name != "lock"
    }


@pytest.mark.parametrize(
    "topology", ["single", pytest.param("redundant", marks=pytest.mark.long)]
)
async def test_undelete_brings_back_orders_as_they_were_and_keeps_later_ones(
    topology, tmp_path_factory
):
    shop = new_shop(topology, tmp_path_factory)

    async def undelete(time_s: float) -> tuple[int | None, Any]:
        options = ("--dir", shop.folder, "--time", format_time(time_s), "--json")
        code, output = await central("undelete", *options)
        return code, output if code else json.loads(output.splitlines()[-1])["rows"]

    async with shop.running("--backup", shop.backup), client_of(shop.rung) as client:
        orders = await shop.buy(2)
        moment_s = time.time()
        [token] = await client.provision()
        resent, cancelled = [(await client.buy(token)).body for _ in range(2)]
        path = f"/api/orders/{cancelled['id']}"
        assert (await client.ask("POST", f"{path}/cancel", {}, token)).status == 200
        await shop.sql("DELETE FROM orders")
        between_s = time.time()
        assert (await client.buy(token, resent["reference"])).status == 201
        await shop.sql("DELETE FROM orders")
        orders |= await shop.buy(2)
        stock = await shop.sql("SELECT sum(stock) FROM skus")

        assert (await undelete(between_s))[0] == 3
        assert len(await shop.orders()) == 2
        assert await undelete(moment_s) == (0, {"orders": 5})
        assert await shop.orders() > orders
        assert (await client.ask("GET", path, token=token)).body[
            "status"
        ] == "cancelled"
        assert (await client.admin("GET", "/admin/ledger")).body["conserved"]
        assert await shop.sql("SELECT sum(stock) FROM skus") == stock

        moment_s = time.time()
        await shop.buy(1)
        await shop.sql("TRUNCATE orders, events")
        assert await undelete(moment_s) == (0, {"orders": 8, "events": 9})
        assert await undelete(moment_s) == (0, {})

        moment_s = time.time()
        await shop.buy(1)
        await shop.sql("DELETE FROM orders", "VACUUM FULL orders")
        assert await undelete(moment_s) == (0, {"orders": 9})

        moment_s = time.time()
        await shop.sql("TRUNCATE orders, events RESTART IDENTITY")
        code, output = await undelete(moment_s)
        assert (code, "orders_id_seq" in output) == (3, True)
        code, output = await shop.restore(moment_s)
        assert (code, "central down" in output) == (3, True)
    paths = (shop.backup, *shop.backup.rglob("*"))
    assert [path for path in paths if path.stat().st_mode & 0o077] == []


@pytest.mark.long
async def test_undelete_brings_back_only_what_a_services_mistake_deleted(
    tmp_path_factory,
):
    shop = new_shop("single", tmp_path_factory)
    service = "python -m http.server {port} --bind 127.0.0.1"
    options = ("--service", service, "--service-dir", tmp_path_factory.mktemp("site"))
    async with shop.running("--backup", shop.backup, *options):
        await shop.sql(
            'CREATE TABLE "A b" (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, '
            "name text, big text GENERATED ALWAYS AS (upper(name)) STORED)",
            'CREATE TABLE jobs (id int PRIMARY KEY, owner int REFERENCES "A b")',
            """INSERT INTO "A b" (name) VALUES ('a'), ('b')""",
            "INSERT INTO jobs SELECT generate_series(1, 4), 1",
        )
        undelete = ("undelete", shop.folder, "--time", format_time(time.time()))
        delete = "DELETE FROM jobs WHERE id = {} RETURNING pg_current_xact_id()".format
        _, mistake, _, _ = [await shop.sql(delete(job)) for job in range(1, 5)]
        truncation = await shop.sql(
            'TRUNCATE "A b" CASCADE',
            "SELECT xmin FROM pg_class WHERE relname = 'A b'",
        )
        await shop.sql("""INSERT INTO "A b" (name) VALUES ('c')""")

        code, output = await central(*undelete)
        assert (code, f"{mistake}  deleted 1 in" in output) == (3, True), output
        assert f"{truncation}  truncated" in output
        code, output = await central(*undelete, "--transaction", mistake)
        assert (code, "jobs_owner_fkey" in output) == (3, True), output
        both = (f"--transaction={one}" for one in (mistake, truncation))
        code, output = await central(*undelete, *both)
        assert code == 0, output
        names = await shop.sql('SELECT array_agg(big ORDER BY id) FROM "A b"')
        assert names == ["A", "B", "C"]
        assert await shop.sql("SELECT array_agg(id) FROM jobs") == [2]


@dataclass
class Stopped:
    """A stopped shop. Its backup has `early` before `moment_s`, and `late` in a later
    WAL segment.
    """

    shop: Shop
    early: set[str]
    moment_s: float
    late: set[str]


@pytest.fixture(scope="module")
def stopped(tmp_path_factory) -> Stopped:
    async def run() -> Stopped:
        shop = new_shop("single", tmp_path_factory)
        async with shop.running("--backup", shop.backup):
            early = await shop.buy(3)
            moment_s = time.time()
            await shop.archived()
            await shop.sql("SELECT pg_switch_wal()")
            late = await shop.buy(3)
            await shop.archived()
        return Stopped(shop, early, moment_s, late)

    return asyncio.run(run())


def flip_bit(path: Path, offset: int = 100) -> None:
    content = bytearray(path.read_bytes())
    content[offset] ^= 1
    path.write_bytes(content)


def truncate(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:100])


@pytest.mark.parametrize(
    ("pattern", "damage"),
    [
        ("1/base/base/1/1259", flip_bit),
        ("1/base/global/1262", Path.unlink),
        ("1/base/backup_manifest", Path.unlink),
        ("1/wal/*.partial", flip_bit),
        ("1/wal/*.partial", truncate),
        ("1/wal/*.partial", Path.unlink),
        ("1/wal/" + "?" * 24, Path.unlink),
        ("keys/*delivery.pem", flip_bit),
        ("keys/*secrets.json", Path.unlink),
    ],
)
def test_damaged_or_incomplete_backup_is_refused_and_nothing_changes(
    stopped, tmp_path, pattern, damage
):
    backup = shutil.copytree(stopped.shop.backup, tmp_path / "backup")
    damage(max(backup.glob(pattern)))
    before = contents(stopped.shop.folder)
    with pytest.raises((StorageError, FileNotFoundError)):
        restore.restore_shop(Archive.load(backup), stopped.shop.folder, None)
    assert contents(stopped.shop.folder) == before
    shutil.rmtree(backup)


@pytest.mark.long
async def test_backup_with_damaged_wal_is_restored_to_an_earlier_time(
    stopped, tmp_path_factory
):
    shop = stopped.shop.copy_to(tmp_path_factory.mktemp("b"))
    flip_bit(max(shop.backup.glob("1/wal/*.partial")))
    for time_s in (None, time.time(), stopped.moment_s - DAY_S):
        code, output = await shop.restore(time_s)
        assert code == 4
        assert "Another --time" in output
    await shop.restored(stopped.moment_s)
    async with shop.running():
        assert await shop.orders() == stopped.early


async def test_moment_after_the_backups_end_needs_proof_that_the_shop_was_stopped(
    stopped, tmp_path_factory
):
    shop = stopped.shop.copy_to(tmp_path_factory.mktemp("b"))
    archive = Archive.load(shop.backup)
    archive.shop = str(shop.folder)
    archive.save()
    rehearsal = Shop("single", shop.folder.with_name("rehearsal"), shop.backup)
    await rehearsal.restored(time.time())
    async with shop.running():  # The backup learns nothing of this start.
        await shop.buy(1)
    moment_s = time.time()
    for target in (rehearsal, shop):
        code, output = await target.restore(moment_s)
        assert (code, "ends before" in output) == (4, True)
    file = shop.folder / "run/backup/archiver.json"
    arguments = [file, shop.folder / "database", "--time", format_time(moment_s)]
    assert container.main(["restore", *map(str, arguments)]) == 4


async def test_restore_leaves_another_shop_alone(stopped, tmp_path):
    layout = DirectoryLayout(tmp_path / "other")
    layout.claim_for_topology("single")
    layout.secrets()
    before = contents(layout.folder)
    code, output = await Shop("single", layout.folder, stopped.shop.backup).restore()
    assert (code, "another shop" in output) == (3, True)
    assert contents(layout.folder) == before


@pytest.mark.long
async def test_replay_never_writes_to_a_tablespace(tmp_path_factory):
    shop = new_shop("single", tmp_path_factory)
    disk = shop.folder.with_name("disk")
    rehearsal = Shop("single", shop.folder.with_name("rehearsal"), shop.backup)
    async with shop.running("--backup", shop.backup):
        disk.mkdir(0o700)
        shutil.chown(disk, (shop.folder / "database/data").stat().st_uid)
        await shop.sql(f"CREATE TABLESPACE large LOCATION '{disk}'")
        await shop.sql("ALTER TABLE orders SET TABLESPACE large")
        orders = await shop.buy(2)
        await shop.sql("CHECKPOINT")
        await until(lambda: "problem" in deployment_status(shop.folder)["backup"])
        before = {path: path.stat().st_mtime_ns for path in disk.rglob("*")}
        code, output = await rehearsal.restore()
        assert (code, "TABLESPACE" in output) == (4, True)
        assert {path: path.stat().st_mtime_ns for path in disk.rglob("*")} == before
        await shop.sql("ALTER TABLE orders SET TABLESPACE pg_default")
        await shop.sql("DROP TABLESPACE large")
        await until(lambda: len(shop.generations) == 2)
    await rehearsal.restored()
    async with rehearsal.running():
        assert await rehearsal.orders() == orders


@pytest.mark.long
async def test_diverged_copy_that_takes_over_does_not_extend_the_wal(tmp_path_factory):
    shop = new_shop("single", tmp_path_factory)
    async with shop.running("--backup", shop.backup):
        await shop.buy(1)
    copy = Shop("single", shop.folder.with_name("copy"), shop.backup)
    await asyncio.to_thread(
        subprocess.check_call, ["cp", "-a", shop.folder, copy.folder]
    )
    async with shop.running():
        await shop.buy(1)
        orders, moment_s = await shop.orders(), time.time()
    async with copy.running("--no-backup"):
        await copy.buy(50)  # Its WAL is now the longer one.
    shutil.rmtree(shop.folder)
    wal = contents(shop.backup / "1")
    async with copy.running("--backup", shop.backup):
        assert [one.continues for one in shop.generations] == [False, False]
    assert contents(shop.backup / "1") == wal
    await shop.restored(moment_s)
    async with shop.running():
        assert await shop.orders() == orders


async def test_interrupted_restore_keeps_the_old_data_and_is_repeated(
    stopped, tmp_path_factory, monkeypatch
):
    shop = stopped.shop.copy_to(tmp_path_factory.mktemp("b"))
    old_data = contents(shop.folder / "database/data")
    moves = iter([shutil.move] * 12)
    with monkeypatch.context() as patched:
        patched.setattr(shutil, "move", lambda *paths: next(moves)(*paths))
        with pytest.raises(StopIteration):
            restore.restore_shop(Archive.load(shop.backup), shop.folder, None)
    [kept] = shop.folder.glob("database/before-restore-*/data")
    code, output = await shop.up()
    assert code == 4
    assert "interrupted: repeat it" in output
    await shop.restored()
    assert contents(kept) == old_data
    async with shop.running():
        assert await shop.orders() == stopped.early | stopped.late


@pytest.mark.long
async def test_single_server_loses_no_order_older_than_a_second_with_its_disk(
    tmp_path_factory,
):
    shop = new_shop("single", tmp_path_factory)
    acknowledged_s: dict[str, float] = {}

    async def keep_buying() -> None:
        while True:
            acknowledged_s.update(dict.fromkeys(await shop.buy(1), time.time()))

    async with shop.running("--backup", shop.backup):
        buyer = asyncio.create_task(keep_buying())
        await until(lambda: len(acknowledged_s) > 60)
        lost_s = time.time()
        await shop.rung.control("kill", component="server", restart_after_s=-1)
        buyer.cancel()
        await asyncio.gather(buyer, return_exceptions=True)
        shutil.rmtree(shop.folder / "database")
    code, output = await shop.up()
    assert code == 4
    assert "central restore" in output
    await shop.restored()
    async with shop.running():
        lost = acknowledged_s.keys() - await shop.orders()
    print(f"lost {len(lost)} of {len(acknowledged_s)} orders")
    assert all(acknowledged_s[reference] > lost_s - 1 for reference in lost)


@pytest.mark.long
async def test_backup_never_confirms_an_order(tmp_path_factory):
    shop = new_shop("replicated", tmp_path_factory)
    async with shop.running("--backup", shop.backup):
        # PostgreSQL counts only the standbys that report a flush position.
        reports = await shop.sql(
            "SELECT array_agg(flush_lsn) FROM pg_stat_replication "
            "WHERE application_name LIKE 'backup-%'"
        )
        assert reports == [None]


@pytest.mark.long
async def test_status_fails_with_archiving_and_a_gap_begins_a_generation(
    tmp_path_factory,
):
    shop = new_shop("single", tmp_path_factory)
    async with shop.running("--backup", shop.backup, "--backup-days", 1):
        away = shop.backup.rename(shop.backup.with_name("away"))
        await until(lambda: "problem" in deployment_status(shop.folder)["backup"])
        assert (await shop.status())[0] == 1
        away.rename(shop.backup)
        await until(lambda: "problem" not in deployment_status(shop.folder)["backup"])

        await shop.rung.control("kill", component="backup", restart_after_s=-1)
        await until(lambda: "problem" in deployment_status(shop.folder)["backup"])
        for _ in range(11):
            await shop.sql("SELECT pg_switch_wal()", "CHECKPOINT")
        orders = await shop.buy(2)
        await shop.rung.control("restart", component="backup")
        assert [generation.number for generation in shop.generations] == [1, 2]

        # Three days later, only the last day is needed.
        await shop.rung.control("kill", component="backup", restart_after_s=-1)
        archive = Archive.load(shop.backup)
        for generation in archive.generations:
            generation.from_s -= 3 * DAY_S
        archive.save()
        await shop.rung.control("restart", component="backup")
        await until(lambda: [one.number for one in shop.generations] == [2, 3])
        assert not (shop.backup / "1").exists()
        assert (await shop.status())[0] == 0

        # The older base backup replaces a damaged one.
        flip_bit(shop.backup / "3/base/global/1262")
        rehearsal = Shop("single", shop.folder.with_name("rehearsal"), shop.backup)
        await rehearsal.restored()

        shutil.rmtree(shop.backup / "3/base")
        await until(lambda: shop.generations[-1].number == 4)
    await shop.restored()

    shop.backup.rename(away)
    code, output = await shop.up()
    assert code == 4
    assert "--no-backup" in output
    async with shop.running("--backup", shop.backup):
        assert await shop.orders() == orders
        assert len(shop.generations) == 1
    shutil.rmtree(shop.backup)
    async with shop.running("--no-backup"):
        assert "backup" not in (await shop.status())[1]


@pytest.mark.long
async def test_cluster_starts_from_a_base_backup_of_the_operator(tmp_path_factory):
    shop = new_shop("replicated", tmp_path_factory)
    copy = shop.backup
    async with shop.running():
        orders = await shop.buy(3)
        options = (f"--pgdata={copy}", "--checkpoint=fast", "--no-sync")
        result = run_postgres_tool(shop.rung.layout, "pg_basebackup", *options)
        assert result.returncode == 0, result.stderr
        await shop.sql("SELECT pg_switch_wal()", "DELETE FROM orders")
    for data in shop.folder.glob("db*/data"):
        shutil.rmtree(data)
    copy.rename(shop.folder / "db1/data")
    async with shop.running():
        assert await shop.orders() == orders


@pytest.mark.long
async def test_restore_service_fills_the_first_volume_and_empties_the_others(
    stopped, tmp_path_factory, capsys
):
    root = tmp_path_factory.mktemp("b")
    shop = stopped.shop.copy_to(root)
    shutil.rmtree(shop.folder / "database")
    (root / "etcd1/lease-store/member").mkdir(parents=True)
    file = shop.folder / "run/backup/archiver.json"
    arguments = ["restore", file, shop.folder / "database", root / "etcd1"]
    assert container.main(list(map(str, arguments))) == 0
    assert not (root / "etcd1/lease-store").exists()
    async with shop.running():
        assert await shop.orders() == stopped.early | stopped.late
        [server] = Dsn.parse(shop.rung.admin["dsn"]).host_port_pairs
        settings = json.loads(file.read_text()) | {
            "servers": [f"127.0.0.1:{server[1]}"]
        }
        file.write_text(json.dumps(settings))
        assert container.main(list(map(str, arguments))) == 3
    assert "docker compose stop" in capsys.readouterr().err
