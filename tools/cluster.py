"""A local network of real processes, reached through JSON-RPC and commands."""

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
    """Run a command of the console script."""
    command = [sys.executable, "-m", "chandlery", *words]
    return subprocess.run(command, capture_output=True, text=True, check=check)


class Cluster:
    """A network directory with running nodes."""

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
        """kill, pause, resume or restart, as `chandlery fault` asks for it."""
        for_good = {"restart_after_s": -1} if op == "kill" else {}
        socket = self.directory / CONTROL_SOCKET
        call_control(socket, op, component=name, **for_good)

    def processes(self) -> dict[str, int]:
        """The process ids of the nodes that run."""
        rows = call_control(self.directory / CONTROL_SOCKET, "list")["components"]
        return {row["name"]: row["pid"] for row in rows if row["pid"] is not None}

    def mend(self) -> None:
        """Have every node run, whatever a test did."""
        rows = call_control(self.directory / CONTROL_SOCKET, "list")["components"]
        for row in rows:
            if row["state"] != "running":
                how = "resume" if row["state"] == "paused" else "restart"
                self.fault(how, row["name"])
        self.wait_for_height(0)

    def height(self, at: int) -> int | None:
        """Head of a node; None when it does not answer."""
        try:
            return self.nodes[at].eth.block_number
        except OSError:
            return None

    def status(self, at: int) -> dict[str, Any]:
        """What `chandlery status URL --json` prints."""
        return dict(self.ask(at, "qbft_status"))

    def ask(self, at: int, method: str, *params: Any) -> Any:
        """The result of a JSON-RPC method."""
        answer = self.nodes[at].provider.make_request(method, list(params))  # type: ignore[arg-type]
        return answer["result"]

    def wait_for_height(self, height: int, nodes: Sequence[int] | None = None) -> None:
        """Until the nodes have reached the height."""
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
        """A signed transfer."""
        return self.sign(sender, {"to": "0x" + "11" * 20, "value": value}, nonce)

    def sign(self, sender: LocalAccount, fields: dict[str, Any], nonce: int) -> bytes:
        """A signed transaction with generous fees."""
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
        """Every node has the same hash at every height all have; returns the height."""
        heights = [node.eth.block_number for node in self.nodes]
        for height in range(min(heights) + 1):
            hashes = {node.eth.get_block(height)["hash"] for node in self.nodes}
            assert len(hashes) == 1, f"nodes disagree at height {height}"
        return min(heights)
