"""Tests `chandlery story --host` with a pupil's browser on another machine."""

import json
import os
import re
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from urllib.request import urlopen

import aiohttp
import pytest

from chandlery.bench.teaching.story.chapters import load_tour_content
from chandlery.bench.teaching.story.classroom import run_classroom_proxy
from tests.browser import DEADLINE_S, Chromium, Guest

TEACHER, PUPIL = "10.0.0.1", "10.0.0.2"
CHAPTERS = [chapter.name for chapter in load_tour_content().chapter]
Machine = ThreadPoolExecutor
"""A thread with a network namespace of its own, which its child processes inherit."""


def ip(machine: Machine, *commands: str) -> None:
    for command in commands:
        machine.submit(subprocess.run, ["ip", *command.split()], check=True).result()


@pytest.fixture
def classroom() -> Iterator[tuple[Machine, Machine]]:
    """Yield the teacher's and the pupil's machine, which reach only each other."""
    with Machine(1) as teacher, Machine(1) as pupil:
        try:
            for machine in (teacher, pupil):
                machine.submit(os.unshare, os.CLONE_NEWNET).result()
        except PermissionError:
            pytest.skip("network namespaces cannot be made here: run it as root")
        other = pupil.submit(threading.get_native_id).result()
        ip(teacher, f"link add lan type veth peer lan netns {other}")
        for machine, address in ((teacher, TEACHER), (pupil, PUPIL)):
            ip(machine, f"address add {address}/24 dev lan")
            ip(machine, "link set lan up", "link set lo up")
        yield teacher, pupil


@contextmanager
def story_command(teacher: Machine, folder: Path) -> Iterator[list[str]]:
    """Run the story, and yield the URLs that it prints for the teacher and pupils."""
    words = ["story", "--host", "0.0.0.0", "--out", str(folder)]
    command = [sys.executable, "-m", "chandlery", *words]
    started = teacher.submit(
        lambda: subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
    )
    with started.result() as story:
        try:
            assert story.stderr is not None
            pattern = re.compile(r"(?:story is|pupils buy) at (\S+)")
            matches = filter(None, map(pattern.search, story.stderr))
            yield [next(matches)[1], next(matches)[1]]
        finally:
            story.terminate()
            story.communicate()


def open_chapter(url: str, name: str) -> dict[str, Any]:
    """Turn to a chapter as the teacher's page does, and return its open shop."""
    number = CHAPTERS.index(name)
    with urlopen(f"{url}events", timeout=DEADLINE_S) as events:
        states = (json.loads(line[6:]) for line in events if line.startswith(b"data: "))
        wish = {"view": next(states)["view"], "chapter": number}
        urlopen(f"{url}act", json.dumps(wish).encode(), DEADLINE_S).close()
        state = next(s for s in states if s["at"] == number and s.get("is_open"))
    assert state["failure"] == ""
    shop: dict[str, Any] = state["shops"][0]
    return shop


def buy(url: str, name: str, downloads: Path) -> None:
    """Buy a candle in a new browser. With a name, register first."""
    chromium = Chromium(downloads)
    try:
        page = Guest(chromium, url)
        page.open()
        page.type("#address", "Room 12")
        page.click("#buy")
        if name:
            page.type("#name", name)
            page.type("#password", "a long enough password")
            page.click("#register")
            page.click("#buy")
        assert page.text("#facts[data-status='paid'] .address") == "Room 12"
        page.assert_clean()
    finally:
        chromium.driver.quit()


@pytest.mark.needs("chromium", "ip")
def test_pupil_on_another_machine_buys_in_both_shops_and_reaches_no_other_port(
    classroom: tuple[Machine, Machine], tmp_path: Path
) -> None:
    teacher, pupil = classroom
    with story_command(teacher, tmp_path) as (teachers_url, pupils_url):
        assert urlsplit(pupils_url).hostname == TEACHER
        for chapter, name in (("one-server", "pupil"), ("one-node", "")):
            shop = teacher.submit(open_chapter, teachers_url, chapter).result()
            pupil.submit(buy, pupils_url, name, tmp_path).result()
            for local_url in (teachers_url, shop["page"]):
                address = TEACHER, urlsplit(local_url).port
                with pytest.raises(ConnectionRefusedError):
                    pupil.submit(socket.create_connection, address).result()


async def test_pupils_port_forwards_only_the_storefronts_requests() -> None:
    vote = {"jsonrpc": "2.0", "id": 1, "method": "qbft_proposeValidatorVote"}
    kill = {"shop": 0, "part": "server", "action": "kill"}
    # These shops have no server, so a request that is let through gets a 503.
    shops: dict[str, list[str]] = {"central": [], "chain": []}
    async with (
        run_classroom_proxy(lambda: shops, "127.0.0.1", 0) as url,
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=False)) as http,
    ):
        assert (await http.get(f"{url}api/catalogue")).status == 503
        assert (await http.post(f"{url}act", json=kill)).status == 404
        for path in ("events", "admin/ledger", "metrics", "explorer/"):
            assert (await http.get(url + path)).status == 404
        assert (await http.post(url, json=[vote])).status == 403
