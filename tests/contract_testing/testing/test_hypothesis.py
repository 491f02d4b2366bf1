"""Tests that the chain is reset before each Hypothesis example."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule, run_state_machine_as_test
from web3 import HTTPProvider, Web3

from chandlery.common.endpoints import NO_PROXY_KWARGS

pytest_plugins = ("pytester",)

PAYEE = "0x" + "77" * 20


@pytest.fixture
def funded(devchain):
    devchain.set_balance(PAYEE, 1)
    return devchain


@given(wei=st.integers(1, 10**18))
@example(wei=5)
@settings(max_examples=10)
def test_each_hypothesis_example_starts_from_the_chain_state_set_by_fixtures(
    funded, devchain_w3, wei
):
    devchain_w3.eth.send_transaction({"to": PAYEE, "value": wei})
    assert funded.balance(PAYEE) == 1 + wei


@given(wei=st.integers(1, 10**18))
@settings(max_examples=5)
async def test_chain_is_reset_between_hypothesis_examples_of_an_async_test(
    devchain_async_w3, wei
):
    await devchain_async_w3.eth.send_transaction({"to": PAYEE, "value": wei})
    assert await devchain_async_w3.eth.get_balance(PAYEE) == wei


def test_chain_is_reset_once_per_state_machine_run(devchain):
    class Miner(RuleBasedStateMachine):
        height = 0

        @rule()
        def mine(self):
            devchain.mine()
            self.height += 1
            assert int(devchain.request("eth_blockNumber"), 16) == self.height

    few = settings(max_examples=5, stateful_step_count=5)
    run_state_machine_as_test(Miner, settings=few)
    assert devchain.request("eth_blockNumber") == "0x0"


@pytest.mark.long
def test_hypothesis_tests_report_failed_health_checks_and_failed_transactions(pytester):
    pytester.makepyfile(
        f"""
        from hypothesis import given, strategies as st

        @given(st.booleans())
        def test_with_a_stale_folder(devchain, tmp_path, flag): ...

        @given(st.booleans())
        def test_that_fails(devchain, flag):
            devchain.request("anvil_setCode", "{PAYEE}", "0xfe")
            devchain.request("eth_sendTransaction", dict(to="{PAYEE}", gas="0xffff"))
            assert False
        """
    )
    result = pytester.runpytest_subprocess("-pno:asyncio")
    result.assert_outcomes(failed=2)
    result.stdout.fnmatch_lines(
        ["*FailedHealthCheck*", "*failed transactions*", "*invalid opcode*"]
    )


def test_examples_that_use_only_http_are_isolated(project_chain):
    client = Web3(HTTPProvider(project_chain.serve(), NO_PROXY_KWARGS))
    few = settings(max_examples=3, stateful_step_count=2, deadline=None)

    class Miner(RuleBasedStateMachine):
        height = 0

        @rule()
        def mine(self):
            client.provider.make_request("evm_mine", [])
            self.height += 1
            assert client.eth.block_number == self.height

    @few
    @given(st.integers())
    @example(0)
    def mine_once(_):
        Miner().mine()

    mine_once()
    run_state_machine_as_test(Miner, settings=few)
    assert client.eth.block_number == 0
