"""Runs one web server: `python -m chandlery.central_baseline.web SETTINGS.json`."""

import sys
from pathlib import Path

from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.web.app import run
from chandlery.central_baseline.web.settings import load_settings
from chandlery.common.documents import UnreadableInputError


def main(path: Path) -> int:
    """Run the web server and return its exit code, which is 2 for invalid settings."""
    try:
        settings = load_settings(path)
    except (UnreadableInputError, UsageError) as error:
        print(f"web: {error}", file=sys.stderr)
        return UsageError.exit_code
    run(settings)
    return 0


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python -m chandlery.central_baseline.web SETTINGS.json")
    sys.exit(main(Path(sys.argv[1])))
