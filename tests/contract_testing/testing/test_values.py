"""Tests that values survive ABI encoding and compare as users expect."""

import copy
import pickle
from unittest.mock import ANY

import pytest
from eth_account import Account
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from chandlery.contract_testing.sources.interfaces import AbiEntry
from chandlery.contract_testing.sources.vyper import make_abi_only_contract
from chandlery.contract_testing.testing.abi import make_struct
from chandlery.contract_testing.testing.comparable import (
    AmountComparableInt,
    HexComparableBytes,
    HexString,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.testing import ArgumentError, Contract
from tests.contract_testing.testing.handmade import (
    ECHO,
    REVERT_WITH_CALLDATA,
    STOP,
    function,
    item,
    logging,
    parameters,
    returning,
    write_artifact,
)

LOWER = "0x" + "ab" * 20
ADDRESSES = st.binary(min_size=20, max_size=20).map(lambda raw: f"0x{raw.hex()}")
ATOMS = {
    "bool": st.booleans(),
    "address": ADDRESSES,
    "string": st.text() | ADDRESSES,
    "bytes": st.binary(),
    **{f"bytes{n}": st.binary(min_size=n, max_size=n) for n in (1, 20, 32)},
    **{f"uint{n}": st.integers(0, 2**n - 1) for n in (8, 160, 256)},
    **{f"int{n}": st.integers(-(2 ** (n - 1)), 2 ** (n - 1) - 1) for n in (8, 256)},
}
NAMES = st.sampled_from(["", "a", "from", "_to", "count", "values", "keys", "value"])


def tuple_of(parts):
    kind = {"type": "tuple", "components": [{**k, "name": n} for n, (k, _) in parts]}
    return kind, st.tuples(*(values for _, (_, values) in parts))


def array_of(inner, length):
    kind, values = inner
    items = st.lists(values, min_size=length or 0, max_size=length or 3)
    return {**kind, "type": f"{kind['type']}[{length or ''}]"}, items


TYPES = st.recursive(
    st.sampled_from([({"type": kind}, values) for kind, values in ATOMS.items()]),
    lambda inner: (
        st.lists(st.tuples(NAMES, inner), min_size=1, max_size=3).map(tuple_of)
        | st.builds(array_of, inner, st.sampled_from([None, 1, 2]))
    ),
    max_leaves=6,
)


@pytest.mark.slow
@given(st.data())
@settings(max_examples=150, suppress_health_check=list(HealthCheck))
def test_random_abi_values_round_trip_through_calls_events_and_errors(
    project_chain, data
):
    chain = project_chain
    parts = data.draw(st.lists(st.tuples(NAMES, TYPES), min_size=1, max_size=3))
    kind, strategy = tuple_of(parts)
    inputs, values = kind["components"], data.draw(strategy)
    abi = [function("echo", inputs, inputs), item("event", "Seen", inputs)]
    abi.append(item("error", "echo", inputs))
    made = make_abi_only_contract("Echo", tuple(abi))
    chain.sources.add([made])
    echo, failing = (Contract(chain, f"0x{n * 40}", made) for n in "78")
    code = logging(AbiEntry.from_json(abi[1]).signature) + ECHO
    chain.request("anvil_setCode", echo, f"0x{code}")
    chain.request("anvil_setCode", failing, f"0x{REVERT_WITH_CALLDATA}")

    expected = values[0] if len(values) == 1 else values
    assert echo.echo.call(*values) == expected
    assert echo.echo(*values) == expected
    [event] = echo.events.Seen
    assert event == values
    with chain.reverts("echo", *values) as caught:
        failing.echo(*values)
    assert caught.value.arguments == values
    assert echo.echo.call(*caught.value.arguments) == expected


def test_returned_address_compares_equal_to_its_account_or_contract_object(
    project_chain, make
):
    vault = make(returning("33"), function("caller", "", "address", "view"))
    me, other = project_chain.accounts[:2]
    for owner in (me, vault):
        found = vault.caller(sender=owner)
        for same in (owner, owner.address, str(owner.address), owner.address.lower()):
            assert (found == same, same == found) == (True, True)
            assert (found != same, same != found) == (False, False)
        assert (found == other, found != other, other != found) == (False, True, True)
        assert len({found, owner, owner.address, str(found)}) == 1
    assert me == Account.from_key(me.key) == me
    assert pickle.loads(pickle.dumps(found)) == copy.copy(vault) == vault


def test_string_result_that_looks_like_an_address_stays_a_string(make):
    echo = make(ECHO, function("text", "string", "string", "pure"))
    assert type(echo.text(LOWER)) is str
    assert echo.text(LOWER) == LOWER
    assert echo.text("\udcff").encode(errors="surrogateescape") == b"\xff"


def test_structs_and_named_results_are_read_by_name_and_position(project_chain, make):
    parts = parameters("address from, uint8 _count, uint8")
    kinds = [{"type": "tuple", "name": "entry", "components": parts}]
    kinds += parameters("uint8[] index")
    echo = make(ECHO, function("echo", kinds, kinds, "pure"))
    me = project_chain.accounts[0]
    found = echo.echo({"from": me, "_count": 1, "_2": 2}, index=(3, 4))
    assert found.entry is found[0] is found["entry"]
    assert (found.entry["from"], found.entry._count, found.entry[2]) == (me, 1, 2)
    assert found.index == [3, 4] == list(found[1])
    assert dict(found.entry) == {"from": me, "_count": 1, "_2": 2} == found.entry
    assert found._asdict()["entry"] == pickle.loads(pickle.dumps(found.entry))
    with pytest.raises(AttributeError, match="entry, index"):
        found.missing  # noqa: B018


def test_overloaded_events_are_listed_by_name_or_by_signature(make):
    one, two = "Paused(uint256)", "Paused(uint256,uint256)"
    desk = make(
        logging(one) + logging(two),
        function("go", "uint256, uint256"),
        item("event", "Paused", "uint256 values"),
        item("event", "Paused", "uint256, uint256"),
    )
    receipt = desk.go.transact(1, 2)
    assert desk.events.Paused == receipt.events.Paused == [{"values": 1}, (1, 2)]
    assert desk.events[one][0].values == 1
    assert [(event[0], event._1) for event in desk.events[two]] == [(1, 2)]


def test_anonymous_event_is_decoded_only_if_unambiguous(make):
    go, note = function("go", "uint256"), item("event", "Note", "uint256 n")
    code = logging() + logging("Note(uint256)")
    quiet = item("event", "Quiet", "uint256 n", anonymous=True)
    desk = make(code, go, note, quiet)
    desk.go(7)
    assert desk.events.Quiet == [{"n": 7}] == desk.events.Note
    twins = make(code, go, quiet, {**quiet, "name": "Twin"})
    twins.go(7)
    with pytest.raises(ValueError, match=r"Quiet.* or Twin"):
        twins.events.Quiet  # noqa: B018


def test_indexed_event_fields_compare_equal_to_original_values(project_chain, make):
    topic, name = keccak256(b"Named(address,string)").hex(), keccak256(b"Ann").hex()
    event = item("event", "Named", "address indexed who, string indexed name")
    desk = make(f"7f{name}337f{topic}5f5fa3", function("go"), event)
    desk.go()
    assert desk.events.Named == [(project_chain.accounts[0], "Ann")]
    assert desk.events.Named[0].name != "Bob"
    assert desk.events.Named[0].name.hex() == name


def test_abi_parameters_may_be_named_sender_value_or_self(
    project_chain, make, tmp_path
):
    kinds = "address sender, uint256 value, uint256 self"
    echo = make(
        ECHO, function("f", kinds, kinds), function("pay", kinds, "", "payable")
    )
    friend = project_chain.accounts[1]
    assert echo.f(sender=LOWER, value=5, self=6) == (LOWER, 5, 6)
    assert echo.f.transact(LOWER, 5, 6, sender=friend).raw["from"] == friend
    with pytest.raises(ArgumentError, match="by position"):
        echo.pay(LOWER, value=5, self=6)
    echo.pay(LOWER, 5, 6, value=9)
    assert project_chain.balance(echo) == 9
    write_artifact(tmp_path, "Token", [item("constructor", "", "string name")], STOP)
    project_chain.deploy("Token", name="Gold")
    sent = project_chain.request(
        "eth_getTransactionByHash", project_chain.last_receipt.hash
    )
    assert b"Gold".hex() in sent["input"]


def test_functions_with_underscore_or_reserved_names_can_be_called(make):
    names = ("_name", "abi")
    seven = make(returning("6007"), *(function(n, "", "uint8", "view") for n in names))
    assert seven._name() == seven["abi"]() == 7


@pytest.mark.parametrize(
    ("kind", "value", "cause"),
    [
        ("uint8", 256, "out of range"),
        ("uint8", -1, "out of range"),
        ("uint8", True, "an int"),
        ("uint256", 1e18, "an int"),
        ("bool", 1, "a bool"),
        ("string", b"x", "a str"),
        ("bytes", "text", "hex digits"),
        ("bytes32", b"short", "32 bytes"),
        ("address", "0x12", "an address"),
        ("address", "0x" + "Ab" * 20, "checksum"),
        ("uint8[2]", [1], "2 items"),
        ("uint8[]", b"\1", "a list"),
        ("uint8[][]", [[1], [2, 300]], r"x\[1\]\[1\]"),
    ],
)
def test_invalid_argument_error_names_the_argument_and_cause(make, kind, value, cause):
    with pytest.raises(ArgumentError, match=cause) as caught:
        make(STOP, function("f", f"{kind} x")).f(value)
    assert "argument x" in str(caught.value)


@pytest.mark.parametrize(
    ("arguments", "named", "cause"),
    [
        ((), {}, "missing argument x"),
        ((1, 2), {}, "expected 1 arguments"),
        ((1,), {"x": 1}, "twice"),
        ((1,), {"valeu": 1}, "valeu; did you mean 'value'"),
        ((1,), {"value": "0.5 wei"}, "whole number"),
        ((1,), {"value": "-1 ether"}, "is negative"),
        ((1,), {"value": 1.5}, "not an amount"),
        ((1,), {"gas": "much"}, "gas="),
        ((1,), {"sender": "me"}, "not an address"),
    ],
)
def test_functions_and_constructors_reject_unexpected_arguments(
    project_chain, make, tmp_path, arguments, named, cause
):
    f = make(STOP, function("f", "uint8 x")).f
    write_artifact(tmp_path, "Box", [item("constructor", "", "uint8 x")], STOP)
    for attempt in (f, f.call, lambda *a, **k: project_chain.deploy("Box", *a, **k)):
        with pytest.raises(ArgumentError, match=cause):
            attempt(*arguments, **named)


def test_function_overload_is_chosen_by_argument_type_and_raises_if_ambiguous(
    project_chain, make
):
    kinds = ("address", "string", "uint8")
    echo = make(ECHO, *(function("f", kind, kind, "pure") for kind in kinds))
    assert (echo.f(7), echo.f("text"), echo.f(echo)) == (7, "text", echo)
    with pytest.raises(ArgumentError, match=r"f\(address\) and f\(string\)"):
        echo.f(LOWER)
    assert echo["f(string)"](LOWER) == LOWER
    with pytest.raises(AttributeError, match="no function"):
        echo["f(bool)"]


def test_using_an_uncalled_getter_as_a_value_raises_type_error(make):
    vault = make(returning("5f"), function("paused", "", "bool", "view"))
    with pytest.raises(TypeError, match="call it"):
        assert vault.paused
    with pytest.raises(TypeError, match="call it"):
        assert vault.paused != 0


def test_abi_values_still_compare_equal_to_strings_after_slicing_or_modulo():
    output = HexComparableBytes.fromhex("08c379a000ff")
    assert output[:4] == "0x08c379a0"
    assert (output[4:], output[-1]) == (b"\0\xff", 255)
    assert AmountComparableInt(25 * 10**17) % 10**18 == "0.5 ether"


def test_transaction_hash_compares_equal_to_mock_any():
    digest = HexString("0x12ab")
    assert (digest == ANY, digest != ANY) == (True, False)
    assert digest == b"\x12\xab"
    assert digest not in (None, "text", 0x12AB)


def test_in_operator_finds_a_struct_string_field_that_starts_with_a_digit():
    order = make_struct(("price", "title"), (AmountComparableInt(10**18), "3 candles"))
    assert "3 candles" in order
    assert "4 candles" not in order
    assert "1 ether" in order
    assert 10**18 in order
