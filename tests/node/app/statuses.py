"""Builders for qbft_status responses of healthy and unhealthy nodes."""

from copy import deepcopy
from typing import Any

from chandlery.node.chain.changes import ChainSettingsChange
from tests.node.execution.local_chain import PRAGUE

MEMBERS = ("0xaa", "0xbb", "0xcc", "0xdd")
OWN = MEMBERS[0]
SETTINGS = ChainSettingsChange.from_consensus_config(PRAGUE, 10).to_json()
LATER = {**SETTINGS, "gas_limit": 60_000_000, "height": 50}


def well(**changes: Any) -> dict[str, Any]:
    """Return the status of one of four healthy validators, with `changes` applied."""
    rows = [
        {
            "address": address,
            "self": address == OWN,
            "connected": True,
            "present": False,
            "signs": True,
            "has_log": True,
            "signed_height": None if address == OWN else 10,
            "signed_age_s": None if address == OWN else 0.2,
            "version": "1.2",
            "wire_version": 7,
            "clock_ahead_s": 0.1,
            "round_trip_ms": 0 if address == OWN else 1,
            "round_trips_ms": {},
            "is_doubled": False,
        }
        for address in MEMBERS
    ]
    status = {
        "node": OWN,
        "role": "validator",
        "version": "1.2",
        "head": {
            "height": 9,
            "age_s": 0.4,
            "expected_s": 5.0,
            "overdue": False,
            "ahead_s": -1,
        },
        "max_clock_drift_s": 15,
        "consensus": {
            "height": 10,
            "round": 0,
            "next_timer_s": 1.0,
            "signing": "yes",
            "can_sign": True,
        },
        "settings": SETTINGS,
        "next_settings": None,
        "quorum": 3,
        "validators": rows,
        "peers": [{"address": a, "version": "1.2"} for a in MEMBERS[1:]],
        "unreachable": {},
        "pool": {"executable": 0, "gapped": 0},
        "syncing": None,
        "ready": True,
        "evidence": 0,
        "disk_full": False,
        "disk": {"free_bytes": 90 << 30, "total_bytes": 100 << 30, "is_low": False},
        "foreign_signature_age_s": None,
    }
    return changed(status, **changes)


def changed(status: dict[str, Any], **changes: Any) -> dict[str, Any]:
    """Return a copy of the status with each section updated from a dict. `rows` updates
    the per-validator entries.
    """
    status = deepcopy(status)
    for part, values in changes.items():
        if part == "rows":
            for address, fields in values.items():
                status["validators"][MEMBERS.index(address)].update(fields)
        elif isinstance(values, dict) and isinstance(status[part], dict):
            status[part].update(values)
        else:
            status[part] = values
    return status


def standing(age_s: float = 60.0, round_: int = 4, **changes: Any) -> dict[str, Any]:
    """Return the status of a validator that hears all its peers but has had no new
    block for `age_s` seconds.
    """
    rows = {address: {"present": True} for address in MEMBERS}
    status = well(
        head={"age_s": age_s, "overdue": age_s > 15},
        consensus={"round": round_},
        rows=rows,
    )
    return changed(status, **changes)


def follower(**changes: Any) -> dict[str, Any]:
    """Return the status of a healthy follower that is connected to one validator."""
    rows = {
        address: {"self": False, "connected": address == "0xbb"} for address in MEMBERS
    }
    status = well(
        node="0xee",
        role="follower",
        consensus={"signing": "not one of the validators of this height"},
        peers=[{"address": "0xbb", "version": "1.2"}],
        rows=rows,
    )
    return changed(status, **changes)


def early(left_s: int = 3_540, **changes: Any) -> dict[str, Any]:
    """Return the status of a validator started before the genesis time, 2027-01-31
    18:00 UTC.
    """
    status = well(
        head={"height": 0, "age_s": 0.0, "timestamp": 1_801_418_400, "ahead_s": left_s},
        consensus={"height": 1, "signing": "not before the genesis time"},
    )
    return changed({**status, "starts_in_s": left_s}, **changes)
