"""Tests that the story's chapters are consistent with the shops that they describe."""

import pytest

from chandlery.bench.targets.spec import components_of, parse_target
from chandlery.bench.teaching.lab.lesson_run import LIAR
from chandlery.bench.teaching.story.chapters import Chapter, load_book
from chandlery.bench.teaching.story.event import EXPECTED

BOOK = load_book()
CHAPTERS = BOOK.chapter
ACTIONS = {"kill", "cut", "double", "lie"}


@pytest.mark.parametrize("chapter", CHAPTERS, ids=lambda chapter: chapter.name)
def test_what_a_chapter_asks_for_can_be_done(chapter: Chapter) -> None:
    home = CHAPTERS[BOOK.home_of(CHAPTERS.index(chapter))]
    parts = [components_of(parse_target(target)) for target in home.targets]
    parts = parts or [[LIAR]]
    for trial in chapter.trial:
        assert {trial.part, *trial.also} <= {*parts[trial.shop]}
        assert trial.right < len(trial.guesses)
        assert trial.action in ACTIONS
        assert trial.expect in EXPECTED


def test_every_chapter_on_the_way_but_the_last_leads_to_the_next() -> None:
    on_the_way = [chapter for chapter in CHAPTERS if not chapter.beside]
    assert [bool(chapter.next) for chapter in on_the_way] == [True] * 9 + [False]
    assert all(len(c.shops) == len(c.targets) for c in CHAPTERS if len(c.targets) > 1)
    assert len({chapter.name for chapter in CHAPTERS}) == len(CHAPTERS)
