"""Prepares and cleans up a test run: signals, certificates, leftover processes, and the
summary of skipped tests."""

import json
import os
import re
import signal
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

import psutil

_IGNORED = "TESTS_IGNORED_SIGNALS"
"""Tells the workers of a run, which hear again as all other programs do."""


def hear_as_in_a_terminal() -> None:
    """Let programs under test start with the signals of a terminal. Call it before
    anything is started, in the process that runs tests.

    A shell's `&`, `nohup` and many CI runners have what they start ignore SIGINT or
    SIGHUP, and programs inherit that: Ctrl-C would not end them. Handlers are not
    inherited. So one that does nothing keeps the tests themselves as deaf as they were
    started, and every program that they start hears.
    """
    numbers = (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP)
    told = os.environ.get(_IGNORED, "").split()
    ignored = [
        number
        for number in numbers
        if number.name in told or signal.getsignal(number) is signal.SIG_IGN
    ]
    for number in ignored:
        signal.signal(number, lambda *_: None)
    os.environ[_IGNORED] = " ".join(number.name for number in ignored)


_AUTHORITIES = ("SSL_CERT_FILE", "SSL_CERT_DIR")
_SAVED_AUTHORITIES = "TESTS_SAVED_AUTHORITIES"


def hide_certificate_authorities() -> None:
    """Keep processes under test from loading them: a tenth of a node's start-up."""
    saved = {name: os.environ[name] for name in _AUTHORITIES if name in os.environ}
    os.environ.setdefault(_SAVED_AUTHORITIES, json.dumps(saved))  # Workers inherit it.
    os.environ.update(dict.fromkeys(_AUTHORITIES, os.devnull))


def online_environment() -> dict[str, str]:
    """Return the environment for a process that must reach a package index."""
    kept = {name: text for name, text in os.environ.items() if name not in _AUTHORITIES}
    return kept | json.loads(os.environ[_SAVED_AUTHORITIES])


END_S = 15.0


def end_leftovers(folder: Path) -> int:
    """End every process whose command names the folder; returns how many there were."""
    left = named(folder)
    for process in left:
        _send(process.terminate)
    _, alive = psutil.wait_procs(left, END_S)
    for process in {*alive, *named(folder)}:
        _send(process.kill)
    return len(left)


def named(folder: Path) -> list[psutil.Process]:
    """Processes that have a path below the folder in their command."""
    found = []
    for process in psutil.process_iter(["cmdline"]):
        if any(f"{folder}/" in word for word in process.info["cmdline"] or ()):
            found.append(process)
    return found


def _send(end: Callable[[], None]) -> None:
    with suppress(psutil.NoSuchProcess):
        end()


MUST_RUN = "TESTS_MUST_RUN"
"""Set to 1, as `.ci/run` does, a run fails where a test is skipped for want of what a
command brings."""
PROGRAMS = "make programs"
KINDS = (
    ("Chromium", "in a browser", PROGRAMS),
    (PROGRAMS, "with other makes' clients", PROGRAMS),
    ("strace|network namespaces", "of faults", PROGRAMS),
    ("chandlery_native|native executor", "of the native executor", "make native"),
    ("not compiled", "of the compiled node", "chandlery compile"),
    ("vectors", "of public test vectors (see CONTRIBUTING.md)", ""),
    ("", "that this machine cannot run", ""),
)
"""What reasons say, what their tests are, the command that brings what they need."""


def untried(reasons: Iterable[str]) -> tuple[str, bool]:
    """One line, empty if all was tried; and whether a command mends some of it."""
    kinds = (next(k for k in KINDS if re.search(k[0], reason)) for reason in reasons)
    counted = Counter((what, how) for _, what, how in kinds)
    parts = [
        f"{count} {what}" + (f" (run `{how}` first)" if how else "")
        for (what, how), count in counted.most_common()
    ]
    line = f"not tried: {', '.join(parts)}" if parts else ""
    return line, any(how for _, how in counted)
