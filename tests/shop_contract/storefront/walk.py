"""A seeded random walk through the checkout, checked against the shop's own records.

Every design is used at most once per walk, so an order identifies the line that it came
from without relying on the page's bookkeeping.
"""

import random
import re
from collections import Counter
from dataclasses import dataclass, field
from itertools import product
from typing import Any, Protocol

from selenium.common.exceptions import WebDriverException
from selenium.webdriver import Chrome

from chandlery.common.timing import wait_until
from tests.shop_contract.storefront.persistent import SCENTS, SHAPES, SIZES, Candles

STEPS = 8
DEADLINE_S = 120.0
WEI_PER_CENT = 4 * 10**12
DESIGNS = list(product(*(range(len(names)) for names in (SHAPES, SIZES, SCENTS))))
Design = tuple[int, int, int]

HELPERS = """
const at = (css) => document.querySelector(css);
const all = (css) => [...document.querySelectorAll(css)];
const fill = (css, value) => {
  at(css).value = value;
  at(css).dispatchEvent(new Event("input", { bubbles: true }));
};
const choose = ([shape, size, scent, quantity]) => {
  for (const css of [`#shape-${shape}`, `#size-${size}`, `#scent-${scent}`])
    at(css).click();
  fill("#quantity", quantity);
};
"""
# This script opens a view, if given, and resolves once the page is idle. It gives null
# after a second, or if the document is about to be replaced.
READ = """
const [wanted] = arguments;
const read = () => {
  if (!at("#main")) return { view: "elsewhere", said: "" };
  at("dialog #yes")?.click(); // A tab cannot read the address that another has sent.
  const view = at("#main h1")?.dataset.view;
  const isIdle = !at("[aria-busy]") && at("#main").dataset.route === location.hash;
  if (!isIdle || ["closed", "failed"].includes(view)) return null;
  const lines = all("#basket li").map((line) => line.textContent);
  const page = { view, lines, said: at("#status").textContent, is_known: !!at("#who") };
  const isThanked = page.said.startsWith("Thank you");
  if (isThanked) at("#status .close").click();
  if (!wanted || view === wanted || isThanked) return page;
  location.hash = wanted;
};
const end = performance.now() + 1000;
return new Promise(function look(resolve) {
  const page = !window.isLeaving && document.readyState === "complete" && read();
  if (page || window.isLeaving || performance.now() > end) resolve(page || null);
  else setTimeout(look, 10, resolve);
});
"""
FORGET_LINES = """
for (const name of Object.keys(localStorage))
  if (name.startsWith("chandlery checkout")) localStorage.removeItem(name);
"""
# This script presses a pay button and returns what it offered. The page reloads after
# `delay` milliseconds, or with "answer" as soon as the shop responds.
PAY = """
const [css, delay] = arguments;
if (!at(`${css}:enabled`)?.checkVisibility()) return [];
fill("#address", "12 Tallow Lane");
const lines = all("#basket li:not([data-obstacle])").map((line) => line.textContent);
const shown = css === "#buy" ? [at("#price").textContent] : lines;
const reload = () => new Promise(() => location.reload());
if (delay === "answer") {
  const send = fetch;
  window.fetch = async (url, init) => {
    const answer = await send(url, init);
    const request = `${init?.method} ${url} ${init?.body}`;
    if (!/POST .api.(orders|batches)|eth_sendRaw/.test(request)) return answer;
    window.isLeaving = true;
    return reload();
  };
} else if (delay !== null) {
  window.isLeaving = true;
  setTimeout(reload, delay);
}
at(css).click();
return shown;
"""


@dataclass(frozen=True)
class Order:
    """An order as the shop has recorded it; `total` is in wei."""

    design: Design
    quantity: int
    total: int


class Backend(Protocol):
    """The owner's and operator's interface to one shop."""

    url: str

    def begin(self) -> None:
        """Start counting orders and money."""

    def sign_in(self, is_new: bool) -> str:
        """Return a script that signs the walk's customer in on the account view."""

    def sku(self, design: Design) -> tuple[int, int]:
        """Return the design's price and stock."""

    def change(self, design: Design, price: int, stock_change: int) -> None:
        """Set the price and adjust the stock."""

    def kill(self) -> None:
        """Kill the server that serves the page."""

    def revive(self) -> None:
        """Restart the server and wait until it responds."""

    def sales(self) -> tuple[list[Order], int]:
        """Return all orders and the total paid since `begin`."""


@dataclass
class Line:
    """Candles that the shopper chose."""

    candles: Candles
    totals: set[int] = field(default_factory=set)
    """The totals in cents that the page showed at each press of the pay button."""
    is_due: bool = False
    """Whether an order for this line must exist at the end."""

    @property
    def design(self) -> Design:
        return self.candles.shape, self.candles.size, self.candles.scent


def cents_in(text: str) -> int:
    (amount,) = re.findall(r"€([\d,]+\.\d\d)", text)
    return int(re.sub(r"\D", "", amount))


class Walk:
    """One customer with two tabs."""

    def __init__(self, backend: Backend, driver: Chrome, seed: int) -> None:
        """The browser's two windows stay open and signed in between walks."""
        self._backend, self._driver = backend, driver
        current = driver.current_window_handle
        self._tabs = sorted(driver.window_handles, key=lambda tab: tab != current)
        self._dice = random.Random(seed)
        self._unused = self._dice.sample(DESIGNS, len(DESIGNS))
        self._lines: list[Line] = []
        self._basket: list[Line] = []
        self._undo: dict[Design, tuple[int, int]] = {}
        self.log: list[str] = []
        self.counts: Counter[str] = Counter()

    def run(self) -> None:
        """Take random steps, pay for what is left, and compare with the shop."""
        steps = {
            **{self.add: 6, self.remove: 1, self.pay: 6, self.buy_one: 1},
            **{self.reload: 1, self.back: 1, self.second_tab: 2, self.sign_out: 0.5},
            **{self.price_change: 1, self.sell_out: 1},
        }
        self._backend.begin()
        self._js(FORGET_LINES)
        try:
            for step in self._dice.choices([*steps], [*steps.values()], k=STEPS):
                self._note(step.__name__)
                step()
        finally:
            self._backend.revive()
            for design, (price, stock) in self._undo.items():
                self._backend.change(design, price, stock)
        self._finish()
        self._check()

    def add(self) -> None:
        self._show("design")
        line = self._new_line()
        script = """
            choose(arguments[0]);
            if (at("#add").disabled) return false;
            at("#add").click();
            return true;
        """
        if self._js(script, [*line.design, line.candles.quantity]):
            self._basket.append(line)

    def remove(self) -> None:
        self._show("design")
        script = """
            const lines = all("#basket li");
            const line = lines[arguments[0] % lines.length];
            line?.querySelector("button").click();
            return line?.textContent ?? "";
        """
        if removed := self._js(script, self._dice.randrange(16)):
            self._basket.remove(self._line_of(removed))

    def pay(self) -> None:
        if not self._show("design")["lines"]:
            self.add()
        self._disturbed("#buy-basket")

    def buy_one(self) -> None:
        self._show("design")
        line = self._new_line()
        self._js("choose(arguments[0])", [*line.design, line.candles.quantity])
        self._disturbed("#buy", line)

    def reload(self) -> None:
        self._js("window.isLeaving = true; location.reload()")
        self._settle()

    def back(self) -> None:
        self._driver.back()
        self._settle()

    def second_tab(self) -> None:
        self._switch_tabs()
        self._settle()

    def sign_out(self) -> None:
        self._show("account")
        self._js("at('#leave').click()")
        self._settle()
        assert self._show("design")["lines"] == []
        stored = self._js("return JSON.stringify([sessionStorage, localStorage])")
        assert "Tallow" not in stored
        self._basket.clear()
        self.sign_in(is_new=False)

    def price_change(self) -> None:
        design = self._victim()
        price, _ = self._backend.sku(design)
        self._undo.setdefault(design, (price, 0))
        change = self._dice.choice((-1, 1)) * 5 * WEI_PER_CENT
        self._backend.change(design, price + change, 0)

    def sell_out(self) -> None:
        design = self._victim()
        price, stock = self._backend.sku(design)
        first_price, taken = self._undo.get(design, (price, 0))
        self._undo[design] = first_price, taken + stock
        self._backend.change(design, price, -stock)

    def _disturbed(self, button: str, line: Line | None = None) -> None:
        """Press a pay button, possibly with a random disturbance."""
        kinds = {"calm": 3, "reload": 2, "reload at the answer": 2, "killed": 0.3}
        kinds |= {"killed before": 0.15, "both tabs": 0 if line else 2}
        (kind,) = self._dice.choices([*kinds], [*kinds.values()])
        self._note(f"pay, {kind}")
        if self._dice.random() < 0.8:
            self._js("all('[id^=aside]').forEach((button) => button.click())")
        if kind == "both tabs":
            self._switch_tabs()
            self._show("design")
            self._press(button, None)
            self._switch_tabs()
        if kind == "killed before":
            self._backend.kill()
        delays = {
            "reload": self._dice.choice((0, 10, 40, 150)),
            "reload at the answer": "answer",
        }
        self._press(button, delays.get(kind), line)
        if kind == "killed":
            self._backend.kill()
        if kind.startswith("killed"):
            self._backend.revive()
        self._settle()
        if kind == "both tabs":
            self.second_tab()

    def _press(self, button: str, delay: object, line: Line | None = None) -> None:
        for shown in self._js(PAY, button, delay):
            if line is None:
                self._line_of(shown).totals.add(cents_in(shown))
            else:
                line.totals.add(cents_in(shown) * line.candles.quantity)

    def _finish(self) -> None:
        """Pay until the basket is empty. All its lines must then have orders."""
        for line in self._basket:
            line.is_due = True
        for _ in range(5):
            if not self._show("design")["lines"]:
                return
            self._js("all('[id^=aside]').forEach((button) => button.click())")
            self._press("#buy-basket", None)
            if not self._settle()["said"].startswith("Thank you"):
                self.reload()
        raise AssertionError("the basket cannot be paid")

    def _check(self) -> None:
        orders, paid = self._backend.sales()
        self.counts["orders"] = len(orders)
        for line in self._lines:
            own = [order for order in orders if order.design == line.design]
            assert len(own) in ((1,) if line.is_due else (0, 1)), (line, own)
            for order in own:
                assert order.quantity == line.candles.quantity, (line, order)
                shown = {cents * WEI_PER_CENT for cents in line.totals}
                rounding = order.quantity * WEI_PER_CENT
                is_confirmed = any(abs(order.total - one) < rounding for one in shown)
                assert is_confirmed, (line, order)
        assert {order.design for order in orders} <= {n.design for n in self._lines}
        assert paid == sum(order.total for order in orders)

    def _switch_tabs(self) -> None:
        self._tabs.reverse()
        self._driver.switch_to.window(self._tabs[0])

    def sign_in(self, is_new: bool) -> None:
        self._show("account")
        self._js(self._backend.sign_in(is_new))
        page = self._settle()
        assert page["is_known"], page

    def _new_line(self) -> Line:
        self._lines.append(Line(Candles(*self._unused.pop(), self._dice.randint(1, 3))))
        return self._lines[-1]

    def _line_of(self, text: str) -> Line:
        (line,) = (one for one in self._lines if one.candles.words in text)
        return line

    def _victim(self) -> Design:
        """Return a design from the basket, or else the next one to be chosen."""
        recent = self._basket[-2:]
        return self._dice.choice(recent).design if recent else self._unused[-1]

    def _show(self, view: str) -> dict[str, Any]:
        while (page := self._settle(view))["view"] != view:
            pass
        return page

    def _settle(self, view: str = "") -> dict[str, Any]:
        """Wait until the tab is idle, and record the orders that it confirms."""

        def read() -> dict[str, Any] | None:
            try:
                page: dict[str, Any] | None = self._js(READ, view)
            except WebDriverException:
                return None  # The document was just replaced.
            if page and page["view"] == "elsewhere":
                self._driver.get(f"{self._backend.url}#{view}")
                return None
            return page

        page = wait_until(read, "the page settles", DEADLINE_S, 0.02)
        if page["said"] and self.log[-1:] != [page["said"]]:
            self.log.append(page["said"])
        if page["said"].startswith("Thank you"):
            placed = page["said"].partition(" But ")[0]
            for line in self._lines:
                line.is_due |= line.candles.words in placed
        return page

    def _js(self, script: str, *arguments: object) -> Any:
        return self._driver.execute_script(HELPERS + script, *arguments)

    def _note(self, step: str) -> None:
        self.log.append(step)
        self.counts[step] += 1
