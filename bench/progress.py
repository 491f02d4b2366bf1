"""Prints the progress of long commands, on a terminal or as plain lines."""

import sys
import time
from typing import TextIO

LOG_LINE_INTERVAL_S = 10.0
PROGRESS_BAR_WIDTH = 16
CLEAR_LINE = "\r\x1b[K"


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
            self._draw_status(text)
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
            self._stream.write(CLEAR_LINE)
        print(self._clock(), self._activity() + text, file=self._stream, flush=True)

    def _draw_status(self, text: str) -> None:
        # The import takes 25 ms, and only a terminal needs it.
        from rich.console import Console
        from rich.progress_bar import ProgressBar
        from rich.text import Text

        console = Console(file=self._stream)
        line = Text(f"{self._clock()} ", end="")
        if self.activity_prefix and self.expected_end_at_s is not None:
            elapsed_s = time.monotonic() - self._created_at_s
            expected_s = max(self.expected_end_at_s - self._created_at_s, elapsed_s + 1)
            bar = ProgressBar(expected_s, elapsed_s, PROGRESS_BAR_WIDTH)
            line.append_tokens((part.text, part.style) for part in console.render(bar))
            line.append(" ")
        line.append(self._activity() + text)
        self._stream.write(CLEAR_LINE)
        console.print(
            line, end="", width=console.width - 1, no_wrap=True, overflow="crop"
        )

    def _clock(self) -> str:
        minutes, seconds = divmod(int(time.monotonic() - self._created_at_s), 60)
        return f"[{minutes}:{seconds:02d}]"

    def _activity(self) -> str:
        """Return the remaining time and the current activity."""
        if not self.activity_prefix or self.expected_end_at_s is None:
            return self.activity_prefix
        left_s = self.expected_end_at_s - time.monotonic()
        if left_s < 0:
            return f"slower than expected, {self.activity_prefix}"
        return f"{max(1, round(left_s / 60))} min left, {self.activity_prefix}"
