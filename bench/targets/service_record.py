"""Records which service a target ran, so that `bench diff` can say what changed.

A command may contain a secret in any position. The record therefore keeps only the
words that are known to be harmless, and a digest that shows when the others change.
"""

import hashlib
import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

from chandlery.bench.faults.commands import redact_output
from chandlery.bench.results.records import ServiceRecord
from chandlery.bench.workload.profile import UserApplication
from chandlery.common.redaction import REDACTED

OPTION_PATTERN = re.compile(r"--[a-z][a-z-]*(?:=|$)|-[a-zA-Z]|[A-Z][A-Z_]*=")
"""Matches the name of an option or a variable at the start of a word."""
HARMLESS_VALUE_PATTERN = re.compile(r"|python3?|[0-9]{1,3}|(?:\$[A-Z_]+:?)+")


def record_service(application: UserApplication) -> ServiceRecord:
    """Describe a service by its command, the files that this names, and its commit."""
    folder = application.folder
    words = []
    digests = {}
    for word in application.command:
        option = match[0] if (match := OPTION_PATTERN.match(word)) else ""
        value = word.removeprefix(option)
        path = folder / value
        if os.path.isfile(path) and os.access(path, os.R_OK):
            with path.open("rb") as file:
                digests[value] = hashlib.file_digest(file, "sha256").hexdigest()
        is_program = not option and shutil.which(word) is not None
        is_harmless = value in digests or HARMLESS_VALUE_PATTERN.fullmatch(value)
        words.append(word if is_program or is_harmless else option + REDACTED)
    command = shlex.join(application.command)
    return ServiceRecord(
        # This also hides a password that happens to be the name of a program.
        command=redact_output(command, " ".join(words)),
        command_sha256=hashlib.sha256(os.fsencode(command)).hexdigest(),
        sha256_by_file=digests,
        commit=_git_commit(folder),
    )


def _git_commit(folder: Path) -> str:
    """Return the commit that is checked out in a folder, or "" outside a repository."""
    if shutil.which("git") is None:
        return ""
    command = ["git", "describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"]
    git = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, check=False
    )
    return git.stdout.strip()
