"""The charts of a report, drawn as SVG once: they fit any width and follow the reader's
light or dark theme without a script. Each has its figures as a table.

Shapes lie in an inner picture that is stretched, words and marks in the outer one. A
target keeps one colour throughout the report.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from html import escape

from chandlery.bench.analysis.run import (
    BY_NAME,
    RunResult,
    TargetResult,
    interval_of,
    pooled,
    values_of,
)
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.document import NOT_AVAILABLE, Chart, Table, milliseconds, number

# Distinct for colour-blind readers on white and on near-black (after Okabe and Ito).
PALETTE = ("#2E86C9", "#E69F00", "#009E73", "#CC79A7", "#56B4E9", "#D55E00")
HIT, GREY = "#D55E00", "#888888"
OUTCOME_COLOURS = {"failed": HIT, "unknown": "#CC79A7"}
NINES = (0.5, 0.9, 0.99, 0.999, 0.9999)
TICKS = 6
BEFORE_S, AFTER_S = 10, 45
"""Seconds before and after the first fault that the first chart shows."""
Point = tuple[float, float]


@dataclass(frozen=True, slots=True)
class Axis:
    """One axis: its ends, and where it has which words."""

    title: str
    low: float
    high: float
    ticks: Sequence[tuple[float, str]]
    is_log: bool = False

    def at(self, value: float) -> float:
        """The place of a value, in percent."""
        if self.is_log:
            whole = math.log(self.high / self.low)
            return 100 * math.log(max(value, self.low) / self.low) / whole
        return 100 * (value - self.low) / (self.high - self.low)


def linear(title: str, values: Iterable[float], low: float | None = 0.0) -> Axis:
    """An axis with ticks at round numbers; `low` None begins with the lowest value."""
    found = [*values] or [0.0, 1.0]
    low = min(found) if low is None else low
    high = max(found)
    high = high + (high - low or 1.0) * 0.05
    rough = (high - low) / TICKS
    power = 10 ** math.floor(math.log10(rough))
    step = next(size * power for size in (1, 2, 5, 10) if size * power >= rough)
    first, last = math.ceil(low / step), math.floor(high / step)
    places = [step * count for count in range(first, last + 1)]
    return Axis(title, low, high, [(at, f"{at:,.6g}") for at in places])


def logarithmic(title: str, values: Iterable[float]) -> Axis:
    """An axis with tick labels written in full."""
    found = [value for value in values if value > 0] or [1.0, 10.0]
    low, high = min(found) / 1.3, max(found) * 1.3
    digits = (1, 2, 5) if high / low < 500 else (1,)
    powers = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    places = [digit * 10.0**power for power in powers for digit in digits]
    ticks = [(at, f"{at:,g}") for at in places if low <= at <= high]
    return Axis(title, low, high, ticks, is_log=True)


def named(title: str, names: Sequence[str]) -> Axis:
    """An axis with one place for each name."""
    ticks = [(place + 0.5, name) for place, name in enumerate(names)]
    return Axis(title, 0, len(names), ticks)


class Plot:
    """One pair of axes, and what is drawn between them."""

    def __init__(self, x: Axis, y: Axis, height_px: int = 330) -> None:
        self._x, self._y = x, y
        self.bottom, self.top = y.low, y.high
        self._height_px = height_px
        self._shapes: list[str] = []
        self._words: list[str] = []

    def line(self, points: Sequence[Point], colour: str, dots: float = 0) -> None:
        """Points joined by a line, on request with a dot each."""
        path = "L".join(map(self._place, points))
        if path:
            self._path(f"M{path}", f'stroke="{colour}" stroke-width="2"')
        if dots:
            self.dots(points, colour, dots)

    def dots(
        self, points: Sequence[Point], colour: str, size: float, opacity: float = 1
    ) -> None:
        """A dot for each point, however many there are."""
        path = "".join(f"M{self._place(point)}h0" for point in points)
        look = f'stroke="{colour}" stroke-width="{size}" stroke-linecap="round"'
        if path:
            self._path(path, f'{look} opacity="{opacity}"')

    def box(
        self,
        left: Point,
        right: Point,
        colour: str,
        opacity: float = 1,
        words: str = "",
    ) -> None:
        """A bar or a band between two corners, with words for the pointer."""
        x0, x1 = sorted(self._x.at(point[0]) for point in (left, right))
        y0, y1 = sorted(100 - self._y.at(point[1]) for point in (left, right))
        size = f'width="{x1 - x0:.2f}" height="{y1 - y0:.2f}"'
        self._shapes.append(
            f'<rect x="{x0:.2f}" y="{y0:.2f}" {size} fill="{colour}" '
            f'opacity="{opacity}"><title>{escape(words)}</title></rect>'
        )

    def upright(self, at: float, low: float, high: float, colour: str) -> None:
        """An upright line."""
        ends = [self._place((at, low)), self._place((at, high))]
        self._path(f"M{ends[0]}L{ends[1]}", f'stroke="{colour}" stroke-width="1.5"')

    def level(self, value: float) -> None:
        """A dotted line across."""
        y = f"{100 - self._y.at(value):.2f}"
        look = f'stroke="{GREY}" stroke-dasharray="2 4"'
        self._path(f"M0 {y}H100", look)

    def word(self, at: Point, text: str, anchor: str = "start", dy: float = 0) -> None:
        """Words beside a point."""
        x, y = self._x.at(at[0]), 100 - self._y.at(at[1])
        self._text(text, x, y, anchor, dy=dy)

    def html(self, has_x: bool = True) -> str:
        """The plot with its axes."""
        for value, text in self._y.ticks:
            y = 100 - self._y.at(value)
            self._text(text, 0, y, "end", dx=-6, dy=4)
            self._shapes.insert(0, f'<path class="grid" d="M0 {y:.2f}H100"/>')
        if self._y.title:
            self._text(self._y.title, 0, 0, "start", dx=-46, dy=-10)
        for value, text in self._x.ticks if has_x else ():
            self._text(text, self._x.at(value), 100, "middle", dy=16)
        if has_x:
            self._text(self._x.title, 50, 100, "middle", dy=36)
        return (
            f'<div class="chart" style="height:{self._height_px}px">'
            '<svg aria-hidden="true">'
            '<svg viewBox="0 0 100 100" preserveAspectRatio="none">'
            f"{''.join(self._shapes)}</svg>{''.join(self._words)}</svg></div>"
        )

    def _place(self, point: Point) -> str:
        return f"{self._x.at(point[0]):.2f} {100 - self._y.at(point[1]):.2f}"

    def _path(self, path: str, look: str) -> None:
        self._shapes.append(f'<path d="{path}" {look}/>')

    def _text(
        self, text: str, x: float, y: float, anchor: str, dx: float = 0, dy: float = 0
    ) -> None:
        place = f'x="{x:.2f}%" y="{y:.2f}%" dx="{dx:g}" dy="{dy:g}"'
        self._words.append(
            f'<text {place} text-anchor="{anchor}">{escape(text)}</text>'
        )


def legend(colours: Mapping[str, str]) -> str:
    """Which colour is what."""
    parts = (
        f'<span><i style="background:{colour}"></i>{escape(name)}</span>'
        for name, colour in colours.items()
    )
    return f'<p class="legend">{"".join(parts)}</p>'


def colours_of(result: RunResult) -> dict[str, str]:
    """The colour of each target that was measured."""
    names = [target.name for target in result.targets]
    measured = {target.name for target in result.measured}
    return {
        name: PALETTE[place % len(PALETTE)]
        for place, name in enumerate(names)
        if name in measured
    }


def percentile_chart(result: RunResult, operation: str, load: str, title: str) -> Chart:
    """Latency by percentile on a logarithmic "nines" axis, up to the highest percentile
    that each sample size supports."""
    curves = {
        target.name: pooled(target.at(load) or [target.shown], operation).curve
        for target in result.measured
    }
    told = [(name, q, ms) for name, curve in curves.items() for q, ms in curve]
    nines = [(_nines(nine), f"{nine * 100:g} %") for nine in NINES]
    far = max((_nines(q) for _, q, _ in told), default=1.0) * 1.03
    ticks = [tick for tick in nines if tick[0] <= far]
    plot = Plot(
        Axis("share of operations", 0, far, ticks),
        logarithmic("latency, ms (log)", (ms for *_, ms in told)),
    )
    colours = colours_of(result)
    for name, curve in curves.items():
        plot.line([(_nines(q), ms) for q, ms in curve], colours[name], dots=6)
    return Chart(
        title,
        "From the intended start to the acknowledgement, in the undisturbed baseline; "
        "several trials are merged without loss. A line ends where fewer than ten "
        "samples lie beyond it.",
        legend(colours) + plot.html(),
        Table(
            ("target", "share", "within, ms"),
            [[name, f"{q * 100:g} %", number(ms)] for name, q, ms in told],
        ),
    )


def _nines(quantile: float) -> float:
    return -math.log10(1 - quantile)


def cost_chart(result: RunResult) -> Chart:
    """CPU milliseconds per order, by component."""
    first = result.load_names[0]
    costs = {t.name: (t.at(first) or [t.shown])[0].cost for t in result.measured}
    known = {name: cost for name, cost in costs.items() if cost is not None}
    sums = [cost.cpu_ms_per_order or 0.0 for cost in known.values()]
    plot = Plot(
        linear("CPU ms for one order, all components", sums),
        Axis("", 0, max(1, len(known)), ()),
        56 * max(1, len(known)),
    )
    roles: dict[str, str] = {}
    rows = []
    for place, (name, cost) in enumerate(known.items()):
        top, reached = len(known) - place, 0.0
        for part in cost.components:
            colour = roles.setdefault(part.role, PALETTE[len(roles) % len(PALETTE)])
            value = part.cpu_ms_per_order or 0.0
            ends = (reached, top - 0.45), (reached + value, top - 0.95)
            plot.box(*ends, colour, words=f"{part.name}: {number(value)} ms")
            reached += value
            figures = part.cpu_s, part.cpu_ms_per_order, part.written_bytes_per_order
            told = [*map(number, figures), number(part.rss_bytes / 1e6)]
            rows.append([name, part.name, part.role, *told])
        plot.word((0, top - 0.45), name, dy=-5)
    return Chart(
        "CPU an order takes",
        "CPU seconds of every component in the baseline of the first trial at the "
        f"{first} load, by its operating system, "
        "divided by the orders that became final in it. Browsing is included: it is "
        "part of selling.",
        legend(roles) + plot.html(),
        Table(
            (
                *("target", "component", "role", "CPU s", "CPU ms/order"),
                *("bytes written/order", "memory, MB"),
            ),
            rows,
        ),
    )


def timeline_chart(
    result: RunResult, target: TargetResult, trial: TrialResult
) -> Chart:
    """Order latency and completed orders over the whole load, with faults marked."""
    colour = colours_of(result)[target.name]
    ends = Axis("", 0, trial.load_s, ())
    counts = [count for _, count in trial.goodput_per_second]
    x = linear("seconds since the start of the load", [trial.load_s / 1.05])
    above = Plot(
        ends,
        logarithmic("order latency, ms (log)", (ms for _, ms, _ in trial.order_points)),
        230,
    )
    below = Plot(x, linear("orders/s", counts), 110)
    _mark_phases(result, trial, above)
    seen = {}
    for outcome, its_colour in {"ok": colour, **OUTCOME_COLOURS}.items():
        points = [(at, ms) for at, ms, how in trial.order_points if how == outcome]
        if points:
            seen["acknowledged" if outcome == "ok" else outcome] = its_colour
            size = 4 if outcome == "ok" else 7
            above.dots(points, its_colour, size, 0.7)
    for second, count in trial.goodput_per_second:
        below.box((second + 0.05, 0), (second + 0.95, count), colour, 0.55)
    if trial.blocks is not None:
        seen["final blocks"] = GREY
        high = max(counts, default=1) * 0.08
        for at_s in trial.blocks.final_s:
            below.upright(at_s, 0, high, GREY)
    return Chart(
        f"{target.name}: through the fault, {trial.load_name} load",
        "Each point is one order at the moment it should have begun; below, orders "
        "that became final in each second. Shaded: the component was down.",
        legend(seen) + above.html(has_x=False) + below.html(),
        Table(
            (
                *("second", "orders final", "orders begun"),
                *("of these not served", "slowest, ms"),
            ),
            [[str(s), str(n), *_second(trial, s)] for s, n in trial.goodput_per_second],
        ),
    )


def _mark_phases(result: RunResult, trial: TrialResult, plot: Plot) -> None:
    """Shades the warm-up grey, and each fault red from injection to recovery."""
    top, warm_s = plot.top, result.scenario.phases.warmup_s
    plot.box((0, plot.bottom), (min(warm_s, trial.load_s), top), GREY, 0.12, "warm-up")
    for fault in trial.faults:
        if fault.asked_s is not None:
            end_s = fault.running_s or trial.load_s
            what = f"{fault.kind} {fault.component}"
            plot.box((fault.asked_s, plot.bottom), (end_s, top), HIT, 0.18, what)
            is_late = fault.asked_s > trial.load_s / 2
            plot.word((fault.asked_s, top), what, "end" if is_late else "start", -4)


def _second(trial: TrialResult, second: int) -> list[str]:
    points = [p for p in trial.order_points if second <= p[0] < second + 1]
    slowest = max((ms for _, ms, _ in points), default=None)
    unserved = sum(outcome != "ok" for _, _, outcome in points)
    return [str(len(points)), str(unserved), number(slowest)]


def fault_chart(result: RunResult) -> Chart | None:
    """Finished orders of all targets around the moment a component was hit."""
    courses: dict[str, list[Point]] = {}
    hits_s: dict[float, None] = {}
    for target in result.measured:
        trial = target.shown
        asked_s = [f.asked_s for f in trial.faults if f.asked_s is not None]
        if asked_s:
            hits_s.update((round(at_s - asked_s[0], 0), None) for at_s in asked_s)
            courses[target.name] = [
                (second - asked_s[0], count)
                for second, count in trial.goodput_per_second
                if -BEFORE_S <= second - asked_s[0] <= AFTER_S
            ]
    told = [(name, *point) for name, points in courses.items() for point in points]
    if not told:
        return None
    plot = Plot(
        linear(
            "seconds since a component was first hit", (s for _, s, _ in told), None
        ),
        linear("orders/s", (count for *_, count in told)),
        220,
    )
    colours = {name: colours_of(result)[name] for name in courses}
    for name, points in courses.items():
        plot.line(points, colours[name])
    for at_s in hits_s:
        if at_s <= AFTER_S:
            plot.upright(at_s, 0, plot.top, HIT)
    return Chart(
        "What a shopper sees when a part dies",
        "Orders that became final in each second, on one scale for all. Upright lines: "
        "a component was hit.",
        legend(colours) + plot.html(),
        Table(
            ("target", "seconds after", "orders/s"),
            [[name, number(at_s), f"{count:g}"] for name, at_s, count in told],
        ),
    )


def knee_chart(result: RunResult) -> Chart | None:
    """Throughput against latency through the search; None without a search."""
    searched = [target for target in result.targets if target.probes]
    if not searched:
        return None
    name = f"p{result.scenario.objective.order_quantile * 100:g}"
    limit = result.scenario.objective.order_latency_ms
    probes = [(target.name, probe) for target in searched for probe in target.probes]
    # A probe with too few samples for a percentile is only in the table.
    told = {
        target.name: sorted(
            (p.sessions_per_s, p.goodput_orders_per_s, p.order_quantile_ms, p.sustained)
            for p in target.probes
            if p.order_quantile_ms is not None
        )
        for target in searched
    }
    every = [point for points in told.values() for point in points]
    plot = Plot(
        linear("orders finished per second, on this box", (p[1] for p in every)),
        logarithmic(f"order latency {name}, ms (log)", [limit, *(p[2] for p in every)]),
    )
    plot.level(limit)
    names = [target.name for target in result.targets]
    colours = {n: PALETTE[names.index(n) % len(PALETTE)] for n in told}
    for who, points in told.items():
        plot.line([(x, y) for _, x, y, _ in points], colours[who], dots=9)
        refused = [(x, y) for _, x, y, is_sustained in points if not is_sustained]
        plot.dots(refused, "var(--paper)", 5)
    return Chart(
        "Throughput against latency",
        f"Each point is one rate held on one target: finished orders a second, and the "
        f"{name} of their latency. Filled: sustained. Open: refused. Dotted: the "
        f"objective of {milliseconds(limit)}.",
        legend(colours) + plot.html(),
        Table(
            (
                "target",
                "sessions/s",
                "orders/s",
                "order p50",
                f"order {name}",
                "sustained",
            ),
            [
                [
                    who,
                    number(probe.sessions_per_s),
                    number(probe.goodput_orders_per_s),
                    milliseconds(probe.order_p50_ms),
                    milliseconds(probe.order_quantile_ms),
                    "yes" if probe.sustained else "no",
                ]
                for who, probe in probes
            ],
        ),
    )


def interval_chart(result: RunResult, metric_name: str, title: str) -> Chart | None:
    """Medians of trials with their intervals, by load; None if none has one."""
    metric, loads = BY_NAME[metric_name], result.load_names
    known = [
        (target.name, load, found)
        for target in result.measured
        for load in loads
        if (found := interval_of(target.at(load), metric)) is not None
    ]
    if not known:
        return None
    plot = Plot(
        named("load", loads),
        linear(f"{metric.words}, {metric.unit}", (one.high for *_, one in known)),
    )
    colours = colours_of(result)
    width = 0.8 / len(colours)
    for name, load, one in known:
        left = loads.index(load) + 0.1 + width * [*colours].index(name)
        words = f"{name}: {number(one.median)} {metric.unit}"
        ends = (left, 0), (left + width * 0.95, one.median)
        plot.box(*ends, colours[name], 0.75, words)
        plot.upright(left + width / 2, one.low, one.high, "currentColor")
    intervals = {
        (n, load): f"[{number(i.low)}, {number(i.high)}]" for n, load, i in known
    }
    return Chart(
        title,
        "The median of the trials; whiskers are its rank interval. Loads that are a "
        "share of the knee are a share of each target's own.",
        legend(colours) + plot.html(),
        Table(
            ("target", "load", "trial", metric.unit, "interval of the median"),
            [
                [
                    *(target.name, load, str(count), number(value)),
                    intervals.get((target.name, load), NOT_AVAILABLE),
                ]
                for target in result.measured
                for load in loads
                for count, value in enumerate(values_of(target.at(load), metric), 1)
            ],
        ),
    )
