"""Blob transactions (EIP-4844) on a dev chain, on both executors."""

from functools import cache
from typing import Any

import pytest
from eth_account import Account
from eth_account.typed_transactions import base

from chandlery.contract_testing.devchain.blobs import BLOB_BYTES, Sidecar
from chandlery.node.chain.hardforks import GAS_PER_BLOB
from chandlery.testing import DevChain
from tests.contract_testing.devchain.asking import GWEI, Asked, Asker, dev_chain

pytestmark = pytest.mark.slow  # The first blob loads the KZG trusted setup.

KEY = "0xac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80"
AT = "0x" + "77" * 20
KEEPS_BLOB = "0x5f495f554a60015500"
"""Code that stores the first BLOBHASH in slot 0 and BLOBBASEFEE in slot 1."""
BLOB = "0x" + "00" * BLOB_BYTES
SOME_HASH = "0x01" + "5a" * 31
RICH = "0x" + "ab" * 20


@cache
def signed_with_a_blob() -> Any:
    """Sign a blob transaction as web3.py users do. The trusted setup is cached, because
    eth-account otherwise spends seconds reloading it at each step.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(base, "load_trusted_setup", cache(base.load_trusted_setup))
        fields = {
            "type": 3,
            "chainId": 31337,
            "nonce": 0,
            "to": AT,
            "value": 0,
            "gas": 200_000,
            "maxFeePerGas": 9 * GWEI,
            "maxPriorityFeePerGas": GWEI,
            "maxFeePerBlobGas": GWEI,
        }
        return Account.from_key(KEY).sign_transaction(fields, blobs=[bytes(BLOB_BYTES)])


async def in_the_name_of_somebody(ask: Asker, blobs: int, **fields: Any) -> Any:
    """Send an impersonated blob transaction without blob data and return
    its receipt.
    """
    await ask("anvil_impersonateAccount", RICH)
    await ask("anvil_setBalance", RICH, hex(10**24))
    hashes = {"blobVersionedHashes": [SOME_HASH] * blobs}
    return await ask.send(**{"from": RICH, "to": AT, **hashes, **fields})


@pytest.mark.long
def test_web3_sends_a_transaction_with_a_blob(executor: str) -> None:
    signed = signed_with_a_blob()
    with DevChain(executor=executor) as chain:
        w3 = chain.w3()
        chain.request("anvil_setCode", AT, KEEPS_BLOB)
        before = w3.eth.get_balance(w3.eth.accounts[0])
        sent = w3.eth.send_raw_transaction(signed.raw_transaction)
        receipt: Any = w3.eth.get_transaction_receipt(sent)
        assert (receipt["status"], receipt["type"]) == (1, 3)
        assert (receipt["blobGasUsed"], receipt["blobGasPrice"]) == (GAS_PER_BLOB, 1)
        shown: Any = w3.eth.get_transaction(sent)
        [versioned] = shown["blobVersionedHashes"]
        assert shown["maxFeePerBlobGas"] == GWEI
        assert w3.eth.get_storage_at(AT, 0) == versioned
        assert int.from_bytes(w3.eth.get_storage_at(AT, 1), "big") == 1
        paid = receipt["gasUsed"] * receipt["effectiveGasPrice"] + GAS_PER_BLOB
        assert w3.eth.get_balance(w3.eth.accounts[0]) == before - paid
        [listed] = chain.request("eth_getBlockReceipts", "latest")
        assert listed["blobGasUsed"] == hex(GAS_PER_BLOB)
        traced = chain.request("debug_traceTransaction", sent.to_0x_hex())
        assert traced["gas"] == receipt["gasUsed"]


def test_blob_transaction_with_invalid_kzg_proof_is_rejected(executor: str) -> None:
    raw = bytes(signed_with_a_blob().raw_transaction)
    at = raw.index(bytes(1_000)) + 500
    with DevChain(executor=executor) as chain:
        for changed, why in (
            (raw[:at] + b"\x01" + raw[at + 1 :], "invalid KZG proof"),
            (raw[:-1] + bytes((raw[-1] ^ 1,)), "invalid KZG proof"),
            (raw[:-1], "not decodable"),
        ):
            with pytest.raises(Exception, match=why):
                chain.request("eth_sendRawTransaction", "0x" + changed.hex())


async def test_dev_accounts_sign_and_send_blobs_in_anvil_format() -> None:
    made = Sidecar.from_blobs([bytes(BLOB_BYTES)])
    parts = {
        "commitments": ["0x" + each.hex() for each in made.commitments],
        "proofs": ["0x" + each.hex() for each in made.proofs],
    }
    [versioned] = made.versioned_hashes
    async with dev_chain() as ask:
        for more in ({}, parts, {"blobVersionedHashes": ["0x" + versioned.hex()]}):
            receipt = await ask.send(to=AT, blobs=[BLOB], **more)
            assert receipt["blobGasUsed"] == hex(GAS_PER_BLOB)
            sent = await ask("eth_getTransactionByHash", receipt["transactionHash"])
            assert sent["blobVersionedHashes"] == ["0x" + versioned.hex()]
        with pytest.raises(Asked, match="do not match the blobs"):
            await ask.send(to=AT, blobs=[BLOB], blobVersionedHashes=[SOME_HASH])
        with pytest.raises(Asked, match="without its blobs"):
            await ask.send(to=AT, blobVersionedHashes=[SOME_HASH])
        with pytest.raises(Asked, match="has 1 bytes, not 131072"):
            await ask.send(to=AT, blobs=["0x00"])
        request = {"from": ask.accounts[0], "to": AT, "blobs": [BLOB]}
        signed = await ask("eth_signTransaction", request)
        sent = await ask("eth_sendRawTransaction", signed["raw"])
        assert sent == signed["tx"]["hash"]


async def test_blob_base_fee_rises_with_full_blocks_and_falls_with_empty_ones() -> None:
    async with dev_chain(hardfork="cancun") as ask:
        for _ in range(60):
            receipt = await in_the_name_of_somebody(ask, 6)
        block = await ask.block()
        assert int(block["blobGasUsed"], 16) == 6 * GAS_PER_BLOB
        assert int(block["excessBlobGas"], 16) == 59 * 3 * GAS_PER_BLOB
        price = int(receipt["blobGasPrice"], 16)
        assert price == int(2.718281828 ** (59 * 3 * GAS_PER_BLOB / 3_338_477)) > 900
        history = await ask("eth_feeHistory", "0x2", "latest", [])
        assert history["baseFeePerBlobGas"][1:] == [
            hex(price),
            await ask("eth_blobBaseFee"),
        ]
        assert history["blobGasUsedRatio"] == [1.0, 1.0]
        with pytest.raises(Asked, match="max fee per blob gas less than block blob"):
            await in_the_name_of_somebody(ask, 1, maxFeePerBlobGas="0x1")
        await ask("anvil_mine", "0x64")
        assert await ask("eth_blobBaseFee") == "0x1"


async def test_blobs_over_the_block_limit_wait_for_the_next_block() -> None:
    async with dev_chain(automine=False) as ask:
        await ask("anvil_impersonateAccount", RICH)
        await ask("anvil_setBalance", RICH, hex(10**24))
        for count in (5, 4, 1):
            request = {"from": RICH, "to": AT, "gas": "0x10000"}
            request["blobVersionedHashes"] = [SOME_HASH] * count
            await ask("eth_sendTransaction", request)
        for expected in (9, 1):
            await ask("evm_mine")
            used = int((await ask.block())["blobGasUsed"], 16)
            assert used == expected * GAS_PER_BLOB


@pytest.mark.parametrize(("fork", "most"), [("cancun", 6), ("prague", 9), ("osaka", 6)])
async def test_blob_count_per_transaction_is_limited_by_hardfork(
    fork: str, most: int
) -> None:
    async with dev_chain(hardfork=fork) as ask:
        assert (await in_the_name_of_somebody(ask, most))["status"] == "0x1"
        with pytest.raises(Asked, match="too many blobs in transaction"):
            await in_the_name_of_somebody(ask, most + 1)
        with pytest.raises(Asked, match="missing blob hashes"):
            await in_the_name_of_somebody(ask, 0, type="0x3")
        wrong = ["0x02" + "00" * 31]
        with pytest.raises(Asked, match="invalid hash version"):
            await in_the_name_of_somebody(ask, 1, blobVersionedHashes=wrong)
        schedule = (await ask("eth_config"))["current"]["blobSchedule"]
        assert schedule["max"] == (6 if fork == "cancun" else 9)


async def test_blobhash_returns_the_versioned_hashes_of_the_call() -> None:
    async with dev_chain() as ask:
        await ask("anvil_setCode", AT, "0x5f495f5260205ff3")
        request = {"to": AT, "blobVersionedHashes": [SOME_HASH]}
        assert await ask("eth_call", request, "latest") == SOME_HASH
        assert int(await ask("eth_estimateGas", request), 16) > 21_000
        found = await ask("eth_createAccessList", request, "latest")
        assert "error" not in found
        asked = {"blockStateCalls": [{"calls": [request]}]}
        [block] = await ask("eth_simulateV1", asked, "latest")
        assert block["calls"][0]["returnData"] == SOME_HASH
        assert block["blobGasUsed"] == hex(GAS_PER_BLOB)


async def test_blob_transaction_resent_after_evm_revert_has_the_same_hash() -> None:
    async with dev_chain(hardfork="prague") as ask:
        kept = await ask("evm_snapshot")
        first = await in_the_name_of_somebody(ask, 9)
        await in_the_name_of_somebody(ask, 9)
        expected = await ask.block()
        assert await ask("evm_revert", kept)
        again = await in_the_name_of_somebody(ask, 9)
        assert again["transactionHash"] == first["transactionHash"]
        await in_the_name_of_somebody(ask, 9)
        assert (await ask.block())["excessBlobGas"] == expected["excessBlobGas"]


async def test_blob_transactions_are_rejected_before_cancun() -> None:
    async with dev_chain(hardfork="shanghai") as ask:
        for request in ({"blobVersionedHashes": [SOME_HASH]}, {"blobs": [BLOB]}):
            with pytest.raises(Asked, match="transaction type not supported"):
                await ask.send(to=AT, **request)
        with pytest.raises(Asked, match="transaction type not supported"):
            await ask("eth_sendRawTransaction", "0x0300")
