"""Tests that the page asks for confirmation before selling on a chain that was
continued without a quorum.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from chandlery.common.timing import wait_until
from chandlery.shop_contract.jsonrpc import JsonRpcClient, ShopError
from tests.shop_contract.storefront.conftest import (
    Visit,
    chandlery,
    notice,
    order_number,
    view_of,
)

UP_S = 90.0


@dataclass(frozen=True)
class Continued:
    """The surviving validator of two, after the other's key was lost."""

    url: str
    lost: str
    key: str
    record: str


def height_of(url: str) -> int:
    """Return the node's height, or -1 if it does not respond."""
    try:
        return int(JsonRpcClient(url).call("eth_blockNumber"), 16)
    except ShopError:
        return -1


@pytest.fixture
def continued(tmp_path: Path) -> Iterator[Continued]:
    directory = tmp_path / "network"
    words = ("--validators", 2, "--dir", directory, "--leave-up")
    made = chandlery("shop", "demo", *words)
    assert made.returncode == 0, made.stderr
    assert chandlery("network", "down", directory).returncode == 0
    node, lost = directory / "node1", directory / "node2"
    address = json.loads((lost / "key.json").read_text())["address"]
    gone = ("--without", "0x" + address.removeprefix("0x"), "--i-understand")
    told = chandlery("genesis", "continue", "--node", node, *gone, "--json")
    assert told.returncode == 0, told.stderr
    descriptor = json.loads((directory / "descriptor.json").read_text())
    accounts = json.loads((directory / "accounts.json").read_text())
    command = [sys.executable, "-m", "chandlery", "start", str(node)]
    with (tmp_path / "log").open("w") as log:
        running = subprocess.Popen(command, stdout=log, stderr=log)
    url, other = (endpoint["url"] for endpoint in descriptor["endpoints"])
    record = json.loads(told.stdout)
    wait_until(lambda: height_of(url) > record["block"], "a block after it", UP_S)
    yield Continued(url, other, accounts[1]["private_key"], record["record"])
    running.terminate()
    running.wait()


def test_buyer_must_confirm_a_chain_recovered_from_quorum_loss_before_buying(
    continued: Continued, visit: Visit
) -> None:
    shopper = visit(f"{continued.url}/shop/", f"#key={continued.key}")
    shopper.others.add(urlsplit(continued.lost).netloc)
    shopper.expect_outage()
    assert view_of(shopper) == "continued"
    assert shopper.text("#shown") == continued.record
    assert shopper.find("#buy") is None
    shopper.type("#record", "0x" + "12" * 32)
    shopper.click("#accept-record")
    assert shopper.text("#wrong-record")
    assert view_of(shopper) == "continued"
    shopper.type("#record", continued.record)
    shopper.click("#accept-record")
    shopper.type("#address", "12 Tallow Lane")
    shopper.click("#buy")
    assert order_number(shopper) > 0
    notice(shopper, "placed")
