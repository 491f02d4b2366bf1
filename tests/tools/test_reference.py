"""The generated pages in docs/reference are current and complete."""

import re
from dataclasses import dataclass
from typing import Annotated

import pytest

from chandlery.bench.workload.scenario import TOP_LEVEL_SCENARIO_KEYS
from chandlery.common.commands import RedactingArgumentParser
from chandlery.common.settings import NumberRange, OneOf
from chandlery.node.chain.genesis import ConsensusConfig, make_genesis
from chandlery.node.primitives.types import Address
from tools.reference import cli
from tools.reference.__main__ import (
    REFERENCE_DOCS_DIR,
    REFERENCE_PAGES_BY_FILE_NAME,
    render_page,
)
from tools.reference.markdown import (
    field_table,
    format_table,
    lines_missing_description,
)


@pytest.mark.lint
@pytest.mark.parametrize("name", REFERENCE_PAGES_BY_FILE_NAME)
def test_generated_reference_docs_are_up_to_date_and_describe_every_entry(
    name, monkeypatch
):
    monkeypatch.setenv("COLUMNS", "20")
    text = render_page(name)
    assert lines_missing_description(text) == [], (
        "add a help text or a docstring in the code"
    )
    assert text == (REFERENCE_DOCS_DIR / name).read_text("utf-8"), (
        "run `make reference`"
    )


@pytest.mark.lint
def test_the_configuration_page_has_every_key_of_a_genesis_file():
    written = make_genesis(7, [Address(b"\1" * 20)], {}, ConsensusConfig(), 1).to_json()
    keys = {*written, *(f"config.{key}" for key in written["config"])} - {"config"}
    page = (REFERENCE_DOCS_DIR / "configuration.md").read_text("utf-8")
    assert keys <= set(re.findall(r"^- `([\w.]+)`:", page, re.MULTILINE))


def test_cli_argument_without_help_text_is_reported_as_undocumented():
    parser = RedactingArgumentParser(prog="chandlery x", description="Do it.")
    parser.add_argument("file")
    parser.add_argument("--port", help="(8545)")
    parser.add_argument("--mode", required=True, choices="xz", help="how to do it")
    page = "\n".join(cli.render_command_sections(parser, parser.prog, parser.prog))
    assert [line.split("`")[1] for line in lines_missing_description(page)] == [
        "FILE",
        "--port PORT",
    ]
    assert "`chandlery x FILE --mode MODE [OPTIONS]`" in page
    assert "how to do it; one of `x`, `z`" in page


@dataclass
class Example:
    share: Annotated[float, NumberRange(0.5, 1)] | None = None
    """A fraction."""
    kind: Annotated[str, OneOf("a", "b")] = "a"


def test_config_field_without_a_docstring_is_reported_as_undocumented():
    page = field_table(Example)
    assert "| `share` | number, 0.5 to 1 |  | A fraction. |" in page
    [missing] = lines_missing_description(page)
    assert missing.startswith('| `kind` | `"a"`, `"b"` | `"a"` |')


def test_special_characters_in_table_cells_are_escaped():
    last = format_table(["Title"], [["a|b\n<c> `<d>`"]]).splitlines()[-1]
    assert last == r"| a\|b &lt;c> `<d>` |"


@pytest.mark.lint
def test_scenario_file_documentation_lists_every_top_level_key_and_table():
    page = (REFERENCE_DOCS_DIR / "scenario.md").read_text("utf-8")
    assert set(TOP_LEVEL_SCENARIO_KEYS) <= set(
        re.findall(r"^(?:\||###) `\[*(\w+)", page, re.MULTILINE)
    )
