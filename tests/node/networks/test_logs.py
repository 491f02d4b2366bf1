"""Tests of reading the logs of a network's nodes as one stream."""

import json
from pathlib import Path

from chandlery.node.networks.logs import NetworkLogs, format_entry


def write(network: Path, name: str, text: str, mode: str = "a") -> None:
    (network / name / "logs").mkdir(parents=True, exist_ok=True)
    with (network / name / "logs/node.log").open(mode) as file:
        file.write(text)


def line(second: int) -> str:
    at = f"2030-01-01T00:00:{second:02}.000Z"
    return json.dumps({"at": at, "level": "info", "message": str(second)}) + "\n"


def test_recent_log_lines_of_all_nodes_are_merged_in_time_order(tmp_path: Path) -> None:
    write(tmp_path, "node1", line(0) + line(1) + "Traceback\n" + line(4))
    write(tmp_path, "node2", line(2))
    entries = NetworkLogs(tmp_path, []).recent_entries(3)
    assert [entry["message"] for entry in entries] == ["1", "Traceback", "2", "4"]
    assert [e["node"] for e in NetworkLogs(tmp_path, ["node2"]).recent_entries(3)] == [
        "node2"
    ]


def test_log_tailing_loses_no_entry_on_partial_lines_rotation_or_new_nodes(
    tmp_path: Path,
) -> None:
    write(tmp_path, "node1", line(0) + line(1)[:9])
    logs = NetworkLogs(tmp_path, [])
    assert logs.recent_entries(0) == logs.read_new_entries() == []
    write(tmp_path, "node1", line(1)[9:])
    write(tmp_path, "node2", line(2))
    assert [entry["message"] for entry in logs.read_new_entries()] == ["1", "2"]
    write(tmp_path, "node1", line(3), mode="w")
    assert [entry["message"] for entry in logs.read_new_entries()] == ["3"]


def test_formatted_log_lines_name_their_node_and_have_no_control_characters() -> None:
    text = format_entry({"node": "node1", "message": "a\x1b[2J\nb", "height": 7})
    assert text.splitlines() == ["node1  a [2J", "node1  b height=7"]
