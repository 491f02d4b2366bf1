"""Tests of the story's page in a browser.

The page asks for a guess before a kill, judges the guess by what the customers
experienced, and lets the reader skip optional parts.
"""

import asyncio
import re
from dataclasses import replace
from html import escape
from pathlib import Path

import pytest

from chandlery.bench.teaching.story.chapters import (
    Chapter,
    ChapterExperiment,
    TourContent,
)
from chandlery.bench.teaching.story.server import page_files, serve_story_page
from chandlery.bench.teaching.story.story import running_story
from tests.browser import Chromium, Guest
from tests.common.wording import mentions

INDEX = page_files()[""]
TRIAL = ChapterExperiment(
    "Kill the server", "server", ("It goes on", "The shop shuts"), 1, "It was alone."
)
SHOP = Chapter(
    *("shop", "One server", ("A shop.",), ("synthetic",)),
    next="More people come.",
    trial=(TRIAL, replace(TRIAL, right=0, expect="unharmed")),
)
CLOSER = Chapter("closer", "A closer look", ("The same shop.",), beside=True)
LAST = Chapter("last", "Another server", ("A shop.",), ("synthetic",))
BOOK = TourContent((SHOP, CLOSER, LAST), "Which would you take?")


def kill_and_guess(page: Guest) -> None:
    """Kill the server by clicking the picture, and make the chapter's guess."""
    page.driver.get(page.url)
    page.until(lambda: re.match("[1-9]", page.text(".people")), "a candle is sold")
    page.click("button.part.server")
    assert mentions(page.focused().text, "kill", "server")
    assert page.find("button.part.server.up"), "nothing dies before it is confirmed"
    page.click(".hands button:focus")
    page.wait_for("button.part.server.down")

    page.click("#next")
    page.click(".guesses input")
    page.until(lambda: mentions(page.text("#kill"), "start"), "the question waits")
    page.click("#kill")
    assert page.text("#kill[data-step='act']") == TRIAL.do
    page.click("#kill")
    page.wait_for("#kill[data-step='repair']")
    page.click("#next")
    page.wait_for(".why[data-verdict='repair']")
    assert "can buy" in page.text(".said")
    assert page.find("label.right") is None, "the orders have not been counted yet"
    page.click("#kill[data-step='repair']")
    assert page.text(".guesses label.right") == TRIAL.guesses[TRIAL.right]
    assert mentions(page.text(".counted"), "still there")

    page.click("#next")
    assert "died" not in page.text(".said"), "the event belongs to the previous scene"
    assert not page.text(".counted")
    page.click(".guesses input")
    page.click("#kill[data-step='act']")
    page.wait_for("#kill[data-step='repair']")
    page.click("#next")
    page.wait_for(".why[data-verdict='different']")
    assert page.find("label.right") is None, "the shop closed, against the prediction"

    page.click("#next")
    assert page.text(".answer") == CLOSER.title
    page.click(".answer")
    page.until(lambda: page.text("h1") == CLOSER.title, "the closer look")
    assert page.find("button.part.server"), "it is the same shop, and still there"
    page.click("#next")
    page.click("#next")
    page.until(lambda: page.text("h1") == LAST.title, "the way goes on")
    page.click("#next")
    page.click(".answer")
    need = page.text('.answer[aria-pressed="true"]')
    assert f"<dt>{need}</dt><dd>{escape(page.text('.why'))}</dd>" in INDEX.read_text()
    page.assert_clean()


@pytest.mark.needs("chromium")
async def test_tutorial_page_grades_a_prediction_against_the_observed_outcome(
    tmp_path: Path,
) -> None:
    chromium = Chromium(tmp_path)
    try:
        async with (
            running_story(BOOK, tmp_path / "runs", lambda _: None) as story,
            serve_story_page(story, 0) as (_, address),
        ):
            await asyncio.to_thread(kill_and_guess, Guest(chromium, address))
    finally:
        chromium.driver.quit()
