"""Tests of network and dev chain options that are out of range, misspelt or given too
late.
"""

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from chandlery.common.processes.control import ControlServer, control_socket_path
from chandlery.node.cli.main import main
from chandlery.node.networks.layout import NetworkPlan, create_network
from chandlery.node.networks.mnemonic import normalize_mnemonic
from tests.common.wording import mentions

WORDS = ["test"] * 11


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a network that has never run."""
    directory = tmp_path_factory.mktemp("made") / "net"
    create_network(directory, NetworkPlan(validators=1, rpc_port=0, p2p_port=0))
    return directory


def refused(capsys: pytest.CaptureFixture[str], *words: object) -> str:
    assert main([str(word) for word in words]) == 2
    return capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--validators 65", "--validators: a whole number from 1 to 64"),
        ("--accounts -1", "--accounts: a whole number"),
        ("--gas-limit 0", "--gas-limit: a whole number"),
        ("--round-timeout-ms 0", "--round-timeout-ms: a whole number"),
        ("--rpc-port 70000", "--rpc-port: a whole number"),
        ("--rpc-port 65533", "between 0 and 65532"),
        ("--rpc-port 8545 --p2p-port 8547", "only 2 apart"),
    ],
)
def test_init_rejects_out_of_range_options(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], words: str, said: str
) -> None:
    assert said in refused(capsys, "init", tmp_path / "net", *words.split())
    assert not (tmp_path / "net").exists()


@pytest.mark.parametrize(
    "words", ["--validators 7", "--chain-id 5", "--rpc-port 9", "--zero-base-fee"]
)
def test_network_up_rejects_options_that_differ_from_existing_network(
    network: Path, capsys: pytest.CaptureFixture[str], words: str
) -> None:
    said = refused(capsys, "network", "up", network, *words.split())
    assert f"was created with another {words.split()[0]}" in said


@pytest.fixture(params=["network", "rung"])
def supervised(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    """Yield a directory with a fake supervisor that lists processes and accepts
    commands.
    """
    states = {"node1": "dead", "node2": "running"}
    if request.param == "rung":
        (tmp_path / "run").mkdir()

    async def answer(_: str, request: dict[str, Any]) -> dict[str, Any]:
        rows = [{"name": name, "state": state} for name, state in states.items()]
        return {"components": rows}

    async def serve() -> None:
        server = ControlServer(control_socket_path(tmp_path), answer)
        await server.open()
        ready.set()
        await asyncio.to_thread(over.wait)
        await server.close()

    ready, over = threading.Event(), threading.Event()
    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    ready.wait()
    yield tmp_path
    over.set()
    thread.join()


def test_fault_command_suggests_the_closest_match_for_a_misspelt_node_name(
    supervised: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    said = refused(capsys, "fault", supervised, "kill", "nod2")
    assert "'nod2'; did you mean 'node2'?" in said
    assert main(["fault", str(supervised), "kill", "node2"]) == 0


def test_pausing_a_dead_node_fails(
    supervised: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["fault", str(supervised), "pause", "node1"]) == 1
    assert mentions(capsys.readouterr().err, "node1", "not running", "restart")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--port 70000", "--port must be between 0 and 65535"),
        ("--chain-id 0", "--chain-id must be"),
        ("--gas-limit 0", "--gas-limit must be"),
        ("--validators 2 --gas-limit 50000000", "--gas-limit is for the dev chain"),
        ("--validators 2 --disable-tx-gas-limit", "is for the dev chain"),
    ],
)
def test_dev_rejects_out_of_range_options(
    capsys: pytest.CaptureFixture[str], words: str, said: str
) -> None:
    assert said in refused(capsys, "dev", *words.split())


def test_misspelt_mnemonic_word_is_reported_by_position_only(
    capsys: pytest.CaptureFixture[str],
) -> None:
    phrase = " ".join([*WORDS, "jnuk"])
    said = refused(capsys, "dev", "--mnemonic", phrase)
    assert mentions(said, "word 12", "English")
    assert "jnuk" not in said
    assert normalize_mnemonic(f" {'  '.join(WORDS)}\tjunk\n") == " ".join(
        [*WORDS, "junk"]
    )
