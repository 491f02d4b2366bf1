"""The benchmark's tests, which are the same for every tool."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

SUPPLY = 10**24
HYPOTHESIS_EXAMPLES = 50


@pytest.fixture(scope="module")
def token(tool: Any) -> Any:
    return tool.deploy("SuiteToken", SUPPLY)


@pytest.fixture(scope="module")
def vault(tool: Any, token: Any) -> Any:
    return tool.deploy("SuiteVault", token.address)


def test_transfer(tool: Any, token: Any, repetition: int) -> None:
    assert token.transfer(tool.friend, repetition)
    assert token.balanceOf(tool.friend) == repetition


def test_revert(tool: Any, token: Any, repetition: int) -> None:
    with tool.reverts("insufficient balance"):
        token.transfer(tool.friend, SUPPLY + repetition)


@given(amount=st.integers(0, SUPPLY))
@settings(max_examples=HYPOTHESIS_EXAMPLES, deadline=None, derandomize=True)
def test_hypothesis(tool: Any, token: Any, repetition: int, amount: int) -> None:
    with tool.isolate_example():
        token.transfer(tool.friend, amount)
        assert token.balanceOf(tool.friend) == amount


def test_vault(tool: Any, token: Any, vault: Any, repetition: int) -> None:
    token.approve(vault.address, 2 * repetition)
    vault.deposit(2 * repetition)
    vault.redeem(repetition, tool.friend)
    assert token.balanceOf(tool.friend) == repetition


def test_empty(tool: Any, token: Any, repetition: int) -> None:
    """Do nothing, to measure the cost of pytest and of the tool's isolation."""
