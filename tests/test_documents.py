"""The documents are true: each command, copied as it stands, does what its page says.

The commands of a page run one after the other in an empty folder, as its reader types
them, on a machine of their own where one can be made: they take the usual ports.
"""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest

from chandlery.common.timing import wait_until

ROOT = Path(__file__).resolve().parent.parent
TYPED = re.compile(
    r"^ {4,7}(?P<command>(?:chandlery|pytest|python|make|\.) [^\n]*?)(?: +#[^\n]*)?$"
    r"|^```python\n(?P<program>.*?)^```$",
    re.MULTILINE | re.DOTALL,
)
WITHIN_S = 120.0


@dataclass(frozen=True)
class Promise:
    """What a page says of a command: words of its output, its exit code, and whether it
    stays until Ctrl-C."""

    says: str
    code: int = 0
    stays: bool = False
    within_s: float = WITHIN_S


PROMISES: Mapping[str, Mapping[str, Promise]] = {
    "README.md": {
        "chandlery shop demo": Promise("Ctrl-C stops all", stays=True),
        "chandlery story": Promise("the story is at http://127.0.0.1", stays=True),
    },
    "docs/first-steps.md": {
        "chandlery network up net": Promise(r"explorer +http://127\.0\.0\.1:8545/"),
        "chandlery status": Promise("height"),
        "chandlery fault net kill node2": Promise("node2"),
        "chandlery doctor": Promise("1 of 4 validators missing", code=1),
        "from web3 import Web3": Promise("^[0-9]+ [0-9a-f]{64}$"),
        "chandlery shop deploy --network net": Promise("link +http://127.0.0.1:8545/"),
        "chandlery network down net": Promise("stopped: node1, node3, node4"),
        "chandlery central up horizontal --dir central": Promise("is up at http://"),
        "chandlery central down --dir central": Promise("stopped .*balancer"),
        "def test_a_payment(devchain_w3):": Promise("1 passed"),
    },
    "docs/devchain.md": {
        "chandlery dev": Promise("Listening on http://127.0.0.1:8545", stays=True),
    },
}
"""By page and command, in the order of the page; of a program its first line."""
ELSEWHERE = {
    "make install && . .venv/bin/activate": "done, where tests run",
    ". .venv/bin/activate": "done, where tests run",
    "make test": "this run",
    "chandlery compare": "the long test below",
    "python -m tools.devchain_figures": "its own tests",
}
"""What is not typed here, and what tries it."""
TO_FILL_IN = re.compile(r"HASH|https://NODE|0x\.\.\.")


def typed(page: str) -> list[str]:
    """The commands and programs of a page that can be copied as they stand."""
    found = TYPED.finditer((ROOT / page).read_text())
    all_of_them = [match["command"] or match["program"] for match in found]
    return [
        text
        for text in all_of_them
        if text not in ELSEWHERE and not TO_FILL_IN.search(text)
    ]


class Reader:
    """Somebody with a shell in a folder; `machine` are the words that lead there."""

    def __init__(self, folder: Path, machine: tuple[str, ...] = ()) -> None:
        self.folder, self._machine = folder, machine
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self._environment = {**os.environ, "PATH": path}

    def types(self, text: str, promise: Promise) -> str:
        """Run it, and hold it to what its page says; what it said."""
        exec_ = "" if text.endswith("&") else "exec "
        command = ("bash", "-c", f"{exec_}{text}")
        if "\n" in text:
            (self.folder / "test_it.py").write_text(text)
            runner = ("-m", "pytest", "-q") if "def test_" in text else ()
            command = ("python", *runner, "test_it.py")
        output = self.folder / "output.txt"
        with output.open("wb") as file:
            process = subprocess.Popen(
                (*self._machine, *command),
                cwd=self.folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.STDOUT,
            )
        says = re.compile(promise.says, re.MULTILINE)
        try:
            if promise.stays:
                wait_until(lambda: says.search(output.read_text()), text, WITHIN_S)
                process.send_signal(signal.SIGINT)
            code = process.wait(promise.within_s)
        finally:
            process.kill()
        said = output.read_text()
        assert says.search(said), f"{text}\n{said}"
        assert promise.stays or code == promise.code, f"{text}\n{said}"
        assert "Traceback" not in said
        return said

    def in_folder(self, name: str) -> "Reader":
        """Another person on the same machine."""
        (self.folder / name).mkdir(exist_ok=True)
        return Reader(self.folder / name, self._machine)


@pytest.fixture
def reader() -> Iterator[Reader]:
    """On a machine of its own. The folder's name is short, as a reader's is: a Unix
    socket's path has 107 bytes."""
    inside = "ip link set lo up && echo ready && exec sleep infinity"
    command = ("unshare", "--net", "sh", "-c", inside)
    with (
        tempfile.TemporaryDirectory(prefix="reader-") as folder,
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as machine,
    ):
        assert machine.stdout is not None
        if machine.stdout.readline() != "ready\n":
            pytest.skip("network namespaces cannot be made here: run it as root")
        yield Reader(Path(folder), ("nsenter", f"--net=/proc/{machine.pid}/ns/net"))
        machine.kill()


@pytest.mark.parametrize("page", PROMISES)
def test_each_command_of_a_page_does_what_the_page_says(
    page: str, reader: Reader
) -> None:
    promises = PROMISES[page]
    texts = typed(page)
    assert [text.partition("\n")[0] for text in texts] == list(promises)
    for text in texts:
        reader.types(text, promises[text.partition("\n")[0]])


def test_the_guide_to_tests_measures_what_an_example_used(
    reader: Reader,
) -> None:
    """All examples are run by tests/node/testing/test_plugin.py."""
    texts = typed("docs/testing.md")
    example = next(text for text in texts if text.startswith("def test_a_payment"))
    (command,) = (text for text in texts if text.startswith("pytest"))
    reader.types(example, Promise("passed"))
    reader.types(command, Promise("gas used on dev chains"))


def founded(reader: Reader) -> list[Reader]:
    """Four friends who did what the guide says before the first start."""
    new, agree, *_ = typed("docs/together.md")
    names = ("anna", "ben", "carla", "dan")
    friends = [reader.in_folder(name) for name in names]
    lines = [
        friend.types(new.replace("anna", name), Promise(f"^0x[0-9a-f]{{40}}@{name}"))
        for friend, name in zip(friends, names, strict=True)
    ]
    hashes = set()
    for friend in friends:
        sent = [
            line for said in lines for line in said.splitlines() if line[:2] == "0x"
        ]
        (friend.folder / "lines.txt").write_text("\n".join(sent))
        hashes.add(friend.types(agree, Promise("^genesis 0x")).splitlines()[0])
    assert len(hashes) == 1
    return friends


def test_four_friends_found_a_chain_as_the_guide_says(reader: Reader) -> None:
    anna, *_ = founded(reader)
    anna.types("chandlery start me", Promise('"message":"ready"', stays=True))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_fifth_joins_and_settings_change_as_the_guide_says(reader: Reader) -> None:
    """On one machine, where each friend's node is one of a local network."""
    *_, accept, propose, vote = typed("docs/together.md")
    reader.types("chandlery network up net", Promise("explorer"))
    network = reader.folder / "net"
    friends = [reader.in_folder(name) for name in ("anna", "ben", "carla")]
    for number, friend in enumerate(friends, start=1):
        (friend.folder / "me").symlink_to(network / f"node{number}")
    fifth = reader.in_folder("eve")
    (fifth.folder / "genesis.json").write_bytes((network / "genesis.json").read_bytes())
    made = json.loads((network / "descriptor.json").read_text())["components"][0]
    peer = f"{made['address']}@127.0.0.1:30301"
    join = f"chandlery join genesis.json --peer {peer} --no-start"
    said = fifth.types(join, Promise("Your node 0x"))
    address = next(
        word for word in said.split() if word[:2] == "0x" and len(word) == 42
    )
    friends[0].types(f"chandlery peers allow me {address}", Promise(""))
    node = fifth.folder / "my-node"  # whole, so that it is found if it is left
    fifth.types(f"chandlery start {node} > log 2>&1 &", Promise(""))
    for friend, verb in zip(friends, ("propose", "vote", "vote"), strict=True):
        friend.types(f"chandlery validators {verb} {address} --node me", Promise(""))
    fifth.types(accept, Promise(""))
    for friend, command in zip(friends, (propose, vote, vote), strict=True):
        friend.types(command, Promise(""))
    friends[0].types("chandlery changes list", Promise("60,?000,?000"))
    os.kill(int((node / "LOCK").read_text()), signal.SIGTERM)
    reader.types("chandlery network down net", Promise("stopped"))


def tables(page: str) -> Iterator[list[list[str]]]:
    """The cells of its tables, row by row; the first row has the headings."""
    for found in re.findall(r"(?:^\|.*\|\n)+", (ROOT / page).read_text(), re.MULTILINE):
        rows = [line.strip("| ").split(" | ") for line in found.splitlines()]
        yield [rows[0], *rows[2:]]


def test_the_headline_figures_are_those_of_the_published_run() -> None:
    (_, *headings), *shown = next(tables("README.md"))
    published, *figures = next(tables("docs/results/README.md"))
    columns = [published.index(heading) for heading in headings]
    told = [[figure_in(cell) for cell in row[1:]] for row in shown]
    assert told == [[figure_in(row[at]) for at in columns] for row in figures]


def figure_in(cell: str) -> tuple[str, bool]:
    """And whether the cell restricts it, in whichever words."""
    figure, restricted, _ = cell.partition(";")
    return figure, bool(restricted)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_comparison_leaves_its_report(reader: Reader) -> None:
    reader.types("chandlery compare", Promise("report.html", within_s=360))
    figures = reader.folder / "runs" / "latest" / "figures.json"
    assert json.loads(figures.read_text())["targets"]


def test_links_between_pages_lead_to_files() -> None:
    patterns = "*.md", "[!.]*/README.md", "docs/**/*.md"
    linked = [
        page.parent / path
        for pattern in patterns
        for page in ROOT.glob(pattern)
        for path in re.findall(r"\]\(([\w./-]+)[#)]", page.read_text(encoding="utf-8"))
    ]
    assert linked
    assert [path for path in linked if not path.exists()] == []
