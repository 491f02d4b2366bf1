"""Tests of creating, locking and version-checking a node's directory."""

import multiprocessing
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from multiprocessing.connection import Connection
from pathlib import Path

import pytest

from chandlery.node.chain.validators import MessageCode
from chandlery.node.cli.main import main
from chandlery.node.consensus.safety import SafetyLogContents
from chandlery.node.driver.ports import StorageFailed
from chandlery.node.networks.layout import NetworkPlan, create_network
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import ZERO_HASH
from chandlery.node.storage.block_store import BLOCKS_FILE
from chandlery.node.storage.directory import (
    DIRECTORY_FORMAT_VERSION,
    HALT_MARKER_FILE,
    DirectoryInUse,
    NodeHalted,
    StateDirectory,
    WrongFileOwner,
    check_file_access,
    check_no_halt_marker,
    chown_to_directory_owner,
    has_lost_safety_log_marker,
    write_halt_marker,
)
from chandlery.node.storage.journals import KNOWN_NODES_FILE, POOL_JOURNAL_FILE
from tests.node.storage.samples import GENESIS_HASH, VALIDATORS, finals, record

OWNER = VALIDATORS.addresses[0]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    StateDirectory.create(tmp_path, GENESIS_HASH, OWNER)
    return tmp_path


def test_new_directory_has_a_safety_log_that_allows_signing(path: Path) -> None:
    with closing(StateDirectory.open(path)) as directory:
        store, safety = directory.open_stores(GENESIS_HASH, OWNER)
        assert safety.load().can_sign
        assert directory.account_state_path.is_dir()
        assert directory.log_files_path.is_dir()
        store.close()
        safety.close()


def test_create_does_not_overwrite_an_existing_directory(path: Path) -> None:
    with pytest.raises(StorageFailed, match="already"):
        StateDirectory.create(path, GENESIS_HASH, OWNER)


def test_safety_log_from_another_directory_disables_signing(
    path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    other = tmp_path_factory.mktemp("other")
    StateDirectory.create(other, GENESIS_HASH, OWNER)
    (path / "safety.log").write_bytes((other / "safety.log").read_bytes())
    with closing(StateDirectory.open(path)) as directory:
        store, safety = directory.open_stores(GENESIS_HASH, OWNER)
        assert not safety.load().can_sign
        store.close()
        safety.close()


def test_opening_an_uninitialized_directory_suggests_init(tmp_path: Path) -> None:
    with pytest.raises(StorageFailed, match="chandlery init"):
        StateDirectory.open(tmp_path)


def test_directory_of_another_network_is_rejected(path: Path) -> None:
    with (
        closing(StateDirectory.open(path)) as directory,
        pytest.raises(StorageFailed, match="another network"),
    ):
        directory.open_stores(keccak256(b"other"), OWNER)


def hold(path: Path, link: Connection) -> None:
    with closing(StateDirectory.open(path)):
        link.send("held")
        link.recv()


@pytest.mark.slow
def test_directory_locked_by_another_process_is_rejected(path: Path) -> None:
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=hold, args=(path, theirs))
    process.start()
    assert ours.poll(60)
    ours.recv()
    with pytest.raises(DirectoryInUse, match=f"process {process.pid}") as caught:
        StateDirectory.open(path)
    assert caught.value.exit_code == 3
    ours.send("go")
    process.join(60)
    StateDirectory.open(path).close()


def test_newer_directory_layout_version_is_rejected(path: Path) -> None:
    (path / "VERSION").write_text(f"{DIRECTORY_FORMAT_VERSION + 1}\n")
    with pytest.raises(StorageFailed, match="upgrade"):
        StateDirectory.open(path)


def test_opening_an_old_data_directory_runs_each_migration_once_in_order(
    path: Path,
) -> None:
    (path / "VERSION").write_text("1\n")
    steps: list[int] = []
    migrations = {n: lambda _, n=n: steps.append(n) for n in (1, 2)}
    StateDirectory.open(path, 3, migrations).close()
    assert steps == [1, 2]
    assert (path / "VERSION").read_text() == "3\n"
    StateDirectory.open(path, 3, migrations).close()
    assert steps == [1, 2]


def test_layout_version_without_a_migration_is_rejected(path: Path) -> None:
    with pytest.raises(StorageFailed, match="too old"):
        StateDirectory.open(
            path,
            DIRECTORY_FORMAT_VERSION + 2,
            {DIRECTORY_FORMAT_VERSION + 1: lambda _: None},
        )


@pytest.mark.parametrize("content", [b"one\n", b"0\n", b"\0\0", b"\xb2\n"])
def test_damaged_version_file_is_written_again(path: Path, content: bytes) -> None:
    (path / "VERSION").write_bytes(content)
    StateDirectory.open(path).close()
    assert (path / "VERSION").read_text() == f"{DIRECTORY_FORMAT_VERSION}\n"


@pytest.mark.parametrize(("above", "signs_above"), [(None, 4), (1, 3), (3, 3), (9, 9)])
def test_recovered_safety_log_bans_heights_that_may_have_been_signed(
    path: Path, above: int | None, signs_above: int
) -> None:
    """With three blocks stored, the node may have signed for block 4, so that is
    forbidden by default too.
    """
    with closing(StateDirectory.open(path)) as directory:
        store, safety = directory.open_stores(GENESIS_HASH, OWNER)
        for final in finals(3):
            store.append(final)
        store.close()
        safety.close()
        found = directory.recover_safety_log(GENESIS_HASH, OWNER, above, "now")
        assert found == (signs_above, path / "safety.log.now")
        store, safety = directory.open_stores(GENESIS_HASH, OWNER)
        assert safety.load() == SafetyLogContents((), signs_above, can_sign=True)
        store.close()
        safety.close()


def test_recover_recreates_a_missing_safety_log(path: Path) -> None:
    (path / "safety.log").unlink()
    with closing(StateDirectory.open(path)) as directory:
        assert directory.recover_safety_log(GENESIS_HASH, OWNER, None, "now") == (
            1,
            None,
        )
        store, safety = directory.open_stores(GENESIS_HASH, OWNER)
        assert safety.load().can_sign
        store.close()
        safety.close()


def opened(path: Path) -> SafetyLogContents:
    """Open the directory and return its safety state."""
    with closing(StateDirectory.open(path)) as directory:
        store, safety = directory.open_stores(GENESIS_HASH, OWNER)
        found = safety.load()
        store.close()
        safety.close()
    return found


def test_rejoining_validator_cannot_sign_until_its_safety_log_is_recovered(
    tmp_path: Path,
) -> None:
    StateDirectory.create(tmp_path, GENESIS_HASH, OWNER, is_returning=True)
    assert has_lost_safety_log_marker(tmp_path)
    assert not opened(tmp_path).can_sign
    with closing(StateDirectory.open(tmp_path)) as directory:
        directory.recover_safety_log(GENESIS_HASH, OWNER, 7, "now")
    assert not has_lost_safety_log_marker(tmp_path)
    assert opened(tmp_path) == SafetyLogContents((), 7, can_sign=True)


@pytest.mark.parametrize("damage", ["missing", "empty", "cut", "torn"])
def test_resetting_block_store_keeps_the_safety_log(path: Path, damage: str) -> None:
    blocks = path / "blocks" / BLOCKS_FILE
    with closing(StateDirectory.open(path)) as directory:
        store, safety = directory.open_stores(GENESIS_HASH, OWNER)
        for final in finals(3):
            store.append(final)
        safety.append([record(4, 0, MessageCode.PREPARE, ZERO_HASH)])
        store.close()
        safety.close()
    content = blocks.read_bytes()
    if damage == "missing":
        blocks.unlink()
    else:
        kept = {"empty": b"", "cut": content[:-4096], "torn": b"x" * 4096}[damage]
        blocks.write_bytes(kept)
    with pytest.raises(StorageFailed, match=r"chandlery recover .* --blocks"):
        opened(path)
    with closing(StateDirectory.open(path)) as directory:
        aside = directory.reset_block_store(GENESIS_HASH, OWNER)
        assert aside is not None
        assert (aside / BLOCKS_FILE).exists() == (damage != "missing")
    assert opened(path).height == 4
    assert not has_lost_safety_log_marker(path)


def test_losing_blocks_and_safety_log_disables_signing(path: Path) -> None:
    (path / "blocks" / BLOCKS_FILE).unlink()
    (path / "safety.log").write_bytes(b"torn")
    with closing(StateDirectory.open(path)) as directory:
        directory.reset_block_store(GENESIS_HASH, OWNER)
    assert has_lost_safety_log_marker(path)
    assert not opened(path).can_sign
    assert (path / "safety.log.damaged").read_bytes() == b"torn"


def test_data_directory_can_switch_genesis_only_before_a_vote_is_recorded(
    path: Path,
) -> None:
    other = keccak256(b"other")
    with closing(StateDirectory.open(path)) as directory:
        directory.reset_for_genesis(other, OWNER)
        store, safety = directory.open_stores(other, OWNER)
        assert safety.load() == SafetyLogContents()
        safety.append([record(1, 0, MessageCode.PREPARE, ZERO_HASH)])
        store.close()
        safety.close()
        directory.reset_for_genesis(GENESIS_HASH, OWNER)
        with pytest.raises(StorageFailed, match="another network"):
            directory.open_stores(GENESIS_HASH, OWNER)


def test_missing_or_empty_version_file_is_restored(path: Path) -> None:
    for damage in (
        lambda: (path / "VERSION").write_text(""),
        (path / "VERSION").unlink,
    ):
        damage()
        assert opened(path).can_sign
        assert (path / "VERSION").read_text() == f"{DIRECTORY_FORMAT_VERSION}\n"


# A node that halted for safety stays down until an operator intervenes.


def test_halt_marker_blocks_startup_with_its_reason_until_removed(
    tmp_path: Path,
) -> None:
    check_no_halt_marker(tmp_path)
    write_halt_marker(tmp_path, "a quorum committed block 7, invalid here")
    with pytest.raises(
        NodeHalted, match=r"block 7, invalid here.*remove .*HALTED"
    ) as caught:
        check_no_halt_marker(tmp_path)
    assert caught.value.exit_code == 3
    (tmp_path / HALT_MARKER_FILE).unlink()
    check_no_halt_marker(tmp_path)


# A command run as root must leave no files that the node's user cannot use.

USER = 61_234
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")


@contextmanager
def as_user() -> Iterator[None]:
    os.setresuid(USER, USER, 0)
    try:
        yield
    finally:
        os.setresuid(0, 0, 0)


@pytest.fixture
def node(tmp_path: Path) -> Path:
    """Return a user's directory in which root has written files."""
    for folder in (tmp_path, *tmp_path.parents):
        if folder.stat().st_mode & 0o005 != 0o005:  # The user must be able to enter it.
            folder.chmod(0o755)
    folder = tmp_path / "node"
    (folder / "blocks").mkdir(parents=True)
    os.chown(folder, USER, USER)
    for name in ("node.toml", "blocks/blocks.db", "LOCK"):
        (folder / name).write_text("")
        (folder / name).chmod(0o644)
    return folder


@as_root
def test_files_created_by_root_are_chowned_to_directory_owner(node: Path) -> None:
    chown_to_directory_owner(node)
    assert {path.stat().st_uid for path in node.rglob("*")} == {USER}
    with as_user():
        check_file_access(node)


@as_root
def test_wrong_file_owner_error_suggests_a_chown_command(node: Path) -> None:
    with as_user(), pytest.raises(WrongFileOwner, match=rf"sudo chown -R {USER}:"):
        check_file_access(node)


@as_root
def test_config_file_owned_by_another_user_need_only_be_readable(node: Path) -> None:
    chown_to_directory_owner(node)
    os.chown(node / "node.toml", 0, 0)
    with as_user():
        check_file_access(node)
    (node / "node.toml").chmod(0o600)
    with as_user(), pytest.raises(WrongFileOwner, match=r"node\.toml belongs to root"):
        check_file_access(node)


@as_root
def test_access_check_names_each_required_file_owned_by_root(node: Path) -> None:
    plan = NetworkPlan(1, rpc_port=0, p2p_port=0, accounts=1)
    made = create_network(node / "net", plan)[0].directory
    for name in (
        POOL_JOURNAL_FILE,
        KNOWN_NODES_FILE,
        "LOCK",
        "safety.log.new",
        "state/any",
    ):
        (made / name).touch()
    chown_to_directory_owner(node)
    files = [path for path in made.rglob("*") if path.is_file()]
    assert len(files) > 12
    for file in files:
        os.chown(file, 0, 0)
        file.chmod(0o600)
        with as_user(), pytest.raises(WrongFileOwner, match=f"{file} belongs to root"):
            check_file_access(made)
        os.chown(file, USER, USER)


@as_root
@pytest.mark.parametrize(
    "name",
    ["invited", "privkey.pem", "node.toml~", "lost+found/a", "logs/node.log.1"],
)
def test_optional_files_owned_by_root_pass_the_access_check(
    node: Path, name: str
) -> None:
    chown_to_directory_owner(node)
    (node / name).parent.mkdir(mode=0o700, exist_ok=True)
    (node / name).touch(mode=0o600)
    with as_user():
        assert not os.access(node / name, os.R_OK)
        check_file_access(node)


@as_root
def test_commands_run_as_root_leave_no_root_owned_files(
    node: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    me, others = str(node / "me"), [f"0x{digit * 40}" for digit in "123"]
    assert main(["node", "new", me, "--address", "anna.example:30301"]) == 0
    lines = [capsys.readouterr().out.strip()]
    lines += [f"{other}@host{other[-1]}.example:30301" for other in others]
    chown_to_directory_owner(node)
    for words in (
        ("genesis", "agree", *lines, "--time", "1800000000", "--node", me),
        ("peers", "allow", me, others[0]),
        ("recover", me, "--i-understand"),
        ("recover", me, "--blocks"),
    ):
        assert main(words) == 0, capsys.readouterr().err
        assert {path.stat().st_uid for path in node.rglob("*")} == {USER}, words
