"""Tests of sending transactions without a nonce or without a chain id."""

import asyncio
import threading
from collections.abc import AsyncIterator
from typing import Any

import pytest

from chandlery.common.ethereum import rlp
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import recover_signer_address
from chandlery.node.rpc.formats import created_contract_address
from chandlery.node.rpc.signing import SenderLocks
from tests.contract_testing.devchain.asking import ETHER, Asked, Asker, dev_chain

TO = "0x" + "11" * 20
STRANGER = "0x" + "ab" * 20
REVERTS = "0x" + "77" * 20
LOOPS = "0x" + "88" * 20
CREATION = "0x602a5f526001601ff3"  # This deploys the code 0x2a.
ESTIMATED = {"gas": None}
"""Omitting the gas forces an estimate, during which other requests proceed."""


@pytest.fixture
async def ask() -> AsyncIterator[Asker]:
    async with dev_chain() as asker:
        await asker("anvil_setCode", REVERTS, "0x5f5ffd")
        yield asker


async def at_once(ask: Asker, *requests: dict[str, Any]) -> list[Any]:
    """Send the requests concurrently and return the hash or error of each."""
    common = {"from": ask.accounts[0], "to": TO, "gas": "0x186a0"}
    sends = [ask("eth_sendTransaction", {**common, **request}) for request in requests]
    return await asyncio.gather(*sends, return_exceptions=True)


async def nonces(ask: Asker, sent: list[str]) -> list[int]:
    """Return the nonces of these mined transactions."""
    receipts = [await ask("eth_getTransactionReceipt", at) for at in sent]
    assert [receipt["status"] for receipt in receipts] == ["0x1"] * len(sent)
    found = [await ask("eth_getTransactionByHash", at) for at in sent]
    return [int(transaction["nonce"], 16) for transaction in found]


async def test_concurrent_sends_get_nonces_in_request_order(ask: Asker) -> None:
    sent = await at_once(ask, *[ESTIMATED, {}] * 4)
    assert await nonces(ask, sent) == list(range(8))


async def test_concurrent_sends_without_automine_share_one_block(ask: Asker) -> None:
    await ask("evm_setAutomine", False)
    sent = await at_once(ask, *[{}] * 5)
    assert await ask("txpool_status") == {"pending": "0x5", "queued": "0x0"}
    await ask("evm_mine")
    assert await nonces(ask, sent) == list(range(5))
    assert await ask.height() == 1


@pytest.mark.parametrize("automine", [True, False])
async def test_rejected_sends_leave_no_nonce_gap(ask: Asker, automine: bool) -> None:
    await ask("evm_setAutomine", automine)
    too_much = {"value": hex(10**5 * ETHER)}
    reverting = {**ESTIMATED, "to": REVERTS}
    broke = {**ESTIMATED, **too_much}
    sent = await at_once(ask, reverting, {}, too_much, broke, {})
    refused = [isinstance(answer, Asked) for answer in sent]
    assert refused == [True, False, True, True, False]
    await ask("evm_mine")
    assert await nonces(ask, [sent[1], sent[4]]) == [0, 1]


async def test_concurrent_deployments_get_distinct_addresses(ask: Asker) -> None:
    sent = await at_once(ask, *[{"to": None, "data": CREATION}] * 4)
    assert await nonces(ask, sent) == list(range(4))
    receipts = [await ask("eth_getTransactionReceipt", at) for at in sent]
    assert len({receipt["contractAddress"] for receipt in receipts}) == 4


async def test_concurrent_impersonated_sends_get_consecutive_nonces(ask: Asker) -> None:
    await ask("anvil_setBalance", STRANGER, hex(ETHER))
    await ask("anvil_impersonateAccount", STRANGER)
    request = {"from": STRANGER, "to": TO, "gas": "0x5208"}
    methods = ["eth_sendTransaction", "eth_sendUnsignedTransaction"] * 3
    sent = await asyncio.gather(*(ask(method, request) for method in methods))
    assert await nonces(ask, sent) == list(range(6))


async def test_automatic_nonces_skip_a_nonce_that_another_send_set_explicitly(
    ask: Asker,
) -> None:
    sent = await at_once(ask, {"nonce": "0x2"}, {}, {}, {})
    assert await nonces(ask, sent) == [2, 0, 1, 3]


async def test_concurrent_send_and_sign_transaction_requests_get_consecutive_nonces(
    ask: Asker,
) -> None:
    request = {"from": ask.accounts[0], "to": TO}
    first, signed = await asyncio.gather(
        ask("eth_sendTransaction", request), ask("eth_signTransaction", request)
    )
    # A raw transaction submitted concurrently with another send keeps its nonce.
    second, third = await asyncio.gather(
        ask("eth_sendRawTransaction", signed["raw"]),
        ask("eth_sendTransaction", {**request, "gas": "0x5208"}),
    )
    assert await nonces(ask, [first, second, third]) == [0, 1, 2]


async def test_invalid_transaction_sent_along_with_a_valid_one_gets_its_own_error(
    ask: Asker,
) -> None:
    contract, other = ask.accounts[1:3]
    await ask("anvil_setCode", contract, "0x00")
    release = threading.Event()
    busy = asyncio.create_task(ask.node.chain.run_blocking(release.wait))
    sends = []
    for sender in (
        other,
        contract,
    ):  # Neither can be sealed yet, and they must keep their order.
        request = {"from": sender, "to": TO, "gas": "0x5208"}
        sends.append(asyncio.create_task(ask("eth_sendTransaction", request)))
        for _ in range(3):
            await asyncio.sleep(0)
    release.set()
    await busy
    assert await nonces(ask, [await sends[0]]) == [0]
    with pytest.raises(Asked, match="sender not an eoa"):
        await sends[1]


async def test_send_fails_if_another_transaction_with_its_nonce_is_being_mined(
    ask: Asker, monkeypatch: pytest.MonkeyPatch
) -> None:
    began, release = threading.Event(), threading.Event()
    build = ask.node.chain.executor.build

    def late(*arguments: Any) -> Any:
        began.set()
        release.wait()
        return build(*arguments)

    monkeypatch.setattr(ask.node.chain.executor, "build", late)
    request = {"from": ask.accounts[1], "to": TO, "gas": hex(4_000_000), "nonce": "0x0"}
    first = asyncio.create_task(ask("eth_sendTransaction", request))
    await asyncio.to_thread(began.wait)
    dearer = {"maxFeePerGas": hex(10**11), "maxPriorityFeePerGas": hex(10**10)}
    second = asyncio.create_task(ask("eth_sendTransaction", {**request, **dearer}))
    await asyncio.sleep(0)
    release.set()
    receipt = await ask("eth_getTransactionReceipt", await first)
    assert receipt["from"] == ask.accounts[1]
    with pytest.raises(Asked, match="another transaction took its nonce"):
        await second


async def test_slow_gas_estimates_do_not_block_other_senders(ask: Asker) -> None:
    # Counts down from 2,000: PUSH2 2000, JUMPDEST PUSH1 1 SWAP1 SUB DUP1 PUSH1 3 JUMPI
    await ask("anvil_setCode", LOOPS, "0x6107d05b60019003806003575000")
    done: list[str] = []

    async def send(sender: str) -> None:
        await ask("eth_sendTransaction", {"from": sender, "to": LOOPS})
        done.append(sender)

    slow, quick = ask.accounts[:2]
    await asyncio.gather(*map(send, [slow] * 5 + [quick]))
    assert done.index(quick) < 4


async def test_sender_lock_is_deleted_after_last_use() -> None:
    turns = SenderLocks()
    async with turns.lock_for_sender(b"a"):  # type: ignore[arg-type]
        assert turns.lock_for_sender(b"a").locked()  # type: ignore[arg-type]
        assert not turns.lock_for_sender(b"b").locked()  # type: ignore[arg-type]
    assert not turns._locks


# Some contracts have the same address on every chain (ERC-1820, EIP-2470). They are
# deployed by a transaction with no chain id and a made-up signature (Nick's method).

GAS, PRICE = 100_000, 100 * 10**9
FIELDS = [b"", rlp.from_int(PRICE), rlp.from_int(GAS), b"", b""]
UNPROTECTED_CREATION = bytes.fromhex("602a5f526001601ff3")  # deploys the code 0x2a
SIGNED = bytes.fromhex("1820" * 16)
RAW = rlp.encode([*FIELDS, UNPROTECTED_CREATION, b"\x1b", SIGNED, SIGNED])


async def test_dev_chain_accepts_transaction_without_chain_id(
    executor: str,
) -> None:
    deployer = recover_signer_address(
        keccak256(rlp.encode([*FIELDS, UNPROTECTED_CREATION])), SIGNED * 2 + b"\0"
    )
    async with dev_chain() as ask:
        await ask("anvil_setBalance", "0x" + deployer.hex(), hex(ETHER))
        sent = await ask("eth_sendRawTransaction", "0x" + RAW.hex())
        assert sent == "0x" + keccak256(RAW).hex()
        receipt = await ask("eth_getTransactionReceipt", sent)
        assert (
            receipt["contractAddress"]
            == "0x" + created_contract_address(deployer, 0).hex()
        )
        assert await ask("eth_getCode", receipt["contractAddress"], "latest") == "0x2a"
        found = await ask("eth_getTransactionByHash", sent)
        assert (found["v"], found["from"]) == ("0x1b", "0x" + deployer.hex())
        assert "chainId" not in found
        with pytest.raises(Asked, match="nonce too low"):
            await ask("eth_sendRawTransaction", "0x" + RAW.hex())


async def test_only_long_calls_and_estimates_use_the_worker_thread(monkeypatch):
    async with dev_chain() as ask:
        chain, handed_over = ask.node.chain, []
        run_on_worker_thread = chain.run_on_worker_thread

        def count(work):
            handed_over.append(work)
            return run_on_worker_thread(work)

        monkeypatch.setattr(chain, "run_on_worker_thread", count)
        counts_down = "0x5f35" + "5b6001900380600257" + "5a5f5260205ff3"
        await ask("anvil_setCode", ask.accounts[1], counts_down)
        is_native = chain.executor.name == "native"
        for rounds in (1, 30_000) if is_native else (1,):
            call = {"to": ask.accounts[1], "data": f"0x{rounds:064x}"}
            assert await ask.number("eth_call", call) > 10**7  # It has all its gas.
            assert await ask.number("eth_estimateGas", call) > 21_000
            assert len(handed_over) == (0 if is_native and rounds == 1 else 2)
