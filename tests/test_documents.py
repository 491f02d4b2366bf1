"""Runs the commands of the documentation, as they stand on the pages.

A page's commands run in order in an empty folder. They use the default ports, so each
page gets a network namespace of its own.
"""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.metadata import entry_points
from pathlib import Path

import pytest

from chandlery.bench.workload.reading import load_scenario
from chandlery.common.commands import RedactingArgumentParser
from chandlery.common.timing import wait_until
from chandlery.node.networks.supervisor import (
    is_supervisor_running,
    stop_background_network,
)
from tests.common.wording import code_blocks

ROOT = Path(__file__).resolve().parent.parent
TYPED = re.compile(
    r"^ {4,7}(?P<command>(?:chandlery|pytest|python|make|\.) [^\n]*?)(?: +#[^\n]*)?$"
    r"|^```python\n(?P<program>.*?)^```$",
    re.MULTILINE | re.DOTALL,
)
FILE_TO_SAVE = re.compile(
    r"as `([\w.]+)`:\n\n```\w+\n(.*?)^```$", re.MULTILINE | re.DOTALL
)
WITHIN_S = 120.0


@dataclass(frozen=True)
class Promise:
    """A command's expected output and exit code, and whether it runs until Ctrl-C."""

    says: str
    code: int = 0
    stays: bool = False
    within_s: float = WITHIN_S


EXCEPTIONS = {
    r"chandlery shop demo": Promise("#key=.*Ctrl-C", stays=True),
    r"chandlery (story|dev)\b": Promise(r"http://127\.0\.0\.1", stays=True),
    r"chandlery doctor": Promise("", code=1),  # The tutorial has just killed a node.
}
"""Expectations, by command prefix, for commands that do not simply exit with code 0."""
TESTED_ELSEWHERE = re.compile(r"make |\. |chandlery compare|python -m tools\.")
"""Commands that install, run the tests, or are slow and have their own tests."""
TO_FILL_IN = re.compile(r"HASH|https://NODE|0x\.\.\.")


def typed(page: str) -> list[str]:
    """Return the page's commands and programs that can be run verbatim."""
    found = TYPED.finditer((ROOT / page).read_text())
    texts = [match["command"] or match["program"] for match in found]
    return [t for t in texts if not (TESTED_ELSEWHERE.match(t) or TO_FILL_IN.search(t))]


def command_of(page: str, beginning: str) -> str:
    """Return the page's first command or program that starts with this text."""
    return next(text for text in typed(page) if text.startswith(beginning))


class Reader:
    """A user with a shell in a folder. `machine` is the command prefix for their
    namespace.
    """

    def __init__(self, folder: Path, machine: tuple[str, ...] = ()) -> None:
        self.folder, self._machine = folder, machine
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self._environment = {**os.environ, "PATH": path}

    def types(self, text: str, promise: Promise) -> str:
        """Run the command, check it against the page's claims, and return
        its output.
        """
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
        says = re.compile(promise.says, re.MULTILINE | re.DOTALL)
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
        """Return another user on the same machine, working in a subfolder."""
        (self.folder / name).mkdir(exist_ok=True)
        return Reader(self.folder / name, self._machine)


@pytest.fixture
def reader() -> Iterator[Reader]:
    """Yield a user in a new network namespace. The folder name is short, because Unix
    socket paths are limited to 107 bytes.
    """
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


@pytest.mark.timeout(600)
def test_each_command_of_the_dev_chain_guide_succeeds(reader: Reader) -> None:
    assert typed("docs/devchain.md")
    for text in typed("docs/devchain.md"):
        reader.types(text, promise_of(text))


def follow_readme_example(reader: Reader, heading: str) -> list[str]:
    """Save the files of one of the README's examples, and return its commands."""
    readme = (ROOT / "README.md").read_text()
    section = readme.split(f"### {heading}\n")[1].split("\n##")[0]
    for name, content in FILE_TO_SAVE.findall(section):
        (reader.folder / name).write_text(content)
    commands = re.findall(r"(?m)^ {4}(\S.*)", FILE_TO_SAVE.sub("", section))
    # The tests' own environment already has the packages.
    return [command for command in commands if not command.startswith("pip install ")]


@pytest.mark.timeout(600)
def test_readme_network_makes_blocks_without_the_killed_validator(
    reader: Reader,
) -> None:
    up, kill, status, down = follow_readme_example(reader, "Run a local network")

    def height() -> int:
        said = reader.types(status, Promise(""))
        return int(re.findall(r"(?m)^head +(\d+)", said)[0])

    try:
        reader.types(up, Promise(r"node1 +running.*http://127\.0\.0\.1:8545"))
        reader.types(kill, Promise("node2"))
        before = height()
        wait_until(lambda: height() > before + 1, "new blocks", WITHIN_S)
        reader.types(down, Promise("stopped"))
    finally:
        if is_supervisor_running(reader.folder / "net"):
            stop_background_network(reader.folder / "net")


def test_readme_contract_test_passes(reader: Reader) -> None:
    [command] = follow_readme_example(reader, "Test a contract")
    reader.types(command, Promise("1 passed"))


@pytest.mark.timeout(900)
def test_readme_application_passes_the_check(tmp_path: Path) -> None:
    """It needs no namespace, because it uses free ports."""
    reader = Reader(tmp_path)
    copy, check = follow_readme_example(reader, "Check your own application")
    reader.types(copy, Promise("service.py"))
    reader.types(check, Promise(r"servers\? Yes\..*^8 passed", within_s=800))


@pytest.mark.timeout(600)
def test_readme_quick_start_compares_both_backends(tmp_path: Path) -> None:
    readme = (ROOT / "README.md").read_text()
    [command] = re.findall(r"`\.venv/bin/(chandlery compare .*?)`", readme)
    Reader(tmp_path).types(command, Promise(r"report\.html", within_s=500))
    figures = json.loads((tmp_path / "runs" / "latest" / "figures.json").read_text())
    assert [target["name"] for target in figures["targets"]] == [
        "single",
        "validators-4",
    ]
    assert figures["complete"]


def promise_of(text: str) -> Promise:
    special = (EXCEPTIONS[start] for start in EXCEPTIONS if re.match(start, text))
    return next(special, Promise(""))


def file_of(page: str, language: str) -> str:
    """Return the content of the page's first code block in this language."""
    return (ROOT / page).read_text().split(f"```{language}\n")[1].split("```")[0]


@pytest.mark.timeout(600)
def test_first_steps_tutorial_commands_give_the_documented_results(
    reader: Reader,
) -> None:
    page = "docs/first-steps.md"
    (reader.folder / "state.json").write_text(file_of(page, "json"))
    up, program, add, partition, halted, heal, resumed, *rest = typed(page)

    def heights(command: str, promise: Promise) -> list[int]:
        table = reader.types(command, promise)
        return [int(n) for n in re.findall(r"(?m)^node\d +running +\d+ +(\d+)", table)]

    try:
        reader.types(up, Promise("node4 +running"))
        reader.types(program, Promise("^7101 42$"))
        reader.types(add, Promise("node5 is a validator.*4 of 5"))
        reader.types(partition, Promise("partition"))
        # The nodes may still finish a block that was decided before the partition.
        seen = [max(heights(halted, Promise("halted", code=1))) for _ in range(6)]
        assert seen[-1] <= seen[0] + 1
        reader.types(heal, Promise("no partition"))
        wait_until(
            lambda: min(heights(resumed, Promise(""))) > seen[-1] + 1, heal, WITHIN_S
        )
        for text in rest:
            reader.types(text, promise_of(text))
    finally:
        if is_supervisor_running(reader.folder / "net"):
            stop_background_network(reader.folder / "net")


def test_the_example_network_file_creates_a_network(tmp_path: Path) -> None:
    (tmp_path / "state.json").write_text(file_of("docs/first-steps.md", "json"))
    (tmp_path / "network.toml").write_text(file_of("docs/local-networks.md", "toml"))
    command = "chandlery init net --config network.toml"
    Reader(tmp_path).types(command, Promise("^node5 "))


def test_testing_guide_example_passes_and_reports_gas_used(
    reader: Reader,
) -> None:
    """All examples are run by tests/contract_testing/testing/test_plugin.py."""
    reader.types(command_of("docs/testing.md", "def test_a_payment"), Promise("passed"))
    reader.types(
        command_of("docs/testing.md", "pytest --chandlery-gas"), Promise("gas used")
    )


def founded(reader: Reader) -> list[Reader]:
    """Return four users who have followed the guide up to the first start."""
    new = command_of("docs/multi-operator.md", "chandlery node new")
    agree = command_of("docs/multi-operator.md", "chandlery genesis agree")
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


def test_multi_operator_guide_creates_a_four_validator_chain(reader: Reader) -> None:
    anna, *_ = founded(reader)
    genesis = json.loads((anna.folder / "me/genesis.json").read_text())
    assert genesis["config"]["qbft"]["fork_schedule"][0]["fork"] == "osaka"
    pytest.importorskip("chandlery_native", reason="no native executor")
    anna.types("chandlery start me", Promise('"message":"ready"', stays=True))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_multi_operator_guide_adds_a_validator_and_changes_settings(
    reader: Reader,
) -> None:
    """All nodes run on one machine, as members of a local network."""
    accept, propose, vote = (
        command_of("docs/multi-operator.md", f"chandlery {words}")
        for words in ("validators accept", "changes propose", "changes vote")
    )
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
    node = fifth.folder / "my-node"  # An absolute path lets clean-up find the process.
    fifth.types(f"chandlery start {node} > log 2>&1 &", Promise(""))
    for friend, verb in zip(friends, ("propose", "vote", "vote"), strict=True):
        friend.types(f"chandlery validators {verb} {address} --node me", Promise(""))
    fifth.types(accept, Promise(""))
    for friend, command in zip(friends, (propose, vote, vote), strict=True):
        friend.types(command, Promise(""))
    friends[0].types("chandlery changes list", Promise("60,?000,?000"))
    os.kill(int((node / "LOCK").read_text()), signal.SIGTERM)
    reader.types("chandlery network down net", Promise("stopped"))


@pytest.mark.long
@pytest.mark.timeout(900)
def test_compare_command_writes_a_report_and_figures(reader: Reader) -> None:
    reader.types("chandlery compare", Promise("report.html", within_s=360))
    figures = reader.folder / "runs" / "latest" / "figures.json"
    assert json.loads(figures.read_text())["targets"]


def pages() -> list[Path]:
    patterns = "*.md", "[!.]*/README.md", "docs/**/*.md"
    nested = "shop_contract/vectors/README.md", "tests/clients/kit/README.md"
    return [page for pattern in (*patterns, *nested) for page in ROOT.glob(pattern)]


def hand_written() -> list[str]:
    """The text of each page that is not generated."""
    generated = ROOT / "docs/results", ROOT / "docs/reference"
    written = [page for page in pages() if not any(map(page.is_relative_to, generated))]
    return [page.read_text(encoding="utf-8") for page in written]


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives to the headings of a page."""
    headings = re.findall(r"(?m)^#+ (.+)", page.read_text(encoding="utf-8"))
    return {re.sub(r"[^\w -]", "", text).lower().replace(" ", "-") for text in headings}


@pytest.mark.lint
def test_links_between_pages_lead_to_files_and_headings() -> None:
    link = re.compile(r"\]\(([\w./-]*)(?:#([\w-]+))?\)")
    linked = [
        (page.parent / path if path else page, anchor)
        for page in pages()
        for path, anchor in link.findall(page.read_text(encoding="utf-8"))
    ]
    assert linked
    assert [path for path, _ in linked if not path.exists()] == []
    assert [(path, to) for path, to in linked if to and to not in anchors(path)] == []


@pytest.mark.lint
@pytest.mark.parametrize("page", ["benchmarking", "cluster"])
def test_each_documented_scenario_loads(page: str, tmp_path: Path) -> None:
    text = (ROOT / "docs" / f"{page}.md").read_text(encoding="utf-8")
    examples = re.findall(r"(?ms)^```toml\n(.*?)^```$", text)
    assert examples
    for example in examples:
        (tmp_path / "example.toml").write_text(example)
        scenario = load_scenario(tmp_path / "example.toml")
        assert len(scenario.faults) == example.count("[[fault]]")


@pytest.mark.lint
def test_first_scenario_extends_the_shipped_ones_as_its_page_says(tmp_path: Path):
    text = (ROOT / "docs/benchmarking.md").read_text(encoding="utf-8")
    example = dict(FILE_TO_SAVE.findall(text.replace("my-scenario.toml", "it")))["it"]
    for base, addition in (("quick", ""), ("standard", 'trial = "mine"\n')):
        (tmp_path / "it.toml").write_text(f'extends = "{base}"\n{example}{addition}')
        assert load_scenario(tmp_path / "it.toml").knee is not None


def command_lines() -> list[str]:
    """The `chandlery` commands in the code blocks of the hand-written pages."""
    code = "\n".join(block for text in hand_written() for block in code_blocks(text))
    return re.findall(r"(?m)^ *(?:\w+=\S+ )?(chandlery .*)", code.replace("\\\n", ""))


@pytest.mark.lint
@pytest.mark.parametrize("line", command_lines())
def test_each_documented_command_line_parses(line: str) -> None:
    examples = {"0x...": "0x" + "11" * 20, "HASH": "0x" + "11" * 32, "HEIGHT": "7"}
    _, name, *words = shlex.split(line, comments=True)
    parser = RedactingArgumentParser(prog=f"chandlery {name}")
    entry_points(group="chandlery.commands")[name].load()(parser)
    assert parser.parse_args([examples.get(word, word) for word in words]).run
