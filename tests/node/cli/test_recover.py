"""Tests that `chandlery recover` never leaves a chain that cannot continue."""

from contextlib import closing
from pathlib import Path

import pytest

from chandlery.node.chain.genesis import load_genesis
from chandlery.node.chain.validators import MessageCode
from chandlery.node.cli.main import main
from chandlery.node.config import load_config
from chandlery.node.consensus.safety import SafetyRecord
from chandlery.node.damage import DamageLog
from chandlery.node.networks.layout import NetworkPlan, create_network
from chandlery.node.repair.lost_blocks import is_refilling, prepare_refill_or_refuse
from chandlery.node.storage.directory import StateDirectory
from chandlery.node.storage.keystore import read_node_key_address
from tests.common.wording import mentions


def network(directory: Path, validators: int, *lost: int) -> list[str]:
    """Return the node directories. The nodes at indexes `lost` have no safety log."""
    plan = NetworkPlan(validators, rpc_port=0, p2p_port=0, accounts=1)
    places = create_network(directory / "net", plan)
    for at in lost:
        (places[at].directory / "safety.log").unlink()
    return [str(place.directory) for place in places]


def recover(node: str, *words: str) -> int:
    return main(["recover", node, "--i-understand", *words])


def test_recovering_one_of_four_validators_forbids_signing_the_next_block(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes = network(tmp_path, 4, 1)
    assert recover(nodes[1]) == 0
    assert "only above height 1" in capsys.readouterr().out


def test_recovering_two_of_four_validators_requires_explicit_height(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes = network(tmp_path, 4, 1, 2)
    assert recover(nodes[1]) == 3
    said = capsys.readouterr().err
    assert mentions(said, "node3 cannot sign", "block 1", "--above", "0")
    assert recover(nodes[1], "--above", "0") == recover(nodes[2], "--above", "0") == 0


def test_recover_refuses_a_second_validator_while_the_first_cannot_sign_yet(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes = network(tmp_path, 4, 1)
    assert recover(nodes[1]) == 0
    (Path(nodes[2]) / "safety.log").write_bytes(b"damaged")
    assert recover(nodes[2]) == 3
    assert "node2 cannot sign block 1 either" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("validators", "above", "code"),
    [(1, 0, 0), (1, 1, 3), (2, 0, 0), (2, 1, 3), (2, 2, 3)],
)
def test_recover_rejects_a_signing_ban_on_a_validator_needed_for_quorum(
    tmp_path: Path, validators: int, above: int, code: int
) -> None:
    nodes = network(tmp_path, validators, 0)
    assert recover(nodes[0], "--above", str(above)) == code


def test_recover_accepts_a_future_height_if_the_other_validator_is_remote(
    tmp_path: Path,
) -> None:
    nodes = network(tmp_path, 2, 0)
    Path(nodes[1]).rename(tmp_path / "elsewhere")
    assert recover(nodes[0], "--above", "1") == 0


def test_recover_rejects_a_future_height_when_too_few_validators_can_sign(
    tmp_path: Path,
) -> None:
    nodes = network(tmp_path, 4, 0, 1)
    assert recover(nodes[0], "--above", "5") == 3


def test_recover_shortens_a_signing_ban_only_if_given_an_explicit_height(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    node = network(tmp_path, 4, 0)[0]
    for words, height in ((["--above", "9"], 9), ([], 9), (["--above", "0"], 0)):
        assert main(["restore", node, "--copied"]) == recover(node, *words) == 0
        assert f"only above height {height}" in capsys.readouterr().out


@pytest.mark.parametrize("above", ["19", "20", "21"])
def test_validator_still_knows_that_it_lacks_blocks_after_it_is_recovered(
    tmp_path: Path, above: str
) -> None:
    node = Path(network(tmp_path, 4)[0])
    genesis, own = load_genesis(node), read_node_key_address(node)
    with closing(StateDirectory.open(node)) as directory:
        store, log = directory.open_stores(genesis.digest, own)
        with closing(store), closing(log):
            log.append([SafetyRecord(20, 1, MessageCode.ROUND_CHANGE, None, None)])
    assert main(["restore", str(node), "--copied"]) == 0
    assert recover(str(node), "--above", above) == 0
    prepare_refill_or_refuse(load_config(node), genesis, own, DamageLog())
    assert is_refilling(node)


def test_validator_that_gives_up_later_blocks_still_waits_for_the_earlier_ones(
    tmp_path: Path,
) -> None:
    node = Path(network(tmp_path, 4)[0])
    assert recover(str(node), "--above", "5", "--discard") == 0
    assert is_refilling(node)
