"""The path of one real purchase through the components, with the time that each took.

Servers write a line for each request, with the time until the order was on disk.
Nodes log what their consensus heard (`log.events`). The purchase is found in these by
when the shopper sent it and had the answer: all run on one machine, with one clock.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import orjson

from chandlery.bench.lab.diagrams import FINAL, LogEntry, read_node_log
from chandlery.bench.live.picture import label_of
from chandlery.bench.results.descriptor import Descriptor
from chandlery.bench.results.folder import NS_PER_MS, NS_PER_S, Record
from chandlery.bench.session import SteadySession

NEWEST_BYTES = 100_000  # of a log: the last seconds
CLOCKS_DIFFER_S = 0.003
SERVERS = ("server", "web")
ENTRANCES = ("dns", "edge", "balancer")
KEEPERS = ("database", "server")


@dataclass(frozen=True, slots=True)
class Step:
    """What one part did, and how long it took."""

    who: str
    does: str
    ms: float


@dataclass(frozen=True, slots=True)
class Way:
    """One purchase, from the click to the answer."""

    order: str
    total_ms: float
    steps: tuple[Step, ...]

    def as_json(self) -> dict[str, Any]:
        """Plain data."""
        return asdict(self)


def way_of(session: SteadySession, record: Record, primary: str | None) -> Way | None:
    """The way of this order; None where the logs do not tell it for certain."""
    if len(record.attempts) != 1 or record.order is None:
        return None
    folder, descriptor = session.running.folder, session.descriptor
    if descriptor.world == "central":
        at_s = session.clock.wall_s
        lines = list(_purchases(folder / "logs", descriptor))
        steps = steps_on_servers(descriptor, record, lines, at_s, primary)
    else:
        zero_ns = session.clock.start_ns
        blocks = session.adapter.observations()
        heights = [
            block["number"]
            for block in blocks
            if block.get("final_ns") == record.final_ns + zero_ns
        ]
        heard = _heard(folder, descriptor, zero_ns / NS_PER_S) if heights else []
        steps = steps_on_chain(record, [e for e in heard if e.height == heights[0]])
    if not steps:
        return None
    return Way(record.order, _ms(record.final_ns - record.sent_ns), tuple(steps))


def steps_on_servers(
    descriptor: Descriptor,
    record: Record,
    lines: Sequence[Mapping[str, Any]],
    wall_s: float,
    primary: str | None,
) -> list[Step]:
    """From the line of the server that took the order; none if two lines fit. `wall_s`
    is the time of day at which the load began."""
    sent_s, final_s = (
        wall_s + ns / NS_PER_S for ns in (record.sent_ns, record.final_ns)
    )
    fitting = [
        line
        for line in lines
        if sent_s - CLOCKS_DIFFER_S <= line["at"] - line["ms"] / 1000
        if line["at"] <= final_s + CLOCKS_DIFFER_S
    ]
    if len(fitting) != 1:
        return []
    (line,) = fitting
    total_ms = _ms(record.final_ns - record.sent_ns)
    roles = {part.name: part.role for part in descriptor.components}
    doors = [role for role in ENTRANCES if role in roles.values() and role != "dns"]
    keeper = primary or next(n for n, role in roles.items() if role in KEEPERS)
    through = " and ".join(f"the {role}" for role in doors)
    copies = sum(role == "database" for role in roles.values()) > 1
    disk = "writes the order to its disk" + (", and so does a copy" if copies else "")
    return [
        Step(
            "The round trip",
            f"passes through {through}"
            if doors
            else "is short, because it all runs on one machine",
            max(0.0, total_ms - line["ms"]),
        ),
        Step(
            label_of(str(line["server"])),
            "recognizes the shopper and checks price and stock",
            line["ms"] - line["database_ms"],
        ),
        Step(
            label_of(keeper) if keeper != line["server"] else "Its database",
            disk,
            line["database_ms"],
        ),
    ]


def steps_on_chain(record: Record, heard: Sequence[LogEntry]) -> list[Step]:
    """From what nodes logged of the order's block: its proposal, and when the first
    node had it final."""
    final_s = min((e.at_s for e in heard if e.what == FINAL), default=None)
    if final_s is None or record.accepted_ns is None:
        return []
    accepted_s = record.accepted_ns / NS_PER_S
    proposals = [e for e in heard if e.what == "PROPOSAL" and e.at_s <= final_s]
    checks = "checks the shopper's signature"  # a single node hears no proposals
    checked_ms = _ms(record.accepted_ns - record.sent_ns)
    steps = (
        [Step("A node", f"{checks} and tells the others", checked_ms)]
        if proposals
        else [Step("The node", checks, checked_ms)]
    )
    if proposals:
        last = max(proposals, key=lambda entry: entry.round)
        proposed_s = min(e.at_s for e in proposals if e.round == last.round)
        steps += [
            Step(
                label_of(last.peer or ""),
                "takes its turn and proposes a block",
                max(0.0, proposed_s - accepted_s) * 1000,
            ),
            Step(
                "The nodes",
                "check and sign it; three of four are enough",
                max(0.0, final_s - max(proposed_s, accepted_s)) * 1000,
            ),
        ]
    else:
        wait_ms = max(0.0, final_s - accepted_s) * 1000
        steps.append(Step("It", "makes a block and signs it alone", wait_ms))
    told_s = record.final_ns / NS_PER_S - max(final_s, accepted_s)
    return [
        *steps,
        Step("The shopper", "hears that the order is final", max(0.0, told_s) * 1000),
    ]


def _ms(nanoseconds: int) -> float:
    return nanoseconds / NS_PER_MS


def _purchases(logs: Path, descriptor: Descriptor) -> Iterator[dict[str, Any]]:
    """The newest lines about purchases that succeeded."""
    for part in descriptor.components:
        path = logs / f"{part.name}.log"
        if part.role not in SERVERS or not path.is_file():
            continue
        with path.open("rb") as file:
            if file.seek(max(0, path.stat().st_size - NEWEST_BYTES)):
                file.readline()  # The tail may begin inside a line.
            for line in file:
                if b'"database_ms"' not in line:
                    continue
                try:
                    found = orjson.loads(line[line.index(b"{") :])
                except ValueError:
                    continue  # Still being written, or cut short by a kill.
                if found["status"] == 201:
                    yield found


def _heard(folder: Path, descriptor: Descriptor, zero_s: float) -> list[LogEntry]:
    """The newest entries of all nodes."""
    names = {
        (part.address or "").lower().removeprefix("0x"): part.name
        for part in descriptor.components
    }
    return [
        entry
        for part in descriptor.components
        for entry in read_node_log(
            folder / part.name / "logs" / "events.jsonl",
            part.name,
            names,
            zero_s,
            NEWEST_BYTES,
        )
    ]
