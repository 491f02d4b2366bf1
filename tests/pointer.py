"""Real mouse events whose times the test chooses, so that no test depends on the
machine's speed.
"""

import time
from dataclasses import dataclass

from tests.browser import Shopper

CENTRE = """
const [css, scrolls] = arguments;
const element = document.querySelector(css);
if (scrolls) element.scrollIntoView({ block: "center" });
const { x, y, width, height } = element.getBoundingClientRect();
return [x + width / 2, y + height / 2];
"""


@dataclass(frozen=True)
class Pointer:
    """A mouse that rests at one point of a window."""

    page: Shopper
    x: float
    y: float

    def press(self, at_s: float | None = None) -> None:
        self.send("mousePressed", at_s)

    def release(self, at_s: float | None = None) -> None:
        self.send("mouseReleased", at_s)

    def click(self, at_s: float | None = None) -> None:
        """Click with the Unix time `at_s`, however late the page gets the events."""
        self.press(at_s)
        self.release(at_s)

    def is_over(self, css: str) -> bool:
        script = """
            const [x, y, css] = arguments;
            return !!document.elementFromPoint(x, y).closest(css);
        """
        return bool(self.page.driver.execute_script(script, self.x, self.y, css))

    def send(self, kind: str, at_s: float | None = None) -> None:
        event = {"type": kind, "x": self.x, "y": self.y}
        event["timestamp"] = at_s or time.time()
        if kind != "mouseMoved":
            event |= {"button": "left", "clickCount": 1}
        self.page.driver.execute_cdp_cmd("Input.dispatchMouseEvent", event)


def point_at(page: Shopper, css: str, *, scrolls: bool = True) -> Pointer:
    """Move the mouse to the centre of an element."""
    page.wait_for(css)
    pointer = Pointer(page, *page.driver.execute_script(CENTRE, css, scrolls))
    pointer.send("mouseMoved")
    return pointer
