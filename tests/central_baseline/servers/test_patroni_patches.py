"""Tests of the patches to Patroni.

The patched agent distrusts half-rewound data, compares timelines before WAL positions,
requests a standby from the start, and can stop without contacting its peers.
"""

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from patroni.dcs import Member

from chandlery.central_baseline.servers import patroni_election, patroni_patches

MemberStatus = sys.modules[patroni_patches.Ha.__module__]._MemberStatus
SEEN = """
import signal
from chandlery.central_baseline.servers.patroni_patches import (
    on_sigquit, apply_patches, set_synchronous_standbys, run_pg_rewind,
    shutdown_without_failover
)
apply_patches()
from patroni.ha import Ha
from patroni.postgresql.rewind import Rewind
from patroni.postgresql.sync import SyncHandler
print(Rewind.pg_rewind is run_pg_rewind)
print(SyncHandler.set_synchronous_standby_names is set_synchronous_standbys)
print(Ha.shutdown is not shutdown_without_failover)  # until the cluster ends
report = lambda *_: print(Ha.shutdown is shutdown_without_failover)
signal.signal(signal.SIGTERM, report)
signal.raise_signal(signal.SIGQUIT)
"""


def test_applying_patches_replaces_the_patroni_methods() -> None:
    """This runs in a subprocess, because the patches last for the life of
    the process.
    """
    seen = subprocess.run(
        [sys.executable, "-c", SEEN], capture_output=True, text=True, check=True
    )
    assert seen.stdout.split() == ["True"] * 4


@pytest.mark.parametrize("ended", [True, False])
@pytest.mark.parametrize("began", [True, False])
def test_pg_control_is_removed_only_if_pg_rewind_fails_after_changing_files(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, began: bool, ended: bool
) -> None:
    control = tmp_path / "global" / "pg_control"
    control.parent.mkdir()
    control.write_bytes(b"control")
    segment = tmp_path / "segment"
    segment.write_bytes(b"log")

    def pg_rewind(patronis: object, connection: object) -> bool:
        if began:
            segment.write_bytes(b"rewound")
        return ended

    monkeypatch.setattr(patroni_patches, "_ORIGINAL_PG_REWIND", pg_rewind)
    patronis = SimpleNamespace(_postgresql=SimpleNamespace(data_dir=str(tmp_path)))
    assert patroni_patches.run_pg_rewind(patronis, {}) is ended
    assert control.exists() == (ended or not began)


def status(timeline: int, position: int, in_recovery: bool = True) -> MemberStatus:
    member = Member.from_node(1, "db9", None, "{}")
    return MemberStatus(member, True, in_recovery, position, {"timeline": timeline})


@pytest.mark.parametrize(
    ("theirs", "position", "is_ahead"),
    [(3, 500, False), (3, 5000, True), (2, 5000, False), (4, 500, True)],
)
def test_newer_timeline_outranks_a_higher_wal_position(
    theirs: int, position: int, is_ahead: bool
) -> None:
    """The comparison is made by a standby on timeline 3 at position 1000."""
    seen = patroni_election.adjust_wal_position_for_timeline(
        status(theirs, position), 3
    )
    assert (seen.wal_position > 1000) == is_ahead
    assert seen.wal_position > 0, "it runs, and has a vote"


def test_failover_ranking_keeps_wal_position_of_primary_down_and_unknown_nodes() -> (
    None
):
    down = status(2, 0)
    assert patroni_election.adjust_wal_position_for_timeline(down, 3) is down
    leading = status(2, 0, in_recovery=False)
    assert patroni_election.adjust_wal_position_for_timeline(leading, 3) is leading
    other = status(2, 70)
    assert patroni_election.adjust_wal_position_for_timeline(other, None) is other
    unknown = MemberStatus.unknown(other.member)
    assert patroni_election.adjust_wal_position_for_timeline(unknown, 3) is unknown


@pytest.mark.parametrize(
    ("names", "count", "passed"),
    [({"*"}, None, 1), ({"db2"}, None, None), (set(), None, None), ({"*"}, 2, 2)],
)
def test_new_cluster_requires_a_synchronous_standby_from_the_start(
    monkeypatch: pytest.MonkeyPatch,
    names: set[str],
    count: int | None,
    passed: int | None,
) -> None:
    monkeypatch.setattr(
        patroni_patches,
        "_ORIGINAL_SET_STANDBY_NAMES",
        lambda handler, names, count: count,
    )
    assert patroni_patches.set_synchronous_standbys(None, names, count) == passed


def test_only_standbys_discount_the_wal_position_of_peers_on_an_older_timeline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    other = status(2, 70)
    monkeypatch.setattr(
        patroni_election, "_ORIGINAL_FETCH_STATUSES", lambda ha, members: [other]
    )
    leads = SimpleNamespace(role="primary", get_replica_timeline=lambda: 3)
    follows = SimpleNamespace(role="replica", get_replica_timeline=lambda: 3)
    assert patroni_election.fetch_node_statuses(
        SimpleNamespace(state_handler=leads), []
    ) == [other]
    [seen] = patroni_election.fetch_node_statuses(
        SimpleNamespace(state_handler=follows), []
    )
    assert seen.wal_position == patroni_election.MIN_WAL_POSITION


def test_patched_shutdown_stops_postgres_without_contacting_other_nodes() -> None:
    """The test provides no lease store, so any attempt to contact one would fail."""
    done: list[str] = []

    def stop(checkpoint: bool, stop_timeout: int) -> bool:
        done.append(f"stop, at most {stop_timeout} s")
        return True

    patroni_patches.shutdown_without_failover(
        SimpleNamespace(
            _async_executor=SimpleNamespace(cancel=lambda: done.append("cancel")),
            state_handler=SimpleNamespace(stop=stop),
            primary_stop_timeout=lambda: 7,
        )
    )
    assert done == ["cancel", "stop, at most 7 s"]


TIMEOUTS_IN_EFFECT = """
import sys
from chandlery.central_baseline.servers.patroni_patches import Config, apply_patches
apply_patches(int(sys.argv[1]))
config = Config("", validator=None)
config.set_dynamic_configuration({"ttl": 3, "loop_wait": 1, "retry_timeout": 3})
print(config["ttl"], config["retry_timeout"])
"""


@pytest.mark.parametrize(("lease_s", "expected"), [("3", "3 1"), ("20", "20 3")])
def test_patroni_minimum_is_lifted_only_on_a_node_with_a_short_lease(
    lease_s: str, expected: str
) -> None:
    command = [sys.executable, "-c", TIMEOUTS_IN_EFFECT, lease_s]
    assert subprocess.check_output(command, text=True).strip() == expected
