"""A local network of node processes, controlled through JSON-RPC and the CLI."""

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

from chandlery.common.processes.control import CONTROL_SOCKET, call_control
from chandlery.common.timing import wait_until

DEADLINE_S = 60.0

MAX_FEE_WEI = 10**12
TIP_WEI = 10**9


def chandlery(*words: str, check: bool = True) -> "subprocess.CompletedProcess[str]":
    """Run a `chandlery` command and capture its output."""
    command = [sys.executable, "-m", "chandlery", *words]
    return subprocess.run(command, capture_output=True, text=True, check=check)


class Cluster:
    """A running local network in a directory."""

    def __init__(self, directory: Path, validators: int = 4, chain_id: int = 7101):
        self.directory = directory
        self.chain_id = chain_id
        chandlery(
            *("network", "up", str(directory), "--validators", str(validators)),
            *("--rpc-port", "0", "--p2p-port", "0", "--chain-id", str(chain_id)),
        )
        descriptor = json.loads((directory / "descriptor.json").read_text())
        self.urls = [endpoint["url"] for endpoint in descriptor["endpoints"]]
        self.names = [endpoint["component"] for endpoint in descriptor["endpoints"]]
        rows = json.loads((directory / "accounts.json").read_text())
        self.accounts: list[LocalAccount] = [
            Account.from_key(row["private_key"]) for row in rows
        ]
        self.nodes = [Web3(Web3.HTTPProvider(url)) for url in self.urls]

    def down(self) -> None:
        """Stop all nodes."""
        chandlery("network", "down", str(self.directory))

    def fault(self, op: str, name: str) -> None:
        """Kill, pause, resume or restart a node, as `chandlery fault` does."""
        for_good = {"restart_after_s": -1} if op == "kill" else {}
        socket = self.directory / CONTROL_SOCKET
        call_control(socket, op, component=name, **for_good)

    def processes(self) -> dict[str, int]:
        """Return the pid of each running node, keyed by name."""
        rows = call_control(self.directory / CONTROL_SOCKET, "list")["components"]
        return {row["name"]: row["pid"] for row in rows if row["pid"] is not None}

    def mend(self) -> None:
        """Resume or restart all stopped nodes, and wait until every node responds."""
        rows = call_control(self.directory / CONTROL_SOCKET, "list")["components"]
        for row in rows:
            if row["state"] != "running":
                how = "resume" if row["state"] == "paused" else "restart"
                self.fault(how, row["name"])
        self.wait_for_height(0)

    def height(self, at: int) -> int | None:
        """Return a node's latest block number, or None if it does not respond."""
        try:
            return self.nodes[at].eth.block_number
        except OSError:
            return None

    def status(self, at: int) -> dict[str, Any]:
        """Return a node's `qbft_status`, which `chandlery status URL --json` prints."""
        return dict(self.ask(at, "qbft_status"))

    def ask(self, at: int, method: str, *params: Any) -> Any:
        """Call a JSON-RPC method on node `at` and return its result."""
        answer = self.nodes[at].provider.make_request(method, list(params))  # type: ignore[arg-type]
        return answer["result"]

    def wait_for_height(self, height: int, nodes: Sequence[int] | None = None) -> None:
        """Wait until the given nodes (by default all) have reached `height`."""
        for at in range(len(self.nodes)) if nodes is None else nodes:
            wait_until(
                partial(self._has_height, at, height),
                f"{self.names[at]} at height {height}",
                DEADLINE_S,
            )

    def _has_height(self, at: int, height: int) -> bool:
        found = self.height(at)
        return found is not None and found >= height

    def transfer(self, sender: LocalAccount, nonce: int, value: int = 1) -> bytes:
        """Return a signed transfer to a fixed address."""
        return self.sign(sender, {"to": "0x" + "11" * 20, "value": value}, nonce)

    def sign(self, sender: LocalAccount, fields: dict[str, Any], nonce: int) -> bytes:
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
        heights = [node.eth.block_number for node in self.nodes]
        for height in range(min(heights) + 1):
            hashes = {node.eth.get_block(height)["hash"] for node in self.nodes}
            assert len(hashes) == 1, f"nodes disagree at height {height}"
        return min(heights)
