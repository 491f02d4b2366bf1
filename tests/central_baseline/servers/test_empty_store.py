"""Tests of which node may lead with an empty lease store, and of when it is emptied."""

import json
from types import SimpleNamespace

import pytest
from patroni.dcs import Member

from chandlery.central_baseline.config import DeploymentSettings, DirectoryLayout
from chandlery.central_baseline.servers import patroni_election
from chandlery.central_baseline.servers.etcd import STORE_FOLDER
from chandlery.central_baseline.servers.first_start import discard_unusable_lease_store
from chandlery.central_baseline.servers.patroni_election import (
    MAY_LEAD_FILE,
    EmptyStoreGuard,
    fetch_node_statuses,
)
from tests.central_baseline.servers.test_patroni_patches import MemberStatus

OWN = {"timeline": 2, "position": 100}
AHEAD = OWN | {"position": 101}


@pytest.fixture
def node_among(monkeypatch):
    """Return a function that builds the node `OWN`, given the others' answers."""

    def build(answers, is_store_empty=True):
        members = [
            Member(0, f"db{n}", None, {"api_url": "url"}) for n in range(len(answers))
        ]
        statuses = [
            MemberStatus(member, True, True, answer["position"], answer)
            if answer
            else MemberStatus.unknown(member)
            for member, answer in zip(members, answers, strict=True)
        ]
        monkeypatch.setattr(
            patroni_election, "_ORIGINAL_FETCH_STATUSES", lambda *_: statuses
        )
        sync = SimpleNamespace(is_empty=is_store_empty)
        ha = SimpleNamespace(
            cluster=SimpleNamespace(sync=sync, members=members),
            state_handler=SimpleNamespace(
                name="own",
                role="replica",
                get_replica_timeline=lambda: OWN["timeline"],
                last_operation=lambda: OWN["position"],
            ),
            fetch_nodes_statuses=lambda members: fetch_node_statuses(ha, members),
        )
        return ha

    return build


@pytest.mark.parametrize(
    ("answers", "may_lead"),
    [
        ([None, None], False),
        ([OWN, None], True),
        ([OWN, AHEAD], False),
        ([{"timeline": 3, "position": 5}, None], False),
        ([{"timeline": 1, "position": 500}, None], True),
        ([{"timeline": None, "position": 5}, None], False),
        ([{"timeline": 2, "position": 5, "is_replaying": True}, None], False),
        ([OWN, OWN, None, None], False),
        ([OWN, OWN, OWN, None], True),
    ],
)
def test_node_leads_only_if_none_of_all_nodes_but_one_is_ahead(
    tmp_path, node_among, answers, may_lead
):
    guard = EmptyStoreGuard(tmp_path, len(answers) + 1)
    assert guard.may_lead(node_among(answers)) is may_lead


def test_operators_permission_is_valid_once_and_not_against_a_newer_node(
    tmp_path, node_among
):
    guard = EmptyStoreGuard(tmp_path, 3)
    (tmp_path / MAY_LEAD_FILE).touch()
    guard.use_up_permission(node_among([None, None]))
    assert not guard.may_lead(node_among([AHEAD, None]))
    assert guard.may_lead(node_among([None, None]))
    guard.use_up_permission(node_among([None, None], is_store_empty=False))
    assert not guard.may_lead(node_among([None, None]))


@pytest.mark.parametrize(
    ("last_start", "now", "with_data", "kept"),
    [
        ("own", "own", "123", "123"),
        ("own", "own", "13", "13"),
        ("own", "own", "2", ""),
        ("own", "own", "12345", "123"),
        ("raft", "own", "123", ""),
        ("own", "etcd3", "123", ""),
    ],
)
def test_store_continues_only_with_a_majority_of_its_last_start(
    tmp_path, last_start, now, with_data, kept
):
    (tmp_path / "admin.json").write_text(json.dumps({"dcs": last_start}))
    for number in with_data:
        wal = tmp_path / f"db{number}" / STORE_FOLDER / "member/wal"
        wal.mkdir(parents=True)
        (wal / "0.wal").touch()
    settings = DeploymentSettings("replicated", tmp_path, dcs=now)
    discard_unusable_lease_store(DirectoryLayout(tmp_path), settings)
    left = sorted(path.parent.name for path in tmp_path.glob(f"*/{STORE_FOLDER}"))
    assert left == [f"db{number}" for number in kept]
