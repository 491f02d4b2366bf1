"""Judges counts of effects, as the line "Background work" does."""

from collections import Counter

import pytest

from chandlery.bench.check import jobs
from chandlery.bench.check.effects import Effect


def activity(digests=6, mails=8):
    return jobs._Activity(7, Counter({"INSERT digests": digests}), Counter(mail=mails))


@pytest.mark.parametrize(
    ("two", "again", "kinds"),
    [
        (activity(digests=7), activity(), []),
        (activity(digests=12), activity(), ["duplicated"]),
        (activity(digests=12), activity(digests=12), []),
        (activity(digests=12), activity(digests=0), []),
        (activity(mails=9), activity(), ["duplicated"]),
        (activity(mails=7), activity(), ["lost"]),
        (activity(mails=7), activity(mails=6), []),
    ],
)
def test_difference_counts_only_if_it_ends_with_the_second_server(two, again, kinds):
    again = jobs._Activity(7, +again.idle, again.caused)
    outcome = jobs._compare(activity(), two, again)
    assert [problem.kind for problem in outcome.problems] == kinds


def test_updates_of_a_row_per_server_count_once_and_inserts_count_each():
    effects = [
        Effect(kind, 0, "t", row, transaction)
        for transaction, row in enumerate("abab", 1)
        for kind in ("UPDATE t SET seen_at", "INSERT t", "INSERT t")
    ]
    assert jobs._count_runs(effects) == {"UPDATE t SET seen_at": 2, "INSERT t": 4}
