"""Runs docs/multi-operator.md: four people found a chain on separate machines, and a
fifth joins.
"""

import contextlib
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from random import Random
from typing import Any

import pytest

from chandlery.common.jsonrpc import NoResponseError, call
from chandlery.common.timing import wait_until
from chandlery.node.storage.keystore import load_node_key
from tests.commands import called

# The test machines are network namespaces on one bridge, each with its own address.


@dataclass(frozen=True)
class Machine:
    """A network namespace. Commands started with `prefix` run inside it."""

    name: str
    address: str

    @property
    def prefix(self) -> tuple[str, ...]:
        return "ip", "netns", "exec", self.name

    def link(self, other: Machine, is_there: bool) -> None:
        """Deliver or silently drop the packets sent to the other machine."""
        route = ("replace", other.address, "dev", "eth0")
        if not is_there:
            route = ("replace", "blackhole", other.address)
        _ip("netns", "exec", self.name, "ip", "route", *route)


def _ip(*words: str) -> None:
    subprocess.run(("ip", *words), check=True, capture_output=True, text=True)


@contextlib.contextmanager
def machines(count: int) -> Iterator[list[Machine]]:
    """Yield machines that can reach each other and this process. Skip the test if
    namespaces cannot be created.
    """
    number = os.getpid() % 60_000
    bridge, net = f"chb{number}", f"10.{200 + number // 250 % 50}.{number % 250}"
    made = [Machine(f"ch{number}-{at}", f"{net}.{at + 2}") for at in range(count)]
    try:
        _ip("link", "add", bridge, "type", "bridge")
    except (OSError, subprocess.CalledProcessError) as error:
        why = getattr(error, "stderr", "") or str(error)
        pytest.skip(f"network namespaces cannot be made here: {why.strip()}")
    try:
        _ip("address", "add", f"{net}.1/24", "dev", bridge)
        _ip("link", "set", bridge, "up")
        _add(made, bridge)
        yield made
    finally:
        for machine in made:
            with contextlib.suppress(subprocess.CalledProcessError):
                _ip("netns", "delete", machine.name)
        _ip("link", "delete", bridge)


def _add(made: Sequence[Machine], bridge: str) -> None:
    for machine in made:
        outer = f"{machine.name}o"
        inner = ("netns", "exec", machine.name, "ip")
        _ip("netns", "add", machine.name)
        _ip("link", "add", outer, "type", "veth", "peer", "eth0", "netns", machine.name)
        _ip("link", "set", outer, "master", bridge, "up")
        _ip(*inner, "link", "set", "lo", "up")
        _ip(*inner, "address", "add", f"{machine.address}/24", "dev", "eth0")
        _ip(*inner, "link", "set", "eth0", "up")


START_S = 60.0
TOKEN = "token-of-all-friends"
SILENCE_S = 15.0  # An idle chain produces blocks within this time.


class Friend:
    """An operator with a machine and a directory."""

    def __init__(self, machine: Machine, folder: Path) -> None:
        self.machine, self.folder = machine, folder
        self.node = folder / "node"
        self.url = f"http://token:{TOKEN}@{machine.address}:8545"
        self.process: subprocess.Popen[bytes] | None = None

    def make(self) -> str:
        """Create a node and return its peer line, the only data that is shared."""
        self.folder.mkdir()
        words = ("--address", f"{self.machine.address}:30301", "--rpc-host", "0.0.0.0")
        return self.run("node", "new", str(self.node), *words)

    def run(self, *words: str) -> str:
        ended = called(*words)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout

    def start(self, *words: str) -> None:
        with (self.folder / "log").open("ab") as log:
            self.process = subprocess.Popen(
                (*self.machine.prefix, sys.executable, "-m", "chandlery", *words),
                stdout=log,
                stderr=log,
            )

    def stop(self) -> None:
        if self.process is not None:
            self.process.terminate()
            self.process.wait(20)

    def ask(self, method: str, *params: Any) -> Any:
        """Return the call's result, or None if the node does not respond."""
        with contextlib.suppress(NoResponseError):
            return call(self.url, method, *params, timeout_s=2)

    def height(self) -> int:
        return int(self.ask("eth_blockNumber") or "0x0", 16)


@pytest.fixture
def friends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Friend]]:
    monkeypatch.setenv("CHANDLERY_RPC_TOKEN", TOKEN)
    with machines(5) as made:
        people = [Friend(machine, tmp_path / machine.name) for machine in made]
        yield people
        for person in people:
            person.stop()


def found(founders: list[Friend]) -> tuple[str, str]:
    """Found a chain and wait for its first block. Return the peer lines and the genesis
    hash.
    """
    pytest.importorskip("chandlery_native", reason="no native executor")
    lines = "".join(friend.make() for friend in founders)
    at = int(time.time()) + 5
    hashes = set()
    for friend in founders:
        (friend.folder / "lines.txt").write_text(lines)
        words = shlex.split(
            f"genesis agree {friend.folder}/lines.txt --time {at} --open"
        )
        hashes.add(friend.run(*words, "--node", str(friend.node)).splitlines()[0])
        friend.start("start", str(friend.node))
    (said,) = hashes
    wait_until(lambda: founders[0].height(), "the first block", START_S)
    return lines, said.split()[-1]


@pytest.mark.long  # New interfaces interrupt other tests' browsers.
@pytest.mark.timeout(300)
def test_four_operators_create_a_chain_and_a_fifth_joins_as_validator(
    friends: list[Friend],
) -> None:
    *founders, fifth = friends
    lines, digest = found(founders)
    for friend in founders:
        secret = load_node_key(friend.node).secret.hex().encode()
        others = [other.folder for other in friends if other is not friend]
        files = [f for folder in others for f in folder.rglob("*") if f.is_file()]
        assert not any(secret in file.read_bytes() for file in files)

    fifth.folder.mkdir()
    fifth.start(
        *("join", founders[0].url, "--peer", lines.splitlines()[0]),
        *("--dir", str(fifth.node)),
        *("--peer", lines.splitlines()[1], "--peer", lines.splitlines()[2]),
        *("--hash", digest, "--rpc-host", "0.0.0.0"),
        *("--address", f"{fifth.machine.address}:30301"),
    )
    wait_until(
        lambda: fifth.height() >= founders[0].height() - 1 > 0, "it follows", START_S
    )
    own = fifth.ask("qbft_status")["node"]
    rpc = ("--rpc", founders[0].url)
    for friend, verb in zip(founders, ("propose", "vote", "vote"), strict=False):
        friend.run("validators", verb, own, "--node", str(friend.node), *rpc)
    (fifth.node / "node.toml").write_text(
        (fifth.node / "node.toml").read_text().replace("0.0.0.0", fifth.machine.address)
    )
    fifth.run("validators", "accept", "--node", str(fifth.node), *rpc)
    members = founders[0].ask("qbft_getValidatorsByBlockNumber", "latest")
    assert own in members
    assert len(members) == 5
    before = fifth.height()
    wait_until(lambda: fifth.height() > before, "blocks go on", START_S)


def connect(
    pairs: list[tuple[Friend, Friend]], graph: list[tuple[Friend, Friend]]
) -> None:
    """Cut all links except those in the graph."""
    for one, other in pairs:
        one.machine.link(other.machine, is_there=(one, other) in graph)
        other.machine.link(one.machine, is_there=(one, other) in graph)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_chain_progresses_on_any_connected_link_topology(friends: list[Friend]) -> None:
    """Try ten graphs of five nodes in turn: trees, half of them with one extra link."""
    found(friends)
    pairs = list(combinations(friends, 2))
    connect(pairs, [])
    time.sleep(3)  # Let messages in flight arrive.
    alone = [friend.height() for friend in friends]
    time.sleep(SILENCE_S)
    assert [friend.height() for friend in friends] == alone, "the links are not cut"
    draw = Random(20)
    for number in range(10):
        graph: list[tuple[Friend, Friend]] = []
        reached = {friends[number % 5]}
        while len(reached) < len(friends):
            pair = draw.choice(pairs)
            if len(reached & set(pair)) == 1:
                graph.append(pair)
                reached.update(pair)
        graph += draw.sample(pairs, number % 2)
        connect(pairs, graph)
        before = max(friend.height() for friend in friends)
        for friend in friends:
            wait_until(
                lambda f=friend, end=before + 2: f.height() >= end, "blocks", START_S
            )
