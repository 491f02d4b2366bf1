"""Tests that every branch of the published recording plays to its end at 1280x720."""

import base64
import gzip
import json
import re
from collections.abc import Iterator
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from chandlery.bench.teaching.story.chapters import Chapter, ChapterExperiment
from tests.browser import Chromium, Guest, set_size

RECORDING = Path(__file__).resolve().parents[3] / "docs" / "story.html"


def recorded_chapters() -> tuple[Chapter, ...]:
    """Return the chapters as they were when the story was recorded."""
    packed = re.search(r'id="recording">([^<]+)<', RECORDING.read_text())
    assert packed is not None
    book = json.loads(gzip.decompress(base64.b64decode(packed[1])))["book"]
    return tuple(
        Chapter(**one | {"trial": [ChapterExperiment(**t) for t in one["trial"]]})
        for one in book["chapter"]
    )


CHAPTERS = recorded_chapters()

pytestmark = pytest.mark.needs("chromium")

# The test plays the frames itself, instead of waiting a second for each. Its clicks are
# a second apart on that clock, and each load starts from the beginning.
MANUAL_CLOCK = """
let now = 0;
Object.defineProperty(Event.prototype, "timeStamp", { get: () => (now += 1000) });
if (location.protocol === "file:") sessionStorage.clear();
window.setInterval = (work, wait) => (wait === 1000 && (window.nextFrame = work), 1);
"""
HELPERS = """
const at = (css) => document.querySelector(css);
const all = (css) => [...document.querySelectorAll(css)];
const problems = new Set();
const look = () => {
  const shown = ".part > *, .said, .scale, .hands *, .below > *, .steps, .shop .way";
  const boxes = all(`${shown}, nav`)
    .filter((one) => one.checkVisibility())
    .map((one) => [one, one.getBoundingClientRect()]);
  const name = (one) => (one.closest(".part") ?? one).textContent.slice(0, 30);
  boxes.forEach(([one, a], n) => boxes.slice(0, n).forEach(([other, b]) => {
    const wide = Math.min(a.right, b.right) - Math.max(a.left, b.left);
    const high = Math.min(a.bottom, b.bottom) - Math.max(a.top, b.top);
    if (wide > 2 && high > 2) problems.add(`${name(one)} overlaps ${name(other)}`);
  }));
  for (const one of [at("#words"), document.documentElement]) {
    const over = [one.scrollHeight - one.clientHeight, one.scrollWidth - innerWidth];
    const end = at("#words").textContent.slice(-40);
    if (Math.max(...over) > 1) problems.add(`${one.tagName} overflows ${over}: ${end}`);
  }
  all(".problem, #failure:not(:empty)").forEach((one) => problems.add(one.textContent));
};
const press = async (css) => {
  at(css).click();
  await new Promise((resolve) => setTimeout(resolve));
  look();
};
const playUntil = (isDone, what) => {
  for (let frame = 0; !isDone(); frame += 1) {
    if (frame > 1000) throw new Error(`stuck before ${what}: ${at("main").innerText}`);
    nextFrame();
  }
  look();
};
const step = () => at("#kill").dataset.step;
const verdict = () => at(".why")?.dataset.verdict;
const repair = async () => {
  await press("#kill");
  playUntil(() => step() !== "starting", "the restart");
};
"""
# This script visits each trial in turn, performs it and waits for its result.
FOLLOW = """
const [chapter, scenes, repairs, done] = arguments;
(async () => {
  await press(`#chapters li:nth-child(${chapter + 1}) button`);
  playUntil(() => at(".way li") || !at(".numbers")?.textContent, "the first order");
  const marked = [];
  let scene = 0;
  for (const [wanted, right] of scenes) {
    for (; scene > wanted; scene -= 1) await press("#back");
    for (; scene < wanted; scene += 1) await press("#next");
    for (let tries = 0; step() !== "act" && tries < 5; tries += 1) await repair();
    await press(`.guesses label:nth-of-type(${right + 1}) input`);
    await press("#kill[data-step='act']:enabled");
    await press("#next");
    playUntil(() => ["agrees", "repair", "spread"].includes(verdict()), "the outcome");
    if (repairs && step() === "repair") {
      await repair();
      playUntil(() => verdict() === "agrees", "the answer");
    }
    marked.push(at("label.right input")?.checked ?? verdict());
  }
  while (at("#kill") || at("#way")) await press("#next");
  const needs = at("#next").disabled ? all(".answer").length : 0;
  for (let n = 1; n <= needs; n += 1) await press(`.answer:nth-child(${n})`);
  return { marked, problems: [...problems] };
})().then(done, (error) => done({ problems: [error.message] }));
"""


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Guest]:
    chromium = Chromium(tmp_path_factory.mktemp("downloads"))
    try:
        guest = Guest(chromium, RECORDING.as_uri())
        set_size(guest.driver, (1280, 720))
        script = {"source": MANUAL_CLOCK}
        guest.driver.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", script)
        guest.driver.set_script_timeout(120)
        yield guest
    finally:
        chromium.driver.quit()


@pytest.mark.parametrize("chapter", CHAPTERS, ids=lambda chapter: chapter.name)
def test_recorded_tutorial_experiments_can_be_replayed_in_any_order(
    page: Guest, chapter: Chapter
) -> None:
    scenes = [(n, trial.right) for n, trial in enumerate(chapter.trial, 1)]
    for order in permutations(scenes):
        for repairs in (True, False):
            page.driver.get(page.url)
            page.wait_for(".said")
            found: dict[str, Any] = page.driver.execute_async_script(
                HELPERS + FOLLOW, CHAPTERS.index(chapter), order, repairs
            )
            assert found["problems"] == [], (order, repairs)
            expects = [chapter.trial[n - 1].expect for n, _ in order]
            # Without the repair, the orders of a shop that is down cannot be counted.
            pending = {} if repairs else {"repaired": "repair", "restored": "spread"}
            wanted = [pending.get(one, True) for one in expects]
            assert found["marked"] == wanted, (order, repairs)
    page.assert_clean()
