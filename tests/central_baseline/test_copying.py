"""Tests of copying a shop, with its orders and customers, to another topology."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import aiohttp
import asyncpg
import pytest

from chandlery.central_baseline import copying, daemon
from chandlery.central_baseline.backup.component import CHOICE_FILE, BackupChoice
from chandlery.central_baseline.config import DirectoryLayout
from chandlery.central_baseline.copying import copy_orders_between_deployments
from chandlery.central_baseline.delivery_keys import KeyTransfer, key_files
from chandlery.central_baseline.errors import (
    CentralError,
    UnsafeOperationError,
    UsageError,
)
from chandlery.central_baseline.operations import deployment_status
from chandlery.central_baseline.record import write_record
from chandlery.common.documents import write_json
from chandlery.common.keystore import load_delivery_key
from chandlery.shop_contract.keys import (
    decrypt_delivery_address,
    encrypt_delivery_address,
)
from tests.central_baseline.client import Client, UpRung, client_of, fresh_reference
from tests.central_baseline.conftest import up
from tests.central_baseline.locks import run_into_deadlock, start_until_blocked
from tests.central_baseline.waiting import until
from tests.central_baseline.web_shop import superuser_dsn

NINA = {"name": "nina", "password": "a long enough password"}


@pytest.fixture
async def shop(shop):
    """Yield the shared shop, and let it sell again afterwards."""
    yield shop
    if shop.rung.layout.moved_file.exists():
        await sell_again(shop.rung)


async def sell_again(rung):
    rung.layout.moved_file.unlink()
    await rung.control("restart", component="app1")


@pytest.fixture
def bigger(tmp_path: Path) -> Iterator[UpRung]:
    yield up(tmp_path / "next", "horizontal")
    daemon.stop_deployment(tmp_path / "next")


@pytest.fixture
async def request_in_progress(bigger):
    """Yield a connection to the destination, on which a test plays a web server."""
    dsn = superuser_dsn(bigger.layout, bigger.admin["dsn"])
    connection = await asyncpg.connect(dsn)
    yield connection
    await connection.close()


async def copy(source, destination):
    folders = source.folder, destination.folder
    return await asyncio.to_thread(copy_orders_between_deployments, *folders)


def keys_in(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in key_files(folder)}


async def buy_with_address(client: Client, token: str, address: str) -> int:
    """Encrypt an address as the storefront does, and return the order's id."""
    config = (await client.ask("GET", "/static/config.json")).body
    profile = (await client.ask("GET", "/api/profile", token=token)).body
    envelope = encrypt_delivery_address(
        address,
        bytes.fromhex(config["delivery_key"][2:]),
        f"account {profile['account']}".encode(),
    )
    return (await client.buy(token, delivery="0x" + envelope.hex())).body["id"]


async def ship(client: Client, staff: str, order_id: int) -> str:
    """Ship an order, and return its address as decrypted with the shop's key file."""
    path = f"/api/orders/{order_id}"
    for action in ("mould", "ship"):
        order = (await client.ask("POST", f"{path}/{action}", {}, staff)).body
    assert order["status"] == "shipped"
    envelope = (await client.ask("GET", f"{path}/delivery", token=staff)).body
    return decrypt_delivery_address(
        bytes.fromhex(envelope["delivery"][2:]),
        load_delivery_key(client.rung.folder / "delivery.pem"),
        f"account {order['buyer']}".encode(),
    )


@pytest.mark.long
async def test_old_order_is_shipped_to_its_address_after_the_source_is_deleted(
    bigger, tmp_path
):
    source = up(tmp_path / "old", "single")
    replaced_key = keys_in(bigger.folder)["delivery.pem"]
    try:
        async with client_of(source) as client:
            [buyer] = await client.provision()
            [staff] = await client.provision(roles=["moulder", "courier"])
            old_order = await buy_with_address(client, buyer, "1 Wick Lane")
        assert await copy(source, bigger) == 1
    finally:
        daemon.stop_deployment(source.folder)
    shutil.rmtree(source.folder)
    async with client_of(bigger) as client:
        assert await ship(client, staff, old_order) == "1 Wick Lane"
        new_order = await buy_with_address(client, buyer, "2 Wax Road")
        assert await ship(client, staff, new_order) == "2 Wax Road"
    assert replaced_key in keys_in(bigger.folder).values()


def test_key_transfer_keeps_every_key_of_both_shops_and_can_be_undone(tmp_path):
    source, target = tmp_path / "a", tmp_path / "b"
    for folder in (source, target):
        folder.mkdir()
        load_delivery_key(folder / "delivery.pem")
        load_delivery_key(folder / "delivery-old.pem")
    theirs, ours = keys_in(source), keys_in(target)
    transfer = KeyTransfer(source, target)
    transfer.apply()
    KeyTransfer(source, target).apply()
    assert keys_in(target)["delivery.pem"] == theirs["delivery.pem"]
    assert sorted(keys_in(target).values()) == sorted(
        [*theirs.values(), *ours.values()]
    )
    assert {path.stat().st_mode & 0o777 for path in key_files(target)} == {0o600}
    transfer.undo()
    assert keys_in(target) == ours


def test_key_transfer_from_a_shop_without_its_key_is_refused(tmp_path):
    with pytest.raises(UnsafeOperationError, match=r"delivery\.pem is missing"):
        KeyTransfer(tmp_path, tmp_path / "target")
    assert not key_files(tmp_path)


async def test_orders_and_accounts_are_copied_only_into_a_shop_without_orders(
    shop: Client, bigger: UpRung
) -> None:
    assert (await shop.ask("POST", "/api/accounts", NINA)).status < 300
    [token] = await shop.provision()
    for _ in range(3):
        assert (await shop.buy(token)).status == 201
    before = await shop.all_orders()
    assert await copy(shop.rung, bigger) == len(before)
    async with client_of(bigger) as client:
        assert await client.all_orders() == before
        assert (await client.ask("POST", "/api/session", NINA)).status == 200
        bought = await client.buy(token)
        assert int(bought.body["id"]) > max(int(order["id"]) for order in before)
        with pytest.raises(UnsafeOperationError, match="orders of its own"):
            await copy(shop.rung, bigger)
        assert len(await client.all_orders()) == len(before) + 1


async def test_copy_loses_neither_a_backup_nor_a_customer(shop, bigger):
    BackupChoice("/backup").remember(shop.rung.folder)
    with pytest.raises(UnsafeOperationError, match="--backup"):
        await copy(shop.rung, bigger)
    (shop.rung.folder / CHOICE_FILE).unlink()
    async with client_of(bigger) as client:
        await client.ask("POST", "/api/accounts", NINA)
        with pytest.raises(UnsafeOperationError, match="customers"):
            await copy(shop.rung, bigger)
        assert (await client.ask("POST", "/api/session", NINA)).status == 200


async def test_every_order_that_the_source_acknowledges_is_copied(shop, bigger):
    tokens = await shop.provision(4)
    acknowledged, reasons = set(), set()

    async def buy_until_refused(token):
        while not (is_copied and reasons):
            reference = fresh_reference()
            with suppress(aiohttp.ClientError):
                answer = await shop.buy(token, reference)
                if answer.status == 201:
                    acknowledged.add(reference)
                elif is_copied:
                    reasons.add(answer.reason)
            await asyncio.sleep(0.02)

    is_copied = False
    async with asyncio.timeout(120), asyncio.TaskGroup() as buyers:
        for token in tokens:
            buyers.create_task(buy_until_refused(token))
        await until(lambda: len(acknowledged) > len(tokens))
        await copy(shop.rung, bigger)
        is_copied = True
    async with client_of(bigger) as client:
        assert acknowledged <= {o["reference"] for o in await client.all_orders()}
    assert reasons == {"shop_moved"}
    await shop.rung.control("restart", component="app1")
    assert (await shop.buy(tokens[0])).reason == "shop_moved"
    assert (await shop.ask("POST", "/api/withdraw", {}, tokens[0])).status == 503
    assert (await shop.ask("POST", "/api/accounts", NINA)).reason == "shop_moved"
    assert (await shop.ask("GET", "/api/orders", token=tokens[0])).status == 200
    status = await asyncio.to_thread(deployment_status, shop.rung.folder)
    assert "moved.json" in status["meaning"][-1]
    await sell_again(shop.rung)
    assert (await shop.buy(tokens[0])).status == 201


@pytest.mark.long
async def test_copy_works_where_the_tools_share_the_offsets_of_its_files(
    shop, bigger, monkeypatch
):
    """This imitates /dev/fd on macOS. The first dump also fails halfway."""
    run_tool = copying.run_postgres_tool
    failures = [subprocess.CompletedProcess([], 1, "", "the primary is gone")]

    def run_with_shared_offsets(layout, tool, *args, pass_fds=()):
        if pass_fds:
            assert os.lseek(pass_fds[0], 0, os.SEEK_CUR) == 0
        if tool == "pg_dump":
            assert os.fstat(pass_fds[0]).st_size == 0
            if failures:
                os.write(pass_fds[0], b"COPY public.orders")
                return failures.pop()
        result = run_tool(layout, tool, *args, pass_fds=pass_fds)
        for descriptor in pass_fds:
            os.lseek(descriptor, 0, os.SEEK_END)
        return result

    monkeypatch.setattr(copying, "run_postgres_tool", run_with_shared_offsets)
    [token] = await shop.provision()
    assert (await shop.buy(token)).status == 201
    assert await copy(shop.rung, bigger) == len(await shop.all_orders())


@pytest.mark.long
async def test_copy_survives_a_deadlock_with_a_request(
    shop, bigger, request_in_progress
):
    [token] = await shop.provision()
    assert (await shop.buy(token)).status == 201
    count = await run_into_deadlock(
        copy(shop.rung, bigger), request_in_progress, ("accounts", "withdrawals")
    )
    assert count == len(await shop.all_orders())


async def test_order_that_commits_while_the_copy_waits_is_kept(
    shop, bigger, request_in_progress
):
    async with client_of(bigger) as client:
        await client.provision(roles=["courier"])
        async with request_in_progress.transaction():
            await request_in_progress.execute(
                "SELECT place_order((SELECT max(id) FROM accounts), $1, shape, size, "
                "scent, 1, price, catalogue_version, NULL, true, 3600) "
                "FROM skus, shop_state WHERE (shape, size, scent) = (0, 0, 0)",
                b"r" * 32,
            )
            attempt = await start_until_blocked(
                copy(shop.rung, bigger), request_in_progress
            )
        with pytest.raises(UnsafeOperationError, match="orders of its own"):
            await attempt
        [order] = await client.all_orders()
        assert order["reference"] == "0x" + (b"r" * 32).hex()


@pytest.mark.long
async def test_copy_gives_up_if_a_transaction_keeps_a_table_locked(
    shop, bigger, request_in_progress, monkeypatch
):
    monkeypatch.setattr(copying, "COPY_LOCK_TIMEOUT_S", 1)
    [customer] = await shop.provision()
    async with client_of(bigger) as client:
        [token] = await client.provision(roles=["courier"])
        keys = keys_in(bigger.folder)
        async with request_in_progress.transaction():
            await request_in_progress.execute("SELECT FROM accounts")
            with pytest.raises(CentralError, match=r"left as it is: .*lock timeout"):
                await asyncio.wait_for(copy(shop.rung, bigger), 60)
        assert (await client.buy(token)).status == 201
        assert keys_in(bigger.folder) == keys
    assert (await shop.buy(customer)).status == 201


async def test_request_in_progress_never_acts_as_a_copied_customer(shop, bigger):
    await shop.provision()
    body = json.dumps({"delivery": "0xbaba"}).encode()
    is_copied = asyncio.Event()

    async def late_body():
        yield body[:1]
        await is_copied.wait()
        yield body[1:]

    async with client_of(bigger) as client:
        [token] = await client.provision(roles=["courier"])
        assert (await client.ask("GET", "/api/profile", token=token)).status == 200
        headers = {
            "Authorization": f"Bearer {token}",
            "Content-Type": "application/json",
        }
        url = f"{client.url}/api/profile/delivery"
        request = asyncio.ensure_future(
            client.http.put(url, data=late_body(), headers=headers)
        )
        await copy(shop.rung, bigger)
        is_copied.set()
        with suppress(aiohttp.ClientError):
            assert (await request).status >= 400
        assert (await client.ask("GET", "/api/profile", token=token)).status == 401
        addresses = (await client.admin("GET", "/admin/addresses")).body["addresses"]
        assert "0xbaba" not in addresses.values()


@pytest.mark.long
async def test_killed_copy_keeps_requests_away_until_it_ends_and_leaves_a_whole_shop(
    shop, bigger, request_in_progress
):
    [token] = await shop.provision()
    order = await buy_with_address(shop, token, "1 Wick Lane")
    [staff] = await shop.provision(roles=["moulder", "courier"])
    arguments = ["copy", "--dir", shop.rung.folder, "--to", bigger.folder]
    async with client_of(bigger) as client:
        async with request_in_progress.transaction():
            await request_in_progress.execute("SELECT FROM withdrawals")
            command = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "chandlery.central_baseline", *arguments
            )
            exited = await start_until_blocked(command.wait(), request_in_progress)
            command.kill()
            await exited
            with pytest.raises(UnsafeOperationError, match="in progress"):
                await copy(shop.rung, bigger)
            assert (await client.ask("GET", "/live")).status >= 500
        async with asyncio.timeout(60):
            await bigger.control("await_web_servers")
            await shop.rung.control("await_web_servers")
        assert (await shop.buy(token)).reason == "shop_moved"
        assert await ship(client, staff, order) == "1 Wick Lane"


def test_copying_orders_fails_if_the_destination_shop_is_not_running(
    database_rung: UpRung, tmp_path: Path
) -> None:
    with pytest.raises(CentralError, match="nothing is running"):
        copy_orders_between_deployments(database_rung.folder, tmp_path)


def test_copying_orders_from_an_external_database_fails_with_a_dsn_hint(
    tmp_path: Path,
) -> None:
    layout = DirectoryLayout(tmp_path / "rung")
    layout.claim_for_topology("database")
    with layout.lock():
        write_json(layout.admin_config_file, {})
        write_record(layout.folder, {"database_dsn": "postgresql://owner@db/shop"})
        with pytest.raises(UsageError, match="same --database-dsn"):
            copy_orders_between_deployments(layout.folder, tmp_path)
