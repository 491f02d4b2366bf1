"""Tests of simulated forks, and of the checks that judge them."""

import pytest

from chandlery.node.chain.branches import ForkRecord
from chandlery.node.driver import forks
from chandlery.node.driver.driver import Driver
from chandlery.node.simulation import forks as scenario
from chandlery.node.simulation.plan import plan_from_seed
from chandlery.node.simulation.run import simulate, simulate_fork

pytestmark = pytest.mark.slow

SYNC, CONSENSUS, ROLLBACK, SNAPSHOT = 2, 7, 10, 5


@pytest.mark.parametrize(
    ("seed", "path", "is_rollback"),
    [
        (SYNC, "sync", False),
        (CONSENSUS, "consensus", False),
        (ROLLBACK, "consensus", True),
        (SNAPSHOT, "snapshot", False),
    ],
)
def test_fork_stops_every_undecided_node_until_the_remedy(seed, path, is_rollback):
    cluster = simulate_fork(seed)
    assert (cluster.path, cluster.is_rollback) == (path, is_rollback)
    assert not cluster.findings


@pytest.mark.parametrize(
    ("seed", "owner", "name", "mutant"),
    [
        (SYNC, forks.ForkDetector, "on_peer_status", lambda *_: None),
        (CONSENSUS, forks.ForkDetector, "on_next_block", lambda *_: None),
        (ROLLBACK, ForkRecord, "is_decided", lambda *_: False),
        (SYNC, Driver, "_start_consensus", lambda d: d._committer.start_consensus()),
    ],
)
def test_checks_catch_a_node_that_mishandles_a_fork(
    monkeypatch, seed, owner, name, mutant
):
    monkeypatch.setattr(scenario, "STEP_TIMEOUT_S", 25.0)
    monkeypatch.setattr(owner, name, mutant)
    assert simulate_fork(seed).findings


def test_seed_reports_the_findings_of_its_fork(monkeypatch):
    monkeypatch.setattr(scenario.ForkedCluster, "_check_evidence", lambda _: ["wrong"])
    assert simulate(plan_from_seed(4, 1)).verdict.findings == ("fork: wrong",)
