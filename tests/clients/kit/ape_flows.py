"""Typical ape workflows through ape-foundry, copied into an ape project by the tests.

This file runs in an interpreter that has ape, and uses ape's own fixtures.
"""

import ape
import pytest
from ape.contracts import ContractContainer
from ape.types import ContractType

COUNTS = "5f546001018060005560005260206000a060206000f3"
"""Code that increments slot 0 on any call, then logs and returns the new value."""
HOUR_S = 3_600


@pytest.fixture
def owner(accounts):
    return accounts[0]


@pytest.fixture
def counter(owner):
    function = {"type": "function", "name": "add", "inputs": []}
    function |= {
        "outputs": [{"type": "uint256", "name": ""}],
        "stateMutability": "nonpayable",
    }
    kind = ContractType.model_validate(
        {
            "contractName": "Counter",
            "abi": [function],
            "deploymentBytecode": {"bytecode": f"0x75{COUNTS}5f526016600af3"},
            "runtimeBytecode": {"bytecode": f"0x{COUNTS}"},
        }
    )
    return ContractContainer(kind).deploy(sender=owner)


def test_ape_transfer_credits_the_recipient(owner, accounts):
    before = accounts[1].balance
    assert owner.transfer(accounts[1], "1 ether").status == 1
    assert accounts[1].balance == before + 10**18


def test_ape_reads_a_transaction_return_value_from_the_trace(owner, counter):
    receipt = counter.add(sender=owner)
    assert receipt.return_value == 1
    assert counter.add.call() == 2


def test_ape_can_advance_time_mine_and_restore_snapshots(chain):
    then = chain.pending_timestamp
    chain.pending_timestamp += HOUR_S
    chain.mine(3)
    assert chain.blocks.head.timestamp >= then + HOUR_S
    height = chain.blocks.height
    snapshot = chain.snapshot()
    chain.mine(5)
    chain.restore(snapshot)
    assert chain.blocks.height == height


def test_ape_can_impersonate_accounts_and_set_balances(owner, accounts):
    stranger = accounts["0x" + "99" * 20]
    stranger.balance += 10**18
    assert stranger.transfer(owner, 1).status == 1
    ape.networks.provider.set_balance(accounts[3].address, 5)
    assert accounts[3].balance == 5
