"""Tests that an action in the story or the arena applies to what the person saw, once,
and that the story's page shows the present in every tab and after a reload.
"""

import json
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any
from urllib.request import Request, urlopen

import pytest
from selenium.webdriver import Keys

from chandlery.bench.faults.devices import why_no_preload_library
from chandlery.bench.teaching.story.chapters import (
    Chapter,
    ChapterExperiment,
    TourContent,
)
from chandlery.common.ports import find_free_ports
from tests.bench.live.test_observer import running_arena
from tests.bench.story.presenter import Presenter, presenting
from tests.browser import DESKTOP, Chromium, Guest, set_size

pytestmark = pytest.mark.needs("chromium")

TRIAL = ChapterExperiment("Kill it", "server", ("Open", "Shut", "Lost"), 1, "Alone.")
BOOK = TourContent(
    (
        Chapter("a", "First", ("A.",), ("synthetic",), next="More.", trial=(TRIAL,)),
        Chapter("b", "Optional", ("B.",), beside=True),
        Chapter("c", "Last", ("C.",), ("synthetic",)),
    ),
    "Which?",
)
# Notes the page's requests, and counts the updates that reach it.
SPY = """
window.sent = [];
window.updates = 0;
const realFetch = fetch;
window.fetch = async (url, options) => {
  const body = JSON.parse(options?.body ?? "null");
  if (body) sent.push(body.action ?? ("rate" in body ? "rate" : `go ${body.chapter}`));
  const response = await realFetch(url, options);
  const document = await response.json();
  await window.pressed; // No update moves a control between the aim and the press.
  if (!body) updates += 1;
  return Object.assign(response, { json: async () => document });
};
addEventListener("pointerdown", () => { window.beforePress = updates; });
window.EventSource = class extends EventSource {
  constructor(url) {
    super(url);
    this.addEventListener("message", () => { updates += 1; });
  }
};
"""
CENTRE = """
const element = document.querySelector(arguments[0]);
if (!element || element.disabled) return null;
element.scrollIntoView({ block: "nearest" });
window.pressed = new Promise((resolve) => addEventListener("pointerdown", resolve));
const { x, y, width, height } = element.getBoundingClientRect();
return { x: x + width / 2, y: y + height / 2 };
"""
UP, DOWN = "button.part.up", "button.part.down"
GUESS = ".guesses label:nth-of-type(2)"


@dataclass(frozen=True)
class Control:
    """A control, the situation in which it is used, and the whole effect of a click."""

    css: str
    shows: str
    sends: tuple[str, ...] = ()
    place: tuple[int, int] = (0, 0)
    prepared_by: tuple[str, ...] = ()
    is_down: bool = False


def at(chapter: int, scene: int) -> str:
    return f"#words[data-chapter='{chapter}'][data-scene='{scene}']"


STORY_CONTROLS = {
    "next scene": Control("#next", at(0, 1)),
    "previous scene": Control("#back", at(0, 1), place=(0, 2)),
    "guess": Control(GUESS, f"{GUESS} :checked", place=(0, 1)),
    "component": Control(UP, f"main:has({UP}) .hands button"),
    "no": Control(".hands button + button", ".hands:empty", prepared_by=(UP,)),
    "confirm": Control(".hands button", DOWN, ("kill",), prepared_by=(UP,)),
    "start again": Control(".hands button", UP, ("restart",), is_down=True),
    "dead component": Control(DOWN, UP, ("restart",), is_down=True),
    "trial": Control("#kill", "[data-step='repair']", ("kill",), (0, 1), (GUESS,)),
    "repair": Control("#kill", UP, ("restart",), (0, 1), is_down=True),
    "why": Control("#kill + button", f"{at(0, 1)} .why", (), (0, 1), (GUESS, "#kill")),
    "optional chapter": Control(".answer", at(1, 0), ("go 1",), (0, 2)),
    "dot": Control("#chapters li:first-child button", at(0, 0), ("go 0",), (1, 0)),
    "previous chapter": Control("#back", at(0, 2), ("go 0",), (1, 0)),
    "next chapter": Control("#next", at(2, 0), ("go 2",), (0, 2)),
    "choice": Control(".answer", ".answer[aria-pressed='true']", place=(2, 1)),
}
ARENA_CONTROLS = {
    "tool": Control(
        ".picture-tools label:has([value='pause'])", "[value='pause']:checked"
    ),
    "rate": Control("#visits", "#visits", ("rate",)),
    "component": Control(UP, DOWN, ("machine-loss",)),
    "dead component": Control(DOWN, UP, ("restart",), is_down=True),
    "site": Control(".place", ".place.broken", ("cut",)),
    "cut site": Control(".place.broken", UP, ("join",), prepared_by=(".place",)),
}


def wait_for_updates(page: Guest) -> None:
    """Wait for an update that the server has begun after this call."""
    count = page.driver.execute_script("return updates")
    page.until(lambda: page.driver.execute_script("return updates") > count + 1, "news")


def mouse(page: Guest, point: dict[str, float], at_s: float, *kinds: str) -> None:
    """Send input with the given time, which a loaded machine thus cannot stretch."""
    for kind in kinds or ("mousePressed", "mouseReleased"):
        event = {"type": kind, "button": "left", "clickCount": 1, "timestamp": at_s}
        page.driver.execute_cdp_cmd("Input.dispatchMouseEvent", event | point)


def click_twice_in_50_ms(page: Guest, point: dict[str, float], _: str) -> None:
    now_s = time.time()
    mouse(page, point, now_s)
    mouse(page, point, now_s + 0.05)


def click_twice_in_300_ms(page: Guest, point: dict[str, float], shows: str) -> None:
    """The worst case: the page has already changed under the pointer."""
    now_s = time.time()
    mouse(page, point, now_s)
    page.wait_for(shows)
    mouse(page, point, now_s + 0.3)


def click_during_an_update(page: Guest, point: dict[str, float], _: str) -> None:
    mouse(page, point, time.time(), "mousePressed")
    # The page counts, because the arena asks for no second update during a press.
    has_news = "return updates > window.beforePress"
    page.until(lambda: page.driver.execute_script(has_news), "news")
    mouse(page, point, time.time(), "mouseReleased")


Gesture = Callable[[Guest, dict[str, float], str], None]
GESTURES = [click_twice_in_50_ms, click_twice_in_300_ms, click_during_an_update]


def cases(controls: dict[str, Control], in_ci: dict[str, list[Gesture]]) -> list[Any]:
    """Pair each control with each gesture. The pairs that CI skips are long tests."""
    return [
        pytest.param(
            name, each, marks=() if each in in_ci.get(name, ()) else pytest.mark.long
        )
        for name in controls
        for each in GESTURES
    ]


STORY_IN_CI: dict[str, list[Gesture]] = {
    "confirm": GESTURES,
    "next scene": [click_twice_in_300_ms],
    "repair": [click_twice_in_300_ms],
    "dot": [click_during_an_update],
}
ARENA_IN_CI: dict[str, list[Gesture]] = {
    "component": GESTURES,
    "site": [click_twice_in_300_ms],
}


def centre_of(page: Guest, css: str) -> dict[str, float]:
    point: dict[str, float] = page.until(
        lambda: page.driver.execute_script(CENTRE, css), css
    )
    return point


def assert_one_change(page: Guest, control: Control, gesture: Gesture) -> None:
    for css in control.prepared_by:
        mouse(page, centre_of(page, css), time.time())
        time.sleep(0.6)  # The next click must not count as half of a double click.
    point = centre_of(page, control.css)
    page.driver.execute_script("sent.length = 0")
    gesture(page, point, control.shows)
    page.wait_for(control.shows)
    assert tuple(page.driver.execute_script("return sent")) == control.sends
    page.assert_clean()


def spy_on(page: Guest) -> None:
    set_size(page.driver, DESKTOP)
    page.driver.execute_cdp_cmd(
        "Page.addScriptToEvaluateOnNewDocument", {"source": SPY}
    )


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Presenter]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("chandlery.bench.teaching.story.story.REFRESH_INTERVAL_S", 0.2)
        with presenting(BOOK, tmp_path_factory.mktemp("story")) as presenter:
            spy_on(presenter)
            yield presenter


def arrange(page: Presenter, place: tuple[int, int], is_down: bool = False) -> None:
    """Show a scene on a fresh page, with the server running or dead."""

    def is_server_ready() -> bool:
        shops = page.story.page_state.get("shops")
        can = shops[0]["picture"]["parts"][-1]["can"] if shops else ()
        change, wanted = ("kill", "restart") if is_down else ("restart", "kill")
        if change in can:
            page.call(page.story.apply_action(0, "server", change))
        return wanted in can

    page.call(page.story.go_to_chapter(place[0]))
    page.until(is_server_ready, "the server's state")
    page.load()
    if place[1]:
        page.press(Keys.ARROW_RIGHT * place[1])
    page.wait_for(at(*place))


@pytest.mark.parametrize(("name", "gesture"), cases(STORY_CONTROLS, STORY_IN_CI))
def test_story_control_makes_exactly_the_intended_change(
    page: Presenter, name: str, gesture: Gesture
) -> None:
    control = STORY_CONTROLS[name]
    arrange(page, control.place, control.is_down)
    assert_one_change(page, control, gesture)


@pytest.mark.long
def test_second_tab_follows_the_chapter_and_its_earlier_click_hits_nothing(
    page: Presenter,
) -> None:
    arrange(page, (0, 1))
    page.click(GUESS)
    point = centre_of(page, "#kill")
    mouse(page, point, time.time(), "mousePressed")
    page.call(page.story.go_to_chapter(2))
    page.until(lambda: page.story.page_state.get("shops"), "the next shop")
    mouse(page, point, time.time(), "mouseReleased")
    page.wait_for(at(2, 0))
    wait_for_updates(page)
    assert page.driver.execute_script("return sent") == ["kill"]
    assert page.story.page_state["acts"] == []
    assert page.find(UP)
    page.expect_refusals(409)
    page.assert_clean()


def test_key_that_is_struck_twice_does_not_undo_its_action(page: Presenter) -> None:
    arrange(page, (0, 1))
    page.click(GUESS)
    now_s = time.time()
    for at_s, repeats in ((now_s, False), (now_s + 0.3, False), (now_s + 1, True)):
        key = {"type": "keyDown", "key": "k", "timestamp": at_s, "autoRepeat": repeats}
        page.driver.execute_cdp_cmd("Input.dispatchKeyEvent", key)
        page.wait_for("[data-step='repair']")
    assert page.driver.execute_script("return sent") == ["kill"]


def test_right_arrow_goes_forward_after_a_guess(page: Presenter) -> None:
    arrange(page, (0, 1))
    page.click(GUESS)
    page.press(Keys.ARROW_DOWN)
    page.wait_for(f"{GUESS} + label :checked")
    page.press(Keys.ARROW_RIGHT)
    page.wait_for(at(0, 2))


def test_trial_waits_for_a_component_that_is_behind(
    page: Presenter, monkeypatch: pytest.MonkeyPatch
) -> None:
    arrange(page, (0, 1))
    page.click(GUESS)
    [shop] = page.story._running_chapters[0].shops
    read_diagram = shop._read_diagram

    async def with_server_behind() -> dict[str, Any]:
        diagram = await read_diagram()
        diagram["parts"][-1]["state"] = "behind"
        return diagram

    monkeypatch.setattr(shop, "_read_diagram", with_server_behind)
    page.wait_for("#kill[data-step='starting']:disabled")
    page.press("k")
    monkeypatch.undo()
    page.wait_for("#kill[data-step='act']:enabled")
    assert page.driver.execute_script("return sent") == []


def test_question_lapses_on_escape_and_when_its_component_changes(
    page: Presenter,
) -> None:
    arrange(page, (0, 0))
    page.click(UP)
    page.wait_for(".hands button + button")
    page.press(Keys.ESCAPE)
    page.wait_for(".hands:empty")
    page.click(UP)
    page.call(page.story.apply_action(0, "server", "kill"))
    page.wait_for(DOWN)
    assert page.find(".hands button + button") is None


@pytest.mark.long
def test_prediction_survives_a_reload_and_is_beside_its_result_on_a_phone(
    page: Presenter,
) -> None:
    arrange(page, (0, 1))
    set_size(page.driver, (390, 844))
    try:
        page.click(GUESS)
        page.load()
        page.wait_for(f"{at(0, 1)} {GUESS} :checked")
        page.click("#kill[data-step='act']")
        page.wait_for("#kill[data-step='repair']")
        page.load()
        page.click("#kill + button")
        page.until(lambda: "died" in page.text(".result"), "the result")
        page.wait_for(f"{GUESS} :checked")
        top, bottom, limit = page.driver.execute_script(
            "const box = (css) => document.querySelector(css).getBoundingClientRect();"
            "return [box('legend').top, box('.why').bottom, box('nav').top]"
        )
        assert 0 <= top < bottom <= limit
        assert page.width_overflow() <= 0
    finally:
        set_size(page.driver, DESKTOP)


def test_headline_ends_with_its_scene_unless_its_own_component_is_still_broken(
    page: Presenter, monkeypatch: pytest.MonkeyPatch
) -> None:
    arrange(page, (0, 0), is_down=True)
    page.press(Keys.ARROW_RIGHT)
    assert "died" in page.text(".said")
    [shop] = page.story._running_chapters[0].shops
    monkeypatch.setattr(shop._last_action, "component", "one that works again")
    wait_for_updates(page)
    assert page.find(DOWN)
    assert "died" not in page.text(".said")


@pytest.fixture(scope="module")
def arena(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Guest]:
    if reason := why_no_preload_library():
        pytest.skip(reason)
    folder, [port] = tmp_path_factory.mktemp("arena"), find_free_ports(1)
    options = ("--sites", "london,tokyo", "--port", str(port))
    chromium = Chromium(folder)
    try:
        with running_arena(folder, *options) as url:
            assert f":{port}/" in url
            guest = Guest(chromium, url)
            spy_on(guest)
            yield guest
    finally:
        chromium.driver.quit()


def arrange_arena(page: Guest, is_down: bool) -> None:
    """Show a fresh page with all sites connected, and the server running or dead."""

    def post(**body: Any) -> None:
        body["target"] = "synthetic"
        urlopen(Request(f"{page.url}act", json.dumps(body).encode())).close()

    def is_ready() -> bool:
        with urlopen(f"{page.url}state.json") as response:
            [target] = json.load(response)["targets"]
        done = [line for line in target["by_hand"] if line.endswith("london")]
        if done[-1:] == ["cut london"]:
            post(part="london", action="join")
            return False
        can = target["picture"]["parts"][-1].get("can", ())
        change, wanted = ("kill", "restart") if is_down else ("restart", "kill")
        if change in can:
            post(part="server", action=change)
        return wanted in can

    post(rate=1)
    page.until(is_ready, "the server's state")
    page.driver.get(page.url)
    page.wait_for(".place")


@pytest.mark.parametrize(("name", "gesture"), cases(ARENA_CONTROLS, ARENA_IN_CI))
def test_arena_control_makes_exactly_the_intended_change(
    arena: Guest, name: str, gesture: Gesture
) -> None:
    control = ARENA_CONTROLS[name]
    arrange_arena(arena, control.is_down)
    assert_one_change(arena, control, gesture)
