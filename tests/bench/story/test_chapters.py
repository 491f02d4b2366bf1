"""Tests that the story's chapters are consistent with the shops that they describe."""

import pytest

from chandlery.bench.targets.spec import parse_target, target_roles_by_component
from chandlery.bench.teaching.story.chapters import Chapter, load_tour_content
from chandlery.central_baseline.servers.patroni import LEADER_LEASE_S
from chandlery.node.networks.calibration import MIN_ROUND_TIMEOUT_MS
from tests.common.wording import figures_in

OUTCOMES = {
    "unharmed",
    "recovered",
    "repaired",
    "restored",
    "one-order",
    "fooled",
    "caught",
}

BOOK = load_tour_content()
CHAPTERS = BOOK.chapter
ACTIONS = {"kill", "cut", "double", "lie", "mistake"}


@pytest.mark.parametrize("chapter", CHAPTERS, ids=lambda chapter: chapter.name)
def test_tutorial_experiments_refer_only_to_existing_components_and_actions(
    chapter: Chapter,
) -> None:
    home = CHAPTERS[BOOK.find_main_chapter_index(CHAPTERS.index(chapter))]
    parts = [target_roles_by_component(parse_target(target)) for target in home.targets]
    for trial in chapter.trial:
        assert {trial.part, *trial.also} <= {*parts[trial.shop]}
        assert trial.right < len(trial.guesses)
        assert trial.action in ACTIONS
        assert trial.expect in OUTCOMES


def test_finale_shows_each_shops_default_detection_timeout_in_its_title() -> None:
    finale = CHAPTERS[-1]
    assert not any(parse_target(name).detection_timeout_s for name in finale.targets)
    timeouts_s = [figures_in(title) for title in finale.shops]
    assert timeouts_s == [[LEADER_LEASE_S], [MIN_ROUND_TIMEOUT_MS / 1000]]
    assert all("timeout" in trial.why for trial in finale.trial)


def test_every_main_tutorial_chapter_but_the_last_introduces_the_next_one() -> None:
    on_the_way = [chapter for chapter in CHAPTERS if not chapter.beside]
    assert [bool(chapter.next) for chapter in on_the_way] == [True] * 10 + [False]
    assert all(len(c.shops) == len(c.targets) for c in CHAPTERS if len(c.targets) > 1)
    assert len({chapter.name for chapter in CHAPTERS}) == len(CHAPTERS)
