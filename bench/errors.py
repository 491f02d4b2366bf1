"""The benchmark's errors, which are shown without a traceback, and input checks."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from chandlery.common import settings
from chandlery.common.commands import CommandError, ExitCode
from chandlery.common.documents import UnreadableInputError


class BenchError(CommandError):
    """An error whose message says what is wrong and what to do next."""


class StorageError(BenchError):
    """A failure to write results to disk. It ends the benchmark run."""

    def __init__(self, path: Path, error: OSError) -> None:
        super().__init__(f"{path}: {error.strerror or error}", ExitCode.STORAGE_ERROR)


class BenchFieldReader(settings.FieldReader):
    """A reader for one TOML or JSON table. Invalid fields raise BenchError."""

    error = BenchError


@contextmanager
def read_errors_as_bench_errors(
    exit_code: ExitCode = ExitCode.USAGE_ERROR,
) -> Iterator[None]:
    """Convert file-reading errors in the `with` block to BenchError."""
    try:
        yield
    except UnreadableInputError as error:
        raise BenchError(str(error), exit_code) from None


@contextmanager
def file_errors_as_bench_errors() -> Iterator[None]:
    """Convert the operating system's errors in the `with` block to BenchError."""
    try:
        yield
    except OSError as error:
        raise BenchError(str(error), ExitCode.STORAGE_ERROR) from None


def check_range(flag: str, value: float, low: float, high: float) -> float:
    """Return an option's value, or raise BenchError if it is out of range or NaN."""
    if not low <= value <= high:
        raise BenchError(f"{flag}: a number from {low:g} to {high:g}, not {value:g}")
    return value
