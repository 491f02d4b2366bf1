"""Tests that eth_createAccessList matches geth on each executor."""

from pathlib import Path

import pytest

from chandlery.node.execution.executor import Call
from chandlery.node.execution.select import choose_executor, open_executor
from tests.common.wording import mentions
from tests.node.execution.assembler import code
from tests.node.execution.differential import genesis_with
from tests.node.execution.local_chain import LocalChain
from tests.node.execution.programs import CONTRACTS, UNUSED
from tests.node.execution.signing import CHAIN_ID, address_of, authorization

ALICE, BOB = address_of("alice"), address_of("bob")
LOOK = code(1, "SLOAD", UNUSED, "BALANCE")
ONE_OPERAND = code(7, "SSTORE")
FOUR_OPERANDS = code(0, 0, UNUSED, "GAS", "CALL")
FAILING = code(0, 0, 0, 0, UNUSED, 9, "STATICCALL", "INVALID")
# This code reads slot 0, then slot 7 if slot 0 was cold, or else slot 8.
BY_WARMTH = code(
    *("GAS", 0, "SLOAD", "GAS", "SWAP1", "POP", "SWAP1", "SUB", 1_000, "LT"),
    *("@cold", "JUMPI", 8, "SLOAD", "STOP"),
    *(":cold", 7, "SLOAD"),
)
# This code reads slots until it finds a cold one, so its list grows on every run.
GROWING = code(
    *(0, ":next", "GAS", "DUP2", "SLOAD", "POP", "GAS", "SWAP1", "SUB", 1_000, "LT"),
    *("@cold", "JUMPI", 1, "ADD", "@next", "JUMP", ":cold"),
)


@pytest.fixture(params=("native", "pyevm"))
def kind(request):
    pytest.importorskip({"native": "chandlery_native", "pyevm": "eth"}[request.param])
    return choose_executor(request.param)


def listed(kind: str, folder: Path, runtime: bytes, **more):
    """Return the result and access list of alice's call to a contract with
    this code.
    """
    genesis = genesis_with([runtime, b""])
    chain = LocalChain(open_executor(kind, folder, genesis), genesis)
    try:
        call = Call(ALICE, CONTRACTS[0], **more)
        return chain.view().access_list(call, chain.env(), {})
    finally:
        chain.executor.close()


def test_access_list_contains_accessed_accounts_and_slots(kind, tmp_path):
    result, found = listed(kind, tmp_path, LOOK)
    assert result.error == ""
    assert found == ((UNUSED, ()), (CONTRACTS[0], (1,)))


def test_access_list_omits_the_target_of_a_call_with_a_stack_underflow(kind, tmp_path):
    result, found = listed(kind, tmp_path / "one", ONE_OPERAND)
    assert (result.error, found) == ("stack underflow", ((CONTRACTS[0], (7,)),))
    result, found = listed(kind, tmp_path / "four", FOUR_OPERANDS)
    assert (result.error, found) == ("stack underflow", ())


def test_failing_call_still_returns_its_access_list(kind, tmp_path):
    result, found = listed(kind, tmp_path, FAILING)
    assert (result.error, found) == ("invalid opcode", ((UNUSED, ()),))


def test_access_list_accumulates_slots_from_every_iteration_of_its_generation(
    kind, tmp_path
):
    result, found = listed(kind, tmp_path, BY_WARMTH)
    assert result.error == ""
    assert found == ((CONTRACTS[0], (0, 7, 8)),)


def test_access_list_that_never_converges_returns_an_error(kind, tmp_path):
    result, found = listed(kind, tmp_path, GROWING)
    assert mentions(result.error, "access list", "32 runs")
    assert found == ((CONTRACTS[0], tuple(range(32))),)


def test_generated_access_list_includes_the_entries_given_in_the_request(
    kind, tmp_path
):
    given = ((BOB, ()), (CONTRACTS[0], (3,)), (ALICE, ()), (ALICE, (4,)))
    _, found = listed(kind, tmp_path, LOOK, access_list=given)
    assert found == tuple(
        sorted([(ALICE, (4,)), (BOB, ()), (UNUSED, ()), (CONTRACTS[0], (1, 3))])
    )


def test_insufficient_gas_error_still_returns_the_access_list(kind, tmp_path):
    result, found = listed(kind, tmp_path, LOOK, gas=21_000 + 4_800)
    assert result.error == "intrinsic gas too low: have 25800, want 27700"
    assert found == ((UNUSED, ()), (CONTRACTS[0], (1,)))


def test_access_list_omits_addresses_that_are_already_warm(kind, tmp_path):
    precompile = bytes(19) + b"\x11"
    names = ("CALLER", "COINBASE", "ADDRESS", precompile, address_of("dave"), BOB)
    runtime = code(*(item for at in names for item in (at, "BALANCE")))
    signed = (
        authorization("dave", CONTRACTS[1], 0, CHAIN_ID),
        authorization("bob", CONTRACTS[1], 0, CHAIN_ID + 1),
    )
    result, found = listed(kind, tmp_path, runtime, authorizations=signed)
    assert result.error == ""
    assert found == ((BOB, ()),)
