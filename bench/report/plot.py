"""Draws plots as SVG, either inline in a web page or as standalone files.

Plots fit any width and follow the reader's light or dark theme, without JavaScript.
Shapes are drawn in an inner `<svg>` element that stretches to fit. Text is drawn in the
outer element, so that it is not distorted.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from html import escape

GREY = "#888888"
SVG_WIDTH_PX = 720
SVG_STYLE = (
    "svg{font:12px system-ui,sans-serif;color:#1b1e23;fill:currentColor;"
    "overflow:visible}path{fill:none;vector-effect:non-scaling-stroke}"
    ".grid{stroke:#8884}.paper{fill:#fff}@media(prefers-color-scheme:dark){"
    "svg{color:#e6e8eb}.paper{fill:#14171b}}"
)
TICK_COUNT = 6
Point = tuple[float, float]


@dataclass(frozen=True, slots=True)
class Axis:
    """One axis, with its range and its labelled ticks."""

    title: str
    low: float
    high: float
    ticks: Sequence[tuple[float, str]]
    is_log: bool = False

    def position_percent(self, value: float) -> float:
        """Return a value's position along the axis, in percent."""
        if self.is_log:
            log_range = math.log(self.high / self.low)
            return 100 * math.log(max(value, self.low) / self.low) / log_range
        return 100 * (value - self.low) / (self.high - self.low)


def linear_axis(title: str, values: Iterable[float], low: float | None = 0.0) -> Axis:
    """Return a linear axis for `values`, with ticks at round numbers. The axis starts
    at `low`, or at the smallest value if `low` is None.
    """
    all_values = [*values] or [0.0, 1.0]
    low = min(all_values) if low is None else low
    high = max(all_values)
    high = high + (high - low or 1.0) * 0.05
    raw_step = (high - low) / TICK_COUNT
    power = 10 ** math.floor(math.log10(raw_step))
    step = next(size * power for size in (1, 2, 5, 10) if size * power >= raw_step)
    first = math.ceil(low / step)
    last = math.floor(high / step)
    tick_values = [step * count for count in range(first, last + 1)]
    return Axis(title, low, high, [(tick, f"{tick:,.6g}") for tick in tick_values])


def logarithmic_axis(title: str, values: Iterable[float]) -> Axis:
    """Return a logarithmic axis for `values`, labelled with plain numbers such as
    1,000.
    """
    positive = [value for value in values if value > 0] or [1.0, 10.0]
    low = min(positive) / 1.3
    high = max(positive) * 1.3
    digits = (1, 2, 5) if high / low < 500 else (1,)
    powers = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    tick_values = [digit * 10.0**power for power in powers for digit in digits]
    ticks = [(tick, f"{tick:,g}") for tick in tick_values if low <= tick <= high]
    return Axis(title, low, high, ticks, is_log=True)


class Plot:
    """A pair of axes and the shapes drawn on them."""

    def __init__(self, x: Axis, y: Axis, height_px: int = 330) -> None:
        self._x_axis = x
        self._y_axis = y
        self.y_min = y.low
        self.y_max = y.high
        self.height_px = height_px
        self._shapes: list[str] = []
        self._labels: list[str] = []

    def draw_line(
        self,
        points: Sequence[Point],
        colour: str,
        dots: float = 0,
        dashed: bool = False,
    ) -> None:
        """Connect the points with a line. If `dots` is not 0, also draw a dot of that
        size at each point.
        """
        path = "L".join(map(self._svg_coordinates, points))
        style = (
            'stroke-width="1.5" stroke-dasharray="5 4"'
            if dashed
            else 'stroke-width="2"'
        )
        if path:
            self._add_path(f"M{path}", f'stroke="{colour}" {style}')
        if dots:
            self.draw_dots(points, colour, dots)

    def draw_dots(
        self, points: Sequence[Point], colour: str, size: float, opacity: float = 1
    ) -> None:
        """Draw a dot at each point, all in one SVG path."""
        path = "".join(f"M{self._svg_coordinates(point)}h0" for point in points)
        style = f'stroke="{colour}" stroke-width="{size}" stroke-linecap="round"'
        if path:
            self._add_path(path, f'{style} opacity="{opacity}"')

    def draw_box(
        self,
        left: Point,
        right: Point,
        colour: str,
        opacity: float = 1,
        words: str = "",
    ) -> None:
        """Draw a rectangle between two corners, with `words` as its tooltip."""
        x0, x1 = sorted(
            self._x_axis.position_percent(point[0]) for point in (left, right)
        )
        y0, y1 = sorted(
            100 - self._y_axis.position_percent(point[1]) for point in (left, right)
        )
        size = f'width="{x1 - x0:.2f}" height="{y1 - y0:.2f}"'
        self._shapes.append(
            f'<rect x="{x0:.2f}" y="{y0:.2f}" {size} fill="{colour}" '
            f'opacity="{opacity}"><title>{escape(words)}</title></rect>'
        )

    def draw_vertical_line(
        self, at: float, low: float, high: float, colour: str
    ) -> None:
        """Draw a vertical line."""
        ends = [self._svg_coordinates((at, low)), self._svg_coordinates((at, high))]
        self._add_path(f"M{ends[0]}L{ends[1]}", f'stroke="{colour}" stroke-width="1.5"')

    def draw_horizontal_line(self, value: float, label: str = "") -> None:
        """Draw a dotted horizontal line with a label."""
        y = 100 - self._y_axis.position_percent(value)
        self._add_path(
            f"M0 {y:.2f}H100", 'stroke="currentColor" stroke-dasharray="2 3"'
        )
        self._labels.append(_svg_text(label, 0, y, "start", dx=4, dy=-4))

    def draw_cross(self, at: Point, colour: str) -> None:
        """Mark a point with a cross."""
        x = self._x_axis.position_percent(at[0])
        y = 100 - self._y_axis.position_percent(at[1])
        self._labels.append(
            f'<svg x="{x:.2f}%" y="{y:.2f}%" overflow="visible"><path '
            f'd="M-5 -5L5 5M-5 5L5 -5" stroke="{colour}" stroke-width="2"/></svg>'
        )

    def draw_text_label(
        self, at: Point, text: str, anchor: str = "start", dy: float = 0
    ) -> None:
        """Draw a text label at a point."""
        x = self._x_axis.position_percent(at[0])
        y = 100 - self._y_axis.position_percent(at[1])
        self._labels.append(_svg_text(text, x, y, anchor, dy=dy))

    def html(self, has_x: bool = True) -> str:
        """Return the plot with its axes, for a web page."""
        return (
            f'<div class="chart" style="height:{self.height_px}px">'
            f'<svg aria-hidden="true">{self.svg_elements(has_x)}</svg></div>'
        )

    def svg_elements(self, has_x: bool) -> str:
        """Return the plot's SVG elements, which scale to fill their parent."""
        grid = ""
        labels = list(self._labels)
        for value, text in self._y_axis.ticks:
            y = 100 - self._y_axis.position_percent(value)
            labels.append(_svg_text(text, 0, y, "end", dx=-6, dy=4))
            grid += f'<path class="grid" d="M0 {y:.2f}H100"/>'
        labels.append(_svg_text(self._y_axis.title, 0, 0, "start", dx=-46, dy=-10))
        if has_x:
            for value, text in self._x_axis.ticks:
                labels.append(
                    _svg_text(
                        text, self._x_axis.position_percent(value), 100, "middle", dy=16
                    )
                )
            labels.append(_svg_text(self._x_axis.title, 50, 100, "middle", dy=34))
        return (
            '<svg viewBox="0 0 100 100" preserveAspectRatio="none">'
            f"{grid}{''.join(self._shapes)}</svg>{''.join(labels)}"
        )

    def _svg_coordinates(self, point: Point) -> str:
        return (
            f"{self._x_axis.position_percent(point[0]):.2f} "
            f"{100 - self._y_axis.position_percent(point[1]):.2f}"
        )

    def _add_path(self, path: str, style: str) -> None:
        self._shapes.append(f'<path d="{path}" {style}/>')


def _svg_text(
    text: str, x: float, y: float, anchor: str, dx: float = 0, dy: float = 0
) -> str:
    position = f'x="{x:.2f}%" y="{y:.2f}%" dx="{dx:g}" dy="{dy:g}"'
    return text and f'<text {position} text-anchor="{anchor}">{escape(text)}</text>'


def stacked_plots_html(plots: Sequence[Plot], colours: Mapping[str, str]) -> str:
    """Return HTML for plots stacked vertically. Only the bottom plot shows the x
    axis.
    """
    return legend_html(colours) + "".join(p.html(has_x=p is plots[-1]) for p in plots)


def stacked_plots_svg(
    title: str, plots: Sequence[Plot], colours: Mapping[str, str]
) -> str:
    """Return a standalone SVG file with plots stacked vertically. Only the bottom plot
    shows the x axis.
    """
    parts = [
        f'<text x="12" y="22" font-size="14" font-weight="600">{escape(title)}</text>'
    ]
    left = 12
    top = 44 if colours else 26
    for name, colour in colours.items():
        width = 30 + 7 * len(name)
        if left + width > SVG_WIDTH_PX:
            left = 12
            top = top + 18
        parts.append(
            f'<circle cx="{left + 5}" cy="{top - 4}" r="5" fill="{colour}"/>'
            f'<text x="{left + 15}" y="{top}">{escape(name)}</text>'
        )
        left += width
    for plot in plots:
        size = f'width="{SVG_WIDTH_PX - 80}" height="{plot.height_px}"'
        content = plot.svg_elements(has_x=plot is plots[-1])
        parts.append(f'<svg x="58" y="{top + 32}" {size}>{content}</svg>')
        top += 32 + plot.height_px
    size = f'width="{SVG_WIDTH_PX}" height="{top + 46}"'
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} '
        f'viewBox="0 0 {SVG_WIDTH_PX} {top + 46}" role="img">'
        f"<title>{escape(title)}</title><style>{SVG_STYLE}</style>"
        f'<rect class="paper" {size}/>{"".join(parts)}</svg>\n'
    )


def legend_html(colours: Mapping[str, str]) -> str:
    """Return the HTML legend for a mapping of names to colours."""
    parts = (
        f'<span><i style="background:{colour}"></i>{escape(name)}</span>'
        for name, colour in colours.items()
    )
    return f'<p class="legend">{"".join(parts)}</p>' if colours else ""
