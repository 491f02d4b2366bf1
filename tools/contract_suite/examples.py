"""The benchmark's Hypothesis test."""

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st


@given(amount=st.integers(0, 10**24))
@settings(max_examples=100, deadline=None, derandomize=True)
def test_transfer(tool: Any, token: Any, repetition: int, amount: int) -> None:
    token.transfer(tool.friend, amount)
    assert token.balanceOf(tool.friend) == amount
