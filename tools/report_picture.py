"""Takes a screenshot of a report's first screen.

    python -m tools.report_picture [REPORT [PICTURE]]

`make report-picture` runs it without arguments, for the manual's sample report.
"""

import argparse
import base64
from pathlib import Path

from chandlery.bench.running.browser import close_chromium, open_chromium
from chandlery.common.timing import wait_until

DOCS_DIR = Path(__file__).resolve().parents[1] / "docs"
SAMPLE_REPORT_PATH = DOCS_DIR / "results" / "standard" / "report.html"
PICTURE_PATH = DOCS_DIR / "report.webp"
VIEWPORT = {"width": 1280, "height": 1080, "deviceScaleFactor": 1.5, "mobile": False}
PAGE_LOAD_TIMEOUT_S = 60.0
IS_LOADED_SCRIPT = (
    "return location.protocol === 'file:' && document.readyState === 'complete'"
)


def main() -> None:
    """Write the picture and print its path."""
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("report", nargs="?", type=Path, default=SAMPLE_REPORT_PATH)
    parser.add_argument("picture", nargs="?", type=Path, default=PICTURE_PATH)
    args = parser.parse_args()
    url = args.report.resolve(strict=True).as_uri()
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
    args.picture.write_bytes(base64.b64decode(screenshot["data"]))
    print(args.picture)


if __name__ == "__main__":
    main()
