"""Tests of the in-process dev chain and its forks."""

import subprocess
import sys
from collections.abc import Iterator

import pytest

from chandlery.contract_testing.testing.chain import ChainCache, InProcessChain
from chandlery.contract_testing.testing.reverts import DevChainError
from chandlery.node.execution.select import choose_executor

AT = "0x" + "77" * 20
DEEP_CALLS = """
from chandlery.contract_testing.testing.chain import ChainCache

cache = ChainCache()
chain = cache.get(gas_limit=2**40, enable_tx_gas_limit=False)
at = "0x" + "77" * 20
chain.request("anvil_setCode", at, "0x5f5f5f5f5f305af1")  # calls itself
sent = chain.request("eth_sendTransaction", {"to": at, "gas": hex(2**39)})
trace = chain.request("debug_traceTransaction", sent, {"tracer": "callTracer"})
calls = 0
while trace:
    trace, calls = trace.get("calls", [None])[0], calls + 1
cache.close()
print(calls)
"""


@pytest.fixture(scope="module")
def cache() -> Iterator[ChainCache]:
    made = ChainCache()
    yield made
    made.close()


@pytest.fixture
def chain(cache: ChainCache) -> InProcessChain:
    return cache.get()


def test_dev_chain_uses_the_fastest_installed_executor(
    chain: InProcessChain,
) -> None:
    assert chain.executor == choose_executor("auto")
    assert chain.request("web3_clientVersion").endswith("/" + chain.executor)


def test_chain_cache_keeps_a_separate_chain_per_executor(
    cache: ChainCache, chain: InProcessChain
) -> None:
    other = cache.get(executor="pyevm")
    assert other.executor == "pyevm"
    chain.set_balance(AT, 5)
    assert other.request("eth_getBalance", AT, "latest") == "0x0"
    assert cache.get(executor="pyevm") is other


def test_chain_changes_made_in_an_isolated_context_are_undone_on_exit(
    chain: InProcessChain,
) -> None:
    chain.mine()
    before = chain.request("eth_getBlockByNumber", "latest", False)
    with chain.isolated():
        chain.set_balance(AT, 7)
        chain.mine(3)
        chain.impersonate(AT)
        chain.request("evm_setAutomine", False)
    with chain.isolated():
        chain.request("anvil_reset")
    assert chain.request("eth_getBlockByNumber", "latest", False) == before
    assert chain.request("anvil_getAutomine") is True
    with pytest.raises(DevChainError, match="no signer"):
        chain.request("eth_sendTransaction", {"from": AT, "to": AT})


def test_trace_of_maximum_call_depth_can_be_parsed() -> None:
    # Use a subprocess, because importing web3.py raises Python's recursion limit.
    ran = subprocess.run(
        [sys.executable, "-c", DEEP_CALLS], capture_output=True, text=True, check=False
    )
    # The trace has the top call, 1,024 nested calls and one that is rejected.
    assert ran.stdout == "1026\n", ran.stderr


def test_rpc_parameter_with_a_circular_reference_raises_type_error(
    chain: InProcessChain,
) -> None:
    endless: list[object] = []
    endless.append(endless)
    with pytest.raises(TypeError, match="Recursion"):
        chain.request("eth_call", endless)


# These tests cover plugin chains that fork another chain.

OTHER = "0x" + "88" * 20


@pytest.fixture(scope="module")
def forks_cache(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ChainCache]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("caches")))
        made = ChainCache()
        yield made
        made.close()


@pytest.fixture(scope="module")
def origin(forks_cache: ChainCache) -> InProcessChain:
    """Return a chain that runs on the same event loop as its forks."""
    chain = forks_cache.get(executor="pyevm")
    chain.set_balance(AT, 7)
    chain.mine(3)
    return chain


@pytest.fixture(scope="module")
def fork(forks_cache: ChainCache, origin: InProcessChain) -> InProcessChain:
    return forks_cache.get(fork_url=origin.serve(), fork_block=2)


def balance(chain: InProcessChain, at: str = AT) -> int:
    return int(chain.request("eth_getBalance", at, "latest"), 16)


def test_leaving_an_isolated_context_restores_the_state_of_a_forked_chain(
    fork: InProcessChain,
) -> None:
    for _ in range(2):
        with fork.isolated():
            assert (fork.w3().eth.block_number, balance(fork)) == (2, 7)
            fork.set_balance(AT, 1)
            fork.mine()
            fork.request("anvil_reset")
            assert balance(fork) == 7


def test_forking_another_height_in_an_isolated_context_is_undone_on_exit(
    fork: InProcessChain, origin: InProcessChain
) -> None:
    with fork.isolated():
        fork.set_balance(OTHER, 5)
        snapshot = fork.snapshot()
        with fork.isolated():
            for number in (1, 3):
                fork.request("anvil_reset", {"forking": {"blockNumber": number}})
                assert fork.w3().eth.block_number == number
                assert balance(fork, OTHER) == 0
                fork.mine()
        assert (fork.w3().eth.block_number, balance(fork, OTHER)) == (2, 5)
        fork.revert(snapshot)


def test_switching_to_fork_mode_in_an_isolated_context_is_undone_on_exit(
    forks_cache: ChainCache, origin: InProcessChain
) -> None:
    plain = forks_cache.get(chain_id=7)
    with plain.isolated():
        forking = {"jsonRpcUrl": origin.serve(), "blockNumber": 1}
        plain.request("anvil_reset", {"forking": forking})
        assert (plain.w3().eth.chain_id, balance(plain)) == (31_337, 7)
    assert (plain.w3().eth.chain_id, balance(plain)) == (7, 0)
    plain.mine()


def test_invalid_fork_settings_are_rejected(
    forks_cache: ChainCache, origin: InProcessChain
) -> None:
    with pytest.raises(TypeError, match="did you mean 'fork_block'"):
        forks_cache.get(fork_url=origin.serve(), fork_blok=1)
    with pytest.raises(TypeError, match="needs a fork_url"):
        forks_cache.get(fork_block=1)
    with pytest.raises(DevChainError, match="needs a jsonRpcUrl"):
        origin.request("anvil_reset", {"forking": {"blockNumber": 1}})
