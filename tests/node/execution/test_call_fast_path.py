"""Tests that the low-gas fast path for calls returns the full call's result
or nothing.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace

import pytest
from hypothesis import given

from chandlery.node.execution.executor import BlockEnv, Call
from chandlery.node.primitives.types import Address
from tests.node.execution.assembler import code
from tests.node.execution.differential import genesis_with
from tests.node.execution.programs import CALLS, CONTRACTS, programs
from tests.node.execution.signing import address_of

native = pytest.importorskip("chandlery.node.execution.native")

BRIEF = Call(address_of("alice"), CONTRACTS[0], gas=100_000)
TOLD = code(0, "MSTORE", 32, 0, "RETURN")
"""Code that returns the top of the stack."""
BURN = code(3_000_000, "MLOAD", "POP")
"""Code that consumes 17 million gas."""


@contextmanager
def state_with(*runtimes: bytes) -> Iterator[tuple]:
    genesis = genesis_with(runtimes)
    with closing(native.NativeExecutor(None, genesis)) as executor:
        yield executor.view(genesis.digest), genesis.header


def outputs(*runtimes: bytes, call: Call = BRIEF) -> tuple[bytes | None, bytes | None]:
    """Return the fast path's output, and the full call's output if it succeeds."""
    with state_with(*runtimes) as (view, header):
        whole = view.call(
            replace(call, gas=50_000_000), BlockEnv.from_header(header), {}
        )
        return view.try_inline_call(call, header), None if whole.error else whole.output


@pytest.mark.parametrize("read", [(1, "SLOAD"), ("TIMESTAMP",), ("CALLER", "BALANCE")])
def test_call_fast_path_matches_full_evm_execution_for_simple_reads(
    read: tuple,
) -> None:
    at_once, whole = outputs(code(*read) + TOLD)
    assert at_once == whole
    assert any(at_once)


@pytest.mark.parametrize("runtime", [BURN + code(1), code("GAS")], ids=["long", "gas"])
def test_eth_call_fast_path_is_skipped_for_gas_heavy_or_gas_dependent_code(
    runtime: bytes,
) -> None:
    at_once, whole = outputs(runtime + TOLD)
    assert at_once is None
    assert whole


@pytest.mark.parametrize("kind", CALLS)
def test_eth_call_fast_path_is_skipped_for_code_that_calls_another_contract(
    kind: str,
) -> None:
    """On the fast path the callee would run out of gas, and the caller would report
    that.
    """
    asks = code(0, 0, 0, 0, 0, CONTRACTS[1], 2**60, kind)
    assert outputs(asks + TOLD, BURN) == (None, (1).to_bytes(32, "big"))


@pytest.mark.parametrize("kind", ["CREATE", "CREATE2"])
def test_eth_call_fast_path_is_skipped_for_code_that_creates_a_contract(
    kind: str,
) -> None:
    creates = code(BURN, 0, "MSTORE", 0, len(BURN), 32 - len(BURN), 0, kind)
    at_once, whole = outputs(creates + TOLD)
    assert at_once is None
    assert any(whole)


def test_eth_call_fast_path_is_skipped_for_code_that_reverts() -> None:
    assert outputs(code(32, 0, "REVERT")) == (None, None)


@pytest.mark.parametrize(
    "call",
    [
        replace(BRIEF, to=Address((4).to_bytes(20, "big"))),
        replace(BRIEF, to=None),
        replace(BRIEF, gas_price=10**10),  # The sender's balance reveals the gas.
    ],
    ids=["precompile", "creation", "paid"],
)
def test_eth_call_fast_path_is_skipped_for_precompile_creation_or_gas_price(
    call: Call,
) -> None:
    at_once, whole = outputs(code("CALLER", "BALANCE") + TOLD, call=call)
    assert at_once is None
    assert whole is not None


@given(programs(), programs())
@pytest.mark.slow
def test_eth_call_fast_path_result_never_differs_from_full_evm_execution(
    first: bytes, second: bytes
) -> None:
    at_once, whole = outputs(first, second)
    assert at_once in (None, whole)
