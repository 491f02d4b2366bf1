"""Tests that events, errors and call trees use the ABI of the code that ran."""

import pytest

from chandlery.node.primitives.keccak import keccak256
from chandlery.testing import ArgumentError, DevChainError, Reverted
from tests.contract_testing.testing.handmade import (
    ECHO,
    REVERT_WITH_CALLDATA,
    STOP,
    creation,
    function,
    item,
    logging,
    write_artifact,
)

LOGS = logging("Deposit(uint256,uint256)")
RIGHT, SWAPPED = "uint256 assets, uint256 shares", "uint256 shares, uint256 assets"
GO = function("go", "uint256, uint256")
BANK = """
@external
def take(amount: uint256):
    assert amount < 5, "too much"

@external
@view
def rate() -> uint256:
    return 3
"""
SHOP = """
interface Bank:
    def take(amount: uint256): nonpayable
    def rate() -> uint256: view

@external
def buy(bank: Bank, count: uint256):
    rate: uint256 = staticcall bank.rate()
    extcall bank.take(count * rate)
"""


def forwarding(target, is_delegate=False):
    """Return code that passes its calldata to `target`, and passes a revert back."""
    at = str(getattr(target, "address", target))[2:]
    call = f"5f5f365f73{at}5af4" if is_delegate else f"5f5f365f5f73{at}5af1"
    start = f"365f5f37{call}"
    return f"{start}60{len(start) // 2 + 10:02x}573d5f5f3e3d5ffd5b00"


def unnamed(chain, runtime):
    """Deploy code without telling the chain which contract it is."""
    return chain.transact({"data": f"0x{creation(runtime)}"}).raw["contractAddress"]


@pytest.mark.parametrize("is_delegate", [False, True])
def test_event_is_decoded_with_the_abi_of_the_emitting_code(make, is_delegate):
    bank = make(LOGS, GO, item("event", "Deposit", RIGHT))
    front = make(forwarding(bank, is_delegate), GO, item("event", "Deposit", SWAPPED))
    [event] = front.go.transact(1000, 7).events.Deposit
    assert event == {"assets": 1000, "shares": 7}
    assert event.address == event.emitter == (front if is_delegate else bank)
    assert (front if is_delegate else bank).events.Deposit == [event]


def test_event_of_unknown_contract_is_decoded_once_abi_is_attached(
    project_chain, make, tmp_path
):
    bank = unnamed(project_chain, LOGS)
    front = make(forwarding(bank), GO, item("event", "Deposit", SWAPPED))
    receipt = front.go.transact(1000, 7)
    [event] = receipt.events.Deposit
    assert event == (1000, 7)
    with pytest.raises(AttributeError, match="no ABI is known"):
        event.assets  # noqa: B018
    with pytest.raises(TypeError, match="no ABI is known"):
        assert event != {"assets": 1000, "shares": 7}
    write_artifact(tmp_path, "Bank", [item("event", "Deposit", RIGHT)], LOGS)
    project_chain.contract("Bank", bank)
    assert receipt.events.Deposit[0].assets == 1000


def test_unregistered_contract_is_identified_by_its_bytecode(
    project_chain, make, tmp_path
):
    write_artifact(tmp_path, "Child", [item("event", "Deposit", RIGHT)], LOGS)
    front = make(forwarding(unnamed(project_chain, LOGS)), GO)
    assert front.go.transact(1000, 7).events.Deposit[0].assets == 1000


def test_redeployed_address_uses_the_abi_of_the_new_contract(project_chain, make):
    for names in (RIGHT, SWAPPED):
        with project_chain.isolated():
            bank = make(LOGS, GO, item("event", "Deposit", names))
            [event] = make(forwarding(bank), GO).go.transact(1, 2).events.Deposit
            assert event[names.split()[-1]] == 2


@pytest.mark.parametrize("is_delegate", [False, True])
def test_error_is_decoded_with_the_abi_of_the_reverting_code(make, is_delegate):
    make(STOP, item("error", "go", SWAPPED))
    bank = make(REVERT_WITH_CALLDATA, GO, item("error", "go", RIGHT))
    front = make(forwarding(bank, is_delegate), GO, item("error", "go", SWAPPED))
    for attempt in (front.go, front.go.call, lambda *a: front.go(*a, gas=99_000)):
        with pytest.raises(Reverted) as caught:
            attempt(1000, 7)
        assert caught.value.reason == "go(assets=1000, shares=7)"
        assert caught.value.emitter == (front if is_delegate else bank)
        assert "shares=1000" not in str(caught.value)


def test_unknown_custom_error_does_not_match_an_empty_reason(project_chain, make):
    box = make(REVERT_WITH_CALLDATA, GO)
    with (
        pytest.raises(AssertionError, match="unknown error"),
        project_chain.reverts(""),
    ):
        box.go(1, 2)


@pytest.mark.slow
@pytest.mark.parametrize("project_chain", [{}, {"executor": "pyevm"}], indirect=True)
def test_revert_error_shows_the_call_tree_with_arguments_and_source_lines(
    project_chain, tmp_path
):
    (tmp_path / "Bank.vy").write_text(BANK)
    (tmp_path / "Shop.vy").write_text(SHOP)
    with project_chain.isolated():
        bank, shop = project_chain.deploy("Bank"), project_chain.deploy("Shop")
        with pytest.raises(Reverted) as caught:
            shop.buy(bank, 2)
        assert "Bank.take(amount=6)" in project_chain.failures()
    expected = (
        "Shop.buy(bank=Bank, count=2) ✗",
        "Bank.rate() static → 3",
        "at Bank.vy:9 return 3",
        "Bank.take(amount=6) ✗ execution reverted: too much",
        "at Bank.vy:4",
        "at Shop.vy:9 extcall bank.take(count * rate)",
    )
    for line, part in zip(caught.value.call_tree.splitlines(), expected, strict=True):
        assert part in line
        assert line in str(caught.value)


def test_returned_bytes_compare_equal_to_hex_and_text_forms(make):
    root = "0x" + "ab" * 32
    echo = make(ECHO, function("f", "bytes32", "bytes32", "pure"))
    found = echo.f(root)
    for same in (root, root.upper(), root[2:], bytes.fromhex(root[2:])):
        assert (found == same, same == found, found != same) == (True, True, False)
    assert found != "0x" + "cd" * 32
    assert found not in (0, "latest", "", None)
    assert (echo.f(bytes(32)), echo.f(b"MKR".ljust(32, b"\0"))) == (0, "MKR")
    with pytest.raises(TypeError, match="cannot be compared"):
        assert found != "0x0"


def test_ether_strings_convert_to_wei_in_call_arguments_and_comparisons(
    project_chain, make
):
    echo = make(ECHO, function("f", "int256[]", "int256[]", "pure"))
    one, less = echo.f(["1 ether", "-1.5 gwei"])
    assert (one, less) == (10**18, -1_500_000_000) == echo.f([one, less])
    assert one == "1 ether"
    assert one not in ("latest", "", None)
    assert one * 3 - 10**18 == "2 ether" > one
    with pytest.raises(ArgumentError, match="whole number"):
        echo.f(["0.5 wei"])
    with pytest.raises(TypeError, match="cannot be compared"):
        assert one != "1 ehter"
    project_chain.request("anvil_setBalance", echo, "100 ether")
    assert project_chain.balance(echo) == "100 ether"
    overloaded = (function("f", kind, kind, "pure") for kind in ("uint256", "string"))
    assert type(make(ECHO, *overloaded).f("1 ether")) is str


def test_indexed_array_in_an_event_equals_both_the_original_list_and_its_hash(make):
    digest = keccak256((1).to_bytes(32) + (2).to_bytes(32)).hex()
    code = f"7f{digest}7f{keccak256(b'Seen(uint8[])').hex()}5f5fa2"
    desk = make(code, function("go"), item("event", "Seen", "uint8[] indexed items"))
    [event] = desk.go.transact().events.Seen
    assert event == ([1, 2],)
    assert event.items == f"0x{digest}"
    assert event.items != [2, 1]


def test_calldata_helper_matches_the_sent_transaction_input(project_chain, make):
    box = make(STOP, GO)
    sent = project_chain.w3.eth.get_transaction(box.go.transact(1, "2 gwei").hash)
    assert box.go.calldata(1, "2 gwei") == sent["input"]
    assert project_chain.last_receipt.hash == sent["hash"]
    with pytest.raises(ArgumentError, match="does not include value"):
        box.go.calldata(1, 2, value=3)


@pytest.mark.system
@pytest.mark.parametrize(
    "hardfork", [pytest.param("prague", marks=pytest.mark.long), "osaka"]
)
def test_qbft_network_executes_contracts_under_its_configured_hardfork(
    make_qbft_network, tmp_path, hardfork
):
    network = make_qbft_network(validators=1, hardfork=hardfork)
    write_artifact(tmp_path, "Zeros", [function("go")], "60011e")
    write_artifact(tmp_path, "Fee", [function("go")], "486007575f5ffd5b485f55")
    zeros, fee = (network.deploy(tmp_path / f"{n}.json") for n in ("Zeros", "Fee"))
    assert fee.go.transact().block_number <= network.w3.eth.block_number
    with network.reverts("out of gas"):
        fee.go(gas=22_000)
    with pytest.raises(DevChainError, match="one of its `accounts`"):
        fee.go(sender=zeros)
    if hardfork == "osaka":
        assert zeros.go.transact().status == 1
    else:
        with pytest.raises(Reverted, match='hardfork="osaka"'):
            zeros.go()


def test_events_of_different_types_are_unequal_despite_equal_fields(make):
    def emit(name, kind):
        declared = item("event", name, f"{kind} amount")
        box = make(logging(f"{name}({kind})"), function("go", kind), declared)
        return box.go.transact(7).events[name][0]

    paid = emit("Paid", "uint256")
    assert paid == emit("Paid", "uint256") == {"amount": 7}
    assert paid != emit("Refunded", "uint256")
    assert paid != emit("Paid", "uint8")
