"""Traces one real purchase through the shop's components, with the time spent in each.

Web servers log each request, including the time spent in the database. Blockchain nodes
log their consensus events (`log.events`). A purchase is matched to these log entries by
the times of its request and response. This works because all processes run on one
machine and share its clock.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import orjson

from chandlery.bench.results.descriptor import TargetDescriptor, component_label
from chandlery.bench.results.samples import NS_PER_MS, NS_PER_S, OperationRecord
from chandlery.bench.running.session import SteadyLoadSession
from chandlery.bench.teaching.lab.diagrams import (
    FINALIZED_LABEL,
    ConsensusLogEntry,
    read_node_log,
)

LOG_TAIL_BYTES = 100_000  # Only this many bytes at the end of each log are read.
CLOCK_TOLERANCE_S = 0.003
WEB_SERVER_ROLES = ("server", "web")
INGRESS_ROLES = ("dns", "edge", "balancer")
STORAGE_ROLES = ("database", "server")


@dataclass(frozen=True, slots=True)
class TraceStep:
    """One component's step in a purchase, and its duration."""

    component_label: str
    description: str
    duration_ms: float


@dataclass(frozen=True, slots=True)
class OrderTrace:
    """The trace of one purchase, from the request to the response."""

    order: str
    total_ms: float
    steps: tuple[TraceStep, ...]

    def as_json(self) -> dict[str, Any]:
        """Return the trace as JSON data."""
        steps = [
            {"who": s.component_label, "does": s.description, "ms": s.duration_ms}
            for s in self.steps
        ]
        return {"order": self.order, "total_ms": self.total_ms, "steps": steps}


def trace_order(
    session: SteadyLoadSession, record: OperationRecord, primary: str | None
) -> OrderTrace | None:
    """Return the steps that an order went through, or None if the order cannot be
    matched unambiguously to the logs.
    """
    if len(record.attempts) != 1 or record.order is None:
        return None
    folder = session.running_target.folder
    descriptor = session.descriptor
    if descriptor.world == "central":
        start_s = session.clock.start_unix_time_s
        lines = list(_read_logged_purchases(folder / "logs", descriptor))
        steps = trace_order_through_servers(descriptor, record, lines, start_s, primary)
    else:
        start_ns = session.clock.start_ns
        blocks = session.adapter.observations()
        heights = [
            block["number"]
            for block in blocks
            if block.get("final_ns") == record.final_ns + start_ns
        ]
        entries = (
            _recent_log_entries(folder, descriptor, start_ns / NS_PER_S)
            if heights
            else []
        )
        steps = trace_order_through_chain(
            record, [e for e in entries if e.height == heights[0]]
        )
    if not steps:
        return None
    return OrderTrace(
        record.order, _ns_to_ms(record.final_ns - record.sent_ns), tuple(steps)
    )


def trace_order_through_servers(
    descriptor: TargetDescriptor,
    record: OperationRecord,
    lines: Sequence[Mapping[str, Any]],
    wall_s: float,
    primary: str | None,
) -> list[TraceStep]:
    """Return an order's steps through a centralized shop, from the web server's log
    line for that order. Return an empty list unless exactly one line matches.

    `wall_s` is the Unix time at which the load started.
    """
    sent_s, final_s = (
        wall_s + ns / NS_PER_S for ns in (record.sent_ns, record.final_ns)
    )
    matches = [
        line
        for line in lines
        if sent_s - CLOCK_TOLERANCE_S <= line["at"] - line["ms"] / 1000
        if line["at"] <= final_s + CLOCK_TOLERANCE_S
    ]
    if len(matches) != 1:
        return []
    (line,) = matches
    total_ms = _ns_to_ms(record.final_ns - record.sent_ns)
    roles = {c.name: c.role for c in descriptor.components}
    entry_roles = [
        role for role in INGRESS_ROLES if role in roles.values() and role != "dns"
    ]
    storage_name = primary or next(
        n for n, role in roles.items() if role in STORAGE_ROLES
    )
    route_text = " and ".join(f"the {role}" for role in entry_roles)
    has_replicas = sum(role == "database" for role in roles.values()) > 1
    storage_text = "writes the order to its disk" + (
        ", and so does a copy" if has_replicas else ""
    )
    return [
        TraceStep(
            "The round trip",
            f"passes through {route_text}"
            if entry_roles
            else "is short, because it all runs on one machine",
            max(0.0, total_ms - line["ms"]),
        ),
        TraceStep(
            component_label(str(line["server"])),
            "recognizes the shopper and checks price and stock",
            line["ms"] - line["database_ms"],
        ),
        TraceStep(
            component_label(storage_name)
            if storage_name != line["server"]
            else "Its database",
            storage_text,
            line["database_ms"],
        ),
    ]


def trace_order_through_chain(
    record: OperationRecord, heard: Sequence[ConsensusLogEntry]
) -> list[TraceStep]:
    """Return an order's steps through a blockchain shop.

    The steps' durations are computed from two times in the nodes' logs: the proposal of
    the order's block, and the block's first finalization.
    """
    final_s = min(
        (e.timestamp_s for e in heard if e.event_label == FINALIZED_LABEL), default=None
    )
    if final_s is None or record.accepted_ns is None:
        return []
    accepted_s = record.accepted_ns / NS_PER_S
    proposals = [
        e for e in heard if e.event_label == "PROPOSAL" and e.timestamp_s <= final_s
    ]
    # The logs list only proposals that were received from a peer. On a chain with a
    # single validator, `proposals` is therefore empty.
    check_text = "checks the shopper's signature"
    checked_ms = _ns_to_ms(record.accepted_ns - record.sent_ns)
    steps = (
        [TraceStep("A node", f"{check_text} and tells the others", checked_ms)]
        if proposals
        else [TraceStep("The node", check_text, checked_ms)]
    )
    if proposals:
        last = max(proposals, key=lambda entry: entry.round)
        proposed_s = min(e.timestamp_s for e in proposals if e.round == last.round)
        steps += [
            TraceStep(
                component_label(last.sender or ""),
                "takes its turn and proposes a block",
                max(0.0, proposed_s - accepted_s) * 1000,
            ),
            TraceStep(
                "The nodes",
                "check and sign it; three of four are enough",
                max(0.0, final_s - max(proposed_s, accepted_s)) * 1000,
            ),
        ]
    else:
        wait_ms = max(0.0, final_s - accepted_s) * 1000
        steps.append(TraceStep("It", "makes a block and signs it alone", wait_ms))
    notify_s = record.final_ns / NS_PER_S - max(final_s, accepted_s)
    return [
        *steps,
        TraceStep(
            "The shopper", "hears that the order is final", max(0.0, notify_s) * 1000
        ),
    ]


def _ns_to_ms(nanoseconds: int) -> float:
    return nanoseconds / NS_PER_MS


def _read_logged_purchases(
    logs: Path, descriptor: TargetDescriptor
) -> Iterator[dict[str, Any]]:
    """Yield the servers' latest log lines about successful purchases."""
    for component in descriptor.components:
        path = logs / f"{component.name}.log"
        if component.role not in WEB_SERVER_ROLES or not path.is_file():
            continue
        with path.open("rb") as file:
            if file.seek(max(0, path.stat().st_size - LOG_TAIL_BYTES)):
                # Skip the first line, because the seek may have landed in the middle of
                # it.
                file.readline()
            for line in file:
                if b'"database_ms"' not in line:
                    continue
                try:
                    entry = orjson.loads(line[line.index(b"{") :])
                except ValueError:
                    # The line is incomplete: the server is still writing it, or was
                    # killed.
                    continue
                if entry["status"] == 201:
                    yield entry


def _recent_log_entries(
    folder: Path, descriptor: TargetDescriptor, origin_s: float
) -> list[ConsensusLogEntry]:
    """Return the latest event log entries of all nodes."""
    names = {
        (node.address or "").lower().removeprefix("0x"): node.name
        for node in descriptor.components
    }
    return [
        entry
        for node in descriptor.components
        for entry in read_node_log(
            folder / node.name / "logs" / "events.jsonl",
            node.name,
            names,
            origin_s,
            LOG_TAIL_BYTES,
        )
    ]
