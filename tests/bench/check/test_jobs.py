"""Judges counts of effects, as the line "Background work" does."""

from collections import Counter
from types import SimpleNamespace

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


@pytest.mark.parametrize(
    ("period_s", "timeout_s", "is_counted"),
    [(10, 30, True), (25, 30, True), (40, 30, False), (40, 60, True)],
)
async def test_rare_job_is_counted_or_else_not_tested(
    monkeypatch, period_s, timeout_s, is_counted
):
    clock = SimpleNamespace(now_s=0.0)

    async def sleep(seconds):
        clock.now_s += seconds

    def since(start_s, left_out=()):
        times = (
            () if "INSERT bills" in left_out else range(9, int(clock.now_s), period_s)
        )
        return [Effect("INSERT bills", at_s) for at_s in times]

    monkeypatch.setattr(jobs, "time", lambda: clock.now_s)
    monkeypatch.setattr(jobs, "asyncio", SimpleNamespace(sleep=sleep))
    observer = SimpleNamespace(since=since, timeout_s=timeout_s)
    _, idle, rare = await jobs._Observer.watch_idle(observer)
    assert idle["INSERT bills"] == jobs.TICKS_MIN * is_counted
    outcome = jobs._judge_rare_effects(rare, ["INSERT bills"], timeout_s)
    assert bool(outcome.not_tested) != is_counted


def test_updates_of_a_row_per_server_count_once_and_inserts_count_each():
    effects = [
        Effect(kind, 0, "t", row, transaction)
        for transaction, row in enumerate("abab", 1)
        for kind in ("UPDATE t SET seen_at", "INSERT t", "INSERT t")
    ]
    assert jobs._count_runs(effects) == {"UPDATE t SET seen_at": 2, "INSERT t": 4}
