"""A click applies once, and to the thing that the person saw."""

import secrets
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial

import pytest
from selenium.webdriver import Keys

from tests.pointer import Pointer, point_at
from tests.shop_contract.storefront.conftest import (
    CentralShop,
    Visit,
    notice,
    order_number,
    unfold,
)
from tests.shop_contract.storefront.faults import FAULTY_NETWORK, Fault, break_network
from tests.shop_contract.storefront.scenes import PASSWORD, Scene

CLICK = "document.querySelector(arguments[0]).click()"
OUTCOME = """
const all = (css) => [...document.querySelectorAll(css)];
if (all("[aria-busy], dialog:not([open])").length) return null;
const lines = all("#basket li input").map(({ value }) => Number(value));
return [writes, lines, all("dialog").length];
"""
NARROW = (390, 800)


@dataclass(frozen=True)
class Intent:
    """A control, and the whole effect of one click on it."""

    css: str
    writes: list[str] = field(default_factory=list)
    basket: list[int] = field(default_factory=list)  # the quantities of its lines
    questions: int = 0
    is_gone: bool = False  # whether the control disappears
    shows: str = "main"  # an element that the click makes appear
    disturb: Callable[[], object] = lambda: None  # a change that the view will show


def shopping(scene: Scene, lines: int, intent: Intent) -> Intent:
    scene.open("design", scene.customer)
    for shape in range(lines):
        scene.run(CLICK, f"#shape-{shape}")
        scene.run(CLICK, "#add")
    return intent


def on_order(scene: Scene, action: str, status: str) -> Intent:
    number = scene.order(status)
    if action == "expire":
        scene.make_overdue(number)
    scene.open(f"order/{number}", scene.customer)
    return Intent(f"#{action}-{number}", [f"POST /api/orders/{number}/{action}"])


def on_board(scene: Scene, action: str, status: str) -> Intent:
    """The order has neighbours, and a colleague takes away the one above it."""
    above, number, _ = scene.queue(status, 3)
    if action == "release":
        scene.make_overdue(number)
    scene.open("board", scene.staff)
    writes = [f"POST /api/orders/{number}/{action}"]
    disturb = partial(scene.act, "refund", above)
    return Intent(f"#{action}-{number}", writes, disturb=disturb)


def asking(intent: Intent) -> Intent:
    return Intent(intent.css, questions=1, disturb=intent.disturb)


def confirming(scene: Scene, intent: Intent) -> Intent:
    scene.run(CLICK, intent.css)
    return Intent("#yes", intent.writes, disturb=intent.disturb)


def redirecting(scene: Scene) -> Intent:
    number = scene.order()
    scene.open(f"order/{number}", scene.customer)
    scene.page.type("#redirect", "2 New Street")
    writes = [f"POST /api/orders/{number}/redirect"]
    return Intent("#send-redirect", writes, disturb=partial(scene.act, "mould", number))


def withdrawing(scene: Scene, css: str) -> Intent:
    scene.customer = scene.shop.customer_token(f"refunded-{secrets.token_hex(4)}-")
    number = scene.order()
    scene.act("refund", number)
    scene.open(f"order/{number}" if css == "#take" else "account", scene.customer)
    return Intent(css, ["POST /api/withdraw"])


def in_form(
    scene: Scene, view: str, token: str, typed: dict[str, str], intent: Intent
) -> Intent:
    scene.open(view, token)
    return filled(scene, typed, intent)


def filled(scene: Scene, typed: dict[str, str], intent: Intent) -> Intent:
    scene.run("document.querySelectorAll('details').forEach((d) => (d.open = true))")
    for css, text in typed.items():
        scene.page.type(css, text)
    return intent


def as_member(scene: Scene, typed: dict[str, str], css: str, write: str) -> Intent:
    registering = entering(scene, new_name(), "#register", "POST /api/accounts")
    scene.run(CLICK, registering.css)
    notice(scene.page, "signed-in")
    return filled(scene, typed, Intent(css, [*registering.writes, write]))


def new_name() -> str:
    return f"new.{secrets.token_hex(4)}"


def entering(scene: Scene, name: str, css: str, write: str) -> Intent:
    typed = {"#name": name, "#password": PASSWORD}
    return in_form(scene, "account", "", typed, Intent(css, [write]))


def after_lost_response(scene: Scene, intent: Intent, *, arrives: bool) -> Intent:
    shopping(scene, 0, intent)
    scene.run(FAULTY_NETWORK)
    break_network(scene.page, Fault("POST /api/orders", arrives=arrives))
    scene.run(CLICK, "#buy")
    notice(scene.page, "outcome_unknown")
    scene.update()
    scene.page.open("#design")
    return intent


def choosing_again(scene: Scene) -> Intent:
    intent = Intent("[id^=again]", shows="#shape-0:checked")
    after_lost_response(scene, intent, arrives=False)
    scene.run(CLICK, "#shape-1")
    return intent


def toggling_pause(scene: Scene, *, paused: bool) -> Intent:
    """A colleague shortens the queue above the control."""
    scene.shop.ask("/api/paused", scene.staff, {"paused": False}, "PUT")
    (waiting,) = scene.queue("paid", 1)
    scene.shop.ask("/api/paused", scene.staff, {"paused": paused}, "PUT")
    scene.open("board", scene.staff)
    disturb = partial(scene.act, "refund", waiting)
    return Intent("#pause", ["PUT /api/paused"], disturb=disturb)


PASSWORDS = {"#present-password": PASSWORD, "#new-password": PASSWORD * 2}
CONTROLS_IN_CI = ("buy", "remove", "cancel", "mould")
CONTROLS: dict[str, Callable[[Scene], Intent]] = {
    "buy": lambda s: shopping(s, 0, Intent("#buy", ["POST /api/orders"])),
    "add": lambda s: shopping(s, 0, Intent("#add", basket=[1])),
    "remove": lambda s: shopping(s, 3, Intent("#remove-0", basket=[1, 1])),
    "buy basket": lambda s: shopping(
        s, 2, Intent("#buy-basket", ["POST /api/batches"])
    ),
    "find out": lambda s: after_lost_response(
        s, Intent("[id^=find]", ["POST /api/references/close"]), arrives=False
    ),
    "set aside": lambda s: after_lost_response(
        s, Intent("[id^=aside]", is_gone=True), arrives=True
    ),
    "choose again": choosing_again,
    "pay": lambda s: on_order(s, "pay", "placed"),
    "expire": lambda s: on_order(s, "expire", "paid"),
    "ask to cancel": lambda s: asking(on_order(s, "cancel", "paid")),
    "cancel": lambda s: confirming(s, on_order(s, "cancel", "paid")),
    "confirm delivery": lambda s: on_order(s, "deliver", "shipped"),
    "redirect": redirecting,
    "take refund": lambda s: withdrawing(s, "#take"),
    "withdraw": lambda s: withdrawing(s, "#withdraw"),
    "save address": lambda s: in_form(
        *(s, "account", s.customer, {"#profile-address": "1 Old Street"}),
        Intent("#save-address", ["PUT /api/profile/delivery"]),
    ),
    "register": lambda s: entering(s, new_name(), "#register", "POST /api/accounts"),
    "sign in": lambda s: entering(s, s.register()[0], "#sign-in", "POST /api/session"),
    "use token": lambda s: in_form(
        s, "account", "", {"#token": s.customer}, Intent("#use-token")
    ),
    "sign out": lambda s: as_member(s, {}, "#leave", "DELETE /api/session"),
    "change password": lambda s: as_member(
        s, PASSWORDS, "#change-password", "PUT /api/password"
    ),
    "close account": lambda s: as_member(
        s, {"#closing-password": PASSWORD}, "#close-account", "POST /api/profile/close"
    ),
    "mould": lambda s: on_board(s, "mould", "paid"),
    "ship": lambda s: on_board(s, "ship", "moulding"),
    "deliver": lambda s: on_board(s, "deliver", "shipped"),
    "ask to refund": lambda s: asking(on_board(s, "refund", "paid")),
    "refund": lambda s: confirming(s, on_board(s, "refund", "paid")),
    "release": lambda s: on_board(s, "release", "shipped"),
    "pause": partial(toggling_pause, paused=False),
    "resume": partial(toggling_pause, paused=True),
    "discard": lambda s: in_form(
        s, "board", s.staff, {"#stock-2-5": "1"}, Intent("#discard-shelf", is_gone=True)
    ),
    "add stock": lambda s: in_form(
        *(s, "board", s.staff, {"#stock-2-5": "1"}),
        Intent("#save-shelf", ["POST /api/stock"], disturb=s.order),
    ),
}


@pytest.fixture
def scene(central_shop: CentralShop, visit: Visit) -> Iterator[Scene]:
    scene = Scene(central_shop, visit, NARROW)
    yield scene
    central_shop.ask("/api/paused", scene.staff, {"paused": False}, "PUT")


def outcome(scene: Scene) -> list[object]:
    """Wait until the page is idle, and return its writes, basket and questions."""
    found: list[object] = scene.page.until(lambda: scene.run(OUTCOME), "an idle page")
    return found


def click_twice(scene: Scene, pointer: Pointer, gap_s: float, *, waits: bool) -> None:
    """With `waits`, the page shows the first click's result before the second."""
    first_s = time.time()
    pointer.click(first_s)
    if waits:
        outcome(scene)
    pointer.click(first_s + gap_s)


# One guard covers all controls, so CI tries a purchase, a question and the board.
@pytest.mark.parametrize(
    "control",
    [
        pytest.param(name, marks=() if name in CONTROLS_IN_CI else pytest.mark.long)
        for name in CONTROLS
    ],
)
def test_control_acts_once_on_a_double_click_and_during_an_update(
    scene: Scene, control: str
) -> None:
    for gap_s in (0.05, 0.3, None):
        intent = CONTROLS[control](scene)
        shown_s = time.time()
        pointer = point_at(scene.page, intent.css)
        if gap_s:
            click_twice(scene, pointer, gap_s, waits=gap_s > 0.05)
        else:
            pointer.press(shown_s)
            intent.disturb()
            is_signed_out = bool(scene.page.find("#sign-in"))  # That view is static.
            assert scene.update() or is_signed_out
            pointer.release(shown_s)  # The update is then recent, on any machine.
        expected = [intent.writes, intent.basket, intent.questions]
        assert outcome(scene) == expected, gap_s
        assert not (intent.is_gone and scene.page.find(f"{intent.css}:not([hidden])"))
        assert scene.page.find(intent.shows)
        assert scene.page.find("#status .bad, [data-event='page-changed']") is None


def test_double_tap_does_not_confirm_the_question_that_it_opens(scene: Scene) -> None:
    intent = on_order(scene, "cancel", "paid")
    scene.run(CLICK, intent.css)
    yes = point_at(scene.page, "#yes", scrolls=False)
    scene.page.press(Keys.ESCAPE)
    outcome(scene)
    scene.run("scrollBy(0, arguments[0])", point_at(scene.page, intent.css).y - yes.y)
    assert yes.is_over(intent.css)
    click_twice(scene, yes, 0.3, waits=True)
    assert outcome(scene) == [[], [], 1]
    assert yes.is_over("#yes")
    yes.click(time.time() + 1)
    notice(scene.page, "cancel")


def test_enter_confirms_no_question_and_pays_from_no_field(scene: Scene) -> None:
    intent = on_order(scene, "cancel", "paid")
    scene.page.wait_for(intent.css).send_keys(Keys.ENTER)
    scene.page.press(Keys.ENTER)
    assert outcome(scene) == [[], [], 0]
    scene.open("design", scene.customer)
    for css in ("#quantity", "#shape-0"):
        scene.page.wait_for(css).send_keys(Keys.ENTER)
    assert outcome(scene) == [[], [], 0]


def board_of_equal_cards(scene: Scene) -> list[int]:
    """Open the board with four orders to ship, whose cards have the same height."""
    for other in scene.shop.ask("/api/board?status=moulding", scene.staff)["orders"]:
        scene.act("refund", other["id"])
    numbers = scene.queue("moulding", 4)
    scene.open("board", scene.staff)
    return numbers


def test_double_click_does_not_move_the_order_that_takes_the_place(
    central_shop: CentralShop, visit: Visit
) -> None:
    scene = Scene(central_shop, visit)
    first, second, third, _ = board_of_equal_cards(scene)
    scene.run(CLICK, f"#ship-{first}")  # With a notice, the board keeps its height.
    notice(scene.page, "ship")
    pointer = point_at(scene.page, f"#ship-{second}", scrolls=False)
    click_twice(scene, pointer, 0.3, waits=True)
    assert outcome(scene)[0] == [f"POST /api/orders/{n}/ship" for n in (first, second)]
    assert pointer.is_over(f"#ship-{third}")


def test_click_on_an_order_that_just_replaced_another_does_nothing(
    scene: Scene,
) -> None:
    first, second, *_ = board_of_equal_cards(scene)
    pointer = point_at(scene.page, f"#ship-{first}")
    scene.act("refund", first)
    aimed_s = time.time()
    scene.update()
    assert pointer.is_over(f"#ship-{second}")
    pointer.click(aimed_s + 0.3)
    notice(scene.page, "page-changed")
    assert outcome(scene) == [[], [], 0]


def test_click_on_a_price_that_just_changed_pays_nothing(scene: Scene) -> None:
    sku = scene.shop.ask("/api/catalogue", scene.staff)["skus"][0]

    def set_price(price: int) -> None:
        prices = [{"design": sku["design"], "price": str(price)}]
        scene.shop.ask("/api/prices", scene.staff, {"prices": prices}, "PUT")

    scene.open("design", scene.customer)
    pointer = point_at(scene.page, "#buy")
    set_price(2 * int(sku["price"]))
    try:
        aimed_s = time.time()
        scene.page.until(
            lambda: scene.update() and scene.page.find("#status p"), "news"
        )
        pointer.click(aimed_s + 0.3)
        notice(scene.page, "page-changed")
        assert outcome(scene) == [[], [], 0]
        pointer.click(time.time() + 1)
        number = order_number(scene.page)
        assert scene.shop.orders(scene.customer) == [number]
    finally:
        set_price(int(sku["price"]))


def test_board_keeps_its_columns_scroll_position_and_question(
    central_shop: CentralShop, visit: Visit
) -> None:
    scene = Scene(central_shop, visit)
    numbers = scene.queue("paid", 12)
    scene.open("board", scene.staff)
    queue = "[data-queue='paid'] .cards"
    layout = f"""
        const columns = [...document.querySelectorAll(".queues > section")];
        return [
          columns.map((column) => column.getBoundingClientRect().left),
          document.querySelector("{queue}").scrollTop,
        ];
    """
    unfold(scene.page, "#finished")
    scene.run(f'document.querySelector("{queue}").scrollTop = 200')
    before = scene.run(layout)
    assert before[1] == 200
    scene.run(CLICK, f"#mould-{numbers[1]}")
    notice(scene.page, "mould")
    scene.run(CLICK, f"#refund-{numbers[3]}")
    scene.act("mould", numbers[-2])
    scene.update()
    assert scene.page.find(f"{queue} [data-order='{numbers[-2]}']") is None
    assert scene.run(layout) == before
    scene.page.click("#yes")
    assert str(numbers[3]) in notice(scene.page, "refund")
