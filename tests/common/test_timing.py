"""Tests of the waiting and rate-limiting helpers."""

import pytest

from chandlery.common.timing import TokenBucket, wait_until

SLOW = 1
"""A rate of one token per second, so that the bucket does not refill during a test."""


def test_wait_until_returns_the_first_truthy_result() -> None:
    answers = iter([None, "", "there"])
    assert wait_until(lambda: next(answers), "it", 5, poll_s=0) == "there"


def test_wait_until_timeout_names_the_awaited_condition() -> None:
    with pytest.raises(TimeoutError, match=r"after 0 s waiting for: a block"):
        wait_until(lambda: None, "a block", 0)


def test_taking_tokens_within_the_token_bucket_capacity_needs_no_wait() -> None:
    bucket = TokenBucket(SLOW, 1_000)
    assert [bucket.take_with_overdraft(500), bucket.take_with_overdraft(500)] == [
        0.0,
        0.0,
    ]


def test_overdrawing_a_token_bucket_returns_the_time_to_refill_the_deficit() -> None:
    bucket = TokenBucket(SLOW, 1_000)
    assert 500 < bucket.take_with_overdraft(2_000) <= 1_000
    assert 1_000 < bucket.take_with_overdraft(500) <= 1_500


def test_token_bucket_never_refills_beyond_its_capacity() -> None:
    bucket = TokenBucket(10**9, 1_000)
    bucket.take_with_overdraft(0)
    assert bucket.take_with_overdraft(10**9) > 0


def test_token_bucket_reports_whether_it_is_half_full() -> None:
    bucket = TokenBucket(SLOW, 1_000)
    bucket.take_with_overdraft(400)
    assert bucket.is_at_least_half_full
    bucket.take_with_overdraft(400)
    assert not bucket.is_at_least_half_full


def test_taking_more_tokens_than_available_fails_and_takes_none() -> None:
    bucket = TokenBucket(SLOW, 3)
    assert [bucket.try_take(2), bucket.try_take(2), bucket.try_take()] == [
        True,
        False,
        True,
    ]


def test_default_bucket_capacity_is_one_second_of_tokens() -> None:
    bucket = TokenBucket(2)
    assert [bucket.try_take() for _ in range(3)] == [True, True, False]


def test_empty_token_bucket_is_half_full_after_enough_idle_time() -> None:
    now_s = 0.0
    bucket = TokenBucket(1, 10, lambda: now_s)
    bucket.take_with_overdraft(10)
    now_s = 5.0
    assert bucket.is_at_least_half_full
