"""Tests specific to the native executor: settings, memory and historical states.

`test_differential`, `test_crash` and the public vectors cover the behaviour that both
executors share.
"""

import threading
from contextlib import closing
from dataclasses import replace

import pytest

from chandlery.common.ethereum import rlp
from chandlery.node.chain.block import Block
from chandlery.node.execution.executor import (
    CALL_TIME_LIMIT_MS,
    AccountOverride,
    BlockInvalid,
    BuildLimits,
    Call,
    ErrorKind,
    ExecutionTimeout,
    ExecutorFailed,
    StateSettings,
    TraceError,
    TracerConfig,
    TxError,
    UnknownState,
)
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import SignatureError, recover_signer_address
from chandlery.node.primitives.types import Address, Hash32
from tests.node.execution.local_chain import LocalChain, genesis_for
from tests.node.execution.signing import Draft, address_of, legacy, with_access_list
from tools.engine_figures import FIRST_STORAGE_SLOT_TO_FILL, temporary_chain
from tools.sample_orders import ORDER_CONTRACT_ADDRESS

pytest.importorskip("chandlery_native", reason="the native executor is not installed")

from chandlery.node.execution.native import NativeExecutor

LOOP = bytes.fromhex("5b5f56")


@pytest.fixture
def genesis():
    return genesis_for()


@pytest.fixture
def chain(genesis):
    executor = NativeExecutor(None, genesis)
    yield LocalChain(executor, genesis)
    executor.close()


def signed_by_chance(seed: int) -> tuple[bytes, Address | None]:
    """Return a transaction with a random signature, and the sender
    coincurve recovers.
    """
    raw = Draft(address_of("bob"), seed).sign("alice")
    fields = rlp.decode(raw[1:])[:-3]
    r, s = (keccak256(b"%d%d" % (seed, half)) for half in range(2))
    s = (int.from_bytes(s, "big") >> 1).to_bytes(32, "big")
    signature = r + s + bytes((seed % 2,))
    tail = [rlp.from_int(seed % 2), r.lstrip(b"\0"), s.lstrip(b"\0")]
    try:
        signer = recover_signer_address(
            keccak256(b"\x02" + rlp.encode(fields)), signature
        )
    except SignatureError:
        signer = None
    return b"\x02" + rlp.encode([*fields, *tail]), signer


def pay(nonce: int = 0, **more: int) -> bytes:
    return Draft(address_of("bob"), nonce, value=1, gas=21_000, **more).sign("alice")


@pytest.mark.parametrize("threads", [1, 2])
def test_batch_recovery_returns_the_correct_senders(genesis, threads):
    kinds = (legacy, with_access_list, replace)
    raws = [
        kinds[at % 3](Draft(b"", at)).sign(f"signer {at % 50}") for at in range(150)
    ]
    senders = [address_of(f"signer {at % 50}") for at in range(150)]
    by_chance, signers = zip(*map(signed_by_chance, range(150)), strict=True)
    assert 50 < signers.count(None) < 100
    executor = NativeExecutor(None, genesis, StateSettings(thread_count=threads))
    # Interleave them, so known, valid and invalid ones are recovered in parallel.
    raws = [raw for pair in zip(raws, by_chance, strict=True) for raw in pair]
    senders = [sender for pair in zip(senders, signers, strict=True) for sender in pair]
    executor.recover_senders(raws[::7])
    found = executor.recover_senders([*raws, b""])
    assert [getattr(info, "sender", None) for info in found] == [*senders, None]
    reasons = {error.kind for error in found[:-1] if isinstance(error, TxError)}
    assert reasons == {ErrorKind.BAD_SIGNATURE}
    executor.close()


def test_state_of_a_built_block_is_readable_only_after_commit(chain):
    built = chain.build([pay()])
    assert chain.executor.committed_head[0] == 0
    with pytest.raises(UnknownState):
        chain.executor.view(built.execution_result.digest)
    chain.commit(built)
    assert chain.executor.committed_head == (1, built.execution_result.digest)
    assert chain.view().nonce(address_of("alice")) == 1


def test_block_reusing_a_built_header_with_other_transactions_is_invalid(chain):
    built = chain.build([pay()])
    forged = replace(Block.decode(built.block), transactions=(pay(1),))
    with pytest.raises(BlockInvalid, match="not those of the header"):
        chain.executor.execute(forged.encode())
    assert chain.executor.execute(built.block) == built.execution_result


def test_build_skips_transaction_that_exceeds_the_time_limit(genesis):
    consensus = replace(genesis.consensus, gas_limit=2_000_000_000)
    patient = genesis_for(consensus=consensus)
    chain = LocalChain(NativeExecutor(None, patient), patient)
    at = chain.deploy(LOOP)
    endless = Draft(at, 1, gas=1_900_000_000, max_fee=10**12).sign("alice")
    other = Draft(address_of("bob"), value=1, gas=21_000, max_fee=10**12).sign("carol")
    limits = BuildLimits(2_000_000_000, 1_000_000, 300)
    built = chain.build([endless, other], limits)
    assert [
        (position, error.kind) for position, error in built.refused_transactions
    ] == [(0, ErrorKind.TIMED_OUT_OR_CRASHED)]
    chain.commit(chain.build([other]))
    chain.executor.close()


@pytest.mark.slow
def test_block_that_timed_out_succeeds_when_retried_without_a_time_limit(genesis):
    consensus = replace(genesis.consensus, gas_limit=2_000_000_000)
    patient = genesis_for(consensus=consensus)
    chain = LocalChain(NativeExecutor(None, patient), patient)
    other = NativeExecutor(None, patient)
    at = chain.deploy(LOOP)
    for block in chain.blocks:
        other.commit(other.execute(block).digest)
    limits = BuildLimits(2_000_000_000, 1_000_000, 60_000)
    long = Draft(at, 1, gas=300_000_000, max_fee=10**12).sign("alice")
    built = chain.build([long], limits)
    assert built.included_transaction_indexes == (0,)
    # The limit expires before the transaction starts, and then while it runs.
    for time_ms in (0, 20):
        with pytest.raises(ExecutionTimeout, match=f"limit of {time_ms} ms"):
            other.execute(built.block, time_ms)
    assert other.execute(built.block) == built.execution_result
    # A cached block is not executed again, so it meets any time limit.
    assert other.execute(built.block, 0) == built.execution_result
    other.close()
    chain.executor.close()


def test_states_in_retention_window_are_readable_after_restart(tmp_path, genesis):
    settings = StateSettings(is_archive_node=False, state_retention_blocks=5)
    chain = LocalChain(NativeExecutor(tmp_path, genesis, settings), genesis)
    digests = [chain.add(pay(nonce)).digest for nonce in range(9)]
    for _ in range(2):
        for count, digest in enumerate(digests, 1):
            if count > 4:
                view = chain.executor.view(digest)
                assert view.nonce(address_of("alice")) == count
                assert view.proof(address_of("alice"), ()).nonce == count
            else:
                with pytest.raises(UnknownState):
                    chain.executor.view(digest)
        chain.executor.close()
        chain.executor = NativeExecutor(tmp_path, genesis, settings)
        assert chain.executor.head == (9, digests[-1])
    chain.executor.close()


def test_state_view_stays_readable_after_its_executor_is_closed(chain):
    chain.add(pay())
    view = chain.view()
    chain.executor.close()
    assert view.nonce(address_of("alice")) == 1


def test_state_view_read_by_another_thread_is_unaffected_by_new_blocks(chain):
    view = chain.view()
    found: list[int] = []
    stop = threading.Event()

    def read() -> None:
        while not stop.is_set():
            found.append(view.nonce(address_of("alice")))

    reader = threading.Thread(target=read)
    reader.start()
    for nonce in range(20):
        chain.add(pay(nonce))
    stop.set()
    reader.join(10)
    assert set(found) == {0}


def test_state_database_is_rejected_if_corrupt_locked_or_from_another_network(
    tmp_path, genesis
):
    first = NativeExecutor(tmp_path, genesis)
    with pytest.raises(ExecutorFailed, match="in use"):
        NativeExecutor(tmp_path, genesis)
    first.close()
    with pytest.raises(ExecutorFailed, match="another network"):
        NativeExecutor(tmp_path, genesis_for(validators=("v2",)))
    file = tmp_path / "state.redb"
    file.write_bytes(b"not a store at all" * 100)
    with pytest.raises(ExecutorFailed):
        NativeExecutor(tmp_path, genesis)


@pytest.mark.parametrize(
    "time_ms", [100, pytest.param(CALL_TIME_LIMIT_MS, marks=pytest.mark.long)]
)
def test_infinite_loop_call_ends_with_execution_timeout(chain, time_ms):
    at = chain.deploy(LOOP)
    call = Call(address_of("alice"), at, gas=10**12, timeout_ms=time_ms)
    result = chain.view().call(call, chain.env(), {})
    assert result.error.startswith("execution timeout")


@pytest.mark.parametrize("offset", [0, 1, 32, 33, 96, 97, 2**64, 2**256 - 1])
def test_keccak_of_memory_range_matches_the_reference_executor(
    chain, genesis, tmp_path, offset
):
    """The range lies within, across or beyond the end of memory. The same bytes are
    hashed twice, then changed bytes.
    """
    filling, changing = bytes.fromhex("365f5f37"), bytes.fromhex("60ff604053")
    giving = bytes.fromhex("5f5260205260405260605ff3")
    at, reference = address_of("bob"), PyEvmExecutor(tmp_path, genesis)
    asked = Call(address_of("alice"), at, bytes(range(160)), gas=100_000), chain.env()
    with closing(reference):
        for length in (0, 1, 63, 64, 65, 135, 136, 160, 161, 2**64, 2**256 - 1):
            hashing = b"\x7f%b\x7f%b\x20" % (length.to_bytes(32), offset.to_bytes(32))
            code = filling + hashing + hashing + changing + hashing + giving
            ours, theirs = (
                view.call(*asked, {at: AccountOverride(code=code)})
                for view in (chain.view(), reference.view(genesis.digest))
            )
            assert (ours.output, ours.gas_used) == (theirs.output, theirs.gas_used)
            is_affordable = not length or offset + length < 1_000
            assert len(ours.output) == (96 if is_affordable else 0)


def test_unknown_tracer_error_lists_supported_tracers(chain):
    call = Call(address_of("alice"), address_of("bob"))
    with pytest.raises(TraceError, match="callTracer"):
        chain.view().trace_call(call, chain.env(), {}, TracerConfig("noSuchTracer"))


def test_tracing_a_call_with_insufficient_funds_raises_an_error(chain):
    call = Call(address_of("nobody"), address_of("bob"), value=1)
    with pytest.raises(TraceError, match="insufficient funds"):
        chain.view().trace_call(call, chain.env(), {}, TracerConfig())


def test_the_number_of_steps_in_a_trace_is_bounded(chain):
    """500,000 steps use about 1.9 million gas, at 11 gas per three-step iteration."""
    call = Call(
        address_of("alice"), chain.deploy(LOOP), gas=2_200_000, timeout_ms=120_000
    )
    view, env = chain.view(), chain.env()
    with pytest.raises(TraceError, match=r"500000 steps.*option"):
        view.trace_call(call, env, {}, TracerConfig())
    lean = TracerConfig("", {"disableStack": True, "limit": 7})
    found = view.trace_call(call, env, {}, lean)
    assert (len(found["structLogs"]), found["failed"]) == (7, True)
    tree = view.trace_call(call, env, {}, TracerConfig("callTracer"))
    assert tree["error"] == "out of gas"


def test_error_for_the_state_of_an_unknown_block_includes_the_block_hash(chain):
    with pytest.raises(UnknownState, match="0x0909"):
        chain.executor.view(Hash32(b"\t" * 32))


@pytest.mark.long
def test_proof_request_for_a_very_old_state_is_refused():
    """A proof rewinds at most a million changes, so that no read exhausts memory."""
    with temporary_chain("native", 512) as (grown, orders):
        executor = grown.profiled_executor.wrapped_executor
        grown.fill_storage(orders, 200_000)
        genesis = grown.genesis.digest
        assert (
            executor.view(genesis).slot(
                ORDER_CONTRACT_ADDRESS, FIRST_STORAGE_SLOT_TO_FILL + 1
            )
            == 0
        )
        grown.fill_storage(orders, 1_020_000)
        assert (
            executor.view(genesis).slot(
                ORDER_CONTRACT_ADDRESS, FIRST_STORAGE_SLOT_TO_FILL + 1
            )
            == 0
        )
        with pytest.raises(UnknownState, match=r"block 0 lies too far back.*newer"):
            executor.view(genesis).proof(ORDER_CONTRACT_ADDRESS, [])
