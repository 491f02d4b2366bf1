"""Describes plots as plain data, which `svg.py` renders with matplotlib.

plot = Plot(linear_axis("seconds", [10]), linear_axis("orders/s", [40]))
plot.draw_line([(0, 30), (10, 40)], "#2E86C9", name="single")
Drawing("Throughput", [[plot]]).standalone_svg()
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from unicodedata import east_asian_width

from chandlery.bench.workload.wording import replace_control_characters

GREY = "#888888"
INK = "#1b1e23"
"""The colour of text. In SVG it becomes `currentColor`, which follows the theme."""
SVG_WIDTH_PX = 440
"""Drawings are narrow, so that their text remains legible when scaled to a phone."""
FONT_SIZE_PX = 12
LINE_HEIGHT_PX = 15
BOLD_WIDTH_RATIO = 1.15
SOFT_TEXT_OPACITY = 0.72
TICK_COUNT = 5
Point = tuple[float, float]


@dataclass(frozen=True, slots=True)
class Axis:
    """One axis. Without `ticks`, matplotlib chooses them."""

    title: str
    low: float
    high: float
    ticks: Sequence[tuple[float, str]] | None = None
    is_log: bool = False


def linear_axis(title: str, values: Iterable[float], low: float = 0.0) -> Axis:
    """Return a linear axis from `low` to just above the largest value."""
    span = max(values, default=low) - low
    return Axis(title, low, low + (span * 1.05 if span > 0 else 1.0))


def logarithmic_axis(title: str, values: Iterable[float]) -> Axis:
    """Return a logarithmic axis around the positive values."""
    positive = [value for value in values if value > 0] or [1.0, 10.0]
    return Axis(title, min(positive) / 1.3, max(positive) * 1.3, is_log=True)


@dataclass(frozen=True, slots=True)
class Shape:
    """Outlines of one style. They are filled if `line_width` is 0."""

    outlines: Sequence[Sequence[Point]]
    colour: str
    line_width: float = 0
    opacity: float = 1
    is_dashed: bool = False


@dataclass(frozen=True, slots=True)
class Label:
    """One line of text, whose baseline is `rise_px` above the point `at`."""

    at: Point
    text: str
    alignment: str = "left"
    rise_px: float = 0
    size_px: float = FONT_SIZE_PX
    is_bold: bool = False
    colour: str = INK
    opacity: float = 1


class Canvas:
    """Shapes and labels without axes, in pixels from the top left corner."""

    def __init__(self, width_px: float, height_px: float = 0) -> None:
        self.width_px = width_px
        self.height_px = height_px
        self.shapes: list[Shape] = []
        self.labels: list[Label] = []

    def append_text(self, text: str, is_bold: bool = False, opacity: float = 1) -> None:
        """Add wrapped text at the bottom, and grow the canvas to hold it."""
        for line in wrap_text(
            text, self.width_px / (BOLD_WIDTH_RATIO if is_bold else 1)
        ):
            self.height_px += LINE_HEIGHT_PX
            at = (0, self.height_px - 3)
            self.labels.append(Label(at, line, is_bold=is_bold, opacity=opacity))

    def draw_dots(
        self, points: Sequence[Point], colour: str, size: float, opacity: float = 1
    ) -> None:
        """Draw dots, as lines of no length with round ends. Thousands of them then make
        one SVG element.
        """
        self.shapes.append(Shape([[p, p] for p in points], colour, size, opacity))


class Plot(Canvas):
    """Shapes and labels in the units of a pair of axes."""

    def __init__(self, x: Axis, y: Axis, height_px: int = 200) -> None:
        super().__init__(SVG_WIDTH_PX, height_px)
        self.x = x
        self.y = y
        self.line_names: list[Label] = []

    def draw_line(
        self,
        points: Sequence[Point],
        colour: str,
        dots: float = 0,
        dashed: bool = False,
        name: str = "",
    ) -> None:
        """Connect the points, and mark them with dots of the size `dots`. The line's
        `name` appears to its right, in place of a legend.
        """
        if not points:
            return
        width = 1.2 if dashed else 2
        self.shapes.append(Shape([points], colour, width, is_dashed=dashed))
        if dots or len(points) == 1:
            self.draw_dots(points, colour, dots or 4)
        if name:
            self.line_names.append(Label(max(points), name))

    def draw_vertical_line(
        self, at: float, low: float, high: float, colour: str
    ) -> None:
        """Draw a vertical line."""
        self.shapes.append(Shape([[(at, low), (at, high)]], colour, 1.5))

    def draw_horizontal_line(self, value: float, label: str = "") -> None:
        """Draw a dashed line across the plot, with a label above it."""
        ends = [(self.x.low, value), (self.x.high, value)]
        self.shapes.append(Shape([ends], INK, 0.5, is_dashed=True))
        self.labels.append(Label(ends[0], label, rise_px=4, opacity=SOFT_TEXT_OPACITY))

    def draw_cross(self, at: Point, colour: str) -> None:
        """Mark a point with a cross."""
        cross = "\N{MULTIPLICATION SIGN}"
        self.labels.append(
            Label(at, cross, "center", rise_px=-8, size_px=24, colour=colour)
        )


def rectangle(left: float, right: float, low: float, high: float) -> list[Point]:
    """Return the outline of a rectangle."""
    return [(left, low), (right, low), (right, high), (left, high)]


def text_width_px(text: str) -> float:
    """Estimate a text's width in a wide font. The browser picks the actual one."""
    return FONT_SIZE_PX * sum(map(_character_width_em, text))


def _character_width_em(character: str) -> float:
    if character in "mwMW%@+=<>" or east_asian_width(character) in ("W", "F"):
        return 1.0
    if character in " .,:;·()/-fijlrt":
        return 0.35
    return 0.61 if character.islower() else 0.67


def wrap_text(text: str, width_px: float) -> list[str]:
    """Break text into lines, after spaces and hyphens where that is possible."""
    lines = [""]
    for word in re.split(r"(?<=[ -])", replace_control_characters(text)):
        pieces = [word] if text_width_px(word.rstrip()) <= width_px else [*word]
        for piece in pieces:
            if text_width_px((lines[-1] + piece).rstrip()) > width_px:
                lines.append("")
            lines[-1] += piece
    return [line.strip() for line in lines if line.strip()]
