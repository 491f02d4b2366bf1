"""Tests of restoring snapshots, including invalid files."""

import asyncio
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import pytest

from chandlery.node.chain.genesis import load_genesis
from chandlery.node.chain.validators import CommitCertificate, MessageCode
from chandlery.node.cli.main import main
from chandlery.node.config import load_config
from chandlery.node.execution.chunks import decode_accounts, encode_accounts
from chandlery.node.repair.snapshot import take_snapshot
from chandlery.node.storage import snapshot_file
from chandlery.node.storage.directory import StateDirectory, has_lost_safety_log_marker
from chandlery.node.storage.keystore import read_node_key_address
from chandlery.node.storage.snapshot_file import (
    AccountStateChunk,
    SnapshotReader,
    write_snapshot,
)
from tests.node.app.history import (
    CHANGE_HEIGHT,
    LOGGER,
    History,
    logs_filter,
    new_node,
    opened,
    rpc,
    write_history,
)
from tests.node.execution.signing import address_of, key_of
from tests.node.storage.samples import prepared_record, record
from tools.chain_writer import ChainWriter

pytestmark = pytest.mark.slow

HEIGHT = 300
KINDS = ["pyevm", *(["native"] if find_spec("chandlery_native") else [])]
PEER = f"0x{address_of('v1').hex()}@127.0.0.1:30301"


def run(*words: object) -> int:
    return main([str(word) for word in words])


@pytest.fixture(scope="module")
def history(tmp_path_factory: pytest.TempPathFactory) -> History:
    return write_history(tmp_path_factory.mktemp("history") / "node", HEIGHT)


@pytest.fixture(scope="module")
def snapshot(history: History) -> Path:
    path = history.directory.with_name("all.snapshot")
    assert run("snapshot", history.directory, path) == 0
    return path


@pytest.fixture
def folder(history: History, tmp_path: Path) -> Path:
    return shutil.copytree(history.directory, tmp_path / "node")


def contents(directory: Path) -> dict[Path, bytes | None]:
    paths = directory.rglob("*")
    return {path: path.read_bytes() if path.is_file() else None for path in paths}


def stores(directory: Path):
    with closing(StateDirectory.open(directory)) as locked:
        genesis = load_genesis(directory).digest
        store, safety = locked.open_stores(genesis, read_node_key_address(directory))
    return closing(store), closing(safety)


def head_and_signing(directory: Path) -> tuple[int, bool]:
    store, safety = stores(directory)
    with store as blocks, safety as log:
        return blocks.head().height if blocks.head() else 0, log.load().can_sign


@pytest.mark.parametrize("kind", KINDS)
async def test_node_restored_from_a_snapshot_serves_contract_storage_and_receipts(
    tmp_path, snapshot, kind
):
    directory = new_node(tmp_path / "node", **{"executor.kind": kind})
    assert run("restore", directory, snapshot) == 0
    assert head_and_signing(directory) == (HEIGHT, False)
    assert has_lost_safety_log_marker(directory)
    async with opened(directory) as node:
        assert node.chain.view(node.chain.head.digest).slot(LOGGER, 0) == HEIGHT
        [log] = await rpc(node, "eth_getLogs", logs_filter(10))
        assert await rpc(node, "eth_getTransactionReceipt", log["transactionHash"])


async def test_snapshot_of_running_node_equals_that_of_stopped_node(folder, snapshot):
    path = folder.with_name("running.snapshot")
    async with opened(folder) as node:
        url = f"http://127.0.0.1:{node.rpc_service.port}"
        await asyncio.to_thread(take_snapshot, load_config(folder), path, None, url)
        assert run("restore", folder, snapshot) == 3  # The directory is in use.
    assert chain_in(path) == chain_in(snapshot)


async def test_partial_snapshot_is_verified_across_validator_set_changes(
    folder, tmp_path
):
    short, again, joined = (tmp_path / name for name in ("short", "again", "joined"))
    assert run("snapshot", folder, short, "--blocks", 1) == 0
    join = ("join", folder / "genesis.json", "--dir", joined, "--peer", PEER)
    for _ in range(2):  # Users repeat the same command to restart the node.
        assert run(*join, "--snapshot", short, "--no-start") == 0
    assert head_and_signing(joined) == (HEIGHT, True)
    async with opened(joined, **{"rpc.port": 0, "metrics.port": 0}) as node:
        assert node.chain.oldest_block_number == HEIGHT - 256
        assert node.consensus_driver.store.block_at(CHANGE_HEIGHT)
        assert not node.consensus_driver.store.block_at(CHANGE_HEIGHT + 1)
    assert run("snapshot", joined, again) == 0
    assert chain_in(again) == chain_in(short)


def chain_in(path: Path) -> list:
    with path.open("rb") as file:
        reader = SnapshotReader(file)
        return [
            reader.manifest,
            *(item for part in reader.read_chunks() for item in part),
        ]


def forged(source: Path, target: Path, cause: str) -> None:
    """Change the content and write the file with a correct checksum."""
    with source.open("rb") as file:
        reader = SnapshotReader(file)
        manifest, (state, blocks) = reader.manifest, reader.read_chunks()
    match cause:
        case "another chain":
            manifest = replace(manifest, genesis_hash=bytes(32))
        case "state root":
            first, *others = decode_accounts(state.accounts)
            richer = [first._replace(balance=first.balance + 1), *others]
            state = AccountStateChunk(encode_accounts(richer), state.codes)
        case "malformed":
            state = AccountStateChunk(state.accounts, [])
        case "receipts":
            blocks[9] = blocks[9]._replace(receipts=blocks[19].receipts)
        case "quorum":
            seals = CommitCertificate.decode(blocks[-1].certificate)
            fewer = replace(seals, seals=seals.seals[:1]).encode()
            blocks[-1] = blocks[-1]._replace(certificate=fewer)
        case "validator set":
            change = blocks[CHANGE_HEIGHT - 1]
            blocks[CHANGE_HEIGHT - 1] = change._replace(validators=bytes(20))
        case "more seals than validators":
            del blocks[CHANGE_HEIGHT - 1]
        case "missing":
            del blocks[-5]
    write_snapshot(target, manifest, [state, blocks])


@pytest.mark.parametrize(
    "cause",
    [
        *("truncated", "checksum", "not a chandlery snapshot", "another chain"),
        *("state root", "malformed", "receipts", "quorum", "validator set"),
        *("more seals than validators", "missing"),
    ],
)
def test_a_bad_snapshot_is_refused_and_changes_nothing(
    folder, snapshot, tmp_path, capsys, cause
):
    bad, data = tmp_path / "bad", snapshot.read_bytes()
    forged(snapshot, bad, cause)
    damaged = {
        "truncated": data[:-1],
        "checksum": data[:900] + bytes([data[900] ^ 1]) + data[901:],
        "not a chandlery snapshot": b"{}",
    }
    if cause in damaged:
        bad.write_bytes(damaged[cause])
    before = contents(tmp_path)
    join = ("join", folder / "genesis.json", "--dir", tmp_path / "new", "--peer", PEER)
    for words in (("restore", folder, bad), (*join, "--no-start", "--snapshot", bad)):
        assert run(*words) == 1
        assert cause in capsys.readouterr().err
        assert contents(tmp_path) == before


def test_failed_snapshot_leaves_the_existing_target_file_unchanged(
    folder, snapshot, tmp_path
):
    def interrupt(_: str) -> None:
        raise KeyboardInterrupt

    path = Path(shutil.copy(snapshot, tmp_path))
    with pytest.raises(KeyboardInterrupt):
        take_snapshot(load_config(folder), path, progress=interrupt)
    assert path.read_bytes() == snapshot.read_bytes()
    key = (folder / "key.json").read_bytes()
    assert run("snapshot", folder, folder / "key.json") == 2
    assert (folder / "key.json").read_bytes() == key


def test_a_snapshot_in_format_1_is_restored(tmp_path, snapshot, monkeypatch):
    def without_files(kind, content):
        return frame(
            kind, content[:3] if kind == snapshot_file.MANIFEST_FRAME else content
        )

    frame = snapshot_file._encode_frame
    with monkeypatch.context() as patch, snapshot.open("rb") as file:
        patch.setattr(snapshot_file, "MAGIC", b"chandlery snapshot 1\n")
        patch.setattr(snapshot_file, "_encode_frame", without_files)
        reader = SnapshotReader(file)
        write_snapshot(tmp_path / "old", reader.manifest, reader.read_chunks())
    assert run("restore", new_node(tmp_path / "node"), tmp_path / "old") == 0
    assert head_and_signing(tmp_path / "node") == (HEIGHT, False)


def test_restore_dry_run_does_not_migrate_the_directory(folder, snapshot):
    (folder / "VERSION").write_text("1\n")
    assert run("restore", folder, snapshot, "--dry-run") == 0
    assert (folder / "VERSION").read_text() == "1\n"


async def test_restore_keeps_blocks_newer_than_the_snapshot(folder, tmp_path):
    older = tmp_path / "older.snapshot"
    assert run("snapshot", write_history(tmp_path / "old", 40).directory, older) == 0
    assert run("restore", folder, older) == 0
    async with opened(folder) as node:
        assert node.chain.view(node.chain.head.digest).slot(LOGGER, 0) == HEIGHT


@pytest.mark.parametrize("is_copied", [False, True])
def test_safety_log_records_survive_a_restore(folder, snapshot, is_copied):
    signed = record(HEIGHT + 1, 0, MessageCode.PREPARE, bytes(32))
    store, safety = stores(folder)
    with store, safety as log:
        log.append([signed])
    assert run("restore", folder, "--copied" if is_copied else snapshot) == 0
    assert head_and_signing(folder) == (HEIGHT, False)
    assert run("recover", folder, "--above", HEIGHT, "--i-understand") == 0
    store, safety = stores(folder)
    with store, safety as log:
        assert log.load().records == (signed,)


def test_command_to_resume_signing_refuses_a_height_below_one_already_signed(
    folder, snapshot, capsys
):
    store, safety = stores(folder)
    with store, safety as log:
        log.append([record(HEIGHT + 50, 0, MessageCode.PREPARE, bytes(32))])
    assert run("restore", folder, snapshot) == 0
    assert run("recover", folder, "--above", HEIGHT, "--i-understand") == 3
    assert f"signed at height {HEIGHT + 50}" in capsys.readouterr().err
    assert run("recover", folder, "--above", HEIGHT, "--i-understand", "--discard") == 0
    assert run("recover", folder, "--above", HEIGHT, "--i-understand") == 0


@pytest.fixture(scope="module")
def short(history: History) -> Path:
    path = history.directory.with_name("short.snapshot")
    assert run("snapshot", history.directory, path, "--blocks", 1) == 0
    return path


@pytest.fixture(scope="module")
def early(history: History) -> Path:
    """Return a snapshot of block 12."""
    path = history.directory.with_name("early.snapshot")
    assert run("snapshot", write_history(path.with_suffix(""), 12).directory, path) == 0
    return path


def sql(directory: Path, statement: str) -> list:
    with closing(sqlite3.connect(directory / "blocks/blocks.db")) as database, database:
        return database.execute(statement).fetchall()


def heights(directory: Path) -> set[int]:
    return {height for (height,) in sql(directory, "SELECT height FROM blocks")}


async def test_archive_keeps_old_history_when_restoring_a_partial_snapshot(
    folder, short
):
    assert run("restore", folder, short) == 0
    async with opened(folder) as node:
        [log] = await rpc(node, "eth_getLogs", logs_filter(10))
        assert await rpc(node, "eth_getTransactionReceipt", log["transactionHash"])
        assert (
            int(await rpc(node, "eth_getStorageAt", log["address"], "0x0", "0xb"), 16)
            == 10
        )


async def test_restoring_a_partial_snapshot_keeps_the_older_blocks_of_the_node(
    tmp_path, short, snapshot
):
    old = write_history(tmp_path / "old", 12)
    assert run("restore", old.directory, short) == 0
    expected = {*range(1, 13), CHANGE_HEIGHT, *range(HEIGHT - 256, HEIGHT + 1)}
    assert heights(old.directory) == expected
    async with opened(old.directory) as node:
        [name] = old.blocks[10].block.transaction_hashes()
        assert await rpc(node, "eth_getTransactionReceipt", f"0x{name.hex()}")
    assert run("snapshot", old.directory, tmp_path / "backup") == 0
    assert run("restore", new_node(tmp_path / "new"), tmp_path / "backup") == 0
    assert heights(tmp_path / "new") == expected
    assert run("restore", old.directory, snapshot) == 0
    async with opened(old.directory) as node:
        assert node.consensus_driver.store.oldest == 1


async def test_restoring_old_snapshot_over_pruned_node_needs_discard_flag(
    tmp_path, short, early, capsys
):
    directory = new_node(tmp_path / "node")
    assert run("restore", directory, short) == run("restore", directory, early) == 0
    async with opened(directory) as node:
        assert node.chain.view(node.chain.head.digest).slot(LOGGER, 0) == HEIGHT
    shutil.rmtree(directory / "state")
    assert run("restore", directory, early) == 3
    assert "too old" in capsys.readouterr().err
    assert run("restore", directory, early, "--discard", "--dry-run") == 0
    assert max(heights(directory)) == HEIGHT
    assert run("restore", directory, early, "--discard") == 0
    assert max(heights(directory)) == 12


@pytest.mark.parametrize("length", [11, 20])
def test_a_snapshot_of_a_conflicting_history_is_refused(
    tmp_path, early, capsys, length
):
    directory = new_node(tmp_path / "node")
    with closing(ChainWriter(directory, [key_of("v1")])) as writer:
        for _ in range(length):
            writer.append_block()
    assert run("restore", directory, early) == 3
    assert "conflicts" in capsys.readouterr().err
    assert head_and_signing(directory) == (length, True)


@pytest.mark.parametrize("column", ["header", "certificate", "receipts"])
def test_restore_reports_a_corrupt_stored_block_and_keeps_later_blocks(
    folder, early, capsys, column
):
    sql(folder, f"UPDATE blocks SET {column} = x'01ff' WHERE height IN (12, 30)")
    assert run("restore", folder, early) == 0
    assert "block 30" in capsys.readouterr().out
    assert heights(folder) == set(range(1, HEIGHT + 1)) - {30}


@pytest.mark.parametrize("name", ["blocks", "state"])
@pytest.mark.parametrize("intact", [0, 0.5])
async def test_restore_replaces_corrupted_files(folder, snapshot, name, intact):
    for path, data in contents(folder / name).items():
        if data:
            path.write_bytes(data[: int(len(data) * intact)].ljust(len(data), b"x"))
    assert run("restore", folder, snapshot) == 0
    async with opened(folder) as node:
        assert node.chain.view(node.chain.head.digest).slot(LOGGER, 0) == HEIGHT


def test_restored_validator_cannot_sign_if_the_block_it_prepared_is_lost(
    folder, snapshot
):
    commit = prepared_record(HEIGHT + 1, 0)
    assert commit.prepared
    store, safety = stores(folder)
    with store as blocks, safety as log:
        blocks.put_body(HEIGHT + 1, commit.prepared.digest, b"block")
        log.append([commit])
    recover = ("recover", folder, "--above", HEIGHT, "--i-understand")
    assert run("restore", folder, snapshot) == run(*recover) == 0
    assert sql(folder, "SELECT block FROM bodies") == [(b"block",)]
    shutil.rmtree(folder / "blocks")
    assert run("restore", folder, snapshot) == 0
    assert run(*recover) == 3


def test_restore_keeps_symlinked_directories_on_their_disk(tmp_path, early, capsys):
    directory, disk = new_node(tmp_path / "node"), tmp_path / "disk"
    (disk / "lost+found").mkdir(parents=True)
    for name in ("blocks", "state"):
        shutil.rmtree(directory / name)
        (directory / name).symlink_to("../disk")
    for _ in range(3):
        assert run("restore", directory, early, "--discard") == 0
    assert head_and_signing(directory) == (12, False)
    names = {path.name for path in disk.iterdir()}
    assert names >= {"blocks.db", "lost+found", "blocks.replaced", "state.replaced.2"}
    shutil.rmtree(disk)
    assert run("restore", directory, early) == 4
    assert "mount its disk" in capsys.readouterr().err


def test_restore_succeeds_when_data_directories_are_mount_points(tmp_path, early):
    directory = new_node(tmp_path / "node")
    private = ["unshare", "--mount", "--map-root-user", "sh", "-ec"]
    mounts = "mount -t tmpfs none blocks; mount --bind state state"
    if subprocess.run([*private, mounts], cwd=directory).returncode:
        pytest.skip("this user cannot create a mount namespace")
    restore = '"$0" -m chandlery restore . "$1" --discard'
    check = "ls blocks/blocks.db blocks/blocks.replaced state/state.replaced"
    script = "; ".join([mounts, restore, restore, check])
    subprocess.run([*private, script, sys.executable, early], cwd=directory, check=True)
