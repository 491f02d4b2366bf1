"""Tests of the settings and keys in a backup, and of keys that may have signed."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.common.ethereum import rlp
from chandlery.node.config import load_config
from chandlery.node.networks.founding import read_address_and_endpoint
from chandlery.node.networks.node_files import unpack_node_files
from chandlery.node.storage.directory import has_lost_safety_log_marker
from chandlery.node.storage.snapshot_file import (
    SnapshotReader,
    read_manifest,
    write_snapshot,
)
from tests.node.app.history import write_history
from tests.node.app.test_snapshots import PEER, head_and_signing, run

TOKEN = "a-recognizable-secret-token"
FILES = ("invited", "revoked", "shop.json", "../delivery.pem", "../accounts.json")
KEYS = ("key.json", "password")


@pytest.fixture
def node(tmp_path: Path) -> Path:
    settings = {"rpc.token": TOKEN, "storage.archive": False}
    directory = write_history(tmp_path / "net/node1", 2, **settings).directory
    for name in FILES:
        (directory / name).write_text(f"# {name}")
    return directory


@pytest.fixture
def backup(node: Path, tmp_path: Path) -> Path:
    assert run("snapshot", node, tmp_path / "backup") == 0
    return tmp_path / "backup"


def copy_keys(node: Path, target: Path) -> Path:
    target.mkdir(exist_ok=True)
    for name in KEYS:
        shutil.copy(node / name, target)
    return target


def join(node: Path, directory: Path, *words: object) -> int:
    return run("join", node, "--dir", directory, "--peer", PEER, "--no-start", *words)


def test_a_backup_with_keys_restores_a_lost_disk(node, backup):
    names = (*FILES, *KEYS, "node.toml", "genesis.json")
    before = [(node / name).read_bytes() for name in names]
    assert run("snapshot", node, backup, "--keys") == 0
    assert backup.stat().st_mode & 0o077 == 0
    assert run("snapshot", node, backup) == 2  # This would overwrite the keys.
    shutil.rmtree(node.parent)
    assert run("restore", node, backup, "--dry-run") == 0
    assert not node.parent.exists()
    assert run("restore", node, backup) == 0
    assert [(node / name).read_bytes() for name in names] == before
    assert head_and_signing(node) == (2, False)


def test_backup_made_without_keys_does_not_contain_the_rpc_token(
    node, backup, tmp_path
):
    packed = read_manifest(backup).packed_node_files
    assert TOKEN.encode() not in packed
    assert set(unpack_node_files(packed).contents_by_path) == {
        "node.toml",
        "genesis.json",
        *FILES[:3],
    }
    assert run("restore", tmp_path / "new", backup) == 2
    assert run("restore", copy_keys(node, tmp_path / "new"), backup) == 0
    assert load_config(tmp_path / "new").rpc.token not in ("", TOKEN)


def test_restore_keeps_files_that_changed_after_the_backup(node, backup):
    (node / "invited").write_text("")
    (node / "shop.json").write_text("newer")
    assert run("restore", node, backup) == 0
    assert (node / "invited").read_text() == ""
    assert (node / "shop.json").read_text() == "newer"


def test_restore_on_another_node_copies_neither_keys_nor_settings(
    node, backup, tmp_path
):
    other = tmp_path / "other"
    assert run("snapshot", node, backup, "--keys") == 0
    assert join(node, other, "--snapshot", backup) == run("restore", other, backup) == 0
    assert (other / "shop.json").exists()  # The snapshot is from the node's peer.
    assert not (other / "invited").exists()
    assert join(node, other, "--key", node / "key.json") == 2
    for name in KEYS:
        (other / name).unlink()
    assert run("restore", other, backup) == 2


@pytest.mark.parametrize(
    ("name", "code"), [("invited", 0), ("../x.pem", 1), ("blocks/x.pem", 1)]
)
def test_tampered_files_in_a_backup_are_not_installed(node, backup, name, code):
    (node / "invited").unlink()
    with backup.open("rb") as file:
        reader = SnapshotReader(file)
        _, signature = rlp.decode(reader.manifest.packed_node_files)
        files = rlp.encode([rlp.encode([[name.encode(), b"altered"]]), signature])
        write_snapshot(
            backup,
            replace(reader.manifest, packed_node_files=files),
            reader.read_chunks(),
        )
    assert run("restore", node, backup) == code
    assert not (node / name).exists()


def test_join_from_a_backup_restores_settings_but_uses_the_given_rpc_port(
    node, backup, tmp_path
):
    new, key = tmp_path / "new", node / "key.json"
    assert join(node, new, "--key", key, "--snapshot", backup, "--rpc-port", 1234) == 0
    config = load_config(new)
    assert (config.storage.archive, config.rpc.port) == (False, 1234)
    assert (new / "invited").exists()
    assert has_lost_safety_log_marker(new)


@pytest.mark.parametrize("is_copied", [False, True])
@pytest.mark.parametrize("command", ["join", "agree"])
def test_new_node_may_sign_immediately_only_if_its_key_was_not_copied(
    node, tmp_path, command, is_copied
):
    new = tmp_path / "new"
    assert run("node", "new", new, "--address", "127.0.0.1:30399") == 0
    if is_copied:
        copy_keys(node, new)
    agree = (
        "genesis",
        "agree",
        read_address_and_endpoint(new).peer_line,
        "--time",
        1_700_000_000,
        "--node",
        new,
    )
    assert (join(node, new) if command == "join" else run(*agree)) == 0
    assert head_and_signing(new) == (0, not is_copied)
