"""Tests of contracts as Python objects, using a vault contract."""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import chandlery
from chandlery.testing import Contract, DevChain, Reverted

VAULT = """# pragma version ^0.4.0

struct Entry:
    payer: address
    wei_paid: uint256

event Deposited:
    payer: indexed(address)
    wei_paid: uint256

owner: public(address)
total: public(uint256)
newest: public(Entry)

@deploy
@payable
def __init__(owner: address):
    assert msg.value > 0, "nothing in it"
    self.owner = owner
    self.total = msg.value

@external
@payable
def deposit() -> uint256:
    assert msg.value >= 10, "too little"
    self.total += msg.value
    self.newest = Entry(payer=msg.sender, wei_paid=msg.value)
    log Deposited(payer=msg.sender, wei_paid=msg.value)
    return self.total

@external
def withdraw(amount: uint256):
    assert msg.sender == self.owner  # dev: only the owner
    self.total -= amount
    send(msg.sender, amount)

@external
@view
def address_of(name: String[20], at: address) -> (String[20], address):
    return name, at
"""


@pytest.fixture(scope="module")
def chain(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevChain]:
    pytest.importorskip("vyper", reason="the compiler is not installed")
    folder = tmp_path_factory.mktemp("project")
    (folder / "src").mkdir()
    (folder / "src" / "Vault.vy").write_text(VAULT)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        with chandlery.DevChain(folder, executor="pyevm") as made:
            yield made


@pytest.fixture(scope="module")
def vault(chain: DevChain) -> Contract:
    return chain.deploy("Vault", chain.accounts[0], value=100)


def test_contract_methods_return_decoded_values(
    chain: DevChain, vault: Contract
) -> None:
    owner, friend = chain.accounts[:2]
    assert vault.deposit(value=10, sender=friend) == vault.total() == 110
    assert vault.owner() == owner.address
    assert vault.newest() == (friend.address, 10)
    assert vault.address_of("it", vault) == ("it", vault.address)
    assert vault.withdraw(10) is None
    assert chain.balance(vault) == 100


def test_transaction_value_accepts_amounts_with_ether_units(vault: Contract) -> None:
    assert vault.deposit(value="1.5 ether") == 100 + 15 * 10**17
    assert vault.deposit(value="3 gwei") == 100 + 15 * 10**17 + 3 * 10**9
    with pytest.raises(ValueError, match="is negative"):
        vault.deposit(value=-1)
    for wrong in ("much", "1 euro", "ether"):
        with pytest.raises(ValueError, match=r"such as '1\.5 ether'"):
            vault.deposit(value=wrong)


def test_emitted_contract_events_are_listed_in_order_under_their_event_name(
    vault: Contract,
) -> None:
    assert vault.events.Deposited == []
    vault.deposit(value=20)
    vault.deposit(value=30)
    assert [event.wei_paid for event in vault.events.Deposited] == [20, 30]
    with pytest.raises(AttributeError, match="known: Deposited"):
        vault.events.Withdrawn  # noqa: B018


def test_revert_error_includes_reason_and_source_line(vault: Contract) -> None:
    with pytest.raises(Reverted, match="too little") as found:
        vault.deposit(value=9)
    assert found.value.reason == "too little"
    assert "Vault.vy:25 " in str(found.value)


def test_reverts_helper_matches_the_whole_reason(
    chain: DevChain, vault: Contract
) -> None:
    with chain.reverts("too little"):
        vault.deposit(value=9)
    with chain.reverts("only the owner"):
        vault.withdraw(1, sender=chain.accounts[1])
    with chain.reverts("safesub"):
        vault.withdraw(101)
    with chain.reverts("nothing in it"):
        chain.deploy("Vault", vault)
    with chain.reverts(re.compile("little$")) as refusal:
        vault.deposit.call(value=9)
    assert refusal.value.reason == "too little"
    unexpected = pytest.raises(AssertionError, match=r"expected 'too', .*too little")
    with unexpected, chain.reverts("too"):
        vault.deposit(value=9)
    with pytest.raises(AssertionError, match="nothing reverted"), chain.reverts():
        vault.deposit(value=10)


def test_reverts_helper_catches_reverts_of_web3_transactions(
    chain: DevChain, vault: Contract
) -> None:
    withdraw = vault.w3.functions.withdraw(101)
    with chain.reverts("safesub"):
        withdraw.transact()
    with chain.reverts("safesub"):  # With a gas limit, it is mined.
        withdraw.transact({"gas": 100_000})
    with pytest.raises(ZeroDivisionError), chain.reverts():
        1 / 0  # noqa: B018


def test_contract_transaction_can_be_sent_from_an_address_without_its_key(
    chain: DevChain, vault: Contract
) -> None:
    stranger = "0x" + "ab" * 20
    chain.set_balance(stranger, 10**18)
    vault.deposit(value=10, sender=stranger)
    assert vault.newest().payer.lower() == stranger


def test_unknown_contract_name_suggests_the_closest_match(
    chain: DevChain, vault: Contract
) -> None:
    with pytest.raises(Exception, match=r"has no Vault; there is src.Vault\.vy"):
        chain.deploy("lib/Vault.vy")
    with pytest.raises(Exception, match=r"no contract called Volt.*'Vault'"):
        chain.deploy("Volt")
    with pytest.raises(AttributeError, match="Vault has no function pay"):
        vault.pay()


@pytest.mark.slow
def test_changed_source_is_recompiled(chain: DevChain, tmp_path: Path) -> None:
    source = tmp_path / "Box.vy"
    with chandlery.DevChain(tmp_path, executor="pyevm") as other:
        for number in (1, 2):
            source.write_text(
                f"@external\ndef get() -> uint256:\n    return {number}\n"
            )
            assert other.deploy("Box").get() == number
        source.write_text("what")
        with pytest.raises(Exception, match=r"(?s)Box\.vy cannot be compiled.*what"):
            other.deploy("Box")


@pytest.mark.slow
def test_dev_chain_starts_without_pytest_installed() -> None:
    program = (
        "import sys; sys.modules['pytest'] = None\n"
        "import chandlery\n"
        "with chandlery.DevChain() as chain: print(len(chain.accounts))"
    )
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True)
    assert ended.stdout == b"10\n", ended.stderr
