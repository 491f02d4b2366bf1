"""Draws horizontal bars that need neither an axis nor a legend.

    bar_drawing("Latency", [Bar("One server", 4.2, "4.2 ms", colour, (3.7, 5.0))])

Each bar starts at zero, below its label, and ends in its value as text.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from chandlery.bench.report.drawing import Drawing
from chandlery.bench.report.plot import (
    BOLD_WIDTH_RATIO,
    INK,
    SOFT_TEXT_OPACITY,
    Canvas,
    Label,
    Shape,
    rectangle,
    text_width_px,
)

BARS_WIDTH_PX = 340
BAR_HEIGHT_PX = 14
GAP_PX = 5
ARROW_TIP_PX = 8


@dataclass(frozen=True, slots=True)
class Bar:
    """One labelled figure. Without a `value`, only its `text` is shown."""

    label: str
    value: float | None
    text: str
    colour: str
    spread: tuple[float, float] | None = None
    is_lower_bound: bool = False
    """Whether the true value may be higher. The bar then ends in an arrow tip."""
    is_endless: bool = False
    """Whether the figure has no end, as a downtime without recovery. The bar is then a
    pale arrow that is longer than all others, and `value` is the part that was seen.
    """
    note: str = ""
    """A remark to the right of the label."""
    group: str = ""
    """The heading above consecutive bars."""
    target: str = ""
    """The name of the target whose figure this is."""
    hollow_part: float = 0.0
    """The first part of `value`, which is drawn as an outline."""
    is_secondary: bool = False
    """Whether this is a second figure of the bar above, drawn paler and unlabelled."""

    @property
    def extent(self) -> float:
        """The highest value that is drawn to scale."""
        if self.value is None or self.is_endless:
            return 0.0
        return max(self.value, self.spread[1]) if self.spread else self.value


def bar_drawing(title: str, bars: Sequence[Bar]) -> Drawing:
    """Return a drawing of bars. The title is not shown in a web page."""
    return Drawing(title, [[bar_canvas(bars)]])


def bar_canvas(
    bars: Sequence[Bar],
    heading: str = "",
    width_px: float = BARS_WIDTH_PX,
    scaled_with: Sequence[Bar] = (),
) -> Canvas:
    """Draw bars, on a scale that also fits the bars of `scaled_with`."""
    scales = (_largest_scale(bar, width_px) for bar in [*bars, *scaled_with])
    px_per_unit = min(filter(None, scales), default=0.0)
    canvas = Canvas(width_px, 1)
    if heading:
        canvas.append_text(heading, is_bold=True)
        canvas.height_px += GAP_PX
    group = ""
    for bar in bars:
        if bar.group != group:
            group = bar.group
            _append_group_heading(canvas, bar)
        if bar.is_secondary:
            canvas.height_px -= GAP_PX
        else:
            _append_label(canvas, bar)
        _append_bar(canvas, bar, px_per_unit)
        canvas.height_px += GAP_PX
    return canvas


def _largest_scale(bar: Bar, width_px: float) -> float | None:
    """Return the pixels per unit at which a bar just fits, or None if any will do."""
    if bar.is_endless and bar.value:
        return (width_px - ARROW_TIP_PX) / bar.value
    if not bar.extent:
        return None
    return max(width_px - _text_space_px(bar) - 1, width_px / 3) / bar.extent


def _text_space_px(bar: Bar) -> float:
    tip = ARROW_TIP_PX if bar.is_lower_bound else 0
    return tip + GAP_PX + text_width_px(bar.text) * BOLD_WIDTH_RATIO


def _append_group_heading(canvas: Canvas, bar: Bar) -> None:
    canvas.height_px += GAP_PX
    canvas.append_text(bar.group, is_bold=True, opacity=SOFT_TEXT_OPACITY)
    y = canvas.height_px + 1
    canvas.shapes.append(Shape([[(0, y), (canvas.width_px, y)]], bar.colour, 0.7))
    canvas.height_px += GAP_PX


def _append_label(canvas: Canvas, bar: Bar) -> None:
    canvas.append_text(bar.label)
    if text_width_px(bar.label + bar.note) > canvas.width_px:
        canvas.append_text(bar.note, opacity=SOFT_TEXT_OPACITY)
    elif bar.note:
        at = (canvas.width_px, canvas.height_px - 3)
        canvas.labels.append(Label(at, bar.note, "right", opacity=SOFT_TEXT_OPACITY))


def _append_bar(canvas: Canvas, bar: Bar, px_per_unit: float) -> None:
    if bar.value is None and not bar.is_endless:
        canvas.append_text(bar.text, is_bold=True, opacity=SOFT_TEXT_OPACITY)
        return
    top = canvas.height_px + 1
    middle = top + BAR_HEIGHT_PX / 2
    canvas.height_px = top + BAR_HEIGHT_PX
    if bar.is_endless:
        length = canvas.width_px - ARROW_TIP_PX
    else:
        # A sliver remains of a bar of no length, to show its colour.
        length = max((bar.value or 0) * px_per_unit, 1.5)
    hollow_px = bar.hollow_part * px_per_unit
    if hollow_px:
        frame = rectangle(0.6, hollow_px, top + 0.6, canvas.height_px - 0.6)
        canvas.shapes.append(Shape([[*frame, frame[0]]], bar.colour, 1.2))
    outline = rectangle(hollow_px, length, top, canvas.height_px)
    if bar.is_lower_bound or bar.is_endless:
        outline.insert(2, (length + ARROW_TIP_PX, middle))
    opacity = 0.4 if bar.is_endless or bar.is_secondary else 1
    canvas.shapes.append(Shape([outline], bar.colour, opacity=opacity))
    if bar.extent and bar.spread and bar.spread[0] < bar.spread[1]:
        ends = [value * px_per_unit for value in bar.spread]
        caps = [[(x, middle - 3), (x, middle + 3)] for x in ends]
        canvas.shapes.append(Shape([[(x, middle) for x in ends], *caps], INK, 1.2))
    end = bar.extent * px_per_unit
    if end + _text_space_px(bar) > canvas.width_px:
        canvas.append_text(bar.text, is_bold=True)
    else:
        x = end + GAP_PX + (ARROW_TIP_PX if bar.is_lower_bound else 0)
        canvas.labels.append(Label((x, middle + 4), bar.text, is_bold=True))
