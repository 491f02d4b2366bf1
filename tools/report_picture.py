"""Takes a screenshot of the published report's first screen.

make report-picture
"""

import base64
from pathlib import Path

from chandlery.bench.running.browser import close_chromium, open_chromium
from chandlery.common.timing import wait_until

DOCS_DIR = Path(__file__).resolve().parents[1] / "docs"
SAMPLE_REPORT_PATH = DOCS_DIR / "results" / "choose" / "report.html"
PICTURE_PATH = DOCS_DIR / "report.webp"
VIEWPORT = {"width": 1280, "height": 720, "deviceScaleFactor": 1.5, "mobile": False}
PAGE_LOAD_TIMEOUT_S = 60.0
IS_LOADED_SCRIPT = (
    "return location.protocol === 'file:' && document.readyState === 'complete'"
)


def main() -> None:
    """Write the picture and print its path."""
    url = SAMPLE_REPORT_PATH.resolve(strict=True).as_uri()
    browser = open_chromium()
    try:
        browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", VIEWPORT)
        browser.execute_cdp_cmd("Emulation.setScrollbarsHidden", {"hidden": True})
        browser.get(url)
        wait_until(
            lambda: browser.execute_script(IS_LOADED_SCRIPT),
            "the report loads",
            PAGE_LOAD_TIMEOUT_S,
        )
        options = {"format": "webp", "quality": 80}
        screenshot = browser.execute_cdp_cmd("Page.captureScreenshot", options)
    finally:
        close_chromium(browser)
    PICTURE_PATH.write_bytes(base64.b64decode(screenshot["data"]))
    print(PICTURE_PATH)


if __name__ == "__main__":
    main()
