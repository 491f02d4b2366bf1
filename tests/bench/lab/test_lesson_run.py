"""Tests that a lesson's summary depends only on the recorded events."""

from chandlery.bench.analysis.failures.spof import FaultResult, TimeSpan
from chandlery.bench.results.descriptor import Component, Endpoint, TargetDescriptor
from chandlery.bench.results.samples import AuditSnapshot, OperationRecord, StoredOrder
from chandlery.bench.teaching.lab.diagrams import FINALIZED_LABEL, ConsensusLogEntry
from chandlery.bench.teaching.lab.lesson_run import (
    LessonRun,
    analyse_lesson,
    block_heights_for_diagram,
    lesson_results_as_json,
    result_sentences,
    results_table,
)
from tests.bench.made_run import attempted
from tests.common.wording import mentions

DEAD = FaultResult(
    *("node2", "validator", "", "kill"),
    injection_method="supervisor",
    began_at_s=10.0,
    ended_at_s=20.0,
    observed_until_s=25.0,
    recovery_time_s=0.0,
)
CHAIN = TargetDescriptor(
    "chain",
    "validators-4",
    (Endpoint("http://127.0.0.1:1", "jsonrpc", "node1"),),
    None,
    tuple(Component(f"node{n}", "validator") for n in range(1, 5)),
    (),
    None,
    "final",
    {},
)


def order(number: int, at_s: float) -> OperationRecord:
    told = {"session": number, "reference": f"{number:04x}"}
    told |= {"order": str(number), "amount": 5}
    return attempted("place_order", at_s, at_s + 0.02, **told)


def fact(record: OperationRecord) -> StoredOrder:
    return StoredOrder(record.order or "", record.reference, 0, "paid", 5, 1)


def course(missing: int = 0, forked: bool = False) -> LessonRun:
    """Return a run with an order every 0.1 s for 40 s, and node2 down from 10 to
    20 s.
    """
    records = [order(n, n / 10) for n in range(400)]
    there = tuple(fact(record) for record in records[missing:])
    heard = [
        ConsensusLogEntry(at / 2, node, FINALIZED_LABEL, at, int(at == 25), f"{at}")
        for at in range(1, 60)
        for node in ("node1", "node3")
    ]
    if forked:
        heard.append(ConsensusLogEntry(9.0, "node4", FINALIZED_LABEL, 7, 0, "another"))
    return LessonRun(
        CHAIN,
        ("place_order",),
        TimeSpan(2.0, 8.0),
        (DEAD,),
        tuple(records),
        (),
        AuditSnapshot(there, None, None, None),
        tuple(heard),
    )


def test_lesson_summary_names_the_fault_and_counts_blocks_and_orders() -> None:
    found = analyse_lesson(course())
    text = " ".join(result_sentences(found))
    assert mentions(text, "kill of node2", "10 s", "supervisor", "works: place order")
    assert mentions(text, "20 blocks", "1 of them", "0.5 s", "59 heights")
    assert mentions(text, "400 orders", "0 lost", "0 there twice")
    assert not mentions(text, "forked")
    assert found.upholds_safety_invariants


def test_lost_order_is_reported_and_fails_the_lesson() -> None:
    found = analyse_lesson(course(missing=3))
    assert "3 lost" in " ".join(result_sentences(found))
    assert not found.upholds_safety_invariants
    assert lesson_results_as_json(course(missing=3), found)["orders"]["lost"] == 3


def test_fork_is_reported_and_fails_the_lesson() -> None:
    found = analyse_lesson(course(forked=True))
    assert mentions(" ".join(result_sentences(found)), "forked", "[7]")
    assert not found.upholds_safety_invariants


def test_lesson_results_table_has_a_row_per_fault_and_operation() -> None:
    header, row = results_table(analyse_lesson(course()))
    assert header.split()[:3] == ["act", "operation", "did"]
    assert row.split()[:4] == ["1", "place", "order", "works"]


def test_diagram_shows_the_last_block_before_a_fault_and_first_round_change() -> None:
    assert block_heights_for_diagram(course(), analyse_lesson(course())) == [19, 25]
