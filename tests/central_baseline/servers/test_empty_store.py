"""Tests of which node may lead with an empty lease store, and of when it is emptied."""

import json
import sys
from types import SimpleNamespace

import pytest
from patroni.dcs import Member

from chandlery.central_baseline.config import DeploymentSettings, DirectoryLayout
from chandlery.central_baseline.errors import UnsafeOperationError
from chandlery.central_baseline.servers.etcd import STORE_FOLDER
from chandlery.central_baseline.servers.first_start import discard_unusable_lease_store
from chandlery.central_baseline.servers.patroni_election import (
    MAY_LEAD_FILE,
    ElectionGuard,
)
from chandlery.central_baseline.servers.patroni_patches import Ha

MemberStatus = sys.modules[Ha.__module__]._MemberStatus
OWN = {"timeline": 2, "position": 100}
AHEAD = OWN | {"position": 101}


def node_among(answers, is_store_empty=True):
    """Return the node `OWN`, given the others' answers."""
    members = [
        Member(0, f"db{n}", None, {"api_url": "url", **(answer or {})})
        for n, answer in enumerate(answers)
    ]
    statuses = [
        MemberStatus(member, True, "primary" not in answer, answer["position"], answer)
        if answer
        else MemberStatus.unknown(member)
        for member, answer in zip(members, answers, strict=True)
    ]
    sync = SimpleNamespace(is_empty=is_store_empty)
    return SimpleNamespace(
        cluster=SimpleNamespace(sync=sync, members=members, timeline=OWN["timeline"]),
        state_handler=SimpleNamespace(
            name="own",
            get_replica_timeline=lambda: OWN["timeline"],
            last_operation=lambda: OWN["position"],
        ),
        fetch_nodes_statuses=lambda _: statuses,
    )


@pytest.mark.parametrize(
    ("answers", "may_lead"),
    [
        ([None, None], False),
        ([OWN, None], True),
        ([OWN, AHEAD], False),
        ([{"timeline": 3, "position": 5}, None], False),
        ([{"timeline": 1, "position": 500}, None], True),
        ([{"timeline": None, "position": 5}, None], False),
        ([{"timeline": 2, "position": 0}, None], False),
        ([OWN, {"timeline": 2, "position": 0, "primary": True}], False),
        ([OWN, OWN, None, None], False),
        ([OWN, OWN, OWN, None], True),
    ],
)
def test_node_leads_only_if_none_of_all_nodes_but_one_is_ahead(
    tmp_path, answers, may_lead
):
    guard = ElectionGuard(tmp_path, len(answers) + 1)
    assert guard.may_lead(node_among(answers)) is may_lead


def test_operators_permission_is_valid_once_and_not_against_a_newer_node(tmp_path):
    guard = ElectionGuard(tmp_path, 3)
    (tmp_path / MAY_LEAD_FILE).touch()
    guard.use_up_permission(node_among([None, None]))
    assert not guard.may_lead(node_among([AHEAD, None]))
    assert guard.may_lead(node_among([None, None]))
    guard.use_up_permission(node_among([None, None], is_store_empty=False))
    assert not guard.may_lead(node_among([None, None]))


def stored_shop(folder, dcs, node_count, members_with_data):
    nodes = [f"db{number}" for number in range(1, node_count + 1)]
    admin = {"dcs": dcs, "agents": dict.fromkeys(nodes, "url")}
    (folder / "admin.json").write_text(json.dumps(admin))
    for node in nodes:
        (folder / node / "data").mkdir(parents=True)
        (folder / node / "data/PG_VERSION").touch()
    for store, numbers in enumerate(members_with_data.split("|")):
        for number in numbers:
            wal = folder / f"db{number}" / STORE_FOLDER / "member/wal"
            wal.mkdir(parents=True)
            metadata = bytes([8, 1, 16, 0, 26, 4, 8, int(number), 16, store])
            (wal / "0.wal").write_bytes(metadata)
    return DirectoryLayout(folder)


def members_in(folder):
    return "".join(sorted(p.parent.name[2:] for p in folder.glob(f"*/{STORE_FOLDER}")))


@pytest.mark.parametrize(
    ("last_start", "now", "with_data", "kept"),
    [
        (("own", 3), ("own", 3), "123", "123"),
        (("own", 3), ("own", 3), "13", "13"),
        (("own", 3), ("own", 3), "2", ""),
        (("own", 3), ("own", 3), "1|23", "23"),  # Two foundings.
        (("own", 3), ("own", 3), "1|2", ""),
        (("own", 3), ("own", 5), "13", "13"),
        (("own", 5), ("own", 3), "12345", "123"),
        (("raft", 3), ("own", 3), "123", ""),
        (("own", 3), ("etcd3", 3), "123", ""),
        (("etcd3", 3), ("etcd3", 5), "", ""),
    ],
)
def test_store_continues_only_with_a_majority_of_its_last_start(
    tmp_path, last_start, now, with_data, kept
):
    layout = stored_shop(tmp_path, *last_start, with_data)
    dcs, count = now
    settings = DeploymentSettings("replicated", tmp_path, dcs=dcs, replicas=count - 1)
    discard_unusable_lease_store(layout, settings)
    assert members_in(tmp_path) == kept


@pytest.mark.parametrize(
    ("last_dcs", "last_count", "count", "with_data"),
    [("raft", 5, 3, ""), ("raft", 3, 5, ""), ("own", 5, 3, "1245"), ("own", 5, 3, "4")],
)
def test_new_store_needs_the_nodes_of_the_last_start(
    tmp_path, last_dcs, last_count, count, with_data
):
    """Two omitted nodes may have the newest orders, and two new ones cannot vote."""
    layout = stored_shop(tmp_path, last_dcs, last_count, with_data)
    settings = DeploymentSettings("replicated", tmp_path, replicas=count - 1)
    with pytest.raises(UnsafeOperationError, match=f"--replicas {last_count - 1}"):
        discard_unusable_lease_store(layout, settings)
    assert members_in(tmp_path) == with_data
