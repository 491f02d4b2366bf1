"""The benchmark's tests, which are the same for every tool."""

from typing import Any

import pytest


@pytest.fixture(scope="module")
def vault(tool: Any, token: Any) -> Any:
    return tool.deploy("SuiteVault", token.address)


def test_transfer(tool: Any, token: Any, repetition: int) -> None:
    assert token.transfer(tool.friend, repetition)
    assert token.balanceOf(tool.friend) == repetition


def test_revert(tool: Any, token: Any, repetition: int) -> None:
    with tool.reverts("insufficient balance"):
        token.transfer(tool.friend, token.totalSupply() + repetition)


def test_vault(tool: Any, token: Any, vault: Any, repetition: int) -> None:
    token.approve(vault.address, 2 * repetition)
    vault.deposit(2 * repetition)
    vault.redeem(repetition, tool.friend)
    assert token.balanceOf(tool.friend) == repetition


def test_deployment(tool: Any, pytestconfig: pytest.Config, repetition: int) -> None:
    fresh = tool.deploy(pytestconfig.getoption("token"), repetition)
    assert fresh.totalSupply() == repetition
