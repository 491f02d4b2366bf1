"""Tests of what the next command does with the files of an interrupted one."""

import errno
import os
import shutil
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from chandlery.central_baseline.config import DirectoryLayout
from chandlery.central_baseline.servers.first_start import reset_unfinished_databases
from chandlery.central_baseline.servers.unfinished import set_aside_unfinished_clone
from chandlery.common.keystore import load_delivery_key
from chandlery.node.chain.genesis import load_genesis, make_genesis
from chandlery.node.networks.creation import CREATING_MARKER_FILE, is_free_for_network
from chandlery.node.networks.founding import create_node, install_genesis
from chandlery.node.networks.layout import NetworkPlan, create_network, read_network
from chandlery.node.storage.directory import (
    StateDirectory,
    may_have_unlogged_signatures,
)
from chandlery.node.storage.keystore import (
    is_key_unused,
    load_node_key,
    read_node_key_address,
)
from tests.commands import called

PLAN = NetworkPlan(validators=1, accounts=1, rpc_port=0, p2p_port=0)
SHARED_FILES = ("genesis.json", ".gitignore", "accounts.json")
FILE_CALLS = {"open", "mkdir", "replace", "link", "unlink", "fsync", "executescript"}


def crash_states(folder: Path, create: Callable[[Path], object]) -> list[Path]:
    """Run `create`, and return a copy of each state that SIGKILL could have left."""
    copies: dict[frozenset, Path] = {}

    def on_event(_, event, function):
        if event == "c_return" and function.__name__ in FILE_CALLS and folder.exists():
            state = frozenset((path, path.stat().st_size) for path in folder.rglob("*"))
            if state not in copies:
                copy = folder.with_name(f"crash{len(copies)}")
                copies[state] = shutil.copytree(folder, copy)

    sys.setprofile(on_event)
    try:
        create(folder)
    finally:
        sys.setprofile(None)
    assert len(copies) > 2
    return list(copies.values())


def can_sign(node: Path) -> bool:
    with closing(StateDirectory.open(node)) as directory:
        digest = load_genesis(node).digest
        store, log = directory.open_stores(digest, read_node_key_address(node))
        with closing(store), closing(log):
            return log.load().can_sign


def write(folder: Path, *names: str) -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("contents")


@pytest.mark.slow
def test_network_is_created_after_a_crash_at_any_write(tmp_path):
    *states, _ = crash_states(tmp_path / "n", lambda path: create_network(path, PLAN))
    for folder in states:
        create_network(folder, PLAN)
        assert [can_sign(node.directory) for node in read_network(folder)] == [True]


def test_partial_network_is_set_aside_with_its_keys(tmp_path):
    create_network(tmp_path, NetworkPlan(validators=2, rpc_port=0, p2p_port=0))
    key = (tmp_path / "node1/key.json").read_bytes()
    (tmp_path / "descriptor.json").unlink()
    assert not is_free_for_network(tmp_path)
    (tmp_path / CREATING_MARKER_FILE).touch()
    create_network(tmp_path, PLAN)
    assert (tmp_path / "interrupted/1/node1/key.json").read_bytes() == key


@pytest.mark.parametrize(
    "names",
    [
        ("genesis.json", ".gitignore"),
        ("genesis.json", "node1/key.json"),
        (*SHARED_FILES, "node1/key.json", "notes.txt"),
        (*SHARED_FILES, "node1/state/accounts"),
        ("genesis.json", "node1/state/accounts", CREATING_MARKER_FILE),
        ("genesis.json", "node1/LOCK", CREATING_MARKER_FILE),
    ],
)
def test_users_files_and_nodes_that_ran_are_not_leftovers(tmp_path, names):
    write(tmp_path, *names)
    assert not is_free_for_network(tmp_path)


def test_validator_that_was_copied_to_its_own_host_is_not_a_leftover(tmp_path):
    create_network(tmp_path / "net", NetworkPlan(validators=2, rpc_port=0, p2p_port=0))
    shutil.copytree(tmp_path / "net/node1", tmp_path / "host/node1")
    shutil.copy(tmp_path / "net/genesis.json", tmp_path / "host")
    assert not is_free_for_network(tmp_path / "host")


@pytest.mark.slow
def test_node_is_created_after_a_crash_at_any_write(tmp_path):
    for folder in crash_states(tmp_path / "n", lambda p: create_node(p, "127.0.0.1")):
        if not (folder / "key.json").exists():
            create_node(folder, "127.0.0.1")
        assert load_node_key(folder).address == read_node_key_address(folder)
        assert (folder / "node.toml").exists()


@pytest.mark.slow
def test_genesis_is_installed_after_a_crash_at_any_write(tmp_path):
    founder = create_node(tmp_path / "n", "127.0.0.1")
    genesis = make_genesis(7101, [founder.address], {}, PLAN.consensus, 1)

    def install(folder):
        install_genesis(
            folder, genesis, [founder], may_have_unlogged_signatures(folder)
        )

    for folder in crash_states(tmp_path / "n", install):
        install(folder)
        assert can_sign(folder)
        assert not is_key_unused(folder)
        assert list(folder.glob(".creating*")) == []


def test_delivery_key_is_whole_or_missing_after_a_crash(tmp_path):
    (tmp_path / "n").mkdir()
    for folder in crash_states(tmp_path / "n", lambda p: load_delivery_key(p / "k")):
        assert load_delivery_key(folder / "k").curve.name == "secp256r1"


def test_shop_directory_is_claimed_after_a_crash_at_any_write(tmp_path):
    def claim(folder):
        DirectoryLayout(folder).claim_for_topology("single")

    for folder in crash_states(tmp_path / "shop", claim):
        claim(folder)
        assert (folder / ".gitignore").read_text() == "*\n"


@pytest.mark.parametrize(
    ("evidence", "is_reset"),
    [
        ("db2/data/base/5/1259", True),
        ("db2/data/base/5/16390", False),
        ("db2/data/base/16388/PG_VERSION", False),
        ("db2/data/pg_tblspc/16390", False),
        ("db3/data/base.tar.gz", False),
        ("db3/data/data/base/16388/PG_VERSION", False),
        ("descriptor.json", False),
    ],
)
def test_cluster_is_reset_only_if_it_was_never_used(tmp_path, evidence, is_reset):
    files = (
        "db1/data/PG_VERSION",
        "db2/data/PG_VERSION",
        "db1/lease-store/member",
        evidence,
    )
    write(tmp_path, *files)
    reset_unfinished_databases(DirectoryLayout(tmp_path), None)
    place = tmp_path / "interrupted/1" if is_reset else tmp_path
    assert all((place / name).exists() for name in files)


@pytest.mark.parametrize("name", ["PG_VERSION", "global/pg_control", "postmaster.opts"])
def test_only_a_partial_clone_that_never_ran_is_set_aside(tmp_path, name):
    write(tmp_path / "data", "backup_label", name)
    set_aside_unfinished_clone(tmp_path / "data")
    assert (tmp_path / "data").exists() == (name != "PG_VERSION")


@pytest.mark.parametrize(
    "names", [("base.tar.gz",), ("data/PG_VERSION",), ("PG_VERSION", "base/16388/1")]
)
def test_badly_restored_backup_is_not_a_partial_clone(tmp_path, names):
    write(tmp_path / "data", *names)
    set_aside_unfinished_clone(tmp_path / "data")
    assert all((tmp_path / "data" / name).exists() for name in names)


@pytest.mark.parametrize("is_clone", [False, True])
def test_data_directory_stays_on_the_disk_to_which_it_is_linked(
    tmp_path, monkeypatch, is_clone
):
    write(tmp_path, "disk/PG_VERSION", "disk/base/1/1259", "shop/db1/pgpass")
    data = tmp_path / "shop/db1/data"
    data.symlink_to(tmp_path / "disk")
    rename = os.rename

    def rename_within_one_disk(source, target):
        if Path(source).parent == data:
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        rename(source, target)

    monkeypatch.setattr(os, "rename", rename_within_one_disk)
    if is_clone:
        set_aside_unfinished_clone(data)
    else:
        reset_unfinished_databases(DirectoryLayout(tmp_path / "shop"), None)
    assert data.is_symlink()
    assert list(data.iterdir()) == []
    assert any(tmp_path.glob("shop/**/interrupted/1/**/base/1/1259"))


@pytest.mark.system
def test_shop_whose_disk_is_not_mounted_does_not_start_empty(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shop")
    DirectoryLayout(folder).claim_for_topology("single")
    (folder / "descriptor.json").write_text("{}")
    (folder / "database/data").mkdir(parents=True)
    result = called("central", "up", "single", "--dir", str(folder))
    called("central", "down", "--dir", str(folder))
    assert result.returncode == 4
    assert "has no database" in result.stderr
    assert list(folder.glob("database/data/*")) == []
