"""Tests of each transaction validity rule and of the error kind that it gives."""

import json
import lzma
from dataclasses import replace

import pytest

from chandlery.common.ethereum import rlp
from chandlery.node.chain.hardforks import MAX_INITCODE_BYTES
from chandlery.node.chain.transaction import (
    ACCESS_LIST_TX_TYPE,
    LEGACY_TX_TYPE,
    SET_CODE_TX_TYPE,
)
from chandlery.node.execution.executor import MAX_TRANSACTION_BYTES, ErrorKind
from chandlery.node.execution.validation import (
    DELEGATION_PREFIX,
    MAX_NONCE,
    TransactionError,
    ValidatedTransaction,
    calldata_floor_gas,
    decode_and_validate_tx,
    intrinsic_gas,
    validate_tx_stateful,
)
from chandlery.node.primitives.secp256k1 import CURVE_ORDER
from tests.node.execution.signing import (
    CHAIN_ID,
    Draft,
    address_of,
    authorization,
    number,
)
from tests.vectors import PUBLIC_VECTORS

VECTORS = PUBLIC_VECTORS / "transactions"
BOB = address_of("bob")
PLAIN = Draft(BOB, 3, value=7, data=b"\0\1", gas=50_000)


def kind_of(raw: bytes) -> ErrorKind:
    with pytest.raises(TransactionError) as caught:
        decode_and_validate_tx(raw, CHAIN_ID)
    return caught.value.kind


@pytest.mark.parametrize(
    "kind", [LEGACY_TX_TYPE, ACCESS_LIST_TX_TYPE, 2, SET_CODE_TX_TYPE]
)
def test_every_transaction_type_is_admitted_with_its_sender(kind):
    draft = replace(
        PLAIN,
        gas=60_000,
        type=kind,
        access_list=[] if kind == LEGACY_TX_TYPE else [(BOB, [1, 2])],
        authorizations=[authorization("carol", BOB, 0)]
        if kind == SET_CODE_TX_TYPE
        else [],
    )
    admitted = decode_and_validate_tx(draft.sign("alice"), CHAIN_ID)
    assert admitted.sender == address_of("alice")
    assert admitted.tx.type == kind
    assert (admitted.tx.nonce, admitted.tx.value, admitted.tx.to) == (3, 7, BOB)
    assert admitted.tx_info.max_cost == 7 + 60_000 * 10**10


@pytest.mark.parametrize(
    ("draft", "kind"),
    [
        (replace(PLAIN, chain_id=1), ErrorKind.WRONG_CHAIN),
        (replace(PLAIN, type=LEGACY_TX_TYPE, chain_id=1), ErrorKind.WRONG_CHAIN),
        (replace(PLAIN, nonce=MAX_NONCE), ErrorKind.NONCE_AT_MAXIMUM),
        (replace(PLAIN, nonce=MAX_NONCE + 1), ErrorKind.MALFORMED),
        (replace(PLAIN, priority_fee=10**10 + 1), ErrorKind.PRIORITY_ABOVE_MAX),
        (replace(PLAIN, max_fee=2**128), ErrorKind.MALFORMED),
        (replace(PLAIN, value=2**256 - 1), ErrorKind.OVERFLOW),
        (replace(PLAIN, gas=21_019), ErrorKind.INTRINSIC_GAS),
        (replace(PLAIN, data=b"\1" * 1_000, gas=60_999), ErrorKind.FLOOR_GAS),
        (replace(PLAIN, type=SET_CODE_TX_TYPE), ErrorKind.EMPTY_AUTHORIZATIONS),
        (
            replace(PLAIN, to=b"", type=SET_CODE_TX_TYPE, authorizations=[]),
            ErrorKind.MALFORMED,
        ),
        (
            Draft(data=bytes(MAX_INITCODE_BYTES + 1), gas=10**7),
            ErrorKind.INITCODE_TOO_LARGE,
        ),
        (
            Draft(BOB, data=bytes(MAX_TRANSACTION_BYTES), gas=10**7),
            ErrorKind.TOO_LARGE,
        ),
        (replace(PLAIN, to=b"\1" * 19), ErrorKind.MALFORMED),
    ],
)
def test_stateless_rule_violation_gives_expected_error_kind(draft, kind):
    assert kind_of(draft.sign("alice")) == kind


def test_gas_limit_is_checked_exactly_at_intrinsic_and_floor_cost():
    intrinsic = replace(PLAIN, gas=21_000 + 4 + 16)
    assert kind_of(replace(intrinsic, gas=intrinsic.gas - 1).sign("alice")) in (
        ErrorKind.INTRINSIC_GAS,
    )
    floor = replace(PLAIN, gas=21_000 + 10 * (1 + 4))
    decode_and_validate_tx(floor.sign("alice"), CHAIN_ID)
    below = replace(floor, gas=floor.gas - 1)
    assert kind_of(below.sign("alice")) == ErrorKind.FLOOR_GAS
    largest = Draft(data=bytes(MAX_INITCODE_BYTES), gas=10**7)
    decode_and_validate_tx(largest.sign("alice"), CHAIN_ID)


def test_intrinsic_gas_charges_for_calldata_access_lists_and_authorizations():
    creation = decode_and_validate_tx(
        Draft(data=b"\0\1" * 20, gas=10**6).sign("alice"), CHAIN_ID
    ).tx
    assert intrinsic_gas(creation) == 21_000 + 32_000 + 20 * 4 + 20 * 16 + 2 * 2
    draft = replace(
        PLAIN,
        type=SET_CODE_TX_TYPE,
        gas=10**6,
        data=b"",
        access_list=[(BOB, [1, 2]), (BOB, [])],
        authorizations=[authorization("carol", BOB, 0)],
    )
    listed = decode_and_validate_tx(draft.sign("alice"), CHAIN_ID).tx
    assert intrinsic_gas(listed) == 21_000 + 2 * 2_400 + 2 * 1_900 + 25_000
    assert calldata_floor_gas(b"\0\1") == 21_000 + 50


@pytest.mark.parametrize(
    ("raw", "kind"),
    [
        (b"", ErrorKind.MALFORMED),
        (b"\x03\xc0", ErrorKind.UNSUPPORTED_TYPE),
        (b"\x05\xc0", ErrorKind.UNSUPPORTED_TYPE),
        (b"\x00\xc0", ErrorKind.UNSUPPORTED_TYPE),
        (b"\xb8\x01", ErrorKind.UNSUPPORTED_TYPE),
        (b"\x02\xc0", ErrorKind.MALFORMED),
        (b"\xc0", ErrorKind.MALFORMED),
        (PLAIN.sign("alice") + b"\0", ErrorKind.MALFORMED),
        (PLAIN.sign("alice")[:-1], ErrorKind.MALFORMED),
        (PLAIN.sign("alice")[1:], ErrorKind.MALFORMED),
    ],
)
def test_malformed_transaction_bytes_give_expected_error_kind(raw, kind):
    assert kind_of(raw) == kind


def resigned(raw: bytes, **changes: int) -> bytes:
    """Return the transaction with a different v, r or s."""
    kind = raw[:1] if raw[0] < 0xC0 else b""
    fields = rlp.require_list(rlp.decode(raw[len(kind) :]))
    for name, value in changes.items():
        fields["vrs".index(name) - 3] = number(value)
    return kind + rlp.encode(fields)


def parts(raw: bytes) -> tuple[int, int, int]:
    fields = rlp.require_list(rlp.decode(raw[1:] if raw[0] < 0xC0 else raw))
    v, r, s = (rlp.to_int(item) for item in fields[-3:])
    return v, r, s


@pytest.mark.parametrize("kind", [LEGACY_TX_TYPE, 2])
def test_signature_with_high_s_value_is_rejected(kind):
    raw = replace(PLAIN, type=kind).sign("alice")
    v, _, s = parts(raw)
    flipped = v + 1 if v % 2 == (kind == LEGACY_TX_TYPE) else v - 1
    assert (
        kind_of(resigned(raw, v=flipped, s=CURVE_ORDER - s)) == ErrorKind.BAD_SIGNATURE
    )


@pytest.mark.parametrize(
    "changes",
    [{"r": 0}, {"s": 0}, {"r": CURVE_ORDER}, {"s": CURVE_ORDER}, {"v": 2}, {"r": 5}],
)
def test_malformed_signature_is_rejected(changes):
    raw = PLAIN.sign("alice")
    assert kind_of(resigned(raw, **changes)) == ErrorKind.BAD_SIGNATURE


@pytest.mark.parametrize(
    ("v", "kind"),
    [
        (27, ErrorKind.UNPROTECTED),
        (28, ErrorKind.UNPROTECTED),
        (0, ErrorKind.BAD_SIGNATURE),
        (34, ErrorKind.BAD_SIGNATURE),
        (37, ErrorKind.WRONG_CHAIN),
    ],
)
def test_legacy_transaction_v_must_encode_this_chain_id(v, kind):
    assert (
        kind_of(resigned(replace(PLAIN, type=LEGACY_TX_TYPE).sign("alice"), v=v))
        == kind
    )


@pytest.mark.parametrize(
    ("account", "base_fee", "gas_limit", "kind"),
    [
        ((3, 10**18, b""), 1, 49_999, ErrorKind.GAS_LIMIT_TOO_HIGH),
        ((3, 10**18, b""), 10**10 + 1, 50_000, ErrorKind.FEE_TOO_LOW),
        ((4, 10**18, b""), 1, 50_000, ErrorKind.NONCE_TOO_LOW),
        ((2, 10**18, b""), 1, 50_000, ErrorKind.NONCE_TOO_HIGH),
        ((3, 7 + 50_000 * 10**10 - 1, b""), 1, 50_000, ErrorKind.INSUFFICIENT_FUNDS),
        ((3, 10**18, b"\0"), 1, 50_000, ErrorKind.SENDER_HAS_CODE),
        ((3, 10**18, DELEGATION_PREFIX), 1, 50_000, ErrorKind.SENDER_HAS_CODE),
    ],
)
def test_stateful_rule_violation_gives_expected_error_kind(
    account, base_fee, gas_limit, kind
):
    tx = decode_and_validate_tx(PLAIN.sign("alice"), CHAIN_ID).tx
    with pytest.raises(TransactionError) as caught:
        validate_tx_stateful(tx, account, base_fee, gas_limit)
    assert caught.value.kind == kind


def test_sender_with_eip_7702_delegation_passes_stateful_validation():
    tx = decode_and_validate_tx(PLAIN.sign("alice"), CHAIN_ID).tx
    code = DELEGATION_PREFIX + BOB
    validate_tx_stateful(tx, (3, 7 + 50_000 * 10**10, code), 10**10, 50_000)


def vectors() -> list[tuple[str, dict]]:
    path = VECTORS / "transaction_tests.json.xz"
    if not path.exists():
        return []
    return list(json.loads(lzma.open(path).read()).items())


def answer_to(raw: bytes) -> ValidatedTransaction | TransactionError:
    try:
        return decode_and_validate_tx(raw, 1)
    except TransactionError as error:
        return error


def test_transaction_validation_matches_public_vectors():
    """Decoding and rejection match the vectors, except that this chain also rejects
    unprotected legacy transactions and fees above 128 bits.
    """
    if not vectors():
        pytest.skip("the public vectors are not beside the checkout")
    seen = {"refused": 0, "admitted": 0, "refused here only": 0}
    for name, case in vectors():
        expected = case["result"].get("Cancun") or case["result"].get("Shanghai")
        if expected is None:
            continue
        found = answer_to(bytes.fromhex(case["txbytes"].removeprefix("0x")))
        if isinstance(found, ValidatedTransaction):
            assert "0x" + found.sender.hex() == expected["sender"], name
            assert "0x" + found.tx.hash.hex() == expected["hash"], name
            assert intrinsic_gas(found.tx) == int(expected["intrinsicGas"], 16), name
            seen["admitted"] += 1
        elif "exception" in expected:
            seen["refused"] += 1
        else:
            assert found.kind == ErrorKind.UNPROTECTED or "128" in str(found), name
            seen["refused here only"] += 1
    assert seen == {"refused": 158, "admitted": 15, "refused here only": 35}
