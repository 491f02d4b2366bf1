"""Calls, estimates, access lists, overrides and proofs on the reference executor."""

import threading
from dataclasses import replace

import pytest
from trie import HexaryTrie

from chandlery.common.ethereum import rlp
from chandlery.node.execution.executor import AccountOverride, Call, TracerConfig
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address
from tests.common.wording import mentions
from tests.node.execution.assembler import code
from tests.node.execution.local_chain import PURSE, LocalChain, genesis_for
from tests.node.execution.signing import GWEI, Draft, address_of, authorization

ALICE, BOB = address_of("alice"), address_of("bob")
POOR = Address(b"\x99" * 20)

WITH_DATA = ("CALLDATASIZE", 0, 0, "CALLDATACOPY", "CALLDATASIZE", 0)
ECHO = code(*WITH_DATA, "RETURN")
REVERT = code(*WITH_DATA, "REVERT")
LOOP = code(":again", "@again", "JUMP")
RETURN_WORD = (0, "MSTORE", 32, 0, "RETURN")
BASE_FEE = code("BASEFEE", *RETURN_WORD)
LOG = code(7, 0, 0, "LOG1")
# This code stores calldata word 0 in the slot given by word 1, then copies slot 0 to
# slot 1.
STORE = code(
    *(0, "CALLDATALOAD", 32, "CALLDATALOAD", "SSTORE"), *(0, "SLOAD", 1, "SSTORE")
)


@pytest.fixture
def chain(tmp_path):
    executor = PyEvmExecutor(tmp_path, genesis_for())
    yield LocalChain(executor, genesis_for())
    executor.close()


def call(chain: LocalChain, to: Address | None, data: bytes = b"", **more):
    request = Call(ALICE, to, data, **more)
    return chain.view().call(request, chain.env(), {})


def with_code(runtime: bytes, at: Address = POOR, **more):
    return {at: AccountOverride(code=runtime, **more)}


def test_call_returns_output_and_leaves_state_unchanged(chain):
    echo = chain.deploy(ECHO)
    before = chain.view().accounts([ALICE, echo])
    result = call(chain, echo, b"hello", value=5)
    assert (result.output, result.error) == (b"hello", "")
    assert result.gas_used > 21_000
    assert chain.view().accounts([ALICE, echo]) == before


def test_reverted_call_returns_its_revert_data(chain):
    result = call(chain, chain.deploy(REVERT), b"why")
    assert (result.output, result.error) == (b"why", "revert")


@pytest.mark.parametrize(
    ("broken", "reason"),
    [
        (b"\xfe", "invalid opcode"),
        (code("POP"), "stack underflow"),
        (code(0, "JUMP"), "invalid jump destination"),
        (code(1, 1, "RETURNDATACOPY"), "stack underflow"),
        (code(1, 0, 0, "RETURNDATACOPY"), "return data out of bounds"),
        (LOOP, "out of gas"),
    ],
)
def test_call_error_messages_match_geth(chain, broken, reason):
    request = Call(ALICE, POOR, gas=50_000)
    override = with_code(broken)
    result = chain.view().call(request, chain.env(), override)
    assert result.error == reason


def test_call_result_includes_logs(chain):
    at = chain.deploy(LOG)
    ((address, topics, data),) = call(chain, at).logs
    assert (address, topics, data) == (at, ((7).to_bytes(32, "big"),), b"")


def test_call_without_gas_price_needs_no_funds_and_sees_zero_base_fee(chain):
    at = chain.deploy(BASE_FEE)
    result = chain.view().call(Call(POOR, at), chain.env(), {})
    assert int.from_bytes(result.output, "big") == 0
    paying = call(chain, at, gas_price=2 * GWEI, gas=100_000)
    assert int.from_bytes(paying.output, "big") == chain.env().base_fee_per_gas


@pytest.mark.parametrize(
    ("more", "says"),
    [
        ({"gas_price": 1}, "less than block base fee"),
        ({"gas_price": 10**18}, "insufficient funds for gas"),
        ({"value": PURSE * 2}, "insufficient funds"),
        ({"gas": 20_000}, "intrinsic gas too low"),
        ({"authorizations": (b"\xc0",)}, "authorization is not decodable"),
    ],
)
def test_invalid_call_returns_error_with_reason(chain, more, says):
    result = call(chain, BOB, b"x", **more)
    assert says in result.error


def test_infinite_loop_ends_with_execution_timeout(chain):
    at = chain.deploy(LOOP)
    late = call(chain, at, gas=10**12, timeout_ms=200).error
    assert mentions(late, "execution timeout", "0.2 s")
    endless = Call(ALICE, at, gas=10**12, timeout_ms=200)
    assert chain.view().estimate_gas(endless, chain.env(), {}).error == late


def test_call_to_the_pairing_precompile_times_out_if_it_exceeds_the_time_limit(chain):
    pairing = Address(bytes(19) + b"\x08")
    result = call(chain, pairing, bytes(192 * 100), gas=20_000_000, timeout_ms=200)
    assert "execution timeout" in result.error


def test_thousand_nested_calls_are_traced_in_a_worker_thread(chain):
    at = chain.deploy(code(0, 0, 0, 0, 0, "ADDRESS", "GAS", "CALL"))
    view, env, depths = chain.view(), chain.env(), []

    def trace() -> None:
        call = Call(ALICE, at, gas=10**12, timeout_ms=60_000)
        node = view.trace_call(call, env, {}, TracerConfig("callTracer"))
        depth = 1
        while "calls" in node:
            (node,) = node["calls"]
            depth += 1
        depths.append(depth)

    thread = threading.Thread(target=trace)
    thread.start()
    thread.join()
    assert depths == [1_026]  # The last call fails, because it is too deep.


def test_call_sees_storage_and_balance_overrides(chain):
    at = chain.deploy(code(1, "SLOAD", 2, "SLOAD", "ADD", "BALANCE", *RETURN_WORD))
    over = {
        at: AccountOverride(state={1: 5}, state_diff={2: int.from_bytes(POOR, "big")}),
        Address((int.from_bytes(POOR, "big") + 5).to_bytes(20, "big")): AccountOverride(
            balance=77
        ),
    }
    result = chain.view().call(Call(ALICE, at), chain.env(), over)
    assert int.from_bytes(result.output, "big") == 77


def test_an_overridden_nonce_decides_the_address_of_a_creation(chain):
    address = code("ADDRESS", *RETURN_WORD)
    first = chain.view().call(Call(ALICE, None, address), chain.env(), {})
    later = chain.view().call(
        Call(ALICE, None, address), chain.env(), {ALICE: AccountOverride(nonce=9)}
    )
    assert first.output != later.output


def test_state_override_clears_other_slots_but_state_diff_override_keeps_them(chain):
    at = chain.deploy(STORE)
    read = code(0, "SLOAD", *RETURN_WORD)
    chain.send("alice", _stores(at, 0, 9))
    assert chain.view().slot(at, 0) == 9
    replaced = with_code(read, at, state={3: 1})
    kept = with_code(read, at, state_diff={3: 1})
    answers = [
        int.from_bytes(chain.view().call(Call(ALICE, at), chain.env(), o).output, "big")
        for o in (replaced, kept)
    ]
    assert answers == [0, 9]


def _stores(at: Address, slot: int, value: int):
    words = value.to_bytes(32, "big") + slot.to_bytes(32, "big")
    return Draft(at, data=words)


def test_call_to_delegated_account_runs_the_delegate_code(chain):
    echo = chain.deploy(ECHO)
    signed = authorization("bob", echo, 0)
    result = call(chain, BOB, b"hi", authorizations=(signed,))
    assert result.output == b"hi"


def estimate(chain: LocalChain, request: Call, overrides=None):
    return chain.view().estimate_gas(request, chain.env(), overrides or {})


def suffices(chain: LocalChain, request: Call, gas: int, overrides=None) -> bool:
    limited = replace(request, gas=gas)
    return not chain.view().call(limited, chain.env(), overrides or {}).error


def test_a_plain_transfer_is_estimated_at_the_intrinsic_gas(chain):
    assert estimate(chain, Call(ALICE, BOB, value=1)) == 21_000


@pytest.mark.parametrize(
    ("runtime", "data"),
    [
        (STORE, (5).to_bytes(32, "big") * 2),
        (ECHO, b"\1" * 500),  # The EIP-7623 floor determines the gas.
        (code("GAS", 40_000, "GT", "@no", "JUMPI", "STOP", ":no", "INVALID"), b""),
    ],
)
def test_gas_estimate_is_the_minimum_that_succeeds(chain, runtime, data):
    overrides = with_code(runtime)
    request = Call(ALICE, POOR, data)
    gas = estimate(chain, request, overrides)
    assert suffices(chain, request, gas, overrides)
    assert not suffices(chain, request, gas - 1, overrides)


def test_estimate_includes_gas_withheld_by_the_63_64_rule(chain):
    needy = code("GAS", 300_000, "GT", "@no", "JUMPI", "STOP", ":no", "INVALID")
    caller = code(*[0] * 5, POOR, "GAS", "CALL", "@yes", "JUMPI", "INVALID", ":yes")
    at = Address(b"\x88" * 20)
    overrides = with_code(needy) | with_code(caller, at)
    request = Call(ALICE, at)
    gas = estimate(chain, request, overrides)
    assert isinstance(gas, int)
    used = chain.view().call(replace(request, gas=gas), chain.env(), overrides).gas_used
    assert gas > used + 270_000
    assert not suffices(chain, request, gas - 1, overrides)


def test_estimate_of_failing_call_returns_its_error(chain):
    at = chain.deploy(REVERT)
    result = estimate(chain, Call(ALICE, at, b"why"))
    assert (result.output, result.error) == (b"why", "revert")
    hungry = estimate(chain, Call(ALICE, chain.deploy(LOOP), gas=100_000))
    assert hungry.error == "gas required exceeds allowance (100000)"


def test_account_and_storage_proofs_verify_against_state_root(chain):
    at = chain.deploy(STORE)
    chain.send("alice", _stores(at, 0, 9))
    proof = chain.view().proof(at, [0, 1, 50])
    leaf = _proven(chain.header.state_root, keccak256(at), proof.account_proof)
    nonce, balance, root, code_hash = rlp.require_list(rlp.decode(leaf))
    assert (rlp.to_int(nonce), rlp.to_int(balance)) == (proof.nonce, proof.balance)
    assert (root, code_hash) == (proof.storage_root, proof.code_hash)
    assert code_hash == keccak256(STORE)
    for slot, value, nodes in proof.storage_proofs:
        found = _proven(root, keccak256(slot.to_bytes(32, "big")), nodes)
        assert (rlp.to_int(rlp.decode(found)) if found else 0) == value
    assert [value for _, value, _ in proof.storage_proofs] == [9, 9, 0]


def test_missing_account_has_a_proof_of_absence(chain):
    proof = chain.view().proof(POOR, [1])
    assert _proven(chain.header.state_root, keccak256(POOR), proof.account_proof) == b""
    assert (proof.balance, proof.nonce, proof.storage_proofs) == (0, 0, ((1, 0, ()),))


def _proven(root: bytes, key: bytes, nodes) -> bytes:
    decoded = [rlp.decode(node) for node in nodes]
    return bytes(HexaryTrie.get_from_proof(root, key, decoded))
