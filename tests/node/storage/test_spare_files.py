"""Tests that a node's small files are restored after damage, but not after an edit."""

import errno
import os
import shutil
from pathlib import Path

import pytest

from chandlery.node.app.main import load_or_restore_config
from chandlery.node.chain.genesis import GenesisError, load_genesis
from chandlery.node.config import ConfigError, load_config
from chandlery.node.damage import DamageLog
from chandlery.node.driver.ports import StorageFailed
from chandlery.node.networks.founding import create_node
from chandlery.node.networks.layout import NetworkPlan, create_network
from chandlery.node.networks.repair import repair_network
from chandlery.node.repair.scrub import NodeFiles
from chandlery.node.storage import spare_files
from chandlery.node.storage.directory import StateDirectory
from chandlery.node.storage.spare_files import SpareFile, load_or_restore_genesis
from tests.node.app.damaged_nodes import overwrite_as_a_disk_does
from tests.node.app.history import write_history

SETTING, FLIPPED = b"max_batch = 70", b"max_batch = 71"


def scrubber(node: Path, may_write: bool = True):
    """Return a function that checks the files once, and returns the damage log."""
    damage = DamageLog()
    files = NodeFiles(node, load_genesis(node), damage, may_write)
    files.trust_current_contents()
    return lambda: list(files.check()) and damage.status()


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("spare") / "node"
    node = write_history(folder, 2, **{"rpc.max_batch": 70}).directory
    assert scrubber(node)()["found"] == 0
    return node


@pytest.fixture
def node(original: Path, tmp_path: Path) -> Path:
    """A copied folder, whose files have other inodes but the same times."""
    return shutil.copytree(original, tmp_path / "node1")


def edit(path: Path, old: bytes = SETTING, new: bytes = FLIPPED) -> None:
    content = path.read_bytes()
    assert old in content
    path.write_bytes(content.replace(old, new, 1))


def rot(path: Path) -> None:
    overwrite_as_a_disk_does(path, path.read_bytes().replace(SETTING, FLIPPED))


def start(node: Path) -> tuple[int, int]:
    """Return the setting with which the node starts, and the number of repairs."""
    config = load_or_restore_config(node, {}, damage := DamageLog(), {})
    assert config.directory == node
    return config.rpc.max_batch, damage.status()["repaired"]


@pytest.mark.parametrize(
    "damage",
    [
        rot,
        lambda path: overwrite_as_a_disk_does(path, path.read_bytes()[:20]),
        lambda path: overwrite_as_a_disk_does(path, b"\xff" * path.stat().st_size),
        Path.unlink,
        lambda path: path.write_bytes(b""),
        lambda path: path.write_bytes(path.read_bytes()[:20] + bytes(100)),
    ],
)
def test_damaged_configuration_is_restored_each_time(node, damage):
    for _ in range(2):
        damage(node / "node.toml")
        assert start(node) == (70, 1)
        assert start(node) == (70, 0)


def test_damaged_file_is_kept_and_no_copy_reveals_a_token(node):
    rot(node / "node.toml")
    start(node)
    assert FLIPPED in (node / "spare/node.toml.damaged").read_bytes()
    assert {path.stat().st_mode & 0o777 for path in node.glob("spare/*")} == {0o600}


def test_restored_configuration_is_no_more_readable_than_the_original(node):
    path = node / "node.toml"
    rot(path)
    path.chmod(0o440)
    assert start(node) == (70, 1)
    assert path.stat().st_mode & 0o777 == 0o440
    path.unlink()
    path.touch(0o644)  # A container engine leaves this behind at a mount point.
    assert start(node) == (70, 1)
    assert path.stat().st_mode & 0o777 == 0o600


def test_edit_of_one_bit_is_kept_and_becomes_the_copy(node):
    edit(node / "node.toml")
    assert start(node) == (71, 0)
    assert scrubber(node)()["found"] == 0
    (node / "node.toml").unlink()
    assert start(node) == (71, 1)


def test_edit_in_another_encoding_is_kept(node):
    path = node / "node.toml"
    edit(path)
    path.write_text(edited := path.read_text(), encoding="utf-16")
    SpareFile(node, "node.toml").restore_if_damaged(DamageLog())
    assert path.read_text(encoding="utf-16") == edited


def test_edit_is_kept_if_a_build_tool_gives_every_version_the_same_time(node):
    os.utime(node / "node.toml", (1, 1))
    scrubber(node)()
    rot(node / "node.toml")
    assert start(node) == (71, 0)


@pytest.mark.parametrize("other", [b"max_batch = 25", b"max_batch = 2500"])
def test_copy_of_another_file_with_the_same_time_is_kept(node, tmp_path, other):
    """A checkout or an archive can give many files exactly the same time."""
    variant = shutil.copy2(node / "node.toml", tmp_path / "variant.toml")
    overwrite_as_a_disk_does(variant, variant.read_bytes().replace(SETTING, other))
    shutil.copy2(variant, node / "node.toml")  # This is `cp -p`.
    assert start(node) == (int(other.split()[-1]), 0)


def test_truncated_configuration_does_not_replace_the_copy(tmp_path):
    plan = NetworkPlan(validators=2, rpc_port=0, p2p_port=0, accounts=1)
    path = create_network(tmp_path / "net", plan)[0].directory / "node.toml"
    whole, scrub = path.read_text(), scrubber(path.parent)
    scrub()
    path.write_text(whole[: whole.index("[p2p]")])
    assert "may be truncated" in "".join(scrub()["problems"])
    path.unlink()
    start(path.parent)
    assert path.read_text() == whole


def test_node_that_has_lost_its_key_can_be_created_again(node):
    for name in ("key.json", "password"):
        (node / name).unlink()
    create_node(node, "127.0.0.1:30301")
    assert (node / "key.json").exists()


def test_typo_gets_its_error_which_names_the_copy(node):
    scrub = scrubber(node)
    edit(node / "node.toml", b"max_batch", b"max_catch")
    for _ in range(2):
        assert "spare/node.toml" in scrub()["problems"][0]
    with pytest.raises(ConfigError, match=r"(?s)max_catch.*spare/node\.toml"):
        start(node)
    assert SETTING in (node / "spare/node.toml").read_bytes()


def test_damaged_copy_is_not_used_and_is_renewed(node):
    rot(node / "spare/node.toml")
    assert start(node) == (70, 0)
    scrubber(node)()
    assert SETTING in (node / "spare/node.toml").read_bytes()


def test_link_to_an_unmounted_volume_is_not_damage(node):
    (node / "node.toml").unlink()
    (node / "node.toml").symlink_to(node / "unmounted")
    with pytest.raises(ConfigError):
        start(node)


def test_node_runs_with_the_copy_if_the_damaged_file_is_read_only(node, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    rot(node / "node.toml")
    monkeypatch.setattr(spare_files, "write_durably", refuse)
    assert start(node) == (70, 0)
    scrub = scrubber(node)
    scrub()
    assert "copy that file over it" in scrub()["problems"][0]


@pytest.mark.parametrize("may_write", [True, False])
def test_running_node_restores_a_file_that_stays_damaged(node, may_write):
    scrub = scrubber(node, may_write)
    (node / "node.toml").unlink()
    assert scrub()["unrepaired"] == 1
    assert not (node / "node.toml").exists()  # An editor may be saving it.
    assert scrub()["repaired"] == (node / "node.toml").exists() == may_write


def test_local_network_restores_a_configuration_before_it_reads_it(node):
    rot(node / "node.toml")
    shutil.copy(node / "genesis.json", node.parent)
    repair_network(node.parent)
    assert load_config(node, environment={}).rpc.max_batch == 70


def test_flipped_version_is_restored_and_a_newer_releases_is_refused(node):
    spare = SpareFile(node, "VERSION")
    overwrite_as_a_disk_does(node / "VERSION", b"6\n")
    spare.restore_if_damaged(DamageLog())
    StateDirectory.open(node).close()
    (node / "VERSION").write_text("3\n")
    os.utime(node / "VERSION", (2, 2))
    spare.restore_if_damaged(DamageLog())
    with pytest.raises(StorageFailed, match="newer version"):
        StateDirectory.open(node)


def test_invalid_genesis_is_restored_only_if_the_blocks_are_of_its_chain(node):
    genesis = load_genesis(node)
    edit(node / "genesis.json", b"{", b"[")
    assert load_or_restore_genesis(node, DamageLog()).digest == genesis.digest
    shutil.rmtree(node / "blocks")
    edit(node / "genesis.json", b"{", b"[")
    with pytest.raises(GenesisError, match=r"spare/genesis\.json"):
        load_or_restore_genesis(node, DamageLog())
