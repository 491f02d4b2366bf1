"""Tests that transactions behave like their calls, and that every failure
is reported.
"""

from functools import partial

import pytest

from chandlery.node.primitives.keccak import keccak256
from chandlery.testing import (
    ArgumentError,
    DevChain,
    DevChainError,
    HardforkWarning,
    Reverted,
)
from tests.contract_testing.testing.handmade import (
    REVERT_WITH_CALLDATA,
    STOP,
    function,
    item,
    returning,
    write_artifact,
)

POOR = "0x" + "ab" * 20
FILLS_TEN_SLOTS = "".join(f"600160{slot:02x}55" for slot in range(10))
CALLS_ITS_ARGUMENT = returning("5f5f5f5f5f6004355af1")
BURNS_ALL_GAS = "5f63ffffffff52"  # writes at a huge memory offset
CALLS_P256 = returning("5f5f60a05f6101005afa")


def with_settings(*settings):
    return pytest.mark.parametrize("project_chain", settings, indirect=True, ids=str)


on_both_executors = with_settings({}, {"executor": "pyevm"})


@with_settings({}, {"executor": "pyevm"}, {"hardfork": "osaka"}, {"gas_limit": 10**6})
def test_gas_estimate_covers_inner_call_whose_failure_would_be_caught(make):
    worker = make(FILLS_TEN_SLOTS)
    relay = make(CALLS_ITS_ARGUMENT, function("relay", "address", "bool"))
    assert relay.relay(worker, gas=60_000) is False
    assert relay.relay.call(worker) is relay.relay(worker) is True


def test_without_automine_transactions_have_enough_gas_and_share_a_block(
    project_chain, make
):
    relay = make(CALLS_ITS_ARGUMENT, function("relay", "address", "bool"))
    workers = [make(FILLS_TEN_SLOTS) for _ in range(3)]
    project_chain.request("evm_setAutomine", False)
    senders = (None, POOR, None)
    receipts = [
        relay.relay.transact(worker, sender=sender)
        for worker, sender in zip(workers, senders, strict=True)
    ]
    with pytest.raises(DevChainError, match="not in a block"):
        receipts[0].gas_used  # noqa: B018
    project_chain.mine()
    assert [receipt.return_value for receipt in receipts] == [True] * 3
    assert len({receipt.block_number for receipt in receipts}) == 1


@on_both_executors
@pytest.mark.parametrize("wei", [0, 5, 10**18])
def test_unfunded_address_can_send_without_paying_for_gas(project_chain, make, wei):
    chain = project_chain
    box = make(returning("3331"), function("held", "", "uint256", "payable"))
    for sender in (POOR, make(STOP)):
        chain.set_balance(sender, wei)
        base_fee = chain.request("eth_baseFee")
        assert box.held(sender=sender) == chain.balance(sender) == wei
        assert chain.last_receipt.fee == 0
        assert chain.request("eth_baseFee") == base_fee
        with pytest.raises(DevChainError, match="insufficient funds") as caught:
            box.held(sender=sender, value=wei + 1)
        assert not isinstance(caught.value, Reverted)
        with pytest.raises(DevChainError, match="intrinsic gas"):
            box.held(sender=sender, gas=1)
        assert chain.request("eth_baseFee") == base_fee
        assert box.held(sender=sender, value=wei) == chain.balance(sender) == 0


@on_both_executors
def test_contract_sees_the_sender_balance_with_no_gas_cost_deducted(
    project_chain, make
):
    before = project_chain.balance(me := project_chain.accounts[1])
    assert (
        make(returning("3331"), function("go", "", "uint256")).go(sender=me) == before
    )
    storing = make("33315f55", function("go"))
    storing.go(sender=me)
    assert int(project_chain.request("eth_getStorageAt", storing, "0x0"), 16) == before


@with_settings({"base_fee": 50 * 10**9})
def test_locally_signed_transaction_is_accepted_after_a_gasless_one(
    project_chain, make
):
    box = make(STOP, function("go"))
    box.go(sender=POOR)
    me = project_chain.accounts[1]
    filled = box.w3.functions.go().build_transaction({"from": me.address, "nonce": 0})
    project_chain.w3.eth.send_raw_transaction(
        me.sign_transaction(filled).raw_transaction
    )


def test_receipt_reports_gas_used_and_the_fee_deducted_from_the_sender(
    project_chain, make
):
    box, me = make(STOP, function("go")), project_chain.accounts[1]
    assert project_chain.last_receipt.raw["contractAddress"] == box
    before = project_chain.balance(me)
    receipt = box.go.transact(sender=me)
    assert receipt is project_chain.last_receipt
    assert 21_000 < receipt.gas_used < 22_000
    assert before - project_chain.balance(me) == receipt.fee > 0
    project_chain.set_balance(me, 0)
    assert box.go.transact(sender=me).fee == 0


def test_view_functions_see_the_timestamp_that_was_set(project_chain, make):
    chain = project_chain
    now = function("now", "", "uint256", "view")
    clock = make(returning("42"), now, function("stamp", "", "uint256"))
    before = clock.now()
    assert before == chain.w3.eth.get_block("latest")["timestamp"]
    with chain.isolated():
        chain.increase_time(86_400)
        assert clock.now() >= before + 86_400
    assert clock.now() == before
    chain.request("evm_setNextBlockTimestamp", then := before + 10**6)
    assert clock.now() == clock.stamp.call() == clock.stamp() == clock.now() == then


def test_dry_run_sees_the_same_block_number_as_the_transaction(make):
    box = make(returning("43"), function("height", "", "uint256"))
    assert box.height.call() == box.height()


@on_both_executors
@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("fe", "invalid opcode"),
        (BURNS_ALL_GAS, "out of gas"),
        ("5f56", "invalid jump destination"),
        ("01", "stack underflow"),
        ("5f5ffd", ""),
    ],
)
def test_reverts_helper_catches_failures_of_calls_and_transactions(
    project_chain, make, code, reason
):
    stop = make(code, function("go"))
    go = stop.w3.functions.go()
    attempts = [
        stop.go,
        stop.go.call,
        lambda: stop.go(gas=99_000),
        go.transact,
        go.call,
    ]
    for attempt in (*attempts, lambda: go.transact({"gas": 99_000})):
        for expected in (None, reason):
            with project_chain.reverts(expected):
                attempt()
        with pytest.raises(AssertionError), project_chain.reverts("another reason"):
            attempt()


def test_reverts_helper_matches_a_panic_by_its_code(project_chain, make):
    box = make(REVERT_WITH_CALLDATA, function("Panic", "uint256"))
    for expected in [(0x11,), ("Panic", 0x11), ("arithmetic underflow or overflow",)]:
        with project_chain.reverts(*expected):
            box.Panic(0x11)
    for wrong in (0x12, 0, ""):
        unexpected = pytest.raises(AssertionError, match="panic 0x11")
        with unexpected, project_chain.reverts(wrong):
            box.Panic(0x11)
    with pytest.raises(ArgumentError), project_chain.reverts(ValueError):
        box.Panic(0x11)


def test_custom_error_of_unregistered_contract_is_decoded(
    project_chain, make, tmp_path
):
    kinds = "address who, bytes2 code"
    box = make(REVERT_WITH_CALLDATA, function("Denied", kinds))
    with pytest.raises(Reverted, match="unknown error 0x"):
        box.Denied(box, b"no")
    write_artifact(tmp_path, "Child", [item("error", "Denied", kinds)], STOP)
    with project_chain.reverts("Denied", box, "0x6e6f") as caught:
        box.Denied(box, b"no")
    assert caught.value.arguments.who == box
    for wrong in [(POOR, b"no"), (box,), (1, 2)]:
        with pytest.raises(AssertionError), project_chain.reverts("Denied", *wrong):
            box.Denied(box, b"no")


def test_a_call_to_an_address_without_code_is_an_error(project_chain, make):
    abi = [function("go"), function("get", "", "uint8", "view"), item("event", "Seen")]
    with project_chain.isolated():
        gone = make(STOP, *abi)
        with pytest.raises(DevChainError, match="returned no data"):
            gone.get()
    for attempt in (gone.go, gone.go.call, gone.get, lambda: gone.events.Seen):
        with pytest.raises(DevChainError, match="no code"), project_chain.reverts():
            attempt()


@pytest.mark.parametrize("setting", [{"automine": "no"}, {"chain_id": "7"}])
def test_dev_chain_setting_of_the_wrong_type_raises_type_error(setting):
    with pytest.raises(TypeError, match=f"{next(iter(setting))} .* not str"):
        DevChain(**setting)


def test_deployment_runs_out_of_gas_at_the_given_gas_limit(project_chain, tmp_path):
    write_artifact(tmp_path, "Plain", [], "00" * 500)
    with project_chain.reverts("out of gas"):
        project_chain.deploy("Plain", gas=100_000)
    assert project_chain.last_receipt.gas_used == 100_000


@with_settings({"hardfork": "prague"}, {"hardfork": "prague", "executor": "pyevm"})
def test_use_of_later_hardfork_feature_suggests_the_hardfork_flag(project_chain, make):
    bits = make(returning("60011e"), function("zeros", "", "uint256"))
    for attempt in (bits.zeros, bits.zeros.call, lambda: bits.zeros(gas=99_000)):
        with pytest.raises(Reverted, match=r"CLZ.*--hardfork osaka"):
            attempt()
        with pytest.raises(AssertionError, match="CLZ"), project_chain.reverts():
            attempt()
    passkey = make(CALLS_P256, function("verify", "", "bool"))
    for attempt in (passkey.verify, passkey.verify.call):
        with pytest.warns(HardforkWarning, match=r"P256.*--hardfork osaka") as warned:
            attempt()
        assert [warning.filename for warning in warned] == [__file__]


@pytest.mark.parametrize("executor", ["auto", "pyevm"])
def test_account_without_ether_can_send_on_a_fork(
    project_chain, make, tmp_path, executor
):
    box = make("60015f54015f55" + returning("5f54"), function("add", "", "uint256"))
    box.add()
    url = project_chain.serve()
    with DevChain(tmp_path, fork_url=url, executor=executor) as fork:
        there = fork.contract("Made0", box)
        assert (there.add.call(), there.add(sender=POOR), there.add()) == (2, 2, 3)
        assert fork.balance(POOR) == 0 < fork.last_receipt.fee


INNER, OUTER = "0x" + "11" * 20, "0x" + "22" * 20


@pytest.mark.parametrize("fees", [{}, {"maxFeePerGas": hex(10**10)}])
@pytest.mark.parametrize("is_estimated_first", [False, True])
def test_chosen_gas_suffices_for_an_inner_call_whose_failure_is_caught(
    project_chain, fees, is_estimated_first
):
    stores = "".join(f"600160{slot:02x}55" for slot in range(20))
    project_chain.set_code(INNER, f"0x{stores}")
    project_chain.set_code(OUTER, f"0x5f5f5f5f5f73{INNER[2:]}5af100")
    request = {"from": project_chain.accounts[0], "to": OUTER, **fees}
    if is_estimated_first:
        request["gas"] = project_chain.request("eth_estimateGas", request)
        assert int(request["gas"], 16) < 500_000
    project_chain.request("eth_sendTransaction", request)
    assert (
        int(project_chain.request("eth_getStorageAt", INNER, "0x13", "latest"), 16) == 1
    )


@pytest.mark.parametrize(
    ("toml", "gas", "fails"),
    [
        ("", 20, True),
        ('evm_version = "cancun"', 20, False),
        ('evm_version = "cancun"', 40, True),
    ],
)
def test_transaction_beyond_its_gas_limit_is_traced_with_that_limit(
    tmp_path, toml, gas, fails
):
    (tmp_path / "foundry.toml").write_text(f"[profile.default]\n{toml}")
    offset = 32 * int((gas * 10**6 * 512) ** 0.5)
    with DevChain(tmp_path) as chain:
        write_artifact(tmp_path, "Hungry", [], f"63{offset:08x}5100")
        request = {"to": chain.deploy("Hungry")}
        if not fails:
            assert chain.transact(request).gas_used > 2**24
            return
        for send in (chain.transact, partial(chain.request, "eth_sendTransaction")):
            with chain.isolated(), chain.reverts("out of gas") as caught:
                send(request)
            assert "out of gas" in caught.value.call_tree
            assert ("enable_tx_gas_limit" in str(caught.value)) == (not toml)


def test_transact_takes_a_signed_authorization_and_an_access_list(project_chain):
    owner = project_chain.accounts[1]
    signed = owner.sign_authorization({"chainId": 31337, "address": INNER, "nonce": 0})
    accessed = [{"address": OUTER, "storageKeys": [1, bytes(32)]}]
    project_chain.transact(
        {"to": owner, "authorizationList": [signed], "accessList": accessed}
    )
    assert project_chain.code_at(owner) == f"0xef0100{INNER[2:]}"


def test_events_of_different_names_iterate_in_order(project_chain):
    names = ["Opened", "Closed", "Opened"]
    abi = [{"type": "event", "name": name, "inputs": []} for name in names[:2]]
    topics = (keccak256(f"{name}()".encode()).hex() for name in names)
    project_chain.set_code(
        INNER, "0x" + "".join(f"7f{topic}5f5fa1" for topic in topics)
    )
    events = project_chain.transact({"to": INNER}, abi).events
    assert [event.event_name for event in events] == names
    assert list(events)[1:2] == events.Closed
    with pytest.raises(ValueError, match="no known ABI"):
        list(project_chain.transact({"to": INNER}, abi[:1]).events)
