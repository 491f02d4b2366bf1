"""Tests of sequence diagrams in text, Mermaid and SVG."""

import json
from pathlib import Path
from xml.etree import ElementTree

from chandlery.bench.results.samples import OperationRecord
from chandlery.bench.teaching.lab.diagrams import (
    CUSTOMERS_LANE,
    DIAGRAM_ROWS_MAX,
    FINALIZED_LABEL,
    TEACHER_LANE,
    ConsensusLogEntry,
    DiagramRow,
    consensus_diagram_rows,
    diagram_as_mermaid,
    diagram_as_svg,
    diagram_as_text_lines,
    finalized_heights,
    parse_log_entry,
    read_node_log,
    shop_diagram_lanes,
    shop_diagram_rows,
)
from chandlery.node.chain.validators import SigningDomain
from chandlery.node.consensus.codec import encode_message, sign_draft_message
from chandlery.node.consensus.events import MessageReceived, TimerFired, TimerKind
from chandlery.node.consensus.messages import (
    Commit,
    CommitDraft,
    Prepare,
    PrepareDraft,
    RoundChange,
    RoundChangeDraft,
)
from chandlery.node.driver.metrics import to_event_log_entry
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Hash32
from tests.bench.made_run import attempted
from tests.common.wording import mentions

LANES = ["node1", "node2", "node3", "node-4"]
TOLD = DiagramRow(1.5, "node2", ("node1", "node-4"), "PREPARE height 3")
WITHIN = DiagramRow(2.0, "node3", (), "waited; long & enough")


def test_text_diagram_marks_the_sender_and_draws_an_arrow_to_each_receiver() -> None:
    head, told, within = diagram_as_text_lines(LANES, [TOLD, WITHIN])
    assert head.split() == LANES
    columns = [head.index(name) for name in LANES]
    assert [told[column] for column in columns] == ["<", "o", "+", ">"]
    assert [within[column] for column in columns] == ["|", "|", "*", "|"]
    assert told.startswith("   1.500")
    assert told.endswith("PREPARE height 3")


def test_mermaid_diagram_shows_messages_as_arrows_and_local_events_as_notes() -> None:
    text = diagram_as_mermaid(LANES, [TOLD, WITHIN])
    assert text.startswith("sequenceDiagram\n")
    assert "participant node_4 as node-4" in text
    assert "node2->>node1: 1.500 s PREPARE height 3" in text
    assert "node2->>node_4: 1.500 s PREPARE height 3" in text
    # A semicolon would end the statement.
    assert "Note over node3: 2.000 s waited, long & enough" in text


def test_svg_is_well_formed_and_escaped() -> None:
    root = ElementTree.fromstring(diagram_as_svg(LANES, [TOLD, WITHIN]))
    space = "{http://www.w3.org/2000/svg}"
    arrows = [e for e in root.iter(f"{space}line") if e.get("class") == "arrow"]
    assert len(arrows) == 2
    words = [e.text for e in root.iter(f"{space}text")]
    assert "waited; long & enough" in words


def test_long_diagram_is_truncated_with_a_note() -> None:
    lines = diagram_as_text_lines(LANES, [TOLD] * (DIAGRAM_ROWS_MAX + 7))
    assert len(lines) == DIAGRAM_ROWS_MAX + 2
    assert mentions(lines[-1], "7 more", "not shown")


# The diagram of a server lesson shows the fault and the requests around it.

HAPPENED = [
    {"at_ns": int(1e9), "event": "primary", "component": "db1", "before": None},
    {"at_ns": int(10e9), "event": "asked", "component": "db1", "fault": "kill"},
    {"at_ns": int(10.2e9), "event": "dead", "component": "db1", "exit": "signal 9"},
    {"at_ns": int(30e9), "event": "primary", "component": "db2", "before": "db1"},
    {"at_ns": int(31e9), "event": "running", "component": "db1", "exit": None},
    {"at_ns": int(32e9), "event": "healed", "component": ""},
]


def order(
    ended_s: float, outcome: str = "ok", error: str | None = None
) -> OperationRecord:
    return attempted("place_order", ended_s - 0.01, ended_s, outcome, error)


def test_sequence_diagram_lists_kill_failover_and_restart_events_in_time_order() -> (
    None
):
    steps = shop_diagram_rows(HAPPENED, [], [(10.0, 31.0)], "balancer")
    assert [(step.timestamp_s, step.source_lane, step.label) for step in steps] == [
        (1.0, "db1", "is the primary"),
        (10.0, TEACHER_LANE, "kill"),
        (10.2, "db1", "is dead (signal 9)"),
        (30.0, "db2", "is the primary, after db1"),
        (31.0, "db1", "runs again"),
    ]
    assert steps[1].receiver_lanes == ("db1",)


def test_sequence_diagram_shows_the_first_failed_order_and_the_next_success() -> None:
    records = [order(9.0), order(11.0, "failed", "http_503"), order(12.0, "unknown")]
    records += [order(30.5), order(31.0)]
    steps = shop_diagram_rows([], records, [(10.0, 31.0)], "balancer")
    assert [(step.timestamp_s, step.receiver_lanes) for step in steps] == [
        (11.0, (CUSTOMERS_LANE,)),
        (30.5, (CUSTOMERS_LANE,)),
    ]
    assert mentions(steps[0].label, "place order", "not served", "http_503")
    assert mentions(steps[1].label, "place order", "again", "2")


def test_diagram_omits_operations_that_never_failed() -> None:
    assert shop_diagram_rows([], [order(9.0), order(11.0)], [(10.0, 31.0)], "b") == []


def test_sequence_diagram_puts_the_load_balancer_next_to_the_customers() -> None:
    lanes = shop_diagram_lanes(["db1", "app1", "balancer"], "balancer")
    assert lanes == [TEACHER_LANE, CUSTOMERS_LANE, "balancer", "db1", "app1"]


# Messages between nodes are read from the nodes' own event logs.

DOMAIN = SigningDomain(7, Hash32(b"g" * 32))
KEY = PrivateKey.generate()
DIGEST = Hash32(bytes(range(32)))
NAMES = {KEY.address.hex(): "node1"}


def received(draft: object) -> dict[str, object]:
    """Return a log entry as a node would write it."""
    message = sign_draft_message(draft, DOMAIN, KEY)  # type: ignore[arg-type]
    assert encode_message(message)
    return to_event_log_entry(MessageReceived(1500, KEY.address, message))


def test_qbft_prepare_and_commit_messages_are_decoded_from_node_log_entries() -> None:
    drafts = [
        (PrepareDraft(Prepare(5, 2, DIGEST)), "PREPARE", DIGEST.hex()),
        (CommitDraft(Commit(5, 2, DIGEST)), "COMMIT", DIGEST.hex()),
    ]
    for draft, what, digest in drafts:
        heard = parse_log_entry(received(draft), "node2", NAMES, 1.0)
        assert heard == ConsensusLogEntry(1.0, "node2", what, 5, 2, digest, "node1")


def test_round_change_message_has_no_block_digest() -> None:
    draft = RoundChangeDraft(RoundChange(5, 3, None, None), ())
    heard = parse_log_entry(received(draft), "node2", NAMES, 1.0)
    assert heard == ConsensusLogEntry(1.0, "node2", "ROUND-CHANGE", 5, 3, "", "node1")


def test_node_log_is_read_up_to_its_truncated_last_line(tmp_path: Path) -> None:
    fired = to_event_log_entry(TimerFired(2500, TimerKind.ROUND, 5, 0))
    prepare = received(PrepareDraft(Prepare(5, 0, DIGEST)))
    log = tmp_path / "events.jsonl"
    lines = [json.dumps(prepare), json.dumps(fired), '{"type": "Messa']
    log.write_text("\n".join(lines))
    heard = read_node_log(log, "node2", NAMES, 0.5)
    assert [(h.timestamp_s, h.event_label) for h in heard] == [
        (1.0, "PREPARE"),
        (2.0, "waited long enough"),
    ]


def test_broadcast_message_is_drawn_once_at_the_time_it_was_first_received() -> None:
    heard = [
        ConsensusLogEntry(2.0, "node3", "COMMIT", 5, 0, "abcdef12", "node1"),
        ConsensusLogEntry(1.0, "node2", "COMMIT", 5, 0, "abcdef12", "node1"),
        ConsensusLogEntry(1.5, "node2", "COMMIT", 6, 0, "abcdef12", "node1"),
        ConsensusLogEntry(3.0, "node2", FINALIZED_LABEL, 5, 0, "abcdef12"),
    ]
    first, last = consensus_diagram_rows(heard, [5])
    assert (first.timestamp_s, first.source_lane, first.receiver_lanes) == (
        1.0,
        "node1",
        ("node3", "node2"),
    )
    assert first.label == "COMMIT height 5 round 0 block abcdef"
    assert (last.source_lane, last.receiver_lanes) == ("node2", ())


def test_two_finalized_blocks_at_one_height_are_detected() -> None:
    heard = [
        ConsensusLogEntry(1.0, "node1", FINALIZED_LABEL, 5, 0, "aa"),
        ConsensusLogEntry(0.9, "node2", FINALIZED_LABEL, 5, 0, "bb"),
        ConsensusLogEntry(2.0, "node1", FINALIZED_LABEL, 6, 1, "cc"),
    ]
    found = finalized_heights(heard)
    assert found[5].block_digests == {"aa", "bb"}
    assert found[5].finalized_at_s == 0.9
    assert (found[6].round, found[6].block_digests) == (1, {"cc"})
