"""Tests of what the vectors do not cover: events, views, and funds unrelated
to orders.
"""

from typing import Any

import pytest
from eth_hash.auto import keccak

from chandlery.shop_contract.artifact import (
    decode_event,
    decode_return_value,
    encode_call,
    load_artifact,
    revert_reason,
)
from chandlery.shop_contract.conformance import ContractAdapter
from chandlery.shop_contract.conformance.adapter import request_to_abi_tuple
from chandlery.shop_contract.conformance.runner import run_setup_steps
from chandlery.shop_contract.rules import Design, OrderRequest
from chandlery.shop_contract.rules import reasons as limits
from tests.shop_contract.calls import plain_calls
from tests.shop_contract.chain_shop import (
    PURSE,
    EvmShop,
    address_of,
)
from tests.shop_contract.evm import START_S, Evm

DAY = 86_400


PILLAR = Design(0, 0, 0)


def request(number: int, design: Design = PILLAR, **kwargs: Any) -> Any:
    fields = {"quantity": 2, "maximum_price": 2500, "delivery": b"\1\4sealed", **kwargs}
    reference = number.to_bytes(32, "big")
    return request_to_abi_tuple(OrderRequest(design, reference=reference, **fields))


@pytest.fixture
def chain() -> EvmShop:
    chain = EvmShop()
    run_setup_steps(ContractAdapter(chain))
    return chain


def name_of(address: str) -> str:
    """Return the test account's name for an address, or the address if it
    is unknown.
    """
    known = {address_of(name): name for name in ("owner", "alice", "bob", "courier")}
    return known.get(bytes.fromhex(address[2:]), address)


def events(chain: EvmShop, account: str, call: bytes, value: int = 0) -> list[Any]:
    """Send a transaction and return its events, with names in place of addresses."""
    result = chain.transact(account, call, value)
    assert result.success, revert_reason(result.output)
    found = []
    for _, topics, data in result.logs:
        decoded = decode_event(topics, data)
        assert decoded is not None
        name, fields = decoded
        named = {
            key: name_of(value) if str(value).startswith("0x") else value
            for key, value in fields.items()
        }
        found.append((name, named))
    return found


def view(chain: EvmShop, function: str, *arguments: object) -> Any:
    return ContractAdapter(chain).call_view(function, *arguments)


def word(chain: EvmShop, account: str, call: bytes, value: int = 0) -> str | None:
    result = chain.transact(account, call, value)
    assert not result.success
    return revert_reason(result.output)


def test_placing_an_order_emits_order_and_delivery_events(chain: EvmShop) -> None:
    placed = events(chain, "alice", encode_call("place", *request(5)), 2000)
    reference = (5).to_bytes(32, "big")
    assert placed == [
        (
            "OrderPlaced",
            {
                "order_id": 1,
                "buyer": "alice",
                "reference": reference,
                "shape": 0,
                "size": 0,
                "scent": 0,
                "quantity": 2,
                "total": 2000,
                "catalogue_version": 7,
                "deadline": START_S + 7 * DAY,
            },
        ),
        (
            "OrderDelivery",
            {
                "order_id": 1,
                "buyer": "alice",
                "digest": keccak(b"\1\4sealed"),
                "envelope": b"\1\4sealed",
            },
        ),
    ]


def test_order_to_the_buyers_saved_address_emits_only_the_order_placed_event(
    chain: EvmShop,
) -> None:
    profile = events(chain, "alice", encode_call("set_profile", b"\1\4home"))
    fields = {
        "account": "alice",
        "digest": keccak(b"\1\4home"),
        "envelope": b"\1\4home",
    }
    assert profile == [("ProfileChanged", fields)]
    call = encode_call("place", *request(1, delivery=b""))
    assert [name for name, _ in events(chain, "alice", call, 2000)] == ["OrderPlaced"]


def test_order_status_change_emits_an_event_with_status_caller_and_deadline(
    chain: EvmShop,
) -> None:
    chain.transact("alice", encode_call("place", *request(1)), 2000)
    moved = {"order_id": 1, "deadline": START_S + 14 * DAY, "status": 3}
    moulder = "0x" + address_of("moulder").hex()
    [(name, fields)] = events(chain, "moulder", encode_call("mould", 1))
    assert (name, {**fields, "actor": ""}) == ("OrderMoved", {**moved, "actor": ""})
    assert fields["actor"] == moulder
    shipped = {"order_id": 1, "deadline": START_S + 30 * DAY, "status": 4}
    [event] = events(chain, "courier", encode_call("ship", 1))
    assert event == ("OrderMoved", {**shipped, "actor": "courier"})
    credited, ended = events(chain, "alice", encode_call("deliver", 1))
    credit = {"account": "owner", "order_id": 1, "amount": 2000}
    assert credited == ("Credited", credit)
    final = {"order_id": 1, "status": 5, "actor": "alice", "deadline": 0}
    assert ended == ("OrderMoved", final)


@pytest.mark.parametrize(
    ("account", "function", "status"), [("alice", "cancel", 6), ("owner", "refund", 7)]
)
def test_refunds_are_credited_to_the_buyer(
    chain: EvmShop, account: str, function: str, status: int
) -> None:
    chain.transact("alice", encode_call("place", *request(1)), 2000)
    credited, ended = events(chain, account, encode_call(function, 1))
    credit = {"account": "alice", "order_id": 1, "amount": 2000}
    assert credited == ("Credited", credit)
    final = {"order_id": 1, "status": status, "actor": account, "deadline": 0}
    assert ended == ("OrderMoved", final)


def test_order_expiry_and_escrow_release_emit_events_with_the_new_status(
    chain: EvmShop,
) -> None:
    for number in (1, 2):
        chain.transact("alice", encode_call("place", *request(number)), 2000)
    chain.transact("moulder", encode_call("mould", 2))
    chain.transact("courier", encode_call("ship", 2))
    chain.wait(61 * DAY)
    _, expired = events(chain, "owner", encode_call("expire", 1))
    assert (expired[1]["status"], expired[1]["actor"]) == (8, "owner")
    credited, released = events(chain, "owner", encode_call("release", 2))
    assert credited[1]["account"] == "owner"
    assert (released[1]["status"], released[1]["deadline"]) == (5, 0)


def test_withdrawal_event_includes_account_and_recipient(chain: EvmShop) -> None:
    for number in (1, 2):
        chain.transact("alice", encode_call("place", *request(number)), 2000)
        chain.transact("alice", encode_call("cancel", number))
        call = ("withdraw",) if number == 1 else ("withdraw", chain.address("bob"))
        [event] = events(chain, "alice", encode_call(*call))
        recipient = "alice" if number == 1 else "bob"
        fields = {"account": "alice", "recipient": recipient, "amount": 2000}
        assert event == ("Withdrawn", fields)
        assert view(chain, "owed_total") == view(chain, "liabilities") == 0
    assert chain.evm.balance(address_of("alice")) == PURSE - 2000
    assert chain.evm.balance(address_of("bob")) == PURSE + 2000


def test_withdrawal_to_the_zero_address_or_the_contract_is_rejected(
    chain: EvmShop,
) -> None:
    chain.transact("alice", encode_call("place", *request(1)), 2000)
    chain.transact("alice", encode_call("cancel", 1))
    nowhere = encode_call("withdraw", bytes(20))
    assert word(chain, "alice", nowhere) == "invalid_account"
    assert word(chain, "alice", encode_call("withdraw", chain.shop)) == "payment_failed"
    assert view(chain, "owed", address_of("alice")) == 2000


def test_catalogue_and_staff_changes_emit_events(chain: EvmShop) -> None:
    added = events(chain, "owner", encode_call("add_option", 2, "cedar"))
    option = {"kind": 2, "option": 2, "name": "cedar", "catalogue_version": 8}
    assert added == [("OptionAdded", option)]
    design = {"shape": 1, "size": 0, "scent": 2}
    priced = events(chain, "owner", encode_call("set_prices", [(1, 0, 2, 55)]))
    price = {**design, "price": 55, "catalogue_version": 9}
    assert priced == [("PriceChanged", price)]
    stocked = events(chain, "owner", encode_call("adjust_stock", [(1, 0, 2, 9)]))
    assert stocked == [("StockChanged", {**design, "stock": 9})]
    taken = events(chain, "owner", encode_call("adjust_stock", [(1, 0, 2, -4)]))
    assert taken == [("StockChanged", {**design, "stock": 5})]
    sold = encode_call("place", *request(1, Design(1, 0, 2)))
    [(name, fields), _] = events(chain, "alice", sold, 2 * 55)
    assert (name, {**fields, **design}) == ("OrderPlaced", fields)
    for on in (True, False):
        paused = events(chain, "owner", encode_call("set_paused", on))
        assert paused == [("PausedSet", {"paused": on})]
        for function, event in (
            ("set_moulder", "MoulderSet"),
            ("set_courier", "CourierSet"),
        ):
            call = encode_call(function, address_of("bob"), on)
            fields = {"account": "bob", "enabled": on}
            assert events(chain, "owner", call) == [(event, fields)]


def test_two_step_ownership_transfer_emits_both_events(chain: EvmShop) -> None:
    both = {"previous_owner": "owner", "new_owner": "bob"}
    offer = encode_call("transfer_ownership", address_of("bob"))
    assert events(chain, "owner", offer) == [("OwnershipTransferStarted", both)]
    assert view(chain, "pending_owner") == "0x" + address_of("bob").hex()
    assert view(chain, "owner") == "0x" + address_of("owner").hex()
    taken = events(chain, "bob", encode_call("accept_ownership"))
    assert taken == [("OwnershipTransferred", both)]
    assert view(chain, "owner") == "0x" + address_of("bob").hex()
    assert view(chain, "pending_owner") == "0x" + bytes(20).hex()


def test_withdrawn_ownership_offer_cannot_be_accepted(chain: EvmShop) -> None:
    chain.transact("owner", encode_call("transfer_ownership", address_of("bob")))
    chain.transact("owner", encode_call("transfer_ownership", bytes(20)))
    assert word(chain, "bob", encode_call("accept_ownership")) == "not_authorized"


def test_only_the_owner_can_set_the_key_that_encrypts_delivery_addresses(
    chain: EvmShop,
) -> None:
    key = b"\x04" + bytes(range(64))
    call = encode_call("set_delivery_key", key)
    assert word(chain, "alice", call) == "not_authorized"
    assert view(chain, "delivery_key") == b""
    assert events(chain, "owner", call) == [("DeliveryKeySet", {"key": key})]
    assert view(chain, "delivery_key") == key
    later = encode_call("set_delivery_key", key[::-1])
    assert events(chain, "owner", later) == [("DeliveryKeySet", {"key": key[::-1]})]
    assert view(chain, "delivery_key") == key[::-1]


def test_order_view_returns_all_current_order_fields(chain: EvmShop) -> None:
    chain.transact("alice", encode_call("set_profile", b"\1\4home"))
    call = encode_call("place", *request(1, Design(0, 1, 1), quantity=3, delivery=b""))
    assert chain.transact("alice", call, 7500).success
    order = {
        "buyer": "0x" + address_of("alice").hex(),
        "shape": 0,
        "size": 1,
        "scent": 1,
        "quantity": 3,
        "unit_price": 2500,
        "total": 7500,
        "catalogue_version": 7,
        "placed_at": START_S,
        "status": 2,
        "deadline": START_S + 7 * DAY,
        "delivery_digest": keccak(b"\1\4home"),
    }
    assert view(chain, "order", 1) == order
    chain.transact("alice", encode_call("set_profile", b"\1\4new home"))
    assert view(chain, "order", 1)["delivery_digest"] == keccak(b"\1\4new home")
    chain.transact("alice", encode_call("redirect", 1, b"\1\4a friend"))
    redirected = {**order, "delivery_digest": keccak(b"\1\4a friend")}
    assert view(chain, "order", 1) == redirected
    chain.wait(DAY)
    chain.transact("moulder", encode_call("mould", 1))
    moulding = {**redirected, "status": 3, "deadline": START_S + 15 * DAY}
    assert view(chain, "order", 1) == moulding


def test_order_keeps_the_digest_of_its_latest_delivery_address(chain: EvmShop) -> None:
    def digest(number: int) -> bytes:
        return bytes(view(chain, "order", number)["delivery_digest"])

    chain.transact("alice", encode_call("set_profile", b"\1\4home"))
    chain.transact(
        "alice", encode_call("place", *request(1, delivery=b"\1\4work")), 2000
    )
    chain.transact("alice", encode_call("place", *request(2, delivery=b"")), 2000)
    assert (digest(1), digest(2)) == (keccak(b"\1\4work"), keccak(b"\1\4home"))
    for number in (1, 2):
        for envelope in (b"\1\4a friend", b"\1\4another friend", b"\1\4home again"):
            call = encode_call("redirect", number, envelope)
            assert events(chain, "alice", call) == [
                (
                    "OrderDelivery",
                    {
                        "order_id": number,
                        "buyer": "alice",
                        "digest": keccak(envelope),
                        "envelope": envelope,
                    },
                )
            ]
            assert digest(number) == keccak(envelope)
    # The profile's address applies only to orders that have none of their own.
    chain.transact("alice", encode_call("set_profile", b"\1\4moved"))
    assert digest(1) == digest(2) == keccak(b"\1\4home again")


def test_unknown_order_reads_as_zero_values(chain: EvmShop) -> None:
    empty = view(chain, "order", 1)
    assert empty["status"] == empty["total"] == 0
    assert view(chain, "order_of", address_of("alice"), bytes(32)) == 0


def test_orders_can_be_looked_up_by_idempotency_key_and_listed_with_pagination(
    chain: EvmShop,
) -> None:
    for number in range(1, 71):
        design = Design(0, 1, 1)
        call = encode_call("place", *request(number, design, quantity=1))
        assert chain.transact("alice", call, 2500).success
    reference = (33).to_bytes(32, "big")
    assert view(chain, "order_of", address_of("alice"), reference) == 33
    assert view(chain, "order_of", address_of("bob"), reference) == 0
    assert view(chain, "order_count") == 70
    one_by_one = [view(chain, "order", number) for number in (69, 70)]
    assert view(chain, "orders", 69, 10) == one_by_one
    assert len(view(chain, "orders", 1, 1000)) == 64
    assert len(view(chain, "orders", 2, 3)) == 3
    assert view(chain, "orders", 71, 5) == view(chain, "orders", 1, 0) == []


def test_catalogue_and_stock_are_each_readable_in_one_call(
    chain: EvmShop,
) -> None:
    assert view(chain, "catalogue") == {
        "version": 7,
        "paused": False,
        "shapes": ["pillar", "taper"],
        "sizes": ["small", "large"],
        "scents": ["none", "vanilla"],
    }
    none = {"price": 0, "stock": 0}
    first, last = {"price": 1000, "stock": 10}, {"price": 2500, "stock": 5000}
    assert view(chain, "shelf", 0) == [first, none, none, last]
    assert view(chain, "shelf", 1) == [{"price": 700, "stock": 0}, none, none, none]
    assert view(chain, "sku", 0, 1, 1) == last
    chain.transact("owner", encode_call("set_prices", [(0, 0, 1, 5), (0, 1, 0, 6)]))
    five, six = {"price": 5, "stock": 0}, {"price": 6, "stock": 0}
    assert view(chain, "shelf", 0) == [first, five, six, last]
    for missing in ((2, 0, 0), (0, 2, 0), (0, 0, 2), (0, 0, 256)):
        success, output = chain.evm.call(chain.shop, encode_call("sku", *missing))
        assert (success, revert_reason(output)) == (False, "unknown_option")
    chain.transact("owner", encode_call("set_paused", True))
    assert view(chain, "catalogue")["paused"] is view(chain, "paused") is True
    assert view(chain, "catalogue_version") == 8
    assert view(chain, "escrowed") == 0


def test_pausing_the_shop_does_not_change_escrow_or_the_number_of_orders(
    chain: EvmShop,
) -> None:
    chain.transact("alice", encode_call("place", *request(1)), 2000)
    for paused in (True, True, False, False):
        chain.transact("owner", encode_call("set_paused", paused))
        assert view(chain, "escrowed") == 2000
        assert view(chain, "order_count") == 1
        assert view(chain, "catalogue_version") == 7


def test_owner_can_claim_ether_forced_into_the_contract(chain: EvmShop) -> None:
    chain.transact("alice", encode_call("place", *request(1)), 2000)
    chain.transact("alice", encode_call("place", *request(2)), 2000)
    chain.transact("alice", encode_call("cancel", 2))
    claim = encode_call("claim_surplus")
    assert word(chain, "owner", claim) == "nothing_owed"
    code = b"\x73" + chain.shop + b"\xff"  # PUSH20 shop, SELFDESTRUCT
    chain.evm.transact(chain.address("bob"), b"", code, 77)
    assert word(chain, "alice", claim) == "not_authorized"
    credit = {"account": "owner", "order_id": 0, "amount": 77}
    assert events(chain, "owner", claim) == [("Credited", credit)]
    assert view(chain, "liabilities") == chain.evm.balance(chain.shop) == 4077
    assert word(chain, "owner", claim) == "nothing_owed"


def test_ether_sent_without_an_order_is_rejected(chain: EvmShop) -> None:
    for call in (b"", b"\x01\x02\x03\x04", encode_call("set_profile", b"x")):
        assert not chain.transact("alice", call, 5).success
    assert word(chain, "alice", b"") is None
    assert chain.evm.balance(chain.shop) == 0


@pytest.mark.parametrize("name", plain_calls("nonpayable", "view", "pure"))
def test_nonpayable_functions_revert_when_sent_ether(chain: EvmShop, name: str) -> None:
    """The payable check reverts without a reason, before any other check runs."""
    result = chain.transact("owner", plain_calls("nonpayable", "view", "pure")[name], 1)
    assert (result.success, result.output) == (False, b"")


def test_only_the_contract_functions_that_place_orders_are_payable() -> None:
    assert set(plain_calls("payable")) == {"place/7", "place_batch/1"}


def test_deployment_makes_the_deployer_owner_and_emits_an_event() -> None:
    evm = Evm()
    result = evm.transact(address_of("bob"), b"", load_artifact().bytecode)
    [(_, topics, data)] = result.logs
    owners = {"previous_owner": "0x" + bytes(20).hex()}
    owners["new_owner"] = "0x" + address_of("bob").hex()
    assert decode_event(topics, data) == ("OwnershipTransferred", owners)
    _, output = evm.call(result.created, encode_call("owner"))
    assert decode_return_value("owner", output) == owners["new_owner"]


def test_adding_a_catalogue_option_of_an_unknown_kind_reverts(chain: EvmShop) -> None:
    call = encode_call("add_option", 3, "wick")
    assert word(chain, "owner", call) == "unknown_option"


def test_contract_limits_match_the_python_rules(chain: EvmShop) -> None:
    getters = {
        "MAX_BATCH_ORDERS": "MAX_BATCH",
        "MAX_CHANGES_PER_CALL": "MAX_CHANGES",
        "MAX_DESIGN_OPTIONS_PER_KIND": "MAX_OPTIONS",
        "MAX_ENCRYPTED_ADDRESS_BYTES": "MAX_DELIVERY_BYTES",
    }
    off_chain = {"DAY_S", "PAY_WINDOW_S", "ORDER_REFERENCE_BYTES"}
    on_chain = [
        name for name in vars(limits) if name.isupper() and name not in off_chain
    ]
    assert len(on_chain) == 12
    for name in on_chain:
        value = view(chain, getters.get(name, name.removesuffix("_S")))
        assert value == getattr(limits, name), name


def test_place_batch_returns_the_first_order_id(chain: EvmShop) -> None:
    chain.transact("bob", encode_call("place", *request(1)), 2000)
    call = encode_call("place_batch", [request(1), request(2)])
    result = chain.transact("alice", call, 4000)
    assert decode_return_value("place_batch", result.output) == 2
    assert view(chain, "order_of", address_of("alice"), (2).to_bytes(32, "big")) == 3
