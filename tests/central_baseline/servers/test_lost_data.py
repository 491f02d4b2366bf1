"""Tests of the decision whether a server without data may create a database."""

import json
from types import SimpleNamespace

import pytest

from chandlery.central_baseline.composition.databases import (
    EXISTING_SERVER_DURABILITY_TEXT,
)
from chandlery.central_baseline.config import DirectoryLayout
from chandlery.central_baseline.errors import StorageError, UnsafeOperationError
from chandlery.central_baseline.servers.first_start import refuse_lost_database
from chandlery.central_baseline.servers.lost_data import (
    HAS_DATA_MARKER,
    START_EMPTY_FILE,
    forget_data_of_new_shop,
)
from chandlery.central_baseline.servers.patroni_bootstrap import (
    CYCLES_BETWEEN_REPORTS,
    BootstrapGuard,
)


def create(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()


def is_refused(folder) -> bool:
    forget_data_of_new_shop(DirectoryLayout(folder))
    try:
        refuse_lost_database(DirectoryLayout(folder))
    except StorageError:
        return True
    return False


@pytest.mark.parametrize(
    ("files", "refused"),
    [
        ("database/postgresql.conf", False),
        ("descriptor.json database/postgresql.conf", True),
        ("descriptor.json database/data/PG_VERSION", False),
        ("descriptor.json database/start-empty", False),
        ("database/has-data", False),
        ("descriptor.json db1/lease-store/member db2/lease-store/member", True),
        ("descriptor.json db1/lease-store/member db2/data/PG_VERSION", False),
        ("descriptor.json db1/lease-store/member db2/start-empty", False),
    ],
)
def test_shop_is_refused_only_if_it_has_run_and_no_copy_is_left(
    tmp_path, files, refused
):
    create(tmp_path, *files.split())
    assert is_refused(tmp_path) == refused


def test_shop_that_ran_on_an_existing_server_may_create_its_own_database(tmp_path):
    descriptor = {"durability": EXISTING_SERVER_DURABILITY_TEXT}
    (tmp_path / "descriptor.json").write_text(json.dumps(descriptor))
    (tmp_path / "database").mkdir()
    assert not is_refused(tmp_path)


def test_new_shop_accepts_empty_volumes_but_no_foreign_files(tmp_path):
    (tmp_path / "new/database/lost+found").mkdir(parents=True)
    DirectoryLayout(tmp_path / "new").claim_for_topology("single")
    create(tmp_path, "used/database/notes.txt")
    with pytest.raises(UnsafeOperationError, match="not empty"):
        DirectoryLayout(tmp_path / "used").claim_for_topology("single")


def decide(
    guard,
    has_primary=False,
    known_cluster=None,
    other_lsn=None,
    other_role="uninitialized",
) -> list[str]:
    """Return what a node without data does in one cycle."""
    actions = []
    cluster = SimpleNamespace(
        is_unlocked=lambda: not has_primary,
        initialize=known_cluster,
        members=[SimpleNamespace(name="db2", lsn=other_lsn, data={"role": other_role})],
    )
    ha = SimpleNamespace(
        cluster=cluster,
        state_handler=SimpleNamespace(name="db1"),
        wakeup=lambda: None,
        dcs=SimpleNamespace(
            delete_cluster=lambda: actions.append("forget cluster"),
        ),
    )
    guard.bootstrap(ha, lambda _: actions.append("bootstrap"))
    return actions


@pytest.mark.parametrize(
    ("files", "cluster", "actions"),
    [
        ((), {}, ["bootstrap"]),
        ((), {"other_role": "replica"}, []),
        ((HAS_DATA_MARKER,), {}, []),
        ((HAS_DATA_MARKER,), {"has_primary": True}, ["bootstrap"]),
        ((), {"known_cluster": "7"}, []),
        ((HAS_DATA_MARKER, START_EMPTY_FILE), {}, ["bootstrap"]),
        ((HAS_DATA_MARKER, START_EMPTY_FILE), {"other_lsn": 5}, []),
        ((START_EMPTY_FILE,), {"known_cluster": "7"}, ["forget cluster"]),
    ],
)
def test_patroni_creates_a_cluster_only_if_new_or_on_request(
    tmp_path, files, cluster, actions
):
    create(tmp_path, *files)
    assert decide(BootstrapGuard(tmp_path / "data", 2), **cluster) == actions


def test_new_node_creates_no_cluster_while_another_has_not_reported(tmp_path):
    assert decide(BootstrapGuard(tmp_path / "data", 3)) == []


def test_node_that_gets_data_is_protected_again_and_says_why_it_waits(tmp_path, caplog):
    create(tmp_path, START_EMPTY_FILE, "data/PG_VERSION", "data/base/5/1259")
    guard = BootstrapGuard(tmp_path / "data", 2)
    guard.record_data_once_present()
    assert (tmp_path / START_EMPTY_FILE).exists()
    create(tmp_path, "data/base/16388/1259")
    guard.record_data_once_present()
    assert not (tmp_path / START_EMPTY_FILE).exists()
    assert not any(decide(guard) for _ in range(CYCLES_BETWEEN_REPORTS))
    assert caplog.text.count(START_EMPTY_FILE) == 1
