"""Tests of transaction encoding, and that rejection messages match geth's."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
from eth_account import Account

from chandlery.node.chain.transaction import decode_transaction
from chandlery.node.config import RpcConfig
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import recover_signer_address
from chandlery.node.rpc.signing import encode_signed_transaction, signing_payload
from tests.contract_testing.devchain.asking import GWEI, Asked, Asker, dev_chain
from tests.contract_testing.devchain.conftest import executor

KEY = "0x" + "42" * 32
BASE = {"to": "0x" + "11" * 20, "nonce": 3, "gas": 50_000, "value": 7, "data": "0x0102"}
FEES = {"maxFeePerGas": 9, "maxPriorityFeePerGas": 2}
BLOB_HASH = "0x01" + "00" * 31
ACCESS = [{"address": "0x" + "22" * 20, "storageKeys": ["0x" + "00" * 32]}]


def authorization() -> Any:
    fields = {"chainId": 5, "address": "0x" + "33" * 20, "nonce": 1}
    return Account.from_key(KEY).sign_authorization(fields)


@pytest.mark.parametrize(
    "fields",
    [
        {"gasPrice": 9},
        {"gasPrice": 9, "to": "", "data": "0x00"},
        {"type": 1, "gasPrice": 9, "accessList": ACCESS},
        {"type": 2, **FEES, "accessList": ACCESS},
        {"type": 3, **FEES, "maxFeePerBlobGas": 5, "blobVersionedHashes": [BLOB_HASH]},
        {"type": 4, **FEES, "authorizationList": [authorization()]},
    ],
)
def test_signed_transaction_reencodes_to_the_same_bytes(fields: dict[str, Any]) -> None:
    account = Account.from_key(KEY)
    signed = account.sign_transaction({**BASE, "chainId": 5, **fields})
    raw = bytes(signed.raw_transaction)
    tx = decode_transaction(raw)
    assert encode_signed_transaction(tx, tx.y_parity, tx.r, tx.s) == raw
    words = tx.r.to_bytes(32, "big") + tx.s.to_bytes(32, "big") + bytes((tx.y_parity,))
    sender = recover_signer_address(keccak256(signing_payload(tx)), words)
    assert "0x" + sender.hex() == account.address.lower()


# Calls and transactions are rejected for the right reason, with geth's message.

__all__ = ["executor"]

AT, STRANGER = "0x" + "77" * 20, "0x" + "78" * 20
TOO_LARGE_CODE = "0x620060015ff3"  # returns 24,577 bytes of code
TELLS_PRICE = "0x3a5f5260205ff3"  # GASPRICE
TELLS_SIZE = "0x365f5260205ff3"  # CALLDATASIZE
TELLS_BLOB = "0x5f495f5260205ff3"  # BLOBHASH
ENDLESS = "0x5b5f56"
CALLS = ("eth_call", "eth_estimateGas", "eth_createAccessList", "debug_traceCall")


@pytest.fixture
async def ask() -> AsyncIterator[Asker]:
    async with dev_chain() as asker:
        yield asker


async def refusal(ask: Asker, method: str, *params: Any) -> str:
    with pytest.raises(Asked) as refused:
        await ask(method, *params)
    return str(refused.value)


async def test_oversized_contract_fails_with_max_code_size_error(
    ask: Asker,
    executor: str,
) -> None:
    creation = {"from": ask.accounts[0], "data": TOO_LARGE_CODE}
    for method in ("eth_call", "eth_estimateGas", "eth_sendTransaction"):
        said = await refusal(ask, method, creation)
        assert said.startswith("max code size exceeded")
        assert "--code-size-limit" in said
    listed = await ask("eth_createAccessList", creation)
    assert listed["error"] == "max code size exceeded"
    receipt = await ask.send(data=TOO_LARGE_CODE, gas="0x989680")
    [row] = await ask("trace_transaction", receipt["transactionHash"])
    assert (receipt["status"], row["error"]) == ("0x0", "max code size exceeded")


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        (0x01, "assert(false)"),
        (0x11, "arithmetic underflow or overflow"),
        (0x32, "out-of-bounds access of an array or bytesN"),
        (0x99, "unknown panic code: 0x99"),
    ],
)
async def test_solidity_panic_reason_is_decoded_in_call_simulate_and_trace(
    ask: Asker, code: int, reason: str
) -> None:
    await ask("anvil_setCode", AT, f"0x634e487b715f5260{code:02x}6020526024601cfd")
    data = f"0x4e487b71{code:064x}"
    with pytest.raises(Asked) as reverted:
        await ask("eth_call", {"to": AT})
    said = {"code": 3, "message": f"execution reverted: {reason}", "data": data}
    assert (str(reverted.value), reverted.value.data) == (said["message"], data)
    calls = {"blockStateCalls": [{"calls": [{"to": AT}]}]}
    assert (await ask("eth_simulateV1", calls))[0]["calls"][0]["error"] == said
    trace = await ask("debug_traceCall", {"to": AT}, "latest", {"tracer": "callTracer"})
    assert trace["revertReason"] == reason


async def test_maximum_value_transfer_fails_with_insufficient_funds(ask: Asker) -> None:
    request = {"to": AT, "value": hex(2**256 - 1), "gas": "0x5208"}
    sender = {"from": ask.accounts[0]}
    for method in ("eth_sendTransaction", "eth_estimateGas", "eth_call"):
        said = await refusal(ask, method, {**sender, **request})
        assert said.startswith("insufficient funds for gas * price + value"), method


async def test_unknown_unfunded_sender_gets_no_signer_error_not_insufficient_funds(
    ask: Asker,
) -> None:
    request = {"from": STRANGER, "to": AT, "value": "0x1"}
    for method in ("eth_sendTransaction", "eth_signTransaction"):
        assert (await refusal(ask, method, request)).startswith("no signer available")
    await ask("anvil_impersonateAccount", STRANGER)
    said = await refusal(ask, "eth_sendTransaction", request)
    assert said.startswith("insufficient funds")


@pytest.mark.parametrize(
    "data", [{"input": None, "data": "0x1234"}, {"input": "0x1234", "data": "0X1234"}]
)
async def test_calldata_is_accepted_as_data_or_input_if_they_agree(
    ask: Asker, data: dict[str, Any]
) -> None:
    await ask("anvil_setCode", AT, TELLS_SIZE)
    if data["input"]:
        data = {**data, "data": data["data"].lower()}
    assert int(await ask("eth_call", {"to": AT, **data}), 16) == 2
    said = await refusal(ask, "eth_call", {"to": AT, "input": "0x1234", "data": "0x"})
    assert said == 'both "data" and "input" are set and not equal'


async def test_block_id_with_both_hash_and_number_is_rejected(ask: Asker) -> None:
    digest = (await ask.block())["hash"]
    both = {"blockHash": digest, "blockNumber": "0x0"}
    for method, params in (("eth_getBalance", [AT]), ("eth_call", [{"to": AT}])):
        said = await refusal(ask, method, *params, both)
        assert "cannot specify both BlockHash and BlockNumber" in said
        for one in ({**both, "blockHash": None}, {**both, "blockNumber": None}):
            assert await ask(method, *params, one) in ("0x", "0x0")
    inner = {"blockNumber": {"blockNumber": "0x0"}}
    assert "expected a hex quantity" in await refusal(ask, "eth_getBalance", AT, inner)


async def test_eth_call_sees_its_effective_gas_price(ask: Asker) -> None:
    await ask("anvil_setCode", AT, TELLS_PRICE)
    base_fee = int((await ask.block())["baseFeePerGas"], 16)

    async def price(**fees: int) -> int:
        request = {"from": ask.accounts[0], "to": AT, "gas": "0x10000"}
        fields = {name: hex(fee) for name, fee in fees.items()}
        return int(await ask("eth_call", {**request, **fields}, "latest"), 16)

    assert await price(maxFeePerGas=9 * GWEI, maxPriorityFeePerGas=7) == base_fee + 7
    assert await price(maxFeePerGas=9 * GWEI) == base_fee
    assert await price(maxFeePerGas=base_fee + 1, maxPriorityFeePerGas=5) == (
        base_fee + 1
    )
    assert await price(gasPrice=9 * GWEI) == 9 * GWEI
    assert await price(maxPriorityFeePerGas=1) == 0
    with pytest.raises(Asked, match="max priority fee per gas higher than max fee"):
        await price(maxFeePerGas=9 * GWEI, maxPriorityFeePerGas=10 * GWEI)


async def test_gas_price_combined_with_eip_1559_fees_is_rejected(ask: Asker) -> None:
    request = {"from": ask.accounts[0], "to": AT, "gasPrice": hex(9 * GWEI)}
    for fee in ("maxFeePerGas", "maxPriorityFeePerGas"):
        for method in (*CALLS, "eth_sendTransaction"):
            said = await refusal(ask, method, {**request, fee: "0x1"})
            assert said.startswith("both gasPrice and (maxFeePerGas or"), method


async def test_wrong_chain_id_is_rejected_in_calls_and_transactions(ask: Asker) -> None:
    request = {"from": ask.accounts[0], "to": AT, "chainId": "0x1"}
    for method in (*CALLS, "eth_sendTransaction", "eth_fillTransaction"):
        said = await refusal(ask, method, request)
        assert said == "chainId does not match node's (have=1, want=31337)", method


async def test_requests_that_need_blobs_are_rejected_before_cancun(
    executor: str,
) -> None:
    async with dev_chain(hardfork="shanghai") as ask:
        await _never_drops_blobs(ask)


async def _never_drops_blobs(ask: Asker) -> None:
    request = {"from": ask.accounts[0], "to": AT, "blobVersionedHashes": [BLOB_HASH]}
    for method in ("eth_sendTransaction", "eth_signTransaction", "eth_fillTransaction"):
        for more in (request, {"to": AT, "type": "0x3"}, {"to": AT, "blobs": ["0x"]}):
            said = await refusal(ask, method, more)
            assert said.startswith("transaction type not supported"), method
    simulated = {"blockStateCalls": [{"calls": [request]}]}
    assert "type not supported" in await refusal(ask, "eth_simulateV1", simulated)
    for method in CALLS:  # The code does not read blobs, so the result is correct.
        assert await ask(method, {**request, "maxFeePerBlobGas": "0x1"}, "latest")
    await ask("anvil_setCode", AT, TELLS_BLOB)
    for method in CALLS:
        assert "asks for blobs" in await refusal(ask, method, request, "latest")
    said = await refusal(ask, "eth_call", {"to": AT, "blobs": ["0x"]})
    assert said == '"blobs" is not supported for this RPC method'


@pytest.mark.parametrize("size", [10, 300_000])
async def test_unsupported_raw_transaction_type_is_rejected(size: int) -> None:
    async with dev_chain(hardfork="shanghai") as ask:
        for kind, why in (("03", "blobs"), ("7e", "type 126")):
            raw = "0x" + kind + "00" * size
            for method in ("eth_sendRawTransaction", "eth_sendRawTransactionSync"):
                said = await refusal(ask, method, raw)
                assert said.startswith("transaction type not supported")
                assert why in said


async def test_parity_trace_gas_excludes_intrinsic_gas(
    ask: Asker,
) -> None:
    plain = await ask.send(to=STRANGER, gas="0x5300", value="0x1")
    [row] = await ask("trace_transaction", plain["transactionHash"])
    assert (row["action"]["gas"], row["result"]["gasUsed"]) == (
        hex(0x5300 - 21_000),
        "0x0",
    )
    await ask("anvil_setCode", AT, "0x5f5f5500")  # PUSH0 PUSH0 SSTORE STOP
    stored = await ask.send(to=AT, gas="0x10000", data="0x01")
    [row] = await ask("trace_block", "latest")
    assert int(row["action"]["gas"], 16) == 0x10000 - 21_016
    assert int(row["result"]["gasUsed"], 16) == int(stored["gasUsed"], 16) - 21_016


async def test_call_is_aborted_after_configured_timeout(
    executor: str,
) -> None:
    limited = RpcConfig(call_timeout_ms=50, call_gas_cap=10**12)
    async with dev_chain(rpc=limited, gas_limit=10**12, hardfork="prague") as ask:
        await ask("anvil_setCode", AT, ENDLESS)
        late = "execution timeout: the call ran longer than 0.05 s"
        for method in ("eth_call", "eth_estimateGas", "debug_traceCall"):
            options = {"tracer": "callTracer"} if method == "debug_traceCall" else {}
            assert await refusal(ask, method, {"to": AT}, "latest", options) == late


async def test_refusal_for_too_much_gas_names_the_binding_limit_and_its_option() -> (
    None
):
    burn = {"data": "0x5f63ffffffff52"}  # MSTORE at an offset of 4 GiB
    async with dev_chain(hardfork="osaka") as ask:
        tx = {"from": ask.accounts[0], "to": STRANGER, "gas": hex(2**24 + 1)}
        sent = await refusal(ask, "eth_sendTransaction", tx)
        estimated = await refusal(ask, "eth_estimateGas", burn)
    assert sent.startswith("transaction gas limit too high")
    assert "--hardfork prague" in sent
    assert "--hardfork prague" in estimated
    async with dev_chain(hardfork="prague") as ask:
        said = await refusal(ask, "eth_sendTransaction", tx | {"gas": hex(2**40)})
    assert said.startswith("exceeds block gas limit")
    assert "--gas-limit" in said
