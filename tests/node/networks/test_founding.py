"""Tests of founding a network with several operators, and of its generated settings."""

import json
import os
import random
import re
import socket
import stat
from pathlib import Path

import pytest

from chandlery.common.ports import find_free_ports, is_port_in_use
from chandlery.node.chain.genesis import ConsensusConfig, GenesisError, load_genesis
from chandlery.node.cli.main import main
from chandlery.node.config import AUTO_DETECT_P2P_ADDRESS, load_config
from chandlery.node.networks.calibration import (
    CANDIDATE_BLOCK_GAS_LIMITS,
    MAX_ROUND_TIMEOUT_MS,
    MIN_ROUND_TIMEOUT_MS,
    ExecutorCalibration,
    benchmark_executor,
)
from chandlery.node.networks.founding import (
    create_node,
    parse_founders,
    read_address_and_endpoint,
)
from chandlery.node.networks.layout import (
    NetworkError,
    NetworkPlan,
    create_network,
    metrics_ports,
)
from chandlery.node.storage.keystore import load_node_key

T = "2027-01-31T18:00Z"
A, B = "0x" + "1a" * 20, "0x" + "2b" * 20


@pytest.fixture(scope="module")
def lines(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Return the peer lines of three nodes in separate directories."""
    folder = tmp_path_factory.mktemp("friends")
    return [
        create_node(folder / str(n), f"host{n}.example").peer_line for n in range(3)
    ]


def run(capsys: pytest.CaptureFixture[str], *words: object, code: int = 0) -> str:
    """Run a command and return its stdout, or its stderr if it is expected to fail."""
    assert main([str(word) for word in words]) == code
    printed = capsys.readouterr()
    return printed.err if code else printed.out


def test_creating_a_node_prints_its_peer_address_and_never_overwrites_a_key(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    node = tmp_path / "me"
    line = run(capsys, "node", "new", node, "--address", "Me.Example:30303")
    assert re.fullmatch(r"0x[0-9a-f]{40}@me\.example:30303\n", line)
    assert run(capsys, "node", "line", node) == line
    assert line.startswith("0x" + load_node_key(node).address.hex())
    secrets = [node / name for name in ("key.json", "password", "tls/key.pem")]
    assert all(stat.S_IMODE(path.stat().st_mode) == 0o600 for path in secrets)
    settings = load_config(node, environment={}).p2p
    assert (settings.host, settings.port) == ("0.0.0.0", 30303)
    said = run(capsys, "node", "new", node, "--address", "other:1", code=2)
    assert "never replaced" in said
    assert run(capsys, "node", "line", node) == line


def test_genesis_hash_is_the_same_for_any_order_of_the_initial_validators(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    lines: list[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    mine = create_node(Path("me"), "127.0.0.1:30301")
    every = [*lines, mine.peer_line]
    options = ("--time", T, "--fund", f"{A}=1.5", "--json")
    first = json.loads(run(capsys, "genesis", "agree", *every, *options))
    assert first["node"] == "me"
    random.Random(7).shuffle(every)
    pasted = [
        every[0].upper(),
        f"> Anna: {every[1]},",
        f"\t{every[2]}  # Ben",
        every[3],
    ]
    text = "\ufeff" + "\r\n\r\n".join(pasted)
    Path("lines.txt").write_text(text, encoding="utf-8")
    again = json.loads(run(capsys, "genesis", "agree", "lines.txt", *options))
    assert again == first
    genesis = load_genesis(Path("me"))
    assert "0x" + genesis.digest.hex() == first["genesis_hash"]
    assert genesis.alloc[bytes.fromhex(A[2:])].balance == 15 * 10**17  # type: ignore[index]
    assert sorted(load_config(Path("me"), environment={}).p2p.peers) == sorted(lines)


@pytest.mark.parametrize(
    ("options", "released_hash"),
    [
        ((), "d823c754dbc1105efc708a5c7b57aabe019f1d34805f3739ce1cdfab857fa654"),
        (
            ("--min-block-interval-ms", 250),
            "04b21d9272ab8f16b1ab3af7e0b044155e95b0ebf803e585d37093ef67c2ba25",
        ),
    ],
)
def test_genesis_of_an_existing_prague_network_can_be_derived_again(
    capsys: pytest.CaptureFixture[str], options: tuple[object, ...], released_hash: str
) -> None:
    founders = (f"{A}@a.example:30303", f"{B}@b.example:30303")
    options += ("--hardfork", "prague", "--chain-id", 7101)
    words = (*founders, "--time", "2026-01-31T18:00Z", *options, "--json")
    answer = json.loads(run(capsys, "genesis", "agree", *words))
    assert answer["genesis_hash"] == "0x" + released_hash


def test_changing_the_genesis_time_or_a_chain_option_changes_the_genesis_hash(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], lines: list[str]
) -> None:
    mine = create_node(tmp_path / "me", "127.0.0.1:30301")
    (tmp_path / "me/node.toml").write_text(
        '# mine\n[rpc]\nport = 8600 # free\n[p2p]\naddress = "127.0.0.1:30301"\n'
    )
    seen, chain_ids = set(), set()
    for options in (
        ("--time", T),
        ("--time", "2027-01-31T18:00+01:00"),
        ("--time", T, "--open"),
        ("--time", T, "--chain-id", 9),
        ("--time", T, "--hardfork", "prague"),
        ("--time", T, "--empty-block-period-ms", 9_000),
    ):
        words = (*lines, mine.peer_line, *options, "--node", tmp_path / "me", "--json")
        answer = json.loads(run(capsys, "genesis", "agree", *words))
        seen.add(answer["genesis_hash"])
        chain_ids.add(answer["chain_id"])
        assert load_genesis(tmp_path / "me").digest.hex() == answer["genesis_hash"][2:]
    assert len(seen) == len(chain_ids) == 6
    assert all(2 * chain_id + 36 < 2**32 for chain_id in chain_ids)
    path = tmp_path / "me/genesis.json"
    path.write_text(path.read_text().replace('"chainId": 1', '"chainId": 2'))
    with pytest.raises(GenesisError, match="the file was edited"):
        load_genesis(tmp_path / "me")
    settings = (tmp_path / "me/node.toml").read_text()
    assert settings.startswith("# mine\n[rpc]\nport = 8600 # free\n")
    assert load_config(tmp_path / "me", environment={}).rpc.port == 8600


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ([f"{A}@h:1", f"{A.upper()}@H:1"], "there twice"),
        ([f"{A}@h:1", f"{A}@h:2"], "has two addresses, h:1 and h:2"),
        ([f"{A}@h:1", f"{B}@h:1"], "two nodes have the address h:1"),
        ([f"{A}@h"], "not of the form"),
        ([f"{A[:-1]}@h:1"], "node address"),
        ([f"{A}@h:70000"], "between 1 and 65535"),
        (["missing.txt"], "cannot read missing.txt"),
    ],
)
def test_conflicting_or_malformed_addresses_of_initial_validators_are_rejected(
    given: list[str], said: str
) -> None:
    with pytest.raises(NetworkError, match=re.escape(said)):
        parse_founders(given)


@pytest.mark.parametrize(
    ("time", "said"),
    [
        ("2027-01-31T18:00", "needs a time zone"),
        ("1900000000000", "milliseconds"),
        ("0", "after the start of 1970"),
        ("1969-01-31T18:00Z", "after the start of 1970"),
        ("tomorrow", "be a date such as"),
    ],
)
def test_ambiguous_genesis_time_is_rejected(
    capsys: pytest.CaptureFixture[str], lines: list[str], time: str, said: str
) -> None:
    assert said in run(capsys, "genesis", "agree", *lines, "--time", time, code=2)


def test_wildcard_address_is_rejected_for_a_new_node(tmp_path: Path) -> None:
    with pytest.raises(NetworkError, match="others reach"):
        create_node(tmp_path / "me", "0.0.0.0:30301")
    assert not (tmp_path / "me").exists()


def test_init_command_gives_a_node_a_valid_peer_address_with_the_chosen_port(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run(capsys, "init", tmp_path / "net", "--validators", 1, "--p2p-port", 30305)
    line = read_address_and_endpoint(tmp_path / "net/node1").peer_line
    assert line.endswith("@127.0.0.1:30305")
    assert parse_founders([line])[0].peer_line == line


def test_default_consensus_config_json_omits_options_added_in_later_releases() -> None:
    newer = {"open_to_followers", "chain_id", "allow_unprotected_txs"}
    assert not newer & ConsensusConfig().to_json().keys()


def test_node_is_not_created_in_a_directory_with_other_files(tmp_path: Path) -> None:
    """The node's key could end up committed with someone's sources."""
    sources = tmp_path / "node"
    sources.mkdir()
    (sources / "__init__.py").write_text("")
    with pytest.raises(NetworkError, match=r"something else \(__init__\.py\)"):
        create_node(sources, "anna.example")
    assert [path.name for path in sources.iterdir()] == ["__init__.py"]
    rest = tmp_path / "rest"
    (rest / "logs").mkdir(parents=True)
    create_node(rest, "anna.example")
    assert (rest / ".gitignore").read_text() == "*\n"


def test_node_that_auto_detects_its_p2p_address_listens_on_all_interfaces(
    tmp_path: Path,
) -> None:
    create_node(tmp_path / "me", AUTO_DETECT_P2P_ADDRESS)
    settings = load_config(tmp_path / "me", environment={}).p2p
    assert (settings.host, settings.address) == ("0.0.0.0", AUTO_DETECT_P2P_ADDRESS)
    address, _, place = read_address_and_endpoint(tmp_path / "me").peer_line.partition(
        "@"
    )
    assert address == "0x" + load_node_key(tmp_path / "me").address.hex()
    assert place == f"HOST:{settings.port}", "nobody is there to be reached"


# These tests cover the generated settings of nodes that share a machine.


@pytest.mark.parametrize("validators", [1, 4])
def test_executor_threads_are_divided_among_local_validators(
    tmp_path: Path, validators: int
) -> None:
    plan = NetworkPlan(validators=validators, rpc_port=0, p2p_port=0, accounts=1)
    places = create_network(tmp_path / "net", plan)
    threads = {
        load_config(place.directory, environment={}).executor.threads
        for place in places
    }
    each = max(1, (os.cpu_count() or 1) // validators)
    assert threads == ({0} if validators == 1 else {each})


def test_settings_given_at_network_creation_override_the_node_defaults(
    tmp_path: Path,
) -> None:
    plan = NetworkPlan(
        validators=4,
        rpc_port=0,
        p2p_port=0,
        accounts=1,
        settings={"executor.threads": 3, "storage.archive": False},
    )
    place, *_ = create_network(tmp_path / "net", plan)
    config = load_config(place.directory, environment={})
    assert (config.executor.threads, config.storage.archive) == (3, False)


def test_metrics_port_is_rpc_port_plus_1000(tmp_path: Path) -> None:
    first = find_free_ports(1)[0]
    plan = NetworkPlan(validators=2, rpc_port=first, p2p_port=0, accounts=1)
    configs = [
        load_config(place.directory, environment={})
        for place in create_network(tmp_path / "net", plan)
    ]
    above = [config.metrics.port - config.rpc.port for config in configs]
    if not any(
        is_port_in_use("127.0.0.1", config.rpc.port + 1_000) for config in configs
    ):
        assert above == [1_000, 1_000]
    assert all(config.metrics.port for config in configs)


def test_metrics_port_moves_when_default_is_in_use() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        found = metrics_ports([port - 1_000], are_fixed=True)
    assert found[0] not in (0, port)
    assert 0 not in metrics_ports([65_000], are_fixed=True)


# A new network's blocks must execute within a round, whatever the executor's speed.


@pytest.mark.parametrize("gas_per_s", [1e5, 1e7, 1e9, 1e12])
@pytest.mark.parametrize("validators", [1, 4, 10])
def test_calibrated_gas_limit_and_timeouts_stay_within_bounds(
    gas_per_s: float, validators: int
) -> None:
    fitted = ExecutorCalibration("x", gas_per_s).tune_gas_limit_and_timeouts(
        ConsensusConfig(), validators
    )
    assert fitted.gas_limit in CANDIDATE_BLOCK_GAS_LIMITS
    assert MIN_ROUND_TIMEOUT_MS <= fitted.round_timeout_ms <= MAX_ROUND_TIMEOUT_MS
    assert fitted.build_time_ms < fitted.round_timeout_ms


def test_calibration_gives_faster_executor_more_gas_and_shorter_round_timeout() -> None:
    slow = ExecutorCalibration("x", 1e7).tune_gas_limit_and_timeouts(
        ConsensusConfig(), 4
    )
    fast = ExecutorCalibration("x", 1e9).tune_gas_limit_and_timeouts(
        ConsensusConfig(), 4
    )
    assert fast.gas_limit > slow.gas_limit
    assert fast.round_timeout_ms < slow.round_timeout_ms


def test_calibrated_full_block_executes_within_maximum_round_timeout() -> None:
    config = ConsensusConfig()
    fitted = ExecutorCalibration("x", 5e7).tune_gas_limit_and_timeouts(config, 4)
    capped_s = fitted.round_timeout_ms * config.round_timeout_cap_factor / 1000
    assert (
        fitted.gas_limit / 5e7 * 4 / 2 < capped_s
        or fitted.gas_limit == CANDIDATE_BLOCK_GAS_LIMITS[0]
    )


def test_calibration_measures_py_evm_gas_per_second() -> None:
    speed = benchmark_executor("pyevm")
    assert 0 < speed.gas_per_s < float("inf")
