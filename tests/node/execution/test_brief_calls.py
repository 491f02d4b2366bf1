"""Tests that the low-gas fast path for calls returns the full call's result
or nothing.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace

import pytest
from hypothesis import given

from chandlery.node.chain.genesis import GenesisAccount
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
        whole = view.call(replace(call, gas=50_000_000), BlockEnv.of(header), {})
        return view.output_at_once(call, header), None if whole.error else whole.output


@pytest.mark.parametrize("read", [(1, "SLOAD"), ("TIMESTAMP",), ("CALLER", "BALANCE")])
def test_a_read_comes_at_once(read: tuple) -> None:
    at_once, whole = outputs(code(*read) + TOLD)
    assert at_once == whole
    assert any(at_once)


@pytest.mark.parametrize("runtime", [BURN + code(1), code("GAS")], ids=["long", "gas"])
def test_what_needs_more_gas_or_looks_at_it_is_left(runtime: bytes) -> None:
    at_once, whole = outputs(runtime + TOLD)
    assert at_once is None
    assert whole


@pytest.mark.parametrize("kind", CALLS)
def test_a_call_of_another_contract_is_left(kind: str) -> None:
    """On the fast path the callee would run out of gas, and the caller would report
    that.
    """
    asks = code(0, 0, 0, 0, 0, CONTRACTS[1], 2**60, kind)
    assert outputs(asks + TOLD, BURN) == (None, (1).to_bytes(32, "big"))


@pytest.mark.parametrize("kind", ["CREATE", "CREATE2"])
def test_a_creation_is_left(kind: str) -> None:
    creates = code(BURN, 0, "MSTORE", 0, len(BURN), 32 - len(BURN), 0, kind)
    at_once, whole = outputs(creates + TOLD)
    assert at_once is None
    assert any(whole)


def test_what_fails_is_left() -> None:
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
def test_only_a_free_call_of_code_is_tried(call: Call) -> None:
    at_once, whole = outputs(code("CALLER", "BALANCE") + TOLD, call=call)
    assert at_once is None
    assert whole is not None


@given(programs(), programs())
@pytest.mark.slow
def test_any_program_returns_the_same_or_is_left(first: bytes, second: bytes) -> None:
    at_once, whole = outputs(first, second)
    assert at_once in (None, whole)


# A cached call result is reused for another state only where it is still correct.


def in_worlds(runtime: bytes, call: Call = BRIEF, other: bytes = b"") -> list[bytes]:
    """Return the fast path's output, twice each, in two states that share only the
    contract's code and slot 0. Each output is checked against a full run.
    """
    found = []
    for number in (1, 2, 2, 1):
        genesis = genesis_with([])
        own = GenesisAccount(
            balance=number, code=runtime, storage={0: 7, 1: number - 1}
        )
        beside = GenesisAccount(balance=number, code=code(256**number) + other)
        alloc = {**genesis.alloc, CONTRACTS[0]: own, CONTRACTS[1]: beside}
        genesis = replace(genesis, alloc=alloc, chain_id=number)
        header = replace(
            genesis.header,
            number=number,
            timestamp=number,
            gas_limit=10**7 + number,
            coinbase=CONTRACTS[number],
            prev_randao=genesis.digest,
        )
        with closing(native.NativeExecutor(None, genesis)) as executor:
            view = executor.view(genesis.digest)
            found.append(view.output_at_once(call, header))
            assert found[-1] in (None, view.call(call, BlockEnv.of(header), {}).output)
    return found


@pytest.mark.parametrize(
    "read",
    [
        code(0, "SLOAD", 1, "SLOAD", "ADD"),
        *(code(CONTRACTS[1], of) for of in ("BALANCE", "EXTCODESIZE", "EXTCODEHASH")),
        code(32, 0, 0, CONTRACTS[1], "EXTCODECOPY", 0, "MLOAD"),
        *(code(0) + bytes([opcode]) for opcode in range(0x40, 0x48)),
    ],
    ids=bytes.hex,
)
def test_a_call_tells_whatever_has_changed_of_what_it_reads(read: bytes) -> None:
    first, second, again, back = in_worlds(read + TOLD)
    assert None not in (first, second)
    assert first == back != second == again


def test_a_call_follows_the_code_that_its_account_delegates_to() -> None:
    first, second, *_ = in_worlds(b"\xef\x01\x00" + CONTRACTS[1], other=TOLD)
    assert first != second


@pytest.mark.parametrize(
    ("read", "other"),
    [
        (code("CALLER"), replace(BRIEF, sender=address_of("bob"))),
        (code("ADDRESS"), replace(BRIEF, to=CONTRACTS[1])),
        (code("CALLVALUE"), replace(BRIEF, value=1)),
        (code("CALLDATASIZE"), replace(BRIEF, data=b"\0")),
        (code(0, "SLOAD"), replace(BRIEF, gas=21_001)),
    ],
    ids=["sender", "contract", "value", "data", "gas"],
)
def test_another_call_has_its_own_answer(read: bytes, other: Call) -> None:
    with state_with(read + TOLD, read + TOLD) as (view, header):
        assert view.output_at_once(BRIEF, header) != view.output_at_once(other, header)


@given(programs())
@pytest.mark.slow
def test_any_program_is_right_in_one_state_after_the_other(runtime: bytes) -> None:
    first, second, again, back = in_worlds(runtime)
    assert (first, second) == (back, again)
