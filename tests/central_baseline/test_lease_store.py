"""Tests that a shop's own etcd obeys nobody else, and that its loss costs no order."""

import asyncio
import ctypes
import shutil
import ssl
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random

import aiohttp
import psutil
import pytest

from chandlery.bench.faults.loop_disk import LoopDisk, why_no_loop_disk
from chandlery.central_baseline import daemon
from chandlery.central_baseline.config import DeploymentSettings, read_json_object
from chandlery.central_baseline.servers.etcd import STORE_FOLDER, read_identity
from chandlery.central_baseline.servers.etcd_identity import (
    CERTIFICATE_FILE,
    KEY_FILE,
    derive_identity_files,
)
from chandlery.central_baseline.servers.patroni_election import MAY_LEAD_FILE
from chandlery.common.durable_files import write_durably
from chandlery.common.ports import LOOPBACK_HOST
from chandlery.common.timing import wait_until
from tests.central_baseline.client import UpRung, client_of
from tests.central_baseline.conftest import UP_TIMEOUT_S
from tests.central_baseline.load import History, Shoppers, assert_books_match
from tests.central_baseline.test_lost_data import kill_and_delete, place_order, running
from tests.central_baseline.test_replicated import NODES, primary, roles, until_healthy

pytestmark = pytest.mark.system

PAGE_BYTES = 4096
WRITE_AND_WAIT = 7  # The flags of sync_file_range(2) that write a range back.


def tls_with(folder: Path | None) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if folder is not None:
        context.load_cert_chain(folder / CERTIFICATE_FILE, folder / KEY_FILE)
    return context


async def ask(method: str, url: str, identity: Path | None = None, body=None):
    """Return the JSON body of a successful response, or else None."""
    with suppress(aiohttp.ClientError):
        async with aiohttp.request(
            method, url, json=body, ssl=tls_with(identity), raise_for_status=True
        ) as response:
            return await response.json()
    return None


async def member_ids(folder: Path) -> dict[str, int]:
    [port] = read_json_object(folder / "ports.json")["db1-etcd-peer"]
    url = f"https://{LOOPBACK_HOST}:{port}/members"
    return {
        one["name"].partition("@")[0]: one["id"]
        for one in await ask("GET", url, folder / "db1")
    }


async def test_control_ports_are_on_loopback_and_obey_only_with_the_secret(
    whole_rung: UpRung, tmp_path: Path
) -> None:
    supervisor = psutil.Process(whole_rung.layout.supervisor_pid())
    listening = set()
    for process in (supervisor, *supervisor.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            listening |= {
                one.laddr for one in process.net_connections() if not one.raddr
            }
    assert [address for address in listening if not address.ip.startswith("127.")] == []

    for name, text in derive_identity_files("other", [LOOPBACK_HOST]).items():
        (tmp_path / name).write_text(text)
    ports = read_json_object(whole_rung.folder / "ports.json")
    for node in NODES:
        (_, rest, client), [peer] = ports[node], ports[f"{node}-etcd-peer"]
        assert {rest, client, peer} <= {address.port for address in listening}
        for method, place, body in (
            ("POST", f"{LOOPBACK_HOST}:{client}/v3/kv/put", {"key": "AQ=="}),
            ("GET", f"{LOOPBACK_HOST}:{peer}/members", None),
        ):
            assert await ask(method, f"https://{place}", whole_rung.folder / node, body)
            assert await ask(method, f"https://{place}", tmp_path, body) is None
            assert await ask(method, f"https://{place}", None, body) is None
            assert await ask(method, f"http://{place}", None, body) is None
        for route in ("PATCH config", "POST failover", "POST restart", "POST failsafe"):
            method, path = route.split()
            url = f"http://{LOOPBACK_HOST}:{rest}/{path}"
            async with aiohttp.request(method, url, json={}) as response:
                assert response.status == 401


@pytest.mark.long
@pytest.mark.timeout(900)
async def test_stale_node_never_leads_after_the_store_is_lost(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shop")
    with running(folder, "replicated") as rung:
        async with client_of(rung) as client:
            await until_healthy(client)
        leader = await primary(rung)
        stale, current = (node for node in NODES if node != leader)
        await kill_and_delete(rung, [stale], [])
        assert await place_order(rung) == 1
        await kill_and_delete(rung, [current, leader], [])
        for node in NODES:
            shutil.rmtree(folder / node / STORE_FOLDER)
        for node in (leader, current):  # Their disks are not mounted yet.
            (folder / node / "data").rename(folder / f"{node}-data")
        await asyncio.gather(*(rung.control("restart", component=n) for n in NODES))
        log = rung.layout.log_file(stale)
        await asyncio.to_thread(
            wait_until, lambda: MAY_LEAD_FILE in log.read_text(), "its refusal", 180
        )
        assert (await roles(rung))[stale] is True

        await kill_and_delete(rung, [current], [])
        (folder / f"{current}-data").rename(folder / current / "data")
        await rung.control("restart", component=current)
        assert await primary(rung) == current
        assert await place_order(rung) == 2

    # Two whole disks are lost, and the operator accepts the remaining copy.
    for node in (leader, stale):
        shutil.rmtree(folder / node)
    (folder / current / MAY_LEAD_FILE).touch()
    with running(folder, "replicated") as rung:
        assert await place_order(rung) == 3
        assert not (folder / current / MAY_LEAD_FILE).exists()


@pytest.mark.long
@pytest.mark.timeout(900)
async def test_store_continues_when_members_are_replaced_added_and_removed(
    tmp_path_factory,
):
    folder = tmp_path_factory.mktemp("shop")
    with running(folder, "replicated") as rung:
        before = await member_ids(folder)
        await kill_and_delete(rung, ["db2"], [Path("db2", STORE_FOLDER)])
        await rung.control("restart", component="db2")
        assert await place_order(rung) == 1
        after = await member_ids(folder)
        assert [node for node in NODES if after[node] != before[node]] == ["db2"]
    for orders, replicas in enumerate((4, 2), 2):
        settings = DeploymentSettings("replicated", folder, replicas=replicas)
        try:
            await asyncio.to_thread(daemon.start_daemon, settings, 2 * UP_TIMEOUT_S)
            assert await place_order(rung) == orders
            members = await member_ids(folder)
            assert after.items() <= members.items()
            assert len(members) == replicas + 1
        finally:
            daemon.stop_deployment(folder)
    assert not read_identity(folder / "db4" / STORE_FOLDER)


def write_back_some_pages(folder: Path, random: Random) -> int:
    """Write half of each file's pages to the disk, as the kernel may at any time, and
    return the number of files.
    """
    sync_file_range = ctypes.CDLL(None).sync_file_range
    files = [path for path in folder.rglob("*") if path.is_file()]
    for path in files:
        with path.open("rb") as file:
            for offset in range(0, path.stat().st_size, PAGE_BYTES):
                if random.getrandbits(1):
                    span = ctypes.c_int64(offset), ctypes.c_int64(PAGE_BYTES)
                    assert sync_file_range(file.fileno(), *span, WRITE_AND_WAIT) == 0
    return len(files)


def cut_power(rung: UpRung, disk: LoopDisk, random: Random) -> None:
    supervisor = psutil.Process(rung.layout.supervisor_pid())
    supervisor.suspend()
    processes = {supervisor}
    while running_ones := set(supervisor.children(recursive=True)) - processes:
        processes |= running_ones
        for process in running_ones:
            with suppress(psutil.NoSuchProcess):
                process.suspend()
    try:
        assert write_back_some_pages(rung.folder, random)
        # This flush commits the journal, and so the sizes and names of all files.
        write_durably(disk.folder / "commit", "")
        disk.cut_power()
    finally:
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
    assert disk.restore_power(), "an unflushed write has survived"


class PowerIsCut(Exception):
    """Ends the shoppers without waiting for their purchases."""


@pytest.mark.long
@pytest.mark.timeout(1_800)
@pytest.mark.skipif(why_no_loop_disk() is not None, reason=why_no_loop_disk() or "")
async def test_every_node_returns_with_all_orders_after_each_power_loss(
    tmp_path_factory,
):
    root = tmp_path_factory.mktemp("power")
    (root / "disk").mkdir()
    disk, history = LoopDisk(root / "disk", root / "image"), History()
    rung = UpRung("redundant", disk.folder / "shop")
    settings = DeploymentSettings(rung.name, rung.folder)
    with ExitStack() as stack:
        stack.callback(disk.close)
        disk.mount()
        stack.callback(daemon.stop_deployment, rung.folder)
        for cuts in range(7):
            await asyncio.to_thread(daemon.start_daemon, settings, 2 * UP_TIMEOUT_S)
            async with client_of(rung) as client:
                await until_healthy(client)
                await assert_books_match(client, history)
                if cuts == 6:
                    break
                with suppress(PowerIsCut):
                    async with Shoppers(client, await client.provision(8)) as shoppers:
                        await shoppers.until_acknowledged(300)
                        await asyncio.to_thread(cut_power, rung, disk, Random(cuts))
                        raise PowerIsCut
            history.acknowledged += shoppers.history.acknowledged
            if cuts == 5:  # Patroni does not flush this file.
                for node in NODES:
                    (rung.folder / node / "data/patroni.dynamic.json").write_text("")
