"""Checks the links of the manual, and that its scenarios and commands parse."""

import re
import shlex
from importlib.metadata import entry_points
from pathlib import Path

import pytest

from chandlery.bench.workload.reading import load_scenario
from chandlery.common.commands import RedactingArgumentParser
from tests.common.wording import code_blocks
from tests.manual.reader import FILE_TO_SAVE, ROOT

pytestmark = pytest.mark.lint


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


@pytest.mark.parametrize("page", ["benchmarking", "cluster"])
def test_each_documented_scenario_loads(page: str, tmp_path: Path) -> None:
    text = (ROOT / "docs" / f"{page}.md").read_text(encoding="utf-8")
    examples = re.findall(r"(?ms)^```toml\n(.*?)^```$", text)
    assert examples
    for example in examples:
        (tmp_path / "example.toml").write_text(example)
        scenario = load_scenario(tmp_path / "example.toml")
        assert len(scenario.faults) == example.count("[[fault]]")


def test_first_scenario_extends_the_shipped_ones_as_its_page_says(tmp_path: Path):
    text = (ROOT / "docs/benchmarking.md").read_text(encoding="utf-8")
    example = dict(FILE_TO_SAVE.findall(text.replace("my-scenario.toml", "it")))["it"]
    [extension] = re.findall(r'With `(extends = "\w+")`', text)
    (tmp_path / "it.toml").write_text(f"{extension}\n{example}")
    scenario = load_scenario(tmp_path / "it.toml")
    assert scenario.knee is not None
    assert [point.sessions_per_s for point in scenario.arrivals] == [50]
    assert [fault.kind for fault in scenario.faults] == ["machine-loss"]
    assert not scenario.loads


def command_lines() -> list[str]:
    """The `chandlery` commands in the code blocks of the hand-written pages."""
    code = "\n".join(block for text in hand_written() for block in code_blocks(text))
    return re.findall(r"(?m)^ *(?:\w+=\S+ )?(chandlery .*)", code.replace("\\\n", ""))


@pytest.mark.parametrize("line", command_lines())
def test_each_documented_command_line_parses(line: str) -> None:
    examples = {"0x...": "0x" + "11" * 20, "HASH": "0x" + "11" * 32, "HEIGHT": "7"}
    _, name, *words = shlex.split(line, comments=True)
    parser = RedactingArgumentParser(prog=f"chandlery {name}")
    entry_points(group="chandlery.commands")[name].load()(parser)
    assert parser.parse_args([examples.get(word, word) for word in words]).run
