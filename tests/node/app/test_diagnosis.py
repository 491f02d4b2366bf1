"""Tests that each diagnosis is reported exactly when its condition holds."""

from typing import Any

import pytest

from chandlery.node.app.diagnosis import (
    CHAIN_STALL_FINDING_ID,
    describe_faults,
    find_all_faults,
    informational_messages,
    is_chain_halted,
    min_network_latency_ms,
)
from tests.common.wording import mentions
from tests.node.app.statuses import LATER, early, follower, standing, well

GONE = {"signs": False, "connected": False, "signed_height": 5, "signed_age_s": 130.0}
FAULTS: dict[str, tuple[dict[str, Any], tuple[str, ...]]] = {
    "no quorum": (
        standing(rows={"0xbb": GONE, "0xcc": {"present": False}}),
        (
            "60 s",
            "UTC",
            "5 s",
            "no quorum",
            "2 of 4",
            "3 are needed",
            "0xbb",
            "0xcc",
            "block 5",
            "2 min",
            "height 10",
            "round 4",
            "`chandlery network status DIR`",
        ),
    ),
    "no quorum, told before the block is late": (
        well(rows={"0xbb": GONE, "0xcc": GONE}),
        ("no quorum", "2 of 4", "3 are needed"),
    ),
    "a stall without anybody missing": (
        standing(),
        ("no block", "60 s", "round 4"),
    ),
    "a stall of a chain that is never quiet for a second": (
        standing(head={"expected_s": 0.5}),
        ("no block", "0.5 s"),
    ),
    "a stall because of a full disk": (
        standing(disk_full=True),
        ("no block", "60 s", "disk", "full"),
    ),
    "a stall because of clocks": (
        standing(rows={"0xbb": {"clock_ahead_s": 99.0}}),
        ("no block", "60 s", "clocks differ"),
    ),
    "new settings that one does not know": (
        well(next_settings=LATER, rows={"0xbb": {"wire_version": None}}),
        ("block 50", "0xbb would stop", "would continue", "upgrade"),
    ),
    "new settings that too few know": (
        well(
            next_settings=LATER,
            rows={"0xbb": {"wire_version": None}, "0xcc": {"wire_version": None}},
        ),
        ("0xbb, 0xcc would stop", "2 would be left", "3 are needed"),
    ),
    "a hard fork that nobody knows": (
        well(next_settings={**LATER, "fork": "fork 77"}),
        ("0xaa, 0xbb, 0xcc, 0xdd would stop",),
    ),
    "a hard fork while one is not connected": (
        well(
            next_settings={**LATER, "fork": "osaka"},
            rows={"0xdd": {"wire_version": None}},
        ),
        ("block 50", "where 0xdd would stop"),
    ),
    "one missing, no more may go": (
        well(rows={"0xbb": GONE}),
        ("1 of 4", "0xbb", "block 5", "2 min", "one more loss", "start it"),
    ),
    "one missing, and the others do not hear each other": (
        standing(rows={"0xbb": GONE}),
        ("1 of 4", "0xbb", "form a quorum", "`chandlery doctor`"),
    ),
    "one that runs something else": (
        well(
            rows={"0xbb": GONE},
            unreachable={"0xbb": "b:30301: different wire version: yours 2, here 1"},
        ),
        ("0xbb", "b:30301: different wire version: yours 2"),
    ),
    "one missing, another may go": (
        well(rows={"0xbb": GONE}, quorum=2),
        ("1 more",),
    ),
    "one connected that signs nothing": (
        well(rows={"0xbb": {**GONE, "connected": True}}),
        ("0xbb", "connected, but", "block 5"),
    ),
    "one without its safety log": (
        well(rows={"0xbb": {"signs": False, "has_log": False}}),
        ("0xbb", "safety log", "`chandlery join --key`", "`chandlery recover`"),
    ),
    "own clock": (
        well(rows={a: {"clock_ahead_s": 3_600.0} for a in ("0xbb", "0xcc", "0xdd")}),
        ("this machine", "60 min behind", "NTP", "15 s"),
    ),
    "two missing": (
        well(rows={"0xbb": GONE, "0xcc": GONE}, quorum=2),
        ("2 of 4", "one more loss", "start them"),
    ),
    "another's clock": (
        well(rows={"0xcc": {"clock_ahead_s": -30.0}}),
        ("0xcc", "30 s behind", "NTP"),
    ),
    "a key on two machines, seen by others": (
        well(rows={"0xbb": {"is_doubled": True}}),
        ("two nodes", "key of 0xbb", "stop one"),
    ),
    "a key on two machines, seen by one whose links are cut": (
        well(rows={"0xaa": {"is_doubled": True}, "0xbb": GONE, "0xcc": GONE}),
        ("two nodes", "key of this node"),
    ),
    "a key on two machines, seen by one of them": (
        well(foreign_signature_age_s=12.0),
        ("safety log", "12 s", "another machine"),
    ),
    "double signatures": (
        well(evidence=2),
        ("2 double signatures", "`chandlery validators remove`"),
    ),
    "a missing link": (
        well(rows={"0xbb": {"connected": False}}),
        ("no link", "0xbb", "network"),
    ),
    "not signing": (
        well(consensus={"signing": "the disk is full"}),
        ("does not sign", "the disk is full"),
    ),
    "syncing": (
        well(syncing={"currentBlock": "0x5", "highestBlock": "0x10"}),
        ("catching up", "5 of 16"),
    ),
    "little room on the disk": (
        well(disk={"free_bytes": 2 * 10**9, "total_bytes": 10**11, "is_low": True}),
        ("disk", "2.0 GB", "2%", "make room"),
    ),
    "hardly any room on the disk": (
        well(disk={"free_bytes": 12 * 10**6, "total_bytes": 10**9, "is_low": True}),
        ("disk", "12 MB", "1%", "make room"),
    ),
    "a disk that fills up": (
        well(disk={"free_bytes": 60 * 10**9, "days_left": 3.25}),
        ("disk", "60 GB", "3.2 days", "make room"),
    ),
    "a follower that nobody admits": (
        follower(
            peers=[],
            unreachable={"0xbb": "b:30301: no validator, candidate or observer here"},
        ),
        ("not admit", "`chandlery peers allow NODE_DIR 0xee`"),
    ),
    "a follower whose peers are away": (
        follower(peers=[], unreachable={"0xbb": "b:30301: Connection refused"}),
        ("connected to nobody", "0 s", "0xbb", "b:30301: Connection refused"),
    ),
    "a follower without any peer": (
        follower(peers=[], head={"overdue": True, "age_s": 99.0}),
        ("connected to nobody", "99 s", "[p2p]"),
    ),
    "a follower of a chain that stands": (
        follower(head={"overdue": True, "age_s": 99.0}),
        ("no block", "99 s", "`chandlery doctor URL`"),
    ),
    "a follower that sees who does not sign": (
        follower(rows={"0xcc": GONE}),
        ("1 of 4", "0xcc"),
    ),
}


@pytest.mark.parametrize("name", FAULTS)
def test_node_diagnosis_reports_each_fault_with_a_suggested_action(name: str) -> None:
    status, words = FAULTS[name]
    assert mentions("\n".join(describe_faults(status)), *words)


def test_node_behind_pruned_peers_is_advised_to_restore_a_snapshot() -> None:
    syncing = {"currentBlock": "0x9", "highestBlock": hex(701)}
    status = standing(rows={"0xbb": GONE}, syncing=syncing) | {"needs_snapshot": True}
    [sentence] = describe_faults(status)
    assert mentions(sentence, "9 of 701", "pruned block 10", "chandlery restore")


def test_diagnosis_lists_the_stalled_chain_before_the_missing_validators() -> None:
    stall, missing = find_all_faults(FAULTS["no quorum"][0])
    assert stall.stable_id == CHAIN_STALL_FINDING_ID
    assert mentions(stall.message, "no quorum")
    assert mentions(missing.stable_id, "0xbb", "0xcc")


def test_validator_key_used_on_two_machines_is_diagnosed_as_a_single_fault() -> None:
    status, _ = FAULTS["a key on two machines, seen by one whose links are cut"]
    assert len(describe_faults(status)) == 1


@pytest.mark.parametrize(
    "status",
    [
        well(),
        well(rows={a: {"clock_ahead_s": 4.0} for a in ("0xbb", "0xcc", "0xdd")}),
        well(rows={"0xcc": {"clock_ahead_s": 1.5}}),
        well(rows={"0xbb": {"signed_height": 7, "signed_age_s": 3.0}}),
        well(foreign_signature_age_s=86_400.0),
        well(disk=None),
        well(disk={"days_left": 8.0}),
        follower(),
        follower(role="removed"),
        follower(head={"age_s": 14.0}),
    ],
    ids=lambda status: status["role"],
)
def test_diagnosis_of_a_healthy_node_reports_no_faults(status: dict[str, Any]) -> None:
    assert describe_faults(status) == []


def test_clock_skew_between_two_nodes_suggests_checking_both() -> None:
    status = well(
        rows={"0xbb": {"clock_ahead_s": 20.0}, "0xaa": {"clock_ahead_s": 0.0}}
    )
    status["validators"], status["quorum"] = status["validators"][:2], 2
    [sentence] = describe_faults(status)
    assert mentions(sentence, "0xbb", "20 s ahead", "this machine", "both")


REMARKS: dict[str, tuple[dict[str, Any], tuple[str, ...]]] = {
    "removed": (
        follower(role="removed"),
        ("removed", "`chandlery validators propose 0xee`"),
    ),
    "follower": (follower(), ("follows",)),
    "another version": (
        well(rows={"0xbb": {"version": "1.3"}}, peers=[]),
        ("0xbb", "version 1.3", "1.2"),
    ),
    "new settings": (
        well(next_settings=LATER),
        ("block 50", "41 blocks", "gas_limit 60000000", "30000000"),
    ),
    "a clock that is a little off": (
        well(rows={"0xcc": {"clock_ahead_s": 3.0}}),
        ("0xcc", "3 s ahead", "NTP"),
    ),
    "a head of the future": (
        well(head={"ahead_s": 3_300}),
        ("newest block", "55 min ahead"),
    ),
}


@pytest.mark.parametrize("name", REMARKS)
def test_informational_node_status_is_reported_as_a_notice_and_not_as_a_fault(
    name: str,
) -> None:
    status, words = REMARKS[name]
    assert describe_faults(status) == []
    assert mentions("\n".join(informational_messages(status)), *words)


def test_diagnosis_of_a_healthy_validator_has_no_notices() -> None:
    assert informational_messages(well()) == []


def test_node_before_genesis_time_is_healthy_and_reports_start_time() -> None:
    assert describe_faults(early()) == []
    [remark] = informational_messages(early())
    assert mentions(remark, "59 min", "2027-01-31 18:00:00 UTC")


def test_absent_validator_before_genesis_time_is_a_notice_and_not_a_fault() -> None:
    status = early(rows={"0xbb": {"signs": False, "connected": False}})
    assert describe_faults(status) == []
    assert mentions(informational_messages(status)[1], "1 of 4", "yet", "0xbb")


def spread(trip_ms: dict[str, int], **told: dict[str, int]) -> dict[str, Any]:
    """Return a status with the round-trip times from 0xaa and those its
    peers reported.
    """
    rows: dict[str, Any] = {a: {"round_trip_ms": ms} for a, ms in trip_ms.items()}
    for teller, trips in told.items():
        rows[f"0x{teller}"]["round_trips_ms"] = trips
    return well(rows=rows)


def test_minimum_network_latency_is_computed_from_peer_round_trip_times() -> None:
    same = spread(
        dict.fromkeys(("0xbb", "0xcc", "0xdd"), 100),
        bb={"0xcc": 100, "0xdd": 100},
        cc={"0xdd": 100},
    )
    assert min_network_latency_ms(same) == (150 + 3 * 200) / 4
    assert mentions(" ".join(informational_messages(same)), "188 ms")


def test_distant_validator_raises_latency_only_for_blocks_it_proposes() -> None:
    near = {"0xbb": 2, "0xcc": 2, "0xdd": 300}
    apart = spread(near, bb={"0xcc": 2, "0xdd": 300}, cc={"0xdd": 300})
    assert min_network_latency_ms(apart) == (3 + 4 + 4 + 302) / 4
    assert mentions(" ".join(informational_messages(apart)), "0xaa and 0xdd")


def test_minimum_latency_is_unknown_if_round_trip_times_are_missing() -> None:
    half_told = spread({"0xbb": 100, "0xcc": 100, "0xdd": 100})
    assert min_network_latency_ms(half_told) is None
    assert mentions(" ".join(informational_messages(half_told)), "100 ms")
    assert not describe_faults(half_told)


def test_follower_of_one_pruned_peer_is_told_of_the_unconfirmed_claim() -> None:
    status = follower(
        peers=[{"address": "0xbb", "height": 701, "oldest": 100}],
        syncing={"currentBlock": "0x9", "highestBlock": hex(701)},
    )
    [sentence] = describe_faults(status)
    assert mentions(sentence, "0xbb", "block 10", "confirm", "chandlery restore")


def test_chain_without_a_quorum_is_halted_before_a_block_is_overdue() -> None:
    assert not is_chain_halted(well(rows={"0xbb": GONE}))
    assert is_chain_halted(well(rows={"0xbb": GONE, "0xcc": GONE}))
    assert is_chain_halted(standing())
