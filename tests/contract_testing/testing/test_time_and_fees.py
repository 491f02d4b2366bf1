"""Tests that results depend neither on the wall clock nor on how a function is run."""

from types import SimpleNamespace

import pytest

from chandlery.testing import DevChain, DevChainError
from tests.contract_testing.testing.handmade import STOP, function, returning

POOR = "0x" + "12" * 20
FEES = "485f523a602052333160405260605ff3"
"""Code that returns the base fee, the gas price and the sender's balance."""
NEEDS_BASE_FEE = "486007575f5ffd5b485f55"
"""Code that reverts at a base fee of zero, and otherwise stores the base fee."""


def with_settings(*settings):
    return pytest.mark.parametrize("project_chain", settings, indirect=True, ids=str)


on_both_executors = with_settings({}, {"executor": "pyevm"})


@pytest.fixture(autouse=True)
def wall(monkeypatch):
    """Replace the wall clock with one that moves only when a test changes `now`."""
    clock = SimpleNamespace(now=1_900_000_000, time=lambda: clock.now)
    monkeypatch.setattr("chandlery.contract_testing.devchain.clock.time", clock)
    return clock


def mined_at(chain):
    chain.mine()
    return int(chain.request("eth_getBlockByNumber", "latest", False)["timestamp"], 16)


def test_a_virtual_clock_ignores_the_wall_clock_even_after_a_reset(wall):
    with DevChain(clock="virtual") as chain:
        first = mined_at(chain)
        wall.now += 100
        assert mined_at(chain) == first + 1
        chain.request("anvil_rollback", 1)
        wall.now += 100
        assert mined_at(chain) == first + 1
        chain.request("anvil_reset")
        assert mined_at(chain) == first == 1_767_225_601


@pytest.mark.parametrize(
    "move",
    [
        lambda chain, start: chain.increase_time(50),
        lambda chain, start: chain.request("evm_setTime", start + 50),
        lambda chain, start: chain.request("evm_setNextBlockTimestamp", start + 50),
    ],
)
def test_default_clock_freezes_after_a_test_sets_the_time(project_chain, wall, move):
    start = mined_at(project_chain)
    with project_chain.isolated():
        wall.now += 1_000
        move(project_chain, start)
        wall.now += 1_000
        assert mined_at(project_chain) == start + 50
        wall.now += 1_000
        assert mined_at(project_chain) == start + 51
    assert mined_at(project_chain) == wall.now


@on_both_executors
@pytest.mark.parametrize("reader", [None, "fixture", "transaction", "view"])
def test_earlier_tests_count_only_if_nothing_has_read_the_time(
    project_chain, make, wall, reader
):
    opcode = "42" if reader in ("transaction", "view") else "43"  # TIMESTAMP or NUMBER
    contract = make(returning(opcode), function("get", "", "uint256"))
    call = {"from": project_chain.accounts[0], "to": contract.address}
    if reader != "view":
        project_chain.request("eth_sendTransaction", call)
    if reader == "fixture":
        mined_at(project_chain)
    with project_chain.isolated():  # What an earlier test has read does not count.
        latest = project_chain.request("eth_getBlockByNumber", "latest", False)
    wall.now += 1_000
    project_chain.on_test_started()
    if reader != "transaction":
        project_chain.request("eth_call", call, "latest")
    project_chain.increase_time(50)
    start = int(latest["timestamp"], 16) if reader else wall.now
    assert mined_at(project_chain) == start + 50


def test_increase_time_counts_from_a_block_that_the_test_has_fetched(
    project_chain, wall
):
    wall.now += 1_000
    project_chain.on_test_started()
    block = project_chain.request("eth_getBlockByNumber", "latest", False)
    project_chain.increase_time(50)
    assert mined_at(project_chain) == int(block["timestamp"], 16) + 50


def test_time_never_falls_behind_what_a_call_has_seen(project_chain, make, wall):
    clock = make(returning("42"), function("now", "", "uint256"))
    wall.now += 1_000
    seen = clock.now.call()
    project_chain.increase_time(50)
    assert clock.now() == seen == wall.now


@with_settings({"clock": "wall"})
def test_wall_clock_keeps_running_after_increase_time(project_chain, wall):
    project_chain.increase_time(50)
    wall.now += 1_000
    assert mined_at(project_chain) == wall.now + 50


@with_settings({}, {"clock": "wall"}, {"clock": "virtual"})
def test_increase_time_adds_to_the_fixed_block_timestamp_interval(project_chain):
    chain = project_chain
    chain.request("anvil_setBlockTimestampInterval", 12)
    start = mined_at(chain)
    chain.increase_time(5)
    chain.increase_time(100)
    assert (mined_at(chain), mined_at(chain)) == (start + 117, start + 129)
    chain.mine(3, interval_s=60)
    assert mined_at(chain) == start + 129 + 180 + 12


def test_unknown_clock_mode_error_lists_the_valid_modes():
    with pytest.raises(ValueError, match="wall, virtual, auto"):
        DevChain(clock="frozen")


@on_both_executors
@pytest.mark.parametrize("wei", [None, 0, 10**18])
def test_contract_sees_same_base_fee_and_gas_price_in_calls_and_transactions(
    project_chain, make, wei
):
    chain, words = project_chain, "uint256, uint256, uint256"
    box = make(FEES, function("view", "", words, "view"), function("go", "", words))
    sender = chain.accounts[1] if wei is None else POOR
    if wei is not None:
        chain.set_balance(sender, wei)
    chain.request("anvil_setNextBlockBaseFeePerGas", "7 gwei")
    expected = ("7 gwei", "8 gwei", balance := chain.balance(sender))
    assert box.view(sender=sender) == box.go.call(sender=sender) == expected
    assert box.w3.functions.go().call({"from": str(sender)}) == [
        *(7 * 10**9, 8 * 10**9, balance)
    ]
    assert box.go(sender=sender) == expected
    assert (chain.last_receipt.fee, chain.balance(sender)) == (0, balance)


@on_both_executors
def test_gas_estimation_succeeds_for_a_contract_requiring_a_nonzero_base_fee(
    project_chain, make
):
    chain = project_chain
    sends = (
        lambda box: box.go.transact().hash,
        lambda box: chain.request("eth_sendTransaction", {"to": box}),
        lambda box: box.w3.functions.go().transact(),
    )
    for send in sends:
        sent = send(make(NEEDS_BASE_FEE, function("go")))
        receipt = chain.request("eth_getTransactionReceipt", sent)
        assert receipt["status"] == "0x1"
        assert int(receipt["effectiveGasPrice"], 16) > 0


def test_gasless_transaction_that_reverts_on_zero_base_fee_reports_that_cause(
    project_chain, make
):
    box = make(NEEDS_BASE_FEE, function("go"))
    project_chain.request("evm_setAutomine", False)
    with pytest.raises(DevChainError, match="base fee of zero"):
        box.go(sender=POOR)


@with_settings({"base_fee": 0, "gas_limit": 100_000})
def test_a_base_fee_of_zero_stays_zero_after_a_full_block(project_chain, make):
    fee = make(returning("48"), function("get", "", "uint256"))
    with project_chain.reverts():
        make("fe", function("burn")).burn(gas=100_000)
    make(STOP, function("go")).go(sender=POOR)
    assert fee.get.call() == fee.get() == 0
    project_chain.request("anvil_rollback", project_chain.last_receipt.block_number)
    assert project_chain.request("eth_baseFee") == "0x0"


def fill_a_block_at_base_fee_zero(directory, blocks):
    """Mine a full block and then empty ones. Return the last block's base fee."""
    settings = {"base_fee": 0, "gas_limit": 100_000, "automine": False}
    with DevChain(directory, directory=directory, **settings) as chain:
        burning = {"from": chain.accounts[0], "data": "0xfe", "gas": hex(100_000)}
        chain.request("eth_sendTransaction", burning)
        chain.request("hardhat_mine", hex(blocks))
        return latest_base_fee(chain)


def latest_base_fee(chain):
    block = chain.request("eth_getBlockByNumber", "latest", False)
    return int(block["baseFeePerGas"], 16)


def test_zero_base_fee_stays_zero_in_bulk_mined_blocks(tmp_path):
    assert fill_a_block_at_base_fee_zero(tmp_path, 2_000) == 0
    with DevChain(tmp_path, directory=tmp_path) as chain:
        assert latest_base_fee(chain) == 0


def test_bulk_mined_blocks_saved_by_an_earlier_release_keep_their_base_fee(tmp_path):
    """Earlier releases skipped directly after a full block, which raised the fee. The
    blocks that follow in such a journal depend on those headers.
    """
    fill_a_block_at_base_fee_zero(tmp_path, 1)
    with (tmp_path / "devchain.jsonl").open("a") as journal:
        journal.write('{"skip": 2000, "spacing_s": 1}\n')
    with DevChain(tmp_path, directory=tmp_path) as chain:
        assert latest_base_fee(chain) == 1


@on_both_executors
@pytest.mark.parametrize("move", ["increase_time", "set_time"])
def test_a_web3_transaction_sees_moved_time(project_chain, make, move):
    chain = project_chain
    lock = make("6004354211600b575f5ffd5b00", function("open", "uint256"))
    opens_at = chain.timestamp + 1_000
    with chain.reverts():
        lock.w3.functions.open(opens_at).transact()
    getattr(chain, move)(opens_at + 1 if move == "set_time" else 1_001)
    sent = lock.w3.functions.open(opens_at).transact()
    assert chain.w3.eth.get_transaction_receipt(sent)["status"] == 1
