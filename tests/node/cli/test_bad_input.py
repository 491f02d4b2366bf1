"""Tests that user errors give one clear message and the right exit code, and lose no
data.
"""

import contextlib
import json
import logging
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from chandlery.common.timing import wait_until
from chandlery.node.config import load_config
from tests.closed_port import CLOSED_PORT
from tests.commands import called
from tools.cluster import run_chandlery

DEADLINE_S = 60.0


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a single-validator network that has never run, for tests to copy."""
    directory = tmp_path_factory.mktemp("made") / "net"
    called(
        *("init", str(directory), "--validators", "1"),
        *("--rpc-port", "0", "--p2p-port", "0"),
    )
    return directory


@pytest.fixture
def node(made: Path, tmp_path: Path) -> Path:
    shutil.copytree(made, tmp_path / "net")
    return tmp_path / "net" / "node1"


@pytest.fixture
def taken_port() -> Iterator[int]:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        yield taken.getsockname()[1]


@pytest.fixture(autouse=True)
def logging_as_before() -> Iterator[None]:
    """Protect the root logger's handlers, which a starting node replaces and closes."""
    root = logging.getLogger()
    before, level = root.handlers, root.level
    root.handlers = []
    yield
    root.handlers = before
    root.setLevel(level)


def start(node: Path, *words: str) -> subprocess.CompletedProcess[str]:
    """Run a node that is expected to refuse to start."""
    return called("start", str(node), *words)


@contextlib.contextmanager
def running(node: Path) -> Iterator[subprocess.Popen[str]]:
    """Yield a running node, and check afterwards that Ctrl-C stops it cleanly."""
    command = [sys.executable, "-m", "chandlery", "start", str(node)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        for line in process.stderr:
            if '"ready"' in line:
                break
        try:
            yield process
        finally:
            process.send_signal(signal.SIGINT)
            rest = process.stderr.read()
            assert process.wait(DEADLINE_S) == 0, rest
            assert "stopped at height" in rest


def assert_refused(
    answer: subprocess.CompletedProcess[str], code: int, *words: str
) -> None:
    output = answer.stdout + answer.stderr
    assert answer.returncode == code, output
    assert "Traceback" not in output
    for word in words:
        assert word in output


@pytest.mark.parametrize("flag", ["--rpc-port", "--p2p-port", "--metrics-port"])
def test_port_in_use_error_names_the_port(
    node: Path, taken_port: int, flag: str
) -> None:
    assert_refused(start(node, flag, str(taken_port)), 2, str(taken_port))


@pytest.mark.slow
def test_node_starts_even_if_metrics_port_is_in_use(
    node: Path, taken_port: int
) -> None:
    file, before = node / "node.toml", (node / "node.toml").read_text()
    port = load_config(node, environment={}).metrics.port
    file.write_text(before.replace(f"port = {port}", f"port = {taken_port}"))
    with running(node):
        pass
    file.write_text(before)


@pytest.mark.slow
def test_node_refuses_to_start_with_the_genesis_file_of_another_network(
    node: Path, tmp_path: Path
) -> None:
    other = tmp_path / "other"
    called("init", str(other), "--validators", "1", "--rpc-port", "0")
    own = (node / "genesis.json").read_text()
    shutil.copy(other / "genesis.json", node / "genesis.json")
    assert_refused(start(node), 4, "another network", "genesis")
    (node / "genesis.json").write_text(own)
    with running(node):
        pass


def test_node_refuses_to_start_if_genesis_consensus_settings_were_edited(
    node: Path,
) -> None:
    genesis = json.loads((node / "genesis.json").read_text())
    genesis["config"]["qbft"]["gathering_ms"] += 1
    (node / "genesis.json").write_text(json.dumps(genesis))
    assert_refused(start(node), 2, "mixHash", "edited")


@pytest.mark.parametrize("name", ["key.json", "password", "tls/key.pem"])
def test_secret_file_readable_by_other_users_is_rejected(node: Path, name: str) -> None:
    (node / name).chmod(0o644)
    assert_refused(start(node), 3, "chmod 600")


def test_start_in_uninitialized_directory_suggests_init(tmp_path: Path) -> None:
    assert_refused(start(tmp_path / "nothing"), 2, "chandlery init")


@pytest.mark.slow
def test_node_refuses_to_start_if_another_process_uses_its_data_directory(
    node: Path,
) -> None:
    with running(node):
        assert_refused(start(node), 3, "is used by process")


def test_newer_directory_layout_version_is_rejected(node: Path) -> None:
    (node / "VERSION").write_text("99\n")
    assert_refused(start(node), 4, "newer version")


def test_sole_validator_without_safety_log_refuses_to_start(
    node: Path,
) -> None:
    (node / "safety.log").unlink()
    assert_refused(start(node), 3, "1 of 1 validators", "chandlery recover")
    assert not (node / "safety.log").exists()


@pytest.mark.slow
def test_recover_requires_confirmation_and_restores_signing(node: Path) -> None:
    (node / "safety.log").unlink()
    assert_refused(called("recover", str(node)), 3, "--i-understand")
    without = called("recover", str(node), "--i-understand")
    assert_refused(without, 3, "needs this validator", "--above")
    words = ("--above", "0", "--i-understand", "--json")
    answer = called("recover", str(node), *words)
    assert json.loads(answer.stdout) == {"signs_above": 0, "old_log": None}
    url = f"http://127.0.0.1:{_setting(node, 'rpc', 'port')}"
    with running(node):
        wait_until(
            lambda: re.search(r"signing +yes", called("status", url).stdout),
            "it signs",
            DEADLINE_S,
        )


def test_damaged_safety_log_stops_startup_and_suggests_recover(node: Path) -> None:
    log = node / "safety.log"
    content = bytearray(log.read_bytes())
    content[len(content) // 2] ^= 1
    log.write_bytes(content)
    assert_refused(start(node), 3, "damaged", "chandlery recover")


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        (("nope",), 2, "there is no command 'nope'"),
        (("status", "foo"), 2, "http://HOST:PORT"),
        (("status", f"http://{CLOSED_PORT}"), 1, "no node answers"),
        (("network", "status", "nowhere"), 2, "chandlery init"),
        (("network", "down", "nowhere"), 1, "no supervisor"),
        (("fault", "nowhere", "kill", "node1"), 1, "no supervisor"),
        (("init", "x", "--validators", "0"), 2, "--validators"),
        (("init", "x", "--chain-id", "0"), 2, "--chain-id"),
        (("start",), 2, "NODE_DIR"),
        (("init", "/proc/nothing"), 4, "/proc/nothing"),
    ],
)
def test_invalid_command_prints_a_one_line_error(
    words: tuple[str, ...],
    code: int,
    message: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    assert_refused(called(*words), code, message)


def test_init_does_not_overwrite_an_existing_network(made: Path) -> None:
    before = (made / "genesis.json").read_text()
    assert_refused(called("init", str(made)), 2, "not empty")
    assert (made / "genesis.json").read_text() == before


def test_a_setting_that_is_misspelt_is_refused(node: Path) -> None:
    with (node / "node.toml").open("a") as file:
        file.write("\n[txpool]\nmax_transaction = 5\n")
    assert_refused(start(node), 2, "did you mean 'max_transactions'")


def test_version_option_prints_the_program_name_and_help_lists_commands() -> None:
    assert run_chandlery("--version").stdout.startswith("chandlery ")
    overview = called("--help").stdout
    assert "network" in overview
    assert "central" in overview


def _setting(node: Path, section: str, key: str) -> str:
    text = (node / "node.toml").read_text().split(f"[{section}]")[1]
    found = re.search(rf"^{key} = (.*)$", text, re.MULTILINE)
    assert found is not None
    return found.group(1)
