"""A network of real node processes that a test operates as docs/operating.md says.

Commands run in the test's process, and nodes are forked from a server that has already
imported their code. Neither pays for starting an interpreter.
"""

import multiprocessing
import os
import re
import sqlite3
import sys
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from chandlery.common.jsonrpc import NoResponseError, RpcResponseError, call
from chandlery.common.ports import find_free_ports
from chandlery.common.timing import wait_until
from chandlery.node import config
from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.cli.main import main
from chandlery.node.networks.layout import (
    NetworkPlan,
    create_network,
    read_node_directory,
    update_node_toml,
)
from chandlery.node.repair import chain_verifier, restore, snapshot
from chandlery.node.rpc.errors import LIMIT_EXCEEDED
from chandlery.node.storage.snapshot_file import read_manifest

GUIDE = Path(__file__).parents[3] / "docs/operating.md"
DEADLINE_S = 120.0
CONSENSUS = ConsensusConfig(
    gathering_ms=0,
    min_block_interval_ms=0,
    empty_block_period_ms=1_000,
    round_timeout_ms=1_000,
)
PRELOADED = [
    *("pytest", __name__, "chandlery.node.app.main", "chandlery.node.cli.node"),
    *("chandlery.node.execution.native", "chandlery.shop_contract.page"),
    *("chandlery.node.rpc.server", "chandlery.node.rpc.pages", "aiohttp.web"),
    *("chandlery.node.gateway.gateway", "chandlery.node.app.admin"),
]


def shorten_history(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let nodes keep 32 blocks instead of 512, and snapshots 17 instead of 257. Pruning
    then needs a tenth of the blocks. Only BLOCKHASH needs the real limits.
    """
    monkeypatch.setattr(config, "MIN_RETAINED_BLOCKS", 32)
    for module in (chain_verifier, restore, snapshot):
        monkeypatch.setattr(module, "ANCESTOR_HASH_COUNT", 17)


def run(*words: object) -> int:
    print("$ chandlery", *words, flush=True)
    return main([str(word) for word in words])


def must(*words: object) -> None:
    assert run(*words) == 0, words


def procedures() -> dict[str, list[str]]:
    """Return the commands in each row of the guide's table, by what was lost."""
    section = GUIDE.read_text().split("\n### Recovery procedures\n")[1].split("\n#")[0]
    rows = re.findall(r"^\| \[?([^]|]+?)(?:\]\S+)? \|(.*`.*)$", section, re.MULTILINE)
    return {lost: re.findall(r"`chandlery ([^`]+)`", rest) for lost, rest in rows}


def until(condition: Callable[[], Any], what: str) -> Any:
    """Poll a condition, during which nodes may be starting or restarting."""

    def attempt() -> Any:
        with suppress(NoResponseError):
            return condition()

    return wait_until(attempt, what, DEADLINE_S, 0.25)


def _serve(output: Path, words: list[str], min_kept_blocks: int) -> None:
    config.MIN_RETAINED_BLOCKS = min_kept_blocks
    with output.open("ab") as file:
        for descriptor in (1, 2):
            os.dup2(file.fileno(), descriptor)
    sys.exit(main(words))


class Server:
    """A command that serves JSON-RPC in a process of its own."""

    def __init__(self, url: str, output: Path, *words: object) -> None:
        self.url, self.output, self._words = url, output, [*map(str, words)]
        self.process: multiprocessing.process.BaseProcess | None = None

    def start(self) -> None:
        if self.process is None:
            context = multiprocessing.get_context("forkserver")
            context.set_forkserver_preload(PRELOADED)
            self.process = context.Process(
                target=_serve,
                args=(self.output, self._words, config.MIN_RETAINED_BLOCKS),
            )
            self.process.start()

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.join()
            self.process.close()
            self.process = None

    def call(self, method: str, *params: Any) -> Any:
        """Call a method, and retry while the server restarts, refills or is busy."""

        def attempt() -> list[Any]:
            assert self.process is not None
            assert self.process.is_alive(), self.output.read_text()[-2_000:]
            try:
                return [call(self.url, method, *params, timeout_s=DEADLINE_S)]
            except RpcResponseError as error:
                if error.code != LIMIT_EXCEEDED and "lost its blocks" not in str(error):
                    raise
                return []

        return until(attempt, f"{self.output.stem} answers {method}")[0]

    def height(self) -> int:
        return int(self.call("eth_blockNumber"), 16)

    def reach(self, height: int) -> None:
        until(lambda: self.height() >= height, f"{self.output.stem} has block {height}")


class Node(Server):
    """A node of the network, and the path of its backup."""

    def __init__(self, directory: Path) -> None:
        place, outside = (
            read_node_directory(directory),
            directory.parents[1] / directory.name,
        )
        super().__init__(place.rpc_url, outside.with_suffix(".log"), "start", directory)
        self.directory, self.address = directory, f"0x{place.address.hex()}"
        self.backup = outside.with_suffix(".snapshot")

    def back_up(self, *flags: object) -> None:
        self.reach(1)
        [command] = re.findall(
            r"^    chandlery (snapshot .*)", GUIDE.read_text(), re.MULTILINE
        )
        paths = {"NODE": self.directory, "BACKUP": self.backup}
        must(*(paths.get(word, word) for word in command.split()), *flags)

    def configure(self, settings: dict[str, Any]) -> None:
        update_node_toml(self.directory / "node.toml", settings)

    def restart_pruning(self) -> None:
        """Restart the node, so that it keeps as few blocks as it may."""
        self.kill()
        self.configure(
            {
                "storage.archive": False,
                "storage.keep_blocks": config.MIN_RETAINED_BLOCKS,
                "storage.state_window": min(128, config.MIN_RETAINED_BLOCKS),
                "executor.checkpoint_blocks": 8,
            }
        )
        self.start()

    def head(self) -> int:
        """Return the height of the newest block, also while the node is refilling."""
        return int(self.call("qbft_status")["head"]["height"])

    def needs_snapshot(self) -> bool:
        return bool(self.call("qbft_status")["needs_snapshot"])

    def stored_heights(self) -> set[int]:
        path = self.directory / "blocks/blocks.db"
        if not path.exists():
            return set()
        with closing(sqlite3.connect(path)) as database:
            return {row[0] for row in database.execute("SELECT height FROM blocks")}

    def oldest(self) -> int:
        return int(self.call("eth_capabilities")["blocks"]["oldestBlock"], 16)

    def signs(self) -> bool:
        return bool(self.call("qbft_status")["consensus"]["signing"] == "yes")

    def vote(self, *words: str) -> None:
        must("validators", *words, "--node", self.directory, "--rpc", self.url)


class Network:
    """The nodes in `folder`/net. `close` kills them."""

    def __init__(
        self, folder: Path, validators: int, consensus: ConsensusConfig = CONSENSUS
    ) -> None:
        self.directory, self.snapshot = folder / "net", folder / "shared.snapshot"
        plan = NetworkPlan(
            validators, rpc_port=0, p2p_port=0, accounts=2, consensus=consensus
        )
        self.nodes = [Node(p.directory) for p in create_network(self.directory, plan)]

    def start(self) -> None:
        for node in self.nodes:
            node.start()

    def close(self) -> None:
        for node in self.nodes:
            node.kill()

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.process]

    def newest(self) -> Node:
        return max(self.running(), key=Node.head)

    def validators(self) -> list[Node]:
        members = self.newest().call("qbft_getValidatorsByBlockNumber", "latest")
        return [node for node in self.nodes if node.address in map(str.lower, members)]

    def follow(self, lost: str, nodes: Sequence[Node], **values: object) -> None:
        """Run one row of the guide's table. `values` replace its placeholders."""
        values = {"NETWORK": self.directory, "FILE": self.snapshot, **values}
        for documented in procedures()[lost]:
            command = documented
            if "HEIGHT" in command:
                values["HEIGHT"] = read_manifest(self.snapshot).height
            if command.startswith("join"):  # The default port may be another test's.
                command += f" --rpc-port {find_free_ports(1)[0]}"
            for node in nodes if "NODE" in command else nodes[:1]:
                values |= {"NODE": node.directory, "BACKUP": node.backup}
                must(*(values.get(word, word) for word in command.split()))

    def join(self, *flags: object) -> Node:
        """Create and invite a follower."""
        directory = self.directory / f"node{len(self.nodes) + 1}"
        must(
            "join",
            self.directory,
            "--dir",
            directory,
            "--no-start",
            "--rpc-port",
            *find_free_ports(1),
            *flags,
        )
        self.nodes.append(node := Node(directory))
        self.invite(node)
        return node

    def invite(self, guest: Node) -> None:
        for node in self.running():
            must("peers", "allow", node.directory, guest.address)

    def vote_in(self, candidate: Node) -> None:
        self._vote("propose", "vote", candidate.address)
        candidate.reach(self.newest().height())
        candidate.vote("accept")

    def vote_out(self, address: str) -> None:
        self._vote("remove", "remove", address)

    def _vote(self, first: str, others: str, address: str) -> None:
        quorum = self.newest().call("qbft_status")["quorum"]
        for at, voter in enumerate(self.validators()[:quorum]):
            voter.reach(self.newest().height())
            voter.vote(others if at else first, address)

    def assert_healthy(self, may_sign_twice: bool = False) -> None:
        """Assert that every validator signs, that all nodes agree on new blocks, and
        that none has seen a validator sign twice.
        """
        height = self.newest().height() + 2
        for node in self.nodes:
            node.reach(height)
        for node in self.validators():
            until(node.signs, f"{node.directory.name} signs")
        blocks = [
            n.call("eth_getBlockByNumber", hex(height), False) for n in self.nodes
        ]
        assert len({block["hash"] for block in blocks}) == 1
        assert may_sign_twice or not any(
            node.call("qbft_getEvidence") for node in self.nodes
        )
