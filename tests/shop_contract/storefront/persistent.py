"""A browser customer who buys each candle exactly once despite injected faults.

`PersistentShopper.buy` trusts the page and follows its advice: it orders again, checks
the outcome, looks under "My orders", signs in or reloads. Each message is checked
against the shop's records (`Truth`).
"""

import random
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Protocol

from selenium.common.exceptions import JavascriptException

from chandlery.bench.running.browser import BrowserUser, PageState, SignInFunction
from tests.browser import Chromium, Guest
from tests.shop_contract.storefront.conftest import CHOOSE
from tests.shop_contract.storefront.faults import FAULTY_NETWORK

PURCHASE_S = 600.0
SETTLED_S = 60.0
BOOKS_S = 60.0  # Allows for an election or a block's execution.
LOOK_S = 0.1
CHANGES_MIND = 0.25  # probability, after a definite rejection
SHAPES = ("pillar", "taper", "votive", "jar", "tealight")
SIZES = ("small", "medium", "large")
SCENTS = ("none", "vanilla", "lavender", "cedar", "honey", "orange")

# The page's timeout is 15 s. This script cuts all timeouts to a third.
IMPATIENT = """
{
  const timeout = AbortSignal.timeout.bind(AbortSignal);
  AbortSignal.timeout = (ms) => timeout(ms / 3);
}
"""


@dataclass(frozen=True, order=True)
class Candles:
    """A wanted design, as catalogue indices, and a quantity."""

    shape: int
    size: int
    scent: int
    quantity: int

    @property
    def words(self) -> str:
        """Return the description that the page uses for these candles."""
        scent = f"with {SCENTS[self.scent]}" if self.scent else "without scent"
        return f"{self.quantity} × {SIZES[self.size]} {SHAPES[self.shape]} {scent}"  # noqa: RUF001


class Truth(Protocol):
    """The shop's records, read directly rather than through the page or web tier."""

    def orders(self) -> dict[int, Candles]:
        """Return this customer's orders by number."""


# A Break clicks `#buy` and injects a fault before the response arrives.
Break = Callable[["PersistentShopper"], None]


@dataclass
class Breaks:
    """Seeded random faults. `kinds` maps each name to a weight and a Break."""

    kinds: dict[str, tuple[float, Break]]
    dice: random.Random
    again: float = 0.2  # probability that a retry is disrupted too
    counted: Counter[str] = field(default_factory=Counter)

    def draw(self, is_retry: bool) -> Break:
        if is_retry and self.dice.random() > self.again:
            return PersistentShopper.click_buy
        weights = [weight for weight, _ in self.kinds.values()]
        (name,) = self.dice.choices(list(self.kinds), weights)
        self.counted[name] += 1
        return self.kinds[name][1]


class PersistentShopper(BrowserUser):
    """The customer of `chandlery bench spof --shopper browser`, extended to search the
    page for orders, change their mind and verify the page's messages.
    """

    def __init__(
        self,
        chromium: Chromium,
        address: tuple[str, str],  # the page's URL, and its suffix in a new tab
        enter: SignInFunction,
        truth: Truth,
        breaks: Breaks,
    ) -> None:
        super().__init__(address[0], enter, driver=chromium.driver)
        self._chromium = chromium
        self._fragment = address[1]
        self._truth = truth
        self._breaks = breaks
        self._before = truth.orders()
        self.order_numbers = [*self._before]
        self.messages: Counter[str] = Counter()
        self.story: list[str] = []  # the steps of the current purchase
        self._clicks, self._has_looked, self._until_s = 0, False, float("inf")
        self.open_tab()
        while not (self.read_page() and self.page.find("#who")):
            self._sign_in(self)
            self.navigate("account")

    def orders(self) -> dict[int, Candles]:
        """Return this customer's new orders according to the shop's records."""
        found = self._truth.orders()
        return {n: each for n, each in found.items() if n not in self._before}

    # Operations that faults perform on the page

    def open_tab(self) -> None:
        self.page = Guest(self._chromium, self.url)
        script = {"source": IMPATIENT + FAULTY_NETWORK}
        command = "Page.addScriptToEvaluateOnNewDocument"
        self.driver.execute_cdp_cmd(command, script)
        self.reload_page(self._fragment)

    def close_tab(self) -> None:
        self._chromium.close_window(self.page.window)

    def click_buy(self) -> None:
        self.submit_form({}, "#buy")

    # The customer's actions

    def buy(self, wanted: Candles) -> Candles:
        """Keep trying until the page shows an order, and return what was bought. After
        a definite rejection the customer may choose again, and the first choice must
        then never be ordered.
        """
        self.wanted, self.story, self._clicks = wanted, [], 0
        self._until_s = time.monotonic() + PURCHASE_S
        self.perform_action("buy")
        return self.wanted

    def read_page(self) -> PageState:
        """Wait until the page is idle and return what it shows."""
        assert time.monotonic() < self._until_s, self._told("nobody tries longer")
        deadline = time.monotonic() + SETTLED_S
        while True:
            page = super().read_page()
            is_settled = page.is_loaded and not page.is_busy
            is_opening = page.is_storefront and not page.title
            if is_settled and not is_opening:
                break
            assert time.monotonic() < deadline, self._told(f"it goes on: {page}")
            time.sleep(LOOK_S)
        self._tell(
            f"{page.title!r} says {page.status_message!r}; "
            f"open: {page.unconfirmed_purchases_text!r}"
        )
        return page

    def find_new_order_number(self, page: PageState) -> int:
        """Return the order number that the page shows for these candles, or 0. Either
        result is checked against the shop's records.
        """
        number = 0
        if page.listed_order_numbers:
            number = next(
                (n for n in page.listed_order_numbers if n not in self.order_numbers), 0
            )
        elif self.wanted.words in page.text:
            number = super().find_new_order_number(page)
        if number:
            self._check_bought(number)
        else:
            self._check_denials(page)
        return number

    def advance_checkout(self, page: PageState) -> None:
        """Take the next step that the page advises."""
        dice = self._breaks.dice
        if self._is_certain_no(page) and dice.random() < CHANGES_MIND:
            shape = (self.wanted.shape + dice.randint(1, 4)) % len(SHAPES)
            self.wanted = replace(self.wanted, shape=shape)
            self._tell(f"wants {self.wanted.words} instead")
        doubts = self._clicks and page.can_buy and not self._has_looked
        if doubts and page.unconfirmed_purchases_text and dice.random() < 0.5:
            self._look_closer(page)
        # The page is fresh, so look for the order.
        elif doubts and not (page.unconfirmed_purchases_text or page.status_message):
            self._look_under_my_orders()
        else:
            super().advance_checkout(page)

    def submit_order(self) -> None:
        """Select the candles and click the buy button while a fault is injected."""
        wanted = self.wanted
        names = SHAPES[wanted.shape], SIZES[wanted.size], SCENTS[wanted.scent]
        try:
            self.driver.execute_script(CHOOSE, *names)
        except JavascriptException:
            return  # The page has just learned that the shop is closed.
        self.submit_form({"#quantity": wanted.quantity}, "#quantity")
        breaking = self._breaks.draw(is_retry=self._clicks > 0)
        self._tell(f"clicks; {getattr(breaking, '__name__', breaking)}")
        self._clicks, self._has_looked = self._clicks + 1, False
        breaking(self)

    def _look_closer(self, page: PageState) -> None:
        find_out = "#open-purchases [id^=find]"
        if not self.page.find(find_out) or self._breaks.dice.random() > 0.6:
            self._look_under_my_orders()
            return
        there = self._new_orders()
        self.submit_form({}, find_out)
        self.read_page()
        if self.page.find("#status [data-event='earlier-not-there']"):
            assert not there, self._told(f"but there is {there}")

    def _look_under_my_orders(self) -> None:
        self._has_looked = True
        self.navigate("orders")

    # Checks of the page's messages

    def _check_bought(self, number: int) -> None:
        """Assert that the order exists and that no other order was created."""
        self.messages["ordered"] += 1
        deadline = time.monotonic() + BOOKS_S
        while number not in (found := self._truth.orders()):
            assert time.monotonic() < deadline, self._told(f"no {number}")
            time.sleep(LOOK_S)
        told = self._told(f"told {number}, {self.wanted}; there are {found}")
        assert found[number] == self.wanted, told
        assert found.keys() <= {*self.order_numbers, number}, told

    def _check_denials(self, page: PageState) -> None:
        if page.status_message:
            self.messages[page.error_reason or page.status_message[:40]] += 1
        if self._is_certain_no(page):
            there = self._new_orders()
            assert not there, self._told(f"but there is {there}")

    def _is_certain_no(self, page: PageState) -> bool:
        """Return whether the page says that nothing was or will be ordered."""
        denials = ("did nothing", "ordered nothing", "sent nothing", "can arrive any")
        denied = any(words in page.status_message for words in denials)
        return denied and not page.unconfirmed_purchases_text and page.can_buy

    def _new_orders(self) -> dict[int, Candles]:
        found = self._truth.orders()
        return {n: each for n, each in found.items() if n not in self.order_numbers}

    def _tell(self, what: str) -> None:
        if not self.story or not self.story[-1].endswith(what):
            self.story.append(f"{time.strftime('%X')} {what}")

    def _told(self, end: str) -> str:
        return "\n".join([*self.story, end])
