"""Tests of the network file, the flags that shape a network, and imported state."""

import gzip
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from chandlery.contract_testing.testing.network import QbftNetwork
from chandlery.node.chain.contracts import VALIDATOR_CONTRACT_ADDRESS
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.config import load_config
from chandlery.node.networks import layout
from chandlery.node.networks.alloc import read_alloc
from chandlery.node.networks.mnemonic import DEFAULT_MNEMONIC
from chandlery.node.networks.planning import check_settings_match_network
from chandlery.node.networks.settings import read_balances, read_network_settings
from chandlery.node.primitives.keccak import parse_address
from tests.commands import called

CONTRACT, FRIEND = "0x" + "12" * 20, "0x" + "34" * 20
FIRST_ACCOUNT = "0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266"
CODE = "6010541e5f5260205ff3"
"""Returns the leading zero bits of slot 16, with Osaka's CLZ opcode."""
ALLOC = {CONTRACT[2:]: {"balance": "1000", "code": CODE, "storage": {"10": "20"}}}
ACCOUNT = GenesisAccount(1000, 0, bytes.fromhex(CODE), {16: 32})
FILE = f"""
validators = 1
followers = 1
rpc_port = 0
p2p_port = 0
block_time = 0.5
hardfork = "Osaka"
mnemonic = "{DEFAULT_MNEMONIC}"
accounts = 2
alloc = "besu.json"

[fund]
{FRIEND} = 1.5

[nodes.all.rpc]
max_batch = 7

[nodes.node2.rpc]
max_batch = 9
"""


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a network file as a Windows editor saves it."""
    folder = tmp_path_factory.mktemp("settings")
    (folder / "besu.json").write_text(json.dumps({"config": {}, "alloc": ALLOC}))
    (folder / "network.toml").write_text(FILE, "utf-8-sig", newline="\r\n")
    return folder / "network.toml"


@pytest.fixture(scope="module")
def network(config: Path) -> Path:
    done = called("init", str(config.parent / "net"), "--config", str(config))
    assert done.returncode == 0, done.stderr
    return config.parent / "net"


def test_network_config_file_is_applied_to_the_genesis_and_each_node(
    network: Path, config: Path
) -> None:
    genesis, places = load_genesis(network), layout.read_network(network)
    assert genesis.alloc[parse_address(CONTRACT)] == ACCOUNT
    assert genesis.alloc[parse_address(FRIEND)].balance == 15 * 10**17
    assert parse_address(FIRST_ACCOUNT) in genesis.alloc
    assert genesis.consensus.min_block_interval_ms == 500
    assert list(genesis.validators.addresses) == [places[0].address]
    assert [place.role for place in places] == ["validator", "follower"]
    assert [load_config(p.directory).rpc.max_batch for p in places] == [7, 9]
    check_settings_match_network(network, read_network_settings(config, {}))


def test_command_line_flags_override_the_network_config_file(config: Path) -> None:
    values = read_network_settings(config, {"followers": 0, "validators": None}).values
    assert (values.validators, values.followers) == (1, 0)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("validators", 2),
        ("followers", 0),
        ("accounts", 0),
        ("block_time", 1),
        ("hardfork", "prague"),
        ("code_size_limit", 30_000),
        ("executor", "pyevm"),
        ("mnemonic", "abandon " * 11 + "about"),
        ("fund", {FRIEND: 2}),
        ("nodes", {"all": {"rpc": {"max_batch": 7}}}),
    ],
)
def test_setting_that_differs_from_the_existing_network_is_rejected(
    network: Path, key: str, value: object
) -> None:
    with pytest.raises(layout.NetworkError, match=f"another {key}"):
        check_settings_match_network(network, read_network_settings(None, {key: value}))


def test_changed_genesis_alloc_is_rejected_for_existing_network(
    network: Path, tmp_path: Path
) -> None:
    (tmp_path / "new.json").write_text(json.dumps({CONTRACT: {"balance": 1000}}))
    with pytest.raises(layout.NetworkError, match=f"another alloc .*{CONTRACT}"):
        check_settings_match_network(
            network, read_network_settings(None, {"alloc": tmp_path / "new.json"})
        )


@pytest.mark.parametrize(
    "document",
    [ALLOC, {"alloc": ALLOC}, {"genesis": {"alloc": ALLOC}}, {"accounts": ALLOC}],
)
@pytest.mark.parametrize(
    "save",
    [
        lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
        lambda text: text.replace('"1000"', '"0x3E8"').encode(),
        lambda text: text.replace('"1000"', "1000").replace('"1', '"0x1').encode(),
        lambda text: gzip.compress(text.encode()),
        lambda text: f'"0x{gzip.compress(text.encode()).hex()}"\n'.encode(),
    ],
)
def test_alloc_file_is_read_the_same_in_every_encoding(
    tmp_path: Path, document: object, save: Callable[[str], bytes]
) -> None:
    (tmp_path / "state").write_bytes(save(json.dumps(document, indent=1)))
    assert read_alloc(tmp_path / "state") == {parse_address(CONTRACT): ACCOUNT}


def test_reading_alloc_from_a_genesis_file_omits_the_validator_contract(
    network: Path,
) -> None:
    accounts = read_alloc(network / "genesis.json")
    assert VALIDATOR_CONTRACT_ADDRESS not in accounts
    assert accounts[parse_address(CONTRACT)] == ACCOUNT


@pytest.mark.parametrize(
    "amount", [1e-7, "0.0000001", "100 gwei", "100_000_000_000wei", "0x174876E800"]
)
def test_balance_amounts_are_parsed_exactly_in_every_unit(amount: object) -> None:
    assert list(read_balances({FRIEND[2:]: amount}, "fund").values()) == [10**11]


@pytest.mark.parametrize(
    ("text", "alloc", "cause"),
    [
        ("validator = 3", {}, "did you mean 'validators'"),
        ("followers = 63", {}, "followers in"),
        ('block_time = "2s"', {}, "block_time in"),
        ('hardfork = "cancun"', {}, "prague, osaka"),
        (f'mnemonic = "{"zoo " * 12}"', {}, "mnemonic in"),
        ('mnemonic = ""', {}, "mnemonic in"),
        (f'fund.{FRIEND} = "1,5"', {}, FRIEND),
        (f"fund.{FRIEND} = {10**18}", {}, "for wei"),
        (f"fund.{'ab' * 32} = 1", {}, "entry 1"),
        (f"fund.{VALIDATOR_CONTRACT_ADDRESS.hex()} = 1", {}, "system contract"),
        ("nodes.node9.rpc.max_batch = 1", {}, "no node9"),
        ("nodes.node1.rpc.max_batch = -1", {}, "node1 [rpc] max_batch"),
        ('nodes.all.rpc.token = "zoo"', {}, "all [rpc] token"),
        ("nodes.all.rpc.port = 9000", {}, "rpc.port of node2"),
        ("", {"config": {}}, "`alloc`"),
        ("", {"ab" * 32: {}}, "account 1"),
        ("", {FRIEND: {"balance": "1.5"}}, f"{FRIEND}.balance"),
        ("", {FRIEND: {"ballance": "1"}}, "did you mean 'balance'"),
        ("", {FRIEND: {"nonce": hex(2**64)}}, f"{FRIEND}.nonce"),
        ("", {FRIEND: {"code": "0xef01"}}, f"{FRIEND}.code"),
        ("", {VALIDATOR_CONTRACT_ADDRESS.hex(): {"code": "0x00"}}, "system contract"),
    ],
)
def test_invalid_setting_is_reported_and_no_directory_is_created(
    tmp_path: Path, text: str, alloc: object, cause: str
) -> None:
    (tmp_path / "a.json").write_text(json.dumps(alloc))
    (tmp_path / "n.toml").write_text(f'alloc = "a.json"\n{text}\n')
    done = called("init", str(tmp_path / "net"), "--config", str(tmp_path / "n.toml"))
    assert done.returncode == 2
    assert cause in done.stderr
    assert "zoo" not in done.stderr
    assert "abab" not in done.stderr
    assert not (tmp_path / "net").exists()


@pytest.mark.parametrize("name", ["net", "."])
def test_interrupted_network_creation_leaves_no_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(layout, "write_descriptor", interrupt)
    with pytest.raises(KeyboardInterrupt):
        layout.create_network(tmp_path / name, layout.NetworkPlan(validators=1))
    assert not list(tmp_path.iterdir())


@pytest.mark.long
@pytest.mark.system
def test_fixture_starts_network_from_config_file_with_both_executors(
    config: Path, make_qbft_network: Callable[..., QbftNetwork]
) -> None:
    nodes = {"node2": {"executor": {"kind": "pyevm"}}}
    network = make_qbft_network(None, config=config, nodes=nodes)
    call: Any = {"to": CONTRACT}
    follower = network.w3(1).eth
    receipt = follower.wait_for_transaction_receipt(follower.send_transaction(call))
    assert (receipt["status"], receipt["from"]) == (1, FIRST_ACCOUNT)
    assert [network.w3(at).eth.call(call)[-1] for at in (0, 1)] == [250, 250]
    assert network.nodes[1].request("qbft_status")["role"] == "follower"
    network.assert_agreement()
