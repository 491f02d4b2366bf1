"""Tests that the native package and Python serialize receipts identically."""

import sys

import orjson
import pytest

from chandlery.node.chain.block import Block
from chandlery.node.chain.transaction import SET_CODE_TX_TYPE
from chandlery.node.execution.select import encode_receipts_as_json_in_rust
from chandlery.node.primitives.types import Address
from chandlery.node.rpc.formats import receipts_json
from tests.node.execution.assembler import code, initcode
from tests.node.execution.local_chain import WORDS, LocalChain, genesis_for
from tests.node.execution.signing import (
    Draft,
    address_of,
    authorization,
    legacy,
    with_access_list,
)

pytest.importorskip("chandlery_native", reason="the native executor is not installed")

from chandlery.node.execution.native import NativeExecutor

# This code emits two logs: 3 bytes with no topics, and 0 bytes with four topics.
LOGS = code(3, 0, "LOG0", 1, 2, 3, 4, 0, 0, "LOG4")
REVERTS = code(0, 0, "LOG0", 0, 0, "REVERT")


@pytest.fixture(scope="module")
def chain():
    genesis = genesis_for()
    chain = LocalChain(NativeExecutor(None, genesis), genesis)
    yield chain
    chain.executor.close()


Parts = tuple[Block, tuple[bytes, ...], list[Address]]


def block_of_all_kinds(chain: LocalChain) -> Parts:
    """Return a block, its receipts and its transactions' senders."""
    logs, reverts = chain.deploy(LOGS), chain.deploy(REVERTS)
    view = chain.view()
    a, b, c, d = (view.nonce(address_of(word)) for word in WORDS)
    signed = authorization("carol", logs, c)
    listed = Draft(logs, a + 2, access_list=[(logs, [1])])
    delegating = Draft(logs, d + 1, type=SET_CODE_TX_TYPE, authorizations=[signed])
    executed = chain.add(
        Draft(logs, a).sign("alice"),
        legacy(Draft(reverts, a + 1)).sign("alice"),
        with_access_list(listed).sign("alice"),
        Draft(data=initcode(LOGS), nonce=b).sign("bob"),
        Draft(logs, d, priority_fee=0).sign("dave"),
        delegating.sign("dave"),
    )
    block = Block.decode(chain.blocks[-1])
    senders = [address_of(word) for word in ("alice",) * 3 + ("bob", "dave", "dave")]
    return block, executed.receipts, senders


def test_native_and_python_receipt_json_match_for_all_transaction_types(chain):
    block, receipts, senders = block_of_all_kinds(chain)
    encoded = encode_receipts_as_json_in_rust(block, receipts, senders)
    assert encoded is not None
    written = orjson.loads(encoded)
    assert written == receipts_json(block, receipts, senders)
    assert [len(receipt["logs"]) for receipt in written] == [2, 0, 2, 0, 2, 2]
    assert [receipt["status"] for receipt in written].count("0x0") == 1
    assert list(written[0]) == list(receipts_json(block, receipts, senders)[0])


def test_empty_block_receipts_encode_as_empty_list(chain):
    chain.commit(chain.build([]))
    block = Block.decode(chain.blocks[-1])
    assert encode_receipts_as_json_in_rust(block, (), []) == b"[]"


def test_receipt_encoder_rejects_a_wrong_receipt_count_or_a_malformed_receipt(chain):
    block, receipts, senders = block_of_all_kinds(chain)
    with pytest.raises(ValueError, match="as many receipts"):
        encode_receipts_as_json_in_rust(block, receipts[1:], senders)
    with pytest.raises(ValueError, match="receipt 0"):
        encode_receipts_as_json_in_rust(block, (b"\x02\xc0", *receipts[1:]), senders)


def test_native_receipt_encoder_returns_none_if_rust_extension_is_not_loaded(
    chain, monkeypatch
):
    block, receipts, senders = block_of_all_kinds(chain)
    monkeypatch.delitem(sys.modules, "chandlery_native")
    assert encode_receipts_as_json_in_rust(block, receipts, senders) is None
