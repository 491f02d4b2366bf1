"""Tests that a lesson's summary depends only on the recorded events."""

from chandlery.bench.analysis.spof import Cell, Span
from chandlery.bench.results.descriptor import Component, Descriptor, Endpoint
from chandlery.bench.results.samples import Audit, OrderFact, Record
from chandlery.bench.teaching.lab.diagrams import FINAL, LogEntry
from chandlery.bench.teaching.lab.lesson_run import (
    LessonRun,
    as_json,
    drawn_heights,
    findings_of,
    sentences,
    table_of,
)
from tests.bench.made_run import attempted
from tests.common.wording import mentions

DEAD = Cell(
    *("node2", "validator", "", "kill"),
    method="supervisor",
    begun_s=10.0,
    ended_s=20.0,
    watched_to_s=25.0,
    well_again_s=0.0,
)
CHAIN = Descriptor(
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


def order(number: int, at_s: float) -> Record:
    told = {"session": number, "reference": f"{number:04x}"}
    told |= {"order": str(number), "amount": 5}
    return attempted("place_order", at_s, at_s + 0.02, **told)


def fact(record: Record) -> OrderFact:
    return OrderFact(record.order or "", record.reference, 0, "paid", 5, 1)


def course(missing: int = 0, forked: bool = False) -> LessonRun:
    """Return a run with an order every 0.1 s for 40 s, and node2 down from 10 to
    20 s.
    """
    records = [order(n, n / 10) for n in range(400)]
    there = tuple(fact(record) for record in records[missing:])
    heard = [
        LogEntry(at / 2, node, FINAL, at, int(at == 25), f"{at}")
        for at in range(1, 60)
        for node in ("node1", "node3")
    ]
    if forked:
        heard.append(LogEntry(9.0, "node4", FINAL, 7, 0, "another"))
    return LessonRun(
        CHAIN,
        ("place_order",),
        Span(2.0, 8.0),
        (DEAD,),
        tuple(records),
        (),
        Audit(there, None, None, None),
        tuple(heard),
    )


def test_a_good_end_is_told_in_figures() -> None:
    found = findings_of(course())
    text = " ".join(sentences(found))
    assert mentions(text, "kill of node2", "10 s", "supervisor", "works: place order")
    assert mentions(text, "20 blocks", "1 of them", "0.5 s", "59 heights")
    assert mentions(text, "400 orders", "0 lost", "0 there twice")
    assert not mentions(text, "forked")
    assert found.went_well


def test_a_lost_order_is_told_and_is_no_good_end() -> None:
    found = findings_of(course(missing=3))
    assert "3 lost" in " ".join(sentences(found))
    assert not found.went_well
    assert as_json(course(missing=3), found)["orders"]["lost"] == 3


def test_a_fork_is_told_and_is_no_good_end() -> None:
    found = findings_of(course(forked=True))
    assert mentions(" ".join(sentences(found)), "forked", "[7]")
    assert not found.went_well


def test_the_table_has_a_row_for_each_act_and_operation() -> None:
    header, row = table_of(findings_of(course()))
    assert header.split()[:3] == ["act", "operation", "did"]
    assert row.split()[:4] == ["1", "place", "order", "works"]


def test_drawn_are_the_last_height_in_peace_and_the_first_that_changed_round() -> None:
    assert drawn_heights(course(), findings_of(course())) == [19, 25]
