"""Tests that nodes produce blocks and keep their orders in Docker Compose."""

import json
import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from eth_account import Account

from chandlery.central_baseline.manifests.image import image_tag
from chandlery.common.jsonrpc import NoResponseError, call
from chandlery.common.node_urls import rpc_url_from_node_config
from chandlery.common.ports import find_free_ports
from chandlery.common.timing import wait_until
from chandlery.node.config import load_config
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.storage.directory import HALT_MARKER_FILE, write_halt_marker
from chandlery.shop_contract.artifact import decode_return_value, encode_call
from chandlery.shop_contract.conformance.adapter import SHOP_TRANSACTION_GAS_LIMIT
from chandlery.shop_contract.deploy import TransactionSender
from chandlery.shop_contract.jsonrpc import JsonRpcClient
from tests.deployment.compose import (
    SIGKILL_EXIT_CODE,
    WAIT_S,
    ComposeProject,
    chandlery,
    docker,
    run,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_200, func_only=True)]

VALIDATORS = ("node1", "node2", "node3", "node4")
DESIGN = (0, 0, 0)


def create_network(folder: Path, validators: int) -> Path:
    free_ports = ("--rpc-port=0", "--p2p-port=0")
    chandlery("init", str(folder), f"--validators={validators}", *free_ports)
    return folder


def height(node: Path) -> int | None:
    """Return the node's block height, or None if it does not respond."""
    with suppress(NoResponseError):
        return int(call(rpc_url_from_node_config(node), "eth_blockNumber"), 16)
    return None


def wait_for_height(node: Path, wanted: int) -> None:
    what = f"block {wanted} on {node.name}"
    wait_until(lambda: (height(node) or 0) >= wanted, what, WAIT_S)


class Customer:
    """A customer who orders from a new shop, and remembers the orders."""

    def __init__(self, network: Path) -> None:
        self._network = network
        deployed = chandlery("shop", "deploy", "--network", str(network), "--json")
        self._shop = json.loads(deployed)["address"]
        accounts = json.loads((network / "accounts.json").read_text())
        self._account = Account.from_key(accounts[1]["private_key"])
        self._delivery_digests: list[bytes] = []
        self._last_block = height(network / "node1") or 0

    def order_through(self, *nodes: str) -> None:
        for node in nodes:
            rpc = self._connect(node)
            price = self._view(rpc, "sku", *DESIGN)["price"]
            reference, delivery = os.urandom(32), b"\1\4" + os.urandom(8)
            order = encode_call("place", *DESIGN, 1, price, reference, delivery)
            shop = bytes.fromhex(self._shop[2:])
            sender = TransactionSender(rpc, self._account, WAIT_S)
            sent = sender.send(shop, order, SHOP_TRANSACTION_GAS_LIMIT, price)
            self._last_block = int(sender.wait_for_receipt(sent)["blockNumber"], 16)
            self._delivery_digests.append(keccak256(delivery))

    def find_every_order(self) -> None:
        """Check that each validator has the acknowledged orders, and no others."""
        assert self._delivery_digests
        for node in VALIDATORS:
            orders = self._view(self._connect(node), "orders", 1, 64)
            digests = [order["delivery_digest"] for order in orders]
            assert digests == self._delivery_digests

    def _connect(self, node: str) -> JsonRpcClient:
        wait_for_height(self._network / node, self._last_block)
        return JsonRpcClient(rpc_url_from_node_config(self._network / node))

    def _view(self, rpc: JsonRpcClient, function: str, *arguments: int) -> Any:
        data = "0x" + encode_call(function, *arguments).hex()
        result = rpc.call("eth_call", {"to": self._shop, "data": data}, "latest")
        return decode_return_value(function, bytes.fromhex(result[2:]))


def test_four_validators_keep_orders_through_a_crash_restart_and_reconfiguration(
    project: ComposeProject, tmp_path: Path
) -> None:
    network = create_network(tmp_path / "network", len(VALIDATORS))
    project.generate("node", "manifests", str(network))
    project.up()
    for node in VALIDATORS:
        wait_for_height(network / node, 1)
    customer = Customer(network)
    customer.order_through(*VALIDATORS)

    project.compose("kill", "node1")
    customer.order_through("node2", "node3", "node4")

    project.restart_everything()
    customer.order_through(*VALIDATORS)

    settings = network / "node2/node.toml"
    old_port = load_config(settings.parent).rpc.port
    [new_port] = find_free_ports(1)
    settings.write_text(re.sub(rf"\b{old_port}\b", str(new_port), settings.read_text()))
    assert load_config(settings.parent).rpc.port == new_port
    project.generate("node", "manifests", str(network))
    project.up()
    customer.order_through("node2")
    customer.find_every_order()
    assert "no other machine can dial" not in project.compose("logs")


def test_validators_with_a_compose_file_each_produce_blocks(
    new_project: Callable[[], ComposeProject], tmp_path: Path
) -> None:
    # The directory gives its name to the Docker network that the nodes share.
    network = create_network(tmp_path / f"test-{os.urandom(4).hex()}", len(VALIDATORS))
    for node in VALIDATORS:
        project = new_project()
        project.generate("node", "manifests", str(network / node))
        project.compose("up", "--detach")
    for node in VALIDATORS:
        wait_for_height(network / node, 1)


def test_node_stops_while_starting_and_stays_down_after_a_safety_halt(
    project: ComposeProject, tmp_path: Path
) -> None:
    network = create_network(tmp_path / "network", 1)
    node = (network / "node1").rename(network / "Anna's 100% $HOME node")
    project.generate("node", "manifests", str(node))
    project.compose("create")
    container = project.containers()["node"]["Id"]

    def logs() -> str:
        return run("sh", "-c", 'docker logs "$0" 2>&1', container)

    docker("start", container)
    docker("stop", container)
    assert project.containers()["node"]["State"]["ExitCode"] != SIGKILL_EXIT_CODE
    assert '"ready"' not in logs(), "the signal came too late to test the start"

    def end() -> None:
        """Exit with code 0, as at a reboot. After `docker kill` it would stay down."""
        project.compose("exec", "--detach", "node", "sh", "-c", "kill -TERM 1")

    project.up()
    wait_for_height(node, 1)
    release = image_tag().partition(":")[2]
    assert f"/v{release}/" in call(rpc_url_from_node_config(node), "web3_clientVersion")
    end()
    wait_until(lambda: logs().count('"ready"') == 2, "a restart", WAIT_S, poll_s=0.5)
    before = wait_until(lambda: height(node), "a response", WAIT_S)
    wait_for_height(node, before + 1)

    write_halt_marker(node, "two histories")
    end()
    wait_until(lambda: "two histories" in logs(), "a refusal", WAIT_S, poll_s=0.5)
    assert height(node) is None
    (node / HALT_MARKER_FILE).unlink()
    wait_for_height(node, before + 1)
