"""Tests of both executors before and after Osaka activates at a given height."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import (
    Prehashed,
    decode_dss_signature,
)
from cryptography.hazmat.primitives.hashes import SHA256
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from chandlery.node.chain.block import Block
from chandlery.node.chain.changes import SETTINGS_CONTRACT_ADDRESS, ChainSettingsChange
from chandlery.node.chain.contracts import settings_contract_code
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.chain.hardforks import MAX_TRANSACTION_GAS
from chandlery.node.execution.executor import (
    BlockInvalid,
    Call,
    ErrorKind,
    ExecutorFailed,
    StateView,
    TracerConfig,
)
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.execution.reference.opcodes import P256VERIFY_ADDRESS
from chandlery.node.execution.select import open_executor
from tests.node.execution.assembler import code
from tests.node.execution.differential import LIMITS, Pair, genesis_with
from tests.node.execution.programs import CONTRACTS, UNUSED, Planned, blocks, programs
from tests.node.execution.signing import Draft, address_of
from tests.node.execution.state_vectors import cases
from tests.node.execution.test_native_vectors import run_state_test
from tests.node.execution.test_state_vectors import run

native = pytest.importorskip(
    "chandlery_native", reason="the native executor is not installed"
)
# Import it now: it sets the recursion limit, which Hypothesis forbids in an example.
pytest.importorskip("chandlery.node.execution.native")

HEIGHT = 3
MODEXP = 5
CLZ = b"\x1e"
COUNTING = code(0, "CALLDATALOAD") + CLZ + code(0, "SSTORE", "STOP")
CURVE_KEY = ec.derive_private_key(7, ec.SECP256R1())
DIGEST = bytes(range(32))


def passing_on(precompile: int) -> bytes:
    """Return code that forwards its calldata to a precompile. It stores the success
    flag, the gas used and the first output word (or input word, if there is no output).
    """
    copied = code("CALLDATASIZE", 0, 0, "CALLDATACOPY", "GAS")
    called = code(32, 0, "CALLDATASIZE", 0, precompile, "GAS", "STATICCALL")
    kept = code(0, "SSTORE", "GAS", "SWAP1", "SUB", 1, "SSTORE")
    return copied + called + kept + code(0, "MLOAD", 2, "SSTORE")


def modexp(base: int, exponent: int, modulus: int, size: int) -> bytes:
    """Return MODEXP input with operands of `size` bytes."""
    numbers = (number.to_bytes(size, "big") for number in (base, exponent, modulus))
    return size.to_bytes(32, "big") * 3 + b"".join(numbers)


def signed(digest: bytes) -> bytes:
    """Return valid input for P256VERIFY."""
    r, s = decode_dss_signature(CURVE_KEY.sign(digest, ec.ECDSA(Prehashed(SHA256()))))
    public = CURVE_KEY.public_key().public_numbers()
    words = (r, s, public.x, public.y)
    return digest + b"".join(word.to_bytes(32, "big") for word in words)


def genesis_until(height: int, codes: list[bytes], fork: int = 5) -> Genesis:
    """Return a genesis that schedules a fork at this height."""
    genesis = genesis_with(codes)
    word = (
        ChainSettingsChange.from_consensus_config(genesis.consensus, height)
        ._replace(fork=fork)
        .as_storage_word
    )
    contract = GenesisAccount(
        nonce=1, code=settings_contract_code(), storage={0: 1, 1: word}
    )
    return replace(
        genesis, alloc={**genesis.alloc, SETTINGS_CONTRACT_ADDRESS: contract}
    )


@contextmanager
def pair_on(genesis: Genesis) -> Iterator[Pair]:
    with TemporaryDirectory() as folder:
        first = PyEvmExecutor(Path(folder, "first"), genesis)
        second = open_executor("native", Path(folder, "second"), genesis)
        try:
            yield Pair(first, second, genesis)
        finally:
            first.close()
            second.close()


def views(pair: Pair) -> list[StateView]:
    """Return both executors' views of the latest state."""
    digest = pair.chain.header.digest
    return [executor.view(digest) for executor in (pair.first, pair.second)]


def test_osaka_rules_activate_at_the_scheduled_height() -> None:
    codes = [COUNTING, passing_on(P256VERIFY_ADDRESS), passing_on(MODEXP)]
    data = (b"\0\1" + bytes(30), signed(DIGEST), modexp(3, 2**500, 10**9, 64))
    plans = [
        Planned("alice", Draft(at, data=given, gas=200_000))
        for at, given in zip(CONTRACTS, data, strict=False)
    ]
    plans.append(Planned("bob", Draft(UNUSED, gas=MAX_TRANSACTION_GAS + 1)))
    prices = []
    with pair_on(genesis_until(HEIGHT, codes)) as pair:
        for height in range(1, HEIGHT + 2):
            has_begun = height >= HEIGHT
            built = pair.build(plans)
            refused = [(at, error.kind) for at, error in built.refused_transactions]
            assert refused == ([(3, ErrorKind.GAS_LIMIT_TOO_HIGH)] if has_begun else [])
            pair.commit(built)
            view = pair.chain.view()
            assert view.slot(CONTRACTS[0], 0) == (15 if has_begun else 1)
            answer = 1 if has_begun else int.from_bytes(DIGEST, "big")
            assert view.slot(CONTRACTS[1], 2) == answer
            prices.append(view.slot(CONTRACTS[2], 1))
            for call_data in data:
                pair.calls(call_data)
    assert prices[0] == prices[1] < prices[2] == prices[3]


def test_call_uses_the_hardfork_of_its_target_block() -> None:
    """This also holds for blocks far in the past or in the future."""
    counting = Call(address_of("alice"), None, code(1) + CLZ, gas=100_000)
    with pair_on(genesis_until(HEIGHT, [])) as pair:
        for _ in range(HEIGHT + 1):
            pair.block([])
            for view in views(pair):
                for number in (HEIGHT - 1, HEIGHT, 1_000):
                    env = replace(pair.chain.env(), number=number)
                    is_refused = bool(view.call(counting, env, {}).error)
                    assert is_refused == (number < HEIGHT)
                    estimated = view.estimate_gas(counting, env, {})
                    assert isinstance(estimated, int) == (number >= HEIGHT)


def test_block_with_transaction_above_osaka_gas_cap_is_invalid() -> None:
    raw = Draft(UNUSED, gas=MAX_TRANSACTION_GAS + 1).sign("alice")
    with pair_on(genesis_until(1, [])) as pair:
        empty = pair.build([])
        pair.first.discard(empty.execution_result.digest)
        block = Block(Block.decode(empty.block).header, (raw,)).encode()
        for executor in (pair.first, pair.second):
            with pytest.raises(BlockInvalid, match=r"0: gas_limit: .* 16777216"):
                executor.execute(block)


def test_building_a_block_under_an_unknown_hardfork_fails() -> None:
    with pair_on(genesis_until(2, [], fork=77)) as pair:
        pair.block([])
        env = pair.chain.env()
        for executor in (pair.first, pair.second):
            with pytest.raises(ExecutorFailed, match="fork 77"):
                executor.build(pair.chain.header, env, [], LIMITS)


def test_trace_names_clz_opcode_only_after_osaka() -> None:
    with pair_on(genesis_until(2, [COUNTING])) as pair:
        for name in ("opcode 0x1e not defined", "CLZ"):
            built = pair.build([Planned("alice", Draft(CONTRACTS[0], gas=90_000))])
            for view in views(pair):
                [trace] = view.trace_block(built.block, TracerConfig())
                assert trace["structLogs"][2]["op"] == name
            pair.commit(built)


@pytest.mark.parametrize("gas", [21_100, 60_000])
@pytest.mark.parametrize("osaka_at", [1, 2])
def test_modexp_with_huge_length_traces_the_same_on_both_executors(osaka_at, gas):
    draft = Draft(MODEXP.to_bytes(20, "big"), data=b"\x01", gas=gas)
    with pair_on(genesis_until(osaka_at, [b"\x00"])) as pair:
        built = pair.build([Planned("alice", draft)])
        ours, theirs = (
            view.trace_block(built.block, TracerConfig("callTracer"))
            for view in views(pair)
        )
    assert ours == theirs
    assert ours[0]["error"]


LATER = st.sampled_from(
    [
        b"",
        CLZ,
        code(2**200) + CLZ + code(3, "SSTORE"),
        passing_on(P256VERIFY_ADDRESS),
        passing_on(MODEXP),
    ]
)
DATA = st.one_of(
    st.binary(max_size=160),
    st.builds(signed, st.binary(min_size=32, max_size=32)),
    st.builds(modexp, *[st.integers(0, 255)] * 3, st.sampled_from([1, 32, 33, 1_025])),
)
CODES = st.lists(st.tuples(LATER, programs()).map(b"".join), min_size=4, max_size=4)


@given(CODES, blocks, DATA)
@settings(
    max_examples=8,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)
def test_executors_agree_across_hardfork_activation(codes, plans, data):
    with pair_on(genesis_until(2, codes)) as pair:
        for plan in plans:
            pair.block(plan)
        pair.calls(data)


def told_by_native(case: dict[str, Any]) -> tuple[str, str]:
    """Return the native executor's state root and logs hash for the case."""
    root, logs, _ = run_state_test(case["pre"], case["env"], case["tx"], case["fork"])
    return root, logs


def vectors_that_differ(step: int) -> list[str]:
    """Return the public state tests on which the executors differ under Osaka rules."""
    if not cases():
        pytest.skip("the public vectors are not beside the checkout")
    wrong = []
    for case in cases()[::step]:
        if "blobVersionedHashes" in case["tx"]:
            continue
        # Osaka rejects more transactions than the fork that the test was written for.
        later = {**case, "fork": "osaka", "expect": {"exception": ""}}
        if run(later) != told_by_native(later):
            wrong.append(case["id"])
    return wrong


@pytest.mark.slow
def test_executors_agree_on_sampled_public_state_tests() -> None:
    assert vectors_that_differ(step=30) == []


@pytest.mark.long
def test_executors_agree_on_all_public_state_tests() -> None:
    assert vectors_that_differ(step=1) == []
