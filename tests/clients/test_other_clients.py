"""Tests of ape, titanoboa, ethers, viem and Hardhat. See kit/README.md."""

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from tests.clients.chains import dev_process, websocket_of
from tests.programs import javascript, python

if TYPE_CHECKING:
    from chandlery.contract_testing.testing.network import QbftNetwork


FLOWS = Path(__file__).resolve().parent / "kit" / "ape_flows.py"
TIMEOUT_S = 120
CONFIG = """\
name: flows
plugins:
  - name: foundry
ethereum:
  default_network: local
  local:
    default_provider: foundry
foundry:
  host: {url}
"""


def run_ape(folder: Path, url: str) -> None:
    """Run the ape workflows. If nothing listens at the URL, ape starts the folder's
    `anvil`.
    """
    ape = python("ape").with_name("ape")
    (folder / "tests").mkdir()
    shutil.copy(FLOWS, folder / "tests" / "test_flows.py")
    (folder / "ape-config.yaml").write_text(CONFIG.format(url=url))
    path = os.pathsep.join((str(folder), os.environ["PATH"]))
    ended = subprocess.run(
        [ape, "test", "-q"],
        capture_output=True,
        text=True,
        check=False,
        timeout=TIMEOUT_S,
        cwd=folder,
        env={**os.environ, "HOME": str(folder), "PATH": path},
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "4 passed" in ended.stdout


@pytest.mark.long
@pytest.mark.needs("ape")
def test_ape_starts_the_dev_chain_in_place_of_anvil(tmp_path: Path) -> None:
    command = shlex.join(
        [sys.executable, "-m", "chandlery", "dev", "--compat", "anvil"]
    )
    (tmp_path / "anvil").write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    (tmp_path / "anvil").chmod(0o755)
    # With "auto", ape picks an ephemeral port without checking that it is free.
    [port] = find_free_ports(1)
    run_ape(tmp_path, f"http://{LOOPBACK_HOST}:{port}")


# The titanoboa workflows deploy Vyper source, call it, read storage and revert. They
# run in another interpreter, because titanoboa needs its own version of py-evm.

TITANOBOA_FLOWS = Path(__file__).resolve().parent / "kit" / "titanoboa_flows.py"


def run_flows(url: str, kind: str, home: Path) -> None:
    ended = subprocess.run(
        [python("titanoboa"), str(TITANOBOA_FLOWS), url, kind],
        capture_output=True,
        text=True,
        check=False,
        timeout=TIMEOUT_S,
        # titanoboa caches by chain id and block, so it could reuse another chain's
        # data.
        env={**os.environ, "HOME": str(home)},
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "flows held" in ended.stdout


def test_titanoboa_workflows_pass_on_the_dev_chain(tmp_path: Path) -> None:
    with dev_process() as url:
        run_flows(url, "dev", tmp_path)


@pytest.mark.long
def test_titanoboa_workflows_pass_on_a_validator_network(
    request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    url = request.getfixturevalue("qbft_network").nodes[0].url
    run_flows(url, "network", tmp_path)


# kit/README.md describes the tests of ethers 6, viem and Hardhat.

KIT = Path(__file__).resolve().parent / "kit"
SHOP = Path(__file__).resolve().parents[2] / "shop_contract" / "artifact" / "Shop.json"
CLIENTS = ("ethers", "viem", "hardhat", "hardhat3")
JAVASCRIPT_TIMEOUT_S = 150


@pytest.fixture(params=CLIENTS)
def client(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[str, str], str]:
    """Return a function that runs the client's workflows and returns their output."""
    name: str = request.param
    node, packages = javascript("hardhat3" if name == "hardhat3" else "javascript")
    script, project = KIT / f"{name}.cjs", KIT
    if name == "hardhat3":
        # ES modules resolve packages relative to their own location.
        project = Path(shutil.copytree(KIT / name, tmp_path / "project"))
        for shared in ("common.cjs", "hardhat-flows.cjs"):
            shutil.copy(KIT / shared, project)
        (project / "package.json").write_text('{"type": "module"}')
        (project / "node_modules").symlink_to(packages, target_is_directory=True)
        script = project / "flows.mjs"
    quiet = {"NODE_PATH": str(packages), "HARDHAT_DISABLE_TELEMETRY_PROMPT": "true"}

    def run(url: str, kind: str) -> str:
        ended = subprocess.run(
            [node, str(script), url, websocket_of(url), str(SHOP), kind],
            capture_output=True,
            text=True,
            check=False,
            timeout=JAVASCRIPT_TIMEOUT_S,
            cwd=project,
            env={**os.environ, **quiet},
        )
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout

    return run


def test_javascript_client_workflows_pass_on_the_dev_chain(
    client: Callable[[str, str], str], request: pytest.FixtureRequest
) -> None:
    is_hardhat = request.node.callspec.params["client"].startswith("hardhat")
    with dev_process("--compat", "hardhat" if is_hardhat else "anvil") as url:
        assert client(url, "dev").strip().endswith("checks")


@pytest.mark.parametrize(
    "client",
    [CLIENTS[0], *(pytest.param(c, marks=pytest.mark.long) for c in CLIENTS[1:])],
    indirect=True,
)
@pytest.mark.qbft(validators=4)
def test_javascript_client_workflows_pass_on_a_validator_network(
    client: Callable[[str, str], str], request: pytest.FixtureRequest
) -> None:
    network: "QbftNetwork" = request.getfixturevalue("qbft_network")
    said = client(network.nodes[0].url, "network")
    assert said.strip().endswith("checks")
