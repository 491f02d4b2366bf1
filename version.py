"""The number of a release: the day and minute of its newest commit.

Each state of the main branch is installed somewhere, so each has a number of its own: a
chain's members see in `chandlery doctor` who runs another one. Read when a package is
built (`[tool.hatch.version]`); an sdist keeps the number that it was made with, and a
container's image, which is built without git, is told its own (CHANDLERY_RELEASE).
"""

import os
import subprocess
from pathlib import Path

SERIES = "0.2"
FORMAT = "%Y%m%d.%H%M"


def release() -> str:
    """Such as 0.2.20261222.1739; 0.2.0 where there is no git to ask."""
    if told := os.environ.get("CHANDLERY_RELEASE"):
        return told
    command = ["git", "log", "-1", f"--date=format-local:{FORMAT}", "--format=%cd"]
    try:
        said = subprocess.run(
            command,
            cwd=Path(__file__).parent,
            env={"TZ": "UTC", "PATH": "/usr/local/bin:/usr/bin:/bin"},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        day, minute = said.strip().split(".")
        return f"{SERIES}.{int(day)}.{int(minute)}"
    except (OSError, ValueError, subprocess.CalledProcessError):
        return f"{SERIES}.0"
