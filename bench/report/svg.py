"""Renders the drawings of `plot.py` as SVG, with matplotlib.

The output is deterministic, has real text, and does not depend on the user's matplotlib
settings. Margins are fixed, because a layout engine would draw every figure twice.
Nothing is clipped and no markers are used, so the SVG needs no ids, which could collide
between the charts of one page.
"""

import io
import logging
import os
import re
import sys
import threading
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any
from xml.etree import ElementTree

from chandlery.bench.report.plot import (
    FONT_SIZE_PX,
    GREY,
    INK,
    LINE_HEIGHT_PX,
    TICK_COUNT,
    Axis,
    Canvas,
    Label,
    Plot,
    Shape,
    text_width_px,
    wrap_text,
)
from chandlery.bench.workload.wording import replace_control_characters


@contextmanager
def _tolerating_user_settings() -> Iterator[None]:
    """Let matplotlib load despite settings that do not affect these charts. It would
    reject an unknown MPLBACKEND, and warn about a faulty matplotlibrc or a read-only
    home directory.
    """
    backend = os.environ.pop("MPLBACKEND", None)
    is_loaded = "matplotlib" in sys.modules
    logger = logging.getLogger("matplotlib")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)
        if backend is not None:
            os.environ["MPLBACKEND"] = backend
    if backend and not is_loaded:
        # A notebook that calls chandlery still needs its backend for its own plots.
        with suppress(ValueError):
            matplotlib.rcParams["backend"] = backend


with _tolerating_user_settings():
    import matplotlib
    from matplotlib import ticker
    from matplotlib.axis import Axis as MatplotlibAxis
    from matplotlib.backends.backend_svg import FigureCanvasSVG
    from matplotlib.figure import Figure
    from matplotlib.patches import PathPatch
    from matplotlib.path import Path
    from matplotlib.transforms import Affine2D, Bbox, Transform

SVG_DPI = 72
"""At this resolution, a point, a pixel and an SVG unit are equal."""
LEFT_MARGIN_PX = 46
RIGHT_MARGIN_PX = 16
X_AXIS_HEIGHT_PX = 38
GAP_PX = 10
LINE_NAME_WIDTH_PX_MAX = 126
FILE_PADDING_PX = 12
FILE_SCALE = 1.2
FONT_FAMILY = "Helvetica, Arial, sans-serif"
FILE_STYLE = """
svg { color: #1b1e23 } .paper { fill: #fff }
@media (prefers-color-scheme: dark) { svg { color: #e6e8eb } .paper { fill: #14171b } }
"""
"""A file has its own background, because a site's theme may not be the browser's."""
SETTINGS: dict[Any, Any] = {
    **{k: v for k, v in matplotlib.rcParamsDefault.items() if k != "backend"},
    "svg.fonttype": "none",
    "text.parse_math": False,
    "font.family": "DejaVu Sans",  # It comes with matplotlib, so it is always found.
    "font.size": FONT_SIZE_PX,
    "path.simplify": False,
    "axes.titley": 1,
    "xtick.bottom": False,
    "ytick.left": False,
    "xtick.color": INK,
    "ytick.color": INK,
    "xtick.major.pad": 2,
    "ytick.major.pad": 2,
    "grid.color": GREY,
    "grid.alpha": 0.3,
}
_SETTINGS_LOCK = threading.Lock()


def inline_svg(title: str, canvases: Sequence[Canvas]) -> str:
    """Return an `<svg>` element that takes its size and text colour from the page."""
    return ElementTree.tostring(_render(title, canvases), encoding="unicode")


def standalone_svg(title: str, canvases: Sequence[Canvas]) -> str:
    """Return the text of an SVG file with a heading and a background."""
    heading = Canvas(max(canvas.width_px for canvas in canvases))
    heading.append_text(title, is_bold=True)
    root = _render(title, [heading, *canvases])
    size = root.attrib["viewBox"].split()[2:]
    width, height = (float(length) + 2 * FILE_PADDING_PX for length in size)
    corner = str(-FILE_PADDING_PX)
    box = {"x": corner, "y": corner, "width": f"{width:g}", "height": f"{height:g}"}
    root.insert(0, ElementTree.Element("rect", {"class": "paper", **box}))
    ElementTree.SubElement(root, "style").text = FILE_STYLE
    root.attrib.update(
        xmlns="http://www.w3.org/2000/svg",
        viewBox=" ".join(box.values()),
        width=f"{width * FILE_SCALE:.0f}",
        height=f"{height * FILE_SCALE:.0f}",
    )
    ElementTree.indent(root, "")
    return ElementTree.tostring(root, encoding="unicode") + "\n"


def _render(title: str, canvases: Sequence[Canvas]) -> ElementTree.Element:
    output = io.StringIO()
    with _SETTINGS_LOCK, matplotlib.rc_context(SETTINGS), warnings.catch_warnings():
        # The browser draws the text, so matplotlib's font need not cover it.
        warnings.filterwarnings("ignore", "Glyph .* missing|Matplotlib currently does")
        FigureCanvasSVG(_figure(canvases)).print_figure(output, format="svg")
    return _embeddable(ElementTree.fromstring(output.getvalue()), title)


def _embeddable(document: ElementTree.Element, title: str) -> ElementTree.Element:
    """Keep the paths and texts of matplotlib's document, in the reader's font and text
    colour. Its ids, its metadata and its page-wide style sheet are dropped.
    """
    attributes = {
        "class": "plot",
        "viewBox": document.attrib["viewBox"],
        "overflow": "visible",
        "role": "img",
        "aria-label": replace_control_characters(title),
        "font-family": FONT_FAMILY,
        "stroke-linejoin": "round",
    }
    root = ElementTree.Element("svg", attributes)
    for element in document.iter():
        tag = element.tag.rpartition("}")[2]
        if tag not in ("path", "text"):
            continue
        copy = ElementTree.SubElement(root, tag)
        copy.text = element.text
        for name in ("x", "y", "d"):
            if name in element.attrib:
                coordinates = re.sub(r"(\.\d\d)\d+", r"\1", element.attrib[name])
                copy.set(name, " ".join(coordinates.split()))
        style = element.get("style", "").replace(INK, "currentColor")
        copy.set("style", re.sub(r"font-family: [^;]*;? ?", "", style))
    return root


def _figure(canvases: Sequence[Canvas]) -> Figure:
    """Stack the canvases in one figure."""
    parts = [part for canvas in canvases for part in _with_heading(canvas)]
    plots = [canvas for canvas in canvases if isinstance(canvas, Plot)]
    names = [name.text for plot in plots for name in plot.line_names]
    name_width = min(max(map(text_width_px, names), default=0), LINE_NAME_WIDTH_PX_MAX)
    width = max(part.width_px for part in parts)
    height = sum(map(_height_px, parts)) + GAP_PX * (len(parts) - 1)
    height += X_AXIS_HEIGHT_PX if plots else 0
    size = (width / SVG_DPI, height / SVG_DPI)
    figure = Figure(size, dpi=SVG_DPI, frameon=False)
    top = height
    for part in parts:
        bottom = top - _height_px(part)
        if isinstance(part, Plot):
            right = width - RIGHT_MARGIN_PX - name_width
            box = Bbox.from_extents(LEFT_MARGIN_PX, bottom, right, top)
            _draw_plot(figure, part, box, has_x_axis=part is plots[-1])
        else:
            _draw_canvas(figure, part, Affine2D().scale(1, -1).translate(0, top))
        top = bottom - GAP_PX
    return figure


def _with_heading(canvas: Canvas) -> list[Canvas]:
    """Put the title of a plot's y axis above it, where it takes no width."""
    if not isinstance(canvas, Plot):
        return [canvas]
    heading = Canvas(canvas.width_px)
    heading.append_text(canvas.y.title)
    return [heading, canvas]


def _height_px(canvas: Canvas) -> float:
    """Return a canvas's height, enlarged to hold the names of its lines."""
    names = canvas.line_names if isinstance(canvas, Plot) else []
    return max(canvas.height_px, LINE_HEIGHT_PX * sum(len(_wrap(n)) for n in names))


def _wrap(line_name: Label) -> list[str]:
    return wrap_text(line_name.text, LINE_NAME_WIDTH_PX_MAX)


def _draw_plot(figure: Figure, plot: Plot, box: Bbox, has_x_axis: bool) -> None:
    position = box.transformed(figure.transFigure.inverted())
    axes = figure.add_axes(position.bounds, frameon=False)
    if plot.x.is_log:
        axes.set_xscale("log")
    if plot.y.is_log:
        axes.set_yscale("log")
    axes.set_xlim(plot.x.low, plot.x.high)
    axes.set_ylim(plot.y.low, plot.y.high)
    axes.yaxis.grid(True, clip_on=False)
    _set_ticks(axes.yaxis, plot.y, TICK_COUNT if box.height > 100 else 2)
    axes.xaxis.set_visible(has_x_axis)
    margins = _line_names(plot, axes.transData, box)
    if has_x_axis:
        _set_ticks(axes.xaxis, plot.x, TICK_COUNT)
        at = (box.x0 + box.width / 2, box.y0 - X_AXIS_HEIGHT_PX + 5)
        margins.labels.append(Label(at, plot.x.title, "center"))
    _draw_canvas(figure, margins, Affine2D())
    _draw_canvas(figure, plot, axes.transData)


def _set_ticks(target: MatplotlibAxis, axis: Axis, count: int) -> None:
    ticks = axis.ticks
    if ticks is None:
        locator: ticker.Locator = ticker.MaxNLocator(count, steps=[1, 2, 5, 10])
        if axis.is_log and axis.high > 5 * axis.low:
            digits = (1, 2, 5) if axis.high / axis.low < 50 * count else (1,)
            locator = ticker.LogLocator(subs=digits, numticks=12)
        values = locator.tick_values(axis.low, axis.high)
        ticks = [(v, f"{v:,.9g}") for v in values if axis.low <= v <= axis.high]
    target.set_major_locator(ticker.FixedLocator([value for value, _ in ticks]))
    target.set_major_formatter(ticker.FixedFormatter([text for _, text in ticks]))
    target.set_minor_locator(ticker.NullLocator())
    target.set_label_coords(0, 0)  # Otherwise matplotlib measures all ticks once more.


def _line_names(plot: Plot, to_pixels: Transform, box: Bbox) -> Canvas:
    """Place each line's name in the right margin, as level with the line's end as the
    other names allow, and connect the two. Pixels count from the figure's bottom.
    """
    margin = Canvas(plot.width_px)
    names = sorted(plot.line_names, key=lambda name: -name.at[1])
    height_needed = LINE_HEIGHT_PX * sum(len(_wrap(name)) for name in names)
    top = box.y1
    for name in names:
        x, y = to_pixels.transform(name.at)
        top = min(top, max(y + LINE_HEIGHT_PX / 2, box.y0 + height_needed))
        leader = [(x, y), (box.x1 + 9, top - LINE_HEIGHT_PX / 2)]
        margin.shapes.append(Shape([leader], GREY, 0.5))
        for line in _wrap(name):
            top -= LINE_HEIGHT_PX
            height_needed -= LINE_HEIGHT_PX
            margin.labels.append(Label((box.x1 + 12, top + 3), line))
    return margin


def _draw_canvas(figure: Figure, canvas: Canvas, to_pixels: Transform) -> None:
    for shape in canvas.shapes:
        if shape.outlines:
            figure.add_artist(_patch(shape, to_pixels))
    for label in canvas.labels:
        figure.text(
            *label.at,
            replace_control_characters(label.text),
            transform=to_pixels + Affine2D().translate(0, label.rise_px),
            horizontalalignment=label.alignment,
            fontsize=label.size_px,
            fontweight="bold" if label.is_bold else "normal",
            color=label.colour,
            alpha=label.opacity,
        )


def _patch(shape: Shape, to_pixels: Transform) -> PathPatch:
    points = [point for outline in shape.outlines for point in outline]
    codes = [
        Path.LINETO if index else Path.MOVETO
        for outline in shape.outlines
        for index in range(len(outline))
    ]
    return PathPatch(
        Path(points, codes),
        transform=to_pixels,
        color=shape.colour,
        alpha=shape.opacity,
        fill=not shape.line_width,
        linewidth=shape.line_width,
        linestyle=(0, (4, 4)) if shape.is_dashed else "solid",
        capstyle="round",
        joinstyle="round",
    )
