"""Records `chandlery story` for the documentation, and takes the README's screenshot.

Run it with `make picture`.
"""

import base64
import json
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

from selenium.webdriver import Chrome, Keys
from selenium.webdriver.common.by import By

from chandlery.bench.running.browser import close_chromium, open_chromium
from chandlery.common.timing import wait_until
from tools.results import record_or_verify_provenance, set_installed_version

DOCS_DIR = Path(__file__).resolve().parent.parent / "docs"
RECORDING_PATH = DOCS_DIR / "story.html"
PICTURE_PATH = DOCS_DIR / "story.webp"
VIEWPORT_SETTINGS = {
    "width": 1920,
    "height": 1080,
    "deviceScaleFactor": 1,
    "mobile": False,
}
SCREENSHOT_CLIP = {"x": 0, "y": 0, "width": 1920, "height": 1080, "scale": 2 / 3}
LOCAL_URL_PATTERN = re.compile(r"http://127\.0\.0\.1:\d+/\S+/")
PAGE_WAIT_TIMEOUT_S = 180.0
PAUSE_BETWEEN_ACTIONS_S = 4.0
"""Seconds to keep recording before and after each of the presenter's actions."""
UNDO_ACTION_BY_FAULT = {"kill": "restart", "cut": "join"}


class StoryAutoplayer:
    """A client that plays through all chapters as a presenter would."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._event_stream = urlopen(f"{url}events", timeout=PAGE_WAIT_TIMEOUT_S)
        self._view = self._read_next_page_state()["view"]
        self.story_script = json.load(urlopen(f"{url}book.json"))

    def play(self) -> None:
        """Play every chapter, including the optional ones, and perform each chapter's
        experiments.
        """
        for number, chapter in enumerate(self.story_script["chapter"]):
            print(f"recording {chapter['name']}", flush=True)
            self._send_presenter_action({"chapter": number})
            self._view += 1
            self._wait_for_page_state(
                lambda state, n=number: (
                    state["at"] == n and _are_all_shops_selling(state)
                )
            )
            if chapter is not self.story_script["chapter"][-1]:
                # Wait until the next chapter's shop has started in the background. Its
                # startup would otherwise slow down the current shop during the
                # experiments.
                self._wait_for_page_state(lambda state: state["is_next_ready"])
            self._record_for_duration(PAUSE_BETWEEN_ACTIONS_S)
            for experiment in chapter["trial"]:
                self._run_experiment(experiment)

    def _run_experiment(self, experiment: dict[str, Any]) -> None:
        """Perform one experiment of a chapter, such as killing a server, and then undo
        it.

        Wait after each action until the page shows the result. A replay of the
        recording pauses just before the next action, and the result must be visible by
        then.
        """
        shop_index = experiment["shop"]
        components = [*experiment["also"], experiment["part"]]
        undo_action = UNDO_ACTION_BY_FAULT.get(experiment["action"])

        def wait_for_shop(predicate: Callable[[dict[str, Any]], Any]) -> Any:
            return self._wait_for_page_state(
                lambda state: predicate(state["shops"][shop_index])
            )

        if "primary" in components:
            components = [wait_for_shop(_find_primary_server_id)]
        for component in components:
            event = self._send_presenter_action(
                {"shop": shop_index, "part": component, "action": experiment["action"]}
            )
            wait_for_shop(lambda shop, e=event: shop["event"] == e and shop["outcome"])  # type: ignore[misc]
        if experiment["expect"] == "recovered":
            wait_for_shop(lambda shop: shop["outcome"] != "closed")
        self._record_for_duration(PAUSE_BETWEEN_ACTIONS_S)
        wait_for_shop(lambda shop: shop["outcome"])
        if experiment["expect"] == "restored":
            self._send_presenter_action(
                {"shop": shop_index, "part": "backup", "action": "restore"}
            )
            wait_for_shop(lambda shop: shop["outcome"] and _has_shop_recovered(shop))
            self._record_for_duration(PAUSE_BETWEEN_ACTIONS_S)
        for component in reversed(components) if undo_action else ():
            self._send_presenter_action(
                {"shop": shop_index, "part": component, "action": undo_action}
            )
            self._record_for_duration(PAUSE_BETWEEN_ACTIONS_S)
            wait_for_shop(lambda shop: _has_shop_recovered(shop) and shop["counted"])
        outcome = wait_for_shop(lambda shop: shop["outcome"])
        if outcome != experiment["expect"]:
            print(
                f"  '{experiment['do']}' ended as {outcome}, "
                f"not as {experiment['expect']}"
            )

    def _send_presenter_action(self, action: dict[str, Any]) -> int | None:
        """Send a presenter's action to the server. Return the sequence number of the
        resulting event, if any.
        """
        with urlopen(
            Request(
                f"{self._url}act", json.dumps({"view": self._view, **action}).encode()
            )
        ) as response:
            event: int | None = json.load(response).get("event")
        return event

    def _record_for_duration(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        self._wait_for_page_state(lambda _: time.monotonic() > deadline)

    def _wait_for_page_state(self, predicate: Any) -> Any:
        """Call the function `predicate` on each new state of the tour's page, and
        return its first truthy result.
        """
        return wait_until(
            lambda: predicate(self._read_next_page_state()),
            "the story",
            PAGE_WAIT_TIMEOUT_S,
            0.0,
        )

    def _read_next_page_state(self) -> dict[str, Any]:
        while not (line := self._event_stream.readline()).startswith(b"data: "):
            pass
        state: dict[str, Any] = json.loads(line.removeprefix(b"data: "))
        return state


def _are_all_shops_selling(state: dict[str, Any]) -> bool:
    shops = state.get("shops") or [{"sold": 0}]
    return all(shop.get("sold", 1) and shop.get("way", 1) for shop in shops)


def _has_shop_recovered(shop: dict[str, Any]) -> bool:
    states = {c["state"] for c in shop["picture"]["parts"]}
    return shop["outcome"] != "closed" and not states & {"starting", "behind"}


def _find_primary_server_id(shop: dict[str, Any]) -> str | None:
    leaders = (c["id"] for c in shop["picture"]["parts"] if c.get("leads"))
    return next(leaders, None)


def record_story() -> None:
    """Run `chandlery story --record`, play through the whole story, and add the commit
    to the release that the recording names. Raises BenchError for uncommitted code.
    """
    with tempfile.TemporaryDirectory() as folder:
        origin = record_or_verify_provenance(DOCS_DIR.parent, Path(folder))
        set_installed_version(origin["release"])
        args = ["story", "--out", folder, "--record", str(RECORDING_PATH)]
        command = [sys.executable, "-P", "-m", "chandlery", *args]
        story = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
        try:
            assert story.stderr is not None
            url_match = next(filter(None, map(LOCAL_URL_PATTERN.search, story.stderr)))
            StoryAutoplayer(url_match[0]).play()
        finally:
            story.terminate()
            story.communicate()
    release = f"chandlery {origin['release']}"
    named_commit = f"{release} (commit {origin['commit'][:8]})"
    RECORDING_PATH.write_text(RECORDING_PATH.read_text().replace(release, named_commit))


def take_screenshot(browser: Chrome) -> None:
    """Take a screenshot of the last chapter after one of the chain's nodes is
    killed."""
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", VIEWPORT_SETTINGS)
    browser.get(RECORDING_PATH.as_uri())
    chapter_buttons = (By.CSS_SELECTOR, "#chapters button")
    chapters = wait_until(
        lambda: browser.find_elements(*chapter_buttons), "its page opens", 30
    )
    chapters[-1].click()
    page = browser.find_element(By.TAG_NAME, "body")
    page.send_keys(Keys.ARROW_RIGHT, Keys.ARROW_RIGHT)
    browser.find_element(By.CSS_SELECTOR, ".guesses input").click()
    page.send_keys("k")
    why_button = (By.CSS_SELECTOR, ".acts button + button")
    wait_until(
        lambda: browser.find_elements(*why_button), "the kill", PAGE_WAIT_TIMEOUT_S
    )[0].click()
    correct_label = (By.CSS_SELECTOR, "label.right")
    wait_until(
        lambda: browser.find_elements(*correct_label), "the answer", PAGE_WAIT_TIMEOUT_S
    )
    options = {"format": "webp", "quality": 70, "clip": SCREENSHOT_CLIP}
    screenshot = browser.execute_cdp_cmd("Page.captureScreenshot", options)
    PICTURE_PATH.write_bytes(base64.b64decode(screenshot["data"]))


def main() -> None:
    if "--picture" not in sys.argv[1:]:
        record_story()
    browser = open_chromium()
    try:
        take_screenshot(browser)
    finally:
        close_chromium(browser)
    for path in (RECORDING_PATH, PICTURE_PATH):
        print(f"{path}: {path.stat().st_size:,} bytes")


if __name__ == "__main__":
    main()
