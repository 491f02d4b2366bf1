"""Tests, run in a nested suite, of which chain state persists between tests."""

import pytest

import chandlery.contract_testing.testing.chain
import chandlery.contract_testing.testing.web3_clients  # noqa: F401

pytest_plugins = ("pytester",)

COUNTER = """
import pytest

# Stores one more than it holds: PUSH0 SLOAD PUSH1 1 ADD PUSH0 SSTORE STOP
CODE = "0x675f546001015f5500" + "5f5260086018f3"

def deployed(chain):
    made = chain.request("eth_sendTransaction", {"data": CODE})
    return chain.request("eth_getTransactionReceipt", made)["contractAddress"]

def count(chain, at):
    chain.request("eth_sendTransaction", {"to": at})
    return int(chain.request("eth_getStorageAt", at, "0x0", "latest"), 16)
"""


@pytest.fixture
def suite(pytester: pytest.Pytester) -> pytest.Pytester:
    pytester.makeini(
        """
        [pytest]
        asyncio_default_fixture_loop_scope = function
        devchain_executor = pyevm
        """
    )
    pytester.makepyfile(counter=COUNTER)
    return pytester


@pytest.mark.parametrize("scope", ["class", "module", "session"])
def test_chain_is_reset_for_test_using_only_a_contract_fixture(
    suite: pytest.Pytester, scope: str
) -> None:
    suite.makepyfile(
        f"""
        import pytest
        from counter import count, deployed

        @pytest.fixture(scope={scope!r})
        def box(devchain_session):
            return devchain_session, deployed(devchain_session)

        class TestBox:
            @pytest.mark.parametrize("turn", range(3))
            def test_counts_from_nothing(self, box, turn):
                assert count(*box) == 1
        """
    )
    suite.runpytest_inprocess("-q").assert_outcomes(passed=3)


def test_chain_created_in_a_user_fixture_is_rolled_back_after_each_test(
    suite: pytest.Pytester,
) -> None:
    suite.makepyfile(
        """
        import chandlery
        import pytest
        from counter import count, deployed

        @pytest.fixture(scope="module")
        def chain():
            with chandlery.DevChain(executor="pyevm") as chain:
                yield chain

        @pytest.fixture(scope="module")
        def box(chain):
            yield deployed(chain)
            assert count(chain, "0x" + "11" * 20) == 0

        @pytest.fixture
        def counted(chain, box):
            yield count(chain, box)
            count(chain, box)

        def setup_function():
            pass

        @pytest.mark.parametrize("turn", range(3))
        def test_from_nothing(chain, box, counted, turn):
            assert (counted, count(chain, box)) == (1, 2)
        """
    )
    suite.runpytest_inprocess("-q").assert_outcomes(passed=3)


def test_session_fixture_first_requested_mid_test_keeps_its_chain_state(
    suite: pytest.Pytester,
) -> None:
    suite.makepyfile(
        """
        import pytest
        from counter import count, deployed

        @pytest.fixture(scope="session")
        def late(devchain_session):
            at = deployed(devchain_session)
            assert count(devchain_session, at) == 1
            devchain_session.set_balance("0x" + "22" * 20, 5)
            return at

        @pytest.fixture(scope="module")
        def early(devchain_session):
            return deployed(devchain_session)

        @pytest.mark.parametrize("turn", range(3))
        def test_it(devchain, early, request, turn):
            assert count(devchain, early) == 1
            late = request.getfixturevalue("late")
            assert count(devchain, late) == 2
            assert devchain.balance("0x" + "22" * 20) == 5
            another = deployed(devchain)
            assert another != late
            assert count(devchain, another) == 1
        """
    )
    suite.runpytest_inprocess("-q").assert_outcomes(passed=3)


def test_transaction_of_module_fixture_requested_mid_test_survives_rollback(
    suite: pytest.Pytester,
) -> None:
    suite.makepyfile(
        """
        import pytest
        from counter import count, deployed

        @pytest.fixture(scope="module")
        def late(devchain_session):
            sent = devchain_session.request("eth_sendTransaction", {"data": "0x5f5fa0"})
            return devchain_session.request("eth_getTransactionReceipt", sent)

        @pytest.fixture(scope="session")
        def later(devchain_session):
            return deployed(devchain_session)

        @pytest.mark.parametrize("turn", range(3))
        def test_it(devchain, request, turn):
            assert devchain.w3.eth.block_number == (7 if turn else 0)
            devchain.mine(2)
            late = request.getfixturevalue("late")
            devchain.mine(3)
            sent = late["transactionHash"]
            found = devchain.request("eth_getTransactionReceipt", sent)
            assert found["blockNumber"] == late["blockNumber"]
            [log] = devchain.request("eth_getLogs", {"fromBlock": late["blockNumber"]})
            assert log["transactionHash"] == sent
            assert count(devchain, request.getfixturevalue("later")) == 1
        """
    )
    suite.runpytest_inprocess("-q").assert_outcomes(passed=3)


def test_module_fixture_requested_mid_test_may_use_contracts_of_that_test(
    suite: pytest.Pytester,
) -> None:
    suite.makepyfile(
        """
        import pytest
        from counter import count, deployed

        BOX = []

        @pytest.fixture(scope="module")
        def late(devchain_session):
            return deployed(devchain_session), count(devchain_session, BOX[0])

        @pytest.mark.parametrize("turn", range(2))
        def test_it(devchain, request, turn):
            assert devchain.w3.eth.block_number == 0
            BOX.append(deployed(devchain))
            assert count(devchain, BOX[-1]) == 1
            at, _ = request.getfixturevalue("late")
            assert count(devchain, at) == 1
        """
    )
    suite.runpytest_inprocess("-q").assert_outcomes(passed=2)


def test_session_fixtures_use_the_chain_settings_of_pytest_marker_or_ini_file(
    suite: pytest.Pytester,
) -> None:
    suite.makepyfile(
        conftest="""
        import pytest

        @pytest.fixture(scope="session")
        def told(devchain_session):
            info = devchain_session.request("anvil_nodeInfo")
            return info["hardFork"], info["environment"]["chainId"]
        """,
        test_plain="""
        def test_of_the_ini_file(told, devchain):
            assert told == ("Shanghai", 5)
            assert devchain.request("eth_chainId") == "0x5"
        """,
        test_marked="""
        import pytest

        pytestmark = pytest.mark.devchain(hardfork="cancun")

        def test_of_the_module(told, devchain):
            assert told == ("Cancun", 5)
            assert devchain.request("anvil_nodeInfo")["hardFork"] == "Cancun"

        @pytest.mark.devchain(chain_id=9)
        def test_of_its_own(told):
            assert told == ("Shanghai", 9)

        def test_of_the_module_again(told):
            assert told == ("Cancun", 5)
        """,
    )
    words = ("-o", "devchain_hardfork=shanghai", "-o", "devchain_chain_id=5")
    result = suite.runpytest_inprocess("-v", *words)
    result.assert_outcomes(passed=4)
    result.stdout.fnmatch_lines(["*::test_of_the_module PASSED*"])


def test_preserved_balance_override_stays_absolute_when_replay_fails(
    project_chain, monkeypatch: pytest.MonkeyPatch
) -> None:
    chain, account = project_chain, "0x" + "ab" * 20
    monkeypatch.setattr(chain, "replay_steps", lambda _: False)
    for balance in (100, 0):
        chain.set_balance(account, 1_000)
        with chain.isolated() as isolation:
            chain.request("evm_mine")
            with isolation.preserve_changes():
                chain.request("eth_sendTransaction", {"to": account, "value": "0x5"})
                chain.set_balance(account, balance)
                chain.request("eth_sendTransaction", {"to": account, "value": "0x7"})
        assert chain.request("eth_getBalance", account, "latest") == hex(balance + 7)
