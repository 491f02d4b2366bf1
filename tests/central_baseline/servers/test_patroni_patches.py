"""Tests that each patch is needed: Patroni's own method fails where the patch works."""

from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest

from chandlery.central_baseline.servers import patroni_patches, watchdog
from chandlery.central_baseline.servers.lost_data import HAS_DATA_MARKER
from chandlery.central_baseline.servers.patroni_patches import (
    Config,
    Ha,
    PatchedNode,
    RestApiHandler,
    Rewind,
)
from tests.central_baseline.servers.test_empty_store import OWN, node_among

pytestmark = pytest.mark.parametrize(
    "is_patched", [False, True], ids=["own", "patched"]
)


class Fake(SimpleNamespace):
    """Its other attributes are methods that do nothing."""

    def __getattr__(self, name):
        return lambda *_, **__: None


@pytest.fixture
def start_node(tmp_path, monkeypatch, is_patched):
    def start(lease_s=20):
        config = {
            "postgresql": {"data_dir": str(tmp_path / "data")},
            "bootstrap": {"dcs": {"ttl": lease_s}},
            "chandlery": {"node_count": 3},
        }
        patches = PatchedNode(config).patches()
        assert len(patches) <= 6
        for (owner, name), patch in patches.items() if is_patched else ():
            monkeypatch.setattr(owner, name, patch)

    return start


def test_node_that_has_lost_its_data_creates_no_cluster(
    start_node, tmp_path, is_patched
):
    (tmp_path / HAS_DATA_MARKER).touch()
    start_node()
    attempts = []
    ha = Fake(
        cluster=Fake(is_unlocked=lambda: True, initialize=None, members=[]),
        patroni=Fake(nofailover=False, config={"bootstrap": {}}),
        dcs=Fake(initialize=lambda **_: attempts.append("initdb")),
    )
    Ha.bootstrap(ha)
    assert bool(attempts) is not is_patched


def electorate(answers, **store):
    """Return a node with all that Patroni's own election reads."""
    ha = node_among(answers, **store)
    cluster = Fake(**vars(ha.cluster), history=None, failover=None)
    cluster.status = Fake(current_site=None)
    handler = Fake(**vars(ha.state_handler))
    handler.replica_cached_timeline = lambda _: OWN["timeline"]
    return Fake(**vars(ha) | {"cluster": cluster, "state_handler": handler})


@pytest.mark.parametrize(
    ("answers", "store"),
    [
        pytest.param([None, None], {}, id="alone in a new store"),
        pytest.param(
            [{"timeline": 3, "position": 5}, None],
            {"is_store_empty": False},
            id="a newer timeline is not yet recorded",
        ),
    ],
)
def test_node_that_may_lack_orders_is_not_elected(
    start_node, is_patched, answers, store
):
    start_node()
    ha = electorate(answers, **store)
    assert Ha._is_healthiest_node(ha, ha.cluster.members) is not is_patched


def test_lease_is_released_while_killed_processes_have_not_exited(
    start_node, monkeypatch, is_patched
):
    start_node()
    monkeypatch.setattr(watchdog, "start_threads", lambda *_: None)
    steps = []
    ha = Fake(
        _async_executor=nullcontext(),
        _run_cycle=lambda: steps.append("restart") or "",
        is_leader=lambda: True,
        watchdog=Fake(),
        release_leader_key_voluntarily=partial(steps.append, "release"),
    )
    unkillable = Fake(
        _is_postmaster_process=lambda *_: True, signal_kill=lambda: Ha.run_cycle(ha)
    )
    monkeypatch.setattr(
        watchdog.PostmasterProcess, "_from_pidfile", lambda _: unkillable
    )
    watchdog.kill_postgres("data", "the disk has stalled")
    assert steps == ["release" if is_patched else "restart"]


def test_standby_reports_no_position_while_it_replays_its_own_wal(
    start_node, is_patched
):
    start_node()
    database = Fake(state="running", role="replica", major_version=180000)
    database.POSTMASTER_START_TIME = database.TL_LSN = ""
    node = Fake(postgresql=database, dcs=Fake(cluster=None), ha=Fake())
    handler = Fake(
        path="/patroni",
        path_query={},
        server=Fake(patroni=node, query=lambda _: [[False]]),
        query=lambda *_, **__: [[None, 0, None, 100, *[None] * 9]],
    )
    status = RestApiHandler.get_postgresql_status(handler)
    assert status["xlog"].get("replayed_location") == (None if is_patched else 100)


@pytest.mark.parametrize("has_begun", [False, True])
def test_half_rewound_data_is_marked_as_unusable(
    start_node, tmp_path, is_patched, has_begun
):
    control = tmp_path / "data/global/pg_control"
    control.parent.mkdir(parents=True)
    control.touch()
    start_node()

    def run_until_the_source_fails(*_, **__):
        if has_begun:
            (tmp_path / "data/table").write_text("rewound")

    database = Fake(
        major_version=180000,
        config=Fake(write_pgpass=lambda _: {}, get=lambda *_: []),
        cancellable=Fake(call=run_until_the_source_fails),
    )
    assert not Rewind.pg_rewind(Fake(_postgresql=database), {})
    assert control.exists() is not (has_begun and is_patched)


@pytest.mark.parametrize("lease_s", [3, patroni_patches.PATRONI_MIN_TTL_S])
def test_minimum_is_lifted_only_for_a_short_lease(start_node, is_patched, lease_s):
    start_node(lease_s)
    config = Config("", validator=None)
    config.set_dynamic_configuration({"ttl": 3, "loop_wait": 1, "retry_timeout": 3})
    expected = (3, 1) if is_patched and lease_s == 3 else (20, 3)
    assert (config["ttl"], config["retry_timeout"]) == expected
