"""Tests of the live view of a running target, in Python and in a browser.

It must show every change to a component, and carry out clicks and key presses.
"""

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.faults.cgroups import Cgroups, why_no_cgroups
from chandlery.bench.live.observer import DeploymentObserver
from chandlery.bench.live.traffic import TrafficMeter
from chandlery.bench.results.descriptor import component_label
from chandlery.common.documents import read_json
from chandlery.common.processes.control import send_blocking_request
from tests.browser import Chromium, Guest
from tests.common.wording import mentions

STARTS = "all are selling"
DEADLINE_S = 60


@pytest.fixture(scope="module")
def cgroups() -> Iterator[Path | None]:
    """Yield a directory for per-component cgroups, or None if they are unavailable."""
    if why_no_cgroups() is not None:
        yield None
        return
    with Cgroups.with_unique_folder() as claimed:
        yield claimed.folder


@pytest.fixture(scope="module")
def network(
    tmp_path_factory: pytest.TempPathFactory, cgroups: Path | None
) -> Iterator[Path]:
    """Run an idle network of two validators."""
    folder = tmp_path_factory.mktemp("n") / "n"
    words = ("--validators", "2", "--rpc-port", "0", "--p2p-port", "0")
    chandlery = (sys.executable, "-m", "chandlery", "network")
    subprocess.run((*chandlery, "up", folder, *words), check=True, capture_output=True)
    yield folder
    subprocess.run((*chandlery, "down", folder), check=True, capture_output=True)


async def shown(observer: DeploymentObserver, name: str, wanted: str) -> dict[str, Any]:
    """Poll until the component has this state. Actions may finish asynchronously, and
    the view is stale while the supervisor is slow to respond.
    """
    async with asyncio.timeout(DEADLINE_S):
        while True:
            state = await observer.read_diagram_state()
            if (name, wanted) in [(one["id"], one["state"]) for one in state["parts"]]:
                return state
            await asyncio.sleep(0.05)


async def test_observer_does_not_ask_a_frozen_database_whether_it_is_the_primary(
    network: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[list[str]] = []

    async def find_primary(agents: dict[str, str]) -> None:
        asked.append([*agents])

    # The network's two processes stand in for database nodes.
    agents = {"node1": "", "node2": ""}
    control = "chandlery.bench.clients.control"
    monkeypatch.setattr(f"{control}._read_agents", lambda _: agents)
    monkeypatch.setattr(f"{control}._find_primary", find_primary)
    monkeypatch.setattr("chandlery.bench.live.observer.LEADER_POLL_INTERVAL_S", -1)
    async with DeploymentObserver(read_json(network / "descriptor.json")) as observer:
        await observer.apply_action("node2", "pause")
        await shown(observer, "node2", "frozen")
        asked_while_frozen = asked[-1]
        await observer.apply_action("node2", "resume")
        await shown(observer, "node2", "up")
    assert (asked_while_frozen, asked[-1]) == (["node1"], ["node1", "node2"])


async def test_externally_killed_component_is_shown_as_down(network: Path) -> None:
    descriptor = read_json(network / "descriptor.json")
    async with DeploymentObserver(descriptor) as observer:
        state = await shown(observer, "node2", "up")
        people, *nodes = state["parts"]
        assert people["kind"] == "people"
        assert [node["label"] for node in nodes] == ["Node 1", "Node 2"]
        pairs = {(link["from"], link["to"]) for link in state["links"]}
        assert {("people", "node1"), ("node1", "node2"), ("node2", "node1")} <= pairs
        send_blocking_request(descriptor["control"], "kill", component="node2")
        await shown(observer, "node2", "down")
        await observer.apply_action("node2", "restart")
        await shown(observer, "node2", "up")
        await observer.apply_action("node1", "pause")
        await shown(observer, "node1", "frozen")
        await observer.apply_action("node1", "resume")
        await shown(observer, "node1", "up")


async def test_component_is_shown_as_down_after_machine_loss_until_it_is_restarted(
    network: Path,
) -> None:
    async with DeploymentObserver(read_json(network / "descriptor.json")) as observer:
        await shown(observer, "node2", "up")
        before = observer.components[1].pid
        await observer.apply_action("node2", "machine-loss")
        await shown(observer, "node2", "down")
        assert observer.components[1].state == "paused"
        with pytest.raises(BenchError, match="restarted"):
            await observer.apply_action("node2", "resume")
        await observer.apply_action("node2", "restart")
        await shown(observer, "node2", "up")
        assert observer.components[1].pid != before


async def test_components_stay_in_the_diagram_while_supervisor_is_slow(
    network: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def never(*_: object, **__: object) -> None:
        await asyncio.Event().wait()

    async with DeploymentObserver(read_json(network / "descriptor.json")) as observer:
        before = await shown(observer, "node1", "up")
        monkeypatch.setattr(
            "chandlery.bench.live.observer.STATUS_QUERY_TIMEOUT_S", 0.01
        )
        monkeypatch.setattr(
            "chandlery.bench.live.observer.SupervisorClient.components", never
        )
        after = await observer.read_diagram_state()
    assert [one["id"] for one in after["parts"]] == [
        one["id"] for one in before["parts"]
    ]


async def test_component_can_be_partitioned_and_reconnected(
    network: Path, cgroups: Path | None
) -> None:
    descriptor = read_json(network / "descriptor.json")
    async with DeploymentObserver(descriptor, cgroups) as observer:
        if cgroups is None:
            with pytest.raises(BenchError, match="cannot be cut here"):
                await observer.apply_action("node2", "cut")
            return
        await observer.apply_action("node2", "cut")
        state = await shown(observer, "node2", "cut")
        assert all(link["cut"] == ("node2" in link.values()) for link in state["links"])
        await observer.apply_action("node2", "join")
        await shown(observer, "node2", "up")


def test_components_have_human_readable_labels() -> None:
    names = ("db1", "app2", "edge-eu", "dns1", "balancer", "node10")
    assert [component_label(name) for name in names] == [
        "Database 1",
        "Server 2",
        "Edge Europe",
        "Name server 1",
        "Balancer",
        "Node 10",
    ]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts messages")
def test_message_rates_are_counted_by_sender(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("chandlery.bench.live.traffic.COUNTER_READ_INTERVAL_S_MIN", 0.0)
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
        traffic = TrafficMeter({address: "shop"}, "people")
        with socket.create_connection(address) as client, server.accept()[0] as shop:
            assert traffic.measure_message_rates({"app": (os.getpid(),)}) is not None
            for _ in range(10):
                client.sendall(b"?")
                assert shop.recv(1) == b"?"
            shop.sendall(b"!")
            flows = traffic.measure_message_rates({"app": (os.getpid(),)})
    assert flows is not None
    assert flows["app", "shop"] == pytest.approx(10 * flows["shop", "app"])


@contextmanager
def running_arena(folder: Path, *more: str) -> Iterator[str]:
    """Yield the URL of an arena with one server. `more` holds further arguments."""
    words = ("arena", "--target", "synthetic", "--out", str(folder), *more)
    process = subprocess.Popen(
        (sys.executable, "-m", "chandlery", *words), stderr=subprocess.PIPE, text=True
    )
    assert process.stderr is not None
    try:
        address = ""
        for line in iter(process.stderr.readline, ""):
            address = line.partition("watch it: ")[2].strip() or address
            if STARTS in line:
                break
        yield address
    finally:
        process.terminate()
        process.communicate(timeout=60)


@pytest.fixture
def arena(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[str]:
    """Yield the URL of a running arena. The parameter adds CLI arguments."""
    with running_arena(tmp_path, *getattr(request, "param", ())) as address:
        yield address


@pytest.mark.needs("chromium")
def test_components_can_be_killed_and_restarted_by_mouse_and_keyboard(
    arena: str, tmp_path: Path
) -> None:
    chromium = Chromium(tmp_path)
    try:
        page = Guest(chromium, arena)
        page.driver.get(arena)
        part = page.wait_for("button.part.up")
        page.click("button.part.up")
        page.wait_for("button.part.down")
        assert mentions(part.get_attribute("aria-label"), "server", "dead")
        page.driver.execute_script("arguments[0].focus()", part)
        page.wait_for(".said.alarm")
        assert page.focused() == part, "news must not take the focus away"
        page.press("s")
        page.wait_for("button.part.up")
        page.press("f")
        page.wait_for("button.part.frozen")
        assert page.width_overflow() <= 0
        page.assert_clean()
    finally:
        chromium.driver.quit()
