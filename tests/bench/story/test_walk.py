"""A seeded random walk through the story always shows the audited number of orders."""

from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
from selenium.webdriver import Keys

from chandlery.bench.teaching.story.chapters import Chapter, TourContent
from chandlery.bench.teaching.story.order_book import OrderReader
from tests.bench.story.presenter import Presenter, presenting
from tests.common.wording import figures_in

pytestmark = pytest.mark.needs("chromium")

MOVES = ("next", "back", "reload", "fault", "repair")


def walk(page: Presenter, seed: int, rounds: int) -> None:
    """Make each possible move once per round, in a random order."""
    random, last = Random(seed), len(page.story.tour_content.chapter) - 1
    page.load()
    assert_audited_number_is_shown(page)
    for move in (move for _ in range(rounds) for move in random.sample(MOVES, 5)):
        chapter, scene = page.place()
        if move == "next" and chapter < last:
            page.press(Keys.ARROW_RIGHT * (2 - scene))
            page.until(lambda c=chapter: page.place()[0] == c + 1, move)  # type: ignore[misc]
        elif move == "back" and chapter:
            page.press(Keys.ARROW_LEFT * (1 + scene))
            page.until(lambda c=chapter: page.place()[0] == c - 1, move)  # type: ignore[misc]
        elif move == "reload":
            page.load()
            assert page.place() == (chapter, scene)
        elif move == "fault" and not page.find(".part.down"):
            page.click("button.part.up")
            page.click(".hands button")
            page.wait_for(".part.down")
        elif move == "repair" and page.find(".part.down"):
            page.click(".hands button")
            page.until(lambda: page.story.page_state["shops"][0]["counted"], "an audit")
        page.wait_for("button.part")
        print(f"{move}: chapter {page.place()[0]}, {page.text('.numbers')}")
        if not page.find(".part.down"):
            assert_audited_number_is_shown(page)
    page.assert_clean()


def assert_audited_number_is_shown(page: Presenter) -> None:
    """Hold the shoppers back, and compare the page with the orders that are stored."""
    [shop] = page.story._running_chapters[page.story.chapter_index].shops
    session = shop._session
    reader = session.adapter
    assert isinstance(reader, OrderReader)
    page.until(lambda: any(record.order for record in session.records), "an order")

    def agrees() -> bool:
        stored = len(page.call(reader.read_stored_orders()))
        bought = figures_in(page.text(".people"))[0]
        return figures_in(page.text(".numbers"))[0] == bought == stored

    session._is_paused = True
    page.until(agrees, "the number of stored orders")
    session._is_paused = False
    assert not page.text("#failure")


def book_of(*targets: str) -> TourContent:
    chapters = (
        Chapter(f"c{n}", t, (), (t,), next="On.") for n, t in enumerate(targets)
    )
    return TourContent(tuple(chapters), "")


@pytest.mark.long
def test_order_whose_shopper_gave_up_is_counted_explained_and_audited(
    tmp_path: Path,
) -> None:
    with presenting(book_of("synthetic"), tmp_path) as page:
        page.load()
        [shop] = page.story._running_chapters[0].shops
        records = shop._session.records
        assert isinstance(records, list)
        page.until(lambda: any(record.order for record in records), "an order")
        # The shop has stored this order, but its response never arrived.
        at = next(n for n, record in enumerate(records) if record.order)
        records[at] = replace(records[at], outcome="unknown", order=None)
        page.until(lambda: figures_in(page.text(".late")) == [1], "the explanation")
        assert_audited_number_is_shown(page)

        shop._session._is_paused = True
        page.until(lambda: not shop._session.pending_operations, "an empty shop")
        shown = page.call(page.story.wait_for_next_state())["shops"][0]["orders"]
        page.call(page.story.apply_action(0, "server", "kill"))
        page.click(".hands button")
        page.wait_for(".part.server.up")
        shop._session._is_paused = False
        assert page.until(lambda: figures_in(page.text(".counted")), "audit") == [shown]


@pytest.mark.long
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_long_walk_over_real_shops_always_shows_the_audited_number_of_orders(
    tmp_path: Path, seed: int
) -> None:
    book = book_of("single", "database", "vertical", "validators-1")
    with presenting(book, tmp_path) as page:
        walk(page, seed, rounds=6)
