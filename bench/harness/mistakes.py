"""Finds mistakes in a workload's code, and names the line of the user's file."""

import inspect
import os
import socket
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any

from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import Outcome, Record
from chandlery.common.showing import shown_text

MESSAGE_MAX = 600
ERRORS_SHOWN = 3
BLOCKING_SOCKET_METHODS = {"connect", "recv", "recv_into", "send", "sendall"}


class WorkloadError(BenchError):
    """A mistake in a workload. It ends the run, because every trial would repeat it."""


@dataclass(frozen=True, slots=True)
class UserCode:
    """The source files that belong to the user: the workload and its sibling modules.
    The built-in workload has none.
    """

    files: Sequence[Path] = ()

    def contains(self, filename: str) -> bool:
        """Return whether a code object's file is one of the user's."""
        return Path(filename) in self.files

    def place(self, filename: str, line: int | None) -> str:
        """Return `FILE:LINE`, with a path relative to the working directory if that is
        possible.
        """
        path, here = Path(filename), Path.cwd()
        shown = path.relative_to(here) if path.is_relative_to(here) else path
        return f"{shown}:{line}" if line else str(shown)

    def place_of(self, definition: Any) -> str:
        """Return the place at which a function or class is defined, or else the main
        file.
        """
        if inspect.isclass(definition):
            with suppress(OSError, TypeError):
                line = inspect.getsourcelines(definition)[1]
                return self.place(inspect.getfile(definition), line)
        code = getattr(inspect.unwrap(definition), "__code__", None)
        if code is None or not self.contains(code.co_filename):
            return self.place(str(self.files[0]), None)
        return self.place(code.co_filename, code.co_firstlineno)

    def describe(self, error: BaseException, function: Any = None) -> str:
        """Return an error's message after the innermost line of the user's code that
        led to it. Without such a line, the definition of `function` is named.
        """
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        if isinstance(error, SyntaxError) and error.filename:
            place = self.place(error.filename, error.lineno)
            return f"{place}: {type(error).__name__}: {error.msg}"
        # The cause of a timeout is the cancellation, which has the waiting line.
        frames = self._frames(error) or self._frames(error.__cause__)
        if frames:
            place = self.place(frames[-1].filename, frames[-1].lineno)
            name = frames[-1].name
        else:
            place, name = self.place_of(function), getattr(function, "__name__", "<")
        inside = "" if name.startswith("<") else f" in {name}:"
        return f"{place}:{inside} {_message_of(error)}"

    def _frames(self, error: BaseException | None) -> list[traceback.FrameSummary]:
        frames = traceback.extract_tb(error.__traceback__) if error else []
        return [frame for frame in frames if self.contains(frame.filename)]

    @contextmanager
    def located(self, function: Any = None) -> Iterator[None]:
        """Convert an error in the `with` block to a WorkloadError that names a line."""
        try:
            yield
        except WorkloadError:
            raise
        except (Exception, SystemExit) as error:
            if not self.files:
                raise
            raise WorkloadError(self.describe(error, function)) from None

    @contextmanager
    def refusing_blocking_calls(self) -> Iterator[None]:
        """Raise WorkloadError after the `with` block if the user's code slept, or
        waited for a socket, without `await`.

        Such a call stops every user of the load generator. It is recognized by the
        function that is called, so a slow machine causes no false alarm.
        """
        found: list[str] = []

        def watch(frame: FrameType, event: str, function: Any) -> None:
            if event == "c_call" and not found and _is_blocking(function):
                found.extend(self._blocked_at(frame, function))

        before = sys.getprofile()
        sys.setprofile(watch)
        try:
            yield
        finally:
            sys.setprofile(before)
        if found:
            raise WorkloadError(found[0])

    def _blocked_at(self, innermost: FrameType, function: Any) -> Iterator[str]:
        for frame, line in traceback.walk_stack(innermost):
            if frame.f_globals.get("__name__", "").startswith("chandlery."):
                return
            if self.contains(frame.f_code.co_filename):
                yield (
                    f"{self.place(frame.f_code.co_filename, line)}: in "
                    f"{frame.f_code.co_name}: this line blocks the load generator in "
                    f"{function.__name__}(); use `await asyncio.sleep()` and the "
                    "requests of `user`"
                )
                return


def errors_line(records: Iterable[Record]) -> str:
    """Name the most common errors of a trial's unsuccessful operations, because they
    may lie in the workload rather than in the target. Return "" if there are none.
    """
    errors = Counter(
        (record.operation, record.attempts[-1].error)
        for record in records
        if record.outcome != Outcome.OK and not record.is_cut_short
    )
    return "; ".join(
        f"{count:,} of {name} ended with {error}"
        for (name, error), count in errors.most_common(ERRORS_SHOWN)
    )


def _is_blocking(function: Callable[..., Any]) -> bool:
    owner = getattr(function, "__self__", None)
    if isinstance(owner, socket.socket):
        return function.__name__ in BLOCKING_SOCKET_METHODS and owner.getblocking()
    return function in (time.sleep, os.system, os.waitpid)


def _message_of(error: BaseException) -> str:
    text = shown_text(str(error))[:MESSAGE_MAX]
    if isinstance(error, BenchError):
        return text
    if isinstance(error, TimeoutError) and not text:
        return "no response arrived in time"
    if "coroutine" in text:
        text += " (is an `await` missing?)"
    return f"{type(error).__name__}: {text}" if text else type(error).__name__
