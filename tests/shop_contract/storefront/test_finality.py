"""Tests of the page's finality verification against the node's, and
against forgeries.
"""

from collections.abc import Callable
from typing import Any

import pytest

from chandlery.shop_contract.artifact import event_topic
from tests.common.wording import mentions
from tests.shop_contract.storefront.conftest import ChainShop

CHECK = """
const { provenReceipt, isSame } = await load("chain/finality");
const [proof, anchor, receipt] = given;
anchor.chainId = BigInt(anchor.chainId);
try {
  const found = provenReceipt(proof, anchor);
  return [isSame(receipt, found), found.block, found.signed, found.of];
} catch (error) { return error.constructor.name + ": " + error.message; }
"""


@pytest.fixture
def sold(
    chain_shop: ChainShop,
) -> tuple[dict[str, Any], dict[str, Any], dict[str, Any]]:
    """Return the proof, trust anchor and receipt of a demo order."""
    rpc = chain_shop.rpc
    wanted = {
        "address": chain_shop.shop,
        "topics": ["0x" + event_topic("OrderPlaced").hex()],
        "fromBlock": "0x0",
    }
    transaction = rpc.call("eth_getLogs", wanted)[0]["transactionHash"]
    anchor = {
        "chainId": int(rpc.call("eth_chainId"), 16),
        "genesis": rpc.call("eth_getBlockByNumber", "0x0", False)["hash"],
        "validators": rpc.call("qbft_getValidatorsByBlockNumber", "0x0"),
    }
    receipt = rpc.call("eth_getTransactionReceipt", transaction)
    return rpc.call("qbft_getReceiptProof", transaction), anchor, receipt


def test_storefront_accepts_valid_finality_proofs_and_rejects_forgeries(
    sold: tuple[dict[str, Any], dict[str, Any], dict[str, Any]],
    in_modules: Callable[..., Any],
) -> None:
    proof, anchor, receipt = sold

    def told(**changed: Any) -> Any:
        given = {"proof": proof, "anchor": anchor, "receipt": receipt, **changed}
        return in_modules(CHECK, *given.values())

    block = int(receipt["blockNumber"], 16)
    same, number, signed, of = told()
    assert (same, number, of) == (True, block, 4)
    assert signed >= 3

    assert told(receipt={**receipt, "status": "0x0"})[0] is False
    assert told(receipt={**receipt, "logs": []})[0] is False
    strangers = [f"0x{n:040x}" for n in range(1, 5)]
    seals = told(anchor={**anchor, "validators": strangers})
    assert mentions(seals, "Unproven", "seal", "not a validator")
    assert "seal" in told(anchor={**anchor, "chainId": 1})
    wrong = proof["header"][:-2] + "00"
    assert "another block" in told(proof={**proof, "header": wrong})
    assert "Unproven" in told(proof={**proof, "proof": proof["proof"][1:]})
    assert "Unproven" in told(proof={**proof, "transactionIndex": "0x77"})
    assert "Unproven" in told(proof={**proof, "certificate": "0x" + "c0" * 9})
