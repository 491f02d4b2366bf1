"""Logs errors in background tasks, and keeps a message about each for the web page.

    failures = BackgroundErrors()
    failures.watch_task(asyncio.create_task(count()), "Counting the orders")
    with failures.catch_and_record_errors("Reading the logs"):
        ...
    failures.messages  # "Counting the orders failed: the shop does not answer."

If `BackgroundErrors` is given a folder, it also writes the messages to a file there.
Another process can read that file with `read_background_errors`.
"""

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

BACKGROUND_ERRORS_FILE = "failures.txt"

logger = logging.getLogger(__name__)


class BackgroundErrors:
    """The latest error message for each kind of background work."""

    def __init__(self, folder: Path | None = None) -> None:
        self._error_file_folder = folder
        self._message_by_task: dict[str, str] = {}

    @property
    def messages(self) -> str:
        """One sentence per failure; empty if nothing has failed."""
        return " ".join(self._message_by_task.values())

    def record_error(self, work: str, error: BaseException) -> None:
        """Record that a background task failed, and log the error with its traceback.

        The argument `work` is the task's name. If the task fails again with the same
        message, the error is not logged again.
        """
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        sentence = f"{work} failed: {str(error).rstrip('.') or type(error).__name__}."
        if self._message_by_task.get(work) == sentence:
            return
        self._message_by_task[work] = sentence
        logger.error("%s", sentence, exc_info=error)
        self._save_messages()

    def _save_messages(self) -> None:
        if self._error_file_folder is not None:
            (self._error_file_folder / BACKGROUND_ERRORS_FILE).write_text(
                self.messages, encoding="utf-8"
            )

    @contextmanager
    def catch_and_record_errors(self, work: str) -> Iterator[None]:
        """Catch any exception in the `with` block, and record it as a task's failure.

        The argument `work` is the task's name. If the block succeeds, the task's
        earlier error message is cleared.
        """
        try:
            yield
        except Exception as error:
            self.record_error(work, error)
        else:
            if self._message_by_task.pop(work, None):
                self._save_messages()

    def watch_task(self, task: asyncio.Task[Any], work: str) -> None:
        """If `task` ends with an exception, record it as a failure under the name
        `work`.
        """

        def on_done(_: object) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self.record_error(work, error)

        task.add_done_callback(on_done)


def read_background_errors(folder: Path) -> str:
    """Return the failure messages that another process wrote to this folder."""
    path = folder / BACKGROUND_ERRORS_FILE
    return path.read_text(encoding="utf-8") if path.exists() else ""
