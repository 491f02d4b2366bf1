"""Tests of state overrides that replace or move precompiles for one block.

Expected results are geth's responses in ethereum/execution-apis (tests/eth_simulateV1),
including the gas where the example uses this chain's fork.
"""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.contract_testing.devchain.asking import Asked, Asker, dev_chain

ECRECOVER, SHA256, IDENTITY = (f"0x{at:040x}" for at in (1, 2, 4))
PLACE, ANOTHER = f"0x{0x123456:040x}", f"0x{0x123457:040x}"
CONTRACT, DELEGATING = "0x" + "c2" * 20, "0x" + "c3" * 20
FORTY_TWO = "0x602a60005260206000f3"
SIGNED = (
    "0x1c8aff950685c2ed4bc3174f3472287b56d9517b9c948127319a09a7a36deac8"
    "000000000000000000000000000000000000000000000000000000000000001c"
    "b7cf302145348387b9e69fde82d8e634a0f8761e78da3bfa059efced97cbed0d"
    "2a66b69167cafe0ccfc726aec6ee393fea3cf0e4f3f9c394705e0f56d9bfe1c9"
)
SIGNER = "0x000000000000000000000000b11cad98ad3f8114e0b3a1f6e7228bc8424df48a"
HASH = "0x3a103a4e5729ad68c02a678ae39accfbc0ae208096437401b7ceab63cca0622f"
"""SHA256 of 0x1234."""


@pytest.fixture
async def ask() -> AsyncIterator[Asker]:
    async with dev_chain() as asker:
        yield asker


def move(to: str, **more: str) -> dict[str, str]:
    return {"movePrecompileToAddress": to, **more}


def block(accounts: dict[str, Any], *targets: str, data: str = "0x1234") -> Any:
    calls = [{"to": to, "input": data} for to in targets]
    return {"stateOverrides": accounts, "calls": calls}


async def outputs(ask: Asker, *blocks: Any) -> list[Any]:
    """Simulate the blocks and return each call's output, grouped by block."""
    answer = await ask("eth_simulateV1", {"blockStateCalls": list(blocks)}, "latest")
    return [[call["returnData"] for call in each["calls"]] for each in answer]


async def test_moved_precompile_runs_only_at_its_new_address(
    ask: Asker,
) -> None:
    request = block({ECRECOVER: move(PLACE)}, PLACE, ECRECOVER, data=SIGNED)
    [answer] = await ask("eth_simulateV1", {"blockStateCalls": [request]}, "latest")
    found = [(call["returnData"], call["gasUsed"]) for call in answer["calls"]]
    assert found == [(SIGNER, "0x644c"), ("0x", "0x6266")]


async def test_precompile_overrides_apply_to_only_one_simulated_block(
    ask: Asker,
) -> None:
    accounts = {
        IDENTITY: move(PLACE, code=FORTY_TWO),
        CONTRACT: {"code": FORTY_TWO},
    }
    targets = IDENTITY, PLACE, CONTRACT
    word = f"0x{42:064x}"
    assert await outputs(
        ask, block(accounts, *targets), block({}, *targets), block({}, *targets)
    ) == [[word, "0x1234", word], *[["0x1234", "0x", word]] * 2]


async def test_precompile_can_be_moved_to_a_new_address_in_each_block(
    ask: Asker,
) -> None:
    targets = PLACE, ANOTHER, SHA256
    assert await outputs(
        ask,
        block({SHA256: move(PLACE)}, *targets),
        block({SHA256: move(ANOTHER)}, *targets),
    ) == [[HASH, "0x", "0x"], ["0x", HASH, "0x"]]


@pytest.mark.parametrize(
    ("change", "expected"),
    [({"balance": "0x1"}, HASH), ({"code": FORTY_TWO}, f"0x{42:064x}")],
)
async def test_precompile_is_replaced_by_a_code_override_but_not_a_balance_override(
    ask: Asker, change: dict[str, str], expected: str
) -> None:
    accounts = {SHA256: change}
    assert await outputs(ask, block(accounts, SHA256)) == [[expected]]
    call = {"to": SHA256, "input": "0x1234"}
    assert await ask("eth_call", call, "latest", accounts) == expected


@pytest.mark.parametrize(
    ("accounts", "target", "delegate", "expected"),
    [
        ({}, SHA256, SHA256, [HASH, "0x"]),
        ({SHA256: move(PLACE)}, PLACE, SHA256, [HASH, "0x"]),
        ({SHA256: move(CONTRACT)}, CONTRACT, CONTRACT, [HASH, f"0x{42:064x}"]),
        ({SHA256: {"code": FORTY_TWO}}, SHA256, SHA256, [f"0x{42:064x}"] * 2),
    ],
)
async def test_account_delegated_to_a_precompile_does_not_run_the_precompile(
    ask: Asker, accounts: Any, target: str, delegate: str, expected: list[str]
) -> None:
    await ask("anvil_setCode", CONTRACT, FORTY_TWO)
    changes = {**accounts, DELEGATING: {"code": "0xef0100" + delegate[2:]}}
    assert await outputs(ask, block(changes, target, DELEGATING)) == [expected]


async def test_all_methods_with_state_overrides_support_moving_precompiles(
    ask: Asker,
) -> None:
    call, accounts = {"to": PLACE, "input": "0x1234"}, {SHA256: move(PLACE)}
    assert await ask("eth_call", call, "latest", accounts) == HASH
    estimate = await ask("eth_estimateGas", call, "latest", accounts)
    listed = await ask("eth_createAccessList", call, "latest", accounts)
    assert estimate == listed["gasUsed"] == "0x5270"
    options = {"tracer": "callTracer", "stateOverrides": accounts}
    assert (await ask("debug_traceCall", call, "latest", options))["output"] == HASH


@pytest.mark.parametrize(
    ("accounts", "code", "words"),
    [
        ({CONTRACT: move(PLACE)}, -32000, "account 0xc2C2.* is not a precompile"),
        ({CONTRACT: move(CONTRACT)}, -32000, "is not a precompile"),
        ({SHA256: move(SHA256)}, -38022, "is moved to itself"),
        ({SHA256: move(PLACE), PLACE: {}}, -32000, "already overridden"),
        ({SHA256: move(IDENTITY), IDENTITY: move(PLACE)}, -32000, "already overridden"),
    ],
)
async def test_invalid_precompile_move_is_rejected_with_a_reason(
    ask: Asker, accounts: Any, code: int, words: str
) -> None:
    for method, request in (
        ("eth_simulateV1", ({"blockStateCalls": [block(accounts)]}, "latest")),
        ("eth_call", ({"to": PLACE}, "latest", accounts)),
    ):
        with pytest.raises(Asked, match=words) as caught:
            await ask(method, *request)
        assert caught.value.code == code
