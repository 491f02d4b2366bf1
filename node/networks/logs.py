"""Reads the logs of a local network's nodes as one stream, in the order of time.

logs = NetworkLogs(DIR, names=[])
entries = logs.recent_entries(20)
entries = logs.read_new_entries()  # Call this repeatedly to follow the logs.
"""

import json
import os
from pathlib import Path
from typing import Any

from chandlery.node.networks.layout import NODE_NAME_PATTERN

LogEntry = dict[str, Any]
"""A node's JSON log line with the added key `node`. Other output has only `message`."""
LOG_READ_CHUNK_BYTES = 4 << 20
"""Maximum number of bytes read from one log at a time."""


class NetworkLogs:
    """The logs of the named nodes, or of all nodes, including those added later."""

    def __init__(self, directory: Path, names: list[str]) -> None:
        self._directory = directory
        self._selected_node_names = names
        self._read_positions: dict[str, tuple[int, int]] = {}
        """The inode of each node's log, and the offset of its first unread line."""
        self._last_timestamp_by_node: dict[str, str] = {}

    def recent_entries(self, count: int) -> list[LogEntry]:
        """Return the last `count` entries of each node."""
        entries = [
            e
            for name in self._node_names()
            for e in self._read_node_entries(name, count)
        ]
        return _sort_by_time(entries)

    def read_new_entries(self) -> list[LogEntry]:
        """Return the entries that were written since the last call."""
        return _sort_by_time(
            [e for name in self._node_names() for e in self._read_node_entries(name)]
        )

    def _node_names(self) -> list[str]:
        names = (path.name for path in self._directory.glob("node*"))
        return self._selected_node_names or sorted(
            filter(NODE_NAME_PATTERN.match, names)
        )

    def _read_node_entries(
        self, name: str, tail_count: int | None = None
    ) -> list[tuple[str, LogEntry]]:
        """Return a node's new entries, or its last `tail_count`, each with its time."""
        try:
            file = (self._directory / name / "logs" / "node.log").open("rb")
        except FileNotFoundError:
            return []  # The node has not started yet, or was removed.
        with file:
            status = os.fstat(file.fileno())
            inode, offset = self._read_positions.get(name, (status.st_ino, 0))
            if inode != status.st_ino or offset > status.st_size:
                offset = 0  # The log was rotated.
            if tail_count is not None and status.st_size > LOG_READ_CHUNK_BYTES:
                file.seek(status.st_size - LOG_READ_CHUNK_BYTES)
                offset = file.tell() + len(file.readline())
            file.seek(offset)
            data = file.read(LOG_READ_CHUNK_BYTES)
        # An unfinished line is left for the next call, unless it fills the buffer.
        end = (
            data.rfind(b"\n") + 1
            or (len(data) == LOG_READ_CHUNK_BYTES) * LOG_READ_CHUNK_BYTES
        )
        self._read_positions[name] = status.st_ino, offset + end
        lines = [line for line in data[:end].splitlines() if line.strip()]
        if tail_count is not None:
            lines = lines[max(0, len(lines) - tail_count) :]
        return [
            self._parse_log_line(name, line.decode(errors="replace")) for line in lines
        ]

    def _parse_log_line(self, name: str, line: str) -> tuple[str, LogEntry]:
        try:
            entry = json.loads(line)
        except ValueError:
            entry = None
        if not (isinstance(entry, dict) and "message" in entry):
            entry = {"message": line}
        # A line without a time, such as part of a traceback, follows the line before.
        timestamp = self._last_timestamp_by_node[name] = str(
            entry.get("at", self._last_timestamp_by_node.get(name, ""))
        )
        return timestamp, {"node": name, **entry}


def _sort_by_time(timed_entries: list[tuple[str, LogEntry]]) -> list[LogEntry]:
    return [entry for _, entry in sorted(timed_entries, key=lambda item: item[0])]


def format_entry(entry: LogEntry) -> str:
    """Return an entry as text in which every line starts with the node's name."""
    time = str(entry.get("at", "")).partition("T")[2]
    prefix = f"{time} {entry.get('level', '')!s:<7} " if time else ""
    details = "".join(
        f" {key}={entry[key]}" for key in ("height", "round", "peer") if key in entry
    )
    text = f"{prefix}{entry['message']}{details}\n{entry.get('traceback', '')}"
    # A peer's words may be quoted in a log, and must not control the terminal.
    return "\n".join(
        f"{entry['node']:<6} " + "".join(c if c.isprintable() else " " for c in line)
        for line in text.splitlines()
    )
