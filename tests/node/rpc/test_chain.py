"""Tests that errors for missing blocks and states match geth's messages."""

from collections.abc import AsyncIterator
from typing import Any, NoReturn

import pytest

from chandlery.node.execution.executor import StateTooOldToRebuild, UnknownState
from tests.contract_testing.devchain.asking import Asked, Asker, dev_chain
from tests.contract_testing.devchain.conftest import executor

__all__ = ["executor"]

AT = "0x" + "77" * 20
NO_HASH = "0x" + "99" * 32
READS: list[tuple[str, list[Any]]] = [
    ("eth_getBalance", [AT]),
    ("eth_getTransactionCount", [AT]),
    ("eth_getCode", [AT]),
    ("eth_getStorageAt", [AT, "0x0"]),
    ("eth_getProof", [AT, []]),
    ("eth_call", [{"to": AT}]),
    ("eth_estimateGas", [{"to": AT}]),
    ("eth_createAccessList", [{"to": AT}]),
    ("debug_traceCall", [{"to": AT}]),
    ("eth_simulateV1", [{"blockStateCalls": [{}]}]),
]


@pytest.fixture
async def ask() -> AsyncIterator[Asker]:
    async with dev_chain() as asker:
        yield asker


async def refusal(ask: Asker, method: str, *params: Any, code: int = -32000) -> str:
    with pytest.raises(Asked) as caught:
        await ask(method, *params)
    assert caught.value.code == code
    return str(caught.value)


async def misuse(ask: Asker, method: str, *params: Any) -> str:
    return await refusal(ask, method, *params, code=-32602)


@pytest.mark.parametrize(("method", "params"), READS)
async def test_state_read_at_unknown_block_returns_header_not_found(
    ask: Asker, method: str, params: list[Any]
) -> None:
    for future in ("0x1", {"blockNumber": "0x1"}, hex(2**64 - 1)):
        assert await refusal(ask, method, *params, future) == "header not found"
    for unknown in (NO_HASH, {"blockHash": NO_HASH}):
        said = await refusal(ask, method, *params, unknown)
        assert said == "header for hash not found"


@pytest.mark.parametrize(("method", "params"), READS)
async def test_error_for_unavailable_state_says_if_it_was_pruned_or_is_too_old(
    ask: Asker, method: str, params: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def pruned(_: bytes) -> NoReturn:
        raise UnknownState("no state")

    def distant(_: bytes) -> NoReturn:
        raise StateTooOldToRebuild(
            "the state of block 0 lies too far back: ask for newer"
        )

    monkeypatch.setattr(ask.node.chain, "view", pruned)
    said = await refusal(ask, method, *params, "0x0")
    assert said.startswith("missing trie node: the state of block 0 is pruned")
    monkeypatch.setattr(ask.node.chain, "view", distant)
    said = await refusal(ask, method, *params, "0x0")
    assert said == "the state of block 0 lies too far back: ask for newer"


async def test_queries_for_unknown_blocks_return_null(ask: Asker) -> None:
    for method in ("eth_getBlockByNumber", "eth_getBlockByHash"):
        wanted = "0x9" if method.endswith("Number") else NO_HASH
        assert await ask(method, wanted, False) is None
    assert await ask("eth_getBlockReceipts", "0x9") is None
    assert await ask("eth_getBlockTransactionCountByNumber", "0x9") is None


async def test_fee_history_and_logs_for_unknown_blocks_are_rejected(
    ask: Asker,
) -> None:
    said = await refusal(ask, "eth_feeHistory", "0x1", "0x9", [])
    assert said == "request beyond head block: requested 9, head 0"
    assert await refusal(ask, "eth_getLogs", {"blockHash": NO_HASH}) == "unknown block"


@pytest.mark.parametrize(
    ("wanted", "said"),
    [
        ({"toBlock": "0x9"}, "block range extends beyond current head block"),
        ({"fromBlock": "0x0", "toBlock": "0x1"}, "block range extends beyond current"),
        ({"fromBlock": "0x9", "toBlock": "0x8"}, "invalid block range params"),
        (
            {"blockHash": NO_HASH, "fromBlock": "0x0"},
            "invalid argument 0: cannot specify both BlockHash and FromBlock/ToBlock",
        ),
    ],
)
async def test_invalid_log_range_is_rejected_instead_of_truncated(
    ask: Asker, wanted: dict[str, str], said: str
) -> None:
    assert (await misuse(ask, "eth_getLogs", wanted)).startswith(said)
    assert await ask("eth_getLogs", {"fromBlock": "0x0", "toBlock": "0x0"}) == []


async def test_invalid_storage_key_error_names_the_cause(ask: Asker) -> None:
    said = await misuse(ask, "eth_getStorageAt", AT, "0xasdf", "latest")
    assert said == 'invalid hex in storage key: "0xasdf"'
    long = "0x" + "0" * 65
    said = await misuse(ask, "eth_getStorageAt", AT, long, "latest")
    assert said == f'storage key too long (want at most 32 bytes): "{long}"'
    said = await misuse(ask, "eth_getStorageAt", AT, "0x" + "0" * 10_000, "latest")
    assert len(said) < 200
    assert await misuse(ask, "eth_getStorageValues", {}, "latest") == "empty request"


async def test_hex_data_with_non_hex_digits_is_reported_as_invalid(ask: Asker) -> None:
    said = await misuse(ask, "eth_sendRawTransaction", "0xzz")
    assert "invalid hex string" in said


async def test_hex_parameters_without_0x_prefix_are_rejected(ask: Asker) -> None:
    said = await misuse(ask, "debug_getRawBlock", "2")
    assert said == "invalid argument 0: hex string without 0x prefix"
    said = await misuse(ask, "debug_getRawTransaction", "10" * 32)
    assert said.endswith("without 0x prefix into Go value of type common.Hash")
    base_fee = await ask("eth_baseFee")
    assert (
        base_fee
        == (await ask("eth_feeHistory", "0x1", "latest", []))["baseFeePerGas"][-1]
    )
