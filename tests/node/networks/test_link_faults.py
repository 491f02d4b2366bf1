"""Tests of the description of link faults, their relays and their arguments."""

from pathlib import Path

import pytest

from chandlery.common.commands import CommandError
from chandlery.node.cli.link_faults import parse_delay_ms, parse_partition_groups
from chandlery.node.networks.layout import LocalNode
from chandlery.node.networks.link_faults import (
    InvalidNodeOrFault,
    LinkFaultInjector,
    LinkFaults,
)
from chandlery.node.primitives.types import Address
from chandlery.node.transport.routes import PeerRouteFile

NAMES = ["node1", "node2", "node3", "node4"]


@pytest.mark.parametrize(
    "words",
    [
        ["node1,node2", "node3"],
        ["node1,", "node2", "node3"],
        ["Node1, node2 | node3"],
        ["1,2", "net/node3/"],
    ],
)
def test_partition_groups_are_parsed_in_common_notations(words: list[str]) -> None:
    assert parse_partition_groups(words) == [["node1", "node2"], ["node3"]]


def test_injected_latency_is_parsed_as_milliseconds_unless_it_has_a_unit() -> None:
    assert {parse_delay_ms(t) for t in ("200", "200ms", "200 MS", "0.2s", ".2s")} == {
        200
    }
    for text in ("0.2", "-1", "0.5ms", "1e3", "nan", "node2", ""):
        with pytest.raises(CommandError, match="milliseconds"):
            parse_delay_ms(text)
    with pytest.raises(InvalidNodeOrFault, match="between 0 and 1000"):
        LinkFaults().with_delay(1_001, [])


@pytest.mark.parametrize(
    ("groups", "cause"),
    [
        ([["node1"], ["node1"]], "twice"),
        ([NAMES], "one group"),
        ([[]], "one group"),
        ([["node9"]], "no node 'node9'"),
    ],
)
def test_partition_with_one_group_or_duplicate_or_unknown_nodes_is_rejected(
    groups: list[list[str]], cause: str
) -> None:
    with pytest.raises(InvalidNodeOrFault, match=cause):
        LinkFaults().with_partition(groups, NAMES)


def test_removing_injected_latency_from_one_node_keeps_other_network_faults() -> None:
    faults = LinkFaults().with_partition([["node4"]], NAMES)
    faults = faults.with_delay(50, ["node1"]).with_delay(80, ["node2"])
    assert faults.delay_between("node1", "node2") == 80
    faults = faults.with_delay(0, ["node2"])
    assert faults.delay_between("node1", "node2") == 50
    assert faults.delay_between("node2", "node3") == 0
    assert faults.is_link_cut("node1", "node4")
    assert LinkFaults(**faults.as_json()) == faults


def test_added_node_joins_a_partition_group_and_removed_node_leaves_its_group() -> None:
    faults = (
        LinkFaults()
        .with_partition([["node4"]], NAMES)
        .with_node_added_to_partition("node5", "node2")
    )
    assert faults.largest_connected_group([*NAMES, "node5"]) == [*NAMES[:3], "node5"]
    assert faults.without_node("node4") == LinkFaults()


async def test_only_links_with_an_injected_fault_are_routed_through_a_relay(
    tmp_path: Path,
) -> None:
    places = [
        LocalNode(name, tmp_path / name, Address(bytes([at]) * 20), "", "127.0.0.1:1")
        for at, name in enumerate(NAMES)
    ]
    relays = LinkFaultInjector(tmp_path)
    routes = PeerRouteFile(str(relays.routes_file_path("node1")))

    def routed() -> list[str]:
        return [
            place.name for place in places if routes.endpoints_for_peer(place.address)
        ]

    await relays.apply_faults(LinkFaults().with_partition([["node4"]], NAMES), places)
    assert routed() == ["node4"]
    await relays.apply_faults(LinkFaults().with_delay(10, ["node2"]), places)
    assert routed() == ["node2"]
    relays.routes_file_path("node1").write_text("damaged")
    assert routed() == ["node2"]
    await relays.apply_faults(LinkFaults(), places)
    assert routed() == []
    assert not any(relays.relay_routes_by_node.values())
    assert not list(tmp_path.iterdir())
