"""Tests of the choice of a repair, given the damage and the evidence."""

from types import SimpleNamespace

import pytest

from chandlery.node.repair.policy import (
    BLOCK_STORE,
    STATE,
    Action,
    ChainEvidence,
    Damage,
    Evidence,
    choose_action,
)
from chandlery.node.storage.checked_store import DATABASE, PRUNED_HISTORY

LEVEL = {"b": 5, "c": 4}


def evidence(peers, timestamp=90, voted=5, can_sign=True, ban=0, oldest=1, **more):
    """Return what validator "a" of four knows at block 5. It started at time 100."""
    status = SimpleNamespace(
        height=5,
        head_timestamp=timestamp,
        is_syncing=False,
        validators="abcd",
        peers=[
            SimpleNamespace(address=address, height=height, oldest_block_height=oldest)
            for address, height in peers.items()
        ],
    )
    log = SimpleNamespace(height=voted, can_sign=can_sign, signs_only_above_height=ban)
    return Evidence(ChainEvidence("a", status, log, 100, keep_blocks=2), **more)


@pytest.mark.parametrize(
    ("known", "is_proof"),
    [
        pytest.param(evidence({"b": 5}), False, id="one peer, which may be behind too"),
        pytest.param(evidence({"b": 5, "x": 5, "y": 5}), False, id="followers"),
        pytest.param(evidence({"b": 5, "c": 6}), False, id="a block is missing"),
        pytest.param(evidence({"b": 5, "c": 0}), False, id="a peer without blocks"),
        pytest.param(evidence(LEVEL), True, id="a quorum has nothing newer"),
        pytest.param(evidence(LEVEL, voted=6), False, id="a vote on the next block"),
        pytest.param(evidence(LEVEL, can_sign=False), False, id="lost votes"),
        pytest.param(evidence(LEVEL, ban=6), False, id="votes that a ban replaced"),
        pytest.param(evidence(LEVEL | {"d": 5}, can_sign=False), True, id="3 others"),
        pytest.param(evidence({"x": 6}, 101), True, id="a block from after the start"),
        pytest.param(evidence({"x": 6}, 101, voted=8), False, id="a slow clock"),
    ],
)
def test_refill_ends_only_when_no_newer_block_can_have_been_lost(known, is_proof):
    action = choose_action(Damage(frozenset([BLOCK_STORE])), known)
    assert action is (Action.END_REFILL if is_proof else Action.WAIT)


@pytest.mark.parametrize(
    "damage",
    [
        Damage(frozenset([PRUNED_HISTORY])),
        Damage(frozenset([BLOCK_STORE])),
        Damage(unavailable_heights=frozenset([3])),
    ],
)
def test_node_stops_for_data_that_peers_have_pruned_only_if_it_is_offered(damage):
    def action(**more):
        return choose_action(damage, evidence({"b": 9}, oldest=8, **more))

    assert action() is Action.ASK_FOR_SNAPSHOT
    assert action(is_snapshot_offered=True) is Action.RESTORE_SNAPSHOT
    assert action(is_snapshot_offered=True, may_fetch_snapshot=False) is Action.WAIT


def test_database_is_rebuilt_before_what_is_computed_from_it():
    damage = Damage(frozenset([STATE, DATABASE]), has_damaged_blocks=True)
    assert choose_action(damage, Evidence()) is Action.REBUILD_DATABASE
