"""Renders the output of `gate` and `spof` that docs/reports.md shows.

`make republish` calls this module. The output comes from the data in docs/results, so
it always has the current wording and agrees with the published figures.
"""

import argparse
import io
import re
from contextlib import redirect_stdout
from pathlib import Path

from chandlery.bench.analysis.failures.spof import SPOF_FILE, load_spof_matrices
from chandlery.bench.analysis.run import RunResult
from chandlery.bench.commands.runs import gate
from chandlery.bench.report.spof_matrix import format_spof_matrix

DOCS_DIR = Path(__file__).parents[1] / "docs"
REPORTS_PAGE = DOCS_DIR / "reports.md"
SPOF_EXAMPLE_PATH = DOCS_DIR / "results" / SPOF_FILE
OUTPUT_BLOCK_PATTERN = re.compile(
    r"(?P<start><!-- output of (?P<command>\w+):[^\n]*\n```text\n).*?^```",
    re.DOTALL | re.MULTILINE,
)
GATE_LINES_SHOWN = 3
"""Number of conditions that the page shows before it skips to the gate's decision."""


def pages_with_output(standard: RunResult) -> dict[Path, str]:
    """Return the text that each page with generated terminal output should have."""
    [matrix] = load_spof_matrices(SPOF_EXAMPLE_PATH)
    lines_by_command = {
        "gate": _gate_lines(standard),
        "spof": format_spof_matrix(matrix),
    }

    def fill(block: re.Match[str]) -> str:
        lines = lines_by_command[block["command"]]
        return block["start"] + "".join(f"{line.rstrip()}\n" for line in lines) + "```"

    text = REPORTS_PAGE.read_text(encoding="utf-8")
    return {REPORTS_PAGE: OUTPUT_BLOCK_PATTERN.sub(fill, text)}


def _gate_lines(run: RunResult) -> list[str]:
    """Return the gate's first conditions, any that do not hold, and its decision."""
    with redirect_stdout(io.StringIO()) as output:
        gate(
            argparse.Namespace(
                folder=run.folder,
                against=None,
                json=False,
                max_downtime=None,
                allow_unaudited=False,
            )
        )
    lines = output.getvalue().splitlines()
    rest = [line for line in lines[GATE_LINES_SHOWN:] if not line.startswith("holds")]
    return [*lines[:GATE_LINES_SHOWN], "...", *rest]
