"""Drives a local network of `chandlery network up`, for the tests and the tools."""

import json
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from eth_account import Account
from eth_account.signers.local import LocalAccount
from web3 import Web3

from chandlery.common import jsonrpc
from chandlery.common.processes.control import (
    CONTROL_SOCKET_FILE,
    send_blocking_request,
)
from chandlery.common.timing import wait_until

NODE_OPERATION_TIMEOUT_S = 60.0
CHANDLERY_COMMAND = (sys.executable, "-m", "chandlery")

MAX_FEE_WEI = 10**12
TIP_WEI = 10**9

call_rpc = partial(jsonrpc.call, timeout_s=NODE_OPERATION_TIMEOUT_S)
"""The tools' blocking JSON-RPC call, which allows for a busy machine."""


def run_chandlery(*args: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Run a `chandlery` command and capture its output."""
    command = [*CHANDLERY_COMMAND, *args]
    return subprocess.run(command, capture_output=True, text=True, check=check)


def network_init_arguments(
    directory: Path, validators: int, chain_id: int
) -> list[str]:
    """Return the arguments of `init` or `network up` for a network on free ports."""
    return [
        str(directory),
        "--validators",
        str(validators),
        "--rpc-port",
        "0",
        "--p2p-port",
        "0",
        "--chain-id",
        str(chain_id),
    ]


class Cluster:
    """A running local network in a directory, which is created if necessary."""

    def __init__(
        self, directory: Path, validators: int = 4, chain_id: int = 7101
    ) -> None:
        self.directory = directory
        self.chain_id = chain_id
        arguments = network_init_arguments(directory, validators, chain_id)
        run_chandlery("network", "up", *arguments)
        descriptor = json.loads((directory / "descriptor.json").read_text())
        self.rpc_urls = [endpoint["url"] for endpoint in descriptor["endpoints"]]
        self.node_names = [
            endpoint["component"] for endpoint in descriptor["endpoints"]
        ]
        rows = json.loads((directory / "accounts.json").read_text())
        self.accounts: list[LocalAccount] = [
            Account.from_key(row["private_key"]) for row in rows
        ]
        self.web3_clients = [Web3(Web3.HTTPProvider(url)) for url in self.rpc_urls]

    def stop_all_nodes(self) -> None:
        """Stop all nodes."""
        run_chandlery("network", "down", str(self.directory))

    def apply_fault_action(self, op: str, name: str) -> None:
        """Kill, pause, resume or restart a node, as `chandlery fault` does."""
        no_restart = {"restart_after_s": -1} if op == "kill" else {}
        socket_path = self.directory / CONTROL_SOCKET_FILE
        send_blocking_request(socket_path, op, component=name, **no_restart)

    def pids_by_node_name(self) -> dict[str, int]:
        """Return the pid of each running node, keyed by name."""
        rows = send_blocking_request(self.directory / CONTROL_SOCKET_FILE, "list")[
            "components"
        ]
        return {row["name"]: row["pid"] for row in rows if row["pid"] is not None}

    def resume_or_restart_stopped_nodes(self) -> None:
        """Resume or restart all stopped nodes, and wait until every node responds."""
        rows = send_blocking_request(self.directory / CONTROL_SOCKET_FILE, "list")[
            "components"
        ]
        for row in rows:
            if row["state"] != "running":
                action = "resume" if row["state"] == "paused" else "restart"
                self.apply_fault_action(action, row["name"])
        self.wait_for_height(0)

    def node_height(self, at: int) -> int | None:
        """Return a node's latest block number, or None if it does not respond."""
        try:
            return self.web3_clients[at].eth.block_number
        except OSError:
            return None

    def node_qbft_status(self, at: int) -> dict[str, Any]:
        """Return a node's `qbft_status`, which `chandlery status URL --json` prints."""
        return dict(self.call_node_rpc(at, "qbft_status"))

    def call_node_rpc(self, at: int, method: str, *params: Any) -> Any:
        """Call a JSON-RPC method on node `at` and return its result."""
        return call_rpc(self.rpc_urls[at], method, *params)

    def wait_for_height(self, height: int, nodes: Sequence[int] | None = None) -> None:
        """Wait until the given nodes (by default all) have reached `height`."""
        for index in range(len(self.web3_clients)) if nodes is None else nodes:
            wait_until(
                partial(self._has_node_reached_height, index, height),
                f"{self.node_names[index]} at height {height}",
                NODE_OPERATION_TIMEOUT_S,
            )

    def _has_node_reached_height(self, index: int, height: int) -> bool:
        node_height = self.node_height(index)
        return node_height is not None and node_height >= height

    def sign_transfer(self, sender: LocalAccount, nonce: int, value: int = 1) -> bytes:
        """Return a signed transfer to a fixed address."""
        return self.sign_transaction(
            sender, {"to": "0x" + "11" * 20, "value": value}, nonce
        )

    def sign_transaction(
        self, sender: LocalAccount, fields: dict[str, Any], nonce: int
    ) -> bytes:
        """Return a signed transaction with generous fees."""
        transaction = {
            "nonce": nonce,
            "gas": 21_000,
            "chainId": self.chain_id,
            "maxFeePerGas": MAX_FEE_WEI,
            "maxPriorityFeePerGas": TIP_WEI,
            **fields,
        }
        return bytes(sender.sign_transaction(transaction).raw_transaction)

    def assert_agreement(self) -> int:
        """Assert that all nodes have identical blocks up to the height of the shortest
        chain, and return that height.
        """
        heights = [node.eth.block_number for node in self.web3_clients]
        for height in range(min(heights) + 1):
            hashes = {node.eth.get_block(height)["hash"] for node in self.web3_clients}
            assert len(hashes) == 1, f"nodes disagree at height {height}"
        return min(heights)
