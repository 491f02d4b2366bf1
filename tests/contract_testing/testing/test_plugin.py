"""Tests of the plugin in nested pytest runs, as a user's suite would use it.

Runs that start networks or workers use a subprocess. The others run in this process,
with their dependencies imported up front, because compiled modules cannot be imported
again for each run.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

import chandlery.contract_testing.testing.chain
import chandlery.contract_testing.testing.network
import chandlery.contract_testing.testing.simulated  # noqa: F401
from chandlery.common.timing import wait_until
from chandlery.contract_testing.testing.chain import ChainCache, InProcessChain

pytest_plugins = ("pytester",)

ROOT = Path(__file__).parents[3]
GUIDE = (ROOT / "docs" / "testing.md").read_text()
EXAMPLES = re.findall(r"```python\n(.*?)```", GUIDE, re.S)
[TOKEN] = re.findall(r"```vyper\n(.*?)```", GUIDE, re.S)
INI = """
[pytest]
asyncio_mode = auto
asyncio_default_fixture_loop_scope = function
devchain_executor = pyevm
filterwarnings =
    error
    ignore:Module already imported:pytest.PytestAssertRewriteWarning
    ignore::DeprecationWarning:eth.*
    ignore::DeprecationWarning:web3.*
    ignore::DeprecationWarning:websockets.*
"""
SLOW_GOSSIP = """
import pytest

@pytest.fixture(autouse=True)
def patience(monkeypatch):
    monkeypatch.setattr(
        "chandlery.contract_testing.testing.web3_clients.TX_PROPAGATION_TIMEOUT_S", 30.0
    )
"""


@pytest.fixture
def suite(pytester: pytest.Pytester) -> pytest.Pytester:
    pytester.makeini(INI)
    return pytester


@pytest.fixture
def origin() -> Iterator[InProcessChain]:
    """Yield a second chain for the example that forks one."""
    cache = ChainCache()
    chain = cache.get(executor="pyevm")
    chain.mine(3)
    yield chain
    cache.close()


def test_guide_examples_pass_under_xdist(
    suite: pytest.Pytester, monkeypatch: pytest.MonkeyPatch, origin: InProcessChain
) -> None:
    monkeypatch.setenv("NODE_URL", origin.serve())
    pytest.importorskip("vyper", reason="the compiler is not installed")
    (suite.path / "Token.vy").write_text(TOKEN)
    chains = [text for text in EXAMPLES if "qbft_network" not in text]
    assert len(chains) >= 6
    suite.makepyfile(
        **{f"test_{at}": text for at, text in enumerate(chains)},
        test_turns="""
        import pytest

        @pytest.mark.parametrize("turn", range(6))
        def test_it(devchain, devchain_w3, turn):
            before = devchain_w3.eth.block_number
            devchain.mine(turn)
            assert devchain_w3.eth.block_number == before + turn
        """,
    )
    words = ("-q", "-n", "2", "-p", "no:cacheprovider", "-o", "devchain_executor=auto")
    result = suite.runpytest_subprocess(*words, "--chandlery-gas")
    outcomes = result.parseoutcomes()
    assert set(outcomes) == {"passed"}
    assert outcomes["passed"] >= 16
    # The controller process reports the workers' measurements.
    result.stdout.fnmatch_lines(["*gas used on dev chains*", "(deployment) *"])


def test_mnemonic_is_hidden_from_showlocals_output(
    suite: pytest.Pytester,
) -> None:
    suite.makepyfile(
        """
        import pytest

        WORDS = " ".join(["legal winner thank year"] * 3)

        @pytest.mark.devchain(mnemonic=WORDS, executor="none")
        def test_that_cannot_begin(devchain):
            pass
        """
    )
    result = suite.runpytest_inprocess("--showlocals")
    result.assert_outcomes(errors=1)
    result.stdout.fnmatch_lines(["*unknown executor 'none'*"])
    result.stdout.no_fnmatch_line("*winner thank year legal*")


@pytest.mark.long
def test_guide_examples_for_validator_networks_pass(
    suite: pytest.Pytester,
) -> None:
    examples = [text for text in EXAMPLES if "qbft_network" in text]
    assert len(examples) == 2
    pytest.importorskip("vyper", reason="the compiler is not installed")
    (suite.path / "Token.vy").write_text(TOKEN)
    suite.makeconftest(SLOW_GOSSIP)
    suite.makepyfile(**{f"test_{at}": text for at, text in enumerate(examples)})
    suite.runpytest_subprocess("-q").assert_outcomes(passed=2)


def test_report_of_a_failed_simulation_test_shows_its_fault_schedule_and_seed(
    suite: pytest.Pytester,
) -> None:
    suite.makepyfile(
        """
        import pytest

        @pytest.mark.qbft(4, seed=42)
        def test_that_fails(qbft_simulation):
            qbft_simulation.partition([0, 1], 2.0, 6.0)
            assert qbft_simulation.run().height < 0

        @pytest.mark.qbft(4, seed=7)
        def test_whose_checks_fail(qbft_simulation):
            qbft_simulation.faults_by_seed()
            outcome = qbft_simulation.run()
            qbft_simulation.faults_by_seed()
            assert qbft_simulation.run().event_log_digest != outcome.event_log_digest

        def test_that_is_wrong(qbft_simulation):
            with pytest.raises(TypeError, match="at_s < until_s"):
                qbft_simulation.kill(1, 5.0, 4.0)
            qbft_simulation.faults_by_seed()
            with pytest.raises(TypeError, match="after faults_by_seed"):
                qbft_simulation.kill(1, 4.0, 5.0)
        """
    )
    result = suite.runpytest_inprocess("-q")
    result.assert_outcomes(failed=2, passed=1)
    text = result.stdout.str()
    assert "simulation of 4 validators, seed=42" in text
    assert "2.00- 6.00 s  partition A,B" in text
    assert "again: chandlery simulate --seed 7 --size 4 --shrink" in text


def test_report_of_a_failed_network_test_shows_node_status_and_the_seed(
    suite: pytest.Pytester,
) -> None:
    suite.makepyfile(
        """
        import pytest

        @pytest.mark.qbft(validators=1, seed=42)
        def test_that_fails(qbft_network):
            qbft_network.pause(0)
            assert qbft_network.height(0) is None
            qbft_network.resume(0)
            qbft_network.wait_for_height(1)
            assert not "it went wrong"
        """
    )
    result = suite.runpytest_subprocess("-q")
    result.assert_outcomes(failed=1)
    text = result.stdout.str()
    assert "network of 1 validators, seed=42" in text
    assert re.search(r"node1 0x[0-9a-f]{40}: height \d+, 0 peers", text)
    assert re.search(r'"round": \d+', text)


def test_partition_halts_the_network_and_healing_resumes_it(
    suite: pytest.Pytester,
) -> None:
    suite.makepyfile(
        """
        def test_it(make_qbft_network):
            network = make_qbft_network(validators=2, seed=1)
            network.delay(0.02)
            network.wait_for_height(1)
            network.partition([0], [1])
            stuck = network.nodes

            def changed_round():
                states = [node.status() for node in stuck]
                return all(s and s["consensus"]["round"] > 0 for s in states)

            network.wait_until(changed_round, "both halves change rounds")
            before = max(network.height(at) for at in range(2))
            network.heal()
            network.wait_for_height(before + 2)
            network.assert_agreement()
        """
    )
    suite.runpytest_subprocess("-q").assert_outcomes(passed=1)


def test_chain_is_restored_after_every_test(suite: pytest.Pytester) -> None:
    suite.makepyfile(
        """
        import pytest

        @pytest.mark.parametrize("turn", [1, 2])
        def test_it(devchain, devchain_w3, turn):
            assert devchain_w3.eth.block_number == 0
            assert devchain_w3.eth.chain_id == 31337
            assert devchain.request("anvil_getAutomine") is True
            devchain.mine(3)
            devchain.request("anvil_setChainId", 5)
            devchain.request("evm_setAutomine", False)
            devchain.request("evm_increaseTime", 10**6)
            first = devchain_w3.eth.accounts[0]
            devchain_w3.eth.send_transaction({"to": first, "value": 1})

        def test_that_fails(devchain):
            devchain.mine(3)
            raise ValueError

        def test_after_it(devchain_w3):
            assert devchain_w3.eth.block_number == 0
            assert devchain_w3.eth.get_block("pending")["transactions"] == []
        """
    )
    suite.runpytest_inprocess("-q").assert_outcomes(passed=3, failed=1)


def test_uncompiled_contract_error_points_at_the_deploy_line(
    suite: pytest.Pytester,
) -> None:
    (suite.path / "hardhat.config.js").touch()
    suite.makefile(".sol", Lock="contract Lock {}")
    suite.makepyfile("def test_it(devchain):\n    devchain.deploy('Lock')\n")
    result = suite.runpytest()
    result.stdout.fnmatch_lines(
        [
            ">*devchain.deploy('Lock')",
            "E*Lock.sol is not compiled yet: run `npx hardhat compile`*",
        ],
        consecutive=True,
    )
    result.stdout.no_fnmatch_line("*def find(*")


def test_failure_report_shows_reverts_and_console_output(
    suite: pytest.Pytester,
) -> None:
    suite.makepyfile(
        """
        import pytest

        AT, PRINTER = "0x" + "77" * 20, "0x" + "78" * 20
        SAYS_NO = (
            "0x7f08c379a0" + "0" * 56 + "5f5260206004526002602452"
            "7f6e6f" + "0" * 60 + "60445260645ffd"
        )
        # Calls log(uint256) with 7.
        PRINTS = (
            "0x63f82c50f15f526007602052" + "5f5f6024601c73" + "00" * 9
            + b"console.log".hex() + "5afa00"
        )

        def test_that_asserts_a_status(devchain, devchain_w3):
            devchain.request("anvil_setCode", AT, SAYS_NO)
            devchain.request("anvil_setCode", PRINTER, PRINTS)
            devchain_w3.eth.send_transaction({"to": PRINTER})
            sent = devchain_w3.eth.send_transaction({"to": AT, "gas": 100_000})
            assert devchain_w3.eth.get_transaction_receipt(sent)["status"] == 1

        def test_that_is_refused(devchain, devchain_w3):
            devchain.request("anvil_setCode", AT, SAYS_NO)
            devchain_w3.eth.send_transaction({"to": AT})

        def test_of_which_nothing_failed(devchain):
            assert devchain.request("eth_chainId") is None
        """
    )
    result = suite.runpytest_inprocess("-q")
    result.assert_outcomes(failed=3)
    first, second, third = result.stdout.str().split("\n____")[1:]
    assert f"execution reverted: no (in 0x{'77' * 20})" in first
    assert "Captured stdout call" in first
    assert "\n7\n" in first
    assert "ContractLogicError" in second
    assert "web3/" not in second
    assert "failed transactions" not in third


def test_validators_exit_when_pytest_is_killed(suite: pytest.Pytester) -> None:
    suite.makepyfile(
        """
        import os
        from pathlib import Path

        def test_it(make_qbft_network):
            network = make_qbft_network(validators=1)
            Path("pid").write_text(str(network.nodes[0]._process.pid))
            os._exit(7)
        """
    )
    assert suite.runpytest_subprocess("-q").ret == 7
    left = int((suite.path / "pid").read_text())
    wait_until(lambda: has_ended(left), f"process {left} ends", 60.0)


def has_ended(process: int) -> bool:
    """Return whether the process is gone or is a zombie."""
    try:
        return bool(psutil.Process(process).status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def test_unused_plugin_imports_no_heavy_dependencies(suite: pytest.Pytester) -> None:
    suite.makepyfile(
        """
        import sys

        def test_it():
            heavy = {"web3", "eth", "eth_account", "aiohttp", "chandlery_native"}
            assert not heavy & set(sys.modules)
            assert "chandlery.contract_testing.testing.plugin" in sys.modules
        """
    )
    suite.runpytest_subprocess("-q").assert_outcomes(passed=1)


def test_misspelt_pytest_marker_argument_gives_an_error_listing_valid_names(
    suite: pytest.Pytester,
) -> None:
    suite.makepyfile(
        """
        import pytest

        @pytest.mark.qbft(validator=4)
        def test_network(qbft_network):
            pass

        @pytest.mark.devchain(automin=False)
        def test_chain(devchain):
            pass
        """
    )
    result = suite.runpytest_inprocess("-q")
    result.assert_outcomes(errors=2)
    result.stdout.fnmatch_lines(["*validator*known*", "*automin*known*automine*"])


def test_pytest_marker_overrides_the_fork_block_set_in_the_ini_file(
    suite: pytest.Pytester, monkeypatch: pytest.MonkeyPatch, origin: InProcessChain
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(suite.path))
    sent = origin.request("eth_sendTransaction", {"to": "0x" + "77" * 20, "value": 7})
    suite.makepyfile(
        f"""
        import pytest

        @pytest.mark.devchain(fork_transaction_hash="{sent}")
        def test_at_a_transaction(devchain_w3):
            assert devchain_w3.eth.get_transaction("{sent}")["value"] == 7

        @pytest.mark.devchain(fork_block=1)
        def test_at_a_block(devchain_w3):
            assert devchain_w3.eth.block_number == 1

        def test_where_the_ini_file_says(devchain_w3):
            assert devchain_w3.eth.block_number == 2
        """
    )
    words = ("-o", f"devchain_fork_url={origin.serve()}", "-o", "devchain_fork_block=2")
    suite.runpytest_inprocess(*words).assert_outcomes(passed=3)
