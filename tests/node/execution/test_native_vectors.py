"""Runs all public state tests and raw transaction vectors on the native executor.

Blob transactions run too: this chain never includes them, but the VM supports them.
"""

import json
import lzma
from collections.abc import Iterable
from typing import Any

import pytest

from chandlery.node.primitives.secp256k1 import PrivateKey
from tests.node.execution.state_vectors import cases, to_bytes
from tests.vectors import PUBLIC_VECTORS

native = pytest.importorskip(
    "chandlery_native", reason="the native executor is not installed"
)

VECTORS = PUBLIC_VECTORS
TRANSACTIONS = VECTORS / "transactions/transaction_tests.json.xz"
STATE_TESTS = 1_286
REFUSED_HERE = {
    "ttEIP1559/GasLimitPriceProductOverflowtMinusOne": "malformed",
    "ttGasPrice/TransactionWithHighGasPrice": "malformed",
    "ttVValue/V_equals38": "malformed",
    "ttValue/TransactionWithHighValue": "overflow",
}
"""Cases that are valid on Ethereum but rejected here, where fees are limited to 128
bits and nobody can own such amounts.
"""


def run_state_test(
    pre: dict[str, Any], env: dict[str, Any], tx: dict[str, Any], fork: str
) -> tuple[str, str, str]:
    """Return the state root, the logs hash and the rejection reason (empty if none)."""
    sender = PrivateKey(to_bytes(tx["secretKey"])).address
    tx = {**tx, "sender": "0x" + sender.hex()}
    texts = (json.dumps(part) for part in (pre, env, tx))
    root, logs, refused = native.run_state_test(*texts, fork)
    return "0x" + root.hex(), "0x" + logs.hex(), refused


def test_all_public_state_test_vectors_are_present():
    if not cases():
        pytest.skip("the public vectors are not beside the checkout")
    assert len(cases()) == STATE_TESTS


def by_folder(names: Iterable[str]) -> list[str]:
    """Return the fixture folders. One test per folder is cheaper than one per case."""
    return sorted({name.rsplit("/", 1)[0] for name in names})


@pytest.mark.parametrize("folder", by_folder(case["id"] for case in cases()))
def test_native_executor_passes_public_state_tests(folder):
    wrong = {}
    for case in cases():
        if by_folder([case["id"]]) == [folder]:
            expect = case["expect"]
            expected = expect["state_root"], expect["logs_hash"], "exception" in expect
            root, logs, refused = run_state_test(
                case["pre"], case["env"], case["tx"], case["fork"]
            )
            if (root, logs, bool(refused)) != expected:
                wrong[case["id"]] = root, logs, refused
    assert wrong == {}


def test_adding_an_account_to_a_state_test_vector_changes_the_post_state_root():
    """One more wei in `pre` changes the result, so the adapter does use its input."""
    case = next((case for case in cases() if "exception" not in case["expect"]), None)
    if case is None:
        pytest.skip("the public vectors are not beside the checkout")
    pre = {**case["pre"], "0x" + "77" * 20: {"balance": "0x1"}}
    root, _, _ = run_state_test(pre, case["env"], case["tx"], case["fork"])
    assert root != case["expect"]["state_root"]


def raw_transactions() -> dict[str, Any]:
    if not TRANSACTIONS.exists():
        return {}
    with lzma.open(TRANSACTIONS, "rt") as text:
        found: dict[str, Any] = json.load(text)
    return {name: case for name, case in found.items() if case["result"]}


def judge(name: str, case: dict[str, Any]) -> tuple[Any, Any]:
    """Return the expected and the actual result for a raw transaction."""
    expect = case["result"].get("Cancun") or case["result"]["Shanghai"]
    found = native.inspect_transaction(to_bytes(case["txbytes"]), 1)
    if "exception" in expect:
        return str, type(found[1])
    if name in REFUSED_HERE:
        return REFUSED_HERE[name], found[1]
    digest, sender, gas = found
    expected = expect["hash"], expect["sender"].lower(), int(expect["intrinsicGas"], 16)
    return expected, ("0x" + digest.hex(), "0x" + sender.hex(), gas)


def test_raw_transaction_validation_matches_public_vectors():
    verdicts = {name: judge(name, case) for name, case in raw_transactions().items()}
    if not verdicts:
        pytest.skip("the public vectors are not beside the checkout")
    assert {name: two for name, two in verdicts.items() if two[0] != two[1]} == {}
