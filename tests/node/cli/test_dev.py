"""Tests of a `chandlery dev` process with HTTP and WebSocket client libraries."""

import argparse
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from web3 import Web3

from chandlery.common.commands import CommandError
from chandlery.contract_testing.cli.dev import (
    add_fork_arguments,
    fork_settings_from_arguments,
)
from chandlery.contract_testing.devchain.fork_settings import (
    ForkSettings,
    InvalidForkSettings,
    parse_fork_url,
)
from chandlery.contract_testing.devchain.validators import plan_validator_network
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.networks.layout import create_network
from chandlery.node.networks.mnemonic import DEFAULT_MNEMONIC, derive_accounts
from chandlery.shop_contract.artifact import load_artifact
from tests.commands import called
from tests.secrets.marked import TEXTS, found_in


class DevProcess:
    """A `chandlery dev` process that runs on a free port until `stop` is called."""

    def __init__(self, *words: str) -> None:
        command = [sys.executable, "-m", "chandlery", "dev", "--port", "0", *words]
        self.process = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        self.text, self.url = "", ""
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.text += line
            found = re.match(r"Listening on (http://\S+)", line)
            if found:
                self.url = found[1]
                return
        pytest.fail(f"it ended:\n{self.text}")

    def stop(self) -> int:
        """Send SIGINT and return the exit code."""
        self.process.send_signal(signal.SIGINT)
        out, _ = self.process.communicate(timeout=20)
        self.text += out
        return self.process.returncode


@pytest.fixture(scope="module")
def dev() -> Iterator[DevProcess]:
    started = DevProcess("--compat", "anvil")
    yield started
    assert started.stop() == 0


@pytest.fixture
def w3(dev: DevProcess) -> Web3:
    return Web3(Web3.HTTPProvider(dev.url))


@pytest.mark.slow
def test_dev_chain_accepts_the_arguments_that_ape_passes_to_anvil() -> None:
    from eth_account import Account

    path = "m/44'/60'/1'/0"
    started = DevProcess(
        *("--mnemonic", DEFAULT_MNEMONIC, "--accounts", "2", "--derivation-path", path),
        *("--balance", "7", "--steps-tracing", "--block-base-fee-per-gas", "0"),
        *("--gas-price", "0", "--disable-block-gas-limit"),
    )
    try:
        eth = Web3(Web3.HTTPProvider(started.url)).eth
        Account.enable_unaudited_hdwallet_features()
        second = Account.from_mnemonic(
            DEFAULT_MNEMONIC, account_path=f"{path}/1"
        ).address
        assert eth.accounts[1:] == [second]
        sent = eth.send_transaction(
            {"from": second, "to": second, "gas": 10**12, "gasPrice": 0}
        )
        assert eth.get_transaction_receipt(sent)["status"] == 1
    finally:
        assert started.stop() == 0


def test_dev_chain_prints_its_accounts_and_keys(dev: DevProcess) -> None:
    assert "(0) 0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266 (10000 ETH)" in dev.text
    assert all(key.secret.hex() in dev.text for key in derive_accounts())
    assert "Chain id:  31337" in dev.text


def test_dev_chain_identifies_as_anvil_and_runs_a_deployed_contract(w3: Web3) -> None:
    assert w3.client_version.startswith("anvil/")
    artifact = load_artifact()
    owner = w3.eth.accounts[0]
    factory: Any = w3.eth.contract(abi=artifact.abi, bytecode=artifact.bytecode)
    deployed = w3.eth.get_transaction_receipt(
        factory.constructor().transact({"from": owner})
    )
    shop: Any = w3.eth.contract(address=deployed["contractAddress"], abi=artifact.abi)
    sent = shop.functions.add_option(0, "taper").transact({"from": owner})
    assert w3.eth.get_transaction_receipt(sent)["status"] == 1
    assert shop.functions.owner().call() == owner


@pytest.mark.slow
def test_chain_persists_across_restarts_with_dir_option(tmp_path: Path) -> None:
    first = DevProcess("--dir", str(tmp_path / "chain"), "--chain-id", "77")
    client = Web3(Web3.HTTPProvider(first.url))
    payer, payee = client.eth.accounts[:2]
    client.eth.send_transaction(
        {"from": payer, "to": payee, "value": Web3.to_wei(1, "ether")}
    )
    before = client.eth.get_block(1)
    first.process.kill()
    first.process.communicate()
    second = DevProcess("--dir", str(tmp_path / "chain"))
    client = Web3(Web3.HTTPProvider(second.url))
    assert client.eth.get_block(1) == before
    assert client.eth.chain_id == 77
    assert second.stop() == 0


def test_genesis_of_a_multi_validator_dev_network_funds_the_default_accounts(
    tmp_path: Path,
) -> None:
    plan = plan_validator_network(2, 31_337)
    create_network(tmp_path / "net", plan)
    genesis = load_genesis(tmp_path / "net")
    for key in derive_accounts():
        assert genesis.alloc[key.address].balance == 10_000 * 10**18
    assert genesis.chain_id == 31_337


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--validators", "2", "--no-mining"], "--no-mining is for the dev chain"),
        (["--block-time", "0"], "above 0"),
        (["--validators", "2", "--allow-host", "x"], "--allow-host is for the dev"),
        (["--validators", "2", "--hardfork", "Merge"], "must start with prague"),
        (["--code-size-limit", "200000"], "between 1 and 131072"),
    ],
)
def test_dev_command_rejects_conflicting_or_out_of_range_options(
    words: list[str], message: str
) -> None:
    refused = called("dev", "--port", "0", *words)
    assert refused.returncode == 2
    assert message in refused.stderr


@pytest.mark.slow
def test_dev_chain_on_public_host_generates_and_requires_a_token() -> None:
    started = DevProcess("--host", "0.0.0.0", "--executor", "pyevm")
    try:
        url = started.url.replace("0.0.0.0", "127.0.0.1")
        found = re.search(r"^Token: +(\S+)", started.text, re.MULTILINE)
        assert found is not None
        bearer = {"Authorization": f"Bearer {found[1]}"}
        client = Web3(Web3.HTTPProvider(url, request_kwargs={"headers": bearer}))
        assert client.eth.chain_id == 31_337
        assert not Web3(Web3.HTTPProvider(url)).is_connected()
    finally:
        assert started.stop() == 0


URL = "https://node.example/v3/key"


def parsed(*words: str) -> ForkSettings | None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--chain-id", type=int)
    add_fork_arguments(parser)
    return fork_settings_from_arguments(parser.parse_args(words))


def test_fork_options_have_the_same_names_as_in_anvil() -> None:
    words = f"--fork-url {URL} --fork-block-number 7 --retries 2 --timeout 9"
    more = "--fork-retry-backoff 3 --compute-units-per-second 4 --fork-chain-id 5"
    header = "X-Key: value"
    found = parsed(*words.split(), *more.split(), "--fork-header", header)
    assert found == ForkSettings(
        url=URL,
        block=7,
        chain_id=5,
        headers=(header,),
        timeout_ms=9,
        retries=2,
        retry_backoff_ms=3,
        compute_units_per_second=4,
    )
    transaction = "0x" + "Ab" * 32
    found = parsed("-f", f"{URL}@7", "--fork-transaction-hash", transaction)
    assert found == ForkSettings(URL, transaction_hash=transaction)
    found = parsed("-f", URL, "--no-rpc-rate-limit", "--no-storage-caching")
    assert found == ForkSettings(URL, compute_units_per_second=0, caches=False)


@pytest.mark.parametrize(
    ("text", "url", "block"),
    [
        (f"{URL}@12", URL, 12),
        (f"{URL}@latest", URL, None),
        ("https://me:word@node.example", "https://me:word@node.example", None),
        ("http://me:word@node.example:85@7", "http://me:word@node.example:85", 7),
    ],
)
def test_fork_url_may_include_a_block_number(
    text: str, url: str, block: int | None
) -> None:
    assert parse_fork_url(text) == (url, block)
    found = parsed("--fork-url", text)
    assert found is not None
    assert (found.url, found.block) == (url, block)


def test_fork_options_require_fork_url() -> None:
    assert parsed() is None
    for word in ("--retries=1", "--fork-header=a: b", "--no-storage-caching"):
        with pytest.raises(CommandError, match="needs --fork-url"):
            parsed(word)
    with pytest.raises(CommandError, match="--timeout must be a whole number"):
        parsed("--fork-url", URL, "--timeout", "-1")


@pytest.mark.parametrize("text", TEXTS.values(), ids=TEXTS)
def test_secret_in_fork_url_is_not_printed(text: str) -> None:
    try:
        told = repr(parsed("--fork-url", text, "--fork-header", text))
    except InvalidForkSettings as error:
        told = str(error)
    assert not found_in(told.encode())


@pytest.mark.parametrize("flag", ["--base-fee", "--balance", "--block-time"])
def test_dev_chain_option_of_zero_is_rejected_with_validators(flag: str) -> None:
    # The hard fork is checked later, so no network starts if the option is accepted.
    refused = called("dev", "--validators", "2", "--hardfork", "paris", flag, "0")
    assert refused.returncode == 2
    assert f"{flag} is for the dev chain" in refused.stderr
