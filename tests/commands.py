"""A helper that runs CLI commands in this process, to save their import time."""

import contextlib
import io
import sys
from collections.abc import Callable
from subprocess import CompletedProcess

import pytest

from chandlery.node.cli import main as chandlery


def called(
    *words: str, main: Callable[[], int] = chandlery.main, program: str = "chandlery"
) -> CompletedProcess[str]:
    """Run a command and return its output and exit code."""
    out, err = io.StringIO(), io.StringIO()
    with (
        contextlib.redirect_stdout(out),
        contextlib.redirect_stderr(err),
        pytest.MonkeyPatch.context() as patched,
    ):
        patched.setattr(sys, "argv", [program, *words])
        try:
            code = main()
        except SystemExit as end:  # argparse exits on usage errors.
            code = int(end.code or 0)
    return CompletedProcess(words, code, out.getvalue(), err.getvalue())
