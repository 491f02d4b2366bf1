"""Tests of eth_fillTransaction, eth_config and eth_getStorageValues."""

import zlib
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Any

import pytest
from eth_account import Account

from chandlery.node.chain.hardforks import ForkActivation
from chandlery.node.rpc.methods.chain import EthUtilityMethods
from tests.contract_testing.devchain.asking import GWEI, Asked, Asker, dev_chain

TO = "0x" + "11" * 20


@pytest.fixture
async def ask() -> AsyncIterator[Asker]:
    async with dev_chain() as asker:
        yield asker


async def test_fill_transaction_supplies_missing_fields(ask: Asker) -> None:
    await ask.send(to=TO, value="0x1")
    request = {"from": ask.accounts[0], "to": TO, "value": "0x2"}
    filled = (await ask("eth_fillTransaction", request))["tx"]
    assert (filled["nonce"], filled["chainId"]) == ("0x1", hex(31_337))
    assert (filled["gas"], filled["type"]) == ("0x5208", "0x2")
    assert filled["maxPriorityFeePerGas"] == hex(GWEI)
    base_fee = int((await ask.block("pending"))["baseFeePerGas"], 16)
    assert int(filled["maxFeePerGas"], 16) > base_fee


async def test_filled_transaction_hash_matches_its_signing_hash(ask: Asker) -> None:
    from eth_account.typed_transactions import TypedTransaction

    request = {"from": ask.accounts[0], "to": TO, "value": "0x2"}
    filled = await ask("eth_fillTransaction", request)
    names = ("type", "chainId", "nonce", "to", "value", "gas", "maxFeePerGas")
    fields = {name: filled["tx"][name] for name in (*names, "maxPriorityFeePerGas")}
    unsigned = TypedTransaction.from_dict({**fields, "data": "0x", "accessList": []})
    assert filled["tx"]["hash"] == "0x" + unsigned.hash().hex()


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({}, "without any data"),
        ({"to": TO, "maxFeePerGas": "0x1", "maxPriorityFeePerGas": "0x2"}, "<"),
        ({"to": TO, "gasPrice": "0x1", "maxFeePerGas": "0x1"}, "both gasPrice"),
        ({"to": TO, "chainId": "0x5"}, "chainId does not match"),
    ],
)
async def test_fill_transaction_rejects_contradictory_fields(
    ask: Asker, fields: dict[str, Any], words: str
) -> None:
    with pytest.raises(Asked, match=words):
        await ask("eth_fillTransaction", {"from": ask.accounts[0], **fields})


async def test_eth_config_lists_chain_id_and_system_contracts(ask: Asker) -> None:
    current = (await ask("eth_config"))["current"]
    genesis = bytes.fromhex((await ask.block("earliest"))["hash"][2:])
    assert current["chainId"] == hex(31_337)
    assert current["forkId"] == f"0x{zlib.crc32(genesis):08x}"
    contracts = dict(current["systemContracts"])
    assert int(contracts.pop("DEPOSIT_CONTRACT_ADDRESS"), 16) == 0
    assert len(contracts) == 4
    for address in contracts.values():
        assert await ask("eth_getCode", address, "latest") != "0x"


async def test_get_storage_values_reads_many_slots_in_one_request(ask: Asker) -> None:
    await ask("anvil_setStorageAt", TO, "0x5", "0x7")
    other = Account.create().address.lower()
    wanted = {TO: ["0x5", "0x6"], other: ["0x0"]}
    words = await ask("eth_getStorageValues", wanted, "latest")
    assert [int(word, 16) for word in words[TO]] == [7, 0]
    assert [int(word, 16) for word in words[other]] == [0]
    with pytest.raises(Asked, match="at most"):
        await ask("eth_getStorageValues", {TO: ["0x0"] * 2_000})


async def configured(height: int, oldest: int = 0) -> dict[str, Any]:
    """Return eth_config at this height, for a chain with two scheduled hard forks."""

    def block(number: int) -> Any:
        header = SimpleNamespace(timestamp=1_000 + number)
        return SimpleNamespace(digest=bytes(32), header=header)

    forks = (
        ForkActivation(0, "prague"),
        ForkActivation(10, "osaka"),
        ForkActivation(20, "fork 77"),
    )

    async def read(work: Callable[[], Any]) -> Any:
        return work()

    chain: Any = SimpleNamespace(
        chain_id=7,
        forks=forks,
        supports_blobs=False,
        head=SimpleNamespace(number=height),
        block=lambda number: None if 0 < number < oldest else block(number),
        read=read,
    )
    return await EthUtilityMethods(chain, 0).fork_config([])


async def test_eth_config_reports_only_forks_whose_time_is_known() -> None:
    answers = [await configured(height) for height in (9, 10, 30)]
    before, begun, after = (answer["current"] for answer in answers)
    assert [c["activationTime"] for c in (before, begun, after)] == [0, 1_010, 1_020]
    assert "P256VERIFY" not in before["precompiles"]
    assert begun["precompiles"]["P256VERIFY"] == f"0x{256:040x}"
    # EIP-2124: each fork's first block goes into the id.
    first = zlib.crc32(bytes(32))
    second = zlib.crc32((10).to_bytes(8, "big"), first)
    assert [before["forkId"], begun["forkId"]] == [f"0x{first:08x}", f"0x{second:08x}"]
    assert (answers[0]["next"], answers[0]["last"]) == (None, None)
    pruned = await configured(30, oldest=25)
    assert pruned["current"] == {**after, "activationTime": None}
