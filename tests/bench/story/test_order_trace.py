"""Tests of reconstructing a purchase's path from server and node logs."""

import json
from pathlib import Path
from typing import Any

import pytest

from chandlery.bench.results.descriptor import parse_descriptor
from chandlery.bench.teaching.lab.diagrams import FINALIZED_LABEL, ConsensusLogEntry
from chandlery.bench.teaching.story.order_trace import (
    LOG_TAIL_BYTES,
    _read_logged_purchases,
    trace_order_through_chain,
    trace_order_through_servers,
)
from tests.bench.made_run import attempted, descriptor

WALL_S = 1_000.0
SHOP = parse_descriptor(descriptor("central", "horizontal", ["balancer", "web"]))
ORDER = attempted("place_order", 5.0, 5.050, order="7")


def line(at_s: float) -> dict[str, Any]:
    return {"at": WALL_S + at_s, "server": "web2", "ms": 30.0, "database_ms": 20.0}


def test_order_latency_breakdown_is_computed_from_the_server_log() -> None:
    lines = [line(4.9), line(5.04), line(6.0)]
    steps = trace_order_through_servers(SHOP, ORDER, lines, WALL_S, "database1")
    assert [step.duration_ms for step in steps] == pytest.approx([20.0, 10.0, 20.0])
    assert "balancer" in steps[0].description


def test_log_tail_is_parsed_when_it_starts_mid_line(tmp_path: Path) -> None:
    whole = json.dumps({**line(5.0), "status": 201}).encode() + b"\n"
    cut_by_a_kill = whole[:-10] + whole
    [server] = [part.name for part in SHOP.components if part.role == "web"]
    for cut in range(len(whole)):
        log = whole * (LOG_TAIL_BYTES // len(whole) + 2) + cut_by_a_kill + whole[:cut]
        (tmp_path / f"{server}.log").write_bytes(log)
        found = list(_read_logged_purchases(tmp_path, SHOP))
        assert len(found) >= LOG_TAIL_BYTES // len(whole) - 5


def test_order_is_not_traced_if_it_matches_two_server_log_lines() -> None:
    assert not trace_order_through_servers(
        SHOP, ORDER, [line(5.04), line(5.045)], WALL_S, "db1"
    )


def test_order_trace_uses_the_consensus_round_that_finalized_the_block() -> None:
    order = attempted("place_order", 5.0, 5.1, order="7", accepted_ns=5_010_000_000)
    heard = [
        ConsensusLogEntry(5.02, "node2", "PROPOSAL", 9, 0, "aa", "node1"),
        ConsensusLogEntry(5.05, "node2", "PROPOSAL", 9, 1, "aa", "node3"),
        ConsensusLogEntry(5.09, "node4", FINALIZED_LABEL, 9, 1, "aa"),
        ConsensusLogEntry(5.095, "node1", FINALIZED_LABEL, 9, 1, "aa"),
    ]
    steps = trace_order_through_chain(order, heard)
    assert [step.duration_ms for step in steps] == pytest.approx(
        [10.0, 40.0, 40.0, 10.0]
    )
    assert steps[1].component_label == "Node 3"


def test_single_node_trace_has_no_broadcast_step() -> None:
    order = attempted("place_order", 5.0, 5.1, order="7", accepted_ns=5_010_000_000)
    steps = trace_order_through_chain(
        order, [ConsensusLogEntry(5.09, "node1", FINALIZED_LABEL, 9, 0, "aa")]
    )
    assert "signature" in steps[0].description
    assert not any("others" in step.description for step in steps)


def test_order_whose_block_is_not_logged_has_no_trace() -> None:
    assert trace_order_through_chain(ORDER, []) == []
