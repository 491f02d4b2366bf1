"""Draws horizontal bars that need neither an axis nor a legend.

    bar_canvas([Bar("One server", 4.2, "4.2 ms", colour, (3.7, 5.0))])

Each bar starts at zero, below its label, and ends in its value as text.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from chandlery.bench.report.plot import (
    BOLD_WIDTH_RATIO,
    INK,
    SOFT_TEXT_OPACITY,
    SVG_WIDTH_PX,
    Canvas,
    Label,
    Shape,
    rectangle,
    text_width_px,
)

BAR_HEIGHT_PX = 14
GAP_PX = 5
SQUARES_WIDTH_PX = 140


@dataclass(frozen=True, slots=True)
class Bar:
    """One labelled figure. Without a `value`, only its `text` is shown."""

    label: str
    value: float | None
    text: str
    colour: str
    spread: tuple[float, float] | None = None

    @property
    def extent(self) -> float:
        """The highest value that is drawn."""
        return max((self.value or 0.0, *(self.spread or ())))


def bar_canvas(
    bars: Sequence[Bar], heading: str = "", scaled_with: Sequence[Bar] = ()
) -> Canvas:
    """Draw bars, on a scale that also fits the bars of `scaled_with`."""
    px_per_unit = _largest_scale([*bars, *scaled_with], SVG_WIDTH_PX)
    canvas = Canvas(SVG_WIDTH_PX, 1)
    canvas.append_text(heading, is_bold=True)
    for bar in bars:
        canvas.height_px += GAP_PX
        canvas.append_text(bar.label)
        _append_bar(canvas, bar, px_per_unit)
    return canvas


def checked_bars_canvas(
    headings: tuple[str, str], rows: Sequence[tuple[Sequence[bool], Bar]]
) -> Canvas:
    """Draw bars, each to the right of a row of squares that are filled or hollow."""
    step = min(BAR_HEIGHT_PX + GAP_PX, SQUARES_WIDTH_PX / (len(rows[0][0]) + 1))
    width = SVG_WIDTH_PX - SQUARES_WIDTH_PX
    px_per_unit = _largest_scale([bar for _, bar in rows], width)
    canvas = Canvas(SVG_WIDTH_PX, BAR_HEIGHT_PX)
    for x, heading in zip((0, SQUARES_WIDTH_PX), headings, strict=True):
        canvas.labels.append(Label((x, 10), heading, opacity=SOFT_TEXT_OPACITY))
    for checks, bar in rows:
        canvas.height_px += 2 * GAP_PX
        canvas.append_text(bar.label)
        top = canvas.height_px + 1
        for index, is_filled in enumerate(checks):
            left = index * step
            box = rectangle(left, left + 0.75 * step, top, top + BAR_HEIGHT_PX)
            canvas.shapes.append(
                Shape([box + box[:1]], bar.colour, float(not is_filled))
            )
        _append_bar(canvas, bar, px_per_unit, SQUARES_WIDTH_PX)
    return canvas


def _largest_scale(bars: Sequence[Bar], width_px: float) -> float:
    """Return the pixels per unit at which every bar fits, with its text."""
    scales = (
        (width_px - GAP_PX - 1 - text_width_px(bar.text) * BOLD_WIDTH_RATIO)
        / bar.extent
        for bar in bars
        if bar.extent
    )
    return min(scales, default=0.0)


def _append_bar(canvas: Canvas, bar: Bar, px_per_unit: float, left: float = 0) -> None:
    if bar.value is None:
        canvas.append_text(bar.text, is_bold=True, opacity=SOFT_TEXT_OPACITY)
        return
    top = canvas.height_px + 1
    middle = top + BAR_HEIGHT_PX / 2
    canvas.height_px = top + BAR_HEIGHT_PX
    # A sliver remains of a bar of no length, to show its colour.
    length = max(bar.value * px_per_unit, 1.5)
    canvas.shapes.append(
        Shape([rectangle(left, left + length, top, canvas.height_px)], bar.colour)
    )
    if bar.spread and bar.spread[0] < bar.spread[1]:
        ends = [left + value * px_per_unit for value in bar.spread]
        caps = [[(x, middle - 3), (x, middle + 3)] for x in ends]
        canvas.shapes.append(Shape([[(x, middle) for x in ends], *caps], INK, 1.2))
    x = left + bar.extent * px_per_unit + GAP_PX
    canvas.labels.append(Label((x, middle + 4), bar.text, is_bold=True))
