"""Prints the progress of long commands, on a terminal or as plain lines."""

import shutil
import sys
import time
from typing import TextIO

LOG_LINE_INTERVAL_S = 10.0
STATUS_LINE_WIDTH = 78
PROGRESS_BAR_WIDTH = 16


class Terminal:
    """Prints progress to standard error, which leaves standard output for results.

    On a terminal, one status line is updated in place. It has a progress bar once
    `expected_end_at_s` is set. If the output is redirected, a new line is printed
    occasionally.

        terminal = Terminal()
        terminal("trial 3 of 18")  # replaces the status line
        terminal.print_line("done")  # prints a permanent line
    """

    def __init__(self, stream: TextIO | None = None) -> None:
        self._stream = sys.stderr if stream is None else stream
        self._is_terminal = self._stream.isatty()
        self._created_at_s = time.monotonic()
        self._last_log_line_at_s = float("-inf")
        self.activity_prefix = ""
        self.expected_end_at_s: float | None = None
        """The expected finishing time, on the `time.monotonic` clock."""

    def __call__(self, text: str) -> None:
        """Replace the status line with `text`. If the output is not a terminal, print
        at most one line every LOG_LINE_INTERVAL_S seconds instead.
        """
        if self._is_terminal:
            self._redraw_status(f"{self._line_prefix(self._progress_bar())}{text}")
            return
        now_s = time.monotonic()
        if now_s - self._last_log_line_at_s >= LOG_LINE_INTERVAL_S:
            self._last_log_line_at_s = now_s
            self.print_line(text)

    def show_status(self, text: str) -> None:
        """Report a step that is not a result. A terminal shows it in the status line,
        and redirected output always gets a line.
        """
        (self if self._is_terminal else self.print_line)(text)

    def print_line(self, text: str) -> None:
        """Print a permanent line."""
        if self._is_terminal:
            self._redraw_status("")
            self._stream.write("\r")
        print(f"{self._line_prefix()}{text}", file=self._stream, flush=True)

    def _redraw_status(self, line: str) -> None:
        width = shutil.get_terminal_size((STATUS_LINE_WIDTH + 1, 0)).columns - 1
        self._stream.write("\r" + line[:width].ljust(width))
        self._stream.flush()

    def _progress_bar(self) -> str:
        """Return a bar that shows the elapsed fraction of the expected duration."""
        if not self.activity_prefix or self.expected_end_at_s is None:
            return ""
        elapsed_s = time.monotonic() - self._created_at_s
        share = elapsed_s / max(
            self.expected_end_at_s - self._created_at_s, elapsed_s, 1.0
        )
        filled = "#" * min(PROGRESS_BAR_WIDTH - 1, int(share * PROGRESS_BAR_WIDTH))
        return f"|{filled:-<{PROGRESS_BAR_WIDTH}}| "

    def _line_prefix(self, bar: str = "") -> str:
        """Return a line's prefix: elapsed time, remaining time and current activity."""
        now_s = time.monotonic()
        elapsed_s = int(now_s - self._created_at_s)
        head = f"[{elapsed_s // 60}:{elapsed_s % 60:02d}] {bar}"
        if self.activity_prefix and self.expected_end_at_s is not None:
            left_s = self.expected_end_at_s - now_s
            minutes = max(1, round(left_s / 60))
            head += f"{minutes} min left, " if left_s >= 0 else "slower than expected, "
        return head + self.activity_prefix
