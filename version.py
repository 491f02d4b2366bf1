"""Computes the version: the series, then the date and time (UTC) of the latest commit.

Any commit of the main branch may be installed somewhere, so each gets its own version.
`chandlery doctor` uses it to show which nodes of a chain run a different one. The build
calls this module (`[tool.hatch.version]`), and an sdist keeps the version that it was
built with. CHANDLERY_RELEASE overrides the version for tagged releases and container
images.
"""

import os
import subprocess
import time
from pathlib import Path

SERIES = "0.2"
ARCHIVED_AT = "$Format:%ct$"
"""`git archive`, which also creates GitHub's zip files, inserts the commit time here.
"""


def release() -> str:
    """Return a version such as 0.2.20261222.1739, or 0.2.0 if the commit is unknown."""
    if chosen := os.environ.get("CHANDLERY_RELEASE"):
        return chosen
    seconds = ARCHIVED_AT if ARCHIVED_AT.isdecimal() else _commit_time()
    if not seconds.isdecimal():
        return f"{SERIES}.0"
    day, minute = time.strftime("%Y%m%d %H%M", time.gmtime(int(seconds))).split()
    return f"{SERIES}.{day}.{int(minute)}"


def _commit_time() -> str:
    """Return the latest commit's Unix time, or an empty string outside of a clone."""
    # Without --git-dir, git would report a repository that merely contains this folder.
    repository = f"--git-dir={Path(__file__).resolve().with_name('.git')}"
    command = ["git", repository, "log", "-1", "--no-show-signature", "--format=%ct"]
    try:
        return subprocess.run(command, capture_output=True, text=True).stdout.strip()
    except FileNotFoundError:  # git is not installed.
        return ""
