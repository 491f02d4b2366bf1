"""Tests of the rule that finds false answers in a history."""

from dataclasses import replace

import pytest

from chandlery.bench.analysis.audit.answers import false_answers
from chandlery.bench.results.history import History
from chandlery.bench.results.samples import OperationRecord
from chandlery.bench.shop.contract import total_of_tracked_order

PLACED = OperationRecord(0, 0, 0, "place_order", "a", 1, 0, 0, 0, 1, "ok", "7", 5, ())
TRACKED = replace(PLACED, step=1, operation="track", order=None)


@pytest.mark.parametrize("store", [list, lambda rows: History.from_records(iter(rows))])
def test_a_read_with_another_amount_than_the_acknowledged_one_is_false(store):
    other_session = replace(PLACED, session=1, order="8", amount=10)
    records = [PLACED, other_session, TRACKED, replace(TRACKED, step=2, amount=10)]
    assert [record.step for record in false_answers(store(records))] == [2]


@pytest.mark.parametrize(
    "records",
    [
        pytest.param([PLACED, replace(TRACKED, amount=None)], id="stale or unrecorded"),
        pytest.param(
            [PLACED, replace(TRACKED, amount=9, outcome="failed")], id="rejected"
        ),
        pytest.param([replace(TRACKED, amount=9)], id="order not in the history"),
        pytest.param(
            [PLACED, replace(PLACED, order="8", amount=9), replace(TRACKED, amount=9)],
            id="second order of a session",
        ),
    ],
)
def test_a_read_that_contradicts_no_acknowledgement_is_not_false(records):
    assert not false_answers(records)


@pytest.mark.parametrize("result", ["0x" + "00" * 32 * 12, "0x", None, {}])
def test_a_node_that_does_not_show_the_order_gives_no_amount(result):
    assert total_of_tracked_order(result) is None
