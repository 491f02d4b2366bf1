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
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import FrameType
from typing import Any

from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import OperationRecord, RequestOutcome
from chandlery.common.redaction import redact_urls_in_text

ERROR_MESSAGE_LENGTH_MAX = 600
ERRORS_SHOWN_MAX = 3
BLOCKING_SOCKET_METHODS = {"connect", "recv", "recv_into", "send", "sendall"}


class WorkloadError(BenchError):
    """A mistake in a workload. It ends the run, because every trial would repeat it."""

    operation = ""
    """The operation that failed when it was tried before the load, if any."""


@dataclass(frozen=True, slots=True)
class UserCode:
    """The source files that belong to the user: the workload and its sibling modules.
    The built-in workload has none.
    """

    files: Sequence[Path] = ()
    secrets: Sequence[str] = field(default=(), repr=False)
    """Texts that no message may contain."""
    shows_directory_in_errors: bool = True

    def copy_with_directories_hidden(self) -> UserCode:
        """Return a copy that names only files, for messages that are published."""
        return replace(self, shows_directory_in_errors=False)

    def redact(self, text: str) -> str:
        """Return the text without the secrets."""
        for secret in self.secrets:
            text = text.replace(secret, "***")
        return text

    def contains_file(self, filename: str) -> bool:
        """Return whether a code object's file is one of the user's."""
        return Path(filename) in self.files

    def format_location(self, filename: str, line: int | None) -> str:
        """Return `FILE:LINE`, with a path relative to the working directory if that is
        possible.
        """
        path = Path(filename)
        working_dir = Path.cwd()
        display_path = (
            path.relative_to(working_dir) if path.is_relative_to(working_dir) else path
        )
        file_text = str(display_path) if self.shows_directory_in_errors else path.name
        return f"{file_text}:{line}" if line else file_text

    def location_of_definition(self, definition: Any) -> str:
        """Return the place at which a function or class is defined, or else the main
        file.
        """
        if inspect.isclass(definition):
            with suppress(OSError, TypeError):
                line = inspect.getsourcelines(definition)[1]
                return self.format_location(inspect.getfile(definition), line)
        code = getattr(inspect.unwrap(definition), "__code__", None)
        if code is None or not self.contains_file(code.co_filename):
            return self.format_location(str(self.files[0]), None)
        return self.format_location(code.co_filename, code.co_firstlineno)

    def describe_error(self, error: BaseException, function: Any = None) -> str:
        """Return an error's message after the innermost line of the user's code that
        led to it. Without such a line, the definition of `function` is named.
        """
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        if isinstance(error, SyntaxError) and error.filename:
            location = self.format_location(error.filename, error.lineno)
            return f"{location}: {type(error).__name__}: {error.msg}"
        # The cause of a timeout is the cancellation, which has the waiting line.
        frames = self._user_frames(error) or self._user_frames(error.__cause__)
        if frames:
            location = self.format_location(frames[-1].filename, frames[-1].lineno)
            name = frames[-1].name
        else:
            location = self.location_of_definition(function)
            name = getattr(function, "__name__", "<")
        function_text = "" if name.startswith("<") else f" in {name}:"
        return f"{location}:{function_text} {_format_error_message(error, self.redact)}"

    def _user_frames(self, error: BaseException | None) -> list[traceback.FrameSummary]:
        frames = traceback.extract_tb(error.__traceback__) if error else []
        return [frame for frame in frames if self.contains_file(frame.filename)]

    @contextmanager
    def add_location_to_errors(self, function: Any = None) -> Iterator[None]:
        """Convert an error in the `with` block to a WorkloadError that names a line."""
        try:
            yield
        except WorkloadError:
            raise
        except (Exception, SystemExit) as error:
            if not self.files:
                raise
            raise WorkloadError(self.describe_error(error, function)) from None

    @contextmanager
    def forbid_blocking_calls(self) -> Iterator[None]:
        """Raise WorkloadError after the `with` block if the user's code slept, or
        waited for a socket, without `await`.

        Such a call stops every user of the load generator. It is recognized by the
        function that is called, so a slow machine causes no false alarm.
        """
        locations: list[str] = []

        def on_call(frame: FrameType, event: str, function: Any) -> None:
            if event == "c_call" and not locations and _is_blocking_function(function):
                locations.extend(self._blocking_call_location(frame, function))

        old_profiler = sys.getprofile()
        sys.setprofile(on_call)
        try:
            yield
        finally:
            sys.setprofile(old_profiler)
        if locations:
            raise WorkloadError(locations[0])

    def _blocking_call_location(
        self, innermost: FrameType, function: Any
    ) -> Iterator[str]:
        for frame, line in traceback.walk_stack(innermost):
            if frame.f_globals.get("__name__", "").startswith("chandlery."):
                return
            if self.contains_file(frame.f_code.co_filename):
                yield (
                    f"{self.format_location(frame.f_code.co_filename, line)}: in "
                    f"{frame.f_code.co_name}: this line blocks the load generator in "
                    f"{function.__name__}(); use `await asyncio.sleep()` and the "
                    "requests of `user`"
                )
                return


def format_error_summary(records: Iterable[OperationRecord]) -> str:
    """Name the most common errors of a trial's unsuccessful operations, because they
    may lie in the workload rather than in the target. Return "" if there are none.
    """
    errors = Counter(
        (record.operation, record.attempts[-1].error)
        for record in records
        if record.outcome != RequestOutcome.OK and not record.is_interrupted
    )
    return "; ".join(
        f"{count:,} of {name} ended with {error}"
        for (name, error), count in errors.most_common(ERRORS_SHOWN_MAX)
    )


def _is_blocking_function(function: Callable[..., Any]) -> bool:
    owner = getattr(function, "__self__", None)
    if isinstance(owner, socket.socket):
        return function.__name__ in BLOCKING_SOCKET_METHODS and owner.getblocking()
    return function in (time.sleep, os.system, os.waitpid)


def _format_error_message(error: BaseException, redact: Callable[[str], str]) -> str:
    text = redact_urls_in_text(redact(str(error)))[:ERROR_MESSAGE_LENGTH_MAX]
    if isinstance(error, BenchError):
        return text
    if isinstance(error, TimeoutError) and not text:
        return "no response arrived in time"
    if "coroutine" in text:
        text += " (is an `await` missing?)"
    return f"{type(error).__name__}: {text}" if text else type(error).__name__
