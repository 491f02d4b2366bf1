"""Tests of parsing target names, and of suggestions for unknown ones."""

from pathlib import Path

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.results.descriptor import COMPONENTS_BY_TOPOLOGY, PRIMARY
from chandlery.bench.targets.spec import (
    CENTRAL_RUNGS,
    DETECTION_TIMEOUT_S_MAX,
    MIN_DETECTION_TIMEOUT_S_BY_TOPOLOGY,
    parse_local_targets,
    parse_target,
    target_roles_by_component,
)
from chandlery.central_baseline.composition.compose import build_deployment_plan
from chandlery.central_baseline.composition.detection import derive_detection_timeouts
from chandlery.central_baseline.config import DeploymentSettings, DirectoryLayout
from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.rungs import RUNGS


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("Single", "did you mean 'single'"),
        ("single ", "did you mean 'single'"),
        ("validator-4", "did you mean 'validators-N'"),
        ("validators-1٣", "there is no target"),
        ("validators-65", "at most 64"),
        ("validators-4-pyevm-native", "two executors"),
        ("single-detect-20s", "no detection timer"),
        ("replicated-detect-2s", "from 3 to 600 s"),
        ("chain=127.0.0.1:8545", "use a URL like http://127.0.0.1:8545"),
        ("chain=ws://localhost:8546", "use a URL like http://localhost:8546"),
        ("chain=http://localhost:99999", "invalid endpoint"),
        ("chain=http://a:1,b:2", "use a URL like http://b:2"),
        ("chain=http://a:1,http://a:1", "names a node twice"),
        ("chain=nowhere.json", "is not a file"),
        ("central=http://a:1", "is named by its descriptor"),
    ],
)
def test_unknown_target_name_is_rejected(text: str, told: str) -> None:
    with pytest.raises(BenchError, match=told):
        parse_target(text)


def test_password_in_a_target_url_is_kept_for_connecting_but_shown_redacted() -> None:
    spec = parse_target("geth:chain=http://me:hunter2@host:8545/hunter2,http://b:1")
    assert spec.remote_location == "http://me:hunter2@host:8545/hunter2,http://b:1"
    assert spec.redacted_text == "geth:chain=http://***@host:8545/***,http://b:1"
    assert parse_target(f"chain={spec.remote_location}").name == "chain-host-8545"


def test_target_parser_normalizes_scheme_case_and_spaces_in_a_node_url_list() -> None:
    spec = parse_target("Besu:chain=HTTP://a:1/, http://b:2")
    assert (spec.name, spec.remote_location) == ("Besu", "http://a:1,http://b:2")


def test_remote_target_is_rejected_where_a_local_one_is_required() -> None:
    with pytest.raises(BenchError, match="geth runs elsewhere"):
        parse_local_targets(("single", "geth:chain=http://a:1"))


@pytest.mark.parametrize("name", CENTRAL_RUNGS)
def test_hard_coded_component_list_of_a_topology_matches_its_deployment_plan(
    name: str, tmp_path: Path
) -> None:
    layout = DirectoryLayout(tmp_path / name)
    layout.claim_for_topology(name)
    groups = build_deployment_plan(
        DeploymentSettings(name, layout.folder), layout
    ).parallel_startup_groups
    composed = {c.name: c.role for group in groups for step in group for c in step}
    told = dict(COMPONENTS_BY_TOPOLOGY[name])
    assert (told.pop(PRIMARY, None) is not None) == (RUNGS[name].replica_count > 0)
    assert told == composed


@pytest.mark.parametrize("name", CENTRAL_RUNGS)
def test_benchmark_and_deployment_allow_the_same_detection_timeout_range(
    name: str,
) -> None:
    rung, shortest_s = RUNGS[name], MIN_DETECTION_TIMEOUT_S_BY_TOPOLOGY.get(name)
    if shortest_s is None:
        with pytest.raises(UsageError):
            derive_detection_timeouts(rung, 60)
        return
    derive_detection_timeouts(rung, shortest_s)
    derive_detection_timeouts(rung, DETECTION_TIMEOUT_S_MAX)
    for seconds in (shortest_s - 1, DETECTION_TIMEOUT_S_MAX + 1):
        with pytest.raises(UsageError):
            derive_detection_timeouts(rung, seconds)


def test_only_locally_started_targets_have_a_component_list() -> None:
    assert target_roles_by_component(parse_target("validators-2")) == {
        "node1": "validator",
        "node2": "validator",
    }
    assert target_roles_by_component(parse_target("chain=http://a:1")) == {}


def test_trailing_slash_of_a_node_url_is_kept_unless_the_path_is_the_root() -> None:
    """A proxy that serves a node below /eth/ answers /eth with a redirect."""
    for typed, asked in (
        ("http://a:1/eth/", "http://a:1/eth/"),
        ("http://a:1/eth", "http://a:1/eth"),
        ("http://a:1/", "http://a:1"),
    ):
        assert parse_target(f"chain={typed}").remote_location == asked
    with pytest.raises(BenchError, match="names a node twice"):
        parse_target("chain=http://a:1/eth/,http://a:1/eth")
