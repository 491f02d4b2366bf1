"""Tests of the report's bars, plots and setup diagrams, as data and as SVG."""

import os
import subprocess
import sys
from dataclasses import replace
from itertools import pairwise
from xml.etree import ElementTree

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.report.bars import Bar, bar_canvas
from chandlery.bench.report.charts import latency_chart, load_sweep_chart
from chandlery.bench.report.colours import CENTRAL_COLOUR
from chandlery.bench.report.drawing import Drawing
from chandlery.bench.report.plot import Plot, linear_axis, logarithmic_axis
from tests.bench.made_run import make_series
from tests.bench.released_runs import released_run

BLUE = CENTRAL_COLOUR
PRINT_LATENCY_CHART = """
import sys
from pathlib import Path
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.report.charts import latency_chart
from chandlery.bench.report.page import markdown_report, summary_lines
from chandlery.bench.results.folder import RunFolder

result = analyse_run(RunFolder.open(Path(sys.argv[1])))
summary_lines(findings_of(result))
markdown_report(findings_of(result))
assert "matplotlib" not in sys.modules
from chandlery.bench.analysis.findings import findings_of
latency = findings_of(result).latency
print(latency_chart(latency).svg, end="")
assert "matplotlib.pyplot" not in sys.modules
"""


@pytest.fixture(scope="module")
def result(tmp_path_factory):
    return analyse_run(make_series(tmp_path_factory.mktemp("run"), {"single": [5.0]}))


def parsed(drawing):
    [svg] = drawing.inline_svgs()
    return ElementTree.fromstring(svg)


def lines_named(names):
    plot = Plot(linear_axis("seconds", [1]), logarithmic_axis("ms", [1, 9]), 60)
    for name in names:
        plot.draw_line([(0, 9), (1, 1)], BLUE, dots=5, name=name)
    return Drawing(names[0], [[plot]])


def test_bars_are_to_scale():
    canvas = bar_canvas(
        [
            Bar("a", 10, "10", BLUE, spread=(5, 40)),
            Bar("b", 20, "at least 20", BLUE),
            Bar("c", None, "not measured", BLUE),
        ]
    )
    plain, spread, bound = (shape.outlines[0] for shape in canvas.shapes)
    unit = plain[1][0] / 10
    assert [x / unit for x, _ in (*spread, bound[1])] == pytest.approx([5, 40, 20])
    assert "not measured" in {label.text for label in canvas.labels}


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    "name",
    [r"$\frac$ \$5", "_a", '<b>&"', "a\x1b\x00\nb", "注文 🕯", "x" * 200, "#1b1e23"],
)
def test_users_text_stays_text(name):
    expected = "".join(c for c in name if c.isprintable() and c != " ")
    for drawing in (
        Drawing(name, [[bar_canvas([Bar(name, 1, "", BLUE)])]]),
        lines_named([name]),
    ):
        svg = parsed(drawing)
        assert expected in "".join(svg.itertext()).replace(" ", "")
        assert {element.tag for element in svg} == {"path", "text"}


def test_inline_svg_has_no_ids_references_or_style_sheet():
    [svg] = lines_named(["a"]).inline_svgs()
    assert not any(part in svg for part in (" id=", "url(", "href", "<style", "http"))


def test_names_of_coinciding_lines_neither_overlap_nor_leave_the_chart():
    svg = parsed(lines_named([f"target-{number}" for number in range(9)]))
    ys = [float(t.get("y")) for t in svg.iter("text") if t.text.startswith("target")]
    assert len(ys) == 9
    height = float(svg.get("viewBox").split()[-1])
    assert all(below - above >= 12 for above, below in pairwise([0, *ys, height]))


@pytest.mark.slow
def test_chart_ignores_the_users_matplotlib_settings_and_needs_no_home(
    result, tmp_path
):
    settings = tmp_path / "matplotlibrc"
    settings.write_text("text.usetex: True\nsavefig.bbox: tight\nfont.size: 30\nx: 1\n")
    environment = {"HOME": str(settings), "MPLBACKEND": "none-such"}
    ran = subprocess.run(
        [sys.executable, "-c", PRINT_LATENCY_CHART, result.folder],
        cwd=tmp_path,
        env=os.environ | environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (ran.returncode, ran.stderr) == (0, "")
    assert ran.stdout == latency_chart(findings_of(result).latency).svg


def test_logarithmic_x_axis_spaces_powers_of_ten_equally():
    plot = Plot(logarithmic_axis("clients", [1, 256]), linear_axis("rate", [0.5]), 90)
    texts = parsed(Drawing("Ladder", [[plot]])).iter("text")
    x = {text.text: float(text.get("x")) for text in texts}
    assert x["100"] - x["10"] == pytest.approx(x["10"] - x["1"], abs=0.1)


def test_sweep_of_one_rate_gets_no_chart():
    result = released_run("standard")
    assert load_sweep_chart(findings_of(result).throughput) is not None
    targets = [replace(target, probes=target.probes[:1]) for target in result.targets]
    findings = findings_of(replace(result, targets=targets))
    assert load_sweep_chart(findings.throughput) is None
