"""Builds sequence diagrams from logs, and draws them as text, Mermaid and SVG.

Each row of a diagram is a `DiagramRow`: a message, or an event within one participant.
Client requests are too numerous to draw. For each fault and kind of request, a diagram
therefore shows only the first failed request and the first successful one afterwards.

Consensus messages are read from the validators' event logs. A node with the setting
`log.events` writes every input and output of its consensus engine as a line of JSON.
Messages appear in their wire format: RLP of [code, [height, round, digest], signature,
...]. Only the code, height, round, digest and sending peer are read. Signatures are not
verified, because the messages are only drawn.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from pathlib import Path
from typing import Any

import orjson

from chandlery.bench.results.samples import NS_PER_S, OperationRecord
from chandlery.bench.workload.fault_kinds import MACHINE_LOSS_FAULT
from chandlery.common.durable_files import write_durably
from chandlery.common.ethereum import rlp

TEXT_LANE_WIDTH_CHARS = 11
LABEL_WIDTH_MAX = 60
SVG_LANE_WIDTH = 130
SVG_ROW_HEIGHT = 26
SVG_TOP_MARGIN = 40
SVG_LEFT_MARGIN = 90
DIAGRAM_ROWS_MAX = 60
CUSTOMERS_LANE = "shoppers"
TEACHER_LANE = "teacher"
OPERATIONS_SHOWN_IN_DIAGRAM = ("browse", "place_order")
MESSAGE_KIND_NAMES = {0: "PROPOSAL", 1: "PREPARE", 2: "COMMIT", 3: "ROUND-CHANGE"}
DIGEST_DIGITS_SHOWN = 6
FINALIZED_LABEL = "has the block final"


@dataclass(frozen=True, slots=True)
class DiagramRow:
    """One row of a sequence diagram: a message from `source_lane` to `receiver_lanes`,
    or a local event if there are none. `timestamp_s` is in seconds since the
    lesson started.
    """

    timestamp_s: float
    source_lane: str
    receiver_lanes: tuple[str, ...]
    label: str


def diagram_as_text_lines(
    lanes: Sequence[str], steps: Sequence[DiagramRow]
) -> list[str]:
    """Draw a sequence diagram as text, with time running downwards. `o` marks a sender,
    `>` and `<` mark receivers, and `*` marks an event within one participant.
    """
    names = [
        name[: TEXT_LANE_WIDTH_CHARS - 1].ljust(TEXT_LANE_WIDTH_CHARS) for name in lanes
    ]
    lines = [(" " * 10 + "".join(names)).rstrip()]
    for row in steps[:DIAGRAM_ROWS_MAX]:
        drawing = _draw_diagram_row_as_text(lanes, row)
        lines.append(f"{row.timestamp_s:8.3f}  {drawing} {row.label}".rstrip())
    if len(steps) > DIAGRAM_ROWS_MAX:
        lines.append(f"{'':10}... and {len(steps) - DIAGRAM_ROWS_MAX} more, not shown")
    return lines


def _draw_diagram_row_as_text(lanes: Sequence[str], step: DiagramRow) -> str:
    """Draw one row of the text diagram."""
    columns = {
        name: number * TEXT_LANE_WIDTH_CHARS for number, name in enumerate(lanes)
    }
    row = [" "] * (TEXT_LANE_WIDTH_CHARS * len(lanes))
    for column in columns.values():
        row[column] = "|"
    source_col = columns[step.source_lane]
    target_cols = [columns[name] for name in step.receiver_lanes if name in columns]
    if not target_cols:
        row[source_col] = "*"
        return "".join(row)
    for column in range(
        min([source_col, *target_cols]) + 1, max([source_col, *target_cols])
    ):
        row[column] = "+" if row[column] == "|" else "-"
    for target_col in target_cols:
        row[target_col] = ">" if target_col > source_col else "<"
    row[source_col] = "o"
    return "".join(row)


def diagram_as_mermaid(lanes: Sequence[str], steps: Sequence[DiagramRow]) -> str:
    """Return the diagram in Mermaid syntax, for editors and web pages."""
    lines = ["sequenceDiagram"]
    lines += [
        f"    participant {_mermaid_identifier(name)} as {name}" for name in lanes
    ]
    for row in steps[:DIAGRAM_ROWS_MAX]:
        label = row.label.replace(";", ",").replace("#", "")
        note = f"{row.timestamp_s:.3f} s {label}"
        if not row.receiver_lanes:
            lines.append(
                f"    Note over {_mermaid_identifier(row.source_lane)}: {note}"
            )
        for target in row.receiver_lanes:
            lines.append(
                f"    {_mermaid_identifier(row.source_lane)}->>"
                f"{_mermaid_identifier(target)}: {note}"
            )
    return "\n".join(lines) + "\n"


def diagram_as_svg(lanes: Sequence[str], steps: Sequence[DiagramRow]) -> str:
    """Return the diagram as a standalone SVG image, dark on light."""
    shown_rows = steps[:DIAGRAM_ROWS_MAX]
    lane_x = {
        name: SVG_LEFT_MARGIN + SVG_LANE_WIDTH // 2 + n * SVG_LANE_WIDTH
        for n, name in enumerate(lanes)
    }
    bottom = SVG_TOP_MARGIN + (len(shown_rows) + 1) * SVG_ROW_HEIGHT
    label_x = SVG_LEFT_MARGIN + SVG_LANE_WIDTH * len(lanes)
    parts = [
        f'<line class="lane" x1="{x}" y1="{SVG_TOP_MARGIN}" x2="{x}" y2="{bottom}"/>'
        f'<text class="name" x="{x}" y="{SVG_TOP_MARGIN - 12}">{escape(name)}</text>'
        for name, x in lane_x.items()
    ]
    for row, step in enumerate(shown_rows, 1):
        y = SVG_TOP_MARGIN + row * SVG_ROW_HEIGHT
        parts.append(
            f'<text class="time" x="8" y="{y + 4}">{step.timestamp_s:.3f} s</text>'
        )
        parts.append(
            f'<text class="what" x="{label_x}" y="{y + 4}">{escape(step.label)}</text>'
        )
        source_x = lane_x[step.source_lane]
        parts.append(f'<circle cx="{source_x}" cy="{y}" r="3"/>')
        parts += [
            f'<line class="arrow" x1="{source_x}" y1="{y}" '
            f'x2="{lane_x[target]}" y2="{y}"/>'
            for target in step.receiver_lanes
            if target in lane_x
        ]
    width = label_x + LABEL_WIDTH_MAX * 7
    body = _SVG_STYLE + "".join(parts)
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{bottom}" '
        f'viewBox="0 0 {width} {bottom}" role="img">{body}</svg>\n'
    )


def _mermaid_identifier(name: str) -> str:
    """Convert a name to a valid Mermaid identifier."""
    return "".join(c if c.isalnum() else "_" for c in name)


_SVG_STYLE = (
    "<style>svg{background:#fff;font:12px system-ui,sans-serif;fill:#222}"
    ".name{text-anchor:middle;font-weight:600}.time{fill:#666}"
    ".lane{stroke:#bbb;stroke-dasharray:3 3}"
    ".arrow{stroke:#1f5fa8;stroke-width:1.5;marker-end:url(#end)}"
    "circle{fill:#1f5fa8}</style>"
    '<defs><marker id="end" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="7" '
    'markerHeight="7" orient="auto"><path d="M0 0L8 4L0 8z" fill="#1f5fa8"/>'
    "</marker></defs>"
)


def write_diagram(
    folder: Path, lanes: Sequence[str], steps: Sequence[DiagramRow]
) -> list[str]:
    """Write the diagram as text, Mermaid and SVG files, and return the lines of the
    text.
    """
    lines = diagram_as_text_lines(lanes, steps)
    write_durably(folder / "sequence.txt", "\n".join(lines) + "\n")
    write_durably(folder / "sequence.mmd", diagram_as_mermaid(lanes, steps))
    write_durably(folder / "sequence.svg", diagram_as_svg(lanes, steps))
    return lines


# Diagrams of the shop that runs on PostgreSQL


def shop_diagram_rows(
    happened: Sequence[dict[str, Any]],
    records: Sequence[OperationRecord],
    spans: Sequence[tuple[float, float]],
    entrance: str,
) -> list[DiagramRow]:
    """Return the sequence diagram's rows for the shop that runs on PostgreSQL. `spans`
    holds the start and end of each fault, in seconds since the load started.
    """
    rows = [step for line in happened if (step := _event_row(line)) is not None]
    for operation in OPERATIONS_SHOWN_IN_DIAGRAM:
        for span in spans:
            rows += _build_rows_showing_fault_impact(records, operation, entrance, span)
    return sorted(rows, key=lambda row: row.timestamp_s)


def shop_diagram_lanes(components: Sequence[str], entrance: str) -> list[str]:
    """Return the diagram's participants in order: the teacher (who injects the faults),
    the customers, the server that they connect to, and the other servers.
    """
    rest = [name for name in components if name != entrance]
    return [TEACHER_LANE, CUSTOMERS_LANE, entrance, *rest]


def _event_row(line: dict[str, Any]) -> DiagramRow | None:
    time_s = line["at_ns"] / NS_PER_S
    component = str(line["component"])
    match line["event"]:
        case "asked":
            return DiagramRow(time_s, TEACHER_LANE, (component,), str(line["fault"]))
        case "begun" if line["fault"] == MACHINE_LOSS_FAULT:
            return DiagramRow(time_s, component, (), "is silent")
        case "dead":
            return DiagramRow(time_s, component, (), f"is dead ({line['exit']})")
        case "primary" if line.get("before"):
            return DiagramRow(
                time_s, component, (), f"is the primary, after {line['before']}"
            )
        case "primary":
            return DiagramRow(time_s, component, (), "is the primary")
        case "running":
            return DiagramRow(time_s, component, (), "runs again")
    return None


def _build_rows_showing_fault_impact(
    records: Sequence[OperationRecord],
    operation: str,
    entry_component: str,
    span: tuple[float, float],
) -> list[DiagramRow]:
    """Return diagram rows that show a fault's effect on one kind of request.

    One row is the first failed request. The other row is the first successful request
    after the failures.
    """
    begun_ns, ended_ns = (int(time_s * NS_PER_S) for time_s in span)
    attempts = sorted(
        (a for r in records if r.operation == operation for a in r.attempts),
        key=lambda attempt: attempt.ended_ns,
    )
    failures = [
        attempt
        for attempt in attempts
        if attempt.outcome != "ok"
        and attempt.ended_ns >= begun_ns
        and attempt.sent_ns < ended_ns + NS_PER_S
    ]
    if not failures:
        return []
    operation_label = operation.replace("_", " ")
    first = failures[0]
    last = failures[-1]
    reason = (first.error or first.outcome)[:40]
    highlights = [(first, f"first {operation_label} not served: {reason}")]
    successes = (a for a in attempts if a.outcome == "ok" and a.sent_ns >= last.sent_ns)
    if (first_success := next(successes, None)) is not None:
        count_text = f"{len(failures)} not served in between"
        highlights.append(
            (first_success, f"{operation_label} served again, {count_text}")
        )
    return [
        DiagramRow(
            attempt.ended_ns / NS_PER_S, entry_component, (CUSTOMERS_LANE,), label
        )
        for attempt, label in highlights
    ]


@dataclass(frozen=True, slots=True)
class ConsensusLogEntry:
    """An entry of one node's log: a message it received, or something it did."""

    timestamp_s: float
    node: str
    event_label: str
    height: int
    round: int
    block_digest: str = ""
    sender: str | None = None  # the sender, or None for a local event


def read_node_log(
    path: Path,
    node: str,
    names: Mapping[str, str],
    zero_s: float,
    newest_bytes: int | None = None,
) -> list[ConsensusLogEntry]:
    """Read a node's consensus event log. If `newest_bytes` is given, read only that
    number of bytes from the end of the file.

    `names` maps lower-case hex addresses to node names. Each entry's time is in seconds
    since the monotonic clock time `zero_s`.
    """
    entries: list[ConsensusLogEntry] = []
    if not path.is_file():
        return entries
    with path.open("rb") as file:
        if newest_bytes is not None:
            file.seek(max(0, path.stat().st_size - newest_bytes))
        now_s = 0.0
        for line in file:
            try:
                # Use orjson because it is fast, and the log can have 100,000 lines.
                # orjson also rejects deeply nested JSON.
                entry = orjson.loads(line)
            except orjson.JSONDecodeError:
                # Skip an incomplete line. Reading may have started in the middle of a
                # line, or the node may have been killed while writing.
                continue
            if "at_ms" in entry:
                now_s = entry["at_ms"] / 1000 - zero_s
            parsed = parse_log_entry(entry, node, names, now_s)
            if parsed is not None:
                entries.append(parsed)
    return entries


def parse_simulation_log(
    lines: Iterable[str], names: Mapping[str, str]
) -> list[ConsensusLogEntry]:
    """Parse the log of `chandlery simulate --log`. Times are virtual seconds."""
    entries = []
    time_by_host: dict[str, float] = {}
    for line in lines:
        document = orjson.loads(line)
        if "entry" not in document:
            continue
        host = document["host"]
        entry = document["entry"]
        if "at_ms" in entry:
            time_by_host[host] = entry["at_ms"] / 1000
        parsed = parse_log_entry(entry, host, names, time_by_host.get(host, 0.0))
        if parsed is not None:
            entries.append(parsed)
    return entries


def parse_log_entry(
    entry: Mapping[str, Any], node: str, names: Mapping[str, str], at_s: float
) -> ConsensusLogEntry | None:
    """Convert a log line to an entry, or return None if diagrams do not show it."""
    match entry["type"]:
        case "MessageReceived" if entry["peer"] is not None:
            message = _decode_wire_message(entry["message"].get("wire", ""))
            if message is None:
                return None
            kind, height, round_number, digest = message
            peer = names.get(entry["peer"].lower(), entry["peer"][:8])
            return ConsensusLogEntry(
                at_s, node, kind, height, round_number, digest, peer
            )
        case "TimerFired" if entry["kind"] == "round":
            label = "waited long enough"
            return ConsensusLogEntry(at_s, node, label, entry["height"], entry["round"])
        case "CommitBlock":
            certificate = entry["certificate"]
            numbers = (certificate["height"], certificate["round"])
            return ConsensusLogEntry(
                at_s, node, FINALIZED_LABEL, *numbers, certificate["digest"]
            )
        case "RecordEvidence":
            signed_msg = entry["evidence"]["first"]
            payload = signed_msg["payload"]
            author = names.get(signed_msg["author"].lower(), signed_msg["author"][:8])
            label = f"keeps evidence: {author} signed two {payload['type'].upper()}s"
            return ConsensusLogEntry(
                at_s, node, label, payload["height"], payload["round"]
            )
    return None


def _decode_wire_message(wire: str) -> tuple[str, int, int, str] | None:
    """Decode a wire message to (kind, height, round, digest), or None if invalid."""
    try:
        parts: Any = rlp.decode(bytes.fromhex(wire))
        code = int.from_bytes(parts[0], "big")
        height, round_number = (int.from_bytes(part, "big") for part in parts[1][:2])
        digest = parts[1][2]
    except ValueError, TypeError, IndexError:
        return None
    digest_hex = digest.hex() if isinstance(digest, bytes) else ""
    return (
        MESSAGE_KIND_NAMES.get(code, f"message {code}"),
        height,
        round_number,
        digest_hex,
    )


def consensus_diagram_rows(
    heard: Sequence[ConsensusLogEntry], heights: Sequence[int]
) -> list[DiagramRow]:
    """Return the sequence diagram's rows for the given block heights. A message to
    several nodes becomes one row, placed at the time when the first node received it.
    """
    messages: dict[tuple[str, str, int, int, str], list[ConsensusLogEntry]] = {}
    rows = []
    for item in heard:
        if item.height not in heights:
            continue
        if item.sender is None:
            label = f"{item.event_label} (height {item.height}, round {item.round}"
            label += (
                f", block {item.block_digest[:DIGEST_DIGITS_SHOWN]})"
                if item.block_digest
                else ")"
            )
            rows.append(DiagramRow(item.timestamp_s, item.node, (), label))
        else:
            key = (
                item.sender,
                item.event_label,
                item.height,
                item.round,
                item.block_digest,
            )
            messages.setdefault(key, []).append(item)
    for (peer, kind, height, round_number, digest), items in messages.items():
        targets = tuple(dict.fromkeys(item.node for item in items))
        block = f" block {digest[:DIGEST_DIGITS_SHOWN]}" if digest else ""
        label = f"{kind} height {height} round {round_number}{block}"
        rows.append(
            DiagramRow(min(item.timestamp_s for item in items), peer, targets, label)
        )
    return sorted(rows, key=lambda row: row.timestamp_s)


@dataclass(frozen=True, slots=True)
class BlockFinalization:
    """A block height that was finalized.

    `finalized_at_s` is the time at which the first node finalized it, and `round` is
    the consensus round. `block_digests` holds the block hashes that the nodes
    finalized; more than one hash means that the chain forked.
    """

    finalized_at_s: float
    round: int
    block_digests: frozenset[str]


def finalized_heights(
    heard: Sequence[ConsensusLogEntry],
) -> dict[int, BlockFinalization]:
    """Return each block height that the nodes' logs show as finalized."""
    by_height: dict[int, BlockFinalization] = {}
    for item in heard:
        if item.event_label == FINALIZED_LABEL:
            previous = by_height.get(
                item.height,
                BlockFinalization(item.timestamp_s, item.round, frozenset()),
            )
            first_s = min(previous.finalized_at_s, item.timestamp_s)
            digests = previous.block_digests | {item.block_digest}
            by_height[item.height] = BlockFinalization(first_s, previous.round, digests)
    return by_height


def finalized_heights_json(found: Mapping[int, BlockFinalization]) -> dict[str, Any]:
    """Return the final heights as JSON data."""
    return {
        str(height): {
            "at_s": block.finalized_at_s,
            "round": block.round,
            "digests": sorted(block.block_digests),
        }
        for height, block in sorted(found.items())
    }
