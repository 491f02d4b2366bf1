"""Tests of the waiting and rate-limiting helpers."""

import pytest

from chandlery.common.timing import TokenBucket, wait_until

SLOW = 1
"""A rate of one token per second, so that the bucket does not refill during a test."""


def test_the_first_true_answer_ends_the_waiting() -> None:
    answers = iter([None, "", "there"])
    assert wait_until(lambda: next(answers), "it", 5, poll_s=0) == "there"


def test_what_never_comes_is_named() -> None:
    with pytest.raises(TimeoutError, match=r"after 0 s waiting for: a block"):
        wait_until(lambda: None, "a block", 0)


def test_up_to_its_size_nothing_is_overdrawn() -> None:
    bucket = TokenBucket(SLOW, 1_000)
    assert [bucket.spend(500), bucket.spend(500)] == [0.0, 0.0]


def test_what_is_overdrawn_takes_its_time_to_come_back() -> None:
    bucket = TokenBucket(SLOW, 1_000)
    assert 500 < bucket.spend(2_000) <= 1_000
    assert 1_000 < bucket.spend(500) <= 1_500


def test_a_full_bucket_does_not_overflow() -> None:
    bucket = TokenBucket(10**9, 1_000)
    bucket.spend(0)
    assert bucket.spend(10**9) > 0


def test_a_bucket_is_rested_with_half_of_it() -> None:
    bucket = TokenBucket(SLOW, 1_000)
    bucket.spend(400)
    assert bucket.is_rested
    bucket.spend(400)
    assert not bucket.is_rested


def test_who_takes_more_than_there_is_gets_nothing() -> None:
    bucket = TokenBucket(SLOW, 3)
    assert [bucket.take(2), bucket.take(2), bucket.take()] == [True, False, True]


def test_a_second_s_tokens_may_come_at_once() -> None:
    bucket = TokenBucket(2)
    assert [bucket.take() for _ in range(3)] == [True, True, False]
